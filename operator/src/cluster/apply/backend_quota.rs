//! Writes the [quota](crate::cluster::backend_quota) into the ConfigMap that the members see as a file.
//!
//! The ConfigMap only mirrors the spec and the records on the PVCs, so its deletion loses nothing. A member keeps its last
//! quota while the file is missing, and the next reconcile creates the ConfigMap again. So an idle cluster spends no request
//! on polling it.

use kube::{Client, ResourceExt as _};

use super::objects::{annotate_pod, apply_child};
use crate::api::keys::{DELIVERED_QUOTA, HASHED_QUOTA};
use crate::cluster::backend_quota::reported_by;
use crate::cluster::children::{Children, ordinal_of};
use crate::cluster::desired::Cluster;
use crate::cluster::manifests;
use crate::cluster::state::Observation;

/// Returns whether the operator keeps the ConfigMap now.
///
/// An invalid quota leaves the last valid one in place. And until a user has asked for the adoption of a deleted cluster,
/// its pods may still run, and must not get the quota of this spec.
fn keeps_file(cluster: &Cluster, children: &Children) -> bool {
    cluster.quota.bytes > 0 && !children.awaits_adoption(&cluster.uid)
}

/// Writes the file, and has the kubelets deliver it.
///
/// Members of release 0.8 ignore the file. It is current for them too, so that it never has an outdated value in a
/// rolling update from or to that release.
///
/// # Errors
/// The ConfigMap was not written.
pub(super) async fn deliver(
    client: &Client,
    cluster: &Cluster,
    children: &Children,
    seen: &Observation,
) -> Result<(), String> {
    if !keeps_file(cluster, children) {
        return Ok(());
    }
    let map = cluster.spec.common_metadata.added_to(&manifests::backend_quota_file(cluster));
    let adopts = children.set.is_some() || !children.claims.is_empty();
    apply_child(client, cluster, &map, adopts).await?;

    // A kubelet updates the volumes of a changed pod at once, and those of other pods after about a minute.
    let value = cluster.quota.bytes.to_string();
    for pod in children.pods.iter().filter(|pod| pod.annotations().contains_key(HASHED_QUOTA)) {
        let status = ordinal_of(&pod.name_any()).and_then(|at| seen.replies.statuses.get(&at));
        let reported = status.and_then(reported_by);
        let has_other_quota = reported.is_some_and(|quota| quota != cluster.quota.bytes);
        if has_other_quota && pod.annotations().get(DELIVERED_QUOTA) != Some(&value) {
            // Ignore a failure, which only delays the file.
            let _ = annotate_pod(client, pod, DELIVERED_QUOTA, &value).await;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use http::{Method, Request, Response};
    use kube::client::Body;
    use quorate_proto::etcdserverpb::StatusResponse;
    use serde_json::{Value, json};

    use super::*;
    use crate::api::keys::CLUSTER_UID_LABEL;
    use crate::cluster::manifests::tests::object;
    use crate::cluster::prepare::validate::{Limits, validate};

    /// Returns the body of each write, against an API server that has no ConfigMap.
    async fn writes(cluster: &Cluster, children: &Children, seen: &Observation) -> Vec<Value> {
        let bodies = Arc::new(Mutex::new(Vec::new()));
        let written = Arc::clone(&bodies);
        let server = tower::service_fn(move |request: Request<Body>| {
            let written = Arc::clone(&written);
            async move {
                let (code, reply) = if request.method() == Method::GET {
                    (404, json!({"status": "Failure", "reason": "NotFound", "code": 404}))
                } else {
                    let body = request.into_body().collect_bytes().await.unwrap();
                    written.lock().unwrap().push(serde_json::from_slice::<Value>(&body).unwrap());
                    (200, json!({"metadata": {}}))
                };
                Response::builder().status(code).body(Body::from(reply.to_string().into_bytes()))
            }
        });
        deliver(&Client::new(server, "default"), cluster, children, seen).await.unwrap();
        std::mem::take(&mut *bodies.lock().unwrap())
    }

    #[tokio::test]
    async fn missing_file_is_written_and_only_outdated_pods_are_annotated_once() {
        const QUOTA: i64 = 204 << 20;
        let mounted = json!({HASHED_QUOTA: "2Gi"});
        let annotated = json!({HASHED_QUOTA: "2Gi", DELIVERED_QUOTA: QUOTA.to_string()});
        let members = [(&mounted, QUOTA), (&mounted, 1), (&annotated, 1), (&json!({}), 1)];
        let mut children = Children::default();
        let mut seen = Observation::default();
        for (ordinal, (annotations, db_size_quota)) in (0..).zip(members) {
            let name = format!("demo-{ordinal}");
            let pod = json!({"metadata": {"name": name, "uid": name, "annotations": annotations}});
            children.pods.push(serde_json::from_value(pod).unwrap());
            let status = StatusResponse { db_size_quota, ..StatusResponse::default() };
            seen.replies.statuses.insert(ordinal, status);
        }

        let written = writes(&validate(&object(), Limits::default()), &children, &seen).await;
        let [map, pod] = &written[..] else { panic!("{written:?}") };
        assert_eq!(map["metadata"]["name"], "demo-backend-quota");
        assert_eq!(map["data"], json!({"backend-quota": format!("{QUOTA}\n")}));
        assert_eq!(pod["metadata"]["uid"], "demo-1");
    }

    #[tokio::test]
    async fn invalid_quota_and_unadopted_claims_leave_the_file_alone() {
        let seen = Observation::default();
        let mut invalid = object();
        invalid.spec.config = serde_json::from_value(json!({"quotaBytes": "0"})).unwrap();
        let cluster = validate(&invalid, Limits::default());
        assert!(writes(&cluster, &Children::default(), &seen).await.is_empty());

        let labels = json!({CLUSTER_UID_LABEL: "deleted"});
        let claim = json!({"metadata": {"name": "data-demo-0", "uid": "1", "labels": labels}});
        let children = Children {
            claims: vec![serde_json::from_value(claim).unwrap()],
            ..Children::default()
        };
        assert!(writes(&validate(&object(), Limits::default()), &children, &seen).await.is_empty());
    }
}
