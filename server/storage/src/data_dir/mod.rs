//! The data dir: the folder that contains all data of a member.
//!
//! ```text
//! D/identity.json        a copy of the identity, for release 0.1
//! D/creating.json        exists only while the data dir is created, or after a failed restore
//! D/before-recovery-*.db the history that a survivor has dropped; only people read and delete it
//! D/lock                 locked by the process that uses the data dir
//! D/fixtures/            the certificates of --auto-tls and --peer-auto-tls
//! D/member/identity.json the owner of the data; exists only if the data dir is complete
//! D/member/wal/          the log and its own lock, unless --wal-dir names another folder
//! D/member/state.redb    the state store
//! D/member/index/        index files
//! D/member/repair.json   the marker of a corrupt or repaired state store
//! D/member/peers         the peer URLs, for a repair
//! D/member/revision-ages the ages of revisions, for automatic compaction
//! D/member/own-quota     the last quota from the quota file
//! D/member/snap/db       a text that keeps etcd from using the data dir
//! ```
//!
//! Users may delete, replace or move `member` as a whole: see `identity_files`. `creation` makes a new data dir.
//! Files that do not belong to Quorate are never changed.

mod creation;
mod error;
mod identity;
mod identity_files;
mod level;
mod spent;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use self::creation::Purpose;
pub use self::error::{DataDirError, exit};
pub(crate) use self::identity::{CLUSTER_BEGAN_WITH, FORMAT};
pub use self::identity::{Identity, MadeWith, RESTORED_FROM, Survivor};
pub use self::level::{APPLY_LEVEL, FIRST_LEVEL, Level, USERS_LEVEL};
use super::fs::{OpenMode, SharedFs};
use super::wal::Owner;

/// The content of `member/snap/db`, where etcd expects its database. etcd reports `invalid database` and stops.
const NOTE_TO_ETCD: &[u8] = b"This is a data dir of Quorate, not of etcd.\n";
/// The names in a data dir that belong to Quorate or to the file system.
const OWN_NAMES: [&str; 9] = [
    identity_files::FORMER,
    "fixtures",
    "identity.json",
    "identity.part",
    "creating.json",
    "creating.part",
    "lock",
    "member",
    "lost+found",
];
/// The directory in which a migration works. Once it has etcd's `member`, only the migration may continue.
pub const ETCD_MIGRATION: &str = "etcd-migration";
/// The name of etcd's files after a migration. Further migrations append a number.
pub const ETCD_BACKUP: &str = "etcd-backup";
/// The beginning of the name of each snapshot that a survivor has saved.
pub(crate) const BEFORE_RECOVERY: &str = "before-recovery";
/// The first bytes of a reserve file, which the first release kept for a start on a full disk.
const RESERVE_HEAD: [u8; 8] = 0xdc1b_77ae_0bf3_4dad_u64.to_le_bytes();
/// The maximum length of a file that is read completely, in bytes.
const SMALL_FILE_BYTES_MAX: u64 = 64 << 10;

/// A data dir that this process has locked.
pub struct DataDir {
    fs: SharedFs,
    layout: Layout,
    identity: Option<Identity>,
    _locks: Vec<Box<dyn Send + Sync>>,
}

impl DataDir {
    /// Returns the identity of the data dir at `path`, or `None` if there is no complete one. Changes nothing.
    ///
    /// # Errors
    /// The errors of [`open`](Self::open) that can be found without a lock.
    pub fn identity_at(
        fs: &SharedFs,
        path: &Path,
        wal_dir: Option<&Path>,
    ) -> Result<Option<Identity>, DataDirError> {
        match Layout::new(path, wal_dir).inspect(fs)? {
            Found::Complete(identity) => Ok(Some(identity)),
            Found::Unfinished(_) | Found::Nothing => Ok(None),
        }
    }

    /// Locks the data dir of a stopped member, of which other files may be missing or damaged.
    ///
    /// # Errors
    /// `Locked` if a process uses the data dir. `IdentityDamaged` if the folder does not say whose data it has.
    pub fn lock_stopped(
        fs: &SharedFs,
        path: &Path,
    ) -> Result<(Identity, Box<dyn Send + Sync>), DataDirError> {
        let layout = Layout::new(path, None);
        let identity = layout.read_identity(fs)?.ok_or_else(|| {
            let what = "the file is missing".to_owned();
            DataDirError::IdentityDamaged { path: layout.outer_identity(), what }
        })?;
        Ok((identity, lock_folder(fs, path, "--data-dir")?))
    }

    /// Locks a directory that accompanies a data dir, and makes its name durable.
    pub fn lock_directory(
        fs: &SharedFs,
        path: &Path,
    ) -> Result<Box<dyn Send + Sync>, DataDirError> {
        create_durably(fs, &[path])?;
        lock_folder(fs, path, "--data-dir")
    }

    /// Fails with `Locked` if a process uses the data dir at `path`, which need not exist. Changes nothing.
    pub fn check_unlocked(fs: &SharedFs, path: &Path) -> Result<(), DataDirError> {
        if exists(fs, &path.join("lock"))? {
            lock_folder(fs, path, "--data-dir")?;
        }
        Ok(())
    }

    /// Locks a complete data dir for reading. Unlike [`open`](Self::open), this finishes no interrupted change.
    pub fn open_unchanged(
        fs: SharedFs,
        path: &Path,
        wal_dir: Option<&Path>,
        identity: Identity,
    ) -> Result<Self, DataDirError> {
        let layout = Layout::new(path, wal_dir);
        let locks = layout.lock(&fs)?;
        Ok(Self { fs, layout, identity: Some(identity), _locks: locks })
    }

    /// Opens a data dir and locks it. Creates the data dir if it does not exist.
    ///
    /// A new data dir has no [`identity`](Self::identity). The caller then creates the log and the state store,
    /// and calls [`finish_creation`](Self::finish_creation).
    ///
    /// # Errors
    /// The process must end with the text of the error and with [`DataDirError::exit_code`].
    pub fn open(fs: SharedFs, path: &Path, wal_dir: Option<&Path>) -> Result<Self, DataDirError> {
        Self::open_for(fs, path, wal_dir, Purpose::Member)
    }

    /// Creates a data dir for the keys of a backup. Until its creation is finished, [`open`](Self::open) refuses it.
    ///
    /// # Errors
    /// The errors of [`open`](Self::open).
    pub fn open_for_restore(
        fs: SharedFs,
        path: &Path,
        wal_dir: Option<&Path>,
    ) -> Result<Self, DataDirError> {
        Self::open_for(fs, path, wal_dir, Purpose::Restore)
    }

    fn open_for(
        fs: SharedFs,
        path: &Path,
        wal_dir: Option<&Path>,
        purpose: Purpose,
    ) -> Result<Self, DataDirError> {
        let layout = Layout::new(path, wal_dir);
        // Inspect the folder before locking it: a foreign folder must not get a lock file.
        layout.inspect(&fs)?;
        let locks = layout.lock(&fs)?;
        let identity = match layout.inspect(&fs)? {
            Found::Complete(identity) => {
                layout.finish_interrupted_changes(&fs)?;
                Some(identity)
            }
            Found::Unfinished(Purpose::Restore) if purpose == Purpose::Member => {
                return Err(layout.restore_unfinished(&fs));
            }
            Found::Unfinished(_) => {
                layout.remove_unfinished(&fs)?;
                layout.begin_creation(&fs, purpose)?;
                None
            }
            Found::Nothing => {
                layout.begin_creation(&fs, purpose)?;
                None
            }
        };
        Ok(Self { fs, layout, identity, _locks: locks })
    }

    /// Makes a new data dir complete. After this call, a missing file is an error.
    ///
    /// # Errors
    /// The process must end. The next start creates the data dir again.
    ///
    /// # Panics
    /// If the data dir already has an identity.
    pub fn finish_creation(&mut self, identity: Identity) -> Result<(), DataDirError> {
        assert!(self.identity.is_none(), "a data dir gets its identity once");
        self.layout.write_identity(&self.fs, &identity)?;
        self.layout.finish_interrupted_changes(&self.fs)?;
        self.identity = Some(identity);
        Ok(())
    }

    /// Replaces the identity. After a crash, the data dir has either the old or the new one.
    ///
    /// # Errors
    /// The process must end.
    pub(crate) fn change_identity(&mut self, identity: Identity) -> Result<(), DataDirError> {
        self.layout.write_identity(&self.fs, &identity)?;
        self.identity = Some(identity);
        Ok(())
    }

    /// Removes the reserve files of the first release. They hold no data, and take up to 96 MiB each.
    ///
    /// # Errors
    /// If the disk fails.
    pub(crate) fn remove_reserves(&self) -> Result<(), DataDirError> {
        for path in [self.layout.root.join("member/reserve"), self.layout.wal.join("reserve")] {
            // `--wal-dir` may have a file or a directory of the user with this name.
            let head = read_whole(&self.fs, &path).unwrap_or_default();
            if head.is_some_and(|head| head.starts_with(&RESERVE_HEAD)) {
                remove(&self.fs, &path)?;
            }
        }
        Ok(())
    }

    /// Returns `None` until the creation is finished.
    pub fn identity(&self) -> Option<&Identity> {
        self.identity.as_ref()
    }

    /// Verifies the owner of the log, because `--wal-dir` may name the log of another member. The log may also
    /// belong to another data dir that was created with the same flags.
    ///
    /// # Errors
    /// `LogForeign` if the log belongs to another data dir.
    pub fn check_log(&self, owner: Owner) -> Result<(), DataDirError> {
        let Some(identity) = &self.identity else { return Ok(()) };
        let Owner { metadata, stamp } = owner;
        let path = self.layout.wal.clone();
        let ids = (identity.files_cluster_id(), identity.member_id);
        if ids != (metadata.cluster_id, metadata.member_id) {
            return Err(DataDirError::LogForeign { path, found: metadata.to_string() });
        }
        if stamp.is_some_and(|stamp| stamp != identity.incarnation) {
            let found = format!("another data dir of {metadata}");
            return Err(DataDirError::LogForeign { path, found });
        }
        Ok(())
    }

    /// Returns the files that do not belong to Quorate. They are never changed, but may show that the user
    /// chose the wrong folder.
    ///
    /// # Errors
    /// If the folder cannot be listed.
    pub(crate) fn foreign(&self) -> Result<Vec<PathBuf>, DataDirError> {
        let mut names = list(&self.fs, &self.layout.root)?;
        let is_own = |name: &PathBuf| OWN_NAMES.iter().any(|own| name == Path::new(own));
        let is_log = |name: &PathBuf| self.layout.wal.starts_with(self.layout.root.join(name));
        names.retain(|name| !is_own(name) && !is_log(name));
        for kept in [ETCD_BACKUP, BEFORE_RECOVERY] {
            names.retain(|name| !name.to_string_lossy().starts_with(kept));
        }
        Ok(names)
    }

    /// Verifies that the files of the data dir are still there. Writes to a deleted file would be lost.
    ///
    /// # Errors
    /// `Deleted`: the process must end.
    pub fn check_not_deleted(&self) -> Result<(), DataDirError> {
        let has_state = exists(&self.fs, &self.layout.state());
        // The lock of a copy would be free.
        let is_locked = |folder: &PathBuf| lock_folder(&self.fs, folder, "--data-dir").is_err();
        let is_held = || is_locked(&self.layout.root) && is_locked(&self.layout.wal);
        match has_state.and_then(|exists| Ok((exists, self.layout.inspect(&self.fs)?))) {
            Ok((true, Found::Complete(identity))) if self.is_own(&identity) && is_held() => Ok(()),
            // A failure of the disk is reported by the next write.
            Err(error) if matches!(error.exit_code(), exit::DISK | exit::NO_PERMISSION) => Ok(()),
            _ => Err(DataDirError::Deleted { path: self.layout.root.clone() }),
        }
    }

    pub fn path(&self) -> &Path {
        &self.layout.root
    }

    pub fn wal_dir(&self) -> &Path {
        &self.layout.wal
    }

    pub fn state_path(&self) -> PathBuf {
        self.layout.state()
    }

    /// The folder of received state snapshots.
    pub fn snap_dir(&self) -> PathBuf {
        self.layout.snap()
    }

    pub fn index_dir(&self) -> PathBuf {
        self.layout.index()
    }
}

/// Returns the folder that contains `path`.
pub(crate) fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}

/// The state of a data dir.
enum Found {
    Nothing,
    Unfinished(Purpose),
    Complete(Identity),
}

#[derive(Clone)]
struct Layout {
    root: PathBuf,
    wal: PathBuf,
    is_wal_elsewhere: bool,
}

impl Layout {
    fn new(root: &Path, wal_dir: Option<&Path>) -> Self {
        let inside = root.join("member/wal");
        let wal = wal_dir.map_or_else(|| inside.clone(), Path::to_owned);
        Self { root: root.to_owned(), is_wal_elsewhere: wal != inside, wal }
    }

    fn snap(&self) -> PathBuf {
        self.root.join("member/snap")
    }

    fn index(&self) -> PathBuf {
        self.root.join("member/index")
    }

    fn state(&self) -> PathBuf {
        self.root.join("member/state.redb")
    }

    fn note(&self) -> PathBuf {
        self.root.join("member/snap/db")
    }

    /// Returns the state of the data dir without changing it.
    fn inspect(&self, fs: &SharedFs) -> Result<Found, DataDirError> {
        let flagged = [(&self.root, "--data-dir"), (&self.wal, "--wal-dir")];
        for (path, flag) in flagged {
            match fs.read_dir(path) {
                Ok(names) if names.contains(&ETCD_MIGRATION.into()) && is_migrating(fs, path)? => {
                    return Err(DataDirError::Etcd { path: path.clone() });
                }
                Err(error) if error.kind() == io::ErrorKind::NotADirectory => {
                    return Err(DataDirError::NotAFolder { path: path.clone(), flag });
                }
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(DataDirError::io("list", path)(error));
                }
                _ => {}
            }
        }
        if let Some(identity) = self.read_identity_of_data(fs)? {
            return self.inspect_complete(fs, identity);
        }
        if let Some(purpose) = self.unfinished(fs)? {
            return Ok(Found::Unfinished(purpose));
        }
        let note = read_whole(fs, &self.note())?;
        let has_our_note = note.as_deref() == Some(NOTE_TO_ETCD);
        let has_log = has_log(fs, &self.wal)?;
        if exists(fs, &self.state())? || has_our_note && has_log {
            let what = "the file is missing, but the folder contains data".to_owned();
            return Err(DataDirError::IdentityDamaged { path: self.outer_identity(), what });
        }
        if note.is_some() && !has_our_note || has_log && !self.is_wal_elsewhere {
            return Err(DataDirError::Etcd { path: self.root.clone() });
        }
        if has_log {
            return Err(self.foreign_log());
        }
        self.refuse_member_folder(fs)?;
        Ok(Found::Nothing)
    }

    /// Refuses the `member` folder of a data dir, which a user may confuse with the data dir itself.
    ///
    /// Ignores errors: a folder in which `snap` is a file, for example, is not a `member` folder.
    fn refuse_member_folder(&self, fs: &SharedFs) -> Result<(), DataDirError> {
        let inside = |name| self.root.join(name);
        let note = read_whole(fs, &inside("snap/db")).unwrap_or_default();
        let has_our_note = note.as_deref() == Some(NOTE_TO_ETCD);
        let (path, above) = (self.root.clone(), above(&self.root));
        if has_our_note || exists(fs, &inside("state.redb")).unwrap_or_default() {
            return Err(DataDirError::InsideOwn { path, above });
        }
        if note.is_some() || has_log(fs, &inside("wal")).unwrap_or_default() {
            return Err(DataDirError::InsideEtcd { path, above });
        }
        Ok(())
    }

    fn inspect_complete(&self, fs: &SharedFs, identity: Identity) -> Result<Found, DataDirError> {
        let note = self.note();
        if read_whole(fs, &note)?.is_some_and(|bytes| bytes != NOTE_TO_ETCD) {
            let what = "another program replaced it, perhaps etcd".to_owned();
            return Err(DataDirError::IdentityDamaged { path: note, what });
        }
        if !has_log(fs, &self.wal)? {
            return Err(DataDirError::LogAbsent { path: self.wal.clone() });
        }
        Ok(Found::Complete(identity))
    }

    fn foreign_log(&self) -> DataDirError {
        let found = "an unknown owner".to_owned();
        DataDirError::LogForeign { path: self.wal.clone(), found }
    }

    /// Takes the locks, and creates their folders.
    fn lock(&self, fs: &SharedFs) -> Result<Vec<Box<dyn Send + Sync>>, DataDirError> {
        // The log has its own lock, because the --wal-dir of another data dir may name the same folder.
        let folders = [(&self.root, "--data-dir"), (&self.wal, "--wal-dir")];
        let mut locks = Vec::new();
        for (folder, flag) in folders {
            create_durably(fs, &[folder])?;
            locks.push(lock_folder(fs, folder, flag)?);
        }
        Ok(locks)
    }
}

fn lock_folder(
    fs: &SharedFs,
    folder: &Path,
    flag: &'static str,
) -> Result<Box<dyn Send + Sync>, DataDirError> {
    let path = folder.join("lock");
    fs.lock(&path).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => DataDirError::Locked { path: folder.to_owned(), flag },
        _ => DataDirError::io("lock", &path)(error),
    })
}

/// Returns whether an interrupted migration has moved etcd's `member` aside.
fn is_migrating(fs: &SharedFs, root: &Path) -> Result<bool, DataDirError> {
    exists(fs, &root.join(ETCD_MIGRATION).join("member"))
}

/// Returns whether a folder contains a log of any owner.
fn has_log(fs: &SharedFs, folder: &Path) -> Result<bool, DataDirError> {
    let is_segment = |name: &PathBuf| name.extension().is_some_and(|end| end == "wal");
    Ok(list(fs, folder)?.iter().any(is_segment))
}

/// Returns the folder above `path`, even if `path` has no name, like `.`.
fn above(path: &Path) -> PathBuf {
    match path.file_name() {
        Some(_) => parent(path).to_owned(),
        None => path.join(".."),
    }
}

/// Creates folders with their missing parents, and makes their names durable. One sync of a parent covers all names in it,
/// because all folders exist before the first sync.
fn create_durably(fs: &SharedFs, paths: &[&Path]) -> Result<(), DataDirError> {
    // Each parent, and whether it gets a new name.
    let mut parents = BTreeMap::new();
    let folders = paths.iter().flat_map(|path| path.ancestors());
    for folder in folders.filter(|folder| !folder.as_os_str().is_empty()) {
        *parents.entry(parent(folder)).or_insert(false) |= !exists(fs, folder)?;
    }
    for path in paths {
        fs.create_dir_all(path).map_err(DataDirError::io("create", path))?;
    }
    for (above, has_new_name) in parents.into_iter().rev() {
        match fs.sync_dir(above) {
            // A folder that already existed may be read-only, belong to another user, or not support syncs. But
            // its name may not be durable yet, if an earlier process was killed right after creating it. So the
            // sync is tried, and these errors are ignored.
            Err(error) if !has_new_name && is_sync_unsupported(&error) => {}
            result => result.map_err(DataDirError::io("sync", above))?,
        }
    }
    Ok(())
}

/// Returns whether a folder does not support syncs, as opposed to a failure of the disk.
fn is_sync_unsupported(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::PermissionDenied
            | io::ErrorKind::InvalidInput
            | io::ErrorKind::ReadOnlyFilesystem
    )
}

/// Returns the content of a small file, or `None` if the file does not exist. Returns only the beginning of a
/// long file, which cannot belong to Quorate.
pub fn read_whole(fs: &SharedFs, path: &Path) -> Result<Option<Vec<u8>>, DataDirError> {
    let file = match fs.open(path, OpenMode::Existing) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file.map_err(DataDirError::io("open", path))?,
    };
    let len = file.len().map_err(DataDirError::io("measure", path))?.min(SMALL_FILE_BYTES_MAX);
    let mut bytes = vec![0; usize::try_from(len).expect("at most SMALL_FILE_BYTES_MAX")];
    file.read_at(0, &mut bytes).map_err(DataDirError::io("read", path))?;
    Ok(Some(bytes))
}

/// Writes a file atomically: after a crash, its content is either complete or unchanged.
pub fn write_whole(fs: &SharedFs, path: &Path, bytes: &[u8]) -> Result<(), DataDirError> {
    let partial = path.with_extension("part");
    let file = fs.open(&partial, OpenMode::Create).map_err(DataDirError::io("create", &partial))?;
    file.set_len(0).map_err(DataDirError::io("resize", &partial))?;
    file.write_at(0, bytes).map_err(DataDirError::io("write", &partial))?;
    file.sync_data().map_err(DataDirError::io("sync", &partial))?;
    fs.rename(&partial, path).map_err(DataDirError::io("rename", &partial))?;
    let folder = parent(path);
    fs.sync_dir(folder).map_err(DataDirError::io("sync", folder))
}

fn list(fs: &SharedFs, path: &Path) -> Result<Vec<PathBuf>, DataDirError> {
    match fs.read_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        names => names.map_err(DataDirError::io("list", path)),
    }
}

fn exists(fs: &SharedFs, path: &Path) -> Result<bool, DataDirError> {
    fs.exists(path).map_err(DataDirError::io("find", path))
}

fn remove(fs: &SharedFs, path: &Path) -> Result<(), DataDirError> {
    fs.remove_file(path).map_err(DataDirError::io("remove", path))
}
