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
//! Only the first compaction after a start reads all rows; the scrub verifies the state store. Later hashes join the
//! checksums in three parts, of which the second is usually empty:
//!
//! ```text
//! rows that were visible at the previous hash | rows that must be read | rows that the flusher has written
//! ```
//!
//! A row never changes, and a hidden row never becomes visible again. So the first part has each row up to the previous
//! hash that counts now. The third part has no gap, and all rows above the compact revision count.
//!
//! A row of the first part is hidden only by a newer row of its key, so only the changed keys need a visit. The index
//! still has these hidden rows if the previous hash was that of the compact revision: a compaction leaves its visible rows.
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
use super::spans::{Span, Spans, append_row};
use super::{Pin, ReadError, View};
use crate::mvcc::index::ResumePosition;
use crate::mvcc::{Revision, Row, Rows, RowsError};

/// The compactions whose hashes are kept, as in etcd.
pub(in crate::mvcc) const HASHES_MAX: usize = 10;

/// The hashes of the last compactions.
pub(super) type KeptHashes = Mutex<VecDeque<HashResult>>;

/// The list of hidden rows may have one row for this many keys. Beyond that, listing the visible rows bounds the memory.
const KEYS_PER_HIDDEN_ROW: usize = 4;
const HIDDEN_ROWS_ALLOWED_MIN: usize = if cfg!(test) { 10 } else { 10_000 };

pub(super) type KeptSpans = Mutex<Option<Earlier>>;

/// The rows that were visible at the previous compaction with a hash.
#[derive(Default)]
pub(super) struct Earlier {
    revision: i64,
    spans: Spans,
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
    visibility: Visibility,
    phase: Phase,
    /// Whether a search of the changed keys can replace that of all keys.
    follows_changes: bool,
    /// Has the spans that are still to be examined.
    earlier: Earlier,
    /// Spans that replace all rows from the first to the last of them.
    flushed: Spans,
    /// The visible rows so far, if this is the hash of a compaction.
    kept: Option<Spans>,
}

/// Tells the visible rows from the hidden rows, by a list of either kind.
#[derive(Default)]
struct Visibility {
    listed: RevisionSet,
    lists_hidden: bool,
}

impl Visibility {
    fn is_visible(&mut self, revision: Revision) -> bool {
        self.listed.contains(revision) != self.lists_hidden
    }

    /// Removes the hidden rows. Returns the number of rows that were examined for that.
    fn retain_visible(&mut self, span: &mut Span) -> usize {
        let listed = Vec::from_iter(self.listed.range(span.first..=span.last));
        let rows = span.rows;
        // A span has each visible row between its ends.
        let is_whole = listed.len() == if self.lists_hidden { 0 } else { rows };
        if is_whole {
            return listed.len().max(1);
        }
        *span = span.filter(|at| listed.binary_search(&at).is_ok() != self.lists_hidden);
        rows
    }
}

enum Phase {
    /// The result is known.
    Done,
    /// Collects the rows that are visible at `at`.
    CollectVisible { at: i64, after: Option<Bytes>, found_key: bool },
    /// Collects the hidden rows of the changed keys.
    CollectHidden { from: Option<ResumePosition>, rows_left: usize },
    /// Hashes the rows that the spans of the previous compaction cover.
    HashSpans,
    /// Hashes the rows from `next` on.
    HashRows { next: Revision },
    /// Hashes the spans of the flusher.
    HashFlushed,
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
            visibility: Visibility::default(),
            phase,
            follows_changes: false,
            earlier: Earlier::default(),
            flushed: Spans::default(),
            kept: None,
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
        flushed.take_upto(compact_revision);

        let earlier = earlier.filter(|earlier| earlier.revision <= compact_revision);
        let follows_changes =
            earlier.as_ref().is_some_and(|earlier| earlier.revision == compact_revision);
        let earlier = earlier.unwrap_or_default();
        Some(HashRead { follows_changes, earlier, flushed, kept: Some(Spans::default()), ..read })
    }

    /// Adds the rows of a flush to the hash of a later compaction. They must be all rows with a main revision in `revisions`.
    pub fn hash_flushed(&self, revisions: RangeInclusive<i64>, rows: &[Row]) {
        let mut flushed = self.flushed_spans.lock();
        if flushed.revision + 1 != *revisions.start() {
            // A hash would skip the rows in the gap.
            flushed.spans = Spans::default();
        }
        flushed.revision = *revisions.end();
        rows.iter().flat_map(Row::unpacked).for_each(|row| flushed.spans.add_row(&row));
    }

    /// Returns the hashes of the last compactions, the oldest first.
    pub(crate) fn kept_hashes(&self) -> Vec<HashResult> {
        self.hashes.lock().iter().copied().collect()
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
            Phase::Done => {}
            Phase::CollectVisible { .. } => self.collect_visible()?,
            Phase::CollectHidden { .. } => self.collect_hidden()?,
            Phase::HashSpans => self.hash_spans(),
            Phase::HashRows { next } => self.hash_rows(next, rows)?,
            Phase::HashFlushed => self.hash_flushed(),
        }
        Ok(matches!(self.phase, Phase::Done).then_some(self.result))
    }

    /// Returns whether the next step may read the state store.
    pub fn reads_rows(&self) -> bool {
        matches!(self.phase, Phase::HashRows { .. })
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
        if *found_key && self.follows_changes {
            self.visibility.lists_hidden = true;
            let keys = self.view.key_count() as usize;
            let rows_left = (keys / KEYS_PER_HIDDEN_ROW).max(HIDDEN_ROWS_ALLOWED_MIN);
            self.phase = Phase::CollectHidden { from: None, rows_left };
            return Ok(());
        }
        visible.retain(|revision| revision.main <= compacted || self.kept.is_some());
        visible.into_iter().for_each(|revision| self.visibility.listed.insert(revision));
        if after.is_some() {
            return Ok(());
        }
        if *found_key || *at <= compacted {
            self.phase = Phase::HashSpans;
        } else {
            // No key is visible. So hidden rows count now, but the next hash gets none of them.
            self.pass_on_spans();
            self.follows_changes = false;
            self.phase = Phase::CollectVisible { at: compacted, after: None, found_key: false };
        }
        Ok(())
    }

    fn collect_hidden(&mut self) -> Result<(), ReadError> {
        let Phase::CollectHidden { from, rows_left } = &mut self.phase else { return Ok(()) };
        let mut hidden = Vec::new();
        *from = self.view.read_pinned(&self.pin)?.index().hidden_rows(
            from.as_ref(),
            self.view.step_keys(),
            self.earlier.revision + 1..=self.result.hash_revision,
            &mut hidden,
        );
        if hidden.len() > *rows_left {
            self.follows_changes = false;
            self.visibility = Visibility::default();
            let at = self.result.hash_revision;
            self.phase = Phase::CollectVisible { at, after: None, found_key: false };
            return Ok(());
        }
        *rows_left -= hidden.len();
        hidden.into_iter().for_each(|revision| self.visibility.listed.insert(revision));
        if from.is_none() {
            self.phase = Phase::HashSpans;
        }
        Ok(())
    }

    fn hash_spans(&mut self) {
        let mut examined = 0;
        while examined < self.view.step_keys() {
            let Some(mut span) = self.earlier.spans.take_first() else {
                self.phase = Phase::HashRows { next: Revision::new(self.earlier.revision + 1, 0) };
                return;
            };
            examined += self.visibility.retain_visible(&mut span);
            self.result.hash = span.continuing(self.result.hash);
            if let Some(kept) = &mut self.kept {
                kept.add_span(span);
            }
        }
    }

    fn hash_rows(&mut self, start: Revision, rows: &dyn Rows) -> Result<(), ReadError> {
        let flushed_from = self.flushed.first();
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
        match next.filter(|next| is_before_flushed(*next)) {
            None if flushed_from.is_some() => self.phase = Phase::HashFlushed,
            next => self.continue_at(next),
        }
        Ok(())
    }

    fn hash_flushed(&mut self) {
        let mut examined = 0;
        while examined < self.view.step_keys()
            && let Some(mut span) = self.flushed.take_first()
        {
            let last_main = span.last.main;
            self.result.hash = span.continuing(self.result.hash);
            examined += self.visibility.retain_visible(&mut span);
            if let Some(kept) = &mut self.kept {
                kept.add_span(span);
            }
            if self.flushed.first().is_none() {
                // A flush has whole revisions.
                self.continue_at(Some(Revision::new(last_main + 1, 0)));
            }
        }
    }

    fn continue_at(&mut self, next: Option<Revision>) {
        match next.filter(|next| next.main <= self.result.hash_revision) {
            Some(next) => self.phase = Phase::HashRows { next },
            None => {
                self.pass_on_spans();
                self.phase = Phase::Done;
            }
        }
    }

    /// Reports a missing row. A wrong hash would raise the alarm CORRUPT, which stops all writes.
    ///
    /// A hash that lists hidden rows reads only above the compact revision, where each scan notices a gap.
    fn check_visible(&mut self, from: Revision, batch: &RowBatch) -> Result<(), RowsError> {
        let Some(end) = batch.next.filter(|_| !self.visibility.lists_hidden) else { return Ok(()) };
        let mut found = batch.rows.iter().map(|row| row.key.revision());
        let mut needed = self.visibility.listed.range(from..=end).filter(|at| *at < end);
        let missing = needed.find(|needed| !found.any(|at| at == *needed));
        missing.map_or(Ok(()), |missing| Err(RowsError::Missing(missing)))
    }

    /// Leaves the visible rows to the hash of the next compaction.
    fn pass_on_spans(&mut self) {
        if let Some(spans) = self.kept.take() {
            let earlier = Earlier { revision: self.result.hash_revision, spans };
            *self.view.last_spans.lock() = Some(earlier);
        }
    }

    fn add(&mut self, row: &Row) {
        let revision = row.key.revision();
        if revision.main > self.result.hash_revision {
            return;
        }
        let is_visible = self.visibility.is_visible(revision);
        if is_visible || revision.main > self.result.compact_revision {
            self.result.hash = append_row(self.result.hash, row);
        }
        if is_visible && let Some(kept) = &mut self.kept {
            kept.add_row(row);
        }
    }
}
