//! The seal: sums that prove that a store has all its rows and records, and no outdated record.
//!
//! A checksum proves one value. But a lost write leaves a page with its former content, whose checksums are right, and a
//! flipped count hides rows. So the header has wrapping sums of hashes:
//!
//! | sum of | compared by |
//! |---|---|
//! | the records of the small tables | each start, rewrite and scrub |
//! | the keys of all rows | a start without an index file, a rewrite, a scrub, a salvage |
//! | the keys of the rows after each recent index file | a start with that file |
//!
//! A flush adds what it writes, and subtracts what redb has really removed or replaced. A sealed store never computes its
//! sums from the file again, so a flush that copies a stale page cannot hide the damage.
//!
//! A future table needs a sum of its own. Otherwise this version would take that table for a renamed one.
//!
//! # Releases up to 0.4
//!
//! Older releases ignore the seal. Their flushes leave it outdated, and their rewrites drop it. A seal therefore counts only
//! with the numbers of the header with which it was written: an entry raises the applied index, and a deletion lowers the
//! live bytes. Any other flush changes only the compactions in `meta`. So redb decides about a mismatch in that table.
//!
//! So a missing or outdated seal is no damage. redb then verifies all pages, which also finds a corrupt seal, and the start
//! reads all rows for a new seal. That seal may cover earlier damage, so it is *unconfirmed* until a peer has the same keys.

use quorate_logic::mvcc::{Revision, RowKey, stable_hash};
use quorate_logic::state_machine::Table;

use super::error::Fault;

/// The index files with a sum: the last complete file or increment, and the newest other attempts.
const INDEX_FILES_MAX: usize = 4;

/// The names of the persisted numbers, in the order of [`Seal::numbers`].
pub(super) const NAMES: [&str; 4 + 2 * INDEX_FILES_MAX] = [
    "seal_rows",
    "seal_records",
    "seal_meta",
    "seal_unconfirmed",
    "seal_file0",
    "seal_after0",
    "seal_file1",
    "seal_after1",
    "seal_file2",
    "seal_after2",
    "seal_file3",
    "seal_after3",
];

/// The sum over a set of rows. A row never changes, so its key stands for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RowSum(u64);

impl RowSum {
    pub fn add(&mut self, key: &RowKey) {
        self.change(key.summand());
    }

    pub(super) fn subtract(&mut self, key: &RowKey) {
        self.change(key.summand().wrapping_neg());
    }

    fn change(&mut self, difference: u64) {
        self.0 = self.0.wrapping_add(difference);
    }

    /// Compares the sum of the rows in the file with this sum of the written rows.
    pub(super) fn check(self, found: Self) -> Result<(), Fault> {
        if found == self {
            return Ok(());
        }
        Err(Fault::Damaged("rows are missing, or deleted rows are back".to_owned()))
    }
}

/// The sums over the records of the small tables.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RecordSums {
    pub(super) meta: u64,
    others: u64,
}

impl RecordSums {
    /// Adds a record, given as its value with the checksum.
    pub(super) fn add(&mut self, table: Table, raw: &[u8]) {
        self.change(table, hash_of_record(table, raw));
    }

    pub(super) fn subtract(&mut self, table: Table, raw: &[u8]) {
        self.change(table, hash_of_record(table, raw).wrapping_neg());
    }

    fn change(&mut self, table: Table, difference: u64) {
        let sum = if table == Table::Meta { &mut self.meta } else { &mut self.others };
        *sum = sum.wrapping_add(difference);
    }

    pub(super) fn check(self, found: Self) -> Result<(), Fault> {
        if found == self {
            return Ok(());
        }
        let reason = "records of leases, users, members or alarms are missing or outdated";
        Err(Fault::Damaged(reason.to_owned()))
    }
}

/// The rows that a start reads after an index file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct AfterFile {
    /// The revision of the file, or 0 in an unused slot.
    revision: i64,
    rows: RowSum,
}

/// The rows that the running scrub has still to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Unscrubbed {
    pub(super) next: Revision,
    /// The revision of the store when the scrub began.
    pub(super) last_main: i64,
    pub(super) rows: RowSum,
    /// The number of the store's other rows: the scrub has read them, or they are newer than its round.
    pub(super) other_count: u64,
}

/// The default is the seal of an empty store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Seal {
    pub(super) rows: RowSum,
    pub(super) records: RecordSums,
    pub(super) is_unconfirmed: bool,
    after_files: [AfterFile; INDEX_FILES_MAX],
    /// Not persisted.
    pub(super) unscrubbed: Option<Unscrubbed>,
}

impl Seal {
    /// Returns the seal for a file that had none. The start adds the rows.
    pub(super) fn unconfirmed(records: RecordSums) -> Self {
        Self { records, is_unconfirmed: true, ..Self::default() }
    }

    pub(super) fn add_row(&mut self, key: &RowKey) {
        self.change_rows(key.revision(), key.summand(), 1);
    }

    pub(super) fn subtract_row(&mut self, key: &RowKey) {
        self.change_rows(key.revision(), key.summand().wrapping_neg(), -1);
    }

    fn change_rows(&mut self, at: Revision, difference: u64, count_difference: i64) {
        self.rows.change(difference);
        for after in self.after_files.iter_mut().filter(|after| after.revision < at.main) {
            after.rows.change(difference);
        }
        let Some(unscrubbed) = &mut self.unscrubbed else { return };
        if unscrubbed.next <= at && at.main <= unscrubbed.last_main {
            unscrubbed.rows.change(difference);
        } else {
            unscrubbed.other_count = unscrubbed.other_count.wrapping_add_signed(count_difference);
        }
    }

    /// Returns the sum of the rows after the index file of `revision`. 0 stands for no file.
    pub(super) fn rows_after(&self, revision: i64) -> Option<RowSum> {
        if revision == 0 {
            return Some(self.rows);
        }
        self.after_files.iter().find(|after| after.revision == revision).map(|after| after.rows)
    }

    /// Begins the sum for an index file of the store's `revision`, in place of the oldest sum but that for `kept_revision`.
    pub(super) fn add_index_file(&mut self, revision: i64, kept_revision: i64) {
        if self.rows_after(revision).is_some() {
            return;
        }
        let is_free =
            |after: &&mut AfterFile| after.revision == 0 || after.revision != kept_revision;
        let free = self.after_files.iter_mut().filter(is_free);
        if let Some(oldest) = free.min_by_key(|after| after.revision) {
            *oldest = AfterFile { revision, rows: RowSum::default() };
        }
    }

    pub(super) fn numbers(&self) -> impl Iterator<Item = u64> {
        let files = self.after_files.map(|after| [after.revision.cast_unsigned(), after.rows.0]);
        let own = [self.rows.0, self.records.others, self.records.meta, self.is_unconfirmed.into()];
        own.into_iter().chain(files.into_iter().flatten())
    }

    pub(super) fn from_numbers(numbers: [u64; NAMES.len()]) -> Self {
        let [rows, others, meta, unconfirmed, files @ ..] = numbers;
        let after_file = |slot: usize| AfterFile {
            revision: files[2 * slot].cast_signed(),
            rows: RowSum(files[2 * slot + 1]),
        };
        Self {
            rows: RowSum(rows),
            records: RecordSums { meta, others },
            is_unconfirmed: unconfirmed != 0,
            after_files: std::array::from_fn(after_file),
            unscrubbed: None,
        }
    }
}

/// The checksum at the end of a record covers its key and its value.
fn hash_of_record(table: Table, raw: &[u8]) -> u64 {
    let checksum = raw.last_chunk().copied().map_or(0, u32::from_le_bytes);
    stable_hash([crc32c::crc32c(table.name().as_bytes()).into(), checksum.into()])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A changed hash would make each stored seal a false alarm.
    #[test]
    fn hashes_never_change() {
        assert_eq!(stable_hash([0]), 0xe220_a839_7b1d_cdaf, "the first output of SplitMix64");
        assert_eq!(RowKey::new(Revision::new(7, 2), true).summand(), 0x88bf_589a_5ce0_0596);
        assert_eq!(hash_of_record(Table::Auth, b"value\x01\x02\0\0"), 0x6728_e6eb_a028_351f);
    }

    #[test]
    fn failed_index_files_displace_no_kept_file() {
        let mut seal = Seal::default();
        (5..20).for_each(|revision| seal.add_index_file(revision, 5));
        let known = (1..20).filter(|revision| seal.rows_after(*revision).is_some());
        assert_eq!(Vec::from_iter(known), [5, 17, 18, 19]);
    }
}
