//! The figures of a fault, their targets, and their rows in the report.
//!
//! Many counts are 0 for both programs, so the rows have absolute figures instead of ratios.

use std::collections::BTreeMap;
use std::fmt::{self, Display, Formatter};
use std::ops::Range;
use std::time::{Duration, Instant};

use serde::Serialize;

use super::Fault;
use super::writes::Write;
use crate::statistics::Spread;

/// The time that a member gets to notice a cut.
const DETECTION: Duration = Duration::from_secs(3);
/// The timeout of the API server's health check.
const SLOW: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum Figure {
    Requests,
    Failed,
    /// Leaves out the requests that were in flight when the fault began.
    FailedNew,
    FailedLate,
    /// Includes slow requests that failed.
    Slow,
    LongestWait,
}

/// The highest medians that meet *must* and *goal*.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Targets {
    pub must: f64,
    pub goal: f64,
}

impl Figure {
    /// Returns the figures that the report shows for a fault.
    fn of(fault: Fault) -> &'static [Figure] {
        use Figure::{Failed, FailedLate, FailedNew, LongestWait, Requests, Slow};
        match fault {
            Fault::Restarts => &[Requests, Failed],
            Fault::KilledLeader => &[Failed, FailedNew, LongestWait],
            Fault::CutFollower | Fault::CutLeader | Fault::FrozenFollower => {
                &[Requests, Failed, FailedLate, Slow]
            }
        }
    }

    fn targets(self, fault: Fault) -> Option<Targets> {
        use Fault::{CutFollower, CutLeader, KilledLeader, Restarts};
        match (fault, self) {
            (Restarts, Figure::Failed)
            | (KilledLeader, Figure::FailedNew)
            | (CutFollower | CutLeader, Figure::FailedLate) => {
                Some(Targets { must: 0.0, goal: 0.0 })
            }
            (KilledLeader, Figure::LongestWait) => Some(Targets { must: 0.4, goal: 0.1 }),
            (CutFollower | CutLeader, Figure::Slow) => Some(Targets { must: 60.0, goal: 30.0 }),
            _ => None,
        }
    }

    fn text(self) -> &'static str {
        match self {
            Figure::Requests => "requests",
            Figure::Failed => "failed",
            Figure::FailedNew => "failed, of those sent afterwards",
            Figure::FailedLate => "failed, of those sent after the first 3 s",
            Figure::Slow => "slower than 2 s",
            Figure::LongestWait => "longest wait [s]",
        }
    }
}

/// The writes that overlap with one repetition of a fault.
#[derive(Debug)]
pub struct Impact {
    fault: Fault,
    began: Instant,
    writes: Vec<Write>,
}

impl Impact {
    pub(super) fn new(fault: Fault, time: Range<Instant>, mut writes: Vec<Write>) -> Impact {
        writes.retain(|write| write.due < time.end && write.due + write.latency >= time.start);
        Impact { fault, began: time.start, writes }
    }

    fn figure(&self, figure: Figure) -> f64 {
        let failed = self.writes.iter().filter(|write| write.error.is_some());
        let latencies = self.writes.iter().map(|write| write.latency);
        let count = match figure {
            Figure::Requests => self.writes.len(),
            Figure::Failed => failed.count(),
            Figure::FailedNew => failed.filter(|write| write.due >= self.began).count(),
            Figure::FailedLate => failed.filter(|it| it.due >= self.began + DETECTION).count(),
            Figure::Slow => latencies.filter(|latency| *latency > SLOW).count(),
            Figure::LongestWait => return latencies.max().unwrap_or_default().as_secs_f64(),
        };
        count as f64
    }
}

/// Shows the figures, and then each error with its count.
impl Display for Impact {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let text = |figure: &Figure| format!("{figure:?}={}", rounded(self.figure(*figure)));
        write!(f, "{}", Figure::of(self.fault).iter().map(text).collect::<Vec<_>>().join(" "))?;
        let mut errors = BTreeMap::<&str, usize>::new();
        for error in self.writes.iter().filter_map(|write| write.error.as_deref()) {
            *errors.entry(error.trim_end()).or_default() += 1;
        }
        errors.iter().try_for_each(|(error, count)| write!(f, "\n    {count} x {error}"))
    }
}

/// One figure of one fault, over all repetitions.
#[derive(Debug, Serialize)]
pub struct FaultRow {
    pub fault: Fault,
    pub figure: Figure,
    pub etcd: Spread,
    pub ours: Spread,
    pub targets: Option<Targets>,
}

impl FaultRow {
    /// Returns the rows of all faults that both programs took.
    pub fn all(ours: &[Impact], etcd: &[Impact]) -> Vec<FaultRow> {
        let row = |fault: Fault, figure: Figure| {
            let spread = |impacts: &[Impact]| {
                let repetitions = impacts.iter().filter(|impact| impact.fault == fault);
                Spread::of(&repetitions.map(|impact| impact.figure(figure)).collect::<Vec<_>>())
            };
            let targets = figure.targets(fault);
            Some(FaultRow { fault, figure, etcd: spread(etcd)?, ours: spread(ours)?, targets })
        };
        let rows = |fault| Figure::of(fault).iter().filter_map(move |figure| row(fault, *figure));
        Fault::ALL.into_iter().flat_map(rows).collect()
    }
}

impl Display for FaultRow {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let text = |it: Spread| format!("{} [worst {}]", rounded(it.median), rounded(it.high));
        writeln!(f, "Faults: {}: {}", self.fault.text(), self.figure.text())?;
        let count = self.ours.count;
        write!(
            f,
            "    median of {count} | etcd {} | quorate {}",
            text(self.etcd),
            text(self.ours)
        )?;
        let Some(Targets { must, goal }) = self.targets else { return Ok(()) };
        let verdict = match self.ours.median {
            median if median <= goal => "meets goal",
            median if median <= must => "meets must",
            _ => "no target is met",
        };
        write!(f, "\n    must {must}, goal {goal}: {verdict}")
    }
}

/// Rounds to milliseconds. A count then prints without decimals.
fn rounded(figure: f64) -> f64 {
    (figure * 1000.0).round() / 1000.0
}

#[cfg(test)]
mod tests {
    use super::*;

    const ACKNOWLEDGED: Option<&str> = None;
    const FAILED: Option<&str> = Some("timed out");

    /// Returns the impact of a fault from 10 s to 30 s. Each write has its due time and latency in ms, and its error.
    fn impact(fault: Fault, writes: &[(u64, u64, Option<&str>)]) -> Impact {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let write = |&(due_ms, latency_ms, error): &(u64, u64, Option<&str>)| Write {
            name: String::new(),
            due: at(due_ms),
            latency: Duration::from_millis(latency_ms),
            error: error.map(str::to_owned),
        };
        Impact::new(fault, at(10_000)..at(30_000), writes.iter().map(write).collect())
    }

    #[test]
    fn only_writes_that_overlap_the_fault_count() {
        let writes = [
            (1_000, 8_000, FAILED),
            (9_990, 7_000, FAILED),
            (12_990, 7_000, FAILED),
            (13_000, 5, FAILED),
            (20_000, 2_000, ACKNOWLEDGED),
            (29_990, 7_500, ACKNOWLEDGED),
            (30_000, 9_000, FAILED),
        ];
        let impact = impact(Fault::CutFollower, &writes);
        assert_eq!(
            impact.to_string(),
            "Requests=5 Failed=3 FailedLate=1 Slow=3\n    3 x timed out"
        );
        assert_eq!(impact.figure(Figure::FailedNew), 2.0);
        assert_eq!(impact.figure(Figure::LongestWait), 7.5);
    }

    #[test]
    fn median_decides_and_the_worst_is_shown() {
        let kills = |waits_ms: [u64; 3]| {
            waits_ms.map(|wait_ms| impact(Fault::KilledLeader, &[(10_000, wait_ms, ACKNOWLEDGED)]))
        };
        let longest_wait = |ours| FaultRow::all(&kills(ours), &kills([7_000; 3]))[2].to_string();
        assert_eq!(
            longest_wait([1_500, 50, 400]),
            "Faults: kill -9 of the leader: longest wait [s]\n    \
             median of 3 | etcd 7 [worst 7] | quorate 0.4 [worst 1.5]\n    \
             must 0.4, goal 0.1: meets must"
        );
        assert!(longest_wait([50, 100, 900]).ends_with("meets goal"));
        assert!(longest_wait([50, 401, 900]).ends_with("no target is met"));
    }
}
