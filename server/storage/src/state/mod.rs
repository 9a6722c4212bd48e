//! The state store: flushed rows and the small tables, in one redb file.
//!
//! The store lags behind the log. The member keeps recent changes in memory, and from time to time it flushes
//! them as a [`FlushBatch`](quorate_logic::state_machine::FlushBatch). One durable transaction writes the batch
//! together with its applied index. So after a crash, the log is replayed from exactly this index.
//!
//! ```text
//! apply 1..=40   |  flush { rows, applied_index: 40 }   -> the store has index 40, the log may be trimmed
//! apply 41..=70  |  (crash)                             -> open: applied_index 40, replay from 41
//! ```
//!
//! - One thread writes: the flusher owns the [`StateStore`]. A flush or a rewrite is split into steps, so that
//!   the simulator can interleave it with other work.
//! - Any number of threads read: each call of a [`StoreReader`] sees the rows of one flush.
//! - Every value has a checksum, and every read verifies it. The `seal` proves that no value is missing or outdated.
//! - Rows must be in ascending order, and there must be as many rows as the file claims.
//! - A deletion proves that a missing key is absent: see `search`.
//! - redb may panic if its file is damaged. [`panics`] turns such a panic into an error.
//! - A failed read leaves the store usable. After a failed flush, the store accepts no further call, and the process ends.
//!
//! redb accesses the disk through [`FileSystem`](crate::fs::FileSystem).
//!
//! A row has about 50 bytes beside key and value. A row of more than 4 KiB has a page of its own, whose length is the next
//! power of two. So a value of 4,000 B with a key of 64 B takes 8 KiB on disk. With [`Compression`], long rows
//! take less.

mod backend;
mod cached;
mod checksum;
mod error;
mod flush;
mod leaf;
mod new_store;
mod open;
pub mod panics;
mod part_file;
mod peek;
mod readable;
mod reader;
mod rewrite;
mod row_forms;
mod runs;
mod scrub;
mod seal;
mod search;
mod tables;
#[cfg(test)]
mod tests;
mod transfer;

use std::path::Path;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use quorate_logic::mvcc::RowKey;
use quorate_logic::state_machine::TableRow;

use self::backend::{Meter, OpenDatabase};
use self::reader::Shared;
use self::tables::Header;
use crate::fs::SharedFs;
use crate::paced::Pacer;

pub use self::error::{Fault, FlushError, OpenError, Refusal, RewriteError, may_be_bad_sector};
pub(crate) use self::flush::FlushProgress;
pub use self::flush::FlushReport;
pub use self::peek::{peek_applied_index, peek_tables, verify_pages};
pub use self::readable::ReadableRows;
pub use self::reader::StoreReader;
pub use self::rewrite::{Rewrite, RewriteProgress, RewriteReport};
pub use self::row_forms::{Compression, Encoder, SentRow};
pub use self::scrub::Reading;
pub use self::seal::RowSum;
pub use self::tables::{Identity, check_count};
pub use self::transfer::{
    ReceiveError, SentForms, SentPart, StateHead, StatePart, StateReceiver, StateSource, install,
    remove_received,
};

/// The minimum unused space that makes a rewrite worth its cost, in bytes.
pub(crate) const REWRITE_FREE_BYTES_MIN: u64 = 256 << 20;

#[derive(Clone, Debug)]
pub struct StoreOptions {
    /// The size of redb's cache, in bytes. If a flush is larger than a quarter of the cache, redb writes most
    /// of its pages twice.
    pub cache_bytes: usize,
    /// The owner of the store. A new store gets this identity, and an existing store must have it.
    pub identity: Identity,
    /// Whether a missing store is created.
    pub create: bool,
    /// The generation of a new store.
    pub generation: u64,
}

/// The result of [`StateStore::open`].
pub struct Opened {
    pub store: StateStore,
    /// All records of the small tables.
    pub tables: Vec<TableRow>,
    /// The number of rows that the file claims. A caller that reads all rows must find the same number.
    pub rows: u64,
    /// The index of the last entry whose effects are in the store, or 0 in a new store.
    pub applied_index: u64,
    /// The revision of the store, or 1 in a new store.
    pub revision: i64,
    /// The generation of the store. A snapshot from another member creates a new generation.
    pub generation: u64,
    /// Whether redb had to read the whole file in order to repair it. This is not needed after a crash.
    #[cfg_attr(
        not(test),
        expect(dead_code, reason = "the tests check that a start needs no repair")
    )]
    pub(crate) repaired: bool,
}

/// The disk space of a state store, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreSpace {
    /// The length of the file.
    pub file_bytes: u64,
    /// The occupied disk space: the length of the file without the parts that were never written. Everything
    /// from before the last start counts as written.
    pub(crate) disk_bytes: u64,
    /// The estimated space of the live rows.
    pub live_bytes: u64,
    /// The estimated space that a rewrite would free.
    pub free_bytes: u64,
}

/// The state store, as its only writer sees it.
pub struct StateStore {
    /// The file system, paced by `pacer`.
    fs: SharedFs,
    pacer: Arc<Pacer>,
    cache_bytes: usize,
    compression: Compression,
    /// The setting that waits for [`StateStore::note_acceptance`].
    deferred_compression: Option<Compression>,
    shared: Arc<Shared>,
    meter: Arc<Meter>,
    header: Header,
    running: Option<flush::Running>,
    /// A list for a running rewrite, to which each flush adds its deletions.
    rewrite: Weak<Mutex<Vec<RowKey>>>,
    /// Replaced files that readers may still use.
    retired: Vec<Arc<OpenDatabase>>,
    scrubbed_slices: Arc<scrub::Slices>,
}

impl StateStore {
    /// Returns a reader, which may be used on any thread.
    pub fn reader(&self) -> StoreReader {
        StoreReader::new(self.shared.clone())
    }

    pub fn path(&self) -> &Path {
        &self.shared.path
    }

    /// Returns the pacer of this store's flushes and rewrites. It is off until a running member switches it on.
    pub fn pacer(&self) -> &Arc<Pacer> {
        &self.pacer
    }

    /// Returns the index of the last entry whose effects are durable in the store.
    pub fn applied_index(&self) -> u64 {
        self.header.applied_index
    }

    /// Returns the revision of the store.
    pub fn revision(&self) -> i64 {
        self.header.revision
    }

    pub fn generation(&self) -> u64 {
        self.header.generation
    }

    /// Sets the compression of later flushes and rewrites. It is off in a store that was just opened.
    pub fn set_compression(&mut self, compression: Compression) {
        self.compression = compression;
    }

    /// As [`StateStore::set_compression`], but a plain store stays plain until [`StateStore::note_acceptance`].
    ///
    /// The store may be from release 0.7 or older, which cannot open it after the first compressed row. A start flushes the
    /// entries that it replays from the WAL, also if its peers then refuse the member. The user must then still be able to
    /// start the former binary. The header does not name its release, so every plain store waits.
    ///
    /// A state from a peer does not wait, because it may only fit the disk with compression. Its sender is a leader, or, in
    /// the repair of a store that no release could open any more, a donor that has accepted this member.
    pub fn set_compression_once_accepted(&mut self, compression: Compression) {
        if self.is_compressed() {
            self.compression = compression;
        } else {
            self.deferred_compression = Some(compression);
        }
    }

    /// Notes that a quorum has accepted the member of this store.
    pub fn note_acceptance(&mut self) {
        if let Some(compression) = self.deferred_compression.take() {
            self.compression = compression;
        }
    }

    /// Returns whether the file may have compressed rows, so that release 0.7 refuses it.
    pub fn is_compressed(&self) -> bool {
        self.header.is_compressed
    }

    /// Returns whether [`StateStore::check_rows`] can verify the rows after an index file of `revision`.
    pub(crate) fn can_check_after(&self, revision: i64) -> bool {
        let has_sum = self.header.seal.rows_after(revision).is_some();
        self.header.is_sealed && (has_sum || revision == self.revision())
    }

    /// Verifies the rows that a start has read after an index file, or all rows for `file_revision` 0.
    ///
    /// A store without a seal gets one, which the next flush persists.
    pub fn check_rows(&mut self, file_revision: i64, found: RowSum) -> Result<(), Fault> {
        if !self.header.is_sealed {
            assert_eq!(file_revision, 0, "a new seal needs all rows");
            self.header.seal.rows = found;
            self.header.is_sealed = true;
        }
        if file_revision == self.revision() {
            self.note_index_file(file_revision);
        }
        let written = self.header.seal.rows_after(file_revision);
        written.expect("the caller has asked `can_check_after`").check(found)
    }

    /// Begins to sum the rows after an index file of the present revision. The newest complete file has `kept_revision`.
    pub(crate) fn note_index_file(&mut self, kept_revision: i64) {
        self.header.seal.add_index_file(self.header.revision, kept_revision);
    }

    /// Returns the disk space of the store.
    ///
    /// The space of the live rows is computed from their lengths, and scaled by the density after the last
    /// rewrite. Without this scale, a wrong estimate could cause one rewrite after the other.
    pub fn space(&self) -> StoreSpace {
        let live_bytes = self.header.live_bytes_scaled();
        let disk_bytes = self.meter.disk_bytes();
        StoreSpace {
            file_bytes: self.meter.file_bytes(),
            disk_bytes,
            live_bytes,
            free_bytes: disk_bytes.saturating_sub(live_bytes),
        }
    }

    /// Closes the file, which makes the next start faster. After this, all reads fail.
    ///
    /// # Errors
    /// [`OpenError::Failed`] if the file cannot be written. Flushed batches are safe.
    pub fn close(mut self) -> Result<(), OpenError> {
        self.shut(OpenDatabase::close).map_err(|fault| OpenError::Failed {
            path: self.path().to_owned(),
            action: "close",
            fault,
        })
    }

    fn shut(&mut self, close: fn(OpenDatabase) -> Result<(), Fault>) -> Result<(), Fault> {
        let _scope = panics::enter(&self.shared.path);
        panics::catching(|| {
            self.running = None;
            self.retired.clear();
            self.shared.publish(None);
            match self.shared.replace(None).map(Arc::try_unwrap) {
                Some(Ok(database)) => close(database),
                // The last reader that still uses the file closes it.
                Some(Err(_)) | None => Ok(()),
            }
        })
    }

    /// Passes the deletions of a flush to a running rewrite.
    fn report_deletions(&self, deletions: &[RowKey]) {
        if let Some(deletions_of_rewrite) = self.rewrite.upgrade() {
            deletions_of_rewrite.lock().extend_from_slice(deletions);
        }
    }

    /// Closes the replaced files that no reader uses any more. Closing a file waits for the disk, so the
    /// threads of readers must not do it.
    fn drop_retired(&mut self) {
        let _scope = panics::enter(&self.shared.path);
        self.retired.retain(|database| Arc::strong_count(database) > 1);
    }
}

impl StoreSpace {
    /// Returns whether a rewrite is worth its cost. The unused space must be more than
    /// [`REWRITE_FREE_BYTES_MIN`], and more than half of the occupied space.
    pub(crate) fn is_worth_a_rewrite(&self) -> bool {
        self.free_bytes > REWRITE_FREE_BYTES_MIN && self.free_bytes > self.disk_bytes / 2
    }
}

impl Drop for StateStore {
    fn drop(&mut self) {
        // Only `close` writes to the file, which may be damaged.
        let _ = self.shut(|_| Ok(()));
    }
}
