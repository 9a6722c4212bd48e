//! Runs a seed in a child process, so that an abort, a stack overflow or a hang fails only that seed.

use std::io;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use crate::runner::{Failure, SeedReport};

/// Runs `command`, which prints a [`SeedReport`] as JSON. Any other end, or none `within` the time, is a failure.
pub fn report_of(command: &mut Command, within: Duration) -> SeedReport {
    read_report(command, within).unwrap_or_else(|error| {
        let failure = Failure { invariant: None, text: error.to_string(), trace: String::new() };
        SeedReport { failure: Some(failure), ..SeedReport::default() }
    })
}

fn read_report(command: &mut Command, within: Duration) -> anyhow::Result<SeedReport> {
    let mut child = command.stdout(Stdio::piped()).spawn()?;
    let stdout = child.stdout.take().expect("the output is a pipe");
    let (sender, output) = mpsc::channel();
    thread::spawn(move || sender.send(io::read_to_string(stdout)));
    let Ok(output) = output.recv_timeout(within) else {
        child.kill()?;
        child.wait()?;
        anyhow::bail!("the process hangs: it has not ended within {within:?}");
    };
    let status = child.wait()?;
    anyhow::ensure!(status.success(), "the process has crashed: {status}");
    serde_json::from_str(&output?)
        .map_err(|error| anyhow::anyhow!("the process has ended without a report: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crash_hang_and_early_end_are_failures() {
        let patient = Duration::from_secs(60);
        for (script, within, text) in [
            ("kill -KILL $$", patient, "has crashed"),
            ("exit 0", patient, "without a report"),
            ("exec sleep 60", Duration::from_millis(10), "hangs"),
        ] {
            let report = report_of(Command::new("sh").args(["-c", script]), within);
            assert!(report.failure.unwrap().text.contains(text), "{script}");
        }
    }
}
