//! Stores, lists and reads the objects of an archive. It judges none of them.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use super::error::{ArchiveError, MISSING, undecrypted, unusable, usable};
use super::format::{
    BASES, BaseName, CHUNKS, Chunk, ChunkName, Draft, End, Listing, MAGIC, NOTES, Names, Note,
    OBJECT_BYTES_MAX, OrderName, Seen, TIMELINES, TimelineId, TimelineName, chunks_of,
};
use crate::encryption::{Keyring, is_encrypted};
use crate::location::{Folder, Location, LocationError};

/// The object that marks an archive, and its two contents. Release 0.2 refuses the second.
pub(super) const MARKER: &str = "quorate-archive";
const PLAIN: &str = "format 1\n";
const ENCRYPTED: &str = "format 1, encrypted\n";
/// The objects that a reader requests at the same time.
pub(super) const READS_IN_FLIGHT: usize = 8;
const OWNERS: &str = "owners";

/// An archive in a directory or a bucket.
pub struct Archive {
    pub(super) folder: Folder,
    pub(super) keyring: Keyring,
    /// The last chunk that stood in for a missing one. A merge replaces many chunks in a row.
    replacement: RefCell<Option<(TimelineId, Arc<Chunk>)>>,
}

impl Archive {
    /// Sends no request.
    pub fn at(location: &Location, keyring: Keyring) -> Result<Self, ArchiveError> {
        Ok(Self::in_folder(Folder::open(location)?, keyring))
    }

    pub(crate) fn in_folder(folder: Folder, keyring: Keyring) -> Self {
        Self { folder, keyring, replacement: RefCell::new(None) }
    }

    /// Returns the archive at a location that may also be a snapshot.
    pub async fn find(location: &Location, keyring: Keyring) -> Option<Self> {
        let archive = Self::at(location, keyring).ok()?;
        let is_archive = match location {
            Location::File(path) => path.is_dir(),
            // Credentials that may read only one snapshot may get an error for this request. So any error means "no
            // archive" here, and the download of the snapshot reports a real failure.
            _ => matches!(archive.folder.size(MARKER).await, Ok(Some(_))),
        };
        is_archive.then_some(archive)
    }

    /// Returns whether the folder has the marker or the objects of an archive.
    pub(crate) async fn is_present(&self) -> Result<bool, ArchiveError> {
        let marker = self.folder.size(MARKER).await;
        if matches!(marker, Ok(Some(_))) {
            return Ok(true);
        }
        // A bucket with versioning keeps listing a folder after all its objects were deleted. So look for objects in
        // each folder, or a deleted archive would still count as present.
        let mut timelines = Vec::new();
        self.folder
            .subfolders(CHUNKS, &mut |it| timelines.extend(it.parse::<TimelineId>()))
            .await?;
        for timeline in timelines {
            if !self.chunks(timeline, 0).await?.is_empty() {
                return Ok(true);
            }
        }
        let has_timelines = !self.list(TIMELINES, "", TimelineName::parse).await?.is_empty();
        Ok(has_timelines || marker?.is_some())
    }

    /// Creates the archive, unless it exists.
    pub async fn create(&self) -> Result<(), ArchiveError> {
        self.folder.create()?;
        self.mark().await
    }

    /// Fails if the caller lacks the right to delete the archive's objects. Reads nothing.
    pub(crate) async fn check_deletable(&self) -> Result<(), ArchiveError> {
        Ok(self.folder.check_deletable(&["bases/", "chunks/", "notes/"]).await?)
    }

    /// Writes the marker, unless it exists.
    pub(super) async fn mark(&self) -> Result<(), ArchiveError> {
        match self.check_writer().await {
            Err(ArchiveError::Absent(_)) => {
                self.check_objects().await?;
                let marker = if self.keyring.is_empty() { PLAIN } else { ENCRYPTED };
                self.add(MARKER, marker.into()).await?;
                // Another writer may have created the marker at the same time, with the other setting for encryption.
                self.check_writer().await
            }
            checked => checked,
        }
    }

    /// Refuses to add plaintext to an encrypted archive, and to add ciphertext where release 0.2 would read it.
    pub async fn check_writer(&self) -> Result<(), ArchiveError> {
        self.check_keys(self.is_encrypted().await?)
    }

    /// Makes the check of `check_writer` by a base or a chunk, for an archive that has lost its marker. Otherwise a
    /// writer without the key could mark an encrypted archive as plain.
    async fn check_objects(&self) -> Result<(), ArchiveError> {
        for end in self.names().await?.ends().iter().rev() {
            if matches!(end, End::Base(base) if base.is_saved) {
                continue;
            }
            let head = self.folder.get(&end.path(), 0, 256).await;
            if let Ok(Some(head)) = usable(head.map_err(ArchiveError::from))?
                && (is_encrypted(&head) || head.starts_with(MAGIC) || matches!(end, End::Base(_)))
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
    pub async fn is_encrypted(&self) -> Result<bool, ArchiveError> {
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
    pub(super) async fn keys_for_copies(&self) -> Result<Keyring, ArchiveError> {
        if !self.is_encrypted().await? {
            return Ok(Keyring::default());
        }
        self.check_writer().await.map(|()| self.keyring.clone())
    }

    /// Stores a small object.
    pub(super) async fn add(&self, path: &str, bytes: Bytes) -> Result<(), ArchiveError> {
        let stored = self.folder.put(path, bytes).await;
        self.accept_existing(path, stored).await
    }

    /// Counts a failed write as done if its object exists.
    ///
    /// If a write succeeds but its response is lost, the client retries, and a write-once bucket refuses that retry for
    /// ever. Accepting the existing object is safe, because objects appear whole, and equal names have equal contents.
    pub(super) async fn accept_existing(
        &self,
        path: &str,
        stored: Result<(), LocationError>,
    ) -> Result<(), ArchiveError> {
        // A directory needs no such exception, because it accepts a second write. Its error may also come from the
        // final sync, after which the file exists but is not durable.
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

    pub(crate) async fn add_note(&self, note: &Note) -> Result<(), ArchiveError> {
        self.add(&note.path(), Bytes::new()).await
    }

    /// Stores an order note.
    ///
    /// A writer calls this before it stores its state. A reader that found the state without a note would take it for
    /// the work of a release up to 0.4, and fall back to the ranks.
    pub(crate) async fn add_order(&self, name: OrderName, seen: &Seen) -> Result<(), ArchiveError> {
        self.add(&Note::Order(name).path(), seen.encode(name)).await
    }

    /// Records `NAMESPACE/NAME` of the cluster that is archived here.
    pub async fn add_owner(&self, owner: &str) -> Result<(), ArchiveError> {
        let path = format!("{OWNERS}/{}", owner.replace('/', "_"));
        if self.folder.size(&path).await?.is_some() {
            return Ok(());
        }
        self.add(&path, Bytes::from_static(b"\n")).await
    }

    pub async fn owners(&self) -> Result<Vec<String>, ArchiveError> {
        self.list(OWNERS, "", |name| Some(name.replace('_', "/"))).await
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

    pub(super) async fn add_chunk_with(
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

    pub(super) async fn listing(&self) -> Result<Listing, ArchiveError> {
        // A writer stores the object of a new timeline before its bases and chunks, so list them in the opposite order.
        // Otherwise a timeline that begins during the listing could show its data without its object, and be reported
        // as an orphan.
        let mut orphans = BTreeSet::new();
        let mut found = |name: &str| orphans.extend(name.parse::<TimelineId>().ok());
        self.folder.subfolders(CHUNKS, &mut found).await?;
        let mut bases = self.list(BASES, "", BaseName::parse).await?;
        let stale = bases.extract_if(.., |base| base.may_be_stale).collect();
        let mut timelines = self.list(TIMELINES, "", TimelineName::parse).await?;
        // `status` tells a user to create a substitute for a lost object in `timelines/`. If the original comes back
        // later, the timeline has two objects.
        timelines.dedup_by_key(|timeline| timeline.id);
        let notes = self.list(NOTES, "", Note::parse).await?;
        orphans.extend(bases.iter().filter(|base| !base.is_saved).map(|base| base.timeline));
        orphans.retain(|id| timelines.binary_search_by_key(id, |timeline| timeline.id).is_err());
        Ok(Listing { timelines, bases, stale, notes, orphans })
    }

    pub(super) async fn names(&self) -> Result<Names, ArchiveError> {
        let mut listing = self.listing().await?;
        let mut chunks = BTreeMap::new();
        for id in listing.timelines.iter().map(|name| &name.id).chain(&listing.orphans) {
            chunks.insert(*id, self.chunks(*id, 0).await?);
        }
        // A writer stores its order note before its chunks, so list the notes again after the chunks. Otherwise a
        // writer that began during the listing would seem to have no note.
        listing.notes = self.list(NOTES, "", Note::parse).await?;
        Ok(Names { listing, chunks })
    }

    /// Returns the chunks that end at `from` or later, in the order of their first revision.
    pub(super) async fn chunks(
        &self,
        id: TimelineId,
        from: i64,
    ) -> Result<Vec<ChunkName>, ArchiveError> {
        let (subfolder, start) = (chunks_of(id), ChunkName::start(from));
        let mut chunks = self.list(&subfolder, &start, ChunkName::parse).await?;
        let mut end = chunks.first().map_or(0, |first| first.last);
        let mut has_hole = false;
        for chunk in &chunks {
            (has_hole, end) = (has_hole || chunk.after > end, end.max(chunk.last));
        }
        if has_hole {
            // A listing is not atomic. While an archiver writes, it may miss one new chunk and yet show the next, which
            // looks like a hole. A second listing has all chunks up to the first one's end. Later chunks are dropped,
            // because they could show the same false hole.
            chunks = self.list(&subfolder, &start, ChunkName::parse).await?;
            chunks.retain(|chunk| chunk.last <= end);
        }
        Ok(chunks)
    }

    /// Skips foreign objects, so no command reads or deletes them.
    pub(super) async fn list<T: Ord>(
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
    pub(super) async fn chunk(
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
        // A merge stores the larger chunk before it deletes the sources, so a new listing shows the replacement. A
        // further merge may replace that chunk too. Each replacement is larger than the last, so the loop ends.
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
    pub(super) async fn stored_chunk(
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
pub(super) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let Ok(runtime) = tokio::runtime::Handle::try_current() else { return work() };
    let done = runtime.spawn_blocking(work).await;
    done.expect("a panic ends the process, and the runtime outlives its futures")
}
