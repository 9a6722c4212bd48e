//! The space that each key of a range takes, from the index alone.

use super::{Pin, ReadError, STEP_KEYS_MAX, View};
use crate::mvcc::index::{KeyRows, UnfinishedKey};
use crate::mvcc::{KeyRange, Revision};

/// The rows of one step. A write waits for a step several times on its way, and a scan has no pauses for the network
/// as a range has. So its steps are shorter.
const STEP_ROWS_MAX: usize = STEP_KEYS_MAX / 4;

/// Adds up the rows of each key, in steps.
///
/// The live rows are exactly those of the pinned revision. History that a running compaction removes counts only if
/// the read reaches it first.
pub struct UsageRead {
    keys: KeyRange,
    position: Option<UnfinishedKey>,
}

impl UsageRead {
    pub fn new(keys: KeyRange) -> Self {
        Self { keys, position: None }
    }

    /// Calls `visit` for the next keys, in order and under the read lock. Returns whether there are more steps.
    ///
    /// # Errors
    /// `Compacted` if `pin` has expired.
    pub fn step(
        &mut self,
        view: &View,
        pin: &Pin,
        visit: &mut dyn FnMut(&[u8], KeyRows),
    ) -> Result<bool, ReadError> {
        let at = Revision::end_of(pin.revision());
        let rows_max = view.bounds().read_keys(STEP_ROWS_MAX);
        let key_space = view.read_pinned(pin)?;
        let from = self.position.take();
        self.position = key_space.index().sum_rows(&self.keys, from, at, rows_max, visit);
        Ok(self.position.is_some())
    }
}
