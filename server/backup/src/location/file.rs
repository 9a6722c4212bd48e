//! Snapshots as files on this machine, and the step that gives a complete file its name.
//!
//! A save writes `NAME.part`. A second save to the same name removes that file, because it may be the leftover of a
//! killed save. But the first save may still run, and if it went on by name, it would publish the second save's
//! incomplete file. So each save uses only the file that it has created, through its descriptor, and the first save to
//! finish takes `NAME`.
//!
//! A file lock is no alternative, because on SMB a lock also blocks the other descriptors of its owner.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use quorate_base::platform;
use rustix::fs::{AtFlags, CWD, RenameFlags, linkat, renameat_with};

use super::LocationError;

/// Another attempt is needed only if another save creates the same part at the same moment.
const CREATE_ATTEMPTS_MAX: usize = 8;

/// A file with a snapshot on this machine.
pub struct LocalFile {
    path: PathBuf,
    /// The file that this process has created, to which `path` leads.
    created: Option<File>,
    /// The temporary name of the created file, which is removed on drop.
    part: Option<PathBuf>,
}

impl LocalFile {
    pub(super) fn existing(path: &Path) -> Self {
        Self { path: path.to_owned(), created: None, part: None }
    }

    /// Creates the file that holds a snapshot until it is complete. Others never get more access than `mode`.
    pub fn part_of(path: &Path, mode: u32) -> Result<Self, LocationError> {
        let part = with_suffix(path, ".part");
        let mut attempts = 0;
        loop {
            // Create a new file instead of truncating a leftover. The leftover would keep its old mode, and a process
            // that still has it open could read the new snapshot.
            let file = remove_if_present(&part).and_then(|()| create_new(&part, mode));
            attempts += 1;
            match file {
                Ok(file) => return Ok(Self::named(file, part)),
                Err(error) if is_taken(&error) && attempts < CREATE_ATTEMPTS_MAX => {}
                Err(error) => return Err(cannot_create(&part)(error)),
            }
        }
    }

    fn named(file: File, part: PathBuf) -> Self {
        // A chroot may lack /proc.
        let path =
            platform::descriptor_path(&file).filter(|path| path.exists()).unwrap_or(part.clone());
        Self { path, created: Some(file), part: Some(part) }
    }

    /// Returns an empty file without a name. So it vanishes with this process, even if that is killed.
    ///
    /// Only Linux can open such a file again. Elsewhere the file has a random name, and is removed on drop.
    pub fn unnamed() -> Result<Self, LocationError> {
        let failed = || cannot_create(&std::env::temp_dir());
        let file = tempfile::tempfile().map_err(failed())?;
        if let Some(path) = platform::descriptor_path(&file) {
            return Ok(Self { path, created: Some(file), part: None });
        }
        let kept = tempfile::NamedTempFile::new().and_then(|file| Ok(file.keep()?));
        let (file, name) = kept.map_err(failed())?;
        Ok(Self::named(file, name))
    }

    /// Returns the directory that has the files of [`LocalFile::unnamed`].
    pub(crate) fn scratch_directory() -> PathBuf {
        std::env::temp_dir()
    }

    /// Returns the path that opens this file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the place of this file for messages.
    pub fn place(&self) -> String {
        match (&self.part, &self.created) {
            (Some(part), _) => part.display().to_string(),
            (None, Some(_)) => format!("a file in TMPDIR ({})", std::env::temp_dir().display()),
            (None, None) => self.path.display().to_string(),
        }
    }

    /// Gives this part the name `path`, unless that name is taken.
    pub(super) fn publish(self, path: &Path) -> Result<(), LocationError> {
        let published = self.with_own_name(path).and_then(|own| {
            // Unlike a renaming, a link fails if the name is taken.
            match linkat(CWD, &own.path, CWD, path, AtFlags::SYMLINK_FOLLOW) {
                Err(error) if error != rustix::io::Errno::EXIST => own.rename_to_new(path),
                linked => Ok(linked?),
            }
        });
        match published.and_then(|()| sync_folder(path)) {
            Err(error) if is_taken(&error) => {
                Err(LocationError::Exists(path.display().to_string()))
            }
            published => published.map_err(cannot_create(path)),
        }
    }

    /// Gives this part the name `path`, even if there is a file with that name.
    pub fn replace(self, path: &Path) -> Result<(), LocationError> {
        let replaced = self.with_own_name(path).and_then(|own| {
            fs::rename(own.part_name(), path)?;
            own.check_at(path)
        });
        replaced.and_then(|()| sync_folder(path)).map_err(cannot_create(path))
    }

    /// Stands in for a link on a file system that has none.
    fn rename_to_new(&self, path: &Path) -> io::Result<()> {
        match renameat_with(CWD, self.part_name(), CWD, path, RenameFlags::NOREPLACE) {
            Ok(()) => {}
            Err(_) if path.symlink_metadata().is_ok() => {
                return Err(ErrorKind::AlreadyExists.into());
            }
            // The file system lacks the flag as well.
            Err(_) => fs::rename(self.part_name(), path)?,
        }
        self.check_at(path)
    }

    /// Returns this part, or a copy beside `path` if another save has removed the part's name.
    fn with_own_name(self, path: &Path) -> io::Result<Self> {
        match self.check_at(self.part_name()) {
            Ok(()) => return Ok(self),
            // Without /proc, this save has opened its part by name, and may have verified the other save's file instead
            // of its own. So it cannot publish its file.
            Err(error) if self.path == self.part_name() => return Err(error),
            Err(_) => {}
        }
        let mut source = File::open(&self.path)?;
        let name = with_suffix(path, &format!(".{:08x}.part", getrandom::u32()?));
        let mut file = create_new(&name, source.metadata()?.mode() & 0o777)?;
        let copy = Self::named(file.try_clone()?, name);
        io::copy(&mut source, &mut file)?;
        file.sync_all().map(|()| copy)
    }

    fn part_name(&self) -> &Path {
        self.part.as_deref().expect("only a part gets another name")
    }

    /// Fails unless `name` leads to the file that this process has created.
    fn check_at(&self, name: &Path) -> io::Result<()> {
        let id = |file: fs::Metadata| (file.dev(), file.ino());
        let own = self.created.as_ref().map(File::metadata).transpose()?.map(id);
        match own.is_some() && own == fs::metadata(name).ok().map(id) {
            true => Ok(()),
            false => Err(io::Error::other("another save uses this name; give another name")),
        }
    }
}

impl Drop for LocalFile {
    fn drop(&mut self) {
        if let Some(part) = self.part.as_ref().filter(|part| self.check_at(part).is_ok()) {
            // The next save removes a leftover.
            let _ = fs::remove_file(part);
        }
    }
}

/// Makes the name of a file durable.
pub(super) fn sync_folder(path: &Path) -> io::Result<()> {
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    File::open(folder.unwrap_or(Path::new(".")))?.sync_all()
}

pub(super) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.to_owned().into_os_string();
    name.push(suffix);
    name.into()
}

fn create_new(path: &Path, mode: u32) -> io::Result<File> {
    File::options().write(true).create_new(true).mode(mode).open(path)
}

fn remove_if_present(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

fn is_taken(error: &io::Error) -> bool {
    error.kind() == ErrorKind::AlreadyExists
}

pub(super) fn cannot_create(path: &Path) -> impl FnOnce(io::Error) -> LocationError + use<> {
    let path = path.to_owned();
    move |error| LocationError::File { action: "create", path, error }
}
