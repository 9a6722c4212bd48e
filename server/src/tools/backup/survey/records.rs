//! The records by which a target alone tells whose backups it has, and what follows what.
//!
//! ```text
//! NAME.db.json                      the manifest of a snapshot, with `owner`, `cluster`, `time` and `position`
//! ARCHIVE/owners/NAMESPACE_NAME     an empty object that names the owner of an archive
//! quorate-restores/CLUSTER.json     the intent of the restore that has created this cluster ID
//! quorate-restores/CLUSTER.N.json   the intent of the Nth attempt of that restore, from 2 on
//! quorate-restores/NEW-OLD.json     a succession: the operator has seen one cluster ID replace another
//! ```
//!
//! Releases 0.2 and 0.3 ignore all of them. No record is encrypted, so that a listing needs no key.
//!
//! No intent is overwritten, because a bucket may forbid that. An attempt takes the next name, and then deletes the
//! earlier intents if it may. Only the last attempt orders clusters. Release 0.4 reads an intent under any name.

use std::collections::BTreeMap;
use std::io::ErrorKind;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};

use crate::tools::backup::location::{Folder, LocationError, StoreRefusal};
use crate::tools::backup::newest::Position;

pub(super) const INTENTS: &str = "quorate-restores";
/// The objects that a survey requests at the same time.
pub(super) const READS_IN_FLIGHT: usize = 8;
/// A longer manifest or intent is corrupt.
pub(super) const RECORD_BYTES_MAX: u64 = 1 << 20;
/// Leaves space for bumps above any recorded revision.
pub(super) const REVISION_MAX: i64 = 1 << 61;

/// The response to a read of a listed object.
pub(super) enum Read {
    Found(Bytes),
    Absent,
    /// The object is offline or denied.
    Refused(LocationError),
}

/// A restore that has begun, or a succession. The first backup of its cluster confirms it.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub(crate) struct Intent {
    pub(crate) owner: String,
    /// The ID of the restored cluster.
    pub(crate) cluster: u64,
    /// The ID of the restored backup. An empty start has none.
    pub(crate) source: Option<String>,
    pub(crate) source_revision: Option<i64>,
    pub(crate) start_revision: i64,
    /// The cluster whose data a restore in place replaces.
    pub(crate) replaces: Option<u64>,
    /// Only a succession has this time, by which `replaces` had stopped serving.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) replaced_ms: Option<i64>,
    /// The clusters that the restored one succeeds, each as far as the target held it.
    pub(crate) leaves: BTreeMap<u64, Position>,
    /// The time of the upload, by the store's clock. Only a listing has it.
    #[serde(skip)]
    pub(crate) stored_ms: Option<i64>,
}

impl Intent {
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok().filter(|it: &Self| it.start_revision <= REVISION_MAX)
    }

    /// Returns the path of a succession, or of the first attempt of a restore.
    pub(super) fn path(&self) -> String {
        format!("{INTENTS}/{}", self.name(1))
    }

    fn name(&self, attempt: u64) -> String {
        match self.replaces.filter(|_| self.is_succession()) {
            Some(replaced) => format!("{:016x}-{replaced:016x}.json", self.cluster),
            None if attempt == 1 => format!("{:016x}.json", self.cluster),
            None => format!("{:016x}.{attempt}.json", self.cluster),
        }
    }

    /// Returns whether both intents are attempts of one restore.
    pub(super) fn repeats(&self, other: &Self) -> bool {
        let are_restores = !self.is_succession() && !other.is_succession();
        are_restores && self.cluster == other.cluster
    }

    pub(super) fn is_succession(&self) -> bool {
        self.replaced_ms.is_some()
    }
}

/// The facts in the name of an intent. The order is that of the attempts.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct IntentName {
    pub(super) cluster: Option<u64>,
    /// `None` for a succession.
    attempt: Option<u32>,
    pub(super) path: String,
    pub(super) stored_ms: Option<i64>,
}

impl IntentName {
    fn parse(name: &str) -> Option<Self> {
        let stem = name.strip_suffix(".json")?;
        let (ids, attempt) = stem.split_once('.').unwrap_or((stem, "1"));
        Some(Self {
            cluster: ids.split('-').next().and_then(|id| u64::from_str_radix(id, 16).ok()),
            attempt: attempt.parse().ok().filter(|_| !ids.contains('-')),
            path: format!("{INTENTS}/{name}"),
            stored_ms: None,
        })
    }
}

/// Lists the intents with their times. Their folder must exist.
pub(super) async fn list_stored_intents(target: &Folder) -> Result<Vec<IntentName>, LocationError> {
    let files = target.subfolder(INTENTS)?.entries().await?.files;
    let names = files.iter().filter_map(|file| {
        Some(IntentName { stored_ms: Some(file.stored_by_ms), ..IntentName::parse(&file.name)? })
    });
    let mut names: Vec<IntentName> = names.collect();
    names.sort();
    Ok(names)
}

async fn list_intents(folder: &Folder) -> Result<Vec<IntentName>, LocationError> {
    let mut names = Vec::new();
    folder.list(INTENTS, "", &mut |name| names.extend(IntentName::parse(name))).await?;
    names.sort();
    Ok(names)
}

/// Reads the successions, and two attempts of each restore: the last, and the first, which release 0.4 overwrites.
///
/// A write-once bucket gets another attempt for each minute in which a start fails.
pub(super) async fn read_intents<'a>(
    folder: &Folder,
    names: &'a [IntentName],
) -> Result<Vec<(&'a IntentName, Read)>, LocationError> {
    let needed = names.chunk_by(|one, next| one.cluster == next.cluster).flat_map(|of_cluster| {
        of_cluster.iter().filter(|name| name.attempt <= Some(1) || of_cluster.last() == Some(*name))
    });
    let reads = stream::iter(needed).map(|name| async move {
        read(folder, &name.path, RECORD_BYTES_MAX).await.map(|content| (name, content))
    });
    reads.buffered(READS_IN_FLIGHT).try_collect().await
}

/// Stores an intent. It supersedes those of earlier attempts with the same cluster ID.
pub(crate) async fn record(folder: &Folder, intent: &Intent) -> Result<(), LocationError> {
    let mut earlier = list_intents(folder).await?;
    earlier.retain(|name| name.cluster == Some(intent.cluster) && name.attempt.is_some());
    earlier.retain(|_| !intent.is_succession());
    let attempt = earlier.last().and_then(|name| name.attempt).map_or(0, u64::from) + 1;

    // An earlier attempt may have served, so its revision stays on record.
    let mut intent = intent.clone();
    for (_, content) in read_intents(folder, &earlier).await? {
        if let Read::Found(bytes) = content
            && let Some(stored) = Intent::decode(&bytes)
        {
            intent.start_revision = intent.start_revision.max(stored.start_revision);
        }
    }

    let name = intent.name(attempt);
    let path = format!("{INTENTS}/{name}");
    let json = serde_json::to_vec(&intent).expect("an intent has only texts and numbers");
    put_once(folder, &path, json.into()).await?;
    // A listing that lacks this object may also have lacked the backups.
    folder.subfolder(INTENTS)?.check_listed(&name).await?;
    // A refusal only leaves intents that the new intent supersedes.
    let _ = folder.delete(earlier.into_iter().map(|name| name.path).collect()).await;
    Ok(())
}

/// Stores a record. A write-once bucket refuses the retry of a write whose response was lost.
async fn put_once(folder: &Folder, path: &str, bytes: Bytes) -> Result<(), LocationError> {
    let stored = folder.put(path, bytes.clone()).await;
    // A file may exist without being durable.
    if stored.is_ok() || folder.is_directory() {
        return stored;
    }
    match folder.get(path, 0, RECORD_BYTES_MAX).await {
        Ok(Some(found)) if found == bytes => Ok(()),
        _ => stored,
    }
}

pub(super) async fn read(
    folder: &Folder,
    path: &str,
    bytes_max: u64,
) -> Result<Read, LocationError> {
    match folder.get(path, 0, bytes_max).await {
        Err(error) if is_refusal(&error) => Ok(Read::Refused(error)),
        found => Ok(found?.map_or(Read::Absent, Read::Found)),
    }
}

/// Returns whether an object is offline or denied. No retry helps then.
pub(super) fn is_refusal(error: &LocationError) -> bool {
    match error {
        LocationError::Refused { refusal, .. } => {
            matches!(refusal, StoreRefusal::Offline | StoreRefusal::Denied)
        }
        LocationError::File { error, .. } => error.kind() == ErrorKind::PermissionDenied,
        _ => false,
    }
}

/// Returns whether a text has two names of Kubernetes objects. So it is safe in paths, tables and commands.
pub(crate) fn is_owner(text: &str) -> bool {
    let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.');
    let is_name = |name: &str| (1..=100).contains(&name.len()) && name.bytes().all(is_allowed);
    text.split_once('/').is_some_and(|(namespace, name)| is_name(namespace) && is_name(name))
}
