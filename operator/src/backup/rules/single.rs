//! Decides what to write for one backup: its Job, and the status that tells how the Job ended.

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;
use quorate_proto::jobs::{Fault, Report, WarningKind};
use serde_json::json;

use super::provenance::{self, Provenance};
use crate::api::keys::{ORIGIN, RESULT, SCHEDULE_LABEL};
use crate::api::times::AnyTime;
use crate::api::v1alpha1::{
    BackupStatus, LastBackup, QuorateBackup, QuorateBackupSchedule, QuorateCluster, SecretEntry,
};
use crate::backup::forecast::address;
use crate::backup::observed::{ObservedBackup, Run};
use crate::backup::outcome::{Outcome, one_line};
use crate::backup::plan::{Action, Answers, Decision, Kind, Plan};
use crate::backup::state::{
    is_complete, is_finished, is_inherited, key_obstacle, lack_of_quorum, lack_of_service,
    obstacle, old_release, revision, settings_error,
};
use crate::backup::{job, readiness};
use crate::job_state::{End, JobPhase};
use crate::owners::{belongs_to, owned_by, uncontrolled_job};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::backup) enum Stage {
    Running,
    Finished,
    /// A write has failed.
    Interrupted,
}

pub(in crate::backup) fn decide(
    observed: &ObservedBackup,
    answers: &Answers,
    now: Timestamp,
) -> Decision<Stage> {
    let (backup, mut plan) = (&observed.backup, Plan::new(answers));
    let (name, old) = (backup.name_any(), backup.status_or_default());

    // Find the next status.
    let mut new = old.clone();
    if is_inherited(backup) {
        new = inherited_status(backup, now);
    } else {
        annotate(&mut plan, backup, ORIGIN, format!("{name}/{}", backup.uid().unwrap_or_default()));
        if !is_finished(&old) {
            new = advance(observed, &mut plan, now);
        }
    }
    let new = readiness::describe(new, &old, backup.metadata.generation, now);

    // Report it.
    let is_news = new.phase != old.phase && new.inherited.is_none();
    if is_news && is_complete(&new) {
        let patch = json!({"status": {"lastBackup": LastBackup { name, time: Time(now) }}});
        let name = backup.spec.cluster_ref.name.clone();
        plan.require(Action::PatchStatus { kind: Kind::Cluster, name, patch });
    }
    if new != old {
        plan.require(Action::note(backup, json!(new)));
    }
    if is_news {
        plan.require(event(&new));
    }

    // Finish.
    let own = observed.run.as_ref().filter(|run| is_job_of(&run.job, backup));
    if is_finished(&new) {
        annotate(&mut plan, backup, RESULT, json!(new).to_string());
        // A sidecar or a lost pod keeps this Job from ending, and a CronJob would start no other. The deletion loses no
        // result, because the plan drops it unless the status was written. A finished backup never gets another Job.
        if let Some(Run { job, .. }) = own.filter(|run| run.outcome.state.never_ends()) {
            plan.require(Action::delete(job));
        }
    } else if let Some(action) = own.and_then(Run::giving_up) {
        plan.tolerate(action);
    }
    let stage = match plan.failure() {
        Some(_) => Stage::Interrupted,
        None if is_finished(&new) => Stage::Finished,
        None => Stage::Running,
    };
    plan.into_decision(stage)
}

/// Records a fact for a later restore. A policy that forbids this must not stop backups.
fn annotate(plan: &mut Plan, backup: &QuorateBackup, key: &str, value: String) {
    if backup.annotations().get(key) != Some(&value) {
        let mut annotations = json!({RESULT: null});
        annotations[key] = json!(value);
        let patch = json!({"metadata": {"uid": backup.uid(), "annotations": annotations}});
        plan.attempt(Action::Patch { kind: Kind::Backup, name: backup.name_any(), patch });
    }
}

/// An inherited backup never runs: its name stands for the data of an earlier time.
///
/// The record keeps its warnings and its cluster. No schedule counts or deletes an inherited record, whatever its fields.
fn inherited_status(backup: &QuorateBackup, now: Timestamp) -> BackupStatus {
    let noted = backup
        .annotations()
        .get(RESULT)
        .and_then(|text| Some(serde_json::from_str::<AnyTime<BackupStatus>>(text).ok()?.0));
    let mut known = [backup.status_or_default()].into_iter().chain(noted);
    let mut status = known.find(is_finished).unwrap_or_else(|| {
        let message = "this record was restored without its result, and does not run again; restore its file by \
                       bootstrap.fromBackup.snapshot";
        let status = BackupStatus { message: Some(message.to_owned()), ..without_result(backup) };
        finished(status, End::Failed, now)
    });
    status.inherited = Some(true);
    // This field promises another attempt.
    status.deletion_problem = None;
    status
}

/// Returns the status of a backup without the progress and the result of its Job. Warnings and notes stay.
fn without_result(backup: &QuorateBackup) -> BackupStatus {
    BackupStatus {
        phase: None,
        started: None,
        inherited: None,
        location: None,
        revision: None,
        size: None,
        verified: None,
        message: None,
        conditions: Vec::new(),
        ..backup.status_or_default()
    }
}

fn is_job_of(job: &Job, backup: &QuorateBackup) -> bool {
    let schedule = backup.labels().get(SCHEDULE_LABEL);
    belongs_to(job, &backup.uid().unwrap_or_default())
        || schedule.is_some() && job.labels().get(SCHEDULE_LABEL) == schedule
}

/// Returns the next status of an unfinished backup.
fn advance(observed: &ObservedBackup, plan: &mut Plan, now: Timestamp) -> BackupStatus {
    let ObservedBackup { backup, run, .. } = observed;
    let (name, job) = (backup.name_any(), run.as_ref().map(|run| &run.job));
    let old = backup.status_or_default();
    // The Job of a schedule exists before this object.
    let location =
        job.filter(|job| is_job_of(job, backup)).and_then(job::saved_to).or(old.location);
    let location = location
        .unwrap_or_else(|| job::location(&backup.spec.target, &job::file_name(&name, backup)));
    let mut status = BackupStatus {
        phase: Some("Running".to_owned()),
        started: job.and_then(Job::creation_timestamp),
        location: Some(location.clone()),
        ..without_result(backup)
    };
    let (end, message) = match run {
        None if backup.labels().contains_key(SCHEDULE_LABEL) => {
            let text = match old.message {
                Some(cause) => format!("the Job was deleted while it was held up: {cause}"),
                None => "the Job was deleted before its result was recorded".to_owned(),
            };
            (Some(End::Failed), Some(text))
        }
        None => match plaintext_refusal(observed) {
            Some(refusal) => (Some(End::Failed), Some(refusal)),
            None => (None, start(observed, &location, plan)),
        },
        Some(run) if !is_job_of(&run.job, backup) => {
            let text =
                format!("the Job {name} belongs to something else; give the backup another name");
            (Some(End::Failed), Some(text))
        }
        // One `kubectl apply` may create the backup just before the schedule. The Job has stored nothing yet, so its
        // deletion loses nothing. The backup fails only in the next pass, because the operator does not stop the Job of
        // a failed backup, and this deletion may not succeed.
        Some(run) if has_not_begun(run) && plaintext_refusal(observed).is_some() => {
            plan.require(Action::delete(&run.job));
            (None, None)
        }
        Some(Run { job, outcome }) if outcome.end == Some(End::Complete) => {
            let report = outcome.success.clone().unwrap_or_default();
            match Provenance::of(report.cluster.as_ref(), job, observed) {
                Provenance::Accepted => {
                    describe_snapshot(&mut status, report, observed);
                    (outcome.end, None)
                }
                Provenance::Undecided(text) => (None, Some(text)),
                Provenance::Foreign(text) => (Some(End::Failed), Some(text)),
            }
        }
        Some(Run { outcome, .. }) => {
            describe_kept_snapshot(&mut status, outcome, backup);
            let unknown = outcome.end.map(|_| "the Job failed; see its Events".to_owned());
            (outcome.end, problem(outcome, observed).or(unknown))
        }
    };
    status.message = message;
    match end {
        Some(end) => finished(status, end, now),
        None => status,
    }
}

/// Copies the report of a successful Job into the status.
fn describe_snapshot(status: &mut BackupStatus, report: Report, observed: &ObservedBackup) {
    // Without its report, a backup is not known to be current.
    let is_stale = report.warns_of(WarningKind::PossiblyStale) || report.revision.is_none();
    status.possibly_stale = is_stale.then_some(true);
    let of_job = report.warning_text().as_deref().map(one_line);
    let way_up =
        observed.cluster.as_ref().and_then(old_release).filter(|_| report.revision.is_none());
    let of_image = way_up.map(|way_up| {
        format!("the Job has saved the snapshot, but has not reported its revision; {way_up}")
    });
    let warnings = [of_job, of_image, plaintext_warning(observed)].into_iter().flatten();
    status.warning = warnings.reduce(|first, second| format!("{first}; {second}"));
    status.cluster_id = report.cluster;
    status.revision = report.revision;
    status.size = report.size;
}

/// Copies the facts about a stale snapshot that a failed attempt has stored, because retention must keep that file.
///
/// A later attempt may fail for another reason, or lose its report. So these facts stay in the status.
fn describe_kept_snapshot(status: &mut BackupStatus, outcome: &Outcome, backup: &QuorateBackup) {
    match outcome.failure.as_ref().filter(|report| report.warns_of(WarningKind::PossiblyStale)) {
        Some(report) => {
            status.possibly_stale = Some(true);
            status.cluster_id.clone_from(&report.cluster);
            status.revision = report.revision;
        }
        None => status.revision = revision(backup),
    }
}

/// Returns the schedules of any cluster that save to the target of a single plain backup.
fn schedules_beside(observed: &ObservedBackup) -> impl Iterator<Item = &QuorateBackupSchedule> {
    let backup = &observed.backup;
    let is_plain =
        !backup.labels().contains_key(SCHEDULE_LABEL) && backup.store().encryption.is_none();
    let target = address(&backup.spec.target);
    observed
        .schedules
        .iter()
        .filter(move |schedule| is_plain && address(&schedule.spec.target) == target)
}

/// Returns whether a schedule keeps saving this cluster to the same target without a key. Then a single plain backup
/// exposes nothing new.
fn is_plaintext_usual(observed: &ObservedBackup) -> bool {
    schedules_beside(observed).any(|schedule| {
        let has_saved =
            schedule.status.as_ref().is_some_and(|status| status.last_success.is_some());
        let is_active = has_saved && !schedule.spec.suspend;
        let is_of_cluster = schedule.spec.cluster_ref == observed.backup.spec.cluster_ref;
        is_active && is_of_cluster && schedule.store().encryption.is_none()
    })
}

/// Names the key that a plain backup seems to lack. A schedule of the backup's own cluster has the likeliest key.
///
/// The backup cannot take that key by itself: its spec is immutable, and a restore looks for the key only there.
fn forgotten_key(observed: &ObservedBackup) -> Option<String> {
    let keys = schedules_beside(observed)
        .filter_map(|schedule| Some((schedule, &schedule.store().encryption?.secret_ref)));
    let (schedule, SecretEntry { name, key }) = keys.min_by_key(|(schedule, _)| {
        schedule.spec.cluster_ref != observed.backup.spec.cluster_ref
    })?;
    Some(format!(
        "the schedule {} encrypts its backups in the same target; save another with \
         `encryption: {{secretRef: {{name: {name}, key: {key}}}}}`",
        schedule.name_any()
    ))
}

/// Returns why a backup must upload nothing.
fn plaintext_refusal(observed: &ObservedBackup) -> Option<String> {
    let advice = forgotten_key(observed).filter(|_| !is_plaintext_usual(observed))?;
    Some(format!("this backup would be plaintext, but {advice}"))
}

/// The schedule may have got its key after the Job's pod had started.
fn plaintext_warning(observed: &ObservedBackup) -> Option<String> {
    let advice = forgotten_key(observed)?;
    Some(format!("this backup is plaintext, but {advice}, and delete this file"))
}

/// Returns whether the first pod of a Job has yet to start.
fn has_not_begun(Run { job, outcome }: &Run) -> bool {
    let failed_pods = job.status.as_ref().and_then(|status| status.failed).unwrap_or(0);
    matches!(outcome.state.phase, JobPhase::Waiting(_))
        && failed_pods == 0
        && outcome.fault.is_none()
}

/// Creates the Job of a backup, or returns why that has to wait.
fn start(observed: &ObservedBackup, location: &str, plan: &mut Plan) -> Option<String> {
    let backup = &observed.backup;
    let Some(cluster) = &observed.cluster else {
        return Some(format!("waiting for the QuorateCluster {}", backup.spec.cluster_ref.name));
    };
    let (store, member) = (backup.store(), backup.spec.member.as_deref());
    let obstacle = obstacle(cluster)
        .or_else(|| settings_error(cluster))
        .or_else(|| key_obstacle(cluster, store.encryption))
        .or_else(|| match member {
            // The Job connects to a named member directly, without the client Service.
            Some(member) => unknown(member, cluster),
            None => lack_of_quorum(cluster).or_else(|| lack_of_service(cluster, observed.service)),
        });
    if obstacle.is_some() {
        return obstacle;
    }
    let mut spec = job::saving(cluster, store, location, member);
    if store.encryption.is_none() && !is_plaintext_usual(observed) {
        job::guard_plaintext(&mut spec);
    }
    if observed.held_volumes.has(store.target) {
        job::share_volume(&mut spec, store.target);
    }
    let mut metadata = owned_by(backup, &backup.name_any());
    metadata.annotations = Some(provenance::annotations(cluster));
    plan.attempt(Action::create(&uncontrolled_job(metadata, spec)))
}

/// Returns an error if a cluster has no member of this name.
fn unknown(member: &str, cluster: &QuorateCluster) -> Option<String> {
    let members = cluster.status.iter().flat_map(|status| &status.members);
    let names: Vec<_> = members.map(|member| member.name.as_str()).collect();
    (!names.contains(&member)).then(|| {
        format!(
            "there is no member {member}; create another backup with one of {}",
            names.join(", ")
        )
    })
}

/// Puts the cause before the error of a Job that has found no member behind the client Service.
fn problem(outcome: &Outcome, observed: &ObservedBackup) -> Option<String> {
    let error = outcome.problem()?;
    let found_none =
        outcome.fault == Some(Fault::UnreachableMember) && observed.backup.spec.member.is_none();
    Some(match observed.cluster.as_ref().filter(|_| found_none).and_then(lack_of_quorum) {
        Some(cause) => one_line(&format!("{cause}: {error}")),
        None => error,
    })
}

fn finished(status: BackupStatus, end: End, now: Timestamp) -> BackupStatus {
    let (end, reason) = match end {
        End::Complete => ("Complete", "Saved"),
        End::Failed => ("Failed", "NotSaved"),
    };
    let condition = Condition {
        type_: end.to_owned(),
        status: "True".to_owned(),
        reason: reason.to_owned(),
        message: status.message.clone().unwrap_or_default(),
        last_transition_time: Time(now),
        observed_generation: None,
    };
    BackupStatus { phase: Some(end.to_owned()), conditions: vec![condition], ..status }
}

fn event(status: &BackupStatus) -> Action {
    let location = status.location.as_deref().unwrap_or_default();
    let (reason, note) = match status.phase.as_deref() {
        Some("Complete") => ("BackupComplete", format!("saved to {location}")),
        Some("Failed") => ("BackupFailed", status.message.clone().unwrap_or_default()),
        _ => ("BackupStarted", format!("saving to {location}")),
    };
    Action::Publish { is_warning: reason == "BackupFailed", reason, note }
}
