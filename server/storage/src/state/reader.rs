//! Reads flushed rows on any thread.
//!
//! A call that may wait opens a read transaction, and ends it. The other calls share the transaction of the last flush.
//! A longer transaction would be a problem: redb cannot reuse the pages that it may still read, so the file would grow
//! without limit.
//!
//! If a rewrite replaces the file during a call, the call continues on the old file. The next call uses the new
//! file, which has the same rows.

use std::collections::BTreeMap;
use std::iter::Peekable;
use std::ops::{Deref, Range};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use quorate_logic::mvcc::{Revision, Row, RowKey, Rows, RowsError, ScanBounds};
use redb::{Database, OwnedRange, ReadableTable};

use super::backend::OpenDatabase;
use super::cached::{prefetch, unless_cold, without_waiting};
use super::error::Fault;
use super::leaf::reading_rows;
use super::panics::{self, FileScope};
use super::row_forms::{decode, is_compressed};
use super::runs::{Skipped, runs, worth_a_walk};
use super::tables::{REVISION_FIRST, RowTable, open_rows, row_key};

/// The state that the store shares with its readers.
pub(super) struct Shared {
    pub(super) path: Arc<Path>,
    /// The current file, or `None` if the store is closed. The lock is held only to copy or replace the
    /// pointer, never while reading or taking another lock.
    current: RwLock<Option<Arc<OpenDatabase>>>,
    /// The rows of the last flush, for reads that must not wait. Such a read cannot begin a transaction, because redb
    /// syncs a growing file under a lock that each new transaction takes.
    ///
    /// These rows are never too old: a row never changes, and the recent window keeps new rows until their flush is
    /// reported. The flush calls [`Shared::publish`] before that.
    flushed: RwLock<Option<RowTable>>,
    failed: AtomicBool,
    /// The last I/O error was that of a failed read, which leaves the store usable.
    has_failed_read: AtomicBool,
    /// The bytes of the last failed read, until the member examines them.
    suspect_bytes: Mutex<Option<Range<u64>>>,
    is_confirmed: AtomicBool,
}

impl Shared {
    pub(super) fn new(
        path: Arc<Path>,
        database: OpenDatabase,
        rows: RowTable,
        is_confirmed: bool,
    ) -> Arc<Self> {
        Arc::new(Self {
            path,
            current: RwLock::new(Some(Arc::new(database))),
            flushed: RwLock::new(Some(rows)),
            failed: AtomicBool::new(false),
            has_failed_read: AtomicBool::new(false),
            suspect_bytes: Mutex::default(),
            is_confirmed: is_confirmed.into(),
        })
    }

    /// Returns the current file for one call.
    pub(super) fn database(&self) -> Result<InUse, Fault> {
        if self.failed.load(Ordering::Acquire) {
            return Err(Fault::Earlier);
        }
        let database = self.current.read().clone().ok_or(Fault::Earlier)?;
        Ok(InUse { database, _scope: panics::enter(&self.path) })
    }

    /// Replaces the current file, or closes the store if `next` is `None`. Returns the previous file.
    pub(super) fn replace(&self, next: Option<OpenDatabase>) -> Option<Arc<OpenDatabase>> {
        std::mem::replace(&mut *self.current.write(), next.map(Arc::new))
    }

    /// Replaces the rows of the last flush. `None` must precede the close of the file.
    pub(super) fn publish(&self, rows: Option<RowTable>) {
        let earlier = std::mem::replace(&mut *self.flushed.write(), rows);
        // The end of a transaction takes locks of redb, so readers must not wait for it.
        drop(earlier);
    }

    pub(super) fn error(&self, fault: &Fault) -> RowsError {
        let text = format!("{}: {fault}", self.path.display());
        if fault.is_damage() {
            return RowsError::Corrupt(text);
        }
        self.note_fault(fault);
        RowsError::Io(text)
    }

    fn note_fault(&self, fault: &Fault) {
        let bytes = fault.failed_read();
        self.has_failed_read.store(bytes.is_some(), Ordering::SeqCst);
        if bytes.is_some() {
            *self.suspect_bytes.lock() = bytes;
        }
    }

    /// Makes all later calls fail.
    pub(super) fn fail(&self) {
        self.failed.store(true, Ordering::Release);
    }
}

/// The file during one call.
pub(super) struct InUse {
    database: Arc<OpenDatabase>,
    /// Dropped after `database`, because the last user of a replaced file closes it through redb.
    _scope: FileScope,
}

impl Deref for InUse {
    type Target = Database;

    fn deref(&self) -> &Database {
        &self.database
    }
}

/// Reads flushed rows. Clones use the same file.
#[derive(Clone)]
pub struct StoreReader {
    shared: Arc<Shared>,
}

impl StoreReader {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self { shared }
    }

    /// Returns whether a read has failed with `error` because of damage, or perhaps because of a bad sector.
    pub fn is_fault_of_file(&self, error: &RowsError) -> bool {
        error.is_damage() || self.shared.has_failed_read.load(Ordering::SeqCst)
    }

    /// Records the fault of a flush or a rewrite, as readers do with theirs.
    pub fn note_fault(&self, fault: &Fault) {
        self.shared.note_fault(fault);
    }

    pub fn has_suspect_bytes(&self) -> bool {
        self.shared.suspect_bytes.lock().is_some()
    }

    /// Takes the position in the file of the last failed read.
    pub fn take_suspect_bytes(&self) -> Option<Range<u64>> {
        self.shared.suspect_bytes.lock().take()
    }

    /// Returns false if the seal was made for the file of an older release, and no peer has had the same keys since.
    pub fn is_confirmed(&self) -> bool {
        self.shared.is_confirmed.load(Ordering::SeqCst)
    }

    /// Notes that a peer has the same keys. The next flush persists that.
    pub fn confirm(&self) {
        self.shared.is_confirmed.store(true, Ordering::SeqCst);
    }

    /// Continues a scan that has `paused` before `from`, or begins there. Returns the scan if more rows may follow.
    pub(super) fn scan_with(
        &self,
        paused: Option<Scan>,
        from: Revision,
        bounds: ScanBounds,
        out: &mut Vec<Row>,
        on_damage: impl OnDamage,
    ) -> Result<Option<Scan>, RowsError> {
        let failed = |fault: Fault| self.shared.error(&fault);
        let database = self.shared.database().map_err(failed)?;
        let is_from_start = from <= Revision::new(REVISION_FIRST, 0);
        let from = RowKey::new(from, false);
        let mut scan = match paused {
            Some(scan) => scan,
            None if is_from_start => Scan::begin(&database, &[]).map_err(failed)?,
            None => Scan::begin(&database, from.as_bytes()).map_err(failed)?,
        };
        let has_more = scan
            .read(from.as_bytes(), bounds, on_damage, |row, _| out.push(row))
            .map_err(failed)?;
        Ok(has_more.then_some(scan))
    }

    /// Returns the revision of the row before `key`, if that row can be read.
    pub(super) fn revision_before(&self, key: &RowKey) -> Option<Revision> {
        let database = self.shared.database().ok()?;
        let found = panics::lookup(|| {
            let table = open_rows(&database)?;
            let pair = ReadableTable::range(&table, ..key.as_bytes())?.next_back();
            let Some((key, raw)) = pair.transpose()? else { return Ok(None) };
            let key = row_key(key.value())?;
            decode(&key, raw.value()).map(|_| Some(key.revision()))
        });
        found.ok().flatten()
    }

    fn get(
        &self,
        table: &RowTable,
        revisions: &[Revision],
        out: &mut Vec<Bytes>,
    ) -> Result<(), RowsError> {
        let found = panics::lookup(|| reading_rows(|| get_many(table, revisions, out)));
        let missing = found.map_err(|fault| self.shared.error(&fault))?;
        missing.map_or(Ok(()), |missing| Err(RowsError::Missing(missing)))
    }
}

impl Rows for StoreReader {
    fn get_many(&self, revisions: &[Revision], out: &mut Vec<Bytes>) -> Result<(), RowsError> {
        let database = self.shared.database().map_err(|fault| self.shared.error(&fault))?;
        let table = panics::lookup(|| open_rows(&database));
        let table = table.map_err(|fault| self.shared.error(&fault))?;
        if revisions.len() > 1 {
            let start = out.len();
            if let Some(result) = unless_cold(|| self.get(&table, revisions, out)) {
                return result;
            }
            out.truncate(start);
            let fetched = panics::lookup(|| reading_rows(|| prefetch_rows(&table, revisions)));
            fetched.map_err(|fault| self.shared.error(&fault))?;
        }
        self.get(&table, revisions, out)
    }

    fn get_cached(&self, revisions: &[Revision], out: &mut Vec<Bytes>) -> Result<bool, RowsError> {
        let _database = self.shared.database().map_err(|fault| self.shared.error(&fault))?;
        let flushed = self.shared.flushed.read();
        let Some(table) = flushed.as_ref() else { return Ok(false) };
        let start = out.len();
        let Some(result) = without_waiting(|| self.get(table, revisions, out)) else {
            out.truncate(start);
            return Ok(false);
        };
        result.map(|()| true)
    }

    fn scan_within(
        &self,
        from: Revision,
        bounds: ScanBounds,
        out: &mut Vec<Row>,
    ) -> Result<bool, RowsError> {
        let database = self.shared.database().map_err(|fault| self.shared.error(&fault))?;
        let from = RowKey::new(from, false);
        scan(&database, from.as_bytes(), bounds, out).map_err(|fault| self.shared.error(&fault))
    }

    fn scan_with_compressed(
        &self,
        from: Revision,
        bounds: ScanBounds,
        out: &mut Vec<Row>,
        compressed: &mut BTreeMap<RowKey, Bytes>,
    ) -> Result<bool, RowsError> {
        let database = self.shared.database().map_err(|fault| self.shared.error(&fault))?;
        let keep_both = |row: Row, raw: &[u8]| {
            if is_compressed(&row, raw) {
                compressed.insert(row.key, Bytes::copy_from_slice(raw));
            }
            out.push(row);
        };
        let from = RowKey::new(from, false);
        Scan::begin(&database, from.as_bytes())
            .and_then(|mut scan| scan.read(from.as_bytes(), bounds, end_scan, keep_both))
            .map_err(|fault| self.shared.error(&fault))
    }
}

/// Called with the key and the bytes of a row that cannot be read. The scan ends if this returns the fault.
pub(super) trait OnDamage: FnMut(&RowKey, &[u8], Fault) -> Result<(), Fault> {}
impl<F: FnMut(&RowKey, &[u8], Fault) -> Result<(), Fault>> OnDamage for F {}

/// The [`OnDamage`] of a scan that skips no row.
fn end_scan(_: &RowKey, _: &[u8], fault: Fault) -> Result<(), Fault> {
    Err(fault)
}

/// Appends the rows from `from` on to `out`, in ascending order. Returns whether more rows may follow.
///
/// # Errors
/// [`Fault::Damaged`] if a row is corrupt, or out of order because a page has the content of another page.
pub(super) fn scan(
    database: &Database,
    from: &[u8],
    bounds: ScanBounds,
    out: &mut Vec<Row>,
) -> Result<bool, Fault> {
    Scan::begin(database, from)?.read(from, bounds, end_scan, |row, _| out.push(row))
}

/// An open scan. It keeps its read transaction, so only a store without flushes may keep it between calls.
pub(super) struct Scan(Peekable<OwnedRange<&'static [u8], &'static [u8]>>);

impl Scan {
    /// With an empty `from`, this reads no separator.
    fn begin(database: &Database, from: &[u8]) -> Result<Self, Fault> {
        let table = panics::lookup(|| open_rows(database))?;
        let seek =
            || if from.is_empty() { table.range_owned(..) } else { table.range_owned(from..) };
        panics::lookup(|| reading_rows(|| Ok(Self(seek()?.peekable()))))
    }

    /// Reads on as [`scan`] does, and passes each verified row to `on_row`, with its bytes in the file. No row may precede
    /// `from`.
    fn read(
        &mut self,
        from: &[u8],
        bounds: ScanBounds,
        on_damage: impl OnDamage,
        on_row: impl FnMut(Row, &[u8]),
    ) -> Result<bool, Fault> {
        panics::lookup(|| reading_rows(|| self.read_pairs(from, bounds, on_damage, on_row)))
    }

    fn read_pairs(
        &mut self,
        from: &[u8],
        bounds: ScanBounds,
        mut on_damage: impl OnDamage,
        mut on_row: impl FnMut(Row, &[u8]),
    ) -> Result<bool, Fault> {
        let mut rows = 0;
        let mut bytes = 0;
        let mut last: Option<RowKey> = None;
        while rows < bounds.rows_max && bytes < bounds.bytes_max {
            let Some((key, raw)) = self.0.next().transpose()? else { return Ok(false) };
            let key = row_key(key.value())?;
            let stored = match decode(&key, raw.value()) {
                Ok(stored) => stored,
                Err(fault) => {
                    on_damage(&key, raw.value(), fault)?;
                    continue;
                }
            };
            let ascends = match &last {
                Some(last) => last.as_bytes() < key.as_bytes(),
                None => from <= key.as_bytes(),
            };
            if !ascends {
                return Err(Fault::Damaged(format!("row {key:?} is out of order")));
            }
            last = Some(key);
            rows += 1;
            bytes += stored.len();
            on_row(Row { key, stored }, raw.value());
        }
        Ok(self.0.peek().is_some())
    }
}

/// Appends the values of the rows at `revisions` to `out`. Returns the first missing revision.
fn get_many(
    table: &RowTable,
    revisions: &[Revision],
    out: &mut Vec<Bytes>,
) -> Result<Option<Revision>, Fault> {
    if revisions.is_sorted() {
        return get_ascending(table, revisions, out);
    }
    let mut order: Vec<(Revision, usize)> = revisions.iter().copied().zip(0..).collect();
    order.sort_unstable();
    let ascending: Vec<Revision> = order.iter().map(|&(revision, _)| revision).collect();
    let mut found = Vec::with_capacity(ascending.len());
    if let Some(missing) = get_ascending(table, &ascending, &mut found)? {
        return Ok(Some(missing));
    }
    let start = out.len();
    out.resize(start + revisions.len(), Bytes::new());
    for ((_, position), stored) in order.into_iter().zip(found) {
        out[start + position] = stored;
    }
    Ok(None)
}

/// Brings the pages of these rows into memory.
fn prefetch_rows(table: &RowTable, revisions: &[Revision]) -> Result<(), Fault> {
    prefetch(revisions, |revision| {
        Ok(ReadableTable::get(table, RowKey::new(*revision, false).as_bytes()).map(drop)?)
    })
}

/// Brings the pages of rows into memory before a flush deletes them, unless the last row is there already.
/// The first row would mislead, because the previous deletions have read the leaf after their own.
///
/// redb reads each row that it deletes, one after the other. On a network disk, that would be slower than the writes.
pub(super) fn prefetch_deletions(shared: &Shared, keys: &[RowKey]) -> Result<(), Fault> {
    // Only the thread of the flush takes the write side of this lock, so no reader waits behind this one.
    let flushed = shared.flushed.read();
    let (Some(table), Some(last)) = (flushed.as_ref(), keys.last()) else { return Ok(()) };
    let touch = |key: &RowKey| Ok(ReadableTable::get(table, key.as_bytes()).map(drop)?);
    panics::lookup(|| {
        reading_rows(|| unless_cold(|| touch(last)).unwrap_or_else(|| prefetch(keys, touch)))
    })
}

/// Reads neighbouring rows with one walk over the leaves of the tree, and other rows with one search each.
fn get_ascending(
    table: &RowTable,
    revisions: &[Revision],
    out: &mut Vec<Bytes>,
) -> Result<Option<Revision>, Fault> {
    for run in runs(revisions, |revision| revision.main) {
        let missing =
            if worth_a_walk(run) { walk(table, run, out)? } else { search(table, run, out)? };
        if missing.is_some() {
            return Ok(missing);
        }
    }
    Ok(None)
}

fn search(
    table: &RowTable,
    run: &[Revision],
    out: &mut Vec<Bytes>,
) -> Result<Option<Revision>, Fault> {
    for &revision in run {
        let key = RowKey::new(revision, false);
        match ReadableTable::get(table, key.as_bytes())? {
            Some(raw) => out.push(decode(&key, raw.value())?),
            None => return Ok(Some(revision)),
        }
    }
    Ok(None)
}

/// Searches for the rest of `run` once that is cheaper.
fn walk(
    table: &RowTable,
    run: &[Revision],
    out: &mut Vec<Bytes>,
) -> Result<Option<Revision>, Fault> {
    let (Some(&first), Some(&last)) = (run.first(), run.last()) else { return Ok(None) };
    let (first, last) = (RowKey::new(first, false), RowKey::new(last, false));
    let (mut found, skipped) = (0, Skipped::default());
    for pair in ReadableTable::range(table, first.as_bytes()..=last.as_bytes())? {
        let (key, raw) = pair?;
        let found_before = found;
        // The same revision may be requested twice.
        while let Some(&revision) = run.get(found) {
            let sought = RowKey::new(revision, false);
            if sought.as_bytes() < key.value() {
                return Ok(Some(revision));
            }
            if sought.as_bytes() != key.value() {
                break;
            }
            out.push(decode(&sought, raw.value())?);
            found += 1;
        }
        if found == found_before {
            skipped.add(raw.value());
            if skipped.exceeds_searches(found) {
                return search(table, &run[found..], out);
            }
        }
    }
    Ok(run.get(found).copied())
}
