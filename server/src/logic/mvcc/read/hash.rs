//! `HashKV`: the checksum that etcd computes for the same history.
//!
//! The hash is CRC-32C over the word `key`, and then over row key and stored bytes of each row up to the given
//! revision, ascending. The value must not depend on how many compacted rows are deleted already:
//!
//! - A row at or below the compact revision counts only if it is visible at the given revision.
//! - If no key is visible there, the rows visible at the compact revision count. In this case, etcd hashes every
//!   row that its store still has. After it has deleted all compacted rows, the hash is the same.
//! - A tombstone at the compact revision never counts, although compaction leaves it.
//! - All rows above the compact revision count, also those that a later compaction deletes. So the read pins the
//!   compact revision, not the given one.
//!
//! A hash is the same before and after a compaction at its revision. The flusher hashes the keys before it lets the
//! compaction begin, and the view keeps the last ten of these hashes until the member stops.
//!
//! The hash of a compaction takes over the checksums of unchanged [spans](super::spans) from the previous one. A row never
//! changes, and a row that is not visible never becomes visible again. So the rows that count now, up to the previous
//! revision, have all counted then. A span with as many of them as before has the same rows.
//!
//! The flusher also computes spans of the rows that it writes. These spans follow each other without a gap, and all rows
//! above the compact revision count. So the hash takes over those between the compact revision and its own revision.
//!
//! etcd's hash does change if that revision has deleted the last key. Its compaction keeps the new tombstones, so it
//! skips the second rule above. This module must not follow it: the corruption check compares members before and after
//! their compaction, and of different releases.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::gaps::FIRST_MAIN;
use super::history::RowBatch;
use super::revision_set::RevisionSet;
use super::spans::{Span, Spans};
use super::{Pin, ReadError, STEP_BYTES_MAX, View};
use crate::logic::mvcc::{Revision, Row, RowKey, Rows, RowsError};

/// The compactions whose hashes are kept, as in etcd.
pub(in crate::logic::mvcc) const HASHES_MAX: usize = 10;

/// The hashes of the last compactions.
pub(super) type KeptHashes = Mutex<VecDeque<HashResult>>;

/// The hash of every sixteenth compaction reads all rows, and so finds damage in rows that no client reads.
const REUSES_MAX: u32 = 15;

pub(super) type KeptSpans = Mutex<Option<Earlier>>;

/// The spans of the previous compaction's hash.
#[derive(Default)]
pub(super) struct Earlier {
    revision: i64,
    spans: VecDeque<Span>,
    /// The hashes in a row that took over spans.
    reuses: u32,
}

/// The spans of the rows that were flushed after those of the previous compaction's hash.
#[derive(Default)]
pub(super) struct FlushedSpans {
    /// The revision of the state store after these rows.
    revision: i64,
    spans: Spans,
}

/// A finished hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashResult {
    /// CRC-32C.
    pub hash: u32,
    /// The compact revision when the read began, or -1.
    pub compact_revision: i64,
    /// The last main revision in the hash.
    pub hash_revision: i64,
    /// The current revision when the read began, for the header of the reply.
    pub current_revision: i64,
}

/// A hash in progress.
pub struct HashRead {
    view: Arc<View>,
    pin: Pin,
    result: HashResult,
    /// The rows at or below the compact revision that count.
    visible: RevisionSet,
    phase: Phase,
    spans: Spans,
    /// Set if this is the hash of a compaction. Has the spans that are still to be examined.
    earlier: Option<Earlier>,
    /// Spans that replace all rows from the first to the last of them.
    flushed: Vec<Span>,
}

enum Phase {
    /// The result is known.
    Done,
    /// Collects the rows that are visible at `at`.
    CollectVisible { at: i64, after: Option<Bytes>, found_key: bool },
    /// Hashes the rows that the spans of the previous compaction cover.
    HashSpans,
    /// Hashes the rows from `next` on.
    HashRows { next: Revision },
}

impl View {
    /// Starts to hash the rows up to `revision`. 0 stands for the current revision. A negative one is before all
    /// rows, as in etcd.
    ///
    /// # Errors
    /// As [`View::pin`].
    pub fn hash_kv(self: &Arc<Self>, revision: i64) -> Result<HashRead, ReadError> {
        // The lock keeps a compaction from being scheduled before the pin is registered.
        let key_space = self.read();
        let current_revision = key_space.current_revision();
        let kept = self.hashes.lock().iter().find(|kept| kept.hash_revision == revision).copied();
        let (result, phase) = match kept {
            Some(kept) => (HashResult { current_revision, ..kept }, Phase::Done),
            None => {
                // A compaction that has not begun has deleted nothing, so the hash at its revision is the same as before.
                let mut compactions = key_space.compactions_not_begun();
                let (at, compact_revision) = match compactions.find(|(at, _)| *at == revision) {
                    Some(compaction) => compaction,
                    None if revision < 0 => (revision, key_space.compact_revision()),
                    None => (key_space.check_readable(revision)?, key_space.compact_revision()),
                };
                let result = HashResult {
                    hash: crc32c::crc32c(b"key"),
                    compact_revision,
                    hash_revision: at,
                    current_revision,
                };
                (result, Phase::CollectVisible { at, after: None, found_key: false })
            }
        };
        let pin = Pin::new(self.clone(), result.compact_revision);
        Ok(HashRead {
            view: self.clone(),
            pin,
            result,
            visible: RevisionSet::default(),
            phase,
            spans: Spans::default(),
            earlier: None,
            flushed: Vec::new(),
        })
    }
}

impl View {
    /// Starts the hash of the oldest compaction up to `last` that has neither begun nor a hash. The compaction waits for it.
    pub fn hash_compaction(self: &Arc<Self>, last: i64) -> Option<HashRead> {
        let next = {
            let (key_space, kept) = (self.read(), self.hashes.lock());
            let is_kept = |revision| kept.iter().any(|kept| kept.hash_revision == revision);
            let compactions = key_space.compactions_not_begun().map(|(revision, _)| revision);
            compactions.filter(|revision| *revision <= last && !is_kept(*revision)).last()?
        };
        let read = self.hash_kv(next).ok()?;
        let HashResult { compact_revision, hash_revision, .. } = read.result;
        let earlier = self.last_spans.lock().take();
        let mut flushed = self.flushed_spans.lock().spans.take_upto(hash_revision);
        if earlier.as_ref().is_some_and(|earlier| earlier.reuses == REUSES_MAX) {
            // This hash verifies the state store, so it uses neither kind of spans.
            return Some(HashRead { earlier: Some(Earlier::default()), ..read });
        }

        flushed.retain(|span| span.first.main > compact_revision);
        let earlier = earlier.filter(|earlier| earlier.revision <= compact_revision);
        let earlier = earlier.map(|earlier| Earlier { reuses: earlier.reuses + 1, ..earlier });
        Some(HashRead { earlier: Some(earlier.unwrap_or_default()), flushed, ..read })
    }

    /// Adds the rows of a flush to the hash of a later compaction. They must be all rows with a main revision in `revisions`.
    pub(crate) fn hash_flushed(&self, revisions: RangeInclusive<i64>, rows: &[Row]) {
        let mut flushed = self.flushed_spans.lock();
        if flushed.revision + 1 != *revisions.start() {
            // A hash would skip the rows in the gap.
            flushed.spans = Spans::default();
        }
        flushed.revision = *revisions.end();
        rows.iter().flat_map(Row::unpacked).for_each(|row| flushed.spans.add_row(&row));
    }

    /// Keeps the hash of a compaction that begins after this call.
    pub fn keep_hash(&self, hash: HashResult) {
        let mut hashes = self.hashes.lock();
        if hashes.len() == HASHES_MAX {
            hashes.pop_front();
        }
        hashes.push_back(hash);
    }
}

impl HashRead {
    /// Reads on. Returns the result with the last step.
    ///
    /// # Errors
    /// `Compacted` if the pin expired between two steps and more was compacted since. `Rows` if the state
    /// store cannot be read.
    pub fn step(&mut self, rows: &dyn Rows) -> Result<Option<HashResult>, ReadError> {
        self.pin.renew();
        match self.phase {
            Phase::Done => Ok(Some(self.result)),
            Phase::CollectVisible { .. } => self.collect_visible().map(|()| None),
            Phase::HashSpans => self.hash_spans(rows).map(|()| None),
            Phase::HashRows { next } => self.hash_rows(next, rows),
        }
    }

    fn collect_visible(&mut self) -> Result<(), ReadError> {
        let Phase::CollectVisible { at, after, found_key } = &mut self.phase else { return Ok(()) };
        let compacted = self.result.compact_revision;
        let mut visible = Vec::new();
        *after = self.view.read_pinned(&self.pin)?.index().visible_rows(
            after.as_deref(),
            self.view.step_keys(),
            *at,
            &mut visible,
        );
        *found_key |= !visible.is_empty();
        for revision in visible.into_iter().filter(|revision| revision.main <= compacted) {
            self.visible.insert(revision);
        }
        if after.is_none() {
            self.phase = if *found_key || *at <= compacted {
                Phase::HashSpans
            } else {
                Phase::CollectVisible { at: compacted, after: None, found_key: false }
            };
        }
        Ok(())
    }

    fn hash_spans(&mut self, rows: &dyn Rows) -> Result<(), ReadError> {
        let Some(earlier) = self.earlier.as_mut().filter(|earlier| earlier.reuses > 0) else {
            self.phase = Phase::HashRows { next: Revision::default() };
            return Ok(());
        };
        let mut examined = 0;
        let mut read_bytes = 0;
        while examined < self.view.step_keys() && read_bytes < STEP_BYTES_MAX {
            let Some(&span) = earlier.spans.front() else {
                self.phase = Phase::HashRows { next: Revision::new(earlier.revision + 1, 0) };
                break;
            };
            let counted = Vec::from_iter(self.visible.range(span.first..=span.last));
            examined += counted.len().max(1);
            if counted.len() == span.rows as usize {
                self.spans.add_span(span);
            } else {
                let mut stored = Vec::new();
                self.view.stored(&counted, &self.pin, rows, &mut stored)?;
                for (revision, stored) in counted.into_iter().zip(stored) {
                    read_bytes += stored.len();
                    // A tombstone is never visible.
                    self.spans.add_row(&Row { key: RowKey::new(revision, false), stored });
                }
            }
            earlier.spans.pop_front();
        }
        Ok(())
    }

    fn hash_rows(
        &mut self,
        start: Revision,
        rows: &dyn Rows,
    ) -> Result<Option<HashResult>, ReadError> {
        let flushed_from = self.flushed.first().map(|span| span.first);
        let is_before_flushed = |at: Revision| flushed_from.is_none_or(|from| at < from);
        let mut next = None;
        if is_before_flushed(start.max(Revision::new(FIRST_MAIN, 0))) {
            let batch = self.view.next_rows(start, &self.pin, rows)?;
            self.check_visible(start, &batch)?;
            let before_flushed =
                batch.rows.iter().take_while(|row| is_before_flushed(row.key.revision()));
            before_flushed.for_each(|row| self.add(row));
            next = batch.next;
        }

        let has_reached_flushed = next.is_none_or(|next| !is_before_flushed(next));
        if has_reached_flushed {
            for span in std::mem::take(&mut self.flushed) {
                next = Some(span.last.next());
                self.spans.add_span(span);
            }
        }
        match next {
            Some(next) if next.main <= self.result.hash_revision => {
                self.phase = Phase::HashRows { next };
                Ok(None)
            }
            _ => Ok(Some(self.finish())),
        }
    }

    /// Reports a hidden row. A wrong hash would raise the alarm CORRUPT, which stops all writes.
    fn check_visible(&mut self, from: Revision, batch: &RowBatch) -> Result<(), RowsError> {
        let Some(end) = batch.next else { return Ok(()) };
        let mut found = batch.rows.iter().map(|row| row.key.revision());
        let mut needed = self.visible.range(from..=end).filter(|at| *at < end);
        let missing = needed.find(|needed| !found.any(|at| at == *needed));
        missing.map_or(Ok(()), |missing| Err(RowsError::Missing(missing)))
    }

    fn finish(&mut self) -> HashResult {
        let spans = std::mem::take(&mut self.spans);
        self.result.hash = spans.continuing(self.result.hash);
        self.phase = Phase::Done;
        if let Some(Earlier { reuses, .. }) = self.earlier.take() {
            let revision = self.result.hash_revision;
            let earlier = Earlier { revision, spans: spans.into_vec().into(), reuses };
            *self.view.last_spans.lock() = Some(earlier);
        }
        self.result
    }

    fn add(&mut self, row: &Row) {
        let revision = row.key.revision();
        let counts = if revision.main <= self.result.compact_revision {
            self.visible.contains(revision)
        } else {
            revision.main <= self.result.hash_revision
        };
        if counts {
            self.spans.add_row(row);
        }
    }
}
