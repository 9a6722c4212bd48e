//! Finds the former clusters in an archive, whose history retention must not touch.
//!
//! A *lineage* is the history of one cluster ID between two breaks. A lost cluster that is created again begins a new
//! lineage. So does a restore, which may have passed over newer data. On hosts, both may keep the cluster ID.
//!
//! ```text
//! cluster a   [first] ... [users] ...
//! cluster b                            [cluster] ...                    former, unless the next begins with its end
//!                                                     [diverged] ...    live
//! ```
//!
//! The lineage with the highest rank is *live*. So is each lineage whose last keys a live lineage provably had, because
//! its expiry loses no write. All other lineages are *former*, and stay until a user deletes their bases.

use std::collections::BTreeSet;

use super::catalog::Listing;
use super::reader::Knowledge;
use super::signature::UNKNOWN;
use super::timeline::Timeline;
use super::{Archive, ArchiveError, BaseName, Catalog, LiveKeys, TimelineId};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Lineage {
    cluster: u64,
    /// The rank of the break that began the lineage, or 0.
    break_rank: u64,
}

/// The lineages of an archive.
pub(super) struct Lineages<'a> {
    listing: &'a Listing,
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

impl Lineages<'_> {
    fn of(&self, cluster: u64, id: TimelineId) -> Lineage {
        let timelines = self.listing.timelines.iter();
        let own = timelines.filter(|it| it.cluster == cluster && it.id.rank() <= id.rank());
        // The first timeline of a cluster does not part it from its earlier snapshots.
        let mut own = own.peekable();
        let first_rank = own.peek().map_or(0, |first| first.id.rank());
        let breaks = own.filter(|it| it.reason.is_break() && it.id.rank() > first_rank);
        Lineage { cluster, break_rank: breaks.map(|it| it.id.rank()).max().unwrap_or(0) }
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

impl Archive {
    pub(super) async fn lineages<'a>(
        &self,
        catalog: &'a Catalog,
    ) -> Result<Lineages<'a>, ArchiveError> {
        let mut lineages = Lineages { listing: &catalog.listing, live: BTreeSet::new() };
        let mut names: Vec<(u64, TimelineId)> = lineages.names().collect();
        names.sort_by_key(|(_, id)| *id);
        let mut based: Vec<&Timeline> =
            catalog.timelines.iter().filter(|timeline| !timeline.bases.is_empty()).collect();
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
            if judged.len() == 1 || self.is_continued(&catalog.known, &own, &live).await? {
                lineages.live.insert(lineage);
            }
        }
        Ok(lineages)
    }

    /// Whether the `live` timelines had each state that may be the last of a lineage. Both lists ascend by rank.
    async fn is_continued(
        &self,
        known: &Knowledge,
        lineage: &[&Timeline],
        live: &[&Timeline],
    ) -> Result<bool, ArchiveError> {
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
            if !self.continues(known, next, ended).await? {
                return Ok(false);
            }
        }
        Ok(!lineage.is_empty())
    }

    /// Whether `next` provably had the last keys of `ended`.
    async fn continues(
        &self,
        known: &Knowledge,
        next: &Timeline,
        ended: &Timeline,
    ) -> Result<bool, ArchiveError> {
        let keys = self.last_signature(ended).await?.keys;
        // A new cluster has no keys either, so an emptied cluster proves nothing.
        let is_emptied = keys == LiveKeys::new().digest() && ended.end() > 1;
        if keys == UNKNOWN || is_emptied || next.end() < ended.end() {
            return Ok(false);
        }
        if let Some(passes) = self.passes_end_of(next, ended).await? {
            return Ok(passes);
        }
        let later = next.bases.iter().filter(|base| base.identity.revision >= ended.end());
        let Some(base) = later.min_by_key(|base| base.identity.revision) else { return Ok(false) };
        Ok(self.descent(known, base, ended.end(), keys).await? == Descent::Proven)
    }

    /// Reads a base whose revision is at least `revision`, and compares its keys there with the digest `keys`.
    pub(super) async fn descent(
        &self,
        known: &Knowledge,
        base: &BaseName,
        revision: i64,
        keys: u64,
    ) -> Result<Descent, ArchiveError> {
        let question = (*base, revision, keys);
        if known.graph.borrow().defect(base).is_some() {
            return Ok(Descent::Unreadable);
        }
        if let Some(descent) = known.graph.borrow().learned.descents.get(&question) {
            return Ok(*descent);
        }
        let Ok(snapshot) = self.open(known, base, &mut |_, _| {}).await? else {
            return Ok(Descent::Unreadable);
        };
        // A bump compacts the history up to the new revision, but changes no key.
        let found = snapshot.keys(revision.max(snapshot.compacted)).await?.digest();
        let descent = if found == keys {
            Descent::Proven
        } else if keys == UNKNOWN || snapshot.compacted > revision {
            Descent::Unknown
        } else {
            Descent::Disproven
        };
        known.graph.borrow_mut().learned.descents.insert(question, descent);
        Ok(descent)
    }
}
