//! A continuous backup: snapshots, and every revision after them.
//! `docs/contributing/archive-format.md` specifies the format.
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
//! An *end* is a base, or the last chunk of one connection of an archiver. The end with the highest revision is not
//! always the newest state: if the cluster is rolled back from revision 90 to 40 and goes on to 45, then 90 is
//! abandoned. So each *writer*, which is an archiver's connection or a `save --archive`, stores an *order note*: "my
//! state is later than the ends that I have listed". A restore then takes these steps:
//!
//! 1. It drops each end that an order note names. The remaining ends are *open*.
//! 2. Releases up to 0.4 wrote no order notes. If such a release has left an open end, the restore infers the order
//!    from the ranks of the timelines instead.
//! 3. [`newest`](super::newest) takes the furthest open end, if that end has the writes of all other open ends.
//!    Otherwise a person must choose.
//! 4. The planner finds a *path* to that state: a base, and the chunks that lead on from it. Without a path the restore
//!    refuses, because an older state would silently lack writes.
//! 5. If that state does not come from the earlier backups, as after a member has lost its disk, a person must choose.
//!
//! # Other terms
//!
//! - A *link* is a small object that makes a snapshot of `save --archive` a base, although it lies outside the archive.
//! - A *break* is a timeline that began because the archiver found another cluster ID or another history.
//! - An object is *offline* if the store has moved it to a class such as Glacier, from which it cannot be read at once.
//! - *Users* stands for users, roles and the switch for authentication. They change without a new revision, so a state
//!   has a version of the users beside its revision.
//!
//! # Invariants
//!
//! - An object appears whole, and never changes. Writers choose different names, so they need no lock.
//! - Each revision has a *signature* of the whole state. A reader joins two objects only at a revision for which both
//!   have the same signature. So does an archiver, when it continues a timeline.
//! - Writers record which state is later than which. A clock never overrules these records, and can only add a doubt.
//! - Before a deletion removes anything, it proves that each state which must stay has a path without the removed
//!   objects.
//! - The time of a revision is never earlier than its commit, and never earlier than the time of its predecessor.
//!
//! # The files, in reading order
//!
//! Each file uses only the files above it.
//!
//! ```text
//! error         tells a defect of one object from a failure of the command
//! format/       the names and the bytes of the objects
//! store         stores, lists and reads objects
//! base          stores and reads snapshots as bases
//! model/        the graph of states, and each decision: the order, the planner and the gate
//! reader        reads the objects that a question to the model needs
//! point         finds the state that a user asks for
//! replay        reads the rows of that state
//! restore       creates a data directory
//! history       lists revisions
//! excerpt       reads the history of some keys
//! verify        reads everything
//! merge         replaces many small chunks
//! search        finds the archive of which a snapshot is a base
//! announcement  tells concurrent deletions about each other
//! retention     deletes
//! tip           decides whether a cluster continues the archive
//! inspection    the archiver's periodic survey
//! ```

mod announcement;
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
mod search;
mod store;
mod tip;
mod verify;

pub(crate) use self::base::Link;
pub use self::base::Snapshot;
pub use self::error::ArchiveError;
pub use self::excerpt::{Event, Excerpt, Stretch};
pub(crate) use self::format::{
    BaseName, ChunkName, DELAY_MS_MAX, Draft, End, Identity, LiveKeys, Note, OrderName, Seen,
    Signature, TimelineName,
};
pub use self::format::{
    Changes, Reason, Span, TimelineId, now_ms, random, time_text, users_version,
};
pub use self::history::{Filter, Listed, history};
pub use self::inspection::{Relation, Surveyed, survey};
pub use self::merge::{MERGE_AGE_MS, merge};
pub(crate) use self::model::{ClusterOrder, Segment};
pub use self::model::{Outline, Range, Target};
pub use self::point::Point;
pub use self::reader::Reader;
pub use self::replay::Report;
pub(crate) use self::retention::Expiry;
pub use self::search::{Linking, find_linking, is_inner_base};
pub use self::store::Archive;
pub(crate) use self::tip::list_for_save;
pub use self::tip::{Ends, Opening};
pub use self::verify::verify;
