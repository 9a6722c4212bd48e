//! The faults of a member: what goes wrong with its disk and its threads, and what it was doing then.

use super::Node;
use crate::coverage::{Activity, Fault};
use crate::fs::{DiskFault, FaultRates, InjectedFault, OpKind, Operation};
use crate::invariants::exits::{DiskFaults, Phase};
use crate::member::RunningMember;
use crate::runner::Record;

/// How a process of the member ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProcessEnd {
    /// The process has stopped in order.
    Finished,
    /// A planned crash or kill hit a disk operation.
    DiskDown,
    /// The process exited with an error.
    Exited,
    /// The process exited with a code after which systemd does not restart it.
    StaysDown,
    /// The process replaces itself, for a repair.
    Restarts,
    PowerLost,
    Killed,
    /// The process starts again, with a state that it has received from another member.
    StateReceived,
    /// The cluster has removed the member.
    Removed,
    /// The cluster knows the member with other data.
    DataLost,
}

pub(crate) struct Faults {
    /// Whether the seed injects faults at random moments, besides planned ones.
    pub(crate) are_random: bool,
    /// Decides, together with the seed of the run, which unsynced data a planned crash loses.
    pub(crate) loss_seed: u64,
    /// The present activity of the member, for the coverage table.
    pub(crate) activity: Activity,
    /// The role of the member in a cluster, for the coverage table.
    pub(crate) role: Option<Activity>,
    /// How often disk operations fail while the current process serves.
    pub(super) rates: FaultRates,
    /// The disk faults that have hit the current process.
    pub(super) injected: DiskFaults,
    /// The planned crash or kill that has just happened.
    planned: Option<DiskFault>,
    /// For how many turns the owner thread does not run.
    owner_delay: u64,
    /// For how many turns the flusher does not run.
    flusher_delay: u64,
}

impl Default for Faults {
    fn default() -> Self {
        Self {
            are_random: false,
            loss_seed: 0,
            activity: Activity::Idle,
            role: None,
            rates: FaultRates::default(),
            injected: DiskFaults::default(),
            planned: None,
            owner_delay: 0,
            flusher_delay: 0,
        }
    }
}

impl Faults {
    /// Counts a turn; returns whether the owner thread and the flusher run in it.
    pub(super) fn running_threads(&mut self) -> (bool, bool) {
        self.owner_delay = self.owner_delay.saturating_sub(1);
        self.flusher_delay = self.flusher_delay.saturating_sub(1);
        (self.owner_delay == 0, self.flusher_delay == 0)
    }
}

impl Node {
    /// Ends all faults, also those that the seed would inject later.
    pub(crate) fn repair(&mut self) {
        self.faults.are_random = false;
        (self.faults.owner_delay, self.faults.flusher_delay) = (0, 0);
        self.repair_disk();
        self.disk().set_outage(None);
        self.disk().set_capacity(None);
    }

    fn repair_disk(&mut self) {
        self.faults.rates = FaultRates::default();
        self.disk().clear_plan();
        self.disk().set_rates(FaultRates::default());
    }

    /// Draws the disk faults of the next process.
    pub(super) fn begin_faults(&mut self) {
        self.faults.injected = DiskFaults::default();
        (self.faults.owner_delay, self.faults.flusher_delay) = (0, 0);
        if !self.faults.are_random {
            return;
        }
        self.repair_disk();
        let disk = self.disk();
        let next = disk.changes_total() + 1;
        let at = next + if self.rng.percent(30) { self.rng.below(30) } else { self.rng.below(600) };
        let rates = &mut self.faults.rates;
        match self.rng.below(12) {
            0..3 => disk.fail_at(at, DiskFault::Crash),
            3 | 4 => disk.fail_at(at, DiskFault::Kill),
            5 => rates.sync_error = 20_000,
            6 => rates.write_error = 8000,
            7 => rates.read_error = 50_000,
            8 => disk.fail_at(at, DiskFault::NoSpace),
            9 => disk.fail_at(at, DiskFault::Error),
            10 => rates.open_error = 100_000,
            _ => {}
        }
        // The rates always hold while the process serves, but only sometimes during its start.
        if self.rng.percent(30) {
            disk.set_rates(self.faults.rates);
        }
        if self.rng.one_in(8) {
            disk.set_capacity(Some(disk.used_bytes() + self.rng.below(400 << 10)));
        } else if self.rng.percent(60) {
            disk.set_capacity(None);
        }
    }

    /// Slows the disk down: the flusher does not run for a while. A disk that is slow already recovers first, because
    /// leases cannot be revoked meanwhile.
    pub(crate) fn slow_down(&mut self, process: &mut RunningMember, record: &mut Record) {
        if self.faults.flusher_delay > 0 {
            return;
        }
        let turns = self.rng.between(20, 400);
        self.faults.flusher_delay = turns;
        record.trace.line(format_args!("{} has a slow disk for {turns} turns", self.member.id()));
        self.count_fault(process, Fault::SlowDisk, record);
    }

    /// Stops the flusher until [`Node::repair`].
    pub(crate) fn stall_flusher(&mut self) {
        self.faults.flusher_delay = u64::MAX;
    }

    /// Pauses the owner thread for so many turns.
    pub(crate) fn pause(&mut self, process: &mut RunningMember, turns: u64, record: &mut Record) {
        self.faults.owner_delay = turns;
        record.trace.line(format_args!("{} pauses for {turns} turns", self.member.id()));
        self.count_fault(process, Fault::Pause, record);
    }

    /// Records the disk faults that happened since the last call.
    pub(crate) fn note_faults(&mut self, phase: Phase, record: &mut Record) {
        for injected in self.disk().take_injected() {
            self.faults.injected.record(&injected, phase);
            let InjectedFault { fault, operation } = &injected;
            let id = self.member.id();
            record.trace.line(format_args!("{id} {fault:?} in {operation}"));
            if matches!(fault, DiskFault::Crash | DiskFault::Kill) {
                self.faults.planned = Some(*fault);
                record.was_cut = true;
            }
            if self.faults.activity != Activity::Recovery {
                self.faults.activity = activity_of(operation, self.faults.activity);
            }
            let fault = match (fault, operation.kind) {
                (DiskFault::Crash, _) => Fault::Crash,
                (DiskFault::Kill, _) => Fault::Kill,
                (DiskFault::NoSpace, _) => Fault::NoSpace,
                (DiskFault::NoHandle, _) => Fault::OpenError,
                (DiskFault::Error, OpKind::Read) => Fault::ReadError,
                (DiskFault::Error, OpKind::Sync | OpKind::SyncDir) => Fault::SyncError,
                (DiskFault::Error, _) => Fault::WriteError,
            };
            self.store.failed_reads +=
                u64::from(fault == Fault::ReadError && operation.path.ends_with("state.redb"));
            let states = self.faults.role.into_iter().chain([self.faults.activity]);
            states.for_each(|state| record.coverage.hit(fault, state));
        }
    }

    /// Counts a random crash or kill of the process.
    pub(crate) fn count_end(
        &mut self,
        process: &mut RunningMember,
        end: ProcessEnd,
        record: &mut Record,
    ) {
        match end {
            ProcessEnd::PowerLost => self.count_fault(process, Fault::Crash, record),
            ProcessEnd::Killed => self.count_fault(process, Fault::Kill, record),
            _ => {}
        }
    }

    /// Counts a fault for every activity that it interrupts.
    fn count_fault(&mut self, process: &mut RunningMember, fault: Fault, record: &mut Record) {
        let mut active = Vec::new();
        active.extend(process.flusher_activity());
        active.extend(self.calls.is_reading().then_some(Activity::Read));
        active.extend(self.watches.is_catching_up().then_some(Activity::CatchUp));
        active.extend(process.has_work().then_some(Activity::Apply));
        active.extend(process.needs_segment().then_some(Activity::Rotation));
        if active.is_empty() {
            active.push(Activity::Idle);
        }
        self.faults.activity = active[0];
        active.extend(self.faults.role);
        active.into_iter().for_each(|activity| record.coverage.hit(fault, activity));
    }

    /// Ends the process on its disk, which loses unsynced data if the power is lost.
    pub(super) fn lose_data(&mut self, end: ProcessEnd, record: &mut Record) {
        let planned = self.faults.planned.take();
        // `crashpoints` repeats one run with several seeds for the loss. The runs must not differ before it.
        let loss_seed = planned.map_or(0, |_| self.faults.loss_seed);
        let is_power_lost = match (planned, end) {
            (Some(fault), _) => fault == DiskFault::Crash,
            (None, ProcessEnd::PowerLost) => true,
            (None, ProcessEnd::Exited) => self.faults.are_random && self.rng.percent(50),
            (None, _) => false,
        };
        let id = self.member.id();
        if !is_power_lost {
            self.disk().kill();
            record.trace.line(format_args!("{id} {end:?}"));
            return;
        }
        let report = self.disk().crash(self.rng.next_u64() ^ loss_seed);
        record.trace.line(format_args!("{id} {end:?}, power lost: {report:?}"));
        if report.files_torn > 0 {
            record.coverage.hit(Fault::TornWrite, self.faults.activity);
        }
    }
}

/// Returns the activity that a disk operation belongs to, or `current` if its file does not tell.
fn activity_of(operation: &Operation, current: Activity) -> Activity {
    let path = operation.path.to_string_lossy();
    if path.contains("/wal") {
        let is_segment = path.ends_with(".wal");
        let is_append = is_segment && matches!(operation.kind, OpKind::Write | OpKind::Sync);
        return if is_append { Activity::Append } else { Activity::Rotation };
    }
    if path.contains("/index") {
        return Activity::IndexFile;
    }
    if path.ends_with(".part") {
        return Activity::Rewrite;
    }
    current
}
