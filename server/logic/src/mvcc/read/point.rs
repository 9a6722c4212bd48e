//! Point reads: rows whose key or revision is known.

use std::sync::Arc;

use bytes::Bytes;

use super::{Pin, ReadError, View};
use crate::mvcc::{RangeEnd, RangeQuery, Revision, Rows, RowsError};

/// The latest row of a key, read from memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LatestRow {
    /// The current revision at the time of the read.
    pub revision: i64,
    /// The stored `mvccpb.KeyValue`, or `None` if the key does not exist.
    pub stored: Option<Bytes>,
}

impl View {
    /// Reads one key at the current revision, with one lock and without a pin.
    ///
    /// Returns `None` if the row is not in the recent window, or if `query` asks for something else than the
    /// row of one key.
    pub fn get(&self, query: &RangeQuery) -> Option<LatestRow> {
        let is_plain = matches!(query.keys.end, RangeEnd::Single)
            && !query.keys_only
            && !query.count_only
            && !query.bounds.is_set();
        if !is_plain {
            return None;
        }
        let key_space = self.read();
        let stored = match key_space.index().latest(&query.keys.start) {
            Some(version) => Some(key_space.recent(version.revision)?.clone()),
            None => None,
        };
        Some(LatestRow { revision: key_space.current_revision(), stored })
    }

    /// Appends the rows at `revisions` to `out`, in order.
    ///
    /// # Errors
    /// `Compacted` if `pin` expired. `Rows` if the state store cannot be read.
    pub fn stored(
        &self,
        revisions: &[Revision],
        pin: &Pin,
        rows: &dyn Rows,
        out: &mut Vec<Bytes>,
    ) -> Result<(), ReadError> {
        for slice in revisions.chunks(self.step_keys()) {
            let mut unread = UnreadRows::default();
            let key_space = self.read();
            for &revision in slice {
                unread.push(revision, key_space.recent(revision).cloned(), out);
            }
            drop(key_space);
            unread.read(rows, out).map_err(|error| pin.explain(error))?;
        }
        Ok(())
    }

    /// Returns the row that each change replaced, for watchers that want previous versions. A change is a key
    /// and a main revision.
    ///
    /// A result is `None` if the key did not exist just before the change. As in etcd, it is also `None` if
    /// that moment is compacted.
    ///
    /// Takes only the first changes, at least one, until their rows have `bytes_max`. While the caller has a valid pin at
    /// `pinned`, later compactions do not change the result.
    ///
    /// # Errors
    /// [`RowsError`] if the state store cannot be read.
    pub(crate) fn previous_step(
        self: &Arc<Self>,
        changes: &[(Bytes, i64)],
        bytes_max: usize,
        pinned: i64,
        rows: &dyn Rows,
    ) -> Result<Vec<Option<Bytes>>, RowsError> {
        let changes = &changes[..changes.len().min(self.step_keys())];
        let mut unread = UnreadRows::default();
        let mut stored = Vec::new();
        let mut exists = Vec::new();
        let key_space = self.read();
        let compacted = key_space.readable_from(pinned);
        let readable = changes.iter().map(|(_, main)| main - 1).filter(|at| *at >= compacted);
        // This pin keeps the rows found here in the state store, even if the caller's pin expires.
        let _pin = readable.min().map(|at| Pin::new(self.clone(), at));
        let mut bytes = 0;
        for (key, main) in changes {
            let at = Revision::end_of(main - 1);
            let version = (at.main >= compacted).then(|| key_space.index().at(key, at)).flatten();
            exists.push(version.is_some());
            if let Some(version) = version {
                let recent = key_space.recent(version.revision).cloned();
                unread.push(version.revision, recent, &mut stored);
                bytes += version.stored_bytes as usize;
            }
            if bytes >= bytes_max {
                break;
            }
        }
        drop(key_space);
        unread.read(rows, &mut stored)?;
        let mut stored = stored.into_iter();
        Ok(exists.into_iter().map(|exists| exists.then(|| stored.next()).flatten()).collect())
    }
}

/// The rows of a reply that the recent window lacked, with their positions in the reply.
#[derive(Default)]
pub(super) struct UnreadRows {
    revisions: Vec<Revision>,
    positions: Vec<usize>,
}

impl UnreadRows {
    /// Appends a row of the recent window to the reply. `None` reserves its position for
    /// [`UnreadRows::read`].
    pub(super) fn push(&mut self, revision: Revision, recent: Option<Bytes>, out: &mut Vec<Bytes>) {
        if recent.is_none() {
            self.revisions.push(revision);
            self.positions.push(out.len());
        }
        out.push(recent.unwrap_or_default());
    }

    /// Reads all rows that the window lacked with one call, and puts them at their positions. If that fails,
    /// `out` keeps the rows before the first of them only.
    pub(super) fn read(self, rows: &dyn Rows, out: &mut Vec<Bytes>) -> Result<(), RowsError> {
        let Some(&first) = self.positions.first() else { return Ok(()) };
        let mut read = Vec::with_capacity(self.positions.len());
        let mut result = rows.get_many(&self.revisions, &mut read);
        if result.is_ok()
            && let Some(&missing) = self.revisions.get(read.len())
        {
            result = Err(RowsError::Missing(missing));
        }
        if result.is_err() {
            out.truncate(first);
            return result;
        }
        for (position, stored) in self.positions.into_iter().zip(read) {
            out[position] = stored;
        }
        Ok(())
    }
}
