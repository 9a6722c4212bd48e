//! Reconciles backups and their schedules.
//!
//! ```text
//! QuorateBackup           -> Job, which saves the snapshot; its result becomes the status of the backup
//! QuorateBackupSchedule   -> CronJob, whose Jobs do the same; each Job gets a QuorateBackup as its record
//!                         -> Job that checks the target
//!                         -> CronJobs that verify the newest backup and the archive
//!                         -> Jobs that delete backups beyond the retention
//!                         -> Deployment of the archiver, which uploads every change between the backups
//! ```
//!
//! Kubernetes watches the clock and starts the Jobs, so backups go on while the operator is away.

mod apis;
pub(crate) mod archiver;
mod check;
mod cron;
mod cron_jobs;
pub(crate) mod encryption;
mod health;
pub mod job;
mod outcome;
mod retention;
mod schedule;
mod settings;
mod state;
#[cfg(test)]
mod tests;
mod verification;
pub(crate) mod volume;
mod window;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams};
use kube::core::PartialObjectMeta;
use kube::runtime::controller::Action;
use kube::runtime::events::EventType;
use kube::{Api, ResourceExt as _};
use serde::Deserialize;
use serde_json::json;

use self::job::SCHEDULE_LABEL;
use self::outcome::one_line;
use self::state::{
    is_complete, is_finished, is_inherited, lack_of_quorum, obstacle, settings_error,
};
use crate::api::added::ExtendedBackup;
use crate::api::backup::{BackupStatus, QuorateBackup};
use crate::api::cluster::{LastBackup, QuorateCluster};
use crate::api::extended::Extended;
use crate::api::keys::{ORIGIN, RESULT};
use crate::context::Context;
use crate::objects::{belongs_to, create, delete_exactly, owned_by, refusal};

pub(crate) use outcome::{Outcome, end_of};
pub use schedule::reconcile as reconcile_schedule;
pub(crate) use state::snapshot;

const WHILE_RUNNING: Duration = Duration::from_secs(3);

/// The result that `quorate snapshot save --result` writes.
#[derive(Deserialize)]
struct Saved {
    revision: i64,
    size: String,
    warning: Option<String>,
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
    let mut added = old.added.clone();
    let (new, job) = if is_inherited(&object) {
        (inherited_status(&object), None)
    } else {
        annotate(&backups, &object, ORIGIN, format!("{name}/{}", object.uid().unwrap_or_default()))
            .await?;
        let job = jobs.get_opt(&name).await?;
        match is_finished(&old) {
            true => (old.released.clone(), job),
            false => (advance(&object, job.as_ref(), &mut added.warning, &context).await?, job),
        }
    };
    let new = Extended { released: new, added };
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

/// Creates the Job of a backup, or returns why that has to wait.
async fn start(
    object: &ExtendedBackup,
    location: &str,
    context: &Context,
) -> kube::Result<Option<String>> {
    let Some(cluster) = cluster_of(object, context).await? else {
        return Ok(Some(format!(
            "waiting for the QuorateCluster {}",
            object.spec.cluster_ref.name
        )));
    };
    let (store, member) = (object.store(), object.added.spec.member.as_deref());
    let obstacle = obstacle(&cluster)
        .or_else(|| settings_error(&cluster))
        .or_else(|| encryption::obstacle(&cluster, store.encryption))
        .or_else(|| member.map_or_else(|| lack_of_quorum(&cluster), |it| unknown(it, &cluster)));
    if obstacle.is_some() {
        return Ok(obstacle);
    }
    let namespace = object.namespace().unwrap_or_default();
    let mut spec = job::saving(&cluster, store, location, member);
    volume::join_archiver(&context.client, &namespace, &object.spec.target, &mut spec).await?;
    let job =
        Job { metadata: owned_by(object, &object.name_any()), spec: Some(spec), status: None };
    refusal(create(&Api::namespaced(context.client.clone(), &namespace), &job).await)
}

async fn cluster_of(
    backup: &QuorateBackup,
    context: &Context,
) -> kube::Result<Option<QuorateCluster>> {
    let namespace = backup.namespace().unwrap_or_default();
    Api::namespaced(context.client.clone(), &namespace).get_opt(&backup.spec.cluster_ref.name).await
}

/// Returns an error if a cluster has no member of this name.
fn unknown(member: &str, cluster: &QuorateCluster) -> Option<String> {
    let members = cluster.status.iter().flat_map(|status| &status.members);
    let names: Vec<_> = members.map(|member| member.name.as_str()).collect();
    (!names.contains(&member)).then(|| {
        format!(
            "there is no member {member}; create another backup with one of {}",
            names.join(", ")
        )
    })
}

/// Puts the cause before the error of a Job that has found no member behind the client Service.
async fn with_cause(
    error: String,
    backup: &ExtendedBackup,
    context: &Context,
) -> kube::Result<String> {
    if backup.added.spec.member.is_some() || !error.contains("did not send a snapshot") {
        return Ok(error);
    }
    Ok(match cluster_of(backup, context).await?.as_ref().and_then(lack_of_quorum) {
        Some(cause) => one_line(&format!("{cause}: {error}")),
        None => error,
    })
}

/// Returns the next status of an unfinished backup. Sets `warning` if the Job has succeeded with one.
async fn advance(
    object: &ExtendedBackup,
    job: Option<&Job>,
    warning: &mut Option<String>,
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
    let Outcome { end, message, result, .. } = Outcome::of(&context.client, job).await?;
    // The message of a successful pod is its result, which the status gets when the Job has ended.
    let message = match message.filter(|_| result.is_none()) {
        Some(error) => Some(with_cause(error, object, context).await?),
        None => None,
    };
    let Some(end) = end else { return Ok(running(message)) };
    let mut status = running(None);
    if end == "Complete"
        && let Some(saved) = result.as_deref().and_then(parse)
    {
        (status.revision, status.size) = (Some(saved.revision), Some(saved.size));
        *warning = saved.warning.as_deref().map(one_line);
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
