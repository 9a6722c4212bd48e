//! Stands in for the members and archivers of all clusters.
//!
//! Each pod has an address in 127.0.0.0/8. One listener serves all members, and finds the member by the dialed address.
//! The members of a cluster share one state: all are voters from the start, and the first member leads.

use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context as _, bail};
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::jiff::Timestamp;
use parking_lot::Mutex;
use prost::Message as _;
use quorate_operator::api::keys::{ARCHIVER_PORT, CLIENT_PORT, PEER_PORT};
use quorate_proto::authpb::Permission;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::insightpb::{PrefixQuota, QuotasResponse};
use quorate_proto::jobs::{ArchivedRange, ArchiverStatus};
use quorate_transport::{KeyFiles, PortSettings, PortTls, Reloader};
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use tokio::net::TcpListener;
use tonic::body::Body;

use crate::control_plane::run;
use crate::fleet::ClusterName;

pub(crate) const REPLICAS: u32 = 3;
pub(crate) const REVISION: i64 = 100;
const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 1, 0, 1);
/// The lowest level of a member's data that supports TLS and auth.
const LEVEL: u32 = 2;
/// A gRPC message begins with a compression flag and its length.
const FRAME_HEADER_BYTES: usize = 5;

pub(crate) fn cluster_id(cluster: &ClusterName) -> u64 {
    let mut hasher = DefaultHasher::new();
    cluster.hash(&mut hasher);
    hasher.finish()
}

/// The members of all clusters.
#[derive(Default)]
pub(crate) struct Members {
    /// The address of the first member of each cluster. The other members have the next addresses.
    addresses: Mutex<HashMap<ClusterName, Ipv4Addr>>,
    running: Mutex<HashMap<IpAddr, Member>>,
    pub(crate) quota_files: Mutex<HashMap<ClusterName, String>>,
}

impl Members {
    pub(crate) fn address(&self, cluster: &ClusterName, ordinal: u32) -> IpAddr {
        let mut addresses = self.addresses.lock();
        let count = u32::try_from(addresses.len()).expect("the number of clusters is a u32");
        let next = Ipv4Addr::from_bits(FIRST_ADDRESS.to_bits() + count * REPLICAS);
        let first = addresses.entry(cluster.clone()).or_insert(next);
        Ipv4Addr::from_bits(first.to_bits() + ordinal).into()
    }

    /// Starts the members of a cluster with the certificates of its Secret `NAME-members`, unless they run already.
    pub(crate) fn start(&self, name: &ClusterName, secret: &Secret) -> anyhow::Result<()> {
        let files = tempfile::tempdir()?;
        for (key, contents) in secret.data.iter().flatten() {
            std::fs::write(files.path().join(key), &contents.0)?;
        }
        let cluster = Arc::new(Cluster {
            name: name.clone(),
            client_tls: load_tls(files.path(), "server", "client-ca.crt")?,
            peer_tls: load_tls(files.path(), "peer", "peer-ca.crt")?,
            auth: Mutex::default(),
        });
        for ordinal in 0..REPLICAS {
            let address = self.address(name, ordinal);
            let member = Member { cluster: cluster.clone(), ordinal };
            self.running.lock().entry(address).or_insert(member);
        }
        Ok(())
    }

    pub(crate) async fn serve(self: Arc<Self>) -> anyhow::Result<()> {
        let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, CLIENT_PORT)).await?;
        loop {
            let (socket, _) = listener.accept().await?;
            socket.set_nodelay(true)?;
            let found = self.running.lock().get(&socket.local_addr()?.ip()).cloned();
            let Some(member) = found else { continue };
            let members = self.clone();
            tokio::spawn(async move {
                let Ok(accepted) = member.cluster.client_tls.accept(socket).await else { return };
                let service =
                    service_fn(move |request| members.clone().respond(member.clone(), request));
                let server = http2::Builder::new(TokioExecutor::new());
                // The operator drops its connections without a shutdown.
                let _ = server.serve_connection(TokioIo::new(accepted.stream), service).await;
            });
        }
    }

    async fn respond(
        self: Arc<Self>,
        member: Member,
        request: Request<Incoming>,
    ) -> anyhow::Result<Response<Body>> {
        let (head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        // The pages /diskz and /metrics report no problem.
        let Some(message) = body.get(FRAME_HEADER_BYTES..) else {
            return Ok(Response::new(Body::new(Full::new(Bytes::from_static(b"ok\n")))));
        };
        let reply = match head.uri.path().rsplit('/').next().unwrap_or_default() {
            "Status" => Ok(member.status().encode_to_vec()),
            "MemberList" => Ok(member.list().encode_to_vec()),
            "Quotas" => self.quotas(&member).map(|reply| reply.encode_to_vec()),
            method => member.cluster.auth.lock().call(method, message),
        };
        let reply = reply.inspect_err(|error| eprintln!("a stand-in member failed: {error:#}"))?;

        let frame = [&[0][..], &u32::try_from(reply.len())?.to_be_bytes(), &reply].concat();
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", HeaderValue::from_static("0"));
        let trailers = std::future::ready(Some(Ok(trailers)));
        let body = Body::new(Full::new(Bytes::from(frame)).with_trailers(trailers));
        Ok(Response::builder().header("content-type", "application/grpc").body(body)?)
    }

    fn quotas(&self, member: &Member) -> anyhow::Result<QuotasResponse> {
        let mut reply = QuotasResponse { header: member.header(), ..QuotasResponse::default() };
        let Some(file) = self.quota_files.lock().get(&member.cluster.name).cloned() else {
            return Ok(reply);
        };
        let digest = Sha256::digest(&file);
        reply.file_version = digest.iter().take(6).map(|byte| format!("{byte:02x}")).collect();
        let file: Value = serde_saphyr::from_str(&file)?;
        for entry in file["quotas"].as_array().into_iter().flatten() {
            reply.quotas.push(PrefixQuota {
                prefix: entry["prefix"].as_str().context("a quota lacks its prefix")?.to_owned(),
                keys_limit: entry["keys"].as_u64(),
                live_bytes_limit: entry["bytes"].as_u64(),
                ..PrefixQuota::default()
            });
        }
        Ok(reply)
    }
}

fn load_tls(directory: &Path, leaf: &str, bundle: &str) -> anyhow::Result<Arc<PortTls>> {
    let file = |extension| directory.join(leaf).with_extension(extension);
    let files = KeyFiles { cert: file("crt"), key: file("key") };
    let ca = Some(directory.join(bundle));
    Ok(Reloader::new(PortSettings { files: Some(files), ca, ..PortSettings::default() })?
        .current()
        .clone())
}

struct Cluster {
    name: ClusterName,
    client_tls: Arc<PortTls>,
    peer_tls: Arc<PortTls>,
    auth: Mutex<Auth>,
}

#[derive(Clone)]
struct Member {
    cluster: Arc<Cluster>,
    ordinal: u32,
}

fn member_id(ordinal: u32) -> u64 {
    u64::from(ordinal) + 1
}

impl Member {
    fn header(&self) -> Option<pb::ResponseHeader> {
        Some(pb::ResponseHeader {
            cluster_id: cluster_id(&self.cluster.name),
            member_id: member_id(self.ordinal),
            revision: REVISION,
            raft_term: 1,
        })
    }

    fn status(&self) -> pb::StatusResponse {
        let describe = |tls: &PortTls| pb::TlsStatus {
            fingerprint: tls.certificate().map(|own| own.fingerprint.clone()).unwrap_or_default(),
            not_after: tls.not_after().unwrap_or_default(),
            trusted: tls.trusted().iter().map(|ca| ca.fingerprint.clone()).collect(),
            ..pb::TlsStatus::default()
        };
        pb::StatusResponse {
            header: self.header(),
            db_size: 1 << 20,
            leader: member_id(0),
            raft_term: 1,
            apply_level: LEVEL,
            level: LEVEL,
            client_tls: Some(describe(&self.cluster.client_tls)),
            peer_tls: Some(describe(&self.cluster.peer_tls)),
            ..pb::StatusResponse::default()
        }
    }

    fn list(&self) -> pb::MemberListResponse {
        let ClusterName { namespace, name } = &self.cluster.name;
        let member = |ordinal| pb::Member {
            id: member_id(ordinal),
            name: format!("{name}-{ordinal}"),
            peer_ur_ls: vec![format!(
                "https://{name}-{ordinal}.{name}-peers.{namespace}.svc:{PEER_PORT}"
            )],
            ..pb::Member::default()
        };
        let members = (0..REPLICAS).map(member).collect();
        pb::MemberListResponse { header: self.header(), members }
    }
}

/// The users and roles of a cluster. The stand-ins enforce none of them.
#[derive(Default)]
struct Auth {
    status: pb::AuthStatusResponse,
    /// The roles of each user.
    users: BTreeMap<String, Vec<String>>,
    roles: BTreeMap<String, Vec<Permission>>,
}

impl Auth {
    /// Returns the encoded response to an RPC of the Auth service.
    fn call(&mut self, method: &str, message: &[u8]) -> anyhow::Result<Vec<u8>> {
        let header = None;
        Ok(match method {
            "AuthStatus" => self.status.encode_to_vec(),
            "UserList" => {
                let users = self.users.keys().cloned().collect();
                pb::AuthUserListResponse { header, users }.encode_to_vec()
            }
            "RoleList" => {
                let roles = self.roles.keys().cloned().collect();
                pb::AuthRoleListResponse { header, roles }.encode_to_vec()
            }
            "UserGet" => {
                let name = pb::AuthUserGetRequest::decode(message)?.name;
                let roles = self.users.get(&name).cloned().unwrap_or_default();
                pb::AuthUserGetResponse { header, roles }.encode_to_vec()
            }
            "RoleGet" => {
                let role = pb::AuthRoleGetRequest::decode(message)?.role;
                let perm = self.roles.get(&role).cloned().unwrap_or_default();
                pb::AuthRoleGetResponse { header, perm }.encode_to_vec()
            }
            _ => self.change(method, message).map(|()| Vec::new())?,
        })
    }

    fn change(&mut self, method: &str, message: &[u8]) -> anyhow::Result<()> {
        match method {
            "AuthEnable" => self.status.enabled = true,
            "UserChangePassword" => {}
            "UserAdd" => {
                self.users.insert(pb::AuthUserAddRequest::decode(message)?.name, Vec::new());
            }
            "RoleAdd" => {
                self.roles.insert(pb::AuthRoleAddRequest::decode(message)?.name, Vec::new());
            }
            "UserGrantRole" => {
                let request = pb::AuthUserGrantRoleRequest::decode(message)?;
                self.users.entry(request.user).or_default().push(request.role);
            }
            "RoleGrantPermission" => {
                let request = pb::AuthRoleGrantPermissionRequest::decode(message)?;
                self.roles.entry(request.name).or_default().extend(request.perm);
            }
            _ => bail!("the RPC {method} has no stand-in"),
        }
        self.status.auth_revision += 1;
        Ok(())
    }
}

/// Serves the `/status` of all archivers, with a recovery window that ends now.
pub(crate) async fn serve_archivers() -> anyhow::Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, ARCHIVER_PORT)).await?;
    let started = Timestamp::now();
    loop {
        let (socket, _) = listener.accept().await?;
        let service = service_fn(move |_| async move {
            let range = ArchivedRange {
                from_time: started.to_string(),
                to_time: Timestamp::now().to_string(),
                to_revision: REVISION,
                ..ArchivedRange::default()
            };
            let status = ArchiverStatus {
                ranges: vec![range],
                defects: Some(0),
                ..ArchiverStatus::default()
            };
            Ok::<_, Infallible>(Response::new(serde_json::json!(status).to_string()))
        });
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(socket), service));
    }
}

/// The way in which a member fails.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outage {
    /// The process has exited, so its node resets each connection.
    Crash,
    /// The network drops each packet to the member.
    PacketLoss,
}

impl Outage {
    pub(crate) fn begin(self, member: IpAddr) -> anyhow::Result<()> {
        self.filter("--append", member)
    }

    pub(crate) fn end(self, member: IpAddr) -> anyhow::Result<()> {
        self.filter("--delete", member)
    }

    fn filter(self, command: &str, member: IpAddr) -> anyhow::Result<()> {
        let target = match self {
            Self::Crash => "REJECT --reject-with tcp-reset",
            Self::PacketLoss => "DROP",
        };
        let rule = format!("{command} INPUT -d {member} -p tcp --dport {CLIENT_PORT} -j {target}");
        run(Command::new("iptables").arg("--wait").args(rule.split(' '))).map(drop)
    }
}
