//! Rebuilds the state of a member from its data directory:
//!
//! 1. Lock and check the data directory, or create it.
//! 2. Open the state store. If the member has received a state snapshot, the snapshot first replaces it. The
//!    store has the records, the rows up to the flushed revision F, and the applied index A.
//! 3. Read the newest usable index file with its increments: the key index as of a revision up to F.
//! 4. Read the rows between that revision and F from the state store, to complete the key index. Compare them with the seal.
//! 5. Attach the keys to their leases.
//! 6. Read the log. The replica applies the entries after A again.
//!    If a majority of the members was lost, a [`survivor`] first ends the log with entries that leave it alone.
//!    If its cluster had other voters, it then takes the [`bump`] of its revision, and begins again at step 2.
//!
//! This folder starts no threads and reads no clock, so the simulator and the backup commands can use it too.

pub mod bump;
mod error;
pub mod survivor;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use quorate_logic::consensus::{self, Entry, EntryKind, bootstrap_entries};
use quorate_logic::lease::Lessor;
use quorate_logic::mvcc::read::View;
use quorate_logic::mvcc::{
    KeySpace, Limits, Restorer, Revision, Rows, RowsError, ScanBounds, StoredRevisions,
};
use quorate_logic::replica;
use quorate_logic::state_machine::{ConfChange, ConfChangeKind, Member, Restored};

use crate::data_dir::{CLUSTER_BEGAN_WITH, DataDir, FIRST_LEVEL, Identity, MadeWith};
use crate::fs::SharedFs;
use crate::index_file::{self, Increments, IndexFileReader, load_increments, load_newest};
use crate::state::{self, OpenError, Opened, RowSum, StateStore, StoreOptions, check_count};
use crate::wal::{Metadata, Wal, WalOptions};

pub use error::RecoverError;

/// The most rows in one read of the state store.
const SCAN_ROWS: usize = 4096;
/// One read of the state store ends after so many bytes. The last row may exceed the limit.
///
/// The next read uses the same memory again, which is then still in the cache of the processor.
const SCAN_BYTES: usize = 256 << 10;

/// The generation of a state store that was not replaced by a snapshot.
const FIRST_GENERATION: u64 = 1;

/// The settings of the recovery.
pub struct Setup {
    pub fs: SharedFs,
    /// `--data-dir`.
    pub data_dir: PathBuf,
    /// `--wal-dir`.
    pub wal_dir: Option<PathBuf>,
    /// The ID of the cluster. An existing data directory has the same, unless the member is a survivor.
    pub cluster_id: u64,
    pub survival: Survival,
    /// This member, with the name and client URLs of the command-line flags.
    pub member: Member,
    /// All members of a new cluster, including this one. Empty if this member joins a cluster, whose log adds all
    /// members.
    pub initial_members: Vec<Member>,
    /// Members of a new cluster that vote once they have joined and caught up.
    pub joining_members: Vec<Member>,
    pub creation: CreationFacts,
    /// A random, secret number that identifies a new data directory and its log.
    pub incarnation: u64,
    pub wal: WalOptions,
    /// The size of the cache of the state store, in bytes.
    pub cache_bytes: usize,
    /// The limits of the key space.
    pub limits: Limits,
}

/// The facts of this start that a new data directory stores in its [`Identity`].
#[derive(Clone, Debug, Default)]
pub struct CreationFacts {
    /// The flags of this start, for people who start the data directory with others.
    pub made_with: MadeWith,
    /// See [`Identity::cluster_origin`]. A restore and a migration leave it `None`, and add their own description.
    pub cluster_origin: Option<String>,
}

/// Whether the member starts again alone, after a majority of its cluster was lost.
#[derive(Clone, Copy, Debug, Default)]
pub struct Survival {
    /// The member leaves the cluster of its data directory, and starts that of [`Setup`] with everything that it has.
    pub is_survivor: bool,
    /// `--force-new-cluster`, which has an effect once.
    pub is_forced: bool,
}

/// The progress of a start, for the health pages.
#[derive(Debug, Default)]
pub struct Progress {
    rows: AtomicU64,
    wait_reason: parking_lot::Mutex<Option<String>>,
}

impl Progress {
    /// Precedes the reason for a wait on the health pages, where `endpoint health` looks for it.
    pub const WAITING: &str = "waiting for a cluster: ";

    /// Returns why the member waits for its cluster, if it does.
    pub fn wait_reason(&self) -> Option<String> {
        self.wait_reason.lock().clone()
    }

    pub fn set_wait_reason(&self, reason: Option<String>) {
        *self.wait_reason.lock() = reason;
    }

    /// Returns the number of rows that were read to complete the index.
    pub fn rows(&self) -> u64 {
        self.rows.load(Ordering::Relaxed)
    }
}

/// A member that is ready to run.
pub struct Recovered {
    /// The data directory, which is locked until this is dropped.
    pub data_dir: DataDir,
    /// The log, ready to append.
    pub wal: Wal,
    pub store: StateStore,
    /// The keys as of the applied index.
    pub view: Arc<View>,
    /// For [`replica::Replica::new`].
    pub replica: replica::Recovered,
    pub report: Report,
}

/// Facts about a recovery, for the log of the server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The data directory is new.
    pub created: bool,
    /// The last entry whose changes are in the state store.
    pub applied_index: u64,
    /// The last revision in the state store.
    pub revision: i64,
    /// The revision of the used index file, or 0.
    pub index_file_revision: i64,
    /// The reasons why other index files were not used.
    pub rejected_index_files: Vec<String>,
    /// The number of rows that were read after the index file.
    pub rows: u64,
    /// The number of log entries to apply again.
    pub entries: u64,
    /// The offset of an incomplete record at the end of the log. The member has not acknowledged that record.
    pub torn_at: Option<u64>,
    /// Files in the data directory that Quorate has not written.
    pub foreign: Vec<PathBuf>,
    /// The lost cluster that the member has left in this start.
    pub left_cluster_id: Option<u64>,
}

/// Collects the facts and the progress while the index is rebuilt.
pub struct Reporter<'a> {
    pub report: &'a mut Report,
    pub progress: &'a Progress,
    /// The rows that were read.
    pub sum: RowSum,
}

/// Recovers a member from its data directory, or creates the directory.
///
/// # Errors
/// [`RecoverError`]. The process must end with its text and exit code. No data was lost.
pub fn recover(setup: &Setup, progress: &Progress) -> Result<Recovered, RecoverError> {
    let wal_dir = setup.wal_dir.as_deref();
    let mut data_dir = DataDir::open(setup.fs.clone(), &setup.data_dir, wal_dir)?;
    let mut report = Report { foreign: data_dir.foreign()?, ..Report::default() };
    if data_dir.identity().is_none() {
        create(setup, &mut data_dir)?;
        report.created = true;
    }
    data_dir.check_log(Wal::owner(&setup.fs, data_dir.wal_dir())?)?;
    // The disk may be full, and opening the state store may need space.
    Wal::remove_prepared(&setup.fs, data_dir.wal_dir())?;
    data_dir.remove_reserves()?;
    match load(setup, setup.survival, data_dir, report, progress)? {
        Loaded::Ready(recovered) => Ok(recovered),
        Loaded::AwaitsBump(recovered) => {
            let report = recovered.report.clone();
            let report = Report { rows: 0, index_file_revision: 0, ..report };
            let data_dir = bump::bump(setup, recovered)?;
            let survival = Survival { is_survivor: false, ..setup.survival };
            match load(setup, survival, data_dir, report, progress)? {
                Loaded::Ready(recovered) => Ok(recovered),
                Loaded::AwaitsBump(_) => unreachable!("a survivor bumps once"),
            }
        }
    }
}

/// The result of [`load`].
enum Loaded {
    Ready(Recovered),
    AwaitsBump(Recovered),
}

/// Takes the steps 2 to 6.
fn load(
    setup: &Setup,
    survival: Survival,
    mut data_dir: DataDir,
    mut report: Report,
    progress: &Progress,
) -> Result<Loaded, RecoverError> {
    let mut opened = open_store(setup, &data_dir, false)?;
    data_dir.copy_identity()?;
    let mut stored = Restored::from_rows(std::mem::take(&mut opened.tables))?;
    // Applied entries stay on disk, so that a start fits into a small container. A leader reads them when a peer lags.
    let (mut wal, mut log) =
        Wal::open(setup.fs.clone(), data_dir.wal_dir(), setup.wal, opened.applied_index)?;
    if log.snapshot.index > opened.applied_index {
        opened = install_received(setup, &data_dir, opened, log.snapshot.index)?;
        stored = Restored::from_rows(std::mem::take(&mut opened.tables))?;
    }
    state::remove_received(&setup.fs, &data_dir.snap_dir())
        .map_err(|fault| failed(data_dir.snap_dir(), "clean up", fault))?;
    let applied = (&stored, opened.applied_index);
    let outcome = survivor::prepare(setup, survival, &mut data_dir, (&mut wal, &mut log), applied)?;
    report.left_cluster_id = report.left_cluster_id.or(outcome.left_cluster_id);
    (report.applied_index, report.revision) = (opened.applied_index, opened.revision);
    let is_unapplied = |entry: &&consensus::Entry| entry.index > opened.applied_index;
    report.entries = log.entries.iter().filter(is_unapplied).count() as u64;
    report.torn_at = report.torn_at.or(log.torn_at);

    let stored_revisions = StoredRevisions {
        revision: opened.revision,
        compact_scheduled: stored.meta.compact_scheduled,
        compact_begun: stored.meta.compact_begun,
        compact_finished: stored.meta.compact_finished,
    };
    let mut reporter = Reporter { report: &mut report, progress, sum: RowSum::default() };
    let expected = index_file::Expected {
        cluster_id: files_cluster_id(setup, &data_dir),
        generation: opened.generation,
        revision_max: stored_revisions.revision,
    };
    let index_files = (data_dir.index_dir(), expected);
    let key_space = restore(setup, index_files, stored_revisions, &opened.store, &mut reporter)
        .map_err(|error| name_failed_read(error, &opened.store))?;
    let sealed = opened.store.check_rows(reporter.report.index_file_revision, reporter.sum);
    check_rows(data_dir.state_path(), opened.rows, &report)?;
    sealed.map_err(|fault| failed(data_dir.state_path(), "read", fault))?;
    if !report.rejected_index_files.is_empty() {
        // An unreadable file may have the store's revision, and no sum yet. A later start needs that sum to use the file.
        // The sum is right in any case, because no row follows that revision.
        opened.store.note_index_file(report.index_file_revision);
    }
    attach_keys(&key_space, stored.machine.lessor_mut());
    stored.machine.infer_past_compactions(|| has_own_compaction(&key_space, &data_dir));
    let log = consensus::Recovered {
        hard_state: log.hard_state,
        conf_state: stored.meta.conf_state.clone(),
        entries: log.entries,
        snapshot_index: log.snapshot.index,
        snapshot_term: log.snapshot.term,
        applied_index: opened.applied_index,
    };
    let replica = replica::Recovered { log, stored, generation: opened.generation };
    let view = View::new(key_space);
    let recovered = Recovered { data_dir, wal, store: opened.store, view, replica, report };
    Ok(if outcome.awaits_bump { Loaded::AwaitsBump(recovered) } else { Loaded::Ready(recovered) })
}

/// Creates the log and the state store of a new member, and then the identity of the data directory. After a
/// crash in between, the next start begins again.
///
/// The log begins with the [`bootstrap_entries`]. A member that joins gets them from the leader.
fn create(setup: &Setup, data_dir: &mut DataDir) -> Result<(), RecoverError> {
    let metadata = Metadata { cluster_id: setup.cluster_id, member_id: setup.member.id };
    let (fs, stamp) = (setup.fs.clone(), setup.incarnation);
    let mut wal = Wal::create_for_later(fs, data_dir.wal_dir(), setup.wal, metadata, stamp)?;
    let members: Vec<_> =
        setup.initial_members.iter().map(|member| (member.id, member.encode())).collect();
    let (mut hard_state, mut entries) = bootstrap_entries(&members);
    for member in &setup.joining_members {
        hard_state.commit += 1;
        let change = ConfChange { id: 0, kind: ConfChangeKind::Add, member: member.clone() };
        let (index, term, data) = (hard_state.commit, hard_state.term, change.encode());
        entries.push(Entry { index, term, kind: EntryKind::ConfChange, data });
    }
    wal.append(&entries, Some(&hard_state))?;
    wal.sync()?;
    open_store(setup, data_dir, true)?.store.close()?;
    Ok(data_dir.finish_creation(identity(setup))?)
}

/// Returns the identity of a new data directory.
pub fn identity(setup: &Setup) -> Identity {
    let mut created_by = format!("quorate {}", env!("CARGO_PKG_VERSION"));
    if let Some(origin) = &setup.creation.cluster_origin {
        created_by += &format!("{CLUSTER_BEGAN_WITH}{origin}");
    }
    Identity {
        cluster_id: setup.cluster_id,
        member_id: setup.member.id,
        incarnation: setup.incarnation,
        name: setup.member.name.clone(),
        created_by,
        made_with: Some(setup.creation.made_with.clone()),
        survivor: None,
        level: FIRST_LEVEL,
    }
}

/// Returns the cluster ID in the files of the data directory, which a survivor does not change.
pub fn files_cluster_id(setup: &Setup, data_dir: &DataDir) -> u64 {
    data_dir.identity().map_or(setup.cluster_id, Identity::files_cluster_id)
}

/// Replaces the state store by the state snapshot with which the log continues. The process stopped to start again
/// with that state.
fn install_received(
    setup: &Setup,
    data_dir: &DataDir,
    old: Opened,
    index: u64,
) -> Result<Opened, RecoverError> {
    let path = data_dir.state_path();
    let gap = RecoverError::Gap { store: old.applied_index, log: index };
    // Nothing of the old store is needed, so an error at its end does not matter.
    drop(old.store);
    let is_installed = state::install(&setup.fs, &data_dir.snap_dir(), index, &path)
        .map_err(|fault| failed(path, "install", fault))?;
    if !is_installed {
        return Err(gap);
    }
    let opened = open_store(setup, data_dir, false)?;
    if opened.applied_index != index {
        return Err(gap);
    }
    let folders = (&*data_dir.snap_dir(), &*data_dir.index_dir());
    index_file::adopt(&setup.fs, folders, opened.revision, opened.generation)?;
    Ok(opened)
}

pub fn failed(path: PathBuf, action: &'static str, fault: state::Fault) -> OpenError {
    OpenError::Failed { path, action, fault }
}

fn open_store(setup: &Setup, data_dir: &DataDir, create: bool) -> Result<Opened, RecoverError> {
    let incarnation = data_dir.identity().map_or(setup.incarnation, |known| known.incarnation);
    let identity = state::Identity { cluster_id: files_cluster_id(setup, data_dir), incarnation };
    let options = StoreOptions {
        cache_bytes: setup.cache_bytes,
        identity,
        create,
        generation: FIRST_GENERATION,
    };
    Ok(StateStore::open(setup.fs.clone(), &data_dir.state_path(), &options)?)
}

/// Builds the key space from the newest usable index file and the rows after it.
fn restore(
    setup: &Setup,
    (index_dir, expected): (PathBuf, index_file::Expected),
    stored_revisions: StoredRevisions,
    store: &StateStore,
    reporter: &mut Reporter<'_>,
) -> Result<KeySpace, RecoverError> {
    let rows = &store.reader();
    let mut loaded = load_newest(&setup.fs, &index_dir, expected)?;
    let mut increments = load_increments(&setup.fs, &index_dir, expected, &mut loaded)?;
    increments.take_if(|chain| !store.can_check_after(chain.head.flushed_revision));
    reporter.report.rejected_index_files =
        loaded.rejected.iter().map(ToString::to_string).collect();
    // An index file is outdated if a later compaction has begun to delete rows. The store may lack tombstones
    // from after the index file, and then deleted keys would exist again.
    let usable = |chain: &Increments| stored_revisions.compact_begun <= chain.head.flushed_revision;
    if let Some((reader, increments)) = loaded.reader.zip(increments.filter(usable)) {
        let head = increments.head;
        // The store has finished this compaction, but the index file may still have its rows. Together with the rows that
        // have taken their place since, they might not fit into the memory.
        let compact_finished = stored_revisions.compact_finished.min(head.flushed_revision);
        match restore_index_file(setup.limits, reader, increments, compact_finished) {
            Ok(restorer) => {
                reporter.report.index_file_revision = head.flushed_revision;
                let stored_revisions = StoredRevisions { compact_finished, ..stored_revisions };
                return add_rows(restorer, head.flushed_revision, stored_revisions, rows, reporter);
            }
            Err(reason) => reporter.report.rejected_index_files.push(reason),
        }
    }
    add_rows(KeySpace::restore(setup.limits), 0, stored_revisions, rows, reporter)
}

/// Adds the position of a failed read to its error, so that the start can look for a bad sector.
fn name_failed_read(error: RecoverError, store: &StateStore) -> RecoverError {
    match (error, store.reader().take_suspect_bytes()) {
        (RecoverError::Rows(RowsError::Io(reason)), Some(bytes)) => {
            let fault = state::Fault::of_failed_read(reason, bytes);
            failed(store.path().to_owned(), "read", fault).into()
        }
        (error, _) => error,
    }
}

/// Compares the number of rows with the number that the state store has recorded. A lost or outdated page of
/// the store lacks rows.
///
/// This is possible only if all rows were read. Unlike the seal, it also checks the store of an older release.
fn check_rows(path: PathBuf, recorded: u64, report: &Report) -> Result<(), OpenError> {
    if report.index_file_revision > 0 {
        return Ok(());
    }
    check_count("rows", report.rows, recorded).map_err(|fault| OpenError::Failed {
        path,
        action: "read",
        fault,
    })
}

/// Returns whether a client or a retention of this cluster has compacted the store.
///
/// A restore without a bump leaves a compaction that looks like theirs: an archive is restored as a store that is compacted
/// at the restored revision, and a snapshot keeps the compaction of its former cluster.
fn has_own_compaction(key_space: &KeySpace, data_dir: &DataDir) -> bool {
    let restored_revision = data_dir.identity().and_then(Identity::restored_revision);
    restored_revision.is_none_or(|restored| key_space.compact_revision() > restored)
        && key_space.has_real_compaction()
}

/// Attaches the keys to their leases.
pub fn attach_keys(key_space: &KeySpace, lessor: &mut Lessor) {
    if lessor.is_empty() {
        return;
    }
    let mut after = None;
    loop {
        let keys_max = key_space.bounds().step(SCAN_ROWS);
        let mut attach = |key: &[u8], lease| lessor.attach(Bytes::copy_from_slice(key), lease);
        after = key_space.leased_keys(after.as_deref(), keys_max, &mut attach);
        if after.is_none() {
            return;
        }
    }
}

/// Loads an index file, and drops the rows that compactions up to `compact_finished` have deleted from the state store.
fn restore_index_file(
    limits: Limits,
    reader: IndexFileReader,
    increments: Increments,
    compact_finished: i64,
) -> Result<Restorer, String> {
    let whole = reader.head();
    let path = reader.path().display().to_string();
    let mut restorer = KeySpace::restore(limits);
    for chunk in reader {
        let chunk = chunk.map_err(|error| format!("{path}: {error}"))?;
        restorer.index_chunk(&chunk).map_err(|error| format!("{path}: {error}"))?;
    }
    for chunk in increments.chunks {
        let added = restorer.increment_chunk(&chunk);
        added.map_err(|error| format!("an increment of {path}: {error}"))?;
    }
    let compacted = increments.head.compact_revision.max(compact_finished);
    if compacted > whole.compact_revision {
        restorer.drop_compacted(compacted);
    }
    Ok(restorer)
}

/// Adds the rows after `revision` to the index, and returns the complete key space.
pub fn add_rows(
    mut restorer: Restorer,
    revision: i64,
    stored_revisions: StoredRevisions,
    rows: &dyn Rows,
    reporter: &mut Reporter<'_>,
) -> Result<KeySpace, RecoverError> {
    let mut next = Revision::new(revision + 1, 0);
    loop {
        let bounds =
            ScanBounds { rows_max: restorer.bounds().step(SCAN_ROWS), bytes_max: SCAN_BYTES };
        let mut slice = Vec::new();
        let has_more = rows.scan_within(next, bounds, &mut slice)?;
        for row in &slice {
            restorer.row(row)?;
            reporter.sum.add(&row.key);
        }
        reporter.report.rows += slice.len() as u64;
        reporter.progress.rows.store(reporter.report.rows, Ordering::Relaxed);
        let Some(last) = slice.last().filter(|_| has_more) else {
            return Ok(restorer.finish(stored_revisions));
        };
        next = last.key.revision().next();
    }
}

#[cfg(test)]
mod tests {
    use quorate_logic::mvcc::Put;
    use quorate_logic::mvcc::testing::Store;

    use super::*;

    #[test]
    fn missing_rows_are_damage_without_index_file() {
        let check = |rows, index_file_revision| {
            let report = Report { rows, index_file_revision, ..Report::default() };
            let checked = check_rows("state.redb".into(), 7, &report).map_err(RecoverError::from);
            checked.map_err(|error| (error.exit_code(), error.to_string()))
        };
        let damaged = "cannot read the state store state.redb: the file is damaged: the file claims to \
                       have 7 rows, but has 6";
        assert_eq!(check(6, 0), Err((22, damaged.to_owned())));
        assert_eq!(check(8, 0).map_err(|(code, _)| code), Err(22));
        assert_eq!((check(7, 0), check(6, 5)), (Ok(()), Ok(())));
    }

    #[test]
    fn large_rows_are_read_in_small_steps() {
        const VALUE_BYTES: usize = 512 << 10;
        let limits = Limits::window(0);
        let view = View::new(KeySpace::new(limits));
        let store = Store::default();
        for key in 0..40 {
            let key = Bytes::from(format!("k{key}"));
            let value = Some(Bytes::from(vec![b'v'; VALUE_BYTES]));
            let put = Put { key, value, lease: Some(0), prev_kv: false };
            view.write().put(&put, &store).unwrap().unwrap();
        }
        store.insert(&view.take_unflushed(usize::MAX).rows);
        let stored_revisions = StoredRevisions {
            revision: view.current_revision(),
            compact_scheduled: -1,
            compact_begun: -1,
            compact_finished: -1,
        };
        let (mut report, progress) = (Report::default(), Progress::default());
        let mut reporter =
            Reporter { report: &mut report, progress: &progress, sum: RowSum::default() };
        let restorer = KeySpace::restore(limits);
        let key_space = add_rows(restorer, 0, stored_revisions, &store, &mut reporter).unwrap();
        assert_eq!((key_space.key_count(), report.rows), (40, 40));
        let largest = *store.largest_read_bytes.lock();
        assert!(largest < SCAN_BYTES + 2 * VALUE_BYTES, "{largest} bytes at once");
    }
}
