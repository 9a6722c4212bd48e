//! A member in a scenario: its disk, its processes one after the other, its clients and its faults.
//!
//! The scenario decides who gets the next turn. This file takes the turn, and checks what it left behind.

pub(crate) mod damage;
pub(crate) mod faults;

use quorate_logic::mvcc::read::PIN_MS_MAX;
use quorate_logic::replica::Fatal;
use quorate_member::runtime::RunError;
use quorate_member::runtime::repair::{End, Monitor};
use quorate_storage::flusher::Step;

use self::damage::StoreFacts;
use self::faults::{Faults, ProcessEnd};
use super::clients::PendingCalls;
use super::clients::traffic::Traffic;
use super::clients::watches::WatchClients;
use super::coverage::{Activity, Rare};
use super::fs::{FaultRates, SimFs};
use super::history::Event;
use super::invariants::Violation;
use super::invariants::exits::{Exit, Phase};
use super::invariants::member::{
    quota_holds, sizes_equal_rows, start_uses_index_file, writer_syncs_new_store,
};
use super::member::inspect::{Inspection, inspect};
use super::member::{Member, RunningMember};
use quorate_seeds::{MILLION, Rng};

/// Why a start rejects the index files of a state store that was replaced.
const INDEX_OF_OTHER_STORE: &str = "the file belongs to another state store";

pub(crate) struct Node {
    pub(crate) member: Member,
    pub(crate) faults: Faults,
    pub(crate) calls: PendingCalls,
    pub(crate) watches: WatchClients,
    rng: Rng,
    /// The time that has passed since the last tick.
    pub(crate) since_tick_ms: u64,
    observed: Observed,
    /// The last entry that the member had applied during an orderly stop.
    pub(crate) stopped_index: u64,
    pub(crate) store: StoreFacts,
    /// Only the running member of a cluster has a monitor.
    pub(crate) monitor: Option<Monitor>,
}

/// The state of the member at the last check.
#[derive(Default)]
struct Observed {
    applied_revision: i64,
    compact_revision: i64,
    /// Whether the member has written an index file and has not given up a later one.
    has_index_file: bool,
    /// Whether the last start could read none of its index files. The seal has sums for only a few files, and this
    /// process protects none of them. So it may give up those files when it begins a new one.
    has_unread_index_files: bool,
    /// Whether the flusher's hold on a compaction may have expired, and the flusher has not reported that yet. The compaction
    /// then outdates the last index file, and a start must read all rows.
    may_have_lost_hold: bool,
    /// Whether the next start may replace the state store, for which no index file fits.
    may_replace_store: bool,
    /// Whether the member has stored the state of another one at least once.
    has_received_state: bool,
}

impl Observed {
    fn of_empty_disk() -> Self {
        Self { compact_revision: -1, ..Self::default() }
    }

    fn note_index_file_under_way(&mut self) {
        if std::mem::take(&mut self.has_unread_index_files) {
            self.has_index_file = false;
        }
    }
}

/// A step of one of the threads of a member, or of its clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Turn {
    SendRequest,
    PollClient,
    DeliverReplies,
    Owner,
    Flusher,
    PrepareSegment,
    ReadLog,
    Tick,
}

impl Node {
    pub(crate) fn new(member: Member, watches: WatchClients, rng: Rng) -> Self {
        let (faults, calls) = (Faults::default(), PendingCalls::default());
        let observed = Observed::of_empty_disk();
        Self {
            member,
            faults,
            calls,
            watches,
            rng,
            since_tick_ms: 0,
            observed,
            stopped_index: 0,
            store: StoreFacts::default(),
            monitor: None,
        }
    }

    /// Replaces the disk of a member that does not run by an empty one.
    pub(crate) fn lose_disk(&mut self) {
        self.member.lose_disk(SimFs::new(self.rng.next_u64()));
        self.observed = Observed::of_empty_disk();
        self.store = StoreFacts::default();
    }

    pub(crate) fn disk(&self) -> SimFs {
        self.member.disk().clone()
    }

    /// Starts a process. Returns `None` if the disk let it exit at once.
    pub(crate) fn start(
        &mut self,
        traffic: &mut Traffic,
    ) -> Result<Option<RunningMember>, Violation> {
        self.faults.activity = Activity::Recovery;
        self.begin_faults();
        let started = self.member.start()?;
        self.note_faults(Phase::Start, &mut traffic.record);
        match started {
            Ok(process) => self.check_start(&process, traffic).map(|()| Some(process)),
            Err(exit) => {
                let id = self.member.id();
                traffic.record.trace.line(format_args!("{id} start failed: {}", exit.text));
                self.may_enlarge_disk();
                self.faults.injected.check_exit(&exit).map(|()| None)
            }
        }
    }

    /// May end the fault of a full disk, after a start has failed.
    fn may_enlarge_disk(&mut self) {
        if self.rng.percent(50) {
            self.disk().set_capacity(None);
        }
    }

    fn check_start(
        &mut self,
        process: &RunningMember,
        traffic: &mut Traffic,
    ) -> Result<(), Violation> {
        let trace = &mut traffic.record.trace;
        let mut report = process.report.clone();
        trace.line(format_args!("{} starts: {report:?}", self.member.id()));
        if self.observed.has_received_state {
            // A power failure can undo the removal of such a file, so it may be found more than once.
            let is_outdated = |reason: &String| reason.ends_with(INDEX_OF_OTHER_STORE);
            report.rejected_index_files.retain(|reason| !is_outdated(reason));
        }
        let may_replace_store = std::mem::take(&mut self.observed.may_replace_store);
        let may_have_lost_hold = std::mem::take(&mut self.observed.may_have_lost_hold);
        self.observed.has_index_file &= !may_replace_store && !may_have_lost_hold;
        // A lost write can leave the store older than its index file.
        if !self.is_damaged() {
            start_uses_index_file(self.observed.has_index_file, &report, &self.faults.injected)?;
        }
        self.observed.has_unread_index_files =
            report.index_file_revision == 0 && !report.rejected_index_files.is_empty();
        self.observed.applied_revision = report.revision;
        self.disk().set_rates(self.faults.rates);
        Ok(())
    }

    /// Notes that the member has stored the state of another one.
    pub(crate) fn state_received(&mut self) {
        (self.observed.may_replace_store, self.observed.has_received_state) = (true, true);
    }

    /// Lets a minute pass for the pins of the member, so that each expires. All calls time out meanwhile.
    pub(crate) fn outlast_pins(&mut self, process: &RunningMember, traffic: &mut Traffic) {
        traffic.record.trace.line(format_args!("a minute passes for the pins"));
        traffic.disconnect(&mut self.calls);
        process.handle.view().advance_clock(PIN_MS_MAX);
        self.observed.may_have_lost_hold = true;
    }

    /// Draws the next turn. `tick_weight` says how often it is a tick, in comparison with about 100 for all others.
    pub(crate) fn draw_turn(
        &mut self,
        process: &mut RunningMember,
        may_send: bool,
        tick_weight: u64,
    ) -> Turn {
        const TURNS: [Turn; 8] = [
            Turn::SendRequest,
            Turn::PollClient,
            Turn::DeliverReplies,
            Turn::Owner,
            Turn::Flusher,
            Turn::PrepareSegment,
            Turn::ReadLog,
            Turn::Tick,
        ];
        let (owner_runs, flusher_runs) = self.faults.running_threads();
        let weights = [
            if may_send { 20 } else { 0 },
            if self.calls.is_ready() { 40 } else { 0 },
            15,
            if owner_runs { 25 } else { 0 },
            if flusher_runs { 20 } else { 0 },
            if process.needs_segment() { 6 } else { 0 },
            if process.needs_log_read() { 15 } else { 0 },
            if owner_runs { tick_weight } else { 0 },
        ];
        TURNS[self.rng.weighted(&weights)]
    }

    /// Takes a turn and checks the member. Returns how the process ended, if it did.
    pub(crate) fn take_turn(
        &mut self,
        process: &mut RunningMember,
        turn: Turn,
        traffic: &mut Traffic,
    ) -> Result<Option<ProcessEnd>, Violation> {
        let mut turned = Ok(());
        match turn {
            Turn::SendRequest => traffic.send(process, &mut self.calls)?,
            Turn::PollClient => {
                self.faults.activity = Activity::Read;
                if let Some(answered) = self.calls.poll_one(&mut self.rng) {
                    traffic.answered(process, &mut self.calls, answered)?;
                }
            }
            Turn::DeliverReplies => process.deliver_replies(),
            Turn::Owner => {
                self.faults.activity = Activity::Apply;
                turned = self.owner_turn(process);
            }
            Turn::Tick => {
                self.faults.activity = Activity::Apply;
                turned = process.tick(std::mem::take(&mut self.since_tick_ms));
                self.watches.note_tick(process, self.calls.awaits_compaction());
            }
            Turn::Flusher => {
                self.faults.activity = process.flusher_activity().unwrap_or(Activity::Flush);
                let step = process.flusher_step();
                if process.flusher_activity() == Some(Activity::IndexFile) {
                    self.observed.note_index_file_under_way();
                }
                self.note_flusher_step(step.as_ref(), traffic);
            }
            Turn::ReadLog => {
                self.faults.activity = Activity::Read;
                traffic.record.catch_ups.wal_batches += u64::from(process.read_log()?);
            }
            Turn::PrepareSegment => {
                self.faults.activity = Activity::Rotation;
                process.prepare_segment();
                self.note_faults(Phase::Preparation, &mut traffic.record);
            }
        }
        if turned.is_ok() && matches!(turn, Turn::Owner | Turn::Tick) {
            process.check_replica()?;
            if process.has_larger_flush() {
                traffic.record.coverage.reach(Rare::LargerFlush);
            }
        }
        self.check_turn(process, turned, traffic)
    }

    /// Gives the owner thread a turn. It reads the disk only to compare values, so some turns get a high rate
    /// of read errors.
    fn owner_turn(&mut self, process: &mut RunningMember) -> Result<(), RunError> {
        if !self.faults.are_random || !self.rng.one_in(8) {
            return process.owner_turn();
        }
        let disk = self.disk();
        disk.set_rates(FaultRates { read_error: MILLION / 2, ..self.faults.rates });
        let turned = process.owner_turn();
        disk.set_rates(self.faults.rates);
        turned
    }

    fn note_flusher_step(&mut self, step: Option<&Step>, traffic: &mut Traffic) {
        let (id, trace) = (self.member.id(), &mut traffic.record.trace);
        match step {
            Some(Step::Flushed(report)) => trace.line(format_args!(
                "{id} flushed {} rows up to revision {}, applied index {}, deleted {:?}",
                report.rows, report.revision, report.applied_index, report.deletions
            )),
            Some(Step::IndexFileWritten(report)) => {
                self.observed.has_index_file = true;
                trace.line(format_args!("{id} wrote the index file {}", report.path.display()));
            }
            Some(Step::IndexFileSkipped(reason)) => {
                self.observed.has_index_file = false;
                self.observed.may_have_lost_hold = false;
                trace.line(format_args!("{id} gave up the index file: {reason}"));
            }
            Some(Step::Rewritten(report)) => {
                trace.line(format_args!("{id} rewrote the store, {} rows", report.rows));
            }
            Some(Step::RewriteSkipped(error)) => {
                trace.line(format_args!("{id} gave up the rewrite: {error}"));
            }
            Some(Step::Idle | Step::Busy) | None => {}
        }
    }

    /// Checks what a turn left behind. Returns how the process ended, if it did.
    fn check_turn(
        &mut self,
        process: &mut RunningMember,
        turned: Result<(), RunError>,
        traffic: &mut Traffic,
    ) -> Result<Option<ProcessEnd>, Violation> {
        self.note_faults(Phase::Service, &mut traffic.record);
        writer_syncs_new_store(&self.disk().take_unsynced_renames())?;
        if self.disk().is_down() {
            return Ok(Some(ProcessEnd::DiskDown));
        }
        match turned {
            Err(RunError::StateReceived) => {
                traffic.record.catch_ups.state_snapshots += 1;
                if self.member.root_token.get().is_some() {
                    traffic.record.coverage.reach(Rare::UsersInState);
                }
                return Ok(Some(ProcessEnd::StateReceived));
            }
            Err(RunError::Removed) => return Ok(Some(ProcessEnd::Removed)),
            Err(RunError::DataLost | RunError::Fatal(Fatal::RolledBack { .. })) => {
                return Ok(Some(ProcessEnd::DataLost));
            }
            _ => {}
        }
        if let Err(error) = turned {
            let end = match &mut self.monitor {
                Some(monitor) => monitor.fail(error),
                None => End::Run(error),
            };
            return self.check_end(end, Phase::Service, &mut traffic.record).map(Some);
        }
        self.check_mark(process)?;
        let published = process.published();
        self.member.observe(&published);
        self.observe_applied(process, traffic)?;
        self.observe_compaction(process, traffic)?;
        let has_alarm = !process.handle.alarms().is_empty();
        self.watches.may_be_full |= has_alarm || self.member.plan().quota_bytes.is_some();
        if self.member.plan().when_full.is_some() {
            // A delayed compaction lets this store exceed its quota. The scenario of a full store has its own bounds.
            return Ok(None);
        }
        // In a cluster, each member admits writes by its own size, which may lag.
        let slack_bytes = if self.monitor.is_some() { 100_000 } else { 0 };
        let quota_bytes =
            self.member.plan().quota_bytes.map(|quota_bytes| quota_bytes + slack_bytes);
        quota_holds(quota_bytes, published.sizes.in_use_bytes).map(|()| None)
    }

    /// Reports the applied rows while they are still in memory.
    fn observe_applied(
        &mut self,
        process: &RunningMember,
        traffic: &mut Traffic,
    ) -> Result<(), Violation> {
        let current = process.revisions().current;
        if current <= self.observed.applied_revision {
            return Ok(());
        }
        let rows = process.rows_after(self.observed.applied_revision);
        self.observed.applied_revision = current;
        traffic.checker.observe(&Event::Applied { rows: &rows })
    }

    fn observe_compaction(
        &mut self,
        process: &RunningMember,
        traffic: &mut Traffic,
    ) -> Result<(), Violation> {
        let compacted = process.revisions().compacted;
        if !self.member.plan().compacts_unasked() || compacted <= self.observed.compact_revision {
            return Ok(());
        }
        self.observed.compact_revision = compacted;
        traffic.compacted_by_member(process, compacted)
    }

    /// Gives the watch clients a turn, which follows each turn of anything else.
    pub(crate) fn watch_turn(
        &mut self,
        process: &RunningMember,
        traffic: &mut Traffic,
    ) -> Result<(), Violation> {
        traffic.watch_turn(process, &mut self.watches, self.faults.are_random)?;
        self.note_watch_faults(traffic);
        Ok(())
    }

    /// Lets all watch clients read until their streams are idle.
    pub(crate) fn finish_watches(
        &mut self,
        process: &RunningMember,
        traffic: &mut Traffic,
    ) -> Result<(), Violation> {
        traffic.finish_watches(process, &mut self.watches)?;
        self.note_watch_faults(traffic);
        Ok(())
    }

    fn note_watch_faults(&mut self, traffic: &mut Traffic) {
        if let Some(activity) = self.watches.take_disk_activity() {
            self.faults.activity = activity;
            self.note_faults(Phase::Service, &mut traffic.record);
        }
    }

    /// Checks everything that the member holds. The member has applied as much as any other.
    pub(crate) fn inspect(
        &mut self,
        process: &RunningMember,
        traffic: &mut Traffic,
    ) -> Result<Option<ProcessEnd>, Violation> {
        self.disk().set_rates(FaultRates::default());
        let inspected = inspect(process);
        self.disk().set_rates(self.faults.rates);
        // A read can push pages of a running flush out of the cache of redb, and so hit a planned fault. And an error of
        // an earlier read, for the state of another member, makes redb refuse all others.
        self.note_faults(Phase::Service, &mut traffic.record);
        let Inspection { state, cost_bytes } = match inspected {
            _ if self.disk().is_down() => return Ok(Some(ProcessEnd::DiskDown)),
            Err(error) if self.faults.injected.justify(&error) => {
                return Ok(Some(ProcessEnd::Exited));
            }
            inspected => Violation::check("every stored row can be read", inspected)?,
        };
        traffic.record.trace.line(format_args!(
            "{} holds {} rows, revision {}, compact revision {}",
            self.member.id(),
            state.rows.len(),
            state.current_revision,
            state.compact_revision,
        ));
        traffic.checker.observe(&Event::Inspected { state: &state })?;
        let view = process.handle.view();
        let is_compaction_finished = view.finished_compaction() >= view.begun_compaction();
        sizes_equal_rows(view.sizes(), cost_bytes, is_compaction_finished).map(|()| None)
    }

    /// Stops the member in order; returns whether the disk let it.
    pub(crate) fn stop(
        &mut self,
        mut process: RunningMember,
        traffic: &mut Traffic,
    ) -> Result<bool, Violation> {
        self.faults.activity = Activity::Flush;
        let mut stopped = process.begin_stop().map(|()| false);
        while let Ok(false) = stopped {
            stopped = process.stop_step();
            if stopped.is_ok() {
                self.observe_applied(&process, traffic)?;
                self.stopped_index = self.stopped_index.max(process.published().raft.applied_index);
            }
        }
        if stopped.is_ok() {
            self.scrub(&mut process, true)?;
        }
        let stopped = stopped.and_then(|_| process.close());
        self.monitor.iter_mut().for_each(Monitor::stop);
        self.note_faults(Phase::Service, &mut traffic.record);
        if let Err(error) = stopped {
            // `systemctl restart` starts the member after any exit code, and the next process finds these causes again.
            let is_of_cluster =
                matches!(error, RunError::StateReceived | RunError::Removed | RunError::DataLost);
            if is_of_cluster {
                return Ok(false);
            }
            return self.check_exit(&Exit::from(&error), &mut traffic.record).map(|_| false);
        }
        traffic.record.trace.line(format_args!("{} stopped", self.member.id()));
        Ok(true)
    }

    /// Ends the process and all its connections. After a power loss the disk also loses unsynced data.
    pub(crate) fn end_process(&mut self, end: ProcessEnd, traffic: &mut Traffic) {
        self.monitor = None;
        self.lose_data(end, &mut traffic.record);
        traffic.disconnect(&mut self.calls);
        self.watches.disconnect();
        traffic.record.restarts += 1;
    }
}
