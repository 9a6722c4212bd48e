//! Finds the former clusters in an archive, whose history retention must not touch.
//!
//! Suppose that a cluster is lost and created again without data, and that its schedule goes on saving to the same
//! archive. If retention went by age alone, a few backups of the empty cluster would expire the only copy of the lost
//! data. The same holds after a restore from an old backup, which passes over newer writes.
//!
//! So retention divides the archive into *lineages*. A lineage is the history of one cluster ID between two breaks. The
//! ID alone is not enough, because on hosts a new or restored cluster may have the ID of its predecessor.
//! A restore bumps the revision, so a cluster also counts as a new one from such a jump on, even if no archiver runs.
//!
//! ```text
//! cluster a   [first] ... [users] ...
//! cluster b                            [cluster] ...                    former, unless the next begins with its end
//!                                                     [diverged] ...    live
//! ```
//!
//! The lineage with the highest rank is *live*. An earlier lineage is live too if a live lineage provably had its last
//! keys, because its expiry then loses no write. All other lineages are *former*, and stay until a user deletes their
//! bases.

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::targets::RESTORED_REVISIONS;

use super::graph::{Answer, Defect, Graph, Segment, State};
use super::outline::Outline;
use super::timeline::Timeline;
use crate::archive::error::ArchiveError;
use crate::archive::format::{
    BaseName, ChunkName, Listing, LiveKeys, Signature, TimelineId, UNKNOWN,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Lineage {
    cluster: u64,
    /// The rank of the first backup after the last bump, or 0.
    bump_rank: u64,
    /// The rank of the break that began the lineage, or 0.
    break_rank: u64,
}

/// The lineages of an archive.
pub(super) struct Lineages<'a> {
    listing: &'a Listing,
    /// The cluster and the rank of the first backup after each bump.
    bumps: Vec<(u64, u64)>,
    live: BTreeSet<Lineage>,
}

/// Whether the cluster of a base had certain keys at an earlier revision.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Descent {
    Proven,
    Disproven,
    /// The base has compacted that revision, or release 0.2 has recorded no keys.
    Unknown,
    Unreadable,
}

/// Returns whether a cluster has gone from one revision to the other by a restore's bump.
///
/// The restored backup may be older than `from`, so half the default bump is enough. A cluster that has really written
/// so many revisions without any backup is mistaken for a new one, which only keeps more history.
pub(crate) fn is_bump(from: i64, to: i64) -> bool {
    to.saturating_sub(from) >= i64::from(RESTORED_REVISIONS / 2)
}

/// Returns the cluster and the rank of each timeline or base that begins far above all earlier ones of its cluster.
fn bumps(outline: &Outline) -> Vec<(u64, u64)> {
    let mut extents = Vec::new();
    for base in &outline.listing.bases {
        let revision = base.identity.revision;
        extents.push((base.cluster, base.timeline.rank(), revision, revision));
    }
    for timeline in outline.timelines.iter().filter(|timeline| !timeline.is_saved()) {
        if let Some(first) = timeline.runs().first() {
            let name = timeline.name;
            extents.push((name.cluster, name.id.rank(), *first.start(), timeline.end()));
        }
    }
    // Within one rank, the whole timeline must precede its later bases.
    extents.sort_unstable();

    let mut highest = BTreeMap::new();
    let mut bumps = Vec::new();
    for (cluster, rank, first, last) in extents {
        let highest = highest.entry(cluster).or_insert(last);
        if is_bump(*highest, first) {
            bumps.push((cluster, rank));
        }
        *highest = last.max(*highest);
    }
    bumps
}

impl Lineages<'_> {
    fn of(&self, cluster: u64, id: TimelineId) -> Lineage {
        let bumps = self.bumps.iter().filter(|(own, rank)| *own == cluster && *rank <= id.rank());
        let bump_rank = bumps.map(|(_, rank)| *rank).max().unwrap_or(0);
        let ranks = bump_rank..=id.rank();
        let timelines = self.listing.timelines.iter();
        let own = timelines.filter(|it| it.cluster == cluster && ranks.contains(&it.id.rank()));
        // The first timeline of a cluster is a break if the archive had another cluster before. That break does not
        // count here, because it would separate the cluster from the snapshots that it saved before its archiver began.
        let mut own = own.peekable();
        let first_rank = own.peek().map_or(0, |first| first.id.rank());
        let breaks = own.filter(|it| it.reason.is_break() && it.id.rank() > first_rank);
        Lineage { cluster, bump_rank, break_rank: breaks.map(|it| it.id.rank()).max().unwrap_or(0) }
    }

    fn of_timeline(&self, timeline: &Timeline) -> Lineage {
        self.of(timeline.name.cluster, timeline.name.id)
    }

    /// Returns the cluster and the ID in each name of a timeline or a base.
    fn names(&self) -> impl Iterator<Item = (u64, TimelineId)> {
        let timelines = self.listing.timelines.iter().map(|it| (it.cluster, it.id));
        timelines.chain(self.listing.bases.iter().map(|it| (it.cluster, it.timeline)))
    }

    /// Returns the IDs of the timelines and saved snapshots of all former lineages.
    pub(super) fn former(&self) -> BTreeSet<TimelineId> {
        let is_former =
            |(cluster, id): &(u64, TimelineId)| !self.live.contains(&self.of(*cluster, *id));
        self.names().filter(is_former).map(|(_, id)| id).collect()
    }

    /// Whether the backups with this cluster and this ID may replace a base.
    pub(super) fn are_related(&self, base: &BaseName, cluster: u64, id: TimelineId) -> bool {
        let own = self.of(base.cluster, base.timeline);
        let other = self.of(cluster, id);
        own == other || self.live.contains(&own) && self.live.contains(&other)
    }
}

impl Graph {
    pub(super) fn lineages(&self) -> Answer<Lineages<'_>> {
        let mut lineages = Lineages {
            listing: &self.outline.listing,
            bumps: bumps(&self.outline),
            live: BTreeSet::new(),
        };
        let mut names: Vec<(u64, TimelineId)> = lineages.names().collect();
        names.sort_by_key(|(_, id)| *id);
        let mut based: Vec<&Timeline> =
            self.outline.timelines.iter().filter(|timeline| !timeline.bases.is_empty()).collect();
        based.sort_by_key(|timeline| timeline.name.id);

        // Go down the ranks, so that a lineage is judged after its successors.
        let mut judged = BTreeSet::new();
        for (cluster, id) in names.into_iter().rev() {
            let lineage = lineages.of(cluster, id);
            if !judged.insert(lineage) {
                continue;
            }
            let mut own = based.clone();
            own.retain(|timeline| lineages.of_timeline(timeline) == lineage);
            let mut live = based.clone();
            live.retain(|timeline| lineages.live.contains(&lineages.of_timeline(timeline)));
            if judged.len() == 1 || self.is_continued(&own, &live)? {
                lineages.live.insert(lineage);
            }
        }
        Ok(lineages)
    }

    /// Whether the `live` timelines had each state that may be the last of a lineage. Both lists ascend by rank.
    fn is_continued(&self, lineage: &[&Timeline], live: &[&Timeline]) -> Answer<bool> {
        let candidates = [
            lineage.last(),
            lineage.iter().rfind(|timeline| !timeline.is_saved()),
            lineage.iter().max_by_key(|timeline| timeline.end()),
        ];
        let is_candidate =
            |it: &&&Timeline| candidates.iter().flatten().any(|other| other.name == it.name);
        for ended in lineage.iter().filter(is_candidate) {
            let next = live.iter().find(|it| it.name.id.rank() >= ended.name.id.rank());
            let Some(next) = next else { return Ok(false) };
            if !self.continues(next, ended)? {
                return Ok(false);
            }
        }
        Ok(!lineage.is_empty())
    }

    /// Whether `next` provably had the last keys of `ended`.
    fn continues(&self, next: &Timeline, ended: &Timeline) -> Answer<bool> {
        let keys = self.last_signature(ended)?.keys;
        // If the ended cluster had deleted all its keys, any new, empty cluster has the same digest. That match would
        // not show that `next` continues it, and the history before the deletion would expire.
        let is_emptied = keys == LiveKeys::new().digest() && ended.end() > 1;
        if keys == UNKNOWN || is_emptied || next.end() < ended.end() {
            return Ok(false);
        }
        if let Some(passes) = self.passes_end_of(next, ended)? {
            return Ok(passes);
        }
        let later = next.bases.iter().filter(|base| base.identity.revision >= ended.end());
        let Some(base) = later.min_by_key(|base| base.identity.revision) else { return Ok(false) };
        Ok(self.descent(base, ended.end(), keys)? == Descent::Proven)
    }

    /// Compares the keys that a base has at an earlier revision with the digest `keys`.
    pub(super) fn descent(&self, base: &BaseName, revision: i64, keys: u64) -> Answer<Descent> {
        if self.defect(base).is_some() {
            return Ok(Descent::Unreadable);
        }
        // A restore with a bump compacts the history up to its new revision, but changes no key. So equal digests prove
        // the descent even if the base has compacted `revision`. Different digests then prove nothing.
        let past = self.past_keys(*base, revision)?;
        Ok(if past.digest == keys {
            Descent::Proven
        } else if keys == UNKNOWN || past.is_compacted {
            Descent::Unknown
        } else {
            Descent::Disproven
        })
    }

    /// Whether a snapshot without a quorum has a state that the timelines `others` lack. `others` begins with the
    /// newest.
    pub(super) fn goes_beyond(&self, stale: &Timeline, others: &[&Timeline]) -> Answer<bool> {
        let newest_own = others.iter().position(|it| it.name.cluster == stale.name.cluster);
        for (position, other) in others.iter().enumerate() {
            let restorable = other.ranges().iter().map(|range| range.to_revision).max();
            if Some(stale.end()) > restorable || stale.name.users > other.name.users {
                continue;
            }
            // Reaching the snapshot's revision is not enough. An older timeline may have other data under that number,
            // and a restored cluster may have skipped it by a bump. So if no signature can be compared, only the newest
            // timeline of the snapshot's own cluster is assumed to have the snapshot's writes.
            if self.passes_end_of(other, stale)?.unwrap_or(Some(position) == newest_own) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns whether `longer` has the last keys of `shorter`, or `None` if no object shows that.
    pub(super) fn passes_end_of(
        &self,
        longer: &Timeline,
        shorter: &Timeline,
    ) -> Answer<Option<bool>> {
        let end = shorter.end();
        let mut expected = self.last_signature(shorter)?;
        for chunk in longer.chunks.iter().filter(|chunk| (chunk.after..=chunk.last).contains(&end))
        {
            let found = self.unlocked_signature(state_in(longer, chunk, end))?;
            if longer.name.users != shorter.name.users {
                expected.users = found.users;
            }
            if let Some(passes) = found.matches(expected) {
                return Ok(Some(passes));
            }
        }
        Ok(None)
    }

    /// Returns the signature of a timeline's last revision. Its digests are unknown if no object gives them.
    fn last_signature(&self, timeline: &Timeline) -> Answer<Signature> {
        let end = timeline.end();
        let chunk = timeline.chunks.iter().rfind(|chunk| chunk.last == end);
        let base = timeline.bases.iter().find(|base| base.identity.revision == end);
        let state =
            chunk.map(|chunk| state_in(timeline, chunk, end)).or(base.copied().map(State::Base));
        state.map_or(Ok(Signature::default()), |state| self.unlocked_signature(state))
    }

    /// Returns the signature of a state, and refuses if a missing encryption key or permission hides it.
    ///
    /// Treating that signature as unknown would let two commands with different credentials reach different decisions
    /// about one archive. An offline object is hidden from all commands alike, so it causes no refusal.
    fn unlocked_signature(&self, state: State) -> Answer<Signature> {
        let signature = self.signature(state)?;
        let hides = |defect: &&Defect| signature == Signature::default() && defect.is_unreadable();
        let defect = match state {
            State::Base(base) => self.defect(&base),
            State::Followed(segment, revision) => {
                self.defects.iter().find_map(|((id, chunk), defect)| {
                    let is_own = (*id, chunk.writer) == (segment.timeline.id, segment.writer);
                    (is_own && (chunk.after..=chunk.last).contains(&revision)).then_some(defect)
                })
            }
        };
        match (self.lock(state)?, defect.filter(hides)) {
            (Some(error), _) => Err(ArchiveError::Known(error).into()),
            (None, Some(Defect::Unreadable(error))) if !error.is_offline() => {
                Err(ArchiveError::Known(error.clone()).into())
            }
            _ => Ok(signature),
        }
    }
}

fn state_in(timeline: &Timeline, chunk: &ChunkName, revision: i64) -> State {
    State::Followed(Segment { timeline: timeline.name, writer: chunk.writer }, revision)
}
