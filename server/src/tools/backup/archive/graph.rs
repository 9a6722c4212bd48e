//! The archive as a graph of states. Pure.
//!
//! A position in a timeline is no state, because a timeline can fork. A cluster may be rolled back, and an archiver
//! may continue before the last upload of another archiver arrives:
//!
//! ```text
//! segment a    [1] (1..2] (2..5]      the late upload
//! segment b               (2..3']     the cluster after its rollback
//! ```
//!
//! A *segment* is the chunks of one writer in one timeline. That is one connection, so a segment cannot fork, and has
//! one clock. A *run* is a part of a segment without a missing or unreadable chunk.
//!
//! The graph begins with names and links. A question that needs more fails with a [`Need`]. `Archive::ask` then reads
//! that object, adds the fact, and asks again. So reads stay lazy, and an abandoned history needs no key.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::catalog::Names;
use super::chunk::Chunk;
use super::lineage::Descent;
use super::order::{Cover, End};
use super::{
    ArchiveError, BaseName, ChunkName, Note, OrderName, Signature, TimelineId, TimelineName,
};

/// The result of a question, or the next object to read.
pub(super) type Answer<T> = Result<T, Need>;

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Need {
    /// The state at a revision of this chunk.
    Revision(TimelineId, ChunkName, i64),
    /// The revision of this chunk at a time.
    Time(TimelineId, ChunkName, i64),
    /// Whether these chunks are intact.
    Chunks(Vec<(TimelineId, ChunkName)>),
    /// Whether this base is intact, and its signature.
    Base(BaseName),
    /// The keys at an earlier revision in this base.
    History(BaseName, i64),
    Order(OrderName),
}

/// The reason why an object serves no restore.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum Defect {
    #[error("{0} is missing")]
    Gone(String),
    /// A snapshot does not end as its link says. Only a download tells a corrupt snapshot from a new one.
    #[error("{0} is corrupt or was replaced")]
    Changed(String),
    #[error("{0}")]
    Corrupt(String),
    /// The object may be intact, but is offline, is denied, or needs another key.
    #[error("{0}")]
    Unreadable(Arc<ArchiveError>),
}

impl Defect {
    pub(super) fn is_unreadable(&self) -> bool {
        matches!(self, Self::Unreadable(_))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Segment {
    pub(crate) timeline: TimelineName,
    pub(crate) writer: u32,
}

/// Names one state of one cluster.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum State {
    /// A revision as one connection saw it.
    Followed(Segment, i64),
    Base(BaseName),
}

impl State {
    pub(super) fn revision(self) -> i64 {
        match self {
            Self::Followed(_, revision) => revision,
            Self::Base(base) => base.identity.revision,
        }
    }

    pub(super) fn timeline(self) -> TimelineId {
        match self {
            Self::Followed(segment, _) => segment.timeline.id,
            Self::Base(base) => base.timeline,
        }
    }

    pub(super) fn cluster(self) -> u64 {
        match self {
            Self::Followed(segment, _) => segment.timeline.cluster,
            Self::Base(base) => base.cluster,
        }
    }

    /// Returns the version of the users.
    pub(super) fn users(self) -> u64 {
        match self {
            Self::Followed(segment, _) => segment.timeline.users,
            Self::Base(base) => base.identity.users,
        }
    }

    /// Whether a value of `--timeline` names this state's timeline or branch.
    pub(super) fn is_in(self, chosen: TimelineId) -> bool {
        self.timeline() == chosen || self.branch() == chosen
    }

    /// Returns the value of `--timeline` that names this state's branch in a forked timeline.
    pub(super) fn branch(self) -> TimelineId {
        self.timeline().branch(match self {
            Self::Followed(segment, _) => segment.writer,
            Self::Base(base) => base.time_ms as u32,
        })
    }
}

#[derive(Clone, Debug)]
pub(super) struct Run {
    pub(super) segment: Segment,
    pub(super) after: i64,
    pub(super) last: i64,
    /// Ascending.
    pub(super) chunks: Vec<ChunkName>,
}

impl Run {
    pub(super) fn timeline(&self) -> TimelineId {
        self.segment.timeline.id
    }

    pub(super) fn has(&self, revision: i64) -> bool {
        (self.after..=self.last).contains(&revision)
    }

    pub(super) fn state(&self, revision: i64) -> State {
        State::Followed(self.segment, revision)
    }

    pub(super) fn last_chunk(&self) -> ChunkName {
        *self.chunks.iter().max_by_key(|chunk| chunk.reach()).expect("a run has a chunk")
    }
}

/// A revision as one connection saw it.
#[derive(Clone, Debug, Default)]
pub(super) struct Sighting {
    pub(super) signature: Signature,
    pub(super) time_ms: Option<i64>,
    /// The error of a chunk that needs another key. The signature is then unknown.
    pub(super) locked: Option<Arc<ArchiveError>>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct BaseFacts {
    /// An archiver's base has only a fingerprint until it is read.
    pub(super) signature: Signature,
    pub(super) is_read: bool,
    pub(super) defect: Option<Defect>,
    /// The snapshot of a readable link.
    pub(super) location: Option<String>,
}

/// The contents of chunks, snapshots and notes. Objects never change, so these facts outlast a listing.
#[derive(Clone, Debug, Default)]
pub(super) struct Learned {
    pub(super) sightings: BTreeMap<(TimelineId, u32, i64), Sighting>,
    /// The chunks that were read. An entry is the error of a chunk that needs another key.
    pub(super) chunks: BTreeMap<(TimelineId, ChunkName), Option<Arc<ArchiveError>>>,
    pub(super) revisions_by_time: BTreeMap<(TimelineId, ChunkName, i64), i64>,
    /// The digests of keys. A compacted revision has none.
    pub(super) histories: BTreeMap<(BaseName, i64), Option<u64>>,
    /// The results of `Archive::descent`, by its arguments.
    pub(super) descents: BTreeMap<(BaseName, i64, u64), Descent>,
    /// An unreadable note covers nothing.
    pub(super) covers: BTreeMap<OrderName, Cover>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Graph {
    pub(super) timelines: BTreeMap<TimelineId, TimelineName>,
    /// Ascending by timeline, and then by the first revision.
    pub(super) runs: Vec<Run>,
    /// The bases with a quorum, ascending by revision.
    pub(super) bases: Vec<BaseName>,
    /// Has each listed base, with or without a quorum.
    pub(super) facts: BTreeMap<BaseName, BaseFacts>,
    pub(super) defects: BTreeMap<(TimelineId, ChunkName), Defect>,
    /// The listed ends, readable or not.
    pub(super) ends: Vec<End>,
    pub(super) orders: BTreeSet<OrderName>,
    pub(super) learned: Learned,
}

impl Graph {
    pub(super) fn new(names: &Names, mut facts: BTreeMap<BaseName, BaseFacts>) -> Self {
        // A snapshot that fits another link was replaced on purpose.
        let matched = facts.values().filter(|facts| facts.defect.is_none());
        let matched: BTreeSet<String> = matched.filter_map(|it| it.location.clone()).collect();
        for facts in facts.values_mut() {
            if let Some(Defect::Changed(location)) = &facts.defect
                && matched.contains(location)
            {
                facts.defect = Some(Defect::Gone(location.clone()));
            }
        }

        let listing = &names.listing;
        let mut bases = listing.bases.clone();
        bases.sort_by_key(|base| base.identity.revision);
        let mut graph = Self {
            timelines: listing.timelines.iter().map(|name| (name.id, *name)).collect(),
            bases,
            facts,
            ends: names.ends(),
            orders: listing.notes.iter().filter_map(Note::order).collect(),
            ..Self::default()
        };
        for timeline in &listing.timelines {
            graph.add_runs(*timeline, names.chunks[&timeline.id].clone());
        }
        graph
    }

    /// `chunks` ascend.
    fn add_runs(&mut self, timeline: TimelineName, mut chunks: Vec<ChunkName>) {
        chunks.sort_by_key(|chunk| chunk.writer);
        let mut runs: Vec<Run> = Vec::new();
        for chunk in chunks {
            let segment = Segment { timeline, writer: chunk.writer };
            match runs.last_mut().filter(|run| run.segment == segment && run.has(chunk.after)) {
                Some(run) => {
                    run.last = run.last.max(chunk.last);
                    run.chunks.push(chunk);
                }
                None => runs.push(Run {
                    segment,
                    after: chunk.after,
                    last: chunk.last,
                    chunks: vec![chunk],
                }),
            }
        }
        self.runs.extend(runs);
        self.runs.sort_by_key(|run| (run.timeline(), run.after));
    }

    /// Takes a chunk out of its run.
    pub(super) fn add_defect(&mut self, id: TimelineId, name: ChunkName, defect: Defect) {
        let has_chunk = |run: &Run| run.timeline() == id && run.chunks.binary_search(&name).is_ok();
        if let Some(position) = self.runs.iter().position(has_chunk) {
            let mut run = self.runs.remove(position);
            run.chunks.retain(|chunk| *chunk != name);
            self.add_runs(run.segment.timeline, run.chunks);
            self.defects.insert((id, name), defect);
        }
    }

    pub(super) fn add_sighting(&mut self, id: TimelineId, chunk: &Chunk, revision: i64) {
        let known = self.learned.sightings.entry((id, chunk.name.writer, revision)).or_default();
        // A chunk of release 0.2 knows less about the revision before it than the previous chunk does.
        if known.signature == Signature::default() {
            known.signature = chunk.signature(revision);
        }
        known.time_ms = known.time_ms.or(chunk.time_ms(revision));
        known.locked = None;
    }

    /// Takes over the reads of an earlier listing, for the objects that still exist.
    pub(super) fn inherit(&mut self, earlier: Self) {
        self.learned = earlier.learned;
        for (base, read) in earlier.facts.into_iter().filter(|(_, facts)| facts.is_read) {
            if let Some(facts) = self.facts.get_mut(&base)
                && matches!(facts.defect, None | Some(Defect::Changed(_)))
            {
                *facts = read;
            }
        }
        for ((id, name), defect) in earlier.defects {
            self.add_defect(id, name, defect);
        }
    }

    pub(super) fn runs_of(&self, id: TimelineId) -> &[Run] {
        let start = self.runs.partition_point(|run| run.timeline() < id);
        &self.runs[start..self.runs.partition_point(|run| run.timeline() <= id)]
    }

    pub(super) fn run_with(&self, segment: Segment, revision: i64) -> Option<&Run> {
        self.runs_of(segment.timeline.id)
            .iter()
            .find(|run| run.segment == segment && run.has(revision))
    }

    /// Returns the bases with a quorum from one revision to another.
    pub(super) fn bases_in(&self, from: i64, to: i64) -> &[BaseName] {
        let later = &self.bases[self.bases.partition_point(|it| it.identity.revision < from)..];
        &later[..later.partition_point(|it| it.identity.revision <= to)]
    }

    /// `run` has the revision.
    pub(super) fn sighting(&self, run: &Run, revision: i64) -> Answer<&Sighting> {
        self.learned.sightings.get(&(run.timeline(), run.segment.writer, revision)).ok_or_else(
            || {
                let chunk = run.chunks.iter().find(|chunk| revision <= chunk.last);
                Need::Revision(run.timeline(), *chunk.expect("the run has the revision"), revision)
            },
        )
    }

    /// Returns the defect of a base, as far as it is known.
    pub(super) fn defect(&self, base: &BaseName) -> Option<&Defect> {
        self.facts[base].defect.as_ref()
    }

    pub(super) fn is_gone(&self, base: &BaseName) -> bool {
        matches!(self.defect(base), Some(Defect::Gone(_)))
    }

    /// Returns the defect of a base after a reading.
    pub(super) fn health(&self, base: &BaseName) -> Answer<Option<&Defect>> {
        match self.defect(base) {
            None | Some(Defect::Changed(_)) if !self.facts[base].is_read => Err(Need::Base(*base)),
            defect => Ok(defect),
        }
    }

    /// Returns the signature of a state. It is unknown if no readable object gives it.
    pub(super) fn signature(&self, state: State) -> Answer<Signature> {
        Ok(match state {
            State::Followed(segment, revision) => match self.run_with(segment, revision) {
                Some(run) => self.sighting(run, revision)?.signature,
                None => Signature::default(),
            },
            // The fingerprint in a name is no proof, because a restored cluster may repeat one revision.
            State::Base(base)
                if self.facts[&base].location.is_none() && self.health(&base)?.is_some() =>
            {
                Signature::default()
            }
            State::Base(base) => self.facts[&base].signature,
        })
    }

    /// Returns the error of a missing key, if that hides the signature of a state.
    pub(super) fn lock(&self, state: State) -> Answer<Option<Arc<ArchiveError>>> {
        let State::Followed(segment, revision) = state else { return Ok(None) };
        let Some(run) = self.run_with(segment, revision) else { return Ok(None) };
        Ok(self.sighting(run, revision)?.locked.clone())
    }
}
