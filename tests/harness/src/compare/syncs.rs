//! Counts the calls of `fdatasync` and `fsync` with `strace`, to show that both servers sync every write.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::bail;

use super::large::seconds_of;
use super::sample::{KEY_BYTES, VALUE_BYTES, run_on, value};
use crate::load::{Keys, Plan, Work};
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
    Ok(Some(read_summary(&summary)?))
}

/// Runs the program and the arguments of `command`, and returns how often it synced. Returns `None` without `strace`.
pub fn of_command(command: &Command) -> anyhow::Result<Option<u64>> {
    let folder = tempfile::tempdir()?;
    let summary = folder.path().join("summary");
    let Some(wrapper) = counting(&summary) else { return Ok(None) };
    let mut counted = Command::new(&wrapper[0]);
    seconds_of(counted.args(&wrapper[1..]).arg(command.get_program()).args(command.get_args()))?;
    Ok(Some(read_summary(&summary)?))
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

/// Waits for the summary, which strace writes after the end of the server.
fn read_summary(path: &Path) -> anyhow::Result<u64> {
    let deadline = Instant::now() + SUMMARY_DEADLINE;
    loop {
        let text = std::fs::read_to_string(path).unwrap_or_default();
        if let Some(calls) = calls(&text) {
            return Ok(calls);
        }
        if Instant::now() > deadline {
            bail!("strace wrote no summary: {text:?}");
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Returns the sum of the column `calls` for both kinds of syncs, once the summary is complete.
fn calls(summary: &str) -> Option<u64> {
    summary.lines().find(|line| line.trim_end().ends_with("total"))?;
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
        assert_eq!(calls(summary), Some(1101));
        assert_eq!(calls("% time"), None);
    }
}
