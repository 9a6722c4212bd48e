//! The CPU time and the memory of a cluster that has a few keys and no clients.

use std::time::{Duration, Instant};

use quorate_harness::load::{Keys, Session};
use quorate_harness::process::Program;
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::usage::precise_cpu;

use super::sample::{KEY_BYTES, Sample, Scale, VALUE_BYTES, memory_per_member, settle, value};

const KEYS: u64 = 100;
const WINDOW: Duration = Duration::from_secs(30);

/// Measures the CPU time of all members during [`WINDOW`], and their memory at its end.
pub fn cluster(program: &Program, scale: &Scale) -> anyhow::Result<Sample> {
    let mut cluster = Cluster::start_direct(program, scale.members)?;
    put_keys(&cluster[0].url())?;
    settle(&mut cluster)?;

    let before = cpu(&mut cluster)?;
    let start = Instant::now();
    std::thread::sleep(WINDOW.div_f64(scale.divisor as f64));
    let used = cpu(&mut cluster)?.saturating_sub(before);
    let minutes = start.elapsed().as_secs_f64() / 60.0;

    cluster.check_running()?;
    let memory = memory_per_member(&mut cluster)?;
    Ok(Sample::from([
        ("idle_cpu", used.as_secs_f64() * 1000.0 / minutes),
        ("idle_anonymous", memory.anonymous_mib),
        ("idle_resident", memory.resident_mib),
    ]))
}

/// Puts the keys one by one, so that the members need no large buffers.
fn put_keys(url: &str) -> anyhow::Result<()> {
    let mut session = Session::open(url)?;
    let keys = Keys::new(KEYS, KEY_BYTES);
    for index in 0..KEYS {
        session.put(keys.at(index), value(VALUE_BYTES))?;
    }
    Ok(())
}

fn cpu(cluster: &mut Cluster) -> anyhow::Result<Duration> {
    cluster.as_mut().iter().map(|member| precise_cpu(member.pid())).sum()
}
