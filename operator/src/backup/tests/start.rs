//! Scripts for backups whose cluster is still starting: it has an ID, but no ready member or no client Service.

use serde_json::{Value, json};

use super::{BACKUPS, CLUSTERS, SCHEDULES, Site, assert_says, available, orphaned_service};

impl Site {
    /// Returns a site as after one `kubectl apply` of a cluster and its schedule, before the schedule's first reconcile.
    async fn starting() -> Self {
        let site = Self::new(json!({})).await;
        let mut schedule = site.kube.delete(SCHEDULES, "nightly");
        schedule["status"].take();
        schedule["metadata"] = json!({"name": "nightly", "generation": 1});
        site.kube.create(SCHEDULES, schedule);
        site.set_service(false);
        site.set_conditions(available("False"));
        site
    }

    fn set_service(&self, exists: bool) {
        match exists {
            true => self.kube.create("services", orphaned_service()),
            false => self.kube.delete("services", "demo"),
        };
    }

    fn set_conditions(&self, conditions: Value) {
        self.kube.patch(CLUSTERS, "demo", json!({"status": {"conditions": conditions}}));
    }

    /// Returns whether the archiver exists, and whether the CronJob starts Jobs.
    fn running(&self) -> (bool, bool) {
        let cron_job = self.kube.get("cronjobs", "nightly");
        (self.archiver().is_object(), cron_job.is_object() && cron_job["spec"]["suspend"] != true)
    }

    fn is_degraded(&self) -> bool {
        let status = self.status();
        let mut conditions = status["conditions"].as_array().unwrap().iter();
        conditions.any(|found| found["type"] == "Degraded" && found["status"] == "True")
    }
}

#[tokio::test]
async fn new_schedule_waits_for_a_quorum_and_the_service_without_a_warning() {
    let site = Site::starting().await;
    for (has_service, is_available, cause) in [
        (false, "False", "does not serve yet"),
        (true, "False", "does not serve yet"),
        (false, "True", "no client Service yet"),
    ] {
        site.set_service(has_service);
        site.set_conditions(available(is_available));
        site.settle().await;
        assert_eq!(site.running(), (false, false));
        assert_eq!(site.ready(), json!(["False", "WaitingForCluster"]));
        assert!(!site.is_degraded());
        assert_says(&site.message(), cause);
    }

    site.set_service(true);
    site.settle().await;
    assert_eq!(site.running(), (true, true));
    assert!(site.status()["message"].is_null());
}

#[tokio::test]
async fn schedule_resumes_only_once_the_successor_of_its_cluster_has_the_service() {
    let site = Site::new(json!({})).await;
    site.set_service(false);
    site.replace_cluster("2").await;
    assert_eq!(site.running(), (false, false));
    assert!(!site.is_degraded());

    site.set_service(true);
    site.settle().await;
    assert_eq!(site.running(), (true, true));
}

#[tokio::test]
async fn waiting_schedule_warns_if_its_cluster_is_degraded() {
    let site = Site::starting().await;
    let mut degraded = available("True")[0].clone();
    degraded["type"] = json!("Degraded");
    site.set_conditions(json!([available("True")[0], degraded]));
    site.settle().await;
    assert!(site.is_degraded());
    assert_says(&site.message(), "no client Service yet");
}

#[tokio::test]
async fn running_schedule_outlasts_a_lost_quorum_and_a_deleted_service() {
    let site = Site::new(json!({})).await;
    site.set_service(false);
    site.set_conditions(available("False"));
    site.settle().await;
    assert_eq!(site.running(), (true, true));

    // The archiver alone also shows that the schedule has started.
    site.kube.delete("cronjobs", "nightly");
    site.settle().await;
    assert_eq!(site.running(), (true, true));
}

#[tokio::test]
async fn foreign_service_suspends_a_running_schedule_and_holds_a_backup() {
    let site = Site::new(json!({})).await;
    site.kube.create("services", json!({"metadata": {"name": "demo"}}));
    let spec = json!({"clusterRef": {"name": "demo"}, "target": {"s3": {"bucket": "b"}}});
    site.kube.create(BACKUPS, json!({"metadata": {"name": "single"}, "spec": spec}));
    site.settle().await;
    assert_eq!((site.running(), site.ready()), ((false, false), json!(["False", "NameTaken"])));
    assert_says(&site.message(), "suspended: the Service demo belongs to something else");
    assert!(site.job_pod("single").is_null());

    let uid = &site.kube.get(CLUSTERS, "demo")["metadata"]["uid"];
    let owner = json!({"apiVersion": "", "kind": "", "name": "demo", "uid": uid});
    site.kube.patch("services", "demo", json!({"metadata": {"ownerReferences": [owner]}}));
    site.settle().await;
    assert!(site.running() == (true, true) && site.job_pod("single").is_object());
}

#[tokio::test]
async fn backup_fails_only_with_an_id_outside_the_lineage() {
    let site = Site::new(json!({})).await;
    let set_id = async |id: &str| {
        site.kube.patch(CLUSTERS, "demo", json!({"status": {"clusterID": id}}));
        site.settle().await;
    };
    let end = async |name: &str, id: Option<&str>| {
        site.end(name, 0, &json!({"report": 1, "revision": 7, "cluster": id}).to_string()).await;
        site.kube.get(BACKUPS, name)["status"]["phase"].clone()
    };
    let spec = json!({"clusterRef": {"name": "demo"}, "target": {"s3": {"bucket": "b"}}});
    for name in ["single", "single-foreign"] {
        site.kube.create(BACKUPS, json!({"metadata": {"name": name}, "spec": spec}));
    }
    for name in ["foreign", "unnamed", "replaced", "early", "of-predecessor"] {
        site.start("nightly", name);
    }
    site.settle().await;
    set_id("2").await;
    assert_eq!(end("foreign", Some("f")).await, "Failed");
    assert_says(&site.kube.get(BACKUPS, "foreign")["status"]["message"], "another cluster");
    assert_eq!(end("single-foreign", Some("f")).await, "Failed");
    assert_eq!(end("unnamed", None).await, "Complete");
    assert_eq!(end("replaced", Some("1")).await, "Complete");

    // A recovered member may serve before the status has its new ID.
    site.set_conditions(available("False"));
    assert_eq!(end("early", Some("3")).await, "Running");
    site.set_conditions(available("True"));
    set_id("3").await;
    assert_eq!(site.kube.get(BACKUPS, "early")["status"]["phase"], "Complete");

    site.kube.patch(SCHEDULES, "nightly", json!({"status": {"cluster": {"replaced": null}}}));
    assert_eq!(end("single", Some("1")).await, "Complete");
    site.replace_cluster("4").await;
    assert_eq!(end("of-predecessor", Some("3")).await, "Complete");
}

#[tokio::test]
async fn backup_waits_for_the_service_unless_it_names_a_member() {
    let site = Site::starting().await;
    let message = || site.kube.get(BACKUPS, "any")["status"]["message"].clone();
    for (name, member) in [("any", None), ("named", Some("demo-1"))] {
        let spec = json!({"clusterRef": {"name": "demo"}, "member": member, "target": {"s3": {"bucket": "b"}}});
        site.kube.create(BACKUPS, json!({"metadata": {"name": name}, "spec": spec}));
    }
    site.settle().await;
    assert!(site.job_pod("named").is_object());
    // Without a quorum the Service may never come, so the user needs the way to save one member.
    assert_says(&message(), "`member: demo-1`");

    site.set_conditions(available("True"));
    site.settle().await;
    assert!(site.job_pod("any").is_null());
    assert_says(&message(), "no client Service yet");

    site.set_service(true);
    site.settle().await;
    assert!(site.job_pod("any").is_object());
}
