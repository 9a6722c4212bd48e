//! Decides, without I/O, what `bootstrap.fromNewest` would restore if the whole cluster were lost now.
//!
//! A *check* is a Job that runs `quorate snapshot resume --dry-run`. Its result is `status.forecast`, and the condition
//! `Recoverable` sums it up. Two hashes tell whether a result still counts:
//!
//! | hash | covers | after a change |
//! |---|---|---|
//! | `settings` | targets, key names, cluster ID, pod | the result is void, and a running check is deleted |
//! | `backups` | latest backup, start of each archive | the result stays, and a running check ends before the next |
//!
//! So frequent backups never starve a slow check. The operator sees no change of a bucket, so each result also expires.
//! A failed check [backs off](backoff) until one of these hashes changes, or one of its Secrets.
//!
//! `Recoverable` is true only while all of this evidence holds:
//!
//! | evidence | void after | expires |
//! |---|---|---|
//! | a check has read this cluster's state | a change of `settings`, or of the Secret with the key | after 26 hours; the next check starts after 24 |
//! | a schedule writes to the target | its suspension, deletion, move or refusal | never: a watch reports these |
//! | without an archiver, its latest backup has not failed | a backup that fails, or whose pod does not start | never, because a watch reports that |
//! | its archiver, if any, reports a recent end | a failure to apply it | at a 2-minute lag, checked each minute |
//!
//! A hibernated cluster takes no writes, and needs only the first row. The revision follows the archive by
//! [`advanced`].
//!
//! # Why this is safe
//!
//! - **A check starts no cluster.** An older image exits at the flag. The pod has no PVC of a member, and the Job has
//!   another name than the Job of a start.
//! - **Only proof makes the condition true**: a Job has read a state of this cluster ID, with the present settings.
//! - **No result is lost.** A finished Job stays until the status has its result.

use std::time::Duration;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::ResourceExt as _;
use quorate_proto::jobs::{Fault, OtherCluster, Report};
use serde_json::{Value, json};

use crate::api::keys::{AFTER_BACKUPS, FORECASTS_LABEL, SECRET_VERSIONS, TEMPLATE_LABEL};
use crate::api::v1alpha1::{
    ClusterStatus, ForecastReason as Reason, ForecastStatus, FromNewest, ListedCluster,
    QuorateBackupSchedule, QuorateCluster, RECOVERABLE,
};
use crate::backup::backoff::{self, SecretVersions};
use crate::backup::forecast::{address, advanced, cannot_save, has_failed_save};
use crate::backup::job;
use crate::cluster::decide::bootstrap::{self, AttemptState, DRY_RUN_FLAG, inert, place};
use crate::cluster::desired::{Cluster, map};
use crate::cluster::manifests::jobs;
use crate::conditions;
use crate::owners::uncontrolled_job;
use crate::values::hash;

const WHILE_CHECKING: Duration = Duration::from_secs(5);
/// The pause after a first failure.
const RETRY_MIN: SignedDuration = SignedDuration::from_secs(30);
/// Joins the hash of the backups and that of the Secrets in a result. An older CRD would drop a further field.
const SECRETS_SEPARATOR: char = '-';
const RESULT_AGE_MAX: SignedDuration = SignedDuration::from_hours(24);
/// A result outlasts its age limit by this time, in which the next check has to end.
const CHECK_TIME_MAX: SignedDuration = SignedDuration::from_hours(2);
/// An archiver catches up within this time after its cluster has begun to serve.
const CATCH_UP_TIME: SignedDuration = SignedDuration::from_mins(2);
/// The clocks of the API server and of a save Job differ by less.
const SKEW_MAX: SignedDuration = SignedDuration::from_mins(1);

pub(crate) struct Facts<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) object: &'a QuorateCluster,
    pub(crate) from: &'a FromNewest,
    /// The status before this reconcile.
    pub(crate) status: &'a ClusterStatus,
    /// The schedules of this cluster.
    pub(crate) schedules: &'a [QuorateBackupSchedule],
    /// A hash of the versions of a check's Secrets. It is only looked up after a failure, and for a new Job.
    pub(crate) secrets: Option<String>,
    /// A hash of the version of the Secret with the key, if there is a key and that version is known.
    pub(crate) key: Option<String>,
    pub(crate) now: Timestamp,
}

/// The Job, with the hashes from its creation.
pub(crate) struct Check {
    pub(crate) settings: String,
    pub(crate) backups: String,
    pub(crate) secrets: Option<String>,
    pub(crate) started: Option<Time>,
    pub(crate) state: AttemptState,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Action {
    Start,
    Delete,
}

/// The default stands for a cluster without the setting.
#[derive(Default)]
pub(crate) struct Forecast {
    pub(crate) result: Option<ForecastStatus>,
    condition: Option<(Reason, String)>,
    /// The time until the next decision, because no watch reports the Job.
    pub(crate) pause: Option<Duration>,
    /// No watch reports a change of the key's Secret, so the monitor of an idle cluster polls this version.
    pub(crate) key_version: SecretVersions,
}

impl Forecast {
    /// The status may get its cluster ID in this reconcile, which no watch reports.
    pub(crate) fn before_start() -> Self {
        Self { pause: Some(RETRY_MIN.unsigned_abs()), ..Self::default() }
    }

    /// Returns the forecast after a request to Kubernetes has failed, as when a quota refuses the Job.
    pub(crate) fn interrupted(old: &ClusterStatus, error: &str) -> Self {
        Self {
            result: old.forecast.clone(),
            condition: Some(cannot_check(error)),
            pause: Some(RETRY_MIN.unsigned_abs()),
            ..Self::default()
        }
    }

    /// Returns the condition `Recoverable`, unless the cluster lacks the setting. `old` has its previous version.
    pub(crate) fn condition(
        &self,
        old: &[Condition],
        generation: Option<i64>,
        now: Timestamp,
    ) -> Option<Condition> {
        let (reason, message) = self.condition.clone()?;
        let state = match reason {
            Reason::NewestState => "True",
            Reason::NotChecked => "Unknown",
            _ => "False",
        };
        let found = (state, format!("{reason:?}"), message);
        Some(conditions::condition_in(old, generation, RECOVERABLE, found, now))
    }
}

/// The UID keeps the name apart from the Jobs of backups and of a deleted cluster.
pub(crate) fn job_name(cluster: &Cluster) -> String {
    format!("{}-forecast-{:.8}", cluster.name, cluster.uid)
}

/// Returns whether a check has found an obstacle, which a changed Secret may remove.
pub(crate) fn has_failed(result: &ForecastStatus) -> bool {
    result.reason != Reason::NewestState
}

impl Facts<'_> {
    pub(crate) fn decide(&self, check: Option<&Check>) -> (Forecast, Option<Action>) {
        // Find the latest result that has the present settings.
        let settings = self.settings();
        let reported = self.status.forecast.as_ref().filter(|it| it.settings == settings);
        let current = check.filter(|check| check.settings == settings);
        let is_recorded =
            current.zip(reported).is_some_and(|(check, it)| check.started == it.checked);
        let fresh = current.filter(|_| !is_recorded).and_then(|check| self.result_of(check));
        let result =
            fresh.or_else(|| reported.cloned()).map(|result| self.with_key(self.followed(result)));

        // Keep the Job.
        let due_in = result.as_ref().map_or(Duration::ZERO, |result| self.due_in(result));
        let (action, pause) = match (check, current) {
            // During a hold the operator starts and deletes no pod, not even a check. The last result expires as usual.
            _ if self.cluster.spec.hold().is_some() => (None, None),
            (Some(_), Some(check)) if !is_recorded => (None, Some(self.poll_interval(check))),
            (Some(_), _) => (Some(Action::Delete), Some(WHILE_CHECKING)),
            (None, _) if self.cluster.spec.hibernated => (None, None),
            (None, _) if !self.status.is("Available") => (None, Some(WHILE_CHECKING)),
            (None, _) if due_in.is_zero() => (Some(Action::Start), Some(WHILE_CHECKING)),
            // No watch reports a corrected Secret.
            (None, _) if result.as_ref().is_some_and(has_failed) => {
                (None, Some(due_in.min(RETRY_MIN.unsigned_abs())))
            }
            (None, _) => (None, Some(due_in)),
        };
        // No watch reports the end of the time in which an archiver may catch up.
        let is_lag_pending = self.archive_lag().is_some() && self.may_catch_up();
        let pause =
            pause.into_iter().chain(is_lag_pending.then_some(RETRY_MIN.unsigned_abs())).min();
        let condition = Some(self.condition(current, result.as_ref()));
        (Forecast { result, condition, pause, ..Forecast::default() }, action)
    }

    /// Returns the Job of a check. It runs as a verification does, but with the target and the key of `fromNewest`.
    pub(crate) fn job(&self) -> Job {
        let flag =
            format!("{DRY_RUN_FLAG}={}", self.status.cluster_id.as_deref().unwrap_or_default());
        let args = vec!["resume".to_owned(), bootstrap::location(&self.from.target), flag];
        let mut spec = job::running(self.object, self.from.store(), args, 1);
        jobs::name_owner(&mut spec, self.cluster);
        spec.backoff_limit = Some(0);
        // An eviction says nothing about the backups, so Kubernetes replaces such a pod without failing the Job.
        let evicted = json!({"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]});
        spec.pod_failure_policy = serde_json::from_value(json!({"rules": [evicted]})).ok();
        let mut metadata = self.cluster.metadata(&job_name(self.cluster));
        // The pods of the cluster are selected by their labels.
        metadata.labels = spec.template.metadata.as_ref().and_then(|pod| pod.labels.clone());
        let labels = metadata.labels.get_or_insert_default();
        labels.insert(FORECASTS_LABEL.to_owned(), self.cluster.name.clone());
        let hashes = map(&[(TEMPLATE_LABEL, &self.settings()), (AFTER_BACKUPS, &self.backups())]);
        let with_key = |all: &String| match &self.key {
            Some(key) => format!("{all}{SECRETS_SEPARATOR}{key}"),
            None => all.clone(),
        };
        let secrets = self.secrets.as_ref().map(|all| (SECRET_VERSIONS.to_owned(), with_key(all)));
        metadata.annotations.insert(hashes).extend(secrets);
        uncontrolled_job(metadata, spec)
    }

    /// Returns a result with the latest end that an archiver has reported.
    fn followed(&self, result: ForecastStatus) -> ForecastStatus {
        let id = self.status.cluster_id.as_deref().unwrap_or_default();
        self.schedules.iter().fold(result, |result, schedule| {
            advanced(&result, self.from, id, schedule).unwrap_or(result)
        })
    }

    /// Gives a good result of release 0.6 the hash of the key that it lacks, so that an upgrade repeats no check.
    fn with_key(&self, mut result: ForecastStatus) -> ForecastStatus {
        if let Some(key) = &self.key
            && result.reason == Reason::NewestState
            && !result.backups.contains(SECRETS_SEPARATOR)
        {
            result.backups = format!("{}{SECRETS_SEPARATOR}{key}", result.backups);
        }
        result
    }

    /// Returns whether a Secret has changed that could change a result.
    ///
    /// Any Secret may mend a failure, but only the key voids a success. Credentials are rotated often, which must not
    /// download a backup each time, and wrong credentials also show in the schedule's next backup.
    fn has_other_secrets(&self, result: &ForecastStatus) -> bool {
        let recorded = result.backups.split(SECRETS_SEPARATOR).nth(1);
        let current = match result.reason {
            Reason::NewestState => self.key.as_deref(),
            _ => self.secrets.as_deref().filter(|_| has_failed(result)),
        };
        backoff::has_changed(recorded, current)
    }

    fn settings(&self) -> String {
        let store = |it: &QuorateBackupSchedule| json!([it.spec.target, it.store().encryption]);
        let stores: Value = self.schedules.iter().map(store).collect();
        hash(&json!([self.from, stores, self.status.cluster_id, self.cluster.restore_settings()]))
    }

    fn backups(&self) -> String {
        let archives =
            self.schedules.iter().filter_map(|it| it.status.as_ref()?.continuous.as_ref());
        let begun = Vec::from_iter(archives.filter(|it| it.to.is_some()).map(|it| &it.location));
        hash(&json!([self.status.last_backup, begun]))
    }

    fn age(&self, time: Option<&Time>) -> SignedDuration {
        self.now.duration_since(time.map_or(Timestamp::UNIX_EPOCH, |time| time.0))
    }

    /// Returns the time until the next poll of a check. Its pod may wait for hours, and each poll is a whole reconcile,
    /// so a slow check is polled less often.
    fn poll_interval(&self, check: &Check) -> Duration {
        let is_slow = self.age(check.started.as_ref()) > RETRY_MIN;
        if is_slow { RETRY_MIN.unsigned_abs() } else { WHILE_CHECKING }
    }

    /// Returns the time until the next check.
    fn due_in(&self, result: &ForecastStatus) -> Duration {
        let has_new_backup =
            result.backups.split(SECRETS_SEPARATOR).next() != Some(self.backups().as_str());
        if has_new_backup || self.has_other_secrets(result) {
            return Duration::ZERO;
        }
        let checked = result.checked.as_ref().map_or(Timestamp::UNIX_EPOCH, |time| time.0);
        let lifetime = if has_failed(result) {
            let condition = self.status.conditions.iter().find(|it| it.type_ == RECOVERABLE);
            let since = condition.map_or(checked, |found| found.last_transition_time.0);
            backoff::next_attempt(since, checked, RETRY_MIN).duration_since(checked)
        } else {
            RESULT_AGE_MAX
        };
        Duration::try_from(lifetime - self.now.duration_since(checked)).unwrap_or_default()
    }

    fn condition(
        &self,
        check: Option<&Check>,
        result: Option<&ForecastStatus>,
    ) -> (Reason, String) {
        // An obstacle that a check has found is more serious than backups that have stopped.
        let checked = self.rate_check(check, result);
        let has_obstacle = !matches!(checked.0, Reason::NewestState | Reason::NotChecked);
        let moved = self.other_target().map(|problem| (Reason::OtherTarget, problem));
        let Some((reason, problem)) = moved.or(self.standstill().filter(|_| !has_obstacle)) else {
            return checked;
        };
        let found = result.map(|result| format!("; {}", result.message)).unwrap_or_default();
        (reason, problem + &found)
    }

    /// Returns why the cluster's new writes do not reach the target.
    fn standstill(&self) -> Option<(Reason, String)> {
        if self.cluster.spec.hibernated && self.cluster.spec.hold().is_none() {
            return None;
        }
        if let Some(schedule) = self.running().next() {
            if self.running().filter(|schedule| self.writes_to_target(schedule)).all(is_failing) {
                let problem = format!(
                    "new writes would be lost, because the schedule {} fails",
                    schedule.name_any()
                );
                return Some((Reason::NoSchedule, problem));
            }
            let problem = self.archive_lag().filter(|_| !self.may_catch_up())?;
            return Some((Reason::ArchiveLags, problem));
        }
        let cause = match self.schedules.iter().find(|schedule| schedule.spec.suspend) {
            Some(schedule) => format!("the schedule {} is suspended", schedule.name_any()),
            None => "the cluster has no QuorateBackupSchedule".to_owned(),
        };
        Some((Reason::NoSchedule, format!("new writes would be lost, because {cause}")))
    }

    fn running(&self) -> impl Iterator<Item = &QuorateBackupSchedule> + Clone {
        self.schedules.iter().filter(|schedule| {
            !schedule.spec.suspend && schedule.metadata.deletion_timestamp.is_none()
        })
    }

    /// Returns the problem if the target has archives, and all of them lag.
    fn archive_lag(&self) -> Option<String> {
        let mut lagging = None;
        for schedule in self.running().filter(|schedule| self.writes_to_target(schedule)) {
            match schedule.status.as_ref().and_then(|status| status.continuous.as_ref()) {
                Some(archive) if archive.is_lagging() => lagging = Some(schedule.name_any()),
                Some(_) => return None,
                None => {}
            }
        }
        Some(format!(
            "new writes would be lost, because the archive lags; see `kubectl -n {} get qbs {}`",
            self.cluster.namespace, lagging?
        ))
    }

    /// Returns whether a lag may only be the time in which the cluster took no writes, as in hibernation.
    fn may_catch_up(&self) -> bool {
        let find = |type_: &str| self.status.conditions.iter().find(|found| found.type_ == type_);
        let is_starting =
            matches!(self.status.phase.as_deref(), Some("Hibernated" | "Starting" | "Restoring"));
        let has_changed = find("Available").is_none_or(|available| {
            self.age(Some(&available.last_transition_time)) <= CATCH_UP_TIME
        });
        (is_starting || has_changed) && find(RECOVERABLE).is_none_or(|old| old.status != "False")
    }

    /// Returns the condition by the checks alone.
    fn rate_check(
        &self,
        check: Option<&Check>,
        result: Option<&ForecastStatus>,
    ) -> (Reason, String) {
        let has_expired = result.is_some_and(|result| {
            result.reason == Reason::NewestState
                && self.age(result.checked.as_ref()) > RESULT_AGE_MAX + CHECK_TIME_MAX
        });
        let is_overdue =
            check.is_some_and(|check| self.age(check.started.as_ref()) > CHECK_TIME_MAX);
        // A new pod may briefly wait for its volume or its image.
        let slow = check.filter(|check| self.age(check.started.as_ref()) > RETRY_MIN);
        match (slow.map(|check| &check.state), result) {
            (Some(AttemptState::Stuck(obstacle)), _) => cannot_check(obstacle),
            (Some(AttemptState::Running), _) if has_expired && is_overdue => {
                cannot_check(&format!("the Job {} does not end", job_name(self.cluster)))
            }
            _ if has_expired => {
                (Reason::NotChecked, format!("no Job has read {} for over a day", self.place()))
            }
            (_, Some(result))
                if result.reason == Reason::NewestState && self.has_other_secrets(result) =>
            {
                (
                    Reason::NotChecked,
                    format!(
                        "the Secret with the key has changed, and no Job has read {} with it yet",
                        self.place()
                    ),
                )
            }
            (_, Some(result)) => (result.reason, result.message.clone()),
            _ => (
                Reason::NotChecked,
                format!("no Job has read {} with these settings yet", self.place()),
            ),
        }
    }

    fn place(&self) -> String {
        place(&self.from.target)
    }

    fn writes_to_target(&self, schedule: &QuorateBackupSchedule) -> bool {
        address(&schedule.spec.target) == address(&self.from.target)
    }

    /// Returns the problem if all running schedules write elsewhere. Right after a move, a check still finds fresh
    /// data.
    fn other_target(&self) -> Option<String> {
        let mut running = self.running();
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
        let mut result = ForecastStatus {
            reason,
            message,
            source: report.source.clone(),
            revision: state.and_then(|state| state.revision),
            data_time: state.and_then(bootstrap::time_of).map(Time),
            checked: check.started.clone(),
            other_clusters: report.findings.other_clusters.iter().map(listed).collect(),
            settings: check.settings.clone(),
            backups: check.backups.clone(),
        };
        // The Job records the hash of all its Secrets, and then that of its key.
        let mut hashes = check.secrets.iter().flat_map(|hashes| hashes.split(SECRETS_SEPARATOR));
        if let Some(secrets) = hashes.nth(usize::from(!has_failed(&result))) {
            result.backups = format!("{}{SECRETS_SEPARATOR}{secrets}", check.backups);
        }
        Some(result)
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

/// Returns whether a schedule stores no new writes. An archive stores them without backups, and is judged by its lag.
fn is_failing(schedule: &QuorateBackupSchedule) -> bool {
    let conditions = &schedule.status_or_default().conditions;
    cannot_save(conditions) || (has_failed_save(conditions) && schedule.spec.continuous.is_none())
}

fn listed(cluster: &OtherCluster) -> ListedCluster {
    ListedCluster {
        id: inert(&cluster.id),
        snapshots: cluster.snapshots.try_into().unwrap_or(i32::MAX),
        newest: cluster.newest.as_deref().map(inert),
        archives: cluster.archives.iter().map(|name| inert(name)).collect(),
    }
}

fn describe_failure(report: &Report) -> (Reason, String) {
    let words = report.message.as_deref().unwrap_or("the Job has failed");
    let cause = inert(words.trim_start_matches("error: "));
    if report.fault == Some(Fault::Doubt) {
        (Reason::InDoubt, format!("the cluster would wait for a choice: {cause}"))
    } else {
        (Reason::CheckFailed, format!("the cluster would not start: {cause}"))
    }
}

fn cannot_check(cause: &str) -> (Reason, String) {
    (Reason::CheckFailed, format!("cannot check bootstrap.fromNewest: {cause}"))
}
