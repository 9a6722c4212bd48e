//! Reads the objects that a question to the graph needs.
//!
//! A defect of one object becomes a fact, so it blocks only the paths through that object. Any other failure ends the
//! command, because a timeout says nothing about an object.

use std::cell::RefCell;
use std::io::ErrorKind;
use std::sync::Arc;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::base::Found;
use super::catalog::Names;
use super::chunk::Chunk;
use super::graph::{Answer, BaseFacts, Defect, Graph, Need, Sighting};
use super::order::Cover;
use super::{
    Archive, ArchiveError, BaseName, ChunkName, Note, READS_IN_FLIGHT, Signature, Snapshot,
    TimelineId, usable,
};
use crate::tools::backup::location::{LocationError, Progress, StoreRefusal};

/// A note takes about 100 bytes for each connection and each base.
const NOTE_BYTES_MAX: u64 = 64 << 20;

/// A graph that grows with each question.
#[derive(Clone, Default)]
pub(super) struct Knowledge {
    pub(super) graph: RefCell<Graph>,
    /// The last base that was read, which a restore often needs next.
    opened: RefCell<Option<(BaseName, Arc<Snapshot>)>>,
}

/// Separates a defect of one object, which is the inner error, from a failure to reach the archive.
pub(super) fn classify<T>(
    result: Result<T, ArchiveError>,
) -> Result<Result<T, Defect>, ArchiveError> {
    let is_unreadable = |error: &ArchiveError| match error {
        ArchiveError::Key { .. } => true,
        ArchiveError::Location(LocationError::Refused { refusal, .. }) => {
            matches!(refusal, StoreRefusal::Offline | StoreRefusal::Denied)
        }
        ArchiveError::Location(LocationError::File { action: "read", error, .. }) => {
            error.kind() == ErrorKind::PermissionDenied || error.raw_os_error() == Some(libc::EIO)
        }
        _ => false,
    };
    match result {
        Err(error) if is_unreadable(&error) => Ok(Err(Defect::Unreadable(Arc::new(error)))),
        result => Ok(usable(result)?.map_err(Defect::Corrupt)),
    }
}

impl Archive {
    /// Reads the links. That needs no key.
    pub(super) async fn knowledge(&self, names: &Names) -> Result<Knowledge, ArchiveError> {
        let bases = names.listing.bases.iter().chain(&names.listing.stale).copied();
        let read = async |base| self.base_facts(&base).await.map(|facts| (base, facts));
        let facts = stream::iter(bases).map(read).buffered(READS_IN_FLIGHT).try_collect().await?;
        Ok(Knowledge { graph: Graph::new(names, facts).into(), ..Knowledge::default() })
    }

    async fn base_facts(&self, base: &BaseName) -> Result<BaseFacts, ArchiveError> {
        let signature =
            Signature { fingerprint: base.identity.fingerprint, ..Signature::default() };
        let named = BaseFacts { signature, ..BaseFacts::default() };
        if !base.is_saved {
            return Ok(named);
        }
        let link = match classify(self.link(base).await)? {
            Ok(link) => link,
            Err(Defect::Corrupt(_)) if self.folder.size(&base.path()).await?.is_none() => {
                return Ok(BaseFacts { defect: Some(Defect::Gone(base.path())), ..named });
            }
            Err(defect) => return Ok(BaseFacts { defect: Some(defect), ..named }),
        };
        let defect = match classify(self.target_of(&link).await)? {
            Ok(Found::Snapshot(_)) => None,
            Ok(Found::Nothing) => Some(Defect::Gone(link.location.clone())),
            Ok(Found::Other(location)) => Some(Defect::Changed(location)),
            Err(defect) => Some(defect),
        };
        Ok(BaseFacts {
            signature: link.signature(base),
            defect,
            location: Some(link.location),
            ..named
        })
    }

    /// Repeats a question until the graph has all that it needs. This ends, because each reading adds a fact.
    pub(super) async fn ask<T>(
        &self,
        known: &Knowledge,
        question: impl Fn(&Graph) -> Answer<T>,
    ) -> Result<T, ArchiveError> {
        loop {
            let answer = question(&known.graph.borrow());
            match answer {
                Ok(answer) => return Ok(answer),
                Err(need) => Box::pin(self.learn(known, need)).await?,
            }
        }
    }

    pub(super) async fn learn(&self, known: &Knowledge, need: Need) -> Result<(), ArchiveError> {
        let graph = &known.graph;
        match need {
            Need::Revision(id, name, revision) => {
                let chunk = self.chunk(id, name, false).await;
                known.add_chunk(id, name, chunk, revision)?;
            }
            Need::Time(id, name, time_ms) => {
                let mut revision = name.after;
                let chunk = match self.chunk(id, name, false).await {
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
                known.add_chunk(id, name, chunk, revision)?;
            }
            Need::Chunks(names) => {
                let read = async |(id, name)| (id, name, self.chunk(id, name, false).await);
                let mut chunks = stream::iter(names).map(read).buffered(READS_IN_FLIGHT);
                while let Some((id, name, chunk)) = chunks.next().await {
                    known.add_chunk(id, name, chunk, name.last)?;
                }
            }
            Need::Base(base) => drop(self.open(known, &base, &mut |_, _| {}).await?),
            Need::History(base, revision) => {
                let keys = match self.open(known, &base, &mut |_, _| {}).await? {
                    Ok(it) if it.compacted <= revision => Some(it.keys(revision).await?.digest()),
                    _ => None,
                };
                graph.borrow_mut().learned.histories.insert((base, revision), keys);
            }
            Need::Order(name) => {
                let bytes = self.folder.get(&Note::Order(name).path(), 0, NOTE_BYTES_MAX).await;
                let bytes = classify(bytes.map_err(ArchiveError::from))?.ok().flatten();
                let cover = bytes.and_then(|bytes| Cover::decode(name, &bytes)).unwrap_or_default();
                graph.borrow_mut().learned.covers.insert(name, cover);
            }
        }
        Ok(())
    }

    /// Reads a whole base, and records its signature or its defect.
    pub(super) async fn open(
        &self,
        known: &Knowledge,
        base: &BaseName,
        progress: &mut Progress,
    ) -> Result<Result<Arc<Snapshot>, Defect>, ArchiveError> {
        // Another base is dropped first, so that only one takes temporary space.
        let cached = known.opened.take().filter(|(name, _)| name == base);
        let opened = match cached {
            Some((_, snapshot)) => Ok(snapshot),
            None => {
                let read = classify(self.read_base(base, progress).await)?;
                let read = read.and_then(|it| it.ok_or_else(|| Defect::Gone(base.path())));
                let mut graph = known.graph.borrow_mut();
                let facts = graph.facts.get_mut(base).expect("the base is listed");
                facts.is_read = true;
                match &read {
                    Ok((_, signature)) => facts.signature = *signature,
                    Err(defect) => facts.defect = Some(defect.clone()),
                }
                read.map(|(snapshot, _)| snapshot)
            }
        };
        known.opened.replace(opened.as_ref().ok().map(|it| (*base, Arc::clone(it))));
        Ok(opened)
    }
}

impl Knowledge {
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
            // The chunk stays in its run. Otherwise a reader without the key would try each chunk in turn.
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
