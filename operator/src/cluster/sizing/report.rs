//! Builds `status.storage`, which records each growth, and the condition `StorageLimited`.
//!
//! The condition warns while writes still work, so it leaves `Ready` alone. Each reconcile derives it anew:
//!
//! | reason | begins | ends |
//! |---|---|---|
//! | `ExpansionRefused` | the API server or the storage driver refuses a PVC's request | a later request is accepted |
//! | `ExpansionLate` | a volume lacks its size, or a member the quota of that size, after [`LATE_AFTER`], or the data gets near its quota first | it has grown |
//! | `MaxSizeReached` | the live data needs a growth beyond `storage.maxSize` | the spec allows more, or data is deleted |
//! | `QuotaIsFixed` | the live data needs more than `config.quotaBytes` | the same |
//! | `QuotaMayNotFit` | a derived quota is [too large](oversized) for a new PVC | `storage.size` is raised |
//! | `OldImage` | the members do not report their live data | they do |

use std::ops::Range;
use std::time::Duration;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::ResourceExt as _;

use super::restore::Remedy;
use super::{MIB, growth_mark};
use crate::api::keys::{CLUSTER_UID_LABEL, REQUESTED_BYTES};
use crate::api::v1alpha1::{ClusterStatus, StorageStatus};
use crate::cluster::backend_quota;
use crate::cluster::backend_quota::rule::{quota_for_volume, volume_for_quota};
use crate::cluster::children::{Children, capacity_bytes, granted_bytes, requested_bytes};
use crate::cluster::desired::Cluster;
use crate::cluster::inventory::Shortage;
use crate::cluster::state::{Observation, Subject};
use crate::conditions::Finding;
use crate::values::{bytes, quantity};

/// The type of the condition.
pub(crate) const STORAGE_LIMITED: &str = "StorageLimited";
const REFUSED: &str = "ExpansionRefused";
const LATE: &str = "ExpansionLate";
const MAX_SIZE_REACHED: &str = "MaxSizeReached";
const QUOTA_IS_FIXED: &str = "QuotaIsFixed";
const OLD_IMAGE: &str = "OldImage";

/// An expansion that nothing holds up takes a few minutes.
pub(super) const LATE_AFTER: SignedDuration = SignedDuration::from_mins(10);
/// The pause before a refused request is repeated. No watch reports that a StorageClass or a ResourceQuota has changed.
const RETRY_PAUSES: Range<SignedDuration> =
    SignedDuration::from_mins(1)..SignedDuration::from_mins(10);

/// The amount of data that no compaction can free, as the members report it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LiveData {
    /// No member has responded.
    Unknown,
    /// The members are older than release 0.9.
    Unreported,
    Bytes(u64),
}

impl LiveData {
    /// Only listed members count, because a process of another cluster may have got the address of a dead pod.
    fn of(Observation { observed, stores, .. }: &Observation) -> Self {
        let responding = observed.members.iter().filter(|member| observed.report(member).is_some());
        match responding.map(|member| stores.live_bytes.get(&member.ordinal?)).max() {
            None => Self::Unknown,
            Some(None) => Self::Unreported,
            Some(Some(bytes)) => Self::Bytes(*bytes),
        }
    }

    fn exceeds(self, mark_bytes: Option<u64>) -> bool {
        matches!((self, mark_bytes), (Self::Bytes(live), Some(mark)) if live > mark)
    }
}

/// The facts of one reconcile about a cluster's volumes.
pub(crate) struct Volumes<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) children: &'a Children,
    pub(crate) live: LiveData,
    /// The lowest quota that a responding member enforces.
    pub(crate) enforced_quota_bytes: Option<u64>,
    /// The latest status.
    pub(crate) status: &'a ClusterStatus,
    pub(crate) now: Timestamp,
}

/// The part of a restore that concerns the size of its PVC.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RestoreNeed {
    /// Whether the restore for which the latest status was written still goes on.
    pub(crate) goes_on: bool,
    pub(crate) shortage: Option<Shortage>,
}

impl<'a> Volumes<'a> {
    pub(crate) fn of(
        subject: &'a Subject,
        seen: &Observation,
        status: &'a ClusterStatus,
        now: Timestamp,
    ) -> Self {
        let Subject { cluster, children, .. } = subject;
        let enforced_quota_bytes = backend_quota::reported_bytes(seen);
        Self { cluster, children, live: LiveData::of(seen), enforced_quota_bytes, status, now }
    }

    // --- The status ------------------------------------------------------------------------------------------------

    /// Returns the next `status.storage`. A mistake in the sizes of the spec changes no record.
    pub(crate) fn record(&self, restore: RestoreNeed) -> Option<StorageStatus> {
        let Self { cluster, status, .. } = *self;
        let old = status.storage.as_ref();
        if cluster.sizes.storage_bytes == 0 {
            return old.cloned();
        }
        let needed_bytes = match self.live {
            LiveData::Bytes(live_bytes) => {
                cluster.size_for(cluster.sizes.storage_bytes, live_bytes)
            }
            LiveData::Unknown | LiveData::Unreported => cluster.sizes.storage_bytes,
        };
        // Only a growth is recorded. A size from the spec may be mistyped, and must come down with its correction.
        let earlier_bytes = old.and_then(|old| bytes(old.grown_to.as_ref()?));
        let grown_bytes = (needed_bytes > cluster.sizes.storage_bytes).then_some(needed_bytes);
        let grown_bytes = grown_bytes.or(earlier_bytes).filter(|_| cluster.has_max_size());
        let restore_size = match restore.shortage.map(|shortage| shortage.remedy(cluster)) {
            Some(Remedy::Record { size_bytes }) => Some(cluster.size_text(size_bytes)),
            _ => old.and_then(|old| old.restore_size.clone()).filter(|_| restore.goes_on),
        };
        Some(StorageStatus {
            size: cluster.size_text(needed_bytes),
            grown_to: grown_bytes
                .map(|bytes| cluster.size_text(bytes.min(cluster.sizes.storage_bytes_max))),
            restore_size,
            expanding_since: self.quota_before_growth().map(|_| Time(self.expanding_since())),
        })
    }

    /// Returns the condition [`STORAGE_LIMITED`]. `refusal` describes a request that the API server has just refused.
    pub(crate) fn finding(&self, refusal: Option<&str>) -> Option<Finding> {
        // No data grows while the members sleep, and a file system grows only while it is mounted.
        if self.cluster.desired.hibernated {
            return None;
        }
        let refusal = refusal.map(str::to_owned).or_else(|| self.unexpanded().find_map(infeasible));
        let has_grown =
            bytes(&self.cluster.spec.storage.size) < Some(self.cluster.sizes.storage_bytes);
        let field = if self.cluster.has_max_size() && has_grown { "maxSize" } else { "size" };
        let refused = refusal.map(|refusal| {
            let message = format!(
                "{refusal}; if a ResourceQuota or the driver limits the size, raise that limit or lower storage.{field} \
                 soon, because the PVC of a new member would be refused too"
            );
            Finding::yes(REFUSED, message)
        });
        refused.or_else(|| self.late()).or_else(|| self.exhausted())
    }

    /// Returns the PVCs whose volumes have yet to get the present size.
    fn unexpanded(&self) -> impl Iterator<Item = &PersistentVolumeClaim> {
        let Self { cluster, children, .. } = *self;
        children.claims.iter().filter(move |claim| {
            let is_kept = claim.labels().get(CLUSTER_UID_LABEL) == Some(&cluster.uid)
                && claim.metadata.deletion_timestamp.is_none();
            // A provisioner may have given a new PVC a little less than its request. That is no expansion.
            let is_raised = claim.annotations().contains_key(REQUESTED_BYTES)
                || requested_bytes(claim) < Some(cluster.sizes.storage_bytes);
            let is_small =
                granted_bytes(claim).is_some_and(|bytes| bytes < cluster.sizes.storage_bytes);
            is_kept && is_raised && is_small && !cluster.desired.hibernated
        })
    }

    /// Returns the quota that counts until a pending growth is complete.
    ///
    /// The members accept a larger quota only once all their file systems have the room, whatever the PVCs say.
    fn quota_before_growth(&self) -> Option<u64> {
        let cluster = self.cluster;
        let is_derived = cluster.explicit_quota_bytes().is_none() && !cluster.desired.hibernated;
        let held_back =
            self.enforced_quota_bytes.filter(|bytes| is_derived && *bytes < cluster.quota.bytes);
        self.unexpanded().filter_map(granted_bytes).map(quota_for_volume).chain(held_back).min()
    }

    fn expanding_since(&self) -> Timestamp {
        let recorded = self.status.storage.as_ref().and_then(|old| old.expanding_since.as_ref());
        // Kubernetes stores whole seconds.
        let now = Timestamp::from_second(self.now.as_second()).unwrap_or(self.now);
        recorded.map_or(now, |time| time.0)
    }

    fn late(&self) -> Option<Finding> {
        let quota_bytes = self.quota_before_growth()?;
        let since = self.expanding_since();
        let is_late = self.now.duration_since(since) >= LATE_AFTER;
        if !is_late && !self.live.exceeds(self.urgent_mark()) {
            return None;
        }
        let Some(claim) = self.unexpanded().min_by_key(|claim| granted_bytes(claim)) else {
            let message = format!(
                "the PVCs allow a quota of {}, but a member has kept {} since {since}; check that each file system has \
                 the size of its PVC, and that all members run",
                quantity(self.cluster.quota.bytes),
                quantity(quota_bytes)
            );
            return Some(Finding::yes(LATE, message));
        };
        let name = claim.name_any();
        let message = format!(
            "{name} has {}, and has waited since {since} to grow to {}{}; see `kubectl -n {namespace} describe pvc {name}`; \
             a cloud may allow the next expansion only after some hours; if the driver cannot expand a mounted volume, \
             run `kubectl quorate restart {cluster} -n {namespace}`",
            quantity(capacity_bytes(claim)?),
            self.cluster.size_text(self.cluster.sizes.storage_bytes).0,
            driver_remark(claim),
            cluster = self.cluster.name,
            namespace = self.cluster.namespace
        );
        Some(Finding::yes(LATE, message))
    }

    /// Describes a growth that the data needs, but that cannot happen.
    fn exhausted(&self) -> Option<Finding> {
        let max_size = &self.cluster.spec.storage.max_size.as_ref()?.0;
        let (reason, quota_bytes) = self.final_quota()?;
        let is_near = match self.live {
            LiveData::Unreported => {
                let message =
                    "the PVCs do not grow, because storage.maxSize needs version 0.9 in image.tag";
                return Some(Finding::yes(OLD_IMAGE, message));
            }
            // The restart of a single member must not end the alert.
            LiveData::Unknown => self.reported_reason() == Some(reason),
            LiveData::Bytes(_) => self.live.exceeds(self.final_mark()),
        };
        let cause = match reason {
            QUOTA_IS_FIXED => {
                "config.quotaBytes keeps it from growing; remove that field".to_owned()
            }
            _ => format!("storage.maxSize {max_size} allows no more; raise that size"),
        };
        let quota = quantity(quota_bytes / MIB * MIB);
        // Restored data may have got a larger quota than its volumes allow.
        let limit = match self.cluster.quota.bytes > quota_bytes {
            true => format!("the {quota} that the volumes are sized for"),
            false => format!("the quota of {quota}"),
        };
        let message = format!(
            "the live data takes about half of {limit} or more, and {cause}, or delete keys"
        );
        is_near.then(|| Finding::yes(reason, message))
    }

    fn reported_reason(&self) -> Option<&str> {
        self.status.true_condition(STORAGE_LIMITED).map(|condition| condition.reason.as_str())
    }

    // --- The amounts of live data at which the status changes ------------------------------------------------------

    /// Returns the largest quota that a growing cluster can reach, and the reason that it reports near that quota.
    fn final_quota(&self) -> Option<(&'static str, u64)> {
        let cluster = self.cluster;
        if !cluster.has_max_size() || cluster.sizes.storage_bytes == 0 {
            return None;
        }
        // An autoresizer may have taken all volumes beyond the spec.
        let smallest_bytes = self.children.claims.iter().filter_map(granted_bytes).min();
        let of_volume =
            quota_for_volume(cluster.sizes.storage_bytes_max.max(smallest_bytes.unwrap_or(0)));
        Some(match cluster.explicit_quota_bytes() {
            Some(explicit_bytes) if explicit_bytes < of_volume => (QUOTA_IS_FIXED, explicit_bytes),
            _ => (MAX_SIZE_REACHED, of_volume),
        })
    }

    fn final_mark(&self) -> Option<u64> {
        Some(self.lowered_while_limited(self.final_quota()?.1 / 2))
    }

    /// Returns the live data at which a pending expansion is late, however young it is.
    fn urgent_mark(&self) -> Option<u64> {
        let mark_bytes = self.lowered_while_limited(self.quota_before_growth()? / 4 * 3);
        self.cluster.has_max_size().then_some(mark_bytes)
    }

    /// Keeps data that hovers around a mark from switching the condition on and off.
    fn lowered_while_limited(&self, mark_bytes: u64) -> u64 {
        if self.status.is(STORAGE_LIMITED) { mark_bytes / 10 * 9 } else { mark_bytes }
    }

    // --- The next reconcile ----------------------------------------------------------------------------------------

    /// Returns the amounts of live data that need no reconcile. An idle cluster's monitor compares the members' figures
    /// with this range, so watching the data costs no request to the API server.
    pub(crate) fn calm_live_bytes(&self) -> Range<u64> {
        let LiveData::Bytes(live_bytes) = self.live else { return 0..u64::MAX };
        let size_bytes = self.cluster.sizes.storage_bytes;
        let growth = (size_bytes < self.cluster.final_bytes()).then(|| growth_mark(size_bytes));
        let marks = [growth, self.urgent_mark(), self.final_mark()];
        let starts = || marks.iter().flatten().map(|mark_bytes| mark_bytes + 1);
        let start = starts().filter(|start| *start <= live_bytes).max();
        start.unwrap_or(0)..starts().filter(|start| *start > live_bytes).min().unwrap_or(u64::MAX)
    }

    /// Returns the time after which a reconcile is due although nothing has changed.
    pub(crate) fn pause(&self) -> Option<Duration> {
        let waited =
            self.now.duration_since(self.status.storage.as_ref()?.expanding_since.as_ref()?.0);
        let pause = match self.reported_reason() {
            Some(REFUSED) => (waited / 4).clamp(RETRY_PAUSES.start, RETRY_PAUSES.end),
            _ => LATE_AFTER - waited,
        };
        Duration::try_from(pause).ok()
    }
}

/// Returns the condition [`STORAGE_LIMITED`] for a derived quota that the PVC of a new member cannot hold. That happens after
/// an autoresizer has grown the volumes beyond the spec, and for large data that was restored onto a small volume.
pub(crate) fn oversized(cluster: &Cluster, live: LiveData) -> Option<Finding> {
    // A provisional quota normally ends within seconds, but it lasts as long as the members are older than 0.9.
    let passing = cluster.quota.provisional.filter(|_| live != LiveData::Unreported);
    let quota_bytes = passing.map_or(cluster.quota.bytes, |bounds| bounds.min);
    let is_derived = cluster.spec.config.quota_bytes.is_none() && cluster.sizes.storage_bytes > 0;
    (is_derived && quota_bytes > quota_for_volume(cluster.sizes.storage_bytes)).then(|| {
        let message = format!(
            "new members get a PVC of {}, which can fill up before the data reaches the quota of {}; raise storage.size to {}",
            cluster.size_text(cluster.sizes.storage_bytes).0,
            quantity(quota_bytes),
            quantity(volume_for_quota(quota_bytes))
        );
        Finding::yes("QuotaMayNotFit", message)
    })
}

/// Describes an expansion that the storage driver has given up.
fn infeasible(claim: &PersistentVolumeClaim) -> Option<String> {
    let state = claim.status.as_ref()?.allocated_resource_statuses.as_ref()?.get("storage")?;
    // Kubernetes 1.31 has renamed the states that end with `Failed`.
    (state.ends_with("Infeasible") || state.ends_with("Failed")).then(|| {
        format!("the storage driver cannot expand {}{}", claim.name_any(), driver_remark(claim))
    })
}

/// Returns what Kubernetes says about the expansion of a PVC, in parentheses.
fn driver_remark(claim: &PersistentVolumeClaim) -> String {
    let conditions = claim.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let mut of_expansion = conditions.filter(|condition| condition.type_.contains("Resiz"));
    let message = of_expansion.find_map(|condition| condition.message.as_ref());
    message.map(|message| format!(" ({message})")).unwrap_or_default()
}
