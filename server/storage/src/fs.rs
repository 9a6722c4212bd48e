//! The interface between storage and the disk.
//!
//! All code in this crate accesses the disk through [`FileSystem`], including redb. In production, the
//! operating system implements it. The simulator has an implementation that loses unsynced data, tears writes
//! and injects errors.

use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustix::io::Errno;

use super::free_space::FreeSpace;

/// A file system.
///
/// The content of a file is durable after [`File::sync_data`], and its name after [`FileSystem::sync_dir`] of
/// its folder. Nothing else is durable.
pub trait FileSystem: Send + Sync + 'static {
    /// Opens a file for reading and writing.
    ///
    /// # Errors
    /// `NotFound` if the file does not exist and `mode` does not create it. `AlreadyExists` if the file exists
    /// and `mode` is [`OpenMode::CreateNew`].
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn File>>;

    /// Opens an existing file for reads that reach the disk, and that leave the page cache as it is.
    ///
    /// # Errors
    /// As [`FileSystem::open`].
    fn open_direct(&self, path: &Path) -> io::Result<Box<dyn File>> {
        self.open(path, OpenMode::Existing)
    }

    /// Opens a file, or creates it, and locks the file and its folder exclusively. Deleting the file releases nothing:
    /// the lock lasts until the returned value is dropped.
    ///
    /// # Errors
    /// `WouldBlock` if another process holds the lock.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>>;

    /// Renames `from` to `to` atomically, replacing an existing file. The new name is durable after `sync_dir`.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    fn remove_file(&self, path: &Path) -> io::Result<()>;

    /// Removes a folder, but only if it is empty.
    fn remove_empty_dir(&self, _path: &Path) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Creates a folder and its missing parents. Only their owner can access them. The folder may exist
    /// already.
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;

    /// Returns the names in a folder, sorted.
    fn read_dir(&self, path: &Path) -> io::Result<Vec<PathBuf>>;

    /// Makes the names in a folder durable.
    fn sync_dir(&self, path: &Path) -> io::Result<()>;

    /// Returns whether a file or a folder exists at `path`.
    fn exists(&self, path: &Path) -> io::Result<bool>;

    /// Measures the file system that contains `path`.
    fn free_space(&self, path: &Path) -> io::Result<FreeSpace>;
}

/// An open file, which several threads may use at the same time. Offsets are in bytes.
#[allow(clippy::len_without_is_empty)] // No caller needs `is_empty`.
pub trait File: Send + Sync {
    /// Fills `buffer` with the bytes that begin at `offset`.
    ///
    /// # Errors
    /// `UnexpectedEof` if the file ends too early.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;

    /// Fills `buffer` as [`File::read_at`] does, but only from the page cache. Returns false if that fails for any
    /// reason; `read_at` then waits, or reports the error.
    fn read_cached_at(&self, _offset: u64, _buffer: &mut [u8]) -> bool {
        false
    }

    /// Lets the disk begin to read `range` into the page cache. Returns true only if a read would still have to wait.
    fn prefetch(&self, _range: Range<u64>) -> bool {
        false
    }

    /// Writes all of `data` at `offset`. The file grows if necessary.
    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()>;

    /// Writes `parts` one after the other, from `offset` on. May change the slices, but not their bytes.
    fn write_parts_at(&self, mut offset: u64, parts: &mut [IoSlice<'_>]) -> io::Result<()> {
        for part in parts {
            self.write_at(offset, part)?;
            offset += part.len() as u64;
        }
        Ok(())
    }

    /// Lets the disk begin to store everything written so far, so that the next sync is short. Only a hint: nothing is
    /// durable afterwards, and the next sync reports any error. A paced file waits for the disk here.
    fn start_writeback(&self) {}

    /// Sends the dirty pages in `range` to the disk, and waits for them. Nothing is durable afterwards.
    ///
    /// Returns how long the disk took, or `None` if this system cannot write a part of a file back.
    ///
    /// # Errors
    /// A write is lost. The next [`File::sync_data`] does not report that again, so the caller must treat the sync as failed.
    fn write_back(&self, _range: Range<u64>) -> io::Result<Option<Duration>> {
        Ok(None)
    }

    /// Makes everything written so far durable, including the metadata that is needed to read it.
    fn sync_data(&self) -> io::Result<()>;

    /// Lets the page cache drop the synced bytes in `range`. Only a hint: the content stays the same.
    fn release_cache(&self, _range: Range<u64>) {}

    /// Reserves disk space for the first `len` bytes without writing them. Returns false if that fails for any reason.
    fn allocate(&self, _len: u64) -> bool {
        false
    }

    /// Truncates or extends the file. New bytes are zero.
    fn set_len(&self, len: u64) -> io::Result<()>;

    /// Returns the length of the file, in bytes.
    fn len(&self) -> io::Result<u64>;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// The file must exist.
    Existing,
    /// The file is created if it does not exist.
    Create,
    /// The file must not exist.
    CreateNew,
}

/// Returns whether an operation failed because the disk is full, or because the user's quota is used up.
pub fn is_storage_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Returns whether an operation failed because too many files are open. Such an error says nothing about the
/// disk.
pub(crate) fn is_out_of_files(error: &io::Error) -> bool {
    let errno = error.raw_os_error();
    [Errno::MFILE, Errno::NFILE].iter().any(|none_left| errno == Some(none_left.raw_os_error()))
}

pub type SharedFs = Arc<dyn FileSystem>;
