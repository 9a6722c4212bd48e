//! Entries of the log, hard state and configuration. Other folders use these types instead of the raft crate.

use bytes::Bytes;

/// An entry of the replicated log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The position in the log, from 1.
    pub index: u64,
    /// The term of the leader that proposed it.
    pub term: u64,
    /// The type of `data`.
    pub kind: EntryKind,
    /// Empty in the first entry of each leader.
    pub data: Bytes,
}

/// The type of the data in an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryKind {
    /// An `etcdserverpb.InternalRaftRequest`, or no data.
    Normal,
    /// A `raftpb.ConfChange`.
    ConfChange,
}

/// The state of raft that a member must keep on disk besides the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// The newest term that the member has seen.
    pub term: u64,
    /// The member that got its vote in that term; 0 if it has not voted.
    pub vote: u64,
    /// The last index known to be committed.
    pub commit: u64,
}

/// The configuration of the cluster: the IDs of all voters and all learners, ascending.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfState {
    pub voters: Vec<u64>,
    /// Members that get the log but do not vote.
    pub learners: Vec<u64>,
}
