//! Sorts the keys of a range's reply.
//!
//! Each key gets its position when it is added, so no step sorts all keys. With a limit, only the first keys
//! in the order of the reply are kept.
//!
//! ```text
//! largest mod first, limit 2    add a (mod 5), b (mod 9), c (mod 7)    kept: b, c    more
//! ```

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;

use super::RowsSize;
use super::range::FoundKey;
use crate::mvcc::{RangeQuery, Sort, SortTarget};

/// The keys of the reply so far, in its order, at most `limit`.
pub(super) struct Sorted {
    sort: Sort,
    limit: usize,
    /// The reply has only keys among the first `limit + 1` in key order.
    takes_first_keys: bool,
    /// The number of keys added.
    added: usize,
    /// By rank. Keys of the same rank are in key order, also if the order is descending.
    kept: BTreeMap<(Rank, usize), FoundKey>,
    /// The size of the rows of `kept` in the reply.
    size: RowsSize,
    memory_bytes: usize,
}

/// The memory of a kept key beside its bytes. The nodes of the map are about two thirds full.
const KEPT_BYTES: usize = size_of::<((Rank, usize), FoundKey)>() * 3 / 2;

/// The position of a key in the reply, smallest first. All keys of a reply have the same variant.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Number(i64),
    Value(Bytes),
    ValueDescending(Reverse<Bytes>),
}

impl Sorted {
    pub(super) fn new(query: &RangeQuery, limit: Option<usize>) -> Self {
        let by_key = Sort { target: SortTarget::Key, descending: false, limit_first: false };
        let sort = query.sort.unwrap_or(by_key);
        let is_by_key = sort.target == SortTarget::Key && !sort.descending;
        Self {
            sort,
            limit: limit.unwrap_or(usize::MAX),
            takes_first_keys: is_by_key || sort.limit_first && !query.bounds.is_set(),
            added: 0,
            kept: BTreeMap::new(),
            size: RowsSize::default(),
            memory_bytes: 0,
        }
    }

    /// Returns how many more keys can change the reply.
    pub(super) fn keys_wanted(&self) -> usize {
        match self.takes_first_keys {
            // One more key than the limit shows that there are more.
            true => self.limit.saturating_add(1).saturating_sub(self.added),
            false => usize::MAX,
        }
    }

    /// Returns whether the limit left out keys.
    pub(super) fn is_cut(&self) -> bool {
        self.added > self.limit
    }

    pub(super) fn is_by_value(&self) -> bool {
        self.sort.target == SortTarget::Value
    }

    /// Adds the next key in key order. `value` matters only for an order by value.
    pub(super) fn add(&mut self, found: FoundKey, value: Bytes) {
        let rank = self.rank(&found, value);
        self.size.add(found.reply_bytes);
        self.memory_bytes += self.memory_of(&found);
        self.kept.insert((rank, self.added), found);
        self.added += 1;
        if self.kept.len() > self.limit
            && let Some((_, last)) = self.kept.pop_last()
        {
            self.subtract(&last);
        }
    }

    /// Removes the first key of the reply.
    pub(super) fn take_first(&mut self) -> Option<FoundKey> {
        let (_, first) = self.kept.pop_first()?;
        self.subtract(&first);
        Some(first)
    }

    pub(super) fn size(&self) -> RowsSize {
        self.size
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    fn subtract(&mut self, found: &FoundKey) {
        self.size.remove(found.reply_bytes);
        self.memory_bytes -= self.memory_of(found);
    }

    fn memory_of(&self, found: &FoundKey) -> usize {
        let row_bytes = if self.is_by_value() { found.version.stored_bytes as usize } else { 0 };
        KEPT_BYTES + found.key.len() + row_bytes
    }

    pub(super) fn is_empty(&self) -> bool {
        self.kept.is_empty()
    }

    fn rank(&self, found: &FoundKey, value: Bytes) -> Rank {
        let version = &found.version;
        let number = match self.sort.target {
            SortTarget::Value if self.sort.descending => {
                return Rank::ValueDescending(Reverse(value));
            }
            SortTarget::Value => return Rank::Value(value),
            SortTarget::Key => i64::try_from(self.added).unwrap_or(i64::MAX),
            SortTarget::Version => version.version,
            SortTarget::Create => version.create_revision,
            SortTarget::Mod => version.revision.main,
        };
        Rank::Number(if self.sort.descending { !number } else { number })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::index::Version;
    use crate::mvcc::{KeyRange, Revision, RevisionBounds};

    fn found(number: i64) -> FoundKey {
        let version = Version {
            revision: Revision::new(number, 0),
            create_revision: 1,
            version: 1,
            lease: 0,
            stored_bytes: 1,
        };
        FoundKey { version, key: Bytes::new(), row: None, reply_bytes: 0 }
    }

    #[test]
    fn only_first_keys_of_order_are_kept() {
        for (target, descending) in [
            (SortTarget::Key, true),
            (SortTarget::Mod, false),
            (SortTarget::Mod, true),
            (SortTarget::Value, false),
            (SortTarget::Value, true),
        ] {
            let query = RangeQuery {
                keys: KeyRange::all(),
                limit: 10,
                sort: Some(Sort { target, descending, limit_first: false }),
                keys_only: false,
                count_only: false,
                bounds: RevisionBounds::default(),
            };
            let mut sorted = Sorted::new(&query, Some(10));
            // 71 is coprime to 500: each number comes once, scattered.
            let numbers: Vec<i64> = (0..500).map(|at| at * 71 % 500).collect();
            for &number in &numbers {
                assert_eq!(sorted.keys_wanted(), usize::MAX);
                let value = Bytes::from(format!("{number:03}"));
                sorted.add(found(number), value);
                assert!(sorted.kept.len() <= 10);
            }
            let mut expected = numbers;
            if target != SortTarget::Key {
                expected.sort_unstable();
            }
            if descending {
                expected.reverse();
            }
            assert!(sorted.is_cut());
            let taken = std::iter::from_fn(|| sorted.take_first());
            let taken: Vec<i64> = taken.map(|found| found.version.revision.main).collect();
            assert_eq!(taken, expected[..10]);
        }
    }
}
