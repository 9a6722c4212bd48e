//! The manifest `NAME.json`, which describes the snapshot `NAME`. No restore depends on it.
//!
//! Each object has a manifest. A file has one only if it has an owner or an archive, or was saved without a quorum.
//!
//! Other programs delete, copy and replace snapshots without their manifests, so a manifest may describe a former file
//! of that name. It therefore counts only for the file with its `sha256`. A command compares that digest before it
//! reports a *mark*, which is a warning such as "saved without a quorum". A listing compares it only if the file times
//! suggest a replacement, because that reads the whole snapshot.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::path::Path;

use aws_lc_rs::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::file::{cannot_create, sync_folder, with_suffix};
use super::{FileEntry, Folder, Location, LocationError, StoreRefusal, Summary};
use crate::encryption::is_encrypted_file;
use crate::newest::Position;

pub(super) const SUFFIX: &str = ".json";
const WITHOUT_QUORUM: &str = "without_quorum";
const LOSSY: &str = "lossy";
const CREATOR: &str = "quorate ";
pub(super) const MANIFEST_BYTES_MAX: u64 = 64 << 10;
/// A save in Google Cloud Storage may complete its snapshot this long after the manifest.
const UPLOAD_MS_MAX: i64 = 60 * 1000;

/// Returns the name of a snapshot's manifest.
pub(crate) fn manifest_of(snapshot: &str) -> String {
    format!("{snapshot}{SUFFIX}")
}

/// The facts of a manifest that the stored bytes do not show.
#[derive(Clone, Debug)]
pub struct Manifest {
    pub summary: Summary,
    /// Whether no quorum has confirmed that the saved member was current.
    pub may_be_stale: bool,
    /// Whether a salvage has left out data that it could not read.
    pub is_lossy: bool,
    pub provenance: Provenance,
}

/// The warnings that a manifest has for its snapshot. The fields are those of [`Manifest`].
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Marks {
    pub may_be_stale: bool,
    pub is_lossy: bool,
}

impl Marks {
    fn of(manifest: &Value) -> Self {
        Self { may_be_stale: manifest[WITHOUT_QUORUM] == true, is_lossy: manifest[LOSSY] == true }
    }
}

/// The keys of a manifest that tell where and when its snapshot was saved. Releases up to 0.3 write none of them.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
#[serde(default)]
pub struct Provenance {
    /// `NAMESPACE/NAME` of the cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// The cluster ID in hexadecimal.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// The time at which the snapshot began, in RFC 3339.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time: Option<String>,
    /// The revision of the cluster, which a bump or a compaction may have left above the last row.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) position: Option<Position>,
    /// The archive of which the snapshot is a base, as [`Location::name_of_archive`] gives it. Since release 0.9.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub archive: Option<String>,
}

impl Manifest {
    /// Returns the JSON for the stored bytes in `file`, whose SHA-256 is `digest`.
    pub fn encode(&self, file: &Path, digest: &[u8]) -> io::Result<String> {
        let mut manifest = json!({
            "format": 1,
            "revision": self.summary.revision,
            "keys": self.summary.keys,
            "size_bytes": fs::metadata(file)?.len(),
            "sha256": hex::encode(digest),
            "created_by": format!("{CREATOR}{}", env!("CARGO_PKG_VERSION")),
        });
        if is_encrypted_file(file)? {
            // A hash of the plaintext would let a reader of the bucket test guesses about the content.
            manifest["encryption"] = "age".into();
        } else {
            manifest["hash"] = format!("{:x}", self.summary.hash).into();
        }
        if self.may_be_stale {
            manifest[WITHOUT_QUORUM] = true.into();
        }
        if self.is_lossy {
            manifest[LOSSY] = true.into();
        }
        if let (Value::Object(all), Value::Object(added)) = (&mut manifest, json!(self.provenance))
        {
            all.extend(added);
        }
        Ok(manifest.to_string())
    }

    /// Writes the manifest for the file that has just got the name `snapshot`, if that file has an owner or an archive,
    /// or was saved without a quorum. Removes the manifest of a former file of that name.
    pub(crate) fn put_beside(&self, snapshot: &Path) -> Result<(), LocationError> {
        if !self.may_be_stale
            && self.provenance.owner.is_none()
            && self.provenance.archive.is_none()
        {
            return remove_beside(snapshot);
        }
        let path = with_suffix(snapshot, SUFFIX);
        let digest = digest_of(snapshot).map_err(cannot_create(&path))?;
        // Another attempt of the same Job may have described this snapshot, and reported its success. If this process
        // removed that manifest and were then killed, the snapshot would have no owner.
        let is_described = || {
            read_beside(snapshot).is_some_and(|found| {
                found["sha256"] == hex::encode(&digest)
                    && found["owner"] == json!(self.provenance.owner)
                    && found["time"] == json!(self.provenance.time)
                    && Marks::of(&found)
                        == Marks { may_be_stale: self.may_be_stale, is_lossy: self.is_lossy }
            })
        };
        if self.provenance.owner.is_some() && is_described() {
            return sync_folder(&path).map_err(cannot_create(&path));
        }
        remove_beside(snapshot)?;
        let write = || {
            // Write to a temporary file first. A crash must not leave half a manifest, because a corrupt manifest stops
            // each automatic start from this target.
            let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
            let mut part = tempfile::NamedTempFile::new_in(folder.unwrap_or(Path::new(".")))?;
            part.write_all(self.encode(snapshot, &digest)?.as_bytes())?;
            part.as_file().set_permissions(fs::metadata(snapshot)?.permissions())?;
            part.as_file().sync_all()?;
            part.persist_noclobber(&path)?;
            sync_folder(&path)
        };
        match write() {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && is_described() => Ok(()),
            written => written.map_err(cannot_create(&path)),
        }
    }

    /// Whether the file `snapshot` was saved without a quorum too, and has no higher revision than this snapshot.
    pub fn supersedes(&self, snapshot: &Path) -> bool {
        let Some(former) = read_beside(snapshot) else { return false };
        let is_older = former["revision"].as_i64().is_some_and(|it| it <= self.summary.revision);
        former[WITHOUT_QUORUM] == true && is_older && describes(&former, snapshot)
    }
}

impl Location {
    /// Returns the marks of this snapshot, whose stored bytes are in the file `stored`.
    ///
    /// A restore needs no manifest, and its credentials may forbid the request. So a denied request gives no marks.
    ///
    /// # Errors
    /// Any other failure of the store, after the retries that each transfer gets. The marks are then unknown.
    pub async fn marks(&self, stored: &Path) -> Result<Marks, LocationError> {
        let Some(manifest) = self.optional_manifest().await? else { return Ok(Marks::default()) };
        let marks = Marks::of(&manifest);
        if marks != Marks::default() && describes(&manifest, stored) {
            return Ok(marks);
        }
        Ok(Marks::default())
    }

    async fn optional_manifest(&self) -> Result<Option<Value>, LocationError> {
        if let Self::File(path) = self {
            return Ok(read_beside(path));
        }
        let Some((parent, name)) = self.split() else { return Ok(None) };
        let Ok(folder) = Folder::open_target(&parent) else { return Ok(None) };
        match folder.get(&manifest_of(&name), 0, MANIFEST_BYTES_MAX).await {
            Ok(bytes) => Ok(bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok())),
            Err(LocationError::Refused { refusal: StoreRefusal::Denied, .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the path of an archive from this snapshot's folder. It is relative, so that both can move together.
    pub(crate) fn name_of_archive(&self, archive: &Folder) -> Option<String> {
        let from_snapshot = Folder::open(self).ok()?.name_of(archive.location())?;
        from_snapshot.strip_prefix("../").map(str::to_owned)
    }

    /// Returns the archive that this snapshot's manifest names. That manifest may describe a former file.
    pub(crate) async fn named_archive(&self) -> Result<Option<Self>, LocationError> {
        let Some((mut folder, name)) = self.split() else { return Ok(None) };
        let Ok(target) = Folder::open_target(&folder) else { return Ok(None) };
        let bytes = target.get(&manifest_of(&name), 0, MANIFEST_BYTES_MAX).await?;
        let provenance = bytes.and_then(|bytes| serde_json::from_slice::<Provenance>(&bytes).ok());
        let Some(path) = provenance.and_then(|found| found.archive) else { return Ok(None) };
        for segment in path.split('/') {
            let next = if segment == ".." { folder.parent() } else { Some(folder.join(segment)) };
            let Some(next) = next else { return Ok(None) };
            folder = next;
        }
        Ok(Some(folder))
    }

    pub(crate) async fn has_manifest(&self) -> bool {
        matches!(self.optional_manifest().await, Ok(Some(_)))
    }
}

impl Folder {
    /// Returns whether a snapshot has a manifest. Any other file of that name, such as a `--result`, does not count.
    pub(crate) async fn has_manifest(&self, snapshot: &str) -> Result<bool, LocationError> {
        let bytes = self.get(&manifest_of(snapshot), 0, MANIFEST_BYTES_MAX).await?;
        let manifest = bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok());
        Ok(manifest.is_some_and(|manifest| is_ours(&manifest)))
    }

    /// Returns whether a listed snapshot is proven to be another file than its manifest describes.
    ///
    /// The proof reads the whole snapshot, so it is sought only for a snapshot that was written after its manifest. In
    /// a bucket, the manifest must also have a mark. A change of the storage class rewrites all objects there, and each
    /// listing would otherwise download every snapshot.
    pub(crate) async fn has_replaced(
        &self,
        snapshot: &FileEntry,
        manifest: &FileEntry,
        content: &[u8],
    ) -> bool {
        let Ok(content) = serde_json::from_slice::<Value>(content) else { return false };
        let lag_ms = snapshot.stored_by_ms.saturating_sub(manifest.stored_by_ms);
        let is_marked = Marks::of(&content) != Marks::default();
        let is_suspect = match self.is_written_later(&snapshot.name, &manifest.name) {
            // A change of the file's owner, as by Kubernetes' `fsGroup`, also looks like a later write. It keeps the
            // modification time, so an unmarked snapshot is suspect only if that time is later too.
            Some(is_later) => is_later && (is_marked || lag_ms > 0),
            None if self.to_string().starts_with("gs://") => is_marked && lag_ms > UPLOAD_MS_MAX,
            None => is_marked && lag_ms >= 0,
        };
        if !is_suspect {
            return false;
        }
        // An unreadable snapshot proves nothing, and no restore can take it.
        let Ok(stored) = self.fetch(&snapshot.name, &mut |_, _| {}).await else { return false };
        let expected = content["sha256"].as_str();
        expected
            .zip(digest_of(stored.path()).ok())
            .is_some_and(|(own, found)| own != hex::encode(found))
    }
}

/// Returns whether a manifest belongs to a file. Another program may have replaced the file, and left the manifest.
fn describes(manifest: &Value, file: &Path) -> bool {
    digest_of(file).is_ok_and(|digest| manifest["sha256"] == hex::encode(digest))
}

/// Removes the manifest of a file. Leaves any other file of that name, such as a `--result`.
pub(super) fn remove_beside(snapshot: &Path) -> Result<(), LocationError> {
    if read_beside(snapshot).is_none() {
        return Ok(());
    }
    let path = with_suffix(snapshot, SUFFIX);
    fs::remove_file(&path).map_err(|error| LocationError::File { action: "delete", path, error })
}

fn read_beside(snapshot: &Path) -> Option<Value> {
    let path = Some(with_suffix(snapshot, SUFFIX)).filter(|path| path.is_file())?;
    let file = io::BufReader::new(File::open(path).ok()?.take(MANIFEST_BYTES_MAX));
    let manifest: Value = serde_json::from_reader(file).ok()?;
    is_ours(&manifest).then_some(manifest)
}

fn is_ours(manifest: &Value) -> bool {
    manifest["created_by"].as_str().is_some_and(|creator| creator.starts_with(CREATOR))
}

/// Returns the SHA-256 of a whole file.
pub(crate) fn digest_of(path: &Path) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    let mut digest = Context::new(&SHA256);
    let mut buffer = vec![0; 256 << 10];
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(digest.finish().as_ref().to_vec()),
            bytes => digest.update(&buffer[..bytes]),
        }
    }
}
