//! Pulls: a stream takes its next responses when its client can take more.
//!
//! ```text
//! 1. responses without events         created, canceled, progress notifications
//! 2. the batch of history, if any     for lagging watchers
//! 3. in turns: the ready groups from the event log, oldest revision first, or the next batch of history
//! 4. responses to progress requests, once the stream has nothing else
//! ```

use std::collections::{BTreeMap, BTreeSet};

use super::Scan;
use super::event::{Event, Filter, Previous};
use super::large::{LargeRevision, PIECE_BYTES, RowSpan};
use super::ready::ReadyGroup;
use super::responses::{Encoded, Notice, Responses};
use super::state::State;
use super::stream::{Stream, StreamId, Watcher};
use crate::mvcc::{Bounds, KeyRange};

/// The bytes at which a pull ends. One revision may be larger.
pub(super) const PULL_BYTES_MAX: usize = if cfg!(test) { 150 } else { 64 << 10 };

/// The watchers that one pull serves from a batch of history. Most of them match nothing in the batch, so only their
/// cursors move.
const HISTORY_WATCHERS_MAX: usize = if cfg!(test) { 2 } else { 1024 };

/// The watch ID of a response that is for all watchers of a stream.
const ALL_WATCHERS: i64 = -1;

/// The result of a pull.
#[derive(Debug)]
pub enum Pulled {
    /// The stream has no more responses. The hub calls the waker as soon as there are more.
    Idle,
    /// The pull has reached its limit. Pull again.
    More,
    /// Some watchers lag. Run the scan to its end, then pull again.
    Lagging(Scan),
    /// The stream was closed.
    Closed,
}

/// The reason why a group has stopped sending.
enum TurnEnd {
    /// The group has no more events.
    Done,
    /// The pull has reached its limit.
    Full,
    /// This other group may have older events.
    Yielded(ReadyGroup),
}

impl State {
    /// Appends the next responses of a stream.
    pub(super) fn pull(
        &mut self,
        id: StreamId,
        fragment_bytes: usize,
        responses: &mut Responses,
    ) -> Pulled {
        let mut watchers_served = 0;
        self.history.mark_used(id);
        // The client has taken the responses of the last pull.
        self.history.set_in_flight(id, 0);
        while !is_full(responses, self.history.bounds) {
            let Some(stream) = self.streams.get_mut(&id) else { return Pulled::Closed };
            if let Some(queued) = stream.notices.pop_front() {
                responses.push_notice(queued.revision, &queued.notice);
            } else if self.history.contains(id) {
                if watchers_served == self.history.bounds.step(HISTORY_WATCHERS_MAX) {
                    return Pulled::More;
                }
                watchers_served += 1;
                self.send_history(id, fragment_bytes, responses);
                self.history.set_in_flight(id, responses.len());
                responses.has_history = true;
            } else if stream.lagging.is_empty()
                || !stream.ready.is_empty() && !stream.is_history_next
            {
                stream.is_history_next = true;
                let Some(ready) = stream.ready.first() else {
                    return self.answer_progress_requests(id, responses);
                };
                let mut end = self.send_group(id, ready, fragment_bytes, responses);
                while let TurnEnd::Yielded(older) = end {
                    end = self.send_group(id, older, fragment_bytes, responses);
                }
                if responses.copied_len() > self.history.bounds.read_bytes(PIECE_BYTES) {
                    self.history.set_in_flight(id, responses.copied_len());
                }
                if matches!(end, TurnEnd::Full) {
                    return Pulled::More;
                }
            } else {
                stream.is_history_next = false;
                return self.begin_scan(id);
            }
        }
        Pulled::More
    }

    /// Answers the progress requests of a stream that has sent all events up to the revision of the hub.
    fn answer_progress_requests(&mut self, id: StreamId, responses: &mut Responses) -> Pulled {
        let Some(stream) = self.streams.get_mut(&id) else { return Pulled::Closed };
        let revision = self.revision;
        while stream.progress_requests.pop_front_if(|needed| *needed <= revision).is_some() {
            let notice = Notice { watch_id: ALL_WATCHERS, ..Notice::default() };
            responses.push_notice(revision, &notice);
            stream.watchers.values_mut().for_each(|watcher| watcher.resume_revision = revision);
        }
        if !stream.progress_requests.is_empty() {
            self.progress_waiting.insert(id);
        }
        Pulled::Idle
    }

    /// Sends the logged events of the first ready group to its watchers on the stream, revision by revision.
    fn send_group(
        &mut self,
        id: StreamId,
        ReadyGroup { group: group_id, mut next, mut next_watch_id }: ReadyGroup,
        fragment_bytes: usize,
        responses: &mut Responses,
    ) -> TurnEnd {
        let Some(stream) = self.streams.get_mut(&id) else { return TurnEnd::Done };
        let Some(group) = self.groups.get_mut(&group_id) else {
            stream.ready.remove(group_id);
            return TurnEnd::Done;
        };
        let none = BTreeSet::new();
        let watch_ids = group.watchers.get(&id).unwrap_or(&none);
        let complete_from = group.events.complete_from();
        if next < complete_from {
            stream.mark_group_lagging(watch_ids, next, complete_from);
            (next, next_watch_id) = (complete_from, i64::MIN);
        }
        let turn_upto = stream.ready.turn_upto();
        while let Some(main) = group.events.first_from(next).filter(|main| *main <= self.revision) {
            if main > turn_upto {
                stream.ready.set_position(group_id, main, i64::MIN);
                return TurnEnd::Yielded(stream.ready.first().expect("two groups are ready"));
            }
            let events: Vec<&Event> = group.events.at(main, &self.log).collect();
            let mut revision = RevisionEvents {
                main,
                range: &group.range,
                events: &events,
                fragment_bytes,
                bytes_max: self.history.revision_bytes_max(stream),
                bounds: self.history.bounds,
                responses,
            };
            let stopped_at = revision.send(stream, watch_ids.range(next_watch_id..));
            responses.note_delivery(&group.range);
            #[cfg(test)]
            {
                let served = next_watch_id..stopped_at.unwrap_or(i64::MAX);
                let visits = &self.history.visits;
                visits.set(visits.get() + watch_ids.range(served).count() as u64);
            }
            if let Some(watch_id) = stopped_at {
                stream.ready.set_position(group_id, main, watch_id);
                return TurnEnd::Full;
            }
            (next, next_watch_id) = (main + 1, i64::MIN);
        }
        stream.ready.remove(group_id);
        group.idle.insert(id);
        TurnEnd::Done
    }

    /// Returns a scan from the lowest cursor of the lagging watchers.
    fn begin_scan(&mut self, id: StreamId) -> Pulled {
        let Some(stream) = self.streams.get_mut(&id) else { return Pulled::Closed };
        let Stream { lagging, watchers, .. } = &*stream;
        let cursors = lagging.iter().filter_map(|watch_id| watchers.get(watch_id)).map(|w| w.next);
        match cursors.min() {
            Some(from) => {
                Pulled::Lagging(Scan::new((id, stream), from, self.history.next_batch_bytes()))
            }
            None => {
                stream.lagging.clear();
                Pulled::More
            }
        }
    }
}

/// The events of one revision that match a group.
struct RevisionEvents<'a> {
    main: i64,
    range: &'a KeyRange,
    events: &'a [&'a Event],
    fragment_bytes: usize,
    /// Beyond so many bytes, the events are a [`LargeRevision`].
    bytes_max: usize,
    bounds: Bounds,
    responses: &'a mut Responses,
}

impl RevisionEvents<'_> {
    /// Sends the events to those of the watchers that need them. If the pull is full before the last watcher,
    /// returns the watcher to continue with.
    fn send<'n>(
        &mut self,
        stream: &mut Stream,
        watch_ids: impl Iterator<Item = &'n i64>,
    ) -> Option<i64> {
        // Watchers with the same filter get the same bytes.
        let mut encoded: BTreeMap<Filter, Encoded> = BTreeMap::new();
        for watch_id in watch_ids {
            let Some(watcher) = stream.watchers.get_mut(watch_id) else { continue };
            if watcher.next > self.main || stream.lagging.contains(watch_id) {
                continue;
            }
            if is_full(self.responses, self.bounds) {
                return Some(*watch_id);
            }
            if watcher.filter.prev_kv && self.lacks_previous() {
                // No watcher wanted previous versions when the hub read these rows. The scan reads them.
                watcher.next = self.main;
                stream.lagging.insert(*watch_id);
                continue;
            }
            let filter = watcher.filter;
            if let Some(span) = large_span(self.events, filter, self.bytes_max) {
                LargeRevision::hand_out(
                    (*watch_id, watcher),
                    self.range,
                    span,
                    self.fragment_bytes,
                    self.responses,
                );
                continue;
            }
            if self.responses.withholds(self.events.iter().copied(), filter) {
                return Some(*watch_id);
            }
            watcher.next = self.main + 1;
            let admitted = || self.events.iter().filter(move |event| filter.admits(event)).copied();
            let bytes = encoded.entry(filter).or_insert_with(|| encode(admitted(), filter));
            if watcher.fragment && bytes.len() >= self.fragment_bytes {
                let admitted: Vec<&Event> = admitted().collect();
                let events = (self.main, admitted.as_slice());
                send_events(watcher, *watch_id, events, self.fragment_bytes, self.responses);
            } else if !bytes.is_empty() {
                watcher.had_events = true;
                watcher.resume_revision = self.main;
                self.responses.push_events(self.main, *watch_id, bytes, false);
                self.responses.events += admitted().count() as u64;
            }
        }
        None
    }

    fn lacks_previous(&self) -> bool {
        self.events.iter().any(|event| event.previous == Previous::NotRead)
    }
}

/// Returns whether a pull ends here: it has enough bytes, its caller has no memory for more, a large revision must follow, or the stream must end.
fn is_full(responses: &Responses, bounds: Bounds) -> bool {
    let must_end = responses.large.is_some() || responses.too_large_bytes.is_some();
    let lacks_memory = responses.withheld_bytes.is_some() || responses.free_bytes() == 0;
    must_end || lacks_memory || responses.len() >= bounds.step(PULL_BYTES_MAX)
}

/// Returns the span of the events of one revision, if there are several and their copy would exceed `bytes_max`.
pub(super) fn large_span(events: &[&Event], filter: Filter, bytes_max: usize) -> Option<RowSpan> {
    let [first, .., last] = events else { return None };
    let admitted = events.iter().filter(|event| filter.admits(event));
    let bytes: usize = admitted.map(|event| event.encoded_len(filter.prev_kv)).sum();
    (bytes > bytes_max).then_some(RowSpan { first: first.revision, last: last.revision })
}

fn encode<'a>(events: impl Iterator<Item = &'a Event>, filter: Filter) -> Encoded {
    let mut out = Encoded::default();
    events.for_each(|event| event.encode(filter.prev_kv, &mut out));
    out
}

/// Sends events under a header with the revision `header`. Splits them into several responses if the client accepts
/// fragments and one response would have `fragment_bytes`.
pub(super) fn send_events(
    watcher: &mut Watcher,
    watch_id: i64,
    (header, events): (i64, &[&Event]),
    fragment_bytes: usize,
    responses: &mut Responses,
) {
    if events.is_empty() {
        return;
    }
    watcher.had_events = true;
    watcher.resume_revision = header;
    responses.events += events.len() as u64;
    let mut fragment = Encoded::default();
    for event in events {
        let mut encoded = Encoded::default();
        event.encode(watcher.filter.prev_kv, &mut encoded);
        let is_too_large = fragment.len() + encoded.len() >= fragment_bytes;
        if watcher.fragment && !fragment.is_empty() && is_too_large {
            responses.push_events(header, watch_id, &fragment, true);
            fragment = Encoded::default();
        }
        fragment.append(&encoded);
    }
    responses.push_events(header, watch_id, &fragment, false);
}
