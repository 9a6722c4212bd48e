//! The key space in memory: the key index, the recent window and the state of compactions.
//!
//! The owner thread alone changes it. [`write`](super::write) has puts, deletions and transactions; this file
//! has everything else that the owner does: compaction, flushes and eviction.

use std::sync::Arc;

use bytes::Bytes;

use super::compaction::Compaction;
use super::index::Index;
use super::window::{Evicted, Window};
use super::{Digest, Footprint, KeyRange, MvccError, Revision, Row, RowKey, Tally, tombstones};

/// Limits the work of a single step, so that no step holds a lock or a thread for long.
///
/// Every place that works in steps has its own constant: keys, rows, leases or watchers. The simulator lowers
/// all of them at once, so that small data takes many steps. Unit tests can lower only the steps of reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    step_max: usize,
    read_keys_max: usize,
    read_bytes_max: usize,
}

impl Bounds {
    const USUAL: Self =
        Self { step_max: usize::MAX, read_keys_max: usize::MAX, read_bytes_max: usize::MAX };

    /// Lowers every step to `step_max`, but to no less than one.
    pub const fn lowered_to(step_max: usize) -> Self {
        Self { step_max: if step_max == 0 { 1 } else { step_max }, ..Self::USUAL }
    }

    /// Lowers each step of a read to `keys_max` keys or rows, and ends it at `bytes_max` bytes.
    ///
    /// # Panics
    /// If a bound is 0, because such a read would never end.
    pub const fn for_reads(keys_max: usize, bytes_max: usize) -> Self {
        assert!(keys_max > 0 && bytes_max > 0, "each step makes progress");
        Self { read_keys_max: keys_max, read_bytes_max: bytes_max, ..Self::USUAL }
    }

    /// Returns how much one step may do where `usual` is the constant of that place.
    pub fn step(self, usual: usize) -> usize {
        usual.min(self.step_max)
    }

    /// Does the same as [`Bounds::step`], for the keys or rows that one step of a read examines.
    pub(crate) fn read_keys(self, usual: usize) -> usize {
        self.step(usual).min(self.read_keys_max)
    }

    /// Returns the bytes at which one step of a read ends, where `usual` is the constant of that place.
    pub(crate) fn read_bytes(self, usual: usize) -> usize {
        usual.min(self.read_bytes_max)
    }
}

impl Default for Bounds {
    fn default() -> Self {
        Self::USUAL
    }
}

/// Limits the memory of the key space and the work of its steps.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The bytes of flushed rows that the recent window may hold. Unflushed rows always stay.
    pub window_bytes_max: u64,
    pub bounds: Bounds,
}

impl Limits {
    /// Limits the recent window to `window_bytes_max`, with steps of the usual size.
    pub fn window(window_bytes_max: u64) -> Self {
        Self { window_bytes_max, bounds: Bounds::default() }
    }
}

/// Logical sizes, as quota and `Status` count them: [`Row::cost_bytes`] of each row.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sizes {
    /// All rows in the index.
    pub in_use_bytes: u64,
    /// All rows in the index, and compacted rows whose deletion is not flushed yet.
    pub total_bytes: u64,
}

/// Counts the work on a key space since the start, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Puts, also those within transactions.
    pub puts: u64,
    /// Range deletions, also those within transactions.
    pub deletes: u64,
    /// Ranges that applying read: ranges and compares of transactions, and the previous versions that puts
    /// and deletions needed.
    pub ranges: u64,
    /// Changes with more than one operation, and decisions of more than one compare. etcd counts the same.
    pub txns: u64,
    /// Bytes of the keys and values of puts.
    pub put_bytes: u64,
    /// Values that applying read from the state store.
    pub value_reads: u64,
    /// Rows that compactions removed from the index.
    pub compacted_rows: u64,
}

/// A key whose newest version has another lease than the version before.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LeaseChange {
    pub(crate) key: Bytes,
    /// The lease of the version before, 0 for none.
    pub(crate) old: i64,
    /// The lease now, 0 for none or for a deleted key.
    pub(crate) new: i64,
}

/// The changes of leases by one write.
pub(super) enum LeaseChanges {
    One(LeaseChange),
    /// A block of tombstones, with the former lease of each of its keys.
    Deleted(Row, Vec<i64>),
}

/// The rows and deletions of one flush.
#[derive(Debug, Default)]
pub struct Unflushed {
    /// New rows, ascending.
    pub rows: Vec<Row>,
    /// Rows that compaction deletes, ascending.
    pub deletions: Vec<RowKey>,
}

/// All keys, with everything about them that is in memory.
pub struct KeySpace {
    pub(super) index: Index,
    pub(super) window: Window,
    /// The main revision of the last change.
    pub(super) current: i64,
    pub(super) counts: Counts,
    /// In the order of the changes. The state machine takes them after each entry.
    pub(super) lease_changes: Vec<LeaseChanges>,
    /// The rows since [`KeySpace::take_digest`].
    pub(super) digest: Digest,
    /// Whether a large deletion writes [blocks of tombstones](tombstones).
    pub(super) packs_tombstones: bool,
    /// Empty without quotas. A reload has two for a moment.
    pub(super) tallies: Vec<Arc<Tally>>,
    compaction: Compaction,
    bounds: Bounds,
}

impl KeySpace {
    /// Returns an empty key space at revision 1.
    pub fn new(limits: Limits) -> Self {
        Self::restored(limits, Index::new(), 1, Compaction::default())
    }

    pub(super) fn restored(
        limits: Limits,
        index: Index,
        current: i64,
        compaction: Compaction,
    ) -> Self {
        let window = Window::new(limits.window_bytes_max, current);
        let (counts, lease_changes) = (Counts::default(), Vec::new());
        let bounds = limits.bounds;
        Self {
            index,
            window,
            current,
            counts,
            lease_changes,
            digest: Digest::default(),
            packs_tombstones: false,
            tallies: Vec::new(),
            compaction,
            bounds,
        }
    }

    pub fn bounds(&self) -> Bounds {
        self.bounds
    }

    /// Returns the revision of the last change, or 1 before the first change.
    pub fn current_revision(&self) -> i64 {
        self.current
    }

    /// Returns the lowest readable revision, or -1 before the first compaction.
    pub fn compact_revision(&self) -> i64 {
        self.compaction.revision()
    }

    /// Returns whether the store was compacted at a revision that a write has made.
    ///
    /// A compaction keeps the rows of its own revision. The bump of a restore or of a survivor compacts at a revision
    /// without any.
    pub fn has_real_compaction(&self) -> bool {
        self.compact_revision() > 0 && self.index.has_row_at(self.compact_revision())
    }

    /// Returns the last compaction whose deletions are all flushed, or -1.
    pub fn finished_compaction(&self) -> i64 {
        self.compaction.finished()
    }

    /// Returns the last compaction that has begun, or -1. It may have begun before the last start.
    ///
    /// The state store may lack rows of this compaction. It is incomplete if it is above
    /// [`KeySpace::finished_compaction`].
    pub fn begun_compaction(&self) -> i64 {
        self.compaction.begun()
    }

    /// Returns whether one of the compactions so far may delete rows of `revision`, although a reader has pinned it.
    pub fn may_compact_at(&self, revision: i64) -> bool {
        self.compaction.may_run_at(revision)
    }

    /// Returns the lowest revision that a reader with a pin at `pinned` can read now, even if that pin has expired.
    pub(super) fn readable_from(&self, pinned: i64) -> i64 {
        self.compact_revision().min(pinned).max(self.begun_compaction())
    }

    /// Returns the last compaction that removed rows from the index as it is now, or -1.
    ///
    /// After this compaction is finished, the index has every row of the state store.
    pub(super) fn indexed_compaction(&self) -> i64 {
        self.compaction.indexed()
    }

    /// Returns the last compactions that have not begun, newest first, each with the one before it.
    pub(super) fn compactions_not_begun(&self) -> impl Iterator<Item = (i64, i64)> {
        self.compaction.not_begun()
    }

    /// Returns the number of live keys.
    pub fn key_count(&self) -> u64 {
        self.index.live()
    }

    pub fn counts(&self) -> Counts {
        Counts { compacted_rows: self.compaction.removed_rows(), ..self.counts }
    }

    pub fn sizes(&self) -> Sizes {
        let in_use_bytes = self.index.rows_bytes();
        Sizes { in_use_bytes, total_bytes: in_use_bytes + self.compaction.undeleted_bytes() }
    }

    /// Returns the part of [`Sizes::in_use_bytes`] in the newest rows of live keys.
    pub fn live_bytes(&self) -> u64 {
        self.index.live_bytes()
    }

    /// Returns the part of [`Sizes::in_use_bytes`] in tombstones.
    pub(crate) fn tombstone_bytes(&self) -> u64 {
        self.index.tombstone_bytes()
    }

    /// Returns the memory that the keys need, including the rows that a running compaction still remembers.
    pub(crate) fn footprint(&self) -> Footprint {
        self.index.footprint() + Footprint::of_removed_rows(self.compaction.undeleted_rows())
    }

    /// Returns `revision` if it can be read. 0 or less stands for the current revision.
    ///
    /// # Errors
    /// `Compacted` or `FutureRevision`.
    pub(crate) fn check_readable(&self, revision: i64) -> Result<i64, MvccError> {
        match revision {
            ..=0 => Ok(self.current),
            _ if revision > self.current => Err(MvccError::FutureRevision),
            _ if revision < self.compact_revision() => Err(MvccError::Compacted),
            _ => Ok(revision),
        }
    }

    /// Takes the lease changes since the last call, one by one, so that a large deletion needs no memory for all at once.
    pub(crate) fn drain_lease_changes(&mut self, mut visit: impl FnMut(LeaseChange)) {
        for changes in std::mem::take(&mut self.lease_changes) {
            match changes {
                LeaseChanges::One(change) => visit(change),
                LeaseChanges::Deleted(block, leases) => {
                    let leased = tombstones::keys(&block).zip(leases).filter(|(_, old)| *old != 0);
                    leased.for_each(|(key, old)| visit(LeaseChange { key, old, new: 0 }));
                }
            }
        }
    }

    /// Takes the digest of the rows that were written since the last call.
    pub(crate) fn take_digest(&mut self) -> Digest {
        std::mem::take(&mut self.digest)
    }

    /// Lets large deletions write blocks of tombstones from now on. The receiver of each flush must unpack them.
    pub fn pack_tombstones(&mut self) {
        self.packs_tombstones = true;
    }

    /// Calls `visit` for each live key with a lease, in order, among the next `keys_max` (at least 1) keys
    /// above `after`. Returns the last key examined if there are more.
    pub fn leased_keys(
        &self,
        after: Option<&[u8]>,
        keys_max: usize,
        visit: &mut dyn FnMut(&[u8], i64),
    ) -> Option<Bytes> {
        let now = Revision::end_of(self.current);
        self.index.walk(&KeyRange::all(), after, now, keys_max, &mut |key, version| {
            if version.lease != 0 {
                visit(key, version.lease);
            }
            true
        })
    }

    pub fn index(&self) -> &Index {
        &self.index
    }

    /// Returns the stored bytes of the row at `revision` if the recent window has it.
    pub(crate) fn recent(&self, revision: Revision) -> Option<&Bytes> {
        self.window.get(revision)
    }

    /// Returns the main revision up to which the state store has every row.
    pub(crate) fn window_floor(&self) -> i64 {
        self.window.floor()
    }
}

/// Compaction.
impl KeySpace {
    /// Schedules a compaction. Older revisions are unreadable at once. The index loses their rows later, by
    /// [`KeySpace::compact_step`], after a flush has stored the schedule.
    ///
    /// # Errors
    /// `Compacted` at or below the present compact revision, `FutureRevision` above the current revision.
    pub fn compact(&mut self, revision: i64) -> Result<(), MvccError> {
        if revision <= self.compact_revision() {
            return Err(MvccError::Compacted);
        }
        if revision > self.current {
            return Err(MvccError::FutureRevision);
        }
        self.compaction.schedule(revision);
        Ok(())
    }

    /// Returns whether [`KeySpace::compact_step`] has something to do.
    pub fn compaction_runnable(&self, oldest_pin: Option<i64>) -> bool {
        self.compaction.is_runnable(oldest_pin)
    }

    /// Removes compacted rows from the index: examines at most `steps_max` keys, and removes at most as many
    /// rows. Does nothing while a read has a pin below the compaction. Returns the compaction if this step
    /// was its last in the index.
    pub fn compact_step(&mut self, steps_max: usize, oldest_pin: Option<i64>) -> Option<i64> {
        self.compaction.step(&mut self.index, steps_max, oldest_pin)
    }

    /// Returns whether the last compaction has yet to remove rows from the index, which lowers [`Sizes::in_use_bytes`].
    pub(crate) fn is_compacting_index(&self) -> bool {
        self.compaction.has_index_work()
    }

    /// Returns whether the last compaction cannot begin or finish before another flush.
    pub(crate) fn compaction_awaits_flush(&self) -> bool {
        self.compaction.awaits_flush()
    }

    /// Returns whether compacted rows wait for a flush that deletes them.
    pub(crate) fn has_deletions(&self) -> bool {
        self.compaction.has_deletions()
    }

    /// Returns whether the state store should learn something about compactions, even without new rows: rows
    /// to delete, or that a compaction is finished.
    pub fn wants_flush(&self) -> bool {
        self.compaction.wants_flush()
    }
}

/// Flushes and eviction.
impl KeySpace {
    /// Returns the bytes of rows that no flush has taken yet.
    pub fn unflushed_bytes(&self) -> u64 {
        self.window.untaken_bytes()
    }

    /// Returns the limit for the deletions of the next flush, so that they end with the row that reaches `bytes_max`.
    pub(crate) fn deletions_within(&self, rows_max: usize, bytes_max: u64) -> usize {
        self.compaction.deletions_within(rows_max, bytes_max)
    }

    /// Takes the contents of the next flush: all rows that no flush has taken, and at most `deletions_max`
    /// deletions.
    pub fn take_unflushed(&mut self, deletions_max: usize) -> Unflushed {
        let mut unflushed = Unflushed::default();
        while self.take_some(usize::MAX, deletions_max, &mut unflushed) {}
        unflushed
    }

    /// Takes at most `rows_max` rows or deletions of the next flush, and returns whether there are more. The
    /// caller applies nothing between these calls.
    pub(super) fn take_some(
        &mut self,
        rows_max: usize,
        deletions_max: usize,
        unflushed: &mut Unflushed,
    ) -> bool {
        if self.window.take(rows_max, &mut unflushed.rows) {
            return true;
        }
        let wanted = deletions_max - unflushed.deletions.len();
        let taken = self.compaction.take_deletions(wanted.min(rows_max), &mut unflushed.deletions);
        taken == rows_max && taken < wanted
    }

    /// Records that the last flush is durable, and that readers of the state store see it up to `revision`.
    /// The window may evict these rows from now on.
    pub fn flushed(&mut self, revision: i64, deleted: &[RowKey]) {
        self.window.flushed(revision);
        self.deleted(deleted.len());
    }

    /// Records that the next `rows` deletions that a flush took are durable.
    pub(super) fn deleted(&mut self, rows: usize) {
        self.compaction.flushed(rows);
    }

    /// Returns whether [`KeySpace::evict`] has something to do.
    pub fn is_evictable(&self) -> bool {
        self.window.is_evictable()
    }

    /// Evicts at most `rows_max` rows from the window. The caller drops them after it released the lock,
    /// because freeing much memory takes long.
    pub fn evict(&mut self, rows_max: usize) -> Evicted {
        self.window.evict(rows_max)
    }
}
