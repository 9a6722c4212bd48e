//! Deletes a saved snapshot, and then the parts of the archive that have expired with it.
//!
//! ```text
//! before   [own] ..... [deleted] ..... [saved] .....
//! after                                [saved] .....
//! ```
//!
//! The model's `roots` proposes the victims, and its `gate` approves them. Because another deletion may run at the same
//! time, the command then announces its victims in notes, lists the archive again, and repeats both steps. It deletes
//! only the objects that both rounds have approved. `gate` describes the race that this prevents, and `announcement`
//! how a command takes part if it cannot write.
//!
//! # If the command is killed
//!
//! The command first stores the copies that the gate demands. It then deletes the snapshot, the archiver's older bases,
//! the chunks, the link to the snapshot, and its notes, in this order. Bases go before chunks, so that a kill leaves no
//! base whose chunks are missing. The link goes late, because a repeated command needs the rank in the link's name to
//! tell which history is older than the snapshot.
//!
//! An announcement never expires by time, because a command that looks dead may only be slow, and may still delete its
//! victims. A later deletion removes the announcement once these objects are gone.

use std::collections::{BTreeMap, BTreeSet};

use super::announcement::{Announcement, Rivals, announce, remove_manifest, takes_no_writes};
use super::error::ArchiveError;
use super::format::{BaseName, End, NOTES, Note, OrderName, TimelineId, Victim};
use super::model::{Answer, Defect, Garbage, Graph, Loss, Policy, Victims};
use super::reader::Reader;
use super::store::{Archive, MARKER};
use crate::location::LocationError;

/// Extra attempts of the second review, for snapshots that other commands save and delete while it runs.
const SPARE_ATTEMPTS: usize = 5;
const UNCOPIED: &str = "nothing was deleted, because the archive needs this snapshot if another command is deleting an \
                        older one, and the target takes no copy of it; delete the oldest snapshot instead, or repeat \
                        the command once the target accepts writes";

/// The deletion of a snapshot, and of the objects that may go with it.
pub(crate) struct Expiry<'a> {
    archive: &'a Archive,
    /// The last listing. It is empty unless the archive knows the snapshot.
    graph: Graph,
    review: Review,
    /// The announcements of this command.
    notes: Vec<Note>,
    /// The notes that existed before the last listing. Only these announcements may be cleaned up: a later one may name
    /// an object that the listing lacks, and would wrongly look finished.
    earlier: Vec<Note>,
}

/// The decision for one listing.
#[derive(Default)]
struct Review {
    garbage: Garbage,
    /// The timelines that have no root.
    ended: BTreeSet<TimelineId>,
    /// The sequence number of the snapshot's order note, if history expires with the snapshot. Later notes stay.
    sequence: Option<u64>,
    /// The reasons why history stays, and the defects that were found.
    warnings: Vec<String>,
    /// The older snapshots for which the history stays, each under the position of its warning.
    older: BTreeMap<usize, String>,
    /// Whether a copy is needed only if a presumed deletion exists.
    has_precautionary_copy: bool,
}

/// The objects that were deleted besides the snapshot.
#[derive(Debug, Default)]
pub(crate) struct Deleted {
    pub(crate) bases: usize,
    pub(crate) chunks: usize,
}

impl<'a> Expiry<'a> {
    /// Prepares the deletion of the snapshot at a relative location. Afterwards the caller may delete that snapshot.
    pub(crate) async fn prepare(
        archive: &'a Archive,
        relative: &str,
        random: u32,
    ) -> Result<Self, ArchiveError> {
        // Find the victims.
        let reader = match Reader::list(archive).await {
            Err(ArchiveError::Absent(_)) => return Self::without_marker(archive).await,
            reader => reader?,
        };
        let links = links_to(&reader, relative).await?;
        if links.is_empty() {
            return Self::without_link(&reader, relative).await;
        }
        let rivals = Rivals::announced_in(&reader.outline().listing.notes, random, &links);
        let first = review(&reader, &links, &rivals, None).await?.garbage;

        // Announce them, and check them again.
        let notes: Vec<Note> =
            first.victims().iter().map(|victim| Note::Delete(random, victim)).collect();
        let confirmed = async {
            let Some(refusal) = announce(archive, &notes).await? else {
                return Self::confirm(reader, &first, &links, random, Announcement::Notes).await;
            };
            // A snapshot that stays should keep its manifest, so refuse first if the deletion would need a copy.
            let rivals = rivals.with_all_older(&[&reader.outline().listing], &links);
            if !review(&reader, &links, &rivals, None).await?.garbage.copies().is_empty() {
                return Err(copy_failed(refusal, &first));
            }
            remove_manifest(archive, relative, &links).await?;
            match Self::confirm(reader, &first, &links, random, Announcement::MissingManifest).await
            {
                Err(ArchiveError::Refused(reason)) => Err(ArchiveError::Refused(format!(
                    "{reason}; the snapshot has lost its manifest, so name the archive with --archive from now on"
                ))),
                confirmed => confirmed,
            }
        };
        match confirmed.await {
            Ok(expiry) => Ok(Self { notes, ..expiry }),
            Err(error) => {
                // Nothing was deleted, so withdraw the announcement. If that fails too, the leftover notes are
                // harmless: they only make other deletions keep more.
                let _ = archive.folder.delete(notes.iter().map(Note::path).collect()).await;
                Err(error)
            }
        }
    }

    fn of_nothing(archive: &'a Archive, warnings: Vec<String>) -> Self {
        let review = Review { warnings, ..Review::default() };
        Self { archive, graph: Graph::default(), review, notes: Vec::new(), earlier: Vec::new() }
    }

    /// Prepares the deletion of a snapshot to which the archive has no link. No history expires then.
    ///
    /// The archive may have been moved away from its snapshots, which breaks their relative links. These snapshots then
    /// look deleted, although they still exist and need their chunks.
    async fn without_link(reader: &Reader<'a>, relative: &str) -> Result<Self, ArchiveError> {
        let mut warnings = note_defects(reader, &BTreeSet::new()).await;
        if reader.archive.folder.size(relative).await?.is_some() {
            let warning = "no history expires, because the archive has no link to this snapshot";
            warnings.push(format!("{warning}; save snapshots with --archive"));
        }
        Ok(Self::of_nothing(reader.archive, warnings))
    }

    async fn without_marker(archive: &'a Archive) -> Result<Self, ArchiveError> {
        // A directory that does not exist cannot be listed.
        if archive.listing().await.is_ok_and(|listing| !listing.bases.is_empty()) {
            return Err(ArchiveError::Refused(format!(
                "nothing was deleted, because its object {MARKER} is missing; an archiver or `save --archive` \
             writes that object again"
            )));
        }
        let warnings = vec![format!("no history expires, because {archive} is not an archive")];
        Ok(Self::of_nothing(archive, warnings))
    }

    /// Checks the announced victims of the `first` round again, and stores the copies that they need.
    async fn confirm(
        reader: Reader<'a>,
        first: &Garbage,
        links: &BTreeSet<BaseName>,
        random: u32,
        announcement: Announcement,
    ) -> Result<Self, ArchiveError> {
        let mut expiry = Self::review_again(reader, first, links, random, announcement).await?;
        match store_copies(expiry.archive, &mut expiry.review).await {
            Err(ArchiveError::Location(error)) => Err(copy_failed(error, first)),
            stored => stored.map(|()| expiry),
        }
    }

    async fn review_again(
        mut reader: Reader<'a>,
        first: &Garbage,
        links: &BTreeSet<BaseName>,
        random: u32,
        announcement: Announcement,
    ) -> Result<Self, ArchiveError> {
        let archive = reader.archive;
        // A concurrent deletion can force one repetition by storing a copy of its snapshot, so allow one per snapshot.
        let first_listing = reader.outline().listing.clone();
        let attempts = SPARE_ATTEMPTS + first_listing.links().count();
        for _ in 0..attempts {
            // List the announcements before the objects. Another deletion removes its victims first and its notes last,
            // so each of its victims is either announced here, or already missing from the listing below. In the
            // opposite order, this command could see a victim, miss its announcement, and rely on a deleted object.
            let earlier = archive.list(NOTES, "", Note::parse).await?;
            let rivals = Rivals::announced_in(&earlier, random, links);
            reader = reader.list_again().await?;
            let listing = reader.outline().listing.clone();
            let listings = [&first_listing, &listing];
            let rivals = match announcement {
                Announcement::Notes => {
                    rivals.with_missing_manifests(&reader, &listings, links).await?
                }
                Announcement::MissingManifest => rivals.with_all_older(&listings, links),
            };
            let listed = listing.links().filter(|link| links.contains(link)).copied().collect();
            let review = review(&reader, &listed, &rivals, Some(first.victims())).await?;

            // A concurrent deletion may have stored a copy of its snapshot and deleted the snapshot after the listing
            // above. The review then saw neither of the two bases, and may have approved the deletion of chunks that
            // the copy needs. So look for such a copy, and review again if one has appeared.
            let known = &listing.bases;
            let is_new_copy = |base: &BaseName| {
                let mut links = known.iter().chain(rivals.bases()).filter(|base| base.is_saved);
                !known.contains(base) && links.any(|link| link.copy_in(base.timeline) == *base)
            };
            if !archive.listing().await?.bases.iter().any(is_new_copy) {
                return Ok(Self {
                    archive,
                    graph: reader.into_graph(),
                    review,
                    notes: Vec::new(),
                    earlier,
                });
            }
        }
        Err(ArchiveError::Refused("new bases keep appearing; repeat the command".to_owned()))
    }

    /// Whether the archive knows the snapshot.
    pub(crate) fn has_link(&self) -> bool {
        !self.notes.is_empty()
    }

    /// Returns the reasons why history stays, and the defects. A reason may come with the older snapshot that it names.
    pub(crate) fn warnings(&self) -> impl ExactSizeIterator<Item = (&String, Option<&String>)> {
        let Review { warnings, older, .. } = &self.review;
        warnings.iter().enumerate().map(|(position, text)| (text, older.get(&position)))
    }

    /// Deletes the expired objects, once the snapshot is gone.
    pub(crate) async fn delete(&self) -> Result<Deleted, ArchiveError> {
        let folder = &self.archive.folder;
        let victims = self.review.garbage.victims();
        let paths = |is_saved: bool| -> Vec<String> {
            victims.bases.iter().filter(|it| it.is_saved == is_saved).map(BaseName::path).collect()
        };
        let mut deleted = Deleted { bases: paths(false).len(), chunks: 0 };
        folder.delete(paths(false)).await?;
        let mut result = Ok(());
        for (id, chunks) in self.graph.outline.chunks() {
            let expired = chunks.iter().filter(|chunk| chunk.last < victims.cut(id));
            let expired: Vec<String> = expired.map(|chunk| chunk.path(id)).collect();
            deleted.chunks += expired.len();
            result = result.and(folder.delete(expired).await);
        }
        result?;
        let ends = self.remaining_ends();
        folder.delete(self.emptied_timelines(&ends)).await?;
        folder.delete(paths(true)).await?;
        folder.delete(self.outdated_notes(&ends).iter().map(Note::path).collect()).await?;
        folder.remove_leftovers();
        Ok(deleted)
    }

    fn remaining_ends(&self) -> Vec<End> {
        let victims = self.review.garbage.victims();
        let mut ends = self.graph.ends.clone();
        ends.retain(|end| match end {
            End::Base(base) => !victims.bases.contains(base),
            End::Chunk(id, chunk) => chunk.last >= victims.cut(*id),
        });
        ends.extend(
            self.review.garbage.copies().iter().map(|(link, id)| End::Base(link.copy_in(*id))),
        );
        ends
    }

    fn emptied_timelines(&self, ends: &[End]) -> Vec<String> {
        let mut remaining_clusters = BTreeSet::new();
        let mut emptied = Vec::new();
        for name in &self.graph.outline.listing.timelines {
            // Keep the object of a break, even without any data, while an earlier timeline of that cluster ID remains.
            // It is the only record that the earlier timeline has another lineage. Without it, the next deletion would
            // take the former cluster's history for a part of the live one, and let it expire.
            let parts_lineages =
                name.reason.is_break() && remaining_clusters.contains(&name.cluster);
            if !self.review.ended.contains(&name.id)
                || ends.iter().any(|end| end.timeline() == name.id)
            {
                remaining_clusters.insert(name.cluster);
            } else if !parts_lineages {
                emptied.push(name.path());
            }
        }
        emptied
    }

    /// Returns the notes that have lost their meaning, including the announcements of killed commands.
    fn outdated_notes(&self, ends: &[End]) -> BTreeSet<Note> {
        let victims = self.review.garbage.victims();
        let notes = &self.graph.outline.listing.notes;
        let first_chunk = |id: TimelineId| {
            let own = self.graph.outline.chunks().filter(|it| it.0 == id).flat_map(|it| it.1);
            own.map(|chunk| chunk.last).filter(|last| *last >= victims.cut(id)).min()
        };
        // An order note is spent if its writer has no end left, or has both an earlier and a later note. But a writer
        // stores its note before its first object, so a recent note without an end may belong to an upload that is
        // still on its way. Therefore only the notes up to that of the deleted snapshot may go.
        let is_spent = |note: &OrderName| {
            let mut own = notes
                .iter()
                .filter_map(Note::order)
                .filter(|it| it.writer == note.writer && it.writer != 0);
            let is_between = own.clone().any(|it| it < *note) && own.any(|it| it > *note);
            Some(note.sequence) <= self.review.sequence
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
        let of_victims = victims.bases.iter().filter(|base| self.graph.defect(base).is_some());
        earlier
            .filter(is_outdated)
            .chain(&self.notes)
            .copied()
            .chain(of_victims.map(|it| Note::Base(*it)))
            .collect()
    }
}

impl Review {
    /// Proposes and approves the victims for one listing, within the `limit` of an earlier round.
    ///
    /// A presumed deletion may not exist. The states of its snapshot then stay, and may need a copy of this command's
    /// snapshot because the older one is corrupt. So the result must be safe both with and without such deletions.
    fn of(
        graph: &Graph,
        links: &BTreeSet<BaseName>,
        rivals: &Rivals,
        limit: Option<&Victims>,
    ) -> Answer<Result<Self, Loss>> {
        let mut review = match Self::beside(graph, links, &rivals.announced, limit)? {
            Ok(review) if !rivals.presumed.is_empty() => review,
            result => return Ok(result),
        };
        let mut all = rivals.announced.clone();
        all.bases.extend(&rivals.presumed);
        let wary = Self::beside(graph, links, &all, Some(review.garbage.victims()))?;
        Ok(wary.map(|wary| {
            review.has_precautionary_copy =
                !wary.garbage.copies().is_subset(review.garbage.copies());
            review.ended.retain(|id| wary.ended.contains(id));
            review.garbage.restrict_to(wary.garbage);
            review
        }))
    }

    /// Makes the review while other commands delete the `announced` objects.
    fn beside(
        graph: &Graph,
        links: &BTreeSet<BaseName>,
        announced: &Victims,
        limit: Option<&Victims>,
    ) -> Answer<Result<Self, Loss>> {
        graph.outline.check_key()?;
        // Another command may have deleted the same snapshot.
        let Some(policy) = Policy::new(graph, links, announced)? else {
            return Ok(Ok(Self::default()));
        };
        let mut proposal = policy.propose()?;
        limit.into_iter().for_each(|limit| proposal.victims.restrict_to(limit));
        let kept = policy.kept()?;
        Ok(graph.approve(&proposal)?.map(|garbage| {
            let mut review = Self { garbage, ..Self::default() };
            if policy.expires_history(&kept) {
                review.sequence = graph.sequence(&End::Base(policy.deleted));
                let ended = proposal.floors.iter().filter(|(_, floor)| **floor == i64::MAX);
                review.ended.extend(ended.map(|(id, _)| *id));
            }
            review.explain(graph, &policy, &kept);
            review
        }))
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
        // Warn only if history really stays. A lifecycle rule may have taken the next snapshot offline while an
        // archiver's base is still readable, and the history then expires as usual.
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
}

/// Makes a [`Review`]. The second round, which has a `limit`, and a refusal also record the defects that were found.
async fn review(
    reader: &Reader<'_>,
    links: &BTreeSet<BaseName>,
    rivals: &Rivals,
    limit: Option<&Victims>,
) -> Result<Review, ArchiveError> {
    match reader.ask(|graph| Review::of(graph, links, rivals, limit)).await? {
        Ok(review) if limit.is_none() => Ok(review),
        Ok(mut review) => {
            review.warnings.extend(note_defects(reader, links).await);
            Ok(review)
        }
        Err(loss) => Err(loss.refusal(&note_defects(reader, links).await)),
    }
}

/// Returns the links to a location. Without an intact link, looks for a corrupt one.
async fn links_to(reader: &Reader<'_>, relative: &str) -> Result<BTreeSet<BaseName>, ArchiveError> {
    let archive = reader.archive;
    let facts = reader.graph().facts.clone();
    let intact = facts.iter().filter(|(_, it)| it.location.as_deref() == Some(relative));
    let mut links: BTreeSet<BaseName> = intact.map(|(link, _)| *link).collect();
    let mut unreadable = None;
    for (link, facts) in facts.iter().filter(|(link, it)| link.is_saved && it.location.is_none()) {
        match &facts.defect {
            _ if !links.is_empty() => break,
            Some(Defect::Corrupt(_)) if archive.has_led_to(link, relative).await? => {
                links.extend([*link])
            }
            Some(Defect::Unreadable(error)) => unreadable = Some(error.clone()),
            _ => {}
        }
    }
    match unreadable.filter(|_| links.is_empty()) {
        // The unreadable link may be the one that leads to this snapshot, and a root may need the snapshot as its base.
        // Going on as if the snapshot had no link would delete it unchecked, so fail instead.
        Some(error) if archive.folder.size(relative).await?.is_some() => {
            Err(ArchiveError::Known(error))
        }
        _ => Ok(links),
    }
}

/// Returns the defects of the other bases. Notes the corrupt bases, so that `status` and the archiver learn of them.
async fn note_defects(reader: &Reader<'_>, links: &BTreeSet<BaseName>) -> Vec<String> {
    let facts = reader.graph().facts.clone();
    let mut warnings = Vec::new();
    for (base, facts) in facts.into_iter().filter(|(base, _)| !links.contains(base)) {
        let Some(Defect::Corrupt(defect)) = facts.defect else { continue };
        warnings.push(defect);
        if !reader.outline().listing.has(Note::Base(base)) {
            warnings.extend(
                reader.archive.add_note(&Note::Base(base)).await.err().map(|it| it.to_string()),
            );
        }
    }
    warnings
}

async fn store_copies(archive: &Archive, review: &mut Review) -> Result<(), ArchiveError> {
    for (link, timeline) in review.garbage.copies() {
        let copy = link.copy_in(*timeline);
        let (snapshot, _) = archive.open_base(link).await?;
        archive.add_base_with(archive.keys_for_copies().await?, &copy, &snapshot).await?;
        drop(snapshot);
        archive.open_base(&copy).await?;
        let reason = match review.has_precautionary_copy {
            true => "without its manifest, an older snapshot counts as one that may be deleted now"
                .to_owned(),
            false => format!("no other intact base leads to revision {}", link.identity.revision),
        };
        review.warnings.push(format!("{reason}, so the archive keeps a copy of the snapshot"));
    }
    Ok(())
}

/// Returns the error for a copy that could not be stored. `first` is the result of the first round.
fn copy_failed(error: LocationError, first: &Garbage) -> ArchiveError {
    match takes_no_writes(&error) && first.copies().is_empty() {
        true => ArchiveError::Refused(format!("{UNCOPIED} ({error})")),
        false => error.into(),
    }
}
