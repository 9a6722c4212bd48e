//! Calls to single members, by the address of their pods.
//!
//! The client Service would choose any ready member. The operator needs to know which member answers, also while it
//! is not ready.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use http_body_util::{BodyExt as _, Limited};
use quorate_proto::etcdserverpb::auth_client::AuthClient;
use quorate_proto::etcdserverpb::cluster_client::ClusterClient;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_proto::etcdserverpb::{
    Member, MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest,
    MemberUpdateRequest, StatusRequest, StatusResponse,
};
use quorate_proto::insightpb::insight_client::InsightClient;
use quorate_proto::insightpb::{QuotasRequest, QuotasResponse};
use quorate_proto::member_metadata;
use quorate_transport::{ClientTls, Connector};
use tonic::body::Body;
use tonic::client::GrpcService as _;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::api::keys::CLIENT_PORT;
use crate::cluster::observed::{Id, Observed, Ordinal};
use crate::cluster::replies::{DiskRating, Refusal};
use crate::telemetry::traced;
use crate::values::{OLDEST_SUPPORTED, Version, version};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// A change of the member list waits for a sync of each disk.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const PAGE_BYTES_MAX: usize = 8 << 20;

/// A connection to one member.
#[derive(Clone)]
pub(crate) struct MemberClient {
    connector: Connector,
    channel: Channel,
}

/// A member list with the ID of its cluster.
#[derive(Clone, Debug)]
pub(crate) struct MemberList {
    pub(crate) cluster: Id,
    pub(crate) members: Vec<Member>,
    /// The members in the request that are neither listed nor removed.
    pub(crate) unknown: Vec<Id>,
}

impl MemberList {
    /// Returns the members whose peer URL has the scheme `https`.
    pub(crate) fn https(&self) -> BTreeSet<Id> {
        let has_https =
            |member: &&Member| member.peer_ur_ls.iter().any(|url| url.starts_with("https:"));
        self.members.iter().filter(has_https).map(|member| Id(member.id)).collect()
    }
}

/// A connection to each pod with an address, or the reason why the operator has no certificate for it.
pub(crate) type Members = BTreeMap<Ordinal, Result<MemberClient, String>>;

/// Returns the leader, or else a member that knows a leader.
pub(crate) fn leading<'a>(members: &'a Members, observed: &Observed) -> Option<&'a MemberClient> {
    let of_cluster = observed.reports.iter().filter(|(_, report)| {
        report.leader.is_some() && Some(report.cluster) == observed.cluster_id
    });
    let (ordinal, _) = of_cluster
        .min_by_key(|(_, report)| (report.is_learner, report.leader != Some(report.member)))?;
    members.get(ordinal)?.as_ref().ok()
}

/// A member's response to `Status`.
pub(crate) struct MemberReply {
    pub(crate) status: StatusResponse,
    /// The bytes that no compaction can free. Members before release 0.9 do not report them.
    pub(crate) live_bytes: Option<u64>,
    /// Whether the member's release reads its quota from a file. The same release began to report the live bytes.
    pub(crate) reads_quota_file: bool,
}

impl MemberClient {
    /// Prepares a connection, which opens with the first call.
    pub(crate) fn new(address: IpAddr, tls: Option<ClientTls>) -> Self {
        Self::at(SocketAddr::new(address, CLIENT_PORT), tls)
    }

    pub(crate) fn at(address: SocketAddr, tls: Option<ClientTls>) -> Self {
        let url = format!("http://{address}");
        let mut connector = Connector::new(url)
            .expect("an address and a port are a URI")
            .with(|endpoint| endpoint.connect_timeout(CONNECT_TIMEOUT).timeout(CALL_TIMEOUT));
        if let Some(tls) = tls {
            connector = connector.tls(tls);
        }
        Self { channel: connector.connect_lazy(), connector }
    }

    /// Returns the cause of a failed RPC, if it is TLS or auth.
    pub(crate) fn refusal(&self, error: &Status) -> Option<Refusal> {
        let is_denied = matches!(error.code(), Code::PermissionDenied | Code::Unauthenticated)
            || error.message().ends_with("user name is empty");
        let denial = is_denied.then(|| Refusal::Denied(error.message().to_owned()));
        denial.or_else(|| self.connector.handshake_refusal().map(Refusal::Handshake))
    }

    pub(crate) fn auth(&self) -> AuthClient<Channel> {
        AuthClient::new(self.channel.clone())
    }

    fn cluster(&self) -> ClusterClient<Channel> {
        ClusterClient::new(self.channel.clone())
    }

    fn maintenance(&self) -> MaintenanceClient<Channel> {
        MaintenanceClient::new(self.channel.clone())
    }

    /// # Errors
    /// The member did not answer within some seconds. This and the other calls return the member's own text.
    pub(crate) async fn status(&self) -> Result<StatusResponse, Status> {
        self.status_reply().await.map(|reply| reply.status)
    }

    /// As [`Self::status`], with the facts in the response's metadata.
    pub(crate) async fn status_reply(&self) -> Result<MemberReply, Status> {
        // This is the first RPC, and the channel's timeout starts only after the handshake.
        let mut client = self.maintenance();
        let reply =
            tokio::time::timeout(CALL_TIMEOUT, client.status(StatusRequest::default())).await;
        let reply = reply.map_err(|_| Status::deadline_exceeded("no response"))??;
        let reads_quota_file = reply.metadata().contains_key(member_metadata::LIVE_BYTES);
        let live_bytes =
            member_metadata::read_number(reply.metadata(), member_metadata::LIVE_BYTES);
        Ok(MemberReply { status: reply.into_inner(), live_bytes, reads_quota_file })
    }

    /// # Errors
    /// The member did not answer.
    pub(crate) async fn quotas(&self) -> Result<QuotasResponse, Status> {
        let mut client = InsightClient::new(self.channel.clone());
        let reply = tokio::time::timeout(CALL_TIMEOUT, client.quotas(QuotasRequest {})).await;
        Ok(reply.map_err(|_| Status::deadline_exceeded("no response"))??.into_inner())
    }

    /// Returns the member list. A linearizable list needs a quorum.
    ///
    /// # Errors
    /// The member did not answer, or has no quorum.
    pub(crate) async fn members(&self, linearizable: bool) -> Result<MemberList, Status> {
        self.members_knowing(linearizable, &[]).await
    }

    /// As [`Self::members`], and asks whether the cluster knows the `seen` members.
    pub(crate) async fn members_knowing(
        &self,
        linearizable: bool,
        seen: &[Id],
    ) -> Result<MemberList, Status> {
        let mut request = Request::new(MemberListRequest { linearizable });
        let seen = seen.iter().map(|id| id.0);
        member_metadata::write(request.metadata_mut(), member_metadata::SEEN, seen);
        let reply = self.cluster().member_list(request).await?;
        let unknown = member_metadata::read(reply.metadata(), member_metadata::UNKNOWN);
        let unknown = unknown.into_iter().map(Id).collect();
        let reply = reply.into_inner();
        let cluster = Id(reply.header.unwrap_or_default().cluster_id);
        Ok(MemberList { cluster, members: reply.members, unknown })
    }

    /// # Errors
    /// The change was refused, or its outcome is unknown.
    pub(crate) async fn add_learner(&self, peer_url: String) -> Result<(), Status> {
        let request = MemberAddRequest { peer_ur_ls: vec![peer_url], is_learner: true };
        self.cluster().member_add(traced(request)).await.map(drop)
    }

    /// # Errors
    /// The learner has not caught up, the change was refused, or its outcome is unknown.
    pub(crate) async fn promote(&self, id: Id) -> Result<(), Status> {
        self.cluster().member_promote(traced(MemberPromoteRequest { id: id.0 })).await.map(drop)
    }

    /// # Errors
    /// The change was refused, or its outcome is unknown.
    pub(crate) async fn remove(&self, id: Id) -> Result<(), Status> {
        self.cluster().member_remove(traced(MemberRemoveRequest { id: id.0 })).await.map(drop)
    }

    /// # Errors
    /// The change was refused, or its outcome is unknown.
    pub(crate) async fn set_peer_url(&self, id: Id, peer_url: String) -> Result<(), Status> {
        let request = MemberUpdateRequest { id: id.0, peer_ur_ls: vec![peer_url] };
        self.cluster().member_update(traced(request)).await.map(drop)
    }

    /// Returns this member with each peer to which it has no connection. Only the metrics have this fact.
    pub(crate) async fn disconnected(self) -> Option<Vec<(Id, Id)>> {
        Some(self.page("/metrics").await?.lines().filter_map(inactive_peer).collect())
    }

    /// Returns the release of the member that has sent this reply, where [`OLDEST_SUPPORTED`] also stands for later ones.
    /// Only the metrics have the release of an older member. The result is `None` if they cannot be read.
    pub(crate) async fn release(self, reply: &MemberReply) -> Option<Version> {
        if reply.reads_quota_file {
            return Some(OLDEST_SUPPORTED);
        }
        Some(self.page("/metrics").await?.lines().find_map(built_release)?.min(OLDEST_SUPPORTED))
    }

    /// Returns the rating of a slow disk. A member that does not respond has none.
    pub(crate) async fn slow_disk(self) -> Option<DiskRating> {
        match self.page("/diskz").await?.trim_end() {
            "slow" => Some(DiskRating::Slow),
            "shedding" => Some(DiskRating::Shedding),
            _ => None,
        }
    }

    /// Returns the text of a status page, whatever its status code.
    async fn page(mut self, path: &str) -> Option<String> {
        let page = async {
            std::future::poll_fn(|context| self.channel.poll_ready(context)).await.ok()?;
            let request = http::Request::get(path).body(Body::empty()).ok()?;
            let body = self.channel.call(request).await.ok()?.into_body();
            Limited::new(body, PAGE_BYTES_MAX).collect().await.ok()
        };
        let page = tokio::time::timeout(CALL_TIMEOUT, page).await.ok()??.to_bytes();
        Some(String::from_utf8_lossy(&page).into_owned())
    }
}

/// Parses a line like `etcd_network_active_peers{Local="1a",Remote="2b"} 0`.
fn inactive_peer(line: &str) -> Option<(Id, Id)> {
    let labels = line.strip_prefix("etcd_network_active_peers{Local=\"")?.strip_suffix("\"} 0")?;
    let (local, remote) = labels.split_once("\",Remote=\"")?;
    Some((local.parse().ok()?, remote.parse().ok()?))
}

/// Parses a line like `quorate_build_info{version="0.7.0"} 1`, which every release has.
fn built_release(line: &str) -> Option<Version> {
    version(line.strip_prefix("quorate_build_info{version=\"")?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn release_comes_from_the_build_info() {
        let page = "# TYPE quorate_build_info gauge\netcd_server_version{server_version=\"3.6.0\"} 1\n\
                    quorate_build_info{version=\"0.7.1\"} 1\n";
        assert_eq!(Vec::from_iter(page.lines().filter_map(built_release)), [(0, 7)]);
    }
}
