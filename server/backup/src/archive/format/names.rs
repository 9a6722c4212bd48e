//! The names of an archive's objects.
//!
//! ```text
//! timelines/TIMELINE-CLUSTER-USERS-REASON
//! bases/TIME-REVISION-FINGERPRINT-CLUSTER-USERS-TIMELINE.db       or .link, or .stale
//! chunks/TIMELINE/LAST-AFTER-SEEN-FROM-TO-WRITER
//! ```
//!
//! A name parses only if it is exactly the name that a writer would choose. Its numbers are bounded, so that
//! arithmetic on them cannot overflow.

use std::fmt;
use std::str::FromStr;

use chrono::{DateTime, SecondsFormat, Utc};

pub(crate) const TIMELINES: &str = "timelines";
pub(crate) const BASES: &str = "bases";
pub(crate) const CHUNKS: &str = "chunks";

/// The time by which an archiver may see a revision after its commit. Clocks that differ by less count as equal.
pub(crate) const DELAY_MS_MAX: i64 = 5000;
/// The end of the year 9999.
const TIME_MS_MAX: i64 = 253_402_300_799_999;
const REVISION_MAX: i64 = i64::MAX / 2;
/// The random bits of a timeline's ID.
const RANDOM_BITS: u32 = 20;

/// Returns the milliseconds since 1970, rounded down.
pub fn now_ms() -> i64 {
    Utc::now().timestamp_millis().max(1)
}

/// Returns a time like `2026-12-26T01:00:00.123Z`.
pub fn time_text(time_ms: i64) -> String {
    let time = DateTime::from_timestamp_millis(time_ms).unwrap_or_default();
    time.to_rfc3339_opts(SecondsFormat::Millis, true)
}

/// Returns a number that each change of users raises. Enabling authentication keeps etcd's auth revision.
pub fn users_version(auth_revision: u64, is_enabled: bool) -> u64 {
    auth_revision.saturating_mul(2) | u64::from(is_enabled)
}

/// A *rank*, followed by random bits.
///
/// The first rank in an archive is a time in milliseconds. Each later timeline or saved snapshot gets the rank after
/// the highest one that its writer has listed. So a higher rank began after a lower rank that it has seen, whatever the
/// clocks show. Two writers that list the archive at the same time get equal ranks, and the random bits keep their IDs
/// apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TimelineId(u64);

impl TimelineId {
    /// Returns an ID that ranks above `highest`.
    pub(crate) fn above(highest: Option<Self>, now_ms: i64, random: u32) -> Self {
        let rank = highest.map_or(now_ms.cast_unsigned(), |highest| highest.rank() + 1);
        let rank = rank.min(u64::MAX >> RANDOM_BITS);
        Self(rank << RANDOM_BITS | u64::from(random % (1 << RANDOM_BITS)))
    }

    /// Returns the ID by which a user names one writer's branch of a forked timeline, as a value of `--timeline`.
    ///
    /// The ID is only computed, and appears in no object's name.
    pub fn branch(self, writer: u32) -> Self {
        Self(self.0 ^ u64::from(writer))
    }

    pub(crate) fn rank(self) -> u64 {
        self.0 >> RANDOM_BITS
    }
}

/// Returns a number that tells this writer from other writers.
pub fn random() -> u32 {
    getrandom::u32().unwrap_or_else(|_| std::process::id())
}

impl fmt::Display for TimelineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for TimelineId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        hex(text).map(Self).ok_or("expected an ID that `quorate snapshot status` shows")
    }
}

/// Why a timeline began.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    First,
    Cluster,
    Users,
    Compacted,
    Diverged,
    Unproven,
    Oversized,
    Saved,
}

const REASONS: [(Reason, &str, &str); 8] = [
    (Reason::First, "first", "an archiver found no timeline"),
    (Reason::Cluster, "cluster", "the cluster ID changed"),
    (Reason::Users, "users", "users or roles changed"),
    (Reason::Compacted, "compacted", "a compaction overtook the archiver"),
    (Reason::Diverged, "diverged", "the cluster has another history, as after a restore"),
    (
        Reason::Unproven,
        "unproven",
        "the last archived revision could not be compared, or a clock was set back",
    ),
    (Reason::Oversized, "oversized", "a revision was too large for a chunk"),
    (Reason::Saved, "saved", "no archiver had recorded the revision of a saved snapshot"),
];

impl Reason {
    fn word(self) -> &'static str {
        REASONS[self as usize].1
    }

    /// Whether the archiver has proven that the cluster left the earlier history.
    pub(crate) fn is_break(self) -> bool {
        matches!(self, Self::Cluster | Self::Diverged)
    }

    pub fn text(self) -> &'static str {
        REASONS[self as usize].2
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TimelineName {
    pub id: TimelineId,
    pub cluster: u64,
    /// See [`users_version`].
    pub users: u64,
    pub reason: Reason,
}

impl TimelineName {
    pub fn path(&self) -> String {
        let Self { id, cluster, users, reason } = self;
        format!("{TIMELINES}/{id}-{cluster:016x}-{users}-{}", reason.word())
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let [id, cluster, users, word] = fields(text)?;
        let (reason, ..) = *REASONS.iter().find(|(_, known, _)| *known == word)?;
        let (id, cluster, users) = (id.parse().ok()?, hex(cluster)?, users.parse().ok()?);
        Some(Self { id, cluster, users, reason }).filter(|name| is_named(&name.path(), text))
    }
}

/// The place of a snapshot in a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Identity {
    pub revision: i64,
    pub fingerprint: u32,
    /// See [`users_version`].
    pub users: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BaseName {
    /// A time at which the snapshot's revision was committed already.
    pub time_ms: i64,
    pub identity: Identity,
    pub cluster: u64,
    /// The timeline of an archiver's base. A saved snapshot gets a new ID here, which gives it a rank. The snapshot
    /// appears as a timeline with that ID only if no archiver's timeline has its state.
    pub timeline: TimelineId,
    /// Whether the object is a link to a snapshot of `save --archive`.
    pub(crate) is_saved: bool,
    /// Whether a saved snapshot came from a member that no quorum had confirmed. Releases 0.2 and 0.3 ignore its link.
    pub may_be_stale: bool,
}

impl BaseName {
    pub fn path(&self) -> String {
        format!("{BASES}/{}", self.file_name())
    }

    pub(super) fn file_name(&self) -> String {
        let Self { time_ms, identity, cluster, timeline, is_saved, may_be_stale } = self;
        let Identity { revision, fingerprint, users } = identity;
        let extension = match (is_saved, may_be_stale) {
            (false, _) => "db",
            (true, false) => "link",
            (true, true) => "stale",
        };
        format!(
            "{time_ms}-{revision}-{fingerprint:08x}-{cluster:016x}-{users}-{timeline}.{extension}"
        )
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (stem, extension) = text.split_once('.')?;
        let [time_ms, number, fingerprint, cluster, users, timeline] = fields(stem)?;
        let identity = Identity {
            revision: revision(number)?,
            fingerprint: hex(fingerprint)?.try_into().ok()?,
            users: users.parse().ok()?,
        };
        let (time_ms, cluster, timeline) = (time(time_ms)?, hex(cluster)?, timeline.parse().ok()?);
        let is_saved = extension != "db";
        let may_be_stale = extension == "stale";
        Some(Self { time_ms, identity, cluster, timeline, is_saved, may_be_stale })
            .filter(|name| is_named(&name.path(), text))
    }

    /// Returns the name under which a timeline keeps a copy of this saved snapshot.
    pub(crate) fn copy_in(self, timeline: TimelineId) -> Self {
        Self { timeline, is_saved: false, ..self }
    }

    /// Whether the names allow this base to belong to a timeline. For a saved snapshot that is not enough, because a
    /// rolled-back cluster has the same names. The caller must also compare the signatures.
    pub(crate) fn may_belong_to(&self, timeline: &TimelineName) -> bool {
        (self.is_saved || self.timeline == timeline.id)
            && (self.cluster, self.identity.users) == (timeline.cluster, timeline.users)
    }
}

/// A period for which an archiver has confirmed that it saw each revision in time, so that a restore can find the
/// revision of any time in it. Both ends are included. The default is an empty period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Span {
    pub from_ms: i64,
    pub to_ms: i64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChunkName {
    /// The revision before the first revision of the chunk.
    pub after: i64,
    /// The last revision. It equals `after` in a heartbeat.
    pub last: i64,
    /// The time of revision `last`.
    pub seen_ms: i64,
    /// The span may begin in earlier chunks.
    pub span: Span,
    /// A random number of the archiver's connection.
    pub(crate) writer: u32,
}

impl Span {
    pub fn contains(&self, time_ms: i64) -> bool {
        (self.from_ms..=self.to_ms).contains(&time_ms)
    }

    /// Returns the times that both spans have.
    pub(crate) fn overlap(self, other: Self) -> Option<Self> {
        let from_ms = self.from_ms.max(other.from_ms);
        let to_ms = self.to_ms.min(other.to_ms);
        (from_ms <= to_ms).then_some(Self { from_ms, to_ms })
    }

    /// Returns the times before and after `other`.
    pub(crate) fn without(self, other: Self) -> impl Iterator<Item = Self> {
        let before = Self { to_ms: self.to_ms.min(other.from_ms - 1), ..self };
        let after = Self { from_ms: self.from_ms.max(other.to_ms + 1), ..self };
        [before, after].into_iter().filter(|rest| rest.from_ms <= rest.to_ms)
    }
}

impl ChunkName {
    pub fn path(&self, timeline: TimelineId) -> String {
        format!("{}/{}", chunks_of(timeline), self.file_name())
    }

    pub(super) fn file_name(&self) -> String {
        let Self { after, last, seen_ms, span: Span { from_ms, to_ms }, writer } = self;
        format!("{last:019}-{after}-{seen_ms}-{from_ms}-{to_ms}-{writer:08x}")
    }

    /// Returns a text that sorts before exactly the chunks that end at `revision` or later.
    pub(crate) fn start(revision: i64) -> String {
        if revision > 0 { format!("{revision:019}") } else { String::new() }
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let [last, after, seen_ms, from_ms, to_ms, writer] = fields(text)?;
        let name = Self {
            after: revision(after)?,
            last: revision(last)?,
            seen_ms: time(seen_ms)?,
            span: Span { from_ms: time(from_ms)?, to_ms: time(to_ms)? },
            writer: hex(writer)?.try_into().ok()?,
        };
        let is_ordered = name.after <= name.last && name.span.from_ms <= name.span.to_ms;
        // An archive has many chunks, and formatting each name again would double the time of a listing.
        let has_padding =
            [after, seen_ms, from_ms, to_ms].iter().any(|it| it.len() > 1 && it.starts_with('0'));
        let has_widths = last.len() == 19 && writer.len() == 8 && !has_padding;
        let has_digits = text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f' | b'-'));
        (is_ordered && has_widths && has_digits).then_some(name)
    }

    /// Returns the last time in the name.
    pub(crate) fn latest_ms(&self) -> i64 {
        self.seen_ms.max(self.span.to_ms)
    }

    /// Orders the chunks of one writer.
    pub fn reach(&self) -> (i64, i64) {
        (self.last, self.span.to_ms)
    }

    /// Whether this chunk has all revisions and times of another chunk, so that it can replace that chunk.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        let is_same_span = self.writer == other.writer && self.span.from_ms == other.span.from_ms;
        let has_revisions = self.after <= other.after && other.last <= self.last;
        is_same_span && has_revisions && other.span.to_ms <= self.span.to_ms
    }
}

/// A base, or the last chunk of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum End {
    Base(BaseName),
    Chunk(TimelineId, ChunkName),
}

impl End {
    pub fn path(&self) -> String {
        match self {
            Self::Base(base) => base.path(),
            Self::Chunk(id, chunk) => chunk.path(*id),
        }
    }

    pub(crate) fn parse(path: &str) -> Option<Self> {
        let (_, name) = path.split_once('/')?;
        match name.split_once('/') {
            Some((id, name)) => Some(Self::Chunk(id.parse().ok()?, ChunkName::parse(name)?)),
            None => BaseName::parse(name).map(Self::Base),
        }
    }

    pub(crate) fn timeline(&self) -> TimelineId {
        match self {
            Self::Base(base) => base.timeline,
            Self::Chunk(id, _) => *id,
        }
    }

    pub fn revision(&self) -> i64 {
        match self {
            Self::Base(base) => base.identity.revision,
            Self::Chunk(_, chunk) => chunk.last,
        }
    }

    /// Returns the last sign of life, by the writer's clock.
    pub(crate) fn latest_ms(&self) -> i64 {
        match self {
            Self::Base(base) => base.time_ms,
            Self::Chunk(_, chunk) => chunk.latest_ms(),
        }
    }

    pub(crate) fn may_be_stale(&self) -> bool {
        matches!(self, Self::Base(base) if base.may_be_stale)
    }
}

pub(crate) fn chunks_of(timeline: TimelineId) -> String {
    format!("{CHUNKS}/{timeline}")
}

fn is_named(path: &str, name: &str) -> bool {
    path.split_once('/').is_some_and(|(_, own)| own == name)
}

pub(super) fn fields<const N: usize>(text: &str) -> Option<[&str; N]> {
    let mut parts = text.split('-');
    let mut fields = [""; N];
    for field in &mut fields {
        *field = parts.next()?;
    }
    parts.next().is_none().then_some(fields)
}

pub(super) fn hex(text: &str) -> Option<u64> {
    u64::from_str_radix(text, 16).ok()
}

pub(super) fn revision(text: &str) -> Option<i64> {
    text.parse().ok().filter(|revision| (1..=REVISION_MAX).contains(revision))
}

pub(super) fn time(text: &str) -> Option<i64> {
    text.parse().ok().filter(|time_ms| (0..=TIME_MS_MAX).contains(time_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_exact_names_parse() {
        let chunk = "0000000000000000022-14-1700-1000-1900-0000abcd";
        assert_eq!(ChunkName::parse(chunk).unwrap().file_name(), chunk);
        assert!(ChunkName::start(22).as_str() < chunk && chunk < ChunkName::start(23).as_str());
        for (good, bad) in [
            ("-14-", "-23-"),
            ("-14-", "-+14-"),
            ("1000", "2000"),
            ("cd", "cd.bak"),
            ("-14-", "-014-"),
            ("cd", "CD"),
            ("022", "22"),
            ("0abcd", "abcd"),
        ] {
            assert_eq!(ChunkName::parse(&chunk.replace(good, bad)), None, "{bad}");
        }
        let base = "1700-10-0000beef-00000000000000c1-2-000000000000001f.link";
        assert!(BaseName::parse(base).unwrap().is_saved);
        assert!(BaseName::parse(&base.replace("link", "stale")).unwrap().may_be_stale);
        assert_eq!(BaseName::parse(&base.replace("link", "db.json")), None);
        for (reason, word, _) in REASONS {
            let timeline = format!("000000000000001f-00000000000000c1-2-{word}");
            assert_eq!(TimelineName::parse(&timeline).unwrap().reason, reason);
        }
    }
}
