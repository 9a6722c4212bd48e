//! Measures how long the owner thread takes to apply entries, and how long compactions take.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use super::traced::TracedProposals;
use crate::telemetry::{Gauge, Histogram, IntCounter, Metrics};

/// All times that the owner thread measures.
pub(super) struct Timings {
    pub(super) apply: ApplyTimes,
    pub(super) compaction: CompactionTimes,
    pub(super) traced: TracedProposals,
}

impl Timings {
    pub(super) fn new(metrics: &Metrics, slow_apply: Duration) -> Self {
        Self {
            apply: ApplyTimes::new(metrics, slow_apply),
            compaction: CompactionTimes::new(metrics),
            traced: TracedProposals::default(),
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
