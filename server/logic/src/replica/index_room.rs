//! The rule by which a member keeps its key index within its memory limit. [`Footprint`] says what the index needs.
//!
//! ```text
//! share of the capacity   90 %                              95 %                  100 %
//! ------------------------|---------------------------------|---------------------|
//! live data               no new keys or leases
//! with the history        the leader compacts, if it may    no new keys either    no updates
//! ```
//!
//! A write that does not fit waits if a compaction will make room, and is refused otherwise. No alarm is raised, so a
//! refusal ends as soon as its cause does. Members have different limits, so no result of an entry may depend on this
//! rule: a write is judged before it is proposed.
//!
//! History may always take a tenth of the capacity. An upgrade or a lowered limit can leave a member with more live data
//! than its capacity. Such a member holds that data today, so it keeps serving updates.

use crate::mvcc::{CutGoal, Footprint};

/// The leader compacts from this share of the capacity on, in percent. Below it, every write fits.
const COMPACT_PERCENT: u64 = 90;
/// Live data may take this share. The rest is for the history of updates.
const LIVE_PERCENT_MAX: u64 = 90;
/// New keys need the whole index to stay below this share, so that updates go on for longer than they do.
const NEW_KEYS_PERCENT: u64 = 95;
/// Less history than this share is not worth a compaction.
const HISTORY_PERCENT_MIN: u64 = NEW_KEYS_PERCENT - LIVE_PERCENT_MAX;
/// A compaction passes a mass deletion only to keep the index below this share, or if writes wait.
const SPARING_PERCENT_MAX: u64 = NEW_KEYS_PERCENT - 1;
/// A revision is a mass deletion if the last values of its keys count for this share.
const MASS_DELETION_PERCENT: u64 = 1;
/// The writes that are in flight when the index fills exceed its capacity by less than this share.
const OVERRUN_PERCENT: u64 = 10;
/// One compaction aims at no more than this share. It needs memory for each row, which a member above its capacity lacks.
const GOAL_PERCENT_MAX: u64 = 25;

/// The buffers and caches of a member with the default settings. They shrink with a small memory limit.
const BUFFERS_BYTES: u64 = 90 << 20;
/// The part of [`BUFFERS_BYTES`] that `--quorate-window-bytes` and `--quorate-cache-bytes` set.
const DEFAULT_CACHES_BYTES: u64 = 24 << 20;

/// The memory that a member's keys and leases may need, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct IndexCapacity(pub u64);

/// The capacities by which a member acts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capacities {
    /// Neither this member nor a quorum of the voters has less. So a member with a large limit admits no writes that would
    /// kill a majority with a small one.
    pub for_writes: IndexCapacity,
    /// The smallest capacity of a voter, unless it is less than half of what a majority has at most. So a somewhat smaller
    /// member gets its compactions, but one member with a mistyped limit cannot erase the history of all.
    pub for_compactions: IndexCapacity,
}

impl IndexCapacity {
    /// The capacity of a member that has reported none, such as one of release 0.8.
    pub const UNKNOWN: Self = Self(u64::MAX);

    /// Returns the capacity of a member with a memory limit, whose two caches take `caches_bytes` together.
    ///
    /// Clients get an eighth of the limit. Most of the time they also have the part of the footprint that is only reserved.
    pub fn within(limit_bytes: u64, caches_bytes: u64) -> Self {
        let eighth_bytes = limit_bytes / 8;
        let buffers_bytes = BUFFERS_BYTES.min(3 * eighth_bytes);
        let larger_caches_bytes = caches_bytes.saturating_sub(DEFAULT_CACHES_BYTES);
        let left_bytes = (7 * eighth_bytes - buffers_bytes).saturating_sub(larger_caches_bytes);
        // A small store never fills an oversized cache, and must not be refused for it.
        Self(left_bytes.max(2 * eighth_bytes))
    }

    /// Returns the bytes that writes of any kind may add without a closer look.
    pub fn free_bytes(self, index: Footprint) -> u64 {
        self.share(COMPACT_PERCENT).saturating_sub(index.bytes)
    }

    /// Returns whether the index takes a `write`, while other writes that may add `flying_bytes` are not applied yet.
    pub fn fits(self, index: Footprint, write: Footprint, flying_bytes: u64) -> bool {
        let after = index + write;
        if write.live_bytes > 0 {
            return after.live_bytes + flying_bytes <= self.share(LIVE_PERCENT_MAX)
                && after.bytes + flying_bytes <= self.share(NEW_KEYS_PERCENT);
        }
        write.bytes == 0 || after.history_bytes() + flying_bytes <= self.history_bytes_max(index)
    }

    /// Returns whether writes have taken the index far beyond this capacity, and have added `grown_bytes` on the way.
    pub(super) fn is_overrun(self, index: Footprint, grown_bytes: u64) -> bool {
        let excess_bytes = index.history_bytes().saturating_sub(self.history_bytes_max(index));
        excess_bytes.min(grown_bytes) > self.share(OVERRUN_PERCENT)
    }

    /// Returns whether the index would take a `write` if it had no history.
    pub fn fits_after_compaction(self, index: Footprint, write: Footprint) -> bool {
        self.fits(Footprint { bytes: index.live_bytes, ..index }, write, 0)
    }

    /// Returns whether the index is nearly full, and has enough history for a compaction.
    pub fn needs_compaction(self, index: Footprint) -> bool {
        self.free_bytes(index) == 0 && index.history_bytes() >= self.share(HISTORY_PERCENT_MIN)
    }

    /// Returns what a compaction should free: half of the history, if that is not too much at once.
    pub(super) fn goal(self, index: Footprint, is_awaited: bool) -> CutGoal {
        let wanted_bytes = (index.history_bytes() / 2).min(self.share(GOAL_PERCENT_MAX));
        let excess_bytes = index.bytes.saturating_sub(self.share(SPARING_PERCENT_MAX));
        let needed_bytes = excess_bytes.max(is_awaited.into()).min(wanted_bytes);
        CutGoal {
            wanted_bytes,
            needed_bytes,
            urgent_bytes: needed_bytes,
            mass_deletion_bytes: self.share(MASS_DELETION_PERCENT),
        }
    }

    fn history_bytes_max(self, index: Footprint) -> u64 {
        self.0.saturating_sub(index.live_bytes).max(self.share(100 - LIVE_PERCENT_MAX))
    }

    fn share(self, percent: u64) -> u64 {
        self.0 / 100 * percent
    }
}

impl Capacities {
    /// `voters` has the capacity of each voter, including this member's if it votes.
    pub fn new(own: IndexCapacity, mut voters: Vec<IndexCapacity>) -> Self {
        voters.sort_unstable();
        let quorum = voters.len() / 2 + 1;
        let at = |position: usize| voters.get(position).copied().unwrap_or(IndexCapacity::UNKNOWN);
        let majority = at(quorum - 1);
        let plausible = voters.iter().copied().find(|voter| voter.0 >= majority.0 / 2);
        Self {
            for_writes: own.min(at(voters.len().saturating_sub(quorum))),
            for_compactions: plausible.unwrap_or(majority),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;
    const CAPACITY: IndexCapacity = IndexCapacity(100 * MB);
    const NEW_KEY: Footprint = Footprint { bytes: 300, live_bytes: 100 };
    const UPDATE: Footprint = Footprint { bytes: 200, live_bytes: 0 };

    fn index(live_mb: u64, history_mb: u64) -> Footprint {
        Footprint { bytes: (live_mb + history_mb) * MB, live_bytes: live_mb * MB }
    }

    #[test]
    fn new_keys_stop_before_updates_and_deletions_never() {
        for (live_mb, history_mb, expected) in [
            (89, 5, [true, true]),
            (90, 0, [false, true]),
            (90, 10, [false, false]),
            // History alone fills the index.
            (0, 94, [true, true]),
            (0, 95, [false, true]),
            (0, 100, [false, false]),
            // The member ran with these keys before it had this capacity.
            (200, 9, [false, true]),
            (200, 10, [false, false]),
        ] {
            let fits = |write| CAPACITY.fits(index(live_mb, history_mb), write, 0);
            assert_eq!([NEW_KEY, UPDATE].map(fits), expected, "{live_mb} + {history_mb}");
            assert!(fits(Footprint::default()));
        }
    }

    #[test]
    fn history_that_stops_a_write_is_always_worth_a_compaction() {
        for (live_mb, history_mb) in (0..120).flat_map(|live| (0..120).map(move |it| (live, it))) {
            let index = index(live_mb, history_mb);
            for write in [NEW_KEY, UPDATE] {
                let is_stopped_by_history =
                    !CAPACITY.fits(index, write, 0) && CAPACITY.fits_after_compaction(index, write);
                assert!(!is_stopped_by_history || CAPACITY.needs_compaction(index), "{index:?}");
                assert!(CAPACITY.free_bytes(index) < write.bytes || CAPACITY.fits(index, write, 0));
            }
        }
    }

    #[test]
    fn index_above_its_capacity_is_overrun_only_if_it_grows() {
        let is_overrun =
            |history_mb, grown_mb| CAPACITY.is_overrun(index(90, history_mb), grown_mb * MB);
        assert_eq!(
            [is_overrun(40, 0), is_overrun(40, 11), is_overrun(20, 20)],
            [false, true, false]
        );
    }

    #[test]
    fn minority_with_a_small_limit_neither_stops_the_others_nor_erases_history() {
        const UNKNOWN: u64 = u64::MAX;
        for (own, voters, expected) in [
            (1, &[1][..], (1, 1)),
            (1, &[1, 8, 8], (1, 8)),
            (8, &[1, 8, 8], (8, 8)),
            (8, &[1, 8, 1], (1, 1)),
            (8, &[7, 8, 8], (8, 7)),
            // Both members are needed for a quorum, but neither is a majority.
            (8, &[1, 8], (1, 8)),
            (1, &[1, UNKNOWN, UNKNOWN], (1, UNKNOWN)),
            (1, &[1, 1, UNKNOWN], (1, 1)),
            // A learner.
            (8, &[2, 2, 2], (2, 2)),
            (8, &[], (8, UNKNOWN)),
        ] {
            let all = voters.iter().copied().map(IndexCapacity).collect();
            let Capacities { for_writes, for_compactions } =
                Capacities::new(IndexCapacity(own), all);
            assert_eq!((for_writes.0, for_compactions.0), expected, "{own} of {voters:?}");
        }
    }

    #[test]
    fn capacity_leaves_memory_for_buffers_and_clients() {
        let mib =
            |limit: u64, caches: u64| IndexCapacity::within(limit << 20, caches << 20).0 >> 20;
        assert_eq!([64, 256, 1024].map(|limit| mib(limit, 24)), [32, 134, 806]);
        assert_eq!([224, 4096].map(|caches| mib(1024, caches)), [606, 256]);
    }
}
