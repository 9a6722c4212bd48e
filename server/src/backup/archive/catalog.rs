//! Lists an archive, and sorts its objects into timelines.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use futures_util::{StreamExt as _, stream};

use super::base::Found;
use super::names::{BASES, CHUNKS, TIMELINES};
use super::notes::NOTES;
use super::timeline::Timeline;
use super::{
    Archive, ArchiveError, BaseName, ChunkName, Note, READS_IN_FLIGHT, Range, Reason, Span,
    TimelineId, TimelineName, usable,
};

/// The names of all objects except chunks, each list ascending.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Listing {
    pub(super) timelines: Vec<TimelineName>,
    /// A saved snapshot may no longer exist.
    pub(super) bases: Vec<BaseName>,
    /// The snapshots that were saved without a quorum. They are no bases, so no other object depends on them.
    pub(super) stale: Vec<BaseName>,
    pub(super) notes: Vec<Note>,
    /// Timelines that have chunks or bases, but have lost their object in `timelines/`.
    pub(super) orphans: BTreeSet<TimelineId>,
}

impl Listing {
    /// Returns the highest ID that any object names.
    pub(super) fn highest(&self) -> Option<TimelineId> {
        let timelines = self.timelines.iter().map(|timeline| timeline.id);
        let bases = self.bases.iter().chain(&self.stale).map(|base| base.timeline);
        timelines.chain(bases).chain(self.orphans.iter().copied()).max()
    }

    /// Returns the archiver's bases of a timeline.
    pub(super) fn own_bases(&self, timeline: &TimelineName) -> Vec<BaseName> {
        let is_own = |base: &&BaseName| !base.is_saved && base.may_belong_to(timeline);
        self.bases.iter().filter(is_own).copied().collect()
    }

    /// Returns the links to all saved snapshots, with or without a quorum.
    pub(super) fn links(&self) -> impl DoubleEndedIterator<Item = &BaseName> {
        self.bases.iter().filter(|base| base.is_saved).chain(&self.stale)
    }

    pub(super) fn has(&self, note: Note) -> bool {
        self.notes.binary_search(&note).is_ok()
    }
}

/// The objects of a timeline that lacks its object in `timelines/`.
#[derive(Clone, Debug)]
pub(super) struct Orphan {
    pub(super) id: TimelineId,
    pub(super) chunks: Vec<ChunkName>,
    /// Whether a base may fit. Otherwise the chunks may be uploads that arrived after retention had deleted the timeline.
    pub(super) has_base: bool,
}

/// The contents of an archive.
#[derive(Clone, Debug, Default)]
pub(crate) struct Catalog {
    pub(super) listing: Listing,
    pub(super) timelines: Vec<Timeline>,
    /// A timeline for each saved snapshot. A user may name it, although another timeline covers it by now.
    pub(super) snapshots: Vec<Timeline>,
    /// A timeline for each snapshot that was saved without a quorum and not deleted, ascending by rank.
    pub(super) stale: Vec<Timeline>,
    pub(super) orphans: Vec<Orphan>,
    /// A saved snapshot that cannot be used, although no later one can.
    pub(super) lost_snapshot: Option<BaseName>,
    /// The objects that were left out, because a note calls them corrupt.
    corrupt: Vec<String>,
}

impl Catalog {
    /// Returns the ranges in the order of their ends, without the times that a later clock has contradicted.
    pub(crate) fn ranges(&self) -> Vec<Range> {
        let mut ranges: Vec<Range> = self.timelines.iter().flat_map(Timeline::ranges).collect();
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

    /// Returns the parts of ranges that [`Catalog::ranges`] leaves out. Their revisions are restorable by number.
    pub(crate) fn disputed(&self) -> Vec<Range> {
        let mut parts = Vec::new();
        for range in self.timelines.iter().flat_map(Timeline::ranges) {
            let later = self.setbacks().filter(|(id, _)| range.timeline.id.rank() < id.rank());
            let spans = later.filter_map(|(_, disputed)| range.span.overlap(disputed));
            parts.extend(spans.map(|span| Range { span, ..range }));
        }
        parts
    }

    /// Returns the snapshots that were saved without a quorum. They have no range, because their state may have any age.
    pub(crate) fn stale(&self) -> Vec<Range> {
        self.stale.iter().flat_map(Timeline::ranges).collect()
    }

    /// Returns the timelines that began with a clock behind the archive, each with the times in dispute.
    pub(super) fn setbacks(&self) -> impl Iterator<Item = (TimelineId, Span)> {
        self.listing.notes.iter().filter_map(|note| match *note {
            Note::Clock(id, span) => Some((id, span)),
            _ => None,
        })
    }

    /// Returns the revisions whose chunks are missing.
    pub(crate) fn missing(&self) -> Vec<(TimelineId, RangeInclusive<i64>)> {
        let of = |it: &Timeline| {
            let id = it.name.id;
            it.missing().into_iter().map(move |revisions| (id, revisions))
        };
        self.timelines.iter().flat_map(of).collect()
    }

    /// Returns the objects that an earlier `verify` could not read.
    pub(crate) fn corrupt(&self) -> &[String] {
        &self.corrupt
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
    pub(crate) fn unrestorable(&self) -> Vec<String> {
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

    pub(super) fn timeline(&self, id: TimelineId) -> Option<&Timeline> {
        self.timelines.iter().find(|timeline| timeline.name.id == id)
    }

    /// Whether the last revision of a timeline can be restored.
    pub(crate) fn reaches_end(&self, id: TimelineId) -> bool {
        self.timeline(id)
            .is_some_and(|it| it.runs().last().is_some_and(|run| it.root(run).is_some()))
    }

    /// Whether another archiver has written a timeline above this one.
    pub(crate) fn has_successor(&self, id: TimelineId) -> bool {
        self.timelines.iter().any(|it| it.name.id > id && !it.is_saved() && !it.is_empty())
    }

    /// Adds objects, and keeps only what the ranges need. Afterwards the catalog cannot serve a restore.
    pub(crate) fn add(&mut self, name: TimelineName, chunks: &[ChunkName], bases: &[BaseName]) {
        let found = self.timelines.iter().position(|timeline| timeline.name == name);
        let position = found.unwrap_or_else(|| {
            self.timelines.push(Timeline::new(name, Vec::new(), Vec::new()));
            self.timelines.len() - 1
        });
        let timeline = &mut self.timelines[position];
        timeline.chunks.extend(chunks);
        timeline.bases.extend(bases);
        timeline.condense();
        // A later survey must notice if these bases vanish.
        self.listing.bases.extend(bases);
        self.listing.bases.sort_unstable();
        self.listing.bases.dedup();
    }

    /// Adds the timelines of another catalog, as [`Catalog::add`] does.
    pub(crate) fn extend(&mut self, other: &Self) {
        other.timelines.iter().for_each(|it| self.add(it.name, &it.chunks, &it.bases));
        self.timelines.iter_mut().for_each(Timeline::condense);
    }
}

impl Archive {
    pub(super) async fn listing(&self) -> Result<Listing, ArchiveError> {
        // A writer stores the object of a timeline first. So this order finds no orphan in a timeline that begins.
        let mut orphans = BTreeSet::new();
        let mut found = |name: &str| orphans.extend(name.parse::<TimelineId>().ok());
        self.folder.subfolders(CHUNKS, &mut found).await?;
        let mut bases = self.list(BASES, "", BaseName::parse).await?;
        let stale = bases.extract_if(.., |base| base.may_be_stale).collect();
        let timelines = self.list(TIMELINES, "", TimelineName::parse).await?;
        let notes = self.list(NOTES, "", Note::parse).await?;
        orphans.extend(bases.iter().filter(|base| !base.is_saved).map(|base| base.timeline));
        orphans.retain(|id| timelines.binary_search_by_key(id, |timeline| timeline.id).is_err());
        Ok(Listing { timelines, bases, stale, notes, orphans })
    }

    /// Lists the archive for a reader that judges each object itself.
    pub(crate) async fn catalog(&self) -> Result<Catalog, ArchiveError> {
        self.catalog_without(|_, _| false).await
    }

    /// Lists the archive without the objects that a note calls corrupt.
    pub(crate) async fn intact_catalog(&self) -> Result<Catalog, ArchiveError> {
        self.catalog_without(Listing::has).await
    }

    /// Reads a chunk only to prove that a saved snapshot belongs to a timeline.
    async fn catalog_without(
        &self,
        is_corrupt: fn(&Listing, Note) -> bool,
    ) -> Result<Catalog, ArchiveError> {
        self.is_encrypted().await?;
        let listing = self.listing().await?;
        let mut catalog = Catalog::default();

        // List the chunks of each timeline.
        let (corrupt, bases): (Vec<BaseName>, Vec<BaseName>) =
            listing.bases.iter().partition(|base| is_corrupt(&listing, Note::Base(**base)));
        catalog.corrupt.extend(corrupt.iter().map(BaseName::path));
        for name in &listing.timelines {
            let mut chunks = self.chunks(name.id, 0).await?;
            let corrupt =
                chunks.extract_if(.., |it| is_corrupt(&listing, Note::Chunk(name.id, *it)));
            catalog.corrupt.extend(corrupt.map(|chunk| chunk.path(name.id)));
            let mut own = listing.own_bases(name);
            own.retain(|base| bases.contains(base));
            catalog.timelines.push(Timeline::new(*name, chunks, own));
        }
        for id in &listing.orphans {
            let chunks = self.chunks(*id, 0).await?;
            let has_base = bases.iter().any(|base| {
                let has_revision =
                    |it: &ChunkName| (it.after..=it.last).contains(&base.identity.revision);
                let may_fit =
                    base.is_saved && base.timeline > *id && chunks.iter().any(has_revision);
                base.timeline == *id || may_fit
            });
            if has_base || !chunks.is_empty() {
                catalog.orphans.push(Orphan { id: *id, chunks, has_base });
            }
        }

        // Sort the saved snapshots into these timelines.
        let mut saved: Vec<BaseName> = bases.into_iter().filter(|base| base.is_saved).collect();
        let newest = self.newest_saved(&saved, &mut catalog.lost_snapshot).await?;
        saved.sort_by_key(|base| base.identity.revision);
        let mut alone = saved.clone();
        catalog.snapshots = saved.iter().copied().map(Timeline::of_saved).collect();
        for timeline in &mut catalog.timelines {
            self.time_own_bases(timeline, &listing).await?;
            let covered = self.find_roots(timeline, &saved, newest).await?;
            alone.retain(|base| !covered.contains(base));
        }

        // Each remaining snapshot is a timeline of one revision.
        let checks = stream::iter(alone).map(async |base| (self.exists(&base).await, base));
        for (exists, base) in checks.buffered(READS_IN_FLIGHT).collect::<Vec<_>>().await {
            catalog.timelines.extend(exists?.then(|| Timeline::of_saved(base)));
        }
        for base in &listing.stale {
            if is_corrupt(&listing, Note::Base(*base)) {
                catalog.corrupt.push(base.path());
            } else if !matches!(usable(self.snapshot_of(base).await)?, Ok(Found::Nothing)) {
                catalog.stale.push(Timeline::of_saved(*base));
            }
        }
        catalog.stale.sort_by_key(|timeline| timeline.name.id);
        Ok(Catalog { listing, ..catalog })
    }

    /// Gives each base within a chunk a time by the timeline's clock. Retention's copy has the time of another clock.
    async fn time_own_bases(
        &self,
        timeline: &mut Timeline,
        listing: &Listing,
    ) -> Result<(), ArchiveError> {
        for base in timeline.bases.clone().into_iter().filter(|base| !base.is_saved) {
            let revision = base.identity.revision;
            let has_revision = |it: &ChunkName| it.after < revision && revision <= it.last;
            // If that chunk is corrupt, a heartbeat still shows that the revision came within its span.
            let repeats = |it: &ChunkName| it.last == revision && it.span.from_ms < it.seen_ms;
            // Without a heartbeat, the note of that chunk shows it, and the next chunk has the revision's time.
            let id = timeline.name.id;
            let is_noted = (listing.notes.iter())
                .any(|note| matches!(note, Note::Chunk(of, it) if *of == id && has_revision(it)));
            let has_next = timeline.chunks.iter().any(|it| it.after == revision);
            let is_within = timeline.chunks.iter().any(|it| has_revision(it) || repeats(it));
            if is_within || is_noted && has_next {
                let time_ms = self.time_in(&base, timeline).await?;
                timeline.root_times_ms.insert(base, time_ms);
            }
        }
        Ok(())
    }

    /// Returns the existing snapshot with the highest rank. Sets `lost` to a corrupt one above it.
    async fn newest_saved(
        &self,
        saved: &[BaseName],
        lost: &mut Option<BaseName>,
    ) -> Result<Option<BaseName>, ArchiveError> {
        let mut saved = saved.to_vec();
        saved.sort_by_key(|base| base.timeline);
        for base in saved.into_iter().rev() {
            match usable(self.snapshot_of(&base).await)? {
                Ok(Found::Snapshot(_)) => return Ok(Some(base)),
                Ok(Found::Nothing) => {}
                Ok(Found::Other(_)) | Err(_) => *lost = lost.or(Some(base)),
            }
        }
        Ok(None)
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
            let has_root = timeline.has_root_before(run, base);
            if has_root && Some(*base) != newest {
                covered.push(*base);
            } else if self.exists(base).await? && self.belongs(base, timeline).await? {
                // The cluster may have been rolled back to this state, with no write since.
                let may_be_rollback = Some(*base) == newest
                    && revision < timeline.end()
                    && base.time_ms > timeline.recency().0;
                if !may_be_rollback {
                    covered.push(*base);
                    timeline.saved_rank = timeline.saved_rank.max(base.timeline.rank());
                }
                if !has_root {
                    let time_ms = self.time_in(base, timeline).await?;
                    timeline.bases.push(*base);
                    timeline.root_times_ms.insert(*base, time_ms);
                }
            }
        }
        Ok(covered)
    }

    /// Whether an earlier catalog still has all bases, notes and timelines, and each of its roots still exists.
    pub(super) async fn is_current(&self, catalog: &Catalog) -> Result<bool, ArchiveError> {
        if self.listing().await? != catalog.listing {
            return Ok(false);
        }
        for base in catalog.timelines.iter().flat_map(|timeline| &timeline.bases) {
            if base.is_saved && !self.exists(base).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the intact catalog for an archiver, or `None` if `known` is still current.
    ///
    /// Restores the marker and the object of the archiver's `own` timeline, if they were lost.
    pub(crate) async fn survey(
        &self,
        known: Option<&Catalog>,
        own: Option<TimelineName>,
    ) -> Result<Option<Box<Catalog>>, ArchiveError> {
        self.mark().await?;
        if let Some(own) = own
            && self.folder.size(&own.path()).await?.is_none()
        {
            self.add_timeline(&own).await?;
        }
        match known {
            Some(known) if self.is_current(known).await? => Ok(None),
            _ => self.intact_catalog().await.map(|catalog| Some(Box::new(catalog))),
        }
    }
}
