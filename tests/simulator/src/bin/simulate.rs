//! The command `simulate`; `quorate_simulator` explains the simulator.

use std::io::{IsTerminal as _, Write as _};
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::Parser;
use quorate_simulator::coverage::Rare;
use quorate_simulator::runner::{
    Damages, Doubts, Options, Scenario, SeedReport, Summary, catch_panic, name_seeds_in_panics,
    run_all, run_while,
};
use quorate_simulator::{
    archive, child, cluster, divergence, locks, mutants, single_member, survivor, sweep, users,
};

/// With fewer seeds, a fault may miss an activity by chance.
const SEEDS_FOR_COVERAGE: u64 = 1000;
const EXCUSED_PERCENT_MAX: u64 = 5;
/// The seeds that a second panic of redb may end. The process test `second_panic_of_redb_leads_to_repair` has that path.
const ABORTED_PERCENT_MAX: u64 = 2;
/// A seed of the sweep has hundreds of independent runs, of which such a panic ends about 4 in 10,000.
const SWEEP_ABORTS_PER_10_000_MAX: u64 = 15;
/// The further aborts that a small batch may have by chance.
const SWEEP_ABORTS_SPARE: u64 = 5;
/// A seed takes seconds, but CI runs an unoptimized build.
const SEED_TIME_MAX: Duration = Duration::from_secs(20 * 60);

const SWEEP_OPTION: &str = " --sweep";

const EXAMPLES: &str = "\
Examples:
  simulate                        runs the seeds 1 to 1000, which takes some minutes
  simulate --seeds 50 --from 7    runs the seeds 7 to 56
  simulate --seed 17 --trace      replays the seed 17 and prints its event log
  simulate --members 3,5          runs clusters, half of the seeds with three members and half with five
  simulate --members 3 --users    revokes permissions while their users write, read and watch
  simulate --members 3 --locks    competes for a lock, with timeouts, retries and expiring leases
  simulate --members 3 --recover  asks a member to leave its cluster, with and without a lost majority
  simulate --members 3,5 --divergence
                                  lets members apply an entry differently, or reverts a majority, and checks who stops
  simulate --members 3 --slow-disks
                                  slows disks down, and checks who leads and who sheds clients
  simulate --members 1,3,5 --full-store
                                  floods a small quota, and checks that history never stops the cluster
  simulate --members 3 --damage   damages pages of state stores, and checks their repair
  simulate --members 3,5 --mixed --seconds 600
                                  draws all faults together, for ten minutes
  simulate --sweep --seeds 30     damages each page of 30 small state stores in each way
  simulate --archive              archives a model cluster, and restores it through faults
  simulate --mutants              checks that the simulator finds known mistakes

The exit code is 1 if a seed fails, crashes or hangs, if too many seeds need a person,
if one of at least 1000 seeds never met a possible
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
    #[arg(long, group = "scenario")]
    users: bool,
    /// Run the scenario of locks and elections
    #[arg(long, group = "scenario")]
    locks: bool,
    /// Run the scenario of the file `recover`, with slow starts and old requests. It needs at least three members
    #[arg(long, group = "scenario")]
    recover: bool,
    /// Run the scenario of members that diverge. It needs at least three members
    #[arg(long, group = "scenario")]
    divergence: bool,
    /// Run the scenario of a continuous backup, with archivers, retention and a faulty store
    #[arg(long, group = "scenario")]
    archive: bool,
    /// Run the scenario of slow disks. It needs at least three members
    #[arg(long, group = "scenario")]
    slow_disks: bool,
    /// Run the scenario of floods that meet a small quota, with early compaction
    #[arg(long, group = "scenario")]
    full_store: bool,
    /// Run the scenario of damaged state stores. It needs at least three members
    #[arg(long, group = "scenario")]
    damage: bool,
    /// Damage each page of a small state store in each way. Each seed has its own store
    #[arg(long, group = "scenario")]
    sweep: bool,
    /// Run the scenario of all faults together. It needs at least three members
    #[arg(long, group = "scenario")]
    mixed: bool,
    /// Let the members of `--damage`, `--sweep` or `--mixed` compress their rows
    #[arg(long)]
    compress: bool,
    /// Start new seeds for this long
    #[arg(long, value_name = "SECONDS", conflicts_with_all = ["seeds", "seed", "mutants"])]
    seconds: Option<u64>,
    /// Print the report of `--seed` as JSON, for a batch
    #[arg(long, hide = true, requires = "seed")]
    child: bool,
    /// How many seeds to run
    #[arg(long, value_name = "NUMBER", default_value_t = 1000)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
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
    /// Build the server with known mistakes (tests/simulator/mutants) and check that each breaks an invariant. The first build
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
    compresses: bool,
}

impl Simulation {
    /// Returns the simulation of a lone member, or of clusters.
    fn new(arguments: &Arguments) -> Self {
        let sizes = arguments.members.clone();
        let (scenario, option) = match sizes[..] {
            _ if arguments.users => (users::SCENARIO, " --users"),
            _ if arguments.locks => (locks::SCENARIO, " --locks"),
            _ if arguments.recover => (survivor::SCENARIO, " --recover"),
            _ if arguments.divergence => (divergence::SCENARIO, " --divergence"),
            _ if arguments.archive => (archive::SCENARIO, " --archive"),
            _ if arguments.slow_disks => (cluster::slow_disks::SCENARIO, " --slow-disks"),
            _ if arguments.full_store => (cluster::full_store::SCENARIO, " --full-store"),
            _ if arguments.damage => (cluster::repairs::SCENARIO, " --damage"),
            _ if arguments.mixed => (cluster::mixed::SCENARIO, " --mixed"),
            _ if arguments.sweep => (sweep::SCENARIO, SWEEP_OPTION),
            [1] => (single_member::SCENARIO, ""),
            _ => (cluster::SCENARIO, ""),
        };
        Self { scenario, sizes, option, compresses: arguments.compress }
    }

    /// Returns the options that select this simulation, after a space.
    fn options(&self) -> String {
        format!("{}{}", self.option, if self.compresses { " --compress" } else { "" })
    }

    fn size(&self, seed: u64) -> u64 {
        self.sizes[usize::try_from(seed % self.sizes.len() as u64).expect("few sizes")]
    }

    fn run_seed(&self, seed: u64, options: Options) -> SeedReport {
        (self.scenario.run_seed)(
            seed,
            &Options { members: self.size(seed), compresses: self.compresses, ..options },
        )
    }
}

fn main() -> anyhow::Result<ExitCode> {
    let arguments = Arguments::parse();
    name_seeds_in_panics();
    let has_majority_to_lose = arguments.members.iter().all(|members| *members >= 3);
    let needs_majority = [
        arguments.recover,
        arguments.divergence,
        arguments.slow_disks,
        arguments.damage,
        arguments.mixed,
    ];
    let simulation = Simulation::new(&arguments);
    anyhow::ensure!(
        has_majority_to_lose || !needs_majority.contains(&true),
        "{} needs --members 3 or more",
        simulation.option.trim()
    );
    let can_compress = arguments.damage || arguments.sweep || arguments.mixed;
    anyhow::ensure!(
        can_compress || !arguments.compress,
        "--compress needs --damage, --sweep or --mixed"
    );
    let has_passed = match arguments.seed {
        _ if arguments.mutants => run_mutants()?,
        Some(seed) if arguments.child => {
            let report = catch_panic(seed, &|seed| simulation.run_seed(seed, Options::default()));
            println!("{}", serde_json::to_string(&report)?);
            true
        }
        Some(seed) => simulation.run_one(seed, arguments.trace),
        None => simulation.run_many(&arguments),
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

    fn run_in_child(&self, seed: u64) -> SeedReport {
        // This path outlasts a rebuild of the binary.
        let mut command = Command::new("/proc/self/exe");
        command.args([
            "--child",
            "--members",
            &self.size(seed).to_string(),
            "--seed",
            &seed.to_string(),
        ]);
        child::report_of(command.args(self.options().split_whitespace()), SEED_TIME_MAX)
    }

    fn run_many(&self, arguments: &Arguments) -> bool {
        let started = Instant::now();
        let from = arguments.from;
        let seeds = if arguments.seconds.is_some() { u64::MAX - from } else { arguments.seeds };
        let summary = run_while(from, seeds, &|seed| self.run_in_child(seed), &|done| {
            show_progress(&format!("{done} seeds"));
            arguments.seconds.is_none_or(|seconds| started.elapsed().as_secs() < seconds)
        });
        show_progress("");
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
        if arguments.mixed {
            for (state, name) in Rare::NAMES {
                match summary.coverage.runs_with(state) {
                    0 => println!("NEVER REACHED: {name}"),
                    runs => println!("{runs:>7} seeds: {name}"),
                }
            }
        }
        let has_passed = print_progress(&summary) & self.print_failures(&summary);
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
        if !summary.aborted.is_empty() {
            println!(
                "redb panicked twice in runs of these seeds, which remain unchecked: {:?}",
                summary.aborted
            );
        }
        for (seed, failure) in &summary.failures {
            let size = self.size(*seed);
            let option = self.options();
            println!("\nseed {seed} {failure}");
            println!("{}\n{}", failure.text, failure.trace);
            println!("replay it with: simulate --members {size}{option} --seed {seed} --trace");
        }
        summary.failures.is_empty() && self.has_few_aborts(summary)
    }

    fn has_few_aborts(&self, summary: &Summary) -> bool {
        if self.option == SWEEP_OPTION {
            let Damages { pages: runs, aborts, .. } = summary.damages;
            return aborts <= SWEEP_ABORTS_SPARE + SWEEP_ABORTS_PER_10_000_MAX * runs / 10_000;
        }
        let aborted = summary.aborted.len() as u64;
        aborted < summary.seeds && 100 * aborted <= ABORTED_PERCENT_MAX * summary.seeds.max(100)
    }
}

/// Prints how the clusters have recovered. Returns whether few enough seeds have needed a person.
fn print_progress(summary: &Summary) -> bool {
    let excused = summary.coverage.runs_with(Rare::PersonNeeded);
    if summary.progress_ms_max > 0 {
        println!(
            "after the faults, each quorum served within {} ms; {excused} seeds needed a person, and {EXCUSED_PERCENT_MAX} % may",
            summary.progress_ms_max
        );
    }
    100 * excused <= EXCUSED_PERCENT_MAX * summary.seeds.max(100)
}

/// Replaces the last line of a terminal.
fn show_progress(text: &str) {
    if std::io::stderr().is_terminal() {
        eprint!("\r\x1b[K{text}");
        // The progress does not matter if standard error is closed.
        let _ = std::io::stderr().flush();
    }
}
