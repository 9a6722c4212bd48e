//! The level of a data directory: which commands and tables it may have.
//!
//! Release 0.1 takes a command about users for corruption, and ignores the author of a write. So it must never see such
//! data, neither on its disk nor from a peer. Three rules ensure that:
//!
//! 1. A member raises its level before it proposes such a command. The level is the format in `identity.json`, and
//!    release 0.1 exits with 14 on a newer format.
//! 2. Raft messages and state snapshots carry the sender's level. The receiver raises its own level before it takes them.
//! 3. A member exchanges nothing with a binary below its level.
//!
//! So the level travels ahead of the data and needs no entry in the Raft log. Heartbeats complete an interrupted raise.

use std::sync::atomic::{AtomicU32, Ordering};

use parking_lot::Mutex;

use super::{DataDir, DataDirError, Identity, Layout};
use crate::fs::SharedFs;

/// Release 0.1 reads all data of this level.
pub const FIRST_LEVEL: u32 = 1;
/// The level with users and roles.
pub const USERS_LEVEL: u32 = 2;
/// The highest level that this binary supports.
pub const APPLY_LEVEL: u32 = USERS_LEVEL;

/// The level of a running member, which never falls. The default has no data directory.
#[derive(Default)]
pub struct Level {
    persisted: AtomicU32,
    file: Mutex<Option<(SharedFs, Layout, Identity)>>,
}

impl Level {
    pub fn get(&self) -> u32 {
        self.persisted.load(Ordering::SeqCst).max(FIRST_LEVEL)
    }

    /// Persists `level`, unless the member has reached it. Waits for the disk.
    ///
    /// # Errors
    /// The disk fails. The level stays, and the caller may try again.
    pub fn raise(&self, level: u32) -> Result<(), DataDirError> {
        let file = self.file.lock();
        if let Some((fs, layout, identity)) = &*file
            && level > self.get()
        {
            layout.write_identity(fs, &Identity { level, ..identity.clone() })?;
            tracing::info!(
                new_level = level,
                "raised the level of the data directory; release 0.1 cannot open it"
            );
        }
        self.persisted.fetch_max(level, Ordering::SeqCst);
        Ok(())
    }
}

impl DataDir {
    /// Returns the level for the running member. From now on, nothing else may change the identity.
    pub fn level(&self) -> Level {
        let persisted = self.identity().map_or(FIRST_LEVEL, |identity| identity.level).into();
        let file =
            self.identity.clone().map(|identity| (self.fs.clone(), self.layout.clone(), identity));
        Level { persisted, file: Mutex::new(file) }
    }

    /// Returns whether `found` is the identity of this directory, whose level may have risen since the start.
    pub(super) fn is_own(&self, found: &Identity) -> bool {
        self.identity().is_some_and(|own| *found == Identity { level: found.level, ..own.clone() })
    }
}
