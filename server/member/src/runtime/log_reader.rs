//! Reads entries for lagging members from the WAL. The owner thread sends heartbeats, so it must not wait for that.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{self, SyncSender};

use parking_lot::Mutex;
use quorate_logic::consensus::{Gap, GapEntries};
use quorate_logic::replica::Event;
use quorate_storage::data_dir::DataDir;
use quorate_storage::wal::{Cursor, Excerpt, Position, Wal, WalError};

use crate::runtime::handle::Handle;

/// The most members whose cursors are kept, and the most jobs that wait for the thread. A member has one job at a time.
const MEMBERS_MAX: usize = 32;

/// The cursor of each member that has lagged.
type Cursors = Arc<Mutex<BTreeMap<u64, Cursor>>>;

/// Creates the jobs that read the WAL.
pub(super) struct LogReader {
    /// Entries up to this index are never read.
    floor_index: u64,
    cursors: Cursors,
}

/// Reads one batch of entries, and reports it as [`Event::LogRead`].
pub struct ReadJob {
    gap: Gap,
    excerpt: Option<Excerpt>,
    cursors: Cursors,
    handle: Handle,
}

impl LogReader {
    pub(super) fn new(data_dir: &DataDir) -> Self {
        // The WAL of a survivor still has the changes of the member list that the survivor has left out.
        let survivor = data_dir.identity().and_then(|identity| identity.survivor);
        let floor_index = survivor.map_or(0, |survivor| survivor.last_index);
        Self { floor_index, cursors: Cursors::default() }
    }

    pub(super) fn job(&self, wal: &Wal, gap: Gap, handle: &Handle) -> ReadJob {
        let (index, term) = gap.applied;
        let state_bytes = handle.view().sizes().total_bytes;
        let excerpt = wal.excerpt(gap.after, Position { index, term }, state_bytes);
        let excerpt = excerpt.filter(|_| gap.after >= self.floor_index);
        ReadJob { gap, excerpt, cursors: self.cursors.clone(), handle: handle.clone() }
    }
}

impl ReadJob {
    /// Reads the batch, and returns the number of its entries. Without any, the member gets a state snapshot.
    ///
    /// # Errors
    /// A segment cannot be read. The error is logged, and the caller need not act: these entries are applied.
    pub fn run(self) -> Result<usize, WalError> {
        let peer_id = format!("{:x}", self.gap.member_id);
        let read = self.read(&peer_id).inspect_err(|error| {
            tracing::warn!(peer_id, %error, "cannot read the WAL for a lagging member");
        });
        let (read, result) = match read {
            Ok(read) => {
                let count = read.as_ref().map_or(0, |read| read.entries.len());
                (read, Ok(count))
            }
            Err(error) => (None, Err(error)),
        };
        self.report(read);
        result
    }

    fn read(&self, peer_id: &str) -> Result<Option<GapEntries>, WalError> {
        let Some(excerpt) = &self.excerpt else { return Ok(None) };
        let mut cursor = self.cursors.lock().remove(&self.gap.member_id);
        let is_first = !cursor.as_ref().is_some_and(|cursor| excerpt.continues(cursor));
        let (Some(read), Some(cursor)) = (excerpt.read(&mut cursor)?, cursor) else {
            return Ok(None);
        };
        if is_first {
            let (index, applied_index) = (self.gap.after + 1, self.gap.applied.0);
            tracing::info!(
                peer_id,
                index,
                applied_index,
                "sending entries from the WAL to a lagging member"
            );
        }
        let mut cursors = self.cursors.lock();
        if cursors.len() >= MEMBERS_MAX {
            cursors.clear();
        }
        cursors.insert(self.gap.member_id, cursor);
        Ok(Some(read))
    }

    fn report(self, read: Option<GapEntries>) {
        self.handle.queue().push_event(Event::LogRead { gap: self.gap, read });
    }
}

/// The thread that runs the jobs. It starts with the first job. It writes no file, so a stop does not wait for it.
#[derive(Default)]
pub(super) struct ReaderThread(Option<SyncSender<ReadJob>>);

impl ReaderThread {
    /// Queues a job. If there is no thread, or its queue is full, the member gets a state snapshot.
    pub(super) fn push(&mut self, job: ReadJob) {
        if self.0.is_none() {
            let (jobs, queue) = mpsc::sync_channel::<ReadJob>(MEMBERS_MAX);
            let work = move || queue.into_iter().for_each(|job| drop(job.run()));
            let thread = std::thread::Builder::new().name("log-reader".into()).spawn(work);
            self.0 = thread.is_ok().then_some(jobs);
        }
        let Some(jobs) = &self.0 else { return job.report(None) };
        if let Err(mpsc::TrySendError::Full(job) | mpsc::TrySendError::Disconnected(job)) =
            jobs.try_send(job)
        {
            job.report(None);
        }
    }
}
