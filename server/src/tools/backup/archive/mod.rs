//! A continuous backup: snapshots, and every revision after them. `docs/archives.md` specifies the format.
//!
//! A *timeline* is one history of one cluster with one set of users. Its revisions lie in *chunks*. A *base* is a
//! snapshot from which a restore can replay these chunks:
//!
//! ```text
//! bases          [10]                     [31]
//! chunks   (8..14] (14..22] (22..22] (22..35] (35..40]        restorable: 10 to 40
//!                  (14..25]    ^ a heartbeat, which confirms only times
//!                     ^ from a second archiver
//! ```
//!
//! # Which state a restore takes
//!
//! An *end* is a base, or the last chunk of one connection of an archiver. After a rollback, the end with the highest
//! revision may be an abandoned one. So each writer stores a note: "my state is later than the ends that I have listed".
//!
//! 1. A note removes the ends that it names. The other ends are *open*.
//! 2. Releases up to 0.4 wrote no notes. For their ends, the ranks of the timelines take the place of notes.
//! 3. [`newest`](super::newest) takes the furthest open end, if that has the writes of all others. Otherwise a person chooses.
//! 4. The planner finds a path from a base to that state. Without a path, the restore refuses, and takes no older state.
//!
//! # Invariants
//!
//! - An object appears whole, and never changes. Writers choose different names, so they need no lock.
//! - Each revision has a *signature* of the whole state. A reader joins two objects only at a revision for which both
//!   have the same signature. So does an archiver, when it continues a timeline.
//! - Writers record which state is later than which. A clock can only add a doubt.
//! - A deletion first proves that each state which must stay still has a path.
//! - The time of a revision is never earlier than its commit, and never earlier than the time of its predecessor.
//!
//! # The files, in reading order
//!
//! Each file uses only the files above it.
//!
//! ```text
//! error       tells a defect of one object from a failure of the command
//! format/     the names and the bytes of the objects
//! store       stores, lists and reads objects
//! base        stores and reads snapshots as bases
//! model/      the graph of states, and each decision: the order, the planner and the gate
//! reader      reads the objects that a question to the model needs
//! point       finds the state that a user asks for
//! replay      reads the rows of that state
//! restore     creates a data directory
//! history     lists revisions
//! excerpt     reads the history of some keys
//! verify      reads everything
//! merge       replaces many small chunks
//! retention   deletes
//! tip         decides whether a cluster continues the archive
//! inspection  the archiver's periodic survey
//! ```

mod base;
mod error;
mod excerpt;
mod format;
mod history;
mod inspection;
mod merge;
mod model;
mod point;
mod reader;
mod replay;
mod restore;
mod retention;
mod store;
mod tip;
mod verify;

pub(crate) use self::base::{Link, Snapshot};
pub(crate) use self::error::ArchiveError;
pub(crate) use self::excerpt::{Event, Excerpt, Stretch};
pub(crate) use self::format::{
    BaseName, Changes, ChunkName, DELAY_MS_MAX, Draft, End, Identity, LiveKeys, Note, OrderName,
    Reason, Seen, Signature, Span, TimelineId, TimelineName, now_ms, random, time_text,
    users_version,
};
pub(crate) use self::history::{Filter, Listed, history};
pub(crate) use self::inspection::{Relation, Surveyed, survey};
pub(crate) use self::merge::{MERGE_AGE_MS, merge};
pub(crate) use self::model::{ClusterOrder, Outline, Range, Segment, Target};
pub(crate) use self::point::Point;
pub(crate) use self::reader::Reader;
pub(crate) use self::replay::Report;
pub(crate) use self::retention::Expiry;
pub(crate) use self::store::Archive;
pub(crate) use self::tip::{Ends, Opening, list_for_save};
pub(crate) use self::verify::verify;
