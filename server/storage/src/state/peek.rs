//! Reads a state store without changing its file.
//!
//! redb writes when it opens a file, and its read-only mode refuses a file that was not closed. So those writes stay in
//! memory. They are few: the header and the state of the allocator.

use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_logic::state_machine::TableRow;
use redb::ReadableDatabase as _;

use super::backend::{FileOptions, OpenFile, open_database};
use super::error::{Fault, OpenError};
use super::open::{check_identity, unreadable};
use super::scrub::Slices;
use super::tables::{self, Header};
use super::{Identity, panics};
use crate::fs::{File, FileSystem, OpenMode, SharedFs};

const CACHE_BYTES: usize = 4 << 20;

/// Returns the applied index and the records of the store at `path`. The caller holds the lock of the data dir.
pub fn peek_tables(
    fs: &SharedFs,
    path: &Path,
    identity: Identity,
) -> Result<(u64, Vec<TableRow>), OpenError> {
    let _scope = panics::enter(&Arc::from(path));
    if fs.exists(path).is_ok_and(|exists| !exists) {
        return Err(OpenError::Missing { path: path.to_owned() });
    }
    let read = || -> Result<_, Fault> {
        let database = Overlay::open(&**fs, path)?.into_database(path)?.database;
        let header = Header::read(&database)?;
        let (tables, _) = tables::read_tables(&database.begin_read()?)?;
        Ok((header, tables))
    };
    let (header, tables) = panics::catching(read).map_err(|fault| unreadable(path, fault))?;
    check_identity(path, identity, header.identity)?;
    Ok((header.applied_index, tables))
}

/// Returns the applied index of a damaged store, if its header is intact.
pub fn peek_applied_index(fs: &SharedFs, path: &Path) -> Option<u64> {
    let _scope = panics::enter(&Arc::from(path));
    let read = || Header::read(&Overlay::open(&**fs, path)?.into_database(path)?.database);
    panics::catching(read).ok().map(|header| header.applied_index)
}

/// Lets redb compare each page with the checksum in its parent. This reads the whole file.
///
/// Each commit has two phases, so redb reports a mismatch, and does not go back to the commit before.
pub fn verify_pages(fs: &dyn FileSystem, path: &Path) -> Result<(), Fault> {
    panics::catching(|| Overlay::open(fs, path)?.into_database(path)?.database.check_integrity())
}

/// A file whose changes stay in memory.
pub(super) struct Overlay {
    file: Box<dyn File>,
    changes: Mutex<Changes>,
    /// Set if reads must reach the disk.
    pub(super) slices: Option<Arc<Slices>>,
}

impl Overlay {
    pub(super) fn open(fs: &dyn FileSystem, path: &Path) -> io::Result<Self> {
        Self::of(fs.open(path, OpenMode::Existing)?)
    }

    pub(super) fn of(file: Box<dyn File>) -> io::Result<Self> {
        let len = file.len()?;
        let changes = Mutex::new(Changes { len, kept_len: len, writes: Vec::new() });
        Ok(Self { file, changes, slices: None })
    }

    pub(super) fn into_database(self, path: &Path) -> Result<OpenFile, Fault> {
        let options =
            FileOptions { mode: OpenMode::Existing, cache_bytes: CACHE_BYTES, meter: None };
        open_database(Box::new(self), path, options)
    }
}

struct Changes {
    len: u64,
    /// The bytes of the file that no truncation has removed.
    kept_len: u64,
    /// Offsets with their data, the oldest first.
    writes: Vec<(u64, Vec<u8>)>,
}

/// Returns how many of `len` bytes at `offset` lie before `end`.
fn bytes_before(end: u64, offset: u64, len: usize) -> usize {
    usize::try_from(end.saturating_sub(offset)).map_or(len, |bytes| bytes.min(len))
}

impl File for Overlay {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let changes = self.changes.lock();
        if bytes_before(changes.len, offset, buffer.len()) < buffer.len() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let (kept, added) =
            buffer.split_at_mut(bytes_before(changes.kept_len, offset, buffer.len()));
        if let Some(slices) = &self.slices {
            slices.refresh(&*self.file, offset, kept.len());
        }
        self.file.read_at(offset, kept)?;
        added.fill(0);
        for (at, data) in &changes.writes {
            let source = &data[bytes_before(offset, *at, data.len())..];
            let skipped = bytes_before(*at, offset, buffer.len());
            let target = &mut buffer[skipped..];
            let bytes = source.len().min(target.len());
            target[..bytes].copy_from_slice(&source[..bytes]);
        }
        Ok(())
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut changes = self.changes.lock();
        changes.len = changes.len.max(offset.saturating_add(data.len() as u64));
        changes.writes.push((offset, data.to_vec()));
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut changes = self.changes.lock();
        changes.len = len;
        changes.kept_len = changes.kept_len.min(len);
        for (at, data) in &mut changes.writes {
            data.truncate(bytes_before(len, *at, data.len()));
        }
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.changes.lock().len)
    }
}
