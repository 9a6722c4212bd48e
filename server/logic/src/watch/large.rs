//! A revision with too many events to hold in memory, such as the deletion of a large prefix.
//!
//! Its events are one response, or several fragments, and gRPC sends the length of each message first. So the rows are read
//! twice under a pin: once to count the bytes of the next message, and once to send it in pieces.
//!
//! ```text
//! count  7.0 .. 7.999 | 7.1000 .. 7.1999 | ..     send  length, header, 7.0 .. 7.999 | 7.1000 .. 7.1999 | ..
//! ```
//!
//! The pull that hands out a [`LargeRevision`] moves the cursor of the watcher beyond it. So the stream must send all of it
//! before it pulls again.
//!
//! A watcher may begin or lag exactly at a compaction, which then no pin stops. That compaction deletes a row if the same
//! transaction has changed its key again. Both passes leave such rows out, so that they agree.

use std::sync::Arc;

use bytes::Bytes;

use super::event::{Event, Filter, Previous, has_previous, key_of};
use super::new_rows::read_bounds;
use super::responses::{Delivery, Encoded, Head, Responses};
use super::stream::Watcher;
use crate::mvcc::read::{CLIENT_STEP_BYTES_MAX, Pin, ReadError, View};
use crate::mvcc::{KeyRange, Revision, Rows, RowsError};

/// A pull takes a revision of up to so many bytes, even if many clients are slow. A piece has about as many.
pub const PIECE_BYTES: usize = CLIENT_STEP_BYTES_MAX;

/// The first and the last row of a revision that match a watcher.
#[derive(Clone, Copy, Debug)]
pub(super) struct RowSpan {
    pub(super) first: Revision,
    pub(super) last: Revision,
}

/// The events of one revision for one watcher, which are not read yet.
#[derive(Debug)]
pub struct LargeRevision {
    pub watch_id: i64,
    /// The pin of the stream, set before the pull returns. It does not move until the revision is sent.
    pub(super) pin: Option<Arc<Pin>>,
    filter: Filter,
    /// A message ends before it has so many bytes.
    fragment_bytes: usize,
    head: Head,
    /// As in [`Responses`].
    pub message_bytes_max: usize,
    /// The rows that are not sent yet.
    unsent: RowSpan,
    phase: Phase,
    /// Whether a compaction at this very revision may run. The pin does not tell, since it also serves other watchers.
    ///
    /// The first step decides for both passes. A compaction that is scheduled later is above the pin, and waits.
    meets_compaction: Option<bool>,
    pub delivery: Delivery,
}

#[derive(Debug)]
enum Phase {
    /// The events before the row `next` have `bytes`.
    Count { next: Revision, bytes: usize },
    /// The message ends before the row `end`, after `bytes` more.
    Send { end: Revision, bytes: usize },
}

/// The result of [`LargeRevision::step`].
#[derive(Debug)]
pub enum Piece {
    Counting,
    Bytes(Bytes),
    /// The message would have so many bytes, which no client can receive.
    TooLarge(usize),
    End,
}

impl LargeRevision {
    /// Moves the cursor of a watcher beyond the revision of `span`, and hands its events to the caller of the pull.
    pub(super) fn hand_out(
        (watch_id, watcher): (i64, &mut Watcher),
        range: &KeyRange,
        span: RowSpan,
        fragment_bytes: usize,
        responses: &mut Responses,
    ) {
        watcher.next = span.last.main + 1;
        responses.large = Some(Box::new(Self {
            watch_id,
            pin: None,
            filter: watcher.filter,
            fragment_bytes: if watcher.fragment { fragment_bytes } else { usize::MAX },
            head: responses.head,
            message_bytes_max: responses.message_bytes_max,
            unsent: span,
            phase: Phase::Count { next: span.first, bytes: 0 },
            meets_compaction: None,
            delivery: Delivery { range: range.clone(), events: 0, bytes: 0 },
        }));
    }

    pub(crate) fn main(&self) -> i64 {
        self.unsent.last.main
    }

    /// Returns whether the next step may return bytes.
    pub fn is_sending(&self) -> bool {
        matches!(self.phase, Phase::Send { .. })
    }

    /// Reads the next rows.
    ///
    /// # Errors
    /// `Compacted` if the pin has expired, and `Rows` if the state store cannot be read. The stream must end.
    pub fn step(&mut self, view: &Arc<View>, rows: &dyn Rows) -> Result<Piece, ReadError> {
        let renewed = self.pin.as_deref().filter(|pin| pin.renew());
        if self.unsent.first > self.unsent.last {
            return Ok(Piece::End);
        }
        let pin = renewed.ok_or(ReadError::Compacted)?;
        let main = self.main();
        self.meets_compaction.get_or_insert_with(|| view.read().may_compact_at(main));
        match self.phase {
            Phase::Count { next, bytes } => {
                let events = self.read(next..self.unsent.last.next(), view, pin, rows)?;
                Ok(self.count(bytes, events))
            }
            Phase::Send { end, bytes } => {
                let events = self.read(self.unsent.first..end, view, pin, rows)?;
                self.send(end, bytes, events)
            }
        }
    }

    fn count(&mut self, mut bytes: usize, Events { events, next }: Events) -> Piece {
        for event in events {
            let event_bytes = event.encoded_len(self.filter.prev_kv);
            if bytes > 0 && bytes.saturating_add(event_bytes) >= self.fragment_bytes {
                return self.begin_message(bytes, event.revision);
            }
            bytes += event_bytes;
        }
        if next <= self.unsent.last {
            self.phase = Phase::Count { next, bytes };
            return Piece::Counting;
        }
        if bytes == 0 { Piece::End } else { self.begin_message(bytes, next) }
    }

    fn begin_message(&mut self, event_bytes: usize, end: Revision) -> Piece {
        let has_more = end <= self.unsent.last;
        self.phase = Phase::Send { end, bytes: event_bytes };
        let start = Responses::with_limit(self.head, self.message_bytes_max).start_of_events(
            self.main(),
            self.watch_id,
            event_bytes,
            has_more,
        );
        start.map_or(Piece::TooLarge(event_bytes.max(self.message_bytes_max + 1)), Piece::Bytes)
    }

    fn send(
        &mut self,
        end: Revision,
        announced_bytes: usize,
        Events { events, next }: Events,
    ) -> Result<Piece, ReadError> {
        let mut encoded = Encoded::default();
        events.iter().for_each(|event| event.encode(self.filter.prev_kv, &mut encoded));
        self.phase = match announced_bytes.checked_sub(encoded.len()) {
            Some(0) if next == end => Phase::Count { next, bytes: 0 },
            Some(bytes) if next < end => Phase::Send { end, bytes },
            // The passes have seen different rows. The client would wait for ever, or misread the next message.
            _ => return Err(ReadError::Compacted),
        };
        self.delivery.events += events.len() as u64;
        self.delivery.bytes += encoded.len() as u64;
        self.unsent.first = next;
        Ok(Piece::Bytes(encoded.into_bytes()))
    }

    /// Reads the first events among the rows in `within`.
    fn read(
        &self,
        within: std::ops::Range<Revision>,
        view: &Arc<View>,
        pin: &Pin,
        rows: &dyn Rows,
    ) -> Result<Events, ReadError> {
        let half_piece_bytes = view.bounds().read_bytes(PIECE_BYTES) / 2;
        let mut batch =
            view.rows_within(within.start, read_bounds(view, half_piece_bytes), pin, rows)?;
        if self.meets_compaction == Some(true) {
            view.remove_compacted(&mut batch.rows, pin)?;
        }
        let mut next = batch.next.map_or(within.end, |next| next.min(within.end));
        let mut events = Vec::new();
        let mut changes = Vec::new();
        for row in batch.rows.iter().take_while(|row| row.key.revision() < within.end) {
            let key = key_of(row).ok_or(RowsError::Damaged(row.key.revision()))?;
            let wants_previous = self.filter.prev_kv && has_previous(row);
            let event =
                Event::new(row, if wants_previous { Previous::NotRead } else { Previous::None });
            if self.delivery.range.contains(&key) && self.filter.admits(&event) {
                changes.extend(wants_previous.then_some((key, self.main())));
                events.push(event);
            }
        }

        // The events end where their previous versions do.
        let found = view.previous_step(&changes, half_piece_bytes, pin.revision(), rows);
        let mut found = found.map_err(|error| pin.explain(error))?.into_iter();
        for event in events.iter_mut().filter(|event| event.previous == Previous::NotRead) {
            let Some(previous) = found.next() else {
                next = event.revision;
                break;
            };
            event.previous = previous.map_or(Previous::None, Previous::Kv);
        }
        events.retain(|event| event.revision < next);
        if pin.is_valid() { Ok(Events { events, next }) } else { Err(ReadError::Compacted) }
    }
}

/// All events of a watcher before the row `next`, from some row on.
struct Events {
    events: Vec<Event>,
    next: Revision,
}
