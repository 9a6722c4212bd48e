//! Runs the operator, restarts it after each exit, and reads its memory and CPU time.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::Pid;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::control_plane::{OPERATOR_NAMESPACE, Process, tool};

const HTTP_ADDRESS: &str = "127.0.0.1:8080";
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
const METRICS_TIMEOUT: Duration = Duration::from_secs(10);

/// The figures of all operator processes so far.
#[derive(Clone, Copy, Default)]
pub(crate) struct Usage {
    /// The present process. The benchmark takes this ID before it stops that process.
    pub(crate) pid: Option<Pid>,
    /// The exits that the benchmark did not ask for.
    pub(crate) exits: u32,
    pub(crate) rss_mib: f64,
    pub(crate) rss_mib_max: f64,
    pub(crate) cpu: Duration,
}

pub(crate) struct Operator {
    command: Command,
    log: PathBuf,
    pub(crate) usage: Arc<Mutex<Usage>>,
}

impl Operator {
    pub(crate) fn new(binary: &Path, kubeconfig: &Path, logs: &Path) -> anyhow::Result<Self> {
        // The operator has to raise this soft limit, which even a few clusters exceed.
        let mut command = tool(Path::new("prlimit"), logs);
        command.arg("--nofile=32:").arg(binary.canonicalize()?);
        command.env("KUBECONFIG", kubeconfig);
        command.args(["run", "--member-image", concat!("quorate:", env!("CARGO_PKG_VERSION"))]);
        command.args(["--pod-namespace", OPERATOR_NAMESPACE, "--http-address", HTTP_ADDRESS]);
        Ok(Self { command, log: logs.join("operator.log"), usage: Arc::default() })
    }

    /// Keeps one process running. Unlike a kubelet, this function has no backoff and no liveness probe.
    pub(crate) async fn supervise(mut self) -> anyhow::Result<()> {
        loop {
            let mut process = Process::spawn(&mut self.command, &self.log)?;
            self.usage.lock().pid = Some(Pid::from_child(&process.0));
            let cpu_before = self.usage.lock().cpu;
            while process.0.try_wait()?.is_none() {
                // A process that is exiting has no figures.
                if let Some(sample) = sample(process.0.id()) {
                    let mut usage = self.usage.lock();
                    usage.rss_mib = sample.rss_mib;
                    usage.rss_mib_max = usage.rss_mib_max.max(sample.rss_mib_max);
                    usage.cpu = cpu_before + sample.cpu;
                }
                tokio::time::sleep(SAMPLE_INTERVAL).await;
            }
            let mut usage = self.usage.lock();
            usage.exits += u32::from(usage.pid.take().is_some());
        }
    }
}

fn sample(pid: u32) -> Option<Usage> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let mib = |key: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(key))?;
        Some(line.trim_end_matches("kB").trim().parse::<f64>().ok()? / 1024.0)
    };
    // The user time and the system time are the 12th and 13th fields after the name.
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let times = stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(2);
    let ticks: u64 = times.filter_map(|field| field.parse::<u64>().ok()).sum();
    let cpu = Duration::from_millis(ticks * 1000 / rustix::param::clock_ticks_per_second());
    Some(Usage { pid: None, exits: 0, rss_mib: mib("VmRSS:")?, rss_mib_max: mib("VmHWM:")?, cpu })
}

/// Returns whether the operator reports that it holds the Lease.
pub(crate) async fn is_active() -> bool {
    metrics().await.lines().any(|line| line == "quorate_operator_active 1")
}

/// Returns the number of clusters that the present process has reconciled.
pub(crate) async fn count_reconciled() -> usize {
    metrics().await.lines().filter(|line| line.starts_with("quorate_cluster_available{")).count()
}

/// Returns an empty page if the operator does not respond.
async fn metrics() -> String {
    let metrics = async {
        let mut stream = TcpStream::connect(HTTP_ADDRESS).await?;
        stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await?;
        let mut page = String::new();
        stream.read_to_string(&mut page).await?;
        std::io::Result::Ok(page)
    };
    let page = tokio::time::timeout(METRICS_TIMEOUT, metrics).await;
    page.ok().and_then(Result::ok).unwrap_or_default()
}
