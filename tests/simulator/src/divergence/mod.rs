//! The scenario of members that diverge. Each seed plants one kind of fault in a cluster that is otherwise healthy.
//!
//! The scenario knows which members it has made wrong, and expects:
//!
//! - **A member that has diverged stops**, within two seconds after a majority has applied the entry.
//! - **Only an outvoted member stops**: no right member, and no member at all while no majority agrees.
//! - **No acknowledged write is lost** on the members that go on.
//! - **A member with another history confirms no read**, and keeps its data.
//!
//! All other scenarios of a cluster run the same check without these faults, and must never find a difference.

mod mistakes;
mod world;

use quorate_logic::replica::DivergenceCheck;
use quorate_logic::state_machine::internal;
use quorate_seeds::Rng;

use self::mistakes::Mistake;
use self::world::World;
use super::invariants::Violation;
use super::runner::{Options, Scenario, SeedReport};

pub const SCENARIO: Scenario = Scenario { run_seed, possible: |_, _| false };

const STOPS: &str = "a member that has diverged stops";
/// The promised time from a majority's application of an entry to the exit of a member that differs.
const STOP_MS_MAX: u64 = 2000;
/// The time in which members start, elect a leader, catch up, and hash their keys.
const RETURN_MS_MAX: u64 = 30_000;
/// The time for which the scenario watches members that must not stop.
const WATCH_MS: u64 = 4000;

struct Run {
    world: World,
    /// The positions of all members, in a random order. The situations take their roles from it.
    cast: Vec<usize>,
    rng: Rng,
}

fn run_seed(seed: u64, options: &Options) -> SeedReport {
    let mut rng = Rng::new(seed);
    let world = World::new(options, rng.fork());
    let mut cast = Vec::from_iter(0..world.len());
    cast.rotate_left(rng.index(world.len()));
    let mut run = Run { world, cast, rng };
    let result = run.run(seed);
    run.world.report(result)
}

impl Run {
    fn run(&mut self, seed: u64) -> Result<(), Violation> {
        self.world.form()?;
        for command in mistakes::preparations() {
            self.world.propose(self.cast[0], &command)?;
        }
        self.write_some(self.cast[0])?;
        if self.rng.percent(40) {
            // After a restart, the digests of the members begin at different entries.
            let at = *self.rng.pick(&self.cast);
            self.world.kill(at);
            self.write_some((at + 1) % self.cast.len())?;
            self.world.start(at)?;
            self.world.write(at)?;
        }
        // Two seeds in a row play the same situation, so that each size of a cluster gets it.
        match seed / 2 % 6 {
            0 | 1 => self.apply_differently(),
            2 => self.differ_without_majority(),
            3 => self.differ_since_before_the_check(),
            4 => self.clone_wrong_member(),
            _ => self.revert_majority(),
        }
    }

    fn majority(&self) -> usize {
        self.cast.len() / 2 + 1
    }

    fn write_some(&mut self, at: usize) -> Result<(), Violation> {
        (0..*self.rng.pick(&[1, 3, 40])).try_for_each(|_| self.world.write(at))
    }

    /// Lets a minority apply one entry differently. Each of its members, which may lead, must stop in time.
    fn apply_differently(&mut self) -> Result<(), Violation> {
        let wrong = self.cast[..1 + self.rng.index(self.cast.len() - self.majority())].to_vec();
        let right = self.cast[wrong.len()];
        // A member that has just received a state snapshot first compares it with its peers.
        self.world.pass(WATCH_MS)?;
        self.world.allow_exits(&wrong);
        self.world.plant(Mistake::any(&mut self.rng), &wrong, right)?;
        self.world.wait_until_majority_has_applied(right)?;
        self.world.wait_stopped(&wrong, STOP_MS_MAX, STOPS)?;
        self.write_some(right)?;
        self.world.pass(WATCH_MS)
    }

    /// Lets one member of a bare quorum differ. It must stop only once a further member has caught up.
    fn differ_without_majority(&mut self) -> Result<(), Violation> {
        let (wrong, right) = (self.cast[0], self.cast[1]);
        let away = self.cast[self.majority()..].to_vec();
        self.world.pass(WATCH_MS)?;
        away.iter().for_each(|at| self.world.kill(*at));
        self.world.plant(Mistake::any(&mut self.rng), &[wrong], right)?;
        self.write_some(right)?;
        self.world.pass(WATCH_MS)?;
        self.world.require_difference(right, wrong)?;

        self.world.allow_exits(&[wrong]);
        self.world.start(away[0])?;
        self.world.wait_stopped(&[wrong], RETURN_MS_MAX, STOPS)?;
        self.world.write(right)
    }

    /// Lets the keys of a member differ while the check is off, as under an older release. A compaction must reveal that.
    fn differ_since_before_the_check(&mut self) -> Result<(), Violation> {
        let (wrong, right) = (self.cast[0], self.cast[1]);
        self.world.pass(WATCH_MS)?;
        self.world.restart_all(DivergenceCheck::Off)?;
        self.world.plant(Mistake::of_keys(&mut self.rng), &[wrong], right)?;
        self.world.write(wrong)?;
        self.world.pass(WATCH_MS)?;

        self.world.allow_exits(&[wrong]);
        self.world.restart_all(DivergenceCheck::EntriesAndCompactions)?;
        self.compact(right)?;
        self.world.wait_stopped(&[wrong], RETURN_MS_MAX, STOPS)?;
        self.world.write(right)
    }

    /// Lets a wrong member donate its state to those that were away, so that the wrong state is in the majority.
    fn clone_wrong_member(&mut self) -> Result<(), Violation> {
        let (wrong, right) = (self.cast[0], self.cast[1]);
        let away = self.cast[self.majority()..].to_vec();
        self.world.pass(WATCH_MS)?;
        away.iter().for_each(|at| self.world.kill(*at));
        self.world.plant(Mistake::of_keys(&mut self.rng), &[wrong], right)?;
        self.world.write(wrong)?;
        self.world.pass(WATCH_MS)?;
        away.iter().try_for_each(|at| self.world.donate(wrong, *at))?;

        // The right members forget what they have seen.
        self.world.restart_all(DivergenceCheck::EntriesAndCompactions)?;
        self.world.write(right)?;
        self.compact(right)?;
        self.world.pass(RETURN_MS_MAX / 2)?;
        self.world.require_difference(right, wrong)
    }

    /// Compacts at a revision that has the planted entry. A member that has dropped a write is one revision behind.
    fn compact(&mut self, at: usize) -> Result<(), Violation> {
        self.world.write(at)?;
        self.world.write(at)?;
        self.world.propose(at, &internal::compact(self.world.revision(at) - 1))
    }

    /// Puts a majority back to copies of its disks, and lets it take writes while the others are away.
    fn revert_majority(&mut self) -> Result<(), Violation> {
        let (reverted, intact) = self.cast.split_at(self.majority());
        let (reverted, intact) = (reverted.to_vec(), intact.to_vec());
        self.world.pass(WATCH_MS)?;
        let copies = self.world.copy_disks(&reverted);
        // With elections, the lost history has terms that the copies will use again, or never reach.
        for _ in 0..*self.rng.pick(&[0, 0, 1, 3]) {
            self.world.restart_all(DivergenceCheck::EntriesAndCompactions)?;
            self.world.write(intact[0])?;
        }
        self.write_some(intact[0])?;
        self.world.pass(WATCH_MS)?;
        let lost_writes = self.world.revert(copies)?;
        for _ in 0..*self.rng.pick(&[0, 0, 2]) {
            self.world.write(reverted[0])?;
            self.world.restart_all(DivergenceCheck::EntriesAndCompactions)?;
        }
        self.write_some(reverted[0])?;

        self.world.allow_exits(&intact);
        intact.iter().try_for_each(|at| self.world.start_with_doomed_read(*at))?;
        self.world.wait_stopped(&intact, RETURN_MS_MAX, STOPS)?;
        self.world.write(reverted[0])?;
        intact.iter().try_for_each(|at| self.world.require_stored(*at, &lost_writes))
    }
}
