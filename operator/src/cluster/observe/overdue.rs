//! Finds the pods that have been down for longer than `repair.after`, and the reason why each does not run.

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::{Client, ResourceExt as _};

use crate::cluster::children::{is_ready, last_exit, ordinal_of, pod_condition, server_status};
use crate::cluster::state::{Outages, Overdue, Subject};
use crate::cluster::volume_failure::{History, VolumeFailure};
use crate::job_state::node_of;
use crate::obstacles;

/// A healthy pod may need this long to get its node and its volume, however short `repair.after` is.
const START_TIME_MAX: SignedDuration = SignedDuration::from_secs(30);

/// A cluster whose servers all run needs no request to Kubernetes.
pub(super) async fn find(client: &Client, subject: &Subject, now: Timestamp) -> Outages {
    let Subject { cluster, children, .. } = subject;
    let after = SignedDuration::try_from(cluster.desired.repair_after);
    let patience = after.unwrap_or(SignedDuration::MAX).max(START_TIME_MAX);
    let has_lasted = |since: &Timestamp| now.duration_since(*since) > patience;
    let mut outages = Outages::default();
    for pod in &children.pods {
        let Some(ordinal) = ordinal_of(&pod.name_any()) else { continue };
        let volume = volume_state(client, pod, children.claim_of(pod), now).await;
        outages.volume_failures.extend(volume.record.map(|record| (ordinal, record)));

        // A pod that is deleted again and again is always young, but the failure of its volume is not.
        let blockage = unscheduled(pod).or(volume.obstacle);
        let began = blockage.as_ref().map(|(began, _)| *began);
        let Some(unready) = unready_since(pod) else { continue };
        let since = began.map_or(unready, |began| began.min(unready));
        if !has_lasted(&since) {
            continue;
        }

        // Without a quorum, every pod has been unready for long. A survivor with the newest log must not count as lost
        // because one mount fails after a reboot, so the blockage itself must have lasted.
        let of_container = container_obstacle(pod);
        let is_blocked = of_container.is_none() && began.as_ref().is_some_and(has_lasted);
        let obstacle = match of_container.or(blockage.map(|(_, words)| words)) {
            None => obstacles::of_pod(client, pod).await,
            known => known,
        };
        let is_deleted = pod.metadata.deletion_timestamp.is_some();
        let finalizers = if is_deleted { pod.finalizers().to_vec() } else { Vec::new() };
        // While a finalizer holds the pod, no new pod tries the volume, which may work again.
        let is_blocked = is_blocked && finalizers.is_empty();
        outages.overdue.insert(ordinal, Overdue { since, obstacle, is_blocked, finalizers });
    }
    outages
}

#[derive(Default)]
struct VolumeState {
    /// The next record of the PVC.
    record: Option<VolumeFailure>,
    /// The time since which the volume keeps the pod from running, and the words of Kubernetes.
    obstacle: Option<(Timestamp, String)>,
}

async fn volume_state(
    client: &Client,
    pod: &Pod,
    claim: Option<&PersistentVolumeClaim>,
    now: Timestamp,
) -> VolumeState {
    let state = server_status(pod).and_then(|status| status.state.as_ref());
    let is_running = is_ready(pod) || state.is_some_and(|state| state.running.is_some());
    let Some(claim) = claim.filter(|_| !is_running) else { return VolumeState::default() };

    // An Event carries its own time, so a failure loses nothing if it is read late. But a volume that has already failed
    // is followed from pod to pod without a pause, or the advice in the status would vanish with each new pod.
    let noted = VolumeFailure::noted_on(claim);
    let is_followed = noted.is_some() && node_of(pod).is_some();
    let events = match is_followed || obstacles::is_setup_overdue(pod, now) {
        true => obstacles::history(client, pod).await,
        false => None,
    };
    let Some(events) = events else {
        // The unread Events may prove a mount, so the record stays but justifies nothing.
        return VolumeState { record: noted, obstacle: None };
    };
    let history = History { pod, claim, events: &events, now };
    let record = history.failure();
    let obstacle = record.clone().filter(|failure| history.is_obstacle(failure));
    VolumeState { record, obstacle: obstacle.map(|failure| (failure.since, failure.note)) }
}

fn unready_since(pod: &Pod) -> Option<Timestamp> {
    match pod_condition(pod, "Ready") {
        Some(ready) if ready.status == "True" => None,
        // A pod without a node has no such condition yet.
        ready => ready
            .and_then(|ready| ready.last_transition_time.clone())
            .or(pod.creation_timestamp())
            .map(|time| time.0),
    }
}

/// Returns why the kubelet cannot create the container, or why the server keeps exiting. Another image may mend both.
fn container_obstacle(pod: &Pod) -> Option<String> {
    let waiting = server_status(pod)?.state.as_ref()?.waiting.as_ref()?;
    let message = waiting.message.clone()?;
    last_exit(pod).or(Some(message))
}

/// Returns since when the scheduler finds no node for a pod, with the words of Kubernetes.
fn unscheduled(pod: &Pod) -> Option<(Timestamp, String)> {
    let scheduling = pod_condition(pod, "PodScheduled").filter(|found| found.status == "False")?;
    Some((scheduling.last_transition_time.as_ref()?.0, scheduling.message.clone()?))
}
