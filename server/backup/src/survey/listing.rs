//! Reads the manifests, the names in the archives, and the restore records of a target.
//!
//! `resume` starts an empty cluster if the target has no backup, so a failed request must never look like an absent
//! object. A survey therefore notes each object that is offline or denied, and fails as a whole after any other error.

use std::collections::HashMap;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_storage::backup::Image;
use quorate_storage::os_fs::open_read_only;
use serde::Deserialize;
use serde_json::Value;

use super::contents::{Backup, Defect, Stamp, Standing, Survey};
use super::records::{
    self, READS_IN_FLIGHT, RECORD_BYTES_MAX, RESTORE_RECORDS, REVISION_MAX, Read, RestoreRecord,
    is_owner, is_refusal, read,
};
use crate::archive::{Archive, ArchiveError, Reader};
use crate::encryption::{Keyring, is_encrypted};
use crate::location::{Entries, FileEntry, Folder, Location, LocationError, Provenance};
use crate::newest::Position;
use crate::restore::saved_revision;

/// The keys of a manifest that a survey needs.
#[derive(Deserialize)]
struct Manifest {
    revision: i64,
    keys: Option<u64>,
    size_bytes: u64,
    encryption: Option<String>,
    #[serde(default)]
    without_quorum: bool,
    #[serde(flatten)]
    provenance: Provenance,
}

impl Survey {
    /// Lists the snapshots, archives and restore records directly in `folder`. If that folder is itself an archive, the
    /// archive gets the name `.`.
    pub async fn of(folder: &Folder) -> Result<Self, ArchiveError> {
        let Entries { files, mut folders } = folder.entries().await?;
        let mut survey = Self::default();
        survey.read_snapshots(folder, files).await?;

        // Read the restore records and the archives.
        let has_restore_records =
            folders.extract_if(.., |name| name == RESTORE_RECORDS).count() > 0;
        if has_restore_records {
            survey.read_restore_records(folder).await?;
        }
        if !survey.read_archive(folder, ".").await? {
            for name in folders {
                if !survey.read_archive(folder, &name).await? {
                    survey.other_folders.push(name);
                }
            }
        }
        survey.backups.sort_by_cached_key(|it| (it.owner.clone(), it.to_ms, it.id()));
        Ok(survey)
    }

    async fn read_snapshots(
        &mut self,
        folder: &Folder,
        mut files: Vec<FileEntry>,
    ) -> Result<(), LocationError> {
        files.sort_by_cached_key(|file| (file.modified_ms, file.name.clone()));
        let names: &HashMap<&str, _> = &files.iter().map(|file| (&*file.name, file)).collect();
        let reads = stream::iter(&files).map(|file| async move {
            let manifest = names.get(&*format!("{}.json", file.name)).copied();
            match file.name.strip_suffix(".json").filter(|name| name.ends_with(".db")) {
                Some(name) if !names.contains_key(name) => {
                    read_lone_manifest(folder, file, name).await
                }
                _ if file.name.ends_with(".db") || manifest.is_some() => {
                    read_snapshot(folder, file, manifest).await
                }
                _ => Ok(SnapshotFacts::default()),
            }
        });
        let mut latest_ms = i64::MIN;
        for facts in reads.buffered(READS_IN_FLIGHT).try_collect::<Vec<_>>().await? {
            let Some(mut backup) = facts.backup else { continue };
            // A snapshot with an unreadable manifest has only the store's time, whereas the others have their saver's.
            // If the store's clock lags, that snapshot would look older than earlier uploads, and be passed over
            // although it may be the newest. So give it a time after all snapshots that were uploaded before it.
            if facts.refusal.is_some() {
                backup.to_ms = backup.to_ms.max(latest_ms.saturating_add(1));
                backup.from_ms = backup.to_ms;
            } else if backup.owner.is_some() {
                latest_ms = backup.to_ms.max(latest_ms);
            }
            match facts.is_missing {
                true => self.gaps.missing.push(backup),
                false => self.backups.push(backup),
            }
            self.defects.extend(facts.defect);
            self.gaps.refusals.extend(facts.refusal);
        }
        Ok(())
    }

    /// Adds the clusters of an archive. Returns whether the folder is known to be an archive.
    async fn read_archive(&mut self, target: &Folder, name: &str) -> Result<bool, ArchiveError> {
        let archive = Archive::in_folder(target.subfolder(name)?, Keyring::default());
        if self.note_refusal(None, archive.is_present().await)? != Some(true) {
            return Ok(false);
        }
        let owner = match self.note_refusal(None, archive.owners().await)?.as_deref() {
            Some([owner]) if is_owner(owner) => Some(owner.clone()),
            _ => None,
        };
        let added = self.read_extents(name, &archive, owner.clone()).await;
        self.note_refusal(owner, added).map(|_| true)
    }

    /// Turns an offline or denied object into a defect, because it may hide backups. A defect stops an automatic start.
    /// Unlike an error, it still lets a person choose among the readable backups.
    fn note_refusal<T>(
        &mut self,
        owner: Option<String>,
        result: Result<T, ArchiveError>,
    ) -> Result<Option<T>, ArchiveError> {
        match result {
            Err(ArchiveError::Location(error)) if is_refusal(&error) => {
                self.defects.push(Defect { owner, text: error.to_string() });
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    async fn read_extents(
        &mut self,
        name: &str,
        archive: &Archive,
        owner: Option<String>,
    ) -> Result<(), ArchiveError> {
        let mut add_defect = |text| self.defects.push(Defect { owner: owner.clone(), text });
        let is_encrypted = match archive.is_encrypted().await {
            Err(error @ (ArchiveError::Absent(_) | ArchiveError::Format { .. })) => {
                add_defect(error.to_string());
                false
            }
            // An unreadable marker hides no backup, because the names of the other objects show the extents.
            Err(ArchiveError::Location(error)) if is_refusal(&error) => {
                self.gaps.refusals.push(error.to_string());
                false
            }
            found => found?,
        };
        let snapshots = self.backups.iter().filter(|it| it.timeline.is_none());
        let is_listed = |revision| snapshots.clone().any(|it| it.from_revision == Some(revision));
        let (extents, orders) = Reader::list_clusters(archive, is_listed).await?;
        let (extents, unassigned): (Vec<_>, Vec<_>) =
            extents.into_iter().partition(|it| it.cluster.is_some());
        let end = extents.iter().map(|extent| extent.to_revision).max();
        for lost in unassigned.iter().filter(|it| Some(it.to_revision) > end) {
            add_defect(format!(
                "the timeline {} of {archive} lacks its object in timelines/",
                lost.timeline
            ));
        }
        self.backups.extend(extents.into_iter().map(|extent| Backup {
            name: name.to_owned(),
            owner: owner.clone(),
            cluster: extent.cluster,
            from_revision: Some(extent.from_revision),
            end: Some(Position { revision: extent.to_revision, users: extent.users }),
            keys: None,
            from_ms: extent.from_ms,
            to_ms: extent.to_ms,
            timeline: Some(extent.timeline),
            is_encrypted,
            may_be_stale: false,
            standing: Standing::default(),
            stamp: Stamp::Unknown,
        }));
        for order in &orders {
            self.backups.iter_mut().for_each(|backup| backup.place_in(name, order));
        }
        Ok(())
    }

    async fn read_restore_records(&mut self, folder: &Folder) -> Result<(), LocationError> {
        let names = records::list_stored_restore_records(folder).await?;
        for (name, content) in records::read_restore_records(folder, &names).await? {
            match content {
                Read::Found(bytes) => match RestoreRecord::decode(&bytes) {
                    Some(record) => self
                        .add_restore_record(RestoreRecord { stored_ms: name.stored_ms, ..record }),
                    None => self.defects.push(corrupt(folder, &name.path)),
                },
                Read::Absent => {}
                Read::Refused(error) => {
                    self.gaps.restore_records.push((name.path.clone(), name.cluster));
                    self.gaps.refusals.push(error.to_string());
                }
            }
        }
        Ok(())
    }

    /// Adds a restore record. It replaces the record of an earlier attempt, but keeps the higher start revision.
    fn add_restore_record(&mut self, mut record: RestoreRecord) {
        if let Some(at) = self.restore_records.iter().position(|earlier| record.repeats(earlier)) {
            let earlier = self.restore_records.remove(at);
            record.start_revision = record.start_revision.max(earlier.start_revision);
        }
        self.restore_records.push(record);
    }
}

/// The facts that one file adds to a survey.
#[derive(Default)]
struct SnapshotFacts {
    backup: Option<Backup>,
    defect: Option<Defect>,
    /// The error of an unreadable manifest.
    refusal: Option<String>,
    is_missing: bool,
}

/// Describes the snapshot `name`, of which only the manifest is left.
async fn read_lone_manifest(
    folder: &Folder,
    manifest: &FileEntry,
    name: &str,
) -> Result<SnapshotFacts, LocationError> {
    let listed = Backup::unknown(name, manifest);
    let mut facts = SnapshotFacts { is_missing: true, ..SnapshotFacts::default() };
    match read(folder, &manifest.name, RECORD_BYTES_MAX).await? {
        Read::Found(bytes) if is_manifest(&bytes) => {
            facts.backup = describe(&listed, None, &bytes).or(Some(listed));
        }
        Read::Found(_) | Read::Absent => {}
        Read::Refused(error) => {
            facts.backup = Some(listed);
            facts.refusal = Some(error.to_string());
        }
    }
    Ok(facts)
}

/// Describes a snapshot by its manifest. Returns no backup if the file was deleted since the listing.
async fn read_snapshot(
    folder: &Folder,
    file: &FileEntry,
    manifest: Option<&FileEntry>,
) -> Result<SnapshotFacts, LocationError> {
    let path = format!("{}.json", file.name);
    let listed = Backup::unknown(&file.name, file);
    let mut facts = SnapshotFacts::default();
    match read(folder, &path, RECORD_BYTES_MAX).await? {
        Read::Found(bytes) => {
            facts.backup = describe(&listed, Some(file.size_bytes), &bytes);
            if let Some(manifest) = manifest.filter(|_| facts.backup.is_some())
                && folder.has_replaced(file, manifest, &bytes).await
            {
                facts.backup = None;
            }
            if facts.backup.is_some() {
                return Ok(facts);
            }
            facts.defect = is_manifest(&bytes).then(|| corrupt(folder, &path));
        }
        Read::Absent => {}
        Read::Refused(error) => facts.refusal = Some(error.to_string()),
    }
    // This file has no valid manifest and does not end in `.db`. Another program may keep a file `x` beside `x.json`
    // here, and taking it for a snapshot without an owner would stop automatic starts.
    if !file.name.ends_with(".db") && facts.refusal.is_none() {
        return Ok(SnapshotFacts::default());
    }
    let is_encrypted = match read(folder, &file.name, 256).await? {
        Read::Found(head) => is_encrypted(&head),
        Read::Absent => return Ok(SnapshotFacts::default()),
        Read::Refused(_) => false,
    };
    // Leave the revision unknown if the manifest is unreadable. That manifest may name a later cluster with lower
    // revisions, and a known low revision would let the choice pass over this snapshot.
    let revision =
        revision_in(&folder.location().join(&file.name)).filter(|_| facts.refusal.is_none());
    let end = revision.map(|revision| Position { revision, users: 0 });
    facts.backup = Some(Backup { from_revision: revision, end, is_encrypted, ..listed });
    Ok(facts)
}

/// Whether a JSON file is, or may be, a manifest. A user may have written the output of `--result` to the same name.
/// Invalid JSON counts as a manifest, so that a corrupt one is reported.
fn is_manifest(bytes: &[u8]) -> bool {
    serde_json::from_slice::<Value>(bytes).map_or(true, |it| it.get("created_by").is_some())
}

/// Returns the revision of a plain file. An object would have to be downloaded.
fn revision_in(place: &Location) -> Option<i64> {
    let Location::File(path) = place else { return None };
    let image = Image::open(open_read_only(path).ok()?, path).ok()?;
    saved_revision(&image).ok().filter(|revision| *revision <= REVISION_MAX)
}

/// Returns `None` if the manifest is corrupt, or belongs to a file of another size.
fn describe(listed: &Backup, size_bytes: Option<u64>, manifest: &[u8]) -> Option<Backup> {
    let manifest: Manifest = serde_json::from_slice(manifest).ok()?;
    let Provenance { owner, cluster, time, position, .. } = manifest.provenance;
    let end = position.unwrap_or(Position { revision: manifest.revision, users: 0 });
    if size_bytes.is_some_and(|it| it != manifest.size_bytes) || end.revision > REVISION_MAX {
        return None;
    }
    let cluster = cluster.and_then(|id| u64::from_str_radix(&id, 16).ok());
    let time = time.and_then(|text| chrono::DateTime::parse_from_rfc3339(&text).ok());
    let time_ms = time.map_or(listed.to_ms, |time| time.timestamp_millis());
    Some(Backup {
        name: listed.name.clone(),
        owner: owner.filter(|owner| is_owner(owner) && cluster.is_some()),
        cluster,
        from_revision: Some(end.revision),
        end: Some(end),
        keys: manifest.keys,
        from_ms: time_ms,
        to_ms: time_ms,
        timeline: None,
        is_encrypted: manifest.encryption.is_some(),
        may_be_stale: manifest.without_quorum,
        standing: Standing::default(),
        stamp: listed.stamp,
    })
}

fn corrupt(folder: &Folder, path: &str) -> Defect {
    Defect {
        owner: None,
        text: format!("{path} in {folder} is corrupt, or describes another file"),
    }
}
