//! Decides which states retention keeps, and proposes the rest for deletion. `gate` then checks that proposal. Pure.
//!
//! These states stay restorable:
//!
//! - All states from a kept snapshot on. A snapshot with an unreadable link counts as kept, because it may still exist.
//! - The history before the oldest snapshot, until that snapshot is deleted.
//! - Each open end, because a person may choose it in a doubt.
//! - The newest state that is intact, in case the later backups are corrupt.
//! - The end of each timeline that an archiver may be writing, because its next chunk needs a path.
//! - Each former lineage, because the later backups lack its data.
//!
//! An order note says that a state is later than another, and not that it contains the other's writes. For example, the
//! first backup of an empty cluster is later than all backups of the lost cluster before it. So a note alone never lets
//! history expire.

use std::collections::{BTreeMap, BTreeSet};

use super::gate::{Proposal, Victims};
use super::graph::{Answer, Defect, Graph, State};
use super::lineage::Lineages;
use super::order::Scope;
use super::outline::Outline;
use super::planner::ANY_BASE;
use super::timeline::Timeline;
use crate::archive::format::{BaseName, End, TimelineId};

/// The retention rules, applied to the deletion of one snapshot.
pub(crate) struct Policy<'a> {
    graph: &'a Graph,
    /// The links to the snapshot's location, and the newest of them.
    links: &'a BTreeSet<BaseName>,
    pub(crate) deleted: BaseName,
    /// Whether the deleted snapshot has a rank. Release 0.2 gave it none, so its time decides which bases are older.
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

    /// Proposes the victims, and the floors that the gate must protect.
    ///
    /// A concurrent deletion may have announced another snapshot. That snapshot can vanish at any moment, so it sets no
    /// floor. But its history is not proposed for deletion either: if the other process has crashed, the snapshot stays
    /// and needs its chunks. So the victims are computed with the announced snapshots, and the floors without them.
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
            // The object at the link's location is not the one that the link describes. Only a download tells whether a
            // user has replaced the snapshot, which is then gone, or whether it is corrupt, and so counts as kept.
            if matches!(self.graph.defect(link), Some(Defect::Changed(_))) {
                self.graph.health(link)?;
            }
            kept.extend((!self.graph.is_gone(link)).then_some(*link));
        }
        Ok(kept)
    }

    /// Returns the oldest kept snapshot of a live lineage, if it was saved before the deleted one. All states from a
    /// kept snapshot on must stay, so no history expires while such a snapshot exists.
    pub(crate) fn older(&self, kept: &[BaseName]) -> Option<BaseName> {
        let live = kept.iter().copied().filter(|link| !self.former.contains(&link.timeline));
        live.filter(|link| link.timeline.rank() <= self.deleted.timeline.rank()).min()
    }

    /// Whether another snapshot was saved after the deleted one, with or without a quorum.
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
            // In the last timeline that began before the snapshot, an archiver may have gone on and stored a base after
            // the snapshot. So the rank alone does not make a base of that timeline older; its revision must show it.
            let has_ended = Some(base.timeline.rank()) < last_rank;
            let is_passed = has_ended || base.identity.revision <= deleted.identity.revision;
            base.timeline.rank() < rank && is_passed
        };
        // This base may be the copy of a kept snapshot, left by a deletion of that snapshot that still runs or was
        // killed. When that deletion goes on or is repeated, it stores the copy under the same name and relies on it.
        // Deleting that name here could remove the only base of the timeline.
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
            // An archiver uploads chunks while its first base is still on its way. Such a timeline looks useless, but
            // becomes restorable when the base arrives, so it keeps all its chunks.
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
        // An archiver's upload can arrive after retention has deleted its timeline, which leaves chunks without a
        // timeline and without a base. Delete them once a timeline of a higher rank shows that archivers moved on.
        for orphan in
            self.graph.outline.orphans.iter().filter(|it| !it.has_base && !has_head(it.id))
        {
            if current.iter().any(|other| other.rank() > orphan.id.rank()) {
                floors.insert(orphan.id, i64::MAX);
            }
        }
        Ok(floors)
    }

    /// Whether a timeline belongs to a former lineage, and may still have a base.
    ///
    /// An unusable link counts as a base here, because a user may repair the link or put its snapshot back, and then
    /// needs the chunks.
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
        // The snapshot belongs to a former lineage, but the live cluster may have been restored from it, which makes it
        // a base of this timeline. If its link cannot be read, assume so wherever the timeline has its revision.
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
        // A concurrent deletion may finish or crash. So look for the newest restorable states twice: with all bases,
        // and without the announced ones.
        let unannounced = |id, base: &BaseName| self.announced.spare(id, base);
        for is_allowed in [ANY_BASE, &unannounced] {
            let mut ends = self.graph.restorable_ends(is_allowed)?;
            // If the later snapshots are corrupt, the deleted snapshot has the newest intact state. Keep that state in
            // each timeline that has it too. The name of a copy serves here only to give that timeline its floor.
            if self.has_later_snapshot()
                && self.may_be_newest(&self.graph.intact_heads(ends.clone(), is_allowed)?)?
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
            // Keep the ends that an archiver may continue. Archivers join the highest timeline, but another current
            // timeline may have more revisions. An end without an order note stays too, because nothing shows that its
            // writer has stopped.
            heads.extend(current.iter().copied().max_by_key(|end| end.timeline()));
            heads.extend(current.iter().copied().max_by_key(|it| (it.revision(), it.timeline())));
            heads.extend(current.into_iter().filter(|end| self.graph.sequence(end).is_none()));
            heads.extend(self.graph.intact_heads(ends.clone(), is_allowed)?);
            // The user may go on to delete all snapshots, and a restore then has only the archivers' objects. So keep
            // their furthest state, even if a snapshot is newer now. Also keep each end that forks from that state.
            // Otherwise the restore would take one branch without reporting the doubt.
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

    /// Whether the deleted snapshot lies in a timeline, is among the open ends, and has no successor among them.
    ///
    /// The order note of a later snapshot normally covers the deleted one. If that note is offline or corrupt, or an old
    /// release wrote none, both ends are open. A copy of the deleted snapshot would then be needless, and a deletion
    /// that may not write would fail. It is safe to do without the note if the rank and the time both show what the note
    /// would claim, and if the signatures show that the later snapshot descends from the deleted one.
    fn may_be_newest(&self, intact_heads: &[End]) -> Answer<bool> {
        let deleted = self.deleted;
        if !intact_heads.contains(&End::Base(deleted)) || self.graph.homes(&deleted)?.is_empty() {
            return Ok(false);
        }
        for end in intact_heads {
            let End::Base(link) = *end else { continue };
            let is_later =
                link.timeline.rank() > deleted.timeline.rank() && link.time_ms > deleted.time_ms;
            if !link.is_saved || !is_later {
                continue;
            }
            // The later snapshot may have compacted the deleted revision, which the chunks of a timeline still show.
            for state in self.graph.homes(&link)?.into_iter().chain([State::Base(link)]) {
                if self.graph.descends(state, State::Base(deleted))? == Some(true) {
                    return Ok(false);
                }
            }
        }
        Ok(true)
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
    // Archivers can write two timelines at once, and the one with the lower rank may have lived longer. So add the
    // timeline with the latest time, unless a break has ended it, or a later setback has put its clock in doubt.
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
