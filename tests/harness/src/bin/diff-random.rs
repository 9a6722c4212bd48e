//! Sends random requests to Quorate and to a real etcd, and compares the replies.

use std::io::{IsTerminal as _, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

use clap::{Parser, ValueEnum};
use quorate_harness::diff::run::{Contest, Difference, Summary, run};
use quorate_harness::diff::shrink::shrink;
use quorate_harness::process::{Program, locate};

const STEPS_SHOWN_MAX: usize = 200;

/// Sends the same random requests to Quorate and to a real etcd, and compares the replies and watch events.
///
/// After every 1,000 requests it also compares the hashes of all keys (HashKV) at each revision. The first difference
/// ends the run: the command prints it, and searches for a short history that leads to it. 20,000 requests take about
/// a minute.
#[derive(Debug, Parser)]
struct Options {
    /// Path of the etcd binary
    #[arg(long)]
    etcd: PathBuf,
    /// Path of the quorate binary [default: the one built with the same cargo profile]
    #[arg(long)]
    quorate: Option<PathBuf>,
    /// The server that is compared with etcd. `etcd` shows that the comparison itself causes no difference
    #[arg(long, value_enum, default_value = "quorate")]
    against: Against,
    /// Members of each cluster. They get the requests in turns
    #[arg(long, default_value_t = 1)]
    members: usize,
    /// Turn authentication on, change users and roles, and send the requests as random users
    #[arg(long)]
    users: bool,
    /// Number of requests
    #[arg(long, default_value_t = 100_000)]
    ops: usize,
    /// Seed of the random requests. The same seed sends the same requests [default: a new one]
    #[arg(long)]
    seed: Option<u64>,
    /// Print how often each kind of reply and each error was compared
    #[arg(long)]
    outcomes: bool,
    /// Do not search for a shorter history after a difference
    #[arg(long)]
    no_shrink: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum Against {
    Quorate,
    Etcd,
}

fn main() -> anyhow::Result<ExitCode> {
    let options = Options::parse();
    let left = Program::etcd(options.etcd.clone());
    let right = match options.against {
        Against::Etcd => left.clone(),
        Against::Quorate => Program::quorate(locate::quorate(options.quorate.as_deref())?),
    };
    let contest =
        Contest { programs: [left, right], members: options.members, has_users: options.users };
    let right = contest.programs[1].name();
    let seed = options.seed.unwrap_or_else(seed_from_clock);
    println!("etcd against {right}, seed {seed}, {} requests", options.ops);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let summary = runtime.block_on(run(&contest, seed, options.ops, progress(options.ops)))?;
    if options.outcomes {
        for (outcome, count) in &summary.outcomes {
            println!("{count:>8} {outcome}");
        }
    }
    let Some(difference) = &summary.difference else {
        println!("{} replies compared, 0 differences", summary.compared);
        return Ok(ExitCode::SUCCESS);
    };
    println!("a difference after {} equal replies", summary.compared - 1);
    print(difference, right);
    if !options.no_shrink {
        runtime.block_on(print_shrunk(&contest, &summary))?;
    }
    println!(
        "to repeat it: --members {} --seed {seed} --ops {}{}",
        options.members,
        difference.number + 1,
        if options.users { " --users" } else { "" }
    );
    Ok(ExitCode::FAILURE)
}

async fn print_shrunk(contest: &Contest, summary: &Summary) -> anyhow::Result<()> {
    println!("searching for a shorter history for at most two minutes ...");
    let Some(shrunk) = shrink(contest, &summary.steps).await? else {
        println!("found none: the difference needs a long history");
        return Ok(());
    };
    println!(
        "{} requests lead to a difference, on stores at revision {}, compacted at {}:",
        shrunk.steps.len(),
        shrunk.revision,
        shrunk.compacted
    );
    for step in &shrunk.steps[shrunk.steps.len().saturating_sub(STEPS_SHOWN_MAX)..] {
        println!("  {}", step.operation);
    }
    print(&shrunk.difference, contest.programs[1].name());
    Ok(())
}

fn print(difference: &Difference, right: &str) {
    println!("request {}: {}", difference.number, difference.request);
    println!("--- etcd\n{}\n--- {right}\n{}\n---", difference.left, difference.right);
}

/// Returns a function that prints the progress: on a terminal in one line, elsewhere every 10,000 requests.
fn progress(operations: usize) -> impl FnMut(usize, u64) {
    let terminal = std::io::stderr().is_terminal();
    let start = Instant::now();
    move |done, compared| {
        let seconds = start.elapsed().as_secs();
        let line =
            format!("{done} of {operations} requests, {compared} replies compared, {seconds} s");
        let mut stderr = std::io::stderr().lock();
        // The comparison continues even if the progress cannot be printed.
        let _ = if terminal {
            write!(stderr, "\r{line}{}", if done == operations { "\n" } else { "" })
        } else if done % 10_000 == 0 {
            writeln!(stderr, "{line}")
        } else {
            Ok(())
        };
    }
}

fn seed_from_clock() -> u64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    now.map_or(1, |time| time.as_micros() as u64)
}
