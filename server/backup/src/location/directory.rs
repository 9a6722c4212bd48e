//! A [`Folder`](super::Folder) in a file system. Only the owner can read its files.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Read, Seek as _, SeekFrom};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use rustix::fs::{Access, AtFlags, CWD, accessat};
use rustix::io::Errno;

use super::{Entries, FileEntry, LocalFile, LocationError, Progress, sync_folder};

/// Begins the name of a file that is being written.
const TEMPORARY: &str = ".quorate-part-";
/// A writer that has not touched its temporary file for this long was killed.
const LEFTOVER_AGE: Duration = Duration::from_secs(24 * 60 * 60);
/// The root of an ext4 volume has this directory, which only root can read.
const LOST_AND_FOUND: &str = "lost+found";

pub(super) struct Directory(pub(super) PathBuf);

impl Directory {
    pub(super) fn create(&self) -> Result<(), LocationError> {
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&self.0);
        created.and_then(|()| sync_folder(&self.0)).map_err(failed("create", &self.0))
    }

    pub(super) fn remove_leftovers(&self) {
        // A leftover only takes space, so errors do not matter. A writer that loses its file fails and retries.
        for entry in fs::read_dir(&self.0).into_iter().flatten().flatten() {
            let age = entry.metadata().ok().and_then(|file| file.modified().ok()?.elapsed().ok());
            if entry.file_name().to_string_lossy().starts_with(TEMPORARY)
                && age.is_some_and(|age| age > LEFTOVER_AGE)
            {
                let _ = fs::remove_file(entry.path());
            }
        }
    }

    /// Returns the segments of this directory's path and of a file's path.
    pub(super) fn segments_with(&self, file: &Path) -> Option<(Vec<String>, Vec<String>)> {
        let file = std::path::absolute(file).ok()?;
        let mut of_file = segments(file.parent()?)?;
        of_file.push(file.file_name()?.to_str()?.to_owned());
        Some((segments(&std::path::absolute(&self.0).ok()?)?, of_file))
    }

    pub(super) async fn list(
        &self,
        subfolder: &str,
        after: &str,
        found: &mut dyn FnMut(&str),
    ) -> Result<(), LocationError> {
        let path = self.0.join(subfolder);
        let Some(entries) = existing(fs::read_dir(&path)).map_err(failed("list", &path))? else {
            return fs::metadata(&self.0).map(drop).map_err(failed("list", &self.0));
        };
        for entry in entries {
            let name = entry.map_err(failed("list", &path))?.file_name();
            name.to_str().filter(|name| *name > after).into_iter().for_each(&mut *found);
            tokio::task::coop::consume_budget().await;
        }
        Ok(())
    }

    pub(super) fn entries(&self) -> Result<Entries, LocationError> {
        let mut entries = Entries::default();
        for entry in fs::read_dir(&self.0).map_err(failed("list", &self.0))? {
            let entry = entry.map_err(failed("list", &self.0))?;
            let path = entry.path();
            let found = existing(fs::metadata(&path)).map_err(failed("read", &path))?;
            let Some((name, found)) = entry.file_name().into_string().ok().zip(found) else {
                continue;
            };
            if found.is_file() {
                let modified_ms = found.mtime().saturating_mul(1000);
                let stored_by_ms = modified_ms.saturating_add(found.mtime_nsec() / 1_000_000);
                entries.files.push(FileEntry {
                    name,
                    size_bytes: found.len(),
                    modified_ms,
                    stored_by_ms,
                });
            } else if found.is_dir() && name != LOST_AND_FOUND {
                entries.folders.push(name);
            }
        }
        Ok(entries)
    }

    pub(super) async fn subfolders(
        &self,
        subfolder: &str,
        found: &mut dyn FnMut(&str),
    ) -> Result<(), LocationError> {
        let mut found_folder = |name: &str| {
            if self.0.join(subfolder).join(name).is_dir() {
                found(name);
            }
        };
        self.list(subfolder, "", &mut found_folder).await
    }

    pub(super) async fn size(&self, name: &str) -> Result<Option<u64>, LocationError> {
        self.run("read", name, |path| Ok(existing(fs::metadata(path))?.map(|file| file.len())))
            .await
    }

    pub(super) async fn get(
        &self,
        name: &str,
        offset: u64,
        bytes_max: u64,
    ) -> Result<Option<Bytes>, LocationError> {
        self.run("read", name, move |path| {
            let Some(mut file) = existing(File::open(path))? else { return Ok(None) };
            let mut bytes = Vec::with_capacity(file.metadata()?.len().min(bytes_max) as usize);
            file.seek(SeekFrom::Start(offset))?;
            file.take(bytes_max).read_to_end(&mut bytes)?;
            Ok(Some(bytes.into()))
        })
        .await
    }

    pub(super) async fn fetch(
        &self,
        name: &str,
        progress: &mut Progress,
    ) -> Result<LocalFile, LocationError> {
        super::Location::File(self.0.join(name)).fetch(progress).await
    }

    pub(super) async fn put(&self, name: &str, bytes: Bytes) -> Result<(), LocationError> {
        let root = self.0.clone();
        self.run("write", name, move |path| write(&root, path, &bytes[..])).await
    }

    pub(super) async fn put_file(&self, name: &str, file: &Path) -> Result<(), LocationError> {
        let (root, file) = (self.0.clone(), File::open(file).map_err(failed("open", file))?);
        self.run("write", name, move |path| write(&root, path, file)).await
    }

    pub(super) async fn delete(&self, names: Vec<String>) -> Result<(), LocationError> {
        let Some(last) = names.last() else { return Ok(()) };
        let mut first_failure = None;
        for path in names.iter().map(|name| self.0.join(name)) {
            let removed = existing(fs::remove_file(&path)).map_err(failed("delete", &path));
            first_failure = first_failure.or(removed.err());
        }
        // Sync the directory before returning. Retention deletes bases before their chunks, for example, and a power
        // failure must not undo the earlier deletion while it keeps the later one.
        let synced = self.run("delete", last, |path| existing(sync_folder(path)).map(drop)).await;
        first_failure.map_or(synced, Err)
    }

    /// Checks the directories of these names. Removing an absent file would not reveal a missing right.
    pub(super) fn check_deletable(&self, names: &[String]) -> Result<(), LocationError> {
        for path in names.iter().map(|name| self.0.join(name)) {
            let directory = path.parent().unwrap_or(&self.0);
            let checked =
                accessat(CWD, directory, Access::WRITE_OK | Access::EXEC_OK, AtFlags::EACCESS);
            if let Err(error @ (Errno::ACCESS | Errno::ROFS)) = checked {
                return Err(failed("delete in", directory)(error.into()));
            }
        }
        Ok(())
    }

    /// Compares the times of the last status change, which no copy or move can set back.
    pub(super) fn is_written_later(&self, name: &str, other: &str) -> Option<bool> {
        let changed = |name: &str| {
            let file = fs::metadata(self.0.join(name)).ok()?;
            Some((file.ctime(), file.ctime_nsec()))
        };
        Some(changed(name)? > changed(other)?)
    }

    /// Runs work on one file in another thread, because a disk may stall.
    async fn run<T: Send + 'static>(
        &self,
        action: &'static str,
        name: &str,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, LocationError> {
        let path = self.0.join(name);
        let failed = failed(action, &path);
        let done = tokio::task::spawn_blocking(move || work(&path)).await;
        done.unwrap_or_else(|error| Err(io::Error::other(error))).map_err(failed)
    }
}

/// Gives a file its name once its content is durable.
fn write(root: &Path, path: &Path, mut content: impl Read) -> io::Result<()> {
    // The mode of a temporary file is 0600.
    let part = tempfile::Builder::new().prefix(TEMPORARY).tempfile_in(root);
    // Drop the error's own text, which has the random file name. The archiver logs a problem whenever its text changes,
    // and would report each retry as a new problem.
    let mut part = part.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => io::Error::from_raw_os_error(libc::ENOENT),
        kind => kind.into(),
    })?;
    io::copy(&mut content, part.as_file_mut())?;
    part.as_file().sync_all()?;
    if let Some(folder) = path.parent().filter(|folder| !folder.is_dir()) {
        DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
        folder.ancestors().take_while(|created| *created != root).try_for_each(sync_folder)?;
    }
    part.persist(path)?;
    sync_folder(path)
}

/// Returns the segments of an absolute path without symbolic links. The end of the path need not exist.
fn segments(path: &Path) -> Option<Vec<String>> {
    if let Ok(path) = path.canonicalize() {
        return path.iter().map(|segment| Some(segment.to_str()?.to_owned())).collect();
    }
    let mut segments = segments(path.parent()?)?;
    segments.push(path.file_name()?.to_str()?.to_owned());
    Some(segments)
}

fn existing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> LocationError + use<> {
    let path = path.to_owned();
    move |error| LocationError::File { action, path, error }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn refused_delete_spares_no_other_file() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("refused")).unwrap();
        fs::write(root.path().join("other"), "").unwrap();
        let names = vec!["refused".to_owned(), "other".to_owned()];
        let error = Directory(root.path().to_owned()).delete(names).await.unwrap_err();
        assert!(error.to_string().contains("refused"), "{error}");
        assert!(!root.path().join("other").exists());
    }
}
