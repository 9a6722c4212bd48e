//! Drives the rules through the life of a cluster, with a Job whose result the test chooses.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::ResourceExt as _;
use quorate_proto::jobs::{Fault, Report};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::rules::{Action, Check, Facts};
use crate::api::added::ExtendedClusterStatus;
use crate::api::cluster::QuorateCluster;
use crate::api::keys::{AFTER_BACKUPS, TEMPLATE_LABEL};
use crate::cluster::bootstrap::AttemptState;
use crate::cluster::build::tests::object;
use crate::cluster::validate::{Limits, validate};

struct World {
    object: QuorateCluster,
    /// The `s3` of `fromNewest`, and of the schedule.
    read: Value,
    written: Value,
    status: ExtendedClusterStatus,
    check: Option<Check>,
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
        object.spec.pods.image.tag = Some("0.5.0".to_owned());
        let read = json!({"bucket": "b", "prefix": "p"});
        Self { object, written: read.clone(), read, status, check: None, jobs: Vec::new(), now }
    }

    /// Reconciles after 10 s, and returns the status and the reason of the condition.
    fn turn(&mut self) -> String {
        self.now += SignedDuration::from_secs(10);
        let spec =
            json!({"clusterRef": {"name": "demo"}, "schedule": "", "target": {"s3": self.written}});
        let saved = json!({"lastSuccess": self.status.last_backup.as_ref().map(|it| &it.time)});
        let facts = Facts {
            cluster: &validate(&self.object, Limits::default()),
            object: &self.object,
            from: &typed(json!({"target": {"s3": self.read}})),
            status: &self.status.clone(),
            schedules: &[typed(
                json!({"metadata": {"name": "nightly"}, "spec": spec, "status": saved}),
            )],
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
                started: Some(Time(self.now)),
                state: AttemptState::Running,
            });
        }
        self.status.released.conditions.truncate(1);
        forecast.report(facts.status, &mut self.status, self.now);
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
        self.status.released.last_backup = typed(json!({"name": "b", "time": self.now}));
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

#[test]
fn moved_schedule_shows_with_any_image() {
    for (tag, matching) in [("0.5.0", "True NewestState"), ("0.4.0", "Unknown OldImage")] {
        let mut world = World::new();
        world.object.spec.pods.image.tag = Some(tag.to_owned());
        let found = world.save();
        for (field, value, expected) in [
            ("prefix", "typo", "False OtherTarget"),
            ("prefix", "/p/", matching),
            ("region", "named", matching),
            ("endpoint", "https://other.example", "False OtherTarget"),
        ] {
            world.written[field] = json!(value);
            assert_eq!(world.run(1, &found), expected);
        }
        assert_eq!(world.jobs.is_empty(), tag == "0.4.0");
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
        (
            Report::failure(Fault::Other, "error: unexpected argument '--dry-run' found"),
            "Unknown OldImage",
        ),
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
    assert_eq!(world.run(31, &found), "True NewestState");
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
