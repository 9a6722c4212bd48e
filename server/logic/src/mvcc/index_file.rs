//! The index file: written while writes go on, and read by the next start.
//!
//! Reading all rows of the state store to rebuild the index takes long. So the flusher writes the index to a
//! file from time to time, as of a flushed revision. A start reads the newest index file, and then only the
//! rows after it.
//!
//! # Compactions and the index file
//!
//! A start drops the rows of the compactions that have finished since its index file, and repeats an unfinished one. That
//! compaction deletes the rows that the index has.
//! If a compaction had removed a row from the index, but not yet from the state store, the row would stay
//! there for ever. So the file is written between two compactions: it waits for the end of the one that has
//! begun, and keeps the next one from beginning.
//!
//! ```text
//! compaction 7   index loses rows ... deletions flushed |
//!       hold               waits for 7                  | settled: index file | dropped
//! compaction 9                   scheduled                                    | index loses rows ...
//! ```
//!
//! The hold expires after a minute of waiting. From the first chunk on, it lasts for ten minutes, and a
//! minute for each GiB of rows.
//!
//! # Increments
//!
//! An increment has all rows between two revisions, so its cost follows the changes. A start builds the same index from a
//! file and its increments as from a whole file of the last increment's revision:
//!
//! - An increment begins at or above the last compaction. So it lacks no row, and above all no tombstone.
//! - That compaction has deleted its rows durably. So the start drops these rows from the index, and deletes nothing.

use std::sync::Arc;

use bytes::Bytes;

use super::compaction::Compaction;
use super::index::{ChunkBounds, Index, IndexChunkError, ResumePosition, Version};
use super::read::{Pin, ReadError, View};
use super::stored::{self, Numbers};
use super::{Bounds, KeySpace, Limits, Row, RowKey};

/// The keys that one chunk examines.
const CHUNK_KEYS: usize = 1000;
/// The rows of one chunk. One key may have millions.
const CHUNK_ROWS: usize = 2000;
/// The bytes at which a chunk ends. Its last key may exceed them.
const CHUNK_BYTES: usize = 1 << 20;

fn chunk_bounds(bounds: Bounds) -> ChunkBounds {
    ChunkBounds {
        keys_max: bounds.read_keys(CHUNK_KEYS),
        rows_max: bounds.read_keys(CHUNK_ROWS),
        bytes_max: bounds.read_bytes(CHUNK_BYTES),
    }
}

/// Keeps compactions from beginning, until it is dropped or expires.
pub struct CompactionHold {
    view: Arc<View>,
    /// Pins the compaction that has begun. That one goes on; a later one waits for the pin.
    pin: Pin,
}

/// The contents of an index file, read in chunks.
pub struct IndexFileRead {
    hold: CompactionHold,
    /// The file has the rows above this revision. 0 for a whole file.
    base_revision: i64,
    revision: i64,
    position: Option<ResumePosition>,
}

impl View {
    /// Keeps further compactions from beginning.
    pub fn hold_compactions(self: &Arc<Self>) -> CompactionHold {
        // The lock keeps a compaction from beginning before the pin is registered.
        let key_space = self.read();
        let pin = Pin::new(self.clone(), key_space.indexed_compaction());
        CompactionHold { view: self.clone(), pin }
    }
}

impl CompactionHold {
    /// Returns whether the hold has not expired.
    pub fn is_valid(&self) -> bool {
        self.pin.is_valid()
    }

    /// Returns whether the compaction that had begun is finished: the index has every row of the state store.
    pub fn is_settled(&self) -> bool {
        self.view.finished_compaction() >= self.pin.revision()
    }

    /// Starts to read the index as of `revision`, which is flushed.
    ///
    /// # Panics
    /// If the hold is not settled, because rows would be missing from the file.
    pub fn read_index(mut self, revision: i64) -> IndexFileRead {
        assert!(self.is_settled(), "an index file is written between two compactions");
        let ms_max = 10 * 60_000 + self.view.sizes().total_bytes.div_ceil(1 << 30) * 60_000;
        self.pin.extend(ms_max);
        IndexFileRead { hold: self, base_revision: 0, revision, position: None }
    }
}

impl IndexFileRead {
    /// Makes this an increment of the file at `base_revision`. Returns false if a compaction has passed that file.
    pub fn limit_to_increment(&mut self, base_revision: i64) -> bool {
        let has_all_rows = self.compact_revision() <= base_revision;
        if has_all_rows {
            self.base_revision = base_revision;
        }
        has_all_rows
    }

    /// Returns the revision of the index file.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the last compaction whose rows the index file lacks, or -1.
    pub fn compact_revision(&self) -> i64 {
        self.hold.pin.revision()
    }

    /// Appends the next chunk to `out`. Returns whether there are more.
    ///
    /// # Errors
    /// `Compacted` if the hold expired. The caller begins again with a new hold.
    pub fn step(&mut self, out: &mut Vec<u8>) -> Result<bool, ReadError> {
        self.hold.pin.renew();
        let key_space = self.hold.view.read_pinned(&self.hold.pin)?;
        let bounds = chunk_bounds(key_space.bounds());
        let mains = self.base_revision + 1..=self.revision;
        self.position = key_space.index().encode_chunk(self.position.as_ref(), bounds, mains, out);
        Ok(self.position.is_some())
    }
}

/// Builds the key space at a start: from the chunks of an index file, if there is one, and then from the rows
/// after it.
pub struct Restorer {
    limits: Limits,
    index: Index,
}

/// The revisions that the state store had stored with its rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredRevisions {
    /// The current revision.
    pub revision: i64,
    /// The last scheduled compaction, or -1. Reads below it are refused.
    pub compact_scheduled: i64,
    /// The last compaction that had begun, or -1. The state store may lack rows of it.
    pub compact_begun: i64,
    /// The last finished compaction, or -1. If the index still has rows of that compaction, an earlier one.
    /// The key space repeats every compaction from there to `compact_scheduled`.
    pub compact_finished: i64,
}

/// A row that cannot be restored. The start must stop.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("row {0:?} of the state store cannot be read")]
pub struct DamagedRow(pub RowKey);

/// The parts of a row that the index keeps.
pub struct IndexedRow {
    /// Shares the memory of the row.
    pub key: Bytes,
    row_key: RowKey,
    numbers: Numbers,
    stored_bytes: u32,
}

impl IndexedRow {
    pub fn of(row: &Row) -> Result<Self, DamagedRow> {
        let kv = stored::decode(&row.stored).ok_or(DamagedRow(row.key))?;
        let stored_bytes = u32::try_from(row.stored.len()).map_err(|_| DamagedRow(row.key))?;
        Ok(Self { key: kv.key, row_key: row.key, numbers: kv.numbers, stored_bytes })
    }
}

impl KeySpace {
    pub fn restore(limits: Limits) -> Restorer {
        Restorer { limits, index: Index::new() }
    }
}

impl Restorer {
    pub fn bounds(&self) -> Bounds {
        self.limits.bounds
    }

    /// Adds a chunk of an index file. The caller adds all chunks in their order, before any row.
    ///
    /// # Errors
    /// [`IndexChunkError`]: the index file is unusable. The caller starts again without it.
    pub fn index_chunk(&mut self, chunk: &[u8]) -> Result<(), IndexChunkError> {
        self.index.decode_chunk(chunk)
    }

    /// Adds a chunk of the next increment. Fails as [`Restorer::index_chunk`].
    pub fn increment_chunk(&mut self, chunk: &[u8]) -> Result<(), IndexChunkError> {
        self.index.merge_chunk(chunk)
    }

    /// Drops the rows that the finished compaction at `revision` has deleted from the state store.
    pub fn drop_compacted(&mut self, revision: i64) {
        let mut from = None;
        loop {
            from = self.index.compact(from.as_deref(), CHUNK_ROWS, revision, &mut Vec::new());
            if from.is_none() {
                return;
            }
        }
    }

    /// Adds a row that is newer than the index file and than every row before.
    ///
    /// # Errors
    /// [`DamagedRow`]: the start must stop.
    pub fn row(&mut self, row: &Row) -> Result<(), DamagedRow> {
        self.add(&IndexedRow::of(row)?)
    }

    /// Adds rows that ascend by revision, and empties `rows`. In key order, most rows find their leaf in the CPU's cache.
    pub fn add_batch(&mut self, rows: &mut Vec<IndexedRow>) -> Result<(), DamagedRow> {
        // The sort is stable, so the rows of each key still ascend.
        rows.sort_by(|a, b| a.key.cmp(&b.key));
        rows.drain(..).try_for_each(|row| self.add(&row))
    }

    fn add(&mut self, row: &IndexedRow) -> Result<(), DamagedRow> {
        let IndexedRow { ref key, row_key, numbers, stored_bytes } = *row;
        let revision = row_key.revision();
        if row_key.is_tombstone() {
            self.index.restore_tombstone(key, revision, stored_bytes)
        } else {
            let version = Version {
                revision,
                create_revision: numbers.create_revision,
                version: numbers.version,
                lease: numbers.lease,
                stored_bytes,
            };
            self.index.restore_put(key, version)
        }
        .map_err(|_| DamagedRow(row_key))
    }

    /// Returns the chunks of an index file with the rows up to `revision`. No chunk is empty.
    pub fn chunks(&self, revision: i64) -> impl Iterator<Item = Vec<u8>> {
        let bounds = chunk_bounds(self.bounds());
        let mut position = None;
        let mut has_more = true;
        let next_chunk = move || {
            if !has_more {
                return None;
            }
            let mut chunk = Vec::new();
            position = self.index.encode_chunk(position.as_ref(), bounds, 1..=revision, &mut chunk);
            has_more = position.is_some();
            Some(chunk)
        };
        std::iter::from_fn(next_chunk).filter(|chunk| !chunk.is_empty())
    }

    /// Returns the key space, with an empty recent window.
    pub fn finish(mut self, stored: StoredRevisions) -> KeySpace {
        self.index.last_rows.forget_before(stored.compact_scheduled);
        let compaction = Compaction::restored(
            stored.compact_scheduled,
            stored.compact_begun,
            stored.compact_finished,
        );
        KeySpace::restored(self.limits, self.index, stored.revision, compaction)
    }
}
