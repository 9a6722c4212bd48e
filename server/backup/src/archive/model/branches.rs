//! Turns a revision or a time into states. Either may name several, because a timeline can fork. Pure.
//!
//! A fork leaves the newest state in doubt, but a restore with `--to-revision` and `snapshot
//! history` do not refuse. They take the branch that appears newer, and print an ID for the other
//! branch, which a user can pass to `--timeline`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::graph::{Answer, Graph, Run, Segment, State};
use super::planner::{Step, chain};
use super::timeline::Timeline;
use crate::archive::format::{ChunkName, DELAY_MS_MAX, End, TimelineId, last_chunks};

/// One history of a timeline, from its first to its last chunk.
pub(crate) struct Line {
    /// The chunks of each writer, and its last revision in this history. The preferred writer comes first.
    pub(crate) parts: Vec<(Vec<ChunkName>, i64)>,
    /// The end of each other branch.
    pub(crate) others: Vec<State>,
}

/// Runs of one timeline by their [`key`], each up to a revision.
type Pasts<'a> = BTreeMap<(u32, i64), (&'a Run, i64)>;

fn key(run: &Run) -> (u32, i64) {
    (run.segment.writer, run.after)
}

fn add_past<'a>(pasts: &mut Pasts<'a>, past: Vec<(&'a Run, i64)>) {
    for (run, last) in past {
        let (_, known) = pasts.entry(key(run)).or_insert((run, last));
        *known = last.max(*known);
    }
}

impl Line {
    /// Returns the steps from one revision towards another, as far as they have no hole.
    pub(crate) fn steps(
        &self,
        skipped: &BTreeSet<ChunkName>,
        mut reached: i64,
        to: i64,
    ) -> Vec<Step> {
        let mut steps = Vec::new();
        loop {
            let count = steps.len();
            let mut until = to;
            for (chunks, last) in self.parts.iter().filter(|(_, last)| reached < *last) {
                let end = until.min(*last);
                let mut after = reached;
                for name in chain(chunks, skipped, reached, end) {
                    steps.push(Step { name, after, last: name.last.min(end) });
                    after = name.last;
                }
                if steps.len() > count {
                    break;
                }
                // The writers are tried in the order of preference. If this writer has a hole here, a less preferred
                // writer may fill it, but only up to this writer's next chunk.
                let next =
                    chunks.iter().find(|chunk| chunk.after > reached && chunk.after < chunk.last);
                until = next.map_or(until, |chunk| until.min(chunk.after));
            }
            match steps[count..].last() {
                Some(step) => reached = step.last,
                None => return steps,
            }
        }
    }
}

impl Graph {
    /// Returns a key that sorts the ends of a timeline's segments, with the writer that began last as the highest.
    ///
    /// A writer numbers its order note above all notes that it has listed, so these numbers need no clock. The time
    /// decides only between writers with equal numbers, or without notes.
    fn age(&self, end: End) -> (Option<u64>, i64) {
        (self.sequence(&end), end.latest_ms())
    }

    /// Returns one name for each state that a timeline or a branch has under a revision. The newest writer comes first.
    pub(super) fn branches(&self, chosen: TimelineId, revision: i64) -> Answer<Vec<State>> {
        let mut runs: Vec<&Run> = self
            .runs
            .iter()
            .filter(|it| it.has(revision) && it.state(revision).is_in(chosen))
            .collect();
        runs.sort_by_cached_key(|run| {
            Reverse(self.age(End::Chunk(run.timeline(), run.last_chunk())))
        });
        let mut branches: Vec<State> = Vec::new();
        for state in runs.iter().map(|run| run.state(revision)) {
            let mut is_new = self.lock(state)?.is_none();
            for known in &branches {
                is_new &= self.are_equal(state, *known)? == Some(false);
            }
            branches.extend(is_new.then_some(state));
        }
        if let Some(&newest) = branches.first().filter(|it| it.timeline() == chosen)
            && let Some(hidden) = self.hidden_branch(newest)?
        {
            branches.insert(0, hidden);
        }
        if branches.is_empty() {
            let bases = self.facts.keys().rev().copied().map(State::Base);
            let bases: Vec<State> =
                bases.filter(|it| it.revision() == revision && it.is_in(chosen)).collect();
            branches.extend(
                self.first_restorable(&bases)?.or(runs.first().map(|it| it.state(revision))),
            );
        }
        Ok(branches)
    }

    /// Returns the state of a later writer under the same revision, if that state is unreadable and may differ.
    ///
    /// After a rollback, the newer branch may have a corrupt chunk while the abandoned branch is intact. Looking only
    /// at readable runs, a restore would find one branch, and silently return the abandoned data.
    fn hidden_branch(&self, readable: State) -> Answer<Option<State>> {
        let State::Followed(segment, revision) = readable else { return Ok(None) };
        let id = segment.timeline.id;
        let own = self.run_with(segment, revision).expect("the state is readable");
        let own_end = End::Chunk(id, own.last_chunk());
        for end in self.ends.iter().filter(|it| it.timeline() == id && it.revision() >= revision) {
            let Some(last @ State::Followed(other, _)) = self.state_of(end) else { continue };
            let hidden = State::Followed(other, revision);
            let defective = self.defects.keys().filter(|it| it.0 == id).map(|it| &it.1);
            let mut firsts = self.runs_of(id).iter().map(|run| &run.chunks[0]).chain(defective);
            let began_before = firsts.any(|it| it.writer == other.writer && it.after < revision);
            let is_readable =
                self.run_with(other, revision).is_some() && self.lock(hidden)?.is_none();
            if is_readable || !began_before || self.age(*end) < self.age(own_end) {
                continue;
            }
            let is_shared = self.descends(last, readable)? == Some(true)
                || self.descends(own.state(own.last), last)? == Some(true);
            if !is_shared {
                return Ok(Some(hidden));
            }
        }
        Ok(None)
    }

    /// Whether a branch of its own may hide behind an unreadable chunk, whose revisions another writer has.
    pub(crate) fn may_hide_branch(&self, id: TimelineId, unreadable: ChunkName) -> Answer<bool> {
        for run in self.runs_of(id).iter().filter(|run| run.has(unreadable.after + 1)) {
            if self.hidden_branch(run.state(run.last.min(unreadable.last)))?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the history of a timeline that [`Graph::branches`] puts first, or else that of the `chosen` branch.
    pub(crate) fn line(&self, timeline: &Timeline, chosen: Option<TimelineId>) -> Answer<Line> {
        let id = timeline.name.id;
        let mut chunks: BTreeMap<u32, Vec<ChunkName>> = BTreeMap::new();
        timeline
            .chunks
            .iter()
            .for_each(|chunk| chunks.entry(chunk.writer).or_default().push(*chunk));
        let mut ends: Vec<ChunkName> = last_chunks(&timeline.chunks).into_values().collect();
        ends.sort_by_cached_key(|end| Reverse(self.age(End::Chunk(id, *end))));
        ends.sort_by_key(|end| chosen != Some(id.branch(end.writer)));

        // Go through the writers, the preferred one first. A writer whose past agrees with the writers taken so far
        // joins the line. Any other writer is on another branch, and contributes only the revisions before the fork.
        let mut taken = Pasts::new();
        let mut left = Pasts::new();
        let mut lasts: BTreeMap<u32, i64> = BTreeMap::new();
        let mut others = Vec::new();
        let is_forked = self.is_forked(id)?;
        for end in ends.iter().filter(|_| is_forked) {
            let runs = self.runs_of(id).iter().filter(|run| run.segment.writer == end.writer);
            let lacks = |pasts: &Pasts<'_>, run: &Run| {
                pasts.get(&key(run)).is_none_or(|(_, last)| *last < run.last)
            };
            let mut past = Vec::new();
            for run in runs.clone().filter(|run| lacks(&taken, run)) {
                past.extend(self.past_of(run)?);
            }
            if !self.differ(&past, &taken)? {
                add_past(&mut taken, past);
                continue;
            }
            lasts.insert(end.writer, 0);
            if runs.into_iter().any(|run| lacks(&left, run) && lacks(&taken, run)) {
                let segment = Segment { timeline: timeline.name, writer: end.writer };
                others.push(State::Followed(segment, end.last));
                add_past(&mut left, past);
            }
        }
        for (run, last) in taken.into_values() {
            lasts.entry(run.segment.writer).and_modify(|common| *common = last.max(*common));
        }
        let part = |end: &ChunkName| {
            let own = chunks.remove(&end.writer).expect("each end has its chunks");
            (own, lasts.get(&end.writer).copied().unwrap_or(end.last))
        };
        Ok(Line { parts: ends.iter().map(part).collect(), others })
    }

    fn is_forked(&self, id: TimelineId) -> Answer<bool> {
        let runs = self.runs_of(id);
        for (position, run) in runs.iter().enumerate() {
            for later in runs[position + 1..].iter().take_while(|later| later.after <= run.last) {
                if !self.joins(run, later, run.last.min(later.last))? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Whether a past has another state than the `taken` runs under one revision.
    fn differ(&self, past: &[(&Run, i64)], taken: &Pasts<'_>) -> Answer<bool> {
        let is_new =
            |(run, last): &&(&Run, i64)| taken.get(&key(run)).is_none_or(|(_, known)| known < last);
        for (run, last) in past.iter().filter(is_new) {
            for (other, other_last) in taken.values() {
                let common = *last.min(other_last);
                if run.has(common) && other.has(common) && !self.joins(run, other, common)? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Returns the timeline of a state, or its branch where the timeline has two states under that revision.
    pub(super) fn public_id(&self, state: State) -> Answer<TimelineId> {
        let is_ambiguous = match self.branches(state.timeline(), state.revision())?[..] {
            [] => false,
            [other] => self.are_equal(state, other)? == Some(false),
            _ => true,
        };
        Ok(if is_ambiguous { state.branch() } else { state.timeline() })
    }

    /// Returns the state of each segment at a time, the furthest first. The bases of that instant follow.
    pub(super) fn answers(
        &self,
        timelines: &[&Timeline],
        chosen: Option<TimelineId>,
        time_ms: i64,
    ) -> Answer<Vec<State>> {
        let mut states = Vec::new();
        for run in timelines.iter().flat_map(|timeline| self.runs_of(timeline.name.id)) {
            if chosen.is_none_or(|id| run.state(run.last).is_in(id)) {
                states.extend(self.state_at_time(run, time_ms)?);
            }
        }
        states.sort_by_key(|state| Reverse((state.revision(), state.users())));
        let bases = timelines.iter().flat_map(|timeline| &timeline.bases);
        let saved = self.bases.iter().filter(|base| base.is_saved && chosen.is_none());
        states.extend(
            bases.chain(saved).filter(|it| it.time_ms == time_ms).map(|it| State::Base(*it)),
        );
        states.dedup();
        Ok(states)
    }

    /// Returns another segment's answer for a time, if it contradicts `state`.
    ///
    /// Two archivers see each revision at slightly different moments, so their answers may differ a little. They
    /// contradict each other if they have different histories, or if one of them is still behind the other's answer
    /// after twice the allowed delay. One of the two clocks is then wrong, and a restore must not guess which.
    pub(super) fn dissent(
        &self,
        state: State,
        answers: &[State],
        time_ms: i64,
    ) -> Answer<Option<State>> {
        let later_ms = time_ms + 2 * DELAY_MS_MAX;
        for &other in answers.iter().filter(|other| **other != state) {
            let mut pair = [state, other];
            pair.sort_by_key(|it| (it.revision(), it.users()));
            let [earlier @ State::Followed(segment, revision), later @ State::Followed(..)] = pair
            else {
                continue;
            };
            let mut chunks =
                self.run_with(segment, revision).into_iter().flat_map(|run| &run.chunks);
            let stays_behind =
                chunks.any(|it| it.span.contains(later_ms) && it.last < later.revision());
            // Either archiver may be the first to notice a change of the users. So a higher revision with older users
            // is normal around that change, and shows no other history.
            let is_comparable =
                later.users() >= earlier.users() || later.cluster() != earlier.cluster();
            if stays_behind || is_comparable && self.descends(later, earlier)? == Some(false) {
                return Ok(Some(other));
            }
        }
        Ok(None)
    }
}
