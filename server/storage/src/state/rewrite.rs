//! Frees unused disk space: copies the live rows to a new file, which then replaces the old file.
//!
//! redb reuses the space of deleted rows, but its file hardly ever shrinks. A rewrite copies the rows in steps,
//! ordered by revision. Between the steps, flushes continue to change the old file:
//!
//! ```text
//! old   [1 . 3 . . 6 7 8 9]     a flush adds 9 and deletes 3
//! copy  [1 3 6 7                copied up to 7: 9 comes later, and 3 must be deleted from the copy
//! copy  [1 6 7 8 9]             complete: adds the small tables and the header, syncs, and renames
//! ```
//!
//! The copy is used only after it is complete, synced and renamed. So after a crash, the store has either the
//! old file or the new file. Both have the same rows and the same generation.
//!
//! The copy follows the store's present setting for compression. So a rewrite also compresses the older rows, or returns a
//! compressed store to the format that release 0.7 reads.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_logic::mvcc::{Revision, Row, RowKey, ScanBounds};
use redb::ReadableDatabase as _;

use super::StateStore;
use super::backend::{FileOptions, OpenFile, open_file};
use super::error::{Fault, RewriteError};
use super::new_store::NewStore;
use super::open::part_path;
use super::panics;
use super::reader::scan;
use super::tables::{self, Appended, Header};
use crate::data_dir::parent;
use crate::free_space::FreeSpace;
use crate::fs::{OpenMode, SharedFs};

/// The maximum number of bytes that one step copies. A single row may be longer.
const STEP_BYTES_MAX: usize = 4 << 20;

/// The space that a copy must leave free if free space is already low, in bytes: the length of a log segment.
const LEFT_BYTES_MIN: u64 = 64 << 20;

/// The result of [`Rewrite::step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RewriteProgress {
    /// Another step is needed.
    More,
    /// All rows are copied, and [`Rewrite::finish`] comes next.
    CaughtUp,
}

/// The result of a rewrite.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RewriteReport {
    /// The number of rows in the store.
    pub rows: u64,
    /// The length of the old file, in bytes.
    pub file_bytes_before: u64,
    /// The length of the new file, in bytes.
    pub file_bytes: u64,
}

/// A rewrite between two steps. Dropping it removes the copy.
pub struct Rewrite {
    fs: SharedFs,
    path: PathBuf,
    copy: NewStore,
    /// The key at which the next step begins. All rows before it are copied.
    next: Vec<u8>,
    /// The rewrite fails if free space drops below this limit, in bytes.
    left_bytes_min: u64,
    /// The rows that flushes deleted since the last step. Only the thread of the writer takes this lock.
    deleted: Arc<Mutex<Vec<RowKey>>>,
}

/// Returns how much space a copy must leave free, so that free space does not become low.
fn left_bytes_min(space: FreeSpace) -> u64 {
    if space.is_low() { LEFT_BYTES_MIN } else { space.low_bytes() }
}

/// Returns the disk space that a copy of the store may take. `plain_bytes` is the logical size of its rows.
fn copy_bytes(store: &StateStore, plain_bytes: u64) -> u64 {
    let live_bytes = store.space().live_bytes;
    let decompresses = store.is_compressed() && !store.compression.is_on();
    // The page of a plain row can be twice as long as that row.
    if decompresses { live_bytes.max(2 * plain_bytes) } else { live_bytes }
}

impl Rewrite {
    /// Returns whether the disk has space for a copy of the live rows. `plain_bytes` is their logical size, which counts if
    /// the copy decompresses them.
    pub(crate) fn has_space(store: &StateStore, plain_bytes: u64) -> bool {
        let copy_bytes = copy_bytes(store, plain_bytes);
        let fits = |space: FreeSpace| space.free_bytes >= copy_bytes + left_bytes_min(space);
        store.fs.free_space(parent(store.path())).is_ok_and(fits)
    }

    /// Begins to rewrite `store`, with the `plain_bytes` of [`Rewrite::has_space`].
    ///
    /// # Errors
    /// [`RewriteError::Busy`] if another rewrite is running. [`RewriteError::NoSpace`] or
    /// [`RewriteError::Copy`] if the copy cannot be made. The store keeps its old file in all cases.
    pub fn begin(store: &mut StateStore, plain_bytes: u64) -> Result<Self, RewriteError> {
        let path = store.path().to_owned();
        let part: Arc<Path> = part_path(&path).into();
        let _scope = panics::enter(&part);
        if store.rewrite.strong_count() > 0 {
            return Err(RewriteError::Busy { path });
        }
        let copy_failed = |fault| RewriteError::Copy { path: part.to_path_buf(), fault };
        let space =
            store.fs.free_space(parent(&path)).map_err(|error| copy_failed(error.into()))?;
        let left_bytes_min = left_bytes_min(space);
        let needed_bytes = copy_bytes(store, plain_bytes) + left_bytes_min;
        if space.free_bytes < needed_bytes {
            let free_bytes = space.free_bytes;
            return Err(RewriteError::NoSpace { path, needed_bytes, free_bytes });
        }
        let copy = NewStore::create(&store.fs, &part, &store.header, store.compression)
            .map_err(copy_failed)?;
        let deleted = Arc::new(Mutex::new(Vec::new()));
        store.rewrite = Arc::downgrade(&deleted);
        Ok(Self {
            fs: store.fs.clone(),
            path,
            copy,
            next: RowKey::new(Revision::default(), false).as_bytes().to_vec(),
            left_bytes_min,
            deleted,
        })
    }

    /// Copies up to `rows_max` rows, and up to 4 MiB. Each step makes progress, even if flushes add rows.
    ///
    /// # Errors
    /// [`RewriteError::Store`]: the process must end. After any other error, the caller drops the rewrite, and
    /// the store keeps its old file.
    pub fn step(
        &mut self,
        store: &StateStore,
        rows_max: usize,
    ) -> Result<RewriteProgress, RewriteError> {
        let _scope = panics::enter(&self.copy.path);
        let rows_max = rows_max.max(1);
        self.check_free_space()?;
        // Deletions come first. If a deleted row is not copied yet, nothing has to be done, because the old
        // file no longer has the row. After the next rows are copied, such a deletion could not be recognised
        // any more.
        let deletions = self.take_deletions(rows_max);
        if !deletions.is_empty() {
            self.copy.delete(&deletions).map_err(|fault| self.copy_failed(fault))?;
            return Ok(RewriteProgress::More);
        }
        let mut rows = Vec::new();
        let bounds = ScanBounds { rows_max, bytes_max: STEP_BYTES_MAX };
        let stopped = store
            .shared
            .database()
            .and_then(|database| scan(&database, &self.next, bounds, &mut rows))
            .map_err(|fault| self.store_failed(fault))?;
        let Some(last) = rows.last().map(|row| row.key) else {
            return Ok(RewriteProgress::CaughtUp);
        };
        self.append(&rows).map_err(|fault| self.copy_failed(fault))?;
        // No key sorts between a key and the same key with an additional zero byte.
        self.next = last.as_bytes().to_vec();
        self.next.push(0);
        Ok(if stopped { RewriteProgress::More } else { RewriteProgress::CaughtUp })
    }

    /// Copies the remaining rows, syncs the copy, and replaces the old file with it. New reads then use the new
    /// file.
    ///
    /// # Errors
    /// The errors of [`Rewrite::step`], and [`RewriteError::Busy`] if a flush is running. The rewrite ends
    /// after any error.
    pub fn finish(mut self, store: &mut StateStore) -> Result<RewriteReport, RewriteError> {
        if store.running.is_some() {
            return Err(RewriteError::Busy { path: self.path.clone() });
        }
        while self.step(store, 1000)? == RewriteProgress::More {}
        let copied = self.copy.path.clone();
        let _scope = panics::enter(&copied);
        let header = self.complete_copy(store)?;
        let options = FileOptions {
            mode: OpenMode::Existing,
            cache_bytes: store.cache_bytes,
            meter: Some(self.copy.meter.clone()),
        };
        let part = open_file(&*self.fs, &copied, options);
        let OpenFile { database, meter, .. } = part.map_err(|fault| self.copy_failed(fault))?;
        let rows = tables::row_count(&database).map_err(|fault| self.copy_failed(fault))?;
        let flushed = tables::open_rows(&database).map_err(|fault| self.copy_failed(fault))?;
        // If the old file has lost rows, the copy must not replace it, because the loss could no longer be
        // detected.
        store
            .shared
            .database()
            .and_then(|database| panics::lookup(|| tables::row_count(&database)))
            .and_then(|claimed| tables::check_count("rows", rows, claimed))
            .map_err(|fault| self.store_failed(fault))?;
        let swapped =
            self.fs.rename(&copied, &self.path).and_then(|()| self.fs.sync_dir(parent(&self.path)));
        if let Err(error) = swapped {
            store.shared.fail();
            return Err(self.store_failed(error.into()));
        }
        let report = RewriteReport {
            rows,
            file_bytes_before: store.meter.file_bytes(),
            file_bytes: meter.file_bytes(),
        };
        store.header = Header {
            dense_file_bytes: meter.disk_bytes(),
            dense_live_bytes: header.live_bytes,
            ..header
        };
        store.shared.publish(Some(flushed));
        store.retired.extend(store.shared.replace(Some(database)));
        store.meter = meter;
        store.drop_retired();
        Ok(report)
    }

    /// Adds the small tables and the header to the copy, and closes it.
    fn complete_copy(&mut self, store: &StateStore) -> Result<Header, RewriteError> {
        let (records, _) = store
            .shared
            .database()
            .and_then(|database| panics::lookup(|| tables::read_tables(&database.begin_read()?)))
            .map_err(|fault| self.store_failed(fault))?;
        let header =
            self.copy.complete(&records, store.header).map_err(|fault| self.copy_failed(fault))?;
        if header.is_sealed {
            let written = &store.header.seal;
            let checked = written
                .rows
                .check(header.seal.rows)
                .and(written.records.check(header.seal.records));
            checked.map_err(|fault| self.store_failed(fault))?;
        }
        Ok(header)
    }

    /// Takes up to `max` deletions of rows that are already copied.
    fn take_deletions(&self, max: usize) -> Vec<RowKey> {
        let mut deleted = self.deleted.lock();
        deleted.retain(|key| key.as_bytes() < self.next.as_slice());
        let count = deleted.len().min(max);
        let mut taken: Vec<RowKey> = deleted.drain(..count).collect();
        // The deletions of one flush are in ascending order, but not those of several flushes.
        taken.sort_unstable();
        taken
    }

    fn append(&mut self, rows: &[Row]) -> Result<(), Fault> {
        self.copy.append(&[], rows).map_err(|error| match error {
            Appended::Fault(fault) => fault,
            Appended::Refused(refusal) => Fault::Damaged(refusal.to_string()),
        })
    }

    /// Verifies that enough space is free. Other programs use the disk too, and a copy may be larger than its
    /// rows.
    fn check_free_space(&self) -> Result<(), RewriteError> {
        let space = self.fs.free_space(parent(&self.path));
        let free_bytes = space.map_err(|error| self.copy_failed(error.into()))?.free_bytes;
        let (path, needed_bytes) = (self.path.clone(), self.left_bytes_min);
        match free_bytes < needed_bytes {
            true => Err(RewriteError::NoSpace { path, needed_bytes, free_bytes }),
            false => Ok(()),
        }
    }

    fn copy_failed(&self, fault: Fault) -> RewriteError {
        RewriteError::Copy { path: self.copy.path.to_path_buf(), fault }
    }

    fn store_failed(&self, fault: Fault) -> RewriteError {
        let fault = fault.in_open_store();
        RewriteError::Store { path: self.path.clone(), fault }
    }
}
