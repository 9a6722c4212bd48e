//! Continuous backups: the cost of `snapshot follow` under a steady load, and the time to replay its archive.
//!
//! etcd has no archiver. Its figure for the replay is the time to take the same revisions as puts, as an incremental
//! backup tool would send them at best. The other targets are no ratios to etcd, so they are notes of the report.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::ensure;
use bytes::Bytes;
use quorate_harness::load::{Keys, Outcome, Plan, Session, Work, run_open};
use quorate_harness::process::archiver::Archiver;
use quorate_harness::process::usage::{Usage, peak_resident_bytes};
use quorate_harness::process::{Kind, Program, Server, run_to_end};
use quorate_proto::etcdserverpb::RangeRequest;

use super::sample::{KEY_BYTES, Sample, Scale, run_on, settle};

const MIB: f64 = 1024.0 * 1024.0;
const VALUE_BYTES: usize = 1024;
/// A value repeats only after 16 MiB, beyond the window of a compressor.
const VALUES: usize = 16 << 10;
const PUTS_PER_SECOND: u32 = 2000;
/// The puts of one minute. The same number runs without the archiver, half before and half after.
const STEADY_PUTS: u64 = 120_000;
const LAG_POLL: Duration = Duration::from_millis(250);
/// The longest time of one step.
const DEADLINE: Duration = Duration::from_secs(1200);

pub fn follow_and_replay(program: &Program, scale: &Scale) -> anyhow::Result<Sample> {
    let program = program.clone().with(&["--quota-backend-bytes=68719476736"]);
    // Random letters and digits shrink by a quarter at most.
    let mut random = fastrand::Rng::with_seed(0);
    let value = |_| (0..VALUE_BYTES).map(|_| random.alphanumeric() as u8).collect::<Bytes>();
    let values: Arc<[Bytes]> = (0..VALUES).map(value).collect();
    let keys = Keys::new(scale.keys, KEY_BYTES);
    let mut sample = steady(&program, &puts(&keys, &values), STEADY_PUTS / scale.divisor)?;
    sample.extend(replay(&program, &keys, &values)?);
    Ok(sample)
}

fn puts(keys: &Keys, values: &Arc<[Bytes]>) -> Work {
    Work::PutEach { keys: keys.clone(), values: Arc::clone(values) }
}

/// Measures the latency of puts without the archiver, with it, and without it again.
fn steady(program: &Program, work: &Work, puts: u64) -> anyhow::Result<Sample> {
    let mut server = Server::start(program)?;
    let mut alone = run_open(&server.url(), work, puts / 2, PUTS_PER_SECOND)?;
    let mut sample = Sample::new();
    if program.kind == Kind::Quorate {
        sample = followed(program, &mut server, work, puts)?;
    }
    settle(&mut server)?;
    alone.latencies += run_open(&server.url(), work, puts / 2, PUTS_PER_SECOND)?.latencies;
    sample.insert("steady_p99_us", alone.latency_us(0.99));
    Ok(sample)
}

fn followed(
    program: &Program,
    server: &mut Server,
    work: &Work,
    puts: u64,
) -> anyhow::Result<Sample> {
    let url = server.url();
    let mut archiver = Archiver::spawn(&program.path, std::slice::from_ref(&url), &[])?;
    let first = archiver.wait_archived(Session::open(&url)?.revision()?, DEADLINE)?;
    settle(server)?;
    let before = Usage::of(archiver.pid())?.cpu;
    let (outcome, lag) = std::thread::scope(|scope| -> anyhow::Result<(Outcome, f64)> {
        let (start, mut lag_max) = (Instant::now(), 0_f64);
        let load = scope.spawn(|| run_open(&url, work, puts, PUTS_PER_SECOND));
        let mut lacks_puts = || -> anyhow::Result<bool> {
            std::thread::sleep(LAG_POLL);
            let status = archiver.status()?;
            ensure!(start.elapsed() < DEADLINE, "the archive lacks puts: {status:?}");
            // Each put is one revision, so the schedule gives the age of the oldest put that the archive lacks.
            let archived = u64::try_from(status.revision() - first)?;
            let age = start.elapsed().as_secs_f64() - archived as f64 / f64::from(PUTS_PER_SECOND);
            lag_max = lag_max.max(age).max(status.lag_seconds.unwrap_or(0.0));
            Ok(archived < puts)
        };
        while !load.is_finished() && lacks_puts()? {}
        let outcome = load.join().expect("the load does not panic")?;
        while lacks_puts()? {}
        Ok((outcome, lag_max))
    })?;
    let cpu = Usage::of(archiver.pid())?.cpu.saturating_sub(before);
    let peak_bytes = peak_resident_bytes(archiver.pid())?;
    archiver.terminate()?;
    Ok(Sample::from([
        ("archive_lag_s", lag),
        ("archiver_peak_mib", peak_bytes as f64 / MIB),
        ("archiver_cpu_us", cpu.as_secs_f64() * 1e6 / puts as f64),
        ("followed_p99_us", outcome.latency_us(0.99)),
    ]))
}

/// Measures the puts on etcd. On Quorate, it archives the puts after an empty base, and measures the restore.
fn replay(program: &Program, keys: &Keys, values: &Arc<[Bytes]>) -> anyhow::Result<Sample> {
    let mut server = Server::start(program)?;
    if program.kind == Kind::Etcd {
        return Ok(Sample::from([("replay", fill(&mut server, keys, values)?.as_secs_f64())]));
    }
    let mut archiver = Archiver::spawn(&program.path, &[server.url()], &[])?;
    let first = archiver.wait_archived(1, DEADLINE)?;
    fill(&mut server, keys, values)?;
    let last = archiver.wait_archived(first + keys.count().cast_signed(), DEADLINE)?;
    let ranges = archiver.status()?.ranges;
    ensure!(ranges.len() == 1, "a later base would shorten the replay: {ranges:?}");
    let peak_bytes = peak_resident_bytes(archiver.pid())?;
    archiver.terminate()?;
    drop(server);

    let (start, mut restored) = (Instant::now(), Duration::ZERO);
    let server = Server::start_on(program, |data_dir, ports| {
        let ended = run_to_end(&mut archiver.restore(data_dir, ports), DEADLINE)?;
        restored = start.elapsed();
        ensure!(ended.code == Some(0), "the restore failed: {ended:?}");
        Ok(())
    })?;
    let ready = start.elapsed();
    let (key, range_end) = (Bytes::from_static(b"\0"), Bytes::from_static(b"\0"));
    let count = RangeRequest { key, range_end, count_only: true, ..Default::default() };
    let (reply, _) = Session::open(&server.url())?.range(count)?;
    let found = (reply.count, reply.header.unwrap_or_default().revision);
    ensure!(found == (keys.count().cast_signed(), last), "restored keys and revision: {found:?}");
    Ok(Sample::from([
        ("replay", restored.as_secs_f64()),
        ("replay_and_start_s", ready.as_secs_f64()),
        ("archiver_full_rate_peak_mib", peak_bytes as f64 / MIB),
    ]))
}

/// Puts every key once from 256 clients, and returns the time.
fn fill(server: &mut Server, keys: &Keys, values: &Arc<[Bytes]>) -> anyhow::Result<Duration> {
    let urls = [server.url()];
    // In parts, because each plan has a deadline.
    let parts = (0..keys.count().div_ceil(Scale::WHOLE.keys)).map(|part| {
        let keys = keys.part(part * Scale::WHOLE.keys, Scale::WHOLE.keys);
        let (operations, work) = (keys.count(), puts(&keys, values));
        let plan = Plan { urls: &urls, clients: 256, connections: 8, operations, work };
        Ok(run_on(server, &plan)?.elapsed)
    });
    parts.sum()
}
