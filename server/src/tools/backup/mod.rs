//! Backups outside a running member. [`crate::storage::backup`] has their file format.
//!
//! - [`restore()`] turns a backup into the data directory of a new member.
//! - [`Migration`] converts the data directory of a stopped etcd.
//! - [`salvage()`] turns the readable part of a data directory into a backup.
//! - `newest` finds the newest state of one cluster.
//! - `archive` holds a continuous backup, and restores any of its revisions.
//! - `archiver` decides what to add to an archive.
//! - `encryption` encrypts snapshots and the objects of an archive.
//! - `location` keeps backups in files and in object storage.
//! - `survey` lists the backups in a target, and finds the newest state among them.
//! - `resume` decides from which backup a new cluster starts, and records that start.
//! - `simulation` tests the archive, the archiver and `resume` from a seed. Only the feature of that name builds it.
//!
//! # Which backup is the newest
//!
//! A *target* is a directory or a prefix with snapshots and archives. Each restore gives its cluster a new ID, so a
//! target may have the backups of several IDs. Two pure functions choose, and each may end in a *doubt* instead. A
//! person then chooses; no command falls back to older data by itself.
//!
//! 1. `survey::clusters` chooses the cluster ID. Each restore records which clusters it leaves. That record counts once
//!    the restored cluster has a backup. The one cluster that no record leaves is the newest. If a cluster makes any
//!    backup after the restore, it is alive and not left, so a drill ends in a doubt. Only a restore in place gives up
//!    such backups.
//! 2. `newest` chooses the state of that cluster. The highest revision wins, unless a note in an archive shows that the
//!    cluster has abandoned it. If only the writers' clocks show that, the result is a doubt, unless the store's clock
//!    refutes them. A higher revision that was saved without a quorum is a doubt too.
//!
//! `newest` runs twice for an archive. A listing reads only names and notes. The restore then also compares the data.

pub(crate) mod archive;
pub(crate) mod archiver;
pub(crate) mod encryption;
pub(crate) mod location;
mod migrate;
pub(crate) mod newest;
mod restore;
pub(crate) mod resume;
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
