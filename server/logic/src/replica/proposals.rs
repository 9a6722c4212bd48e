//! Collects commands into one batch per turn, proposes the batch, and lets the requests wait until their
//! commands are applied.
//!
//! A command waits here while there is no leader, and is proposed again if a former leader has lost it. Both happen only
//! while its client waits. [`CallState`] explains the harm of a command that outlives its call.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use super::Replica;
use super::event::{Effect, Reply, RequestError, RequestId};
use crate::consensus::{CallState, Consensus, ProposeError};
use crate::mvcc::Outcome;
use crate::state_machine::{ApplyError, Response};

/// The most committed entries that wait to be applied while proposals are still accepted; etcd's bound.
const APPLY_GAP_MAX: u64 = 5000;

/// The most bytes of such entries. Raft bounds what is not committed, and
/// [`FlushLimits`](super::FlushLimits) bounds what is applied but not flushed.
const APPLY_GAP_BYTES_MAX: usize = 64 << 20;

/// The most bytes of commands that wait for a leader.
const HELD_BYTES_MAX: usize = 64 << 20;

/// An observer waits this many request timeouts after its request has timed out, which is about a minute.
const LATE_TIMEOUTS: u64 = 8;

/// The most observers that wait beyond their requests. Further ones never learn their outcome.
const LATE_OBSERVERS_MAX: usize = 1024;

/// Gets the outcome of a write if this member applies it, even after the call has ended. It is dropped without a call
/// if the write was refused or is known to be lost, or after [`LATE_TIMEOUTS`]. It runs on the owner thread.
pub type Observer = Arc<dyn Fn(&Outcome) + Send + Sync>;

/// The client's side of a proposal.
#[derive(Clone, Default)]
pub struct Proposer {
    pub call: CallState,
    pub observer: Option<Observer>,
}

/// The next batch of commands, and the requests whose commands are not applied yet.
#[derive(Default)]
pub(super) struct Proposals {
    /// Commands, each with the request that waits for it. Internal commands have none.
    batch: Vec<(Option<RequestId>, Bytes)>,
    /// Waiting requests. IDs and deadlines grow together.
    waiting: BTreeMap<RequestId, Waiting>,
    /// The term of the last batch.
    term: u64,
    /// Requests whose commands were proposed before `term`, and may be lost.
    in_doubt: Vec<RequestId>,
    /// The observers of requests that have timed out, each with the tick at which it is dropped.
    late_observers: BTreeMap<RequestId, (u64, Observer)>,
    /// Requests that were refused, abandoned or timed out since the start.
    pub(super) failed: u64,
}

struct Waiting {
    deadline_tick: u64,
    /// `None` for a change of the member list, which is never repeated.
    command: Option<Bytes>,
    /// `None` if the owner of the replica names none. The request then counts as open until its deadline.
    proposer: Option<Proposer>,
}

impl Waiting {
    fn call(&self) -> Option<&CallState> {
        self.proposer.as_ref().map(|proposer| &proposer.call)
    }

    fn is_abandoned(&self) -> bool {
        self.call().is_some_and(CallState::has_ended)
    }

    fn into_observer(self) -> Option<Observer> {
        self.proposer?.observer
    }
}

impl Proposals {
    /// Adds a client's command to the next batch.
    fn add(&mut self, id: RequestId, command: Bytes, deadline_tick: u64) {
        self.batch.push((Some(id), command.clone()));
        self.waiting.insert(id, Waiting { deadline_tick, command: Some(command), proposer: None });
    }

    /// Adds a command of this member to the next batch. No request waits for it.
    pub(super) fn add_internal(&mut self, command: Bytes) {
        self.batch.push((None, command));
    }

    /// Lets a request wait until its entry is applied.
    pub(super) fn wait(&mut self, id: RequestId, deadline_tick: u64) {
        self.waiting.insert(id, Waiting { deadline_tick, command: None, proposer: None });
    }

    pub(super) fn waiting_count(&self) -> usize {
        self.waiting.len()
    }

    /// Proposes the batch as one message to raft. Returns whether raft accepted it.
    ///
    /// A refused batch is in no log. Its requests fail at once. Internal commands are dropped; the code that
    /// added them adds them again if they are still needed.
    fn send(&mut self, consensus: &mut Consensus, effects: &mut Vec<Effect>) -> bool {
        self.follow_term(consensus.soft_state().term);
        self.drop_abandoned(effects);
        if !consensus.can_propose() {
            self.hold(effects);
            return false;
        }
        let (ids, commands): (Vec<_>, Vec<_>) = std::mem::take(&mut self.batch).into_iter().unzip();
        let call_of = |id: &Option<RequestId>| self.waiting.get(id.as_ref()?)?.call().cloned();
        let calls = ids.iter().map(call_of).collect();
        let Err(error) = consensus.propose_for_calls(commands, calls) else { return true };
        for id in ids.into_iter().flatten() {
            if self.take(id) {
                self.refuse(id, &error, effects);
            }
        }
        false
    }

    /// Removes the commands from the batch whose calls have ended. The batch has only commands that are in no log.
    fn drop_abandoned(&mut self, effects: &mut Vec<Effect>) {
        let mut batch = std::mem::take(&mut self.batch);
        batch.retain(|(id, _)| id.is_none_or(|id| self.keep_if_open(id, effects)));
        self.batch = batch;
    }

    /// Returns whether the client of a request still waits. If not, forgets the request, whose command is in no log.
    ///
    /// An abandoned request still gets a reply, because its turn and its share of a quota end only with that reply.
    pub(super) fn keep_if_open(&mut self, id: RequestId, effects: &mut Vec<Effect>) -> bool {
        let Some(waiting) = self.waiting.get(&id) else { return false };
        if !waiting.is_abandoned() {
            return true;
        }
        self.take(id);
        self.failed += 1;
        effects.push(Effect::Reply { id, reply: Reply::Failed(RequestError::Dropped) });
        false
    }

    /// Notes that a new term has begun. All commands that wait outside the batch were proposed in an earlier one.
    fn follow_term(&mut self, term: u64) {
        if term == self.term {
            return;
        }
        self.term = term;
        let batch: BTreeSet<RequestId> = self.batch.iter().filter_map(|(id, _)| *id).collect();
        self.in_doubt = self.waiting.keys().filter(|id| !batch.contains(id)).copied().collect();
    }

    /// Proposes lost commands again, after an entry of `term` was applied. Returns whether there were any.
    ///
    /// The terms of entries never decrease. So a command from an earlier term is either applied by now, or in no log that
    /// counts.
    pub(super) fn repeat_lost(&mut self, term: u64) -> bool {
        if term < self.term {
            return false;
        }
        let batched = self.batch.len();
        for id in std::mem::take(&mut self.in_doubt) {
            if let Some(Waiting { command: Some(command), .. }) = self.waiting.get(&id) {
                self.batch.push((Some(id), command.clone()));
            }
        }
        self.batch.len() > batched
    }

    /// Keeps the commands of clients until there is a leader, as etcd does, or until their deadline. Internal
    /// commands are dropped.
    fn hold(&mut self, effects: &mut Vec<Effect>) {
        self.batch.retain(|(id, _)| id.is_some());
        let mut held_bytes = 0;
        let mut fits = |(_, command): &(_, Bytes)| {
            held_bytes += command.len().max(1);
            held_bytes <= HELD_BYTES_MAX
        };
        let kept = self.batch.iter().take_while(|held| fits(held)).count();
        for id in self.batch.split_off(kept).into_iter().filter_map(|(id, _)| id) {
            if self.take(id) {
                self.failed += 1;
                let reply = Reply::Failed(RequestError::TooManyRequests);
                effects.push(Effect::Reply { id, reply });
            }
        }
    }

    /// Answers a request whose proposal raft refused.
    pub(super) fn refuse(
        &mut self,
        id: RequestId,
        error: &ProposeError,
        effects: &mut Vec<Effect>,
    ) {
        let error = match error {
            ProposeError::NoLeader => RequestError::NoLeader,
            ProposeError::TooMuchUncommitted => RequestError::TooManyRequests,
            _ => RequestError::Dropped,
        };
        self.failed += 1;
        effects.push(Effect::Reply { id, reply: Reply::Failed(error) });
    }

    /// Takes the result of an applied entry. Returns whether its request waited, so that the caller has to answer it.
    pub(super) fn applied(&mut self, id: RequestId, result: &Result<Response, ApplyError>) -> bool {
        let waiting = self.waiting.remove(&id);
        let has_waited = waiting.is_some();
        let observer = match waiting {
            Some(waiting) => waiting.into_observer(),
            None => self.late_observers.remove(&id).map(|(_, observer)| observer),
        };
        if let (Some(observer), Ok(Response::Kv(applied))) = (observer, result) {
            observer(&applied.outcome);
        }
        has_waited
    }

    /// Removes a waiting request. Returns whether it waited, so that the caller has to answer it.
    pub(super) fn take(&mut self, id: RequestId) -> bool {
        self.waiting.remove(&id).is_some()
    }

    /// Answers requests that reached their deadline. Their commands may still be applied, unless they wait for a leader.
    pub(super) fn expire(&mut self, now_tick: u64, request_ticks: u64, effects: &mut Vec<Effect>) {
        self.late_observers.retain(|_, (until_tick, _)| now_tick < *until_tick);
        let is_late = |waiting: &Waiting| waiting.deadline_tick <= now_tick;
        if !self.waiting.first_key_value().is_some_and(|(_, first)| is_late(first)) {
            return;
        }
        let is_id_late = |id: RequestId| self.waiting.get(&id).is_none_or(is_late);
        let late = self.batch.extract_if(.., |(id, _)| id.is_some_and(is_id_late));
        for id in late.filter_map(|(id, _)| id).collect::<Vec<_>>() {
            if self.take(id) {
                self.failed += 1;
                effects.push(Effect::Reply { id, reply: Reply::Failed(RequestError::NeverLed) });
            }
        }
        while let Some(first) = self.waiting.first_entry()
            && is_late(first.get())
        {
            self.failed += 1;
            let (id, waiting) = first.remove_entry();
            if let Some(observer) = waiting.into_observer()
                && self.late_observers.len() < LATE_OBSERVERS_MAX
            {
                self.late_observers
                    .insert(id, (now_tick + LATE_TIMEOUTS * request_ticks, observer));
            }
            effects.push(Effect::Reply { id, reply: Reply::Failed(RequestError::Timeout) });
        }
    }
}

impl Replica {
    /// Adds a client's command to the next batch, unless too many committed entries wait to be applied.
    pub(super) fn propose(&mut self, id: RequestId, command: Bytes, effects: &mut Vec<Effect>) {
        let gap = self.consensus.commit_index().saturating_sub(self.applied_index());
        if gap > APPLY_GAP_MAX || self.progress.waiting_bytes() > APPLY_GAP_BYTES_MAX {
            let reply = Reply::Failed(RequestError::TooManyRequests);
            effects.push(Effect::Reply { id, reply });
        } else {
            self.pending.proposals.add(id, command, self.deadline_tick());
        }
    }

    /// Names the client of a proposal. Call this between the request's event and the next [`Replica::settle`].
    pub fn set_proposer(&mut self, id: RequestId, proposer: Proposer) {
        if let Some(waiting) = self.pending.proposals.waiting.get_mut(&id) {
            waiting.proposer = Some(proposer);
        }
    }

    /// Proposes commands again that a former leader lost, unless their calls have ended.
    pub(super) fn repeat_lost_proposals(&mut self, effects: &mut Vec<Effect>) {
        if self.pending.proposals.repeat_lost(self.progress.applied_term) {
            self.send_proposals(effects);
            self.take_ready(effects);
        }
    }

    /// Proposes the leader's decisions on leases together with all collected commands.
    pub(super) fn send_proposals(&mut self, effects: &mut Vec<Effect>) {
        // The term is read in the same step in which the decisions are proposed. Otherwise a deposed leader
        // could revoke a lease that its successor has renewed.
        let term = self.leading_term();
        self.leases.propose(term, self.machine.lessor(), &mut self.pending.proposals);
        let is_accepted = self.pending.proposals.send(&mut self.consensus, effects);
        self.leases.proposed(is_accepted);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_commands_are_repeated_after_later_term() {
        let mut proposals = Proposals::default();
        proposals.follow_term(2);
        for id in [1, 2] {
            proposals.add(RequestId(id), format!("{id}").into(), 50);
        }
        proposals.wait(RequestId(3), 50);
        // The leader of term 2 gets these, and commits only the first.
        proposals.batch.clear();
        assert!(!proposals.repeat_lost(2), "the leader may still commit the second one");
        proposals.add(RequestId(4), "4".into(), 50);
        proposals.follow_term(3);
        assert!(proposals.take(RequestId(1)));
        assert!(!proposals.repeat_lost(2), "entries of term 2 may follow");
        assert!(proposals.repeat_lost(3));
        let ids: Vec<_> = proposals.batch.iter().filter_map(|(id, _)| *id).collect();
        assert_eq!(ids, [RequestId(4), RequestId(2)]);
        assert!(!proposals.repeat_lost(3));
    }

    #[test]
    fn command_without_leader_ends_as_in_no_log() {
        let mut proposals = Proposals::default();
        proposals.add(RequestId(1), "sent".into(), 50);
        proposals.batch.clear();
        proposals.add(RequestId(2), "held".into(), 51);
        let mut effects = Vec::new();
        proposals.expire(49, 50, &mut effects);
        assert!(effects.is_empty());
        proposals.expire(51, 50, &mut effects);
        let errors = effects.into_iter().map(|effect| match effect {
            Effect::Reply { id, reply: Reply::Failed(error) } => (id.0, error),
            other => panic!("{other:?}"),
        });
        let expected = [(2, RequestError::NeverLed), (1, RequestError::Timeout)];
        assert_eq!(errors.collect::<Vec<_>>(), expected);
    }
}
