//! Runs the recorded transcripts of the etcd v3 API on a server.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Mutex;

use anyhow::ensure;
use clap::Parser;
use quorate_harness::conformance::run::{self, Outcome, Target};
use quorate_harness::conformance::script::Script;
use quorate_harness::conformance::session::Session;
use quorate_harness::conformance::{ids, report};
use quorate_harness::process::{Program, locate};

/// Sends the requests of tests/data/conformance to a server, and compares its replies with those that a real etcd gave.
///
/// Each case begins with the deletion of all keys and leases. So the command refuses a running server that holds keys.
#[derive(Debug, Parser)]
struct Options {
    /// URL of a running server, such as http://127.0.0.1:2379. Skips cases that have to start a server themselves
    #[arg(long, conflicts_with = "server")]
    endpoints: Option<String>,
    /// Path of an etcd or quorate binary to start [default: the quorate built with the same cargo profile]
    #[arg(long)]
    server: Option<PathBuf>,
    /// Start clusters of this size
    #[arg(long, default_value_t = 1)]
    members: usize,
    /// Send the requests to a follower instead of the leader
    #[arg(long)]
    follower: bool,
    /// Run only the files whose name contains this text
    #[arg(long)]
    only: Option<String>,
    /// Record the replies as the expected ones. Needs --server with an etcd
    #[arg(long, requires = "server")]
    update: bool,
    /// Print why cases were skipped
    #[arg(long)]
    verbose: bool,
}

/// A file mostly waits, for elections and leases.
const CLUSTERS_AT_ONCE: usize = 3;

fn main() -> anyhow::Result<ExitCode> {
    let options = Options::parse();
    let target = target(&options)?;
    if let Target::Url(url) = &target {
        let keys = block_on(async { Session::connect(url).await?.keys().await })?;
        ensure!(keys == 0, "{url} holds {keys} keys, and the first case would delete them");
    }
    let folder = run::folder();
    let claims = ids::parse(&std::fs::read_to_string(folder.join("ids.txt"))?)?;
    let mut scripts = run::scripts(&folder)?;
    let only = options.only.clone().unwrap_or_default();
    scripts.retain(|script| script.name.contains(&only));
    let outcomes = run_files(&mut scripts, &target, &options)?;
    let later = claims.values().filter(|claim| claim.later.is_some()).count();
    print!("{}", report::table(&outcomes, claims.len(), later));
    let failed = outcomes.iter().any(|outcome| outcome.counts().failed > 0);
    Ok(if failed { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Returns the outcomes in the order of the files.
fn run_files(
    scripts: &mut [Script],
    target: &Target,
    options: &Options,
) -> anyhow::Result<Vec<Outcome>> {
    let may_overlap = matches!(target, Target::Cluster { .. }) && !options.update;
    let threads = if may_overlap { CLUSTERS_AT_ONCE } else { 1 };
    let mut results: Vec<_> = scripts.iter().map(|_| Ok(None)).collect();
    let queue = Mutex::new(scripts.iter_mut().zip(&mut results));
    let next = || queue.lock().expect("taking a file does not panic").next();
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some((script, result)) = next() {
                    *result = block_on(run_file(script, target, options));
                    if result.is_err() {
                        return;
                    }
                }
            });
        }
    });
    results.into_iter().filter_map(Result::transpose).collect()
}

/// Returns `None` if `--update` cannot record the file.
async fn run_file(
    script: &mut Script,
    target: &Target,
    options: &Options,
) -> anyhow::Result<Option<Outcome>> {
    if options.update {
        if let Err(error) = run::update(script, target).await {
            println!("{error:#}");
            return Ok(None);
        }
        std::fs::write(run::folder().join(format!("{}.txt", script.name)), script.text())?;
    }
    let outcome = run::run(script, target).await?;
    outcome.failures().for_each(|difference| println!("{difference}"));
    if options.verbose {
        outcome.not_run(script).iter().for_each(|line| println!("{line}"));
    }
    Ok(Some(outcome))
}

fn block_on<T>(future: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(future)
}

fn target(options: &Options) -> anyhow::Result<Target> {
    if let Some(url) = &options.endpoints {
        return Ok(Target::Url(url.clone()));
    }
    let Some(path) = &options.server else {
        return Ok(cluster(options, Program::quorate(locate::quorate(None)?)));
    };
    let is_etcd = path.file_name().is_some_and(|name| name == "etcd");
    ensure!(
        is_etcd || !options.update,
        "--update records the replies of a real etcd, and {} is not named etcd",
        path.display()
    );
    let program = if is_etcd { Program::etcd } else { Program::quorate };
    Ok(cluster(options, program(path.clone())))
}

fn cluster(options: &Options, program: Program) -> Target {
    let through = if options.follower { "m1" } else { "m0" };
    Target::Cluster { program, members: options.members, through }
}
