//! The messages between members.

use bytes::Bytes;
use prost::Message as _;
use raft::eraftpb::{self, EntryType, MessageType};

use super::EntryKind;
use super::call::CallState;
use super::checks;
use super::error::DecodeError;

/// A message from one member to another. The network may lose it, but must not deliver it twice.
///
/// The entries in a message share their memory with the log. The transport encodes the message, so that the
/// owner thread need not copy them.
#[derive(Clone, Debug, PartialEq)]
pub struct Message {
    raft: eraftpb::Message,
    /// The call of each entry, in a proposal that this member forwards. Empty in any other message, and never sent.
    calls: Vec<Option<CallState>>,
}

/// The protobuf form of a [`Message`], for a transport that nests it in a request.
pub type WireMessage = eraftpb::Message;

/// The kind of a message. The transport treats some kinds in a special way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MessageKind {
    /// Proposals that a follower forwards to the leader.
    Propose,
    /// Entries for a follower.
    Append,
    /// The entries are on the disk of the follower, or do not fit its log.
    AppendResponse,
    /// A member asks whether it would get a vote, before it starts an election.
    PreVote,
    PreVoteResponse,
    Vote,
    VoteResponse,
    Heartbeat,
    HeartbeatResponse,
    /// The leader transfers the leadership: the receiver starts an election at once.
    TimeoutNow,
    /// A follower asks the leader for the index that a linearizable read must wait for.
    ReadIndex,
    ReadIndexResponse,
}

impl Message {
    /// Decodes a message from the network.
    ///
    /// # Errors
    /// No correct member sends such a message. Drop it, and perhaps the connection.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let message = eraftpb::Message::decode(bytes).map_err(DecodeError::Malformed)?;
        checks::shape(&message)?;
        Ok(Self::from_raft(message))
    }

    pub fn encode(&self) -> Bytes {
        self.raft.encode_to_vec().into()
    }

    /// Returns the length of [`Message::encode`] in bytes, without encoding.
    pub fn encoded_len(&self) -> usize {
        self.raft.encoded_len()
    }

    /// Returns the ID of the receiver.
    pub fn to(&self) -> u64 {
        self.raft.to
    }

    /// Returns the ID of the sender.
    pub fn from(&self) -> u64 {
        self.raft.from
    }

    /// Returns the term of the sender, or the term for which it campaigns. Forwarded messages have term 0.
    pub fn term(&self) -> u64 {
        self.raft.term
    }

    /// Returns the commit index that the sender reports.
    pub fn commit_index(&self) -> u64 {
        self.raft.commit
    }

    pub fn kind(&self) -> MessageKind {
        kind(&self.raft).expect("`decode` refuses other kinds, and raft sends none")
    }

    /// Returns the commands that another member asks the leader to propose.
    pub fn forwarded_commands(&self) -> impl Iterator<Item = Bytes> {
        let entries = match self.kind() {
            MessageKind::Propose => self.raft.entries.as_slice(),
            _ => &[],
        };
        let is_command = |entry: &&eraftpb::Entry| entry.get_entry_type() == EntryType::EntryNormal;
        entries.iter().filter(is_command).map(|entry| entry.data.clone())
    }

    /// Returns the index, the kind and the data of each entry in an append or a forwarded proposal.
    pub fn entries(&self) -> impl Iterator<Item = (u64, EntryKind, &Bytes)> {
        let has_entries = matches!(self.kind(), MessageKind::Append | MessageKind::Propose);
        self.raft.entries.iter().filter(move |_| has_entries).map(|entry| {
            let is_command = entry.get_entry_type() == EntryType::EntryNormal;
            let kind = if is_command { EntryKind::Normal } else { EntryKind::ConfChange };
            (entry.index, kind, &entry.data)
        })
    }

    /// Returns the last index that the sender has on its disk, if this message accepts an append.
    pub fn acknowledged_index(&self) -> Option<u64> {
        (self.kind() == MessageKind::AppendResponse && !self.raft.reject).then_some(self.raft.index)
    }

    /// Drops the forwarded commands that `keep` refuses. Returns `None` if that leaves a proposal empty.
    pub(crate) fn retain_forwarded(mut self, keep: impl Fn(&Bytes) -> bool) -> Option<Self> {
        if self.kind() != MessageKind::Propose {
            return Some(self);
        }
        // The calls would no longer line up with the entries.
        self = self.without_abandoned()?;
        let entries = &mut self.raft.entries;
        entries
            .retain(|entry| entry.get_entry_type() != EntryType::EntryNormal || keep(&entry.data));
        (!entries.is_empty()).then_some(self)
    }

    /// Drops the forwarded commands whose calls have ended. Returns `None` if that leaves a proposal empty.
    pub fn without_abandoned(mut self) -> Option<Self> {
        if self.calls.is_empty() {
            return Some(self);
        }
        let mut calls = std::mem::take(&mut self.calls).into_iter();
        self.raft.entries.retain(|_| calls.next().flatten().is_none_or(|call| !call.has_ended()));
        (!self.raft.entries.is_empty()).then_some(self)
    }

    pub(super) fn from_raft(raft: eraftpb::Message) -> Self {
        Self { raft, calls: Vec::new() }
    }

    /// Returns a proposal for the leader, with the call of each entry.
    pub(super) fn forwarded(raft: eraftpb::Message, calls: Vec<Option<CallState>>) -> Self {
        Self { raft, calls }
    }

    pub(super) fn as_raft(&self) -> &eraftpb::Message {
        &self.raft
    }

    pub fn into_raft(self) -> WireMessage {
        self.raft
    }
}

/// Returns the kind of a message, or `None` if members do not send this kind. Raft uses some kinds only
/// inside a member.
pub(super) fn kind(message: &eraftpb::Message) -> Option<MessageKind> {
    // `get_msg_type` would return the first kind for an unknown number.
    Some(match MessageType::try_from(message.msg_type).ok()? {
        MessageType::MsgPropose => MessageKind::Propose,
        MessageType::MsgAppend => MessageKind::Append,
        MessageType::MsgAppendResponse => MessageKind::AppendResponse,
        MessageType::MsgRequestVote => MessageKind::Vote,
        MessageType::MsgRequestVoteResponse => MessageKind::VoteResponse,
        MessageType::MsgHeartbeat => MessageKind::Heartbeat,
        MessageType::MsgHeartbeatResponse => MessageKind::HeartbeatResponse,
        MessageType::MsgTimeoutNow => MessageKind::TimeoutNow,
        MessageType::MsgReadIndex => MessageKind::ReadIndex,
        MessageType::MsgReadIndexResp => MessageKind::ReadIndexResponse,
        MessageType::MsgRequestPreVote => MessageKind::PreVote,
        MessageType::MsgRequestPreVoteResponse => MessageKind::PreVoteResponse,
        MessageType::MsgHup
        | MessageType::MsgBeat
        | MessageType::MsgSnapshot
        | MessageType::MsgUnreachable
        | MessageType::MsgSnapStatus
        | MessageType::MsgCheckQuorum
        | MessageType::MsgTransferLeader => return None,
    })
}
