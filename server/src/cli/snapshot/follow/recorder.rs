//! Collects revisions into chunks. It outlives connections, so a failover needs no request to the archive.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::Instant;

use super::clock::{Clock, Moment};
use super::state::log;
use crate::backup::archive::{
    Changes, ChunkName, Draft, NO_ROWS, Reason, TimelineId, TimelineName, Tip, now_ms,
};

/// The longest time between two chunks of an idle cluster.
const HEARTBEAT_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// A chunk that waits for its upload.
pub(super) struct Sealed {
    pub(super) timeline: TimelineName,
    pub(super) name: ChunkName,
    pub(super) content: Draft,
}

pub(super) struct Recorder {
    /// The timeline that `draft` continues, or the reason why the archiver needs a new one.
    pub(super) timeline: Result<TimelineName, Reason>,
    /// The last timeline that began.
    newest: Option<TimelineId>,
    pub(super) draft: Draft,
    pub(super) clock: Clock,
    queue: mpsc::Sender<Sealed>,
    interval: Duration,
    writer: u32,
    /// The moment of the last chunk, and the last time that any chunk has confirmed.
    sealed: Instant,
    sealed_to_ms: i64,
}

impl Recorder {
    pub(super) fn new(interval: Duration, queue: mpsc::Sender<Sealed>, tip: Option<Tip>) -> Self {
        let mut recorder = Self {
            timeline: Err(if tip.is_some() { Reason::Unproven } else { Reason::First }),
            newest: tip.as_ref().map(|tip| tip.timeline.id),
            draft: Draft::after(1, NO_ROWS, 0),
            clock: Clock::new(0),
            queue,
            interval,
            writer: getrandom::u32().unwrap_or_else(|_| std::process::id()),
            sealed: Instant::now(),
            sealed_to_ms: 0,
        };
        if let Some(Tip { timeline, last: Some((name, fingerprint)) }) = tip {
            recorder.timeline = Ok(timeline);
            recorder.draft = Draft::after(name.last, fingerprint, name.seen_ms);
            (recorder.clock, recorder.sealed_to_ms) = (Clock::after(&name), name.span.to_ms);
        }
        recorder
    }

    /// Begins a timeline at the cluster's current revision. The caller has sealed the previous timeline.
    pub(super) fn begin(
        &mut self,
        name: impl FnOnce(TimelineId) -> TimelineName,
        revision: i64,
    ) -> TimelineName {
        let timeline = name(TimelineId::new(self.newest));
        log(&format!(
            "beginning timeline {} at revision {revision}: {}",
            timeline.id,
            timeline.reason.text()
        ));
        let seen_ms = self.clock.floor_ms().max(now_ms() + 1);
        (self.timeline, self.newest) = (Ok(timeline), Some(timeline.id));
        (self.draft, self.clock) = (Draft::after(revision, NO_ROWS, seen_ms), Clock::new(seen_ms));
        timeline
    }

    /// Adds the next revision.
    pub(super) async fn push(&mut self, changes: Changes, seen: Moment) {
        self.draft.push(changes, self.clock.stamp(seen));
        if self.draft.is_full() {
            self.seal().await;
        }
    }

    /// Confirms the checks whose revisions have arrived.
    pub(super) async fn confirm(&mut self) {
        // A chunk names only one span.
        if self.clock.would_break(self.draft.last) && self.has_new_times() {
            self.seal().await;
        }
        self.clock.confirm(self.draft.last);
    }

    /// Returns when the next chunk is due, if there is anything to record.
    pub(super) fn due(&self) -> Option<Instant> {
        match self.draft.is_empty() {
            false => Some(self.sealed + self.interval),
            true => self
                .has_new_times()
                .then(|| self.sealed + HEARTBEAT_INTERVAL_MAX.min(2 * self.interval)),
        }
    }

    /// Queues a chunk, if there is anything to record. Waits while the queue is full.
    pub(super) async fn seal(&mut self) {
        let (Ok(timeline), Some(_)) = (self.timeline, self.due()) else { return };
        // The draft stays in place during the wait, so a cancelled call loses no revision.
        let Ok(permit) = self.queue.reserve().await else { return };
        let (name, content) = self.draft.take(self.clock.span(), self.writer);
        (self.sealed, self.sealed_to_ms) = (Instant::now(), self.sealed_to_ms.max(name.span.to_ms));
        permit.send(Sealed { timeline, name, content });
    }

    fn has_new_times(&self) -> bool {
        self.clock.span().to_ms > self.sealed_to_ms
    }
}
