//! Runs whole reconciles of a schedule and its backups against an API server in memory.

mod backoff;
mod binary;
mod clusters;
mod guards;
pub(crate) mod kubernetes;
mod lost_pods;
mod model;
pub(super) mod objects;
mod start;
mod status;

use std::sync::Arc;

use kube::runtime::events::{Recorder, Reporter};
use quorate_proto::jobs::{Fault, Report, Warning, WarningKind};
use serde_json::{Value, json};

use self::kubernetes::Kubernetes;
use crate::api::keys::{CHECKS_LABEL, CLUSTER_LABEL, IMAGE, KEY_VERSION};
use crate::api::v1alpha1::Image;
use crate::cache::{Cache, Pass};
use crate::context::Context;

const SCHEDULES: &str = "quoratebackupschedules";
const BACKUPS: &str = "quoratebackups";
const CLUSTERS: &str = "quorateclusters";
const SAVED: &str = r#"{"report": 1, "revision": 7, "size": "1 MB"}"#;
const LONG_AGO: &str = "2020-01-01T00:00:00Z";

/// The cluster `demo` with the schedule `nightly`, which has an archive and keeps one backup.
struct Site {
    kube: Kubernetes,
    context: Arc<Context>,
}

fn available(status: &str) -> Value {
    json!([{"type": "Available", "status": status, "reason": "", "message": "", "lastTransitionTime": LONG_AGO}])
}

/// Returns a client Service that each cluster of its name adopts.
fn orphaned_service() -> Value {
    let labels = json!({CLUSTER_LABEL: "demo", "app.kubernetes.io/managed-by": "quorate-operator"});
    json!({"metadata": {"name": "demo", "labels": labels}})
}

fn key(secret: &str) -> Value {
    json!({"encryption": {"secretRef": {"name": secret}}})
}

fn container(pod: &Value) -> &Value {
    &pod["spec"]["containers"][0]
}

fn has_arg(pod: &Value, arg: &str) -> bool {
    container(pod)["args"].as_array().unwrap().contains(&json!(arg))
}

fn variable(pod: &Value, name: &str) -> Value {
    let variables = container(pod)["env"].as_array().unwrap();
    variables.iter().find(|it| it["name"] == name).cloned().unwrap_or_default()
}

/// Returns the Secret from which a pod takes its key.
fn key_secret(pod: &Value) -> Value {
    variable(pod, "QUORATE_BACKUP_KEY")["valueFrom"]["secretKeyRef"]["name"].clone()
}

/// Returns the termination message of a command that has succeeded with a warning.
fn warned(mut report: Report, warning: Warning) -> String {
    report.warnings.push(warning);
    report.encode()
}

#[track_caller]
fn assert_says(text: &Value, words: &str) {
    assert!(text.as_str().is_some_and(|text| text.contains(words)), "{text} lacks {words:?}");
}

impl Site {
    async fn new(spec: Value) -> Self {
        let kube = Kubernetes::default();
        let reporter = Reporter { controller: String::new(), instance: None };
        let context = Arc::new(Context {
            events: Recorder::new(kube.client(), reporter),
            client: kube.client(),
            member_image: Image::default(),
            identity: String::new(),
            watch_namespace: None,
        });
        let member = |name, role| json!({"name": name, "id": "", "role": role, "healthy": true});
        let members = [member("demo-0", "Unreachable"), member("demo-1", "Follower")];
        kube.create(CLUSTERS, json!({
            "metadata": {"name": "demo", "annotations": {IMAGE: "{}"}},
            "spec": {"storage": {"size": "1Gi"}, "image": {"repository": "quorate", "tag": "0.8.0"}},
            "status": {"clusterID": "1", "conditions": available("True"), "members": members},
        }));
        kube.create("secrets", json!({"metadata": {"name": "age", "resourceVersion": "1"}}));
        kube.create(
            SCHEDULES,
            json!({"metadata": {"name": "nightly", "generation": 1}, "spec": {
                "clusterRef": {"name": "demo"},
                "schedule": "0 3 * * *",
                "retention": {"keepLast": 1},
                "continuous": {},
                "target": {"s3": {"bucket": "b", "credentialsSecretRef": {"name": "s3"}}},
            }}),
        );
        kube.create("services", orphaned_service());
        let site = Self { kube, context };
        site.change(SCHEDULES, spec).await;
        site
    }

    fn fresh_pass(&self) -> Pass {
        Pass::new(&self.context, Cache::new(), None)
    }

    async fn reconcile_schedule(&self) {
        let key = ("shop".to_owned(), "nightly".to_owned());
        Box::pin(super::reconcile_schedule_pass(&self.fresh_pass(), &key, None)).await.unwrap();
    }

    /// Reconciles until each object has seen the effects on the others.
    async fn settle(&self) {
        for _ in 0..3 {
            self.reconcile_schedule().await;
            for backup in self.kube.list(BACKUPS) {
                let name = backup["metadata"]["name"].as_str().unwrap();
                let key = ("shop".to_owned(), name.to_owned());
                Box::pin(super::reconcile_pass(&self.fresh_pass(), &key)).await.unwrap();
            }
        }
    }

    async fn change(&self, plural: &str, spec: Value) {
        let name = if plural == CLUSTERS { "demo" } else { "nightly" };
        self.kube.patch(plural, name, json!({"spec": spec}));
        self.settle().await;
    }

    fn start(&self, cron_job: &str, name: &str) {
        let mut job = self.kube.get("cronjobs", cron_job)["spec"]["jobTemplate"].clone();
        job["metadata"]["name"] = json!(name);
        self.kube.create("jobs", job);
    }

    async fn end(&self, job: &str, code: i32, message: &str) {
        self.kube.end(job, code, message);
        self.settle().await;
    }

    async fn save(&self, name: &str) {
        self.start("nightly", name);
        self.end(name, 0, SAVED).await;
    }

    /// Ends the check of the target, which passes unless the store has this error. Returns the Job.
    async fn check(&self, error: Option<&str>) -> Value {
        let is_check = |job: &Value| job["metadata"]["labels"][CHECKS_LABEL] == "nightly";
        let job = self.kube.list("jobs").into_iter().find(is_check).unwrap();
        let report = error.map(|error| Report::failure(Fault::Other, error)).unwrap_or_default();
        let name = job["metadata"]["name"].as_str().unwrap();
        self.end(name, error.is_some().into(), &report.encode()).await;
        job
    }

    fn status(&self) -> Value {
        self.kube.get(SCHEDULES, "nightly")["status"].clone()
    }

    /// Returns the whole text of `status.message`, which must fit a column, and begin as that text does.
    fn message(&self) -> Value {
        let status = self.status();
        let (short, whole) = (&status["message"], &status["conditions"][1]["message"]);
        let short = short.as_str().expect("the schedule has no message");
        let start = short.trim_end_matches("... (see condition Degraded)");
        assert!(short.len() <= 80, "{short}");
        assert!(whole.as_str().is_some_and(|whole| whole.starts_with(start)), "{short}: {whole}");
        whole.clone()
    }

    /// Returns the status and the reason of `Ready`.
    fn ready(&self) -> Value {
        let ready = &self.status()["conditions"][0];
        json!([ready["status"], ready["reason"]])
    }

    fn job_pod(&self, name: &str) -> Value {
        self.kube.get("jobs", name)["spec"]["template"].clone()
    }

    fn cron_pod(&self, name: &str) -> Value {
        self.kube.get("cronjobs", name)["spec"]["jobTemplate"]["spec"]["template"].clone()
    }

    fn archiver(&self) -> Value {
        self.kube.get("deployments", "nightly-archiver")["spec"].clone()
    }
}

#[tokio::test]
async fn objects_of_backups_follow_common_labels() {
    let site = Site::new(json!({})).await;
    let before = site.archiver();
    site.change(CLUSTERS, json!({"commonMetadata": {"labels": {"team": "a"}}})).await;
    site.save("nightly-1").await;
    for object in [
        site.kube.get("cronjobs", "nightly"),
        site.kube.get("deployments", "nightly-archiver"),
        site.kube.get("jobs", "nightly-1"),
        site.kube.get(BACKUPS, "nightly-1"),
        site.job_pod("nightly-1"),
        site.archiver()["template"].clone(),
    ] {
        assert_eq!(object["metadata"]["labels"]["team"], "a", "{object}");
    }
    site.change(CLUSTERS, json!({"commonMetadata": null})).await;
    assert_eq!(site.archiver(), before);
    assert!(site.cron_pod("nightly")["metadata"]["labels"]["team"].is_null());
}

#[tokio::test]
async fn no_cron_job_can_take_a_job_of_the_operator_for_its_own() {
    let site = Site::new(json!({})).await;
    let mut jobs = site.kube.list("jobs");
    site.single("nightly", "b", None).await;
    site.save("old").await;
    site.save("new").await;
    jobs.extend(["nightly", "old-delete"].map(|name| site.kube.get("jobs", name)));
    assert_eq!(jobs.len(), 3, "the check, a single backup and a deletion");
    for job in jobs {
        let owner = &job["metadata"]["ownerReferences"][0];
        assert!(owner["uid"].is_string() && owner["controller"].is_null(), "{job}");
    }
}

#[tokio::test]
async fn missing_bucket_denies_ready_until_it_exists() {
    let site = Site::new(json!({"continuous": null})).await;
    assert_eq!(site.ready(), json!(["False", "CheckingTarget"]));
    let job = site.check(Some("404 Not Found: NoSuchBucket")).await;
    // Kubernetes deletes the failed Job, and the cause stays during the next check.
    site.kube.delete("jobs", job["metadata"]["name"].as_str().unwrap());
    site.settle().await;
    assert_eq!(site.ready(), json!(["False", "TargetFails"]));
    assert_says(&site.status()["conditions"][0]["message"], "NoSuchBucket");

    site.check(None).await;
    assert_eq!(site.ready(), json!(["True", "Scheduled"]));
    assert!(site.kube.list("jobs").is_empty() && site.status()["message"].is_null());
    site.change(SCHEDULES, json!({"target": {"s3": {"bucket": "other"}}})).await;
    assert_eq!(site.ready(), json!(["False", "CheckingTarget"]));
}

#[tokio::test]
async fn check_passes_without_a_failed_pod() {
    let site = Site::new(json!({"continuous": null})).await;
    let [job] = site.kube.list("jobs").try_into().unwrap();
    assert_eq!(variable(&job["spec"]["template"], "SNAPSHOT_CHECKS_TARGET")["value"], "true");
    site.end(job["metadata"]["name"].as_str().unwrap(), 0, r#"{"report":1}"#).await;
    assert_eq!(site.ready(), json!(["True", "Scheduled"]));
    assert!(site.kube.list("jobs").is_empty() && site.status()["message"].is_null());
}

#[tokio::test]
async fn failed_backup_degrades_and_repeats_the_check() {
    let site = Site::new(json!({"continuous": null})).await;
    site.save("good").await;
    assert_eq!(site.ready(), json!(["True", "Scheduled"]));
    site.start("nightly", "bad");
    site.end("bad", 1, "timeout").await;
    site.check(None).await;
    assert_eq!(site.ready(), json!(["True", "Scheduled"]));
    assert_says(&site.status()["conditions"][1]["message"], "the backup bad failed: timeout");
}

#[tokio::test]
async fn defective_archive_leaves_the_snapshot_verified() {
    let site = Site::new(json!({"verify": {"schedule": "0 5 * * 0"}})).await;
    assert!(site.cron_pod("nightly-verify-all").is_null(), "the archive has no base yet");
    site.kube.patch(SCHEDULES, "nightly", json!({"status": {"continuous": {"to": LONG_AGO}}}));
    site.save("first").await;
    assert!(has_arg(&site.cron_pod("nightly-verify-all"), "s3://b/nightly-00000003-archive"));
    site.start("nightly-verify", "snapshot");
    site.start("nightly-verify-all", "archive");
    site.end("snapshot", 0, "").await;
    site.end("archive", 1, &Report::failure(Fault::Defects, "chunks/7 is corrupt").encode()).await;
    site.kube.delete("jobs", "archive");
    site.settle().await;
    let status = site.status();
    assert!(status["lastVerified"].is_string());
    assert_says(&status["message"], "the archive has defects");
    let added = serde_json::from_value(status["continuous"].clone()).unwrap();
    assert_eq!(super::rules::defects(&added), 1);

    site.start("nightly-verify-all", "again");
    site.end("again", 0, "").await;
    assert!(site.status()["message"].is_null());
}

#[tokio::test]
async fn archiver_leaves_a_dead_node_unless_bound() {
    let site = Site::new(json!({})).await;
    let patience = || -> Vec<Value> {
        let tolerations = site.archiver()["template"]["spec"]["tolerations"].clone();
        tolerations.as_array().unwrap().iter().map(|it| it["tolerationSeconds"].clone()).collect()
    };
    assert_eq!(patience(), [10, 10]);
    assert_eq!(
        site.archiver()["strategy"]["rollingUpdate"],
        json!({"maxSurge": 0, "maxUnavailable": 1})
    );
    let own = json!({"key": "node.kubernetes.io/unreachable", "operator": "Exists", "tolerationSeconds": 99});
    site.change(CLUSTERS, json!({"jobs": {"scheduling": {"tolerations": [own]}}})).await;
    assert_eq!(patience(), [99, 10]);
    site.change(SCHEDULES, json!({"target": {"s3": null, "volumeClaim": {"name": "disk"}}})).await;
    assert_eq!(patience(), [99]);
    assert_eq!(site.archiver()["strategy"], json!({"type": "Recreate"}));
    let check = &site.kube.list("jobs")[0]["spec"]["template"]["spec"];
    assert!(check["affinity"]["podAffinity"].is_object(), "the check shares the archiver's node");
}

#[tokio::test]
async fn only_a_policy_brings_back_the_empty_dir() {
    let site = Site::new(json!({})).await;
    assert!(!site.archiver().to_string().contains("emptyDir"));
    let refusal =
        json!({"type": "ReplicaFailure", "status": "True", "message": "denied by rule 7"});
    for conditions in [json!([refusal]), json!([])] {
        site.kube.patch(
            "deployments",
            "nightly-archiver",
            json!({"status": {"conditions": conditions}}),
        );
        site.settle().await;
        let pod = &site.archiver()["template"];
        assert_eq!(container(pod)["securityContext"]["readOnlyRootFilesystem"], true);
        assert_eq!(pod["spec"]["volumes"][0]["emptyDir"], json!({}));
    }
}

#[tokio::test]
async fn failed_deletion_is_reported_and_tried_again() {
    let site = Site::new(json!({})).await;
    site.save("old").await;
    site.save("new").await;
    let uid = || site.kube.get("jobs", "old-delete")["metadata"]["uid"].clone();
    let first = uid();
    site.end("old-delete", 1, "403 Forbidden").await;
    assert_eq!(uid(), first, "the next attempt comes later");
    site.kube.patch("jobs", "old-delete", json!({"metadata": {"creationTimestamp": LONG_AGO}}));
    site.settle().await;
    let second = uid();
    assert!(second.is_string() && second != first);
    assert_says(&site.message(), "the old backup old cannot be deleted: 403");

    site.kube.add_pod("old-delete", "Pending", json!({"waiting": {"message": "no such volume"}}));
    site.change(CLUSTERS, json!({"jobs": {"podTemplate": {"labels": {"now": "right"}}}})).await;
    assert_ne!(uid(), second, "corrected settings replace a stuck Job");
    site.end("old-delete", 0, "{}").await;
    assert!(site.kube.get(BACKUPS, "old").is_null() && site.status()["message"].is_null());
}

#[tokio::test]
async fn archive_loses_one_base_at_a_time() {
    let site = Site::new(json!({"retention": {"keepLast": 3}})).await;
    for name in ["a", "b", "c"] {
        site.save(name).await;
    }
    site.change(SCHEDULES, json!({"retention": {"keepLast": 1}})).await;
    assert!(site.job_pod("b-delete").is_null());
    let resources = container(&site.job_pod("a-delete"))["resources"].clone();
    assert_eq!(resources["requests"]["ephemeral-storage"], "128Mi", "space for two snapshots");
    let warning = Warning::new(WarningKind::Other, "the base b is corrupt");
    site.end("a-delete", 0, &warned(Report::default(), warning)).await;
    assert_says(&site.message(), "a warns: the base b is corrupt");
    site.end("b-delete", 0, "{}").await;
    assert!(site.status()["message"].is_null());
}

#[tokio::test]
async fn long_warning_of_a_save_is_shown() {
    let site = Site::new(json!({})).await;
    site.start("nightly", "first");
    let warning = Warning::new(WarningKind::Other, "cannot merge ".repeat(99));
    site.end("first", 0, &warned(Report::decode(SAVED).unwrap(), warning)).await;
    assert_eq!(site.kube.get(BACKUPS, "first")["status"]["revision"], 7);
    assert_says(&site.message(), "is complete, but warns: cannot merge");
}

#[tokio::test]
async fn history_held_by_a_verified_backup_is_reported() {
    let site = Site::new(json!({"verify": {"schedule": "0 5 * * 0"}})).await;
    site.save("verified").await;
    site.start("nightly-verify", "verification");
    site.end("verification", 0, "").await;
    site.save("middle").await;
    site.save("new").await;
    let location = &site.kube.get(BACKUPS, "verified")["status"]["location"];
    let warning = Warning::history_stays(location.as_str().unwrap(), "the history stays");
    site.end("middle-delete", 0, &warned(Report::default(), warning)).await;
    assert!(site.status()["message"].is_null(), "the next verification ends this state");
    site.change(SCHEDULES, json!({"verify": null})).await;
    assert_says(&site.message(), "keeps all history since verified");
}

#[tokio::test]
async fn each_backup_keeps_its_key_and_archive() {
    let site = Site::new(json!({})).await;
    let archive = || site.status()["continuous"]["location"].as_str().unwrap().to_owned();
    assert_eq!(variable(&site.cron_pod("nightly"), "SNAPSHOT_REFUSES_KEY")["value"], "true");
    let plain = archive();
    site.save("plain").await;
    site.change(SCHEDULES, key("age")).await;
    let encrypted = archive();
    assert_ne!(plain, encrypted);
    for pod in [site.cron_pod("nightly"), site.archiver()["template"].clone()] {
        assert!(has_arg(&pod, "--encrypt") && key_secret(&pod) == "age", "{pod}");
        assert_eq!(container(&pod)["resources"]["requests"]["ephemeral-storage"], "128Mi");
    }
    // This Job gets its record after the schedule has lost its key.
    site.start("nightly", "secret");
    site.change(SCHEDULES, json!({"encryption": null})).await;
    site.end("secret", 0, SAVED).await;
    site.save("last").await;
    for (job, archive, secret) in
        [("plain-delete", plain, json!(null)), ("secret-delete", encrypted, json!("age"))]
    {
        let pod = site.job_pod(job);
        assert!(
            has_arg(&pod, &format!("--archive={archive}")) && key_secret(&pod) == secret,
            "{pod}"
        );
    }
}

#[tokio::test]
async fn rotation_restarts_the_archiver_but_loss_does_not() {
    let site = Site::new(key("age")).await;
    let version = || site.archiver()["template"]["metadata"]["annotations"][KEY_VERSION].clone();
    site.kube.patch("secrets", "age", json!({"metadata": {"resourceVersion": "2"}}));
    site.settle().await;
    assert_eq!(version(), "2");
    site.kube.delete("secrets", "age");
    site.kube.patch(
        SCHEDULES,
        "nightly",
        json!({"status": {"continuous": {"observed": LONG_AGO}}}),
    );
    site.settle().await;
    assert_eq!(version(), "2");
    assert_says(&site.message(), "the Secret age of encryption.secretRef does not exist");
}

#[tokio::test]
async fn changed_credentials_restart_the_archiver_but_their_loss_does_not() {
    let site = Site::new(json!({})).await;
    let token =
        json!({"name": "TOKEN", "valueFrom": {"secretKeyRef": {"name": "own", "key": "token"}}});
    site.change(CLUSTERS, json!({"jobs": {"podTemplate": {"env": [token]}}})).await;
    for (secret, version, restarts) in [
        ("s3", Some("1"), true),
        ("s3", Some("1"), false),
        ("s3", Some("2"), true),
        ("own", Some("3"), true),
        ("unrelated", Some("4"), false),
        ("s3", None, false),
        ("s3", Some("5"), true),
    ] {
        let before = site.archiver();
        let object = json!({"metadata": {"name": secret, "resourceVersion": version}});
        match version {
            Some(_) => site.kube.create("secrets", object),
            None => site.kube.delete("secrets", secret),
        };
        site.settle().await;
        assert_eq!(site.archiver() != before, restarts, "{secret} {version:?}");
    }
}

/// An image that knows no keys exits at the flag, whereas it would ignore the variable and write plaintext.
#[tokio::test]
async fn old_image_gets_the_flag_for_encryption() {
    let site = Site::new(json!({})).await;
    site.change(CLUSTERS, json!({"image": {"tag": "0.2.0"}})).await;
    site.change(SCHEDULES, key("age")).await;
    let mut spec = key("age");
    spec["clusterRef"] = json!({"name": "demo"});
    spec["target"] = json!({"s3": {"bucket": "b"}});
    site.kube.create(BACKUPS, json!({"metadata": {"name": "single"}, "spec": spec}));
    site.settle().await;
    let archiver = site.archiver()["template"].clone();
    for pod in [site.cron_pod("nightly"), archiver, site.job_pod("single")] {
        assert!(has_arg(&pod, "--encrypt"), "{pod}");
    }
    site.end("single", 2, "error: unexpected argument '--encrypt' found\n\nUsage: …").await;
    assert_says(&site.kube.get(BACKUPS, "single")["status"]["message"], "'--encrypt'");
}

#[tokio::test]
async fn restore_finds_the_key_of_each_source() {
    let site = Site::new(key("age")).await;
    site.save("first").await;
    let mut named = key("own");
    (named["name"], named["target"]) = (json!("file"), json!({}));
    for (source, secret) in [
        (json!({"backupRef": {"name": "first"}}), "age"),
        (json!({"archive": {"scheduleRef": {"name": "nightly"}}}), "age"),
        (json!({"snapshot": named}), "own"),
        (json!({"archive": named}), "own"),
    ] {
        let source = serde_json::from_value(source).unwrap();
        let key = crate::cluster::observe::backups::key_of(&site.context.client, "shop", &source);
        assert_eq!(json!(key.await.unwrap()), json!({"secretRef": {"name": secret, "key": "key"}}));
    }
}

#[tokio::test]
async fn backup_without_quorum_offers_a_member() {
    let site = Site::new(json!({})).await;
    site.kube.patch(CLUSTERS, "demo", json!({"status": {"conditions": available("False")}}));
    for (name, member) in [("waits", None), ("saves", Some("demo-1"))] {
        let spec = json!({"clusterRef": {"name": "demo"}, "target": {"s3": {"bucket": "b"}}, "member": member});
        site.kube.create(BACKUPS, json!({"metadata": {"name": name}, "spec": spec}));
    }
    site.start("nightly", "scheduled");
    let report = Report::failure(Fault::UnreachableMember, "Connection refused");
    site.end("scheduled", 1, &report.encode()).await;
    for name in ["waits", "scheduled"] {
        let message = &site.kube.get(BACKUPS, name)["status"]["message"];
        assert_says(message, "has no quorum");
        assert_says(message, "`member: demo-1`");
    }
    assert!(has_arg(&site.job_pod("saves"), "--endpoints=http://demo-1.demo-peers.shop.svc:2379"));
}

#[tokio::test]
async fn text_of_users_is_never_expanded() {
    let text = "$(password)$$(JOB_NAME)$";
    let s3 = json!({"bucket": text, "prefix": text, "endpoint": text, "region": text});
    let site = Site::new(json!({"target": {"s3": s3}, "verify": {"schedule": "0 5 * * 0"}})).await;
    site.kube.patch(SCHEDULES, "nightly", json!({"status": {"continuous": {"to": LONG_AGO}}}));
    let mut written = site.kube.list("jobs");
    site.save("old").await;
    site.save("new").await;
    written.extend(
        ["jobs", "cronjobs", "deployments"].into_iter().flat_map(|kind| site.kube.list(kind)),
    );
    assert_eq!(
        written.len(),
        8,
        "the check, two saves, a deletion, three CronJobs and the archiver"
    );
    for object in written {
        let pod = ["/spec/template", "/spec/jobTemplate/spec/template"]
            .iter()
            .find_map(|path| object.pointer(path));
        let container = container(pod.unwrap()).to_string();
        assert!(container.contains("$$(password)$$$$(JOB_NAME)$$/"), "{container}");
        assert!(!container.replace("$$", "").contains("$(password)"), "{container}");
    }
    let location = &site.kube.get(BACKUPS, "new")["status"]["location"];
    assert_says(location, &format!("s3://{text}/{text}/new-0"));
    let escaped =
        crate::pods::literal(&format!("--archive=s3://{text}/{text}/nightly-00000003-archive"));
    assert!(has_arg(&site.job_pod("old-delete"), &escaped), "the text is escaped only once");
}

#[tokio::test]
async fn refused_key_stops_all_writers_of_plaintext() {
    let site = Site::new(json!({})).await;
    let is_suspended = || site.kube.get("cronjobs", "nightly")["spec"]["suspend"] == true;
    site.kube.forbid(Some("--encrypt"));
    site.change(SCHEDULES, key("age")).await;
    assert!(site.archiver().is_null() && is_suspended());
    assert_says(&site.message(), "denied by rule 7");
    site.kube.forbid(None);
    site.settle().await;
    assert!(has_arg(&site.archiver()["template"], "--encrypt") && !is_suspended());
}

#[tokio::test]
async fn refused_deployment_gets_the_empty_dir() {
    let site = Site::new(json!({"continuous": null})).await;
    site.kube.forbid(Some(r#""readOnlyRootFilesystem":false"#));
    site.change(SCHEDULES, json!({"continuous": {}})).await;
    assert!(site.archiver().to_string().contains("emptyDir"));
}

#[tokio::test]
async fn record_without_its_key_is_still_deleted() {
    let site = Site::new(key("age")).await;
    site.save("old").await;
    site.kube.patch(BACKUPS, "old", json!({"spec": {"encryption": null}}));
    site.save("new").await;
    assert_eq!(key_secret(&site.job_pod("old-delete")), "age");
}

#[tokio::test]
async fn backup_proves_only_its_own_settings() {
    let site = Site::new(json!({"continuous": null})).await;
    site.save("good").await;
    assert_eq!(site.ready(), json!(["True", "Scheduled"]));
    site.change(CLUSTERS, json!({"jobs": {"podTemplate": {"serviceAccountName": "typo"}}})).await;
    assert_eq!(site.ready(), json!(["False", "CheckingTarget"]));
}

#[tokio::test]
async fn archiver_requests_space_also_for_a_pvc() {
    let site = Site::new(json!({"target": {"s3": null, "volumeClaim": {"name": "disk"}}})).await;
    let requests = || container(&site.archiver()["template"])["resources"]["requests"].clone();
    assert_eq!(requests()["ephemeral-storage"], "64Mi");
    site.change(SCHEDULES, key("age")).await;
    assert_eq!(requests()["ephemeral-storage"], "128Mi");
}
