//! Rows without their contents, with which a backup finds its length from the key index alone.

use bytes::Bytes;
use quorate_logic::mvcc::read::{ReadError, SizesRead};
use quorate_logic::mvcc::{Row, RowSize};

use super::RECORDS_PER_STEP;

/// Collects the sizes of all rows, sorts them by revision, and then returns rows of zeros with those sizes.
pub(super) struct BlankRows {
    read: SizesRead,
    is_collected: bool,
    /// After the collection, the newest row comes first.
    sizes: Vec<RowSize>,
    memory_bytes_max: usize,
    /// As long as the longest row.
    zeros: Bytes,
}

pub(super) enum Progress {
    More,
    Done,
    /// The sizes need more memory than they may take. No row was returned.
    TooMany,
}

impl BlankRows {
    pub(super) fn new(read: SizesRead, memory_bytes_max: usize) -> Self {
        Self { read, is_collected: false, sizes: Vec::new(), memory_bytes_max, zeros: Bytes::new() }
    }

    /// Appends the next rows to `out`, or none while it collects the sizes.
    pub(super) fn step(&mut self, out: &mut Vec<Row>) -> Result<Progress, ReadError> {
        if self.is_collected {
            self.read.renew_pin()?;
            let rest = self.sizes.len().saturating_sub(RECORDS_PER_STEP);
            for size in self.sizes.drain(rest..).rev() {
                out.push(Row { key: size.key(), stored: self.zeros.slice(..size.stored_bytes()) });
            }
            return Ok(if rest > 0 { Progress::More } else { Progress::Done });
        }
        let has_more = self.read.step(&mut self.sizes)?;
        if self.sizes.capacity() * size_of::<RowSize>() > self.memory_bytes_max {
            return Ok(Progress::TooMany);
        }
        if !has_more {
            self.is_collected = true;
            self.sizes.sort_unstable_by(|a, b| b.cmp(a));
            let longest = self.sizes.iter().map(|size| size.stored_bytes()).max();
            self.zeros = vec![0; longest.unwrap_or(0)].into();
        }
        Ok(Progress::More)
    }
}
