//! The settings of member pods and Job pods. The comments here become the field descriptions of `kubectl explain`.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    Affinity, EnvVar, LocalObjectReference, PodSecurityContext, ResourceRequirements,
    SecurityContext, Toleration, TopologySpreadConstraint, Volume, VolumeMount,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The settings that shape the pods of members or of Jobs.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub(crate) struct PodSettings {
    /// Image of the members. Default: the image that the operator had when the cluster was created.
    #[serde(default)]
    pub(crate) image: Image,
    /// Requests and limits of each member. Default for a new cluster: requests of 100m CPU and 128Mi memory.
    #[serde(default)]
    pub(crate) resources: ResourceRequirements,
    /// Nodes that may run members and backup Jobs. By default members spread over nodes and zones.
    #[serde(default)]
    pub(crate) scheduling: Scheduling,
    /// Additions to the members' pods.
    #[serde(default)]
    pub(crate) pod_template: PodAdditions,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct Image {
    /// Registry and name of the image, without the tag.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub repository: Option<String>,
    /// Tag of the image. The operator reads a tag like `1.2.3` as the version.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tag: Option<String>,
    /// The `imagePullPolicy` of members and backup Jobs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pull_policy: Option<PullPolicy>,
    /// Secrets for a private registry, in this namespace. Default: those of the operator, for its repository.
    #[serde(default)]
    pub pull_secrets: Vec<LocalObjectReference>,
}

/// The settings of pods in the annotation [`DEFAULTS`](crate::api::keys::DEFAULTS).
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Defaults {
    pub(crate) resources: ResourceRequirements,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) fixed_user: Option<bool>,
}

impl Image {
    /// Takes from `other` what this image leaves out.
    pub(crate) fn or(self, other: Self) -> Self {
        let set = |text: Option<String>| text.filter(|text| !text.is_empty());
        let repository = set(self.repository).or(other.repository.clone());
        let inherits_secrets = self.pull_secrets.is_empty() && repository == other.repository;
        Self {
            repository,
            tag: set(self.tag).or(other.tag),
            pull_policy: self.pull_policy.or(other.pull_policy),
            pull_secrets: if inherits_secrets { other.pull_secrets } else { self.pull_secrets },
        }
    }

    /// Splits `REPOSITORY:TAG`. Returns `None` without a tag.
    pub fn parse(reference: &str) -> Option<Self> {
        // The registry may have a port, and a digest behind the tag has a colon too.
        let name_at = reference.rfind('/').map_or(0, |slash| slash + 1);
        let colon = reference[name_at..].find(':')? + name_at;
        let (repository, tag) = (reference[..colon].to_owned(), reference[colon + 1..].to_owned());
        Some(Self { repository: Some(repository), tag: Some(tag), ..Self::default() })
    }

    /// Returns the name by which nodes pull the image.
    pub(crate) fn reference(&self) -> String {
        let text = |part: &Option<String>| part.clone().unwrap_or_default();
        format!("{}:{}", text(&self.repository), text(&self.tag))
    }
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum PullPolicy {
    Always,
    IfNotPresent,
    Never,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Scheduling {
    /// Labels that a node must have.
    #[serde(default)]
    pub(crate) node_selector: BTreeMap<String, String>,
    /// Taints that the pods tolerate.
    #[serde(default)]
    pub(crate) tolerations: Vec<Toleration>,
    /// PriorityClass of the pods.
    #[serde(default)]
    pub(crate) priority_class_name: String,
    /// Affinity of the pods. A `podAntiAffinity` replaces the members' preference for different nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) affinity: Option<Affinity>,
    /// Replaces the members' soft spread over nodes and zones. A missing `labelSelector` selects the members.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) topology_spread_constraints: Vec<TopologySpreadConstraint>,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub(crate) struct PodAdditions {
    /// Additional labels. Keys that start with `quorate.io/` are ignored.
    #[serde(default)]
    pub(crate) labels: BTreeMap<String, String>,
    /// Additional annotations.
    #[serde(default)]
    pub(crate) annotations: BTreeMap<String, String>,
    /// Environment variables of the server.
    #[serde(default)]
    pub(crate) env: Vec<EnvVar>,
    /// An existing ServiceAccount, for example for workload identity.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) service_account_name: Option<String>,
    /// Mounts the token of the ServiceAccount, which some sidecars need. Default: false.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) automount_service_account_token: Option<bool>,
    /// Runs as user and group 65532. If false, the platform assigns both, as OpenShift does. Default: as the operator.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) fixed_user: Option<bool>,
    /// Overrides fields of the pod's security context.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) security_context: Option<PodSecurityContext>,
    /// Overrides fields of the container's security context.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) container_security_context: Option<SecurityContext>,
    /// Additional volumes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) volumes: Vec<Volume>,
    /// Additional mounts of the container.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) volume_mounts: Vec<VolumeMount>,
}
