//! The true time, and wall clocks that jump.

use super::{MACHINES, START_MS};
use crate::tools::backup::archive::DELAY_MS_MAX;
use crate::tools::backup::archiver::Moment;

/// The true time, and the wall clock of each machine.
pub(super) struct Clocks {
    pub(super) now_ms: i64,
    pub(super) offsets_ms: [i64; MACHINES],
    /// The true time of each jump, its machine, and the new offset.
    pub(super) jumps: Vec<(i64, usize, i64)>,
}

impl Clocks {
    pub(super) fn moment(&self, machine: usize) -> Moment {
        Moment {
            monotonic_ms: self.now_ms - START_MS,
            time_ms: self.now_ms + self.offsets_ms[machine],
        }
    }

    /// Whether all clocks were right between two true times.
    pub(super) fn were_true(&self, from_ms: i64, to_ms: i64) -> bool {
        (0..MACHINES).all(|machine| {
            let last = self.jumps.iter().rfind(|jump| jump.1 == machine && jump.0 <= to_ms);
            last.is_none_or(|(at_ms, _, offset_ms)| *at_ms < from_ms && *offset_ms == 0)
        })
    }

    /// Whether a machine's clock was set between two true times.
    pub(super) fn has_jumped(&self, machine: usize, from_ms: i64, to_ms: i64) -> bool {
        self.jumps.iter().any(|jump| jump.1 == machine && (from_ms..=to_ms).contains(&jump.0))
    }

    /// Whether a machine's clock showed a time between two true times. Writers round a time up by 1 ms.
    ///
    /// An archiver keeps its span across a small jump ahead. The skipped times belong to the moment of that jump.
    pub(super) fn showed(&self, machine: usize, time_ms: i64, from_ms: i64, to_ms: i64) -> bool {
        let own = self.jumps.iter().filter(|jump| jump.1 == machine);
        let before = own.clone().rfind(|jump| jump.0 < from_ms).map_or(0, |jump| jump.2);
        let mut last = from_ms + before;
        let mut offset_ms = before;
        for &(at_ms, _, new_ms) in own.filter(|jump| (from_ms..=to_ms).contains(&jump.0)) {
            let is_small = (0..=DELAY_MS_MAX).contains(&(new_ms - offset_ms));
            let reached_ms = at_ms + if is_small { new_ms } else { offset_ms };
            if (last..=reached_ms + 1).contains(&time_ms) {
                return true;
            }
            last = at_ms + new_ms;
            offset_ms = new_ms;
        }
        (last..=to_ms + offset_ms + 1).contains(&time_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::super::SAVER;
    use super::*;

    /// A save has read its clock in the last millisecond before a jump.
    #[test]
    fn rounded_time_before_a_jump_was_shown() {
        let jumps = vec![(0, SAVER, 90_000), (500, SAVER, 0)];
        let clocks = Clocks { now_ms: 1000, offsets_ms: [0; MACHINES], jumps };
        assert!(clocks.showed(SAVER, 90_501, 400, 600));
        assert!(!clocks.showed(SAVER, 90_502, 400, 600));
    }

    #[test]
    fn only_a_small_jump_shows_skipped_times() {
        for (size_ms, is_shown) in [(2000, true), (90_000, false)] {
            let jumps = vec![(500, 0, size_ms)];
            let clocks = Clocks { now_ms: 1000, offsets_ms: [size_ms, 0, 0], jumps };
            assert_eq!(clocks.showed(0, 1500, 400, 600), is_shown);
            assert!(!clocks.showed(0, 1500, 501, 600));
        }
    }
}
