//! Finds the path from a base to a state. Restores, undos, `status`, `verify` and retention all ask here. Pure.
//!
//! The search goes backwards, because a state has one past, but may have two futures. It passes from one run to
//! another, and from a run to a base, only where both have the same signature.
//!
//! A path uses the chunks of only one timeline, and begins with a base of that timeline or a saved snapshot. Older
//! releases search no further than that. If retention relied on a path across timelines, it could delete the only path
//! that such a release can find after a downgrade.

use std::collections::BTreeSet;

use super::graph::{Answer, Graph, Need, Run, Segment, State};
use crate::archive::format::{BaseName, ChunkName, Signature, TimelineId, UNKNOWN};

/// Says whether a path in a timeline may begin with a base.
pub(crate) type Allowed<'a> = &'a dyn Fn(TimelineId, &BaseName) -> bool;
pub(crate) const ANY_BASE: Allowed<'static> = &|_, _| true;

/// The part of a chunk that a path uses. The chunk may go on into another branch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Step {
    pub(crate) name: ChunkName,
    /// The revision before the part, and the last revision of the part.
    pub(crate) after: i64,
    pub(crate) last: i64,
}

#[derive(Clone, Debug)]
pub(crate) struct Path {
    pub(crate) base: BaseName,
    pub(crate) steps: Vec<Step>,
}

/// A run up to a revision, in the past of some state.
#[derive(Clone, Copy)]
struct Leg<'a> {
    run: &'a Run,
    last: i64,
    /// The position of the leg that continues this one.
    next: Option<usize>,
}

/// The restorable part of a run.
#[derive(Clone, Copy)]
pub(super) struct Reachable<'a> {
    pub(super) run: &'a Run,
    pub(super) from: i64,
    /// The base at `from`, unless another run leads there.
    pub(super) root: Option<BaseName>,
}

/// A search through the past of a state, which visits each run once.
struct Past<'a> {
    graph: &'a Graph,
    legs: Vec<Leg<'a>>,
    visited: BTreeSet<(u32, i64)>,
    /// Legs that may belong to the past, each with the run that it must join.
    candidates: Vec<(Leg<'a>, &'a Run)>,
}

impl<'a> Past<'a> {
    fn of(graph: &'a Graph, segment: Segment, revision: i64) -> Self {
        let mut candidates = Vec::new();
        if let Some(own) = graph.run_with(segment, revision) {
            let runs = graph.runs_of(own.timeline()).iter().filter(|run| run.has(revision));
            candidates.extend(
                runs.chain([own]).map(|run| (Leg { run, last: revision, next: None }, own)),
            );
        }
        Self { graph, legs: Vec::new(), visited: BTreeSet::new(), candidates }
    }

    fn next_leg(&mut self) -> Answer<Option<Leg<'a>>> {
        while let Some((leg, later)) = self.candidates.pop() {
            let Run { segment, after, .. } = *leg.run;
            if self.visited.contains(&(segment.writer, after))
                || !self.graph.joins(leg.run, later, leg.last)?
            {
                continue;
            }
            self.visited.insert((segment.writer, after));
            let next = Some(self.legs.len());
            let earlier = self.graph.runs_of(segment.timeline.id).iter().rev();
            let earlier = earlier.filter(|run| run.after < after && run.has(after));
            self.candidates.extend(earlier.map(|run| (Leg { run, last: after, next }, leg.run)));
            self.legs.push(leg);
            return Ok(Some(leg));
        }
        Ok(None)
    }

    /// Returns the steps from a revision of `first` to the state of this search.
    fn steps(&self, first: Leg<'a>, mut reached: i64) -> Vec<Step> {
        let mut steps = Vec::new();
        for leg in std::iter::successors(Some(first), |leg| Some(self.legs[leg.next?])) {
            for name in chain(&leg.run.chunks, &BTreeSet::new(), reached, leg.last) {
                let last = name.last.min(leg.last);
                steps.push(Step { name, after: reached, last });
                reached = last;
            }
        }
        steps
    }
}

impl Graph {
    /// Returns the path from the nearest allowed base. Its joints are checked, but its objects may still prove corrupt.
    pub(crate) fn plan(&self, state: State, is_allowed: Allowed<'_>) -> Answer<Option<Path>> {
        let is_usable =
            |base: &&BaseName| self.defect(base).is_none() && is_allowed(state.timeline(), base);
        match state {
            State::Base(own) => {
                let others = self.bases_in(state.revision(), state.revision());
                for base in [&own].into_iter().chain(others).filter(is_usable) {
                    if self.are_equal(state, State::Base(*base))? == Some(true) {
                        return Ok(Some(Path { base: *base, steps: Vec::new() }));
                    }
                }
            }
            State::Followed(segment, revision) => {
                let mut past = Past::of(self, segment, revision);
                while let Some(leg) = past.next_leg()? {
                    for base in
                        self.bases_in(leg.run.after, leg.last).iter().rev().filter(is_usable)
                    {
                        if self.fits(base, leg.run)? {
                            let steps = past.steps(leg, base.identity.revision);
                            return Ok(Some(Path { base: *base, steps }));
                        }
                    }
                }
            }
        }
        Ok(None)
    }

    /// Returns a path whose objects were all read and found intact.
    pub(super) fn prove(&self, state: State, is_allowed: Allowed<'_>) -> Answer<Option<Path>> {
        let Some(path) = self.plan(state, is_allowed)? else { return Ok(None) };
        self.health(&path.base)?;
        let chunks = path.steps.iter().map(|step| (state.timeline(), step.name));
        let is_locked = |chunk| matches!(self.learned.chunks.get(&chunk), Some(Some(_)));
        if chunks.clone().any(is_locked) || self.lock(state)?.is_some() {
            return Ok(None);
        }
        self.read_all(chunks).map(|()| Some(path))
    }

    /// Returns the first of some states that has a path.
    ///
    /// The objects of a path are read only if a defect in them would make a later state the better choice. If all later
    /// states are the same revision of the same timeline, the restore itself finds any defect.
    pub(super) fn first_restorable(&self, states: &[State]) -> Answer<Option<State>> {
        for (position, &state) in states.iter().enumerate() {
            let shares_paths = |other: &State| {
                let is_followed =
                    matches!((state, other), (State::Followed(..), State::Followed(..)));
                is_followed
                    && (other.timeline(), other.revision()) == (state.timeline(), state.revision())
            };
            let path = match states[position + 1..].iter().all(shares_paths) {
                true => self.plan(state, ANY_BASE)?,
                false => self.prove(state, ANY_BASE)?,
            };
            if path.is_some() && self.lock(state)?.is_none() {
                return Ok(Some(state));
            }
        }
        Ok(None)
    }

    /// Returns the runs in the past of a run's end, each with its last revision in that past.
    pub(super) fn past_of(&self, run: &Run) -> Answer<Vec<(&Run, i64)>> {
        let mut past = Past::of(self, run.segment, run.last);
        while past.next_leg()?.is_some() {}
        Ok(past.legs.iter().map(|leg| (leg.run, leg.last)).collect())
    }

    pub(super) fn read_all(
        &self,
        chunks: impl Iterator<Item = (TimelineId, ChunkName)>,
    ) -> Answer<()> {
        let mut unread: Vec<_> =
            chunks.filter(|it| !self.learned.chunks.contains_key(it)).collect();
        unread.dedup();
        if unread.is_empty() { Ok(()) } else { Err(Need::Chunks(unread).into()) }
    }

    /// Returns the parts of a timeline's runs whose states have a path. This is [`Graph::plan`] for all states at once.
    pub(super) fn reachable(
        &self,
        id: TimelineId,
        is_allowed: Allowed<'_>,
    ) -> Answer<Vec<Reachable<'_>>> {
        let mut parts: Vec<Reachable<'_>> = Vec::new();
        'runs: for run in self.runs_of(id) {
            for earlier in
                parts.iter().rev().filter(|it| (it.from..=it.run.last).contains(&run.after))
            {
                if self.joins(earlier.run, run, run.after)? {
                    parts.push(Reachable { run, from: run.after, root: None });
                    continue 'runs;
                }
            }
            for base in self.bases_in(run.after, run.last) {
                if self.defect(base).is_none() && is_allowed(id, base) && self.fits(base, run)? {
                    parts.push(Reachable { run, from: base.identity.revision, root: Some(*base) });
                    continue 'runs;
                }
            }
        }
        Ok(parts)
    }

    /// Whether two runs may have the same state at a revision.
    ///
    /// Unknown signatures count as equal. That lets `status` show the ranges from the names alone if it lacks the
    /// encryption key. A restore without the key fails anyway when it reads the chunks.
    pub(super) fn joins(&self, one: &Run, other: &Run, revision: i64) -> Answer<bool> {
        let signature = self.sighting(one, revision)?.signature;
        Ok(signature.matches(self.sighting(other, revision)?.signature) != Some(false))
    }

    /// Whether a base has a state of a run.
    pub(super) fn fits(&self, base: &BaseName, run: &Run) -> Answer<bool> {
        let revision = base.identity.revision;
        if base.may_be_stale || !base.may_belong_to(&run.segment.timeline) || !run.has(revision) {
            return Ok(false);
        }
        let seen = self.sighting(run, revision)?.signature;
        if base.is_saved {
            // A snapshot needs matching signatures. The exception is revision 1, at which every history is an empty
            // store.
            return Ok(seen.matches(self.signature(State::Base(*base))?).unwrap_or(revision == 1));
        }
        // An archiver's base names its timeline, so it is trusted without a download. But if the timeline has forked
        // and has two states under this revision, only the digests in the base tell to which branch it belongs.
        for other in self.runs_of(run.timeline()).iter().filter(|other| other.has(revision)) {
            if !self.joins(run, other, revision)? {
                self.health(base)?;
            }
        }
        Ok(seen.matches(self.facts[base].signature) != Some(false))
    }

    /// Returns the states of runs that equal a saved snapshot, the highest timeline first.
    pub(super) fn homes(&self, link: &BaseName) -> Answer<Vec<State>> {
        let mut homes = Vec::new();
        for run in self.runs.iter().rev() {
            if self.fits(link, run)? {
                homes.push(run.state(link.identity.revision));
            }
        }
        Ok(homes)
    }

    /// Returns whether two names mean one state, or `None` if no readable object shows that.
    pub(super) fn are_equal(&self, one: State, other: State) -> Answer<Option<bool>> {
        match one.revision() == other.revision() && one.users() == other.users() {
            true => self.descends(one, other),
            false => Ok(Some(false)),
        }
    }

    /// Whether the digests of all keys show two states to be equal.
    ///
    /// This is stricter than `are_equal`, which accepts the fingerprints of release 0.2. A fingerprint covers only one
    /// revision, which a restored cluster may repeat on top of other keys.
    pub(super) fn have_equal_keys(&self, one: State, other: State) -> Answer<bool> {
        if self.are_equal(one, other)? != Some(true) {
            return Ok(false);
        }
        for state in [one, other] {
            // Reading a base gives its digests. The question is then asked again from its start.
            if let State::Base(base) = state {
                self.health(&base)?;
            }
            if self.signature(state)?.keys == UNKNOWN {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns whether `later` is `earlier` or comes from it, or `None` if no readable object shows that.
    pub(super) fn descends(&self, later: State, earlier: State) -> Answer<Option<bool>> {
        let is_behind = later.revision() < earlier.revision() || later.users() < earlier.users();
        if is_behind || later.cluster() != earlier.cluster() {
            return Ok(Some(false));
        }
        let is_same_segment = matches!((later, earlier), (State::Followed(one, _), State::Followed(other, _)) if one == other);
        if is_same_segment || later == earlier {
            return Ok(Some(true));
        }
        let expected = self.signature(earlier)?;
        let mut found = self.signature_in_past(later, earlier.revision())?;
        // No object records the history of the users, so the earlier users of `later` are unknown. If the users have
        // changed in between, compare only the keys.
        if later.users() != earlier.users() {
            found.users = expected.users;
        }
        Ok(found.matches(expected))
    }

    /// Returns the signature that the cluster of a state had at a revision, from chunks or from the history in a base.
    fn signature_in_past(&self, state: State, revision: i64) -> Answer<Signature> {
        if state.revision() == revision {
            return self.signature(state);
        }
        let mut bases = Vec::new();
        match state {
            State::Base(base) => bases.push(base),
            State::Followed(segment, last) => {
                let mut past = Past::of(self, segment, last);
                while let Some(leg) = past.next_leg()? {
                    if self.sighting(leg.run, leg.last)?.locked.is_some() {
                        return Ok(Signature::default());
                    }
                    if leg.run.has(revision) {
                        return Ok(self.sighting(leg.run, revision)?.signature);
                    }
                }
                for leg in &past.legs {
                    for base in self.bases_in(leg.run.after, leg.last) {
                        bases.extend(self.fits(base, leg.run)?.then_some(*base));
                    }
                }
            }
        }
        // The oldest base has compacted the least.
        let readable = bases.into_iter().filter(|base| self.defect(base).is_none());
        let Some(base) = readable.min_by_key(|base| (base.identity.revision, base.timeline)) else {
            return Ok(Signature::default());
        };
        let past = self.past_keys(base, revision)?;
        let keys = if past.is_compacted { UNKNOWN } else { past.digest };
        let users = self.facts[&base].signature.users;
        Ok(Signature { keys, users, ..Signature::default() })
    }

    /// Returns a time by which a run's writer had seen a revision.
    pub(super) fn seen_ms(&self, run: &Run, revision: i64) -> Answer<i64> {
        if let Some(time_ms) = self.sighting(run, revision)?.time_ms {
            return Ok(time_ms);
        }
        // The chunk needs another key, or release 0.2 wrote it without this time. Take the earliest time at which any
        // name shows the revision.
        let own = run.chunks.iter().filter(|chunk| chunk.last >= revision);
        let others = self.runs_of(run.timeline()).iter().flat_map(|run| &run.chunks);
        let chunks = own.chain(others.filter(|chunk| chunk.last == revision));
        let bases = self
            .bases_in(revision, revision)
            .iter()
            .filter(|it| it.may_belong_to(&run.segment.timeline));
        let times = chunks.map(|chunk| chunk.seen_ms).chain(bases.map(|base| base.time_ms));
        Ok(times.min().expect("the run has the revision"))
    }

    /// Returns the state that a run's writer has confirmed for a time, by its own clock.
    pub(super) fn state_at_time(&self, run: &Run, time_ms: i64) -> Answer<Option<State>> {
        if !run.chunks.iter().any(|chunk| chunk.span.contains(time_ms)) {
            return Ok(None);
        }
        // A span may have begun in chunks that are now lost or deleted, so it can include times from before this run's
        // first revision. The run has no answer for these times. A chunk of release 0.2 lacks the time of the revision
        // before it, so `is_early` is then only an estimate, and the chunk's own revisions decide below.
        let is_early = time_ms < self.seen_ms(run, run.after)?;
        let first = self.sighting(run, run.after)?;
        if is_early && (first.time_ms.is_some() || first.locked.is_some()) {
            return Ok(None);
        }
        let Some(&chunk) = run.chunks.iter().find(|chunk| chunk.seen_ms > time_ms) else {
            return Ok(Some(run.state(run.last)));
        };
        let revision = self.learned.revisions_by_time.get(&(run.timeline(), chunk, time_ms));
        let revision = *revision.ok_or(Need::Time(run.timeline(), chunk, time_ms))?;
        Ok((!is_early || revision > run.after).then(|| run.state(revision)))
    }
}

/// Returns the fewest chunks that lead from one revision towards another. `chunks` ascend.
pub(super) fn chain(
    chunks: &[ChunkName],
    skipped: &BTreeSet<ChunkName>,
    from: i64,
    to: i64,
) -> Vec<ChunkName> {
    let mut rest = chunks.iter().filter(|chunk| !skipped.contains(chunk)).peekable();
    let (mut chain, mut reached) = (Vec::new(), from);
    while reached < to {
        let joining = std::iter::from_fn(|| rest.next_if(|chunk| chunk.after <= reached));
        let longest = joining.max_by_key(|chunk| chunk.last).filter(|chunk| chunk.last > reached);
        let Some(&longest) = longest else { break };
        reached = longest.last;
        chain.push(longest);
    }
    chain
}
