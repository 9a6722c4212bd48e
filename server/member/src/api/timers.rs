//! Histograms of request durations: `etcd_server_request_duration_seconds` and
//! `etcd_server_range_duration_seconds`.

use std::time::{Duration, Instant};

use super::request::Command;
use crate::telemetry::{Histogram, HistogramVec, Metrics};

/// Two histograms of durations, for successful and for failed requests.
pub(super) struct Timer {
    succeeded: Histogram,
    failed: Histogram,
}

impl Timer {
    /// Selects the histograms whose labels are `labels`, followed by the success.
    fn new(seconds: &HistogramVec, labels: &[&str]) -> Self {
        let with = |success| seconds.with_label_values(&[labels, &[success]].concat());
        Self { succeeded: with("true"), failed: with("false") }
    }

    pub(super) fn observe(&self, started: Instant, succeeded: bool) {
        self.observe_time(started.elapsed(), succeeded);
    }

    pub(super) fn observe_time(&self, time: Duration, succeeded: bool) {
        let histogram = if succeeded { &self.succeeded } else { &self.failed };
        histogram.observe(time.as_secs_f64());
    }
}

/// One timer for each kind of request.
///
/// As in etcd, an applied proposal succeeded, even if its result is a refusal. Requests that are refused before
/// they are proposed are not timed.
pub(super) struct Timers {
    /// Ranges and read-only transactions, including the wait until they are linearizable.
    pub(super) range: Timer,
    pub(super) read_only_txn: Timer,
    /// Ranges without that wait.
    pub(super) range_alone: Timer,
    put: Timer,
    delete_range: Timer,
    txn: Timer,
    compaction: Timer,
    lease_grant: Timer,
    lease_revoke: Timer,
    alarm: Timer,
    auth: Timer,
}

impl Timers {
    pub(super) fn new(metrics: &Metrics) -> Self {
        let timer = |kind| Timer::new(&metrics.requests.request_seconds, &[kind]);
        Self {
            range: timer("Range"),
            read_only_txn: timer("ReadonlyTxn"),
            range_alone: Timer::new(&metrics.requests.range_seconds, &[]),
            put: timer("Put"),
            delete_range: timer("DeleteRange"),
            txn: timer("Txn"),
            compaction: timer("Compaction"),
            lease_grant: timer("LeaseGrant"),
            lease_revoke: timer("LeaseRevoke"),
            alarm: timer("Alarm"),
            auth: timer("Auth"),
        }
    }

    pub(super) fn of(&self, command: &Command) -> &Timer {
        match command {
            Command::Put(_) => &self.put,
            Command::DeleteRange(_) => &self.delete_range,
            Command::Txn(_) => &self.txn,
            Command::Compaction(_) => &self.compaction,
            Command::LeaseGrant(_) => &self.lease_grant,
            Command::LeaseRevoke(_) => &self.lease_revoke,
            Command::Alarm(_) => &self.alarm,
            Command::Auth(_) => &self.auth,
        }
    }
}
