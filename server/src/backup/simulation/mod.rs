//! Simulates an archive from a seed: a model cluster, one or two archivers, saves, retention, merges and faults.
//!
//! The archiver and all commands are the real ones. They run as futures on a store in memory, and a seed decides
//! which of them takes the next step. `simulate --archive` runs many seeds.
//!
//! ```text
//! cluster      the model, with rollbacks, losses, stale members, compactions and changes of users
//! store        the objects, with failing requests and a write-once mode
//! process      performs the actions of one archiver
//! jobs         saves, deletions, merges and restores, which run beside the archivers
//! invariants   the checks
//! ```

mod cluster;
mod invariants;
mod jobs;
mod process;
mod store;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::rc::Rc;

use self::cluster::Cluster;
use self::jobs::{Jobs, Saved};
use self::process::{Process, Shared};
pub(crate) use self::store::Memory;
use self::store::Store;
use super::archive::{Archive, DELAY_MS_MAX};
use super::archiver::{Event, Moment};
use super::encryption::Keyring;
use super::location::Folder;

/// The start of each run, in 2026.
const START_MS: i64 = 1_790_000_000_000;
/// Each turn takes up to this long.
const TURN_MS_MAX: i64 = 400;
const TURNS: u32 = 2500;
/// Enough turns for several surveys.
const CALM_TURNS: u32 = 1000;
/// The machines of two archivers, and the machine that saves snapshots.
const MACHINES: usize = 3;
const SAVER: usize = 2;

/// Takes a line of the event log.
pub type Trace<'a> = dyn FnMut(fmt::Arguments<'_>) + 'a;

#[derive(Debug)]
#[non_exhaustive]
pub struct Violation {
    pub invariant: &'static str,
    pub text: String,
}

#[derive(Debug)]
#[non_exhaustive]
pub struct Outcome {
    /// The restores that were compared with the model.
    pub restores: u64,
    /// The starts of archivers.
    pub starts: u64,
    pub violation: Option<Violation>,
}

/// The true time, and the wall clock of each machine.
struct Clocks {
    now_ms: i64,
    offsets_ms: [i64; MACHINES],
    /// The true time of each jump, its machine, and the new offset.
    jumps: Vec<(i64, usize, i64)>,
}

impl Clocks {
    fn moment(&self, machine: usize) -> Moment {
        Moment {
            monotonic_ms: self.now_ms - START_MS,
            time_ms: self.now_ms + self.offsets_ms[machine],
        }
    }

    /// Whether some clock showed a time between two true times. Writers round a time up by 1 ms.
    ///
    /// An archiver keeps its span across a small jump ahead. The skipped times belong to the moment of that jump.
    fn showed(&self, time_ms: i64, from_ms: i64, to_ms: i64) -> bool {
        (0..MACHINES).any(|machine| {
            let own = self.jumps.iter().filter(|jump| jump.1 == machine);
            let before = own.clone().rfind(|jump| jump.0 < from_ms).map_or(0, |jump| jump.2);
            let mut last = from_ms + before;
            let mut offset_ms = before;
            for &(at_ms, _, new_ms) in own.filter(|jump| (from_ms..=to_ms).contains(&jump.0)) {
                let is_small = (0..=DELAY_MS_MAX).contains(&(new_ms - offset_ms));
                let reached_ms = at_ms + if is_small { new_ms } else { offset_ms };
                if (last..=reached_ms + 1).contains(&time_ms) {
                    return true;
                }
                last = at_ms + new_ms;
                offset_ms = new_ms;
            }
            (last..=to_ms + offset_ms + 1).contains(&time_ms)
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Kill,
    Stop,
    Freeze,
    ClockJump,
    Failover,
    Rollback,
    Compaction,
    Users,
    Outage,
    Corruption,
    Loss,
    StaleMember,
    LostCluster,
}

const MARKER: &str = "quorate-archive";
/// The prefixes of the objects that faults hit, the likelier ones twice.
const DAMAGED: [&str; 7] = ["chunks/", "chunks/", "bases/", "../", "../", "timelines/", MARKER];

const FAULTS: [Fault; 13] = [
    Fault::Kill,
    Fault::Stop,
    Fault::Freeze,
    Fault::ClockJump,
    Fault::Failover,
    Fault::Rollback,
    Fault::Compaction,
    Fault::Users,
    Fault::Outage,
    Fault::Corruption,
    Fault::Loss,
    Fault::StaleMember,
    Fault::LostCluster,
];

#[derive(Default)]
struct Machine {
    process: Option<Process>,
    /// The true time until which the machine is down or frozen.
    paused_until_ms: i64,
}

struct World<'a> {
    rng: fastrand::Rng,
    trace: &'a mut Trace<'a>,
    shared: Shared,
    store: Rc<Store>,
    /// The archive as the invariants read it.
    reader: Archive,
    machines: Vec<Machine>,
    jobs: Jobs,
    /// The names that the event log has shown.
    logged: BTreeSet<String>,
    /// Whether any object was corrupted or lost.
    is_damaged: bool,
    /// Whether this seed corrupts objects.
    rots: bool,
    /// Whether this seed saves snapshots without a quorum.
    has_stale_members: bool,
    restores: u64,
    starts: u64,
}

/// Runs one seed. The same seed always gives the same event log.
pub fn run<'a>(seed: u64, trace: &'a mut Trace<'a>) -> Outcome {
    let mut world = World::new(seed, trace);
    let violation = world.run().err();
    Outcome { restores: world.restores, starts: world.starts, violation }
}

impl<'a> World<'a> {
    fn new(seed: u64, trace: &'a mut Trace<'a>) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let store = Rc::new(Store {
            objects: RefCell::new(BTreeMap::new()),
            is_write_once: rng.u32(..3) == 0,
            refuses_deletes: Cell::new(false),
            failure_percent: Cell::new(0),
            rng: RefCell::new(rng.fork()),
        });
        let archive = |is_reliable| {
            let memory = Memory { store: Rc::clone(&store), is_reliable };
            Archive::in_folder(Folder::in_memory(memory), Keyring::default())
        };
        let clocks = Clocks { now_ms: START_MS, offsets_ms: [0; MACHINES], jumps: Vec::new() };
        let shared = Shared {
            cluster: Rc::new(RefCell::new(Cluster::new(START_MS))),
            clocks: Rc::new(RefCell::new(clocks)),
            archive: Rc::new(archive(false)),
        };
        Self {
            reader: archive(true),
            machines: std::iter::repeat_with(Machine::default).take(rng.usize(1..=2)).collect(),
            rng,
            trace,
            shared,
            store,
            jobs: Jobs::default(),
            logged: BTreeSet::new(),
            is_damaged: false,
            rots: false,
            has_stale_members: false,
            restores: 0,
            starts: 0,
        }
    }

    fn run(&mut self) -> Result<(), Violation> {
        // Each seed has only some kinds of faults, so that no kind hides the others in all seeds.
        let faults: Vec<Fault> = FAULTS.into_iter().filter(|_| self.rng.bool()).collect();
        self.rots = faults.contains(&Fault::Corruption);
        self.has_stale_members = faults.contains(&Fault::StaleMember);
        let write_percent = [1, 5, 20][self.rng.usize(..3)];
        (self.trace)(format_args!("{} archivers, faults: {faults:?}", self.machines.len()));
        for _ in 0..TURNS {
            self.turn(write_percent)?;
            match self.rng.u32(..1000) {
                0..8 => self.rng.choice(&faults).into_iter().for_each(|fault| self.inject(*fault)),
                8..18 => self.start_job(),
                18..28 => self.check_restores()?,
                28 => self.check_offers()?,
                _ => {}
            }
        }

        // End the faults, and do what a schedule would do next.
        self.store.failure_percent.set(0);
        self.store.refuses_deletes.set(false);
        self.kill_jobs()?;
        (0..MACHINES).for_each(|machine| self.set_clock(machine, 0));
        self.machines.iter_mut().for_each(|machine| machine.paused_until_ms = 0);
        self.check_offers()?;
        for turn in 0..CALM_TURNS {
            self.turn(if turn < CALM_TURNS / 2 { write_percent } else { 0 })?;
            if turn == CALM_TURNS / 4 {
                self.start_save(true);
            }
        }
        self.check_restores()?;
        self.check_recovered()
    }

    fn now_ms(&self) -> i64 {
        self.shared.clocks.borrow().now_ms
    }

    fn turn(&mut self, write_percent: u32) -> Result<(), Violation> {
        self.shared.clocks.borrow_mut().now_ms += self.rng.i64(1..TURN_MS_MAX);
        let now_ms = self.now_ms();
        if self.rng.u32(..100) < write_percent {
            self.shared.cluster.borrow_mut().write(now_ms, &mut self.rng);
        }
        for (number, machine) in self.machines.iter_mut().enumerate() {
            if machine.paused_until_ms > now_ms {
                continue;
            }
            let process = machine.process.get_or_insert_with(|| {
                self.starts += 1;
                Process::start(number, self.shared.clone(), self.rng.fork())
            });
            process.turn(&mut self.rng, self.trace);
            if process.archiver.is_finished() {
                machine.process = None;
                machine.paused_until_ms = now_ms + self.rng.i64(0..40_000);
            }
        }
        if self.store.failure_percent.get() > 0 && self.rng.u32(..50) == 0 {
            self.store.failure_percent.set(0);
        }
        let result = self.advance_jobs();
        self.log_objects();
        result
    }

    /// Logs the objects that have appeared or vanished.
    fn log_objects(&mut self) {
        let objects = self.store.objects.borrow();
        if objects.keys().eq(&self.logged) {
            return;
        }
        let names: BTreeSet<String> = objects.keys().cloned().collect();
        let now_ms = self.now_ms();
        for name in names.symmetric_difference(&self.logged) {
            let sign = if names.contains(name) { '+' } else { '-' };
            (self.trace)(format_args!("{now_ms} {sign} {name}"));
        }
        self.logged = names;
    }

    fn set_clock(&mut self, machine: usize, offset_ms: i64) {
        let mut clocks = self.shared.clocks.borrow_mut();
        if std::mem::replace(&mut clocks.offsets_ms[machine], offset_ms) != offset_ms {
            let now_ms = clocks.now_ms;
            clocks.jumps.push((now_ms, machine, offset_ms));
            (self.trace)(format_args!("the clock of machine {machine} is off by {offset_ms} ms"));
        }
    }

    fn inject(&mut self, fault: Fault) {
        let now_ms = self.now_ms();
        let number = self.rng.usize(..self.machines.len());
        let until_ms = now_ms + self.rng.i64(0..40_000);
        let revision = self.shared.cluster.borrow().now().state.revision;
        (self.trace)(format_args!("{now_ms} {fault:?} at revision {revision}, machine {number}"));
        let machine = &mut self.machines[number];
        match fault {
            Fault::Kill => *machine = Machine { process: None, paused_until_ms: until_ms },
            Fault::Stop => {
                machine.process.iter_mut().for_each(|it| it.deliver(Event::Stop, self.trace))
            }
            Fault::Freeze => machine.paused_until_ms = until_ms,
            Fault::ClockJump => {
                let machine = if self.rng.u32(..4) == 0 { SAVER } else { number };
                let is_right = self.shared.clocks.borrow().offsets_ms[machine] == 0;
                let size_ms = [2000, 90_000, 3_600_000, 86_400_000][self.rng.usize(..4)];
                let offset_ms = if self.rng.bool() { size_ms } else { -size_ms };
                self.set_clock(machine, if is_right { offset_ms } else { 0 });
            }
            Fault::Failover => self.shared.cluster.borrow_mut().process += 1,
            Fault::Rollback => self.roll_back(),
            Fault::StaleMember => self.shared.cluster.borrow_mut().toggle_stale_member(),
            Fault::LostCluster => self.shared.cluster.borrow_mut().create_again(now_ms),
            Fault::Compaction => {
                let mut cluster = self.shared.cluster.borrow_mut();
                cluster.compacted = cluster.compacted.max(revision - self.rng.i64(0..4));
            }
            Fault::Users => self.shared.cluster.borrow_mut().change_users(now_ms, self.rng.u8(..4)),
            Fault::Outage => {
                self.store.failure_percent.set([10, 100][self.rng.usize(..2)]);
                self.store.refuses_deletes.set(self.rng.u32(..4) == 0);
            }
            Fault::Corruption | Fault::Loss => {
                let prefix = DAMAGED[self.rng.usize(..DAMAGED.len())];
                self.damage(fault, prefix);
            }
        }
    }

    /// Often writes as many revisions again before any archiver looks, which hides the rollback best.
    fn roll_back(&mut self) {
        let now_ms = self.now_ms();
        let mut cluster = self.shared.cluster.borrow_mut();
        let revisions = self.rng.usize(1..5);
        let id = cluster.now().id + u64::from(self.rng.u32(..5) == 0);
        cluster.roll_back(now_ms, revisions, id);
        for _ in 0..[0, revisions, revisions, revisions + 1][self.rng.usize(..4)] {
            cluster.write(now_ms, &mut self.rng);
        }
        let (revision, id) = (cluster.now().state.revision, cluster.now().id);
        (self.trace)(format_args!(
            "cluster {id} went back by {revisions}, and has revision {revision}"
        ));
    }

    /// Corrupts or removes an object whose name has this prefix.
    fn damage(&mut self, fault: Fault, prefix: &str) {
        // The invariant of retention compares the archive before and after a job.
        if self.jobs.is_comparing() {
            return;
        }
        let mut objects = self.store.objects.borrow_mut();
        let names: Vec<String> =
            objects.keys().filter(|name| name.starts_with(prefix)).cloned().collect();
        let Some(name) = self.rng.choice(&names) else { return };
        self.is_damaged = true;
        let mut bytes = objects.remove(name).expect("it was listed").to_vec();
        // Every command refuses a corrupt marker, and nothing repairs it.
        if fault == Fault::Corruption && name != MARKER && !bytes.is_empty() {
            let position = self.rng.usize(..bytes.len());
            bytes[position] ^= 0x55;
            if self.rng.u32(..4) == 0 {
                bytes.truncate(position + 1);
            }
            objects.insert(name.clone(), bytes.into());
            (self.trace)(format_args!("byte {position} of {name} is corrupt"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The cause of the seed 7300196: a save has read its clock in the last millisecond before a jump.
    #[test]
    fn rounded_time_before_a_jump_was_shown() {
        let jumps = vec![(0, SAVER, 90_000), (500, SAVER, 0)];
        let clocks = Clocks { now_ms: 1000, offsets_ms: [0; MACHINES], jumps };
        assert!(clocks.showed(90_501, 400, 600));
        assert!(!clocks.showed(90_502, 400, 600));
    }

    /// The cause of the seed 5503232.
    #[test]
    fn only_a_small_jump_shows_skipped_times() {
        for (size_ms, is_shown) in [(2000, true), (90_000, false)] {
            let jumps = vec![(500, 0, size_ms)];
            let clocks = Clocks { now_ms: 1000, offsets_ms: [size_ms, 0, 0], jumps };
            assert_eq!(clocks.showed(1500, 400, 600), is_shown);
            assert!(!clocks.showed(1500, 501, 600));
        }
    }
}
