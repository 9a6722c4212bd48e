//! A continuous backup: snapshots, and every revision after them. `docs/continuous-backup.md` specifies the format.
//!
//! A *timeline* is one history of one cluster with one set of users. Its revisions lie in *chunks*. A *base* is a
//! snapshot from which a restore can replay these chunks:
//!
//! ```text
//! bases          [10]                     [31]
//! chunks   (8..14] (14..22] (22..22] (22..35] (35..40]        restorable: 10 to 40
//!                  (14..25]    ^ a heartbeat, which confirms only times
//!                     ^ from a second archiver
//! ```
//!
//! # Invariants
//!
//! - An object appears whole, and never changes. Writers choose different names, so they need no lock.
//! - Each revision has a *fingerprint* of its rows. A reader joins two objects only at a revision for which both
//!   have the same fingerprint.
//! - The time of a revision is never earlier than its commit, and never earlier than the time of its predecessor.
//!
//! # The files, in reading order
//!
//! ```text
//! names       the names of the objects, which alone give the restorable ranges
//! chunk       the bytes of a chunk
//! base        snapshots as bases, and the proof that a snapshot belongs to a timeline
//! catalog     lists an archive, and computes its ranges
//! target      finds the revision that a user asks for
//! replay      creates a data directory
//! verify      reads everything
//! retention   deletes
//! ```

mod base;
mod catalog;
mod chunk;
mod names;
mod replay;
mod retention;
mod target;
mod verify;

use std::fmt;

use bytes::Bytes;

pub(crate) use self::base::Identity;
pub(crate) use self::catalog::{Catalog, Range};
pub(crate) use self::chunk::{Changes, Draft, NO_ROWS};
use self::chunk::{Chunk, OBJECT_BYTES_MAX};
pub(crate) use self::names::{
    BaseName, ChunkName, Reason, Span, TimelineId, TimelineName, now_ms, time_text, users_version,
};
pub(crate) use self::replay::Report;
pub(crate) use self::target::Target;
use super::BackupRestoreError;
use super::location::{Folder, Location, LocationError};
use crate::storage::backup::ImageError;

/// The object that marks an archive, and its content.
const MARKER: &str = "quorate-archive";
const FORMAT: &str = "format 1\n";
/// The objects that a reader requests at the same time.
const READS_IN_FLIGHT: usize = 8;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ArchiveError {
    #[error(transparent)]
    Location(#[from] LocationError),
    #[error(transparent)]
    Image(#[from] ImageError),
    #[error(transparent)]
    Restore(#[from] BackupRestoreError),
    #[error("{0} is not an archive; `quorate snapshot follow` creates one")]
    Absent(String),
    #[error("{archive} has {found:?}, but this binary knows only format 1; use a newer binary")]
    Format { archive: String, found: String },
    /// An object is missing, or its content is wrong. Another object may replace it.
    #[error("{name} {reason}")]
    Unusable { name: String, reason: String },
    /// The text includes the remedy.
    #[error("{0}")]
    Refused(String),
}

/// An archive in a directory or a bucket.
pub(crate) struct Archive {
    folder: Folder,
}

/// The end of a timeline, from which an archiver continues.
pub(crate) struct Tip {
    pub(crate) timeline: TimelineName,
    /// The last chunk with the fingerprint of its last revision. `None` if that chunk is unusable.
    pub(crate) last: Option<(ChunkName, u32)>,
}

impl Archive {
    /// Sends no request.
    pub(crate) fn at(location: &Location) -> Result<Self, ArchiveError> {
        Ok(Self { folder: Folder::open(location)? })
    }

    /// Returns the archive at a location that may also be a snapshot.
    pub(crate) async fn find(location: &Location) -> Option<Self> {
        let archive = Self::at(location).ok()?;
        let is_archive = match location {
            Location::File(path) => path.is_dir(),
            // The credentials for a snapshot may forbid this request. A download reports any other failure.
            Location::Object(_) => matches!(archive.folder.size(MARKER).await, Ok(Some(_))),
        };
        is_archive.then_some(archive)
    }

    /// Creates the archive, unless it exists.
    pub(crate) async fn create(&self) -> Result<(), ArchiveError> {
        self.folder.create()?;
        self.mark().await
    }

    /// Writes the marker, unless it exists.
    pub(crate) async fn mark(&self) -> Result<(), ArchiveError> {
        match self.check_format().await {
            Err(ArchiveError::Absent(_)) => Ok(self.folder.put(MARKER, FORMAT.into()).await?),
            checked => checked,
        }
    }

    async fn check_format(&self) -> Result<(), ArchiveError> {
        match self.folder.get(MARKER, 0, 64).await? {
            None => Err(ArchiveError::Absent(self.to_string())),
            Some(found) if found == FORMAT => Ok(()),
            Some(found) => Err(ArchiveError::Format {
                archive: self.to_string(),
                found: String::from_utf8_lossy(&found).trim().to_owned(),
            }),
        }
    }

    pub(crate) async fn add_timeline(&self, name: &TimelineName) -> Result<(), ArchiveError> {
        Ok(self.folder.put(&name.path(), Bytes::from_static(b"\n")).await?)
    }

    /// Stores the bytes that [`Draft::encode`] returned for this name.
    pub(crate) async fn add_chunk(
        &self,
        timeline: TimelineId,
        name: &ChunkName,
        bytes: Bytes,
    ) -> Result<(), ArchiveError> {
        Ok(self.folder.put(&name.path(timeline), bytes).await?)
    }

    /// Returns the end of the timeline that began last. Lists only the chunks since the newest base.
    pub(crate) async fn tip(&self) -> Result<Option<Tip>, ArchiveError> {
        let Some(timeline) = self.timelines().await?.pop() else { return Ok(None) };
        let mut bases = self.bases().await?;
        bases.retain(|base| base.may_belong_to(&timeline));
        let mut chunks = Vec::new();
        // The newest base may be ahead of the chunks.
        for from in bases.iter().rev().take(2).map(|base| base.identity.revision).chain([0]) {
            if chunks.is_empty() {
                chunks = self.chunks(timeline.id, from).await?;
            }
        }
        // An archiver that was killed before its first chunk has left only a base.
        let mut last = bases.iter().rfind(|base| !base.is_saved).map(|base| {
            let (last, seen_ms, span) = (base.identity.revision, base.time_ms, Span::default());
            (ChunkName { after: last, last, seen_ms, span, writer: 0 }, base.identity.fingerprint)
        });
        if let Some(name) = chunks.into_iter().max_by_key(|name| (name.last, name.span.to_ms)) {
            let chunk = usable(self.chunk(timeline.id, name, false).await)?.ok();
            last = chunk.and_then(|chunk| Some((name, chunk.fingerprint(name.last)?)));
        }
        Ok(Some(Tip { timeline, last }))
    }

    /// Returns the timelines in the order of their start.
    async fn timelines(&self) -> Result<Vec<TimelineName>, ArchiveError> {
        self.list(names::TIMELINES, "", TimelineName::parse).await
    }

    /// Returns the bases, oldest first.
    pub(crate) async fn bases(&self) -> Result<Vec<BaseName>, ArchiveError> {
        self.list(names::BASES, "", BaseName::parse).await
    }

    /// Returns the chunks that end at `from` or later, in the order of their first revision.
    async fn chunks(&self, id: TimelineId, from: i64) -> Result<Vec<ChunkName>, ArchiveError> {
        let (subfolder, start) = (names::chunks_of(id), ChunkName::start(from));
        let mut chunks = self.list(&subfolder, &start, ChunkName::parse).await?;
        let mut end = chunks.first().map_or(0, |first| first.last);
        let mut has_hole = false;
        for chunk in &chunks {
            (has_hole, end) = (has_hole || chunk.after > end, end.max(chunk.last));
        }
        if has_hole {
            // A listing may miss a chunk that appears meanwhile, and yet show its successor.
            chunks = self.list(&subfolder, &start, ChunkName::parse).await?;
            chunks.retain(|chunk| chunk.last <= end);
        }
        Ok(chunks)
    }

    /// Skips foreign objects, so no command reads or deletes them.
    async fn list<T: Ord>(
        &self,
        subfolder: &str,
        after: &str,
        parse: fn(&str) -> Option<T>,
    ) -> Result<Vec<T>, ArchiveError> {
        let mut names = Vec::new();
        self.folder.list(subfolder, after, &mut |name| names.extend(parse(name))).await?;
        names.sort_unstable();
        Ok(names)
    }

    /// Reads a chunk and checks its checksum. Decompresses the rows only if `with_rows` is set.
    async fn chunk(
        &self,
        timeline: TimelineId,
        name: ChunkName,
        with_rows: bool,
    ) -> Result<Chunk, ArchiveError> {
        let path = name.path(timeline);
        let Some(bytes) = self.folder.get(&path, 0, OBJECT_BYTES_MAX).await? else {
            return Err(unusable(path, "is missing"));
        };
        let chunk = blocking(move || Chunk::decode(timeline, name, &bytes, with_rows)).await;
        chunk.map_err(|reason| unusable(path, format!("is corrupt: {reason}")))
    }
}

impl fmt::Display for Archive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.folder.fmt(f)
    }
}

/// Runs work that needs much CPU time in another thread.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let done = tokio::task::spawn_blocking(work).await;
    done.expect("a panic ends the process, and the runtime outlives its futures")
}

fn unusable(name: String, reason: impl Into<String>) -> ArchiveError {
    ArchiveError::Unusable { name, reason: reason.into() }
}

/// Separates a defect of one object, which is the inner error, from a failure to reach the archive.
fn usable<T>(result: Result<T, ArchiveError>) -> Result<Result<T, String>, ArchiveError> {
    match result {
        Err(error @ (ArchiveError::Unusable { .. } | ArchiveError::Image(_))) => {
            Ok(Err(error.to_string()))
        }
        result => result.map(Ok),
    }
}
