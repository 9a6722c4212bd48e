//! Batches of counted names, and the summaries of all their levels.
//!
//! A request only appends to a batch. Sorting some hundred names at once keeps all work in the CPU's cache, and puts the names of
//! each prefix side by side. A table would need one lookup for each level and request.

use std::ops::Range;

use super::name::{Dimension, LEVELS_MAX};
use super::summary::{Row, Summary};
use super::{Counts, Name};

/// Summing up a full batch delays the other requests of its thread by about 0.1 ms.
const BATCH_RECORDS_MAX: usize = 512;

/// The load of some time and some members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tree {
    /// Always exact.
    pub total: Counts,
    pub levels: [Summary; LEVELS_MAX],
}

impl Tree {
    pub fn merged(&self, other: &Self) -> Self {
        let mut total = self.total;
        total += other.total;
        let levels = std::array::from_fn(|level| self.levels[level].merged(&other.levels[level]));
        Self { total, levels }
    }
}

/// Counts that are in no tree yet. The buffers are reused, so a warm batch allocates nothing.
#[derive(Default)]
pub struct Batch {
    names: Vec<u8>,
    records: Vec<Record>,
}

struct Record {
    /// The position in `Batch::names`.
    name: Range<usize>,
    counts: Counts,
}

impl Batch {
    pub fn push(&mut self, name: &Name, counts: Counts) {
        let name = name.as_bytes();
        // The requests of a connection come in runs.
        if let Some(last) = self.records.last_mut()
            && self.names[last.name.clone()] == *name
        {
            last.counts += counts;
            return;
        }
        let start = self.names.len();
        self.names.extend_from_slice(name);
        self.records.push(Record { name: start..self.names.len(), counts });
    }

    pub(super) fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.records.len() >= BATCH_RECORDS_MAX
    }

    /// Sums up the batch, and empties it.
    pub fn take(&mut self, dimension: Dimension) -> Tree {
        let named = self.records.iter().map(|it| (&self.names[it.name.clone()], &it.counts));
        let mut sorted = Vec::from_iter(named);
        sorted.sort_unstable_by_key(|(name, _)| *name);

        // The starts of sorted names are sorted too, so a name can only belong to the last row of each level.
        let mut total = Counts::default();
        let mut levels: [Vec<Row<&[u8]>>; LEVELS_MAX] = Default::default();
        for equals in sorted.chunk_by(|(first, _), (second, _)| first == second) {
            let mut counts = Counts::default();
            equals.iter().for_each(|(_, more)| counts += **more);
            total += counts;
            for (name, rows) in dimension.levels(equals[0].0).zip(&mut levels) {
                match rows.last_mut() {
                    Some(last) if last.name == name => last.counts += counts,
                    _ => rows.push(Row { name, counts, missed: Counts::default() }),
                }
            }
        }
        let levels = levels.map(|rows| Summary::of_sorted(rows, Counts::default()));

        self.names.clear();
        self.records.clear();
        Tree { total, levels }
    }
}
