//! Memory, start and counts of a member with a million keys.
//!
//! Loading takes most of the time. So the next member is loaded while the previous one is idle for a minute, after
//! which its memory is read.

use std::thread::JoinHandle;
use std::time::Instant;

use anyhow::{anyhow, bail};
use bytes::Bytes;
use quorate_harness::load::{Keys, PacedWriters, Session};
use quorate_harness::process::usage::Usage;
use quorate_harness::process::{Program, START_DEADLINE, Server};
use quorate_proto::etcdserverpb::RangeRequest;

use super::sample::{KEY_BYTES, Sample, Scale, VALUE_BYTES, load, value, wait_for_key};
use super::statistics::Spread;

const MIB: f64 = 1024.0 * 1024.0;
const FULL_RANGES: usize = 5;
const COUNTS: usize = 21;
/// The age of the older revision at which keys are counted.
const REVISIONS_BACK: i64 = 10_000;
const WRITES_PER_SECOND: u32 = 1_000;

struct Member {
    server: Server,
    idle: Option<IdleMemory>,
    sample: Sample,
}

/// Reads the anonymous memory of a process in MiB after some idle time.
struct IdleMemory(JoinHandle<anyhow::Result<f64>>);

/// Takes one sample of each program.
pub fn samples(programs: &[Program], scale: &Scale) -> anyhow::Result<Vec<Sample>> {
    let keys = Keys::new(scale.keys, KEY_BYTES);
    let mut members = Vec::new();
    for program in programs {
        let mut server = Server::start(program)?;
        let outcome = load(&mut server, &keys, VALUE_BYTES)?;
        let sample = Sample::from([("load_rate", outcome.rate())]);
        let idle = Some(IdleMemory::begin(&server, scale));
        members.push(Member { server, idle, sample });
    }
    for member in &mut members {
        member.read_idle_memory("loaded")?;
    }
    for member in &mut members {
        member.count_keys(&keys)?;
        member.kill_and_start(&keys)?;
        member.idle = Some(IdleMemory::begin(&member.server, scale));
    }
    let mut samples = Vec::new();
    for mut member in members {
        member.read_idle_memory("restarted")?;
        member.read_all(&keys)?;
        samples.push(member.sample);
    }
    Ok(samples)
}

impl IdleMemory {
    fn begin(server: &Server, scale: &Scale) -> Self {
        let (pid, idle) = (server.pid(), scale.idle);
        Self(std::thread::spawn(move || {
            std::thread::sleep(idle);
            Ok(Usage::of(pid)?.anonymous_bytes as f64 / MIB)
        }))
    }
}

fn all_keys() -> RangeRequest {
    let everything = Bytes::from_static(b"\0");
    RangeRequest { key: everything.clone(), range_end: everything, ..Default::default() }
}

impl Member {
    /// Waits for the end of the idle time, and stores the memory under this name.
    fn read_idle_memory(&mut self, figure: &'static str) -> anyhow::Result<()> {
        let Some(IdleMemory(reader)) = self.idle.take() else { bail!("the member is not idle") };
        let read = reader.join().map_err(|_| anyhow!("the reader of the memory panicked"))?;
        let anonymous_mib =
            read.map_err(|error| self.server.check_running().err().unwrap_or(error))?;
        self.sample.insert(figure, anonymous_mib);
        Ok(())
    }

    /// Measures counts. The writers only overwrite keys, and 10,000 overwrites come first. So the count is the same now
    /// and at the older revision.
    fn count_keys(&mut self, keys: &Keys) -> anyhow::Result<()> {
        let overwritten = Keys::new(keys.count().min(10_000), KEY_BYTES);
        load(&mut self.server, &overwritten, VALUE_BYTES)?;
        let url = self.server.url();
        let mut session = Session::open(&url)?;
        let writers = PacedWriters::start(&url, overwritten, value(VALUE_BYTES), WRITES_PER_SECOND);
        let one = RangeRequest { key: keys.at(1), ..Default::default() };
        let count = RangeRequest { count_only: true, ..all_keys() };
        self.sample.insert("get_us", p50_us(&mut session, |_| one.clone(), 1)?);
        let all = i64::try_from(keys.count())?;
        self.sample.insert("count_now", p50_us(&mut session, |_| count.clone(), all)?);
        let past = |current: i64| RangeRequest {
            revision: (current - REVISIONS_BACK).max(all + 1),
            ..count.clone()
        };
        self.sample.insert("count_past", p50_us(&mut session, past, all)?);
        writers.stop()?;
        Ok(())
    }

    /// Measures the time from the start of the process to the first reply. The page cache is warm.
    fn kill_and_start(&mut self, keys: &Keys) -> anyhow::Result<()> {
        self.server.kill()?;
        let start = Instant::now();
        self.server.respawn()?;
        let request = RangeRequest { key: keys.at(keys.count() - 1), ..Default::default() };
        wait_for_key(&mut self.server, &request, START_DEADLINE)?;
        self.sample.insert("start", start.elapsed().as_secs_f64());
        Ok(())
    }

    /// Measures the third memory figure.
    fn read_all(&mut self, keys: &Keys) -> anyhow::Result<()> {
        let mut session = Session::open(&self.server.url())?;
        for _ in 0..FULL_RANGES {
            let (reply, _) = session.range(all_keys())?;
            if reply.kvs.len() as u64 != keys.count() {
                bail!("a full range returned {} keys of {}", reply.kvs.len(), keys.count());
            }
        }
        let anonymous_bytes = self.server.usage()?.anonymous_bytes;
        self.sample.insert("ranged", anonymous_bytes as f64 / MIB);
        Ok(())
    }
}

/// Returns the median latency of a request in microseconds. `request` gets the current revision.
fn p50_us(
    session: &mut Session,
    request: impl Fn(i64) -> RangeRequest,
    count: i64,
) -> anyhow::Result<f64> {
    let mut latencies_us = Vec::new();
    for _ in 0..COUNTS {
        let request = request(session.revision()?);
        let (reply, latency) = session.range(request)?;
        if reply.count != count {
            bail!("a count of {} instead of {count}", reply.count);
        }
        latencies_us.push(latency.as_secs_f64() * 1e6);
    }
    Ok(Spread::of(&latencies_us).map_or(f64::NAN, |spread| spread.median))
}
