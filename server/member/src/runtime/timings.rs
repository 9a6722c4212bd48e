//! Measures how long the owner thread takes to apply entries and to sync the WAL, and how long compactions take.

use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use super::handle::{ActivityWriter, Appended};
use crate::telemetry::{Gauge, Histogram, IntCounter, Metrics};

/// A sync of the WAL that takes longer gets a warning, as in etcd.
const SLOW_SYNC: Duration = Duration::from_secs(1);
/// The shortest time between two such warnings.
const SLOW_SYNC_WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// All times that the owner thread measures.
pub(super) struct Timings {
    pub(super) apply: ApplyTimes,
    pub(super) compaction: CompactionTimes,
    pub(super) activity: ActivityWriter,
    /// The traced entries that the next sync covers.
    pub(super) unsynced: Vec<Appended>,
    /// The traced entries with the end of their sync. Their spans wait until the replies have left.
    pub(super) synced: Vec<(Appended, SystemTime)>,
}

impl Timings {
    pub(super) fn new(metrics: &Metrics, slow_apply: Duration) -> Self {
        Self {
            apply: ApplyTimes::new(metrics, slow_apply),
            compaction: CompactionTimes::new(metrics),
            activity: ActivityWriter::default(),
            unsynced: Vec::new(),
            synced: Vec::new(),
        }
    }
}

/// Measures the turns of the owner thread that apply entries. Logs turns that take longer than
/// `--warning-apply-duration`.
pub(super) struct ApplyTimes {
    slow: Duration,
    seconds: Histogram,
    slow_count: IntCounter,
}

impl ApplyTimes {
    pub(super) fn new(metrics: &Metrics, slow: Duration) -> Self {
        let apply = &metrics.apply;
        Self { slow, seconds: apply.seconds.clone(), slow_count: apply.slow.clone() }
    }

    /// Counts a turn that took `took` and applied entries up to `applied_index`.
    pub(super) fn observe(&self, applied_index: u64, took: Duration) {
        self.seconds.observe(took.as_secs_f64());
        if took > self.slow {
            self.slow_count.inc();
            tracing::warn!(applied_index, ?took, expected = ?self.slow, "apply request took too long");
        }
    }
}

/// Warns of slow syncs of the WAL. Without that warning, the logs would show only slow requests, and not their cause.
#[derive(Default)]
pub(super) struct SlowSyncs {
    warned_at: Option<Instant>,
    /// The slow syncs since the last warning.
    unreported: u64,
}

impl SlowSyncs {
    pub(super) fn observe(&mut self, took: Duration, wal_dir: &Path) {
        if took > SLOW_SYNC
            && let Some(slow_syncs) = self.count(Instant::now())
        {
            tracing::warn!(
                wal_dir = %wal_dir.display(),
                ?took,
                expected = ?SLOW_SYNC,
                slow_syncs,
                "a sync of the WAL was slow; its disk is overloaded or failing"
            );
        }
    }

    /// Counts a slow sync. If a warning is due, returns the number of syncs that it stands for.
    fn count(&mut self, now: Instant) -> Option<u64> {
        self.unreported += 1;
        if self.warned_at.is_some_and(|warned_at| now - warned_at < SLOW_SYNC_WARNING_INTERVAL) {
            return None;
        }
        self.warned_at = Some(now);
        Some(std::mem::take(&mut self.unreported))
    }
}

/// Measures compactions, from the committed entry until the last deletion is durable.
pub(super) struct CompactionTimes {
    began: Option<Instant>,
    total_ms: Histogram,
    last: Gauge,
}

impl CompactionTimes {
    pub(super) fn new(metrics: &Metrics) -> Self {
        let compaction = &metrics.compaction;
        Self { began: None, total_ms: compaction.total_ms.clone(), last: compaction.last.clone() }
    }

    /// Takes the revisions of the last scheduled and of the last finished compaction.
    pub(super) fn observe(&mut self, scheduled: i64, finished: i64) {
        if scheduled > finished {
            self.began.get_or_insert_with(Instant::now);
        } else if let Some(began) = self.began.take() {
            let took = began.elapsed();
            tracing::info!(revision = finished, ?took, "finished scheduled compaction");
            self.total_ms.observe(took.as_secs_f64() * 1000.0);
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            self.last.set(now.as_secs_f64());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_turns_are_counted() {
        let metrics = Metrics::new(&[], false);
        let times = ApplyTimes::new(&metrics, Duration::from_millis(100));
        times.observe(1, Duration::from_millis(100));
        assert_eq!(metrics.apply.slow.get(), 0);
        times.observe(2, Duration::from_millis(101));
        assert_eq!((metrics.apply.slow.get(), metrics.apply.seconds.get_sample_count()), (1, 2));
    }

    #[test]
    fn one_warning_stands_for_the_slow_syncs_of_ten_seconds() {
        let start = Instant::now();
        let mut syncs = SlowSyncs::default();
        let counts = [0, 2, 9, 10, 12, 60].map(|s| syncs.count(start + Duration::from_secs(s)));
        assert_eq!(counts, [Some(1), None, None, Some(3), None, Some(2)]);
    }

    #[test]
    fn overlapping_compactions_count_once() {
        let metrics = Metrics::new(&[], false);
        let mut times = CompactionTimes::new(&metrics);
        let count = || metrics.compaction.total_ms.get_sample_count();
        times.observe(-1, -1);
        times.observe(5, -1);
        times.observe(9, 5);
        assert_eq!((count(), metrics.compaction.last.get()), (0, 0.0));
        times.observe(9, 9);
        times.observe(9, 9);
        assert_eq!(count(), 1);
        assert!(metrics.compaction.last.get() > 0.0);
    }
}
