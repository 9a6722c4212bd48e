//! Reads the objects that a question to the graph needs.
//!
//! If one object is corrupt, missing or unreadable, the reader records that in the graph, and the planner looks for a
//! path around it. Any other failure, such as a timeout, ends the command. It says nothing about the object, and
//! treating it as a defect could make a restore or a deletion give up intact data.

use std::cell::{Ref, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::base::{Found, OldestKey, Snapshot};
use super::error::{ArchiveError, usable};
use super::format::{
    BaseName, Chunk, ChunkName, Cover, End, Names, Note, Signature, TimelineId, UNKNOWN,
};
use super::model::{
    Answer, BaseFacts, ClusterExtent, ClusterOrder, Defect, Graph, Halt, Need, Outline, PastKeys,
    Sighting,
};
use super::store::{Archive, READS_IN_FLIGHT};
use crate::location::Progress;

/// A note takes about 100 bytes for each connection and each base.
const NOTE_BYTES_MAX: u64 = 64 << 20;

/// One listing of an archive, as a graph that grows with each question. Clones share that graph.
#[derive(Clone)]
pub struct Reader<'a> {
    pub(super) archive: &'a Archive,
    graph: Rc<RefCell<Graph>>,
    /// The last base that was read, which a restore often needs next.
    opened: Rc<RefCell<Option<OpenedBase>>>,
}

type OpenedBase = (BaseName, Arc<Snapshot>);

/// Separates a defect of one object, which is the inner error, from a failure to reach the archive.
pub(super) fn classify<T>(
    result: Result<T, ArchiveError>,
) -> Result<Result<T, Defect>, ArchiveError> {
    let is_unreadable = |error: &ArchiveError| {
        matches!(error, ArchiveError::Key { .. }) || error.is_offline() || error.is_denied()
    };
    match result {
        Err(error) if is_unreadable(&error) => Ok(Err(Defect::Unreadable(Arc::new(error)))),
        result => Ok(usable(result)?.map_err(Defect::Corrupt)),
    }
}

impl<'a> Reader<'a> {
    /// Lists the archive, and ignores the notes that call objects corrupt. The command reads these objects itself, so
    /// it also finds an object that was repaired since.
    pub async fn list(archive: &'a Archive) -> Result<Self, ArchiveError> {
        Self::list_after(archive, Graph::default()).await
    }

    /// Lists the archive again, and reads no content twice.
    pub(super) async fn list_again(self) -> Result<Self, ArchiveError> {
        Self::list_after(self.archive, self.into_graph()).await
    }

    /// Also frees the temporary space of the opened base. No clone of this reader may be in use.
    pub(super) fn into_graph(self) -> Graph {
        self.graph.take()
    }

    async fn list_after(archive: &'a Archive, earlier: Graph) -> Result<Self, ArchiveError> {
        archive.is_encrypted().await?;
        let reader = Self::of_names(archive, archive.names().await?, &[]).await?;
        reader.graph.borrow_mut().inherit(earlier);
        reader.with_offers().await
    }

    /// Lists the archive without the objects that a note calls corrupt.
    pub async fn list_intact(archive: &'a Archive) -> Result<Self, ArchiveError> {
        archive.is_encrypted().await?;
        Self::of_intact(archive, archive.names().await?).await
    }

    pub(super) async fn of_intact(
        archive: &'a Archive,
        names: Names,
    ) -> Result<Self, ArchiveError> {
        let notes = names.listing.notes.clone();
        let reader = Self::of_names(archive, names, &notes).await?.with_offers().await?;
        reader.outline().check_key()?;
        Ok(reader)
    }

    /// Returns the extent and the order of each cluster. A saved snapshot counts towards the extent, unless `is_listed`
    /// says that the target already lists a snapshot of its revision.
    pub(crate) async fn list_clusters(
        archive: &'a Archive,
        is_listed: impl Fn(i64) -> bool,
    ) -> Result<(Vec<ClusterExtent>, Vec<ClusterOrder>), ArchiveError> {
        let reader = Self::of_names(archive, archive.names().await?, &[]).await?;
        let orders = reader.ask(Graph::cluster_orders).await?;
        let extents = reader.graph().extents(is_listed);
        Ok((extents, orders))
    }

    /// Reads the links. That needs no key.
    async fn of_names(
        archive: &'a Archive,
        names: Names,
        notes: &[Note],
    ) -> Result<Self, ArchiveError> {
        let bases = names.listing.all_bases();
        let read = async |base| base_facts(archive, &base).await.map(|facts| (base, facts));
        let facts: BTreeMap<BaseName, BaseFacts> =
            stream::iter(bases).map(read).buffered(READS_IN_FLIGHT).try_collect().await?;
        let graph = Rc::new(RefCell::new(Graph::new(names, facts, notes)));
        Ok(Self { archive, graph, opened: Rc::default() })
    }

    async fn with_offers(self) -> Result<Self, ArchiveError> {
        let outline = self.ask(Graph::outline_with_offers).await?;
        self.graph.borrow_mut().outline = outline;
        Ok(self)
    }

    /// Borrows the graph. The caller must drop the result before the next read, which borrows the graph mutably.
    pub(super) fn graph(&self) -> Ref<'_, Graph> {
        self.graph.borrow()
    }

    /// Borrows the outline. As with `graph`, the caller must drop the result before the next read.
    pub fn outline(&self) -> Ref<'_, Outline> {
        Ref::map(self.graph(), |graph| &graph.outline)
    }

    /// Repeats a question until the graph has all that it needs. This ends, because each reading adds a fact.
    pub(super) async fn ask<T>(
        &self,
        question: impl Fn(&Graph) -> Answer<T>,
    ) -> Result<T, ArchiveError> {
        loop {
            let answer = question(&self.graph());
            match answer {
                Ok(answer) => return Ok(answer),
                Err(Halt::Refusal(error)) => return Err(error),
                Err(Halt::Read(need)) => Box::pin(self.learn(need)).await?,
            }
        }
    }

    async fn learn(&self, need: Need) -> Result<(), ArchiveError> {
        let graph = &self.graph;
        match need {
            Need::Revision(id, name, revision) => {
                let chunk = self.archive.chunk(id, name, false).await;
                self.add_chunk(id, name, chunk, revision)?;
            }
            Need::Time(id, name, time_ms) => {
                let mut revision = name.after;
                let chunk = match self.archive.chunk(id, name, false).await {
                    Err(error @ ArchiveError::Key { .. }) => return Err(error),
                    chunk => chunk,
                };
                if let Ok(chunk) = &chunk {
                    revision +=
                        chunk.revisions().take_while(|(_, it)| it.time_ms <= time_ms).count()
                            as i64;
                    graph
                        .borrow_mut()
                        .learned
                        .revisions_by_time
                        .insert((id, name, time_ms), revision);
                }
                self.add_chunk(id, name, chunk, revision)?;
            }
            Need::Chunks(names) => {
                let read = async |(id, name)| (id, name, self.archive.chunk(id, name, false).await);
                let mut chunks = stream::iter(names).map(read).buffered(READS_IN_FLIGHT);
                while let Some((id, name, chunk)) = chunks.next().await {
                    self.add_chunk(id, name, chunk, name.last)?;
                }
            }
            Need::Base(base) => drop(self.open(&base, &mut |_, _| {}).await?),
            Need::History(base, revision) => {
                // If the read fails, `open` has recorded the defect of the base, so the question does not ask again.
                if let Ok(snapshot) = self.open(&base, &mut |_, _| {}).await? {
                    let digest = snapshot.keys(revision.max(snapshot.compacted)).await?.digest();
                    let past = PastKeys { digest, is_compacted: snapshot.compacted > revision };
                    graph.borrow_mut().learned.histories.insert((base, revision), past);
                }
            }
            Need::OldestKey(base) => {
                if let Ok(snapshot) = self.open(&base, &mut |_, _| {}).await? {
                    let oldest = snapshot.oldest_key().await?;
                    graph.borrow_mut().learned.oldest_keys.insert(base, oldest);
                }
            }
            Need::Key(object, key) => {
                let found = self.has_key(object, &key).await?;
                graph.borrow_mut().learned.found_keys.insert((object, key), found);
            }
            Need::Order(name) => {
                let bytes =
                    self.archive.folder.get(&Note::Order(name).path(), 0, NOTE_BYTES_MAX).await;
                let bytes = classify(bytes.map_err(ArchiveError::from))?.ok().flatten();
                let cover = bytes.and_then(|bytes| Cover::decode(name, &bytes)).unwrap_or_default();
                graph.borrow_mut().learned.covers.insert(name, cover);
            }
        }
        Ok(())
    }

    /// Returns whether a base or a chunk has a key, or `None` if the object has a defect.
    async fn has_key(&self, object: End, key: &OldestKey) -> Result<Option<bool>, ArchiveError> {
        Ok(match object {
            End::Base(base) => match self.open(&base, &mut |_, _| {}).await? {
                Ok(snapshot) => Some(snapshot.has_key(key.clone()).await?),
                Err(_) => None,
            },
            End::Chunk(id, name) => {
                let chunk = classify(self.archive.chunk(id, name, true).await)?.ok();
                let rows = chunk.map(|chunk| chunk.rows(|_| true));
                rows.map(|rows| rows.iter().any(|row| key.has_version(&row.stored)))
            }
        })
    }

    /// Reads a whole base, and records its signature or its defect.
    pub(super) async fn open(
        &self,
        base: &BaseName,
        progress: &mut Progress,
    ) -> Result<Result<Arc<Snapshot>, Defect>, ArchiveError> {
        // Another base is dropped first, so that only one takes temporary space.
        let cached = self.opened.take().filter(|(name, _)| name == base);
        let opened = match cached {
            Some((_, snapshot)) => Ok(snapshot),
            None => {
                let read = classify(self.archive.read_base(base, progress).await)?;
                let read = read.and_then(|it| it.ok_or_else(|| Defect::Gone(base.path())));
                let mut graph = self.graph.borrow_mut();
                let facts = graph.facts.get_mut(base).expect("the base is listed");
                facts.is_read = true;
                match &read {
                    Ok((_, signature)) => facts.signature = *signature,
                    Err(defect) => facts.defect = Some(defect.clone()),
                }
                read.map(|(snapshot, _)| snapshot)
            }
        };
        self.opened.replace(opened.as_ref().ok().map(|it| (*base, Arc::clone(it))));
        Ok(opened)
    }

    /// Takes a chunk out of all paths.
    pub(super) fn add_chunk_defect(&self, id: TimelineId, name: ChunkName, defect: Defect) {
        self.graph.borrow_mut().add_defect(id, name, defect);
    }

    /// Takes a base out of all paths.
    pub(super) fn add_base_defect(&self, base: BaseName, defect: Defect) {
        self.graph.borrow_mut().facts.entry(base).or_default().defect = Some(defect);
    }

    /// Records the result of a read, with the states at both ends of the chunk and at one more revision.
    fn add_chunk(
        &self,
        id: TimelineId,
        name: ChunkName,
        read: Result<Chunk, ArchiveError>,
        revision: i64,
    ) -> Result<(), ArchiveError> {
        let mut graph = self.graph.borrow_mut();
        let revisions = [name.after, revision, name.last];
        match classify(read)? {
            Ok(chunk) => {
                revisions.into_iter().for_each(|revision| graph.add_sighting(id, &chunk, revision));
                graph.learned.chunks.insert((id, name), None);
            }
            // The chunk needs another key. Keep it in its run, and mark its states as locked. If it were removed as a
            // defect, the planner would ask for the next chunk, and so download the whole archive in vain.
            Err(Defect::Unreadable(error)) if matches!(*error, ArchiveError::Key { .. }) => {
                let locked = Sighting { locked: Some(Arc::clone(&error)), ..Sighting::default() };
                for revision in revisions {
                    graph
                        .learned
                        .sightings
                        .entry((id, name.writer, revision))
                        .or_insert(locked.clone());
                }
                graph.learned.chunks.insert((id, name), Some(error));
            }
            Err(defect) => graph.add_defect(id, name, defect),
        }
        Ok(())
    }
}

async fn base_facts(archive: &Archive, base: &BaseName) -> Result<BaseFacts, ArchiveError> {
    let signature = Signature { fingerprint: base.identity.fingerprint, ..Signature::default() };
    let named = BaseFacts { signature, ..BaseFacts::default() };
    if !base.is_saved {
        return Ok(named);
    }
    let link = match classify(archive.link(base).await)? {
        Ok(link) => link,
        Err(Defect::Corrupt(_)) if archive.folder.size(&base.path()).await?.is_none() => {
            return Ok(BaseFacts { defect: Some(Defect::Gone(base.path())), ..named });
        }
        Err(defect) => return Ok(BaseFacts { defect: Some(defect), ..named }),
    };
    let defect = match classify(archive.target_of(&link).await)? {
        Ok(Found::Snapshot(_)) => None,
        Ok(Found::Nothing) => Some(Defect::Gone(link.location.clone())),
        Ok(Found::Other(location)) => Some(Defect::Changed(location)),
        Err(defect) => Some(defect),
    };
    let signature = link.signature(base);
    Ok(BaseFacts {
        signature,
        is_unranked: signature.keys == UNKNOWN,
        defect,
        location: Some(link.location),
        ..named
    })
}
