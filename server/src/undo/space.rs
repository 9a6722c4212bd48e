//! Predicts whether the writes of an undo make the cluster compact the history from which that undo has read.
//!
//! An undo writes each old value a second time, so it can fill a store that was only half full. With
//! `--quorate-compact-when-full`, the leader then compacts the older half of the history. The running command is safe,
//! because it has read everything before its first write. But a second command, for other keys of the same accident or
//! to finish an interrupted run, would find nothing.
//!
//! After its warning, the command keeps repeating a write for up to two minutes if that write times
//! out or the cluster is unavailable, because the user may be unable to repeat the command. If the
//! compaction also takes the revisions of the undo itself, the final check of Kubernetes objects
//! sees only whether the written objects still exist, and warns that it has not checked their
//! dependents.

use quorate_proto::etcdserverpb::StatusRequest;
use tokio::time::timeout_at;

use super::Change;
use crate::client::{Connection, FailoverClient};

/// The leader compacts early at this share of the quota.
const COMPACTION_PERCENT: u64 = 90;
/// An upper bound of the bytes that a stored row has besides its key and value.
const ROW_OVERHEAD_BYTES_MAX: u64 = 96;
const SWITCHED_ON: &str = "quorate_compact_when_full 1";

/// An early compaction that the writes of a plan may cause.
pub(crate) struct EarlyCompaction {
    /// The size that the store would have after the writes, without a compaction.
    pub(crate) store_bytes: u64,
    pub(crate) quota_bytes: u64,
}

impl Change {
    /// Returns at least the bytes that this change adds to the store.
    pub(crate) fn added_bytes(&self) -> u64 {
        let value_bytes = self.value.as_ref().map_or(0, |value| value.len());
        (self.key.len() + value_bytes) as u64 + ROW_OVERHEAD_BYTES_MAX
    }
}

impl EarlyCompaction {
    /// Returns the compaction to expect from writes of `added_bytes`. An undo must also work without the member's status,
    /// so a failure returns `None`.
    ///
    /// An archive as the source is no exception. Its archiver may have stopped before the accident, and the undo has
    /// then read the old values from the cluster's history.
    pub(crate) async fn predict(client: &FailoverClient, added_bytes: u64) -> Option<Self> {
        if added_bytes == 0 {
            return None;
        }
        let call = async |member: Connection| member.maintenance().status(StatusRequest {}).await;
        let status = client.call("status", call).await.ok()?;
        let quota_bytes = u64::try_from(status.db_size_quota).ok().filter(|bytes| *bytes > 0)?;
        let store_bytes = u64::try_from(status.db_size_in_use).ok()? + added_bytes;
        let is_near_quota = store_bytes >= quota_bytes / 100 * COMPACTION_PERCENT;
        (is_near_quota && may_compact_early(client).await)
            .then_some(Self { store_bytes, quota_bytes })
    }
}

/// Only the member's metrics show the setting. If a proxy hides them, a needless warning is better than a missing one.
async fn may_compact_early(client: &FailoverClient) -> bool {
    let deadline = client.deadline();
    let read = async { client.connect(deadline).await.ok()?.metrics().await };
    match timeout_at(deadline, read).await {
        Ok(Some(page)) => String::from_utf8_lossy(&page).lines().any(|line| line == SWITCHED_ON),
        Ok(None) | Err(_) => true,
    }
}
