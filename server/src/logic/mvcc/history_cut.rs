//! Finds the oldest revision at which a compaction frees a given number of bytes.
//!
//! A put becomes history with the next row of its key, so a compaction at that row's revision frees the put. A tombstone
//! is freed by a compaction at any later revision:
//!
//! ```text
//! rows of a key     2 (500 KB)   3 (500 KB)   7 (1 KB)   9 (tombstone)
//! freed at          3            7            9          10
//! ```
//!
//! The index knows the size of each row, but it is ordered by key. So the search walks the index in steps, and adds the
//! freed bytes up in [`BUCKETS`] equal ranges of revisions. A store may have millions of revisions of which a few hold
//! most of the bytes. If the bucket in which the goal is reached holds too many bytes, another walk divides that bucket.

use super::KeySpace;
use super::index::ResumePosition;

/// The ranges of revisions that one walk tells apart. Three walks resolve 60 billion revisions.
const BUCKETS: usize = if cfg!(test) { 3 } else { 4096 };
/// The compaction may free this fraction of the goal beyond the goal, which usually saves the second walk.
const TOLERANCE_DIVISOR: u64 = 32;
/// The keys and rows that one step visits, about a millisecond of work.
const STEP_ROWS: usize = if cfg!(test) { 4 } else { 10_000 };

/// A search in progress. It is valid for as long as no compaction is scheduled or running, because new rows change
/// nothing about the revisions that it examines.
#[derive(Debug)]
pub(crate) struct HistoryCut {
    goal_bytes: u64,
    /// The compact revision when the search began.
    compacted: i64,
    /// The result is in `first..=last`.
    first: i64,
    last: i64,
    /// The bytes that a compaction just before `first` frees.
    earlier_bytes: u64,
    /// The bytes that are freed in each part of `first..=last`.
    buckets: Vec<u64>,
    position: Option<ResumePosition>,
}

impl HistoryCut {
    /// Starts a search among all revisions that can be compacted now.
    ///
    /// # Panics
    /// If the current revision is compacted already.
    pub(crate) fn new(keys: &KeySpace, goal_bytes: u64) -> Self {
        let compacted = keys.compact_revision();
        let first = compacted.max(0) + 1;
        let last = keys.current_revision();
        assert!(first <= last, "a compaction advances by at least one revision");
        let buckets = vec![0; BUCKETS];
        Self { goal_bytes, compacted, first, last, earlier_bytes: 0, buckets, position: None }
    }

    /// Returns whether a compaction has been scheduled since the search began.
    pub(crate) fn is_outdated(&self, keys: &KeySpace) -> bool {
        keys.compact_revision() != self.compacted
    }

    /// Does one step. The last step returns the revision, which is the newest one if no compaction reaches the goal.
    pub(crate) fn step(&mut self, keys: &KeySpace) -> Option<i64> {
        let width = self.bucket_width();
        let first = self.first;
        let mut earlier_bytes = 0;
        let buckets = &mut self.buckets;
        self.position = keys.index().freed_rows(
            self.position.as_ref(),
            keys.bounds().step(STEP_ROWS),
            self.compacted..=self.last,
            &mut |freed_at, bytes| match freed_at - first {
                ..0 => earlier_bytes += bytes,
                offset => buckets[(offset / width) as usize] += bytes,
            },
        );
        self.earlier_bytes += earlier_bytes;
        if self.position.is_some() { None } else { self.narrow() }
    }

    /// Ends a walk. Returns the result if the bucket that reaches the goal is small enough, or else prepares its division.
    fn narrow(&mut self) -> Option<i64> {
        let width = self.bucket_width();
        let mut freed_bytes = self.earlier_bytes;
        let Some(reached) = self.buckets.iter().position(|bytes| {
            freed_bytes += bytes;
            freed_bytes >= self.goal_bytes
        }) else {
            return Some(self.last);
        };
        self.first += reached as i64 * width;
        self.last = self.last.min(self.first + width - 1);
        let is_close = freed_bytes - self.goal_bytes <= self.goal_bytes / TOLERANCE_DIVISOR;
        if is_close || self.first == self.last {
            return Some(self.last);
        }
        self.earlier_bytes = 0;
        self.buckets.fill(0);
        None
    }

    fn bucket_width(&self) -> i64 {
        (self.last - self.first) / BUCKETS as i64 + 1
    }
}
