//! Clients of leases: what they ask next, and the checks after each turn of the member.

use std::collections::{BTreeMap, BTreeSet};

use super::Call;
use crate::history::leases::{HeldLeases, LeaseHistory, Moment};
use crate::history::{RequestId, leases_named};
use crate::invariants::{Violation, leases as invariants};
use crate::member::TICK_ELAPSED_MS_MAX;
use crate::model::{Refusal, Request};
use quorate_seeds::Rng;

const PAUSE_MS: u64 = 60_000;

/// The times to live that clients ask for, in seconds.
const TTLS_S: [i64; 5] = [2, 3, 6, 6, 15];

/// The time after which every lease that is not renewed must have ended, in milliseconds.
pub(crate) const EXPIRE_ALL_MS: u64 = invariants::EXPIRY_DELAY_MS_MAX + 16_000;

/// The lease clients of one run.
#[derive(Default)]
pub(crate) struct LeaseClients {
    history: LeaseHistory,
    /// The leases that the member had at the last check.
    present: BTreeSet<i64>,
    /// The leases that each pending request names. A request is listed only if the grants of all its
    /// leases were acknowledged before it was sent.
    named_by: BTreeMap<RequestId, Vec<i64>>,
    /// The length of all pauses since the last tick.
    paused_ms: u64,
    /// The member is stopping, and lets no client renew.
    are_shut_out: bool,
}

pub(crate) enum LeaseAction {
    Call(Call),
    Revoke(i64),
}

impl LeaseClients {
    /// Pauses the member: the next tick reports the time of the pause.
    pub(crate) fn pause(&mut self) {
        self.paused_ms += PAUSE_MS;
    }

    /// Draws the time since the last tick, in milliseconds, and lets it pass.
    pub(crate) fn next_tick(&mut self, rng: &mut Rng) -> u64 {
        let elapsed_ms = *rng.pick(&[100, 100, 300, 900]) + std::mem::take(&mut self.paused_ms);
        let member_ms = if self.are_shut_out { 0 } else { elapsed_ms.min(TICK_ELAPSED_MS_MAX) };
        self.history.advance(elapsed_ms, member_ms);
        elapsed_ms
    }

    /// Records that a planned stop has ended all keep-alive streams. The time until the next start must not count against
    /// any lease, because its client would renew if it could.
    pub(crate) fn shut_out(&mut self) {
        self.are_shut_out = true;
    }

    /// Lets time pass without a tick of a certain member. For a cluster, in which another member takes over the leases
    /// of a paused one.
    pub(crate) fn pass(&mut self, elapsed_ms: u64) {
        self.history.advance(elapsed_ms, elapsed_ms);
    }

    /// Allows members to have clocks that run at this speed, in percent of the right one.
    pub(crate) fn allow_fast_clocks(&mut self, percent: u64) {
        self.history.fastest_clock_percent = percent;
    }

    /// Records that another member may lead from now on.
    pub(crate) fn leader_changed(&mut self) {
        self.history.leader_changed();
    }

    /// Draws what a client does next. There are few leases at a time, so that each has a long history.
    pub(crate) fn next_action(&mut self, rng: &mut Rng) -> Option<LeaseAction> {
        let ids: Vec<i64> = self.present.iter().copied().collect();
        let choice = if ids.is_empty() { 0 } else { rng.below(10) };
        match choice {
            0 | 1 => self.grant(*rng.pick(&TTLS_S)).map(LeaseAction::Call),
            2 => {
                let id = *rng.pick(&ids);
                self.history.revocation_sent(id);
                Some(LeaseAction::Revoke(id))
            }
            _ => Some(LeaseAction::Call(self.renewal(*rng.pick(&ids)))),
        }
    }

    /// Records a grant that a client sends now. Returns `None` once all IDs are used.
    pub(super) fn grant(&mut self, ttl_s: i64) -> Option<Call> {
        let id = self.history.next_id()?;
        self.history.grant_sent(id, ttl_s);
        Some(Call::GrantLease { id, ttl_s, sent: self.history.now() })
    }

    /// Records a renewal that a client sends now.
    pub(super) fn renewal(&mut self, id: i64) -> Call {
        self.history.renewal_sent(id);
        Call::RenewLease { id, sent: self.history.now() }
    }

    /// Records the answer to a grant or renewal: the time to live, 0 if the lease does not exist, or
    /// `None` after an error.
    pub(crate) fn answered(
        &mut self,
        (id, sent): (i64, Moment),
        ttl_s: Option<i64>,
    ) -> Result<(), Violation> {
        match ttl_s {
            None => self.history.not_acknowledged(id),
            Some(0) => {
                invariants::may_have_ended(&self.history, id)?;
                self.history.not_acknowledged(id);
            }
            Some(ttl_s) => {
                invariants::ttl_is_granted(&self.history, id, ttl_s)?;
                self.history.acknowledged(id, sent);
            }
        }
        Ok(())
    }

    pub(crate) fn request_sent(&mut self, request_id: RequestId, request: &Request) {
        let ids = leases_named(request);
        if !ids.is_empty() && ids.iter().all(|id| self.history.is_granted(*id)) {
            self.named_by.insert(request_id, ids);
        }
    }

    /// Checks the end of a request: it may be refused for a missing lease only if one can have ended.
    pub(crate) fn request_ended(
        &mut self,
        request_id: RequestId,
        request: &Request,
        refusal: Option<Refusal>,
    ) -> Result<(), Violation> {
        let ids = self.named_by.remove(&request_id);
        let Some(ids) = ids.filter(|_| refusal == Some(Refusal::LeaseNotFound)) else {
            return Ok(());
        };
        let own_revocations = u64::from(matches!(request, Request::LeaseRevoke(_)));
        invariants::one_may_have_ended(&self.history, &ids, own_revocations)
    }

    pub(crate) fn revocation_acknowledged(&mut self, id: i64) {
        self.history.revocation_acknowledged(id);
    }

    /// Records that a client lost its connection before the answer.
    pub(crate) fn call_lost(&mut self, call: &Call) {
        match call {
            Call::GrantLease { id, .. } | Call::RenewLease { id, .. } => {
                self.history.not_acknowledged(*id);
            }
            Call::Request(id, _) => drop(self.named_by.remove(id)),
            Call::Defragment | Call::DisarmNoSpace | Call::Freeze(_) => {}
        }
    }

    /// Starts the time of a new process: the member has applied its log and begins to serve.
    pub(crate) fn member_started(&mut self) {
        self.paused_ms = 0;
        self.are_shut_out = false;
        self.history.member_started();
    }

    /// Returns how long the member has served, in milliseconds of its own time.
    pub(crate) fn member_ms(&self) -> u64 {
        self.history.now().member_ms
    }

    /// Returns the leases for puts: those that exist, and one that may have ended.
    pub(crate) fn ids_for_puts(&self) -> Vec<i64> {
        self.present.iter().copied().chain(self.history.newest_id()).collect()
    }

    /// Checks the leases of a member that has applied as much as any other.
    pub(crate) fn check(&mut self, held: &HeldLeases) -> Result<(), Violation> {
        invariants::check(&mut self.history, held)?;
        self.present = held.leases.keys().copied().collect();
        Ok(())
    }
}
