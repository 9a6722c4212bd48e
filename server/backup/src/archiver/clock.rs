//! Gives revisions their times, and decides which times are restorable.
//!
//! A revision's time is when the archiver saw it, which is never before its commit. But a watch is silent both on an
//! idle cluster and on an isolated member. So the archiver makes *checks*: linearizable reads. A check that began at
//! time `t` and returned revision `r` shows that no later revision was acknowledged by `t`. Once the archiver has
//! `r`, the check *confirms* `t`.
//!
//! ```text
//! checks      c     c     c                         c     c     c
//! revisions     5 6    7        (8 and 9 commit)     8 9     10
//! spans       |-----------|                            |--------|
//! ```
//!
//! A revision that arrives long after the last confirmed check may have been committed at any time in between. In the
//! diagram, a restore to a time during the outage cannot know whether to include revisions 8 and 9. So such a *late*
//! revision ends the *span* of restorable times. A pause without revisions does not end it, however long it is, because
//! the state was the same throughout.
//!
//! Two rare cases affect a restore by time, and never a restore by revision:
//!
//! - The clocks of two archivers differ. If the two archivers have recorded different revisions for
//!   a time, that time is refused.
//! - The clock jumps, or the cluster is restored, while the archiver is disconnected for less than
//!   15 s. The archiver may not notice, so times around that moment can be wrong by up to 15 s.

use std::collections::VecDeque;

use crate::archive::{ChunkName, DELAY_MS_MAX, Span};

/// A lagging archiver forgets its oldest checks.
const WAITING_MAX: usize = 64;

/// A reading of both clocks. The wall clock can be set, and the monotonic clock halts while a machine sleeps.
#[derive(Clone, Copy, Debug)]
pub struct Moment {
    /// Never negative.
    pub monotonic_ms: i64,
    /// Since 1970.
    pub time_ms: i64,
}

impl Moment {
    /// Returns the longer of the two clocks' differences.
    fn since_ms(self, earlier: Self) -> i64 {
        (self.time_ms - earlier.time_ms).max(self.monotonic_ms - earlier.monotonic_ms)
    }

    pub(super) fn has_jumped_since(self, earlier: Self) -> bool {
        let drift_ms =
            (self.time_ms - earlier.time_ms) - (self.monotonic_ms - earlier.monotonic_ms);
        drift_ms.abs() > DELAY_MS_MAX
    }
}

pub(super) struct Clock {
    /// The earliest time of the next revision: after all checks, and not before any revision.
    floor_ms: i64,
    /// The open span. It has no times while it ends before its start.
    span: Span,
    /// The last confirmed check on this connection.
    confirmed: Option<Moment>,
    is_late: bool,
    /// The start of the running check, if its time can be confirmed.
    checking: Option<Moment>,
    /// Checks whose revisions have not arrived.
    waiting: VecDeque<(Moment, i64)>,
}

impl Clock {
    /// Begins without a span.
    pub(super) fn new(floor_ms: i64) -> Self {
        let (span, waiting) = (Span::default(), VecDeque::new());
        Self { floor_ms, span, confirmed: None, is_late: true, checking: None, waiting }
    }

    /// Continues after a chunk of an earlier session.
    pub(super) fn after(chunk: &ChunkName) -> Self {
        let ChunkName { span, seen_ms, .. } = *chunk;
        // If the chunk's last revision is later than its span, the name does not tell whether that revision was late.
        // Assume that it was, so that the span never grows over times whose state is unknown.
        let is_late = seen_ms > span.to_ms;
        Self { span, is_late, ..Self::new(seen_ms.max(span.to_ms + 1)) }
    }

    pub(super) fn span(&self) -> Span {
        if self.span.from_ms <= self.span.to_ms { self.span } else { Span::default() }
    }

    /// Makes the next confirmation begin a new span.
    pub(super) fn end_span(&mut self) {
        self.is_late = true;
    }

    /// Returns the time of a revision that was seen at this moment.
    pub(super) fn stamp(&mut self, seen: Moment) -> i64 {
        self.is_late |= self.confirmed.is_none_or(|check| seen.since_ms(check) > DELAY_MS_MAX);
        self.floor_ms = self.floor_ms.max(seen.time_ms + 1);
        self.floor_ms
    }

    /// Starts a check.
    ///
    /// If the wall clock was set back, earlier revisions or checks already have later times than this check. Confirming
    /// its time would contradict them, so the check confirms nothing.
    pub(super) fn begin_check(&mut self, began: Moment) {
        self.checking = Some(began).filter(|began| began.time_ms + 1 >= self.floor_ms);
        self.floor_ms = self.floor_ms.max(began.time_ms + 1);
    }

    pub(super) fn end_check(&mut self, revision: i64) {
        let Some(began) = self.checking.take() else { return };
        if self.waiting.len() == WAITING_MAX {
            self.waiting.pop_front();
        }
        self.waiting.push_back((began, revision));
    }

    /// Whether [`Clock::confirm`] would begin a new span.
    pub(super) fn would_break(&self, reached: i64) -> bool {
        self.is_late && self.waiting.front().is_some_and(|(_, revision)| *revision <= reached)
    }

    /// Confirms the checks up to a revision that the archiver has reached.
    pub(super) fn confirm(&mut self, reached: i64) {
        while let Some((began, _)) = self.waiting.pop_front_if(|(_, revision)| *revision <= reached)
        {
            if std::mem::take(&mut self.is_late) {
                self.span.from_ms = self.floor_ms;
            }
            (self.span.to_ms, self.confirmed) = (began.time_ms, Some(began));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a clock that has confirmed revision 1 from 1001 to 2000, and a function that makes moments.
    fn started() -> (Clock, impl Fn(i64, i64) -> Moment) {
        let at = |monotonic_ms, time_ms| Moment { monotonic_ms, time_ms };
        let mut clock = Clock::new(0);
        confirm(&mut clock, at(1000, 1000), 1);
        assert_eq!(clock.span(), Span::default());
        assert_eq!(confirm(&mut clock, at(2000, 2000), 1), (1001, 2000));
        (clock, at)
    }

    fn confirm(clock: &mut Clock, began: Moment, revision: i64) -> (i64, i64) {
        clock.begin_check(began);
        clock.end_check(revision);
        clock.confirm(revision);
        (clock.span().from_ms, clock.span().to_ms)
    }

    #[test]
    fn only_a_late_revision_ends_a_span() {
        let (mut clock, at) = started();
        assert_eq!(confirm(&mut clock, at(90_000, 90_000), 1), (1001, 90_000));
        assert_eq!(clock.stamp(at(94_000, 94_000)), 94_001);
        assert_eq!(confirm(&mut clock, at(94_500, 94_500), 2), (1001, 94_500));
        clock.stamp(at(99_900, 99_900));
        assert_eq!(confirm(&mut clock, at(100_000, 100_000), 3), (0, 0));
        assert_eq!(confirm(&mut clock, at(101_000, 101_000), 3), (100_001, 101_000));
    }

    #[test]
    fn silent_watch_confirms_nothing() {
        let (mut clock, at) = started();
        clock.begin_check(at(3000, 3000));
        clock.end_check(2);
        clock.confirm(1);
        assert_eq!(clock.span().to_ms, 2000);
    }

    #[test]
    fn clock_set_back_keeps_order() {
        let (mut clock, at) = started();
        assert_eq!(clock.stamp(at(2100, 500)), 2001);
        assert_eq!(confirm(&mut clock, at(3000, 1400), 2), (1001, 2000));
        assert_eq!(clock.stamp(at(9000, 1500)), 2001);
        confirm(&mut clock, at(9600, 2100), 3);
        assert_eq!(confirm(&mut clock, at(9700, 2200), 3), (2101, 2200));
    }
}
