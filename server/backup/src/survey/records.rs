//! The records by which a target alone tells which cluster object owns a backup, and which cluster ID follows which.
//!
//! ```text
//! NAME.db.json                      the manifest of a snapshot, with `owner`, `cluster`, `time` and `position`
//! ARCHIVE/owners/NAMESPACE_NAME     an empty object that names the owner of an archive
//! quorate-restores/CLUSTER.json     the record of the restore that has created this cluster ID
//! quorate-restores/CLUSTER.N.json   the record of the Nth attempt of that restore, from 2 on
//! quorate-restores/NEW-OLD.json     a succession: the operator has seen one cluster ID replace another
//! ```
//!
//! Releases 0.2 and 0.3 ignore all of them. No record is encrypted, so that a listing needs no key.
//!
//! A restore that fails is attempted again under the same cluster ID, and may then see other backups. The new attempt
//! does not overwrite the earlier record, because a write-once bucket would refuse that. It takes the next number, and
//! then deletes the earlier records if the bucket allows it. Only the last attempt orders clusters. Release 0.4 reads a
//! record under any name, so it finds the numbered ones too.

use std::collections::BTreeMap;
use std::io::ErrorKind;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};

use crate::location::{Folder, LocationError, StoreRefusal};
use crate::newest::Position;

pub(super) const RESTORE_RECORDS: &str = "quorate-restores";
/// The objects that a survey requests at the same time.
pub(super) const READS_IN_FLIGHT: usize = 8;
/// A longer manifest or restore record counts as corrupt.
pub(super) const RECORD_BYTES_MAX: u64 = 1 << 20;
/// A higher revision in a record counts as corrupt. The limit leaves room to bump any recorded revision.
pub(super) const REVISION_MAX: i64 = 1 << 61;

/// The response to a read of a listed object.
pub(super) enum Read {
    Found(Bytes),
    Absent,
    /// The object is offline or denied.
    Refused(LocationError),
}

/// The record of a restore that has begun, or of a succession.
///
/// A restore stores this record before its cluster can serve, and may still be cancelled afterwards. So the record
/// orders no clusters until the first backup of the new cluster confirms it.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub(crate) struct RestoreRecord {
    pub(crate) owner: String,
    /// The ID of the restored cluster.
    pub(crate) cluster: u64,
    /// The ID of the restored backup. An empty start has none.
    pub(crate) source: Option<String>,
    pub(crate) source_revision: Option<i64>,
    pub(crate) start_revision: i64,
    /// The cluster whose data a restore in place replaces.
    pub(crate) replaces: Option<u64>,
    /// The time by which `replaces` had stopped serving. Only a succession has it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) replaced_ms: Option<i64>,
    /// The clusters that the new cluster supersedes, each with the furthest position that the target held for it. A
    /// backup beyond that position shows that the old cluster has gone on.
    pub(crate) leaves: BTreeMap<u64, Position>,
    /// The time of the upload, by the store's clock. Only a listing has it.
    #[serde(skip)]
    pub(crate) stored_ms: Option<i64>,
}

impl RestoreRecord {
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok().filter(|it: &Self| it.start_revision <= REVISION_MAX)
    }

    /// Returns the path of a succession, or of the first attempt of a restore.
    pub(super) fn path(&self) -> String {
        format!("{RESTORE_RECORDS}/{}", self.name(1))
    }

    fn name(&self, attempt: u64) -> String {
        match self.replaces.filter(|_| self.is_succession()) {
            Some(replaced) => format!("{:016x}-{replaced:016x}.json", self.cluster),
            None if attempt == 1 => format!("{:016x}.json", self.cluster),
            None => format!("{:016x}.{attempt}.json", self.cluster),
        }
    }

    /// Returns whether both records are attempts of one restore.
    pub(super) fn repeats(&self, other: &Self) -> bool {
        let are_restores = !self.is_succession() && !other.is_succession();
        are_restores && self.cluster == other.cluster
    }

    pub(super) fn is_succession(&self) -> bool {
        self.replaced_ms.is_some()
    }
}

/// The facts in the name of a restore record. The names of one cluster sort by their attempts.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RestoreRecordName {
    pub(super) cluster: Option<u64>,
    /// `None` for a succession.
    attempt: Option<u32>,
    pub(super) path: String,
    pub(super) stored_ms: Option<i64>,
}

impl RestoreRecordName {
    fn parse(name: &str) -> Option<Self> {
        let stem = name.strip_suffix(".json")?;
        let (ids, attempt) = stem.split_once('.').unwrap_or((stem, "1"));
        Some(Self {
            cluster: ids.split('-').next().and_then(|id| u64::from_str_radix(id, 16).ok()),
            attempt: attempt.parse().ok().filter(|_| !ids.contains('-')),
            path: format!("{RESTORE_RECORDS}/{name}"),
            stored_ms: None,
        })
    }
}

/// Lists the restore records with their upload times. Their folder must exist.
pub(super) async fn list_stored_restore_records(
    target: &Folder,
) -> Result<Vec<RestoreRecordName>, LocationError> {
    let files = target.subfolder(RESTORE_RECORDS)?.entries().await?.files;
    let names = files.iter().filter_map(|file| {
        Some(RestoreRecordName {
            stored_ms: Some(file.stored_by_ms),
            ..RestoreRecordName::parse(&file.name)?
        })
    });
    let mut names: Vec<RestoreRecordName> = names.collect();
    names.sort();
    Ok(names)
}

async fn list_restore_records(folder: &Folder) -> Result<Vec<RestoreRecordName>, LocationError> {
    let mut names = Vec::new();
    folder
        .list(RESTORE_RECORDS, "", &mut |name| names.extend(RestoreRecordName::parse(name)))
        .await?;
    names.sort();
    Ok(names)
}

/// Reads the successions, and the first and the last attempt of each restore.
///
/// A start that keeps failing adds an attempt every minute, and a write-once bucket keeps them all, so reading each
/// would be slow. The last attempt has all that counts. The first is read as well, because release 0.4 always writes to
/// that name, and so may have put a later attempt there.
pub(super) async fn read_restore_records<'a>(
    folder: &Folder,
    names: &'a [RestoreRecordName],
) -> Result<Vec<(&'a RestoreRecordName, Read)>, LocationError> {
    let needed = names.chunk_by(|one, next| one.cluster == next.cluster).flat_map(|of_cluster| {
        of_cluster.iter().filter(|name| name.attempt <= Some(1) || of_cluster.last() == Some(*name))
    });
    let reads = stream::iter(needed).map(|name| async move {
        read(folder, &name.path, RECORD_BYTES_MAX).await.map(|content| (name, content))
    });
    reads.buffered(READS_IN_FLIGHT).try_collect().await
}

/// Stores a restore record. It supersedes the records of earlier attempts with the same cluster ID.
pub(crate) async fn record(folder: &Folder, record: &RestoreRecord) -> Result<(), LocationError> {
    let mut earlier = list_restore_records(folder).await?;
    earlier.retain(|name| name.cluster == Some(record.cluster) && name.attempt.is_some());
    earlier.retain(|_| !record.is_succession());
    let attempt = earlier.last().and_then(|name| name.attempt).map_or(0, u64::from) + 1;

    // The cluster of an earlier attempt may have served clients at its start revision. Carry the highest such revision
    // over, so that the next start still begins above it after the earlier records are deleted.
    let mut record = record.clone();
    for (_, content) in read_restore_records(folder, &earlier).await? {
        if let Read::Found(bytes) = content
            && let Some(stored) = RestoreRecord::decode(&bytes)
        {
            record.start_revision = record.start_revision.max(stored.start_revision);
        }
    }

    let name = record.name(attempt);
    let path = format!("{RESTORE_RECORDS}/{name}");
    let json = serde_json::to_vec(&record).expect("a restore record has only texts and numbers");
    put_once(folder, &path, json.into()).await?;
    // With a misconfigured endpoint, writes and reads can work while each listing is empty. `resume` would then have
    // missed all backups, and could start an empty cluster. So fail unless a listing shows the new record.
    folder.subfolder(RESTORE_RECORDS)?.check_listed(&name).await?;
    // A write-once bucket refuses this deletion. That is harmless, because the new record supersedes the earlier ones.
    let _ = folder.delete(earlier.into_iter().map(|name| name.path).collect()).await;
    Ok(())
}

/// Stores a record.
///
/// If a write succeeds but its response is lost, the client retries, and a write-once bucket refuses that retry. So a
/// failed write counts as done if the bucket has exactly these bytes.
pub(crate) async fn put_once(
    folder: &Folder,
    path: &str,
    bytes: Bytes,
) -> Result<(), LocationError> {
    let stored = folder.put(path, bytes.clone()).await;
    // In a directory, the write may have failed at its final sync. The file is then readable, but not durable.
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

/// Returns whether a text has the form `NAMESPACE/NAME`, with only the characters of Kubernetes names. An owner is read
/// from the target, and this check makes it safe to put into paths, tables and suggested commands.
pub fn is_owner(text: &str) -> bool {
    let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.');
    let is_name = |name: &str| (1..=100).contains(&name.len()) && name.bytes().all(is_allowed);
    text.split_once('/').is_some_and(|(namespace, name)| is_name(namespace) && is_name(name))
}
