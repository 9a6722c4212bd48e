//! The command `simulate`; `quorate_simulator` explains the simulator.

use std::io::{IsTerminal as _, Write as _};
use std::process::ExitCode;
use std::time::Instant;

use anyhow::Context as _;
use clap::Parser;
use quorate_simulator::runner::{
    Damages, Doubts, Options, Scenario, SeedReport, Summary, name_seeds_in_panics, run_all,
};
use quorate_simulator::{archive, cluster, mutants, single_member, survivor, sweep, users};

/// With fewer seeds, a fault may miss an activity by chance.
const SEEDS_FOR_COVERAGE: u64 = 1000;

const EXAMPLES: &str = "\
Examples:
  simulate                        runs the seeds 1 to 1000, which takes some minutes
  simulate --seeds 50 --from 7    runs the seeds 7 to 56
  simulate --seed 17 --trace      replays the seed 17 and prints its event log
  simulate --members 3,5          runs clusters, half of the seeds with three members and half with five
  simulate --members 3 --users    revokes permissions while their users write, read and watch
  simulate --members 3 --recover  asks a member to leave its cluster, with and without a lost majority
  simulate --members 3 --slow-disks
                                  slows disks down, and checks who leads and who sheds clients
  simulate --members 3 --damage   damages pages of state stores, and checks their repair
  simulate --sweep --seeds 30     damages each page of 30 small state stores in each way
  simulate --archive              archives a model cluster, and restores it through faults
  simulate --mutants              checks that the simulator finds known mistakes

The exit code is 1 if an invariant was broken, if one of at least 1000 seeds never met a possible
combination of fault and activity, or if a known mistake was not found.";

/// Runs the server in a simulation with random requests and faults, and checks its invariants.
///
/// A seed decides a whole run: some hundred requests, the order of all steps, and every fault. The same seed always
/// gives the same run. At the end a table shows how often each fault (row) hit each activity of a member, or each role
/// in its cluster (column).
#[derive(Parser)]
#[command(after_help = EXAMPLES)]
struct Arguments {
    /// The number of members of the cluster. With several numbers, the seeds take turns
    #[arg(long, value_name = "NUMBERS", value_delimiter = ',', default_value = "1")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=9))]
    members: Vec<u64>,
    /// Run the scenario of users and revoked permissions
    #[arg(long)]
    users: bool,
    /// Run the scenario of the file `recover`, with slow starts and old requests. It needs at least three members
    #[arg(long, conflicts_with = "users")]
    recover: bool,
    /// Run the scenario of a continuous backup, with archivers, retention and a faulty store
    #[arg(long, conflicts_with_all = ["users", "recover"])]
    archive: bool,
    /// Run the scenario of slow disks. It needs at least three members
    #[arg(long, conflicts_with_all = ["users", "recover", "archive"])]
    slow_disks: bool,
    /// Run the scenario of damaged state stores. It needs at least three members
    #[arg(long, conflicts_with_all = ["users", "recover", "archive", "slow_disks"])]
    damage: bool,
    /// Damage each page of a small state store in each way. Each seed has its own store
    #[arg(long, conflicts_with_all = ["users", "recover", "archive", "slow_disks", "damage"])]
    sweep: bool,
    /// How many seeds to run
    #[arg(long, value_name = "NUMBER", default_value_t = 1000)]
    seeds: u64,
    /// The first seed
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    from: u64,
    /// Run only this seed, for example to replay a failure
    #[arg(long, value_name = "SEED", conflicts_with_all = ["seeds", "from"])]
    seed: Option<u64>,
    /// Print the event log of `--seed` to standard error
    #[arg(long, requires = "seed")]
    trace: bool,
    /// Build the server with known mistakes (tests/mutants) and check that each breaks an invariant. The first build
    /// takes some minutes
    #[arg(long, conflicts_with_all = ["seeds", "from", "seed"])]
    mutants: bool,
}

/// Seeds of one scenario.
struct Simulation {
    scenario: Scenario,
    /// The sizes of the clusters. Each seed has one of them.
    sizes: Vec<u64>,
    /// The option that selects the scenario, after a space.
    option: &'static str,
}

impl Simulation {
    /// Returns the simulation of a lone member, or of clusters.
    fn new(arguments: &Arguments) -> Self {
        let sizes = arguments.members.clone();
        let (scenario, option) = match sizes[..] {
            _ if arguments.users => (users::SCENARIO, " --users"),
            _ if arguments.recover => (survivor::SCENARIO, " --recover"),
            _ if arguments.archive => (archive::SCENARIO, " --archive"),
            _ if arguments.slow_disks => (cluster::slow_disks::SCENARIO, " --slow-disks"),
            _ if arguments.damage => (cluster::repairs::SCENARIO, " --damage"),
            _ if arguments.sweep => (sweep::SCENARIO, " --sweep"),
            [1] => (single_member::SCENARIO, ""),
            _ => (cluster::SCENARIO, ""),
        };
        Self { scenario, sizes, option }
    }

    fn size(&self, seed: u64) -> u64 {
        self.sizes[usize::try_from(seed % self.sizes.len() as u64).expect("few sizes")]
    }

    fn run_seed(&self, seed: u64, options: Options) -> SeedReport {
        (self.scenario.run_seed)(seed, &Options { members: self.size(seed), ..options })
    }
}

fn main() -> anyhow::Result<ExitCode> {
    let arguments = Arguments::parse();
    name_seeds_in_panics();
    let has_majority_to_lose = arguments.members.iter().all(|members| *members >= 3);
    anyhow::ensure!(
        !arguments.recover || has_majority_to_lose,
        "--recover needs --members 3 or more"
    );
    anyhow::ensure!(
        !arguments.slow_disks || has_majority_to_lose,
        "--slow-disks needs --members 3 or more"
    );
    anyhow::ensure!(
        !arguments.damage || has_majority_to_lose,
        "--damage needs --members 3 or more"
    );
    let simulation = Simulation::new(&arguments);
    let has_passed = match arguments.seed {
        _ if arguments.mutants => run_mutants()?,
        Some(seed) => simulation.run_one(seed, arguments.trace),
        None => simulation.run_many(arguments.from, arguments.seeds),
    };
    Ok(if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Runs all mutants in a folder beside the folder of this binary's profile, which is the target folder of cargo.
fn run_mutants() -> anyhow::Result<bool> {
    let binary = std::env::current_exe()?;
    let target = binary.ancestors().nth(2).context("the binary is not in a target folder")?;
    mutants::run(&target.join("mutants"))
}

impl Simulation {
    fn run_one(&self, seed: u64, echo: bool) -> bool {
        let options = Options { echo, ..Options::default() };
        let summary = run_all(seed, 1, &|seed| self.run_seed(seed, options), &|_| {});
        println!("{}", summary.coverage.table(self.scenario.possible));
        println!("{} requests, {} restarts", summary.requests, summary.restarts);
        for (seed, hash) in &summary.hashes {
            println!("seed {seed}: the event log has the hash {hash:016x}");
        }
        self.print_failures(&summary)
    }

    fn run_many(&self, from: u64, seeds: u64) -> bool {
        let started = Instant::now();
        let job = |seed| self.run_seed(seed, Options::default());
        let summary = run_all(from, seeds, &job, &|done| show_progress(done, seeds));
        // A run with failures stops early and leaves its progress on the terminal.
        show_progress(seeds, seeds);
        println!("{}", summary.coverage.table(self.scenario.possible));
        println!(
            "{} seeds from {from} in {:.1} s: {} requests, {} restarts, {} disk operations, hash of all \
             event logs {:016x}",
            summary.seeds,
            started.elapsed().as_secs_f64(),
            summary.requests,
            summary.restarts,
            summary.disk_changes,
            summary.hash()
        );
        let (batches, states) = (summary.catch_ups.wal_batches, summary.catch_ups.state_snapshots);
        println!("lagging members got {batches} batches from a WAL and {states} state snapshots");
        if let Damages { pages: pages @ 1.., noticed, repairs, aborts } = summary.damages {
            println!(
                "{noticed} of {pages} damaged pages were noticed; {repairs} repairs; {aborts} runs ended early, because redb panicked twice"
            );
        }
        if let Doubts { requests: requests @ 1.., refusals } = summary.doubts {
            println!(
                "{refusals} of {requests} restores of an intact newest state asked for a person"
            );
        }
        let has_passed = self.print_failures(&summary);
        if !has_passed || summary.seeds < SEEDS_FOR_COVERAGE {
            return has_passed;
        }
        let zeros = summary.coverage.zeros(self.scenario.possible);
        for (fault, activity) in &zeros {
            println!("no seed had the fault `{}` during `{}`", fault.name(), activity.name());
        }
        zeros.is_empty()
    }

    fn print_failures(&self, summary: &Summary) -> bool {
        for (seed, failure) in &summary.failures {
            let size = self.size(*seed);
            let option = self.option;
            println!("\nseed {seed} {failure}");
            println!("{}\n{}", failure.text, failure.trace);
            println!("replay it with: simulate --members {size}{option} --seed {seed} --trace");
        }
        summary.failures.is_empty()
    }
}

/// Shows the number of finished seeds on a terminal, and removes it after the last one.
fn show_progress(done: u64, seeds: u64) {
    if (done.is_multiple_of(16) || done == seeds) && std::io::stderr().is_terminal() {
        let text = if done == seeds { String::new() } else { format!("{done} of {seeds} seeds") };
        eprint!("\r\x1b[K{text}");
        // The progress does not matter if standard error is closed.
        let _ = std::io::stderr().flush();
    }
}
