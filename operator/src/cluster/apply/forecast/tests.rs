//! Drives the rules through the life of a cluster, with a Job whose result the test chooses.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::ResourceExt as _;
use quorate_proto::jobs::{Fault, Report};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::rules::{Action, Check, Facts};
use crate::api::keys::{AFTER_BACKUPS, SECRET_VERSIONS, TEMPLATE_LABEL};
use crate::api::v1alpha1::{ClusterStatus, QuorateBackupSchedule, QuorateCluster};
use crate::backup::forecast::patch;
use crate::cluster::decide::bootstrap::AttemptState;
use crate::cluster::manifests::tests::object;
use crate::cluster::prepare::validate::{Limits, validate};

struct World {
    object: QuorateCluster,
    /// The `s3` of `fromNewest`, and of the schedule.
    read: Value,
    written: Value,
    /// `None` stands for a deleted schedule.
    is_suspended: Option<bool>,
    /// The `status.continuous` of the schedule.
    archive: Value,
    status: ClusterStatus,
    check: Option<Check>,
    /// The type and the reason of the schedule's only condition.
    schedule_condition: (&'static str, &'static str),
    /// The hash of the Secrets. `None` stands for a failed request.
    secrets: Option<&'static str>,
    key: Option<&'static str>,
    /// The arguments of each Job so far.
    jobs: Vec<Value>,
    now: Timestamp,
}

fn typed<T: DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).unwrap()
}

impl World {
    fn new() -> Self {
        let now = "2026-01-01T00:00:00Z".parse().unwrap();
        let available = json!({"type": "Available", "status": "True", "lastTransitionTime": now});
        let status = typed(json!({"clusterID": "c1", "conditions": [available]}));
        let mut object = object();
        object.spec.pods.image.tag = Some("0.8.0".to_owned());
        let read = json!({"bucket": "b", "prefix": "p"});
        Self {
            object,
            written: read.clone(),
            read,
            is_suspended: Some(false),
            archive: Value::Null,
            schedule_condition: ("Ready", "Scheduled"),
            secrets: Some("first"),
            key: Some("old"),
            status,
            check: None,
            jobs: Vec::new(),
            now,
        }
    }

    fn schedule(&self) -> Option<QuorateBackupSchedule> {
        let suspend = self.is_suspended?;
        let saved = self.status.last_backup.as_ref().map(|backup| &backup.time);
        let (type_, reason) = self.schedule_condition;
        let condition = json!({"type": type_, "reason": reason, "lastTransitionTime": self.now});
        let continuous = self.archive.is_object().then(|| json!({}));
        Some(typed(json!({
            "metadata": {"name": "nightly"},
            "spec": {"clusterRef": {"name": "demo"}, "schedule": "", "suspend": suspend, "target": {"s3": self.written}, "continuous": continuous},
            "status": {"lastSuccess": saved, "continuous": self.archive, "cluster": {"id": "c1"}, "conditions": [condition]},
        })))
    }

    fn report_archive(&mut self, revision: i64, lag_s: i64) {
        self.archive =
            json!({"archive": "a", "to": self.now, "toRevision": revision, "lagSeconds": lag_s});
    }

    /// Returns the patch that a pass of the schedule would send.
    fn patch(&self) -> Option<Value> {
        let bootstrap = json!({"fromNewest": {"target": {"s3": self.read}}});
        let spec = json!({"storage": {"size": "1Gi"}, "bootstrap": bootstrap});
        let mut cluster: QuorateCluster = typed(json!({"metadata": {}, "spec": spec}));
        cluster.status = Some(self.status.clone());
        patch(&cluster, &self.schedule()?)
    }

    /// Reconciles after 10 s, and returns the status and the reason of the condition.
    fn turn(&mut self) -> String {
        self.now += SignedDuration::from_secs(10);
        let schedule = self.schedule();
        let facts = Facts {
            cluster: &validate(&self.object, Limits::default()),
            object: &self.object,
            from: &typed(json!({"target": {"s3": self.read}})),
            status: &self.status.clone(),
            schedules: schedule.as_slice(),
            secrets: self.secrets.map(str::to_owned),
            key: self.key.map(str::to_owned),
            now: self.now,
        };
        let (forecast, action) = facts.decide(self.check.as_ref());
        self.check.take_if(|_| action == Some(Action::Delete));
        if action == Some(Action::Start) {
            assert!(self.check.is_none(), "two checks run");
            let job = facts.job();
            self.jobs.push(json!(job.spec)["template"]["spec"]["containers"][0]["args"].take());
            self.check = Some(Check {
                settings: job.annotations()[TEMPLATE_LABEL].clone(),
                backups: job.annotations()[AFTER_BACKUPS].clone(),
                secrets: job.annotations().get(SECRET_VERSIONS).cloned(),
                started: Some(Time(self.now)),
                state: AttemptState::Running,
            });
        }
        self.status.conditions.truncate(1);
        let condition =
            forecast.condition(&facts.status.conditions, self.status.observed_generation, self.now);
        self.status.conditions.extend(condition);
        self.status.forecast.clone_from(&forecast.result);
        format!("{} {}", self.status.conditions[1].status, self.status.conditions[1].reason)
    }

    fn end(&mut self, report: &Report) {
        if let Some(check) =
            self.check.as_mut().filter(|it| matches!(it.state, AttemptState::Running))
        {
            check.state = match report.fault {
                Some(_) => AttemptState::Failed(self.now, report.clone()),
                None => AttemptState::Succeeded(report.clone()),
            };
        }
    }

    /// Ends each Job with this report.
    fn run(&mut self, minutes: u32, report: &Report) -> String {
        for _ in 1..minutes * 6 {
            self.turn();
            self.end(report);
        }
        self.turn()
    }

    /// Saves a backup, and returns the report of a check that finds it.
    fn save(&mut self) -> Report {
        self.status.last_backup = typed(json!({"name": "b", "time": self.now}));
        let state =
            json!({"id": "b.db", "revision": 7, "keys": 2, "time_ms": self.now.as_millisecond()});
        typed(json!({"source": "b.db", "cluster": "c1", "keys": 2, "states": [state]}))
    }
}

#[test]
fn each_backup_and_day_gets_one_check() {
    let mut world = World::new();
    let found = world.save();
    assert_eq!(world.turn(), "Unknown NotChecked");
    assert_eq!(world.run(60, &found), "True NewestState");
    assert_eq!(world.jobs, [json!(["snapshot", "resume", "s3://b/p", "--dry-run=c1"])]);
    let message = "b.db (revision 7, 2026-01-01T00:00:00Z, 2 keys) would come back from s3://b/p";
    assert_eq!(world.status.conditions[1].message, message);
    let found = world.save();
    world.run(5, &found);
    world.now += SignedDuration::from_hours(24);
    world.run(5, &found);
    assert!(world.jobs.len() == 3 && world.check.is_none());
}

/// Returns a world whose check has found revision 7 beside an archive, and the report of that check.
fn checked() -> (World, Report) {
    let mut world = World::new();
    let found = world.save();
    world.report_archive(7, 3);
    assert_eq!(world.run(5, &found), "True NewestState");
    (world, found)
}

#[test]
fn forecast_follows_the_archive_without_a_job() {
    let (mut world, found) = checked();
    world.report_archive(1607, 3);
    let sent = world.patch().unwrap();
    assert_eq!(world.run(5, &found), "True NewestState");
    assert!(world.status.conditions[1].message.starts_with("a@c1 (revision 1607, "));
    let written = json!({"forecast": world.status.forecast, "conditions": world.status.conditions});
    assert_eq!((&sent["status"], world.jobs.len()), (&written, 1));

    world.report_archive(1607, 3);
    assert_eq!(world.patch(), None, "an idle cluster costs no request");
    world.report_archive(1608, 3);
    world.written["prefix"] = json!("elsewhere");
    assert_eq!(world.patch(), None);
}

#[test]
fn lagging_archive_ends_the_promise() {
    let (mut world, found) = checked();
    for (lag_s, expected) in [(121, "False ArchiveLags"), (60, "True NewestState")] {
        world.report_archive(7, lag_s);
        assert_eq!(world.turn(), expected);
    }
    // The cluster wakes after a day.
    world.status.conditions[0].last_transition_time = Time(world.now);
    world.report_archive(7, 86_400);
    assert_eq!(world.run(1, &found), "True NewestState");
    assert_eq!(world.run(2, &found), "False ArchiveLags");
}

#[test]
fn refused_schedule_ends_the_promise() {
    let (mut world, _) = checked();
    for (reason, expected) in
        [("CronJobFails", "False NoSchedule"), ("Scheduled", "True NewestState")]
    {
        world.schedule_condition = ("Ready", reason);
        assert_eq!(world.turn(), expected);
    }
}

#[test]
fn only_an_archive_excuses_a_failed_save() {
    let (mut world, found) = checked();
    world.schedule_condition = ("SaveFailed", "BackupFailed");
    assert_eq!(world.turn(), "True NewestState");
    world.archive = Value::Null;
    assert_eq!(world.run(1, &found), "False NoSchedule");
    world.schedule_condition = ("Ready", "Scheduled");
    assert_eq!(world.turn(), "True NewestState");
}

#[test]
fn only_a_hibernated_cluster_needs_no_schedule() {
    for stopped in [Some(true), None] {
        let (mut world, found) = checked();
        world.is_suspended = stopped;
        assert_eq!(world.turn(), "False NoSchedule");
        assert_eq!(world.run(1, &found), "False NoSchedule");
        world.object.spec.hibernated = true;
        assert_eq!(world.turn(), "True NewestState");
        world.object.spec.hibernated = false;
        world.is_suspended = Some(false);
        assert_eq!(world.run(1, &found), "True NewestState");
    }
}

#[test]
fn result_expires_without_a_new_check() {
    let (mut world, found) = checked();
    world.now += SignedDuration::from_hours(26);
    assert_eq!(world.turn(), "Unknown NotChecked");
    world.now += SignedDuration::from_hours(2);
    assert_eq!(world.turn(), "False CheckFailed");
    assert_eq!(world.run(1, &found), "True NewestState");
}

#[test]
fn moved_schedule_shows() {
    let mut world = World::new();
    let found = world.save();
    for (field, value, expected) in [
        ("prefix", "typo", "False OtherTarget"),
        ("prefix", "/p/", "True NewestState"),
        ("region", "named", "True NewestState"),
        ("endpoint", "https://other.example", "False OtherTarget"),
    ] {
        world.written[field] = json!(value);
        assert_eq!(world.run(1, &found), expected);
    }
}

#[test]
fn each_obstacle_has_its_reason() {
    let old = World::new().save();
    let mut former = old.clone();
    former.cluster = Some("c0".to_owned());
    for (report, expected) in [
        (old, "False MissingBackup"),
        (former, "False OtherCluster"),
        (typed(json!({"keys": 0})), "False NoBackup"),
        (Report::default(), "False CheckFailed"),
        (Report::failure(Fault::WrongKey, ""), "False CheckFailed"),
        (Report::failure(Fault::Doubt, ""), "False InDoubt"),
    ] {
        let mut world = World::new();
        world.now += SignedDuration::from_hours(1);
        world.save();
        assert_eq!(world.run(1, &report), expected);
    }
}

#[test]
fn failed_check_backs_off_and_heals() {
    let mut world = World::new();
    let found = world.save();
    world.turn();
    world.check.as_mut().unwrap().state = AttemptState::Stuck("no Secret".to_owned());
    assert_eq!(world.run(1, &found), "False CheckFailed");
    world.check = None;
    world.run(120, &Report::failure(Fault::Denied, ""));
    assert!((8..15).contains(&world.jobs.len()), "{}", world.jobs.len());
    assert_eq!(world.run(121, &found), "True NewestState");
}

/// Returns a world whose checks have failed for ten days, with the report of a good check. Its last check has just ended.
fn failing() -> (World, Report) {
    let mut world = World::new();
    let found = world.save();
    let mut hours_of_checks = Vec::new();
    for hour in 0.. {
        let before = world.jobs.len();
        world.now += SignedDuration::from_mins(59);
        assert_eq!(world.run(1, &Report::failure(Fault::WrongKey, "")), "False CheckFailed");
        hours_of_checks.extend((world.jobs.len() > before).then_some(hour));
        if hours_of_checks.last() >= Some(&240) {
            break;
        }
        assert!(hour < 270, "a pause exceeds a day: {hours_of_checks:?}");
    }
    assert!(world.jobs.len() < 20, "checks in the hours {hours_of_checks:?}");
    (world, found)
}

#[test]
fn correction_ends_the_pause_of_a_day() {
    let corrections: [fn(&mut World); 2] =
        [|world| world.secrets = Some("second"), |world| world.read["region"] = json!("right")];
    for correct in corrections {
        let (mut world, found) = failing();
        for secrets in [None, Some("first")] {
            world.secrets = secrets;
            assert_eq!(world.run(5, &found), "False CheckFailed");
        }
        correct(&mut world);
        assert_eq!(world.run(1, &found), "True NewestState");
    }
}

#[test]
fn rotated_secret_repeats_no_good_check() {
    let (mut world, found) = checked();
    world.secrets = Some("second");
    assert_eq!((world.run(5, &found).as_str(), world.jobs.len()), ("True NewestState", 1));
}

#[test]
fn replaced_key_voids_a_good_check() {
    let (mut world, found) = checked();
    world.key = None;
    assert_eq!(world.turn(), "True NewestState", "a failed request proves no change");
    (world.key, world.secrets) = (Some("new"), Some("second"));
    assert_eq!(world.turn(), "Unknown NotChecked");
    assert_eq!(world.run(3, &Report::failure(Fault::WrongKey, "no key fits")), "False CheckFailed");
    (world.key, world.secrets) = (Some("restored"), Some("third"));
    assert_eq!(world.run(5, &found), "True NewestState");
}

#[test]
fn result_of_release_0_6_needs_no_new_check() {
    let (mut world, found) = checked();
    let result = world.status.forecast.as_mut().unwrap();
    result.backups = result.backups.split('-').next().unwrap().to_owned();
    assert_eq!((world.run(5, &found).as_str(), world.jobs.len()), ("True NewestState", 1));
    world.key = Some("new");
    assert_eq!(world.turn(), "Unknown NotChecked");
}

#[test]
fn frequent_backups_starve_no_check() {
    let mut world = World::new();
    let found = world.save();
    for _ in 0..30 {
        world.turn();
        world.save();
    }
    world.end(&found);
    assert_eq!((world.turn().as_str(), world.jobs.len()), ("True NewestState", 1));
}

/// Only the prefix `p` has backups. Targets move, Jobs vanish, and writes of the status fail.
#[test]
fn random_changes_never_promise_a_wrong_target() {
    for seed in 0..30 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut world = World::new();
        let mut found = world.save();
        for _ in 0..100 {
            let reads_backups = world.jobs.last().is_some_and(|args| args[2] == "s3://b/p");
            match rng.u8(..12) {
                0 => world.read["prefix"] = json!(rng.choice(["p", "q"])),
                1 => world.written["prefix"] = json!(rng.choice(["p", "q"])),
                2 => world.check = None,
                3 => found = world.save(),
                4..8 if reads_backups => world.end(&found),
                4..8 => world.end(&typed(json!({"keys": 0}))),
                _ => {}
            }
            let before = world.status.clone();
            let is_right = world.read["prefix"] == "p" && world.written == world.read;
            assert!(!world.turn().starts_with("True") || is_right, "seed {seed}");
            if rng.u8(..4) == 0 {
                world.status = before;
            }
        }
        world.read["prefix"] = json!("p");
        world.written = world.read.clone();
        assert_eq!(world.run(2, &found), "True NewestState", "seed {seed}");
    }
}
