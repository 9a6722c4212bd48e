//! Lists an archive, and sorts its objects into timelines.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use super::graph::{Answer, Defect, Graph};
use super::names::{BASES, CHUNKS, TIMELINES};
use super::notes::NOTES;

use super::reader::Knowledge;
use super::timeline::Timeline;
use super::{
    Archive, ArchiveError, BaseName, ChunkName, End, Note, Range, Reason, Seen, Span, TimelineId,
    TimelineName,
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

/// The names of all objects.
#[derive(Default)]
pub(super) struct Names {
    pub(super) listing: Listing,
    /// Has an ascending list for each timeline and each orphan.
    pub(super) chunks: BTreeMap<TimelineId, Vec<ChunkName>>,
}

impl Names {
    pub(super) fn ends(&self) -> Vec<End> {
        let mut ends: Vec<End> =
            self.listing.bases.iter().chain(&self.listing.stale).copied().map(End::Base).collect();
        for (id, chunks) in &self.chunks {
            ends.extend(last_chunks(chunks).into_values().map(|chunk| End::Chunk(*id, chunk)));
        }
        ends.sort_unstable();
        ends
    }

    pub(super) fn seen(&self) -> Seen {
        let last = self.listing.notes.iter().filter_map(Note::order).next_back();
        let sequence = last.map_or(1, |note| note.sequence.saturating_add(1));
        Seen { highest: self.listing.highest(), sequence, ends: self.ends() }
    }
}

/// Returns the last chunk of each writer.
pub(super) fn last_chunks(chunks: &[ChunkName]) -> BTreeMap<u32, ChunkName> {
    let mut lasts = BTreeMap::new();
    for chunk in chunks {
        let last = lasts.entry(chunk.writer).or_insert(*chunk);
        *last = std::cmp::max_by_key(*last, *chunk, ChunkName::reach);
    }
    lasts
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
#[derive(Clone, Default)]
pub(crate) struct Catalog {
    pub(super) known: Knowledge,
    pub(super) listing: Listing,
    pub(super) timelines: Vec<Timeline>,
    /// The parts of `timelines` that have a path.
    pub(super) offers: Vec<Timeline>,
    /// A timeline for each saved snapshot. A user may name it, although another timeline covers it by now.
    pub(super) snapshots: Vec<Timeline>,
    /// A timeline for each snapshot that was saved without a quorum and not deleted, ascending by rank.
    pub(super) stale: Vec<Timeline>,
    pub(super) orphans: Vec<Orphan>,
    /// A saved snapshot that cannot be used, although no later one can.
    pub(super) lost_snapshot: Option<BaseName>,
    /// The objects that were left out, because a note calls them corrupt.
    corrupt: Vec<String>,
    /// The error of a missing key, if that hides the timeline of a saved snapshot.
    missing_key: Option<Arc<ArchiveError>>,
    /// The only cluster that counts, after [`Catalog::retain_cluster`].
    pub(super) cluster: Option<u64>,
}

impl Catalog {
    /// Returns the ranges in the order of their ends, without the times that a later clock has contradicted.
    pub(crate) fn ranges(&self) -> Vec<Range> {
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

    /// Returns the parts of ranges that [`Catalog::ranges`] leaves out. Their revisions are restorable by number.
    pub(crate) fn disputed(&self) -> Vec<Range> {
        let mut parts = Vec::new();
        for range in self.offers.iter().flat_map(Timeline::ranges) {
            let later = self.setbacks().filter(|(id, _)| range.timeline.id.rank() < id.rank());
            let spans = later.filter_map(|(_, disputed)| range.span.overlap(disputed));
            parts.extend(spans.map(|span| Range { span, ..range }));
        }
        parts
    }

    /// Returns the snapshots that were saved without a quorum. They have no range, because their state may have any age.
    pub(crate) fn stale(&self) -> Vec<Range> {
        let graph = self.known.graph.borrow();
        let usable = self.stale.iter().filter(|it| graph.defect(&it.bases[0]).is_none());
        usable.flat_map(Timeline::ranges).collect()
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

    /// Returns a timeline, or the saved snapshot with this ID.
    pub(super) fn named(&self, id: TimelineId) -> Option<&Timeline> {
        self.timelines.iter().chain(&self.snapshots).chain(&self.stale).find(|it| it.name.id == id)
    }

    /// Returns the timelines that have a base: `first`, and then the others by their ranks.
    pub(super) fn ranked(&self, first: Option<TimelineId>) -> Vec<&Timeline> {
        let mut based: Vec<&Timeline> =
            self.timelines.iter().filter(|it| !it.bases.is_empty()).collect();
        if based.is_empty() {
            based.extend(&self.stale);
        }
        based.sort_by_cached_key(|it| {
            Reverse((Some(it.name.id) == first, it.name.id.rank(), it.freshness()))
        });
        based
    }

    /// Returns the chunks of each followed timeline and each orphan.
    pub(super) fn chunks(&self) -> impl Iterator<Item = (TimelineId, &Vec<ChunkName>)> {
        let followed =
            self.timelines.iter().filter(|it| !it.is_saved()).map(|it| (it.name.id, &it.chunks));
        followed.chain(self.orphans.iter().map(|orphan| (orphan.id, &orphan.chunks)))
    }

    /// Fails if the ranges are incomplete for lack of a key.
    pub(super) fn check_key(&self) -> Result<(), ArchiveError> {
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

    /// Adds objects, and keeps only what the ranges need. Afterwards the catalog cannot serve a restore.
    pub(crate) fn add(&mut self, name: TimelineName, chunks: &[ChunkName], bases: &[BaseName]) {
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
        // A later survey must notice if these bases vanish.
        self.listing.bases.extend(bases);
        self.listing.bases.sort_unstable();
        self.listing.bases.dedup();
    }

    /// Adds the timelines of another catalog, as [`Catalog::add`] does.
    pub(crate) fn extend(&mut self, other: &Self) {
        other.timelines.iter().for_each(|it| self.add(it.name, &it.chunks, &it.bases));
        self.timelines.iter_mut().for_each(Timeline::condense);
        self.known = Knowledge::default();
    }

    /// Sorts the names into timelines, without the objects that `notes` call corrupt.
    fn of_names(
        Names { listing, mut chunks }: Names,
        mut known: Knowledge,
        notes: &[Note],
    ) -> Self {
        let graph = known.graph.get_mut();
        let mut catalog = Self::default();
        for note in notes {
            let mut noted = |path: String| {
                catalog.corrupt.push(path.clone());
                Defect::Corrupt(format!("{path} is corrupt"))
            };
            match note {
                Note::Base(base) if let Some(facts) = graph.facts.get_mut(base) => {
                    facts.defect.get_or_insert(noted(base.path()));
                }
                Note::Chunk(id, name)
                    if let Some(own) = chunks.get_mut(id)
                        && let Ok(position) = own.binary_search(name) =>
                {
                    graph.add_defect(*id, own.remove(position), noted(name.path(*id)));
                }
                _ => {}
            }
        }
        for name in &listing.timelines {
            let mut own = listing.own_bases(name);
            own.retain(|base| graph.defect(base).is_none());
            catalog.timelines.push(Timeline::new(
                *name,
                chunks.remove(&name.id).unwrap_or_default(),
                own,
            ));
        }
        for (id, chunks) in chunks {
            let has_base = listing.bases.iter().any(|base| {
                let has_revision =
                    |it: &ChunkName| (it.after..=it.last).contains(&base.identity.revision);
                let may_fit =
                    base.is_saved && base.timeline > id && chunks.iter().any(has_revision);
                base.timeline == id || may_fit
            });
            if has_base || !chunks.is_empty() {
                catalog.orphans.push(Orphan { id, chunks, has_base });
            }
        }
        let saved = graph.bases.iter().filter(|base| base.is_saved);
        catalog.snapshots = saved.copied().map(Timeline::of_saved).collect();
        let stale = listing.stale.iter().filter(|base| !graph.is_gone(base));
        catalog.stale = stale.copied().map(Timeline::of_saved).collect();
        catalog.stale.sort_by_key(|timeline| timeline.name.id);
        Self { listing, known, ..catalog }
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
        let mut timelines = self.list(TIMELINES, "", TimelineName::parse).await?;
        // A lost object may return after a user has created its substitute.
        timelines.dedup_by_key(|timeline| timeline.id);
        let notes = self.list(NOTES, "", Note::parse).await?;
        orphans.extend(bases.iter().filter(|base| !base.is_saved).map(|base| base.timeline));
        orphans.retain(|id| timelines.binary_search_by_key(id, |timeline| timeline.id).is_err());
        Ok(Listing { timelines, bases, stale, notes, orphans })
    }

    pub(super) async fn names(&self) -> Result<Names, ArchiveError> {
        let mut listing = self.listing().await?;
        let mut chunks = BTreeMap::new();
        for id in listing.timelines.iter().map(|name| &name.id).chain(&listing.orphans) {
            chunks.insert(*id, self.chunks(*id, 0).await?);
        }
        // A writer stores its note first. So this order finds the note of each listed chunk.
        listing.notes = self.list(NOTES, "", Note::parse).await?;
        Ok(Names { listing, chunks })
    }

    /// Lists the archive for a reader that judges each object itself.
    pub(crate) async fn catalog(&self) -> Result<Catalog, ArchiveError> {
        self.catalog_after(Graph::default()).await
    }

    /// Lists the archive again, and reads no content that an `earlier` graph has.
    pub(super) async fn catalog_after(&self, earlier: Graph) -> Result<Catalog, ArchiveError> {
        self.is_encrypted().await?;
        let names = self.names().await?;
        let mut known = self.knowledge(&names).await?;
        known.graph.get_mut().inherit(earlier);
        self.with_offers(Catalog::of_names(names, known, &[])).await
    }

    /// Lists the archive without the objects that a note calls corrupt.
    pub(crate) async fn intact_catalog(&self) -> Result<Catalog, ArchiveError> {
        self.is_encrypted().await?;
        self.intact_catalog_of(self.names().await?).await
    }

    pub(super) async fn intact_catalog_of(&self, names: Names) -> Result<Catalog, ArchiveError> {
        let known = self.knowledge(&names).await?;
        let notes = names.listing.notes.clone();
        let catalog = self.with_offers(Catalog::of_names(names, known, &notes)).await?;
        catalog.check_key().map(|()| catalog)
    }

    /// Asks the planner for the restorable part of each timeline. That reads the chunks at which runs and roots join.
    async fn with_offers(&self, mut catalog: Catalog) -> Result<Catalog, ArchiveError> {
        if let Err(need) = catalog.known.graph.get_mut().read_joints() {
            self.learn(&catalog.known, need).await?;
        }
        for timeline in &mut catalog.timelines {
            let offer = self.ask(&catalog.known, |graph| graph.offer(timeline)).await?;
            timeline.bases.extend(offer.bases.iter().filter(|base| base.is_saved));
            timeline.root_times_ms.clone_from(&offer.root_times_ms);
            catalog.offers.push(offer);
        }

        // Each snapshot that lies in none of these parts is a timeline of one revision.
        let mut links: Vec<BaseName> = catalog.snapshots.iter().map(|it| it.bases[0]).collect();
        links.sort_by_key(|link| Reverse(link.timeline));
        let mut is_newest = true;
        let mut alone = Vec::new();
        for link in links {
            match catalog.known.graph.get_mut().defect(&link) {
                None => {
                    let is_within = self.place_snapshot(&mut catalog, link, is_newest).await?;
                    alone.extend((!is_within).then(|| Timeline::of_saved(link)));
                    is_newest = false;
                }
                Some(Defect::Gone(_)) => {}
                Some(_) => {
                    catalog.lost_snapshot = catalog.lost_snapshot.or(is_newest.then_some(link))
                }
            }
        }
        catalog.offers.extend(alone.iter().rev().cloned());
        catalog.timelines.extend(alone.into_iter().rev());
        Ok(catalog)
    }

    /// Returns whether a timeline offers the revision of a saved snapshot.
    ///
    /// A snapshot after a root changes no range, so it needs no proof here. The exception is the newest snapshot:
    /// if it has another history, it may be the newest state.
    async fn place_snapshot(
        &self,
        catalog: &mut Catalog,
        link: BaseName,
        is_newest: bool,
    ) -> Result<bool, ArchiveError> {
        let revision = link.identity.revision;
        let mut offers = catalog
            .offers
            .iter()
            .filter(|it| link.may_belong_to(&it.name) && !it.bases.contains(&link));
        if !is_newest && offers.any(|offer| offer.runs().iter().any(|run| run.contains(&revision)))
        {
            return Ok(true);
        }
        let homes = self.ask(&catalog.known, |graph| graph.homes(&link)).await?;
        let graph = catalog.known.graph.get_mut();
        if homes.is_empty() {
            let runs = graph.runs.iter().filter(|it| link.may_belong_to(&it.segment.timeline));
            let mut locks = runs.filter_map(|run| graph.lock(run.state(revision)).ok().flatten());
            catalog.missing_key = locks.next().or(catalog.missing_key.take());
        }
        let mut is_within = false;
        for timeline in catalog
            .timelines
            .iter_mut()
            .filter(|it| homes.iter().any(|home| home.timeline() == it.name.id))
        {
            // The cluster may have been rolled back to this state, with no write since.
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

impl Graph {
    /// Reads both ends of each run at once. The planner would ask for most of them one by one.
    fn read_joints(&self) -> Answer<()> {
        let ends = self
            .runs
            .iter()
            .flat_map(|it| [it.chunks[0], it.last_chunk()].map(|name| (it.timeline(), name)));
        self.read_all(ends)
    }
}
