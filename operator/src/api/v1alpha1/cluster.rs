//! The kind `QuorateCluster`. The comments here become the field descriptions that `kubectl explain` shows.
#![allow(unreachable_pub, reason = "the derived schemas copy each struct into a function")]

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::ResourceRequirements;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::{CustomResource, KubeSchema, ResourceExt as _};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};

use super::bootstrap::Bootstrap;
use super::cluster_status::ClusterStatus;
use super::kind::kind;
use super::metadata::CommonMetadata;
use super::pods::{Defaults, Image, PodSettings};
use super::security::{Auth, NetworkPolicy, Tls};
use crate::api::keys::{DEFAULTS, IMAGE};

kind!(QuorateCluster, GeneratedCluster, ClusterSpec, ClusterStatus);

/// A replicated key-value store that speaks the etcd v3 API.
#[derive(CustomResource, KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[kube(
    group = "quorate.io",
    version = "v1alpha1",
    kind = "QuorateCluster",
    namespaced,
    shortname = "qc",
    status = "ClusterStatus",
    derive = "PartialEq",
    root = "GeneratedCluster",
    // `helm uninstall` would otherwise delete all clusters with their definition.
    annotation("helm.sh/resource-policy", "keep"),
    doc = "A replicated key-value store that speaks the etcd v3 API.",
    scale(
        spec_replicas_path = ".spec.replicas",
        status_replicas_path = ".status.replicas",
        label_selector_path = ".status.selector"
    ),
    validation = Rule::new("size(self.metadata.name) <= 40 && self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')")
        .message("the name is also the name of a Service: at most 40 letters, digits and '-', beginning with a letter"),
    // The operator records the step `Restoring` before it starts a Job. So no restore runs or has succeeded here.
    validation = Rule::new("!has(self.spec.bootstrap) || !has(self.spec.bootstrap.fromBackup) || \
        !has(self.spec.bootstrap.fromBackup.archive) || self.spec.bootstrap == oldSelf.spec.bootstrap || \
        has(oldSelf.status) && has(oldSelf.status.conditions) && oldSelf.status.conditions.exists(c, \
        c.type == 'Ready' && (c.reason == 'RestoreFailed' || c.reason == 'WaitingForBackup'))")
        .message("bootstrap.fromBackup.archive can change only while the cluster reports RestoreFailed or WaitingForBackup; to go back in time, run `kubectl quorate restore`"),
    // Helm, `kubectl replace` and server-side apply turn a forgotten value into its default. The next three rules keep that
    // from locking clients out, or from opening a cluster. A cluster has no clients yet while it has no ID or is
    // `Withheld`. `auth.enabled` has no default and excludes `allowPlaintext`, so it may close a cluster at once, as the
    // remedy for `AccessDenied` does.
    validation = Rule::new("oldSelf.spec.tls.mode != 'Disabled' || self.spec.tls.mode == 'Disabled' || \
        self.spec.tls.allowPlaintext || has(self.spec.auth.enabled) && self.spec.auth.enabled || \
        !has(oldSelf.status) || !has(oldSelf.status.clusterID) || \
        has(oldSelf.status.conditions) && oldSelf.status.conditions.exists(c, c.type == 'Withheld' && c.status == 'True')")
        .message("this would lock out the cluster's plaintext clients, because tls.mode is not Disabled (the default is Operator); to keep plaintext, write `tls.mode: Disabled`; to move to TLS, set `tls.allowPlaintext: true` until the clients have moved"),
    validation = Rule::new("oldSelf.spec.tls.mode == 'Disabled' || self.spec.tls.mode != 'Disabled' || \
        oldSelf.spec.tls.allowPlaintext || !has(oldSelf.status) || !has(oldSelf.status.clusterID) || \
        has(oldSelf.status.conditions) && oldSelf.status.conditions.exists(c, c.type == 'Withheld' && c.status == 'True') || \
        has(oldSelf.status.security) && has(oldSelf.status.security.keepsPlaintext) && oldSelf.status.security.keepsPlaintext")
        .message("tls.mode Disabled would open the cluster to every pod, and lock out its TLS clients; first set `tls.allowPlaintext: true` with the present mode, and move the clients to plaintext"),
    validation = Rule::new("!has(oldSelf.spec.auth.enabled) || !oldSelf.spec.auth.enabled || has(self.spec.auth.enabled)")
        .message("auth.enabled is true, and this change omits it; with Helm, pass your values file; to turn users off, write `auth.enabled: false`"),
    printcolumn(name = "Status", type_ = "string", json_path = ".status.phase"),
    printcolumn(name = "Ready", type_ = "integer", json_path = ".status.readyMembers"),
    printcolumn(name = "Wanted", type_ = "integer", json_path = ".spec.replicas"),
    printcolumn(name = "Leader", type_ = "string", json_path = ".status.leader"),
    printcolumn(name = "Version", type_ = "string", json_path = ".status.version"),
    printcolumn(name = "Security", type_ = "string", json_path = ".status.security.access"),
    printcolumn(name = "Backups", type_ = "string", json_path = ".status.backups"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    printcolumn(name = "Message", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].message")
)]
#[serde(rename_all = "camelCase")]
pub struct ClusterSpec {
    /// Number of members, 1 to 9. Three members survive the loss of one, five the loss of two.
    #[serde(default = "three")]
    #[schemars(range(min = 1, max = 9))]
    pub replicas: i32,
    #[serde(flatten)]
    pub(crate) pods: PodSettings,
    /// Settings of backup and restore Jobs, where they differ from the members'. A change restarts no member.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) jobs: Option<PodSettings>,
    /// The PVC of each member.
    pub(crate) storage: Storage,
    /// Settings of the server. A change restarts the members, one at a time, except for a change of `quotaBytes`.
    #[serde(default)]
    pub(crate) config: Config,
    /// Encryption between clients and members, and between members.
    #[serde(default)]
    pub(crate) tls: Tls,
    /// Users and roles.
    #[serde(default)]
    pub(crate) auth: Auth,
    /// The NetworkPolicy of the members.
    #[serde(default)]
    pub(crate) network_policy: NetworkPolicy,
    /// The Service for clients. It has the cluster's name and port 2379.
    #[serde(default)]
    #[x_kube(validation = Rule::new("!has(self.loadBalancerSourceRanges) || size(self.loadBalancerSourceRanges) == 0 || \
        self.type == 'LoadBalancer'")
        .message("loadBalancerSourceRanges needs `type: LoadBalancer`, and limits no other type of Service"))]
    pub(crate) service: ClientService,
    /// Replacement of members whose volume or node is lost.
    #[serde(default)]
    pub(crate) repair: Repair,
    /// Source of the keys of a new cluster. Empty for a cluster without keys.
    #[serde(default)]
    #[x_kube(validation = Rule::new("self == oldSelf || !has(self.fromBackup) || \
        has(self.fromBackup.archive) && has(oldSelf.fromBackup) && has(oldSelf.fromBackup.archive)")
        .message("bootstrap applies to a new cluster only; if the cluster reports RestoreFailed, follow its status; to restore a cluster that has data, run `kubectl quorate restore`, and do not delete that cluster, because that can delete its PVCs"))]
    #[x_kube(validation = Rule::new("!has(self.fromBackup) || !has(self.fromNewest)")
        .message("name at most one of fromBackup and fromNewest"))]
    pub(crate) bootstrap: Bootstrap,
    /// Stops all steps that restart, add or remove members.
    #[serde(default)]
    pub(crate) paused: bool,
    /// Stops all members and keeps their PVCs.
    #[serde(default)]
    pub(crate) hibernated: bool,
    /// Labels and annotations for all objects of the cluster, PVCs and backup Jobs included. A change restarts no
    /// member. `podTemplate`, `jobs` and `service` override single entries.
    #[serde(default, skip_serializing_if = "CommonMetadata::is_empty")]
    pub(crate) common_metadata: CommonMetadata,
}

impl QuorateCluster {
    #[cfg(test)]
    pub(crate) fn new(name: &str, spec: ClusterSpec) -> Self {
        Self { metadata: GeneratedCluster::new(name, spec.clone()).metadata, spec, status: None }
    }

    /// Returns the image of the members.
    pub(crate) fn image(&self) -> Image {
        self.spec.pods.image.clone().or(self.recorded_image())
    }

    /// Returns the default image that the operator chose when the cluster was new.
    pub(crate) fn recorded_image(&self) -> Image {
        let text = self.annotations().get(IMAGE);
        text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }

    /// Returns the defaults that the operator chose when the cluster was new.
    pub(crate) fn recorded_defaults(&self) -> RecordedDefaults {
        let text = self.annotations().get(DEFAULTS);
        text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }

    /// Returns the settings of the members, with the defaults that the operator chose when the cluster was new.
    pub(crate) fn pod_settings(&self) -> PodSettings {
        let Defaults { resources, fixed_user } = self.recorded_defaults().pods;
        let mut settings = PodSettings { image: self.image(), ..self.spec.pods.clone() };
        // Kubernetes derives a missing request from its limit, so any setting turns the default off.
        if settings.resources == ResourceRequirements::default() {
            settings.resources = resources;
        }
        settings.pod_template.fixed_user = settings.pod_template.fixed_user.or(fixed_user);
        settings
    }
}

pub(crate) fn three() -> i32 {
    3
}

#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Storage {
    /// Size of each member's PVC. It may grow, never shrink. The quota follows it, unless `config.quotaBytes` is set.
    pub(crate) size: Quantity,
    /// Lets the PVCs grow up to this size, and makes `size` a minimum. They double whenever the live data has reached
    /// half of their quota. Needs a StorageClass that expands volumes. Default: no growth.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) max_size: Option<Quantity>,
    /// StorageClass of the PVCs. Default: the default class of the Kubernetes cluster. A change applies to new PVCs only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) storage_class_name: Option<String>,
    /// Whether the PVCs are deleted with the cluster.
    #[serde(default)]
    pub(crate) on_delete: OnDelete,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum OnDelete {
    #[default]
    Retain,
    Delete,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Config {
    /// Size of the data after which writes are refused. `storage.size` should be five times as much. A change restarts no
    /// member. Default: a fifth of the smallest volume, and at least 2Gi from 8Gi on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) quota_bytes: Option<Quantity>,
    pub(crate) auto_compaction: AutoCompaction,
    /// Near the quota, compacts history that `autoCompaction` would still keep, so that writes go on.
    /// Default: true for a new cluster; an existing cluster keeps what it has.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) compact_when_full: Option<bool>,
    /// Compresses large values on the members' disks. Default: as for `compactWhenFull`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) compress: Option<bool>,
    /// Accepted as in etcd, without effect. A lagging member catches up from the leader's WAL, or else gets a state snapshot.
    #[schemars(range(min = 1))]
    pub(crate) snapshot_count: i64,
    /// Time between the leader's heartbeats.
    #[schemars(regex(pattern = "^([0-9]+(ms|s|m|h))+$"))]
    pub(crate) heartbeat_interval: String,
    /// Time without a heartbeat after which members elect a new leader. At least five heartbeat intervals.
    #[schemars(regex(pattern = "^([0-9]+(ms|s|m|h))+$"))]
    pub(crate) election_timeout: String,
    /// Lowest severity that members log.
    pub(crate) log_level: LogLevel,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            quota_bytes: None,
            auto_compaction: AutoCompaction::default(),
            compact_when_full: None,
            compress: None,
            snapshot_count: 10_000,
            heartbeat_interval: "100ms".to_owned(),
            election_timeout: "1s".to_owned(),
            log_level: LogLevel::Info,
        }
    }
}

/// The values of the `config` fields whose default depends on when the cluster was created.
///
/// The CRD has no default for such a field, because that would reach existing clusters. Instead the operator records
/// this struct for each new cluster, in the annotation [`DEFAULTS`]. A record of an earlier release lacks the later
/// fields, so `false` must always mean that members behave as they did before the field existed.
#[derive(Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ConfigSwitches {
    pub(crate) compact_when_full: bool,
    pub(crate) compress: bool,
}

impl Config {
    /// Returns this configuration without the switches that only repeat their recorded default.
    pub(crate) fn without(&self, defaults: ConfigSwitches) -> Self {
        let compact_when_full =
            self.compact_when_full.filter(|is_on| *is_on != defaults.compact_when_full);
        let compress = self.compress.filter(|is_on| *is_on != defaults.compress);
        Self { compact_when_full, compress, ..self.clone() }
    }
}

/// The whole value of the annotation [`DEFAULTS`]. An operator of 0.7 or earlier reads only `pods`, and keeps the text.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
pub(crate) struct RecordedDefaults {
    #[serde(flatten)]
    pub(crate) pods: Defaults,
    #[serde(default)]
    pub(crate) config: ConfigSwitches,
}

/// History that the cluster keeps.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(default)]
pub(crate) struct AutoCompaction {
    /// Whether `retention` is a time or a number of revisions.
    pub(crate) mode: CompactionMode,
    /// A time like `30m` or a number of hours in the mode `periodic`, a number of revisions in the mode `revision`.
    #[serde(deserialize_with = "text_or_number")]
    #[schemars(schema_with = "retention_schema")]
    pub(crate) retention: String,
}

fn text_or_number<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    Ok(match serde_json::Value::deserialize(deserializer)? {
        serde_json::Value::String(text) => text,
        number => number.to_string(),
    })
}

fn retention_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
    schemars::json_schema!({
        "x-kubernetes-int-or-string": true,
        "pattern": "^([0-9]+|([0-9]+([.][0-9]+)?(ms|s|m|h))+)$",
    })
}

impl Default for AutoCompaction {
    fn default() -> Self {
        Self { mode: CompactionMode::Periodic, retention: "1h".to_owned() }
    }
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub(crate) enum CompactionMode {
    Periodic,
    Revision,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub(crate) enum LogLevel {
    Debug,
    Info,
    Warn,
    Error,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ClientService {
    /// Type of the Service.
    #[serde(rename = "type")]
    pub(crate) type_: ServiceType,
    /// Annotations of the Service, for example for a load balancer.
    pub(crate) annotations: BTreeMap<String, String>,
    /// The CIDRs, such as `10.0.0.0/8`, from which the load balancer accepts clients. Default: all sources.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "cidrs_schema")]
    pub(crate) load_balancer_source_ranges: Vec<String>,
    /// Gives the Service both an IPv4 and an IPv6 address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ip_family_policy: Option<IpFamilyPolicy>,
    /// `PreferClose` sends each client to a member in its own zone, if that zone has one. Needs Kubernetes 1.31; later
    /// versions accept further values. A change restarts no member.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 63), regex(pattern = "^Prefer[A-Za-z]+$"))]
    pub(crate) traffic_distribution: Option<String>,
    /// Seconds for which a member keeps serving after it has left the Service, before it stops or is removed. Default:
    /// 3. The pods' grace period is 27 s longer. A change restarts the members, one at a time.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 120))]
    pub(crate) drain_seconds: Option<i64>,
}

/// The API server must refuse a mistyped range here. If only the Service refused it, the load balancer would keep its
/// former sources.
fn cidrs_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
    // The format alone accepts leading zeros in an IPv4 address, which a Service does not.
    let pattern = "^(((0|[1-9][0-9]*)[.]){3}(0|[1-9][0-9]*)|[0-9a-fA-F:]+)/(0|[1-9][0-9]*)$";
    schemars::json_schema!({
        "type": "array",
        "items": {"type": "string", "format": "cidr", "pattern": pattern},
    })
}

impl ClientService {
    /// kube-proxy usually syncs once a second, so a change of the endpoints reaches all nodes within this time.
    pub(crate) const DRAIN_S_DEFAULT: i64 = 3;

    pub(crate) fn drain_s(&self) -> i64 {
        self.drain_seconds.unwrap_or(Self::DRAIN_S_DEFAULT)
    }
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::enum_variant_names, reason = "these are the words of Kubernetes")]
pub(crate) enum IpFamilyPolicy {
    SingleStack,
    PreferDualStack,
    RequireDualStack,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ServiceType {
    #[default]
    ClusterIP,
    NodePort,
    LoadBalancer,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(default)]
pub(crate) struct Repair {
    /// Replaces such members automatically, which deletes their PVCs.
    pub(crate) enabled: bool,
    /// Time that a node must be gone before its member is replaced.
    #[schemars(regex(pattern = "^([0-9]+(ms|s|m|h))+$"))]
    pub(crate) after: String,
}

impl Default for Repair {
    fn default() -> Self {
        Self { enabled: true, after: "10m".to_owned() }
    }
}
