//! `QuorateCluster` with the fields of release 0.2. It ignores later fields when it reads an object.
#![allow(unreachable_pub, reason = "the derived schemas copy each struct into a function")]

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::LocalObjectReference;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use super::security::{Auth, ClientAuth, Tls, TlsMode};
use crate::api::v1alpha1::Target;
use crate::api::v1alpha1::{self as complete, three};
pub use crate::api::v1alpha1::{
    AutoCompaction, CompactionMode, Image, IpFamilyPolicy, LastBackup, LogLevel, MemberStatus,
    OnDelete, Operation, PodAdditions, PodSettings, PullPolicy, Repair, Scheduling, ServiceType,
    Snapshot, Storage,
};
use crate::api::v1alpha1::{NetworkPolicy, SecurityStatus};
use crate::compat::convert::convert;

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
    printcolumn(name = "Status", type_ = "string", json_path = ".status.phase"),
    printcolumn(name = "Ready", type_ = "integer", json_path = ".status.readyMembers"),
    printcolumn(name = "Wanted", type_ = "integer", json_path = ".spec.replicas"),
    printcolumn(name = "Leader", type_ = "string", json_path = ".status.leader"),
    printcolumn(name = "Version", type_ = "string", json_path = ".status.version"),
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
    pub pods: PodSettings,
    /// Settings of backup and restore Jobs, where they differ from the members'. A change restarts no member.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub jobs: Option<PodSettings>,
    /// The PVC of each member.
    pub storage: Storage,
    /// Settings of the server. A change restarts the members, one at a time.
    #[serde(default)]
    pub config: Config,
    /// Encryption between clients and members, and between members.
    #[serde(default)]
    pub tls: Tls,
    /// Users and roles.
    #[serde(default)]
    pub auth: Auth,
    /// The NetworkPolicy of the members.
    #[serde(default)]
    pub network_policy: NetworkPolicy,
    /// The Service for clients. It has the cluster's name and port 2379.
    #[serde(default)]
    pub service: ClientService,
    /// Replacement of members whose volume or node is lost.
    #[serde(default)]
    pub repair: Repair,
    /// Source of the keys of a new cluster. Empty for a cluster without keys.
    #[serde(default)]
    #[x_kube(validation = Rule::new("self == oldSelf || !has(self.fromBackup) || \
        has(self.fromBackup.archive) && has(oldSelf.fromBackup) && has(oldSelf.fromBackup.archive)")
        .message("bootstrap applies to a new cluster only; to restore this cluster, run `kubectl quorate restore`; do not delete it, because that can delete its PVCs"))]
    pub bootstrap: Bootstrap,
    /// Stops all steps that restart, add or remove members.
    #[serde(default)]
    pub paused: bool,
    /// Stops all members and keeps their PVCs.
    #[serde(default)]
    pub hibernated: bool,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub struct Config {
    /// Size of the data after which writes are refused. From 1Gi on, `storage.size` should be five times as much.
    pub quota_bytes: Quantity,
    pub auto_compaction: AutoCompaction,
    /// Accepted as in etcd, without effect. A lagging member catches up from the leader's WAL, or else gets a state snapshot.
    #[schemars(range(min = 1))]
    pub snapshot_count: i64,
    /// Time between the leader's heartbeats.
    #[schemars(regex(pattern = "^([0-9]+(ms|s|m|h))+$"))]
    pub heartbeat_interval: String,
    /// Time without a heartbeat after which members elect a new leader. At least five heartbeat intervals.
    #[schemars(regex(pattern = "^([0-9]+(ms|s|m|h))+$"))]
    pub election_timeout: String,
    /// Lowest severity that members log.
    pub log_level: LogLevel,
}

impl Default for Config {
    fn default() -> Self {
        let complete::Config {
            quota_bytes,
            auto_compaction,
            snapshot_count,
            heartbeat_interval,
            election_timeout,
            log_level,
            ..
        } = complete::Config::default();
        Self {
            quota_bytes,
            auto_compaction,
            snapshot_count,
            heartbeat_interval,
            election_timeout,
            log_level,
        }
    }
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub struct ClientService {
    /// Type of the Service.
    #[serde(rename = "type")]
    pub type_: ServiceType,
    /// Annotations of the Service, for example for a load balancer.
    pub annotations: BTreeMap<String, String>,
    /// Gives the Service both an IPv4 and an IPv6 address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ip_family_policy: Option<IpFamilyPolicy>,
}

impl QuorateCluster {
    /// Returns the image of the members.
    pub fn image(&self) -> Image {
        convert::<complete::QuorateCluster>(self).image()
    }

    /// Returns the settings of the members, with the defaults that the operator chose when the cluster was new.
    pub fn pod_settings(&self) -> PodSettings {
        convert::<complete::QuorateCluster>(self).pod_settings()
    }
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct Bootstrap {
    /// Restores a backup into the new cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from_backup: Option<FromBackup>,
}

/// A backup. Exactly one field is set.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("[has(self.backupRef), has(self.snapshot), has(self.archive)].filter(x, x).size() == 1")
    .message("name exactly one of backupRef, snapshot and archive"))]
pub struct FromBackup {
    /// A `QuorateBackup` in the same namespace.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_ref: Option<LocalObjectReference>,
    /// A backup whose `QuorateBackup` does not exist here, for example after the loss of the Kubernetes cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<Snapshot>,
    /// A moment in the archive of a continuous backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub archive: Option<Archive>,
}

#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("has(self.scheduleRef) != has(self.name) && has(self.name) == has(self.target)")
        .message("name either scheduleRef, or both name and target"),
    validation = Rule::new("!has(self.toTime) || !has(self.toRevision)")
        .message("name at most one of toTime and toRevision")
)]
pub struct Archive {
    /// A `QuorateBackupSchedule` in the same namespace. The archive in its current target is restored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schedule_ref: Option<LocalObjectReference>,
    /// The archive's directory in `target`, for example after the loss of the Kubernetes cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    #[x_kube(validation = Rule::new("self.matches('^[A-Za-z0-9][-_.A-Za-z0-9]*$')")
        .message("expected a name like nightly-1f0c9a3e-archive, without a slash"))]
    pub name: Option<String>,
    /// The target of the schedule that wrote the archive.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<Target>,
    /// Restores the state at this time. Without `toTime` and `toRevision`, the newest state is restored.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    #[x_kube(validation = Rule::new("self.matches('^[0-9]{4}(-[0-9]{2}){2}[T ][0-9]{2}(:[0-9]{2}){2}([.][0-9]{1,9})?(Z|[-+][0-9]{2}:[0-9]{2})$')")
        .message("expected a time with its zone, like 2026-03-01T14:29:59Z or 2026-03-01T15:29:59+01:00"))]
    pub to_time: Option<String>,
    /// Restores the state at this revision.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub to_revision: Option<i64>,
    /// The timeline, as `quorate snapshot status` lists it. Default: the newest that has the time or the revision.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(regex(pattern = "^[-_.A-Za-z0-9]+$"))]
    pub timeline: Option<String>,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub struct ClusterStatus {
    /// The `metadata.generation` that this status describes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// A summary in one word. Automation should use the conditions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub phase: Option<String>,
    /// ID of the cluster, as `etcdctl` prints it.
    #[serde(rename = "clusterID", skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,
    /// The member list.
    pub members: Vec<MemberStatus>,
    /// Name of the leader.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leader: Option<String>,
    /// Lowest version of the members.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// Members that vote and serve clients.
    pub ready_members: i32,
    /// Members in the member list.
    pub replicas: i32,
    /// Selects the members' pods.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub selector: Option<String>,
    /// The latest step that could affect the quorum.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub operation: Option<Operation>,
    /// The backup that was completed last.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_backup: Option<LastBackup>,
    /// The state of TLS and auth.
    pub security: SecurityStatus,
    /// `Ready`, `Available`, `Progressing`, `Degraded`, `Secure` and `RotatingCA`. `Copied`, `NewerBackup`, `OutOfMemory`,
    /// `SlowDisk`, `SmallStorage` and `Stalled` appear while they are true. `Hibernated` replaces `Ready` once all pods are gone.
    /// `bootstrap.fromNewest` adds `Recoverable`.
    pub conditions: Vec<Condition>,
}

impl ClusterStatus {
    /// Returns whether the condition of this type is true.
    pub fn is(&self, type_: &str) -> bool {
        self.conditions
            .iter()
            .any(|condition| condition.type_ == type_ && condition.status == "True")
    }
}
