//! Gives each Job of a schedule a `QuorateBackup` as its record, and sums up these records for the status.

use std::cmp::Reverse;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use kube::ResourceExt as _;

use super::draft::{Draft, PATIENCE_S};
use crate::api::keys::{ARCHIVE, CLUSTER_UID_LABEL, ORIGIN, SCHEDULE_LABEL, SETTINGS, TARGET};
use crate::api::v1alpha1::{
    BackupSpec, QuorateBackup, QuorateBackupSchedule, QuorateCluster, ScheduleSpec,
};
use crate::backup::plan::Action;
use crate::backup::state::{archive, has_ended, is_inherited, is_saved, lack_of_quorum};
use crate::backup::{job, names};
use crate::job_state::{NODE_PATIENCE, end_of};

/// The finished Jobs of a schedule that stay for their logs.
const FINISHED_JOBS_MAX: usize = 3;

/// Returns the start of a backup. Its record is younger if the operator was away.
pub(super) fn started(backup: &QuorateBackup) -> Option<Time> {
    backup.status.as_ref().and_then(|status| status.started.clone()).or(backup.creation_timestamp())
}

/// Sorts backups from the newest to the oldest.
pub(super) fn sort(backups: &mut [QuorateBackup]) {
    // Names end with the scheduled time.
    backups.sort_by_cached_key(|backup| Reverse((started(backup), backup.name_any())));
}

/// Creates the missing records. Returns the first problem.
pub(super) fn create(draft: &mut Draft) -> Option<String> {
    let mut problem = None;
    for job in draft.observed.jobs.saves.iter().map(|run| &run.job) {
        let found = match draft
            .observed
            .backups
            .iter()
            .find(|it| it.metadata.name == job.metadata.name)
        {
            Some(known) => {
                let is_earlier = known.creation_timestamp() < job.creation_timestamp();
                (is_earlier && !is_inherited(known)).then(|| {
                    let name = job.name_any();
                    format!("the Job {name} has the name of an earlier backup; delete it, and choose another name")
                })
            }
            None if job.metadata.deletion_timestamp.is_some() => None,
            None => draft.plan.attempt(Action::create(&record(draft.schedule, job))),
        };
        problem = problem.or(found);
    }
    problem
}

/// Returns the record of a Job, which outlives the schedule. The schedule may have other settings than the Job by now.
pub(in crate::backup) fn record(schedule: &QuorateBackupSchedule, job: &Job) -> QuorateBackup {
    let (name, of_job) = (job.name_any(), job.annotations());
    let ScheduleSpec { cluster_ref, target, .. } = schedule.spec.clone();
    let target = of_job.get(TARGET).and_then(|it| serde_json::from_str(it).ok()).unwrap_or(target);
    // The file of a copied Job or CronJob has the suffix of the original schedule.
    let is_own = job::saved_to(job).is_some_and(|location| names::is_file_of(schedule, &location));
    let annotations = [
        (ARCHIVE, job::pod(job).and_then(|pod| job::flag(pod, job::ARCHIVE_FLAG))),
        (SETTINGS, of_job.get(SETTINGS).cloned()),
        (CLUSTER_UID_LABEL, of_job.get(CLUSTER_UID_LABEL).cloned()),
        (ORIGIN, (!is_own).then(|| format!("{name}/unknown"))),
    ];
    let annotations = annotations.into_iter().filter_map(|(key, it)| Some((key.to_owned(), it?)));
    let metadata = ObjectMeta {
        name: Some(name),
        labels: Some([(SCHEDULE_LABEL.to_owned(), schedule.name_any())].into()),
        annotations: Some(annotations.collect()),
        ..Default::default()
    };
    let spec =
        BackupSpec { cluster_ref, target, encryption: job::encryption_of(job), member: None };
    QuorateBackup { metadata, spec, status: None }
}

/// Deletes old Jobs. Kubernetes keeps them all, because a Job is the only trace of its file until it has a record.
pub(super) fn delete_jobs(draft: &mut Draft, backups: &[QuorateBackup]) {
    let jobs = draft.observed.jobs.saves.iter().map(|run| &run.job);
    let job_of = |backup: &QuorateBackup| {
        jobs.clone().find(|job| job.metadata.name == backup.metadata.name && end_of(job).is_some())
    };
    for (at, job) in backups.iter().filter(|it| has_ended(it)).filter_map(job_of).enumerate() {
        let is_old = draft.age_s(job.creation_timestamp()) > job::FINISHED_SECONDS.into();
        if at >= FINISHED_JOBS_MAX || is_old {
            draft.plan.require(Action::delete(job));
        }
    }
}

/// Gives the schedule's key to the bases of its archive. The CRDs of release 0.2 drop the key from their records.
///
/// The name of an archive derives from the Secret of its key, so these bases had no other Secret.
pub(super) fn recover_keys(backups: &mut [QuorateBackup], schedule: &QuorateBackupSchedule) {
    let current = names::archive_location(schedule);
    for backup in backups {
        if backup.store().encryption.is_none() && archive(backup) == Some(&current) {
            backup.spec.encryption = schedule.store().encryption.cloned();
        }
    }
}

/// `backups` begins with the newest.
pub(super) fn count(draft: &mut Draft, backups: &[&QuorateBackup]) {
    let complete = || backups.iter().filter(|backup| is_saved(backup));
    let kept = complete().count().min(draft.schedule.spec.retention.keep_last as usize);
    let verified = backups.iter().filter_map(|backup| backup.status.as_ref()?.verified.clone());
    let status = &mut draft.status;
    status.last_success = complete().next().and_then(|backup| started(backup));
    status.last_verified = verified.max();
    status.kept = i32::try_from(kept).unwrap_or(i32::MAX);
}

/// Returns why a running backup is held up. Even the Job of a former cluster holds up the CronJob.
pub(super) fn held_save(backups: &[QuorateBackup]) -> Option<String> {
    backups.iter().filter(|backup| !has_ended(backup)).find_map(|backup| {
        let reason = backup.status.as_ref()?.message.as_ref()?;
        Some(format!("the backup {} is held up: {reason}", backup.name_any()))
    })
}

/// As [`held_save`], for a backup whose pod has not started for so long that the backup counts as failed.
///
/// A Job whose pod a ResourceQuota refuses fails only at its deadline, hours later, and blocks all later backups until then.
pub(super) fn stalled_save(draft: &Draft, backups: &[QuorateBackup]) -> Option<String> {
    const REFUSED_S_MAX: i64 = 60;
    /// A pod that exists may be waiting for an autoscaler.
    const PENDING_S_MAX: i64 = NODE_PATIENCE.as_secs();
    let is_stalled = |backup: &&QuorateBackup| {
        let jobs = draft.observed.jobs.saves.iter().map(|run| &run.job);
        jobs.filter(|job| job.metadata.name == backup.metadata.name).any(|job| {
            let status = job.status.clone().unwrap_or_default();
            let limit_s = if status.active > Some(0) { PENDING_S_MAX } else { REFUSED_S_MAX };
            status.ready.unwrap_or(0) == 0 && draft.age_s(job.creation_timestamp()) > limit_s
        })
    };
    backups.iter().filter(is_stalled).find_map(|backup| held_save(std::slice::from_ref(backup)))
}

/// Returns why the latest backup failed, if it did. `backups` begins with the newest.
pub(super) fn failed_save(backups: &[&QuorateBackup]) -> Option<String> {
    let latest = backups.iter().find(|it| has_ended(it)).filter(|it| !is_saved(it))?;
    let reason = latest.status.as_ref()?.message.as_deref().unwrap_or_default();
    let name = latest.name_any();
    Some(format!(
        "the backup {name} failed: {reason}; for a day, `kubectl logs job/{name}` has more"
    ))
}

pub(super) fn warning_of_save(backup: &QuorateBackup) -> Option<String> {
    let warning = backup.status.as_ref()?.warning.as_ref()?;
    Some(format!("the backup {} is complete, but warns: {warning}", backup.name_any()))
}

/// Names a Job that runs for long without a known cause. A large backup may do so.
pub(super) fn slow_save(draft: &Draft, cluster: &QuorateCluster) -> Option<String> {
    let jobs = draft.observed.jobs.saves.iter().map(|run| &run.job);
    let mut running = jobs.filter(|job| end_of(job).is_none());
    let (job, since) =
        running.find_map(|job| Some((job.name_any(), job.creation_timestamp()?.0)))?;
    let cause = lack_of_quorum(cluster).unwrap_or_else(|| format!("see `kubectl logs job/{job}`"));
    (draft.now.duration_since(since).as_secs() > PATIENCE_S)
        .then(|| format!("the backup {job} has been running since {since}, and the next one waits for it; {cause}"))
}
