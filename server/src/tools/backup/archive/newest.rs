//! Finds the timeline with the newest state among the ends that releases up to 0.4 have written.
//!
//! **These rules are frozen.** They infer an order that later writers record; see [`order`](super::order).
//!
//! The highest rank began last, so it normally has the newest state. But two archivers may write two timelines for a
//! while, and the one that began first may live longer. Clocks cannot settle that alone, because they jump. So a
//! timeline is the newest only if ranks, revisions and times agree, or if the archive explains their difference.
//!
//! [`Archive::facts`] gathers what the archive shows of two timelines, and [`Facts::case`] chooses without I/O.
//!
//! A snapshot that was saved without a quorum may have any age, so neither its rank nor its time makes it the newest.
//! If it has a state that its cluster's other backups lack, only a user can choose.

use std::cmp::{Ordering, Reverse};

use super::chunk::Chunk;
use super::graph::State;
use super::timeline::Timeline;
use super::{Archive, ArchiveError, Catalog, NO_ROWS, Signature, TimelineId, TimelineName, usable};

/// The timelines that have a base.
pub(super) struct Order<'a> {
    /// Begins with the newest. Has snapshots without a quorum only if the archive has nothing else.
    pub(super) timelines: Vec<&'a Timeline>,
    /// A timeline that may be newer than the first one.
    pub(super) rival: Option<&'a Timeline>,
}

/// The facts about a *higher* timeline, and a *lower* timeline whose rank is not above that.
#[derive(Clone, Copy, Debug)]
struct Facts {
    higher: Side,
    lower: Side,
    is_same_cluster: bool,
    is_same_rank: bool,
    /// The last revision of the lower timeline, compared with that of the higher.
    end: Ordering,
    /// The version of the lower timeline's users, compared with that of the higher.
    users: Ordering,
    /// Whether the last revision of the higher timeline lies between the lower timeline's root and its end.
    is_overlapping: bool,
    /// Whether the lower timeline goes on from the last keys of the higher, if any object shows that.
    passes_end: Option<bool>,
    /// Whether the lower timeline has the later time, and no clock was set back in between.
    is_later_by_clock: bool,
    /// See [`Catalog::has_break`].
    has_break: bool,
    /// See [`Catalog::has_sibling`].
    has_sibling: bool,
}

/// The facts about one of the two timelines.
#[derive(Clone, Copy, Debug, Default)]
struct Side {
    /// Whether the timeline is only a saved snapshot.
    is_saved: bool,
    begins_with_break: bool,
    /// Whether a snapshot that ranks above the higher timeline belongs to this timeline.
    is_saved_later: bool,
    /// Whether all bases have a revision without rows, as after a bump.
    is_bumped: bool,
    /// Whether any revision follows the first base.
    has_writes: bool,
}

/// The reason for which one of two timelines is the newer, or for which that is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Case {
    /// An archiver has found that the cluster left the lower timeline.
    Break,
    /// Nothing contradicts the ranks.
    Ranks,
    /// The lower timeline has more revisions, but of another history, and the clock agrees with the ranks.
    RolledBack,
    /// A snapshot has found the cluster in the higher timeline, so the lower timeline's clock was wrong.
    SavedInHigher,
    /// The lower timeline has a later time, but neither later keys nor later users.
    OnlyClockAhead,

    /// The higher timeline is a snapshot, and a later snapshot has found the cluster in the lower timeline.
    SavedInLower,
    /// The lower timeline goes on after the end of the higher timeline.
    Outlived,
    /// Release 0.2 could not prove a snapshot of a bumped revision, although an archiver followed that cluster.
    BumpedSnapshot,

    /// One timeline has the later keys, and the other has the later users.
    KeysAgainstUsers,
    /// A snapshot has an earlier state of the lower timeline. The cluster went back, or the saver's clock is ahead.
    EarlierSnapshot,
    /// The lower timeline has more revisions, later users or another cluster, and nothing shows a restore since.
    UnexplainedLead,
    /// Only a clock favours the lower timeline, and that clock may be right.
    ClockAgainstRanks,
    /// The lower timeline goes on after the end of the higher timeline, and the break between them may be false.
    DoubtfulBreak,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Newer {
    Higher,
    Lower,
    Unknown,
}

impl Case {
    fn newer(self) -> Newer {
        match self {
            Self::Break
            | Self::Ranks
            | Self::RolledBack
            | Self::SavedInHigher
            | Self::OnlyClockAhead => Newer::Higher,
            Self::SavedInLower | Self::Outlived | Self::BumpedSnapshot => Newer::Lower,
            Self::KeysAgainstUsers
            | Self::EarlierSnapshot
            | Self::UnexplainedLead
            | Self::ClockAgainstRanks
            | Self::DoubtfulBreak => Newer::Unknown,
        }
    }
}

impl Facts {
    fn case(&self) -> Case {
        if self.higher.is_saved && self.lower.is_saved_later {
            return Case::SavedInLower;
        }
        if self.is_past() {
            let may_go_on = self.may_have_false_break() && self.passes_end == Some(true);
            return if may_go_on { Case::DoubtfulBreak } else { Case::Break };
        }
        if self.goes_further() && (self.is_overlapping || self.passes_end.is_some()) {
            return self.case_of_overlap();
        }
        if self.has_unexplained_lead() {
            return Case::UnexplainedLead;
        }
        if self.has_break {
            return Case::Break;
        }
        if self.is_later_by_clock { self.case_of_later_clock() } else { Case::Ranks }
    }

    /// Whether a break has ended the lower timeline.
    fn is_past(&self) -> bool {
        // Two archivers may record one break under two ranks, if a snapshot was saved between their listings.
        let may_be_twin = self.lower.begins_with_break && self.is_later_by_clock;
        self.has_break && !may_be_twin
    }

    /// Whether a lower timeline that has the last keys of the higher may be more than an abandoned history.
    ///
    /// An archiver may have compared the cluster with a sibling, or with a late chunk from before a rollback. Another
    /// archiver then goes on with the lower timeline, which gets later times and the writes of the higher timeline.
    fn may_have_false_break(&self) -> bool {
        let is_confirmed = self.higher.is_saved_later && !self.lower.is_saved_later;
        let is_suspect = self.has_sibling || self.is_later_by_clock || self.higher.has_writes;
        is_suspect && !is_confirmed
    }

    /// Whether the lower timeline may have outlived the higher one in the same history.
    fn goes_further(&self) -> bool {
        self.is_same_cluster && self.users.is_le() && self.end.is_gt()
    }

    fn case_of_overlap(&self) -> Case {
        match (self.passes_end, self.is_later_by_clock) {
            (Some(true), _) | (None, true) if self.users.is_ne() => Case::KeysAgainstUsers,
            (Some(true), false) if self.higher.is_saved => Case::EarlierSnapshot,
            (Some(true), _) | (None, true) => Case::Outlived,
            (Some(false), false) => Case::RolledBack,
            (Some(false), true) => Case::ClockAgainstRanks,
            (None, false) => Case::UnexplainedLead,
        }
    }

    /// Whether the lower timeline has a state that only a restore could make the older one.
    ///
    /// Ranks order the beginnings of timelines, not their ends. So they show a restore only if they differ, and if
    /// the lower timeline had its lead when it began.
    fn has_unexplained_lead(&self) -> bool {
        let has_other_origin = !self.is_same_cluster || self.users.is_gt();
        let has_lead = has_other_origin || self.end.is_gt();
        let led_from_start = has_other_origin || self.lower.is_saved;
        let is_ordered = !self.is_same_rank || self.higher.is_saved_later;
        has_lead && !(led_from_start && is_ordered)
    }

    fn case_of_later_clock(&self) -> Case {
        let is_not_ahead = self.is_same_cluster && self.users.is_le() && self.end.is_le();
        let is_same_end = self.is_same_cluster && self.users.is_eq() && self.end.is_eq();
        if self.higher.is_saved_later {
            Case::SavedInHigher
        } else if is_not_ahead && !self.higher.is_saved {
            Case::OnlyClockAhead
        } else if is_same_end && self.higher.is_bumped {
            Case::BumpedSnapshot
        } else {
            Case::ClockAgainstRanks
        }
    }
}

impl Archive {
    pub(super) async fn order<'a>(&self, catalog: &'a Catalog) -> Result<Order<'a>, ArchiveError> {
        let mut ranked: Vec<&Timeline> =
            catalog.timelines.iter().filter(|timeline| !timeline.bases.is_empty()).collect();
        if ranked.is_empty() {
            return Ok(order_of_stale(catalog));
        }
        ranked.sort_by_cached_key(|it| Reverse((it.name.id.rank(), it.freshness())));

        // Go down the ranks, and take each timeline that is newer than the best so far.
        let mut newest = 0;
        let mut rival = None;
        let mut timelines = ranked.clone();
        for (position, &lower) in ranked.iter().enumerate().skip(1) {
            match self.facts(catalog, ranked[newest], lower).await?.case().newer() {
                Newer::Higher => {}
                Newer::Lower => {
                    timelines[..=position].rotate_right(1);
                    newest = position;
                    rival = None;
                }
                Newer::Unknown if self.are_one_snapshot(catalog, ranked[newest], lower).await? => {}
                Newer::Unknown => rival = rival.or(Some(lower)),
            }
        }

        // The cases are not transitive, so the result must also be newer than each timeline above it.
        for &higher in &ranked[..newest] {
            if self.facts(catalog, higher, ranked[newest]).await?.case().newer() != Newer::Lower {
                rival = rival.or(Some(higher));
            }
        }

        // A backup that began after a snapshot without a quorum shows the cluster at a later moment.
        let last_rank = timelines[0].name.id.rank().max(timelines[0].saved_rank);
        for stale in catalog.stale.iter().rev().filter(|it| it.name.id.rank() >= last_rank) {
            let mut own = timelines.clone();
            own.retain(|timeline| timeline.name.cluster == stale.name.cluster);
            if rival.is_none() && self.goes_beyond(stale, &own).await? {
                rival = Some(stale);
            }
        }
        Ok(Order { timelines, rival })
    }

    /// Whether two timelines have only one base each, with equal keys and users. Their order then changes no result.
    async fn are_one_snapshot(
        &self,
        catalog: &Catalog,
        one: &Timeline,
        other: &Timeline,
    ) -> Result<bool, ArchiveError> {
        let state = |timeline: &Timeline| match timeline.bases[..] {
            [base] if timeline.chunks.is_empty() => Some(State::Base(base)),
            _ => None,
        };
        let Some((one, other)) = state(one).zip(state(other)) else { return Ok(false) };
        self.ask(&catalog.known, |graph| graph.have_equal_keys(one, other)).await
    }

    /// The rank of `higher` is not below that of `lower`.
    async fn facts(
        &self,
        catalog: &Catalog,
        higher: &Timeline,
        lower: &Timeline,
    ) -> Result<Facts, ArchiveError> {
        let side = |timeline: &Timeline| Side {
            is_saved: timeline.is_saved(),
            begins_with_break: timeline.name.reason.is_break(),
            is_saved_later: timeline.saved_rank > higher.name.id.rank(),
            is_bumped: timeline.bases.iter().all(|base| base.identity.fingerprint == NO_ROWS),
            has_writes: timeline.extent().is_some_and(|it| it.start() < it.end()),
        };
        let mut facts = Facts {
            higher: side(higher),
            lower: side(lower),
            is_same_cluster: lower.name.cluster == higher.name.cluster,
            is_same_rank: lower.name.id.rank() == higher.name.id.rank(),
            end: lower.end().cmp(&higher.end()),
            users: lower.name.users.cmp(&higher.name.users),
            is_overlapping: lower.extent().is_some_and(|it| it.contains(&higher.end())),
            passes_end: None,
            is_later_by_clock: lower.freshness().0 > higher.freshness().0
                && !catalog.has_setback(lower, higher),
            has_break: catalog.has_break(lower, higher),
            has_sibling: catalog.has_sibling(lower),
        };
        // This fact may cost the download of a base, so it is read only where it can count.
        let has_chunk = lower.chunks.iter().any(|it| (it.after..=it.last).contains(&higher.end()));
        let may_count = !facts.is_past() || facts.may_have_false_break();
        if facts.goes_further() && may_count && has_chunk {
            facts.passes_end = match self.passes_end_of(lower, higher).await {
                // A restore must not need the key of an abandoned history.
                Err(ArchiveError::Key { .. }) if facts.is_past() => None,
                passes_end => passes_end?,
            };
        }
        Ok(facts)
    }

    /// Whether a snapshot without a quorum has a state that `others` lack. They begin with the newest.
    pub(super) async fn goes_beyond(
        &self,
        stale: &Timeline,
        others: &[&Timeline],
    ) -> Result<bool, ArchiveError> {
        let newest_own = others.iter().position(|it| it.name.cluster == stale.name.cluster);
        for (position, other) in others.iter().enumerate() {
            let restorable = other.ranges().iter().map(|range| range.to_revision).max();
            if Some(stale.end()) > restorable || stale.name.users > other.name.users {
                continue;
            }
            // An older timeline may have another history with the same numbers, and a restored cluster may have
            // skipped these numbers. So both need a proof.
            if self.passes_end_of(other, stale).await?.unwrap_or(Some(position) == newest_own) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns whether `longer` has the last keys of `shorter`, or `None` if no object shows that.
    pub(super) async fn passes_end_of(
        &self,
        longer: &Timeline,
        shorter: &Timeline,
    ) -> Result<Option<bool>, ArchiveError> {
        let end = shorter.end();
        let mut signature = self.last_signature(shorter).await?;
        let Some(witness) = self.witness(longer, end, signature).await? else { return Ok(None) };
        let found = witness.signature(end);
        if longer.name.users != shorter.name.users {
            signature.users = found.users;
        }
        Ok(found.matches(signature))
    }

    /// Returns a readable chunk whose signature of a revision can be compared with `other`.
    async fn witness(
        &self,
        timeline: &Timeline,
        revision: i64,
        other: Signature,
    ) -> Result<Option<Chunk>, ArchiveError> {
        let names = timeline.chunks.iter().filter(|it| (it.after..=it.last).contains(&revision));
        for name in names {
            let chunk = usable(self.chunk(timeline.name.id, *name, false).await)?.ok();
            if let Some(chunk) = chunk.filter(|it| it.signature(revision).matches(other).is_some())
            {
                return Ok(Some(chunk));
            }
        }
        Ok(None)
    }

    /// Returns the signature of a timeline's last revision. Its digests are unknown if no object gives them.
    pub(super) async fn last_signature(
        &self,
        timeline: &Timeline,
    ) -> Result<Signature, ArchiveError> {
        let end = timeline.end();
        let chunk = timeline.chunks.iter().rfind(|chunk| chunk.last == end);
        let base = timeline.bases.iter().find(|base| base.identity.revision == end);
        let signature = match (chunk, base) {
            (Some(name), _) => {
                self.chunk(timeline.name.id, *name, false).await.map(|chunk| chunk.signature(end))
            }
            (None, Some(base)) if base.is_saved => self.claimed_signature(base).await,
            (None, Some(base)) => self.open_base(base).await.map(|(_, signature)| signature),
            (None, None) => Ok(Signature::default()),
        };
        Ok(usable(signature)?.unwrap_or_default())
    }
}

/// Orders an archive that has only snapshots without a quorum. The member with the most revisions was the least stale.
fn order_of_stale(catalog: &Catalog) -> Order<'_> {
    let mut timelines: Vec<&Timeline> = catalog.stale.iter().collect();
    timelines.sort_by_key(|it| Reverse((it.end(), it.name.users, it.name.id)));
    let is_rival = |other: &&Timeline| {
        let newest = timelines[0].name;
        other.name.cluster != newest.cluster || other.name.users > newest.users
    };
    let rival = timelines.iter().copied().find(is_rival);
    Order { timelines, rival }
}

impl Catalog {
    /// Whether an archiver found another cluster or history after `lower` had begun, and not after `higher` had.
    pub(super) fn has_break(&self, lower: &Timeline, higher: &Timeline) -> bool {
        let ranks = lower.name.id.rank() + 1..=higher.name.id.rank();
        let mut between = self.timelines.iter().filter(|it| ranks.contains(&it.name.id.rank()));
        between.any(|timeline| timeline.name.reason.is_break())
    }

    /// Whether a timeline of the same rank has a higher ID, and lacks this timeline's end.
    ///
    /// An archiver compares the cluster only with the highest ID.
    fn has_sibling(&self, timeline: &Timeline) -> bool {
        let TimelineName { id, cluster, .. } = timeline.name;
        let followed = self.timelines.iter().filter(|it| !it.is_saved() && !it.is_empty());
        let mut siblings = followed.filter(|it| it.name.id.rank() == id.rank() && it.name.id > id);
        siblings.any(|it| it.name.cluster != cluster || it.end() < timeline.end())
    }

    /// Whether a clock was set back between two timelines, so that their times cannot be compared.
    fn has_setback(&self, lower: &Timeline, higher: &Timeline) -> bool {
        let ranks = lower.name.id.rank() + 1..=higher.name.id.rank();
        self.setbacks().any(|(id, _)| ranks.contains(&id.rank()))
    }

    /// Whether a break before `newest` has ended a timeline that cannot be restored, whatever its clock says.
    fn has_ended(&self, id: TimelineId, newest: &Timeline) -> bool {
        let ranks = id.rank() + 1..=newest.name.id.rank();
        let name = self.timeline(id).map(|timeline| timeline.name);
        let base = self.listing.bases.iter().find(|base| base.timeline == id);
        let cluster = name.map(|name| name.cluster).or(base.map(|base| base.cluster));
        // See `Facts::is_past`.
        let may_be_twin = name.is_none_or(|name| name.reason.is_break())
            && cluster.is_none_or(|cluster| cluster == newest.name.cluster)
            && !self.setbacks().any(|(later, _)| ranks.contains(&later.rank()));
        let mut between = self.timelines.iter().filter(|it| ranks.contains(&it.name.id.rank()));
        between.any(|timeline| timeline.name.reason.is_break()) && !may_be_twin
    }

    /// Returns the defect, if a timeline that cannot be restored at all may be newer than `newest`.
    pub(super) fn lost_end(&self, newest: &Timeline) -> Option<String> {
        if let Some(lost) = self.lost_snapshot.filter(|it| it.timeline > newest.name.id) {
            let revision = lost.identity.revision;
            let is_later = revision != newest.end() && lost.time_ms > newest.recency().0;
            if revision > newest.end() || is_later {
                return Some(format!(
                    "the newest snapshot, of revision {revision}, is corrupt or was replaced"
                ));
            }
        }
        let baseless = self.timelines.iter().filter(|it| it.bases.is_empty() && !it.is_empty());
        let baseless = baseless.map(|it| (it.name.id, &it.chunks, "a base"));
        let orphans = self.orphans.iter().map(|it| (it.id, &it.chunks, "its object in timelines/"));
        // A saved snapshot outranks the timeline from which it was taken.
        let followed = self.timelines.iter().filter(|it| !it.is_saved() && !it.bases.is_empty());
        let followed_rank = followed.map(|it| it.name.id.rank()).max().unwrap_or(0);
        let mut lost = baseless.chain(orphans).filter(|(id, chunks, _)| {
            let goes_further = chunks.iter().any(|chunk| chunk.last > newest.end());
            let is_later_by_clock = chunks.iter().any(|it| it.span.to_ms > newest.freshness().0);
            let may_have_outlived =
                id.rank() >= followed_rank || is_later_by_clock && !self.has_ended(*id, newest);
            id.rank() > newest.name.id.rank() || goes_further && may_have_outlived
        });
        let (id, _, lack) = lost.next_back()?;
        Some(format!("the newest timeline {id} lacks {lack}"))
    }
}

#[cfg(test)]
mod tests {
    use std::cmp::Ordering::{Equal, Greater, Less};

    use super::*;

    const FOLLOWED: Side = Side {
        is_saved: false,
        begins_with_break: false,
        is_saved_later: false,
        is_bumped: false,
        has_writes: false,
    };
    const SAVED: Side = Side { is_saved: true, ..FOLLOWED };
    const SAVED_LATER: Side = Side { is_saved_later: true, ..FOLLOWED };
    const DIVERGED: Side = Side { begins_with_break: true, ..FOLLOWED };
    /// One timeline has followed another.
    const PLAIN: Facts = Facts {
        higher: FOLLOWED,
        lower: FOLLOWED,
        is_same_cluster: true,
        is_same_rank: false,
        end: Less,
        users: Equal,
        is_overlapping: false,
        passes_end: None,
        is_later_by_clock: false,
        has_break: false,
        has_sibling: false,
    };
    const AHEAD: Facts = Facts { end: Greater, ..PLAIN };

    #[test]
    fn each_case_follows_from_its_facts() {
        let passing = Facts { is_overlapping: true, passes_end: Some(true), ..AHEAD };
        let late = Facts { is_later_by_clock: true, ..PLAIN };
        let bumped = Side { is_bumped: true, ..SAVED };
        for (facts, case) in [
            (PLAIN, Case::Ranks),
            (Facts { lower: SAVED, ..AHEAD }, Case::Ranks),
            (Facts { has_break: true, ..passing }, Case::Break),
            (Facts { has_break: true, has_sibling: true, ..passing }, Case::DoubtfulBreak),
            (Facts { has_break: true, is_later_by_clock: true, ..passing }, Case::DoubtfulBreak),
            (Facts { passes_end: Some(false), ..passing }, Case::RolledBack),
            (Facts { higher: SAVED_LATER, ..late }, Case::SavedInHigher),
            (late, Case::OnlyClockAhead),
            (Facts { higher: SAVED, lower: SAVED_LATER, ..PLAIN }, Case::SavedInLower),
            (passing, Case::Outlived),
            (Facts { higher: bumped, end: Equal, ..late }, Case::BumpedSnapshot),
            (Facts { users: Less, ..passing }, Case::KeysAgainstUsers),
            (Facts { higher: SAVED, ..passing }, Case::EarlierSnapshot),
            (Facts { higher: SAVED, ..late }, Case::ClockAgainstRanks),
        ] {
            assert_eq!(facts.case(), case, "{facts:?}");
        }
    }

    /// The causes of the seeds 7300080 and 7300262.
    #[test]
    fn clock_cannot_order_equal_ranks_against_revisions() {
        let twins = Facts { is_same_rank: true, ..PLAIN };
        for facts in [
            Facts { lower: SAVED, end: Greater, ..twins },
            Facts { higher: DIVERGED, lower: DIVERGED, end: Greater, ..twins },
            Facts { users: Greater, ..twins },
            Facts { is_same_cluster: false, ..twins },
        ] {
            assert_eq!(facts.case().newer(), Newer::Unknown, "{facts:?}");
        }
    }

    /// The cause of the seed 7300243: retention has moved the lower timeline's root past the end of the higher.
    #[test]
    fn pruned_timeline_keeps_its_lead() {
        assert_eq!(Facts { lower: SAVED_LATER, ..AHEAD }.case().newer(), Newer::Unknown);
        assert_eq!(Facts { passes_end: Some(true), ..AHEAD }.case().newer(), Newer::Lower);
    }
}
