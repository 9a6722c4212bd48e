//! Counts the calls of `fdatasync` and `fsync` with `strace`, to show that both servers sync every write.

use quorate_harness::load::{Keys, Plan, Work};
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::strace::{counting_syncs, read_summaries};
use quorate_harness::process::{Program, Server};

use super::sample::{KEY_BYTES, VALUE_BYTES, run_on, value};

/// Clients and puts. A server has to sync at least once for each put of one client. Many clients share syncs.
pub const LOADS: [(usize, u64); 2] = [(1, 1_000), (256, 20_000)];

/// Starts a server, sends puts, kills the server, and returns how often it synced. Returns `None` without `strace`.
pub fn count(program: &Program, clients: usize, puts: u64) -> anyhow::Result<Option<u64>> {
    let folder = tempfile::tempdir()?;
    let summary = folder.path().join("summary");
    let Some(wrapper) = counting_syncs(&summary) else { return Ok(None) };
    let mut server = Server::start(&program.clone().wrapped(wrapper))?;
    let urls = &[server.url()];
    let work = Work::Put { keys: Keys::new(10_000, KEY_BYTES), value: value(VALUE_BYTES) };
    let connections = clients.min(8);
    run_on(&mut server, &Plan { urls, clients, connections, operations: puts, work })?;
    server.kill()?;
    Ok(Some(read_summaries(&summary, 1)?))
}

/// Starts a cluster, runs `load`, and returns how often all members synced. Returns `None` without `strace`.
pub fn of_cluster(
    program: &Program,
    members: usize,
    load: impl FnOnce(&Cluster) -> anyhow::Result<()>,
) -> anyhow::Result<Option<u64>> {
    let summaries = tempfile::NamedTempFile::new()?;
    let Some(mut wrapper) = counting_syncs(summaries.path()) else { return Ok(None) };
    // Each member appends its summary.
    wrapper.push("-A".to_owned());
    let mut cluster = Cluster::start_direct(&program.clone().wrapped(wrapper), members)?;
    load(&cluster)?;
    cluster.check_running()?;
    let mut total = 0;
    for member in 0..members {
        cluster.kill(member)?;
        total = read_summaries(summaries.path(), member + 1)?;
    }
    Ok(Some(total))
}
