//! Notices rows that a corrupt page hides from a scan.
//!
//! After the compact revision, each main revision has rows, and their sub revisions count from 0 up to a known last one.
//! So a gap is suspect. But imported or salvaged history has true gaps, and so has the compact revision. The key index decides.
//!
//! Before the compact revision, gaps are normal. There, backups, state snapshots and the scrub compare sums.

use super::View;
use crate::mvcc::{Revision, Row, Rows, RowsError, ScanBounds};

/// The first main revision with rows.
pub(super) const FIRST_MAIN: i64 = 2;

/// The rows that [`View::scan_store`] reads.
#[derive(Clone, Copy)]
pub(crate) struct StoreScan {
    pub(crate) from: Revision,
    /// The state store must have all rows up to this main revision.
    pub(crate) floor: i64,
    /// The revision of the reader's pin. The scan verifies the rows from there on, even if they are compacted.
    pub(crate) pinned: i64,
    pub(crate) bounds: ScanBounds,
}

impl View {
    /// Scans as [`Rows::scan_within`] does.
    pub(crate) fn scan_store(
        &self,
        StoreScan { from, floor, pinned, bounds }: StoreScan,
        rows: &dyn Rows,
        out: &mut Vec<Row>,
    ) -> Result<bool, RowsError> {
        let known = out.len();
        let has_more = rows.scan_within(from, bounds, out)?;
        let found = &out[known..];
        // Read after the scan: no compaction that could have deleted rows during the scan is later.
        let compacted = self.read().readable_from(pinned);
        let first = from.max(Revision::new(compacted.max(FIRST_MAIN), 0));
        let last_read = found.last().filter(|_| has_more).map(|row| row.key.revision());
        let last = last_read.unwrap_or(Revision::end_of(floor)).min(Revision::end_of(floor));
        let lacks_last_row =
            || self.read().index().last_rows.within(first..=last).any(|at| !has(found, at));
        if first <= last && (has_gap(found, first, last) || lacks_last_row()) {
            self.check_in_index(found, compacted, first, last)?;
        }
        Ok(has_more)
    }

    /// Verifies that `found` has each indexed row from `first` to `last` that the compaction at `compacted` leaves.
    ///
    /// This needs no pin, because a later compaction only removes rows from the index.
    fn check_in_index(
        &self,
        found: &[Row],
        compacted: i64,
        first: Revision,
        last: Revision,
    ) -> Result<(), RowsError> {
        let is_missing = |at: &Revision| (first..=last).contains(at) && !has(found, *at);
        let within = (compacted, Revision::end_of(last.main));
        let mut position = None;
        let mut sizes = Vec::new();
        loop {
            position = self.read().index().row_sizes(
                position.as_ref(),
                self.step_keys(),
                within,
                &mut sizes,
            );
            if let Some(missing) = sizes.drain(..).map(|row| row.key().revision()).find(is_missing)
            {
                return Err(RowsError::Missing(missing));
            }
            if position.is_none() {
                return Ok(());
            }
        }
    }
}

fn has(rows: &[Row], at: Revision) -> bool {
    rows.binary_search_by_key(&at, |row| row.key.revision()).is_ok()
}

fn has_gap(rows: &[Row], first: Revision, last: Revision) -> bool {
    let mut expected = first;
    for at in rows.iter().map(|row| row.key.revision()).filter(|at| (first..=last).contains(at)) {
        let begins_next_main = expected.sub > 0 && at == Revision::new(expected.main + 1, 0);
        if at != expected && !begins_next_main {
            return true;
        }
        expected = at.next();
    }
    expected.main < last.main || expected.sub == 0
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::testing::Store;
    use crate::mvcc::{KeySpace, Limits, RowKey, StoredRevisions, stored};

    #[test]
    fn hidden_rows_are_told_from_true_gaps() {
        let row = |(main, sub)| Row {
            key: RowKey::new(Revision::new(main, sub), true),
            stored: stored::encode_tombstone(format!("{main}.{sub}").as_bytes()),
        };
        let rows =
            [(2, 0), (3, 0), (3, 1), (3, 2), (4, 0), (4, 1), (5, 0), (9, 2), (10, 0), (10, 1)]
                .map(row);
        let mut restorer = KeySpace::restore(Limits::window(0));
        rows.iter().for_each(|row| restorer.row(row).unwrap());
        let revisions = StoredRevisions {
            revision: 10,
            compact_scheduled: -1,
            compact_begun: -1,
            compact_finished: -1,
        };
        let view = View::new(restorer.finish(revisions));
        for hidden in rows.iter().map(|row| Some(row.key)).chain([None]) {
            let store = Store::default();
            store.insert(&rows);
            store.delete(hidden.as_slice());
            for rows_max in [1, 2, 100] {
                let bounds = ScanBounds { rows_max, bytes_max: usize::MAX };
                let mut found: Vec<Row> = Vec::new();
                let missing = loop {
                    let from =
                        found.last().map(|row| row.key.revision().next()).unwrap_or_default();
                    let scan = StoreScan { from, floor: 10, pinned: -1, bounds };
                    match view.scan_store(scan, &store, &mut found) {
                        Ok(true) => {}
                        Err(RowsError::Missing(at)) => break Some(at),
                        _ => break None,
                    }
                };
                assert_eq!(missing, hidden.map(|key| key.revision()), "steps of {rows_max}");
            }
        }
    }
}
