//! Encodes the commands that a member proposes without a client request.

use bytes::Bytes;
use prost::Message as _;
use quorate_proto::{etcdserverpb as pb, membershippb};

use super::command::{encode, with_header};
use super::origins::MEMBER_MARK;
use super::records::{Alarm, AlarmKind, Member};
use crate::lease::Grant;

/// The action of the alarm request that carries a term ID. etcd has no such action, so every release applies the request
/// without an effect. A new kind of command would stop a member of an older release.
const TERM_ID_ACTION: i32 = 100;
/// The length of that command with the largest ID. Most other commands need not be decoded.
const TERM_ID_BYTES_MAX: usize = 15;

pub fn compact(revision: i64) -> Bytes {
    let compaction = Some(pb::CompactionRequest { revision, physical: false });
    encode(&pb::InternalRaftRequest { compaction, ..Default::default() })
}

pub fn raise(alarm: Alarm) -> Bytes {
    let request = pb::AlarmRequest {
        action: pb::alarm_request::AlarmAction::Activate.into(),
        member_id: alarm.member_id,
        alarm: alarm.kind as i32,
    };
    encode(&pb::InternalRaftRequest { alarm: Some(request), ..Default::default() })
}

/// Raises NOSPACE because this member lacks space, so that the alarm ends once there is room.
pub(crate) fn lack_space(member_id: u64) -> Bytes {
    let header = pb::RequestHeader { auth_revision: MEMBER_MARK, ..Default::default() };
    with_header(raise(Alarm { member_id, kind: AlarmKind::NoSpace }), header)
}

pub(crate) fn disarm(alarm: Alarm) -> Bytes {
    let request = pb::AlarmRequest {
        action: pb::alarm_request::AlarmAction::Deactivate.into(),
        member_id: alarm.member_id,
        alarm: alarm.kind as i32,
    };
    encode(&pb::InternalRaftRequest { alarm: Some(request), ..Default::default() })
}

/// Publishes the name, the client URLs and the incarnation of `member`.
pub(crate) fn set_attributes(member: &Member) -> Bytes {
    let set = membershippb::ClusterMemberAttrSetRequest {
        member_id: member.id,
        member_attributes: Some(membershippb::Attributes {
            name: member.name.clone(),
            client_urls: member.client_urls.clone(),
            incarnation: member.incarnation,
        }),
    };
    encode(&pb::InternalRaftRequest { cluster_member_attr_set: Some(set), ..Default::default() })
}

/// Sets the API version that all members support.
pub(crate) fn set_cluster_version(version: &str) -> Bytes {
    let set = membershippb::ClusterVersionSetRequest { ver: version.to_owned() };
    encode(&pb::InternalRaftRequest { cluster_version_set: Some(set), ..Default::default() })
}

/// Revokes an expired lease.
pub(crate) fn expire(Grant { id, request }: Grant) -> Bytes {
    let lease_expire = Some(pb::LeaseExpireRequest { id, granted_by: request });
    encode(&pb::InternalRaftRequest { lease_expire, ..Default::default() })
}

/// Stores the remaining seconds of leases.
pub(crate) fn checkpoint(remaining: impl Iterator<Item = (Grant, i64)>) -> Bytes {
    let checkpoint = |(Grant { id, request }, remaining_ttl)| pb::LeaseCheckpoint {
        id,
        remaining_ttl,
        granted_by: request,
    };
    let checkpoints = remaining.map(checkpoint).collect();
    let lease_checkpoint = Some(pb::LeaseCheckpointRequest { checkpoints });
    encode(&pb::InternalRaftRequest { lease_checkpoint, ..Default::default() })
}

/// Logs the random number by which members tell two leaders of the same term apart.
pub(crate) fn term_id(id: u64) -> Bytes {
    let request = pb::AlarmRequest { action: TERM_ID_ACTION, member_id: id, alarm: 0 };
    encode(&pb::InternalRaftRequest { alarm: Some(request), ..Default::default() })
}

/// Returns the number in a command of [`term_id`]. A client cannot forge one, because its commands have a header.
pub(crate) fn term_id_in(command: &Bytes) -> Option<u64> {
    if command.is_empty() || command.len() > TERM_ID_BYTES_MAX {
        return None;
    }
    let id = pb::InternalRaftRequest::decode(command.clone()).ok()?.alarm?.member_id;
    (*command == term_id(id)).then_some(id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state_machine::{AlarmAction, Command, Request, with_id};

    #[test]
    fn term_id_has_no_effect_and_no_client_can_send_one() {
        for id in [0, 1, u64::MAX] {
            assert_eq!(term_id_in(&term_id(id)), Some(id));
            assert_eq!(term_id_in(&with_id(term_id(id), 1)), None);
            let request = Request::decode(term_id(id)).unwrap();
            assert_eq!(request.command, Command::Alarm(AlarmAction::Nothing));
        }
        assert_eq!(term_id_in(&compact(5)), None);
    }
}
