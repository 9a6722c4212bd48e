//! The files of one member, through kills, restarts and full disks.

mod auto_compaction;
mod compression;
mod durability;
mod equal_disk;
pub(crate) mod full_disk;
mod index_files;
mod recovery;
mod writeback;
