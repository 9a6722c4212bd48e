//! Runs etcd's `benchmark`, and reads its report.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use quorate_harness::process::{Program, locate, run_to_end};

use super::{Access, Served, read_keys, sample};
use crate::sample::{Sample, Scale};

const DEADLINE: Duration = Duration::from_secs(600);
/// Stands for a key that the store has.
const KEY: &str = "KEY";
const PUT: &str =
    "put --key-size=8 --key-space-size=100000 --sequential-keys --val-size=256 --total";
const RANGE: &str = "range KEY --consistency=l --total";

/// One load of the tool.
#[derive(Clone, Copy)]
pub(super) struct Benchmark {
    /// The subcommand with its flags. The last flag takes the number of requests.
    command: &'static str,
    requests: u64,
    clients: usize,
    connections: usize,
    is_for_leader: bool,
    access: Access,
}

impl Benchmark {
    pub(super) const PUT: Self = Self {
        command: PUT,
        requests: 50_000,
        clients: 1000,
        connections: 100,
        is_for_leader: false,
        access: Access::Write,
    };
    pub(super) const LEADER_PUT: Self = Self { is_for_leader: true, ..Self::PUT };
    pub(super) const RANGE: Self = Self { command: RANGE, access: Access::Read, ..Self::PUT };
    pub(super) const SERIALIZABLE: Self =
        Self { command: "range KEY --consistency=s --total", ..Self::RANGE };
    /// With the default percentage, a transaction of one key would only read.
    pub(super) const STM: Self = Self {
        command: "stm --keys=100000 --txn-wr-percent=100 --val-size=256 --total",
        requests: 25_000,
        clients: 256,
        connections: 32,
        ..Self::PUT
    };
    /// The tool opens a stream for each renewal. Renewals leave nothing to flush.
    pub(super) const KEEP_ALIVE: Self = Self {
        command: "lease-keepalive --total",
        requests: 40_000,
        access: Access::Read,
        ..Self::STM
    };
    pub(super) const LONE_PUT: Self =
        Self { requests: 5000, clients: 1, connections: 1, ..Self::LEADER_PUT };
    pub(super) const LONE_RANGE: Self =
        Self { command: RANGE, access: Access::Read, ..Self::LONE_PUT };
    pub(super) const RANGE_STREAM: Self = Self {
        command: "range k --prefix --stream --total",
        requests: 3000,
        clients: 16,
        connections: 4,
        ..Self::RANGE
    };
    /// One client puts a key, which 100 watchers follow. The report ends with the figures of their events.
    pub(super) const WATCH: Self = Self {
        command: "watch-latency --streams=10 --watchers-per-stream=10 --val-size=256 --put-rate=500 --put-total",
        requests: 2500,
        clients: 10,
        connections: 10,
        ..Self::PUT
    };

    pub(super) fn sample(self, program: &Program, scale: &Scale) -> anyhow::Result<Sample> {
        let tool = locate::required("benchmark")?;
        let key = String::from_utf8(read_keys().at(0).to_vec())?;
        let requests = self.requests / scale.divisor;
        sample(program, scale, self.access, requests, |urls| {
            let urls = if self.is_for_leader { &urls[..1] } else { urls };
            let mut command = Command::new(tool);
            command
                .args(["--precise", "--endpoints", &urls.join(",")])
                .arg(format!("--clients={}", self.clients))
                .arg(format!("--conns={}", self.connections))
                .args(self.command.split(' ').map(|word| word.replace(KEY, &key)))
                .arg(requests.to_string());
            let ended = run_to_end(&mut command, DEADLINE)?;
            ensure!(ended.code == Some(0), "{command:?} failed: {}", ended.text);
            read_report(&ended.text).with_context(|| format!("{command:?} gave no result"))
        })
    }
}

/// Returns the figures of the last summary in the tool's output.
fn read_report(output: &str) -> anyhow::Result<Served> {
    // The tool exits with 0 even if all its requests have failed.
    if let Some((_, errors)) = output.split_once("Error distribution:") {
        bail!("requests failed:{errors}");
    }
    let (_, summary) = output.rsplit_once("Summary:").context("the output has no summary")?;
    let figure = |label: &str| -> anyhow::Result<f64> {
        let rest = summary.lines().find_map(|line| line.trim_start().strip_prefix(label));
        let word = rest.and_then(|rest| rest.split_ascii_whitespace().next());
        Ok(word.with_context(|| format!("the summary lacks `{label}`:{summary}"))?.parse()?)
    };
    Ok(Served { per_second: figure("Requests/sec:")?, p99_ms: figure("99% in")? * 1000.0 })
}

#[cfg(test)]
mod tests {
    use super::*;

    const PUTS: &str =
        "Summary:\n  Requests/sec:\t233.5\n\n  95% in 0.25 secs.\n  99% in 0.5 secs.\n";
    const EVENTS: &str =
        "Summary:\n  Requests/sec:\t900\n\n  99% in 6.25e-02 secs.\n  99.9% in 1 secs.\n";

    #[test]
    fn last_summary_counts() {
        let served = read_report(&format!("Put summary:\n{PUTS}Watch events summary:\n{EVENTS}"));
        assert_eq!(served.unwrap(), Served { per_second: 900.0, p99_ms: 62.5 });
    }

    #[test]
    fn report_with_failed_requests_is_no_result() {
        let error = read_report(&format!("{PUTS}Error distribution:\n  [7]\tno leader\n"));
        assert!(error.unwrap_err().to_string().contains("[7]\tno leader"));
    }
}
