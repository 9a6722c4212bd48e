//! Names the backups in a folder that a user has given instead of a backup.
//!
//! In a bucket, such a folder looks like a missing snapshot. On a disk, it looks like an archive without its marker.

use std::collections::VecDeque;

use quorate_backup::archive::{Archive, ArchiveError};
use quorate_backup::commands::error::SnapshotError;
use quorate_backup::encryption::Keyring;
use quorate_backup::location::{Folder, Location, LocationError, StoreRefusal};
use quorate_base::text::escaped;
use quorate_proto::jobs::Fault;

/// The search only improves an error, so it ends after this many folders, and at the first failed request.
const FOLDERS_MAX: usize = 32;
const NAMED_MAX: usize = 5;

/// Runs a command that reads the backup at `place`. If there is none, the error names the backups below `place`.
pub(super) async fn explained<T>(
    place: &Location,
    command: impl Future<Output = Result<T, SnapshotError>>,
) -> Result<T, SnapshotError> {
    match command.await {
        Err(error) if finds_no_backup(&error) => Err(match backups_below(place).await {
            Some(reason) => SnapshotError::Parent { reason, error: Box::new(error) },
            None if lacks_object(&error) => {
                let remedy = match place.parent() {
                    Some(parent) => format!(" against `quorate snapshot list {parent}`"),
                    None => String::new(),
                };
                let reason = format!(
                    "there is no snapshot or archive at {place}; check the name{remedy} ({error})"
                );
                SnapshotError::Parent { reason, error: Box::new(error) }
            }
            None => error,
        }),
        result => result,
    }
}

/// Returns whether a bucket lacks the object that the command names. The store's own text for that is only a code.
fn lacks_object(error: &SnapshotError) -> bool {
    match error {
        SnapshotError::Snapshot(LocationError::Refused { refusal, .. }) => {
            matches!(refusal, StoreRefusal::NoObject)
        }
        SnapshotError::During { error, .. } => lacks_object(error),
        _ => false,
    }
}

fn finds_no_backup(error: &SnapshotError) -> bool {
    // The URL of a whole bucket cannot be opened as a backup.
    let is_unopened =
        |error: &LocationError| matches!(error, LocationError::Object { action: "open", .. });
    match error {
        SnapshotError::Archive { error, .. } => match error.cause() {
            ArchiveError::Location(error) => is_unopened(error),
            cause => matches!(cause, ArchiveError::Absent(_)),
        },
        SnapshotError::Snapshot(error) | SnapshotError::Location(error) if is_unopened(error) => {
            true
        }
        SnapshotError::During { error, .. } => finds_no_backup(error),
        error => error.fault() == Fault::MissingSnapshot,
    }
}

/// Describes the backups below `place`. Returns `None` if there are none, or if `place` is an archive itself.
pub(in crate::cli) async fn backups_below(place: &Location) -> Option<String> {
    let mut archives = Vec::new();
    let mut has_snapshots = false;
    let mut waiting = VecDeque::from([place.clone()]);
    for searched in 0..FOLDERS_MAX {
        let Some(location) = waiting.pop_front() else { break };
        let is_top = searched == 0;
        if let Ok(archive) = Archive::at(&location, Keyring::default())
            && archive.is_encrypted().await.is_ok()
        {
            if is_top {
                return None;
            }
            archives.push(escaped(location.to_string().as_bytes()));
            continue;
        }
        let listed = async { Folder::open_target(&location)?.entries().await };
        let Ok(mut entries) = listed.await else { break };
        has_snapshots |= is_top && entries.files.iter().any(|file| file.name.ends_with(".db"));
        entries.folders.sort();
        waiting.extend(entries.folders.iter().take(FOLDERS_MAX).map(|name| location.join(name)));
    }

    archives.truncate(NAMED_MAX);
    let list = format!("`quorate snapshot list {place}`");
    let advice = match (&archives[..], has_snapshots) {
        ([], false) => return None,
        ([], true) => format!("name one of its snapshots, which {list} shows"),
        ([archive], false) => format!("name its archive, {archive}"),
        (_, false) => format!("name one of its archives: {}", archives.join(", ")),
        (_, true) => {
            format!("name an archive ({}), or a snapshot that {list} shows", archives.join(", "))
        }
    };
    Some(format!("{place} is a folder that contains backups; {advice}"))
}
