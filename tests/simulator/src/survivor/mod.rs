//! The scenario of the file `recover`: a member is asked to leave its cluster, at first without need.
//!
//! A run has some false alarms, after which the majority is back, and then a real loss. Starts are slow, and some end in
//! a crash. Needless requests stay in place through power cuts. The invariants are:
//!
//! - **One cluster**: after a false alarm, only one cluster acknowledges writes.
//! - **No acknowledged write is lost**: a member that acknowledges a write has all earlier ones.
//! - **A real recovery finishes**, whatever the lost members respond, although the request has its old text.
//! - **A survivor bumps its revision once**, and first saves its history. It may have lagged, and may lose power meanwhile.
//! - **No member can replay the log from before a bump**, because that member would get other revisions.

mod world;

use quorate_logic::replica::{PeerData, Stamp};

use self::world::{Boot, Cut, World};
use super::invariants::Violation;
use super::member::CLUSTER_ID;
use super::runner::{Options, Scenario, SeedReport};
use quorate_seeds::Rng;

pub const SCENARIO: Scenario = Scenario { run_seed, possible: |_, _| false };

const FALSE_ALARMS: u64 = 2;
/// The longest start. A survivor gives silent members 10 s.
const START_MS_MAX: u64 = 25_000;
/// A running member reads the file within this time.
const NOTICE_MS: u64 = 3000;
/// The longest wait for members that are back, or for a survivor beside crash loops.
const SERVE_MS_MAX: u64 = 200_000;
/// The longest time that a survivor spends in its old cluster without a quorum.
const REJOIN_MS_MAX: u64 = 620_000;
/// About the number of disk operations in the start of a survivor.
const LEAVING_OPERATIONS: u64 = 100;

struct Run {
    world: World,
    /// The position of the member that all requests name.
    survivor: usize,
    /// Stamps the request with the given number, as one kind of `--start-dir` does.
    stamp: fn(u32) -> Stamp,
    requests: u32,
    rng: Rng,
}

fn run_seed(seed: u64, options: &Options) -> SeedReport {
    let mut rng = Rng::new(seed);
    let world = World::new(options, rng.fork());
    let stamps: [fn(u32) -> Stamp; 3] =
        [Stamp::Id, |number| Stamp::Modified(number.into()), |_| Stamp::Missing];
    let (survivor, stamp) = (rng.index(world.len()), *rng.pick(&stamps));
    let mut run = Run { world, survivor, stamp, requests: 0, rng };
    let result = run.run();
    run.world.report(result)
}

/// Runs only the loss of a majority, with a survivor that lags. The power fails in one disk operation of the survivor's
/// start, if the options say so. The report counts only the operations of that start.
pub fn run_cut(seed: u64, options: &Options) -> SeedReport {
    let mut rng = Rng::new(seed);
    let mut world = World::new(&Options { members: 3, ..*options }, rng.fork());
    world.cut = options.cut.map(|operation| Cut { operation, way: options.way });
    let mut run = Run { world, survivor: 0, stamp: Stamp::Id, requests: 0, rng };
    let result = run.lose_all_others();
    let disk_changes = run.world.leaving_operations;
    SeedReport { disk_changes, ..run.world.report(result) }
}

impl Run {
    fn lose_all_others(&mut self) -> Result<(), Violation> {
        self.world.form(SERVE_MS_MAX)?;
        self.serve_all()?;
        self.stop_all_and_ask(true)?;
        self.world.write(self.survivor, SERVE_MS_MAX, "a real recovery finishes")?;
        // The next start replays that write on the bumped state.
        self.world.cut_power(self.survivor);
        self.world.boot(self.survivor, Boot::QUICK);
        self.world.write(self.survivor, SERVE_MS_MAX, "a real recovery finishes")
    }

    fn run(&mut self) -> Result<(), Violation> {
        self.world.form(SERVE_MS_MAX)?;
        self.serve_all()?;
        for _ in 0..FALSE_ALARMS {
            self.withdraw()?;
            match self.rng.below(5) {
                0 => self.ask_before_slow_starts()?,
                1 => self.ask_beside_leader()?,
                2 => self.ask_beside_leaderless_members(self.world.len() - 1)?,
                3 => self.ask_beside_leaderless_members(self.world.len() / 2)?,
                _ => self.ask_while_serving()?,
            }
            self.serve_all()?;
            // A survivor that has rejoined spends its request while it serves.
            self.world.pass(NOTICE_MS)?;
            if self.rng.percent(60) {
                self.start_first_with_old_request()?;
                self.serve_all()?;
            }
        }
        self.withdraw()?;
        self.lose_majority()
    }

    fn others(&self) -> Vec<usize> {
        (0..self.world.len()).filter(|at| *at != self.survivor).collect()
    }

    /// Writes through every member. A wrong survivor and the majority then both acknowledge writes.
    fn serve_all(&mut self) -> Result<(), Violation> {
        (0..self.world.len())
            .try_for_each(|at| self.world.write(at, SERVE_MS_MAX, "a majority that is back serves"))
    }

    fn ask(&mut self) {
        self.requests += 1;
        self.world.set_request(self.survivor, Some((self.stamp)(self.requests)));
    }

    /// May remove the last request. Without a stamp, the next request counts only after that.
    fn withdraw(&mut self) -> Result<(), Violation> {
        if (self.stamp)(0) == Stamp::Missing || self.rng.percent(30) {
            self.world.set_request(self.survivor, None);
            self.world.pass(NOTICE_MS)?;
        }
        Ok(())
    }

    /// Lets the survivor miss a write. After a power cut, the others respond in time, but start slowly.
    fn ask_before_slow_starts(&mut self) -> Result<(), Violation> {
        let others = self.others();
        self.world.cut_power(self.survivor);
        self.world.write(others[0], SERVE_MS_MAX, "a majority that is back serves")?;
        others.iter().for_each(|at| self.world.cut_power(*at));
        self.ask();
        self.world.boot(self.survivor, Boot::QUICK);
        for at in others {
            let boot = Boot {
                silent_ms: self.rng.below(8000),
                starting_ms: self.rng.below(START_MS_MAX),
                crashes: *self.rng.pick(&[0, 0, 1, 2]),
                ..Boot::QUICK
            };
            self.world.boot(at, boot);
        }
        Ok(())
    }

    /// Lets the survivor miss a write. After a power cut, only `running` others are back, and cannot elect for a while.
    fn ask_beside_leaderless_members(&mut self, running: usize) -> Result<(), Violation> {
        let others = self.others();
        self.world.cut_power(self.survivor);
        self.world.write(others[0], SERVE_MS_MAX, "a majority that is back serves")?;
        others.iter().for_each(|at| self.world.cut_power(*at));
        self.ask();
        self.world.split(self.rng.below(START_MS_MAX));
        self.world.boot(self.survivor, Boot::QUICK);
        for (number, at) in others.into_iter().enumerate() {
            let silent_ms = if number < running { 0 } else { START_MS_MAX };
            self.world.boot(at, Boot { silent_ms, ..Boot::QUICK });
        }
        Ok(())
    }

    fn ask_beside_leader(&mut self) -> Result<(), Violation> {
        self.world.cut_power(self.survivor);
        self.ask();
        self.world.boot(self.survivor, Boot::QUICK);
        self.world.pass(NOTICE_MS)
    }

    fn ask_while_serving(&mut self) -> Result<(), Violation> {
        self.ask();
        self.world.pass(NOTICE_MS)
    }

    /// Cuts the power of all members. The others stay silent for longer than a survivor waits.
    fn start_first_with_old_request(&mut self) -> Result<(), Violation> {
        (0..self.world.len()).for_each(|at| self.world.cut_power(at));
        self.world.boot(self.survivor, Boot::QUICK);
        for at in self.others() {
            let silent_ms = self.rng.between(11_000, 15_000);
            self.world.boot(at, Boot { silent_ms, ..Boot::QUICK });
        }
        Ok(())
    }

    /// Cuts the power of all members, and starts the survivor with a request. It must keep each write that it has.
    fn stop_all_and_ask(&mut self, lags: bool) -> Result<(), Violation> {
        self.world.write(self.survivor, SERVE_MS_MAX, "a majority that is back serves")?;
        self.world.cut_power(self.survivor);
        let others = self.others();
        if lags {
            self.world.write_in_vain(others[0], SERVE_MS_MAX)?;
        }
        others.iter().for_each(|at| self.world.cut_power(*at));
        self.world.accept_new_cluster();
        self.ask();
        self.world.boot(self.survivor, Boot::QUICK);
        Ok(())
    }

    /// Loses a majority for good.
    fn lose_majority(&mut self) -> Result<(), Violation> {
        let lags = self.world.len() > 2 && self.rng.percent(50);
        self.stop_all_and_ask(lags)?;
        if self.rng.percent(50) {
            let operation = self.rng.between(1, LEAVING_OPERATIONS);
            self.world.cut = Some(Cut { operation, way: self.rng.next_u64() });
        }
        let mut within_ms = SERVE_MS_MAX;
        // The members that remain are too few for a quorum, even with the survivor. Or they run, but can never elect.
        let mut remaining = self.rng.index(self.world.len() / 2);
        if self.rng.one_in(10) {
            remaining = self.world.len() / 2;
            self.world.split(u64::MAX);
        }
        for (number, at) in self.others().into_iter().enumerate() {
            let starting_ms = self.rng.below(START_MS_MAX);
            let stuck = Boot { starting_ms: u64::MAX, ..Boot::QUICK };
            let boot = match self.rng.below(4) {
                _ if number < remaining => Boot { starting_ms, ..Boot::QUICK },
                0 => continue,
                1 => Boot { starting_ms, crashes: u64::MAX, ..stuck },
                2 => Boot { data: PeerData::Empty, ..stuck },
                _ => Boot { data: PeerData::Cluster(!CLUSTER_ID), ..stuck },
            };
            self.world.boot(at, boot);
        }
        if remaining == self.world.len() / 2 {
            within_ms = 2 * within_ms + REJOIN_MS_MAX;
        }
        self.world.write(self.survivor, within_ms, "a real recovery finishes")
    }
}
