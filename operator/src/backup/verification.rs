//! Keeps the CronJobs that verify the newest backup and the archive, and records their results.
//!
//! Each has a CronJob of its own. So a defect in the archive never lets a good snapshot count as unverified.

use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;
use kube::api::{ListParams, Patch, PatchParams};
use serde_json::json;

use super::apis::Apis;
use super::archiver::Archiver;
use super::cron_jobs::{self, cron_job, place};
use super::job;
use super::outcome::{Outcome, end_of, one_line};
use super::state::{is_complete, location};
use crate::api::added::{ArchiveVerification, ExtendedBackup, ExtendedSchedule};
use crate::api::cluster::QuorateCluster;
use crate::api::keys::{VERIFIES_ARCHIVE_LABEL, VERIFIES_LABEL};
use crate::objects::{Find as _, delete_exactly};

/// Returns the name of the CronJob that verifies the newest backup.
pub(super) fn backup_name(schedule: &ExtendedSchedule) -> String {
    format!("{}-verify", schedule.name_any())
}

/// Returns the name of the CronJob that verifies the archive. Such a name has at most 52 characters.
pub(super) fn archive_name(schedule: &ExtendedSchedule) -> String {
    format!("{}-verify-all", schedule.name_any())
}

/// Returns the CronJob that verifies the newest backup, if there is something to verify.
pub(super) async fn of_backup(
    object: &ExtendedSchedule,
    cluster: &QuorateCluster,
    newest: Option<&ExtendedBackup>,
    archiver: &Archiver,
    apis: &Apis<'_>,
) -> kube::Result<Option<CronJob>> {
    let (Some(verify), Some(newest)) = (&object.spec.verify, newest) else { return Ok(None) };
    let job = job::running(cluster, newest.store(), job::verify(location(newest)), 1);
    let (name, label) = (backup_name(object), (VERIFIES_LABEL, newest.name_any()));
    let mut desired = cron_job(object, cluster, (&name, &verify.schedule), label, job);
    place(&mut desired, &newest.spec.target, object, archiver, apis).await?;
    Ok(Some(desired))
}

/// Keeps the CronJob that verifies the archive. Returns the problem of that CronJob.
pub(super) async fn keep_for_archive(
    object: &ExtendedSchedule,
    cluster: &QuorateCluster,
    archiver: &Archiver,
    apis: &Apis<'_>,
) -> kube::Result<Option<String>> {
    let name = archive_name(object);
    let found = apis.cron_jobs.get_opt(&name).await?;
    // An archive without its first base would fail. Later, defects can empty the window.
    let has_begun = found.is_some() || archiver.status.as_ref().is_some_and(|it| it.to.is_some());
    let mut desired = None;
    if let (Some(verify), Some(archive), true) = (&object.spec.verify, &archiver.archive, has_begun)
    {
        let job = job::running(cluster, object.store(), job::verify(archive), 1);
        let label = (VERIFIES_ARCHIVE_LABEL, object.name_any());
        let verifies = cron_job(object, cluster, (&name, &verify.schedule), label, job);
        place(desired.insert(verifies), &object.spec.target, object, archiver, apis).await?;
    }
    cron_jobs::keep(object, desired, found.as_ref(), apis).await
}

/// Replaces `known` if a later verification of the archive has ended. Returns what holds up a running verification.
pub(super) async fn record_of_archive(
    object: &ExtendedSchedule,
    archive: &str,
    known: &mut Option<ArchiveVerification>,
    apis: &Apis<'_>,
) -> kube::Result<Option<String>> {
    let label = format!("{VERIFIES_ARCHIVE_LABEL}={}", object.name_any());
    let mut jobs = apis.jobs.find_all(&ListParams::default().labels(&label)).await?.items;
    jobs.retain(|job| {
        let pod = job.spec.as_ref().and_then(|spec| spec.template.spec.as_ref());
        pod.and_then(|pod| job::operand(pod, "verify")).as_deref() == Some(archive)
    });
    jobs.sort_by_key(Job::creation_timestamp);
    let (recorded, mut obstacle) = (known.as_ref().and_then(|it| it.started.clone()), None);
    for job in &jobs {
        let started = job.creation_timestamp();
        if started <= recorded && end_of(job).is_some() {
            continue;
        }
        let Outcome { end, message, full_message, .. } =
            Outcome::of(&apis.context.client, job).await?;
        let Some(end) = end else {
            obstacle =
                obstacle.or(message.map(|it| format!("the archive is not verified yet: {it}")));
            continue;
        };
        if started > recorded {
            let problem = (end == "Failed").then(|| failure(job, full_message.as_deref()));
            *known = Some(ArchiveVerification { started, problem });
        } else {
            // A sidecar keeps this Job running, and the CronJob would start no other.
            delete_exactly(&apis.jobs, job).await?;
        }
    }
    Ok(obstacle)
}

/// Starts the problem of a verification that has found defects.
const DEFECTS: &str = "the archive has defects";

/// Only the last line of `message` tells defects from other errors, so the text must be uncut.
fn failure(job: &Job, message: Option<&str>) -> String {
    let logs = format!("see `kubectl logs job/{}`", job.name_any());
    match message {
        Some(message) if job::names_defects(message) => {
            format!("{DEFECTS}; {logs}: {}", one_line(message))
        }
        message => format!("the archive was not verified: {}", message.map_or(logs, one_line)),
    }
}

/// Returns whether a verification has failed because of defects, and not because it could not read the archive.
pub(super) fn has_found_defects(verification: &ArchiveVerification) -> bool {
    verification.problem.as_ref().is_some_and(|problem| problem.starts_with(DEFECTS))
}

/// Writes into each backup how its latest verification ended. Returns what holds up a running verification.
pub(super) async fn record_of_backups(
    backups: &mut [ExtendedBackup],
    apis: &Apis<'_>,
) -> kube::Result<Option<String>> {
    let mut jobs = apis.jobs.find_all(&ListParams::default().labels(VERIFIES_LABEL)).await?.items;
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
            backup.released.status = Some(new);
        }
        for job in held {
            delete_exactly(&apis.jobs, job).await?;
        }
    }
    Ok(obstacle)
}

/// Returns why the latest verification failed, if it did. `backups` begins with the newest.
pub(super) fn failure_of_backups(backups: &[ExtendedBackup]) -> Option<String> {
    let complete = backups
        .iter()
        .filter_map(|backup| backup.status.as_ref())
        .filter(|status| is_complete(status));
    let mut tried = complete.filter(|status| status.verified.is_some() || status.message.is_some());
    tried.next()?.message.clone()
}
