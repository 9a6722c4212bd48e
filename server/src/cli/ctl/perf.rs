//! `check perf`: writes for a minute at a steady rate, and tells whether the cluster keeps up.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::{self, IsTerminal as _, Write as _};
use std::time::Duration;

use bytes::Bytes;
use clap::{Args, Subcommand};
use quorate_proto::etcdserverpb::{
    CompactionRequest, DefragmentRequest, DeleteRangeRequest, PutRequest, RangeRequest,
};
use tokio::task::JoinHandle;
use tokio::time::{Instant, interval_at};

use super::client::{Client, Connection};
use super::kv;
use crate::cli::common::failure::Failure;
use crate::cli::common::flags::{ArgForms as _, Unsupported};
use crate::cli::common::output;
use crate::lifecycle::StopSignals;

const DURATION: Duration = Duration::from_secs(60);
const KEY_BYTES: usize = 256;
const VALUE_BYTES: usize = 1024;
/// The smallest share of the expected writes with which a cluster passes.
const RATE_MIN: f64 = 0.9;
const SLOWEST_SECONDS_MAX: f64 = 0.5;
const DEVIATION_SECONDS_MAX: f64 = 0.1;

/// Measures the cluster
#[derive(Subcommand)]
pub(super) enum CheckCommand {
    Datascale(Unsupported),
    Perf(PerfArgs),
}

/// Writes for a minute, and tells whether the cluster keeps up
#[derive(Args)]
#[group(skip)]
pub(super) struct PerfArgs {
    /// s, m, l or xl: 150, 1000, 8000 or 15000 writes per second
    #[arg(long, text("s"))]
    load: String,
    /// Write below this prefix, and delete it at the end
    #[arg(long, text("/etcdctl-check-perf/"))]
    prefix: String,
    /// Compact the history at the end
    #[arg(long, switch())]
    auto_compact: bool,
    /// Defragment the members at the end
    #[arg(long, switch())]
    auto_defrag: bool,
}

struct Load {
    writes_per_second: u32,
    clients: u32,
}

/// The duration of each write, and how often each error came.
#[derive(Default)]
struct Results {
    seconds: Vec<f64>,
    errors: BTreeMap<String, usize>,
}

pub(super) async fn run(client: &Client, args: &PerfArgs) -> Result<(), Failure> {
    let (writes_per_second, clients) = match args.load.as_str() {
        "s" | "small" => (150, 50),
        "m" | "medium" => (1_000, 200),
        "l" | "large" => (8_000, 500),
        "xl" | "xLarge" => (15_000, 1_000),
        other => {
            return Err(Failure::new(
                Failure::FEATURE,
                format!("unknown load {other}; use s, m, l or xl"),
            ));
        }
    };
    let load = Load { writes_per_second, clients };
    let prefix = args.prefix.as_str();
    let (key, range_end) = kv::prefix_range(Bytes::from(prefix.to_owned()));
    let any = RangeRequest {
        key: key.clone(),
        range_end: range_end.clone(),
        limit: 1,
        ..RangeRequest::default()
    };
    if !kv::range(client, any).await?.kvs.is_empty() {
        let reason =
            format!("there are keys below {prefix}; delete them with `del --prefix {prefix}`");
        return Err(Failure::new(Failure::INPUT, reason));
    }
    let mut stop =
        StopSignals::new().map_err(|error| Failure::new(Failure::ERROR, error.to_string()))?;
    let results = tokio::select! {
        results = write(client, prefix, &load) => results.map(Some),
        () = stop.received() => Ok(None),
    };
    let delete = DeleteRangeRequest { key, range_end, prev_kv: false };
    let call = async |member: Connection| member.kv().delete_range(delete.clone()).await;
    let deleted = client.call_once("del", call).await?;
    let Some(results) = results? else {
        return Err(Failure::new(Failure::ERROR, "interrupted; the written keys are deleted"));
    };
    if args.auto_compact {
        let revision = deleted.header.map_or(0, |header| header.revision);
        let request = CompactionRequest { revision, physical: true };
        client.call_once("compaction", async |member| member.kv().compact(request).await).await?;
        output::write_report(format!("Compacted with revision {revision}\n").as_bytes())?;
    }
    if args.auto_defrag {
        for endpoint in &client.options.dial.endpoints {
            let call = async |member: Connection| {
                member.maintenance().defragment(DefragmentRequest {}).await
            };
            client.of_endpoint(endpoint).call_once("defrag", call).await?;
            output::write_report(format!("Defragmented {endpoint:?}\n").as_bytes())?;
        }
    }
    let (verdict, is_passed) = results.verdict(f64::from(load.writes_per_second));
    output::write_report(verdict.as_bytes())?;
    if is_passed { Ok(()) } else { Err(Failure::new(Failure::ERROR, "")) }
}

/// Writes with all clients at the rate of `load`.
async fn write(client: &Client, prefix: &str, load: &Load) -> Result<Results, Failure> {
    let mut members = Vec::new();
    for _ in 0..load.clients {
        let member = Client::new(client.options.clone())?;
        member.connect(member.failover.deadline()).await?;
        members.push(member);
    }
    let start = Instant::now();
    let period = Duration::from_secs(load.clients.into()) / load.writes_per_second;
    let writers: Vec<JoinHandle<Results>> = members
        .into_iter()
        .zip(0..)
        .map(|(member, number)| {
            // The writes of all clients are spread over the period.
            let first = start + period * number / load.clients;
            let name = format!("{prefix}{number:04}-");
            tokio::task::spawn_local(write_steadily(member, name, first, period))
        })
        .collect();
    let progress = tokio::task::spawn_local(show_progress());
    let mut all = Results::default();
    for writer in writers {
        let results = writer.await.expect("a writer does not panic");
        all.seconds.extend(results.seconds);
        for (error, count) in results.errors {
            *all.errors.entry(error).or_default() += count;
        }
    }
    progress.abort();
    Ok(all)
}

async fn write_steadily(member: Client, name: String, first: Instant, period: Duration) -> Results {
    let mut results = Results::default();
    // A late write is made up for, so that a slow cluster shows in the rate only if it cannot keep up.
    let mut ticks = interval_at(first, period);
    let value = Bytes::from_static(&[0; VALUE_BYTES]);
    for number in 0.. {
        ticks.tick().await;
        let start = Instant::now();
        if start >= first + DURATION {
            break;
        }
        let key = Bytes::from(format!("{name}{number:0KEY_BYTES$}"));
        let put = PutRequest { key, value: value.clone(), ..PutRequest::default() };
        match member.call_once("put", async |member| member.kv().put(put.clone()).await).await {
            Ok(_) => results.seconds.push(start.elapsed().as_secs_f64()),
            Err(failure) => *results.errors.entry(failure.to_string()).or_default() += 1,
        }
    }
    results
}

async fn show_progress() {
    let mut ticks = tokio::time::interval(Duration::from_secs(1));
    for seconds in 0..=DURATION.as_secs() {
        ticks.tick().await;
        if io::stderr().is_terminal() {
            // Progress is worth no error.
            let _ = write!(io::stderr(), "\r{seconds} s of {} s\r", DURATION.as_secs());
        }
    }
}

impl Results {
    /// Returns the report, and whether the cluster passed.
    fn verdict(&self, writes_per_second: f64) -> (String, bool) {
        let count = self.seconds.len() as f64;
        let rate = count / DURATION.as_secs_f64();
        let mean = self.seconds.iter().sum::<f64>() / count;
        let variance =
            self.seconds.iter().map(|seconds| (seconds - mean).powi(2)).sum::<f64>() / count;
        let (deviation, slowest) =
            (variance.sqrt(), self.seconds.iter().copied().fold(0.0, f64::max));
        let mut text = String::new();
        let mut is_passed = self.errors.is_empty();
        // Writing to a string cannot fail.
        if !is_passed {
            let _ = writeln!(text, "FAIL: too many errors");
        }
        for (error, count) in &self.errors {
            let _ = writeln!(text, "FAIL: ERROR({error}) -> {count}");
        }
        let mut check = |is_good: bool, good: String, bad: String| {
            let _ = writeln!(text, "{}", if is_good { good } else { bad });
            is_passed &= is_good;
        };
        let writes = rate as u64 + 1;
        check(
            rate / writes_per_second > RATE_MIN,
            format!("PASS: Throughput is {writes} writes/s"),
            format!("FAIL: Throughput too low: {writes} writes/s"),
        );
        check(
            slowest <= SLOWEST_SECONDS_MAX,
            format!("PASS: Slowest request took {slowest:.6}s"),
            format!("Slowest request took too long: {slowest:.6}s"),
        );
        check(
            deviation <= DEVIATION_SECONDS_MAX,
            format!("PASS: Stddev is {deviation:.6}s"),
            format!("Stddev too high: {deviation:.6}s"),
        );
        text.push_str(if is_passed { "PASS\n" } else { "FAIL\n" });
        (text, is_passed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_writes_fail() {
        let steady = Results { seconds: vec![0.01; 9_000], errors: BTreeMap::new() };
        let (text, is_passed) = steady.verdict(150.0);
        assert!(is_passed, "{text}");
        assert!(text.starts_with("PASS: Throughput is 151 writes/s\n"), "{text}");
        let (text, is_passed) = steady.verdict(1_000.0);
        assert!(!is_passed && text.contains("Throughput too low"), "{text}");
        let mut slow = steady;
        slow.seconds[7] = 0.7;
        let (text, is_passed) = slow.verdict(150.0);
        assert!(!is_passed && text.contains("took too long: 0.700000s"), "{text}");
    }
}
