//! Takes over the objects that a restore or `kubectl delete --cascade=orphan` left without an owner.
//!
//! | object | from this namespace | copied from another namespace |
//! |---|---|---|
//! | Secrets | adopted | adopted and emptied, so that the copy gets its own CAs |
//! | ConfigMaps | adopted | deleted |
//! | StatefulSet and pods | adopted; no pod restarts | deleted, because they name the hosts of the original |
//!
//! Only ownerless objects with the cluster's label change, and no PVC is deleted. [`apply`](super::apply) relabels the
//! PVCs afterwards, which ends the adoption. So an interrupted adoption starts over.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret};
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, Client, Resource, ResourceExt as _};
use serde_json::{Value, json};

use super::desired::Cluster;
use super::observe::{Objects, is_pod_of};
use super::security::certificates::OWN_SECRETS;
use crate::api::cluster::QuorateCluster;
use crate::api::keys::{
    ADOPT_CLAIMS, ADOPTED_FROM, CLUSTER_LABEL, CLUSTER_UID_LABEL, NAMESPACE_ANNOTATION,
    SEPARATE_COPY,
};
use crate::objects::{delete_exactly, is_left_by, is_orphan};

/// Returns whether a cluster may become the owner of an orphan that was read before this call.
///
/// `kubectl delete --cascade=orphan` may have started during this reconcile. It marks the cluster before it orphans any
/// object. Kubernetes would delete an object that got this owner back.
pub(super) async fn may_own(client: &Client, cluster: &Cluster) -> kube::Result<bool> {
    let api: Api<QuorateCluster> = Api::namespaced(client.clone(), &cluster.namespace);
    let found = api.get_metadata_opt(&cluster.name).await?.map(|found| found.metadata);
    Ok(found
        .is_some_and(|it| it.uid.as_ref() == Some(&cluster.uid) && it.deletion_timestamp.is_none()))
}

/// Returns the other namespace in which the members last ran, according to the objects.
pub(super) fn origin(cluster: &Cluster, objects: &Objects) -> Option<String> {
    let of_set = objects.orphaned_set.as_ref().and_then(|set| {
        let containers = &set.spec.template.spec.as_ref()?.containers;
        let mut args = containers.iter().flat_map(|container| container.args.iter().flatten());
        // The host is SERVICE.NAMESPACE.svc.
        args.find_map(|arg| arg.strip_prefix("--join=")?.split('.').nth(1))
    });
    let of_claims = || {
        objects
            .claims
            .iter()
            .find_map(|claim| Some(claim.annotations().get(NAMESPACE_ANNOTATION)?.as_str()))
    };
    of_set.or_else(of_claims).filter(|origin| *origin != cluster.namespace).map(str::to_owned)
}

/// Lets `separate-copy` imply `adopt-claims`. Either annotation may be left from an earlier restore, so the PVCs decide.
pub(super) fn with_request_of_copy(
    mut object: QuorateCluster,
    objects: &Objects,
) -> QuorateCluster {
    let is_maker = |uid: &&String| {
        objects.claims.iter().any(|claim| claim.labels().get(CLUSTER_UID_LABEL) == Some(uid))
    };
    if let Some(uid) = object.annotations().get(SEPARATE_COPY).filter(is_maker).cloned() {
        object.annotations_mut().insert(ADOPT_CLAIMS.to_owned(), uid);
    }
    object
}

/// Returns whether `separate-copy` names the cluster from which these PVCs came, and not that of an earlier copy.
pub(super) fn is_separation_asked(object: &QuorateCluster, objects: &Objects) -> bool {
    let mut formers =
        objects.claims.iter().filter_map(|claim| claim.annotations().get(ADOPTED_FROM));
    formers.any(|uid| Some(uid) == object.annotations().get(SEPARATE_COPY))
}

/// Adopts objects if their PVCs are the cluster's own, or if a user has named them.
///
/// Returns whether the reconcile must start over, because objects have changed.
pub(super) async fn adopt(
    client: &Client,
    cluster: &Cluster,
    objects: &Objects,
) -> kube::Result<bool> {
    let makers = || objects.claims.iter().filter_map(|claim| claim.labels().get(CLUSTER_UID_LABEL));
    let is_asked = makers().any(|uid| *uid != cluster.uid && Some(uid) == cluster.adopts.as_ref());
    let is_own = objects.orphaned_set.is_some() && makers().any(|uid| *uid == cluster.uid);
    if objects.set.is_some() || !is_asked && !is_own {
        return Ok(false);
    }
    if !may_own(client, cluster).await? {
        return Ok(true);
    }
    let (name, namespace, is_copy) =
        (&cluster.name, &cluster.namespace, origin(cluster, objects).is_some());
    let secrets: Api<Secret> = Api::namespaced(client.clone(), namespace);
    for suffix in OWN_SECRETS {
        let found = secrets.get_opt(&format!("{name}-{suffix}")).await?;
        let Some(secret) = found.filter(|found| is_left_by(name, found)) else { continue };
        let keys = secret.data.iter().flatten().filter(|_| is_copy);
        let emptied: serde_json::Map<_, _> =
            keys.map(|(key, _)| (key.clone(), json!(""))).collect();
        own(&secrets, &secret, cluster.owner(), json!({"data": emptied})).await?;
    }
    let mut has_changed = false;
    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), namespace);
    for map in [cluster.seed_name(), cluster.recovery_name()] {
        if let Some(map) = maps.get_opt(&map).await?.filter(|found| is_left_by(name, found)) {
            has_changed = true;
            match is_copy {
                true => delete_exactly(&maps, &map).await?,
                false => drop(own(&maps, &map, cluster.owner(), json!({})).await?),
            }
        }
    }
    if let Some(set) = &objects.orphaned_set {
        has_changed = true;
        let sets: Api<StatefulSet> = Api::namespaced(client.clone(), namespace);
        match is_copy {
            true => delete_exactly(&sets, set).await?,
            false => drop(own(&sets, set, cluster.owner(), json!({})).await?),
        }
    }
    if is_copy {
        // The next StatefulSet would adopt these pods.
        let pods: Api<Pod> = Api::namespaced(client.clone(), namespace);
        let found =
            pods.list(&ListParams::default().labels(&format!("{CLUSTER_LABEL}={name}"))).await?;
        for pod in found.iter().filter(|pod| is_orphan(*pod) && is_pod_of(name, &pod.name_any())) {
            delete_exactly(&pods, pod).await?;
        }
    }
    Ok(has_changed)
}

/// Sets the owner together with `patch`, unless the object has changed since it was read.
pub(super) async fn own<K>(
    api: &Api<K>,
    object: &K,
    owner: Value,
    mut patch: Value,
) -> kube::Result<K>
where
    K: Resource + Clone + std::fmt::Debug + serde::de::DeserializeOwned,
{
    patch["metadata"] =
        json!({"resourceVersion": object.resource_version(), "ownerReferences": [owner]});
    api.patch(&object.name_any(), &PatchParams::default(), &Patch::Merge(patch)).await
}
