//! Reads from a cluster and its pods whether the operator's work is done, goes on, or is blocked.

use std::time::Duration;

use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodCondition};
use serde_json::Value;

use super::error::{Result, fail};
use super::kinds::{Kind as _, WithConditions as _, WithStatus as _};
use super::kubectl::Kubectl;
use super::text::ValueExt as _;
use super::wait::{BRIEF, LONG, OPERATOR, Poll};
use crate::api::keys::CLUSTER_LABEL;
use crate::api::reasons;
use crate::api::v1alpha1::{Hold, QuorateCluster};
use crate::job_state;

/// Returns whether a cluster has run, and has no quorum now.
pub(super) fn is_lost(cluster: &QuorateCluster) -> bool {
    let has_no_quorum = cluster.condition("Available").is_some_and(|found| found.status == "False");
    has_no_quorum && !id(cluster).is_empty()
}

/// With these reasons, and with that of each [`Hold`], the operator takes no step until a person acts.
const NEED_A_PERSON: &[&str] = &[
    reasons::ACCESS_DENIED,
    reasons::BOOTSTRAP_FAILED,
    reasons::BOOTSTRAP_IN_DOUBT,
    reasons::COPIED_VOLUMES,
    reasons::DISK_DELETED,
    reasons::DISKS_OF_ANOTHER_CLUSTER,
    reasons::HIBERNATED,
    reasons::NAME_TAKEN,
    reasons::OLD_RELEASE,
    reasons::PEER_URL_CHANGED,
    reasons::RESTORE_FAILED,
    reasons::SPEC_REFUSED,
    reasons::UNKNOWN_LEARNER,
    reasons::WAITING_FOR_BACKUP,
];
/// These reasons also appear for a moment during a restart.
const MAY_PASS: &[&str] = &[
    reasons::APPLY_FAILED,
    reasons::AUTH_PROBLEM,
    reasons::CERTIFICATE_PROBLEM,
    reasons::DISK_ROLLED_BACK,
    reasons::HANDSHAKE_FAILED,
    reasons::MEMBER_EXITED,
    reasons::MEMBER_UNREACHABLE,
    reasons::PROTECTING_QUORUM,
    reasons::QUORUM_LOST,
    reasons::RECONCILE_FAILED,
    reasons::TEMPLATE_EDITED,
    reasons::WAITING_FOR_PEERS,
];
/// A container that has restarted this often without getting ready will not get ready.
const RESTARTS_MAX: i32 = 3;

pub(crate) fn selector(name: &str) -> String {
    format!("{CLUSTER_LABEL}={name}")
}

pub(crate) fn job_selector(job: &str) -> String {
    format!("batch.kubernetes.io/job-name={job}")
}

/// Returns the pods of the members.
pub(crate) fn pods(kubectl: &Kubectl, name: &str) -> Result<Vec<Pod>> {
    kubectl.list(&selector(name))
}

/// Returns the ID in the status, or an empty text.
pub(crate) fn id(cluster: &QuorateCluster) -> &str {
    cluster.status().cluster_id.as_deref().unwrap_or_default()
}

pub(crate) fn is_leader(cluster: &QuorateCluster, pod: &Pod) -> bool {
    cluster.status().leader.as_deref() == Some(pod.name())
}

/// Returns whether the status describes the newest spec.
pub(crate) fn is_observed(cluster: &QuorateCluster) -> bool {
    cluster.status().observed_generation == cluster.metadata.generation
}

/// Returns the current state of a cluster that the command has seen before.
pub(crate) fn refresh(kubectl: &Kubectl, earlier: &QuorateCluster) -> Result<QuorateCluster> {
    match kubectl.find::<QuorateCluster>(earlier.name())? {
        Some(cluster) if cluster.uid() == earlier.uid() => Ok(cluster),
        _ => fail(format!("the cluster {} was deleted meanwhile", earlier.name())),
    }
}

/// Fails if the operator takes no step that restarts a member.
pub(crate) fn refuse_if_halted(kubectl: &Kubectl, cluster: &QuorateCluster) -> Result<()> {
    if let Some(hold) = cluster.spec.hold() {
        return refuse(kubectl, cluster.name(), hold.field());
    }
    refuse_if_hibernated(kubectl, cluster)
}

pub(crate) fn refuse_if_hibernated(kubectl: &Kubectl, cluster: &QuorateCluster) -> Result<()> {
    if cluster.spec.hibernated { refuse(kubectl, cluster.name(), "hibernated") } else { Ok(()) }
}

/// Fails if a cluster that is created from this manifest would not start. `subject` names that cluster in the error.
pub(crate) fn require_start(manifest: &Value, subject: &str) -> Result<()> {
    let fields = || Hold::ALL.iter().map(|hold| hold.field()).chain(["hibernated"]);
    if fields().any(|field| manifest.is_set(&format!("/spec/{field}"))) {
        let paths: Vec<String> = fields().map(|field| format!("spec.{field}")).collect();
        return fail(format!("{subject} must start; remove {} from the file", paths.join(" and ")));
    }
    Ok(())
}

fn refuse(kubectl: &Kubectl, name: &str, field: &str) -> Result<()> {
    fail(format!("the cluster {name} is {field}; first run `{}`", resuming(kubectl, name, field)))
}

/// Returns the command that turns `paused` or `hibernated` off.
pub(crate) fn resuming(kubectl: &Kubectl, name: &str, field: &str) -> String {
    kubectl.shown(&format!(r#"patch qc {name} --type=merge -p '{{"spec":{{"{field}":false}}}}'"#))
}

fn pod_condition<'a>(pod: &'a Pod, type_: &str) -> Option<&'a PodCondition> {
    pod.status().conditions.iter().flatten().find(|it| it.type_ == type_)
}

pub(crate) fn is_serving(pod: &Pod) -> bool {
    pod_condition(pod, "Ready").is_some_and(|it| it.status == "True") && !pod.is_terminating()
}

pub(crate) fn has_phase(pod: &Pod, phase: &str) -> bool {
    pod.status().phase.as_deref() == Some(phase)
}

pub(crate) fn container<'a>(pod: &'a Pod, name: &str) -> Option<&'a ContainerStatus> {
    pod.status().container_statuses.iter().flatten().find(|it| it.name == name)
}

pub(crate) fn runs(container: &ContainerStatus) -> bool {
    container.state.as_ref().is_some_and(|state| state.running.is_some())
}

pub(crate) fn silent_operator<T>() -> Poll<T> {
    let text = "the operator has not reacted yet; if it stays so, check that it runs and watches this namespace";
    Poll::Blocked(text.to_owned(), OPERATOR)
}

/// Returns `Done` once all desired members serve and no step is pending.
pub(crate) fn settling(cluster: &QuorateCluster, pods: &[Pod]) -> Poll<()> {
    if !is_observed(cluster) {
        return silent_operator();
    }
    let replicas = cluster.spec.replicas;
    let serving = pods.iter().filter(|pod| is_serving(pod)).count();
    let has_all =
        cluster.status().ready_members == replicas && i32::try_from(serving) == Ok(replicas);
    // An alarm keeps a cluster from being ready, but not from being restarted.
    let is_only_full =
        cluster.reason("Ready") == reasons::OUT_OF_SPACE && !cluster.is("Progressing");
    if has_all && (cluster.is("Ready") || is_only_full) {
        return Poll::Done(());
    }
    let holds = Hold::ALL.iter().map(|hold| hold.reason());
    let need_a_person: Vec<&str> = NEED_A_PERSON.iter().copied().chain(holds).collect();
    for (listed, patience) in [(&need_a_person[..], BRIEF), (MAY_PASS, LONG)] {
        let mut conditions = ["Ready", "Progressing"].iter().filter_map(|it| cluster.condition(it));
        if let Some(found) = conditions.find(|it| listed.contains(&it.reason.as_str())) {
            return Poll::Blocked(format!("{}: {}", found.reason, found.message), patience);
        }
    }
    let has_failed = cluster.status().operation.as_ref().is_some_and(|it| it.error.is_some());
    let message = cluster.message("Progressing").to_owned();
    match pods.iter().filter_map(obstacle).min_by_key(|(_, patience)| *patience) {
        Some((text, patience)) => Poll::Blocked(text, patience),
        None if has_failed => Poll::Blocked(message, LONG),
        None if cluster.is("Ready") => silent_operator(),
        None => Poll::Working(message),
    }
}

/// Returns the [`obstacle`] of the pod that is to do the work of a Job.
pub(crate) fn job_obstacle(pods: &[Pod]) -> Option<(String, Duration)> {
    obstacle(job_state::current_pod(pods)?)
}

/// Returns why a pod does not start, and the patience with that cause.
pub(crate) fn obstacle(pod: &Pod) -> Option<(String, Duration)> {
    let name = pod.name();
    if let Some(scheduled) = pod_condition(pod, "PodScheduled").filter(|it| it.status == "False") {
        let message = scheduled.message.as_deref().unwrap_or_default();
        return Some((format!("pod {name} has no node yet: {message}"), LONG));
    }
    let initializers = || pod.status().init_container_statuses.iter().flatten();
    // A sidecar among the init containers runs too, but it is ready.
    let is_initializing = initializers().any(|it| runs(it) && !it.ready);
    initializers().chain(pod.status().container_statuses.iter().flatten()).find_map(|container| {
        let waiting = container.state.as_ref()?.waiting.as_ref()?;
        let reason = waiting.reason.as_deref().unwrap_or_default();
        let message = waiting.message.as_deref().unwrap_or_default();
        if container.restart_count >= RESTARTS_MAX && reason == "CrashLoopBackOff" {
            let end = container.last_state.clone().and_then(|it| it.terminated).unwrap_or_default();
            let (code, why) = (end.exit_code, end.reason.unwrap_or_default());
            return Some((
                format!("pod {name} keeps exiting with code {code} ({why}); see its logs"),
                BRIEF,
            ));
        }
        let patience = match reason {
            "" | "CrashLoopBackOff" => return None,
            "PodInitializing" if is_initializing => return None,
            // A volume that cannot be mounted shows only in the pod's Events.
            "ContainerCreating" | "PodInitializing" => {
                return Some((format!("pod {name} is starting"), 2 * LONG));
            }
            "ErrImagePull" | "ImagePullBackOff" => OPERATOR,
            _ => BRIEF,
        };
        Some((format!("pod {name} cannot start: {reason}: {message}"), patience))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::plugin::kinds::tests::object;

    fn cluster(ready: &str, reason: &str) -> QuorateCluster {
        let conditions = json!([
            {"type": "Ready", "status": ready, "reason": reason, "message": "why"},
            {"type": "Progressing", "status": "False", "message": "step"},
        ]);
        let status = json!({"observedGeneration": 2, "readyMembers": 1, "conditions": conditions});
        object(json!({"metadata": {"generation": 2}, "spec": {"replicas": 1}, "status": status}))
    }

    #[test]
    fn outdated_status_is_never_done() {
        let pods =
            [object(json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}}))];
        let mut ready = cluster("True", "AllMembersServe");
        assert_eq!(settling(&ready, &pods), Poll::Done(()));
        assert_eq!(settling(&cluster("False", "OutOfSpace"), &pods), Poll::Done(()));
        assert_eq!(settling(&ready, &[]), silent_operator());
        ready.metadata.generation = Some(3);
        assert_eq!(settling(&ready, &pods), silent_operator());
    }

    #[test]
    fn obstacle_is_reported_with_its_cause() {
        let refused = Poll::Blocked("SpecRefused: why".to_owned(), BRIEF);
        assert_eq!(settling(&cluster("False", "SpecRefused"), &[]), refused);
        let rolling = cluster("False", "RestartingMember");
        assert_eq!(settling(&rolling, &[]), Poll::Working("step".to_owned()));
        let state = json!({"waiting": {"reason": "ImagePullBackOff", "message": "no such tag"}});
        let pod =
            json!({"metadata": {"name": "a"}, "status": {"containerStatuses": [{"state": state}]}});
        let text = "pod a cannot start: ImagePullBackOff: no such tag".to_owned();
        assert_eq!(settling(&rolling, &[object(pod)]), Poll::Blocked(text, OPERATOR));
    }

    #[test]
    fn running_init_container_is_no_obstacle() {
        let waiting = json!({"waiting": {"reason": "PodInitializing"}});
        for (state, is_blocked) in [(&json!({"running": {}}), false), (&waiting, true)] {
            let (init, main) = (json!([{"state": state}]), json!([{"state": waiting}]));
            let pod = json!({"status": {"initContainerStatuses": init, "containerStatuses": main}});
            assert_eq!(obstacle(&object(pod)).is_some(), is_blocked);
        }
    }
}
