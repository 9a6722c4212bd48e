//! Notes: empty objects that record what the other names cannot show. Release 0.2 ignores them.
//!
//! ```text
//! notes/base-NAME                `verify` or retention could not read this base
//! notes/chunk-TIMELINE-NAME      `verify` could not read this chunk, or found it missing
//! notes/clock-TIMELINE-FROM-TO   this timeline began at FROM, when the archive had times up to TO
//! ```
//!
//! A note of a defect changes what `status` offers, and makes the archiver take a new base. A restore does not rely
//! on it, so a repaired object works at once.

use super::names::{fields, time};
use super::{Archive, ArchiveError, BaseName, ChunkName, Span, TimelineId};

pub(super) const NOTES: &str = "notes";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Note {
    Base(BaseName),
    Chunk(TimelineId, ChunkName),
    /// A clock was wrong, before or after the start of this timeline. So these times are in dispute.
    Clock(TimelineId, Span),
}

impl Note {
    pub(super) fn path(&self) -> String {
        format!("{NOTES}/{}", self.file_name())
    }

    fn file_name(&self) -> String {
        match self {
            Self::Base(base) => format!("base-{}", base.file_name()),
            Self::Chunk(id, chunk) => format!("chunk-{id}-{}", chunk.file_name()),
            Self::Clock(id, span) => format!("clock-{id}-{}-{}", span.from_ms, span.to_ms),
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
            _ => return None,
        };
        (note.file_name() == text).then_some(note)
    }
}

impl Archive {
    pub(crate) async fn add_note(&self, note: &Note) -> Result<(), ArchiveError> {
        self.add(&note.path(), bytes::Bytes::new()).await
    }
}
