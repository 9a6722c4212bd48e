//! Builds and applies the CronJobs of a schedule, and finds out why one starts no Job.

use k8s_openapi::api::batch::v1::{CronJob, CronJobSpec, Job, JobSpec, JobTemplateSpec};
use k8s_openapi::api::core::v1::ObjectFieldSelector;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;
use kube::api::{ListParams, ObjectMeta, Patch, PatchParams};
use serde_json::json;

use super::apis::Apis;
use super::archiver::Archiver;
use super::cron::longest_gap_s;
use super::job::{self, SCHEDULE_LABEL, VERIFIES_LABEL};
use super::outcome::{Outcome, end_of};
use super::volume;
use crate::api::added::ExtendedSchedule;
use crate::api::backup::{ScheduleSpec, Target};
use crate::api::cluster::QuorateCluster;
use crate::api::keys::{SETTINGS, TARGET, VERIFIES_ARCHIVE_LABEL};
use crate::context::MANAGER;
use crate::objects::{
    Find as _, belongs_to, delete_exactly, is_orphan, owned_by, refusal, to_apply,
};
use crate::{obstacles, pods};

/// The time after which a late or running Job is reported. With the interval of a schedule's reconcile, that takes less than two minutes.
pub(super) const PATIENCE_S: i64 = 60;

/// Returns the CronJob that saves the cluster. Its snapshots become bases of `archive`.
pub(super) fn saving(
    object: &ExtendedSchedule,
    cluster: &QuorateCluster,
    archive: Option<&str>,
) -> CronJob {
    let (name, ScheduleSpec { target, schedule, .. }) = (object.name_any(), &object.spec);
    let file = job::file_name(&format!("{}-{}", job::JOB_NAME, job::JOB_UID), object);
    let mut job = job::saving(cluster, object.store(), "", None);
    // The kubelet expands the name of the file, but not the user's text before it.
    job::args_of(&mut job)[2] = format!("{}{file}.db", pods::literal(&job::path(target, "")));
    job::add_archive(&mut job, archive);
    let env = job::pod_of(&mut job).containers[0].env.get_or_insert_default();
    if archive.is_some() {
        // A pod may be killed while it merges, after its snapshot has become a base. The next pod has the same file name.
        let accepts = pods::variable("SNAPSHOT_ACCEPT_LINKED", "true");
        env.retain(|found| found.name != accepts.name);
        env.push(accepts);
    }
    for (variable, label) in [("JOB_NAME", "job-name"), ("JOB_UID", "controller-uid")] {
        let field_path = format!("metadata.labels['batch.kubernetes.io/{label}']");
        env.retain(|found| found.name != variable);
        env.push(pods::field_variable(
            variable,
            ObjectFieldSelector { api_version: None, field_path },
        ));
    }
    // Each Job stays until the operator has recorded its file.
    job.ttl_seconds_after_finished = None;
    let mut saves =
        cron_job(object, cluster, (&name, schedule), (SCHEDULE_LABEL, name.clone()), job);
    saves.spec.successful_jobs_history_limit = Some(i32::MAX);
    saves.spec.failed_jobs_history_limit = Some(i32::MAX);
    saves
}

/// Returns a CronJob of a schedule. The label is for its Jobs.
pub(super) fn cron_job(
    object: &ExtendedSchedule,
    cluster: &QuorateCluster,
    (name, schedule): (&str, &str),
    (label, value): (&str, String),
    job: JobSpec,
) -> CronJob {
    let (labels, target) = (Some([(label.to_owned(), value)].into()), json!(object.spec.target));
    let settings = job::settings_hash(cluster, object.store());
    let annotations =
        Some([(SETTINGS.to_owned(), settings), (TARGET.to_owned(), target.to_string())].into());
    let spec = CronJobSpec {
        schedule: schedule.to_owned(),
        time_zone: object.spec.time_zone.clone(),
        suspend: Some(object.spec.suspend),
        concurrency_policy: Some("Forbid".to_owned()),
        job_template: JobTemplateSpec {
            metadata: Some(ObjectMeta { labels, annotations, ..Default::default() }),
            spec: Some(job),
        },
        ..Default::default()
    };
    CronJob { metadata: owned_by(object, name), spec, status: None }
}

pub(super) fn target_of(job: &Job) -> Option<Target> {
    serde_json::from_str(job.annotations().get(TARGET)?).ok()
}

/// Returns whether a schedule owns a CronJob, or adopts it after a restore.
pub(super) fn is_own(cron_job: &CronJob, object: &ExtendedSchedule) -> bool {
    let labels =
        cron_job.spec.job_template.metadata.as_ref().and_then(|metadata| metadata.labels.as_ref());
    let is_made_here = labels.is_some_and(|it| {
        let names_schedule = |label| it.get(label) == object.metadata.name.as_ref();
        names_schedule(SCHEDULE_LABEL)
            || names_schedule(VERIFIES_ARCHIVE_LABEL)
            || it.contains_key(VERIFIES_LABEL)
    });
    belongs_to(cron_job, &object.uid().unwrap_or_default()) || is_orphan(cron_job) && is_made_here
}

/// Suspends a CronJob of a schedule. The next apply resumes it.
pub(super) async fn suspend(
    cron_job: &CronJob,
    object: &ExtendedSchedule,
    apis: &Apis<'_>,
) -> kube::Result<()> {
    if is_own(cron_job, object) && cron_job.spec.suspend != Some(true) {
        let patch = json!({"metadata": {"uid": cron_job.uid()}, "spec": {"suspend": true}});
        let params = PatchParams::default();
        apis.cron_jobs.patch(&cron_job.name_any(), &params, &Patch::Merge(patch)).await?;
    }
    Ok(())
}

/// Sends the Jobs of a CronJob to the node of an archiver that holds their target.
pub(super) async fn place(
    cron_job: &mut CronJob,
    target: &Target,
    object: &ExtendedSchedule,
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

/// Keeps a CronJob, or deletes it if none is desired.
pub(super) async fn keep(
    object: &ExtendedSchedule,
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

/// Applies a CronJob of a schedule. Returns the problem, if there is one, such as an unknown time zone.
pub(super) async fn apply(
    apis: &Apis<'_>,
    object: &ExtendedSchedule,
    desired: CronJob,
    found: Option<&CronJob>,
) -> kube::Result<Option<String>> {
    let (name, params) = (desired.name_any(), PatchParams::apply(MANAGER).force());
    match (found, to_apply(json!(desired), found)) {
        (Some(found), _) if !is_own(found, object) => Ok(Some(format!(
            "the CronJob {name} belongs to something else; give the schedule another name"
        ))),
        // The tool that restored it manages its fields, so an apply could never remove one.
        (Some(found), _) if is_orphan(found) => {
            delete_exactly(&apis.cron_jobs, found).await?;
            refusal(apis.cron_jobs.patch(&name, &params, &Patch::Apply(&desired)).await)
        }
        (_, Some(manifest)) => {
            match apis.cron_jobs.patch(&name, &params, &Patch::Apply(manifest)).await {
                // A webhook may alter the CronJob, so that it never matches its manifest.
                Ok(applied) if found.is_some_and(|found| found.spec == applied.spec) => {
                    check(apis, &applied).await
                }
                result => refusal(result),
            }
        }
        (found, None) => check(apis, found.unwrap_or(&desired)).await,
    }
}

async fn check(apis: &Apis<'_>, cron_job: &CronJob) -> kube::Result<Option<String>> {
    delete_stuck_jobs(apis, cron_job).await?;
    Ok(missed_run(apis, cron_job).await)
}

/// Lets a corrected CronJob run. A Job whose pod cannot start with the old settings would block it for hours.
async fn delete_stuck_jobs(apis: &Apis<'_>, cron_job: &CronJob) -> kube::Result<()> {
    let ObjectMeta { labels, annotations, .. } =
        cron_job.spec.job_template.metadata.clone().unwrap_or_default();
    let current = annotations.as_ref().and_then(|it| it.get(SETTINGS));
    // The status of a CronJob omits the Jobs that a user has started.
    let label = [SCHEDULE_LABEL, VERIFIES_ARCHIVE_LABEL]
        .into_iter()
        .find(|label| labels.as_ref().is_some_and(|it| it.contains_key(*label)))
        .unwrap_or(VERIFIES_LABEL);
    for job in apis.jobs.find_all(&ListParams::default().labels(label)).await? {
        if end_of(&job).is_none()
            && belongs_to(&job, &cron_job.uid().unwrap_or_default())
            && job.annotations().get(SETTINGS).is_some_and(|settings| Some(settings) != current)
            && Outcome::of(&apis.context.client, &job).await?.is_stuck
        {
            delete_exactly(&apis.jobs, &job).await?;
        }
    }
    Ok(())
}

/// Returns why Kubernetes has not created the Job that is due.
async fn missed_run(apis: &Apis<'_>, cron_job: &CronJob) -> Option<String> {
    const HOUR_S: i64 = 3600;
    let (name, spec, status) =
        (cron_job.name_any(), &cron_job.spec, cron_job.status.clone().unwrap_or_default());
    if spec.suspend == Some(true) || status.active.is_some_and(|jobs| !jobs.is_empty()) {
        return None;
    }
    let last = status
        .last_successful_time
        .max(status.last_schedule_time)
        .or(cron_job.creation_timestamp())?
        .0;
    if let Some((_, warning)) =
        obstacles::warning(&apis.context.client, cron_job).await.filter(|(time, _)| *time > last)
    {
        return Some(format!("the CronJob {name} starts no Job: {warning}"));
    }
    let Some(gap_s) = longest_gap_s(&spec.schedule) else {
        return Some(format!(
            "cannot find the next run of {:?}; check its day and month",
            spec.schedule
        ));
    };
    // Daylight saving time can move a run by an hour.
    let shift_s =
        if gap_s > HOUR_S && !spec.time_zone.as_ref().is_some_and(|zone| zone.ends_with("UTC")) {
            HOUR_S
        } else {
            0
        };
    (Timestamp::now().duration_since(last).as_secs() - shift_s - PATIENCE_S > gap_s).then(|| {
        format!("the CronJob {name} has started no Job since {last}; check quotas, admission policies and kube-controller-manager")
    })
}
