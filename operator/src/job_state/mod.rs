//! Says what a Job and its pods amount to. Pure. Every controller and the plugin read a Job through this module.
//!
//! The conditions `Complete` and `Failed` do not suffice. Since Kubernetes 1.31, a Job gets them only when none of its
//! pods terminates any more, and shows `SuccessCriteriaMet` or `FailureTarget` until then. A pod on an unreachable node
//! terminates until that node returns, which may be never. Such a Job would block its CronJob for good.
//!
//! ```text
//! Waiting <-> Running -> Stopping -> Ended
//!                |           |
//!                v           v
//!          HeldBySidecar  Stranded        Kubernetes would not end these, so the caller records the result and deletes the Job
//! ```
//!
//! # A lost pod may still run
//!
//! An unreachable node may only be cut off from the API server, and a frozen one may wake up hours later. Deleting a
//! stranded Job neither stops nor removes its pod. That is safe, because each command tolerates such a late pod:
//!
//! - **A save** writes a file name that only its own Job uses, and replaces no file. So a late save finds the snapshot
//!   of the retry and accepts it, or it stores a valid snapshot that no record lists.
//! - **A deletion** removes a name that is never used again, and whose record no longer counts as a backup. It prunes an
//!   archive only after it has announced its victims and listed the archive again.
//! - **A verification or a check** only reads.
//!
//! **A restore** is the exception, because it writes to a PVC. A retry within the Job waits for the lock of the data
//! directory, but on a file system like NFS, the lock of a frozen pod expires. So while the lost pod exists, the operator
//! starts no other Job on that PVC, and [no member either](JobState::end_of_restore).
//!
//! # Retries
//!
//! Kubernetes counts an evicted pod as a failure. A `podFailurePolicy` could exempt evictions, but Kubernetes then
//! replaces no pod until that pod has terminated, so a lost node would stop the retry too. Our Jobs therefore have a high
//! `backoffLimit`, and the operator [lowers it](giving_up) once the command itself has failed three times.
//!
//! While the operator is down, a failing Job therefore makes up to eleven attempts. The restore of
//! `fromNewest` is the exception: it has one pod for each Job, and the operator starts the next Job
//! after a minute.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use k8s_openapi::api::batch::v1::{Job, JobCondition};
use k8s_openapi::api::core::v1::{
    ContainerStateTerminated, ContainerStatus, Node, Pod, PodCondition,
};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::ResourceExt as _;
use serde_json::{Value, json};

use crate::backup::job::{COMMAND_RETRIES_MAX, CONTAINER};

/// A sidecar that ends by itself does so within this time.
const SIDECAR_PATIENCE: SignedDuration = SignedDuration::from_secs(15);
/// A cluster autoscaler adds a node within this time.
pub(crate) const NODE_PATIENCE: SignedDuration = SignedDuration::from_mins(10);

/// The names of the nodes that are [not ready](unready_since).
pub(crate) type LostNodes = BTreeSet<String>;

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct JobState {
    pub(crate) phase: JobPhase,
    /// Set exactly if the result is [`End::Failed`].
    pub(crate) failure: Option<JobFailure>,
    /// Whether the command has used up its attempts, but Kubernetes would start more. See [`giving_up`].
    pub(crate) is_exhausted: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) enum JobPhase {
    Waiting(JobWait),
    #[default]
    Running,
    /// The result is known. A pod still terminates, and its kubelet will confirm that it has stopped.
    Stopping(End),
    /// The result is known, and all remaining pods terminate on lost nodes.
    Stranded(End),
    /// The command has exited, but an injected container keeps its pod running.
    HeldBySidecar(End),
    /// Kubernetes has ended the Job.
    Ended(End),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum JobWait {
    /// The Job has no current pod. It pauses between two attempts, or a quota or a policy refuses its pod.
    Pod,
    /// The scheduler has found no node for a young pod. That is routine beside an autoscaler, and deserves no warning.
    NewNode,
    /// The pod has long had no node, or it waits for a volume or for its image.
    Start,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    Complete,
    Failed,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum JobFailure {
    /// A pod has failed by itself, and its last words say why.
    Command,
    /// All pods were evicted, deleted or lost with their nodes. That says nothing about the Job's work.
    Disruption,
    Deadline,
    /// Only the Job's condition has a reason.
    Other,
}

impl JobState {
    /// `pods` are those of the Job, the oldest first.
    pub(crate) fn of(job: &Job, pods: &[Pod], lost: &LostNodes, now: Timestamp) -> Self {
        let phase = phase(job, pods, lost, now);
        let own_failures = pods.iter().filter(|pod| has_failed_by_itself(pod)).count();
        let reason =
            failure_condition(job).map(|found| found.reason.as_deref().unwrap_or_default());
        let failure = (phase.result() == Some(End::Failed)).then_some(match reason {
            Some("DeadlineExceeded") => JobFailure::Deadline,
            _ if own_failures > 0 => JobFailure::Command,
            Some("BackoffLimitExceeded") | None => JobFailure::Disruption,
            Some(_) => JobFailure::Other,
        });

        // The operator may see the third failure late. An attempt that runs by then may still succeed, so let it finish.
        let limit = job.spec.as_ref().and_then(|spec| spec.backoff_limit);
        let is_exhausted = matches!(phase, JobPhase::Waiting(_))
            && own_failures > COMMAND_RETRIES_MAX.into()
            && limit > Some(COMMAND_RETRIES_MAX.into());
        Self { phase, failure, is_exhausted }
    }

    /// Returns the state of a Job whose pods were not read. Only its end is reliable.
    pub(crate) fn without_pods(job: &Job) -> Self {
        let end = end_of(job);
        Self {
            phase: end.map_or(JobPhase::Running, JobPhase::Ended),
            failure: (end == Some(End::Failed)).then_some(JobFailure::Other),
            is_exhausted: false,
        }
    }

    /// Returns the result, once the caller may act on it. A pod that stops on a healthy node is worth the wait.
    pub(crate) fn end(&self) -> Option<End> {
        self.phase.result().filter(|_| !matches!(self.phase, JobPhase::Stopping(_)))
    }

    /// Returns the result of a Job that fills a PVC. A success does not count while a lost pod may still write there.
    pub(crate) fn end_of_restore(&self) -> Option<End> {
        self.end().filter(|_| self.phase != JobPhase::Stranded(End::Complete))
    }

    /// Returns whether the Job has a result, but Kubernetes would never end it. The caller deletes such a Job after it has
    /// recorded the result. The header of this module says why that is safe.
    pub(crate) fn never_ends(&self) -> bool {
        matches!(self.phase, JobPhase::Stranded(_) | JobPhase::HeldBySidecar(_))
    }

    pub(crate) fn is_stranded(&self) -> bool {
        matches!(self.phase, JobPhase::Stranded(_))
    }

    pub(crate) fn awaits_new_node(&self) -> bool {
        self.phase == JobPhase::Waiting(JobWait::NewNode)
    }

    /// Describes a failure that the last words of a pod would not explain.
    pub(crate) fn describe_failure(&self, job: &Job, pods: &[Pod]) -> Option<String> {
        if self.failure? != JobFailure::Disruption {
            return failure_condition(job)?.message.clone();
        }
        let lost = pods.iter().rfind(|pod| is_unfinished(pod)).filter(|_| self.is_stranded());
        let count = job.status.as_ref().and_then(|status| status.failed).unwrap_or(0);
        let text = match lost.and_then(|pod| Some((pod.name_any(), node_of(pod)?))) {
            Some((pod, node)) => {
                return Some(format!("the pod {pod} was lost with the node {node}"));
            }
            None if count > 1 => format!("the Job's pod was evicted or deleted {count} times"),
            None => "the Job's pod was evicted or deleted".to_owned(),
        };
        // The kubelet says which resource its node has lacked, and the Job itself may have used that resource up.
        let cause = pods.iter().rev().find_map(|pod| pod.status.as_ref()?.message.as_ref());
        Some(cause.map(|cause| format!("{text}: {cause}")).unwrap_or(text))
    }
}

impl JobPhase {
    fn result(self) -> Option<End> {
        match self {
            Self::Waiting(_) | Self::Running => None,
            Self::Stopping(end)
            | Self::Stranded(end)
            | Self::HeldBySidecar(end)
            | Self::Ended(end) => Some(end),
        }
    }
}

fn phase(job: &Job, pods: &[Pod], lost: &LostNodes, now: Timestamp) -> JobPhase {
    if let Some(end) = end_of(job) {
        return JobPhase::Ended(end);
    }
    let remaining = Vec::from_iter(pods.iter().filter(|pod| is_unfinished(pod)));
    let is_stranded =
        |pod: &&Pod| is_terminating(pod) && node_of(pod).is_some_and(|node| lost.contains(node));
    let are_stranded = !remaining.is_empty() && remaining.iter().all(is_stranded);
    let announced = first_end(job, ["SuccessCriteriaMet", "FailureTarget"]);
    // Kubernetes neither counts nor replaces a terminating pod of such a Job, so the Job would wait for its deadline.
    let awaits_termination =
        job.spec.as_ref().is_some_and(|spec| spec.pod_failure_policy.is_some());
    match announced {
        Some(end) if are_stranded => return JobPhase::Stranded(end),
        Some(end) => return JobPhase::Stopping(end),
        None if are_stranded && awaits_termination => return JobPhase::Stranded(End::Failed),
        None => {}
    }
    if let Some(end) = pods.last().and_then(|pod| end_beside_sidecar(pod, now)) {
        return JobPhase::HeldBySidecar(end);
    }
    match current_pod(pods) {
        Some(pod) if awaits_new_node(pod, now) => JobPhase::Waiting(JobWait::NewNode),
        Some(pod) if has_phase(pod, "Pending") => JobPhase::Waiting(JobWait::Start),
        Some(_) => JobPhase::Running,
        // The Job controller has yet to notice the success.
        None if pods.iter().any(|pod| has_phase(pod, "Succeeded")) => JobPhase::Running,
        None => JobPhase::Waiting(JobWait::Pod),
    }
}

/// Returns how Kubernetes has ended a Job. Until then, its CronJob starts no other Job.
pub(crate) fn end_of(job: &Job) -> Option<End> {
    first_end(job, ["Complete", "Failed"])
}

fn first_end(job: &Job, [success, failure]: [&str; 2]) -> Option<End> {
    let complete = condition(job, success).map(|_| End::Complete);
    complete.or(condition(job, failure).map(|_| End::Failed))
}

/// Returns a condition of a Job, if it is true.
pub(crate) fn condition<'a>(job: &'a Job, type_: &str) -> Option<&'a JobCondition> {
    let conditions = job.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|found| found.type_ == type_ && found.status == "True")
}

fn failure_condition(job: &Job) -> Option<&JobCondition> {
    condition(job, "Failed").or(condition(job, "FailureTarget"))
}

/// Returns the merge patch that makes Kubernetes fail an exhausted Job.
///
/// Unlike a deletion, this keeps the pods with their logs, and the Job as the record of its failure. With the resource
/// version, the patch spares a Job that has started another pod since it was read.
pub(crate) fn giving_up(job: &Job) -> Value {
    json!({
        "metadata": {"uid": job.uid(), "resourceVersion": job.resource_version()},
        "spec": {"backoffLimit": COMMAND_RETRIES_MAX},
    })
}

// --- Pods ------------------------------------------------------------------------------------------------------------

/// Returns the pod that does the Job's work, or is about to. A pod on a lost node keeps its last status, so a
/// terminating pod that seems to run or to wait does not count.
pub(crate) fn current_pod(pods: &[Pod]) -> Option<&Pod> {
    pods.iter().rfind(|pod| is_unfinished(pod) && !is_terminating(pod))
}

/// Returns whether a container of a pod may run, now or later.
pub(crate) fn is_unfinished(pod: &Pod) -> bool {
    !has_phase(pod, "Succeeded") && !has_phase(pod, "Failed")
}

pub(crate) fn is_terminating(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some()
}

pub(crate) fn node_of(pod: &Pod) -> Option<&String> {
    pod.spec.as_ref()?.node_name.as_ref()
}

/// Returns the time since which a node has not been ready.
pub(crate) fn unready_since(node: &Node) -> Option<Timestamp> {
    let conditions = node.status.as_ref()?.conditions.as_ref()?;
    let ready = conditions.iter().find(|condition| condition.type_ == "Ready")?;
    let is_lost = ready.status != "True";
    ready.last_transition_time.as_ref().filter(|_| is_lost).map(|time| time.0)
}

/// Returns whether a pod has no node, and an autoscaler may still add one. This also holds for an archiver's pod.
pub(crate) fn awaits_new_node(pod: &Pod, now: Timestamp) -> bool {
    let Some(scheduled) = pod_condition(pod, "PodScheduled") else { return false };
    // No node would help a pod whose PVC is missing. The scheduler says so only in words.
    let words = scheduled.message.as_deref().unwrap_or_default();
    let lacks_claim = words.contains("persistentvolumeclaim \"") && words.contains("not found");
    let is_young =
        pod.creation_timestamp().is_some_and(|time| now.duration_since(time.0) < NODE_PATIENCE);
    scheduled.status == "False" && is_young && !lacks_claim
}

/// Returns whether Kubernetes has stopped a pod for a reason outside of that pod, so that its exit code means nothing.
///
/// A pod that exceeds its own limits gets no `DisruptionTarget`, and would do the same again.
pub(crate) fn is_disrupted(pod: &Pod) -> bool {
    let is_target = pod_condition(pod, "DisruptionTarget").is_some_and(|it| it.status == "True");
    // After a reboot of its node, the kubelet does not know how a container has ended.
    let reason = command_exit(pod).and_then(|exit| exit.reason.as_deref());
    let has_vanished = matches!(reason, Some("Unknown" | "ContainerStatusUnknown"))
        && pod.status.as_ref().is_some_and(|status| status.reason.is_none());
    is_terminating(pod) || is_target || has_vanished
}

fn has_failed_by_itself(pod: &Pod) -> bool {
    let has_failed =
        has_phase(pod, "Failed") || command_exit(pod).is_some_and(|exit| exit.exit_code != 0);
    has_failed && !is_disrupted(pod)
}

/// Returns how `quorate snapshot` has exited in a pod.
pub(crate) fn command_exit(pod: &Pod) -> Option<&ContainerStateTerminated> {
    let command = containers(pod).find(|container| container.name == CONTAINER)?;
    command.state.as_ref()?.terminated.as_ref()
}

pub(crate) fn containers(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten())
}

/// Returns how the command ended in a pod that another container keeps alive.
fn end_beside_sidecar(pod: &Pod, now: Timestamp) -> Option<End> {
    let exit = command_exit(pod)?;
    let has_sidecar = containers(pod)
        .any(|container| container.state.as_ref().is_some_and(|state| state.terminated.is_none()));
    let is_held =
        has_sidecar && now.duration_since(exit.finished_at.as_ref()?.0) > SIDECAR_PATIENCE;
    match exit.exit_code {
        0 => is_held.then_some(End::Complete),
        // Kubernetes replaces an evicted pod.
        _ => (is_held && !is_disrupted(pod)).then_some(End::Failed),
    }
}

fn has_phase(pod: &Pod, phase: &str) -> bool {
    pod.status.as_ref().and_then(|status| status.phase.as_deref()) == Some(phase)
}

pub(crate) fn pod_condition<'a>(pod: &'a Pod, type_: &str) -> Option<&'a PodCondition> {
    pod.status.as_ref()?.conditions.as_ref()?.iter().find(|found| found.type_ == type_)
}
