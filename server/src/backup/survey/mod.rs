//! Lists a *target*: a directory or a prefix with snapshots and archives. The target alone must tell what it holds,
//! because the Kubernetes objects that describe the backups can vanish together with their cluster.
//!
//! - `records` has the formats that name owners and restores.
//! - `choice` finds the newest state of an owner, or the reason to wait for a person.
//! - `succession` records the changes of a cluster ID that no restore from this target has recorded.
//!
//! A survey that cannot list or read something fails as a whole. So an empty result proves an empty target.

mod choice;
mod records;
mod succession;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::Deserialize;
use serde_json::Value;

pub(crate) use self::choice::{Choice, Doubt, Lineage};
use self::records::INTENTS;
pub(crate) use self::records::{Intent, Position, is_owner};
pub(crate) use self::succession::Successions;
use super::archive::{Archive, ArchiveError, TimelineId};
use super::encryption::{Keyring, is_encrypted};
use super::location::{Entries, FileEntry, Folder, Location, LocationError, Provenance};
use super::saved_revision;
use crate::storage::backup::Image;
use crate::storage::os_fs::open_read_only;

/// The objects that a survey requests at the same time.
const READS_IN_FLIGHT: usize = 8;
/// A longer manifest or intent is corrupt.
const RECORD_BYTES_MAX: u64 = 1 << 20;
/// Leaves space for bumps above any recorded revision.
const REVISION_MAX: i64 = 1 << 61;

/// A snapshot, or the part of an archive that belongs to one cluster ID.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Backup {
    /// The file or the directory in the target.
    pub(crate) name: String,
    /// A backup with an owner also has a cluster ID and an end.
    pub(crate) owner: Option<String>,
    pub(crate) cluster: Option<u64>,
    pub(crate) from_revision: Option<i64>,
    pub(crate) end: Option<Position>,
    /// The number of keys, if a manifest names it.
    pub(crate) keys: Option<u64>,
    pub(crate) from_ms: i64,
    pub(crate) to_ms: i64,
    /// The timeline that has the end. Only an archive has one.
    pub(crate) timeline: Option<TimelineId>,
    pub(crate) is_encrypted: bool,
    pub(crate) may_be_stale: bool,
}

/// A record that exists, but cannot be understood.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Defect {
    pub(crate) owner: Option<String>,
    pub(crate) text: String,
}

/// The contents of a target.
#[derive(Clone, Debug, Default)]
pub(crate) struct Survey {
    /// Ordered by owner, and then by time.
    pub(crate) backups: Vec<Backup>,
    pub(crate) intents: Vec<Intent>,
    pub(crate) defects: Vec<Defect>,
    /// The folders that are no archives. They may be other targets.
    pub(crate) other_folders: Vec<String>,
}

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

impl Backup {
    /// Returns the text by which a person chooses this backup.
    pub(crate) fn id(&self) -> String {
        match self.timeline.and(self.cluster) {
            Some(cluster) => format!("{}@{cluster:x}", self.name),
            None => self.name.clone(),
        }
    }
}

impl Survey {
    /// Lists the snapshots, archives and intents directly in `target`. An archive is a target with one entry, `.`.
    pub(crate) async fn of(target: &Location) -> Result<Self, ArchiveError> {
        let folder = Folder::open_target(target)?;
        let Entries { files, mut folders } = folder.entries().await?;
        let mut survey = Self::default();

        // Read the manifest of each snapshot.
        let manifest_of = |file: &FileEntry| format!("{}.json", file.name);
        let names: std::collections::HashSet<&str> = files.iter().map(|it| &*it.name).collect();
        let snapshots = files
            .iter()
            .filter(|file| file.name.ends_with(".db") || names.contains(&*manifest_of(file)));
        let reads = stream::iter(snapshots).map(|file| read_snapshot(target, &folder, file));
        for (backup, defect) in reads.buffered(READS_IN_FLIGHT).try_collect::<Vec<_>>().await? {
            survey.backups.extend(backup);
            survey.defects.extend(defect);
        }

        // Read the archives and the intents.
        let has_intents = folders.extract_if(.., |name| name == INTENTS).count() > 0;
        if has_intents {
            survey.read_intents(&folder).await?;
        }
        if !survey.read_archive(".", target).await? {
            for name in folders {
                if !survey.read_archive(&name, &target.join(&name)).await? {
                    survey.other_folders.push(name);
                }
            }
        }
        survey.backups.sort_by_cached_key(|it| (it.owner.clone(), it.to_ms, it.id()));
        Ok(survey)
    }

    /// Returns each owner once.
    pub(crate) fn owners(&self) -> Vec<&str> {
        let mut owners: Vec<&str> =
            self.backups.iter().flat_map(|it| it.owner.as_deref()).collect();
        owners.dedup();
        owners
    }

    /// Adds the clusters of an archive. Returns whether the folder is an archive.
    async fn read_archive(&mut self, name: &str, place: &Location) -> Result<bool, ArchiveError> {
        let archive = Archive::in_folder(Folder::open_target(place)?, Keyring::default());
        if !archive.is_present().await? {
            return Ok(false);
        }
        let owner = match &archive.owners().await?[..] {
            [owner] if is_owner(owner) => Some(owner.clone()),
            _ => None,
        };
        let mut add_defect = |text| self.defects.push(Defect { owner: owner.clone(), text });
        let is_encrypted = match archive.is_encrypted().await {
            Err(error @ (ArchiveError::Absent(_) | ArchiveError::Format { .. })) => {
                add_defect(error.to_string());
                false
            }
            found => found?,
        };
        let snapshots = self.backups.iter().filter(|it| it.timeline.is_none());
        let is_listed = |revision| snapshots.clone().any(|it| it.from_revision == Some(revision));
        let (extents, unassigned): (Vec<_>, Vec<_>) =
            archive.extents(is_listed).await?.into_iter().partition(|it| it.cluster.is_some());
        let end = extents.iter().map(|extent| extent.to_revision).max();
        for lost in unassigned.iter().filter(|it| Some(it.to_revision) > end) {
            add_defect(format!(
                "the timeline {} of {place} lacks its object in timelines/",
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
        }));
        Ok(true)
    }

    async fn read_intents(&mut self, folder: &Folder) -> Result<(), LocationError> {
        let mut paths = Vec::new();
        folder.list(INTENTS, "", &mut |name| paths.push(format!("{INTENTS}/{name}"))).await?;
        for path in paths.iter().filter(|path| path.ends_with(".json")) {
            let Some(bytes) = folder.get(path, 0, RECORD_BYTES_MAX).await? else { continue };
            match serde_json::from_slice::<Intent>(&bytes) {
                Ok(intent) if intent.start_revision <= REVISION_MAX => self.intents.push(intent),
                _ => self.defects.push(corrupt(folder, path)),
            }
        }
        Ok(())
    }
}

/// Stores an intent. It replaces that of an earlier attempt with the same cluster ID.
pub(crate) async fn record(target: &Location, intent: &Intent) -> Result<(), LocationError> {
    let json = serde_json::to_vec(intent).expect("an intent has only texts and numbers");
    Folder::open_target(target)?.put(&intent.path(), json.into()).await
}

/// Describes a snapshot by its manifest. Returns no backup if the file was deleted since the listing.
async fn read_snapshot(
    target: &Location,
    folder: &Folder,
    file: &FileEntry,
) -> Result<(Option<Backup>, Option<Defect>), LocationError> {
    let path = format!("{}.json", file.name);
    let stored = folder.get(&path, 0, RECORD_BYTES_MAX).await?;
    let described = stored.as_ref().and_then(|bytes| describe(file, bytes));
    if described.is_some() {
        return Ok((described, None));
    }
    // Another program may keep `x` beside `x.json`.
    if !file.name.ends_with(".db") {
        return Ok((None, None));
    }
    let Some(head) = folder.get(&file.name, 0, 256).await? else { return Ok((None, None)) };
    let revision = revision_in(&target.join(&file.name));
    let backup = Backup {
        name: file.name.clone(),
        from_revision: revision,
        end: revision.map(|revision| Position { revision, users: 0 }),
        from_ms: file.modified_ms,
        to_ms: file.modified_ms,
        is_encrypted: is_encrypted(&head),
        ..Backup::default()
    };
    // The file of `--result` may have the name of a manifest.
    let is_manifest = |bytes: &Bytes| {
        serde_json::from_slice::<Value>(bytes).map_or(true, |it| it.get("created_by").is_some())
    };
    Ok((Some(backup), stored.filter(is_manifest).map(|_| corrupt(folder, &path))))
}

/// Returns the revision of a plain file. An object would have to be downloaded.
fn revision_in(place: &Location) -> Option<i64> {
    let Location::File(path) = place else { return None };
    let image = Image::open(open_read_only(path).ok()?, path).ok()?;
    saved_revision(&image).ok().filter(|revision| *revision <= REVISION_MAX)
}

/// Returns `None` if the manifest is corrupt, or belongs to another file.
fn describe(file: &FileEntry, manifest: &[u8]) -> Option<Backup> {
    let manifest: Manifest = serde_json::from_slice(manifest).ok()?;
    let Provenance { owner, cluster, time, position } = manifest.provenance;
    let end = position.unwrap_or(Position { revision: manifest.revision, users: 0 });
    if manifest.size_bytes != file.size_bytes || end.revision > REVISION_MAX {
        return None;
    }
    let cluster = cluster.and_then(|id| u64::from_str_radix(&id, 16).ok());
    let time = time.and_then(|text| chrono::DateTime::parse_from_rfc3339(&text).ok());
    let time_ms = time.map_or(file.modified_ms, |time| time.timestamp_millis());
    Some(Backup {
        name: file.name.clone(),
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
    })
}

fn corrupt(folder: &Folder, path: &str) -> Defect {
    Defect {
        owner: None,
        text: format!("{path} in {folder} is corrupt, or describes another file"),
    }
}
