//! The routine work of one member under a fixed load. Runs with different `--objects` show how it grows with the store.

use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use quorate_harness::blocking::Client;
use quorate_harness::load::{Keys, Objects, Plan, Session, Work, run_open};
use quorate_harness::process::Server;
use quorate_harness::process::usage::precise_cpu;
use quorate_proto::etcdserverpb::{DeleteRangeRequest, RangeRequest};

use super::cache::evict;
use super::disk::device_written_bytes;
use super::large::{DEADLINE, wait_for_last_key};
use super::sample::{KEY_BYTES, Sample, Scale, VALUE_BYTES, run_on, value};

const MIB: f64 = 1024.0 * 1024.0;
const CHANGED_KEYS: u64 = 1000;
const COMPACTIONS: u64 = 20;
/// At 10 GB, one compaction of etcd takes minutes.
const COMPACTIONS_TIME_MAX: Duration = Duration::from_secs(120);
const WRITES_PER_S: u32 = 200;
/// The rate of the puts whose latency is measured.
const PROBES_PER_S: u32 = 50;
const STEADY_S: u64 = 60;
const COLD_LISTS: u64 = 9;
const LIST_KEYS: u64 = 500;

/// Leaves the store with the same keys. `state_path` is its largest file.
pub(super) fn sample(
    server: &mut Server,
    state_path: &Path,
    objects: &Objects,
    scale: &Scale,
) -> anyhow::Result<Sample> {
    // A start empties the caches of a compaction, so `restart` measures the first one.
    change_and_compact(server, objects)?;
    let mut sample = compactions(server, objects, COMPACTIONS / scale.divisor)?;
    sample.append(&mut steady_load(server, objects, STEADY_S / scale.divisor)?);
    sample.append(&mut restart(server, objects)?);
    if evict(server.pid(), &File::open(state_path)?).is_ok() {
        sample.insert("cold_list", cold_list_ms(server, objects)?);
    }
    Ok(sample)
}

/// Returns the CPU time in milliseconds and the written MiB of a physical compaction.
fn change_and_compact(server: &mut Server, objects: &Objects) -> anyhow::Result<[f64; 2]> {
    let urls = &[server.url()];
    let mut session = Session::open(&urls[0])?;
    let keys = unused_order(&mut session, objects)?;
    let work = Work::Put { keys, value: objects.typical_value() };
    run_on(server, &Plan { urls, clients: 64, connections: 8, operations: CHANGED_KEYS, work })?;

    let written_before = written_mib(server)?;
    let cpu_before = precise_cpu(server.pid())?;
    session.compact(true)?;
    let cpu = precise_cpu(server.pid())? - cpu_before;
    Ok([cpu.as_secs_f64() * 1e3, written_mib(server)? - written_before])
}

/// Counts all writes to the server's disk, also those of other programs.
fn written_mib(server: &Server) -> anyhow::Result<f64> {
    Ok(device_written_bytes(server.folder())? as f64 / MIB)
}

/// Returns almost all keys, so that each load replaces other rows than the loads before.
fn unused_order(session: &mut Session, objects: &Objects) -> anyhow::Result<Keys> {
    let mut rng = fastrand::Rng::with_seed(session.revision()?.cast_unsigned());
    Ok(objects.keys().part(rng.u64(..CHANGED_KEYS), u64::MAX))
}

fn compactions(server: &mut Server, objects: &Objects, count_max: u64) -> anyhow::Result<Sample> {
    let start = Instant::now();
    let mut costs = Vec::new();
    while (costs.len() as u64) < count_max && start.elapsed() < COMPACTIONS_TIME_MAX {
        costs.push(change_and_compact(server, objects)?);
    }
    let mean = |at: usize| costs.iter().map(|cost| cost[at]).sum::<f64>() / costs.len() as f64;
    Ok(Sample::from([("compaction_cpu", mean(0)), ("compaction_written", mean(1))]))
}

/// Runs the Kubernetes mix, which compacts every ten seconds at this rate.
fn steady_load(server: &Server, objects: &Objects, seconds: u64) -> anyhow::Result<Sample> {
    let url = &server.url();
    let keys = unused_order(&mut Session::open(url)?, objects)?;
    let mix = Work::Kubernetes { keys, value: objects.typical_value() };
    let probe =
        Work::Put { keys: Keys::below("/probe/", 10, KEY_BYTES), value: value(VALUE_BYTES) };
    let run = |work: &Work, rate: u32| run_open(url, work, seconds * u64::from(rate), rate);

    let written_before = written_mib(server)?;
    let before = server.usage()?;
    let probes = std::thread::scope(|threads| {
        let probing = threads.spawn(|| run(&probe, PROBES_PER_S));
        run(&mix, WRITES_PER_S)?;
        probing.join().expect("a client does not panic")
    })?;
    let after = server.usage()?;
    let minutes = seconds as f64 / 60.0;
    Ok(Sample::from([
        ("mix_cpu", (after.cpu - before.cpu).as_secs_f64() / minutes),
        ("mix_written", (written_mib(server)? - written_before) / minutes),
        ("mix_put_p99", probes.latency_us(0.99) / 1e3),
        ("mix_memory_mib", after.anonymous_bytes as f64 / MIB),
    ]))
}

/// Measures a start after deletions, a compaction and a kill, and the next compaction.
fn restart(server: &mut Server, objects: &Objects) -> anyhow::Result<Sample> {
    let client = Client::open(&server.url())?;
    let probes =
        DeleteRangeRequest { key: "/probe/".into(), range_end: "/probe0".into(), prev_kv: false };
    client.runtime.block_on(client.kv().delete_range(probes)).context("a deletion failed")?;
    change_and_compact(server, objects)?;
    server.kill()?;

    let start = Instant::now();
    server.respawn()?;
    wait_for_last_key(server)?;
    let start_s = start.elapsed().as_secs_f64();
    server.wait_healthy(DEADLINE)?;
    let [cpu_ms, _] = change_and_compact(server, objects)?;
    Ok(Sample::from([("compacted_start", start_s), ("first_compaction_cpu", cpu_ms)]))
}

fn cold_list_ms(server: &Server, objects: &Objects) -> anyhow::Result<f64> {
    let mut session = Session::open(&server.url())?;
    let mut total = Duration::ZERO;
    for list in 0..COLD_LISTS {
        let key = objects.keys().at(list * objects.keys().count() / COLD_LISTS);
        let range_end = objects.keys().at(list * objects.keys().count() / COLD_LISTS + LIST_KEYS);
        total += session.range(RangeRequest { key, range_end, ..Default::default() })?.1;
    }
    Ok(total.as_secs_f64() * 1e3 / COLD_LISTS as f64)
}
