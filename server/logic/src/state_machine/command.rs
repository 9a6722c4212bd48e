//! Decodes the commands in the log, which are encoded `etcdserverpb.InternalRaftRequest` messages.

use bytes::{Bytes, BytesMut};
use prost::Message as _;
use quorate_proto::{etcdserverpb as pb, membershippb};

use super::records::{Alarm, AlarmKind, Member};
use crate::auth::{Author, Change};
use crate::lease::{Grant, LEASE_BYTES};
use crate::mvcc::{
    Compare, CompareResult, CompareTarget, DeleteRange, KeyRange, Op, Put, RangeQuery,
    RevisionBounds, Sort, SortTarget, Txn,
};

/// The quota counts these bytes for each put, in addition to key and value. This is `kvOverhead` of etcd.
const QUOTA_PUT_OVERHEAD_BYTES: u64 = 256;

/// The number of `InternalRaftRequest.header`. The encoder of that message would visit all its thirty fields.
const HEADER_FIELD: u32 = 100;

/// A command of the log, with the ID of the client request that proposed it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// Unique among all members and starts; 0 if no request waits for the command.
    pub id: u64,
    pub author: Author,
    pub command: Command,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    Put(Put),
    DeleteRange(DeleteRange),
    Txn(Txn),
    Compact {
        /// The revision to keep readable.
        revision: i64,
    },
    LeaseGrant {
        id: i64,
        ttl_s: i64,
    },
    /// Removes a lease and deletes its keys.
    LeaseRevoke {
        id: i64,
    },
    /// Revokes an expired lease, unless it was granted again in the meantime.
    LeaseExpire(Grant),
    /// Stores the remaining seconds of leases. 0 stands for the full time to live.
    LeaseCheckpoint(Vec<(Grant, i64)>),
    Alarm(AlarmAction),
    /// A member publishes its name, its client URLs and its incarnation.
    SetAttributes(Member),
    /// Sets the API version that all members support.
    SetClusterVersion(String),
    Auth(Change),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AlarmAction {
    /// Lists the alarms of one kind, or of all kinds.
    Get(Option<AlarmKind>),
    /// Raises an alarm.
    Activate(Alarm),
    /// Disarms an alarm.
    Deactivate(Alarm),
    /// The request names no valid alarm. It has no effect, and its reply lists no alarms.
    Nothing,
}

/// Why this version cannot read an entry. The process must end. If it skipped the entry, its state would
/// differ from that of other members.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    #[error("entry is not a command: {0}")]
    Malformed(#[from] prost::DecodeError),
    #[error("entry has an unknown command, probably of a newer version; run that version")]
    Unknown,
}

impl Request {
    /// Decodes the data of an entry.
    ///
    /// # Errors
    /// [`CommandError`]. The process must end.
    pub fn decode(data: Bytes) -> Result<Self, CommandError> {
        let mut request = pb::InternalRaftRequest::decode(data)?;
        let header = request.header.take().unwrap_or_default();
        let id = if header.id == 0 { request.id } else { header.id };
        let author = Author { name: header.username, revision: header.auth_revision };
        Ok(Self { id, author, command: command(request)? })
    }
}

/// Encodes a command without a request ID. [`with_id`] adds the ID.
pub fn encode(request: &pb::InternalRaftRequest) -> Bytes {
    request.encode_to_vec().into()
}

/// Sets `header.ID` of an encoded command by appending the header to it. In protobuf the fields of a message
/// may have any order.
pub fn with_id(command: Bytes, id: u64) -> Bytes {
    with_header(command, pb::RequestHeader { id, ..Default::default() })
}

/// Returns the ID that [`with_id`] has appended to a command, without decoding the command. For a command without an ID,
/// the result is arbitrary.
pub fn appended_id(command: &[u8]) -> Option<u64> {
    // Only the last byte of a varint is below 0x80, and so is the tag in front of the ID.
    let (_, before_last) = command.split_last()?;
    let len = 1 + before_last.iter().rev().take(10).position(|byte| *byte < 0x80)?;
    prost::encoding::decode_varint(&mut &command[command.len() - len..]).ok()
}

/// Names the author of an encoded command. An anonymous command stays as release 0.1 writes it.
pub fn with_author(command: Bytes, author: Author) -> Bytes {
    if author.name.is_empty() {
        return command;
    }
    with_header(
        command,
        pb::RequestHeader { id: 0, username: author.name, auth_revision: author.revision },
    )
}

/// Appends a header. Protobuf merges several headers of one command.
pub(super) fn with_header(command: Bytes, header: pb::RequestHeader) -> Bytes {
    // Usually there is no other reference to the buffer, and it has free space at its end.
    let mut data = command.try_into_mut().unwrap_or_else(|shared| BytesMut::from(shared.as_ref()));
    data.reserve(prost::encoding::message::encoded_len(HEADER_FIELD, &header));
    prost::encoding::message::encode(HEADER_FIELD, &header, &mut data);
    data.freeze()
}

/// Returns the bytes that a command may add to the store, as the quota of etcd counts them. `None` if it adds
/// nothing.
///
/// # Errors
/// If the bytes are not a command.
pub fn quota_cost_bytes(command: &Bytes) -> Result<Option<u64>, CommandError> {
    let request = pb::InternalRaftRequest::decode(command.clone())?;
    Ok(match (&request.put, &request.txn, &request.lease_grant) {
        (Some(put), ..) => Some(put_cost_bytes(put)),
        (_, Some(txn), _) => Some(txn_cost_bytes(txn)).filter(|&cost| cost > 0),
        (.., Some(_)) => Some(LEASE_BYTES),
        _ => None,
    })
}

fn put_cost_bytes(put: &pb::PutRequest) -> u64 {
    QUOTA_PUT_OVERHEAD_BYTES + put.key.len() as u64 + put.value.len() as u64
}

fn txn_cost_bytes(txn: &pb::TxnRequest) -> u64 {
    let branch = |ops: &[pb::RequestOp]| -> u64 {
        ops.iter()
            .map(|op| match &op.request {
                Some(pb::request_op::Request::RequestPut(put)) => put_cost_bytes(put),
                Some(pb::request_op::Request::RequestTxn(txn)) => txn_cost_bytes(txn),
                _ => 0,
            })
            .sum()
    };
    branch(&txn.success).max(branch(&txn.failure))
}

fn command(request: pb::InternalRaftRequest) -> Result<Command, CommandError> {
    if let Some(put) = request.put {
        return Ok(Command::Put(put_of(put)));
    }
    if let Some(txn) = request.txn {
        return Ok(Command::Txn(txn_of(txn)?));
    }
    if let Some(delete) = request.delete_range {
        return Ok(Command::DeleteRange(delete_of(delete)));
    }
    if let Some(compaction) = request.compaction {
        return Ok(Command::Compact { revision: compaction.revision });
    }
    if let Some(grant) = request.lease_grant {
        return Ok(Command::LeaseGrant { id: grant.id, ttl_s: grant.ttl });
    }
    if let Some(revoke) = request.lease_revoke {
        return Ok(Command::LeaseRevoke { id: revoke.id });
    }
    if let Some(expire) = request.lease_expire {
        return Ok(Command::LeaseExpire(Grant { id: expire.id, request: expire.granted_by }));
    }
    if let Some(request) = request.lease_checkpoint {
        let remaining = |lease: &pb::LeaseCheckpoint| {
            (Grant { id: lease.id, request: lease.granted_by }, lease.remaining_ttl)
        };
        return Ok(Command::LeaseCheckpoint(request.checkpoints.iter().map(remaining).collect()));
    }
    if let Some(alarm) = request.alarm {
        return Ok(Command::Alarm(alarm_of(&alarm)));
    }
    if let Some(set) = request.cluster_member_attr_set {
        return Ok(attributes_of(set));
    }
    if let Some(set) = request.cluster_version_set {
        return Ok(Command::SetClusterVersion(set.ver));
    }
    Change::of(request).map(Command::Auth).ok_or(CommandError::Unknown)
}

fn attributes_of(set: membershippb::ClusterMemberAttrSetRequest) -> Command {
    let attributes = set.member_attributes.unwrap_or_default();
    Command::SetAttributes(Member {
        id: set.member_id,
        name: attributes.name,
        client_urls: attributes.client_urls,
        incarnation: attributes.incarnation,
        ..Member::default()
    })
}

pub fn put_of(put: pb::PutRequest) -> Put {
    Put {
        key: put.key,
        value: (!put.ignore_value).then_some(put.value),
        lease: (!put.ignore_lease).then_some(put.lease),
        prev_kv: put.prev_kv,
    }
}

fn delete_of(delete: pb::DeleteRangeRequest) -> DeleteRange {
    DeleteRange { keys: KeyRange::from_wire(delete.key, delete.range_end), prev_kv: delete.prev_kv }
}

fn range_of(range: pb::RangeRequest) -> Result<Op, CommandError> {
    let query = range_query(&range).ok_or(CommandError::Unknown)?;
    Ok(Op::Range { query, revision: range.revision })
}

/// Returns the query of a range request, or `None` if its sort order or sort target is unknown.
pub fn range_query(range: &pb::RangeRequest) -> Option<RangeQuery> {
    let order = pb::range_request::SortOrder::try_from(range.sort_order).ok()?;
    let target = match pb::range_request::SortTarget::try_from(range.sort_target).ok()? {
        pb::range_request::SortTarget::Key => SortTarget::Key,
        pb::range_request::SortTarget::Version => SortTarget::Version,
        pb::range_request::SortTarget::Create => SortTarget::Create,
        pb::range_request::SortTarget::Mod => SortTarget::Mod,
        pb::range_request::SortTarget::Value => SortTarget::Value,
    };
    let descending = order == pb::range_request::SortOrder::Descend;
    // The index already returns keys in ascending order.
    let sort = (target != SortTarget::Key || descending).then_some(Sort {
        target,
        descending,
        limit_first: order == pb::range_request::SortOrder::None,
    });
    Some(RangeQuery {
        keys: KeyRange::from_wire(range.key.clone(), range.range_end.clone()),
        limit: range.limit,
        sort,
        keys_only: range.keys_only,
        count_only: range.count_only,
        bounds: RevisionBounds {
            min_mod: range.min_mod_revision,
            max_mod: range.max_mod_revision,
            min_create: range.min_create_revision,
            max_create: range.max_create_revision,
        },
    })
}

pub fn txn_of(txn: pb::TxnRequest) -> Result<Txn, CommandError> {
    Ok(Txn {
        compares: txn.compare.into_iter().map(compare_of).collect(),
        success: txn.success.into_iter().map(op_of).collect::<Result<_, _>>()?,
        failure: txn.failure.into_iter().map(op_of).collect::<Result<_, _>>()?,
    })
}

fn op_of(op: pb::RequestOp) -> Result<Op, CommandError> {
    match op.request.ok_or(CommandError::Unknown)? {
        pb::request_op::Request::RequestRange(range) => range_of(range),
        pb::request_op::Request::RequestPut(put) => Ok(Op::Put(put_of(put))),
        pb::request_op::Request::RequestDeleteRange(delete) => {
            Ok(Op::DeleteRange(delete_of(delete)))
        }
        pb::request_op::Request::RequestTxn(txn) => Ok(Op::Txn(txn_of(txn)?)),
    }
}

/// Translates a compare for the key space.
pub fn compare_of(compare: pb::Compare) -> Compare {
    use pb::compare::{CompareResult as WireResult, CompareTarget as WireTarget, TargetUnion};
    let result = match WireResult::try_from(compare.result) {
        Ok(WireResult::Equal) => CompareResult::Equal,
        Ok(WireResult::Greater) => CompareResult::Greater,
        Ok(WireResult::Less) => CompareResult::Less,
        Ok(WireResult::NotEqual) => CompareResult::NotEqual,
        Err(_) => CompareResult::Unknown,
    };
    let given = compare.target_union;
    // As in etcd, a value for another target counts as zero.
    let target = match WireTarget::try_from(compare.target) {
        Ok(WireTarget::Version) => CompareTarget::Version(match given {
            Some(TargetUnion::Version(version)) => version,
            _ => 0,
        }),
        Ok(WireTarget::Create) => CompareTarget::Create(match given {
            Some(TargetUnion::CreateRevision(revision)) => revision,
            _ => 0,
        }),
        Ok(WireTarget::Mod) => CompareTarget::Mod(match given {
            Some(TargetUnion::ModRevision(revision)) => revision,
            _ => 0,
        }),
        Ok(WireTarget::Value) => CompareTarget::Value(match given {
            Some(TargetUnion::Value(value)) => value,
            _ => Bytes::new(),
        }),
        Ok(WireTarget::Lease) => CompareTarget::Lease(match given {
            Some(TargetUnion::Lease(lease)) => lease,
            _ => 0,
        }),
        Err(_) => CompareTarget::Unknown,
    };
    Compare { keys: KeyRange::from_wire(compare.key, compare.range_end), result, target }
}

fn alarm_of(request: &pb::AlarmRequest) -> AlarmAction {
    let kind = match pb::AlarmType::try_from(request.alarm) {
        Ok(pb::AlarmType::Nospace) => Some(AlarmKind::NoSpace),
        Ok(pb::AlarmType::Corrupt) => Some(AlarmKind::Corrupt),
        _ => None,
    };
    let alarm = kind.map(|kind| Alarm { member_id: request.member_id, kind });
    match (pb::alarm_request::AlarmAction::try_from(request.action), alarm) {
        (Ok(pb::alarm_request::AlarmAction::Get), _) => AlarmAction::Get(kind),
        (Ok(pb::alarm_request::AlarmAction::Activate), Some(alarm)) => AlarmAction::Activate(alarm),
        (Ok(pb::alarm_request::AlarmAction::Deactivate), Some(alarm)) => {
            AlarmAction::Deactivate(alarm)
        }
        _ => AlarmAction::Nothing,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_id_is_added_to_encoded_command() {
        let put = pb::PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
        let command = encode(&pb::InternalRaftRequest { put: Some(put), ..Default::default() });
        let header = Some(pb::RequestHeader { id: 77, ..Default::default() });
        let only_header = encode(&pb::InternalRaftRequest { header, ..Default::default() });
        assert_eq!(with_id(Bytes::new(), 77), only_header);
        let request = Request::decode(with_id(command.clone(), 77)).unwrap();
        assert_eq!(request.id, 77);
        assert!(matches!(request.command, Command::Put(put) if put.key == "k"));
        assert_eq!(Request::decode(command).unwrap().id, 0);
    }

    #[test]
    fn unknown_and_malformed_commands_are_errors() {
        assert!(matches!(Request::decode(Bytes::new()), Err(CommandError::Unknown)));
        assert!(matches!(
            Request::decode(Bytes::from_static(b"\xff\xff")),
            Err(CommandError::Malformed(_))
        ));
        let txn = pb::TxnRequest { success: vec![pb::RequestOp::default()], ..Default::default() };
        let command = encode(&pb::InternalRaftRequest { txn: Some(txn), ..Default::default() });
        assert!(matches!(Request::decode(command), Err(CommandError::Unknown)));
    }

    #[test]
    fn quota_counts_larger_branch_of_transaction() {
        let put = |value: &'static str| pb::RequestOp {
            request: Some(pb::request_op::Request::RequestPut(pb::PutRequest {
                key: "k".into(),
                value: value.into(),
                ..Default::default()
            })),
        };
        let txn = pb::TxnRequest {
            success: vec![put("1")],
            failure: vec![put("333"), put("1")],
            ..Default::default()
        };
        let cost = |txn: pb::TxnRequest| {
            quota_cost_bytes(&encode(&pb::InternalRaftRequest {
                txn: Some(txn),
                ..Default::default()
            }))
            .unwrap()
        };
        assert_eq!(cost(txn), Some(256 + 4 + 256 + 2));
        assert_eq!(cost(pb::TxnRequest::default()), None);
    }
}
