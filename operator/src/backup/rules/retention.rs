//! Deletes the backups that [`select`] has chosen, and those that a user has marked.
//!
//! A deletion has three steps: the record gets `status.deleting`, a Job deletes the file, and the record goes.
//!
//! Retention never stops without a message. The problem of a deletion stays in its backup's status until a later attempt
//! succeeds. The warning of a deletion stays in the schedule's status until the next deletion.
//!
//! Each backup gets its first attempt at once. Further attempts [back off](backoff), and all backups with the same
//! settings share one pause. Otherwise the downloads of a lasting failure would grow with each expired backup.
//! The failed Job is the record of that pause, so a user who deletes the Job gets another attempt at once.
//!
//! A pause only delays a deletion. Each attempt selects its backup anew, and proves anew that the archive can spare it.

use k8s_openapi::api::batch::v1::{Job, JobSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::SignedDuration;
use kube::ResourceExt as _;
use quorate_proto::jobs::{Fault, Report, WarningKind};
use serde_json::json;

use super::draft::Draft;
use super::lineage::{Lineage, delete_command};
use super::selection::{Limits, Selection, select};
use crate::api::keys::{SECRET_VERSIONS, SETTINGS};
use crate::api::v1alpha1::{FormerCluster, QuorateBackup, QuorateCluster, Store};
use crate::backup::observed::Run;
use crate::backup::outcome::{Outcome, one_line};
use crate::backup::plan::Action;
use crate::backup::state::{
    archive, has_ended, is_deleting, is_saved, is_unwanted, location, old_release,
};
use crate::backup::{backoff, job, names};
use crate::job_state::{End, end_of};
use crate::owners::{belongs_to, owned_by, uncontrolled_job};

/// The Jobs of a schedule that delete at the same time. Many backups may be due after the operator was away.
const DELETIONS_MAX: usize = 5;
/// The age at which a deletion is tried again after its first failure.
const PAUSE_MIN: SignedDuration = SignedDuration::from_mins(10);
/// The age at which a running deletion is reported.
const SLOW_S: i64 = 3600;

/// The state of the deletion of one backup.
enum Deletion {
    /// The record can go. The text is a warning.
    Done(Option<String>),
    /// The text is a problem.
    Pending(Option<String>),
}

/// Deletes old backups. Returns remarks on those that only a user deletes.
///
/// `own` are the backups of the lineage, and `former` the others. Both begin with the newest.
pub(super) fn prune(
    draft: &mut Draft,
    cluster: &QuorateCluster,
    lineage: &Lineage,
    own: &[&QuorateBackup],
    former: &[&QuorateBackup],
) -> Vec<String> {
    let runs = &draft.observed.jobs.deletions;
    let is_going = |backup: &QuorateBackup| {
        let is_own = |run: &Run| belongs_to(&run.job, &backup.uid().unwrap_or_default());
        is_deleting(backup) || run_of(runs, backup).is_some_and(is_own)
    };
    let Selection { mut due, spared, unique } = select(own, &limits(draft), is_going);
    due.extend(former.iter().rev().filter(|backup| is_unwanted(backup) && has_ended(backup)));
    // A deletion that is not due any more gets no further attempt, but its running attempt counts.
    let is_due = |backup: &QuorateBackup| due.iter().any(|other| std::ptr::eq(*other, backup));
    let mut abandoned = [own, former].concat();
    abandoned.retain(|backup| is_going(backup) && !is_due(backup));

    let mut pruner = Pruner { draft, cluster, lineage, former, spared };
    let problem = pruner.delete(&due, &abandoned).or_else(|| pruner.held_history());
    draft.health.warn(problem);
    draft.health.warn(draft.status.retention_warning.clone());

    let mut remarks = Vec::from_iter(former_remark(&draft.status.former_clusters));
    remarks.extend(unique.first().map(|backup| {
        format!(
            "the backup {} stays, because it was saved without a quorum and may have writes that all others lack; \
             to delete it, run `{}`",
            backup.name_any(),
            delete_command(&[backup])
        )
    }));
    remarks
}

fn limits(draft: &mut Draft) -> Limits {
    let text = draft.schedule.spec.retention.max_age.as_deref();
    let max_age = text.and_then(age);
    if let (Some(text), None) = (text, max_age) {
        draft
            .health
            .warn(Some(format!("retention.maxAge {text:?} is ignored; write it like 30d or 12h")));
    }
    Limits { keep_last: draft.schedule.spec.retention.keep_last as usize, max_age, now: draft.now }
}

/// Reads a time such as `30d`.
fn age(text: &str) -> Option<SignedDuration> {
    let units = [('s', 1), ('m', 60), ('h', 3600), ('d', 24 * 3600)];
    let (number, unit_s) =
        units.into_iter().find_map(|(unit, unit_s)| Some((text.strip_suffix(unit)?, unit_s)))?;
    let number: u32 = number.parse().ok().filter(|number| *number > 0)?;
    Some(SignedDuration::from_secs(i64::from(number) * unit_s))
}

fn former_remark(clusters: &[FormerCluster]) -> Option<String> {
    let mut deletable = clusters.iter().filter(|cluster| !cluster.delete_command.is_empty());
    let newest = deletable.find_map(|cluster| cluster.newest.as_ref())?;
    Some(format!(
        "the backups of a former cluster stay, and the newest is {newest}; status.formerClusters has the command \
         that deletes them"
    ))
}

fn run_of<'a>(runs: &'a [Run], backup: &QuorateBackup) -> Option<&'a Run> {
    let name = names::deletion(backup);
    runs.iter().find(|run| run.job.metadata.name.as_ref() == Some(&name))
}

struct Pruner<'a, 'd> {
    draft: &'a mut Draft<'d>,
    cluster: &'a QuorateCluster,
    lineage: &'a Lineage,
    former: &'a [&'a QuorateBackup],
    spared: Option<&'a QuorateBackup>,
}

impl Pruner<'_, '_> {
    /// Returns the first problem, and updates the warning in the status.
    fn delete(&mut self, due: &[&QuorateBackup], abandoned: &[&QuorateBackup]) -> Option<String> {
        let runs = &self.draft.observed.jobs.deletions;
        let mut running = [due, abandoned].concat();
        running.retain(|backup| run_of(runs, backup).is_some_and(|run| end_of(&run.job).is_none()));
        let mut pending = Vec::new();
        let (mut problem, mut has_warned) = (None, false);
        for (at, &backup) in due.iter().chain(abandoned).enumerate() {
            let deletion = match run_of(runs, backup) {
                // A deletion that is not due needs no record of a pause.
                Some(run) => self.follow(backup, run, at >= due.len()),
                None if at >= due.len() => continue,
                None if must_wait(backup, &running) => Deletion::Pending(None),
                None => {
                    let refused = self.start(backup);
                    running.extend(refused.is_none().then_some(backup));
                    Deletion::Pending(refused)
                }
            };
            match deletion {
                Deletion::Pending(found) => {
                    pending.extend((at < due.len() && is_saved(backup)).then_some(backup));
                    problem = problem.or(self.note(backup, found));
                }
                Deletion::Done(found) => {
                    let found = self.forget(backup, found);
                    if is_saved(backup) && !has_warned {
                        has_warned = found.is_some();
                        self.draft.status.retention_warning = found;
                    }
                }
            }
        }
        let retried = self.next_retry(&pending, &running);
        if let Some((backup, run)) =
            retried.and_then(|backup| Some((backup, run_of(runs, backup)?)))
        {
            self.drop_job(backup, &run.job);
        }
        problem
    }

    /// Returns the backup whose failed deletion is tried again now: the one with the oldest attempt that need not wait.
    ///
    /// `running` includes the deletions that start in this pass.
    fn next_retry<'b>(
        &self,
        pending: &[&'b QuorateBackup],
        running: &[&QuorateBackup],
    ) -> Option<&'b QuorateBackup> {
        let runs = &self.draft.observed.jobs.deletions;
        let mut failed = Vec::new();
        let mut busy = Vec::new();
        for &backup in pending {
            match run_of(runs, backup) {
                Some(run) if !belongs_to(&run.job, &backup.uid().unwrap_or_default()) => {}
                Some(run) if run.has_failed() => failed.push((backup, run)),
                _ if running.iter().any(|other| std::ptr::eq(*other, backup)) => {
                    busy.push(backup.store());
                }
                // A failed Job may be the obstacle: it fills a quota, or a sidecar keeps it running.
                _ => {}
            }
        }
        failed.sort_by_key(|(_, run)| run.job.creation_timestamp());

        // An attempt that runs, or is about to start, will show whether the cause has ended.
        let may_retry = |store: Store| {
            let mut attempts = failed.iter().filter(|(backup, _)| backup.store() == store);
            let latest = attempts.next_back().map(|(_, run)| &run.job);
            !busy.contains(&store) && latest.is_some_and(|job| self.has_pause_ended(job, store))
        };
        failed.iter().map(|(backup, _)| *backup).find(|backup| may_retry(backup.store()))
    }

    /// `failed` is the latest attempt with this store.
    fn has_pause_ended(&self, failed: &Job, store: Store) -> bool {
        if self.has_other_settings(failed, store) {
            return true;
        }
        // The problem of a deletion keeps the schedule degraded from the first failure on.
        let Some(Time(attempt)) = failed.creation_timestamp() else { return true };
        let mut conditions = self.draft.status.conditions.iter();
        let degraded = conditions.find(|found| found.type_ == "Degraded" && found.status == "True");
        let since = degraded.map_or(attempt, |degraded| degraded.last_transition_time.0);

        let recorded = failed.annotations().get(SECRET_VERSIONS).map(String::as_str);
        let secrets = self.draft.secrets_hash(self.cluster, store);
        if backoff::has_changed(recorded, secrets.as_deref()) {
            // A controller may rewrite a Secret each minute, so a repeated failure keeps the shortest pause.
            return attempt <= since || self.draft.now.duration_since(attempt) >= PAUSE_MIN;
        }
        self.draft.now >= backoff::next_attempt(since, attempt, PAUSE_MIN)
    }

    fn has_other_settings(&self, job: &Job, store: Store) -> bool {
        job.annotations().get(SETTINGS) != Some(&job::settings_hash(self.cluster, store))
    }

    /// Without further verifications, the newest verified backup would keep its archive from shrinking for ever.
    fn held_history(&self) -> Option<String> {
        let spared = self.spared?;
        (self.draft.schedule.spec.verify.is_none() && archive(spared).is_some()).then(|| {
            format!(
                "the archive keeps all history since {}, because that is the newest verified backup; set `verify` \
                 until a newer backup is verified, or for good",
                spared.name_any()
            )
        })
    }

    /// Starts the Job that deletes a snapshot, or returns why it cannot start.
    fn start(&mut self, backup: &QuorateBackup) -> Option<String> {
        // An old image may delete history that another backup needs.
        if let Some(obstacle) = old_release(self.cluster) {
            return Some(obstacle);
        }
        let archive = archive(backup)
            .filter(|_| self.lineage.may_prune(backup, self.draft.schedule, self.former));
        let mut spec = self.deleting(backup, archive);
        self.draft.place(&mut spec, &backup.spec.target);
        let mut metadata = owned_by(backup, &names::deletion(backup));
        let settings = job::settings_hash(self.cluster, backup.store());
        let annotations = metadata.annotations.insert([(SETTINGS.to_owned(), settings)].into());
        let secrets = self.draft.secrets_hash(self.cluster, backup.store());
        annotations.extend(secrets.map(|hash| (SECRET_VERSIONS.to_owned(), hash)));
        // The Job goes with its record. An expiry would end the pause after a failure.
        spec.ttl_seconds_after_finished = None;
        // The Job may delete the file and then get lost. Without this mark, the record could count as a backup again.
        if !is_deleting(backup) {
            self.draft.plan.require(Action::note(backup, json!({"deleting": true})));
        }
        self.draft.plan.attempt(Action::create(&uncontrolled_job(metadata, spec)))
    }

    /// Returns the Job that deletes a snapshot. The command itself spares the chunks that the other bases need.
    fn deleting(&self, backup: &QuorateBackup, archive: Option<&String>) -> JobSpec {
        let mut args = job::delete(location(backup));
        let Some(archive) = archive else {
            // This needs no key, so it also works after the key's Secret is gone.
            return job::running(self.cluster, Store::plain(&backup.spec.target), args, 0);
        };
        args.push(job::result_flag());
        // The command downloads and checks the next base.
        let mut job = job::running(self.cluster, backup.store(), args, 2);
        job::add_archive(&mut job, Some(archive));
        job
    }

    /// Returns how far a Job is. Deletes a stuck Job with outdated settings, and with `drops_failure` a failed Job.
    fn follow(&mut self, backup: &QuorateBackup, run: &Run, drops_failure: bool) -> Deletion {
        let Run { job, outcome } = run;
        let name = job.name_any();
        if !belongs_to(job, &backup.uid().unwrap_or_default()) {
            let problem = format!("the Job {name} belongs to something else; delete that Job");
            return Deletion::Pending(Some(problem));
        }
        let Outcome { end, is_stuck, fault, ref success, .. } = *outcome;
        if end == Some(End::Complete) || fault == Some(Fault::MissingSnapshot) {
            return Deletion::Done(success.clone().and_then(|report| self.warning(report)));
        }
        if let Some(action) = run.giving_up() {
            self.draft.plan.tolerate(action);
        }
        let (message, logs) = (outcome.problem(), format!("see `kubectl logs job/{name}`"));
        if end.is_some() && !is_saved(backup) {
            // The target of a failed backup may never have existed.
            let reason = message.unwrap_or(logs);
            return Deletion::Done(Some(format!("{} may be left: {reason}", location(backup))));
        }
        let age_s = self.draft.age_s(job.creation_timestamp());
        let is_outdated = is_stuck && self.has_other_settings(job, backup.store());
        let problem = match end {
            Some(_) => message.or(Some(format!("its Job failed; {logs}"))),
            None => message
                .or((age_s > SLOW_S).then(|| format!("its Job has run for over an hour; {logs}"))),
        };
        // A stranded Job would hold up the other deletions of its archive. Its pod may still delete the file, which is
        // harmless, because `drop_job` makes sure that the record no longer counts as a backup.
        let recorded = backup.status.as_ref().and_then(|status| status.deletion_problem.as_ref());
        let is_stranded = outcome.state.is_stranded() && recorded == problem.as_ref();
        if is_outdated || is_stranded || end.is_some() && drops_failure {
            self.drop_job(backup, job);
        }
        Deletion::Pending(problem.filter(|_| is_saved(backup)))
    }

    fn drop_job(&mut self, backup: &QuorateBackup, job: &Job) {
        // An older operator has started the Job without this mark.
        if !is_deleting(backup) {
            self.draft.plan.require(Action::note(backup, json!({"deleting": true})));
        }
        self.draft.plan.require(Action::delete(job));
    }

    /// Returns the warnings of a deletion, except that history stays for the backup that retention itself spares.
    fn warning(&self, mut report: Report) -> Option<String> {
        let file = |location: &str| location.rsplit('/').next().map(str::to_owned);
        let spared = self.spared.and_then(|backup| file(location(backup)));
        report.warnings.retain(|warning| {
            let is_spared =
                spared.is_some() && warning.snapshot.as_deref().and_then(file) == spared;
            warning.kind != WarningKind::HistoryStays || !is_spared
        });
        report.warning_text().as_deref().map(one_line)
    }

    /// Writes a new problem into the status of a backup. Returns the latest problem, which outlasts a new attempt.
    fn note(&mut self, backup: &QuorateBackup, found: Option<String>) -> Option<String> {
        let known = backup.status.as_ref().and_then(|it| it.deletion_problem.clone());
        if found.is_some() && found != known {
            self.draft.plan.require(Action::note(backup, json!({"deletionProblem": found})));
        }
        let name = backup.name_any();
        let reason = found.or(known)?;
        Some(format!(
            "the old backup {name} cannot be deleted: {reason}; if the target denies the deletion, give the credentials \
             that permission"
        ))
    }

    /// Deletes the record of a deleted snapshot. Publishes the warning of the deletion, and returns its full text.
    fn forget(&mut self, backup: &QuorateBackup, warning: Option<String>) -> Option<String> {
        let (name, plan) = (backup.name_any(), &mut self.draft.plan);
        let cases = "docs/contributing/archive-format.md#deletions";
        let warning = warning.map(|text| {
            format!("the deletion of the old backup {name} warns: {text}; see {cases}")
        });
        if let Some(note) = warning.clone() {
            plan.require(Action::Publish { is_warning: true, reason: "RetentionWarns", note });
        }
        // The Job goes first, because a Job without a record gets a new one.
        if let Some(save) =
            self.draft.observed.jobs.saves.iter().find(|it| it.job.name_any() == name)
        {
            plan.require(Action::delete(&save.job));
        }
        plan.require(Action::delete(backup));
        warning
    }
}

/// Returns whether the deletion of a backup has to wait for the running deletions.
///
/// A deletion checks the next base before it deletes history. So an archive loses one base at a time, from the oldest.
/// A failed backup may have a Job that never starts, so it holds up no complete backup.
fn must_wait(backup: &QuorateBackup, running: &[&QuorateBackup]) -> bool {
    let rivals = || running.iter().filter(|other| is_saved(other) || !is_saved(backup));
    let shares_archive =
        archive(backup).is_some() && rivals().any(|other| archive(other) == archive(backup));
    shares_archive || rivals().count() >= DELETIONS_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn age_needs_a_number_and_a_unit() {
        assert_eq!(["30d", "90m"].map(|text| age(text).unwrap().as_mins()), [30 * 24 * 60, 90]);
        assert_eq!(["", "d", "30", "0d", "-1d", "1.5h", "9999999999d", "1é"].map(age), [None; 8]);
    }
}
