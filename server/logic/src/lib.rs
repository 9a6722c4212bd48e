//! The decisions of a member. These folders do no I/O and read no clock, and their random numbers come from a seed.
//!
//! So equal input gives equal state on every member, and the simulator can repeat each run.
//!
//! - [`consensus`]: raft. The members agree on a log of entries. Must not interpret the commands in the entries.
//! - [`mvcc`]: the keys with their history, and reads of them. Must not use any other folder.
//! - [`lease`]: the leases, and the times at which they expire. Must not delete keys itself.
//! - [`auth`]: users, roles and permissions. Must not check passwords or tokens.
//! - [`state_machine`]: applies committed entries. Must not use any other input, because all members must reach the
//!   same state.
//! - [`replica`]: connects the five folders above to one member, and stops that member if it has diverged from a
//!   majority. Must not wait for anything.
//! - [`watch`]: finds and encodes the events of each watcher. Must not delay the owner thread.
//! - `usage`: adds up keys by prefix, for members and commands. Must not need memory for each key.

// This crate is not published, and CI builds its pages with their private items.
#![allow(rustdoc::private_intra_doc_links)]

pub mod auth;
pub mod consensus;
pub mod lease;
pub mod mvcc;
pub mod replica;
pub mod state_machine;
pub mod usage;
pub mod watch;
