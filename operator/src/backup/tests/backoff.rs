//! Scripts for the pauses after failed Jobs. The model test counts the attempts of a lasting failure.

use k8s_openapi::jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use super::{LONG_AGO, SCHEDULES, Site, assert_says, key};

impl Site {
    async fn change_secret(&self, name: &str, version: &str) {
        self.kube
            .create("secrets", json!({"metadata": {"name": name, "resourceVersion": version}}));
        self.settle().await;
    }

    fn job_uid(&self, name: &str) -> Value {
        self.kube.get("jobs", name)["metadata"]["uid"].clone()
    }

    fn set_age(&self, job: &str, age_mins: i64) {
        let created = Timestamp::now() - SignedDuration::from_mins(age_mins);
        self.kube.patch("jobs", job, json!({"metadata": {"creationTimestamp": created}}));
    }

    fn is_suspended(&self, cron_job: &str) -> bool {
        self.kube.get("cronjobs", cron_job)["spec"]["suspend"] == true
    }

    /// Lets a verification fail, long after the last success of its CronJob.
    async fn fail_verification(&self, cron_job: &str, job: &str, report: Value) {
        self.kube.patch("cronjobs", cron_job, json!({"status": {"lastSuccessfulTime": LONG_AGO}}));
        self.start(cron_job, job);
        self.end(job, 1, &report.to_string()).await;
    }
}

fn failure(fault: &str) -> Value {
    json!({"report": 1, "fault": fault, "message": "error: the cause"})
}

#[tokio::test]
async fn changed_secret_ends_the_pause_of_deletions() {
    let site = Site::new(key("age")).await;
    site.save("old").await;
    site.save("new").await;
    for (secret, version) in [("s3", "7"), ("age", "8")] {
        let failed = site.job_uid("old-delete");
        site.end("old-delete", 1, "403 Forbidden").await;
        let mut conditions = site.status()["conditions"].take();
        conditions[1]["lastTransitionTime"] = json!(LONG_AGO);
        site.kube.patch(SCHEDULES, "nightly", json!({"status": {"conditions": conditions}}));
        site.set_age("old-delete", 23 * 60);
        site.change_secret("unrelated", version).await;
        assert_eq!(site.job_uid("old-delete"), failed, "a lasting failure pauses for a day");
        site.change_secret(secret, version).await;
        assert!(site.job_uid("old-delete").is_string() && site.job_uid("old-delete") != failed);
    }
}

#[tokio::test]
async fn rewritten_secret_keeps_the_shortest_pause() {
    let site = Site::new(json!({})).await;
    site.save("old").await;
    site.save("new").await;
    site.end("old-delete", 1, "403 Forbidden").await;
    site.set_age("old-delete", 1);
    let first = site.job_uid("old-delete");
    site.change_secret("s3", "7").await;
    let second = site.job_uid("old-delete");
    assert_ne!(second, first, "the first correction counts at once");

    site.end("old-delete", 1, "403 Forbidden").await;
    site.change_secret("s3", "8").await;
    assert_eq!(site.job_uid("old-delete"), second);
}

#[tokio::test]
async fn refused_deletion_holds_up_no_retry() {
    let site = Site::new(json!({})).await;
    site.save("a").await;
    site.save("b").await;
    site.end("a-delete", 1, "403 Forbidden").await;
    site.kube.refuse_creation("b-delete");
    site.save("c").await;
    let failed = site.job_uid("a-delete");
    site.set_age("a-delete", 11);
    site.settle().await;
    assert!(site.job_uid("b-delete").is_null());
    assert!(site.job_uid("a-delete").is_string() && site.job_uid("a-delete") != failed);
}

#[tokio::test]
async fn frequent_verification_pauses_until_a_correction() {
    let site = Site::new(json!({"verify": {"schedule": "0 * * * *"}})).await;
    site.kube.patch(SCHEDULES, "nightly", json!({"status": {"continuous": {"to": LONG_AGO}}}));
    site.save("first").await;
    for cron_job in ["nightly-verify", "nightly-verify-all"] {
        site.fail_verification(cron_job, &format!("{cron_job}-1"), failure("Denied")).await;
        site.save(&format!("after-{cron_job}")).await;
        assert!(site.is_suspended(cron_job) && !site.is_suspended("nightly"));
        assert_says(&site.status()["conditions"][1]["message"], "pauses until");
        site.change_secret("s3", cron_job).await;
        assert!(!site.is_suspended(cron_job));
    }
}

/// If a Job runs past the next scheduled time, Kubernetes starts the missed run as soon as that Job ends.
#[tokio::test]
async fn verification_pauses_even_if_its_jobs_run_back_to_back() {
    for cron_job in ["nightly-verify", "nightly-verify-all"] {
        let site = Site::new(json!({"verify": {"schedule": "0 * * * *"}})).await;
        site.kube.patch(SCHEDULES, "nightly", json!({"status": {"continuous": {"to": LONG_AGO}}}));
        site.save("first").await;
        site.kube.patch("cronjobs", cron_job, json!({"status": {"lastSuccessfulTime": LONG_AGO}}));
        site.start(cron_job, "slow");
        site.set_age("slow", 25 * 60);
        site.settle().await;
        assert!(!site.is_suspended(cron_job), "a slow Job has not failed");

        site.kube.end("slow", 1, &failure("Denied").to_string());
        site.start(cron_job, "retry");
        site.settle().await;
        assert!(site.is_suspended(cron_job), "no third Job follows if the retry fails");
        assert_says(&site.status()["conditions"][1]["message"], "the Job slow has failed");

        let success = json!({"status": {"lastSuccessfulTime": Timestamp::now()}});
        site.kube.patch("cronjobs", cron_job, success);
        site.end("retry", 0, "").await;
        assert!(!site.is_suspended(cron_job));
        assert!(site.status()["message"].is_null());
    }
}

#[tokio::test]
async fn corrupt_backup_delays_no_later_verification() {
    let site = Site::new(json!({"verify": {"schedule": "0 * * * *"}})).await;
    site.save("corrupt").await;
    site.fail_verification("nightly-verify", "hourly", failure("Defects")).await;
    assert!(site.is_suspended("nightly-verify"));
    site.save("good").await;
    assert!(!site.is_suspended("nightly-verify"));
}

#[tokio::test]
async fn daily_verification_never_pauses() {
    let site = Site::new(json!({"verify": {"schedule": "0 5 * * *"}})).await;
    site.save("first").await;
    site.fail_verification("nightly-verify", "daily", failure("Denied")).await;
    assert!(!site.is_suspended("nightly-verify"));
}
