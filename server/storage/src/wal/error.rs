//! The errors of the log.

use std::io;
use std::path::{Path, PathBuf};

use thiserror::Error;

use crate::fs::is_storage_full;

/// Why the log cannot be read or written. Each of these errors ends the process, except in a read for a lagging member.
#[derive(Debug, Error)]
pub enum WalError {
    /// The file system failed. Records that were appended since the last successful sync may be lost.
    #[error("cannot {operation} {}: {error}", path.display())]
    Io { operation: &'static str, path: PathBuf, error: io::Error },
    /// A segment does not contain the bytes that were written to it.
    #[error(
        "log segment {} is damaged at byte {offset}: {what}",
        path.display()
    )]
    Corrupt {
        path: PathBuf,
        /// The offset of the first damaged record.
        offset: u64,
        what: String,
    },
    /// A record is intact, but unknown to this version.
    #[error("a newer version wrote WAL segment {}: {what}; run that version", path.display())]
    Newer { path: PathBuf, what: String },
    /// The log begins after the requested index.
    #[error(
        "the log in {} begins at index {first}, but the state store ends at index {from}, so they may come \
         from different copies of the data directory",
        dir.display()
    )]
    TooShort {
        dir: PathBuf,
        /// The requested index.
        from: u64,
        /// The first index of the log.
        first: u64,
    },
    /// The log ends too early: acknowledged entries are missing.
    #[error(
        "the log in {} ends at index {last}, but entries up to {known} were {how}",
        dir.display()
    )]
    Lost {
        dir: PathBuf,
        /// The index of the last entry in the log.
        last: u64,
        /// The index of the last entry that must exist.
        known: u64,
        /// Why that entry must exist: it was `applied` or `committed`.
        how: &'static str,
    },
    /// The folder contains no log.
    #[error("there is no log in {}; check --wal-dir and --data-dir", dir.display())]
    Absent { dir: PathBuf },
    /// The folder for a new log already contains a log.
    #[error("cannot create a log in {}: the folder already contains one", dir.display())]
    Present { dir: PathBuf },
    /// An earlier call failed. The content of the disk is unknown until the log is opened again.
    #[error("the log is closed after a failure: {reason}")]
    Poisoned {
        /// The text of the first failure.
        reason: String,
    },
}

impl WalError {
    /// Returns whether the file system is full.
    pub fn is_storage_full(&self) -> bool {
        matches!(self, Self::Io { error, .. } if is_storage_full(error))
    }

    pub(super) fn io(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |error| Self::Io { operation, path: path.to_owned(), error }
    }

    pub(super) fn corrupt(path: &Path, offset: u64, what: impl Into<String>) -> Self {
        Self::Corrupt { path: path.to_owned(), offset, what: what.into() }
    }
}
