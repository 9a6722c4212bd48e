//! The errors of the state store: one enum for each operation.

use std::io;
use std::ops::Range;
use std::path::PathBuf;

use quorate_base::platform;
use quorate_logic::mvcc::RowKey;
use rustix::io::Errno;

use crate::fs::is_storage_full;

/// The cause of an error.
#[derive(Debug, thiserror::Error)]
pub enum Fault {
    /// The file system failed.
    #[error("{0}")]
    Io(io::Error),
    /// The file does not contain what was written to it.
    #[error("the file is damaged: {0}")]
    Damaged(String),
    /// Another version wrote the file.
    #[error("the file has the unknown format {0}")]
    Format(u64),
    /// A newer version has added a table.
    #[error("the file has the table {0:?} of a newer version; run that version")]
    NewerTable(String),
    /// An earlier operation failed, and its error has the cause.
    #[error("an earlier operation on the file failed")]
    Earlier,
}

impl Fault {
    /// Returns whether the content of the file cannot be used.
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Damaged(_) | Self::Format(_))
    }

    /// Returns the fault of a store whose start has succeeded. No newer version can have written that store since.
    pub(super) fn in_open_store(self) -> Self {
        match self {
            Self::NewerTable(name) => Self::Damaged(format!("a table is named {name:?}")),
            fault => fault,
        }
    }

    pub(crate) fn of_failed_read(reason: String, bytes: Range<u64>) -> Self {
        Self::Io(io::Error::other(FailedRead { error: io::Error::other(reason), bytes }))
    }

    /// Returns the bytes of the file that the disk has failed to read.
    pub fn failed_read(&self) -> Option<Range<u64>> {
        let Self::Io(error) = self else { return None };
        Some(error.get_ref()?.downcast_ref::<FailedRead>()?.bytes.clone())
    }

    /// Returns whether another copy of the file may help: its content is wrong, or the disk has failed to read it.
    pub fn needs_repair(&self) -> bool {
        self.is_damage() || self.failed_read().is_some()
    }

    /// Returns whether the file system is full.
    pub fn is_storage_full(&self) -> bool {
        matches!(self, Self::Io(error) if is_storage_full(error))
    }
}

/// Distinguishes a failed read from other errors with the same number.
#[derive(Debug, thiserror::Error)]
#[error("{error}")]
struct FailedRead {
    error: io::Error,
    bytes: Range<u64>,
}

/// Returns whether a read fails with `error` if the disk or the file system has lost the bytes.
pub fn may_be_bad_sector(error: &io::Error) -> bool {
    let errno = Errno::from_io_error(error);
    matches!(errno, Some(Errno::IO | Errno::BADMSG | Errno::NODATA | Errno::ILSEQ))
        || errno.is_some_and(platform::is_corrupt_structure)
}

/// Adds the `bytes` of a read to its error, if the cause may be a bad sector.
pub(super) fn of_read(error: io::Error, bytes: Range<u64>) -> io::Error {
    if !may_be_bad_sector(&error) {
        return error;
    }
    io::Error::new(error.kind(), FailedRead { error, bytes })
}

impl From<io::Error> for Fault {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// Implements `From` for the errors of redb. No signature outside this folder mentions them.
macro_rules! fault_from {
    ($($error:ty),*) => {
        $(impl From<$error> for Fault {
            fn from(error: $error) -> Self {
                fault(error.into())
            }
        })*
    };
}

fault_from!(
    redb::CommitError,
    redb::CursorError,
    redb::DatabaseError,
    redb::SetDurabilityError,
    redb::StorageError,
    redb::TableError,
    redb::TransactionError
);

fn fault(error: redb::Error) -> Fault {
    match error {
        // redb reports a file of another program like this.
        redb::Error::Io(error) if error.kind() == io::ErrorKind::InvalidData => {
            Fault::Damaged(error.to_string())
        }
        // redb grows the file before it uses a page, so only a wrong page number or a cut file leads here.
        redb::Error::Io(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            Fault::Damaged("a page lies beyond the end of the file".to_owned())
        }
        redb::Error::Io(error) => Fault::Io(error),
        redb::Error::Corrupted(reason) => Fault::Damaged(reason),
        redb::Error::PreviousIo | redb::Error::DatabaseClosed => Fault::Earlier,
        // This includes an older format of redb, which no release has written.
        other => Fault::Damaged(other.to_string()),
    }
}

/// Why a state store cannot be opened. The store was not changed.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The state store is missing, and must not be created.
    #[error(
        "the state store {} is missing; put the file back",
        path.display()
    )]
    Missing { path: PathBuf },
    /// Another version wrote the state store.
    #[error(
        "the state store {} has format {found}, but this version only reads formats up to {known}; start the \
         version that wrote it",
        path.display()
    )]
    Format {
        path: PathBuf,
        /// The format of the file.
        found: u64,
        /// The newest format that this version reads.
        known: u64,
    },
    /// The state store belongs to another cluster or to another data dir.
    #[error(
        "the state store {} has {what} {found:016x}, but the data directory has {expected:016x}; put back the \
         state store of this data directory",
        path.display()
    )]
    Foreign {
        path: PathBuf,
        /// The kind of the number that differs.
        what: &'static str,
        /// The number in the state store.
        found: u64,
        /// The number in the data dir.
        expected: u64,
    },
    /// The state store is damaged, or the file system failed.
    #[error("cannot {action} the state store {}: {fault}", path.display())]
    Failed { path: PathBuf, action: &'static str, fault: Fault },
}

/// Why a batch was not flushed. After each error except [`FlushError::Refused`], the store accepts no further
/// call, and the process must end. All acknowledged batches are safe.
#[derive(Debug, thiserror::Error)]
pub enum FlushError {
    /// The batch does not follow the stored data. Nothing was written.
    #[error("the batch does not follow the state store {}: {refusal}", path.display())]
    Refused { path: PathBuf, refusal: Refusal },
    /// The file system failed, or the store is damaged.
    #[error("cannot write the state store {}: {fault}", path.display())]
    Failed { path: PathBuf, fault: Fault },
}

/// Why a batch does not follow the stored data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The store already contains newer entries.
    #[error("the applied index {batch} is lower than the stored index {stored}")]
    AppliedIndex { batch: u64, stored: u64 },
    /// The store already has a newer revision.
    #[error("the revision {batch} is lower than the stored revision {stored}")]
    Revision { batch: i64, stored: i64 },
    /// The batch belongs to another generation of the state store.
    #[error("the generation {batch} differs from the stored generation {stored}")]
    Generation { batch: u64, stored: u64 },
    /// The row is not newer than the previous row or the stored revision, or it is newer than the batch.
    #[error("row {0:?} is out of order")]
    Row(RowKey),
    #[error("another batch is being flushed")]
    Busy,
}

/// Why a rewrite failed.
#[derive(Debug, thiserror::Error)]
pub enum RewriteError {
    /// Another rewrite or a flush is running. The rewrite can be tried again later.
    #[error("another flush or rewrite of the state store {} is running; try again later", path.display())]
    Busy { path: PathBuf },
    /// The file system has no space for a copy. The store keeps its old file.
    #[error(
        "rewriting the state store {} needs {needed_bytes} bytes of free disk space, but only {free_bytes} are \
         free; enlarge the disk, or delete keys, compact, and try again",
        path.display()
    )]
    NoSpace {
        path: PathBuf,
        /// The space for the live rows, and the space that must stay free.
        needed_bytes: u64,
        free_bytes: u64,
    },
    /// The copy cannot be written. The store keeps its old file.
    #[error("cannot write the copy {}: {fault}", path.display())]
    Copy { path: PathBuf, fault: Fault },
    /// The store cannot be read, or it is unknown whether the copy replaced the old file. The process must end.
    #[error("cannot replace the state store {}: {fault}", path.display())]
    Store { path: PathBuf, fault: Fault },
}
