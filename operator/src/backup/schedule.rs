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
use super::cron_jobs::{self, PATIENCE_S, apply, place, saving, target_of};
use super::health::Health;
use super::job::{self, SCHEDULE_LABEL};
use super::outcome::end_of;
use super::retention::Pruner;
use super::state::{
    is_asleep, is_complete, is_finished, is_inherited, lack_of_quorum, obstacle, settings_error,
};
use super::{check, encryption, retention, verification};
use crate::api::added::{
    AddedArchiveStatus, AddedBackupSpec, AddedScheduleStatus, ExtendedBackup, ExtendedSchedule,
};
use crate::api::backup::{
    BackupSpec, QuorateBackup, QuorateBackupSchedule, ScheduleSpec, ScheduleStatus,
};
use crate::api::cluster::QuorateCluster;
use crate::api::extended::{Added, Extended};
use crate::api::keys::{ORIGIN, SETTINGS};
use crate::context::Context;
use crate::metrics::ScheduleGauges;
use crate::objects::{Find as _, create, refusal};

const INTERVAL: Duration = Duration::from_secs(45);
/// Every second reconcile refreshes the recovery window.
const WHILE_ARCHIVING: Duration = Duration::from_secs(30);
const WHILE_FAILING: Duration = Duration::from_secs(10);

type Status = Extended<ScheduleStatus, AddedScheduleStatus>;

/// One reconcile of a schedule. Its findings stay if a later request fails.
struct Pass<'a> {
    object: &'a ExtendedSchedule,
    apis: &'a Apis<'a>,
    /// Begins as the old status.
    status: Status,
    health: Health,
    /// The CronJob that verifies the newest backup.
    verifies: Option<CronJob>,
    /// Whether the cluster is about to start or to stop serving, which no watch reports.
    is_changing: bool,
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
    let old = object.extended_status();
    let mut pass = Pass {
        object: &object,
        apis: &apis,
        status: old.clone(),
        health: Health::default(),
        verifies: None,
        is_changing: false,
    };
    if let Err(error) = Box::pin(pass.keep()).await {
        let problem = format!("the operator cannot keep this schedule: {error}");
        pass.health.fail("OperatorFails", Some(problem));
    }

    // Report.
    let Pass { status: mut new, health, verifies, is_changing, .. } = pass;
    let (problem, generation) = (health.problem(), object.metadata.generation);
    gauges(&object, &new, verifies.as_ref(), &health).export(&namespace, &name);
    new.released.message = problem.or(health.remark.as_ref()).cloned();
    new.added.observed_generation = generation;
    new.added.conditions = health.conditions(&old.added.conditions, generation, Timestamp::now());
    if new != old {
        let patch = json!({"status": new});
        schedules.patch_status(&name, &PatchParams::default(), &Patch::Merge(&patch)).await?;
        if let Some(message) = problem.filter(|_| problem != old.message.as_ref()) {
            context.publish(&object, EventType::Warning, "ScheduleFails", message.clone()).await;
        }
    }
    Ok(Action::requeue(
        match new.released.continuous.filter(|archive| archive.lag_seconds.is_some()) {
            _ if problem.is_some() || is_changing || !health.is_ready() => WHILE_FAILING,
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
    status: &Status,
    verifies: Option<&CronJob>,
    health: &Health,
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
        suspended: Some(health.is_suspended.into()),
        failing: Some(health.problem().is_some().into()),
        archive_lag: status.continuous.as_ref().and_then(|archive| archive.lag_seconds),
        archive_defects: status.added.continuous.as_ref().map(defects),
    }
}

/// An archiver of version 0.2 counts no defects, and a stopped one counts no new ones. So a verification counts too.
pub(super) fn defects(archive: &AddedArchiveStatus) -> i64 {
    let is_defective = archive.verification.as_ref().is_some_and(verification::has_found_defects);
    archive.defects.unwrap_or(0).max(is_defective.into())
}

impl Pass<'_> {
    async fn keep(&mut self) -> kube::Result<()> {
        let Self { object, apis, .. } = *self;
        let client = &apis.context.client;

        // Observe.
        self.health.is_suspended = object.spec.suspend;
        self.verifies = apis.cron_jobs.get_opt(&verification::backup_name(object)).await?;
        let clusters = Api::namespaced(client.clone(), &object.namespace().unwrap_or_default());
        let cluster = clusters.find(&object.spec.cluster_ref.name).await?;
        let cluster: Option<&QuorateCluster> = cluster.as_ref();
        self.health.is_suspended |= cluster.is_some_and(is_asleep);
        self.is_changing = cluster.is_some_and(|it| it.spec.hibernated == has(it, "Available"));
        let saves = apis.cron_jobs.get_opt(&object.name_any()).await?;
        self.stop_plaintext(saves.as_ref()).await?;

        // Record the results of Jobs.
        let (jobs, mut backups, unrecorded) = records(object, apis).await?;
        retention::delete_jobs(&jobs, &backups, apis).await?;
        // An inherited backup is neither deleted, nor a success of this cluster.
        backups.retain(|backup| !is_inherited(backup));
        retention::recover_keys(&mut backups, object);
        let unverified = verification::record_of_backups(&mut backups, apis).await?;
        self.count(&backups);

        // Keep the archiver, the CronJobs and the retention.
        let usable = usable(object, cluster, saves.as_ref());
        let archiver = archiver::keep(client, object, usable.clone().ok(), saves.as_ref()).await;
        self.record_archive(&archiver);
        let cluster = match usable {
            Ok(cluster) => cluster,
            Err(cause) => return self.suspend(cause, cluster, saves).await,
        };
        let mut desired = saving(object, cluster, archiver.archive.as_deref());
        place(&mut desired, &object.spec.target, object, &archiver, apis).await?;
        self.health.fail("SpecRefused", settings_error(cluster));
        self.health.fail("CronJobFails", apply(apis, object, desired, saves.as_ref()).await?);
        self.health.warn(unrecorded);
        self.health.warn(failed_save(&backups));
        self.check_target(cluster, &backups, &archiver).await?;
        self.health.warn(verification::failure_of_backups(&backups).or(unverified));
        let newest = complete(&backups).next();
        let checks = verification::of_backup(object, cluster, newest, &archiver, apis).await?;
        self.health.warn(cron_jobs::keep(object, checks, self.verifies.as_ref(), apis).await?);
        self.prune(cluster, &backups).await?;
        self.health.warn(newest.and_then(warning_of_save));
        self.report_archiver();
        self.verify_archive(cluster, &archiver).await?;
        self.health.remark = slow_save(&jobs, cluster);
        Ok(())
    }

    /// Suspends a CronJob from before the schedule got its key, because the update of that CronJob may be refused.
    async fn stop_plaintext(&mut self, saves: Option<&CronJob>) -> kube::Result<()> {
        let is_plain = |saves: &&CronJob| {
            let job = saves.spec.job_template.spec.as_ref();
            job.is_some_and(|job| job::ignores_key(&job.template, self.object.store()))
        };
        if let Some(saves) = saves.filter(is_plain) {
            let refused = refusal(cron_jobs::suspend(saves, self.object, self.apis).await)?;
            self.health
                .warn(refused.map(|it| format!("the CronJob may still write plaintext: {it}")));
        }
        Ok(())
    }

    fn count(&mut self, backups: &[ExtendedBackup]) {
        let kept = complete(backups).count().min(self.object.spec.retention.keep_last as usize);
        let verified = backups.iter().filter_map(|backup| backup.status.as_ref()?.verified.clone());
        let status = &mut self.status.released;
        status.last_success = complete(backups).next().and_then(|it| retention::started(it));
        status.last_verified = verified.max();
        status.kept = i32::try_from(kept).unwrap_or(i32::MAX);
    }

    /// Takes over the archiver's figures. Another archive begins without defects.
    fn record_archive(&mut self, archiver: &Archiver) {
        let Extended { released, added } = &mut self.status;
        let is_same = released.continuous.as_ref().map(|old| &old.location)
            == archiver.status.as_ref().map(|new| &new.location);
        let mut known = added.continuous.take().filter(|_| is_same).unwrap_or_default();
        if archiver.has_answered {
            known.defects = archiver.defects;
        }
        known.verification.take_if(|_| self.object.spec.verify.is_none());
        added.continuous = archiver.status.as_ref().map(|_| known);
        released.continuous.clone_from(&archiver.status);
    }

    /// Stops the CronJobs, which would otherwise go on with their former settings.
    async fn suspend(
        &mut self,
        cause: Suspension,
        cluster: Option<&QuorateCluster>,
        saves: Option<CronJob>,
    ) -> kube::Result<()> {
        let api = &self.apis.cron_jobs;
        let of_archive = api.get_opt(&verification::archive_name(self.object)).await?;
        for cron_job in [saves, self.verifies.clone(), of_archive].into_iter().flatten() {
            cron_jobs::suspend(&cron_job, self.object, self.apis).await?;
        }
        let is_intended = cluster.is_some_and(|it| is_asleep(it) || !has(it, "Degraded"));
        match cause {
            Suspension::Key(cause) => {
                self.health.fail("SpecRefused", Some(format!("suspended: {cause}")));
            }
            Suspension::Cluster(cause) if is_intended => {
                self.health.wait("WaitingForCluster", &cause);
                self.health.remark = Some(format!("suspended: {cause}"));
            }
            Suspension::Cluster(cause) => {
                self.health.fail("WaitingForCluster", Some(format!("suspended: {cause}")));
            }
        }
        Ok(())
    }

    async fn check_target(
        &mut self,
        cluster: &QuorateCluster,
        backups: &[ExtendedBackup],
        archiver: &Archiver,
    ) -> kube::Result<()> {
        if self.object.spec.suspend {
            return Ok(());
        }
        let check = check::keep(self.object, cluster, backups, archiver, self.apis).await?;
        let problem = check.problem.as_ref().map(|it| format!("the target cannot be used: {it}"));
        self.health.fail("TargetFails", problem);
        if !check.passed {
            self.health.wait("CheckingTarget", "a Job checks the target");
        }
        self.status.added.target_check = Some(check);
        Ok(())
    }

    async fn prune(
        &mut self,
        cluster: &QuorateCluster,
        backups: &[ExtendedBackup],
    ) -> kube::Result<()> {
        let AddedScheduleStatus { continuous, retention_warning, .. } = &mut self.status.added;
        let counts_defects = continuous.as_ref().is_some_and(|it| it.defects.is_some());
        let pruner = Pruner { schedule: self.object, cluster, counts_defects, apis: self.apis };
        self.health.warn(pruner.prune(backups, retention_warning).await?);
        self.health.warn(retention_warning.clone());
        Ok(())
    }

    fn report_archiver(&mut self) {
        let Some(archive) = &self.status.released.continuous else { return };
        // The archiver goes on after a defect, and reports it until retention deletes the object.
        let has_defects =
            self.status.added.continuous.as_ref().is_some_and(|it| it.defects > Some(0));
        let is_current = archive.lag_seconds.is_some_and(|lag_s| lag_s <= PATIENCE_S);
        if has_defects && is_current {
            self.health.warn(archive.problem.clone());
        } else {
            self.health.fail("ArchiverFails", archive.problem.clone());
        }
        if archive.to.is_none() {
            self.health.wait("ArchiverStarting", "the archive has no restorable second yet");
        }
    }

    async fn verify_archive(
        &mut self,
        cluster: &QuorateCluster,
        archiver: &Archiver,
    ) -> kube::Result<()> {
        let Self { object, apis, .. } = *self;
        self.health.warn(verification::keep_for_archive(object, cluster, archiver, apis).await?);
        let archive = archiver.archive.as_ref().filter(|_| object.spec.verify.is_some());
        if let Some((archive, added)) = archive.zip(self.status.added.continuous.as_mut()) {
            let known = &mut added.verification;
            let obstacle = verification::record_of_archive(object, archive, known, apis).await?;
            self.health.warn(known.as_ref().and_then(|it| it.problem.clone()).or(obstacle));
        }
        Ok(())
    }
}

fn complete(backups: &[ExtendedBackup]) -> impl Iterator<Item = &ExtendedBackup> {
    backups.iter().filter(|backup| backup.status.as_ref().is_some_and(is_complete))
}

fn warning_of_save(backup: &ExtendedBackup) -> Option<String> {
    let warning = backup.added.status.as_ref()?.warning.as_ref()?;
    Some(format!("the backup {} is complete, but warns: {warning}", backup.name_any()))
}

/// The reason why the operator suspends a schedule.
#[derive(Clone)]
enum Suspension {
    Cluster(String),
    Key(String),
}

/// Returns the cluster, or why the schedule is suspended.
fn usable<'a>(
    object: &ExtendedSchedule,
    cluster: Option<&'a QuorateCluster>,
    saves: Option<&CronJob>,
) -> Result<&'a QuorateCluster, Suspension> {
    let name = &object.spec.cluster_ref.name;
    let cluster =
        cluster.ok_or_else(|| Suspension::Cluster(format!("there is no QuorateCluster {name}")))?;
    // A resumed CronJob starts its missed run at once.
    let resumes =
        saves.is_some_and(|found| found.spec.suspend == Some(true)) && !object.spec.suspend;
    let is_waking = resumes && !has(cluster, "Available");
    obstacle(cluster)
        .or(is_waking.then(|| format!("the cluster {name} does not serve yet")))
        .map(Suspension::Cluster)
        .or_else(|| encryption::obstacle(cluster, object.store().encryption).map(Suspension::Key))
        .map_or(Ok(cluster), Err)
}

/// Gives each Job of a schedule a record. Returns the Jobs, the sorted earlier records, and a refusal.
async fn records(
    object: &QuorateBackupSchedule,
    apis: &Apis<'_>,
) -> kube::Result<(Vec<Job>, Vec<ExtendedBackup>, Option<String>)> {
    let of_schedule =
        ListParams::default().labels(&format!("{SCHEDULE_LABEL}={}", object.name_any()));
    let mut backups = apis.backups.find_all(&of_schedule).await?.items;
    let (jobs, mut problem) = (apis.jobs.find_all(&of_schedule).await?.items, None);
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
        if let Some(settings) = job.annotations().get(SETTINGS) {
            record.annotations_mut().insert(SETTINGS.to_owned(), settings.clone());
        }
        // The file of a copied Job or CronJob has the suffix of the original schedule.
        let own_file = job::file_name("", object) + ".db";
        if job::saved_to(job).is_none_or(|location| !location.ends_with(&own_file)) {
            record.annotations_mut().insert(ORIGIN.to_owned(), format!("{name}/unknown"));
        }
        // The schedule may have another key by now.
        let spec = AddedBackupSpec { encryption: job::encryption_of(job), member: None };
        let record = Extended { released: record, added: Added { spec, status: None } };
        problem = problem.or(refusal(create(&apis.backups, &record).await)?);
    }
    retention::sort(&mut backups);
    Ok((jobs, backups, problem))
}

/// Returns why a running backup is held up, or why the latest backup failed. `backups` begins with the newest.
fn failed_save(backups: &[ExtendedBackup]) -> Option<String> {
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
    let cause = lack_of_quorum(cluster).unwrap_or_else(|| format!("see `kubectl logs job/{job}`"));
    (Timestamp::now().duration_since(since).as_secs() > PATIENCE_S)
        .then(|| format!("the backup {job} has been running since {since}, and the next one waits for it; {cause}"))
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
    use crate::api::keys::VERIFIES_LABEL;
    use crate::backup::cron_jobs::is_own;
    use crate::backup::snapshot;

    const TIME: &str = "2026-01-01T00:00:00Z";

    fn ended(end: &str) -> Value {
        json!([{"type": end, "status": "True", "reason": "", "message": "", "lastTransitionTime": TIME}])
    }

    pub(in crate::backup) fn backup(name: &str, end: &str, is_verified: bool) -> ExtendedBackup {
        serde_json::from_value(json!({
            "apiVersion": "quorate.io/v1alpha1",
            "kind": "QuorateBackup",
            "metadata": {"name": name},
            "spec": {"clusterRef": {"name": "demo"}, "target": {}},
            "status": {"conditions": ended(end), "verified": is_verified.then_some(TIME)},
        }))
        .unwrap()
    }

    pub(in crate::backup) fn schedule(uid: &str) -> ExtendedSchedule {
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
    fn cron(schedule: &ExtendedSchedule) -> CronJob {
        let spec = json!({"replicas": 3, "storage": {"size": "1Gi"}});
        let cluster = QuorateCluster::new("demo", serde_json::from_value(spec).unwrap());
        saving(schedule, &cluster, None)
    }

    #[test]
    fn schedule_keeps_its_objects() {
        let mut schedule = schedule("uid");
        schedule.released.spec.time_zone = Some("Europe/Berlin".to_owned());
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
        let mut backup = backup("nightly-7", "Complete", false).released;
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
            let record = QuorateBackup { metadata, ..backup("", "Complete", false).released };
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
        verification::record_of_backups(&mut backups, &apis).await.unwrap();
        let message = verification::failure_of_backups(&backups).unwrap();
        assert_eq!(message, "the backup 2 was not verified: wrong hash");
    }
}
