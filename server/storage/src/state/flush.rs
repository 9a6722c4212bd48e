//! Writes a batch to the state store, in steps.
//!
//! A batch is one durable transaction of redb. It adds new rows, deletes old rows, updates the small tables and
//! the header, and commits. Each step writes a limited number of rows. Readers see the batch only after its
//! last step. After a crash, the store contains all of the batch or nothing of it.

use quorate_logic::mvcc::{Row, RowKey};
use quorate_logic::state_machine::FlushBatch;
use redb::{Durability, ReadableDatabase as _, WriteTransaction};

use super::StateStore;
use super::error::{Fault, FlushError, Refusal};
use super::panics;
use super::reader::{Shared, prefetch_deletions};
use super::row_forms::Encoder;
use super::tables::{self, Appended, Header};

/// The deletions whose pages are read together. With rows of 30 KB, those pages take a quarter of redb's default cache.
const PREFETCHED_ROWS: usize = 128;

/// The result of a flush.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FlushReport {
    pub generation: u64,
    /// The applied index of the store after the flush.
    pub applied_index: u64,
    /// The revision of the store after the flush. Readers see every row up to this revision.
    pub revision: i64,
    /// The rows that the flush deleted.
    pub deletions: Vec<RowKey>,
    /// The number of rows that the flush added.
    pub rows: u64,
    /// The length of all keys and values in the batch, in bytes.
    pub bytes: u64,
    /// The number of bytes that the flush wrote to the file.
    pub written_bytes: u64,
    /// The length of the file after the flush, in bytes.
    pub file_bytes: u64,
}

/// The result of [`StateStore::step_flush`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum FlushProgress {
    /// Another step is needed.
    More,
    /// The batch is durable, and readers see it.
    Done(FlushReport),
}

/// A flush between two steps.
pub(super) struct Running {
    transaction: WriteTransaction,
    batch: FlushBatch,
    rows_done: usize,
    deletions_done: usize,
    encoder: Encoder,
    header: Header,
    written_bytes_before: u64,
}

impl StateStore {
    /// Flushes a batch in one call.
    ///
    /// # Errors
    /// The errors of [`StateStore::begin_flush`] and [`StateStore::step_flush`].
    pub fn flush(&mut self, batch: FlushBatch) -> Result<FlushReport, FlushError> {
        self.begin_flush(batch)?;
        loop {
            if let FlushProgress::Done(report) = self.step_flush(usize::MAX)? {
                return Ok(report);
            }
        }
    }

    /// Begins to flush a batch, which may be empty.
    ///
    /// # Errors
    /// [`FlushError::Refused`] if the batch does not follow the stored data. Nothing was written.
    /// [`FlushError::Failed`] if the store cannot be written. The process must end.
    pub(crate) fn begin_flush(&mut self, batch: FlushBatch) -> Result<(), FlushError> {
        if let Some(refusal) = self.refusal(&batch) {
            return Err(FlushError::Refused { path: self.path().to_owned(), refusal });
        }
        self.drop_retired();
        let begun = self.shared.database().and_then(|database| {
            panics::catching(|| {
                // A flush would create a table with a corrupt name again. The next start would then blame a newer version.
                tables::check_names(&database.begin_read()?).map_err(Fault::in_open_store)?;
                tables::begin(&database, Durability::Immediate)
            })
        });
        let transaction = begun.map_err(|fault| self.flush_failed(fault))?;
        let FlushBatch { applied_index, revision, .. } = batch;
        let mut header = Header { applied_index, revision, ..self.header };
        header.seal.is_unconfirmed = !self.reader().is_confirmed();
        self.running = Some(Running {
            transaction,
            batch,
            rows_done: 0,
            deletions_done: 0,
            encoder: Encoder::new(self.compression),
            header,
            written_bytes_before: self.meter.written_bytes(),
        });
        Ok(())
    }

    /// Writes up to `rows_max` rows or deletions of the current batch. Commits in the step after the last of
    /// them.
    ///
    /// # Errors
    /// [`FlushError::Refused`] if the rows are not in ascending order. Nothing was written.
    /// [`FlushError::Failed`] if the store cannot be written. The process must end.
    ///
    /// # Panics
    /// If no flush is running.
    pub(crate) fn step_flush(&mut self, rows_max: usize) -> Result<FlushProgress, FlushError> {
        let _scope = panics::enter(&self.shared.path);
        let running = self.running.take().expect("begin_flush comes before its steps");
        panics::catching(|| self.continue_flush(running, rows_max)).map_err(|error| match error {
            Appended::Refused(refusal) => {
                FlushError::Refused { path: self.path().to_owned(), refusal }
            }
            Appended::Fault(fault) => self.flush_failed(fault),
        })
    }

    fn continue_flush(
        &mut self,
        mut running: Running,
        rows_max: usize,
    ) -> Result<FlushProgress, Appended> {
        match running.step(&self.shared, rows_max) {
            Ok(true) => {
                self.running = Some(running);
                return Ok(FlushProgress::More);
            }
            Ok(false) => {}
            // The first row is newer than the header, so the file has a row that was never written.
            Err(Appended::Refused(refusal))
                if running.batch.rows.is_sorted_by(|a, b| a.key < b.key) =>
            {
                return Err(Fault::Damaged(refusal.to_string()).into());
            }
            Err(refused @ Appended::Refused(_)) => {
                running.transaction.abort().map_err(Fault::from)?;
                return Err(refused);
            }
            Err(fault) => return Err(fault),
        }
        let Running { transaction, batch, header, written_bytes_before, .. } = running;
        commit(&self.shared, transaction)?;
        self.header = header;
        self.report_deletions(&batch.deletions);
        Ok(FlushProgress::Done(FlushReport {
            generation: batch.generation,
            applied_index: batch.applied_index,
            revision: batch.revision,
            rows: batch.rows.iter().flat_map(Row::unpacked).count() as u64,
            bytes: batch_bytes(&batch),
            written_bytes: self.meter.written_bytes() - written_bytes_before,
            file_bytes: self.meter.file_bytes(),
            deletions: batch.deletions,
        }))
    }

    /// Returns why `batch` cannot be flushed, or `None` if it can.
    fn refusal(&self, batch: &FlushBatch) -> Option<Refusal> {
        let stored = &self.header;
        let out_of_order = |row: &Row, ordered: fn(i64, i64) -> bool, bound| {
            (!ordered(row.key.revision().main, bound)).then_some(Refusal::Row(row.key))
        };
        if self.running.is_some() {
            Some(Refusal::Busy)
        } else if batch.generation != stored.generation {
            let stored = stored.generation;
            Some(Refusal::Generation { batch: batch.generation, stored })
        } else if batch.applied_index < stored.applied_index {
            let stored = stored.applied_index;
            Some(Refusal::AppliedIndex { batch: batch.applied_index, stored })
        } else if batch.revision < stored.revision {
            let stored = stored.revision;
            Some(Refusal::Revision { batch: batch.revision, stored })
        } else {
            let first = batch.rows.first();
            let last = batch.rows.last();
            first
                .and_then(|row| out_of_order(row, |main, stored| main > stored, stored.revision))
                .or_else(|| {
                    last.and_then(|row| {
                        out_of_order(row, |main, newest| main <= newest, batch.revision)
                    })
                })
        }
    }

    fn flush_failed(&mut self, fault: Fault) -> FlushError {
        self.shared.fail();
        FlushError::Failed { path: self.path().to_owned(), fault }
    }
}

impl Running {
    /// Writes the next part of the batch. Returns false if this part was the last one.
    fn step(&mut self, shared: &Shared, rows_max: usize) -> Result<bool, Appended> {
        let rows = upto(&self.batch.rows, self.rows_done, rows_max);
        // A block of tombstones stands for many rows, so it ends the step.
        let rows = rows.split_inclusive(|row| row.key.is_block()).next().unwrap_or_default();
        if !rows.is_empty() {
            let seal = &mut self.header.seal;
            self.header.live_bytes +=
                tables::append_rows(&self.transaction, rows, &mut self.encoder, seal)?;
            self.header.is_compressed |= self.encoder.has_compressed();
            self.rows_done += rows.len();
            return Ok(true);
        }
        let deletions = upto(&self.batch.deletions, self.deletions_done, rows_max);
        if !deletions.is_empty() {
            for keys in deletions.chunks(PREFETCHED_ROWS) {
                // A few deletions are not worth a second search each.
                if keys.len() == PREFETCHED_ROWS {
                    prefetch_deletions(shared, keys)?;
                }
                let freed_bytes =
                    tables::delete_rows(&self.transaction, keys, &mut self.header.seal)?;
                self.header.live_bytes = self.header.live_bytes.saturating_sub(freed_bytes);
            }
            self.deletions_done += deletions.len();
            return Ok(true);
        }
        tables::write_tables(&self.transaction, &self.batch.tables, &mut self.header.seal.records)?;
        self.header.write(&self.transaction)?;
        Ok(false)
    }
}

/// Commits, and publishes the new rows.
///
/// The read transaction of the last flush is still open during the commit, so the next commit frees the replaced pages.
/// Otherwise redb frees them at once, in another commit whose pages stay in its write buffer. Until the next flush, each
/// cache miss of a reader would then search that buffer under 131 locks, and might write to the disk.
/// That can still happen for one flush, if a read of an older state ends during the commit.
fn commit(shared: &Shared, transaction: WriteTransaction) -> Result<(), Fault> {
    let database = shared.database()?;
    transaction.commit()?;
    shared.publish(Some(tables::open_rows(&database)?));
    Ok(())
}

/// Returns the next items after the first `done`: at most `max`, but at least one if any are left.
fn upto<T>(items: &[T], done: usize, max: usize) -> &[T] {
    let left = &items[done..];
    &left[..left.len().min(max.max(1))]
}

fn batch_bytes(batch: &FlushBatch) -> u64 {
    let rows = batch.rows.iter().flat_map(Row::unpacked);
    let rows = rows.map(|row| row.key.as_bytes().len() + row.stored.len());
    let records = batch
        .tables
        .iter()
        .map(|record| record.key.len() + record.value.as_ref().map_or(0, |value| value.len()));
    rows.chain(records).sum::<usize>() as u64
}
