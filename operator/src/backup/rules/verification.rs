//! Keeps the CronJobs that verify the newest backup and the archive, and records their results.
//!
//! Each has a CronJob of its own. So a defect in the archive never lets a good snapshot count as unverified.
//!
//! A failing verification [backs off](backoff): its CronJob is suspended until the pause ends, and then starts its missed
//! run. A pause is at most a day, so a daily or weekly verification never skips a run.

use k8s_openapi::api::batch::v1::CronJob;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::ResourceExt as _;
use quorate_proto::jobs::Fault;
use serde_json::json;

use super::cron_jobs::{self, cron_job, placed};
use super::draft::Draft;
use crate::api::keys::{
    SECRET_VERSIONS, SETTINGS, VERIFIES_ARCHIVE_LABEL, VERIFIES_FOR_LABEL, VERIFIES_LABEL,
};
use crate::api::v1alpha1::{ArchiveStatus, ArchiveVerification, QuorateBackup, QuorateCluster};
use crate::backup::observed::{ObservedCronJob, Run};
use crate::backup::plan::Action;
use crate::backup::state::{is_complete, location};
use crate::backup::{backoff, job, names};
use crate::job_state::{End, end_of};

/// Starts the problem of a verification that has found defects.
const DEFECTS: &str = "the archive has defects";

/// Keeps the CronJob that verifies the newest backup, if there is something to verify.
pub(super) fn keep_for_backup(
    draft: &mut Draft,
    cluster: &QuorateCluster,
    newest: Option<&QuorateBackup>,
) {
    let Draft { schedule, observed, .. } = *draft;
    let found = observed.cron_jobs.verifies.as_ref();
    let desired = schedule.spec.verify.as_ref().zip(newest).map(|(verify, newest)| {
        let job = job::running(cluster, newest.store(), job::verify(location(newest)), 1);
        let name = names::backup_verification(schedule);
        let label = (VERIFIES_LABEL, newest.name_any());
        let mut desired = cron_job(schedule, cluster, (&name, &verify.schedule), label, job);
        let labels = &mut desired.spec.job_template.metadata.get_or_insert_default().labels;
        labels.get_or_insert_default().insert(VERIFIES_FOR_LABEL.to_owned(), schedule.name_any());
        note_secrets(&mut desired, draft.secrets_hash(cluster, newest.store()), found);

        // A newer backup cures only a corrupt or missing file.
        let is_own = |run: &&Run| {
            run.job.labels().get(VERIFIES_FOR_LABEL) == schedule.metadata.name.as_ref()
        };
        let is_cured = |run: &Run| {
            matches!(run.outcome.fault, Some(Fault::Defects | Fault::MissingSnapshot))
                && run.job.labels().get(VERIFIES_LABEL) != newest.metadata.name.as_ref()
        };
        let failure = Failure::latest(observed.jobs.verifications.iter().filter(is_own));
        back_off(draft, &mut desired, found, failure.filter(|failure| !is_cured(failure.run)));
        placed(draft, desired, &newest.spec.target)
    });
    cron_jobs::keep(draft, desired, found);
}

/// Keeps the CronJob that verifies the archive, and reports the latest result.
pub(super) fn keep_for_archive(draft: &mut Draft, cluster: &QuorateCluster, archive: Option<&str>) {
    let Draft { schedule, observed, .. } = *draft;
    let found = observed.cron_jobs.verifies_archive.as_ref();
    let wanted = schedule.spec.verify.as_ref().zip(archive);
    // An archive without its first base would fail. Later, defects can empty the window.
    let has_begun =
        found.is_some() || draft.status.continuous.as_ref().is_some_and(|it| it.to.is_some());
    if let Some((_, archive)) = wanted {
        record_of_archive(draft, archive);
    }
    let desired = wanted.filter(|_| has_begun).map(|(verify, archive)| {
        let job = job::running(cluster, schedule.store(), job::verify(archive), 1);
        let name = names::archive_verification(schedule);
        let label = (VERIFIES_ARCHIVE_LABEL, schedule.name_any());
        let mut desired = cron_job(schedule, cluster, (&name, &verify.schedule), label, job);
        note_secrets(&mut desired, draft.secrets_hash(cluster, schedule.store()), found);
        let failure = Failure::latest(observed.jobs.archive_verifications.iter());
        let failure = failure.filter(|failure| is_for_archive(failure.run, archive));
        back_off(draft, &mut desired, found, failure);
        placed(draft, desired, &schedule.spec.target)
    });
    cron_jobs::keep(draft, desired, found);
}

/// Lets Kubernetes fail the verifications whose command has failed too often. Each attempt downloads a backup.
pub(super) fn end_retries(draft: &mut Draft) {
    let jobs = &draft.observed.jobs;
    let runs = jobs.verifications.iter().chain(&jobs.archive_verifications);
    for action in runs.filter_map(Run::giving_up) {
        draft.plan.tolerate(action);
    }
}

fn is_for_archive(run: &Run, archive: &str) -> bool {
    job::pod(&run.job).and_then(job::subject).as_deref() == Some(archive)
}

/// Lets the Jobs of a CronJob record the hash of their Secrets. An unknown hash stays as it was found.
fn note_secrets(desired: &mut CronJob, hash: Option<String>, found: Option<&ObservedCronJob>) {
    let hash = hash.or_else(|| cron_jobs::annotation(&found?.object, SECRET_VERSIONS).cloned());
    let metadata = desired.spec.job_template.metadata.get_or_insert_default();
    let entry = hash.map(|hash| (SECRET_VERSIONS.to_owned(), hash));
    metadata.annotations.get_or_insert_default().extend(entry);
}

/// A failed verification that no successful one has followed.
#[derive(Clone, Copy)]
struct Failure<'a> {
    run: &'a Run,
    /// The start of the newest attempt, from which the pause counts. This is `run`, or a retry that is still running.
    attempt: Timestamp,
}

impl<'a> Failure<'a> {
    /// Returns the failure of the newest Job that has ended. `runs` begins with the oldest.
    ///
    /// A running retry counts as failed until it succeeds, so the CronJob is suspended while the retry runs. It would be
    /// too late to suspend it afterwards: if a Job runs past the next scheduled time, Kubernetes starts the missed run as
    /// soon as that Job ends, and a slow verification would never pause. Suspending a CronJob does not stop its Jobs.
    fn latest(mut runs: impl DoubleEndedIterator<Item = &'a Run> + Clone) -> Option<Self> {
        let Time(attempt) = runs.clone().next_back()?.job.creation_timestamp()?;
        let run = runs.rfind(|run| end_of(&run.job).is_some())?;
        (end_of(&run.job) == Some(End::Failed)).then_some(Self { run, attempt })
    }
}

/// Suspends a CronJob during the pause after a failure.
fn back_off(
    draft: &mut Draft,
    desired: &mut CronJob,
    found: Option<&ObservedCronJob>,
    failure: Option<Failure>,
) {
    let Some((found, failure @ Failure { run, .. })) = found.zip(failure) else { return };
    let Some(end) = end_of_pause(desired, found, failure).filter(|end| draft.now < *end) else {
        return;
    };
    desired.spec.suspend = Some(true);
    // Retention may delete the backup that has the failure in its status.
    let cause = run.outcome.message.as_deref().unwrap_or("see its logs");
    draft.health.warn(Some(format!(
        "the CronJob {} pauses until {end}, because the Job {} has failed: {cause}",
        desired.name_any(),
        run.job.name_any()
    )));
}

/// Returns `None` if a correction has followed the failure, or if the CronJob would not run sooner anyway.
fn end_of_pause(desired: &CronJob, found: &ObservedCronJob, failure: Failure) -> Option<Timestamp> {
    let Failure { run, attempt } = failure;
    let is_corrected = [SETTINGS, SECRET_VERSIONS].into_iter().any(|key| {
        let recorded = run.job.annotations().get(key).map(String::as_str);
        backoff::has_changed(recorded, cron_jobs::annotation(desired, key).map(String::as_str))
    });
    if is_corrected {
        return None;
    }
    let success =
        found.object.status.as_ref().and_then(|status| status.last_successful_time.clone());
    let Time(since) = success.or(found.object.creation_timestamp())?;
    let end = backoff::next_attempt(since, attempt, SignedDuration::ZERO);
    (end.duration_since(attempt).as_secs() > found.gap_s?).then_some(end)
}

/// Notes a verification of the archive that is later than the known one, and has ended.
fn record_of_archive(draft: &mut Draft, archive: &str) {
    let Some(ArchiveStatus { verification: known, .. }) = &mut draft.status.continuous else {
        return;
    };
    let (recorded, mut obstacle) = (known.as_ref().and_then(|it| it.started.clone()), None);
    for run @ Run { job, outcome } in &draft.observed.jobs.archive_verifications {
        if !is_for_archive(run, archive) {
            // The result is about a former archive, and this Job would hold up the CronJob for good.
            if outcome.state.never_ends() {
                draft.plan.require(Action::delete(job));
            }
            continue;
        }
        let started = job.creation_timestamp();
        match outcome.end {
            None => {
                let problem = outcome.problem();
                obstacle =
                    obstacle.or(problem.map(|it| format!("the archive is not verified yet: {it}")));
            }
            Some(end) if started > recorded => {
                let problem = (end == End::Failed).then(|| failure(run));
                *known = Some(ArchiveVerification { started, problem });
            }
            // A sidecar or a lost pod keeps this Job from ending, and the CronJob would start no other. The stored status
            // has its result, and a verification only reads.
            Some(_) if outcome.state.never_ends() => draft.plan.require(Action::delete(job)),
            Some(_) => {}
        }
    }
    draft.health.warn(known.as_ref().and_then(|it| it.problem.clone()).or(obstacle));
}

fn failure(Run { job, outcome }: &Run) -> String {
    let logs = format!("see `kubectl logs job/{}`", job.name_any());
    match (outcome.fault, &outcome.message) {
        (Some(Fault::Defects), Some(message)) => format!("{DEFECTS}; {logs}: {message}"),
        (_, message) => {
            format!("the archive was not verified: {}", message.as_ref().unwrap_or(&logs))
        }
    }
}

/// A stopped archiver counts no new defects, so a verification counts too.
pub(in crate::backup) fn defects(archive: &ArchiveStatus) -> i64 {
    let problem = archive.verification.as_ref().and_then(|it| it.problem.as_ref());
    let is_defective = problem.is_some_and(|problem| problem.starts_with(DEFECTS));
    archive.defects.unwrap_or(0).max(is_defective.into())
}

/// Writes into each backup how its latest verification ended. Returns what holds up a running verification.
pub(super) fn record_of_backups(
    draft: &mut Draft,
    backups: &mut [QuorateBackup],
) -> Option<String> {
    let (runs, mut obstacle) = (&draft.observed.jobs.verifications, None);
    // Retention may have deleted the backup of a Job that never ends. No record needs the result of that Job.
    for Run { job, outcome } in runs {
        let is_own = job.labels().get(VERIFIES_FOR_LABEL) == draft.schedule.metadata.name.as_ref();
        let verified = job.labels().get(VERIFIES_LABEL);
        let has_backup = backups.iter().any(|backup| backup.metadata.name.as_ref() == verified);
        if is_own && !has_backup && outcome.state.never_ends() {
            draft.plan.require(Action::delete(job));
        }
    }
    for backup in backups {
        let name = backup.name_any();
        let of_backup =
            || runs.iter().filter(|run| run.job.labels().get(VERIFIES_LABEL) == Some(&name));
        let Some(old) = &backup.status else { continue };
        let (mut verified, mut message) = (old.verified.clone(), old.message.clone());
        let mut is_held = false;
        let ended = of_backup().rfind(|run| end_of(&run.job).is_some());
        let running = of_backup().filter(|run| end_of(&run.job).is_none());
        for Run { job, outcome } in ended.into_iter().chain(running) {
            match outcome.end {
                None => {
                    let problem = outcome.problem();
                    obstacle = obstacle
                        .or(problem
                            .map(|it| format!("the backup {name} is not verified yet: {it}")));
                }
                Some(End::Complete) => {
                    let time =
                        job.status.as_ref().and_then(|status| status.completion_time.clone());
                    verified = Some(time.unwrap_or(Time(draft.now)));
                    message = None;
                }
                Some(_) => {
                    let reason = outcome.message.clone();
                    let reason =
                        reason.unwrap_or_else(|| format!("see the Job {}", job.name_any()));
                    message = Some(format!("the backup {name} was not verified: {reason}"));
                }
            }
            is_held |= outcome.state.never_ends();
        }
        if verified != old.verified || message != old.message {
            draft
                .plan
                .require(Action::note(backup, json!({"verified": verified, "message": message})));
            let status = backup.status.get_or_insert_default();
            status.verified = verified;
            status.message = message;
        }
        // A sidecar or a lost pod keeps the Job from ending. Its result is recorded above, and a verification only reads.
        // The older Jobs go too, or their results would count again.
        for run in of_backup().filter(|_| is_held) {
            draft.plan.require(Action::delete(&run.job));
        }
    }
    obstacle
}

/// Returns why the latest verification failed, if it did. `backups` begins with the newest.
pub(super) fn failure_of_backups(backups: &[&QuorateBackup]) -> Option<String> {
    let complete = backups
        .iter()
        .filter_map(|backup| backup.status.as_ref())
        .filter(|status| is_complete(status));
    let mut tried = complete.filter(|status| status.verified.is_some() || status.message.is_some());
    tried.next()?.message.clone()
}
