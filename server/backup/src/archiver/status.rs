//! The archiver's knowledge of the archive, its problems and its counters.

use std::collections::BTreeMap;
use std::rc::Rc;

use super::{Moment, OUTLINE_AGE_MS_MAX};
use crate::archive::{BaseName, ChunkName, DELAY_MS_MAX, Outline, Range, Reason, TimelineName};

/// The time in which the archiver normally reaches the revision of a saved snapshot.
const CATCH_UP_MS: i64 = 10 * 60 * 1000;

/// A part of the archiver that can have a problem. The status reports the first failing part in this order, because its
/// problem is the most likely cause of the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    Upload,
    Cluster,
    Base,
    Survey,
    Rival,
    Defects,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Counters {
    pub chunks: u64,
    pub chunk_bytes: u64,
    pub bases: u64,
    pub failures: u64,
    /// The defects that the last survey has found.
    pub defects: usize,
}

pub struct Status {
    started: Moment,
    /// The last survey, and all objects that this archiver has stored since.
    outline: Outline,
    /// The monotonic time of that survey.
    listed_ms: Option<i64>,
    /// The monotonic time at which the last session began.
    opened_ms: i64,
    /// The objects that this archiver has stored since the last survey began.
    recent: Outline,
    problems: BTreeMap<Part, String>,
    counters: Counters,
}

impl Status {
    pub(super) fn new(started: Moment) -> Self {
        Self {
            started,
            outline: Outline::default(),
            listed_ms: None,
            opened_ms: started.monotonic_ms,
            recent: Outline::default(),
            problems: BTreeMap::new(),
            counters: Counters::default(),
        }
    }

    pub fn outline(&self) -> &Outline {
        &self.outline
    }

    pub fn counters(&self) -> Counters {
        self.counters
    }

    pub fn problem(&self) -> Option<&String> {
        self.problems.values().next()
    }

    /// Returns the part that has [`Status::problem`].
    pub fn failing_part(&self) -> Option<Part> {
        self.problems.keys().next().copied()
    }

    /// Returns the ranges in the order of their ends.
    ///
    /// A snapshot from a saver whose clock is ahead is left out. It would look like the newest backup, and hide that
    /// the archiver lags.
    pub fn ranges(&self, now: Moment) -> Vec<Range> {
        let mut ranges = self.outline.ranges();
        ranges.retain(|it| it.timeline.reason != Reason::Saved || !is_future(it, now));
        ranges
    }

    /// Returns the age of the newest restorable moment among `ranges`. Times of a clock that is ahead do not count.
    pub fn lag_ms(&self, ranges: &[Range], now: Moment) -> i64 {
        match ranges.iter().rfind(|range| !is_future(range, now)) {
            Some(newest) => (now.time_ms - newest.span.to_ms).max(0),
            None => now.monotonic_ms - self.started.monotonic_ms,
        }
    }

    /// Reports a problem with its remedy. Logs it only if it is new.
    pub(super) fn fail(&mut self, part: Part, problem: String) {
        self.counters.failures += u64::from(part != Part::Defects);
        if self.problems.get(&part) != Some(&problem) {
            tracing::warn!(problem, "the archiver has a problem");
        }
        self.problems.insert(part, problem);
    }

    pub(super) fn succeed(&mut self, part: Part) {
        if self.problems.remove(&part).is_some() && self.problems.is_empty() {
            tracing::info!("the archiver works again");
        }
    }

    pub(super) fn add_chunk(&mut self, timeline: TimelineName, name: ChunkName, size_bytes: u64) {
        self.outline.add(timeline, &[name], &[]);
        self.recent.add(timeline, &[name], &[]);
        self.counters.chunks += 1;
        self.counters.chunk_bytes += size_bytes;
    }

    pub(super) fn add_base(&mut self, timeline: TimelineName, name: BaseName) {
        self.outline.add(timeline, &[], &[name]);
        self.recent.add(timeline, &[], &[name]);
        self.counters.bases += 1;
    }

    pub(super) fn opened(&mut self, now: Moment) {
        self.opened_ms = now.monotonic_ms;
    }

    /// Returns the known outline, with which the survey may skip listing the chunks. `None` demands a full listing.
    pub(super) fn begin_survey(&mut self, now: Moment) -> Option<Rc<Outline>> {
        self.recent = Outline::default();
        // Listing all chunks is expensive, and mainly finds the late uploads of a previous archiver. These arrive early
        // in a session. So the pause between two full listings doubles as the session ages, up to a limit.
        let is_young = self.listed_ms.is_some_and(|listed_ms| {
            now.monotonic_ms - listed_ms < OUTLINE_AGE_MS_MAX.min(listed_ms - self.opened_ms)
        });
        // A new snapshot shows as a range of its own until a full listing finds that the chunks have reached it. So
        // keep listing while such a snapshot is recent.
        let is_ahead = self.outline.ranges().iter().any(|range| {
            range.timeline.reason == Reason::Saved
                && (now.time_ms - range.span.to_ms).abs() < CATCH_UP_MS
        });
        (is_young && !is_ahead).then(|| Rc::new(self.outline.clone()))
    }

    pub(super) fn surveyed(&mut self, now: Moment, mut outline: Outline) {
        outline.extend(&self.recent);
        let defects = outline.defects();
        self.counters.defects = defects.len();
        match defects.first() {
            None => self.succeed(Part::Defects),
            Some(first) => self.fail(
                Part::Defects,
                format!(
                    "the archive has defects ({}), so some points cannot be restored: {first}; \
                     `quorate snapshot status` shows the points that can",
                    defects.len()
                ),
            ),
        }
        self.outline = outline;
        self.listed_ms = Some(now.monotonic_ms);
    }
}

fn is_future(range: &Range, now: Moment) -> bool {
    range.span.to_ms - now.time_ms > DELAY_MS_MAX
}
