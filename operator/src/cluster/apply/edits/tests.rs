//! Runs `put_back` against an API server that adds defaults, and may have a webhook.

use std::sync::{Arc, Mutex};

use http::{Method, Request, Response};
use kube::Client;
use kube::client::Body;
use serde_json::{Value, json};

use super::rules::{EditReport, REVISION_LABEL, note_written};
use super::*;
use crate::api::keys::{TEMPLATE_LABEL, WRITTEN_TEMPLATE};
use crate::api::v1alpha1::QuorateCluster;
use crate::cluster::children::Children;
use crate::cluster::desired::RESTARTED_AT;
use crate::cluster::manifests::stateful_set;
use crate::cluster::manifests::tests::object;
use crate::cluster::prepare::validate::{Limits, validate};

#[derive(Default)]
struct Server {
    set: Value,
    writes: usize,
    warnings: usize,
    /// Changes the template in each write. It gets the number of that write.
    webhook: Option<fn(&mut Value, usize)>,
    refuses: bool,
}

impl Server {
    fn store(&mut self, mut set: Value) {
        self.writes += 1;
        set["spec"]["template"]["spec"]["dnsPolicy"] = json!("ClusterFirst");
        if let Some(webhook) = self.webhook {
            webhook(&mut set["spec"]["template"], self.writes);
        }
        self.set = set;
    }

    fn respond(&mut self, method: &Method, body: Value) -> (u16, Value) {
        if method != Method::PUT {
            self.warnings += 1;
            return (200, json!({"metadata": {}}));
        }
        if self.refuses {
            return (403, json!({"status": "Failure", "message": "frozen", "code": 403}));
        }
        self.store(body);
        (200, self.set.clone())
    }
}

struct Case {
    server: Arc<Mutex<Server>>,
    object: QuorateCluster,
    /// The revision from which the only pod was created.
    revision: &'static str,
}

impl Case {
    /// Returns a cluster whose StatefulSet the operator has created and recorded.
    async fn new() -> Self {
        let mut set = stateful_set(&validate(&object(), Limits::default()), 3, 0);
        note_written(&mut set);
        let mut case = Self { server: Arc::default(), object: object(), revision: "own" };
        case.server().store(set);
        case.reconcile(0).await;
        case
    }

    fn server(&self) -> std::sync::MutexGuard<'_, Server> {
        self.server.lock().unwrap()
    }

    fn template(&self) -> Value {
        self.server().set["spec"]["template"].clone()
    }

    fn edit(&self, change: impl FnOnce(&mut Value)) {
        change(&mut self.server().set["spec"]["template"]);
    }

    fn set_image(&self) {
        self.edit(|template| template["spec"]["containers"][0]["image"] = json!("other"));
    }

    async fn reconcile(&mut self, second: i64) -> Option<EditReport> {
        let shared = Arc::clone(&self.server);
        let service = tower::service_fn(move |request: Request<Body>| {
            let shared = Arc::clone(&shared);
            async move {
                let method = request.method().clone();
                let body = request.into_body().collect_bytes().await.unwrap();
                let body = serde_json::from_slice(&body).unwrap();
                let (code, reply) = shared.lock().unwrap().respond(&method, body);
                Response::builder().status(code).body(Body::from(reply.to_string().into_bytes()))
            }
        });
        let set = serde_json::from_value(self.server().set.clone()).unwrap();
        let pod =
            json!({"metadata": {"name": "demo-0", "labels": {REVISION_LABEL: self.revision}}});
        let pods = vec![serde_json::from_value(pod).unwrap()];
        let mut subject = Subject {
            object: self.object.clone(),
            children: Children { set, pods, ..Children::default() },
            cluster: validate(&self.object, Limits::default()),
        };
        let now = Timestamp::from_second(second).unwrap();
        put_back(&Context::for_tests(Client::new(service, "default")), &mut subject, now).await;
        let edits = subject.children.edits;
        self.object.status.get_or_insert_default().template.clone_from(&edits.status);
        edits.report(&subject.cluster, now)
    }

    /// Reconciles until nothing is written, and checks that nothing is reported then.
    async fn settle(&mut self) {
        assert_eq!(self.reconcile(1).await, None);
        let writes = self.server().writes;
        assert_eq!(self.reconcile(2).await, None);
        assert_eq!(self.server().writes, writes, "the operator keeps writing");
    }
}

#[tokio::test]
async fn each_edit_is_undone_with_one_warning() {
    let mut case = Case::new().await;
    let own = case.template();
    let changes: [fn(&mut Value); 5] = [
        |template| template["spec"]["containers"][0]["image"] = json!("other"),
        |template| template["spec"]["containers"][0]["resources"] = json!({"limits": {"cpu": "1"}}),
        |template| template["spec"]["containers"][0]["args"] = json!([]),
        |template| template["spec"]["nodeSelector"] = json!({"pool": "none"}),
        |template| template["metadata"]["labels"]["team"] = json!("a"),
    ];
    for (number, change) in changes.into_iter().enumerate() {
        case.edit(change);
        case.settle().await;
        assert_eq!(
            (case.template(), number + 1),
            (own.clone(), case.server.lock().unwrap().warnings)
        );
    }
}

#[tokio::test]
async fn webhook_starts_no_fight() {
    let webhooks: [fn(&mut Value, usize); 2] = [
        |template, _| template["spec"]["containers"][0]["image"] = json!("mirror/quorate"),
        |template, write| template["metadata"]["annotations"]["write"] = json!(write.to_string()),
    ];
    for webhook in webhooks {
        let mut case = Case::new().await;
        case.server().webhook = Some(webhook);
        let unrelated_write = case.server().set.clone();
        case.server().store(unrelated_write);
        case.settle().await;
        case.set_image();
        case.settle().await;
        assert_ne!(case.template()["spec"]["containers"][0]["image"], "other");
    }
}

#[tokio::test]
async fn template_of_another_release_stays() {
    // The operator of 0.8 has made the StatefulSet, or has rolled it after a rollback of the operator.
    let releases: [fn(&mut Value); 2] = [
        |set| set["metadata"]["annotations"] = json!({}),
        |set| set["spec"]["template"]["metadata"]["labels"][TEMPLATE_LABEL] = json!("newer"),
    ];
    for release in releases {
        let mut case = Case::new().await;
        case.edit(|template| template["spec"]["terminationGracePeriodSeconds"] = json!(8));
        release(&mut case.server().set);
        let found = case.template();
        case.settle().await;
        assert_eq!((case.template(), 0), (found.clone(), case.server.lock().unwrap().warnings));
        assert!(case.server().set["metadata"]["annotations"][WRITTEN_TEMPLATE].is_string());
        case.set_image();
        case.settle().await;
        assert_eq!(case.template(), found);
    }
}

#[tokio::test]
async fn edit_is_undone_although_the_status_is_lost() {
    let mut case = Case::new().await;
    let own = case.template();
    case.set_image();
    case.object.status = None;
    case.settle().await;
    assert_eq!(case.template(), own);
}

#[tokio::test]
async fn rollout_restart_and_common_metadata_are_no_edits() {
    let mut case = Case::new().await;
    case.edit(|template| template["metadata"]["annotations"][RESTARTED_AT] = json!("noon"));
    case.settle().await;
    for (labels, expected) in [(json!({"team": "a"}), json!("a")), (json!({}), Value::Null)] {
        case.object.spec.common_metadata =
            serde_json::from_value(json!({"labels": labels})).unwrap();
        case.settle().await;
        assert_eq!(case.template()["metadata"]["labels"]["team"], expected);
    }
    assert_eq!(case.template()["metadata"]["annotations"][RESTARTED_AT], "noon");
    assert_eq!(case.server().warnings, 0);
}

#[tokio::test]
async fn returning_edit_is_slowed_down_and_reported_until_it_ends() {
    let mut case = Case::new().await;
    let (own, before) = (case.template(), case.server().writes);
    for second in 0..100 {
        case.set_image();
        let report = case.reconcile(second).await;
        let expected = (second > 0).then_some(second > 3);
        assert_eq!(report.as_ref().map(|report| report.is_problem), expected, "at {second} s");
        assert!(report.is_none_or(|report| report.message.contains("spec.containers[0].image")));
    }
    assert_eq!(case.server().writes - before, 7, "at 0, 1, 2, 3, 33, 63 and 93 s");
    for (second, expected) in [(123, Some(true)), (153, Some(false)), (423, None)] {
        assert_eq!(case.reconcile(second).await.map(|report| report.is_problem), expected);
        assert_eq!(case.template(), own);
    }
}

#[tokio::test]
async fn remaining_edit_is_reported_until_it_is_undone() {
    let mut case = Case::new().await;
    let own = case.template();
    case.set_image();
    case.object.spec.paused = true;
    assert!(!case.reconcile(1).await.unwrap().is_problem);
    case.object.spec.paused = false;
    case.server().refuses = true;
    let report = case.reconcile(1).await.unwrap();
    assert!(report.is_problem && report.message.contains("frozen"), "{report:?}");
    assert_ne!(case.template(), own);
    case.server().refuses = false;
    case.settle().await;
    assert_eq!(case.template(), own);
}

#[tokio::test]
async fn pod_with_an_edit_is_reported_until_it_is_replaced() {
    let mut case = Case::new().await;
    // The operator is down meanwhile.
    case.set_image();
    case.revision = "edited";
    for second in [1, 2, 1000] {
        let report = case.reconcile(second).await.unwrap();
        assert!(report.is_problem && report.message.contains("created demo-0 from"), "{report:?}");
    }
    case.revision = "restarted";
    case.settle().await;
    assert_eq!(case.object.status_or_default().template.unwrap().edited_revisions, [""; 0]);
}
