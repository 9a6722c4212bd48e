//! Where snapshots are kept: files, and objects in S3, Google Cloud Storage and Azure.
//!
//! A snapshot is written to a file first and checked there. So a connection that breaks never leaves half a snapshot
//! under its final name. Next to each object lies a manifest, `NAME.json`.

#[cfg(feature = "object-storage")]
mod bucket;
#[cfg(feature = "object-storage")]
mod client;
mod directory;
mod folder;
#[cfg(feature = "object-storage")]
mod object;
#[cfg(feature = "object-storage")]
mod variables;

use std::fmt;
use std::fs;
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

pub(crate) use folder::Folder;

/// Takes the bytes transferred so far, and the size of the snapshot.
pub(crate) type Progress = dyn FnMut(u64, u64);

/// A file or an object.
#[derive(Clone, Debug)]
pub(crate) enum Location {
    File(PathBuf),
    /// An URL like `s3://bucket/name`.
    Object(String),
}

/// Facts about a snapshot.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Summary {
    /// As `etcdutl snapshot status` computes it: CRC-32C over the names, keys and values of all buckets.
    pub(crate) hash: u32,
    pub(crate) revision: i64,
    /// Keys that exist at the last revision.
    pub(crate) keys: u64,
    pub(crate) size_bytes: u64,
}

/// Why a snapshot could not be stored or fetched.
#[derive(Debug, thiserror::Error)]
pub enum LocationError {
    #[error("cannot {action} {}: {error}", path.display())]
    File { action: &'static str, path: PathBuf, error: io::Error },
    #[error("cannot {action} {url}: {reason}")]
    Object { action: &'static str, url: String, reason: String },
    #[error("{0} exists already; snapshots are never overwritten, so give another name")]
    Exists(String),
    #[error(
        "{0}: this program was built without support for object stores; build it with \
         `--features object-storage`, or save to a file"
    )]
    Unsupported(String),
}

/// A file with a snapshot on this machine.
pub(crate) struct LocalFile {
    path: PathBuf,
    /// Whether the file is removed when this is dropped.
    is_temporary: bool,
    /// Keeps a file without a name, to which `path` leads.
    _unnamed: Option<fs::File>,
}

impl LocalFile {
    /// Returns the file in which a snapshot is kept until it is complete.
    pub(crate) fn part_of(path: &Path) -> Self {
        let mut name = path.to_owned().into_os_string();
        name.push(".part");
        Self { path: name.into(), is_temporary: true, _unnamed: None }
    }

    /// Returns an empty file without a name. So it vanishes with this process, even if that is killed.
    pub(crate) fn unnamed() -> Result<Self, LocationError> {
        let failed =
            |error| LocationError::File { action: "create", path: std::env::temp_dir(), error };
        let file = tempfile::tempfile().map_err(failed)?;
        let path = format!("/proc/self/fd/{}", file.as_raw_fd()).into();
        Ok(Self { path, is_temporary: false, _unnamed: Some(file) })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns this file, empty and open for writing. Others get at most the access of `mode`, at any moment.
    pub(crate) fn create(&self, mode: u32) -> io::Result<fs::File> {
        if !self.is_temporary {
            return fs::File::create(&self.path);
        }
        // A leftover would keep its mode, and its open readers.
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => fs::File::options().write(true).create_new(true).mode(mode).open(&self.path),
        }
    }

    /// Gives this file another name, even if there is a file with that name.
    pub(crate) fn replace(self, path: &Path) -> Result<(), LocationError> {
        let failed = |error| LocationError::File { action: "create", path: path.to_owned(), error };
        fs::rename(&self.path, path).and_then(|()| sync_folder(path)).map_err(failed)
    }
}

/// Makes the name of a file durable.
fn sync_folder(path: &Path) -> io::Result<()> {
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    fs::File::open(folder.unwrap_or(Path::new(".")))?.sync_all()
}

impl Drop for LocalFile {
    fn drop(&mut self) {
        if self.is_temporary {
            // It may have been renamed to its final name.
            let _ = fs::remove_file(&self.path);
        }
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => write!(f, "{}", path.display()),
            Self::Object(url) => write!(f, "{url}"),
        }
    }
}

impl Location {
    /// # Errors
    /// `Unsupported` if this program has no support for object stores.
    pub(crate) fn parse(text: &str) -> Result<Self, LocationError> {
        if !text.contains("://") {
            return Ok(Self::File(text.into()));
        }
        if let Some(path) = text.strip_prefix("file://") {
            return Ok(Self::File(path.into()));
        }
        match cfg!(feature = "object-storage") {
            true => Ok(Self::Object(text.to_owned())),
            false => Err(LocationError::Unsupported(text.to_owned())),
        }
    }

    /// Returns a new file for a snapshot that is not complete.
    pub(crate) fn part(&self) -> Result<LocalFile, LocationError> {
        match self {
            Self::File(path) if path.exists() => Err(LocationError::Exists(self.to_string())),
            Self::File(path) => {
                // An object store needs no folders either.
                let folder = path.parent().unwrap_or(path);
                fs::create_dir_all(folder).map_err(|error| LocationError::File {
                    action: "create",
                    path: folder.to_owned(),
                    error,
                })?;
                Ok(LocalFile::part_of(path))
            }
            Self::Object(_) => LocalFile::unnamed(),
        }
    }

    /// Gives a complete snapshot its final name.
    pub(crate) async fn store(
        &self,
        part: LocalFile,
        summary: &Summary,
        progress: &mut Progress,
    ) -> Result<(), LocationError> {
        match self {
            Self::File(path) => {
                let failed =
                    |error| LocationError::File { action: "create", path: path.clone(), error };
                // Unlike a renaming, a link fails if the name is taken.
                fs::hard_link(part.path(), path).or_else(|error| match error.kind() {
                    io::ErrorKind::AlreadyExists => Err(LocationError::Exists(self.to_string())),
                    _ => fs::rename(part.path(), path).map_err(failed),
                })?;
                sync_folder(path).map_err(failed)
            }
            Self::Object(url) => object::put(url, part.path(), summary, progress).await,
        }
    }

    pub(crate) async fn delete(&self) -> Result<(), LocationError> {
        match self {
            Self::File(path) => {
                // A killed save leaves its part behind.
                drop(LocalFile::part_of(path));
                fs::remove_file(path).map_err(|error| LocationError::File {
                    action: "delete",
                    path: path.clone(),
                    error,
                })
            }
            Self::Object(url) => object::delete(url).await,
        }
    }

    /// Returns the snapshot as a file on this machine.
    pub(crate) async fn fetch(&self, progress: &mut Progress) -> Result<LocalFile, LocationError> {
        match self {
            Self::File(path) => {
                Ok(LocalFile { path: path.clone(), is_temporary: false, _unnamed: None })
            }
            Self::Object(url) => {
                let file = LocalFile::unnamed()?;
                object::get(url, file.path(), progress).await?;
                Ok(file)
            }
        }
    }
}

#[cfg(not(feature = "object-storage"))]
mod object {
    use super::{LocationError, Path, Progress, Summary};

    #[allow(clippy::unused_async)] // The signature of the other implementation.
    pub(super) async fn put(
        url: &str,
        _: &Path,
        _: &Summary,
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
