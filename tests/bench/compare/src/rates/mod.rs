//! The rates of small requests: the loads of etcd's performance page, the JSON gateway, and the Leases of a large cluster.
//!
//! People judge a server by etcd's own `benchmark`, so that tool sends each load that it knows. It shares the cores with
//! the members, and needs more CPU time than Quorate does. The CPU time per request therefore says more than the rate.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::ensure;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use quorate_harness::load::pods::{Corpus, Pace, Pods};
use quorate_harness::load::{GatewayPlan, Keys, noise, run_gateway};
use quorate_harness::process::Program;
use quorate_harness::process::cluster::Cluster;

use self::benchmark::Benchmark;
use super::TakeSample;
use super::pods::p99_ms;
use super::rows::Group;
use super::sample::{KEY_BYTES, Sample, Scale, VALUE_BYTES, load, used_by, used_with_flushes};

mod benchmark;
pub(super) mod rows;

/// The keys that a store has before the reads. [`Keys`] begin with `k`.
const READ_KEYS: u64 = 1000;
const GATEWAY_CLIENTS: usize = 64;
const GATEWAY_REQUESTS: u64 = 30_000;
/// GKE has reported this number of nodes, each of which updates its Lease every ten seconds.
const NODES: u64 = 130_000;
const NODE_UPDATES_PER_S: u32 = 13_000;
const NODE_LEASE_BYTES: usize = 540;
const NODE_LOAD_TIME: Duration = Duration::from_secs(10);

pub(super) const SCENARIOS: [(Group, TakeSample); 13] = [
    (Group::BenchLeaderPut, |program, scale| Benchmark::LEADER_PUT.sample(program, scale)),
    (Group::BenchPut, |program, scale| Benchmark::PUT.sample(program, scale)),
    (Group::BenchRange, |program, scale| Benchmark::RANGE.sample(program, scale)),
    (Group::BenchSerializable, |program, scale| Benchmark::SERIALIZABLE.sample(program, scale)),
    (Group::BenchStm, |program, scale| Benchmark::STM.sample(program, scale)),
    (Group::BenchKeepAlive, |program, scale| Benchmark::KEEP_ALIVE.sample(program, scale)),
    (Group::BenchLonePut, |program, scale| Benchmark::LONE_PUT.sample(program, scale)),
    (Group::BenchLoneRange, |program, scale| Benchmark::LONE_RANGE.sample(program, scale)),
    (Group::BenchRangeStream, |program, scale| Benchmark::RANGE_STREAM.sample(program, scale)),
    (Group::BenchWatch, |program, scale| Benchmark::WATCH.sample(program, scale)),
    (Group::GatewayPut, |program, scale| gateway(program, scale, Access::Write)),
    (Group::GatewayRange, |program, scale| gateway(program, scale, Access::Read)),
    (Group::NodeLeases, node_leases),
];

/// Decides how a sample begins and ends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    /// The store first gets [`READ_KEYS`].
    Read,
    /// The store begins empty, and the CPU time includes the flushes after the load.
    Write,
}

/// The client's view of a load.
#[derive(Debug, PartialEq)]
struct Served {
    per_second: f64,
    p99_ms: f64,
}

fn read_keys() -> Keys {
    Keys::new(READ_KEYS, KEY_BYTES)
}

/// Starts a cluster, and measures `send`, which gets the URLs of the members with that of the leader first.
fn sample(
    program: &Program,
    scale: &Scale,
    access: Access,
    requests: u64,
    send: impl FnOnce(&[String]) -> anyhow::Result<Served>,
) -> anyhow::Result<Sample> {
    let mut cluster = Cluster::start_direct(program, scale.members)?;
    let urls = cluster.urls_from_leader()?;
    let (served, used) = match access {
        Access::Read => {
            load(&mut cluster, &read_keys(), VALUE_BYTES)?;
            used_by(&mut cluster, |_| send(&urls))?
        }
        Access::Write => used_with_flushes(&mut cluster, |_| send(&urls))?,
    };
    Ok(Sample::from([
        ("request_time", 10_000.0 / served.per_second),
        ("request_cpu", used.cpu.as_secs_f64() * 1e6 / requests as f64),
        ("request_p99", served.p99_ms),
        ("rate", served.per_second),
    ]))
}

/// Puts or gets keys through the JSON gateway of all members.
fn gateway(program: &Program, scale: &Scale, access: Access) -> anyhow::Result<Sample> {
    let value = BASE64_STANDARD.encode(noise(VALUE_BYTES));
    let keys = read_keys();
    let body = |index: u64| {
        let key = BASE64_STANDARD.encode(keys.spread(index));
        match access {
            Access::Read => format!(r#"{{"key":"{key}"}}"#),
            Access::Write => format!(r#"{{"key":"{key}","value":"{value}"}}"#),
        }
    };
    let bodies: Vec<String> = (0..keys.count()).map(body).collect();
    let path = if access == Access::Read { "/v3/kv/range" } else { "/v3/kv/put" };
    let operations = GATEWAY_REQUESTS / scale.divisor;
    sample(program, scale, access, operations, |urls| {
        let plan =
            GatewayPlan { urls, clients: GATEWAY_CLIENTS, operations, path, bodies: &bodies };
        let outcome = run_gateway(&plan)?;
        Ok(Served { per_second: outcome.rate(), p99_ms: p99_ms(&outcome.latencies) })
    })
}

/// Updates small objects at a fixed rate while a watcher follows them, as one API server at the leader would.
///
/// A server that cannot take the rate finishes late, which shows in `rate` and in the p99 of an update.
fn node_leases(program: &Program, scale: &Scale) -> anyhow::Result<Sample> {
    let mut cluster = Cluster::start_direct(program, scale.members)?;
    let url = cluster.urls_from_leader()?.swap_remove(0);
    let corpus = Arc::new(Corpus::new(vec![vec![noise(NODE_LEASE_BYTES)]]));
    let count = scale.objects.min(NODES);
    let ((leases, _), _) = used_with_flushes(&mut cluster, |_| Pods::fill(&url, corpus, count))?;

    let ((updated, elapsed), used) = used_with_flushes(&mut cluster, |_| {
        let began = Instant::now();
        let ((), updated) =
            leases.update_during(&url, Pace::InBursts(NODE_UPDATES_PER_S), || {
                std::thread::sleep(NODE_LOAD_TIME / u32::try_from(scale.divisor)?);
                Ok(())
            })?;
        Ok((updated, began.elapsed()))
    })?;
    ensure!(updated.failed == 0, "{} updates of Leases failed", updated.failed);
    let updates = updated.latencies.len() as f64;
    Ok(Sample::from([
        ("request_cpu", used.cpu.as_secs_f64() * 1e6 / updates),
        ("request_p99", p99_ms(&updated.latencies)),
        ("node_watcher_p99", p99_ms(&updated.event_lags)),
        ("rate", updates / elapsed.as_secs_f64()),
    ]))
}
