//! Deletes a saved snapshot, and then the parts of the archive that have expired with it.
//!
//! ```text
//! before   [own] ..... [deleted] ..... [saved] .....
//! after                                [saved] .....
//! ```
//!
//! A base goes only after the base that takes its place was read and found intact. Otherwise an archiver's base stays,
//! and a saved snapshot stays as a copy in the archive. Several commands may run at once: each relies on the next
//! newer base, and so does the command that deletes that base.
//!
//! Only a related backup takes the place of a base: neither a backup of another lineage, nor a snapshot that was saved
//! without a quorum. No history of a former lineage expires.
//!
//! The order is: copies, the snapshot, the archiver's older bases, chunks, and last the link to the snapshot. So a
//! killed command leaves no base without its chunks, and a repeated command still finds the rank of the snapshot.
//!
//! A running archiver is safe, too. Only listed objects are deleted, and a new base needs no chunk that is older than
//! an existing base. Any failure to read the archive ends the command before its next deletion.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt as _, stream};

use super::base::Found;
use super::catalog::Orphan;
use super::lineage::{Descent, Lineages};
use super::replay::chain;
use super::signature::UNKNOWN;
use super::timeline::Timeline;
use super::{
    Archive, ArchiveError, BaseName, Catalog, ChunkName, MARKER, Note, READS_IN_FLIGHT, TimelineId,
    usable,
};

/// The objects that may go with a snapshot.
#[derive(Debug, Default)]
pub(crate) struct Expiry {
    /// The timelines and saved snapshots of former lineages.
    former: BTreeSet<TimelineId>,
    links: Vec<BaseName>,
    bases: Vec<BaseName>,
    /// The reasons why history stays, and the defects that were found.
    pub(crate) warnings: Vec<String>,
    /// The older snapshots for which the history stays, each under the position of its warning.
    pub(crate) older: BTreeMap<usize, String>,
}

impl Expiry {
    /// Whether the archive knows the snapshot.
    pub(crate) fn has_link(&self) -> bool {
        !self.links.is_empty()
    }

    /// Whether a timeline is former, and may still have a base. A user may repair a link, or put its snapshot back.
    fn spares(&self, timeline: &Timeline, catalog: &Catalog) -> bool {
        let may_fit = |base: &BaseName| {
            let is_staying = self.former.contains(&base.timeline) && !self.links.contains(base);
            is_staying && base.may_belong_to(&timeline.name)
        };
        let may_have_base = !timeline.bases.is_empty() || catalog.listing.bases.iter().any(may_fit);
        self.former.contains(&timeline.name.id) && may_have_base
    }
}

/// The objects that were deleted besides the snapshot.
#[derive(Debug, Default)]
pub(crate) struct Deleted {
    pub(crate) bases: usize,
    pub(crate) chunks: usize,
}

/// The state of a base after a reading.
#[derive(Clone, Copy, PartialEq)]
enum Health {
    Intact,
    Corrupt,
    Gone,
}

/// Finds the bases that must stay.
struct Review<'a> {
    archive: &'a Archive,
    catalog: &'a Catalog,
    lineages: Lineages<'a>,
    expiry: Expiry,
    health: BTreeMap<BaseName, Health>,
}

impl Archive {
    /// Prepares the deletion of the snapshot at a relative location. Afterwards the caller may delete that snapshot.
    pub(crate) async fn expire(&self, relative: &str) -> Result<Expiry, ArchiveError> {
        let catalog = match self.catalog().await {
            Err(ArchiveError::Absent(_)) => return self.expire_without_marker().await,
            catalog => catalog?,
        };
        let mut expiry = Expiry::default();
        let mut is_ranked = true;
        let mut corrupt_links = Vec::new();
        let saved = catalog.listing.links().copied();
        let read = async |base| (self.link(&base).await, base);
        let mut links = stream::iter(saved).map(read).buffered(READS_IN_FLIGHT);
        while let Some((link, base)) = links.next().await {
            match usable(link)? {
                Ok(link) if link.location == relative => {
                    expiry.links.push(base);
                    is_ranked &= link.keys_digest != UNKNOWN;
                }
                Ok(_) => {}
                Err(_) if self.folder.size(&base.path()).await?.is_none() => {}
                Err(defect) => {
                    expiry.warnings.push(defect);
                    corrupt_links.push(base);
                }
            }
        }
        // Without a link, the archive may have been moved away from its snapshots. They still need their chunks.
        let Some(&deleted) = expiry.links.iter().max_by_key(|link| link.timeline) else {
            if self.folder.size(relative).await?.is_some() {
                let warning =
                    "no history expires, because the archive has no link to this snapshot";
                expiry.warnings.push(format!("{warning}; save snapshots with --archive"));
            }
            return Ok(expiry);
        };
        let lineages = self.lineages(&catalog).await?;
        expiry.former = lineages.former();
        if expiry.former.contains(&deleted.timeline) {
            expiry.warnings.push(format!(
                "the history of the former cluster {:x} stays, because the later backups do not continue it",
                deleted.cluster
            ));
        } else if !deleted.may_be_stale {
            self.expire_history(&catalog, &deleted, is_ranked, &mut expiry).await?;
        }
        // A corrupt link counts as a corrupt base, until it is older than a deleted snapshot.
        let is_expired = |link: &&BaseName| {
            let is_related = lineages.are_related(&deleted, link.cluster, link.timeline);
            link.timeline < deleted.timeline && is_related && !deleted.may_be_stale
        };
        expiry.links.extend(corrupt_links.iter().filter(is_expired));
        let health = corrupt_links.into_iter().map(|link| (link, Health::Corrupt)).collect();
        let copies = self.copies_of_other_snapshots(&catalog, &expiry).await?;
        let mut review = Review { archive: self, catalog: &catalog, lineages, expiry, health };
        review.run(&deleted).await?;
        // The review counts these copies as going, so that no newer base goes because of them.
        review.expiry.bases.retain(|base| !copies.contains(base));
        Ok(review.expiry)
    }

    /// Returns the expired bases that are copies of existing snapshots.
    ///
    /// A killed deletion leaves such a copy, and relies on it again when it is repeated.
    async fn copies_of_other_snapshots(
        &self,
        catalog: &Catalog,
        expiry: &Expiry,
    ) -> Result<Vec<BaseName>, ArchiveError> {
        let mut copies = Vec::new();
        for other in catalog.listing.links().filter(|link| !expiry.links.contains(link)) {
            let is_copy =
                |base: &&BaseName| base.time_ms == other.time_ms && base.identity == other.identity;
            if expiry.bases.iter().any(|base| is_copy(&base)) && self.exists(other).await? {
                copies.extend(expiry.bases.iter().filter(is_copy).copied());
            }
        }
        Ok(copies)
    }

    /// Adds the archiver's bases from before a snapshot of a live lineage to `expiry`.
    async fn expire_history(
        &self,
        catalog: &Catalog,
        deleted: &BaseName,
        is_ranked: bool,
        expiry: &mut Expiry,
    ) -> Result<(), ArchiveError> {
        match self.older_snapshot(catalog, deleted, expiry).await? {
            Some(older) => {
                expiry.older.insert(expiry.warnings.len(), older.clone());
                expiry.warnings.push(format!(
                    "the history stays for the older snapshot {older}; delete that snapshot with --archive"
                ));
            }
            None => expiry.bases = expired(catalog, deleted, is_ranked),
        }
        expiry.bases.retain(|base| !expiry.former.contains(&base.timeline));
        Ok(())
    }

    async fn expire_without_marker(&self) -> Result<Expiry, ArchiveError> {
        // A directory that does not exist cannot be listed.
        if self.listing().await.is_ok_and(|listing| !listing.bases.is_empty()) {
            return Err(ArchiveError::Refused(format!(
                "nothing was deleted, because its object {MARKER} is missing; an archiver or `save --archive` \
                 writes that object again"
            )));
        }
        let warnings = vec![format!("no history expires, because {self} is not an archive")];
        Ok(Expiry { warnings, ..Expiry::default() })
    }

    /// Returns the location of a snapshot that was saved before the `deleted` one. Its user still wants that history.
    async fn older_snapshot(
        &self,
        catalog: &Catalog,
        deleted: &BaseName,
        expiry: &Expiry,
    ) -> Result<Option<String>, ArchiveError> {
        let others = catalog.listing.bases.iter().filter(|base| {
            base.is_saved && !expiry.links.contains(base) && !expiry.former.contains(&base.timeline)
        });
        for base in others.filter(|base| base.timeline.rank() <= deleted.timeline.rank()) {
            if let Ok(Found::Snapshot(location)) = usable(self.snapshot_of(base).await)? {
                return Ok(Some(location));
            }
        }
        Ok(None)
    }

    /// Deletes the expired objects, once the snapshot is gone.
    pub(crate) async fn delete(&self, expiry: &Expiry) -> Result<Deleted, ArchiveError> {
        if !expiry.has_link() {
            return Ok(Deleted::default());
        }
        self.folder.delete(expiry.bases.iter().map(BaseName::path).collect()).await?;
        // Saved snapshots become roots now.
        let catalog = self.catalog_with_copies().await?;
        let mut gone: BTreeSet<Note> =
            expiry.bases.iter().chain(&expiry.links).copied().map(Note::Base).collect();
        let chunks = self.delete_chunks(&catalog, expiry, &mut gone).await?;
        self.folder.delete(expiry.links.iter().map(BaseName::path).collect()).await?;
        let notes = catalog.listing.notes.iter().filter(|note| gone.contains(note));
        self.folder.delete(notes.map(Note::path).collect()).await?;
        self.folder.remove_leftovers();
        Ok(Deleted { bases: expiry.bases.len(), chunks })
    }

    /// Returns a catalog in which no base is missing.
    ///
    /// Another command may copy its snapshot after the bases were listed, and delete it before it is looked for. Then
    /// the catalog has neither. The copy comes first, so a listing after the catalog shows it.
    async fn catalog_with_copies(&self) -> Result<Catalog, ArchiveError> {
        const ATTEMPTS_MAX: usize = 5;
        for _ in 0..ATTEMPTS_MAX {
            let catalog = self.catalog().await?;
            let is_known = |base: &BaseName| catalog.listing.bases.binary_search(base).is_ok();
            if self.listing().await?.bases.iter().all(is_known) {
                return Ok(catalog);
            }
        }
        Err(ArchiveError::Refused("new bases keep appearing; repeat the command".to_owned()))
    }

    /// Whether intact chunks lead from one revision to another.
    async fn has_chain(
        &self,
        timeline: &Timeline,
        from: i64,
        to: i64,
    ) -> Result<bool, ArchiveError> {
        let names = chain(&timeline.chunks, &BTreeSet::new(), from, to);
        if names.last().map_or(from, |chunk| chunk.last) < to {
            return Ok(false);
        }
        let read = |name| self.chunk(timeline.name.id, name, false);
        let mut chunks = stream::iter(names).map(read).buffered(READS_IN_FLIGHT);
        while let Some(chunk) = chunks.next().await {
            if usable(chunk)?.is_err() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the heartbeats of the `first` revision that a later intact heartbeat covers. An idle cluster has no others.
    async fn repeated_heartbeats(
        &self,
        timeline: &Timeline,
        first: i64,
    ) -> Result<Vec<ChunkName>, ArchiveError> {
        let mut heartbeats = timeline.chunks.clone();
        heartbeats.retain(|chunk| chunk.after == first && chunk.last == first);
        heartbeats.sort_unstable_by_key(|chunk| (chunk.writer, chunk.span));
        let mut repeated = Vec::new();
        for group in heartbeats.chunk_by(|earlier, later| later.covers(earlier)) {
            if let [earlier @ .., _, latest] = group
                && usable(self.chunk(timeline.name.id, *latest, false).await)?.is_ok()
            {
                repeated.extend(&group[..=earlier.len()]);
            }
        }
        Ok(repeated)
    }

    /// Returns the number of deleted chunks. Adds the notes that have lost their meaning to `gone`.
    async fn delete_chunks(
        &self,
        catalog: &Catalog,
        expiry: &Expiry,
        gone: &mut BTreeSet<Note>,
    ) -> Result<usize, ArchiveError> {
        let current = current(catalog);
        let mut count = 0;
        // The first revision that each remaining timeline needs.
        let mut remaining: BTreeMap<TimelineId, i64> = BTreeMap::new();
        for timeline in &catalog.timelines {
            let id = timeline.name.id;
            if expiry.spares(timeline, catalog) {
                remaining.insert(id, 0);
                continue;
            }
            let first = match timeline.extent() {
                Some(extent) => *extent.start(),
                // An archiver may be taking the first base.
                None if current.contains(&id) => 0,
                None => i64::MAX,
            };
            // A chunk that ends at the base stays, because it proves that the base belongs to the timeline.
            let unneeded = timeline.chunks.iter().filter(|chunk| chunk.last < first);
            let repeated = self.repeated_heartbeats(timeline, first).await?;
            let unneeded: Vec<String> =
                unneeded.chain(&repeated).map(|chunk| chunk.path(id)).collect();
            count += unneeded.len();
            self.folder.delete(unneeded).await?;
            // The object of a break is the only record that an earlier timeline has another lineage.
            let follows_remaining = (catalog.listing.timelines.iter())
                .any(|it| it.cluster == timeline.name.cluster && remaining.contains_key(&it.id));
            if first < i64::MAX {
                remaining.insert(id, first);
            } else if !(timeline.name.reason.is_break() && follows_remaining) {
                self.folder.delete(vec![timeline.name.path()]).await?;
            }
        }
        for Orphan { id, chunks, has_base } in &catalog.orphans {
            if *has_base || current.iter().all(|other| other.rank() <= id.rank()) {
                remaining.insert(*id, 0);
            } else {
                count += chunks.len();
                self.folder.delete(chunks.iter().map(|chunk| chunk.path(*id)).collect()).await?;
            }
        }
        gone.extend(catalog.listing.notes.iter().filter(|note| match note {
            Note::Base(_) => false,
            Note::Chunk(id, chunk) => remaining.get(id).is_none_or(|first| chunk.last < *first),
            Note::Clock(id, _) => remaining.keys().all(|other| other.rank() >= id.rank()),
        }));
        Ok(count)
    }
}

impl Review<'_> {
    async fn run(&mut self, deleted: &BaseName) -> Result<(), ArchiveError> {
        let current = current(self.catalog);
        for timeline in self.catalog.timelines.iter().filter(|timeline| !timeline.is_saved()) {
            self.secure(timeline, current.contains(&timeline.name.id)).await?;
        }
        self.refuse_to_leave_only_corrupt_bases().await?;
        let reason = match deleted.may_be_stale {
            true if self.is_only_copy(deleted).await? => {
                "was saved without a quorum, and goes beyond its cluster's other backups"
            }
            false if self.lacks_successor(deleted).await? => {
                "is the last current backup of its history, which the later backups do not continue"
            }
            _ => return Ok(()),
        };
        // A corrupt snapshot is not worth keeping.
        if self.health(deleted, None).await? != Health::Intact {
            return Ok(());
        }
        Err(ArchiveError::Refused(format!(
            "nothing was deleted, because the snapshot {reason}; to give up its data, delete it without --archive"
        )))
    }

    /// Whether no other backup has the state of a snapshot that was saved without a quorum.
    async fn is_only_copy(&mut self, stale: &BaseName) -> Result<bool, ArchiveError> {
        let (archive, catalog) = (self.archive, self.catalog);
        let mut related = archive.order(catalog).await?.timelines;
        related.retain(|it| {
            !it.may_be_stale() && self.lineages.are_related(stale, it.name.cluster, it.name.id)
        });
        if !archive.goes_beyond(&Timeline::of_saved(*stale), &related).await? {
            return Ok(false);
        }
        // Each save during one loss of the quorum has the same state, so only the last stays.
        let signature = usable(archive.claimed_signature(stale).await)?;
        for later in catalog.listing.stale.iter().filter(|it| it.timeline > stale.timeline) {
            if (later.cluster, later.identity) == (stale.cluster, stale.identity)
                && !self.is_going(later)
                && usable(archive.claimed_signature(later).await)? == signature
                && self.health(later, None).await? == Health::Intact
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Whether a snapshot lies in no timeline, and has later backups of which none may take its place.
    async fn lacks_successor(&self, deleted: &BaseName) -> Result<bool, ArchiveError> {
        let (archive, catalog) = (self.archive, self.catalog);
        let is_former = self.expiry.former.contains(&deleted.timeline);
        if !is_former && !self.has_later_snapshot(deleted).await? {
            return Ok(false);
        }
        for timeline in catalog.timelines.iter().filter(|timeline| !timeline.is_saved()) {
            if !timeline.bases.is_empty() && archive.belongs(deleted, timeline).await? {
                return Ok(false);
            }
        }
        let revision = deleted.identity.revision;
        let Ok(signature) = usable(archive.claimed_signature(deleted).await)? else {
            return Ok(false);
        };
        // Two deletions must not rely on each other's snapshot, so only a higher ID counts.
        let mut successors = catalog.listing.bases.clone();
        successors.retain(|base| {
            let is_later = !base.is_saved || base.timeline > deleted.timeline;
            let is_related = self.lineages.are_related(deleted, base.cluster, base.timeline);
            is_later && is_related && base.identity.revision >= revision && !self.is_going(base)
        });
        successors.sort_by_key(|base| base.identity.revision);
        let mut has_other_history = false;
        for base in &successors {
            match archive.descent(base, revision, signature.keys).await? {
                Descent::Proven => return Ok(false),
                Descent::Unknown if !has_other_history => return Ok(false),
                Descent::Disproven => has_other_history = true,
                Descent::Unknown | Descent::Unreadable => {}
            }
        }
        Ok(true)
    }

    /// Whether a snapshot was saved after this one, with or without a quorum, and was not deleted.
    async fn has_later_snapshot(&self, saved: &BaseName) -> Result<bool, ArchiveError> {
        for link in self.catalog.listing.links().filter(|link| !self.is_going(link)) {
            if link.timeline.rank() >= saved.timeline.rank()
                && !matches!(usable(self.archive.snapshot_of(link).await)?, Ok(Found::Nothing))
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn is_going(&self, base: &BaseName) -> bool {
        self.expiry.links.contains(base) || self.expiry.bases.contains(base)
    }

    /// Keeps each base without which the remaining bases of a timeline could not restore their revisions.
    async fn secure(&mut self, timeline: &Timeline, is_current: bool) -> Result<(), ArchiveError> {
        let mut candidates = self.catalog.listing.bases.clone();
        candidates.retain(|base| base.may_belong_to(&timeline.name));
        if !candidates.iter().any(|base| self.is_going(base)) {
            return Ok(());
        }
        let mut bases = Vec::new();
        for base in candidates {
            // A corrupt link or snapshot proves nothing, so it counts for each timeline that its name fits.
            let is_in_reach =
                timeline.extent().is_some_and(|it| it.contains(&base.identity.revision));
            if self.archive.belongs(&base, timeline).await?
                || is_in_reach && self.health(&base, None).await? == Health::Corrupt
            {
                bases.push(base);
            }
        }
        // At one revision, the archiver's base is tried first, because it needs no copy.
        bases.sort_by_key(|base| (base.identity.revision, !base.is_saved));
        let (going, mut staying): (Vec<BaseName>, Vec<BaseName>) =
            bases.iter().partition(|base| self.is_going(base));
        // An empty snapshot belongs to each history, but is a base only where the timeline has its revision.
        let runs = timeline.runs();
        let is_base =
            |base: &BaseName| runs.iter().any(|run| run.contains(&base.identity.revision));
        for base in going.into_iter().rev().filter(is_base) {
            let is_needed = self.is_needed(&base, &staying, timeline, is_current).await?;
            if is_needed && self.health(&base, Some(timeline)).await? == Health::Intact {
                let kept = self.keep(base, timeline).await?;
                self.health.insert(kept, Health::Intact);
                staying.push(kept);
                staying.sort_by_key(|base| base.identity.revision);
            }
        }
        Ok(())
    }

    async fn is_needed(
        &mut self,
        base: &BaseName,
        staying: &[BaseName],
        timeline: &Timeline,
        is_current: bool,
    ) -> Result<bool, ArchiveError> {
        let revision = base.identity.revision;
        // Two deletions must not rely on each other's base. So at one revision, only a higher rank counts as newer.
        let is_older = |other: &&BaseName| match other.identity.revision.cmp(&revision) {
            Ordering::Equal => base.is_saved && other.timeline < base.timeline,
            order => order.is_lt(),
        };
        let (older, newer): (Vec<BaseName>, Vec<BaseName>) = staying.iter().partition(is_older);
        let next = self.first_existing(newer.iter(), timeline).await?;
        let is_former = self.expiry.former.contains(&timeline.name.id);
        // No archiver takes a new base if the cluster is gone, has no quorum, or is saved outside this timeline.
        if next.is_none()
            && base.is_saved
            && (is_former || is_current && self.has_later_snapshot(base).await?)
        {
            return Ok(true);
        }
        if matches!(next, Some((_, Health::Corrupt))) {
            return Ok(true);
        }
        // A newer base of the same revision is no substitute for the older bases, because its deletion may rely on this one.
        Ok(match self.first_existing(older.iter().rev(), timeline).await? {
            // The history since an older base stays restorable.
            Some((previous, health)) => {
                health != Health::Intact
                    || !self.archive.has_chain(timeline, previous, revision).await?
            }
            // The archiver's last base stays. After the last saved snapshot, a running archiver takes a new base.
            None => is_former || next.is_none() && is_current && !base.is_saved,
        })
    }

    /// Returns the first revision among `bases` that has an existing base, and whether any of those bases is intact.
    async fn first_existing(
        &mut self,
        bases: impl Iterator<Item = &BaseName>,
        timeline: &Timeline,
    ) -> Result<Option<(i64, Health)>, ArchiveError> {
        let mut corrupt = None;
        for base in bases {
            let revision = base.identity.revision;
            if corrupt.is_some_and(|corrupt| corrupt != revision) {
                break;
            }
            match self.health(base, Some(timeline)).await? {
                Health::Intact => return Ok(Some((revision, Health::Intact))),
                Health::Corrupt => corrupt = Some(revision),
                Health::Gone => {}
            }
        }
        Ok(corrupt.map(|revision| (revision, Health::Corrupt)))
    }

    /// Spares a base, and returns the name under which it stays.
    async fn keep(
        &mut self,
        base: BaseName,
        timeline: &Timeline,
    ) -> Result<BaseName, ArchiveError> {
        if !base.is_saved {
            self.expiry.bases.retain(|expired| *expired != base);
            return Ok(base);
        }
        let archive = self.archive;
        let copy = BaseName { timeline: timeline.name.id, is_saved: false, ..base };
        // A repeated command finds its own copy among the expired bases.
        self.expiry.bases.retain(|expired| *expired != copy);
        let (snapshot, _) = archive.open_base(&base, Some(timeline), &mut |_, _| {}).await?;
        archive.add_base_with(archive.keys_for_copies().await?, &copy, &snapshot).await?;
        archive.open_base(&copy, Some(timeline), &mut |_, _| {}).await?;
        self.expiry.warnings.push(format!(
            "no other intact base leads to revision {}, so the archive keeps a copy of the snapshot",
            base.identity.revision
        ));
        Ok(copy)
    }

    /// Covers the snapshots that share no timeline, as when no archiver ran between them.
    async fn refuse_to_leave_only_corrupt_bases(&mut self) -> Result<(), ArchiveError> {
        let (going, mut staying): (Vec<BaseName>, Vec<BaseName>) =
            self.catalog.listing.bases.iter().partition(|base| self.is_going(base));
        let is_safe = |(base, health): (&BaseName, &Health)| {
            *health == Health::Intact && !self.is_going(base)
        };
        if self.health.iter().any(is_safe) {
            return Ok(());
        }
        staying.sort_by_key(|base| base.timeline);
        let mut has_corrupt = false;
        for base in staying.iter().rev() {
            match self.health(base, None).await? {
                Health::Intact => return Ok(()),
                health => has_corrupt |= health == Health::Corrupt,
            }
        }
        for base in going.iter().filter(|_| has_corrupt) {
            if self.health(base, None).await? == Health::Intact {
                let defects = self.expiry.warnings.join("; ");
                return Err(ArchiveError::Refused(format!(
                    "nothing was deleted, because all other bases are corrupt ({defects}); save a new snapshot \
                     with --archive first"
                )));
            }
        }
        Ok(())
    }

    /// Reads a base once. Notes a defect, so that `status` and the archiver learn of it.
    async fn health(
        &mut self,
        base: &BaseName,
        timeline: Option<&Timeline>,
    ) -> Result<Health, ArchiveError> {
        if let Some(health) = self.health.get(base) {
            return Ok(*health);
        }
        let archive = self.archive;
        let health = match usable(archive.check_base(base, timeline).await)? {
            Ok(true) => Health::Intact,
            Ok(false) => Health::Gone,
            Err(defect) => {
                self.expiry.warnings.push(defect);
                if let Err(error) = archive.add_note(&Note::Base(*base)).await {
                    self.expiry.warnings.push(error.to_string());
                }
                Health::Corrupt
            }
        };
        self.health.insert(*base, health);
        Ok(health)
    }
}

/// Returns the archiver's bases from before a saved snapshot.
///
/// Release 0.2 gave a snapshot no rank, so its time counts instead.
fn expired(catalog: &Catalog, deleted: &BaseName, is_ranked: bool) -> Vec<BaseName> {
    let rank = deleted.timeline.rank();
    let earlier = catalog.timelines.iter().filter(|it| !it.is_saved() && !it.is_empty());
    let last_rank = earlier.map(|it| it.name.id.rank()).filter(|other| *other < rank).max();
    let is_expired = |base: &&BaseName| {
        if !is_ranked {
            return base.time_ms <= deleted.time_ms;
        }
        // An archiver may have gone on with the last timeline after the snapshot.
        let has_ended = Some(base.timeline.rank()) < last_rank;
        base.timeline.rank() < rank
            && (has_ended || base.identity.revision <= deleted.identity.revision)
    };
    catalog.listing.bases.iter().filter(|base| !base.is_saved).filter(is_expired).copied().collect()
}

/// Returns the timelines that an archiver may be writing, and the newest timelines that have a base.
fn current(catalog: &Catalog) -> Vec<TimelineId> {
    let followed = || catalog.timelines.iter().filter(|timeline| !timeline.is_saved());
    let based = || followed().filter(|timeline| !timeline.bases.is_empty());
    let mut current: Vec<TimelineId> = Vec::new();
    // Two archivers that begin at the same time give their timelines one rank.
    let ranks = [followed().next_back(), based().next_back()].map(|it| Some(it?.name.id.rank()));
    current.extend(followed().map(|it| it.name.id).filter(|id| ranks.contains(&Some(id.rank()))));
    // A timeline of a lower rank may have outlived them, unless its clock was wrong.
    let is_trusted = |timeline: &&Timeline| {
        let is_past = followed().next_back().is_some_and(|last| catalog.has_break(timeline, last));
        !is_past && catalog.setbacks().all(|(later, _)| later.rank() <= timeline.name.id.rank())
    };
    let by_clock = [
        followed().filter(is_trusted).max_by_key(|timeline| timeline.recency()),
        based().filter(is_trusted).max_by_key(|timeline| timeline.recency()),
    ];
    current.extend(by_clock.into_iter().flatten().map(|timeline| timeline.name.id));
    current
}
