//! Decides what to write for a schedule, and which status it gets. [`single`] does the same for one backup.
//!
//! The model test drives these functions, and checks the invariants that `tests/model` lists.

mod archiver;
mod check;
pub(super) mod cron_jobs;
mod draft;
mod lineage;
mod provenance;
pub(super) mod records;
mod retention;
mod selection;
pub(super) mod single;
mod verification;

use k8s_openapi::api::batch::v1::CronJob;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;
use serde_json::Value;

use self::draft::Draft;
use self::lineage::Lineage;
pub(super) use self::verification::defects;
use super::health::Health;
use super::observed::{Observed, Restart};
use super::plan::{Answers, Decision, Plan};
use super::state::{
    ClientService, is_asleep, is_inherited, is_saved, key_obstacle, lack_of_service, obstacle,
    settings_error,
};
use super::{forecast, job};
use crate::api::v1alpha1::{QuorateBackup, QuorateBackupSchedule, QuorateCluster, ScheduleStatus};

/// The result of a decision for a schedule.
pub(super) struct Verdict {
    pub(super) status: ScheduleStatus,
    pub(super) health: Health,
    /// Whether the cluster is about to start or to stop serving, which no watch reports.
    pub(super) is_changing: bool,
    pub(super) restart: Restart,
    /// Whether a Job has not ended. No watch reports why its pod does not start.
    pub(super) has_running_job: bool,
    /// The patch for the cluster's status, if the archive has outgrown the forecast.
    pub(super) forecast: Option<Value>,
}

/// Suspends a CronJob from before the schedule got its key, because the update of that CronJob may be refused.
///
/// This needs only the CronJob, so no later read can prevent it. The result is the problem, if there is one.
pub(super) fn precaution(
    schedule: &QuorateBackupSchedule,
    saves: Option<&CronJob>,
    answers: &Answers,
) -> Decision<Option<String>> {
    let mut plan = Plan::new(answers);
    let problem = stop_plaintext(schedule, saves, &mut plan);
    plan.into_decision(problem)
}

fn stop_plaintext(
    schedule: &QuorateBackupSchedule,
    saves: Option<&CronJob>,
    plan: &mut Plan,
) -> Option<String> {
    let template = &saves?.spec.job_template.spec.as_ref()?.template;
    let suspension = cron_jobs::suspension(saves?, schedule);
    let refusal =
        plan.attempt(suspension.filter(|_| job::ignores_key(template, schedule.store()))?);
    refusal.map(|it| format!("the CronJob may still write plaintext: {it}"))
}

/// Returns the verdict on a schedule whose state could not be read. `problem` is that of [`precaution`].
pub(super) fn unobserved(
    schedule: &QuorateBackupSchedule,
    problem: Option<String>,
    error: &str,
    now: Timestamp,
) -> Verdict {
    let mut health = Health::default();
    health.is_suspended = schedule.spec.suspend;
    health.warn(problem);
    health.give_up(error);
    Verdict {
        status: health.describe(schedule.status_or_default(), schedule, now),
        health,
        is_changing: false,
        restart: Restart::Unfinished,
        has_running_job: false,
        forecast: None,
    }
}

pub(super) fn decide(observed: &Observed, answers: &Answers, now: Timestamp) -> Decision<Verdict> {
    // An inherited backup is neither deleted, nor a success of this cluster.
    let mut backups: Vec<_> =
        observed.backups.iter().filter(|it| !is_inherited(it)).cloned().collect();
    records::sort(&mut backups);
    let cluster = observed.cluster.as_ref();
    let lineage =
        cluster.and_then(|cluster| Lineage::of(cluster, &observed.schedule, &backups, now));
    let mut schedule = observed.schedule.clone();
    if let Some(lineage) = &lineage {
        schedule.status.get_or_insert_default().cluster = Some(lineage.saved.clone());
    }
    let mut draft = Draft {
        observed,
        schedule: &schedule,
        now,
        plan: Plan::new(answers),
        status: schedule.status_or_default(),
        health: Health::default(),
        holds_volume: false,
        restart: Restart::default(),
    };
    draft.health.is_suspended = schedule.spec.suspend || cluster.is_some_and(is_asleep);
    keep(&mut draft, backups, lineage.as_ref());

    let Draft { plan, status, mut health, restart, .. } = draft;
    if let Some(error) = plan.failure() {
        health.give_up(error);
    }
    let is_changing = cluster.is_some_and(|cluster| {
        let is_available = has(cluster, "Available");
        let is_starting = !cluster.spec.hibernated && !is_available;
        let is_stopping = cluster.spec.hibernated && is_available;
        let awaits_service = is_available && observed.service != ClientService::Own;
        is_starting || is_stopping || awaits_service
    });
    let status = health.describe(status, &schedule, now);
    let forecast = cluster.and_then(|cluster| {
        let mut described = schedule.clone();
        described.status = Some(status.clone());
        forecast::patch(cluster, &described)
    });
    plan.into_decision(Verdict {
        status,
        forecast,
        health,
        is_changing,
        restart,
        has_running_job: observed.jobs.are_any_running(),
    })
}

/// `backups` begins with the newest.
fn keep(draft: &mut Draft, mut backups: Vec<QuorateBackup>, lineage: Option<&Lineage>) {
    let Draft { observed, schedule, .. } = *draft;

    // Stop the writers of plaintext.
    let saves = observed.cron_jobs.saves.as_ref().map(|found| &found.object);
    let problem = stop_plaintext(schedule, saves, &mut draft.plan);
    draft.health.warn(problem);
    let deployment = archiver::stop_strays(draft);

    // Record the results of Jobs, and the cluster of each backup.
    let unrecorded = records::create(draft);
    records::delete_jobs(draft, &backups);
    records::recover_keys(&mut backups, schedule);
    let unverified = verification::record_of_backups(draft, &mut backups);
    verification::end_retries(draft);
    if let Some(lineage) = lineage {
        lineage.record(draft, &backups);
    }
    let (own, former): (Vec<_>, Vec<_>) =
        backups.iter().partition(|backup| lineage.is_none_or(|lineage| lineage.has(backup)));
    records::count(draft, &own);

    // Keep the archiver, the CronJobs and the retention.
    let usable = usable(observed);
    let archive = archiver::keep(draft, deployment, usable.clone().ok());
    let cluster = match usable {
        Ok(cluster) => cluster,
        Err(cause) => return suspend(draft, cause),
    };
    let mut desired = cron_jobs::saving(schedule, cluster, archive.as_deref());
    if draft.guards_plaintext() {
        job::guard_plaintext(desired.spec.job_template.spec.get_or_insert_default());
    }
    let desired = cron_jobs::placed(draft, desired, &schedule.spec.target);
    draft.health.fail("SpecRefused", settings_error(cluster));
    let problem = cron_jobs::apply(draft, &desired, observed.cron_jobs.saves.as_ref());
    draft.health.fail("CronJobFails", problem);
    draft.health.warn(unrecorded);
    draft.health.failed_save = records::failed_save(&own);
    draft.health.warn(records::held_save(&backups).or(draft.health.failed_save.clone()));
    draft.health.failed_save =
        draft.health.failed_save.take().or(records::stalled_save(draft, &backups));
    if !schedule.spec.suspend {
        check::keep(draft, cluster, &own);
        cron_jobs::start_first(draft, &desired, cluster, &own);
    }
    draft.health.warn(verification::failure_of_backups(&own).or(unverified));
    let newest = own.iter().copied().find(|backup| is_saved(backup));
    verification::keep_for_backup(draft, cluster, newest);
    let remarks = lineage.map(|lineage| retention::prune(draft, cluster, lineage, &own, &former));
    draft.health.warn(newest.and_then(records::warning_of_save));
    archiver::report(draft);
    verification::keep_for_archive(draft, cluster, archive.as_deref());
    draft.health.remarks.extend(records::slow_save(draft, cluster));
    draft.health.remarks.extend(remarks.into_iter().flatten());
}

fn has(cluster: &QuorateCluster, condition: &str) -> bool {
    cluster.status.as_ref().is_some_and(|status| status.is(condition))
}

/// The reason why the operator suspends a schedule.
#[derive(Clone)]
enum Suspension {
    Cluster(String),
    Key(String),
    ForeignService(String),
}

/// Returns the cluster, or why the schedule is suspended.
fn usable(observed: &Observed) -> Result<&QuorateCluster, Suspension> {
    let Observed { schedule, cluster, .. } = observed;
    let name = &schedule.spec.cluster_ref.name;
    let cluster = cluster
        .as_ref()
        .ok_or_else(|| Suspension::Cluster(format!("there is no QuorateCluster {name}")))?;
    // The predecessor of a new cluster owns the Service until Kubernetes collects it, so a start comes first.
    let foreign = lack_of_service(cluster, observed.service)
        .filter(|_| observed.service == ClientService::Foreign);
    obstacle(cluster)
        .map(Suspension::Cluster)
        .or_else(|| foreign.map(Suspension::ForeignService))
        .or_else(|| start_obstacle(observed, cluster).map(Suspension::Cluster))
        .or_else(|| key_obstacle(cluster, schedule.store().encryption).map(Suspension::Key))
        .map_or(Ok(cluster), Err)
}

/// Returns why a schedule that is new, or has been suspended, must not start yet.
///
/// An archiver connects as soon as it runs, and a resumed CronJob starts its missed run at once. Both would fail while
/// the cluster is still starting. A schedule that already runs is not stopped for these reasons, because an election or
/// a deleted Service lasts only seconds, and a restarted archiver has to download a whole snapshot again.
fn start_obstacle(observed: &Observed, cluster: &QuorateCluster) -> Option<String> {
    let is_running = match &observed.cron_jobs.saves {
        Some(saves) => saves.object.spec.suspend != Some(true),
        None => !matches!(observed.archiver.deployment, Ok(None)),
    };
    if is_running || observed.schedule.spec.suspend {
        None
    } else if has(cluster, "Available") {
        lack_of_service(cluster, observed.service)
    } else {
        Some(format!("the cluster {} does not serve yet", cluster.name_any()))
    }
}

/// Stops the CronJobs, which would otherwise go on with their former settings.
fn suspend(draft: &mut Draft, cause: Suspension) {
    let Observed { cron_jobs: found, cluster, .. } = draft.observed;
    for found in [&found.saves, &found.verifies, &found.verifies_archive].into_iter().flatten() {
        if let Some(suspension) = cron_jobs::suspension(&found.object, draft.schedule) {
            draft.plan.require(suspension);
        }
    }
    let is_intended = cluster.as_ref().is_some_and(|it| is_asleep(it) || !has(it, "Degraded"));
    let outlook =
        if draft.schedule.spec.suspend { "" } else { "; backups resume once the cluster serves" };
    let until_it_serves = |cause: &str| format!("suspended: {cause}{outlook}");
    match cause {
        Suspension::Key(cause) => {
            draft.health.fail("SpecRefused", Some(format!("suspended: {cause}")));
        }
        Suspension::ForeignService(cause) => {
            draft.health.fail("NameTaken", Some(format!("suspended: {cause}")));
        }
        Suspension::Cluster(cause) if is_intended => {
            draft.health.wait("WaitingForCluster", &cause);
            draft.health.remarks.push(until_it_serves(&cause));
        }
        Suspension::Cluster(cause) => {
            draft.health.fail("WaitingForCluster", Some(until_it_serves(&cause)));
        }
    }
}
