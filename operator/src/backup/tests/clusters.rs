//! Scripts for a schedule whose cluster is lost or replaced, for its retention, and for the images of its Jobs.

use quorate_proto::jobs::{Report, Warning, WarningKind};
use serde_json::{Value, json};

use super::{BACKUPS, CLUSTERS, LONG_AGO, SAVED, SCHEDULES, Site, assert_says, has_arg, variable};
use crate::api::keys::{ARCHIVER_LABEL, CLUSTER_UID_LABEL, DELETE, SCHEDULE_LABEL};

impl Site {
    /// Deletes the cluster, and creates another object that reports this ID.
    pub(super) async fn replace_cluster(&self, id: &str) {
        let mut cluster = self.kube.delete(CLUSTERS, "demo");
        self.settle().await;
        cluster["metadata"] =
            json!({"name": "demo", "annotations": cluster["metadata"]["annotations"]});
        cluster["status"]["clusterID"] = json!(id);
        self.kube.create(CLUSTERS, cluster);
        self.settle().await;
    }

    /// Returns the backups for which a deletion Job exists.
    pub(super) fn deletions(&self) -> Vec<String> {
        let name = |job: &Value| {
            Some(job["metadata"]["name"].as_str()?.strip_suffix("-delete")?.to_owned())
        };
        self.kube.list("jobs").iter().filter_map(name).collect()
    }

    fn archive(&self) -> String {
        self.status()["continuous"]["location"].as_str().unwrap().to_owned()
    }

    /// Removes all that an operator of release 0.3 would not have written.
    fn as_released(&self) {
        self.kube.patch(SCHEDULES, "nightly", json!({"status": {"cluster": null}}));
        for backup in self.kube.list(BACKUPS) {
            let status = json!({"clusterUID": null, "clusterID": null});
            let patch =
                json!({"metadata": {"annotations": {CLUSTER_UID_LABEL: null}}, "status": status});
            self.kube.patch(BACKUPS, backup["metadata"]["name"].as_str().unwrap(), patch);
        }
    }

    pub(super) async fn save_with(&self, name: &str, revision: i64, warning: Option<WarningKind>) {
        let mut report = Report {
            revision: Some(revision),
            cluster: self.kube.get(CLUSTERS, "demo")["status"]["clusterID"]
                .as_str()
                .map(str::to_owned),
            ..Report::default()
        };
        report.warnings.extend(warning.map(|kind| Warning::new(kind, "reworded")));
        self.start("nightly", name);
        self.end(name, 0, &report.encode()).await;
    }
}

#[tokio::test]
async fn empty_successor_displaces_no_backup() {
    let site = Site::new(json!({})).await;
    site.save("lost").await;
    let former = site.archive();
    site.replace_cluster("2").await;
    assert!(site.status()["lastSuccess"].is_null());
    site.save("empty").await;
    site.save("newer").await;
    assert_eq!(site.deletions(), ["empty"]);
    assert_ne!(site.archive(), former);
    assert!(has_arg(&site.archiver()["template"], &site.archive()));
    assert!(has_arg(&site.job_pod("empty-delete"), &format!("--archive={}", site.archive())));
    assert_says(&site.message(), "a former cluster stay, and the newest is lost");
    let command = format!("kubectl -n shop annotate qb lost {DELETE}=true");
    let listed = json!({"clusterID": "1", "backups": 1, "newest": "lost", "archives": [former], "deleteCommand": command});
    assert_eq!(site.status()["formerClusters"], json!([listed]));

    site.kube.patch(BACKUPS, "lost", json!({"metadata": {"annotations": {DELETE: "true"}}}));
    site.settle().await;
    assert!(!site.job_pod("lost-delete").to_string().contains("--archive"));
    site.end("lost-delete", 0, "").await;
    assert!(site.kube.get(BACKUPS, "lost").is_null() && site.status()["message"].is_null());
}

#[tokio::test]
async fn restore_and_adoption_continue_the_backups() {
    let site = Site::new(json!({})).await;
    site.save("old").await;
    let archive = site.archive();
    site.kube.patch(CLUSTERS, "demo", json!({"status": {"clusterID": "2"}}));
    site.save("restored").await;
    site.end("old-delete", 0, "{}").await;
    site.replace_cluster("2").await;
    site.save("adopted").await;
    assert_eq!((site.deletions(), site.archive()), (vec!["restored".to_owned()], archive));
}

#[tokio::test]
async fn writers_learn_only_proven_successions() {
    let site = Site::new(json!({})).await;
    let lineage = || {
        let [saves, archives] = [site.cron_pod("nightly"), site.archiver()["template"].clone()]
            .map(|pod| variable(&pod, "SNAPSHOT_LINEAGE")["value"].as_str().map(str::to_owned));
        assert_eq!(saves, archives);
        saves.unwrap_or_default()
    };
    assert_eq!(lineage(), "");
    for id in ["2", "3"] {
        site.kube.patch(CLUSTERS, "demo", json!({"status": {"clusterID": id}}));
        site.settle().await;
    }
    let recovered = lineage();
    assert_eq!(Vec::from_iter(recovered.split(',').map(|entry| &entry[..1])), ["1", "2", "3"]);
    site.replace_cluster("3").await;
    assert_eq!(lineage(), recovered, "an adoption keeps the order");
    site.replace_cluster("1").await;
    assert_eq!(lineage(), "", "older PVCs replace nothing");
}

#[tokio::test]
async fn upgrade_keeps_archive_and_retention() {
    let site = Site::new(json!({})).await;
    site.save("old").await;
    let archive = site.archive();
    site.as_released();
    site.save("new").await;
    assert_eq!(site.archive(), archive);
    assert!(has_arg(&site.job_pod("old-delete"), &format!("--archive={archive}")));
}

#[tokio::test]
async fn upgrade_leaves_an_archive_of_two_clusters() {
    let site = Site::new(json!({"retention": {"keepLast": 2}})).await;
    site.save("lost").await;
    site.save("empty").await;
    let mixed = site.archive();
    site.as_released();
    site.kube.patch(BACKUPS, "lost", json!({"status": {"started": LONG_AGO}}));
    site.kube.patch(
        CLUSTERS,
        "demo",
        json!({"metadata": {"creationTimestamp": "2021-01-01T00:00:00Z"}}),
    );
    site.change(SCHEDULES, json!({"retention": {"keepLast": 1}})).await;
    site.save("new").await;
    assert_ne!(site.archive(), mixed);
    assert_eq!(site.deletions(), ["empty"]);
    assert!(!site.job_pod("empty-delete").to_string().contains("--archive"));
}

#[tokio::test]
async fn backup_without_quorum_stays_until_covered() {
    let site = Site::new(json!({"continuous": null})).await;
    site.save_with("a", 5, None).await;
    site.save_with("b", 6, Some(WarningKind::PossiblyStale)).await;
    assert_eq!(site.kube.get(BACKUPS, "b")["status"]["possiblyStale"], true);
    assert!(site.deletions().is_empty());
    site.save_with("c", 7, Some(WarningKind::PossiblyStale)).await;
    assert_eq!(site.deletions(), ["b"]);
    // The survivor of a recovery may lack the revision 7.
    site.kube.patch(CLUSTERS, "demo", json!({"status": {"clusterID": "2"}}));
    site.save_with("d", 9, None).await;
    assert_eq!(site.deletions(), ["a", "b"]);
    assert_says(&site.message(), "the backup c stays");
}

#[tokio::test]
async fn age_spares_the_newest_and_the_verified() {
    let spec = json!({"continuous": null, "retention": {"keepLast": 9}, "verify": {"schedule": "0 5 * * 0"}});
    let site = Site::new(spec).await;
    site.save("a").await;
    site.start("nightly-verify", "verification");
    site.end("verification", 0, "").await;
    site.save("b").await;
    site.save("c").await;
    site.change(SCHEDULES, json!({"retention": {"maxAge": "30d"}})).await;
    assert!(site.deletions().is_empty());
    // With equal times, the names decide.
    for name in ["a", "b", "c"] {
        site.kube.patch(BACKUPS, name, json!({"status": {"started": LONG_AGO}}));
    }
    site.settle().await;
    assert_eq!(site.deletions(), ["b"]);
}

#[tokio::test]
async fn begun_deletion_never_counts_as_a_backup() {
    let site = Site::new(json!({"continuous": null, "retention": {"keepLast": 3}})).await;
    for name in ["a", "b", "c"] {
        site.save(name).await;
    }
    site.change(SCHEDULES, json!({"retention": {"keepLast": 1}})).await;
    site.kube.delete("jobs", "a-delete");
    site.kube.delete("jobs", "b-delete");
    site.kube.patch(BACKUPS, "a", json!({"status": {"deleting": null}}));
    site.change(SCHEDULES, json!({"retention": {"keepLast": 2}})).await;
    assert!(site.deletions().is_empty(), "b may have no file, so a is the second backup");
}

#[tokio::test]
async fn first_backup_succeeds_once_for_each_cluster() {
    let site = Site::new(json!({"continuous": null, "immediate": true})).await;
    let saves = || {
        let jobs = site.kube.list("jobs").into_iter();
        let saves = jobs.filter(|job| job["metadata"]["labels"][SCHEDULE_LABEL] == "nightly");
        saves.map(|job| job["metadata"]["name"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
    };
    assert!(saves().is_empty(), "the check of the target comes first");
    site.kube.delete("services", "demo");
    site.check(None).await;
    assert!(saves().is_empty(), "the Service comes first");
    site.kube.create("services", super::orphaned_service());
    site.settle().await;
    let [failed] = saves().try_into().unwrap();
    site.end(&failed, 1, "no member has answered").await;
    let set_start = |time| site.kube.patch(BACKUPS, &failed, json!({"status": {"started": time}}));
    set_start(json!(k8s_openapi::jiff::Timestamp::now()));
    site.check(None).await;
    assert_eq!(saves().len(), 1, "a pause follows a failure");
    set_start(json!(super::LONG_AGO));
    site.kube.delete("jobs", &failed);
    site.settle().await;
    let [first] = saves().try_into().unwrap();
    assert_ne!(first, failed);
    assert_eq!(variable(&site.job_pod(&first), "SNAPSHOT_OWNER")["value"], "shop/demo");
    site.end(&first, 0, SAVED).await;
    site.kube.delete("jobs", &first);
    site.settle().await;
    assert!(saves().is_empty() && site.status()["lastSuccess"].is_string());
    site.replace_cluster("2").await;
    site.check(None).await;
    assert_eq!(saves().len(), 1);
}

#[tokio::test]
async fn missing_file_of_an_archive_fails_deletion() {
    let site = Site::new(json!({})).await;
    site.save("old").await;
    site.save("new").await;
    let error =
        "error: cannot delete from the archive a: cannot create /tmp: No such file or directory";
    site.end("old-delete", 1, error).await;
    assert_says(&site.message(), "the old backup old cannot be deleted");
}

#[tokio::test]
async fn failed_verification_is_reported() {
    let site = Site::new(json!({"verify": {"schedule": "0 5 * * 0"}})).await;
    site.save("first").await;
    site.start("nightly-verify", "verification");
    site.end("verification", 1, "wrong hash").await;
    let mut pod = site.kube.get("pods", "verification");
    let mut sidecar = pod["status"]["containerStatuses"][0].clone();
    sidecar["name"] = json!("proxy");
    sidecar["state"]["terminated"]["message"] = json!("bye");
    pod["status"]["containerStatuses"].as_array_mut().unwrap().insert(0, sidecar);
    site.kube.patch("pods", "verification", pod);
    site.settle().await;
    assert_eq!(site.status()["message"], "the backup first was not verified: wrong hash");
}

#[tokio::test]
async fn backup_without_a_report_counts_as_possibly_stale() {
    let site = Site::new(json!({})).await;
    site.save("reported").await;
    site.start("nightly", "silent");
    site.end("silent", 0, r#"{"revision": 9, "size": "1 MB"}"#).await;
    let status = &site.kube.get(BACKUPS, "silent")["status"];
    assert_eq!([&status["phase"], &status["possiblyStale"]], [&json!("Complete"), &json!(true)]);
    assert!(site.deletions().is_empty(), "such a backup displaces no current one");
    assert!(status["warning"].is_null());
}

#[tokio::test]
async fn backup_of_an_image_without_reports_names_the_way_up() {
    let site = Site::new(json!({})).await;
    site.change(CLUSTERS, json!({"image": {"tag": "0.3.0"}})).await;
    site.start("nightly", "silent");
    site.end("silent", 0, r#"{"revision": 9, "size": "1 MB"}"#).await;
    let status = &site.kube.get(BACKUPS, "silent")["status"];
    assert_eq!(status["phase"], "Complete");
    assert_says(&status["warning"], "older than release 0.8; raise the tag");
}

#[tokio::test]
async fn old_image_saves_backups_but_deletes_none_until_its_upgrade() {
    let site = Site::new(json!({})).await;
    site.change(CLUSTERS, json!({"jobs": {"image": {"tag": "0.7.0"}}})).await;
    site.save("old").await;
    site.save("new").await;
    assert!(site.job_pod("old-delete").is_null() && site.archiver().is_object());
    assert_eq!(site.kube.get("cronjobs", "nightly")["spec"]["suspend"], false);
    assert_says(&site.message(), "raise the tag in image or jobs.image");

    site.change(CLUSTERS, json!({"jobs": null})).await;
    site.end("old-delete", 0, "{}").await;
    assert!(site.status()["message"].is_null());
}

#[tokio::test]
async fn old_image_saves_plain_snapshots_until_its_archiver_works() {
    let site = Site::new(json!({})).await;
    let names_archive = || site.cron_pod("nightly").to_string().contains("--archive=");
    assert!(names_archive());
    site.change(CLUSTERS, json!({"image": {"tag": "0.1.0"}})).await;
    assert!(!names_archive());

    let exit = json!({"terminated": {"exitCode": 2, "message": "usage: quorate snapshot"}});
    let status = json!({"containerStatuses": [{"name": "snapshot", "lastState": exit}]});
    let metadata = json!({"name": "archiver", "labels": {ARCHIVER_LABEL: "nightly"}});
    let spec = site.archiver()["template"]["spec"].clone();
    site.kube.create("pods", json!({"metadata": metadata, "spec": spec, "status": status}));
    // The operator refreshes the state of an archive only once it is outdated.
    site.kube.patch(SCHEDULES, "nightly", json!({"status": {"continuous": {"observed": null}}}));
    site.settle().await;
    assert_says(&site.message(), "only snapshots are saved");
    assert_says(&site.message(), "raise the tag");

    let window = json!({"status": {"continuous": {"to": "2026-01-01T00:00:00Z"}}});
    site.kube.patch(SCHEDULES, "nightly", window);
    site.settle().await;
    assert!(names_archive());
}

#[tokio::test]
async fn old_image_saves_its_first_backup_without_a_check() {
    let site = Site::new(json!({"continuous": null})).await;
    site.change(CLUSTERS, json!({"image": {"tag": "0.4.0"}})).await;
    site.change(SCHEDULES, json!({"immediate": true})).await;
    assert_eq!(site.ready(), json!(["True", "Scheduled"]));
    let is_save = |job: &Value| job["metadata"]["labels"][SCHEDULE_LABEL] == "nightly";
    assert!(site.kube.list("jobs").iter().any(is_save));
}

#[tokio::test]
async fn verdict_of_the_cluster_overrules_the_tag_of_a_deletion() {
    for (tag, is_old, generation, deletes) in
        [("latest", "True", 2, false), ("0.5.0", "False", 2, true), ("0.5.0", "False", 1, false)]
    {
        let site = Site::new(json!({})).await;
        let mut conditions = super::available("True");
        let mut verdict = conditions[0].clone();
        verdict["type"] = json!("OldRelease");
        verdict["status"] = json!(is_old);
        verdict["observedGeneration"] = json!(generation);
        conditions.as_array_mut().unwrap().push(verdict);
        site.change(CLUSTERS, json!({"image": {"tag": tag}})).await;
        let patch = json!({"metadata": {"generation": 2}, "status": {"conditions": conditions}});
        site.kube.patch(CLUSTERS, "demo", patch);
        site.save("old").await;
        site.save("new").await;
        assert_eq!(site.job_pod("old-delete").is_object(), deletes, "{tag} {generation}");
    }
}

#[tokio::test]
async fn exclusive_volume_gets_no_archiver() {
    let site = Site::new(json!({})).await;
    let claim =
        json!({"metadata": {"name": "disk"}, "spec": {"accessModes": ["ReadWriteOncePod"]}});
    site.kube.create("persistentvolumeclaims", claim);
    site.change(SCHEDULES, json!({"target": {"s3": null, "volumeClaim": {"name": "disk"}}})).await;
    assert!(site.archiver().is_null());
    assert_says(&site.message(), "ReadWriteOncePod");
}

#[tokio::test]
async fn read_only_scratch_brings_the_empty_dir() {
    let site = Site::new(json!({})).await;
    let template = site.archiver()["template"].clone();
    assert_eq!(variable(&template, "SNAPSHOT_OWNER")["value"], "shop/demo");
    let report = Report::failure(quorate_proto::jobs::Fault::ReadOnlyScratch, "reworded");
    let exit = json!({"terminated": {"exitCode": 1, "message": report.encode()}});
    let status = json!({"containerStatuses": [{"name": "snapshot", "lastState": exit}]});
    let metadata = json!({"name": "archiver", "labels": {ARCHIVER_LABEL: "nightly"}});
    site.kube
        .create("pods", json!({"metadata": metadata, "spec": template["spec"], "status": status}));
    site.settle().await;
    assert!(site.archiver().to_string().contains("emptyDir"));
}
