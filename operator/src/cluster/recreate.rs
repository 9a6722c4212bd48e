//! Recreates a StatefulSet around its running pods, because its template for PVCs is immutable.
//!
//! The deletion orphans the pods and PVCs, so Kubernetes deletes none of them. If the operator stops before the
//! creation, the members keep serving, and the next plan creates the StatefulSet with the same pod template.

use k8s_openapi::api::apps::v1::StatefulSet;
use kube::api::{DeleteParams, ObjectMeta, PostParams, Preconditions};
use kube::runtime::wait::{await_condition, conditions};
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;

use super::build;
use super::decide::may_recreate_set;
use super::desired::Cluster;
use super::inventory::template_name;
use super::observe::{Objects, requested_bytes};
use super::observed::Observed;
use super::restore::claims::generation_of_set;
use crate::api::keys::{CLUSTER_UID_LABEL, PURPOSE};
use crate::api::metadata::CommonMetadata;
use crate::objects::reason;
use crate::values::hash;

fn purpose(cluster: &Cluster, common: &CommonMetadata) -> String {
    let purpose = format!("{} {}", cluster.storage_bytes, cluster.uid);
    if common.is_empty() { purpose } else { format!("{purpose} {}", hash(&json!(common))) }
}

/// Returns whether the next PVC would get an outdated size, owner or `commonMetadata`.
pub(super) fn is_outdated(cluster: &Cluster, common: &CommonMetadata, objects: &Objects) -> bool {
    let Some((set, claim)) = objects.set.as_ref().zip(objects.claim_template()) else {
        return false;
    };
    let is_matching = requested_bytes(claim) == Some(cluster.storage_bytes)
        && claim.labels().get(CLUSTER_UID_LABEL) == Some(&cluster.uid)
        && common.patch(&claim.metadata).is_none();
    !is_matching && set.annotations().get(PURPOSE) != Some(&purpose(cluster, common))
}

/// Returns whether the StatefulSet [is outdated](is_outdated), and can be recreated now.
///
/// # Errors
/// The API server would refuse the step, which therefore must not hold up other steps.
pub(super) async fn is_due(
    client: &Client,
    cluster: &Cluster,
    common: &CommonMetadata,
    objects: &Objects,
    observed: &Observed,
) -> Result<bool, String> {
    let Some(set) = objects.set.as_ref().filter(|_| is_outdated(cluster, common, objects)) else {
        return Ok(false);
    };
    // This only spares the dry runs. The decision checks it too.
    let is_safe = may_recreate_set(&cluster.wanted, observed);
    if !is_safe || set.metadata.deletion_timestamp.is_some() {
        return Ok(false);
    }
    let api: Api<StatefulSet> = Api::namespaced(client.clone(), &cluster.namespace);
    let tried = match api
        .create(
            &PostParams { dry_run: true, field_manager: None },
            &successor(cluster, common, set),
        )
        .await
    {
        // Validation and admission come before the conflict with the existing name.
        Err(kube::Error::Api(status)) if status.code == 409 => {
            api.delete(&cluster.name, &DeleteParams::orphan().dry_run()).await.map(drop)
        }
        result => result.map(drop),
    };
    tried.map(|()| true).map_err(|error| {
        format!(
            "new PVCs keep their old size and labels, because the StatefulSet cannot be recreated: {}",
            reason(&error)
        )
    })
}

pub(super) async fn recreate(
    client: &Client,
    cluster: &Cluster,
    common: &CommonMetadata,
    old: &StatefulSet,
) -> kube::Result<()> {
    let api: Api<StatefulSet> = Api::namespaced(client.clone(), &cluster.namespace);
    let same = Preconditions { uid: old.uid(), resource_version: old.resource_version() };
    api.delete(&cluster.name, &DeleteParams::orphan().preconditions(same)).await?;
    // If the watch fails, the creation reports a conflict.
    let _ = await_condition(
        api.clone(),
        &cluster.name,
        conditions::is_deleted(&old.uid().unwrap_or_default()),
    )
    .await;
    api.create(&PostParams::default(), &successor(cluster, common, old)).await.map(drop)
}

fn successor(cluster: &Cluster, common: &CommonMetadata, old: &StatefulSet) -> StatefulSet {
    let ObjectMeta { labels, annotations, .. } = old.metadata.clone();
    let metadata = ObjectMeta { labels, annotations, ..cluster.metadata(&cluster.name) };
    let mut new = StatefulSet { metadata, spec: old.spec.clone(), status: None };
    let template = template_name(generation_of_set(old));
    new.spec.volume_claim_templates =
        Some(vec![common.added_to(&build::claim(cluster, &template))]);
    new.annotations_mut().insert(PURPOSE.to_owned(), purpose(cluster, common));
    new
}
