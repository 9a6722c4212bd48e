//! Tests of the key space as a whole. The simulator in `tests/` compares it with a model.

mod compaction;
mod history_cut;
mod reads;
pub(crate) mod store;
mod writes;

use crate::logic::mvcc::{KeyRange, RangeQuery, RevisionBounds};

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
