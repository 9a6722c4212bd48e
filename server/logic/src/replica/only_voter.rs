//! Detects a disk that was rolled back to the time when its member was the only voter.
//!
//! Suppose that a user copies the disk of the single member A, grows the cluster to A, B and C, and later starts A on the
//! copy. A believes that it is the only voter, so it elects itself and acknowledges writes without any peer. B and C
//! continue the real history. Raft cannot notice that, and both sides may even lead the same term.
//!
//! # The proof
//!
//! Only a voter sends a heartbeat, an append or a vote request. A peer becomes a voter by an entry that the voters before
//! it have committed, and an only voter commits an entry by syncing it to its own disk. So an intact only voter has the
//! promotion of each such sender in its own log. If it has no such entry, its disk has lost it. The member exits for
//! good, so each other explanation has to be excluded:
//!
//! | the member is intact, and the sender | excluded because |
//! |---|---|
//! | has applied its promotion first, for example while this member restarted | the change is pending in this member's log |
//! | was a voter, and has been removed | this member has applied the removal |
//! | belongs to the cluster that this member has left by a recovery | the cluster IDs differ, so the peer port refuses it |
//! | belongs to the cluster that a restore with the same token has replaced | it knows another incarnation of this member |
//! | was added to a copy of this member's disk, and dials the original | it is a learner, which sends none of these messages |
//!
//! # Neither side may follow the other
//!
//! An only voter never needs a leader, so it passes none of these messages to Raft, even if they prove nothing. Otherwise
//! it would replace its own entries, which may be the last copy of acknowledged writes, or it would take its intact peers
//! for the rolled-back ones.
//!
//! The copy may also list B as a learner, and send B its own entries. So the peer connections withhold all messages from
//! a peer that knows of other voters (`Handle::is_behind`). That peer soon asks for votes, which is the proof.
//!
//! # Limits
//!
//! While all peers are down or cut off, nothing can reveal the rollback. The same holds if the
//! cluster has removed or replaced the member, because its peers then send it nothing.
//!
//! An earlier process on the same copy may have accepted writes. If the member cannot compare its
//! keys with a peer's, for example because the peers have compacted that revision, it exits with
//! "may have acknowledged writes on its own".

use super::{Fatal, Replica};
use crate::consensus::{Message, MessageKind};
use crate::state_machine::{ConfChange, ConfChangeKind};

/// The facts from which a rolled-back only voter tells its user whether it has writes that its peers lack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reverted {
    /// The peer whose message has revealed the rollback.
    pub peer_id: u64,
    /// This process has acknowledged a write as the only voter. An earlier process on the same copy may have done so too.
    pub has_acknowledged: bool,
    /// The keys in memory show all committed entries of the WAL.
    pub has_applied_log: bool,
}

/// Returns whether a member gets such a message only in a cluster with several voters.
pub fn needs_several_voters(kind: MessageKind) -> bool {
    use MessageKind::{Append, Heartbeat, PreVote, Vote};
    matches!(kind, Heartbeat | Append | PreVote | Vote)
}

impl Replica {
    /// Checks a message before [`Replica::handle`] gets it. `knows_incarnation` tells whether the sender lists this member
    /// with the incarnation of its present disk.
    ///
    /// # Errors
    /// [`Fatal::RolledBack`]: the process must end. The header has the proof.
    pub fn check_only_voter(
        &mut self,
        message: &Message,
        knows_incarnation: impl FnOnce() -> bool,
    ) -> Result<(), Fatal> {
        if !needs_several_voters(message.kind()) {
            return Ok(());
        }
        self.check_voting_peer(message.from(), knows_incarnation)
    }

    /// As [`Replica::check_only_voter`], for a peer that is known to have sent a message that only a voter sends.
    ///
    /// # Errors
    /// [`Fatal::RolledBack`]: the process must end.
    pub fn check_voting_peer(
        &mut self,
        peer_id: u64,
        knows_incarnation: impl FnOnce() -> bool,
    ) -> Result<(), Fatal> {
        if !self.is_only_voter() {
            return Ok(());
        }
        let is_removed = self.machine.removed().any(|id| id == peer_id);
        let has_pending_change = self.consensus.pending_conf_changes().next().is_some();
        if is_removed || has_pending_change || !knows_incarnation() {
            return Ok(());
        }
        Err(self.end_as_reverted(peer_id))
    }

    /// Notes that a message of `peer_id` has revealed the rollback, and returns the error with which the process ends.
    pub(super) fn end_as_reverted(&mut self, peer_id: u64) -> Fatal {
        self.leadership.reverted = Some(Reverted {
            peer_id,
            has_acknowledged: self.leadership.has_acknowledged_alone,
            has_applied_log: self.leading_term().is_some() && self.progress.is_idle(),
        });
        let (_, last_index) = self.consensus.last_entry();
        Fatal::RolledBack { index: last_index + 1 }
    }

    pub fn reverted(&self) -> Option<Reverted> {
        self.leadership.reverted
    }

    pub(super) fn note_acknowledged_write(&mut self) {
        self.leadership.has_acknowledged_alone |= self.is_only_voter();
    }

    /// Returns the voters, and the members whose promotion is committed but not applied yet. A starting member thus
    /// knows its latest voters before it has replayed its log.
    pub fn committed_voters(&self) -> Vec<u64> {
        let commit_index = self.consensus.commit_index();
        let committed =
            self.consensus.pending_conf_changes().filter(|entry| entry.index <= commit_index);
        let changes = committed.filter_map(|entry| ConfChange::decode(&entry.data));
        let gives_vote = |change: &ConfChange| {
            matches!(change.kind, ConfChangeKind::AddVoter | ConfChangeKind::Promote)
        };
        let promoted = changes.filter(gives_vote).map(|change| change.member.id);
        self.progress.conf_state.voters.iter().copied().chain(promoted).collect()
    }
}
