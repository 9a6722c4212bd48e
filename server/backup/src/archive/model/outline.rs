//! The timelines of an archive, and the ranges that the planner has found in them.
//!
//! An outline has only names. So a running archiver can keep one, and add its own objects without a listing.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::ops::RangeInclusive;
use std::sync::Arc;

use super::timeline::{Range, Timeline};
use crate::archive::error::ArchiveError;
use crate::archive::format::{
    BaseName, ChunkName, Listing, Names, Note, Reason, Span, TimelineId, TimelineName,
};

/// The objects of a timeline that lacks its object in `timelines/`.
#[derive(Clone, Debug)]
pub(crate) struct Orphan {
    pub(crate) id: TimelineId,
    pub(super) chunks: Vec<ChunkName>,
    /// Whether a base may belong to these chunks. Without one, the chunks may just be late uploads that arrived after
    /// retention had deleted the timeline, which is no defect.
    pub(crate) has_base: bool,
}

#[derive(Clone, Debug, Default)]
pub struct Outline {
    pub listing: Listing,
    /// The archivers' timelines, and then each saved snapshot that lies in none of them.
    pub(crate) timelines: Vec<Timeline>,
    /// The parts of `timelines` that have a path.
    pub(super) offers: Vec<Timeline>,
    /// A timeline for each saved snapshot. `status` shows a snapshot under its own ID until the archiver has reached
    /// its revision, and a user may still pass that ID to `--timeline` afterwards.
    pub(super) snapshots: Vec<Timeline>,
    /// A timeline for each snapshot that was saved without a quorum and not deleted, ascending by rank.
    pub(super) stale: Vec<Timeline>,
    /// The readable ones among these snapshots. They have no times, because their state may have any age.
    pub without_quorum: Vec<Range>,
    pub(crate) orphans: Vec<Orphan>,
    /// The objects that were left out, because an earlier `verify` could not read them.
    pub corrupt: Vec<String>,
    /// The error of a missing key, if that hides the timeline of a saved snapshot.
    pub(super) missing_key: Option<Arc<ArchiveError>>,
}

impl Outline {
    /// Sorts the names into timelines, which offer nothing yet.
    pub(super) fn of_names(Names { listing, mut chunks }: Names) -> Self {
        let followed = |name: &TimelineName| {
            let own = chunks.remove(&name.id).unwrap_or_default();
            Timeline::new(*name, own, listing.own_bases(name))
        };
        let timelines = listing.timelines.iter().map(followed).collect();
        let mut orphans = Vec::new();
        for (id, chunks) in chunks {
            let has_base = listing.bases.iter().any(|base| {
                let has_revision =
                    |it: &ChunkName| (it.after..=it.last).contains(&base.identity.revision);
                let may_fit =
                    base.is_saved && base.timeline > id && chunks.iter().any(has_revision);
                base.timeline == id || may_fit
            });
            if has_base || !chunks.is_empty() {
                orphans.push(Orphan { id, chunks, has_base });
            }
        }
        Self { listing, timelines, orphans, ..Self::default() }
    }

    /// Leaves out the timelines of all other clusters.
    pub(super) fn of_cluster(&self, cluster: Option<u64>) -> Cow<'_, Self> {
        let Some(cluster) = cluster else { return Cow::Borrowed(self) };
        let mut own = self.clone();
        for timelines in [&mut own.timelines, &mut own.offers, &mut own.snapshots, &mut own.stale] {
            timelines.retain(|timeline| timeline.name.cluster == cluster);
        }
        Cow::Owned(own)
    }

    /// Returns the ranges in the order of their ends, without the times that a later clock has contradicted.
    pub fn ranges(&self) -> Vec<Range> {
        let mut ranges: Vec<Range> = self.offers.iter().flat_map(Timeline::ranges).collect();
        for (later, disputed) in self.setbacks() {
            let rest = |range: Range| -> Vec<Range> {
                match range.timeline.id.rank() < later.rank() {
                    true => {
                        range.span.without(disputed).map(|span| Range { span, ..range }).collect()
                    }
                    false => vec![range],
                }
            };
            ranges = ranges.into_iter().flat_map(rest).collect();
        }
        ranges.sort_by_key(|range| (range.span.to_ms, range.timeline.id));
        ranges
    }

    /// Returns the parts of ranges that [`Outline::ranges`] leaves out. Their revisions are restorable by number.
    pub fn disputed(&self) -> Vec<Range> {
        let mut parts = Vec::new();
        for range in self.offers.iter().flat_map(Timeline::ranges) {
            let later = self.setbacks().filter(|(id, _)| range.timeline.id.rank() < id.rank());
            let spans = later.filter_map(|(_, disputed)| range.span.overlap(disputed));
            parts.extend(spans.map(|span| Range { span, ..range }));
        }
        parts
    }

    pub(crate) fn ranges_of(&self, timeline: &Timeline) -> Vec<Range> {
        self.offers.iter().find(|offer| offer.name == timeline.name).unwrap_or(timeline).ranges()
    }

    /// Whether a break ranks above `lower`, and not above `higher`. An archiver has then found another cluster or
    /// another history between the beginnings of the two timelines.
    pub(super) fn has_break(&self, lower: &Timeline, higher: &Timeline) -> bool {
        let ranks = lower.name.id.rank() + 1..=higher.name.id.rank();
        let mut between = self.timelines.iter().filter(|it| ranks.contains(&it.name.id.rank()));
        between.any(|timeline| timeline.name.reason.is_break())
    }

    /// Returns the timelines that began with a clock behind the archive, each with the times in dispute.
    pub(super) fn setbacks(&self) -> impl Iterator<Item = (TimelineId, Span)> {
        self.listing.notes.iter().filter_map(|note| match *note {
            Note::Clock(id, span) => Some((id, span)),
            _ => None,
        })
    }

    /// Returns the revisions whose chunks are missing.
    pub fn missing(&self) -> Vec<(TimelineId, RangeInclusive<i64>)> {
        let of = |it: &Timeline| {
            let id = it.name.id;
            it.missing().into_iter().map(move |revisions| (id, revisions))
        };
        self.timelines.iter().flat_map(of).collect()
    }

    /// Returns the defects that show without reading any object.
    pub(crate) fn defects(&self) -> Vec<String> {
        let corrupt = self.corrupt.iter().map(|name| format!("{name} is corrupt"));
        // A corrupt chunk is one defect, although it also leaves a hole.
        let is_lost = |(id, revisions): &(TimelineId, RangeInclusive<i64>)| {
            !self.listing.notes.iter().any(|note| match note {
                Note::Chunk(of, chunk) if of == id && revisions.contains(&chunk.last) => {
                    self.corrupt.contains(&chunk.path(*id))
                }
                _ => false,
            })
        };
        let missing = self.missing().into_iter().filter(is_lost).map(|(id, revisions)| {
            let (from, to) = revisions.into_inner();
            format!("the chunks of revisions {from} to {to} are missing in timeline {id}")
        });
        let orphans = self.orphans.iter().filter(|it| it.has_base).map(|it| self.lack_of(it));
        corrupt.chain(missing).chain(orphans).collect()
    }

    fn lack_of(&self, orphan: &Orphan) -> String {
        let id = orphan.id;
        let mut later = self.listing.bases.iter().filter(|base| base.timeline >= id);
        let own = later.clone().find(|base| base.timeline == id);
        let remedy = own.or_else(|| later.next()).map(|base| {
            let (cluster, users) = (base.cluster, base.identity.users);
            let name = TimelineName { id, cluster, users, reason: Reason::Unproven };
            format!("; create the empty object {}", name.path())
        });
        format!("the timeline {id} lacks its object in timelines/{}", remedy.unwrap_or_default())
    }

    /// Names the timelines that have chunks, but no range. The first base of a timeline may still be on its way.
    pub fn unrestorable(&self) -> Vec<String> {
        let baseless = self.timelines.iter().filter(|it| it.bases.is_empty() && !it.is_empty());
        let baseless = baseless.map(|it| format!("the timeline {} has no intact base", it.name.id));
        baseless.chain(self.orphans.iter().map(|orphan| self.lack_of(orphan))).collect()
    }

    /// Explains why the archive has no range.
    pub(crate) fn lack_of_bases(&self) -> &'static str {
        if self.orphans.iter().any(|orphan| orphan.has_base) {
            "its objects in timelines/ are missing; `quorate snapshot status` says how to create them again"
        } else if self.listing.links().next().is_some() {
            "the snapshots that its files bases/*.link name are missing; copy them together with the archive"
        } else {
            "it has no base yet; run `quorate snapshot follow`"
        }
    }

    pub(crate) fn timeline(&self, id: TimelineId) -> Option<&Timeline> {
        self.timelines.iter().find(|timeline| timeline.name.id == id)
    }

    /// Returns a timeline, or the saved snapshot with this ID.
    pub(crate) fn named(&self, id: TimelineId) -> Option<&Timeline> {
        self.timelines.iter().chain(&self.snapshots).chain(&self.stale).find(|it| it.name.id == id)
    }

    /// Returns the timelines of one or all clusters that have a base: `first`, and then the others by their ranks.
    ///
    /// Returns the snapshots without a quorum only if there is nothing else.
    pub(crate) fn ranked(&self, first: Option<TimelineId>, cluster: Option<u64>) -> Vec<&Timeline> {
        let is_based = |timeline: &&Timeline| {
            !timeline.bases.is_empty()
                && cluster.is_none_or(|cluster| cluster == timeline.name.cluster)
        };
        let mut based: Vec<&Timeline> = self.timelines.iter().filter(is_based).collect();
        if based.is_empty() {
            based.extend(self.stale.iter().filter(is_based));
        }
        based.sort_by_cached_key(|it| {
            Reverse((Some(it.name.id) == first, it.name.id.rank(), it.freshness()))
        });
        based
    }

    /// Returns the chunks of each followed timeline and each orphan.
    pub fn chunks(&self) -> impl Iterator<Item = (TimelineId, &Vec<ChunkName>)> {
        let followed =
            self.timelines.iter().filter(|it| !it.is_saved()).map(|it| (it.name.id, &it.chunks));
        followed.chain(self.orphans.iter().map(|orphan| (orphan.id, &orphan.chunks)))
    }

    /// Fails if the ranges are incomplete for lack of a key.
    pub(crate) fn check_key(&self) -> Result<(), ArchiveError> {
        self.missing_key.clone().map_or(Ok(()), |error| Err(ArchiveError::Known(error)))
    }

    /// Whether the last revision of a timeline can be restored.
    pub(crate) fn reaches_end(&self, id: TimelineId) -> bool {
        let offers = self.offers.iter().filter(|offer| offer.name.id == id);
        let reached = offers.flat_map(Timeline::ranges).map(|range| range.to_revision).max();
        self.timeline(id).is_some_and(|timeline| Some(timeline.end()) <= reached)
    }

    /// Whether another archiver has written a timeline above this one.
    pub(crate) fn has_successor(&self, id: TimelineId) -> bool {
        self.timelines.iter().any(|it| it.name.id > id && !it.is_saved() && !it.is_empty())
    }

    /// Adds the objects that a running archiver has stored. The chunks are condensed, so the outline still gives the
    /// right ranges, but its names must not be used for reads.
    pub fn add(&mut self, name: TimelineName, chunks: &[ChunkName], bases: &[BaseName]) {
        for timelines in [&mut self.timelines, &mut self.offers] {
            let found = timelines.iter().position(|timeline| timeline.name == name);
            let position = found.unwrap_or_else(|| {
                timelines.push(Timeline::new(name, Vec::new(), Vec::new()));
                timelines.len() - 1
            });
            let timeline = &mut timelines[position];
            timeline.chunks.extend(chunks);
            timeline.bases.extend(bases);
            timeline.condense();
        }
        // The archiver's next survey compares this listing with the archive. It must include these bases, or the survey
        // would not notice if one of them is deleted.
        self.listing.bases.extend(bases);
        self.listing.bases.sort_unstable();
        self.listing.bases.dedup();
    }

    /// Adds the timelines of another outline, as [`Outline::add`] does.
    pub fn extend(&mut self, other: &Self) {
        other.timelines.iter().for_each(|it| self.add(it.name, &it.chunks, &it.bases));
        self.timelines.iter_mut().for_each(Timeline::condense);
    }
}
