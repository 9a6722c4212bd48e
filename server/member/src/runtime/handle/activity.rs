//! Divides the time for which a request waits for the owner thread into [stages](crate::telemetry::stages).
//!
//! The owner thread works for all requests at once, and noting times for each of them would slow it down. So it only
//! publishes its current *activity*, and adds up the time of each one, as a chess clock does. A request reads that clock
//! before and after its wait, and the differences are its stages.
//!
//! | the owner thread | stage |
//! |---|---|
//! | writes to the WAL, or syncs it | `append`, `sync` |
//! | has committed entries to apply | `apply` |
//! | has nothing to do, and knows no leader | `leader` |
//! | has nothing to do as the only voter, so the request waits for this thread to wake up | `admission` |
//! | has nothing to do otherwise, so the request waits for peers | `replication` |
//!
//! So a request that waits behind the sync of other writes blames the sync, which is the true cause. Two corrections follow:
//!
//! - A follower takes an election timeout to notice that its leader has frozen. So once an election has happened, the
//!   replication before it counts as `leader`.
//! - The reply may wait for a busy client thread. That time counts as `response`, whatever the owner thread does meanwhile.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_logic::replica::Reply;

use super::{Handle, RequestError, Waiter, wakeups};
use crate::telemetry::is_tracing;
use crate::telemetry::stages::{Interval, Stage, StageTimes, Wait};

const ACTIVITIES: [Stage; 6] =
    [Stage::Leader, Stage::Replication, Stage::Append, Stage::Sync, Stage::Apply, Stage::Admission];
/// The position of [`Stage::Replication`] in [`ACTIVITIES`].
const REPLICATION: usize = 1;

/// The most past activities that are kept for traces. An older part of a wait still counts, but has no spans.
const HISTORY_MAX: usize = 4096;
/// The most spans of one wait. The longest ones are kept.
const WAIT_SPANS_MAX: usize = 24;

/// The state of the clock at one moment.
#[derive(Clone, Copy)]
pub(super) struct Reading {
    at: Instant,
    /// The time that each of the [`ACTIVITIES`] has taken so far, in nanoseconds.
    totals_ns: [u64; ACTIVITIES.len()],
}

/// The clock of the owner thread's activities.
pub(super) struct Activity(Mutex<Clock>);

struct Clock {
    /// The current activity, as a position in [`ACTIVITIES`].
    current: usize,
    /// The start of the current activity.
    last: Reading,
    /// The latest time at which a request has read the clock. The owner thread reports its activities a moment late, and
    /// must not change what that request has seen.
    read_at: Cell<Instant>,
    /// The last change of the term or the leader.
    election: Reading,
    /// Empty unless the member sends traces.
    history: VecDeque<Interval>,
}

impl Default for Activity {
    fn default() -> Self {
        let last = Reading { at: Instant::now(), totals_ns: [0; ACTIVITIES.len()] };
        let read_at = Cell::new(last.at);
        Self(Mutex::new(Clock {
            current: 0,
            last,
            read_at,
            election: last,
            history: VecDeque::new(),
        }))
    }
}

impl Clock {
    fn read(&self, now: Instant) -> Reading {
        self.read_at.set(now.max(self.read_at.get()));
        let mut reading = Reading { at: self.read_at.get(), ..self.last };
        reading.totals_ns[self.current] += (reading.at - self.last.at).as_nanos() as u64;
        reading
    }

    fn ongoing(&self, now: Instant) -> Interval {
        Interval { stage: ACTIVITIES[self.current], began: self.last.at, ended: now }
    }

    fn enter(&mut self, stage: Stage, now: Instant) {
        let now = now.max(self.read_at.get());
        if is_tracing() {
            if self.history.len() == HISTORY_MAX {
                self.history.pop_front();
            }
            self.history.push_back(self.ongoing(now));
        }
        self.last = self.read(now);
        let position = ACTIVITIES.iter().position(|activity| *activity == stage);
        self.current = position.expect("the owner thread reports only its own activities");
    }

    fn times(&self, from: &Reading, to: &Reading) -> StageTimes {
        let between = |to: &Reading, position: usize| {
            Duration::from_nanos(to.totals_ns[position].saturating_sub(from.totals_ns[position]))
        };
        let mut times = StageTimes::default();
        for (position, stage) in ACTIVITIES.into_iter().enumerate() {
            let time = between(to, position);
            let is_in_vain = position == REPLICATION && self.election.at <= to.at;
            let in_vain =
                if is_in_vain { between(&self.election, position) } else { Duration::ZERO };
            times.add(Stage::Leader, in_vain.min(time));
            times.add(stage, time.saturating_sub(in_vain));
        }
        times
    }

    /// Returns the longest activities between two moments.
    fn intervals(&self, from: Instant, to: Instant) -> Vec<Interval> {
        let newest_first = [self.ongoing(to)].into_iter().chain(self.history.iter().rev().copied());
        let mut intervals = Vec::new();
        for Interval { stage, began, ended } in newest_first {
            if began < to {
                let is_in_vain = stage == Stage::Replication
                    && ended <= self.election.at
                    && self.election.at <= to;
                let stage = if is_in_vain { Stage::Leader } else { stage };
                intervals.push(Interval { stage, began: began.max(from), ended: ended.min(to) });
            }
            if began <= from {
                break;
            }
        }
        intervals.sort_by_key(|interval| Reverse(interval.ended - interval.began));
        intervals.truncate(WAIT_SPANS_MAX);
        intervals
    }
}

/// The owner thread's end of the clock, which takes the lock only if the activity changes.
#[derive(Default)]
pub(in crate::runtime) struct ActivityWriter {
    current: Option<Stage>,
}

impl ActivityWriter {
    pub(in crate::runtime) fn enter(&mut self, handle: &Handle, stage: Stage, now: Instant) {
        if self.current.replace(stage) != Some(stage) {
            handle.activity().0.lock().enter(stage, now);
        }
    }

    /// Notes that the term or the leader has changed.
    pub(in crate::runtime) fn note_election(&self, handle: &Handle) {
        let mut clock = handle.activity().0.lock();
        // No interval may span the election.
        let current = ACTIVITIES[clock.current];
        clock.enter(current, Instant::now());
        clock.election = clock.last;
    }
}

/// A request's wait for the owner thread. Dropping it ends the wait, so a request that times out has its stages too.
pub(super) struct OwnerWait<'a> {
    activity: &'a Activity,
    /// `None` if no client's request waits.
    began: Option<(Wait, Reading)>,
    has_reply: bool,
}

impl OwnerWait<'_> {
    pub(super) fn end_with<T>(
        mut self,
        result: Result<T, RequestError>,
    ) -> Result<T, RequestError> {
        self.has_reply = result.is_ok();
        result
    }
}

impl Drop for OwnerWait<'_> {
    fn drop(&mut self) {
        let Some((wait, from)) = &self.began else { return };
        let now = Instant::now();
        let clock = self.activity.0.lock();
        let replied = wakeups::replied().filter(|replied| self.has_reply && replied.at > from.at);
        let to = replied.unwrap_or_else(|| clock.read(now));
        let mut times = clock.times(from, &to);
        let mut intervals =
            if wait.is_traced { clock.intervals(wait.began, to.at) } else { Vec::new() };
        drop(clock);
        times.add(Stage::Response, now.saturating_duration_since(to.at));
        if wait.is_traced {
            intervals.push(Interval { stage: Stage::Response, began: to.at, ended: now });
        }
        wait.end(now, &times, &intervals);
    }
}

/// A request's wait for the answer of the leader, in which the owner thread has no part.
pub(super) struct LeaderWait<'a> {
    handle: &'a Handle,
    leader_id: u64,
    wait: Option<Wait>,
    /// Whether the leader has answered, once the question has ended.
    has_answer: Option<bool>,
}

impl<'a> LeaderWait<'a> {
    pub(super) fn begin(handle: &'a Handle, leader_id: u64) -> Self {
        Self { handle, leader_id, wait: Wait::begin(None), has_answer: None }
    }

    pub(super) fn end_with<T>(
        mut self,
        result: Result<T, RequestError>,
    ) -> Result<T, RequestError> {
        self.has_answer = Some(result.is_ok());
        result
    }
}

impl Drop for LeaderWait<'_> {
    fn drop(&mut self) {
        let Some(wait) = &self.wait else { return };
        let still_leads = || self.handle.status().raft.leader_id.load(Relaxed) == self.leader_id;
        let had_leader = self.has_answer.unwrap_or_else(still_leads);
        let stage = if had_leader { Stage::Replication } else { Stage::Leader };
        let ended = Instant::now();
        let mut times = StageTimes::default();
        times.add(stage, ended - wait.began);
        wait.end(ended, &times, &[Interval { stage, began: wait.began, ended }]);
    }
}

impl Handle {
    fn activity(&self) -> &Activity {
        &self.shared.timeline.activity
    }

    /// Begins a wait of the task's request for the owner thread. In a trace, the wait has a `span` of this name.
    pub(super) fn begin_wait(&self, span: Option<&'static str>) -> OwnerWait<'_> {
        let activity = self.activity();
        let began = Wait::begin(span).map(|wait| {
            let reading = activity.0.lock().read(wait.began);
            (wait, reading)
        });
        OwnerWait { activity, began, has_reply: false }
    }

    /// Hands over the replies of one round, with the moment at which their waits end.
    pub(in crate::runtime) fn send_replies(&self, replies: &mut Vec<(Waiter, Reply)>) {
        if !replies.is_empty() {
            let now = self.activity().0.lock().read(Instant::now());
            self.replies().send(replies, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_is_divided_by_activity_and_replication_before_an_election_is_leader() {
        let mut clock = Activity::default().0.into_inner();
        let origin = clock.last.at;
        let at = |ms| origin + Duration::from_millis(ms);
        clock.enter(Stage::Sync, at(0));
        let from = clock.read(at(5));
        clock.enter(Stage::Replication, at(10));
        let before_election = clock.read(at(500));
        clock.enter(Stage::Leader, at(1000));
        clock.enter(Stage::Replication, at(1020));
        clock.election = clock.last;
        let to = clock.read(at(1023));
        let text = "leader=1010.000ms sync=5.000ms replication=3.000ms";
        assert_eq!(clock.times(&from, &to).text(), text);
        assert_eq!(clock.times(&from, &before_election).longest(Duration::ZERO), "replication");
        assert_eq!(clock.times(&to, &clock.read(at(1030))).text(), "replication=7.000ms");
    }
}
