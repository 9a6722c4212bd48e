//! Turns a revision or a time into states. Either may name several, because a timeline can fork. Pure.

use std::cmp::Reverse;

use super::graph::{Answer, Graph, Run, State};
use super::timeline::Timeline;
use super::{DELAY_MS_MAX, End, TimelineId};

impl Graph {
    /// Returns one name for each state that a timeline or a branch has under a revision. The newest writer comes first.
    pub(super) fn branches(&self, chosen: TimelineId, revision: i64) -> Answer<Vec<State>> {
        let mut runs: Vec<&Run> = self
            .runs
            .iter()
            .filter(|it| it.has(revision) && it.state(revision).is_in(chosen))
            .collect();
        runs.sort_by_cached_key(|run| {
            let end = End::Chunk(run.timeline(), run.last_chunk());
            Reverse((self.sequence(&end), end.latest_ms()))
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

    /// Returns the state of a later writer under the same revision, if that is unreadable and may differ.
    fn hidden_branch(&self, readable: State) -> Answer<Option<State>> {
        let State::Followed(segment, revision) = readable else { return Ok(None) };
        let id = segment.timeline.id;
        let own = self.run_with(segment, revision).expect("the state is readable");
        let age = |end: &End| (self.sequence(end), end.latest_ms());
        let own_end = End::Chunk(id, own.last_chunk());
        for end in self.ends.iter().filter(|it| it.timeline() == id && it.revision() >= revision) {
            let Some(last @ State::Followed(other, _)) = self.state_of(end) else { continue };
            let hidden = State::Followed(other, revision);
            let defective = self.defects.keys().filter(|it| it.0 == id).map(|it| &it.1);
            let mut firsts = self.runs_of(id).iter().map(|run| &run.chunks[0]).chain(defective);
            let began_before = firsts.any(|it| it.writer == other.writer && it.after < revision);
            let is_readable =
                self.run_with(other, revision).is_some() && self.lock(hidden)?.is_none();
            if is_readable || !began_before || age(end) < age(&own_end) {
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

    /// See [`Point::timeline`](super::Point::timeline).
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

    /// Returns the answer of a segment that contradicts `state` by more than the lag of an archiver.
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
            // Either archiver may be the first to notice a change of the users.
            let is_comparable =
                later.users() >= earlier.users() || later.cluster() != earlier.cluster();
            if stays_behind || is_comparable && self.descends(later, earlier)? == Some(false) {
                return Ok(Some(other));
            }
        }
        Ok(None)
    }
}
