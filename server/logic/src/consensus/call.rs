//! Whether the client of a command still waits for it.
//!
//! A client that gives up a write usually repeats it on another member, and then carries on. If the first member sent
//! its copy later, for example after a partition has healed, that old write would overwrite the client's newer ones.
//! So each place in which a command waits checks the command's call, right before the command leaves:
//!
//! | the command waits | checked in |
//! |---|---|
//! | for the owner thread, for a leader, or for the proof that a former leader has lost it | `replica/proposals.rs` |
//! | for the connection to the leader | `peer/outgoing.rs` |
//!
//! A command that is in a log or on a connection is beyond recall. Raft's entries are never touched.
//!
//! `member/src/net/presence.rs` explains how a member learns in time that a client has given up.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A flag that the thread of a call sets, and that the owner thread and the peer connections read. Clones share it.
///
/// An event for the owner thread would not do. It would wait in the queue while that thread, back from a slow sync,
/// sends the command.
#[derive(Clone, Debug, Default)]
pub struct CallState(Arc<AtomicBool>);

impl CallState {
    pub fn end(&self) {
        self.0.store(true, Ordering::Release);
    }

    pub fn has_ended(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}

impl PartialEq for CallState {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}
