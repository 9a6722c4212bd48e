//! Snapshots as bases. An archiver stores its snapshots in the archive, and `save --archive` stores a link.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use quorate_logic::mvcc::stored;
use quorate_storage::backup::{DIGEST_BYTES, Image, ImageError};
use quorate_storage::etcd::read_users;
use quorate_storage::os_fs::open_read_only;
use serde::{Deserialize, Serialize};

use super::error::{ArchiveError, MISSING, undecrypted, unusable, usable};
use super::format::{
    BaseName, Identity, LiveKeys, NO_ROWS, OrderName, Seen, Signature, extend_fingerprint,
    users_digest, users_version,
};
use super::store::{Archive, blocking};
use crate::encryption::{Keyring, is_encrypted_file};
use crate::location::{LocalFile, Location, LocationError, Progress};
use crate::restore::{Contents, RestoreOptions, revision_of};

const LINK_BYTES_MAX: u64 = 64 << 10;

/// A snapshot on this machine, whose digest was checked.
pub struct Snapshot {
    pub image: Image,
    pub identity: Identity,
    /// As [`Image::cluster_id`].
    pub cluster_id: Option<u64>,
    /// The revision before which the history is compacted.
    pub(super) compacted: i64,
    pub(super) users_digest: u64,
    file: LocalFile,
}

/// The key of a snapshot that was created first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct OldestKey {
    pub(crate) create_revision: i64,
    /// Its first stored row in that snapshot.
    row: Bytes,
}

impl OldestKey {
    /// Returns `None` for a tombstone, and for the empty row of a bump.
    fn of(row: &Bytes) -> Option<Self> {
        let create_revision = stored::decode(row)?.numbers.create_revision;
        (create_revision > 0).then(|| Self { create_revision, row: row.clone() })
    }

    /// Whether a stored row may be a version of this key, in the same generation.
    pub(super) fn has_version(&self, row: &Bytes) -> bool {
        let Some((own, other)) = stored::decode(&self.row).zip(stored::decode(row)) else {
            return false;
        };
        let is_same_generation =
            own.key == other.key && self.create_revision == other.numbers.create_revision;
        let is_same_version = own.numbers.mod_revision == other.numbers.mod_revision;
        is_same_generation && (!is_same_version || own.value == other.value)
    }
}

impl Snapshot {
    /// Checks the digest of a plain snapshot, and reads all its rows. Errors call the file `name`.
    pub async fn open(file: LocalFile, name: &str) -> Result<Arc<Self>, ImageError> {
        let name = PathBuf::from(name);
        blocking(move || {
            let failed = |error| ImageError::Io { path: name.clone(), error };
            let image = Image::open(open_read_only(file.path()).map_err(failed)?, &name)?;
            image.check_digest()?;
            let compacted =
                Contents::read(&image, RestoreOptions::default())?.extent.compact_scheduled;
            let identity = Identity::of(&image)?;
            let users_digest = users_digest(&read_users(&image)?);
            let cluster_id = image.cluster_id()?;
            Ok(Arc::new(Self { image, identity, cluster_id, compacted, users_digest, file }))
        })
        .await
    }

    /// Reads the keys at a revision that the snapshot has not compacted.
    pub(super) async fn keys(self: &Arc<Self>, revision: i64) -> Result<LiveKeys, ImageError> {
        let snapshot = Arc::clone(self);
        blocking(move || LiveKeys::of_image(&snapshot.image, revision)).await
    }

    /// Returns whether no write has the compacted revision. A compaction keeps the rows of its own revision, so only a
    /// bump leaves such a gap. The next compaction hides it.
    pub(super) async fn is_compacted_at_gap(self: &Arc<Self>) -> Result<bool, ImageError> {
        let snapshot = Arc::clone(self);
        blocking(move || {
            let mut rows = snapshot.image.records("key");
            while let Some((key, stored)) = rows.next_record()? {
                let revision = revision_of(&snapshot.image, &key)?.revision().main;
                if revision == snapshot.compacted && !stored.is_empty() {
                    return Ok(false);
                }
            }
            // Revision 1 is the empty store.
            Ok(snapshot.compacted > 1)
        })
        .await
    }

    pub(super) async fn oldest_key(self: &Arc<Self>) -> Result<Option<OldestKey>, ImageError> {
        let snapshot = Arc::clone(self);
        blocking(move || {
            let mut rows = snapshot.image.records("key");
            let mut oldest: Option<OldestKey> = None;
            while let Some((_, row)) = rows.next_record()? {
                let candidates = oldest.into_iter().chain(OldestKey::of(&row));
                oldest = candidates.min_by_key(|key| key.create_revision);
            }
            Ok(oldest)
        })
        .await
    }

    /// Returns whether this snapshot has a version of another snapshot's oldest key.
    pub(super) async fn has_key(self: &Arc<Self>, key: OldestKey) -> Result<bool, ImageError> {
        let snapshot = Arc::clone(self);
        blocking(move || {
            let mut rows = snapshot.image.records("key");
            while let Some((_, row)) = rows.next_record()? {
                if key.has_version(&row) {
                    return Ok(true);
                }
            }
            Ok(false)
        })
        .await
    }

    pub(super) async fn signature(self: &Arc<Self>) -> Result<Signature, ImageError> {
        let keys = self.keys(self.identity.revision).await?.digest();
        Ok(Signature { fingerprint: self.identity.fingerprint, keys, users: self.users_digest })
    }
}

impl Identity {
    pub(crate) fn of(image: &Image) -> Result<Self, ImageError> {
        // After a bump or a compaction, the revision may be above the last row.
        let revision = Contents::read(image, RestoreOptions::default())?.extent.revision;
        let (mut rows, mut fingerprint) = (image.records("key"), NO_ROWS);
        while let Some((key, stored)) = rows.next_record()? {
            if revision_of(image, &key)?.revision().main == revision && !stored.is_empty() {
                fingerprint = extend_fingerprint(fingerprint, &stored);
            }
        }
        let users = read_users(image)?;
        Ok(Self {
            revision,
            fingerprint,
            users: users_version(users.revision(), users.is_enabled()),
        })
    }
}

/// Leads to a snapshot outside the archive.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Link {
    /// Relative to the archive, so that a copy of the bucket keeps its bases.
    pub(super) location: String,
    size_bytes: u64,
    /// The last bytes of the stored snapshot, in hex. Another snapshot may take the location later.
    sha256: String,
    /// The digests of the snapshot's [`Signature`]. A link of release 0.2 has none.
    #[serde(default)]
    keys_digest: u64,
    #[serde(default)]
    users_digest: u64,
    /// See [`Link::checksum`]. Without it, a flipped bit in `location` would make the snapshot look deleted, and
    /// retention would let its history expire. A link of release 0.2 has none.
    #[serde(default)]
    crc32c: Option<u32>,
}

/// The object at the location of a base's snapshot.
pub(super) enum Found {
    Nothing,
    Snapshot(String),
    /// The snapshot was replaced, or its end is corrupt.
    Other(String),
}

impl Link {
    /// Returns the link to a snapshot at a relative location. `file` has the stored bytes of `image`.
    pub(crate) fn new(location: String, image: &Image, file: &Path) -> Result<Self, ImageError> {
        let mut digest = [0; DIGEST_BYTES];
        let size_bytes = File::open(file).and_then(|file| {
            let size_bytes = file.metadata()?.len();
            file.read_exact_at(&mut digest, size_bytes.saturating_sub(DIGEST_BYTES as u64))?;
            Ok(size_bytes)
        });
        let link = Self {
            location,
            size_bytes: size_bytes.map_err(|error| ImageError::Io { path: file.into(), error })?,
            sha256: hex::encode(digest),
            keys_digest: LiveKeys::of_image(image, i64::MAX)?.digest(),
            users_digest: users_digest(&read_users(image)?),
            crc32c: None,
        };
        Ok(Self { crc32c: Some(link.checksum()), ..link })
    }

    pub(super) fn signature(&self, name: &BaseName) -> Signature {
        Signature {
            fingerprint: name.identity.fingerprint,
            keys: self.keys_digest,
            users: self.users_digest,
        }
    }

    /// Whether a corrupt link once led to a location.
    ///
    /// If the damage lies elsewhere, the link still contains the location. If the damage lies in the location, putting
    /// the right one back makes the checksum match.
    fn has_led_to(corrupt: &[u8], location: &str) -> bool {
        let text = String::from_utf8_lossy(corrupt);
        let quoted = serde_json::Value::from(location).to_string();
        let repaired = text
            .find(",\"size_bytes\":")
            .map(|at| format!("{{\"location\":{quoted}{}", &text[at..]));
        let repaired: Option<Self> = repaired.and_then(|text| serde_json::from_str(&text).ok());
        text.contains(&quoted) || repaired.is_some_and(|link| link.crc32c == Some(link.checksum()))
    }

    fn checksum(&self) -> u32 {
        let Self { location, size_bytes, sha256, keys_digest, users_digest, .. } = self;
        crc32c::crc32c(
            format!("{location} {size_bytes} {sha256} {keys_digest} {users_digest}").as_bytes(),
        )
    }
}

impl Archive {
    /// Returns the location of a snapshot relative to the archive.
    pub fn relative(&self, snapshot: &Location) -> Result<String, ArchiveError> {
        self.folder.name_of(snapshot).ok_or_else(|| {
            ArchiveError::Refused(format!(
                "{snapshot} must lie outside {self}, in the same bucket or file system"
            ))
        })
    }

    /// Returns the name of this archive for the manifest of a snapshot.
    pub(crate) fn name_for(&self, snapshot: &Location) -> Option<String> {
        snapshot.name_of_archive(&self.folder)
    }

    /// Returns the link that leads to the snapshot at this location.
    pub async fn link_to(&self, snapshot: &Location) -> Result<Option<BaseName>, ArchiveError> {
        let relative = self.relative(snapshot)?;
        if self.folder.size(&relative).await?.is_none() {
            return Ok(None);
        }
        for base in self.listing().await?.links().rev() {
            if matches!(usable(self.snapshot_of(base).await)?, Ok(Found::Snapshot(name)) if name == relative)
            {
                return Ok(Some(*base));
            }
        }
        Ok(None)
    }

    /// Records a saved snapshot, which began after the listing `seen`. Creates the archive if necessary.
    pub(crate) async fn add_link(
        &self,
        name: &BaseName,
        link: &Link,
        seen: &Seen,
    ) -> Result<(), ArchiveError> {
        self.create().await?;
        // A member without a quorum may have sent a state of any age, so its snapshot must not claim to be later than
        // the listed ends.
        if !name.may_be_stale {
            let BaseName { time_ms, timeline, identity: Identity { revision, .. }, .. } = *name;
            self.add_order(
                OrderName { sequence: seen.sequence, timeline, writer: 0, revision, time_ms },
                seen,
            )
            .await?;
        }
        let link = serde_json::to_vec(link).expect("texts and numbers have a JSON form");
        self.add(&name.path(), link.into()).await
    }

    /// Stores a snapshot of the archiver.
    pub async fn add_base(
        &self,
        name: &BaseName,
        snapshot: &Arc<Snapshot>,
    ) -> Result<(), ArchiveError> {
        self.add_base_with(self.keyring.clone(), name, snapshot).await
    }

    pub(super) async fn add_base_with(
        &self,
        keyring: Keyring,
        name: &BaseName,
        snapshot: &Arc<Snapshot>,
    ) -> Result<(), ArchiveError> {
        let mut encrypted = None;
        if !keyring.is_empty() {
            let snapshot = Arc::clone(snapshot);
            let encrypting = blocking(move || {
                let file = LocalFile::unnamed()?;
                let target = File::create(file.path());
                let written = target.and_then(|to| keyring.encrypt_file(snapshot.file.path(), &to));
                written.map(|()| file).map_err(temporary("encrypt a base in"))
            });
            encrypted = Some(encrypting.await?);
        }
        let file = encrypted.as_ref().unwrap_or(&snapshot.file);
        let stored = self.folder.put_file(&name.path(), file.path()).await;
        self.accept_existing(&name.path(), stored).await
    }

    pub(super) async fn link(&self, base: &BaseName) -> Result<Link, ArchiveError> {
        let bytes = self.folder.get(&base.path(), 0, LINK_BYTES_MAX).await?;
        let link = serde_json::from_slice(&bytes.ok_or_else(|| unusable(base.path(), MISSING))?);
        // The location comes from the store, and could name any object. That is harmless, because commands only read
        // through a link, and a restore checks the content that it finds.
        link.ok()
            .filter(|link: &Link| link.location.starts_with("../"))
            .filter(|link| link.crc32c.is_none_or(|found| found == link.checksum()))
            .ok_or_else(|| unusable(base.path(), "is corrupt"))
    }

    /// Whether a corrupt link has led to the snapshot at a relative location.
    pub(super) async fn has_led_to(
        &self,
        base: &BaseName,
        location: &str,
    ) -> Result<bool, ArchiveError> {
        let bytes = self.folder.get(&base.path(), 0, LINK_BYTES_MAX).await?;
        Ok(bytes.is_some_and(|bytes| Link::has_led_to(&bytes, location)))
    }

    /// Looks at the size and the last bytes of a base's snapshot. Fails if its link is corrupt.
    pub(super) async fn snapshot_of(&self, base: &BaseName) -> Result<Found, ArchiveError> {
        if !base.is_saved {
            let size = self.folder.size(&base.path()).await?;
            return Ok(size.map_or(Found::Nothing, |_| Found::Snapshot(base.path())));
        }
        self.target_of(&self.link(base).await?).await
    }

    pub(super) async fn target_of(&self, link: &Link) -> Result<Found, ArchiveError> {
        let Link { location, size_bytes, sha256, .. } = link.clone();
        match self.folder.size(&location).await? {
            None => return Ok(Found::Nothing),
            Some(found) if found != size_bytes => return Ok(Found::Other(location)),
            Some(_) => {}
        }
        let length = DIGEST_BYTES as u64;
        Ok(match self.folder.get(&location, size_bytes.saturating_sub(length), length).await? {
            None => Found::Nothing,
            Some(digest) if hex::encode(&digest) == sha256 => Found::Snapshot(location),
            Some(_) => Found::Other(location),
        })
    }

    pub(super) async fn exists(&self, base: &BaseName) -> Result<bool, ArchiveError> {
        Ok(matches!(usable(self.snapshot_of(base).await)?, Ok(Found::Snapshot(_))))
    }

    /// Reads a whole base. Returns `None` if a user has deleted its snapshot, or has replaced it by an intact one.
    pub(super) async fn read_base(
        &self,
        base: &BaseName,
        progress: &mut Progress,
    ) -> Result<Option<(Arc<Snapshot>, Signature)>, ArchiveError> {
        let read = async {
            let name = match self.snapshot_of(base).await? {
                Found::Nothing => return Ok(None),
                Found::Other(name) => {
                    let is_same =
                        self.fetch_snapshot(&name, progress).await?.identity == base.identity;
                    // The file is an intact snapshot, but not the one that the link describes, so a user has normally
                    // replaced it. But if it has the identity in the link's name, and the link is from release 0.2 and
                    // has no checksum, then the link itself is more likely corrupt.
                    let is_corrupt = is_same && self.link(base).await?.crc32c.is_none();
                    return if is_corrupt {
                        Err(unusable(base.path(), "is corrupt"))
                    } else {
                        Ok(None)
                    };
                }
                Found::Snapshot(name) => name,
            };
            let snapshot = self.fetch_snapshot(&name, progress).await?;
            let signature = snapshot.signature().await?;
            let claimed = self.claimed_signature(base).await?;
            if snapshot.identity != base.identity || signature.matches(claimed) == Some(false) {
                return Err(unusable(name, "is not the snapshot that the archive recorded"));
            }
            Ok(Some((snapshot, signature)))
        };
        match read.await {
            // Retention may have deleted the snapshot or the link during the read. That is no defect.
            Err(_) if self.folder.size(&base.path()).await?.is_none() => Ok(None),
            Err(_) if matches!(self.snapshot_of(base).await, Ok(Found::Nothing)) => Ok(None),
            read => read,
        }
    }

    /// Returns the signature that the name and the link of a base give, without reading its snapshot.
    pub(super) async fn claimed_signature(
        &self,
        base: &BaseName,
    ) -> Result<Signature, ArchiveError> {
        match base.is_saved {
            true => Ok(self.link(base).await?.signature(base)),
            false => {
                Ok(Signature { fingerprint: base.identity.fingerprint, ..Signature::default() })
            }
        }
    }

    /// Reads a whole base that must exist.
    pub(super) async fn open_base(
        &self,
        base: &BaseName,
    ) -> Result<(Arc<Snapshot>, Signature), ArchiveError> {
        let read = self.read_base(base, &mut |_, _| {}).await?;
        read.ok_or_else(|| unusable(base.path(), "has lost its snapshot"))
    }

    pub(super) async fn fetch_snapshot(
        &self,
        name: &str,
        progress: &mut Progress,
    ) -> Result<Arc<Snapshot>, ArchiveError> {
        let mut file = self.folder.fetch(name, progress).await?;
        let failed = |error| LocationError::File { action: "read", path: name.into(), error };
        if is_encrypted_file(file.path()).map_err(failed)? {
            let plain = LocalFile::unnamed()?;
            let target = File::create(plain.path()).map_err(temporary("decrypt a base in"))?;
            let keyring = self.keyring.clone();
            let decrypted = blocking(move || keyring.decrypt_file(file.path(), &target)).await;
            decrypted.map_err(|error| undecrypted(name, error))?;
            file = plain;
        }
        Ok(Snapshot::open(file, name).await?)
    }
}

fn temporary(action: &'static str) -> impl FnOnce(std::io::Error) -> LocationError {
    move |error| LocationError::File { action, path: std::env::temp_dir(), error }
}
