//! The leader's deadlines of leases.
//!
//! A renewal changes the deadline of its lease, but not the place of the lease in the queue. When the lease
//! comes up at its old place, it is queued again:
//!
//! ```text
//! now 0    grant 1 (2 s), grant 2 (3 s)     queue: 1 at 2 s, 2 at 3 s
//! now 1 s  renew 1                          queue: 1 at 2 s, 2 at 3 s     deadline of 1: 3 s
//! now 2 s  1 comes up, but is alive         queue: 2 at 3 s, 1 at 3 s
//! now 3 s  both have expired                revoking: 1, 2
//! ```
//!
//! An expired lease is never renewed again, since its revocation may be applied at any time. If the
//! revocation is not applied, because raft dropped it, it is proposed again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::Lease;
use crate::mvcc::Bounds;

const MS_PER_S: u64 = 1000;

/// Leases that one call of [`Deadlines::take_expired`] checks, about a millisecond of work. Most of them were
/// renewed.
const CHECKS_MAX: usize = 4000;

/// Intervals and limits of the leader's work.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timing {
    /// How often the remaining time of a lease is checkpointed; `None` for never.
    pub(crate) checkpoint_ms: Option<u64>,
    /// After this, a revocation that has not been applied is proposed again.
    pub(crate) retry_ms: u64,
    /// The most revocations under way.
    pub(crate) revoking_max: usize,
    pub(crate) bounds: Bounds,
}

/// The result of a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Renewal {
    NotFound,
    /// The lease has its full time to live again.
    Renewed,
    /// The lease has expired. Answer "not found", but only once its revocation has been applied.
    Expired,
    /// The lease has its full time to live again on this leader, but its record has a checkpoint, or will
    /// have one. Clear it by a checkpoint of 0 before answering: otherwise a new leader would expire the
    /// lease too early.
    ///
    /// Report the request by [`Deadlines::clear_requested`] and its effect by [`Deadlines::clear_applied`].
    NeedsClear,
}

/// The state of a lease after a checkpoint of 0 was applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cleared {
    /// The record grants the full time to live, so renewals can be answered.
    Done,
    /// Another checkpoint of 0 is under way, and possibly an older checkpoint before it.
    Pending,
    /// The lease has expired or is gone.
    Expired,
}

/// Holds the deadlines of all leases while this member leads, and none otherwise.
#[derive(Debug)]
pub(crate) struct Deadlines {
    timing: Timing,
    /// The sum of all ticks.
    now_ms: u64,
    deadlines: BTreeMap<i64, Deadline>,
    /// Every lease that is not being revoked, ordered by a time that is not after its deadline.
    queue: BTreeSet<(u64, i64)>,
    /// Leases by the time of their next checkpoint.
    checkpoints: BTreeSet<(u64, i64)>,
    /// Leases that were granted or renewed since the last tick.
    fresh: Vec<i64>,
    revoking: usize,
    /// Proposed revocations by the time at which they are proposed again. Some may have been applied.
    retries: VecDeque<(u64, i64)>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Deadline {
    expires_ms: u64,
    ttl_ms: u64,
    /// The place of the lease in `queue`.
    queued_ms: u64,
    /// The place of the lease in `checkpoints`, if it has one.
    next_checkpoint_ms: Option<u64>,
    /// The lease was granted or renewed since the last tick. Its time to live counts from the next tick.
    is_fresh: bool,
    is_revoking: bool,
    /// The record may have a checkpoint.
    has_checkpoint: bool,
    /// The remaining time in the last proposed checkpoint, until it is applied.
    proposed_checkpoint_s: Option<i64>,
    /// Checkpoints of 0 that have not been applied. Meanwhile no other checkpoint is proposed, since it would
    /// undo what the waiting renewals promise. Refused ones are proposed again, so each is applied while this
    /// member leads.
    clears_under_way: u32,
}

impl Deadline {
    /// Starts the time to live anew at `now_ms`. Never moves the deadline back.
    fn renew_at(&mut self, now_ms: u64) {
        self.expires_ms = self.expires_ms.max(now_ms.saturating_add(self.ttl_ms));
    }
}

impl Deadlines {
    pub(crate) fn new(timing: Timing) -> Self {
        Self {
            timing,
            now_ms: 0,
            deadlines: BTreeMap::new(),
            queue: BTreeSet::new(),
            checkpoints: BTreeSet::new(),
            fresh: Vec::new(),
            revoking: 0,
            retries: VecDeque::new(),
        }
    }

    /// Advances the clock. Leases that were granted or renewed since the last tick count from now on: their
    /// exact time is unknown, and no lease may expire early.
    pub(crate) fn tick(&mut self, elapsed_ms: u64) {
        self.now_ms = self.now_ms.saturating_add(elapsed_ms);
        for id in std::mem::take(&mut self.fresh) {
            if let Some(deadline) = self.deadlines.get_mut(&id).filter(|lease| lease.is_fresh) {
                deadline.is_fresh = false;
                deadline.renew_at(self.now_ms);
            }
        }
    }

    /// Starts leading. Each lease gets the remaining time of its record, plus `extend_ms`.
    ///
    /// `leases` are ascending by ID, so that the collections are built from sorted lists.
    pub(crate) fn promote(&mut self, leases: impl Iterator<Item = Lease>, extend_ms: u64) {
        self.demote();
        let (now_ms, interval_ms) = (self.now_ms, self.timing.checkpoint_ms);
        let deadline = |lease: Lease| {
            let has_checkpoint = lease.remaining_ttl_s > 0;
            let left_ms = to_ms(if has_checkpoint { lease.remaining_ttl_s } else { lease.ttl_s });
            let expires_ms = now_ms.saturating_add(left_ms).saturating_add(extend_ms);
            let deadline = Deadline {
                expires_ms,
                ttl_ms: to_ms(lease.ttl_s),
                queued_ms: expires_ms,
                next_checkpoint_ms: interval_ms
                    .filter(|&interval_ms| left_ms > interval_ms)
                    .map(|interval_ms| now_ms.saturating_add(interval_ms)),
                has_checkpoint,
                ..Deadline::default()
            };
            (lease.id, deadline)
        };
        self.deadlines = leases.map(deadline).collect();
        let all = || self.deadlines.iter();
        self.queue = all().map(|(&id, deadline)| (deadline.queued_ms, id)).collect();
        self.checkpoints =
            all().filter_map(|(&id, deadline)| Some((deadline.next_checkpoint_ms?, id))).collect();
    }

    /// Stops leading. This member decides about no lease any more.
    pub(crate) fn demote(&mut self) {
        *self = Self { now_ms: self.now_ms, ..Self::new(self.timing) };
    }

    /// Adds a lease that was granted.
    pub(crate) fn granted(&mut self, lease: Lease) {
        self.revoked(lease.id);
        let ttl_ms = to_ms(lease.ttl_s);
        let expires_ms = self.now_ms.saturating_add(ttl_ms);
        let deadline =
            Deadline { ttl_ms, expires_ms, queued_ms: expires_ms, ..Deadline::default() };
        self.deadlines.insert(lease.id, deadline);
        self.queue.insert((expires_ms, lease.id));
        self.refresh(lease.id);
    }

    /// Removes a lease that was revoked. Returns whether it had expired here.
    pub(crate) fn revoked(&mut self, id: i64) -> bool {
        let Some(deadline) = self.deadlines.remove(&id) else { return false };
        if let Some(due_ms) = deadline.next_checkpoint_ms {
            self.checkpoints.remove(&(due_ms, id));
        }
        if deadline.is_revoking {
            self.revoking -= 1;
        } else {
            self.queue.remove(&(deadline.queued_ms, id));
        }
        deadline.is_revoking
    }

    /// Gives a lease its full time to live again, unless it has expired.
    pub(crate) fn renew(&mut self, id: i64) -> Renewal {
        let Some(deadline) = self.deadlines.get_mut(&id) else { return Renewal::NotFound };
        if deadline.is_revoking || (deadline.expires_ms <= self.now_ms && !deadline.is_fresh) {
            return Renewal::Expired;
        }
        let needs_clear = deadline.has_checkpoint || deadline.proposed_checkpoint_s.is_some();
        self.refresh(id);
        if needs_clear { Renewal::NeedsClear } else { Renewal::Renewed }
    }

    /// Notes that the next batch of proposals clears the checkpoint of a lease, before any other checkpoint.
    pub(crate) fn clear_requested(&mut self, id: i64) {
        if let Some(deadline) = self.deadlines.get_mut(&id) {
            deadline.clears_under_way += 1;
        }
    }

    /// Returns whether a requested checkpoint of 0 has not been applied yet.
    pub(crate) fn is_clearing(&self, id: i64) -> bool {
        self.deadlines.get(&id).is_some_and(|deadline| deadline.clears_under_way > 0)
    }

    /// Notes that a checkpoint of 0 was applied.
    pub(crate) fn clear_applied(&mut self, id: i64) -> Cleared {
        let Some(deadline) = self.deadlines.get_mut(&id) else { return Cleared::Expired };
        deadline.has_checkpoint = false;
        let is_own = deadline.clears_under_way > 0;
        deadline.clears_under_way = deadline.clears_under_way.saturating_sub(1);
        if deadline.is_revoking {
            return Cleared::Expired;
        }
        if deadline.clears_under_way > 0 {
            return Cleared::Pending;
        }
        if is_own {
            // An older checkpoint was applied before this one, or raft dropped it. None was proposed since.
            deadline.proposed_checkpoint_s = None;
        }
        self.refresh(id);
        Cleared::Done
    }

    /// Notes that a checkpoint was applied, by whichever leader.
    pub(crate) fn checkpoint_applied(&mut self, id: i64, remaining_s: i64) {
        if let Some(deadline) = self.deadlines.get_mut(&id) {
            deadline.has_checkpoint = true;
            deadline.proposed_checkpoint_s.take_if(|proposed_s| *proposed_s == remaining_s);
        }
    }

    /// Returns whether [`Deadlines::take_expired`] has leases to check.
    pub(crate) fn has_expired(&self) -> bool {
        let is_due =
            |next: Option<&(u64, i64)>| next.is_some_and(|(due_ms, _)| *due_ms <= self.now_ms);
        let can_revoke = self.revoking < self.timing.revoking_max;
        is_due(self.retries.front()) || (can_revoke && is_due(self.queue.first()))
    }

    /// Takes leases to revoke: newly expired ones, and those whose revocation has not been applied in time.
    ///
    /// Checks some thousand leases. If [`Deadlines::has_expired`] is still true then, call it again.
    pub(crate) fn take_expired(&mut self) -> Vec<i64> {
        let mut expired = Vec::new();
        let retry_ms = self.now_ms.saturating_add(self.timing.retry_ms);
        for _ in 0..self.timing.bounds.step(CHECKS_MAX) {
            if let Some((_, id)) = self.retries.pop_front_if(|(due_ms, _)| *due_ms <= self.now_ms) {
                if self.deadlines.get(&id).is_some_and(|deadline| deadline.is_revoking) {
                    expired.push(id);
                }
            } else if self.revoking < self.timing.revoking_max
                && let Some(&(due_ms, id)) = self.queue.first()
                && due_ms <= self.now_ms
            {
                expired.extend(self.expire_first(id));
            } else {
                break;
            }
        }
        self.retries.extend(expired.iter().map(|&id| (retry_ms, id)));
        expired
    }

    /// Takes the first lease from the queue. Returns it if it has expired, and otherwise queues it again.
    fn expire_first(&mut self, id: i64) -> Option<i64> {
        self.queue.pop_first();
        let deadline = self.deadlines.get_mut(&id).expect("each queued lease has a deadline");
        if deadline.is_fresh || deadline.expires_ms > self.now_ms {
            deadline.queued_ms = deadline.expires_ms.max(self.now_ms.saturating_add(1));
            self.queue.insert((deadline.queued_ms, id));
            return None;
        }
        deadline.is_revoking = true;
        self.revoking += 1;
        Some(id)
    }

    /// Takes leases whose checkpoint is due, each with its remaining time in seconds. Checks at most
    /// `checks_max`.
    pub(crate) fn take_checkpoints(&mut self, checks_max: usize) -> Vec<(i64, i64)> {
        let mut due = Vec::new();
        let Some(interval_ms) = self.timing.checkpoint_ms else { return due };
        for _ in 0..checks_max {
            let Some(&(due_ms, id)) =
                self.checkpoints.first().filter(|(due_ms, _)| *due_ms <= self.now_ms)
            else {
                break;
            };
            self.checkpoints.remove(&(due_ms, id));
            let deadline = self.deadlines.get_mut(&id).expect("each queued lease has a deadline");
            let left_ms = deadline.expires_ms.saturating_sub(self.now_ms);
            let left_s = left_ms.div_ceil(MS_PER_S);
            // The record of a lease that was just renewed grants the full time, which is what it should.
            let is_full = deadline.is_fresh
                || deadline.clears_under_way > 0
                || left_s.saturating_mul(MS_PER_S) >= deadline.ttl_ms;
            deadline.next_checkpoint_ms = None;
            if left_ms > 0 && !deadline.is_revoking && !is_full {
                let left_s = i64::try_from(left_s).unwrap_or(i64::MAX);
                deadline.proposed_checkpoint_s = Some(left_s);
                due.push((id, left_s));
            }
            if is_full || left_ms > interval_ms {
                let next_ms = self.now_ms.saturating_add(interval_ms);
                deadline.next_checkpoint_ms = Some(next_ms);
                self.checkpoints.insert((next_ms, id));
            }
        }
        due
    }

    /// Returns the remaining time of a lease.
    pub(crate) fn remaining_ms(&self, id: i64) -> Option<u64> {
        let deadline = self.deadlines.get(&id)?;
        Some(deadline.expires_ms.saturating_sub(self.now_ms))
    }

    /// Starts the time to live of a lease anew, and schedules its next checkpoint.
    fn refresh(&mut self, id: i64) {
        let Some(deadline) = self.deadlines.get_mut(&id) else { return };
        deadline.renew_at(self.now_ms);
        if !std::mem::replace(&mut deadline.is_fresh, true) {
            self.fresh.push(id);
        }
        if let Some(interval_ms) = self.timing.checkpoint_ms
            && deadline.next_checkpoint_ms.is_none()
            && deadline.ttl_ms > interval_ms
        {
            let next_ms = self.now_ms.saturating_add(interval_ms);
            deadline.next_checkpoint_ms = Some(next_ms);
            self.checkpoints.insert((next_ms, id));
        }
    }
}

/// Converts a time to live to milliseconds. A negative one has passed.
fn to_ms(ttl_s: i64) -> u64 {
    u64::try_from(ttl_s).unwrap_or(0).saturating_mul(MS_PER_S)
}
