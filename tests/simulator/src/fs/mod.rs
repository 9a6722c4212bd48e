//! A file system in memory that loses what was not synced.
//!
//! [`SimFs`] implements the traits through which the server uses files, so the shipped log, flusher and redb
//! run over it unchanged. The seed decides everything that goes wrong:
//!
//! - [`SimFs::crash`] is a power failure. Each unsynced sector keeps an old or a newer content, independently of
//!   the others. Unsynced lengths and names are undone, in an order that a real file system allows.
//! - [`SimFs::kill`] ends only the process. After both, all open files are invalid.
//! - A failed sync loses data for good, although readers may still see it and the next sync succeeds.
//!   So does a failed writeback.
//! - [`SimFs::fail_at`] plans a fault for one numbered operation, so that `crashpoints` can try all of them.
//!
//! The file system is stricter than most: a file name is durable only after its folder was synced.
//!
//! ```
//! use std::path::Path;
//!
//! use quorate_storage::fs::{FileSystem, OpenMode};
//! use quorate_simulator::fs::SimFs;
//!
//! let disk = SimFs::new(1);
//! let path = Path::new("log");
//! disk.open(path, OpenMode::Create)?.write_at(0, b"kept")?;
//! disk.open(path, OpenMode::Existing)?.sync_data()?;
//! disk.sync_dir(Path::new(""))?;
//! disk.open(path, OpenMode::Existing)?.write_at(4, b"perhaps")?;
//! disk.crash(2);
//! let mut start = [0; 4];
//! disk.open(path, OpenMode::Existing)?.read_at(0, &mut start)?;
//! assert_eq!(&start, b"kept");
//! # Ok::<(), std::io::Error>(())
//! ```

mod content;
mod damage;
mod disk;
mod faults;
mod names;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_storage::free_space::FreeSpace;
use quorate_storage::fs::{File, FileSystem, OpenMode, SharedFs};

use disk::{Disk, FileHandle};

pub use content::{PAGE_BYTES, SECTOR_BYTES};
pub use damage::Damage;
pub use faults::{DiskFault, FaultRates, InjectedFault, OpKind, Operation, Outage};
pub(crate) use faults::{eio, emfile, enospc, gone};

/// A simulated file system. Clones share one disk.
#[derive(Clone)]
pub struct SimFs {
    /// Each call takes the lock once and releases it before it returns.
    disk: Arc<Mutex<Disk>>,
    latency: Arc<Latency>,
}

/// The time that syncs take. A sync returns at once, and the scenario lets its thread wait afterwards.
#[derive(Default)]
pub(crate) struct Latency {
    sync_us: AtomicU64,
    total_us: AtomicU64,
    /// The time of the syncs in the current turn.
    owed_us: AtomicU64,
}

impl Latency {
    pub(crate) fn set_sync_us(&self, sync_us: u64) {
        self.sync_us.store(sync_us, Ordering::Relaxed);
    }

    /// Returns the time of all syncs so far.
    pub(crate) fn total(&self) -> Duration {
        Duration::from_micros(self.total_us.load(Ordering::Relaxed))
    }

    pub(crate) fn owed_us(&self) -> u64 {
        self.owed_us.load(Ordering::Relaxed)
    }

    pub(crate) fn take_owed_us(&self) -> u64 {
        self.owed_us.swap(0, Ordering::Relaxed)
    }

    fn count_sync(&self) {
        let sync_us = self.sync_us.load(Ordering::Relaxed);
        self.total_us.fetch_add(sync_us, Ordering::Relaxed);
        self.owed_us.fetch_add(sync_us, Ordering::Relaxed);
    }
}

/// The effect of a power failure.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CrashReport {
    /// The unsynced sectors that now hold an older content.
    pub sectors_lost: u64,
    /// The unsynced sectors that survived.
    pub sectors_kept: u64,
    /// The files with sectors of both kinds.
    pub files_torn: u64,
    /// The creations, renames and removals that were undone.
    pub names_undone: u64,
}

impl SimFs {
    /// Returns an empty disk without faults and without a limit on its space. `seed` decides which operations
    /// fail later.
    pub fn new(seed: u64) -> Self {
        Self { disk: Arc::new(Mutex::new(Disk::new(seed))), latency: Arc::default() }
    }

    pub(crate) fn latency(&self) -> Arc<Latency> {
        Arc::clone(&self.latency)
    }

    pub fn shared(&self) -> SharedFs {
        Arc::new(self.clone())
    }

    /// Returns a copy of the disk without open files. The copy has its own `seed`.
    #[must_use]
    pub fn fork(&self, seed: u64) -> Self {
        Self { disk: Arc::new(Mutex::new(self.disk.lock().fork(seed))), latency: Arc::default() }
    }

    /// Cuts the power. `seed` decides which unsynced data survives. All open files and locks become invalid.
    pub fn crash(&self, seed: u64) -> CrashReport {
        self.disk.lock().crash(seed)
    }

    /// Ends the process: all open files and locks become invalid. No data is lost, and none becomes durable.
    pub fn kill(&self) {
        self.disk.lock().restart();
    }

    /// Returns whether a planned crash or kill happened. Then every operation fails until [`SimFs::crash`] or
    /// [`SimFs::kill`].
    pub fn is_down(&self) -> bool {
        self.disk.lock().is_down()
    }

    /// Makes all contents and names durable.
    pub fn sync_all(&self) {
        self.disk.lock().sync_all();
    }

    /// Sets how often operations fail at random.
    pub fn set_rates(&self, rates: FaultRates) {
        self.disk.lock().faults.rates = rates;
    }

    pub fn set_outage(&self, outage: Option<Outage>) {
        self.disk.lock().faults.outage = outage;
    }

    pub fn has_outage(&self) -> bool {
        self.disk.lock().faults.outage.is_some()
    }

    /// Plans a fault for the changing operation `number`; see [`SimFs::changes_total`].
    pub fn fail_at(&self, number: u64, fault: DiskFault) {
        self.disk.lock().faults.planned.insert(number, fault);
    }

    /// Cancels all planned faults.
    pub fn clear_plan(&self) {
        self.disk.lock().faults.planned.clear();
    }

    /// Sets the size of the disk; `None` is unlimited.
    pub fn set_capacity(&self, capacity_bytes: Option<u64>) {
        self.disk.lock().set_capacity(capacity_bytes);
    }

    pub fn has_capacity_limit(&self) -> bool {
        self.disk.lock().pages_max.is_some()
    }

    pub fn used_bytes(&self) -> u64 {
        self.disk.lock().used_bytes()
    }

    /// Returns the number of operations that changed something. The next one gets this number plus one.
    pub fn changes_total(&self) -> u64 {
        self.disk.lock().faults.changes_total
    }

    /// Returns the faults that were injected since the last call.
    pub fn take_injected(&self) -> Vec<InjectedFault> {
        std::mem::take(&mut self.disk.lock().faults.injected)
    }

    /// Returns the old names of the files that were renamed since the last call, although a handle that had written to
    /// them had not synced those writes itself.
    pub fn take_unsynced_renames(&self) -> Vec<PathBuf> {
        std::mem::take(&mut self.disk.lock().unsynced_renames)
    }

    /// Returns the pages of a state store that were ever written.
    pub fn written_pages(&self, path: &Path) -> Vec<usize> {
        self.disk.lock().written_pages(path)
    }

    /// Damages one of these pages.
    pub fn damage(&self, path: &Path, page: usize, damage: Damage) {
        self.disk.lock().damage(path, page, damage);
    }

    /// Returns every file with its length in bytes.
    pub fn files(&self) -> BTreeMap<PathBuf, u64> {
        self.disk.lock().lengths()
    }
}

impl FileSystem for SimFs {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn File>> {
        let handle = self.disk.lock().open(path, mode)?;
        Ok(Box::new(SimFile { fs: self.clone(), handle }))
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        let (lock, process) = self.disk.lock().lock(path)?;
        Ok(Box::new(SimLock { fs: self.clone(), lock, process }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.lock().rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.disk.lock().remove_file(path)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.disk.lock().create_dir_all(path)
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        self.disk.lock().read_dir(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.disk.lock().sync_dir(path)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.disk.lock().exists(path)
    }

    fn free_space(&self, _path: &Path) -> io::Result<FreeSpace> {
        self.disk.lock().free_space()
    }
}

struct SimFile {
    fs: SimFs,
    handle: FileHandle,
}

impl File for SimFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.fs.disk.lock().read_at(self.handle, offset, buffer)
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.fs.disk.lock().write_at(self.handle, offset, data)
    }

    fn write_back(&self, range: Range<u64>) -> io::Result<Option<Duration>> {
        self.fs.disk.lock().write_back(self.handle, range).map(Some)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.fs.latency.count_sync();
        self.fs.disk.lock().sync_data(self.handle)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.fs.disk.lock().set_len(self.handle, len)
    }

    fn len(&self) -> io::Result<u64> {
        self.fs.disk.lock().len(self.handle)
    }
}

impl Drop for SimFile {
    fn drop(&mut self) {
        self.fs.disk.lock().close(self.handle);
    }
}

struct SimLock {
    fs: SimFs,
    lock: u64,
    process: u64,
}

impl Drop for SimLock {
    fn drop(&mut self) {
        self.fs.disk.lock().unlock(self.lock, self.process);
    }
}
