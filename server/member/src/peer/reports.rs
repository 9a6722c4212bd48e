//! Carries the facts that members tell each other beside Raft, in the reply to each `Ping`.
//!
//! A member asks on its own connection to the listed URL, so a copy of a peer cannot report in that peer's name.

use quorate_logic::replica::{IndexCapacity, QuotaReport};
use quorate_proto::quoratepb::peer_client::PeerClient;
use quorate_proto::quoratepb::{self as pb, PingReply, PingRequest};
use tonic::transport::Channel;
use tonic::{Response, Status};

use super::SILENCE_MAX;
use crate::config::Schemes;
use crate::runtime::handle::{Handle, MemoryReport};

/// Pings a peer, and passes the reports in its reply to this member.
pub(super) async fn ping(
    client: &mut PeerClient<Channel>,
    peer_id: u64,
    handle: &Handle,
) -> Result<Response<PingReply>, Status> {
    let reply = client.ping(PingRequest {}).await?;
    // A peer that is restarting sends no report, and its last one still counts.
    if let Some(quota) = reply.get_ref().quota {
        take_quota(peer_id, Some(quota), handle);
    }
    let PingReply { index_capacity_bytes, lacks_index_memory: lacks_room, .. } = *reply.get_ref();
    let capacity = IndexCapacity(index_capacity_bytes);
    handle.receive_memory_report(peer_id, MemoryReport { capacity, lacks_room });
    Ok(reply)
}

/// Asks a peer anew, because it may have restarted with other TLS flags since its last report.
pub(super) async fn ask_dialed_schemes(channel: Channel) -> Option<Schemes> {
    let mut client = PeerClient::new(channel);
    let reply = tokio::time::timeout(SILENCE_MAX / 2, client.ping(PingRequest {})).await;
    match reply.ok()?.ok()?.get_ref().dialed_schemes() {
        pb::DialedSchemes::Unreported => None,
        pb::DialedSchemes::Plaintext => Some(Schemes::Plaintext),
        pb::DialedSchemes::Tls => Some(Schemes::Tls),
        pb::DialedSchemes::Both => Some(Schemes::Both),
    }
}

/// Returns the reports of this member, which dials its peers with `schemes`.
pub(super) fn ping_reply(handle: &Handle, schemes: Schemes) -> PingReply {
    let MemoryReport { capacity, lacks_room } = handle.memory_report();
    let schemes = match schemes {
        Schemes::Plaintext => pb::DialedSchemes::Plaintext,
        Schemes::Tls => pb::DialedSchemes::Tls,
        Schemes::Both => pb::DialedSchemes::Both,
    };
    PingReply {
        quota: Some(own_quota(handle)),
        index_capacity_bytes: capacity.0,
        lacks_index_memory: lacks_room,
        dialed_schemes: schemes.into(),
    }
}

/// Returns this member's report on its quota.
pub(super) fn own_quota(handle: &Handle) -> pb::QuotaReport {
    let QuotaReport { quota_bytes, room_bytes } = handle.quota_report();
    pb::QuotaReport { quota_bytes, room_bytes }
}

pub(super) fn take_quota(peer_id: u64, report: Option<pb::QuotaReport>, handle: &Handle) {
    let report = report
        .map(|pb::QuotaReport { quota_bytes, room_bytes }| QuotaReport { quota_bytes, room_bytes });
    handle.take_quota_report(peer_id, report);
}
