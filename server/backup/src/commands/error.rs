//! The errors of `quorate snapshot`.
//!
//! A command fails with a [`SnapshotError`], which keeps its cause as a type. The cause gives the [`Fault`] of the report.

use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::path::PathBuf;

use quorate_proto::jobs::{Fault, exit};
use quorate_storage::backup::ImageError;
use quorate_storage::fs::is_storage_full;
use quorate_storage::recovery::RecoverError;

use crate::BackupRestoreError;
use crate::archive::ArchiveError;
use crate::encryption::DecryptError;
use crate::location::{LocalFile, Location, LocationError, StoreRefusal};

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The settings of the new member are invalid.
    #[error("{0}")]
    Config(String),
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
    /// The file of the snapshot that the command names cannot be opened.
    #[error("cannot open {place}: {error}")]
    Open { place: String, error: io::Error },
    /// The snapshot that the command names cannot be downloaded or deleted.
    #[error(transparent)]
    Snapshot(LocationError),
    /// `origin` is the flag or the variable that should have a key.
    #[error("cannot use {origin}: {reason}")]
    Key { origin: String, reason: String },
    /// A writer without a key seems to have lost that key.
    #[error("cannot write plaintext to {place}: {reason}")]
    Plaintext { place: String, reason: String },
    #[error("cannot decrypt {place}{}: {error}", scratch_remark(error))]
    Decrypt { place: String, error: DecryptError },
    #[error("cannot {action}: {error}")]
    Archive { action: String, error: ArchiveError },
    /// `verify` has found corruption. It has printed `findings` before the error.
    #[error("{error}")]
    Defects { findings: Vec<String>, error: Box<SnapshotError> },
    /// The data directory has a member that a Job must neither accept nor replace.
    #[error(
        "cannot restore: {} already has the data of a member, and {reason}; if that data is not needed, delete its PVC",
        data_dir.display()
    )]
    Occupied { data_dir: PathBuf, reason: String },
    /// `resume` needs a person's choice.
    #[error("cannot tell the newest state in {target}: {reason}")]
    Doubt { target: String, reason: String },
    #[error("cannot {action}: {error}")]
    During { action: &'static str, error: Box<SnapshotError> },
    /// The command has failed with `error`, because it names the folder above a backup. `reason` names that backup.
    #[error("{reason}")]
    Parent { reason: String, error: Box<SnapshotError> },
}

/// Names the directory of the decrypted copy, if that directory may be the cause.
fn scratch_remark(error: &DecryptError) -> String {
    match error {
        DecryptError::Io(_) => {
            format!(" into TMPDIR ({})", LocalFile::scratch_directory().display())
        }
        _ => String::new(),
    }
}

impl SnapshotError {
    pub fn exit_code(&self) -> u8 {
        if matches!(self, Self::Stale { .. }) { exit::STALE } else { exit::FAILURE }
    }

    pub fn fault(&self) -> Fault {
        match self {
            Self::Endpoint { .. } => Fault::UnreachableMember,
            Self::Stale { .. } => Fault::Stale,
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
            Self::Snapshot(error) | Self::Location(error) => location_fault(error),
            Self::Key { .. }
            | Self::Plaintext { .. }
            | Self::Decrypt { error: DecryptError::Key(_), .. } => Fault::WrongKey,
            Self::Decrypt { error: DecryptError::Io(error), .. } if is_storage_full(error) => {
                Fault::FullScratch
            }
            Self::Restore(error) => restore_fault(error),
            Self::Archive { error, .. } => archive_fault(error),
            Self::Defects { .. } => Fault::Defects,
            Self::Doubt { .. } => Fault::Doubt,
            Self::During { error, .. } | Self::Parent { error, .. } => error.fault(),
            _ => Fault::Other,
        }
    }

    /// Returns the size of a backup that a restore has refused as too large.
    pub fn data_bytes(&self) -> Option<u64> {
        let refusal = match self {
            Self::Restore(refusal) => refusal,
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

    /// Turns an error of `verify` into [`SnapshotError::Defects`], if it proves that the snapshot is corrupt.
    pub fn or_defects(self) -> Self {
        match self {
            Self::Image(ImageError::Damaged { .. } | ImageError::OtherDigest { .. })
            | Self::Row { .. }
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

pub fn archive_fault(error: &ArchiveError) -> Fault {
    match error.cause() {
        ArchiveError::Restore(error) => restore_fault(error),
        ArchiveError::Location(error) => location_fault(error),
        ArchiveError::Encryption(_) | ArchiveError::Key { .. } => Fault::WrongKey,
        _ => Fault::Other,
    }
}

pub fn location_fault(error: &LocationError) -> Fault {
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
pub fn failed(action: &str) -> impl FnOnce(io::Error) -> SnapshotError + use<> {
    let action = action.to_owned();
    move |error| SnapshotError::Io { action, error }
}

/// Returns the error for a restore that its flags or variables rule out.
pub fn restore_refused(reason: String) -> SnapshotError {
    failed("restore")(io::Error::other(reason))
}

pub fn archive_failed<T: Display>(
    action: &str,
    archive: &T,
) -> impl FnOnce(ArchiveError) -> SnapshotError + use<T> {
    let action = format!("{action} the archive {archive}");
    move |error| SnapshotError::Archive { action, error }
}

pub fn listing_failed(target: &Location) -> impl FnOnce(ArchiveError) -> SnapshotError {
    let action = format!("list the backups in {target}");
    |error| SnapshotError::Archive { action, error }
}

pub(super) fn cannot_open(place: &Location) -> impl FnOnce(io::Error) -> SnapshotError + use<> {
    let place = place.to_string();
    move |error| SnapshotError::Open { place, error }
}
