//! Builds and applies the CronJobs of a schedule, and finds out why one starts no Job.

use k8s_openapi::api::batch::v1::{CronJob, CronJobSpec, JobSpec, JobTemplateSpec};
use k8s_openapi::api::core::v1::ObjectFieldSelector;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;
use serde_json::json;

use super::draft::{Draft, PATIENCE_S};
use super::records::started;
use crate::api::keys::{
    CLUSTER_UID_LABEL, SCHEDULE_LABEL, SETTINGS, TARGET, VERIFIES_ARCHIVE_LABEL, VERIFIES_LABEL,
};
use crate::api::v1alpha1::{
    QuorateBackup, QuorateBackupSchedule, QuorateCluster, ScheduleSpec, Target,
};
use crate::backup::observed::{Jobs, ObservedCronJob, Run};
use crate::backup::plan::{Action, Answer, Kind};
use crate::backup::state::{
    ClientService, has_ended, is_saved, lack_of_quorum, location, settings_error,
};
use crate::backup::{job, names};
use crate::owners::{belongs_to, is_orphan, owned_by, to_apply, uncontrolled_job};
use crate::pods;
use crate::values::hash;

/// Returns the CronJob that saves the cluster. Its snapshots become bases of `archive`.
pub(in crate::backup) fn saving(
    object: &QuorateBackupSchedule,
    cluster: &QuorateCluster,
    archive: Option<&str>,
) -> CronJob {
    let (name, ScheduleSpec { target, schedule, .. }) = (object.name_any(), &object.spec);
    let file = job::file_name(&format!("{}-{}", job::JOB_NAME, job::JOB_UID), object);
    let mut job = job::saving(cluster, object.store(), "", None);
    // The kubelet expands the name of the file, but not the user's text before it.
    job::args_of(&mut job)[2] = format!("{}{file}.db", pods::literal(&job::path(target, "")));
    job::add_archive(&mut job, archive);
    job::name_lineage(&mut job, object);
    let env = job::pod_of(&mut job).containers[0].env.get_or_insert_default();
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
    let template = saves.spec.job_template.metadata.get_or_insert_default();
    let uid = cluster.uid().unwrap_or_default();
    template.annotations.get_or_insert_default().insert(CLUSTER_UID_LABEL.to_owned(), uid);
    saves.spec.successful_jobs_history_limit = Some(i32::MAX);
    saves.spec.failed_jobs_history_limit = Some(i32::MAX);
    saves
}

/// Returns a CronJob of a schedule. The label is for its Jobs.
pub(super) fn cron_job(
    object: &QuorateBackupSchedule,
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

/// Returns whether a schedule owns a CronJob, or adopts it after a restore.
pub(in crate::backup) fn is_own(cron_job: &CronJob, object: &QuorateBackupSchedule) -> bool {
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

/// Returns the action that suspends a running CronJob of a schedule. The next apply resumes it.
pub(super) fn suspension(cron_job: &CronJob, object: &QuorateBackupSchedule) -> Option<Action> {
    (is_own(cron_job, object) && cron_job.spec.suspend != Some(true)).then(|| {
        let patch = json!({"metadata": {"uid": cron_job.uid()}, "spec": {"suspend": true}});
        Action::Patch { kind: Kind::CronJob, name: cron_job.name_any(), patch }
    })
}

/// Sends the Jobs of a CronJob to the node of an archiver that holds their target.
pub(super) fn placed(draft: &Draft, mut cron_job: CronJob, target: &Target) -> CronJob {
    draft.place(cron_job.spec.job_template.spec.get_or_insert_default(), target);
    cron_job
}

/// Keeps a CronJob that verifies, or deletes it if none is desired.
pub(super) fn keep(draft: &mut Draft, desired: Option<CronJob>, found: Option<&ObservedCronJob>) {
    match (desired, found) {
        (Some(desired), _) => {
            let problem = apply(draft, &desired, found);
            draft.health.warn(problem);
        }
        (None, Some(found)) if is_own(&found.object, draft.schedule) => {
            draft.plan.require(Action::delete(&found.object));
        }
        (None, _) => {}
    }
}

/// Applies a CronJob of a schedule. Returns the problem, if there is one, such as an unknown time zone.
pub(super) fn apply(
    draft: &mut Draft,
    desired: &CronJob,
    observed: Option<&ObservedCronJob>,
) -> Option<String> {
    let found = observed.map(|found| &found.object);
    if found.is_some_and(|found| !is_own(found, draft.schedule)) {
        let name = desired.name_any();
        return Some(format!(
            "the CronJob {name} belongs to something else; give the schedule another name"
        ));
    }
    // The tool that restored it manages its fields, so an apply could never remove one.
    if let Some(restored) = found.filter(|found| is_orphan(*found)) {
        draft.plan.require(Action::delete(restored));
        return draft.plan.attempt(Action::apply(desired, json!(desired), None));
    }
    if let Some(manifest) = to_apply(json!(desired), found) {
        match draft.plan.ask(Action::apply(desired, manifest, found)) {
            Answer::Refused(message) => return Some(message),
            Answer::Done | Answer::Failed(_) => return None,
            // A webhook may alter the CronJob, so that it never matches its manifest.
            Answer::Unchanged => {}
        }
    }
    delete_stuck_jobs(draft, found?);
    missed_run(observed?, draft.now)
}

pub(super) fn annotation<'a>(cron_job: &'a CronJob, key: &str) -> Option<&'a String> {
    cron_job.spec.job_template.metadata.as_ref()?.annotations.as_ref()?.get(key)
}

/// Lets a corrected CronJob run. A Job whose pod cannot start with the old settings would block it for hours.
fn delete_stuck_jobs(draft: &mut Draft, cron_job: &CronJob) {
    let current = annotation(cron_job, SETTINGS);
    // The status of a CronJob omits the Jobs that a user has started.
    let Jobs { saves, verifications, archive_verifications, .. } = &draft.observed.jobs;
    for Run { job, outcome } in [saves, verifications, archive_verifications].into_iter().flatten()
    {
        if outcome.is_stuck
            && belongs_to(job, &cron_job.uid().unwrap_or_default())
            && job.annotations().get(SETTINGS).is_some_and(|settings| Some(settings) != current)
        {
            draft.plan.require(Action::delete(job));
        }
    }
}

/// Starts the backup of `spec.immediate`, until this schedule has saved this lineage once.
///
/// `backups` are those of the lineage, the newest first. The name of the Job derives from the latest failure, so a
/// repeated decision starts no second Job.
pub(super) fn start_first(
    draft: &mut Draft,
    desired: &CronJob,
    cluster: &QuorateCluster,
    backups: &[&QuorateBackup],
) {
    let Draft { schedule, observed, .. } = *draft;
    let is_for_cluster = |run: &Run| {
        run.job.annotations().get(CLUSTER_UID_LABEL) == cluster.metadata.uid.as_ref()
            && job::saved_to(&run.job).is_some_and(|file| names::is_file_of(schedule, &file))
    };
    let attempts = || backups.iter().filter(|it| names::is_file_of(schedule, location(it)));
    let has_record = |run: &Run| attempts().any(|it| it.metadata.name == run.job.metadata.name);
    let have_all_failed = attempts().all(|backup| has_ended(backup) && !is_saved(backup))
        && observed.jobs.saves.iter().filter(|run| is_for_cluster(run)).all(has_record);
    let failed = attempts().next();
    let is_wanted = schedule.spec.immediate == Some(true)
        && have_all_failed
        && failed.is_none_or(|failed| is_retry_due(draft, cluster, failed));
    let can_succeed = draft.status.target_check.as_ref().is_none_or(|check| check.passed)
        && observed.service == ClientService::Own
        && lack_of_quorum(cluster).or_else(|| settings_error(cluster)).is_none();
    let owner = observed.cron_jobs.saves.as_ref().map(|found| &found.object);
    let owner = owner.filter(|found| belongs_to(*found, &schedule.uid().unwrap_or_default()));
    let Some(owner) = owner.filter(|_| is_wanted && can_succeed) else { return };

    let mut identity = vec![schedule.uid(), cluster.uid()];
    identity.extend(failed.map(|backup| backup.uid()));
    let name = format!("{}-first-{}", schedule.name_any(), hash(&json!(identity)));
    let JobTemplateSpec { metadata, spec } = desired.spec.job_template.clone();
    let ObjectMeta { labels, annotations, .. } = metadata.unwrap_or_default();
    let mut metadata = ObjectMeta { labels, annotations, ..owned_by(owner, &name) };
    for reference in metadata.owner_references.iter_mut().flatten() {
        // On OpenShift, blocking needs a right to the finalizers of CronJobs.
        reference.block_owner_deletion = None;
    }
    let job = uncontrolled_job(metadata, spec.unwrap_or_default());
    let refusal = draft.plan.attempt(Action::create(&job));
    draft.health.warn(refusal.map(|it| format!("the first backup does not start: {it}")));
}

/// The pause is as long as the cluster had lacked its first backup, so it doubles with each failure.
fn is_retry_due(draft: &Draft, cluster: &QuorateCluster, failed: &QuorateBackup) -> bool {
    const PAUSE_S_MAX: i64 = 3600;
    let created = draft.schedule.creation_timestamp().max(cluster.creation_timestamp());
    let age_s = draft.age_s(started(failed));
    age_s >= (draft.age_s(created) - age_s).clamp(PATIENCE_S, PAUSE_S_MAX)
}

/// Returns why Kubernetes has not created the Job that is due.
fn missed_run(found: &ObservedCronJob, now: Timestamp) -> Option<String> {
    const HOUR_S: i64 = 3600;
    let cron_job = &found.object;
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
    if let Some((_, warning)) = found.warning.as_ref().filter(|(time, _)| *time > last) {
        return Some(format!(
            "the CronJob {name} starts no Job: {warning}; if a ResourceQuota or an admission policy refuses the Job, relax \
             it, or adapt spec.jobs of the cluster"
        ));
    }
    let Some(gap_s) = found.gap_s else {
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
    (now.duration_since(last).as_secs() - shift_s - PATIENCE_S > gap_s).then(|| {
        format!("the CronJob {name} has started no Job since {last}; check quotas, admission policies and kube-controller-manager")
    })
}
