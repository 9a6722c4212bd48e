//! Quorate: a replicated key-value store with the API of etcd v3.
//!
//! The binary `quorate` is a *member*, which serves the keys, and a set of commands, such as `quorate ctl`. This page maps
//! the six crates that make up the binary. The page of [`quorate_member`] follows a write, a read and a watch event
//! through a member. Each crate and each folder begins with a page of its own.
//!
//! # The crates
//!
//! ```text
//!                +--> member --+
//!  this crate ---+             +--> storage --> logic
//!                +--> backup --+        `-----> base
//! ```
//!
//! A crate may use every crate to its right.
//!
//! - [`quorate_member`]: the threads, connections and services of a running member, and its settings, logs and metrics.
//! - [`quorate_backup`]: snapshots and archives, restores, and the conversion of etcd's data. Needs no running member.
//! - [`quorate_storage`]: the files of a member, and their recovery. Only this crate knows redb.
//! - [`quorate_logic`]: Raft, keys, leases, users and watches, without I/O or a clock.
//! - [`quorate_base`]: the calls that only Linux has, the memory limit of the process, and text for people.
//!
//! # The folders of this crate
//!
//! There are two entry points:
//!
//! - [`cli`]: the command tree, which starts either a member or a command. Must not share memory with a member.
//! - [`lifecycle`]: starts and stops all parts of a member in the right order. Must not contain any other logic.
//!
//! The other folders are the engines of commands. A command runs in a process of its own, and reaches a running member
//! only as a client.
//!
//! - `client`: connects and logs in to a cluster. Must not read flags or store anything.
//! - `rehearsal`: replays the WAL of a running etcd in a scratch store, and compares hashes. Must not write to etcd.
//! - `undo`: plans and writes an undelete or a revert. Must not read flags or print.
//! - `console`: serves the pages of `quorate console`. Must not send any request that writes.
//! - `yaml`: shows stored Kubernetes objects as YAML. Must not trust a value, nor encode one.
//!
//! `tests/tidy` lists which folder of a crate may import which, and checks it.

// This crate is not published, and CI builds its pages with their private items.
#![allow(rustdoc::private_intra_doc_links)]

pub mod cli;
mod client;
mod console;
pub mod lifecycle;
mod rehearsal;
mod undo;
mod yaml;
