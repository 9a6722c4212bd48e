//! One key of the index, with the metadata of its rows.
//!
//! An entry has 48 bytes, and the bytes of its key. It stores the newest row in place, in a packed form. Most
//! keys need no more. Older rows, and a newest row with unusually large numbers, are in a box. The tombstone of a key
//! with a single put takes the place of that box, so a deletion of millions of keys allocates nothing here.
//!
//! A key is *live* if its newest row is a put. A deleted key stays for reads of the past, until a compaction
//! removes its last row.
//!
//! ```text
//! put a at 2.0       latest 2.0                      live
//! put a at 3.0       latest 3.0    older [2.0]       live
//! delete a at 4.0    latest 4.0t   older [2.0 3.0]   deleted
//! compact 4          latest 4.0t                     deleted; a watcher from 4 still sees the deletion
//! compact 5          removed
//! ```

use super::Version;
use super::older_rows::OlderRows;
use crate::mvcc::rows::ROW_OVERHEAD_BYTES;
use crate::mvcc::{Revision, RowKey, stored};

/// The metadata of one row. A tombstone has version 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RowMeta {
    main: i64,
    create_revision: i64,
    version: i64,
    lease: i64,
    sub: u32,
    stored_bytes: u32,
}

impl RowMeta {
    /// Returns the metadata of a put, or `None` if no put can have these numbers.
    pub(super) fn put(version: &Version) -> Option<Self> {
        let revision = version.revision;
        let is_created = (1..=revision.main).contains(&version.create_revision);
        if version.version < 1 || !is_created {
            return None;
        }
        Some(Self {
            main: revision.main,
            create_revision: version.create_revision,
            version: version.version,
            lease: version.lease,
            sub: u32::try_from(revision.sub).ok()?,
            stored_bytes: version.stored_bytes,
        })
    }

    /// Returns the metadata of a tombstone, or `None` if no tombstone can have this revision.
    pub(super) fn tombstone(at: Revision, stored_bytes: u32) -> Option<Self> {
        if at.main < 1 {
            return None;
        }
        let sub = u32::try_from(at.sub).ok()?;
        Some(Self { main: at.main, create_revision: 0, version: 0, lease: 0, sub, stored_bytes })
    }

    pub(super) fn revision(&self) -> Revision {
        Revision::new(self.main, i64::from(self.sub))
    }

    pub(super) fn is_tombstone(&self) -> bool {
        self.version == 0
    }

    /// Returns the version of the key that the row wrote, or `None` for a tombstone.
    pub(super) fn version(&self) -> Option<Version> {
        (!self.is_tombstone()).then(|| Version {
            revision: self.revision(),
            create_revision: self.create_revision,
            version: self.version,
            lease: self.lease,
            stored_bytes: self.stored_bytes,
        })
    }

    pub(super) fn stored_bytes(&self) -> u32 {
        self.stored_bytes
    }

    pub(super) fn row_key(&self) -> RowKey {
        RowKey::new(self.revision(), self.is_tombstone())
    }

    /// Returns whether a compaction at `upto` leaves this row, if it is the newest one of its key until then.
    pub(super) fn stays_at(&self, upto: i64) -> bool {
        !self.is_tombstone() || self.main == upto
    }

    pub(super) fn size(self) -> RowSize {
        let bytes_and_kind = self.stored_bytes << 1 | u32::from(self.is_tombstone());
        RowSize { main: self.main, sub: self.sub, bytes_and_kind }
    }

    /// Returns the same number as [`Row::cost_bytes`](crate::mvcc::Row::cost_bytes).
    pub(super) fn cost_bytes(&self) -> u64 {
        let key_bytes = if self.is_tombstone() { RowKey::LEN_MAX } else { RowKey::LEN_PUT };
        key_bytes as u64 + u64::from(self.stored_bytes) + ROW_OVERHEAD_BYTES
    }
}

/// The key and the length of a row, in 16 bytes. Sizes sort like their rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RowSize {
    main: i64,
    sub: u32,
    /// Twice the stored bytes, plus 1 for a tombstone. No row has 2 GiB.
    bytes_and_kind: u32,
}

impl RowSize {
    /// # Panics
    /// If no row of the index can have this key.
    pub(crate) fn new(key: RowKey, stored_bytes: u32) -> Self {
        let Revision { main, sub } = key.revision();
        let sub = u32::try_from(sub).expect("the index holds a sub revision in 32 bits");
        Self { main, sub, bytes_and_kind: stored_bytes << 1 | u32::from(key.is_tombstone()) }
    }

    /// Returns the same number as [`Row::cost_bytes`](crate::mvcc::Row::cost_bytes).
    pub fn cost_bytes(self) -> u64 {
        self.key().cost_bytes(self.stored_bytes())
    }

    pub fn key(self) -> RowKey {
        RowKey::new(Revision::new(self.main, self.sub.into()), self.bytes_and_kind & 1 == 1)
    }

    pub fn stored_bytes(self) -> usize {
        (self.bytes_and_kind >> 1) as usize
    }
}

/// The row is not newer than the newest row of its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NotNewer;

/// The result of one step of a compaction for a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Compacted {
    /// Every remaining row stays.
    Completely,
    /// The compaction still has rows to remove.
    Partly,
    /// The key has no rows left. The caller removes it.
    Away,
}

/// One key with at least one row.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    key: Box<[u8]>,
    rows: KeyHistory,
}

#[derive(Clone, Debug)]
enum KeyHistory {
    Any {
        newest: Packed,
        /// `None` for most keys. The box costs them 8 bytes.
        extra: Option<Box<Extra>>,
    },
    /// A single put, and its tombstone at `sub` of the main revision that follows the put by `distance`.
    Deleted { put: Packed, distance: u32, sub: u32 },
}

/// A row in 23 bytes, if its numbers fit. That leaves one byte for the variant of [`KeyHistory`].
///
/// The first version of a generation has its own revision as create revision, so its lease can use the field
/// of the create revision. A later version with a lease does not fit.
#[derive(Clone, Copy, Debug)]
#[repr(C, packed)]
struct Packed {
    main: i64,
    /// The `sub` of a tombstone, the lease of a first version, the create revision of a later one.
    variable: i64,
    sub: u16,
    /// 0 for a tombstone, [`NOT_PACKED`] if the row is in [`Extra::newest`].
    version: u16,
    /// Little-endian.
    stored_bytes: [u8; 3],
}

const NOT_PACKED: u16 = u16::MAX;

/// The part of an entry that most keys do not have.
#[derive(Clone, Debug, Default)]
struct Extra {
    /// The newest row, if it does not fit into [`Packed`].
    newest: Option<Box<RowMeta>>,
    older: OlderRows,
}

impl Packed {
    /// Returns `None` if the row does not fit.
    fn new(row: &RowMeta) -> Option<Self> {
        let variable = match row.version {
            0 => row.sub.into(),
            1 => row.lease,
            _ => row.create_revision,
        };
        let [stored_bytes @ .., _] = row.stored_bytes.to_le_bytes();
        let packed = Self {
            main: row.main,
            variable,
            sub: row.sub as u16,
            version: u16::try_from(row.version).ok().filter(|version| *version != NOT_PACKED)?,
            stored_bytes,
        };
        (packed.unpack() == *row).then_some(packed)
    }

    /// Returns the packed form that refers to [`Extra::newest`].
    fn refer_to(row: &RowMeta) -> Self {
        Self { main: row.main, variable: 0, sub: 0, version: NOT_PACKED, stored_bytes: [0; 3] }
    }

    fn unpack(self) -> RowMeta {
        let [low, middle, high] = self.stored_bytes;
        let row = RowMeta {
            main: self.main,
            create_revision: 0,
            version: self.version.into(),
            lease: 0,
            sub: self.sub.into(),
            stored_bytes: u32::from_le_bytes([low, middle, high, 0]),
        };
        match row.version {
            0 => RowMeta { sub: self.variable as u32, ..row },
            1 => RowMeta { create_revision: self.main, lease: self.variable, ..row },
            _ => RowMeta { create_revision: self.variable, ..row },
        }
    }
}

impl KeyHistory {
    fn new(newest: RowMeta, mut extra: Option<Box<Extra>>) -> Self {
        let packed = Packed::new(&newest);
        if packed.is_none() {
            extra.get_or_insert_default().newest = Some(Box::new(newest));
        } else if let Some(extra) = &mut extra {
            extra.newest = None;
        }
        Self::Any { newest: packed.unwrap_or_else(|| Packed::refer_to(&newest)), extra }
    }
}

impl Entry {
    pub(super) fn new(key: &[u8], row: RowMeta) -> Self {
        Self { key: key.into(), rows: KeyHistory::new(row, None) }
    }

    pub(super) fn key(&self) -> &[u8] {
        &self.key
    }

    /// Returns the newest row.
    pub(super) fn latest(&self) -> RowMeta {
        match &self.rows {
            KeyHistory::Any { newest, extra } => {
                let not_packed = extra.as_ref().and_then(|extra| extra.newest.as_deref());
                not_packed.copied().unwrap_or_else(|| newest.unpack())
            }
            KeyHistory::Deleted { put, distance, sub } => RowMeta {
                main: put.main + i64::from(*distance),
                create_revision: 0,
                version: 0,
                lease: 0,
                sub: *sub,
                stored_bytes: stored::tombstone_len(&self.key) as u32,
            },
        }
    }

    /// Returns the main revision of the newest row, without unpacking that row.
    pub(super) fn newest_main(&self) -> i64 {
        match self.rows {
            KeyHistory::Any { newest, .. } => newest.main,
            KeyHistory::Deleted { put, distance, .. } => put.main + i64::from(distance),
        }
    }

    pub(super) fn is_live(&self) -> bool {
        match self.rows {
            KeyHistory::Any { newest: Packed { version: NOT_PACKED, .. }, .. } => {
                !self.latest().is_tombstone()
            }
            KeyHistory::Any { newest, .. } => newest.version != 0,
            KeyHistory::Deleted { .. } => false,
        }
    }

    /// Returns the number of rows before the newest that do not fit into the entry itself.
    pub(super) fn boxed_rows(&self) -> usize {
        match &self.rows {
            KeyHistory::Any { extra: Some(extra), .. } => extra.older.len(),
            KeyHistory::Any { extra: None, .. } | KeyHistory::Deleted { .. } => 0,
        }
    }

    /// Adds the newest row.
    pub(super) fn push(&mut self, row: RowMeta) -> Result<(), NotNewer> {
        let previous = self.latest();
        if row.revision() <= previous.revision() {
            return Err(NotNewer);
        }
        self.rows = match self.deleted_by(&row) {
            Some(deleted) => deleted,
            None => {
                let mut extra = self.take_extra();
                if row.is_tombstone() {
                    // A deleted key rarely gets more rows, and a large deletion must take little memory.
                    extra.older.reserve_one();
                }
                extra.older.push(previous);
                KeyHistory::new(row, Some(extra))
            }
        };
        Ok(())
    }

    /// Returns the rows after `row`, if [`KeyHistory::Deleted`] can hold them.
    fn deleted_by(&self, row: &RowMeta) -> Option<KeyHistory> {
        let KeyHistory::Any { newest: put, extra: None } = self.rows else { return None };
        let is_usual = row.stored_bytes as usize == stored::tombstone_len(&self.key);
        let distance = u32::try_from(row.main - put.main).ok()?;
        (row.is_tombstone() && is_usual).then_some(KeyHistory::Deleted {
            put,
            distance,
            sub: row.sub,
        })
    }

    /// Returns a box with the rows before the newest. The caller replaces `self.rows`.
    fn take_extra(&mut self) -> Box<Extra> {
        match &mut self.rows {
            KeyHistory::Any { extra, .. } => extra.take().unwrap_or_default(),
            KeyHistory::Deleted { put, .. } => {
                Box::new(Extra { newest: None, older: OlderRows::Few(vec![put.unpack()]) })
            }
        }
    }

    /// Returns the newest row at or before `at`. It may be a tombstone.
    pub(super) fn newest_upto(&self, at: Revision) -> Option<RowMeta> {
        let latest = self.latest();
        if latest.revision() <= at {
            return Some(latest);
        }
        let older = self.older()?;
        let upto_at = older.partition_point(|row| row.revision() <= at);
        upto_at.checked_sub(1).map(|newest| older.get(newest))
    }

    /// Returns the rows after `after` and at or before `upto`, ascending.
    pub(super) fn rows_within(
        &self,
        after: Revision,
        upto: Revision,
    ) -> impl Iterator<Item = RowMeta> + Clone {
        let older = self.older().into_iter().flat_map(move |older| {
            let first = older.partition_point(|row| row.revision() <= after);
            let end = older.partition_point(|row| row.revision() <= upto);
            (first..end).map(move |at| older.get(at))
        });
        let is_within = |row: &RowMeta| after < row.revision() && row.revision() <= upto;
        older.chain(Some(self.latest()).filter(is_within))
    }

    /// Removes rows that a compaction at the main revision `upto` removes, oldest first, at most `rows_max`
    /// (at least 1).
    ///
    /// Among the rows at or before `upto`, only the newest stays, and a tombstone only if it is exactly at
    /// `upto`. Such a tombstone is removed last, so reads at `upto` or later see the same after each step.
    pub(super) fn compact(
        &mut self,
        upto: i64,
        rows_max: usize,
        removed: &mut dyn FnMut(&RowMeta),
    ) -> Compacted {
        let stays = |row: &RowMeta| row.stays_at(upto);
        let latest = self.latest();
        let removes_latest = latest.main <= upto && !stays(&latest);
        let removable = self.older().map_or(0, |older| {
            let compacted = older.partition_point(|row| row.main <= upto);
            let newest = compacted.checked_sub(1).filter(|_| latest.main > upto);
            compacted - usize::from(newest.is_some_and(|newest| stays(&older.get(newest))))
        });
        let count = removable.min(rows_max);
        self.remove_oldest(count, removed);
        if count < removable || (removes_latest && count == rows_max) {
            return Compacted::Partly;
        }
        if !removes_latest {
            return Compacted::Completely;
        }
        removed(&latest);
        Compacted::Away
    }

    fn remove_oldest(&mut self, count: usize, removed: &mut dyn FnMut(&RowMeta)) {
        let Some(older) = self.older().filter(|_| count > 0) else { return };
        (0..count).for_each(|at| removed(&older.get(at)));
        match &mut self.rows {
            KeyHistory::Any { extra, .. } => {
                extra.iter_mut().for_each(|extra| extra.older.remove_oldest(count));
                extra.take_if(|extra| extra.older.len() == 0 && extra.newest.is_none());
            }
            KeyHistory::Deleted { .. } => self.rows = KeyHistory::new(self.latest(), None),
        }
    }

    fn older(&self) -> Option<Older<'_>> {
        match &self.rows {
            KeyHistory::Any { extra, .. } => extra.as_ref().map(|extra| Older::Boxed(&extra.older)),
            KeyHistory::Deleted { put, .. } => Some(Older::One(*put)),
        }
    }
}

/// The rows of a key before its newest, ascending.
#[derive(Clone, Copy)]
enum Older<'a> {
    One(Packed),
    Boxed(&'a OlderRows),
}

impl Older<'_> {
    fn get(self, at: usize) -> RowMeta {
        match self {
            Self::One(row) => row.unpack(),
            Self::Boxed(rows) => rows.get(at),
        }
    }

    fn partition_point(self, is_before: impl Fn(&RowMeta) -> bool) -> usize {
        match self {
            Self::One(row) => usize::from(is_before(&row.unpack())),
            Self::Boxed(rows) => rows.partition_point(is_before),
        }
    }
}

// Each further byte costs a megabyte per million keys.
const _: () = assert!(size_of::<Entry>() == 48);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_key_keeps_its_rows_in_every_form() {
        let far = 1 << 33;
        for (main, stored_bytes, is_in_place) in [(9, 3, true), (9, 4, false), (far, 3, false)] {
            let revision = Revision::new(5, 1);
            let version =
                Version { revision, create_revision: 5, version: 1, lease: 7, stored_bytes: 99 };
            let put = RowMeta::put(&version).unwrap();
            let tombstone = RowMeta::tombstone(Revision::new(main, 900_000), stored_bytes).unwrap();
            let again = RowMeta { main: main + 1, create_revision: main + 1, ..put };
            let all = |entry: &Entry| {
                Vec::from_iter(entry.rows_within(Revision::default(), Revision::end_of(far + 1)))
            };
            let mut entry = Entry::new(b"k", put);
            entry.push(tombstone).unwrap();
            assert_eq!(matches!(entry.rows, KeyHistory::Deleted { .. }), is_in_place);
            assert_eq!((all(&entry), entry.is_live()), (vec![put, tombstone], false));
            assert_eq!(entry.newest_upto(Revision::new(main, 899_999)), Some(put));

            let mut compacted = entry.clone();
            compacted.compact(main - 1, 9, &mut |_| panic!("the put is still visible"));
            compacted.compact(main, 9, &mut |row| assert_eq!(*row, put));
            assert_eq!(all(&compacted), [tombstone]);
            entry.push(again).unwrap();
            assert_eq!(all(&entry), [put, tombstone, again]);
        }
    }

    #[test]
    fn rows_that_do_not_fit_are_kept() {
        let limit = i64::from(NOT_PACKED);
        let mut main = 100;
        let mut entry = Entry::new(b"k", RowMeta::tombstone(Revision::new(1, 0), 3).unwrap());
        for (version, sub, lease) in [
            (1, 0, 0),
            (1, 0, 7),
            (1, 0, i64::MIN),
            (2, 0, 0),
            (2, 0, 7),
            (limit - 1, 0, 0),
            (limit, 0, 0),
            (limit + 1, 3, 0),
            (i64::MAX, i64::from(u32::MAX), -1),
            (3, limit, 0),
            (3, limit + 1, 0),
        ] {
            let sizes = [(1 << 24) - 1, 1 << 24, u32::MAX];
            for (is_first, stored_bytes) in
                sizes.into_iter().flat_map(|it| [(true, it), (false, it)])
            {
                let revision = Revision::new(main, sub);
                let create_revision = if is_first { main } else { 1 };
                let given = Version { revision, create_revision, version, lease, stored_bytes };
                entry.push(RowMeta::put(&given).unwrap()).unwrap();
                assert_eq!(entry.latest().version(), Some(given));
                assert!(entry.is_live());
                let mut compacted = entry.clone();
                assert_eq!(compacted.compact(main, 100, &mut |_| {}), Compacted::Completely);
                assert_eq!(compacted.latest().version(), Some(given));
                assert_eq!(compacted.older().map_or(0, |older| older.partition_point(|_| true)), 0);
                main += 1;
            }
        }
        let end = RowMeta::tombstone(Revision::new(main, limit + 9), 5).unwrap();
        entry.push(end).unwrap();
        assert!(!entry.is_live() && entry.latest() == end);
        assert_eq!(entry.compact(main + 1, 100, &mut |_| {}), Compacted::Away);
    }
}
