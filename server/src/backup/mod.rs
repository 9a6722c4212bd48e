//! Backups outside a running member. [`crate::storage::backup`] has their file format.
//!
//! - [`restore()`] turns a backup into the data directory of a new member.
//! - [`Migration`] converts the data directory of a stopped etcd.
//! - [`salvage()`] turns the readable part of a data directory into a backup.
//! - `archive` holds a continuous backup, and restores any of its revisions.
//! - `location` keeps backups in files and in object storage.

pub(crate) mod archive;
pub(crate) mod location;
mod migrate;
mod restore;
mod salvage;

pub(crate) use migrate::Goal;
pub use migrate::{MigrateError, Migration};
pub use restore::{BackupRestoreError, RestoreOptions, Restored, restore, restored_from};
pub(crate) use restore::{RestoreTerms, restore_on};
pub(crate) use salvage::last_entry;
pub use salvage::{Salvaged, salvage};
