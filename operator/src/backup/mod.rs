//! Reconciles backups and their schedules.
//!
//! ```text
//! QuorateBackup           -> Job, which saves the snapshot; its result becomes the status of the backup
//! QuorateBackupSchedule   -> CronJob, whose Jobs do the same; each Job gets a QuorateBackup as its record
//!                         -> CronJob that verifies the newest backup
//!                         -> Jobs that delete backups beyond the retention
//!                         -> Deployment of the archiver, which uploads every change between the backups
//! ```
//!
//! Kubernetes watches the clock and starts the Jobs, so backups go on while the operator is away.

pub(crate) mod archiver;
mod cron;
mod cron_jobs;
pub mod job;
mod outcome;
mod retention;
mod schedule;
mod settings;
pub(crate) mod volume;
mod window;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta, Time};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::api::{Patch, PatchParams};
use kube::core::PartialObjectMeta;
use kube::runtime::controller::Action;
use kube::runtime::events::EventType;
use kube::{Api, Resource, ResourceExt as _};
use serde::Deserialize;
use serde_json::json;

use self::job::SCHEDULE_LABEL;
use crate::api::IMAGE;
use crate::api::added::ExtendedBackup;
use crate::api::backup::{BackupStatus, QuorateBackup};
use crate::api::cluster::{LastBackup, QuorateCluster, Snapshot};
use crate::api::extended::Extended;
use crate::cluster::validate::pod_error;
use crate::context::Context;
use crate::objects::{belongs_to, delete_exactly};

pub(crate) use outcome::{Outcome, end_of};
pub use schedule::reconcile as reconcile_schedule;

const WHILE_RUNNING: Duration = Duration::from_secs(3);
/// On a backup: `NAME/UID`, from before its Job starts. Another UID reveals a restored or copied record.
const ORIGIN: &str = "quorate.io/origin";
/// On a backup: its final status as JSON. A restore keeps annotations, but drops the status.
const RESULT: &str = "quorate.io/result";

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
    let backups: Api<ExtendedBackup> = Api::namespaced(context.client.clone(), &namespace);
    let Some(object) = backups.get_opt(&name).await? else { return Ok(Action::await_change()) };
    let old = object.extended_status();
    if object.metadata.deletion_timestamp.is_some() {
        return Ok(Action::await_change());
    }
    let jobs: Api<Job> = Api::namespaced(context.client.clone(), &namespace);
    let (new, job) = if is_inherited(&object) {
        (inherited_status(&object), None)
    } else {
        annotate(&backups, &object, ORIGIN, format!("{name}/{}", object.uid().unwrap_or_default()))
            .await?;
        let job = jobs.get_opt(&name).await?;
        match is_finished(&old) {
            true => (old.released.clone(), job),
            false => (advance(&object, job.as_ref(), &context).await?, job),
        }
    };
    let new = Extended { released: new, added: old.added.clone() };
    let is_news = new.phase != old.phase && new.inherited.is_none();
    if is_news && is_complete(&new) {
        record(&object, &context).await?;
    }
    if new != old {
        let patch = json!({"status": new});
        backups.patch_status(&name, &PatchParams::default(), &Patch::Merge(&patch)).await?;
    }
    if is_news {
        tell(&context, &object, &new).await;
    }
    if !is_finished(&new) {
        return Ok(Action::requeue(WHILE_RUNNING));
    }
    annotate(&backups, &object, RESULT, json!(new).to_string()).await?;
    // A sidecar keeps this Job running, and a CronJob would start no other.
    if let Some(job) = job.filter(|job| end_of(job).is_none() && is_job_of(job, &object))
        && Outcome::of(&context.client, &job).await?.end.is_some()
    {
        delete_exactly(&jobs, &job).await?;
    }
    Ok(Action::await_change())
}

/// Records a fact for a later restore. A policy that forbids this must not stop backups.
async fn annotate(
    api: &Api<ExtendedBackup>,
    backup: &QuorateBackup,
    key: &str,
    value: String,
) -> kube::Result<()> {
    if backup.annotations().get(key) != Some(&value) {
        let mut annotations = json!({RESULT: null});
        annotations[key] = json!(value);
        let patch =
            Patch::Merge(json!({"metadata": {"uid": backup.uid(), "annotations": annotations}}));
        if let Some(error) =
            refusal(api.patch(&backup.name_any(), &PatchParams::default(), &patch).await)?
        {
            tracing::warn!(name = backup.name_any(), error, "a backup was not annotated");
        }
    }
    Ok(())
}

/// Returns whether a record was restored or copied. Another cluster may rely on its snapshot.
fn is_inherited(backup: &QuorateBackup) -> bool {
    /// The clocks of the operator and the API server differ by less.
    const SKEW: SignedDuration = SignedDuration::from_secs(60);
    let status = backup.status.clone().unwrap_or_default();
    let is_restored =
        match backup.annotations().get(ORIGIN).and_then(|origin| origin.split_once('/')) {
            // Under another name, a user has taken the record as the template of a new backup.
            Some((name, uid)) => {
                name == backup.name_any() && Some(uid) != backup.metadata.uid.as_deref()
            }
            // Version 0.1 wrote no annotation.
            None => {
                let times = status.conditions.first().zip(backup.creation_timestamp());
                backup.labels().contains_key("velero.io/restore-name")
                    || times.is_some_and(|(end, created)| {
                        created.0.duration_since(end.last_transition_time.0) > SKEW
                    })
            }
        };
    is_restored || status.inherited == Some(true)
}

/// An inherited backup never runs: its name stands for the data of an earlier time.
fn inherited_status(backup: &QuorateBackup) -> BackupStatus {
    let noted = || serde_json::from_str(backup.annotations().get(RESULT)?).ok().filter(is_finished);
    let status = backup.status.clone().filter(is_finished).or_else(noted).unwrap_or_else(|| {
        let message = "this record was restored without its result, and does not run again; restore its file by \
                       bootstrap.fromBackup.snapshot";
        finished(BackupStatus { message: Some(message.to_owned()), ..BackupStatus::default() }, "Failed")
    });
    BackupStatus { inherited: Some(true), ..status }
}

fn is_job_of(job: &Job, backup: &QuorateBackup) -> bool {
    let schedule = backup.labels().get(SCHEDULE_LABEL);
    belongs_to(job, &backup.uid().unwrap_or_default())
        || schedule.is_some() && job.labels().get(SCHEDULE_LABEL) == schedule
}

/// Returns why no Job can save a cluster now.
fn obstacle(cluster: &QuorateCluster) -> Option<String> {
    let (name, status) = (cluster.name_any(), cluster.status.clone().unwrap_or_default());
    if status.is("Copied") {
        Some(format!(
            "the cluster {name} is a copy; its status shows the command that separates it"
        ))
    } else if status.cluster_id.is_none() || !cluster.annotations().contains_key(IMAGE) {
        // Until then, the image and the need for TLS are unknown.
        Some(format!("the cluster {name} has not started yet"))
    } else if is_asleep(cluster) {
        Some(format!("the cluster {name} is hibernated"))
    } else {
        None
    }
}

/// A cluster that is paused, or has a terminating PVC, does not hibernate and still takes writes.
fn is_asleep(cluster: &QuorateCluster) -> bool {
    cluster.spec.hibernated && !cluster.status.as_ref().is_some_and(|it| it.is("Available"))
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

/// Creates the Job of a backup, or returns why that has to wait.
async fn start(
    object: &QuorateBackup,
    location: &str,
    context: &Context,
) -> kube::Result<Option<String>> {
    let (cluster, namespace) =
        (&object.spec.cluster_ref.name, object.namespace().unwrap_or_default());
    let clusters: Api<QuorateCluster> = Api::namespaced(context.client.clone(), &namespace);
    let Some(cluster) = clusters.get_opt(cluster).await? else {
        return Ok(Some(format!("waiting for the QuorateCluster {cluster}")));
    };
    if let Some(obstacle) = obstacle(&cluster).or_else(|| settings_error(&cluster)) {
        return Ok(Some(obstacle));
    }
    let mut spec = job::saving(&cluster, &object.spec.target, location);
    volume::join_archiver(&context.client, &namespace, &object.spec.target, &mut spec).await?;
    let job =
        Job { metadata: owned_by(object, &object.name_any()), spec: Some(spec), status: None };
    refusal(create(&Api::namespaced(context.client.clone(), &namespace), &job).await)
}

fn settings_error(cluster: &QuorateCluster) -> Option<String> {
    let error = pod_error("jobs.", cluster.spec.jobs.as_ref()?)?;
    Some(format!("in the cluster {}, {error}", cluster.name_any()))
}

/// Returns the message with which the API server refused a request, as by a quota or a policy.
fn refusal<T>(result: kube::Result<T>) -> kube::Result<Option<String>> {
    match result {
        Err(kube::Error::Api(status)) if status.code != 409 => Ok(Some(status.message)),
        result => result.map(|_| None),
    }
}

async fn advance(
    object: &QuorateBackup,
    job: Option<&Job>,
    context: &Context,
) -> kube::Result<BackupStatus> {
    let name = object.name_any();
    let own = || job::location(&object.spec.target, &job::file_name(&name, object));
    let known = || object.status.as_ref()?.location.clone();
    // The Job of a schedule exists before this object.
    let location = job
        .filter(|job| is_job_of(job, object))
        .and_then(job::saved_to)
        .or_else(known)
        .unwrap_or_else(own);
    let running = |message| BackupStatus {
        phase: Some("Running".to_owned()),
        started: job.and_then(Job::creation_timestamp),
        location: Some(location.clone()),
        message,
        ..BackupStatus::default()
    };
    let Some(job) = job else {
        if object.labels().contains_key(SCHEDULE_LABEL) {
            let text = match object.status.as_ref().and_then(|status| status.message.as_ref()) {
                Some(cause) => format!("the Job was deleted while it was held up: {cause}"),
                None => "the Job was deleted before its result was recorded".to_owned(),
            };
            return Ok(finished(running(Some(text)), "Failed"));
        }
        return Ok(running(start(object, &location, context).await?));
    };
    if !is_job_of(job, object) {
        let text =
            format!("the Job {name} belongs to something else; give the backup another name");
        return Ok(finished(running(Some(text)), "Failed"));
    }
    let Outcome { end, message, .. } = Outcome::of(&context.client, job).await?;
    let Some(end) = end else {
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
