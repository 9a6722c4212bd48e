//! Observes the world for the rules, and executes their actions. A mutant falsifies either direction.

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;
use quorate_proto::jobs::Fault;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::world::{Objects, World, command, typed};
use crate::api::keys::{APPLIED, ORIGIN, RESULT, VERIFIES_LABEL};
use crate::api::v1alpha1::QuorateBackup;
use crate::backup::backoff::SecretVersions;
use crate::backup::job;
use crate::backup::observed::{
    ArchiverPod, CronJobs, HeldVolumes, Jobs, Observed, ObservedArchiver, ObservedBackup,
    ObservedCronJob, Surroundings,
};
use crate::backup::plan::{Action, Answer, Answers, Decision, Kind};
use crate::backup::rules::{self, single};
use crate::backup::state::{ClientService, has_ended, location};
use crate::backup::tests::kubernetes::merge;

/// A known mistake of the operator. A check that never fails proves nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mutant {
    KeepsOneLess,
    TrustsStaleBackups,
    IgnoresVerification,
    IgnoresStaleRevision,
    TrustsFailedDeletion,
    OwnsInherited,
    ConfusesClusters,
    ReusesArchive,
    NeverSuspends,
    HidesProblems,
    AlwaysApplies,
    ActsOnCache,
    ForgetsFailures,
    NeverPausesVerification,
    IgnoresSecrets,
}

impl Mutant {
    fn falsify(self, observed: &mut Observed) {
        let Observed { schedule, backups, cluster, jobs, cron_jobs, secrets, .. } = observed;
        let uid = cluster.as_ref().and_then(|cluster| cluster.uid());
        let keep_last = &mut schedule.spec.retention.keep_last;
        let saved = schedule.status.as_mut().and_then(|status| status.cluster.as_mut());
        match self {
            Self::KeepsOneLess => *keep_last = (*keep_last - 1).max(1),
            Self::IgnoresVerification => jobs.verifications.retain(|run| run.outcome.end.is_some()),
            Self::TrustsFailedDeletion => {
                jobs.deletions.iter_mut().for_each(|run| {
                    run.outcome.fault = run.outcome.fault.and(Some(Fault::MissingSnapshot))
                });
            }
            Self::ReusesArchive => {
                saved.into_iter().for_each(|it| it.uid = uid.clone().unwrap_or_default())
            }
            Self::AlwaysApplies => {
                cron_jobs
                    .saves
                    .iter_mut()
                    .for_each(|it| drop(it.object.annotations_mut().remove(APPLIED)));
            }
            Self::ForgetsFailures => {
                schedule.status.iter_mut().for_each(|status| status.conditions.clear());
            }
            Self::NeverPausesVerification => {
                cron_jobs.verifies.iter_mut().for_each(|found| found.gap_s = Some(1 << 20));
            }
            Self::IgnoresSecrets => secrets.0.clear(),
            _ => {}
        }
        for backup in backups {
            if self == Self::OwnsInherited {
                backup.annotations_mut().remove(ORIGIN);
            }
            let Some(status) = &mut backup.status else {
                continue;
            };
            match self {
                Self::TrustsStaleBackups => status.possibly_stale = None,
                Self::IgnoresVerification if status.verified.take().is_some() => {
                    let name = backup.metadata.name.as_ref();
                    jobs.verifications.retain(|run| run.job.labels().get(VERIFIES_LABEL) != name);
                }
                Self::IgnoresStaleRevision => {
                    status.revision = Some(0);
                    status.cluster_id = Some(String::new());
                }
                Self::OwnsInherited => status.inherited = None,
                Self::ConfusesClusters => status.cluster_uid.clone_from(&uid),
                _ => {}
            }
        }
    }
}

fn patch<T: Serialize + DeserializeOwned>(part: &mut T, patch: &Value) {
    if !patch.is_null() {
        let mut value = json!(part);
        merge(&mut value, patch.clone());
        *part = typed(value);
    }
}

impl Objects {
    /// No CronJob counts as late, because the world runs their Jobs at random.
    fn cron_job(&self, name: &str, now: Timestamp) -> Option<ObservedCronJob> {
        let mut object = self.cron_jobs.iter().find(|it| it.name_any() == name)?.clone();
        object.status.get_or_insert_default().last_schedule_time = Some(Time(now));
        Some(ObservedCronJob { object, warning: None, gap_s: Some(60) })
    }

    fn service(&self) -> ClientService {
        if self.cluster.is_some() { ClientService::Own } else { ClientService::Missing }
    }

    fn observe(&self, now: Timestamp) -> Observed {
        let Objects { schedule, cluster, backups, runs, archiver, .. } = self;
        let mut jobs = Jobs::default();
        for run in runs {
            let list = match command(&run.job) {
                "save" => &mut jobs.saves,
                "status" => &mut jobs.checks,
                "delete" => &mut jobs.deletions,
                _ if run.job.labels().contains_key(VERIFIES_LABEL) => &mut jobs.verifications,
                _ => &mut jobs.archive_verifications,
            };
            list.push(run.clone());
        }
        let pod = archiver.as_ref().map(|archiver| {
            let since = archiver.creation_timestamp().unwrap().0.to_string();
            let range = json!({"from_time": since, "to_time": now.to_string()});
            let status = typed(json!({"ranges": [range], "lag_seconds": 1, "defects": 0}));
            ArchiverPod {
                spec: archiver.spec.template.spec.clone().unwrap(),
                status,
                cause: None,
                awaits_new_node: false,
                fault: None,
            }
        });
        let version = |name: &str| (name.to_owned(), Some(self.secret_version.to_string()));
        let surroundings = Surroundings {
            key_version: Some("1".to_owned()),
            credentials: SecretVersions([version("s3")].into()),
            pod,
            ..Default::default()
        };
        Observed {
            service: self.service(),
            schedule: schedule.clone(),
            backups: backups.clone(),
            cluster: cluster.clone(),
            jobs,
            cron_jobs: CronJobs {
                saves: self.cron_job("nightly", now),
                verifies: self.cron_job("nightly-verify", now),
                verifies_archive: self.cron_job("nightly-verify-all", now),
            },
            archiver: ObservedArchiver {
                deployment: Ok(archiver.clone()),
                surroundings: Ok(surroundings),
            },
            held_volumes: HeldVolumes::default(),
            secrets: SecretVersions(["s3", "a", "b"].map(version).into()),
        }
    }

    fn observe_backup(&self, backup: &QuorateBackup) -> ObservedBackup {
        let run = self.runs.iter().find(|run| run.job.name_any() == backup.name_any());
        ObservedBackup {
            service: self.service(),
            backup: backup.clone(),
            run: run.cloned(),
            schedules: vec![self.schedule.clone()],
            cluster: self.cluster.clone(),
            held_volumes: HeldVolumes::default(),
        }
    }

    /// The first pass of a backup's reconcile, which may write nothing.
    fn is_backup_idle(&self, name: &str, now: Timestamp) -> bool {
        let backup = self.backups.iter().find(|backup| backup.name_any() == name);
        backup.is_some_and(|it| single::decide(&self.observe_backup(it), &[], now).is_idle())
    }

    /// The first pass of a schedule's reconcile, which may write nothing.
    fn is_schedule_idle(&self, now: Timestamp) -> bool {
        let observed = self.observe(now);
        let saves = observed.cron_jobs.saves.as_ref().map(|found| &found.object);
        let decision = rules::decide(&observed, &[], now);
        rules::precaution(&self.schedule, saves, &[]).is_idle() && decision.is_idle()
    }
}

impl World {
    /// Reconciles the backups and then the schedule. Returns whether that has written anything.
    pub(super) fn reconcile(&mut self) -> bool {
        let cached = self.read_cache();
        let mut answers = Vec::new();
        for at in 0..self.objects.backups.len() {
            let backup = &self.objects.backups[at];
            let is_settled = has_ended(backup) && backup.annotations().contains_key(RESULT);
            let is_idle = |cached: &Objects| cached.is_backup_idle(&backup.name_any(), self.now);
            if is_settled && self.troubles.is_flaky || cached.as_ref().is_some_and(is_idle) {
                continue;
            }
            let observed = self.objects.observe_backup(backup);
            let now = self.now;
            self.execute(&mut answers, |answers| single::decide(&observed, answers, now));
        }
        let has_written = match cached {
            Some(cached) if cached.is_schedule_idle(self.now) => false,
            Some(cached) if self.mutant == Some(Mutant::ActsOnCache) => self.delete_from(&cached),
            _ => {
                let has_written = self.reconcile_schedule().unwrap_or(true);
                self.fill_cache();
                has_written
            }
        };
        has_written || !answers.is_empty()
    }

    /// The mutant: starts the deletions that cached objects justify. Returns whether there is any.
    fn delete_from(&mut self, cached: &Objects) -> bool {
        let mut actions = rules::decide(&cached.observe(self.now), &[], self.now).actions;
        actions.retain(|action| {
            let Action::Create { kind: Kind::Job, object } = action else { return false };
            let job: Job = typed(object.clone());
            // The checks judge a deletion by its record.
            let place = job::subject(job::pod(&job).unwrap());
            let mut places = self.objects.backups.iter().map(location);
            command(&job) == "delete" && places.any(|it| Some(it) == place.as_deref())
        });
        actions.iter().for_each(|action| self.write(action));
        !actions.is_empty()
    }

    /// Follows `schedule::keep`. Returns whether it has written anything, or `None` if the operator was stopped.
    fn reconcile_schedule(&mut self) -> Option<bool> {
        let (schedule, mut answers) = (self.objects.schedule.clone(), Vec::new());
        let saves = self.objects.cron_job("nightly", self.now).map(|found| found.object);
        let problem = self.execute(&mut answers, |answers| {
            rules::precaution(&schedule, saves.as_ref(), answers)
        })?;
        let has_acted = answers.iter().all(|(_, answer)| *answer == Answer::Done);
        self.knows_key |= has_acted && schedule.store().encryption.is_some();
        let now = self.now;
        let verdict = if self.mishap(12) {
            rules::unobserved(&schedule, problem, "timeout", now)
        } else {
            let mut observed = self.objects.observe(now);
            observed
                .cron_jobs
                .saves
                .iter_mut()
                .zip(saves)
                .for_each(|(it, saves)| it.object = saves);
            self.mutant.inspect(|mutant| mutant.falsify(&mut observed));
            self.execute(&mut answers, |answers| rules::decide(&observed, answers, now))?
        };
        if self.mishap(20) {
            return None;
        }
        let mut status = verdict.status;
        if self.mutant == Some(Mutant::HidesProblems) {
            status.conditions.clear();
        }
        let has_changed = status != schedule.status_or_default();
        self.objects.schedule.status = Some(status);
        Some(has_changed || !answers.is_empty())
    }

    /// Follows `Executor::execute`. Returns `None` if the operator was stopped.
    fn execute<T>(
        &mut self,
        answers: &mut Vec<(Action, Answer)>,
        decide: impl Fn(&Answers) -> Decision<T>,
    ) -> Option<T> {
        'deciding: loop {
            let Decision { actions, result } = decide(answers);
            for action in actions {
                if self.mishap(40) {
                    return None;
                }
                let answer = self.answer(&action);
                let is_assumed = answer == Answer::Done;
                answers.push((action, answer));
                if !is_assumed {
                    continue 'deciding;
                }
            }
            return Some(result);
        }
    }

    fn answer(&mut self, action: &Action) -> Answer {
        let is_refused = match action {
            Action::Create { kind, .. } | Action::Apply { kind, .. } => {
                self.troubles.refused == Some(*kind)
            }
            _ => false,
        };
        if is_refused || self.mishap(60) {
            return Answer::Refused("denied by rule 7".to_owned());
        }
        // A request that times out may have taken effect.
        let times_out = self.mishap(40);
        if !times_out || self.rng.bool() {
            self.write(action);
        }
        if times_out { Answer::Failed("timeout".to_owned()) } else { Answer::Done }
    }

    fn write(&mut self, action: &Action) {
        let Objects { schedule, backups, runs, cron_jobs, .. } = &mut self.objects;
        match action {
            Action::Create { kind: Kind::Job, object } => {
                let job: Job = typed(object.clone());
                if runs.iter().all(|run| run.job.name_any() != job.name_any()) {
                    self.start_job(job);
                }
            }
            Action::Create { object, .. } => {
                let mut backup: QuorateBackup = typed(object.clone());
                self.admit(&mut backup.metadata);
                self.objects.backups.push(backup);
            }
            Action::Apply { kind, manifest, .. } => self.apply(*kind, manifest.clone()),
            Action::Patch { kind, name, patch: change }
            | Action::PatchStatus { kind, name, patch: change } => match kind {
                Kind::Schedule => patch(&mut schedule.status, &change["status"]),
                Kind::Backup => {
                    let backup = backups.iter_mut().find(|it| it.name_any() == *name).unwrap();
                    patch(backup.annotations_mut(), &change["metadata"]["annotations"]);
                    patch(&mut backup.status, &change["status"]);
                }
                Kind::CronJob if self.mutant != Some(Mutant::NeverSuspends) => {
                    let found = cron_jobs.iter_mut().find(|it| it.name_any() == *name);
                    patch(&mut found.unwrap().spec.suspend, &change["spec"]["suspend"]);
                }
                _ => {}
            },
            Action::Delete { name, uid, .. } => {
                self.history.push(format!("{name} is deleted"));
                self.delete(uid.as_ref().expect("each deletion has a precondition"));
            }
            Action::Publish { .. } => {}
        }
    }

    fn apply(&mut self, kind: Kind, manifest: Value) {
        let mut metadata = typed(manifest["metadata"].clone());
        self.admit(&mut metadata);
        let keep_identity = |new: &mut kube::api::ObjectMeta,
                             old: Option<kube::api::ObjectMeta>| {
            if let Some(old) = old {
                new.uid = old.uid;
                new.creation_timestamp = old.creation_timestamp;
            }
        };
        if kind == Kind::Deployment {
            keep_identity(&mut metadata, self.objects.archiver.take().map(|old| old.metadata));
            let archiver = Deployment { metadata, ..typed(manifest) };
            let pod = archiver.spec.template.spec.as_ref().unwrap();
            self.check_key(pod);
            self.check_archive(job::subject(pod));
            self.objects.archiver = Some(archiver);
        } else {
            let old = self
                .objects
                .cron_jobs
                .extract_if(.., |it| it.metadata.name == metadata.name)
                .next();
            let status = old.as_ref().and_then(|old| old.status.clone());
            keep_identity(&mut metadata, old.map(|old| old.metadata));
            let cron_job = CronJob { metadata, status, ..typed(manifest) };
            let pod =
                cron_job.spec.job_template.spec.as_ref().unwrap().template.spec.as_ref().unwrap();
            self.check_archive(job::flag(pod, job::ARCHIVE_FLAG));
            self.objects.cron_jobs.push(cron_job);
        }
    }

    fn delete(&mut self, uid: &String) {
        let Objects { backups, runs, cron_jobs, archiver, .. } = &mut self.objects;
        runs.retain(|run| run.job.metadata.uid.as_ref() != Some(uid));
        cron_jobs.retain(|it| it.metadata.uid.as_ref() != Some(uid));
        archiver.take_if(|it| it.metadata.uid.as_ref() == Some(uid));
        let record = backups.extract_if(.., |it| it.metadata.uid.as_ref() == Some(uid)).next();
        if let Some(record) = record {
            self.check_deleted_record(&record);
        }
        self.collect_garbage(uid);
    }
}
