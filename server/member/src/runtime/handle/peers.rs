//! The connections to the other members, as the rest of a member sees them.
//!
//! `peer` implements [`PeerNetwork`] over gRPC. The simulator implements it over a simulated network.

use std::pin::Pin;

use bytes::Bytes;
use quorate_logic::consensus::Message;
use quorate_logic::mvcc::read::HashResult;
use quorate_logic::replica::{Capture, DigestQuestion, DigestReport};
use quorate_logic::state_machine::{ConfChange, Lineage, Member, MembershipError};

use super::{RequestError, TimeToLive};
use crate::config::Schemes;

/// Sends messages to other members, and asks them questions.
pub trait PeerNetwork: Send + Sync {
    /// Sends raft messages. Never waits. Messages may be lost, because raft repeats what matters.
    ///
    /// Returns the members that have just become unreachable for messages.
    fn send(&self, messages: Vec<Message>) -> Vec<u64>;

    /// Asks another member, usually the leader. After [`RequestError::Timeout`] the outcome is unknown.
    fn ask(&self, member_id: u64, question: Question) -> Asked;

    /// Sends the whole state to a member that lags too far for the log. [`Event::StateSent`](quorate_logic::replica::Event::StateSent) reports the end, also of
    /// a failed attempt.
    fn send_state(&self, to: u64, capture: Capture);

    /// Connects to new members, and disconnects from removed ones.
    fn set_members(&self, members: &[Member]);

    /// Sets the lineage that each peer gets ahead of all later messages.
    fn set_lineage(&self, lineage: Lineage);

    /// Counts the connections that remain although the listed URL has changed its scheme.
    fn connections_of_old_scheme(&self) -> usize {
        0
    }

    /// Returns whether a running peer is cut off only because its release is too old.
    fn refuses_old_peer(&self) -> bool {
        false
    }

    /// Asks a member, which may be this one, with which schemes it can dial its peers.
    fn dialed_schemes(&self, _member_id: u64) -> AskedSchemes {
        Box::pin(async { None })
    }
}

/// The schemes with which a member can dial, or `None` if the member does not report them.
pub type AskedSchemes = Pin<Box<dyn Future<Output = Option<Schemes>> + Send>>;

/// The answer of another member, once it arrives.
pub type Asked = Pin<Box<dyn Future<Output = Result<Answer, RequestError>> + Send>>;

/// A question that another member answers, usually the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Question {
    Renew {
        lease: i64,
    },
    /// Renews those of the leases for which the answer needs no entry.
    RenewBatch {
        leases: Vec<i64>,
    },
    TimeToLive {
        lease: i64,
        /// Also asks for a page of the lease's keys after this one.
        keys_after: Option<Bytes>,
    },
    /// The ID of the request in it does not count.
    ChangeMembers(ConfChange),
    /// Asks any member for the hash of its keys.
    Hash {
        revision: i64,
    },
    /// Asks any member for the digests of its entries.
    Digests(DigestQuestion),
}

/// The hash of the keys at a revision, and the last compaction before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hash {
    pub hash: u32,
    pub revision: i64,
    pub compact_revision: i64,
}

impl Hash {
    pub(super) fn of(HashResult { hash, hash_revision, compact_revision, .. }: HashResult) -> Self {
        Self { hash, revision: hash_revision, compact_revision }
    }
}

/// The answer to the [`Question`] of the same name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The granted TTL in seconds, or 0 if there is no such lease.
    Renewed {
        ttl_s: i64,
    },
    /// The granted TTL of each lease, in the order of the question. `None` means that the lease needs a
    /// [`Question::Renew`].
    RenewedBatch {
        ttls_s: Vec<Option<i64>>,
    },
    /// `None` if there is no such lease.
    TimeToLive(Option<TimeToLive>),
    /// The member list after the change.
    Members(Result<Vec<Member>, MembershipError>),
    Hash(Hash),
    Digests(Box<DigestReport>),
}
