//! Lists a *target*: a directory or a prefix with snapshots and archives. The target alone must tell what it holds,
//! because the Kubernetes objects that describe the backups can vanish together with their cluster.
//!
//! Each file uses only the files above it.
//!
//! ```text
//! records      the formats that name owners and restores
//! contents     the facts that a listing has found
//! listing      reads these facts
//! clusters     orders the cluster IDs of an owner
//! choice       finds the newest backup of an owner, or the reason to wait for a person
//! gaps         tells whether a missing or unreadable object could change that choice
//! namesakes    finds the backups of a cluster that may have moved to another namespace
//! succession   records the changes of a cluster ID that no restore from this target has recorded
//! ```

mod choice;
mod clusters;
mod contents;
mod gaps;
mod listing;
mod namesakes;
mod records;
mod succession;

pub use self::choice::{Choice, Doubt, Lineage};
pub use self::contents::{Backup, Survey};
pub use self::records::is_owner;
pub(crate) use self::records::{RestoreRecord, put_once, record};
pub(crate) use self::succession::Successions;
