//! Writes large Pods as `kube-apiserver` does: each update is a compare-and-swap, and one watcher follows all Pods with
//! their previous versions.
//!
//! The Pods are copies of a small [`Corpus`] under other names. That is fair to the compression of single values, but it
//! would flatter any compression across values.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use prost::Message as _;
use quorate_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::request_op::Request as Operation;
use quorate_proto::etcdserverpb::response_op::Response as Answer;
use quorate_proto::etcdserverpb::watch_client::WatchClient;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcdserverpb::{
    Compare, RangeRequest, RequestOp, TxnRequest, TxnResponse, WatchCreateRequest, WatchRequest,
    WatchResponse,
};
use quorate_proto::mvccpb::KeyValue;
use tokio::runtime::Builder;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_stream::StreamExt as _;
use tonic::Streaming;
use tonic::transport::Channel;

use super::work::put;
use super::{DEADLINE, LATENCY_NS_MAX, connect, latencies};

pub const PREFIX: &str = "/registry/pods/";
pub const PREFIX_END: &str = "/registry/pods0";
/// The name of each Pod in a corpus ends with this text. Each copy replaces it with its own number.
const PLACEHOLDER: &[u8; 8] = b"zzzzzzzz";
const NAMESPACES: usize = 500;
/// The clients that fill the store, or flood it.
const BUSY_CLIENTS: usize = 64;
/// An API server has at most 200 writes in flight by default.
const IN_FLIGHT_MAX: usize = 200;
/// A large cluster raises that limit.
const RAISED_IN_FLIGHT_MAX: usize = 1000;
const BURST_INTERVAL: Duration = Duration::from_millis(1);
/// The default timeout of a request to an API server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The successive versions of some Pods.
pub struct Corpus(Vec<Vec<Version>>);

struct Version {
    value: Vec<u8>,
    placeholder_offsets: Vec<usize>,
}

impl Corpus {
    pub fn new(pods: Vec<Vec<Vec<u8>>>) -> Self {
        let version = |value: Vec<u8>| {
            let windows = value.windows(PLACEHOLDER.len()).enumerate();
            let found = windows.filter(|(_, window)| window == PLACEHOLDER);
            Version { placeholder_offsets: found.map(|(offset, _)| offset).collect(), value }
        };
        Self(pods.into_iter().map(|values| values.into_iter().map(version).collect()).collect())
    }

    /// Returns random values of the same lengths, which is how a store sees Pods that are encrypted at rest.
    pub fn encrypted(&self) -> Self {
        let mut rng = fastrand::Rng::with_seed(0);
        let mut encrypt = |version: &Version| version.value.iter().map(|_| rng.u8(..)).collect();
        Self::new(self.0.iter().map(|pod| pod.iter().map(&mut encrypt).collect()).collect())
    }

    /// Returns the value of a copy after some writes. Copies of one Pod begin at different versions.
    fn value(&self, copy: usize, writes: usize) -> Bytes {
        let versions = &self.0[copy % self.0.len()];
        let version = &versions[(copy / self.0.len() + writes) % versions.len()];
        let name = format!("{copy:08}");
        let mut value = version.value.clone();
        for offset in &version.placeholder_offsets {
            value[*offset..][..PLACEHOLDER.len()].copy_from_slice(name.as_bytes());
        }
        value.into()
    }
}

/// When the clients send their updates.
#[derive(Clone, Copy)]
pub enum Pace {
    /// An open loop with random gaps. A latency counts from the time at which the update was due, so a stall of the
    /// server counts for each update that falls due during that stall.
    PerSecond(u32),
    /// The same for the rates of a large cluster. The updates of each [`BURST_INTERVAL`] leave together, because a
    /// wake-up for each update would take the CPU time that the members need.
    InBursts(u32),
    /// Each client sends its next update as soon as it has a response.
    Flood,
}

impl Pace {
    fn clients(self) -> usize {
        match self {
            Self::PerSecond(_) => IN_FLIGHT_MAX,
            Self::InBursts(_) => RAISED_IN_FLIGHT_MAX,
            Self::Flood => BUSY_CLIENTS,
        }
    }
}

/// The measurements of a period with updates.
pub struct Updated {
    /// In nanoseconds, of failed updates too.
    pub latencies: Histogram<u64>,
    /// The nanoseconds from sending an update until the watcher has its event.
    pub event_lags: Histogram<u64>,
    pub failed: u64,
    /// The bytes of all values that were stored.
    pub value_bytes: u64,
    last_revision: i64,
}

impl Updated {
    fn new() -> Self {
        Self {
            latencies: latencies(),
            event_lags: latencies(),
            failed: 0,
            value_bytes: 0,
            last_revision: 0,
        }
    }
}

/// The client's knowledge of one Pod.
#[derive(Default)]
struct Pod {
    is_being_written: bool,
    mod_revision: i64,
    writes: usize,
    last_sent: Option<Instant>,
}

/// The Pods of one cluster.
pub struct Pods {
    corpus: Arc<Corpus>,
    pods: Vec<Mutex<Pod>>,
    updated: Mutex<Updated>,
}

impl Pods {
    /// Creates `count` Pods, and then updates as many at random, so that half of the store is history.
    pub fn fill(
        url: &str,
        corpus: Arc<Corpus>,
        count: u64,
    ) -> anyhow::Result<(Arc<Self>, Updated)> {
        let pods = (0..count).map(|_| Mutex::default()).collect();
        let pods = Arc::new(Self { corpus, pods, updated: Mutex::new(Updated::new()) });
        let next = Arc::new(AtomicU64::new(0));
        Builder::new_current_thread().enable_all().build()?.block_on(async {
            let kv = KvClient::new(connect(url).await?);
            let mut clients = JoinSet::new();
            for _ in 0..BUSY_CLIENTS {
                clients.spawn(Arc::clone(&pods).fill_share(kv.clone(), Arc::clone(&next)));
            }
            anyhow::Ok(clients.join_all().await)
        })?;
        let updated = pods.take_measurements();
        ensure!(updated.failed == 0, "{} writes failed while the store was filled", updated.failed);
        Ok((pods, updated))
    }

    async fn fill_share(self: Arc<Self>, mut kv: KvClient<Channel>, next: Arc<AtomicU64>) {
        // Stop at the first failure, because each further write could wait for its whole timeout.
        while self.updated.lock().failed == 0 {
            let write = next.fetch_add(1, Ordering::Relaxed) as usize;
            let number = match write / self.pods.len() {
                0 => self.claim(write),
                1 => self.claim(fastrand::usize(..self.pods.len())),
                _ => return,
            };
            self.write(&mut kv, number, Instant::now()).await;
        }
    }

    /// Updates random Pods while `work` runs. Then waits for the updates that are due, and for their events.
    pub fn update_during<T>(
        self: &Arc<Self>,
        url: &str,
        pace: Pace,
        work: impl FnOnce() -> anyhow::Result<T>,
    ) -> anyhow::Result<(T, Updated)> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let channel = runtime.block_on(connect(url))?;
        let events = runtime.block_on(watch_all(channel.clone()))?;
        let has_ended = Arc::new(AtomicBool::new(false));
        let scheduled = |rate, pause_min| {
            Due::Scheduled(schedule(rate, pause_min, Arc::clone(&has_ended)).into())
        };
        let due = match pace {
            Pace::PerSecond(rate) => scheduled(rate, Duration::ZERO),
            Pace::InBursts(rate) => scheduled(rate, BURST_INTERVAL),
            Pace::Flood => Due::Always { has_ended: Arc::clone(&has_ended) },
        };
        let result = std::thread::scope(|threads| {
            let driving = threads
                .spawn(|| runtime.block_on(self.drive(channel, pace.clients(), due, events)));
            let result = work();
            has_ended.store(true, Ordering::Relaxed);
            let driven = driving.join().expect("a client does not panic");
            result.and_then(|result| driven.map(|()| result))
        })?;
        Ok((result, self.take_measurements()))
    }

    async fn drive(
        self: &Arc<Self>,
        channel: Channel,
        client_count: usize,
        due: Due,
        events: Streaming<WatchResponse>,
    ) -> anyhow::Result<()> {
        let (seen, mut seen_revision) = watch::channel(0);
        let watching = tokio::spawn(Arc::clone(self).record_events(events, seen));

        let due = Arc::new(due);
        let mut clients = JoinSet::new();
        for _ in 0..client_count {
            let kv = KvClient::new(channel.clone());
            clients.spawn(Arc::clone(self).update_when_due(kv, Arc::clone(&due)));
        }
        clients.join_all().await;

        // Without this wait, the events that a slow watcher has not received would be missing from its lags.
        let last_revision = self.updated.lock().last_revision;
        let caught_up = seen_revision.wait_for(|seen| *seen >= last_revision);
        let caught_up = tokio::time::timeout(DEADLINE, caught_up).await;
        if caught_up.context("the watcher does not get the last event")?.is_ok() {
            return Ok(());
        }
        watching.await?
    }

    async fn update_when_due(self: Arc<Self>, mut kv: KvClient<Channel>, due: Arc<Due>) {
        while let Some(due_at) = due.next().await {
            let number = self.claim(fastrand::usize(..self.pods.len()));
            self.write(&mut kv, number, due_at).await;
        }
    }

    /// Marks the first Pod from `first` on that no other client is writing, and returns its number.
    fn claim(&self, first: usize) -> usize {
        let mut numbers = (first..self.pods.len()).chain(0..first);
        let is_claimed = |number: &usize| {
            !std::mem::replace(&mut self.pods[*number].lock().is_being_written, true)
        };
        numbers.find(is_claimed).expect("there are more Pods than clients")
    }

    /// Stores the next version of a claimed Pod, and records the outcome.
    async fn write(&self, kv: &mut KvClient<Channel>, number: usize, due_at: Instant) {
        let (request, value_bytes) = {
            let mut pod = self.pods[number].lock();
            pod.last_sent = Some(Instant::now());
            let value = self.corpus.value(number, pod.writes);
            (swap(key(number), &value, pod.mod_revision), value.len() as u64)
        };
        let response = tokio::time::timeout(REQUEST_TIMEOUT, kv.txn(request)).await;

        let mut pod = self.pods[number].lock();
        let mut updated = self.updated.lock();
        pod.is_being_written = false;
        record(&mut updated.latencies, due_at);
        match response.ok().and_then(Result::ok).map(tonic::Response::into_inner) {
            Some(response) if response.succeeded => {
                pod.mod_revision = response.header.unwrap_or_default().revision;
                pod.writes += 1;
                updated.last_revision = updated.last_revision.max(pod.mod_revision);
                updated.value_bytes += value_bytes;
            }
            // An earlier write of this Pod has failed for the client, but the server has applied it.
            Some(response) => pod.mod_revision = found_mod_revision(response).unwrap_or_default(),
            None => updated.failed += 1,
        }
    }

    /// Returns only if the watch fails.
    async fn record_events(
        self: Arc<Self>,
        mut events: Streaming<WatchResponse>,
        seen_revision: watch::Sender<i64>,
    ) -> anyhow::Result<()> {
        loop {
            let response = events.message().await?.context("the watch has ended")?;
            ensure!(!response.canceled, "the watch was canceled: {}", response.cancel_reason);
            for event in response.events {
                let pair = event.kv.context("an event has no key")?;
                let name = &pair.key[pair.key.len().saturating_sub(PLACEHOLDER.len())..];
                let pod = self.pods.get(str::from_utf8(name)?.parse::<usize>()?);
                let sent = pod.and_then(|pod| pod.lock().last_sent);
                record(&mut self.updated.lock().event_lags, sent.context("nobody wrote this Pod")?);
                seen_revision.send_replace(pair.mod_revision);
            }
        }
    }

    fn take_measurements(&self) -> Updated {
        std::mem::replace(&mut self.updated.lock(), Updated::new())
    }
}

/// Tells the clients when their updates are due.
enum Due {
    Scheduled(tokio::sync::Mutex<mpsc::UnboundedReceiver<Instant>>),
    Always { has_ended: Arc<AtomicBool> },
}

impl Due {
    /// Waits until an update is due, and returns since when. Returns `None` after the last update.
    async fn next(&self) -> Option<Instant> {
        match self {
            Self::Scheduled(times) => times.lock().await.recv().await,
            Self::Always { has_ended } => (!has_ended.load(Ordering::Relaxed)).then(Instant::now),
        }
    }
}

/// Returns the times of a Poisson process, each as soon as it has come, but sleeps for at least `pause_min` at a time.
fn schedule(
    per_second: u32,
    pause_min: Duration,
    has_ended: Arc<AtomicBool>,
) -> mpsc::UnboundedReceiver<Instant> {
    let (sender, times) = mpsc::unbounded_channel();
    // tokio's timers would add up to a millisecond to each latency.
    std::thread::spawn(move || {
        let mut rng = fastrand::Rng::with_seed(0);
        let mut due_at = Instant::now();
        while !has_ended.load(Ordering::Relaxed) && sender.send(due_at).is_ok() {
            due_at += Duration::from_secs_f64(-(1.0 - rng.f64()).ln() / f64::from(per_second));
            if let Some(pause) = due_at.checked_duration_since(Instant::now()) {
                std::thread::sleep(pause.max(pause_min));
            }
        }
    });
    times
}

/// Creates the watcher that the watch cache of an API server has.
async fn watch_all(channel: Channel) -> anyhow::Result<Streaming<WatchResponse>> {
    let create = WatchCreateRequest {
        key: PREFIX.into(),
        range_end: PREFIX_END.into(),
        prev_kv: true,
        ..Default::default()
    };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = tokio_stream::once(request).chain(tokio_stream::pending());
    let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
    let mut responses = client.watch(requests).await.context("a watch failed")?.into_inner();
    responses.message().await?.context("the watcher was not created")?;
    Ok(responses)
}

fn key(number: usize) -> Bytes {
    format!("{PREFIX}team-{:03}/workload-6d4b75cb6d-{number:08}", number % NAMESPACES).into()
}

fn swap(key: Bytes, value: &Bytes, mod_revision: i64) -> TxnRequest {
    let get = RangeRequest { key: key.clone(), ..Default::default() };
    let unchanged = Compare {
        target: CompareTarget::Mod.into(),
        key: key.clone(),
        target_union: Some(TargetUnion::ModRevision(mod_revision)),
        ..Default::default()
    };
    TxnRequest {
        compare: vec![unchanged],
        success: vec![put(key, value, 0)],
        failure: vec![RequestOp { request: Some(Operation::RequestRange(get)) }],
    }
}

fn found_mod_revision(mut refused: TxnResponse) -> Option<i64> {
    let Answer::ResponseRange(mut range) = refused.responses.pop()?.response? else { return None };
    Some(KeyValue::decode(range.kvs.pop()?).ok()?.mod_revision)
}

fn record(histogram: &mut Histogram<u64>, since: Instant) {
    histogram.saturating_record(since.elapsed().as_nanos().try_into().unwrap_or(LATENCY_NS_MAX));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_have_their_own_names_and_go_through_all_versions() {
        let versions = ["new zzzzzzzz", "zzzzzzzz runs as zzzzzzzz"].map(Vec::from);
        let corpus = Corpus::new(vec![versions.into()]);
        assert_eq!(corpus.value(42, 0), "new 00000042");
        assert_eq!(corpus.value(42, 1), "00000042 runs as 00000042");
        assert_eq!(corpus.value(43, 1), "new 00000043");

        let encrypted = corpus.encrypted().value(42, 0);
        assert!(encrypted.len() == 12 && encrypted != corpus.value(42, 0));
    }
}
