//! Rows: one immutable record per change of a key, ordered by revision.
//!
//! A row holds a `mvccpb.KeyValue` in wire form. The newest rows are in the recent window in memory. The
//! state store holds the older ones, and the key space reads them through the trait [`Rows`].

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;

/// Bytes that quota and `Status` add for each row beside its key and value.
pub(super) const ROW_OVERHEAD_BYTES: u64 = 16;

/// Replaces the `t` in the key of a block of tombstones.
const BLOCK_MARK: u8 = b'b';

/// The moment of one change: `main` counts the entries that changed something, `sub` the changes of one
/// entry.
///
/// Revisions order by `main`, then by `sub`, like the row keys that encode them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revision {
    /// The revision that clients see. An empty store is at 1.
    pub main: i64,
    /// The position within the transaction, from 0.
    pub sub: i64,
}

impl Revision {
    pub const fn new(main: i64, sub: i64) -> Self {
        Self { main, sub }
    }

    /// Returns the last revision that `main` can have: the upper bound for reads at `main`.
    pub const fn end_of(main: i64) -> Self {
        Self { main, sub: i64::MAX }
    }

    /// Returns the smallest revision above this one, or the largest revision of all if there is none above.
    pub const fn next(self) -> Self {
        match (self.sub.checked_add(1), self.main.checked_add(1)) {
            (Some(sub), _) => Self { main: self.main, sub },
            (None, Some(main)) => Self { main, sub: 0 },
            (None, None) => self,
        }
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.main, self.sub)
    }
}

/// The key of a stored row: 8 bytes of big-endian `main`, `_`, 8 bytes of `sub`, and `t` for a tombstone.
///
/// These are the same bytes as etcd's, because `HashKV` covers them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RowKey {
    bytes: [u8; RowKey::LEN_MAX],
    tombstone: bool,
}

impl RowKey {
    /// The length of a tombstone's key, in bytes.
    pub(crate) const LEN_MAX: usize = 18;
    /// The length of a put's key, in bytes.
    pub(crate) const LEN_PUT: usize = 17;

    pub fn new(revision: Revision, tombstone: bool) -> Self {
        let mut bytes = [0; Self::LEN_MAX];
        bytes[..8].copy_from_slice(&revision.main.to_be_bytes());
        bytes[8] = b'_';
        bytes[9..17].copy_from_slice(&revision.sub.to_be_bytes());
        if tombstone {
            bytes[17] = b't';
        }
        Self { bytes, tombstone }
    }

    /// Returns the key of a [block of tombstones](super::tombstones) that begins at `first`.
    pub(super) fn of_block(first: Revision) -> Self {
        let mut key = Self::new(first, true);
        key.bytes[17] = BLOCK_MARK;
        key
    }

    /// Returns whether this is the key of a block of tombstones, which must be [unpacked](Row::unpacked).
    pub fn is_block(&self) -> bool {
        self.bytes[17] == BLOCK_MARK
    }

    /// Returns the [`Row::cost_bytes`] of a row with this key.
    pub(super) fn cost_bytes(&self, stored_bytes: usize) -> u64 {
        (self.as_bytes().len() + stored_bytes) as u64 + ROW_OVERHEAD_BYTES
    }

    /// Decodes a key. Returns `None` for bytes that no member writes: `main` and `sub` are never negative,
    /// and `sub` is never `i64::MAX`.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let tombstone = match bytes.len() {
            Self::LEN_PUT => false,
            Self::LEN_MAX if bytes[17] == b't' => true,
            _ => return None,
        };
        if bytes[8] != b'_' {
            return None;
        }
        let main = i64::from_be_bytes(bytes[..8].try_into().ok()?);
        let sub = i64::from_be_bytes(bytes[9..17].try_into().ok()?);
        if main < 0 || !(0..i64::MAX).contains(&sub) {
            return None;
        }
        Some(Self::new(Revision::new(main, sub), tombstone))
    }

    pub fn as_bytes(&self) -> &[u8] {
        if self.tombstone { &self.bytes } else { &self.bytes[..Self::LEN_PUT] }
    }

    pub fn revision(&self) -> Revision {
        let mut word = [0; 8];
        word.copy_from_slice(&self.bytes[..8]);
        let main = i64::from_be_bytes(word);
        word.copy_from_slice(&self.bytes[9..17]);
        Revision::new(main, i64::from_be_bytes(word))
    }

    /// Returns the hash that stands for this row in a wrapping sum over a set of rows.
    pub fn summand(&self) -> u64 {
        let Revision { main, sub } = self.revision();
        stable_hash([main.cast_unsigned(), sub.cast_unsigned() << 1 | u64::from(self.tombstone)])
    }

    pub fn is_tombstone(&self) -> bool {
        self.tombstone
    }
}

/// Hashes numbers with the steps of `SplitMix64`. The result is persisted, so this function must never change.
pub fn stable_hash(numbers: impl IntoIterator<Item = u64>) -> u64 {
    numbers.into_iter().fold(0, |earlier, number| {
        let mut mixed = (earlier ^ number).wrapping_add(0x9e37_79b9_7f4a_7c15);
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    })
}

impl fmt::Debug for RowKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.revision(), if self.tombstone { "t" } else { "" })
    }
}

/// One immutable change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    pub key: RowKey,
    /// The `mvccpb.KeyValue` in wire form. A tombstone has only the field `key`.
    pub stored: Bytes,
}

impl Row {
    /// Returns the bytes that the row counts for the quota and for the recent window.
    pub fn cost_bytes(&self) -> u64 {
        if self.key.is_block() {
            return super::tombstones::cost_bytes(self);
        }
        self.key.cost_bytes(self.stored.len())
    }
}

/// Reads the rows that have been flushed to the state store.
///
/// An implementation opens what it needs for one call and keeps nothing open between calls.
pub trait Rows: Send + Sync {
    /// Appends the stored bytes of the put at each of `revisions` to `out`, in the given order.
    ///
    /// # Errors
    /// [`RowsError::Missing`] if the store has no such row. [`RowsError::Corrupt`] and [`RowsError::Io`] if
    /// the store cannot be read.
    fn get_many(&self, revisions: &[Revision], out: &mut Vec<Bytes>) -> Result<(), RowsError>;

    /// Does the same as [`Rows::get_many`] without waiting for the disk. Returns false and leaves `out` as it was if
    /// that is impossible.
    ///
    /// # Errors
    /// As [`Rows::get_many`].
    fn get_cached(
        &self,
        _revisions: &[Revision],
        _out: &mut Vec<Bytes>,
    ) -> Result<bool, RowsError> {
        Ok(false)
    }

    /// Appends puts and tombstones from the revision `from` on to `out`, ascending, until a bound is reached.
    /// Returns whether there may be more.
    ///
    /// # Errors
    /// [`RowsError::Corrupt`] and [`RowsError::Io`] if the store cannot be read.
    fn scan_within(
        &self,
        from: Revision,
        bounds: ScanBounds,
        out: &mut Vec<Row>,
    ) -> Result<bool, RowsError>;

    /// Does the same as [`Rows::scan_within`], and adds the bytes in the file of each compressed row to `compressed`.
    ///
    /// # Errors
    /// As [`Rows::scan_within`].
    fn scan_with_compressed(
        &self,
        from: Revision,
        bounds: ScanBounds,
        out: &mut Vec<Row>,
        _compressed: &mut BTreeMap<RowKey, Bytes>,
    ) -> Result<bool, RowsError> {
        self.scan_within(from, bounds, out)
    }

    /// Scans without a bound on bytes. Fewer than `rows_max` rows mean that there are no more.
    ///
    /// # Errors
    /// As [`Rows::scan_within`].
    fn scan(&self, from: Revision, rows_max: usize, out: &mut Vec<Row>) -> Result<(), RowsError> {
        self.scan_within(from, ScanBounds { rows_max, bytes_max: usize::MAX }, out).map(drop)
    }
}

/// The rows that can be read without waiting for the disk, for threads that serve clients.
///
/// A call that needs other rows fails. The caller must ask [`CachedRows::has_missed`] before it believes an error.
pub struct CachedRows<'a> {
    rows: &'a dyn Rows,
    has_missed: AtomicBool,
}

impl<'a> CachedRows<'a> {
    pub fn new(rows: &'a dyn Rows) -> Self {
        Self { rows, has_missed: AtomicBool::new(false) }
    }

    /// Returns whether a call has failed because it would have waited.
    pub fn has_missed(&self) -> bool {
        self.has_missed.load(Ordering::Relaxed)
    }

    fn miss(&self) -> RowsError {
        self.has_missed.store(true, Ordering::Relaxed);
        RowsError::Io("the rows are not cached".to_owned())
    }
}

impl Rows for CachedRows<'_> {
    fn get_many(&self, revisions: &[Revision], out: &mut Vec<Bytes>) -> Result<(), RowsError> {
        if self.rows.get_cached(revisions, out)? { Ok(()) } else { Err(self.miss()) }
    }

    fn scan_within(&self, _: Revision, _: ScanBounds, _: &mut Vec<Row>) -> Result<bool, RowsError> {
        Err(self.miss())
    }
}

/// Limits one scan. The scan stops after the row that reaches a limit.
#[derive(Clone, Copy, Debug)]
pub struct ScanBounds {
    pub rows_max: usize,
    /// The limit on stored bytes.
    pub bytes_max: usize,
}

/// The reason why rows could not be read. The member is repaired, or ends; no client gets this error as a reply.
#[derive(Debug, thiserror::Error)]
pub enum RowsError {
    /// The index has a revision that the store lacks.
    #[error("row {0} is in the index but not in the state store")]
    Missing(Revision),
    /// The bytes of a row are not a `KeyValue`.
    #[error("row {0} in the state store cannot be read")]
    Damaged(Revision),
    /// A file of the store is damaged; the text names the file and the fault.
    #[error("cannot read the state store: {0}")]
    Corrupt(String),
    #[error("cannot read the state store: {0}")]
    Io(String),
}

impl RowsError {
    /// Returns whether the store is damaged, as opposed to an I/O error.
    pub fn is_damage(&self) -> bool {
        !matches!(self, Self::Io(_))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_keys_sort_like_revisions_and_decode() {
        let revisions = [(0, 0), (1, 0), (1, 1), (2, 0), (256, 0), (i64::MAX, i64::MAX - 1)];
        let keys: Vec<RowKey> = revisions
            .iter()
            .map(|&(main, sub)| RowKey::new(Revision::new(main, sub), false))
            .collect();
        assert!(keys.windows(2).all(|pair| pair[0].as_bytes() < pair[1].as_bytes()));
        for key in keys {
            assert_eq!(RowKey::decode(key.as_bytes()), Some(key));
            let tombstone = RowKey::new(key.revision(), true);
            assert_eq!(RowKey::decode(tombstone.as_bytes()), Some(tombstone));
            assert!(tombstone.as_bytes() > key.as_bytes());
        }
    }

    #[test]
    fn impossible_row_keys_are_refused() {
        assert_eq!(RowKey::decode(b"short"), None);
        for (main, sub) in [(-1, 0), (2, -1), (i64::MIN, i64::MIN), (2, i64::MAX)] {
            for tombstone in [false, true] {
                let key = RowKey::new(Revision::new(main, sub), tombstone);
                assert_eq!(RowKey::decode(key.as_bytes()), None, "{key:?}");
            }
        }
    }

    #[test]
    fn next_revision_is_smallest_above() {
        let cases = [
            ((7, 0), (7, 1)),
            ((7, i64::MAX - 1), (7, i64::MAX)),
            ((7, i64::MAX), (8, 0)),
            ((i64::MAX, i64::MAX), (i64::MAX, i64::MAX)),
        ];
        for ((main, sub), (next_main, next_sub)) in cases {
            assert_eq!(Revision::new(main, sub).next(), Revision::new(next_main, next_sub));
        }
    }
}
