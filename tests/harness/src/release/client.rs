//! Writes the history of a fixture, and reads it back as text.

use std::fmt::Write as _;

use anyhow::{Context as _, bail, ensure};
use prost::Message as _;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_proto::etcdserverpb::request_op::Request as Op;
use quorate_proto::etcdserverpb::watch_client::WatchClient;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::mvccpb::KeyValue;
use sha1::{Digest as _, Sha1};
use tokio::runtime::Runtime;
use tokio_stream::StreamExt as _;
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;

use super::users;
use crate::load::connect;
use crate::login::Login;
use crate::process::{START_DEADLINE, Server};

/// No lease expires during a test.
const TTL_S: i64 = 1_000_000;
const WAL_GROWTH_MIB_MAX: usize = 512;

/// Adds a token to each request. An anonymous client has none.
#[derive(Clone)]
struct Token(Option<AsciiMetadataValue>);

impl Interceptor for Token {
    fn call(&mut self, mut request: tonic::Request<()>) -> tonic::Result<tonic::Request<()>> {
        if let Some(token) = self.0.clone() {
            request.metadata_mut().insert("token", token);
        }
        Ok(request)
    }
}

/// A connection with its runtime.
pub struct Client {
    runtime: Runtime,
    channel: InterceptedService<Channel, Token>,
    url: String,
    root: Option<Login>,
}

impl Client {
    pub fn open(server: &Server) -> anyhow::Result<Client> {
        Client::connect(server.url(), None)
    }

    /// Logs in with the password of `root`.
    pub fn open_as_root(server: &Server) -> anyhow::Result<Client> {
        Client::connect(server.url(), Some(Login::of("root", &server.url())?))
    }

    fn connect(url: String, root: Option<Login>) -> anyhow::Result<Client> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let token = Token(root.as_ref().map(|root| root.token.parse()).transpose()?);
        let channel = InterceptedService::new(runtime.block_on(connect(&url))?, token);
        Ok(Client { runtime, channel, url, root })
    }

    /// Writes puts, deletions, a transaction and leases. Each `round` has its own leases. The first round also compacts.
    pub fn write_history(&self, round: i64) -> anyhow::Result<()> {
        let (mut kv, mut leases) = (self.kv(), LeaseClient::new(self.channel.clone()));
        for number in 0..12 {
            self.wait(kv.put(put(&format!("key/{}", number % 5), format!("{round}.{number}"))))?;
        }
        if round == 1 {
            self.wait(kv.compact(pb::CompactionRequest { revision: 9, physical: true }))?;
        }
        for id in [10 * round, 10 * round + 1] {
            self.wait(leases.lease_grant(pb::LeaseGrantRequest { id, ttl: TTL_S + id }))?;
            self.wait(kv.put(pb::PutRequest { lease: id, ..put(&format!("leased/{id}"), "") }))?;
        }
        self.wait(leases.lease_revoke(pb::LeaseRevokeRequest { id: 10 * round }))?;
        let (key, range_end) = ("key/1".into(), "key/3".into());
        self.wait(kv.delete_range(pb::DeleteRangeRequest { key, range_end, prev_kv: false }))?;
        let success = vec![op(put("key/1", [0, 255])), op(put("large", vec![b'v'; 20_000]))];
        self.wait(kv.txn(pb::TxnRequest { success, ..Default::default() })).map(drop)
    }

    /// Writes entries of 1 MiB that add only a small value to the store.
    pub fn grow_wal_until(&self, is_done: impl Fn() -> anyhow::Result<bool>) -> anyhow::Result<()> {
        for number in 0..WAL_GROWTH_MIB_MAX {
            if is_done()? {
                return Ok(());
            }
            let success = vec![op(put("growth", number.to_string()))];
            let failure = vec![op(put("unused", vec![0; 1 << 20]))];
            self.wait(self.kv().txn(pb::TxnRequest { compare: Vec::new(), success, failure }))?;
        }
        bail!("the WAL lacks the expected segments after {WAL_GROWTH_MIB_MAX} MiB")
    }

    /// Returns the current keys, the keys at the compact revision, all later events, and the leases. `root` also
    /// gets the users and roles.
    ///
    /// The fixtures contain this text, so its form must not change.
    pub fn contents(&self) -> anyhow::Result<String> {
        let mut text = String::new();
        let revision = self.list_keys(0, &mut text)?;
        let mut maintenance = MaintenanceClient::new(self.channel.clone());
        let hash = self.wait(maintenance.hash_kv(pb::HashKvRequest { revision }))?.into_inner();
        let compacted = hash.compact_revision;
        writeln!(text, "revision {revision}, compacted {compacted}, hash {}", hash.hash)?;
        self.list_keys(compacted, &mut text)?;
        self.list_events(compacted, revision, &mut text)?;
        self.list_leases(&mut text)?;
        Ok(text + &self.users()?)
    }

    /// Returns the current revision, and the part of the contents that an archive restores.
    pub fn state(&self) -> anyhow::Result<(i64, String)> {
        let mut text = String::new();
        let revision = self.list_keys(0, &mut text)?;
        self.list_leases(&mut text)?;
        Ok((revision, text + &self.users()?))
    }

    fn users(&self) -> anyhow::Result<String> {
        self.root.as_ref().map_or(Ok(String::new()), |root| users::describe(root, &self.url))
    }

    pub fn snapshot(&self) -> anyhow::Result<Vec<u8>> {
        let mut maintenance = MaintenanceClient::new(self.channel.clone());
        let mut parts = self.wait(maintenance.snapshot(pb::SnapshotRequest {}))?.into_inner();
        let mut bytes = Vec::new();
        while let Some(part) = self.wait(parts.message())? {
            bytes.extend(part.blob);
        }
        Ok(bytes)
    }

    /// Lists the keys at `revision`, and returns the current revision.
    fn list_keys(&self, revision: i64, text: &mut String) -> anyhow::Result<i64> {
        let (key, range_end) = ("\0".into(), "\0".into());
        let request = pb::RangeRequest { key, range_end, revision, ..Default::default() };
        let response = self.wait(self.kv().range(request))?.into_inner();
        for kv in response.kvs {
            writeln!(text, "key at {revision}: {}", show(&KeyValue::decode(kv)?))?;
        }
        Ok(response.header.context("no header")?.revision)
    }

    fn list_events(&self, mut after: i64, last: i64, text: &mut String) -> anyhow::Result<()> {
        let (key, range_end, start_revision) = ("\0".into(), "\0".into(), after + 1);
        let create =
            pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = tokio_stream::once(request).chain(tokio_stream::pending());
        let mut watch =
            self.wait(WatchClient::new(self.channel.clone()).watch(requests))?.into_inner();
        while after < last {
            let response = self.wait(watch.message())?.context("the watch has ended")?;
            ensure!(!response.canceled, "the watch was canceled: {response:?}");
            for event in response.events {
                let kv = event.kv.context("an event without a key")?;
                writeln!(text, "event {}: {}", event.r#type, show(&kv))?;
                after = kv.mod_revision;
            }
        }
        Ok(())
    }

    fn list_leases(&self, text: &mut String) -> anyhow::Result<()> {
        let mut client = LeaseClient::new(self.channel.clone());
        let mut leases =
            self.wait(client.lease_leases(pb::LeaseLeasesRequest {}))?.into_inner().leases;
        leases.sort_by_key(|lease| lease.id);
        for pb::LeaseStatus { id } in leases {
            let request = pb::LeaseTimeToLiveRequest { id, keys: true };
            let lease = self.wait(client.lease_time_to_live(request))?.into_inner();
            ensure!(lease.ttl > TTL_S / 2, "lease {id} has only {} s left", lease.ttl);
            writeln!(
                text,
                "lease {id}: {} s, {}",
                lease.granted_ttl,
                lease.keys.concat().escape_ascii()
            )?;
        }
        Ok(())
    }

    fn kv(&self) -> KvClient<InterceptedService<Channel, Token>> {
        KvClient::new(self.channel.clone())
    }

    fn wait<T>(&self, rpc: impl Future<Output = tonic::Result<T>>) -> anyhow::Result<T> {
        Ok(self.runtime.block_on(async { tokio::time::timeout(START_DEADLINE, rpc).await })??)
    }
}

fn put(key: &str, value: impl Into<Vec<u8>>) -> pb::PutRequest {
    pb::PutRequest { key: key.to_owned().into(), value: value.into().into(), ..Default::default() }
}

fn op(put: pb::PutRequest) -> pb::RequestOp {
    pb::RequestOp { request: Some(Op::RequestPut(put)) }
}

fn show(kv: &KeyValue) -> String {
    let KeyValue { key, value, create_revision, mod_revision, version, lease } = kv;
    let (key, digest) = (key.escape_ascii(), Sha1::digest(value));
    let digest = &digest[..6];
    format!(
        "{key} = {digest:02x?}, created {create_revision}, modified {mod_revision}, version {version}, lease {lease}"
    )
}
