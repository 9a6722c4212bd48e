//! The manual's rule for the quota that a volume allows, and its inverse. See `docs/capacity.md#disk`.

use crate::api::v1alpha1::QuorateCluster;
use crate::values::bytes;

/// A volume must hold two state stores of up to twice the quota each, the WAL and a reserve.
pub(crate) const QUOTAS_PER_VOLUME: u64 = 5;

/// The quota of every cluster without `config.quotaBytes` until release 0.8, whatever its volumes were.
pub(crate) const FORMER_DEFAULT_BYTES: u64 = 2 << 30;
/// The default size of the chart and of the plugin. Their clusters have always had the former default quota, so volumes
/// of this size keep it, although a fifth of them is less.
const USUAL_VOLUME_BYTES: u64 = 8 << 30;
/// The smallest derived quota, which holds ten requests of the largest size. A member cannot run on a file system that is
/// too small for this, but the file system of a local volume may be much larger than its PVC says.
const QUOTA_BYTES_MIN: u64 = 16 << 20;
/// A derived quota is a whole number of MiB, so that people can read it, and copy it into a spec.
pub(super) const STEP_BYTES: u64 = 1 << 20;

/// Returns the largest quota that the rule allows for a volume. A larger volume never gets a smaller quota.
pub(crate) fn quota_for_volume(volume_bytes: u64) -> u64 {
    let share = volume_bytes / QUOTAS_PER_VOLUME / STEP_BYTES * STEP_BYTES;
    let is_usual = volume_bytes >= USUAL_VOLUME_BYTES;
    share.max(if is_usual { FORMER_DEFAULT_BYTES } else { QUOTA_BYTES_MIN })
}

/// Returns the size from which on [`quota_for_volume`] gives at least this quota. Every volume gets the smallest derived
/// quota, but the result is still five times such a quota.
pub(crate) fn volume_for_quota(quota_bytes: u64) -> u64 {
    let steps = quota_bytes.div_ceil(STEP_BYTES);
    let needed = steps.saturating_mul(STEP_BYTES * QUOTAS_PER_VOLUME);
    if quota_bytes <= FORMER_DEFAULT_BYTES { needed.min(USUAL_VOLUME_BYTES) } else { needed }
}

/// Returns the quota that a cluster has or is about to get, for a caller that has not read the PVCs.
///
/// A derived quota is that of the status, unless the volumes of the spec allow more. Restored data gets at least the former
/// default.
pub(crate) fn expected_quota_bytes(cluster: &QuorateCluster) -> u64 {
    if let Some(explicit) = &cluster.spec.config.quota_bytes {
        return bytes(explicit).unwrap_or(0);
    }
    let reported = cluster.status.as_ref().and_then(|status| bytes(status.quota_bytes.as_ref()?));
    let of_spec = bytes(&cluster.spec.storage.size).map(quota_for_volume);
    reported.into_iter().chain(of_spec).fold(FORMER_DEFAULT_BYTES, u64::max)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const GIB: u64 = 1 << 30;

    #[test]
    fn quota_is_a_fifth_of_the_volume_and_2gi_from_8gi_on() {
        for (volume, quota) in [
            (0, 16 * MIB),
            (500 * MIB, 100 * MIB),
            (GIB, 204 * MIB),
            (8 * GIB - 1, 1638 * MIB),
            (8 * GIB, 2 * GIB),
            (10 * GIB, 2 * GIB),
            (100 * GIB, 20 * GIB),
        ] {
            assert_eq!(quota_for_volume(volume), quota, "{volume}");
        }
    }

    #[test]
    fn inverse_finds_the_smallest_volume() {
        for quota in (17..3000).map(|mib| mib * MIB).flat_map(|bytes| [bytes - 1, bytes]) {
            let volume = volume_for_quota(quota);
            assert!(quota_for_volume(volume) >= quota, "{quota}");
            assert!(quota_for_volume(volume - 1) < quota, "{quota}");
        }
        assert_eq!(volume_for_quota(u64::MAX), u64::MAX);
    }
}
