//! The largest names of one level, in a bounded number of rows.
//!
//! This is the summary of Misra and Gries, merged as in Agarwal et al., *Mergeable Summaries* (2012). Here all measures share
//! the rows. For each measure:
//!
//! - The true count of a name with a row lies between the row's `counts` and its *upper bound*, `counts + missed`.
//! - The true count of any other name is at most the `floor`, and so is each `missed`.
//! - The floor is at most the total divided by [`ERROR_DIVISOR`].
//!
//! The last claim follows from an invariant. Call the amount by which an upper bound exceeds the floor its *excess*:
//!
//! ```text
//! sum of the excesses + ERROR_DIVISOR * floor <= total
//! ```
//!
//! Exact counts have the floor 0, so they meet the invariant. A merge adds totals, floors and upper bounds, so no excess is more
//! than the sum of its two parts. Pruning raises the floor only up to an upper bound that `ERROR_DIVISOR` rows reach. Their
//! excesses then shrink by as much as the second term grows. So the bound holds after any number of merges, in any order.

use std::cmp::Ordering;

use super::{Counts, Measure};

/// A count is too low by at most the total divided by this number.
pub(super) const ERROR_DIVISOR: usize = 40;
/// Pruning keeps fewer than [`ERROR_DIVISOR`] rows for each measure. A level with at most this many names is exact.
pub(super) const ROWS_MAX: usize = (ERROR_DIVISOR - 1) * Measure::ALL.len();

/// The load of one name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row<N = Box<[u8]>> {
    pub name: N,
    /// The load that the name certainly had.
    pub counts: Counts,
    /// The most load that the name may have had while it had no row. 0 means that the count is exact.
    pub missed: Counts,
}

impl<N> Row<N> {
    pub fn upper_bound(&self, measure: Measure) -> u64 {
        self.counts[measure].saturating_add(self.missed[measure])
    }
}

impl Row {
    /// Returns the row after a merge with a summary that lacks its name.
    fn missing_in(&self, other: &Summary) -> Row<&[u8]> {
        let mut missed = self.missed;
        missed += other.floor;
        Row { name: &self.name, counts: self.counts, missed }
    }

    fn plus(&self, other: &Self) -> Row<&[u8]> {
        let mut sum = Row { name: &*self.name, counts: self.counts, missed: self.missed };
        sum.counts += other.counts;
        sum.missed += other.missed;
        sum
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// Sorted by name.
    rows: Vec<Row>,
    floor: Counts,
}

impl Summary {
    /// Returns a summary of at most [`ROWS_MAX`] rows. No name without a row may have more than `floor`.
    pub fn new(mut rows: Vec<Row<&[u8]>>, floor: Counts) -> Self {
        rows.sort_unstable_by_key(|row| row.name);
        Self::of_sorted(rows, floor)
    }

    pub(super) fn of_sorted(mut rows: Vec<Row<&[u8]>>, mut floor: Counts) -> Self {
        if rows.len() > ROWS_MAX {
            prune(&mut rows, &mut floor);
        }
        let owned = |row: &Row<&[u8]>| Row {
            name: row.name.into(),
            counts: row.counts,
            missed: row.missed,
        };
        Self { rows: rows.iter().map(owned).collect(), floor }
    }

    pub fn rows(&self) -> &[Row] {
        &self.rows
    }

    /// Returns the most load that a name without a row may have.
    pub fn floor(&self) -> Counts {
        self.floor
    }

    /// Returns the rows whose names begin with `prefix`.
    pub(super) fn rows_below(&self, prefix: &[u8]) -> &[Row] {
        let rest = &self.rows[self.rows.partition_point(|row| *row.name < *prefix)..];
        &rest[..rest.partition_point(|row| row.name.starts_with(prefix))]
    }

    pub(super) fn merged(&self, other: &Self) -> Self {
        let mut rows = Vec::with_capacity(self.rows.len() + other.rows.len());
        let mut ours = &self.rows[..];
        let mut theirs = &other.rows[..];
        while let ([our, our_rest @ ..], [their, their_rest @ ..]) = (ours, theirs) {
            let order = our.name.cmp(&their.name);
            rows.push(match order {
                Ordering::Less => our.missing_in(other),
                Ordering::Equal => our.plus(their),
                Ordering::Greater => their.missing_in(self),
            });
            if order.is_le() {
                ours = our_rest;
            }
            if order.is_ge() {
                theirs = their_rest;
            }
        }
        rows.extend(ours.iter().map(|row| row.missing_in(other)));
        rows.extend(theirs.iter().map(|row| row.missing_in(self)));

        let mut floor = self.floor;
        floor += other.floor;
        Self::of_sorted(rows, floor)
    }
}

/// Keeps the rows that are among the largest in some measure, and raises the floor to cover the others.
fn prune(rows: &mut Vec<Row<&[u8]>>, floor: &mut Counts) {
    let mut bounds = Vec::with_capacity(rows.len());
    let cuts = Counts(Measure::ALL.map(|measure| {
        bounds.clear();
        bounds.extend(rows.iter().map(|row| row.upper_bound(measure)));
        *bounds.select_nth_unstable(rows.len() - ERROR_DIVISOR).1
    }));
    rows.retain(|row| {
        let is_kept = Measure::ALL.iter().any(|&measure| row.upper_bound(measure) > cuts[measure]);
        if !is_kept {
            for measure in Measure::ALL {
                floor[measure] = floor[measure].max(row.upper_bound(measure));
            }
        }
        is_kept
    });
}
