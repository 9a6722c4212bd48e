//! The owner of the replica: passes events to it, and performs its effects.
//!
//! A server runs the owner on a thread ([`Owner::run`]). The simulator calls the same functions step by step.
//! Only the [`BackgroundWork`] differs.
//!
//! A reply must not leave before the log is synced. [`Owner::perform`] ensures this: it appends to the log
//! and syncs it, and only then reports the write to the replica. Requests that arrive during a sync wait in
//! the queue. The owner takes all of them at once, so that the next sync covers them together.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant, SystemTime};

use quorate_logic::consensus::ConfState;
use quorate_logic::lease::Lessor;
use quorate_logic::replica::{
    AutoCompaction, Effect, Event, LogLimits, Persist, Published, RaftState, Replica, Reply,
    RequestId,
};
use quorate_logic::state_machine::{Alarm, FlushBatch};
use quorate_storage::data_dir::DataDir;
use rustc_hash::FxBuildHasher;

use super::borrower::{Borrower, Departure};
use super::flusher_thread::{ABANDON_TIMEOUT, FlusherThread};
use super::leader_log::LeaderLog;
use super::log::{LogWriter, SegmentJob};
use super::log_reader::{LogReader, ReadJob, ReaderThread};
use super::preemption::OwnerPreemption;
use super::quota_report;
use super::revision_ages::AgeRecorder;
use super::room_report;
use super::thread::Thread;
use super::timings::Timings;
use super::{Core, RunError};
use crate::runtime::handle::{Appended, Batch, Handle, Stop, Waiter};
use crate::telemetry::stages::Stage;

/// Slow disk work that does not run on the owner thread.
pub trait BackgroundWork {
    /// Starts to flush a batch. [`Event::Flushed`] reports its end.
    fn flush(&mut self, batch: FlushBatch);

    /// Starts to prepare the next segment of the log.
    fn prepare(&mut self, job: SegmentJob);

    /// Starts to read entries for a lagging member. By default, the caller waits for the disk.
    fn read(&mut self, job: ReadJob) {
        drop(job.run());
    }
}

/// Owns the replica and the log of a running member.
pub struct Owner<B> {
    replica: Replica,
    handle: Handle,
    log: LogWriter,
    log_reader: LogReader,
    timings: Timings,
    leader_log: LeaderLog,
    tick_clock: TickClock,
    background: B,
    borrower: Borrower,
    /// The client requests that wait for a reply.
    waiting: HashMap<RequestId, Waiter, FxBuildHasher>,
    /// The effects that are not performed yet.
    effects: Vec<Effect>,
    published: Published,
    is_stopping: bool,
}

/// Counts the time between ticks in whole milliseconds.
pub(super) struct TickClock {
    /// The most time that one tick counts for. After a pause, leases do not expire at once.
    elapsed_max: Duration,
    /// The part of a millisecond that previous ticks have not counted.
    remainder: Duration,
    total_ms: u64,
}

impl TickClock {
    pub(super) fn new(elapsed_max: Duration) -> Self {
        Self { elapsed_max, remainder: Duration::ZERO, total_ms: 0 }
    }

    /// Returns the milliseconds since the last tick. The next tick counts the remainder. Otherwise the clock
    /// would be slow by up to a percent, and leases would last longer.
    fn count_ms(&mut self, elapsed: Duration) -> u64 {
        let elapsed = (elapsed + self.remainder).min(self.elapsed_max);
        self.remainder = Duration::from_nanos(u64::from(elapsed.subsec_nanos() % 1_000_000));
        let elapsed_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
        self.total_ms = self.total_ms.saturating_add(elapsed_ms);
        elapsed_ms
    }
}

impl Owner<Threads> {
    /// Runs until [`Handle::stop`] is called or an error occurs.
    ///
    /// # Errors
    /// [`RunError`]. The process must end. All acknowledged writes are in the log.
    pub(super) fn run(mut self, tick: Duration) -> Result<(), RunError> {
        let ended = self.run_to_end(tick);
        if let Some(reverted) = self.replica.reverted() {
            // This reads the state store, which the flusher closes when it stops.
            self.handle.publish_reverted(reverted);
        }
        self.background.ages.stop(&self.replica);
        match ended {
            Ok(()) => self.background.stop(),
            Err(error) => {
                self.background.abandon();
                Err(error)
            }
        }
    }

    fn run_to_end(&mut self, tick: Duration) -> Result<(), RunError> {
        let result = self.serve(tick);
        self.handle.replies().report_flood(false);
        self.borrower.resign();
        self.begin_stop(result)?;
        while !self.flush_rest()? {
            let batch = self.handle.queue().next_batch(Instant::now() + tick);
            // Entries that still arrive would have to be flushed, too.
            self.take(Batch {
                messages: Default::default(),
                refused_voters: Default::default(),
                ..batch
            })?;
        }
        Ok(())
    }

    fn serve(&mut self, tick: Duration) -> Result<(), RunError> {
        let mut last_tick = Instant::now();
        let mut next_tick = last_tick + tick;
        let mut preemption = OwnerPreemption::default();
        loop {
            let applied_before = self.published.raft.applied_index;
            self.round()?;
            let applied = self.published.raft.applied_index - applied_before;
            // Without a leader, requests wait for an election, which needs prompt wake-ups.
            let waiting = if self.published.raft.leader_id == 0 { 0 } else { self.waiting.len() };
            preemption.note_batch(applied.max(waiting as u64));
            self.handle.queue().set_read_round(self.replica.has_read_round());
            let deadline = if self.has_work() { Instant::now() } else { next_tick };
            let batch = self.borrower.next_batch(&self.handle, deadline);
            if self.take(batch)? {
                return Ok(());
            }
            let now = Instant::now();
            if now >= next_tick {
                self.handle.replies().report_flood(preemption.tick(now - last_tick));
                self.borrower.drain_sockets(&self.handle);
                let has_peers = !self.published.raft.leads_alone;
                self.borrower.adapt(&self.handle, now - last_tick, has_peers);
                self.leader_log.ticked(now - last_tick, tick, &self.published.raft);
                // After a pause, one tick counts for all missed ones.
                if self.take_then_tick(now, now - last_tick)? {
                    return Ok(());
                }
                self.background.ages.record_if_due(&self.replica, now);
                if let Ok(limits) = self.background.log_limits.try_recv() {
                    self.replica.set_log_limits(limits);
                }
                // Counts from the due time, so that small delays do not add up.
                let is_on_time = now - next_tick < tick;
                next_tick = if is_on_time { next_tick + tick } else { now + tick };
                last_tick = now;
            }
        }
    }
}

/// The threads that do the background work of a server.
pub(super) struct Threads {
    flusher: FlusherThread,
    /// The last thread that has prepared a log segment. There is one at a time.
    segment: Option<Thread<()>>,
    reader: ReaderThread,
    ages: AgeRecorder,
    /// New limits of the entries in memory.
    log_limits: Receiver<LogLimits>,
    data_dir: Arc<DataDir>,
}

impl Threads {
    pub(super) fn new(
        flusher: FlusherThread,
        ages: AgeRecorder,
        log_limits: Receiver<LogLimits>,
        data_dir: Arc<DataDir>,
    ) -> Self {
        Self { flusher, segment: None, reader: ReaderThread::default(), ages, log_limits, data_dir }
    }

    fn stop(self) -> Result<(), RunError> {
        let result = self.flusher.stop();
        join_segment_thread(self.segment);
        result
    }

    fn abandon(self) {
        self.flusher.abandon();
        join_segment_thread(self.segment);
    }
}

/// Waits until the log segment is prepared, or until a timeout, because the disk may hang. The next start
/// removes the segment.
fn join_segment_thread(thread: Option<Thread<()>>) {
    if thread.is_some_and(|thread| thread.join_timeout(ABANDON_TIMEOUT).is_none()) {
        tracing::warn!(
            waited = ?ABANDON_TIMEOUT,
            "thread that prepares a log segment did not stop; exiting without it"
        );
    }
}

impl BackgroundWork for Threads {
    fn flush(&mut self, batch: FlushBatch) {
        self.flusher.flush(batch);
    }

    fn prepare(&mut self, job: SegmentJob) {
        self.segment = job.spawn(self.data_dir.clone());
    }

    fn read(&mut self, job: ReadJob) {
        self.reader.push(job);
    }
}

impl<B: BackgroundWork> Owner<B> {
    pub fn new(core: Core, handle: Handle, background: B) -> Self {
        let Core { mut replica, log, log_reader, timings, leader_log, tick_clock } = core;
        publish_members(&replica, &handle);
        handle.publish_alarms(replica.alarms());
        handle.publish_voters(&replica.committed_voters());
        handle.publish_divergence(replica.divergence_status());
        room_report::publish(&mut replica, &handle);
        Self {
            replica,
            handle,
            log,
            log_reader,
            timings,
            leader_log,
            tick_clock,
            background,
            borrower: Borrower::default(),
            waiting: HashMap::default(),
            effects: Vec::new(),
            published: Published::default(),
            is_stopping: false,
        }
    }

    pub fn background(&mut self) -> &mut B {
        &mut self.background
    }

    /// Returns the public state of the replica.
    pub fn published(&self) -> Published {
        self.replica.published()
    }

    /// Returns whether [`Owner::round`] has work to do even if no event arrives.
    pub fn has_work(&self) -> bool {
        self.replica.has_work()
    }

    /// Returns the applied leases.
    pub fn lessor(&self) -> &Lessor {
        self.replica.lessor()
    }

    /// Returns the first invariant of the replica that does not hold after a round.
    #[cfg(feature = "simulation")]
    pub fn broken_invariant(&self) -> Option<&'static str> {
        self.replica.broken_invariant()
    }

    /// Returns the bytes of waiting rows at which a flush begins, if that limit has grown with the store.
    #[cfg(feature = "simulation")]
    pub fn grown_batch_bytes(&self) -> Option<u64> {
        self.replica.grown_batch_bytes()
    }

    /// Returns raft's configuration after the last applied entry.
    pub fn conf_state(&self) -> &ConfState {
        self.replica.conf_state()
    }

    /// Takes everything that arrived before `now`, and then ticks. So a lease renewal that waited in the
    /// queue during a slow sync still counts before the lease expires.
    ///
    /// Returns `true` if the member should stop.
    ///
    /// # Errors
    /// As [`Owner::take`].
    pub fn take_then_tick(&mut self, now: Instant, elapsed: Duration) -> Result<bool, RunError> {
        let arrived = self.handle.queue().next_batch(now);
        let is_stopping = self.take(arrived)?;
        if !is_stopping {
            self.tick(elapsed)?;
        }
        Ok(is_stopping)
    }

    /// Advances the clock by one tick, `elapsed` after the last one. A long pause counts as one election
    /// timeout.
    ///
    /// # Errors
    /// As [`Owner::round`].
    pub fn tick(&mut self, elapsed: Duration) -> Result<(), RunError> {
        let elapsed_ms = self.tick_clock.count_ms(elapsed);
        self.handle.tick_admission();
        self.handle.traced_entries().expire();
        self.replica.pause_leases(self.handle.takes_no_renewals());
        self.replica.handle(Event::Tick { elapsed_ms }, &mut self.effects)?;
        self.replica.tick_room(self.handle.tick_room(elapsed_ms));
        room_report::tick_index_memory(&mut self.replica, &self.handle, elapsed_ms);
        self.replica.tick_kept_log(self.handle.space_left(), &mut self.effects);
        quota_report::measure(&mut self.replica, &self.handle);
        self.replica.tick_divergence()?;
        self.handle.publish_divergence(self.replica.divergence_status());
        self.log.compare_disks(&mut self.replica, &self.handle, elapsed_ms);
        self.log.continue_release(&self.handle.status().log_sync)
    }

    /// Stops to serve clients. `served` is the result of serving them; if it is an error, this returns it.
    ///
    /// # Errors
    /// As [`Owner::round`], and the error in `served`.
    pub fn begin_stop(&mut self, served: Result<(), RunError>) -> Result<(), RunError> {
        // The view will not be updated any more, so clients must not read it without asking the owner.
        self.is_stopping = true;
        self.log.pacing.set_urgent(true);
        self.handle.status().raft.leads_alone.store(false, Ordering::Release);
        // Waiting requests fail with `Stopped`. Their proposals may still be committed.
        let remaining = self.handle.queue().close();
        self.waiting.clear();
        served?;
        // The queue may contain the failure of the flusher. Without it, the stop would wait for ever.
        self.take(Batch { requests: Default::default(), ..remaining })?;
        Ok(())
    }

    /// Flushes all applied changes, so that the next start need not apply them again.
    ///
    /// Returns `true` once everything is flushed. Until then, take the next batch from the queue and call
    /// this again.
    ///
    /// # Errors
    /// As [`Owner::round`].
    pub fn flush_rest(&mut self) -> Result<bool, RunError> {
        self.round()?;
        let is_flushed = self.replica.flush_all(&mut self.effects);
        self.round()?;
        Ok(is_flushed)
    }

    /// Passes a batch from the queue to the replica. Returns `true` if the member should stop.
    ///
    /// # Errors
    /// As [`Owner::round`], and the failure of another thread.
    pub fn take(&mut self, batch: Batch) -> Result<bool, RunError> {
        match batch.stop {
            Some(Stop::Failed(reason)) => return Err(RunError::Failed(reason)),
            Some(Stop::Damaged(reason)) => return Err(RunError::Damaged(reason)),
            Some(Stop::Restart(reason)) => return Err(RunError::Restart(reason)),
            Some(Stop::Removed) => return Err(RunError::Removed),
            Some(Stop::DataLost) => return Err(RunError::DataLost),
            Some(Stop::Requested) | None => {}
        }
        for event in batch.events {
            self.replica.handle(event, &mut self.effects)?;
        }
        for message in batch.messages {
            self.replica.check_only_voter(&message, || self.handle.is_witness(message.from()))?;
            self.replica.handle(Event::Message(Box::new(message)), &mut self.effects)?;
        }
        for id in batch.refused_voters {
            self.replica.check_voting_peer(id, || self.handle.is_witness(id))?;
        }
        for id in self.handle.queue().take_exits() {
            self.replica.note_exit(id);
        }
        for request in batch.requests {
            self.waiting.insert(request.id, request.waiter);
            if let Some(trace) = request.trace {
                self.handle.traced_entries().add_own(request.id, trace.as_parent());
            }
            self.replica.handle(request.event, &mut self.effects)?;
            if let Some(proposer) = request.proposer {
                self.replica.set_proposer(request.id, proposer);
            }
        }
        Ok(batch.stop.is_some())
    }

    /// Performs the effects of the replica until it has no more.
    ///
    /// # Errors
    /// [`RunError`]. The process must end. All acknowledged writes are in the log.
    pub fn round(&mut self) -> Result<(), RunError> {
        loop {
            let began = Instant::now();
            self.report_activity(began);
            self.replica.settle(&mut self.effects)?;
            let turn = began.elapsed();
            let applied_before = self.published.raft.applied_index;
            // The peers must get the lineage no later than the messages of this turn.
            if let Some(lineage) = self.replica.take_changed_lineage() {
                self.handle.peers().set_lineage(lineage);
            }
            quota_report::publish(&mut self.replica, &self.handle);
            room_report::publish(&mut self.replica, &self.handle);
            self.publish(turn);
            self.handle.publish_contact(&self.replica, self.tick_clock.total_ms);
            self.balance_flusher();

            // Right after the replies, one wake-up of a client thread serves the watches too.
            let has_rows = self.published.raft.applied_index != applied_before;
            let has_replies = self.effects.iter().any(|it| matches!(it, Effect::Reply { .. }));
            if has_rows && !has_replies {
                self.report_rows();
            }
            if self.effects.is_empty() {
                self.report_activity(began + turn);
                self.timings.synced.drain(..).for_each(|(entry, synced)| entry.record(synced));
                return Ok(());
            }
            self.perform(has_rows && has_replies)?;
        }
    }

    /// Tells the waiting requests what they wait for from `now` on, as long as this thread does not wait for the WAL.
    fn report_activity(&mut self, now: Instant) {
        let stage = if self.replica.has_unapplied() {
            Stage::Apply
        } else if self.published.raft.leader_id == 0 {
            Stage::Leader
        } else if self.published.raft.is_only_voter {
            Stage::Admission
        } else {
            Stage::Replication
        };
        self.timings.activity.enter(&self.handle, stage, now);
    }

    /// Appends to the WAL, and notes the traced entries.
    fn append(&mut self, persist: Persist) -> Result<(), RunError> {
        if persist.sync.is_some() {
            self.timings.activity.enter(&self.handle, Stage::Append, Instant::now());
        }
        let traced = self.handle.traced_entries().begin_append(&persist.entries);
        self.log.append(persist, &self.handle.status().log_sync)?;
        self.timings.unsynced.extend(traced.into_iter().map(Appended::written));
        self.prepare_next_segment();
        Ok(())
    }

    /// Syncs the WAL if anything needs that, and notes that time for the traced entries.
    fn sync(&mut self) -> Result<(), RunError> {
        if self.log.will_sync() {
            self.timings.activity.enter(&self.handle, Stage::Sync, Instant::now());
        }
        self.log.sync_if_needed(&self.handle.status().log_sync)?;
        let Timings { unsynced, synced, .. } = &mut self.timings;
        synced.extend(unsynced.drain(..).map(|entry| (entry, SystemTime::now())));
        Ok(())
    }

    /// Shares the disk between the flusher and new writes.
    ///
    /// Normally the flusher is paced, so that the WAL comes first. Pacing ends while writes or a stop depend on the flusher.
    /// If the flusher lags, admission also holds floods of writes back until it has caught up.
    fn balance_flusher(&mut self) {
        let is_lagging = self.replica.is_flusher_lagging();
        self.handle.report_flusher_lag(is_lagging);
        let awaits_compaction = self.handle.awaits_compaction(self.published.compact_finished);
        let is_short_of_space =
            self.replica.lacks_space() || self.handle.deletes_near_quota(self.published.sizes);
        let needs_space =
            awaits_compaction || is_short_of_space || self.handle.view().needs_space();
        // A stop first waits for the open calls, such as a defragmentation, and only then reaches this thread.
        let is_stopping = self.is_stopping || self.handle.is_leaving();
        self.log.pacing.set_urgent(is_lagging || needs_space || is_stopping);
    }

    /// Performs the effects in order. One sync covers all appends. Only after it the writes are reported as
    /// persisted.
    fn perform(&mut self, has_unreported_rows: bool) -> Result<(), RunError> {
        let departure = self.departure();
        let mut effects = std::mem::take(&mut self.effects);
        let mut persisted = None;
        let mut replies: Vec<(Waiter, Reply)> = Vec::new();
        for effect in effects.drain(..) {
            match effect {
                Effect::Send(messages) => {
                    for id in self.borrower.send(&self.handle, messages, departure) {
                        self.handle.queue().push_event(Event::PeerUnreachable { id });
                    }
                }
                Effect::ReadLog(gap) => {
                    self.background.read(self.log_reader.job(self.log.wal(), gap, &self.handle));
                }
                Effect::SendState { to, capture } => self.handle.peers().send_state(to, *capture),
                Effect::InstallState { index, term, conf_state, hard_state } => {
                    let status = &self.handle.status().log_sync;
                    self.log.replace((index, term), &conf_state, hard_state, status)?;
                    return Err(RunError::StateReceived);
                }
                Effect::Ignored { from, error } => {
                    let peer_id = format_args!("{from:x}");
                    tracing::warn!(peer_id, %error, "ignored a message of a peer");
                }
                Effect::Persist(persist) => {
                    persisted = persist.sync.or(persisted);
                    self.append(persist)?;
                }
                Effect::PersistConfState { index, term, conf_state } => {
                    log_members(&conf_state);
                    self.handle.publish_voters(&conf_state.voters);
                    let status = &self.handle.status().log_sync;
                    self.log.append_conf_state((index, term), &conf_state, status)?;
                }
                Effect::Reply { id, reply } => {
                    if let Some(waiter) = self.waiting.remove(&id) {
                        replies.push((waiter, reply));
                    }
                }
                Effect::AutoCompact { revision, mode } => log_auto_compaction(revision, mode),
                Effect::Flush(batch) => self.background.flush(batch),
                Effect::ReleaseLog { upto } => {
                    self.timings.activity.enter(&self.handle, Stage::Append, Instant::now());
                    self.log.release(upto, &self.handle.status().log_sync)?;
                }
            }
        }
        self.effects = effects;
        self.handle.send_replies(&mut replies);
        if has_unreported_rows {
            self.report_rows();
        }
        self.sync()?;
        if let Some(sync) = persisted {
            self.replica.handle(Event::Persisted { sync }, &mut self.effects)?;
        }
        Ok(())
    }

    fn departure(&self) -> Departure {
        let is_quick = |effect: &Effect| matches!(effect, Effect::Send(_) | Effect::Reply { .. });
        let has_slow_work = self.has_work() || self.log.will_sync();
        let waits_next = self.effects.iter().all(is_quick) && !has_slow_work;
        if waits_next { Departure::AtNextWait } else { Departure::Now }
    }

    fn report_rows(&self) {
        self.handle.watches().report_rows(self.handle.view());
    }

    /// Starts to prepare the next log segment, before it is needed. If the disk has no space for a segment,
    /// reports low free space at once instead of at the next check.
    fn prepare_next_segment(&mut self) {
        if self.log.take_prepared() {
            self.handle.queue().push_event(Event::FreeSpace { is_low: true });
        }
        if let Some(job) = self.log.next_job() {
            self.background.prepare(job);
        }
    }

    fn publish_records(&self) {
        let alarms = self.replica.alarms();
        let known = self.handle.alarms();
        for alarm in missing_in(&known, &alarms) {
            let member_id = format_args!("{:x}", alarm.member_id);
            let status = self.handle.status();
            let size_bytes = status.sizes.db_size_in_use_bytes.load(Ordering::Relaxed);
            let quota_bytes = status.sizes.quota_bytes.load(Ordering::Relaxed);
            tracing::warn!(
                member_id,
                kind = ?alarm.kind,
                size_bytes,
                quota_bytes,
                "an alarm was raised"
            );
        }
        for alarm in missing_in(&alarms, &known) {
            let member_id = format_args!("{:x}", alarm.member_id);
            tracing::info!(member_id, kind = ?alarm.kind, "an alarm was disarmed");
        }
        self.handle.publish_alarms(alarms);
        publish_members(&self.replica, &self.handle);
    }

    /// Publishes the state of the replica if its last turn, which took `turn`, has changed it.
    fn publish(&mut self, turn: Duration) {
        let published = self.replica.published();
        if published == self.published {
            return;
        }
        let status = self.handle.status();
        let leads_alone = published.raft.leads_alone && !self.is_stopping;
        status.raft.publish(&RaftState { leads_alone, ..published.raft });
        if published.raft.leader_id != self.published.raft.leader_id {
            self.handle.report_leader_change();
        }
        let leadership = |raft: &RaftState| (raft.term, raft.leader_id);
        if leadership(&published.raft) != leadership(&self.published.raft) {
            self.timings.activity.note_election(&self.handle);
        }
        status.sizes.publish(published.sizes);
        status.leases.publish(&published.leases);
        self.timings.compaction.observe(published.compact_scheduled, published.compact_finished);
        if published.record_changes != self.published.record_changes {
            self.publish_records();
        }
        if published.compact_scheduled > published.compact_finished {
            self.handle.limit_delay_of_compaction();
        }
        self.leader_log.observe(&published.raft, &self.handle);
        if published.raft.applied_index != self.published.raft.applied_index {
            self.timings.apply.observe(published.raft.applied_index, turn);
        }
        self.published = published;
    }
}

/// Publishes the member list. A member that was removed, or that has lost its data, then ends.
fn publish_members(replica: &Replica, handle: &Handle) {
    let removed = replica.removed_members();
    let own_id = handle.status().member_id.load(Ordering::Relaxed);
    if removed.binary_search(&own_id).is_ok() {
        handle.queue().stop(Stop::Removed);
    }
    if replica.has_lost_data() {
        handle.queue().stop(Stop::DataLost);
    }
    handle.publish_members(replica.members(), removed);
}

/// Logs which members count for a majority.
fn log_members(conf_state: &ConfState) {
    let ids = |ids: &[u64]| ids.iter().map(|id| format!("{id:x}")).collect::<Vec<_>>().join(",");
    let (voters, learners) = (ids(&conf_state.voters), ids(&conf_state.learners));
    tracing::info!(voters, learners, "the members of the cluster changed");
}

/// Returns the `alarms` that are not in `known`. `known` must be ascending: clients can raise very many
/// alarms.
fn missing_in<'a>(known: &'a [Alarm], alarms: &'a [Alarm]) -> impl Iterator<Item = &'a Alarm> {
    alarms.iter().filter(|alarm| known.binary_search(alarm).is_err())
}

/// Logs a compaction that the member has started by itself. The phrases are those of etcd.
fn log_auto_compaction(revision: i64, mode: AutoCompaction) {
    match mode {
        AutoCompaction::Revision { retention, .. } => {
            tracing::info!(revision, retention, "starting auto revision compaction");
        }
        AutoCompaction::Periodic { .. } => {
            tracing::info!(revision, "starting auto periodic compaction");
        }
        AutoCompaction::Off => {}
    }
}

#[cfg(test)]
mod tests {
    use quorate_logic::state_machine::AlarmKind;

    use super::*;

    #[test]
    fn many_alarms_are_compared_quickly() {
        let kinds = [AlarmKind::NoSpace, AlarmKind::Corrupt];
        let of_kind = |kind| (0..100_000).map(move |member_id| Alarm { kind, member_id });
        let before: Vec<_> = kinds.into_iter().flat_map(of_kind).collect();
        let mut after = before.clone();
        let disarmed = after.remove(150_000);
        let raised = Alarm { kind: AlarmKind::Corrupt, member_id: u64::MAX };
        after.push(raised);
        assert_eq!(missing_in(&before, &after).collect::<Vec<_>>(), [&raised]);
        assert_eq!(missing_in(&after, &before).collect::<Vec<_>>(), [&disarmed]);
    }

    #[test]
    fn tick_clock_keeps_remainders_and_limits_pauses() {
        let mut clock = TickClock::new(Duration::from_secs(1));
        let tick = Duration::from_micros(100_900);
        let ms: u64 = (0..1000).map(|_| clock.count_ms(tick)).sum();
        assert_eq!(ms, 100_900);
        assert_eq!(clock.count_ms(Duration::MAX / 2), 1000);
        assert_eq!(clock.count_ms(Duration::ZERO), 0);
    }
}
