//! The Kubernetes objects of a cluster. Each function returns one manifest.

use serde_json::{Value, json};

use super::evidence::evictions_max;
use super::observed::{Id, Ordinal};
use super::validate::Cluster;
use crate::api::backup::Target;
use crate::api::cluster::QuorateCluster;
use crate::backup::job;

/// Selects everything that belongs to the cluster with this name.
pub const CLUSTER_LABEL: &str = "quorate.io/cluster";
/// The UID of the cluster object that made a claim.
pub const CLUSTER_UID_LABEL: &str = "quorate.io/cluster-uid";
/// Hash of the settings that a pod runs with.
pub const TEMPLATE_LABEL: &str = "quorate.io/template";
/// On a claim: the member that stored its data there.
pub const MEMBER_ANNOTATION: &str = "quorate.io/member-id";
/// On a claim: the image tag with which its member last answered.
pub const TAG_ANNOTATION: &str = "quorate.io/image-tag";
/// On a claim: the lost node that its pod needs, and the time of the loss.
pub const LOST_NODE_ANNOTATION: &str = "quorate.io/lost-node";
/// On the StatefulSet: the template that worked, while the set carries a new one for one pod.
pub const SETTLED_TEMPLATE: &str = "quorate.io/settled-template";

pub const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;
/// A restored cluster begins this many revisions after its backup. So clients that watched the old cluster do not see
/// the revision go back.
const RESTORED_REVISIONS: u32 = 1_000_000_000;
const DATA: &str = "/var/lib/quorate";
/// The server looks here for permission to form or recover a cluster.
const START: &str = "/etc/quorate/start";

impl Cluster {
    pub fn pod_name(&self, ordinal: Ordinal) -> String {
        format!("{}-{ordinal}", self.name)
    }

    pub fn claim_name(&self, ordinal: Ordinal) -> String {
        format!("data-{}-{ordinal}", self.name)
    }

    pub fn seed_name(&self) -> String {
        format!("{}-seed", self.name)
    }

    pub fn restore_name(&self) -> String {
        format!("{}-restore", self.name)
    }

    pub fn recovery_name(&self) -> String {
        format!("{}-recover", self.name)
    }

    /// Returns the headless Service, which gives each pod a host name.
    pub fn peers_name(&self) -> String {
        format!("{}-peers", self.name)
    }

    fn host(&self, pod: &str) -> String {
        format!("{pod}.{}.{}.svc", self.peers_name(), self.namespace)
    }

    /// Returns the URL by which the member list knows the member of an ordinal.
    pub fn peer_url(&self, ordinal: Ordinal) -> String {
        format!("http://{}:{PEER_PORT}", self.host(&self.pod_name(ordinal)))
    }

    fn labels(&self) -> Value {
        json!({
            CLUSTER_LABEL: self.name,
            "app.kubernetes.io/name": "quorate",
            "app.kubernetes.io/instance": self.name,
            "app.kubernetes.io/managed-by": "quorate-operator",
        })
    }

    pub fn owner(&self) -> Value {
        json!({
            "apiVersion": "quorate.io/v1alpha1",
            "kind": "QuorateCluster",
            "name": self.name,
            "uid": self.uid,
            "controller": true,
            "blockOwnerDeletion": true,
        })
    }

    fn metadata(&self, name: &str) -> Value {
        json!({
            "name": name,
            "namespace": self.namespace,
            "labels": self.labels(),
            "ownerReferences": [self.owner()],
        })
    }
}

/// Returns the objects that are kept as they are here. The client Service exists once the cluster has formed.
pub fn children(cluster: &Cluster, has_formed: bool) -> Vec<Value> {
    children_for(cluster, has_formed, cluster.wanted.replicas)
}

/// Returns the [`children`] of a cluster that has this number of pods now.
pub(super) fn children_for(cluster: &Cluster, has_formed: bool, pods: u32) -> Vec<Value> {
    let mut children = vec![peers_service(cluster), disruption_budget(cluster, pods)];
    if has_formed {
        children.push(client_service(cluster));
    }
    children
}

fn peers_service(cluster: &Cluster) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": cluster.metadata(&cluster.peers_name()),
        "spec": {
            "clusterIP": "None",
            // Members must find each other before they are ready.
            "publishNotReadyAddresses": true,
            "selector": {CLUSTER_LABEL: cluster.name},
            "ports": [
                {"name": "client", "port": CLIENT_PORT, "protocol": "TCP", "targetPort": "client"},
                {"name": "peer", "port": PEER_PORT, "protocol": "TCP", "targetPort": "peer"},
            ],
        },
    })
}

fn client_service(cluster: &Cluster) -> Value {
    let mut metadata = cluster.metadata(&cluster.name);
    metadata["annotations"] = json!(cluster.spec.service.annotations);
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": metadata,
        "spec": {
            "type": cluster.spec.service.type_,
            "selector": {CLUSTER_LABEL: cluster.name},
            "ports": [{"name": "client", "port": CLIENT_PORT, "protocol": "TCP", "targetPort": "client"}],
        },
    })
}

fn disruption_budget(cluster: &Cluster, pods: u32) -> Value {
    json!({
        "apiVersion": "policy/v1",
        "kind": "PodDisruptionBudget",
        "metadata": cluster.metadata(&cluster.name),
        "spec": {
            "maxUnavailable": evictions_max(pods, cluster.wanted.replicas),
            "selector": {"matchLabels": {CLUSTER_LABEL: cluster.name}},
        },
    })
}

/// Lets the first member form a new cluster.
pub fn seed(cluster: &Cluster) -> Value {
    config_map(cluster, &cluster.seed_name(), json!({"seed": cluster.pod_name(0)}))
}

/// Lets one survivor start a lost cluster again.
pub fn recovery(cluster: &Cluster, lost: Id, survivor: Ordinal) -> Value {
    let text = format!("{lost} {}", cluster.pod_name(survivor));
    config_map(cluster, &cluster.recovery_name(), json!({"recover": text}))
}

fn config_map(cluster: &Cluster, name: &str, data: Value) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": cluster.metadata(name),
        "data": data,
    })
}

/// Returns a claim for a disk, without a kind, as a StatefulSet has it.
fn claim(cluster: &Cluster, name: &str) -> Value {
    let mut claim = json!({
        // Argo CD finds its objects by `app.kubernetes.io/instance`, and deletes those that are not in Git. A claim has
        // no owner that would protect it.
        "metadata": {
            "name": name,
            "labels": {CLUSTER_LABEL: cluster.name, CLUSTER_UID_LABEL: cluster.uid},
        },
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": cluster.spec.storage.size}},
        },
    });
    if let Some(class) = &cluster.spec.storage.storage_class_name {
        claim["spec"]["storageClassName"] = json!(class);
    }
    claim
}

/// Returns the disk of the first member, which exists before its pod if a backup is restored to it.
pub fn first_claim(cluster: &Cluster) -> Value {
    let mut claim = claim(cluster, &cluster.claim_name(0));
    claim["apiVersion"] = json!("v1");
    claim["kind"] = json!("PersistentVolumeClaim");
    claim["metadata"]["namespace"] = json!(cluster.namespace);
    claim
}

/// Returns the Job that restores a backup to the first disk. The member is alone; the others join it.
pub fn restore_job(
    cluster: &Cluster,
    object: &QuorateCluster,
    target: &Target,
    backup: &str,
) -> Value {
    let (name, peer_url) = (cluster.pod_name(0), cluster.peer_url(0));
    let args = vec![
        "restore".to_owned(),
        job::location(target, backup),
        format!("--data-dir={DATA}/data"),
        format!("--name={name}"),
        format!("--initial-cluster={name}={peer_url}"),
        format!("--initial-advertise-peer-urls={peer_url}"),
        format!("--initial-cluster-token={}", cluster.uid),
        format!("--bump-revision={RESTORED_REVISIONS}"),
    ];
    let mut spec = job::spec(object, target, args);
    let pod = &mut spec["template"]["spec"];
    let disk = json!({"claimName": cluster.claim_name(0)});
    let push = |list: &mut Value, item: Value| {
        list.as_array_mut().expect("the spec of a Job has this list").push(item);
    };
    push(&mut pod["volumes"], json!({"name": "data", "persistentVolumeClaim": disk}));
    let mounts = &mut pod["containers"][0]["volumeMounts"];
    push(mounts, json!({"name": "data", "mountPath": DATA}));
    let mut metadata = cluster.metadata(&cluster.restore_name());
    // The pods of the cluster are selected by their labels.
    metadata["labels"] = json!({});
    json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": spec})
}

pub fn stateful_set(cluster: &Cluster, replicas: u32) -> Value {
    json!({
        "apiVersion": "apps/v1",
        "kind": "StatefulSet",
        "metadata": cluster.metadata(&cluster.name),
        "spec": {
            "serviceName": cluster.peers_name(),
            "replicas": replicas,
            "podManagementPolicy": "Parallel",
            // The operator alone decides when a pod restarts.
            "updateStrategy": {"type": "OnDelete"},
            "selector": {"matchLabels": {CLUSTER_LABEL: cluster.name}},
            "template": pod_template(cluster),
            "volumeClaimTemplates": [claim(cluster, "data")],
        },
    })
}

/// Returns the template of all pods.
pub fn pod_template(cluster: &Cluster) -> Value {
    let pods = &cluster.spec.pods;
    let mut labels = cluster.labels();
    for (key, value) in &pods.pod_template.labels {
        if !key.starts_with("quorate.io/") {
            labels[key] = json!(value);
        }
    }
    labels[TEMPLATE_LABEL] = json!(cluster.wanted.template);
    let config_map = |name| json!({"configMap": {"name": name, "optional": true}});
    let spread = ["kubernetes.io/hostname", "topology.kubernetes.io/zone"].map(|key| {
        json!({
            "maxSkew": 1,
            "topologyKey": key,
            "whenUnsatisfiable": "ScheduleAnyway",
            "labelSelector": {"matchLabels": {CLUSTER_LABEL: cluster.name}},
        })
    });
    // The scheduler weighs a soft spread less than free space, so this asks for different nodes once more.
    let apart = json!({
        "weight": 100,
        "podAffinityTerm": {
            "topologyKey": "kubernetes.io/hostname",
            "labelSelector": {"matchLabels": {CLUSTER_LABEL: cluster.name}},
        },
    });
    json!({
        "metadata": {"labels": labels, "annotations": pods.pod_template.annotations},
        "spec": {
            "automountServiceAccountToken": false,
            "enableServiceLinks": false,
            "terminationGracePeriodSeconds": 30,
            "nodeSelector": pods.scheduling.node_selector,
            "tolerations": pods.scheduling.tolerations,
            "priorityClassName": pods.scheduling.priority_class_name,
            "topologySpreadConstraints": spread,
            "affinity": {"podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [apart]}},
            "securityContext": job::pod_security(),
            "imagePullSecrets": pods.image.pull_secrets,
            "containers": [container(cluster)],
            "volumes": [{
                "name": "start",
                "projected": {"sources": [
                    config_map(cluster.seed_name()),
                    config_map(cluster.recovery_name()),
                ]},
            }],
        },
    })
}

fn container(cluster: &Cluster) -> Value {
    let pods = &cluster.spec.pods;
    let own_name = json!({"fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.name"}});
    let mut env = vec![json!({"name": "POD_NAME", "valueFrom": own_name})];
    env.extend(pods.pod_template.env.iter().map(|variable| json!(variable)));
    let probe = |path: &str, period: u32, failures: u32| {
        json!({
            "httpGet": {"path": path, "port": "client"},
            "periodSeconds": period,
            "timeoutSeconds": 5,
            "failureThreshold": failures,
        })
    };
    json!({
        "name": "quorate",
        "image": pods.image.reference(),
        "imagePullPolicy": pods.image.pull_policy,
        "args": args(cluster),
        "env": env,
        "resources": pods.resources,
        "ports": [
            {"name": "client", "containerPort": CLIENT_PORT, "protocol": "TCP"},
            {"name": "peer", "containerPort": PEER_PORT, "protocol": "TCP"},
        ],
        "livenessProbe": probe("/livez", 10, 6),
        "readinessProbe": probe("/readyz", 2, 3),
        "securityContext": job::container_security(),
        "volumeMounts": [
            {"name": "data", "mountPath": DATA},
            {"name": "start", "mountPath": START, "readOnly": true},
        ],
    })
}

fn args(cluster: &Cluster) -> Vec<String> {
    let host = cluster.host("$(POD_NAME)");
    let peers = format!("{}.{}.svc", cluster.peers_name(), cluster.namespace);
    let mut args = vec![
        "--name=$(POD_NAME)".to_owned(),
        format!("--data-dir={DATA}/data"),
        format!("--listen-client-urls=http://0.0.0.0:{CLIENT_PORT}"),
        format!("--advertise-client-urls=http://{host}:{CLIENT_PORT}"),
        format!("--listen-peer-urls=http://0.0.0.0:{PEER_PORT}"),
        format!("--initial-advertise-peer-urls=http://{host}:{PEER_PORT}"),
        // An empty disk joins the cluster, except for the one member that the seed names.
        format!("--join=http://{peers}:{PEER_PORT}"),
        format!("--start-dir={START}"),
        format!("--initial-cluster-token={}", cluster.uid),
    ];
    args.extend(cluster.flags.iter().cloned());
    args
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::cluster::validate::{Limits, validate};

    /// Returns a cluster with the least spec that is complete.
    pub(in crate::cluster) fn object() -> QuorateCluster {
        let spec = json!({"replicas": 3, "storage": {"size": "1Gi"}});
        QuorateCluster::new("demo", serde_json::from_value(spec).expect("the spec is complete"))
    }

    #[test]
    fn members_prefer_different_nodes() {
        let template = pod_template(&validate(&object(), Limits::default()));
        let pod = &template["spec"];
        let apart =
            &pod["affinity"]["podAntiAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"];
        assert_eq!(apart[0]["podAffinityTerm"]["topologyKey"], "kubernetes.io/hostname");
        let spread = &pod["topologySpreadConstraints"];
        assert_eq!(spread[1]["topologyKey"], "topology.kubernetes.io/zone");
        for selector in [&apart[0]["podAffinityTerm"]["labelSelector"], &spread[1]["labelSelector"]]
        {
            let selected = &selector["matchLabels"][CLUSTER_LABEL];
            assert_eq!(selected, &template["metadata"]["labels"][CLUSTER_LABEL]);
        }
    }

    #[test]
    fn claims_belong_to_no_application() {
        let set = stateful_set(&validate(&object(), Limits::default()), 3);
        let labels = &set["spec"]["volumeClaimTemplates"][0]["metadata"]["labels"];
        assert_eq!(labels, &json!({CLUSTER_LABEL: "demo", CLUSTER_UID_LABEL: ""}));
    }

    #[test]
    fn restore_raises_the_revision() {
        let cluster = validate(&object(), Limits::default());
        let job = restore_job(&cluster, &object(), &Target::default(), "backup");
        let args = job["spec"]["template"]["spec"]["containers"][0]["args"].as_array();
        assert!(
            args.is_some_and(|args| args.contains(&json!("--bump-revision=1000000000"))),
            "{job}"
        );
    }
}
