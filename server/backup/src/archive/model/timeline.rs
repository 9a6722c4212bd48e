//! Computes the revisions and times that one timeline can restore.
//!
//! The ranges follow from names alone, once `offers` has cut the timeline down to the states that have a path. Each
//! sequence of revisions without a hole begins with a base, its *root*. The sequence has one range for each span of
//! confirmed times, so an outage of the archiver splits a range although no revision is missing.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use serde_json::{Value, json};

use crate::archive::format::{
    BaseName, ChunkName, Reason, Span, TimelineId, TimelineName, time_text,
};

/// Restorable revisions and times of one timeline. Both ends are included.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Range {
    pub timeline: TimelineName,
    pub from_revision: i64,
    pub to_revision: i64,
    pub span: Span,
}

impl Range {
    pub fn json(&self) -> Value {
        json!({
            "timeline": self.timeline.id.to_string(),
            "from_revision": self.from_revision,
            "to_revision": self.to_revision,
            "from_time": time_text(self.span.from_ms),
            "to_time": time_text(self.span.to_ms),
        })
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Timeline {
    pub(crate) name: TimelineName,
    /// Ascending.
    pub(crate) chunks: Vec<ChunkName>,
    /// Bases that are known to belong to the timeline. They include each root.
    pub(crate) bases: Vec<BaseName>,
    /// The times at which a segment has seen the revisions of the roots.
    pub(super) root_times_ms: BTreeMap<BaseName, i64>,
    /// The highest rank of a saved snapshot that is proven to belong to the timeline, or 0.
    pub(super) saved_rank: u64,
}

impl Timeline {
    pub(super) fn new(name: TimelineName, chunks: Vec<ChunkName>, bases: Vec<BaseName>) -> Self {
        Self { name, chunks, bases, root_times_ms: BTreeMap::new(), saved_rank: 0 }
    }

    /// Returns the timeline that has only a saved snapshot.
    pub(super) fn of_saved(base: BaseName) -> Self {
        let (id, cluster, users) = (base.timeline, base.cluster, base.identity.users);
        Self::new(
            TimelineName { id, cluster, users, reason: Reason::Saved },
            Vec::new(),
            vec![base],
        )
    }

    /// Whether the timeline is only a saved snapshot.
    pub(super) fn is_saved(&self) -> bool {
        self.name.reason == Reason::Saved
    }

    /// Whether the timeline is only a snapshot that was saved without a quorum.
    pub(super) fn may_be_stale(&self) -> bool {
        self.bases.iter().any(|base| base.may_be_stale)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.chunks.is_empty() && self.bases.is_empty()
    }

    /// Returns the last revision, restorable or not.
    pub(super) fn end(&self) -> i64 {
        let bases = self.bases.iter().map(|base| base.identity.revision);
        self.chunks.iter().map(|chunk| chunk.last).chain(bases).max().unwrap_or(0)
    }

    fn time_ms(&self, base: &BaseName) -> i64 {
        self.root_times_ms.get(base).copied().unwrap_or(base.time_ms)
    }

    /// Returns the runs in ascending order. A base outside all chunks is a run of one revision.
    pub(crate) fn runs(&self) -> Vec<RangeInclusive<i64>> {
        let bases = self.bases.iter().map(|base| (base.identity.revision, base.identity.revision));
        let mut parts: Vec<_> =
            self.chunks.iter().map(|it| (it.after, it.last)).chain(bases).collect();
        parts.sort_unstable();
        parts.dedup_by(|next, run| {
            let joins = next.0 <= run.1;
            run.1 = if joins { run.1.max(next.1) } else { run.1 };
            joins
        });
        parts.into_iter().map(|(from, to)| from..=to).collect()
    }

    pub(crate) fn root(&self, run: &RangeInclusive<i64>) -> Option<&BaseName> {
        let bases = self.bases.iter().filter(|base| run.contains(&base.identity.revision));
        bases.min_by_key(|base| (base.identity.revision, self.time_ms(base)))
    }

    /// Returns the revisions from the first root to the end, with any missing ones.
    pub(super) fn extent(&self) -> Option<RangeInclusive<i64>> {
        let from = self.bases.iter().map(|base| base.identity.revision).min()?;
        Some(from..=self.end())
    }

    /// Orders timelines by their last sign of life: the latest time in any name, confirmed or not.
    pub(super) fn recency(&self) -> (i64, TimelineId) {
        let chunks = self.chunks.iter().map(ChunkName::latest_ms);
        let times =
            chunks.chain(self.bases.iter().map(|base| base.time_ms.min(self.time_ms(base))));
        (times.max().unwrap_or(0), self.name.id)
    }

    /// Orders timelines by the last time at which they were known to be up to date.
    ///
    /// An archiver that catches up after an outage gives old revisions new times. Such a timeline has a recent sign of
    /// life, but must not look newer than a snapshot that was saved during the outage.
    pub(super) fn freshness(&self) -> (i64, TimelineId) {
        let chunks = self.chunks.iter().map(|chunk| chunk.span.to_ms);
        let times =
            chunks.chain(self.bases.iter().map(|base| base.time_ms.min(self.time_ms(base))));
        (times.max().unwrap_or(0), self.name.id)
    }

    pub(super) fn ranges(&self) -> Vec<Range> {
        let runs = self.runs();
        runs.iter()
            .filter_map(|run| Some(self.ranges_of(self.root(run)?, *run.end())))
            .flatten()
            .collect()
    }

    fn ranges_of(&self, root: &BaseName, end: i64) -> Vec<Range> {
        let (timeline, from_revision) = (self.name, root.identity.revision);
        let root_ms = self.time_ms(root);
        let range = |to_revision, from_ms: i64, to_ms| {
            let span = Span { from_ms: from_ms.max(root_ms), to_ms };
            Range { timeline, from_revision, to_revision, span }
        };
        let mut ranges: Vec<Range> = (self.chunks.iter())
            .filter(|it| (from_revision..=end).contains(&it.last) && it.span.to_ms >= root_ms)
            .map(|chunk| range(chunk.last, chunk.span.from_ms, chunk.span.to_ms))
            .collect();
        ranges.sort_unstable_by_key(|range| range.span);
        ranges.dedup_by(|next, range| {
            let joins = next.span.from_ms <= range.span.to_ms;
            if joins {
                range.span.to_ms = range.span.to_ms.max(next.span.to_ms);
                range.to_revision = range.to_revision.max(next.to_revision);
            } else {
                // No span has the revisions that the archiver saw after an outage. They are restorable by number, so
                // they count to the next range.
                next.to_revision = next.to_revision.max(range.to_revision);
                next.from_revision = (range.to_revision + 1).min(next.to_revision);
            }
            joins
        });
        match ranges.last_mut() {
            Some(last) => last.to_revision = end,
            None => ranges.push({
                // A snapshot has the state of its own time, whatever the chunks say.
                let span = Span { from_ms: root.time_ms, to_ms: root.time_ms };
                Range { timeline, from_revision, to_revision: end, span }
            }),
        }
        ranges
    }

    /// Returns the revisions between two runs, after the first root.
    pub(super) fn missing(&self) -> Vec<RangeInclusive<i64>> {
        let runs = self.runs();
        let runs: Vec<_> = runs.iter().skip_while(|run| self.root(run).is_none()).collect();
        // An archiver may store a base before its chunks have reached that revision. The hole before such a base is no
        // defect, so only holes up to the last chunk count.
        let end = self.chunks.iter().map(|chunk| chunk.last).max().unwrap_or(0);
        let holes = runs.windows(2).map(|pair| pair[0].end() + 1..=*pair[1].start());
        holes.filter(|hole| *hole.end() <= end).collect()
    }

    /// Merges neighbouring chunks of a span, to save memory. The ranges stay the same, but the resulting names belong
    /// to no stored objects, and must not be used for reads.
    pub(super) fn condense(&mut self) {
        self.chunks.sort_unstable_by_key(|chunk| (chunk.span.from_ms, chunk.after));
        self.chunks.dedup_by(|next, chunk| {
            let joins = next.span.from_ms == chunk.span.from_ms && next.after <= chunk.last;
            if joins {
                chunk.last = chunk.last.max(next.last);
                chunk.seen_ms = chunk.seen_ms.max(next.seen_ms);
                chunk.span.to_ms = chunk.span.to_ms.max(next.span.to_ms);
            }
            joins
        });
        self.chunks.sort_unstable();
        self.chunks.shrink_to_fit();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::archive::format::Identity;

    /// Chunks are `(after, last, from_ms, to_ms)`, and bases are `(revision, time_ms)`.
    fn timeline(chunks: &[(i64, i64, i64, i64)], bases: &[(i64, i64)]) -> Timeline {
        let id = TimelineId::above(None, 1, 1);
        let chunk = |&(after, last, from_ms, to_ms)| ChunkName {
            after,
            last,
            seen_ms: to_ms,
            span: Span { from_ms, to_ms },
            writer: 1,
        };
        let base = |&(revision, time_ms)| {
            let identity = Identity { revision, fingerprint: 1, users: 2 };
            BaseName {
                time_ms,
                identity,
                cluster: 1,
                timeline: id,
                is_saved: false,
                may_be_stale: false,
            }
        };
        let name = TimelineName { id, cluster: 1, users: 2, reason: Reason::First };
        Timeline::new(name, chunks.iter().map(chunk).collect(), bases.iter().map(base).collect())
    }

    fn assert_ranges(mut timeline: Timeline, expected: &[(i64, i64, i64, i64)]) {
        for _ in 0..2 {
            let numbers =
                |it: Range| (it.from_revision, it.to_revision, it.span.from_ms, it.span.to_ms);
            assert_eq!(timeline.ranges().into_iter().map(numbers).collect::<Vec<_>>(), expected);
            timeline.condense();
        }
    }

    #[test]
    fn outage_splits_times_but_not_revisions() {
        let chunks = [(2, 5, 10, 20), (5, 5, 10, 30), (5, 8, 0, 0), (8, 9, 50, 60), (9, 11, 0, 0)];
        assert_ranges(timeline(&chunks, &[(3, 12)]), &[(3, 5, 12, 30), (6, 11, 50, 60)]);
    }

    #[test]
    fn second_archiver_covers_an_outage() {
        let chunks = [(2, 5, 10, 30), (4, 8, 25, 55), (5, 9, 50, 60)];
        assert_ranges(timeline(&chunks, &[(2, 10)]), &[(2, 9, 10, 60)]);
    }

    #[test]
    fn catching_up_is_older_than_a_snapshot() {
        let mut late = timeline(&[(2, 5, 10, 20), (5, 8, 10, 20)], &[(2, 10)]);
        late.chunks[1].seen_ms = 90;
        assert!(late.freshness() < timeline(&[], &[(30, 50)]).freshness());
    }

    #[test]
    fn missing_chunk_ends_range_until_next_base() {
        let broken = timeline(&[(2, 5, 10, 20), (7, 12, 10, 40)], &[(2, 10), (9, 35), (14, 45)]);
        assert_eq!(broken.missing(), [RangeInclusive::new(6, 7)]);
        assert_ranges(broken, &[(2, 5, 10, 20), (9, 12, 35, 40), (14, 14, 45, 45)]);
    }
}
