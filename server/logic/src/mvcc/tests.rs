//! Tests of the key space as a whole. The simulator in `tests/` compares it with a model.

mod compaction;
mod history;
mod history_cut;
mod reads;
mod writes;

use crate::mvcc::{Bounds, KeyRange, Limits, RangeQuery, RevisionBounds};

pub(crate) const STEP_KEYS: usize = 7;
pub(crate) const STEP_BYTES: usize = 100;
/// With these bounds, a few dozen keys make a read of many steps.
pub(crate) const SMALL_READS: Bounds = Bounds::for_reads(STEP_KEYS, STEP_BYTES);

/// Returns the limits of a key space with [`SMALL_READS`].
pub(crate) fn small_reads(window_bytes_max: u64) -> Limits {
    Limits { window_bytes_max, bounds: SMALL_READS }
}

/// Returns the query for one key, without options.
fn plain(key: &'static str) -> RangeQuery {
    RangeQuery {
        keys: KeyRange::single(key.into()),
        limit: 0,
        sort: None,
        keys_only: false,
        count_only: false,
        bounds: RevisionBounds::default(),
    }
}
