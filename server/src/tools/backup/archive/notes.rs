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
//! A note of a defect changes what `status` offers, and makes the archiver take a new base. A restore does not rely
//! on it, so a repaired object works at once.

use super::names::{fields, hex, revision, time};
use super::{Archive, ArchiveError, BaseName, ChunkName, Seen, Span, TimelineId};

pub(super) const NOTES: &str = "notes";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Note {
    Base(BaseName),
    Chunk(TimelineId, ChunkName),
    /// A clock was wrong, before or after the start of this timeline. So these times are in dispute.
    Clock(TimelineId, Span),
    /// The only note with a content. See [`order`](super::order).
    Order(OrderName),
    /// An announcement, with the random number of its command. See [`gate`](super::gate).
    Delete(u32, Victim),
}

/// A linearizable read of a writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct OrderName {
    /// Above the numbers of all notes that the writer has listed.
    pub(crate) sequence: u64,
    /// The writer's first timeline with the users that it has read.
    pub(crate) timeline: TimelineId,
    /// 0 for a save.
    pub(crate) writer: u32,
    pub(crate) revision: i64,
    /// A base with this time and this revision has the state that was read.
    pub(crate) time_ms: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Victim {
    Base(BaseName),
    /// The chunks that end below this revision.
    Chunks(TimelineId, i64),
}

impl Note {
    pub(super) fn path(&self) -> String {
        format!("{NOTES}/{}", self.file_name())
    }

    pub(super) fn order(&self) -> Option<OrderName> {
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

    pub(super) fn parse(text: &str) -> Option<Self> {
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

impl Archive {
    pub(crate) async fn add_note(&self, note: &Note) -> Result<(), ArchiveError> {
        self.add(&note.path(), bytes::Bytes::new()).await
    }

    /// Records the order. The writer calls this before it stores the state, so that no reader takes it for a release.
    pub(crate) async fn add_order(&self, name: OrderName, seen: &Seen) -> Result<(), ArchiveError> {
        self.add(&Note::Order(name).path(), seen.encode(name)).await
    }
}
