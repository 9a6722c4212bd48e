//! The key index: which rows each key has, in memory.
//!
//! The index finds the [`Version`] of a key at any revision that is not compacted, and counts the live keys
//! of any range without a walk. It has no values: a version names the row that has the value.
//!
//! ```text
//! put a at 2.0, put b at 3.0, put a at 4.0, delete b at 5.0
//!
//! latest(a) = 4.0 (version 2, created at 2)     at(a, 3) = 2.0 (version 1)
//! latest(b) = none                              at(b, 4) = 3.0
//! count(all keys) = 1                           walk at 3: a at 2.0, b at 3.0
//! compact(4): drops 2.0; keeps 3.0, because b is visible at 4
//! compact(6): drops 3.0 and the tombstone 5.0, and with them b
//! ```
//!
//! Walks, compactions and index files take many steps. Each step examines a bounded number of keys and rows,
//! and returns the position to continue from, or `None` at the end. The index may change between two steps.
//! A fixed revision looks the same in every step.
//!
//! In reading order: [`entry`] has one key with its rows, [`older_rows`] the rows before its newest. [`tree`]
//! orders the keys, in nodes of type [`inner`] and [`leaf`], which [`search`] searches. [`codec`] encodes
//! index files. [`usage`] adds up the bytes of rows, and [`footprint`] their memory.

mod codec;
mod entry;
mod footprint;
mod inner;
mod last_rows;
mod leaf;
mod older_rows;
mod search;
mod tree;
mod usage;

#[cfg(test)]
mod tests;

use std::cmp::Ordering;
use std::ops::{Bound, ControlFlow, RangeInclusive};

use bytes::Bytes;

pub(crate) use self::codec::IndexChunkError;
pub use self::entry::RowSize;
use self::entry::{Compacted, Entry, RowMeta};
pub use self::footprint::Footprint;
use self::last_rows::LastRows;
use self::leaf::Retain;
use self::tree::{PushError, Target, Tree};
pub use self::usage::KeyRows;
use self::usage::RowBytes;
pub(crate) use self::usage::{FreedRow, UnfinishedKey};
use super::{KeyRange, RangeEnd, Revision, RowKey};

/// One version of a key: what the index knows of a put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Version {
    /// The revision of the row. Its main part is the `mod_revision`.
    pub revision: Revision,
    /// The main revision of the first put of the generation.
    pub create_revision: i64,
    /// The number of the put within its generation, from 1.
    pub version: i64,
    /// 0 for none.
    pub lease: i64,
    /// The length of the stored `KeyValue`.
    pub stored_bytes: u32,
}

/// Limits one chunk of an index file. Each limit is at least 1.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ChunkBounds {
    /// The keys to examine.
    pub(crate) keys_max: usize,
    /// The rows to write.
    pub(crate) rows_max: usize,
    /// The bytes at which the chunk ends. Its last key may exceed them.
    pub(crate) bytes_max: usize,
}

/// The position at which a walk over all rows resumes: after the row `row` of `key`.
#[derive(Clone, Debug)]
pub(crate) struct ResumePosition {
    key: Bytes,
    row: Revision,
}

/// All keys, with all their rows that are not compacted.
#[derive(Debug)]
pub struct Index {
    tree: Tree,
    bytes: RowBytes,
    /// The last compaction that has passed all keys, or 0. A key without a row since then has a single put left.
    compacted_main: i64,
    pub(super) last_rows: LastRows,
}

impl Index {
    pub(crate) fn new() -> Self {
        Self {
            tree: Tree::new(),
            bytes: RowBytes::default(),
            compacted_main: 0,
            last_rows: LastRows::default(),
        }
    }

    /// Adds a version of a key.
    ///
    /// # Panics
    /// If the version is not newer than the others of the key, or if no put can have it.
    pub fn put(&mut self, key: &[u8], version: Version) {
        let row = RowMeta::put(&version).expect("a put has a positive version and create revision");
        self.push(key, row, Target::Any).expect("a new version is newer than all others");
    }

    /// Adds a tombstone. Returns `false` and changes nothing if the key is not live. `stored_bytes` is the
    /// length of the stored tombstone.
    ///
    /// # Panics
    /// If `at` is not newer than all rows of the key.
    pub(crate) fn tombstone(&mut self, key: &[u8], at: Revision, stored_bytes: u32) -> bool {
        let row = RowMeta::tombstone(at, stored_bytes).expect("a deletion has a positive revision");
        match self.push(key, row, Target::Live) {
            Ok(()) => true,
            Err(PushError::NotLive) => false,
            Err(PushError::NotNewer) => panic!("the deletion at {at} is older than its key"),
        }
    }

    /// Adds a put from the state store. The versions before it may be compacted.
    ///
    /// # Errors
    /// The row cannot follow the rows before it: the state store is damaged.
    pub(crate) fn restore_put(
        &mut self,
        key: &[u8],
        version: Version,
    ) -> Result<(), IndexChunkError> {
        self.restore(key, RowMeta::put(&version))
    }

    /// Adds a tombstone from the state store. The puts before it may be compacted.
    ///
    /// # Errors
    /// As [`Index::restore_put`].
    pub(crate) fn restore_tombstone(
        &mut self,
        key: &[u8],
        at: Revision,
        stored_bytes: u32,
    ) -> Result<(), IndexChunkError> {
        self.restore(key, RowMeta::tombstone(at, stored_bytes))
    }

    /// Returns the version of a live key.
    pub(crate) fn latest(&self, key: &[u8]) -> Option<Version> {
        self.tree.get(key)?.latest().version()
    }

    /// Does the same as [`Index::latest`] for a key that may be written next. That write then needs no search.
    pub(crate) fn seek_latest(&mut self, key: &[u8]) -> Option<Version> {
        self.tree.seek(key)?.latest().version()
    }

    /// Returns the version that is visible at `at`, inclusive.
    pub fn at(&self, key: &[u8], at: Revision) -> Option<Version> {
        self.tree.get(key)?.newest_upto(at)?.version()
    }

    /// Returns the revision of the newest row of a key at or before `at`. The row may be a tombstone.
    pub fn newest_row(&self, key: &[u8], at: Revision) -> Option<Revision> {
        Some(self.tree.get(key)?.newest_upto(at)?.revision())
    }

    /// Returns the number of live keys.
    pub fn live(&self) -> u64 {
        self.tree.live()
    }

    /// Returns the number of live keys in `range`, in O(log n).
    pub fn count(&self, range: &KeyRange) -> u64 {
        let end = match &range.end {
            RangeEnd::Single => return u64::from(self.latest(&range.start).is_some()),
            RangeEnd::Before(end) => self.tree.live_below(end),
            RangeEnd::Unbounded => self.live(),
        };
        // The end may be below the start. Then the range is empty.
        end.saturating_sub(self.tree.live_below(&range.start))
    }

    /// Returns the sum of [`super::Row::cost_bytes`] of all rows.
    pub(crate) fn rows_bytes(&self) -> u64 {
        self.bytes.all
    }

    /// Returns the part of [`Index::rows_bytes`] in the newest rows of live keys.
    pub fn live_bytes(&self) -> u64 {
        self.bytes.live
    }

    /// Returns the part of [`Index::rows_bytes`] in tombstones.
    pub(crate) fn tombstone_bytes(&self) -> u64 {
        self.bytes.tombstones
    }

    /// Returns the number of old versions and tombstones.
    pub(crate) fn history_rows(&self) -> u64 {
        self.bytes.rows - self.live()
    }

    pub(crate) fn footprint(&self) -> Footprint {
        self.tree.footprint() + Footprint::of_last_rows(self.last_rows.len())
    }

    /// Calls `visit` for the keys of `range` that are visible at `at`, in order, until it returns `false`.
    ///
    /// Examines at most `keys_max` (at least 1) keys above `after`, visible or not. Returns the last key
    /// examined if the walk did not reach the end of the range.
    pub(crate) fn walk(
        &self,
        range: &KeyRange,
        after: Option<&[u8]>,
        at: Revision,
        keys_max: usize,
        visit: &mut dyn FnMut(&[u8], &Version) -> bool,
    ) -> Option<Bytes> {
        self.visit_entries(range, after, keys_max, &mut |entry| {
            let version = entry.newest_upto(at).and_then(|row| row.version());
            version.is_none_or(|version| visit(entry.key(), &version))
        })
    }

    /// Appends the revisions of all rows that are visible at the main revision `upto`, key by key. A
    /// tombstone is never visible.
    ///
    /// Examines at most `keys_max` keys above `after`, and returns the last one, as [`Index::walk`].
    pub fn visible_rows(
        &self,
        after: Option<&[u8]>,
        keys_max: usize,
        upto: i64,
        visible: &mut Vec<Revision>,
    ) -> Option<Bytes> {
        let at = Revision::end_of(upto);
        self.walk(&KeyRange::all(), after, at, keys_max, &mut |_, version| {
            visible.push(version.revision);
            true
        })
    }

    /// Appends the rows up to the end of `mains` that are not visible there. Leaves out keys without a row since their start.
    ///
    /// Examines at most `steps_max` keys and rows from the position `from` on. Returns the next position, or `None` at the end.
    pub(crate) fn hidden_rows(
        &self,
        from: Option<&ResumePosition>,
        steps_max: usize,
        mains: RangeInclusive<i64>,
        hidden: &mut Vec<Revision>,
    ) -> Option<ResumePosition> {
        let mut range = KeyRange::all();
        if let Some(from) = from {
            range.start = from.key.clone();
        }
        let upto = Revision::end_of(*mains.end());
        // The key of the position often has no more rows.
        let keys_max = steps_max.saturating_add(1);
        let mut rows_left = steps_max;
        let mut row = upto;
        let key = self.visit_changed(&range, None, keys_max, *mains.start(), &mut |entry| {
            let resumed = from.filter(|from| from.key == entry.key());
            let after = resumed.map_or(Revision::default(), |from| from.row);
            let visible = entry.newest_upto(upto).filter(|newest| !newest.is_tombstone());
            for older in entry.rows_within(after, upto).filter(|older| Some(*older) != visible) {
                hidden.push(older.revision());
                rows_left -= 1;
                if rows_left == 0 {
                    row = older.revision();
                    return false;
                }
            }
            true
        })?;
        Some(ResumePosition { key, row })
    }

    /// Executes one step of a compaction at the main revision `upto`, from the key `from` on.
    ///
    /// Among the rows of a key at or before `upto`, only the newest stays. A tombstone stays only if it is
    /// exactly at `upto`, for watchers that start there. Removed rows are appended to `removed` with their
    /// stored bytes, key by key and ascending. A key without rows is removed.
    ///
    /// Examines at most `steps_max` (at least 1) keys, and removes at most as many rows, so a key may take
    /// several steps. Returns the key to continue from, or `None` at the end. Repeating a step changes
    /// nothing.
    pub fn compact(
        &mut self,
        from: Option<&[u8]>,
        steps_max: usize,
        upto: i64,
        removed: &mut Vec<(RowKey, u32)>,
    ) -> Option<Bytes> {
        assert!(steps_max > 0, "a step without keys makes no progress");
        let (mut keys_left, mut rows_left) = (steps_max, steps_max);
        let mut next = None;
        let bytes = &mut self.bytes;
        let start = from.map_or(Bound::Unbounded, Bound::Included);
        let since_main = self.compacted_main;
        self.tree.retain(start, since_main, &mut |entry| {
            let compacted = match keys_left == 0 || rows_left == 0 {
                true => Compacted::Partly,
                false if entry.newest_main() < since_main => Compacted::Completely,
                false => entry.compact(upto, rows_left, &mut |row| {
                    bytes.remove_history(row);
                    rows_left -= 1;
                    removed.push((row.row_key(), row.stored_bytes()));
                }),
            };
            keys_left = keys_left.saturating_sub(1);
            match compacted {
                Compacted::Completely => Retain::Keep,
                Compacted::Away => Retain::Remove,
                Compacted::Partly => {
                    next = Some(Bytes::copy_from_slice(entry.key()));
                    Retain::Stop
                }
            }
        });
        if next.is_none() {
            self.compacted_main = upto;
            self.last_rows.forget_before(upto);
        }
        next
    }

    /// Appends one chunk of an index file to `out`: the rows with these `mains`, tombstones too, from the
    /// position `from` on. Returns the position of the next chunk, or `None` at the end. A chunk may be
    /// empty.
    ///
    /// A key with many rows takes several chunks: it is the last key of one and the first of the next.
    pub(crate) fn encode_chunk(
        &self,
        from: Option<&ResumePosition>,
        bounds: ChunkBounds,
        mains: RangeInclusive<i64>,
        out: &mut Vec<u8>,
    ) -> Option<ResumePosition> {
        let before_first = Revision::end_of(mains.start() - 1);
        let upto = Revision::end_of(*mains.end());
        let mut range = KeyRange::all();
        let (mut keys_max, mut after) = (bounds.keys_max, before_first);
        if let Some(from) = from {
            // The key of the position often has no more rows, so it does not count as examined.
            (range.start, keys_max, after) =
                (from.key.clone(), keys_max.saturating_add(1), from.row);
        }
        let bytes_max = out.len().saturating_add(bounds.bytes_max);
        let mut rows_left = bounds.rows_max;
        let mut previous: &[u8] = &[];
        // The last key visited may have no such rows. Then any revision of `mains` is right for its position.
        let mut last_row = upto;
        let last_key =
            self.visit_changed(&range, None, keys_max, *mains.start(), &mut |entry| {
                let is_resumed = from.is_some_and(|from| from.key == entry.key());
                let after = if is_resumed { after } else { before_first };
                let rows = entry.rows_within(after, upto).take(rows_left);
                if let Some(last) = rows.clone().last() {
                    codec::encode_key(previous, entry.key(), rows.clone(), out);
                    previous = entry.key();
                    rows_left -= rows.count();
                    last_row = last.revision();
                }
                rows_left > 0 && out.len() < bytes_max
            })?;
        Some(ResumePosition { key: last_key, row: last_row })
    }

    /// Appends the sizes of the rows at or before `upto` that a compaction at the main revision `compacted` leaves.
    /// The result is the same before, during and after that compaction.
    ///
    /// Examines about `rows_max` rows from the position `from` on. Returns the next position, or `None` at the end.
    pub(crate) fn row_sizes(
        &self,
        from: Option<&ResumePosition>,
        rows_max: usize,
        (compacted, upto): (i64, Revision),
        out: &mut Vec<RowSize>,
    ) -> Option<ResumePosition> {
        let mut range = KeyRange::all();
        if let Some(from) = from {
            range.start = from.key.clone();
        }
        // The key of the position often has no more rows.
        let mut rows_left = rows_max.saturating_add(1);
        let mut last_row = upto;
        let last_key = self.visit_entries(&range, None, usize::MAX, &mut |entry| {
            match from.filter(|from| from.key == entry.key()) {
                Some(from) => last_row = from.row,
                None => {
                    last_row = Revision::end_of(compacted);
                    let newest = entry.newest_upto(last_row);
                    out.extend(newest.filter(|row| row.stays_at(compacted)).map(RowMeta::size));
                }
            }
            let known = out.len();
            for row in entry.rows_within(last_row, upto).take(rows_left) {
                last_row = row.revision();
                out.push(row.size());
            }
            rows_left -= (out.len() - known).max(1);
            rows_left > 0
        })?;
        Some(ResumePosition { key: last_key, row: last_row })
    }

    /// Adds the keys of one chunk of an index file. They must be above all keys that the index has. Only the
    /// first key may be the last one of the chunk before, with later rows.
    ///
    /// # Errors
    /// The bytes are not a chunk, or not the next one. The caller discards the index.
    pub(crate) fn decode_chunk(&mut self, chunk: &[u8]) -> Result<(), IndexChunkError> {
        let mut decoder = codec::Decoder::new(chunk);
        let mut may_continue = true;
        while let Some(entry) = decoder.next()? {
            let last = self.tree.last();
            let order = last.map_or(Ordering::Greater, |last| entry.key().cmp(last.key()));
            let all = entry.rows_within(Revision::default(), Revision::end_of(i64::MAX));
            match order {
                Ordering::Greater => {
                    let mut hidden_bytes = 0;
                    for row in all {
                        self.bytes.add(&row, hidden_bytes);
                        hidden_bytes = if row.is_tombstone() { 0 } else { row.cost_bytes() };
                        self.last_rows.add(row.revision());
                    }
                    self.tree.append(entry);
                }
                Ordering::Equal if may_continue => {
                    for row in all {
                        let pushed = self.push(entry.key(), row, Target::Any);
                        pushed.map_err(|_| IndexChunkError::Order)?;
                    }
                }
                Ordering::Equal | Ordering::Less => return Err(IndexChunkError::Order),
            }
            may_continue = false;
        }
        Ok(())
    }

    /// Adds a chunk whose rows are newer than all rows of their keys.
    ///
    /// # Errors
    /// As [`Index::decode_chunk`].
    pub(crate) fn merge_chunk(&mut self, chunk: &[u8]) -> Result<(), IndexChunkError> {
        let mut decoder = codec::Decoder::new(chunk);
        while let Some(entry) = decoder.next()? {
            for row in entry.rows_within(Revision::default(), Revision::end_of(i64::MAX)) {
                self.restore(entry.key(), Some(row))?;
            }
        }
        Ok(())
    }

    /// Asserts the invariants of the tree. Returns the number of keys.
    #[cfg(test)]
    pub(crate) fn check(&self) -> usize {
        self.tree.check()
    }

    fn restore(&mut self, key: &[u8], row: Option<RowMeta>) -> Result<(), IndexChunkError> {
        let row = row.ok_or(IndexChunkError::OutOfRange)?;
        self.push(key, row, Target::Any).map_err(|_| IndexChunkError::Order)
    }

    fn push(&mut self, key: &[u8], row: RowMeta, target: Target) -> Result<(), PushError> {
        let hidden_bytes = self.tree.push(key, row, target)?;
        self.bytes.add(&row, hidden_bytes);
        self.last_rows.add(row.revision());
        Ok(())
    }

    /// Calls `visit` for up to `keys_max` entries of `range` above `after`, until it returns `false`. Returns
    /// the last key visited if `visit` returned `false` or if there are more keys.
    fn visit_entries<'a>(
        &'a self,
        range: &KeyRange,
        after: Option<&[u8]>,
        keys_max: usize,
        visit: &mut dyn FnMut(&'a Entry) -> bool,
    ) -> Option<Bytes> {
        self.visit_changed(range, after, keys_max, 0, visit)
    }

    /// As [`Index::visit_entries`], for the entries with a row since `since_main`. Their neighbours count as visited too.
    fn visit_changed<'a>(
        &'a self,
        range: &KeyRange,
        after: Option<&[u8]>,
        keys_max: usize,
        since_main: i64,
        visit: &mut dyn FnMut(&'a Entry) -> bool,
    ) -> Option<Bytes> {
        assert!(keys_max > 0, "a step without keys makes no progress");
        let first = range.start.as_ref();
        let start = match after {
            Some(after) if after >= first => Bound::Excluded(after),
            _ => Bound::Included(first),
        };
        let mut keys_left = keys_max;
        let mut last: &[u8] = &[];
        let mut stopped = false;
        self.tree.visit(start, since_main, &mut |entries| {
            let in_range = count_in_range(entries, range);
            for entry in &entries[..in_range] {
                if keys_left > 0 {
                    keys_left -= 1;
                    last = entry.key();
                    stopped = entry.newest_main() >= since_main && !visit(entry);
                } else {
                    stopped = true;
                }
                if stopped {
                    return ControlFlow::Break(());
                }
            }
            if in_range < entries.len() {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        });
        stopped.then(|| Bytes::copy_from_slice(last))
    }
}

/// Returns how many of `entries` are in `range`. They are all at or above its start.
fn count_in_range(entries: &[Entry], range: &KeyRange) -> usize {
    let Some(last) = entries.last() else { return 0 };
    match &range.end {
        RangeEnd::Single => usize::from(entries[0].key() == range.start),
        RangeEnd::Unbounded => entries.len(),
        // For most leaves, one comparison is enough.
        RangeEnd::Before(end) if last.key() < end.as_ref() => entries.len(),
        RangeEnd::Before(end) => entries.partition_point(|entry| entry.key() < end.as_ref()),
    }
}
