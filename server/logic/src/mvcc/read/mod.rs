//! Reads: any thread reads the key space at a fixed revision, in short steps, past the owner thread.
//!
//! The owner and all readers share a [`View`]: the key space behind a lock. Only the owner changes keys. A read
//! pins its revision, so that compaction leaves the rows that it needs. Then it repeats one step:
//!
//! 1. Take the read lock. Find at most [`STEP_KEYS_MAX`] keys in the index, and their rows in the recent
//!    window.
//! 2. Release the lock. Read the rows that the window lacks from the state store.
//!
//! Writes between two steps do not matter, because a row never changes.
//!
//! ```text
//! reader  pin 7 | lock: keys a..m at 7, window has b, d | unlock | store: a, c, e..m | lock: n.. |
//! owner            put 8             put 9 put 10   compact 9: the index waits for the pin ...
//! ```
//!
//! Lock order: first the key space, then the pins. A reader holds no lock while it reads the state store. The
//! owner reads the state store under its lock only for a compare of values and for `ignore_value`.

mod gaps;
mod hash;
mod history;
mod lock_times;
mod pins;
mod point;
mod range;
mod revision_set;
mod size;
mod sorted;
mod spans;
mod usage;

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, RwLock, RwLockReadGuard};

use crate::mvcc::{Bounds, Counts, KeySpace, MvccError, RowKey, RowsError, Sizes, Unflushed};

pub(crate) use gaps::StoreScan;
pub(super) use hash::HASHES_MAX;
pub use hash::{HashRead, HashResult};
pub use history::{History, HistoryRead, RecentRows, SizesRead};
pub use lock_times::{LockTimes, WriteGuard};
pub use pins::{CompactionWait, PIN_MS_MAX, Pin};
pub use point::LatestRow;
pub use range::{RangeRead, RangeSummary};
pub use size::RowsSize;
pub use usage::UsageRead;

/// The keys or rows that one step examines under the lock.
pub(super) const STEP_KEYS_MAX: usize = 1000;

/// The bytes of rows at which one step ends. One row may be larger.
///
/// The step copies these rows from the state store in one call, on a thread that serves other clients too.
const STEP_BYTES_MAX: usize = 1 << 20;

/// Ranges and compares end their steps earlier, because other clients wait for the end of a step.
pub const CLIENT_STEP_BYTES_MAX: usize = 256 << 10;

/// The key space, shared by the owner thread and all readers.
pub struct View {
    /// For a pin, if the caller has only a reference.
    this: Weak<Self>,
    key_space: RwLock<KeySpace>,
    lock_times: LockTimes,
    pins: pins::Pins,
    hashes: hash::KeptHashes,
    last_spans: hash::KeptSpans,
    flushed_spans: Mutex<hash::FlushedSpans>,
    /// Writes wait for the next compaction, or fail until it has run.
    needs_space: AtomicBool,
    bounds: Bounds,
}

/// The reason why a read ends without a result.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The revision was compacted, or the pin of the read expired.
    #[error("required revision has been compacted")]
    Compacted,
    #[error("required revision is a future revision")]
    FutureRevision,
    /// The state store cannot be read. The caller reports that to the member.
    #[error(transparent)]
    Rows(#[from] RowsError),
}

impl From<MvccError> for ReadError {
    fn from(error: MvccError) -> Self {
        match error {
            MvccError::FutureRevision => Self::FutureRevision,
            _ => Self::Compacted,
        }
    }
}

/// For the owner thread.
impl View {
    pub fn new(key_space: KeySpace) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            this: this.clone(),
            bounds: key_space.bounds(),
            key_space: RwLock::new(key_space),
            lock_times: LockTimes::default(),
            pins: pins::Pins::default(),
            hashes: hash::KeptHashes::default(),
            last_spans: hash::KeptSpans::default(),
            flushed_spans: Mutex::default(),
            needs_space: AtomicBool::new(false),
        })
    }

    /// Locks the key space for the owner. The owner may take only the lock of the pins while it holds this
    /// lock.
    pub fn write(&self) -> WriteGuard<'_> {
        self.lock_times.write(&self.key_space)
    }

    pub fn lock_times(&self) -> &LockTimes {
        &self.lock_times
    }

    /// Takes the contents of the next flush, as [`KeySpace::take_unflushed`]. Releases the lock after each
    /// step.
    pub fn take_unflushed(&self, deletions_max: usize) -> Unflushed {
        let mut unflushed = Unflushed::default();
        while self.write().take_some(self.step_keys(), deletions_max, &mut unflushed) {}
        unflushed
    }

    /// Records a durable flush, as [`KeySpace::flushed`]. Releases the lock after each step.
    pub fn flushed(&self, revision: i64, deleted: &[RowKey]) {
        self.write().flushed(revision, &[]);
        for deletions in deleted.chunks(self.step_keys()) {
            self.write().deleted(deletions.len());
        }
    }

    /// Returns whether [`View::evict`] has something to do.
    pub fn is_evictable(&self) -> bool {
        self.read().is_evictable()
    }

    /// Evicts some rows from the recent window.
    pub fn evict(&self) {
        let evicted = self.write().evict(self.step_keys());
        // The lock is released here. Freeing the rows may take long.
        drop(evicted);
    }

    /// Returns whether a compaction has work left in the index, and no pin holds it back.
    pub fn compaction_runnable(&self) -> bool {
        let key_space = self.read();
        key_space.compaction_runnable(self.pins.oldest())
    }

    /// Returns the oldest pinned revision, for [`KeySpace::compact_step`].
    pub fn oldest_pin(&self) -> Option<i64> {
        self.pins.oldest()
    }

    /// Limits the time for which clients delay the last compaction, because the store is full. `pins` has the limits.
    pub fn make_compaction_urgent(&self) {
        let key_space = self.read();
        if key_space.compact_revision() > key_space.begun_compaction() {
            self.pins.make_urgent(key_space.compact_revision());
        }
    }

    /// Ends the pin of each watcher that has delayed a compaction while puts took most of the free quota.
    pub fn limit_watchers(&self, free_bytes: u64) {
        let key_space = self.read();
        self.pins.limit_watchers(key_space.compact_revision(), free_bytes, key_space.counts().puts);
    }

    /// Shortens the time for which watchers delay an urgent compaction, because a write waits for it.
    pub fn hurry_watchers(&self) {
        self.pins.hurry_watchers();
    }

    /// Does the same as [`View::hurry_watchers`], but ends no watch at once.
    pub(crate) fn shorten_watchers_delay(&self) {
        self.pins.shorten_watchers_delay();
    }

    pub(crate) fn is_compaction_held_by_transfer(&self) -> bool {
        self.pins.has_transfer_below(self.compact_revision())
    }

    /// Ends the state transfers that delay a compaction.
    pub(crate) fn expire_transfers(&self) {
        self.pins.expire_transfers(self.compact_revision());
    }

    /// Tells the flusher whether writes depend on the next compaction.
    pub fn set_needs_space(&self, needs_space: bool) {
        self.needs_space.store(needs_space, Relaxed);
    }

    pub fn needs_space(&self) -> bool {
        self.needs_space.load(Relaxed)
    }

    /// Returns whether clients delay the compaction at `revision`.
    pub fn is_delayed_by_clients(&self, revision: i64) -> bool {
        self.pins.has_client_below(revision)
    }

    /// Ends the reads of clients that delay a compaction, at once.
    pub(crate) fn expire_clients(&self) {
        self.pins.expire_clients(self.compact_revision());
    }

    /// Returns the names of the clients whose reads have expired since the last call, and that delayed a compaction.
    /// It goes on without them.
    pub fn take_stalled_clients(&self) -> Vec<String> {
        let compact_revision = self.compact_revision();
        self.pins.take_stalled(compact_revision)
    }

    /// Advances the clock of the pins. Pins whose time is up expire.
    pub fn advance_clock(&self, elapsed_ms: u64) {
        let key_space = self.read();
        let scheduled = key_space.compact_revision();
        self.pins.advance_clock(elapsed_ms, scheduled, key_space.begun_compaction());
    }

    /// Returns the time on the clock of the pins. Public for the simulator.
    pub fn clock_ms(&self) -> u64 {
        self.pins.now_ms()
    }
}

/// Revisions and sizes. [`KeySpace`] explains each of them.
impl View {
    pub fn current_revision(&self) -> i64 {
        self.read().current_revision()
    }

    /// Returns the current and the compact revision of the same moment.
    pub fn revisions(&self) -> (i64, i64) {
        let key_space = self.read();
        (key_space.current_revision(), key_space.compact_revision())
    }

    pub fn compact_revision(&self) -> i64 {
        self.read().compact_revision()
    }

    pub fn finished_compaction(&self) -> i64 {
        self.read().finished_compaction()
    }

    pub fn begun_compaction(&self) -> i64 {
        self.read().begun_compaction()
    }

    /// Returns whether a read other than a watch, such as a list or a backup, holds the last compaction back.
    pub fn is_compaction_held_by_read(&self) -> bool {
        let key_space = self.read();
        let scheduled = key_space.compact_revision();
        scheduled > key_space.finished_compaction() && self.pins.has_finite_read_below(scheduled)
    }

    pub fn sizes(&self) -> Sizes {
        self.read().sizes()
    }

    pub fn counts(&self) -> Counts {
        self.read().counts()
    }

    pub fn key_count(&self) -> u64 {
        self.read().key_count()
    }

    pub fn unflushed_bytes(&self) -> u64 {
        self.read().unflushed_bytes()
    }

    /// Returns whether the recent window has every row, so that no read needs the state store.
    pub fn holds_all_rows(&self) -> bool {
        self.read().window_floor() <= 1
    }

    pub fn bounds(&self) -> Bounds {
        self.bounds
    }
}

/// For readers.
impl View {
    /// Pins `revision`. 0 or less pins the current revision.
    ///
    /// # Errors
    /// `Compacted` below the compact revision, `FutureRevision` above the current revision.
    pub fn pin(self: &Arc<Self>, revision: i64) -> Result<Pin, ReadError> {
        // The lock keeps a compaction from being scheduled between the check and the pin.
        let key_space = self.read();
        let revision = key_space.check_readable(revision)?;
        Ok(Pin::new(self.clone(), revision))
    }

    /// Pins `revision` as [`View::pin`], for a read that goes as fast as a client receives it. Renewals end
    /// after an hour, and a minute for each GiB of the key space.
    ///
    /// # Errors
    /// As [`View::pin`].
    pub fn pin_for_stream(self: &Arc<Self>, revision: i64) -> Result<Pin, ReadError> {
        let key_space = self.read();
        let revision = key_space.check_readable(revision)?;
        let ms_max = pins::client_read_ms_max(key_space.sizes().total_bytes);
        Ok(Pin::limited(self.clone(), revision, ms_max))
    }

    /// Pins the compact revision until the pin is moved or dropped. No later compaction begins meanwhile.
    pub(crate) fn pin_for_hub(&self) -> Pin {
        let view = self.this.upgrade().expect("every view is in an `Arc`");
        let key_space = self.read();
        Pin::lasting(view, key_space.compact_revision())
    }

    /// Locks the key space for one step of a reader.
    pub fn read(&self) -> RwLockReadGuard<'_, KeySpace> {
        self.key_space.read()
    }

    /// Locks the key space for one step of a read that has `pin`.
    ///
    /// The pin is checked under the lock. If it has expired, a compaction may have changed the index.
    pub(super) fn read_pinned(
        &self,
        pin: &Pin,
    ) -> Result<RwLockReadGuard<'_, KeySpace>, ReadError> {
        let key_space = self.read();
        if pin.is_valid() { Ok(key_space) } else { Err(ReadError::Compacted) }
    }

    /// Returns [`STEP_KEYS_MAX`], unless the bounds lower it.
    pub fn step_keys(&self) -> usize {
        self.bounds.read_keys(STEP_KEYS_MAX)
    }

    /// Returns [`CLIENT_STEP_BYTES_MAX`], unless the bounds lower it.
    pub fn client_step_bytes(&self) -> usize {
        self.bounds.read_bytes(CLIENT_STEP_BYTES_MAX)
    }
}
