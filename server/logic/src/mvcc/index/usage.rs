//! Adds up the bytes of rows: of the whole index as it changes, and of each key or revision in steps. A key with many rows
//! takes several steps.

use std::ops::RangeInclusive;

use bytes::Bytes;

use super::entry::{Entry, RowMeta};
use super::{Index, ResumePosition};
use crate::mvcc::stored::Numbers;
use crate::mvcc::{KeyRange, Revision, Row};

/// A row of the history.
pub(crate) struct FreedRow {
    /// The oldest revision at which a compaction frees the row.
    pub(crate) main: i64,
    pub(crate) bytes: u64,
    /// The row is the last value of a key that `main` has deleted.
    pub(crate) is_deleted_value: bool,
    pub(crate) is_tombstone: bool,
}

/// The sums over all rows of the index, in the bytes of [`Row::cost_bytes`].
#[derive(Debug, Default)]
pub(super) struct RowBytes {
    pub(super) all: u64,
    /// The newest rows of live keys.
    pub(super) live: u64,
    pub(super) tombstones: u64,
    /// The number of all rows.
    pub(super) rows: u64,
}

impl RowBytes {
    /// Adds the newest row of a key, whose live row had `hidden_bytes` before.
    pub(super) fn add(&mut self, row: &RowMeta, hidden_bytes: u64) {
        self.rows += 1;
        self.all += row.cost_bytes();
        self.live -= hidden_bytes;
        if row.is_tombstone() {
            self.tombstones += row.cost_bytes();
        } else {
            self.live += row.cost_bytes();
        }
    }

    pub(super) fn remove_history(&mut self, row: &RowMeta) {
        self.rows -= 1;
        self.all -= row.cost_bytes();
        if row.is_tombstone() {
            self.tombstones -= row.cost_bytes();
        }
    }
}

/// The sums over the rows of one key, in the bytes of [`Row::cost_bytes`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyRows {
    /// The newest row, or 0 if the key is deleted.
    pub live_bytes: u64,
    /// 0 if the key is deleted.
    pub version: i64,
    pub(crate) has_lease: bool,
    /// Older versions and tombstones.
    pub history_rows: u64,
    pub history_bytes: u64,
}

impl KeyRows {
    /// Adds a row that is newer than all others, for callers without an index. `numbers` are those in the row.
    pub fn push(&mut self, row: &Row, numbers: Numbers) {
        if self.live_bytes > 0 {
            self.add_history(self.live_bytes);
        }
        if row.key.is_tombstone() {
            self.add_history(row.cost_bytes());
            self.set_live(0, 0, 0);
        } else {
            self.set_live(row.cost_bytes(), numbers.version, numbers.lease);
        }
    }

    fn set_live(&mut self, bytes: u64, version: i64, lease: i64) {
        self.live_bytes = bytes;
        self.version = version;
        self.has_lease = lease != 0;
    }

    fn add_history(&mut self, bytes: u64) {
        self.history_rows += 1;
        self.history_bytes += bytes;
    }
}

/// The key at which a step ended. The next step adds its remaining rows, and reports it.
#[derive(Debug)]
pub(crate) struct UnfinishedKey {
    key: Bytes,
    counted: Counted,
}

/// The oldest rows of a key.
#[derive(Debug, Default)]
struct Counted {
    rows: KeyRows,
    last: Revision,
}

impl Counted {
    /// Adds the next rows up to `at`, and subtracts them from `rows_left`. An entry without such rows counts as one.
    fn advance(&mut self, entry: &Entry, at: Revision, rows_left: &mut usize) {
        // The last row counted need not be the newest: a compaction may remove a tombstone between two steps.
        let live = entry.newest_upto(at).and_then(|row| row.version());
        let mut examined = 0;
        for row in entry.rows_within(self.last, at).take(*rows_left) {
            examined += 1;
            self.last = row.revision();
            match live.filter(|live| live.revision == self.last) {
                Some(live) => self.rows.set_live(row.cost_bytes(), live.version, live.lease),
                None => self.rows.add_history(row.cost_bytes()),
            }
        }
        *rows_left -= examined.max(1);
    }

    fn report(&self, key: &[u8], visit: &mut dyn FnMut(&[u8], KeyRows)) {
        // A key that was created after the revision has no rows.
        if self.rows != KeyRows::default() {
            visit(key, self.rows);
        }
    }
}

impl Index {
    /// Calls `visit` once for each key of `range` that has rows at or before `at`, in order. Deleted keys count too.
    ///
    /// Examines at most `rows_max` (at least 1) rows of the key `from`, and as many of later keys. Returns the
    /// argument `from` of the next step, or `None` at the end.
    pub(crate) fn sum_rows(
        &self,
        range: &KeyRange,
        mut from: Option<UnfinishedKey>,
        at: Revision,
        rows_max: usize,
        visit: &mut dyn FnMut(&[u8], KeyRows),
    ) -> Option<UnfinishedKey> {
        // Finish the last key, unless a compaction has removed its remaining rows.
        if let Some(UnfinishedKey { key, counted }) = &mut from {
            if let Some(entry) = self.tree.get(key) {
                let last_before = counted.last;
                let mut rows_left = rows_max;
                counted.advance(entry, at, &mut rows_left);
                if rows_left == 0 && counted.last != last_before {
                    return from;
                }
            }
            counted.report(key, visit);
        }

        // Go on with the later keys.
        let after = from.as_ref().map(|from| &from.key[..]);
        let mut rows_left = rows_max;
        let mut counted = Counted::default();
        let key = self.visit_entries(range, after, usize::MAX, &mut |entry| {
            counted = Counted::default();
            counted.advance(entry, at, &mut rows_left);
            if rows_left > 0 {
                counted.report(entry.key(), visit);
            }
            rows_left > 0
        })?;
        Some(UnfinishedKey { key, counted })
    }

    /// Returns whether any key has a row of the revision `main`. This may visit every key that has changed since.
    pub(crate) fn has_row_at(&self, main: i64) -> bool {
        let mut has_row = false;
        self.visit_changed(&KeyRange::all(), None, usize::MAX, main, &mut |entry| {
            let row = entry.newest_upto(Revision::end_of(main));
            has_row |= row.is_some_and(|row| row.revision().main == main);
            !has_row
        });
        has_row
    }

    /// Calls `visit` for each row that a compaction at the end of `mains` frees. Leaves out keys without a row since the
    /// start of `mains`.
    ///
    /// Examines about `steps_max` keys and rows from the position `from` on. Returns the next position, or `None` at the end.
    pub(crate) fn freed_rows(
        &self,
        from: Option<&ResumePosition>,
        steps_max: usize,
        mains: RangeInclusive<i64>,
        visit: &mut dyn FnMut(FreedRow),
    ) -> Option<ResumePosition> {
        let mut range = KeyRange::all();
        if let Some(from) = from {
            range.start = from.key.clone();
        }
        let upto = Revision::end_of(*mains.end());
        // The key of the position often has no more rows.
        let keys_max = steps_max.saturating_add(1);
        let mut rows_left = steps_max;
        let mut last_row = upto;
        let key = self.visit_changed(&range, None, keys_max, *mains.start(), &mut |entry| {
            let resumed = from.filter(|from| from.key == entry.key());
            let after = resumed.map_or(Revision::default(), |from| from.row);
            let mut previous = entry.newest_upto(after);
            for row in entry.rows_within(after, upto) {
                let main = row.revision().main;
                // A tombstone is freed at its own revision only if that revision has put the key again.
                let is_hidden =
                    |older: &RowMeta| !older.is_tombstone() || older.revision().main == main;
                if let Some(older) = previous.replace(row).filter(is_hidden) {
                    let is_deleted_value = row.is_tombstone();
                    visit(FreedRow {
                        main,
                        bytes: older.cost_bytes(),
                        is_deleted_value,
                        is_tombstone: older.is_tombstone(),
                    });
                }
                let is_last_of_main = || entry.newest_upto(Revision::end_of(main)) == Some(row);
                if row.is_tombstone() && main < upto.main && is_last_of_main() {
                    let bytes = row.cost_bytes();
                    visit(FreedRow {
                        main: main + 1,
                        bytes,
                        is_deleted_value: false,
                        is_tombstone: true,
                    });
                }
                rows_left -= 1;
                if rows_left == 0 {
                    last_row = row.revision();
                    return false;
                }
            }
            true
        })?;
        Some(ResumePosition { key, row: last_row })
    }
}
