//! Snapshots as bases. An archiver stores its snapshots in the archive, and `save --archive` stores a link.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::catalog::Timeline;
use super::chunk::extend_fingerprint;
use super::{Archive, ArchiveError, BaseName, NO_ROWS, blocking, unusable, usable, users_version};
use crate::backup::RestoreOptions;
use crate::backup::location::{LocalFile, Location, Progress};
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

impl Identity {
    /// Checks the digest of a snapshot file, and reads all its rows. Errors call the file `name`.
    pub(crate) async fn of_file(path: &Path, name: &str) -> Result<Self, ImageError> {
        Ok(open_checked(path, name).await?.1)
    }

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

async fn open_checked(path: &Path, name: &str) -> Result<(Image, Identity), ImageError> {
    let (path, name) = (path.to_owned(), PathBuf::from(name));
    blocking(move || {
        let file =
            open_read_only(&path).map_err(|error| ImageError::Io { path: name.clone(), error })?;
        let image = Image::open(file, &name)?;
        image.check_digest()?;
        Identity::of(&image).map(|identity| (image, identity))
    })
    .await
}

/// Leads to a snapshot outside the archive.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Link {
    /// Relative to the archive, so that a copy of the bucket keeps its bases.
    pub(super) location: String,
    size_bytes: u64,
    /// The digest at the end of the snapshot, in hex. Another snapshot may take the location later.
    sha256: String,
}

/// A base whose digest and identity were checked.
pub(super) struct OpenBase {
    pub(super) image: Arc<Image>,
    _file: LocalFile,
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

    /// Returns the link to a snapshot that has the content of `file`.
    pub(crate) fn link_to(&self, snapshot: &Location, file: &Path) -> Result<Link, ArchiveError> {
        let mut digest = [0; DIGEST_BYTES];
        let size_bytes = File::open(file).and_then(|file| {
            let size_bytes = file.metadata()?.len();
            file.read_exact_at(&mut digest, size_bytes.saturating_sub(DIGEST_BYTES as u64))?;
            Ok(size_bytes)
        });
        let size_bytes = size_bytes.map_err(|error| ImageError::Io { path: file.into(), error })?;
        Ok(Link { location: self.relative(snapshot)?, size_bytes, sha256: hex(&digest) })
    }

    /// Records a saved snapshot. Creates the archive if necessary.
    pub(crate) async fn add_link(&self, name: &BaseName, link: &Link) -> Result<(), ArchiveError> {
        self.create().await?;
        let link = serde_json::to_vec(link).expect("texts and numbers have a JSON form");
        Ok(self.folder.put(&name.path(), link.into()).await?)
    }

    /// Stores a snapshot of the archiver.
    pub(crate) async fn add_base(&self, name: &BaseName, file: &Path) -> Result<(), ArchiveError> {
        Ok(self.folder.put_file(&name.path(), file).await?)
    }

    pub(super) async fn link(&self, base: &BaseName) -> Result<Link, ArchiveError> {
        let bytes = self.folder.get(&base.path(), 0, LINK_BYTES_MAX).await?;
        let link =
            serde_json::from_slice(&bytes.ok_or_else(|| unusable(base.path(), "is missing"))?);
        // A link is only ever read through, and a restore checks the content that it finds.
        link.ok()
            .filter(|link: &Link| link.location.starts_with("../"))
            .ok_or_else(|| unusable(base.path(), "is corrupt"))
    }

    /// Returns the name of a base's snapshot, or `None` if the snapshot was deleted or replaced.
    pub(super) async fn snapshot_of(
        &self,
        base: &BaseName,
    ) -> Result<Option<String>, ArchiveError> {
        if !base.is_saved {
            return Ok(self.folder.size(&base.path()).await?.map(|_| base.path()));
        }
        let Link { location, size_bytes, sha256 } = self.link(base).await?;
        if self.folder.size(&location).await? != Some(size_bytes) {
            return Ok(None);
        }
        let length = DIGEST_BYTES as u64;
        let digest = self.folder.get(&location, size_bytes.saturating_sub(length), length).await?;
        Ok(digest.filter(|digest| hex(digest) == sha256).map(|_| location))
    }

    pub(super) async fn exists(&self, base: &BaseName) -> Result<bool, ArchiveError> {
        Ok(matches!(usable(self.snapshot_of(base).await)?, Ok(Some(_))))
    }

    /// Whether a base provably belongs to a timeline.
    ///
    /// A restored cluster may have the ID and the revisions of the original. So a chunk must have the same rows for
    /// the last revision of a saved snapshot. A snapshot without such rows proves nothing, unless it is empty.
    pub(super) async fn belongs(
        &self,
        base: &BaseName,
        timeline: &Timeline,
    ) -> Result<bool, ArchiveError> {
        let Identity { revision, fingerprint, .. } = base.identity;
        if !base.may_belong_to(&timeline.name) {
            return Ok(false);
        }
        if base.timeline == timeline.name.id || revision == 1 {
            return Ok(true);
        }
        if fingerprint == NO_ROWS {
            return Ok(false);
        }
        let witnesses =
            timeline.chunks.iter().filter(|it| (it.after..=it.last).contains(&revision));
        for name in witnesses {
            let chunk = usable(self.chunk(timeline.name.id, *name, false).await)?.ok();
            match chunk.and_then(|chunk| chunk.fingerprint(revision)) {
                None | Some(NO_ROWS) => {}
                Some(found) => return Ok(found == fingerprint),
            }
        }
        Ok(false)
    }

    pub(super) async fn open_base(
        &self,
        base: &BaseName,
        progress: &mut Progress,
    ) -> Result<OpenBase, ArchiveError> {
        let Some(name) = self.snapshot_of(base).await? else {
            return Err(unusable(base.path(), "has lost its snapshot"));
        };
        let file = self.folder.fetch(&name, progress).await?;
        let (image, identity) = open_checked(file.path(), &name).await?;
        if identity != base.identity {
            return Err(unusable(name, "is not the snapshot that the archive recorded"));
        }
        Ok(OpenBase { image: Arc::new(image), _file: file })
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
