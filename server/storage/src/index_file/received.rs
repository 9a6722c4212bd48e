//! The index file of a restore or a state snapshot, which spares the first start from reading all rows again.
//!
//! The receiver adds each row to a key index in memory, as that start would. The file then waits beside the received
//! store, under a temporary name. [`adopt`] moves it among the index files once that store is installed.
//!
//! The file never meets another store with its revision and generation:
//!
//! - [`ReceivedIndex::begin`] removes the file of an earlier attempt, before the new store gets its first row.
//! - Each start removes the temporary files that it has not adopted, in all releases.
//!
//! The file is a cache. So a lack of memory, a corrupt row or a failed write only leaves the store without it.

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use quorate_logic::mvcc::{IndexedRow, KeySpace, Limits, Restorer, Row};
use quorate_logic::state_machine::{MetaRecords, TableRow};

use super::{CHUNK_BYTES_MAX, IndexFileError, IndexFileHead, IndexFileWriter};
use super::{failed, name, part_path};
use crate::fs::SharedFs;

/// The default of the memory for the key index, in bytes.
const MEMORY_BYTES_MAX: usize = 16 << 20;
/// The memory of a row beside its key, in bytes. A further version of a key takes less.
const ROW_BYTES: usize = 100;
/// Rows enter the index in batches of this much memory. Between two parts, writing the store empties the CPU's cache.
const BATCH_BYTES: usize = if cfg!(test) { 2000 } else { 4 << 20 };

/// The key index of the rows that a new store has received.
pub(crate) struct ReceivedIndex {
    fs: SharedFs,
    folder: PathBuf,
    head: IndexFileHead,
    /// `None` after a row could not be added.
    restorer: Option<Restorer>,
    /// Rows that `restorer` lacks.
    batch: Vec<IndexedRow>,
    memory_bytes: usize,
    memory_bytes_max: usize,
}

impl ReceivedIndex {
    /// Begins the index of a store whose file waits in `folder`. Its records replace `head.compact_revision`.
    pub(crate) fn begin(fs: SharedFs, folder: &Path, head: IndexFileHead) -> io::Result<Self> {
        let earlier = part_path(folder, head.flushed_revision, head.generation);
        if fs.exists(&earlier)? {
            fs.remove_file(&earlier)?;
        }
        Ok(Self {
            fs,
            folder: folder.to_owned(),
            head,
            restorer: Some(KeySpace::restore(Limits::window(0))),
            batch: Vec::new(),
            memory_bytes: 0,
            memory_bytes_max: MEMORY_BYTES_MAX,
        })
    }

    pub(crate) fn limit_memory(&mut self, bytes_max: usize) {
        self.memory_bytes_max = bytes_max;
    }

    /// Returns the estimated memory of the index. Its file is shorter.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Adds the records and rows that the store has just got.
    pub(crate) fn add(&mut self, records: &[TableRow], rows: &[Row]) {
        if let Some(finished) = records.iter().rev().find_map(MetaRecords::compact_finished_in) {
            self.head.compact_revision = finished;
        }
        if rows.iter().flat_map(Row::unpacked).try_for_each(|row| self.add_row(&row)).is_none() {
            self.restorer = None;
            self.batch = Vec::new();
        }
    }

    /// Returns `None` if the index lacks this row or an earlier one.
    fn add_row(&mut self, row: &Row) -> Option<()> {
        let restorer = self.restorer.as_mut()?;
        let mut row = IndexedRow::of(row).ok()?;
        // Otherwise the batch would keep the values in memory.
        row.key = Bytes::copy_from_slice(&row.key);
        let batches_before = self.memory_bytes / BATCH_BYTES;
        self.memory_bytes += ROW_BYTES + row.key.len();
        self.batch.push(row);
        if self.memory_bytes / BATCH_BYTES > batches_before {
            restorer.add_batch(&mut self.batch).ok()?;
        }
        (self.memory_bytes <= self.memory_bytes_max).then_some(())
    }

    /// Writes the file durably, if the index has rows and lacks none. The store must be complete.
    pub(crate) fn write(&mut self) -> Result<(), IndexFileError> {
        let Some(mut restorer) = self.restorer.take() else { return Ok(()) };
        if self.memory_bytes == 0 || restorer.add_batch(&mut self.batch).is_err() {
            return Ok(());
        }
        let mut writer = IndexFileWriter::begin(self.fs.clone(), &self.folder, self.head)?;
        for chunk in restorer.chunks(self.head.flushed_revision) {
            if chunk.len() > CHUNK_BYTES_MAX {
                return Ok(());
            }
            writer.chunk(&chunk)?;
        }
        writer.complete()
    }
}

/// Moves the index file of a store that was just installed from `received` to `folder`, if that store has one.
///
/// # Errors
/// If the file system fails.
pub fn adopt(
    fs: &SharedFs,
    (received, folder): (&Path, &Path),
    revision: i64,
    generation: u64,
) -> Result<(), IndexFileError> {
    let part = part_path(received, revision, generation);
    if fs.exists(&part).map_err(failed(&part, "find"))? {
        let path = folder.join(name(revision, generation));
        fs.rename(&part, &path).map_err(failed(&path, "move the received index file to"))?;
    }
    // Also without a file: a power cut must not bring back the removed file of an interrupted restore.
    fs.sync_dir(folder).map_err(failed(folder, "sync"))
}
