//! The command `soak`: does the memory of a member stay flat with many watchers?
//!
//! ```text
//! 99 connections, one stream each, 100 watchers of one prefix each    read all events
//! 5 connections, 10 streams each, one watcher of all keys each        read nothing after `created`
//! 50 connections, one stream each, one watcher of 160 MiB of history  read nothing after `created`
//! 8 writers at a fixed rate, and a compaction every ten seconds
//! ```
//!
//! Only memory without a file behind it counts. It is flat if its mean in the last quarter of the time is at most 5 %
//! above that of the second quarter; in the first quarter the member fills its caches.

use std::cell::Cell;
use std::path::PathBuf;
use std::process::ExitCode;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Parser;
use quorate_harness::load::{WatchStream, connect};
use quorate_harness::process::{Program, Server, locate};
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::{CompactionRequest, PutRequest};
use tokio::task::LocalSet;
use tokio::time::MissedTickBehavior;
use tonic::transport::Channel;

const PREFIXES: usize = 99;
const WATCHERS_PER_PREFIX: usize = 100;
const SILENT_CONNECTIONS: usize = 5;
const SILENT_PER_CONNECTION: usize = 10;
/// The clients that ask for history and do not read it. Each has its own connection, because on a shared one the
/// first stream would take the whole flow-control window.
const STALLED_CONNECTIONS: usize = 50;
const HISTORY_PUTS: u64 = 20_000;
const HISTORY_KEYS: u64 = 100;
const HISTORY_VALUE_BYTES: usize = 8 << 10;
const STALLED_SAMPLES: u64 = 4;
/// How much memory the stalled clients may cost: 16 MiB of history, a buffer of 128 KiB for each client, and the cache
/// of the store.
const STALLED_MIB_MAX: f64 = 48.0;
const KEYS: u64 = 9_900;
const VALUE_BYTES: usize = 256;
const WRITERS: u64 = 8;
const COMPACTION_INTERVAL: Duration = Duration::from_secs(10);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
const MIB: f64 = 1024.0 * 1024.0;
/// The most growth from the second quarter of the time to the last.
const GROWTH_MAX: f64 = 1.05;

const EXIT_CODES: &str = "\
The exit code is 0 if memory stays flat: its mean in the last quarter of the time is at most 5 % above
that of the second quarter.";

/// Starts a member, opens 10,000 watchers, writes for some minutes, and checks that the member's memory stays flat.
///
/// 100 of the watchers never read their events. The memory is printed once a minute.
#[derive(Debug, Parser)]
#[command(after_help = EXIT_CODES)]
struct Options {
    /// Measure this etcd instead of Quorate
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
    /// The quorate binary [default: the one in the folder of this command]
    #[arg(long, value_name = "PATH")]
    quorate: Option<PathBuf>,
    /// How long to write
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    minutes: u64,
    /// Puts per second
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    rate: u64,
}

#[derive(Default)]
struct Counts {
    puts: Cell<u64>,
    events: Cell<u64>,
    revision: Cell<i64>,
}

fn main() -> anyhow::Result<ExitCode> {
    let options = Options::parse();
    let program = match options.etcd {
        Some(etcd) => Program::etcd(etcd),
        None => Program::quorate(locate::quorate(options.quorate.as_deref())?),
    };
    let mut server = Server::start(&program)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let work = soak(&mut server, options.minutes, options.rate);
    let anonymous_mib = LocalSet::new().block_on(&runtime, work)?;
    let (second, last) = quarters(&anonymous_mib);
    let is_flat = last <= second * GROWTH_MAX;
    println!(
        "second quarter {second:.1} MiB, last quarter {last:.1} MiB: memory {}",
        if is_flat { "stays flat" } else { "grows" }
    );
    Ok(if is_flat { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns the means of the second and the last quarter.
fn quarters(samples: &[f64]) -> (f64, f64) {
    let quarter = samples.len() / 4;
    let mean = |part: &[f64]| part.iter().sum::<f64>() / part.len() as f64;
    (mean(&samples[quarter..quarter * 2]), mean(&samples[samples.len() - quarter..]))
}

/// Runs the load. Returns the memory in MiB, with one sample per second.
async fn soak(server: &mut Server, minutes: u64, rate: u64) -> anyhow::Result<Vec<f64>> {
    let counts = Rc::new(Counts::default());
    let _stalled = stall_in_history(server).await?;
    let mut tasks = Vec::new();
    for prefix in 0..PREFIXES {
        let channel = connect(&server.url()).await?;
        let range = (format!("{prefix:02}/").into(), format!("{prefix:02}0").into());
        let stream = WatchStream::open(channel, range, WATCHERS_PER_PREFIX).await?;
        tasks.push(tokio::task::spawn_local(read(stream, counts.clone())));
    }
    let mut silent = Vec::new();
    for _ in 0..SILENT_CONNECTIONS {
        let channel = connect(&server.url()).await?;
        for _ in 0..SILENT_PER_CONNECTION {
            silent.push(WatchStream::open(channel.clone(), all_keys(), 1).await?);
        }
    }
    let channel = connect(&server.url()).await?;
    for first in 0..WRITERS {
        tasks.push(tokio::task::spawn_local(write(channel.clone(), first, rate, counts.clone())));
    }
    tasks.push(tokio::task::spawn_local(compact(channel, counts.clone())));

    println!("minute       puts     events sent   anonymous   resident");
    let begin = Instant::now();
    let mut samples = Vec::new();
    for second in 1..=minutes * 60 {
        tokio::time::sleep_until((begin + SAMPLE_INTERVAL * u32::try_from(second)?).into()).await;
        server.check_running()?;
        let usage = server.usage()?;
        samples.push(usage.anonymous_bytes as f64 / MIB);
        if second.is_multiple_of(60) {
            println!(
                "{:>6} {:>10} {:>15} {:>7.1} MiB {:>6.1} MiB",
                second / 60,
                counts.puts.get(),
                counts.events.get(),
                usage.anonymous_bytes as f64 / MIB,
                usage.resident_bytes as f64 / MIB,
            );
        }
        // These tasks have no end, so a finished one has failed.
        if let Some(task) = tasks.iter_mut().find(|task| task.is_finished()) {
            task.await??;
            anyhow::bail!("a reader or writer has stopped");
        }
    }
    Ok(samples)
}

fn all_keys() -> (Bytes, Bytes) {
    (Bytes::from_static(b"\0"), Bytes::from_static(b"\0"))
}

/// Writes history, and opens streams that ask for all of it but do not read.
async fn stall_in_history(server: &mut Server) -> anyhow::Result<Vec<WatchStream>> {
    let channel = connect(&server.url()).await?;
    let mut writers = Vec::new();
    for first in 0..WRITERS {
        let mut kv = KvClient::new(channel.clone());
        let value = Bytes::from(vec![b'h'; HISTORY_VALUE_BYTES]);
        writers.push(tokio::task::spawn_local(async move {
            for number in (first..HISTORY_PUTS).step_by(usize::try_from(WRITERS)?) {
                let key = format!("history/{:03}", number % HISTORY_KEYS).into();
                kv.put(PutRequest { key, value: value.clone(), ..Default::default() }).await?;
            }
            anyhow::Ok(())
        }));
    }
    for writer in writers {
        writer.await??;
    }
    // The first stream fills the cache of the store, before the measurement.
    let mut stalled =
        vec![WatchStream::open_from(connect(&server.url()).await?, all_keys(), 1, 1).await?];
    let before = peak_mib(server).await?;
    for _ in 1..STALLED_CONNECTIONS {
        let channel = connect(&server.url()).await?;
        stalled.push(WatchStream::open_from(channel, all_keys(), 1, 1).await?);
    }
    let growth = peak_mib(server).await? - before;
    println!(
        "{STALLED_CONNECTIONS} clients that do not read their history cost {growth:.1} MiB, \
         in addition to {before:.1} MiB"
    );
    anyhow::ensure!(growth <= STALLED_MIB_MAX, "they may cost at most {STALLED_MIB_MAX} MiB");
    Ok(stalled)
}

/// Returns the largest of some samples, in MiB.
async fn peak_mib(server: &mut Server) -> anyhow::Result<f64> {
    let mut interval = tokio::time::interval(SAMPLE_INTERVAL);
    let mut peak = 0.0f64;
    for _ in 0..STALLED_SAMPLES {
        interval.tick().await;
        peak = peak.max(server.usage()?.anonymous_bytes as f64 / MIB);
    }
    Ok(peak)
}

async fn read(mut stream: WatchStream, counts: Rc<Counts>) -> anyhow::Result<()> {
    loop {
        let events = stream.next().await?;
        counts.events.set(counts.events.get() + events);
    }
}

async fn write(channel: Channel, first: u64, rate: u64, counts: Rc<Counts>) -> anyhow::Result<()> {
    let mut kv = KvClient::new(channel);
    let mut ticks = tokio::time::interval(
        Duration::from_secs(1) * u32::try_from(WRITERS)? / u32::try_from(rate)?,
    );
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let value = Bytes::from(vec![b'v'; VALUE_BYTES]);
    let mut number = first;
    loop {
        ticks.tick().await;
        let key = number % KEYS;
        let key = format!("{:02}/{key:06}", key % PREFIXES as u64).into();
        let reply = kv.put(PutRequest { key, value: value.clone(), ..Default::default() }).await?;
        let revision = reply.into_inner().header.map_or(0, |header| header.revision);
        counts.revision.set(counts.revision.get().max(revision));
        counts.puts.set(counts.puts.get() + 1);
        number += WRITERS;
    }
}

/// Compacts everything but the history of the last interval.
async fn compact(channel: Channel, counts: Rc<Counts>) -> anyhow::Result<()> {
    let mut kv = KvClient::new(channel);
    loop {
        let revision = counts.revision.get();
        tokio::time::sleep(COMPACTION_INTERVAL).await;
        if revision > 0 {
            kv.compact(CompactionRequest { revision, physical: false }).await?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quarters_are_second_and_last() {
        assert_eq!(quarters(&[9.0, 1.0, 5.0, 2.0]), (1.0, 2.0));
        assert_eq!(quarters(&[0.0, 0.0, 1.0, 3.0, 9.0, 9.0, 4.0, 6.0]), (2.0, 5.0));
    }
}
