//! Fair queues: waiting work is served by its cost, between users first and then between a user's connections.
//!
//! `queue` decides the order, and `semaphore` shares a capacity in that order. Other folders apply them:
//!
//! | shared | cost | in |
//! |---|---|---|
//! | a client thread | time | `net::scheduler` |
//! | memory for large responses | bytes of the next piece or slice | `net::memory::budget` |
//! | the proposal queue, and so each batch of the WAL | bytes and keys of the command | `runtime::handle::admission` |
//! | requests to the owner thread, reads from the disk, password hashes | one each | `runtime::handle`, `api` |
//!
//! All waiting happens before Raft assigns an index, so the order of the log and of apply is never changed.
//!
//! A connection belongs to the user of its last valid token, or else to the common name of its certificate.
//!
//! # Limits
//!
//! - Each member shares its own work. A user with connections to three members has a share at each.
//! - A write is applied as a whole, so a transaction over millions of keys delays all other writes.
//! - Light writes are not shared by user. A user with many light connections gets up to 1 MiB in Raft beside its share.
//! - A login's user name is not verified before its turn. A flood with ever new names delays other logins by 8 hashes
//!   for each of its connections.
//! - A renewal on a flooding connection still waits for the bytes that its client has sent before it.
//! - A defragmentation may wait until a flood of writes ends.

mod queue;
mod semaphore;

use std::hash::{DefaultHasher, Hasher as _};

pub(crate) use queue::{FairQueue, Ticket};
pub(crate) use semaphore::{FairSemaphore, Permit, Usage};

/// The sender of some work. The default is anonymous, and has no connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Client {
    /// 0 for anonymous callers, and otherwise the result of [`user_id`].
    pub user: u64,
    pub connection: u64,
}

/// Returns the ID of a user. If two names have the same ID, their users only have one share together.
pub(crate) fn user_id(name: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(name.as_bytes());
    hasher.finish()
}
