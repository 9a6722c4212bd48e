//! Scripts for Jobs whose pods are evicted, wait for a node, or stay on a lost node.

use k8s_openapi::jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use super::{BACKUPS, LONG_AGO, SAVED, Site, assert_says};
use crate::api::keys::ARCHIVER_LABEL;

fn exit(phase: &str, code: i32, message: &str) -> Value {
    let state = json!({"terminated": {"exitCode": code, "message": message}});
    json!({"status": {"phase": phase, "containerStatuses": [{"name": "snapshot", "state": state}]}})
}

fn unscheduled() -> Value {
    let condition = json!({"type": "PodScheduled", "status": "False", "message": "no node fits"});
    json!({"status": {"phase": "Pending", "conditions": [condition]}})
}

impl Site {
    fn add_attempt(&self, job: &str, name: &str, mut pod: Value) {
        let uid = &self.kube.get("jobs", job)["metadata"]["uid"];
        pod["metadata"]["name"] = json!(format!("{job}-{name}"));
        pod["metadata"]["labels"] = json!({"batch.kubernetes.io/controller-uid": uid});
        self.kube.create("pods", pod);
    }

    fn set_node(&self, ready: &str) {
        let ready = json!({"type": "Ready", "status": ready, "lastTransitionTime": LONG_AGO});
        self.kube
            .create("nodes", json!({"metadata": {"name": "n"}, "status": {"conditions": [ready]}}));
    }

    /// Gives a Job an interim condition, and a first pod that terminates on the node.
    fn hold(&self, job: &str, condition: &str) {
        let spec = json!({"containers": [], "nodeName": "n"});
        let metadata = json!({"deletionTimestamp": LONG_AGO});
        let pod = json!({"metadata": metadata, "spec": spec, "status": {"phase": "Running"}});
        self.add_attempt(job, "first", pod);
        let condition =
            json!({"type": condition, "status": "True", "reason": "BackoffLimitExceeded"});
        self.kube.patch("jobs", job, json!({"status": {"conditions": [condition]}}));
    }

    fn phase(&self, backup: &str) -> Value {
        self.kube.get(BACKUPS, backup)["status"]["phase"].clone()
    }

    fn has_problem(&self) -> bool {
        self.status()["conditions"][1]["status"] == "True"
    }
}

#[tokio::test]
async fn stranded_save_is_recorded_and_then_deleted() {
    let site = Site::new(json!({})).await;
    site.start("nightly", "held");
    site.set_node("True");
    site.hold("held", "SuccessCriteriaMet");
    site.add_attempt("held", "second", exit("Succeeded", 0, SAVED));
    site.settle().await;
    assert!(site.phase("held") == "Running" && site.job_pod("held").is_object());

    site.set_node("Unknown");
    site.settle().await;
    assert_eq!(site.kube.get(BACKUPS, "held")["status"]["revision"], 7);
    assert!(site.phase("held") == "Complete" && site.job_pod("held").is_null());
}

#[tokio::test]
async fn stranded_verification_and_deletion_hold_up_no_later_job() {
    let site = Site::new(json!({"verify": {"schedule": "0 5 * * 0"}})).await;
    site.set_node("Unknown");
    site.save("old").await;
    site.start("nightly-verify", "of-old");
    site.save("new").await;
    let first = site.kube.get("jobs", "old-delete")["metadata"]["uid"].clone();
    site.hold("old-delete", "FailureTarget");
    site.settle().await;
    assert_says(&site.message(), "was lost with the node n");
    let second = &site.kube.get("jobs", "old-delete")["metadata"]["uid"];
    assert!(second.is_string() && *second != first);

    site.end("old-delete", 0, "{}").await;
    site.start("nightly-verify", "of-new");
    for job in ["of-old", "of-new"] {
        site.hold(job, "SuccessCriteriaMet");
        site.settle().await;
        assert!(site.job_pod(job).is_null(), "{job}");
    }
    assert!(site.status()["lastVerified"].is_string());
}

#[tokio::test]
async fn only_failures_of_the_command_end_the_retries() {
    let site = Site::new(json!({"verify": {"schedule": "0 5 * * 0"}})).await;
    site.save("old").await;
    site.save("new").await;
    site.start("nightly", "save");
    site.start("nightly-verify", "verification");
    let limit = |job| site.kube.get("jobs", job)["spec"]["backoffLimit"].clone();
    let jobs = ["save", "verification", "old-delete"];
    let mut evicted = exit("Failed", 137, "");
    evicted["status"]["conditions"] = json!([{"type": "DisruptionTarget", "status": "True"}]);
    for (job, name) in jobs.into_iter().flat_map(|job| ["a", "b", "c"].map(|name| (job, name))) {
        site.add_attempt(job, name, evicted.clone());
    }
    site.settle().await;
    assert!(!site.has_problem(), "{}", site.status());

    for (name, expected) in [("d", 10), ("e", 10), ("f", 2)] {
        for job in jobs {
            site.add_attempt(job, name, exit("Failed", 1, "timeout"));
        }
        site.settle().await;
        assert_eq!(jobs.map(limit), [expected; 3]);
    }
}

#[tokio::test]
async fn evicted_check_is_repeated_without_a_warning() {
    let site = Site::new(json!({"continuous": null})).await;
    let [first] = site.kube.list("jobs").try_into().unwrap();
    let failed = json!({"type": "Failed", "status": "True", "reason": "BackoffLimitExceeded"});
    let name = first["metadata"]["name"].as_str().unwrap();
    site.kube.patch("jobs", name, json!({"status": {"conditions": [failed]}}));
    site.settle().await;
    let [second] = site.kube.list("jobs").try_into().unwrap();
    assert!(second["metadata"]["uid"] != first["metadata"]["uid"] && !site.has_problem());
}

#[tokio::test]
async fn pods_wait_ten_minutes_for_a_node_without_a_warning() {
    let site = Site::new(json!({})).await;
    let [check] = site.kube.list("jobs").try_into().unwrap();
    site.add_attempt(check["metadata"]["name"].as_str().unwrap(), "pod", unscheduled());
    site.start("nightly", "save");
    site.add_attempt("save", "pod", unscheduled());
    let mut archiver = unscheduled();
    archiver["metadata"] = json!({"name": "archiver", "labels": {ARCHIVER_LABEL: "nightly"}});
    archiver["spec"] = site.archiver()["template"]["spec"].clone();
    site.kube.create("pods", archiver);

    for (minutes, has_problem) in [(9, false), (11, true)] {
        let created = Timestamp::now() - SignedDuration::from_mins(minutes);
        let aged = json!({"metadata": {"creationTimestamp": created}});
        for pod in site.kube.list("pods") {
            site.kube.patch("pods", pod["metadata"]["name"].as_str().unwrap(), aged.clone());
        }
        site.kube.patch("deployments", "nightly-archiver", aged);
        // The status keeps the archiver's figures for a minute.
        site.kube.patch(super::SCHEDULES, "nightly", json!({"status": {"continuous": null}}));
        site.settle().await;
        assert_eq!(site.has_problem(), has_problem, "{}", site.status());
    }
    for words in ["the backup save is held up", "cannot be used", "the archiver does not run"] {
        assert_says(&site.message(), &format!("{words}: no node fits"));
    }
}
