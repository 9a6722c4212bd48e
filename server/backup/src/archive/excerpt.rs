//! Reads the history of some keys from a snapshot or an archive, for an undo.
//!
//! Unlike a restore, an excerpt keeps nothing about other keys. So its memory does not grow with the store. It follows
//! the planner's path to the end of its stretch, and so never enters another branch.

use std::cell::RefCell;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use quorate_logic::mvcc::stored::{self, KeyValue};
use quorate_storage::backup::ImageError;

use super::base::{Found, Snapshot};
use super::error::{ArchiveError, unusable};
use super::format::{BaseName, Chunk, ChunkName, Reason, TimelineId};
use super::model::{Located, Path, Scope, State, Step};
use super::point::Point;
use super::reader::{Reader, classify};
use super::store::READS_IN_FLIGHT;
use crate::restore::revision_of;

/// A put or a delete.
pub struct Event {
    pub key: Bytes,
    pub revision: i64,
    pub time_ms: Option<i64>,
    /// Whether the event only describes the state with which the history begins.
    pub is_base: bool,
    /// `None` for a delete.
    pub version: Option<KeyValue>,
}

/// The keys and revisions to read, and the receiver of their events.
pub struct Excerpt<'a> {
    pub is_selected: &'a dyn Fn(&[u8]) -> bool,
    pub last_revision: i64,
    /// Whether the reader needs the whole history, and not only the last state.
    pub needs_history: bool,
    pub take: &'a mut dyn FnMut(Event),
}

impl Snapshot {
    /// Returns the oldest revision whose state the snapshot has.
    pub fn oldest_revision(&self) -> i64 {
        self.compacted.max(1)
    }

    pub fn read_excerpt(&self, excerpt: &mut Excerpt<'_>) -> Result<(), ImageError> {
        let mut records = self.image.records("key");
        while let Some((key, bytes)) = records.next_record()? {
            let key = revision_of(&self.image, &key)?;
            let revision = key.revision().main;
            if revision > excerpt.last_revision {
                break;
            }
            let corrupt = || self.image.damaged(format!("row {key:?} cannot be read"));
            let row = stored::decode(&bytes).ok_or_else(corrupt)?;
            // A restore with `--bump-revision` stores a row without content, to raise the revision. It belongs to no key.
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
pub struct Stretch<'a> {
    pub end: Point<'a>,
    /// The last base that was read, because an undo reads several excerpts.
    opened: RefCell<Option<(BaseName, Arc<Snapshot>)>>,
}

impl<'a> Stretch<'a> {
    pub fn new(end: Point<'a>) -> Self {
        Self { end, opened: RefCell::default() }
    }

    /// Returns the stretches of the timeline `chosen`, or of all timelines. The newest comes first.
    pub async fn all(
        reader: &Reader<'a>,
        chosen: Option<TimelineId>,
    ) -> Result<Vec<Self>, ArchiveError> {
        let scope = chosen.map_or(Scope::Archive, Scope::Timeline);
        let ends = reader.ask(|graph| graph.stretch_ends(scope)).await?;
        let located = |state: State| Located { state, id: state.timeline(), notes: Vec::new() };
        Ok(ends.into_iter().map(|state| Self::new(Point::new(reader, located(state)))).collect())
    }

    /// Returns the time from which the stretch has all revisions.
    pub fn first_ms(&self) -> i64 {
        self.root().map_or(0, |root| root.time_ms)
    }

    pub fn first_revision(&self) -> i64 {
        self.root().map_or(self.end.revision, |root| root.identity.revision)
    }

    /// Whether the earlier timelines end in an abandoned history.
    pub fn has_diverged(&self) -> bool {
        self.end.reader.graph().timeline_of(self.end.state).name.reason == Reason::Diverged
    }

    fn root(&self) -> Option<BaseName> {
        let graph = self.end.reader.graph();
        let timeline = graph.timeline_of(self.end.state);
        let run = timeline.runs().into_iter().find(|run| run.contains(&self.end.revision));
        run.and_then(|run| timeline.root(&run)).map(|root| root.to_owned())
    }

    /// Passes the events in order. Returns the oldest revision whose state they give.
    pub async fn read_excerpt(&self, excerpt: &mut Excerpt<'_>) -> Result<i64, ArchiveError> {
        let target = excerpt.last_revision;
        let (name, base) = self.base(excerpt).await?;
        base.read_excerpt(excerpt)?;

        let mut reached = base.identity.revision;
        let mut signature = self.end.reader.graph().facts[&name].signature;
        let is_selected = excerpt.is_selected;
        while reached < target {
            let mut steps = self.path_from(name).await?.map(|path| path.steps).unwrap_or_default();
            steps.retain(|step| reached < step.last && step.after < target);
            if steps.is_empty() {
                let id = self.end.state.timeline();
                return Err(self.end.reader.ask(|graph| graph.lacking(id, reached + 1)).await?);
            }
            let read = async |step: Step| (step, self.chunk(step.name, is_selected).await);
            let mut chunks = stream::iter(steps).map(read).buffered(READS_IN_FLIGHT);
            while let Some((step, read)) = chunks.next().await {
                let step = Step { after: reached, last: step.last.min(target), ..step };
                let has_rows = matches!(read, Ok((_, true)));
                let Ok(chunk) = self.end.check_step(step, read.map(|it| it.0), signature)? else {
                    break;
                };
                if has_rows {
                    let corrupt =
                        || unusable(step.name.path(self.end.state.timeline()), "has a corrupt row");
                    pass_on(&chunk, step, excerpt).ok_or_else(corrupt)?;
                }
                reached = step.last;
                signature = chunk.signature(reached);
            }
        }
        Ok(base.oldest_revision())
    }

    async fn path_from(&self, name: BaseName) -> Result<Option<Path>, ArchiveError> {
        self.end.reader.ask(|graph| graph.plan(self.end.state, &|_, base| *base == name)).await
    }

    /// Reads a chunk. Decompresses its rows only if it has a selected key, and returns whether it has.
    async fn chunk(
        &self,
        name: ChunkName,
        is_selected: &dyn Fn(&[u8]) -> bool,
    ) -> Result<(Chunk, bool), ArchiveError> {
        let archive = self.end.reader.archive;
        let chunk = archive.chunk(self.end.state.timeline(), name, false).await?;
        let has_key =
            chunk.revisions().any(|(_, it)| it.changes.iter().any(|it| is_selected(&it.key)));
        match has_key {
            true => Ok((archive.chunk(self.end.state.timeline(), name, true).await?, true)),
            false => Ok((chunk, false)),
        }
    }

    /// Opens the oldest usable base for a history, and the nearest one for a state.
    async fn base(&self, excerpt: &Excerpt<'_>) -> Result<(BaseName, Arc<Snapshot>), ArchiveError> {
        let reader = &self.end.reader;
        let target = excerpt.last_revision;
        let mut names = reader.outline().listing.all_bases();
        // A base after the target may still have the target in its own history.
        names.sort_by_key(|name| match name.identity.revision {
            revision if excerpt.needs_history || revision > target => revision,
            revision => -revision,
        });
        for name in names {
            if self.path_from(name).await?.is_none() {
                continue;
            }
            match classify(self.open(name).await)? {
                Ok(base) if base.oldest_revision() <= target => return Ok((name, base)),
                Ok(_) => {}
                Err(defect) => reader.add_base_defect(name, defect),
            }
        }
        Err(reader.ask(|graph| graph.unreachable(self.end.state)).await?)
    }

    async fn open(&self, name: BaseName) -> Result<Arc<Snapshot>, ArchiveError> {
        let archive = self.end.reader.archive;
        // Another base is dropped first, so that only one takes temporary space.
        let base = match self.opened.take().filter(|(opened, _)| *opened == name) {
            Some((_, base)) => base,
            None => match archive.snapshot_of(&name).await? {
                Found::Snapshot(path) => archive.fetch_snapshot(&path, &mut |_, _| {}).await?,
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

/// Passes the selected events of a step. Returns `None` if a row is corrupt.
fn pass_on(chunk: &Chunk, step: Step, excerpt: &mut Excerpt<'_>) -> Option<()> {
    let revisions = step.after + 1..=step.last;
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
