//! The thresholds of early compaction, and the rule by which a write goes on, waits or is refused.
//!
//! The promise: while live data is below 85 % of the quota, no write fails for lack of space.
//!
//! ```text
//! share of the quota    90 %                      95 %                    100 %
//! ----------------------|-------------------------|-----------------------|
//!                       the leader compacts       large writes wait       small writes wait
//!                       half of the history       for that compaction     too
//! ```
//!
//! A compaction is worth its cost only if history is at least 5 % of the quota. That holds for each store that is at 90 %
//! with less than 85 % of live data, and for each store that is full with less than 95 %.
//!
//! These shares leave out tombstones. While a state transfer delays the compaction, writes wait only from 150 % on.
//!
//! # The reserve for small writes
//!
//! The last 5 % are kept for small writes, such as the Lease objects of Kubernetes. The size of the store alone cannot
//! keep them: while a backup delays the compaction on one member, the other members have compacted and accept large
//! writes again, which that member must apply too. So each member counts the small writes that it applies beyond 95 %, and
//! admits small writes until they have used up the reserve, whatever the size of its store.

/// The store is compacted from this share of the quota on, in percent.
const COMPACT_PERCENT: u64 = 90;
/// The leader disarms the NOSPACE alarm of a member below this share.
const DISARM_PERCENT: u64 = 90;
/// Large writes wait for a compaction from this share on.
const LARGE_WRITES_PERCENT: u64 = 95;
/// If only small writes follow a mass deletion, its values stay up to this share. The rest lasts while the compaction runs.
const SPARING_PERCENT_MAX: u64 = 99;
/// Writes wait for a state transfer from this share on, and the leader then ends that transfer.
const TRANSFER_PERCENT: u64 = 150;
/// A revision that deletes values of this share is a mass deletion.
const MASS_DELETION_PERCENT: u64 = 5;
/// A store that is nearly full with its tombstones is compacted once keys of this share have come and gone.
const CHURN_PERCENT: u64 = 1;
/// Less history than this share is not worth a compaction.
const HISTORY_PERCENT_MIN: u64 = 5;
/// Below this share of live data, no write is refused unless it is larger than the quota itself.
const PROMISED_PERCENT: u64 = 85;
/// From this share of live data on, the quota behaves as without early compaction.
const LIVE_PERCENT_MAX: u64 = 95;
/// A store is far above its quota beyond this share and [`EXCESS_BYTES`].
const FAR_ABOVE_PERCENT: u64 = 150;
/// The writes that are in flight when a store fills exceed the quota by less than this.
const EXCESS_BYTES: u64 = 32 << 20;
/// A write that adds at most so many bytes is small.
const SMALL_WRITE_BYTES: u64 = 4 << 10;

/// The sizes by which a member keeps history from filling its store. Public for the simulator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpaceLimits {
    pub quota_bytes: u64,
    /// The largest write that a member accepts.
    pub request_bytes_max: u64,
    pub small_write_bytes: u64,
    /// The bytes by which writes in flight may exceed the quota.
    pub excess_bytes: u64,
}

/// The bytes of a store, with its leases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fill {
    pub used_bytes: u64,
    /// The part of `used_bytes` that no compaction can free.
    pub live_bytes: u64,
}

/// The prospect of an early compaction, for a write that does not fit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relief {
    /// No compaction is due yet, or it would only take a mass deletion. One will follow when writes have added to the store.
    Later,
    /// A compaction is due or running.
    Coming,
    /// Live data fills the store, the store is far above its quota, or the leader does not compact early.
    Never,
}

/// The state of a member's store, as far as writes depend on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Room {
    pub limits: SpaceLimits,
    pub fill: Fill,
    pub relief: Relief,
    /// A compaction is scheduled that has not yet removed all its rows from the index.
    pub is_compacting: bool,
    /// A state transfer delays that compaction, for which it has no time limit.
    pub awaits_transfer: bool,
    /// A state transfer delays a compaction on this member or on its leader, and the disks have room. The transfer may
    /// take minutes, and ending it at once would let no member join a busy cluster. So writes go on beyond the quota.
    pub may_exceed_quota: bool,
    /// Small writes have not used up their reserve.
    pub has_reserve: bool,
    /// The NOSPACE alarm is raised.
    pub has_alarm: bool,
    /// The CORRUPT alarm is raised, under which apply refuses writes and compactions alike.
    pub is_corrupt: bool,
}

/// The fate of a write that adds to the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ruling {
    Admit,
    Wait,
    Refuse,
}

impl SpaceLimits {
    pub fn new(quota_bytes: u64, request_bytes_max: u64) -> Self {
        Self {
            quota_bytes,
            request_bytes_max,
            small_write_bytes: SMALL_WRITE_BYTES,
            excess_bytes: EXCESS_BYTES,
        }
    }

    /// Returns the size below which the leader disarms NOSPACE, with or without early compaction.
    pub fn disarm_below_bytes(quota_bytes: u64) -> u64 {
        quota_bytes / 100 * DISARM_PERCENT
    }

    /// Returns the size from which the leader compacts. Below it, no write waits for a compaction.
    pub fn compact_bytes(&self) -> u64 {
        // This rounds as the size below which the leader disarms NOSPACE. A store between the two would stay stopped.
        self.quota_bytes / 100 * COMPACT_PERCENT
    }

    pub(super) fn large_writes_bytes(&self) -> u64 {
        self.share(LARGE_WRITES_PERCENT)
    }

    /// Returns the size from which large writes wait, and small ones use their reserve.
    pub(super) fn wait_bytes(&self, may_exceed_quota: bool) -> u64 {
        if may_exceed_quota { self.share(TRANSFER_PERCENT) } else { self.large_writes_bytes() }
    }

    pub(super) fn reserve_bytes(&self) -> u64 {
        self.quota_bytes - self.large_writes_bytes()
    }

    pub fn is_small(&self, write_bytes: u64) -> bool {
        write_bytes <= self.small_write_bytes
    }

    /// Returns whether writes under this quota cannot have produced so many bytes of puts.
    pub(super) fn is_far_above(&self, put_bytes: u64) -> bool {
        put_bytes > self.share(FAR_ABOVE_PERCENT).saturating_add(self.excess_bytes)
    }

    pub(super) fn is_full_of_live_data(&self, fill: Fill) -> bool {
        fill.live_bytes >= self.share(LIVE_PERCENT_MAX)
    }

    /// Returns whether the store is nearly full, and has enough history for a compaction.
    pub(super) fn needs_compaction(&self, fill: Fill) -> bool {
        let has_history = fill.history_bytes() >= self.share(HISTORY_PERCENT_MIN).max(1);
        fill.used_bytes >= self.compact_bytes() && has_history
    }

    /// Returns whether a store is nearly full with its tombstones, and enough keys have come and gone since.
    pub(super) fn is_churning(&self, fill: Fill, churn_bytes: u64) -> bool {
        self.needs_compaction(fill) && churn_bytes >= self.share(CHURN_PERCENT).max(1)
    }

    /// Returns the bytes of deleted values from which a revision is a mass deletion.
    pub(super) fn mass_deletion_bytes(&self) -> u64 {
        self.share(MASS_DELETION_PERCENT).max(1)
    }

    /// Returns the size from which writes need the space of a mass deletion.
    pub(super) fn sparing_bytes_max(&self, has_large_writes: bool) -> u64 {
        if has_large_writes { self.large_writes_bytes() } else { self.share(SPARING_PERCENT_MAX) }
    }

    /// Returns the bytes that a compaction should free: half of the history.
    ///
    /// If the store would need another compaction right afterwards, this one takes the next half too. Each compaction
    /// waits until the one before it has deleted its rows from the disk, and a stopped cluster should not wait for that.
    pub(super) fn goal_bytes(&self, fill: Fill) -> u64 {
        let halved = |fill: Fill| Fill {
            used_bytes: fill.live_bytes + fill.history_bytes() / 2,
            live_bytes: fill.live_bytes,
        };
        let mut remaining = halved(fill);
        while self.needs_compaction(remaining) {
            remaining = halved(remaining);
        }
        fill.used_bytes - remaining.used_bytes
    }

    fn share(&self, percent: u64) -> u64 {
        let bytes = u128::from(self.quota_bytes) * u128::from(percent) / 100;
        u64::try_from(bytes).unwrap_or(u64::MAX)
    }
}

impl Fill {
    pub fn history_bytes(self) -> u64 {
        self.used_bytes - self.live_bytes
    }
}

impl Room {
    /// Judges a write that may add `write_bytes`, while this member has `flying_bytes` of other large writes in Raft.
    pub fn judge(&self, write_bytes: u64, flying_bytes: u64) -> Ruling {
        let limits = &self.limits;
        let fits = self.fill.used_bytes + write_bytes <= limits.quota_bytes;
        if self.is_corrupt {
            // Apply gives the right error.
            return Ruling::Admit;
        }
        // A write that replaces a value adds less to the live data than its size, but only apply knows that.
        let is_promised = self.fill.live_bytes < limits.share(PROMISED_PERCENT);
        let beside_bytes = if is_promised { 0 } else { self.fill.live_bytes };
        let fits_live_data = beside_bytes + write_bytes <= limits.quota_bytes;
        // Apply refuses every such write under the alarm, so waiting would only delay the error.
        if self.has_alarm || !fits_live_data {
            return if fits { Ruling::Admit } else { Ruling::Refuse };
        }

        let is_small = limits.is_small(write_bytes);
        let landed_bytes = self.fill.used_bytes + flying_bytes + write_bytes;
        let is_below_wait =
            self.fill.used_bytes + flying_bytes < limits.wait_bytes(self.may_exceed_quota);
        let frees_soon = self.is_compacting && !self.awaits_transfer;
        let may_go = match self.relief {
            Relief::Never if !fits && !frees_soon => return Ruling::Refuse,
            Relief::Never => fits,
            Relief::Coming if self.may_exceed_quota && is_below_wait => true,
            Relief::Coming if is_small => fits || self.has_reserve,
            Relief::Coming => landed_bytes <= limits.large_writes_bytes(),
            // No compaction comes before the store has grown, so even a write that is larger than the free space must go.
            Relief::Later => is_small || flying_bytes == 0 || landed_bytes <= limits.quota_bytes,
        };
        if may_go { Ruling::Admit } else { Ruling::Wait }
    }

    /// Returns whether the largest write would have to wait.
    pub(super) fn holds_large_writes(&self) -> bool {
        // Beyond the quota, the size of a write does not matter.
        let write_bytes = if self.may_exceed_quota { 1 } else { self.limits.request_bytes_max };
        let is_near =
            self.fill.used_bytes + write_bytes > self.limits.wait_bytes(self.may_exceed_quota);
        self.relief == Relief::Coming && is_near
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;

    /// A store with a quota of 100 MB.
    fn room(used_mb: u64, live_mb: u64, relief: Relief) -> Room {
        Room {
            limits: SpaceLimits::new(100 * MB, 2 * MB),
            fill: Fill { used_bytes: used_mb * MB, live_bytes: live_mb * MB },
            relief,
            is_compacting: false,
            awaits_transfer: false,
            may_exceed_quota: false,
            is_corrupt: false,
            has_reserve: true,
            has_alarm: false,
        }
    }

    #[test]
    fn large_writes_wait_before_small_ones() {
        let rulings = |room: Room| [4096, 4097].map(|bytes| room.judge(bytes, 0));
        assert_eq!(rulings(room(94, 1, Relief::Coming)), [Ruling::Admit, Ruling::Admit]);
        assert_eq!(rulings(room(95, 1, Relief::Coming)), [Ruling::Admit, Ruling::Wait]);
        assert_eq!(rulings(room(140, 1, Relief::Coming)), [Ruling::Admit, Ruling::Wait]);
        let spent = Room { has_reserve: false, ..room(100, 1, Relief::Coming) };
        assert_eq!(rulings(spent), [Ruling::Wait, Ruling::Wait]);
        assert_eq!(room(92, 1, Relief::Coming).judge(2 * MB, 2 * MB), Ruling::Wait);
    }

    #[test]
    fn write_beyond_the_free_space_goes_alone_if_no_compaction_is_due() {
        assert_eq!(room(89, 10, Relief::Later).judge(20 * MB, 0), Ruling::Admit);
        assert_eq!(room(89, 10, Relief::Later).judge(20 * MB, 1), Ruling::Wait);
        assert_eq!(room(89, 84, Relief::Later).judge(20 * MB, 0), Ruling::Admit);
        assert_eq!(room(89, 85, Relief::Later).judge(20 * MB, 0), Ruling::Refuse);
        assert_eq!(room(0, 0, Relief::Later).judge(101 * MB, 0), Ruling::Refuse);
    }

    #[test]
    fn store_without_relief_refuses_at_its_quota() {
        let full = room(99, 96, Relief::Never);
        assert_eq!([MB, MB + 1].map(|bytes| full.judge(bytes, 0)), [Ruling::Admit, Ruling::Refuse]);
        assert_eq!(Room { is_compacting: true, ..full }.judge(2 * MB, 0), Ruling::Wait);
        let held = Room { is_compacting: true, awaits_transfer: true, ..full };
        assert_eq!(held.judge(2 * MB, 0), Ruling::Refuse);
        assert_eq!(Room { is_corrupt: true, ..full }.judge(2 * MB, 0), Ruling::Admit);
        let alarmed = Room { has_alarm: true, ..room(100, 1, Relief::Coming) };
        assert_eq!(alarmed.judge(1, 0), Ruling::Refuse);
    }

    #[test]
    fn store_too_full_to_disarm_is_compacted() {
        let quota_bytes = 2 << 30;
        let fill = Fill { used_bytes: quota_bytes / 100 * 90, live_bytes: 0 };
        assert!(SpaceLimits::new(quota_bytes, MB).needs_compaction(fill));
    }

    #[test]
    fn one_compaction_halves_the_history_until_the_store_has_room() {
        let goal_bytes = |used_mb, live_mb| {
            let room = room(used_mb, live_mb, Relief::Coming);
            room.limits.goal_bytes(room.fill)
        };
        assert_eq!(goal_bytes(90, 10), 40 * MB);
        // 84 + 32, 84 + 16 and 84 + 8 would each be at least 90.
        assert_eq!(goal_bytes(148, 84), 60 * MB);
        assert_eq!(goal_bytes(100, 94), 3 * MB);
    }
}
