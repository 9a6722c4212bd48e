//! Finds the open ends of an archive, and asks [`newest`] which of them has the newest state. Pure.
//!
//! An *end* is a base, or the last chunk of a segment. A writer lists the ends, makes a linearizable read, and stores
//! an order note: "my state is later than these ends". The note *covers* them. The other ends are *open*.
//!
//! The newest state is the open end that descends from all other open ends. This example has no such end:
//!
//! ```text
//! segment a    (1..2] (2..5]     the second chunk arrives late
//! segment b           (2..3']    the cluster after its rollback to revision 2
//! ```
//!
//! 1. Archiver a sends the chunk `(2..5]`, and the upload is delayed.
//! 2. The cluster is rolled back to revision 2.
//! 3. Archiver b lists the archive, and its note covers segment a up to revision 2. It then stores revision 3'.
//! 4. The delayed chunk arrives. Segment a has outgrown the note, and is open again.
//!
//! Neither end descends from the other, so the result is a doubt. A person must choose, unless b still runs and covers
//! the late chunk with its next note.
//!
//! Releases up to 0.4 wrote no notes. If they have left an open end, [`ranks`](super::ranks) infers which ends are
//! past.
//!
//! # Why this is safe
//!
//! - A covered state was stored before the writer's read began, so the cluster had it earlier. No clock is involved.
//! - A writer stores its note before its data, and may crash in between. So a note counts only once the archive lists
//!   the state that its writer has read. If that state has no path, the restore refuses.
//! - A note that is unreadable or was skipped only leaves more ends open, which at worst adds a doubt.
//! - An open end yields only to an end that has all its writes, as their signatures show. A covered end takes no part
//!   in that comparison, so an abandoned history cannot win by its length.
//! - If the cluster makes no write after the rollback, b ends at revision 2, and the late chunk looks like its
//!   continuation. Only the clocks then show that b was alive later, and they add a doubt. With a wrong clock, the
//!   restore includes the abandoned writes, but it lacks none.
//!
//! # Two running copies of a cluster
//!
//! If two copies write to one archive, a read of one copy says nothing about the other, so a note may cover an end
//! wrongly. But the covered copy outgrows that note with its next heartbeat, and the later notes of a running archiver
//! leave a living copy out. So the doubt returns within seconds. Once one copy has stopped, the other copy's next save
//! or connection covers it for good, and a restore then omits the writes of the stopped copy.
//!
//! A `save --archive` or a reconnect of an archiver declares its own copy the newest. So a restore
//! in the few seconds until the other copy's next upload takes that copy, without a doubt.

use std::collections::BTreeMap;

use super::graph::{Answer, Graph, Halt, Need, State};
use super::planner::{ANY_BASE, Allowed};
use super::ranks::{Ranking, Ranks};
use crate::archive::format::{DELAY_MS_MAX, End, Reason, TimelineId};
use crate::newest::{Evidence, Position, Verdict, newest};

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
    /// Whether chunks and snapshots may be read. A listing of the target has no encryption key and downloads no data,
    /// so it assumes that the furthest end has the writes of the others. The restore that follows checks that.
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
        // If no readable object shows the descent, an end with a note stays a rival until a later note covers it. But a
        // release up to 0.4 writes no notes, so in its archive that doubt would never end. Therefore an end without a
        // note yields without a proof, if it is behind.
        let is_behind = !self.reads_data || self.reach(end) < self.reach(newest[0]);
        Ok(shown.or((is_behind && self.graph.sequence(&end).is_none()).then_some(true)))
    }

    fn has_outlived(&self, end: End, newest: &[End]) -> bool {
        let furthest = newest[0];
        let latest_ms = newest.iter().map(End::latest_ms).fold(0, i64::max);
        let lead_ms = self.graph.confirmed_ms(&end, &furthest) - latest_ms;
        match (end, furthest, self.graph.sequence(&end)) {
            // A listing does not compare the data of two snapshots. If the snapshot with the lower revision has the
            // later time or the later note, it was saved last, so the cluster may have been rolled back in between.
            (End::Base(one), End::Base(other), Some(own))
                if !self.reads_data && one.is_saved && other.is_saved =>
            {
                lead_ms > 0 || self.graph.sequence(&furthest).is_some_and(|others| own > others)
            }
            (_, _, Some(_)) => lead_ms > 0,
            // This end has no note. `ranks` has already weighed the clocks of different timelines, so only two segments
            // of one timeline remain to be compared.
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
            // Notes are applied from the newest to the oldest, and a note is skipped if its writer's end is already
            // covered. That writer has seen no more than the writer that covers it. Without the skip, two writers whose
            // notes cover each other would both be removed, and no end would remain.
            let own = ends.iter().copied().filter(|end| note.is_reached_by(end));
            let own = own.max_by_key(|end| (end.timeline(), *end));
            let Some(own) = own.filter(|_| ends.len() > 1) else { continue };
            let cover = self.learned.covers.get(note).ok_or(Need::Order(*note))?;
            // One connection can leave three ends, in this order: the segment that drains the previous timeline, its
            // base, and its segment in the new timeline. Its note was written before all three, and cannot name them.
            // So the last of them covers the earlier ones here.
            let is_earlier_part = |end: &End| match own {
                // A base is matched to a note only by its time and revision. A base in another timeline belongs to
                // another writer, which has read the same revision in the same millisecond.
                End::Chunk(id, _) if matches!(end, End::Base(base) if base.timeline != id) => false,
                End::Chunk(..) => note.is_from_writer_of(end),
                End::Base(_) => note.is_from_writer_of(end) && !note.is_reached_by(end),
            };
            ends.retain(|end| *end == own || !cover.has(end) && !is_earlier_part(end));
        }
        Ok(ends)
    }

    /// Removes the ends that the ranks show to be past, for an archive in which some open end has no note.
    ///
    /// Returns the remaining ends, or a final [`Head`] if the ranks find no timeline, a lost timeline or a doubt.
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

        // Old and new binaries may have written to the archive in turn. If the winner of the ranks has a note, the ends
        // with notes are compared as usual. The ranks may overrule such ends only in favour of an old release that
        // began later, as after a downgrade.
        open.retain(|end| !end.may_be_stale());
        let is_noted = |end: &End| self.sequence(end).is_some();
        if is_noted(&furthest) && open.iter().any(is_noted) {
            // An end without a note need not come from an old release: retention may have deleted the note of a writer
            // whose first upload was slow. So keep such an end if it goes further, or its writes would be lost.
            let is_further = |end: &End| self.position(end) > self.position(&furthest);
            open.retain(|end| is_noted(end) || is_further(end) || own.contains(end));
            return Ok(Ok(open));
        }
        // The ranks do not show that the winner began after an end with the same or a higher rank. If that end has a
        // note and writes that the winner lacks, a person must choose.
        for end in open.iter().filter(|end| is_noted(end) && end.timeline().rank() >= id.rank()) {
            if self.comes_from(&[furthest], end)? == Some(false) {
                return Ok(Err(Head::Doubt(UNORDERED, vec![furthest, *end])));
            }
        }

        // Two archivers may have written the same state to two timelines, and the winner's timeline may have lost its
        // path. Keep the equal ends, so that the restore can take whichever has a path.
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
    /// Retention may delete the note of a slow writer, whose end then looks like that of an old release and brings the
    /// ranks into play. The ranks ignore notes, so they may take a damaged timeline for the newest although a note
    /// covers it, and refuse an intact newest state. Overruling the ranks is safe here, because notes cover all other
    /// ends, and no open end has to yield to another.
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
        // Prefer the name that a saved snapshot's state has in a timeline. `status` shows users that timeline, and the
        // timeline may reach the state from another base if the snapshot proves corrupt.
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
    /// The result may lack writes, so `resume` asks for it only after a person has chosen this archive.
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

    /// Returns the open ends among restorable ones, after reading their paths. Among the ends without a note, only the
    /// one in the highest timeline counts.
    ///
    /// A read that finds a defect changes the graph, so the repeated question no longer sees that end as restorable.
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

    /// Returns the sequence number of the first order note of an end's writer. It is `None` for a release up to 0.4,
    /// for a save without a quorum, and after the loss of the note.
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

    /// Returns the last time at which the writer of `end` saw that the cluster had not reached `further`, by its clock.
    ///
    /// If that time is later than the time of `further`, the cluster may have been rolled back. Both a chunk's span and
    /// the read in an order note give such a time.
    pub(super) fn confirmed_ms(&self, end: &End, further: &End) -> i64 {
        let End::Chunk(_, chunk) = end else { return end.latest_ms() };
        let own =
            self.orders.iter().filter(|it| it.writer == chunk.writer && it.revision <= chunk.last);
        // A connection that drains a timeline has read newer users than that timeline has, so its note does not confirm
        // the drained state. The note still counts if the revision alone shows that the cluster was behind `further`.
        let own = own.filter(|it| it.timeline <= end.timeline() || chunk.last < further.revision());
        own.map(|note| note.time_ms).fold(chunk.span.to_ms, i64::max)
    }
}

/// Orders ends without notes by their names. Returns the end with the highest revision, and then each segment that has
/// a later time, because such a segment may have seen a rollback.
fn open_by_times(mut open: Vec<End>) -> Vec<End> {
    let is_chunk = |end: &End| matches!(end, End::Chunk(..));
    let furthest =
        open.iter().copied().max_by_key(|end| (end.revision(), is_chunk(end), end.latest_ms()));
    let Some(furthest) = furthest else { return open };
    open.retain(|end| is_chunk(end) && end.latest_ms() > furthest.latest_ms());
    open.insert(0, furthest);
    open
}
