//! Decides, without I/O, whether a new cluster with `bootstrap.fromNewest` needs a Job, and what its status says.
//!
//! The Job runs `quorate snapshot resume`, which fills the first PVC from the newest state in the target. Only the Job
//! reads the target, so only the Job can start empty. These rules also apply to any other new cluster once a user has
//! chosen a backup at its gate, which `gate.rs` describes.
//!
//! ```text
//! new cluster -> Running -> Complete                    the StatefulSet starts on the first PVC
//!                   |  ^
//!                   v  |  after a minute or more, or at once after a change of the settings or a choice
//!             InDoubt, Failed
//! ```
//!
//! # Why this is safe
//!
//! - **No empty start without a successful Job.** Only the seed lets a member form a cluster. A cluster with the
//!   setting gets no seed, and neither does a cluster that has lost the setting after its first attempt.
//! - **No second bootstrap.** A StatefulSet, a cluster ID or a used PVC ends these rules. The Job refuses a PVC
//!   with data.
//! - **A success belongs to its PVC.** The status forgets a success before the next attempt. That attempt deletes the
//!   former Job before it creates a PVC.
//! - **No start while the original cluster runs.** If a Job has seen the archive grow, the original is alive, and a
//!   later pause in the growth does not prove that it has stopped. So the status records the growth before the operator
//!   deletes that Job. Each later Job without a user's choice gets `--ask`, which fails with any image.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use quorate_proto::jobs::{Fault, Report, SavedState, Warning};
use quorate_proto::targets::EMPTY_CHOICE;

use super::step::{Plan, Step};
use super::wait::Wait;
use crate::api::keys::{ACCEPT_BOOTSTRAP, START_FROM};
use crate::api::v1alpha1::{BootstrapPhase as Phase, BootstrapStatus, Snapshot};
pub(crate) use crate::backup::forecast::{location, place};
use crate::cluster::desired::Cluster;
use crate::cluster::observed::{Observed, Restore};
use crate::values::quote;

/// Lets `resume` list the candidates instead of choosing.
pub(crate) const ASK_FLAG: &str = "--ask";
/// Lets `resume` only report its choice.
pub(crate) const DRY_RUN_FLAG: &str = "--dry-run";
/// Release 0.4 reports a growing archive only by this text. The operator does not support that release, but cannot refuse
/// it here: a new cluster has no member that names its release, and its tag may be `latest`. Without this text, a later
/// Job could start a second cluster beside the living original.
const GROWTH_IN_0_4: &str = "an archive still grows";
pub(super) const RETRY_PAUSE: SignedDuration = SignedDuration::from_secs(60);
/// If the Job cannot choose a backup, it waits for a user. Retries mostly refresh the candidates, so they can be rare.
pub(super) const DOUBT_PAUSE_MAX: SignedDuration = SignedDuration::from_mins(30);
const OTHER_SOURCE: &str =
    "the Job has filled the first PVC, but the target or the choice has changed meanwhile";

/// Everything that `bootstrap.fromNewest` depends on, besides [`Observed`].
#[derive(Clone, Debug, Default)]
pub(crate) struct Bootstrap {
    pub(crate) setting: Setting,
    pub(crate) attempt: Option<Attempt>,
    /// The value of `status.bootstrap` before this reconcile.
    pub(crate) reported: Option<BootstrapStatus>,
    /// The creation time of the cluster object.
    pub(crate) created: Option<Timestamp>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) enum Setting {
    #[default]
    Absent,
    /// The target to search. The snapshot's name is the user's choice, or empty if the user has not chosen.
    Usable(Box<Snapshot>),
}

/// A Job that runs `resume`.
#[derive(Clone, Debug)]
pub(crate) struct Attempt {
    /// The place that the Job searches.
    pub(crate) target: String,
    /// Whether the settings or the choice have changed since the Job was created.
    pub(crate) is_outdated: bool,
    /// Whether the Job obeys the choice of a user.
    pub(crate) is_chosen: bool,
    /// The change of the spec that the Job's backup needs, because it is too large. Until then, a retry is useless.
    pub(crate) size_advice: Option<String>,
    /// The creation time of the Job.
    pub(crate) started: Option<Timestamp>,
    pub(crate) state: AttemptState,
}

impl Attempt {
    pub(crate) fn new(target: String, state: AttemptState) -> Self {
        Self {
            target,
            is_outdated: false,
            is_chosen: false,
            size_advice: None,
            started: None,
            state,
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) enum AttemptState {
    Running,
    /// The Job's pod does not start, for the given reason.
    Stuck(String),
    /// The Job failed at the given time.
    Failed(Timestamp, Report),
    /// The report is empty if the pod is gone.
    Succeeded(Report),
}

/// Returns whether no member has run for this cluster object, or on its PVCs.
pub(crate) fn is_new(observed: &Observed) -> bool {
    observed.set.is_none() && observed.cluster_id.is_none() && !observed.has_data()
}

impl Bootstrap {
    fn applies(&self, observed: &Observed) -> bool {
        let has_begun = self.attempt.is_some() || self.reported.is_some();
        // An attempt creates only the first PVC. So a seed or a second PVC shows that the cluster began in another way.
        let began_otherwise = observed.founding.seed_exists || observed.disks() > 1;
        is_new(observed) && (has_begun || self.setting != Setting::Absent && !began_otherwise)
    }

    /// Returns whether a Job has succeeded, and is not known to have started empty. A lost report has no revision.
    pub(crate) fn may_have_restored(&self) -> bool {
        let result = match self.attempt.as_ref().map(|attempt| &attempt.state) {
            Some(AttemptState::Succeeded(report)) if self.completed().is_none() => {
                Some((&report.source, report.revision))
            }
            _ => self.completed().map(|status| (&status.source, status.revision)),
        };
        result.is_some_and(|(source, revision)| source.is_some() || revision.is_none())
    }

    fn completed(&self) -> Option<&BootstrapStatus> {
        self.reported.as_ref().filter(|status| status.phase == Phase::Complete)
    }

    /// Returns whether a user has corrected the target or the choice since the Job was created.
    fn has_other_source(&self) -> bool {
        let (Some(attempt), Setting::Usable(source)) = (&self.attempt, &self.setting) else {
            return false;
        };
        let has_choice = attempt.is_chosen || !source.name.is_empty();
        attempt.is_outdated && (has_choice || attempt.target != place(&source.target))
    }

    fn is_original_recorded(&self) -> bool {
        self.reported.as_ref().is_some_and(|status| status.original_seen)
    }

    /// Returns whether the present Job has seen the backups grow.
    fn sees_original(&self) -> bool {
        let Some(Attempt { state: AttemptState::Failed(_, report), .. }) = &self.attempt else {
            return false;
        };
        report.is_growing || report.message.as_ref().is_some_and(|it| it.contains(GROWTH_IN_0_4))
    }

    /// Returns the time from a failure to the next attempt. While the Job cannot choose a backup, the pause grows with
    /// the age of the cluster.
    fn retry_pause(&self, failed: Timestamp, report: &Report) -> SignedDuration {
        let created = self.created.filter(|_| report.fault == Some(Fault::Doubt));
        let age = created.map_or(SignedDuration::ZERO, |created| failed.duration_since(created));
        age.saturating_mul(2).clamp(RETRY_PAUSE, DOUBT_PAUSE_MAX)
    }

    /// Returns the state of the restore, or `None` if these rules do not apply to the cluster.
    pub(crate) fn restore(&self, observed: &Observed, now: Timestamp) -> Option<Restore> {
        if !self.applies(observed) {
            return None;
        }
        let has_disk = observed.claims.get(&0).is_some_and(|claim| !claim.is_terminating);
        let is_current = has_disk && self.attempt.as_ref().is_some_and(|it| !it.is_outdated);
        // Another machine recorded the time, and its clock may be ahead of ours. So compare the absolute value.
        let is_recent =
            |time, report| now.duration_since(time).abs() < self.retry_pause(time, report);
        let is_growth_unrecorded = self.sees_original() && !self.is_original_recorded();
        let awaits_size =
            self.attempt.as_ref().is_some_and(|attempt| attempt.size_advice.is_some());
        Some(match (self.attempt.as_ref().map(|attempt| &attempt.state), &self.setting) {
            (Some(AttemptState::Succeeded(_)), _) if has_disk && self.has_other_source() => {
                Restore::Failed(OTHER_SOURCE.to_owned())
            }
            (Some(AttemptState::Succeeded(_)), _) if has_disk => Restore::Done,
            (None, _) if has_disk && self.completed().is_some() => Restore::Done,
            (Some(AttemptState::Running), _) => Restore::Running,
            (_, Setting::Usable(source)) if source.name.is_empty() && is_growth_unrecorded => {
                Restore::Running
            }
            (Some(AttemptState::Stuck(_)), _) if is_current => Restore::Running,
            (Some(AttemptState::Failed(time, report)), Setting::Usable(_))
                if is_current && (awaits_size || is_recent(*time, report)) =>
            {
                Restore::Running
            }
            (_, Setting::Usable(source)) => Restore::NotStarted(source.clone()),
            (_, Setting::Absent) => {
                Restore::Failed("bootstrap.fromNewest was removed before the start".to_owned())
            }
        })
    }

    /// Returns `status.bootstrap`. A failure stays there during a repeated attempt, so that the status does not flap.
    pub(crate) fn next_status(
        &self,
        cluster: &Cluster,
        observed: &Observed,
        plan: &Plan,
    ) -> Option<BootstrapStatus> {
        let original_seen = self.is_original_recorded() || self.sees_original();
        Some(BootstrapStatus { original_seen, ..self.progress(cluster, observed, plan)? })
    }

    fn progress(
        &self,
        cluster: &Cluster,
        observed: &Observed,
        plan: &Plan,
    ) -> Option<BootstrapStatus> {
        if !self.applies(observed) {
            return self.completed().cloned();
        }
        let next = match plan {
            Plan::Do(Step::StartRestore { snapshot }) => Some(place(&snapshot.target)),
            _ => None,
        };
        let unfinished = self.reported.clone().filter(|status| status.phase != Phase::Complete);
        let Some(attempt) = &self.attempt else {
            return match next {
                Some(target) => unfinished.or_else(|| Some(running(target))),
                None => self.reported.clone(),
            };
        };
        Some(match (&attempt.state, next) {
            (_, Some(target)) if attempt.is_outdated => running(target),
            (AttemptState::Failed(_, report), _) => failed(
                cluster,
                attempt,
                report,
                self.is_original_recorded() || self.sees_original(),
            ),
            (AttemptState::Succeeded(report), None) => {
                self.completed().cloned().unwrap_or_else(|| complete(cluster, attempt, report))
            }
            _ => unfinished.unwrap_or_else(|| running(attempt.target.clone())),
        })
    }

    /// Returns the plan that the conditions describe. `status` is the result of [`Bootstrap::next_status`].
    pub(crate) fn described_plan(
        &self,
        cluster: &Cluster,
        observed: &Observed,
        plan: &Plan,
        status: Option<&BootstrapStatus>,
    ) -> Plan {
        let wait = |phase, status: &BootstrapStatus| {
            Plan::Wait(Wait::Bootstrapping { phase, message: status.message.clone() })
        };
        let failure = status.filter(|it| matches!(it.phase, Phase::InDoubt | Phase::Failed));
        match (plan, failure) {
            _ if !self.applies(observed) => plan.clone(),
            (Plan::Wait(Wait::RestoreFailed { reason }), _) => {
                Plan::Wait(Wait::BootstrapRefused { message: self.with_remedy(cluster, reason) })
            }
            (Plan::Wait(Wait::Restoring) | Plan::Do(Step::StartRestore { .. }), Some(failure)) => {
                wait(failure.phase, failure)
            }
            (Plan::Wait(Wait::Restoring), None) if let Some(status) = status => {
                wait(Phase::Running, status)
            }
            _ => plan.clone(),
        }
    }

    fn with_remedy(&self, Cluster { name, namespace, .. }: &Cluster, reason: &str) -> String {
        match self.setting {
            Setting::Absent => format!(
                "{reason}; put it back; to start empty instead, and discard any data on the first PVC, run `kubectl \
                 -n {namespace} delete qc/{name} pvc/data-{name}-0` and apply the cluster again, with Helm by \
                 `helm upgrade`"
            ),
            _ if reason == OTHER_SOURCE => format!(
                "{reason}; to fill it again, run `kubectl -n {namespace} delete pvc/data-{name}-0 job/{name}-restore`"
            ),
            _ => reason.to_owned(),
        }
    }
}

/// Returns the ID in the annotation `start-from`, unless that annotation is left from another cluster object.
pub(crate) fn choice<'a>(annotation: Option<&'a String>, uid: &str) -> Option<&'a str> {
    let (meant, id) = annotation?.split_once('/')?;
    (meant == uid && !id.is_empty()).then_some(id)
}

pub(crate) fn running(target: String) -> BootstrapStatus {
    let message = format!("a Job fills the first disk from {target}");
    BootstrapStatus { target, message, ..BootstrapStatus::default() }
}

fn complete(cluster: &Cluster, attempt: &Attempt, report: &Report) -> BootstrapStatus {
    let (Cluster { name, namespace, .. }, target) = (cluster, attempt.target.clone());
    let mut message = match (&report.source, report.revision) {
        (Some(source), _) => format!("restored {} from {target}", inert(source)),
        (None, None) => format!("the Job has succeeded with {target}, but its report is lost"),
        (None, Some(_)) if attempt.is_chosen => {
            format!("started empty by a user's choice, whatever {target} has")
        }
        (None, Some(_)) => {
            format!("started empty, because {target} has no backup of {namespace}/{name}")
        }
    };
    let data_time = source_state(report).and_then(time_of);
    if let Some((time, started)) = data_time.zip(attempt.started) {
        let age = started.duration_since(time).max(SignedDuration::ZERO);
        message += &format!("; the data is from {time}, and was {age:#} old at the start");
    }
    BootstrapStatus {
        phase: Phase::Complete,
        target,
        source: report.source.clone(),
        revision: report.revision,
        data_time: data_time.map(Time),
        message,
        ..BootstrapStatus::default()
    }
}

fn failed(
    cluster: &Cluster,
    attempt: &Attempt,
    report: &Report,
    needs_choice: bool,
) -> BootstrapStatus {
    // The newest backup is intact, so the status must not offer an older one.
    if let Some(message) = attempt.size_advice.clone() {
        let target = attempt.target.clone();
        return BootstrapStatus {
            phase: Phase::Failed,
            target,
            message,
            ..BootstrapStatus::default()
        };
    }
    let is_doubt = report.fault == Some(Fault::Doubt);
    let words = report.message.as_deref().unwrap_or("the Job has failed");
    let reason = words.trim_start_matches("error: ");
    let next = match needs_choice && is_doubt {
        true => {
            "only a choice starts this cluster, so first make sure that the original has stopped"
        }
        false => "the operator tries again every minute",
    };
    let mut message = format!("{}; {next}", inert(reason));

    // Unless the Job could not choose, the first candidate is the backup that has just failed. Do not offer it again.
    let others = report.candidates.iter().skip(usize::from(!is_doubt));
    let ids: Vec<&str> = others.map(String::as_str).filter(|id| is_printable(id)).collect();
    if !ids.is_empty() {
        message += "; a choice goes without any writes that only other backups have";
    }
    for id in ids {
        let backup = report.state_of(id).map_or_else(|| id.to_owned(), describe);
        message += &format!("; to start from {backup}, run `{}`", choosing(cluster, id));
    }
    // The candidates may belong to other clusters that share the target.
    if is_doubt {
        let command = choosing(cluster, EMPTY_CHOICE);
        message += &format!("; to start without any keys, run `{command}`");
    }
    BootstrapStatus {
        phase: if is_doubt { Phase::InDoubt } else { Phase::Failed },
        target: attempt.target.clone(),
        candidates: report.candidates.clone(),
        message,
        ..BootstrapStatus::default()
    }
}

pub(crate) fn source_state(report: &Report) -> Option<&SavedState> {
    report.state_of(report.source.as_ref()?)
}

/// Returns whole seconds, as Kubernetes stores them.
pub(crate) fn time_of(state: &SavedState) -> Option<Timestamp> {
    Timestamp::from_second(state.time_ms? / 1000).ok()
}

/// Returns a text like `a.db (revision 7, 2026-01-01T00:00:00Z, 2 keys)`.
pub(crate) fn describe(state: &SavedState) -> String {
    let keys = match state.keys {
        None => "keys not counted".to_owned(),
        Some(1) => "1 key".to_owned(),
        Some(keys) => format!("{keys} keys"),
    };
    let revision = state.revision.map(|it| format!("revision {it}, ")).unwrap_or_default();
    let time = time_of(state).map(|time| format!("{time}, ")).unwrap_or_default();
    format!("{} ({revision}{time}{keys})", inert(&state.id).replace(char::is_control, "?"))
}

/// Returns whether a backup ID is safe to print. Any writer of the bucket can choose an ID, and a backtick in an ID
/// could make other text look like a command.
pub(super) fn is_printable(id: &str) -> bool {
    !id.contains(|c: char| c.is_control() || c == '`')
}

/// Returns the command with which a user chooses a backup.
pub(super) fn choosing(Cluster { name, namespace, uid, .. }: &Cluster, id: &str) -> String {
    let annotation = quote(&format!("{START_FROM}={uid}/{id}"));
    format!("kubectl -n {namespace} annotate qc {name} --overwrite {annotation}")
}

/// Returns the message of the condition `NewerBackup`, for the warning of a Job of `bootstrap.fromBackup`.
pub(crate) fn newer_backup(cluster: &Cluster, warning: &Warning) -> String {
    let Cluster { name, namespace, uid, .. } = cluster;
    let way = match warning.snapshot.as_deref().filter(|id| is_printable(id)) {
        Some(id) => format!("restore {name} -n {namespace} --id={}", quote(id)),
        None => format!("restore {name} -n {namespace} --newest"),
    };
    format!(
        "the cluster began with bootstrap.fromBackup, but {}; to replace its data, run `kubectl quorate {way}`; to keep \
         its data, run `kubectl -n {namespace} annotate qc {name} --overwrite {ACCEPT_BOOTSTRAP}={uid}`",
        inert(&warning.message)
    )
}

/// Returns the text of a Job without backticks, so that no ID in that text can pose as a command.
pub(crate) fn inert(text: &str) -> String {
    text.replace('`', "'")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::manifests::tests::object;
    use crate::cluster::observed::Claim;
    use crate::cluster::prepare::validate::{Limits, validate};

    fn message(fault: Fault, words: &str, candidates: &[&str]) -> String {
        let mut cluster = validate(&object(), Limits::default());
        (cluster.namespace, cluster.uid) = ("shop".to_owned(), "u1".to_owned());
        let mut report = Report::failure(fault, words);
        report.candidates = candidates.iter().map(|id| (*id).to_owned()).collect();
        failed(&cluster, &Attempt::new(String::new(), AttemptState::Running), &report, false)
            .message
    }

    #[test]
    fn shell_gets_the_chosen_id_unchanged() {
        let id = "it's $(echo a) \"b\" *;.db";
        let message = message(Fault::Doubt, "", &["`echo c`.db", "line\nbreak.db", id]);
        let [_, command, _, _, ""] = message.split('`').collect::<Vec<_>>()[..] else {
            panic!("{message}")
        };
        let word = command.strip_prefix("kubectl -n shop annotate qc demo --overwrite ").unwrap();
        let mut shell = std::process::Command::new("sh");
        let output = shell.arg("-c").arg(format!("printf %s {word}")).output().unwrap();
        let annotation = String::from_utf8(output.stdout).unwrap();
        let value = annotation.strip_prefix(&format!("{START_FROM}=")).map(str::to_owned);
        assert_eq!(choice(value.as_ref(), "u1"), Some(id));
        assert_eq!(choice(value.as_ref(), "u2"), None, "a later cluster ignores the choice");
    }

    fn status_after(state: AttemptState, reported: Option<BootstrapStatus>) -> BootstrapStatus {
        let started = Timestamp::from_second(7260).ok();
        let attempt = Some(Attempt { started, ..Attempt::new("s3://b".to_owned(), state) });
        let bootstrap = Bootstrap { attempt, reported, ..Bootstrap::default() };
        let cluster = validate(&object(), Limits::default());
        bootstrap.next_status(&cluster, &Observed::default(), &Plan::Wait(Wait::Restoring)).unwrap()
    }

    #[test]
    fn candidates_and_result_have_their_times() {
        let text = r#"{"report": 1, "fault": "Doubt", "candidates": ["new.db", "old.db"], "states": [
            {"id": "new.db", "revision": 1, "time_ms": 60000, "keys": 0},
            {"id": "old.db", "revision": 2000000157, "time_ms": 999, "keys": 151}]}"#;
        let mut report = Report::decode(text).unwrap();
        let message =
            status_after(AttemptState::Failed(Timestamp::MIN, report.clone()), None).message;
        let parts: Vec<&str> = message.split('`').collect();
        assert!(parts[0].ends_with("new.db (revision 1, 1970-01-01T00:01:00Z, 0 keys), run "));
        assert!(
            parts[2]
                .ends_with("old.db (revision 2000000157, 1970-01-01T00:00:00Z, 151 keys), run ")
        );
        assert!(parts[1].ends_with("/new.db") && parts[3].ends_with("/old.db"), "{message}");

        report.source = Some("old.db".to_owned());
        let message = status_after(AttemptState::Succeeded(report), None).message;
        assert!(
            message.ends_with("1970-01-01T00:00:00Z, and was 2h 1m old at the start"),
            "{message}"
        );
    }

    #[test]
    fn release_0_4_also_waits_after_growth() {
        let growth =
            Report::failure(Fault::Doubt, "an archive still grows, so its cluster runs somewhere");
        let usage = Report::failure(Fault::Other, "error: unexpected argument '--ask' found");
        let first = status_after(AttemptState::Failed(Timestamp::MIN, growth), None);
        let second = status_after(AttemptState::Failed(Timestamp::MIN, usage), Some(first));
        assert!(second.original_seen && second.phase == Phase::Failed, "{second:?}");
    }

    #[test]
    fn backup_that_is_too_large_is_not_downloaded_every_minute() {
        let claim = Claim {
            uid: String::new(),
            foreign: None,
            member: None,
            tag: None,
            is_terminating: false,
        };
        let observed = Observed { claims: [(0, claim)].into(), ..Observed::default() };
        let source = Box::new(Snapshot { name: String::new(), target: Default::default() });
        let failure =
            AttemptState::Failed(Timestamp::UNIX_EPOCH, Report::failure(Fault::TooLarge, ""));
        let after_a_day = |size_advice| {
            let attempt =
                Some(Attempt { size_advice, ..Attempt::new(String::new(), failure.clone()) });
            let bootstrap = Bootstrap {
                attempt,
                setting: Setting::Usable(source.clone()),
                ..Bootstrap::default()
            };
            bootstrap.restore(&observed, Timestamp::from_second(86_400).unwrap())
        };
        assert_eq!(after_a_day(Some("raise storage.size".to_owned())), Some(Restore::Running));
        assert_eq!(after_a_day(None), Some(Restore::NotStarted(source.clone())));
    }

    #[test]
    fn advice_fits_the_fault() {
        assert!(message(Fault::WrongKey, "", &["new.db", "old.db"]).contains("=u1/old.db`"));
        assert!(message(Fault::Doubt, "", &["other.db"]).contains("=u1/empty`"));
        assert!(!message(Fault::Denied, "", &[]).contains("kubectl"));
    }
}
