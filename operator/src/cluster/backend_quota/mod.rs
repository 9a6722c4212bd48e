//! Chooses the quota of a cluster's whole store, and the way in which the members get it. Pure.
//!
//! Without `config.quotaBytes`, the operator *derives* the quota from the smallest volume, by the [`rule`]. A lower quota
//! would refuse writes, or compact history early. So a derived quota never falls by itself, and these floors apply:
//!
//! | the cluster | keeps at least |
//! |---|---|
//! | has had a derived quota | that quota |
//! | has had an explicit quota, which its owner has removed | room for its data to double, up to that quota |
//! | has adopted PVCs that know no quota | room for its data, up to the flag of their pods, or else up to 2Gi |
//! | starts from a backup | room for its data, up to the former default of 2Gi, unless the PVC may still grow |
//!
//! The size of the data is unknown until a member runs. Until then, the cluster gets the upper bound of its row as a
//! [`Provisional`] quota, so that data which took writes with release 0.8 still does. That bound must not stay: with 2Gi on
//! a volume of 1Gi, history would fill the disk long before an early compaction begins.
//!
//! The floors rely on a [`Record`] on each PVC. The PVCs outlive the operator's process, the status, the ConfigMap, the
//! StatefulSet and the cluster object, and a new PVC gets the record from the others.
//!
//! [`delivery`] decides between the file and the flag, and `apply::backend_quota` writes the file.

pub(crate) mod delivery;
pub(crate) mod rule;
#[cfg(test)]
mod tests;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt as _;
use quorate_proto::etcdserverpb::StatusResponse;
use serde::{Deserialize, Serialize};

use self::delivery::{Delivery, flag_bytes};
use self::rule::{FORMER_DEFAULT_BYTES, STEP_BYTES, quota_for_volume};
use super::children::{Children, capacity_bytes, requested_bytes};
use super::desired::{Cluster, Provisional};
use super::state::Observation;
use crate::api::keys::{CLUSTER_UID_LABEL, MEMBER_ANNOTATION, QUOTA_RECORD, RESTORE};
use crate::api::v1alpha1::QuorateCluster;
use crate::backup::job::largest_size;
use crate::values::{bytes, quantity};

/// The quota that a cluster last had, in bytes. This is the value of the annotation [`QUOTA_RECORD`].
#[derive(Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
enum Record {
    Derived(u64),
    Explicit(u64),
    Provisional(Provisional),
}

impl Provisional {
    /// Returns the lasting quota for this data, which includes the history. Data that leaves a quarter of the lower bound
    /// for writes needs no more, and each restore would otherwise raise the quota of a healthy cluster.
    fn settle(self, data_bytes: u64) -> u64 {
        if data_bytes <= self.min / 4 * 3 {
            self.min
        } else {
            room_to_double(data_bytes).min(self.max).max(self.min)
        }
    }
}

fn room_to_double(data_bytes: u64) -> u64 {
    data_bytes.div_ceil(STEP_BYTES).saturating_mul(2 * STEP_BYTES)
}

impl Record {
    fn on(claim: &ObjectMeta) -> Option<Self> {
        serde_json::from_str(claim.annotations.as_ref()?.get(QUOTA_RECORD)?).ok()
    }

    /// Returns the bounds that this quota sets for a derived quota after it. `data_bytes` includes the history.
    ///
    /// An explicit quota may be mistyped, or be the former default on a small volume. If it stayed after its removal, the
    /// volume could fill up, and no `SmallStorage` would warn of that any more.
    fn floor(self, data_bytes: Option<u64>) -> Provisional {
        let exactly = |quota| Provisional { min: quota, max: quota };
        match (self, data_bytes) {
            (Self::Derived(quota), _) => exactly(quota),
            (Self::Explicit(quota), Some(data)) => exactly(quota.min(room_to_double(data))),
            (Self::Explicit(quota), None) => Provisional { min: 0, max: quota },
            (Self::Provisional(bounds), _) => bounds,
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
            records.extend(former.filter(|record| !matches!(record, Record::Explicit(_))));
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

    /// Returns the cluster's quota in bytes, or 0 if the spec has an invalid one, and its bounds if it is provisional.
    /// `storage_bytes` is the size of new PVCs.
    pub(crate) fn choose(
        &self,
        object: &QuorateCluster,
        storage_bytes: u64,
    ) -> (u64, Option<Provisional>) {
        if let Some(explicit) = &object.spec.config.quota_bytes {
            return (bytes(explicit).unwrap_or(0), None);
        }
        let members = object.status.iter().flat_map(|status| &status.members);
        let data_bytes = members.filter_map(|member| member.db_size).max().map(i64::unsigned_abs);
        let has_backup = self.is_restored || object.spec.bootstrap.from_backup.is_some();
        let smallest = self.smallest_volume_bytes(object.spec.replicas, storage_bytes);
        // On a PVC that could be replaced by a larger one, the Job has admitted only data that fits the rule's quota.
        let has_checked_fit = object.spec.storage.max_size.is_some()
            && bytes(largest_size(object)) > Some(smallest.max(storage_bytes));
        let needs_floor = has_backup && !self.has_served && !has_checked_fit;
        let for_backup = needs_floor.then_some(Provisional { min: 0, max: FORMER_DEFAULT_BYTES });
        let floors = self.records.iter().map(|record| record.floor(data_bytes)).chain(for_backup);
        let of_volume = quota_for_volume(smallest);
        let min = floors.clone().map(|floor| floor.min).fold(of_volume, u64::max);
        let max = floors.map(|floor| floor.max).fold(min, u64::max);
        (max, (min < max).then_some(Provisional { min, max }))
    }

    /// Returns the quota for the flag of the next template. Members that read the file get no more than they enforce, or
    /// any rolling restart would make a raise count although a file system lacks the room.
    pub(crate) fn next_flag_bytes(&self, object: &QuorateCluster, quota_bytes: u64) -> u64 {
        let may_wait = self.has_served && self.delivery.is_by_file(&object.spec);
        let enforced =
            object.status.as_ref().and_then(|status| bytes(status.quota_bytes.as_ref()?));
        enforced.filter(|_| may_wait).map_or(quota_bytes, |enforced| enforced.min(quota_bytes))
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

/// Returns the value of [`QUOTA_RECORD`] for the cluster's PVCs, or `None` if they must stay as they are.
///
/// Nothing is recorded until a volume exists, because a user may still correct a mistyped size such as 20Ti. A member that
/// responds proves a volume too. Its PVC must not get the member's ID without a record, or it would look like a PVC of
/// release 0.8.
pub(crate) fn record(cluster: &Cluster, children: &Children, seen: &Observation) -> Option<String> {
    let record = match (&cluster.spec.config.quota_bytes, cluster.quota.provisional) {
        (Some(_), _) => Record::Explicit(cluster.quota.bytes),
        (None, None) => Record::Derived(cluster.quota.bytes),
        (None, Some(bounds)) => match measured_bytes(seen) {
            Some(data_bytes) => Record::Derived(bounds.settle(data_bytes)),
            None => Record::Provisional(bounds),
        },
    };
    let is_due = has_volume(children) || !seen.observed.reports.is_empty();
    (is_due && cluster.quota.bytes > 0).then(|| serde_json::json!(record).to_string())
}

/// Returns the size of the data, once it may end a provisional quota.
///
/// The status is no evidence here, because it may still describe the data before a restore. Without a quorum, the only
/// member that responds may be far behind. And members before release 0.9 would have to restart for the lower quota.
fn measured_bytes(Observation { observed, stores, .. }: &Observation) -> Option<u64> {
    let reports = observed.voters().filter_map(|voter| observed.report(voter));
    let data_bytes = reports.map(|report| report.db_size.unsigned_abs()).max();
    data_bytes.filter(|_| observed.has_quorum && stores.without_quota_file.is_empty())
}

/// Describes a raise that the members have not accepted yet. Members before release 0.9 restart for it instead.
pub(crate) fn waiting_raise(cluster: &Cluster, seen: &Observation) -> Option<String> {
    let reported = reported_bytes(seen).filter(|reported| *reported < cluster.quota.bytes)?;
    seen.stores.without_quota_file.is_empty().then(|| {
        format!(
            "the members still have a quota of {}, because its raise to {} waits until each voter has reported a file \
             system with the room, and their logs name the voter",
            quantity(reported),
            quantity(cluster.quota.bytes)
        )
    })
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
    Some(known.unwrap_or(cluster.quota.bytes))
        .filter(|quota| *quota > 0)
        .map(|quota| Quantity(quantity(quota)))
}
