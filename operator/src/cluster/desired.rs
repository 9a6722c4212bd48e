//! The desired state of a cluster, and the names of its Kubernetes objects.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta, OwnerReference};
use kube::Resource as _;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::observed::{Id, Ordinal};
use crate::api::keys::{
    CLIENT_CERT_LABEL, CLIENT_TLS_LABEL, CLUSTER_LABEL, PEER_PORT, PEER_TLS_LABEL,
};
use crate::api::v1alpha1::{Archive, ClusterSpec, ConfigSwitches, QuorateCluster, Storage};
use crate::values::{Version, bytes, hash, may_be_at_least, quantity};

/// Name of the server's container. Service meshes add containers of their own.
pub(crate) const CONTAINER: &str = "quorate";
/// The annotation that `kubectl rollout restart` sets on a pod template.
pub(crate) const RESTARTED_AT: &str = "kubectl.kubernetes.io/restartedAt";
/// The end of the name of the ConfigMap with the quota.
pub(crate) const BACKEND_QUOTA_SUFFIX: &str = "-backend-quota";
/// The first release that reads its quota from a file, and whose restore Job reports a backup that does not fit.
pub(crate) const FIRST_WITH_SIZING: Version = (0, 9);

/// The desired state of a cluster, which validation derives from the spec and the annotations.
#[derive(Clone, Debug)]
pub(crate) struct Cluster {
    pub(crate) name: String,
    pub(crate) namespace: String,
    pub(crate) uid: String,
    pub(crate) spec: ClusterSpec,
    /// Settings of the server as flags.
    pub(crate) flags: Vec<String>,
    /// The settings that the operator turns on by variables.
    pub(crate) switches: ConfigSwitches,
    pub(crate) quota: BackendQuota,
    pub(crate) sizes: Sizes,
    pub(crate) desired: DesiredMembers,
    /// The UID of the deleted cluster whose PVCs this cluster adopts.
    pub(crate) adopts: Option<String>,
    pub(crate) validation_errors: Vec<String>,
    /// The TLS settings of the next pod.
    pub(crate) ports: Ports,
    /// Whether the peer URLs in the member list should have the scheme `https`.
    pub(crate) has_https_peers: bool,
}

/// The quota of the whole store, which [`backend_quota`](super::backend_quota) chooses.
#[derive(Clone, Debug)]
pub(crate) struct BackendQuota {
    /// The present quota of the store: `config.quotaBytes`, or else the one that the operator has derived. It is 0 if the
    /// spec has an invalid one.
    pub(crate) bytes: u64,
    /// Set while a derived quota is only a guess, because no member has reported the size of restored or adopted data yet.
    pub(crate) provisional: Option<Provisional>,
    /// The quota that the hash of the template covers. See [`delivery`](super::backend_quota::delivery).
    pub(crate) hashed: String,
}

/// The bounds of a derived quota for data of unknown size, in bytes. The members get `max` meanwhile.
#[derive(Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Provisional {
    pub(super) min: u64,
    pub(super) max: u64,
}

/// The sizes of the PVCs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Sizes {
    /// The size that the members' PVCs have or get, see [`sizing`](super::sizing). It is 0 if the spec's sizes are invalid.
    pub(crate) storage_bytes: u64,
    /// The largest size that the spec allows: `storage.maxSize`, or else `storage.size`.
    pub(crate) storage_bytes_max: u64,
    /// The size of the PVC that a restore fills.
    pub(crate) restore_bytes: u64,
}

/// Returns whether the next template mounts the file with the quota.
pub(crate) fn may_read_quota_file(spec: &ClusterSpec) -> bool {
    may_be_at_least(&spec.pods.image, FIRST_WITH_SIZING)
}

/// The part of the spec that decides about steps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DesiredMembers {
    pub(crate) replicas: u32,
    pub(crate) hibernated: bool,
    /// Hash of all settings that shape a pod.
    pub(crate) template: String,
    /// Whether the spec has a validation error. The operator then creates no cluster, and gives no pod a new template.
    pub(crate) is_refused: bool,
    /// Whether the operator replaces a member whose data or node is lost.
    pub(crate) repairs: bool,
    /// The time after which an unready node counts as lost.
    pub(crate) repair_after: Duration,
    /// The member that a user has asked to replace.
    pub(crate) replace_member: Option<Id>,
    /// The lost cluster that a user has asked to recover from a survivor.
    pub(crate) recover: Option<Id>,
    /// Whether `separate-copy` names the cluster from which the PVCs came, and not that of an earlier copy.
    pub(crate) separates: bool,
}

impl Cluster {
    /// Adds TLS to the result of [`validate`](super::prepare::validate::validate).
    ///
    /// Without TLS, the template keeps the hash that version 0.1 gave it.
    pub(crate) fn with_ports(mut self, ports: Ports, has_https_peers: bool) -> Self {
        if ports.has_tls() {
            let labels: Vec<_> =
                ports.labels().into_iter().filter(|(_, value)| value.is_some()).collect();
            self.desired.template = hash(&json!([self.desired.template, labels]));
        }
        Self { ports, has_https_peers, ..self }
    }

    pub(crate) fn pod_name(&self, ordinal: Ordinal) -> String {
        format!("{}-{ordinal}", self.name)
    }

    pub(crate) fn claim_name(&self, ordinal: Ordinal) -> String {
        format!("data-{}-{ordinal}", self.name)
    }

    pub(crate) fn seed_name(&self) -> String {
        format!("{}-seed", self.name)
    }

    pub(crate) fn backend_quota_name(&self) -> String {
        format!("{}{BACKEND_QUOTA_SUFFIX}", self.name)
    }

    /// Returns a size for a PVC or a message, in the spec's own words if the spec has that size.
    pub(crate) fn size_text(&self, size_bytes: u64) -> Quantity {
        let Storage { size, max_size, .. } = &self.spec.storage;
        let mut written = [size].into_iter().chain(max_size);
        let same = written.find(|text| bytes(text) == Some(size_bytes));
        same.cloned().unwrap_or_else(|| Quantity(quantity(size_bytes)))
    }

    pub(crate) fn restore_name(&self) -> String {
        format!("{}-restore", self.name)
    }

    /// Returns a hash of the settings that shape the restore Job.
    pub(crate) fn restore_settings(&self) -> String {
        match self.restored_archive() {
            Some(archive) => {
                // Existing Jobs carry this hash, which has never covered the key. The key is compared on its own.
                let archive = Archive { encryption: None, ..archive.clone() };
                hash(&json!([self.spec.pods, self.spec.jobs, archive]))
            }
            None => hash(&json!([self.spec.pods, self.spec.jobs])),
        }
    }

    /// Returns the archive from which the spec restores this cluster.
    pub(crate) fn restored_archive(&self) -> Option<&Archive> {
        self.spec.bootstrap.from_backup.as_ref()?.archive.as_ref()
    }

    pub(crate) fn recovery_name(&self) -> String {
        format!("{}-recover", self.name)
    }

    /// Returns the headless Service, which gives each pod a host name.
    pub(crate) fn peers_name(&self) -> String {
        format!("{}-peers", self.name)
    }

    pub(crate) fn host(&self, pod: &str) -> String {
        format!("{pod}.{}.{}.svc", self.peers_name(), self.namespace)
    }

    /// Returns the URL by which the member list knows the member of an ordinal.
    pub(crate) fn peer_url(&self, ordinal: Ordinal) -> String {
        let scheme = if self.has_https_peers { "https" } else { "http" };
        format!("{scheme}://{}:{PEER_PORT}", self.host(&self.pod_name(ordinal)))
    }

    pub(crate) fn labels(&self) -> BTreeMap<String, String> {
        map(&[
            (CLUSTER_LABEL, &self.name),
            ("app.kubernetes.io/name", "quorate"),
            ("app.kubernetes.io/instance", &self.name),
            ("app.kubernetes.io/managed-by", "quorate-operator"),
        ])
    }

    pub(crate) fn selector(&self) -> LabelSelector {
        let match_labels = Some(map(&[(CLUSTER_LABEL, &self.name)]));
        LabelSelector { match_labels, match_expressions: None }
    }

    pub(crate) fn owner(&self) -> Value {
        json!(self.owner_reference())
    }

    fn owner_reference(&self) -> OwnerReference {
        OwnerReference {
            api_version: QuorateCluster::api_version(&()).into(),
            kind: QuorateCluster::kind(&()).into(),
            name: self.name.clone(),
            uid: self.uid.clone(),
            controller: Some(true),
            block_owner_deletion: Some(true),
        }
    }

    pub(crate) fn metadata(&self, name: &str) -> ObjectMeta {
        ObjectMeta {
            name: Some(name.to_owned()),
            namespace: Some(self.namespace.clone()),
            labels: Some(self.labels()),
            owner_references: Some(vec![self.owner_reference()]),
            ..Default::default()
        }
    }
}

pub(crate) fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect()
}

/// The schemes that a port accepts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Schemes {
    #[default]
    Plain,
    Both,
    Tls,
}

impl Schemes {
    pub(crate) fn has_tls(self) -> bool {
        self != Self::Plain
    }

    fn label(self) -> Option<&'static str> {
        match self {
            Self::Plain => None,
            Self::Both => Some("Allowed"),
            Self::Tls => Some("Required"),
        }
    }
}

/// The TLS settings of a pod template. The default is the template of version 0.1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Ports {
    pub(crate) client: Schemes,
    pub(crate) peer: Schemes,
    /// Whether the client port admits TLS clients without a certificate.
    pub(crate) is_cert_optional: bool,
}

impl Ports {
    pub(crate) fn has_tls(self) -> bool {
        self.client.has_tls() || self.peer.has_tls()
    }

    /// Returns the labels of a pod, which are also the annotations of its PVC. `None` marks an absent label.
    pub(crate) fn labels(self) -> [(&'static str, Option<&'static str>); 3] {
        [
            (CLIENT_TLS_LABEL, self.client.label()),
            (PEER_TLS_LABEL, self.peer.label()),
            (CLIENT_CERT_LABEL, self.is_cert_optional.then_some("Optional")),
        ]
    }

    pub(crate) fn from_labels(labels: &BTreeMap<String, String>) -> Self {
        let schemes = |key| {
            let is_named = |one: &Schemes| one.label() == labels.get(key).map(String::as_str);
            [Schemes::Both, Schemes::Tls].into_iter().find(is_named).unwrap_or_default()
        };
        Self {
            client: schemes(CLIENT_TLS_LABEL),
            peer: schemes(PEER_TLS_LABEL),
            is_cert_optional: labels.contains_key(CLIENT_CERT_LABEL),
        }
    }
}
