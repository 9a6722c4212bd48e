//! The archive as a graph of states. Pure.
//!
//! A timeline and a revision do not identify a state, because a timeline can fork. For example, an archiver's upload of
//! revisions 3 to 5 is delayed, and the cluster is rolled back to revision 2. Another archiver finds that the cluster
//! continues the archive, and stores a different revision 3. Then the delayed upload arrives:
//!
//! ```text
//! segment a    [1] (1..2] (2..5]      the late upload
//! segment b               (2..3']     the cluster after its rollback
//! ```
//!
//! A *segment* is the chunks of one writer in one timeline. That is one connection, so a segment cannot fork, and has
//! one clock. A *run* is a part of a segment without a missing or unreadable chunk.
//!
//! The graph begins with names and links. A question that needs more fails with a [`Need`]. `Reader::ask` then reads
//! that object, adds the fact, and asks again. So a command reads only the objects that its answer depends on, and does
//! not need the encryption key of an abandoned history.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::outline::Outline;
use crate::archive::base::OldestKey;
use crate::archive::error::ArchiveError;
use crate::archive::format::{
    BaseName, Chunk, ChunkName, Cover, End, Names, Note, OrderName, Signature, TimelineId,
    TimelineName,
};

pub(crate) type Answer<T> = Result<T, Halt>;

/// The reason why a question has no answer.
#[derive(Debug)]
pub(crate) enum Halt {
    /// The next object to read.
    Read(Need),
    Refusal(ArchiveError),
}

impl From<Need> for Halt {
    fn from(need: Need) -> Self {
        Self::Read(need)
    }
}

impl From<ArchiveError> for Halt {
    fn from(error: ArchiveError) -> Self {
        Self::Refusal(error)
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Need {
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
    /// The key in this base that was created first.
    OldestKey(BaseName),
    /// Whether this base or chunk has that key.
    Key(End, OldestKey),
    Order(OrderName),
}

/// The reason why an object serves no restore.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum Defect {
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
    pub(crate) fn is_unreadable(&self) -> bool {
        matches!(self, Self::Unreadable(_))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Segment {
    pub timeline: TimelineName,
    pub(crate) writer: u32,
}

/// Names one state of one cluster.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum State {
    /// A revision as one connection saw it.
    Followed(Segment, i64),
    Base(BaseName),
}

impl State {
    pub(crate) fn revision(self) -> i64 {
        match self {
            Self::Followed(_, revision) => revision,
            Self::Base(base) => base.identity.revision,
        }
    }

    pub(crate) fn timeline(self) -> TimelineId {
        match self {
            Self::Followed(segment, _) => segment.timeline.id,
            Self::Base(base) => base.timeline,
        }
    }

    pub(crate) fn cluster(self) -> u64 {
        match self {
            Self::Followed(segment, _) => segment.timeline.cluster,
            Self::Base(base) => base.cluster,
        }
    }

    /// Returns the version of the users.
    pub(crate) fn users(self) -> u64 {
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
    pub(crate) fn branch(self) -> TimelineId {
        self.timeline().branch(match self {
            Self::Followed(segment, _) => segment.writer,
            Self::Base(base) => base.time_ms as u32,
        })
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Run {
    pub(crate) segment: Segment,
    pub(crate) after: i64,
    pub(crate) last: i64,
    /// Ascending.
    pub(crate) chunks: Vec<ChunkName>,
}

impl Run {
    pub(crate) fn timeline(&self) -> TimelineId {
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
pub(crate) struct Sighting {
    pub(crate) signature: Signature,
    pub(crate) time_ms: Option<i64>,
    /// The error of a chunk that needs another key. The signature is then unknown.
    pub(crate) locked: Option<Arc<ArchiveError>>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct BaseFacts {
    /// An archiver's base has only a fingerprint until it is read.
    pub(crate) signature: Signature,
    pub(crate) is_read: bool,
    pub(crate) defect: Option<Defect>,
    /// The snapshot of a readable link.
    pub(crate) location: Option<String>,
    /// Whether release 0.2 wrote the link. It gave a snapshot no rank.
    pub(crate) is_unranked: bool,
}

/// The keys that the history in a base has for a revision.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PastKeys {
    pub(crate) digest: u64,
    /// Whether the base has compacted the revision. The digest is then that of its oldest revision.
    pub(crate) is_compacted: bool,
}

/// The contents of chunks, snapshots and notes. Objects never change, so these facts outlast a listing.
#[derive(Clone, Debug, Default)]
pub(crate) struct Learned {
    pub(crate) sightings: BTreeMap<(TimelineId, u32, i64), Sighting>,
    /// The chunks that were read. An entry is the error of a chunk that needs another key.
    pub(crate) chunks: BTreeMap<(TimelineId, ChunkName), Option<Arc<ArchiveError>>>,
    pub(crate) revisions_by_time: BTreeMap<(TimelineId, ChunkName, i64), i64>,
    pub(crate) histories: BTreeMap<(BaseName, i64), PastKeys>,
    /// A base without any key has `None`.
    pub(crate) oldest_keys: BTreeMap<BaseName, Option<OldestKey>>,
    /// An unreadable object has `None`.
    pub(crate) found_keys: BTreeMap<(End, OldestKey), Option<bool>>,
    /// An unreadable note covers nothing.
    pub(crate) covers: BTreeMap<OrderName, Cover>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Graph {
    /// Has ranges once a reader has stored the result of [`Graph::outline_with_offers`].
    pub(crate) outline: Outline,
    /// Ascending by timeline, and then by the first revision.
    pub(crate) runs: Vec<Run>,
    /// The bases with a quorum, ascending by revision.
    pub(crate) bases: Vec<BaseName>,
    /// Has each listed base, with or without a quorum.
    pub(crate) facts: BTreeMap<BaseName, BaseFacts>,
    pub(crate) defects: BTreeMap<(TimelineId, ChunkName), Defect>,
    /// The listed ends, readable or not.
    pub(crate) ends: Vec<End>,
    pub(crate) orders: BTreeSet<OrderName>,
    pub(crate) learned: Learned,
}

impl Graph {
    /// Leaves out the objects that `notes` call corrupt.
    pub(crate) fn new(
        mut names: Names,
        mut facts: BTreeMap<BaseName, BaseFacts>,
        notes: &[Note],
    ) -> Self {
        // A user may save a new snapshot under the name of an old one, and the old link then describes another file. If
        // a second link matches the file at that location, the old snapshot is simply gone, and is no defect.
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
            bases,
            facts,
            ends: names.ends(),
            orders: listing.notes.iter().filter_map(Note::order).collect(),
            ..Self::default()
        };
        for timeline in &listing.timelines {
            graph.add_runs(*timeline, names.chunks[&timeline.id].clone());
        }
        let corrupt = notes.iter().filter_map(|note| graph.exclude(note, &mut names)).collect();
        graph.outline = Outline { corrupt, ..Outline::of_names(names) };
        graph
    }

    /// Records the defect that a note names. Returns the path of its object, if that is listed.
    fn exclude(&mut self, note: &Note, names: &mut Names) -> Option<String> {
        let defect = |path: String| Defect::Corrupt(format!("{path} is corrupt"));
        match note {
            Note::Base(base) => {
                self.facts.get_mut(base)?.defect.get_or_insert(defect(base.path()));
                Some(base.path())
            }
            Note::Chunk(id, name) => {
                let chunks = names.chunks.get_mut(id)?;
                chunks.remove(chunks.binary_search(name).ok()?);
                self.add_defect(*id, *name, defect(name.path(*id)));
                Some(name.path(*id))
            }
            _ => None,
        }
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
    pub(crate) fn add_defect(&mut self, id: TimelineId, name: ChunkName, defect: Defect) {
        let has_chunk = |run: &Run| run.timeline() == id && run.chunks.binary_search(&name).is_ok();
        if let Some(position) = self.runs.iter().position(has_chunk) {
            let mut run = self.runs.remove(position);
            run.chunks.retain(|chunk| *chunk != name);
            self.add_runs(run.segment.timeline, run.chunks);
            self.defects.insert((id, name), defect);
        }
    }

    pub(crate) fn add_sighting(&mut self, id: TimelineId, chunk: &Chunk, revision: i64) {
        let known = self.learned.sightings.entry((id, chunk.name.writer, revision)).or_default();
        // Two neighbouring chunks both describe the revision between them. In release 0.2 the later chunk may lack its
        // fingerprint and its time, so never overwrite what is already known.
        if known.signature == Signature::default() {
            known.signature = chunk.signature(revision);
        }
        known.time_ms = known.time_ms.or(chunk.time_ms(revision));
        known.locked = None;
    }

    /// Takes over the reads of an earlier listing, for the objects that still exist.
    pub(crate) fn inherit(&mut self, earlier: Self) {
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

    /// Returns the name of a timeline, unless it lacks its object in `timelines/`.
    pub(crate) fn name_of(&self, id: TimelineId) -> Option<TimelineName> {
        let names = &self.outline.listing.timelines;
        names.binary_search_by_key(&id, |name| name.id).ok().map(|position| names[position])
    }

    /// Returns the state of an end, unless its timeline lacks its object in `timelines/`.
    pub(crate) fn state_of(&self, end: &End) -> Option<State> {
        let timeline = self.name_of(end.timeline());
        match *end {
            End::Base(base) => (base.is_saved || timeline.is_some()).then_some(State::Base(base)),
            End::Chunk(_, ChunkName { writer, last, .. }) => {
                Some(State::Followed(Segment { timeline: timeline?, writer }, last))
            }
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
    pub(crate) fn bases_in(&self, from: i64, to: i64) -> &[BaseName] {
        let later = &self.bases[self.bases.partition_point(|it| it.identity.revision < from)..];
        &later[..later.partition_point(|it| it.identity.revision <= to)]
    }

    /// `run` has the revision.
    pub(super) fn sighting(&self, run: &Run, revision: i64) -> Answer<&Sighting> {
        self.learned.sightings.get(&(run.timeline(), run.segment.writer, revision)).ok_or_else(
            || {
                let chunk = run.chunks.iter().find(|chunk| revision <= chunk.last);
                Need::Revision(run.timeline(), *chunk.expect("the run has the revision"), revision)
                    .into()
            },
        )
    }

    /// Returns the defect of a base, as far as it is known.
    pub(crate) fn defect(&self, base: &BaseName) -> Option<&Defect> {
        self.facts[base].defect.as_ref()
    }

    pub(crate) fn is_gone(&self, base: &BaseName) -> bool {
        matches!(self.defect(base), Some(Defect::Gone(_)))
    }

    /// Returns the defect of a base, and first asks for the whole base to be read if that could change the answer.
    pub(super) fn health(&self, base: &BaseName) -> Answer<Option<&Defect>> {
        match self.defect(base) {
            None | Some(Defect::Changed(_)) if !self.facts[base].is_read => {
                Err(Need::Base(*base).into())
            }
            defect => Ok(defect),
        }
    }

    /// Returns the keys of a base at an earlier revision. The base has no known defect.
    pub(super) fn past_keys(&self, base: BaseName, revision: i64) -> Answer<PastKeys> {
        Ok(*self.learned.histories.get(&(base, revision)).ok_or(Need::History(base, revision))?)
    }

    /// Returns the signature of a state. It is unknown if no readable object gives it.
    pub(super) fn signature(&self, state: State) -> Answer<Signature> {
        Ok(match state {
            State::Followed(segment, revision) => match self.run_with(segment, revision) {
                Some(run) => self.sighting(run, revision)?.signature,
                None => Signature::default(),
            },
            // Without a readable link, only the base itself gives the digests, so ask for it to be read. If that fails,
            // do not fall back to the fingerprint in its name. A restored cluster may repeat one revision byte for
            // byte, so the fingerprint could match a state with other keys.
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
