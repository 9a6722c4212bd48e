//! The facts about the member's disk and its state store that the flusher thread publishes.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;
use quorate_logic::replica::SpaceLeft;
use quorate_storage::free_space::FreeSpace;

use super::Handle;

#[derive(Default)]
pub(super) struct DiskFacts {
    is_compressed: AtomicBool,
    is_tight: AtomicBool,
    data_disk: Mutex<Option<FreeSpace>>,
}

impl Handle {
    /// Returns whether the state store has the format for compressed rows, which release 0.7 refuses.
    pub(crate) fn has_compressed_store(&self) -> bool {
        self.shared.storage.facts.is_compressed.load(Relaxed)
    }

    pub(in crate::runtime) fn publish_compressed(&self, is_compressed: bool) {
        self.shared.storage.facts.is_compressed.store(is_compressed, Relaxed);
    }

    /// Returns the last measurement of the file system that holds the data directory.
    pub(crate) fn data_disk(&self) -> Option<FreeSpace> {
        *self.shared.storage.facts.data_disk.lock()
    }

    pub(in crate::runtime) fn publish_data_disk(&self, space: FreeSpace) {
        *self.shared.storage.facts.data_disk.lock() = Some(space);
    }

    pub(in crate::runtime) fn space_left(&self) -> SpaceLeft {
        let is_disk_tight = self.shared.storage.facts.is_tight.load(Relaxed);
        SpaceLeft { is_disk_tight, quota_bytes: self.quota_bytes() }
    }

    pub(in crate::runtime) fn publish_tight_disk(&self, is_tight: bool) {
        self.shared.storage.facts.is_tight.store(is_tight, Relaxed);
    }
}
