//! The stages of a request, and the stopwatch that measures them. The log line `slow request` and the spans of a trace
//! both come from this stopwatch, so they use the same names.
//!
//! A request is in at most one [`Stage`] at a time. The transport starts a [`Stopwatch`] for each call and puts it into
//! the scope of the task. Any code that the call reaches can then change the stage, as with [`during`], without a further parameter.
//! Outside of a call, these functions do nothing.
//!
//! ```text
//! a write:   request, admission, [quota, compaction], propose(leader, replication, append, sync, apply), response
//! a read:    request, admission, linearize(leader, replication, append, sync, apply), read, response
//! a renewal: admission, then as `linearize` on the leader, or replication on a follower
//! ```
//!
//! `propose` and `linearize` are no stages. They are the spans of a [`Wait`] for the owner thread, whose time is divided
//! by what that thread did meanwhile (`member/src/runtime/handle/activity.rs`).
//!
//! No stage collects the rest. A lock that waits for its holder is in no stage, and its log line names no longest one.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use opentelemetry::KeyValue;
use parking_lot::Mutex;

use super::traces::{Trace, is_tracing};

/// The most spans of stages in one call. A large response alternates between two stages for each of its pieces.
const SPANS_MAX: usize = 64;

/// The work or the event that a request is waiting for. `docs/monitoring.md` explains each stage to users.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The member receives and decodes the request.
    Request,
    /// The member checks the request and its caller, and the request waits for its turn among the clients.
    Admission,
    /// The quota of a prefix delays the write.
    Quota,
    /// The request waits for a compaction, usually because the store is full.
    Compaction,
    /// The member has no leader, or waits for a leader that an election then replaces.
    Leader,
    /// The member waits for its peers, which includes their links and their disks.
    Replication,
    /// The member writes to its own WAL.
    Append,
    /// The member syncs its own WAL.
    Sync,
    /// The member applies committed entries.
    Apply,
    /// The member reads keys.
    Read,
    /// The result waits for the thread of its client, or for the client to read it.
    Response,
}

impl Stage {
    const ALL: [Self; 11] = [
        Self::Request,
        Self::Admission,
        Self::Quota,
        Self::Compaction,
        Self::Leader,
        Self::Replication,
        Self::Append,
        Self::Sync,
        Self::Apply,
        Self::Read,
        Self::Response,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Request => "request",
            Self::Admission => "admission",
            Self::Quota => "quota",
            Self::Compaction => "compaction",
            Self::Leader => "leader",
            Self::Replication => "replication",
            Self::Append => "append",
            Self::Sync => "sync",
            Self::Apply => "apply",
            Self::Read => "read",
            Self::Response => "response",
        }
    }
}

/// A stretch of time in one stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Interval {
    pub(crate) stage: Stage,
    pub(crate) began: Instant,
    pub(crate) ended: Instant,
}

/// The time that was spent in each stage, in nanoseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StageTimes([u64; Stage::ALL.len()]);

impl StageTimes {
    pub(crate) fn add(&mut self, stage: Stage, time: Duration) {
        // 64 bits hold five centuries.
        self.0[stage as usize] = self.0[stage as usize].saturating_add(time.as_nanos() as u64);
    }

    pub(crate) fn of(&self, stage: Stage) -> Duration {
        Duration::from_nanos(self.0[stage as usize])
    }

    /// Returns the stages that took any time, the longest first.
    fn ranking(&self) -> Vec<Stage> {
        let mut stages = Stage::ALL.to_vec();
        stages.retain(|stage| self.of(*stage).as_micros() > 0);
        stages.sort_by_key(|stage| Reverse(self.of(*stage)));
        stages
    }

    /// Returns the name of the longest stage of a request that took `elapsed`. The name is empty if the request spent
    /// more time outside of all stages, because that stage would then be a false lead.
    pub(crate) fn longest(&self, elapsed: Duration) -> &'static str {
        let outside = elapsed.saturating_sub(Stage::ALL.map(|stage| self.of(stage)).iter().sum());
        let longest = self.ranking().first().copied();
        longest.filter(|stage| self.of(*stage) >= outside).map_or("", Stage::name)
    }

    /// Returns a text like `sync=201.320ms replication=0.412ms`.
    pub(crate) fn text(&self) -> String {
        let word = |stage: Stage| {
            let time_us = self.of(stage).as_micros();
            format!("{}={}.{:03}ms", stage.name(), time_us / 1000, time_us % 1000)
        };
        self.ranking().into_iter().map(word).collect::<Vec<_>>().join(" ")
    }
}

tokio::task_local! {
    /// The stopwatch of the request that the task answers.
    static STOPWATCH: Stopwatch;
}

/// Measures the stages of one request. Clones share the measurement.
#[derive(Clone)]
pub(crate) struct Stopwatch(Arc<Mutex<State>>);

struct State {
    stage: Option<Stage>,
    since: Instant,
    times: StageTimes,
    /// The number of methods that are running. A lock calls the methods of the KV service.
    methods: u8,
    traced: Option<Box<Traced>>,
}

/// The part of a stopwatch that only a sampled request has.
struct Traced {
    request: Trace,
    /// The span of the current [`Wait`], if it has one.
    wait: Option<Trace>,
    /// The same moment on both clocks. Spans need the wall clock, which may jump.
    origin: (Instant, SystemTime),
    spans: usize,
    /// The caller may lack the permission for the request, so the trace ends on this member.
    is_withheld: bool,
}

impl Traced {
    fn wall_time(&self, at: Instant) -> SystemTime {
        self.origin.1 + at.saturating_duration_since(self.origin.0)
    }

    fn innermost(&self) -> &Trace {
        self.wait.as_ref().unwrap_or(&self.request)
    }

    fn record(&mut self, Interval { stage, began, ended }: Interval) {
        if self.spans < SPANS_MAX && began < ended {
            self.spans += 1;
            self.innermost().record(stage.name(), self.wall_time(began), self.wall_time(ended));
        }
    }
}

impl State {
    /// Ends the current stage and begins `next`. Returns the stage that has ended.
    fn switch(&mut self, next: Option<Stage>, now: Instant) -> Option<Stage> {
        if let Some(stage) = self.stage {
            self.times.add(stage, now.saturating_duration_since(self.since));
            if let Some(traced) = &mut self.traced {
                traced.record(Interval { stage, began: self.since, ended: now });
            }
        }
        self.since = now;
        std::mem::replace(&mut self.stage, next)
    }

    /// As [`State::switch`], but reads the clock only if the stage changes.
    fn enter(&mut self, next: Option<Stage>) -> Option<Stage> {
        if self.stage == next { next } else { self.switch(next, Instant::now()) }
    }
}

impl Stopwatch {
    pub(crate) fn start(stage: Stage, now: Instant) -> Self {
        let times = StageTimes::default();
        let state = State { stage: Some(stage), since: now, times, methods: 0, traced: None };
        Self(Arc::new(Mutex::new(state)))
    }

    /// Returns the stopwatch of the task's request, for work that continues in the body of the response.
    pub(crate) fn current() -> Option<Self> {
        STOPWATCH.try_with(Self::clone).ok()
    }

    /// Records the stages as spans below `request` from now on.
    pub(super) fn trace(&self, request: Trace) {
        // In this order, no converted time is later than the true one, so no stage ends after the span of its request.
        let wall_time = SystemTime::now();
        let origin = (Instant::now(), wall_time);
        let traced = Traced { request, wait: None, origin, spans: 0, is_withheld: false };
        self.0.lock().traced = Some(Box::new(traced));
    }

    /// Runs `work` as a part of this request.
    pub(crate) fn scope<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        STOPWATCH.scope(self.clone(), work)
    }

    /// Ends the last stage, and records no further span.
    pub(crate) fn stop(&self, now: Instant) -> StageTimes {
        let mut state = self.0.lock();
        state.switch(None, now);
        state.traced = None;
        state.times
    }
}

fn with_state<T>(change: impl FnOnce(&mut State) -> T) -> Option<T> {
    STOPWATCH.try_with(|stopwatch| change(&mut stopwatch.0.lock())).ok()
}

/// Runs `work` as a part of the request of `stopwatch`, if there is one.
pub(crate) async fn within<F: Future>(stopwatch: Option<&Stopwatch>, work: F) -> F::Output {
    match stopwatch {
        Some(stopwatch) => stopwatch.scope(work).await,
        None => work.await,
    }
}

/// Renames the current stage. Right after a [`Wait`], this saves a reading of the clock and a tiny span.
pub(crate) fn rename(stage: Stage) {
    with_state(|state| state.stage = Some(stage));
}

/// Returns when the current stage began, or the present moment outside of a call.
///
/// A reading of the clock costs a third of a percent of a get, so the latency metrics share the stopwatch's readings.
pub(crate) fn stage_began() -> Instant {
    with_state(|state| state.since).unwrap_or_else(Instant::now)
}

/// Begins `stage`, and returns that moment.
pub(crate) fn begin(stage: Stage) -> Instant {
    let now = Instant::now();
    with_state(|state| state.switch(Some(stage), now));
    now
}

/// Keeps the request in `stage` until the result is dropped, and then returns to the current stage.
pub(crate) fn during(stage: Stage) -> During {
    During { former: with_state(|state| state.enter(Some(stage))).flatten() }
}

#[must_use]
pub(crate) struct During {
    former: Option<Stage>,
}

impl Drop for During {
    fn drop(&mut self) {
        with_state(|state| state.enter(self.former));
    }
}

/// Begins a method of a service in `stage`. The response follows once the result is dropped.
pub(crate) fn serve(stage: Option<Stage>) -> Serving {
    let former = with_state(|state| {
        state.methods = state.methods.saturating_add(1);
        state.enter(stage)
    });
    Serving { former: former.flatten() }
}

#[must_use]
pub(crate) struct Serving {
    former: Option<Stage>,
}

impl Drop for Serving {
    fn drop(&mut self) {
        with_state(|state| {
            state.methods = state.methods.saturating_sub(1);
            state.enter(if state.methods == 0 { Some(Stage::Response) } else { self.former })
        });
    }
}

/// A wait for other threads or members, whose stages are known only at its end.
#[must_use]
pub(crate) struct Wait {
    pub(crate) began: Instant,
    pub(crate) is_traced: bool,
    former: Option<Stage>,
}

impl Wait {
    /// Interrupts the current stage. A `span` groups the stages of the wait, and the spans of other members.
    pub(crate) fn begin(span: Option<&'static str>) -> Option<Self> {
        with_state(|state| {
            let began = Instant::now();
            let former = state.switch(None, began);
            if let (Some(traced), Some(name)) = (&mut state.traced, span)
                && traced.spans < SPANS_MAX
            {
                traced.spans += 1;
                traced.wait = Some(traced.request.begin(name, traced.wall_time(began)));
            }
            Self { began, is_traced: state.traced.is_some(), former }
        })
    }

    /// Adds the `times` of the wait, records its `intervals` as spans, and resumes the interrupted stage.
    pub(crate) fn end(&self, now: Instant, times: &StageTimes, intervals: &[Interval]) {
        with_state(|state| {
            for (total, time) in state.times.0.iter_mut().zip(times.0) {
                *total = total.saturating_add(time);
            }
            if let Some(traced) = &mut state.traced {
                intervals.iter().for_each(|interval| traced.record(*interval));
                if let Some(wait) = traced.wait.take() {
                    wait.end(traced.wall_time(now));
                }
            }
            (state.stage, state.since) = (self.former, now);
        });
    }
}

fn with_traced<T>(change: impl FnOnce(&mut Traced, u8) -> Option<T>) -> Option<T> {
    if !is_tracing() {
        return None;
    }
    with_state(|state| change(state.traced.as_mut()?, state.methods)).flatten()
}

/// Returns the span under which the peers continue the trace of the task's request, if they should.
pub(crate) fn trace_for_peers() -> Option<Trace> {
    with_traced(|traced, _| (!traced.is_withheld).then(|| traced.innermost().clone()))
}

/// Keeps the trace of the task's request from the peers.
pub(crate) fn withhold_trace() {
    with_traced(|traced, _| {
        traced.is_withheld = true;
        Some(())
    });
}

/// Adds attributes to the span of the task's request, if it has one. The steps of a lock do not describe the lock.
pub(crate) fn describe(attributes: impl FnOnce() -> Vec<KeyValue>) {
    if let Some(request) =
        with_traced(|traced, methods| (methods <= 1).then(|| traced.request.clone()))
    {
        request.describe(attributes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn longest_stage_is_named_unless_more_time_lies_outside() {
        let mut times = StageTimes::default();
        times.add(Stage::Request, Duration::from_micros(42));
        times.add(Stage::Sync, 200 * MS);
        assert_eq!(times.text(), "sync=200.000ms request=0.042ms");
        assert_eq!(times.longest(210 * MS), "sync");
        assert_eq!(times.longest(5000 * MS), "");
    }

    #[tokio::test]
    async fn steps_of_a_lock_return_to_no_stage() {
        let stopwatch = Stopwatch::start(Stage::Request, Instant::now());
        let stage = || stopwatch.0.lock().stage;
        let call = async {
            let lock = serve(None);
            let step = serve(Some(Stage::Admission));
            drop(during(Stage::Quota));
            assert_eq!(stage(), Some(Stage::Admission));
            drop(step);
            assert_eq!(stage(), None);
            drop(lock);
            assert_eq!(stage(), Some(Stage::Response));
        };
        stopwatch.scope(call).await;
    }
}
