//! Many small objects under one directory, or under one prefix of a bucket.

use std::fmt;
use std::path::Path;

use bytes::Bytes;

#[cfg(feature = "object-storage")]
use super::bucket::Bucket;
use super::directory::Directory;
use super::{LocalFile, Location, LocationError, Progress};
#[cfg(feature = "simulation")]
use crate::simulation::Memory;

/// Ends the name of an object that never exists. A policy that allows deleting manifests also covers this name.
const PROBE_SUFFIX: &str = ".quorate-probe.json";

/// A directory or a prefix. A name is relative to it, has `/` as its separator, and may begin with `../`.
///
/// An object appears whole or not at all.
pub struct Folder {
    location: Location,
    kind: Kind,
}

enum Kind {
    Directory(Directory),
    #[cfg(feature = "object-storage")]
    Bucket(Bucket),
    #[cfg(feature = "simulation")]
    Memory(Memory),
}

/// The files and the folders directly in a folder.
#[derive(Default)]
pub struct Entries {
    pub files: Vec<FileEntry>,
    pub folders: Vec<String>,
}

pub struct FileEntry {
    pub name: String,
    pub size_bytes: u64,
    pub(crate) modified_ms: i64,
    /// The latest time that `modified_ms` may stand for.
    pub(crate) stored_by_ms: i64,
}

/// Calls the method of either kind.
macro_rules! either {
    ($folder:ident.$method:ident($($argument:expr),*)) => {
        match &$folder.kind {
            Kind::Directory(directory) => directory.$method($($argument),*).await,
            #[cfg(feature = "object-storage")]
            Kind::Bucket(bucket) => bucket.$method($($argument),*).await,
            #[cfg(feature = "simulation")]
            Kind::Memory(memory) => memory.$method($($argument),*).await,
        }
    };
}

impl Folder {
    /// Checks the URL and the environment. Sends no request.
    pub(crate) fn open(location: &Location) -> Result<Self, LocationError> {
        let kind = match location {
            Location::File(path) => Kind::Directory(Directory(path.clone())),
            #[cfg(feature = "object-storage")]
            Location::Object(url) => Kind::Bucket(Bucket::open(url)?),
            #[cfg(not(feature = "object-storage"))]
            Location::Object(url) => return Err(LocationError::Unsupported(url.clone())),
            #[cfg(feature = "simulation")]
            Location::Memory(place) => Kind::Memory(place.folder()),
        };
        Ok(Self { location: location.clone(), kind })
    }

    /// As [`Folder::open`], but also takes a whole bucket.
    pub fn open_target(location: &Location) -> Result<Self, LocationError> {
        match location {
            #[cfg(feature = "object-storage")]
            Location::Object(url) => Ok(Self {
                location: location.clone(),
                kind: Kind::Bucket(Bucket::open_target(url)?),
            }),
            _ => Self::open(location),
        }
    }

    #[cfg(feature = "simulation")]
    pub(crate) fn in_memory(memory: Memory) -> Self {
        Self { location: Location::Object("memory".to_owned()), kind: Kind::Memory(memory) }
    }

    /// Returns the folder with this name in a target. The name `.` is the target itself.
    pub(crate) fn subfolder(&self, name: &str) -> Result<Self, LocationError> {
        #[cfg(feature = "simulation")]
        if let Kind::Memory(memory) = &self.kind {
            return Ok(Self::in_memory(memory.subfolder(name)));
        }
        Self::open_target(&self.location.join(name))
    }

    pub(crate) fn location(&self) -> &Location {
        &self.location
    }

    /// Creates the directory. Later writes never create it, so that they fail if its volume is unmounted, instead of
    /// filling the disk under the mount point.
    pub fn create(&self) -> Result<(), LocationError> {
        self.directory().map_or(Ok(()), Directory::create)
    }

    /// Removes the temporary files of killed writers.
    pub(crate) fn remove_leftovers(&self) {
        self.directory().into_iter().for_each(Directory::remove_leftovers);
    }

    fn directory(&self) -> Option<&Directory> {
        match &self.kind {
            Kind::Directory(directory) => Some(directory),
            #[cfg(feature = "object-storage")]
            Kind::Bucket(_) => None,
            #[cfg(feature = "simulation")]
            Kind::Memory(_) => None,
        }
    }

    pub(crate) fn is_directory(&self) -> bool {
        self.directory().is_some()
    }

    /// Returns the name of `other`, if that lies outside this folder in the same file system or bucket.
    pub(crate) fn name_of(&self, other: &Location) -> Option<String> {
        let (own, other) = match (&self.kind, other) {
            (Kind::Directory(directory), Location::File(path)) => directory.segments_with(path)?,
            #[cfg(feature = "object-storage")]
            (Kind::Bucket(bucket), Location::Object(url)) => bucket.segments_with(url)?,
            #[cfg(feature = "simulation")]
            (Kind::Memory(_), Location::Memory(place)) => return Some(place.path()),
            _ => return None,
        };
        let common = own.iter().zip(&other).take_while(|(own, other)| own == other).count();
        (common < own.len() && common < other.len())
            .then(|| "../".repeat(own.len() - common) + &other[common..].join("/"))
    }

    /// Calls `found` with each name in the subfolder that sorts after `after`, in any order.
    pub async fn list(
        &self,
        subfolder: &str,
        after: &str,
        found: &mut dyn FnMut(&str),
    ) -> Result<(), LocationError> {
        either!(self.list(subfolder, after, found))
    }

    /// Lists the top level. A missing directory or bucket is an error, and a missing prefix is empty.
    #[cfg_attr(not(feature = "object-storage"), allow(clippy::unused_async))]
    pub async fn entries(&self) -> Result<Entries, LocationError> {
        match &self.kind {
            Kind::Directory(directory) => directory.entries(),
            #[cfg(feature = "object-storage")]
            Kind::Bucket(bucket) => bucket.entries().await,
            #[cfg(feature = "simulation")]
            Kind::Memory(memory) => memory.entries().await,
        }
    }

    /// Checks that a listing shows an object that was just stored.
    ///
    /// If the endpoint includes the bucket's name, reads and writes may work while listings miss the objects. The
    /// backups would then seem fine until `resume` finds none of them.
    pub(crate) async fn check_listed(&self, name: &str) -> Result<(), LocationError> {
        if self.is_directory() {
            return Ok(());
        }
        let cause = match self.entries().await {
            Ok(entries) if entries.files.iter().any(|file| file.name == name) => return Ok(()),
            Ok(_) => "the listing lacks the object".to_owned(),
            Err(error) => error.to_string(),
        };
        // The remedy comes first, because a status cuts a long text.
        let reason =
            format!("remove the bucket's name from the endpoint, or permit listings ({cause})");
        Err(LocationError::Object {
            action: "list",
            url: self.location.join(name).to_string(),
            reason,
        })
    }

    /// Calls `found` with the name of each folder in a subfolder. A directory may also report empty ones.
    pub(crate) async fn subfolders(
        &self,
        subfolder: &str,
        found: &mut dyn FnMut(&str),
    ) -> Result<(), LocationError> {
        either!(self.subfolders(subfolder, found))
    }

    /// Returns the size of an object in bytes, or `None` if it does not exist.
    pub async fn size(&self, name: &str) -> Result<Option<u64>, LocationError> {
        either!(self.size(name))
    }

    /// Returns at most `bytes_max` bytes from `offset` on, or `None` if the object does not exist.
    pub async fn get(
        &self,
        name: &str,
        offset: u64,
        bytes_max: u64,
    ) -> Result<Option<Bytes>, LocationError> {
        either!(self.get(name, offset, bytes_max))
    }

    /// Returns a large object as a file on this machine.
    pub async fn fetch(
        &self,
        name: &str,
        progress: &mut Progress,
    ) -> Result<LocalFile, LocationError> {
        either!(self.fetch(name, progress))
    }

    /// Stores an object durably. A repeated call replaces the object.
    pub async fn put(&self, name: &str, bytes: Bytes) -> Result<(), LocationError> {
        either!(self.put(name, bytes))
    }

    /// Stores a copy of a file, as [`Folder::put`] does.
    pub(crate) async fn put_file(&self, name: &str, file: &Path) -> Result<(), LocationError> {
        either!(self.put_file(name, file))
    }

    /// Deletes objects. An object that does not exist counts as deleted.
    ///
    /// Tries all names, in any order, unless the store stalls. Then returns the first failure.
    pub async fn delete(&self, names: Vec<String>) -> Result<(), LocationError> {
        either!(self.delete(names))
    }

    /// Fails if the caller lacks the right to delete objects whose names begin with these prefixes.
    ///
    /// The check deletes only names that no command writes, so it removes nothing. A store checks the right before it
    /// looks for the object. A lock on an existing object, and any other failure, show only in the real deletion.
    #[cfg_attr(not(feature = "object-storage"), allow(clippy::unused_async))]
    pub(crate) async fn check_deletable(&self, prefixes: &[&str]) -> Result<(), LocationError> {
        let probes: Vec<String> =
            prefixes.iter().map(|prefix| format!("{prefix}{PROBE_SUFFIX}")).collect();
        match &self.kind {
            Kind::Directory(directory) => directory.check_deletable(&probes),
            #[cfg(feature = "object-storage")]
            Kind::Bucket(bucket) => bucket.check_deletable(probes).await,
            #[cfg(feature = "simulation")]
            Kind::Memory(_) => Ok(()),
        }
    }

    /// Returns whether a file was written after its manifest, or `None` for a store that keeps only coarse times.
    pub(super) fn is_written_later(&self, file: &str, manifest: &str) -> Option<bool> {
        self.directory()?.is_written_later(file, manifest)
    }
}

impl fmt::Display for Folder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.location.fmt(f)
    }
}
