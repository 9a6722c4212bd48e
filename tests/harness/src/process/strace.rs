//! Runs servers and commands under `strace`, which counts, delays or fails their system calls.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};

use super::{locate, run_to_end};
use crate::wait::poll;

const SUMMARY_DEADLINE: Duration = Duration::from_secs(10);

/// Returns the words that run a command under `strace`, which stops the command only at `calls`.
///
/// The command keeps its process id. `calls` is a list such as `fdatasync,fsync`.
pub fn wrapper(calls: &str, output: &Path, options: &[&str]) -> anyhow::Result<Vec<String>> {
    let strace = locate::on_path("strace").context("there is no strace on the PATH; install it")?;
    let strace = strace.display().to_string();
    // strace stops a new thread at every system call until the first traced one. Threads of Rust and Go begin with
    // `sigaltstack`.
    let trace = format!("--trace={calls},sigaltstack");
    let output = format!("--output={}", output.display());
    let words = [&*strace, "-D", "-f", "--seccomp-bpf", &trace, &output];
    Ok(words.iter().chain(options).map(|word| (*word).to_owned()).collect())
}

/// Returns a wrapper that writes a count of the syncs to `summary`, or `None` without `strace`.
pub fn counting_syncs(summary: &Path) -> Option<Vec<String>> {
    wrapper("fdatasync,fsync", summary, &["-c"]).ok()
}

/// Runs the program and the arguments of `command`, and returns how often it synced. Returns `None` without `strace`.
pub fn syncs_of(command: &Command, within: Duration) -> anyhow::Result<Option<u64>> {
    let folder = tempfile::tempdir()?;
    let summary = folder.path().join("summary");
    let Some(wrapper) = counting_syncs(&summary) else { return Ok(None) };
    let mut counted = Command::new(&wrapper[0]);
    counted.args(&wrapper[1..]).arg(command.get_program()).args(command.get_args());
    let ended = run_to_end(&mut counted, within)?;
    ensure!(ended.code == Some(0), "{command:?} failed: {ended:?}");
    Ok(Some(read_summaries(&summary, 1)?))
}

/// Waits for `count` summaries, and returns the number of syncs. strace writes one after the end of each server.
pub fn read_summaries(path: &Path, count: usize) -> anyhow::Result<u64> {
    let mut text = String::new();
    poll(SUMMARY_DEADLINE, Duration::from_millis(20), || {
        text = std::fs::read_to_string(path).unwrap_or_default();
        Ok(calls(&text, count).is_some())
    })?;
    calls(&text, count).with_context(|| format!("strace wrote no summary: {text:?}"))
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
