//! The events that a replica takes, and the effects and replies that follow from them.

use std::sync::Arc;

use bytes::Bytes;

use super::backend_quota::QuotaReport;
use super::compaction::AutoCompaction;
use super::divergence::{DigestQuestion, DigestReport};
use crate::auth::{Access, AuthError, Author};
use crate::consensus::{
    ConfState, Entry, Gap, GapEntries, HardState, Message, StepError, TransferError,
};
use crate::lease::LeaseCounts;
use crate::mvcc::Sizes;
use crate::mvcc::read::{History, Pin};
use crate::state_machine::{ApplyError, FlushBatch, Inventory, Lineage, Response, TableRow};

/// Identifies a request that waits for its reply. Unique among all members and their restarts; never 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// An input of the replica: time, a client's request, or a completed effect.
///
/// Each request has an ID, under which the reply is returned.
#[derive(Debug)]
pub enum Event {
    /// One heartbeat interval passed. After a delay, one tick stands for all that were missed.
    Tick {
        /// Monotonic time since the last tick, in milliseconds. It is at most an election timeout, so that a
        /// member that was paused for a minute does not expire leases for it.
        elapsed_ms: u64,
    },
    /// Asks to replicate an encoded command, which contains the same ID.
    Propose { id: RequestId, command: Bytes },
    /// Asks the leader for a change of the member list, an encoded [`ConfChange`](crate::state_machine::ConfChange)
    /// with the same ID.
    ProposeConfChange { id: RequestId, change: Bytes },
    /// Asks the leader to hand leadership over.
    TransferLeader {
        id: RequestId,
        /// The next leader. Without it, the best successor.
        to: Option<u64>,
    },
    /// Asks when a linearizable read may start.
    ReadIndex { id: RequestId },
    /// Waits until the compaction at `revision` has deleted its rows durably.
    AwaitCompaction { id: RequestId, revision: i64 },
    /// Asks for the whole state of one moment: keys and records.
    Capture { id: RequestId },
    /// Renews a lease. The reply may wait for an entry, and does not confirm that this member still leads.
    Renew { id: RequestId, lease: i64 },
    /// Renews those of `leases` that need no entry for it. The reply then waits as that of [`Event::ReadIndex`] does.
    RenewBatch { id: RequestId, leases: Vec<i64> },
    /// Asks for the remaining time of a lease.
    TimeToLive {
        id: RequestId,
        lease: i64,
        /// Also asks for the keys of the lease after this one, at most
        /// [`LEASE_KEYS_MAX`](super::LEASE_KEYS_MAX).
        keys_after: Option<Bytes>,
    },
    /// Asks for the leases with IDs above `after`, at most [`LEASES_MAX`](super::LEASES_MAX).
    ListLeases { id: RequestId, after: Option<i64> },
    /// Asks whether a user has access to all keys of these leases.
    CheckLeases { id: RequestId, author: Author, access: Access, leases: Vec<i64> },
    /// Refuses a write that exceeds the quota. The reply, [`RequestError::NoSpace`], waits until the NOSPACE
    /// alarm of this member is raised, or until the request times out.
    RefuseForSpace { id: RequestId },
    /// A message of another member arrived.
    Message(Box<Message>),
    /// The result of an [`Effect::ReadLog`], or `None` if the entries cannot be read.
    LogRead { gap: Gap, read: Option<GapEntries> },
    /// A state was sent to another member, or sending it failed.
    StateSent { to: u64 },
    /// The state after entry `index` of `term` was received and stored. If this member needs it, the process starts
    /// again with it. Otherwise the reply is [`Reply::StateNotNeeded`].
    OfferState { id: RequestId, index: u64, term: u64, conf_state: ConfState },
    /// Messages to another member were lost.
    PeerUnreachable { id: u64 },
    /// The connection to another member was opened or closed.
    PeerConnection { id: u64, is_open: bool },
    /// A process of another member has opened a stream, or names its lineage ahead of its next messages.
    PeerLineage { id: u64, process_id: u64, lineage: Option<Box<Lineage>> },
    /// Another member asks for the digests of this one.
    ReportDigests { id: RequestId, question: DigestQuestion },
    /// Another member has reported its digests.
    PeerDigests { id: u64, report: Box<DigestReport> },
    /// The keys of this member, which has received them from a donor, were compared with those of another member.
    CopyCompared { id: u64, is_equal: bool },
    /// The file with the quota of the store was loaded. With `needs_room`, a raise waits for the disks of the voters.
    QuotaFile { quota_bytes: u64, needs_room: bool },
    /// Another member has reported its quota, or has connected without a report.
    PeerQuota { id: u64, report: Option<QuotaReport> },
    /// Free space was checked.
    FreeSpace { is_low: bool },
    /// The log is durable up to and including the [`Persist`] with this [`sync`](Persist::sync) number.
    Persisted { sync: u64 },
    /// The last [`Effect::Flush`] is durable and visible to readers of the state store.
    Flushed { generation: u64, applied_index: u64 },
}

impl Event {
    /// Returns whether this is a request whose reply waits for the next round of linearizable reads.
    pub fn awaits_read_round(&self) -> bool {
        matches!(self, Self::ReadIndex { .. } | Self::RenewBatch { .. })
    }
}

/// An output of the replica. The owner thread performs effects in the order in which they were returned.
#[derive(Debug)]
pub enum Effect {
    /// Send messages to other members now. Everything that they confirm is durable. The leader sends entries
    /// before it persists them, so that the followers write them at the same time.
    Send(Vec<Message>),
    /// Read the first entries of the gap from the WAL in the background, then report [`Event::LogRead`].
    ReadLog(Gap),
    /// Send the whole state to a member that lags too far for the log, then report [`Event::StateSent`].
    SendState { to: u64, capture: Box<Capture> },
    /// End the process, and start it again with the received state after entry `index`: replace the log by a
    /// snapshot record with this hard state, and sync it. Perform no further effect.
    InstallState { index: u64, term: u64, conf_state: ConfState, hard_state: HardState },
    /// Log that a message of another member contradicts the state of this one, and was ignored.
    Ignored { from: u64, error: StepError },
    /// Append to the log. If there is a sync number, sync the log and report [`Event::Persisted`].
    Persist(Persist),
    /// Append the configuration that results from the entry at `index` to the log, and sync the log.
    PersistConfState { index: u64, term: u64, conf_state: ConfState },
    /// Answer a request.
    Reply { id: RequestId, reply: Reply },
    /// Write a batch to the state store in one durable transaction, then report [`Event::Flushed`].
    Flush(FlushBatch),
    /// Log that this member proposed a compaction at `revision` by itself, and by which rule.
    AutoCompact { revision: i64, mode: AutoCompaction },
    /// Remove log segments that have only entries up to this index. The changes of these entries are in the
    /// state store.
    ReleaseLog { upto: u64 },
}

/// Entries and hard state to append to the log. Replies and messages that depend on them are returned only
/// after [`Event::Persisted`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Persist {
    /// Contiguous entries. They may replace the end of the log.
    pub entries: Vec<Entry>,
    /// The new hard state, if it changed.
    pub hard_state: Option<HardState>,
    /// If set, sync this and everything before it, then report this number. If not set, losing this in a
    /// crash is harmless.
    pub sync: Option<u64>,
}

#[derive(Debug)]
pub enum Reply {
    /// The command was committed and applied.
    Committed(Committed),
    /// A read of the view that starts now is linearizable.
    ReadReady,
    /// All deletions of the compaction are durable.
    CompactionFinished,
    Captured(Box<Capture>),
    /// This member has caught up without the received state.
    StateNotNeeded,
    /// The lease has its full time to live again. `ttl_s` is 0 if there is no such lease.
    Renewed {
        ttl_s: i64,
    },
    /// The granted time to live of each lease, in the order of the request. `None` promises nothing: that lease
    /// needs an [`Event::Renew`].
    RenewedBatch {
        ttls_s: Vec<Option<i64>>,
    },
    /// `None` if there is no such lease.
    TimeToLive(Option<TimeToLive>),
    /// One page of leases, ascending by ID: remaining time in milliseconds, then ID. An empty page is the
    /// last.
    Leases(Vec<(u64, i64)>),
    Digests(Box<DigestReport>),
    LeasesChecked(Result<(), AuthError>),
    /// The requested member leads, or the reason why it does not.
    LeaderMoved(Result<(), TransferError>),
    Failed(RequestError),
}

/// The remaining time of a lease, and the requested page of its keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimeToLive {
    /// The time to live that was granted, in seconds.
    pub ttl_s: i64,
    pub remaining_ms: u64,
    /// Ascending.
    pub keys: Vec<Bytes>,
}

/// The result of a command that was committed and applied.
pub struct Committed {
    /// The current term, for `header.raft_term`.
    pub term: u64,
    pub result: Result<Response, ApplyError>,
    /// Keeps the revisions readable that the reply contains, until the member has read them.
    pub pin: Option<Arc<Pin>>,
}

impl std::fmt::Debug for Committed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Committed")
            .field("term", &self.term)
            .field("result", &self.result)
            .finish_non_exhaustive()
    }
}

/// The whole state between two entries.
pub struct Capture {
    /// The keys, pinned until this is dropped.
    pub history: Arc<History>,
    pub inventory: Inventory,
    /// The record that tells the receiver of a state snapshot where its state comes from.
    pub origin: Option<TableRow>,
}

impl std::fmt::Debug for Capture {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Capture")
            .field("revision", &self.history.revision())
            .field("inventory", &self.inventory)
            .finish_non_exhaustive()
    }
}

/// The state of a replica that the owner publishes to other threads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Published {
    pub raft: RaftState,
    pub(crate) flushed_index: u64,
    /// Sizes of the keys and the leases.
    pub sizes: Sizes,
    pub leases: LeaseCounts,
    /// The revision of the last compaction; -1 for none.
    pub compact_scheduled: i64,
    /// The revision of the last compaction whose deletions are all durable; -1 for none.
    pub compact_finished: i64,
    /// Grows with every change of members, alarms or cluster version.
    pub record_changes: u64,
}

/// The position of this member in raft, and counts of its proposals.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RaftState {
    pub term: u64,
    /// 0 while there is no leader.
    pub leader_id: u64,
    pub is_leader: bool,
    pub commit_index: u64,
    pub applied_index: u64,
    pub proposals_pending: u64,
    pub proposals_failed: u64,
    pub leader_changes: u64,
    /// Term and index of the last entry, while there is no leader. They tell which member has the newest log.
    pub last_log: (u64, u64),
    /// This member has no others beside it, leads, and has applied an entry of its own term. No other member can have
    /// applied a write before it, so each read of the view is linearizable without asking for a read index.
    pub leads_alone: bool,
    pub is_only_voter: bool,
    /// This member was added as a voter, and gets its vote once it has caught up.
    pub awaits_vote: bool,
}

/// Why a request has no result. After `Timeout`, a proposal may still be applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// Too many requests wait, or too many committed entries have not been applied.
    #[error("too many requests")]
    TooManyRequests,
    /// The encoded command is larger than `--max-request-bytes`.
    #[error("request is too large")]
    TooLarge,
    /// The command exceeds the quota, and the NOSPACE alarm is raised.
    #[error("database space exceeded")]
    NoSpace,
    #[error("request timed out")]
    Timeout,
    #[error("no leader")]
    NoLeader,
    /// The command waited for a leader until its deadline, and is in no log.
    #[error("no leader took the request in time")]
    NeverLed,
    /// The leader changed while the request waited.
    #[error("leader changed")]
    LeaderChanged,
    /// Raft refused the proposal; it is not in any log.
    #[error("raft proposal dropped")]
    Dropped,
    #[error("server stopped")]
    Stopped,
}
