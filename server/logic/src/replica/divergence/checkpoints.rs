//! The running sum of the digests of the entries that a process has applied, at some of those entries.
//!
//! Each process begins its sum at 0, wherever it begins to apply. So two sums mean nothing to each other, but their growth
//! over the same range of entries must be equal:
//!
//! ```text
//! after entry      10    11    12    13
//! member A        700   745   790   801     from 11 to 13: 56
//! member B                0    45    56     from 11 to 13: 56, so both have applied entries 12 and 13 alike
//! ```
//!
//! The sums are only in memory. A stored sum would be wrong after an older release has applied entries without it.
//!
//! Members apply at different moments, so they need common entries to compare at. Each keeps the sum after each recent entry,
//! and after ever fewer older ones, whose indexes are multiples of a stride.

use std::collections::{BTreeMap, VecDeque};

/// The distance between the checkpoints of each level.
const STRIDES: [u64; 4] = [1, 1 << 5, 1 << 10, 1 << 15];
/// With this many checkpoints in each level, a peer may lag by 33 million entries. All levels take 64 KiB.
const LEVEL_CHECKPOINTS_MAX: usize = 1024;

#[derive(Clone, Copy, Debug)]
struct Checkpoint {
    index: u64,
    sum: u64,
}

/// The entries after `after_index`, up to and including `last_index`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EntryRange {
    pub(super) after_index: u64,
    pub(super) last_index: u64,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Checkpoints {
    /// The newest checkpoints at the multiples of each of [`STRIDES`], ascending.
    levels: [VecDeque<Checkpoint>; STRIDES.len()],
}

impl Checkpoints {
    /// Begins the sum of a process whose state has the entries up to `index`.
    pub(super) fn starting_at(index: u64) -> Self {
        let mut checkpoints = Self::default();
        checkpoints.insert(index, 0);
        checkpoints
    }

    pub(super) fn has_begun(&self) -> bool {
        !self.levels[0].is_empty()
    }

    /// Adds the digest of the next entry.
    pub(super) fn add_entry(&mut self, index: u64, digest: u64) {
        let newest = *self.levels[0].back().expect("the sum has begun");
        assert_eq!(index, newest.index + 1, "each entry has a digest");
        self.insert(index, newest.sum.wrapping_add(digest));
    }

    /// Adds a checkpoint, unless it is known already: the reports of a peer may overlap.
    pub(super) fn insert(&mut self, index: u64, sum: u64) {
        if self.levels[0].back().is_some_and(|newest| index <= newest.index) {
            return;
        }
        for (level, stride) in self.levels.iter_mut().zip(STRIDES) {
            if !index.is_multiple_of(stride) {
                return;
            }
            if level.len() == LEVEL_CHECKPOINTS_MAX {
                level.pop_front();
            }
            level.push_back(Checkpoint { index, sum });
        }
    }

    pub(super) fn newest_index(&self) -> u64 {
        self.levels[0].back().map_or(0, |newest| newest.index)
    }

    /// Returns the sums by their indexes: those after `index`, or all.
    pub(super) fn after(&self, index: Option<u64>) -> BTreeMap<u64, u64> {
        let is_new = |checkpoint: &&Checkpoint| Some(checkpoint.index) > index;
        let new = self.levels.iter().flat_map(|level| level.iter().rev().take_while(is_new));
        new.map(|checkpoint| (checkpoint.index, checkpoint.sum)).collect()
    }

    /// Returns the digest of the entries in `range`, if there is a checkpoint at both ends.
    pub(super) fn digest(&self, range: EntryRange) -> Option<u64> {
        Some(self.sum_at(range.last_index)?.wrapping_sub(self.sum_at(range.after_index)?))
    }

    fn sum_at(&self, index: u64) -> Option<u64> {
        self.levels.iter().find_map(|level| {
            let position =
                level.binary_search_by_key(&index, |checkpoint| checkpoint.index).ok()?;
            Some(level[position].sum)
        })
    }
}

/// Returns the widest range at whose ends all `members` have a checkpoint.
pub(super) fn common_range(members: &[&Checkpoints]) -> Option<EntryRange> {
    let overlap = |level: usize| {
        let mut range = EntryRange { after_index: 0, last_index: u64::MAX };
        for member in members {
            range.after_index = range.after_index.max(member.levels[level].front()?.index);
            range.last_index = range.last_index.min(member.levels[level].back()?.index);
        }
        (range.after_index <= range.last_index).then_some(range)
    };
    let widest = (0..STRIDES.len()).filter_map(overlap).reduce(|widest, range| EntryRange {
        after_index: widest.after_index.min(range.after_index),
        last_index: widest.last_index.max(range.last_index),
    });
    widest.filter(|range| range.after_index < range.last_index)
}
