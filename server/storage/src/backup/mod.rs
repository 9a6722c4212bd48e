//! Backups: the whole state at one revision, written as a bbolt file that etcd and its tools can read.
//!
//! `Maintenance.Snapshot` streams a backup to the client. The member never stores the file, so a backup works
//! on a full disk, and a crash leaves nothing to clean up.
//!
//! The first pages of a bbolt file contain the number of pages and the position of the root. The client also
//! needs the length first. Both depend on the length of each row, so a backup makes two passes:
//!
//! ```text
//! measure × n   lays out all pages and counts them                -> the length of the file
//! write × n     lays out the same pages again and returns them
//!
//! | meta | meta | free list | alarm .. | key: leaf leaf .. branch leaf .. | .. | buckets |
//!    `------`---------------------------------------------------------------------^ root
//! ```
//!
//! The first pass takes the lengths from the key index, if it may use 16 bytes of memory per row. Otherwise it reads the rows.
//! [`History`] pins the revision, so both passes see the same rows. If they ever differ in their pages, the backup fails.
//!
//! Each step takes about a megabyte. Between two steps a backup holds one unfinished page per level of the tree,
//! and the records of the small buckets.

mod contents;
mod convert;
mod download;
mod image;
mod page;
mod sizes;
#[cfg(test)]
mod tests;
mod tree;

use std::sync::Arc;

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;

pub(crate) use self::contents::USERS_LOST;
use self::contents::{Bucket, Content};
pub use self::convert::{ConvertError, EtcdVersion, convert};
pub use self::download::Download;
pub use self::image::{Image, ImageError, Records, is_bbolt};
use quorate_logic::mvcc::read::{History, HistoryRead, ReadError};
use quorate_logic::mvcc::{Row, Rows};
use quorate_logic::state_machine::Inventory;

use self::page::{Entry, Key, PAGE_BYTES, Pages};
use self::sizes::{BlankRows, Progress};
use self::tree::Tree;

/// The records of small buckets, or the blank rows, that one step adds.
const RECORDS_PER_STEP: usize = if cfg!(test) { 9 } else { 10_000 };

/// The length of the SHA-256 digest that the client gets after the file, in bytes.
pub const DIGEST_BYTES: usize = 32;

/// A backup in progress: call [`Backup::measure`] until it returns the length, then [`Backup::write`].
pub struct Backup {
    source: Source,
    stage: Stage,
    digest: Context,
}

#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The two passes laid out different pages. The client must discard the file.
    #[error(
        "the backup has {written_pages} pages, but its announced length is {measured_pages} pages"
    )]
    Torn { written_pages: u64, measured_pages: u64 },
}

struct Source {
    history: Arc<History>,
    rows: Arc<dyn Rows>,
    buckets: Vec<Bucket>,
}

enum Stage {
    Measure(Pass),
    Write { pass: Pass, pages: u64 },
}

/// One pass over all buckets.
struct Pass {
    pages: Pages,
    /// The finished buckets, each with the root of its tree.
    roots: Vec<Entry>,
    /// The tree of the current bucket.
    tree: Tree,
    /// The number of records that the current tree has.
    records: usize,
    read: HistoryRead,
    /// Replaces `read` in a pass that only counts.
    blank: Option<BlankRows>,
    batch: Vec<Row>,
}

impl Backup {
    /// Returns a backup of the rows in `history` and of `inventory`, which the caller took at the same revision.
    ///
    /// `storage_version` names the etcd version whose format the file has, such as "3.7.0".
    pub fn new(
        (history, rows): (Arc<History>, Arc<dyn Rows>),
        inventory: &Inventory,
        cluster_id: u64,
        storage_version: &str,
    ) -> Self {
        let buckets =
            contents::buckets(inventory, cluster_id, history.compact_revision(), storage_version);
        let source = Source { history, rows, buckets };
        let stage = Stage::Measure(Pass::new(Pages::counted(), &source));
        Self { source, stage, digest: Context::new(&SHA256) }
    }

    /// Marks the backup with [`USERS_LOST`]. Call this before [`Backup::measure`].
    pub fn mark_users_lost(&mut self) {
        assert!(!self.is_measured(), "the mark changes the length of the file");
        contents::mark_users_lost(&mut self.source.buckets);
    }

    /// Lets the first pass use the key index instead of the state store, with at most so much memory.
    pub fn measured_in_index(mut self, memory_bytes_max: usize) -> Self {
        if let Stage::Measure(pass) = &mut self.stage {
            pass.blank = Some(BlankRows::new(self.source.history.sizes(), memory_bytes_max));
        }
        self
    }

    /// Measures the next pages. Returns the length of the file in bytes once all pages are measured.
    ///
    /// # Errors
    /// `Compacted` if the caller paused until the pin expired, and a compaction then removed rows.
    /// `Rows` if the store cannot be read.
    pub fn measure(&mut self) -> Result<Option<u64>, ReadError> {
        if let Stage::Measure(pass) = &mut self.stage {
            if pass.step(&self.source)? {
                return Ok(None);
            }
            let pages = pass.pages.count();
            let pass = Pass::new(Pages::written(pages), &self.source);
            self.stage = Stage::Write { pass, pages };
        }
        Ok(self.len())
    }

    pub(crate) fn is_measured(&self) -> bool {
        matches!(self.stage, Stage::Write { .. })
    }

    /// Appends the next bytes to `out`, at most a few megabytes. Returns whether more bytes follow.
    ///
    /// # Errors
    /// The errors of [`Backup::measure`], and [`BackupError::Torn`].
    ///
    /// # Panics
    /// If [`Backup::measure`] has not returned the length yet.
    pub fn write(&mut self, out: &mut Vec<u8>) -> Result<bool, BackupError> {
        let Stage::Write { pass, pages } = &mut self.stage else {
            panic!("a backup must be measured before it is written");
        };
        let start = out.len();
        pass.pages.drain(out);
        // The step encodes its pages into `out` itself, which saves a copy.
        pass.pages.swap_buffer(out);
        let stepped = pass.step(&self.source);
        pass.pages.swap_buffer(out);
        let has_more = stepped?;
        self.digest.update(&out[start..]);
        let count = pass.pages.count();
        if count > *pages || !has_more && count != *pages {
            return Err(BackupError::Torn { written_pages: count, measured_pages: *pages });
        }
        Ok(has_more)
    }

    /// After the last write, returns whether the file has exactly the rows of the key index.
    pub fn matches_index(&self) -> Result<bool, ReadError> {
        let (Stage::Measure(pass) | Stage::Write { pass, .. }) = &self.stage;
        pass.read.matches_index()
    }

    /// Returns the SHA-256 of all bytes written so far.
    pub fn digest(&self) -> [u8; DIGEST_BYTES] {
        self.digest.clone().finish().as_ref().try_into().expect("SHA-256 has 32 bytes")
    }

    fn len(&self) -> Option<u64> {
        match self.stage {
            Stage::Measure(_) => None,
            Stage::Write { pages, .. } => Some(pages * PAGE_BYTES as u64),
        }
    }
}

/// Returns a backup with its digest. The buckets ascend by name.
#[cfg(feature = "simulation")]
pub fn file_of_buckets(mut buckets: Vec<(&'static str, Vec<(Bytes, Bytes)>)>) -> Vec<u8> {
    buckets.iter_mut().for_each(|(_, records)| records.sort_unstable());
    let lay_out = |mut pages: Pages| {
        let mut roots = Vec::new();
        for (name, records) in &buckets {
            let mut tree = Tree::default();
            for (key, value) in records.iter().cloned() {
                tree.push(Entry { key: Key::Bytes(key), value }, &mut pages);
            }
            roots.push(Entry::bucket(name, tree.finish(&mut pages)));
        }
        pages.leaf_of_buckets(&roots);
        pages
    };
    let mut file = Vec::new();
    lay_out(Pages::written(lay_out(Pages::counted()).count())).drain(&mut file);
    let digest = aws_lc_rs::digest::digest(&SHA256, &file);
    file.extend(digest.as_ref());
    file
}

impl Pass {
    fn new(pages: Pages, source: &Source) -> Self {
        Self {
            pages,
            roots: Vec::new(),
            tree: Tree::default(),
            records: 0,
            read: source.history.read(),
            blank: None,
            batch: Vec::new(),
        }
    }

    /// Lays out the next pages. Returns whether more pages follow.
    fn step(&mut self, source: &Source) -> Result<bool, ReadError> {
        let Some(bucket) = source.buckets.get(self.roots.len()) else {
            let root = self.pages.leaf_of_buckets(&self.roots);
            assert_eq!(root + 1, self.pages.count(), "the root is the last page");
            return Ok(false);
        };
        let has_more = match &bucket.content {
            Content::Rows => self.add_rows(source)?,
            Content::Records(records) => self.add_records(records),
        };
        if !has_more {
            let root = std::mem::take(&mut self.tree).finish(&mut self.pages);
            self.roots.push(Entry::bucket(bucket.name, root));
            self.records = 0;
        }
        Ok(true)
    }

    fn add_rows(&mut self, source: &Source) -> Result<bool, ReadError> {
        let has_more = match self.blank.as_mut().map(|blank| blank.step(&mut self.batch)) {
            None => self.read.step(source.rows.as_ref(), &mut self.batch)?,
            Some(progress) => match progress? {
                Progress::More => true,
                Progress::Done => false,
                Progress::TooMany => {
                    self.blank = None;
                    true
                }
            },
        };
        for Row { key, stored } in self.batch.drain(..) {
            self.tree.push(Entry { key: Key::Row(key), value: stored }, &mut self.pages);
        }
        Ok(has_more)
    }

    fn add_records(&mut self, records: &[(Bytes, Bytes)]) -> bool {
        for (key, value) in records.iter().skip(self.records).take(RECORDS_PER_STEP) {
            let entry = Entry { key: Key::Bytes(key.clone()), value: value.clone() };
            self.tree.push(entry, &mut self.pages);
            self.records += 1;
        }
        self.records < records.len()
    }
}
