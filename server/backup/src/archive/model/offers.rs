//! Cuts each timeline down to the states that have a path, and places the saved snapshots. Pure.

use std::cmp::Reverse;

use super::graph::{Answer, Graph};
use super::outline::Outline;
use super::planner::{ANY_BASE, Reachable};
use super::timeline::Timeline;
use crate::archive::format::{BaseName, ChunkName, Span};

impl Graph {
    /// Returns the outline with its ranges. That reads the chunks at which runs and roots join.
    pub(crate) fn outline_with_offers(&self) -> Answer<Outline> {
        self.read_joints()?;
        let mut outline = self.outline.clone();
        for timeline in &mut outline.timelines {
            timeline.bases.retain(|base| self.defect(base).is_none());
            let offer = self.offer(timeline)?;
            timeline.bases.extend(offer.bases.iter().filter(|base| base.is_saved));
            timeline.root_times_ms.clone_from(&offer.root_times_ms);
            outline.offers.push(offer);
        }

        // Each snapshot that lies in none of these parts is a timeline of one revision.
        let mut links: Vec<BaseName> =
            self.bases.iter().copied().filter(|base| base.is_saved).collect();
        outline.snapshots = links.iter().copied().map(Timeline::of_saved).collect();
        links.retain(|link| self.defect(link).is_none());
        links.sort_by_key(|link| Reverse(link.timeline));
        let mut alone = Vec::new();
        for (position, link) in links.into_iter().enumerate() {
            if !self.place_snapshot(&mut outline, link, position == 0)? {
                alone.push(Timeline::of_saved(link));
            }
        }
        outline.offers.extend(alone.iter().rev().cloned());
        outline.timelines.extend(alone.into_iter().rev());

        // A snapshot without a quorum lies in no timeline.
        let stale = outline.listing.stale.iter().filter(|link| !self.is_gone(link));
        outline.stale = stale.copied().map(Timeline::of_saved).collect();
        outline.stale.sort_by_key(|timeline| timeline.name.id);
        let usable =
            outline.stale.iter().filter(|timeline| self.defect(&timeline.bases[0]).is_none());
        outline.without_quorum = usable.flat_map(Timeline::ranges).collect();
        Ok(outline)
    }

    /// Reads both ends of each run at once. The planner would ask for most of them one by one.
    fn read_joints(&self) -> Answer<()> {
        let ends = self
            .runs
            .iter()
            .flat_map(|it| [it.chunks[0], it.last_chunk()].map(|name| (it.timeline(), name)));
        self.read_all(ends)
    }

    /// Returns the revisions and times of a timeline whose states have a path. Its names no longer name objects.
    pub(super) fn offer(&self, timeline: &Timeline) -> Answer<Timeline> {
        let id = timeline.name.id;
        let own = timeline.bases.iter().filter(|it| it.timeline == id && self.defect(it).is_none());
        let mut offer = Timeline::new(timeline.name, Vec::new(), own.copied().collect());
        for Reachable { run, from, root } in self.reachable(id, ANY_BASE)? {
            let times = Span { from_ms: self.seen_ms(run, from)?, to_ms: i64::MAX };
            offer.chunks.extend(run.chunks.iter().filter(|it| it.last >= from).map(|it| {
                ChunkName {
                    after: it.after.max(from),
                    span: it.span.overlap(times).unwrap_or_default(),
                    ..*it
                }
            }));
            offer.bases.extend(root.filter(|root| !offer.bases.contains(root)));
            for base in offer.bases.iter().filter(|base| base.identity.revision == from) {
                let time_ms = offer.root_times_ms.entry(*base).or_insert(i64::MAX);
                *time_ms = times.from_ms.min(*time_ms);
            }
        }
        offer.condense();
        Ok(offer)
    }

    /// Returns whether a saved snapshot lies in a timeline. Otherwise it becomes a timeline of its own.
    ///
    /// If a timeline already offers the snapshot's revision, the snapshot changes no range, so the chunk that would
    /// prove the match is not read. The newest snapshot is always compared: if the cluster was rolled back before that
    /// save, the snapshot has another history, and may be the newest state.
    fn place_snapshot(
        &self,
        outline: &mut Outline,
        link: BaseName,
        is_newest: bool,
    ) -> Answer<bool> {
        let revision = link.identity.revision;
        let mut offers = outline
            .offers
            .iter()
            .filter(|it| link.may_belong_to(&it.name) && !it.bases.contains(&link));
        if !is_newest && offers.any(|offer| offer.runs().iter().any(|run| run.contains(&revision)))
        {
            return Ok(true);
        }
        let homes = self.homes(&link)?;
        if homes.is_empty() {
            let runs = self.runs.iter().filter(|it| link.may_belong_to(&it.segment.timeline));
            let mut locks = runs.filter_map(|run| self.lock(run.state(revision)).ok().flatten());
            outline.missing_key = locks.next().or(outline.missing_key.take());
        }
        let mut is_within = false;
        for timeline in outline
            .timelines
            .iter_mut()
            .filter(|it| homes.iter().any(|home| home.timeline() == it.name.id))
        {
            // The newest snapshot has an earlier state of this timeline, but a later time than its end. The cluster may
            // have been rolled back to that state, with no write since. Keep the snapshot apart, so that it can be a
            // rival.
            let may_be_rollback =
                is_newest && revision < timeline.end() && link.time_ms > timeline.recency().0;
            if !may_be_rollback {
                is_within = true;
                timeline.saved_rank = timeline.saved_rank.max(link.timeline.rank());
            }
        }
        Ok(is_within)
    }
}
