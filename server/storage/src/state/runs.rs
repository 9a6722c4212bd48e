//! Chooses how to find many rows: with one walk over the leaves of the tree, or with one search each.

use std::cell::Cell;

/// The maximum distance of two revisions for which a walk over the leaves is faster than another search. In a
/// benchmark, a walk took a fifth of the time, with a dozen rows of 300 bytes in each leaf.
const GAP_MAX: i64 = 3;

/// The minimum number of keys for a walk.
const RUN_MIN: usize = 8;

/// A search for one row costs about as much as a walk over this many bytes. A shorter row counts as the minimum.
const SEARCH_COST_BYTES: usize = 3 << 10;
const SKIPPED_ROW_BYTES_MIN: usize = 1 << 10;

/// Splits ascending `items` into runs. Within a run, `main` grows by at most [`GAP_MAX`] from one item to the
/// next.
pub(super) fn runs<T>(items: &[T], main: impl Fn(&T) -> i64) -> impl Iterator<Item = &[T]> {
    items.chunk_by(move |a, b| main(b).saturating_sub(main(a)) <= GAP_MAX)
}

/// Returns whether a run is long enough for a walk.
pub(super) fn worth_a_walk<T>(run: &[T]) -> bool {
    run.len() >= RUN_MIN
}

/// The unwanted rows that a walk has passed. One revision may have any number of them.
#[derive(Default)]
pub(super) struct Skipped {
    bytes: Cell<usize>,
}

impl Skipped {
    pub(super) fn add(&self, value: &[u8]) {
        self.bytes.update(|bytes| bytes + value.len().max(SKIPPED_ROW_BYTES_MIN));
    }

    /// Returns whether searches would have been cheaper for the `found` rows and the next one.
    pub(super) fn exceeds_searches(&self, found: usize) -> bool {
        self.bytes.get() > (found + 1) * SEARCH_COST_BYTES
    }
}
