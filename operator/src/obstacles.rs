//! Finds out why a pod does not start. A failed request finds no obstacle, which only leaves a message or an offer out.
//!
//! Some causes appear only in Events. The API server has no index for them, so each request makes it read all Events of
//! the namespace. Every pod is pending for a while, so this module asks only about an object that is overdue.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use k8s_openapi::api::core::v1::{
    ContainerStateWaiting, LocalObjectReference, PersistentVolumeClaim, Pod, PodStatus, Secret,
};
use k8s_openapi::api::events::v1::Event;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::api::ListParams;
use kube::{Api, Client, Resource, ResourceExt as _};
use tokio::time::Instant;

use crate::job_state::{node_of, pod_condition};
use crate::objects::Find as _;
use crate::pods::Occurrence;
use crate::values::is_object_name;

/// A healthy pod may need this long to get its volumes and its sandbox.
const SETUP_TIME_MAX: SignedDuration = SignedDuration::from_secs(30);
/// A controller creates the pods of a new object within this time.
const CREATION_TIME_MAX: SignedDuration = SignedDuration::from_secs(10);

/// The shortest time between two reads of the Events of one PVC.
const CLAIM_READ_INTERVAL: Duration = Duration::from_mins(1);

/// The reasons of the Events with which the kubelet reports that a pod has its volumes and its sandbox.
const AFTER_SETUP: [&str; 4] = ["Pulling", "Pulled", "Created", "Started"];

async fn events(client: &Client, namespace: &str, selector: &str) -> Option<Vec<Occurrence>> {
    let events: Api<Event> = Api::namespaced(client.clone(), namespace);
    let read = |event: Event| {
        let repeated = event.series.map(|series| series.last_observed_time.0);
        let created = event.metadata.creation_timestamp;
        let time = event.deprecated_last_timestamp.or(created.clone())?.0;
        let last = repeated.unwrap_or(time);
        Some(Occurrence {
            uid: event.regarding.and_then(|object| object.uid).unwrap_or_default(),
            reason: event.reason?,
            note: event.note?,
            first: created.map_or(time, |created| created.0),
            last,
        })
    };
    let found = events.find_all(&ListParams::default().fields(selector)).await.ok()?;
    Some(found.into_iter().filter_map(read).collect())
}

/// Returns all Events of a pod, and of the earlier pods with its name.
pub(crate) async fn history(client: &Client, pod: &Pod) -> Option<Vec<Occurrence>> {
    let selector = format!("regarding.kind=Pod,regarding.name={}", pod.name_any());
    events(client, &pod.namespace()?, &selector).await
}

/// Returns whether a pod has had its node for long, but still lacks a volume or its sandbox. Only Events tell why.
pub(crate) fn is_setup_overdue(pod: &Pod, now: Timestamp) -> bool {
    let scheduled = pod_condition(pod, "PodScheduled").filter(|found| found.status == "True");
    let scheduled = scheduled.and_then(|found| found.last_transition_time.clone());
    let since = scheduled.or(pod.creation_timestamp());
    let has_waited = since.is_some_and(|since| now.duration_since(since.0) > SETUP_TIME_MAX);
    let has_sandbox =
        pod_condition(pod, "PodReadyToStartContainers").is_some_and(|found| found.status == "True");
    node_of(pod).is_some() && has_waited && !has_sandbox
}

fn is_older(object: &impl Resource, age: SignedDuration) -> bool {
    object.creation_timestamp().is_some_and(|time| Timestamp::now().duration_since(time.0) > age)
}

/// Returns the latest failure of the controller of an object, with its time. Only Events report that a quota or a policy
/// refuses a pod or a Job.
pub(crate) async fn warning(
    client: &Client,
    object: &impl Resource,
) -> Option<(Timestamp, String)> {
    if !is_older(object, CREATION_TIME_MAX) {
        return None;
    }
    let selector = format!("regarding.uid={},type=Warning", object.uid()?);
    let warnings = events(client, &object.namespace()?, &selector).await?.into_iter();
    // A CronJob also warns about harmless things, such as a Job that a user created from it.
    let failures = warnings.filter(is_failure);
    failures.map(|warning| (warning.last, warning.note)).max()
}

fn is_failure(event: &Occurrence) -> bool {
    event.reason.contains("Failed")
}

/// Returns why the PVC of a pod gets no volume, if the scheduler waits for a provisioner.
///
/// Only the PVC's Events name a missing StorageClass or the error of a provisioner. For any other pod without a node, the
/// scheduler's words are the whole cause.
pub(crate) async fn of_claim(
    client: &Client,
    pod: &Pod,
    claim: &PersistentVolumeClaim,
) -> Option<String> {
    let is_unbound = claim.spec.as_ref().is_some_and(|spec| spec.volume_name.is_none());
    let words = unscheduled(pod)?;
    let awaits_provisioner = words.contains("unbound immediate") || words.contains("VolumeBinding");
    if !(is_unbound && awaits_provisioner && is_older(pod, SETUP_TIME_MAX)) {
        return None;
    }
    let uid = claim.uid()?;
    if let Some((_, known)) = recent_claim_warnings().get(&uid) {
        return known.clone();
    }
    let found = warning(client, claim).await.map(|(_, note)| note);
    recent_claim_warnings().insert(uid, (Instant::now(), found.clone()));
    found
}

/// The time at which the Events of a PVC were read, and its warning, by the UID of the PVC.
type ClaimWarnings = BTreeMap<String, (Instant, Option<String>)>;

/// A waiting cluster is reconciled every few seconds. The warnings only fill a message, so they are kept in memory.
fn recent_claim_warnings() -> MutexGuard<'static, ClaimWarnings> {
    static WARNINGS: Mutex<ClaimWarnings> = Mutex::new(BTreeMap::new());
    let mut warnings = WARNINGS.lock().unwrap_or_else(PoisonError::into_inner);
    warnings.retain(|_, (read, _)| read.elapsed() < CLAIM_READ_INTERVAL);
    warnings
}

/// Returns why a pod is pending.
pub(crate) async fn of_pod(client: &Client, pod: &Pod) -> Option<String> {
    let status = pod.status.as_ref().filter(|status| status.phase.as_deref() == Some("Pending"))?;
    if let Some(waiting) = waiting(status) {
        let is_pulling = waiting.reason.as_ref().is_some_and(|reason| reason.contains("Image"));
        let missing = if is_pulling { missing_pull_secret(client, pod).await } else { None };
        return Some(missing.unwrap_or_default() + waiting.message.as_ref()?);
    }
    if !is_setup_overdue(pod, Timestamp::now()) {
        return unscheduled(pod).cloned();
    }
    let selector = format!("regarding.uid={}", pod.uid()?);
    lasting_failure(&events(client, &pod.namespace()?, &selector).await?).cloned()
}

/// Returns the words with which the scheduler finds no node for a pod.
fn unscheduled(pod: &Pod) -> Option<&String> {
    pod_condition(pod, "PodScheduled").filter(|found| found.status == "False")?.message.as_ref()
}

/// Returns the latest failure that a pod with a node has not overcome.
///
/// An Event stays for an hour, however soon its cause ends. And while the kubelet pulls an image, the pod's status may
/// look just as it does during a failed mount. So only a later Event shows that a failure is over.
fn lasting_failure(events: &[Occurrence]) -> Option<&String> {
    let ends = |failure: &Occurrence, event: &Occurrence| {
        let is_attached =
            failure.reason == "FailedAttachVolume" && event.reason == "SuccessfulAttachVolume";
        // Both notes name the volume in their first quotes.
        let is_same_volume = failure.note.split('"').nth(1) == event.note.split('"').nth(1);
        let is_progress = AFTER_SETUP.contains(&&*event.reason) || is_attached && is_same_volume;
        is_progress && event.last >= failure.last
    };
    let is_over = |failure: &Occurrence| {
        failure.reason == "FailedScheduling" || events.iter().any(|event| ends(failure, event))
    };
    let failures = events.iter().filter(|event| is_failure(event) && !is_over(event));
    failures.map(|failure| (failure.last, &failure.note)).max().map(|(_, note)| note)
}

fn waiting(status: &PodStatus) -> Option<&ContainerStateWaiting> {
    let mut containers =
        status.init_container_statuses.iter().chain(&status.container_statuses).flatten();
    containers.find_map(|it| {
        it.state.as_ref()?.waiting.as_ref().filter(|waiting| waiting.message.is_some())
    })
}

async fn missing_pull_secret(client: &Client, pod: &Pod) -> Option<String> {
    let namespace = pod.namespace()?;
    let secrets: Api<Secret> = Api::namespaced(client.clone(), &namespace);
    for LocalObjectReference { name } in pod.spec.as_ref()?.image_pull_secrets.as_ref()? {
        if !is_object_name(name) || secrets.find_metadata(name).await.ok()?.is_none() {
            return Some(format!(
                "the pull Secret {name} does not exist; create it in the namespace {namespace}: "
            ));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use kube::client::Body;
    use serde_json::{Value, from_value, json};

    use super::*;

    const NO_NODE: (&str, &str) = ("FailedScheduling", "0/3 nodes are available");
    const NO_MOUNT: (&str, &str) = ("FailedMount", r#"SetUp failed for volume "ca""#);
    const HELD: (&str, &str) = ("FailedAttachVolume", r#"Multi-Attach error for volume "pv1""#);
    const FREED: (&str, &str) = ("SuccessfulAttachVolume", r#"Attach succeeded for volume "pv1""#);
    const OTHER: (&str, &str) = ("SuccessfulAttachVolume", r#"Attach succeeded for volume "pv2""#);
    const NO_SANDBOX: (&str, &str) = ("FailedCreatePodSandBox", "no IP addresses available");
    const PULLING: (&str, &str) = ("Pulling", "Pulling image");

    fn ago(seconds: i64) -> Timestamp {
        Timestamp::now() - SignedDuration::from_secs(seconds)
    }

    /// Returns a client whose API server has these Events, the oldest first, and the number of its requests.
    fn serving(events: &[(&str, &str)]) -> (Client, Arc<AtomicUsize>) {
        let items = Vec::from_iter(events.iter().zip(0..).map(|((reason, note), at)| {
            json!({"metadata": {"creationTimestamp": ago(50 - at)}, "reason": reason, "note": note})
        }));
        let list = json!({"metadata": {}, "items": items}).to_string();
        let requests = Arc::new(AtomicUsize::new(0));
        let counter = requests.clone();
        let service = tower::service_fn(move |_: http::Request<Body>| {
            counter.fetch_add(1, Ordering::Relaxed);
            let response = http::Response::new(Body::from(list.clone().into_bytes()));
            std::future::ready(Ok::<_, Infallible>(response))
        });
        (Client::new(service, "shop"), requests)
    }

    fn metadata(age_s: i64) -> Value {
        json!({"name": "a", "namespace": "shop", "uid": "1", "creationTimestamp": ago(age_s)})
    }

    fn pending(age_s: i64, node: Option<&str>, conditions: Value) -> Pod {
        let spec = json!({"containers": [], "nodeName": node});
        let status = json!({"phase": "Pending", "conditions": conditions});
        from_value(json!({"metadata": metadata(age_s), "spec": spec, "status": status})).unwrap()
    }

    fn scheduled(ago_s: i64) -> Value {
        json!({"type": "PodScheduled", "status": "True", "lastTransitionTime": ago(ago_s)})
    }

    fn without_node(age_s: i64, message: &str) -> Pod {
        let refusal = json!({"type": "PodScheduled", "status": "False", "message": message});
        pending(age_s, None, json!([refusal]))
    }

    #[tokio::test]
    async fn failure_that_a_pod_has_overcome_is_no_obstacle() {
        let pod = pending(90, Some("n"), json!([scheduled(60)]));
        for (events, expected) in [
            (&[NO_NODE][..], None),
            (&[NO_NODE, PULLING], None),
            (&[NO_MOUNT, NO_SANDBOX, PULLING], None),
            (&[HELD, FREED], None),
            (&[NO_MOUNT, NO_NODE], Some(NO_MOUNT.1)),
            (&[NO_MOUNT, FREED], Some(NO_MOUNT.1)),
            (&[HELD, OTHER], Some(HELD.1)),
            (&[NO_MOUNT, PULLING, NO_SANDBOX], Some(NO_SANDBOX.1)),
        ] {
            assert_eq!(of_pod(&serving(events).0, &pod).await.as_deref(), expected, "{events:?}");
        }
    }

    #[tokio::test]
    async fn no_events_are_read_for_a_pod_that_is_young_or_has_no_node() {
        let (client, requests) = serving(&[NO_MOUNT]);
        let sandbox = json!({"type": "PodReadyToStartContainers", "status": "True"});
        for (pod, expected) in [
            (pending(5, Some("n"), json!([])), None),
            (pending(900, Some("n"), json!([scheduled(5)])), None),
            (pending(900, Some("n"), json!([scheduled(900), sandbox])), None),
            (pending(900, None, json!([])), None),
            (without_node(900, "no node fits"), Some("no node fits")),
        ] {
            assert_eq!(of_pod(&client, &pod).await.as_deref(), expected, "{pod:?}");
        }
        assert_eq!(requests.load(Ordering::Relaxed), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn events_of_a_pvc_are_read_once_a_minute_and_only_for_an_overdue_provisioner() {
        const UNBOUND: &str = "pod has unbound immediate PersistentVolumeClaims";
        let (client, requests) = serving(&[("ProvisioningFailed", "no such class")]);
        let claim = from_value(json!({"metadata": metadata(900), "spec": {}})).unwrap();
        for pod in [
            without_node(900, "Insufficient cpu"),
            without_node(900, "didn't find available persistent volumes to bind"),
            without_node(5, UNBOUND),
        ] {
            assert_eq!(of_claim(&client, &pod, &claim).await, None);
        }
        assert_eq!(requests.load(Ordering::Relaxed), 0);
        for (pause_s, expected_requests) in [(0, 1), (59, 1), (2, 2)] {
            tokio::time::advance(Duration::from_secs(pause_s)).await;
            let cause = of_claim(&client, &without_node(900, UNBOUND), &claim).await;
            assert_eq!(cause.as_deref(), Some("no such class"));
            assert_eq!(requests.load(Ordering::Relaxed), expected_requests);
        }
    }
}
