//! The state behind the lock of the hub: streams with their watchers, and groups of watchers.

use std::collections::{BTreeMap, BTreeSet};
use std::task::Waker;

use super::event_log::EventLog;
use super::group::{Group, GroupId, GroupIndex};
use super::history::HistoryCache;
use super::hub::{Counts, CreateError};
use super::pins::HubPin;
use super::responses::Notice;
use super::stream::{Interest, NOTICES_MAX, QueuedNotice, Stream, StreamId, Watcher};
use crate::mvcc::{Bounds, KeyRange, Revision};

/// The memory of a watcher beside its group.
const WATCHER_BYTES: usize = 128;

#[derive(Debug)]
pub(super) struct State {
    /// Streams may have every event up to this main revision.
    pub(super) revision: i64,
    /// The next row to read: after `revision`, possibly in the middle of the next main revision.
    pub(super) next: Revision,
    pub(super) log: EventLog,
    pub(super) groups: BTreeMap<GroupId, Group>,
    pub(super) group_index: GroupIndex,
    pub(super) streams: BTreeMap<StreamId, Stream>,
    pub(super) history: HistoryCache,
    /// The number of watchers that want previous versions.
    pub(super) previous_wanted: usize,
    /// Groups with `changed_at`.
    pub(super) changed_groups: Vec<GroupId>,
    /// Streams with progress requests for a revision that the hub has not reached.
    pub(super) progress_waiting: BTreeSet<StreamId>,
    last_id: u64,
    pub(super) counts: Counts,
    /// Set while there are watchers.
    pub(super) pin: Option<HubPin>,
}

impl State {
    pub(super) fn new(revision: i64, log_bytes_max: usize, seed: u64, bounds: Bounds) -> Self {
        Self {
            revision,
            next: Revision::new(revision + 1, 0),
            log: EventLog::new(log_bytes_max),
            groups: BTreeMap::new(),
            group_index: GroupIndex::new(seed),
            streams: BTreeMap::new(),
            history: HistoryCache::new(bounds),
            previous_wanted: 0,
            changed_groups: Vec::new(),
            progress_waiting: BTreeSet::new(),
            last_id: 0,
            counts: Counts::default(),
            pin: None,
        }
    }

    pub(super) fn open(&mut self, client: String, takes_large: bool) -> StreamId {
        self.last_id += 1;
        let id = StreamId(self.last_id);
        let mut stream = Stream { takes_large, ..Stream::default() };
        stream.pin.client = client;
        self.streams.insert(id, stream);
        self.counts.streams += 1;
        id
    }

    pub(super) fn close(&mut self, id: StreamId) {
        let Some(stream) = self.streams.remove(&id) else { return };
        self.counts.streams -= 1;
        self.history.remove(id);
        self.history.set_in_flight(id, 0);
        for (watch_id, watcher) in stream.watchers {
            self.leave_group(id, watch_id, &watcher);
        }
    }

    /// Creates a watcher. `current` and `compacted` are the revisions of the key space.
    pub(super) fn create(
        &mut self,
        id: StreamId,
        interest: Interest,
        (current, compacted): (i64, i64),
    ) -> Result<(), CreateError> {
        let current = current.max(self.revision);
        if self.groups.is_empty() {
            // The hub reads no rows without watchers. No watcher needs the rows that it has missed.
            self.revision = current;
            self.next = Revision::new(current + 1, 0);
        }
        let stream = self.streams.get_mut(&id).ok_or(CreateError::NoStream)?;
        let Interest { range, start_revision, filter, progress_notify, fragment, .. } = interest;
        let watch_id = match interest.watch_id {
            0 => stream.free_watch_id(),
            taken if stream.is_taken(taken) => return Err(CreateError::Duplicate),
            free => free,
        };
        stream.notify(current, Notice { watch_id, created: true, ..Notice::default() });
        if start_revision != 0 && start_revision < compacted {
            stream.cancel_compacted(watch_id, compacted);
            return Ok(());
        }
        let next = if start_revision == 0 { current + 1 } else { start_revision };
        let group = self.join_group(id, watch_id, range, filter.prev_kv);
        let watcher = Watcher {
            group,
            next,
            start: start_revision,
            filter,
            fragment,
            progress_notify,
            had_events: false,
            resume_revision: if start_revision == 0 { current } else { start_revision },
        };
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.watchers.insert(watch_id, watcher);
            stream.watcher_bytes += WATCHER_BYTES;
            stream.created_count += 1;
        }
        self.counts.watchers += 1;
        self.schedule(id, watch_id);
        Ok(())
    }

    /// Removes a watcher at the request of its client. Returns false if there is no such watcher.
    ///
    /// As in etcd, a watcher that a compaction has canceled exists until its client cancels it too.
    pub(super) fn cancel(&mut self, id: StreamId, watch_id: i64) -> bool {
        let stream = self.streams.get_mut(&id);
        let was_compacted = stream.is_some_and(|stream| stream.compacted.remove(&watch_id));
        was_compacted || self.remove(id, watch_id)
    }

    /// Removes a watcher. Returns false if there is no such watcher.
    pub(super) fn remove(&mut self, id: StreamId, watch_id: i64) -> bool {
        let Some(stream) = self.streams.get_mut(&id) else { return false };
        let Some(watcher) = stream.watchers.remove(&watch_id) else { return false };
        stream.watcher_bytes -= WATCHER_BYTES;
        stream.lagging.remove(&watch_id);
        self.history.finish_watcher(id, watch_id);
        self.leave_group(id, watch_id, &watcher);
        true
    }

    /// Decides from the cursor of a watcher how it gets its next event: from history, from the event log, or
    /// from a later revision.
    pub(super) fn schedule(&mut self, id: StreamId, watch_id: i64) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        let Some(watcher) = stream.watchers.get(&watch_id) else { return };
        let Some(group) = self.groups.get_mut(&watcher.group) else { return };
        if watcher.next < group.events.complete_from() {
            stream.lagging.insert(watch_id);
            return;
        }
        stream.lagging.remove(&watch_id);
        let (group_id, next) = (watcher.group, watcher.next);
        let has_events = group.events.newest().is_some_and(|newest| newest >= next);
        let sent_before = match stream.ready.get(group_id) {
            Some(ready) => ready.next,
            None if has_events => self.revision + 1,
            None => return,
        };
        if next < sent_before
            && let Some(watch_ids) = group.watchers.get(&id)
        {
            // The group continues at the lower cursor of this watcher. The other watchers need their own cursors
            // to tell that they have the events up to `sent_before`.
            let others = watch_ids.iter().filter(|other| **other != watch_id);
            stream.raise_cursors(others, sent_before);
        }
        if !stream.ready.join(group_id, watch_id, next) && group.idle.remove(&id) {
            stream.ready.push(group_id, next);
        }
    }

    /// Adds a watcher to the group of its keys, which may be new.
    fn join_group(
        &mut self,
        id: StreamId,
        watch_id: i64,
        range: KeyRange,
        wants_previous: bool,
    ) -> GroupId {
        let group_id = self.group_index.get(&range).unwrap_or_else(|| {
            self.last_id += 1;
            let group_id = GroupId(self.last_id);
            self.group_index.insert(&range, group_id);
            // If the hub has read a part of the next revision, the group lacks the events of that part.
            let complete_from = self.next.main + i64::from(self.next.sub > 0);
            self.groups.insert(group_id, Group::new(range, complete_from));
            group_id
        });
        if let Some(group) = self.groups.get_mut(&group_id) {
            group.previous_wanted += usize::from(wants_previous);
            self.previous_wanted += usize::from(wants_previous);
            if group.add(id, watch_id) {
                group.idle.insert(id);
                self.streams.entry(id).and_modify(|stream| stream.watcher_bytes += group.bytes());
            }
        }
        group_id
    }

    /// Removes a watcher from its group, and the group if it was the last.
    fn leave_group(&mut self, id: StreamId, watch_id: i64, watcher: &Watcher) {
        self.counts.watchers -= 1;
        let Some(group) = self.groups.get_mut(&watcher.group) else { return };
        group.previous_wanted -= usize::from(watcher.filter.prev_kv);
        self.previous_wanted -= usize::from(watcher.filter.prev_kv);
        group.remove(id, watch_id);
        if !group.watchers.contains_key(&id)
            && let Some(stream) = self.streams.get_mut(&id)
        {
            stream.ready.remove(watcher.group);
            stream.watcher_bytes -= group.bytes();
        }
        if group.watchers.is_empty()
            && let Some(group) = self.groups.remove(&watcher.group)
        {
            self.group_index.remove(&group.range);
        }
        self.unpin_if_unwatched();
    }

    /// Drops the hub's pin if there is no watcher, because then the hub learns of no compaction.
    pub(super) fn unpin_if_unwatched(&mut self) {
        self.pin.take_if(|_| self.groups.is_empty());
    }

    /// Accepts a progress request. The response follows every event up to `current`.
    ///
    /// As in etcd, there is no response if the stream has no watcher, or one that starts in the future.
    pub(super) fn request_progress(&mut self, id: StreamId, current: i64) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        let is_future = |watcher: &Watcher| watcher.start > current.max(self.revision);
        if !stream.watchers.is_empty() && !stream.watchers.values().any(is_future) {
            stream.progress_requests.push_back(current);
            self.progress_waiting.insert(id);
        }
    }

    /// Queues a response without events.
    pub(super) fn notify(&mut self, id: StreamId, revision: i64, notice: Notice) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.notify(revision, notice);
        }
    }

    pub(super) fn lagging_count(&self) -> u64 {
        self.streams.values().map(|stream| stream.lagging.len() as u64).sum()
    }

    pub(super) fn takes_requests(&self, id: StreamId) -> bool {
        self.streams.get(&id).is_some_and(|stream| {
            stream.notices.len() + stream.progress_requests.len() < NOTICES_MAX
        })
    }

    pub(super) fn set_waker(&mut self, id: StreamId, waker: &Waker) {
        if let Some(stream) = self.streams.get_mut(&id)
            && stream.waker.as_ref().is_none_or(|known| !known.will_wake(waker))
        {
            stream.waker = Some(waker.clone());
        }
    }

    /// Queues the progress notifications of a stream. Queues none if too many responses wait, as in etcd.
    pub(super) fn notify_progress(&mut self, id: StreamId) {
        let revision = self.revision;
        let Some(stream) = self.streams.get_mut(&id) else { return };
        let Stream { watchers, notices, lagging, ready, .. } = stream;
        if notices.len() >= NOTICES_MAX {
            return;
        }
        for (&watch_id, watcher) in watchers.iter_mut().filter(|(_, w)| w.progress_notify) {
            let had_events = std::mem::replace(&mut watcher.had_events, false);
            let has_all_events = !lagging.contains(&watch_id) && ready.get(watcher.group).is_none();
            let has_begun = watcher.start <= revision && watcher.next <= revision + 1;
            if !had_events && has_all_events && has_begun {
                watcher.resume_revision = revision;
                let notice = Notice { watch_id, ..Notice::default() };
                notices.push_back(QueuedNotice { revision, notice });
            }
        }
    }
}
