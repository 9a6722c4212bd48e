//! The settings of a simulated member: all sizes are small, so that few requests reach every mechanism.

use quorate_logic::replica::{
    AutoCompaction, CompactWhenFull, DivergenceCheck, FlushGrowth, FlushLimits, LogLimits,
    SpaceLimits,
};

use quorate_seeds::Rng;

/// The simulated counterparts of the 4 KiB up to which a write is small, and of the 32 MiB for the writes in flight.
const SMALL_WRITE_BYTES: u64 = 700;
pub(crate) const EXCESS_BYTES: u64 = 30_000;

/// With this growth, stores of a few kilobytes get the larger flushes of stores of many gigabytes.
const FLUSH_GROWTH: FlushGrowth = FlushGrowth { store_bytes_per_batch_byte: 4, scale_max: 4 };

#[derive(Clone, Debug)]
pub(crate) struct MemberPlan {
    pub(crate) seed: u64,
    /// The most keys, rows, leases or watchers that the member handles in one step.
    pub(crate) step: usize,
    pub(crate) store: StorePlan,
    pub(crate) window_bytes: u64,
    pub(crate) flush: FlushLimits,
    pub(crate) log: LogLimits,
    pub(crate) fragment_bytes: usize,
    pub(crate) watch_log_bytes: usize,
    pub(crate) quota_bytes: Option<u64>,
    /// Set in a cluster of which any member may have `--quorate-compact-when-full`.
    pub(crate) when_full: Option<WhenFull>,
    pub(crate) auto_compaction: AutoCompaction,
    /// The interval of lease checkpoints.
    pub(crate) lease_checkpoint_ms: Option<u64>,
    pub(crate) compares_disks: bool,
    pub(crate) divergence_check: DivergenceCheck,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WhenFull {
    Compacts,
    /// The default without a retention.
    CompactsAfterClient,
    Refuses,
}

#[derive(Clone, Debug)]
pub(crate) struct StorePlan {
    pub(crate) segment_bytes: u64,
    pub(crate) segments_max: usize,
    pub(crate) cache_bytes: usize,
    /// The log bytes after which the member writes the next index file.
    pub(crate) index_file_interval_bytes: u64,
    /// Whether most starts have `--quorate-compress`.
    pub(crate) compresses: bool,
}

impl MemberPlan {
    pub(crate) fn draw(rng: &mut Rng) -> Self {
        let batch_bytes = *rng.pick(&[500, 2000, 8000]);
        Self {
            seed: rng.next_u64(),
            step: *rng.pick(&[2, 5, 20]),
            store: StorePlan::draw(rng),
            window_bytes: *rng.pick(&[0, 2000, 20_000]),
            flush: FlushLimits {
                batch_bytes,
                log_bytes: *rng.pick(&[4000, 64 << 20]),
                interval_ticks: *rng.pick(&[2, 10, 40]),
                unflushed_bytes_max: batch_bytes * 2,
                growth: FlushGrowth::NONE,
            },
            log: log_limits(*rng.pick(&[0, 2000, 64 << 20])),
            fragment_bytes: *rng.pick(&[100, 600, 1 << 20]),
            watch_log_bytes: *rng.pick(&[400, 3000, 1 << 20]),
            quota_bytes: rng.one_in(4).then_some(30_000),
            when_full: None,
            auto_compaction: match rng.below(6) {
                0 => AutoCompaction::Revision { retention: 15, interval_ticks: 8 },
                1 => AutoCompaction::Periodic { retention_ticks: 20, hour_ticks: 1000 },
                _ => AutoCompaction::Off,
            },
            lease_checkpoint_ms: *rng.pick(&[None, Some(2000), Some(5000)]),
            compares_disks: false,
            divergence_check: DivergenceCheck::EntriesAndCompactions,
        }
    }

    /// Lets the flushes grow with the store in about a quarter of the seeds.
    ///
    /// A seed with larger flushes plays another run than without them. So this draws no random number, and spares the
    /// seeds that find the mutants or are listed in `found-seeds.txt`. The modulus is a prime, so that the choice is
    /// independent of the cluster's size and of the situation, which also follow from the seed.
    pub(crate) fn grow_flushes_in_some_seeds(&mut self, seed: u64) {
        if seed > 15 && matches!(seed % 13, 5 | 10 | 12) {
            // Larger batches would seldom fill before the next flush is due.
            self.flush.batch_bytes = 500;
            self.flush.unflushed_bytes_max = 1000;
            self.flush.log_bytes = 64 << 20;
            self.flush.growth = FLUSH_GROWTH;
        }
    }

    pub(crate) fn compact_when_full(&self) -> CompactWhenFull {
        match self.when_full {
            Some(WhenFull::Compacts) => CompactWhenFull::Always,
            Some(WhenFull::CompactsAfterClient) => CompactWhenFull::IfHistoryMayGo,
            Some(WhenFull::Refuses) | None => CompactWhenFull::Never,
        }
    }

    /// Returns the limits of early compaction, unless the member's settings forbid it.
    pub(crate) fn space_limits(&self, request_bytes_max: usize) -> Option<SpaceLimits> {
        let quota_bytes =
            self.quota_bytes.filter(|_| self.compact_when_full() != CompactWhenFull::Never)?;
        let mut limits = SpaceLimits::new(quota_bytes, request_bytes_max as u64);
        limits.small_write_bytes = SMALL_WRITE_BYTES;
        limits.excess_bytes = EXCESS_BYTES;
        Some(limits)
    }

    /// Returns whether the cluster may compact without a client's request.
    pub(crate) fn compacts_unasked(&self) -> bool {
        self.auto_compaction != AutoCompaction::Off || self.when_full.is_some()
    }

    /// Returns the same small settings for every seed of `crashpoints`.
    pub(crate) fn for_cuts(rng: &mut Rng) -> Self {
        Self {
            store: StorePlan {
                segment_bytes: 4 << 10,
                segments_max: 2,
                index_file_interval_bytes: 3000,
                ..StorePlan::draw(rng)
            },
            step: 5,
            window_bytes: 1000,
            flush: FlushLimits {
                batch_bytes: 1500,
                log_bytes: 64 << 20,
                interval_ticks: 10,
                unflushed_bytes_max: 3000,
                growth: FlushGrowth::NONE,
            },
            log: log_limits(1000),
            quota_bytes: None,
            auto_compaction: AutoCompaction::Off,
            lease_checkpoint_ms: Some(2000),
            ..Self::draw(rng)
        }
    }
}

pub(crate) fn log_limits(bytes: usize) -> LogLimits {
    LogLimits { lone_bytes: bytes / 4, cluster_bytes: bytes, sending_bytes: 4 * bytes }
}

impl StorePlan {
    fn draw(rng: &mut Rng) -> Self {
        Self {
            segment_bytes: *rng.pick(&[4 << 10, 8 << 10, 64 << 10]),
            segments_max: *rng.pick(&[1, 2, 5]),
            cache_bytes: *rng.pick(&[4 << 10, 1 << 20]),
            index_file_interval_bytes: *rng.pick(&[2000, 10_000, 1 << 20]),
            compresses: false,
        }
    }
}
