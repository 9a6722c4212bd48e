//! Compaction of history: automatic ones, the work in small steps, and requests that wait for its end.

use std::collections::VecDeque;
use std::ops::Range;

use super::Replica;
use super::event::{Effect, Reply, RequestError, RequestId};
use crate::state_machine::internal;

/// Keys that one step of a compaction visits, about a millisecond of work.
const COMPACT_STEP_KEYS: usize = 2000;

/// Evictions after each batch of events; each evicts up to a thousand rows.
const EVICTIONS_PER_STEP: usize = 4;

/// The most requests that wait for compactions. A reader's pin may delay a compaction for long, and requests
/// whose clients gave up still count.
const WAITING_MAX: usize = 1000;

/// How often [`AutoCompactor`] samples the revision in one interval; etcd's `retryDivisor`.
const SAMPLES_PER_INTERVAL: u64 = 10;
/// A new leader waits for a tenth of the interval, and at most so many ticks. The watchers of the former leader resume
/// meanwhile, at revisions that the next compaction may delete.
const GRACE_TICKS_MAX: u64 = 50;
/// The most samples. A very long retention has larger gaps between them.
const SAMPLES_MAX: usize = 2000;

/// The rule by which a leader compacts history by itself, as set by `--auto-compaction-mode`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AutoCompaction {
    #[default]
    Off,
    /// Keeps `retention_ticks` of history readable.
    Periodic {
        retention_ticks: u64,
        /// Ticks in an hour, the longest interval between two compactions.
        hour_ticks: u64,
    },
    /// Keeps `retention` revisions readable.
    Revision {
        retention: i64,
        /// Ticks between two compactions; five minutes in etcd.
        interval_ticks: u64,
    },
}

/// A revision that has existed for at least so many ticks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RevisionAge {
    pub revision: i64,
    pub age_ticks: u64,
}

/// Chooses the revisions of automatic compactions.
///
/// Unlike etcd's compactor, it does not begin anew at a restart. The samples of earlier runs count, and the first
/// compaction waits for no whole interval.
#[derive(Default)]
pub(super) struct AutoCompactor {
    mode: AutoCompaction,
    /// The first tick at which the next compaction may start.
    next_tick: u64,
    /// Past revisions, oldest first. Only periodic mode has them.
    samples: VecDeque<RevisionAge>,
    /// The ages of `samples` refer to this tick.
    sampled_tick: u64,
}

impl AutoCompactor {
    pub(super) fn new(mode: AutoCompaction) -> Self {
        Self { mode, ..Self::default() }
    }

    /// Returns the revision to compact now, if a compaction is due and this member leads.
    ///
    /// `history` goes from the compacted to the current revision. Followers take samples too, as in etcd, so that a new
    /// leader knows the revisions of the last hours.
    fn tick(&mut self, now_tick: u64, history: Range<i64>, is_leader: bool) -> Option<i64> {
        let (revision, interval_ticks) = match self.mode {
            AutoCompaction::Off => return None,
            AutoCompaction::Revision { retention, interval_ticks } => {
                (history.end.saturating_sub(retention), interval_ticks)
            }
            AutoCompaction::Periodic { retention_ticks, hour_ticks } => {
                // A disk may have been put back from a copy whose samples are newer than its keys.
                if is_leader {
                    while self.samples.pop_back_if(|it| it.revision > history.end).is_some() {}
                }
                let interval_ticks = retention_ticks.min(hour_ticks).max(1);
                let gap_ticks = (interval_ticks / SAMPLES_PER_INTERVAL)
                    .max(retention_ticks / (SAMPLES_MAX as u64 / 2));
                self.sample(now_tick, gap_ticks, history.end);
                (self.newest_older_than(now_tick, retention_ticks)?, interval_ticks)
            }
        };
        let grace_ticks = (interval_ticks / SAMPLES_PER_INTERVAL).min(GRACE_TICKS_MAX);
        let grace_start_tick = if is_leader { 0 } else { now_tick };
        self.next_tick = self.next_tick.max(grace_start_tick + grace_ticks);
        if !is_leader || now_tick < self.next_tick {
            return None;
        }
        self.next_tick = now_tick.saturating_add(interval_ticks);
        (revision > history.start.max(0)).then_some(revision)
    }

    /// Records the current revision, if it is new and the last sample is `gap_ticks` old.
    fn sample(&mut self, now_tick: u64, gap_ticks: u64, revision: i64) {
        let is_due = self.samples.back().is_none_or(|last| {
            last.revision < revision && self.aged(last, now_tick).age_ticks >= gap_ticks
        });
        if is_due && self.samples.len() < SAMPLES_MAX {
            self.samples = self.ages(now_tick).collect();
            self.sampled_tick = now_tick;
            self.samples.push_back(RevisionAge { revision, age_ticks: 0 });
        }
    }

    /// Returns the newest revision that has reached `age_ticks`, and forgets the older samples.
    fn newest_older_than(&mut self, now_tick: u64, age_ticks: u64) -> Option<i64> {
        let old = self.ages(now_tick).take_while(|sample| sample.age_ticks >= age_ticks).count();
        self.samples.drain(..old.checked_sub(1)?);
        self.samples.front().map(|sample| sample.revision)
    }

    fn ages(&self, now_tick: u64) -> impl Iterator<Item = RevisionAge> {
        self.samples.iter().map(move |sample| self.aged(sample, now_tick))
    }

    fn aged(&self, sample: &RevisionAge, now_tick: u64) -> RevisionAge {
        let age_ticks = sample.age_ticks.saturating_add(now_tick - self.sampled_tick);
        RevisionAge { age_ticks, ..*sample }
    }
}

/// Requests that wait until the deletions of a compaction are durable, each with its revision.
#[derive(Default)]
pub(super) struct CompactionWaits(Vec<(i64, RequestId)>);

impl CompactionWaits {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Answers the requests that wait for compactions up to `finished_revision`.
    pub(super) fn release(&mut self, finished_revision: i64, effects: &mut Vec<Effect>) {
        self.0.retain(|&(revision, id)| {
            if revision <= finished_revision {
                effects.push(Effect::Reply { id, reply: Reply::CompactionFinished });
            }
            revision > finished_revision
        });
    }
}

impl Replica {
    pub fn compacts_by_age(&self) -> bool {
        matches!(self.leadership.auto_compactor.mode, AutoCompaction::Periodic { .. })
    }

    /// Returns the ages of sampled revisions that are not compacted yet, oldest first.
    pub fn revision_ages(&self) -> Vec<RevisionAge> {
        let compacted = self.view.compact_revision();
        self.leadership
            .auto_compactor
            .ages(self.now_tick)
            .filter(|age| age.revision > compacted)
            .collect()
    }

    /// Continues with the [`Replica::revision_ages`] of an earlier run. Call this before the first tick.
    pub fn restore_revision_ages(&mut self, ages: &[RevisionAge]) {
        self.leadership.auto_compactor.samples = ages.iter().copied().collect();
    }

    /// Proposes an automatic compaction when one is due.
    pub(super) fn auto_compact(&mut self, effects: &mut Vec<Effect>) {
        // Only a leader that has applied the whole log knows the current revision.
        let is_leader = self.leading_term().is_some();
        let (current, compacted) = self.view.revisions();
        if let Some(revision) =
            self.leadership.auto_compactor.tick(self.now_tick, compacted..current, is_leader)
        {
            self.pending.proposals.add_internal(internal::compact(revision));
            effects
                .push(Effect::AutoCompact { revision, mode: self.leadership.auto_compactor.mode });
        }
    }

    /// Lets a request wait for the end of the compaction at `revision`.
    pub(super) fn await_compaction(
        &mut self,
        id: RequestId,
        revision: i64,
        effects: &mut Vec<Effect>,
    ) {
        let waiting = &mut self.pending.compactions.0;
        if waiting.len() >= WAITING_MAX {
            let reply = Reply::Failed(RequestError::TooManyRequests);
            effects.push(Effect::Reply { id, reply });
            return;
        }
        waiting.push((revision, id));
        self.flushing.request();
    }

    /// Does one step of the compaction that runs, if any.
    pub(super) fn compact_step(&mut self) {
        // This check shares the lock with readers. Take the exclusive lock only if there is work.
        if !self.view.compaction_runnable() {
            return;
        }
        let mut keys = self.view.write();
        // Read the oldest pin under the lock: a pin that has to delay a compaction is taken under the same
        // lock.
        let oldest_pin = self.view.oldest_pin();
        let finished = keys.compact_step(self.view.bounds().step(COMPACT_STEP_KEYS), oldest_pin);
        drop(keys);
        if finished.is_some()
            && let Some(early) = &mut self.space.early
        {
            early.renew_reserve();
        }
        if finished.is_some() && !self.pending.compactions.is_empty() {
            self.flushing.request();
        }
    }

    /// Evicts some flushed rows from the window. One flush makes tens of thousands of rows evictable, and
    /// requests should not wait for all of them.
    pub(super) fn evict_step(&mut self) {
        for _ in 0..EVICTIONS_PER_STEP {
            if !self.view.is_evictable() {
                return;
            }
            self.view.evict();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a compactor over `ticks`, with one new revision per tick. Returns the tick and revision of each
    /// compaction.
    fn run(mode: AutoCompaction, ticks: u64) -> Vec<(u64, i64)> {
        run_leading_from(0, mode, ticks)
    }

    /// Like [`run`], for a member that leads from tick `first` on.
    fn run_leading_from(first: u64, mode: AutoCompaction, ticks: u64) -> Vec<(u64, i64)> {
        let mut compactor = AutoCompactor::new(mode);
        (0..=ticks)
            .filter_map(|tick| {
                let current = i64::try_from(tick).unwrap() + 1;
                compactor.tick(tick, 0..current, tick >= first).map(|revision| (tick, revision))
            })
            .collect()
    }

    #[test]
    fn new_leader_uses_samples_taken_as_follower() {
        let mode = AutoCompaction::Periodic { retention_ticks: 100, hour_ticks: 36_000 };
        let compactions = run_leading_from(250, mode, 260);
        let [(tick, revision)] = compactions[..] else { panic!("{compactions:?}") };
        let age = i64::try_from(tick).unwrap() + 1 - revision;
        assert_eq!(tick, 259);
        assert!((100..=120).contains(&age), "compacted {age} ticks back");
        let mode = AutoCompaction::Revision { retention: 50, interval_ticks: 30 };
        assert_eq!(run_leading_from(61, mode, 100), [(63, 14), (93, 44)]);
    }

    #[test]
    fn periodic_compaction_keeps_retention_readable() {
        let mode = AutoCompaction::Periodic { retention_ticks: 100, hour_ticks: 36_000 };
        let compactions = run(mode, 400);
        assert_eq!(compactions.first().map(|&(tick, _)| tick), Some(100));
        assert!(compactions.len() >= 3, "{compactions:?}");
        for (tick, revision) in compactions {
            let age = i64::try_from(tick).unwrap() + 1 - revision;
            assert!((100..=120).contains(&age), "compacted {age} ticks back");
        }
    }

    #[test]
    fn long_retention_is_compacted_hourly() {
        let mode = AutoCompaction::Periodic { retention_ticks: 300, hour_ticks: 100 };
        let compactions = run(mode, 1000);
        let ticks: Vec<u64> = compactions.iter().map(|&(tick, _)| tick).collect();
        assert_eq!(ticks[0], 300);
        assert!(ticks.windows(2).all(|pair| pair[1] - pair[0] == 100), "{ticks:?}");
    }

    #[test]
    fn revision_compaction_keeps_that_many_revisions() {
        let mode = AutoCompaction::Revision { retention: 50, interval_ticks: 30 };
        assert_eq!(run(mode, 100), [(63, 14), (93, 44)]);
        assert_eq!(run(AutoCompaction::Off, 100), []);
    }

    /// Runs a member 50 times for 15 ticks, with one new revision per tick. Returns the revisions that each compaction keeps.
    fn kept_despite_restarts(mode: AutoCompaction) -> Vec<i64> {
        let mut history = 0..1;
        let mut samples = VecDeque::new();
        let mut kept = Vec::new();
        for _ in 0..50 {
            let mut compactor = AutoCompactor { samples, ..AutoCompactor::new(mode) };
            for tick in 1..=15 {
                history.end += 1;
                if let Some(revision) = compactor.tick(tick, history.clone(), tick > 2) {
                    history.start = revision;
                    kept.push(history.end - revision);
                }
            }
            samples = compactor.ages(15).collect();
        }
        assert!(history.start > 200, "{history:?}");
        kept
    }

    #[test]
    fn frequent_restarts_do_not_prevent_compaction() {
        for mode in [
            AutoCompaction::Periodic { retention_ticks: 100, hour_ticks: 36_000 },
            AutoCompaction::Revision { retention: 100, interval_ticks: 30 },
        ] {
            let kept = kept_despite_restarts(mode);
            assert!(kept.iter().all(|revisions| (100..=110).contains(revisions)), "{kept:?}");
        }
    }

    #[test]
    fn age_of_an_unknown_revision_is_dropped() {
        let mode = AutoCompaction::Periodic { retention_ticks: 100, hour_ticks: 36_000 };
        let samples = [RevisionAge { revision: 9, age_ticks: 99 }].into();
        let mut compactor = AutoCompactor { samples, ..AutoCompactor::new(mode) };
        assert_eq!(compactor.tick(11, 0..5, true), None);
        assert_eq!(compactor.tick(12, 0..20, true), None);
    }
}
