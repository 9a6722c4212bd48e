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
//!
//! A *mass deletion* is one revision that deletes many values. It may have been a mistake, which only those values can undo.
//! So the search stops before a mass deletion, if the older history frees what writes need.
//!
//! Keys may also be deleted one by one. The search stops before a run of such revisions too, but only once it frees as much
//! as a mass deletion has. Otherwise clients that delete keys all day would cause a compaction for each write.

use super::KeySpace;
use super::index::{FreedRow, ResumePosition};

/// The ranges of revisions that one walk tells apart. Three walks resolve 60 billion revisions.
const BUCKETS: usize = if cfg!(test) { 3 } else { 4096 };
/// The compaction may free this fraction of the goal beyond the goal, which usually saves the second walk.
const TOLERANCE_DIVISOR: u64 = 32;
/// The keys and rows that one step visits, about a millisecond of work.
const STEP_ROWS: usize = 10_000;

#[derive(Clone, Copy, Debug)]
pub(crate) struct CutGoal {
    pub(crate) wanted_bytes: u64,
    /// The compaction goes on through a run of single deletions for as long as it has freed less than this.
    pub(crate) needed_bytes: u64,
    /// The compaction passes a mass deletion only if it would otherwise free less than this. At most `needed_bytes`.
    pub(crate) urgent_bytes: u64,
    /// A revision is a mass deletion if the values that it deletes have at least so many bytes.
    pub(crate) mass_deletion_bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cut {
    pub(crate) revision: i64,
    /// The bytes that it frees, without tombstones.
    pub(crate) freed_put_bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CutStep {
    Searching,
    Found(Cut),
    /// The history begins with a mass deletion, and writes do not need its space.
    Spared,
}

/// A search in progress. It is valid for as long as no compaction is scheduled or running, because new rows change
/// nothing about the revisions that it examines.
#[derive(Debug)]
pub(crate) struct HistoryCut {
    goal: CutGoal,
    /// If set, each row counts as so many bytes instead of its size.
    row_bytes: Option<u64>,
    /// The compact revision when the search began.
    compacted: i64,
    /// The result is in `first..=last`, or just before it.
    first: i64,
    last: i64,
    /// The history that a compaction just before `first` frees.
    earlier: Bucket,
    /// The parts of `first..=last`.
    buckets: Vec<Bucket>,
    position: Option<ResumePosition>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Bucket {
    freed_bytes: u64,
    /// The part of `freed_bytes` in the last values of deleted keys.
    deleted_bytes: u64,
    /// The part of `freed_bytes` that is no tombstone.
    put_bytes: u64,
}

impl Bucket {
    fn add(&mut self, other: Self) {
        self.freed_bytes += other.freed_bytes;
        self.deleted_bytes += other.deleted_bytes;
        self.put_bytes += other.put_bytes;
    }

    /// Returns whether these revisions mostly delete keys.
    fn is_deleting(self) -> bool {
        self.deleted_bytes > 0 && self.deleted_bytes * 2 >= self.put_bytes
    }

    fn found_at(self, revision: i64) -> CutStep {
        CutStep::Found(Cut { revision, freed_put_bytes: self.put_bytes })
    }
}

impl HistoryCut {
    /// Starts a search among all revisions that can be compacted now.
    ///
    /// # Panics
    /// If the current revision is compacted already.
    pub(crate) fn new(keys: &KeySpace, goal: CutGoal) -> Self {
        let compacted = keys.compact_revision();
        let first = compacted.max(0) + 1;
        let last = keys.current_revision();
        assert!(first <= last, "a compaction advances by at least one revision");
        let buckets = vec![Bucket::default(); BUCKETS];
        let earlier = Bucket::default();
        Self { goal, row_bytes: None, compacted, first, last, earlier, buckets, position: None }
    }

    /// Starts a search as [`HistoryCut::new`] for a goal in memory, of which each row takes `row_bytes` whatever its value.
    pub(crate) fn by_rows(keys: &KeySpace, goal: CutGoal, row_bytes: u64) -> Self {
        Self { row_bytes: Some(row_bytes), ..Self::new(keys, goal) }
    }

    /// Returns whether a compaction has been scheduled since the search began.
    pub(crate) fn is_outdated(&self, keys: &KeySpace) -> bool {
        keys.compact_revision() != self.compacted
    }

    /// Does one step. The result is the newest examined revision if no compaction reaches the goal.
    pub(crate) fn step(&mut self, keys: &KeySpace) -> CutStep {
        let width = self.bucket_width();
        let first = self.first;
        let Self { earlier, buckets, row_bytes, .. } = self;
        self.position = keys.index().freed_rows(
            self.position.as_ref(),
            keys.bounds().read_keys(STEP_ROWS),
            self.compacted..=self.last,
            &mut |FreedRow { main, bytes, is_deleted_value, is_tombstone }| {
                let bytes = row_bytes.unwrap_or(bytes);
                let bucket = match main - first {
                    ..0 => &mut *earlier,
                    offset => &mut buckets[(offset / width) as usize],
                };
                bucket.add(Bucket {
                    freed_bytes: bytes,
                    deleted_bytes: if is_deleted_value { bytes } else { 0 },
                    put_bytes: if is_tombstone { 0 } else { bytes },
                });
            },
        );
        if self.position.is_some() { CutStep::Searching } else { self.narrow() }
    }

    /// Ends a walk. Returns the result if the bucket that contains it is small enough, or else prepares its division.
    fn narrow(&mut self) -> CutStep {
        let CutGoal { wanted_bytes, needed_bytes, urgent_bytes, mass_deletion_bytes } = self.goal;
        let width = self.bucket_width();
        let mut taken = self.earlier;
        let mut later_deleted_bytes: u64 =
            self.buckets.iter().map(|bucket| bucket.deleted_bytes).sum();
        for (at, bucket) in self.buckets.iter().enumerate() {
            let first = self.first + at as i64 * width;
            let last = self.last.min(first + width - 1);

            let is_mass = bucket.deleted_bytes >= mass_deletion_bytes;
            let begins_run = bucket.is_deleting() && later_deleted_bytes >= mass_deletion_bytes;
            // If writes need nothing, then keys that come and go have asked for this compaction. They are no mistake.
            let is_worth_it = needed_bytes > 0 && taken.freed_bytes >= mass_deletion_bytes;
            let should_stop = if is_mass {
                first == last && taken.freed_bytes >= urgent_bytes
            } else {
                begins_run && is_worth_it && taken.freed_bytes >= needed_bytes
            };
            if should_stop {
                return if taken.freed_bytes == 0 {
                    CutStep::Spared
                } else {
                    taken.found_at(first - 1)
                };
            }

            taken.add(*bucket);
            later_deleted_bytes -= bucket.deleted_bytes;
            let may_stop_inside = is_mass && first < last && taken.freed_bytes >= urgent_bytes;
            if !may_stop_inside {
                let Some(excess_bytes) = taken.freed_bytes.checked_sub(wanted_bytes) else {
                    continue;
                };
                if excess_bytes <= wanted_bytes / TOLERANCE_DIVISOR || first == last {
                    return taken.found_at(last);
                }
            }
            self.first = first;
            self.last = last;
            self.earlier = Bucket::default();
            self.buckets.fill(Bucket::default());
            return CutStep::Searching;
        }
        taken.found_at(self.last)
    }

    fn bucket_width(&self) -> i64 {
        (self.last - self.first) / BUCKETS as i64 + 1
    }
}
