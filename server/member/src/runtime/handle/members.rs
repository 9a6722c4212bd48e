//! Requests that the leader alone can answer: changes of the member list, and another leader.

use std::sync::atomic::Ordering;

use quorate_logic::consensus::TransferError;
use quorate_logic::state_machine::{ConfChange, ConfChangeKind, Member, MembershipError};

use super::{
    Answer, ApplyError, Event, Handle, OpenCall, Question, Reply, RequestError, Response, Stop,
    unexpected,
};

/// Why the member list did not change. After [`RequestError::Timeout`] it may still change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    #[error(transparent)]
    Refused(#[from] MembershipError),
    #[error(transparent)]
    Request(#[from] RequestError),
}

impl Handle {
    /// Has the leader change the member list, and returns the new list. As in etcd, only the transport limits the
    /// length of URLs.
    ///
    /// The request keeps waiting for the asked member after an election. Only that member knows whether the change has
    /// entered its log, and a leader that is to be removed responds after it has transferred leadership.
    ///
    /// # Errors
    /// [`ChangeError`]
    pub async fn change_members(
        &self,
        kind: ConfChangeKind,
        member: Member,
    ) -> Result<Vec<Member>, ChangeError> {
        if member.id == 0 {
            return Err(MembershipError::NotFound.into());
        }
        let change = ConfChange { id: 0, kind, member };
        let asked = async {
            loop {
                match self.ask_leader(Question::ChangeMembers(change.clone())).await {
                    Ok(Answer::Members(changed)) => return Ok(changed),
                    // The change is in no log. Wait for the next leader, and ask that one.
                    Err(RequestError::NoLeader) => self.linearize().await?,
                    Err(error) => return Err(error),
                    Ok(_) => return Err(RequestError::NoLeader),
                }
            }
        };
        Ok(self.in_time(asked).await??)
    }

    /// Answers [`Question::ChangeMembers`] as the leader.
    pub(super) async fn change_members_here(
        &self,
        change: ConfChange,
    ) -> Result<Answer, RequestError> {
        let permit = self.admit(change.encode().len()).await?;
        let id = self.next_id();
        let change = ConfChange { id: id.0, ..change }.encode();
        let event = Event::ProposeConfChange { id, change };
        let call = OpenCall::default();
        let reply = self.ask_admitted(id, event, Some(permit), Some(call.proposer(None)));
        match self.begin_wait(Some("propose")).end_with(self.in_time(reply).await)? {
            Reply::Committed(committed) => match committed.result {
                Ok(Response::Members(members)) => Ok(Answer::Members(Ok(members))),
                Err(ApplyError::Membership(error)) => Ok(Answer::Members(Err(error))),
                result => unreachable!("a change of the member list was answered with {result:?}"),
            },
            reply => unexpected(&reply),
        }
    }

    /// Hands leadership over to the member `to`, or to the best successor, and waits until that member leads.
    ///
    /// # Errors
    /// [`RequestError::Timeout`] if this member still leads after an election timeout. The inner error says why the
    /// transfer was refused.
    pub async fn transfer_leader(
        &self,
        to: Option<u64>,
    ) -> Result<Result<(), TransferError>, RequestError> {
        let id = self.next_id();
        match self.ask_in_time(id, Event::TransferLeader { id, to }).await? {
            Reply::LeaderMoved(moved) => Ok(moved),
            reply => unexpected(&reply),
        }
    }

    /// A member that stops waits for [`Handle::hand_over`] for so many election timeouts.
    pub const HAND_OVER_TIMEOUTS: u32 = 2;

    /// Asks one successor after the other to lead, as [`Handle::transfer_leader`] does. The caller limits the time.
    pub async fn hand_over(&self) -> Result<Result<(), TransferError>, RequestError> {
        loop {
            match self.transfer_leader(None).await {
                Err(RequestError::Timeout) => {}
                moved => return moved,
            }
        }
    }

    /// Returns why a peer must stop, if it has no place in the cluster any more.
    ///
    /// The first incarnation of a member is in the log before that member votes. So a member that counts the vote of a
    /// peer also knows whether the peer has lost its data since.
    pub fn expulsion(&self, peer_id: u64, incarnation: u64) -> Option<Stop> {
        if self.is_removed(peer_id) {
            return Some(Stop::Removed);
        }
        let members = self.members();
        let known = members.iter().find(|member| member.id == peer_id)?;
        (![0, incarnation].contains(&known.incarnation)).then_some(Stop::DataLost)
    }

    /// Returns whether this member leads, as far as it knows.
    pub fn is_leader(&self) -> bool {
        let status = self.status();
        let leader_id = status.raft.leader_id.load(Ordering::Relaxed);
        leader_id == status.member_id.load(Ordering::Relaxed)
    }
}
