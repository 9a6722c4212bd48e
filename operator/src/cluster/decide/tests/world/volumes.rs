//! The sizes of the world's PVCs, with a cloud that expands them slowly, and the part of a reconcile that keeps them.
//!
//! The cloud has a clock of its own, because an expansion takes hours, whereas a step of the planner takes seconds.

use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::jiff::{SignedDuration, Timestamp};

use super::World;
use crate::api::v1alpha1::{ClusterStatus, QuorateCluster};
use crate::cluster::apply::sizes::Change;
use crate::cluster::backend_quota::rule::quota_for_volume;
use crate::cluster::children::{Children, requested_bytes};
use crate::cluster::decide::step::{Plan, Step};
use crate::cluster::desired::Cluster;
use crate::cluster::manifests::{stateful_set, successor};
use crate::cluster::prepare::validate::{Limits, validate};
use crate::cluster::sizing::report::{LiveData, RestoreNeed, STORAGE_LIMITED, Volumes};
use crate::cluster::sizing::tests::{claim, growing};
use crate::conditions::condition;
use crate::values::quantity;

const TURN: SignedDuration = SignedDuration::from_mins(30);
/// The shortest time between two expansions of one volume.
const COOLDOWN: SignedDuration = SignedDuration::from_hours(6);

#[derive(Debug)]
pub(crate) struct Disk {
    pub(crate) requested_bytes: u64,
    pub(crate) capacity_bytes: u64,
    /// Whether the operator has noted the request as its own.
    is_raised: bool,
    /// The earliest time of the next expansion.
    ready_at: Timestamp,
}

#[derive(Debug)]
pub(crate) struct Cloud {
    pub(crate) object: QuorateCluster,
    /// The volumes, by the UID of their PVC.
    pub(crate) disks: BTreeMap<u64, Disk>,
    pub(crate) live_bytes: u64,
    /// The largest quota that the operator has given the members. These PVCs lack the record that keeps it from falling.
    pub(crate) quota_bytes: u64,
    /// The number of turns for which the API server refuses each expansion.
    pub(crate) refusing_turns: u32,
    /// Whether the latest reconcile has met such a refusal.
    pub(crate) has_refused: bool,
    set: Option<StatefulSet>,
    /// The hash of the pods' settings in the first reconcile.
    template: Option<String>,
    now: Timestamp,
}

impl Cloud {
    pub(crate) fn new(size: &str, max_size: &str) -> Self {
        Self {
            object: growing(size, Some(max_size)),
            disks: BTreeMap::new(),
            live_bytes: 0,
            quota_bytes: 0,
            refusing_turns: 0,
            has_refused: false,
            set: None,
            template: None,
            now: Timestamp::UNIX_EPOCH,
        }
    }

    /// Returns the reason of the condition `StorageLimited`.
    pub(crate) fn warning(&self) -> Option<&str> {
        Some(&self.object.status.as_ref()?.true_condition(STORAGE_LIMITED)?.reason)
    }

    /// Returns the size that the next PVC gets.
    pub(crate) fn template_bytes(&self) -> Option<u64> {
        requested_bytes(self.set.as_ref()?.spec.volume_claim_templates.as_ref()?.first()?)
    }

    fn claims(&self) -> Vec<PersistentVolumeClaim> {
        let of_disk = |disk: &Disk| {
            claim(&quantity(disk.requested_bytes), &quantity(disk.capacity_bytes), disk.is_raised)
        };
        self.disks.values().map(of_disk).collect()
    }

    // --- The operator ----------------------------------------------------------------------------------------------

    /// Does what a reconcile does before its step: changes the requests, and writes the status.
    pub(crate) fn reconcile(&mut self, world: &mut World) -> Cluster {
        let children =
            Children { set: self.set.clone(), claims: self.claims(), ..Children::default() };
        let cluster = validate(&self.object, Limits::of(&children, ""));
        assert_eq!(cluster.validation_errors, [] as [&str; 0], "{self:#?}");
        world.requests.is_resized = successor::is_outdated(&cluster, &children);

        // Another hash of the pods' settings would restart the members.
        let first_template = self.template.get_or_insert_with(|| cluster.desired.template.clone());
        assert_eq!(*first_template, cluster.desired.template, "the growth restarts the members");
        if let Some(smallest_bytes) = self.disks.values().map(|disk| disk.capacity_bytes).min() {
            assert_eq!(cluster.quota.bytes, quota_for_volume(smallest_bytes), "{self:#?}");
        }
        self.quota_bytes = self.quota_bytes.max(cluster.quota.bytes);

        self.has_refused = false;
        for (disk, claim) in self.disks.values_mut().zip(&children.claims) {
            // Kubernetes accepts only a request above the capacity.
            if Change::of(&cluster, claim).is_none()
                || cluster.sizes.storage_bytes <= disk.capacity_bytes
            {
                continue;
            }
            if self.refusing_turns > 0 {
                self.has_refused = true;
            } else {
                disk.requested_bytes = cluster.sizes.storage_bytes;
                disk.is_raised = true;
                let delay = TURN * world.rng.choice([0, 0, 0, 1, 12]).expect("the list has items");
                disk.ready_at = disk.ready_at.max(self.now + delay);
            }
        }

        let status = &self.object.status_or_default();
        let live =
            if world.serving() > 0 { LiveData::Bytes(self.live_bytes) } else { LiveData::Unknown };
        let volumes = Volumes {
            cluster: &cluster,
            children: &children,
            live,
            enforced_quota_bytes: Some(self.quota_bytes),
            status,
            now: self.now,
        };
        let finding = volumes.finding(self.has_refused.then_some("exceeded quota"));
        let limited = finding
            .map(|found| condition(&status.conditions, None, STORAGE_LIMITED, found, self.now));
        self.object.status = Some(ClusterStatus {
            storage: volumes.record(RestoreNeed::default()),
            conditions: limited.into_iter().collect(),
            ..ClusterStatus::default()
        });
        cluster
    }

    /// Gives the StatefulSet the template for PVCs that the planner's step has written.
    pub(crate) fn follow_step(&mut self, world: &World, cluster: &Cluster, plan: &Plan) {
        self.set = match (self.set.take(), plan) {
            _ if world.set.is_none() => None,
            (Some(old), Plan::Do(Step::RecreateSet)) => Some(successor::successor(cluster, &old)),
            (Some(old), _) => Some(old),
            (None, _) => serde_json::from_value(stateful_set(cluster, 3, 0)).ok(),
        };
    }

    // --- Kubernetes and the cloud ----------------------------------------------------------------------------------

    /// Provides a volume for each new PVC, and expands the volumes that are due.
    pub(crate) fn advance(&mut self, world: &World) {
        self.now += TURN;
        self.refusing_turns = self.refusing_turns.saturating_sub(1);
        self.disks.retain(|uid, _| world.claims.values().any(|claim| claim.uid == *uid));
        let template_bytes = self.template_bytes();
        for claim in world.claims.values() {
            self.disks.entry(claim.uid).or_insert_with(|| {
                let bytes = template_bytes.expect("only a StatefulSet creates PVCs");
                Disk {
                    requested_bytes: bytes,
                    capacity_bytes: bytes,
                    is_raised: false,
                    ready_at: self.now,
                }
            });
        }
        for disk in self.disks.values_mut() {
            if disk.capacity_bytes < disk.requested_bytes && disk.ready_at <= self.now {
                disk.capacity_bytes = disk.requested_bytes;
                disk.ready_at = self.now + COOLDOWN;
            }
        }
    }
}
