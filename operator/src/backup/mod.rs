//! Reconciles backups and their schedules.
//!
//! ```text
//! QuorateBackup           -> Job, which saves the snapshot; its result becomes the status of the backup
//! QuorateBackupSchedule   -> CronJob, whose Jobs do the same; each Job gets a QuorateBackup as its record
//!                         -> CronJob that verifies the newest backup
//!                         -> Jobs that delete backups beyond the retention
//! ```
//!
//! Kubernetes watches the clock and starts the Jobs, so backups go on while the operator is away.

pub mod job;
mod schedule;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta, Time};
use k8s_openapi::jiff::Timestamp;
use kube::api::{ListParams, Patch, PatchParams};
use kube::core::PartialObjectMeta;
use kube::runtime::controller::Action;
use kube::runtime::events::EventType;
use kube::{Api, Resource, ResourceExt as _};
use serde::Deserialize;
use serde_json::json;

use self::job::SCHEDULE_LABEL;
use crate::api::backup::{BackupStatus, QuorateBackup};
use crate::api::cluster::{LastBackup, QuorateCluster, Snapshot};
use crate::context::Context;

pub use schedule::reconcile as reconcile_schedule;

const WHILE_RUNNING: Duration = Duration::from_secs(3);
/// Longer texts of a Job are cut.
const CHARS_MAX: usize = 300;

/// The result that `quorate snapshot save --result` writes.
#[derive(Deserialize)]
struct Saved {
    revision: i64,
    size: String,
}

/// Starts the Job of a backup, or records how it ended.
///
/// # Errors
/// The API server did not answer. The controller tries again.
pub async fn reconcile(
    object: Arc<PartialObjectMeta<QuorateBackup>>,
    context: Arc<Context>,
) -> kube::Result<Action> {
    let (name, namespace) = (object.name_any(), object.namespace().unwrap_or_default());
    let backups: Api<QuorateBackup> = Api::namespaced(context.client.clone(), &namespace);
    let Some(object) = backups.get_opt(&name).await? else { return Ok(Action::await_change()) };
    let old = object.status.clone().unwrap_or_default();
    if object.metadata.deletion_timestamp.is_some() || is_finished(&old) {
        return Ok(Action::await_change());
    }
    let new = advance(&object, &context).await?;
    if is_complete(&new) {
        record(&object, &context).await?;
    }
    if new != old {
        let patch = json!({"status": new});
        backups.patch_status(&name, &PatchParams::default(), &Patch::Merge(&patch)).await?;
        if new.phase != old.phase {
            tell(&context, &object, &new).await;
        }
    }
    Ok(if is_finished(&new) { Action::await_change() } else { Action::requeue(WHILE_RUNNING) })
}

/// Shows a complete backup in the status of its cluster.
async fn record(object: &QuorateBackup, context: &Context) -> kube::Result<()> {
    let namespace = object.namespace().unwrap_or_default();
    let clusters: Api<QuorateCluster> = Api::namespaced(context.client.clone(), &namespace);
    let last = LastBackup { name: object.name_any(), time: Time(Timestamp::now()) };
    let patch = Patch::Merge(json!({"status": {"lastBackup": last}}));
    let cluster = &object.spec.cluster_ref.name;
    match clusters.patch_status(cluster, &PatchParams::default(), &patch).await {
        // The cluster was deleted meanwhile.
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        result => result.map(drop),
    }
}

/// Returns whether a backup has ended, well or not.
fn is_finished(status: &BackupStatus) -> bool {
    status.conditions.iter().any(|condition| condition.status == "True")
}

pub(crate) fn is_complete(status: &BackupStatus) -> bool {
    status.conditions.iter().any(|found| found.type_ == "Complete" && found.status == "True")
}

/// Returns the snapshot of a complete backup.
pub(crate) fn snapshot(backup: QuorateBackup) -> Option<Snapshot> {
    let location = backup.status.filter(is_complete)?.location?;
    let (_, file) = location.rsplit_once('/')?;
    Some(Snapshot { name: file.strip_suffix(".db")?.to_owned(), target: backup.spec.target })
}

async fn advance(object: &QuorateBackup, context: &Context) -> kube::Result<BackupStatus> {
    let (name, namespace) = (object.name_any(), object.namespace().unwrap_or_default());
    let jobs: Api<Job> = Api::namespaced(context.client.clone(), &namespace);
    let job = jobs.get_opt(&name).await?;
    let own = || job::location(&object.spec.target, &job::file_name(&name, object));
    let known = || object.status.as_ref()?.location.clone();
    // The Job of a schedule exists before this object.
    let location = job.as_ref().and_then(job::saved_to).or_else(known).unwrap_or_else(own);
    let running = |message| BackupStatus {
        phase: Some("Running".to_owned()),
        location: Some(location.clone()),
        message,
        ..BackupStatus::default()
    };
    let Some(job) = job else {
        if object.labels().contains_key(SCHEDULE_LABEL) {
            let text = "the Job was deleted before its result was recorded".to_owned();
            return Ok(finished(running(Some(text)), "Failed"));
        }
        let clusters: Api<QuorateCluster> = Api::namespaced(context.client.clone(), &namespace);
        let cluster = &object.spec.cluster_ref.name;
        // The status says whether the cluster needs TLS.
        let Some(cluster) = clusters.get_opt(cluster).await?.filter(|it| it.status.is_some())
        else {
            return Ok(running(Some(format!("waiting for the QuorateCluster {cluster}"))));
        };
        let spec = Some(job::running(job::saving(&cluster, &object.spec.target, &location)));
        create(&jobs, &Job { metadata: owned_by(object, &name), spec, status: None }).await?;
        return Ok(running(None));
    };
    let is_own =
        job.owner_references().iter().any(|owner| Some(&owner.uid) == object.uid().as_ref());
    if !is_own && !object.labels().contains_key(SCHEDULE_LABEL) {
        let text =
            format!("the Job {name} belongs to something else; give the backup another name");
        return Ok(finished(running(Some(text)), "Failed"));
    }
    let message = last_message(context, &namespace, &name).await?;
    let Some(end) = end_of(&job) else {
        // The message of a finished pod is the result, which the status gets when the Job has ended.
        return Ok(running(message.filter(|text| parse(text).is_none())));
    };
    let mut status = running(None);
    if end == "Complete"
        && let Some(Saved { revision, size }) = message.as_deref().and_then(parse)
    {
        (status.revision, status.size) = (Some(revision), Some(size));
    } else if end == "Failed" {
        status.message =
            Some(message.unwrap_or_else(|| "the Job failed; see its Events".to_owned()));
    }
    Ok(finished(status, end))
}

fn parse(message: &str) -> Option<Saved> {
    serde_json::from_str(message).ok()
}

fn finished(status: BackupStatus, end: &str) -> BackupStatus {
    let condition = Condition {
        type_: end.to_owned(),
        status: "True".to_owned(),
        reason: if end == "Complete" { "Saved" } else { "NotSaved" }.to_owned(),
        message: status.message.clone().unwrap_or_default(),
        last_transition_time: Time(Timestamp::now()),
        observed_generation: None,
    };
    BackupStatus { phase: Some(end.to_owned()), conditions: vec![condition], ..status }
}

/// Returns `Complete` or `Failed` for a Job that has ended.
pub(crate) fn end_of(job: &Job) -> Option<&'static str> {
    let conditions = job.status.as_ref()?.conditions.as_ref()?;
    ["Complete", "Failed"].into_iter().find(|type_| {
        conditions.iter().any(|found| found.type_ == *type_ && found.status == "True")
    })
}

/// Returns the last words of the newest pod of a Job, or why the pod cannot start.
pub(crate) async fn last_message(
    context: &Context,
    namespace: &str,
    job: &str,
) -> kube::Result<Option<String>> {
    let pods: Api<Pod> = Api::namespaced(context.client.clone(), namespace);
    let of_job = ListParams::default().labels(&format!("batch.kubernetes.io/job-name={job}"));
    let mut pods = pods.list(&of_job).await?.items;
    pods.sort_by_key(|pod| pod.creation_timestamp().map(|time| time.0));
    if pods.is_empty() {
        return Ok(Some(format!("the Job {job} has no pod; see its Events")));
    }
    let message = |pod: &Pod| {
        let status = pod.status.as_ref()?;
        let mut containers = status.container_statuses.iter().flatten();
        let container = containers.find(|container| container.name == job::CONTAINER);
        let state = container.and_then(|container| container.state.as_ref());
        let waiting = || state?.waiting.as_ref()?.message.clone();
        let terminated = || state?.terminated.as_ref()?.message.clone();
        let mut conditions = status.conditions.iter().flatten();
        let unscheduled =
            conditions.find(|found| found.type_ == "PodScheduled" && found.status == "False");
        waiting().or_else(terminated).or_else(|| unscheduled?.message.clone())
    };
    let message = pods.iter().rev().find_map(message);
    Ok(message.map(|text| text.trim().chars().take(CHARS_MAX).collect()))
}

/// Creates an object, unless an earlier attempt did.
async fn create<K>(api: &Api<K>, object: &K) -> kube::Result<()>
where
    K: Clone + std::fmt::Debug + serde::Serialize + serde::de::DeserializeOwned,
{
    match api.create(&Default::default(), object).await {
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
        result => result.map(drop),
    }
}

fn owned_by(owner: &impl Resource<DynamicType = ()>, name: &str) -> ObjectMeta {
    let owner_references = owner.controller_owner_ref(&()).map(|owner| vec![owner]);
    ObjectMeta { name: Some(name.to_owned()), owner_references, ..Default::default() }
}

async fn tell(context: &Context, object: &QuorateBackup, status: &BackupStatus) {
    let location = status.location.as_deref().unwrap_or_default();
    let message = status.message.as_deref().unwrap_or_default();
    let (type_, reason, note) = match status.phase.as_deref() {
        Some("Complete") => (EventType::Normal, "BackupComplete", format!("saved to {location}")),
        Some("Failed") => (EventType::Warning, "BackupFailed", message.to_owned()),
        _ => (EventType::Normal, "BackupStarted", format!("saving to {location}")),
    };
    context.publish(object, type_, reason, note).await;
}
