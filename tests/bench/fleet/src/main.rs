//! Measures the cost of many clusters for an operator binary, and prints a Markdown table.
//!
//! Run this program as root in the top directory of the repository, whose CRDs and RBAC rules it installs.
//!
//! ```text
//! operator -> proxy -> kube-apiserver -> etcd       the proxy counts and delays requests
//!    |                       ^
//!    v                       |
//! members                workloads                  stand-ins for servers, controllers and kubelets
//! ```
//!
//! The operator, the API server and etcd are real. `fleet` creates the clusters, and `rows` measures.

mod control_plane;
mod fleet;
mod members;
mod operator;
mod proxy;
mod rows;
mod workloads;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use clap::{Parser, ValueEnum, value_parser};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::signal::unix::{SignalKind, signal};

use self::control_plane::{ControlPlane, OPERATOR_TOKEN};
use self::fleet::{Fleet, Scenario};
use self::members::Members;
use self::operator::Operator;
use self::proxy::Proxy;
use self::rows::Benchmark;
use self::workloads::Workloads;

const POLL: Duration = Duration::from_millis(20);
const LOG_TAIL_LINES: usize = 10;

/// Measures the API requests, memory and reaction times of an operator with many clusters.
#[derive(Parser)]
struct Args {
    /// The binary `quorate-operator`.
    #[arg(long)]
    operator: PathBuf,
    /// Fails if an idle cluster costs more than 12 requests a minute, or if the operator exits. Takes three minutes.
    #[arg(long)]
    check: bool,
    /// The numbers of healthy clusters, rising and separated by commas. Only `idle` is measured before the last number.
    #[arg(long, value_delimiter = ',', default_value = "10", default_value_if("check", "true", "3"), value_parser = value_parser!(u32).range(1..=5000))]
    clusters: Vec<u32>,
    /// The number of further clusters for the row `stuck`: a third each is unreachable, unschedulable and in doubt.
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u32).range(3..=1000))]
    stuck: u32,
    /// The number of clusters in which a member fails or a Secret changes.
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u32).range(1..=100))]
    samples: u32,
    /// The measurements after the creation of the clusters, separated by commas.
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "idle,failure,takeover,secret,stuck,slow,blind,users",
        default_value_if("check", "true", "idle")
    )]
    rows: Vec<Row>,
    /// Puts all healthy clusters into one namespace.
    #[arg(long)]
    one_namespace: bool,
    /// Prints the number of requests for each verb and resource.
    #[arg(long, default_value_if("check", "true", "true"))]
    verbose: bool,
    /// Keeps the logs of the operator, the API server and etcd in this directory.
    #[arg(long)]
    logs: Option<PathBuf>,
    #[command(flatten)]
    times: Times,
}

#[derive(clap::Args)]
struct Times {
    /// Seconds between a change and the next measurement.
    #[arg(long, default_value = "60", default_value_if("check", "true", "40"), value_parser = seconds)]
    settle: Duration,
    /// Seconds in which requests are counted, or delayed.
    #[arg(long, default_value = "120", default_value_if("check", "true", "90"), value_parser = seconds)]
    window: Duration,
    /// Seconds for which clusters are stuck, or lack their backup key, before the measurement.
    #[arg(long, default_value = "300", value_parser = seconds)]
    stuck_for: Duration,
    /// Seconds after which any wait fails.
    #[arg(long, default_value = "1800", default_value_if("check", "true", "300"), value_parser = seconds)]
    timeout: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Row {
    /// Requests, memory and CPU time of idle clusters.
    Idle,
    /// The time until the status shows a failed member. With `stuck`, also beside the stuck clusters.
    Failure,
    /// The cost of a takeover by a new process, and the time until the status shows a failure during the takeover.
    Takeover,
    /// The time until the operator notices a changed Secret.
    Secret,
    /// Requests of stuck clusters.
    Stuck,
    /// Whether the operator survives a slow API server.
    Slow,
    /// The time until deleted objects return, after all connections to the API server have fallen silent.
    Blind,
    /// The reaction times beside a slow API server, with one user and with 200.
    Users,
}

fn seconds(text: &str) -> Result<Duration, std::num::ParseIntError> {
    text.parse().map(Duration::from_secs)
}

fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    ensure!(args.clusters.is_sorted_by(|a, b| a < b), "the numbers of --clusters must rise");
    control_plane::isolate_network()?;
    // Each stand-in member has a connection from the operator.
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })?;

    let directory = tempfile::tempdir()?;
    let logs = args.logs.as_deref().unwrap_or(directory.path());
    std::fs::create_dir_all(logs)?;
    // The end of the runtime drops all tasks, which kills their processes.
    let result = tokio::runtime::Runtime::new()?.block_on(async {
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        tokio::select! {
            result = run(&args, directory.path(), logs) => result,
            _ = interrupt.recv() => bail!("interrupted"),
            _ = terminate.recv() => bail!("terminated"),
        }
    });
    if result.is_err() {
        print_log_tail(logs);
    }
    result
}

async fn run(args: &Args, directory: &Path, logs: &Path) -> anyhow::Result<()> {
    let control_plane = ControlPlane::start(directory, logs).await?;
    let client = control_plane.admin().await?;
    let proxy = Arc::new(Proxy::new(control_plane.forwarder().await?));
    let members = Arc::new(Members::default());
    let workloads = Workloads { client: client.clone(), members: members.clone() };
    let url = format!("https://{}", proxy::ADDRESS);
    let kubeconfig = control_plane.kubeconfig(&url, OPERATOR_TOKEN)?;
    let operator = Operator::new(&args.operator, &kubeconfig, logs)?;
    let benchmark = Benchmark {
        args,
        fleet: Fleet::watch(&client),
        workloads: &workloads,
        proxy: proxy.clone(),
        usage: operator.usage.clone(),
        idle: Scenario::Idle
            .clusters(args.clusters.last().copied().unwrap_or_default(), args.one_namespace),
    };
    // Only the benchmark ends without an error.
    tokio::select! {
        result = tokio::spawn(proxy.serve(control_plane.key_files())) => result?,
        result = tokio::spawn(members.serve()) => result?,
        result = tokio::spawn(members::serve_archivers()) => result?,
        result = operator.supervise() => result,
        result = workloads.run() => result,
        result = benchmark.run() => result,
    }
}

/// Polls a condition, and returns the time until it was true.
async fn wait_until(
    event: &str,
    timeout: Duration,
    mut is_done: impl AsyncFnMut() -> bool,
) -> anyhow::Result<Duration> {
    let started = Instant::now();
    while !is_done().await {
        ensure!(started.elapsed() < timeout, "waited {timeout:?} for {event}");
        tokio::time::sleep(POLL).await;
    }
    Ok(started.elapsed())
}

/// Prints the last lines of the operator's log. Before the operator's start, it prints those of the API server.
fn print_log_tail(logs: &Path) {
    let read = |name| std::fs::read_to_string(logs.join(name));
    let log = read("operator.log").or_else(|_| read("kube-apiserver.log")).unwrap_or_default();
    let lines: Vec<&str> = log.lines().collect();
    eprintln!("{}", lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n"));
}
