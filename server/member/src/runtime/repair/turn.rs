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

use quorate_logic::mvcc::RowsError;
use quorate_logic::replica::Fatal;
use quorate_logic::state_machine::{AlarmKind, FatalError};
use quorate_storage::state::{Fault, StoreReader};

use crate::runtime::RunError;
use crate::runtime::handle::Handle;

#[derive(Default)]
pub(in crate::runtime) struct StoreHealth {
    store: Option<StoreReader>,
    /// Without repairs, each finding ends the process.
    has_repairs: AtomicBool,
    /// The first finding of wrong bytes. Only a repair ends it.
    wrong_bytes: OnceLock<String>,
    /// The first bad sector, which counts only while `has_bad_sector`.
    bad_sector: OnceLock<String>,
    has_bad_sector: AtomicBool,
    /// Damage or a failed read has stopped work that the member cannot do without.
    is_fatal: AtomicBool,
    is_leaving: AtomicBool,
    /// A peer could donate when the member last asked.
    has_donor: AtomicBool,
    /// The others had a quorum then.
    is_spared: AtomicBool,
}

impl StoreHealth {
    pub(in crate::runtime) fn of(store: StoreReader) -> Self {
        Self { store: Some(store), ..Self::default() }
    }
}

/// The facts about a peer by which a damaged member chooses its turn and its successor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreReport {
    /// The peer has caught up since its start, and has a leader.
    pub is_serving: bool,
    pub is_damaged: bool,
    pub(crate) is_leaving: bool,
    pub can_donate: bool,
}

impl Handle {
    /// Lets this member go on after a read has found damage. The caller then repairs the member.
    pub fn enable_repairs(&self) {
        self.health().has_repairs.store(true, SeqCst);
    }

    /// Returns why the store is marked.
    pub fn damage(&self) -> Option<&str> {
        let health = self.health();
        let bad_sector = health.bad_sector.get().filter(|_| health.has_bad_sector.load(SeqCst));
        health.wrong_bytes.get().or(bad_sector).map(String::as_str)
    }

    pub fn has_wrong_bytes(&self) -> bool {
        self.health().wrong_bytes.get().is_some()
    }

    /// Returns whether a read has failed that the member has not examined yet.
    pub fn has_failed_read(&self) -> bool {
        self.store().is_some_and(StoreReader::has_suspect_bytes)
    }

    /// Marks the store for wrong bytes. The member goes on.
    pub fn report_damage(&self, reason: &str) {
        if self.health().wrong_bytes.set(reason.to_owned()).is_ok() {
            tracing::error!(
                reason,
                "the state store is corrupt; its repair waits for an intact peer, and for a quorum of the others or a restart"
            );
        }
    }

    /// Marks the store if `error` shows wrong bytes. The store itself has recorded a failed read, for the monitor.
    pub fn report_read_error(&self, error: &RowsError) {
        if error.is_damage() {
            self.report_damage(&error.to_string());
        }
    }

    /// Does [`Handle::report_read_error`] for the fault of a flush or a rewrite.
    pub(crate) fn report_fault(&self, fault: &Fault, reason: &str) {
        if fault.is_damage() {
            self.report_damage(reason);
        } else if let Some(store) = self.store() {
            store.note_fault(fault);
        }
    }

    pub(super) fn report_bad_sector(&self, reason: &str) {
        self.health().bad_sector.get_or_init(|| reason.to_owned());
        if !self.health().has_bad_sector.swap(true, SeqCst) {
            tracing::error!(reason, "the state store is corrupt until a repair or a clean scrub");
        }
    }

    /// Ends the mark of a bad sector. A mark for wrong bytes stays.
    pub(in crate::runtime) fn clear_bad_sector(&self) {
        if self.health().has_bad_sector.swap(false, SeqCst) && !self.has_wrong_bytes() {
            tracing::info!("a scrub has read the state store from the disk, and found it intact");
        }
    }

    /// Records that the member cannot go on after the error that it has just reported.
    pub(crate) fn note_fatal_finding(&self) {
        self.health().is_fatal.store(true, SeqCst);
    }

    /// Reports the error of a read that the member cannot do without, if a repair could follow.
    pub(crate) fn report_fatal_read(&self, error: &RowsError) {
        if self.is_fault_of_store(error) && self.can_be_repaired() {
            self.report_read_error(error);
            self.note_fatal_finding();
        }
    }

    /// Returns whether the member has ended with `error` because of damage or a failed read, and has peers.
    pub fn has_ended_for_repair(&self, error: &RunError) -> bool {
        if let RunError::Fatal(Fatal::Apply(FatalError::Rows(error))) = error {
            self.report_fatal_read(error);
        }
        self.health().is_fatal.load(SeqCst)
    }

    pub(crate) fn is_fault_of_store(&self, error: &RowsError) -> bool {
        self.store().is_some_and(|store| store.is_fault_of_file(error))
    }

    pub fn can_be_repaired(&self) -> bool {
        self.health().has_repairs.load(SeqCst) && self.members().len() > 1
    }

    pub fn store(&self) -> Option<&StoreReader> {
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
    pub fn announce_stop(&self) {
        self.health().is_leaving.store(true, SeqCst);
    }

    /// Returns whether this member has announced a stop, or a restart for its repair.
    pub(crate) fn is_leaving(&self) -> bool {
        self.health().is_leaving.load(SeqCst)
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
