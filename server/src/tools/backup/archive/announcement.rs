//! Tells concurrent deletions about each other, so that none relies on a base that another removes.
//!
//! A deletion normally announces its victims in notes, and then lists the notes of the others; `model::gate` describes
//! the race that this prevents. But a full target accepts no note, although deleting is the only way to free it. The
//! same holds for credentials that may delete but not write. Such a command announces itself by the only change that it
//! can make: it deletes the manifest of its snapshot first. It then relies on no older snapshot at all.
//!
//! # Why this is safe
//!
//! Suppose that one command deletes the snapshot A and relies on the newer snapshot B, while another deletes B.
//!
//! | the deletion of A | the deletion of B | why B's deletion does not rely on A, or else A's not on B |
//! |---|---|---|
//! | writes notes | writes notes | The command that announces last sees the notes of the other. |
//! | cannot write | writes notes | One removes A's manifest and then lists the notes. The other writes its notes and then looks for that manifest. At least one sees the other. |
//! | either | cannot write | The deletion of B presumes that each older snapshot is being deleted. |
//!
//! A command that cannot rely on an older base needs a copy of its own snapshot, and refuses if it cannot store one.
//!
//! A missing manifest does not say which other objects its command deletes, so all that may expire with that snapshot
//! count as victims. A manifest may also be missing for no such reason, as beside a file that release 0.8 has saved.
//! That costs a needless copy, and only if no newer base can take the place of the deleted snapshot.

use std::collections::BTreeSet;
use std::io::ErrorKind;

use super::error::ArchiveError;
use super::format::{BaseName, Listing, Note};
use super::model::Victims;
use super::reader::{Reader, classify};
use super::store::Archive;
use crate::tools::backup::location::{LocationError, StoreRefusal, manifest_of};

/// The sign by which the other deletions know of this one.
#[derive(Clone, Copy)]
pub(super) enum Announcement {
    Notes,
    MissingManifest,
}

/// The objects that other deletions may remove.
pub(super) struct Rivals {
    /// The victims that notes name.
    pub(super) announced: Victims,
    /// The bases that a deletion without notes would remove, if such a deletion runs.
    pub(super) presumed: BTreeSet<BaseName>,
}

impl Rivals {
    /// Returns the victims that other commands have announced. `random` identifies the notes of this command.
    ///
    /// The result omits the `links` of this command's own snapshot. If two commands delete the same snapshot and a root
    /// needs it, each of them must still be able to plan with that snapshot, so that it stores the copy.
    pub(super) fn announced_in(notes: &[Note], random: u32, links: &BTreeSet<BaseName>) -> Self {
        let mut announced = Victims::default();
        for note in notes {
            if let Note::Delete(other, victim) = note
                && *other != random
            {
                announced.add(*victim);
            }
        }
        announced.bases.retain(|base| !links.contains(base));
        Self { announced, presumed: BTreeSet::new() }
    }

    /// Presumes a deletion of each snapshot before `links`.
    pub(super) fn with_all_older(self, listings: &[&Listing], links: &BTreeSet<BaseName>) -> Self {
        Self { presumed: expiring_with(&older_links(listings, links), listings), ..self }
    }

    /// Presumes a deletion of each snapshot before `links` that is not known to have a manifest. The caller must have
    /// stored its notes.
    pub(super) async fn with_missing_manifests(
        self,
        reader: &Reader<'_>,
        listings: &[&Listing],
        links: &BTreeSet<BaseName>,
    ) -> Result<Self, ArchiveError> {
        let mut suspects = BTreeSet::new();
        for link in older_links(listings, links) {
            let location = reader.graph().facts.get(&link).and_then(|facts| facts.location.clone());
            if !has_manifest(reader.archive, location.as_deref()).await? {
                suspects.insert(link);
            }
        }
        Ok(Self { presumed: expiring_with(&suspects, listings), ..self })
    }

    pub(super) fn bases(&self) -> impl Iterator<Item = &BaseName> {
        self.announced.bases.iter().chain(&self.presumed)
    }
}

/// Stores the notes. If the target takes no writes, returns its refusal.
pub(super) async fn announce(
    archive: &Archive,
    notes: &[Note],
) -> Result<Option<LocationError>, ArchiveError> {
    for note in notes {
        let mut added = archive.add_note(note).await;
        // A short outage can look like a missing permission, and would cost the snapshot its manifest. So believe a
        // denial only if the target then serves a read, and denies the write again.
        if added.as_ref().is_err_and(ArchiveError::is_denied) {
            archive.is_encrypted().await?;
            added = archive.add_note(note).await;
        }
        match added {
            Err(ArchiveError::Location(error)) if takes_no_writes(&error) => {
                return Ok(Some(error));
            }
            added => added?,
        }
    }
    Ok(None)
}

/// Announces the deletion of the snapshot at a relative location without a write.
pub(super) async fn remove_manifest(
    archive: &Archive,
    relative: &str,
    links: &BTreeSet<BaseName>,
) -> Result<(), ArchiveError> {
    // A snapshot without a quorum is no base on which a deletion could rely, and its manifest warns a restore.
    if links.iter().all(|link| link.may_be_stale) {
        return Ok(());
    }
    Ok(archive.folder.delete(vec![manifest_of(relative)]).await?)
}

/// Whether a target is full, or the credentials may delete but not write.
pub(super) fn takes_no_writes(error: &LocationError) -> bool {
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

/// Whether the snapshot of a link is known to have a manifest. A link that is gone or unreadable has no `location`.
async fn has_manifest(archive: &Archive, location: Option<&str>) -> Result<bool, ArchiveError> {
    let Some(location) = location else { return Ok(false) };
    let size = archive.folder.size(&manifest_of(location)).await;
    Ok(matches!(classify(size.map_err(ArchiveError::from))?, Ok(Some(_))))
}

/// Returns the links to the snapshots with a quorum that were saved before `links`.
///
/// A link counts even if its snapshot is gone, because a deletion removes the snapshot first and the link last. It also
/// counts if only the first listing has it. A listing is not atomic, so the second one may show a base whose deletion
/// has since finished, and yet miss the link.
fn older_links(listings: &[&Listing], links: &BTreeSet<BaseName>) -> BTreeSet<BaseName> {
    let is_older = |link: &&BaseName| links.iter().all(|own| link.timeline < own.timeline);
    let listed = listings.iter().flat_map(|listing| listing.links());
    listed.filter(|link| !link.may_be_stale).filter(is_older).copied().collect()
}

/// Returns some links, and the archiver's bases that the deletions of their snapshots could remove.
fn expiring_with(links: &BTreeSet<BaseName>, listings: &[&Listing]) -> BTreeSet<BaseName> {
    // An archiver's base expires by its rank, or by its time if release 0.2 has saved the snapshot.
    let may_expire = |base: &&BaseName| {
        links
            .iter()
            .any(|link| base.timeline.rank() < link.timeline.rank() || base.time_ms <= link.time_ms)
    };
    let bases = listings.iter().flat_map(|listing| &listing.bases).filter(|base| !base.is_saved);
    bases.filter(may_expire).chain(links).copied().collect()
}
