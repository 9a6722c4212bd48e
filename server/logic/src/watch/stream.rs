//! One watch stream: its watchers, and the responses that wait.
//!
//! A *synced* watcher gets its events from the event log, a *lagging* watcher first reads history. The stream has
//! no queue of events, only cursors:
//!
//! ```text
//! watcher 0 of a     next 8            has every event of a before revision 8
//! watcher 1 of b     next 3, lagging   reads history from revision 3 on
//! ```
//!
//! The cursor of a synced watcher moves only with its own events. So it may be far below the current revision,
//! although the watcher has every event of its keys.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::task::Waker;

use super::event::Filter;
use super::group::GroupId;
use super::pins::StreamPin;
use super::ready::ReadyGroups;
use super::responses::Notice;
use crate::mvcc::KeyRange;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId(pub(super) u64);

impl StreamId {
    /// Returns the number of the stream, which no other stream of the hub has.
    pub fn number(self) -> u64 {
        self.0
    }
}

/// The responses without events that may wait on a stream. At this number the stream takes no more requests and
/// queues no progress notifications.
pub(super) const NOTICES_MAX: usize = 1024;

/// The watch IDs that a stream keeps for watchers canceled by a compaction. It forgets the lowest ID first.
pub(super) const COMPACTED_MAX: usize = 1024;

/// A request to watch keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interest {
    pub range: KeyRange,
    /// The first revision to send; 0 for the next one.
    pub start_revision: i64,
    /// 0 lets the hub choose an ID.
    pub watch_id: i64,
    pub filter: Filter,
    /// Whether the client wants progress notifications.
    pub progress_notify: bool,
    /// Whether the client accepts the events of one revision in several responses.
    pub fragment: bool,
}

#[derive(Debug)]
pub(super) struct Watcher {
    pub(super) group: GroupId,
    /// The next main revision that the watcher needs. It has every event before this revision.
    pub(super) next: i64,
    /// The start revision of the request, which may be 0.
    pub(super) start: i64,
    pub(super) filter: Filter,
    pub(super) fragment: bool,
    pub(super) progress_notify: bool,
    /// Whether events were sent since the last call of [`Hub::notify_progress`](super::Hub::notify_progress).
    pub(super) had_events: bool,
    /// The client would resume this watcher at this revision or a later one, by the responses that it has got.
    pub(super) resume_revision: i64,
}

/// A response without events that waits for the next pull.
#[derive(Debug)]
pub(super) struct QueuedNotice {
    /// The revision in the header.
    pub(super) revision: i64,
    pub(super) notice: Notice,
}

#[derive(Debug, Default)]
pub(super) struct Stream {
    pub(super) watchers: BTreeMap<i64, Watcher>,
    /// An estimate of the memory that the watchers and their groups take.
    pub(super) watcher_bytes: usize,
    /// Watchers that a compaction has canceled. As in etcd, their watch IDs stay taken until the client cancels
    /// them too.
    pub(super) compacted: BTreeSet<i64>,
    pub(super) next_watch_id: i64,
    /// At most [`NOTICES_MAX`], and then one more for each watcher: its progress or its end.
    pub(super) notices: VecDeque<QueuedNotice>,
    /// Counts all watchers that were ever created.
    pub(super) created_count: u64,
    pub(super) ready: ReadyGroups,
    pub(super) lagging: BTreeSet<i64>,
    /// The current revision at each progress request. The response waits until the stream has reached it.
    pub(super) progress_requests: VecDeque<i64>,
    pub(super) waker: Option<Waker>,
    /// Whether the lagging watchers are served next. They take turns with the ready groups.
    pub(super) is_history_next: bool,
    /// Whether the caller of a pull sends a [`LargeRevision`](super::LargeRevision) itself.
    pub(super) takes_large: bool,
    pub(super) pin: StreamPin,
}

impl Stream {
    /// Returns the next watch ID that is not taken.
    pub(super) fn free_watch_id(&mut self) -> i64 {
        while self.is_taken(self.next_watch_id) {
            self.next_watch_id += 1;
        }
        self.next_watch_id += 1;
        self.next_watch_id - 1
    }

    pub(super) fn is_taken(&self, watch_id: i64) -> bool {
        self.watchers.contains_key(&watch_id) || self.compacted.contains(&watch_id)
    }

    /// Returns whether the client could resume each watcher on another stream, after a compaction at `compacted`.
    pub(super) fn is_resumable(&self, compacted: i64) -> bool {
        let has_history = |watcher: &Watcher| watcher.resume_revision >= compacted;
        self.notices.is_empty() && self.watchers.values().all(has_history)
    }

    /// Marks every watcher as lagging that may need an event up to `revision`.
    ///
    /// The synced watchers have every event before `sent_before`, or before the position of their ready group.
    pub(super) fn mark_lagging(&mut self, sent_before: i64, revision: i64) {
        for (watch_id, watcher) in &mut self.watchers {
            if !self.lagging.contains(watch_id) {
                let ready = self.ready.get(watcher.group);
                watcher.next = watcher.next.max(ready.map_or(sent_before, |ready| ready.next));
            }
            if watcher.next <= revision {
                self.lagging.insert(*watch_id);
            }
        }
    }

    /// Marks those watchers of a group as lagging that need an event before `complete_from`.
    ///
    /// The synced watchers among `watch_ids` have every event before `sent_before`.
    pub(super) fn mark_group_lagging(
        &mut self,
        watch_ids: &BTreeSet<i64>,
        sent_before: i64,
        complete_from: i64,
    ) {
        self.raise_cursors(watch_ids.iter(), sent_before);
        for watch_id in watch_ids {
            if self.watchers.get(watch_id).is_some_and(|watcher| watcher.next < complete_from) {
                self.lagging.insert(*watch_id);
            }
        }
    }

    /// Raises the cursors of synced watchers, which have every event before `sent_before`.
    pub(super) fn raise_cursors<'a>(
        &mut self,
        watch_ids: impl Iterator<Item = &'a i64>,
        sent_before: i64,
    ) {
        for watch_id in watch_ids.filter(|watch_id| !self.lagging.contains(watch_id)) {
            if let Some(watcher) = self.watchers.get_mut(watch_id) {
                watcher.next = watcher.next.max(sent_before);
            }
        }
    }

    /// Reports that the history which a watcher needs is compacted. The watcher must not be on the stream any more.
    pub(super) fn cancel_compacted(&mut self, watch_id: i64, compact_revision: i64) {
        if self.compacted.len() == COMPACTED_MAX {
            self.compacted.pop_first();
        }
        self.compacted.insert(watch_id);
        let notice = Notice { watch_id, canceled: true, compact_revision, ..Notice::default() };
        self.notify(0, notice);
    }

    pub(super) fn notify(&mut self, revision: i64, notice: Notice) {
        self.notices.push_back(QueuedNotice { revision, notice });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compacted_watchers_keep_limited_number_of_ids() {
        let mut stream = Stream::default();
        for _ in 0..COMPACTED_MAX {
            let watch_id = stream.free_watch_id();
            stream.cancel_compacted(watch_id, 5);
        }
        stream.next_watch_id = 0;
        assert_eq!(stream.free_watch_id(), COMPACTED_MAX as i64, "all lower IDs are taken");
        stream.cancel_compacted(COMPACTED_MAX as i64, 5);
        assert_eq!(stream.compacted.len(), COMPACTED_MAX);
        assert!(!stream.is_taken(0), "the lowest ID is free again");
        stream.compacted.remove(&7);
        assert!(!stream.is_taken(7) && stream.is_taken(8));
    }
}
