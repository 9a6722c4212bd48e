//! The rows of a key before its newest: few for most keys, millions for a key that is written all the time.
//!
//! Few rows are in one vector. Many rows are in chunks of a fixed length, so that no step moves all of them. A
//! new row fills the last chunk. Removing the oldest rows frees whole chunks.
//!
//! ```text
//! few     [2.0  3.0]
//! many    [2.0 .. 1025.0] [1026.0 .. 2049.0] .. [3000.0  3001.0]      full, full, .., last
//!          ^^^^^^^ removed
//! ```

use std::collections::VecDeque;

use super::entry::RowMeta;

/// The rows of a chunk: moving them takes some microseconds. Unit tests have few, so that short histories
/// have several chunks.
pub(super) const CHUNK_ROWS: usize = if cfg!(test) { 4 } else { 1024 };

/// Rows, ascending.
#[derive(Clone, Debug)]
pub(super) enum OlderRows {
    Few(Vec<RowMeta>),
    Many(Box<Chunks>),
}

#[derive(Clone, Debug)]
pub(super) struct Chunks {
    /// At least one chunk of [`CHUNK_ROWS`].
    full: VecDeque<Box<[RowMeta]>>,
    /// The number of removed rows in the first chunk, fewer than all.
    removed: usize,
    /// The rows after the full chunks.
    last: Vec<RowMeta>,
}

impl Default for OlderRows {
    fn default() -> Self {
        Self::Few(Vec::new())
    }
}

impl OlderRows {
    pub(super) fn len(&self) -> usize {
        match self {
            Self::Few(rows) => rows.len(),
            Self::Many(chunks) => chunks.len(),
        }
    }

    pub(super) fn get(&self, at: usize) -> RowMeta {
        match self {
            Self::Few(rows) => rows[at],
            Self::Many(chunks) => chunks.get(at),
        }
    }

    /// Returns the number of rows for which `is_before` is true, as `[T]::partition_point`.
    pub(super) fn partition_point(&self, is_before: impl Fn(&RowMeta) -> bool) -> usize {
        match self {
            Self::Few(rows) => rows.partition_point(is_before),
            Self::Many(chunks) => chunks.partition_point(is_before),
        }
    }

    /// Lets the next [`OlderRows::push`] allocate no space for further rows.
    pub(super) fn reserve_one(&mut self) {
        if let Self::Few(rows) = self {
            rows.reserve_exact(1);
        }
    }

    /// Adds the newest row.
    pub(super) fn push(&mut self, row: RowMeta) {
        match self {
            Self::Few(rows) if rows.len() == CHUNK_ROWS => {
                let full = VecDeque::from([std::mem::take(rows).into_boxed_slice()]);
                *self = Self::Many(Box::new(Chunks { full, removed: 0, last: vec![row] }));
            }
            Self::Few(rows) => {
                if rows.is_empty() {
                    // Most keys are compacted before they get another row.
                    rows.reserve_exact(1);
                }
                rows.push(row);
            }
            Self::Many(chunks) => chunks.push(row),
        }
    }

    /// Removes the `count` oldest rows. There are at least as many.
    pub(super) fn remove_oldest(&mut self, count: usize) {
        match self {
            Self::Few(rows) => remove_first(rows, count),
            Self::Many(chunks) => {
                if let Some(few) = chunks.remove_oldest(count) {
                    *self = Self::Few(few);
                }
            }
        }
    }
}

impl Chunks {
    fn len(&self) -> usize {
        self.full.len() * CHUNK_ROWS - self.removed + self.last.len()
    }

    fn get(&self, at: usize) -> RowMeta {
        let at = at + self.removed;
        match self.full.get(at / CHUNK_ROWS) {
            Some(chunk) => chunk[at % CHUNK_ROWS],
            None => self.last[at - self.full.len() * CHUNK_ROWS],
        }
    }

    fn partition_point(&self, is_before: impl Fn(&RowMeta) -> bool) -> usize {
        let whole = self.full.partition_point(|chunk| chunk.last().is_some_and(&is_before));
        let chunk = self.full.get(whole).map_or(self.last.as_slice(), AsRef::as_ref);
        (whole * CHUNK_ROWS + chunk.partition_point(is_before)).saturating_sub(self.removed)
    }

    fn push(&mut self, row: RowMeta) {
        if self.last.len() == CHUNK_ROWS {
            self.full.push_back(std::mem::take(&mut self.last).into_boxed_slice());
        }
        self.last.push(row);
    }

    /// Removes the `count` oldest rows. Returns the remaining rows if no full chunk remains.
    fn remove_oldest(&mut self, count: usize) -> Option<Vec<RowMeta>> {
        self.removed += count;
        while self.removed >= CHUNK_ROWS && self.full.pop_front().is_some() {
            self.removed -= CHUNK_ROWS;
        }
        if !self.full.is_empty() {
            return None;
        }
        let mut few = std::mem::take(&mut self.last);
        remove_first(&mut few, self.removed);
        Some(few)
    }
}

fn remove_first(rows: &mut Vec<RowMeta>, count: usize) {
    rows.drain(..count);
    if rows.capacity() > 2 * rows.len() {
        rows.shrink_to_fit();
    }
}

// Most keys with older rows have few. For them, this costs no more than a vector.
const _: () = assert!(size_of::<OlderRows>() == size_of::<Vec<RowMeta>>());

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::mvcc::Revision;

    fn row(main: i64) -> RowMeta {
        RowMeta::tombstone(Revision::new(main, 0), 1).unwrap()
    }

    proptest! {
        #[test]
        fn older_rows_behave_like_one_queue(
            steps in prop::collection::vec((0..9usize, 0..14usize), 1..40),
        ) {
            let (mut older, mut queue) = (OlderRows::default(), VecDeque::new());
            let mut main = 1;
            for (pushes, removals) in steps {
                for _ in 0..pushes {
                    main += 2;
                    older.push(row(main));
                    queue.push_back(row(main));
                }
                let removals = removals.min(queue.len());
                older.remove_oldest(removals);
                queue.drain(..removals);
                prop_assert_eq!(older.len(), queue.len());
                prop_assert!((0..older.len()).all(|at| older.get(at) == queue[at]));
                for upto in 0..main + 2 {
                    let is_before = |row: &RowMeta| row.revision().main <= upto;
                    prop_assert_eq!(older.partition_point(is_before), queue.partition_point(is_before));
                }
                let is_few = matches!(older, OlderRows::Few(_));
                prop_assert!(!is_few || older.len() <= CHUNK_ROWS);
            }
        }
    }
}
