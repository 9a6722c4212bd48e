//! The scrub: reads the whole store in steps, and so finds damage in rows that no client reads.
//!
//! Each step opens the file a second time, as a start after a kill would. The cache of the open store therefore hides
//! nothing. The flusher takes these steps between its flushes, so the file does not change meanwhile.
//!
//! A round compares the records, and the rows that the store had at its beginning, with the [seal](super::seal). It reads in
//! revision order, and needs neither a pin nor the key index: a flush subtracts the rows that it deletes ahead of the scrub.
//! The round also [searches](super::search) for each row and record, because a walk does not read the keys of branch pages.
//! At its end, it compares redb's number of rows, because a rewrite and a start without an index file refuse a wrong number.
//!
//! A store that fits into the page cache would never be read from the disk. So a round can drop each slice of the file from
//! that cache, and read it again at once.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_logic::mvcc::{Revision, RowKey, RowsError, ScanBounds};
use redb::{Database, ReadableDatabase as _, ReadableTableMetadata as _};

use super::error::Fault;
use super::leaf::reading_rows;
use super::peek::Overlay;
use super::reader::scan;
use super::seal::{RowSum, Unscrubbed};
use super::search::check_found;
use super::tables::{self, Header};
use super::{StateStore, panics};
use crate::fs::File;

/// The rows between two checks whether the step should end.
const BATCH: ScanBounds = ScanBounds { rows_max: 100, bytes_max: 16 << 10 };
/// The part of the file that leaves the page cache at once. Linux keeps a large folio that is only partly released.
const SLICE_BYTES: u64 = 2 << 20;

/// How a step reads the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reading {
    /// Through the page cache.
    Cached,
    /// From the disk. This empties the page cache, which may be the last good copy.
    Refreshed,
    /// From the disk, page by page. This is slow, but leaves the page cache as it is.
    Direct,
}

/// The slices that the running round has read from the disk.
#[derive(Default)]
pub(super) struct Slices(Mutex<BTreeSet<u64>>);

impl Slices {
    /// Reads the slices with these bytes from the disk, once in a round.
    pub(super) fn refresh(&self, file: &dyn File, offset: u64, bytes: usize) {
        for slice in offset / SLICE_BYTES..(offset + bytes as u64).div_ceil(SLICE_BYTES) {
            if self.0.lock().insert(slice) {
                let start = slice * SLICE_BYTES;
                file.release_cache(start..start + SLICE_BYTES);
                // The file may end earlier, and a bad sector matters only to a read of its page.
                let _ = file.read_at(start, &mut vec![0; SLICE_BYTES as usize]);
            }
        }
    }

    fn bytes(&self) -> u64 {
        self.0.lock().len() as u64 * SLICE_BYTES
    }
}

impl StateStore {
    /// Takes a step of the scrub. Returns whether the round is complete; the next step then begins another round.
    ///
    /// `goes_on` gets the bytes that the step has read.
    pub fn scrub(
        &mut self,
        reading: Reading,
        goes_on: &mut dyn FnMut(u64) -> bool,
    ) -> Result<bool, RowsError> {
        assert!(self.running.is_none(), "the scrub runs between two flushes");
        let _scope = panics::enter(&self.shared.path);
        let stepped = panics::catching(|| {
            let mut file = match reading {
                Reading::Direct => Overlay::of(self.fs.open_direct(self.path())?)?,
                Reading::Cached | Reading::Refreshed => Overlay::open(&*self.fs, self.path())?,
            };
            file.slices =
                (reading == Reading::Refreshed).then(|| Arc::clone(&self.scrubbed_slices));
            self.scrub_file(&file.into_database(self.path())?.database, goes_on)
        });
        if !matches!(stepped, Ok(false)) {
            self.end_scrub_round();
        }
        stepped.map_err(|fault| self.shared.error(&fault.in_open_store()))
    }

    /// Lets the next step begin another round.
    pub fn end_scrub_round(&mut self) {
        self.header.seal.unscrubbed = None;
        self.scrubbed_slices = Arc::default();
    }

    fn scrub_file(
        &mut self,
        database: &Database,
        goes_on: &mut dyn FnMut(u64) -> bool,
    ) -> Result<bool, Fault> {
        let Header { applied_index, revision, seal, is_sealed, .. } = &mut self.header;
        assert!(*is_sealed, "a start seals the store");
        if Header::read(database)?.applied_index != *applied_index {
            return Err(Fault::Damaged("the last flush is lost".to_owned()));
        }
        if seal.unscrubbed.is_none() {
            tables::check_names(&database.begin_read()?)?;
            seal.records.check(tables::visit_tables(&database.begin_read()?, &mut drop)?)?;
            tables::check_records_found(&database.begin_read()?)?;
            // A flush refuses rows beyond its revision. The round would take such a row for that of a later flush.
            panics::lookup(|| tables::check_newest(database, *revision))?;
        }

        let all = Unscrubbed {
            next: Revision::default(),
            last_main: *revision,
            rows: seal.rows,
            other_count: 0,
        };
        let rest = seal.unscrubbed.get_or_insert(all);
        let refreshed_before = self.scrubbed_slices.bytes();
        let table = panics::lookup(|| tables::open_rows(database))?;
        let mut row_bytes = 0;
        loop {
            let mut rows = Vec::new();
            let from = RowKey::new(rest.next, false);
            let has_more = scan(database, from.as_bytes(), BATCH, &mut rows)?;
            let of_round = rows.partition_point(|row| row.key.revision().main <= rest.last_main);
            for row in &rows[..of_round] {
                panics::lookup(|| reading_rows(|| check_found(&table, row.key.as_bytes())))?;
                rest.rows.subtract(&row.key);
                rest.other_count = rest.other_count.wrapping_add(1);
                rest.next = row.key.revision().next();
                row_bytes += row.cost_bytes();
            }
            if !has_more || of_round < rows.len() {
                rest.rows.check(RowSum::default())?;
                // No row is left to read, and each flush has counted its changes of the other rows. So the count is exact.
                tables::check_count("rows", rest.other_count, table.len()?)?;
                return Ok(true);
            }
            if !goes_on(row_bytes + self.scrubbed_slices.bytes() - refreshed_before) {
                return Ok(false);
            }
        }
    }
}
