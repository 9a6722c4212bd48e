//! Finds the newest state from the order that the writers have recorded. Pure.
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
use std::fmt::Write as _;

use bytes::Bytes;

use super::graph::{Answer, Graph, Need, Segment, State};
use super::planner::Allowed;
use super::{BaseName, ChunkName, Identity, Note, OrderName, Reason, TimelineId};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum End {
    Base(BaseName),
    Chunk(TimelineId, ChunkName),
}

impl End {
    pub(super) fn path(&self) -> String {
        match self {
            Self::Base(base) => base.path(),
            Self::Chunk(id, chunk) => chunk.path(*id),
        }
    }

    fn parse(path: &str) -> Option<Self> {
        let (_, name) = path.split_once('/')?;
        match name.split_once('/') {
            Some((id, name)) => Some(Self::Chunk(id.parse().ok()?, ChunkName::parse(name)?)),
            None => BaseName::parse(name).map(Self::Base),
        }
    }

    pub(super) fn timeline(&self) -> TimelineId {
        match self {
            Self::Base(base) => base.timeline,
            Self::Chunk(id, _) => *id,
        }
    }

    pub(super) fn revision(&self) -> i64 {
        match self {
            Self::Base(base) => base.identity.revision,
            Self::Chunk(_, chunk) => chunk.last,
        }
    }

    /// Returns the last sign of life, by the writer's clock.
    pub(super) fn latest_ms(&self) -> i64 {
        match self {
            Self::Base(base) => base.time_ms,
            Self::Chunk(_, chunk) => chunk.latest_ms(),
        }
    }

    pub(super) fn may_be_stale(&self) -> bool {
        matches!(self, Self::Base(base) if base.may_be_stale)
    }
}

/// The archive as a writer has listed it, before its linearizable read.
#[derive(Clone, Debug, Default)]
pub(crate) struct Seen {
    /// The highest ID that any object names.
    pub(crate) highest: Option<TimelineId>,
    /// The number for the writer's note.
    pub(crate) sequence: u64,
    /// Ascending.
    pub(crate) ends: Vec<End>,
}

impl Seen {
    /// Returns the content of a note: the path of each end on a line, and a line with a checksum.
    pub(super) fn encode(&self, name: OrderName) -> Bytes {
        let mut text: String = self.ends.iter().map(|end| end.path() + "\n").collect();
        let sum = checksum(name, &text);
        writeln!(text, "{sum:08x}").expect("a string takes any text");
        text.into()
    }
}

fn checksum(name: OrderName, lines: &str) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(Note::Order(name).path().as_bytes()), lines.as_bytes())
}

/// The ends that a note names.
#[derive(Clone, Debug, Default)]
pub(super) struct Cover {
    /// Retention's copy of a snapshot has the time and the identity of its link.
    bases: Vec<(i64, Identity)>,
    chunks: BTreeMap<(TimelineId, u32), ChunkName>,
}

impl Cover {
    pub(super) fn decode(name: OrderName, bytes: &[u8]) -> Option<Self> {
        let text = str::from_utf8(bytes).ok()?;
        let (lines, sum) = text.split_at_checked(text.len().checked_sub("01234567\n".len())?)?;
        if sum != format!("{:08x}\n", checksum(name, lines)) {
            return None;
        }
        let mut cover = Self::default();
        for end in lines.lines().filter_map(End::parse) {
            match end {
                End::Base(base) => cover.bases.push((base.time_ms, base.identity)),
                End::Chunk(id, chunk) => cover.chunks.extend([((id, chunk.writer), chunk)]),
            }
        }
        Some(cover)
    }

    fn has(&self, end: &End) -> bool {
        match end {
            End::Base(base) => self.bases.contains(&(base.time_ms, base.identity)),
            End::Chunk(id, chunk) => {
                self.chunks.get(&(*id, chunk.writer)).is_some_and(|it| chunk.reach() <= it.reach())
            }
        }
    }
}

impl OrderName {
    /// Whether the note's writer has stored this end.
    pub(super) fn is_from_writer_of(&self, end: &End) -> bool {
        match end {
            End::Base(base) => {
                let is_same_read =
                    (base.time_ms, base.identity.revision) == (self.time_ms, self.revision);
                is_same_read && !base.may_be_stale
            }
            End::Chunk(_, chunk) => chunk.writer == self.writer,
        }
    }

    /// Whether an end has the state that the note's writer has read, or a later state.
    fn is_reached_by(&self, end: &End) -> bool {
        let is_in_timeline = matches!(end, End::Base(_)) || end.timeline() >= self.timeline;
        self.is_from_writer_of(end) && is_in_timeline && end.revision() >= self.revision
    }
}

/// The ends that have the newest state, or else the ends among which a person must choose.
pub(super) type Verdict = Result<Vec<End>, Vec<End>>;

impl Graph {
    /// Returns the state of an end, unless its timeline lacks its object in `timelines/`.
    pub(super) fn state_of(&self, end: &End) -> Option<State> {
        let timeline = self.timelines.get(&end.timeline()).copied();
        match *end {
            End::Base(base) => (base.is_saved || timeline.is_some()).then_some(State::Base(base)),
            End::Chunk(_, ChunkName { writer, last, .. }) => {
                Some(State::Followed(Segment { timeline: timeline?, writer }, last))
            }
        }
    }

    /// Returns the revision and the version of the users.
    pub(super) fn position(&self, end: &End) -> (i64, u64) {
        (end.revision(), self.state_of(end).map_or(0, State::users))
    }

    /// Returns the number of the first note of an end's writer. A release writes no note.
    pub(super) fn sequence(&self, end: &End) -> Option<u64> {
        self.orders.iter().find(|note| note.is_from_writer_of(end)).map(|note| note.sequence)
    }

    /// Returns the rank at which an archiver has last found another history before an end, or 0.
    pub(super) fn break_rank(&self, end: &End) -> u64 {
        let breaks = self.timelines.values().filter(|timeline| timeline.reason == Reason::Diverged);
        breaks.map(|it| it.id.rank()).rfind(|rank| *rank <= end.timeline().rank()).unwrap_or(0)
    }

    /// Returns the ends that are, or may be, of a cluster. The link to a deleted snapshot is no end.
    pub(super) fn ends_of(&self, cluster: Option<u64>) -> Vec<End> {
        let is_meant = |found: u64| cluster.is_none_or(|cluster| cluster == found);
        let mut ends = self.ends.clone();
        ends.retain(|end| match end {
            End::Base(base) => is_meant(base.cluster) && !self.is_gone(base),
            End::Chunk(id, _) => self.timelines.get(id).is_none_or(|it| is_meant(it.cluster)),
        });
        ends
    }

    /// Returns the allowed bases with a quorum, and the last chunk with a path in each segment.
    pub(super) fn restorable_ends(&self, is_allowed: Allowed<'_>) -> Answer<Vec<End>> {
        let mut lasts = BTreeMap::new();
        for id in self.timelines.keys() {
            for part in self.reachable(*id, is_allowed)? {
                lasts.insert(part.run.segment, End::Chunk(*id, part.run.last_chunk()));
            }
        }
        let bases =
            self.bases.iter().filter(|it| self.defect(it).is_none() && is_allowed(it.timeline, it));
        let bases = bases.map(|base| End::Base(*base)).filter(|end| self.state_of(end).is_some());
        Ok(bases.chain(lasts.into_values()).collect())
    }

    /// Removes the ends that the note of another of these ends covers. At least one end stays.
    pub(super) fn open(&self, mut ends: Vec<End>) -> Answer<Vec<End>> {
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

    /// Compares open ends with a quorum.
    pub(super) fn newest_among(&self, open: &[End]) -> Answer<Verdict> {
        let Some(furthest) = open.iter().max_by_key(|end| self.position(end)) else {
            return Ok(Err(Vec::new()));
        };
        let mut newest = Vec::new();
        let mut others = Vec::new();
        for end in open.iter().rev() {
            let is_level = self.position(end) == self.position(furthest);
            match end == furthest || is_level && self.comes_from(&[*furthest], end)? == Some(true) {
                true => newest.push(*end),
                false => others.push(*end),
            }
        }
        let mut candidates = vec![*furthest];
        for end in others {
            let confirmed_ms = self.confirmed_ms(&end, furthest);
            let has_outlived = newest.iter().all(|it| it.latest_ms() < confirmed_ms);
            if has_outlived || self.comes_from(&newest, &end)? != Some(true) {
                candidates.push(end);
            }
        }
        Ok(if candidates.len() == 1 { Ok(newest) } else { Err(candidates) })
    }

    /// Compares the open ends of one timeline, if a release has written some. Only a later time speaks for a shorter end.
    pub(super) fn newest_without_notes(&self, open: &[End]) -> Answer<Verdict> {
        let is_chunk = |end: &End| matches!(end, End::Chunk(..));
        let Some(furthest) =
            open.iter().max_by_key(|it| (it.revision(), is_chunk(it), it.latest_ms()))
        else {
            return Ok(Err(Vec::new()));
        };
        let mut candidates = vec![*furthest];
        for end in open.iter().filter(|end| is_chunk(end) && end.latest_ms() > furthest.latest_ms())
        {
            let has_outlived =
                furthest.latest_ms() + super::DELAY_MS_MAX < self.confirmed_ms(end, furthest);
            if is_chunk(furthest) && has_outlived
                || self.comes_from(&[*furthest], end)? == Some(false)
            {
                candidates.push(*end);
            }
        }
        Ok(if candidates.len() == 1 { Ok(candidates) } else { Err(candidates) })
    }

    /// Whether names alone show that an open end was current after `furthest`, although it lies behind. Needs no key.
    pub(super) fn is_disputed(&self, open: &[End], furthest: &End) -> bool {
        let (level, behind): (Vec<&End>, Vec<&End>) =
            open.iter().partition(|end| self.position(end) == self.position(furthest));
        let latest_ms = level.iter().map(|end| end.latest_ms()).max().unwrap_or(0);
        behind.into_iter().any(|end| {
            let lead_ms = self.confirmed_ms(end, furthest) - latest_ms;
            match (end, furthest, self.sequence(end).zip(self.sequence(furthest))) {
                (End::Base(_), End::Base(_), Some((own, other))) => lead_ms > 0 || own > other,
                (_, _, Some(_)) => lead_ms > 0,
                (End::Chunk(id, _), End::Chunk(other, _), None) => {
                    id == other && lead_ms > super::DELAY_MS_MAX
                }
                (_, _, None) => false,
            }
        })
    }

    /// Returns whether the one state of the ends `later` comes from an end, or `None` if no readable object shows that.
    pub(super) fn comes_from(&self, later: &[End], end: &End) -> Answer<Option<bool>> {
        let Some(earlier) = self.state_of(end) else { return Ok(None) };
        for later in later.iter().filter_map(|it| self.state_of(it)) {
            if let Some(descends) = self.descends(later, earlier)? {
                return Ok(Some(descends));
            }
        }
        Ok(None)
    }

    /// Returns the last time at which the cluster had not got from `end` to `further`, by the clock of that end.
    fn confirmed_ms(&self, end: &End, further: &End) -> i64 {
        let End::Chunk(_, chunk) = end else { return end.latest_ms() };
        let own =
            self.orders.iter().filter(|it| it.writer == chunk.writer && it.revision <= chunk.last);
        // A connection that drains a timeline has read other users than that timeline has.
        let own = own.filter(|it| it.timeline <= end.timeline() || chunk.last < further.revision());
        own.map(|note| note.time_ms).fold(chunk.span.to_ms, i64::max)
    }
}
