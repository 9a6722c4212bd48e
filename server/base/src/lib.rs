//! The helpers that several crates of the server share. This crate must know nothing of keys, Raft or data directories.
//!
//! - [`platform`]: the calls that only Linux has, and their substitutes on macOS.
//! - [`process_memory`]: the memory that the process may use.
//! - [`text`]: reads the files that people write, and shows bytes, sizes and numbers to people.
//! - [`etcd_version`]: the release of etcd that Quorate reports.

pub mod etcd_version;
pub mod platform;
pub mod process_memory;
pub mod text;
