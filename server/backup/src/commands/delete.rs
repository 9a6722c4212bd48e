//! Deletes a snapshot, and the history of an archive that expires with it.
//!
//! A snapshot may be the only base of an archive, whose chunks are worthless without it. So a deletion looks for that
//! archive even if the user names none, or the wrong one.

use std::io::{self, ErrorKind};
use std::path::Path;

use quorate_proto::jobs::{Report, Warning, WarningKind};

use super::Host;
use super::error::{SnapshotError, archive_failed, failed};
use super::retry::{JobSigns, SaveAttempt};
use crate::archive::{Archive, Expiry, Linking, find_linking, is_inner_base};
use crate::encryption::Keyring;
use crate::location::{Folder, Location, LocationError};

/// The user's word on the archive of which a snapshot may be a base.
#[derive(Clone, Copy)]
pub enum ArchiveChoice<'a> {
    Named(&'a Archive),
    Unnamed,
    /// The user gives up the states that need the snapshot.
    Ignored,
}

/// The snapshot to delete.
pub struct DeleteRequest<'a> {
    pub place: &'a Location,
    pub archive: ArchiveChoice<'a>,
    pub keyring: &'a Keyring,
    pub signs: JobSigns,
    /// Whether the environment names the cluster, as that of an archiver does. That of a retention Job never does.
    pub has_owner: bool,
}

/// The objects at the snapshot's location before the deletion. A store reports success for a missing object too.
#[derive(Clone, Copy, PartialEq)]
enum Presence {
    Snapshot,
    OnlyManifest,
    Nothing,
    /// The credentials may delete without the right to read.
    Unknown,
}

impl Presence {
    async fn at(place: &Location) -> Self {
        let Some((folder, name)) = place.split() else { return Self::Unknown };
        let Ok(folder) = Folder::open_target(&folder) else { return Self::Unknown };
        match folder.size(&name).await {
            Ok(Some(_)) => Self::Snapshot,
            Ok(None) if place.has_manifest().await => Self::OnlyManifest,
            Ok(None) => Self::Nothing,
            Err(_) => Self::Unknown,
        }
    }

    fn result(self, place: &Location) -> String {
        match self {
            Self::Snapshot => format!("Deleted {place}"),
            Self::OnlyManifest => {
                format!("{place} does not exist, so only its manifest was deleted")
            }
            Self::Nothing => {
                format!("{place} does not exist, so nothing was deleted; check its name")
            }
            Self::Unknown => format!("Deleted {place}, if it existed; the store did not tell"),
        }
    }
}

/// Deletes a snapshot with its manifest. A Job also removes what the killed attempts of its save have left.
pub async fn delete(
    host: &dyn Host,
    request: &DeleteRequest<'_>,
    report: &mut Report,
) -> Result<(), SnapshotError> {
    let DeleteRequest { place, archive, signs, has_owner, .. } = *request;
    let attempt = SaveAttempt::of_deletion(host, place, signs);
    let presence = Presence::at(place).await;
    // The operator knows the archive of each of its backups, and omits `--archive` on purpose. Such a Job has neither
    // the key nor the temporary space for the checks, and would fail for ever. A person's command in an
    // archiver's pod inherits the signs of a Job, but also the owner.
    let searches = attempt.is_none() || has_owner;
    let deletion = Deletion { host, request, presence };

    let mut expiry = None;
    if let ArchiveChoice::Named(archive) = archive {
        expiry = Some((archive, deletion.prepare(archive).await?));
    }
    let is_unlinked = expiry.as_ref().is_none_or(|(_, expiry)| !expiry.has_link());
    let linking = match archive {
        ArchiveChoice::Ignored => None,
        _ if searches && is_unlinked => deletion.find_archive().await?,
        _ => None,
    };
    if let (ArchiveChoice::Named(named), Some(linking)) = (archive, &linking)
        && presence == Presence::Snapshot
    {
        let text =
            format!("{named} has no link to the snapshot, so {linking} is used; check --archive");
        host.warn(&text);
        report.warnings.push(Warning::new(WarningKind::Other, &text));
    }
    // The snapshot may have no manifest, so the flag is the only sign of an archive that cannot be checked.
    if let (ArchiveChoice::Named(named), None) = (archive, &linking)
        && searches
        && presence == Presence::Snapshot
    {
        let action = format!("check the archive of {place}, so nothing was deleted");
        named.check_mounted().map_err(|error| SnapshotError::Archive { action, error })?;
    }
    match (&linking, expiry) {
        (Some(archive), _) => {
            deletion.delete_base(archive, &deletion.prepare(archive).await?, report).await?
        }
        (None, Some((archive, expiry))) => deletion.delete_base(archive, &expiry, report).await?,
        (None, None) => deletion.delete_alone().await?,
    }
    if let Some(attempt) = attempt {
        attempt.remove_leftovers().await;
    }
    Ok(())
}

/// One run of `delete`.
struct Deletion<'a> {
    host: &'a dyn Host,
    request: &'a DeleteRequest<'a>,
    presence: Presence,
}

impl Deletion<'_> {
    /// Returns the archive that links the snapshot, and tells the user about it.
    async fn find_archive(&self) -> Result<Option<Archive>, SnapshotError> {
        let DeleteRequest { place, keyring, .. } = *self.request;
        if self.presence == Presence::Snapshot && is_inner_base(place) {
            let reason = "it is a base inside an archive; to give up the states that need it, add --archive=none";
            return Err(failed(&format!("delete {place}"))(io::Error::other(reason)));
        }
        let found =
            find_linking(place, keyring).await.and_then(Linking::into_only).map_err(|error| {
                SnapshotError::Archive {
                    action: format!("find the archive of {place}, so nothing was deleted"),
                    error,
                }
            })?;
        // The search also returns an archive with an unreadable link, which says nothing about a mistyped name.
        if let Some(archive) = found.as_ref().filter(|_| self.presence == Presence::Snapshot) {
            self.host.say(&format!(
                "Checking the archive {archive}, which may need the snapshot; --archive=none skips that"
            ))?;
        }
        Ok(found)
    }

    /// Decides what may go with the snapshot, and stores the copies that the archive needs.
    async fn prepare<'a>(&self, archive: &'a Archive) -> Result<Expiry<'a>, SnapshotError> {
        let snapshot = self.request.place;
        let failed = || archive_failed("delete from", archive);
        let relative = archive.relative(snapshot).map_err(failed())?;

        // The proof downloads snapshots and stores notes, which is all in vain without the right to delete.
        snapshot.check_deletable().await?;
        archive.check_deletable().await.map_err(failed())?;
        Expiry::prepare(archive, &relative, self.host.random()).await.map_err(failed())
    }

    async fn delete_alone(&self) -> Result<(), SnapshotError> {
        let DeleteRequest { place, signs, .. } = *self.request;
        match place.delete().await {
            // An earlier attempt of this Job may have deleted the file. A missing directory suggests a wrong volume.
            Err(LocationError::File { error, path, action })
                if error.kind() == ErrorKind::NotFound =>
            {
                self.host.say(&self.presence.result(place))?;
                match signs.is_job() && has_directory(&path) {
                    true => Ok(()),
                    false => {
                        Err(SnapshotError::Snapshot(LocationError::File { action, path, error }))
                    }
                }
            }
            Err(error) => Err(SnapshotError::Snapshot(error)),
            Ok(()) => self.host.say(&self.presence.result(place)),
        }
    }

    async fn delete_base(
        &self,
        archive: &Archive,
        expiry: &Expiry<'_>,
        report: &mut Report,
    ) -> Result<(), SnapshotError> {
        let snapshot = self.request.place;
        for (text, older) in expiry.warnings() {
            self.host.warn(text);
            report.warnings.push(match older {
                Some(older) => Warning::history_stays(older, text),
                None => Warning::new(WarningKind::Other, text),
            });
        }
        match snapshot.delete().await {
            Err(LocationError::File { error, path, .. }) if error.kind() == ErrorKind::NotFound => {
                // An unmounted volume has neither the snapshot's directory nor the archive.
                if !has_directory(&path) && !archive.is_present().await.unwrap_or(false) {
                    let error = LocationError::File { action: "delete", path, error };
                    return Err(SnapshotError::Snapshot(error));
                }
            }
            deleted => deleted?,
        }
        let deleted = expiry.delete().await.map_err(archive_failed("delete from", archive))?;
        let (bases, chunks) = (deleted.bases, deleted.chunks);
        let expired = format!("Deleted {bases} bases and {chunks} chunks in {archive}");
        let result = self.presence.result(snapshot);
        self.host.say(&match self.presence {
            Presence::Snapshot | Presence::Unknown => format!("{result}\n{expired}"),
            // An earlier deletion was killed, or a user has removed the snapshot by other means.
            _ if expiry.has_link() => format!("{snapshot} was already gone\n{expired}"),
            // The retry of a finished deletion ends here too, so this is no failure, and no warning for `--result`.
            Presence::OnlyManifest | Presence::Nothing => result,
        })
    }
}

/// Whether the directory of a file exists. A bare name lies in the working directory.
fn has_directory(file: &Path) -> bool {
    std::path::absolute(file).is_ok_and(|file| file.parent().is_some_and(Path::is_dir))
}
