//! Tells the replica about the room on this member's disk, and tells the other threads and the logs which quota counts.

use quorate_logic::replica::{AwaitedVoter, NO_QUOTA, QuotaStatus, Replica};
use quorate_storage::free_space::FreeSpace;

use crate::runtime::handle::Handle;

/// A file system has room for a quota of at most this share of its size, which is 1 in 3.5.
///
/// The manual asks for five times the quota, but many clusters have the default of 2 GiB on a volume of 8 GiB, of which the
/// file system takes up to a tenth. A volume that has yet to double has 2.5 times its next quota, and must not pass.
const QUOTA_PER_DISK: (u64, u64) = (2, 7);

/// Returns the largest quota for which a file system has room, if the state store has a file of `store_bytes` on it.
fn room_bytes(disk: FreeSpace, store_bytes: u64) -> u64 {
    let by_size = disk.total_bytes / QUOTA_PER_DISK.1 * QUOTA_PER_DISK.0;
    // Other programs may have filled a large file system.
    let usable = disk.free_bytes.saturating_add(store_bytes).saturating_sub(disk.low_bytes());
    by_size.min(usable)
}

/// Passes the last measurement of the disk to the replica. The owner thread calls this at each tick.
pub(super) fn measure(replica: &mut Replica, handle: &Handle) {
    if let Some(disk) = handle.data_disk() {
        replica.set_quota_room(room_bytes(disk, handle.store_file_bytes()));
    }
}

/// Publishes the quota if it has changed. The owner thread calls this after each turn.
pub(super) fn publish(replica: &mut Replica, handle: &Handle) {
    let Some(before) = replica.take_quota_change() else { return };
    let now = replica.quota_status();
    handle.publish_quota(now);

    let quota_bytes = shown(now.counting_bytes);
    let configured_bytes = shown(now.configured_bytes);
    let has_changed = now.counting_bytes != before.counting_bytes;
    let is_reconfigured = now.configured_bytes != before.configured_bytes;
    if has_changed {
        let former_bytes = shown(before.counting_bytes);
        tracing::info!(quota_bytes, former_bytes, "the quota of the store has changed");
    }
    if now.counting_bytes > now.configured_bytes && (has_changed || is_reconfigured) {
        tracing::warn!(
            quota_bytes,
            configured_bytes,
            "other members have a larger quota, so this member uses it too; give all members the same quota"
        );
    }
    // The room follows the free space, and each of its changes is no news.
    let cause =
        |status: QuotaStatus| status.awaited.map(|voter| (voter.id, voter.room_bytes.is_some()));
    if let Some(voter) = now.awaited
        && (is_reconfigured || cause(now) != cause(before))
    {
        log_wait(voter, now, handle);
    }
}

fn log_wait(voter: AwaitedVoter, status: QuotaStatus, handle: &Handle) {
    let members = handle.members();
    let member = members.iter().find(|member| member.id == voter.id).map(|member| member.label());
    let member_id = format!("{:x}", voter.id);
    let quota_bytes = shown(status.counting_bytes);
    let configured_bytes = shown(status.configured_bytes);
    if let Some(room_bytes) = voter.room_bytes {
        tracing::warn!(
            member,
            member_id,
            quota_bytes,
            configured_bytes,
            room_bytes,
            "the raised quota waits, because a voter's file system has room only for a smaller one; enlarge it to five \
             times the quota, or free space on it. To accept the risk of a full disk, restart each member with the new \
             quota in --quota-backend-bytes"
        );
    } else {
        tracing::warn!(
            member,
            member_id,
            quota_bytes,
            configured_bytes,
            "the raised quota waits, because a voter has not reported its file system; that member must be running, \
             with release 0.9 or later"
        );
    }
}

/// Returns a quota as `--quota-backend-bytes` takes it.
fn shown(quota_bytes: u64) -> i64 {
    if quota_bytes == NO_QUOTA { -1 } else { super::size(quota_bytes) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Returns the room of an empty volume, of which the file system takes a tenth.
    fn room_mib(volume_mib: u64) -> u64 {
        let total_bytes = volume_mib * MIB / 10 * 9;
        room_bytes(FreeSpace { free_bytes: total_bytes, total_bytes }, 0) / MIB
    }

    #[test]
    fn volume_has_room_for_its_quota_but_not_for_that_of_its_double() {
        assert!(room_mib(8 << 10) >= 2 << 10);
        for volume_mib in (0..12).map(|doublings| 1024 << doublings) {
            assert!((volume_mib / 5..volume_mib * 2 / 5).contains(&room_mib(volume_mib)));
        }
    }

    #[test]
    fn files_of_other_programs_take_the_room() {
        let disk = FreeSpace { free_bytes: 2048 * MIB, total_bytes: 100_000 * MIB };
        assert_eq!(room_bytes(disk, 500 * MIB), (2048 + 500 - 1024) * MIB);
        assert_eq!(room_bytes(FreeSpace { free_bytes: 0, ..disk }, 0), 0);
    }
}
