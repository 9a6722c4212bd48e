//! The size of a range's reply, from the index alone. So a large read can wait for memory before it reads a row.

use bytes::Bytes;

use super::{Pin, ReadError, View};
use crate::mvcc::index::Version;
use crate::mvcc::{KeyRange, RangeQuery, Revision, SortTarget};

/// The memory of a row in a reply beside its stored bytes, and of a row without a value beside its key.
const ROW_BYTES: usize = size_of::<Bytes>();

/// Adds up the rows of a range, in steps.
///
/// A range with another order and a limit counts its first keys, which may be smaller or larger than those of the reply.
pub(crate) struct RangeSize<'a> {
    query: &'a RangeQuery,
    at: Revision,
    /// The last key examined.
    after: Option<Bytes>,
    keys_left: u64,
    bytes: usize,
}

impl<'a> RangeSize<'a> {
    pub(crate) fn new(query: &'a RangeQuery, at: Revision) -> Self {
        let keys_left = if query.limit > 0 { query.limit.unsigned_abs() } else { u64::MAX };
        Self { query, at, after: None, keys_left, bytes: 0 }
    }

    /// Examines the next keys. Returns the bytes of all rows with the last step.
    ///
    /// # Errors
    /// `Compacted` if `pin` has expired.
    pub(crate) fn step(&mut self, view: &View, pin: &Pin) -> Result<Option<usize>, ReadError> {
        let Self { query, at, after, keys_left, bytes } = self;
        let is_by_value = query.sort.is_some_and(|sort| sort.target == SortTarget::Value);
        let has_values = is_by_value || !query.keys_only;
        let visit = &mut |key: &[u8], version: &Version| {
            if query.bounds.admits(version.revision.main, version.create_revision) {
                *bytes +=
                    ROW_BYTES + if has_values { version.stored_bytes as usize } else { key.len() };
                *keys_left -= 1;
            }
            *keys_left > 0
        };
        let key_space = view.read_pinned(pin)?;
        *after =
            key_space.index().walk(&query.keys, after.as_deref(), *at, view.step_keys(), visit);
        Ok((*keys_left == 0 || after.is_none()).then_some(*bytes))
    }
}

impl View {
    /// Returns the number of keys that a range has now.
    pub(crate) fn count(&self, keys: &KeyRange) -> u64 {
        self.read().index().count(keys)
    }
}
