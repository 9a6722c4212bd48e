//! Chooses the quota of a cluster's whole store, and the way in which the members get it. Pure.
//!
//! Without `config.quotaBytes`, the operator *derives* the quota from the smallest volume, by the [`rule`]. A lower quota
//! would refuse writes, or compact history early. So a derived quota never falls by itself, and these floors apply:
//!
//! | the cluster | keeps at least |
//! |---|---|
//! | has had a derived quota | that quota |
//! | has had an explicit quota, which its owner has removed | room for its data to double, up to that quota |
//! | has adopted PVCs that know no quota | the flag of their pods, or else the former default of 2Gi |
//! | starts from a backup | the former default, because the size of the data is unknown until a member runs, unless the PVC may still grow |
//!
//! The floors rely on a [`Record`] on each PVC. The PVCs outlive the operator's process, the status, the ConfigMap, the
//! StatefulSet and the cluster object, and a new PVC gets the record from the others.
//!
//! [`delivery`] decides between the file and the flag, and `apply::backend_quota` writes the file.

pub(crate) mod delivery;
pub(crate) mod rule;
#[cfg(test)]
mod tests;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PodSpec};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt as _;
use quorate_proto::etcdserverpb::StatusResponse;
use serde::{Deserialize, Serialize};

use self::delivery::Delivery;
use self::rule::{FORMER_DEFAULT_BYTES, STEP_BYTES, quota_for_volume};
use super::children::{Children, capacity_bytes, requested_bytes};
use super::desired::{CONTAINER, Cluster};
use super::sizing::restore::largest_size;
use super::state::Observation;
use crate::api::keys::{CLUSTER_UID_LABEL, MEMBER_ANNOTATION, QUOTA_RECORD, RESTORE};
use crate::api::v1alpha1::QuorateCluster;
use crate::values::{bytes, quantity};

/// The flag that gives a member its quota, up to the value.
pub(crate) const FLAG: &str = "--quota-backend-bytes=";

/// The quota that a cluster last had, in bytes. This is the value of the annotation [`QUOTA_RECORD`].
#[derive(Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
enum Record {
    Derived(u64),
    Explicit(u64),
}

impl Record {
    fn on(claim: &ObjectMeta) -> Option<Self> {
        serde_json::from_str(claim.annotations.as_ref()?.get(QUOTA_RECORD)?).ok()
    }

    /// Returns the lowest derived quota that may follow this quota. `data_bytes` includes the history.
    ///
    /// An explicit quota may be mistyped, or be the former default on a small volume. If it stayed after its removal, the
    /// volume could fill up, and no `SmallStorage` would warn of that any more.
    fn floor(self, data_bytes: Option<u64>) -> u64 {
        match (self, data_bytes) {
            (Self::Derived(quota), _) | (Self::Explicit(quota), None) => quota,
            (Self::Explicit(quota), Some(data)) => {
                quota.min(data.div_ceil(STEP_BYTES).saturating_mul(2 * STEP_BYTES))
            }
        }
    }
}

/// The facts about a cluster's objects on which its quota depends. The default describes a new cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct QuotaFacts {
    /// The size of each PVC of the running generation. It is empty until one of them has a volume.
    volumes_bytes: Vec<u64>,
    /// The size that the StatefulSet gives the next PVC.
    next_volume_bytes: Option<u64>,
    records: Vec<Record>,
    /// Whether a member has run on one of the PVCs.
    has_served: bool,
    /// Whether a Job has filled a PVC from a backup.
    pub(crate) is_restored: bool,
    pub(crate) delivery: Delivery,
}

impl QuotaFacts {
    /// `uid` is that of the cluster object.
    pub(crate) fn of(children: &Children, uid: &str) -> Self {
        let claims = &children.claims;
        let any_has = |key| claims.iter().any(|claim| claim.annotations().contains_key(key));
        let is_foreign = |claim: &PersistentVolumeClaim| {
            claim.labels().get(CLUSTER_UID_LABEL).is_some_and(|made_by| made_by != uid)
        };
        let has_served = any_has(MEMBER_ANNOTATION);

        let mut records =
            Vec::from_iter(claims.iter().filter_map(|claim| Record::on(&claim.metadata)));
        if records.is_empty() && (has_served || claims.iter().any(is_foreign)) {
            // An operator before 0.9 has kept these PVCs, and has always had a quota in the spec.
            let set = children.set.as_ref().or(children.orphaned_set.as_ref());
            let flag = set.and_then(|set| flag_bytes(set.spec.template.spec.as_ref()?));
            records.push(Record::Explicit(flag.unwrap_or(FORMER_DEFAULT_BYTES)));
        } else if records.is_empty() {
            // A restore under the same name begins with a new PVC, and the former PVCs pass their quota on.
            let former = children.own_claims.iter().filter_map(Record::on);
            records.extend(former.filter(|record| matches!(record, Record::Derived(_))));
        }

        let sizes = claims.iter().filter_map(volume_bytes);
        Self {
            volumes_bytes: if has_volume(children) { sizes.collect() } else { Vec::new() },
            next_volume_bytes: children.claim_template().and_then(requested_bytes),
            records,
            has_served,
            is_restored: any_has(RESTORE),
            delivery: Delivery::of(children),
        }
    }

    /// Returns the cluster's quota in bytes, or 0 if the spec has an invalid one. `storage_bytes` is the size of new PVCs.
    pub(crate) fn quota_bytes(&self, object: &QuorateCluster, storage_bytes: u64) -> u64 {
        if let Some(explicit) = &object.spec.config.quota_bytes {
            return bytes(explicit).unwrap_or(0);
        }
        let members = object.status.iter().flat_map(|status| &status.members);
        let data_bytes = members.filter_map(|member| member.db_size).max().map(i64::unsigned_abs);
        let has_backup = self.is_restored || object.spec.bootstrap.from_backup.is_some();
        let smallest = self.smallest_volume_bytes(object.spec.replicas, storage_bytes);
        // On a PVC that could be replaced by a larger one, the Job has admitted only data that fits the rule's quota.
        let has_checked_fit = object.spec.storage.max_size.is_some()
            && bytes(largest_size(object)) > Some(smallest.max(storage_bytes));
        let needs_floor = has_backup && !self.has_served && !has_checked_fit;
        let for_backup = needs_floor.then_some(FORMER_DEFAULT_BYTES);
        let floors = self.records.iter().map(|record| record.floor(data_bytes)).chain(for_backup);
        floors.fold(quota_for_volume(smallest), u64::max)
    }

    /// A PVC that is yet to be created counts too. Otherwise the quota would rise for good while the member with the only
    /// small volume is being replaced, although its successor gets a small volume again.
    fn smallest_volume_bytes(&self, replicas: i32, storage_bytes: u64) -> u64 {
        let Some(smallest) = self.volumes_bytes.iter().copied().min() else { return storage_bytes };
        if self.volumes_bytes.len() < replicas.unsigned_abs() as usize {
            smallest.min(storage_bytes).min(self.next_volume_bytes.unwrap_or(u64::MAX))
        } else {
            smallest
        }
    }
}

/// Returns the lesser of a PVC's request and capacity. A request may not be met yet, and the capacity of a local volume
/// may be that of a file system which the whole host shares.
fn volume_bytes(claim: &PersistentVolumeClaim) -> Option<u64> {
    requested_bytes(claim).into_iter().chain(capacity_bytes(claim)).min()
}

fn has_volume(children: &Children) -> bool {
    children.claims.iter().any(|claim| capacity_bytes(claim).is_some())
}

/// Returns the quota in the flag of a member's pod.
pub(crate) fn flag_bytes(pod: &PodSpec) -> Option<u64> {
    let server = pod.containers.iter().find(|container| container.name == CONTAINER)?;
    server.args.iter().flatten().find_map(|arg| arg.strip_prefix(FLAG)?.parse().ok())
}

/// Returns the value of [`QUOTA_RECORD`] for the cluster's PVCs, or `None` if they must stay as they are.
///
/// Nothing is recorded until a volume exists, because a user may still correct a mistyped size such as 20Ti. A member that
/// responds proves a volume too. Its PVC must not get the member's ID without a record, or it would look like a PVC of
/// release 0.8.
pub(crate) fn record(cluster: &Cluster, children: &Children, seen: &Observation) -> Option<String> {
    let record = match cluster.spec.config.quota_bytes {
        Some(_) => Record::Explicit(cluster.quota_bytes),
        None => Record::Derived(cluster.quota_bytes),
    };
    let is_due = has_volume(children) || !seen.observed.reports.is_empty();
    (is_due && cluster.quota_bytes > 0).then(|| serde_json::json!(record).to_string())
}

/// Returns the lowest quota that the members report. It lags behind a change, for which they may also lack the room.
pub(crate) fn reported_bytes(seen: &Observation) -> Option<u64> {
    seen.replies.statuses.values().filter_map(reported_by).min()
}

pub(crate) fn reported_by(status: &StatusResponse) -> Option<u64> {
    u64::try_from(status.db_size_quota).ok().filter(|quota| *quota > 0)
}

/// Returns the next value of `status.quotaBytes`. While no member responds, the previous value stays.
pub(crate) fn for_status(
    cluster: &Cluster,
    seen: &Observation,
    previous: Option<&Quantity>,
) -> Option<Quantity> {
    let has_run = seen.observed.cluster_id.is_some();
    let known = reported_bytes(seen).or_else(|| bytes(previous.filter(|_| has_run)?));
    Some(known.unwrap_or(cluster.quota_bytes))
        .filter(|quota| *quota > 0)
        .map(|quota| Quantity(quantity(quota)))
}
