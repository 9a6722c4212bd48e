//! Once the faults are over, the cluster serves again, without help.
//!
//! In a *calm spell*, all faults end, except that a minority may stay down, cut off or slow. Within [`PROGRESS_US`], each
//! other voter must then complete a write, a linearizable read and a renewal, and its watchers must catch up. Under NOSPACE,
//! the refusal of a write counts. The spell causes no election, and the administrator is away.
//!
//! A process that exits is restarted only if the shipped systemd unit would restart it. These faults need a person:
//!
//! | fault | the person |
//! |---|---|
//! | a disk is lost or rolled back | replaces the member after the spell; the others must serve meanwhile |
//! | a store has wrong bytes twice within a day | restarts the member a day later |
//! | a store has wrong bytes, and its disk is full or fails writes | does the same |
//!
//! The last two rows may excuse at most 5 % of the seeds of a batch.

use super::machine::Machine;
use super::run::{Run, position};
use super::situations::SECOND_US;
use super::slow_disks::SLOW_SYNCS_US;
use crate::clients::probe::Stage;
use crate::coverage::Rare;
use crate::invariants::Violation;
use crate::node::faults::ProcessEnd;

/// The time from the last boot to the last reply. A leader may pause for 20 s before it sends a state again, and a damaged
/// leader for 30 s before it hands over again.
const PROGRESS_US: u64 = 60 * SECOND_US;

impl Run {
    /// Ends the faults, demands progress, and lets the faults begin again.
    pub(super) fn calm_spell(&mut self) -> Result<(), Violation> {
        let faults = self.faults;
        let quality = self.network.quality();
        self.end_faults();
        let minority = self.draw_minority();
        minority.iter().for_each(|at| self.keep_broken(*at));
        self.demand_progress(minority)?;
        self.faults = faults;
        self.network.set_quality(quality);
        Ok(())
    }

    /// Runs until all voters outside of the broken `minority` have served their probes. Then that minority returns.
    pub(super) fn demand_progress(&mut self, mut minority: Vec<usize>) -> Result<(), Violation> {
        self.administrator.is_away = true;
        self.machines.iter_mut().for_each(|machine| machine.probe.stage = Stage::Write);
        let voters = self.voters();
        let from_us = self.booted_us();
        while !self.has_served(&minority) {
            if self.now_us > from_us + PROGRESS_US {
                let text =
                    format!("beside the positions {minority:?}:{}", self.describe_machines());
                return Err(Violation::new("a connected quorum serves", text));
            }
            self.turn(false)?;
            self.turn_of_users()?;
            // After a change of the members, the others may be no quorum any more.
            if !minority.is_empty() && self.voters() != voters {
                self.restore(&std::mem::take(&mut minority));
            }
        }

        let record = &mut self.traffic.record;
        let took_ms = self.now_us.saturating_sub(from_us) / 1000;
        record.trace.line(format_args!("the quorum has served after {took_ms} ms"));
        record.progress_ms_max = record.progress_ms_max.max(took_ms);
        for machine in &mut self.machines {
            machine.probe.stage = Stage::Done;
            self.traffic.disconnect(&mut machine.probe.calls);
        }
        self.restore(&minority);
        self.administrator.is_away = false;
        Ok(())
    }

    /// Returns the time at which all hosts have booted, except those that stay down. A power cut lasts until then.
    pub(super) fn booted_us(&self) -> u64 {
        let boots_us = self.machines.iter().map(|machine| machine.start_us);
        boots_us.filter(|boot_us| *boot_us != u64::MAX).fold(self.now_us, u64::max)
    }

    /// Takes a member that stays down. Only the faults in the header may cause that.
    pub(super) fn call_person(&mut self, at: usize) -> Result<(), Violation> {
        let id = self.machines[at].id();
        if !self.is_listed(id) {
            self.machines[at].is_off = true;
            return Ok(());
        }
        let node = &mut self.machines[at].node;
        if !node.needs_person() {
            return Err(Violation::new(
                "a member returns without a person",
                format!("{id} stays down"),
            ));
        }
        node.store.corrupt(false);
        self.traffic.record.coverage.reach(Rare::PersonNeeded);
        self.traffic.record.trace.line(format_args!("a person restarts {id}"));
        Ok(())
    }

    /// Returns the positions of the voters. The first member votes from the beginning.
    fn voters(&self) -> Vec<usize> {
        let Some(newest) = self.agreement.newest() else { return vec![0] };
        newest.conf_state.voters.iter().map(|id| position(*id)).collect()
    }

    fn has_served(&self, minority: &[usize]) -> bool {
        let is_done =
            |machine: &Machine| machine.has_lost_disk || machine.probe.stage == Stage::Done;
        self.voters().iter().all(|at| minority.contains(at) || is_done(&self.machines[*at]))
    }

    /// Draws followers without which a majority remains that is intact, and that knows who votes. Stopped ones come first.
    fn draw_minority(&mut self) -> Vec<usize> {
        let Some(newest) = self.agreement.newest() else { return Vec::new() };
        let mut voters = self.voters();
        let quorum = voters.len() / 2 + 1;
        voters.retain(|at| {
            let machine = &self.machines[*at];
            !machine.has_lost_disk
                && !machine.node.is_damaged()
                && machine.conf_state == newest.conf_state
        });
        let spare = voters.len().saturating_sub(quorum);
        let leader = self.leader().ok();
        voters.retain(|at| Some(*at) != leader);
        voters.sort_by_cached_key(|at| (self.machines[*at].process.is_some(), self.rng.next_u64()));
        voters.truncate(if self.rng.percent(70) { spare } else { 0 });
        voters
    }

    fn keep_broken(&mut self, at: usize) {
        let id = self.machines[at].id();
        let state = *self.rng.pick(&[Rare::MinorityDown, Rare::MinorityCutOff, Rare::MinoritySlow]);
        self.traffic.record.coverage.reach(state);
        self.traffic.record.trace.line(format_args!("{id} stays broken: {state:?}"));
        match state {
            Rare::MinorityDown => {
                self.end_process(at, ProcessEnd::PowerLost);
                self.machines[at].start_us = u64::MAX;
            }
            Rare::MinorityCutOff => {
                for other in self.machines.iter().map(Machine::id) {
                    self.network.cut(id, other);
                    self.network.cut(other, id);
                }
            }
            _ => self.set_sync_us(at, SLOW_SYNCS_US[0]),
        }
    }

    fn restore(&mut self, minority: &[usize]) {
        self.network.repair();
        for at in minority {
            self.set_sync_us(*at, 0);
            self.machines[*at].start_us = self.now_us;
        }
    }
}
