//! The objects of one namespace, the files in the target, and the Jobs that connect them.

use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::ResourceExt as _;
use quorate_proto::jobs::{Fault, Report, Warning, WarningKind};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::cache::Cache;
use super::checks::Invariant;
use super::operator::Mutant;
use crate::api::v1alpha1::{QuorateBackup, QuorateBackupSchedule, QuorateCluster};
use crate::backup::job;
use crate::backup::observed::Run;
use crate::backup::outcome::Outcome;
use crate::backup::plan::Kind;
use crate::job_state::{End, JobState, LostNodes};
use crate::owners::{belongs_to, owned_by};

pub(super) struct World {
    pub(super) rng: fastrand::Rng,
    pub(super) now: Timestamp,
    pub(super) objects: Objects,
    /// `None` if the operator reads everything fresh.
    pub(super) cache: Option<Cache>,
    pub(super) data: Data,
    /// By location.
    pub(super) files: BTreeMap<String, File>,
    /// The family for which each archive was first used.
    pub(super) archives: BTreeMap<String, u32>,
    pub(super) troubles: Troubles,
    /// Whether the operator has seen the schedule's key, and could act on it.
    pub(super) knows_key: bool,
    pub(super) mutant: Option<Mutant>,
    pub(super) broken: Option<Invariant>,
    pub(super) history: Vec<String>,
    /// The command of each Job that has started.
    pub(super) started: Vec<String>,
}

#[derive(Clone)]
pub(super) struct Objects {
    pub(super) schedule: QuorateBackupSchedule,
    pub(super) cluster: Option<QuorateCluster>,
    pub(super) backups: Vec<QuorateBackup>,
    /// The oldest comes first.
    pub(super) runs: Vec<Run>,
    pub(super) cron_jobs: Vec<CronJob>,
    pub(super) archiver: Option<Deployment>,
    /// The resource version of all Secrets.
    pub(super) secret_version: u32,
}

/// The state of a cluster's keys.
#[derive(Clone, Copy, Default)]
pub(super) struct Data {
    /// Restores in place, recoveries and adoptions keep this number.
    pub(super) family: u32,
    pub(super) id: u64,
    pub(super) revision: i64,
    pub(super) lacks_quorum: bool,
}

pub(super) struct File {
    pub(super) data: Data,
    /// Whether the report of its Job was lost, or lacks a quorum.
    pub(super) is_doubtful: bool,
    pub(super) is_inherited: bool,
    pub(super) archive: Option<String>,
}

#[derive(Default)]
pub(super) struct Troubles {
    /// Requests, Jobs and the operator fail at random.
    pub(super) is_flaky: bool,
    /// A policy refuses to create or apply objects of this kind.
    pub(super) refused: Option<Kind>,
    pub(super) target_denies: bool,
    pub(super) deletions_fail: bool,
    pub(super) verifications_fail: bool,
    /// The time of the next backup does not come.
    pub(super) skips_saves: bool,
    pub(super) pods_are_stuck: bool,
}

pub(super) fn typed<T: DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).unwrap()
}

pub(super) fn command(job: &Job) -> &str {
    &job::container(job::pod(job).unwrap()).unwrap().args.as_ref().unwrap()[1]
}

impl World {
    pub(super) fn new(seed: u64, mutant: Option<Mutant>, cache: Option<Cache>) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let schedule = typed(json!({"metadata": {"name": "nightly"}, "spec": {
            "clusterRef": {"name": "demo"},
            "schedule": "* * * * *",
            "retention": {"keepLast": rng.u32(1..4)},
            "verify": rng.bool().then(|| json!({"schedule": "* * * * *"})),
            "continuous": (rng.u8(..3) == 0).then(|| json!({})),
            "immediate": rng.bool(),
            "target": {"s3": {"bucket": "a", "credentialsSecretRef": {"name": "s3"}}},
        }}));
        let (backups, runs, cron_jobs) = Default::default();
        let mut world = Self {
            rng,
            now: Timestamp::from_second(1_800_000_000).unwrap(),
            objects: Objects {
                schedule,
                cluster: None,
                backups,
                runs,
                cron_jobs,
                archiver: None,
                secret_version: 1,
            },
            cache,
            data: Data::default(),
            files: BTreeMap::new(),
            archives: BTreeMap::new(),
            troubles: Troubles { is_flaky: true, ..Troubles::default() },
            knows_key: false,
            mutant,
            broken: None,
            history: Vec::new(),
            started: Vec::new(),
        };
        world.recreate_schedule();
        world.create_empty_cluster();
        world
    }

    pub(super) fn one_in(&mut self, cases: u8) -> bool {
        self.rng.u8(..cases) == 0
    }

    pub(super) fn mishap(&mut self, cases: u8) -> bool {
        self.troubles.is_flaky && self.one_in(cases)
    }

    pub(super) fn wait_s(&mut self, seconds: i64) {
        self.now += SignedDuration::from_secs(seconds);
    }

    /// Gives a new object its identity.
    pub(super) fn admit(&mut self, metadata: &mut ObjectMeta) {
        self.wait_s(1);
        metadata.namespace = Some("shop".to_owned());
        metadata.uid = Some(format!("{:016x}", self.rng.u64(..)));
        metadata.creation_timestamp = Some(Time(self.now));
    }

    /// Deletes the dependents of an object.
    pub(super) fn collect_garbage(&mut self, uid: &str) {
        let Objects { runs, cron_jobs, archiver, .. } = &mut self.objects;
        runs.retain(|run| !belongs_to(&run.job, uid));
        archiver.take_if(|archiver| belongs_to(archiver, uid));
        let owned: Vec<_> = cron_jobs.extract_if(.., |it| belongs_to(it, uid)).collect();
        owned.iter().for_each(|it| self.collect_garbage(&it.uid().unwrap()));
    }

    /// Lets every part act. The operator is sometimes away.
    pub(super) fn round(&mut self) {
        self.wait_s(20);
        if !self.data.lacks_quorum {
            self.data.revision += self.rng.i64(0..3);
        }
        self.run_jobs();
        if !self.mishap(4) {
            self.start_due_jobs();
        }
        if !self.mishap(8) {
            self.reconcile();
        }
    }

    pub(super) fn start_job(&mut self, mut job: Job) {
        self.admit(&mut job.metadata);
        self.check_new_job(&job);
        self.objects.runs.push(Run { outcome: Outcome::without_pods(&job), job });
    }

    fn start_due_jobs(&mut self) {
        for at in 0..self.objects.cron_jobs.len() {
            // Verifications are rarer than backups.
            let is_due = match self.objects.cron_jobs[at].name_any() == "nightly" {
                true => !self.troubles.skips_saves,
                false => self.one_in(4),
            };
            let cron_job = &self.objects.cron_jobs[at];
            let is_active = |run: &Run| {
                run.outcome.end.is_none() && belongs_to(&run.job, &cron_job.uid().unwrap())
            };
            let is_held =
                cron_job.spec.suspend == Some(true) || self.objects.runs.iter().any(is_active);
            if is_due && !is_held {
                let template = cron_job.spec.job_template.clone();
                let ObjectMeta { labels, annotations, .. } = template.metadata.unwrap();
                let name = format!("{}-{}", cron_job.name_any(), self.now.as_second() % 100_000);
                let metadata = ObjectMeta { labels, annotations, ..owned_by(cron_job, &name) };
                self.start_job(Job { metadata, spec: template.spec, status: None });
            }
        }
    }

    pub(super) fn run_jobs(&mut self) {
        // Kubernetes deletes a failed check after a while.
        self.objects.runs.retain(|run| run.outcome.end.is_none() || command(&run.job) != "status");
        for at in 0..self.objects.runs.len() {
            if self.objects.runs[at].outcome.end.is_some() || self.mishap(6) {
                continue;
            }
            let mut job = self.objects.runs[at].job.clone();
            let outcome = match self.troubles.pods_are_stuck {
                true => self.read(&job, &[], Some("no node fits".to_owned())),
                false => self.finish(&mut job),
            };
            if outcome.end == Some(End::Complete) {
                let owns = |owner: &&mut CronJob| belongs_to(&job, &owner.uid().unwrap());
                if let Some(owner) = self.objects.cron_jobs.iter_mut().find(owns) {
                    owner.status.get_or_insert_default().last_successful_time =
                        Some(Time(self.now));
                }
            }
            self.objects.runs[at] = Run { job, outcome };
        }
    }

    /// Runs the command of a Job, and reads its termination message as the operator does.
    fn finish(&mut self, job: &mut Job) -> Outcome {
        let pod = job::pod(job).unwrap();
        // The other images of the model write no report.
        let is_old = !job::container(pod).unwrap().image.as_ref().unwrap().ends_with(":0.8.0");
        assert!(!is_old || command(job) != "delete", "an unsupported image deletes a backup");
        let location = job::saved_to(job).or(job::subject(pod)).unwrap();
        let loses_pod = self.mishap(25);
        let mut report = match command(job) {
            _ if self.troubles.target_denies => Report::failure(Fault::Denied, "403 Forbidden"),
            _ if self.mishap(12) => Report::failure(Fault::Other, "timeout"),
            "save" => self.save(job, &location, is_old, loses_pod),
            "delete" => self.delete_file(&location),
            "verify" if self.troubles.verifications_fail => {
                Report::failure(Fault::Other, "no space left on device")
            }
            "status" if !is_old => Report::default(),
            "verify" if !location.ends_with(".db") || self.files.contains_key(&location) => {
                Report::default()
            }
            _ => Report::failure(
                Fault::MissingSnapshot,
                format!("cannot download {location}: NoSuchKey"),
            ),
        };
        if self.mishap(12) {
            report = Report::failure(Fault::Other, "killed after the work");
        }
        self.history.push(format!("{} ends: {:?}", job.name_any(), report.message));
        let message = match (is_old, &report.message) {
            (false, _) => report.encode(),
            (true, Some(error)) => error.clone(),
            (true, None) => json!({"revision": report.revision, "size": "1 MB"}).to_string(),
        };
        let end = if report.fault.is_some() { "Failed" } else { "Complete" };
        let time = report.fault.is_none().then_some(Time(self.now));
        job.status =
            typed(json!({"conditions": [{"type": end, "status": "True"}], "completionTime": time}));
        let exit = json!({"exitCode": i32::from(report.fault.is_some()), "message": message});
        let container = json!({"name": job::CONTAINER, "state": {"terminated": exit}});
        let pod =
            (!loses_pod).then(|| typed(json!({"status": {"containerStatuses": [container]}})));
        self.read(job, pod.as_slice(), None)
    }

    fn read(&self, job: &Job, pods: &[Pod], obstacle: Option<String>) -> Outcome {
        Outcome::read(job, pods, JobState::of(job, pods, &LostNodes::new(), self.now), obstacle)
    }

    /// Saves the cluster that has the name now, even if the Job was made for its predecessor.
    fn save(&mut self, job: &Job, location: &str, is_old: bool, loses_pod: bool) -> Report {
        let data = self.data;
        if self.objects.cluster.is_none() || data.lacks_quorum && is_old {
            return Report::failure(Fault::UnreachableMember, "demo did not send a snapshot");
        }
        let archive = job::flag(job::pod(job).unwrap(), job::ARCHIVE_FLAG);
        let is_doubtful = data.lacks_quorum || loses_pod || is_old;
        let file = File { data, is_doubtful, is_inherited: false, archive };
        assert!(
            self.files.insert(location.to_owned(), file).is_none(),
            "{location} is overwritten"
        );
        let mut report = Report {
            revision: Some(data.revision),
            cluster: Some(format!("{:x}", data.id)),
            ..Report::default()
        };
        report.warnings.extend(
            data.lacks_quorum.then(|| Warning::new(WarningKind::PossiblyStale, "no quorum")),
        );
        report
    }

    fn delete_file(&mut self, location: &str) -> Report {
        if self.troubles.deletions_fail {
            let error =
                "cannot delete from the archive a: cannot open b: No such file or directory";
            return Report::failure(Fault::Other, error);
        }
        self.files.remove(location);
        Report::default()
    }
}
