//! Reads what is left of a stopped member whose files are damaged, for a snapshot of it.
//!
//! The state store has a checksum for each row, so corrupt rows and pages can be left out. The changes of the last
//! seconds before a crash are only in the WAL, which is applied up to its first corrupt record. That includes the
//! entries that this member does not know to be committed: the leader may have committed them, and a client may have
//! been told that they succeeded.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use quorate_base::etcd_version::ETCD_CLUSTER_VERSION;
use quorate_logic::consensus::EntryKind;
use quorate_logic::mvcc::read::View;
use quorate_logic::mvcc::{KeySpace, Limits, Revision, Rows, StoredRevisions};
use quorate_logic::state_machine::{Request, Restored};
use quorate_storage::backup::Backup;
use quorate_storage::data_dir::{DataDir, Identity, USERS_LEVEL};
use quorate_storage::fs::SharedFs;
use quorate_storage::recovery::{Progress, RecoverError, Report, Reporter, add_rows, attach_keys};
use quorate_storage::state::{
    self, OpenError, Opened, ReadableRows, RowSum, StateStore, StoreOptions,
};
use quorate_storage::wal::{Position, SalvagedLog, Wal};

const CACHE_BYTES: usize = 64 << 20;
const WINDOW_BYTES: u64 = 8 << 20;
const USERS_LOST_NOTE: &str = "The users may be lost, and a restored cluster would ask for no login; a restore \
                               refuses this snapshot without --accept-lost-users";

/// The readable keys of a stopped member.
pub(crate) struct Salvaged {
    pub(crate) backup: Backup,
    rows: Arc<ReadableRows>,
    /// A sentence about each loss in the state store, besides [`Salvaged::lost_rows`].
    pub(crate) losses: Vec<String>,
    /// Why later changes are missing that only the log had.
    pub(crate) log_failure: Option<String>,
    /// The last entries of the log that the member did not know to be committed. Their changes are in the backup.
    pub(crate) uncertain_entries: u64,
    /// `rows` can be read as long as the store is open.
    _store: StateStore,
    /// Keeps the data directory locked.
    _lock: Box<dyn Send + Sync>,
}

impl Salvaged {
    /// Returns the revision of each row that cannot be read, and its key if that can be read.
    pub(crate) fn lost_rows(&self) -> BTreeMap<Revision, Option<Bytes>> {
        self.rows.lost()
    }

    /// Adds the losses that only the writing of the backup has met. Call this after the last write.
    pub(crate) fn add_late_losses(&mut self) {
        for loss in self.rows.lost_pages() {
            if !self.losses.contains(&loss) {
                self.losses.push(loss);
            }
        }
        let seems_whole = self.losses.is_empty() && self.rows.lost().is_empty();
        if seems_whole && matches!(self.backup.matches_index(), Ok(false)) {
            let loss =
                "Keys may be missing or have older values: two reads of the state store differ";
            self.losses.push(loss.to_owned());
        }
    }
}

/// Opens the data directory of a stopped member.
///
/// # Errors
/// [`RecoverError`] if a process uses the directory, or if nothing can be read.
pub(crate) fn salvage(
    fs: &SharedFs,
    data_dir: &Path,
    wal_dir: Option<&Path>,
) -> Result<Salvaged, RecoverError> {
    let (identity, lock) = DataDir::lock_stopped(fs, data_dir)?;
    let inside = data_dir.join("member/wal");
    let wal_dir = wal_dir.unwrap_or(&inside);
    let (mut opened, mut losses) = open_store(fs, data_dir, wal_dir, &identity)?;
    let mut stored = Restored::from_rows(opened.tables)?;
    let has_lost_records = !losses.is_empty();
    let rows = Arc::new(ReadableRows::new(opened.store.reader(), opened.revision));
    let has_lost_header = opened.applied_index == 0 && opened.revision > 1;
    let stored_revisions = StoredRevisions {
        revision: match has_lost_header {
            true => opened.revision.max(stored.meta.compact_scheduled),
            false => opened.revision,
        },
        compact_scheduled: stored.meta.compact_scheduled,
        compact_begun: stored.meta.compact_begun,
        compact_finished: stored.meta.compact_finished,
    };
    let (mut report, progress) = (Report::default(), Progress::default());
    let mut reporter =
        Reporter { report: &mut report, progress: &progress, sum: RowSum::default() };
    let restorer = KeySpace::restore(Limits::window(WINDOW_BYTES));
    let space = add_rows(restorer, 0, stored_revisions, &*rows, &mut reporter)?;
    losses.extend(rows.lost_pages());
    let checked = opened.store.check_rows(0, reporter.sum).and(state::check_count(
        "rows",
        report.rows,
        opened.rows,
    ));
    if let Err(fault) = checked
        && losses.is_empty()
        && rows.lost().is_empty()
    {
        losses.push(format!("Keys may be missing or have older values: {fault}"));
    }
    attach_keys(&space, stored.machine.lessor_mut());
    let view = View::new(space);

    let (uncertain_entries, log_failure) = match Wal::salvage(fs, wal_dir, opened.applied_index) {
        _ if has_lost_header => (0, Some("the last flushed entry is unknown".to_owned())),
        Ok(log) => {
            let commit = log.commit.max(opened.applied_index);
            let (last, failure) = apply(log, opened.applied_index, &mut stored, &view, &*rows);
            (last.saturating_sub(commit), failure)
        }
        Err(error) => (0, Some(error.to_string())),
    };
    let applied_index = (opened.applied_index, stored.meta.applied_term);
    let inventory = stored.machine.inventory(applied_index, stored.meta.conf_state);
    let keys = (view.history(), rows.clone() as Arc<dyn Rows>);
    let mut backup = Backup::new(keys, &inventory, identity.cluster_id, ETCD_CLUSTER_VERSION);

    // The switch for auth is a record of the state store, or an entry of the WAL if it is recent. If either has a loss,
    // "off" proves nothing. The level is in another file, and tells whether the member has ever had users.
    let may_lack_switch = has_lost_records || log_failure.is_some();
    if may_lack_switch && identity.level >= USERS_LEVEL && !inventory.auth.is_enabled() {
        backup.mark_users_lost();
        losses.push(USERS_LOST_NOTE.to_owned());
    }
    let _store = opened.store;
    Ok(Salvaged { backup, rows, losses, log_failure, uncertain_entries, _store, _lock: lock })
}

/// Returns the store on which the WAL continues, and its losses.
///
/// A WAL that begins with the first entry has all changes, and needs only an empty store.
fn open_store(
    fs: &SharedFs,
    data_dir: &Path,
    wal_dir: &Path,
    identity: &Identity,
) -> Result<(Opened, Vec<String>), OpenError> {
    let options = store_options(identity);
    let path = data_dir.join("member/state.redb");
    let mut losses = Vec::new();
    let opened = StateStore::open_readable(fs, &path, &options, &mut losses);
    let has_more = |log: SalvagedLog| {
        let has_first = log.entries.first().is_some_and(|entry| entry.index == 1);
        let last_index = log.entries.len() as u64;
        let covers = |opened: &Opened| log.damage.is_none() && last_index >= opened.applied_index;
        has_first && opened.as_ref().map_or(true, covers)
    };
    let is_whole = opened.is_ok() && losses.is_empty();
    if is_whole || !Wal::salvage(fs, wal_dir, 0).is_ok_and(has_more) {
        return Ok((opened?, losses));
    }
    let path = path.with_extension("redb.part");
    // An interrupted rewrite may have left a file of this name.
    let _ = fs.remove_file(&path);
    let empty = StateStore::open(fs.clone(), &path, &StoreOptions { create: true, ..options });
    // The file exists as long as it is open. If this fails, the next start of the member removes the file.
    let _ = fs.remove_file(&path);
    Ok((empty?, Vec::new()))
}

fn store_options(identity: &Identity) -> StoreOptions {
    StoreOptions {
        cache_bytes: CACHE_BYTES,
        identity: state::Identity {
            cluster_id: identity.files_cluster_id(),
            incarnation: identity.incarnation,
        },
        create: false,
        generation: 0,
    }
}

/// Returns the cluster ID of a stopped member, and the last entry that [`salvage`] would apply.
///
/// # Errors
/// [`RecoverError`] if a process uses the directory, or if the end of the log cannot be read.
pub fn last_entry(
    fs: &SharedFs,
    data_dir: &Path,
    wal_dir: Option<&Path>,
) -> Result<(u64, Position), RecoverError> {
    let (identity, _lock) = DataDir::lock_stopped(fs, data_dir)?;
    let path = data_dir.join("member/state.redb");
    let (index, tables) = state::peek_tables(fs, &path, store_options(&identity).identity)?;
    let flushed = Position { index, term: Restored::from_rows(tables)?.meta.applied_term };
    let log = Wal::salvage(fs, wal_dir.unwrap_or(&data_dir.join("member/wal")), flushed.index)?;
    if let Some(damage) = log.damage {
        return Err(damage.into());
    }
    let last = log.entries.last().map(|entry| Position { index: entry.index, term: entry.term });
    Ok((identity.cluster_id, last.unwrap_or(flushed)))
}

/// Applies the changes that were not flushed. Returns the index of the last one, and why later ones are missing.
fn apply(
    log: SalvagedLog,
    flushed_index: u64,
    stored: &mut Restored,
    view: &View,
    rows: &dyn Rows,
) -> (u64, Option<String>) {
    let mut applied_index = flushed_index;
    for entry in log.entries {
        if entry.index != applied_index + 1 {
            return (applied_index, Some(format!("the log has no entry {}", applied_index + 1)));
        }
        if entry.kind == EntryKind::Normal && !entry.data.is_empty() {
            let request = Request::decode(entry.data).map_err(|error| error.to_string());
            let applied = request.and_then(|request| {
                let applied = stored.machine.apply(request, &mut view.write(), rows);
                applied.map_err(|error| error.to_string())
            });
            if let Err(reason) = applied {
                return (applied_index, Some(reason));
            }
        }
        applied_index = entry.index;
    }
    (applied_index, log.damage.map(|damage| damage.to_string()))
}
