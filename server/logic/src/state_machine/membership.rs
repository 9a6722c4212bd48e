//! Changes of the member list.
//!
//! Every member judges each committed change by [`StateMachine::check_conf_change`] before raft hears of it. Only
//! replicated state decides, so all members accept or refuse alike.
//!
//! ```text
//!                 raft                     member list
//! AddVoter        votes at once            only the first members of a cluster
//! Add             receives the log         a voter or a learner, as requested
//! Promote         votes from now on        a voter
//! ```
//!
//! An added voter does not count for the quorum before it has caught up. So adding a member never stops writes.

use bytes::Bytes;
use prost::Message as _;
use quorate_proto::{membershippb, raftpb};

use super::apply::StateMachine;
use super::command::CommandError;
use super::flush::Table;
use super::records::Member;
use crate::consensus::ConfState;

/// A change of the member list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfChange {
    /// The request that waits for the change, or 0.
    pub id: u64,
    pub kind: ConfChangeKind,
    /// The changed member. A promotion and a removal use only its ID, an update also its peer URLs.
    pub member: Member,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConfChangeKind {
    /// Adds a member that votes at once.
    AddVoter,
    /// Adds a member that receives the log, and votes after a promotion.
    Add,
    /// Lets a member vote.
    Promote,
    /// Replaces the peer URLs.
    Update,
    Remove,
}

/// Why a change of the member list is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    #[error("member not found")]
    NotFound,
    #[error("member ID already exists")]
    Exists,
    #[error("another member has one of the peer URLs")]
    UrlsExist,
    #[error("the member is not a learner")]
    NotLearner,
    /// Also: no voter would be left.
    #[error("not enough started members")]
    TooFewStarted,
    /// Found by the leader before it proposes, as all further ones.
    #[error("too many learners")]
    TooManyLearners,
    #[error("the learner has not caught up with the leader")]
    NotInSync,
    #[error("the leader is not connected to enough voters")]
    Unhealthy,
}

impl ConfChange {
    /// Encodes the data of an entry: `raftpb.ConfChange` with the member as its context.
    pub fn encode(&self) -> Bytes {
        let kind = match self.kind {
            ConfChangeKind::AddVoter | ConfChangeKind::Promote => {
                raftpb::ConfChangeType::ConfChangeAddNode
            }
            ConfChangeKind::Add => raftpb::ConfChangeType::ConfChangeAddLearnerNode,
            ConfChangeKind::Update => raftpb::ConfChangeType::ConfChangeUpdateNode,
            ConfChangeKind::Remove => raftpb::ConfChangeType::ConfChangeRemoveNode,
        };
        // The missing attributes tell a promotion from an addition.
        let context = match self.kind {
            ConfChangeKind::Promote | ConfChangeKind::Remove => {
                let member = membershippb::Member { id: self.member.id, ..Default::default() };
                member.encode_to_vec().into()
            }
            _ => self.member.encode(),
        };
        raftpb::ConfChange {
            id: Some(self.id),
            r#type: Some(kind as i32),
            node_id: Some(self.member.id),
            context: Some(context),
        }
        .encode_to_vec()
        .into()
    }

    /// Decodes the data of a committed entry.
    ///
    /// # Errors
    /// [`CommandError`]. The process must exit.
    pub fn decode_committed(data: &[u8]) -> Result<Self, CommandError> {
        raftpb::ConfChange::decode(data)?;
        Self::decode(data).ok_or(CommandError::Unknown)
    }

    /// Decodes the data of an entry. Returns `None` for a change that this version does not make.
    pub fn decode(data: &[u8]) -> Option<Self> {
        let change = raftpb::ConfChange::decode(data).ok()?;
        let record = membershippb::Member::decode(change.context()).ok()?;
        // The getter of prost would turn an unknown kind into an addition.
        let kind = match raftpb::ConfChangeType::try_from(change.r#type.unwrap_or(0)).ok()? {
            raftpb::ConfChangeType::ConfChangeAddNode if record.raft_attributes.is_none() => {
                ConfChangeKind::Promote
            }
            raftpb::ConfChangeType::ConfChangeAddNode => ConfChangeKind::AddVoter,
            raftpb::ConfChangeType::ConfChangeAddLearnerNode => ConfChangeKind::Add,
            raftpb::ConfChangeType::ConfChangeUpdateNode => ConfChangeKind::Update,
            raftpb::ConfChangeType::ConfChangeRemoveNode => ConfChangeKind::Remove,
        };
        let member = Member::decode(change.context())?;
        (member.id == change.node_id()).then(|| Self { id: change.id(), kind, member })
    }
}

impl StateMachine {
    /// Checks a change against the member list. `conf_state` is raft's configuration after the last applied entry.
    ///
    /// # Errors
    /// Returns the reason for the client. The change must not reach raft.
    pub(crate) fn check_conf_change(
        &self,
        change: &ConfChange,
        conf_state: &ConfState,
    ) -> Result<(), MembershipError> {
        let id = change.member.id;
        if self.removed.contains(&id) {
            return Err(MembershipError::NotFound);
        }
        let is_known = self.members.contains_key(&id);
        match change.kind {
            ConfChangeKind::AddVoter | ConfChangeKind::Add if is_known => {
                Err(MembershipError::Exists)
            }
            ConfChangeKind::AddVoter | ConfChangeKind::Add => self.check_urls(&change.member),
            _ if !is_known => Err(MembershipError::NotFound),
            ConfChangeKind::Promote if conf_state.voters.contains(&id) => {
                Err(MembershipError::NotLearner)
            }
            ConfChangeKind::Promote => Ok(()),
            ConfChangeKind::Update => self.check_urls(&change.member),
            ConfChangeKind::Remove if conf_state.voters == [id] => {
                Err(MembershipError::TooFewStarted)
            }
            ConfChangeKind::Remove => Ok(()),
        }
    }

    /// Refuses peer URLs of another member.
    fn check_urls(&self, member: &Member) -> Result<(), MembershipError> {
        let mut others = self.members().filter(|other| other.id != member.id);
        match others.any(|other| other.peer_urls.iter().any(|url| member.peer_urls.contains(url))) {
            true => Err(MembershipError::UrlsExist),
            false => Ok(()),
        }
    }

    /// Applies a change that [`StateMachine::check_conf_change`] accepted.
    pub fn apply_conf_change(&mut self, change: &ConfChange) {
        let id = change.member.id;
        match change.kind {
            ConfChangeKind::AddVoter | ConfChangeKind::Add => {
                self.put_member(change.member.clone());
            }
            ConfChangeKind::Promote => {
                if let Some(member) = self.members.get(&id).filter(|member| member.is_learner) {
                    self.put_member(Member { is_learner: false, ..member.clone() });
                }
            }
            ConfChangeKind::Update => {
                if let Some(member) = self.members.get(&id) {
                    let peer_urls = change.member.peer_urls.clone();
                    self.put_member(Member { peer_urls, ..member.clone() });
                }
            }
            ConfChangeKind::Remove => {
                self.members.remove(&id);
                self.removed.insert(id);
                self.mark(Table::Members, id_key(id), None);
                self.mark(Table::RemovedMembers, id_key(id), Some(Bytes::new()));
            }
        }
    }

    /// Takes what a member publishes about itself. The first incarnation stays: a member that has lost its data must not
    /// vote under its old ID.
    pub(super) fn set_attributes(&mut self, published: Member) {
        let Member { id, name, client_urls, incarnation, .. } = published;
        // The member may have been removed in the meantime.
        let Some(known) = self.members.get(&id) else { return };
        if known.incarnation == 0 || known.incarnation == incarnation {
            self.put_member(Member { name, client_urls, incarnation, ..known.clone() });
        }
    }

    pub(super) fn put_member(&mut self, member: Member) {
        self.mark(Table::Members, id_key(member.id), Some(member.encode()));
        self.members.insert(member.id, member);
    }
}

pub(super) fn id_key(id: u64) -> Bytes {
    Bytes::copy_from_slice(&id.to_be_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state_machine::TableRow;

    fn change(kind: ConfChangeKind, id: u64) -> ConfChange {
        let peer_urls = vec![format!("http://h{id}:2380")];
        ConfChange { id: 0, kind, member: Member { id, peer_urls, ..Member::default() } }
    }

    /// Members 1 and 2 vote, member 3 learns, member 4 was removed.
    fn machine() -> (StateMachine, ConfState) {
        let mut machine = StateMachine::default();
        for (kind, id) in [
            (ConfChangeKind::AddVoter, 1),
            (ConfChangeKind::AddVoter, 2),
            (ConfChangeKind::Add, 3),
            (ConfChangeKind::Add, 4),
            (ConfChangeKind::Remove, 4),
        ] {
            let mut change = change(kind, id);
            change.member.is_learner = kind == ConfChangeKind::Add;
            machine.apply_conf_change(&change);
        }
        (machine, ConfState { voters: vec![1, 2], learners: vec![3] })
    }

    #[test]
    fn changes_survive_encoding() {
        for kind in [
            ConfChangeKind::AddVoter,
            ConfChangeKind::Add,
            ConfChangeKind::Promote,
            ConfChangeKind::Update,
            ConfChangeKind::Remove,
        ] {
            let mut change = ConfChange { id: 3, ..change(kind, 9) };
            if matches!(kind, ConfChangeKind::Promote | ConfChangeKind::Remove) {
                change.member = Member { id: 9, ..Member::default() };
            }
            assert_eq!(ConfChange::decode(&change.encode()), Some(change));
        }
        assert_eq!(ConfChange::decode(b"\x08\x01"), None);
    }

    #[test]
    fn impossible_changes_are_refused() {
        use ConfChangeKind::{Add, AddVoter, Promote, Remove, Update};
        let (machine, conf_state) = machine();
        for (kind, id, expected) in [
            (Add, 1, Err(MembershipError::Exists)),
            (AddVoter, 1, Err(MembershipError::Exists)),
            (Add, 4, Err(MembershipError::NotFound)),
            (Add, 5, Ok(())),
            (Promote, 1, Err(MembershipError::NotLearner)),
            (Promote, 3, Ok(())),
            (Promote, 5, Err(MembershipError::NotFound)),
            (Update, 1, Ok(())),
            (Update, 4, Err(MembershipError::NotFound)),
            (Remove, 1, Ok(())),
            (Remove, 4, Err(MembershipError::NotFound)),
        ] {
            let found = machine.check_conf_change(&change(kind, id), &conf_state);
            assert_eq!(found, expected, "{kind:?} {id}");
        }
        for (kind, id) in [(Add, 5), (Update, 2)] {
            let mut taken = change(kind, id);
            taken.member.peer_urls.push("http://h1:2380".into());
            let found = machine.check_conf_change(&taken, &conf_state);
            assert_eq!(found, Err(MembershipError::UrlsExist));
        }
        let last = ConfState { voters: vec![1], learners: vec![3] };
        let found = machine.check_conf_change(&change(Remove, 1), &last);
        assert_eq!(found, Err(MembershipError::TooFewStarted));
    }

    #[test]
    fn first_incarnation_stays() {
        let (mut machine, _) = machine();
        let published = |name: &str, incarnation| {
            let name = name.to_owned();
            Member { id: 1, name, incarnation, ..Member::default() }
        };
        machine.set_attributes(published("old", 0));
        machine.set_attributes(published("one", 7));
        machine.set_attributes(published("wiped", 8));
        machine.set_attributes(Member { id: 4, ..published("removed", 7) });
        let member = &machine.members[&1];
        assert_eq!((member.name.as_str(), member.incarnation), ("one", 7));
        assert_eq!(member.peer_urls, ["http://h1:2380"]);
        assert!(!machine.members.contains_key(&4));
    }

    #[test]
    fn promotion_keeps_name_and_removal_is_recorded() {
        let (mut machine, _) = machine();
        machine.members.get_mut(&3).unwrap().name = "three".into();
        machine.apply_conf_change(&change(ConfChangeKind::Promote, 3));
        let promoted = &machine.members[&3];
        assert_eq!((promoted.name.as_str(), promoted.is_learner), ("three", false));
        let removed =
            TableRow { table: Table::RemovedMembers, key: id_key(4), value: Some(Bytes::new()) };
        assert!(machine.take_dirty().contains(&removed));
        assert!(machine.take_dirty().is_empty());
    }
}
