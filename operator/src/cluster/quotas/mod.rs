//! Keeps the quota file of a cluster, and reports the usage in each `QuorateQuota`.
//!
//! ```text
//! QuorateQuota objects -> ConfigMap NAME-quotas -> quotas.yaml in each pod's --start-dir -> Insight.Quotas -> status
//! ```
//!
//! This reconcile has its own controller, so that a missing CRD or permission cannot disturb the cluster's reconcile.
//!
//! The condition `Enforced` relies on the quotas that each member reports every 30 s. A change of the object, of a pod
//! or of the ConfigMap invalidates those reports.

mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;

use self::rules::{QuotaReply, Unenforced};
use super::apply::objects::{annotate_pod, apply_child};
use super::children::Children;
use super::desired::Cluster;
use super::prepare::validate::{Limits, validate};
use super::secure::Security;
use super::state::Subject;
use super::{manifests, observe};
use crate::api::keys::QUOTA_VERSION;
use crate::api::times::AnyTime;
use crate::api::v1alpha1::{QuorateCluster, QuorateQuota, QuotaStatus};
use crate::cache::Pass;
use crate::member_client::Members;
use crate::objects::{Find as _, belongs_to, find_for_cluster};
use crate::queue::{Key, Next};

/// The pause while a member has an older file.
const WHILE_LOADING: Duration = Duration::from_secs(3);
/// The time between two reports of the usage.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);

/// Brings the quotas of one cluster to its members. A cluster that never had a quota gets no ConfigMap.
///
/// # Errors
/// The API server did not respond. The controller requeues the cluster.
pub(crate) async fn reconcile_pass(pass: &Pass, key: &Key, uid: &str) -> kube::Result<Next> {
    let client = &pass.context.client;
    let (namespace, name) = key;

    // Observe: without quotas, only a file of former quotas needs work.
    let Some(quotas) = list(client, namespace, name).await? else {
        return Ok(Next::Event);
    };
    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), namespace);
    // `apply_child` sends the same request, so a cached reconcile reads the ConfigMap only once.
    let map = maps.find(&manifests::quotas_name(name)).await?;
    let has_file = map.is_some_and(|map| belongs_to(&map, uid));
    if quotas.is_empty() && !has_file {
        return Ok(Next::Event);
    }
    let clusters: Api<QuorateCluster> = Api::namespaced(client.clone(), namespace);
    let found = clusters.get_opt(name).await?;
    let Some(object) = found.filter(|it| it.metadata.deletion_timestamp.is_none()) else {
        return Ok(Next::Poll(REFRESH_INTERVAL));
    };
    let children = observe::children(client, &object).await?;
    let cluster = validate(&object, Limits::of(&children, &object.uid().unwrap_or_default()));

    // Apply: write the file, and have the kubelets deliver it.
    let entries = rules::entries(&quotas);
    let file = rules::file(&entries);
    let map = object.spec.common_metadata.added_to(&manifests::quota_file(&cluster, &file));
    let written = apply_child(client, &cluster, &map, children.set.is_some()).await;
    let unwritten = written.err().map(|message| Unenforced { reason: "FileNotWritten", message });
    let subject = Subject { object, children, cluster };
    let Subject { children, cluster, .. } = &subject;
    let members = Security::load_without_users(&pass.context, &subject).await?.connect(children);
    let replies = ask(cluster, children, &members).await;
    let version = rules::file_version(&file);
    let is_loading = unwritten.is_none() && hasten(client, children, &replies, &version).await;

    // Report.
    let now = Timestamp::now();
    for (quota, entry) in quotas.iter().zip(&entries) {
        let status = match (entry, &unwritten) {
            (Err(why), _) | (_, Some(why)) => rules::unenforced(quota, why, now),
            (Ok(entry), None) => rules::status(cluster, quota, entry, &replies, now),
        };
        if !has_same_state(quota, &status) {
            pass.end_if_cached().await;
        }
        pass.allow_figures();
        write_status(client, quota, status).await;
    }
    let is_done = quotas.is_empty() && unwritten.is_none();
    Ok(match (is_loading, is_done) {
        (true, _) => Next::Poll(WHILE_LOADING),
        (false, true) => Next::Event,
        (false, false) => Next::Poll(REFRESH_INTERVAL),
    })
}

/// Returns whether a status differs from the stored one at most by the usage.
fn has_same_state(quota: &QuorateQuota, new: &QuotaStatus) -> bool {
    let state =
        |it: &QuotaStatus| QuotaStatus { keys: None, bytes: None, used: None, ..it.clone() };
    quota.status.as_ref().map(state) == Some(state(new))
}

/// Reports the quotas of a cluster that does not exist.
pub(crate) async fn report_missing(
    client: &Client,
    namespace: &str,
    name: &str,
) -> kube::Result<()> {
    let message = format!("there is no QuorateCluster {name:?} in this namespace");
    let why = Unenforced { reason: "NoCluster", message };
    for quota in list(client, namespace, name).await?.unwrap_or_default() {
        write_status(client, &quota, rules::unenforced(&quota, &why, Timestamp::now())).await;
    }
    Ok(())
}

/// Returns the quotas of a cluster, the oldest first. Returns `None` with the RBAC rules of an older release.
async fn list(
    client: &Client,
    namespace: &str,
    name: &str,
) -> kube::Result<Option<Vec<QuorateQuota>>> {
    let api: Api<QuorateQuota> = Api::namespaced(client.clone(), namespace);
    let mut quotas = match find_for_cluster(&api, name).await {
        // The CRD is not installed.
        Err(kube::Error::Api(status)) if status.code == 404 => Vec::new(),
        Err(kube::Error::Api(status)) if status.code == 403 => return Ok(None),
        result => result?.items,
    };
    quotas
        .retain(|it| it.spec.cluster_ref.name == name && it.metadata.deletion_timestamp.is_none());
    quotas.sort_by_key(|quota| (quota.creation_timestamp(), quota.name_any()));
    Ok(Some(quotas))
}

/// Asks every member that exists or should exist.
async fn ask(
    cluster: &Cluster,
    children: &Children,
    members: &Members,
) -> BTreeMap<String, QuotaReply> {
    let desired = if cluster.desired.hibernated { 0 } else { cluster.desired.replicas };
    let ordinals = BTreeSet::from_iter((0..desired).chain(members.keys().copied()));
    let mut replies = BTreeMap::new();
    for ordinal in ordinals {
        let name = cluster.pod_name(ordinal);
        let pod = children.pods.iter().find(|pod| pod.name_any() == name);
        let reply = match members.get(&ordinal) {
            None => QuotaReply::Silent("the pod does not run".to_owned()),
            Some(Err(why)) => QuotaReply::Silent(why.clone()),
            Some(Ok(member)) => match member.quotas().await {
                Ok(reply) if pod.is_some_and(|pod| mounts_file(cluster, pod)) => {
                    QuotaReply::Loaded(reply)
                }
                Ok(_) => QuotaReply::NotMounted,
                Err(status) => QuotaReply::Silent(status.message().to_owned()),
            },
        };
        replies.insert(name, reply);
    }
    replies
}

fn mounts_file(cluster: &Cluster, pod: &Pod) -> bool {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let sources =
        volumes.filter_map(|volume| volume.projected.as_ref()?.sources.as_ref()).flatten();
    let mut maps = sources.filter_map(|source| source.config_map.as_ref());
    maps.any(|map| map.name == manifests::quotas_name(&cluster.name))
}

/// Annotates the pods whose members have another file. Returns whether there are any.
///
/// A kubelet updates the volumes of a changed pod at once, and those of other pods after about a minute.
async fn hasten(
    client: &Client,
    children: &Children,
    replies: &BTreeMap<String, QuotaReply>,
    version: &str,
) -> bool {
    let is_outdated = |pod: &&Pod| match replies.get(&pod.name_any()) {
        Some(QuotaReply::Loaded(reply)) => {
            reply.file_version != version && reply.file_error.is_empty()
        }
        _ => false,
    };
    let outdated = Vec::from_iter(children.pods.iter().filter(is_outdated));
    for pod in &outdated {
        if pod.annotations().get(QUOTA_VERSION).is_some_and(|known| known == version) {
            continue;
        }
        // Ignore a failure, which only delays the file.
        let _ = annotate_pod(client, pod, QUOTA_VERSION, version).await;
    }
    !outdated.is_empty()
}

/// Writes a status if it has changed. The next reconcile repeats a failed write.
async fn write_status(client: &Client, quota: &QuorateQuota, status: QuotaStatus) {
    if quota.status.as_ref() == Some(&status) {
        return;
    }
    let api: Api<AnyTime<QuorateQuota>> =
        Api::namespaced(client.clone(), &quota.namespace().unwrap_or_default());
    let patch =
        json!({"metadata": {"resourceVersion": quota.resource_version()}, "status": status});
    let name = quota.name_any();
    if let Err(error) = api.patch_status(&name, &PatchParams::default(), &Patch::Merge(patch)).await
    {
        tracing::info!(name, %error, "the status of a quota was not written");
    }
}
