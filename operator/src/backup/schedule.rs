//! Reconciles a schedule: its CronJobs, its archiver, the records of its backups, and their retention.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use k8s_openapi::jiff::Timestamp;
use kube::api::{ListParams, Patch, PatchParams};
use kube::core::PartialObjectMeta;
use kube::runtime::controller::Action;
use kube::runtime::events::EventType;
use kube::{Api, ResourceExt as _};
use serde_json::json;

use super::apis::Apis;
use super::archiver::{self, Archiver};
use super::cron::longest_gap_s;
use super::cron_jobs::{PATIENCE_S, apply, cron_job, is_own, saving, target_of};
use super::job::{self, SCHEDULE_LABEL, VERIFIES_LABEL};
use super::outcome::{Outcome, end_of};
use super::state::{
    is_asleep, is_complete, is_finished, is_inherited, location, obstacle, settings_error,
};
use super::{retention, volume};
use crate::api::added::ExtendedSchedule;
use crate::api::backup::{
    BackupSpec, QuorateBackup, QuorateBackupSchedule, ScheduleSpec, ScheduleStatus, Target,
};
use crate::api::cluster::QuorateCluster;
use crate::api::extended::Extended;
use crate::api::keys::ORIGIN;
use crate::context::Context;
use crate::metrics::ScheduleGauges;
use crate::objects::{create, delete_exactly, refusal};

const INTERVAL: Duration = Duration::from_secs(45);
/// Every second reconcile refreshes the recovery window.
const WHILE_ARCHIVING: Duration = Duration::from_secs(30);
const WHILE_FAILING: Duration = Duration::from_secs(10);

/// Keeps the CronJobs of a schedule, records finished backups, and deletes old ones.
///
/// # Errors
/// The API server did not answer. The controller tries again.
pub async fn reconcile(
    object: Arc<PartialObjectMeta<QuorateBackupSchedule>>,
    context: Arc<Context>,
) -> kube::Result<Action> {
    let (name, namespace) = (object.name_any(), object.namespace().unwrap_or_default());
    let schedules: Api<ExtendedSchedule> = Api::namespaced(context.client.clone(), &namespace);
    let Some(object) =
        schedules.get_opt(&name).await?.filter(|it| it.metadata.deletion_timestamp.is_none())
    else {
        ScheduleGauges::default().export(&namespace, &name);
        return Ok(Action::await_change());
    };
    let apis = Apis {
        context: &context,
        cron_jobs: Api::namespaced(context.client.clone(), &namespace),
        jobs: Api::namespaced(context.client.clone(), &namespace),
        backups: Api::namespaced(context.client.clone(), &namespace),
    };
    let clusters: Api<QuorateCluster> = Api::namespaced(context.client.clone(), &namespace);
    let (old, mut is_suspended) = (object.extended_status(), object.spec.suspend);
    let (mut verifies, mut is_changing) = (None, false);
    let kept = async {
        verifies = apis.cron_jobs.get_opt(&format!("{name}-verify")).await?;
        let cluster = clusters.get_opt(&object.spec.cluster_ref.name).await?;
        is_suspended |= cluster.as_ref().is_some_and(is_asleep);
        // No watch reports when the cluster starts or stops to serve.
        is_changing = cluster.as_ref().is_some_and(|it| it.spec.hibernated == has(it, "Available"));
        keep(&object, cluster.as_ref(), verifies.clone(), &apis).await
    };
    let (mut new, remark) = kept.await.unwrap_or_else(|error| {
        let message = Some(format!("the operator cannot keep this schedule: {error}"));
        (ScheduleStatus { message, ..old.released.clone() }, None)
    });
    gauges(&object, &new, verifies.as_ref(), is_suspended).export(&namespace, &name);
    let problem = new.message.clone();
    new.message = new.message.or(remark);
    let new = Extended { released: new, added: old.added.clone() };
    if object.status.is_none() || new != old {
        let patch = json!({"status": new});
        schedules.patch_status(&name, &PatchParams::default(), &Patch::Merge(&patch)).await?;
        if let Some(message) = problem.clone().filter(|_| problem != old.message) {
            context.publish(&object, EventType::Warning, "ScheduleFails", message).await;
        }
    }
    Ok(Action::requeue(
        match new.released.continuous.filter(|archive| archive.lag_seconds.is_some()) {
            _ if problem.is_some() || is_changing => WHILE_FAILING,
            Some(archive) if archive.to.is_none() => WHILE_FAILING,
            Some(_) => WHILE_ARCHIVING,
            None => INTERVAL,
        },
    ))
}

fn has(cluster: &QuorateCluster, condition: &str) -> bool {
    cluster.status.as_ref().is_some_and(|status| status.is(condition))
}

fn gauges(
    object: &QuorateBackupSchedule,
    status: &ScheduleStatus,
    verifies: Option<&CronJob>,
    is_suspended: bool,
) -> ScheduleGauges {
    let seconds = |time: &Option<Time>| Some(time.as_ref().map_or(0, |time| time.0.as_second()));
    let verify = object.spec.verify.as_ref();
    let verify_interval = verify.and_then(|verify| longest_gap_s(&verify.schedule));
    // `verify` may be much younger than its schedule.
    let age_s = verifies
        .and_then(CronJob::creation_timestamp)
        .map(|it| Timestamp::now().duration_since(it.0).as_secs());
    let was_due = status.last_verified.is_some() || age_s > verify_interval;
    ScheduleGauges {
        created: seconds(&object.metadata.creation_timestamp),
        last_success: seconds(&status.last_success),
        last_verified: verify.filter(|_| was_due).and(seconds(&status.last_verified)),
        interval: longest_gap_s(&object.spec.schedule),
        verify_interval,
        suspended: Some(is_suspended.into()),
        failing: Some(status.message.is_some().into()),
        archive_lag: status.continuous.as_ref().and_then(|archive| archive.lag_seconds),
    }
}

/// Returns the status with the first problem, and a remark to show if there is no problem.
async fn keep(
    object: &QuorateBackupSchedule,
    cluster: Option<&QuorateCluster>,
    verifies: Option<CronJob>,
    apis: &Apis<'_>,
) -> kube::Result<(ScheduleStatus, Option<String>)> {
    let (name, kept) = (object.name_any(), object.spec.retention.keep_last as usize);
    let saves = apis.cron_jobs.get_opt(&name).await?;
    let (jobs, mut backups, mut problem) = records(object, apis).await?;
    retention::delete_jobs(&jobs, &backups, apis).await?;
    // An inherited backup is neither deleted, nor a success of this cluster.
    backups.retain(|backup| !is_inherited(backup));
    let unverified = record_verifications(&mut backups, apis).await?;
    let complete = |backup: &&QuorateBackup| backup.status.as_ref().is_some_and(is_complete);
    let (newest, mut remark) = (backups.iter().find(complete), None);
    let usable = usable(object, cluster, saves.as_ref());
    let archiver =
        archiver::keep(&apis.context.client, object, usable.clone().ok(), saves.as_ref()).await;
    match usable {
        Ok(cluster) => {
            let mut desired = saving(object, cluster, archiver.archive.as_deref());
            place(&mut desired, &object.spec.target, object, &archiver, apis).await?;
            let checks = verifying(object, cluster, newest, &archiver, apis).await?;
            let problems = [
                settings_error(cluster),
                apply(apis, object, desired, saves.as_ref()).await?,
                problem,
                failed_save(&backups),
                failed_verification(&backups).or(unverified),
                keep_verification(object, checks, verifies.as_ref(), apis).await?,
                retention::prune(&backups, kept, cluster, apis).await?,
                archiver.status.as_ref().and_then(|status| status.problem.clone()),
            ];
            (problem, remark) = (problems.into_iter().flatten().next(), slow_save(&jobs, cluster));
        }
        Err(cause) => {
            for cron_job in [saves, verifies].into_iter().flatten() {
                if is_own(&cron_job, object) && cron_job.spec.suspend != Some(true) {
                    let patch =
                        json!({"metadata": {"uid": cron_job.uid()}, "spec": {"suspend": true}});
                    apis.cron_jobs
                        .patch(&cron_job.name_any(), &PatchParams::default(), &Patch::Merge(patch))
                        .await?;
                }
            }
            let is_intended = cluster.is_some_and(|it| is_asleep(it) || !has(it, "Degraded"));
            *(if is_intended { &mut remark } else { &mut problem }) =
                Some(format!("suspended: {cause}"));
        }
    }
    let status = ScheduleStatus {
        last_success: newest.and_then(retention::started),
        last_verified: backups
            .iter()
            .filter_map(|backup| backup.status.as_ref()?.verified.clone())
            .max(),
        kept: i32::try_from(backups.iter().filter(complete).count().min(kept)).unwrap_or(i32::MAX),
        continuous: archiver.status,
        message: problem,
    };
    Ok((status, remark))
}

/// Sends the Jobs of a CronJob to the node of an archiver that holds their target.
async fn place(
    cron_job: &mut CronJob,
    target: &Target,
    object: &QuorateBackupSchedule,
    archiver: &Archiver,
    apis: &Apis<'_>,
) -> kube::Result<()> {
    let job = cron_job.spec.job_template.spec.get_or_insert_default();
    // The schedule's own archiver counts even while it has no pod.
    if archiver.holds_volume && *target == object.spec.target {
        volume::share(job, target);
        return Ok(());
    }
    volume::join_archiver(
        &apis.context.client,
        &object.namespace().unwrap_or_default(),
        target,
        job,
    )
    .await
}

/// Returns the cluster, or why the schedule is suspended.
fn usable<'a>(
    object: &QuorateBackupSchedule,
    cluster: Option<&'a QuorateCluster>,
    saves: Option<&CronJob>,
) -> Result<&'a QuorateCluster, String> {
    let name = &object.spec.cluster_ref.name;
    let cluster = cluster.ok_or_else(|| format!("there is no QuorateCluster {name}"))?;
    // A resumed CronJob starts its missed run at once.
    let resumes =
        saves.is_some_and(|found| found.spec.suspend == Some(true)) && !object.spec.suspend;
    let is_waking = resumes && !has(cluster, "Available");
    obstacle(cluster)
        .or(is_waking.then(|| format!("the cluster {name} does not serve yet")))
        .map_or(Ok(cluster), Err)
}

/// Gives each Job of a schedule a record. Returns the Jobs, the sorted earlier records, and a refusal.
async fn records(
    object: &QuorateBackupSchedule,
    apis: &Apis<'_>,
) -> kube::Result<(Vec<Job>, Vec<QuorateBackup>, Option<String>)> {
    let of_schedule =
        ListParams::default().labels(&format!("{SCHEDULE_LABEL}={}", object.name_any()));
    let mut backups = apis.backups.list(&of_schedule).await?.items;
    let (jobs, mut problem) = (apis.jobs.list(&of_schedule).await?.items, None);
    for job in &jobs {
        let name = job.name_any();
        let known = backups.iter().find(|backup| backup.name_any() == name);
        if known.is_some_and(|it| {
            !is_inherited(it) && it.creation_timestamp() < job.creation_timestamp()
        }) {
            problem = Some(format!(
                "the Job {name} has the name of an earlier backup; delete it, and choose another name"
            ));
        }
        if job.metadata.deletion_timestamp.is_some() || known.is_some() {
            continue;
        }
        let mut record = record(object, &name);
        record.spec.target = target_of(job).unwrap_or(record.spec.target);
        retention::note_archive(&mut record, job);
        // The file of a copied Job or CronJob has the suffix of the original schedule.
        let own_file = job::file_name("", object) + ".db";
        if job::saved_to(job).is_none_or(|location| !location.ends_with(&own_file)) {
            record.annotations_mut().insert(ORIGIN.to_owned(), format!("{name}/unknown"));
        }
        problem = problem.or(refusal(create(&apis.backups, &record).await)?);
    }
    retention::sort(&mut backups);
    Ok((jobs, backups, problem))
}

/// Returns the CronJob that verifies the newest backup, if there is something to verify.
async fn verifying(
    object: &QuorateBackupSchedule,
    cluster: &QuorateCluster,
    newest: Option<&QuorateBackup>,
    archiver: &Archiver,
    apis: &Apis<'_>,
) -> kube::Result<Option<CronJob>> {
    let (Some(verify), Some(newest)) = (&object.spec.verify, newest) else { return Ok(None) };
    let job = job::running(cluster, &newest.spec.target, job::verify(location(newest)));
    let (name, label) =
        (format!("{}-verify", object.name_any()), (VERIFIES_LABEL, newest.name_any()));
    let mut desired = cron_job(object, cluster, (&name, &verify.schedule), label, job);
    place(&mut desired, &newest.spec.target, object, archiver, apis).await?;
    Ok(Some(desired))
}

/// Keeps the CronJob that verifies, or deletes it if none is desired.
async fn keep_verification(
    object: &QuorateBackupSchedule,
    desired: Option<CronJob>,
    found: Option<&CronJob>,
    apis: &Apis<'_>,
) -> kube::Result<Option<String>> {
    let Some(desired) = desired else {
        if let Some(own) = found.filter(|found| is_own(found, object)) {
            delete_exactly(&apis.cron_jobs, own).await?;
        }
        return Ok(None);
    };
    apply(apis, object, desired, found).await
}

/// Writes into each backup how its latest verification ended. Returns what holds up a running verification.
async fn record_verifications(
    backups: &mut [QuorateBackup],
    apis: &Apis<'_>,
) -> kube::Result<Option<String>> {
    let mut jobs = apis.jobs.list(&ListParams::default().labels(VERIFIES_LABEL)).await?.items;
    jobs.sort_by_key(Job::creation_timestamp);
    let mut obstacle = None;
    for backup in backups {
        let name = backup.name_any();
        let of_backup =
            || jobs.iter().filter(|job| job.labels().get(VERIFIES_LABEL) == Some(&name));
        let (Some(old), mut held) = (&backup.status, Vec::new()) else { continue };
        let mut new = old.clone();
        let ended = of_backup().rfind(|job| end_of(job).is_some());
        let latest: Vec<_> =
            ended.into_iter().chain(of_backup().filter(|job| end_of(job).is_none())).collect();
        for job in latest {
            // Only a successful Job has this time.
            if let Some(time) =
                job.status.as_ref().and_then(|status| status.completion_time.clone())
            {
                (new.verified, new.message) = (Some(time), None);
                continue;
            }
            let Outcome { end, message, .. } = Outcome::of(&apis.context.client, job).await?;
            match end {
                None => {
                    obstacle = obstacle
                        .or(message
                            .map(|it| format!("the backup {name} is not verified yet: {it}")))
                }
                Some("Complete") => {
                    (new.verified, new.message) = (Some(Time(Timestamp::now())), None)
                }
                Some(_) => {
                    let reason =
                        message.unwrap_or_else(|| format!("see the Job {}", job.name_any()));
                    new.message = Some(format!("the backup {name} was not verified: {reason}"));
                }
            }
            // A sidecar keeps the Job running. The older Jobs go too, or their results would count again.
            if end != end_of(job) {
                held = of_backup().collect();
            }
        }
        if new != *old {
            let patch = Patch::Merge(json!({"status": new}));
            apis.backups.patch_status(&name, &PatchParams::default(), &patch).await?;
            backup.status = Some(new);
        }
        for job in held {
            delete_exactly(&apis.jobs, job).await?;
        }
    }
    Ok(obstacle)
}

/// Returns why a running backup is held up, or why the latest backup failed. `backups` begins with the newest.
fn failed_save(backups: &[QuorateBackup]) -> Option<String> {
    let statuses =
        || backups.iter().filter_map(|backup| Some((backup.name_any(), backup.status.as_ref()?)));
    let mut running = statuses().filter(|(_, status)| !is_finished(status));
    running
        .find_map(|(name, status)| {
            Some(format!("the backup {name} is held up: {}", status.message.as_ref()?))
        })
        .or_else(|| {
            let (name, latest) = statuses().find(|(_, status)| is_finished(status))?;
            let reason = latest.message.as_deref().unwrap_or_default();
            (!is_complete(latest)).then(|| format!("the backup {name} failed: {reason}"))
        })
}

/// Names a Job that runs for long without a known cause. A large backup may do so.
fn slow_save(jobs: &[Job], cluster: &QuorateCluster) -> Option<String> {
    let mut running = jobs.iter().filter(|job| end_of(job).is_none());
    let (job, since) =
        running.find_map(|job| Some((job.name_any(), job.creation_timestamp()?.0)))?;
    let is_serving = has(cluster, "Available");
    let cause = if is_serving {
        format!("see `kubectl logs job/{job}`")
    } else {
        "the cluster has no quorum".to_owned()
    };
    (Timestamp::now().duration_since(since).as_secs() > PATIENCE_S)
        .then(|| format!("the backup {job} has been running since {since}, and the next one waits for it; {cause}"))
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

/// Returns the record of a backup that a Job of the schedule makes. It outlives the schedule.
fn record(object: &QuorateBackupSchedule, name: &str) -> QuorateBackup {
    let ScheduleSpec { cluster_ref, target, .. } = object.spec.clone();
    let labels = Some([(SCHEDULE_LABEL.to_owned(), object.name_any())].into());
    let metadata = ObjectMeta { name: Some(name.to_owned()), labels, ..Default::default() };
    QuorateBackup { metadata, spec: BackupSpec { cluster_ref, target }, status: None }
}

#[cfg(test)]
pub(super) mod tests {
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

    pub(in crate::backup) fn backup(name: &str, end: &str, is_verified: bool) -> QuorateBackup {
        serde_json::from_value(json!({
            "apiVersion": "quorate.io/v1alpha1",
            "kind": "QuorateBackup",
            "metadata": {"name": name},
            "spec": {"clusterRef": {"name": "demo"}, "target": {}},
            "status": {"conditions": ended(end), "verified": is_verified.then_some(TIME)},
        }))
        .unwrap()
    }

    pub(in crate::backup) fn schedule(uid: &str) -> QuorateBackupSchedule {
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
        saving(schedule, &cluster, None)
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
            let metadata = ObjectMeta {
                name: Some("nightly-7".to_owned()),
                uid: Some("job".to_owned()),
                ..Default::default()
            };
            job::saved_to(&Job { metadata, spec: template.spec, status: None }).unwrap()
        };
        assert_eq!(saved_to("11111111-1111"), "s3://b/nightly-7-job-11111111.db");
        assert_eq!(saved_to("22222222-2222"), "s3://b/nightly-7-job-22222222.db");
    }

    #[test]
    fn restore_reads_the_recorded_file() {
        let file = "/backups/nightly-7-11111111.db";
        let mut backup = backup("nightly-7", "Complete", false);
        backup.status.as_mut().unwrap().location = Some(file.to_owned());
        let Snapshot { name, target } = snapshot(backup).unwrap();
        assert_eq!(job::location(&target, &name), file);
    }

    #[test]
    fn foreign_cron_job_is_left_alone() {
        let (own, mut found) = (schedule("own"), cron(&schedule("other")));
        assert!(!is_own(&found, &own));
        found.metadata.owner_references = None;
        assert!(is_own(&found, &own));
        found.spec.job_template.metadata = None;
        assert!(!is_own(&found, &own));
    }

    #[test]
    fn restored_records_are_inherited() {
        for (metadata, expected) in [
            (json!({"uid": "1", "annotations": {ORIGIN: "/1"}}), false),
            (json!({"uid": "2", "annotations": {ORIGIN: "template/1"}}), false),
            (json!({"uid": "2", "annotations": {ORIGIN: "/1"}}), true),
            (json!({"creationTimestamp": TIME}), false),
            (json!({"creationTimestamp": "2026-01-02T00:00:00Z"}), true),
            (json!({"labels": {"velero.io/restore-name": "drill"}}), true),
        ] {
            let metadata = serde_json::from_value(metadata).unwrap();
            let record = QuorateBackup { metadata, ..backup("", "Complete", false) };
            assert_eq!(is_inherited(&record), expected, "{:?}", record.metadata);
        }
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
