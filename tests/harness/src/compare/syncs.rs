//! Counts the calls of `fdatasync` and `fsync` with `strace`, to show that both servers sync every write.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::bail;

use super::large::seconds_of;
use super::sample::{KEY_BYTES, VALUE_BYTES, run_on, value};
use crate::load::{Keys, Plan, Work};
use crate::process::cluster::Cluster;
use crate::process::{Program, Server, locate};

/// Clients and puts. A server has to sync at least once for each put of one client. Many clients share syncs.
pub const LOADS: [(usize, u64); 2] = [(1, 1_000), (256, 20_000)];

const SUMMARY_DEADLINE: Duration = Duration::from_secs(10);

/// Starts a server, sends puts, kills the server, and returns how often it synced. Returns `None` without `strace`.
pub fn count(program: &Program, clients: usize, puts: u64) -> anyhow::Result<Option<u64>> {
    let folder = tempfile::tempdir()?;
    let summary = folder.path().join("summary");
    let Some(wrapper) = counting(&summary) else { return Ok(None) };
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
    let Some(mut wrapper) = counting(summaries.path()) else { return Ok(None) };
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

/// Runs the program and the arguments of `command`, and returns how often it synced. Returns `None` without `strace`.
pub fn of_command(command: &Command) -> anyhow::Result<Option<u64>> {
    let folder = tempfile::tempdir()?;
    let summary = folder.path().join("summary");
    let Some(wrapper) = counting(&summary) else { return Ok(None) };
    let mut counted = Command::new(&wrapper[0]);
    seconds_of(counted.args(&wrapper[1..]).arg(command.get_program()).args(command.get_args()))?;
    Ok(Some(read_summaries(&summary, 1)?))
}

/// Returns the words that run a command under `strace`, which stops the command only at its syncs.
fn counting(summary: &Path) -> Option<Vec<String>> {
    let strace = locate::on_path("strace")?.display().to_string();
    // strace stops a new thread at every system call until the first traced one. Threads of Rust and Go begin with
    // `sigaltstack`. With -D the command keeps its process id.
    let trace = "trace=fdatasync,fsync,sigaltstack";
    let summary = summary.display().to_string();
    let words = [&*strace, "-D", "-f", "--seccomp-bpf", "-c", "-e", trace, "-o", &summary];
    Some(words.map(str::to_owned).into())
}

/// Waits for `count` summaries. strace writes one after the end of each server.
fn read_summaries(path: &Path, count: usize) -> anyhow::Result<u64> {
    let deadline = Instant::now() + SUMMARY_DEADLINE;
    loop {
        let text = std::fs::read_to_string(path).unwrap_or_default();
        if let Some(calls) = calls(&text, count) {
            return Ok(calls);
        }
        if Instant::now() > deadline {
            bail!("strace wrote no summary: {text:?}");
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Returns the sum of the column `calls` for both kinds of syncs, once `count` summaries are complete.
fn calls(summary: &str, count: usize) -> Option<u64> {
    summary.lines().filter(|line| line.trim_end().ends_with("total")).nth(count - 1)?;
    let syncs = summary.lines().filter(|line| line.trim_end().ends_with("sync"));
    syncs.map(|line| line.split_ascii_whitespace().nth(3)?.parse::<u64>().ok()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_syncs_are_counted() {
        let summary = "% time     seconds  usecs/call     calls    errors syscall\n\
                       ------ ----------- ----------- --------- --------- ----------\n\
                       100.00    0.011859          10      1100           fdatasync\n\
                       \x20 0.00    0.000000           0         9           sigaltstack\n\
                       \x20 0.00    0.000000           0         1           fsync\n\
                       ------ ----------- ----------- --------- --------- ----------\n\
                       100.00    0.011859          10      1110           total\n";
        assert_eq!(calls(summary, 1), Some(1101));
        assert_eq!(calls("% time", 1), None);
        assert_eq!(calls(summary, 2), None);
        assert_eq!(calls(&summary.repeat(2), 2), Some(2202));
    }
}
