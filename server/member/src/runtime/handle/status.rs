//! The numbers that the owner thread publishes for replies, health pages and metrics.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use quorate_logic::lease::LeaseCounts;
use quorate_logic::mvcc::Sizes;
use quorate_logic::replica::RaftState;

/// Counters and gauges. The runtime writes them; every other module reads them with relaxed loads.
#[derive(Debug, Default)]
pub struct Status {
    pub cluster_id: AtomicU64,
    pub member_id: AtomicU64,
    pub raft: RaftStatus,
    pub sizes: SizeStatus,
    pub leases: LeaseStatus,
    pub log_sync: LogSync,
    /// The index is complete, so keys can be read.
    pub ready: AtomicBool,
}

#[derive(Debug, Default)]
pub struct RaftStatus {
    pub term: AtomicU64,
    pub leader_id: AtomicU64,
    pub is_learner: AtomicBool,
    pub commit_index: AtomicU64,
    pub applied_index: AtomicU64,
    pub(crate) proposals_pending: AtomicU64,
    pub(crate) proposals_failed: AtomicU64,
    pub(crate) leader_changes: AtomicU64,
    /// The last entry of the log, or 0 while there is a leader.
    pub last_log_term: AtomicU64,
    pub last_log_index: AtomicU64,
    /// This member leads a cluster of one member. Linearizable reads depend on this flag, so it is stored with
    /// release and loaded with acquire.
    pub leads_alone: AtomicBool,
    pub is_only_voter: AtomicBool,
    /// This member was added as a voter, and gets its vote once it has caught up.
    pub awaits_vote: AtomicBool,
}

impl RaftStatus {
    /// Stores all numbers, `leads_alone` first: reads must learn at once that this member leads no more.
    pub fn publish(&self, raft: &RaftState) {
        self.leads_alone.store(raft.leads_alone, Ordering::Release);
        self.is_only_voter.store(raft.is_only_voter, Ordering::Relaxed);
        self.awaits_vote.store(raft.awaits_vote, Ordering::Relaxed);
        self.term.store(raft.term, Ordering::Relaxed);
        self.leader_id.store(raft.leader_id, Ordering::Relaxed);
        self.commit_index.store(raft.commit_index, Ordering::Relaxed);
        self.applied_index.store(raft.applied_index, Ordering::Relaxed);
        self.proposals_pending.store(raft.proposals_pending, Ordering::Relaxed);
        self.proposals_failed.store(raft.proposals_failed, Ordering::Relaxed);
        self.leader_changes.store(raft.leader_changes, Ordering::Relaxed);
        self.last_log_term.store(raft.last_log.0, Ordering::Relaxed);
        self.last_log_index.store(raft.last_log.1, Ordering::Relaxed);
    }
}

/// Sizes of the store, and their quota.
#[derive(Debug, Default)]
pub struct SizeStatus {
    /// Logical size, including rows that a compaction has yet to delete.
    pub(crate) db_size_bytes: AtomicI64,
    /// Logical size without these rows.
    pub(crate) db_size_in_use_bytes: AtomicI64,
    /// Size of the file of the state store.
    pub(crate) db_file_bytes: AtomicI64,
    /// The quota that counts now, or 0 if there is none.
    pub quota_bytes: AtomicI64,
}

impl SizeStatus {
    pub fn publish(&self, sizes: Sizes) {
        self.db_size_bytes.store(signed(sizes.total_bytes), Ordering::Relaxed);
        self.db_size_in_use_bytes.store(signed(sizes.in_use_bytes), Ordering::Relaxed);
    }
}

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

/// Counts of what happened to leases since the start.
#[derive(Debug, Default)]
pub struct LeaseStatus {
    pub(crate) granted: AtomicU64,
    pub(crate) revoked: AtomicU64,
    pub renewed: AtomicU64,
    pub expired: AtomicU64,
}

impl LeaseStatus {
    pub fn publish(&self, counts: &LeaseCounts) {
        self.granted.store(counts.granted, Ordering::Relaxed);
        self.revoked.store(counts.revoked, Ordering::Relaxed);
        self.renewed.store(counts.renewed, Ordering::Relaxed);
        self.expired.store(counts.expired, Ordering::Relaxed);
    }
}

/// The write or sync of the log that is pending, if any. Meanwhile the member acknowledges no request.
///
/// Only the owner thread calls `during`, `begin` and `end`.
#[derive(Debug)]
pub struct LogSync {
    origin: Instant,
    /// 0 while nothing is pending; otherwise the start in microseconds after `origin`, plus 1.
    began_us: AtomicU64,
}

impl Default for LogSync {
    fn default() -> Self {
        Self { origin: Instant::now(), began_us: AtomicU64::new(0) }
    }
}

impl LogSync {
    /// Performs `work` on the log. After an error the work stays pending, because the process ends.
    pub(crate) fn during<T, E>(
        &self,
        now: Instant,
        work: impl FnOnce() -> Result<T, E>,
    ) -> Result<T, E> {
        self.begin(now);
        let done = work()?;
        self.end();
        Ok(done)
    }

    pub fn begin(&self, now: Instant) {
        self.began_us.store(self.since_origin_us(now).saturating_add(1), Ordering::Relaxed);
    }

    pub fn end(&self) {
        self.began_us.store(0, Ordering::Relaxed);
    }

    /// Returns how long the work has been pending, or zero if there is none.
    pub(crate) fn pending(&self, now: Instant) -> Duration {
        match self.began_us.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            began => Duration::from_micros(self.since_origin_us(now).saturating_sub(began - 1)),
        }
    }

    fn since_origin_us(&self, now: Instant) -> u64 {
        let passed = now.saturating_duration_since(self.origin);
        u64::try_from(passed.as_micros()).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_sync_is_pending_until_its_end() {
        let sync = LogSync::default();
        let at = |seconds| sync.origin + Duration::from_secs(seconds);
        assert_eq!(sync.pending(at(9)), Duration::ZERO);
        for began in [0, 5] {
            sync.begin(at(began));
            assert_eq!(sync.pending(at(began)), Duration::ZERO);
            assert_eq!(sync.pending(at(12)), Duration::from_secs(12 - began));
            assert_eq!(sync.pending(sync.origin), Duration::ZERO, "a clock read before the start");
            sync.end();
            assert_eq!(sync.pending(at(13)), Duration::ZERO);
        }
    }
}
