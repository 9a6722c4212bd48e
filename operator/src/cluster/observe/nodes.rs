//! Reads whether the node of a pod is lost, and since when.

use k8s_openapi::api::core::v1::{
    Node, NodeSelectorRequirement, PersistentVolume, PersistentVolumeClaim, Pod,
};
use k8s_openapi::jiff::Timestamp;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt as _};

use crate::cluster::children::{LostNode, pod_condition};
use crate::cluster::decide::evidence::{NodeState, node_lost_since};
use crate::job_state::unready_since;
use crate::objects::Find as _;

/// The scheduler sets this annotation on a PVC before its volume is provisioned.
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
const HOSTNAME: &str = "kubernetes.io/hostname";

/// Returns the lost node that an unready pod needs.
///
/// # Errors
/// The API server did not respond.
pub(crate) async fn lost(
    client: &Client,
    pod: &Pod,
    claim: Option<&PersistentVolumeClaim>,
    now: Timestamp,
) -> kube::Result<Option<LostNode>> {
    let volume = match claim.and_then(|claim| claim.spec.as_ref()?.volume_name.as_ref()) {
        Some(name) => Api::<PersistentVolume>::all(client.clone()).find(name).await?,
        None => None,
    };
    let has_volume =
        |node: &String| volume.iter().flat_map(single_values).any(|(_, value)| value == node);
    let noted = claim.and_then(LostNode::noted_on);
    let selected = claim.and_then(|claim| claim.annotations().get(SELECTED_NODE));
    // A pending pod with a network volume needs no particular node.
    let local = selected
        .into_iter()
        .chain(noted.as_ref().map(|noted| &noted.name))
        .find(|node| has_volume(node));
    let runs_on = pod.spec.as_ref().and_then(|spec| spec.node_name.as_ref());
    // The PVC of a static local volume names no node, so only the volume does.
    let required = |key| {
        volume
            .iter()
            .flat_map(single_values)
            .find(|(found, _)| *found == key)
            .map(|(_, value)| value)
    };
    let nodes = Api::<Node>::all(client.clone());
    let mut name = runs_on.or(local).or(required("metadata.name"));
    let mut node = match name {
        Some(name) => nodes.find(name).await?,
        None => None,
    };
    // The hostname label often differs from the Node's name. So the host is gone only if no Node has that label.
    if node.is_none()
        && let Some(host) = required(HOSTNAME)
    {
        let hosts =
            nodes.find_all(&ListParams::default().labels(&format!("{HOSTNAME}={host}"))).await?;
        let latest_loss = |node: &Node| unready_since(node).unwrap_or(Timestamp::MAX);
        (name, node) = (Some(host), hosts.into_iter().max_by_key(latest_loss));
    }
    let Some(name) = name.cloned() else { return Ok(None) };
    let state = match node {
        Some(node) => {
            unready_since(&node).map_or(NodeState::Ready, |since| NodeState::NotReady { since })
        }
        None => NodeState::Deleted { has_volume: has_volume(&name) },
    };
    // The pod may have become ready and unready again while the operator was down. Count from the later time.
    let ready_until =
        pod_condition(pod, "Ready").and_then(|ready| ready.last_transition_time.as_ref());
    let noted = noted.filter(|noted| noted.name == name);
    let noted = noted.map(|noted| ready_until.map_or(noted.since, |time| time.0.max(noted.since)));
    Ok(node_lost_since(state, noted, now).map(|since| LostNode { name, since }))
}

/// Returns the labels and fields for which a volume accepts exactly one value.
fn single_values(volume: &PersistentVolume) -> Vec<(&str, &String)> {
    fn single(rule: &NodeSelectorRequirement) -> Option<(&str, &String)> {
        let [value] = rule.values.as_deref()? else { return None };
        (rule.operator == "In").then_some((&rule.key, value))
    }
    let affinity =
        volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref());
    // A node must match one of the terms, and each rule of that term.
    let Some([term]) = affinity.map(|required| &required.node_selector_terms[..]) else {
        return Vec::new();
    };
    term.match_expressions.iter().chain(&term.match_fields).flatten().filter_map(single).collect()
}

#[cfg(test)]
mod tests {
    use http::{Request, Response};
    use kube::client::Body;
    use serde_json::{from_value, json};

    use super::*;
    use crate::api::keys::LOST_NODE_ANNOTATION;

    const NOW: &str = "2026-01-02T00:00:00Z";

    /// Looks at a day-old pod after `node1` was deleted. `places` can mount its volume.
    async fn loss(runs_on: Option<&str>, places: &[&str], noted: &str) -> Option<String> {
        let terms =
            json!([{"matchExpressions": [{"key": "place", "operator": "In", "values": places}]}]);
        let spec = json!({"nodeAffinity": {"required": {"nodeSelectorTerms": terms}}});
        let server = tower::service_fn(move |request: Request<Body>| {
            let (code, body) = match request.uri().path() {
                "/api/v1/nodes/node1" => (404, json!({"reason": "NotFound", "code": 404})),
                _ => (200, json!({"metadata": {}, "spec": spec})),
            };
            std::future::ready(
                Response::builder().status(code).body(Body::from(body.to_string().into_bytes())),
            )
        });
        let pod = json!({
            "metadata": {"creationTimestamp": "2026-01-01T00:00:00Z"},
            "spec": {"containers": [], "nodeName": runs_on},
        });
        let claim = json!({
            "metadata": {"annotations": {SELECTED_NODE: "node1", LOST_NODE_ANNOTATION: noted}},
            "spec": {"volumeName": "volume"},
        });
        let (pod, claim) = (from_value(pod).unwrap(), from_value(claim).unwrap());
        let found =
            lost(&Client::new(server, "shop"), &pod, Some(&claim), NOW.parse().unwrap()).await;
        found.unwrap().map(|lost| lost.annotation())
    }

    #[tokio::test]
    async fn deleted_node_is_lost_since_first_observed() {
        let earlier = "node1 2026-01-01T23:55:00Z";
        for runs_on in [Some("node1"), None] {
            assert_eq!(loss(runs_on, &["node1"], earlier).await.unwrap(), earlier);
            for noted in ["", "node1 never", "node2 2026-01-01T23:55:00Z"] {
                assert_eq!(loss(runs_on, &["node1"], noted).await, Some(format!("node1 {NOW}")));
            }
        }
    }

    #[tokio::test]
    async fn only_local_volumes_are_lost_with_nodes() {
        for runs_on in [Some("node1"), None] {
            assert_eq!(loss(runs_on, &["zone1"], "").await, None);
            assert_eq!(loss(runs_on, &["node1", "node2"], "").await, None);
        }
    }

    #[tokio::test]
    async fn static_volume_is_lost_with_its_host() {
        let node = |ready| {
            let condition = json!({"type": "Ready", "status": ready, "lastTransitionTime": "2026-01-01T00:00:00Z"});
            json!({"metadata": {"name": "host1.internal"}, "status": {"conditions": [condition]}})
        };
        for (nodes, since) in [
            (vec![], Some(NOW)),
            (vec![node("Unknown")], Some("2026-01-01T00:00:00Z")),
            (vec![node("True"), node("Unknown")], None),
        ] {
            let terms = json!([{"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": ["host1"]}]}]);
            // One body serves as the volume and as the list of Nodes.
            let body = json!({"metadata": {}, "items": nodes, "spec": {"nodeAffinity": {"required": {"nodeSelectorTerms": terms}}}});
            let server = tower::service_fn(move |_: Request<Body>| {
                std::future::ready(
                    Response::builder().body(Body::from(body.to_string().into_bytes())),
                )
            });
            let claim =
                from_value(json!({"metadata": {}, "spec": {"volumeName": "volume"}})).unwrap();
            let found = lost(
                &Client::new(server, "shop"),
                &Pod::default(),
                Some(&claim),
                NOW.parse().unwrap(),
            )
            .await;
            assert_eq!(found.unwrap().map(|lost| lost.since.to_string()).as_deref(), since);
        }
    }
}
