//! Checks the objects that a schedule builds, and those that it takes for its own.

use k8s_openapi::api::batch::v1::{CronJob, Job};
use serde_json::{Value, json};

use crate::api::keys::{ORIGIN, RESULT};
use crate::api::v1alpha1::{QuorateBackup, QuorateBackupSchedule, QuorateCluster, Snapshot};
use crate::backup::observed::ObservedBackup;
use crate::backup::plan::Action;
use crate::backup::rules::cron_jobs::{is_own, saving};
use crate::backup::rules::records::record;
use crate::backup::rules::single;
use crate::backup::state::is_inherited;
use crate::backup::{job, snapshot};

const TIME: &str = "2026-01-01T00:00:00Z";

fn ended(end: &str) -> Value {
    json!([{"type": end, "status": "True", "reason": "", "message": "", "lastTransitionTime": TIME}])
}

fn backup(name: &str, end: &str, is_verified: bool) -> QuorateBackup {
    serde_json::from_value(json!({
        "apiVersion": "quorate.io/v1alpha1",
        "kind": "QuorateBackup",
        "metadata": {"name": name},
        "spec": {"clusterRef": {"name": "demo"}, "target": {}},
        "status": {"conditions": ended(end), "verified": is_verified.then_some(TIME)},
    }))
    .unwrap()
}

pub(in crate::backup) fn schedule(uid: &str) -> QuorateBackupSchedule {
    serde_json::from_value(json!({
        "apiVersion": "quorate.io/v1alpha1",
        "kind": "QuorateBackupSchedule",
        "metadata": {"name": "nightly", "uid": uid},
        "spec": {
            "clusterRef": {"name": "demo"},
            "schedule": "0 3 * * *",
            "target": {"s3": {"bucket": "b"}},
        },
    }))
    .unwrap()
}

/// Returns the CronJob of a schedule.
fn cron(schedule: &QuorateBackupSchedule) -> CronJob {
    let spec = json!({"replicas": 3, "storage": {"size": "1Gi"}});
    let mut cluster = QuorateCluster::new("demo", serde_json::from_value(spec).unwrap());
    cluster.metadata.namespace = Some("shop".to_owned());
    cluster.metadata.uid = Some("cluster".to_owned());
    saving(schedule, &cluster, None)
}

fn job_of(schedule: &QuorateBackupSchedule) -> Job {
    let template = cron(schedule).spec.job_template;
    let mut metadata = template.metadata.unwrap();
    metadata.name = Some("nightly-7".to_owned());
    metadata.uid = Some("job".to_owned());
    Job { metadata, spec: template.spec, status: None }
}

#[test]
fn schedule_keeps_its_objects() {
    let mut schedule = schedule("uid");
    schedule.spec.time_zone = Some("Europe/Berlin".to_owned());
    let cluster =
        json!({"id": "c", "replaced": [{"id": "a", "time": TIME}, {"id": "b", "time": TIME}]});
    schedule.status = serde_json::from_value(json!({"cluster": cluster})).unwrap();
    crate::pinned::check(
        "schedule",
        json!([cron(&schedule), record(&schedule, &job_of(&schedule))]),
    );
}

#[test]
fn schedules_of_one_name_save_to_different_files() {
    let saved_to = |uid| job::saved_to(&job_of(&schedule(uid))).unwrap();
    assert_eq!(saved_to("11111111-1111"), "s3://b/nightly-7-job-11111111.db");
    assert_eq!(saved_to("22222222-2222"), "s3://b/nightly-7-job-22222222.db");
}

#[test]
fn restore_reads_the_recorded_file() {
    let file = "/backups/nightly-7-11111111.db";
    let mut backup = backup("nightly-7", "Complete", false);
    backup.status.as_mut().unwrap().location = Some(file.to_owned());
    let Snapshot { name, target } = snapshot(backup).unwrap();
    assert_eq!(job::location(&target, &name), file);
}

#[test]
fn foreign_cron_job_is_left_alone() {
    let (own, mut found) = (schedule("own"), cron(&schedule("other")));
    assert!(!is_own(&found, &own));
    found.metadata.owner_references = None;
    assert!(is_own(&found, &own));
    found.spec.job_template.metadata = None;
    assert!(!is_own(&found, &own));
}

#[test]
fn restored_record_keeps_its_warnings() {
    let result = json!({"phase": "Complete", "possiblyStale": true, "warning": "plaintext", "clusterID": "a"});
    let mut noted = result.clone();
    noted["conditions"] = ended("Complete");
    // Velero restores the annotations, but neither the UID nor the status.
    let mut restored = json!(backup("old", "Complete", false));
    restored["metadata"] = json!({"name": "old", "uid": "2", "annotations": {ORIGIN: "old/1", RESULT: noted.to_string()}});
    restored["status"].take();
    let observed = ObservedBackup {
        backup: serde_json::from_value(restored).unwrap(),
        service: crate::backup::state::ClientService::Missing,
        run: None,
        schedules: Vec::new(),
        cluster: None,
        held_volumes: Default::default(),
    };

    let decision = single::decide(&observed, &[], TIME.parse().unwrap());
    let Action::PatchStatus { patch, .. } = &decision.actions[0] else {
        panic!("no status is written")
    };
    assert_eq!(patch["status"]["inherited"], true);
    for (field, value) in result.as_object().unwrap() {
        assert_eq!(&patch["status"][field], value, "{field}");
    }
}

#[test]
fn restored_records_are_inherited() {
    for (metadata, expected) in [
        (json!({"uid": "1", "annotations": {ORIGIN: "/1"}}), false),
        (json!({"uid": "2", "annotations": {ORIGIN: "template/1"}}), false),
        (json!({"uid": "2", "annotations": {ORIGIN: "/1"}}), true),
        (json!({"creationTimestamp": TIME}), false),
        (json!({"creationTimestamp": "2026-01-02T00:00:00Z"}), true),
        (json!({"labels": {"velero.io/restore-name": "drill"}}), true),
    ] {
        let metadata = serde_json::from_value(metadata).unwrap();
        let record = QuorateBackup { metadata, ..backup("", "Complete", false) };
        assert_eq!(is_inherited(&record), expected, "{:?}", record.metadata);
    }
}
