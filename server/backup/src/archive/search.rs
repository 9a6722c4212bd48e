//! Finds the archive of which a snapshot is a base, for a deletion that names none.
//!
//! `save --archive` names the archive in the snapshot's manifest. But releases up to 0.8 did not, and a copy may have
//! lost its manifest. So the search then tries the folders beside the snapshot, and those beside the snapshot's folder:
//!
//! ```text
//! target/monday.db     target/archive/
//! saved/monday.db      archive/
//! ```
//!
//! # Why this is safe
//!
//! The manifest and the folders only suggest where to look. An archive counts only if one of its links leads, or may
//! lead, to the snapshot, and the deletion then makes the same checks as with `--archive`. So neither an outdated
//! manifest nor an unrelated neighbour can lose an object.

use std::io::ErrorKind;

use super::error::ArchiveError;
use super::format::{BASES, BaseName};
use super::model::Defect;
use super::reader::classify;
use super::store::Archive;
use crate::encryption::Keyring;
use crate::location::{Folder, Location, LocationError};

/// The search tries this many of the folders in one folder. Each costs a request.
const FOLDERS_MAX: usize = 100;

/// The result of the search.
pub enum Linking {
    /// The archives that link the snapshot, or may do so.
    Found(Vec<Archive>),
    /// The manifest or the user names this archive, whose volume seems not to be mounted.
    Unmounted(Location),
}

impl Linking {
    /// Returns the archive that a deletion must check. Refuses if there are several, because the user must say which may
    /// shrink.
    pub(crate) fn into_only(self) -> Result<Option<Archive>, ArchiveError> {
        let reason = match self {
            Self::Found(mut archives) if archives.len() <= 1 => return Ok(archives.pop()),
            Self::Found(archives) => format!(
                "both {} and {} have it as a base; name one of them with --archive",
                archives[0], archives[1]
            ),
            Self::Unmounted(archive) => format!(
                "the path of its archive {archive} ends in an empty directory; mount that volume, or add \
                 --archive=none if the archive is gone"
            ),
        };
        Err(ArchiveError::Refused(reason))
    }
}

/// Looks for the archives that link a snapshot.
pub async fn find_linking(snapshot: &Location, keyring: &Keyring) -> Result<Linking, ArchiveError> {
    let Some((folder, _)) = snapshot.split() else { return Ok(Linking::Found(Vec::new())) };
    let named = unless_closed(snapshot.named_archive().await.map_err(ArchiveError::from))?;
    if let Some(location) = &named {
        let archive = Archive::at(location, keyring.clone())?;
        match archive.may_link(snapshot).await {
            Ok(true) => return Ok(Linking::Found(vec![archive])),
            Ok(false) => {}
            Err(ArchiveError::Location(LocationError::File { error, .. }))
                if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }

    let mut linking = Vec::new();
    for parent in [Some(folder.clone()), folder.parent()].into_iter().flatten() {
        for name in unless_closed(folders_in(&parent).await)? {
            let Ok(archive) = Archive::at(&parent.join(&name), keyring.clone()) else { continue };
            if unless_closed(archive.may_link(snapshot).await)? {
                linking.push(archive);
            }
        }
    }
    Ok(match named {
        Some(archive) if linking.is_empty() && seems_unmounted(&archive) => {
            Linking::Unmounted(archive)
        }
        _ => Linking::Found(linking),
    })
}

/// Whether the path of an archive ends in an empty directory, as a mount point is without its volume. A user who has
/// deleted an archive usually leaves other files beside it.
fn seems_unmounted(archive: &Location) -> bool {
    let Location::File(path) = archive else { return false };
    let nearest = path.ancestors().find_map(|directory| directory.read_dir().ok());
    nearest.is_some_and(|mut entries| entries.next().is_none())
}

/// Whether a location names one of the bases or links inside an archive.
pub fn is_inner_base(location: &Location) -> bool {
    let Some((folder, name)) = location.split() else { return false };
    BaseName::parse(&name).is_some() && folder.split().is_some_and(|(_, folder)| folder == BASES)
}

/// Returns the names of some folders in a folder, the likely archives first.
async fn folders_in(parent: &Location) -> Result<Vec<String>, ArchiveError> {
    // The parent of a container is no folder, if the URL has the container in its path.
    let Ok(parent) = Folder::open_target(parent) else { return Ok(Vec::new()) };
    let mut names = Vec::new();
    if parent.is_directory() {
        // `entries` would fail at the first file that cannot be examined.
        parent.subfolders("", &mut |name| names.push(name.to_owned())).await?;
    } else {
        names = parent.entries().await?.folders;
    }
    names.sort_by_cached_key(|name| (!name.contains("archive"), name.clone()));
    names.truncate(FOLDERS_MAX);
    Ok(names)
}

/// Treats a place as empty if the caller may not look into it, because the neighbours of a snapshot may belong to other
/// people. An outage of the store or the disk stays an error, or it would let the deletion go on unchecked.
fn unless_closed<T: Default>(result: Result<T, ArchiveError>) -> Result<T, ArchiveError> {
    use ErrorKind::{IsADirectory, NotADirectory, NotFound, PermissionDenied};

    match result {
        Err(ArchiveError::Location(LocationError::File { error, .. }))
            if matches!(
                error.kind(),
                PermissionDenied | NotFound | NotADirectory | IsADirectory
            ) =>
        {
            Ok(T::default())
        }
        Err(ArchiveError::Location(LocationError::Refused { .. })) => Ok(T::default()),
        result => result,
    }
}

impl Archive {
    /// Refuses if the volume of this archive seems not to be mounted.
    pub(crate) fn check_mounted(&self) -> Result<(), ArchiveError> {
        let location = self.folder.location();
        match seems_unmounted(location) {
            true => Linking::Unmounted(location.clone()).into_only().map(drop),
            false => Ok(()),
        }
    }

    /// Whether a link leads to a snapshot, or cannot be read and so may lead to it.
    async fn may_link(&self, snapshot: &Location) -> Result<bool, ArchiveError> {
        let Ok(relative) = self.relative(snapshot) else { return Ok(false) };
        let bases = self.list(BASES, "", BaseName::parse).await?;
        for base in bases.iter().filter(|base| base.is_saved) {
            let may_lead = match classify(self.link(base).await)? {
                Ok(link) => link.location == relative,
                Err(Defect::Unreadable(_)) => true,
                Err(_) => self.has_led_to(base, &relative).await?,
            };
            if may_lead {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
