//! The private directory of a rehearsal, and the store in that directory.
//!
//! The store has a member's state machine, key space and flusher. One thread drives them, without Raft and without a clock.

use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_backup::{MigrateError, convert, used_bytes};
use quorate_base::text::size;
use quorate_logic::mvcc::Limits;
use quorate_logic::mvcc::read::{HashResult, View};
use quorate_logic::state_machine::{FlushBatch, Request, StateMachine};
use quorate_storage::etcd::EtcdMember;
use quorate_storage::flusher::{Flusher, FlusherOptions, Step};
use quorate_storage::fs::FileSystem as _;
use quorate_storage::os_fs::OsFs;
use quorate_storage::recovery::{Progress, Setup, Survival, recover};
use quorate_storage::state::StoreReader;
use quorate_storage::wal::WalOptions;
use rustix::fs::{FlockOperation, flock};
use tempfile::TempDir;

use super::bump::BumpRow;
use super::{Plan, Stop};

const PREFIX: &str = "quorate-rehearsal-";
/// Marks a directory that a rehearsal has created and locked.
const MARKER: &str = "delete-when-unlocked";
/// The scratch store never appends to its WAL.
const SEGMENT_BYTES: u64 = 1 << 20;
/// The cache takes a quarter of etcd's database, within these limits. etcd maps all of that database into memory.
const CACHE_BYTES_MIN: u64 = 4 << 20;
const CACHE_BYTES_MAX: u64 = 16 << 20;
/// A flush also follows after so many commands, because leases and users add no rows.
const FLUSH_COMMANDS: u32 = 50_000;
/// The most keys in one step of a compaction, and the most deletions in one flush.
const STEP_ROWS: usize = 100_000;

/// A directory that only its owner can enter. Dropping the value deletes the directory.
pub(super) struct ScratchDir {
    files: PathBuf,
    _root: TempDir,
    _lock: File,
}

impl ScratchDir {
    pub(super) fn create(parent: &Path, etcd_dirs: [&Path; 2]) -> Result<Self, Stop> {
        let create = || {
            // A path into another mount namespace has no canonical form here.
            let real = parent.canonicalize().unwrap_or_else(|_| parent.to_owned());
            if etcd_dirs.iter().flat_map(|dir| dir.canonicalize()).any(|dir| real.starts_with(dir))
            {
                return Err(io::Error::other("the directory belongs to etcd"));
            }
            remove_abandoned(parent);
            let private = Permissions::from_mode(0o700);
            let root =
                tempfile::Builder::new().prefix(PREFIX).permissions(private).tempdir_in(parent)?;
            let lock = File::open(root.path())?;
            flock(&lock, FlockOperation::LockExclusive)?;
            File::create(root.path().join(MARKER))?;
            let files = root.path().join("files");
            OsFs.create_dir_all(&files)?;
            remove_on_panic(root.path().to_owned());
            Ok(Self { files, _root: root, _lock: lock })
        };
        create().map_err(Stop::scratch(parent))
    }

    pub(super) fn path(&self) -> &Path {
        &self.files
    }

    pub(super) fn shares_disk_with(&self, other: &Path) -> bool {
        let device = |dir: &Path| dir.metadata().ok().map(|found| found.dev());
        device(&self.files) == device(other)
    }

    pub(super) fn clear(&self) -> Result<(), Stop> {
        let cleared =
            std::fs::remove_dir_all(&self.files).and_then(|()| OsFs.create_dir_all(&self.files));
        cleared.map_err(Stop::scratch(&self.files))
    }

    /// Fails unless `more_bytes` leave free as much as the directory then takes, plus twice a member's reserve.
    ///
    /// That is enough for a rewrite of the scratch store, or for a defragmentation of etcd on the same disk.
    pub(super) fn check_space(&self, more_bytes: u64) -> Result<(), Stop> {
        let space = OsFs.free_space(&self.files).map_err(Stop::scratch(&self.files))?;
        let needed_bytes = more_bytes
            .saturating_mul(2)
            .saturating_add(used_bytes(&self.files) + 2 * space.low_bytes());
        if space.free_bytes >= needed_bytes {
            return Ok(());
        }
        let reason = format!(
            "{} are free, but the rehearsal continues only with {}",
            size(space.free_bytes),
            size(needed_bytes)
        );
        Err(Stop::scratch(&self.files)(io::Error::other(reason)))
    }
}

/// Makes any panic delete `root`, which this process has created. The binary aborts on a panic, and so drops no value.
fn remove_on_panic(root: PathBuf) {
    let earlier_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        // The next rehearsal tries again.
        let _ = std::fs::remove_dir_all(&root);
        earlier_hook(panic);
    }));
}

/// Deletes the directories of this user's rehearsals that were killed.
///
/// A rehearsal writes the marker only under its lock, and holds that lock until its end. So an unlocked directory with a
/// marker has no rehearsal. No other user can have placed the marker in a private directory.
fn remove_abandoned(parent: &Path) {
    let user = rustix::process::geteuid().as_raw();
    for entry in std::fs::read_dir(parent).into_iter().flatten().flatten() {
        let path = entry.path();
        let is_private = |found: std::fs::Metadata| {
            found.is_dir() && found.uid() == user && found.mode() & 0o077 == 0
        };
        if entry.file_name().to_string_lossy().starts_with(PREFIX)
            && path.symlink_metadata().is_ok_and(is_private)
            && path.join(MARKER).exists()
            && let Ok(lock) = File::open(&path)
            && flock(&lock, FlockOperation::NonBlockingLockExclusive).is_ok()
        {
            // The next rehearsal tries again.
            let _ = std::fs::remove_dir_all(&path);
        }
    }
}

pub(super) struct ScratchStore {
    pub(super) machine: StateMachine,
    pub(super) view: Arc<View>,
    pub(super) rows: StoreReader,
    pub(super) applied_index: u64,
    pub(super) bump_row: Option<BumpRow>,
    flusher: Flusher,
    /// A flush follows after so many bytes of rows. With a quarter of the cache, redb writes each page once.
    flush_bytes: u64,
    unflushed_commands: u32,
}

impl ScratchStore {
    /// Converts `etcd` into a data directory below `dir`, and recovers from that directory.
    pub(super) fn convert(plan: &Plan<'_>, etcd: &EtcdMember, dir: &Path) -> Result<Self, Stop> {
        let cache_bytes = (etcd.image.bytes() / 4).clamp(CACHE_BYTES_MIN, CACHE_BYTES_MAX);
        let setup = Setup {
            fs: plan.setup.fs.clone(),
            data_dir: dir.join("data"),
            wal_dir: None,
            cluster_id: etcd.metadata.cluster_id,
            survival: Survival::default(),
            member: plan.setup.member.clone(),
            initial_members: Vec::new(),
            joining_members: Vec::new(),
            creation: plan.setup.creation.clone(),
            wal: WalOptions { segment_bytes: SEGMENT_BYTES, ..WalOptions::default() },
            cache_bytes: cache_bytes as usize,
            // No watcher reads the flushed rows.
            limits: Limits::window(0),
            ..plan.setup
        };
        let progress = |percent| (plan.show_progress)(&format!("Converted {percent} %"));
        let dirs = (&*setup.data_dir, &*setup.data_dir.join("member/wal"));
        convert(&setup, etcd, dirs, plan.compression, progress).map_err(MigrateError::from)?;
        let mut recovered = recover(&setup, &Progress::default()).map_err(Stop::store)?;
        recovered.store.set_compression(plan.compression);
        let view = recovered.view;
        view.write().pack_tombstones();
        let options = FlusherOptions::new(recovered.data_dir.index_dir(), setup.cluster_id);
        let mut store = Self {
            machine: recovered.replica.stored.machine,
            rows: recovered.store.reader(),
            applied_index: recovered.report.applied_index,
            bump_row: BumpRow::find(&etcd.image)?,
            flusher: Flusher::new((setup.fs, options), recovered.store, view.clone(), 0),
            view,
            flush_bytes: cache_bytes / 4,
            unflushed_commands: 0,
        };
        // etcd may have been deleting the rows of a compaction.
        store.settle()?;
        Ok(store)
    }

    pub(super) fn revision(&self) -> i64 {
        self.view.current_revision()
    }

    /// Applies a command. Returns whether the state machine has accepted the command.
    pub(super) fn apply(&mut self, request: Request) -> Result<bool, Stop> {
        self.unflushed_commands += 1;
        let applied = self.machine.apply(request, &mut self.view.write(), &self.rows);
        Ok(applied.map_err(Stop::store)?.result.is_ok())
    }

    pub(super) fn is_flush_due(&self) -> bool {
        let is_compacting = self.view.compact_revision() > self.view.finished_compaction();
        is_compacting
            || self.view.unflushed_bytes() >= self.flush_bytes
            || self.unflushed_commands >= FLUSH_COMMANDS
    }

    /// Flushes, and finishes any compaction.
    pub(super) fn settle(&mut self) -> Result<(), Stop> {
        loop {
            self.flush()?;
            let is_compacting = self.view.compaction_runnable();
            while self.view.compaction_runnable() {
                let oldest_pin = self.view.oldest_pin();
                self.view.write().compact_step(STEP_ROWS, oldest_pin);
            }
            if !is_compacting && !self.view.read().wants_flush() {
                return Ok(());
            }
        }
    }

    /// Returns the hash at `revision`. A compaction at that revision may lead to an earlier compact revision.
    pub(super) fn hash(&self, revision: i64) -> Result<HashResult, Stop> {
        if let Some(bump_row) = self.bump_row {
            return bump_row.hash_with(self, revision);
        }
        // By its number, the revision of a compaction has the hash from before that compaction.
        let is_just_compacted = self.view.revisions() == (revision, revision);
        let mut read =
            self.view.hash_kv(if is_just_compacted { 0 } else { revision }).map_err(Stop::store)?;
        loop {
            if let Some(result) = read.step(&self.rows).map_err(Stop::store)? {
                return Ok(result);
            }
        }
    }

    fn flush(&mut self) -> Result<(), Stop> {
        self.unflushed_commands = 0;
        // etcd's leader expires the leases, so the changes of their deadlines have no reader.
        self.machine.lessor_mut().take_changes();
        let unflushed = self.view.take_unflushed(STEP_ROWS);
        self.flusher.add(FlushBatch {
            generation: self.flusher.store().generation(),
            rows: unflushed.rows,
            deletions: unflushed.deletions,
            tables: self.machine.take_dirty(),
            applied_index: self.applied_index,
            revision: self.view.current_revision(),
        });
        loop {
            match self.flusher.step().map_err(Stop::store)? {
                Step::Flushed(report) => self.view.flushed(report.revision, &report.deletions),
                Step::Idle => break,
                _ => {}
            }
        }
        while self.view.is_evictable() {
            self.view.evict();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panic_deletes_directory_without_a_drop() {
        let parent = tempfile::tempdir().unwrap();
        let etcd_dir = parent.path().join("etcd");
        let dir = ScratchDir::create(parent.path(), [etcd_dir.as_path(); 2]).unwrap();
        assert!(std::thread::spawn(|| panic!("a planted fault")).join().is_err());
        assert!(!dir.path().exists());
    }
}
