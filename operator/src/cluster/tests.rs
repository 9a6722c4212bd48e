//! Runs whole reconciles on the Kubernetes objects that the operator of release 0.2 has stored.
//!
//! `tests/released/0.2.jsonl` has the objects of one namespace, one in each line. The operator and the members of that
//! release ran in the lab with the cluster `demo` of three members, TLS, auth, a user, a schedule, and one complete
//! backup. The file never changes, because users may still have such objects. Its keys protect nothing.
//!
//! The scenario `released` in `tests/kubernetes/operator` takes a cluster over from the real operator of 0.1.

use std::sync::Arc;

use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};

use super::decide::members::plan;
use super::decide::step::Plan;
use super::decide::wait::Wait;
use super::observed::{Id, Member, Report};
use super::secure::Security;
use super::status::tests::outdated;
use super::{observe, prepare, reconcile_pass};
use crate::api::keys::TAG_ANNOTATION;
use crate::api::v1alpha1::QuorateCluster;
use crate::backup;
use crate::backup::tests::kubernetes::Kubernetes;
use crate::cache::{Cache, Pass};
use crate::context::Context;
use crate::member_client::Members;
use crate::user_secrets::UserSecrets;

const CLUSTERS: &str = "quorateclusters";
const BACKUPS: &str = "quoratebackups";

/// The recorded namespace under this operator. No member responds, because no pod has an address.
struct Site {
    kube: Kubernetes,
    context: Arc<Context>,
}

impl Site {
    fn new() -> Self {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/released/0.2.jsonl");
        let parse = |line: &str| {
            let mut object: Value = serde_json::from_str(line).unwrap();
            if object["kind"] == "Pod" {
                object["status"]["podIP"].take();
            }
            object
        };
        let kube = Kubernetes::with(std::fs::read_to_string(path).unwrap().lines().map(parse));
        Self { context: Arc::new(Context::for_tests(kube.client())), kube }
    }

    /// Returns the namespace twice: as recorded, and with the PVCs of the operator 0.1, which noted no image tag.
    fn with_and_without_tags() -> [Self; 2] {
        let untagged = Self::new();
        for ordinal in 0..3 {
            let patch = json!({"metadata": {"annotations": {TAG_ANNOTATION: null}}});
            untagged.kube.patch("persistentvolumeclaims", &format!("data-demo-{ordinal}"), patch);
        }
        [Self::new(), untagged]
    }

    fn pass(&self) -> Pass {
        Pass::new(&self.context, Cache::new(), None)
    }

    /// Reconciles until each object has seen the effects on the others.
    async fn settle(&self) {
        let key = |name: &str| ("shop".to_owned(), name.to_owned());
        let secrets = Arc::new(UserSecrets::unpolled(self.kube.client(), "shop"));
        for _ in 0..4 {
            Box::pin(reconcile_pass(&self.pass(), &key("demo"), &secrets, true)).await.unwrap();
            Box::pin(backup::reconcile_schedule_pass(&self.pass(), &key("nightly"), None))
                .await
                .unwrap();
            for record in self.kube.list(BACKUPS) {
                let name = record["metadata"]["name"].as_str().unwrap();
                Box::pin(backup::reconcile_pass(&self.pass(), &key(name))).await.unwrap();
            }
        }
    }

    async fn change(&self, spec: Value) {
        self.kube.patch(CLUSTERS, "demo", json!({"spec": spec}));
        self.settle().await;
    }

    fn cluster(&self) -> QuorateCluster {
        serde_json::from_value(self.kube.get(CLUSTERS, "demo")).unwrap()
    }

    fn set(&self) -> Value {
        self.kube.get("statefulsets", "demo")["spec"].clone()
    }

    fn fields(&self, plural: &str, pointer: &str) -> Vec<Value> {
        let field = |object: &Value| object.pointer(pointer).cloned().unwrap_or_default();
        self.kube.list(plural).iter().map(field).collect()
    }

    /// Returns what users would lose with a wrong adoption: their data, their backups, and the CAs that clients trust.
    fn possessions(&self) -> Value {
        let authorities = &self.kube.get("secrets", "demo-ca")["data"];
        json!({
            "cluster": self.cluster().status_or_default().cluster_id,
            "PVCs": self.fields("persistentvolumeclaims", "/metadata/uid"),
            "Services": self.fields("services", "/metadata/uid"),
            "Secrets": self.fields("secrets", "/metadata/uid"),
            "CAs": [&authorities["client.crt"], &authorities["peer.crt"]],
            "snapshots": self.fields(BACKUPS, "/status/location"),
            "seed": self.kube.get("configmaps", "demo-seed"),
        })
    }

    /// Returns the plan for the members, if all of those that the status lists respond and are healthy.
    async fn plan_with_quorum(&self) -> Plan {
        let (pass, object) = (self.pass(), self.cluster());
        let children = observe::children(&self.context.client, &object).await.unwrap();
        let prepared = prepare::prepare(&self.context, object, children, true).await;
        let mut subject = prepared.unwrap().expect("the objects need no adoption");
        let mut security = Security::load_without_users(&self.context, &subject).await.unwrap();
        let mut seen = observe::members(&pass, &subject, &Members::new()).await;

        let observed = &mut seen.observed;
        let cluster = observed.cluster_id.expect("the status has the cluster's ID");
        let listed = subject.object.status_or_default().members;
        let ids = Vec::from_iter(listed.iter().map(|member| member.id.parse::<Id>().unwrap()));
        for ((ordinal, healthy), &id) in outdated().reports.into_iter().zip(&ids) {
            observed.members.push(Member { id, ordinal: Some(ordinal), is_learner: false });
            let report = Report { cluster, member: id, leader: Some(ids[0]), ..healthy };
            observed.reports.insert(ordinal, report);
        }
        observed.has_quorum = true;

        observe::releases::add(&subject, &self.context.member_image, &mut seen);
        subject.cluster = security.choose_ports(&subject, &seen);
        plan(&subject.cluster.desired, &seen.observed, Timestamp::now())
    }
}

#[tokio::test]
async fn stored_objects_are_taken_over_without_a_restart() {
    for site in Site::with_and_without_tags() {
        let before = (site.possessions(), site.set(), site.fields("pods", "/metadata/uid"));
        site.settle().await;
        let after = (site.possessions(), site.set(), site.fields("pods", "/metadata/uid"));
        assert_eq!(after, before);

        let status = site.cluster().status_or_default();
        assert!(status.is("OldRelease") && !status.is("Stalled"), "{status:?}");
        assert_eq!(site.kube.get("cronjobs", "nightly")["spec"]["suspend"], false);
        let [record] = site.kube.list(BACKUPS).try_into().unwrap();
        assert!(backup::snapshot(serde_json::from_value(record).unwrap()).is_some());
    }
}

#[tokio::test]
async fn stored_cluster_needs_no_step_and_loses_no_member() {
    for site in Site::with_and_without_tags() {
        assert_eq!(site.plan_with_quorum().await, Plan::Settled);
        site.kube.patch(CLUSTERS, "demo", json!({"spec": {"replicas": 2}}));
        let plan = site.plan_with_quorum().await;
        assert!(matches!(plan, Plan::Wait(Wait::OldRelease { .. })), "{plan:?}");

        let former = site.set();
        site.change(json!({"replicas": 3, "image": {"tag": env!("CARGO_PKG_VERSION")}})).await;
        assert_eq!(site.set(), former);
        let ready = site.cluster().status_or_default().conditions.remove(0);
        assert!(ready.message.contains("skips a version"), "{ready:?}");
    }
}

#[tokio::test]
async fn full_stop_gives_a_stored_cluster_the_present_release() {
    let tag = env!("CARGO_PKG_VERSION");
    for site in Site::with_and_without_tags() {
        let (possessions, former) = (site.possessions(), site.set());
        site.change(json!({"hibernated": true})).await;
        assert_eq!(site.set()["replicas"], 0);
        for name in site.fields("pods", "/metadata/name") {
            site.kube.delete("pods", name.as_str().unwrap());
        }
        site.change(json!({"image": {"tag": tag}, "hibernated": false})).await;

        let set = site.set();
        let container = |set: &Value| set["template"]["spec"]["containers"][0].clone();
        assert_eq!(set["replicas"], 3);
        assert_eq!(container(&set)["image"], format!("localhost/quorate:{tag}"));
        assert_eq!(site.possessions(), possessions);
        assert!(!site.cluster().status_or_default().is("OldRelease"));

        // The members find their data and their peers only under the former names and schemes.
        let args = |set: &Value| container(set)["args"].as_array().unwrap().clone();
        for flag in ["--name=", "--data-dir=", "--initial-advertise-peer-urls=", "--join="] {
            let find = |set| args(set).into_iter().find(|arg| arg.to_string().contains(flag));
            assert!(find(&set).is_some() && find(&set) == find(&former), "{flag}");
        }
        assert_eq!(set["volumeClaimTemplates"], former["volumeClaimTemplates"]);
    }
}
