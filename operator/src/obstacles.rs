//! Finds out why a pod does not start. The results only shape messages, so a failed request is ignored.

use k8s_openapi::api::core::v1::{
    ContainerStateWaiting, LocalObjectReference, Pod, PodStatus, Secret,
};
use k8s_openapi::api::events::v1::Event;
use k8s_openapi::jiff::Timestamp;
use kube::api::ListParams;
use kube::{Api, Client, Resource, ResourceExt as _};

use crate::objects::Find as _;
use crate::values::is_object_name;

/// Returns the latest warning about an object, with its time. Only Events report refusals by quotas and policies.
pub(crate) async fn warning(
    client: &Client,
    object: &impl Resource,
) -> Option<(Timestamp, String)> {
    let events: Api<Event> = Api::namespaced(client.clone(), &object.namespace()?);
    let about =
        ListParams::default().fields(&format!("regarding.uid={},type=Warning", object.uid()?));
    let timed = |event: Event| {
        let repeated = event.series.map(|series| series.last_observed_time.0);
        let time = event.deprecated_last_timestamp.or(event.metadata.creation_timestamp)?;
        Some((repeated.unwrap_or(time.0), event.note?))
    };
    let events = events.find_all(&about).await.ok()?.into_iter();
    // A CronJob also warns about harmless things, such as a Job that a user created from it.
    events
        .filter(|event| event.reason.as_ref().is_some_and(|it| it.contains("Failed")))
        .filter_map(timed)
        .max()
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

/// Describes the last exit of a container, if that was a kill for lack of memory. Also returns its time.
pub(crate) fn out_of_memory(pod: &Pod, container: &str) -> Option<(Option<Timestamp>, String)> {
    let statuses = pod.status.as_ref()?.container_statuses.as_ref()?;
    let status = statuses.iter().find(|it| it.name == container)?;
    let exit =
        status.state.iter().chain(&status.last_state).find_map(|it| it.terminated.as_ref())?;
    if exit.reason.as_deref() != Some("OOMKilled") {
        return None;
    }
    let time = exit.finished_at.as_ref().map(|time| time.0);
    let when = time.map(|time| format!(" at {time}")).unwrap_or_default();
    let cause = match memory_limit(pod, container) {
        Some(limit) => format!("its memory limit is {limit}; raise resources.limits.memory"),
        None => "its node had no memory left; raise resources.requests.memory".to_owned(),
    };
    Some((time, format!("{} ran out of memory and was killed{when}: {cause}", pod.name_any())))
}

/// Returns the limit in the pod, which a LimitRange may have set.
pub(crate) fn memory_limit<'a>(pod: &'a Pod, container: &str) -> Option<&'a str> {
    let container = pod.spec.as_ref()?.containers.iter().find(|it| it.name == container)?;
    Some(&container.resources.as_ref()?.limits.as_ref()?.get("memory")?.0)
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
