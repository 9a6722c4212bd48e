//! The history of leases, as clients know it, in simulated time.
//!
//! The end of a lease has no revision of its own, so leases are recorded apart from the keys. An ID is
//! granted once. Time passes on two clocks: a pause or restart counts for the client, but the member may
//! not count that time, because it could not receive renewals.
//!
//! ```text
//! sent at 10 s: grant 1, 20 s     acknowledged     must exist until 30 s, counted from the request
//! sent at 25 s: renew 1           acknowledged     must exist until 45 s
//! sent at 30 s: renew 1           no answer        must exist until 45 s, and may exist longer
//! paused from 30 s to 90 s                         must exist until 105 s; until 45 s after a restart
//! ```

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

/// The IDs that clients grant. The model treats all of them as granted; [`LeaseHistory`] knows better.
pub const LEASE_IDS: std::ops::RangeInclusive<i64> = 1..=300;

/// One lease as a member has it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HeldLease {
    pub ttl_s: i64,
    /// The remaining time in the last lease checkpoint, in seconds; 0 without a checkpoint.
    pub remaining_ttl_s: i64,
    pub keys: BTreeSet<Bytes>,
}

/// The leases of a member that has applied its log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HeldLeases {
    pub leases: BTreeMap<i64, HeldLease>,
    /// The lease of each live key that has one.
    pub lease_of_key: BTreeMap<Bytes, i64>,
}

/// The history of one lease.
#[derive(Clone, Debug, Default)]
pub struct LeaseRecord {
    pub ttl_s: i64,
    /// Whether a client has got the answer to the grant.
    pub is_granted: bool,
    /// Until when the lease must exist.
    pub until: Moment,
    pub revocations_sent: u64,
    /// Whether a client has got the answer to a revocation.
    pub is_revoked: bool,
    /// Whether a member was seen without the lease.
    pub has_ended: bool,
    /// When the member may last have renewed the lease, on its own clock.
    pub last_renewal_ms: u64,
    /// The number of grants and renewals without an answer.
    pub pending: u64,
}

/// A point in time on both clocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Moment {
    /// The clock of the clients, which never stops.
    pub client_ms: u64,
    /// The clock of the member: it starts at 0 with each process.
    pub member_ms: u64,
}

/// The histories of all leases.
#[derive(Clone, Debug)]
pub struct LeaseHistory {
    pub leases: BTreeMap<i64, LeaseRecord>,
    /// The speed of the fastest clock of a member, in percent of the right speed.
    pub fastest_clock_percent: u64,
    now: Moment,
}

impl Default for LeaseHistory {
    fn default() -> Self {
        Self { leases: BTreeMap::new(), fastest_clock_percent: 100, now: Moment::default() }
    }
}

impl LeaseHistory {
    pub fn now(&self) -> Moment {
        self.now
    }

    pub fn advance(&mut self, client_ms: u64, member_ms: u64) {
        self.now.client_ms += client_ms;
        self.now.member_ms += member_ms;
    }

    /// Starts the clock of a new process, which gives every lease its whole time again.
    pub fn member_started(&mut self) {
        self.now.member_ms = 0;
        for lease in self.leases.values_mut() {
            (lease.last_renewal_ms, lease.pending) = (0, 0);
            lease.until.member_ms = 0;
        }
    }

    /// Returns the next ID that is not granted yet.
    pub fn next_id(&self) -> Option<i64> {
        LEASE_IDS.clone().nth(self.leases.len())
    }

    pub fn newest_id(&self) -> Option<i64> {
        self.leases.keys().next_back().copied()
    }

    pub fn grant_sent(&mut self, id: i64, ttl_s: i64) {
        self.leases.insert(id, LeaseRecord { ttl_s, ..LeaseRecord::default() });
        self.renewal_sent(id);
    }

    pub fn renewal_sent(&mut self, id: i64) {
        if let Some(lease) = self.leases.get_mut(&id) {
            lease.last_renewal_ms = self.now.member_ms;
            lease.pending += 1;
        }
    }

    /// Records that a grant or renewal was answered: the lease must exist for its time to live from the
    /// moment at which the request was `sent`.
    pub fn acknowledged(&mut self, id: i64, sent: Moment) {
        self.not_acknowledged(id);
        if let Some(lease) = self.leases.get_mut(&id) {
            lease.is_granted = true;
            let ttl_ms = lease.ttl_s.unsigned_abs() * 1000 * 100 / self.fastest_clock_percent;
            lease.until.client_ms = lease.until.client_ms.max(sent.client_ms + ttl_ms);
            lease.until.member_ms = lease.until.member_ms.max(sent.member_ms + ttl_ms);
        }
    }

    /// Records that a grant or renewal failed; the member may have executed it until now.
    pub fn not_acknowledged(&mut self, id: i64) {
        if let Some(lease) = self.leases.get_mut(&id) {
            lease.last_renewal_ms = self.now.member_ms;
            lease.pending = lease.pending.saturating_sub(1);
        }
    }

    /// Records that another member may lead from now on. It gives every lease its whole time again.
    pub fn leader_changed(&mut self) {
        for lease in self.leases.values_mut() {
            lease.last_renewal_ms = self.now.member_ms;
        }
    }

    pub fn revocation_sent(&mut self, id: i64) {
        self.leases.entry(id).or_default().revocations_sent += 1;
    }

    pub fn revocation_acknowledged(&mut self, id: i64) {
        self.leases.entry(id).or_default().is_revoked = true;
    }

    pub fn is_granted(&self, id: i64) -> bool {
        self.leases.get(&id).is_some_and(|lease| lease.is_granted)
    }

    /// Returns whether a correct member may be without the lease. `own_revocations` of the revocations
    /// that were sent do not count as a reason.
    pub fn may_have_ended(&self, id: i64, own_revocations: u64) -> bool {
        self.leases.get(&id).is_none_or(|lease| {
            !lease.is_granted
                || lease.revocations_sent > own_revocations
                || (lease.until.client_ms <= self.now.client_ms
                    && lease.until.member_ms <= self.now.member_ms)
        })
    }
}
