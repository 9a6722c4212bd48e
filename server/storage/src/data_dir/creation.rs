//! Creates a data dir, and cleans up after an interrupted creation.
//!
//! A data dir is created in this order: `creating.json`, the folders, the log, the state store,
//! the identity. At the end, `creating.json` is removed. Each step is durable before the next one begins. So
//! a crash leaves one of these states:
//!
//! - An identity exists: the data dir is complete.
//! - Only `creating.json` exists: the next start creates the data dir again. It has no acknowledged data yet. But if
//!   a backup was being restored, a start refuses the folder.
//! - Neither file exists, but other data does: a file was lost, and the start refuses the folder.
//!
//! A restore usually follows the removal of a member's data, and a supervisor starts that member whether or not the
//! restore has succeeded. So a restore writes `creating.json` before it even looks at its backup, and only a complete
//! member removes that file. A restore that fails leaves nothing else, so that the former `member` can be moved back.
//!
//! A creation may run while the disk of `member` or of the log is not mounted. That disk may be back at the next start.
//! So both folders get an empty *mark* before any data, and data without a mark is never removed.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::{
    DataDir, DataDirError, Found, Layout, NOTE_TO_ETCD, create_durably, exists, has_log, list,
    lock_folder, parent, read_whole, remove, write_whole,
};
use crate::fs::{OpenMode, SharedFs};
use crate::wal;

const MARK: &str = "quorate-creating";

/// The purpose of a new data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Purpose {
    /// A new member. It has no acknowledged data yet, so a crash loses nothing.
    #[default]
    Member,
    /// `quorate snapshot restore`. A member that began anew instead would seem to have lost the keys.
    Restore,
}

/// The content of `creating.json`.
#[derive(Serialize, Deserialize)]
struct Creating {
    /// The folder in which the log is created. A log in any other folder belongs to another data dir.
    wal_dir: PathBuf,
    #[serde(default)]
    purpose: Purpose,
    /// Whether the folders of the log and of the state store get a mark. Release 0.1 writes no marks.
    #[serde(default)]
    has_marks: bool,
}

impl Layout {
    fn creating(&self) -> PathBuf {
        self.root.join("creating.json")
    }

    /// Returns the marks of the log and of the state store.
    fn marks(&self) -> [PathBuf; 2] {
        [self.wal.join(MARK), self.root.join("member").join(MARK)]
    }

    /// Returns the purpose of an interrupted creation, if all data in the data dir belongs to that creation.
    pub(super) fn unfinished(&self, fs: &SharedFs) -> Result<Option<Purpose>, DataDirError> {
        let Some(creating) = read_whole(fs, &self.creating())? else { return Ok(None) };
        let creating: Creating = serde_json::from_slice(&creating).map_err(|error| {
            DataDirError::IdentityDamaged { path: self.creating(), what: error.to_string() }
        })?;
        // After a failed restore, a user may move the `member` of an etcd back. The next restore must not overwrite it.
        if read_whole(fs, &self.note())?.is_some_and(|bytes| bytes != NOTE_TO_ETCD) {
            return Ok(None);
        }
        let (has_log, [of_log, of_state]) = (has_log(fs, &self.wal)?, self.marks());
        if creating.wal_dir != self.wal && has_log {
            return Err(self.foreign_log());
        }
        let has_unmarked_data = has_log && !exists(fs, &of_log)?
            || exists(fs, &self.state())? && !exists(fs, &of_state)?;
        Ok((!(creating.has_marks && has_unmarked_data)).then_some(creating.purpose))
    }

    /// Returns the error of a start that finds an unfinished restore.
    pub(super) fn restore_unfinished(&self, fs: &SharedFs) -> DataDirError {
        let mut remains = vec![self.creating()];
        // A restore that was killed has also left data, which a start would refuse next.
        if exists(fs, &self.note()).unwrap_or_default() {
            remains.push(self.root.join("member"));
        }
        if self.is_wal_elsewhere && has_log(fs, &self.wal).unwrap_or_default() {
            remains.push(self.wal.join("*.wal"));
        }
        DataDirError::RestoreUnfinished { path: self.root.clone(), remains }
    }

    fn write_creating(&self, fs: &SharedFs, purpose: Purpose) -> Result<(), DataDirError> {
        let creating = Creating { wal_dir: self.wal.clone(), purpose, has_marks: true };
        let text = serde_json::to_vec(&creating).map_err(|error| DataDirError::Io {
            operation: "encode the path",
            path: self.wal.clone(),
            error: error.into(),
        })?;
        write_whole(fs, &self.creating(), &text)
    }

    pub(super) fn begin_creation(
        &self,
        fs: &SharedFs,
        purpose: Purpose,
    ) -> Result<(), DataDirError> {
        self.remove_outer_identity(fs)?;
        self.write_creating(fs, purpose)?;
        create_durably(fs, &[&self.wal, &self.index(), &self.snap()])?;
        for mark in self.marks() {
            fs.open(&mark, OpenMode::Create).map_err(DataDirError::io("create", &mark))?;
            fs.sync_dir(parent(&mark)).map_err(DataDirError::io("sync", parent(&mark)))?;
        }
        write_whole(fs, &self.note(), NOTE_TO_ETCD)
    }

    /// Removes the files of an unfinished creation, and no other files.
    pub(super) fn remove_unfinished(&self, fs: &SharedFs) -> Result<(), DataDirError> {
        for name in list(fs, &self.wal)? {
            if wal::is_log_file(&name) {
                remove(fs, &self.wal.join(name))?;
            }
        }
        for name in list(fs, &self.index())? {
            remove(fs, &self.index().join(name))?;
        }
        if exists(fs, &self.state())? {
            remove(fs, &self.state())?;
        }
        Ok(())
    }

    /// Finishes the changes that a crash interrupted after the data dir was complete.
    pub(super) fn finish_interrupted_changes(&self, fs: &SharedFs) -> Result<(), DataDirError> {
        if exists(fs, &self.creating())? {
            remove(fs, &self.creating())?;
        }
        for mark in self.marks() {
            if exists(fs, &mark)? {
                remove(fs, &mark)?;
                fs.sync_dir(parent(&mark)).map_err(DataDirError::io("sync", parent(&mark)))?;
            }
        }
        // An earlier process may have been killed before it synced a new name. `create_durably` syncs `member`.
        fs.sync_dir(&self.root).map_err(DataDirError::io("sync", &self.root))?;
        create_durably(fs, &[&self.index(), &self.snap()])?;
        if exists(fs, &self.note())? {
            return Ok(());
        }
        write_whole(fs, &self.note(), NOTE_TO_ETCD)
    }
}

impl DataDir {
    /// Keeps a member from starting empty at `path`, until a restore has succeeded or the former member is back.
    ///
    /// Changes nothing if the data dir has a member. The identity of a `member` that was moved aside stays too, because
    /// a `member` of release 0.1 has no other copy.
    pub fn announce_restore(
        fs: &SharedFs,
        path: &Path,
        wal_dir: Option<&Path>,
    ) -> Result<(), DataDirError> {
        let layout = Layout::new(path, wal_dir);
        let could_start_empty = || -> Result<bool, DataDirError> {
            let found = layout.inspect(fs)?;
            Ok(matches!(found, Found::Nothing | Found::Unfinished(Purpose::Member)))
        };
        // Locking creates files, so the first check precedes the lock.
        if !could_start_empty()? {
            return Ok(());
        }
        create_durably(fs, &[path])?;
        let had_lock_file = exists(fs, &path.join("lock"))?;
        let _lock = lock_folder(fs, path, "--data-dir")?;
        if could_start_empty()? {
            layout.remove_unfinished(fs)?;
            layout.write_creating(fs, Purpose::Restore)?;
        }
        // The restore may run as root, and the former member could not open a lock file of root.
        if !had_lock_file {
            remove(fs, &path.join("lock"))?;
        }
        Ok(())
    }

    /// Refuses a data dir whose restore has not succeeded. Leaves all other faults to [`DataDir::open`].
    pub fn check_not_restoring(
        fs: &SharedFs,
        path: &Path,
        wal_dir: Option<&Path>,
    ) -> Result<(), DataDirError> {
        let layout = Layout::new(path, wal_dir);
        match layout.inspect(fs) {
            Ok(Found::Unfinished(Purpose::Restore)) => Err(layout.restore_unfinished(fs)),
            _ => Ok(()),
        }
    }

    /// Returns whether the identity of a `member` that was moved aside may still be at `path`. A creation removes it.
    pub fn may_have_former_identity(fs: &SharedFs, path: &Path) -> bool {
        exists(fs, &Layout::new(path, None).outer_identity()).unwrap_or(true)
    }

    /// Removes all that a failed restore has written, except `creating.json`. Such a restore has never served a client.
    pub fn abandon_restore(self) -> Result<(), DataDirError> {
        let Self { fs, layout, identity, _locks } = self;
        assert!(identity.is_none(), "only a person discards a complete member");
        let sync = |folder: &Path| fs.sync_dir(folder).map_err(DataDirError::io("sync", folder));

        // The marks outlast all data, so a crash leaves an unfinished restore.
        layout.remove_unfinished(&fs)?;
        for name in list(&fs, &layout.snap())? {
            let is_store = name.extension().is_some_and(|end| end == "redb" || end == "part");
            let file = layout.snap().join(name);
            if is_store || file == layout.note() {
                remove(&fs, &file)?;
            }
        }
        for mark in layout.marks() {
            sync(parent(&mark))?;
            remove(&fs, &mark)?;
        }
        for folder in [&layout.wal, &layout.root] {
            remove(&fs, &folder.join("lock"))?;
        }

        // `mv` would put the former `member` inside a folder of that name.
        let member = layout.root.join("member");
        for folder in [member.join("wal"), layout.index(), layout.snap(), member] {
            // The folder may be missing, or a mount point.
            let _ = fs.remove_empty_dir(&folder);
        }
        Ok(())
    }
}
