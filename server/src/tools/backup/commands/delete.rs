//! Deletes a snapshot, and the history of an archive that expires with it.

use std::io::ErrorKind;
use std::path::Path;

use quorate_proto::jobs::{Report, Warning, WarningKind};

use super::Host;
use super::error::{CommandError, archive_failed};
use super::retry::{JobSigns, SaveAttempt};
use crate::tools::backup::archive::{Archive, Expiry};
use crate::tools::backup::location::{Location, LocationError};

/// The snapshot to delete.
pub(crate) struct DeleteRequest<'a> {
    pub(crate) place: &'a Location,
    /// The archive of which the snapshot may be a base.
    pub(crate) archive: Option<&'a Archive>,
    pub(crate) signs: JobSigns,
}

/// Deletes a snapshot with its manifest. A Job also removes what the killed attempts of its save have left.
pub(crate) async fn delete(
    host: &dyn Host,
    &DeleteRequest { place, archive, signs }: &DeleteRequest<'_>,
    report: &mut Report,
) -> Result<(), CommandError> {
    if let Some(archive) = archive {
        delete_base(host, archive, place, report).await?;
    } else {
        match place.delete().await {
            // An earlier attempt of this Job may have deleted the file. A missing directory suggests a wrong volume.
            Err(LocationError::File { error, path, .. })
                if error.kind() == ErrorKind::NotFound
                    && signs.is_job()
                    && path.parent().is_some_and(Path::is_dir) => {}
            deleted => deleted.map_err(CommandError::Snapshot)?,
        }
        host.say(&format!("Deleted {place}"))?;
    }
    if let Some(attempt) = SaveAttempt::of_deletion(host, place, signs) {
        attempt.remove_leftovers().await;
    }
    Ok(())
}

async fn delete_base(
    host: &dyn Host,
    archive: &Archive,
    snapshot: &Location,
    report: &mut Report,
) -> Result<(), CommandError> {
    let failed = || archive_failed("delete from", archive);
    let relative = archive.relative(snapshot).map_err(failed())?;

    // The proof downloads snapshots and stores notes, which is all in vain without the right to delete.
    snapshot.check_deletable().await?;
    archive.check_deletable().await.map_err(failed())?;

    let expiry = Expiry::prepare(archive, &relative, host.random()).await.map_err(failed())?;
    for (text, older) in expiry.warnings() {
        host.warn(text);
        report.warnings.push(match older {
            Some(older) => Warning::history_stays(older, text),
            None => Warning::new(WarningKind::Other, text),
        });
    }
    // A repeated deletion also ends here, so this is no warning for `--result`.
    if !expiry.has_link() && expiry.warnings().len() == 0 {
        host.warn(&format!(
            "no history expires, because {snapshot} does not exist; check its name"
        ));
    }
    match snapshot.delete().await {
        Err(LocationError::File { error, path, .. }) if error.kind() == ErrorKind::NotFound => {
            // An unmounted volume has neither the snapshot's directory nor the archive.
            let has_directory = std::path::absolute(&path)
                .is_ok_and(|path| path.parent().is_some_and(Path::is_dir));
            if !has_directory && !archive.is_present().await.unwrap_or(false) {
                let error = LocationError::File { action: "delete", path, error };
                return Err(CommandError::Snapshot(error));
            }
        }
        deleted => deleted?,
    }
    let deleted = expiry.delete().await.map_err(failed())?;
    let (bases, chunks) = (deleted.bases, deleted.chunks);
    host.say(&format!("Deleted {snapshot}\nDeleted {bases} bases and {chunks} chunks in {archive}"))
}
