//! Stands in for the controllers of StatefulSets, Deployments and Jobs, the scheduler and the kubelets.
//!
//! A pod is ready at once, and a Job ends at once. CronJobs never fire, and a deleted member pod does not come back.

use std::fmt::Debug;
use std::net::{IpAddr, Ipv4Addr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures_util::StreamExt as _;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{
    ConfigMap, Node, PersistentVolumeClaim, Pod, PodTemplateSpec, Secret, Service,
};
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use kube::runtime::watcher::Event;
use kube::runtime::{WatchStreamExt as _, watcher};
use kube::{Api, Client, Resource, ResourceExt as _};
use quorate_operator::JOB_CONTAINER;
use quorate_operator::api::keys::CLUSTER_LABEL;
use quorate_proto::jobs::{Fault, OWNER_VARIABLE, Report, SavedState};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::fleet::{ClusterName, Scenario};
use crate::members::{Members, REPLICAS, REVISION, cluster_id};

const MEMBER_CONTAINER: &str = "quorate";
/// The number of objects of one kind that change at once.
const CONCURRENCY: usize = 8;
const ATTEMPTS_MAX: u32 = 60;
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// A built-in kind whose objects have a namespace.
pub(crate) trait Namespaced:
    Resource<DynamicType = (), Scope = NamespaceResourceScope>
    + Clone
    + Debug
    + Serialize
    + DeserializeOwned
    + Send
    + 'static
{
}

impl Namespaced for ConfigMap {}
impl Namespaced for Deployment {}
impl Namespaced for Job {}
impl Namespaced for PersistentVolumeClaim {}
impl Namespaced for Pod {}
impl Namespaced for Secret {}
impl Namespaced for Service {}
impl Namespaced for StatefulSet {}

pub(crate) struct Workloads {
    pub(crate) client: Client,
    pub(crate) members: Arc<Members>,
}

impl Workloads {
    pub(crate) async fn run(&self) -> anyhow::Result<()> {
        for ordinal in 0..REPLICAS {
            let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
            let node = json!({"metadata": {"name": node_name(ordinal)}, "status": status});
            let node: Node = serde_json::from_value(node)?;
            Api::all(self.client.clone()).create(&PostParams::default(), &node).await?;
        }
        tokio::join!(
            self.control(|set| self.run_members(set)),
            self.control(|deployment| self.run_archiver(deployment)),
            self.control(|job| self.run_job(job)),
            self.delete_job_pods(),
            self.deliver_quota_files(),
        );
        Ok(())
    }

    /// Calls `act` for each changed object of a kind, and repeats a failed call.
    async fn control<K: Namespaced, F>(&self, act: impl Fn(K) -> F)
    where
        F: Future<Output = anyhow::Result<()>>,
    {
        let act = &act;
        let objects = self.watch::<K>().applied_objects();
        let acted = objects.for_each_concurrent(CONCURRENCY, |object| async move {
            let Ok(object) = object else { return };
            for attempt in 1..=ATTEMPTS_MAX {
                let Err(error) = act(object.clone()).await else { return };
                if is_status(&error, 404) {
                    return;
                }
                if attempt == ATTEMPTS_MAX {
                    eprintln!("the stand-in for {} failed: {error}", object.name_any());
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        });
        acted.await;
    }

    fn watch<K: Namespaced>(&self) -> impl futures_util::Stream<Item = watcher::Result<Event<K>>> {
        watcher(Api::<K>::all(self.client.clone()), watcher::Config::default()).default_backoff()
    }

    async fn run_members(&self, set: StatefulSet) -> anyhow::Result<()> {
        let generation = set.metadata.generation;
        if set.status.as_ref().and_then(|status| status.observed_generation) == generation {
            return Ok(());
        }
        let cluster = ClusterName { namespace: namespace_of(&set), name: set.name_any() };
        let namespace = &cluster.namespace;
        let secrets = self.api::<Secret>(namespace);
        let secret = secrets.get_opt(&format!("{}-members", cluster.name)).await?;
        self.members.start(&cluster, &secret.context("the Secret of the members is missing")?)?;

        let replicas = set.spec.replicas.unwrap_or_default();
        for ordinal in 0..replicas.unsigned_abs() {
            let name = format!("{}-{ordinal}", cluster.name);
            let mut pod = pod_of(&set, &set.spec.template, &name);
            let spec = pod.spec.get_or_insert_default();
            for template in set.spec.volume_claim_templates.iter().flatten() {
                let mut claim = template.clone();
                claim.metadata.name = Some(format!("{}-{name}", template.name_any()));
                self.create(namespace, &claim).await?;
                let source = json!({"claimName": claim.name_any()});
                let volume = json!({"name": template.name_any(), "persistentVolumeClaim": source});
                spec.volumes.get_or_insert_default().push(serde_json::from_value(volume)?);
            }
            let is_scheduled = Scenario::of(namespace) != Some(Scenario::Unschedulable);
            spec.node_name = is_scheduled.then(|| node_name(ordinal));
            let address = self.members.address(&cluster, ordinal);
            let status = if is_scheduled { running(MEMBER_CONTAINER, address) } else { pending() };
            self.start_pod(&pod, status).await?;
        }
        let status = json!({"observedGeneration": generation, "replicas": replicas});
        self.set_status::<StatefulSet>(namespace, &cluster.name, status).await
    }

    async fn run_archiver(&self, deployment: Deployment) -> anyhow::Result<()> {
        let generation = deployment.metadata.generation;
        let observed = deployment.status.as_ref().and_then(|status| status.observed_generation);
        if observed == generation {
            return Ok(());
        }
        let namespace = namespace_of(&deployment);
        let name = deployment.name_any();
        let pod_name = |generation: Option<i64>| format!("{name}-{}", generation.unwrap_or(0));
        if observed.is_some() {
            self.delete_pod(&namespace, &pod_name(observed)).await;
        }
        let pod = pod_of(&deployment, &deployment.spec.template, &pod_name(generation));
        self.start_pod(&pod, running(JOB_CONTAINER, Ipv4Addr::LOCALHOST.into())).await?;
        let status = json!({
            "observedGeneration": generation,
            "replicas": 1,
            "updatedReplicas": 1,
            "readyReplicas": 1,
            "availableReplicas": 1,
        });
        self.set_status::<Deployment>(&namespace, &name, status).await
    }

    async fn run_job(&self, job: Job) -> anyhow::Result<()> {
        if job.status.as_ref().is_some_and(|status| status.start_time.is_some()) {
            return Ok(());
        }
        let template = &job.spec.as_ref().context("the Job has no spec")?.template;
        let pod = pod_of(&job, template, &job_pod_name(&job));
        let report = report_of(&pod).context("the Job has no command")?;
        self.start_pod(&pod, terminated(&report)).await?;

        let now = Timestamp::now();
        let condition = |type_| json!({"type": type_, "status": "True", "lastTransitionTime": now});
        let mut status = if report.fault.is_some() {
            json!({"failed": 1, "conditions": [condition("FailureTarget"), condition("Failed")]})
        } else {
            let conditions = [condition("SuccessCriteriaMet"), condition("Complete")];
            json!({"succeeded": 1, "conditions": conditions, "completionTime": now})
        };
        status["startTime"] = json!(now);
        self.set_status::<Job>(&namespace_of(&job), &job.name_any(), status).await
    }

    async fn delete_job_pods(&self) {
        let mut events = pin!(self.watch::<Job>());
        while let Some(event) = events.next().await {
            if let Ok(Event::Delete(job)) = event {
                self.delete_pod(&namespace_of(&job), &job_pod_name(&job)).await;
            }
        }
    }

    async fn deliver_quota_files(&self) {
        let mut maps = pin!(self.watch::<ConfigMap>().applied_objects());
        while let Some(map) = maps.next().await {
            if let Ok(map) = map
                && let Some(name) = map.labels().get(CLUSTER_LABEL).cloned()
                && let Some(file) = map.data.as_ref().and_then(|data| data.get("quotas.yaml"))
            {
                let cluster = ClusterName { namespace: namespace_of(&map), name };
                self.members.quota_files.lock().insert(cluster, file.clone());
            }
        }
    }

    /// Reports the readiness of a member's pod, as its kubelet does after a crash or a restart.
    pub(crate) async fn set_ready(
        &self,
        cluster: &ClusterName,
        ordinal: u32,
        is_ready: bool,
    ) -> anyhow::Result<()> {
        let mut status = running(MEMBER_CONTAINER, self.members.address(cluster, ordinal));
        if !is_ready {
            let exit = json!({"terminated": {"exitCode": 137}});
            status["conditions"][0]["status"] = json!("False");
            status["containerStatuses"] = containers(MEMBER_CONTAINER, &exit);
        }
        let name = format!("{}-{ordinal}", cluster.name);
        self.set_status::<Pod>(&cluster.namespace, &name, status).await
    }

    pub(crate) fn api<K: Namespaced>(&self, namespace: &str) -> Api<K> {
        Api::namespaced(self.client.clone(), namespace)
    }

    /// Creates an object unless it exists.
    pub(crate) async fn create<K: Namespaced>(
        &self,
        namespace: &str,
        object: &K,
    ) -> anyhow::Result<()> {
        let created = self.api(namespace).create(&PostParams::default(), object).await;
        match created.map_err(anyhow::Error::from) {
            Err(error) if !is_status(&error, 409) => Err(error),
            _ => Ok(()),
        }
    }

    async fn start_pod(&self, pod: &Pod, status: Value) -> anyhow::Result<()> {
        let namespace = namespace_of(pod);
        self.create(&namespace, pod).await?;
        self.set_status::<Pod>(&namespace, &pod.name_any(), status).await
    }

    async fn delete_pod(&self, namespace: &str, name: &str) {
        // The operator ignores a leftover pod.
        let _ = self.api::<Pod>(namespace).delete(name, &DeleteParams::default()).await;
    }

    async fn set_status<K: Namespaced>(
        &self,
        namespace: &str,
        name: &str,
        status: Value,
    ) -> anyhow::Result<()> {
        let patch = Patch::Merge(json!({"status": status}));
        self.api::<K>(namespace).patch_status(name, &PatchParams::default(), &patch).await?;
        Ok(())
    }
}

fn is_status(error: &anyhow::Error, code: u16) -> bool {
    matches!(error.downcast_ref(), Some(kube::Error::Api(status)) if status.code == code)
}

fn namespace_of(object: &impl Resource) -> String {
    object.namespace().unwrap_or_default()
}

fn node_name(ordinal: u32) -> String {
    format!("node-{ordinal}")
}

/// The UID keeps the pod apart from the pod of an earlier Job with the same name.
fn job_pod_name(job: &Job) -> String {
    format!("job-{}", job.uid().unwrap_or_default())
}

fn pod_of(owner: &impl Namespaced, template: &PodTemplateSpec, name: &str) -> Pod {
    let mut metadata = template.metadata.clone().unwrap_or_default();
    metadata.name = Some(name.to_owned());
    metadata.namespace = owner.namespace();
    metadata.owner_references = owner.controller_owner_ref(&()).map(|owner| vec![owner]);
    let mut spec = template.spec.clone().unwrap_or_default();
    spec.node_name = Some(node_name(0));
    // No kubelet confirms the end of a deleted pod. The API server refuses a hook that outlasts the grace period.
    spec.termination_grace_period_seconds = Some(0);
    spec.containers.iter_mut().for_each(|container| container.lifecycle = None);
    Pod { metadata, spec: Some(spec), status: None }
}

fn containers(name: &str, state: &Value) -> Value {
    let is_ready = state.get("running").is_some();
    json!([{"name": name, "image": "", "imageID": "", "restartCount": 0, "ready": is_ready, "state": state}])
}

fn running(container: &str, address: IpAddr) -> Value {
    let now = Timestamp::now();
    json!({
        "phase": "Running",
        "podIP": address,
        "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": now}],
        "containerStatuses": containers(container, &json!({"running": {"startedAt": now}})),
    })
}

fn pending() -> Value {
    let unscheduled = json!({
        "type": "PodScheduled",
        "status": "False",
        "reason": "Unschedulable",
        "message": "0/3 nodes are available: 3 Insufficient memory.",
    });
    json!({"phase": "Pending", "conditions": [unscheduled]})
}

fn terminated(report: &Report) -> Value {
    let has_failed = report.fault.is_some();
    let exit = json!({
        "exitCode": i32::from(has_failed),
        "message": report.encode(),
        "finishedAt": Timestamp::now(),
    });
    json!({
        "phase": if has_failed { "Failed" } else { "Succeeded" },
        "containerStatuses": containers(JOB_CONTAINER, &json!({"terminated": exit})),
    })
}

/// Returns the report of the `quorate snapshot` command in a pod.
fn report_of(pod: &Pod) -> Option<Report> {
    let container = pod.spec.as_ref()?.containers.first()?;
    let args = container.args.as_ref()?;
    let is_dry_run = args.iter().any(|arg| arg.starts_with("--dry-run"));
    let is_in_doubt = Scenario::of(&namespace_of(pod)) == Some(Scenario::InDoubt);
    let owner = container.env.iter().flatten().find(|variable| variable.name == OWNER_VARIABLE);
    let cluster = owner.and_then(|owner| ClusterName::parse(owner.value.as_ref()?));

    let mut report = Report { revision: Some(REVISION), ..Report::default() };
    match args.get(1)?.as_str() {
        // The check of a target succeeds once it has reached the target, and finds no snapshot.
        "status" => return Some(Report::default()),
        "resume" if is_in_doubt => {
            report = Report::failure(Fault::Doubt, "two backups may be the newest");
            report.candidates = vec!["a.db".to_owned(), "b.db".to_owned()];
        }
        "resume" if is_dry_run => {
            let state = SavedState {
                id: "a.db".to_owned(),
                time_ms: Some(Timestamp::now().as_millisecond()),
                ..SavedState::default()
            };
            report.source = Some(state.id.clone());
            report.states = vec![state];
            report.cluster = Some(format!("{:x}", cluster_id(&cluster?)));
        }
        "save" => report.cluster = Some(format!("{:x}", cluster_id(&cluster?))),
        _ => {}
    }
    Some(report)
}
