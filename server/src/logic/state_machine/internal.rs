//! Encodes the commands that a member proposes without a client request.

use bytes::Bytes;
use quorate_proto::{etcdserverpb as pb, membershippb};

use super::command::encode;
use super::records::{Alarm, Member};
use crate::logic::lease::Grant;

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

pub fn disarm(alarm: Alarm) -> Bytes {
    let request = pb::AlarmRequest {
        action: pb::alarm_request::AlarmAction::Deactivate.into(),
        member_id: alarm.member_id,
        alarm: alarm.kind as i32,
    };
    encode(&pb::InternalRaftRequest { alarm: Some(request), ..Default::default() })
}

/// Publishes the name, the client URLs and the incarnation of `member`.
pub fn set_attributes(member: &Member) -> Bytes {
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
pub fn set_cluster_version(version: &str) -> Bytes {
    let set = membershippb::ClusterVersionSetRequest { ver: version.to_owned() };
    encode(&pb::InternalRaftRequest { cluster_version_set: Some(set), ..Default::default() })
}

/// Revokes an expired lease.
pub fn expire(Grant { id, request }: Grant) -> Bytes {
    let lease_expire = Some(pb::LeaseExpireRequest { id, granted_by: request });
    encode(&pb::InternalRaftRequest { lease_expire, ..Default::default() })
}

/// Stores the remaining seconds of leases.
pub fn checkpoint(remaining: impl Iterator<Item = (Grant, i64)>) -> Bytes {
    let checkpoint = |(Grant { id, request }, remaining_ttl)| pb::LeaseCheckpoint {
        id,
        remaining_ttl,
        granted_by: request,
    };
    let checkpoints = remaining.map(checkpoint).collect();
    let lease_checkpoint = Some(pb::LeaseCheckpointRequest { checkpoints });
    encode(&pb::InternalRaftRequest { lease_checkpoint, ..Default::default() })
}
