//! Where snapshots are kept: files, and objects in S3, Google Cloud Storage and Azure.
//!
//! A snapshot is written to a file first and checked there. So a connection that breaks never leaves half a snapshot
//! under its final name. If two saves use one name, only the first to finish succeeds.

#[cfg(feature = "object-storage")]
mod bucket;
#[cfg(feature = "object-storage")]
mod client;
mod directory;
mod file;
mod folder;
mod manifest;
mod neighbours;
#[cfg(feature = "object-storage")]
mod object;
#[cfg(feature = "object-storage")]
mod retry;
#[cfg(any(feature = "object-storage", feature = "simulation"))]
pub(crate) mod upload;
#[cfg(feature = "object-storage")]
mod variables;

use std::fmt;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

pub use file::LocalFile;
use file::sync_folder;
pub use folder::{Entries, FileEntry, Folder};
pub use manifest::{Manifest, Marks, Provenance};
pub(crate) use manifest::{digest_of, manifest_of};

#[cfg(feature = "simulation")]
use crate::simulation::MemoryPlace;

/// The schemes of the URLs that name a snapshot, and `gcs`, which people write for `gs`.
const SCHEMES: [&str; 12] =
    ["s3", "s3a", "gs", "gcs", "az", "azure", "adl", "abfs", "abfss", "https", "http", "file"];

/// Takes the bytes transferred so far, and the size of the snapshot.
pub type Progress = dyn FnMut(u64, u64);

/// A file or an object.
#[derive(Clone, Debug)]
pub enum Location {
    File(PathBuf),
    /// An URL like `s3://bucket/name`.
    Object(String),
    #[cfg(feature = "simulation")]
    Memory(MemoryPlace),
}

/// Whether the retry of a Job could complete a snapshot that a save leaves without its manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retries {
    /// The save is no attempt of a backup Job, or could not store its record.
    Unrecorded,
    /// The save has stored a record, from which a retry completes the manifest.
    Recorded,
}

/// Facts about a snapshot.
#[derive(Clone, Copy, Debug, Default)]
pub struct Summary {
    /// As `etcdutl snapshot status` computes it: CRC-32C over the names, keys and values of all buckets.
    pub hash: u32,
    pub revision: i64,
    /// Keys that exist at the last revision.
    pub keys: u64,
    pub size_bytes: u64,
}

/// Why a snapshot could not be stored or fetched.
#[derive(Debug, thiserror::Error)]
#[cfg_attr(not(feature = "object-storage"), allow(dead_code))]
pub enum LocationError {
    #[error("cannot {action} {}: {error}", path.display())]
    File { action: &'static str, path: PathBuf, error: io::Error },
    #[error("cannot {action} {url}: {reason}")]
    Object { action: &'static str, url: String, reason: String },
    /// The request was repeated in vain until the stall limit.
    #[error("cannot {action} {url}: {reason}")]
    Outage { action: &'static str, url: String, reason: String },
    #[error("cannot {action} {url}: {reason}")]
    Refused { action: &'static str, url: String, reason: String, refusal: StoreRefusal },
    #[error(
        "cannot {action} {url}: {reason}; free space in TMPDIR, or name another directory in it"
    )]
    FullScratch { action: &'static str, url: String, reason: String },
    #[error("{0} exists already; snapshots are never overwritten, so give another name")]
    Exists(String),
    #[error("{typed} is neither a URL nor clearly a local path; write {url} or ./{typed}")]
    Ambiguous { typed: String, url: String },
    #[error(
        "{typed} looks like a URL, but this command takes only local paths; use `quorate snapshot` \
         with {url}, or write ./{typed}"
    )]
    NotLocal { typed: String, url: String },
    #[error(
        "{0}: this program was built without support for object stores; build it with \
         `--features object-storage`, or save to a file"
    )]
    Unsupported(String),
}

/// The reason that an object store has given for a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(feature = "object-storage"), allow(dead_code))]
pub enum StoreRefusal {
    NoObject,
    NoBucket,
    /// The credentials are invalid, or lack a permission.
    Denied,
    /// The object exists, but lies in a storage class that cannot be read, such as Glacier.
    Offline,
    /// The bucket has reached its quota, or the store has no free space.
    Full,
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => write!(f, "{}", path.display()),
            Self::Object(url) => write!(f, "{url}"),
            #[cfg(feature = "simulation")]
            Self::Memory(place) => write!(f, "{place}"),
        }
    }
}

impl Location {
    /// # Errors
    /// `Unsupported` if this program has no support for object stores. `Object` if a part of the URL would be ignored.
    /// `Ambiguous` for a mistyped URL, which as a path would keep a backup on this machine without the user's knowledge.
    pub fn parse(text: &str) -> Result<Self, LocationError> {
        if !text.contains("://") {
            return match IntendedUrl::of(text) {
                Some(IntendedUrl { typed, url }) => Err(LocationError::Ambiguous { typed, url }),
                None => Ok(Self::File(text.into())),
            };
        }
        if let Some(path) = text.strip_prefix("file://") {
            return Ok(Self::File(path.into()));
        }
        if let Some((kept, _)) = text.split_once(['#', '?']) {
            // Cut the URL in the error, because its query may hold a secret token.
            let url = text[..=kept.len()].to_owned() + "...";
            let reason = format!(
                "a name in a URL cannot have # or ?; write them as %23 and %3F (releases up to 0.3 took this URL for {kept})"
            );
            return Err(LocationError::Object { action: "use", url, reason });
        }
        match cfg!(feature = "object-storage") {
            true => Ok(Self::Object(text.to_owned())),
            false => Err(LocationError::Unsupported(text.to_owned())),
        }
    }

    /// Refuses a URL, even a mistyped one, in a command that takes only local paths.
    pub fn check_local(path: &Path) -> Result<(), LocationError> {
        match IntendedUrl::of(&path.to_string_lossy()) {
            Some(IntendedUrl { typed, url }) => Err(LocationError::NotLocal { typed, url }),
            None => Ok(()),
        }
    }

    /// Returns the entry with this name in a folder. The name `.` is the folder itself.
    pub fn join(&self, name: &str) -> Self {
        const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');
        match self {
            _ if name == "." => self.clone(),
            Self::File(path) => Self::File(path.join(name)),
            Self::Object(url) => {
                let name = utf8_percent_encode(name, ESCAPED);
                Self::Object(format!("{}/{name}", url.trim_end_matches('/')))
            }
            #[cfg(feature = "simulation")]
            Self::Memory(place) => place.join(name),
        }
    }

    /// Returns the folder of a snapshot or an archive, and its name in there.
    pub fn split(&self) -> Option<(Self, String)> {
        match self {
            Self::File(path) => {
                let path = std::path::absolute(path).ok()?;
                Some((
                    Self::File(path.parent()?.to_owned()),
                    path.file_name()?.to_str()?.to_owned(),
                ))
            }
            Self::Object(url) => {
                let (folder, name) = url.trim_end_matches('/').rsplit_once('/')?;
                let name = percent_decode_str(name).decode_utf8().ok()?;
                Some((Self::Object(folder.to_owned()), name.into_owned()))
            }
            #[cfg(feature = "simulation")]
            Self::Memory(place) => place.split(),
        }
    }

    /// Returns the folder above this folder, within the same bucket. Follows symbolic links, as `..` does.
    pub fn parent(&self) -> Option<Self> {
        match self {
            Self::File(path) => Some(Self::File(path.canonicalize().ok()?.parent()?.to_owned())),
            Self::Object(url) => {
                let (_, rest) = url.trim_end_matches('/').split_once("://")?;
                self.split().filter(|_| rest.contains('/')).map(|(parent, _)| parent)
            }
            #[cfg(feature = "simulation")]
            Self::Memory(place) => place.split().map(|(parent, _)| parent),
        }
    }

    /// Returns a new file for a snapshot that is not complete. A file of the target gets `mode`.
    pub fn part(&self, mode: u32) -> Result<LocalFile, LocationError> {
        self.check_name()?;
        match self {
            Self::File(path) if path.exists() => Err(LocationError::Exists(self.to_string())),
            Self::File(path) => {
                // Create missing directories, so that a save to a file behaves like a save to an object store.
                let folder = path.parent().unwrap_or(path);
                fs::create_dir_all(folder).map_err(file::cannot_create(folder))?;
                LocalFile::part_of(path, mode)
            }
            _ => LocalFile::unnamed(),
        }
    }

    /// Fails if a snapshot that is saved to this URL would get another name. Sends no request.
    pub fn check_name(&self) -> Result<(), LocationError> {
        match self {
            Self::Object(url) if is_rewritten(url) => {
                let reason = "the object would get another name; remove empty, `.` and `..` segments, control \
                              characters, and a slash or space at the end";
                let url = url.escape_debug().to_string();
                Err(LocationError::Object { action: "save to", url, reason: reason.to_owned() })
            }
            _ => Ok(()),
        }
    }

    /// Gives a complete snapshot its final name. Only an object gets the manifest; see [`Manifest::put_beside`].
    ///
    /// The module `upload` tells what becomes of an object whose manifest cannot be stored.
    pub async fn store(
        &self,
        part: LocalFile,
        manifest: &Manifest,
        retries: Retries,
        progress: &mut Progress,
    ) -> Result<(), LocationError> {
        match self {
            Self::File(path) => part.publish(path),
            Self::Object(url) => object::put(url, part.path(), manifest, retries, progress).await,
            #[cfg(feature = "simulation")]
            Self::Memory(place) => place.store(part.path(), manifest, retries).await,
        }
    }

    /// See [`Folder::check_listed`].
    pub(crate) async fn check_listed(&self) -> Result<(), LocationError> {
        let Some((folder, name)) = self.split() else { return Ok(()) };
        Folder::open_target(&folder)?.check_listed(&name).await
    }

    /// Fails if the caller lacks the right to delete this snapshot. See [`Folder::check_deletable`].
    pub(crate) async fn check_deletable(&self) -> Result<(), LocationError> {
        let Some((folder, name)) = self.split() else { return Ok(()) };
        Folder::open_target(&folder)?.check_deletable(&[&name]).await
    }

    pub async fn delete(&self) -> Result<(), LocationError> {
        match self {
            Self::File(path) => {
                // A killed save leaves its part behind.
                let _ = fs::remove_file(file::with_suffix(path, ".part"));
                let removed = fs::remove_file(path);
                // Remove the manifest only if the snapshot is gone. Otherwise the snapshot would lose its owner and
                // marks.
                if !path.exists() {
                    manifest::remove_beside(path)?;
                }
                removed.map_err(|error| LocationError::File {
                    action: "delete",
                    path: path.clone(),
                    error,
                })
            }
            Self::Object(url) => object::delete(url).await,
            #[cfg(feature = "simulation")]
            Self::Memory(place) => place.delete().await,
        }
    }

    /// Returns the snapshot as a file on this machine.
    pub async fn fetch(&self, progress: &mut Progress) -> Result<LocalFile, LocationError> {
        match self {
            Self::File(path) => Ok(LocalFile::existing(path)),
            Self::Object(url) => {
                let file = LocalFile::unnamed()?;
                object::get(url, file.path(), progress).await?;
                Ok(file)
            }
            #[cfg(feature = "simulation")]
            Self::Memory(place) => place.fetch().await,
        }
    }
}

/// A text that begins like a URL. Both fields lack its query, which may hold a secret token.
struct IntendedUrl {
    typed: String,
    url: String,
}

impl IntendedUrl {
    /// Recognizes `s3:/b/x`, `s3:b/x` and `s3//b/x`. Libraries that normalize paths turn a URL into the first form, and
    /// the second is the syntax of rclone. Other names with a colon, such as `saved-10:30.db`, are ordinary paths.
    fn of(text: &str) -> Option<Self> {
        let typed = text.split_once('?').map_or(text.to_owned(), |(kept, _)| format!("{kept}?..."));
        let (scheme, rest) = [":", "//"].into_iter().find_map(|separator| {
            let (scheme, rest) = typed.split_once(separator)?;
            let is_typed = |known: &&str| known.eq_ignore_ascii_case(scheme.trim());
            Some((SCHEMES.into_iter().find(is_typed)?, rest))
        })?;
        let name = rest.trim_start_matches(['/', '\\']);
        let url = match scheme {
            "file" if rest.starts_with('/') => format!("file:///{name}"),
            "gcs" => format!("gs://{name}"),
            _ => format!("{scheme}://{name}"),
        };
        Some(Self { typed, url })
    }
}

/// Whether the parser of URLs would drop or resolve a part of the object's name.
fn is_rewritten(url: &str) -> bool {
    let name = url.splitn(4, '/').nth(3).filter(|name| !name.is_empty());
    let Some(name) = name else { return false };
    let decoded = percent_decode_str(name).decode_utf8_lossy();
    let has_void_segment = decoded.split('/').any(|segment| ["", ".", ".."].contains(&segment));
    has_void_segment || name.ends_with(' ') || name.contains(char::is_control)
}

#[cfg(not(feature = "object-storage"))]
mod object {
    use std::path::Path;

    use super::{LocationError, Manifest, Progress, Retries};

    #[allow(clippy::unused_async)] // The signature of the other implementation.
    pub(super) async fn put(
        url: &str,
        _: &Path,
        _: &Manifest,
        _: Retries,
        _: &mut Progress,
    ) -> Result<(), LocationError> {
        Err(LocationError::Unsupported(url.to_owned()))
    }

    #[allow(clippy::unused_async)] // The signature of the other implementation.
    pub(super) async fn delete(url: &str) -> Result<(), LocationError> {
        Err(LocationError::Unsupported(url.to_owned()))
    }

    #[allow(clippy::unused_async)] // The signature of the other implementation.
    pub(super) async fn get(url: &str, _: &Path, _: &mut Progress) -> Result<(), LocationError> {
        Err(LocationError::Unsupported(url.to_owned()))
    }
}
