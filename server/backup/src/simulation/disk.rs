//! The volume of a restore Job, in memory. A pod can be killed at any change that it makes here.
//!
//! A kill loses no data, so syncs do nothing. The simulator of members covers power failures.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use parking_lot::Mutex;
use quorate_storage::free_space::FreeSpace;
use quorate_storage::fs::{File, FileSystem, OpenMode};

const SIZE_BYTES: u64 = 1 << 40;

type Content = Arc<Mutex<Vec<u8>>>;

#[derive(Default)]
struct Tree {
    /// A directory has no content.
    entries: BTreeMap<PathBuf, Option<Content>>,
    locked: BTreeSet<PathBuf>,
}

impl Tree {
    fn has(&self, path: &Path) -> bool {
        path.parent().is_none() || self.entries.contains_key(path)
    }
}

/// Counts the changes until a process is killed. That change and all later ones fail, and have no effect.
#[derive(Clone, Default)]
struct Countdown(Option<Arc<AtomicI64>>);

impl Countdown {
    fn count_change(&self) -> io::Result<()> {
        match &self.0 {
            Some(left) if left.fetch_sub(1, Ordering::Relaxed) <= 0 => {
                Err(io::Error::other("the process is killed"))
            }
            _ => Ok(()),
        }
    }
}

/// One process's access to a volume. The default is an empty volume.
#[derive(Clone, Default)]
pub(super) struct Disk {
    tree: Arc<Mutex<Tree>>,
    countdown: Countdown,
}

impl Disk {
    /// Returns the access of a process that is killed after so many changes.
    pub(super) fn killing_after(&self, changes: u32) -> Self {
        let countdown = Countdown(Some(Arc::new(AtomicI64::new(changes.into()))));
        Self { tree: Arc::clone(&self.tree), countdown }
    }

    pub(super) fn has_killed(&self) -> bool {
        self.countdown.0.as_ref().is_some_and(|left| left.load(Ordering::Relaxed) < 0)
    }

    /// Removes a directory with all its content.
    pub(super) fn remove_all(&self, directory: &Path) {
        self.tree.lock().entries.retain(|path, _| !path.starts_with(directory));
    }
}

impl FileSystem for Disk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn File>> {
        let mut tree = self.tree.lock();
        let has_directory = path.parent().is_some_and(|directory| tree.has(directory));
        let content = match (tree.entries.get(path), mode) {
            (Some(None), _) => return Err(ErrorKind::IsADirectory.into()),
            (Some(_), OpenMode::CreateNew) => return Err(ErrorKind::AlreadyExists.into()),
            (Some(Some(content)), _) => Arc::clone(content),
            (None, OpenMode::Create | OpenMode::CreateNew) if has_directory => {
                self.countdown.count_change()?;
                let content = Content::default();
                tree.entries.insert(path.to_owned(), Some(Arc::clone(&content)));
                content
            }
            (None, _) => return Err(ErrorKind::NotFound.into()),
        };
        Ok(Box::new(DiskFile { content, countdown: self.countdown.clone() }))
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        self.open(path, OpenMode::Create)?;
        if !self.tree.lock().locked.insert(path.to_owned()) {
            return Err(ErrorKind::WouldBlock.into());
        }
        Ok(Box::new(DiskLock { tree: Arc::clone(&self.tree), path: path.to_owned() }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.countdown.count_change()?;
        let entries = &mut self.tree.lock().entries;
        let content = entries.remove(from).ok_or(ErrorKind::NotFound)?;
        assert!(content.is_some(), "a restore renames no directory");
        entries.insert(to.to_owned(), content);
        Ok(())
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.countdown.count_change()?;
        self.tree.lock().entries.remove(path).map(drop).ok_or(ErrorKind::NotFound.into())
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        let mut tree = self.tree.lock();
        if !tree.has(path) {
            self.countdown.count_change()?;
            tree.entries.extend(path.ancestors().map(|directory| (directory.to_owned(), None)));
        }
        Ok(())
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        let tree = self.tree.lock();
        if !tree.has(path) {
            return Err(ErrorKind::NotFound.into());
        }
        let inside = tree.entries.keys().filter(|entry| entry.parent() == Some(path));
        Ok(inside.filter_map(|entry| entry.file_name()).map(PathBuf::from).collect())
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        Ok(self.tree.lock().has(path))
    }

    fn free_space(&self, _: &Path) -> io::Result<FreeSpace> {
        Ok(FreeSpace { free_bytes: SIZE_BYTES, total_bytes: SIZE_BYTES })
    }
}

struct DiskLock {
    tree: Arc<Mutex<Tree>>,
    path: PathBuf,
}

impl Drop for DiskLock {
    fn drop(&mut self) {
        self.tree.lock().locked.remove(&self.path);
    }
}

struct DiskFile {
    content: Content,
    countdown: Countdown,
}

impl File for DiskFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let content = self.content.lock();
        let range = offset as usize..offset as usize + buffer.len();
        buffer.copy_from_slice(content.get(range).ok_or(ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.countdown.count_change()?;
        let mut content = self.content.lock();
        let range = offset as usize..offset as usize + data.len();
        let len = range.end.max(content.len());
        set_len(&mut content, len);
        content[range].copy_from_slice(data);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.countdown.count_change()?;
        set_len(&mut self.content.lock(), len as usize);
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.content.lock().len() as u64)
    }
}

/// In an unoptimized build, `resize` would write each zero by itself.
fn set_len(content: &mut Vec<u8>, len: usize) {
    content.truncate(len);
    content.extend_from_slice(&vec![0; len - content.len()]);
}
