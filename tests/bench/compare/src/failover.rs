//! The pause of writes after the leader of a cluster ends.

use std::time::Duration;

use quorate_harness::load::RetryingWriters;
use quorate_harness::process::Program;
use quorate_harness::process::cluster::Cluster;

use super::sample::{Sample, Scale};

const KILLS: u64 = 10;
/// Most stops pause clients for milliseconds. One in eight pauses those of etcd for 0.4 s.
const STOPS: u64 = 20;
/// Clients write for this long before and after the end of the leader.
const LOAD: Duration = Duration::from_millis(250);

/// Ends the leader by SIGKILL and by SIGTERM. Returns the mean pause after a kill, and the longest one after a stop.
pub fn pauses(program: &Program, scale: &Scale) -> anyhow::Result<Sample> {
    let mut cluster = Cluster::start_direct(program, scale.members)?;
    let repetitions = |count: u64| (count / scale.divisor).max(1);
    let (mut killed, mut stopped) = (Duration::ZERO, Duration::ZERO);
    for _ in 0..repetitions(KILLS) {
        killed += pause(&mut cluster, Cluster::kill)?;
    }
    for _ in 0..repetitions(STOPS) {
        let stop = |cluster: &mut Cluster, leader| cluster.terminate(leader).map(drop);
        stopped = stopped.max(pause(&mut cluster, stop)?);
    }
    let killed = killed.as_secs_f64() / repetitions(KILLS) as f64;
    Ok(Sample::from([("killed_gap", killed), ("stopped_gap", stopped.as_secs_f64())]))
}

/// Ends the leader while clients write, and returns the longest time without an acknowledged write.
fn pause(
    cluster: &mut Cluster,
    end: impl FnOnce(&mut Cluster, usize) -> anyhow::Result<()>,
) -> anyhow::Result<Duration> {
    let leader = cluster.leader()?;
    let writers = RetryingWriters::with_pause(&cluster.urls(), Duration::ZERO)?;
    std::thread::sleep(LOAD);
    end(cluster, leader)?;
    cluster.leader_among(&cluster.others(leader))?;
    std::thread::sleep(LOAD);
    // Each client still waits for its last write, so the pause has ended.
    let written = writers.stop()?;
    cluster.restart(leader)?;
    Ok(written.longest_gap())
}
