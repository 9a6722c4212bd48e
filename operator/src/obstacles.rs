//! Finds out why a pod does not start. A failed request finds no obstacle, which only leaves a message or an offer out.

use k8s_openapi::api::core::v1::{
    ContainerStateWaiting, LocalObjectReference, Pod, PodStatus, Secret,
};
use k8s_openapi::api::events::v1::Event;
use k8s_openapi::jiff::Timestamp;
use kube::api::ListParams;
use kube::{Api, Client, Resource, ResourceExt as _};

use crate::objects::Find as _;
use crate::pods::Occurrence;
use crate::values::is_object_name;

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

/// Returns the latest warning about a failure of an object, with its time. Only Events report refusals by quotas and
/// policies, and failed mounts.
pub(crate) async fn warning(
    client: &Client,
    object: &impl Resource,
) -> Option<(Timestamp, String)> {
    let selector = format!("regarding.uid={},type=Warning", object.uid()?);
    let warnings = events(client, &object.namespace()?, &selector).await?.into_iter();
    // A CronJob also warns about harmless things, such as a Job that a user created from it.
    let failures = warnings.filter(|warning| warning.reason.contains("Failed"));
    failures.map(|warning| (warning.last, warning.note)).max()
}

/// Returns why a pod is pending.
pub(crate) async fn of_pod(client: &Client, pod: &Pod) -> Option<String> {
    let status = pod.status.as_ref().filter(|status| status.phase.as_deref() == Some("Pending"))?;
    if let Some(waiting) = waiting(status) {
        let is_pulling = waiting.reason.as_ref().is_some_and(|reason| reason.contains("Image"));
        let missing = if is_pulling { missing_pull_secret(client, pod).await } else { None };
        return Some(missing.unwrap_or_default() + waiting.message.as_ref()?);
    }
    let conditions = status.conditions.as_deref().unwrap_or_default();
    match conditions.iter().find(|found| found.type_ == "PodScheduled" && found.status == "False") {
        Some(unscheduled) => unscheduled.message.clone(),
        None => Some(warning(client, pod).await?.1),
    }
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
