//! Scripts for a status that describes the present.

use quorate_proto::jobs::{Fault, Report};
use serde_json::json;

use super::{BACKUPS, CLUSTERS, SAVED, SCHEDULES, Site, assert_says, key};

#[tokio::test]
async fn slow_server_and_many_jobs_starve_nothing() {
    let site = Site::new(json!({})).await;
    (0..30).for_each(|number| site.start("nightly", &format!("nightly-{number}")));
    site.settle().await;
    site.kube.delete("cronjobs", "nightly");
    site.kube.delete("deployments", "nightly-archiver");
    let round_trips = site.kube.round_trips_of(site.reconcile_schedule()).await;
    assert!(round_trips < 20, "{round_trips} round trips of 3 s exceed the time of a pass");
    assert!(site.archiver().is_object() && site.cron_pod("nightly").is_object());
}

#[tokio::test]
async fn advice_about_a_key_names_the_secret() {
    for (spec, place) in
        [(key("age"), "the Secret age (entry key)"), (json!({}), "encryption.secretRef")]
    {
        let site = Site::new(spec).await;
        for (name, advice) in [
            ("wrong", "add the missing secret key to --backup-key-file or QUORATE_BACKUP_KEY"),
            ("missing", "give the secret key with --backup-key-file or in QUORATE_BACKUP_KEY"),
            ("archive", "give its key in QUORATE_BACKUP_KEY or --backup-key-file"),
        ] {
            site.start("nightly", name);
            site.end(name, 1, advice).await;
            let message = &site.kube.get(BACKUPS, name)["status"]["message"];
            assert_says(message, place);
            assert!(!message.to_string().contains("--"), "{message}");
        }
    }
}

#[tokio::test]
async fn column_keeps_the_cause_of_a_failed_check() {
    let error = "error: cannot download s3://b/nightly-check.db: the response of the store";
    for (fault, cause) in [
        (Fault::Denied, "access denied; check the Secret s3"),
        (Fault::MissingTarget, "the bucket does not exist; check spec.target"),
        (Fault::Other, "cannot read the bucket; check endpoint and region"),
    ] {
        let site = Site::new(json!({"continuous": null})).await;
        let [job] = site.kube.list("jobs").try_into().unwrap();
        let name = job["metadata"]["name"].as_str().unwrap();
        site.end(name, 1, &Report::failure(fault, error).encode()).await;
        assert_says(&site.status()["message"], cause);

        // Kubernetes deletes the failed Job, and the cause stays during the next check.
        site.kube.delete("jobs", name);
        site.settle().await;
        assert_says(&site.status()["message"], cause);
        assert_says(&site.message(), error);
        assert_says(&site.message(), "repeats the check 60 s after each failure");
    }
}

#[tokio::test]
async fn failed_save_shows_until_the_next_success() {
    let site = Site::new(json!({})).await;
    site.start("nightly", "first");
    site.end("first", 1, "the bucket is full").await;
    let condition = &site.status()["conditions"][2];
    assert_eq!(condition["type"], "SaveFailed");
    assert_says(&condition["message"], "the bucket is full");
    site.save("second").await;
    assert_eq!(site.status()["conditions"][2], json!(null));
}

#[tokio::test]
async fn plaintext_warns_if_the_schedule_gets_its_key_during_the_save() {
    let site = Site::new(json!({})).await;
    for (name, mut spec, bucket) in
        [("beside", json!({}), "b"), ("apart", json!({}), "c"), ("encrypted", key("age"), "b")]
    {
        spec["clusterRef"] = json!({"name": "demo"});
        spec["target"] = json!({"s3": {"bucket": bucket}});
        site.kube.create(BACKUPS, json!({"metadata": {"name": name}, "spec": spec}));
        site.settle().await;
        site.kube.add_pod(name, "Running", json!({"running": {}}));
    }
    site.change(SCHEDULES, key("age")).await;
    for name in ["beside", "apart", "encrypted"] {
        site.end(name, 0, SAVED).await;
        let status = &site.kube.get(BACKUPS, name)["status"];
        assert_eq!(status["phase"], "Complete");
        assert_eq!(status["warning"].to_string().contains("plaintext"), name == "beside");
    }
}

#[tokio::test]
async fn backups_without_records_are_listed_and_stay() {
    let site = Site::new(json!({})).await;
    let spec = json!({"bootstrap": {"fromNewest": {"target": {"s3": {"bucket": "b"}}}}});
    let lost = json!({"id": "5d", "snapshots": 3, "archives": ["lost-archive"]});
    site.kube.patch(
        CLUSTERS,
        "demo",
        json!({"spec": spec, "status": {"forecast": {"otherClusters": [lost]}}}),
    );
    site.save("first").await;
    site.save("second").await;
    let former = &site.status()["formerClusters"][0];
    assert_eq!(former["clusterID"], "5d");
    assert_eq!(former["archives"], json!(["s3://b/lost-archive"]));
    assert!(site.job_pod("first-delete").is_object());
    assert!(!json!(site.kube.list("jobs")).to_string().contains("lost-archive"));
}
