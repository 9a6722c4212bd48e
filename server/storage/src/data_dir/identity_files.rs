//! The two files that hold the identity, and which of them rules.
//!
//! Runbooks for etcd delete, replace and move the `member` folder. So the *inner* file `member/identity.json` rules.
//! Release 0.1 knows only the *outer* file `identity.json`, which is kept equal for a rollback.
//!
//! That release also changes the outer file, by `--force-new-cluster`, and then writes the log of the new cluster. Such
//! a change must survive the next upgrade. But it must not apply to a `member` that a user has swapped in, although an
//! older copy has the same incarnation. So a file that was *copied* to both places ends with an empty line. Release 0.1
//! reads such a file, but never writes that line.
//!
//! | inner | outer | the identity is |
//! |---|---|---|
//! | readable | a later state of the same member, without the empty line | the outer one |
//! | readable | any other | the inner one |
//! | missing, as is all data | any | none: the member was deleted |
//! | missing or corrupt | readable | the outer one |
//! | any | any, and one of the two has a newer format | unknown: exit code 14 |
//!
//! A change takes three atomic writes: the outer file as release 0.1 writes it, the inner file, and the outer file with
//! the empty line. The first write decides. So after a crash, both releases find the same identity.

use std::path::{Path, PathBuf};

use super::identity::Unreadable;
use super::{
    DataDir, DataDirError, FORMAT, Identity, Layout, exists, has_log, list, read_whole, remove,
    write_whole,
};
use crate::fs::{SharedFs, is_storage_full};

/// Keeps the only identity of a `member` that was moved away. Only people read this file.
pub(super) const FORMER: &str = "identity-former.json";

/// The content of one of the two files.
enum Content {
    Missing,
    Corrupt(DataDirError),
    Readable { identity: Identity, is_copied: bool },
}

impl DataDir {
    /// Makes both identity files equal.
    ///
    /// Call this only after the log and the state store have accepted the identity. The outer file may belong to
    /// another `member`, and would rule for ever once it is copied into this one.
    pub fn copy_identity(&self) -> Result<(), DataDirError> {
        let Self { fs, layout, identity: Some(identity), .. } = self else { return Ok(()) };
        let is_outer = matches!(
            layout.read(fs, &layout.outer_identity())?,
            Content::Readable { identity: outer, .. } if outer == *identity
        );
        layout.keep_former(fs, Some(identity))?;
        match layout.write_copies(fs, identity) {
            // A member starts on a full disk, so that clients can delete keys. Both releases find the right identity.
            Err(DataDirError::Io { error, .. }) if is_outer && is_storage_full(&error) => {
                tracing::warn!(%error, "cannot copy identity.json into member; the next start tries again");
                Ok(())
            }
            result => result,
        }
    }

    /// Saves the outer file of the data dir at `path` if that is the only copy, before another program replaces it.
    pub fn keep_former_identity(fs: &SharedFs, path: &Path) -> Result<(), DataDirError> {
        Layout::new(path, None).keep_former(fs, None)
    }

    /// Verifies that `member` is the one that last ran in the data dir at `path`, if any did. Changes nothing.
    pub fn check_same_member(
        fs: &SharedFs,
        path: &Path,
        found: Option<&Identity>,
    ) -> Result<(), DataDirError> {
        let layout = Layout::new(path, None);
        let path = path.to_owned();
        match (layout.read(fs, &layout.outer_identity())?, found) {
            (Content::Readable { .. }, None) => Err(DataDirError::MemberDeleted { path }),
            (Content::Readable { identity, .. }, Some(found)) if identity != *found => {
                Err(DataDirError::MemberReplaced { path })
            }
            (Content::Corrupt(error), None) => Err(error),
            _ => Ok(()),
        }
    }
}

impl Layout {
    pub(super) fn outer_identity(&self) -> PathBuf {
        self.root.join("identity.json")
    }

    fn inner_identity(&self) -> PathBuf {
        self.root.join("member/identity.json")
    }

    /// Returns the identity that rules, by the table at the top of this file.
    pub(super) fn read_identity_of_data(
        &self,
        fs: &SharedFs,
    ) -> Result<Option<Identity>, DataDirError> {
        match self.read_identity(fs) {
            Ok(Some(_)) | Err(DataDirError::IdentityDamaged { .. })
                if self.is_member_deleted(fs)? =>
            {
                Ok(None)
            }
            found => found,
        }
    }

    /// Returns the identity that rules, even if `member` is deleted. A separate log can still be salvaged.
    pub(super) fn read_identity(&self, fs: &SharedFs) -> Result<Option<Identity>, DataDirError> {
        use Content::{Corrupt, Missing, Readable};
        let inner = self.read(fs, &self.inner_identity())?;
        match (inner, self.read(fs, &self.outer_identity())?) {
            (Readable { identity: inner, .. }, Readable { identity: outer, is_copied: false })
                if follows(&outer, &inner) =>
            {
                Ok(Some(outer))
            }
            (Readable { identity, .. }, _) => Ok(Some(identity)),
            (Missing, Missing) => Ok(None),
            (_, Readable { identity, .. }) => Ok(Some(identity)),
            (Corrupt(error), _) | (_, Corrupt(error)) => Err(error),
        }
    }

    /// Returns whether no data of a member is left.
    ///
    /// The next member gets a new incarnation, so peers refuse it under the old member ID. A part of the data counts as
    /// a member: its start fails, and the part can be salvaged.
    fn is_member_deleted(&self, fs: &SharedFs) -> Result<bool, DataDirError> {
        if exists(fs, &self.inner_identity())? || exists(fs, &self.state())? {
            return Ok(false);
        }
        let names = list(fs, &self.root)?;
        let has = |name: &str| names.iter().any(|found| found == Path::new(name));
        // The link may lead to a disk that is not mounted.
        let is_broken_link = has("member") && !exists(fs, &self.root.join("member"))?;
        if is_broken_link || !list(fs, &self.index())?.is_empty() {
            return Ok(false);
        }
        // If the root itself is a `member` folder, its identity is an inner one. The caller refuses such a root.
        Ok(has("state.redb") || !has_log(fs, &self.wal)?)
    }

    /// Sets the identity. After a crash, the data dir has either the old or the new one.
    pub(super) fn write_identity(
        &self,
        fs: &SharedFs,
        identity: &Identity,
    ) -> Result<(), DataDirError> {
        self.keep_former(fs, Some(identity))?;
        write_whole(fs, &self.outer_identity(), &identity.encode())?;
        self.write_copies(fs, identity)
    }

    /// Removes the outer file of a deleted member durably. That file would make an unfinished successor look complete.
    pub(super) fn remove_outer_identity(&self, fs: &SharedFs) -> Result<(), DataDirError> {
        if !exists(fs, &self.outer_identity())? {
            return Ok(());
        }
        tracing::warn!(data_dir = %self.root.display(), "the data of the former member is gone; creating a new member");
        self.keep_former(fs, None)?;
        remove(fs, &self.outer_identity())?;
        fs.sync_dir(&self.root).map_err(DataDirError::io("sync", &self.root))
    }

    /// Saves the outer file if it belongs to another member than `next`, and that member has no copy of it.
    fn keep_former(&self, fs: &SharedFs, next: Option<&Identity>) -> Result<(), DataDirError> {
        match self.read(fs, &self.outer_identity())? {
            Content::Readable { identity, is_copied: false }
                if next.is_none_or(|next| next.incarnation != identity.incarnation) =>
            {
                write_whole(fs, &self.root.join(FORMER), &identity.encode())
            }
            _ => Ok(()),
        }
    }

    fn write_copies(&self, fs: &SharedFs, identity: &Identity) -> Result<(), DataDirError> {
        let copied = [identity.encode(), b"\n".to_vec()].concat();
        for path in [self.inner_identity(), self.outer_identity()] {
            if read_whole(fs, &path)?.as_ref() != Some(&copied) {
                write_whole(fs, &path, &copied)?;
            }
        }
        Ok(())
    }

    fn read(&self, fs: &SharedFs, path: &Path) -> Result<Content, DataDirError> {
        let Some(bytes) = read_whole(fs, path)? else { return Ok(Content::Missing) };
        match Identity::decode(&bytes) {
            Ok(identity) => Ok(Content::Readable { identity, is_copied: bytes.ends_with(b"\n\n") }),
            Err(Unreadable::Damaged(what)) => {
                Ok(Content::Corrupt(DataDirError::IdentityDamaged { path: path.to_owned(), what }))
            }
            Err(Unreadable::Newer(found)) => {
                Err(DataDirError::NewerFormat { path: self.root.clone(), found, known: FORMAT })
            }
        }
    }
}

/// Returns whether changes can lead from `earlier` to `later`. The level and a survivor's last index only rise.
fn follows(later: &Identity, earlier: &Identity) -> bool {
    let survival = |identity: &Identity| {
        identity.survivor.map(|survivor| (survivor.last_index, !survivor.is_still_forced))
    };
    // A start that crashed before it wrote the log leaves the last index unchanged for the next one.
    let last_index = |identity: &Identity| survival(identity).map(|(last_index, _)| last_index);
    let has_advanced = match later.cluster_id == earlier.cluster_id {
        true => survival(later) >= survival(earlier),
        false => last_index(later) >= last_index(earlier),
    };
    later.incarnation == earlier.incarnation && later.level >= earlier.level && has_advanced
}
