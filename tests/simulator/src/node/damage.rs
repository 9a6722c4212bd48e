//! A member whose state store the scenario has damaged. Any other member that reports damage raises a false alarm.

use quorate_server::member::runtime::RecoverError;
use quorate_server::member::runtime::repair::Marker;

use super::Node;
use crate::coverage::Activity;
use crate::fs::FaultRates;
use crate::invariants::Violation;
use crate::invariants::exits::{Exit, Phase};
use crate::member::RunningMember;
use crate::runner::Record;

impl Node {
    /// Returns whether the scenario has damaged the store since its last repair.
    pub(crate) fn is_damaged(&self) -> bool {
        self.observed.is_damaged
    }

    pub(crate) fn set_damaged(&mut self, is_damaged: bool) {
        self.observed.is_damaged = is_damaged;
    }

    /// Takes one step of the scrub, or all steps up to the end of its round.
    pub(crate) fn scrub(
        &mut self,
        process: &mut RunningMember,
        to_end: bool,
    ) -> Result<(), Violation> {
        // A process with a failed write is about to exit.
        if self.faults.injected.has_fatal() {
            return Ok(());
        }
        self.disk().set_rates(FaultRates::default());
        process.scrub(to_end);
        self.disk().set_rates(self.faults.rates);
        match process.handle.damage().filter(|_| !self.is_damaged()) {
            Some(damage) => Err(Violation::new("no false alarm", damage.to_owned())),
            None => Ok(()),
        }
    }

    /// Writes the marker. After a failure, the member has to find the damage again.
    pub(crate) fn mark(&self, damage: &str) {
        let mut marker = Marker::default();
        marker.damage = Some(damage.to_owned());
        let _ = marker.write(&self.member.setup());
    }

    pub(crate) fn marked_damage(&self) -> Option<String> {
        Marker::read(&self.member.setup()).ok()?.damage
    }

    /// Checks the `error` of a step of a repair. Returns whether the process still runs.
    pub(crate) fn check_repair_step(
        &mut self,
        error: Option<&RecoverError>,
        record: &mut Record,
    ) -> Result<bool, Violation> {
        self.faults.role = Some(Activity::Repair);
        self.note_faults(Phase::Start, record);
        error.map_or(Ok(()), |error| self.faults.injected.check_exit(&Exit::from(error)))?;
        Ok(error.is_none() && !self.disk().is_down())
    }
}
