//! Scans: a lagging watcher reads history. One scan serves all lagging watchers of a stream.
//!
//! ```text
//!    compacted          floor                     current
//!        |  state store   |      recent window       |
//! -------+----------------+--------------------------+--> revisions
//!             ^ from ......... upto
//! ```
//!
//! The result is a batch of whole revisions. Rows up to the floor come from the state store. A compaction may delete
//! some of them during the scan, so the scan checks the [pins](super::pins) after it has read them. Rows in the recent
//! window are sent even if they are compacted.
//!
//! If the first revision alone is [too large](super::large), the batch only says where the rows of each group are.

use std::sync::Arc;

use bytes::Bytes;

use super::event::{Event, Previous, has_previous, key_of};
use super::history::{Batch, Matches, Spans};
use super::hub::Hub;
use super::large::{PIECE_BYTES, RowSpan};
use super::new_rows::{read_bounds, read_previous};
use super::state::State;
use super::stream::{Stream, StreamId};
use crate::mvcc::read::{StoreScan, View};
use crate::mvcc::{Revision, Row, Rows, RowsError};

/// A read of history, step by step.
#[derive(Debug)]
pub struct Scan {
    stream: StreamId,
    /// The first main revision.
    from: i64,
    /// The next row to read.
    next: Revision,
    rows: Vec<Row>,
    /// The bytes of rows at which a step ends, and the bytes of previous versions.
    bytes_max: usize,
    /// The [`Stream::created_count`] at the start, if the stream takes large revisions.
    created_count: Option<u64>,
    /// Set once the first revision has turned out to be large. The scan then keeps no rows.
    spans: Option<Spans>,
}

/// The rows that match a watcher of the stream.
#[derive(Default)]
struct MatchedRows {
    /// Each row, and whether its previous version is wanted.
    rows: Vec<(Row, bool)>,
    /// The key and main revision of each row whose previous version is wanted.
    wants_previous: Vec<(Bytes, i64)>,
    matches: Matches,
    /// The last main revision, if rows of later revisions were left out.
    cut_after: Option<i64>,
    /// As in [`Batch`].
    created_count: u64,
}

/// The result of one step.
enum Step {
    /// All rows up to the main revision `upto` were read. There is no complete revision yet if this is below `from`.
    Read { upto: i64 },
    /// Rows below `pinned` may be missing. The recent window still has those above `floor`.
    Compacted { pinned: i64, floor: i64 },
}

impl Scan {
    pub(super) fn new((id, stream): (StreamId, &Stream), from: i64, bytes_max: usize) -> Self {
        let created_count = stream.takes_large.then_some(stream.created_count);
        let next = Revision::new(from, 0);
        Self { stream: id, from, next, rows: Vec::new(), bytes_max, created_count, spans: None }
    }

    /// Returns the bytes of rows at which a step ends. Their previous versions have the same limit.
    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// Reads the next rows. Returns whether the scan has ended, so that the stream can pull again.
    ///
    /// # Errors
    /// The state store cannot be read. The stream must end.
    pub fn step(
        &mut self,
        hub: &Hub,
        view: &Arc<View>,
        rows: &dyn Rows,
    ) -> Result<bool, RowsError> {
        hub.renew_pin(self.stream);
        let upto = match self.read(hub, view, rows)? {
            Step::Read { upto } => upto,
            Step::Compacted { pinned, floor } => {
                // Without any watcher there was no pin. A watcher that came since has lost only compacted rows.
                let lost_below = pinned.min(view.compact_revision()).min(floor + 1);
                hub.lock().cancel_compacted(self.stream, lost_below, view.compact_revision());
                return Ok(true);
            }
        };
        if self.spans.is_some() || (upto < self.from && self.has_large_revision(view)) {
            return self.note_spans(upto >= self.from, hub, view);
        }
        if upto < self.from {
            return Ok(false);
        }
        let complete = self.rows.partition_point(|row| row.key.revision().main <= upto);
        self.rows.truncate(complete);
        match self.batch(upto, hub, view, rows)? {
            Some(batch) => hub.lock().add_batch(self.stream, batch),
            None => return self.note_spans(true, hub, view),
        }
        Ok(true)
    }

    /// Returns whether the rows of an incomplete first revision must not grow further.
    fn has_large_revision(&self, view: &View) -> bool {
        let bytes = self.rows.iter().skip(1).map(|row| size_of::<Row>() + row.stored.len());
        let bounds = view.bounds();
        let bytes_max = bounds.step(self.bytes_max.max(bounds.read_bytes(PIECE_BYTES)));
        self.created_count.is_some() && bytes.sum::<usize>() > bytes_max
    }

    /// Replaces the rows of a large first revision by their spans. Returns `is_complete`, and then adds the batch.
    fn note_spans(&mut self, is_complete: bool, hub: &Hub, view: &View) -> Result<bool, RowsError> {
        let spans = self.spans.get_or_insert_default();
        let rows = std::mem::take(&mut self.rows);
        let of_revision = rows.partition_point(|row| row.key.revision().main == self.from);
        for rows in rows[..of_revision].chunks(view.step_keys()) {
            hub.lock().match_spans(self.stream, rows, spans)?;
        }
        if is_complete {
            let batch = Batch {
                from: self.from,
                upto: self.from,
                created_count: self.created_count.unwrap_or_default(),
                spans: std::mem::take(spans),
                ..Batch::default()
            };
            hub.lock().add_batch(self.stream, batch);
        }
        Ok(is_complete)
    }

    fn read(&mut self, hub: &Hub, view: &View, rows: &dyn Rows) -> Result<Step, RowsError> {
        let bounds = read_bounds(view, self.bytes_max);
        let recent = view.recent_rows(self.next, bounds, &mut self.rows);
        let (mut end, mut has_more) = (recent.current, recent.has_more);
        if !recent.is_held {
            end = recent.floor;
            let pinned = hub.lock().pinned(self.stream);
            let scan = StoreScan { from: self.next, floor: recent.floor, pinned, bounds };
            has_more = view.scan_store(scan, rows, &mut self.rows)?;
            // The pin of the stream may have expired during the scan.
            let pinned = hub.lock().pinned(self.stream);
            if pinned > self.from {
                return Ok(Step::Compacted { pinned, floor: recent.floor });
            }
            // The state store may have some of the rows above the floor. The window has all of them.
            let up_to_floor = self.rows.partition_point(|row| row.key.revision().main <= end);
            has_more &= up_to_floor == self.rows.len();
            self.rows.truncate(up_to_floor);
        }
        let upto = match self.rows.last().filter(|_| has_more) {
            Some(last) => {
                let last = last.key.revision();
                self.next = last.next();
                last.main - 1
            }
            None => end,
        };
        Ok(Step::Read { upto })
    }

    /// Makes a batch of the rows up to `upto`, or of fewer revisions if they do not fit into one batch.
    ///
    /// Returns `None`, and leaves the matching rows in the scan, if the first revision is large.
    fn batch(
        &mut self,
        upto: i64,
        hub: &Hub,
        view: &Arc<View>,
        rows: &dyn Rows,
    ) -> Result<Option<Batch>, RowsError> {
        let read = std::mem::take(&mut self.rows);
        let matched = hub.lock().match_history(self.stream, read, self.bytes_max)?;
        let pinned = hub.lock().pinned(self.stream);
        let mut found = read_previous(&matched.wants_previous, self.bytes_max, pinned, view, rows)?;
        let unread = &matched.wants_previous[found.len()..];
        let unread_of_first = &unread[..unread.partition_point(|(_, main)| *main == self.from)];
        if !unread_of_first.is_empty() && self.created_count.is_some() {
            self.rows = matched.rows.into_iter().map(|(row, _)| row).collect();
            return Ok(None);
        }
        found.extend(read_previous(unread_of_first, usize::MAX, pinned, view, rows)?);
        let first_unread = matched.wants_previous.get(found.len());
        let cut_after = first_unread.map(|(_, main)| main - 1).or(matched.cut_after);
        let upto = cut_after.unwrap_or(upto);
        let mut found = found.into_iter();
        let event = |(row, wants_previous): (Row, bool)| {
            let previous = match wants_previous {
                true => found.next().flatten().map_or(Previous::None, Previous::Kv),
                false => Previous::None,
            };
            Event::new(&row, previous)
        };
        let complete =
            matched.rows.into_iter().take_while(|(row, _)| row.key.revision().main <= upto);
        let events = complete.map(event).collect();
        let MatchedRows { matches, created_count, .. } = matched;
        Ok(Some(Batch {
            from: self.from,
            upto,
            created_count,
            events,
            matches,
            spans: Spans::new(),
        }))
    }
}

impl State {
    /// Returns the rows that match a watcher of the stream.
    ///
    /// Ends when the matches need `bytes_max`, but not within a revision, and not before the first revision is
    /// complete.
    fn match_history(
        &self,
        id: StreamId,
        rows: Vec<Row>,
        bytes_max: usize,
    ) -> Result<MatchedRows, RowsError> {
        let created_count = self.streams.get(&id).map_or(0, |stream| stream.created_count);
        let mut matched = MatchedRows { created_count, ..MatchedRows::default() };
        let (mut match_count, mut last_main) = (0, None);
        for row in rows {
            let main = row.key.revision().main;
            if let Some(before) = last_main.filter(|before| *before < main)
                && match_count * size_of::<u32>() >= bytes_max
            {
                matched.cut_after = Some(before);
                break;
            }
            last_main = Some(main);
            let key = key_of(&row).ok_or(RowsError::Damaged(row.key.revision()))?;
            let position = u32::try_from(matched.rows.len()).expect("fewer rows fit into memory");
            let mut wants_previous = None;
            self.group_index.find(&key, &mut |group_id| {
                if let Some(group) = self.groups.get(&group_id)
                    && group.watchers.contains_key(&id)
                {
                    let is_wanted = wants_previous.unwrap_or(false) || group.previous_wanted > 0;
                    wants_previous = Some(is_wanted);
                    matched.matches.entry(group_id).or_default().push(position);
                    match_count += 1;
                }
            });
            let Some(wants_previous) = wants_previous else { continue };
            let wants_previous = wants_previous && has_previous(&row);
            if wants_previous {
                matched.wants_previous.push((key, main));
            }
            matched.rows.push((row, wants_previous));
        }
        Ok(matched)
    }

    /// Extends the span of each group of the stream to the rows that match the group.
    fn match_spans(&self, id: StreamId, rows: &[Row], spans: &mut Spans) -> Result<(), RowsError> {
        for row in rows {
            let at = row.key.revision();
            let key = key_of(row).ok_or(RowsError::Damaged(at))?;
            self.group_index.find(&key, &mut |group_id| {
                if self.groups.get(&group_id).is_some_and(|group| group.watchers.contains_key(&id))
                {
                    spans.entry(group_id).or_insert(RowSpan { first: at, last: at }).last = at;
                }
            });
        }
        Ok(())
    }

    /// Cancels the lagging watchers of a stream that need rows below `lost_below`, for the compaction at `compacted`.
    fn cancel_compacted(&mut self, id: StreamId, lost_below: i64, compacted: i64) {
        let Some(Stream { lagging, watchers, .. }) = self.streams.get(&id) else { return };
        let lost =
            lagging.iter().filter(|id| watchers.get(id).is_some_and(|w| w.next < lost_below));
        for watch_id in lost.copied().collect::<Vec<i64>>() {
            self.cancel_for_compaction(id, watch_id, compacted);
        }
    }

    pub(super) fn cancel_for_compaction(&mut self, id: StreamId, watch_id: i64, compacted: i64) {
        self.remove(id, watch_id);
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.cancel_compacted(watch_id, compacted);
        }
    }
}
