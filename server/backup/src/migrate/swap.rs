//! Exchanges etcd's files for the converted ones, so that a crash at any point loses nothing.
//!
//! ```text
//! 1. write   D/etcd-migration/new                  a complete data directory
//! 2. rename  D/member -> D/etcd-migration/member   the point of no return
//! 3. rename  new/identity.json, new/member -> D
//! 4. rename  D/etcd-migration -> D/etcd-backup
//! ```
//!
//! Before step 2, etcd's files are unchanged and etcd may run again. So the next attempt discards `new`. After step 2,
//! no start takes the directory for empty, and the next attempt does the remaining steps. Each rename is durable before
//! the next one.
//!
//! A separate WAL directory may be a mount point, which cannot be renamed. So it gets its own `etcd-migration`, and its
//! segments move one by one. The segments of both programs have the same names, so after a crash the names do not show
//! which of them lie in the directory. Therefore `new` is renamed to `ready` there once etcd's segments are moved
//! aside, and only then do the new segments move in.

use std::ffi::OsString;
use std::fs;
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::{Path, PathBuf};

use quorate_base::platform;
use quorate_storage::data_dir::{DataDir, DataDirError, ETCD_BACKUP, ETCD_MIGRATION};
use quorate_storage::fs::SharedFs;

use super::MigrateError;

/// A file that records the path of a separate WAL directory, because the attempt after a crash may have other flags.
const WAL_DIR: &str = "wal-dir";

/// Returns whether a migration has passed the point of no return, and is not finished.
pub(super) fn is_begun(root: &Path) -> bool {
    root.join(ETCD_MIGRATION).join("member").symlink_metadata().is_ok()
}

/// Refuses a `member` that is in the way of the converted one.
pub(super) fn check_not_recreated(root: &Path) -> Result<(), MigrateError> {
    let member = root.join("member");
    match exists(&root.join(ETCD_MIGRATION).join("new/member"))? && exists(&member)? {
        true => Err(MigrateError::Recreated { path: member }),
        false => Ok(()),
    }
}

/// Refuses a `member` of which a rename would move only a link or a mount point, and leave the disk behind.
pub(super) fn check_movable(member: &Path, wal_dir: &Path) -> Result<(), MigrateError> {
    let snap = member.join("snap");
    let mut inside =
        snap.ancestors().chain(wal_dir.ancestors()).filter(|path| path.starts_with(member));
    match inside.find(|path| path.is_symlink() || platform::is_mount_point(path)) {
        Some(path) => Err(MigrateError::OtherDisk { path: path.to_owned() }),
        None => Ok(()),
    }
}

/// A data directory, locked against members and other migrations.
pub(super) struct Swap {
    fs: SharedFs,
    root: PathBuf,
    work: PathBuf,
    _lock: Box<dyn Send + Sync>,
}

impl Swap {
    pub(super) fn lock(fs: &SharedFs, root: &Path) -> Result<Self, MigrateError> {
        let path = root.join("lock");
        let _lock = fs.lock(&path).map_err(|error| match error.kind() {
            ErrorKind::WouldBlock => {
                DataDirError::Locked { path: root.to_owned(), flag: "--data-dir" }.into()
            }
            _ => failed("lock", &path)(error),
        })?;
        Ok(Self { fs: fs.clone(), root: root.to_owned(), work: root.join(ETCD_MIGRATION), _lock })
    }

    /// Returns the data directory and the WAL directory that the conversion has to create.
    pub(super) fn prepare(
        &self,
        wal_dir: Option<&Path>,
    ) -> Result<(PathBuf, PathBuf), MigrateError> {
        self.discard()?;
        self.fs.create_dir_all(&self.work).map_err(failed("create", &self.work))?;
        let (new, member) = (self.work.join("new"), self.root.join("member"));
        let wal_dir = wal_dir.map_or_else(|| member.join("wal"), Path::to_owned);
        let resolved = |path: &Path| resolve(path).map_err(failed("resolve", path));
        let (real_wal_dir, real_member) = (resolved(&wal_dir)?, resolved(&member)?);
        if let Ok(inside) = wal_dir.strip_prefix(&member).or(real_wal_dir.strip_prefix(real_member))
        {
            return Ok((new.clone(), new.join("member").join(inside)));
        }
        let (path, new_wal_dir) =
            (self.work.join(WAL_DIR), real_wal_dir.join(ETCD_MIGRATION).join("new"));
        remove_tree(&new_wal_dir)?;
        let written = fs::File::create(&path).and_then(|mut file| {
            file.write_all(real_wal_dir.as_os_str().as_bytes())?;
            file.sync_all()
        });
        written.map_err(failed("write", &path))?;
        Ok((new, new_wal_dir))
    }

    /// Removes the files of a conversion that has not passed the point of no return.
    pub(super) fn discard(&self) -> Result<(), MigrateError> {
        if is_begun(&self.root) {
            return Err(MigrateError::Recreated { path: self.root.join("member") });
        }
        if let Some(wal_dir) = self.wal_dir()? {
            remove_tree(&wal_dir.join(ETCD_MIGRATION).join("new"))?;
        }
        remove_tree(&self.work)
    }

    /// Passes the point of no return.
    pub(super) fn begin(&self) -> Result<(), MigrateError> {
        let member = self.root.join("member");
        // An administrator may run the migration as root for a service with its own user. Give the new files to the
        // owner of etcd's files, or the service could not open them.
        if rustix::process::geteuid().is_root() {
            let owner = member.metadata().map_err(failed("inspect", &member))?;
            let wal_work = self.wal_dir()?.map(|wal_dir| wal_dir.join(ETCD_MIGRATION));
            for path in [self.work.clone(), self.root.join("lock")].into_iter().chain(wal_work) {
                change_owner(&path, &owner).map_err(failed("change the owner of", &path))?;
            }
        }
        self.rename(&member, &self.work.join("member"))
    }

    /// Does all steps after the point of no return. Returns the directories with etcd's files.
    pub(super) fn finish(self) -> Result<Vec<PathBuf>, MigrateError> {
        let (new, member, wal_dir) =
            (self.work.join("new"), self.root.join("member"), self.wal_dir()?);
        check_not_recreated(&self.root)?;
        if exists(&new.join("member"))? {
            if let Some(wal_dir) = &wal_dir {
                self.swap_segments(wal_dir)?;
            }
            // This replaces the identity of an earlier member in this directory.
            if exists(&new.join("identity.json"))? {
                DataDir::keep_former_identity(&self.fs, &self.root)?;
                self.rename(&new.join("identity.json"), &self.root.join("identity.json"))?;
            }
            self.rename(&new.join("member"), &member)?;
        }
        let mut kept = Vec::new();
        if let Some(wal_dir) = wal_dir
            && exists(&wal_dir.join(ETCD_MIGRATION))?
        {
            kept.push(self.keep(&wal_dir, "ready")?);
        }
        kept.insert(0, self.keep(&self.root, "new")?);
        Ok(kept)
    }

    fn swap_segments(&self, wal_dir: &Path) -> Result<(), MigrateError> {
        let work = wal_dir.join(ETCD_MIGRATION);
        let move_segments = |from: &Path, to: &Path| {
            // etcd prepares its next segment as `0.tmp` or `1.tmp`.
            let is_segment = |name: &&PathBuf| {
                name.extension().is_some_and(|end| end == "wal")
                    || matches!(name.to_str(), Some("0.tmp" | "1.tmp"))
            };
            let names = self.fs.read_dir(from).map_err(failed("list", from))?;
            names
                .iter()
                .filter(is_segment)
                .try_for_each(|name| self.rename(&from.join(name), &to.join(name)))
        };
        if exists(&work.join("new"))? {
            move_segments(wal_dir, &work)?;
            self.rename(&work.join("new"), &work.join("ready"))?;
        }
        move_segments(&work.join("ready"), wal_dir)
    }

    /// Gives etcd's files in `dir` their final name, without the emptied directory `rest`. Keeps earlier backups.
    fn keep(&self, dir: &Path, rest: &str) -> Result<PathBuf, MigrateError> {
        let (work, mut kept, mut number) = (dir.join(ETCD_MIGRATION), dir.join(ETCD_BACKUP), 1);
        remove_tree(&work.join(rest))?;
        while exists(&kept)? {
            number += 1;
            kept = dir.join(format!("{ETCD_BACKUP}-{number}"));
        }
        self.rename(&work, &kept)?;
        Ok(kept)
    }

    fn wal_dir(&self) -> Result<Option<PathBuf>, MigrateError> {
        let path = self.work.join(WAL_DIR);
        match fs::read(&path) {
            Ok(bytes) => Ok((!bytes.is_empty()).then(|| OsString::from_vec(bytes).into())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(failed("read", &path)(error)),
        }
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), MigrateError> {
        self.fs.rename(from, to).map_err(failed("move", from))?;
        let mut dirs = [to, from].into_iter().filter_map(Path::parent);
        dirs.try_for_each(|dir| self.fs.sync_dir(dir).map_err(failed("sync", dir)))
    }
}

/// Returns an absolute path, without links if possible. The link `/proc/PID/root` may lead to other mounts.
fn resolve(path: &Path) -> io::Result<PathBuf> {
    let id = |path: &Path| path.metadata().map(|found| (found.dev(), found.ino()));
    let own = id(path)?;
    match path.canonicalize() {
        Ok(real) if id(&real).is_ok_and(|found| found == own) => Ok(real),
        _ => std::path::absolute(path),
    }
}

fn change_owner(path: &Path, owner: &fs::Metadata) -> io::Result<()> {
    let found = path.symlink_metadata()?;
    if found.is_dir() {
        fs::read_dir(path)?.try_for_each(|file| change_owner(&file?.path(), owner))?;
    }
    match found.uid() == owner.uid() {
        true => Ok(()),
        false => lchown(path, Some(owner.uid()), Some(owner.gid())),
    }
}

fn exists(path: &Path) -> Result<bool, MigrateError> {
    fs::exists(path).map_err(failed("find", path))
}

fn remove_tree(path: &Path) -> Result<(), MigrateError> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(failed("remove", path)(error)),
        _ => Ok(()),
    }
}

fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> MigrateError + use<> {
    let path = path.to_owned();
    move |error| MigrateError::Io { action, path, error }
}
