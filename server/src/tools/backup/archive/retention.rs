//! Deletes a saved snapshot, and then the parts of the archive that have expired with it.
//!
//! ```text
//! before   [own] ..... [deleted] ..... [saved] .....
//! after                                [saved] .....
//! ```
//!
//! [`roots`](super::roots) proposes victims, and the [`gate`](super::gate) approves them. The command announces the
//! victims, lists the archive again, and repeats both steps. It deletes only objects that both rounds have approved.
//!
//! The order is: copies, the snapshot, the archiver's older bases, chunks, the link to the snapshot, and notes. So a
//! killed command leaves no base without its chunks, and a repeated command still finds the rank of the snapshot.
//!
//! An announcement never expires by time, because its command may only be slow. It goes once its objects are gone.
//!
//! A full target takes no announcement, and must still be pruned. The command then relies only on newer snapshots, whose
//! deletions make the same check. The newest snapshot is the exception: no other deletion may then run beside it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;

use super::gate::{Garbage, Victims};
use super::graph::{Defect, Graph};
use super::notes::{NOTES, Victim};
use super::roots::Policy;
use super::signature::UNKNOWN;
use super::{Archive, ArchiveError, BaseName, Catalog, End, MARKER, Note, OrderName, TimelineId};
use crate::tools::backup::location::{LocationError, StoreRefusal};

/// The repetitions of a review for snapshots that are saved and deleted meanwhile.
const SPARE_ATTEMPTS: usize = 5;

/// The objects that may go with a snapshot.
#[derive(Default)]
pub(crate) struct Expiry {
    catalog: Catalog,
    garbage: Garbage,
    /// The timelines that have no root.
    ended: BTreeSet<TimelineId>,
    /// The number of the snapshot's note, if history expires with the snapshot.
    sequence: Option<u64>,
    /// The announcements of this command.
    notes: Vec<Note>,
    /// The notes from before the catalog's listing. A later announcement may name an object that the listing lacks.
    earlier: Vec<Note>,
    /// The reasons why history stays, and the defects that were found.
    pub(crate) warnings: Vec<String>,
    /// The older snapshots for which the history stays, each under the position of its warning.
    pub(crate) older: BTreeMap<usize, String>,
}

/// The objects that were deleted besides the snapshot.
#[derive(Debug, Default)]
pub(crate) struct Deleted {
    pub(crate) bases: usize,
    pub(crate) chunks: usize,
}

impl Archive {
    /// Prepares the deletion of the snapshot at a relative location. Afterwards the caller may delete that snapshot.
    pub(crate) async fn expire(&self, relative: &str, random: u32) -> Result<Expiry, ArchiveError> {
        // Find the victims.
        let catalog = match self.catalog().await {
            Err(ArchiveError::Absent(_)) => return self.expire_without_marker().await,
            catalog => catalog?,
        };
        let links = self.links_to(&catalog, relative).await?;
        if links.is_empty() {
            return self.expire_without_link(catalog, relative).await;
        }
        let announced = announced_in(&catalog.listing.notes, random, &links);
        let first = self.review(catalog, &links, &announced, None).await?;

        // Announce them, and check them again.
        let notes: Vec<Note> =
            first.garbage.victims().iter().map(|it| Note::Delete(random, it)).collect();
        let confirmed = async {
            let is_announced = self.announce(&notes).await?;
            let mut expiry = self.review_again(first, &links, random, is_announced).await?;
            self.store_copies(&mut expiry).await.map(|()| expiry)
        };
        match confirmed.await {
            Ok(expiry) => Ok(Expiry { notes, ..expiry }),
            Err(error) => {
                // No delete was sent. A note that stays only makes other commands keep more.
                let _ = self.folder.delete(notes.iter().map(Note::path).collect()).await;
                Err(error)
            }
        }
    }

    /// Returns the links to a location. Without an intact link, looks for a corrupt one.
    async fn links_to(
        &self,
        catalog: &Catalog,
        relative: &str,
    ) -> Result<BTreeSet<BaseName>, ArchiveError> {
        let facts = catalog.known.graph.borrow().facts.clone();
        let intact = facts.iter().filter(|(_, it)| it.location.as_deref() == Some(relative));
        let mut links: BTreeSet<BaseName> = intact.map(|(link, _)| *link).collect();
        let mut unreadable = None;
        for (link, facts) in
            facts.iter().filter(|(link, it)| link.is_saved && it.location.is_none())
        {
            match &facts.defect {
                _ if !links.is_empty() => break,
                Some(Defect::Corrupt(_)) if self.has_led_to(link, relative).await? => {
                    links.extend([*link])
                }
                Some(Defect::Unreadable(error)) => unreadable = Some(error.clone()),
                _ => {}
            }
        }
        match unreadable.filter(|_| links.is_empty()) {
            // That link may lead to this snapshot, and a root may need both.
            Some(error) if self.folder.size(relative).await?.is_some() => {
                Err(ArchiveError::Known(error))
            }
            _ => Ok(links),
        }
    }

    /// Without a link, the archive may have been moved away from its snapshots. They still need their chunks.
    async fn expire_without_link(
        &self,
        catalog: Catalog,
        relative: &str,
    ) -> Result<Expiry, ArchiveError> {
        let mut warnings = self.note_defects(&catalog, &BTreeSet::new()).await;
        if self.folder.size(relative).await?.is_some() {
            let warning = "no history expires, because the archive has no link to this snapshot";
            warnings.push(format!("{warning}; save snapshots with --archive"));
        }
        Ok(Expiry { warnings, ..Expiry::default() })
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

    /// Returns false if the target takes no writes.
    async fn announce(&self, notes: &[Note]) -> Result<bool, ArchiveError> {
        for note in notes {
            match self.add_note(note).await {
                Err(ArchiveError::Location(error)) if takes_no_writes(&error) => return Ok(false),
                added => added?,
            }
        }
        Ok(true)
    }

    async fn review_again(
        &self,
        first: Expiry,
        links: &BTreeSet<BaseName>,
        random: u32,
        is_announced: bool,
    ) -> Result<Expiry, ArchiveError> {
        let Expiry { mut catalog, garbage, .. } = first;
        // Each other snapshot can cause one repetition.
        for _ in 0..SPARE_ATTEMPTS + catalog.snapshots.len() {
            // A command removes its notes last. So each of its victims is either announced here, or not listed below.
            let earlier = self.list(NOTES, "", Note::parse).await?;
            let mut announced = announced_in(&earlier, random, links);
            let graph = std::mem::take(&mut catalog).known.graph.into_inner();
            catalog = self.catalog_after(graph).await?;
            let (older, newer): (Vec<&BaseName>, Vec<&BaseName>) =
                (catalog.listing.links().filter(|it| !links.contains(it)))
                    .partition(|it| links.iter().all(|own| it.timeline < own.timeline));
            // The full target takes no copy either, so a command that needs one fails.
            if !is_announced && garbage.copies().is_empty() && !newer.is_empty() {
                announced.bases.extend(older);
            }
            let listed =
                catalog.listing.links().filter(|link| links.contains(link)).copied().collect();
            let expiry = self.review(catalog, &listed, &announced, Some(garbage.victims())).await?;

            // Another command may have replaced its snapshot by a copy since the listing. The review then had neither.
            let known = &expiry.catalog.listing.bases;
            let is_new_copy = |base: &BaseName| {
                let mut links = known.iter().chain(&announced.bases).filter(|it| it.is_saved);
                !known.contains(base) && links.any(|link| link.copy_in(base.timeline) == *base)
            };
            if !self.listing().await?.bases.iter().any(is_new_copy) {
                return Ok(Expiry { earlier, ..expiry });
            }
            catalog = expiry.catalog;
        }
        Err(ArchiveError::Refused("new bases keep appearing; repeat the command".to_owned()))
    }

    /// Proposes and approves the victims for one listing, within the `limit` of an earlier round.
    async fn review(
        &self,
        catalog: Catalog,
        links: &BTreeSet<BaseName>,
        announced: &Victims,
        limit: Option<&Victims>,
    ) -> Result<Expiry, ArchiveError> {
        catalog.check_key()?;
        // Another command may have deleted the same snapshot.
        let Some(&deleted) = links.iter().max_by_key(|link| link.timeline) else {
            return Ok(Expiry { catalog, ..Expiry::default() });
        };
        let link = super::usable(self.link(&deleted).await)?;
        let is_ranked = !link.is_ok_and(|link| link.keys_digest == UNKNOWN);
        let lineages = self.lineages(&catalog).await?;
        let policy = Policy {
            catalog: &catalog,
            links,
            deleted,
            is_ranked,
            former: lineages.former(),
            announced,
        };
        let approve = |graph: &Graph| {
            let mut proposal = policy.propose(graph)?;
            limit.into_iter().for_each(|limit| proposal.victims.restrict_to(limit));
            let kept = policy.kept(graph)?;
            Ok(graph.approve(&proposal)?.map(|garbage| {
                let mut expiry = Expiry { garbage, ..Expiry::default() };
                if policy.expires_history(&kept) {
                    expiry.sequence = graph.sequence(&End::Base(deleted));
                    expiry.ended.extend(
                        proposal.floors.iter().filter(|it| *it.1 == i64::MAX).map(|it| *it.0),
                    );
                }
                expiry.explain(graph, &policy, &kept);
                expiry
            }))
        };
        let mut expiry = self.ask(&catalog.known, approve).await?.map_err(ArchiveError::Known)?;
        let loss = self.loss(&policy, &lineages, &expiry.garbage).await?;
        if loss.is_some() || limit.is_some() {
            let defects = self.note_defects(&catalog, links).await;
            if let Some(loss) = loss {
                return Err(loss.refusal(&defects));
            }
            expiry.warnings.extend(defects);
        }
        Ok(Expiry { catalog, ..expiry })
    }

    /// Returns the defects of the other bases. Notes the corrupt bases, so that `status` and the archiver learn of them.
    async fn note_defects(&self, catalog: &Catalog, links: &BTreeSet<BaseName>) -> Vec<String> {
        let facts = catalog.known.graph.borrow().facts.clone();
        let mut warnings = Vec::new();
        for (base, facts) in facts.into_iter().filter(|(base, _)| !links.contains(base)) {
            let Some(Defect::Corrupt(defect)) = facts.defect else { continue };
            warnings.push(defect);
            if !catalog.listing.has(Note::Base(base)) {
                warnings
                    .extend(self.add_note(&Note::Base(base)).await.err().map(|it| it.to_string()));
            }
        }
        warnings
    }

    async fn store_copies(&self, expiry: &mut Expiry) -> Result<(), ArchiveError> {
        for (link, timeline) in expiry.garbage.copies() {
            let copy = link.copy_in(*timeline);
            let (snapshot, _) = self.open_base(link).await?;
            self.add_base_with(self.keys_for_copies().await?, &copy, &snapshot).await?;
            drop(snapshot);
            self.open_base(&copy).await?;
            expiry.warnings.push(format!(
                "no other intact base leads to revision {}, so the archive keeps a copy of the snapshot",
                link.identity.revision
            ));
        }
        Ok(())
    }

    /// Deletes the expired objects, once the snapshot is gone.
    pub(crate) async fn delete(&self, expiry: &Expiry) -> Result<Deleted, ArchiveError> {
        let victims = expiry.garbage.victims();
        let paths = |is_saved: bool| -> Vec<String> {
            victims.bases.iter().filter(|it| it.is_saved == is_saved).map(BaseName::path).collect()
        };
        let mut deleted = Deleted { bases: paths(false).len(), chunks: 0 };
        self.folder.delete(paths(false)).await?;
        let mut result = Ok(());
        for (id, chunks) in expiry.catalog.chunks() {
            let expired = chunks.iter().filter(|chunk| chunk.last < victims.cut(id));
            let expired: Vec<String> = expired.map(|chunk| chunk.path(id)).collect();
            deleted.chunks += expired.len();
            result = result.and(self.folder.delete(expired).await);
        }
        result?;
        let ends = expiry.remaining_ends();
        self.folder.delete(expiry.emptied_timelines(&ends)).await?;
        self.folder.delete(paths(true)).await?;
        self.folder.delete(expiry.outdated_notes(&ends).iter().map(Note::path).collect()).await?;
        self.folder.remove_leftovers();
        Ok(deleted)
    }
}

impl Expiry {
    /// Whether the archive knows the snapshot.
    pub(crate) fn has_link(&self) -> bool {
        !self.notes.is_empty()
    }

    /// Adds the reason why no history expires.
    fn explain(&mut self, graph: &Graph, policy: &Policy<'_>, kept: &[BaseName]) {
        let deleted = policy.deleted;
        if policy.former.contains(&deleted.timeline) {
            return self.warnings.push(format!(
                "the history of the former cluster {:x} stays, because the later backups do not continue it",
                deleted.cluster
            ));
        }
        // An archiver's base may stay online after a lifecycle rule has taken the snapshots.
        if let Some(next) = kept.first().filter(|_| policy.expires_history(kept))
            && let Some(defect @ Defect::Unreadable(_)) = graph.defect(next)
            && self
                .garbage
                .victims()
                .below
                .values()
                .all(|below| *below <= deleted.identity.revision)
        {
            self.warnings
                .push(format!("history stays, because the next snapshot cannot be read: {defect}"));
        }
        let Some(link) = policy.older(kept).filter(|_| !deleted.may_be_stale) else { return };
        let location = graph.facts[&link].location.as_ref();
        self.older.extend(location.map(|older| (self.warnings.len(), older.clone())));
        self.warnings.push(match location {
            Some(older) => format!("the history stays for the older snapshot {older}; delete that snapshot with --archive"),
            None => format!("the history stays for the unreadable link {}; once its snapshot is gone, delete that object", link.path()),
        });
    }

    fn remaining_ends(&self) -> Vec<End> {
        let victims = self.garbage.victims();
        let mut ends = self.catalog.known.graph.borrow().ends.clone();
        ends.retain(|end| match end {
            End::Base(base) => !victims.bases.contains(base),
            End::Chunk(id, chunk) => chunk.last >= victims.cut(*id),
        });
        ends.extend(self.garbage.copies().iter().map(|(link, id)| End::Base(link.copy_in(*id))));
        ends
    }

    fn emptied_timelines(&self, ends: &[End]) -> Vec<String> {
        let mut remaining_clusters = BTreeSet::new();
        let mut emptied = Vec::new();
        for name in &self.catalog.listing.timelines {
            // The object of a break is the only record that an earlier timeline has another lineage.
            let parts_lineages =
                name.reason.is_break() && remaining_clusters.contains(&name.cluster);
            if !self.ended.contains(&name.id) || ends.iter().any(|end| end.timeline() == name.id) {
                remaining_clusters.insert(name.cluster);
            } else if !parts_lineages {
                emptied.push(name.path());
            }
        }
        emptied
    }

    /// Returns the notes that have lost their meaning, including the announcements of killed commands.
    fn outdated_notes(&self, ends: &[End]) -> BTreeSet<Note> {
        let victims = self.garbage.victims();
        let notes = &self.catalog.listing.notes;
        let first_chunk = |id: TimelineId| {
            let own = self.catalog.chunks().filter(|it| it.0 == id).flat_map(|it| it.1);
            own.map(|chunk| chunk.last).filter(|last| *last >= victims.cut(id)).min()
        };
        // A newer note may come from a writer whose first object is still on its way.
        let is_spent = |note: &OrderName| {
            let mut own = notes
                .iter()
                .filter_map(Note::order)
                .filter(|it| it.writer == note.writer && it.writer != 0);
            let is_between = own.clone().any(|it| it < *note) && own.any(|it| it > *note);
            Some(note.sequence) <= self.sequence
                && (is_between || !ends.iter().any(|end| note.is_from_writer_of(end)))
        };
        let is_outdated = |note: &&Note| match note {
            Note::Base(base) | Note::Delete(_, Victim::Base(base)) => {
                !ends.contains(&End::Base(*base))
            }
            Note::Chunk(id, chunk) => chunk.last < victims.cut(*id) || first_chunk(*id).is_none(),
            Note::Delete(_, Victim::Chunks(id, below)) => {
                first_chunk(*id).is_none_or(|last| last >= *below)
            }
            Note::Clock(id, _) => ends.iter().all(|end| end.timeline().rank() >= id.rank()),
            Note::Order(note) => is_spent(note),
        };
        let earlier = notes
            .iter()
            .filter(|note| !matches!(note, Note::Delete(..)) || self.earlier.contains(note));
        let of_victims = victims
            .bases
            .iter()
            .filter(|base| self.catalog.known.graph.borrow().defect(base).is_some());
        earlier
            .filter(is_outdated)
            .chain(&self.notes)
            .copied()
            .chain(of_victims.map(|it| Note::Base(*it)))
            .collect()
    }
}

/// Returns the victims of other commands. Two deletions of one snapshot both keep a copy if a root needs that snapshot.
fn announced_in(notes: &[Note], random: u32, links: &BTreeSet<BaseName>) -> Victims {
    let mut announced = Victims::default();
    for note in notes {
        if let Note::Delete(other, victim) = note
            && *other != random
        {
            announced.add(*victim);
        }
    }
    announced.bases.retain(|base| !links.contains(base));
    announced
}

/// Whether a target is full, or the credentials may delete but not write.
fn takes_no_writes(error: &LocationError) -> bool {
    match error {
        LocationError::File { error, .. } => {
            matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
        }
        LocationError::Refused { refusal, .. } => {
            matches!(refusal, StoreRefusal::Denied | StoreRefusal::Full)
        }
        _ => false,
    }
}
