//! Paces background writes, so that they do not stall the WAL on a disk with capped IOPS.
//!
//! A flush dirties hundreds of scattered pages, and one `fdatasync` queues them all at the disk. A small cloud volume serves
//! only some hundred requests a second, so the WAL's next sync would wait behind them for up to seconds. All members compact
//! at the same time, so no quorum would be fast either.
//!
//! A [`PacedFile`] therefore remembers which ranges are dirty. Before each sync it writes them back in slices, and waits for
//! each slice. A sync of the WAL then waits for one slice, and overtakes the rest:
//!
//! ```text
//! unpaced   flush  [1 2 3 4 5 6 7 8 9]
//!           WAL      ^--------------- [W]
//! paced     flush  [1 2]   [3 4] [5 6] [7 8] [9] [sync]
//!           WAL      ^- [W]
//! ```
//!
//! The [`Pacer`] chooses the size of the slices. The owner thread switches it off when writes wait for the background work.
//! The WAL's records and all other writes of the owner thread are never paced.
//!
//! # Why this is safe
//!
//! - Each sync still happens, after the same writes. Writeback only sends dirty pages to the disk earlier, which the kernel may
//!   do at any moment and in any order. So a crash leaves no state that it could not leave before.
//! - Linux reports a lost write once for each open file. If a slice receives that error, the following `fdatasync` would
//!   succeed although the data is gone. So a file remembers the error of a slice, and all its later syncs fail.
//! - The dirty ranges and the size of the slices are only hints. The sync covers whatever the slices have missed.

mod pacer;
#[cfg(test)]
mod tests;

use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use parking_lot::Mutex;

use super::free_space::FreeSpace;
use super::fs::{File, FileSystem, OpenMode, SharedFs};

pub use self::pacer::Pacer;

/// A file system whose files share one [`Pacer`].
pub(crate) struct PacedFs {
    fs: SharedFs,
    pacer: Arc<Pacer>,
}

impl PacedFs {
    pub(crate) fn shared(fs: SharedFs, pacer: &Arc<Pacer>) -> SharedFs {
        Arc::new(Self { fs, pacer: Arc::clone(pacer) })
    }
}

impl FileSystem for PacedFs {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn File>> {
        Ok(Box::new(PacedFile::new(self.fs.open(path, mode)?, &self.pacer)))
    }

    fn open_direct(&self, path: &Path) -> io::Result<Box<dyn File>> {
        self.fs.open_direct(path)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        self.fs.lock(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.fs.rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.fs.remove_file(path)
    }

    fn remove_empty_dir(&self, path: &Path) -> io::Result<()> {
        self.fs.remove_empty_dir(path)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.fs.create_dir_all(path)
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        self.fs.read_dir(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.fs.sync_dir(path)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.fs.exists(path)
    }

    fn free_space(&self, path: &Path) -> io::Result<FreeSpace> {
        self.fs.free_space(path)
    }
}

/// A file that writes its dirty pages back in slices before each sync.
///
/// Its reads and writes never wait for a slice, because redb also calls them on the threads of readers.
pub(crate) struct PacedFile {
    file: Box<dyn File>,
    pacer: Arc<Pacer>,
    /// The ranges that were written since the last writeback. They may overlap.
    dirty: Mutex<Vec<Range<u64>>>,
    /// The error of a slice. A writeback holds this lock, so that a sync on another thread cannot miss its error.
    failure: Mutex<Option<io::Error>>,
    /// The file has grown since the last writeback, so the next sync is not paced.
    ///
    /// redb syncs a grown file while it holds a lock that each new read transaction needs. The owner thread may wait for that
    /// lock in order to compare a value. It then sends no heartbeats, and cannot switch the pacer off either.
    ///
    /// That sync must not be skipped. The copy of a rewrite ignores redb's syncs, so its first sync after
    /// a growth may be its last one, which has to report the error of any slice.
    has_grown: AtomicBool,
}

impl PacedFile {
    pub(crate) fn new(file: Box<dyn File>, pacer: &Arc<Pacer>) -> Self {
        Self {
            file,
            pacer: Arc::clone(pacer),
            dirty: Mutex::default(),
            failure: Mutex::default(),
            has_grown: AtomicBool::new(false),
        }
    }

    /// Returns the file without pacing. Call this only after a successful sync, which has reported any lost write.
    pub(crate) fn into_unpaced(self) -> Box<dyn File> {
        assert!(self.failure.into_inner().is_none(), "the last sync has succeeded");
        self.file
    }

    fn note_written(&self, offset: u64, bytes: usize) {
        let end = offset + bytes as u64;
        let mut dirty = self.dirty.lock();
        match dirty.last_mut() {
            Some(last) if last.end == offset => last.end = end,
            _ => dirty.push(offset..end),
        }
    }

    /// Writes the dirty ranges back for as long as the pacer is on.
    fn write_slices(&self) -> io::Result<()> {
        let mut failure = self.failure.lock();
        let dirty = std::mem::take(&mut *self.dirty.lock());
        if failure.is_none() {
            *failure = self.pacer.write_back(&*self.file, dirty).err();
        }
        check(failure.as_ref())
    }
}

/// Returns a copy of a failure. The copy has the same kind, by which callers recognize a full disk.
fn check(failure: Option<&io::Error>) -> io::Result<()> {
    let Some(error) = failure else { return Ok(()) };
    let without_number = || io::Error::new(error.kind(), error.to_string());
    Err(error.raw_os_error().map_or_else(without_number, io::Error::from_raw_os_error))
}

impl File for PacedFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.file.read_at(offset, buffer)
    }

    fn read_cached_at(&self, offset: u64, buffer: &mut [u8]) -> bool {
        self.file.read_cached_at(offset, buffer)
    }

    fn prefetch(&self, range: Range<u64>) -> bool {
        self.file.prefetch(range)
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.note_written(offset, data.len());
        self.file.write_at(offset, data)
    }

    fn write_parts_at(&self, offset: u64, parts: &mut [IoSlice<'_>]) -> io::Result<()> {
        self.note_written(offset, parts.iter().map(|part| part.len()).sum());
        self.file.write_parts_at(offset, parts)
    }

    /// Waits for the disk while the pacer is on.
    fn start_writeback(&self) {
        self.has_grown.store(false, Relaxed);
        // The next sync reports a failure.
        if self.write_slices().is_ok() {
            self.file.start_writeback();
        }
    }

    fn sync_data(&self) -> io::Result<()> {
        if self.has_grown.swap(false, Relaxed) {
            self.dirty.lock().clear();
        }
        self.write_slices()?;
        let began = Instant::now();
        self.file.sync_data()?;
        self.pacer.note_sync(began.elapsed());
        // A slice on another thread may have taken the error that this sync would have received.
        check(self.failure.lock().as_ref())
    }

    fn release_cache(&self, range: Range<u64>) {
        self.file.release_cache(range);
    }

    fn allocate(&self, len: u64) -> bool {
        self.file.allocate(len)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.has_grown.fetch_or(len > self.file.len()?, Relaxed);
        self.file.set_len(len)
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }
}
