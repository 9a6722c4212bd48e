//! Tells planned work from a failure, and chooses the phase that `kubectl get` shows.
//!
//! Members are also missing while the operator restarts, starts or adds them. Such routine work must not make the
//! cluster `Degraded`, or each update would raise an alert. It counts as a problem only if it fails or takes too long.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::{SignedDuration, Timestamp};

use super::members::{absent_joiners, awaits_probe, member_status};
use super::problems::problem;
use super::situation::Situation;
use crate::api::v1alpha1::BootstrapPhase::Running;
use crate::api::v1alpha1::{ClusterStatus, Hold};
use crate::cluster::decide::step::{Plan, Step};
use crate::cluster::decide::wait::Wait;
use crate::cluster::observed::{Disk, Pod};

/// The phase until all members serve for the first time.
pub(super) const CREATING: &str = "Creating";

pub(super) const SCALING: &str = "Scaling";

/// The phase while all members start as planned: after a hibernation, or on restored data.
pub(super) const STARTING: &str = "Starting";
/// The time that a pod may take to end, or to start, before a planned restart counts as a problem.
const RESTART_TIME_MAX: SignedDuration = SignedDuration::from_mins(5);

/// The time in which a new pod usually gets its node and its volume. Until then, the status names an obstacle but does
/// not report the cluster as degraded.
const SCHEDULING_TIME_MAX: SignedDuration = SignedDuration::from_secs(30);

/// The time in which the pod of a promoted member becomes ready.
const PROBE_TIME_MAX: SignedDuration = SignedDuration::from_mins(1);

/// The time for which a healthy cluster may refuse a change of its member list.
const MEMBERSHIP_REFUSAL_TIME_MAX: SignedDuration = SignedDuration::from_secs(15);

/// Returns whether a refusal of this step is no news yet.
///
/// The leader refuses to add or remove a member until the others have been connected for 5 s, and to promote a learner
/// until it has caught up. `status.operation.error` has the refusal from the start.
pub(super) fn is_refusal_usual(Situation { old, now, .. }: &Situation, step: &Step) -> bool {
    let is_recent = |since: &Time| now.duration_since(since.0) < MEMBERSHIP_REFUSAL_TIME_MAX;
    matches!(step, Step::AddLearner { .. } | Step::Promote { .. } | Step::RemoveMember { .. })
        && old.refused_since.as_ref().is_none_or(is_recent)
}

/// Returns whether a cluster is still being created, so that its members are expected to be missing.
///
/// A refused spec or a hold replaces the phase `Creating`. If the cluster has no ID by then, it has never formed, and its
/// creation goes on once the user has corrected the spec or ended the hold.
pub(super) fn is_new(old: &ClusterStatus) -> bool {
    let Some(phase) = old.phase.as_deref() else { return true };
    let is_interrupted = phase == "Refused" || Hold::ALL.iter().any(|hold| hold.reason() == phase);
    phase == CREATING || is_interrupted && old.cluster_id.is_none()
}

/// Returns whether members restart as planned: pods get a new template, and only the restarted member is missing.
///
/// This shapes only the status. The planner has its own gate for the next restart.
pub(super) fn is_restarting(situation: &Situation) -> bool {
    let Situation { cluster, observed, plan, now, old, remarks, .. } = situation;
    let desired = &cluster.desired.template;
    let is_rolling = observed.set.as_ref().is_some_and(|set| set.settled_template.is_some())
        || observed.pods.values().any(|pod| pod.template != *desired)
        || matches!(plan, Plan::Wait(Wait::Updated { .. }));
    let is_held = plan.is_held() || problem(situation).is_some();
    // A roll waits for every pod, also for a pod that has no voter yet.
    if !is_rolling || is_held || !observed.has_quorum || absent_joiners(situation).next().is_some()
    {
        return false;
    }
    let mut missing = observed.voters().filter(|voter| !member_status(situation, voter).healthy);
    let Some(member) = missing.next() else { return true };
    // A cluster that is already degraded stays so until the member serves. Otherwise a crash loop would look like a
    // series of planned restarts.
    if missing.next().is_some() || old.is("Degraded") {
        return false;
    }
    let is_recent = |time: Timestamp| now.duration_since(time) < RESTART_TIME_MAX;
    let is_step_recent = old.operation.as_ref().is_none_or(|step| is_recent(step.since.0));
    match member.ordinal.and_then(|ordinal| observed.pods.get(&ordinal)) {
        None => is_step_recent && remarks.obstacle.is_none(),
        Some(pod) if pod.is_terminating => is_step_recent && pod.node_lost_since.is_none(),
        Some(pod) => {
            let has_failed = pod.obstacle.is_some() || pod.disk != Disk::Fine;
            is_from_roll(situation, pod) && !has_failed && is_recent(pod.created_at)
        }
    }
}

/// Returns whether a pod exists because the operator has restarted its member with new settings.
///
/// The desired template can change while such a pod starts: a user edits the spec again, or a TLS switch reaches its next
/// stage. The pod is then outdated already, but it still differs from the template that the members had before the roll.
fn is_from_roll(situation: &Situation, pod: &Pod) -> bool {
    let set = situation.observed.set.as_ref();
    let before_roll = set.map(|set| set.settled_template.as_ref().unwrap_or(&set.template));
    pod.template == situation.cluster.desired.template
        || before_roll.is_some_and(|template| pod.template != *template)
}

/// Returns whether the operator has stopped all members, and they return without an obstacle.
pub(super) fn is_starting(situation: &Situation) -> bool {
    let Situation { cluster, observed, plan, now, old, remarks, .. } = situation;
    let was_stopped = matches!(old.phase.as_deref(), Some("Hibernated" | "Restoring" | STARTING))
        || matches!(
            plan,
            Plan::Wait(Wait::Switching { .. } | Wait::Bootstrapping { phase: Running, .. })
        );
    let progressing =
        old.conditions.iter().find(|found| found.type_ == "Progressing" && found.status == "True");
    let is_overdue = progressing
        .is_some_and(|found| now.duration_since(found.last_transition_time.0) >= RESTART_TIME_MAX);
    let has_failed = |pod: &Pod| {
        let is_new = now.duration_since(pod.created_at) < SCHEDULING_TIME_MAX;
        pod.disk != Disk::Fine
            || pod.node_lost_since.is_some()
            || remarks.obstacle.is_some() && !is_new
    };
    let has_problem = is_overdue || old.is("Degraded") || observed.pods.values().any(has_failed);
    was_stopped && !cluster.desired.hibernated && !plan.is_held() && !has_problem
}

/// Returns whether the cluster grows, shrinks or replaces a working member as planned: all voters work, and only a
/// promoted pod may be unready.
pub(super) fn is_scaling(situation: &Situation) -> bool {
    let Situation { cluster, observed, plan, now, old, .. } = situation;
    let desired = cluster.desired.replicas;
    let is_resized = old.phase.as_deref() == Some(SCALING)
        || observed.set.as_ref().is_some_and(|set| set.replicas != desired)
        || observed.claims.range(desired..).next().is_some();
    let is_planned = match plan {
        Plan::Do(Step::RemoveMember { id, .. }) if cluster.desired.replace_member == Some(*id) => {
            true
        }
        Plan::Do(Step::RemoveMember { ordinal, .. }) if *ordinal < desired => false,
        _ => is_resized,
    };
    let is_step_recent = old.operation.as_ref().is_some_and(|step| {
        step.error.is_none() && now.duration_since(step.since.0) < PROBE_TIME_MAX
    });
    let works = observed.has_quorum && observed.voters().all(|voter| observed.is_healthy(voter));
    is_planned && works && (is_step_recent || !awaits_probe(situation))
}

/// Returns whether a lasting obstacle keeps a member from joining. A new cluster may still wait for new nodes.
pub(super) fn is_stuck(situation: &Situation, is_new: bool) -> bool {
    // In a replacement, the old pod exits until it is deleted, and Kubernetes refuses the new pod until the old PVC is gone.
    let is_replacing = situation.cluster.desired.replace_member.is_some() && is_scaling(situation);
    let is_step_recent = situation.old.operation.as_ref().is_some_and(|step| {
        situation.now.duration_since(step.since.0) < SCHEDULING_TIME_MAX && step.error.is_none()
    });
    if is_replacing && is_step_recent {
        return false;
    }
    let patience = if is_new { RESTART_TIME_MAX } else { SCHEDULING_TIME_MAX };
    absent_joiners(situation).any(|pod| match pod {
        Some(pod) => {
            let has_obstacle = pod.obstacle.is_some() || situation.remarks.obstacle.is_some();
            has_obstacle
                && !pod.is_terminating
                && situation.now.duration_since(pod.created_at) >= patience
        }
        // Kubernetes has tried to create the pod, and a quota or a policy has refused it.
        None => {
            situation.remarks.obstacle.is_some()
                && situation.observed.pods.values().all(|pod| pod.is_running)
        }
    })
}

/// Returns the word that `kubectl get` shows.
pub(super) fn phase(situation: &Situation, is_ready: bool, is_available: bool) -> &'static str {
    let desired = &situation.cluster.desired;
    match situation.plan {
        _ if !situation.cluster.validation_errors.is_empty() => "Refused",
        Plan::Wait(wait) if situation.plan.is_held() => wait.reason(),
        _ if desired.hibernated => "Hibernated",
        _ if is_ready => "Ready",
        Plan::Wait(Wait::Unreachable { .. }) => "Unknown",
        Plan::Wait(wait) if wait.is_about_setup() && !is_available => "Unknown",
        _ if !is_available => "NoQuorum",
        Plan::Do(Step::AddLearner { .. } | Step::Promote { .. } | Step::SetReplicas { .. })
        | Plan::Wait(Wait::Learner { .. } | Wait::Turn(_)) => SCALING,
        Plan::Do(Step::RemoveMember { .. } | Step::DeleteClaim { .. } | Step::DeletePod { .. })
        | Plan::Wait(Wait::Disk { .. }) => "Repairing",
        Plan::Do(_) | Plan::Wait(Wait::Updated { .. } | Wait::Controller) => "Updating",
        Plan::Wait(wait) if wait.is_about_setup() && !wait.needs_help() => "Updating",
        _ => "Degraded",
    }
}

/// Returns the phase of a cluster that is not degraded. `routine` is the phase of its planned work.
pub(super) fn calm_phase(phase: &'static str, routine: Option<&'static str>) -> &'static str {
    match (phase, routine) {
        (_, Some(routine @ STARTING)) | ("Degraded" | "Repairing", Some(routine)) => routine,
        ("Degraded", None) => "Updating",
        _ => phase,
    }
}
