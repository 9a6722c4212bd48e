//! Decides which states retention keeps, and proposes the rest for deletion. Pure.
//!
//! These states stay restorable:
//!
//! - all states from a kept snapshot on. A snapshot with an unreadable link counts as kept;
//! - the history before the oldest snapshot, until that snapshot is deleted;
//! - each open end, the newest state that is intact, and the end of each timeline that an archiver may be writing;
//! - each former lineage.
//!
//! A note says that a state is later, and not that it contains an earlier state. So a note alone expires nothing.

use std::collections::{BTreeMap, BTreeSet};

use super::gate::{Proposal, Victims};
use super::graph::{Answer, Defect, Graph};
use super::lineage::Lineages;
use super::order::Scope;
use super::outline::Outline;
use super::planner::ANY_BASE;
use super::timeline::Timeline;
use crate::tools::backup::archive::format::{BaseName, End, TimelineId};

/// The deletion of one snapshot.
pub(crate) struct Policy<'a> {
    graph: &'a Graph,
    /// The links to the snapshot's location, and the newest of them.
    links: &'a BTreeSet<BaseName>,
    pub(crate) deleted: BaseName,
    /// Release 0.2 gave a snapshot no rank, so its time counts instead.
    is_ranked: bool,
    lineages: Lineages<'a>,
    /// The timelines and saved snapshots of former lineages.
    pub(crate) former: BTreeSet<TimelineId>,
    announced: &'a Victims,
}

impl<'a> Policy<'a> {
    /// Returns `None` if the snapshot has no link.
    pub(crate) fn new(
        graph: &'a Graph,
        links: &'a BTreeSet<BaseName>,
        announced: &'a Victims,
    ) -> Answer<Option<Self>> {
        let Some(&deleted) = links.iter().max_by_key(|link| link.timeline) else { return Ok(None) };
        let is_ranked = !graph.facts[&deleted].is_unranked;
        let lineages = graph.lineages()?;
        let former = lineages.former();
        Ok(Some(Self { graph, links, deleted, is_ranked, lineages, former, announced }))
    }

    /// A snapshot that another deletion has announced is no root. But that deletion may be dead, so its history is no victim.
    pub(crate) fn propose(&self) -> Answer<Proposal<'_>> {
        let heads = self.heads()?;
        let mut kept = self.kept()?;
        let cuts = self.floors(&kept, &heads)?;
        let mut victims = Victims { bases: self.links.clone(), below: BTreeMap::new() };
        let is_below =
            |it: &BaseName| cuts.get(&it.timeline).is_some_and(|cut| it.identity.revision <= *cut);
        victims.bases.extend(self.expired_bases(&kept).into_iter().filter(is_below));
        for (id, chunks) in self.graph.outline.chunks() {
            let expired = chunks.iter().map(|chunk| chunk.last).filter(|last| *last < cuts[&id]);
            victims.below.extend(expired.max().map(|last| (id, last + 1)));
        }
        kept.retain(|link| !self.announced.bases.contains(link));
        Ok(Proposal {
            victims,
            floors: self.floors(&kept, &heads)?,
            announced: self.announced,
            deleted: self.deleted,
            is_last: !self.former.contains(&self.deleted.timeline) && !self.has_later_snapshot(),
            lineages: &self.lineages,
        })
    }

    /// Returns the links to the other snapshots with a quorum that exist, or may exist.
    pub(crate) fn kept(&self) -> Answer<Vec<BaseName>> {
        let mut kept = Vec::new();
        for link in self.graph.bases.iter().filter(|it| it.is_saved && !self.links.contains(it)) {
            if matches!(self.graph.defect(link), Some(Defect::Changed(_))) {
                self.graph.health(link)?;
            }
            kept.extend((!self.graph.is_gone(link)).then_some(*link));
        }
        Ok(kept)
    }

    /// Returns the oldest kept snapshot, if it was saved before the deleted one. Its user still wants that history.
    pub(crate) fn older(&self, kept: &[BaseName]) -> Option<BaseName> {
        let live = kept.iter().copied().filter(|link| !self.former.contains(&link.timeline));
        live.filter(|link| link.timeline.rank() <= self.deleted.timeline.rank()).min()
    }

    /// Whether a snapshot was saved after the deleted one, with or without a quorum. A user may delete the last on purpose.
    fn has_later_snapshot(&self) -> bool {
        let mut others = self
            .graph
            .outline
            .listing
            .links()
            .filter(|it| !self.links.contains(it) && !self.graph.is_gone(it));
        others.any(|link| link.timeline.rank() >= self.deleted.timeline.rank())
    }

    pub(crate) fn expires_history(&self, kept: &[BaseName]) -> bool {
        let is_former = self.former.contains(&self.deleted.timeline);
        !is_former && !self.deleted.may_be_stale && self.older(kept).is_none()
    }

    /// Returns the archiver's bases from before the deleted snapshot.
    fn expired_bases(&self, kept: &[BaseName]) -> Vec<BaseName> {
        let deleted = self.deleted;
        let outline = &self.graph.outline;
        let rank = deleted.timeline.rank();
        let earlier = outline.timelines.iter().filter(|it| !it.is_saved() && !it.is_empty());
        let last_rank = earlier.map(|it| it.name.id.rank()).filter(|other| *other < rank).max();
        let is_earlier = |base: &BaseName| {
            if !self.is_ranked {
                return base.time_ms <= deleted.time_ms;
            }
            // An archiver may have gone on with the last timeline after the snapshot.
            let has_ended = Some(base.timeline.rank()) < last_rank;
            let is_passed = has_ended || base.identity.revision <= deleted.identity.revision;
            base.timeline.rank() < rank && is_passed
        };
        // The deletion of that snapshot may store its copy again, under the same name.
        let is_copy = |base: &BaseName| {
            kept.iter().any(|it| (it.time_ms, it.identity) == (base.time_ms, base.identity))
        };
        let mut bases = outline.listing.bases.clone();
        bases.retain(|base| !base.is_saved && !self.former.contains(&base.timeline));
        bases.retain(|base| is_earlier(base) && !is_copy(base));
        bases
    }

    /// Returns the first revision that stays in each timeline. Nothing stays at `i64::MAX`.
    fn floors(&self, kept: &[BaseName], heads: &[End]) -> Answer<BTreeMap<TimelineId, i64>> {
        let mut floors: BTreeMap<TimelineId, i64> =
            self.graph.outline.chunks().map(|it| (it.0, 0)).collect();
        if !self.expires_history(kept) {
            return Ok(floors);
        }
        let expired = self.expired_bases(kept);
        let current = current(&self.graph.outline);
        let has_head = |id: TimelineId| heads.iter().any(|end| end.timeline() == id);
        for timeline in self.graph.outline.timelines.iter().filter(|timeline| !timeline.is_saved())
        {
            let id = timeline.name.id;
            let may_begin = current.contains(&id)
                && timeline.end() >= self.deleted.identity.revision
                && self.graph.homes(&self.deleted)?.iter().all(|home| home.timeline() != id);
            let awaits_base = timeline.bases.is_empty() && (may_begin || has_head(id));
            let awaits_base = awaits_base || timeline.is_empty() && current.contains(&id);
            let is_later = self.is_ranked && id.rank() >= self.deleted.timeline.rank();
            if awaits_base || is_later || self.is_kept_whole(timeline) {
                continue;
            }
            let own = timeline.bases.iter().filter(|it| !it.is_saved && !expired.contains(it));
            let mut revisions: Vec<i64> = own.map(|base| base.identity.revision).collect();
            revisions.extend(heads.iter().filter(|end| end.timeline() == id).map(End::revision));
            for link in kept {
                if self.may_precede(link, timeline)? {
                    revisions.push(link.identity.revision);
                }
            }
            floors.insert(id, revisions.into_iter().min().unwrap_or(i64::MAX));
        }
        // These chunks have arrived after the deletion of their timeline.
        for orphan in
            self.graph.outline.orphans.iter().filter(|it| !it.has_base && !has_head(it.id))
        {
            if current.iter().any(|other| other.rank() > orphan.id.rank()) {
                floors.insert(orphan.id, i64::MAX);
            }
        }
        Ok(floors)
    }

    /// Whether a timeline is former, and may still have a base. A user may repair a link, or put its snapshot back.
    fn is_kept_whole(&self, timeline: &Timeline) -> bool {
        let may_fit = |base: &BaseName| {
            self.former.contains(&base.timeline) && base.may_belong_to(&timeline.name)
        };
        let may_have_base =
            !timeline.bases.is_empty() || self.graph.outline.listing.bases.iter().any(may_fit);
        self.former.contains(&timeline.name.id) && may_have_base
    }

    /// Whether a timeline may have the state of a kept snapshot, or later states of its history.
    fn may_precede(&self, link: &BaseName, timeline: &Timeline) -> Answer<bool> {
        let name = timeline.name;
        let is_before_end =
            (link.identity.revision, link.identity.users) <= (timeline.end(), name.users);
        if link.cluster != name.cluster || !is_before_end || self.former.contains(&name.id) {
            return Ok(false);
        }
        if !self.former.contains(&link.timeline) {
            return Ok(true);
        }
        // A snapshot of a former lineage may be the source of a restore.
        let mut runs = self.graph.runs_of(name.id).iter();
        let is_unread = self.graph.facts[link].location.is_none()
            && runs.any(|it| it.has(link.identity.revision));
        Ok(is_unread || self.graph.homes(link)?.iter().any(|home| home.timeline() == name.id))
    }

    /// Returns the ends that may be the newest state after this deletion, whether the other deletions finish or not.
    fn heads(&self) -> Answer<Vec<End>> {
        let stays = |end: &End| match end {
            End::Base(base) => {
                !base.is_saved || !self.links.contains(base) && !self.announced.bases.contains(base)
            }
            End::Chunk(..) => true,
        };
        let mut heads = self
            .graph
            .open(self.graph.ends_in(Scope::Archive).into_iter().filter(stays).collect())?;
        heads.retain(|end| self.graph.sequence(end).is_some());
        let unannounced = |id, base: &BaseName| self.announced.spare(id, base);
        for is_allowed in [ANY_BASE, &unannounced] {
            let mut ends = self.graph.restorable_ends(is_allowed)?;
            // The snapshot itself may have the newest intact state, and a timeline may have that state, too.
            if self.has_later_snapshot()
                && self
                    .graph
                    .intact_heads(ends.clone(), is_allowed)?
                    .contains(&End::Base(self.deleted))
            {
                heads.extend(
                    self.graph
                        .homes(&self.deleted)?
                        .iter()
                        .map(|it| End::Base(self.deleted.copy_in(it.timeline()))),
                );
            }
            ends.retain(stays);
            let end_of = |id: &TimelineId| {
                ends.iter().filter(|it| it.timeline() == *id).max_by_key(|it| it.revision())
            };
            let current: Vec<&End> =
                current(&self.graph.outline).iter().filter_map(end_of).collect();
            // Archivers join the highest timeline. Notes show whether any other timeline is still open.
            heads.extend(current.iter().copied().max_by_key(|end| end.timeline()));
            heads.extend(current.iter().copied().max_by_key(|it| (it.revision(), it.timeline())));
            heads.extend(current.into_iter().filter(|end| self.graph.sequence(end).is_none()));
            heads.extend(self.graph.intact_heads(ends.clone(), is_allowed)?);
            // A user may go on to delete all snapshots. Then the archivers' furthest state counts, and each fork of it.
            ends.retain(|end| !matches!(end, End::Base(base) if base.is_saved));
            let archived = self.graph.intact_heads(ends, is_allowed)?;
            let Some(&furthest) =
                archived.iter().max_by_key(|it| (self.graph.position(it), it.timeline()))
            else {
                continue;
            };
            for end in archived {
                if end == furthest || self.graph.comes_from(&[furthest], &end)? == Some(false) {
                    heads.push(end);
                }
            }
        }
        Ok(heads)
    }
}

/// Returns the timelines that an archiver may be writing, and the newest timelines that have a base.
fn current(outline: &Outline) -> Vec<TimelineId> {
    let followed = || outline.timelines.iter().filter(|timeline| !timeline.is_saved());
    let based = || followed().filter(|timeline| !timeline.bases.is_empty());
    let mut current: Vec<TimelineId> = Vec::new();
    // Two archivers that begin at the same time give their timelines one rank.
    let ranks = [followed().next_back(), based().next_back()].map(|it| Some(it?.name.id.rank()));
    current.extend(followed().map(|it| it.name.id).filter(|id| ranks.contains(&Some(id.rank()))));
    // A timeline of a lower rank may have outlived them, unless its clock was wrong.
    let is_trusted = |timeline: &&Timeline| {
        let is_past = followed().next_back().is_some_and(|last| outline.has_break(timeline, last));
        !is_past && outline.setbacks().all(|(later, _)| later.rank() <= timeline.name.id.rank())
    };
    let by_clock = [
        followed().filter(is_trusted).max_by_key(|timeline| timeline.recency()),
        based().filter(is_trusted).max_by_key(|timeline| timeline.recency()),
    ];
    current.extend(by_clock.into_iter().flatten().map(|timeline| timeline.name.id));
    current
}
