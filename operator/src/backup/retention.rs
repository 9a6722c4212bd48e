//! Deletes the old backups of a schedule, and the Jobs whose results are recorded.

use std::cmp::Reverse;

use k8s_openapi::api::batch::v1::{Job, JobSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;
use kube::api::DeleteParams;

use super::apis::Apis;
use super::archiver::knows_archives;
use super::outcome::{Outcome, end_of};
use super::state::{is_complete, is_finished, location};
use super::{job, settings, volume};
use crate::api::backup::QuorateBackup;
use crate::api::cluster::QuorateCluster;
use crate::api::keys::ARCHIVE;
use crate::objects::{create, delete_exactly, owned_by, refusal};

/// The finished Jobs of a schedule that stay for their logs.
const FINISHED_JOBS_MAX: usize = 3;
/// The Jobs of a schedule that delete at the same time. Many backups may be due after the operator was away.
const DELETIONS_MAX: usize = 5;

/// Returns the start of a backup. Its record is younger if the operator was away.
pub(super) fn started(backup: &QuorateBackup) -> Option<Time> {
    backup.status.as_ref().and_then(|status| status.started.clone()).or(backup.creation_timestamp())
}

/// Sorts backups from the newest to the oldest.
pub(super) fn sort(backups: &mut [QuorateBackup]) {
    // Names end with the scheduled time.
    backups.sort_by_key(|backup| Reverse((started(backup), backup.name_any())));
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

/// Deletes the backups beyond `kept`, and returns the first problem. `backups` is sorted, and has no inherited backup.
pub(super) async fn prune(
    backups: &[QuorateBackup],
    kept: usize,
    cluster: &QuorateCluster,
    apis: &Apis<'_>,
) -> kube::Result<Option<String>> {
    let is_failed = |backup: &&QuorateBackup| {
        backup.status.as_ref().is_some_and(|status| is_finished(status) && !is_complete(status))
    };
    // A Job can fail after its upload, so a failed backup may have a file too.
    let old: Vec<_> = {
        let mut complete =
            backups.iter().filter(|backup| backup.status.as_ref().is_some_and(is_complete));
        let oldest_kept = complete.nth(kept.saturating_sub(1)).and_then(started);
        let failed = backups.iter().filter(is_failed).enumerate();
        let failed = failed.filter(|(at, backup)| *at >= kept || started(backup) < oldest_kept);
        outdated(backups, kept).chain(failed.map(|(_, backup)| backup)).collect()
    };
    let (mut problem, mut running) = (None, 0);
    for backup in old {
        let Outcome { end, message, .. } = delete_snapshot(backup, cluster, apis).await?;
        let is_missing = message
            .as_ref()
            .is_some_and(|it| it.contains("cannot delete") && it.contains("No such file"));
        if end == Some("Complete") || is_missing || end.is_some() && is_failed(&backup) {
            // The Job goes first, because a Job without a record gets a new one.
            apis.jobs.delete_opt(&backup.name_any(), &DeleteParams::background()).await?;
            delete_exactly(&apis.backups, backup).await?;
        } else if let Some(reason) = message.filter(|_| !is_failed(&backup)) {
            problem.get_or_insert(format!(
                "the old backup {} cannot be deleted: {reason}",
                backup.name_any()
            ));
        }
        running += usize::from(end.is_none());
        if running == DELETIONS_MAX {
            break;
        }
    }
    Ok(problem)
}

/// Notes in a new record the archive to which its Job adds a base.
pub(super) fn note_archive(record: &mut QuorateBackup, job: &Job) {
    let archive = || job::flag(job.spec.as_ref()?.template.spec.as_ref()?, job::ARCHIVE_FLAG);
    if let Some(archive) = archive() {
        record.annotations_mut().insert(ARCHIVE.to_owned(), archive.to_owned());
    }
}

/// Returns the Job that deletes a snapshot. The command itself spares the chunks that the other bases need.
fn deleting(backup: &QuorateBackup, cluster: &QuorateCluster) -> JobSpec {
    let mut job = job::running(cluster, &backup.spec.target, job::delete(location(backup)));
    // After a rollback to version 0.1, the snapshot goes alone. That breaks no other base.
    if knows_archives(&settings::image(cluster)) != Some(false) {
        job::add_archive(&mut job, backup.annotations().get(ARCHIVE).map(String::as_str));
    }
    job
}

/// Starts the Job that deletes a snapshot, or returns how far it is.
async fn delete_snapshot(
    backup: &QuorateBackup,
    cluster: &QuorateCluster,
    apis: &Apis<'_>,
) -> kube::Result<Outcome> {
    let name = format!("{}-delete", backup.name_any());
    let Some(job) = apis.jobs.get_opt(&name).await? else {
        let (mut spec, namespace) =
            (deleting(backup, cluster), backup.namespace().unwrap_or_default());
        volume::join_archiver(&apis.context.client, &namespace, &backup.spec.target, &mut spec)
            .await?;
        let job = Job { metadata: owned_by(backup, &name), spec: Some(spec), status: None };
        return Ok(Outcome {
            end: None,
            is_stuck: false,
            message: refusal(create(&apis.jobs, &job).await)?,
        });
    };
    Outcome::of(&apis.context.client, &job).await
}

/// Deletes old Jobs. Kubernetes keeps them all, because a Job is the only trace of its file until it has a record.
pub(super) async fn delete_jobs(
    jobs: &[Job],
    backups: &[QuorateBackup],
    apis: &Apis<'_>,
) -> kube::Result<()> {
    let recorded = backups.iter().filter(|backup| backup.status.as_ref().is_some_and(is_finished));
    let job_of = |backup: &QuorateBackup| {
        jobs.iter().find(|job| job.name_any() == backup.name_any() && end_of(job).is_some())
    };
    let finished: Vec<_> = recorded.filter_map(job_of).collect();
    for (at, job) in finished.into_iter().enumerate() {
        let age_s =
            job.creation_timestamp().map(|time| Timestamp::now().duration_since(time.0).as_secs());
        if at >= FINISHED_JOBS_MAX || age_s > Some(job::FINISHED_SECONDS.into()) {
            delete_exactly(&apis.jobs, job).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::backup::cron_jobs::saving;
    use crate::backup::schedule::tests::{backup, schedule};

    #[test]
    fn deletion_names_the_archive_of_the_save() {
        let cluster = |tag| {
            let spec = json!({"storage": {"size": "1Gi"}, "image": {"tag": tag}});
            QuorateCluster::new("demo", serde_json::from_value(spec).unwrap())
        };
        let pruned = |archive, tag| {
            let spec = saving(&schedule("uid"), &cluster("0.2.0"), archive).spec.job_template.spec;
            let mut record = backup("1", "Complete", false);
            note_archive(&mut record, &Job { spec, ..Job::default() });
            let pod = deleting(&record, &cluster(tag)).template.spec.unwrap();
            job::flag(&pod, job::ARCHIVE_FLAG).map(str::to_owned)
        };
        assert_eq!(pruned(Some("s3://former/a"), "0.2.0").as_deref(), Some("s3://former/a"));
        assert_eq!([pruned(None, "0.2.0"), pruned(Some("s3://former/a"), "0.1.0")], [None, None]);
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
}
