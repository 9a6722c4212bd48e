//! A continuous backup: snapshots, and every revision after them. `docs/archives.md` specifies the format.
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
//! - Each revision has a *signature* of the whole state. A reader joins two objects only at a revision for which both
//!   have the same signature. So does an archiver, when it continues a timeline.
//! - Writers record which state is later than which. A clock can only add a doubt.
//! - A deletion first proves that each state which must stay still has a path.
//! - The time of a revision is never earlier than its commit, and never earlier than the time of its predecessor.
//!
//! # The files, in reading order
//!
//! ```text
//! names       the names of the objects, which alone give the restorable ranges
//! notes       records of order, deletions, corrupt objects and clocks that were set back
//! signature   digests of states
//! chunk       the bytes of a chunk
//! base        snapshots as bases
//! graph       segments, states, and the facts that were read
//! planner     finds the path from a base to a state
//! reader      reads the objects that a question needs
//! timeline    the ranges of one timeline
//! catalog     lists an archive
//! owners      the owner of an archive, and the extent of each of its clusters
//! tip         decides whether a cluster continues the archive
//! inspection  the archiver's periodic survey
//! order       compares ends by the notes of their writers
//! newest      compares the timelines of releases, which have no such notes
//! head        finds the newest state
//! branches    finds the states under a revision or a time
//! target      finds the state that a user asks for
//! refusal     explains a refusal
//! replay      reads the state at that revision
//! restore     creates a data directory
//! history     lists revisions
//! excerpt     reads the history of some keys
//! verify      reads everything
//! merge       replaces many small chunks
//! lineage     finds the former clusters, whose history stays
//! roots       decides which states stay
//! gate        checks a deletion by its result
//! successor   keeps a snapshot that no other backup replaces
//! retention   deletes
//! ```

mod base;
mod branches;
mod catalog;
mod chunk;
mod excerpt;
mod gate;
mod graph;
mod head;
mod history;
mod inspection;
mod lineage;
mod merge;
mod names;
mod newest;
mod notes;
mod order;
mod owners;
mod planner;
mod reader;
mod refusal;
mod replay;
mod restore;
mod retention;
mod roots;
mod signature;
mod successor;
mod target;
mod timeline;
mod tip;
mod verify;

use std::cell::RefCell;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

pub(crate) use self::base::{Identity, Link, Snapshot};
pub(crate) use self::catalog::Catalog;
pub(crate) use self::chunk::{Changes, Draft, NO_ROWS};
use self::chunk::{Chunk, OBJECT_BYTES_MAX};
pub(crate) use self::excerpt::{Event, Excerpt, Stretch};
pub(crate) use self::graph::Segment;
pub(crate) use self::history::{Filter, Listed};
pub(crate) use self::inspection::{Relation, Surveyed};
pub(crate) use self::merge::MERGE_AGE_MS;
pub(crate) use self::names::{
    BaseName, ChunkName, DELAY_MS_MAX, Reason, Span, TimelineId, TimelineName, now_ms, random,
    time_text, users_version,
};
pub(crate) use self::notes::{Note, OrderName};
pub(crate) use self::order::{End, Seen};
pub(crate) use self::owners::ClusterOrder;
pub(crate) use self::replay::Report;
pub(crate) use self::signature::{LiveKeys, Signature};
pub(crate) use self::target::{Point, Target};
pub(crate) use self::timeline::Range;
pub(crate) use self::tip::Opening;
use super::BackupRestoreError;
use super::encryption::{DecryptError, Keyring, is_encrypted};
use super::location::{Folder, Location, LocationError, StoreRefusal};
use crate::storage::backup::ImageError;

/// The object that marks an archive, and its two contents. Release 0.2 refuses the second.
const MARKER: &str = "quorate-archive";
const PLAIN: &str = "format 1\n";
const ENCRYPTED: &str = "format 1, encrypted\n";
/// The objects that a reader requests at the same time.
const READS_IN_FLIGHT: usize = 8;
const MISSING: &str = "is missing";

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
    /// The archive is encrypted and the writer has no key, or the other way round.
    #[error("{0}")]
    Encryption(String),
    /// The object may be intact. So this error ends a command, and never counts as a defect.
    #[error("{name}: {reason}")]
    Key { name: String, reason: String },
    /// An object is missing, or its content is wrong. Another object may replace it.
    #[error("{name} {reason}")]
    Unusable { name: String, reason: String },
    /// The text includes the remedy.
    #[error("{0}")]
    Refused(String),
    /// A person must choose among several states. The text has the flags for each.
    #[error("{0}")]
    Doubt(String),
    /// An earlier read has failed, and the result needs that object.
    #[error(transparent)]
    Known(Arc<Self>),
}

impl ArchiveError {
    pub(crate) fn cause(&self) -> &Self {
        if let Self::Known(error) = self { error } else { self }
    }

    fn is_offline(&self) -> bool {
        matches!(
            self,
            Self::Location(LocationError::Refused { refusal: StoreRefusal::Offline, .. })
        )
    }
}

/// An archive in a directory or a bucket.
pub(crate) struct Archive {
    folder: Folder,
    keyring: Keyring,
    /// The last chunk that stood in for a missing one. A merge replaces many chunks in a row.
    replacement: RefCell<Option<(TimelineId, Arc<Chunk>)>>,
}

impl Archive {
    /// Sends no request.
    pub(crate) fn at(location: &Location, keyring: Keyring) -> Result<Self, ArchiveError> {
        Ok(Self::in_folder(Folder::open(location)?, keyring))
    }

    pub(crate) fn in_folder(folder: Folder, keyring: Keyring) -> Self {
        Self { folder, keyring, replacement: RefCell::new(None) }
    }

    /// Returns the archive at a location that may also be a snapshot.
    pub(crate) async fn find(location: &Location, keyring: Keyring) -> Option<Self> {
        let archive = Self::at(location, keyring).ok()?;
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

    /// Fails if the caller lacks the right to delete the archive's objects. Reads nothing.
    pub(crate) async fn check_deletable(&self) -> Result<(), ArchiveError> {
        Ok(self.folder.check_deletable(&["bases/", "chunks/", "notes/"]).await?)
    }

    /// Writes the marker, unless it exists.
    async fn mark(&self) -> Result<(), ArchiveError> {
        match self.check_writer().await {
            Err(ArchiveError::Absent(_)) => {
                self.check_objects().await?;
                let marker = if self.keyring.is_empty() { PLAIN } else { ENCRYPTED };
                self.add(MARKER, marker.into()).await?;
                // Another writer may have been faster.
                self.check_writer().await
            }
            checked => checked,
        }
    }

    /// Refuses to add plaintext to an encrypted archive, and to add ciphertext where release 0.2 would read it.
    pub(crate) async fn check_writer(&self) -> Result<(), ArchiveError> {
        self.check_keys(self.is_encrypted().await?)
    }

    /// Makes the same check by a base or a chunk, for an archive that has lost its marker.
    async fn check_objects(&self) -> Result<(), ArchiveError> {
        for end in self.names().await?.ends().iter().rev() {
            if matches!(end, End::Base(base) if base.is_saved) {
                continue;
            }
            let head = self.folder.get(&end.path(), 0, 256).await;
            if let Ok(Some(head)) = usable(head.map_err(ArchiveError::from))?
                && (is_encrypted(&head)
                    || head.starts_with(chunk::MAGIC)
                    || matches!(end, End::Base(_)))
            {
                return self.check_keys(is_encrypted(&head));
            }
        }
        Ok(())
    }

    fn check_keys(&self, is_encrypted: bool) -> Result<(), ArchiveError> {
        let reason = match (is_encrypted, self.keyring.is_empty()) {
            (true, true) => "is encrypted; give its key in QUORATE_BACKUP_KEY or --backup-key-file",
            (false, false) => {
                "is not encrypted; a first key needs a new archive, so give another location"
            }
            _ => return Ok(()),
        };
        Err(ArchiveError::Encryption(format!("{self} {reason}")))
    }

    /// Reads the marker, and refuses an unknown format.
    pub(crate) async fn is_encrypted(&self) -> Result<bool, ArchiveError> {
        match self.folder.get(MARKER, 0, 64).await? {
            None => Err(ArchiveError::Absent(self.to_string())),
            Some(found) if found == PLAIN => Ok(false),
            Some(found) if found == ENCRYPTED => Ok(true),
            Some(found) => Err(ArchiveError::Format {
                archive: self.to_string(),
                found: String::from_utf8_lossy(&found).trim().to_owned(),
            }),
        }
    }

    /// Returns the keys for objects that replace other objects. A plain archive stays plain.
    async fn keys_for_copies(&self) -> Result<Keyring, ArchiveError> {
        if !self.is_encrypted().await? {
            return Ok(Keyring::default());
        }
        self.check_writer().await.map(|()| self.keyring.clone())
    }

    /// Stores a small object.
    async fn add(&self, path: &str, bytes: Bytes) -> Result<(), ArchiveError> {
        let stored = self.folder.put(path, bytes).await;
        self.accept_existing(path, stored).await
    }

    /// Counts a failed write as done if its object exists. A write-once bucket refuses a retry whose first attempt
    /// succeeded unseen. That is safe, because objects appear whole, and equal names have equal contents.
    async fn accept_existing(
        &self,
        path: &str,
        stored: Result<(), LocationError>,
    ) -> Result<(), ArchiveError> {
        // A file may exist without being durable, and a directory never refuses a second write.
        if stored.is_err()
            && !self.folder.is_directory()
            && matches!(self.folder.size(path).await, Ok(Some(_)))
        {
            return Ok(());
        }
        Ok(stored?)
    }

    pub(crate) async fn add_timeline(&self, name: &TimelineName) -> Result<(), ArchiveError> {
        self.add(&name.path(), Bytes::from_static(b"\n")).await
    }

    /// Stores a chunk, and returns its size in bytes.
    pub(crate) async fn add_chunk(
        &self,
        timeline: TimelineId,
        name: ChunkName,
        content: Arc<Draft>,
    ) -> Result<u64, ArchiveError> {
        self.add_chunk_with(self.keyring.clone(), timeline, name, content).await
    }

    async fn add_chunk_with(
        &self,
        keyring: Keyring,
        timeline: TimelineId,
        name: ChunkName,
        content: Arc<Draft>,
    ) -> Result<u64, ArchiveError> {
        let bytes = blocking(move || {
            let plain = content.encode(timeline, &name);
            if keyring.is_empty() { plain } else { keyring.encrypt(&plain).into() }
        });
        let bytes = bytes.await;
        let size_bytes = bytes.len() as u64;
        self.add(&name.path(timeline), bytes).await.map(|()| size_bytes)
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

    /// Reads a chunk, also if a merge has replaced it since the listing. Decompresses the rows if `with_rows` is set.
    async fn chunk(
        &self,
        timeline: TimelineId,
        name: ChunkName,
        with_rows: bool,
    ) -> Result<Chunk, ArchiveError> {
        if let Some(chunk) = self.stored_chunk(timeline, name, with_rows).await? {
            return Ok(chunk);
        }
        if let Some((id, merged)) = &*self.replacement.borrow()
            && *id == timeline
            && merged.name.covers(&name)
        {
            return Ok(merged.part(name));
        }
        // A merge stores the replacement before it deletes. Each further merge makes the chunk larger, so this ends.
        let mut missing = name;
        loop {
            let listed = self.chunks(timeline, name.last).await?;
            let covers = |other: &&ChunkName| **other != missing && other.covers(&missing);
            let Some(&larger) = listed.iter().find(covers) else {
                return Err(unusable(name.path(timeline), MISSING));
            };
            if let Some(merged) = self.stored_chunk(timeline, larger, true).await? {
                let part = merged.part(name);
                self.replacement.replace(Some((timeline, Arc::new(merged))));
                return Ok(part);
            }
            missing = larger;
        }
    }

    /// Reads exactly this object, and checks its checksum. Returns `None` if it does not exist.
    async fn stored_chunk(
        &self,
        timeline: TimelineId,
        name: ChunkName,
        with_rows: bool,
    ) -> Result<Option<Chunk>, ArchiveError> {
        let path = name.path(timeline);
        let Some(mut bytes) = self.folder.get(&path, 0, OBJECT_BYTES_MAX).await? else {
            return Ok(None);
        };
        let keyring = self.keyring.clone();
        blocking(move || {
            if is_encrypted(&bytes) {
                bytes = keyring.decrypt(&bytes).map_err(|error| undecrypted(&path, error))?.into();
            }
            let chunk = Chunk::decode(timeline, name, &bytes, with_rows);
            chunk.map(Some).map_err(|reason| unusable(path, format!("is corrupt: {reason}")))
        })
        .await
    }
}

impl fmt::Display for Archive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.folder.fmt(f)
    }
}

/// Runs work that needs much CPU time in another thread. The simulator has no runtime, and no other thread.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let Ok(runtime) = tokio::runtime::Handle::try_current() else { return work() };
    let done = runtime.spawn_blocking(work).await;
    done.expect("a panic ends the process, and the runtime outlives its futures")
}

fn undecrypted(name: &str, error: DecryptError) -> ArchiveError {
    let name = name.to_owned();
    match error {
        DecryptError::Corrupt(reason) => unusable(name, format!("is corrupt: {reason}")),
        DecryptError::Key(error) => ArchiveError::Key { name, reason: error.to_string() },
        DecryptError::Io(error) => {
            LocationError::File { action: "decrypt", path: name.into(), error }.into()
        }
    }
}

fn unusable(name: String, reason: impl Into<String>) -> ArchiveError {
    ArchiveError::Unusable { name, reason: reason.into() }
}

/// Separates a defect of one object, which is the inner error, from a failure to reach the archive.
fn usable<T>(result: Result<T, ArchiveError>) -> Result<Result<T, String>, ArchiveError> {
    match result {
        Err(error @ ArchiveError::Image(ImageError::Io { .. })) => Err(error),
        Err(error @ (ArchiveError::Unusable { .. } | ArchiveError::Image(_))) => {
            Ok(Err(error.to_string()))
        }
        Err(error) if error.is_offline() => Ok(Err(error.to_string())),
        result => result.map(Ok),
    }
}
