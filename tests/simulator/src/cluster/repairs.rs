//! The scenario of damaged state stores. Pages change under running and stopped members, beside crashes and cut links.
//!
//! All invariants of the [cluster scenario](super) hold, so no client gets other data. Only a member that the scenario has
//! damaged may report damage. Members that restart for a repair leave a quorum, and in the end all are repaired.
//!
//! Half of the seeds damage a minority. The others damage all members but one, and keep whole WALs: a repair fails by design
//! if the only donor is behind the oldest segment.

use std::collections::BTreeSet;
use std::path::Path;

use quorate_seeds::Rng;

use super::faults::FaultPlan;
use super::machine::Machine;
use super::run::Run;
use super::situations::SECOND_US;
use super::{Plan, REQUESTS_PER_SEED};
use crate::coverage::{Activity, Fault};
use crate::fs::Damage;
use crate::invariants::Violation;
use crate::member::STORE_PATH;
use crate::runner::{Options, Scenario, SeedReport, run_abortable};

pub const SCENARIO: Scenario = Scenario { run_seed, possible };

/// The reason for the repair of a member that has noticed nothing.
pub(super) const FORCED: &str = "forced";
/// The most turns in which the cluster forms.
const FORMING_TURNS_MAX: u64 = 60_000;
/// One in so many corruptions of a store comes on the same day as the last one.
const RELAPSE_ONE_IN: u64 = 400;

fn possible(fault: Fault, activity: Activity) -> bool {
    match activity {
        Activity::Repair => matches!(fault, Fault::Crash | Fault::Kill),
        Activity::Lead
        | Activity::Follow
        | Activity::Elect
        | Activity::Lag
        | Activity::Recovery => fault == Fault::Damage,
        _ => false,
    }
}

fn run_seed(seed: u64, options: &Options) -> SeedReport {
    let options = *options;
    run_abortable(seed, move || play(seed, &options))
}

fn play(seed: u64, options: &Options) -> SeedReport {
    let mut rng = Rng::new(seed);
    let mut plan = Plan::draw(&mut rng, options.members);
    plan.grow_flushes_in_some_seeds(seed);
    let faults = std::mem::take(&mut plan.faults).with_damage();
    play_with_damage(plan, faults, &mut rng, options)
}

/// Forms the cluster of a `plan` without faults. Then damages stores beside the `faults`.
pub(super) fn play_with_damage(
    mut plan: Plan,
    mut faults: FaultPlan,
    rng: &mut Rng,
    options: &Options,
) -> SeedReport {
    let hits_majority = !faults.changes_members() && rng.percent(50);
    // A full disk would shorten the WAL.
    faults.disks &= !hits_majority;
    plan.traffic.shape.value_bytes_max = *rng.pick(&[300, 1500]);
    for member in plan.members.iter_mut().filter(|_| hits_majority) {
        member.store.segments_max = 0;
    }
    plan.traffic.shape.has_repetitions = options.compresses;
    for member in &mut plan.members {
        member.store.compresses = options.compresses;
    }
    let others = plan.members.len() - 1;
    let mut run = Run::new(plan, rng, options.echo);
    let result = run.form().and_then(|()| {
        run.begin_faults(faults)?;
        run.repairs.founders = others + 1;
        run.repairs.damaged_max = if hits_majority { others } else { others / 2 };
        run.run(REQUESTS_PER_SEED)
    });
    let disk_changes = run.disk_changes();
    run.traffic.record.report(result, disk_changes)
}

/// The repairs of a run, by the positions of the machines.
#[derive(Default)]
pub(super) struct Repairs {
    /// The most members that are damaged at once; 0 in other scenarios.
    pub(super) damaged_max: usize,
    /// The number of the first members. Only they are damaged, because a new member's store may not list its peers yet.
    pub(super) founders: usize,
    /// The members that have left in their turn, and are not ready again.
    pub(super) away: BTreeSet<usize>,
}

fn is_damaged(machine: &Machine) -> bool {
    machine.node.is_damaged() && !machine.is_off
}

impl Run {
    /// Runs until all members vote, and have flushed the state with which the last one has joined.
    fn form(&mut self) -> Result<(), Violation> {
        for _ in 0..FORMING_TURNS_MAX {
            let voters = self.agreement.newest().map_or(0, |state| state.conf_state.voters.len());
            if voters == self.machines.len() {
                self.settle()?;
                self.serve_for(SECOND_US)?;
                self.settle()?;
                return (0..voters).try_for_each(|at| self.stop(at));
            }
            self.turn(false)?;
        }
        Err(Violation::new("a healthy cluster serves", "it does not form".to_owned()))
    }

    /// Damages the given `page` of a store, or a random one, unless too many stores are damaged.
    pub(super) fn damage_store(&mut self, at: usize, role: Activity, page: Option<usize>) {
        let damaged = self.machines.iter().filter(|machine| is_damaged(machine)).count();
        let has_donor = !self.faults.changes_members() || self.can_lose_disk(at);
        let machine = &mut self.machines[at];
        if machine.node.is_damaged() {
            // The damage may have hit a free page. The repair lets the member take further damage.
            if let Some(process) = machine.process.as_ref().filter(|_| self.rng.percent(30)) {
                machine.node.store.corrupt(false);
                process.handle.report_damage(FORCED);
            }
            return;
        }
        // The member may be between its installation and its start.
        let is_target =
            at < self.repairs.founders && !machine.has_lost_disk && machine.pull.is_none();
        if damaged == self.repairs.damaged_max || !has_donor || !is_target {
            return;
        }
        let disk = machine.node.disk();
        let pages = disk.written_pages(Path::new(STORE_PATH));
        let page = page.unwrap_or_else(|| *self.rng.pick(&pages));
        let damage = match self.rng.below(8) {
            // The count of a page is in its third byte.
            0 | 1 => Damage::Bit(16 + self.rng.index(4)),
            2 => Damage::Bit(self.rng.index(8 * 1024)),
            3 => Damage::Zeros(*self.rng.pick(&[512, 4096])),
            4 | 5 => Damage::Former,
            6 => Damage::CopyOf(*self.rng.pick(&pages)),
            _ => Damage::Unreadable,
        };
        disk.damage(Path::new(STORE_PATH), page, damage);
        match damage {
            Damage::Unreadable => machine.node.store.has_bad_sector = true,
            _ => machine.node.store.corrupt(self.rng.one_in(RELAPSE_ONE_IN)),
        }
        let record = &mut self.traffic.record;
        record.damages.pages += 1;
        record.coverage.hit(Fault::Damage, role);
        record.trace.line(format_args!("{} page {page} of the store: {damage:?}", machine.id()));
    }

    /// Scrubs each damaged store. If that finds nothing, the store must have the right rows. Then all are repaired.
    pub(super) fn repair_all(&mut self) -> Result<(), Violation> {
        while let Some(at) = self.machines.iter().position(is_damaged) {
            let machine = &mut self.machines[at];
            let Some(process) = &mut machine.process else {
                // The cluster has settled, so it has removed this member.
                machine.is_off = true;
                continue;
            };
            if process.flusher_activity().is_some() {
                self.turn(false)?;
            } else {
                // The first round may have begun before the damage.
                machine.node.scrub(process, true)?;
                machine.node.scrub(process, true)?;
                if process.handle.damage().is_none() && !process.handle.has_failed_read() {
                    machine.node.inspect(process, &mut self.traffic)?;
                }
                machine.node.store.corrupt(false);
                process.handle.report_damage(FORCED);
            }
            self.settle()?;
        }
        Ok(())
    }
}
