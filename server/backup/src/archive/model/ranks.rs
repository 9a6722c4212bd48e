//! Infers which timeline is the newest, if releases up to 0.4 have written some of the open ends. Pure.
//!
//! **These rules are frozen.** Later writers record the order in notes, which [`order`](super::order) reads. This file
//! only stands in for the notes that the old releases did not write.
//!
//! A new timeline or saved snapshot gets a *rank* above all that its writer has listed. So the highest rank began last,
//! and normally has the newest state. But ranks order only the beginnings. In this example, a second archiver begins a
//! timeline and is killed, while the first archiver goes on:
//!
//! ```text
//! rank 7   10 ------------------ 90    the lower timeline has the newest state
//! rank 8          40 -- 50             the higher timeline
//! ```
//!
//! The names look the same if the cluster reached 90, was rolled back to 40, and went on to 50. Then the higher
//! timeline is the newest. Clocks alone cannot tell the two cases apart, because they jump. So a timeline is the newest
//! only if ranks, revisions and times agree, or if the archive explains their difference. Here a recorded break would
//! show the rollback, and equal keys at revision 50 would show that both timelines have one history.
//!
//! [`Ranks::facts`] gathers what the archive shows of two timelines, and [`Facts::case`] chooses without I/O.
//!
//! A snapshot that was saved without a quorum may come from a member that was cut off long ago, so neither its rank nor
//! its time makes it the newest. If it has a state that its cluster's other backups lack, only a user can choose.

use std::cmp::{Ordering, Reverse};

use super::graph::{Answer, Graph, Halt, State};
use super::outline::Outline;
use super::timeline::Timeline;
use crate::archive::format::{NO_ROWS, TimelineId, TimelineName};

pub(super) enum Ranking {
    /// No timeline has a base.
    Nothing,
    /// The newest timeline. It is a snapshot without a quorum only if the archive has nothing else.
    Newest(TimelineId),
    /// The defect of a timeline that cannot be restored at all, and may be the newest.
    Lost(String),
    /// The second timeline may be newer than the first.
    Rivals([TimelineId; 2]),
}

/// The timelines to rank.
pub(super) struct Ranks<'a> {
    pub(super) graph: &'a Graph,
    pub(super) outline: &'a Outline,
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
    /// See [`Outline::has_break`].
    has_break: bool,
    /// See [`Ranks::has_sibling`].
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

/// The reason why one of two timelines is the newer. The three groups mean: the higher, the lower, and unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Case {
    /// An archiver has found that the cluster left the lower timeline.
    Break,
    /// Nothing contradicts the ranks.
    Ranks,
    /// The lower timeline has more revisions, but of another history, and the clock agrees with the ranks.
    RolledBack,
    /// The lower timeline has the later time, but a snapshot that ranks above both has found the cluster in the higher
    /// timeline. So the clock of the lower timeline was wrong.
    SavedInHigher,
    /// The lower timeline has a later time, but neither later keys nor later users.
    OnlyClockAhead,

    /// The higher timeline is a snapshot, and a later snapshot has found the cluster in the lower timeline.
    SavedInLower,
    /// The lower timeline goes on after the end of the higher timeline.
    Outlived,
    /// The higher timeline is a snapshot of the bumped revision at which the lower timeline ends. Release 0.2 compared
    /// only the rows of a revision, and a bumped revision has none, so it could not place the snapshot in that
    /// timeline.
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
        // Two archivers may both notice one restore, and each record it as a break. If a snapshot was saved between
        // their listings, the two timelines get different ranks, and the higher break seems to end the lower timeline
        // although both follow the restored cluster. So a lower timeline that begins with a break and has the later
        // time does not count as ended.
        let may_be_twin = self.lower.begins_with_break && self.is_later_by_clock;
        self.has_break && !may_be_twin
    }

    /// Whether the break above the lower timeline may be a false alarm.
    ///
    /// An archiver records a break if the cluster does not continue the end of the archive. But it may have compared
    /// the cluster with the wrong end: with a sibling of the lower timeline, or with a late chunk from before a
    /// rollback. A second archiver meanwhile goes on with the lower timeline, which so gets later times and the writes
    /// of the higher timeline. Trusting the break would then lose the newest writes.
    ///
    /// The suspicion ends if a later snapshot has found the cluster in the higher timeline, and none in the lower.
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

    /// Whether the lower timeline is ahead of the higher, and nothing shows that a restore has undone this lead.
    ///
    /// The lead may be more revisions, later users or another cluster ID. If the lower timeline had that lead from its
    /// beginning, and the higher timeline began later without it, then the cluster was restored in between. That
    /// reasoning fails in two cases. An archiver may have added its revisions after the higher timeline began. And
    /// equal ranks do not show which timeline began later, unless a later snapshot lies in the higher one.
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

impl Ranks<'_> {
    pub(super) fn newest(&self) -> Answer<Ranking> {
        let mut ranked = self.outline.ranked(None, None);
        if ranked.first().is_none_or(|first| first.may_be_stale()) {
            // Among snapshots without a quorum, the member with the most revisions was the least stale.
            ranked.sort_by_key(|it| Reverse((it.end(), it.name.users, it.name.id)));
            let Some(newest) = ranked.first() else { return Ok(Ranking::Nothing) };
            let is_rival = |other: &&Timeline| {
                other.name.cluster != newest.name.cluster || other.name.users > newest.name.users
            };
            return Ok(self.ranking(newest, ranked.iter().copied().find(is_rival)));
        }

        // Go down the ranks, and take each timeline that is newer than the best so far.
        let mut newest = 0;
        let mut rival = None;
        let mut timelines = ranked.clone();
        for (position, &lower) in ranked.iter().enumerate().skip(1) {
            match self.facts(ranked[newest], lower)?.case().newer() {
                Newer::Higher => {}
                Newer::Lower => {
                    timelines[..=position].rotate_right(1);
                    newest = position;
                    rival = None;
                }
                Newer::Unknown if self.are_one_snapshot(ranked[newest], lower)? => {}
                Newer::Unknown => rival = rival.or(Some(lower)),
            }
        }

        // The comparison is not transitive: C may be newer than B, and B newer than A, while A and C are in doubt. So
        // compare the winner with each timeline above it as well.
        for &higher in &ranked[..newest] {
            if self.facts(higher, ranked[newest])?.case().newer() != Newer::Lower {
                rival = rival.or(Some(higher));
            }
        }

        // A snapshot without a quorum matters only if it was saved after the newest timeline began, and after the last
        // snapshot in that timeline. Otherwise a backup with a quorum has seen the cluster since, and supersedes it.
        let last_rank = timelines[0].name.id.rank().max(timelines[0].saved_rank);
        for stale in self.outline.stale.iter().rev().filter(|it| it.name.id.rank() >= last_rank) {
            let mut own = timelines.clone();
            own.retain(|timeline| timeline.name.cluster == stale.name.cluster);
            if rival.is_none() && self.graph.goes_beyond(stale, &own)? {
                rival = Some(stale);
            }
        }
        Ok(self.ranking(timelines[0], rival))
    }

    fn ranking(&self, newest: &Timeline, rival: Option<&Timeline>) -> Ranking {
        match (self.lost_end(newest), rival) {
            (Some(defect), _) => Ranking::Lost(defect),
            (None, Some(rival)) => Ranking::Rivals([newest.name.id, rival.name.id]),
            (None, None) => Ranking::Newest(newest.name.id),
        }
    }

    /// Whether two timelines have only one base each, with equal keys and users. Their order then changes no result.
    fn are_one_snapshot(&self, one: &Timeline, other: &Timeline) -> Answer<bool> {
        let state = |timeline: &Timeline| match timeline.bases[..] {
            [base] if timeline.chunks.is_empty() => Some(State::Base(base)),
            _ => None,
        };
        let Some((one, other)) = state(one).zip(state(other)) else { return Ok(false) };
        self.graph.have_equal_keys(one, other)
    }

    /// The rank of `higher` is not below that of `lower`.
    fn facts(&self, higher: &Timeline, lower: &Timeline) -> Answer<Facts> {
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
                && !self.has_setback(lower, higher),
            has_break: self.outline.has_break(lower, higher),
            has_sibling: self.has_sibling(lower),
        };
        // This fact may cost the download of a base, so it is read only where it can count.
        let has_chunk = lower.chunks.iter().any(|it| (it.after..=it.last).contains(&higher.end()));
        let may_count = !facts.is_past() || facts.may_have_false_break();
        if facts.goes_further() && may_count && has_chunk {
            facts.passes_end = match self.graph.passes_end_of(lower, higher) {
                // A break says that the lower timeline is abandoned, and its chunks may be encrypted with a key that
                // the user no longer has. That must not block the restore of the current history, so trust the break.
                Err(Halt::Refusal(error)) if facts.is_past() && error.lacks_key() => None,
                passes_end => passes_end?,
            };
        }
        Ok(facts)
    }

    /// Whether a *sibling* exists: a timeline of the same rank with a higher ID, which lacks this timeline's end.
    ///
    /// Two archivers that begin at the same time create siblings. The next archiver compares the cluster only with the
    /// highest ID, so a break that it records says nothing about this timeline.
    fn has_sibling(&self, timeline: &Timeline) -> bool {
        let TimelineName { id, cluster, .. } = timeline.name;
        let followed = self.outline.timelines.iter().filter(|it| !it.is_saved() && !it.is_empty());
        let mut siblings = followed.filter(|it| it.name.id.rank() == id.rank() && it.name.id > id);
        siblings.any(|it| it.name.cluster != cluster || it.end() < timeline.end())
    }

    /// Whether a clock was set back between two timelines, so that their times cannot be compared.
    fn has_setback(&self, lower: &Timeline, higher: &Timeline) -> bool {
        let ranks = lower.name.id.rank() + 1..=higher.name.id.rank();
        self.outline.setbacks().any(|(id, _)| ranks.contains(&id.rank()))
    }

    /// Whether a break before `newest` has ended a timeline that cannot be restored, whatever its clock says.
    fn has_ended(&self, id: TimelineId, newest: &Timeline) -> bool {
        let ranks = id.rank() + 1..=newest.name.id.rank();
        let name = self.outline.timeline(id).map(|timeline| timeline.name);
        let base = self.outline.listing.bases.iter().find(|base| base.timeline == id);
        let cluster = name.map(|name| name.cluster).or(base.map(|base| base.cluster));
        // Two archivers may have recorded the same break under two ranks, as `Facts::is_past` explains. If the object
        // of the timeline is lost, its reason is unknown, so assume that it may be such a twin.
        let may_be_twin = name.is_none_or(|name| name.reason.is_break())
            && cluster.is_none_or(|cluster| cluster == newest.name.cluster)
            && !self.outline.setbacks().any(|(later, _)| ranks.contains(&later.rank()));
        let mut between =
            self.outline.timelines.iter().filter(|it| ranks.contains(&it.name.id.rank()));
        between.any(|timeline| timeline.name.reason.is_break()) && !may_be_twin
    }

    /// Returns the defect, if a timeline that cannot be restored at all may be newer than `newest`.
    fn lost_end(&self, newest: &Timeline) -> Option<String> {
        let links = self.outline.snapshots.iter().map(|snapshot| snapshot.bases[0]);
        let last = links.filter(|link| !self.graph.is_gone(link)).max_by_key(|link| link.timeline);
        let lost = last.filter(|link| self.graph.defect(link).is_some());
        if let Some(lost) = lost.filter(|link| link.timeline > newest.name.id) {
            let revision = lost.identity.revision;
            let is_later = revision != newest.end() && lost.time_ms > newest.recency().0;
            if revision > newest.end() || is_later {
                return Some(format!(
                    "the newest snapshot, of revision {revision}, is corrupt or was replaced"
                ));
            }
        }
        let baseless =
            self.outline.timelines.iter().filter(|it| it.bases.is_empty() && !it.is_empty());
        let baseless = baseless.map(|it| (it.name.id, &it.chunks, "a base"));
        let orphans =
            self.outline.orphans.iter().map(|it| (it.id, &it.chunks, "its object in timelines/"));
        // A saved snapshot always outranks the timeline from which it was taken, although the archiver goes on with
        // that timeline. So if `newest` is a snapshot, its rank does not show that a lost timeline has ended. Only the
        // higher rank of another archiver's timeline does.
        let followed =
            self.outline.timelines.iter().filter(|it| !it.is_saved() && !it.bases.is_empty());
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

    /// Two writers began at the same time, and the timeline that sorts lower has more revisions, later users or another
    /// cluster. Choosing the other timeline by its clock could restore an older state.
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

    /// Retention has moved the lower timeline's root past the end of the higher, so the two no longer overlap. The
    /// lower timeline still has more revisions, and must not lose by its rank.
    #[test]
    fn pruned_timeline_keeps_its_lead() {
        assert_eq!(Facts { lower: SAVED_LATER, ..AHEAD }.case().newer(), Newer::Unknown);
        assert_eq!(Facts { passes_end: Some(true), ..AHEAD }.case().newer(), Newer::Lower);
    }
}
