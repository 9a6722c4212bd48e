//! An outdated `bootstrap.fromBackup`: the user's choices, and the invariants of the gate.

use super::{Seen, SimClaim, World};
use crate::cluster::decide::bootstrap::is_new;
use crate::cluster::observed::{Cause, Gate, Withheld};
use crate::cluster::observed::{Id, Observed, Restore};

impl World {
    /// Loses every object, and applies a manifest whose Job restores an outdated backup.
    pub(crate) fn restore_outdated(&mut self) {
        self.lose_namespace();
        self.requests.from_newest = None;
        let uid = self.uid();
        self.claims.insert(0, SimClaim { uid, ..SimClaim::default() });
        let id = Id(self.uid());
        self.form(0, id);
        self.starts.outdated = Some(uid);
    }

    fn has_outdated_claim(&self) -> bool {
        self.claims.get(&0).is_some_and(|claim| Some(claim.uid) == self.starts.outdated)
    }

    // --- The operator ----------------------------------------------------------------------------------------------

    pub(super) fn outdated_restore(&self, observed: &Observed) -> Option<Restore> {
        let has_job = self.starts.outdated.is_some() && self.starts.reported.is_none();
        let is_replaced = self.requests.from_newest.is_some() && !self.has_outdated_claim();
        (has_job && is_new(observed) && !is_replaced).then_some(Restore::Done)
    }

    pub(super) fn gate(&self) -> Gate {
        let has_started = self.set.is_some() || self.cluster_id.is_some();
        let waits = self.has_outdated_claim() && !has_started && !self.requests.accepts;
        let withheld = Withheld { cause: Cause::OutdatedBackup, message: String::new() };
        Gate {
            withheld: waits.then_some(withheld),
            has_other_source: self.requests.from_newest.is_some(),
        }
    }

    pub(super) fn discard_restore(&mut self, uid: &str, seen: &Seen) {
        if self.claims.get(&0).is_none_or(|claim| claim.uid.to_string() != uid) {
            return;
        }
        let has_served = self.set.is_some() || self.cluster_id.is_some() || !self.pods.is_empty();
        assert!(self.has_outdated_claim() && !has_served, "a used PVC is deleted: {self:#?}");
        assert!(seen.requests.from_newest.is_some(), "no user has asked for that: {self:#?}");
        self.delete_first_claim();
    }

    pub(super) fn check_acceptance(&self, seen: &Seen) {
        let is_first = self.set.is_none() && self.cluster_id.is_none();
        let is_unasked = is_first && self.has_outdated_claim() && !seen.requests.accepts;
        assert!(!is_unasked, "members start on an outdated backup: {self:#?}");
    }

    // --- Faults ----------------------------------------------------------------------------------------------------

    /// Makes and withdraws both choices at any time, also after the start.
    pub(crate) fn disturb_choice(&mut self) {
        match self.rng.u32(..20) {
            _ if self.version == 0 => self.restore_outdated(),
            0 => self.restore_outdated(),
            1..3 => self.requests.accepts = self.rng.bool(),
            3..6 => self.requests.from_newest = self.rng.bool().then(String::new),
            6 => self.requests.is_paused = self.rng.u32(..4) == 0,
            _ if self.cluster_id.is_some() => self.disturb(),
            _ => {}
        }
    }
}
