//! Changes of the member list.
//!
//! One entry changes two lists: raft's IDs of voters and learners, and the state machine's names and URLs. Only the
//! leader proposes changes, one at a time:
//!
//! ```text
//! request    wait for the turn -> check connections and progress -> propose
//! entry      every member checks it by replicated state -> raft -> member list
//! ```
//!
//! An added voter first receives the log without a vote. The leader promotes it once it has caught up.

use std::collections::VecDeque;

use bytes::Bytes;

use super::event::Committed;
use super::{Effect, Fatal, Replica, Reply, RequestError, RequestId};
use crate::consensus::Entry;
use crate::state_machine::{
    Application, ConfChange, ConfChangeKind, FatalError, Member, MembershipError, Response,
};

/// A member has caught up if it lacks at most this many entries of the leader's log, and at most a tenth of it.
const LAG_ENTRIES_MAX: u64 = 1000;

/// Returns whether a member with the entries up to `matched` has caught up with a log that ends at `last`.
pub(super) fn has_caught_up(matched: u64, last: u64) -> bool {
    last.saturating_sub(matched) <= LAG_ENTRIES_MAX.min(last / 10)
}

/// The checks of the leader before it proposes a change.
#[derive(Clone, Copy, Debug)]
pub struct MembershipConfig {
    /// Refuses changes that could leave the cluster without a quorum.
    pub is_strict: bool,
    pub learners_max: usize,
    /// A strict leader counts peers that have been connected for this many ticks.
    pub connected_ticks_min: u64,
}

impl Default for MembershipConfig {
    /// Returns etcd's defaults for ticks of 100 ms.
    fn default() -> Self {
        Self { is_strict: true, learners_max: 1, connected_ticks_min: 50 }
    }
}

/// Requested changes that wait, because raft accepts one at a time.
#[derive(Default)]
pub(super) struct MemberChanges(VecDeque<(RequestId, ConfChange)>);

impl Replica {
    /// Lets a requested change wait for its turn. `change` is an encoded [`ConfChange`].
    pub(super) fn request_member_change(&mut self, id: RequestId, change: &Bytes) {
        let change = ConfChange::decode(change).expect("the handle has encoded the change");
        self.pending.proposals.wait(id, self.deadline_tick());
        self.pending.member_changes.0.push_back((id, change));
    }

    /// Proposes the next change if this member leads and no change is under way.
    ///
    /// A member that does not lead refuses all of them. The caller then asks the leader.
    pub(super) fn propose_member_changes(&mut self, effects: &mut Vec<Effect>) {
        if !self.consensus.is_leader() {
            for (id, _) in std::mem::take(&mut self.pending.member_changes.0) {
                self.refuse_member_change(id, Reply::Failed(RequestError::NoLeader), effects);
            }
            return;
        }
        while self.consensus.can_change_members()
            && let Some((id, change)) = self.pending.member_changes.0.pop_front()
        {
            if !self.pending.proposals.keep_if_open(id, effects) {
                continue;
            }
            if let Err(error) = self.check_member_change(&change) {
                let term = self.consensus.soft_state().term;
                let committed = Committed { term, result: Err(error.into()), pin: None };
                self.refuse_member_change(id, Reply::Committed(committed), effects);
            } else if self.removes_leader(&change) {
                // The next leader proposes the removal, so the others need no election timeout.
                self.hand_over();
                self.pending.member_changes.0.push_front((id, change));
                return;
            } else if let Err(error) = self.consensus.propose_conf_change(change.encode())
                && self.pending.proposals.take(id)
            {
                self.pending.proposals.refuse(id, &error, effects);
            }
        }
    }

    /// Lets an added voter vote once it has caught up.
    pub(super) fn promote_added_voter(&mut self) {
        if !self.consensus.can_change_members() {
            return;
        }
        let caught_up = self.added_voters().find(|member| self.is_in_sync(member));
        if let Some(id) = caught_up.map(|member| member.id) {
            let member = Member { id, ..Member::default() };
            let change = ConfChange { id: 0, kind: ConfChangeKind::Promote, member };
            // After a refusal by raft, the next tick tries again.
            let _ = self.consensus.propose_conf_change(change.encode());
        }
    }

    /// Returns the members that get a vote once they have caught up.
    pub(super) fn added_voters(&self) -> impl Iterator<Item = &Member> {
        let voters = &self.progress.conf_state.voters;
        self.machine.members().filter(|member| !member.is_learner && !voters.contains(&member.id))
    }

    fn refuse_member_change(&mut self, id: RequestId, reply: Reply, effects: &mut Vec<Effect>) {
        if self.pending.proposals.take(id) {
            effects.push(Effect::Reply { id, reply });
        }
    }

    fn removes_leader(&self, change: &ConfChange) -> bool {
        let own_id = self.config.member.id;
        change.kind == ConfChangeKind::Remove
            && change.member.id == own_id
            && self.successor().is_some()
    }

    /// Checks a change as etcd does, in the same order.
    fn check_member_change(&self, change: &ConfChange) -> Result<(), MembershipError> {
        let id = change.member.id;
        match change.kind {
            ConfChangeKind::Add => self.check_addition(&change.member)?,
            ConfChangeKind::Promote => self.check_promotion(id)?,
            ConfChangeKind::Remove => self.check_removal(id)?,
            ConfChangeKind::AddVoter | ConfChangeKind::Update => {}
        }
        self.machine.check_conf_change(change, &self.progress.conf_state)?;
        let learners = self.machine.members().filter(|member| member.is_learner).count();
        let adds_learner = change.kind == ConfChangeKind::Add && change.member.is_learner;
        match adds_learner && learners >= self.config.membership.learners_max {
            true => Err(MembershipError::TooManyLearners),
            false => Ok(()),
        }
    }

    fn check_addition(&self, member: &Member) -> Result<(), MembershipError> {
        // A lone member can always be joined.
        if !self.config.membership.is_strict || self.voters().count() == 1 {
            return Ok(());
        }
        let voters_after = self.voters().count() + 1;
        if !member.is_learner && self.voters().filter(is_started).count() < quorum(voters_after) {
            return Err(MembershipError::TooFewStarted);
        }
        match self.healthy_voters() < quorum(voters_after) {
            true => Err(MembershipError::Unhealthy),
            false => Ok(()),
        }
    }

    fn check_promotion(&self, id: u64) -> Result<(), MembershipError> {
        let member = self.machine.members().find(|member| member.id == id);
        let member = member.ok_or(MembershipError::NotFound)?;
        if !self.is_in_sync(member) {
            return Err(MembershipError::NotInSync);
        }
        let started_after = self.voters().filter(is_started).count() + 1;
        let is_strict = self.config.membership.is_strict;
        if is_strict && started_after < quorum(self.voters().count() + 1) {
            return Err(MembershipError::TooFewStarted);
        }
        if member.is_learner { Ok(()) } else { Err(MembershipError::NotLearner) }
    }

    fn check_removal(&self, id: u64) -> Result<(), MembershipError> {
        let is_learner = self.machine.members().any(|member| member.id == id && member.is_learner);
        if !self.config.membership.is_strict || is_learner {
            return Ok(());
        }
        let others = || self.voters().filter(|member| member.id != id);
        if others().filter(is_started).count() < quorum(others().count()) {
            return Err(MembershipError::TooFewStarted);
        }
        let is_active = id == self.config.member.id || self.leadership.is_connected(id);
        match is_active && self.healthy_voters() <= quorum(self.voters().count() - 1) {
            true => Err(MembershipError::Unhealthy),
            false => Ok(()),
        }
    }

    /// Returns the members that vote, or will vote once they have caught up.
    pub(super) fn voters(&self) -> impl Iterator<Item = &Member> {
        self.machine.members().filter(|member| !member.is_learner)
    }

    /// Counts the voters that have been connected for a while, and this member.
    pub(super) fn healthy_voters(&self) -> usize {
        let since = self.now_tick.checked_sub(self.config.membership.connected_ticks_min);
        let is_healthy = |member: &&Member| {
            let connected = self.leadership.connected_since(member.id);
            member.id == self.config.member.id || connected.is_some_and(|tick| Some(tick) <= since)
        };
        self.voters().filter(is_healthy).count()
    }

    /// Returns whether a member has started, is connected and has caught up with this leader.
    fn is_in_sync(&self, member: &Member) -> bool {
        let own_id = self.config.member.id;
        if member.id == own_id {
            return true;
        }
        let progress = self.consensus.status().progress;
        let matched = |id| {
            progress.iter().find(|known| known.id == id).map_or(0, |known| known.matched_index)
        };
        is_started(&member)
            && self.leadership.is_connected(member.id)
            && has_caught_up(matched(member.id), matched(own_id))
    }

    /// Applies a committed change to raft's configuration and to the member list, unless the state machine refuses
    /// it. A refusal is a reply, because every member refuses alike.
    ///
    /// # Errors
    /// [`Fatal`] if the change cannot be read, or if raft refuses what the state machine accepted.
    pub(super) fn apply_conf_change(
        &mut self,
        entry: &Entry,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Fatal> {
        let (index, term) = (entry.index, entry.term);
        let change = ConfChange::decode_committed(&entry.data)
            .map_err(|source| FatalError::Command { index, source })?;
        let result = match self.machine.check_conf_change(&change, &self.progress.conf_state) {
            Ok(()) => {
                let conf_state = self
                    .consensus
                    .apply_conf_change(entry)
                    .map_err(|source| Fatal::Refused { index, source })?;
                self.progress.conf_state = conf_state.clone();
                effects.push(Effect::PersistConfState { index, term, conf_state });
                self.machine.apply_conf_change(&change);
                Ok(Response::Members(self.members()))
            }
            Err(error) => Err(error.into()),
        };
        self.answer(Application { id: change.id, result }, effects);
        Ok(())
    }
}

/// Returns whether a member has ever started: it then published its name.
fn is_started(member: &&Member) -> bool {
    !member.name.is_empty()
}

fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}
