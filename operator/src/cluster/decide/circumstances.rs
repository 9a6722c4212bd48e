//! Collects the facts of a decision that follow from the cluster's Kubernetes objects, and not from its members.

use std::collections::BTreeSet;

use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;

use super::gate::Gate;
use super::growth;
use super::wait::Wait;
use crate::api::keys::{ADOPTED_FROM, SEPARATE_COPY};
use crate::api::v1alpha1::QuorateCluster;
use crate::cluster::children::{Children, UnboundClaims};
use crate::cluster::inventory::Replacement;
use crate::cluster::manifests::{self, successor};
use crate::cluster::observed::Ordinal;
use crate::cluster::state::{Applied, Observation, Subject};

/// The facts and settings of a decision besides those in `Observed` and `DesiredMembers`.
///
/// The planner's model test builds this value itself, so give a new field a value there too.
#[derive(Clone, Debug, Default)]
pub(crate) struct Circumstances {
    /// The start of the latest step, if another operator process recorded that step.
    pub(crate) foreign_step_since: Option<Timestamp>,
    /// Whether the StatefulSet has an outdated PVC template, and a dry run shows that the operator can recreate it.
    pub(crate) is_set_outdated: bool,
    /// Whether `separate-copy` names the cluster from which the PVCs came.
    pub(crate) is_separation_asked: bool,
    /// The other namespace in which the members last ran, according to the objects.
    pub(crate) origin: Option<String>,
    /// Whether the existing members must restart before new members can join with the desired settings.
    pub(crate) must_roll_first: bool,
    pub(crate) replacement: Replacement,
    /// The reason to wait if the member list comes from a [rolled-back](super::rollback) disk.
    pub(crate) rollback: Option<Wait>,
    /// The PVCs that were rolled back, and may have the only copy of some writes.
    pub(crate) own_writes: BTreeSet<Ordinal>,
    /// The pods for which Kubernetes has found no node, or could not mount the volume, for longer than `repair.after`.
    pub(crate) blocked: BTreeSet<Ordinal>,
    /// Whether the next PVC would get another StorageClass than the spec names.
    pub(crate) is_class_outdated: bool,
    pub(crate) unbound: UnboundClaims,
    pub(crate) gate: Gate,
}

impl Circumstances {
    /// `operator` is the identity of this operator process.
    pub(crate) fn of(
        subject: &Subject,
        seen: &Observation,
        applied: &Applied,
        operator: &str,
    ) -> Self {
        let Subject { object, children, cluster } = subject;
        let operation = object.status.as_ref().and_then(|status| status.operation.as_ref());
        let foreign = operation.filter(|operation| operation.by != operator);
        Self {
            foreign_step_since: foreign.map(|operation| operation.since.0),
            is_set_outdated: applied.is_set_outdated,
            is_class_outdated: children
                .set
                .as_ref()
                .is_some_and(|set| successor::has_other_class(cluster, set)),
            unbound: children.unbound(),
            gate: seen.start.gate.clone(),
            is_separation_asked: is_separation_asked(object, children),
            origin: children.origin(&cluster.namespace),
            must_roll_first: must_roll_first(subject),
            own_writes: seen.rolled_back.keys().copied().collect(),
            blocked: seen
                .outages
                .overdue
                .iter()
                .filter(|(_, pod)| pod.is_blocked)
                .map(|(ordinal, _)| *ordinal)
                .collect(),
            replacement: seen.replacement.clone(),
            rollback: seen
                .rollback
                .as_ref()
                .map(|rollback| rollback.wait(cluster, children.generation())),
        }
    }
}

/// Returns whether the cluster must roll before it grows. [`growth`] explains each reason.
fn must_roll_first(Subject { children, cluster, .. }: &Subject) -> bool {
    let template = manifests::template(cluster, children.generation());
    let desired = cluster.spec.common_metadata.added_to(&template);
    let is_obstructed =
        children.working_template().is_some_and(|old| growth::is_obstructed(&old, &desired));
    is_obstructed || successor::is_outdated(cluster, children) || children.out_of_memory().is_some()
}

/// Returns whether `separate-copy` names the cluster from which these PVCs came, and not that of an earlier copy.
fn is_separation_asked(object: &QuorateCluster, children: &Children) -> bool {
    let mut formers =
        children.claims.iter().filter_map(|claim| claim.annotations().get(ADOPTED_FROM));
    formers.any(|uid| Some(uid) == object.annotations().get(SEPARATE_COPY))
}
