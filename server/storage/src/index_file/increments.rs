//! Increments: index files that have only the rows after another index file.
//!
//! ```text
//! 2a-3.idx                   all rows up to revision 42; the real numbers have 16 digits
//! 2a+30-3.idx.part           the rows from 43 to 48
//! 30+41-3.idx.part           the rows from 49 to 65
//! ```
//!
//! Format and writer are those of a whole file. A start judges the chain by its last readable link, as it would judge a whole
//! file of that revision. So a lost increment can make it read all rows, but never revives a deleted key.
//!
//! Releases up to 0.5 take these names for incomplete files, and remove them. They refuse the whole file if a compaction
//! has passed it. To keep a rollback fast, a stop replaces the increments of its run, unless a compaction is unfinished.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::read::{check_name, open};
use super::{Expected, IndexFileError, IndexFileHead, Loaded, RejectReason, failed};
use crate::fs::SharedFs;

/// Increments may have one row for this many keys. A start takes about five times as long for such a row as for a key.
const KEYS_PER_ROW: u64 = 16;
/// An increment counts as at least this many rows, which limits the number of files.
const FILE_ROWS_MIN: u64 = 1000;
/// Even a small store may have this many rows in increments.
const ALLOWED_ROWS_MIN: u64 = 4 * FILE_ROWS_MIN;
/// A start still loads the rows that compactions have deleted since the whole file. This many count as one row.
const DELETIONS_PER_ROW: u64 = 4;
/// Long keys count as one row for this many bytes.
const ROW_BYTES: u64 = 100;

/// The verified increments of an index file.
pub(crate) struct Increments {
    /// The header of the last increment, or else that of the whole file.
    pub(crate) head: IndexFileHead,
    pub(crate) chunks: Vec<Bytes>,
}

/// Limits the increments of one whole file, because they slow a start down.
#[derive(Clone, Copy, Default)]
pub(crate) struct IncrementBudget {
    spent_rows: u64,
}

impl IncrementBudget {
    /// Returns the rows that a flush counts as.
    pub(crate) fn rows_of(added_rows: u64, deletions: usize) -> u64 {
        added_rows + deletions as u64 / DELETIONS_PER_ROW
    }

    pub(crate) fn is_unspent(self) -> bool {
        self.spent_rows == 0
    }

    /// Returns whether an index with `keys` may get another increment of `rows`.
    pub(crate) fn allows(self, rows: u64, keys: u64) -> bool {
        self.after(rows, 0).spent_rows <= (keys / KEYS_PER_ROW).max(ALLOWED_ROWS_MIN)
    }

    /// Returns the budget after an increment.
    pub(crate) fn after(self, rows: u64, bytes: u64) -> Self {
        Self { spent_rows: self.spent_rows + rows.max(bytes / ROW_BYTES).max(FILE_ROWS_MIN) }
    }
}

/// Reads the increments of the file in `loaded`, or returns `None` if it has no file. Rejects files as
/// [`load_newest`](super::load_newest).
///
/// # Errors
/// If the folder cannot be read.
pub(crate) fn load_increments(
    fs: &SharedFs,
    folder: &Path,
    expected: Expected,
    loaded: &mut Loaded,
) -> Result<Option<Increments>, IndexFileError> {
    let mut by_base = BTreeMap::new();
    for (path, name) in list(fs, folder)? {
        match check_name((name.revision, name.generation), expected) {
            Ok(()) => drop(by_base.insert(name.base_revision, (path, name))),
            Err(reason) => loaded.reject(fs, path, reason),
        }
    }

    let Some(whole) = &loaded.reader else { return Ok(None) };
    let mut increments = Increments { head: whole.head(), chunks: Vec::new() };
    while let Some((path, name)) = by_base.remove(&increments.head.flushed_revision) {
        let mut add = || -> Result<(), RejectReason> {
            let reader = open(fs, &path, (name.revision, name.generation), expected)?;
            let head = reader.head();
            increments.chunks.append(&mut reader.collect::<Result<_, _>>()?);
            increments.head = head;
            Ok(())
        };
        if let Err(reason) = add() {
            loaded.reject(fs, path, reason);
        }
    }
    Ok(Some(increments))
}

/// Removes all increments. The caller syncs the folder, if that matters.
pub(super) fn remove(fs: &SharedFs, folder: &Path) -> Result<(), IndexFileError> {
    let remove = |(path, _): &(PathBuf, _)| fs.remove_file(path).map_err(failed(path, "remove"));
    list(fs, folder)?.iter().try_for_each(remove)
}

fn list(fs: &SharedFs, folder: &Path) -> Result<Vec<(PathBuf, IncrementName)>, IndexFileError> {
    let entries = fs.read_dir(folder).map_err(failed(folder, "read"))?;
    let names = entries.iter().filter_map(|entry| IncrementName::parse(entry));
    Ok(names.map(|name| (folder.join(name.text()), name)).collect())
}

#[derive(Clone, Copy)]
pub(super) struct IncrementName {
    pub(super) base_revision: i64,
    pub(super) revision: i64,
    pub(super) generation: u64,
}

impl IncrementName {
    pub(super) fn text(self) -> String {
        format!("{:016x}+{}.part", self.base_revision, super::name(self.revision, self.generation))
    }

    pub(super) fn parse(path: &Path) -> Option<Self> {
        let text = path.file_name()?.to_str()?;
        let (base, rest) = text.strip_suffix(".part")?.split_once('+')?;
        let (revision, generation) = super::parse_name(Path::new(rest))?;
        let base_revision = i64::from_str_radix(base, 16).ok()?;
        let name = Self { base_revision, revision, generation };
        (name.text() == text && base_revision < revision).then_some(name)
    }
}
