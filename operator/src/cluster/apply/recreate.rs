//! Recreates a StatefulSet around its running pods, because its template for PVCs is immutable.
//!
//! The deletion orphans the pods and PVCs, so Kubernetes deletes none of them. If the operator stops before the
//! creation, the members keep serving, and the next plan creates the StatefulSet with the same pod template.

use k8s_openapi::api::apps::v1::StatefulSet;
use kube::api::{DeleteParams, PostParams, Preconditions};
use kube::runtime::wait::{await_condition, conditions};
use kube::{Api, Client, ResourceExt as _};

use crate::cluster::children::Children;
use crate::cluster::decide::may_recreate_set;
use crate::cluster::desired::Cluster;
use crate::cluster::manifests::successor::{is_outdated, successor};
use crate::cluster::observed::Observed;
use crate::objects::reason;

/// Returns whether the StatefulSet [is outdated](is_outdated), and can be recreated now.
///
/// # Errors
/// The API server would refuse the step, which therefore must not hold up other steps.
pub(crate) async fn is_due(
    client: &Client,
    cluster: &Cluster,
    children: &Children,
    observed: &Observed,
) -> Result<bool, String> {
    let Some(set) = children.set.as_ref().filter(|_| is_outdated(cluster, children)) else {
        return Ok(false);
    };
    // `decide` checks this too. Checking here only avoids needless dry runs.
    let is_safe = may_recreate_set(&cluster.desired, observed);
    if !is_safe || set.metadata.deletion_timestamp.is_some() {
        return Ok(false);
    }
    let api: Api<StatefulSet> = Api::namespaced(client.clone(), &cluster.namespace);
    let tried = match api
        .create(&PostParams { dry_run: true, field_manager: None }, &successor(cluster, set))
        .await
    {
        // The API server validates and admits an object before it checks the name. So a conflict means that the new
        // StatefulSet is acceptable.
        Err(kube::Error::Api(status)) if status.code == 409 => {
            api.delete(&cluster.name, &DeleteParams::orphan().dry_run()).await.map(drop)
        }
        result => result.map(drop),
    };
    tried.map(|()| true).map_err(|error| {
        format!(
            "new PVCs keep their old size, class and labels, because the StatefulSet cannot be recreated: {}",
            reason(&error)
        )
    })
}

pub(crate) async fn recreate(
    client: &Client,
    cluster: &Cluster,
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
    api.create(&PostParams::default(), &successor(cluster, old)).await.map(drop)
}
