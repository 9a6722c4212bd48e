//! An in-memory file system that crashes and fails on demand, for tests.
//!
//! It keeps each file twice: as processes see it, and as it is on disk. A crash leaves each unsynced sector in
//! one of its states since the last sync. The same holds for the names in a folder. The length of a file is
//! either the old or the new one.
//!
//! A file system from [`TestFs::recording`] also records all changes. Then [`TestFs::crash_before_each_change`]
//! can simulate a power failure before each of them.

#![allow(clippy::unwrap_used, reason = "only tests run this file, also those of other crates")]

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::data_dir::parent;
use crate::free_space::FreeSpace;
use crate::fs::{File, FileSystem, OpenMode, SharedFs};

const SECTOR_BYTES: usize = 512;

#[derive(Clone, Default)]
pub struct TestFs(Arc<Mutex<Inner>>);

#[derive(Default)]
struct Inner {
    disk: Disk,
    locked: BTreeSet<PathBuf>,
    /// The disk when the recording began, and all changes since then.
    recorded: Option<(Disk, Vec<Change>)>,
    /// The number of calls so far.
    calls: u64,
    /// The number of calls so far that change or sync something.
    changes: u64,
    /// The number of the change that fails, and whether all later changes fail too, as after a crash.
    fault: Option<(u64, bool)>,
    failure: Option<Failure>,
    has_failed: bool,
    /// The reported free space below a folder. All other folders report 1 TiB.
    free_bytes: BTreeMap<PathBuf, u64>,
    /// The reported size of the disk. `None` means 1 TiB.
    total_bytes: Option<u64>,
    /// A folder whose syncs fail, and the error.
    unsyncable: Option<(PathBuf, io::ErrorKind)>,
    /// The number of files and folders that can still be opened. `None` means any number.
    files_left: Option<u64>,
    /// The number of reads that the page cache can still answer.
    cached_reads_left: u64,
    /// Set if the disk reads in parallel.
    cold: Option<ColdDisk>,
    before_sync: Option<Arc<dyn Fn() + Send + Sync>>,
}

/// A failure that a test requests.
#[derive(Clone, Copy, Debug)]
pub struct Failure {
    /// The number of the call that fails, starting with 0.
    pub call: u64,
    pub kind: io::ErrorKind,
    /// Whether later writes fail too. A full disk behaves like this: reads and syncs still work.
    pub lasts: bool,
}

/// Which unsynced changes survive a crash.
#[derive(Clone, Copy, Debug)]
pub enum Survivors {
    None,
    All,
    /// A random choice with this seed.
    Some(u64),
}

#[derive(Clone, Debug)]
enum Change {
    Create(PathBuf),
    Write { id: usize, at: usize, data: Vec<u8> },
    SetLen { id: usize, len: usize },
    Sync { id: usize },
    Rename { from: PathBuf, to: PathBuf },
    Remove(PathBuf),
    SyncDir(PathBuf),
    Folders(PathBuf),
    Acknowledge(u64),
}

#[derive(Clone, Default)]
struct Disk {
    files: Vec<Content>,
    names: BTreeMap<PathBuf, usize>,
    durable_names: BTreeMap<PathBuf, usize>,
    /// The changes of names since their folder was synced, in order.
    pending_names: Vec<NameChange>,
    folders: BTreeSet<PathBuf>,
    acknowledged: u64,
}

/// The names that one change affects. `None` removes a name.
type NameChange = Vec<(PathBuf, Option<usize>)>;

#[derive(Clone, Default)]
struct Content {
    now: Vec<u8>,
    durable: Vec<u8>,
    /// The changes since the last sync, in order. Each has an offset and the new data. `None` means that the
    /// file was truncated at the offset.
    pending: Vec<(usize, Option<Vec<u8>>)>,
}

/// A disk on which one wait completes all requested reads.
#[derive(Default)]
struct ColdDisk {
    requested: Vec<u64>,
    cached: Vec<u64>,
    waits: u64,
    requested_max: usize,
}

impl TestFs {
    /// Empties the page cache. Returns how often a read has waited since the last call.
    pub fn drop_cache(&self) -> u64 {
        self.0.lock().cold.replace(ColdDisk::default()).map_or(0, |cold| cold.waits)
    }

    /// Returns the most reads in the queue of the disk since the page cache was emptied.
    pub fn longest_read_queue(&self) -> usize {
        self.0.lock().cold.as_ref().map_or(0, |cold| cold.requested_max)
    }

    /// Lets the page cache answer the next `count` reads that must not wait.
    pub fn cache_reads(&self, count: u64) {
        self.0.lock().cached_reads_left = count;
    }

    pub fn before_each_sync(&self, hook: impl Fn() + Send + Sync + 'static) {
        self.0.lock().before_sync = Some(Arc::new(hook));
    }

    /// Returns a file system that contains `folder` and records all changes.
    pub fn recording(folder: &str) -> Self {
        let fs = Self::default();
        let mut inner = fs.0.lock();
        inner.disk.apply(&Change::Folders(folder.into()));
        inner.recorded = Some((inner.disk.clone(), Vec::new()));
        drop(inner);
        fs
    }

    fn of(disk: Disk) -> Self {
        Self(Arc::new(Mutex::new(Inner { disk, ..Inner::default() })))
    }

    pub fn shared(&self) -> SharedFs {
        Arc::new(self.clone())
    }

    pub fn calls(&self) -> u64 {
        self.0.lock().calls
    }

    pub fn changes(&self) -> u64 {
        self.0.lock().changes
    }

    pub fn fail_at(&self, at_change: u64, is_crash: bool) {
        self.0.lock().fault = Some((at_change, is_crash));
    }

    pub fn fail(&self, failure: Failure) {
        self.0.lock().failure = Some(failure);
    }

    pub fn heal(&self) {
        let mut inner = self.0.lock();
        (inner.fault, inner.failure, inner.has_failed) = (None, None, false);
    }

    pub fn set_free_bytes(&self, bytes: u64) {
        self.set_free_bytes_below(Path::new(""), bytes);
    }

    pub fn set_free_bytes_below(&self, folder: &Path, bytes: u64) {
        self.0.lock().free_bytes.insert(folder.to_owned(), bytes);
    }

    pub fn set_total_bytes(&self, bytes: u64) {
        self.0.lock().total_bytes = Some(bytes);
    }

    pub fn refuse_to_sync(&self, folder: &Path, kind: io::ErrorKind) {
        self.0.lock().unsyncable = Some((folder.to_owned(), kind));
    }

    /// Limits how many more files and folders can be opened. `None` removes the limit.
    pub fn limit_open_files(&self, files_left: Option<u64>) {
        self.0.lock().files_left = files_left;
    }

    pub fn file(&self, path: &Path) -> Option<Vec<u8>> {
        let inner = self.0.lock();
        inner.disk.names.get(path).map(|&id| inner.disk.files[id].now.clone())
    }

    pub fn bytes(&self, path: &Path) -> Vec<u8> {
        self.file(path).unwrap()
    }

    /// Creates or replaces a file durably.
    pub fn put(&self, path: &Path, bytes: &[u8]) {
        let mut inner = self.0.lock();
        let disk = &mut inner.disk;
        let content = Content { now: bytes.to_vec(), durable: bytes.to_vec(), pending: vec![] };
        disk.files.push(content);
        let id = disk.files.len() - 1;
        disk.names.insert(path.to_owned(), id);
        disk.durable_names.insert(path.to_owned(), id);
        disk.folders.extend(path.ancestors().skip(1).map(Path::to_owned));
    }

    pub fn copy(&self) -> Self {
        Self::of(self.0.lock().disk.clone())
    }

    /// Returns the disk after a power failure. `choose(n)` picks one of `n` states, and 0 is the oldest.
    pub fn after_crash(&self, choose: impl FnMut(usize) -> usize) -> Self {
        Self::of(self.0.lock().disk.clone().crash(choose))
    }

    /// Records that the store acknowledged `number`.
    pub fn acknowledge(&self, number: u64) {
        self.0.lock().record(Change::Acknowledge(number));
    }

    /// Returns a digest of all recorded changes.
    pub fn digest(&self) -> u32 {
        let inner = self.0.lock();
        let (_, journal) = inner.recorded.as_ref().unwrap();
        journal.iter().fold(0, |digest, change| {
            crc32c::crc32c_append(digest, format!("{change:?}").as_bytes())
        })
    }

    /// Simulates a power failure before each recorded change, and one at the end. Calls `visit` with the number
    /// of the change, the last acknowledged number, and the remaining disk.
    pub fn crash_before_each_change(
        &self,
        survivors: impl Fn(u64) -> Survivors,
        mut visit: impl FnMut(u64, u64, &TestFs),
    ) {
        let (mut disk, journal) = self.0.lock().recorded.take().unwrap();
        for (cut, change) in (0..).zip(&journal) {
            if !matches!(change, Change::Acknowledge(_)) {
                visit(
                    cut,
                    disk.acknowledged,
                    &Self::of(disk.clone().crash(survivors(cut).choose())),
                );
            }
            disk.apply(change);
        }
        let left = disk.clone().crash(Survivors::None.choose());
        visit(journal.len() as u64, disk.acknowledged, &Self::of(left));
    }
}

impl Survivors {
    fn choose(self) -> impl FnMut(usize) -> usize {
        let mut rng = fastrand::Rng::with_seed(if let Self::Some(seed) = self { seed } else { 0 });
        move |n| match self {
            Self::None => 0,
            Self::All => n - 1,
            Self::Some(_) => rng.usize(..n),
        }
    }
}

impl Inner {
    /// Counts a call. Returns an error if this call must fail.
    fn call(&mut self, writes: bool) -> io::Result<()> {
        let call = self.calls;
        self.calls += 1;
        let Some(failure) = self.failure else { return Ok(()) };
        if call != failure.call && !(self.has_failed && failure.lasts && writes) {
            return Ok(());
        }
        if failure.lasts && !writes {
            self.failure = Some(Failure { call: call + 1, ..failure });
            return Ok(());
        }
        self.has_failed = true;
        Err(failure.kind.into())
    }

    /// Counts an opened file or folder. Returns an error if the limit is reached.
    fn open(&mut self) -> io::Result<()> {
        match &mut self.files_left {
            Some(0) => Err(rustix::io::Errno::MFILE.into()),
            Some(left) => {
                *left -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }

    /// Counts a change. Returns an error if this change must fail.
    fn change(&mut self) -> io::Result<()> {
        self.changes += 1;
        match self.fault {
            Some((at, is_crash)) if self.changes == at || is_crash && self.changes > at => {
                Err(io::Error::other("injected"))
            }
            _ => Ok(()),
        }
    }

    fn record(&mut self, change: Change) {
        self.disk.apply(&change);
        if let Some((_, journal)) = &mut self.recorded {
            journal.push(change);
        }
    }
}

impl Disk {
    fn apply(&mut self, change: &Change) {
        match change {
            Change::Create(path) => {
                self.files.push(Content::default());
                self.rename(vec![(path.clone(), Some(self.files.len() - 1))]);
            }
            Change::Write { id, at, data } => self.files[*id].write(*at, data),
            Change::SetLen { id, len } => self.files[*id].set_len(*len),
            Change::Sync { id } => {
                let content = &mut self.files[*id];
                content.durable.clone_from(&content.now);
                content.pending.clear();
            }
            Change::Rename { from, to } => {
                self.rename(vec![(from.clone(), None), (to.clone(), Some(self.names[from]))]);
            }
            Change::Remove(path) => self.rename(vec![(path.clone(), None)]),
            Change::SyncDir(folder) => {
                let inside = |change: &mut NameChange| parent(&change[0].0) == folder;
                for change in self.pending_names.extract_if(.., inside) {
                    set(&mut self.durable_names, &change);
                }
            }
            Change::Folders(path) => {
                self.folders.extend(path.ancestors().map(Path::to_owned));
            }
            Change::Acknowledge(number) => self.acknowledged = *number,
        }
    }

    fn rename(&mut self, change: NameChange) {
        set(&mut self.names, &change);
        self.pending_names.push(change);
    }

    fn crash(mut self, mut choose: impl FnMut(usize) -> usize) -> Self {
        for content in &mut self.files {
            *content = content.survivor(&mut choose);
        }
        for folder in &self.folders {
            let inside: Vec<_> =
                self.pending_names.iter().filter(|change| parent(&change[0].0) == folder).collect();
            // The names in a folder reach the disk in order.
            let kept = choose(inside.len() + 1);
            for change in &inside[..kept] {
                set(&mut self.durable_names, change);
            }
        }
        let names = self.durable_names.clone();
        Self { names, pending_names: Vec::new(), acknowledged: 0, ..self }
    }
}

fn set(names: &mut BTreeMap<PathBuf, usize>, change: &NameChange) {
    for (name, id) in change {
        match id {
            Some(id) => names.insert(name.clone(), *id),
            None => names.remove(name),
        };
    }
}

impl Content {
    fn write(&mut self, at: usize, data: &[u8]) {
        let end = at + data.len();
        self.now.resize(self.now.len().max(end), 0);
        self.now[at..end].copy_from_slice(data);
        self.pending.push((at, Some(data.to_vec())));
    }

    fn set_len(&mut self, len: usize) {
        if len < self.now.len() {
            self.pending.push((len, None));
        }
        self.now.resize(len, 0);
    }

    fn survivor(&self, choose: &mut impl FnMut(usize) -> usize) -> Self {
        let mut bytes = self.durable.clone();
        if self.now.len() != bytes.len() && choose(2) == 1 {
            bytes.resize(self.now.len(), 0);
        }
        let first = self.pending.iter().map(|(at, _)| *at).min().unwrap_or(bytes.len());
        let first = first / SECTOR_BYTES * SECTOR_BYTES;
        for sector in (first..bytes.len()).step_by(SECTOR_BYTES) {
            let end = (sector + SECTOR_BYTES).min(bytes.len());
            let reaches = |at: usize, data: &Option<Vec<u8>>| {
                data.as_ref().map_or(usize::MAX, |data| at + data.len())
            };
            let touches = |(at, data): &&(usize, _)| *at < end && reaches(*at, data) > sector;
            let pending: Vec<_> = self.pending.iter().filter(touches).collect();
            let kept = choose(pending.len() + 1);
            for (at, data) in &pending[..kept] {
                let (from, to) = (sector.max(*at), end.min(reaches(*at, data)));
                match data {
                    Some(data) => bytes[from..to].copy_from_slice(&data[from - at..to - at]),
                    None => bytes[from..to].fill(0),
                }
            }
        }
        Self { now: bytes.clone(), durable: bytes, pending: vec![] }
    }
}

impl FileSystem for TestFs {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn File>> {
        let mut inner = self.0.lock();
        inner.call(mode != OpenMode::Existing)?;
        inner.open()?;
        let known = inner.disk.names.get(path).copied();
        let id = match (known, mode) {
            (Some(_), OpenMode::CreateNew) => return Err(io::ErrorKind::AlreadyExists.into()),
            (Some(id), _) => id,
            (None, OpenMode::Existing) => return Err(io::ErrorKind::NotFound.into()),
            (None, _) => {
                inner.change()?;
                assert!(inner.disk.folders.contains(parent(path)), "{}", path.display());
                inner.record(Change::Create(path.to_owned()));
                inner.disk.files.len() - 1
            }
        };
        Ok(Box::new(TestFile { fs: self.clone(), id }))
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        self.open(path, OpenMode::Create)?;
        if !self.0.lock().locked.insert(path.to_owned()) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(Box::new(TestLock { fs: self.clone(), path: path.to_owned() }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut inner = self.0.lock();
        inner.call(true)?;
        inner.change()?;
        if !inner.disk.names.contains_key(from) {
            return Err(io::ErrorKind::NotFound.into());
        }
        inner.record(Change::Rename { from: from.to_owned(), to: to.to_owned() });
        Ok(())
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let mut inner = self.0.lock();
        inner.call(false)?;
        inner.change()?;
        if !inner.disk.names.contains_key(path) {
            return Err(io::ErrorKind::NotFound.into());
        }
        inner.record(Change::Remove(path.to_owned()));
        Ok(())
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        let mut inner = self.0.lock();
        inner.call(true)?;
        inner.change()?;
        if path.ancestors().any(|path| inner.disk.names.contains_key(path)) {
            return Err(io::ErrorKind::NotADirectory.into());
        }
        inner.record(Change::Folders(path.to_owned()));
        Ok(())
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        let mut inner = self.0.lock();
        inner.call(false)?;
        inner.open()?;
        let disk = &inner.disk;
        if disk.names.contains_key(path) {
            return Err(io::ErrorKind::NotADirectory.into());
        }
        if !disk.folders.contains(path) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let all = disk.names.keys().chain(&disk.folders);
        let mut names: Vec<PathBuf> = all
            .filter(|name| name.parent() == Some(path))
            .map(|name| name.file_name().unwrap().into())
            .collect();
        names.sort();
        Ok(names)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        let mut inner = self.0.lock();
        inner.call(false)?;
        inner.open()?;
        inner.change()?;
        if let Some((_, kind)) = inner.unsyncable.as_ref().filter(|(folder, _)| folder == path) {
            return Err((*kind).into());
        }
        inner.record(Change::SyncDir(path.to_owned()));
        Ok(())
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        let mut inner = self.0.lock();
        inner.call(false)?;
        Ok(inner.disk.names.contains_key(path) || inner.disk.folders.contains(path))
    }

    fn free_space(&self, path: &Path) -> io::Result<FreeSpace> {
        let mut inner = self.0.lock();
        inner.call(false)?;
        let reported = inner.free_bytes.iter().rfind(|(folder, _)| path.starts_with(folder));
        let free_bytes = reported.map_or(1 << 40, |(_, bytes)| *bytes);
        Ok(FreeSpace { free_bytes, total_bytes: inner.total_bytes.unwrap_or(1 << 40) })
    }
}

struct TestLock {
    fs: TestFs,
    path: PathBuf,
}

impl Drop for TestLock {
    fn drop(&mut self) {
        self.fs.0.lock().locked.remove(&self.path);
    }
}

struct TestFile {
    fs: TestFs,
    id: usize,
}

impl File for TestFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let mut inner = self.fs.0.lock();
        inner.call(false)?;
        if let Some(cold) = inner.cold.as_mut().filter(|cold| !cold.cached.contains(&offset)) {
            cold.waits += 1;
            cold.cached.extend(cold.requested.drain(..).chain([offset]));
        }
        let from = usize::try_from(offset).map_err(io::Error::other)?;
        let end = from.checked_add(buffer.len());
        let bytes = end.and_then(|end| inner.disk.files[self.id].now.get(from..end));
        buffer.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn prefetch(&self, range: std::ops::Range<u64>) -> bool {
        self.fs.0.lock().cold.as_mut().is_some_and(|cold| {
            let is_missing = !cold.cached.contains(&range.start);
            if is_missing && !cold.requested.contains(&range.start) {
                cold.requested.push(range.start);
                cold.requested_max = cold.requested_max.max(cold.requested.len());
            }
            is_missing
        })
    }

    fn read_cached_at(&self, offset: u64, buffer: &mut [u8]) -> bool {
        let left = self.fs.0.lock().cached_reads_left;
        self.fs.cache_reads(left.saturating_sub(1));
        left > 0 && self.read_at(offset, buffer).is_ok()
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut inner = self.fs.0.lock();
        inner.call(true)?;
        let result = inner.change();
        // Any part of a failed write may still reach the disk.
        let at = usize::try_from(offset).unwrap();
        inner.record(Change::Write { id: self.id, at, data: data.to_vec() });
        result
    }

    fn sync_data(&self) -> io::Result<()> {
        let hook = self.fs.0.lock().before_sync.clone();
        hook.iter().for_each(|hook| hook());
        let mut inner = self.fs.0.lock();
        inner.call(false)?;
        let result = inner.change();
        if result.is_ok() {
            inner.record(Change::Sync { id: self.id });
        }
        // After a failed sync, the page cache no longer writes the changed pages, although they are not on
        // disk.
        inner.disk.files[self.id].pending.clear();
        result
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut inner = self.fs.0.lock();
        inner.call(true)?;
        inner.change()?;
        inner.record(Change::SetLen { id: self.id, len: usize::try_from(len).unwrap() });
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        let mut inner = self.fs.0.lock();
        inner.call(false)?;
        Ok(inner.disk.files[self.id].now.len() as u64)
    }
}
