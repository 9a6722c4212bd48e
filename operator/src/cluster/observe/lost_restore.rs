//! Finds out whether a lost node holds up a restore Job, and which command would let the restore go on.
//!
//! The operator runs none of these commands itself. It cannot know whether the node is off, and a pod that it had
//! force-deleted could go on writing to the PVC beside the next Job.

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt as _};

use super::nodes;
use crate::api::keys::CLUSTER_LABEL;
use crate::cluster::children::LostNode;
use crate::cluster::desired::Cluster;
use crate::cluster::state::LostRestore;
use crate::job_state::{is_terminating, is_unfinished, node_of};
use crate::objects::Find as _;

/// Begins each message, so that a later reconcile recognizes the message in the status.
pub(super) const PREFIX: &str = "the restore waits for the lost node";

/// Returns the pods of this cluster's restore Jobs that may still use a PVC. Their Job may be gone already.
pub(crate) async fn pods_on(
    client: &Client,
    cluster: &Cluster,
    claim: &str,
) -> kube::Result<Vec<Pod>> {
    let api: Api<Pod> = Api::namespaced(client.clone(), &cluster.namespace);
    let of_jobs = format!("batch.kubernetes.io/job-name={}", cluster.restore_name());
    let mut pods = api.find_all(&ListParams::default().labels(&of_jobs)).await?.items;
    pods.retain(|pod| {
        let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        let mut claims = volumes.filter_map(|volume| volume.persistent_volume_claim.as_ref());
        is_unfinished(pod) && claims.any(|source| source.claim_name == claim)
    });
    Ok(pods)
}

/// Returns the lost node that keeps a restore from filling a PVC.
///
/// The result may advise the deletion of that PVC. So call this only for a PVC on which no member has run.
pub(crate) async fn find(
    client: &Client,
    cluster: &Cluster,
    claim: &str,
    now: Timestamp,
) -> kube::Result<Option<LostRestore>> {
    let pods = pods_on(client, cluster, claim).await?;
    let mut lost_pod = None;
    let mut has_healthy_node = false;
    for pod in pods.iter().filter(|pod| node_of(pod).is_some()) {
        match nodes::lost(client, pod, None, now).await? {
            Some(node) => lost_pod = Some((pod, node)),
            None => has_healthy_node |= !is_terminating(pod) && is_running(pod),
        }
    }
    // A retry may be working on a network volume.
    if pods.is_empty() || has_healthy_node {
        return Ok(None);
    }

    // A PVC without the cluster's label was made by a user, and may have other data.
    let claims: Api<PersistentVolumeClaim> = Api::namespaced(client.clone(), &cluster.namespace);
    let found = claims.find(claim).await?;
    let own = found.filter(|found| found.labels().get(CLUSTER_LABEL) == Some(&cluster.name));
    let of_claim = nodes::lost(client, &Pod::default(), own.as_ref(), now).await?;
    let lost_claim = of_claim.is_some().then_some(claim);
    let (pod, node) = match (lost_pod, of_claim) {
        (Some((pod, node)), _) => (Some(pod.name_any()), node),
        (None, Some(node)) => {
            // Kubernetes does not record when a Node was deleted, so count the time for which a pod has waited.
            let waiting = pods.iter().filter(|pod| node_of(pod).is_none());
            let created = waiting.filter_map(Pod::creation_timestamp).map(|time| time.0);
            (None, LostNode { since: created.fold(node.since, Timestamp::min), ..node })
        }
        (None, None) => return Ok(None),
    };
    Ok(Some(describe(cluster, &node, pod.as_deref(), lost_claim, now)))
}

fn is_running(pod: &Pod) -> bool {
    pod.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Running"))
}

/// `pod` is the Job's pod on that node. `claim` is the PVC, if only that node can mount it.
fn describe(
    cluster: &Cluster,
    node: &LostNode,
    pod: Option<&str>,
    claim: Option<&str>,
    now: Timestamp,
) -> LostRestore {
    let Cluster { namespace, .. } = cluster;
    let mut causes = Vec::from_iter(pod.map(|pod| format!("its pod {pod} may still run there")));
    causes.extend(claim.map(|claim| format!("only that node can mount the unused PVC {claim}")));
    let message = format!("{PREFIX} {}, because {}", node.name, causes.join(", and "));
    let after = SignedDuration::try_from(cluster.desired.repair_after);
    if now.duration_since(node.since) <= after.unwrap_or(SignedDuration::MAX) {
        return LostRestore { message, is_overdue: false };
    }

    // The PVC comes first. Otherwise the operator could start the next Job on the old PVC. Both return under the same
    // names, so kubectl must not wait for them to vanish.
    let job = cluster.restore_name();
    let mut objects = Vec::from_iter(claim.map(|claim| format!("pvc/{claim} job/{job}")));
    objects.extend(pod.map(|pod| format!("pod/{pod} --force")));
    let condition = if pod.is_some() { "is off for good" } else { "does not return" };
    let effect = if claim.is_some() { "starts over" } else { "goes on" };
    let message = format!(
        "{message}; if the node {condition}, run `kubectl -n {namespace} delete {} --ignore-not-found \
         --wait=false`, and the restore {effect}",
        objects.join(" ")
    );
    LostRestore { message, is_overdue: true }
}

#[cfg(test)]
mod tests {
    use http::{Request, Response};
    use kube::client::Body;
    use serde_json::{Value, json};

    use super::*;
    use crate::cluster::manifests::tests::object;
    use crate::cluster::prepare::validate::{Limits, validate};

    const LOSS: &str = "2026-01-01T00:00:00Z";

    fn pod(name: &str, node: Option<&str>) -> Value {
        let volume = json!({"name": "data", "persistentVolumeClaim": {"claimName": "data-demo-0"}});
        json!({
            "metadata": {"name": name, "creationTimestamp": LOSS},
            "spec": {"containers": [], "nodeName": node, "volumes": [volume]},
            "status": {"phase": if node.is_some() { "Running" } else { "Pending" }},
        })
    }

    /// Looks at a restore some minutes after the node `dead` became unreachable, and the node `gone` was deleted.
    async fn advice(pods: Value, volume_on: Option<&str>, label: &str, minutes: i64) -> String {
        let rule = json!({"key": "place", "operator": "In", "values": [volume_on]});
        let affinity = json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [rule]}]}});
        let volume = json!({"metadata": {}, "spec": {"nodeAffinity": volume_on.map(|_| affinity)}});
        let selected = json!({"volume.kubernetes.io/selected-node": volume_on.unwrap_or("dead")});
        let metadata = json!({"labels": {CLUSTER_LABEL: label}, "annotations": selected});
        let claim = json!({"metadata": metadata, "spec": {"volumeName": "volume"}});
        let server = tower::service_fn(move |request: Request<Body>| {
            let node = |ready| {
                let ready = json!({"type": "Ready", "status": ready, "lastTransitionTime": LOSS});
                json!({"metadata": {}, "status": {"conditions": [ready]}})
            };
            let (code, body) = match request.uri().path().rsplit('/').next().unwrap() {
                "pods" => (200, json!({"metadata": {}, "items": pods})),
                "data-demo-0" => (200, claim.clone()),
                "volume" => (200, volume.clone()),
                "dead" => (200, node("Unknown")),
                "alive" => (200, node("True")),
                _ => (404, json!({"reason": "NotFound", "code": 404})),
            };
            let body = Body::from(body.to_string().into_bytes());
            std::future::ready(Response::builder().status(code).body(body))
        });
        let mut cluster = validate(&object(), Limits::default());
        cluster.namespace = "shop".to_owned();
        let now = LOSS.parse::<Timestamp>().unwrap() + SignedDuration::from_mins(minutes);
        let found = find(&Client::new(server, "shop"), &cluster, "data-demo-0", now).await.unwrap();
        let Some(LostRestore { message, is_overdue }) = found else { return "none".to_owned() };
        assert_eq!(is_overdue, message.contains('`'), "{message}");
        let command = message.split('`').nth(1).unwrap_or("wait");
        command
            .replace("kubectl -n shop delete ", "")
            .replace(" --ignore-not-found --wait=false", "")
    }

    #[tokio::test]
    async fn command_comes_after_repair_after_and_deletes_only_what_is_lost() {
        let (lost, waiting) = (pod("first", Some("dead")), pod("second", None));
        let all = "pvc/data-demo-0 job/demo-restore pod/first --force";
        for (pods, volume_on, label, minutes, expected) in [
            (json!([lost]), Some("dead"), "demo", 9, "wait"),
            (json!([lost]), Some("dead"), "demo", 11, all),
            (json!([lost]), None, "demo", 11, "pod/first --force"),
            (json!([lost]), Some("dead"), "other", 11, "pod/first --force"),
            (json!([lost, pod("second", Some("alive"))]), None, "demo", 11, "none"),
            (json!([waiting]), Some("gone"), "demo", 9, "wait"),
            (json!([waiting]), Some("gone"), "demo", 11, "pvc/data-demo-0 job/demo-restore"),
            (json!([waiting]), Some("alive"), "demo", 11, "none"),
            (json!([waiting]), None, "demo", 11, "none"),
        ] {
            assert_eq!(advice(pods, volume_on, label, minutes).await, expected);
        }
    }
}
