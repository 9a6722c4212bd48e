//! The errors of [`Consensus`](super::Consensus) and [`Message`](super::Message), one type per operation.

use prost::DecodeError as ProtobufError;

/// Why a raft node cannot start. The process must end.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConsensusError {
    /// The configuration contradicts itself.
    #[error("{0}")]
    Config(&'static str),
    /// The log has a gap, or an entry in the wrong place.
    #[error("the log has entry {found} where entry {expected} belongs")]
    LogHole { expected: u64, found: u64 },
    /// Terms never decrease along a log.
    #[error("entry {index} of the log has term {term}, but the entry before has term {previous}")]
    LogTerm { index: u64, term: u64, previous: u64 },
    /// The log has lost entries that the member has applied or knew to be committed.
    #[error("{what} {index} is outside of the log, which covers {first} to {last}")]
    OutsideLog {
        /// "commit index" or "applied index".
        what: &'static str,
        index: u64,
        /// The index before the first entry.
        first: u64,
        /// The index of the last entry.
        last: u64,
    },
    #[error(
        "the recovered configuration names member 0 or names a member twice: \
         voters {voters:?}, learners {learners:?}"
    )]
    ConfState { voters: Vec<u64>, learners: Vec<u64> },
    /// The raft crate refuses the state.
    #[error("raft: {0}")]
    Raft(String),
}

/// Why a proposal was refused. It is in no log and never will be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Try again later.
    #[error("no leader")]
    NoLeader,
    /// Try again later: the new leader may accept the proposal.
    #[error("leadership is being transferred")]
    Transferring,
    /// Try again later: earlier proposals must be committed first.
    #[error("too many bytes are uncommitted")]
    TooMuchUncommitted,
    /// Try again once the other change is applied.
    #[error("another configuration change is pending")]
    ConfChangePending,
    #[error(transparent)]
    ConfChange(#[from] ConfChangeError),
}

/// Why a change of the configuration is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfChangeError {
    /// Not a `raftpb.ConfChange`.
    #[error("not a configuration change")]
    Malformed,
    /// A newer version may know this kind.
    #[error("unknown kind {0} of configuration change")]
    UnknownKind(i32),
    /// The change names member 0, which does not exist.
    #[error("a configuration change without a member")]
    NoMember,
    /// The change would leave no voter. The process must end.
    #[error("raft refused a committed configuration change")]
    Refused,
}

/// Why [`Consensus::read_index`](super::Consensus::read_index) cannot ask for an index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadIndexError {
    /// Try again later.
    #[error("no leader")]
    NoLeader,
    /// An empty context would look like a missing one.
    #[error("empty read context")]
    EmptyContext,
}

/// Why received bytes are not a valid message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("not a raft message: {0}")]
    Malformed(ProtobufError),
    /// Members do not send this kind, or only members of a newer version do.
    #[error("unexpected kind {0} of message")]
    Kind(i32),
    #[error("unexpected kind {0} of entry")]
    EntryKind(i32),
    /// The fields of the message contradict each other or the protocol.
    #[error("{0}")]
    Field(&'static str),
    /// The message proposes an invalid change of the configuration.
    #[error(transparent)]
    ConfChange(#[from] ConfChangeError),
}

/// Why a message was refused. It has changed nothing, and the caller drops it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StepError {
    #[error("the message is for member {to:x}")]
    Misaddressed { to: u64 },
    #[error("the message names this member as its sender")]
    FromMyself,
    /// The sender is not in the configuration. It may have been removed.
    #[error("response from {from:x}, which is not a member")]
    UnknownSender { from: u64 },
    /// The sender expects this member to have more entries than it has. One of the two has lost data.
    #[error("the sender names entry {index}, but the log of this member ends at {last_index}")]
    BeyondLog { index: u64, last_index: u64 },
    /// The leader has an acknowledgement that the disk of this member does not show.
    #[error("this member has acknowledged entry {index} of the sender, but has no record of that")]
    Forgotten { index: u64 },
    /// The log of the leader contradicts the committed entries of this member.
    #[error(
        "entry {index} of the sender has term {term}, but this member has committed term \
         {committed_term}"
    )]
    BelowCommitted {
        index: u64,
        term: u64,
        /// The term of the last committed entry.
        committed_term: u64,
    },
    /// Only the leader takes forwarded proposals and reads.
    #[error("this member does not lead")]
    NotLeader,
    /// The leader cannot take the forwarded proposal now.
    #[error("proposal dropped")]
    ProposalDropped,
    /// The raft crate refuses the message.
    #[error("raft: {0}")]
    Raft(String),
}

/// Why the leadership cannot be transferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    #[error("not leader")]
    NotLeader,
    #[error("{0:x} is not a voter")]
    NotVoter(u64),
    /// The caller named no member, and no other voter is connected.
    #[error("no other voter is connected")]
    NoSuccessor,
}
