//! Reconciles a schedule: its CronJobs, the records of its backups, and their retention.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::batch::v1::{CronJob, CronJobSpec, Job, JobTemplateSpec};
use k8s_openapi::api::core::v1::{ObjectFieldSelector, PodSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, Preconditions};
use kube::core::PartialObjectMeta;
use kube::runtime::controller::Action;
use kube::runtime::events::EventType;
use kube::{Api, ResourceExt as _};
use serde_json::json;

use super::job::{self, SCHEDULE_LABEL, VERIFIES_LABEL};
use super::{create, end_of, is_complete, is_finished, last_message, owned_by};
use crate::api::backup::{
    BackupSpec, QuorateBackup, QuorateBackupSchedule, ScheduleSpec, ScheduleStatus,
};
use crate::api::cluster::QuorateCluster;
use crate::context::{Context, MANAGER};
use crate::pods;

const INTERVAL: Duration = Duration::from_secs(10);
/// Kubernetes sets it on the pods of a Job.
const JOB_NAME_LABEL: &str = "batch.kubernetes.io/job-name";

/// The Kubernetes API for the objects of one schedule.
struct Apis<'a> {
    context: &'a Context,
    cron_jobs: Api<CronJob>,
    jobs: Api<Job>,
    backups: Api<QuorateBackup>,
}

/// Keeps the CronJobs of a schedule, records finished backups, and deletes old ones.
///
/// # Errors
/// The API server did not answer. The controller tries again.
pub async fn reconcile(
    object: Arc<PartialObjectMeta<QuorateBackupSchedule>>,
    context: Arc<Context>,
) -> kube::Result<Action> {
    let (name, namespace) = (object.name_any(), object.namespace().unwrap_or_default());
    let schedules: Api<QuorateBackupSchedule> = Api::namespaced(context.client.clone(), &namespace);
    let Some(object) = schedules.get_opt(&name).await? else { return Ok(Action::await_change()) };
    if object.metadata.deletion_timestamp.is_some() {
        return Ok(Action::await_change());
    }
    let apis = Apis {
        context: &context,
        cron_jobs: Api::namespaced(context.client.clone(), &namespace),
        jobs: Api::namespaced(context.client.clone(), &namespace),
        backups: Api::namespaced(context.client.clone(), &namespace),
    };
    let clusters: Api<QuorateCluster> = Api::namespaced(context.client.clone(), &namespace);
    let cluster = clusters.get_opt(&object.spec.cluster_ref.name).await?;
    let new = match &cluster {
        Some(cluster) => keep(&object, cluster, &apis).await?,
        None => ScheduleStatus {
            message: Some(format!("there is no QuorateCluster {}", object.spec.cluster_ref.name)),
            ..object.status.clone().unwrap_or_default()
        },
    };
    if object.status.as_ref() != Some(&new) {
        let patch = json!({"status": new});
        schedules.patch_status(&name, &PatchParams::default(), &Patch::Merge(&patch)).await?;
        let old = object.status.as_ref().and_then(|status| status.message.as_ref());
        if let Some(message) = new.message.filter(|message| Some(message) != old) {
            context.publish(&object, EventType::Warning, "ScheduleFails", message).await;
        }
    }
    Ok(Action::requeue(INTERVAL))
}

async fn keep(
    object: &QuorateBackupSchedule,
    cluster: &QuorateCluster,
    apis: &Apis<'_>,
) -> kube::Result<ScheduleStatus> {
    let kept = object.spec.retention.keep_last as usize;
    let mut problems = Vec::new();
    problems.extend(apply(&apis.cron_jobs, object, saving(object, cluster)).await?);

    let of_schedule =
        ListParams::default().labels(&format!("{SCHEDULE_LABEL}={}", object.name_any()));
    let mut backups = apis.backups.list(&of_schedule).await?.items;
    for job in apis.jobs.list(&of_schedule).await? {
        if !backups.iter().any(|backup| backup.name_any() == job.name_any()) {
            create(&apis.backups, &record(object, &job.name_any())).await?;
        }
    }
    sort(&mut backups);
    record_verifications(&mut backups, apis).await?;
    problems.extend(failed_save(&backups));
    problems.extend(failed_verification(&backups));
    for old in outdated(&backups, kept) {
        problems.extend(delete(old, cluster, apis).await?);
    }
    let is_failed = |backup: &&QuorateBackup| {
        backup.status.as_ref().is_some_and(|status| is_finished(status) && !is_complete(status))
    };
    for old in backups.iter().filter(is_failed).skip(kept) {
        forget(old, apis).await?;
    }
    let complete = |backup: &&QuorateBackup| backup.status.as_ref().is_some_and(is_complete);
    let newest = backups.iter().find(complete);
    problems.extend(keep_verification(object, cluster, newest, apis).await?);

    let verified = backups.iter().filter_map(|backup| backup.status.as_ref()?.verified.clone());
    let kept = backups.iter().filter(complete).count().min(kept);
    Ok(ScheduleStatus {
        last_success: newest.and_then(QuorateBackup::creation_timestamp),
        last_verified: verified.max_by_key(|time| time.0),
        kept: i32::try_from(kept).unwrap_or(i32::MAX),
        message: problems.into_iter().next(),
    })
}

/// Keeps the CronJob that verifies the newest backup, or deletes it if the schedule wants none.
async fn keep_verification(
    object: &QuorateBackupSchedule,
    cluster: &QuorateCluster,
    newest: Option<&QuorateBackup>,
    apis: &Apis<'_>,
) -> kube::Result<Option<String>> {
    let name = format!("{}-verify", object.name_any());
    let Some(verify) = &object.spec.verify else {
        let found = apis.cron_jobs.get_opt(&name).await?;
        if let Some(own) = found.filter(|found| is_owned(found, object)) {
            delete_exactly(&apis.cron_jobs, &own).await?;
        }
        return Ok(None);
    };
    let Some(newest) = newest else { return Ok(None) };
    let pod = job::pod(cluster, &newest.spec.target, job::verify(location(newest)));
    let label = (VERIFIES_LABEL, newest.name_any());
    let check = cron_job(object, (&name, &verify.schedule), label, pod);
    apply(&apis.cron_jobs, object, check).await
}

/// Returns the location of a complete backup.
fn location(backup: &QuorateBackup) -> &str {
    let status = backup.status.as_ref();
    status.and_then(|status| status.location.as_deref()).unwrap_or_default()
}

fn is_owned(job: &CronJob, object: &QuorateBackupSchedule) -> bool {
    job.owner_references().iter().any(|owner| Some(&owner.uid) == object.uid().as_ref())
}

/// Applies a CronJob of a schedule. Returns the problem, if there is one, such as an unknown time zone.
async fn apply(
    api: &Api<CronJob>,
    object: &QuorateBackupSchedule,
    mut job: CronJob,
) -> kube::Result<Option<String>> {
    let name = job.name_any();
    if let Some(found) = api.get_opt(&name).await? {
        if !is_owned(&found, object) {
            return Ok(Some(format!(
                "the CronJob {name} belongs to something else; give the schedule another name"
            )));
        }
        // With its UID, the patch fails if the object was replaced meanwhile.
        job.metadata.uid = found.uid();
    }
    let params = PatchParams::apply(MANAGER).force();
    match api.patch(&name, &params, &Patch::Apply(&job)).await {
        Err(kube::Error::Api(status)) if status.code == 422 => Ok(Some(status.message)),
        result => result.map(|_| None),
    }
}

/// Sorts backups from the newest to the oldest.
fn sort(backups: &mut [QuorateBackup]) {
    // Backups of the time without an operator are recorded within one second. Their names end with the scheduled time.
    backups.sort_by_key(|backup| {
        Reverse((backup.creation_timestamp().map(|time| time.0), backup.name_any()))
    });
}

/// Writes into each backup how its latest verification ended.
async fn record_verifications(backups: &mut [QuorateBackup], apis: &Apis<'_>) -> kube::Result<()> {
    let jobs = apis.jobs.list(&ListParams::default().labels(VERIFIES_LABEL)).await?.items;
    for backup in backups {
        let name = backup.name_any();
        let of_backup = |job: &&Job| job.labels().get(VERIFIES_LABEL) == Some(&name);
        let ended = jobs.iter().filter(of_backup).filter(|job| end_of(job).is_some());
        let latest = ended.max_by_key(|job| job.creation_timestamp().map(|time| time.0));
        let (Some(job), Some(old)) = (latest, &backup.status) else { continue };
        let mut new = old.clone();
        // Only a successful Job has this time.
        if let Some(time) = job.status.as_ref().and_then(|status| status.completion_time.clone()) {
            (new.verified, new.message) = (Some(time), None);
        } else if old.message.is_none() {
            let namespace = job.namespace().unwrap_or_default();
            let reason = last_message(apis.context, &namespace, &job.name_any()).await?;
            let reason = reason.unwrap_or_else(|| format!("see the Job {}", job.name_any()));
            new.message = Some(format!("the backup {name} was not verified: {reason}"));
        }
        if new != *old {
            let patch = Patch::Merge(json!({"status": new}));
            apis.backups.patch_status(&name, &PatchParams::default(), &patch).await?;
            backup.status = Some(new);
        }
    }
    Ok(())
}

/// Returns why the latest backup failed, if it did. `backups` begins with the newest.
fn failed_save(backups: &[QuorateBackup]) -> Option<String> {
    let status = |backup: &QuorateBackup| backup.status.clone().filter(is_finished);
    let (name, latest) =
        backups.iter().find_map(|backup| Some((backup.name_any(), status(backup)?)))?;
    let reason = latest.message.as_deref().unwrap_or_default();
    (!is_complete(&latest)).then(|| format!("the backup {name} failed: {reason}"))
}

/// Returns why the latest verification failed, if it did. `backups` begins with the newest.
fn failed_verification(backups: &[QuorateBackup]) -> Option<String> {
    let complete = backups
        .iter()
        .filter_map(|backup| backup.status.as_ref())
        .filter(|status| is_complete(status));
    let mut tried = complete.filter(|status| status.verified.is_some() || status.message.is_some());
    tried.next()?.message.clone()
}

/// Returns the complete backups beyond the `kept` newest, except the newest verified backup.
///
/// `backups` begins with the newest.
fn outdated(backups: &[QuorateBackup], kept: usize) -> impl Iterator<Item = &QuorateBackup> {
    let status = |backup: &QuorateBackup| backup.status.clone().unwrap_or_default();
    let complete = move |backup: &&QuorateBackup| is_complete(&status(backup));
    let verified = move |backup: &&QuorateBackup| status(backup).verified.is_some();
    let newest_verified = backups.iter().filter(complete).find(verified);
    let newest_verified = newest_verified.map(QuorateBackup::name_any);
    let old = backups.iter().filter(complete).skip(kept);
    old.filter(move |backup| Some(backup.name_any()) != newest_verified)
}

/// Returns the CronJob that saves the cluster.
fn saving(object: &QuorateBackupSchedule, cluster: &QuorateCluster) -> CronJob {
    let (name, ScheduleSpec { target, schedule, .. }) = (object.name_any(), &object.spec);
    let location = job::location(target, &job::file_name(job::JOB_NAME, object));
    let pod = job::saving(cluster, target, &location);
    cron_job(object, (&name, schedule), (SCHEDULE_LABEL, name.clone()), pod)
}

/// Returns a CronJob of a schedule. The label is for its Jobs.
fn cron_job(
    object: &QuorateBackupSchedule,
    (name, schedule): (&str, &str),
    (label, value): (&str, String),
    mut pod: PodSpec,
) -> CronJob {
    let field_path = format!("metadata.labels['{JOB_NAME_LABEL}']");
    let field = ObjectFieldSelector { api_version: None, field_path };
    pod.containers[0].env.get_or_insert_default().push(pods::field_variable("JOB_NAME", field));
    let labels = Some([(label.to_owned(), value)].into());
    let spec = CronJobSpec {
        schedule: schedule.to_owned(),
        time_zone: object.spec.time_zone.clone(),
        suspend: Some(object.spec.suspend),
        concurrency_policy: Some("Forbid".to_owned()),
        job_template: JobTemplateSpec {
            metadata: Some(ObjectMeta { labels, ..Default::default() }),
            spec: Some(job::running(pod)),
        },
        ..Default::default()
    };
    CronJob { metadata: owned_by(object, name), spec, status: None }
}

/// Returns the record of a backup that a Job of the schedule makes. It outlives the schedule.
fn record(object: &QuorateBackupSchedule, name: &str) -> QuorateBackup {
    let ScheduleSpec { cluster_ref, target, .. } = object.spec.clone();
    let labels = Some([(SCHEDULE_LABEL.to_owned(), object.name_any())].into());
    let metadata = ObjectMeta { name: Some(name.to_owned()), labels, ..Default::default() };
    QuorateBackup { metadata, spec: BackupSpec { cluster_ref, target }, status: None }
}

/// Deletes the snapshot of an old backup by a Job, and then its record. Returns the problem, if there is one.
async fn delete(
    backup: &QuorateBackup,
    cluster: &QuorateCluster,
    apis: &Apis<'_>,
) -> kube::Result<Option<String>> {
    let name = backup.name_any();
    let job_name = format!("{name}-delete");
    let Some(job) = apis.jobs.get_opt(&job_name).await? else {
        let args = job::delete(location(backup));
        let spec = Some(job::running(job::pod(cluster, &backup.spec.target, args)));
        let job = Job { metadata: owned_by(backup, &job_name), spec, status: None };
        return create(&apis.jobs, &job).await.map(|()| None);
    };
    match end_of(&job) {
        Some("Complete") => forget(backup, apis).await.map(|()| None),
        Some(_) => {
            Ok(Some(format!("the old backup {name} cannot be deleted; see the Job {job_name}")))
        }
        None => Ok(None),
    }
}

/// Deletes the record of a backup. Its Job goes first, because a Job without a record gets a new one.
async fn forget(backup: &QuorateBackup, apis: &Apis<'_>) -> kube::Result<()> {
    match apis.jobs.delete(&backup.name_any(), &DeleteParams::background()).await {
        Err(kube::Error::Api(status)) if status.code == 404 => {}
        result => drop(result?),
    }
    delete_exactly(&apis.backups, backup).await
}

/// Deletes this object, but never another one that has its name by now.
async fn delete_exactly<K>(api: &Api<K>, object: &K) -> kube::Result<()>
where
    K: kube::Resource + Clone + std::fmt::Debug + serde::de::DeserializeOwned,
{
    let same = Preconditions { uid: object.uid(), resource_version: None };
    let params = DeleteParams::background().preconditions(same);
    match api.delete(&object.name_any(), &params).await {
        Err(kube::Error::Api(status)) if status.code == 404 || status.code == 409 => Ok(()),
        result => result.map(drop),
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use http::{Request, Response};
    use kube::Client;
    use kube::client::Body;
    use kube::runtime::events::{Recorder, Reporter};
    use serde_json::Value;

    use super::*;
    use crate::api::cluster::{Image, Snapshot};
    use crate::backup::snapshot;

    const TIME: &str = "2026-01-01T00:00:00Z";

    fn ended(end: &str) -> Value {
        json!([{"type": end, "status": "True", "reason": "", "message": "", "lastTransitionTime": TIME}])
    }

    fn backup(name: &str, end: &str, is_verified: bool) -> QuorateBackup {
        serde_json::from_value(json!({
            "apiVersion": "quorate.io/v1alpha1",
            "kind": "QuorateBackup",
            "metadata": {"name": name},
            "spec": {"clusterRef": {"name": "demo"}, "target": {}},
            "status": {"conditions": ended(end), "verified": is_verified.then_some(TIME)},
        }))
        .unwrap()
    }

    #[test]
    fn newest_verified_backup_is_kept() {
        let backups = [
            backup("6", "Failed", false),
            backup("5", "Complete", false),
            backup("4", "Complete", false),
            backup("3", "Complete", true),
            backup("2", "Complete", true),
            backup("1", "Failed", false),
        ];
        let names =
            |kept| outdated(&backups, kept).map(QuorateBackup::name_any).collect::<Vec<_>>();
        assert_eq!(names(1), ["4", "2"]);
        assert_eq!(names(3), ["2"]);
    }

    #[test]
    fn newest_of_simultaneous_records_is_kept() {
        let mut backups = ["nightly-1", "nightly-2"].map(|name| backup(name, "Complete", false));
        sort(&mut backups);
        let deleted: Vec<_> = outdated(&backups, 1).map(QuorateBackup::name_any).collect();
        assert_eq!(deleted, ["nightly-1"]);
    }

    fn schedule(uid: &str) -> QuorateBackupSchedule {
        serde_json::from_value(json!({
            "apiVersion": "quorate.io/v1alpha1",
            "kind": "QuorateBackupSchedule",
            "metadata": {"name": "nightly", "uid": uid},
            "spec": {
                "clusterRef": {"name": "demo"},
                "schedule": "0 3 * * *",
                "target": {"s3": {"bucket": "b"}},
            },
        }))
        .unwrap()
    }

    /// Returns the CronJob of a schedule.
    fn cron(schedule: &QuorateBackupSchedule) -> CronJob {
        let spec = json!({"replicas": 3, "storage": {"size": "1Gi"}});
        let cluster = QuorateCluster::new("demo", serde_json::from_value(spec).unwrap());
        saving(schedule, &cluster)
    }

    #[test]
    fn schedule_keeps_its_objects() {
        let mut schedule = schedule("uid");
        schedule.spec.time_zone = Some("Europe/Berlin".to_owned());
        crate::pinned::check("schedule", json!([cron(&schedule), record(&schedule, "nightly-7")]));
    }

    #[test]
    fn schedules_of_one_name_save_to_different_files() {
        let saved_to = |uid| {
            let template = cron(&schedule(uid)).spec.job_template;
            let metadata = ObjectMeta { name: Some("nightly-7".to_owned()), ..Default::default() };
            job::saved_to(&Job { metadata, spec: template.spec, status: None }).unwrap()
        };
        assert_eq!(saved_to("11111111-1111"), "s3://b/nightly-7-11111111.db");
        assert_eq!(saved_to("22222222-2222"), "s3://b/nightly-7-22222222.db");
    }

    #[test]
    fn restore_reads_the_recorded_file() {
        let file = "/backups/nightly-7-11111111.db";
        let mut backup = backup("nightly-7", "Complete", false);
        backup.status.as_mut().unwrap().location = Some(file.to_owned());
        let Snapshot { name, target } = snapshot(backup).unwrap();
        assert_eq!(job::location(&target, &name), file);
    }

    #[tokio::test]
    async fn foreign_cron_job_is_left_alone() {
        let foreign = json!(cron(&schedule("other"))).to_string();
        let server = tower::service_fn(move |request: Request<Body>| {
            assert_eq!(request.method(), http::Method::GET);
            let reply = Response::new(Body::from(foreign.clone().into_bytes()));
            async { Ok::<_, Infallible>(reply) }
        });
        let api = Api::namespaced(Client::new(server, "default"), "shop");
        let own = schedule("own");
        let problem = apply(&api, &own, cron(&own)).await.unwrap();
        assert!(problem.unwrap().contains("belongs to something else"));
    }

    /// Answers as an API server with a Job that failed to verify the backup `2`, and has a sidecar.
    async fn answer(request: Request<Body>) -> Result<Response<Body>, Infallible> {
        let metadata = json!({"name": "check", "labels": {VERIFIES_LABEL: "2"}});
        let container = |name: &str, message: &str| {
            let end = json!({"terminated": {"exitCode": 1, "message": message}});
            json!({"name": name, "image": "", "imageID": "", "ready": false, "restartCount": 0, "state": end})
        };
        let containers = [container("proxy", "bye"), container("snapshot", "wrong hash")];
        let reply = match request.uri().path().rsplit('/').next() {
            Some("jobs") => {
                json!({"metadata": {}, "items": [{"metadata": metadata, "status": {"conditions": ended("Failed")}}]})
            }
            Some("pods") => {
                json!({"metadata": {}, "items": [{"metadata": {}, "status": {"containerStatuses": containers}}]})
            }
            _ => json!(backup("2", "Complete", false)),
        };
        Ok(Response::new(Body::from(reply.to_string().into_bytes())))
    }

    #[tokio::test]
    async fn failed_verification_is_reported() {
        let client = Client::new(tower::service_fn(answer), "default");
        let reporter = Reporter { controller: String::new(), instance: None };
        let context = Context {
            events: Recorder::new(client.clone(), reporter),
            client: client.clone(),
            member_image: Image::default(),
            identity: String::new(),
            watch_namespace: None,
        };
        let apis = Apis {
            context: &context,
            cron_jobs: Api::namespaced(client.clone(), "shop"),
            jobs: Api::namespaced(client.clone(), "shop"),
            backups: Api::namespaced(client, "shop"),
        };
        let mut backups = [
            backup("3", "Complete", false),
            backup("2", "Complete", false),
            backup("1", "Complete", true),
        ];
        record_verifications(&mut backups, &apis).await.unwrap();
        let message = failed_verification(&backups).unwrap();
        assert_eq!(message, "the backup 2 was not verified: wrong hash");
    }
}
