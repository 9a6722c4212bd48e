//! Creates clusters from `production.yaml`, and watches their status.

use std::fmt;
use std::time::Duration;

use anyhow::Context as _;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use k8s_openapi::api::core::v1::{Namespace, Secret};
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ObjectMeta, PostParams};
use kube::runtime::reflector::store::Writer;
use kube::runtime::reflector::{ObjectRef, Store};
use kube::runtime::{WatchStreamExt as _, watcher};
use kube::{Api, Client, ResourceExt as _};
use serde_json::{Value, json};

use crate::wait_until;

const MANIFEST: &str = include_str!("../../../../operator/manifests/production.yaml");
/// The name of the cluster in the manifest.
const NAME: &str = "store";
pub(crate) const KEY_SECRET: &str = "backup-key";
/// The number of clusters whose objects are created at once.
const CONCURRENCY: usize = 32;

/// The behavior of the stand-ins for a cluster. The namespace of the cluster names its scenario.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Scenario {
    Idle,
    /// The cluster becomes ready. Then the network drops all packets to its members, whose pods stay ready.
    Unreachable,
    /// The pods of the members stay pending.
    Unschedulable,
    /// Each Job of `bootstrap.fromNewest` reports a doubt.
    InDoubt,
}

impl Scenario {
    pub(crate) const STUCK: [Self; 3] = [Self::Unreachable, Self::Unschedulable, Self::InDoubt];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Idle => "idle",
            Self::Unreachable => "unreachable",
            Self::Unschedulable => "unschedulable",
            Self::InDoubt => "in-doubt",
        }
    }

    pub(crate) fn of(namespace: &str) -> Option<Self> {
        let (name, _) = namespace.rsplit_once('-')?;
        Self::STUCK.into_iter().chain([Self::Idle]).find(|scenario| scenario.name() == name)
    }

    /// Returns the names of `count` clusters, each with a namespace of its own unless `share_namespace` is set.
    pub(crate) fn clusters(self, count: u32, share_namespace: bool) -> Vec<ClusterName> {
        let cluster = |index: u32| ClusterName {
            namespace: format!("{}-{}", self.name(), if share_namespace { 0 } else { index }),
            name: if share_namespace { format!("{NAME}{index}") } else { NAME.to_owned() },
        };
        (0..count).map(cluster).collect()
    }
}

#[derive(Clone, Debug, Hash, PartialEq, Eq)]
pub(crate) struct ClusterName {
    pub(crate) namespace: String,
    pub(crate) name: String,
}

impl ClusterName {
    /// Reads `NAMESPACE/NAME`.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (namespace, name) = text.split_once('/')?;
        Some(Self { namespace: namespace.to_owned(), name: name.to_owned() })
    }

    /// Returns the name of the user and the quota.
    fn application(&self) -> String {
        self.name.replace(NAME, "app")
    }
}

impl fmt::Display for ClusterName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.namespace, self.name)
    }
}

/// The latest state of all objects of one of the operator's kinds.
pub(crate) struct Statuses {
    resource: ApiResource,
    store: Store<DynamicObject>,
}

impl Statuses {
    fn watch(client: &Client, kind: &str) -> Self {
        let resource = resource(kind);
        let writer = Writer::new(resource.clone());
        let store = writer.as_reader();
        let api = Api::<DynamicObject>::all_with(client.clone(), &resource);
        let events = watcher(api, watcher::Config::default()).default_backoff();
        let events = events.modify(|object| object.managed_fields_mut().clear());
        tokio::spawn(events.reflect(writer).for_each(|_| std::future::ready(())));
        Self { resource, store }
    }

    /// Returns the status of an object, or `null`.
    pub(crate) fn get(&self, namespace: &str, name: &str) -> Value {
        self.read(namespace, name, Value::clone).unwrap_or_default()
    }

    /// Returns whether an object has a true condition of this type.
    pub(crate) fn is(&self, namespace: &str, name: &str, type_: &str) -> bool {
        let is_true = |status: &Value| {
            let mut conditions = status["conditions"].as_array().into_iter().flatten();
            conditions.any(|found| found["type"] == type_ && found["status"] == "True")
        };
        self.read(namespace, name, is_true) == Some(true)
    }

    fn read<T>(&self, namespace: &str, name: &str, read: impl Fn(&Value) -> T) -> Option<T> {
        let key = ObjectRef::new_with(name, self.resource.clone()).within(namespace);
        self.store.get(&key).map(|object| read(&object.data["status"]))
    }
}

fn resource(kind: &str) -> ApiResource {
    ApiResource::from_gvk(&GroupVersionKind::gvk("quorate.io", "v1alpha1", kind))
}

pub(crate) struct Fleet {
    client: Client,
    pub(crate) clusters: Statuses,
    pub(crate) schedules: Statuses,
    users: Statuses,
    quotas: Statuses,
}

impl Fleet {
    pub(crate) fn watch(client: &Client) -> Self {
        Self {
            client: client.clone(),
            clusters: Statuses::watch(client, "QuorateCluster"),
            schedules: Statuses::watch(client, "QuorateBackupSchedule"),
            users: Statuses::watch(client, "QuorateUser"),
            quotas: Statuses::watch(client, "QuorateQuota"),
        }
    }

    pub(crate) async fn create(&self, clusters: &[ClusterName]) -> anyhow::Result<()> {
        let created = stream::iter(clusters).map(|cluster| self.create_one(cluster));
        created.buffer_unordered(CONCURRENCY).try_collect().await
    }

    async fn create_one(&self, cluster: &ClusterName) -> anyhow::Result<()> {
        let namespace = Namespace { metadata: named(&cluster.namespace), ..Namespace::default() };
        let namespaces = Api::all(self.client.clone());
        unless_present(namespaces.create(&PostParams::default(), &namespace).await)?;
        let credentials = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"];
        self.create_secret(cluster, "backup-s3", &credentials).await?;
        self.create_key(cluster).await?;

        // With a namespace for each cluster, these replacements change nothing.
        let manifest = MANIFEST
            .replace(&format!(": {NAME}"), &format!(": {}", cluster.name))
            .replace("ame: app", &format!("ame: {}", cluster.application()));
        for object in serde_saphyr::from_multiple::<Value>(&manifest)? {
            let resource = resource(object["kind"].as_str().context("an object has no kind")?);
            let object: DynamicObject = serde_json::from_value(object)?;
            let api = Api::namespaced_with(self.client.clone(), &cluster.namespace, &resource);
            api.create(&PostParams::default(), &object).await?;
        }
        Ok(())
    }

    /// Gives a cluster a user with a Secret of the same name, and waits until that user works.
    pub(crate) async fn add_user(
        &self,
        cluster: &ClusterName,
        name: &str,
        timeout: Duration,
    ) -> anyhow::Result<Duration> {
        let resource = resource("QuorateUser");
        let spec = json!({"clusterRef": {"name": cluster.name}, "secretName": name});
        let user = DynamicObject::new(name, &resource).data(json!({"spec": spec}));
        let api = Api::namespaced_with(self.client.clone(), &cluster.namespace, &resource);
        api.create(&PostParams::default(), &user).await?;
        wait_until("a new user", timeout, async || {
            self.users.is(&cluster.namespace, name, "Enforced")
        })
        .await
    }

    pub(crate) async fn create_key(&self, cluster: &ClusterName) -> anyhow::Result<()> {
        self.create_secret(cluster, KEY_SECRET, &["key"]).await
    }

    async fn create_secret(
        &self,
        cluster: &ClusterName,
        name: &str,
        keys: &[&str],
    ) -> anyhow::Result<()> {
        let data = keys.iter().map(|key| ((*key).to_owned(), "unused".to_owned())).collect();
        let secret = Secret { metadata: named(name), string_data: Some(data), ..Secret::default() };
        let secrets = Api::namespaced(self.client.clone(), &cluster.namespace);
        unless_present(secrets.create(&PostParams::default(), &secret).await)
    }

    /// Returns whether the four objects of a cluster work, and its first backup is saved and checked.
    fn is_ready(&self, cluster: &ClusterName) -> bool {
        let ClusterName { namespace, name } = cluster;
        self.clusters.is(namespace, name, "Ready")
            && self.clusters.is(namespace, name, "Recoverable")
            && self.schedules.is(namespace, name, "Ready")
            && self.users.is(namespace, &cluster.application(), "Enforced")
            && self.quotas.is(namespace, &cluster.application(), "Enforced")
            && self.schedules.get(namespace, name).get("lastSuccess").is_some()
    }

    pub(crate) fn count_ready(&self, clusters: &[ClusterName]) -> usize {
        clusters.iter().filter(|cluster| self.is_ready(cluster)).count()
    }

    /// Waits for each cluster in turn. The error shows the status of a cluster that is late.
    pub(crate) async fn wait_ready(
        &self,
        clusters: &[ClusterName],
        timeout: Duration,
    ) -> anyhow::Result<()> {
        let mut waiting = clusters.iter().peekable();
        let waited = wait_until("the readiness of all clusters", timeout, async || {
            while waiting.next_if(|cluster| self.is_ready(cluster)).is_some() {}
            waiting.peek().is_none()
        });
        waited.await.map(drop).with_context(|| {
            let ready = self.count_ready(clusters);
            let late = waiting.next().map(|cluster| self.describe(cluster)).unwrap_or_default();
            format!("{ready} of {} clusters are ready; {late}", clusters.len())
        })
    }

    /// Returns the reason of the condition `Ready`, which shows that a scenario has the intended effect.
    pub(crate) fn unready_reason(&self, cluster: &ClusterName) -> String {
        let status = self.clusters.get(&cluster.namespace, &cluster.name);
        let mut conditions = status["conditions"].as_array().into_iter().flatten();
        let ready = conditions.find(|condition| condition["type"] == "Ready");
        ready.and_then(|ready| ready["reason"].as_str()).unwrap_or("no status").to_owned()
    }

    fn describe(&self, cluster: &ClusterName) -> String {
        let ClusterName { namespace, name } = cluster;
        format!(
            "{cluster} has this status:\ncluster: {}\nschedule: {}\nuser: {}\nquota: {}",
            self.clusters.get(namespace, name),
            self.schedules.get(namespace, name),
            self.users.get(namespace, &cluster.application()),
            self.quotas.get(namespace, &cluster.application()),
        )
    }
}

fn named(name: &str) -> ObjectMeta {
    ObjectMeta { name: Some(name.to_owned()), ..ObjectMeta::default() }
}

fn unless_present<T>(created: kube::Result<T>) -> anyhow::Result<()> {
    match created {
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
        result => Ok(result.map(drop)?),
    }
}
