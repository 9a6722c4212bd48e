//! Answers one question: if everything were lost now, what would `bootstrap.fromNewest` bring back? Pure.
//!
//! A *check* is a Job that runs `quorate snapshot resume --dry-run`. Its result is `status.forecast`, and the condition
//! `Recoverable` sums it up. Two hashes tell whether a result still counts:
//!
//! | hash | covers | after a change |
//! |---|---|---|
//! | `settings` | the targets, the names of the keys, the cluster ID, the pod | the result is void, and a running check is deleted |
//! | `backups` | the latest backup, the start of each archive | the result stays, and a running check ends before the next |
//!
//! So frequent backups never starve a slow check. The operator sees no change of a Secret or a bucket, so each result
//! also expires.
//!
//! # Why this is safe
//!
//! - **A check starts no cluster.** An older image exits at the flag. The pod has no PVC of a member, and the Job has
//!   another name than the Job of a start.
//! - **Only proof makes the condition true**: a Job has read a state of this cluster ID, with the present settings.
//! - **No result is lost.** A finished Job stays until the status has its result.

use std::time::Duration;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::ResourceExt as _;
use quorate_proto::jobs::{Fault, Report};
use serde_json::{Value, json};

use crate::api::added::{ExtendedClusterStatus, ExtendedSchedule};
use crate::api::backup::Target;
use crate::api::bootstrap::{ForecastReason as Reason, ForecastStatus, FromNewest, RECOVERABLE};
use crate::api::cluster::QuorateCluster;
use crate::api::keys::{AFTER_BACKUPS, FORECASTS_LABEL, TEMPLATE_LABEL};
use crate::backup::{job, settings};
use crate::cluster::bootstrap::{self, AttemptState, inert, place};
use crate::cluster::desired::{Cluster, map};
use crate::cluster::{build, status};
use crate::values::{Version, hash, version};

const DRY_RUN_FLAG: &str = "--dry-run";
const FIRST_WITH_DRY_RUN: Version = (0, 5);
const OLD_IMAGE: &str =
    "the check of bootstrap.fromNewest needs version 0.5 in image and jobs.image";
const WHILE_CHECKING: Duration = Duration::from_secs(5);
/// A check downloads the data. So the pause after a failure doubles between these limits.
const RETRY_MIN: SignedDuration = SignedDuration::from_secs(30);
const RETRY_MAX: SignedDuration = SignedDuration::from_mins(30);
const RESULT_AGE_MAX: SignedDuration = SignedDuration::from_hours(24);
/// The clocks of the API server and of a save Job differ by less.
const SKEW_MAX: SignedDuration = SignedDuration::from_mins(1);

pub(super) struct Facts<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) object: &'a QuorateCluster,
    pub(super) from: &'a FromNewest,
    /// The status before this reconcile.
    pub(super) status: &'a ExtendedClusterStatus,
    /// The schedules of this cluster.
    pub(super) schedules: &'a [ExtendedSchedule],
    pub(super) now: Timestamp,
}

/// The Job, with the hashes from its creation.
pub(super) struct Check {
    pub(super) settings: String,
    pub(super) backups: String,
    pub(super) started: Option<Time>,
    pub(super) state: AttemptState,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Action {
    Start,
    Delete,
}

/// The default stands for a cluster without the setting.
#[derive(Default)]
pub(in crate::cluster) struct Forecast {
    result: Option<ForecastStatus>,
    condition: Option<(Reason, String)>,
    /// The time until the next decision, because no watch reports the Job.
    pub(in crate::cluster) pause: Option<Duration>,
}

impl Forecast {
    /// The status may get its cluster ID in this reconcile, which no watch reports.
    pub(super) fn before_start() -> Self {
        Self { pause: Some(RETRY_MIN.unsigned_abs()), ..Self::default() }
    }

    /// Returns the forecast after a request to Kubernetes has failed, as when a quota refuses the Job.
    pub(super) fn interrupted(old: &ExtendedClusterStatus, error: &str) -> Self {
        Self {
            result: old.added.forecast.clone(),
            condition: Some(cannot_check(error)),
            pause: Some(RETRY_MIN.unsigned_abs()),
        }
    }

    /// Adds the result and the condition to a new status.
    pub(in crate::cluster) fn report(
        &self,
        old: &ExtendedClusterStatus,
        new: &mut ExtendedClusterStatus,
        now: Timestamp,
    ) {
        new.added.forecast.clone_from(&self.result);
        let Some((reason, message)) = self.condition.clone() else { return };
        let state = match reason {
            Reason::NewestState => "True",
            Reason::NotChecked | Reason::OldImage => "Unknown",
            _ => "False",
        };
        let found = (state, format!("{reason:?}"), message);
        let condition =
            status::condition_in(&old.conditions, new.observed_generation, RECOVERABLE, found, now);
        new.released.conditions.push(condition);
    }
}

/// The UID keeps the name apart from the Jobs of backups and of a deleted cluster.
pub(super) fn job_name(cluster: &Cluster) -> String {
    format!("{}-forecast-{:.8}", cluster.name, cluster.uid)
}

impl Facts<'_> {
    pub(super) fn decide(&self, check: Option<&Check>) -> (Forecast, Option<Action>) {
        // Find the latest result that has the present settings.
        let settings = self.settings();
        let reported = self.status.added.forecast.as_ref().filter(|it| it.settings == settings);
        let current = check.filter(|check| check.settings == settings);
        let is_recorded =
            current.zip(reported).is_some_and(|(check, it)| check.started == it.checked);
        let fresh = current.filter(|_| !is_recorded).and_then(|check| self.result_of(check));
        let result = fresh.or_else(|| reported.cloned());

        // Keep the Job.
        let due_in = result.as_ref().map_or(Duration::ZERO, |result| self.due_in(result));
        let (action, pause) = match (check, current) {
            _ if self.cluster.spec.paused => (None, None),
            (Some(_), Some(check)) if !is_recorded => (None, Some(self.poll_interval(check))),
            (Some(_), _) => (Some(Action::Delete), Some(WHILE_CHECKING)),
            (None, _) if self.has_old_image() || self.cluster.spec.hibernated => (None, None),
            (None, _) if !self.status.is("Available") => (None, Some(WHILE_CHECKING)),
            (None, _) if due_in.is_zero() => (Some(Action::Start), Some(WHILE_CHECKING)),
            (None, _) => (None, Some(due_in)),
        };
        let condition = Some(self.condition(current, result.as_ref()));
        (Forecast { result, condition, pause }, action)
    }

    /// Returns the Job of a check. It runs as a verification does, but with the target and the key of `fromNewest`.
    pub(super) fn job(&self) -> Job {
        let flag =
            format!("{DRY_RUN_FLAG}={}", self.status.cluster_id.as_deref().unwrap_or_default());
        let args = vec!["resume".to_owned(), bootstrap::location(&self.from.target), flag];
        let mut spec = job::running(self.object, self.from.store(), args, 1);
        build::name_owner(&mut spec, self.cluster);
        spec.backoff_limit = Some(0);
        let mut metadata = self.cluster.metadata(&job_name(self.cluster));
        // The pods of the cluster are selected by their labels.
        metadata.labels = spec.template.metadata.as_ref().and_then(|pod| pod.labels.clone());
        let labels = metadata.labels.get_or_insert_default();
        labels.insert(FORECASTS_LABEL.to_owned(), self.cluster.name.clone());
        metadata.annotations =
            Some(map(&[(TEMPLATE_LABEL, &self.settings()), (AFTER_BACKUPS, &self.backups())]));
        Job { metadata, spec: Some(spec), status: None }
    }

    fn settings(&self) -> String {
        let store = |it: &ExtendedSchedule| json!([it.spec.target, it.store().encryption]);
        let stores: Value = self.schedules.iter().map(store).collect();
        hash(&json!([self.from, stores, self.status.cluster_id, self.cluster.restore_settings()]))
    }

    fn backups(&self) -> String {
        let archives =
            self.schedules.iter().filter_map(|it| it.status.as_ref()?.continuous.as_ref());
        let begun = Vec::from_iter(archives.filter(|it| it.to.is_some()).map(|it| &it.location));
        hash(&json!([self.status.last_backup, begun]))
    }

    fn has_old_image(&self) -> bool {
        let tag = settings::image(self.object).tag;
        tag.as_deref().and_then(version).is_some_and(|version| version < FIRST_WITH_DRY_RUN)
    }

    fn age(&self, time: Option<&Time>) -> SignedDuration {
        self.now.duration_since(time.map_or(Timestamp::UNIX_EPOCH, |time| time.0))
    }

    /// A pod may wait for hours, and each poll is a whole reconcile.
    fn poll_interval(&self, check: &Check) -> Duration {
        let is_slow = self.age(check.started.as_ref()) > RETRY_MIN;
        if is_slow { RETRY_MIN.unsigned_abs() } else { WHILE_CHECKING }
    }

    /// Returns the time until the next check.
    fn due_in(&self, result: &ForecastStatus) -> Duration {
        let age = self.age(result.checked.as_ref());
        let mut conditions = self.status.conditions.iter();
        let changed =
            conditions.find(|it| it.type_ == RECOVERABLE).map(|it| &it.last_transition_time);
        let lifetime = match result.reason {
            _ if result.backups != self.backups() => SignedDuration::ZERO,
            Reason::NewestState | Reason::OldImage => RESULT_AGE_MAX,
            _ => (self.age(changed) - age).clamp(RETRY_MIN, RETRY_MAX),
        };
        Duration::try_from(lifetime - age).unwrap_or_default()
    }

    fn condition(
        &self,
        check: Option<&Check>,
        result: Option<&ForecastStatus>,
    ) -> (Reason, String) {
        if let Some(problem) = self.other_target() {
            let found = result.map(|it| format!("; {}", it.message)).unwrap_or_default();
            return (Reason::OtherTarget, problem + &found);
        }
        // A new pod may briefly wait for its node.
        let slow = check.filter(|check| self.age(check.started.as_ref()) > RETRY_MIN);
        match (slow.map(|check| &check.state), result) {
            (Some(AttemptState::Stuck(obstacle)), _) => cannot_check(obstacle),
            (_, Some(result)) => (result.reason, result.message.clone()),
            _ if self.has_old_image() => (Reason::OldImage, OLD_IMAGE.to_owned()),
            _ => (
                Reason::NotChecked,
                format!("no Job has read {} with these settings yet", self.place()),
            ),
        }
    }

    fn place(&self) -> String {
        place(&self.from.target)
    }

    fn writes_to_target(&self, schedule: &ExtendedSchedule) -> bool {
        address(&schedule.spec.target) == address(&self.from.target)
    }

    /// Returns the problem if all running schedules write elsewhere. Right after a move, a check still finds fresh data.
    fn other_target(&self) -> Option<String> {
        let mut running = self.schedules.iter().filter(|it| !it.spec.suspend);
        if running.clone().any(|schedule| self.writes_to_target(schedule)) {
            return None;
        }
        let schedule = running.next()?;
        Some(format!(
            "the schedule {} writes to {}, but bootstrap.fromNewest reads {}; give both the same target",
            schedule.name_any(),
            address(&schedule.spec.target),
            address(&self.from.target)
        ))
    }

    /// Returns `None` until the Job has ended.
    fn result_of(&self, check: &Check) -> Option<ForecastStatus> {
        let (report, (reason, message)) = match &check.state {
            AttemptState::Running | AttemptState::Stuck(_) => return None,
            AttemptState::Failed(_, report) => (report, describe_failure(report)),
            AttemptState::Succeeded(report) => (report, self.describe_success(check, report)),
        };
        let state = bootstrap::source_state(report);
        Some(ForecastStatus {
            reason,
            message,
            source: report.source.clone(),
            revision: state.and_then(|state| state.revision),
            data_time: state.and_then(bootstrap::time_of).map(Time),
            checked: check.started.clone(),
            settings: check.settings.clone(),
            backups: check.backups.clone(),
        })
    }

    fn describe_success(&self, check: &Check, report: &Report) -> (Reason, String) {
        let place = self.place();
        let state = match bootstrap::source_state(report) {
            Some(state) => state,
            None if report.keys == Some(0) => {
                let text = format!(
                    "the cluster would start empty, because {place} has no backup of it; save one there"
                );
                return (Reason::NoBackup, text);
            }
            None => return cannot_check("the Job has succeeded, but its report is lost"),
        };
        let found = format!("{} would come back from {place}", bootstrap::describe(state));
        if report.cluster != self.status.cluster_id {
            let text =
                format!("{found}, but that is the data of another cluster ID; save a backup there");
            return (Reason::OtherCluster, text);
        }

        // Equal targets can still lead to two stores, because a Secret may name the endpoint.
        let writers = self.schedules.iter().filter(|it| self.writes_to_target(it));
        let saved =
            writers.filter_map(|it| Some(it.status.as_ref()?.last_success.as_ref()?.0)).max();
        // The Job may have missed a backup that ended after its start.
        let saved = saved.filter(|_| check.backups == self.backups());
        match saved.zip(bootstrap::time_of(state)) {
            Some((saved, time)) if saved.duration_since(time) > SKEW_MAX => {
                let remedy = "compare the Secrets of both targets, and save a backup";
                (
                    Reason::MissingBackup,
                    format!("{found}, which lacks the backup of {saved}; {remedy}"),
                )
            }
            _ => (Reason::NewestState, found),
        }
    }
}

fn describe_failure(report: &Report) -> (Reason, String) {
    let words = report.message.as_deref().unwrap_or("the Job has failed");
    let cause = inert(words.trim_start_matches("error: "));
    if bootstrap::is_unknown_flag(report, DRY_RUN_FLAG) {
        (Reason::OldImage, OLD_IMAGE.to_owned())
    } else if report.fault == Some(Fault::Doubt) {
        (Reason::InDoubt, format!("the cluster would wait for a choice: {cause}"))
    } else {
        (Reason::CheckFailed, format!("the cluster would not start: {cause}"))
    }
}

fn cannot_check(cause: &str) -> (Reason, String) {
    (Reason::CheckFailed, format!("cannot check bootstrap.fromNewest: {cause}"))
}

/// Names a target with its server. Other credentials, or another region in the spec, lead to the same objects.
fn address(target: &Target) -> String {
    let endpoint = target.s3.as_ref().and_then(|s3| s3.endpoint.as_ref());
    match endpoint.or(target.azure.as_ref().map(|azure| &azure.account)) {
        Some(server) => format!("{} at {}", place(target), server.trim_end_matches('/')),
        None => place(target),
    }
}
