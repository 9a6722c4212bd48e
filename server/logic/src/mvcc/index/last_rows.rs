//! The last row of each revision that has several, back to the compact revision. With these, a scan notices each hidden row.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use crate::mvcc::Revision;

/// The highest sub revision by main revision. A revision with one row takes no memory.
#[derive(Debug, Default)]
pub(crate) struct LastRows(BTreeMap<i64, i64>);

impl LastRows {
    /// Notes a row. Rows may come in any order.
    pub(super) fn add(&mut self, row: Revision) {
        if row.sub > 0 {
            let last = self.0.entry(row.main).or_default();
            *last = row.sub.max(*last);
        }
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn forget_before(&mut self, main: i64) {
        self.0 = self.0.split_off(&main);
    }

    pub(crate) fn within(&self, rows: RangeInclusive<Revision>) -> impl Iterator<Item = Revision> {
        let last_rows = self.0.range(rows.start().main..=rows.end().main);
        last_rows.map(|(main, sub)| Revision::new(*main, *sub)).filter(move |at| rows.contains(at))
    }
}
