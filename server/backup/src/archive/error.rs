//! The errors of an archive, and the difference between a defect of one object and a failure of the command.

use std::io::ErrorKind;
use std::sync::Arc;

use quorate_storage::backup::ImageError;

use crate::encryption::DecryptError;
use crate::location::{LocationError, StoreRefusal};
use crate::restore::BackupRestoreError;

pub(super) const MISSING: &str = "is missing";

#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    #[error(transparent)]
    Location(#[from] LocationError),
    #[error(transparent)]
    Image(#[from] ImageError),
    #[error(transparent)]
    Restore(#[from] BackupRestoreError),
    #[error("{0} is not an archive; `quorate snapshot follow` creates one")]
    Absent(String),
    #[error("{archive} has {found:?}, but this binary knows only format 1; use a newer binary")]
    Format { archive: String, found: String },
    /// The archive is encrypted and the writer has no key, or the other way round.
    #[error("{0}")]
    Encryption(String),
    /// The object needs another encryption key, and may be intact. So it never counts as corrupt, or retention could
    /// delete it.
    #[error("{name}: {reason}")]
    Key { name: String, reason: String },
    /// An object is missing, or its content is wrong. Another object may replace it.
    #[error("{name} {reason}")]
    Unusable { name: String, reason: String },
    /// The text includes the remedy.
    #[error("{0}")]
    Refused(String),
    /// A person must choose among several states. The text has the flags for each.
    #[error("{0}")]
    Doubt(String),
    /// An earlier read has failed, and the result needs that object.
    #[error(transparent)]
    Known(Arc<Self>),
}

impl ArchiveError {
    pub fn cause(&self) -> &Self {
        if let Self::Known(error) = self { error } else { self }
    }

    pub(super) fn lacks_key(&self) -> bool {
        matches!(self.cause(), Self::Key { .. })
    }

    pub(super) fn is_offline(&self) -> bool {
        matches!(
            self,
            Self::Location(LocationError::Refused { refusal: StoreRefusal::Offline, .. })
        )
    }

    /// Whether a bucket has denied a request, or a file system a read. The error does not show whether the denial
    /// concerns only this request, or all requests, as it does when the credentials have expired.
    pub(super) fn is_denied(&self) -> bool {
        match self {
            Self::Location(LocationError::Refused { refusal, .. }) => {
                *refusal == StoreRefusal::Denied
            }
            Self::Location(LocationError::File { action: "read", error, .. }) => {
                error.kind() == ErrorKind::PermissionDenied
                    || error.raw_os_error() == Some(libc::EIO)
            }
            _ => false,
        }
    }
}

pub(super) fn undecrypted(name: &str, error: DecryptError) -> ArchiveError {
    let name = name.to_owned();
    match error {
        DecryptError::Corrupt(reason) => unusable(name, format!("is corrupt: {reason}")),
        DecryptError::Key(error) => ArchiveError::Key { name, reason: error.to_string() },
        DecryptError::Io(error) => {
            LocationError::File { action: "decrypt", path: name.into(), error }.into()
        }
    }
}

pub(super) fn unusable(name: String, reason: impl Into<String>) -> ArchiveError {
    ArchiveError::Unusable { name, reason: reason.into() }
}

/// Separates a defect of one object, which is the inner error, from a failure to reach the archive.
pub(super) fn usable<T>(
    result: Result<T, ArchiveError>,
) -> Result<Result<T, String>, ArchiveError> {
    match result {
        Err(error @ ArchiveError::Image(ImageError::Io { .. })) => Err(error),
        Err(error @ (ArchiveError::Unusable { .. } | ArchiveError::Image(_))) => {
            Ok(Err(error.to_string()))
        }
        Err(error) if error.is_offline() => Ok(Err(error.to_string())),
        result => result.map(Ok),
    }
}
