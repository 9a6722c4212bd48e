//! Orders and repeats the archiver's writes.
//!
//! Chunks, notes and timelines are stored strictly one after another. If two chunks were in flight and the archiver
//! were killed, only the second might arrive, and leave a hole. A base takes long to upload, so it runs beside this
//! queue instead of delaying the chunks.

use std::collections::VecDeque;
use std::sync::Arc;

use super::{Action, Moment, Part, Status};
use crate::archive::{
    Archive, ArchiveError, BaseName, ChunkName, Draft, Note, OrderName, Seen, Snapshot,
    TimelineName,
};

const RETRY_MS_MIN: i64 = 100;
const RETRY_MS_MAX: i64 = 5000;
/// With this many objects in the queue, the archiver stops reading.
const QUEUED_MAX: usize = 2;

#[derive(Clone)]
pub enum Upload {
    Note(Note),
    Order(OrderName, Arc<Seen>),
    Timeline(TimelineName),
    Chunk(TimelineName, ChunkName, Arc<Draft>),
}

impl Upload {
    /// Returns the size of a chunk in bytes, and 0 for another object.
    pub async fn store(self, archive: &Archive) -> Result<u64, ArchiveError> {
        match self {
            Self::Note(note) => archive.add_note(&note).await.map(|()| 0),
            Self::Order(name, seen) => archive.add_order(name, &seen).await.map(|()| 0),
            Self::Timeline(timeline) => archive.add_timeline(&timeline).await.map(|()| 0),
            Self::Chunk(timeline, name, content) => {
                archive.add_chunk(timeline.id, name, content).await
            }
        }
    }
}

#[derive(Clone)]
pub struct Base {
    pub timeline: TimelineName,
    pub name: BaseName,
    pub snapshot: Arc<Snapshot>,
}

/// A pause that doubles with each failure.
#[derive(Default)]
pub(super) struct Backoff {
    failures: u32,
    /// A lower bound for the pause after a repeated failure.
    floor_ms: i64,
    has_begun: bool,
}

impl Backoff {
    pub(super) fn reset(&mut self) {
        self.failures = 0;
        self.floor_ms = 0;
    }

    /// Makes the next pause at least this long, unless a success comes first.
    pub(super) fn raise_after_failure(&mut self, floor_ms: i64) {
        self.floor_ms = floor_ms;
        self.has_begun = true;
    }

    /// Whether any attempt has ended.
    pub(super) fn has_begun(&self) -> bool {
        self.has_begun
    }

    pub(super) fn next_ms(&mut self, limit_ms: i64) -> i64 {
        let pause_ms = (RETRY_MS_MIN << self.failures).min(limit_ms);
        self.failures = (self.failures + 1).min(16);
        self.has_begun = true;
        pause_ms.max(std::mem::take(&mut self.floor_ms))
    }
}

/// The attempts to store one object after another.
#[derive(Default)]
struct Attempts {
    is_running: bool,
    /// The monotonic time of the next attempt.
    due_ms: i64,
    backoff: Backoff,
}

impl Attempts {
    fn start(&mut self, now: Moment) -> bool {
        let starts = !self.is_running && self.due_ms <= now.monotonic_ms;
        self.is_running |= starts;
        starts
    }

    fn end(&mut self, now: Moment, has_succeeded: bool) {
        self.is_running = false;
        if has_succeeded {
            self.backoff.reset();
        } else {
            self.due_ms = now.monotonic_ms + self.backoff.next_ms(RETRY_MS_MAX);
        }
    }

    fn deadline_ms(&self) -> Option<i64> {
        (!self.is_running).then_some(self.due_ms)
    }
}

#[derive(Default)]
pub(super) struct Uploads {
    queue: VecDeque<Upload>,
    queue_attempts: Attempts,
    base: Option<Base>,
    base_attempts: Attempts,
    /// Whether the next session must store its snapshot, even if it continues a timeline.
    is_base_demanded: bool,
    /// A stopping archiver tries each object once more.
    is_stopping: bool,
    is_last_attempt: bool,
    pub(super) has_given_up: bool,
}

impl Uploads {
    pub(super) fn push(&mut self, upload: Upload) {
        if !self.has_given_up {
            self.queue.push_back(upload);
        }
    }

    /// A session has one snapshot, and begins only after all uploads. So no other base is waiting.
    pub(super) fn push_base(&mut self, base: Base) {
        assert!(self.base.replace(base).is_none(), "a session stores at most one base");
    }

    pub(super) fn demand_base(&mut self) {
        self.is_base_demanded = true;
    }

    pub(super) fn take_demand(&mut self) -> bool {
        std::mem::take(&mut self.is_base_demanded)
    }

    pub(super) fn is_full(&self) -> bool {
        self.queue.len() >= QUEUED_MAX
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty() && self.base.is_none()
    }

    /// Whether the object of a timeline or a base is still to be stored.
    pub(super) fn is_beginning(&self) -> bool {
        self.base.is_some() || self.has_timeline()
    }

    fn has_timeline(&self) -> bool {
        self.queue.iter().any(|upload| matches!(upload, Upload::Timeline(_)))
    }

    /// Returns the base, once the objects that must precede it are stored.
    ///
    /// A reader that found the base without the object of its timeline would report a defect. A reader that found it
    /// without its order note would take it for the work of a release up to 0.4, and fall back to the ranks.
    fn ready_base(&self) -> Option<&Base> {
        let has_note = self.queue.iter().any(|upload| matches!(upload, Upload::Order(..)));
        self.base.as_ref().filter(|_| !self.has_timeline() && !has_note)
    }

    pub(super) fn stop(&mut self) {
        self.is_stopping = true;
        self.queue_attempts.due_ms = 0;
    }

    pub(super) fn deadline_ms(&self) -> Option<i64> {
        let queue = self.queue.front().and(self.queue_attempts.deadline_ms());
        let base = self.ready_base().and(self.base_attempts.deadline_ms());
        queue.into_iter().chain(base).min()
    }

    pub(super) fn start(&mut self, now: Moment, actions: &mut Vec<Action>) {
        if let Some(upload) = self.queue.front()
            && self.queue_attempts.start(now)
        {
            self.is_last_attempt = self.is_stopping;
            actions.push(Action::Store(upload.clone()));
        }
        // A stopping archiver starts no upload of a base. SIGTERM aborts only an upload that is already running, so one
        // that began after the signal would delay the exit until it has finished.
        if self.is_stopping && !self.base_attempts.is_running {
            self.base = None;
        }
        if let Some(base) = self.ready_base().cloned()
            && self.base_attempts.start(now)
        {
            actions.push(Action::StoreBase(base));
        }
    }

    pub(super) fn stored(&mut self, now: Moment, stored: Result<u64, String>, status: &mut Status) {
        self.queue_attempts.end(now, stored.is_ok());
        match stored {
            Ok(size_bytes) => {
                status.succeed(Part::Upload);
                if let Some(Upload::Chunk(timeline, name, _)) = self.queue.pop_front() {
                    status.add_chunk(timeline, name, size_bytes);
                }
            }
            Err(problem) => {
                status.fail(Part::Upload, problem);
                if self.is_last_attempt {
                    self.give_up();
                } else if self.is_stopping {
                    self.queue_attempts.due_ms = 0;
                }
            }
        }
    }

    /// Drops all queued objects, and all that are pushed later. Storing a later chunk without the failed one would
    /// leave a hole in the archive.
    fn give_up(&mut self) {
        self.queue.clear();
        self.has_given_up = true;
    }

    pub(super) fn base_stored(
        &mut self,
        now: Moment,
        stored: Result<(), String>,
        status: &mut Status,
    ) {
        self.base_attempts.end(now, stored.is_ok());
        match stored {
            Ok(()) => {
                let Base { timeline, name, .. } =
                    self.base.take().expect("only a running upload ends");
                tracing::info!(timeline = %timeline.id, revision = name.identity.revision, "stored a base");
                status.succeed(Part::Base);
                status.add_base(timeline, name);
            }
            Err(problem) => status.fail(Part::Base, problem),
        }
    }
}
