//! Reads what is left of a damaged store, for a salvage. The file stays unchanged.
//!
//! A row with a wrong checksum is left out. An unreadable page does not say where the next page begins. So the scan
//! searches for the first revision at which a read no longer fails for the same reason.
//! A copy of a later page counts as unreadable, because the scan would continue after its original.
//!
//! A corrupt branch page can mislead a [search](super::search) past intact rows. So a call continues the previous scan if it can.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_logic::mvcc::{Revision, Row, Rows, RowsError, ScanBounds, stored};
use quorate_logic::state_machine::{Table, TableRow};
use redb::{Database, ReadableDatabase as _};

use super::error::{Fault, OpenError};
use super::open::{check_identity, unreadable};
use super::peek::{Overlay, verify_pages};
use super::reader::Scan;
use super::seal::RecordSums;
use super::tables::{self, Header, REVISION_FIRST};
use super::{Opened, StateStore, StoreOptions, StoreReader, panics};
use crate::fs::SharedFs;

/// The bits of a sub revision in a position, which numbers all revisions in their order.
const SUB_BITS: u32 = 32;

impl StateStore {
    /// Opens a store that may be damaged. Adds a sentence to `losses` for each part that cannot be trusted.
    ///
    /// Without its header, the store has the revision of its last row, and the applied index 0.
    pub fn open_readable(
        fs: &SharedFs,
        path: &Path,
        options: &StoreOptions,
        losses: &mut Vec<String>,
    ) -> Result<Opened, OpenError> {
        let _scope = panics::enter(&Arc::from(path));
        if fs.exists(path).is_ok_and(|exists| !exists) {
            return Err(OpenError::Missing { path: path.to_owned() });
        }
        let open = || -> Result<Opened, Fault> {
            let file = Overlay::open(&**fs, path)?.into_database(path)?;
            let mut header = match panics::lookup(|| Header::read(&file.database)) {
                Ok(header) => header,
                Err(Fault::Format(format)) => return Err(Fault::Format(format)),
                Err(fault) => {
                    losses.push(format!("The header of the state store is lost: {fault}"));
                    let revision = tables::last_main(&file.database)?.unwrap_or(REVISION_FIRST);
                    Header { identity: options.identity, revision, ..Header::default() }
                }
            };
            let (records, sums) = readable_records(&file.database, losses)?;
            let checked = header.check_records(sums, || verify_pages(&**fs, path));
            losses.extend(checked.err().map(|fault| format!("Data may be missing: {fault}")));
            Self::assemble(fs.clone(), path, options, file, (header, records))
        };
        let opened = panics::catching(open).map_err(|fault| unreadable(path, fault))?;
        check_identity(path, options.identity, opened.store.header.identity)?;
        Ok(opened)
    }
}

/// Returns the records of each table up to its first fault. Users depend on each other, so they count only together.
fn readable_records(
    database: &Database,
    losses: &mut Vec<String>,
) -> Result<(Vec<TableRow>, RecordSums), Fault> {
    let transaction = database.begin_read()?;
    losses.extend(
        tables::check_names(&transaction)
            .err()
            .map(Fault::in_open_store)
            .map(|fault| format!("A table is missing: {fault}")),
    );
    let mut records: Vec<TableRow> = Vec::new();
    let mut sums = RecordSums::default();
    for table in Table::known() {
        let read =
            || tables::visit_table(&transaction, table, &mut sums, &mut |it| records.push(it));
        if let Err(fault) = panics::lookup(read) {
            losses.push(format!("Records of the table {} are missing: {fault}", table.name()));
            if table == Table::Auth {
                records.retain(|record| record.table != Table::Auth);
            }
        }
    }
    Ok((records, sums))
}

/// The rows of a damaged store. Scans leave out the rows that cannot be read, and remember them.
///
/// An unfinished scan keeps its read transaction. Drop this value before further flushes, or they cannot reuse freed pages.
pub struct ReadableRows {
    /// The previous scan, and the revision at which it continues.
    paused: Mutex<Option<(Revision, Scan)>>,
    reader: StoreReader,
    /// Later rows are left out: the header is outdated, and the WAL has their entries.
    last_main: i64,
    lost: Mutex<BTreeMap<Revision, Option<Bytes>>>,
    /// The first and the last main revision of each unreadable page, by the last.
    lost_spans: Mutex<BTreeMap<i64, i64>>,
}

impl ReadableRows {
    /// Returns the rows up to the main revision `last_main`.
    pub fn new(reader: StoreReader, last_main: i64) -> Self {
        Self {
            paused: Mutex::default(),
            reader,
            last_main,
            lost: Mutex::default(),
            lost_spans: Mutex::default(),
        }
    }

    /// Returns the revision of each row that a scan has left out, and its key if that can be read.
    pub fn lost(&self) -> BTreeMap<Revision, Option<Bytes>> {
        self.lost.lock().clone()
    }

    /// Returns a sentence about each page that a scan has left out.
    pub fn lost_pages(&self) -> Vec<String> {
        let describe = |(last, first): (&i64, &i64)| {
            format!(
                "Revisions between {first} and {last} cannot be read; their keys are missing or have older values"
            )
        };
        self.lost_spans.lock().iter().map(describe).collect()
    }

    /// Returns why the first row from `position` on cannot be read.
    fn failure_at(&self, position: u128) -> Option<String> {
        let one = ScanBounds { rows_max: 1, bytes_max: usize::MAX };
        let mut rows = Vec::new();
        let scanned =
            self.reader.scan_with(None, revision_at(position), one, &mut rows, |_, _, _| Ok(()));
        // The scan also looks at the row after its last one.
        match rows.first() {
            Some(row) => self.misplacement(revision_at(position), row),
            None => scanned.err().map(|error| error.to_string()),
        }
    }

    /// Returns a failure if a scan has found `row` as the first one since `from`, although another row lies between them.
    fn misplacement(&self, from: Revision, row: &Row) -> Option<String> {
        let at = row.key.revision();
        if at == from || at == Revision::new(from.main + 1, 0) && from.sub > 0 {
            return None;
        }
        let before = self.reader.revision_before(&row.key)?;
        (from..at).contains(&before).then(|| format!("row {at} is misplaced"))
    }

    /// Drops the rows from the first misplaced one on, and returns its failure.
    fn cut_misplaced(&self, mut from: Revision, rows: &mut Vec<Row>) -> Option<String> {
        for (position, row) in rows.iter().enumerate() {
            if let Some(failure) = self.misplacement(from, row) {
                rows.truncate(position);
                return Some(failure);
            }
            from = row.key.revision().next();
        }
        None
    }

    /// Returns a later revision at which reads no longer fail with `failure`.
    fn skip(&self, from: Revision, failure: &str) -> Revision {
        let end = position_of(Revision::new(self.last_main + 1, 0));
        let fails =
            |position| position < end && self.failure_at(position).as_deref() == Some(failure);
        // Growing steps find the end of this page before a later page that fails alike.
        let mut failing = position_of(from);
        let mut step = 1;
        while fails(failing + step) {
            failing += step;
            step *= 2;
        }
        while step > 1 {
            step /= 2;
            if fails(failing + step) {
                failing += step;
            }
        }
        self.lost_spans.lock().entry(revision_at(failing).main).or_insert(from.main);
        revision_at(failing + 1)
    }
}

fn position_of(revision: Revision) -> u128 {
    (u128::from(revision.main.unsigned_abs()) << SUB_BITS) + u128::from(revision.sub.unsigned_abs())
}

fn revision_at(position: u128) -> Revision {
    Revision::new((position >> SUB_BITS) as i64, (position as u32).into())
}

impl Rows for ReadableRows {
    fn get_many(&self, revisions: &[Revision], out: &mut Vec<Bytes>) -> Result<(), RowsError> {
        self.reader.get_many(revisions, out)
    }

    fn scan_within(
        &self,
        mut from: Revision,
        bounds: ScanBounds,
        out: &mut Vec<Row>,
    ) -> Result<bool, RowsError> {
        let mut rows = Vec::new();
        let mut has_more = true;
        let mut paused = self.paused.lock().take().filter(|(next, _)| *next == from);
        while rows.is_empty() && has_more {
            let scan = paused.take().map(|(_, scan)| scan);
            let has_searched = scan.is_none();
            let scanned = self.reader.scan_with(scan, from, bounds, &mut rows, |key, raw, _| {
                let lost_key = stored::key(&Bytes::copy_from_slice(raw));
                self.lost.lock().insert(key.revision(), lost_key);
                Ok(())
            });
            let failure = match (scanned, self.cut_misplaced(from, &mut rows)) {
                (Ok(scan), None) => {
                    has_more = scan.is_some();
                    *self.paused.lock() =
                        rows.last().map(|row| row.key.revision().next()).zip(scan);
                    break;
                }
                (Err(error), _) if !self.reader.is_fault_of_file(&error) => return Err(error),
                (_, Some(misplacement)) => misplacement,
                (Err(error), None) => error.to_string(),
            };
            // After some rows, the next call begins at the unreadable page. `skip` needs the failure of a search.
            if rows.is_empty() && has_searched {
                from = self.skip(from, &failure);
                has_more = from.main <= self.last_main;
            }
        }
        let kept = rows.partition_point(|row| row.key.revision().main <= self.last_main);
        has_more &= kept == rows.len();
        out.extend(rows.drain(..kept));
        Ok(has_more)
    }
}
