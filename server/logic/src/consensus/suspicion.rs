//! Elects a leader at once after the leader's process has exited, instead of after an election timeout.
//!
//! A follower that has heard from its leader within the election timeout is *sticky*: it ignores all candidates. A
//! follower that *suspects* an exit asks for pre-votes at once, and is not sticky. Any message of the leader ends the
//! suspicion. So does the election timeout, after which raft behaves alike by itself.
//!
//! Two members that grant each other a pre-vote would split the vote, and wait for a whole timeout. So candidates have a
//! [`Rank`], and a suspecting member answers only the highest that it has seen, its own included:
//!
//! ```text
//! member 1 suspects, and asks for pre-votes    member 2 is still sticky, and ignores the request
//! member 2 suspects, and asks for pre-votes    member 1 outranks it, and asks again instead of answering
//! member 2 withdraws, and grants the request   member 1 starts the real election
//! ```
//!
//! # Why this is safe
//!
//! A suspicion may be wrong. It changes only when a member campaigns, and which requests it ignores. Raft still decides
//! each vote by terms and logs, and allows any timing and any loss of messages. Reads and renewals are confirmed by a
//! quorum, so none of them relies on stickiness.
//!
//! A pre-vote raises no term. A healthy leader is therefore deposed only if a quorum suspects it or has lost it. Without
//! pre-votes one member could do that, so `--pre-vote=false` switches suspicions off.

use std::cmp::Reverse;

use raft::eraftpb::{Message, MessageType};
use raft::{INVALID_ID, Raft, RawNode, StateRole};

use super::log_view::LogView;

/// The suspicion of this member, if it has any.
#[derive(Default)]
pub(super) struct Suspicion(Option<Suspected>);

struct Suspected {
    leader_id: u64,
    term: u64,
    /// The ticks until the election timeout ends the stickiness of all followers.
    ticks_left: usize,
    /// The highest candidate so far.
    favorite: Rank,
    /// This member is the favorite, and has to ask for pre-votes.
    is_campaign_due: bool,
}

/// Orders candidates by their logs, as raft does. Between equal logs, the lower ID is higher.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    last_term: u64,
    last_index: u64,
    id: Reverse<u64>,
}

impl Suspicion {
    /// Begins a suspicion if this member votes, and follows `leader_id`.
    pub(super) fn begin(&mut self, raft: &Raft<LogView>, leader_id: u64) {
        let follows = raft.state == StateRole::Follower && raft.leader_id == leader_id;
        if !follows || !raft.pre_vote || !raft.promotable() {
            return;
        }
        let log = &raft.raft_log;
        let own =
            Rank { last_term: log.last_term(), last_index: log.last_index(), id: Reverse(raft.id) };
        self.0 = Some(Suspected {
            leader_id,
            term: raft.term,
            ticks_left: raft.election_timeout().saturating_sub(raft.election_elapsed),
            favorite: own,
            is_campaign_due: true,
        });
    }

    pub(super) fn end(&mut self) {
        self.0 = None;
    }

    pub(super) fn tick(&mut self) {
        self.0.take_if(|suspected| {
            suspected.ticks_left = suspected.ticks_left.saturating_sub(1);
            suspected.ticks_left == 0
        });
    }

    pub(super) fn is_campaign_due(&self, raft: &Raft<LogView>) -> bool {
        self.0.as_ref().is_some_and(|it| it.is_campaign_due && it.term == raft.term)
    }

    /// Notes a campaign. Raft skips it while a change of the members is not applied, and then it stays due.
    pub(super) fn campaigned(&mut self, raft: &Raft<LogView>) {
        if let Some(suspected) = &mut self.0 {
            suspected.is_campaign_due = raft.state == StateRole::Follower;
        }
    }

    /// Passes a message to raft, unless the message is the request of an outranked candidate.
    pub(super) fn step(
        &mut self,
        node: &mut RawNode<LogView>,
        message: Message,
    ) -> raft::Result<()> {
        self.0.take_if(|it| it.leader_id == message.from || it.term != node.raft.term);
        let kind = message.get_msg_type();
        let is_pre_vote = kind == MessageType::MsgRequestPreVote;
        let is_request = is_pre_vote || kind == MessageType::MsgRequestVote;
        let is_for_later_term = is_request && message.term > node.raft.term;
        let Some(suspected) = self.0.as_mut().filter(|_| is_for_later_term) else {
            return node.step(message);
        };
        if is_pre_vote && !suspected.choose(&mut node.raft, &message) {
            return Ok(());
        }
        // For a request, raft reads this setting only to decide whether the member is sticky.
        let check_quorum = std::mem::replace(&mut node.raft.check_quorum, false);
        let stepped = node.step(message);
        node.raft.check_quorum = check_quorum;
        stepped
    }
}

impl Suspected {
    /// Compares the sender of a request for a pre-vote with the favorite. Returns whether the sender is the favorite now.
    fn choose(&mut self, raft: &mut Raft<LogView>, request: &Message) -> bool {
        let candidate = Rank {
            last_term: request.log_term,
            last_index: request.index,
            id: Reverse(request.from),
        };
        if candidate < self.favorite {
            // The sender was perhaps still sticky when this member asked.
            self.is_campaign_due = self.favorite.id == Reverse(raft.id);
            return false;
        }
        self.favorite = candidate;
        self.is_campaign_due = false;
        if raft.state == StateRole::PreCandidate {
            raft.become_follower(self.term, INVALID_ID);
        }
        true
    }
}
