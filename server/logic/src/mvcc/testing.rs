//! A state store in memory. It has the rows that a test flushes to it.

use std::collections::BTreeMap;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::mvcc::{Revision, Row, RowKey, Rows, RowsError, ScanBounds};

/// Runs once in the middle of the next read, while the reader holds no lock.
pub type Hook = Box<dyn FnMut(&Store) + Send>;

#[derive(Default)]
pub struct Store {
    pub rows: Mutex<BTreeMap<Revision, Row>>,
    pub hook: Mutex<Option<Hook>>,
    /// The most stored bytes that one call returned.
    pub largest_read_bytes: Mutex<usize>,
    /// The number of rows that each [`Rows::get_many`] asked for.
    pub asked: Mutex<Vec<usize>>,
}

impl Store {
    pub fn insert(&self, rows: &[Row]) {
        let mut stored = self.rows.lock();
        for row in rows.iter().flat_map(Row::unpacked) {
            let last = stored.last_key_value().map(|(at, _)| *at);
            assert!(last.is_none_or(|last| last < row.key.revision()), "rows are appended");
            stored.insert(row.key.revision(), row.into_owned());
        }
    }

    /// Deletes rows. A restarted member may delete some of them again.
    pub fn delete(&self, deletions: &[RowKey]) {
        assert!(deletions.windows(2).all(|pair| pair[0] < pair[1]), "deletions ascend");
        let mut stored = self.rows.lock();
        for deletion in deletions {
            let removed = stored.remove(&deletion.revision());
            assert!(removed.is_none_or(|row| row.key == *deletion), "a put is no tombstone");
        }
    }

    fn record_read(&self, bytes: usize) {
        let mut largest = self.largest_read_bytes.lock();
        *largest = bytes.max(*largest);
    }

    fn interrupt(&self) {
        let hook = self.hook.lock().take();
        if let Some(mut hook) = hook {
            hook(self);
        }
    }
}

impl Rows for Store {
    fn get_many(&self, revisions: &[Revision], out: &mut Vec<Bytes>) -> Result<(), RowsError> {
        self.interrupt();
        self.asked.lock().push(revisions.len());
        let stored = self.rows.lock();
        let mut bytes = 0;
        for &revision in revisions {
            let row = stored.get(&revision).ok_or(RowsError::Missing(revision))?;
            assert!(!row.key.is_tombstone(), "tombstones are never read as values");
            bytes += row.stored.len();
            out.push(row.stored.clone());
        }
        self.record_read(bytes);
        Ok(())
    }

    fn scan_within(
        &self,
        from: Revision,
        bounds: ScanBounds,
        out: &mut Vec<Row>,
    ) -> Result<bool, RowsError> {
        self.interrupt();
        let (mut rows, mut bytes, mut has_more) = (0, 0, false);
        for row in self.rows.lock().range(from..).map(|(_, row)| row) {
            if rows == bounds.rows_max || bytes >= bounds.bytes_max {
                has_more = true;
                break;
            }
            rows += 1;
            bytes += row.stored.len();
            out.push(row.clone());
        }
        self.record_read(bytes);
        Ok(has_more)
    }
}
