//! Leases on the leader: renewals, expiry and checkpoints.
//!
//! The leader alone knows when a lease expires, so it alone answers renewals and proposes revocations. It
//! does so from the moment at which it has applied an entry of its own term ([`Replica::leading_term`]).
//!
//! A *checkpoint* records the remaining time of a long lease in the log, so that a new leader does not start
//! it anew. A renewal makes the last checkpoint wrong: a new leader would expire the lease too early. Before
//! such a renewal is answered, a checkpoint of 0 must therefore be applied, which *clears* the last one.
//!
//! ```text
//! Renew 1    lease 1 is alive               Renewed(ttl) at once
//! Renew 2    lease 2 has expired            waits for the revocation, then Renewed(0)
//! Renew 3    lease 3 has a checkpoint       waits for a checkpoint of 0, then Renewed(ttl)
//! ```
//!
//! Nearly all renewals are of the first kind, so each one is first tried in a *batch*, which waits only for the
//! confirmation of this leader. A batch leaves the other kinds undecided, because a slow commit for one lease must not
//! delay the replies for all others.
//!
//! A stopping member ends its keep-alive streams at once, but may take 20 s to finish other calls, such as a backup. If it
//! still leads then, and no peer can forward renewals, live clients have no way to renew. So its lease clock is *paused*:
//! no lease expires, and no checkpoint records the time that a client could not use. The next leader starts each lease
//! anew, so a dead client's lease still ends. Only a stop pauses the clock, because only a stop has a time limit.
//!
//! Raft may refuse a batch of proposals, because too many bytes wait for a quorum or leadership is being
//! transferred. Then no entry of the batch is in the log. Revocations are proposed again after `retry_ms`,
//! and checkpoints after their interval. Checkpoints of 0 are proposed again with the next batch, because
//! requests wait for them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::Replica;
use super::event::{Effect, Reply, RequestError, RequestId, TimeToLive};
use super::proposals::Proposals;
use crate::lease::{Cleared, Deadlines, Grant, LeaseChange, LeaseCounts, Lessor, Renewal, Timing};
use crate::mvcc::Bounds;
use crate::state_machine::internal;

/// The most revocations of expired leases under way: a few milliseconds of work for apply, and enough for
/// some hundred thousand per second.
const REVOKING_MAX: usize = 2000;

/// The most leases in one checkpoint; etcd's `maxLeaseCheckpointBatchSize`.
const CHECKPOINT_LEASES_MAX: usize = 1000;

/// The most checkpoints in one batch. The next ones follow with the next event, at the latest with the next
/// tick.
const CHECKPOINTS_MAX: usize = 4;

/// The most keys of a lease in one reply.
pub const LEASE_KEYS_MAX: usize = 10_000;

/// The most leases in one reply.
pub const LEASES_MAX: usize = 10_000;

/// Intervals of the leader's work on leases, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseConfig {
    /// How often the remaining time of a lease is checkpointed; `None` for never.
    pub checkpoint_ms: Option<u64>,
    /// The time that a new leader adds to each lease, since clients could not renew while there was no
    /// leader.
    pub extend_ms: u64,
    /// After this, a revocation that has not been applied is proposed again.
    pub retry_ms: u64,
}

/// The leader's deadlines, and the renewals that wait for an entry.
pub(super) struct Leases {
    bounds: Bounds,
    extend_ms: u64,
    deadlines: Deadlines,
    /// The term in which this member leads, if it does.
    term: Option<u64>,
    /// Renewals of expired leases. They are answered once the lease is revoked.
    waiting_for_revoke: WaitingRenewals,
    /// Renewals of leases with a checkpoint. They are answered once it is cleared.
    waiting_for_clear: WaitingRenewals,
    /// Leases whose checkpoint has to be cleared by the next batch.
    to_clear: BTreeSet<Grant>,
    /// Leases whose checkpoint is cleared by the current batch, until raft has accepted the batch.
    clearing: Vec<Grant>,
    /// The clock stands still, because no client can renew.
    is_paused: bool,
    renewed: u64,
    expired: u64,
}

/// Renewals by lease, each with the tick at which it times out.
#[derive(Default)]
struct WaitingRenewals(BTreeMap<i64, Vec<(RequestId, u64)>>);

impl Leases {
    pub(super) fn new(config: LeaseConfig, bounds: Bounds) -> Self {
        let timing = Timing {
            checkpoint_ms: config.checkpoint_ms,
            retry_ms: config.retry_ms,
            revoking_max: REVOKING_MAX,
            bounds,
        };
        Self {
            bounds,
            extend_ms: config.extend_ms,
            deadlines: Deadlines::new(timing),
            term: None,
            waiting_for_revoke: WaitingRenewals::default(),
            waiting_for_clear: WaitingRenewals::default(),
            to_clear: BTreeSet::new(),
            clearing: Vec::new(),
            is_paused: false,
            renewed: 0,
            expired: 0,
        }
    }

    /// Advances the clock, and answers renewals that reached their deadline.
    pub(super) fn tick(&mut self, elapsed_ms: u64, now_tick: u64, effects: &mut Vec<Effect>) {
        self.deadlines.tick(if self.is_paused { 0 } else { elapsed_ms });
        self.waiting_for_revoke.expire(now_tick, effects);
        self.waiting_for_clear.expire(now_tick, effects);
    }

    fn renew(
        &mut self,
        (id, deadline_tick): (RequestId, u64),
        lease: i64,
        lessor: &Lessor,
        effects: &mut Vec<Effect>,
    ) {
        if self.term.is_none() {
            effects.push(Effect::Reply { id, reply: Reply::Failed(RequestError::NoLeader) });
            return;
        }
        match self.deadlines.renew(lease) {
            Renewal::NotFound => reply_renewed(id, 0, effects),
            Renewal::Renewed => reply_renewed(id, self.count_renewed(lease, lessor), effects),
            Renewal::Expired => {
                self.waiting_for_revoke.add(lease, (id, deadline_tick));
            }
            Renewal::NeedsClear => {
                if self.waiting_for_clear.add(lease, (id, deadline_tick)) {
                    self.request_clear(lease, lessor);
                }
            }
        }
    }

    /// Renews a lease and returns its time to live, unless the lease is missing or the reply would wait for an entry.
    ///
    /// A lease with a checkpoint still gets its full time on this leader, and the checkpoint is cleared at once.
    /// Otherwise a client that gives up after each first attempt would never get rid of it.
    fn renew_without_entry(&mut self, lease: i64, lessor: &Lessor) -> Option<i64> {
        let renewal = self.deadlines.renew(lease);
        if renewal == Renewal::NeedsClear && !self.deadlines.is_clearing(lease) {
            self.request_clear(lease, lessor);
        }
        (renewal == Renewal::Renewed).then(|| self.count_renewed(lease, lessor))
    }

    /// Lets the next batch of proposals clear the checkpoint of a lease.
    fn request_clear(&mut self, lease: i64, lessor: &Lessor) {
        if let Some(record) = lessor.get(lease)
            && self.to_clear.insert(record.grant())
        {
            self.deadlines.clear_requested(lease);
        }
    }

    /// Counts a renewal, and returns the time to live of its lease.
    fn count_renewed(&mut self, lease: i64, lessor: &Lessor) -> i64 {
        self.renewed += 1;
        lessor.get(lease).map_or(0, |lease| lease.ttl_s)
    }

    /// Returns the remaining time of a lease and, if requested, a page of its keys.
    fn time_to_live(&self, lease: i64, keys_after: Option<&Bytes>, lessor: &Lessor) -> Reply {
        if self.term.is_none() {
            return Reply::Failed(RequestError::NoLeader);
        }
        let Some(record) = lessor.get(lease) else { return Reply::TimeToLive(None) };
        let keys = keys_after.map_or_else(Vec::new, |after| {
            lessor.keys(lease, after).take(LEASE_KEYS_MAX).cloned().collect()
        });
        let remaining_ms = self.deadlines.remaining_ms(lease).unwrap_or(0);
        Reply::TimeToLive(Some(TimeToLive { ttl_s: record.ttl_s, remaining_ms, keys }))
    }

    /// Returns a page of leases. The remaining time is `u64::MAX` on a member that does not lead.
    fn list(&self, after: Option<i64>, lessor: &Lessor) -> Reply {
        let remaining_ms = |id| self.deadlines.remaining_ms(id).unwrap_or(u64::MAX);
        let page = lessor.leases_after(after).take(self.bounds.step(LEASES_MAX));
        Reply::Leases(page.map(|lease| (remaining_ms(lease.id), lease.id)).collect())
    }

    /// Returns whether expired leases can be revoked now.
    pub(super) fn has_work(&self) -> bool {
        self.term.is_some() && self.deadlines.has_expired()
    }

    /// Adds the leader's decisions to the next batch of proposals.
    ///
    /// `term` is the term in which this member leads at this moment.
    pub(super) fn propose(
        &mut self,
        term: Option<u64>,
        lessor: &Lessor,
        proposals: &mut Proposals,
    ) {
        if term.is_none() || term != self.term {
            return;
        }
        // Name the grant, not only the ID: the same batch may revoke the lease and grant the ID anew.
        let grant = |lease: i64| lessor.get(lease).map(|lease| lease.grant());
        self.clearing = std::mem::take(&mut self.to_clear).into_iter().collect();
        for grants in self.clearing.chunks(CHECKPOINT_LEASES_MAX) {
            proposals.add_internal(internal::checkpoint(grants.iter().map(|&grant| (grant, 0))));
        }
        for grant in self.deadlines.take_expired().into_iter().filter_map(grant) {
            proposals.add_internal(internal::expire(grant));
        }
        if self.is_paused {
            return;
        }
        for _ in 0..CHECKPOINTS_MAX {
            let due = self.deadlines.take_checkpoints(CHECKPOINT_LEASES_MAX);
            if !due.is_empty() {
                let due =
                    due.into_iter().filter_map(|(lease, left_s)| Some((grant(lease)?, left_s)));
                proposals.add_internal(internal::checkpoint(due));
            }
        }
    }

    /// Notes whether raft accepted the batch. If not, checkpoints are cleared by the next batch, because
    /// renewals wait for that.
    pub(super) fn proposed(&mut self, is_accepted: bool) {
        let clearing = std::mem::take(&mut self.clearing);
        if !is_accepted {
            self.to_clear.extend(clearing);
        }
    }

    /// Returns the counts since the start.
    pub(super) fn counts(&self, lessor: &Lessor) -> LeaseCounts {
        LeaseCounts { renewed: self.renewed, expired: self.expired, ..lessor.counts() }
    }

    /// Updates the deadlines by what entries did, and answers the renewals that waited for it.
    fn applied(&mut self, lessor: &mut Lessor, effects: &mut Vec<Effect>) {
        for change in lessor.take_changes() {
            match change {
                _ if self.term.is_none() => {}
                LeaseChange::Granted(lease) => self.deadlines.granted(lease),
                LeaseChange::Revoked(lease) => {
                    self.expired += u64::from(self.deadlines.revoked(lease));
                    for waiting in [&mut self.waiting_for_revoke, &mut self.waiting_for_clear] {
                        waiting.take(lease).for_each(|id| reply_renewed(id, 0, effects));
                    }
                }
                LeaseChange::Checkpointed(lease) if lease.remaining_ttl_s > 0 => {
                    self.deadlines.checkpoint_applied(lease.id, lease.remaining_ttl_s);
                }
                LeaseChange::Checkpointed(lease) => self.cleared(lease.id, lease.ttl_s, effects),
            }
        }
    }

    /// Answers renewals after a checkpoint of 0 was applied.
    fn cleared(&mut self, lease: i64, ttl_s: i64, effects: &mut Vec<Effect>) {
        match self.deadlines.clear_applied(lease) {
            Cleared::Done => {
                for id in self.waiting_for_clear.take(lease) {
                    self.renewed += 1;
                    reply_renewed(id, ttl_s, effects);
                }
            }
            // The waiting renewals may be newer than this clear. The next clear answers them.
            Cleared::Pending => {}
            // The lease expired first. Its renewals wait for the revocation.
            Cleared::Expired => {
                if let Some(waiting) = self.waiting_for_clear.0.remove(&lease) {
                    self.waiting_for_revoke.0.entry(lease).or_default().extend(waiting);
                }
            }
        }
    }

    /// Starts or stops leading. `term` is the term in which this member leads, if it does.
    fn follow_leadership(&mut self, term: Option<u64>, lessor: &Lessor, effects: &mut Vec<Effect>) {
        if term == self.term {
            return;
        }
        for (id, _) in self.waiting_for_revoke.drain().chain(self.waiting_for_clear.drain()) {
            effects.push(Effect::Reply { id, reply: Reply::Failed(RequestError::LeaderChanged) });
        }
        self.to_clear.clear();
        self.term = term;
        match term {
            Some(_) => self.deadlines.promote(lessor.leases(), self.extend_ms),
            None => self.deadlines.demote(),
        }
    }
}

impl WaitingRenewals {
    /// Adds a renewal. Returns `true` if it is the first one that waits for its lease.
    fn add(&mut self, lease: i64, renewal: (RequestId, u64)) -> bool {
        let renewals = self.0.entry(lease).or_default();
        renewals.push(renewal);
        renewals.len() == 1
    }

    fn take(&mut self, lease: i64) -> impl Iterator<Item = RequestId> + use<> {
        self.0.remove(&lease).into_iter().flatten().map(|(id, _)| id)
    }

    fn drain(&mut self) -> impl Iterator<Item = (RequestId, u64)> + use<> {
        std::mem::take(&mut self.0).into_values().flatten()
    }

    /// Answers renewals that reached their deadline.
    fn expire(&mut self, now_tick: u64, effects: &mut Vec<Effect>) {
        self.0.retain(|_, renewals| {
            for (id, _) in renewals.extract_if(.., |(_, deadline_tick)| *deadline_tick <= now_tick)
            {
                let reply = Reply::Failed(RequestError::Timeout);
                effects.push(Effect::Reply { id, reply });
            }
            !renewals.is_empty()
        });
    }
}

fn reply_renewed(id: RequestId, ttl_s: i64, effects: &mut Vec<Effect>) {
    effects.push(Effect::Reply { id, reply: Reply::Renewed { ttl_s } });
}

impl Replica {
    /// Pauses the lease clock, or lets it run again.
    pub fn pause_leases(&mut self, is_paused: bool) {
        self.leases.is_paused = is_paused;
    }

    pub(super) fn renew(&mut self, id: RequestId, lease: i64, effects: &mut Vec<Effect>) {
        let request = (id, self.deadline_tick());
        self.leases.renew(request, lease, self.machine.lessor(), effects);
    }

    /// Renews leases now, and replies after the next round of reads, which so begins after the renewals.
    ///
    /// After an election, that round confirms the next leader. So the receiver of the reply must check that the term and
    /// the leader are still the same.
    pub(super) fn renew_batch(&mut self, id: RequestId, leases: &[i64], effects: &mut Vec<Effect>) {
        if self.leases.term.is_none() {
            effects.push(Effect::Reply { id, reply: Reply::Failed(RequestError::NoLeader) });
            return;
        }
        let renew = |lease: &i64| self.leases.renew_without_entry(*lease, self.machine.lessor());
        let reply = Reply::RenewedBatch { ttls_s: leases.iter().map(renew).collect() };
        if self.leads_alone() {
            // No other member can lead, and a round would wait while applying is paused.
            effects.push(Effect::Reply { id, reply });
        } else {
            self.pending.reads.add(id, reply, self.deadline_tick());
        }
    }

    pub(super) fn time_to_live(&self, lease: i64, keys_after: Option<&Bytes>) -> Reply {
        self.leases.time_to_live(lease, keys_after, self.machine.lessor())
    }

    pub(super) fn list_leases(&self, after: Option<i64>) -> Reply {
        self.leases.list(after, self.machine.lessor())
    }

    /// Updates the leader's deadlines after entries were applied.
    pub(super) fn update_leases(&mut self, effects: &mut Vec<Effect>) {
        self.leases.applied(self.machine.lessor_mut(), effects);
        // A member that begins to lead reads the records, which already contain the changes above.
        let term = self.leading_term();
        self.leases.follow_leadership(term, self.machine.lessor(), effects);
    }
}
