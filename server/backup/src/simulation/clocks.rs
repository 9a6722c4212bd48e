//! The true time, and wall clocks that jump.

use super::{MACHINES, START_MS};
use crate::archive::DELAY_MS_MAX;
use crate::archiver::Moment;

/// The true time, and the wall clock of each machine.
pub(super) struct Clocks {
    pub(super) now_ms: i64,
    pub(super) offsets_ms: [i64; MACHINES],
    /// The true time of each jump, its machine, and the new offset.
    pub(super) jumps: Vec<(i64, usize, i64)>,
    /// The true times at which the archiver of each machine has run. Only then can it notice a jump.
    pub(super) turns_ms: [Vec<i64>; MACHINES],
}

impl Clocks {
    pub(super) fn new(now_ms: i64) -> Self {
        Self { now_ms, offsets_ms: [0; MACHINES], jumps: Vec::new(), turns_ms: Default::default() }
    }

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

    /// Whether a true time lies in a pause of an archiver, during which its clock jumped away from the truth and back.
    ///
    /// The archiver cannot notice such jumps, so it confirms the times of that pause, which its clock never showed.
    pub(super) fn hides_jumps(&self, machine: usize, time_ms: i64) -> bool {
        let turns_ms = &self.turns_ms[machine];
        let before_ms = turns_ms.iter().rfind(|&&turn_ms| turn_ms < time_ms);
        let after_ms = turns_ms.iter().find(|&&turn_ms| turn_ms >= time_ms);
        let (Some(&before_ms), Some(&after_ms)) = (before_ms, after_ms) else { return false };
        let is_true = |at_ms| self.offset_before(machine, at_ms) == 0;
        is_true(before_ms) && is_true(after_ms) && !is_true(time_ms)
    }

    /// Returns the offset of a machine's clock just before a true time.
    fn offset_before(&self, machine: usize, at_ms: i64) -> i64 {
        self.jumps.iter().rfind(|jump| jump.1 == machine && jump.0 < at_ms).map_or(0, |jump| jump.2)
    }

    /// Whether a machine's clock showed a time between two true times. Writers round a time up by 1 ms.
    ///
    /// An archiver keeps its span across a small jump ahead. The skipped times belong to the moment of that jump.
    pub(super) fn showed(&self, machine: usize, time_ms: i64, from_ms: i64, to_ms: i64) -> bool {
        let own = self.jumps.iter().filter(|jump| jump.1 == machine);
        let before = self.offset_before(machine, from_ms);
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
        let clocks = Clocks { jumps, ..Clocks::new(1000) };
        assert!(clocks.showed(SAVER, 90_501, 400, 600));
        assert!(!clocks.showed(SAVER, 90_502, 400, 600));
    }

    #[test]
    fn jumps_are_hidden_only_if_the_archiver_never_ran_between_them() {
        for (turns_ms, is_hidden) in [(vec![100, 900], true), (vec![100, 400, 900], false)] {
            let jumps = vec![(200, 0, 90_000), (800, 0, 0)];
            let mut clocks = Clocks { jumps, ..Clocks::new(1000) };
            clocks.turns_ms[0] = turns_ms;
            assert_eq!([clocks.hides_jumps(0, 300), clocks.hides_jumps(0, 500)], [is_hidden; 2]);
        }
    }

    #[test]
    fn only_a_small_jump_shows_skipped_times() {
        for (size_ms, is_shown) in [(2000, true), (90_000, false)] {
            let jumps = vec![(500, 0, size_ms)];
            let clocks = Clocks { offsets_ms: [size_ms, 0, 0], jumps, ..Clocks::new(1000) };
            assert_eq!(clocks.showed(0, 1500, 400, 600), is_shown);
            assert!(!clocks.showed(0, 1500, 501, 600));
        }
    }
}
