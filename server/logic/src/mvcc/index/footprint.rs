//! The memory that the keys need: what the index holds now, and what their deletion and compaction will take.
//!
//! A member serves deletions however full its index is, and a compaction first takes memory before it frees any. So each
//! key reserves that memory when it is put, and neither a deletion nor the expiry of a lease enlarges the footprint.
//!
//! ```text
//! put a      the entry and its key, with the reserve         live
//! put a      and one old version                             live + history
//! delete a   unchanged                                       history
//! compact    nothing, once the tombstone has gone too
//! ```
//!
//! The figures follow from the sizes of the types and from jemalloc's size classes, and not from a measurement of the
//! process. So all members compute the same footprint for the same rows, also after a restart.

use std::ops::{Add, Sub};

use super::entry::Entry;
use super::older_rows::CHUNK_ROWS;

/// An entry, with its share of a half-full leaf and of the inner nodes.
const ENTRY_BYTES: u64 = 64;
/// A compaction remembers each row that it has removed from the index, until a flush has deleted the row.
const REMOVED_ROW_BYTES: u64 = 40;
/// The box of a key with old versions, and the row that a deletion adds to that box.
const BOX_BYTES: u64 = 32 + 48;
/// An old version in a vector, which is partly empty because it grows by doubling.
const VERSION_BYTES: u64 = 56 + REMOVED_ROW_BYTES;
/// An old version in a full chunk. A compaction frees whole chunks, and uses their memory for the removed rows.
const CHUNKED_VERSION_BYTES: u64 = 48;
/// The place of a key in the set of its lease, without the copy of the key.
const ATTACHMENT_BYTES: u64 = 72;
/// A lease in the lessor and in the leader's deadlines, with the first node of its set of keys.
const LEASE_BYTES: u64 = 700;
/// A revision with several rows, in [`LastRows`](super::last_rows::LastRows).
const LAST_ROW_BYTES: u64 = 40;

/// An amount of memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Footprint {
    pub bytes: u64,
    /// The part of `bytes` that no compaction can free.
    pub live_bytes: u64,
}

impl Footprint {
    pub fn history_bytes(self) -> u64 {
        self.bytes - self.live_bytes
    }

    /// Returns the most that a put adds. `present_lease` is the lease of the live key, or `None` if the key is not live.
    pub fn of_put(key_len: usize, present_lease: Option<i64>, has_lease: bool) -> Self {
        let attaches = has_lease && present_lease.is_none_or(|lease| lease == 0);
        let attachment = Self::live(if attaches { attachment_bytes(key_len) } else { 0 });
        let row = match present_lease {
            Some(_) => Self::history(BOX_BYTES + VERSION_BYTES),
            // The index may still have the key as a deleted one, whose last put and tombstone then become old versions.
            None => Self {
                bytes: key_bytes(key_len).max(BOX_BYTES + 2 * VERSION_BYTES),
                live_bytes: key_bytes(key_len),
            },
        };
        row + attachment + Self::history(LAST_ROW_BYTES)
    }

    /// Returns the footprint of so many leases. Their keys count in the index.
    pub fn of_leases(leases: usize) -> Self {
        Self::live(leases as u64 * LEASE_BYTES)
    }

    /// Returns the footprint of rows that a compaction has removed from the index, but not yet from the state store.
    pub(in crate::mvcc) fn of_removed_rows(rows: usize) -> Self {
        Self::history(rows as u64 * REMOVED_ROW_BYTES)
    }

    pub(super) fn of_last_rows(revisions: usize) -> Self {
        Self::history(revisions as u64 * LAST_ROW_BYTES)
    }

    pub(super) fn of_entry(entry: &Entry) -> Self {
        let key_len = entry.key().len();
        let older_rows = entry.boxed_rows();
        let Some(version) = entry.latest().version() else {
            // The key has reserved the memory for its last put.
            let boxed_bytes = older_rows.checked_sub(1).map_or(0, boxed_bytes);
            return Self::history(key_bytes(key_len) + boxed_bytes);
        };
        let attachment_bytes = if version.lease == 0 { 0 } else { attachment_bytes(key_len) };
        let boxed_bytes = if older_rows == 0 { 0 } else { boxed_bytes(older_rows) };
        Self::live(key_bytes(key_len) + attachment_bytes) + Self::history(boxed_bytes)
    }

    /// Returns the most that one of two alternatives takes.
    pub fn max(self, other: Self) -> Self {
        Self {
            bytes: self.bytes.max(other.bytes),
            live_bytes: self.live_bytes.max(other.live_bytes),
        }
    }

    fn live(bytes: u64) -> Self {
        Self { bytes, live_bytes: bytes }
    }

    fn history(bytes: u64) -> Self {
        Self { bytes, live_bytes: 0 }
    }
}

impl Add for Footprint {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { bytes: self.bytes + other.bytes, live_bytes: self.live_bytes + other.live_bytes }
    }
}

impl Sub for Footprint {
    type Output = Self;

    fn sub(self, part: Self) -> Self {
        Self { bytes: self.bytes - part.bytes, live_bytes: self.live_bytes - part.live_bytes }
    }
}

/// Returns the bytes of a key with one put.
///
/// A deletion copies the key into a block of tombstones until its flush. The compaction begins only after that flush, so
/// one reserve serves both. The compaction frees the entry together with the tombstone, so the tombstone needs no reserve.
fn key_bytes(key_len: usize) -> u64 {
    ENTRY_BYTES + allocated_bytes(key_len) + REMOVED_ROW_BYTES.max(key_len as u64)
}

/// Returns the bytes that a lease adds to a key. Each later version of such a key needs the box, even without history.
fn attachment_bytes(key_len: usize) -> u64 {
    ATTACHMENT_BYTES + allocated_bytes(key_len) + BOX_BYTES
}

fn boxed_bytes(versions: usize) -> u64 {
    let in_vector = versions.min(CHUNK_ROWS) as u64;
    BOX_BYTES + in_vector * VERSION_BYTES + (versions as u64 - in_vector) * CHUNKED_VERSION_BYTES
}

/// Rounds up to a size class of jemalloc: a multiple of 16, and four classes for each doubling.
fn allocated_bytes(len: usize) -> u64 {
    let step = (len.next_power_of_two() / 8).max(16);
    len.next_multiple_of(step) as u64
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::mvcc::testing::Store;
    use crate::mvcc::{DeleteRange, KeyRange, KeySpace, Limits, Put};

    fn delete(keys: &mut KeySpace, range: KeyRange) {
        let before = keys.footprint();
        keys.delete_range(&DeleteRange { keys: range, prev_kv: false });
        let grown_bytes = keys.footprint().bytes.saturating_sub(before.bytes);
        assert!(grown_bytes <= LAST_ROW_BYTES, "a deletion has taken {grown_bytes} bytes");
    }

    fn flush(keys: &mut KeySpace) {
        let deletions = keys.take_unflushed(usize::MAX).deletions;
        keys.flushed(keys.current_revision(), &deletions);
    }

    /// Compacts all history in the index. The deletions still wait for a flush.
    fn compact(keys: &mut KeySpace) {
        if keys.compact(keys.current_revision()).is_ok() {
            flush(keys);
            while keys.compact_step(3, None).is_none() {}
        }
    }

    /// Puts a key, and checks that the put adds no more than its estimate.
    fn put(keys: &mut KeySpace, key: &str, lease: i64) {
        let present_lease = keys.index().latest(key.as_bytes()).map(|present| present.lease);
        let bound = keys.footprint() + Footprint::of_put(key.len(), present_lease, lease != 0);
        let key = key.to_owned().into();
        let put = Put { key, value: Some("v".into()), lease: Some(lease), prev_kv: false };
        keys.put(&put, &Store::default()).unwrap().unwrap();
        assert_eq!(keys.footprint().max(bound), bound);
    }

    proptest! {
        #[test]
        fn puts_reserve_the_memory_of_their_deletion_and_compaction_returns_it(
            steps in prop::collection::vec((0..8_u8, 0..30_usize, 0..2_i64), 1..200),
        ) {
            let mut keys = KeySpace::new(Limits::window(0));
            for (kind, number, lease) in steps {
                let key = "k".repeat(1 + number * number);
                match kind {
                    0 => compact(&mut keys),
                    1 | 2 => delete(&mut keys, KeyRange::single(key.into())),
                    _ => put(&mut keys, &key, lease),
                }
            }
            keys.index().check();
            delete(&mut keys, KeyRange::all());
            prop_assert_eq!(keys.footprint().live_bytes, 0);

            put(&mut keys, "last", 0);
            compact(&mut keys);
            while keys.has_deletions() {
                flush(&mut keys);
            }
            prop_assert_eq!(keys.footprint(), Footprint::live(key_bytes(4)));
        }
    }

    #[test]
    fn compacted_rows_count_until_their_deletion_is_flushed() {
        let mut keys = KeySpace::new(Limits::window(0));
        (0..10).for_each(|_| put(&mut keys, "k", 0));
        compact(&mut keys);
        assert_eq!(keys.footprint().history_bytes(), 9 * REMOVED_ROW_BYTES);
        flush(&mut keys);
        assert_eq!(keys.footprint().history_bytes(), 0);
    }

    #[test]
    fn keys_are_rounded_to_the_size_classes_of_jemalloc() {
        let lens = [1, 16, 17, 128, 129, 256, 257, 1025];
        assert_eq!(lens.map(allocated_bytes), [16, 16, 32, 128, 160, 256, 320, 1280]);
    }
}
