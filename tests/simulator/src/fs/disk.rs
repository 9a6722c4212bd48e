//! The state of the simulated disk, and its operations.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_storage::free_space::FreeSpace;
use quorate_storage::fs::OpenMode;

use super::content::{Content, Loss, PAGE_BYTES};
use super::damage::{Damage, Pages};
use super::faults::{DiskFault, Faults, OpKind, eio, emfile, enospc, gone};
use super::names::{Change, Inode, Names, Node, ROOT, not_found, parts};
use super::{CrashReport, SECTOR_BYTES};
use quorate_seeds::Rng;

/// The size of an unlimited disk in bytes.
const ENDLESS_BYTES: u64 = 1 << 40;
/// The disk reports free space multiplied by this factor, because its log segments are smaller than shipped ones by
/// the same factor.
const REPORTED_FACTOR: u64 = 1 << 10;

pub(super) struct Disk {
    pub(super) faults: Faults,
    rng: Rng,
    /// Writebacks have their own generator, so that the size of their slices does not change the other faults of a seed.
    writeback_rng: Rng,
    /// The number of the current process. Handles of earlier processes are invalid.
    process: u64,
    /// Whether a planned crash or kill happened: everything fails until the restart.
    down: bool,
    names: Names,
    files: BTreeMap<Inode, OpenFile>,
    locks: BTreeMap<PathBuf, u64>,
    inode_next: Inode,
    lock_next: u64,
    handle_next: u64,
    pages_used: u64,
    pub(super) pages_max: Option<u64>,
    /// See [`super::SimFs::take_unsynced_renames`].
    pub(super) unsynced_renames: Vec<PathBuf>,
}

#[derive(Clone, Debug, Default)]
struct OpenFile {
    /// The current or last name.
    path: PathBuf,
    content: Content,
    /// Known only for state stores.
    pages: Pages,
    handles: u64,
    /// The handles of this process, open or closed, that have written to the file since their own last successful sync.
    unsynced_writers: BTreeSet<u64>,
}

impl OpenFile {
    fn forget_handles(&mut self) {
        self.handles = 0;
        self.unsynced_writers.clear();
    }
}

/// An open file of one process.
#[derive(Clone, Copy)]
pub(super) struct FileHandle {
    pub(super) process: u64,
    pub(super) inode: Inode,
    id: u64,
}

impl Disk {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            faults: Faults::default(),
            rng: Rng::new(seed),
            writeback_rng: Rng::new(!seed),
            process: 0,
            down: false,
            names: Names::default(),
            files: BTreeMap::new(),
            locks: BTreeMap::new(),
            inode_next: ROOT + 1,
            lock_next: 0,
            handle_next: 0,
            pages_used: 0,
            pages_max: None,
            unsynced_renames: Vec::new(),
        }
    }

    pub(super) fn fork(&self, seed: u64) -> Self {
        let mut fork = Self::new(seed);
        fork.faults = self.faults.clone();
        fork.down = self.down;
        fork.names = self.names.clone();
        fork.files = self.files.clone();
        fork.inode_next = self.inode_next;
        fork.pages_max = self.pages_max;
        fork.files.values_mut().for_each(OpenFile::forget_handles);
        fork.collect();
        fork
    }

    // Restarts.

    pub(super) fn crash(&mut self, seed: u64) -> CrashReport {
        let mut rng = Rng::new(seed);
        let mut report = CrashReport::default();
        let loss = Loss::draw(&mut rng);
        report.names_undone = self.names.crash(loss, &mut rng);
        for file in self.files.values_mut().filter(|file| !file.content.is_clean()) {
            let lost = file.content.crash(loss, &mut rng);
            report.sectors_lost += lost.sectors_lost;
            report.sectors_kept += lost.sectors_kept;
            report.files_torn += u64::from(lost.sectors_lost > 0 && lost.sectors_kept > 0);
        }
        self.restart();
        report
    }

    pub(super) fn restart(&mut self) {
        self.process += 1;
        self.down = false;
        self.locks.clear();
        self.files.values_mut().for_each(OpenFile::forget_handles);
        self.collect();
    }

    pub(super) fn sync_all(&mut self) {
        self.names.sync_all();
        self.files.values_mut().for_each(|file| file.content.sync());
        self.collect();
    }

    pub(super) fn is_down(&self) -> bool {
        self.down
    }

    // Space.

    pub(super) fn set_capacity(&mut self, capacity_bytes: Option<u64>) {
        self.pages_max = capacity_bytes.map(|bytes| bytes / PAGE_BYTES);
    }

    pub(super) fn used_bytes(&self) -> u64 {
        self.pages_used * PAGE_BYTES
    }

    pub(super) fn free_space(&mut self) -> io::Result<FreeSpace> {
        self.check_process(self.process)?;
        let total_bytes = self.pages_max.map_or(ENDLESS_BYTES, |pages| pages * PAGE_BYTES);
        let free_bytes = total_bytes.saturating_sub(self.used_bytes());
        Ok(FreeSpace {
            free_bytes: free_bytes * REPORTED_FACTOR,
            total_bytes: total_bytes * REPORTED_FACTOR,
        })
    }

    /// Deletes files without a name or handle, and counts the space of all visible or open files.
    fn collect(&mut self) {
        let held = self.names.files();
        self.files.retain(|inode, file| held.contains(inode) || file.handles > 0);
        let visible: BTreeSet<Inode> =
            self.names.paths().into_iter().map(|(_, inode)| inode).collect();
        self.pages_used = self
            .files
            .iter()
            .filter(|(inode, file)| visible.contains(inode) || file.handles > 0)
            .map(|(_, file)| file.content.pages())
            .sum();
    }

    // Names.

    pub(super) fn open(&mut self, path: &Path, mode: OpenMode) -> io::Result<FileHandle> {
        self.check_process(self.process)?;
        let inode = match self.names.find(path) {
            Some(Node::Folder(_)) => return Err(io::ErrorKind::IsADirectory.into()),
            Some(Node::File(_)) if mode == OpenMode::CreateNew => {
                return Err(io::ErrorKind::AlreadyExists.into());
            }
            Some(Node::File(inode)) => {
                self.meet(OpKind::Open, path, (0, 0))?;
                inode
            }
            None if mode == OpenMode::Existing => return Err(not_found(path)),
            None => self.create(path)?,
        };
        let file = self.file(inode);
        file.handles += 1;
        path.clone_into(&mut file.path);
        self.handle_next += 1;
        Ok(FileHandle { process: self.process, inode, id: self.handle_next })
    }

    fn create(&mut self, path: &Path) -> io::Result<Inode> {
        let slot = self.names.slot(path)?;
        let inode = self.inode_next;
        self.change_names(OpKind::Create, path, vec![(slot, Some(Node::File(inode)))])?;
        Ok(inode)
    }

    pub(super) fn close(&mut self, handle: FileHandle) {
        if handle.process != self.process {
            return;
        }
        let Some(file) = self.files.get_mut(&handle.inode) else { return };
        file.handles -= 1;
        if file.handles == 0 && !self.names.names_file(handle.inode) {
            self.collect();
        }
    }

    pub(super) fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        self.check_process(self.process)?;
        let node = self.names.find(from).ok_or_else(|| not_found(from))?;
        let (old_slot, slot) = (self.names.slot(from)?, self.names.slot(to)?);
        if matches!(self.names.get(&slot), Some(Node::Folder(_))) {
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, "a folder is in the way"));
        }
        if old_slot == slot {
            return Ok(());
        }
        self.change_names(OpKind::Rename, to, vec![(old_slot, None), (slot, Some(node))])?;
        if let Node::File(inode) = node {
            to.clone_into(&mut self.file(inode).path);
            if !self.file(inode).unsynced_writers.is_empty() {
                self.unsynced_renames.push(from.to_owned());
            }
        }
        self.collect();
        Ok(())
    }

    pub(super) fn remove_file(&mut self, path: &Path) -> io::Result<()> {
        self.check_process(self.process)?;
        match self.names.find(path) {
            Some(Node::File(_)) => {}
            Some(Node::Folder(_)) => return Err(io::ErrorKind::IsADirectory.into()),
            None => return Err(not_found(path)),
        }
        let slot = self.names.slot(path)?;
        self.change_names(OpKind::Remove, path, vec![(slot, None)])?;
        self.collect();
        Ok(())
    }

    pub(super) fn create_dir_all(&mut self, path: &Path) -> io::Result<()> {
        self.check_process(self.process)?;
        let mut folder = PathBuf::new();
        for name in parts(path) {
            folder.push(name);
            match self.names.find(&folder) {
                Some(Node::Folder(_)) => continue,
                Some(Node::File(_)) => return Err(io::ErrorKind::NotADirectory.into()),
                None => {}
            }
            let slot = self.names.slot(&folder)?;
            let node = Node::Folder(self.inode_next);
            self.change_names(OpKind::CreateDir, &folder, vec![(slot, Some(node))])?;
        }
        Ok(())
    }

    /// Changes names, unless a fault prevents that. If the process ends in this operation, the change may
    /// or may not have happened.
    fn change_names(&mut self, kind: OpKind, path: &Path, change: Change) -> io::Result<()> {
        let fault = self.faults.draw(kind, path, (0, 0), &mut self.rng);
        if fault.is_none() || (ends_process(fault) && self.rng.percent(50)) {
            // If the process ends in this operation, a new file has no content yet.
            for (_, node) in &change {
                if let Some(Node::File(inode)) = node {
                    self.files.entry(*inode).or_default();
                }
                if let Some(Node::File(inode) | Node::Folder(inode)) = node {
                    self.inode_next = self.inode_next.max(inode + 1);
                }
            }
            self.names.change(change);
        }
        self.fail_by(fault)
    }

    pub(super) fn read_dir(&mut self, path: &Path) -> io::Result<Vec<PathBuf>> {
        self.check_process(self.process)?;
        match self.names.find(path) {
            Some(Node::Folder(folder)) => Ok(self.names.list(folder)),
            Some(Node::File(_)) => Err(io::ErrorKind::NotADirectory.into()),
            None => Err(not_found(path)),
        }
    }

    pub(super) fn sync_dir(&mut self, path: &Path) -> io::Result<()> {
        self.check_process(self.process)?;
        let Some(Node::Folder(folder)) = self.names.find(path) else {
            return Err(not_found(path));
        };
        let fault = self.faults.draw(OpKind::SyncDir, path, (0, 0), &mut self.rng);
        if fault.is_none() || (ends_process(fault) && self.rng.percent(50)) {
            self.names.sync(folder);
        }
        self.fail_by(fault)
    }

    pub(super) fn exists(&mut self, path: &Path) -> io::Result<bool> {
        self.check_process(self.process)?;
        Ok(self.names.find(path).is_some())
    }

    pub(super) fn lock(&mut self, path: &Path) -> io::Result<(u64, u64)> {
        let handle = self.open(path, OpenMode::Create)?;
        self.close(handle);
        let key: PathBuf = parts(path).collect();
        if self.locks.contains_key(&key) {
            return Err(io::Error::new(io::ErrorKind::WouldBlock, "locked by another process"));
        }
        self.lock_next += 1;
        self.locks.insert(key, self.lock_next);
        Ok((self.lock_next, handle.process))
    }

    pub(super) fn unlock(&mut self, lock: u64, process: u64) {
        if process == self.process {
            self.locks.retain(|_, held| *held != lock);
        }
    }

    // Contents.

    pub(super) fn read_at(
        &mut self,
        handle: FileHandle,
        offset: u64,
        buffer: &mut [u8],
    ) -> io::Result<()> {
        self.check_process(handle.process)?;
        let fault = self.draw_fault(OpKind::Read, handle, (offset, buffer.len() as u64));
        self.fail_by(fault)?;
        let at = position(offset)?;
        if !self.file(handle.inode).pages.is_readable(at, buffer.len()) {
            return Err(eio());
        }
        if self.file(handle.inode).content.read(at, buffer) {
            return Ok(());
        }
        Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the file ends before"))
    }

    pub(super) fn write_at(
        &mut self,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
    ) -> io::Result<()> {
        self.check_process(handle.process)?;
        let span = (offset, data.len() as u64);
        let at = position(offset)?;
        let mut fault = self.draw_fault(OpKind::Write, handle, span);
        let missing = self.file(handle.inode).content.pages_missing(at, data.len());
        let free = self.pages_max.map_or(u64::MAX, |max| max.saturating_sub(self.pages_used));
        if fault.is_none() && missing > free {
            fault = Some(DiskFault::NoSpace);
            let path = &self.files[&handle.inode].path;
            self.faults.record(DiskFault::NoSpace, OpKind::Write, path, span);
        }
        let done = match fault {
            None => data.len(),
            Some(DiskFault::NoSpace) if missing > free => {
                self.fitting(handle, at, data.len(), free)
            }
            // A failed write may have written some of its sectors.
            Some(_) => {
                let end = (at + self.rng.index(data.len() + 1)) / SECTOR_BYTES * SECTOR_BYTES;
                end.saturating_sub(at)
            }
        };
        let done = if ends_process(fault) && self.rng.percent(50) { data.len() } else { done };
        self.pages_used += self.file(handle.inode).content.pages_missing(at, done);
        let OpenFile { path, content, pages, unsynced_writers, .. } = self.file(handle.inode);
        unsynced_writers.insert(handle.id);
        if path.extension().is_some_and(|end| end == "redb" || end == "part") {
            pages.note_write(content, at, done);
        }
        content.write(at, &data[..done]);
        self.fail_by(fault)
    }

    /// Returns how many bytes of a write find space.
    fn fitting(&mut self, handle: FileHandle, at: usize, len: usize, free: u64) -> usize {
        let content = &self.file(handle.inode).content;
        let page = PAGE_BYTES as usize;
        let mut end = (at / page + 1) * page;
        let mut fits = 0;
        while end - at < len && content.pages_missing(at, end - at) <= free {
            fits = end - at;
            end += page;
        }
        fits
    }

    /// Makes nothing durable, but may lose data as a failed sync does. Returns a time after which the member never pauses.
    pub(super) fn write_back(
        &mut self,
        handle: FileHandle,
        range: Range<u64>,
    ) -> io::Result<Duration> {
        self.check_process(handle.process)?;
        let rng = &mut self.writeback_rng;
        let file = self.files.get_mut(&handle.inode).expect("it has a handle");
        if self.faults.fails_writeback(rng) {
            let span = (range.start, range.end - range.start);
            self.faults.record(DiskFault::Error, OpKind::Sync, &file.path, span);
            file.content.sync_failing(rng);
            return Err(eio());
        }
        Ok(Duration::from_millis(1))
    }

    pub(super) fn sync_data(&mut self, handle: FileHandle) -> io::Result<()> {
        self.check_process(handle.process)?;
        let fault = self.draw_fault(OpKind::Sync, handle, (0, 0));
        match fault {
            None => {
                let file = self.file(handle.inode);
                file.content.sync();
                file.unsynced_writers.remove(&handle.id);
            }
            Some(fault) if !ends_process(Some(fault)) => {
                let file = self.files.get_mut(&handle.inode).expect("it has a handle");
                file.content.sync_failing(&mut self.rng);
            }
            Some(_) if self.rng.percent(50) => self.file(handle.inode).content.sync(),
            Some(_) => {}
        }
        self.fail_by(fault)
    }

    pub(super) fn set_len(&mut self, handle: FileHandle, len: u64) -> io::Result<()> {
        self.check_process(handle.process)?;
        let new_len = position(len)?;
        let fault = self.draw_fault(OpKind::SetLen, handle, (len, 0));
        if fault.is_none() || (ends_process(fault) && self.rng.percent(50)) {
            let before = self.file(handle.inode).content.pages();
            self.file(handle.inode).content.set_len(new_len);
            self.pages_used -= before - self.file(handle.inode).content.pages();
        }
        self.fail_by(fault)
    }

    pub(super) fn len(&mut self, handle: FileHandle) -> io::Result<u64> {
        self.check_process(handle.process)?;
        Ok(self.file(handle.inode).content.len())
    }

    pub(super) fn lengths(&self) -> BTreeMap<PathBuf, u64> {
        let len = |inode: &Inode| self.files.get(inode).map_or(0, |file| file.content.len());
        self.names.paths().into_iter().map(|(path, inode)| (path, len(&inode))).collect()
    }

    pub(super) fn written_pages(&mut self, path: &Path) -> Vec<usize> {
        let file = self.file_at(path);
        file.pages.written(&file.content)
    }

    pub(super) fn damage(&mut self, path: &Path, page: usize, damage: Damage) {
        let file = self.file_at(path);
        file.pages.damage(&mut file.content, page, damage);
    }

    // Helpers.

    fn file_at(&mut self, path: &Path) -> &mut OpenFile {
        let found = self.names.paths().into_iter().find(|(name, _)| name == path);
        self.file(found.expect("the file exists").1)
    }

    fn check_process(&self, process: u64) -> io::Result<()> {
        if self.down || process != self.process { Err(gone()) } else { Ok(()) }
    }

    fn meet(&mut self, kind: OpKind, path: &Path, span: (u64, u64)) -> io::Result<()> {
        let fault = self.faults.draw(kind, path, span, &mut self.rng);
        self.fail_by(fault)
    }

    /// Returns the fault of an operation on the content of a file, if it has one.
    fn draw_fault(
        &mut self,
        kind: OpKind,
        handle: FileHandle,
        span: (u64, u64),
    ) -> Option<DiskFault> {
        let path = &self.files[&handle.inode].path;
        self.faults.draw(kind, path, span, &mut self.rng)
    }

    fn fail_by(&mut self, fault: Option<DiskFault>) -> io::Result<()> {
        match fault {
            None => Ok(()),
            Some(DiskFault::Error) => Err(eio()),
            Some(DiskFault::NoSpace) => Err(enospc()),
            Some(DiskFault::NoHandle) => Err(emfile()),
            Some(DiskFault::Crash | DiskFault::Kill) => {
                self.down = true;
                Err(gone())
            }
        }
    }

    fn file(&mut self, inode: Inode) -> &mut OpenFile {
        self.files.get_mut(&inode).expect("a file lives as long as a name or a handle leads to it")
    }
}

/// Returns whether the process ends in the operation.
fn ends_process(fault: Option<DiskFault>) -> bool {
    matches!(fault, Some(DiskFault::Crash | DiskFault::Kill))
}

fn position(offset: u64) -> io::Result<usize> {
    usize::try_from(offset).map_err(|_| io::Error::from(io::ErrorKind::FileTooLarge))
}
