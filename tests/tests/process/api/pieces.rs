//! Responses in pieces: their sizes, and compactions between them.

use std::future::poll_fn;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use bytes::{Buf as _, Bytes, BytesMut};
use prost::Message;
use quorate_harness::blocking::COMMAND_DEADLINE;
use quorate_harness::load::connect;
use quorate_harness::process::Server;
use quorate_harness::process::cluster::Cluster;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcdserverpb::request_op::Request as Op;
use quorate_proto::etcdserverpb::{self as pb, watch_request::RequestUnion};
use quorate_proto::mvccpb::Event;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use crate::{Outcome, quorate, runtime};

const PREFIX_LEN: usize = 5;
/// The longest message that gRPC libraries receive by default.
const GRPC_DEFAULT_BYTES: usize = 4_194_304;
const LEASE: i64 = 7;
/// No row stays in memory after its flush, so that every reader needs the state store.
const FLAGS: [&str; 2] = ["--max-txn-ops=1000", "--quorate-window-bytes=1"];

/// An RPC on a connection of its own, whose client reads only when the test asks for a message.
struct Rpc {
    connection: tokio::task::JoinHandle<Result<(), h2::Error>>,
    body: h2::RecvStream,
    received: BytesMut,
    /// The length of the longest message so far.
    longest_bytes: usize,
}

impl Rpc {
    async fn start(url: &str, method: &str, requests: &[impl Message]) -> anyhow::Result<Self> {
        let socket = tokio::net::TcpStream::connect(url.trim_start_matches("http://")).await?;
        socket.set_nodelay(true)?;
        let (mut sender, connection) = h2::client::handshake(socket).await?;
        let connection = tokio::spawn(connection);
        let head = http::Request::post(format!("{url}/etcdserverpb.{method}"));
        let head = head.header("content-type", "application/grpc").body(())?;
        let (response, mut stream) = sender.send_request(head, false)?;
        let mut bytes = Vec::new();
        for request in requests {
            bytes.push(0);
            bytes.extend(u32::try_from(request.encoded_len())?.to_be_bytes());
            request.encode(&mut bytes)?;
        }
        stream.send_data(bytes.into(), true)?;
        Ok(Self {
            connection,
            body: response.await?.into_body(),
            received: BytesMut::new(),
            longest_bytes: 0,
        })
    }

    /// Opens a watch stream, and waits until the member has created all watchers.
    async fn watch(url: &str, creates: &[pb::WatchCreateRequest]) -> anyhow::Result<Self> {
        let request = |create: &pb::WatchCreateRequest| pb::WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create.clone())),
        };
        let requests = Vec::from_iter(creates.iter().map(request));
        let mut rpc = Self::start(url, "Watch/Watch", &requests).await?;
        for _ in creates {
            ensure!(rpc.message::<pb::WatchResponse>().await?.created);
        }
        Ok(rpc)
    }

    async fn receive(&mut self, len: usize) -> Outcome {
        while self.received.len() < len {
            let data = timeout(COMMAND_DEADLINE, poll_fn(|cx| self.body.poll_data(cx))).await;
            let progress = format!("after {} of {len} bytes", self.received.len());
            let Some(data) = data.with_context(|| format!("the response hangs {progress}"))? else {
                bail!("the response ends {progress}: {:?}", self.body.trailers().await);
            };
            let data = data?;
            self.body.flow_control().release_capacity(data.len())?;
            self.received.extend(data);
        }
        Ok(())
    }

    async fn message<M: Message + Default>(&mut self) -> anyhow::Result<M> {
        self.receive(PREFIX_LEN).await?;
        self.received.advance(1);
        let len = self.received.get_u32() as usize;
        self.longest_bytes = self.longest_bytes.max(len);
        self.receive(len).await?;
        Ok(M::decode(self.received.split_to(len).freeze())?)
    }

    /// Reads watch responses until they have `count` events.
    async fn events(&mut self, count: usize) -> anyhow::Result<Vec<Event>> {
        let mut events = Vec::new();
        while events.len() < count {
            let response: pb::WatchResponse = self.message().await?;
            ensure!(!response.canceled, "after {} of {count} events: {response:?}", events.len());
            events.extend(response.events);
        }
        ensure!(events.len() == count, "{} events, not {count}", events.len());
        Ok(events)
    }
}

impl Drop for Rpc {
    fn drop(&mut self) {
        self.connection.abort();
    }
}

/// Keys below `a` with one size.
#[derive(Clone, Copy)]
struct Keys {
    count: usize,
    key_bytes: usize,
    value_bytes: usize,
}

impl Keys {
    fn put(self, number: usize) -> Op {
        let key = format!("a{number:0width$}", width = self.key_bytes).into();
        let value = vec![b'v'; self.value_bytes].into();
        Op::RequestPut(pb::PutRequest { key, value, lease: LEASE, ..Default::default() })
    }

    /// Puts all keys with one lease, and returns the client.
    async fn fill(self, url: &str) -> anyhow::Result<KvClient<Channel>> {
        let channel = connect(url).await?;
        let grant = pb::LeaseGrantRequest { id: LEASE, ttl: 9000 };
        LeaseClient::new(channel.clone()).lease_grant(grant).await?;
        let mut kv = KvClient::new(channel);
        let per_txn = (1_000_000 / (self.key_bytes + self.value_bytes)).min(1000);
        for first in (0..self.count).step_by(per_txn) {
            let numbers = first..self.count.min(first + per_txn);
            kv.txn(txn_of(numbers.map(|number| self.put(number)))).await?;
        }
        Ok(kv)
    }
}

fn txn_of(ops: impl IntoIterator<Item = Op>) -> pb::TxnRequest {
    let success = ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

fn watch_of_a() -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: "a".into(), range_end: "b".into(), ..Default::default() }
}

fn deletion_of_a(prev_kv: bool) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: "a".into(), range_end: "b".into(), prev_kv }
}

async fn put(kv: &mut KvClient<Channel>, key: &'static str, len: usize) -> anyhow::Result<i64> {
    let value = Bytes::from(vec![b'v'; len]);
    let put = pb::PutRequest { key: key.into(), value, ..Default::default() };
    Ok(kv.put(put).await?.into_inner().header.context("no header")?.revision)
}

async fn compact(mut kv: KvClient<Channel>, revision: i64, physical: bool) -> Outcome {
    let compaction = kv.compact(pb::CompactionRequest { revision, physical });
    timeout(COMMAND_DEADLINE, compaction).await.context("the compaction hangs")??;
    Ok(())
}

async fn wait_for_metric(server: &Server, name: &str, expected: f64) -> Outcome {
    let deadline = Instant::now() + COMMAND_DEADLINE;
    while server.metric(name)? < expected {
        ensure!(Instant::now() < deadline, "{name} stays below {expected}");
        sleep(Duration::from_millis(5)).await;
    }
    Ok(())
}

#[test]
fn backlog_of_watcher_fits_grpc_default() -> Outcome {
    let server = Server::start(&quorate().patient())?;
    let url = server.url();
    runtime()?.block_on(async {
        let mut kv = KvClient::new(connect(&url).await?);
        let create = pb::WatchCreateRequest { prev_kv: true, start_revision: 2, ..watch_of_a() };
        let slow = Rpc::watch(&url, std::slice::from_ref(&create)).await?;
        for _ in 0..100 {
            put(&mut kv, "a", 100_000).await?;
        }
        let late = Rpc::watch(&url, &[create]).await?;

        for mut watch in [slow, late] {
            let kvs = watch.events(100).await?.into_iter().filter_map(|event| event.kv);
            ensure!(kvs.map(|kv| kv.version).eq(1..=100));
            ensure!(watch.longest_bytes <= GRPC_DEFAULT_BYTES, "{} bytes", watch.longest_bytes);
        }
        Ok(())
    })
}

#[test]
fn fragments_and_range_streams_fit_grpc_default() -> Outcome {
    let server = Server::start(&quorate().patient().with(&["--max-request-bytes=10000000"]))?;
    let url = server.url();
    runtime()?.block_on(async {
        let mut kv = KvClient::new(connect(&url).await?);
        put(&mut kv, "a1", 400_000).await?;
        put(&mut kv, "a2", 4_000_000).await?;

        let all = pb::RangeRequest { key: "a".into(), range_end: "b".into(), ..Default::default() };
        let mut range = Rpc::start(&url, "KV/RangeStream", &[all]).await?;
        for _ in 0..2 {
            let message: pb::RangeStreamResponse = range.message().await?;
            ensure!(message.range_response.context("no range")?.kvs.len() == 1);
        }

        let create = pb::WatchCreateRequest { prev_kv: true, fragment: true, ..watch_of_a() };
        let mut watch = Rpc::watch(&url, &[create]).await?;
        kv.delete_range(deletion_of_a(false)).await?;
        watch.events(2).await?;

        for rpc in [range, watch] {
            ensure!(rpc.longest_bytes <= GRPC_DEFAULT_BYTES, "{} bytes", rpc.longest_bytes);
        }
        Ok(())
    })
}

#[test]
fn watchers_get_a_deletion_that_is_compacted() -> Outcome {
    let keys = Keys { count: 40_000, key_bytes: 60, value_bytes: 1 };
    let server = Server::start(&quorate().patient().with(&FLAGS))?;
    let url = server.url();
    runtime()?.block_on(async {
        let mut kv = keys.fill(&url).await?;
        let mut plain = Rpc::watch(&url, &[watch_of_a()]).await?;
        let other = pb::WatchCreateRequest { key: "other".into(), ..Default::default() };
        let mut other = Rpc::watch(&url, &[other]).await?;

        kv.delete_range(deletion_of_a(false)).await?;
        let revision = put(&mut kv, "other", 1).await?;
        compact(kv.clone(), revision, false).await?;

        plain.events(keys.count).await?;
        other.events(1).await?;
        // The streams stay open, and delay no further compaction.
        let revision = put(&mut kv, "other", 1).await?;
        compact(kv, revision, true).await
    })
}

#[test]
fn follower_sends_a_revocation_that_is_compacted() -> Outcome {
    let keys = Keys { count: 1500, key_bytes: 10, value_bytes: 3000 };
    let cluster = Cluster::start_direct(&quorate().with(&FLAGS), 3)?;
    let urls = cluster.urls_from_leader()?;
    runtime()?.block_on(async {
        let mut kv = keys.fill(&urls[0]).await?;
        let start_revision = put(&mut kv, "other", 1).await? + 1;
        let whole = pb::WatchCreateRequest { prev_kv: true, start_revision, ..watch_of_a() };
        let fragments = pb::WatchCreateRequest { fragment: true, ..whole.clone() };
        let mut watch = Rpc::watch(&urls[1], &[whole, fragments]).await?;

        let mut leases = LeaseClient::new(connect(&urls[0]).await?);
        leases.lease_revoke(pb::LeaseRevokeRequest { id: LEASE }).await?;
        put(&mut kv, "a", 1).await?;
        let revision = put(&mut kv, "other", 1).await?;
        compact(KvClient::new(connect(&urls[1]).await?), revision, false).await?;

        let events = watch.events(2 * (keys.count + 1)).await?;
        let with_previous = events.iter().filter(|event| event.prev_kv.is_some());
        ensure!(with_previous.count() == 2 * keys.count);
        Ok(())
    })
}

#[test]
fn full_store_lets_a_reader_finish() -> Outcome {
    const PUTS: &str = r#"grpc_server_started_total{grpc_method="Put""#;
    let keys = Keys { count: 40, key_bytes: 10, value_bytes: 100_000 };
    // With early compaction, the put would go beyond the quota instead of waiting.
    let quota = ["--quota-backend-bytes=4500000", "--quorate-compact-when-full=false"];
    let server = Server::start(&quorate().patient().with(&FLAGS).with(&quota))?;
    let url = server.url();
    runtime()?.block_on(async {
        let mut kv = keys.fill(&url).await?;
        let mut deletion = Rpc::start(&url, "KV/DeleteRange", &[deletion_of_a(true)]).await?;
        let revision = put(&mut kv, "small", 1).await?;
        compact(kv.clone(), revision, false).await?;

        // This put fits only after the compaction.
        let writer = tokio::spawn(async move { put(&mut kv, "large", 1_000_000).await });
        wait_for_metric(&server, PUTS, 2.0).await?;
        deletion.receive(PREFIX_LEN + 2_000_000).await?;
        ensure!(!writer.is_finished(), "the compaction has not waited for the reader");

        let reply: pb::DeleteRangeResponse = deletion.message().await?;
        ensure!(reply.prev_kvs.len() == keys.count);
        writer.await?.map(drop)
    })
}

#[test]
fn slow_watcher_never_fills_the_quota() -> Outcome {
    const QUOTA_BYTES: f64 = 12e6;
    let quota = format!("--quota-backend-bytes={QUOTA_BYTES}");
    // With early compaction, the puts would wait for the watcher instead.
    let flags = [&quota, "--quorate-cache-bytes=4000000", "--quorate-compact-when-full=false"];
    let server = Server::start(&quorate().patient().with(&FLAGS).with(&flags))?;
    let url = server.url();
    runtime()?.block_on(async {
        let mut kv = KvClient::new(connect(&url).await?);
        let mut watch = Rpc::watch(&url, &[watch_of_a()]).await?;
        let mut used_bytes_max: f64 = 0.0;
        for round in 1..=140 {
            let revision = put(&mut kv, "a", 100_000).await?;
            compact(kv.clone(), revision, false).await?;
            watch.receive(2_000 * round).await?;
            used_bytes_max =
                used_bytes_max.max(server.metric("etcd_mvcc_db_total_size_in_use_in_bytes")?);
        }
        // The watcher has kept its pin for long, but each put has fitted.
        ensure!((0.9..0.99).contains(&(used_bytes_max / QUOTA_BYTES)), "{used_bytes_max} bytes");
        Ok(())
    })
}

#[test]
fn watch_from_pending_compaction_gets_whole_message() -> Outcome {
    const PUT_AGAIN: usize = 20;
    const COMPACTED: &str = "etcd_debugging_mvcc_compact_revision";
    let keys = Keys { count: 300, key_bytes: 20_000, value_bytes: 1 };
    let server = Server::start(&quorate().patient().with(&FLAGS))?;
    let url = server.url();
    runtime()?.block_on(async {
        let mut kv = keys.fill(&url).await?;
        let all = pb::RangeRequest { key: "a".into(), range_end: "b".into(), ..Default::default() };
        let delaying = Rpc::start(&url, "KV/Range", &[all]).await?;
        // Only a deletion without an end may overlap the puts of its transaction.
        let deletion = pb::DeleteRangeRequest { range_end: "\0".into(), ..deletion_of_a(false) };
        let puts = (keys.count - PUT_AGAIN..keys.count).map(|number| keys.put(number));
        let txn = txn_of([Op::RequestDeleteRange(deletion)].into_iter().chain(puts));
        let start_revision = kv.txn(txn).await?.into_inner().header.context("no header")?.revision;
        let compaction = tokio::spawn(compact(kv.clone(), start_revision, true));
        wait_for_metric(&server, COMPACTED, start_revision as f64).await?;

        let create = pb::WatchCreateRequest { start_revision, ..watch_of_a() };
        let mut watch = Rpc::watch(&url, &[create]).await?;
        watch.receive(PREFIX_LEN).await?;
        drop(delaying);
        compaction.await??;

        // The compaction leaves the last event of each key. The next event would fill a message that is too short.
        put(&mut kv, "a", 1_000_000).await?;
        let events = watch.events(keys.count + 1).await?;
        ensure!(events.iter().filter(|event| event.r#type == 0).count() == PUT_AGAIN + 1);
        Ok(())
    })
}
