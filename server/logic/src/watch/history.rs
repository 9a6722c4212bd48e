//! Batches of history for lagging watchers: at most one per stream.
//!
//! ```text
//! scan from 5          events 0: 5 put a, 1: 6 put x, 2: 7 delete a      batch from 5 up to 8
//!                      matches of group a: 0, 2; of group x: 1
//! watcher 1 of a       next 5 -> header 5: put a                         the pull is full; next 6
//!                             -> header 8: delete a                      next 9, finished
//! watcher 2 of y       next 5 -> nothing                                 next 9, finished
//! ```
//!
//! The batches are a cache. The cursors tell what a stream still needs, and its next pull begins a new scan if the
//! batch is gone. So all batches together have a size limit, and the stream that has not pulled for longest loses its
//! batch first.

use std::collections::{BTreeMap, BTreeSet};

use super::event::Event;
use super::group::GroupId;
use super::large::{LargeRevision, PIECE_BYTES, RowSpan};
use super::new_rows::READ_BYTES_MAX;
use super::pull::{PULL_BYTES_MAX, large_span, send_events};
use super::responses::{EVENT_BYTES_MAX, Responses};
use super::state::State;
use super::stream::{Stream, StreamId, Watcher};
use crate::mvcc::Bounds;

/// The limit of all batches together, in bytes. A single batch may be larger if one revision is.
pub(super) const CACHE_BYTES_MAX: usize = if cfg!(test) { 2500 } else { 16 << 20 };

/// The rows of a batch have at least this limit, in bytes, however many streams read history.
const BATCH_BYTES_MIN: usize = if cfg!(test) { 50 } else { PULL_BYTES_MAX };

/// The history in one pull, in bytes, while few clients are slow: a whole batch, as in etcd.
const LARGE_PULL_BYTES_MAX: usize = if cfg!(test) { PULL_BYTES_MAX } else { READ_BYTES_MAX };

/// The memory for a group that matches events of a batch, beside the positions of the events.
const GROUP_BYTES: usize = size_of::<GroupId>() + size_of::<Vec<u32>>();

/// The positions of the matching events of each group, ascending.
pub(super) type Matches = BTreeMap<GroupId, Vec<u32>>;

/// The rows of each group in a large revision.
pub(super) type Spans = BTreeMap<GroupId, RowSpan>;

/// The events of some whole revisions that match a watcher of the stream.
#[derive(Debug, Default)]
pub(super) struct Batch {
    /// The first main revision.
    pub(super) from: i64,
    /// The last main revision.
    pub(super) upto: i64,
    /// The [`Stream::created_count`] at the time of the scan. Events for later watchers are missing.
    pub(super) created_count: u64,
    pub(super) events: Vec<Event>,
    pub(super) matches: Matches,
    /// Replaces the events if the batch is a single large revision.
    pub(super) spans: Spans,
}

impl Batch {
    fn bytes(&self) -> usize {
        let events = self.events.iter().map(Event::bytes).sum::<usize>();
        let positions = self.matches.values().map(|positions| positions.len() * size_of::<u32>());
        let span_bytes = self.spans.len() * size_of::<(GroupId, RowSpan)>();
        events + positions.sum::<usize>() + self.matches.len() * GROUP_BYTES + span_bytes
    }

    /// Returns the next events of a watcher, and the main revision up to which the watcher then has every event.
    ///
    /// Ends at `bytes_max`, but not within a revision, and not before the first revision is complete.
    /// Only a single revision can exceed [`EVENT_BYTES_MAX`].
    fn next_events(&self, watcher: &Watcher, bytes_max: usize) -> (Vec<&Event>, i64) {
        let positions = self.matches.get(&watcher.group).map_or(&[][..], Vec::as_slice);
        let event = |position: &u32| self.events.get(*position as usize);
        let is_sent =
            |position: &u32| event(position).is_some_and(|e| e.revision.main < watcher.next);
        let unsent = &positions[positions.partition_point(is_sent)..];
        let mut events: Vec<&Event> = Vec::new();
        let mut bytes = 0;
        let mut last_main = i64::MAX;
        for event in unsent.iter().filter_map(event).filter(|event| watcher.filter.admits(event)) {
            if bytes >= bytes_max && last_main < event.revision.main {
                return (events, last_main);
            }
            last_main = event.revision.main;
            bytes += event.encoded_len(watcher.filter.prev_kv);
            events.push(event);
            if bytes > EVENT_BYTES_MAX && events[0].revision.main < last_main {
                events.retain(|event| event.revision.main < last_main);
                return (events, last_main - 1);
            }
        }
        (events, self.upto)
    }
}

#[derive(Debug)]
struct CachedBatch {
    batch: Batch,
    /// The watchers that still need events of the batch.
    pending: BTreeSet<i64>,
    bytes: usize,
    /// The key in [`HistoryCache::by_use`].
    used_at: u64,
}

/// The batches of all streams, and the history that slow clients have not taken.
#[derive(Debug, Default)]
pub(super) struct HistoryCache {
    /// Limits every step of the hub, not only those of the cache.
    pub(super) bounds: Bounds,
    /// The bytes of each pull with history that a client has not taken yet.
    in_flight: BTreeMap<StreamId, usize>,
    in_flight_bytes: usize,
    batches: BTreeMap<StreamId, CachedBatch>,
    /// The streams with a batch. The one that has not pulled for longest comes first.
    by_use: BTreeMap<u64, StreamId>,
    last_use: u64,
    /// The bytes of all batches.
    bytes: usize,
    /// Counts the watchers, and the events of history, that pulls have examined.
    #[cfg(test)]
    pub(super) visits: std::cell::Cell<u64>,
}

impl HistoryCache {
    pub(super) fn new(bounds: Bounds) -> Self {
        Self { bounds, ..Self::default() }
    }

    /// Adds the batch of a stream, and drops older batches until the limit is met.
    fn insert(&mut self, id: StreamId, batch: Batch, pending: BTreeSet<i64>) {
        self.remove(id);
        if pending.is_empty() {
            return;
        }
        let bytes = batch.bytes();
        self.bytes += bytes;
        self.batches.insert(id, CachedBatch { batch, pending, bytes, used_at: 0 });
        self.mark_used(id);
        while self.bytes > CACHE_BYTES_MAX
            && let Some((_, oldest)) = self.by_use.first_key_value()
            && *oldest != id
        {
            self.remove(*oldest);
        }
    }

    /// Records that a stream pulls now.
    pub(super) fn mark_used(&mut self, id: StreamId) {
        let Some(cached) = self.batches.get_mut(&id) else { return };
        self.last_use += 1;
        self.by_use.remove(&cached.used_at);
        cached.used_at = self.last_use;
        self.by_use.insert(cached.used_at, id);
    }

    /// Records the bytes that a stream has pulled and its client has not taken.
    pub(super) fn set_in_flight(&mut self, id: StreamId, bytes: usize) {
        let before = match bytes {
            0 => self.in_flight.remove(&id),
            bytes => self.in_flight.insert(id, bytes),
        };
        self.in_flight_bytes = self.in_flight_bytes - before.unwrap_or(0) + bytes;
    }

    /// Returns the limit for the history in one pull. A client that stops reading keeps this much memory in use.
    fn pull_bytes_max(&self) -> usize {
        let has_few_in_flight = self.in_flight_bytes < CACHE_BYTES_MAX / 2;
        if has_few_in_flight { LARGE_PULL_BYTES_MAX } else { PULL_BYTES_MAX }
    }

    /// Returns the most bytes of one revision that the next pull of `stream` may copy.
    pub(super) fn revision_bytes_max(&self, stream: &Stream) -> usize {
        let bytes_max =
            self.bounds.step(self.pull_bytes_max().max(self.bounds.read_bytes(PIECE_BYTES)));
        if stream.takes_large { bytes_max } else { usize::MAX }
    }

    pub(super) fn contains(&self, id: StreamId) -> bool {
        self.batches.contains_key(&id)
    }

    /// Drops the batch of a stream.
    pub(super) fn remove(&mut self, id: StreamId) {
        if let Some(cached) = self.batches.remove(&id) {
            self.by_use.remove(&cached.used_at);
            self.bytes -= cached.bytes;
        }
    }

    /// Records that a watcher needs no more events of the batch. Drops the batch after the last watcher.
    pub(super) fn finish_watcher(&mut self, id: StreamId, watch_id: i64) {
        let Some(cached) = self.batches.get_mut(&id) else { return };
        cached.pending.remove(&watch_id);
        if cached.pending.is_empty() {
            self.remove(id);
        }
    }

    /// Returns the limit for the rows of the next batch, in bytes, and for their previous versions.
    ///
    /// The limit falls with the number of batches. So only clients that stop reading lose their batch before they have
    /// all of its events.
    pub(super) fn next_batch_bytes(&self) -> usize {
        let share = CACHE_BYTES_MAX / 2 / (self.batches.len() + 1);
        share.clamp(BATCH_BYTES_MIN, READ_BYTES_MAX)
    }

    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        let bytes = self.batches.values().map(|cached| cached.batch.bytes()).sum::<usize>();
        assert_eq!(self.bytes, bytes);
        assert_eq!(self.batches.len(), self.by_use.len());
        self.bytes
    }
}

impl State {
    /// Adds the result of a scan to the cache.
    pub(super) fn add_batch(&mut self, id: StreamId, batch: Batch) {
        let Some(stream) = self.streams.get(&id) else { return };
        let Stream { lagging, watchers, created_count, .. } = stream;
        if *created_count != batch.created_count {
            // The scan has left out the events of the new watcher. The next pull begins another scan.
            return;
        }
        let needs_batch = |watch_id: &&i64| {
            let watcher = watchers.get(watch_id);
            watcher.is_some_and(|watcher| (batch.from..=batch.upto).contains(&watcher.next))
        };
        let pending = lagging.iter().filter(needs_batch).copied().collect();
        self.history.insert(id, batch, pending);
    }

    /// Sends the next events of the batch to one lagging watcher, as many as the pull takes.
    pub(super) fn send_history(
        &mut self,
        id: StreamId,
        fragment_bytes: usize,
        responses: &mut Responses,
    ) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        let Some(CachedBatch { batch, pending, .. }) = self.history.batches.get(&id) else {
            return;
        };
        let revision_bytes_max = self.history.revision_bytes_max(stream);
        let Some(&watch_id) = pending.first() else { return self.history.remove(id) };
        let (Some(watcher), true) =
            (stream.watchers.get_mut(&watch_id), stream.lagging.contains(&watch_id))
        else {
            return self.history.finish_watcher(id, watch_id);
        };
        let bytes_max = self.history.bounds.step(self.history.pull_bytes_max());
        let bytes_max = bytes_max.saturating_sub(responses.len()).min(responses.free_bytes());
        let (mut events, mut upto) = batch.next_events(watcher, bytes_max);
        // Only the last revision can exceed the limit of the pull.
        let last_main = events.last().map(|event| event.revision.main);
        let last_from = events.partition_point(|event| Some(event.revision.main) < last_main);
        let large_span = large_span(&events[last_from..], watcher.filter, revision_bytes_max);
        if let Some(span) = large_span {
            events.truncate(last_from);
            upto = span.last.main;
        } else if let Some(last_main) = last_main
            && responses.withholds(events.iter().copied(), watcher.filter)
        {
            // The cache may drop this batch while the stream waits for memory. The next pull must then scan at once, or newer
            // events of other watchers would use up that memory, again and again.
            stream.is_history_next = true;
            if last_from == 0 {
                return;
            }
            events.truncate(last_from);
            upto = last_main - 1;
        }
        let header = if large_span.is_some() { upto - 1 } else { upto };
        #[cfg(test)]
        self.history.visits.set(self.history.visits.get() + events.len() as u64 + 1);
        send_events(watcher, watch_id, (header, &events), fragment_bytes, responses);
        if let Some(group) = self.groups.get(&watcher.group) {
            responses.note_delivery(&group.range);
            if let Some(span) = large_span.or_else(|| batch.spans.get(&watcher.group).copied()) {
                LargeRevision::hand_out(
                    (watch_id, watcher),
                    &group.range,
                    span,
                    fragment_bytes,
                    responses,
                );
            }
        }
        // History may be ahead of the hub. A client resumes at its last progress, and would get these events twice.
        stream.progress_requests.iter_mut().for_each(|needed| *needed = upto.max(*needed));
        if upto < batch.upto {
            watcher.next = upto + 1;
            return;
        }
        watcher.next = (upto + 1).max(watcher.next);
        self.history.finish_watcher(id, watch_id);
        self.schedule(id, watch_id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pulled_history_counts_until_next_pull() {
        let mut history = HistoryCache::default();
        for (id, bytes, all) in
            [(1, 900, 900), (2, 700, 1600), (1, 100, 800), (2, 0, 100), (1, 0, 0)]
        {
            history.set_in_flight(StreamId(id), bytes);
            assert_eq!(history.in_flight_bytes, all);
        }
        history.set_in_flight(StreamId(1), 0);
        assert!(history.in_flight.is_empty() && history.in_flight_bytes == 0);
    }
}
