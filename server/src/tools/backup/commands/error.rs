//! The errors of `quorate snapshot`.
//!
//! A command fails with a [`CommandError`], which keeps its cause as a type. The cause gives the [`Fault`] of the
//! report. Only then the error becomes the released [`SnapshotError`], which has the text for people.

use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::path::PathBuf;

use quorate_proto::jobs::{Fault, exit};

use crate::config::ConfigError;
use crate::member::runtime::RecoverError;
use crate::storage::backup::ImageError;
use crate::storage::fs::is_storage_full;
use crate::tools::backup::BackupRestoreError;
use crate::tools::backup::archive::ArchiveError;
use crate::tools::backup::encryption::DecryptError;
use crate::tools::backup::location::{LocalFile, Location, LocationError, StoreRefusal};

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Image(#[from] ImageError),
    #[error(transparent)]
    Restore(#[from] BackupRestoreError),
    #[error(transparent)]
    Location(#[from] LocationError),
    #[error("cannot {action}: {error}")]
    Io { action: String, error: io::Error },
    #[error("{endpoint} did not send a snapshot: {reason}")]
    Endpoint { endpoint: String, reason: String },
    #[error(transparent)]
    Stopped(#[from] RecoverError),
    #[error("cannot read the keys in {path}: {reason}")]
    DataDir { path: String, reason: String },
    #[error("none of the keys in {path} can be read, so nothing was saved")]
    NoKeys { path: String },
    #[error("{place} lacks what cannot be read in {path}; the lines above name it")]
    Incomplete { place: String, path: String },
    #[error("{path}: row {key} cannot be read, so the snapshot is damaged; use another one")]
    Row { path: String, key: String },
    #[error(
        "{place} is kept, but may lack acknowledged writes; save again from a member that has a quorum{}",
        if *has_flags { ", or pass --accept-stale if such a copy is enough" } else { "" }
    )]
    Stale {
        place: String,
        /// False in a Job, whose flags the user does not choose.
        has_flags: bool,
    },
}

impl SnapshotError {
    pub fn exit_code(&self) -> u8 {
        if matches!(self, Self::Stale { .. }) { exit::STALE } else { exit::FAILURE }
    }
}

/// Why a command failed, with the causes that [`SnapshotError`] has only as text.
#[derive(Debug)]
pub(crate) enum CommandError {
    /// The released variant keeps the cause.
    Released(SnapshotError),
    /// The file of the snapshot that the command names cannot be opened.
    Open {
        place: String,
        error: io::Error,
    },
    /// The snapshot that the command names cannot be downloaded or deleted.
    Snapshot(LocationError),
    /// `source` is the flag or the variable that should have a key.
    Key {
        source: String,
        reason: String,
    },
    /// A writer without a key seems to have lost that key.
    Plaintext {
        place: String,
        reason: String,
    },
    Decrypt {
        place: String,
        error: DecryptError,
    },
    Archive {
        action: String,
        error: ArchiveError,
    },
    /// `verify` has found corruption. It has printed `findings` before the error.
    Defects {
        findings: Vec<String>,
        error: Box<Self>,
    },
    /// The data directory has a member that a Job must neither accept nor replace.
    Occupied {
        data_dir: PathBuf,
        reason: String,
    },
    /// `resume` needs a person's choice.
    Doubt {
        target: String,
        reason: String,
    },
    /// The message names the action before the cause.
    During {
        action: &'static str,
        error: Box<Self>,
    },
}

macro_rules! released_causes {
    ($($cause:ty),*) => {
        $(impl From<$cause> for CommandError {
            fn from(cause: $cause) -> Self {
                Self::Released(cause.into())
            }
        })*
    };
}
released_causes!(
    SnapshotError,
    ConfigError,
    ImageError,
    BackupRestoreError,
    LocationError,
    RecoverError
);

impl From<CommandError> for SnapshotError {
    fn from(error: CommandError) -> Self {
        let cannot = |action, reason: String| Self::Io { action, error: io::Error::other(reason) };
        match error {
            CommandError::Released(error) => error,
            CommandError::Open { place, error } => {
                Self::Io { action: format!("open {place}"), error }
            }
            CommandError::Snapshot(error) => Self::Location(error),
            CommandError::Key { source, reason } => cannot(format!("use {source}"), reason),
            CommandError::Plaintext { place, reason } => {
                cannot(format!("write plaintext to {place}"), reason)
            }
            CommandError::Decrypt { place, error: DecryptError::Io(error) } => {
                let directory = LocalFile::scratch_directory();
                let action = format!("decrypt {place} into TMPDIR ({})", directory.display());
                Self::Io { action, error }
            }
            CommandError::Decrypt { place, error } => {
                cannot(format!("decrypt {place}"), error.to_string())
            }
            CommandError::Archive { action, error } => cannot(action, error.to_string()),
            CommandError::Occupied { data_dir, reason } => {
                let data_dir = data_dir.display();
                let reason = format!(
                    "{data_dir} already has the data of a member, and {reason}; if that data is not needed, delete its PVC"
                );
                cannot("restore".to_owned(), reason)
            }
            CommandError::Doubt { target, reason } => {
                cannot(format!("tell the newest state in {target}"), reason)
            }
            CommandError::Defects { error, .. } => Self::from(*error),
            CommandError::During { action, error } => {
                cannot(action.to_owned(), Self::from(*error).to_string())
            }
        }
    }
}

impl CommandError {
    pub(crate) fn fault(&self) -> Fault {
        match self {
            Self::Released(SnapshotError::Endpoint { .. }) => Fault::UnreachableMember,
            Self::Released(SnapshotError::Stale { .. }) => Fault::Stale,
            Self::Open { error, .. }
            | Self::Snapshot(LocationError::File { action: "delete", error, .. })
                if error.kind() == ErrorKind::NotFound =>
            {
                Fault::MissingSnapshot
            }
            Self::Open { error, .. } if error.kind() == ErrorKind::PermissionDenied => {
                Fault::Denied
            }
            Self::Snapshot(LocationError::Refused { refusal: StoreRefusal::NoObject, .. }) => {
                Fault::MissingSnapshot
            }
            Self::Snapshot(error) | Self::Released(SnapshotError::Location(error)) => {
                location_fault(error)
            }
            Self::Key { .. }
            | Self::Plaintext { .. }
            | Self::Decrypt { error: DecryptError::Key(_), .. } => Fault::WrongKey,
            Self::Decrypt { error: DecryptError::Io(error), .. } if is_storage_full(error) => {
                Fault::FullScratch
            }
            Self::Released(SnapshotError::Restore(error)) => restore_fault(error),
            Self::Archive { error, .. } => archive_fault(error),
            Self::Defects { .. } => Fault::Defects,
            Self::Doubt { .. } => Fault::Doubt,
            Self::During { error, .. } => error.fault(),
            Self::Released(_)
            | Self::Open { .. }
            | Self::Decrypt { .. }
            | Self::Occupied { .. } => Fault::Other,
        }
    }

    /// Returns the size of a backup that a restore has refused as too large.
    pub(crate) fn data_bytes(&self) -> Option<u64> {
        let refusal = match self {
            Self::Released(SnapshotError::Restore(refusal)) => refusal,
            Self::Archive { error, .. } if let ArchiveError::Restore(refusal) = error.cause() => {
                refusal
            }
            Self::During { error, .. } => return error.data_bytes(),
            _ => return None,
        };
        match refusal {
            BackupRestoreError::TooLarge { data_bytes, .. } => Some(*data_bytes),
            _ => None,
        }
    }

    /// Turns an error of `verify` into [`CommandError::Defects`], if it proves that the snapshot is corrupt.
    pub(crate) fn or_defects(self) -> Self {
        match self {
            Self::Released(
                SnapshotError::Image(ImageError::Damaged { .. } | ImageError::OtherDigest { .. })
                | SnapshotError::Row { .. },
            )
            | Self::Decrypt { error: DecryptError::Corrupt(_), .. } => {
                Self::Defects { findings: Vec::new(), error: Box::new(self) }
            }
            other => other,
        }
    }
}

fn restore_fault(error: &BackupRestoreError) -> Fault {
    match error {
        BackupRestoreError::TooLarge { .. } => Fault::TooLarge,
        BackupRestoreError::State(error) if error.is_lack_of_space() => Fault::TooLarge,
        BackupRestoreError::Member(RecoverError::Wal(error)) if error.is_storage_full() => {
            Fault::TooLarge
        }
        _ => Fault::Other,
    }
}

pub(crate) fn archive_fault(error: &ArchiveError) -> Fault {
    match error.cause() {
        ArchiveError::Restore(error) => restore_fault(error),
        ArchiveError::Location(error) => location_fault(error),
        ArchiveError::Encryption(_) | ArchiveError::Key { .. } => Fault::WrongKey,
        _ => Fault::Other,
    }
}

pub(crate) fn location_fault(error: &LocationError) -> Fault {
    match error {
        LocationError::Refused { refusal: StoreRefusal::NoBucket, .. } => Fault::MissingTarget,
        LocationError::Refused {
            refusal: StoreRefusal::Denied | StoreRefusal::Offline, ..
        } => Fault::Denied,
        LocationError::FullScratch { .. } => Fault::FullScratch,
        LocationError::File { action: "decrypt", error, .. } if is_storage_full(error) => {
            Fault::FullScratch
        }
        LocationError::File { path, error, .. } => {
            let is_scratch = *path == LocalFile::scratch_directory();
            match error.kind() {
                ErrorKind::ReadOnlyFilesystem if is_scratch => Fault::ReadOnlyScratch,
                ErrorKind::PermissionDenied if !is_scratch => Fault::Denied,
                _ => Fault::Other,
            }
        }
        _ => Fault::Other,
    }
}

/// Returns the error for a failed step that needs no type of its own.
pub(crate) fn failed(action: &str) -> impl FnOnce(io::Error) -> CommandError + use<> {
    let action = action.to_owned();
    move |error| SnapshotError::Io { action, error }.into()
}

/// Returns the error for a restore that its flags or variables rule out.
pub(crate) fn restore_refused(reason: String) -> CommandError {
    failed("restore")(io::Error::other(reason))
}

pub(crate) fn archive_failed<T: Display>(
    action: &str,
    archive: &T,
) -> impl FnOnce(ArchiveError) -> CommandError + use<T> {
    let action = format!("{action} the archive {archive}");
    move |error| CommandError::Archive { action, error }
}

pub(crate) fn listing_failed(target: &Location) -> impl FnOnce(ArchiveError) -> CommandError {
    let action = format!("list the backups in {target}");
    |error| CommandError::Archive { action, error }
}

pub(super) fn cannot_open(place: &Location) -> impl FnOnce(io::Error) -> CommandError + use<> {
    let place = place.to_string();
    move |error| CommandError::Open { place, error }
}
