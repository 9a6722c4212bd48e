//! Reads of all rows in revision order.
//!
//! Watchers and hashes read rows as they are. A backup needs more: two passes over the same rows, one to count
//! them and one to send them. A [`History`] gives both passes the same rows, although compaction goes
//! on deleting. It has the rows that a finished compaction leaves:
//!
//! - every row above the compact revision,
//! - the newest row of each key at the compact revision, but a tombstone only if it has exactly that revision.
//!
//! ```text
//! compacted at 3, now 5    a (2)   a (3)   b (3.1)   a (4)t   c (5)   | later: d (6)
//! the history                      a (3)   b (3.1)   a (4)t   c (5)
//! ```
//!
//! A history pins the compact revision, not the current one, because a later compaction would drop rows above
//! it. Each step renews the pin. The history ends an hour after it began, and a minute later for each GiB,
//! however busy its reader is.

use std::sync::Arc;

use super::pins::client_read_ms_max;
use super::{Pin, ReadError, STEP_BYTES_MAX, StoreScan, View};
use crate::mvcc::index::ResumePosition;
use crate::mvcc::{KeySpace, Revision, Row, RowKey, RowSize, Rows, RowsError, ScanBounds, stored};

/// The answer of the recent window to [`View::recent_rows`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecentRows {
    /// Whether the window has every row from the given revision on. If not, no row was read.
    pub is_held: bool,
    /// The main revision up to which the state store has every row.
    pub floor: i64,
    /// The current revision.
    pub current: i64,
    /// Whether there are more rows than were read.
    pub has_more: bool,
}

/// Some rows in revision order.
pub(crate) struct RowBatch {
    pub(crate) rows: Vec<Row>,
    /// The revision to continue from, or `None` after the last row.
    pub(crate) next: Option<Revision>,
    is_recent: bool,
}

impl View {
    /// Appends the rows from `from` on to `out`, within `bounds`, if the recent window has all of them.
    pub fn recent_rows(
        &self,
        from: Revision,
        bounds: ScanBounds,
        out: &mut Vec<Row>,
    ) -> RecentRows {
        let key_space = self.read();
        let is_held = from.main > key_space.window_floor();
        let rows = is_held.then(|| key_space.window.unpacked_from(from));
        let (mut rows, mut count, mut bytes) = (rows.into_iter().flatten(), 0, 0);
        while count < bounds.rows_max
            && bytes < bounds.bytes_max
            && let Some(row) = rows.next()
        {
            count += 1;
            bytes += row.stored.len();
            out.push(row.into_owned());
        }
        let has_more = rows.next().is_some();
        let (floor, current) = (key_space.window_floor(), key_space.current_revision());
        RecentRows { is_held, floor, current, has_more }
    }

    /// Reads the rows from `from` on, as many as one step may read: from the recent window, or else from the
    /// state store.
    pub(super) fn next_rows(
        &self,
        from: Revision,
        pin: &Pin,
        rows: &dyn Rows,
    ) -> Result<RowBatch, ReadError> {
        let bytes_max = self.bounds.read_bytes(STEP_BYTES_MAX);
        let bounds = ScanBounds { rows_max: self.step_keys(), bytes_max };
        self.rows_within(from, bounds, pin, rows)
    }

    /// Does the same as [`View::next_rows`], within other bounds.
    pub(crate) fn rows_within(
        &self,
        from: Revision,
        bounds: ScanBounds,
        pin: &Pin,
        rows: &dyn Rows,
    ) -> Result<RowBatch, ReadError> {
        let mut read = Vec::new();
        let recent = self.recent_rows(from, bounds, &mut read);
        let mut next = read.last().map(|row| row.key.revision().next());
        if !recent.is_held {
            let scan = StoreScan { from, floor: recent.floor, pinned: pin.revision(), bounds };
            let has_more = self.scan_store(scan, rows, &mut read)?;
            // The state store may have some of the rows above the floor. The window has all of them.
            let scanned = read.len();
            read.retain(|row| row.key.revision().main <= recent.floor);
            let is_last = !has_more || read.len() < scanned;
            next = match read.last() {
                Some(last) if !is_last => Some(last.key.revision().next()),
                _ => Some(Revision::new(recent.floor + 1, 0)),
            };
        }
        // If the pin has expired, a compaction may have deleted rows during the scan.
        if !pin.is_valid() {
            return Err(ReadError::Compacted);
        }
        Ok(RowBatch { rows: read, next, is_recent: recent.is_held })
    }

    /// Removes from ascending `rows` all that a compaction at the revision of `pin` deletes. A pin does not stop that
    /// compaction, so only the remaining rows are the same in each read.
    pub(crate) fn remove_compacted(&self, rows: &mut Vec<Row>, pin: &Pin) -> Result<(), ReadError> {
        let at = Revision::end_of(pin.revision());
        if rows.first().is_none_or(|row| row.key.revision() > at) {
            return Ok(());
        }
        let key_space = self.read_pinned(pin)?;
        let mut damaged = None;
        rows.retain(|row| {
            survives_compaction(row, at, &key_space).unwrap_or_else(|| {
                damaged.get_or_insert(row.key.revision());
                false
            })
        });
        damaged.map_or(Ok(()), |revision| Err(RowsError::Damaged(revision).into()))
    }

    /// Pins the whole history that is readable now.
    pub fn history(self: &Arc<Self>) -> Arc<History> {
        // The lock keeps a compaction from being scheduled before the pin is registered.
        let key_space = self.read();
        let compact_revision = key_space.compact_revision();
        let size_bytes = key_space.sizes().total_bytes;
        let ms_max = client_read_ms_max(size_bytes);
        Arc::new(History {
            view: self.clone(),
            revision: key_space.current_revision(),
            size_bytes,
            compact_revision,
            is_compacted: key_space.finished_compaction() == compact_revision,
            pin: Pin::limited(self.clone(), compact_revision, ms_max),
        })
    }
}

/// All rows of one moment, pinned.
pub struct History {
    view: Arc<View>,
    pin: Pin,
    revision: i64,
    size_bytes: u64,
    compact_revision: i64,
    /// The state store has lost every row that the compaction deletes.
    is_compacted: bool,
}

/// One pass over the rows of a history, ascending.
pub struct HistoryRead {
    history: Arc<History>,
    next: Revision,
    /// The sum of the keys of all rows so far, by [`add_key`].
    key_sum: u64,
}

/// One pass over the sizes of the same rows, in key order. It reads only the index.
pub struct SizesRead {
    history: Arc<History>,
    position: Option<ResumePosition>,
}

impl History {
    /// Returns the current revision of that moment.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the compact revision of that moment, or -1.
    pub fn compact_revision(&self) -> i64 {
        self.compact_revision
    }

    /// Returns about the size of the rows in bytes.
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// Names the client that reads the history, as [`Pin::name_client`].
    pub fn name_client(&self, client: String) {
        self.pin.name_client(client);
    }

    /// Marks the history as that of a state transfer, which [`View::expire_transfers`] may end.
    pub fn mark_transfer(&self) {
        self.pin.mark_transfer();
    }

    /// Returns whether the history is still readable.
    pub fn is_pinned(&self) -> bool {
        self.pin.is_valid()
    }

    /// Keeps the history readable while its reader has to wait, as [`Pin::renew`].
    pub fn renew_pin(&self) {
        self.pin.renew();
    }

    /// Starts a pass over the rows.
    pub fn read(self: &Arc<Self>) -> HistoryRead {
        HistoryRead { history: self.clone(), next: Revision::default(), key_sum: 0 }
    }

    /// Starts a pass over the sizes of the rows.
    pub fn sizes(self: &Arc<Self>) -> SizesRead {
        SizesRead { history: self.clone(), position: None }
    }

    /// Removes the rows that the last compaction deletes, but has not deleted everywhere yet.
    fn remove_compacted(&self, batch: &mut RowBatch) -> Result<(), ReadError> {
        // The window keeps compacted rows until it evicts them.
        if self.is_compacted && !batch.is_recent {
            return Ok(());
        }
        self.view.remove_compacted(&mut batch.rows, &self.pin)
    }
}

/// Returns whether a compaction at `at` leaves the row, or `None` if the row is damaged.
fn survives_compaction(row: &Row, at: Revision, key_space: &KeySpace) -> Option<bool> {
    let revision = row.key.revision();
    if revision > at {
        return Some(true);
    }
    if row.key.is_tombstone() && revision.main < at.main {
        return Some(false);
    }
    // A tombstone must be the newest row too, because one transaction may delete a key and put it again.
    let newest = key_space.index().newest_row(&stored::decode(&row.stored)?.key, at);
    Some(newest == Some(revision))
}

impl HistoryRead {
    /// Appends the next rows to `out`, about [`STEP_BYTES_MAX`] bytes at most. Returns whether there are
    /// more.
    ///
    /// # Errors
    /// `Compacted` if the pin expired. `Rows` if the state store cannot be read.
    pub fn step(&mut self, rows: &dyn Rows, out: &mut Vec<Row>) -> Result<bool, ReadError> {
        let history = &self.history;
        if !history.pin.renew() {
            return Err(ReadError::Compacted);
        }
        let mut batch = history.view.next_rows(self.next, &history.pin, rows)?;
        history.remove_compacted(&mut batch)?;
        batch.rows.retain(|row| row.key.revision().main <= history.revision);
        self.key_sum = batch.rows.iter().map(|row| row.key).fold(self.key_sum, add_key);
        out.append(&mut batch.rows);
        self.next = batch.next.unwrap_or(Revision::end_of(history.revision));
        Ok(self.next.main <= history.revision && batch.next.is_some())
    }

    /// After the last step, returns whether the state store has given exactly the rows that the key index has.
    ///
    /// A checksum proves a row, but a corrupt page can hide rows from a scan. The pin keeps both sides from a later
    /// compaction, and both apply the same rule to a running one. So an intact store always agrees.
    pub fn matches_index(&self) -> Result<bool, ReadError> {
        let mut read = self.history.sizes();
        let mut sizes = Vec::new();
        let mut key_sum = 0;
        loop {
            let has_more = read.step(&mut sizes)?;
            key_sum = sizes.drain(..).map(RowSize::key).fold(key_sum, add_key);
            if !has_more {
                return Ok(key_sum == self.key_sum);
            }
        }
    }
}

/// Adds a row to a sum that does not depend on the order.
fn add_key(sum: u64, key: RowKey) -> u64 {
    sum.wrapping_add(key.summand())
}

impl SizesRead {
    pub fn renew_pin(&self) -> Result<(), ReadError> {
        if self.history.pin.renew() { Ok(()) } else { Err(ReadError::Compacted) }
    }

    /// Appends the next sizes to `out`. Returns whether there are more.
    ///
    /// # Errors
    /// `Compacted` if the pin expired.
    pub fn step(&mut self, out: &mut Vec<RowSize>) -> Result<bool, ReadError> {
        self.renew_pin()?;
        let History { view, pin, revision, compact_revision, is_compacted, .. } = &*self.history;
        // After a finished compaction the index has exactly the stored rows, also any that a restored file has brought.
        let compacted = if *is_compacted { -1 } else { *compact_revision };
        let within = (compacted, Revision::end_of(*revision));
        let rows_max = view.step_keys();
        let key_space = view.read_pinned(pin)?;
        self.position = key_space.index().row_sizes(self.position.as_ref(), rows_max, within, out);
        Ok(self.position.is_some())
    }
}
