//! Tells the waiting writes, the metrics and the logs what early compaction has found and done.

use quorate_logic::replica::{EarlyCompaction, IndexCompaction, Replica};

use crate::runtime::handle::Handle;

/// Publishes the room for writes. The owner thread calls this after each turn, before it sends that turn's replies.
pub(super) fn publish(replica: &mut Replica, handle: &Handle) {
    publish_index(replica, handle);
    let room = replica.room();
    handle.publish_room(room, replica.live_bytes());
    handle.publish_short_history(replica.has_compacted_early());
    let Some(room) = room else { return };
    let quota_bytes = room.limits.quota_bytes;

    if let Some(EarlyCompaction { revision, fill, .. }) = replica.take_early_compaction() {
        handle.count_early_compaction();
        tracing::warn!(
            revision,
            live_bytes = fill.live_bytes,
            history_bytes = fill.history_bytes(),
            quota_bytes,
            "compacted the older history, because the store is nearly full; `quorate ctl top` shows who writes"
        );
    }
    if replica.take_far_above_quota() {
        tracing::warn!(
            size_bytes = room.fill.used_bytes,
            quota_bytes,
            "the store is far above its quota, so this member keeps the history and refuses writes with NOSPACE; correct \
             the quota, or run `quorate ctl compaction` if you have lowered the quota on purpose"
        );
    }
}

/// Advances the clock of the writes that wait for memory, and tells the replica what the members' memory demands.
pub(super) fn tick_index_memory(replica: &mut Replica, handle: &Handle, elapsed_ms: u64) {
    let pressure = handle.tick_index_memory(elapsed_ms, &replica.conf_state().voters);
    replica.tick_index_memory(pressure);
}

fn publish_index(replica: &mut Replica, handle: &Handle) {
    handle.publish_index_fill(replica.index_fill());
    if let Some(IndexCompaction { revision, footprint }) = replica.take_index_compaction() {
        handle.count_early_compaction();
        tracing::warn!(
            revision,
            live_bytes = footprint.live_bytes,
            history_bytes = footprint.history_bytes(),
            "compacted the older history, because the key index is near the memory limit; `quorate ctl top` shows who writes"
        );
    }
}
