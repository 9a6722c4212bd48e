//! Finds the prefixes and clients that load a member, in bounded memory.
//!
//! # The model
//!
//! Each request adds [`Counts`] to the [`Name`] of its key, and to the name of its client. Both kinds of names have
//! *levels*, and each level is counted on its own:
//!
//! ```text
//! level   prefixes                              clients
//! 0       /registry/                            user
//! 1       /registry/example.com/                user, host
//! 2       /registry/example.com/widgets/        user, host, port
//! 3       /registry/example.com/widgets/shop/
//! ```
//!
//! So a flood over a million namespaces blurs only level 3, and a client with ever new ports only level 2.
//!
//! # The guarantee
//!
//! Take any window, any set of members and any [`Measure`]. A name with more than a fortieth of the total has a row. The
//! row's count is never too high, and too low by at most a fortieth of the total. The row knows whether its count is exact.
//! `summary` has the proof, which needs no hash, no chance and no order of the requests.
//!
//! # The files, in reading order
//!
//! ```text
//! name       names and their levels
//! recorder   appends counts to the batch of a thread, and keeps the last minutes in slots
//! tree       sorts a batch into one summary for each level
//! summary    the largest names of one level; merges over batches, slots and members
//! ranking    chooses the rows that a person should see
//! ```
//!
//! # Limits
//!
//! `/` ends a level, and so does `:` before the first `/`. A key counts with its first 8 levels and 128 bytes, and a user name
//! with its first 64 bytes. Totals are exact, and so is each level with at most 273 active names. The summaries of a member
//! cannot exceed about 30 MB.

mod name;
mod ranking;
mod recorder;
mod summary;
#[cfg(test)]
mod tests;
mod tree;

use std::ops::{AddAssign, Index, IndexMut};

pub use name::{ClientName, Dimension, LEVELS_MAX, Name};
pub use ranking::rank;
pub use recorder::WINDOW_SECONDS_MAX;
pub(crate) use recorder::{LONG_SLOT_SECONDS, Recorder};
pub use summary::{Row, Summary};
pub use tree::{Batch, Tree};

/// A kind of load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Measure {
    Requests,
    ReadBytes,
    WrittenBytes,
    /// The watchers that exist now. All other measures are sums over a window.
    Watchers,
    Events,
    Errors,
    SlowRequests,
}

impl Measure {
    pub const ALL: [Self; 7] = [
        Self::Requests,
        Self::ReadBytes,
        Self::WrittenBytes,
        Self::Watchers,
        Self::Events,
        Self::Errors,
        Self::SlowRequests,
    ];
}

/// One number for each [`Measure`], in the order of [`Measure::ALL`]. Sums saturate, because `ctl` adds numbers from the network.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts(pub [u64; Measure::ALL.len()]);

impl Counts {
    pub fn of(measure: Measure, count: u64) -> Self {
        Self::default().with(measure, count)
    }

    pub fn with(mut self, measure: Measure, count: u64) -> Self {
        self[measure] = count;
        self
    }

    pub fn is_zero(&self) -> bool {
        *self == Self::default()
    }
}

impl Index<Measure> for Counts {
    type Output = u64;

    fn index(&self, measure: Measure) -> &u64 {
        &self.0[measure as usize]
    }
}

impl IndexMut<Measure> for Counts {
    fn index_mut(&mut self, measure: Measure) -> &mut u64 {
        &mut self.0[measure as usize]
    }
}

impl AddAssign for Counts {
    fn add_assign(&mut self, other: Self) {
        for (count, more) in self.0.iter_mut().zip(other.0) {
            *count = count.saturating_add(more);
        }
    }
}
