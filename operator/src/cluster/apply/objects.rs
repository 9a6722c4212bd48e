//! Applies the Services, the PodDisruptionBudget, the NetworkPolicy and the Certificate, and patches pods and PVCs.
//!
//! The changes are independent. If one fails, the operator still makes the others, and reports the failure in the
//! status.

use futures_util::future::join_all;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, Secret};
use k8s_openapi::jiff::Timestamp;
use kube::api::{DynamicObject, Patch, PatchParams};
use kube::core::{ApiResource, GroupVersionKind};
use kube::{Api, Client, ResourceExt as _};
use serde_json::{Value, json};
use tracing::instrument;

use super::partitions::is_move_due;
use super::slow_disks::SlowDisks;
use crate::api::keys::{
    ADOPTED_FROM, CLUSTER_UID_LABEL, FORMER_CLUSTER, LEFT_SERVICE_ANNOTATION, LOST_NODE_ANNOTATION,
    MEMBER_ANNOTATION, MOVE_CLIENTS, NAMESPACE_ANNOTATION, QUOTA_BY_FLAG, QUOTA_RECORD,
    RELEASE_ANNOTATION, ROLLED_BACK_ANNOTATION, SERVING_LABEL, SWITCHES_ANNOTATION, TAG_ANNOTATION,
    VOLUME_FAILURE,
};
use crate::api::v1alpha1::{ConfigSwitches, OnDelete, TlsMode};
use crate::cluster::backend_quota;
use crate::cluster::children::{Children, LostNode, ordinal_of, release_note};
use crate::cluster::decide::release::NO_TAG;
use crate::cluster::desired::Cluster;
use crate::cluster::manifests::tls::{certificate, network_policy};
use crate::cluster::manifests::{narrowed_client_service, services_and_budget};
use crate::cluster::observed::Ordinal;
use crate::cluster::prepare::adopt::may_own;
use crate::cluster::state::Observation;
use crate::cluster::volume_failure::VolumeFailure;
use crate::context::MANAGER;
use crate::objects::{Find as _, belongs_to, delete_params, reason, to_apply};
use crate::owners::is_left_by;

/// Applies all objects, and returns a message for each failure.
#[instrument(name = "apply objects", skip_all)]
pub(crate) async fn apply(
    client: &Client,
    cluster: &Cluster,
    children: &Children,
    seen: &Observation,
    admits_clients: bool,
) -> Vec<String> {
    let Observation { observed, slow_disks, .. } = seen;
    let mut failures = Vec::new();
    // While the StatefulSet is being recreated, each PVC may still have a pod.
    let pods_without_set = cluster.desired.replicas.max(observed.disks());
    let pods = observed.set.as_ref().map_or(pods_without_set, |set| set.replicas);
    let has_service = observed.cluster_id.is_some() && admits_clients;
    let has_full_service = has_service && !slow_disks.narrows_service;
    let mut desired =
        services_and_budget(cluster, has_full_service, pods, &children.ports_in_play());
    desired.extend(
        (has_service && slow_disks.narrows_service).then(|| narrowed_client_service(cluster)),
    );
    desired.push(network_policy(cluster));
    let has_tls = cluster.spec.tls.mode != TlsMode::Disabled || cluster.ports.client.has_tls();
    if has_tls && !cluster.desired.is_refused {
        desired.push(certificate(cluster));
    }
    let adopts = children.set.is_some() || observed.disks() > 0;
    desired.iter_mut().for_each(|child| cluster.spec.common_metadata.add_to(child));
    let applied = desired.iter().map(|child| apply_child(client, cluster, child, adopts));
    failures.extend(join_all(applied).await.into_iter().filter_map(Result::err));
    failures.extend(label_pods(client, cluster, children, slow_disks).await.err());
    failures.extend(disconnect_cut_off(client, cluster, children, slow_disks).await.err());
    for claim in &children.claims {
        if let Some(patch) = claim_patch(cluster, claim, children, seen) {
            let gains_owner = patch["metadata"]["ownerReferences"][0].is_object();
            if gains_owner && !may_own(client, cluster).await.unwrap_or(false) {
                failures.push(format!("PVC {} has no owner yet", claim.name_any()));
                continue;
            }
            let claims: Api<PersistentVolumeClaim> =
                Api::namespaced(client.clone(), &cluster.namespace);
            let patched = claims
                .patch(&claim.name_any(), &PatchParams::default(), &Patch::Merge(&patch))
                .await;
            failures.extend(
                patched.err().map(|error| format!("disk {}: {}", claim.name_any(), reason(&error))),
            );
        }
    }
    failures
}

/// Labels the pods that leave the client Service or return to it. The returning pods come first, and a failure stops
/// the loop, so that no pod leaves before all others have returned.
async fn label_pods(
    client: &Client,
    cluster: &Cluster,
    children: &Children,
    slow_disks: &SlowDisks,
) -> Result<(), String> {
    let pods: Api<Pod> = Api::namespaced(client.clone(), &cluster.namespace);
    for (pod, serves) in slow_disks.relabelled(&children.pods) {
        let labels = json!({SERVING_LABEL: serves.to_string()});
        let annotations =
            json!({LEFT_SERVICE_ANNOTATION: (!serves).then(|| Timestamp::now().to_string())});
        let metadata = json!({"uid": pod.uid(), "labels": labels, "annotations": annotations});
        let patch = Patch::Merge(json!({"metadata": metadata}));
        match pods.patch(&pod.name_any(), &PatchParams::default(), &patch).await {
            Ok(_) => {}
            // The pod is gone or has another UID, and its successor starts in the Service.
            Err(kube::Error::Api(status)) if [404, 409, 422].contains(&status.code) => {}
            Err(error) => return Err(format!("Pod {}: {}", pod.name_any(), reason(&error))),
        }
    }
    Ok(())
}

/// Asks the members that a [partition](super::partitions) has cut off to move their clients.
async fn disconnect_cut_off(
    client: &Client,
    cluster: &Cluster,
    children: &Children,
    slow_disks: &SlowDisks,
) -> Result<(), String> {
    let is_due = |pod: &&Pod| {
        ordinal_of(&pod.name_any()).is_some_and(|ordinal| slow_disks.cut_off.contains(&ordinal))
            && is_move_due(pod, cluster.spec.service.drain_s(), Timestamp::now())
    };
    for pod in children.pods.iter().filter(is_due) {
        let name = pod.name_any();
        match ask_to_move_clients(client, pod).await {
            Ok(()) => tracing::info!(pod = name, "a cut-off member was asked to move its clients"),
            // The pod is gone or has another UID, so its clients have left.
            Err(kube::Error::Api(status)) if [404, 409, 422].contains(&status.code) => {}
            Err(error) => return Err(format!("Pod {name}: {}", reason(&error))),
        }
    }
    Ok(())
}

/// Changes the annotation that the kubelet shows to the member as a file.
pub(crate) async fn ask_to_move_clients(client: &Client, pod: &Pod) -> kube::Result<()> {
    annotate_pod(client, pod, MOVE_CLIENTS, &Timestamp::now().to_string()).await
}

/// Sets an annotation on this pod, but not on a successor with the same name.
pub(crate) async fn annotate_pod(
    client: &Client,
    pod: &Pod,
    key: &str,
    value: &str,
) -> kube::Result<()> {
    let pods: Api<Pod> = Api::namespaced(client.clone(), &pod.namespace().unwrap_or_default());
    let metadata = json!({"uid": pod.uid(), "annotations": {key: value}});
    let patch = Patch::Merge(json!({"metadata": metadata}));
    pods.patch(&pod.name_any(), &PatchParams::default(), &patch).await.map(drop)
}

/// Applies an object, or deletes it if the manifest has neither `spec` nor `data`. With `adopts`, an object that an
/// earlier cluster of this name has orphaned counts as this cluster's own.
pub(crate) async fn apply_child(
    client: &Client,
    cluster: &Cluster,
    child: &Value,
    adopts: bool,
) -> Result<(), String> {
    let kind = child["kind"].as_str().unwrap_or_default();
    let api_version = child["apiVersion"].as_str().unwrap_or_default();
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, kind));
    let name = child["metadata"]["name"].as_str().unwrap_or_default();
    let api: Api<DynamicObject> =
        Api::namespaced_with(client.clone(), &cluster.namespace, &resource);
    let failure = |error: kube::Error| match &error {
        kube::Error::Api(status) if status.code == 404 && kind == "Certificate" => {
            "tls.mode CertManager needs cert-manager; install it, or set tls.mode to Operator"
                .to_owned()
        }
        _ => format!("{kind} {name}: {}", reason(&error)),
    };
    let is_own = |found: &DynamicObject| {
        belongs_to(found, &cluster.uid) || adopts && is_left_by(&cluster.name, found)
    };
    if child["spec"].is_null() && child["data"].is_null() {
        // An unused kind may be unknown to the API server, or forbidden to the operator.
        let own = api.get(name).await.ok().filter(is_own);
        let Some(uid) = own.and_then(|own| own.uid()) else { return Ok(()) };
        return api.delete_opt(name, &delete_params(&uid, None)).await.map(drop).map_err(failure);
    }
    let found = api.find(name).await.map_err(failure)?;
    if found.as_ref().is_some_and(|found| !is_own(found)) {
        return Err(format!(
            "{kind} {name} belongs to something else; give the cluster another name"
        ));
    }
    if kind == "Certificate" && found.is_none() {
        check_issued_secret(client, &cluster.namespace, name).await?;
    }
    let Some(desired) = to_apply(child.clone(), found.as_ref()) else { return Ok(()) };
    if found.is_some() && !may_own(client, cluster).await.map_err(failure)? {
        return Ok(());
    }
    let params = PatchParams::apply(MANAGER).force();
    api.patch(name, &params, &Patch::Apply(&desired)).await.map(drop).map_err(failure)
}

/// Refuses a new Certificate whose Secret holds other data, which cert-manager would overwrite.
///
/// cert-manager names the Certificate in each Secret that it writes. That Secret outlives a deleted cluster.
async fn check_issued_secret(client: &Client, namespace: &str, name: &str) -> Result<(), String> {
    const ISSUED_FOR: &str = "cert-manager.io/certificate-name";
    let secrets: Api<Secret> = Api::namespaced(client.clone(), namespace);
    let found = secrets.find_metadata(name).await;
    match found.map_err(|error| format!("Secret {name}: {}", reason(&error)))? {
        Some(secret) if secret.annotations().get(ISSUED_FOR).is_none_or(|it| it != name) => {
            Err(format!(
                "cert-manager would overwrite the Secret {name}, which it did not issue for this cluster; give the \
                 cluster another name, or delete the Secret if nothing needs it"
            ))
        }
        _ => Ok(()),
    }
}

/// Returns the patch that updates the owner, the labels and the annotations of a PVC, if any of them differs.
pub(crate) fn claim_patch(
    cluster: &Cluster,
    claim: &PersistentVolumeClaim,
    children: &Children,
    seen: &Observation,
) -> Option<Value> {
    let mut patch = json!({"metadata": {}});
    let made_by = claim.labels().get(CLUSTER_UID_LABEL);
    let is_own = made_by == Some(&cluster.uid);
    if !is_own && (cluster.adopts.is_none() || made_by != cluster.adopts.as_ref()) {
        return None;
    }
    if !is_own {
        patch["metadata"]["labels"] = json!({CLUSTER_UID_LABEL: cluster.uid, FORMER_CLUSTER: null});
        patch["metadata"]["annotations"] = json!({ADOPTED_FROM: made_by});
    }
    let is_deleted_with_cluster = cluster.spec.storage.on_delete == OnDelete::Delete;
    let owned_by_cluster = claim.owner_references().iter().any(|owner| owner.uid == cluster.uid);
    if is_deleted_with_cluster != owned_by_cluster {
        let owners = if is_deleted_with_cluster { json!([cluster.owner()]) } else { json!([]) };
        patch["metadata"]["ownerReferences"] = owners;
    }
    for (key, value) in annotations(cluster, ordinal_of(&claim.name_any())?, children, seen) {
        if claim.annotations().get(key) != value.as_ref() {
            patch["metadata"]["annotations"][key] = json!(value);
        }
    }
    if patch == json!({"metadata": {}}) {
        return None;
    }
    patch["metadata"]["uid"] = json!(claim.uid());
    Some(patch)
}

/// Returns the annotations of a PVC for which this observation has evidence. `None` removes an annotation.
fn annotations(
    cluster: &Cluster,
    ordinal: Ordinal,
    children: &Children,
    seen: &Observation,
) -> Vec<(&'static str, Option<String>)> {
    let observed = &seen.observed;
    let quota = backend_quota::record(cluster, children, seen);
    let mut annotations = Vec::from_iter(quota.map(|record| (QUOTA_RECORD, Some(record))));
    let Some(pod) = observed.pods.get(&ordinal) else { return annotations };
    let lost = children.lost_nodes.get(&cluster.pod_name(ordinal));
    let mark = seen.rolled_back.get(&ordinal).map(|mark| mark.text().to_owned());
    annotations.extend([
        (LOST_NODE_ANNOTATION, lost.map(LostNode::annotation)),
        (ROLLED_BACK_ANNOTATION, mark),
        (VOLUME_FAILURE, seen.outages.volume_failures.get(&ordinal).map(VolumeFailure::annotation)),
    ]);
    // Only a response from the member proves that its data is on this PVC, and that this image can read the data.
    if let Some(report) = observed.member(ordinal).and_then(|member| observed.report(member)) {
        annotations.push((MEMBER_ANNOTATION, Some(report.member.to_string())));
        annotations.push((TAG_ANNOTATION, pod.tag.clone()));
        if let Some(Some(release)) = seen.stores.releases.get(&ordinal) {
            let tag = pod.tag.as_deref().unwrap_or(NO_TAG);
            annotations.push((RELEASE_ANNOTATION, release_note(*release, tag)));
        }
        let namespace = observed.copied_from.as_ref().unwrap_or(&cluster.namespace);
        annotations.push((NAMESPACE_ANNOTATION, Some(namespace.clone())));
        let has_switches = cluster.switches != ConfigSwitches::default();
        annotations
            .push((SWITCHES_ANNOTATION, has_switches.then(|| json!(cluster.switches).to_string())));
        let needs_flag = seen.stores.without_quota_file.contains(&ordinal);
        annotations.push((QUOTA_BY_FLAG, needs_flag.then(|| "true".to_owned())));
        let ports = children.ports(ordinal).labels();
        annotations.extend(ports.map(|(key, value)| (key, value.map(str::to_owned))));
    }
    annotations
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use http::{Method, Request, Response};
    use kube::client::Body;

    use super::*;
    use crate::cluster::manifests::tests::object;
    use crate::cluster::prepare::validate::{Limits, validate};

    #[tokio::test]
    async fn refused_object_keeps_no_other_from_being_applied() {
        let patches = Arc::new(AtomicUsize::new(0));
        let seen = Arc::clone(&patches);
        let server = tower::service_fn(move |request: Request<Body>| {
            let refusal = match *request.method() {
                Method::GET => Some((404, "not found")),
                _ if seen.fetch_add(1, Ordering::Relaxed) == 0 => Some((403, "not allowed")),
                _ => None,
            };
            async move {
                let mut response = Response::new(request.into_body());
                if let Some((code, message)) = refusal {
                    let status = json!({"status": "Failure", "message": message, "code": code});
                    *response.body_mut() = Body::from(status.to_string().into_bytes());
                    *response.status_mut() = code.try_into().unwrap();
                }
                Ok::<_, Infallible>(response)
            }
        });
        let cluster = validate(&object(), Limits::default());
        let seen = Observation::default();
        let client = Client::new(server, "default");
        let failures = apply(&client, &cluster, &Children::default(), &seen, false).await;
        assert!(
            matches!(&failures[..], [failure] if failure.ends_with("not allowed")),
            "{failures:?}"
        );
        assert_eq!(
            patches.load(Ordering::Relaxed),
            services_and_budget(&cluster, false, 3, &[]).len()
        );
    }

    #[tokio::test]
    async fn foreign_secret_gets_no_certificate() {
        let cluster = validate(&object(), Limits::default());
        let mut child = certificate(&cluster);
        child["spec"] = json!({});
        for (issued_for, is_applied) in [("", false), ("other", false), ("demo-server", true)] {
            let server = tower::service_fn(move |request: Request<Body>| async move {
                let key =
                    if issued_for.is_empty() { "a" } else { "cert-manager.io/certificate-name" };
                let (code, reply) = match request.method() {
                    _ if request.uri().path().contains("/secrets/") => {
                        (200, json!({"metadata": {"annotations": {key: issued_for}}}))
                    }
                    &Method::GET => (404, json!({"status": "Failure", "code": 404})),
                    _ if is_applied => (200, json!({"metadata": {}})),
                    _ => panic!("the Certificate was applied"),
                };
                Response::builder().status(code).body(Body::from(reply.to_string().into_bytes()))
            });
            let result =
                apply_child(&Client::new(server, "default"), &cluster, &child, false).await;
            assert_eq!(result.is_ok(), is_applied, "{result:?}");
        }
    }

    #[tokio::test]
    async fn deleted_cluster_takes_no_orphan_back() {
        let cluster = validate(&object(), Limits::default());
        let child = services_and_budget(&cluster, true, 3, &[]).remove(0);
        let mut orphan = child.clone();
        orphan["metadata"]["ownerReferences"].take();
        let server = tower::service_fn(move |request: Request<Body>| {
            assert_eq!(request.method(), Method::GET);
            let deleted =
                json!({"metadata": {"uid": "", "deletionTimestamp": "2026-01-01T00:00:00Z"}});
            let body =
                if request.uri().path().contains("quorateclusters") { &deleted } else { &orphan };
            std::future::ready(Response::builder().body(Body::from(body.to_string().into_bytes())))
        });
        assert_eq!(
            apply_child(&Client::new(server, "default"), &cluster, &child, true).await,
            Ok(())
        );
    }
}
