//! The keys that the operations of a transaction have deleted so far.
//!
//! A transaction may have many thousand operations. Comparing each with all before it would take too long.
//! Deleted ranges are merged, and a deleted range replaces what was known about single keys in it. So each
//! operation costs O(log n), spread over the transaction.
//!
//! ```text
//! delete a     delete c..f     put d      |  deleted: a, c..f except d
//! delete d..z                             |  deleted: a, c..z
//! ```

use std::collections::BTreeMap;
use std::ops::Bound;

use crate::mvcc::{KeyRange, RangeEnd};

#[derive(Default)]
pub(super) struct DeletedKeys<'a> {
    /// Keys whose last write came after every range in `ranges`. `true` means deleted, `false` put again.
    keys: BTreeMap<&'a [u8], bool>,
    /// Deleted ranges, end by start. No two of them overlap or touch.
    ranges: BTreeMap<&'a [u8], End<'a>>,
}

/// The end of a deleted range.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum End<'a> {
    Before(&'a [u8]),
    Unbounded,
}

impl<'a> DeletedKeys<'a> {
    /// Records a put.
    pub(super) fn put(&mut self, key: &'a [u8]) {
        if self.contains(key) {
            self.keys.insert(key, false);
        }
    }

    /// Records a deletion.
    pub(super) fn delete(&mut self, keys: &'a KeyRange) {
        let start = keys.start.as_ref();
        match &keys.end {
            RangeEnd::Single => {
                self.keys.insert(start, true);
            }
            RangeEnd::Before(end) => self.delete_range(start, End::Before(end)),
            RangeEnd::Unbounded => self.delete_range(start, End::Unbounded),
        }
    }

    /// Returns whether the last write of `key` was a deletion.
    pub(super) fn contains(&self, key: &[u8]) -> bool {
        if let Some(is_deleted) = self.keys.get(key) {
            return *is_deleted;
        }
        let upto_key = (Bound::Unbounded, Bound::Included(key));
        self.ranges.range::<[u8], _>(upto_key).next_back().is_some_and(|(_, end)| end.is_above(key))
    }

    fn delete_range(&mut self, mut start: &'a [u8], mut end: End<'a>) {
        if !end.is_above(start) {
            return;
        }
        // Each entry that these loops remove was added by one earlier operation.
        while let Some((&key, _)) = self.keys.range(start..).next().filter(|at| end.is_above(at.0))
        {
            self.keys.remove(key);
        }
        while let Some((&other_start, &other_end)) = self.last_range_upto(end)
            && other_end >= End::Before(start)
        {
            (start, end) = (start.min(other_start), end.max(other_end));
            self.ranges.remove(other_start);
        }
        self.ranges.insert(start, end);
    }

    fn last_range_upto(&self, end: End<'a>) -> Option<(&&'a [u8], &End<'a>)> {
        match end {
            End::Before(end) => self.ranges.range(..=end).next_back(),
            End::Unbounded => self.ranges.last_key_value(),
        }
    }
}

impl End<'_> {
    fn is_above(&self, key: &[u8]) -> bool {
        match self {
            Self::Before(end) => key < *end,
            Self::Unbounded => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn range() -> impl Strategy<Value = KeyRange> {
        ("[a-d]{0,2}", prop::option::of(prop::option::of("[a-e]{0,2}"))).prop_map(|(start, end)| {
            let end = match end {
                None => RangeEnd::Single,
                Some(None) => RangeEnd::Unbounded,
                Some(Some(end)) => RangeEnd::Before(end.into()),
            };
            KeyRange { start: start.into(), end }
        })
    }

    proptest! {
        #[test]
        fn last_write_decides_whether_key_is_deleted(
            writes in prop::collection::vec((any::<bool>(), range()), 0..25),
            keys in prop::collection::vec("[a-e]{0,3}", 20),
        ) {
            let mut deleted = DeletedKeys::default();
            for (at, (is_put, range)) in writes.iter().enumerate() {
                match is_put {
                    true => deleted.put(&range.start),
                    false => deleted.delete(range),
                }
                let last_write_of = |key: &[u8]| {
                    writes[..=at].iter().rev().find_map(|(is_put, range)| match is_put {
                        true => (range.start == key).then_some(false),
                        false => range.contains(key).then_some(true),
                    })
                };
                let all = keys.iter().map(String::as_bytes);
                for key in all.chain(writes.iter().map(|(_, range)| range.start.as_ref())) {
                    prop_assert_eq!(deleted.contains(key), last_write_of(key).unwrap_or(false));
                }
            }
        }
    }
}
