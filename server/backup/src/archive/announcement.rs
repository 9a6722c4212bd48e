//! Tells concurrent deletions about each other, so that none relies on a base that another removes.
//!
//! A deletion normally announces its victims in notes, and then lists the notes of the others; `model::gate` describes
//! the race that this prevents. But a full target accepts no note, although deleting is the only way to free it. The
//! same holds for credentials that may delete but not write. Such a command announces itself by the only change that it
//! can make: it deletes the manifest of its snapshot first. It then relies on no older snapshot at all.
//!
//! # Why this is safe
//!
//! A base is lost only if deletions rely on each other's snapshots in a circle. Each circle has a command that relies on
//! an older snapshot than its own. Call that command W:
//!
//! - W can write, because a command that cannot write relies on no older snapshot.
//! - W has stored its notes, and has then found a manifest for *every* older snapshot. Each deletion of an
//!   older snapshot that cannot write thus removes its manifest later, and lists the notes after that. So it sees W's
//!   notes or W's result, and does not rely on W's snapshot.
//! - A deletion that writes its notes after W does not rely on W's snapshot either. If it has written them before, W
//!   does not rely on its snapshot.
//!
//! It would not suffice for W to avoid only the snapshots without a manifest. With three snapshots A, B and C, a slow
//! deletion of B may rely on C. If the deletion of C then relied on A, a later deletion of A could still rely on B.
//!
//! A command that may not rely on an older base needs a copy of its own snapshot, and refuses if it cannot store one.
//!
//! A missing manifest does not say which other objects its command deletes, so all that may expire with the older
//! snapshots count as victims. A manifest may also be missing for no such reason, as beside a file that release 0.8 has
//! saved. That costs a needless copy at worst, mostly in the deletion of the newest snapshot.

use std::collections::BTreeSet;
use std::io::ErrorKind;

use super::error::ArchiveError;
use super::format::{BaseName, Listing, Note};
use super::model::Victims;
use super::reader::{Reader, classify};
use super::store::Archive;
use crate::location::{LocationError, StoreRefusal, manifest_of};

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

    /// As [`Rivals::with_all_older`], unless each older snapshot has a manifest. The caller must have stored its notes.
    pub(super) async fn with_missing_manifests(
        self,
        reader: &Reader<'_>,
        listings: &[&Listing],
        links: &BTreeSet<BaseName>,
    ) -> Result<Self, ArchiveError> {
        for link in older_links(listings, links) {
            // A link that is gone or unreadable has no location.
            let location = reader.graph().facts.get(&link).and_then(|facts| facts.location.clone());
            let has_manifest = match location {
                Some(location) => has_manifest(reader.archive, &location).await?,
                None => None,
            };
            if has_manifest != Some(true) {
                return Ok(self.with_all_older(listings, links));
            }
        }
        Ok(self)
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
    let is_stale = links.iter().all(|link| link.may_be_stale);
    if is_stale || has_manifest(archive, relative).await? == Some(false) {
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

/// Returns `None` if the manifest cannot be read.
async fn has_manifest(archive: &Archive, snapshot: &str) -> Result<Option<bool>, ArchiveError> {
    Ok(classify(archive.folder.has_manifest(snapshot).await.map_err(ArchiveError::from))?.ok())
}

/// Returns the links to the snapshots with a quorum that were saved before `links`.
///
/// A link counts even if its snapshot is gone, because a deletion removes the snapshot first and the link last. It also
/// counts if only the first listing has it. A listing is not atomic, so the second one may show a base whose deletion
/// has since finished, and yet miss the link.
fn older_links(listings: &[&Listing], links: &BTreeSet<BaseName>) -> BTreeSet<BaseName> {
    // If a user has reused the snapshot's name, `links` also has the link to the former file.
    let newest = links.iter().map(|own| own.timeline).max();
    let is_older = |link: &&BaseName| !links.contains(link) && Some(link.timeline) < newest;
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
