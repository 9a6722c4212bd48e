//! The health of a running member's store, and the turn in which a damaged member restarts.
//!
//! A damaged member asks its peers for a [`StoreReport`] again and again. It may leave if the others have a quorum, and one
//! of them can donate. Two members must not leave on the strength of each other's report. So leaving takes two rounds:
//!
//! 1. The member announces that it leaves.
//! 2. It leaves if no report that it has requested after that announcement has an announcement too.
//!
//! So the member that announces later sees the earlier announcement. If both see each other's, the higher ID withdraws.
//! These rules protect only the quorum's availability: a restart at any moment is safe.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use crate::logic::mvcc::RowsError;
use crate::logic::replica::Fatal;
use crate::logic::state_machine::{AlarmKind, FatalError};
use crate::member::runtime::RunError;
use crate::member::runtime::handle::Handle;
use crate::storage::state::StoreReader;

#[derive(Default)]
pub(in crate::member::runtime) struct StoreHealth {
    store: Option<StoreReader>,
    /// Without repairs, each finding ends the process.
    has_repairs: AtomicBool,
    damage: OnceLock<String>,
    /// The damage has stopped work that the member cannot do without.
    is_fatal: AtomicBool,
    is_leaving: AtomicBool,
    /// A peer could donate when the member last asked.
    has_donor: AtomicBool,
    /// The others had a quorum then.
    is_spared: AtomicBool,
}

impl StoreHealth {
    pub(in crate::member::runtime) fn of(store: StoreReader) -> Self {
        Self { store: Some(store), ..Self::default() }
    }
}

/// The facts about a peer by which a damaged member chooses its turn and its successor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoreReport {
    /// The peer has caught up since its start, and has a leader.
    pub is_serving: bool,
    pub is_damaged: bool,
    pub is_leaving: bool,
    pub can_donate: bool,
}

#[doc(hidden)]
impl Handle {
    /// Lets this member go on after a read has found damage. The caller then repairs the member.
    pub fn enable_repairs(&self) {
        self.health().has_repairs.store(true, SeqCst);
    }

    /// Returns the first finding.
    pub fn damage(&self) -> Option<&str> {
        self.health().damage.get().map(String::as_str)
    }

    /// Records a finding. The member goes on.
    pub fn report_damage(&self, reason: &str) {
        if self.health().damage.set(reason.to_owned()).is_ok() {
            tracing::error!(
                reason,
                "the state store is corrupt; its repair waits for an intact peer, and for a quorum of the others or a restart"
            );
        }
    }

    /// Records a finding after which the member cannot go on, if a repair could follow.
    pub(crate) fn report_fatal_damage(&self, reason: &str) {
        if self.can_be_repaired() {
            self.report_damage(reason);
            self.health().is_fatal.store(true, SeqCst);
        }
    }

    /// Returns whether the member has ended with `error` because of damage that a peer can repair.
    pub fn has_ended_for_repair(&self, error: &RunError) -> bool {
        if let RunError::Fatal(Fatal::Apply(FatalError::Rows(error))) = error
            && self.is_fault_of_store(error)
        {
            self.report_fatal_damage(&error.to_string());
        }
        self.health().is_fatal.load(SeqCst)
    }

    pub(crate) fn is_fault_of_store(&self, error: &RowsError) -> bool {
        self.store().is_some_and(|store| store.is_fault_of_file(error))
    }

    pub(crate) fn can_be_repaired(&self) -> bool {
        self.health().has_repairs.load(SeqCst) && self.members().len() > 1
    }

    pub(crate) fn store(&self) -> Option<&StoreReader> {
        self.health().store.as_ref()
    }

    pub(crate) fn has_donor(&self) -> bool {
        self.health().has_donor.load(SeqCst)
    }

    /// Returns whether this member is damaged, and the others can serve its clients.
    pub(crate) fn awaits_repair(&self) -> bool {
        self.damage().is_some() && self.has_donor() && self.health().is_spared.load(SeqCst)
    }

    /// Keeps damaged peers from counting on this member, which stops.
    pub(crate) fn announce_stop(&self) {
        self.health().is_leaving.store(true, SeqCst);
    }

    pub fn store_report(&self) -> StoreReport {
        let status = self.status();
        let accused = [0, status.member_id.load(SeqCst)];
        let alarms = self.alarms();
        let mut corrupt = alarms.iter().filter(|alarm| alarm.kind == AlarmKind::Corrupt);
        let is_accused = corrupt.any(|alarm| accused.contains(&alarm.member_id));
        let is_confirmed = self.store().is_some_and(StoreReader::is_confirmed);
        let is_damaged = self.damage().is_some();
        StoreReport {
            is_serving: status.ready.load(SeqCst) && status.raft.leader_id.load(SeqCst) != 0,
            is_damaged,
            is_leaving: self.health().is_leaving.load(SeqCst),
            can_donate: !is_damaged && !is_accused && is_confirmed,
        }
    }

    /// Takes the reports of the peers, which the caller has requested after its previous call. Returns whether this
    /// member, if it `wants_turn`, leaves now.
    pub fn take_reports(&self, reports: &BTreeMap<u64, StoreReport>, wants_turn: bool) -> bool {
        let own_id = self.status().member_id.load(SeqCst);
        let has_donor = reports.values().any(|report| report.is_serving && report.can_donate);
        self.health().has_donor.store(has_donor, SeqCst);

        let members = self.members();
        let voters = || members.iter().filter(|member| !member.is_learner);
        let serving = voters().filter(|it| reports.get(&it.id).is_some_and(|it| it.is_serving));
        let is_spared = 2 * serving.count() > voters().count();
        self.health().is_spared.store(is_spared, SeqCst);
        let first_rival = reports.iter().find(|(_, report)| report.is_leaving).map(|(id, _)| *id);
        let is_first = first_rival.is_none_or(|rival| own_id < rival);

        let may_leave = has_donor && is_spared && is_first;
        let announces = wants_turn && may_leave;
        let has_announced = self.health().is_leaving.swap(announces, SeqCst);
        has_announced && announces && first_rival.is_none()
    }
}
