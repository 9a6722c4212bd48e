//! Requests to the lease service, and its replies.

use std::fmt::{self, Display, Formatter};

use quorate_proto::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, ResponseHeader,
};
use tonic::Status;
use tonic::codegen::tokio_stream;

use super::exchange::Reply;
use super::users::UserChannel;

/// The remaining time of a lease may differ this much, because the servers granted it one after the other.
const REMAINING_DIFFERENCE_MAX_S: i64 = 5;

#[derive(Clone, Debug)]
pub enum LeaseOperation {
    Grant(LeaseGrantRequest),
    Revoke(LeaseRevokeRequest),
    KeepAlive(LeaseKeepAliveRequest),
    TimeToLive(LeaseTimeToLiveRequest),
    List,
}

#[derive(Clone, Debug, PartialEq)]
pub enum LeaseReply {
    Granted(LeaseGrantResponse),
    Revoked(LeaseRevokeResponse),
    /// `None` if the stream ended without a reply.
    KeptAlive(Option<LeaseKeepAliveResponse>),
    TimeToLive(LeaseTimeToLiveResponse),
    List(LeaseLeasesResponse),
}

impl LeaseOperation {
    pub async fn ask(self, channel: UserChannel) -> Result<LeaseReply, Status> {
        let mut client = LeaseClient::new(channel);
        Ok(match self {
            Self::Grant(request) => {
                LeaseReply::Granted(client.lease_grant(request).await?.into_inner())
            }
            Self::Revoke(request) => {
                LeaseReply::Revoked(client.lease_revoke(request).await?.into_inner())
            }
            Self::KeepAlive(request) => {
                let requests = tokio_stream::once(request);
                let mut replies = client.lease_keep_alive(requests).await?.into_inner();
                LeaseReply::KeptAlive(replies.message().await?)
            }
            Self::TimeToLive(request) => {
                let mut reply = client.lease_time_to_live(request).await?.into_inner();
                // etcd sends the keys in random order.
                reply.keys.sort();
                LeaseReply::TimeToLive(reply)
            }
            Self::List => {
                let mut reply = client.lease_leases(LeaseLeasesRequest {}).await?.into_inner();
                // A follower of etcd sends the leases in random order. The conformance cases check the leader's order.
                reply.leases.sort_by_key(|lease| lease.id);
                LeaseReply::List(reply)
            }
        })
    }
}

impl LeaseReply {
    /// Returns the header, if the reply has one.
    pub fn header_mut(&mut self) -> Option<&mut ResponseHeader> {
        match self {
            Self::Granted(reply) => reply.header.as_mut(),
            Self::Revoked(reply) => reply.header.as_mut(),
            Self::KeptAlive(reply) => reply.as_mut().and_then(|reply| reply.header.as_mut()),
            Self::TimeToLive(reply) => reply.header.as_mut(),
            Self::List(reply) => reply.header.as_mut(),
        }
    }

    /// Returns the kind of the reply for statistics.
    pub fn outcome(&self) -> &'static str {
        match self {
            Self::Granted(_) => "lease granted",
            Self::Revoked(_) => "lease revoked",
            Self::KeptAlive(Some(reply)) if reply.ttl > 0 => "lease kept alive",
            Self::KeptAlive(_) => "lease not kept alive",
            Self::TimeToLive(_) => "lease time to live",
            Self::List(_) => "leases",
        }
    }
}

/// Makes the remaining times of a lease equal if they differ only a little.
pub(super) fn align_remaining_time(left: &Reply, right: &mut Reply) {
    if let (Reply::Lease(LeaseReply::TimeToLive(left)), Reply::Lease(LeaseReply::TimeToLive(right))) =
        (left, right)
        && left.ttl > 0
        && right.ttl > 0
        && left.ttl.abs_diff(right.ttl) <= REMAINING_DIFFERENCE_MAX_S.unsigned_abs()
    {
        right.ttl = left.ttl;
    }
}

impl Display for LeaseOperation {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Grant(request) => {
                write!(f, "lease-grant id={} ttl={}", request.id, request.ttl)
            }
            Self::Revoke(request) => write!(f, "lease-revoke id={}", request.id),
            Self::KeepAlive(request) => write!(f, "lease-keep-alive id={}", request.id),
            Self::TimeToLive(request) => {
                write!(f, "lease-time-to-live id={} keys={}", request.id, request.keys)
            }
            Self::List => write!(f, "lease-list"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn time_left(ttl: i64) -> Reply {
        Reply::Lease(LeaseReply::TimeToLive(LeaseTimeToLiveResponse { ttl, ..Default::default() }))
    }

    #[test]
    fn remaining_time_may_differ_a_little() {
        let is_equal = |left, right| {
            let (left, mut right) = (time_left(left), time_left(right));
            align_remaining_time(&left, &mut right);
            left == right
        };
        assert!(is_equal(1000, 995) && is_equal(995, 1000));
        assert!(!is_equal(1000, 994));
        assert!(!is_equal(3, -1) && !is_equal(-1, 3));
        assert!(!is_equal(i64::MAX, i64::MIN));
    }
}
