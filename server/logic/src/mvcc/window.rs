//! The recent window: the newest rows, contiguous, in memory.
//!
//! The window serves fresh reads, and holds at least every row that the state store lacks. It evicts a row
//! only after the row is flushed *and* readers of the state store can see that flush. So a reader that does
//! not find a revision here finds it in the state store.
//!
//! ```text
//!            floor            taken           current
//!   evicted    |  flushed  |  in a flush  |  no flush yet  |
//! -------------+-----------+--------------+----------------+--> revisions
//! ```
//!
//! The window also remembers which keys were created and deleted by its rows. From that a reader computes the
//! number of keys at a past revision without a walk.

use std::borrow::Cow;
use std::collections::VecDeque;

use bytes::Bytes;

use super::{KeyRange, Revision, Row};

pub(super) struct Window {
    bytes_max: u64,
    rows: VecDeque<Row>,
    bytes: u64,
    /// The number of rows at the front that flushes have taken.
    taken: usize,
    /// The bytes of the rows after them.
    untaken_bytes: u64,
    /// The window has every row above this main revision, and none at or below it.
    floor: i64,
    /// Readers of the state store see every row up to this main revision.
    flushed: i64,
    key_changes: VecDeque<KeyChange>,
    /// The main revision of the newest [block of tombstones](super::tombstones). `key_changes` lacks its keys.
    last_block: i64,
}

/// The creation or the deletion of a key.
struct KeyChange {
    revision: Revision,
    key: Bytes,
    created: bool,
}

/// Rows that left the window, for the caller to drop. Freeing them may take long.
#[derive(Default)]
pub struct Evicted {
    rows: Vec<Row>,
    key_changes: Vec<KeyChange>,
}

impl Window {
    /// Returns an empty window after the revision `floor`.
    pub(super) fn new(bytes_max: u64, floor: i64) -> Self {
        Self {
            bytes_max,
            rows: VecDeque::new(),
            bytes: 0,
            taken: 0,
            untaken_bytes: 0,
            floor,
            flushed: floor,
            key_changes: VecDeque::new(),
            last_block: 0,
        }
    }

    pub(super) fn floor(&self) -> i64 {
        self.floor
    }

    pub(super) fn untaken_bytes(&self) -> u64 {
        self.untaken_bytes
    }

    /// Adds the newest row. `key_change` is its key if the row created (`true`) or deleted (`false`) it.
    pub(super) fn push(&mut self, row: Row, key_change: Option<(bool, Bytes)>) {
        if let Some((created, key)) = key_change {
            self.key_changes.push_back(KeyChange { revision: row.key.revision(), key, created });
        }
        if row.key.is_block() {
            self.last_block = row.key.revision().main;
        }
        let cost = row.cost_bytes();
        self.bytes += cost;
        self.untaken_bytes += cost;
        self.rows.push_back(row);
    }

    /// Returns the stored bytes of the row at `revision`, unless that row is in a block.
    pub(super) fn get(&self, revision: Revision) -> Option<&Bytes> {
        let row = &self.rows[self.position(revision).ok()?];
        (!row.key.is_block()).then_some(&row.stored)
    }

    /// Returns all rows from `from` on, also those in blocks.
    pub(super) fn unpacked_from(&self, from: Revision) -> impl Iterator<Item = Cow<'_, Row>> {
        // The row before that position may be a block that reaches beyond `from`.
        let position = self.position(from).unwrap_or_else(|next| next.saturating_sub(1));
        let rows = self.rows.range(position..).flat_map(Row::unpacked);
        rows.skip_while(move |row| row.key.revision() < from)
    }

    /// Returns how many more keys of `range` are live at the revision `upto` than at `from`.
    ///
    /// Examines at most `changes_max` changes. If there are more, returns also the revision to continue from.
    /// Returns `None` if the window has forgotten some of the changes.
    pub(super) fn growth(
        &self,
        range: &KeyRange,
        (from, upto): (Revision, Revision),
        changes_max: usize,
    ) -> Option<(i64, Option<Revision>)> {
        // Changes at the floor itself are forgotten, too.
        if from < Revision::end_of(self.floor.max(self.last_block)) {
            return None;
        }
        let first = self.key_changes.partition_point(|change| change.revision <= from);
        let last = self.key_changes.partition_point(|change| change.revision <= upto);
        let end = last.min(first.saturating_add(changes_max));
        let changes = self.key_changes.range(first..end);
        let in_range = changes.filter(|change| range.contains(&change.key));
        let growth = in_range.map(|change| if change.created { 1 } else { -1 }).sum();
        let resume = (end < last).then(|| self.key_changes[end - 1].revision);
        Some((growth, resume))
    }

    /// Appends at most `rows_max` rows that no flush has taken to `out`. Returns whether there are more.
    pub(super) fn take(&mut self, rows_max: usize, out: &mut Vec<Row>) -> bool {
        let end = self.rows.len().min(self.taken.saturating_add(rows_max));
        let from = out.len();
        out.extend(self.rows.range(self.taken..end).cloned());
        self.taken = end;
        self.untaken_bytes -= out[from..].iter().map(Row::cost_bytes).sum::<u64>();
        end < self.rows.len()
    }

    /// Records that readers of the state store see every row up to `revision`.
    pub(super) fn flushed(&mut self, revision: i64) {
        self.flushed = self.flushed.max(revision);
    }

    pub(super) fn is_evictable(&self) -> bool {
        let change = self.key_changes.front();
        self.next_evictable().is_some()
            || change.is_some_and(|change| change.revision.main <= self.floor)
    }

    /// Removes at most `rows_max` rows, and at most as many key changes.
    pub(super) fn evict(&mut self, rows_max: usize) -> Evicted {
        let mut evicted = Evicted::default();
        while evicted.rows.len() < rows_max
            && let Some(main) = self.next_evictable()
        {
            // The floor moves with the first row of a revision, so the other rows of that revision follow.
            self.floor = main;
            let Some(row) = self.rows.pop_front() else { break };
            self.bytes -= row.cost_bytes();
            self.taken -= 1;
            evicted.rows.push(row);
        }
        while evicted.key_changes.len() < rows_max
            && let Some(change) =
                self.key_changes.pop_front_if(|change| change.revision.main <= self.floor)
        {
            evicted.key_changes.push(change);
        }
        evicted
    }

    /// Returns the main revision of the oldest row if that row may be evicted now.
    fn next_evictable(&self) -> Option<i64> {
        let main = self.rows.front()?.key.revision().main;
        let is_too_large = self.bytes > self.bytes_max;
        (main <= self.floor || is_too_large && main <= self.flushed).then_some(main)
    }

    /// Returns the position of the row at `revision`, or the position that it would have.
    fn position(&self, revision: Revision) -> Result<usize, usize> {
        // Most rows of a large store are older than the window.
        if self.rows.front().is_some_and(|row| revision < row.key.revision()) {
            return Err(0);
        }
        // Most main revisions have one row, so the distance from the first row is usually right.
        let first = self.rows.front().map_or(0, |row| row.key.revision().main);
        let guess = usize::try_from(revision.main - first).unwrap_or(usize::MAX);
        if self.rows.get(guess).is_some_and(|row| row.key.revision() == revision) {
            return Ok(guess);
        }
        self.rows.binary_search_by(|row| row.key.revision().cmp(&revision))
    }
}
