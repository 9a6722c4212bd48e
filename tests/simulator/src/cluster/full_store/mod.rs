//! The scenario of early compaction: floods of large and small writes meet a small quota.
//!
//! Each seed first plays one of the [`situations`] in an otherwise healthy cluster. Then the usual clients and faults
//! begin, while floods, backups and mass deletions come and go at random. In the end, the store must heal by itself.
//!
//! All invariants of the [cluster scenario](super) hold throughout, and so do those of [`promise`]:
//!
//! - No write is refused and no alarm is raised while live data has stayed below 85 % of the quota, the disks have room, and
//!   all members have the setting.
//! - The cluster compacts by itself only from 90 % on, with at least 5 % of history and less than 95 % of live data, and
//!   not far above its quota.
//! - Such a compaction keeps half of the history's bytes, and passes a mass deletion only if writes need its space.
//! - The store stays bounded.

mod load;
mod promise;
mod quota;
mod situations;

use quorate_logic::replica::AutoCompaction;
use quorate_seeds::Rng;

use self::load::{Kind, Load, ballast_deletion};
use self::promise::{Promise, Settings};
use self::situations::SITUATIONS;
use super::Plan;
use super::faults::FaultPlan;
use super::machine::Machine;
use super::run::Run;
use super::situations::{IN_ORDER, SECOND_US};
use crate::invariants::Violation;
use crate::member::plan::{MemberPlan, WhenFull};
use crate::model::Request;
use crate::model::sizes::StoreSize;
use crate::network::Quality;
use crate::runner::{Options, Scenario, SeedReport};

pub const SCENARIO: Scenario = Scenario { run_seed, possible: |_, _| false };

/// One percent is 1,000 bytes, which makes event logs easy to read.
const QUOTA_BYTES: u64 = 100_000;
/// The time within which writes must return, once live data is below 85 %.
const HEALING_US: u64 = 30 * SECOND_US;
/// The time within which a healthy cluster does each other step of a situation.
const STEP_US: u64 = 120 * SECOND_US;
/// The mean number of turns between two changes of the load, among the faults.
const TURNS_PER_LOAD: u64 = 2500;
/// The requests of the usual clients, and the factor by which they are slower than in other scenarios.
const USUAL_REQUESTS: u64 = 120;
const USUAL_CLIENTS_SLOWDOWN: u64 = 16;

/// The part of a [`Run`] that only this scenario has.
pub(super) struct FullStore {
    load: Load,
    promise: Promise,
    /// The kinds of writers that come and go at random. It is empty while a situation decides the load.
    random_kinds: Vec<Kind>,
    /// No state snapshot makes progress, as over a slow link.
    holds_transfers: bool,
}

/// Returns the settings of a member in this scenario, also of one that joins later.
pub(super) fn adapt(mut plan: MemberPlan) -> MemberPlan {
    // The promises are about time, so a compaction or a large write must not take hundreds of steps.
    plan.step = 20;
    plan.flush.batch_bytes *= 4;
    plan.flush.unflushed_bytes_max *= 4;
    plan.store.segment_bytes = plan.store.segment_bytes.max(32 << 10);
    // Each compaction that no client has asked for is then an early one.
    plan.auto_compaction = AutoCompaction::Off;
    plan
}

fn run_seed(seed: u64, options: &Options) -> SeedReport {
    let mut rng = Rng::new(seed);
    let mut plan = Plan::draw(&mut rng, options.members);
    let faults = std::mem::take(&mut plan.faults).with_floods();
    let quality = std::mem::replace(&mut plan.quality, IN_ORDER);
    // The writers of a flood count as clients too.
    plan.traffic.clients = 5;
    plan.traffic.shape.keys = 12;
    plan.traffic.shape.weights = [25, 40, 6, 25, rng.below(2), 4];
    for member in &mut plan.members {
        member.quota_bytes = Some(QUOTA_BYTES);
        member.when_full = Some(WhenFull::Compacts);
    }
    let mut run = Run::new(plan, &mut rng, options.echo);
    run.traffic.has_operator = false;
    run.full_store = Some(FullStore {
        load: Load::new(rng.fork()),
        promise: Promise::new(Settings { quota_bytes: QUOTA_BYTES, may_compact: true }),
        random_kinds: Vec::new(),
        holds_transfers: false,
    });

    let situation = SITUATIONS[(seed % SITUATIONS.len() as u64) as usize];
    let result = run
        .await_step("the cluster forms", Run::is_formed)
        .and_then(|()| situation(&mut run))
        .and_then(|()| run.heal())
        .and_then(|()| run.flood_among_faults(faults, quality));
    let disk_changes = run.disk_changes();
    run.traffic.record.report(result, disk_changes)
}

/// The hooks of a run.
impl Run {
    pub(super) fn holds_transfers(&self) -> bool {
        self.full_store.as_ref().is_some_and(|store| store.holds_transfers)
    }

    /// Returns whether the usual clients may send now. At full speed, they would be done before a flood fills the store.
    pub(super) fn may_send_beside_floods(&mut self) -> bool {
        self.full_store.is_none() || self.rng.one_in(USUAL_CLIENTS_SLOWDOWN)
    }

    pub(super) fn turn_of_floods(&mut self) -> Result<(), Violation> {
        let Some(store) = &mut self.full_store else { return Ok(()) };
        store.load.turn(&mut self.machines, &mut self.traffic, self.now_us)?;
        if !store.random_kinds.is_empty() && self.rng.one_in(TURNS_PER_LOAD) {
            self.draw_load()?;
        }
        Ok(())
    }

    pub(super) fn check_promise(&mut self) -> Result<(), Violation> {
        let (Some(store), Some(newest)) = (&mut self.full_store, self.agreement.newest()) else {
            return Ok(());
        };
        let traffic = &mut self.traffic;
        let before = store.promise.compacted();
        let model = traffic.checker.history().model();
        store.promise.check(model, newest, traffic.no_space_total, &traffic.asked_compactions)?;
        let (compacted, size) = (store.promise.compacted(), store.promise.size());
        if compacted != before {
            let ms = self.now_us / 1000;
            traffic.record.trace.line(format_args!("at {ms} ms, compacted {compacted}: {size:?}"));
        }
        Ok(())
    }
}

/// The second half of a run.
impl Run {
    fn flood_among_faults(&mut self, faults: FaultPlan, quality: Quality) -> Result<(), Violation> {
        let mut kinds = vec![Kind::Large, Kind::Large, Kind::Large, Kind::Small, Kind::KeptValue];
        match self.rng.below(6) {
            // Live data may outgrow the quota.
            0 | 1 => kinds.extend([Kind::Ballast; 2]),
            2 => self.grow_live_data(70)?,
            3 => {
                let lacking = self.any_member();
                self.restart_all(QUOTA_BYTES, |at| at != lacking)?;
            }
            _ => {}
        }
        // These faults include full disks.
        if faults.disks {
            self.store().promise.suspend();
        }
        self.faults = faults;
        self.network.set_quality(quality);
        self.store().random_kinds = kinds;
        self.draw_load()?;
        self.suffer_faults(self.traffic.record.requests + USUAL_REQUESTS)?;

        self.store().random_kinds.clear();
        self.store().load.end_writers();
        self.recover()?;
        let lacks_setting =
            |machine: &Machine| machine.node.member.plan().when_full == Some(WhenFull::Refuses);
        if self.machines.iter().any(lacks_setting) {
            self.restart_all(QUOTA_BYTES, |_| true)?;
        }
        let processes = self.machines.iter_mut().filter_map(|machine| machine.process.as_mut());
        processes.for_each(|process| process.check_free_space());
        self.heal()?;
        self.compare_and_restart()
    }

    /// Replaces the writers. A backup with a stopped client, or a mass deletion, may begin too.
    fn draw_load(&mut self) -> Result<(), Violation> {
        let members = self.members();
        let store = self.full_store.as_mut().expect("the scenario has a full store");
        store.load.end_writers();
        for at in members {
            for _ in 0..self.rng.between(1, 2) {
                store.load.add_writers(at, *self.rng.pick(&store.random_kinds), 1);
            }
            if self.rng.one_in(6) {
                store.load.begin_backup(at, &self.machines[at], false);
            }
        }
        if self.rng.one_in(6) {
            let at = self.any_member();
            self.send_to(at, ballast_deletion())?;
        }
        Ok(())
    }
}

/// The steps of situations.
impl Run {
    fn store(&mut self) -> &mut FullStore {
        self.full_store.as_mut().expect("the scenario has a full store")
    }

    fn promise(&self) -> &Promise {
        &self.full_store.as_ref().expect("the scenario has a full store").promise
    }

    fn load(&self) -> &Load {
        &self.full_store.as_ref().expect("the scenario has a full store").load
    }

    fn size(&self) -> StoreSize {
        self.promise().size()
    }

    /// Returns the positions of the listed members.
    fn members(&self) -> Vec<usize> {
        (0..self.machines.len()).filter(|at| self.is_listed(self.machines[*at].id())).collect()
    }

    /// Returns the most alarms that any running member has.
    fn count_alarms(&self) -> usize {
        let processes = self.machines.iter().filter_map(|machine| machine.process.as_ref());
        processes.map(|process| process.handle.alarms().len()).max().unwrap_or(0)
    }

    fn any_member(&mut self) -> usize {
        let members = self.members();
        *self.rng.pick(&members)
    }

    fn send_to(&mut self, at: usize, request: Request) -> Result<(), Violation> {
        let machine = &mut self.machines[at];
        let Some(process) = &machine.process else { return Ok(()) };
        self.traffic.send_request(process, &mut machine.node.calls, request).map(drop)
    }

    /// Runs without the usual clients until `is_reached`, for at most `span_us`. Returns whether it was reached.
    fn run_until(
        &mut self,
        span_us: u64,
        is_reached: impl Fn(&Self) -> bool,
    ) -> Result<bool, Violation> {
        let until_us = self.now_us + span_us;
        while !is_reached(self) {
            if self.now_us >= until_us {
                return Ok(false);
            }
            self.turn(false)?;
        }
        Ok(true)
    }

    fn run_for(&mut self, span_us: u64) -> Result<(), Violation> {
        self.run_until(span_us, |_| false).map(drop)
    }

    /// Runs until a step of a situation is done. `step` names it for the event log.
    fn await_step(&mut self, step: &str, is_done: impl Fn(&Self) -> bool) -> Result<(), Violation> {
        let ms = self.now_us / 1000;
        self.traffic.record.trace.line(format_args!("at {ms} ms, waiting until {step}"));
        let is_done = self.run_until(STEP_US, is_done)?;
        self.demand(is_done, "a healthy cluster serves")
    }

    fn demand(&self, holds: bool, invariant: &'static str) -> Result<(), Violation> {
        if holds {
            return Ok(());
        }
        let text = format!("{:?}{}", self.size(), self.describe_machines());
        Err(Violation::new(invariant, text))
    }

    /// Ends the floods, and runs until their last writes have answers.
    fn end_writers(&mut self) -> Result<(), Violation> {
        self.store().load.end_writers();
        let is_answered = |run: &Self| run.machines.iter().all(Machine::is_idle);
        let is_answered = self.run_until(HEALING_US, is_answered)?;
        self.demand(is_answered, "waiting writes complete")
    }

    /// Lets a single client write until `is_done`.
    fn write_until(
        &mut self,
        kind: Kind,
        is_done: impl Fn(&Self) -> bool,
    ) -> Result<(), Violation> {
        let at = self.any_member();
        self.store().load.add_writers(at, kind, 1);
        self.await_step(&format!("enough {kind:?} writes are done"), is_done)?;
        self.end_writers()
    }

    fn grow_live_data(&mut self, percent: u64) -> Result<(), Violation> {
        self.write_until(Kind::Ballast, |run| run.size().live_bytes >= QUOTA_BYTES * percent / 100)
    }

    fn delete_ballast(&mut self) -> Result<(), Violation> {
        self.send_to(self.leader()?, ballast_deletion())?;
        self.end_writers()
    }

    /// Stops all members, and starts them with this quota. `has_setting` takes the position of a member.
    fn restart_all(
        &mut self,
        quota_bytes: u64,
        has_setting: impl Fn(usize) -> bool,
    ) -> Result<(), Violation> {
        let when_full = |at| if has_setting(at) { WhenFull::Compacts } else { WhenFull::Refuses };
        self.restart_all_with(quota_bytes, when_full)
    }

    fn restart_all_with(
        &mut self,
        quota_bytes: u64,
        when_full: impl Fn(usize) -> WhenFull,
    ) -> Result<(), Violation> {
        let is_compacted_by_client =
            self.traffic.asked_compactions.contains(&self.promise().compacted());
        let has_setting = |at| match when_full(at) {
            WhenFull::Compacts => true,
            WhenFull::CompactsAfterClient => is_compacted_by_client,
            WhenFull::Refuses => false,
        };
        for at in 0..self.machines.len() {
            self.stop(at)?;
            let plan = self.machines[at].node.member.plan_mut();
            plan.quota_bytes = Some(quota_bytes);
            plan.when_full = Some(when_full(at));
        }
        let members = self.members();
        let settings =
            Settings { quota_bytes, may_compact: members.iter().any(|at| has_setting(*at)) };
        self.traffic.record.trace.line(format_args!("all members restart with {settings:?}"));
        let promise = &mut self.store().promise;
        promise.change_settings(settings);
        let is_far_above = promise.size().put_bytes > settings.far_above_bytes();
        if is_far_above || !members.iter().all(|at| has_setting(*at)) {
            promise.suspend();
        }
        self.await_step("all members serve", |run| {
            members.iter().all(|at| run.machines[*at].is_ready)
        })
    }

    /// Ends the load, deletes the ballast, and demands that the cluster accepts writes again without any other help.
    fn heal(&mut self) -> Result<(), Violation> {
        self.store().holds_transfers = false;
        self.store().load.end_backups();
        self.end_writers()?;
        self.delete_ballast()?;

        let deadline_us = self.now_us + HEALING_US;
        let is_disarmed = self.run_until(HEALING_US, |run| run.count_alarms() == 0)?;
        self.demand(is_disarmed, "a full store heals within 30 s")?;

        // Without an alarm, only a write starts a compaction.
        if self.promise().is_compaction_due() {
            let at = self.any_member();
            self.store().load.add_writers(at, Kind::Paced, 1);
            let has_room =
                |run: &Self| run.count_alarms() == 0 && !run.promise().is_compaction_due();
            let has_room = self.run_until(deadline_us.saturating_sub(self.now_us), has_room)?;
            self.demand(has_room, "a full store heals within 30 s")?;
            self.end_writers()?;
        }
        self.settle()?;
        let refusals = self.traffic.no_space_total;
        self.store().promise.renew(refusals);
        Ok(())
    }
}
