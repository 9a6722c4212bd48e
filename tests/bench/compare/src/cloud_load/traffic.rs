//! The requests of the benchmark: bulk writes, an open loop like that of Kubernetes, and a flood of large puts.
//!
//! The loops of the harness end at their first failed request. These loops count it and go on, because timeouts on a slow
//! disk are a result of this benchmark.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, bail};
use prost::Message as _;
use quorate_harness::load::{WatchStream, connect_wide};
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_proto::etcdserverpb::response_op::Response;
use quorate_proto::etcdserverpb::{
    CompactionRequest, DefragmentRequest, DeleteRangeRequest, PutRequest, SnapshotRequest,
    TxnRequest, TxnResponse, WatchCreateRequest,
};
use quorate_proto::mvccpb::KeyValue;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use tonic::transport::Channel;

use crate::objects::Store;

const SHARE_OF_GETS: f64 = 0.2;
const PUTS_PER_BULK_TXN: usize = 50;
const OPEN_REQUESTS_MAX: usize = 2000;
/// The limit for the measured work, and for each request that prepares a measurement.
const WORK_TIME_MAX: Duration = Duration::from_secs(180);
const DRAIN_TIME_MAX: Duration = Duration::from_secs(30);
const FLOOD_CLIENTS: usize = 16;
const FLOOD_KEYS: usize = 1000;
const FLOOD_VALUE_BYTES: usize = 64 << 10;
const FLOOD_TIME_MAX: Duration = Duration::from_secs(120);
const PADDING_CLIENTS: usize = 100;

/// Background work that one RPC starts, and whose response ends with the work.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Work {
    /// Up to this revision. The response arrives only when the history is gone from the disk.
    Compaction(i64),
    Backup,
    Defragmentation,
}

impl Work {
    /// Returns how long the work took.
    pub(crate) async fn perform(self, channel: Channel) -> anyhow::Result<Duration> {
        let began = Instant::now();
        let ended = timeout(WORK_TIME_MAX, self.send(channel)).await;
        ended
            .with_context(|| format!("{self:?} did not end within {WORK_TIME_MAX:?}"))?
            .with_context(|| format!("{self:?} failed"))?;
        Ok(began.elapsed())
    }

    async fn send(self, channel: Channel) -> tonic::Result<()> {
        let mut maintenance = MaintenanceClient::new(channel.clone());
        match self {
            Work::Compaction(revision) => {
                let request = CompactionRequest { revision, physical: true };
                KvClient::new(channel).compact(request).await.map(drop)
            }
            Work::Backup => {
                let mut parts = maintenance.snapshot(SnapshotRequest {}).await?.into_inner();
                while parts.message().await?.is_some() {}
                Ok(())
            }
            Work::Defragmentation => maintenance.defragment(DefragmentRequest {}).await.map(drop),
        }
    }
}

/// The requests of one phase. The latency of a failed request counts too, so a timeout cannot improve a p99.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Tally {
    put_ms: Vec<f64>,
    get_ms: Vec<f64>,
    writes: u64,
    failed: usize,
    /// Only of a flood.
    flood_bytes: u64,
    pub(crate) work_s: Option<f64>,
    pub(crate) problem: Option<String>,
}

/// The end of one request. An update that has failed has no response.
enum Ended {
    Get { is_ok: bool },
    Put { is_ok: bool },
    Update { object: usize, response: Option<TxnResponse> },
}

/// The open requests of one phase, and the tally of those that have ended.
#[derive(Default)]
struct Requests {
    open: JoinSet<(Ended, Duration)>,
    /// The objects with an open write. A second write would lose its compare-and-swap, and write nothing.
    busy: BTreeSet<usize>,
    tally: Tally,
}

impl Requests {
    fn send(&mut self, request: impl Future<Output = Ended> + Send + 'static) {
        let began = Instant::now();
        self.open.spawn(async move { (request.await, began.elapsed()) });
    }

    /// Waits until a request ends, and counts it. Without an open request, this waits forever. It is cancel safe.
    async fn count_next(&mut self, store: &mut Store) -> anyhow::Result<()> {
        let Some(joined) = self.open.join_next().await else { return std::future::pending().await };
        let (ended, latency) = joined?;
        let latency_ms = latency.as_secs_f64() * 1e3;
        let has_written = match ended {
            Ended::Get { is_ok } => {
                self.tally.get_ms.push(latency_ms);
                self.tally.failed += usize::from(!is_ok);
                return Ok(());
            }
            Ended::Put { is_ok } => is_ok,
            Ended::Update { object, response } => {
                self.busy.remove(&object);
                if let Some(response) = &response {
                    store.record_write(object, mod_revision(response)?);
                }
                response.is_some()
            }
        };
        self.tally.put_ms.push(latency_ms);
        self.tally.writes += u64::from(has_written);
        self.tally.failed += usize::from(!has_written);
        Ok(())
    }

    /// Waits for the open requests. Requests that do not end in time count as failed.
    async fn drain(mut self, store: &mut Store) -> anyhow::Result<Tally> {
        let deadline = Instant::now() + DRAIN_TIME_MAX;
        while !self.open.is_empty() {
            let Ok(counted) = timeout_at(deadline, self.count_next(store)).await else { break };
            counted?;
        }
        self.tally.failed += self.open.len();
        Ok(self.tally)
    }
}

/// Returns the revision of an object after its update.
fn mod_revision(response: &TxnResponse) -> anyhow::Result<i64> {
    if response.succeeded {
        return Ok(response.header.as_ref().context("a response has no header")?.revision);
    }
    // An earlier write of this key timed out, but was applied.
    let first = response.responses.first().and_then(|operation| operation.response.as_ref());
    let Some(Response::ResponseRange(range)) = first else { bail!("an update has read nothing") };
    let row = range.kvs.first().context("an object has vanished")?;
    Ok(KeyValue::decode(row.clone())?.mod_revision)
}

/// One connection to each member.
pub(crate) struct Members {
    urls: Vec<String>,
    channels: Vec<Channel>,
    requests: usize,
}

impl Members {
    pub(crate) async fn connect(urls: &[String]) -> anyhow::Result<Self> {
        let mut channels = Vec::new();
        for url in urls {
            channels.push(connect_wide(url).await?);
        }
        Ok(Self { urls: urls.to_vec(), channels, requests: 0 })
    }

    pub(crate) fn channel(&self, member: usize) -> anyhow::Result<Channel> {
        self.channels.get(member).cloned().with_context(|| format!("there is no member {member}"))
    }

    /// Returns a client of each member in turn.
    fn next_client(&mut self) -> KvClient<Channel> {
        self.requests += 1;
        KvClient::new(self.channels[self.requests % self.channels.len()].clone())
    }

    /// Puts the objects in large transactions. Returns the revision before them.
    pub(crate) async fn write_in_bulk(
        &self,
        leader: usize,
        store: &mut Store,
        objects: &[usize],
    ) -> anyhow::Result<i64> {
        let before = store.revision();
        let mut kv = KvClient::new(self.channel(leader)?);
        for batch in objects.chunks(PUTS_PER_BULK_TXN) {
            // A transaction must not put a key twice.
            let mut seen = BTreeSet::new();
            let distinct = batch.iter().filter(|object| seen.insert(**object));
            let success = distinct.map(|object| store.put(*object)).collect();
            let request = TxnRequest { success, ..Default::default() };
            let revision = mod_revision(timeout(WORK_TIME_MAX, kv.txn(request)).await??.get_ref())?;
            for object in batch {
                store.record_write(*object, revision);
            }
        }
        Ok(before)
    }

    pub(crate) async fn compact(&self, revision: i64) -> anyhow::Result<()> {
        Work::Compaction(revision).perform(self.channel(0)?).await.map(drop)
    }

    /// Runs an open loop with Poisson arrivals and one watcher, for `seconds` and until `work` has ended.
    pub(crate) async fn run<T>(
        &mut self,
        store: &mut Store,
        writes_per_s: f64,
        seconds: f64,
        work: impl Future<Output = T>,
    ) -> anyhow::Result<(Tally, T)> {
        let all_objects = WatchCreateRequest {
            key: "/registry/".into(),
            range_end: "/registry0".into(),
            prev_kv: true,
            ..Default::default()
        };
        let channel = connect_wide(&self.urls[0]).await?;
        let mut watcher = WatchStream::open_with(channel, &all_objects, 1).await?;
        let watching = tokio::spawn(async move { watcher.take(u64::MAX).await });

        let mut requests = Requests::default();
        let mut due = Instant::now();
        let end = due + Duration::try_from_secs_f64(seconds)?;
        let mut work = pin!(async { tokio::join!(work, sleep_until(end)).0 });
        let outcome = loop {
            tokio::select! {
                outcome = &mut work => break outcome,
                counted = requests.count_next(store) => counted?,
                () = sleep_until(due) => {
                    self.send_next(store, &mut requests);
                    let mean_gap_s = (1.0 - SHARE_OF_GETS) / writes_per_s;
                    due += Duration::from_secs_f64(mean_gap_s * (1.0 - store.rng.f64()).recip().ln());
                }
            }
        };

        watching.abort();
        if let Ok(Err(error)) = watching.await {
            requests.tally.problem = Some(format!("{error:#}"));
        }
        Ok((requests.drain(store).await?, outcome))
    }

    fn send_next(&mut self, store: &mut Store, requests: &mut Requests) {
        // With all objects busy, an update would search for a free one forever.
        if requests.open.len() >= OPEN_REQUESTS_MAX.min(store.count() / 2) {
            requests.tally.failed += 1;
            return;
        }
        let mut kv = self.next_client();
        let mut object = store.draw();
        if store.rng.f64() < SHARE_OF_GETS {
            let get = store.get(object);
            requests.send(async move { Ended::Get { is_ok: kv.range(get).await.is_ok() } });
            return;
        }
        while !requests.busy.insert(object) {
            object = store.draw();
        }
        let update = store.update(object);
        requests.send(async move {
            let response = kv.txn(update).await.ok().map(tonic::Response::into_inner);
            Ended::Update { object, response }
        });
    }

    /// Runs a closed loop of large puts, until the members have acknowledged `bytes` or the time is up.
    pub(crate) async fn flood(&mut self, store: &mut Store, bytes: u64) -> anyhow::Result<Tally> {
        let mut requests = Requests::default();
        let deadline = Instant::now() + FLOOD_TIME_MAX;
        let written_bytes = |tally: &Tally| tally.writes * FLOOD_VALUE_BYTES as u64;
        while written_bytes(&requests.tally) < bytes && Instant::now() < deadline {
            while requests.open.len() < FLOOD_CLIENTS {
                let key = format!("/flood/{}", self.requests % FLOOD_KEYS).into();
                let value = store.value(FLOOD_VALUE_BYTES);
                let put = PutRequest { key, value, ..Default::default() };
                let mut kv = self.next_client();
                requests.send(async move { Ended::Put { is_ok: kv.put(put).await.is_ok() } });
            }
            let Ok(counted) = timeout_at(deadline, requests.count_next(store)).await else { break };
            counted?;
        }
        let tally = requests.drain(store).await?;
        Ok(Tally { flood_bytes: written_bytes(&tally), ..tally })
    }

    /// Frees the space of a flood. This compacts all other history too.
    pub(crate) async fn remove_flood(&mut self) -> anyhow::Result<()> {
        let request = DeleteRangeRequest {
            key: "/flood/".into(),
            range_end: "/flood0".into(),
            ..Default::default()
        };
        let response = timeout(WORK_TIME_MAX, self.next_client().delete_range(request)).await??;
        let header = response.into_inner().header.context("a response has no header")?;
        self.compact(header.revision).await
    }

    /// Appends Raft entries that change nothing, by deleting a key that does not exist.
    pub(crate) async fn pad_raft_log(&mut self, entries: usize) -> anyhow::Result<()> {
        for _ in 0..entries.div_ceil(PADDING_CLIENTS) {
            let mut deletions = JoinSet::new();
            for _ in 0..PADDING_CLIENTS {
                let request = DeleteRangeRequest { key: "/absent".into(), ..Default::default() };
                let mut kv = self.next_client();
                deletions.spawn(async move { kv.delete_range(request).await });
            }
            for response in timeout(WORK_TIME_MAX, deletions.join_all()).await? {
                response?;
            }
        }
        Ok(())
    }
}
