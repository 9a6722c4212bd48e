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
//! A creation may run while the disk of `member` or of the log is not mounted. That disk may be back at the next start.
//! So both folders get an empty *mark* before any data, and data without a mark is never removed.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::{
    DataDirError, Found, Layout, NOTE_TO_ETCD, create_durably, exists, has_log, list, parent,
    read_whole, remove, write_whole,
};
use crate::storage::fs::{OpenMode, SharedFs};
use crate::storage::wal;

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
        let (has_log, [of_log, of_state]) = (has_log(fs, &self.wal)?, self.marks());
        if creating.wal_dir != self.wal && has_log {
            return Err(self.foreign_log());
        }
        let has_unmarked_data = has_log && !exists(fs, &of_log)?
            || exists(fs, &self.state())? && !exists(fs, &of_state)?;
        Ok((!(creating.has_marks && has_unmarked_data)).then_some(creating.purpose))
    }

    pub(super) fn begin_creation(
        &self,
        fs: &SharedFs,
        purpose: Purpose,
    ) -> Result<(), DataDirError> {
        let creating = Creating { wal_dir: self.wal.clone(), purpose, has_marks: true };
        let text = serde_json::to_vec(&creating).map_err(|error| DataDirError::Io {
            operation: "encode the path",
            path: self.wal.clone(),
            error: error.into(),
        })?;
        self.remove_outer_identity(fs)?;
        write_whole(fs, &self.creating(), &text)?;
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

/// A data dir that is missing or empty. A restore there replaces nothing, so it can be undone.
pub(crate) struct BlankDir {
    layout: Layout,
    /// The folders that a creation adds. A parent sorts before its children.
    missing: BTreeSet<PathBuf>,
}

impl BlankDir {
    /// Returns `None` if the data dir or the folder of the log has any file, or cannot be read.
    pub(crate) fn find(fs: &SharedFs, path: &Path, wal_dir: Option<&Path>) -> Option<Self> {
        let layout = Layout::new(path, wal_dir);
        for folder in [&layout.root, &layout.wal] {
            if list(fs, folder).ok()?.iter().any(|name| name != Path::new("lost+found")) {
                return None;
            }
        }
        let mut missing = BTreeSet::new();
        for deepest in [layout.wal.clone(), layout.index(), layout.snap()] {
            for folder in deepest.ancestors().filter(|folder| !folder.as_os_str().is_empty()) {
                if !exists(fs, folder).ok()? {
                    missing.insert(folder.to_owned());
                }
            }
        }
        Some(Self { layout, missing })
    }

    /// Removes the files and folders of an unfinished restore. Such a restore has never served a client.
    ///
    /// Changes nothing if another process has locked or completed the data dir meanwhile.
    pub(crate) fn undo_restore(self, fs: &SharedFs) -> Result<(), DataDirError> {
        let Self { layout, missing } = self;
        let is_unfinished =
            || layout.inspect(fs).map(|found| matches!(found, Found::Unfinished(Purpose::Restore)));
        // Locking creates files, so the first check precedes the lock.
        if !is_unfinished()? {
            return Ok(());
        }
        let locks = layout.lock(fs)?;
        if !is_unfinished()? {
            return Ok(());
        }

        // `creating.json` outlasts all data, so a crash leaves an unfinished restore or no data.
        layout.remove_unfinished(fs)?;
        fs.sync_dir(&layout.wal).map_err(DataDirError::io("sync", &layout.wal))?;
        let [log_mark, state_mark] = layout.marks();
        let (log_lock, root_lock) = (layout.wal.join("lock"), layout.root.join("lock"));
        for file in [layout.note(), log_mark, state_mark, layout.creating(), log_lock, root_lock] {
            if exists(fs, &file)? {
                remove(fs, &file)?;
                fs.sync_dir(parent(&file)).map_err(DataDirError::io("sync", parent(&file)))?;
            }
        }
        drop(locks);
        for folder in missing.iter().rev() {
            // Another program may have put a file there.
            let _ = fs.remove_empty_dir(folder);
        }
        Ok(())
    }
}
