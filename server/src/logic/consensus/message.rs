//! The messages between members.

use bytes::Bytes;
use prost::Message as _;
use raft::eraftpb::{self, EntryType, MessageType};

use super::checks;
use super::error::DecodeError;

/// A message from one member to another. The network may lose it, but must not deliver it twice.
///
/// The entries in a message share their memory with the log. The transport encodes the message, so that the
/// owner thread need not copy them.
#[derive(Clone, Debug, PartialEq)]
pub struct Message(eraftpb::Message);

/// The protobuf form of a [`Message`], for a transport that nests it in a request.
pub(crate) type WireMessage = eraftpb::Message;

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
        Ok(Self(message))
    }

    pub fn encode(&self) -> Bytes {
        self.0.encode_to_vec().into()
    }

    /// Returns the length of [`Message::encode`] in bytes, without encoding.
    pub fn encoded_len(&self) -> usize {
        self.0.encoded_len()
    }

    /// Returns the ID of the receiver.
    pub fn to(&self) -> u64 {
        self.0.to
    }

    /// Returns the ID of the sender.
    pub fn from(&self) -> u64 {
        self.0.from
    }

    /// Returns the term of the sender, or the term for which it campaigns. Forwarded messages have term 0.
    pub fn term(&self) -> u64 {
        self.0.term
    }

    /// Returns the commit index that the sender reports.
    pub fn commit_index(&self) -> u64 {
        self.0.commit
    }

    pub fn kind(&self) -> MessageKind {
        kind(&self.0).expect("`decode` refuses other kinds, and raft sends none")
    }

    /// Returns the commands that another member asks the leader to propose.
    pub fn forwarded_commands(&self) -> impl Iterator<Item = Bytes> {
        let entries = match self.kind() {
            MessageKind::Propose => self.0.entries.as_slice(),
            _ => &[],
        };
        let is_command = |entry: &&eraftpb::Entry| entry.get_entry_type() == EntryType::EntryNormal;
        entries.iter().filter(is_command).map(|entry| entry.data.clone())
    }

    /// Drops the forwarded commands that `keep` refuses. Returns `None` if that leaves a proposal empty.
    pub fn retain_forwarded(mut self, keep: impl Fn(&Bytes) -> bool) -> Option<Self> {
        if self.kind() != MessageKind::Propose {
            return Some(self);
        }
        let entries = &mut self.0.entries;
        entries
            .retain(|entry| entry.get_entry_type() != EntryType::EntryNormal || keep(&entry.data));
        (!entries.is_empty()).then_some(self)
    }

    pub(super) fn from_raft(message: eraftpb::Message) -> Self {
        Self(message)
    }

    pub(super) fn as_raft(&self) -> &eraftpb::Message {
        &self.0
    }

    pub(crate) fn into_raft(self) -> WireMessage {
        self.0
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
