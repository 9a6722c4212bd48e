//! Lists an archive, and computes the revisions and times that it can restore.
//!
//! A *run* is a sequence of revisions for which no chunk is missing. The oldest base in a run is its *root*. A run is
//! restorable from its root on, and has one range for each span of confirmed times.

use std::ops::RangeInclusive;

use futures_util::{StreamExt as _, stream};
use serde_json::{Value, json};

use super::{
    Archive, ArchiveError, BaseName, ChunkName, READS_IN_FLIGHT, Reason, Span, TimelineId,
    TimelineName, time_text,
};

/// Restorable revisions and times of one timeline. Both ends are included.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Range {
    pub(crate) timeline: TimelineName,
    pub(crate) from_revision: i64,
    pub(crate) to_revision: i64,
    pub(crate) span: Span,
}

impl Range {
    pub(crate) fn json(&self) -> Value {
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
pub(super) struct Timeline {
    pub(super) name: TimelineName,
    /// Ascending.
    pub(super) chunks: Vec<ChunkName>,
    /// Bases that are known to belong to the timeline. They include each root.
    pub(super) bases: Vec<BaseName>,
}

impl Timeline {
    /// Returns the runs in ascending order. A base outside all chunks is a run of one revision.
    pub(super) fn runs(&self) -> Vec<RangeInclusive<i64>> {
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

    pub(super) fn root(&self, run: &RangeInclusive<i64>) -> Option<&BaseName> {
        let bases = self.bases.iter().filter(|base| run.contains(&base.identity.revision));
        bases.min_by_key(|base| (base.identity.revision, base.time_ms))
    }

    /// Returns the revisions from the first root to the end, with any missing ones.
    pub(super) fn extent(&self) -> Option<RangeInclusive<i64>> {
        let from = self.bases.iter().map(|base| base.identity.revision).min()?;
        Some(from..=*self.runs().last()?.end())
    }

    /// Orders timelines by their last sign of life. Two archivers may write two timelines of one cluster at once.
    pub(super) fn recency(&self) -> (i64, TimelineId) {
        let chunks = self.chunks.iter().map(|chunk| chunk.seen_ms.max(chunk.span.to_ms));
        let times = chunks.chain(self.bases.iter().map(|base| base.time_ms));
        (times.max().unwrap_or(0), self.name.id)
    }

    /// Orders timelines by their last confirmed time. An archiver that catches up sees old revisions late.
    pub(super) fn freshness(&self) -> (i64, TimelineId) {
        let chunks = self.chunks.iter().map(|chunk| chunk.span.to_ms);
        let times = chunks.chain(self.bases.iter().map(|base| base.time_ms));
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
        let range = |to_revision, from_ms: i64, to_ms| {
            let span = Span { from_ms: from_ms.max(root.time_ms), to_ms };
            Range { timeline, from_revision, to_revision, span }
        };
        let mut ranges: Vec<Range> = (self.chunks.iter())
            .filter(|it| (from_revision..=end).contains(&it.last) && it.span.to_ms >= root.time_ms)
            .map(|chunk| range(chunk.last, chunk.span.from_ms, chunk.span.to_ms))
            .collect();
        ranges.sort_unstable_by_key(|range| range.span);
        ranges.dedup_by(|next, range| {
            let joins = next.span.from_ms <= range.span.to_ms;
            if joins {
                range.span.to_ms = range.span.to_ms.max(next.span.to_ms);
                range.to_revision = range.to_revision.max(next.to_revision);
            } else {
                // The revisions of an outage count to the next range.
                next.to_revision = next.to_revision.max(range.to_revision);
                next.from_revision = (range.to_revision + 1).min(next.to_revision);
            }
            joins
        });
        match ranges.last_mut() {
            Some(last) => last.to_revision = end,
            None => ranges.push(range(end, root.time_ms, root.time_ms)),
        }
        ranges
    }

    /// Returns the revisions between two runs, after the first root.
    pub(super) fn missing(&self) -> Vec<RangeInclusive<i64>> {
        let runs = self.runs();
        let runs: Vec<_> = runs.iter().skip_while(|run| self.root(run).is_none()).collect();
        // A base alone may be ahead of the chunks, which are then not missing yet.
        let end = self.chunks.iter().map(|chunk| chunk.last).max().unwrap_or(0);
        let holes = runs.windows(2).map(|pair| pair[0].end() + 1..=*pair[1].start());
        holes.filter(|hole| *hole.end() <= end).collect()
    }

    /// Merges neighbouring chunks of a span. The ranges stay the same, but the names no longer name objects.
    fn condense(&mut self) {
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

/// The contents of an archive.
#[derive(Clone, Debug, Default)]
pub(crate) struct Catalog {
    pub(super) timelines: Vec<Timeline>,
    /// All bases, oldest first. A saved snapshot may no longer exist.
    pub(crate) bases: Vec<BaseName>,
}

impl Catalog {
    /// Returns the ranges in the order of their ends.
    pub(crate) fn ranges(&self) -> Vec<Range> {
        let mut ranges: Vec<Range> = self.timelines.iter().flat_map(Timeline::ranges).collect();
        ranges.sort_by_key(|range| (range.span.to_ms, range.timeline.id));
        ranges
    }

    /// Returns the revisions whose chunks are missing.
    pub(crate) fn missing(&self) -> Vec<(TimelineId, RangeInclusive<i64>)> {
        let of = |it: &Timeline| {
            let id = it.name.id;
            it.missing().into_iter().map(move |revisions| (id, revisions))
        };
        self.timelines.iter().flat_map(of).collect()
    }

    /// Explains why the archive has no range.
    pub(crate) fn lack_of_bases(&self) -> &'static str {
        if self.bases.iter().any(|base| base.is_saved) {
            "the snapshots that its files bases/*.link name are missing; copy them together with the archive"
        } else {
            "it has no base yet; run `quorate snapshot follow`"
        }
    }

    /// Returns the defect, if the timeline that was written last cannot be restored at all.
    pub(super) fn lost_end(&self) -> Option<String> {
        let (based, baseless): (Vec<_>, Vec<_>) =
            self.timelines.iter().partition(|timeline| !timeline.bases.is_empty());
        let restorable = based.iter().map(|timeline| timeline.recency()).max()?;
        let is_listed = |id| self.timelines.iter().any(|timeline| timeline.name.id == id);
        let unlisted = self.bases.iter().filter(|it| !it.is_saved && !is_listed(it.timeline));
        let lost = (baseless.iter().map(|timeline| (timeline.recency(), "a base")))
            .chain(unlisted.map(|it| ((it.time_ms, it.timeline), "its object in timelines/")));
        let ((_, id), lack) = lost.max().filter(|(recency, _)| *recency > restorable)?;
        Some(format!("the newest timeline {id} lacks {lack}"))
    }

    /// Whether the last revision of a timeline can be restored.
    pub(crate) fn reaches_end(&self, id: TimelineId) -> bool {
        let timeline = self.timelines.iter().find(|timeline| timeline.name.id == id);
        timeline.is_some_and(|it| it.runs().last().is_some_and(|run| it.root(run).is_some()))
    }

    /// Adds objects, and keeps only what the ranges need. Afterwards the catalog cannot serve a restore.
    pub(crate) fn note(&mut self, name: TimelineName, chunks: &[ChunkName], bases: &[BaseName]) {
        let found = self.timelines.iter().position(|timeline| timeline.name == name);
        let position = found.unwrap_or_else(|| {
            self.timelines.push(Timeline { name, chunks: Vec::new(), bases: Vec::new() });
            self.timelines.len() - 1
        });
        let timeline = &mut self.timelines[position];
        timeline.chunks.extend(chunks);
        timeline.bases.extend(bases);
        timeline.condense();
    }

    /// Adds another catalog, as [`Catalog::note`] does.
    pub(crate) fn merge(&mut self, other: &Self) {
        other.timelines.iter().for_each(|it| self.note(it.name, &it.chunks, &it.bases));
        self.timelines.iter_mut().for_each(Timeline::condense);
    }
}

impl Archive {
    /// Lists the archive. Reads a chunk only to prove that a saved snapshot is a root.
    pub(crate) async fn catalog(&self) -> Result<Catalog, ArchiveError> {
        self.check_format().await?;
        let bases = self.bases().await?;
        let mut timelines = Vec::new();
        for name in self.timelines().await? {
            let own = bases.iter().filter(|base| !base.is_saved && base.may_belong_to(&name));
            let (chunks, bases) = (self.chunks(name.id, 0).await?, own.copied().collect());
            timelines.push(Timeline { name, chunks, bases });
        }
        let mut saved: Vec<BaseName> = bases.iter().filter(|base| base.is_saved).copied().collect();
        let newest = saved.last().copied();
        saved.sort_by_key(|base| base.identity.revision);
        let mut alone = saved.clone();
        for timeline in &mut timelines {
            let covered = self.find_roots(timeline, &saved, newest).await?;
            alone.retain(|base| !covered.contains(base));
        }
        let checks = stream::iter(alone).map(async |base| (self.exists(&base).await, base));
        for (exists, base) in checks.buffered(READS_IN_FLIGHT).collect::<Vec<_>>().await {
            let (id, cluster, users) = (base.timeline, base.cluster, base.identity.users);
            let name = TimelineName { id, cluster, users, reason: Reason::Saved };
            timelines.extend(exists?.then(|| Timeline {
                name,
                chunks: Vec::new(),
                bases: vec![base],
            }));
        }
        Ok(Catalog { timelines, bases })
    }

    /// Adds the roots among `saved`, which ascend by revision. Returns the snapshots that the timeline covers.
    ///
    /// A snapshot after a root changes no range, so it needs no proof here. The exception is the `newest` snapshot:
    /// if it has another history, it may be the newest state.
    async fn find_roots(
        &self,
        timeline: &mut Timeline,
        saved: &[BaseName],
        newest: Option<BaseName>,
    ) -> Result<Vec<BaseName>, ArchiveError> {
        let (runs, name, mut covered) = (timeline.runs(), timeline.name, Vec::new());
        for base in saved.iter().filter(|base| base.may_belong_to(&name)) {
            let revision = base.identity.revision;
            let Some(run) = runs.iter().find(|run| run.contains(&revision)) else { continue };
            let has_root =
                timeline.root(run).is_some_and(|root| root.identity.revision <= revision);
            if has_root && Some(*base) != newest {
                covered.push(*base);
            } else if self.exists(base).await? && self.belongs(base, timeline).await? {
                covered.push(*base);
                timeline.bases.extend((!has_root).then_some(*base));
            }
        }
        Ok(covered)
    }
}

#[cfg(test)]
mod tests {
    use super::super::Identity;
    use super::*;

    /// Chunks are `(after, last, from_ms, to_ms)`, and bases are `(revision, time_ms)`.
    fn timeline(chunks: &[(i64, i64, i64, i64)], bases: &[(i64, i64)]) -> Timeline {
        let id = TimelineId::new(None);
        let chunk = |&(after, last, from_ms, to_ms)| ChunkName {
            after,
            last,
            seen_ms: to_ms,
            span: Span { from_ms, to_ms },
            writer: 1,
        };
        let base = |&(revision, time_ms)| {
            let identity = Identity { revision, fingerprint: 1, users: 2 };
            BaseName { time_ms, identity, cluster: 1, timeline: id, is_saved: false }
        };
        Timeline {
            name: TimelineName { id, cluster: 1, users: 2, reason: Reason::First },
            chunks: chunks.iter().map(chunk).collect(),
            bases: bases.iter().map(base).collect(),
        }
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
        assert_eq!(broken.missing(), [6..=7]);
        assert_ranges(broken, &[(2, 5, 10, 20), (9, 12, 35, 40), (14, 14, 45, 45)]);
    }
}
