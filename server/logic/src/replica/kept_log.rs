//! Decides how much WAL and history a leader keeps for members that lag.
//!
//! A state transfer helps only if the leader still has the entries that were written during that transfer. If the link
//! carries twice the bytes that clients write, those entries take half the size of the state. So beyond `--max-wals`,
//! the leader keeps:
//!
//! - for the receiver of a state, entries up to the size of the whole state;
//! - for any other member, such as one that restarts, entries up to a quarter of that size. Beyond that, a transfer is not
//!   much slower than those entries.
//!
//! A member that lags by more gets a new state. So does every lagging member once the leader's disk gets tight, because
//! a slow or absent member must never cost the leadership or raise the NOSPACE alarm.
//!
//! A transfer also delays the leader's compactions, so the store grows with each write. [`Hold`] ends the transfer before
//! that growth fills the quota or the disk.
//!
//! None of this matters for safety. The result never exceeds the flushed index, so a restart finds its entries, and a
//! leader that lacks an entry for a peer sends the state instead.

use std::collections::VecDeque;

/// A receiver gets at least this many bytes, because a start takes time even with a small state.
const RECEIVER_BYTES_MIN: u64 = 256 << 20;
/// Any other member gets the size of the state divided by this.
const OTHER_MEMBER_DIVISOR: u64 = 4;
/// The bytes of entries between two marks. A state of 30 GB has about 450 marks.
const MARK_BYTES: u64 = 16 << 20;

/// On a tight disk, the store may grow by this much behind a transfer. Its pages then take half of the smallest reserve.
const TIGHT_GROWTH_BYTES_MAX: u64 = 32 << 20;

/// The limits of the space that a lagging member may take.
#[derive(Clone, Copy, Debug, Default)]
pub struct SpaceLeft {
    /// A disk has less than twice its reserve free.
    pub is_disk_tight: bool,
    pub quota_bytes: Option<u64>,
}

/// A period in which a state transfer delays a compaction.
pub(super) struct Hold {
    /// The size of the store when that period began.
    began_bytes: u64,
    /// The size of the store when the disk last had room, or when that period began.
    roomy_bytes: u64,
}

impl Hold {
    pub(super) fn new(store_bytes: u64) -> Self {
        Self { began_bytes: store_bytes, roomy_bytes: store_bytes }
    }

    /// Takes the present size of the store, and returns whether the transfer must end.
    ///
    /// Only growth counts. So a member can still join a cluster that is nearly full but quiet, and no transfer ends while
    /// the leader needs its receiver to commit anything.
    pub(super) fn is_harmful(&mut self, store_bytes: u64, space: SpaceLeft) -> bool {
        if !space.is_disk_tight {
            self.roomy_bytes = store_bytes;
        }
        let fills_disk = store_bytes.saturating_sub(self.roomy_bytes) > TIGHT_GROWTH_BYTES_MAX;
        // The last eighth is for the writes until the compaction has freed space.
        let fills_quota = space.quota_bytes.is_some_and(|quota_bytes| {
            let headroom_bytes = quota_bytes.saturating_sub(self.began_bytes);
            store_bytes.saturating_sub(self.began_bytes) > headroom_bytes / 8 * 7
        });
        fills_disk || fills_quota
    }
}

/// A position in the log.
#[derive(Clone, Copy, Default)]
pub(super) struct Mark {
    pub(super) index: u64,
    /// The bytes of the entries up to `index` that this process has applied.
    pub(super) bytes: u64,
}

#[derive(Default)]
pub(super) struct KeptLog {
    /// The recent positions, oldest first. A member that has the first of them is worth its entries.
    marks: VecDeque<Mark>,
    last_mark_bytes: u64,
    applied_bytes: u64,
    pub(super) is_disk_tight: bool,
}

impl KeptLog {
    /// Takes the last applied entry, and the logical size of the state.
    pub(super) fn advance(&mut self, applied: Mark, state_bytes: u64) {
        self.applied_bytes = applied.bytes;
        if applied.bytes - self.last_mark_bytes >= MARK_BYTES {
            self.marks.push_back(applied);
            self.last_mark_bytes = applied.bytes;
        }
        // Once the WAL is released, the members behind these marks need a state, also if the disk has room again.
        let kept_bytes = if self.is_disk_tight { 0 } else { state_bytes / OTHER_MEMBER_DIVISOR };
        while self.marks.pop_front_if(|mark| applied.bytes - mark.bytes > kept_bytes).is_some() {}
    }

    /// Returns whether the leader keeps the entries after `has`, the last one of a member that was sent a state of
    /// `state_bytes`. The present size would be no limit, because it grows with the lag while the transfer delays compactions.
    pub(super) fn serves_receiver(&self, has: Mark, state_bytes: u64) -> bool {
        let lag_bytes = self.applied_bytes.saturating_sub(has.bytes);
        !self.is_disk_tight && lag_bytes <= state_bytes.max(RECEIVER_BYTES_MIN)
    }

    /// Returns whether the leader keeps the entries after `matched_index` for any other member.
    pub(super) fn serves_member(&self, matched_index: u64) -> bool {
        !self.is_disk_tight && self.marks.front().is_some_and(|mark| mark.index <= matched_index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Each entry has one MiB.
    fn at(index: u64) -> Mark {
        Mark { index, bytes: index * MIB }
    }

    fn after(entries: u64, state_mib: u64) -> KeptLog {
        let mut kept = KeptLog::default();
        (1..=entries).for_each(|index| kept.advance(at(index), state_mib * MIB));
        kept
    }

    #[test]
    fn receiver_may_lag_by_the_size_of_the_state() {
        let large = after(12_000, 10_000);
        assert!(
            large.serves_receiver(at(2000), 10_000 * MIB)
                && !large.serves_receiver(at(1999), 10_000 * MIB)
        );
        let small = after(1000, 10);
        assert!(
            small.serves_receiver(at(744), 10 * MIB) && !small.serves_receiver(at(743), 10 * MIB)
        );
    }

    #[test]
    fn absent_member_may_lag_by_a_quarter_of_the_state() {
        let kept = after(12_000, 10_000);
        assert!(kept.serves_member(9520) && !kept.serves_member(9499));
        assert!(!kept.serves_member(0), "a new leader knows nothing of an absent member");
        assert!(kept.marks.len() < 200);
    }

    #[test]
    fn tight_disk_keeps_nothing_until_it_has_room_again() {
        let mut kept = after(12_000, 10_000);
        kept.is_disk_tight = true;
        assert!(!kept.serves_receiver(at(12_000), 10_000 * MIB) && !kept.serves_member(12_000));
        kept.advance(at(12_001), 10_000 * MIB);

        kept.is_disk_tight = false;
        (12_002..12_100).for_each(|index| kept.advance(at(index), 10_000 * MIB));
        assert!(kept.serves_receiver(at(12_050), 10_000 * MIB) && kept.serves_member(12_050));
        assert!(!kept.serves_member(11_000), "its entries were released");
    }

    #[test]
    fn transfer_ends_before_it_fills_the_quota_or_the_disk() {
        let roomy = SpaceLeft { is_disk_tight: false, quota_bytes: Some(1800 * MIB) };
        let tight = SpaceLeft { is_disk_tight: true, ..roomy };
        let mut hold = Hold::new(1000 * MIB);
        assert!(!hold.is_harmful(1700 * MIB, roomy) && hold.is_harmful(1701 * MIB, roomy));

        let mut hold = Hold::new(1000 * MIB);
        assert!(!hold.is_harmful(1500 * MIB, roomy) && !hold.is_harmful(1532 * MIB, tight));
        assert!(hold.is_harmful(1533 * MIB, tight));
        assert!(!Hold::new(1799 * MIB).is_harmful(1799 * MIB, tight), "nothing is written");
    }
}
