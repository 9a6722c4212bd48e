//! The quota of the store, between the owner thread and the other threads. `logic/src/replica/backend_quota.rs` has the rules.

use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;
use quorate_logic::replica::{Event, NO_QUOTA, QuotaReport, QuotaStatus};

use super::Handle;

pub(super) struct SharedQuota(Mutex<QuotaStatus>);

impl Default for SharedQuota {
    fn default() -> Self {
        Self(Mutex::new(QuotaStatus::at_start(NO_QUOTA)))
    }
}

impl Handle {
    /// Gives the member the size in its quota file. With `needs_room`, a raise waits until every voter has room for it.
    pub fn configure_quota(&self, quota_bytes: u64, needs_room: bool) {
        self.queue().push_event(Event::QuotaFile { quota_bytes, needs_room });
    }

    /// Returns the report for the peers.
    pub fn quota_report(&self) -> QuotaReport {
        self.quota_status().report
    }

    /// Takes the report of a peer, or `None` if its release sends none. Call this before queueing the messages of that
    /// peer: the owner thread takes the events of a batch before its messages.
    pub fn take_quota_report(&self, peer_id: u64, report: Option<QuotaReport>) {
        self.queue().leave_event(Event::PeerQuota { id: peer_id, report });
    }

    pub(crate) fn quota_status(&self) -> QuotaStatus {
        *self.shared.storage.quota.0.lock()
    }

    /// Returns the quota that counts now, without a lock.
    pub(super) fn quota_bytes(&self) -> Option<u64> {
        Some(self.status().sizes.quota_bytes.load(Relaxed).unsigned_abs())
            .filter(|bytes| *bytes > 0)
    }

    pub(in crate::runtime) fn store_file_bytes(&self) -> u64 {
        self.status().sizes.db_file_bytes.load(Relaxed).unsigned_abs()
    }

    pub(in crate::runtime) fn publish_quota(&self, status: QuotaStatus) {
        // The status has 0 for no quota, which is the only one that does not fit.
        let counting_bytes = i64::try_from(status.counting_bytes).unwrap_or(0);
        self.status().sizes.quota_bytes.store(counting_bytes, Relaxed);
        *self.shared.storage.quota.0.lock() = status;
    }
}
