//! The output of [`Consensus`](super::Consensus): the work that the caller has to do.

use bytes::Bytes;

use super::message::Message;
use super::types::{Entry, HardState};

/// Entries to write, messages to send and committed entries to apply.
///
/// The caller does all of this, in any order. It may pass in further events and take further `Ready`s before
/// the write is on disk. Writes must reach the disk in the order of the `Ready`s.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Ready {
    /// Members that need older entries than the log in memory has. For each of them, call
    /// [`Consensus::open_gap`](super::Consensus::open_gap), or send the whole state and then call
    /// [`Consensus::report_state_sent`](super::Consensus::report_state_sent). Until then they get no entries.
    pub lagging: Vec<u64>,
    /// Entries to append to the log on disk. They replace all entries from the first index on: a new leader
    /// may have other entries there.
    pub entries: Vec<Entry>,
    /// The new hard state, to write after `entries`.
    pub hard_state: Option<HardState>,
    /// If set, sync `entries` and `hard_state`, and then pass this number to
    /// [`Consensus::persisted`](super::Consensus::persisted). That confirms all earlier writes too.
    ///
    /// If `None`, there is at most a `hard_state` with a new commit index. Write it at any time, or write
    /// only a later one. If it is lost, the next start applies the entries a little later.
    pub sync: Option<u64>,
    /// Messages to send now. A message that confirms a write comes in a later `Ready`, after the caller has
    /// reported that write.
    pub messages: Vec<Message>,
    /// Entries to apply in this order. Report them with [`Consensus::applied`](super::Consensus::applied).
    pub committed: Vec<Entry>,
    /// Answers to [`Consensus::read_index`](super::Consensus::read_index).
    pub(crate) read_states: Vec<ReadState>,
    /// The leader and the term, if one of them has changed.
    pub(crate) soft_state: Option<SoftState>,
}

/// The answer to [`Consensus::read_index`](super::Consensus::read_index). The member may serve the read once
/// it has applied `index`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReadState {
    /// The context of the request.
    pub(crate) context: Bytes,
    /// The last committed index when the leader got the request.
    pub(crate) index: u64,
}

/// The term and its leader, as far as this member knows. Not stored on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SoftState {
    pub term: u64,
    /// 0 if the leader is unknown.
    pub leader_id: u64,
    /// This member leads.
    pub is_leader: bool,
}
