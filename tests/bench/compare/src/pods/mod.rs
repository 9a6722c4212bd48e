//! A store like that of Kubernetes' largest clusters: Pods of 10 to 20 KB, as much history, and 1,000 updates a second.
//!
//! `--objects` is the number of Pods, and each takes 30 KB with its history. This file has the scenarios of one member,
//! and [`members`] has those in which a member joins.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use hdrhistogram::Histogram;
use quorate_harness::blocking::Client;
use quorate_harness::load::Session;
use quorate_harness::load::pods::{Corpus, PREFIX, PREFIX_END, Pace, Pods, Updated};
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::limits::MemoryLimit;
use quorate_harness::process::usage::{anonymous_bytes, precise_cpu};
use quorate_harness::process::{Program, Server};
use quorate_proto::etcdserverpb::RangeRequest;

use super::cache::evict;
use super::disk::device_written_bytes;
use super::large::{DEADLINE, QUOTA_FLAG, save_and_restore};
use super::rewrites::state_mib;
use super::sample::{Sample, Scale, settle, wait_for_key};

mod corpus;
pub(super) mod members;
pub(super) mod rows;

const MIB: f64 = 1024.0 * 1024.0;
const UPDATES_PER_S: u32 = 1000;
const STEADY_S: u64 = 30;
const FLOOD_S: u64 = 20;
const MEMORY_POLL: Duration = Duration::from_millis(100);
const LISTS: u32 = 40;
const LIST_KEYS: i64 = 500;
/// `kube-apiserver` compacts at this interval.
const COMPACTION_INTERVAL_S: u64 = 300;
/// The names of the store's size at the end of each interval, with its minutes.
const SUSTAINED_STORE_FIGURES: [&str; 3] =
    ["sustained_store_5", "sustained_store_10", "sustained_store_15"];
const CONTAINER_BYTES: u64 = 4 << 30;

/// Measures the store's size, steady updates, lists, a backup and its restore, a compaction of uncached rows, and a flood.
pub(super) fn routine(
    program: &Program,
    scale: &Scale,
    kube_apiserver: &Path,
) -> anyhow::Result<Sample> {
    let corpus = corpus::shared(program, kube_apiserver)?;
    let program = with_compression(program, true);
    let store = Store::fill(&program, corpus, scale)?;
    let mut sample =
        Sample::from([("pods_value_mib", store.value_mib), ("pods_store", store.mib()?)]);

    let steady = store.steady(scale)?;
    sample.extend([
        ("pods_p99", p99_ms(&steady.updated.latencies)),
        ("pods_cpu", steady.cpu_us_per_update),
        ("pods_written", steady.written_kb_per_update),
        ("pods_memory", steady.peak_memory_mib),
        ("pods_list_cpu", store.list_cpu_ms()?),
    ]);

    let restored = save_and_restore(&program, &store.cluster)?;
    sample.extend([("pods_backup", restored.backup_s), ("pods_restore", restored.restore_s)]);

    let server = store.server();
    evict(server.pid(), &File::open(server.state_path())?)
        .context("cannot empty the page cache; run as root")?;
    let (compaction_s, compacting) = store.update_during(Pace::PerSecond(UPDATES_PER_S), || {
        store.compact_history(scale.objects / 2)
    })?;
    sample.extend([
        ("pods_compaction_time", compaction_s),
        ("pods_compaction_p99", p99_ms(&compacting.latencies)),
    ]);

    let flood_time = Duration::from_secs(FLOOD_S / scale.divisor);
    let (_, flooded) = store.update_during(Pace::Flood, || store.watch_memory(flood_time))?;
    sample.extend([
        ("pods_flood_time", flood_time.as_secs_f64() * 1e4 / flooded.latencies.len() as f64),
        ("pods_watcher_p99", p99_ms(&flooded.event_lags)),
        ("pods_failed", (steady.updated.failed + compacting.failed + flooded.failed) as f64),
    ]);

    Ok(sample)
}

/// Measures the cases in which compression cannot help: it is turned off, or the values are encrypted.
pub(super) fn uncompressed(
    program: &Program,
    scale: &Scale,
    kube_apiserver: &Path,
) -> anyhow::Result<Sample> {
    let corpus = corpus::shared(program, kube_apiserver)?;
    let encrypted_corpus = Arc::new(corpus.encrypted());
    let plain_mib = Store::fill(&with_compression(program, false), corpus, scale)?.mib()?;
    let encrypted = Store::fill(&with_compression(program, true), encrypted_corpus, scale)?;
    Ok(Sample::from([
        ("plain_pods_store", plain_mib),
        ("encrypted_pods_store", encrypted.mib()?),
        ("encrypted_pods_cpu", encrypted.steady(scale)?.cpu_us_per_update),
    ]))
}

/// Runs the load for 15 minutes in a container that is far smaller than the store, and then kills and starts the member.
///
/// Each interval begins with a compaction of as much history as the interval adds, so the store should stop growing.
pub(super) fn sustained(
    program: &Program,
    scale: &Scale,
    kube_apiserver: &Path,
) -> anyhow::Result<Sample> {
    let corpus = corpus::shared(program, kube_apiserver)?;
    let container = MemoryLimit::new(CONTAINER_BYTES)?;
    let program = with_compression(&program.clone().wrapped(container.wrapper()), true);
    let interval = Duration::from_secs(COMPACTION_INTERVAL_S / scale.divisor.pow(2));
    let interval_revisions = interval.as_secs() * u64::from(UPDATES_PER_S);
    ensure!(
        scale.objects >= interval_revisions,
        "this load needs at least --objects {interval_revisions}"
    );
    let mut store = Store::fill(&program, corpus, scale)?;

    let mut sample = Sample::from([("sustained_values", store.value_mib)]);
    let (_, updated) = store.update_during(Pace::PerSecond(UPDATES_PER_S), || {
        for (number, name) in (1..).zip(SUSTAINED_STORE_FIGURES) {
            let end = Instant::now() + interval;
            let compaction_s = store.compact_history(number * interval_revisions)?;
            let memory_mib = store.watch_memory(end.saturating_duration_since(Instant::now()))?;
            sample.insert(name, store.mib()?);
            keep_highest(&mut sample, "sustained_compaction", compaction_s);
            keep_highest(&mut sample, "sustained_memory", memory_mib);
        }
        Ok(())
    })?;
    sample.extend([
        ("sustained_failed", updated.failed as f64),
        ("sustained_p99", p99_ms(&updated.latencies)),
        ("sustained_longest", updated.latencies.max() as f64 / 1e6),
        ("sustained_watcher_p99", p99_ms(&updated.event_lags)),
        ("sustained_start", store.kill_and_start(scale.objects)?),
    ]);
    Ok(sample)
}

/// Sets the variable rather than the flag, because etcd and older releases start in spite of an unknown variable.
fn with_compression(program: &Program, is_on: bool) -> Program {
    let setting = ["env".to_owned(), format!("QUORATE_COMPRESS={is_on}")];
    let wrapper = [&program.wrapper[..], &setting].concat();
    program.clone().wrapped(wrapper).with(&[QUOTA_FLAG])
}

pub(super) fn p99_ms(nanoseconds: &Histogram<u64>) -> f64 {
    nanoseconds.value_at_quantile(0.99) as f64 / 1e6
}

fn keep_highest(sample: &mut Sample, name: &'static str, value: f64) {
    sample.entry(name).and_modify(|highest| *highest = highest.max(value)).or_insert(value);
}

fn all_pods() -> RangeRequest {
    RangeRequest { key: PREFIX.into(), range_end: PREFIX_END.into(), ..Default::default() }
}

/// One member with its Pods.
struct Store {
    cluster: Cluster,
    pods: Arc<Pods>,
    /// The size of all values after the fill, with their history.
    value_mib: f64,
    /// The revision at which all Pods exist, and the history begins.
    created_revision: i64,
}

struct Steady {
    updated: Updated,
    cpu_us_per_update: f64,
    written_kb_per_update: f64,
    peak_memory_mib: f64,
}

impl Store {
    fn fill(program: &Program, corpus: Arc<Corpus>, scale: &Scale) -> anyhow::Result<Self> {
        let mut cluster = Cluster::start_direct(program, 1)?;
        let filled = Pods::fill(&cluster[0].url(), corpus, scale.objects);
        cluster.check_running()?;
        let (pods, updated) = filled?;
        settle(&mut cluster)?;
        let value_mib = updated.value_bytes as f64 / MIB;
        Ok(Self { cluster, pods, value_mib, created_revision: scale.objects.cast_signed() + 1 })
    }

    fn server(&self) -> &Server {
        &self.cluster[0]
    }

    fn mib(&self) -> anyhow::Result<f64> {
        state_mib(self.server().data_dir())
    }

    fn update_during<T>(
        &self,
        pace: Pace,
        work: impl FnOnce() -> anyhow::Result<T>,
    ) -> anyhow::Result<(T, Updated)> {
        self.pods.update_during(&self.server().url(), pace, work)
    }

    /// Waits, and returns the member's peak anonymous memory during that time in MiB.
    fn watch_memory(&self, time: Duration) -> anyhow::Result<f64> {
        let end = Instant::now() + time;
        let mut peak_bytes = 0;
        while Instant::now() < end {
            peak_bytes = peak_bytes.max(anonymous_bytes(self.server().pid())?);
            std::thread::sleep(MEMORY_POLL);
        }
        Ok(peak_bytes as f64 / MIB)
    }

    fn steady(&self, scale: &Scale) -> anyhow::Result<Steady> {
        let server = self.server();
        let written_before = device_written_bytes(server.folder())?;
        let cpu_before = precise_cpu(server.pid())?;
        let time = Duration::from_secs(STEADY_S / scale.divisor);
        let (peak_memory_mib, updated) =
            self.update_during(Pace::PerSecond(UPDATES_PER_S), || self.watch_memory(time))?;

        let cpu = precise_cpu(server.pid())? - cpu_before;
        let written_bytes = device_written_bytes(server.folder())? - written_before;
        let updates = updated.latencies.len() as f64;
        Ok(Steady {
            updated,
            cpu_us_per_update: cpu.as_secs_f64() * 1e6 / updates,
            written_kb_per_update: written_bytes as f64 / 1e3 / updates,
            peak_memory_mib,
        })
    }

    /// Returns the CPU time of a list of 500 Pods. A first, unmeasured list brings those Pods into the page cache.
    fn list_cpu_ms(&self) -> anyhow::Result<f64> {
        let mut session = Session::open(&self.server().url())?;
        let mut total = Duration::ZERO;
        for namespace in 0..LISTS {
            let key = format!("{PREFIX}team-{namespace:03}/").into();
            let list = RangeRequest { key, limit: LIST_KEYS, ..all_pods() };
            session.range(list.clone())?;
            let before = precise_cpu(self.server().pid())?;
            session.range(list)?;
            total += precise_cpu(self.server().pid())? - before;
        }
        Ok((total / LISTS).as_secs_f64() * 1e3)
    }

    /// Compacts the first `revisions` of the history, and returns the seconds until their rows are deleted.
    fn compact_history(&self, revisions: u64) -> anyhow::Result<f64> {
        let revision = self.created_revision + revisions.cast_signed();
        let start = Instant::now();
        Client::open(&self.server().url())?.compact(revision, true)?;
        Ok(start.elapsed().as_secs_f64())
    }

    /// Returns the seconds from `kill -9` to the first linearizable read. Fails unless the member still has all Pods.
    fn kill_and_start(&mut self, pod_count: u64) -> anyhow::Result<f64> {
        let url = self.server().url();
        let mut session = Session::open(&url)?;
        let revision = session.put("probe".into(), "1".into())?;
        self.cluster.kill(0)?;
        let start = Instant::now();
        self.cluster.respawn(0)?;
        let probe = RangeRequest { key: "probe".into(), ..Default::default() };
        wait_for_key(&mut self.cluster.as_mut()[0], &probe, DEADLINE)?;
        let start_s = start.elapsed().as_secs_f64();

        let (counted, _) =
            Session::open(&url)?.range(RangeRequest { count_only: true, ..all_pods() })?;
        let found = (counted.count, counted.header.unwrap_or_default().revision);
        ensure!(
            found == (pod_count.cast_signed(), revision),
            "the start has lost writes: {found:?}"
        );
        Ok(start_s)
    }
}
