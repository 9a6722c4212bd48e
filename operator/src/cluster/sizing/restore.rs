//! Finds the size of the PVC that a restore fills.
//!
//! Only a restore Job can read a backup. So the operator starts the Job on a PVC of the present size, and tells it how
//! much data that PVC may take. If the backup is larger, the Job fails before it has created a member, and reports that
//! as a [`Shortage`]. The operator records a larger size in `status.storage.restoreSize`, replaces the empty PVC, and
//! starts another Job. If the spec allows no size that would help, the restore waits.
//!
//! A new PVC is better than an expansion here: it works with any StorageClass, and a cloud allows it at any time.

use k8s_openapi::api::batch::v1::JobSpec;
use quorate_proto::jobs::DATA_BYTES_MAX_VARIABLE;

use super::{MIB, doubled};
use crate::api::keys::REQUESTED_BYTES;
use crate::backup::job;
use crate::cluster::backend_quota::rule::{
    FORMER_DEFAULT_BYTES, quota_for_volume, volume_for_quota,
};
use crate::cluster::desired::Cluster;
use crate::cluster::inventory::Shortage;
use crate::values::quantity;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Remedy {
    /// The next Job would have more room than the failed Job had.
    Retry,
    /// The status must record this size first, because the Job is the only evidence, and a retry deletes it.
    Record { size_bytes: u64 },
    /// Only a change of the spec helps. The text names that change.
    Wait(String),
}

impl Cluster {
    /// Returns the data that a restore may put on a PVC of this size.
    pub(super) fn data_bytes_max(&self, size_bytes: u64) -> u64 {
        let explicit_bytes = self.explicit_quota_bytes();
        if size_bytes < self.final_bytes() {
            // The restored cluster needs room for writes until its first expansion has arrived.
            return (quota_for_volume(size_bytes) / 4 * 3).min(explicit_bytes.unwrap_or(u64::MAX));
        }
        // No larger PVC is possible, so refuse only data that would take no writes. A derived quota never falls, and
        // restored data gets at least the former default.
        let derived_bytes = quota_for_volume(size_bytes).max(self.quota.bytes);
        explicit_bytes.unwrap_or(derived_bytes.max(FORMER_DEFAULT_BYTES))
    }

    /// Tells a restore Job how much data it may restore, and notes the size of its PVC for `Outcome::shortage`.
    pub(crate) fn limit_restore(&self, spec: &mut JobSpec) {
        let data_bytes_max = self.data_bytes_max(self.sizes.restore_bytes);
        job::set_variable(spec, DATA_BYTES_MAX_VARIABLE, &data_bytes_max.to_string());
        let annotations =
            spec.template.metadata.get_or_insert_default().annotations.get_or_insert_default();
        annotations.insert(REQUESTED_BYTES.to_owned(), self.sizes.restore_bytes.to_string());
    }
}

impl Shortage {
    pub(crate) fn remedy(self, cluster: &Cluster) -> Remedy {
        let helps = |size_bytes| match self {
            Self::Quota { data_bytes } => data_bytes <= cluster.data_bytes_max(size_bytes),
            Self::Disk { volume_bytes } => volume_bytes < size_bytes,
        };
        let size_bytes = match self {
            Self::Quota { data_bytes } => cluster.size_for(cluster.sizes.restore_bytes, data_bytes),
            Self::Disk { volume_bytes } => {
                doubled(volume_bytes).min(cluster.sizes.storage_bytes_max)
            }
        };
        if helps(cluster.sizes.restore_bytes) {
            Remedy::Retry
        } else if helps(size_bytes) {
            Remedy::Record { size_bytes }
        } else {
            Remedy::Wait(self.advice(cluster))
        }
    }

    fn advice(self, cluster: &Cluster) -> String {
        let field = if cluster.has_max_size() { "storage.maxSize" } else { "storage.size" };
        let (problem, change) = match self {
            Self::Disk { volume_bytes } => (
                format!("the backup does not fit a PVC of {}", cluster.size_text(volume_bytes).0),
                format!("raise {field} to {} or more", quantity(doubled(volume_bytes))),
            ),
            Self::Quota { data_bytes } => {
                let data_bytes = data_bytes.div_ceil(MIB).saturating_mul(MIB);
                let quota = quantity(cluster.data_bytes_max(cluster.sizes.storage_bytes_max));
                let problem = format!(
                    "the backup has {} of data, but the quota would be only {quota}",
                    quantity(data_bytes)
                );
                // Half of this size has the quota for the data alone, so the whole leaves as much for writes.
                let size = quantity(doubled(volume_for_quota(data_bytes)));
                let change = match cluster.explicit_quota_bytes() {
                    Some(_) => "raise or remove config.quotaBytes".to_owned(),
                    None => format!("raise {field}, for example to {size}"),
                };
                (problem, change)
            }
        };
        format!("{problem}; {change}, and the restore goes on")
    }
}
