//! Reads and writes everything that a member keeps on disk. Must not decide when to write.
//!
//! - [`data_dir`]: the layout, the lock and the identity of a data directory, and the exit codes of its faults.
//! - [`wal`]: the write-ahead log, which holds the Raft log.
//! - [`state`]: the state store, a redb file with the rows of the keys and the other applied state.
//! - [`index_file`]: copies of the key index, which speed up a start.
//! - [`flusher`]: writes applied changes to the state store and to index files.
//! - [`recovery`]: rebuilds the state of a member from these files.
//! - [`backup`]: the file format of a snapshot, which is etcd's.
//! - [`etcd`]: reads the data directory of an etcd.
//!
//! Files are opened through the trait in [`fs`], so the simulator can replace the disk. [`os_fs`] implements that trait for
//! real disks, [`bulk_fs`] and [`paced`] adapt it for large and for background writes, and [`free_space`] watches the disks.

// This crate is not published, and CI builds its pages with their private items.
#![allow(rustdoc::private_intra_doc_links)]

pub mod backup;
pub mod bulk_fs;
pub mod data_dir;
pub mod etcd;
pub mod flusher;
pub mod free_space;
pub mod fs;
pub mod index_file;
pub mod os_fs;
pub mod paced;
pub mod recovery;
pub mod state;
pub mod wal;

#[cfg(any(test, feature = "simulation"))]
pub mod testing;
