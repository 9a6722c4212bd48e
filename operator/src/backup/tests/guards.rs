//! Scripts for the Jobs that must fail instead of saving a stale or a plain backup.

use quorate_proto::jobs::{
    Fault, REFUSES_PLAINTEXT_VARIABLE, REFUSES_STALE_VARIABLE, Report, Warning, WarningKind,
};
use serde_json::{Value, json};

use super::{BACKUPS, SCHEDULES, Site, assert_says, key, variable};

fn refuses_plaintext(pod: &Value) -> bool {
    variable(pod, REFUSES_PLAINTEXT_VARIABLE)["value"] == "true"
}

impl Site {
    /// Creates a plain backup. The schedule has the bucket `b`.
    pub(super) async fn single(&self, name: &str, bucket: &str, member: Option<&str>) {
        let spec = json!({"clusterRef": {"name": "demo"}, "target": {"s3": {"bucket": bucket}}, "member": member});
        self.kube.create(BACKUPS, json!({"metadata": {"name": name}, "spec": spec}));
        self.settle().await;
    }

    /// Ends a Job of the schedule as a save from a cut-off member does.
    async fn fail_stale(&self, name: &str, revision: i64) {
        let mut report = Report::failure(Fault::Stale, "error: it is kept");
        report.revision = Some(revision);
        report.cluster = Some("1".to_owned());
        report.warnings.push(Warning::new(WarningKind::PossiblyStale, "no quorum"));
        self.start("nightly", name);
        self.end(name, 3, &report.encode()).await;
    }
}

#[tokio::test]
async fn only_a_named_member_may_be_stale() {
    let site = Site::new(json!({})).await;
    site.single("any", "b", None).await;
    site.single("named", "b", Some("demo-1")).await;
    let pods = [site.cron_pod("nightly"), site.job_pod("any"), site.job_pod("named")];
    let refuses = pods.map(|pod| variable(&pod, REFUSES_STALE_VARIABLE)["value"] == "true");
    assert_eq!(refuses, [true, true, false]);
}

#[tokio::test]
async fn file_of_a_failed_stale_backup_stays_until_covered() {
    let site = Site::new(json!({"continuous": null})).await;
    site.fail_stale("a", 9).await;
    let status = &site.kube.get(BACKUPS, "a")["status"];
    assert_eq!(json!([status["phase"], status["possiblyStale"]]), json!(["Failed", true]));
    assert!(site.status()["lastSuccess"].is_null());
    site.fail_stale("b", 5).await;
    site.start("nightly", "c");
    site.end("c", 1, "error: no member").await;
    assert_eq!(site.deletions(), [""; 0]);
    site.save_with("d", 7, None).await;
    assert_eq!(site.deletions(), ["b", "c"]);
    site.save_with("e", 9, None).await;
    assert!(site.deletions().contains(&"a".to_owned()), "{:?}", site.deletions());
}

#[tokio::test]
async fn new_plain_schedule_is_guarded_until_its_first_backup() {
    let site = Site::new(json!({})).await;
    let archiver = site.archiver();
    assert!(
        refuses_plaintext(&site.cron_pod("nightly")) && refuses_plaintext(&archiver["template"])
    );
    site.start("nightly", "refused");
    site.end("refused", 1, "error: cannot write plaintext").await;
    site.single("early", "b", None).await;
    assert!(
        refuses_plaintext(&site.cron_pod("nightly")) && refuses_plaintext(&site.job_pod("early"))
    );

    site.save("saved").await;
    site.single("late", "b", None).await;
    assert!(
        !refuses_plaintext(&site.cron_pod("nightly")) && !refuses_plaintext(&site.job_pod("late"))
    );
    assert_eq!(site.archiver(), archiver, "the archiver has no reason to restart");
}

#[tokio::test]
async fn schedule_goes_on_without_its_key() {
    let site = Site::new(key("age")).await;
    site.change(SCHEDULES, json!({"encryption": null})).await;
    assert!(!refuses_plaintext(&site.cron_pod("nightly")));
    assert!(!refuses_plaintext(&site.archiver()["template"]));
}

#[tokio::test]
async fn plain_backup_beside_an_encrypting_schedule_gets_no_job() {
    let site = Site::new(key("age")).await;
    site.single("beside", "b", None).await;
    let status = &site.kube.get(BACKUPS, "beside")["status"];
    assert_eq!(status["phase"], "Failed");
    assert_says(&status["message"], "`encryption: {secretRef: {name: age, key: key}}`");
    assert!(site.kube.list("jobs").iter().all(|job| job["metadata"]["name"] != "beside"));

    // Only the Job can see the snapshots in another target.
    site.single("elsewhere", "other", None).await;
    assert!(refuses_plaintext(&site.job_pod("elsewhere")));
}

#[tokio::test]
async fn only_an_active_plain_schedule_of_its_cluster_excuses_a_plain_backup() {
    let site = Site::new(json!({})).await;
    site.save("plain").await;
    let spec = json!({
        "clusterRef": {"name": "other"},
        "schedule": "0 3 * * *",
        "target": {"s3": {"bucket": "b", "prefix": "/"}},
        "encryption": {"secretRef": {"name": "keys", "key": "backups"}},
    });
    site.kube.create(SCHEDULES, json!({"metadata": {"name": "sealed"}, "spec": spec}));
    site.single("usual", "b", None).await;
    assert!(site.job_pod("usual").is_object());

    let spec = json!({"clusterRef": {"name": "other"}, "target": {"s3": {"bucket": "b"}}});
    site.kube.create(BACKUPS, json!({"metadata": {"name": "foreign"}, "spec": spec}));
    site.change(SCHEDULES, json!({"suspend": true})).await;
    site.single("unusual", "b", None).await;
    for name in ["foreign", "unusual"] {
        let status = &site.kube.get(BACKUPS, name)["status"];
        assert!(status["phase"] == "Failed" && site.job_pod(name).is_null(), "{name}: {status}");
        assert_says(&status["message"], "the schedule sealed encrypts");
        assert_says(&status["message"], "{name: keys, key: backups}");
    }
}
