//! Builds the Kubernetes objects of a cluster from its desired state, without any I/O.
//!
//! This file has the Services, the ConfigMaps and the StatefulSet. `tls` adds to them, `jobs` has the restore Jobs, and
//! `claims` the labels of PVCs during a restore. The files in `tests/objects` pin the results.

pub(crate) mod claims;
pub(crate) mod jobs;
pub(crate) mod successor;
pub(crate) mod tls;

use k8s_openapi::api::apps::v1::{StatefulSet, StatefulSetSpec, StatefulSetUpdateStrategy};
use k8s_openapi::api::core::v1::{
    ConfigMap, ConfigMapProjection, Container, ContainerPort, DownwardAPIProjection,
    DownwardAPIVolumeFile, HTTPGetAction, KeyToPath, Lifecycle, LifecycleHandler,
    ObjectFieldSelector, PersistentVolumeClaim, PersistentVolumeClaimSpec, PodAffinityTerm,
    PodAntiAffinity, PodSpec, PodTemplateSpec, Probe, ProjectedVolumeSource, Service, ServicePort,
    ServiceSpec, SleepAction, TopologySpreadConstraint, Volume, VolumeMount, VolumeProjection,
    VolumeResourceRequirements, WeightedPodAffinityTerm,
};
use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::{Value, json};

use self::tls::secure;
use super::decide::evidence::evictions_max;
use super::desired::{Cluster, Ports, map, may_read_quota_file};
use super::inventory::{Generation, template_name};
use super::observed::{Id, Ordinal};
use crate::api::keys::{
    CLIENT_PORT, CLUSTER_LABEL, CLUSTER_UID_LABEL, HASHED_QUOTA, METRICS_PORT, MOVE_CLIENTS,
    PEER_PORT, SERVING_LABEL, TEMPLATE_LABEL,
};
use crate::pods;
use crate::values::{Version, may_be_at_least};

pub(crate) const DATA: &str = "/var/lib/quorate";
/// The server looks here for permission to form or recover a cluster.
const START: &str = "/etc/quorate/start";
/// The server reloads this file in [`START`].
const QUOTA_FILE: &str = "quotas.yaml";
/// The server reloads the quota of its whole store from this file in [`START`].
const BACKEND_QUOTA_FILE: &str = "backend-quota";
/// The part of the grace period that a member has for stopping, after its `preStop` hook has waited.
const STOP_S_MAX: i64 = 27;
const FIRST_WITH_QUOTAS: Version = (0, 3);
/// The server moves its clients away whenever this file in [`START`] changes.
pub(crate) const MOVE_CLIENTS_FILE: &str = "move-clients";
const FIRST_THAT_MOVES_CLIENTS: Version = (0, 8);

/// Returns the Services and the PodDisruptionBudget of a cluster that has this number of pods now, with these ports.
///
/// The client Service exists once the cluster has formed.
pub(crate) fn services_and_budget(
    cluster: &Cluster,
    has_formed: bool,
    pods: u32,
    in_play: &[Ports],
) -> Vec<Value> {
    let has_metrics = in_play.iter().chain([&cluster.ports]).any(|ports| ports.client.has_tls());
    let mut manifests =
        vec![json!(peers_service(cluster, has_metrics)), json!(disruption_budget(cluster, pods))];
    if has_formed {
        manifests.push(json!(client_service(cluster)));
    }
    manifests
}

/// Returns the client Service without the members that have left it.
pub(crate) fn narrowed_client_service(cluster: &Cluster) -> Value {
    let mut service = json!(client_service(cluster));
    service["spec"]["selector"][SERVING_LABEL] = json!("true");
    service
}

fn service_port(name: &str, port: u16) -> ServicePort {
    ServicePort {
        name: Some(name.to_owned()),
        port: port.into(),
        protocol: Some("TCP".to_owned()),
        target_port: Some(IntOrString::String(name.to_owned())),
        ..Default::default()
    }
}

fn peers_service(cluster: &Cluster, has_metrics: bool) -> Service {
    let mut ports = vec![service_port("client", CLIENT_PORT), service_port("peer", PEER_PORT)];
    // The target is a name, so only pods with client TLS become endpoints of this port.
    ports.extend(has_metrics.then(|| service_port("metrics", METRICS_PORT)));
    let spec = ServiceSpec {
        cluster_ip: Some("None".to_owned()),
        // Members must find each other before they are ready.
        publish_not_ready_addresses: Some(true),
        selector: cluster.selector().match_labels,
        ports: Some(ports),
        ..Default::default()
    };
    Service { metadata: cluster.metadata(&cluster.peers_name()), spec: Some(spec), status: None }
}

fn client_service(cluster: &Cluster) -> Service {
    let mut metadata = cluster.metadata(&cluster.name);
    metadata.annotations = Some(cluster.spec.service.annotations.clone());
    let sources = &cluster.spec.service.load_balancer_source_ranges;
    let spec = ServiceSpec {
        // Without the field, the operator leaves alone the ranges that a user has set on the Service itself.
        load_balancer_source_ranges: (!sources.is_empty()).then(|| sources.clone()),
        type_: Some(format!("{:?}", cluster.spec.service.type_)),
        ip_family_policy: cluster.spec.service.ip_family_policy.map(|policy| format!("{policy:?}")),
        traffic_distribution: cluster.spec.service.traffic_distribution.clone(),
        selector: cluster.selector().match_labels,
        ports: Some(vec![service_port("client", CLIENT_PORT)]),
        ..Default::default()
    };
    Service { metadata, spec: Some(spec), status: None }
}

fn disruption_budget(cluster: &Cluster, pods: u32) -> PodDisruptionBudget {
    let spec = Some(PodDisruptionBudgetSpec {
        max_unavailable: Some(IntOrString::Int(evictions_max(pods, cluster.desired.replicas))),
        selector: Some(cluster.selector()),
        // By default, Kubernetes never evicts the only pod of a budget while that pod is unready, so a crashing single
        // member would block the drain of its node. With more pods, the default protects the quorum: all members are
        // unready during an election, and a drain could then evict a majority.
        unhealthy_pod_eviction_policy: (pods == 1).then(|| "AlwaysAllow".to_owned()),
        ..Default::default()
    });
    PodDisruptionBudget { metadata: cluster.metadata(&cluster.name), spec, status: None }
}

/// Returns the ConfigMap that lets the first member form a new cluster.
pub(crate) fn seed(cluster: &Cluster) -> Value {
    json!(config_map(cluster, &cluster.seed_name(), ("seed", &cluster.pod_name(0))))
}

/// Returns the ConfigMap that lets one survivor restart a lost cluster.
pub(crate) fn recovery(cluster: &Cluster, lost: Id, survivor: Ordinal) -> Value {
    let text = format!("{lost} {}", cluster.pod_name(survivor));
    json!(config_map(cluster, &cluster.recovery_name(), ("recover", &text)))
}

pub(crate) fn quotas_name(cluster_name: &str) -> String {
    format!("{cluster_name}-quotas")
}

pub(crate) fn quota_file(cluster: &Cluster, text: &str) -> Value {
    json!(config_map(cluster, &quotas_name(&cluster.name), (QUOTA_FILE, text)))
}

pub(crate) fn backend_quota_file(cluster: &Cluster) -> Value {
    let text = format!("{}\n", cluster.quota.bytes);
    json!(config_map(cluster, &cluster.backend_quota_name(), (BACKEND_QUOTA_FILE, &text)))
}

fn config_map(cluster: &Cluster, name: &str, file: (&str, &str)) -> ConfigMap {
    ConfigMap { metadata: cluster.metadata(name), data: Some(map(&[file])), ..Default::default() }
}

pub(crate) fn claim(cluster: &Cluster, name: &str, size_bytes: u64) -> PersistentVolumeClaim {
    // Omit `app.kubernetes.io/instance`. Argo CD finds its objects by that label, and deletes the ones that are not in
    // Git. A PVC may have no owner that would protect it.
    let labels = Some(map(&[(CLUSTER_LABEL, &cluster.name), (CLUSTER_UID_LABEL, &cluster.uid)]));
    let metadata = ObjectMeta { name: Some(name.to_owned()), labels, ..Default::default() };
    let requests = Some([("storage".to_owned(), cluster.size_text(size_bytes))].into());
    let spec = PersistentVolumeClaimSpec {
        access_modes: Some(vec!["ReadWriteOnce".to_owned()]),
        resources: Some(VolumeResourceRequirements { requests, limits: None }),
        storage_class_name: cluster.spec.storage.storage_class_name.clone(),
        ..Default::default()
    };
    PersistentVolumeClaim { metadata, spec: Some(spec), status: None }
}

/// Returns the PVC of the first member. The operator creates it before the pod if a backup is restored to it.
pub(crate) fn first_claim(cluster: &Cluster) -> Value {
    let mut claim = claim(cluster, &cluster.claim_name(0), cluster.sizes.restore_bytes);
    claim.metadata.namespace = Some(cluster.namespace.clone());
    json!(claim)
}

/// Returns the StatefulSet whose pods mount this generation of PVCs.
pub(crate) fn stateful_set(cluster: &Cluster, replicas: u32, generation: Generation) -> Value {
    let spec = StatefulSetSpec {
        service_name: Some(cluster.peers_name()),
        replicas: Some(replicas.cast_signed()),
        pod_management_policy: Some("Parallel".to_owned()),
        // The operator alone decides when a pod restarts.
        update_strategy: Some(StatefulSetUpdateStrategy {
            type_: Some("OnDelete".to_owned()),
            rolling_update: None,
        }),
        selector: cluster.selector(),
        template: template(cluster, generation),
        volume_claim_templates: Some(vec![claim(
            cluster,
            &template_name(generation),
            cluster.sizes.storage_bytes,
        )]),
        ..Default::default()
    };
    json!(StatefulSet { metadata: cluster.metadata(&cluster.name), spec, status: None })
}

pub(crate) fn template(cluster: &Cluster, generation: Generation) -> PodTemplateSpec {
    let settings = &cluster.spec.pods;
    let mut labels = cluster.labels();
    labels.extend(pods::labels(&settings.pod_template));
    labels.insert(TEMPLATE_LABEL.to_owned(), cluster.desired.template.clone());
    labels.insert(SERVING_LABEL.to_owned(), "true".to_owned());
    let tls = cluster.ports.labels().into_iter();
    labels.extend(tls.filter_map(|(key, value)| Some((key.to_owned(), value?.to_owned()))));
    let mut annotations = settings.pod_template.annotations.clone();
    if may_read_quota_file(&cluster.spec) {
        annotations.insert(HASHED_QUOTA.to_owned(), cluster.quota.hashed.clone());
    }
    let metadata =
        ObjectMeta { labels: Some(labels), annotations: Some(annotations), ..Default::default() };
    let spread = ["kubernetes.io/hostname", "topology.kubernetes.io/zone"].map(|key| {
        TopologySpreadConstraint {
            max_skew: 1,
            topology_key: key.to_owned(),
            when_unsatisfiable: "ScheduleAnyway".to_owned(),
            ..Default::default()
        }
    });
    let mut spec = PodSpec {
        enable_service_links: Some(false),
        termination_grace_period_seconds: Some(cluster.spec.service.drain_s() + STOP_S_MAX),
        ..pods::spec(settings, container(cluster, generation))
    };
    for constraint in spec.topology_spread_constraints.get_or_insert_with(|| spread.into()) {
        constraint.label_selector.get_or_insert_with(|| cluster.selector());
    }
    spec.affinity
        .get_or_insert_default()
        .pod_anti_affinity
        .get_or_insert_with(|| anti_affinity(cluster));
    // A user may mount the member's volume a second time, by the name that it has before any restore.
    let mounts = spec.containers[0].volume_mounts.iter_mut().flatten();
    for mount in mounts.filter(|mount| mount.name == template_name(0)) {
        mount.name = template_name(generation);
    }
    spec.volumes.get_or_insert_default().push(start_volume(cluster));
    secure(&mut spec, cluster);
    PodTemplateSpec { metadata: Some(metadata), spec: Some(spec) }
}

/// Prefers different nodes for the members. The scheduler weighs a soft spread constraint less than free capacity, so
/// that constraint alone is not enough.
fn anti_affinity(cluster: &Cluster) -> PodAntiAffinity {
    let pod_affinity_term = PodAffinityTerm {
        topology_key: "kubernetes.io/hostname".to_owned(),
        label_selector: Some(cluster.selector()),
        ..Default::default()
    };
    let term = WeightedPodAffinityTerm { weight: 100, pod_affinity_term };
    PodAntiAffinity {
        preferred_during_scheduling_ignored_during_execution: Some(vec![term]),
        ..Default::default()
    }
}

fn start_volume(cluster: &Cluster) -> Volume {
    let sources = [cluster.seed_name(), cluster.recovery_name()].map(|name| VolumeProjection {
        config_map: Some(ConfigMapProjection { name, optional: Some(true), items: None }),
        ..Default::default()
    });
    let mut sources = Vec::from(sources);
    // The hash of the template does not cover this source. So a running cluster gets it with its next roll.
    let image = &cluster.spec.pods.image;
    if may_be_at_least(image, FIRST_WITH_QUOTAS) {
        sources.push(one_file(quotas_name(&cluster.name), QUOTA_FILE));
    }
    // The hash does not cover the other sources either.
    if may_read_quota_file(&cluster.spec) {
        sources.push(one_file(cluster.backend_quota_name(), BACKEND_QUOTA_FILE));
    }
    if may_be_at_least(image, FIRST_THAT_MOVES_CLIENTS) {
        let annotation = ObjectFieldSelector {
            api_version: Some("v1".to_owned()),
            field_path: format!("metadata.annotations['{MOVE_CLIENTS}']"),
        };
        let file = DownwardAPIVolumeFile {
            path: MOVE_CLIENTS_FILE.to_owned(),
            field_ref: Some(annotation),
            ..Default::default()
        };
        let downward_api = Some(DownwardAPIProjection { items: Some(vec![file]) });
        sources.push(VolumeProjection { downward_api, ..Default::default() });
    }
    let projected = ProjectedVolumeSource { sources: Some(sources), ..Default::default() };
    Volume { name: "start".to_owned(), projected: Some(projected), ..Default::default() }
}

/// Returns one file of a ConfigMap. An unrelated ConfigMap may have this name, and must not add a file `seed` or `recover`.
fn one_file(name: String, file: &str) -> VolumeProjection {
    let only = KeyToPath { key: file.to_owned(), path: file.to_owned(), ..Default::default() };
    let map = ConfigMapProjection { name, optional: Some(true), items: Some(vec![only]) };
    VolumeProjection { config_map: Some(map), ..Default::default() }
}

fn container(cluster: &Cluster, generation: Generation) -> Container {
    let own_name = ObjectFieldSelector {
        api_version: Some("v1".to_owned()),
        field_path: "metadata.name".to_owned(),
    };
    let mut env = vec![pods::field_variable("POD_NAME", own_name)];
    env.extend(super::switches::variables(cluster.switches));
    let port = |name: &str, port: u16| ContainerPort {
        name: Some(name.to_owned()),
        container_port: port.into(),
        protocol: Some("TCP".to_owned()),
        ..Default::default()
    };
    let has_tls = cluster.ports.client.has_tls();
    let mut ports = vec![port("client", CLIENT_PORT), port("peer", PEER_PORT)];
    ports.extend(has_tls.then(|| port("metrics", METRICS_PORT)));
    let probe = |path: &str, period, failures| Probe {
        http_get: Some(HTTPGetAction {
            path: Some(path.to_owned()),
            port: IntOrString::String(if has_tls { "metrics" } else { "client" }.to_owned()),
            ..Default::default()
        }),
        period_seconds: Some(period),
        timeout_seconds: Some(5),
        failure_threshold: Some(failures),
        ..Default::default()
    };
    let start = VolumeMount { read_only: Some(true), ..pods::mount("start", START) };
    // The hash of the template does not cover this hook. So a running cluster gets it with its next roll.
    let pre_stop = LifecycleHandler {
        sleep: Some(SleepAction { seconds: cluster.spec.service.drain_s() }),
        ..Default::default()
    };
    Container {
        name: "quorate".to_owned(),
        lifecycle: Some(Lifecycle { pre_stop: Some(pre_stop), ..Default::default() }),
        args: Some(args(cluster)),
        env: Some(env),
        ports: Some(ports),
        liveness_probe: Some(probe("/livez", 10, 6)),
        readiness_probe: Some(probe("/readyz", 1, 6)),
        volume_mounts: Some(vec![pods::mount(&template_name(generation), DATA), start]),
        ..Default::default()
    }
}

fn args(cluster: &Cluster) -> Vec<String> {
    let host = cluster.host("$(POD_NAME)");
    let peers = format!("{}.{}.svc", cluster.peers_name(), cluster.namespace);
    let Ports { client, peer, .. } = cluster.ports;
    let mut args = vec![
        "--name=$(POD_NAME)".to_owned(),
        format!("--data-dir={DATA}/data"),
        format!("--listen-client-urls={}", client.urls("0.0.0.0", CLIENT_PORT)),
        format!("--advertise-client-urls={}", client.advertised(&host, CLIENT_PORT)),
        format!("--listen-peer-urls={}", peer.urls("0.0.0.0", PEER_PORT)),
        format!("--initial-advertise-peer-urls={}", peer.advertised(&host, PEER_PORT)),
        // A member with an empty PVC joins the cluster, unless the seed names that member.
        format!("--join={}", peer.urls(&peers, PEER_PORT)),
        format!("--start-dir={START}"),
        format!("--initial-cluster-token={}", cluster.uid),
    ];
    args.extend(cluster.flags.iter().cloned());
    args
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::api::v1alpha1::QuorateCluster;
    use crate::cluster::prepare::validate::{Limits, validate};
    use crate::cluster::secure::ports::Schemes;

    /// Returns a cluster with the least spec that is complete.
    pub(crate) fn object() -> QuorateCluster {
        let spec = json!({"replicas": 3, "storage": {"size": "1Gi"}});
        QuorateCluster::new("demo", serde_json::from_value(spec).expect("the spec is complete"))
    }

    #[test]
    fn members_prefer_different_nodes() {
        let template = json!(template(&validate(&object(), Limits::default()), 0));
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
    fn kubelet_expands_only_the_users_own_variables() {
        let text = "$(password)";
        let own = json!({"name": "URL", "value": text});
        let compaction = |mode| json!({"autoCompaction": {"mode": mode, "retention": text}});
        for config in [
            json!({}),
            compaction("periodic"),
            compaction("revision"),
            json!({"autoCompaction": {"retention": format!("1h{text}")}}),
            json!({"quotaBytes": text}),
            json!({"heartbeatInterval": text}),
            json!({"electionTimeout": text}),
        ] {
            let spec = json!({
                "storage": {"size": text, "storageClassName": text},
                "image": {"repository": text, "tag": text},
                "config": config,
                "tls": {"extraNames": [text], "secrets": {"server": text, "peer": text, "clientCA": text}},
                "auth": {"rootSecretRef": {"name": text}},
                "podTemplate": {"env": [own], "labels": {"a": text}, "serviceAccountName": text},
            });
            let object = QuorateCluster::new("demo", serde_json::from_value(spec).unwrap());
            let ports = Ports { client: Schemes::Tls, peer: Schemes::Tls, is_cert_optional: true };
            let template =
                json!(template(&validate(&object, Limits::default()).with_ports(ports, true), 0));
            let container = &template["spec"]["containers"][0];
            let mut variables = container["env"].as_array().unwrap().clone();
            assert!(variables.contains(&own));
            variables.retain(|variable| *variable != own);
            let composed = json!([container["command"], container["args"], variables]).to_string();
            assert!(!composed.replace("$(POD_NAME)", "").contains('$'), "{composed}");
        }
    }

    #[test]
    fn drain_time_restarts_members_only_if_it_changes() {
        let built = |service| {
            let mut object = object();
            object.spec.service = serde_json::from_value(service).unwrap();
            json!(template(&validate(&object, Limits::default()), 0))
        };
        let usual = built(json!({}));
        assert_eq!(built(json!({"drainSeconds": 3, "trafficDistribution": "PreferClose"})), usual);
        let longer = built(json!({"drainSeconds": 15}));
        assert_ne!(
            longer["metadata"]["labels"][TEMPLATE_LABEL],
            usual["metadata"]["labels"][TEMPLATE_LABEL]
        );
        assert_eq!(longer["spec"]["containers"][0]["lifecycle"]["preStop"]["sleep"]["seconds"], 15);
        assert_eq!(longer["spec"]["terminationGracePeriodSeconds"], 42);
    }

    #[test]
    fn only_listed_sources_limit_the_load_balancer() {
        for (listed, expected) in
            [(json!([]), Value::Null), (json!(["10.0.0.0/8"]), json!(["10.0.0.0/8"]))]
        {
            let mut object = object();
            let service = json!({"type": "LoadBalancer", "loadBalancerSourceRanges": listed});
            object.spec.service = serde_json::from_value(service).unwrap();
            let service = narrowed_client_service(&validate(&object, Limits::default()));
            assert_eq!(service["spec"]["loadBalancerSourceRanges"], expected);
        }
    }

    #[test]
    fn only_a_single_pod_may_be_evicted_while_unready() {
        let mut object = object();
        object.spec.replicas = 1;
        let cluster = validate(&object, Limits::default());
        let policies = [1, 2, 3].map(|pods| {
            disruption_budget(&cluster, pods).spec.unwrap().unhealthy_pod_eviction_policy
        });
        assert_eq!(policies, [Some("AlwaysAllow".to_owned()), None, None]);
    }

    #[test]
    fn older_releases_mount_no_quota_file() {
        let mounts = ["0.2.1", "v0.3.0", "latest"].map(|tag| {
            let mut object = object();
            object.spec.pods.image.tag = Some(tag.to_owned());
            json!(template(&validate(&object, Limits::default()), 0))
                .to_string()
                .contains("demo-quotas")
        });
        assert_eq!(mounts, [false, true, true]);
    }

    #[test]
    fn claims_belong_to_no_application() {
        let set = stateful_set(&validate(&object(), Limits::default()), 3, 0);
        let labels = &set["spec"]["volumeClaimTemplates"][0]["metadata"]["labels"];
        assert_eq!(labels, &json!({CLUSTER_LABEL: "demo", CLUSTER_UID_LABEL: ""}));
    }

    #[test]
    fn own_mount_follows_the_restored_volume() {
        let mut object = object();
        object.spec.pods.pod_template.volume_mounts.push(pods::mount("data", "/tmp"));
        let pod = template(&validate(&object, Limits::default()), 2).spec.unwrap();
        let mounts = pod.containers[0].volume_mounts.iter().flatten();
        let names: Vec<_> = mounts.map(|mount| mount.name.as_str()).collect();
        assert_eq!(names, ["restored2", "start", "restored2"]);
    }
}
