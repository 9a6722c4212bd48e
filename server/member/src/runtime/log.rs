//! Writes the log for the owner thread, and prepares log segments in the background.

use std::io;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use quorate_logic::consensus::{ConfState, HardState};
use quorate_logic::replica::{Persist, Replica};
use quorate_storage::data_dir::DataDir;
use quorate_storage::wal::{Position, Preparation, Spare, Wal, WalError};

use super::RunError;
use super::disks::SyncMeter;
use super::pacing::Pacing;
use super::thread::Thread;
use super::timings::SlowSyncs;
use crate::runtime::handle::{Handle, LogSync};
use crate::telemetry::Metrics;

/// The segments that one release removes, in bytes. A leader may have kept gigabytes for a lagging member, and the kernel
/// takes tens of milliseconds to remove one file of 64 MiB. The owner thread sends no heartbeat meanwhile.
const RELEASED_BYTES_MAX: u64 = 128 << 20;

pub(super) struct LogWriter {
    wal: Wal,
    metrics: Arc<Metrics>,
    /// A hard state that may be lost in a crash. The next append writes it, which saves a write.
    hard_state: Option<HardState>,
    needs_sync: bool,
    prepared: PreparedSegment,
    /// The last preparation has failed, and this was logged.
    has_failed: bool,
    meter: SyncMeter,
    slow_syncs: SlowSyncs,
    /// The comparison of disks needs a sync, even if no entry does.
    wants_probe: bool,
    /// Set while segments with entries up to this index wait for their removal.
    releasing_index: Option<u64>,
    /// Keeps background writes out of the way of this log's syncs.
    pub(super) pacing: Pacing,
}

/// The result of a [`SegmentJob`], once there is one.
type PreparedSegment = Arc<Mutex<Option<Result<Spare, WalError>>>>;

/// Prepares the next segment of the log by filling a file of 64 MiB with zeros. This takes long, so it runs
/// outside of the owner thread.
pub struct SegmentJob {
    preparation: Preparation,
    result: PreparedSegment,
}

impl LogWriter {
    pub(super) fn new(wal: Wal, metrics: Arc<Metrics>) -> Self {
        Self {
            wal,
            metrics,
            hard_state: None,
            needs_sync: false,
            prepared: PreparedSegment::default(),
            has_failed: false,
            meter: SyncMeter::default(),
            slow_syncs: SlowSyncs::default(),
            wants_probe: false,
            releasing_index: None,
            pacing: Pacing::default(),
        }
    }

    /// Times the syncs for the comparison of disks.
    pub(super) fn reporting_to(self, handle: &Handle) -> Self {
        Self { meter: SyncMeter::new(Arc::clone(handle.disks())), ..self }
    }

    /// Passes the syncs since the last tick to the replica. A probe waits for the next effects, so that heartbeats leave first.
    pub(super) fn compare_disks(
        &mut self,
        replica: &mut Replica,
        handle: &Handle,
        elapsed_ms: u64,
    ) {
        self.wants_probe = self.meter.compare(replica, handle, elapsed_ms);
    }

    pub(super) fn wal(&self) -> &Wal {
        &self.wal
    }

    /// Appends entries. They are durable after [`LogWriter::sync_if_needed`].
    ///
    /// `status` shows all disk operations as pending, not only syncs. An append that fills a segment needs
    /// several syncs. If no next segment is prepared, it also fills one with zeros.
    pub(super) fn append(&mut self, persist: Persist, status: &LogSync) -> Result<(), RunError> {
        self.hard_state = persist.hard_state.or(self.hard_state);
        if persist.sync.is_none() && persist.entries.is_empty() {
            return Ok(());
        }
        let from = Instant::now();
        let began = self.meter.now();
        let append = || self.wal.append(&persist.entries, self.hard_state.as_ref());
        let written = status.during(from, append)?;
        self.meter.wrote(began, written);
        self.pacing.note_appended(written);
        self.hard_state = None;
        self.needs_sync |= persist.sync.is_some();
        self.metrics.disk.wal_write_seconds.observe(from.elapsed().as_secs_f64());
        self.metrics.disk.wal_write_bytes.add(i64::try_from(written).unwrap_or(0));
        Ok(())
    }

    /// Replaces all entries by a snapshot record, and syncs it. The member must start again with that snapshot.
    pub(super) fn replace(
        &mut self,
        (index, term): (u64, u64),
        conf_state: &ConfState,
        hard_state: HardState,
        status: &LogSync,
    ) -> Result<(), RunError> {
        let replace = || {
            self.wal.append_snapshot(Position { index, term }, conf_state)?;
            self.wal.append(&[], Some(&hard_state))?;
            self.wal.sync()
        };
        Ok(status.during(Instant::now(), replace)?)
    }

    /// Appends the configuration that results from the entry at `index`.
    ///
    /// A member that forgot the commit index after a crash could believe that it is still alone, and lead beside the
    /// voters that were added since.
    pub(super) fn append_conf_state(
        &mut self,
        (index, term): (u64, u64),
        conf_state: &ConfState,
        status: &LogSync,
    ) -> Result<(), RunError> {
        let append = || {
            if let Some(hard_state) = self.hard_state.take() {
                self.wal.append(&[], Some(&hard_state))?;
            }
            self.wal.append_conf_state(index, term, conf_state)
        };
        status.during(Instant::now(), append)?;
        self.needs_sync = true;
        Ok(())
    }

    /// Returns whether [`LogWriter::sync_if_needed`] would wait for the disk.
    pub(super) fn will_sync(&self) -> bool {
        self.wants_probe || self.needs_sync
    }

    /// Syncs the log if any appended data must be durable.
    pub(super) fn sync_if_needed(&mut self, status: &LogSync) -> Result<(), RunError> {
        if std::mem::take(&mut self.wants_probe) && !self.needs_sync {
            status.during(Instant::now(), || self.wal.touch())?;
            self.needs_sync = true;
        }
        if self.needs_sync {
            let from = Instant::now();
            let began = self.meter.now();
            status.during(from, || self.wal.sync())?;
            self.meter.synced(began);
            self.needs_sync = false;
            let took = from.elapsed();
            self.metrics.disk.wal_fsync_seconds.observe(took.as_secs_f64());
            self.slow_syncs.observe(took, self.wal.dir());
        }
        Ok(())
    }

    /// Removes segments that have only entries up to `upto`. If they are many, later ticks remove the rest.
    pub(super) fn release(&mut self, upto: u64, status: &LogSync) -> Result<(), RunError> {
        let count_max = (RELEASED_BYTES_MAX / self.wal.segment_bytes()).max(1) as usize;
        let has_more = status.during(Instant::now(), || self.wal.release(upto, count_max))?;
        self.releasing_index = has_more.then_some(upto);
        Ok(())
    }

    /// Goes on with the last release. Call it at each tick.
    pub(super) fn continue_release(&mut self, status: &LogSync) -> Result<(), RunError> {
        self.releasing_index.map_or(Ok(()), |upto| self.release(upto, status))
    }

    /// Takes the result of the last [`SegmentJob`]. Returns whether the job failed because the disk is full.
    ///
    /// After a failure the log still has space in its current segment, and each append starts another job.
    pub(super) fn take_prepared(&mut self) -> bool {
        let Some(result) = self.prepared.lock().take() else { return false };
        let had_failed = std::mem::replace(&mut self.has_failed, result.is_err());
        let lacks_space = match &result {
            Ok(_) => false,
            Err(error) => {
                if !had_failed {
                    tracing::warn!(%error, "cannot prepare the next segment of the log");
                }
                error.is_storage_full()
            }
        };
        self.wal.adopt(result.ok());
        lacks_space
    }

    /// Returns a job that prepares the next segment, unless that segment is ready or a job is running.
    pub(super) fn next_job(&mut self) -> Option<SegmentJob> {
        let preparation = self.wal.preparation()?;
        self.pacing.begin_segment(preparation.pacer(), self.wal.room_bytes());
        Some(SegmentJob { preparation, result: self.prepared.clone() })
    }
}

impl SegmentJob {
    /// Prepares the segment. The log takes the result at its next append.
    pub fn run(self) {
        let result = self.preparation.run();
        *self.result.lock() = Some(result);
    }

    /// Runs the job on a thread, which keeps the data directory locked until it ends.
    pub(super) fn spawn(self, data_dir: Arc<DataDir>) -> Option<Thread<()>> {
        let mut thread = None;
        self.spawn_by(|run| {
            let work = move || {
                run();
                drop(data_dir);
            };
            thread = Some(Thread::spawn("log-segment", work)?);
            Ok(())
        });
        thread
    }

    /// Runs the job on a thread from `spawn`. If there is no thread, the job fails as after a disk error, and
    /// the log starts another one.
    fn spawn_by(self, spawn: impl FnOnce(Box<dyn FnOnce() + Send>) -> io::Result<()>) {
        let (path, result) = (self.preparation.path().to_owned(), self.result.clone());
        if let Err(error) = spawn(Box::new(move || self.run())) {
            let operation = "start a thread that fills";
            *result.lock() = Some(Err(WalError::Io { operation, path, error }));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use quorate_logic::consensus::{Entry, EntryKind};
    use quorate_storage::testing::TestFs;
    use quorate_storage::wal::{Metadata, WalOptions};

    use super::*;

    const OPTIONS: WalOptions = WalOptions { segment_bytes: 4096, segments_max: 5 };

    fn log_on(fs: &TestFs) -> LogWriter {
        let metadata = Metadata { cluster_id: 1, member_id: 2 };
        let wal = Wal::create(fs.shared(), Path::new("/d/wal"), OPTIONS, metadata, 3).unwrap();
        LogWriter::new(wal, Arc::new(Metrics::new(&[], false)))
    }

    #[test]
    fn released_segment_is_reused_when_space_is_low() {
        let fs = TestFs::default();
        let (mut log, status) = (log_on(&fs), LogSync::default());
        for index in 1..=8 {
            let data = vec![1; 1000].into();
            let entries = vec![Entry { index, term: 1, kind: EntryKind::Normal, data }];
            let persist = Persist { entries, sync: Some(index), ..Persist::default() };
            log.append(persist, &status).unwrap();
            log.sync_if_needed(&status).unwrap();
        }
        fs.set_free_bytes(0);
        log.next_job().expect("none is ready").run();
        assert!(log.take_prepared(), "free space is low");
        log.release(8, &status).unwrap();
        log.next_job().expect("none is ready").run();
        assert!(!log.take_prepared());
        assert!(log.next_job().is_none(), "one is ready");
    }

    #[test]
    fn configuration_is_persisted_with_commit_index() {
        let fs = TestFs::default();
        let (mut log, status) = (log_on(&fs), LogSync::default());
        let entries =
            vec![Entry { index: 1, term: 1, kind: EntryKind::ConfChange, data: "c".into() }];
        let hard_state = HardState { term: 1, vote: 2, commit: 0 };
        let persist = Persist { entries, hard_state: Some(hard_state), sync: Some(1) };
        log.append(persist, &status).unwrap();
        let committed = Some(HardState { commit: 1, ..hard_state });
        log.append(Persist { hard_state: committed, ..Persist::default() }, &status).unwrap();
        let conf_state = ConfState { voters: vec![2, 3], learners: vec![] };
        log.append_conf_state((1, 1), &conf_state, &status).unwrap();
        log.sync_if_needed(&status).unwrap();
        let (_, contents) = Wal::open(fs.copy().shared(), Path::new("/d/wal"), OPTIONS, 0).unwrap();
        assert_eq!(contents.hard_state.commit, 1);
        assert_eq!(contents.conf_state, Some((1, conf_state)));
    }

    #[test]
    fn preparation_without_a_thread_is_repeated() {
        let mut log = log_on(&TestFs::default());
        let job = log.next_job().expect("none is ready");
        assert!(log.next_job().is_none(), "it is under way");
        job.spawn_by(|_| Err(io::ErrorKind::WouldBlock.into()));
        assert!(!log.take_prepared(), "the disk has space");
        assert!(log.next_job().is_some());
    }
}
