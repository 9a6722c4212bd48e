//! Finds the open ends of an archive, and asks [`newest`] which of them has the newest state. Pure.
//!
//! An *end* is a base, or the last chunk of a segment. A writer lists the ends, makes a linearizable read, and stores a
//! note: "my state is later than these ends". The note *covers* them. The other ends are *open*.
//!
//! ```text
//! segment a    (1..2] (2..5]     b's note covers a up to 2, and the late chunk has outgrown that note
//! segment b           (2..3']    both ends are open, and neither comes from the other: a doubt
//! ```
//!
//! The newest state is the open end that comes from all other open ends. Otherwise a person chooses, or a running
//! archiver settles the doubt with its next note.
//!
//! Releases up to 0.4 wrote no notes. If they have left an open end, [`ranks`](super::ranks) infers which ends are past.
//!
//! # Why this is safe
//!
//! - A covered state was stored before the writer's read began, so the cluster had it earlier. No clock is involved.
//! - A note counts only once the archive lists its own state. If that state has no path, the restore refuses.
//! - A note that is unreadable or was skipped only leaves more ends open.
//! - An open end yields only to an end that has all its writes, by their signatures. A covered end continues nothing.
//! - A late upload may go on from the very state to which the cluster went back. Clocks add a doubt for that case.
//!   With a wrong clock, the result has abandoned writes, but lacks none.
//!
//! A read orders nothing between two running copies of a cluster. But each copy outgrows a note with its next heartbeat,
//! and an archiver's later notes leave a copy out. Once one copy has stopped, the other's next save or connection covers it.

use std::collections::BTreeMap;

use super::graph::{Answer, Graph, Halt, Need, State};
use super::planner::{ANY_BASE, Allowed};
use super::ranks::{Ranking, Ranks};
use crate::tools::backup::archive::format::{DELAY_MS_MAX, End, Reason, TimelineId};
use crate::tools::backup::newest::{Evidence, Position, Verdict, newest};

const UNORDERED: &str = "it has several ends, and no writer has recorded which is the newest";
const STALE_BEYOND: &str =
    "a snapshot that was saved without a quorum goes beyond the other backups";

/// The part of an archive whose newest state is wanted.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Scope {
    Archive,
    Cluster(u64),
    /// A value of `--timeline`.
    Timeline(TimelineId),
}

impl Scope {
    pub(super) fn cluster(self) -> Option<u64> {
        if let Self::Cluster(cluster) = self { Some(cluster) } else { None }
    }

    pub(super) fn timeline(self) -> Option<TimelineId> {
        if let Self::Timeline(id) = self { Some(id) } else { None }
    }
}

pub(crate) enum Head {
    /// The archive has no end.
    Nothing,
    /// The newest state. It may lack a path.
    Found(State),
    /// The reason why the newest state has no name.
    Lost(String),
    /// The reason, and the candidates.
    Doubt(&'static str, Vec<End>),
}

/// The evidence that an archive has for its ends.
pub(super) struct Archived<'a> {
    pub(super) graph: &'a Graph,
    /// A listing of the target has no key, and downloads no data. The restore that follows asks again.
    pub(super) reads_data: bool,
}

impl Evidence for Archived<'_> {
    type End = End;
    type Reach = Position;
    type Halt = Halt;

    fn reach(&self, end: End) -> Position {
        self.graph.position(&end)
    }

    fn may_be_stale(&self, end: End) -> bool {
        end.may_be_stale()
    }

    fn contains(&self, newest: &[End], end: End) -> Answer<Option<bool>> {
        let shown = match self.graph.comes_from(newest, &end) {
            Err(Halt::Read(_)) if !self.reads_data => Some(true),
            shown => shown?,
        };
        // No note will ever cover the end of a release, so that end yields without a proof.
        let is_behind = !self.reads_data || self.reach(end) < self.reach(newest[0]);
        Ok(shown.or((is_behind && self.graph.sequence(&end).is_none()).then_some(true)))
    }

    fn has_outlived(&self, end: End, newest: &[End]) -> bool {
        let furthest = newest[0];
        let latest_ms = newest.iter().map(End::latest_ms).fold(0, i64::max);
        let lead_ms = self.graph.confirmed_ms(&end, &furthest) - latest_ms;
        match (end, furthest, self.graph.sequence(&end)) {
            // Without their data, only the numbers of their notes may show that a lower snapshot has another history.
            (End::Base(one), End::Base(other), Some(own))
                if !self.reads_data && one.is_saved && other.is_saved =>
            {
                lead_ms > 0 || self.graph.sequence(&furthest).is_some_and(|others| own > others)
            }
            (_, _, Some(_)) => lead_ms > 0,
            // The ranks have already weighed the clocks of two timelines.
            (End::Chunk(id, _), End::Chunk(other, _), None) => {
                id == other && lead_ms > DELAY_MS_MAX
            }
            (_, _, None) => false,
        }
    }
}

impl Graph {
    pub(crate) fn head(&self, scope: Scope) -> Answer<Head> {
        // Leave out the ends that are past.
        let mut open = self.open(self.ends_in(scope))?;
        let mut current = open.iter().filter(|end| !end.may_be_stale()).peekable();
        if current.peek().is_none() || current.any(|end| self.sequence(end).is_none()) {
            open = match self.open_by_ranks(open, scope)? {
                Ok(open) => open,
                Err(head) => return Ok(head),
            };
        }

        // Compare the others.
        Ok(match newest(&Archived { graph: self, reads_data: true }, &open)? {
            Verdict::Nothing => Head::Nothing,
            Verdict::Newest(ends) => self.name_head(&ends, scope)?,
            Verdict::Rivals(ends) => Head::Doubt(UNORDERED, ends),
            Verdict::Stale { stale, newest: None } => self.name_head(&[stale], scope)?,
            Verdict::Stale { stale, newest: Some(newest) } => {
                Head::Doubt(STALE_BEYOND, vec![newest, stale])
            }
        })
    }

    /// Returns the ends that are, or may be, in a scope. The link to a deleted snapshot is no end.
    pub(crate) fn ends_in(&self, scope: Scope) -> Vec<End> {
        let is_meant = |found: u64| scope.cluster().is_none_or(|cluster| cluster == found);
        let mut ends = self.ends.clone();
        ends.retain(|end| match (end, scope.timeline()) {
            (_, Some(chosen)) => self.state_of(end).is_some_and(|state| state.is_in(chosen)),
            (End::Base(base), None) => is_meant(base.cluster) && !self.is_gone(base),
            (End::Chunk(id, _), None) => {
                self.name_of(*id).is_none_or(|name| is_meant(name.cluster))
            }
        });
        ends
    }

    /// Removes the ends that the note of another of these ends covers. At least one end stays.
    pub(crate) fn open(&self, mut ends: Vec<End>) -> Answer<Vec<End>> {
        for note in self.orders.iter().rev() {
            // A covered writer has seen no more than the writer that covers it. Skipping its note prevents a circle.
            let own = ends.iter().copied().filter(|end| note.is_reached_by(end));
            let own = own.max_by_key(|end| (end.timeline(), *end));
            let Some(own) = own.filter(|_| ends.len() > 1) else { continue };
            let cover = self.learned.covers.get(note).ok_or(Need::Order(*note))?;
            // A connection drains the former timeline, then has its base, and then its segment.
            let is_earlier_part = |end: &End| match own {
                // Another writer may have read its base in the same millisecond.
                End::Chunk(id, _) if matches!(end, End::Base(base) if base.timeline != id) => false,
                End::Chunk(..) => note.is_from_writer_of(end),
                End::Base(_) => note.is_from_writer_of(end) && !note.is_reached_by(end),
            };
            ends.retain(|end| *end == own || !cover.has(end) && !is_earlier_part(end));
        }
        Ok(ends)
    }

    /// Removes the ends that the ranks of a release show to be past. Returns the head if they leave no end to compare.
    fn open_by_ranks(&self, mut open: Vec<End>, scope: Scope) -> Answer<Result<Vec<End>, Head>> {
        if scope.timeline().is_some() {
            return Ok(Ok(open_by_times(open)));
        }

        // Find the newest timeline, and its furthest end.
        self.outline.check_key()?;
        let ends_in = |id| self.ends.iter().copied().filter(move |end| end.timeline() == id);
        let outline = self.outline.of_cluster(scope.cluster());
        let id = match (Ranks { graph: self, outline: &outline }).newest()? {
            Ranking::Nothing => return Ok(Err(Head::Nothing)),
            Ranking::Lost(_) if self.is_settled_without_ranks(&open)? => return Ok(Ok(open)),
            Ranking::Lost(defect) => return Ok(Err(Head::Lost(defect))),
            Ranking::Rivals(ids) => {
                let reason = match ends_in(ids[1]).any(|end| end.may_be_stale()) {
                    true => STALE_BEYOND,
                    false => "ranks and clocks disagree on its newest timeline",
                };
                let ends = ids.into_iter().filter_map(|id| ends_in(id).max_by_key(End::revision));
                return Ok(Err(Head::Doubt(reason, ends.collect())));
            }
            Ranking::Newest(id) => id,
        };
        let own = open_by_times(self.open(ends_in(id).collect())?);
        let Some(&furthest) = own.first() else { return Ok(Err(Head::Nothing)) };

        // The ranks may overrule an end with a note only in favour of a release that began later.
        open.retain(|end| !end.may_be_stale());
        let is_noted = |end: &End| self.sequence(end).is_some();
        if is_noted(&furthest) && open.iter().any(is_noted) {
            // Retention may have deleted the note of a writer that was only slow. So a further end counts without one.
            let is_further = |end: &End| self.position(end) > self.position(&furthest);
            open.retain(|end| is_noted(end) || is_further(end) || own.contains(end));
            return Ok(Ok(open));
        }
        for end in open.iter().filter(|end| is_noted(end) && end.timeline().rank() >= id.rank()) {
            if self.comes_from(&[furthest], end)? == Some(false) {
                return Ok(Err(Head::Doubt(UNORDERED, vec![furthest, *end])));
            }
        }

        // Two archivers may have written the same state to two timelines. Only one of them may have a path.
        let mut twins = Vec::new();
        for end in open.iter().filter(|end| matches!(end, End::Chunk(other, _) if *other != id)) {
            if let Some((state, other)) = self.state_of(&furthest).zip(self.state_of(end))
                && self.have_equal_keys(state, other)?
            {
                twins.push(*end);
            }
        }
        Ok(Ok([twins, own].concat()))
    }

    /// Whether all open ends have one state, and one of them has a note.
    ///
    /// Retention may delete the note of a slow writer. Ranks ignore notes, so they may then suspect a covered timeline.
    /// Overruling them is safe: notes cover all other ends, and no open end yields.
    fn is_settled_without_ranks(&self, open: &[End]) -> Answer<bool> {
        if open.iter().all(|end| self.sequence(end).is_none()) {
            return Ok(false);
        }
        let verdict = newest(&Archived { graph: self, reads_data: true }, open)?;
        Ok(matches!(verdict, Verdict::Newest(ends) if ends.len() == open.len()))
    }

    /// Names the one state of some ends by an object that has a path, if any has.
    fn name_head(&self, ends: &[End], scope: Scope) -> Answer<Head> {
        if scope.timeline().is_some() {
            return Ok(self.state_of(&ends[0]).map_or(Head::Nothing, Head::Found));
        }
        // Users know a state by its timeline, and that has other bases if a snapshot is corrupt.
        let mut names = Vec::new();
        for state in ends.iter().filter_map(|end| self.state_of(end)) {
            let homes = match state {
                State::Base(link) if link.is_saved => self.homes(&link)?,
                _ => Vec::new(),
            };
            names.extend(if homes.is_empty() { vec![state] } else { homes });
        }
        let lack =
            || format!("the newest timeline {} lacks its object in timelines/", ends[0].timeline());
        let state = match (self.first_restorable(&names)?, names.first()) {
            (None, Some(&lost)) => Some(self.restorable_twin(lost)?.unwrap_or(lost)),
            (found, _) => found,
        };
        Ok(state.map_or_else(|| Head::Lost(lack()), Head::Found))
    }

    /// Returns another end with the same keys and users as a state. A covered end will do, because its data is equal.
    fn restorable_twin(&self, state: State) -> Answer<Option<State>> {
        let mut twins = Vec::new();
        for other in
            self.ends.iter().filter(|it| !it.may_be_stale()).filter_map(|it| self.state_of(it))
        {
            if other != state && self.have_equal_keys(state, other)? {
                twins.push(other);
            }
        }
        self.first_restorable(&twins)
    }

    /// Returns the newest state of a cluster that has an intact path. In doubt, takes the writer that began last.
    ///
    /// Only a person's choice leads here.
    pub(super) fn last_restorable(&self, cluster: u64) -> Answer<Option<State>> {
        let mut ends = self.restorable_ends(ANY_BASE)?;
        ends.retain(|end| self.state_of(end).map(State::cluster) == Some(cluster));
        let mut open = self.open(ends)?;
        let is_noted = open.iter().all(|end| self.sequence(end).is_some());
        if is_noted
            && let Verdict::Newest(ends) | Verdict::Rivals(ends) =
                newest(&Archived { graph: self, reads_data: true }, &open)?
        {
            open = ends;
        }
        let age = |end: &&End| {
            (
                self.sequence(end).filter(|_| is_noted),
                self.break_rank(end),
                self.position(end),
                end.timeline(),
            )
        };
        let Some(state) = open.iter().max_by_key(age).and_then(|end| self.state_of(end)) else {
            return Ok(None);
        };
        Ok(self.prove(state, ANY_BASE)?.map(|_| state))
    }

    /// Returns the allowed bases with a quorum, and the last chunk with a path in each segment.
    pub(super) fn restorable_ends(&self, is_allowed: Allowed<'_>) -> Answer<Vec<End>> {
        let mut lasts = BTreeMap::new();
        for id in self.outline.listing.timelines.iter().map(|name| name.id) {
            for part in self.reachable(id, is_allowed)? {
                lasts.insert(part.run.segment, End::Chunk(id, part.run.last_chunk()));
            }
        }
        let bases =
            self.bases.iter().filter(|it| self.defect(it).is_none() && is_allowed(it.timeline, it));
        let bases = bases.copied().map(End::Base).filter(|end| self.state_of(end).is_some());
        Ok(bases.chain(lasts.into_values()).collect())
    }

    /// Returns the open ends among restorable ones, after reading their paths. Ranks order the ends of releases.
    pub(super) fn intact_heads(
        &self,
        restorable: Vec<End>,
        is_allowed: Allowed<'_>,
    ) -> Answer<Vec<End>> {
        let (mut heads, released): (Vec<End>, Vec<End>) =
            self.open(restorable)?.into_iter().partition(|end| self.sequence(end).is_some());
        heads.extend(released.iter().max_by_key(|end| (end.timeline(), end.revision())));
        for state in heads.iter().filter_map(|end| self.state_of(end)) {
            self.prove(state, is_allowed)?;
        }
        Ok(heads)
    }

    pub(super) fn position(&self, end: &End) -> Position {
        Position { revision: end.revision(), users: self.state_of(end).map_or(0, State::users) }
    }

    /// Returns the number of the first note of an end's writer. A release writes no note.
    pub(crate) fn sequence(&self, end: &End) -> Option<u64> {
        self.orders.iter().find(|note| note.is_from_writer_of(end)).map(|note| note.sequence)
    }

    /// Returns the rank at which an archiver has last found another history before an end, or 0.
    pub(super) fn break_rank(&self, end: &End) -> u64 {
        let breaks = self
            .outline
            .listing
            .timelines
            .iter()
            .filter(|timeline| timeline.reason == Reason::Diverged);
        breaks.map(|it| it.id.rank()).rfind(|rank| *rank <= end.timeline().rank()).unwrap_or(0)
    }

    /// Returns whether the one state of the ends `later` comes from an end, or `None` if no readable object shows that.
    pub(crate) fn comes_from(&self, later: &[End], end: &End) -> Answer<Option<bool>> {
        let Some(earlier) = self.state_of(end) else { return Ok(None) };
        for later in later.iter().filter_map(|it| self.state_of(it)) {
            if let Some(descends) = self.descends(later, earlier)? {
                return Ok(Some(descends));
            }
        }
        Ok(None)
    }

    /// Returns the last time at which the cluster had not got from `end` to `further`, by the clock of that end.
    pub(super) fn confirmed_ms(&self, end: &End, further: &End) -> i64 {
        let End::Chunk(_, chunk) = end else { return end.latest_ms() };
        let own =
            self.orders.iter().filter(|it| it.writer == chunk.writer && it.revision <= chunk.last);
        // A connection that drains a timeline has read other users than that timeline has.
        let own = own.filter(|it| it.timeline <= end.timeline() || chunk.last < further.revision());
        own.map(|note| note.time_ms).fold(chunk.span.to_ms, i64::max)
    }
}

/// Returns the furthest end of a release's timeline, and then each segment that has a later time.
fn open_by_times(mut open: Vec<End>) -> Vec<End> {
    let is_chunk = |end: &End| matches!(end, End::Chunk(..));
    let furthest =
        open.iter().copied().max_by_key(|end| (end.revision(), is_chunk(end), end.latest_ms()));
    let Some(furthest) = furthest else { return open };
    open.retain(|end| is_chunk(end) && end.latest_ms() > furthest.latest_ms());
    open.insert(0, furthest);
    open
}
