//! The engines of the commands in [`cli`](crate::cli).
//!
//! A tool runs in a process of its own. It reaches a running member only as a client.
//!
//! ```text
//! cli --+-- ctl, console, undo ------> client -------> a running Quorate or etcd
//!       +-- snapshot ----------------> client, backup
//!       +-- migrate -----------------> backup -------> files, buckets, and the data of a stopped member
//!       +-- rehearsal ---------------> client, backup, and a state machine of its own
//! ```
//!
//! - `client`: connects and logs in to a cluster, for the commands. Must not read flags or store anything.
//! - [`backup`]: stores, archives, restores and salvages backups, and converts etcd's data. Must not change a running
//!   member. A member uses this folder only at its start, to migrate and to recognize a restored directory.
//! - `rehearsal`: replays the WAL of a running etcd in a scratch store, and compares hashes. Must not write to etcd.
//! - `undo`: plans and writes an undelete or a revert, as a client. Must not read flags or print.
//! - `console`: serves the pages of `quorate console`, as a client. Must not send any request that writes.
//! - `manifest`: shows stored Kubernetes objects as YAML. Must not trust a value, nor encode one.

pub mod backup;
pub(crate) mod client;
pub(crate) mod console;
pub(crate) mod manifest;
pub(crate) mod rehearsal;
pub(crate) mod undo;
