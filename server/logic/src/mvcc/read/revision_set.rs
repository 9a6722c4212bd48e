//! A set of revisions that is filled in any order, and then searched.
//!
//! A `BTreeSet` misses the CPU's caches with each insertion. One sorted list would make one step of a hash take too long.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use crate::mvcc::Revision;

/// The main revisions that share a bucket.
const BUCKET_REVISIONS: i64 = if cfg!(test) { 4 } else { 256 };

#[derive(Default)]
pub(super) struct RevisionSet {
    buckets: BTreeMap<i64, Bucket>,
}

#[derive(Default)]
struct Bucket {
    revisions: Vec<Revision>,
    is_sorted: bool,
}

impl RevisionSet {
    pub(super) fn insert(&mut self, revision: Revision) {
        let bucket = self.buckets.entry(bucket_of(revision)).or_default();
        bucket.revisions.push(revision);
        bucket.is_sorted = false;
    }

    pub(super) fn contains(&mut self, revision: Revision) -> bool {
        self.range(revision..=revision).next().is_some()
    }

    /// Returns the revisions within `range`, ascending.
    pub(super) fn range(
        &mut self,
        range: RangeInclusive<Revision>,
    ) -> impl Iterator<Item = Revision> {
        let (first, last) = range.into_inner();
        let buckets = self.buckets.range_mut(bucket_of(first)..=bucket_of(last));
        buckets.flat_map(move |(_, bucket)| {
            let sorted = bucket.sorted();
            let from = sorted.partition_point(|revision| *revision < first);
            sorted[from..].iter().copied().take_while(move |revision| *revision <= last)
        })
    }
}

impl Bucket {
    fn sorted(&mut self) -> &[Revision] {
        if !std::mem::replace(&mut self.is_sorted, true) {
            self.revisions.sort_unstable();
            self.revisions.dedup();
        }
        &self.revisions
    }
}

fn bucket_of(revision: Revision) -> i64 {
    revision.main / BUCKET_REVISIONS
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn set_equals_a_tree() {
        let mut random = fastrand::Rng::with_seed(quorate_seeds::seed(1));
        let mut revision = || Revision::new(random.i64(1..60), random.i64(0..4));
        let (mut set, mut tree) = (RevisionSet::default(), BTreeSet::new());
        for _ in 0..200 {
            let (new, one, other) = (revision(), revision(), revision());
            set.insert(new);
            tree.insert(new);
            let range = one.min(other)..=one.max(other);
            assert!(set.range(range.clone()).eq(tree.range(range).copied()));
            assert_eq!(set.contains(one), tree.contains(&one));
        }
    }
}
