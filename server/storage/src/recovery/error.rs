//! Why the recovery of a data directory fails, and the exit code for each cause.

use quorate_logic::mvcc::{DamagedRow, RowsError};
use quorate_logic::state_machine::{CommandError, RestoreError};

use crate::data_dir::{DataDirError, exit};
use crate::index_file::IndexFileError;
use crate::state::{Fault, FlushError, OpenError};
use crate::wal::WalError;

/// Why a member cannot start. No data was lost.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Wal(#[from] WalError),
    #[error(transparent)]
    Store(#[from] OpenError),
    #[error(transparent)]
    Records(#[from] RestoreError),
    #[error(transparent)]
    Row(#[from] DamagedRow),
    #[error(transparent)]
    Rows(#[from] RowsError),
    #[error(transparent)]
    IndexFile(#[from] IndexFileError),
    #[error(
        "the state store has applied entry {store}, but the log can only be read from entry {log} on, \
         so they may come from different copies of the data directory"
    )]
    Gap { store: u64, log: u64 },
    /// Only a survivor applies entries before it runs.
    #[error("cannot apply entry {index}: {source}")]
    Command { index: u64, source: CommandError },
    #[error(transparent)]
    Flush(#[from] FlushError),
}

impl RecoverError {
    /// Returns whether the state of a peer would let the member start.
    pub fn needs_repair(&self) -> bool {
        match self {
            Self::Store(OpenError::Failed { fault, .. }) => fault.needs_repair(),
            Self::Records(error) => !error.is_newer(),
            Self::Store(OpenError::Missing { .. }) | Self::Row(_) => true,
            Self::Rows(error) => error.is_damage(),
            // A lost write has left the store older than the WAL.
            Self::Wal(WalError::TooShort { .. }) | Self::Gap { .. } => true,
            Self::Store(_) | Self::DataDir(_) | Self::Wal(_) | Self::IndexFile(_) => false,
            // A survivor has no peer.
            Self::Command { .. } | Self::Flush(_) => false,
        }
    }

    /// Returns the exit code of a process that ends for this reason.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::DataDir(error) => error.exit_code(),
            Self::Wal(error) => error.exit_code(),
            Self::Store(OpenError::Format { .. }) => exit::NEWER_FORMAT,
            Self::Store(OpenError::Foreign { .. }) => exit::OTHER_CLUSTER,
            Self::Store(OpenError::Failed {
                fault: Fault::Format(_) | Fault::NewerTable(_),
                ..
            }) => exit::NEWER_FORMAT,
            Self::Records(error) if error.is_newer() => exit::NEWER_FORMAT,
            Self::Store(
                OpenError::Missing { .. } | OpenError::Failed { fault: Fault::Damaged(_), .. },
            )
            | Self::Records(_)
            | Self::Row(_) => exit::STATE_DAMAGED,
            Self::Rows(error) if error.is_damage() => exit::STATE_DAMAGED,
            Self::Store(_) | Self::Rows(_) | Self::IndexFile(_) => exit::DISK,
            Self::Gap { .. } => exit::LOG_DAMAGED,
            Self::Command { source: CommandError::Unknown, .. } => exit::NEWER_FORMAT,
            Self::Command { .. }
            | Self::Flush(FlushError::Failed { fault: Fault::Damaged(_), .. }) => {
                exit::STATE_DAMAGED
            }
            Self::Flush(_) => exit::DISK,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;

    #[test]
    fn corrupt_rows_and_disk_errors_have_different_exit_codes() {
        let corrupt = RowsError::Corrupt("row 2.0 does not match its checksum".into());
        let io = RowsError::Io("an I/O error".into());
        assert_eq!(RecoverError::Rows(corrupt).exit_code(), exit::STATE_DAMAGED);
        assert_eq!(RecoverError::Rows(io).exit_code(), exit::DISK);
    }

    #[test]
    fn unknown_alarm_means_newer_version() {
        for (key, code) in [(&b"\x10\x09"[..], exit::NEWER_FORMAT), (b"\xff", exit::STATE_DAMAGED)]
        {
            let error = RestoreError {
                table: quorate_logic::state_machine::Table::Alarms,
                key: key.into(),
            };
            assert_eq!(RecoverError::from(error).exit_code(), code);
        }
    }

    #[test]
    fn damaged_or_missing_store_has_own_exit_code() {
        let failed = |fault| OpenError::Failed { path: PathBuf::new(), action: "open", fault };
        for (error, code) in [
            (OpenError::Missing { path: PathBuf::new() }, exit::STATE_DAMAGED),
            (failed(Fault::Damaged(String::new())), exit::STATE_DAMAGED),
            (failed(Fault::Format(9)), exit::NEWER_FORMAT),
            (failed(Fault::Io(std::io::ErrorKind::StorageFull.into())), exit::DISK),
        ] {
            let text = error.to_string();
            assert_eq!(RecoverError::from(error).exit_code(), code, "{text}");
        }
    }
}
