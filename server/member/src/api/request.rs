//! Turns requests into queries of the key space and into commands for the log.

use bytes::{Bytes, BytesMut};
use quorate_logic::auth::{Access, AuthError, Rights};
use quorate_logic::mvcc::{KeyRange, RangeQuery};
use quorate_logic::state_machine::range_query;
use quorate_proto::etcdserverpb::{
    AlarmRequest, CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest,
    PutRequest, RangeRequest, RequestOp, TxnRequest, request_op,
};

use super::errors::Refusal;

/// Bytes left free behind a command, so that the request ID and a usual user name can be appended without a copy.
const HEADER_BYTES_MAX: usize = 96;

/// Returns the query of a validated range, which does not include its revision.
pub(crate) fn query(request: &RangeRequest) -> RangeQuery {
    range_query(request).expect("a validated range has a known sort order and target")
}

/// Returns whether a transaction only has ranges, so that it needs no log entry.
pub(crate) fn is_read_only(request: &TxnRequest) -> bool {
    ops(request).all(|op| matches!(op.request, Some(request_op::Request::RequestRange(_))))
}

/// Returns whether a read-only transaction may read old data, so that it needs no agreement.
pub(crate) fn is_serializable(request: &TxnRequest) -> bool {
    ops(request).all(|op| match &op.request {
        Some(request_op::Request::RequestRange(range)) => range.serializable,
        _ => false,
    })
}

/// Checks the permission for a range in the form of the API.
pub(super) fn may_read(
    rights: Rights<'_>,
    key: &Bytes,
    range_end: &Bytes,
) -> Result<(), AuthError> {
    rights.root().or_else(|_| {
        rights.range(Access::Read, &KeyRange::from_wire(key.clone(), range_end.clone()))
    })
}

/// Checks the permission for the compares and both branches of a read-only transaction.
pub(super) fn may_read_txn(rights: Rights<'_>, txn: &TxnRequest) -> Result<(), AuthError> {
    txn.compare
        .iter()
        .try_for_each(|compare| may_read(rights, &compare.key, &compare.range_end))?;
    ops(txn).try_for_each(|op| match &op.request {
        Some(request_op::Request::RequestRange(range)) => {
            may_read(rights, &range.key, &range.range_end)
        }
        _ => Err(AuthError::PermissionDenied),
    })
}

fn ops(request: &TxnRequest) -> impl Iterator<Item = &RequestOp> {
    request.success.iter().chain(&request.failure)
}

/// A command for the log: one field of `etcdserverpb.InternalRaftRequest`, which has thirty.
pub enum Command {
    Put(PutRequest),
    DeleteRange(DeleteRangeRequest),
    Txn(TxnRequest),
    Compaction(CompactionRequest),
    LeaseGrant(LeaseGrantRequest),
    LeaseRevoke(LeaseRevokeRequest),
    Alarm(AlarmRequest),
    /// An encoded change of users or roles.
    Auth(Bytes),
}

impl Command {
    /// Returns whether the command is a task of administrators, which no flood of writes may delay.
    pub(super) fn maintains_cluster(&self) -> bool {
        matches!(self, Self::Compaction(_) | Self::Alarm(_) | Self::Auth(_))
    }

    /// Encodes the command without the header of `InternalRaftRequest`.
    ///
    /// # Errors
    /// The command has more than `bytes_max`, including the header that etcd would write on this member.
    pub fn encode(&self, bytes_max: usize, member_id: u64) -> Result<Bytes, Refusal> {
        let len_max =
            bytes_max.checked_sub(header_len(member_id)).ok_or(Refusal::REQUEST_TOO_LARGE)?;
        match self {
            Self::Put(request) => field(4, request, len_max),
            Self::DeleteRange(request) => field(5, request, len_max),
            Self::Txn(request) => field(6, request, len_max),
            Self::Compaction(request) => field(7, request, len_max),
            Self::LeaseGrant(request) => field(8, request, len_max),
            Self::LeaseRevoke(request) => field(9, request, len_max),
            Self::Alarm(request) => field(10, request, len_max),
            Self::Auth(command) => Ok(command.clone()),
        }
    }
}

fn field(number: u32, request: &impl prost::Message, len_max: usize) -> Result<Bytes, Refusal> {
    let len = prost::encoding::message::encoded_len(number, request);
    if len > len_max {
        return Err(Refusal::REQUEST_TOO_LARGE);
    }
    let mut buffer = BytesMut::with_capacity(len + HEADER_BYTES_MAX);
    prost::encoding::message::encode(number, request, &mut buffer);
    Ok(buffer.freeze())
}

/// Returns the length of `InternalRaftRequest.header` in etcd. Its request ID starts with the last 16 bits of
/// the member ID; 48 bits with the time and a counter follow.
fn header_len(member_id: u64) -> usize {
    const TIME_BITS: u32 = 48;
    let prefix = member_id << TIME_BITS;
    let id_bits = if prefix == 0 { TIME_BITS } else { u64::BITS - prefix.leading_zeros() };
    let id_len = 1 + id_bits.div_ceil(7) as usize;
    let header_tag_len = prost::encoding::key_len(100);
    header_tag_len + 1 + id_len
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message as _;
    use quorate_logic::mvcc::{Sort, SortTarget};
    use quorate_proto::etcdserverpb::InternalRaftRequest;

    fn put(value_len: usize) -> PutRequest {
        let value = vec![0; value_len].into();
        PutRequest { key: "big".into(), value, ..PutRequest::default() }
    }

    #[test]
    fn size_limit_is_that_of_etcd() {
        // Measured on etcd 3.7.3, member 6fb0da9e2cae6baa.
        let member_id = 0x6fb0_da9e_2cae_6baa;
        let encode = |len| Command::Put(put(len)).encode(1_572_864, member_id);
        assert!(encode(1_572_838).is_ok());
        assert_eq!(encode(1_572_839), Err(Refusal::REQUEST_TOO_LARGE));
        assert_eq!(Command::Put(put(0)).encode(3, 1), Err(Refusal::REQUEST_TOO_LARGE));
    }

    #[test]
    fn commands_decode_as_internal_raft_request() {
        let command = |command: Command| {
            let bytes = command.encode(1000, 1).unwrap();
            InternalRaftRequest::decode(bytes).unwrap()
        };
        let none = InternalRaftRequest::default;
        let delete = DeleteRangeRequest { key: "k".into(), ..Default::default() };
        let txn = TxnRequest { success: vec![RequestOp { request: None }], ..Default::default() };
        let compaction = CompactionRequest { revision: 7, physical: true };
        let alarm = AlarmRequest { action: 1, member_id: 7, alarm: 1 };
        let grant = LeaseGrantRequest { ttl: 60, id: 7 };
        let revoke = LeaseRevokeRequest { id: 7 };
        let cases = [
            (Command::Put(put(3)), InternalRaftRequest { put: Some(put(3)), ..none() }),
            (
                Command::DeleteRange(delete.clone()),
                InternalRaftRequest { delete_range: Some(delete), ..none() },
            ),
            (Command::Txn(txn.clone()), InternalRaftRequest { txn: Some(txn), ..none() }),
            (
                Command::Compaction(compaction),
                InternalRaftRequest { compaction: Some(compaction), ..none() },
            ),
            (
                Command::LeaseGrant(grant),
                InternalRaftRequest { lease_grant: Some(grant), ..none() },
            ),
            (
                Command::LeaseRevoke(revoke),
                InternalRaftRequest { lease_revoke: Some(revoke), ..none() },
            ),
            (Command::Alarm(alarm), InternalRaftRequest { alarm: Some(alarm), ..none() }),
        ];
        for (given, expected) in cases {
            assert_eq!(command(given), expected);
        }
    }

    #[test]
    fn request_id_is_appended_without_copy() {
        let bytes = Command::Put(put(10)).encode(100, 1).unwrap();
        let before = bytes.as_ptr();
        let mut bytes = bytes.try_into_mut().unwrap();
        bytes.extend_from_slice(&[0; HEADER_BYTES_MAX]);
        assert_eq!(bytes.as_ptr(), before);
    }

    #[test]
    fn sort_option_of_query_is_that_of_etcd() {
        let cases = [
            (0, 0, None),
            (1, 0, None),
            (2, 0, Some((SortTarget::Key, true))),
            (0, 3, Some((SortTarget::Mod, false))),
            (1, 4, Some((SortTarget::Value, false))),
            (2, 1, Some((SortTarget::Version, true))),
        ];
        for (sort_order, sort_target, expected) in cases {
            let found = query(&RangeRequest { sort_order, sort_target, ..Default::default() }).sort;
            let expected = expected.map(|(target, descending)| Sort {
                target,
                descending,
                limit_first: sort_order == 0,
            });
            assert_eq!(found, expected);
        }
    }

    #[test]
    fn transaction_of_ranges_is_read_only() {
        use crate::api::validate::tests::{put_op, range_op, txn_of, txn_op};
        let (old, new) = (|| range_op("a", true), || range_op("a", false));
        for (request, read_only, serializable) in [
            (txn_of(vec![], vec![]), true, true),
            (txn_of(vec![old()], vec![]), true, true),
            (txn_of(vec![old()], vec![new()]), true, false),
            (txn_of(vec![new()], vec![put_op("a")]), false, false),
            (txn_of(vec![txn_op(vec![new()], vec![])], vec![]), false, false),
        ] {
            assert_eq!(is_read_only(&request), read_only, "{request:?}");
            assert_eq!(is_serializable(&request), serializable, "{request:?}");
        }
    }
}
