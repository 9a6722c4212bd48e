//! Deletes the old backups of a schedule, and the Jobs whose results are recorded.
//!
//! Retention never stops without a message. The problem of a deletion stays in its backup's status until a later attempt
//! succeeds. The warning of a deletion stays in the schedule's status until the next deletion.

use std::cmp::Reverse;

use k8s_openapi::api::batch::v1::{Job, JobSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use kube::runtime::events::EventType;
use serde_json::{Value, json};

use super::apis::Apis;
use super::archiver::{self, knows_archives};
use super::encryption::knows_keys;
use super::outcome::{Outcome, end_of, one_line};
use super::state::{is_complete, is_finished, location};
use super::{job, settings, volume};
use crate::api::added::{ExtendedBackup, ExtendedSchedule};
use crate::api::backup::QuorateBackup;
use crate::api::cluster::QuorateCluster;
use crate::api::encryption::Store;
use crate::api::keys::{ARCHIVE, SETTINGS};
use crate::objects::{Find as _, belongs_to, create, delete_exactly, owned_by, refusal};
use crate::values::hash;

/// The finished Jobs of a schedule that stay for their logs.
const FINISHED_JOBS_MAX: usize = 3;
/// The Jobs of a schedule that delete at the same time. Many backups may be due after the operator was away.
const DELETIONS_MAX: usize = 5;
/// The age at which a failed deletion is tried again.
const RETRY_S: i64 = 600;
/// The age at which a running deletion is reported.
const SLOW_S: i64 = 3600;

/// Returns the start of a backup. Its record is younger if the operator was away.
pub(super) fn started(backup: &QuorateBackup) -> Option<Time> {
    backup.status.as_ref().and_then(|status| status.started.clone()).or(backup.creation_timestamp())
}

/// Sorts backups from the newest to the oldest.
pub(super) fn sort(backups: &mut [ExtendedBackup]) {
    // Names end with the scheduled time.
    backups.sort_by_key(|backup| Reverse((started(backup), backup.name_any())));
}

fn is_saved(backup: &QuorateBackup) -> bool {
    backup.status.as_ref().is_some_and(is_complete)
}

fn archive(backup: &QuorateBackup) -> Option<&String> {
    backup.annotations().get(ARCHIVE)
}

/// Returns the newest verified backup, if it lies beyond the `kept` newest. `backups` begins with the newest.
fn spared(backups: &[ExtendedBackup], kept: usize) -> Option<&ExtendedBackup> {
    let mut complete = backups.iter().filter(|backup| is_saved(backup)).enumerate();
    let (at, verified) = complete
        .find(|(_, backup)| backup.status.as_ref().is_some_and(|it| it.verified.is_some()))?;
    (at >= kept).then_some(verified)
}

/// Returns the complete backups beyond the `kept` newest, except the newest verified backup.
fn outdated(backups: &[ExtendedBackup], kept: usize) -> impl Iterator<Item = &ExtendedBackup> {
    let spared = spared(backups, kept).map(ExtendedBackup::name_any);
    let old = backups.iter().filter(|backup| is_saved(backup)).skip(kept);
    old.filter(move |backup| Some(backup.name_any()) != spared)
}

/// Returns the backups to delete: the complete ones from the oldest, and then the failed ones.
fn due(backups: &[ExtendedBackup], kept: usize) -> Vec<&ExtendedBackup> {
    let mut due: Vec<_> = outdated(backups, kept).collect();
    due.reverse();
    // A Job can fail after its upload, so a failed backup may have a file too.
    let mut complete = backups.iter().filter(|backup| is_saved(backup));
    let oldest_kept = complete.nth(kept.saturating_sub(1)).and_then(|backup| started(backup));
    let failed =
        backups.iter().filter(|it| it.status.as_ref().is_some_and(is_finished) && !is_saved(it));
    let old =
        failed.enumerate().filter(|(at, backup)| *at >= kept || started(backup) < oldest_kept);
    due.extend(old.map(|(_, backup)| backup));
    due
}

/// Returns the name of the Job that deletes a backup. Such a name has at most 63 characters.
fn job_name(backup: &QuorateBackup) -> String {
    match backup.name_any() {
        name if name.len() <= 56 => format!("{name}-delete"),
        name => format!("delete-{}", hash(&json!(name))),
    }
}

/// The state of the deletion of one backup.
enum Deletion {
    /// The record can go. The text is a warning.
    Done(Option<String>),
    /// The text is a problem.
    Pending(Option<String>),
}

/// Deletes the old backups of one schedule.
pub(super) struct Pruner<'a> {
    pub(super) schedule: &'a ExtendedSchedule,
    pub(super) cluster: &'a QuorateCluster,
    /// Whether the archiver counts defects. That proves version 0.3 if the image's tag names no version.
    pub(super) counts_defects: bool,
    pub(super) apis: &'a Apis<'a>,
}

impl Pruner<'_> {
    /// Returns the first problem, and updates `warning`. `backups` is sorted, and has no inherited backup.
    pub(super) async fn prune(
        &self,
        backups: &[ExtendedBackup],
        warning: &mut Option<String>,
    ) -> kube::Result<Option<String>> {
        let kept = self.schedule.spec.retention.keep_last as usize;
        let (due, spared) = (due(backups, kept), spared(backups, kept));
        let jobs = match due.is_empty() {
            true => Vec::new(),
            false => self.apis.jobs.find_all(&ListParams::default()).await?.items,
        };
        let job_of = |backup: &QuorateBackup| {
            let name = job_name(backup);
            jobs.iter().find(|job| job.metadata.name.as_ref() == Some(&name))
        };
        let mut running = due.clone();
        running.retain(|backup| job_of(backup).is_some_and(|job| end_of(job).is_none()));
        let (mut problem, mut has_warned) = (None, false);
        for backup in due {
            let deletion = match job_of(backup) {
                Some(job) => self.follow(backup, job).await?,
                None if must_wait(backup, &running) => Deletion::Pending(None),
                None => {
                    let refused = self.start(backup).await?;
                    running.extend(refused.is_none().then_some(backup));
                    Deletion::Pending(refused)
                }
            };
            match deletion {
                Deletion::Pending(found) => problem = problem.or(self.note(backup, found).await?),
                Deletion::Done(found) => {
                    let found = found.filter(|text| !is_about(text, spared));
                    let found = self.forget(backup, found).await?;
                    if is_saved(backup) && !has_warned {
                        has_warned = found.is_some();
                        *warning = found;
                    }
                }
            }
        }
        Ok(problem.or_else(|| self.held_history(spared?)))
    }

    /// Without further verifications, the newest verified backup would keep its archive from shrinking for ever.
    fn held_history(&self, spared: &QuorateBackup) -> Option<String> {
        (self.schedule.spec.verify.is_none() && archive(spared).is_some()).then(|| {
            format!(
                "the archive keeps all history since {}, because that is the newest verified backup; set `verify` \
                 until a newer backup is verified, or for good",
                spared.name_any()
            )
        })
    }

    /// Starts the Job that deletes a snapshot, or returns why it cannot start.
    async fn start(&self, backup: &ExtendedBackup) -> kube::Result<Option<String>> {
        let is_old = knows_keys(&settings::image(self.cluster)) == Some(false);
        if is_old && backup.store().encryption.is_some() && archive(backup).is_some() {
            let problem =
                "its encrypted archive needs version 0.3 in image or jobs.image of the cluster";
            return Ok(Some(problem.to_owned()));
        }
        let mut spec = deleting(backup, self.cluster, self.counts_defects);
        let (client, namespace) =
            (&self.apis.context.client, backup.namespace().unwrap_or_default());
        volume::join_archiver(client, &namespace, &backup.spec.target, &mut spec).await?;
        let mut metadata = owned_by(backup, &job_name(backup));
        let settings = job::settings_hash(self.cluster, backup.store());
        metadata.annotations = Some([(SETTINGS.to_owned(), settings)].into());
        refusal(create(&self.apis.jobs, &Job { metadata, spec: Some(spec), status: None }).await)
    }

    /// Returns how far a Job is. Deletes a Job that deserves another attempt.
    async fn follow(&self, backup: &ExtendedBackup, job: &Job) -> kube::Result<Deletion> {
        let name = job.name_any();
        if !belongs_to(job, &backup.uid().unwrap_or_default()) {
            let problem = format!("the Job {name} belongs to something else; delete that Job");
            return Ok(Deletion::Pending(Some(problem)));
        }
        let Outcome { end, message, is_stuck, result, .. } =
            Outcome::of(&self.apis.context.client, job).await?;
        let message = message.filter(|_| result.is_none());
        let is_missing = message
            .as_ref()
            .is_some_and(|it| it.contains("cannot delete") && it.contains("No such file"));
        if end == Some("Complete") || is_missing {
            return Ok(Deletion::Done(result.as_deref().and_then(warning_of)));
        }
        let logs = format!("see `kubectl logs job/{name}`");
        if end.is_some() && !is_saved(backup) {
            // The target of a failed backup may never have existed.
            let reason = message.unwrap_or(logs);
            return Ok(Deletion::Done(Some(format!("{} may be left: {reason}", location(backup)))));
        }
        let now = Timestamp::now();
        let age_s = job.creation_timestamp().map_or(0, |time| now.duration_since(time.0).as_secs());
        let settings = job::settings_hash(self.cluster, backup.store());
        let is_corrected = job.annotations().get(SETTINGS) != Some(&settings);
        let tries_again =
            if end.is_some() { is_corrected || age_s > RETRY_S } else { is_corrected && is_stuck };
        if tries_again {
            delete_exactly(&self.apis.jobs, job).await?;
        }
        let problem = match end {
            Some(_) => message.or(Some(format!("its Job failed; {logs}"))),
            None => message
                .or((age_s > SLOW_S).then(|| format!("its Job has run for over an hour; {logs}"))),
        };
        Ok(Deletion::Pending(problem.filter(|_| is_saved(backup))))
    }

    /// Writes a new problem into the status of a backup. Returns the latest problem, which outlasts a new attempt.
    async fn note(
        &self,
        backup: &ExtendedBackup,
        found: Option<String>,
    ) -> kube::Result<Option<String>> {
        let (name, known) = (backup.name_any(), backup.extended_status().added.deletion_problem);
        if found.is_some() && found != known {
            let patch = Patch::Merge(json!({"status": {"deletionProblem": found}}));
            self.apis.backups.patch_status(&name, &PatchParams::default(), &patch).await?;
        }
        Ok(found
            .or(known)
            .map(|reason| format!("the old backup {name} cannot be deleted: {reason}")))
    }

    /// Deletes the record of a deleted snapshot. Publishes the warning of the deletion, and returns its full text.
    async fn forget(
        &self,
        backup: &ExtendedBackup,
        warning: Option<String>,
    ) -> kube::Result<Option<String>> {
        let name = backup.name_any();
        let warning =
            warning.map(|text| format!("the deletion of the old backup {name} warns: {text}"));
        if let Some(note) = warning.clone() {
            self.apis
                .context
                .publish(self.schedule, EventType::Warning, "RetentionWarns", note)
                .await;
        }
        // The Job goes first, because a Job without a record gets a new one.
        self.apis.jobs.delete_opt(&name, &DeleteParams::background()).await?;
        delete_exactly(&self.apis.backups, backup).await?;
        Ok(warning)
    }
}

/// Returns whether the deletion of a backup has to wait for the running deletions.
///
/// A deletion checks the next base before it deletes history. So an archive loses one base at a time, from the oldest.
/// A failed backup may have a Job that never starts, so it holds up no complete backup.
fn must_wait(backup: &QuorateBackup, running: &[&ExtendedBackup]) -> bool {
    let rivals = || running.iter().filter(|other| is_saved(other) || !is_saved(backup));
    let shares_archive =
        archive(backup).is_some() && rivals().any(|other| archive(other) == archive(backup));
    shares_archive || rivals().count() >= DELETIONS_MAX
}

/// Returns the warning in the result of `delete`. Kubernetes cuts a long result, which then stands for its warning.
fn warning_of(result: &str) -> Option<String> {
    match serde_json::from_str::<Value>(result) {
        Ok(result) => result["warning"].as_str().map(one_line),
        Err(_) => Some(one_line(result)),
    }
}

/// Returns whether a warning only says that history stays for the backup that retention itself spares.
fn is_about(warning: &str, spared: Option<&ExtendedBackup>) -> bool {
    let file = spared.and_then(|backup| location(backup).rsplit_once('/'));
    // A further warning would follow the remedy, after another semicolon.
    let is_alone = warning.starts_with("the history stays") && warning.matches(';').count() == 1;
    is_alone && file.is_some_and(|(_, file)| warning.contains(file))
}

/// Notes in a new record the archive to which its Job adds a base.
pub(super) fn note_archive(record: &mut QuorateBackup, job: &Job) {
    let archive = || job::flag(job.spec.as_ref()?.template.spec.as_ref()?, job::ARCHIVE_FLAG);
    if let Some(archive) = archive() {
        record.annotations_mut().insert(ARCHIVE.to_owned(), archive);
    }
}

/// Gives the schedule's key to the bases of its archive. The CRDs of release 0.2 drop the key from their records.
///
/// The name of an archive derives from the Secret of its key, so these bases had no other Secret.
pub(super) fn recover_keys(backups: &mut [ExtendedBackup], schedule: &ExtendedSchedule) {
    let current = archiver::location(schedule);
    for backup in backups {
        if backup.store().encryption.is_none() && archive(backup) == Some(&current) {
            backup.added.spec.encryption = schedule.store().encryption.cloned();
        }
    }
}

/// Returns the Job that deletes a snapshot. The command itself spares the chunks that the other bases need.
fn deleting(backup: &ExtendedBackup, cluster: &QuorateCluster, counts_defects: bool) -> JobSpec {
    let (image, mut args) = (settings::image(cluster), job::delete(location(backup)));
    // After a rollback to version 0.1, the snapshot goes alone. That breaks no other base.
    let Some(archive) = archive(backup).filter(|_| knows_archives(&image) != Some(false)) else {
        // This needs no key, so it also works after the key's Secret is gone.
        return job::running(cluster, Store::plain(&backup.spec.target), args, 0);
    };
    if knows_keys(&image).unwrap_or(counts_defects || backup.store().encryption.is_some()) {
        args.push(job::result_flag());
    }
    // The command downloads and checks the next base.
    let mut job = job::running(cluster, backup.store(), args, 2);
    job::add_archive(&mut job, Some(archive));
    job
}

/// Deletes old Jobs. Kubernetes keeps them all, because a Job is the only trace of its file until it has a record.
pub(super) async fn delete_jobs(
    jobs: &[Job],
    backups: &[ExtendedBackup],
    apis: &Apis<'_>,
) -> kube::Result<()> {
    let recorded = backups.iter().filter(|backup| backup.status.as_ref().is_some_and(is_finished));
    let job_of = |backup: &ExtendedBackup| {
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
            note_archive(&mut record.released, &Job { spec, ..Job::default() });
            let pod = deleting(&record, &cluster(tag), false).template.spec.unwrap();
            job::flag(&pod, job::ARCHIVE_FLAG)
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
            |kept| outdated(&backups, kept).map(ExtendedBackup::name_any).collect::<Vec<_>>();
        assert_eq!(names(1), ["4", "2"]);
        assert_eq!(names(3), ["2"]);
    }

    #[test]
    fn newest_of_simultaneous_records_is_kept() {
        let mut backups = ["nightly-1", "nightly-2"].map(|name| backup(name, "Complete", false));
        sort(&mut backups);
        let deleted: Vec<_> = outdated(&backups, 1).map(ExtendedBackup::name_any).collect();
        assert_eq!(deleted, ["nightly-1"]);
    }
}
