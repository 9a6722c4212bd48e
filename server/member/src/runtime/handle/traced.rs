//! Continues the trace of a write on the other members.
//!
//! A log entry never holds a trace: logs must stay readable for older releases, and equal on all members. But each entry
//! ends with the ID of its request. So each member keeps a small table from such IDs to spans, and sends the matching rows
//! as *hints* beside the Raft messages that carry these entries.
//!
//! ```text
//! the client's follower   propose  -------------------------------------------
//! the leader                replicate  ---------    from the arrival of the entry until it is on disk
//!                             append, sync  -------
//!                           round trip  ------------------   one for each follower, on the leader's clock
//! the other follower              replicate  ---------
//!                                   append, sync  -------
//! ```
//!
//! A long `round trip` with a short `replicate` shows a slow link, even if the clocks of the members differ. The client's
//! member has no `replicate`, because the [stages](crate::telemetry::stages) of the request show its append and its sync.
//!
//! A hint may be lost: an older member ignores it, and so does a member that sends no traces or whose table is full.
//! Only spans are missing then.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use opentelemetry::KeyValue;
use parking_lot::{Mutex, MutexGuard};
use quorate_logic::consensus::{Entry, EntryKind, Message, MessageKind};
use quorate_logic::replica::RequestId;
use quorate_logic::state_machine::{ConfChange, appended_id};

use crate::telemetry::stages::Stage;
use crate::telemetry::{Parent, is_tracing};

/// The most entries in the table, and the most round trips to one follower. A new one replaces the oldest.
const TRACED_MAX: usize = 4096;
/// The time for which an entry stays in the table. By then its request has timed out.
const RETENTION: Duration = Duration::from_secs(10);

/// Tells a peer that the entry of a request is traced.
pub(crate) struct TraceHint {
    pub(crate) request_id: u64,
    /// The span of the request.
    pub(crate) parent: Bytes,
}

/// The entries whose requests are traced. All functions return at once while there are none.
#[derive(Default)]
pub(crate) struct TracedEntries {
    is_used: AtomicBool,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    rows: HashMap<u64, Row>,
    /// The keys of `rows`, the oldest first.
    order: VecDeque<(u64, Instant)>,
    /// For each follower, the entries that it has not acknowledged, in ascending order.
    round_trips: HashMap<u64, VecDeque<RoundTrip>>,
}

struct Row {
    parent: Parent,
    /// The arrival of the hint, until the entry is appended. Always `None` on the client's member.
    arrived: Option<SystemTime>,
}

struct RoundTrip {
    index: u64,
    parent: Parent,
    sent: SystemTime,
}

/// A traced entry of another member's client, on its way to the disk.
pub(in crate::runtime) struct Appended {
    parent: Parent,
    index: u64,
    arrived: SystemTime,
    began: SystemTime,
    written: SystemTime,
}

impl Table {
    fn add(&mut self, id: u64, row: Row) {
        if self.rows.contains_key(&id) {
            return;
        }
        if self.order.len() == TRACED_MAX
            && let Some((oldest, _)) = self.order.pop_front()
        {
            self.rows.remove(&oldest);
        }
        self.rows.insert(id, row);
        self.order.push_back((id, Instant::now()));
    }

    /// Starts a round trip. An entry that is sent again keeps its first start.
    fn note_sent(&mut self, follower: u64, index: u64, parent: Parent) {
        let trips = self.round_trips.entry(follower).or_default();
        if trips.back().is_none_or(|last| last.index < index) {
            if trips.len() == TRACED_MAX {
                trips.pop_front();
            }
            trips.push_back(RoundTrip { index, parent, sent: SystemTime::now() });
        }
    }
}

fn request_id(kind: EntryKind, data: &Bytes) -> Option<u64> {
    match kind {
        EntryKind::Normal => appended_id(data),
        EntryKind::ConfChange => ConfChange::decode(data).map(|change| change.id),
    }
}

impl TracedEntries {
    fn table_if_used(&self) -> Option<MutexGuard<'_, Table>> {
        self.is_used.load(Relaxed).then(|| self.table.lock())
    }

    fn add(&self, id: u64, row: Row) {
        let mut table = self.table.lock();
        table.add(id, row);
        self.is_used.store(true, Relaxed);
    }

    /// Notes a traced proposal of this member's client.
    pub(in crate::runtime) fn add_own(&self, id: RequestId, parent: Parent) {
        self.add(id.0, Row { parent, arrived: None });
    }

    /// Takes the hints of a peer. Call this before the owner thread gets their messages.
    pub(crate) fn add_hints(&self, hints: impl Iterator<Item = TraceHint>) {
        for hint in hints.filter(|_| is_tracing()) {
            if let Some(parent) = Parent::decode(&hint.parent) {
                self.add(hint.request_id, Row { parent, arrived: Some(SystemTime::now()) });
            }
        }
    }

    /// Returns the hints for messages that leave now.
    pub(crate) fn hints_for(&self, messages: &[Message]) -> Vec<TraceHint> {
        let mut hints = Vec::new();
        let Some(mut table) = self.table_if_used() else { return hints };
        for message in messages {
            for (index, kind, data) in message.entries() {
                let Some(request_id) = request_id(kind, data) else { continue };
                let Some(&Row { parent, .. }) = table.rows.get(&request_id) else { continue };
                hints.push(TraceHint { request_id, parent: parent.encode().into() });
                if message.kind() == MessageKind::Append {
                    table.note_sent(message.to(), index, parent);
                }
            }
        }
        hints
    }

    /// Records the round trips that a peer completes by acknowledging the entry at `index`.
    pub(crate) fn note_response(&self, from: u64, index: u64, peer_name: impl Fn() -> String) {
        let Some(mut table) = self.table_if_used() else { return };
        let Some(trips) = table.round_trips.get_mut(&from) else { return };
        let count = trips.partition_point(|trip| trip.index <= index);
        let completed: Vec<RoundTrip> = trips.drain(..count).collect();
        drop(table);
        for RoundTrip { parent, sent, .. } in completed {
            let span = parent.trace().begin("round trip", sent);
            span.describe(vec![KeyValue::new("peer", peer_name())]);
            span.end(SystemTime::now());
        }
    }

    /// Returns the entries that need spans, among those that the owner thread is about to append.
    pub(in crate::runtime) fn begin_append(&self, entries: &[Entry]) -> Vec<Appended> {
        let Some(mut table) = self.table_if_used() else { return Vec::new() };
        let traced = entries.iter().filter_map(|entry| {
            let row = table.rows.get_mut(&request_id(entry.kind, &entry.data)?)?;
            let arrived = row.arrived.take()?;
            let began = SystemTime::now();
            Some(Appended {
                parent: row.parent,
                index: entry.index,
                arrived,
                began,
                written: began,
            })
        });
        traced.collect()
    }

    /// Forgets old entries. The owner thread calls this at each tick.
    pub(in crate::runtime) fn expire(&self) {
        let Some(mut table) = self.table_if_used() else { return };
        while let Some((id, _)) = table.order.pop_front_if(|(_, added)| added.elapsed() > RETENTION)
        {
            table.rows.remove(&id);
        }
        table.round_trips.retain(|_, trips| {
            let is_old =
                |trip: &mut RoundTrip| trip.sent.elapsed().is_ok_and(|age| age > RETENTION);
            while trips.pop_front_if(is_old).is_some() {}
            !trips.is_empty()
        });
        self.is_used.store(!table.order.is_empty() || !table.round_trips.is_empty(), Relaxed);
    }
}

impl Appended {
    pub(in crate::runtime) fn written(self) -> Self {
        Self { written: SystemTime::now(), ..self }
    }

    /// Records the spans of an entry that has been on disk since `synced`.
    pub(in crate::runtime) fn record(self, synced: SystemTime) {
        let span = self.parent.trace().begin("replicate", self.arrived);
        span.describe(vec![KeyValue::new("raft_index", self.index.cast_signed())]);
        span.record(Stage::Append.name(), self.began, self.written);
        span.record(Stage::Sync.name(), self.written, synced);
        span.end(synced);
    }
}

#[cfg(test)]
mod tests {
    use quorate_logic::state_machine::with_id;

    use super::*;

    #[test]
    fn id_is_found_at_the_end_of_any_command() {
        for id in [1, 0x7f, 0x80, 1 << 35, u64::MAX] {
            assert_eq!(appended_id(&with_id(vec![0xff; 20].into(), id)), Some(id));
        }
        assert_eq!([&[][..], &[1], &[0xff; 20]].map(appended_id), [None; 3]);
    }

    #[test]
    fn flood_of_traced_writes_is_bounded_and_spares_later_ones() {
        let parent = Parent::decode(&[1; 24]).unwrap();
        let traced = TracedEntries::default();
        let last = 3 * TRACED_MAX as u64;
        for id in 1..=last {
            traced.add(id, Row { parent, arrived: Some(SystemTime::now()) });
            traced.table.lock().note_sent(2, id, parent);
        }
        assert_eq!(traced.table.lock().rows.len(), TRACED_MAX);
        assert_eq!(traced.table.lock().round_trips[&2].len(), TRACED_MAX);
        let entry = |id| Entry {
            index: id,
            term: 1,
            kind: EntryKind::Normal,
            data: with_id(Bytes::new(), id),
        };
        let appended = traced.begin_append(&[entry(1), entry(last), entry(last + 1)]);
        assert_eq!(appended.iter().map(|entry| entry.index).collect::<Vec<_>>(), [last]);
    }
}
