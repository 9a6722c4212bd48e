//! An object store in memory. Each request yields once, so that the simulator can interleave and kill its callers.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::future::poll_fn;
use std::path::Path;
use std::rc::Rc;
use std::task::Poll;

use bytes::Bytes;

use super::MARKER;
use super::released::Release;
use crate::location::upload::{FailedManifest, ManifestRead, SnapshotObject, is_uploaded};
use crate::location::{
    Entries, FileEntry, Folder, LocalFile, Location, LocationError, Manifest, Progress, Retries,
    StoreRefusal, digest_of, manifest_of,
};
use crate::survey::put_once;

/// Few names, so that objects come and go during a listing.
const NAMES_PER_PAGE: usize = 16;
/// The target, as seen from its archive, and the name of that archive.
pub(super) const TARGET: &str = "../";
pub(super) const ARCHIVE: &str = "archive";
const OVERWRITE_REFUSED: &str = "the bucket refuses overwrites";

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Condition {
    Intact,
    Corrupt,
    /// The object is listed and has a size, but cannot be read, as in Glacier.
    Offline,
}

pub(super) struct Stored {
    pub(super) bytes: Bytes,
    pub(super) condition: Condition,
    /// Whether the bucket refuses to delete this object.
    pub(super) is_held: bool,
    /// The position of its write in the journal.
    pub(super) tick: usize,
    pub(super) stored_ms: i64,
}

#[derive(Default)]
pub(super) struct Store {
    /// The names are relative to the archive, so all other objects of the target begin with [`TARGET`].
    pub(super) objects: RefCell<BTreeMap<String, Stored>>,
    /// Each name that has appeared (`+`) or was deleted (`-`), in order.
    pub(super) journal: RefCell<Vec<(char, String)>>,
    /// Refuses to overwrite an object.
    pub(super) is_write_once: bool,
    /// Goes on listing a folder after its last object is deleted, as MinIO does with versioning.
    pub(super) keeps_folders: bool,
    pub(super) refuses_deletes: Cell<bool>,
    /// The share of requests that fail. A failed write or delete may have taken effect.
    pub(super) failure_percent: Cell<u32>,
    /// The release whose objects the writers store, until an upgrade.
    pub(super) release: Cell<Option<Release>>,
    /// The true time.
    pub(super) now_ms: Cell<i64>,
    pub(super) rng: RefCell<fastrand::Rng>,
}

impl Store {
    pub(super) fn tick(&self) -> usize {
        self.journal.borrow().len()
    }

    pub(super) fn remove(&self, name: &str) {
        if self.objects.borrow_mut().remove(name).is_some() {
            self.journal.borrow_mut().push(('-', name.to_owned()));
        }
    }
}

/// Facts about the requests of one process.
#[derive(Default)]
pub(super) struct Requests {
    /// Whether a request has failed by chance.
    pub(super) has_failed: Cell<bool>,
    /// The position of the journal at the last read of the archive's marker, with which a save begins its listing.
    pub(super) marker_tick: Cell<Option<usize>>,
}

/// A process's access to the store.
#[derive(Clone)]
pub struct Memory {
    store: Rc<Store>,
    /// The requests of the invariants neither fail nor yield.
    pub(super) is_reliable: Rc<Cell<bool>>,
    /// The share of this process's requests that fail, even without an outage of the store.
    pub(super) failure_percent: u32,
    /// Whether the credentials may write. They may always read and delete.
    pub(super) may_write: bool,
    pub(super) requests: Rc<Requests>,
    /// The folder in which the names lie.
    prefix: String,
}

/// Lets other tasks run.
pub(super) async fn pause() {
    let mut has_paused = false;
    poll_fn(|context| {
        if std::mem::replace(&mut has_paused, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

pub(super) fn file_of(bytes: &[u8]) -> LocalFile {
    let file = LocalFile::unnamed().expect("the simulator needs TMPDIR");
    std::fs::write(file.path(), bytes).expect("the simulator needs space in TMPDIR");
    file
}

fn refused(name: &str, reason: &str) -> LocationError {
    LocationError::Object { action: "use", url: name.to_owned(), reason: reason.to_owned() }
}

impl Memory {
    /// Returns the access to the archive.
    pub(super) fn new(store: &Rc<Store>, is_reliable: bool) -> Self {
        let is_reliable = Rc::new(Cell::new(is_reliable));
        Self {
            store: Rc::clone(store),
            is_reliable,
            failure_percent: 0,
            may_write: true,
            requests: Rc::default(),
            prefix: String::new(),
        }
    }

    /// Returns the target, as a command names it.
    pub(super) fn target(self) -> Location {
        let target = Self { prefix: TARGET.to_owned(), ..self };
        Location::Memory(MemoryPlace { target, name: String::new() })
    }

    pub(crate) fn subfolder(&self, name: &str) -> Self {
        let prefix = match name {
            "." => self.prefix.clone(),
            ARCHIVE => String::new(),
            _ => self.path(name) + "/",
        };
        Self { prefix, ..self.clone() }
    }

    fn path(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    async fn request(&self, name: &str) -> Result<(), LocationError> {
        if self.is_reliable.get() {
            return Ok(());
        }
        pause().await;
        let percent = self.store.failure_percent.get().max(self.failure_percent);
        let fails = self.store.rng.borrow_mut().u32(..100) < percent;
        self.requests.has_failed.set(self.requests.has_failed.get() || fails);
        if fails { Err(refused(name, "the request failed")) } else { Ok(()) }
    }

    fn read(&self, name: &str) -> Result<Option<Bytes>, LocationError> {
        match self.store.objects.borrow().get(&self.path(name)) {
            Some(object) if object.condition == Condition::Offline => Err(LocationError::Refused {
                action: "download",
                url: name.to_owned(),
                reason: "the object is offline".to_owned(),
                refusal: StoreRefusal::Offline,
            }),
            object => Ok(object.map(|object| object.bytes.clone())),
        }
    }

    pub async fn list(
        &self,
        subfolder: &str,
        after: &str,
        found: &mut dyn FnMut(&str),
    ) -> Result<(), LocationError> {
        let prefix = self.path(subfolder) + "/";
        let mut last = format!("{prefix}{after}");
        loop {
            self.request(subfolder).await?;
            let objects = self.store.objects.borrow();
            let later = objects.range(format!("{last}\0")..).map(|(name, _)| name);
            let page: Vec<&String> =
                later.take_while(|name| name.starts_with(&prefix)).take(NAMES_PER_PAGE).collect();
            page.iter().for_each(|name| found(&name[prefix.len()..]));
            match page.get(NAMES_PER_PAGE - 1) {
                Some(name) => last.clone_from(name),
                None => return Ok(()),
            }
        }
    }

    pub async fn entries(&self) -> Result<Entries, LocationError> {
        self.request(&self.prefix).await?;
        let mut files = Vec::new();
        let mut folders = BTreeSet::new();
        for (path, object) in self.store.objects.borrow().iter() {
            match path.strip_prefix(&self.prefix).map(|name| (name, name.split_once('/'))) {
                Some((_, Some((folder, _)))) => folders.extend([folder.to_owned()]),
                Some((name, None)) => files.push(FileEntry {
                    name: name.to_owned(),
                    size_bytes: object.bytes.len() as u64,
                    modified_ms: object.stored_ms,
                    stored_by_ms: object.stored_ms,
                }),
                None => folders.extend((self.prefix == TARGET).then(|| ARCHIVE.to_owned())),
            }
        }
        Ok(Entries { files, folders: folders.into_iter().collect() })
    }

    pub(crate) async fn subfolders(
        &self,
        subfolder: &str,
        found: &mut dyn FnMut(&str),
    ) -> Result<(), LocationError> {
        self.request(subfolder).await?;
        let prefix = self.path(subfolder) + "/";
        let objects = self.store.objects.borrow();
        let journal = self.store.journal.borrow();
        let former = journal.iter().take_while(|_| self.store.keeps_folders).map(|(_, name)| name);
        let names = objects.keys().chain(former);
        let folders = names.filter_map(|name| Some(name.strip_prefix(&prefix)?.split_once('/')?.0));
        folders.collect::<BTreeSet<_>>().into_iter().for_each(found);
        Ok(())
    }

    pub async fn size(&self, name: &str) -> Result<Option<u64>, LocationError> {
        self.request(name).await?;
        Ok(self
            .store
            .objects
            .borrow()
            .get(&self.path(name))
            .map(|object| object.bytes.len() as u64))
    }

    pub async fn get(
        &self,
        name: &str,
        offset: u64,
        bytes_max: u64,
    ) -> Result<Option<Bytes>, LocationError> {
        let requested = self.request(name).await;
        if self.path(name) == MARKER {
            self.requests.marker_tick.set(Some(self.store.tick()));
        }
        requested?;
        Ok(self.read(name)?.map(|bytes| {
            let start = bytes.len().min(offset as usize);
            bytes.slice(start..bytes.len().min(start + bytes_max as usize))
        }))
    }

    pub async fn fetch(&self, name: &str, _: &mut Progress) -> Result<LocalFile, LocationError> {
        self.request(name).await?;
        Ok(file_of(&self.read(name)?.ok_or_else(|| refused(name, "it does not exist"))?))
    }

    pub async fn put(&self, name: &str, bytes: Bytes) -> Result<(), LocationError> {
        self.put_if(name, bytes, true).await
    }

    async fn put_if(
        &self,
        name: &str,
        bytes: Bytes,
        may_replace: bool,
    ) -> Result<(), LocationError> {
        let name = &self.path(name);
        self.request(name).await?;
        if !self.may_write {
            return Err(LocationError::Refused {
                action: "upload to",
                url: name.clone(),
                reason: "the credentials may not write".to_owned(),
                refusal: StoreRefusal::Denied,
            });
        }
        let exists = self.store.objects.borrow().contains_key(name);
        if exists && !may_replace {
            return Err(LocationError::Exists(name.clone()));
        }
        if exists && self.store.is_write_once {
            return Err(refused(name, OVERWRITE_REFUSED));
        }
        let bytes = match self.store.release.get() {
            Some(release) => release.convert(name, bytes),
            None => Some(bytes),
        };
        if let Some(bytes) = bytes {
            let object = Stored {
                bytes,
                condition: Condition::Intact,
                is_held: false,
                tick: self.store.tick(),
                stored_ms: self.store.now_ms.get(),
            };
            self.store.objects.borrow_mut().insert(name.to_owned(), object);
            self.store.journal.borrow_mut().push(('+', name.to_owned()));
        }
        self.request(name).await
    }

    pub(crate) async fn put_file(&self, name: &str, file: &Path) -> Result<(), LocationError> {
        self.put(name, std::fs::read(file).expect("the caller holds the file").into()).await
    }

    pub async fn delete(&self, names: Vec<String>) -> Result<(), LocationError> {
        let mut result = Ok(());
        for name in &names {
            let name = &self.path(name);
            self.request(name).await?;
            let is_held = self.store.objects.borrow().get(name).is_some_and(|it| it.is_held);
            if is_held || self.store.refuses_deletes.get() {
                result = Err(refused(name, "the bucket refuses the delete"));
            } else {
                self.store.remove(name);
            }
        }
        if let Some(last) = names.last() {
            self.request(last).await?;
        }
        result
    }
}

/// The target, or a snapshot or an archive in it. It takes the requests that `location::object` makes to S3.
#[derive(Clone)]
pub struct MemoryPlace {
    target: Memory,
    /// Empty for the target itself.
    name: String,
}

impl MemoryPlace {
    pub fn join(&self, name: &str) -> Location {
        assert!(self.name.is_empty(), "only the target has entries");
        Location::Memory(Self { target: self.target.clone(), name: name.to_owned() })
    }

    pub fn split(&self) -> Option<(Location, String)> {
        (!self.name.is_empty()).then(|| (self.target.clone().target(), self.name.clone()))
    }

    pub fn folder(&self) -> Memory {
        if self.name.is_empty() { self.target.clone() } else { self.target.subfolder(&self.name) }
    }

    /// Returns the name relative to the archive.
    pub fn path(&self) -> String {
        self.target.path(&self.name)
    }

    /// See [`Location::store`].
    pub async fn store(
        &self,
        file: &Path,
        manifest: &Manifest,
        retries: Retries,
    ) -> Result<(), LocationError> {
        const HELD: &str = "the caller holds the file";
        let Self { target, name } = self;
        if target.size(name).await?.is_some() {
            return Err(LocationError::Exists(self.to_string()));
        }
        let bytes = Bytes::from(std::fs::read(file).expect(HELD));
        let size_bytes = bytes.len() as u64;
        let sha256 = &digest_of(file).expect(HELD);
        if let Err(error) = target.put_if(name, bytes, false).await
            && !is_uploaded(self, size_bytes, sha256, false).await
        {
            return Err(error);
        }
        let text = &manifest.encode(file, sha256).expect(HELD);
        let Err(error) = self.put_manifest(text).await else { return Ok(()) };
        let is_denied =
            matches!(&error, LocationError::Object { reason, .. } if reason == OVERWRITE_REFUSED);
        let failed = FailedManifest { manifest, text, sha256, is_denied, retries };
        if failed.recover(self).await { Ok(()) } else { Err(error) }
    }

    async fn put_manifest(&self, text: &str) -> Result<(), LocationError> {
        let folder = Folder::in_memory(self.target.clone());
        put_once(&folder, &manifest_of(&self.name), text.to_owned().into()).await
    }

    pub async fn delete(&self) -> Result<(), LocationError> {
        self.target.delete(vec![self.name.clone()]).await?;
        self.target.delete(vec![manifest_of(&self.name)]).await
    }

    pub async fn fetch(&self) -> Result<LocalFile, LocationError> {
        self.target.fetch(&self.name, &mut |_, _| {}).await
    }
}

impl SnapshotObject for MemoryPlace {
    async fn holds_snapshot(&self, _: u64, sha256: &[u8]) -> bool {
        let has_digest = |file: LocalFile| digest_of(file.path()).is_ok_and(|own| own == sha256);
        self.fetch().await.is_ok_and(has_digest)
    }

    async fn read_manifest(&self) -> ManifestRead {
        match self.target.get(&manifest_of(&self.name), 0, u32::MAX.into()).await {
            Ok(Some(bytes)) => ManifestRead::Found(bytes),
            Ok(None) => ManifestRead::Missing,
            Err(_) => ManifestRead::Unknown,
        }
    }

    async fn resend_manifest(&self, text: &str) -> bool {
        self.put_manifest(text).await.is_ok()
    }

    async fn delete_snapshot(&self) -> bool {
        self.target.delete(vec![self.name.clone()]).await.is_ok()
    }

    fn warn(&self, _: &str) {}
}

impl fmt::Display for MemoryPlace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "memory/{}", self.name)
    }
}

impl fmt::Debug for MemoryPlace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
