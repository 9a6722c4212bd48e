//! The content of the file: its tables, the header, and the disk space of rows.
//!
//! ```text
//! revisions        row key -> value, raw     a row for each change of a key, in order
//! store            name -> number            the header and the seal, each with a checksum
//! meta, members…   key -> value, raw         the small tables of the state machine
//! ```
//!
//! `raw` values are values with a checksum, as the module `checksum` writes them. A row may also be compressed: see
//! `row_forms`.

use std::ops::Bound;

use bytes::Bytes;
use quorate_logic::mvcc::{Row, RowKey, stable_hash};
use quorate_logic::state_machine::{Table, TableRow};
use redb::{
    Database, Durability, ReadOnlyTable, ReadTransaction, ReadableDatabase, ReadableTable,
    ReadableTableMetadata, TableDefinition, TableError, TableHandle, WriteTransaction,
};

use super::checksum::{CHECKSUM_BYTES, add_checksum, verify_checksum};
use super::error::{Fault, Refusal};
use super::panics;
use super::row_forms::Encoder;
use super::runs::{Skipped, runs, worth_a_walk};
use super::seal::{self, RecordSums, Seal};
use super::search::{check_found, check_path};

/// The format of a store whose rows are all plain, which every release reads. Format 1 had no checksums of values, and no
/// release used it.
const PLAIN_FORMAT: u64 = 2;
/// The format of a store that may have compressed rows. Release 0.7 refuses such a store, and leaves it as it is.
pub(super) const COMPRESSED_FORMAT: u64 = 3;

/// The minimum size of the live rows from which their density can be estimated, in bytes.
const DENSE_BYTES_MIN: u64 = 16 << 20;

/// The length of redb's pages, and its overhead for each leaf, for the entry of a leaf in its branch, and for
/// each pair, in bytes. See "leaf page" in redb's design document.
const PAGE_BYTES: u64 = 4096;
const LEAF_BYTES: u64 = 4;
const BRANCH_BYTES: u64 = 64;
const PAIR_BYTES: u64 = 8;

/// The revision of an empty store.
pub(super) const REVISION_FIRST: i64 = 1;

/// The name of the checksum over all other numbers of the header.
const CHECKSUM: &str = "checksum";
/// The name of the checksum over the header and the seal.
const SEAL_CHECKSUM: &str = "seal_checksum";

pub(super) const REVISIONS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("revisions");
const STORE: TableDefinition<'_, &str, u64> = TableDefinition::new("store");

/// All rows of one moment. Keeps its read transaction open.
pub(super) type RowTable = ReadOnlyTable<&'static [u8], &'static [u8]>;

/// The cluster and the data dir to which a store belongs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    pub cluster_id: u64,
    /// The random number of the data dir.
    pub incarnation: u64,
}

/// The header of the store. Each flush writes it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) identity: Identity,
    pub(super) generation: u64,
    pub(super) applied_index: u64,
    pub(super) revision: i64,
    /// The disk space that the live rows should need, according to [`pair_cost_bytes`].
    pub(super) live_bytes: u64,
    /// The disk space of the file and of its rows after the last rewrite, or 0 if there was none.
    pub(super) dense_file_bytes: u64,
    pub(super) dense_live_bytes: u64,
    pub(super) seal: Seal,
    /// Whether `seal` covers all rows. Otherwise it is not written.
    pub(super) is_sealed: bool,
    /// Set in the transaction of the first compressed row, because an older release would take that row for damage. Only
    /// a new file loses this mark.
    pub(super) is_compressed: bool,
}

impl Header {
    pub(super) fn read(database: &Database) -> Result<Self, Fault> {
        let transaction = database.begin_read()?;
        let table = transaction.open_table(STORE)?;
        let number = |name: &str| -> Result<u64, Fault> {
            let value = table.get(name)?;
            value
                .map(|guard| guard.value())
                .ok_or_else(|| Fault::Damaged(format!("the header has no {name}")))
        };
        let format = number("format")?;
        if ![PLAIN_FORMAT, COMPRESSED_FORMAT].contains(&format) {
            return Err(Fault::Format(format));
        }
        let revision = i64::try_from(number("revision")?)
            .ok()
            .filter(|revision| (REVISION_FIRST..i64::MAX).contains(revision))
            .ok_or_else(|| Fault::Damaged("the revision in the header is out of range".into()))?;
        let mut header = Self {
            identity: Identity {
                cluster_id: number("cluster_id")?,
                incarnation: number("incarnation")?,
            },
            generation: number("generation")?,
            applied_index: number("applied_index")?,
            revision,
            live_bytes: number("live_bytes")?,
            dense_file_bytes: number("dense_file_bytes")?,
            dense_live_bytes: number("dense_live_bytes")?,
            is_compressed: format == COMPRESSED_FORMAT,
            ..Self::default()
        };
        if number(CHECKSUM)? != header.checksum() {
            return Err(Fault::Damaged("the header does not match its checksum".into()));
        }

        let optional = |name: &str| Ok::<_, Fault>(table.get(name)?.map(|guard| guard.value()));
        let mut numbers = [0; seal::NAMES.len()];
        for (number, name) in numbers.iter_mut().zip(seal::NAMES) {
            *number = optional(name)?.unwrap_or(0);
        }
        header.seal = Seal::from_numbers(numbers);
        header.is_sealed = optional(SEAL_CHECKSUM)? == Some(header.seal_checksum());
        Ok(header)
    }

    /// Compares the records of the file with the seal. Where an older release may have left the seal outdated,
    /// `verify_pages` decides instead.
    pub(super) fn check_records(
        &mut self,
        found: RecordSums,
        verify_pages: impl FnOnce() -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        if !self.is_sealed {
            self.seal = Seal::unconfirmed(found);
            return verify_pages();
        }
        if self.seal.records.meta != found.meta {
            verify_pages()?;
            self.seal.records.meta = found.meta;
        }
        self.seal.records.check(found)
    }

    fn seal_checksum(&self) -> u64 {
        stable_hash(self.numbers().into_iter().map(|(_, number)| number).chain(self.seal.numbers()))
    }

    /// Returns the estimated disk space of the live rows, scaled by their density after the last rewrite. The
    /// scale is between 1 and 4. It is 1 if the last rewrite was too small for an estimate.
    pub(super) fn live_bytes_scaled(&self) -> u64 {
        if self.dense_live_bytes < DENSE_BYTES_MIN {
            return self.live_bytes;
        }
        let scaled = u128::from(self.live_bytes) * u128::from(self.dense_file_bytes)
            / u128::from(self.dense_live_bytes);
        let scaled = u64::try_from(scaled).unwrap_or(u64::MAX);
        scaled.clamp(self.live_bytes, self.live_bytes.saturating_mul(4))
    }

    /// Writes the header as a part of `transaction`.
    pub(super) fn write(&self, transaction: &WriteTransaction) -> Result<(), Fault> {
        let mut table = transaction.open_table(STORE)?;
        let mut insert = |name: &str, number: u64| -> Result<(), Fault> {
            check_path(&table, name)?;
            Ok(table.insert(name, number).map(drop)?)
        };
        for (name, number) in self.numbers() {
            insert(name, number)?;
        }
        insert(CHECKSUM, self.checksum())?;
        if self.is_sealed {
            for (name, number) in seal::NAMES.into_iter().zip(self.seal.numbers()) {
                insert(name, number)?;
            }
            insert(SEAL_CHECKSUM, self.seal_checksum())?;
        }
        Ok(())
    }

    fn numbers(&self) -> [(&'static str, u64); 9] {
        [
            ("format", if self.is_compressed { COMPRESSED_FORMAT } else { PLAIN_FORMAT }),
            ("cluster_id", self.identity.cluster_id),
            ("incarnation", self.identity.incarnation),
            ("generation", self.generation),
            ("applied_index", self.applied_index),
            ("revision", self.revision.cast_unsigned()),
            ("live_bytes", self.live_bytes),
            ("dense_file_bytes", self.dense_file_bytes),
            ("dense_live_bytes", self.dense_live_bytes),
        ]
    }

    /// Returns the CRC-32C over all names and numbers.
    fn checksum(&self) -> u64 {
        let sum = self.numbers().into_iter().fold(0, |sum, (name, number)| {
            let sum = crc32c::crc32c_append(sum, name.as_bytes());
            crc32c::crc32c_append(sum, &number.to_le_bytes())
        });
        sum.into()
    }
}

/// Creates the tables of level 1 and writes `header`, durably.
pub(super) fn initialize(database: &Database, header: &Header) -> Result<(), Fault> {
    let transaction = begin(database, Durability::Immediate)?;
    transaction.open_table(REVISIONS)?;
    for table in Table::ALL {
        transaction.open_table(small(table))?;
    }
    header.write(&transaction)?;
    Ok(transaction.commit()?)
}

pub(super) fn open_rows(database: &Database) -> Result<RowTable, Fault> {
    Ok(database.begin_read()?.open_table(REVISIONS)?)
}

/// Returns the number of rows that the file claims.
pub(super) fn row_count(database: &Database) -> Result<u64, Fault> {
    Ok(open_rows(database)?.len()?)
}

/// Verifies that no row is newer than the header. Otherwise a part of the file has old content.
pub(super) fn check_newest(database: &Database, revision: i64) -> Result<(), Fault> {
    match last_main(database)? {
        Some(last) if last > revision => Err(Fault::Damaged(format!(
            "the last row has revision {last}, but the header has revision {revision}"
        ))),
        _ => Ok(()),
    }
}

/// Returns the main revision of the last row.
pub(super) fn last_main(database: &Database) -> Result<Option<i64>, Fault> {
    let table = open_rows(database)?;
    let Some((key, _)) = table.last()? else { return Ok(None) };
    Ok(Some(row_key(key.value())?.revision().main))
}

pub(super) fn row_key(bytes: &[u8]) -> Result<RowKey, Fault> {
    // A wrong offset can make a key reach into the values, which no log may show.
    RowKey::decode(bytes).ok_or_else(|| Fault::Damaged("the key of a row is invalid".to_owned()))
}

/// Begins a write transaction. If the transaction is durable, the file opens within milliseconds after a crash.
///
/// This needs redb's quick repair, which commits in two phases and stores the state of the allocator. Without
/// it, redb would read the whole file.
pub(super) fn begin(
    database: &Database,
    durability: Durability,
) -> Result<WriteTransaction, Fault> {
    let mut transaction = database.try_begin_write()?;
    transaction.set_durability(durability)?;
    transaction.set_quick_repair(matches!(durability, Durability::Immediate));
    Ok(transaction)
}

/// Appends `rows`, which must be in ascending order and newer than all stored rows. Returns their disk space.
pub(super) fn append_rows(
    transaction: &WriteTransaction,
    rows: &[Row],
    encoder: &mut Encoder,
    seal: &mut Seal,
) -> Result<u64, Appended> {
    let mut table = transaction.open_table(REVISIONS).map_err(Fault::from)?;
    let mut cursor = table.upper_bound_mut(Bound::<&[u8]>::Unbounded).map_err(Fault::from)?;
    let mut cost_bytes = 0;
    for row in rows.iter().flat_map(Row::unpacked) {
        seal.add_row(&row.key);
        let key = row.key.as_bytes();
        let raw = encoder.encode(&row);
        match cursor.insert_before(key, raw) {
            Ok(()) => cost_bytes += pair_cost_bytes(key.len() + raw.len()),
            Err(redb::CursorError::UnorderedKey) => {
                return Err(Appended::Refused(Refusal::Row(row.key)));
            }
            Err(error) => return Err(Appended::Fault(error.into())),
        }
    }
    cursor.close().map_err(Fault::from)?;
    Ok(cost_bytes)
}

/// Why rows were not appended.
pub(super) enum Appended {
    Refused(Refusal),
    Fault(Fault),
}

impl From<Fault> for Appended {
    fn from(fault: Fault) -> Self {
        Self::Fault(fault)
    }
}

/// Deletes the rows at `keys`, which must be in ascending order. Returns their disk space. A missing row was
/// deleted before.
pub(super) fn delete_rows(
    transaction: &WriteTransaction,
    keys: &[RowKey],
    seal: &mut Seal,
) -> Result<u64, Fault> {
    assert!(keys.is_sorted(), "rows are deleted in ascending order");
    let mut table = transaction.open_table(REVISIONS)?;
    let mut cost_bytes = 0;
    for run in runs(keys, |key| key.revision().main) {
        let mut rest = run;
        if worth_a_walk(run) {
            cost_bytes += delete_in_a_walk(&mut table, &mut rest, seal)?;
        }
        for key in rest {
            check_path(&table, key.as_bytes())?;
            if let Some(raw) = table.remove(key.as_bytes())? {
                seal.subtract_row(key);
                cost_bytes += pair_cost_bytes(key.as_bytes().len() + raw.value().len());
            }
        }
    }
    Ok(cost_bytes)
}

/// Deletes rows of `run` until searches are cheaper. Returns the freed disk space.
///
/// Each key from the first undeleted one on stays in `run`, because only [`check_path`] proves that a row is absent.
fn delete_in_a_walk(
    table: &mut redb::Table<'_, &'static [u8], &'static [u8]>,
    run: &mut &[RowKey],
    seal: &mut Seal,
) -> Result<u64, Fault> {
    let keys = *run;
    let (Some(first), Some(last)) = (keys.first(), keys.last()) else { return Ok(0) };
    let (mut wanted, skipped) = (keys.iter().peekable(), Skipped::default());
    let extracted = table.extract_if(first.as_bytes()..=last.as_bytes(), |found, raw| {
        while wanted.next_if(|key| key.as_bytes() < found).is_some() {}
        let is_wanted = wanted.next_if(|key| key.as_bytes() == found).is_some();
        if !is_wanted {
            skipped.add(raw);
        }
        is_wanted
    })?;
    let mut cost_bytes = 0;
    let (extracted, walked) = panics::leaking_on_panic(extracted, |extracted| {
        for (pair, deleted) in extracted.zip(1..) {
            let (key, raw) = pair?;
            let key = row_key(key.value())?;
            seal.subtract_row(&key);
            cost_bytes += pair_cost_bytes(key.as_bytes().len() + raw.value().len());
            *run = run.strip_prefix(&[key]).unwrap_or(run);
            if skipped.exceeds_searches(deleted) {
                break;
            }
        }
        Ok::<_, Fault>(())
    });
    walked?;
    extracted.close()?;
    Ok(cost_bytes)
}

/// Writes or removes records of the small tables.
pub(super) fn write_tables(
    transaction: &WriteTransaction,
    records: &[TableRow],
    sums: &mut RecordSums,
) -> Result<(), Fault> {
    let mut buffer = Vec::new();
    for record in records {
        let mut table = transaction.open_table(small(record.table))?;
        let key = record.key.as_ref();
        check_path(&table, key)?;
        let former = match &record.value {
            Some(value) => {
                let raw = add_checksum(key, value, &mut buffer);
                sums.add(record.table, raw);
                table.insert(key, raw)?
            }
            None => table.remove(key)?,
        };
        if let Some(raw) = former {
            sums.subtract(record.table, raw.value());
        }
    }
    Ok(())
}

/// Returns all records of the small tables, and their sums.
pub(super) fn read_tables(
    transaction: &ReadTransaction,
) -> Result<(Vec<TableRow>, RecordSums), Fault> {
    check_names(transaction)?;
    let mut records = Vec::new();
    let sums = visit_tables(transaction, &mut |record| records.push(record))?;
    Ok((records, sums))
}

pub(super) fn visit_tables(
    transaction: &ReadTransaction,
    visit: &mut dyn FnMut(TableRow),
) -> Result<RecordSums, Fault> {
    let mut sums = RecordSums::default();
    for table in Table::known() {
        visit_table(transaction, table, &mut sums, visit)?;
    }
    Ok(sums)
}

/// Verifies that a search finds each record of the small tables.
pub(super) fn check_records_found(transaction: &ReadTransaction) -> Result<(), Fault> {
    for table in Table::known() {
        let Some(opened) = open_small(transaction, table)? else { continue };
        for pair in opened.iter()? {
            check_found(&opened, pair?.0.value())?;
        }
    }
    Ok(())
}

/// Refuses a table with an unknown name.
///
/// Every release creates the tables of level 1, so a corrupt name leaves a known table missing. If no table is missing,
/// a newer version may have added the unknown table.
pub(super) fn check_names(transaction: &ReadTransaction) -> Result<(), Fault> {
    let known = [&[REVISIONS.name(), STORE.name()][..], &Table::ALL.map(Table::name)].concat();
    let found: Vec<_> = transaction.list_tables()?.map(|table| table.name().to_owned()).collect();
    let is_known = |name: &str| known.contains(&name) || name == Table::Auth.name();
    if let Some(unknown) = found.iter().find(|name| !is_known(name)) {
        return Err(match known.iter().find(|known| found.iter().all(|name| name != *known)) {
            Some(missing) => Fault::Damaged(format!("the table {missing:?} is named {unknown:?}")),
            None => Fault::NewerTable(unknown.clone()),
        });
    }
    Ok(())
}

/// Verifies the records of one table, and adds them to `sums`.
pub(super) fn visit_table(
    transaction: &ReadTransaction,
    table: Table,
    sums: &mut RecordSums,
    visit: &mut dyn FnMut(TableRow),
) -> Result<(), Fault> {
    let Some(opened) = open_small(transaction, table)? else { return Ok(()) };
    let mut last: Option<Bytes> = None;
    let mut read = 0;
    for pair in opened.iter()? {
        let (key, raw) = pair?;
        let key = Bytes::copy_from_slice(key.value());
        // With a corrupt offset, a key can be as long as its page.
        let what =
            || format!("record {:?} of table {}", key.slice(..key.len().min(64)), table.name());
        if last.replace(key.clone()).is_some_and(|last| last >= key) {
            return Err(Fault::Damaged(format!("{} is out of order", what())));
        }
        let value = verify_checksum(&key, raw.value(), what)?;
        sums.add(table, raw.value());
        visit(TableRow { table, key, value: Some(Bytes::copy_from_slice(value)) });
        read += 1;
    }
    check_count(&format!("records of table {}", table.name()), read, opened.len()?)
}

/// Compares the number of `what` in the file with the number that the file claims.
///
/// # Errors
/// [`Fault::Damaged`] if the numbers differ.
pub fn check_count(what: &str, found: u64, claimed: u64) -> Result<(), Fault> {
    if found == claimed {
        return Ok(());
    }
    Err(Fault::Damaged(format!("the file claims to have {claimed} {what}, but has {found}")))
}

fn open_small(transaction: &ReadTransaction, table: Table) -> Result<Option<RowTable>, Fault> {
    match transaction.open_table(small(table)) {
        Ok(opened) => Ok(Some(opened)),
        // An older version wrote the file, or there are no users.
        Err(TableError::TableDoesNotExist(_)) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn small(table: Table) -> TableDefinition<'static, &'static [u8], &'static [u8]> {
    TableDefinition::new(table.name())
}

/// Returns the disk space of a plain row in a file that was written in order, in bytes. A short row takes its share
/// of a full leaf. A long row has its own pages, and redb rounds their number up to a power of two.
pub(super) fn row_cost_bytes(key: &RowKey, stored_bytes: usize) -> u64 {
    pair_cost_bytes(key.as_bytes().len() + stored_bytes + CHECKSUM_BYTES)
}

pub(super) fn pair_cost_bytes(pair_bytes: usize) -> u64 {
    let pair_bytes = pair_bytes as u64 + PAIR_BYTES;
    match (PAGE_BYTES - LEAF_BYTES) / pair_bytes {
        0 => {
            let pages = (pair_bytes + LEAF_BYTES).div_ceil(PAGE_BYTES).next_power_of_two();
            pages * PAGE_BYTES + BRANCH_BYTES
        }
        per_leaf => (PAGE_BYTES + BRANCH_BYTES).div_ceil(per_leaf),
    }
}
