//! Stores, archives, restores and salvages backups, and converts etcd's data. [`quorate_storage::backup`] has the file
//! format of a snapshot.
//!
//! This crate must not change a running member. The crate `member` does not use it. The binary calls it for commands, and
//! before a member starts, to migrate and to recognize a restored data directory.
//!
//! To follow a snapshot through the code, begin with `commands::save` and `commands::restore`.
//!
//! - `restore` turns a backup into the data directory of a new member.
//! - `quota_check` refuses a backup that exceeds the quota of the new member.
//! - [`Migration`] converts the data directory of a stopped etcd.
//! - [`salvage()`] turns the readable part of a data directory into a backup.
//! - `newest` finds the newest state of one cluster.
//! - `archive` holds a continuous backup, and restores any of its revisions.
//! - `archiver` decides what to add to an archive.
//! - `encryption` encrypts snapshots and the objects of an archive.
//! - `location` keeps backups in files and in object storage.
//! - `survey` lists the backups in a target, and finds the newest state among them.
//! - `resume` decides from which backup a new cluster starts, and records that start.
//! - `commands` puts these parts together as `save`, `restore`, `resume` and `delete`, with the retries of their Jobs.
//! - `simulation` tests the archive, the archiver and the commands from a seed. Only the feature of that name builds it.
//!
//! # Which backup is the newest
//!
//! After a cluster is lost, `quorate snapshot resume` must find its newest backup without a person's help. It has only
//! the *target*: the directory or bucket prefix with the snapshots and archives. Neither the highest revision nor the
//! latest time is a safe answer, because a restore or a rollback takes the revision back, and clocks can be wrong. So
//! the writers record what follows what. If these records leave the answer open, the result is a *doubt*: the command
//! lists the candidates, and a person chooses. No command falls back to older data by itself.
//!
//! The backups of one *owner*, which is the namespace and name of a Kubernetes cluster object, may have several cluster
//! IDs, because the operator gives each restored cluster a new ID. The choice therefore has two steps, both without
//! I/O: `survey::clusters` chooses the cluster ID, and `newest` chooses the state of that cluster.
//!
//! ## Example: choosing the cluster ID
//!
//! ```text
//! cluster a   1 ---- 60 ---- 90                 a snapshot at 60, an archive up to 90, then lost
//!                             \
//! cluster b                    1000000090 ----  restore record: "b leaves a at revision 90"
//! ```
//!
//! 1. Cluster `a` is lost. `resume` finds only the backups of `a`, and chooses the archive because it goes furthest.
//! 2. Before `b` can serve, `resume` stores a *restore record* in the target. The record says that `b` *leaves* `a`,
//!    which means that `b` supersedes the backups of `a` up to revision 90. `b` starts a billion revisions higher, so
//!    that no client sees the revision go back.
//! 3. The record orders nothing yet, because the restore may be cancelled. If `b` is lost now, the next `resume`
//!    chooses `a` again.
//! 4. `b` makes its first backup, which *confirms* the record. `b` is now the only cluster that no confirmed record
//!    leaves, so the next `resume` chooses `b`.
//!
//! Suppose instead that `a` was never lost, and `b` was only a drill. Then `a` makes another backup after the restore,
//! so the record no longer leaves `a`, and the result is a doubt. A restore in place is the exception: the replaced
//! cluster serves while the restore runs, and a person has decided to give up the writes of that period.
//!
//! ## Example: choosing the state of one cluster
//!
//! ```text
//! connection 1   1 ---- 40 ---- 90    the disks are then rolled back to 40, under the same cluster ID
//! connection 2           `-- 45       order note: "my state is later than connection 1 at 90"
//! ```
//!
//! The highest revision normally wins, but here revision 90 belongs to an abandoned history. The outcome depends on the
//! evidence in the target:
//!
//! - **An order note.** When the archiver reconnects, it lists the archive, reads the cluster, and stores a note that
//!   its state is later than all that it has listed. `archive::model::order` therefore drops revision 90, and 45 wins.
//! - **Only ranks.** Releases up to 0.4 wrote no order notes. But their archiver noticed the rollback too, and began a
//!   new timeline with a higher *rank*. `archive::model::ranks` infers the order from ranks, revisions and times. Here
//!   it also chooses 45, and where these facts contradict each other it reports a doubt.
//! - **Only clocks.** Without an archive, the target has just a snapshot of revision 90 and a later snapshot of
//!   revision 45. That is a rollback or a wrong clock, so it is a doubt, unless the store's own upload times show that
//!   the saver's clock was ahead.
//!
//! For an archive, `newest` runs twice. The listing of the target has no encryption key, and reads only names, links
//! and notes. The restore then compares the data too, and can still refuse.
//!
//! ## The ten doubts
//!
//! These are the variants of `survey::Doubt`:
//!
//! - `Defects`: a record is corrupt or unreadable, or a snapshot is gone, and that could change the choice.
//! - `UnknownOwner`: a backup that may be the newest names no owner, as in releases before 0.4. It may belong to this
//!   cluster or to an unrelated one.
//! - `Unordered`: several cluster IDs have backups, and no confirmed record orders them. For example, a lost cluster
//!   was created again without a restore, and its empty successor has saved.
//! - `Fork`: a cluster went on making backups after another cluster was restored from it, as in the drill above. Each
//!   of them may have writes that the other lacks.
//! - `Diverged`: within one cluster ID, a backup with a lower revision may be the later one, as in the rollback above.
//! - `Stale`: the highest revision was saved from a member without a quorum. That snapshot may lack acknowledged
//!   writes, but the other backups lack some of its writes.
//! - `Growing`: an archive grew while `resume` watched it, so its cluster still runs. A start would create a second
//!   cluster that accepts writes.
//! - `SeenAlive`: an earlier attempt has seen the archive grow, so the operator passes `--ask`. The archive may be
//!   silent now, but a network partition or a paused archiver looks the same as a lost cluster.
//! - `Namesake`: the owner has no backup, but a missing cluster of the same name in another namespace has. A person may
//!   have applied the manifests of that cluster here, and expect its data.
//! - `Moved`: such a missing cluster has begun from the owner's newest state, and the owner has not gone on since. So
//!   the owner's backups may only have the data from before a move.

// This crate is not published, and CI builds its pages with their private items.
#![allow(rustdoc::private_intra_doc_links)]

pub mod archive;
pub mod archiver;
pub mod commands;
pub mod encryption;
pub mod location;
mod migrate;
mod newest;
mod quota_check;
mod restore;
mod resume;
mod salvage;
#[cfg(feature = "simulation")]
pub mod simulation;
pub mod survey;

pub use migrate::{Forecast, Goal, MigrateError, Migration, convert, used_bytes};
pub use restore::{BackupRestoreError, RestoreOptions, Restored, saved_revision};
pub(crate) use restore::{check_empty, restore_image, restore_nothing};
pub use salvage::last_entry;
pub(crate) use salvage::salvage;
