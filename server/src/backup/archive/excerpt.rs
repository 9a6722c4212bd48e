//! Reads the history of some keys from a snapshot or an archive, for an undo.
//!
//! Unlike a restore, an excerpt keeps nothing about other keys. So its memory does not grow with the store. It joins a
//! base and its chunks by their signatures, and stops at any hole.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};

use super::base::Found;
use super::chunk::Chunk;
use super::replay::chain;
use super::{
    Archive, ArchiveError, BaseName, Catalog, ChunkName, Point, READS_IN_FLIGHT, Signature,
    Snapshot, Target, TimelineId, unusable, usable,
};
use crate::backup::restore::revision_of;
use crate::mvcc::stored::{self, KeyValue};
use crate::storage::backup::ImageError;

/// A put or a delete.
pub(crate) struct Event {
    pub(crate) key: Bytes,
    pub(crate) revision: i64,
    pub(crate) time_ms: Option<i64>,
    /// Whether the event only describes the state with which the history begins.
    pub(crate) is_base: bool,
    /// `None` for a delete.
    pub(crate) version: Option<KeyValue>,
}

/// The keys and revisions to read, and the receiver of their events.
pub(crate) struct Excerpt<'a> {
    pub(crate) is_selected: &'a dyn Fn(&[u8]) -> bool,
    pub(crate) last_revision: i64,
    /// Whether the reader needs the whole history, and not only the last state.
    pub(crate) needs_history: bool,
    pub(crate) take: &'a mut dyn FnMut(Event),
}

impl Snapshot {
    /// Returns the oldest revision whose state the snapshot has.
    pub(crate) fn oldest_revision(&self) -> i64 {
        self.compacted.max(1)
    }

    pub(crate) fn read_excerpt(&self, excerpt: &mut Excerpt<'_>) -> Result<(), ImageError> {
        let mut records = self.image.records("key");
        while let Some((key, bytes)) = records.next_record()? {
            let key = revision_of(&self.image, &key)?;
            let revision = key.revision().main;
            if revision > excerpt.last_revision {
                break;
            }
            let corrupt = || self.image.damaged(format!("row {key:?} cannot be read"));
            let row = stored::decode(&bytes).ok_or_else(corrupt)?;
            // An empty row marks only a bumped revision.
            if !bytes.is_empty() && (excerpt.is_selected)(&row.key) {
                (excerpt.take)(Event {
                    key: row.key.clone(),
                    revision,
                    time_ms: None,
                    is_base: revision <= self.compacted,
                    version: (!key.is_tombstone()).then_some(row),
                });
            }
        }
        Ok(())
    }
}

/// The revisions without a hole that lead to a point.
pub(crate) struct Stretch<'a> {
    archive: &'a Archive,
    pub(crate) end: Point<'a>,
    /// The last base that was read, because an undo reads several excerpts.
    opened: RefCell<Option<(BaseName, Arc<Snapshot>)>>,
}

impl Archive {
    /// Returns the stretches of the timeline `chosen`, or of all timelines. The newest comes first.
    pub(crate) async fn stretches<'a>(
        &'a self,
        catalog: &'a Catalog,
        chosen: Option<TimelineId>,
    ) -> Result<Vec<Stretch<'a>>, ArchiveError> {
        // This refuses an archive whose newest state is lost or in doubt.
        let newest = self.locate(catalog, Target::Newest, chosen).await?;
        let mut timelines = vec![newest.timeline];
        if chosen.is_none() {
            let all = self.order(catalog).await?.timelines;
            timelines.extend(all.into_iter().filter(|it| it.name.id != newest.timeline()));
        }
        let mut stretches = Vec::new();
        for timeline in timelines {
            for run in timeline.runs().iter().rev().filter(|run| timeline.root(run).is_some()) {
                let signature = Signature::default();
                let end =
                    Point { catalog, timeline, revision: *run.end(), signature, notes: Vec::new() };
                stretches.push(Stretch::new(self, end));
            }
        }
        Ok(stretches)
    }
}

impl<'a> Stretch<'a> {
    pub(crate) fn new(archive: &'a Archive, end: Point<'a>) -> Self {
        Self { archive, end, opened: RefCell::default() }
    }

    /// Returns the time from which the stretch has all revisions.
    pub(crate) fn first_ms(&self) -> i64 {
        let timeline = self.end.timeline;
        let run = timeline.runs().into_iter().find(|run| run.contains(&self.end.revision));
        run.and_then(|run| timeline.root(&run)).map_or(0, |root| root.time_ms)
    }

    /// Passes the events in order. Returns the oldest revision whose state they give.
    pub(crate) async fn read_excerpt(
        &self,
        excerpt: &mut Excerpt<'_>,
    ) -> Result<i64, ArchiveError> {
        let Point { catalog, timeline, .. } = self.end;
        let target = excerpt.last_revision;
        let (name, base) = self.base(excerpt).await?;
        base.read_excerpt(excerpt)?;

        let mut reached = base.identity.revision;
        let mut signature = self.archive.claimed_signature(&name).await?;
        let mut skipped = BTreeSet::new();
        let mut defect = "a chunk is missing".to_owned();
        let is_selected = excerpt.is_selected;
        while reached < target {
            let names = chain(&timeline.chunks, &skipped, reached, target);
            if names.is_empty() {
                return Err(self.archive.broken(catalog, timeline, reached, &defect).await);
            }
            let read = async |name| (name, self.chunk(name, is_selected).await);
            let mut chunks = stream::iter(names).map(read).buffered(READS_IN_FLIGHT);
            while let Some((name, chunk)) = chunks.next().await {
                match usable(chunk)? {
                    Ok((chunk, has_rows))
                        if chunk.signature(reached).matches(signature) != Some(false) =>
                    {
                        if has_rows {
                            pass_on(&chunk, reached, excerpt).ok_or_else(|| {
                                unusable(name.path(timeline.name.id), "has a corrupt row")
                            })?;
                        }
                        reached = name.last.min(target);
                        signature = chunk.signature(reached);
                    }
                    other => {
                        defect = other.err().unwrap_or_else(|| two_histories(reached));
                        skipped.insert(name);
                        break;
                    }
                }
            }
        }
        if reached == self.end.revision && signature.matches(self.end.signature) == Some(false) {
            return Err(ArchiveError::Refused(two_histories(reached) + "; choose an earlier time"));
        }
        Ok(base.oldest_revision())
    }

    /// Reads a chunk. Decompresses its rows only if it has a selected key, and returns whether it has.
    async fn chunk(
        &self,
        name: ChunkName,
        is_selected: &dyn Fn(&[u8]) -> bool,
    ) -> Result<(Chunk, bool), ArchiveError> {
        let chunk = self.archive.chunk(self.end.timeline(), name, false).await?;
        let has_key =
            chunk.revisions().any(|(_, it)| it.changes.iter().any(|it| is_selected(&it.key)));
        match has_key {
            true => Ok((self.archive.chunk(self.end.timeline(), name, true).await?, true)),
            false => Ok((chunk, false)),
        }
    }

    /// Opens the oldest usable base for a history, and the nearest one for a state.
    async fn base(&self, excerpt: &Excerpt<'_>) -> Result<(BaseName, Arc<Snapshot>), ArchiveError> {
        let Point { catalog, timeline, revision: end, .. } = self.end;
        let target = excerpt.last_revision;
        let run = timeline.runs().into_iter().find(|run| run.contains(&end));
        let revisions = *run.expect("a point lies in a run").start()..=end;
        let mut names = match timeline.may_be_stale() {
            true => timeline.bases.clone(),
            false => catalog.listing.bases.clone(),
        };
        names.retain(|name| revisions.contains(&name.identity.revision));
        // A base after the target may still have the target in its own history.
        names.sort_by_key(|name| match name.identity.revision {
            revision if excerpt.needs_history || revision > target => revision,
            revision => -revision,
        });
        let mut missing_key = None;
        for name in names {
            if !self.archive.belongs(&name, timeline).await? {
                continue;
            }
            match self.open(name).await {
                Err(error @ ArchiveError::Key { .. }) => missing_key = Some(error),
                opened => match usable(opened)? {
                    Ok(base) if base.oldest_revision() <= target => return Ok((name, base)),
                    _ => {}
                },
            }
        }
        match missing_key {
            Some(error) => Err(error),
            None => Err(self.archive.baseless(&self.end).await),
        }
    }

    async fn open(&self, name: BaseName) -> Result<Arc<Snapshot>, ArchiveError> {
        // Another base is dropped first, so that only one takes temporary space.
        let base = match self.opened.take().filter(|(opened, _)| *opened == name) {
            Some((_, base)) => base,
            None => match self.archive.snapshot_of(&name).await? {
                Found::Snapshot(path) => self.archive.fetch_snapshot(&path, &mut |_, _| {}).await?,
                _ => return Err(unusable(name.path(), "has lost its snapshot")),
            },
        };
        if base.identity != name.identity {
            return Err(unusable(name.path(), "is not the snapshot that the archive recorded"));
        }
        self.opened.replace(Some((name, Arc::clone(&base))));
        Ok(base)
    }
}

/// Passes the selected events after the revision `reached`. Returns `None` if a row is corrupt.
fn pass_on(chunk: &Chunk, reached: i64, excerpt: &mut Excerpt<'_>) -> Option<()> {
    let revisions = reached + 1..=excerpt.last_revision;
    for row in chunk.rows(|revision| revisions.contains(&revision.main)) {
        let version = stored::decode(&row.stored)?;
        let revision = row.key.revision().main;
        if (excerpt.is_selected)(&version.key) {
            (excerpt.take)(Event {
                key: version.key.clone(),
                revision,
                time_ms: chunk.time_ms(revision),
                is_base: false,
                version: (!row.key.is_tombstone()).then_some(version),
            });
        }
    }
    Some(())
}

fn two_histories(revision: i64) -> String {
    format!("the archive has two histories at revision {revision}")
}
