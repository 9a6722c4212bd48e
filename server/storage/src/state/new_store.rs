//! A new store file, before it is complete. Dropping it earlier removes the file.
//!
//! redb keeps the pages of a transaction in its write buffer, and computes their checksums at the commit. A page that has left
//! the buffer earlier is read back and written again. So each transaction here fits into the buffer, and its commit empties the
//! buffer. Such a commit may end at any row, and needs no sync, because the file is a [`PartFile`].

use std::path::Path;
use std::sync::Arc;

use quorate_logic::mvcc::{Row, RowKey};
use quorate_logic::state_machine::TableRow;
use redb::{Durability, WriteTransaction};

use super::backend::{FileOptions, Meter, OpenDatabase, OpenFile, open_database};
use super::error::Fault;
use super::open::remove_if_exists;
use super::panics;
use super::part_file::PartFile;
use super::row_forms::{Compression, Encoder};
use super::seal::Seal;
use super::tables::{self, Appended, Header};
use crate::fs::{OpenMode, SharedFs};

/// Memory that redb may use for the new file, in bytes. Half of it is the write buffer.
const CACHE_BYTES: usize = 8 << 20;
/// The estimated pages of one commit, in bytes. Rows of mixed sizes take up to twice their estimate.
const COMMIT_BYTES: u64 = CACHE_BYTES as u64 / 4;
/// A sync begins after this many bytes, once the previous one has ended. Otherwise a slow disk would fill the memory with
/// unwritten pages. The simulator's stores are far smaller, so it never starts the thread of such a sync.
const SYNC_BYTES: u64 = 64 << 20;

pub(super) struct NewStore {
    fs: SharedFs,
    pub(super) path: Arc<Path>,
    /// `None` after the file is complete and closed.
    open: Option<(OpenDatabase, PartFile)>,
    pub(super) meter: Arc<Meter>,
    pub(super) encoder: Encoder,
    live_bytes: u64,
    /// The sums of everything that was written.
    seal: Seal,
    /// The written bytes of the meter when the last sync began.
    synced_bytes: u64,
}

impl NewStore {
    /// Creates the file, in place of an earlier one that was not completed.
    pub(super) fn create(
        fs: &SharedFs,
        path: &Arc<Path>,
        header: &Header,
        compression: Compression,
    ) -> Result<Self, Fault> {
        remove_if_exists(&**fs, path)?;
        let create = || -> Result<(OpenFile, PartFile), Fault> {
            let mode = OpenMode::CreateNew;
            let file = PartFile::new(fs.open(path, mode)?);
            let options = FileOptions { mode, cache_bytes: CACHE_BYTES, meter: None };
            let opened = open_database(Box::new(file.clone()), path, options)?;
            tables::initialize(&opened.database, header)?;
            Ok((opened, file))
        };
        let (OpenFile { database, meter, .. }, file) = create().inspect_err(|_| {
            // If this fails, the next start removes the file.
            let _ = remove_if_exists(&**fs, path);
        })?;
        let open = Some((database, file));
        Ok(Self {
            fs: fs.clone(),
            path: path.clone(),
            open,
            meter,
            encoder: Encoder::new(compression),
            live_bytes: 0,
            seal: Seal::default(),
            synced_bytes: 0,
        })
    }

    /// Adds records of the small tables, and rows that are newer than all rows before.
    pub(super) fn append(&mut self, records: &[TableRow], rows: &[Row]) -> Result<(), Appended> {
        if !records.is_empty() {
            let transaction = self.begin()?;
            tables::write_tables(&transaction, records, &mut self.seal.records)?;
            self.commit(transaction)?;
        }
        let mut rest = rows;
        while !rest.is_empty() {
            let rows;
            (rows, rest) = rest.split_at(rows_of_one_commit(rest));
            let transaction = self.begin()?;
            self.live_bytes +=
                tables::append_rows(&transaction, rows, &mut self.encoder, &mut self.seal)?;
            self.commit(transaction)?;
        }
        Ok(())
    }

    /// Deletes rows. `keys` are in ascending order.
    pub(super) fn delete(&mut self, keys: &[RowKey]) -> Result<(), Fault> {
        let transaction = self.begin()?;
        let freed_bytes = tables::delete_rows(&transaction, keys, &mut self.seal)?;
        self.live_bytes = self.live_bytes.saturating_sub(freed_bytes);
        self.commit(transaction)
    }

    /// Adds the last records and the header, and closes the file. Then the file is durable, but not its name.
    pub(super) fn complete(
        &mut self,
        records: &[TableRow],
        header: Header,
    ) -> Result<Header, Fault> {
        let is_compressed = self.encoder.has_compressed();
        let mut header = Header { live_bytes: self.live_bytes, is_compressed, ..header };
        let (database, file) = self.open.take().expect("the file is completed once");
        let transaction = tables::begin(&database, Durability::Immediate)?;
        tables::write_tables(&transaction, records, &mut self.seal.records)?;
        header.seal.rows = self.seal.rows;
        header.seal.records = self.seal.records;
        header.write(&transaction)?;
        transaction.commit()?;
        // This truncates the file, and is the last write.
        database.close()?;
        file.sync()?;
        Ok(header)
    }

    /// Begins a transaction without redb's quick repair, which this file never needs.
    fn begin(&self) -> Result<WriteTransaction, Fault> {
        Ok(self.open().0.try_begin_write()?)
    }

    fn commit(&mut self, transaction: WriteTransaction) -> Result<(), Fault> {
        transaction.commit()?;
        let written_bytes = self.meter.written_bytes();
        if written_bytes - self.synced_bytes >= SYNC_BYTES {
            self.open().1.begin_sync()?;
            self.synced_bytes = written_bytes;
        }
        Ok(())
    }

    fn open(&self) -> &(OpenDatabase, PartFile) {
        self.open.as_ref().expect("the file is open until it is complete")
    }
}

/// Returns how many of `rows` the next commit takes, at least one.
fn rows_of_one_commit(rows: &[Row]) -> usize {
    let mut bytes = 0;
    let is_beyond = |row: &Row| {
        bytes += tables::row_cost_bytes(&row.key, row.stored.len());
        bytes > COMMIT_BYTES
    };
    rows.iter().position(is_beyond).map_or(rows.len(), |count| count.max(1))
}

impl Drop for NewStore {
    fn drop(&mut self) {
        let _inside = panics::enter(&self.path);
        if let Some((database, file)) = self.open.take() {
            drop(database);
            // The space of the file is free only after its last use.
            let _ = file.await_sync();
        }
        // A complete file has another name by now. If the removal fails, the next start removes the file.
        let _ = remove_if_exists(&*self.fs, &self.path);
    }
}
