//! Chooses the size of a cluster's PVCs, without I/O.
//!
//! Without `storage.maxSize`, that size is `storage.size`. With it, the PVCs double whenever the live data has reached
//! half of the quota that their size allows. History never counts, because a compaction frees it. Half is early on
//! purpose: a cloud allows one expansion in several hours, and the data may double meanwhile.
//!
//! ```text
//! reconcile 1   the live data passes the mark     `report` records the doubled size in `status.storage.grownTo`
//! reconcile 2   `choose` reads that record        `apply::sizes` raises each PVC's request, and
//!                                                 `decide` recreates the StatefulSet, so that new PVCs get the size
//! later         the volumes have grown            the quota follows
//! ```
//!
//! `restore` finds the size for a backup, which may be much larger than the data that the spec was written for.
//!
//! # Why this is safe
//!
//! - **No request exceeds the spec.** Each size is cut to [`Sizes::storage_bytes_max`] where it is used, whatever the
//!   status or a Job says.
//! - **A growth happens once.** The size follows from the amount of data, and not from the number of reconciles. So a
//!   restart of the operator, or an expansion that takes hours, doubles nothing a second time.
//! - **A lost status shrinks nothing.** The PVCs themselves show the size that they have reached.

pub(crate) mod report;
pub(crate) mod restore;
#[cfg(test)]
pub(crate) mod tests;

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use super::backend_quota::rule::{QUOTAS_PER_VOLUME, quota_for_volume};
use super::desired::{Cluster, Sizes};
use crate::api::v1alpha1::{QuorateCluster, Storage};
use crate::values::{bytes, quantity};

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// Returns the sizes that follow from the spec, the existing PVCs, and the records in the status.
///
/// `common_bytes` is the size that all bound PVCs have, even if an autoresizer has requested it. `granted_bytes_max` is the largest size
/// that the spec has requested and a volume has provided. Either may be the larger one.
///
/// # Errors
/// The validation error of `storage.size` or `storage.maxSize`.
pub(crate) fn choose(
    object: &QuorateCluster,
    common_bytes: u64,
    granted_bytes_max: u64,
) -> Result<Sizes, String> {
    let (min_bytes, max_bytes) = bounds(&object.spec.storage, granted_bytes_max)?;
    let recorded = object.status.as_ref().and_then(|status| status.storage.as_ref());
    let grown_bytes = recorded.and_then(|record| bytes(record.grown_to.as_ref()?));
    let backup_bytes = recorded.and_then(|record| bytes(record.restore_size.as_ref()?));
    // An autoresizer may have grown all PVCs, and the quota with them. A new member then needs their size too.
    let reached_bytes = granted_bytes_max.max(common_bytes);
    let storage_bytes = reached_bytes.max(grown_bytes.unwrap_or(0)).clamp(min_bytes, max_bytes);
    Ok(Sizes {
        storage_bytes,
        storage_bytes_max: max_bytes,
        restore_bytes: backup_bytes.unwrap_or(0).clamp(storage_bytes, max_bytes),
    })
}

/// Returns the smallest and the largest size that the spec allows. `granted_bytes` is the size of the existing PVCs.
fn bounds(
    Storage { size, max_size, .. }: &Storage,
    granted_bytes: u64,
) -> Result<(u64, u64), String> {
    let read = |field: &str, value: &Quantity| {
        bytes(value).ok_or_else(|| format!("storage.{field} {:?} is not a size like 8Gi", value.0))
    };
    let (field, largest) = max_size.as_ref().map_or(("size", size), |max| ("maxSize", max));
    let min_bytes = read("size", size)?;
    let max_bytes = read(field, largest)?;
    if max_bytes < min_bytes {
        return Err(format!("storage.maxSize {} is less than storage.size {}", largest.0, size.0));
    }
    if max_bytes > 0 && max_bytes < granted_bytes {
        return Err(format!(
            "storage.{field} {} is less than the {} that the disks have; disks cannot shrink",
            largest.0,
            quantity(granted_bytes)
        ));
    }
    Ok((min_bytes, max_bytes))
}

/// Returns twice a size, in the whole units that providers allocate.
fn doubled(size_bytes: u64) -> u64 {
    let unit = if size_bytes >= GIB { GIB } else { MIB };
    size_bytes.saturating_mul(2).div_ceil(unit).max(1).saturating_mul(unit)
}

/// Returns the live data above which a volume of this size grows.
fn growth_mark(size_bytes: u64) -> u64 {
    quota_for_volume(size_bytes) / 2
}

impl Cluster {
    /// Returns whether the spec lets the operator choose the size.
    fn has_max_size(&self) -> bool {
        self.spec.storage.max_size.is_some()
    }

    fn explicit_quota_bytes(&self) -> Option<u64> {
        self.spec.config.quota_bytes.is_some().then_some(self.quota.bytes)
    }

    /// Returns the size at which the growth ends. A volume that holds an explicit quota gains nothing by growing.
    fn final_bytes(&self) -> u64 {
        let useful_bytes = self
            .explicit_quota_bytes()
            .map_or(u64::MAX, |quota| quota.saturating_mul(QUOTAS_PER_VOLUME));
        self.sizes.storage_bytes_max.min(useful_bytes)
    }

    /// Doubles a size until this live data is below its mark, as far as the spec allows.
    fn size_for(&self, mut size_bytes: u64, live_bytes: u64) -> u64 {
        while size_bytes < self.final_bytes() && live_bytes > growth_mark(size_bytes) {
            size_bytes = doubled(size_bytes).min(self.final_bytes());
        }
        size_bytes
    }
}
