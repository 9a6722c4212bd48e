//! Finds out whether the newest snapshot in a directory is encrypted. That needs no key.

use std::cmp::Reverse;
use std::collections::HashSet;

use quorate_storage::backup::is_bbolt;
use serde_json::Value;

use super::manifest::{MANIFEST_BYTES_MAX, SUFFIX, manifest_of};
use super::{FileEntry, Folder, Location, LocationError};
use crate::encryption::{is_encrypted, is_encrypted_by_quorate};

/// Enough for the header of an age file with a post-quantum key.
const HEAD_BYTES: u64 = 8 << 10;
/// The files that one search reads. In a bucket, each of them takes two requests.
const FILES_MAX: usize = 10_000;
const OBJECTS_MAX: usize = 64;

/// The order of the fields decides among snapshots that the store has given the same time, as S3 does within a second.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Neighbour<'a> {
    stored_by_ms: i64,
    /// The time in the manifest. All manifests write it with the same digits and zone, so its text has the right order.
    time: Option<String>,
    is_encrypted: bool,
    name: &'a str,
}

impl Location {
    /// Returns the name of the newest snapshot in the directory of this location, if that snapshot is encrypted.
    ///
    /// Credentials may allow only uploads, and a backup must not fail for that. So a refused request gives `None`.
    ///
    /// # Errors
    /// An outage of the store, because it may end before the upload, which would then store plaintext unchecked.
    pub async fn encrypted_neighbour(&self) -> Result<Option<String>, LocationError> {
        let Some((parent, _)) = self.split() else { return Ok(None) };
        let Ok(folder) = Folder::open_target(&parent) else { return Ok(None) };
        let Ok(entries) = unless_outage(folder.entries().await)? else { return Ok(None) };
        let mut files = entries.files;
        files.sort_by_key(|file| Reverse(file.stored_by_ms));
        let described: HashSet<&str> =
            files.iter().filter_map(|file| file.name.strip_suffix(SUFFIX)).collect();
        let is_candidate = |file: &&FileEntry| {
            // Quorate gives each object a manifest, but a file may have any name and no manifest.
            let is_likely = has_snapshot_name(&file.name) || described.contains(&*file.name);
            let is_auxiliary = file.name.ends_with(SUFFIX) || file.name.ends_with(".part");
            !is_auxiliary && (is_likely || folder.is_directory())
        };
        let reads_max = if folder.is_directory() { FILES_MAX } else { OBJECTS_MAX };

        let mut newest: Option<Neighbour<'_>> = None;
        for file in files.iter().filter(is_candidate).take(reads_max) {
            if newest.as_ref().is_some_and(|newest| newest.stored_by_ms > file.stored_by_ms) {
                break;
            }
            newest = newest.max(Neighbour::read(&folder, file).await?);
        }
        Ok(newest.filter(|newest| newest.is_encrypted).map(|newest| newest.name.to_owned()))
    }
}

impl<'a> Neighbour<'a> {
    /// Returns `None` for a file that is not known to be a snapshot.
    async fn read(folder: &Folder, file: &'a FileEntry) -> Result<Option<Self>, LocationError> {
        let name = file.name.as_str();
        let manifest = folder.get(&manifest_of(name), 0, MANIFEST_BYTES_MAX).await;
        let manifest = unless_outage(manifest)?.ok().flatten();
        let manifest = manifest.and_then(|json| serde_json::from_slice(&json).ok());
        let manifest: Option<Value> = manifest.filter(|json: &Value| json["sha256"].is_string());
        let is_encrypted = match unless_outage(folder.get(name, 0, HEAD_BYTES).await)? {
            Ok(Some(head)) if is_bbolt(&head) => false,
            Ok(Some(head)) if is_encrypted_by_quorate(&head) => true,
            // People also keep other secrets in the format of age.
            Ok(Some(head)) if is_encrypted(&head) && has_snapshot_name(name) => true,
            Ok(_) => return Ok(None),
            // The snapshot may be in an offline storage class.
            Err(_) => match &manifest {
                Some(manifest) => manifest["encryption"].is_string(),
                None => return Ok(None),
            },
        };
        let time = manifest.and_then(|manifest| Some(manifest["time"].as_str()?.to_owned()));
        Ok(Some(Self { stored_by_ms: file.stored_by_ms, time, is_encrypted, name }))
    }
}

/// Moves an outage into the outer error, and leaves each other failure to the caller.
fn unless_outage<T>(
    result: Result<T, LocationError>,
) -> Result<Result<T, LocationError>, LocationError> {
    match result {
        Err(error @ LocationError::Outage { .. }) => Err(error),
        result => Ok(result),
    }
}

fn has_snapshot_name(name: &str) -> bool {
    name.split('.').skip(1).any(|extension| extension == "db")
}
