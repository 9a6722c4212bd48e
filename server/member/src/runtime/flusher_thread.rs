//! Drives the flusher on a thread of its own. The simulator drives the same [`Worker`] step by step.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, Instant};

use quorate_logic::replica::Event;
use quorate_logic::state_machine::FlushBatch;
use quorate_storage::data_dir::DataDir;
use quorate_storage::flusher::{Flusher, FlusherError, Step};
use quorate_storage::free_space::DiskMonitor;
use quorate_storage::state::{FlushError, Reading, RewriteError};
use tokio::sync::oneshot;

use super::RunError;
use super::scrub_pace::ScrubPace;
use super::thread::Thread;
use crate::runtime::handle::{Handle, Stop};
use crate::telemetry::Metrics;

/// How often the disk is checked, in addition to the check after each flush. A member whose files were deleted ends
/// within a second.
const DISK_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long a failed member waits for each of its threads before the process exits.
pub(super) const ABANDON_TIMEOUT: Duration = Duration::from_secs(5);

/// A request to the flusher. There is one flush at a time, so the queue stays short.
pub enum Work {
    Flush(FlushBatch),
    /// Rewrite the state store, which returns unused space to the file system. The channel gets the result.
    Rewrite(oneshot::Sender<Result<(), String>>),
    /// Write a last index file, then stop.
    Stop,
    /// Stop after the current step, because the owner has failed.
    Abandon,
}

/// The flusher thread, as the owner sees it.
pub(super) struct FlusherThread {
    work: Sender<Work>,
    thread: Thread<Result<(), FlusherError>>,
}

/// The flusher. Reports its results to the owner, to the metrics and to the log.
pub struct Worker {
    flusher: Flusher,
    disks: DiskMonitor,
    handle: Handle,
    metrics: Arc<Metrics>,
    rewrite_waiters: Vec<oneshot::Sender<Result<(), String>>>,
    flush_began: Instant,
    scrub_round: ScrubRound,
}

/// The purpose of the running or the next round of the scrub.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ScrubRound {
    Regular,
    /// An I/O error has ended the round before.
    Repeated,
    /// The store is marked for a bad sector.
    Clearing,
}

impl Worker {
    pub(super) fn new(
        flusher: Flusher,
        disks: DiskMonitor,
        handle: Handle,
        metrics: Arc<Metrics>,
    ) -> Self {
        let (rewrite_waiters, flush_began) = (Vec::new(), Instant::now());
        Self {
            flusher,
            disks,
            handle,
            metrics,
            rewrite_waiters,
            flush_began,
            scrub_round: ScrubRound::Regular,
        }
    }

    /// Accepts a request. The next calls of [`Worker::step`] do the work.
    pub fn take(&mut self, work: Work) {
        match work {
            Work::Flush(batch) => {
                self.flush_began = Instant::now();
                self.flusher.add(batch);
            }
            Work::Rewrite(done) => {
                // A stopping flusher refuses. Dropping the channel then reports that the server stops.
                if self.flusher.request_rewrite() {
                    self.rewrite_waiters.push(done);
                }
            }
            Work::Stop => self.flusher.begin_stop(),
            Work::Abandon => {}
        }
    }

    /// Checks whether free space is low, and reports that to the owner.
    pub fn check_free_space(&mut self) {
        let space = match self.disks.check() {
            Ok(space) => space,
            Err(error) => {
                tracing::warn!(%error, "cannot measure free space");
                return;
            }
        };
        self.handle.publish_tight_disk(space.data.is_tight() || space.log.is_tight());
        self.handle.publish_data_disk(space.data);
        let event = Event::FreeSpace { is_low: space.is_low() };
        if space.is_low() {
            self.handle.queue().push_event(event);
        } else {
            self.handle.queue().leave_event(event);
        }
        let size = |bytes| i64::try_from(bytes).unwrap_or(i64::MAX);
        let metrics = &self.metrics.space;
        for (holds, space) in [("data", space.data), ("log", space.log)] {
            metrics.disk_free_bytes.with_label_values(&[holds]).set(size(space.free_bytes));
            metrics.disk_size_bytes.with_label_values(&[holds]).set(size(space.total_bytes));
            metrics.disk_low_bytes.with_label_values(&[holds]).set(size(space.low_bytes()));
        }
    }

    /// Does the next step, and reports its result.
    ///
    /// # Errors
    /// [`FlusherError`]. The process must end.
    pub fn step(&mut self) -> Result<Step, FlusherError> {
        // A member knows a leader only if a quorum has elected that leader, and if the leader accepts this member.
        let has_had_leader = self.handle.status().raft.leader_changes.load(Ordering::Relaxed) > 0;
        if has_had_leader && let Some(store) = self.flusher.idle_store() {
            store.note_acceptance();
        }
        let step = self.flusher.step().or_else(|error| self.survive(error))?;
        self.report(&step);
        self.metrics.disk.defrag_inflight.set(self.flusher.is_rewriting().into());
        Ok(step)
    }

    /// Goes on after damage that only a read has met. All members hash at the same compaction, and must not end together.
    fn survive(&self, error: FlusherError) -> Result<Step, FlusherError> {
        if !self.handle.can_be_repaired() {
            return Err(error);
        }
        match &error {
            FlusherError::Hash(error) if self.handle.is_fault_of_store(error) => {
                self.handle.report_read_error(error);
            }
            FlusherError::Rewrite(RewriteError::Store { fault, .. }) if fault.needs_repair() => {
                self.handle.report_fault(fault, &error.to_string());
            }
            _ => return Err(error),
        }
        Ok(match error {
            FlusherError::Rewrite(error) => Step::RewriteSkipped(error),
            _ => Step::Busy,
        })
    }

    /// Takes a step of the scrub, unless a flush is running. `goes_on` gets the bytes so far. Returns whether the round has
    /// ended. A finding never ends the member.
    pub fn scrub(&mut self, goes_on: &mut dyn FnMut(u64) -> bool) -> bool {
        if self.handle.has_wrong_bytes() {
            return true;
        }
        let Some(store) = self.flusher.idle_store() else { return false };
        // A mark ends only by a round that has begun after it, and that has read each page from the disk.
        if self.handle.damage().is_some() && self.scrub_round != ScrubRound::Clearing {
            store.end_scrub_round();
            self.scrub_round = ScrubRound::Clearing;
        }
        let reading = match self.scrub_round {
            ScrubRound::Clearing => Reading::Direct,
            _ if self.handle.has_donor() => Reading::Refreshed,
            _ => Reading::Cached,
        };
        match store.scrub(reading, goes_on) {
            Ok(false) => return false,
            Ok(true) => {
                self.metrics.repair.scrubs.inc();
                if self.scrub_round == ScrubRound::Clearing {
                    self.handle.clear_bad_sector();
                }
                self.scrub_round = ScrubRound::Regular;
            }
            Err(error) => {
                tracing::warn!(%error, "gave up a scrub of the state store");
                self.handle.report_read_error(&error);
                self.scrub_round = ScrubRound::Repeated;
            }
        }
        true
    }

    /// Returns whether the next round of the scrub should not wait for its regular time.
    fn owes_scrub(&self) -> bool {
        let is_open = self.scrub_round != ScrubRound::Regular || self.handle.damage().is_some();
        is_open && !self.handle.has_wrong_bytes()
    }

    /// Tells the owner why the process must end.
    pub fn failed(&self, error: &FlusherError) {
        let reason = error.to_string();
        if let FlusherError::Flush(FlushError::Failed { fault, .. }) = error
            && fault.needs_repair()
            && self.handle.can_be_repaired()
        {
            self.handle.report_fault(fault, &reason);
            self.handle.note_fatal_finding();
        }
        self.handle.queue().stop(if error.is_damage() {
            Stop::Damaged(reason)
        } else {
            Stop::Failed(reason)
        });
    }

    pub fn flusher(&self) -> &Flusher {
        &self.flusher
    }

    /// Closes the state store.
    ///
    /// # Errors
    /// If the file cannot be written. All flushed data is safe.
    pub fn close(self) -> Result<(), FlusherError> {
        self.flusher.close()
    }

    fn report(&mut self, step: &Step) {
        match step {
            Step::Idle | Step::Busy => {}
            Step::Flushed(report) => {
                let sync_time = self.flusher.store().pacer().sync_time();
                self.metrics.disk.commit_seconds.observe(sync_time.as_secs_f64());
                self.metrics.disk.flush_seconds.observe(self.flush_began.elapsed().as_secs_f64());
                self.publish_file(report.file_bytes);
                self.handle.queue().push_event(Event::Flushed {
                    generation: report.generation,
                    applied_index: report.applied_index,
                });
            }
            Step::IndexFileWritten(report) => {
                tracing::info!(bytes = report.bytes, "wrote the index file");
            }
            Step::IndexFileSkipped(reason) => {
                tracing::warn!(reason, "gave up the index file");
            }
            Step::Rewritten(report) => {
                tracing::info!(
                    bytes_before = report.file_bytes_before,
                    bytes = report.file_bytes,
                    "returned unused space of the state store to the file system"
                );
                self.publish_file(report.file_bytes);
                self.rewrite_done(&Ok(()));
            }
            Step::RewriteSkipped(error) => {
                tracing::warn!(%error, "cannot return unused space of the state store");
                self.rewrite_done(&Err(error.to_string()));
            }
        }
    }

    fn rewrite_done(&mut self, result: &Result<(), String>) {
        for waiter in self.rewrite_waiters.drain(..) {
            let _ = waiter.send(result.clone());
        }
    }

    fn publish_file(&self, bytes: u64) {
        self.handle.publish_compressed(self.flusher.store().is_compressed());
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
        self.handle.status().sizes.db_file_bytes.store(bytes, Ordering::Relaxed);
    }
}

impl FlusherThread {
    pub(super) fn spawn(
        worker: Worker,
        (work, queue): (Sender<Work>, Receiver<Work>),
        data_dir: Arc<DataDir>,
    ) -> Result<Self, RunError> {
        let stopping = Stopping::No;
        let scrub = ScrubPace::new(Instant::now());
        let driver = Driver { worker, queue, stopping, disk_checked: None, scrub, data_dir };
        let thread = Thread::spawn("flusher", move || driver.run())
            .map_err(|error| RunError::Failed(format!("cannot start a thread: {error}")))?;
        Ok(Self { work, thread })
    }

    pub(super) fn flush(&self, batch: FlushBatch) {
        // If the thread has ended, it has already reported the reason to the owner.
        let _ = self.work.send(Work::Flush(batch));
    }

    /// Waits until the thread has written a last index file and ended.
    pub(super) fn stop(self) -> Result<(), RunError> {
        let _ = self.work.send(Work::Stop);
        match self.thread.join() {
            Ok(result) => Ok(result?),
            Err(_) => Err(RunError::Failed("the flusher thread panicked".into())),
        }
    }

    /// Stops the thread after its current step. Gives up after [`ABANDON_TIMEOUT`], because the disk may
    /// hang.
    pub(super) fn abandon(self) {
        let _ = self.work.send(Work::Abandon);
        // The result does not matter: the member already stops because of an earlier error.
        if self.thread.join_timeout(ABANDON_TIMEOUT).is_none() {
            tracing::warn!(waited = ?ABANDON_TIMEOUT, "flusher thread did not stop; exiting without it");
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stopping {
    No,
    /// Stop when all work is done.
    InOrder,
    AtOnce,
}

/// The state of the flusher thread.
struct Driver {
    worker: Worker,
    queue: Receiver<Work>,
    stopping: Stopping,
    disk_checked: Option<Instant>,
    scrub: ScrubPace,
    /// Keeps the data directory locked. This must be the last field: it is dropped after the open files
    /// above.
    data_dir: Arc<DataDir>,
}

impl Driver {
    fn run(mut self) -> Result<(), FlusherError> {
        let result = self.work();
        match result {
            Ok(()) if self.stopping == Stopping::AtOnce => Ok(()),
            Ok(()) => self.worker.close(),
            Err(error) => {
                self.worker.failed(&error);
                Err(error)
            }
        }
    }

    fn work(&mut self) -> Result<(), FlusherError> {
        let mut is_idle = false;
        loop {
            match self.next(is_idle) {
                Some(Work::Abandon) => {
                    self.stopping = Stopping::AtOnce;
                    return Ok(());
                }
                Some(work) => {
                    if matches!(work, Work::Stop) {
                        self.stopping = Stopping::InOrder;
                    }
                    self.worker.take(work);
                }
                None => {}
            }
            self.check_disk();
            self.scrub_if_due();
            let step = self.worker.step()?;
            if matches!(step, Step::Flushed(_)) {
                // Checks free space after each flush: a burst of writes can fill a small disk within one
                // interval.
                self.disk_checked = None;
            }
            is_idle = matches!(step, Step::Idle);
            if is_idle && self.stopping == Stopping::InOrder {
                return Ok(());
            }
        }
    }

    fn next(&self, is_idle: bool) -> Option<Work> {
        if !is_idle || self.stopping == Stopping::InOrder {
            return self.queue.try_recv().ok();
        }
        // The queue is never disconnected, because the handle of the worker has a sender too. The owner ends
        // this thread with `Work::Stop` or `Work::Abandon`.
        self.queue.recv_timeout(DISK_CHECK_INTERVAL).ok()
    }

    fn scrub_if_due(&mut self) {
        let began = Instant::now();
        if self.worker.owes_scrub() {
            self.scrub.hasten_round(began);
        }
        if self.stopping != Stopping::No || !self.scrub.is_due(began) {
            return;
        }
        let mut read_bytes = 0;
        let has_ended = self.worker.scrub(&mut |bytes| {
            read_bytes = bytes;
            ScrubPace::step_goes_on(bytes, began.elapsed())
        });
        if has_ended {
            self.scrub.end_round(Instant::now());
        } else if read_bytes > 0 {
            let file_bytes = self.worker.flusher.store().space().file_bytes;
            self.scrub.pause(Instant::now(), read_bytes, began.elapsed(), file_bytes);
        }
    }

    fn check_disk(&mut self) {
        if self.disk_checked.is_none_or(|checked| checked.elapsed() >= DISK_CHECK_INTERVAL) {
            self.disk_checked = Some(Instant::now());
            if let Err(deleted) = self.data_dir.check_not_deleted() {
                self.worker.handle.queue().stop(Stop::Damaged(deleted.to_string()));
            }
            self.worker.check_free_space();
        }
    }
}

pub(super) fn queue() -> (Sender<Work>, Receiver<Work>) {
    mpsc::channel()
}
