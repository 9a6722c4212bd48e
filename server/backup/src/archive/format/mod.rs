//! The names and the bytes of an archive's objects. Pure.
//! `docs/contributing/archive-format.md` specifies them.
//!
//! ```text
//! names       the names of timelines, bases and chunks
//! signature   digests of states
//! chunk       the bytes of a chunk
//! notes       records of order, deletions, corrupt objects and clocks that were set back
//! listing     all names of an archive
//! ```

mod chunk;
mod listing;
mod names;
mod notes;
mod signature;

pub use self::chunk::Changes;
pub(crate) use self::chunk::{Chunk, Draft, MAGIC, OBJECT_BYTES_MAX};
pub(crate) use self::listing::{Listing, Names, last_chunks};
pub(crate) use self::names::{
    BASES, BaseName, CHUNKS, ChunkName, DELAY_MS_MAX, End, Identity, TIMELINES, TimelineName,
    chunks_of,
};
pub use self::names::{Reason, Span, TimelineId, now_ms, random, time_text, users_version};
pub(crate) use self::notes::{Cover, NOTES, Note, OrderName, Seen, Victim};
pub(crate) use self::signature::{
    LiveKeys, NO_ROWS, Signature, UNKNOWN, extend_fingerprint, users_digest,
};
