//! Reads and writes everything that a member keeps on disk: the data dir, the log, the state store and index
//! files. It also has the file format of backups. Must not decide when to write.

pub mod backup;
pub(crate) mod bulk_fs;
pub mod data_dir;
pub(crate) mod etcd;
pub mod flusher;
pub mod free_space;
pub mod fs;
pub(crate) mod index_file;
pub mod os_fs;
pub(crate) mod paced;
pub mod recovery;
pub mod state;
pub mod wal;

#[cfg(test)]
pub(crate) mod tests;
