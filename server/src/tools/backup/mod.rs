//! Backups outside a running member. [`crate::storage::backup`] has their file format.
//!
//! - [`restore()`] turns a backup into the data directory of a new member.
//! - [`Migration`] converts the data directory of a stopped etcd.
//! - [`salvage()`] turns the readable part of a data directory into a backup.
//! - `archive` holds a continuous backup, and restores any of its revisions.
//! - `archiver` decides what to add to an archive.
//! - `encryption` encrypts snapshots and the objects of an archive.
//! - `location` keeps backups in files and in object storage.
//! - `survey` lists the backups in a target, and finds the newest state among them.
//! - `simulation` tests the archive and the archiver from a seed. Only the feature of that name builds it.

pub(crate) mod archive;
pub(crate) mod archiver;
pub(crate) mod encryption;
pub(crate) mod location;
mod migrate;
mod restore;
mod salvage;
#[cfg(feature = "simulation")]
#[doc(hidden)]
pub mod simulation;
pub(crate) mod survey;

pub(crate) use migrate::{Forecast, Goal, convert, used_bytes};
pub use migrate::{MigrateError, Migration};
pub use restore::{BackupRestoreError, RestoreOptions, Restored, restore, restored_from};
pub(crate) use restore::{RestoreTerms, check_empty, restore_nothing, restore_on, saved_revision};
pub(crate) use salvage::last_entry;
pub use salvage::{Salvaged, salvage};

/// Returns a digest as `sha256sum` prints it.
fn hex(digest: &[u8]) -> String {
    digest.iter().map(|byte| format!("{byte:02x}")).collect()
}
