//! Runs many seeds on a few threads and adds up their reports.
//!
//! Each seed runs on one thread and shares nothing with others. So the threads change only the order in which
//! seeds finish, never their results.

use std::any::Any;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc;
use std::thread;

use parking_lot::Mutex;
use quorate_storage::state::panics;
use serde::{Deserialize, Serialize};

use super::coverage::{Coverage, Possible};
use super::invariants::Violation;
use super::trace::Trace;

pub(crate) const THREADS: usize = 2;
/// The number of failures after which no further seed starts.
pub const FAILURES_MAX: usize = 3;

#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// The size of the cluster. The scenario of a single member ignores it.
    pub members: u64,
    /// The number of the disk operation in which the power fails. Only the runs of `crashpoints` use it.
    pub cut: Option<u64>,
    /// Decides which unsynced data that power failure loses.
    pub way: u64,
    /// Whether to print the event log.
    pub echo: bool,
    /// Whether members compress their rows. Only the scenarios that damage state stores use it.
    pub compresses: bool,
}

/// How often lagging members were served by other means than the log in memory.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct CatchUps {
    /// Batches of entries that leaders have read from their WAL.
    pub wal_batches: u64,
    /// State snapshots that members have installed.
    pub state_snapshots: u64,
}

/// The fate of damaged pages.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Damages {
    pub pages: u64,
    pub noticed: u64,
    pub repairs: u64,
    /// The runs that a second panic of redb has ended. A server restarts for its repair then.
    pub aborts: u64,
}

impl Damages {
    pub(crate) fn add(&mut self, other: Self) {
        self.pages += other.pages;
        self.noticed += other.noticed;
        self.repairs += other.repairs;
        self.aborts += other.aborts;
    }
}

/// How often an archive had its newest state, and how often a restore then asked for a person.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Doubts {
    pub requests: u64,
    pub refusals: u64,
}

/// The report of one run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SeedReport {
    /// The hash of the event log.
    pub hash: u64,
    pub requests: u64,
    pub restarts: u64,
    pub catch_ups: CatchUps,
    pub damages: Damages,
    pub doubts: Doubts,
    /// The longest simulated time in which a quorum has served after the faults.
    pub progress_ms_max: u64,
    /// The number of disk operations that changed something.
    pub disk_changes: u64,
    /// Whether a planned crash or kill happened.
    pub was_cut: bool,
    pub coverage: Coverage,
    pub failure: Option<Failure>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The broken invariant; `None` after a panic, a crash or a hang.
    pub invariant: Option<String>,
    pub text: String,
    /// The last lines of the event log.
    pub trace: String,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.invariant {
            Some(invariant) => write!(f, "broke the invariant \"{invariant}\""),
            None => f.write_str("did not finish"),
        }
    }
}

/// The record of a run.
pub(crate) struct Record {
    pub(crate) trace: Trace,
    pub(crate) coverage: Coverage,
    pub(crate) requests: u64,
    pub(crate) restarts: u64,
    pub(crate) catch_ups: CatchUps,
    pub(crate) damages: Damages,
    pub(crate) progress_ms_max: u64,
    /// Whether a planned crash or kill happened.
    pub(crate) was_cut: bool,
}

impl Record {
    /// Returns an empty record. With `echo`, the event log is also printed.
    pub(crate) fn new(echo: bool) -> Self {
        let (trace, coverage) = (Trace::new(echo), Coverage::default());
        Self {
            trace,
            coverage,
            requests: 0,
            restarts: 0,
            catch_ups: CatchUps::default(),
            damages: Damages::default(),
            progress_ms_max: 0,
            was_cut: false,
        }
    }

    pub(crate) fn report(self, result: Result<(), Violation>, disk_changes: u64) -> SeedReport {
        SeedReport {
            disk_changes,
            hash: self.trace.hash(),
            requests: self.requests,
            restarts: self.restarts,
            catch_ups: self.catch_ups,
            damages: self.damages,
            doubts: Doubts::default(),
            progress_ms_max: self.progress_ms_max,
            was_cut: self.was_cut,
            coverage: self.coverage,
            failure: result.err().map(|Violation { invariant, text }| Failure {
                invariant: Some(invariant.to_owned()),
                text,
                trace: self.trace.to_string(),
            }),
        }
    }
}

/// A system to simulate, with its faults and clients.
#[derive(Clone, Copy)]
pub struct Scenario {
    pub run_seed: fn(u64, &Options) -> SeedReport,
    pub possible: Possible,
}

/// The sum of many reports.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    pub seeds: u64,
    pub requests: u64,
    pub restarts: u64,
    pub catch_ups: CatchUps,
    pub damages: Damages,
    pub doubts: Doubts,
    /// The longest simulated time in which a quorum has served after the faults.
    pub progress_ms_max: u64,
    pub disk_changes: u64,
    pub coverage: Coverage,
    /// The hash of each event log, by seed or cut.
    pub hashes: BTreeMap<u64, u64>,
    /// The seeds in which a second panic of redb has ended a run. A server restarts then, but a run cannot go on.
    pub aborted: BTreeSet<u64>,
    /// The failures, by seed or cut.
    pub failures: BTreeMap<u64, Failure>,
}

/// Runs a seed, or the cut with this number.
pub type Job<'a> = &'a (dyn Fn(u64) -> SeedReport + Sync);

/// Runs `job` for `count` numbers from `from` on, and reports the number of finished ones to `progress`.
/// Stops early after [`FAILURES_MAX`] failures.
pub fn run_all(from: u64, count: u64, job: Job<'_>, progress: &(dyn Fn(u64) + Sync)) -> Summary {
    let goes_on = |done| {
        progress(done);
        true
    };
    run_while(from, count, job, &goes_on)
}

/// Does [`run_all`], but starts no further number once `goes_on` has returned false.
pub fn run_while(
    from: u64,
    count: u64,
    job: Job<'_>,
    goes_on: &(dyn Fn(u64) -> bool + Sync),
) -> Summary {
    let next = AtomicU64::new(from);
    let is_over = AtomicBool::new(false);
    let summary = Mutex::new(Summary::default());
    thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number - from >= count {
                        return;
                    }
                    let report = catch_panic(number, job);
                    let mut summary = summary.lock();
                    summary.add(number, report);
                    if !goes_on(summary.seeds) || summary.failures.len() >= FAILURES_MAX {
                        is_over.store(true, Ordering::Relaxed);
                    }
                }
            });
        }
    });
    summary.into_inner()
}

impl Summary {
    /// Returns a hash of all event logs, which does not depend on the order in which the seeds finished.
    pub fn hash(&self) -> u64 {
        let mut all = Trace::new(false);
        self.hashes.iter().for_each(|(number, hash)| all.line(format_args!("{number} {hash:x}")));
        all.hash()
    }

    fn add(&mut self, number: u64, report: SeedReport) {
        self.seeds += 1;
        self.progress_ms_max = self.progress_ms_max.max(report.progress_ms_max);
        self.aborted.extend((report.damages.aborts > 0).then_some(number));
        self.requests += report.requests;
        self.restarts += report.restarts;
        self.catch_ups.wal_batches += report.catch_ups.wal_batches;
        self.damages.add(report.damages);
        self.catch_ups.state_snapshots += report.catch_ups.state_snapshots;
        self.doubts.requests += report.doubts.requests;
        self.doubts.refusals += report.doubts.refusals;
        self.disk_changes += report.disk_changes;
        self.coverage.add(&report.coverage);
        self.hashes.insert(number, report.hash);
        if let Some(failure) = report.failure {
            self.failures.insert(number, failure);
        }
    }
}

thread_local! {
    static ABORTABLE: RefCell<Option<mpsc::Sender<SeedReport>>> = const { RefCell::new(None) };
    /// The seed or cut that this thread runs, and the text of its last panic.
    static RUNNING: RefCell<(u64, String)> = const { RefCell::new((0, String::new())) };
}

/// Adds the seed or cut to the text of a panic. Call this once, before the first run.
pub fn name_seeds_in_panics() {
    std::panic::set_hook(Box::new(|panic| {
        if panics::is_caught(panic) {
            return;
        }
        if panics::of_file(panic).is_some()
            && let Some(ended) = ABORTABLE.take()
        {
            let damages = Damages { pages: 1, noticed: 1, aborts: 1, ..Damages::default() };
            let _ = ended.send(SeedReport { damages, ..SeedReport::default() });
            // Leaving the hook would abort the process.
            loop {
                thread::park();
            }
        }
        let text = panic.to_string();
        RUNNING.with_borrow_mut(|(number, last)| {
            // If a panic aborts the process, no summary will name the seed.
            if cfg!(panic = "abort") {
                let line = format_args!("seed or cut {number}: {text}\n").to_string();
                let _ = std::io::Write::write_all(&mut std::io::stderr(), line.as_bytes());
            }
            *last = text;
        });
    }));
}

/// Runs a job with a damaged store on a thread of its own, which [`name_seeds_in_panics`] stops if redb panics twice.
pub(crate) fn run_abortable(
    seed: u64,
    job: impl Fn() -> SeedReport + Send + Sync + 'static,
) -> SeedReport {
    let (ended, report) = mpsc::channel();
    thread::spawn(move || {
        ABORTABLE.set(Some(ended.clone()));
        let _ = ended.send(catch_panic(seed, &|_| job()));
    });
    report.recv().expect("the thread or its panic hook reports")
}

/// Runs the start of a member. There, a second panic of redb would keep a server from its repair, so it ends the simulator.
pub(crate) fn without_abort<T>(start: impl FnOnce() -> T) -> T {
    let ended = ABORTABLE.take();
    let started = start();
    ABORTABLE.set(ended);
    started
}

/// Runs a job and turns a panic into its failure.
pub fn catch_panic(number: u64, job: Job<'_>) -> SeedReport {
    RUNNING.set((number, String::new()));
    let checked = || {
        let report = job(number);
        // The store also catches a failed assertion of the server, which would abort a real process.
        let hooked = RUNNING.with_borrow(|(_, text)| text.clone());
        assert!(hooked.is_empty(), "{hooked}");
        report
    };
    catch_unwind(AssertUnwindSafe(checked)).unwrap_or_else(|panic| {
        let hooked = RUNNING.with_borrow(|(_, text)| text.clone());
        let text = if hooked.is_empty() { message_of(panic.as_ref()) } else { hooked };
        let failure = Failure { invariant: None, text, trace: String::new() };
        SeedReport { failure: Some(failure), ..SeedReport::default() }
    })
}

fn message_of(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message").to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_ignores_order_and_failures_end_a_run() {
        let job =
            |number: u64| SeedReport { hash: number * 7, requests: 2, ..SeedReport::default() };
        let one = run_all(1, 50, &job, &|_| {});
        let two = run_all(1, 50, &job, &|_| {});
        assert_eq!((one.seeds, one.requests, one.hash()), (50, 100, two.hash()));

        let failing = |number: u64| {
            assert!(number.is_multiple_of(2), "odd");
            SeedReport::default()
        };
        let summary = run_all(1, 1000, &failing, &|_| {});
        assert!(summary.seeds < 20);
        assert!(summary.failures.values().all(|failure| failure.text.contains("odd")));
    }
}
