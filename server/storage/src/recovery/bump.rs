//! Raises the revision of a survivor, so that no revision of the lost cluster gets a second meaning.
//!
//! The survivor may have lagged. Suppose that it has revision 10, while a client has watched the lost members up to 13.
//! The new cluster would use 11 to 13 for other writes, and the resumed watch would silently miss them. So the survivor
//! jumps by a billion and compacts its history, as a restore does. The watch then fails, and the client reads again.
//!
//! The bump begins once `survivor` has ended the log with the entries that leave the member alone, up to entry E:
//!
//! ```text
//! 1. in memory     apply the log up to E
//! 2. a file        save that state with its history, as before-recovery-CLUSTER.db
//! 3. state store   one flush: the effects up to E, the new revision, its compaction, and a new term for E
//! 4. log           a snapshot record for E with that term, which replaces the whole log
//! ```
//!
//! # Why this is safe
//!
//! - **It happens once.** Step 3 is atomic, and moves the applied index past the lost cluster's last entry. Before it,
//!   each start begins again at step 1. After it, a start finds two terms for E, and only takes step 4.
//! - **It precedes every client and every peer.** A member that has led has an entry after E, and never bumps. So a
//!   survivor of release 0.8 keeps its revision after an upgrade, like the members that have joined it.
//! - **No member replays the earlier log.** The bump has no entry, so a replay would give other revisions. After step 4 the
//!   log looks like that of a member which has received a state snapshot. So a member that joins gets the state, a
//!   salvage does not rebuild the keys from entry 1, and a state store from before the bump no longer fits the log.
//! - **Release 0.8 reads the result**, because it has no new record. It also starts after each single step.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_base::etcd_version::ETCD_CLUSTER_VERSION;
use quorate_logic::consensus::{ConfState, Entry, EntryKind, HardState};
use quorate_logic::mvcc::Rows;
use quorate_logic::mvcc::read::{ReadError, View};
use quorate_logic::state_machine::{
    ConfChange, ConfChangeKind, FlushBatch, MetaRecords, Request, Restored, StateMachine,
};
use quorate_proto::targets::RESTORED_REVISIONS;

use super::{RecoverError, Recovered, Setup};
use crate::backup::{Backup, BackupError};
use crate::data_dir::{BEFORE_RECOVERY, DataDir, DataDirError};
use crate::fs::{OpenMode, SharedFs, is_storage_full};
use crate::state::Compression;
use crate::wal::{Position, Wal, WalContents, WalError};

/// Repeated bumps end here, so that the new cluster has 2^61 revisions before an overflow.
const BUMPED_MAX: i64 = 3 << 61;

/// Returns `revision` after a bump by `amount`.
pub fn bumped(revision: i64, amount: i64) -> i64 {
    revision.saturating_add(amount).min(BUMPED_MAX).max(revision)
}

/// The four 16-bit words of a survivor's cluster ID combine to this value.
const SURVIVOR_CHECK: u64 = 0xb0b5;

/// Returns the ID of a survivor's new cluster, which keeps the upper 48 bits of `random`.
///
/// In a backup target, the bump of a recovery looks like that of a restore. But a restore gives up the later writes on
/// purpose, whereas a survivor may lack them by accident, and then a person must choose between the backups. Each backup
/// names its cluster ID, whichever operator has asked for it. So the ID itself records that a survivor has drawn it.
pub fn survivor_cluster_id(random: u64) -> u64 {
    random ^ combined_words(random) ^ SURVIVOR_CHECK
}

/// Returns whether [`survivor_cluster_id`] has made `id`. One in 65,536 other IDs passes too.
pub fn is_survivor_cluster_id(id: u64) -> bool {
    combined_words(id) == SURVIVOR_CHECK
}

fn combined_words(id: u64) -> u64 {
    (id ^ (id >> 16) ^ (id >> 32) ^ (id >> 48)) & 0xffff
}

/// Returns whether another member may have committed entries that this member lacks. The lost cluster's log ends at `last_index`.
///
/// An only voter commits each entry on its own disk. So only the last applied configuration counts, and each later
/// entry that gives a vote, because its peer may have applied that entry already.
pub(super) fn had_other_voters(
    own_id: u64,
    last_index: u64,
    log: &WalContents,
    (stored, applied_index): (&Restored, u64),
) -> bool {
    let (conf_index, conf_state) = match &log.conf_state {
        Some((index, conf_state)) if *index > applied_index => (*index, conf_state),
        _ => (applied_index, &stored.meta.conf_state),
    };
    let is_later_change = |entry: &&Entry| {
        entry.kind == EntryKind::ConfChange && (conf_index + 1..=last_index).contains(&entry.index)
    };
    let later = log.entries.iter().filter(is_later_change);
    let promoted = later
        .filter_map(|entry| ConfChange::decode(&entry.data))
        .filter(|change| matches!(change.kind, ConfChangeKind::AddVoter | ConfChangeKind::Promote))
        .map(|change| change.member.id);
    let voters: BTreeSet<u64> = conf_state.voters.iter().copied().chain(promoted).collect();
    // A member that knows of no voter at all has only begun to join its cluster.
    voters != BTreeSet::from([own_id])
}

/// Takes the steps 1 to 3, and closes the files. The caller recovers the member again.
pub(super) fn bump(setup: &Setup, recovered: Recovered) -> Result<DataDir, RecoverError> {
    let Recovered { data_dir, wal, mut store, view, replica, .. } = recovered;
    let (log, mut machine) = (replica.log, replica.stored.machine);
    let last = log.entries.last().expect("the log ends with the survivor's own entries");
    let end = Position { index: last.index, term: last.term.max(log.hard_state.term) + 1 };
    let alone = ConfState { voters: vec![setup.member.id], learners: Vec::new() };

    let rows: Arc<dyn Rows> = Arc::new(store.reader());
    for entry in log.entries.into_iter().filter(|entry| entry.index > log.applied_index) {
        apply(entry, &mut machine, &view, &*rows)?;
    }

    // The flush below and the next WAL segment need space too. Pages take up to twice the size of their rows.
    let spared_bytes = 2 * view.unflushed_bytes() + wal.segment_bytes();
    let inventory = machine.inventory((end.index, end.term), alone.clone());
    // The new cluster continues exactly this history, so the snapshot gets the new ID.
    let backup =
        Backup::new((view.history(), rows), &inventory, setup.cluster_id, ETCD_CLUSTER_VERSION);
    let saved = save(setup, backup, spared_bytes);

    // Say this before the history is gone, so that no crash can hide it.
    let (from_revision, to_revision) = (view.compact_revision().max(1), view.current_revision());
    let revision = bumped(to_revision, RESTORED_REVISIONS.into());
    match saved {
        Ok(file) => tracing::warn!(
            file = %file.display(),
            from_revision,
            to_revision,
            new_revision = revision,
            "raising the revision and compacting the history, so that old watches fail; saved that history as a \
             snapshot, which you can delete once you no longer need it"
        ),
        Err(Unsaved::Impossible(reason)) => tracing::warn!(
            reason,
            from_revision,
            to_revision,
            new_revision = revision,
            "raising the revision, so that old watches fail; dropping the history without a copy, but keeping \
             the current value of each key"
        ),
        Err(Unsaved::Failed(error)) => return Err(error),
    }

    let unflushed = view.take_unflushed(0);
    let keys = view.read();
    let meta = MetaRecords {
        applied_term: end.term,
        conf_state: alone,
        compact_scheduled: revision,
        compact_begun: keys.begun_compaction(),
        compact_finished: keys.finished_compaction(),
    };
    // The disk of a compressed store may lack the room for plain rows. A plain store keeps the format of its release.
    store.set_compression(Compression::of_setting(store.is_compressed()));
    store.flush(FlushBatch {
        generation: replica.generation,
        rows: unflushed.rows,
        deletions: unflushed.deletions,
        tables: [machine.take_dirty(), meta.to_rows()].concat(),
        applied_index: end.index,
        revision,
    })?;
    store.close()?;
    Ok(data_dir)
}

/// Applies an entry. The only changes of the member list are the survivor's own, because it has left out all others.
fn apply(
    Entry { index, kind, data, .. }: Entry,
    machine: &mut StateMachine,
    view: &View,
    rows: &dyn Rows,
) -> Result<(), RecoverError> {
    let unreadable = |source| RecoverError::Command { index, source };
    match kind {
        EntryKind::ConfChange => {
            machine.apply_conf_change(&ConfChange::decode_committed(&data).map_err(unreadable)?);
        }
        EntryKind::Normal if data.is_empty() => {}
        EntryKind::Normal => {
            let request = Request::decode(data).map_err(unreadable)?;
            machine.apply(request, &mut view.write(), rows)?;
        }
    }
    Ok(())
}

/// Takes step 4, if the state store has a bump that the log does not show yet.
pub(super) fn replace_log(
    wal: &mut Wal,
    log: &mut WalContents,
    (stored, index): (&Restored, u64),
) -> Result<(), WalError> {
    let MetaRecords { applied_term: term, ref conf_state, .. } = stored.meta;
    if index != wal.last_index() || term <= log.snapshot.term {
        return Ok(());
    }
    // A crash keeps a prefix of these records, and no log may have a term above that of its hard state.
    log.hard_state = HardState { term, vote: 0, commit: index };
    wal.append(&[], Some(&log.hard_state))?;
    log.snapshot = Position { index, term };
    wal.append_snapshot(log.snapshot, conf_state)?;
    log.conf_state = Some((index, conf_state.clone()));
    wal.sync()
}

/// Why the history has no copy.
enum Unsaved {
    /// Another start would fail too: the disk lacks the space, or a row is corrupt. The cluster matters more than its history.
    Impossible(String),
    /// The disk fails. The history stays, and the next start tries again.
    Failed(RecoverError),
}

impl Unsaved {
    fn io(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |error| match is_storage_full(&error) {
            true => Self::Impossible(format!("the disk has no room for a snapshot: {error}")),
            false => {
                Self::Failed(DataDirError::Io { operation, path: path.to_owned(), error }.into())
            }
        }
    }
}

impl From<BackupError> for Unsaved {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Read(ReadError::Rows(error)) if !error.is_damage() => {
                Self::Failed(error.into())
            }
            error => Self::Impossible(format!("the history cannot be read: {error}")),
        }
    }
}

/// Saves `backup` in the data directory, if `spared_bytes` can still be written afterwards. Returns the file.
fn save(setup: &Setup, backup: Backup, spared_bytes: u64) -> Result<PathBuf, Unsaved> {
    let Setup { fs, data_dir, cluster_id, .. } = setup;
    // The new cluster ID is random, so only an earlier attempt of this recovery can have written such a file.
    let file = data_dir.join(format!("{BEFORE_RECOVERY}-{cluster_id:x}.db"));
    if !fs.exists(&file).map_err(Unsaved::io("find", &file))? {
        let part = data_dir.join(format!("{BEFORE_RECOVERY}.part"));
        let remove_part = || match fs.exists(&part)? {
            true => fs.remove_file(&part),
            false => Ok(()),
        };
        remove_part().map_err(Unsaved::io("remove", &part))?;
        let written = write(fs, data_dir, &part, backup, spared_bytes)
            .and_then(|()| fs.rename(&part, &file).map_err(Unsaved::io("rename", &part)));
        remove_part().map_err(Unsaved::io("remove", &part))?;
        written?;
    }
    fs.sync_dir(data_dir).map_err(Unsaved::io("sync", data_dir))?;
    Ok(file)
}

fn write(
    fs: &SharedFs,
    data_dir: &Path,
    part: &Path,
    mut backup: Backup,
    spared_bytes: u64,
) -> Result<(), Unsaved> {
    let file_bytes = loop {
        if let Some(bytes) = backup.measure().map_err(BackupError::Read)? {
            break bytes;
        }
    };
    // A member that is alone refuses all writes while its free space is low.
    let space = fs.free_space(data_dir).map_err(Unsaved::io("measure free space in", data_dir))?;
    let needed_bytes = file_bytes + spared_bytes + space.low_bytes();
    if space.free_bytes < needed_bytes {
        return Err(Unsaved::Impossible(format!(
            "the disk has no room for a snapshot: {needed_bytes} bytes are needed, but {} are free",
            space.free_bytes
        )));
    }

    let file = fs.open(part, OpenMode::CreateNew).map_err(Unsaved::io("create", part))?;
    let (mut pages, mut offset) = (Vec::new(), 0);
    let mut has_more = true;
    while has_more {
        pages.clear();
        has_more = backup.write(&mut pages)?;
        file.write_at(offset, &pages).map_err(Unsaved::io("write", part))?;
        offset += pages.len() as u64;
    }
    if !backup.matches_index().map_err(BackupError::Read)? {
        let reason = "the history cannot be read: its rows differ from the key index";
        return Err(Unsaved::Impossible(reason.to_owned()));
    }
    file.write_at(offset, &backup.digest()).map_err(Unsaved::io("write", part))?;
    file.sync_data().map_err(Unsaved::io("sync", part))
}
