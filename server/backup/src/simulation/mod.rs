//! Simulates an archive from a seed: a model cluster, one or two archivers, saves, retention, merges and faults.
//!
//! The archiver and the [`commands`](super::commands) are the real ones. They run as futures on a store in memory, and
//! a seed decides which of them takes the next step. `simulate --archive` runs many seeds.
//!
//! ```text
//! cluster      the model, with rollbacks, losses, stale members, compactions and changes of users
//! clocks       the true time, and the clock of each machine
//! store        the objects, with the habits of real buckets
//! disk         the volume of a restore
//! released     the objects that releases wrote
//! process      performs the actions of one archiver
//! pods         kills, freezes and retries the attempts of a Job
//! saves        runs `save`, and checks what its attempts report
//! restores     does so for `restore` and `resume`
//! salvages     does so for the save of a stopped member
//! readers      reads a state of a backup for a check
//! jobs         runs commands beside the archivers
//! faults       injects faults
//! model        knows the true states in each object
//! expected     says what a command must do, from the model alone
//! invariants   compares the commands with that
//! revisions    does so for a restore to a revision, `history` and an undo
//! origins      does so for a newest state that comes from no earlier backup
//! starts       does so for `resume`, and starts drills and successors
//! script       plays a fixed scenario instead of a seed
//! ```

mod clocks;
mod cluster;
mod disk;
mod expected;
mod faults;
mod invariants;
mod jobs;
mod model;
mod origins;
mod pods;
mod process;
mod readers;
mod released;
mod restores;
mod revisions;
mod salvages;
mod saves;
mod script;
mod starts;
mod store;

use std::cell::RefCell;
use std::fmt;
use std::rc::Rc;

use fastrand::Rng;

use self::clocks::Clocks;
use self::cluster::Cluster;
use self::faults::{FAULTS, Fault, PLAIN_FAULTS};
use self::jobs::Jobs;
use self::process::{Process, Shared};
use self::released::Release;
pub use self::script::run_script;
use self::starts::Drill;
use self::store::Store;
pub use self::store::{Memory, MemoryPlace};
use super::archive::Archive;
use super::encryption::Keyring;
use super::location::Folder;

/// The start of each run, in 2026.
const START_MS: i64 = 1_790_000_000_000;
/// Each turn takes up to this long.
const TURN_MS_MAX: i64 = 400;
const TURNS: u32 = 1200;
/// Enough turns for a survey.
const CALM_TURNS: u32 = 400;
/// The machines of two archivers, and the machine that saves snapshots.
const MACHINES: usize = 3;
const SAVER: usize = 2;
const MARKER: &str = "quorate-archive";
const OWNER: &str = "shop/demo";
/// This key protects nothing else.
const KEY: &str = "AGE-SECRET-KEY-170J9FZKQ3D5PLLHASMFJGUW0EVFX8L900AGNM3M9JPAVVKNU33CSC2Y7YW";

/// Takes a line of the event log.
pub type Trace<'a> = dyn FnMut(fmt::Arguments<'_>) + 'a;

#[derive(Debug)]
pub struct Violation {
    pub invariant: &'static str,
    pub text: String,
}

#[derive(Debug, Default)]
pub struct Outcome {
    /// The requests for the newest state while the archive could restore that state.
    pub newest_requests: u64,
    /// The part of these requests that was refused, and so needed a person.
    pub doubts: u64,
    /// The restores that were compared with the model.
    pub restores: u64,
    /// The starts of archivers.
    pub starts: u64,
    pub violation: Option<Violation>,
}

#[derive(Default)]
struct Machine {
    process: Option<Process>,
    /// The true time until which the machine is down or frozen.
    paused_until_ms: i64,
    /// The true time until which its uploads are delayed.
    held_until_ms: i64,
}

impl Machine {
    fn down() -> Self {
        Self { paused_until_ms: i64::MAX, ..Self::default() }
    }
}

/// Separate random generators. With only one, an additional request in the product or in a check would shift all later
/// draws, and a failing seed would get other faults.
struct Draws {
    /// The time, the writes and the faults.
    faults: Rng,
    /// The order of the product's steps, and each choice among its objects.
    steps: Rng,
    checks: Rng,
    /// The evictions of Jobs, and the order of their attempts.
    pods: Rng,
}

struct World<'a> {
    draws: Draws,
    trace: &'a mut Trace<'a>,
    shared: Shared,
    keyring: Keyring,
    machines: Vec<Machine>,
    /// Whether the saves have `--archive`.
    has_archive: bool,
    jobs: Jobs,
    /// Only the last drill still runs.
    drills: Vec<Drill>,
    /// The entries of the store's journal that the event log has shown.
    logged: usize,
    /// The kinds of faults that may happen now.
    faults: Vec<Fault>,
    outcome: Outcome,
}

/// Runs one seed. The same seed always gives the same event log.
pub fn run<'a>(seed: u64, trace: &'a mut Trace<'a>) -> Outcome {
    let mut world = World::new(seed, trace);
    let violation = world.run().err();
    Outcome { violation, ..world.outcome }
}

impl<'a> World<'a> {
    fn new(seed: u64, trace: &'a mut Trace<'a>) -> Self {
        let mut rng = Rng::with_seed(seed);
        let store = Rc::new(Store {
            is_write_once: rng.u32(..3) == 0,
            keeps_folders: rng.u32(..3) == 0,
            rng: RefCell::new(rng.fork()),
            now_ms: START_MS.into(),
            ..Store::default()
        });
        // Few seeds encrypt, because a key exchange costs more than all other work on an object.
        let keyring = match seed % 50 {
            0 => Keyring::parse(KEY).expect("the key is valid"),
            _ => Keyring::default(),
        };
        let memory = Memory::new(&store, false);
        let clocks = Clocks::new(START_MS);
        let shared = Shared {
            cluster: Rc::new(RefCell::new(Cluster::new(START_MS))),
            clocks: Rc::new(RefCell::new(clocks)),
            archive: Rc::new(Archive::in_folder(Folder::in_memory(memory), keyring.clone())),
            store,
            ledger: Rc::default(),
            unlogged: Rc::default(),
        };
        Self {
            draws: Draws {
                faults: rng.fork(),
                steps: rng.fork(),
                checks: rng.fork(),
                pods: rng.fork(),
            },
            trace,
            shared,
            keyring,
            machines: vec![Machine::default()],
            has_archive: true,
            jobs: Jobs::default(),
            drills: Vec::new(),
            logged: 0,
            faults: Vec::new(),
            outcome: Outcome::default(),
        }
    }

    fn run(&mut self) -> Result<(), Violation> {
        let write_percent = [2, 5, 15][self.draws.faults.usize(..3)];

        // Some archives begin under an old release. Its objects record no order, which the checks would demand after a
        // rollback, so this phase has only everyday faults.
        let release =
            [Release::WithoutOrder, Release::WithoutDigests].get(self.draws.faults.usize(..12));
        if let Some(release) = release.filter(|_| self.keyring.is_empty()) {
            self.faults = vec![Fault::Kill, Fault::Stop, Fault::Failover, Fault::Compaction];
            self.switch_to(Some(*release))?;
            self.play(TURNS / 4, write_percent)?;
            self.switch_to(None)?;
            self.save_now(true)?;
        }

        // Each seed has only some kinds of faults, so that no kind hides the others in all seeds.
        self.faults = FAULTS.into_iter().filter(|_| self.draws.faults.bool()).collect();
        self.machines.resize_with(self.draws.faults.usize(1..=2), Machine::default);
        if self.faults.contains(&Fault::Rollback)
            && self.faults.contains(&Fault::Delay)
            && self.draws.faults.u32(..3) == 0
        {
            self.fork_timeline()?;
        }
        (self.trace)(format_args!("{} archivers, faults: {:?}", self.machines.len(), self.faults));
        self.jobs.has_evictions = self.draws.pods.bool();
        self.play(TURNS, write_percent)?;

        // End the faults, and do what a schedule would do next.
        self.end_faults()?;
        self.check_offers()?;
        for round in 0..4 {
            for _ in 0..CALM_TURNS / 4 {
                self.turn(if round < 3 { write_percent } else { 0 })?;
            }
            self.check_restores()?;
            if matches!(round, 1 | 2) {
                self.save_now(true)?;
            }
        }
        self.check_recovered()?;
        // Retention may refuse to delete a snapshot while a later one is corrupt. A real schedule would save again and
        // repeat that deletion, after which the history expires. Do the same before checking that it has expired.
        self.delete_all_but_last()?;
        if !self.jobs.doomed.is_empty() {
            self.save_now(true)?;
            self.delete_all_but_last()?;
        }
        self.check_pruned()?;
        self.check_recovered()?;
        self.run_without_archive()
    }

    /// Lets a late chunk arrive after a rollback. Drawn one by one, these faults rarely meet in this order.
    fn fork_timeline(&mut self) -> Result<(), Violation> {
        let [before, undone, after] = [(); 3].map(|()| self.draws.faults.u32(1..5));
        self.machines = vec![Machine::down(), Machine::down()];
        let script = format!(
            "start 0; write {before}; hold 0; write {undone}; back {undone}; start 1; write {after}; release 0; verify"
        );
        self.play_script(&script)
    }

    /// Begins again with a target that gets only snapshots. Its cluster is often idle, so saves repeat a revision.
    fn run_without_archive(&mut self) -> Result<(), Violation> {
        let trace = &mut |line: fmt::Arguments<'_>| (self.trace)(line);
        let mut world = World::new(self.draws.faults.u64(..), trace);
        world.machines = vec![Machine::down()];
        world.has_archive = false;
        world.jobs.has_evictions = world.draws.pods.bool();
        world.faults = PLAIN_FAULTS.into_iter().filter(|_| world.draws.faults.bool()).collect();
        (world.trace)(format_args!("no archive, faults: {:?}", world.faults));
        let write_percent = [0, 1, 5][world.draws.faults.usize(..3)];
        world.play(TURNS / 2, write_percent)
    }

    fn play(&mut self, turns: u32, write_percent: u32) -> Result<(), Violation> {
        for _ in 0..turns {
            self.turn(write_percent)?;
            match self.draws.faults.u32(..1000) {
                0..16 => self.inject()?,
                16..34 => self.start_job(),
                34 => self.check_offers()?,
                _ => {}
            }
            if self.draws.checks.u32(..100) == 0 {
                self.check_restores()?;
            }
        }
        Ok(())
    }

    /// Restarts all writers with another binary.
    fn switch_to(&mut self, release: Option<Release>) -> Result<(), Violation> {
        (self.trace)(format_args!("the writers are of the release {release:?}"));
        self.machines.iter_mut().for_each(|machine| machine.process = None);
        self.shared.store.release.set(release);
        self.kill_jobs()
    }

    fn now_ms(&self) -> i64 {
        self.shared.clocks.borrow().now_ms
    }

    /// Returns the archive for a check. Its requests neither fail nor yield.
    fn reader(&self) -> Archive {
        let memory = Memory::new(&self.shared.store, true);
        Archive::in_folder(Folder::in_memory(memory), self.keyring.clone())
    }

    fn turn(&mut self, write_percent: u32) -> Result<(), Violation> {
        let Draws { faults, steps, .. } = &mut self.draws;
        self.shared.clocks.borrow_mut().now_ms += faults.i64(1..TURN_MS_MAX);
        let now_ms = self.shared.clocks.borrow().now_ms;
        self.shared.store.now_ms.set(now_ms);
        if faults.u32(..100) < write_percent {
            self.shared.cluster.borrow_mut().write(now_ms, faults);
        }
        for (number, machine) in self.machines.iter_mut().enumerate() {
            if machine.paused_until_ms > now_ms {
                continue;
            }
            let process = machine.process.get_or_insert_with(|| {
                self.outcome.starts += 1;
                Process::start(number, self.shared.clone(), steps.fork())
            });
            self.shared.clocks.borrow_mut().turns_ms[number].push(now_ms);
            process.is_held = machine.held_until_ms > now_ms;
            process.turn(steps, self.trace);
            if process.archiver.is_finished() {
                machine.process = None;
                machine.paused_until_ms = now_ms + steps.i64(0..40_000);
            }
        }
        if faults.u32(..50) == 0 {
            self.shared.store.failure_percent.set(0);
        }
        self.advance_jobs()
    }

    /// Logs the objects that have appeared or vanished, and between them the lines of the tasks.
    fn log_objects(&mut self) {
        let now_ms = self.now_ms();
        let journal = self.shared.store.journal.borrow();
        let mut lines = self.shared.unlogged.borrow_mut();
        loop {
            while let Some((_, line)) = lines.pop_front_if(|(tick, _)| *tick <= self.logged) {
                (self.trace)(format_args!("{now_ms} {line}"));
            }
            let Some((sign, name)) = journal.get(self.logged) else { return };
            (self.trace)(format_args!("{now_ms} {sign} {name}"));
            self.logged += 1;
        }
    }
}
