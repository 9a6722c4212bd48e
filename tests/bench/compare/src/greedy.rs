//! A quiet client puts and gets one key, while a greedy client floods the leader over two other connections.

use std::time::{Duration, Instant};

use anyhow::ensure;
use hdrhistogram::Histogram;
use quorate_harness::load::{Keys, Plan, Session, Work, latencies, run};
use quorate_harness::process::Program;
use quorate_harness::process::cluster::Cluster;
use quorate_proto::etcdserverpb::RangeRequest;

use super::ranges::{MIB, PeakMemory};
use super::sample::{KEY_BYTES, Sample, Scale, load, settle, value};

const KEYS: u64 = 10_000;
const VALUE_BYTES: usize = 4096;
const CONNECTIONS: usize = 2;
const LISTERS: usize = 32;
const LISTS: u64 = 160;
const WRITERS: usize = 500;
const PUT_BYTES: usize = 100_000;
/// The puts stay below the default quota.
const PUTS: u64 = 10_000;
/// The pause of the quiet client after each put and get.
const PAUSE: Duration = Duration::from_millis(5);
/// The puts and gets of the quiet client without a flood.
const CALM_ROUNDS: u64 = 500;

/// Measures the p99 of the quiet client without a flood and in both floods, and what each flood takes.
pub fn floods(program: &Program, scale: &Scale) -> anyhow::Result<Sample> {
    let mut cluster = Cluster::start_direct(program, scale.members)?;
    // The list ends before the last key.
    let count = KEYS / scale.divisor;
    let keys = Keys::new(count + 1, KEY_BYTES);
    load(&mut cluster, &keys, VALUE_BYTES)?;
    settle(&mut cluster)?;
    let leader = cluster.leader()?;
    let first_term = cluster.status(leader)?.raft_term;
    let urls = &[cluster[leader].url()];
    let plan = |clients, operations, work| Plan {
        urls,
        clients,
        connections: CONNECTIONS,
        operations,
        work,
    };

    let calm = quiet_client(&urls[0], |rounds| rounds >= CALM_ROUNDS / scale.divisor)?;

    let peak = PeakMemory::begin(cluster[leader].pid());
    let list = Work::Get { keys: keys.clone(), count, token: None };
    let (listed, list_time) = beside_flood(&plan(LISTERS, LISTS, list))?;
    let peak_bytes = peak.stop();

    let put = Work::Put { keys, value: value(PUT_BYTES) };
    let (written, write_time) = beside_flood(&plan(WRITERS, PUTS / scale.divisor, put))?;

    let last_term = cluster.status(cluster.leader()?)?.raft_term;
    Ok(Sample::from([
        ("calm_put", calm.put_ms),
        ("calm_get", calm.get_ms),
        ("listed_put", listed.put_ms),
        ("listed_get", listed.get_ms),
        ("listed_memory", peak_bytes as f64 / MIB),
        ("list_flood_time", list_time.as_secs_f64()),
        ("written_put", written.put_ms),
        ("written_get", written.get_ms),
        ("write_flood_time", write_time.as_secs_f64()),
        ("elections", (last_term - first_term) as f64),
    ]))
}

/// The p99 of the quiet client.
struct Quiet {
    put_ms: f64,
    get_ms: f64,
}

/// Runs the quiet client for as long as a flood lasts, and returns that time too.
fn beside_flood(plan: &Plan<'_>) -> anyhow::Result<(Quiet, Duration)> {
    std::thread::scope(|threads| {
        let flood = threads.spawn(|| run(plan));
        let quiet = quiet_client(&plan.urls[0], |_| flood.is_finished());
        let outcome = flood.join().expect("the load generator does not panic")?;
        Ok((quiet?, outcome.elapsed))
    })
}

/// Puts and gets one key until `is_done`, which gets the number of rounds so far.
fn quiet_client(url: &str, is_done: impl Fn(u64) -> bool) -> anyhow::Result<Quiet> {
    let mut session = Session::open(url)?;
    let mut puts = latencies();
    let mut gets = latencies();
    let get = RangeRequest { key: "quiet".into(), ..Default::default() };
    while puts.is_empty() || !is_done(puts.len()) {
        let began = Instant::now();
        let revision = session.put(get.key.clone(), value(8))?;
        puts.saturating_record(began.elapsed().as_nanos().try_into()?);
        let (reply, latency) = session.range(get.clone())?;
        ensure!(reply.count == 1, "the quiet client misses its put of revision {revision}");
        gets.saturating_record(latency.as_nanos().try_into()?);
        std::thread::sleep(PAUSE);
    }
    let p99_ms = |all: &Histogram<u64>| all.value_at_quantile(0.99) as f64 / 1e6;
    Ok(Quiet { put_ms: p99_ms(&puts), get_ms: p99_ms(&gets) })
}
