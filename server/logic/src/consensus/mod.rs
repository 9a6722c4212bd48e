//! Raft: the members agree on one log of entries. The only folder that names the raft crate.
//!
//! [`Consensus`] is the raft node of one member. The caller passes in events: a tick, a proposal, a message
//! from another member, or the news that a write is on disk. After each event the caller takes a [`Ready`]:
//! the entries to write, the messages to send, and the committed entries to apply. This folder does no I/O
//! and has no clock. The same events give the same output in every run, because the random election timeouts
//! come from a seed.
//!
//! This is how a member without other voters commits a proposal. Two `Ready`s are needed: one to write the
//! entry, and one to apply it.
//!
//! ```
//! use quorate_logic::consensus::{Config, Consensus, Recovered, bootstrap_entries};
//!
//! let (hard_state, entries) = bootstrap_entries(&[(7, "member seven".into())]);
//! let recovered = Recovered { hard_state, entries, ..Recovered::default() };
//! let mut member = Consensus::new(Config::new(7, 1), recovered).unwrap();
//!
//! // The configuration exists only by applying it.
//! let ready = member.take_ready().unwrap();
//! let conf_state = member.apply_conf_change(&ready.committed[0]).unwrap();
//! assert_eq!(conf_state.voters, [7]);
//! member.applied(1);
//!
//! // The only voter need not wait for an election timeout.
//! member.campaign();
//! member.propose(vec!["put".into()]).unwrap();
//! let ready = member.take_ready().unwrap();
//! assert_eq!(ready.entries.len(), 2); // The leader's own empty entry, and the command.
//! assert!(ready.committed.is_empty()); // The entries are not on disk yet.
//!
//! member.persisted(ready.sync.unwrap());
//! let ready = member.take_ready().unwrap();
//! assert_eq!(ready.committed[1].data, "put");
//! ```
//!
//! Invariants, each with a test:
//! - The caller gets every committed entry after [`Recovered::applied_index`] once, in order and without
//!   gaps. The entry is then on the disks of a quorum, and on the disk of this member.
//! - A message that confirms a write leaves after that write is on disk. [`Consensus`] holds it back until
//!   then, so the caller can send all [`Ready::messages`] at once.
//! - No message from the network can make the process panic. Messages on which raft would panic are refused
//!   first.
//!
//! A follower may need entries that the leader no longer has in memory. The caller then reads them from
//! disk, or sends the whole state ([`Ready::lagging`]).
//!
//! Not supported on purpose: joint configurations, and reads that rely on a leader lease.

mod bootstrap;
mod call;
mod catch_up;
mod checks;
mod conf_change;
mod convert;
mod error;
mod gate;
mod in_flight;
mod jitter;
mod log_view;
mod message;
mod node;
mod ready;
mod recovery;
mod repeats;
mod suspicion;
#[cfg(test)]
mod tests;
mod types;

pub use bootstrap::bootstrap_entries;
pub use call::CallState;
pub use catch_up::{Gap, GapEntries};
pub use error::{
    ConfChangeError, ConsensusError, DecodeError, ProposeError, ReadIndexError, StepError,
    TransferError,
};
pub use message::{Message, MessageKind, WireMessage};
pub use node::{Consensus, Progress, Status};
#[cfg(test)]
pub(crate) use ready::ReadState;
pub use ready::{Ready, SoftState};
pub use recovery::{Config, Recovered};
pub use types::{ConfState, Entry, EntryKind, HardState};
