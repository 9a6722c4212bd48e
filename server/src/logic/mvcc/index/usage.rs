//! Adds up the rows of each key, in steps. A key with many rows takes several steps.

use bytes::Bytes;

use super::Index;
use super::entry::Entry;
use crate::logic::mvcc::stored::Numbers;
use crate::logic::mvcc::{KeyRange, Revision, Row};

/// The sums over the rows of one key, in the bytes of [`Row::cost_bytes`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct KeyRows {
    /// The newest row, or 0 if the key is deleted.
    pub(crate) live_bytes: u64,
    /// 0 if the key is deleted.
    pub(crate) version: i64,
    pub(crate) has_lease: bool,
    /// Older versions and tombstones.
    pub(crate) history_rows: u64,
    pub(crate) history_bytes: u64,
}

impl KeyRows {
    /// Adds a row that is newer than all others, for callers without an index. `numbers` are those in the row.
    pub(crate) fn push(&mut self, row: &Row, numbers: Numbers) {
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
}
