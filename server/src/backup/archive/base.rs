//! Snapshots as bases. An archiver stores its snapshots in the archive, and `save --archive` stores a link.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::chunk::{Chunk, extend_fingerprint};
use super::signature::users_digest;
use super::timeline::Timeline;
use super::{
    Archive, ArchiveError, BaseName, DELAY_MS_MAX, LiveKeys, MISSING, NO_ROWS, Signature, Span,
    blocking, undecrypted, unusable, usable, users_version,
};
use crate::backup::RestoreOptions;
use crate::backup::encryption::{Keyring, is_encrypted_file};
use crate::backup::hex;
use crate::backup::location::{LocalFile, Location, LocationError, Progress};
use crate::backup::restore::{Contents, revision_of};
use crate::storage::backup::{DIGEST_BYTES, Image, ImageError};
use crate::storage::etcd::read_users;
use crate::storage::os_fs::open_read_only;

const LINK_BYTES_MAX: u64 = 64 << 10;

/// The place of a snapshot in a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Identity {
    pub(crate) revision: i64,
    pub(crate) fingerprint: u32,
    /// See [`users_version`].
    pub(crate) users: u64,
}

/// A snapshot on this machine, whose digest was checked.
pub(crate) struct Snapshot {
    pub(crate) image: Image,
    pub(crate) identity: Identity,
    /// The revision before which the history is compacted.
    pub(super) compacted: i64,
    pub(super) users_digest: u64,
    file: LocalFile,
}

impl Snapshot {
    /// Checks the digest of a plain snapshot, and reads all its rows. Errors call the file `name`.
    pub(crate) async fn open(file: LocalFile, name: &str) -> Result<Arc<Self>, ImageError> {
        let name = PathBuf::from(name);
        blocking(move || {
            let failed = |error| ImageError::Io { path: name.clone(), error };
            let image = Image::open(open_read_only(file.path()).map_err(failed)?, &name)?;
            image.check_digest()?;
            let compacted =
                Contents::read(&image, RestoreOptions::default())?.extent.compact_scheduled;
            let identity = Identity::of(&image)?;
            let users_digest = users_digest(&read_users(&image)?);
            Ok(Arc::new(Self { image, identity, compacted, users_digest, file }))
        })
        .await
    }

    /// Reads the keys at a revision that the snapshot has not compacted.
    pub(super) async fn keys(self: &Arc<Self>, revision: i64) -> Result<LiveKeys, ImageError> {
        let snapshot = Arc::clone(self);
        blocking(move || LiveKeys::of_image(&snapshot.image, revision)).await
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
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Link {
    /// Relative to the archive, so that a copy of the bucket keeps its bases.
    pub(super) location: String,
    size_bytes: u64,
    /// The last bytes of the stored snapshot, in hex. Another snapshot may take the location later.
    sha256: String,
    /// The digests of the snapshot's [`Signature`]. A link of release 0.2 has none.
    #[serde(default)]
    pub(super) keys_digest: u64,
    #[serde(default)]
    users_digest: u64,
    /// See [`Link::checksum`]. Without it, a corrupt link would pass for a deleted snapshot.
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
            sha256: hex(&digest),
            keys_digest: LiveKeys::of_image(image, i64::MAX)?.digest(),
            users_digest: users_digest(&read_users(image)?),
            crc32c: None,
        };
        Ok(Self { crc32c: Some(link.checksum()), ..link })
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
    pub(crate) fn relative(&self, snapshot: &Location) -> Result<String, ArchiveError> {
        self.folder.name_of(snapshot).ok_or_else(|| {
            ArchiveError::Refused(format!(
                "{snapshot} must lie outside {self}, in the same bucket or file system"
            ))
        })
    }

    /// Returns the link that leads to the snapshot at this location.
    pub(crate) async fn link_to(
        &self,
        snapshot: &Location,
    ) -> Result<Option<BaseName>, ArchiveError> {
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

    /// Records a saved snapshot. Creates the archive if necessary.
    pub(crate) async fn add_link(&self, name: &BaseName, link: &Link) -> Result<(), ArchiveError> {
        self.create().await?;
        let link = serde_json::to_vec(link).expect("texts and numbers have a JSON form");
        self.add(&name.path(), link.into()).await
    }

    /// Stores a snapshot of the archiver.
    pub(crate) async fn add_base(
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
        // A link is only ever read through, and a restore checks the content that it finds.
        link.ok()
            .filter(|link: &Link| link.location.starts_with("../"))
            .filter(|link| link.crc32c.is_none_or(|found| found == link.checksum()))
            .ok_or_else(|| unusable(base.path(), "is corrupt"))
    }

    /// Looks at the size and the last bytes of a base's snapshot. Fails if its link is corrupt.
    pub(super) async fn snapshot_of(&self, base: &BaseName) -> Result<Found, ArchiveError> {
        if !base.is_saved {
            let size = self.folder.size(&base.path()).await?;
            return Ok(size.map_or(Found::Nothing, |_| Found::Snapshot(base.path())));
        }
        let Link { location, size_bytes, sha256, .. } = self.link(base).await?;
        match self.folder.size(&location).await? {
            None => return Ok(Found::Nothing),
            Some(found) if found != size_bytes => return Ok(Found::Other(location)),
            Some(_) => {}
        }
        let length = DIGEST_BYTES as u64;
        Ok(match self.folder.get(&location, size_bytes.saturating_sub(length), length).await? {
            None => Found::Nothing,
            Some(digest) if hex(&digest) == sha256 => Found::Snapshot(location),
            Some(_) => Found::Other(location),
        })
    }

    pub(super) async fn exists(&self, base: &BaseName) -> Result<bool, ArchiveError> {
        Ok(matches!(usable(self.snapshot_of(base).await)?, Ok(Found::Snapshot(_))))
    }

    /// Reads a whole base. Returns false if a user has deleted its snapshot, or has replaced it by an intact one.
    pub(super) async fn check_base(
        &self,
        base: &BaseName,
        timeline: Option<&Timeline>,
    ) -> Result<bool, ArchiveError> {
        let checked = async {
            match self.snapshot_of(base).await? {
                Found::Nothing => Ok(false),
                Found::Other(name) => {
                    self.fetch_snapshot(&name, &mut |_, _| {}).await.map(|_| false)
                }
                Found::Snapshot(_) => {
                    self.open_base(base, timeline, &mut |_, _| {}).await.map(|_| true)
                }
            }
        };
        match checked.await {
            // Retention may have deleted the snapshot or the link meanwhile.
            Err(_) if self.folder.size(&base.path()).await?.is_none() => Ok(false),
            Err(_) if matches!(self.snapshot_of(base).await, Ok(Found::Nothing)) => Ok(false),
            checked => checked,
        }
    }

    /// Whether a base provably belongs to a timeline.
    ///
    /// A restored cluster may have the ID and the revisions of the original. So a chunk must have the signature of a
    /// saved snapshot.
    pub(super) async fn belongs(
        &self,
        base: &BaseName,
        timeline: &Timeline,
    ) -> Result<bool, ArchiveError> {
        let revision = base.identity.revision;
        if !base.may_belong_to(&timeline.name) {
            return Ok(false);
        }
        if base.timeline == timeline.name.id {
            return Ok(true);
        }
        let Ok(claimed) = usable(self.claimed_signature(base).await)? else { return Ok(false) };
        Ok(match self.witness(timeline, revision, claimed).await? {
            Some(witness) => witness.signature(revision).matches(claimed) == Some(true),
            // All histories begin with an empty store.
            None => revision == 1,
        })
    }

    /// Returns the time of a saved snapshot by the clock of its timeline.
    ///
    /// The saving process may have a wrong clock. So its time counts only while the snapshot's revision was current.
    pub(super) async fn time_in(
        &self,
        base: &BaseName,
        timeline: &Timeline,
    ) -> Result<i64, ArchiveError> {
        /// The time by which the chunks may lag behind a new snapshot.
        const LAG_MS_MAX: i64 = 6 * DELAY_MS_MAX;
        let revision = base.identity.revision;
        let mut own = Vec::new();
        let mut next = Vec::new();
        for name in timeline.chunks.iter().filter(|it| (it.after..=it.last).contains(&revision)) {
            if name.last == revision {
                own.push((name.seen_ms, name.span));
            } else if let Ok(chunk) = usable(self.chunk(timeline.name.id, *name, false).await)? {
                own.extend(chunk.time_ms(revision).map(|time_ms| (time_ms, name.span)));
                next.extend(chunk.time_ms(revision + 1).map(|time_ms| (time_ms, name.span)));
            }
        }
        let earliest_ms = commit_ms(&own).unwrap_or_else(|| timeline.seen_by_ms(revision));
        let latest_ms = commit_ms(&next).unwrap_or_else(|| timeline.recency().0 + LAG_MS_MAX);
        let is_plausible = (earliest_ms - DELAY_MS_MAX..=latest_ms).contains(&base.time_ms);
        Ok(if is_plausible { base.time_ms } else { earliest_ms })
    }

    /// Returns the signature that the name and the link of a base give, without reading its snapshot.
    pub(super) async fn claimed_signature(
        &self,
        base: &BaseName,
    ) -> Result<Signature, ArchiveError> {
        let mut signature =
            Signature { fingerprint: base.identity.fingerprint, ..Signature::default() };
        if base.is_saved {
            let link = self.link(base).await?;
            signature.keys = link.keys_digest;
            signature.users = link.users_digest;
        }
        Ok(signature)
    }

    /// Returns a readable chunk whose signature of a revision can be compared with `other`.
    pub(super) async fn witness(
        &self,
        timeline: &Timeline,
        revision: i64,
        other: Signature,
    ) -> Result<Option<Chunk>, ArchiveError> {
        let names = timeline.chunks.iter().filter(|it| (it.after..=it.last).contains(&revision));
        for name in names {
            let chunk = usable(self.chunk(timeline.name.id, *name, false).await)?.ok();
            if let Some(chunk) = chunk.filter(|it| it.signature(revision).matches(other).is_some())
            {
                return Ok(Some(chunk));
            }
        }
        Ok(None)
    }

    /// Reads a whole base. Refuses a snapshot that is not the recorded one, or that contradicts the timeline.
    pub(super) async fn open_base(
        &self,
        base: &BaseName,
        timeline: Option<&Timeline>,
        progress: &mut Progress,
    ) -> Result<(Arc<Snapshot>, Signature), ArchiveError> {
        let lost = || unusable(base.path(), "has lost its snapshot");
        let Found::Snapshot(name) = self.snapshot_of(base).await? else { return Err(lost()) };
        let snapshot = match self.fetch_snapshot(&name, progress).await {
            // Retention may have deleted it meanwhile.
            Err(_) if !self.exists(base).await? => return Err(lost()),
            snapshot => snapshot?,
        };
        let signature = snapshot.signature().await?;
        let claimed = self.claimed_signature(base).await?;
        if snapshot.identity != base.identity || signature.matches(claimed) == Some(false) {
            return Err(unusable(name, "is not the snapshot that the archive recorded"));
        }
        let revision = base.identity.revision;
        if let Some(timeline) = timeline
            && let Some(witness) = self.witness(timeline, revision, signature).await?
            && witness.signature(revision).matches(signature) == Some(false)
        {
            return Err(unusable(name, format!("has another history at revision {revision}")));
        }
        Ok((snapshot, signature))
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

/// Returns the time of a revision, from the times that chunks give it and the spans of these chunks.
///
/// An archiver that catches up sees a revision late, so the earliest time counts. But clocks may differ, and the
/// revision came after each time that any archiver has confirmed without it.
fn commit_ms(sightings: &[(i64, Span)]) -> Option<i64> {
    let earliest_ms = sightings.iter().map(|(time_ms, _)| *time_ms).min();
    let after_start = sightings.iter().filter(|(time_ms, span)| span.from_ms < *time_ms);
    let confirmed_ms = after_start.map(|(time_ms, span)| (span.to_ms + DELAY_MS_MAX).min(*time_ms));
    earliest_ms.max(confirmed_ms.max())
}

fn temporary(action: &'static str) -> impl FnOnce(std::io::Error) -> LocationError {
    move |error| LocationError::File { action, path: std::env::temp_dir(), error }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The cause of the seed 7300517.
    #[test]
    fn late_archiver_does_not_move_a_root() {
        let timely = (20_000, Span { from_ms: 10_000, to_ms: 21_000 });
        let before_new_span = (60_000, Span { from_ms: 60_100, to_ms: 64_000 });
        let after_old_span = (60_000, Span { from_ms: 1000, to_ms: 9000 });
        assert_eq!(commit_ms(&[timely, before_new_span, after_old_span]), Some(20_000));
        let at_opening = (20_000, Span { from_ms: 20_100, to_ms: 24_000 });
        assert_eq!(commit_ms(&[at_opening, before_new_span]), Some(20_000));
        let clock_ahead = (110_000, Span { from_ms: 100_000, to_ms: 111_000 });
        assert_eq!(commit_ms(&[timely, clock_ahead]), Some(110_000));
    }
}
