//! Decides when applied changes go to the state store, and what a flush contains.
//!
//! At most one batch is on its way to the flusher. The next one follows when enough bytes wait, when enough
//! time has passed, or when it was requested. Until a batch is durable, the log holds everything in it.

use super::Replica;
use super::apply::Progress;
use super::event::Effect;
use crate::mvcc::read::View;
use crate::mvcc::{KeySpace, RowKey};
use crate::state_machine::{AlarmKind, FlushBatch, MetaRecords, StateMachine};

/// The most deletions in one batch, which keeps the transaction short.
const DELETIONS_MAX: usize = 100_000;

/// The state store reads each row that it deletes, and new rows wait meanwhile. A batch that deleted gigabytes would stop
/// all writes for many seconds. So a batch deletes about this many times the bytes of its new rows, with which a
/// compaction outruns any flood.
const DELETED_BYTES_PER_NEW_BYTE: u64 = 4;
/// A batch may delete this many bytes even without new rows, because each transaction has a fixed cost.
const DELETED_BYTES_MIN: u64 = 16 << 20;

/// That fixed cost grows with the store: each flush rewrites redb's allocator state, which has 0.13 MB for each GB of the
/// file. So a batch grows to the logical size of the store divided by this, and the allocator stays below a fifth of it.
const STORE_BYTES_PER_BATCH_BYTE: u64 = 1024;
/// A batch grows to at most this many times its configured size, which is 16 MiB by default.
const SCALE_MAX: u64 = 4;

/// Changed lease records that are flushed at once, which keeps the transaction short.
const DIRTY_LEASES_MAX: usize = 50_000;

/// The amounts and times after which a batch is flushed.
#[derive(Clone, Copy, Debug)]
pub struct FlushLimits {
    /// Flush when this many bytes of rows wait.
    pub batch_bytes: u64,
    /// Flush when this many bytes of entries were applied. Refused commands add no rows, but the log has to
    /// keep their entries until the next flush.
    pub log_bytes: usize,
    /// Flush after this many ticks, if anything waits.
    pub interval_ticks: u64,
    /// Pause applying while this many bytes of rows wait.
    pub unflushed_bytes_max: u64,
    /// How `batch_bytes` and `unflushed_bytes_max` grow with the store.
    pub growth: FlushGrowth,
}

/// How the batches of a large store exceed their configured size.
#[derive(Clone, Copy, Debug)]
pub struct FlushGrowth {
    /// A batch grows to the logical size of the store divided by this.
    pub store_bytes_per_batch_byte: u64,
    /// A batch grows to at most this many times its configured size. At least 1.
    pub scale_max: u64,
}

impl FlushGrowth {
    /// Batches keep their configured size.
    pub const NONE: Self =
        Self { store_bytes_per_batch_byte: STORE_BYTES_PER_BATCH_BYTE, scale_max: 1 };

    /// Returns the growth for a member whose memory allows batches of `scale_max` times their configured size.
    pub fn up_to(scale_max: u64) -> Self {
        Self { scale_max: scale_max.clamp(1, SCALE_MAX), ..Self::NONE }
    }
}

pub(super) struct Flushing {
    /// The limits of a small store.
    configured: FlushLimits,
    /// The limits for the size that the store had at the last flush.
    limits: FlushLimits,
    /// The generation of the state store. Completions of an earlier one are ignored.
    generation: u64,
    under_way: Option<UnderWay>,
    last_tick: u64,
    flushed_index: u64,
    /// The next batch follows as soon as the current one is durable.
    is_requested: bool,
}

/// The batch that is on its way to the flusher.
struct UnderWay {
    applied_index: u64,
    revision: i64,
    deletions: Vec<RowKey>,
    /// The batch has all the deletions that it may have, so more of them may wait.
    is_full: bool,
}

impl Flushing {
    pub(super) fn new(limits: FlushLimits, generation: u64, flushed_index: u64) -> Self {
        Self {
            configured: limits,
            limits,
            generation,
            under_way: None,
            last_tick: 0,
            flushed_index,
            is_requested: false,
        }
    }

    /// Adapts the limits to the logical size of the store.
    fn scale_to(&mut self, store_bytes: u64) {
        let FlushLimits { batch_bytes: small_bytes, unflushed_bytes_max, growth, .. } =
            self.configured;
        let batch_bytes = (store_bytes / growth.store_bytes_per_batch_byte)
            .clamp(small_bytes, small_bytes.saturating_mul(growth.scale_max));
        // A larger batch takes longer, so more rows may arrive meanwhile.
        let batches_max = unflushed_bytes_max / small_bytes.max(1);
        self.limits = FlushLimits {
            batch_bytes,
            unflushed_bytes_max: unflushed_bytes_max + (batch_bytes - small_bytes) * batches_max,
            ..self.configured
        };
    }

    /// Requests a flush as soon as the current one is durable.
    pub(super) fn request(&mut self) {
        self.is_requested = true;
    }

    /// Returns the last entry whose effects are durable in the state store.
    pub(super) fn flushed_index(&self) -> u64 {
        self.flushed_index
    }

    /// Returns the last entry whose effects are durable or in the current batch.
    pub(super) fn batched_index(&self) -> u64 {
        self.under_way.as_ref().map_or(self.flushed_index, |batch| batch.applied_index)
    }

    pub(super) fn unflushed_bytes_max(&self) -> u64 {
        self.limits.unflushed_bytes_max
    }

    pub(super) fn is_under_way(&self) -> bool {
        self.under_way.is_some()
    }

    fn is_due(&self, now_tick: u64, progress: &Progress, keys: &KeySpace) -> bool {
        let is_full = keys.unflushed_bytes() >= self.limits.batch_bytes
            || progress.unflushed_bytes() >= self.limits.log_bytes;
        let is_late = now_tick.saturating_sub(self.last_tick) >= self.limits.interval_ticks;
        // A compaction goes on after its entry was applied, so deletions may wait without a new entry.
        let has_changes = progress.applied_index > self.flushed_index || keys.wants_flush();
        self.under_way.is_none() && (self.is_requested || has_changes && (is_full || is_late))
    }

    /// Collects everything that changed since the last batch.
    fn begin(
        &mut self,
        now_tick: u64,
        progress: &mut Progress,
        machine: &mut StateMachine,
        view: &View,
    ) -> FlushBatch {
        progress.flush_began();
        self.scale_to(view.sizes().total_bytes);
        let bytes_max = DELETED_BYTES_MIN.max(DELETED_BYTES_PER_NEW_BYTE * view.unflushed_bytes());
        let rows_max = view.bounds().step(DELETIONS_MAX);
        let deletions_max = view.read().deletions_within(rows_max, bytes_max);
        let unflushed = view.take_unflushed(deletions_max);
        let keys = view.read();
        let mut tables = machine.take_dirty();
        tables.extend(meta_records(progress, &keys).to_rows());
        let (applied_index, revision) = (progress.applied_index, keys.current_revision());
        let deletions = unflushed.deletions.clone();
        self.is_requested = false;
        self.last_tick = now_tick;
        let is_full = deletions.len() == deletions_max;
        self.under_way = Some(UnderWay { applied_index, revision, deletions, is_full });
        FlushBatch {
            generation: self.generation,
            rows: unflushed.rows,
            deletions: unflushed.deletions,
            tables,
            applied_index,
            revision,
        }
    }

    /// Notes that a batch is durable, so that the window may evict its rows. Returns `false` if the report is
    /// not about the current batch.
    fn finish(&mut self, generation: u64, applied_index: u64, view: &View) -> bool {
        if generation != self.generation {
            return false;
        }
        let is_current = |batch: &mut UnderWay| batch.applied_index == applied_index;
        let Some(batch) = self.under_way.take_if(is_current) else { return false };
        self.flushed_index = applied_index;
        view.flushed(batch.revision, &batch.deletions);
        self.is_requested |= batch.is_full;
        true
    }
}

fn meta_records(progress: &Progress, keys: &KeySpace) -> MetaRecords {
    MetaRecords {
        applied_term: progress.applied_term,
        conf_state: progress.conf_state.clone(),
        compact_scheduled: keys.compact_revision(),
        compact_begun: keys.begun_compaction(),
        compact_finished: keys.finished_compaction(),
    }
}

impl Replica {
    /// Returns the bytes of waiting rows at which a flush begins, if that limit has grown with the store.
    #[cfg(feature = "simulation")]
    pub fn grown_batch_bytes(&self) -> Option<u64> {
        let Flushing { limits, configured, .. } = &self.flushing;
        (limits.batch_bytes > configured.batch_bytes).then_some(limits.batch_bytes)
    }

    /// Begins a flush of everything applied, unless one is under way. Used for an orderly stop.
    ///
    /// Returns `true` once everything applied is durable in the state store.
    pub fn flush_all(&mut self, effects: &mut Vec<Effect>) -> bool {
        if self.flushing.batched_index() < self.applied_index() {
            self.flushing.request();
            self.flush_if_due(effects);
        }
        !self.is_flushing() && self.flushing.flushed_index() >= self.applied_index()
    }

    pub(crate) fn is_flushing(&self) -> bool {
        self.flushing.is_under_way()
    }

    /// Returns whether floods should wait for the current flush, so that applying need not pause.
    pub fn is_flusher_lagging(&self) -> bool {
        let lag_bytes = self.flushing.unflushed_bytes_max() / 2;
        self.is_flushing() && self.view.unflushed_bytes() >= lag_bytes
    }

    /// Returns whether the store or the disk is full, so that writes may be refused until a compaction or a rewrite ends.
    pub fn lacks_space(&self) -> bool {
        self.machine.is_raised(AlarmKind::NoSpace) || self.space.alarm.disk_is_low
    }

    pub(super) fn flush_if_due(&mut self, effects: &mut Vec<Effect>) {
        if self.machine.lessor().dirty_count() >= DIRTY_LEASES_MAX {
            self.flushing.request();
        }
        if !self.flushing.is_due(self.now_tick, &self.progress, &self.view.read()) {
            return;
        }
        // Evict everything that the last flush made evictable. Otherwise the window could grow, since a flush
        // may add rows faster than the steps evict them.
        while self.view.is_evictable() {
            self.view.evict();
        }
        let (now_tick, progress) = (self.now_tick, &mut self.progress);
        let mut batch = self.flushing.begin(now_tick, progress, &mut self.machine, &self.view);
        batch.tables.push(self.origin_of_own_state());
        effects.push(Effect::Flush(batch));
    }

    /// Takes the report that a batch is durable.
    pub(super) fn flushed(
        &mut self,
        generation: u64,
        applied_index: u64,
        effects: &mut Vec<Effect>,
    ) {
        if !self.flushing.finish(generation, applied_index, &self.view) {
            return;
        }
        let keys = self.view.read();
        self.pending.compactions.release(keys.finished_compaction(), effects);
        if !self.pending.compactions.is_empty() && keys.has_deletions() {
            self.flushing.request();
        }
        drop(keys);
        self.release_log(effects);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_grow_with_a_large_store_as_far_as_memory_allows() {
        let small = FlushLimits {
            batch_bytes: 4 << 20,
            log_bytes: 64 << 20,
            interval_ticks: 50,
            unflushed_bytes_max: 32 << 20,
            growth: FlushGrowth::NONE,
        };
        for (store_gib, scale_max, expected_mib) in [
            (0, 4, (4, 32)),
            (4, 4, (4, 32)),
            (10, 4, (10, 80)),
            (30, 4, (16, 128)),
            (30, 9, (16, 128)),
            (30, 1, (4, 32)),
            (30, 0, (4, 32)),
        ] {
            let growth = FlushGrowth::up_to(scale_max);
            let mut flushing = Flushing::new(FlushLimits { growth, ..small }, 1, 0);
            flushing.scale_to(100 << 30);
            flushing.scale_to(store_gib << 30);
            let FlushLimits { batch_bytes, unflushed_bytes_max, .. } = flushing.limits;
            assert_eq!(
                (batch_bytes >> 20, unflushed_bytes_max >> 20),
                expected_mib,
                "{store_gib} GiB"
            );
        }
    }
}
