//! Connects redb to [`FileSystem`].
//!
//! redb accesses its file through [`Backend`], which forwards each call to a [`File`]. The state store also needs
//! the length of the file and the number of written bytes, which redb does not report. So the back end counts
//! them in a shared [`Meter`].
//!
//! redb grows its file by doubling the length. Most of the new half occupies no disk space until redb writes
//! it. The meter tracks which parts were written, so that the others do not count as unused space.

use std::fmt;
use std::io;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use redb::{BackendError, Builder, Database, StorageBackend};

use super::error::{self, Fault};
use super::{cached, leaf, panics};
use crate::fs::{File, FileSystem, OpenMode};

/// The length of the parts that the meter tracks, in bytes.
const PART_BYTES: u64 = 64 << 10;

/// The length of a page, in bytes. The first page contains the header. All others are B-tree pages, and begin
/// with their kind (see redb's design document). If a page has an unknown kind, redb panics. So [`Backend`]
/// checks the kind first, and reports a lost or overwritten page as an error.
pub(super) const PAGE_BYTES: u64 = 4096;
pub(super) const PAGE_LEAF: u8 = 1;
const PAGE_BRANCH: u8 = 2;

/// Measures how a file was used since it was opened, in bytes.
#[derive(Debug, Default)]
pub(super) struct Meter {
    written_bytes: AtomicU64,
    len: AtomicU64,
    /// One bit for each part of the file: whether the part was written. No other lock is taken while this lock
    /// is held.
    parts: Mutex<Vec<u64>>,
}

impl Meter {
    /// Returns the meter of an existing file, all of which may have been written.
    fn new(len: u64) -> Self {
        let meter = Self::default();
        meter.len.store(len, Ordering::Relaxed);
        meter.note_written(0, len);
        meter
    }

    /// Returns the number of written bytes. Bytes that were written twice count twice.
    pub(super) fn written_bytes(&self) -> u64 {
        self.written_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn file_bytes(&self) -> u64 {
        self.len.load(Ordering::Relaxed)
    }

    /// Returns the occupied disk space: the length of the file without the parts that were never written.
    pub(super) fn disk_bytes(&self) -> u64 {
        let parts: u64 = self.parts.lock().iter().map(|word| u64::from(word.count_ones())).sum();
        (parts * PART_BYTES).min(self.file_bytes())
    }

    fn note_written(&self, offset: u64, bytes: u64) {
        let mut parts = self.parts.lock();
        for part in offset / PART_BYTES..(offset + bytes).div_ceil(PART_BYTES) {
            let word = (part / 64) as usize;
            if word >= parts.len() {
                parts.resize(word + 1, 0);
            }
            parts[word] |= 1 << (part % 64);
        }
    }

    fn note_len(&self, len: u64) {
        self.len.store(len, Ordering::Relaxed);
        let whole_parts = len.div_ceil(PART_BYTES);
        let mut parts = self.parts.lock();
        parts.truncate(whole_parts.div_ceil(64) as usize);
        if let Some(last) = parts.get_mut((whole_parts / 64) as usize) {
            *last &= (1 << (whole_parts % 64)) - 1;
        }
    }
}

/// The file of a redb database.
struct Backend {
    file: Box<dyn File>,
    path: PathBuf,
    meter: Arc<Meter>,
}

impl fmt::Debug for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.path.display())
    }
}

impl StorageBackend for Backend {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.file.len()?)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let bytes = offset..offset.saturating_add(out.len() as u64);
        leaf::read_used(offset, out, |at, part| cached::read_page(&*self.file, &bytes, at, part))
            .map_err(|error| panics::end_lookup(error::of_read(error, bytes)))?;
        if offset >= PAGE_BYTES && !matches!(out.first(), Some(&(PAGE_LEAF | PAGE_BRANCH))) {
            let reason = format!("the page at byte {offset} is neither leaf nor branch");
            return Err(
                panics::end_lookup(io::Error::new(io::ErrorKind::InvalidData, reason)).into()
            );
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.file.set_len(len)?;
        self.meter.note_len(len);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.file.sync_data()?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.file.write_at(offset, data)?;
        let bytes = data.len() as u64;
        self.meter.written_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.meter.note_written(offset, bytes);
        Ok(())
    }
}

/// A database that writes nothing when it is dropped, as if its process were killed.
///
/// redb would commit once more. In a damaged file, that commit could overwrite live pages, or panic twice.
pub(super) struct OpenDatabase(Option<Database>);

impl OpenDatabase {
    const IS_OPEN: &str = "only `close` and `drop` take the database";

    pub(super) fn close(mut self) -> Result<(), Fault> {
        Ok(self.0.take().expect(Self::IS_OPEN).close()?)
    }

    /// Compares each page with the checksum in its parent, and commits.
    pub(super) fn check_integrity(&mut self) -> Result<(), Fault> {
        // `false` would only report leaked pages.
        Ok(self.0.as_mut().expect(Self::IS_OPEN).check_integrity().map(drop)?)
    }
}

impl Deref for OpenDatabase {
    type Target = Database;

    fn deref(&self) -> &Database {
        self.0.as_ref().expect(Self::IS_OPEN)
    }
}

impl Drop for OpenDatabase {
    fn drop(&mut self) {
        if let Some(database) = self.0.take() {
            panics::drop_unwinding(database);
        }
    }
}

pub(super) struct OpenFile {
    pub(super) database: OpenDatabase,
    pub(super) meter: Arc<Meter>,
    /// Whether redb had to read the whole file in order to repair it.
    pub(super) repaired: bool,
}

pub(super) struct FileOptions {
    /// [`OpenMode::Existing`] refuses an empty file, [`OpenMode::CreateNew`] initializes one.
    pub(super) mode: OpenMode,
    /// The size of redb's cache.
    pub(super) cache_bytes: usize,
    /// The meter from an earlier use of the file.
    pub(super) meter: Option<Arc<Meter>>,
}

/// Opens a redb file. Repairs the file if it was not closed.
///
/// # Errors
/// If the file is damaged, or if the file system fails.
pub(super) fn open_file(
    fs: &dyn FileSystem,
    path: &Path,
    options: FileOptions,
) -> Result<OpenFile, Fault> {
    open_database(fs.open(path, options.mode)?, path, options)
}

/// Does the work of [`open_file`] on a file that is open already.
pub(super) fn open_database(
    file: Box<dyn File>,
    path: &Path,
    options: FileOptions,
) -> Result<OpenFile, Fault> {
    let len = file.len()?;
    if len == 0 && options.mode == OpenMode::Existing {
        return Err(Fault::Damaged("the file is empty".into()));
    }
    let meter = options.meter.unwrap_or_else(|| Arc::new(Meter::new(len)));
    let backend = Backend { file, path: path.to_owned(), meter: meter.clone() };
    let repaired = Arc::new(AtomicBool::new(false));
    let on_repair = repaired.clone();
    let database = Builder::new()
        .set_cache_size(options.cache_bytes)
        .set_repair_callback(move |_| on_repair.store(true, Ordering::Relaxed))
        .create_with_backend(backend)?;
    let repaired = repaired.load(Ordering::Relaxed);
    Ok(OpenFile { database: OpenDatabase(Some(database)), meter, repaired })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_written_parts_occupy_disk_space() {
        let meter = Meter::default();
        meter.note_len(1 << 30);
        assert_eq!(meter.disk_bytes(), 0);
        meter.note_written(PART_BYTES - 1, 2);
        meter.note_written(0, 10);
        meter.note_written((1 << 30) - 1, 1);
        assert_eq!(meter.disk_bytes(), 3 * PART_BYTES);
        meter.note_len(PART_BYTES + 1);
        assert_eq!(meter.disk_bytes(), PART_BYTES + 1);
        meter.note_len(1 << 30);
        assert_eq!(meter.disk_bytes(), 2 * PART_BYTES);
        meter.note_len(PART_BYTES);
        meter.note_len(1 << 30);
        assert_eq!(meter.disk_bytes(), PART_BYTES);
        assert_eq!(Meter::new(100).disk_bytes(), 100);
    }
}
