//! Notes: objects that record what the other names cannot show. Releases ignore the notes that they do not know.
//!
//! ```text
//! notes/base-NAME                `verify` or retention could not read this base
//! notes/chunk-TIMELINE-NAME      `verify` could not read this chunk, or found it missing
//! notes/clock-TIMELINE-FROM-TO   this timeline began at FROM, when the archive had times up to TO
//! notes/order-SEQUENCE-TIMELINE-WRITER-REVISION-TIME     this state is later than the ends in the note
//! notes/delete-RANDOM-base-NAME                          a deletion may remove this base
//! notes/delete-RANDOM-chunks-TIMELINE-REVISION           a deletion may remove the chunks that end below REVISION
//! ```
//!
//! A note of a defect changes what `status` offers, and makes the archiver take a new base. A restore reads the object
//! anyway instead of trusting the note, so an object that a user has repaired works at once.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use bytes::Bytes;

use super::names::{
    BaseName, ChunkName, End, Identity, Span, TimelineId, fields, hex, revision, time,
};

pub(crate) const NOTES: &str = "notes";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Note {
    Base(BaseName),
    Chunk(TimelineId, ChunkName),
    /// This timeline began with a clock that was behind the archive. Either that clock or the earlier one was wrong, so
    /// the times in the span are *disputed*.
    Clock(TimelineId, Span),
    /// An order note, which is the only note with a content. See `model::order`.
    Order(OrderName),
    /// An announcement, with the random number of its command. See `model::gate`.
    Delete(u32, Victim),
}

/// The name of an order note. It describes the linearizable read that the writer made after listing the archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OrderName {
    /// Above the numbers of all notes that the writer has listed.
    pub(crate) sequence: u64,
    /// The writer's first timeline with the users that it has read.
    pub timeline: TimelineId,
    /// 0 for a save.
    pub(crate) writer: u32,
    pub revision: i64,
    /// A base with this time and this revision has the state that was read.
    pub time_ms: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Victim {
    Base(BaseName),
    /// The chunks that end below this revision.
    Chunks(TimelineId, i64),
}

impl Note {
    pub fn path(&self) -> String {
        format!("{NOTES}/{}", self.file_name())
    }

    pub(crate) fn order(&self) -> Option<OrderName> {
        if let Self::Order(name) = self { Some(*name) } else { None }
    }

    fn file_name(&self) -> String {
        match self {
            Self::Base(base) => format!("base-{}", base.file_name()),
            Self::Chunk(id, chunk) => format!("chunk-{id}-{}", chunk.file_name()),
            Self::Clock(id, span) => format!("clock-{id}-{}-{}", span.from_ms, span.to_ms),
            Self::Order(OrderName { sequence, timeline, writer, revision, time_ms }) => {
                format!("order-{sequence}-{timeline}-{writer:08x}-{revision}-{time_ms}")
            }
            Self::Delete(random, Victim::Base(base)) => {
                format!("delete-{random:08x}-base-{}", base.file_name())
            }
            Self::Delete(random, Victim::Chunks(id, below)) => {
                format!("delete-{random:08x}-chunks-{id}-{below}")
            }
        }
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let note = match text.split_once('-')? {
            ("base", name) => Self::Base(BaseName::parse(name)?),
            ("chunk", rest) => {
                let (id, name) = rest.split_once('-')?;
                Self::Chunk(id.parse().ok()?, ChunkName::parse(name)?)
            }
            ("clock", rest) => {
                let [id, from, to] = fields(rest)?;
                Self::Clock(id.parse().ok()?, Span { from_ms: time(from)?, to_ms: time(to)? })
            }
            ("order", rest) => {
                let [sequence, id, writer, read, time_ms] = fields(rest)?;
                Self::Order(OrderName {
                    sequence: sequence.parse().ok()?,
                    timeline: id.parse().ok()?,
                    writer: hex(writer)?.try_into().ok()?,
                    revision: revision(read)?,
                    time_ms: time(time_ms)?,
                })
            }
            ("delete", rest) => {
                let (random, rest) = rest.split_once('-')?;
                let victim = match rest.strip_prefix("base-") {
                    Some(name) => Victim::Base(BaseName::parse(name)?),
                    None => {
                        let [_, id, below] = fields(rest)?;
                        Victim::Chunks(id.parse().ok()?, revision(below)?)
                    }
                };
                Self::Delete(hex(random)?.try_into().ok()?, victim)
            }
            _ => return None,
        };
        (note.file_name() == text).then_some(note)
    }
}

/// The archive as a writer has listed it, before its linearizable read.
#[derive(Clone, Debug, Default)]
pub struct Seen {
    /// The highest ID that any object names.
    pub(crate) highest: Option<TimelineId>,
    /// The number for the writer's note.
    pub(crate) sequence: u64,
    /// Ascending.
    pub(crate) ends: Vec<End>,
}

impl Seen {
    /// Returns the content of a note: the path of each end on a line, and a line with a checksum.
    pub fn encode(&self, name: OrderName) -> Bytes {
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
pub(crate) struct Cover {
    /// The time and identity of each base, instead of its name. Retention may replace a snapshot by a copy, which has
    /// another name but the same time and identity, and must stay covered.
    bases: Vec<(i64, Identity)>,
    chunks: BTreeMap<(TimelineId, u32), ChunkName>,
}

impl Cover {
    pub(crate) fn decode(name: OrderName, bytes: &[u8]) -> Option<Self> {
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

    pub(crate) fn has(&self, end: &End) -> bool {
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
    pub(crate) fn is_from_writer_of(&self, end: &End) -> bool {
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
    pub(crate) fn is_reached_by(&self, end: &End) -> bool {
        let is_in_timeline = matches!(end, End::Base(_)) || end.timeline() >= self.timeline;
        self.is_from_writer_of(end) && is_in_timeline && end.revision() >= self.revision
    }
}
