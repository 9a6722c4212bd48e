//! Records in a target which cluster ID follows which, so that a later `resume` can order the clusters.
//!
//! An ordinary `restore` of the operator leaves a restore record. `save` and `follow` add the other changes of the
//! cluster ID. A missing record only makes `resume` wait for a person, so no failure here fails its command.

use quorate_base::text::escaped;
use quorate_proto::jobs::{LINEAGE_VARIABLE, Report, Warning, WarningKind};

use super::Host;
use super::error::{SnapshotError, listing_failed};
use crate::archive::time_text;
use crate::location::{Folder, Location};
use crate::resume::{NamedRestore, Search, SourcePoint};
use crate::survey::{self, Backup, Successions};

/// The cluster that the operator restores.
pub struct Successor {
    pub owner: String,
    /// The ID that a restore in place replaces.
    pub replaces: Option<u64>,
}

/// A restore that has created its member.
pub struct Restore<'a> {
    pub place: &'a Location,
    /// `None` for a snapshot, which its manifest describes.
    pub(crate) point: Option<SourcePoint>,
    pub cluster: u64,
    pub start_revision: i64,
}

impl Successor {
    /// Stores the restore record beside the source, and warns of newer backups. The credentials may allow neither.
    pub async fn record(&self, host: &dyn Host, restore: &Restore<'_>, report: &mut Report) {
        if let Err(error) = self.try_record(host, restore, report).await {
            host.warn(&format!(
                "the target has no record of this restore, so a later start may ask for a choice: {error}"
            ));
        }
    }

    async fn try_record(
        &self,
        host: &dyn Host,
        restore: &Restore<'_>,
        report: &mut Report,
    ) -> Result<(), SnapshotError> {
        let Some((target, name)) = restore.place.split() else { return Ok(()) };
        let folder = Folder::open_target(&target)?;
        let search = Search::once(&folder, &self.owner).await.map_err(listing_failed(&target))?;
        let Restore { point, cluster, start_revision, .. } = *restore;
        let named =
            NamedRestore { name: &name, point, cluster, start_revision, replaces: self.replaces };
        let (record, newer) = search.record_of(&named);
        if let Some(newer) = newer {
            let text = format!(
                "{target} has a backup of {} that may be newer: {}",
                self.owner,
                describe(newer)
            );
            host.warn(&text);
            let mut warning = Warning::new(WarningKind::NewerBackup, text);
            warning.snapshot = Some(newer.id());
            report.warnings.push(warning);
            report.findings.may_be_unrelated = !search.continues_source(newer, &record);
        }
        Ok(survey::record(&folder, &record).await?)
    }
}

/// Records the cluster IDs that the operator has named, beside the backup at `place`. Returns whether a retry may help.
///
/// `text` is the value of [`LINEAGE_VARIABLE`], and is empty without that variable.
pub async fn record_lineage(
    host: &dyn Host,
    place: &Location,
    owner: Option<&str>,
    text: &str,
) -> bool {
    let Some(owner) = owner.filter(|_| !text.is_empty()) else { return false };
    let Some((target, _)) = place.split() else { return false };
    let Some(successions) = Successions::parse(owner, text) else {
        host.warn(&format!("ignoring {LINEAGE_VARIABLE}, which must be like ID@SECONDS,ID"));
        return false;
    };
    let error = match successions.record(&target).await {
        Ok(is_complete) => return !is_complete,
        Err(error) => error,
    };
    host.warn(&format!(
        "{target} has no record of the new cluster ID, so a later start may ask for a choice: {error}"
    ));
    true
}

/// Names a backup and its last state for a person.
pub(super) fn describe(backup: &Backup) -> String {
    let revision =
        backup.newest().map(|end| format!("revision {}, ", end.revision)).unwrap_or_default();
    format!("{} ({revision}{})", escaped(backup.id().as_bytes()), time_text(backup.to_ms))
}
