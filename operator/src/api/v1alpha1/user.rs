//! The kind `QuorateUser`. The comments here become the field descriptions that `kubectl explain` shows.
#![allow(unreachable_pub, reason = "the derived schemas copy each struct into a function")]
#![allow(clippy::duplicated_attributes, reason = "columns may have the same type")]

use k8s_openapi::api::core::v1::LocalObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::{CustomResource, KubeSchema, ResourceExt as _};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::kind::kind;
use super::metadata::CommonMetadata;

/// Starts the names of all users and roles that the operator manages.
pub(crate) const MANAGED_PREFIX: &str = "k8s:";

kind!(QuorateUser, GeneratedUser, UserSpec, UserStatus);

/// An application's permissions, and the Secret with its certificate.
#[derive(CustomResource, KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[kube(
    group = "quorate.io",
    version = "v1alpha1",
    kind = "QuorateUser",
    namespaced,
    shortname = "qu",
    status = "UserStatus",
    derive = "PartialEq",
    root = "GeneratedUser",
    annotation("helm.sh/resource-policy", "keep"),
    doc = "An application's permissions, and the Secret with its certificate.",
    printcolumn(name = "Cluster", type_ = "string", json_path = ".spec.clusterRef.name"),
    printcolumn(name = "Secret", type_ = "string", json_path = ".spec.secretName"),
    printcolumn(
        name = "Ready",
        type_ = "string",
        json_path = ".status.conditions[?(@.type==\"Ready\")].status"
    ),
    printcolumn(
        name = "Enforced",
        type_ = "string",
        json_path = ".status.conditions[?(@.type==\"Enforced\")].status"
    ),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    printcolumn(
        name = "Message",
        type_ = "string",
        json_path = ".status.conditions[?(@.type==\"Ready\")].message"
    )
)]
// A certificate stays valid wherever it has been exported. If the field could be taken back, that would look like a
// revocation without being one.
#[x_kube(validation = Rule::new("!has(oldSelf.exportToNamespace) || \
    has(self.exportToNamespace) && self.exportToNamespace == oldSelf.exportToNamespace")
    .message("exportToNamespace cannot be changed or removed, because the exported certificate would stay valid; delete the QuorateUser, which revokes the certificate, and create it again"))]
#[serde(rename_all = "camelCase")]
pub struct UserSpec {
    /// The cluster, in the same namespace. It needs `tls.mode`. A change moves the user, with a new certificate.
    pub(crate) cluster_ref: LocalObjectReference,
    /// The Secret that the operator creates, with `endpoint`, `ca.crt`, `tls.crt` and `tls.key`.
    #[schemars(
        length(max = 253),
        regex(pattern = r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$")
    )]
    #[x_kube(validation = Rule::new("self == oldSelf").message("the Secret of a user cannot change"))]
    pub(crate) secret_name: String,
    /// Labels and annotations for the Secret that the operator creates for this user, and for no other Secret. They take
    /// precedence over the cluster's `commonMetadata`.
    #[serde(default, skip_serializing_if = "CommonMetadata::is_empty")]
    pub(crate) secret_metadata: CommonMetadata,
    /// The namespace of the application, if it is another one. The operator also writes the data to the Secret
    /// `secretName` there. That Secret must exist, with the annotation `quorate.io/secret-for: NAMESPACE/NAME`, which
    /// names this QuorateUser. Once set, the field cannot change.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 63), regex(pattern = "^[a-z0-9]([-a-z0-9]*[a-z0-9])?$"))]
    pub(crate) export_to_namespace: Option<String>,
    /// The keys that the user may access. Overlapping permissions add up. If they limit the user, it gets its first
    /// certificate only from a cluster with `auth.enabled` or `tls.allowPlaintext`.
    #[serde(default)]
    #[schemars(length(max = 100))]
    pub(crate) permissions: Vec<Permission>,
    /// A name and a password with the same permissions as the certificate. The cluster needs `auth.enabled`, and for
    /// clients without a certificate `tls.clientAuth: Optional`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) login: Option<Login>,
}

#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Login {
    /// The name with which clients log in. It must be free in the cluster. A change deletes the former login.
    #[schemars(length(max = 64), regex(pattern = "^[A-Za-z0-9][-_.@A-Za-z0-9]*$"))]
    #[x_kube(validation = Rule::new("self != 'root'")
        .message("a QuorateUser cannot be root; for the password of root, set auth.rootSecretRef in the cluster"))]
    pub(crate) username: String,
    /// The Secret with the password. Its annotation `quorate.io/password-for` must name this QuorateUser.
    pub(crate) password_secret_ref: PasswordSource,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
pub(crate) struct PasswordSource {
    /// Name of the Secret, in the same namespace.
    #[schemars(length(max = 253), regex(pattern = "^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$"))]
    pub(crate) name: String,
    /// The entry of the Secret that has the password.
    #[serde(default = "password_key")]
    #[schemars(length(max = 253), regex(pattern = "^[-._a-zA-Z0-9]+$"))]
    pub(crate) key: String,
}

fn password_key() -> String {
    "password".to_owned()
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
pub(crate) struct Permission {
    /// Covers all keys that start with this text. An empty string covers every key.
    #[schemars(length(max = 1024))]
    pub(crate) prefix: String,
    /// `Read` allows gets and watches. `Write` allows puts and deletes.
    pub(crate) access: Access,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
    ReadWrite,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub struct UserStatus {
    /// Name of the user and its role in the cluster, and common name of its certificate.
    pub(crate) username: String,
    /// `Ready`: the Secret gives access. `Enforced`: the access is limited to `spec.permissions`.
    pub(crate) conditions: Vec<Condition>,
    /// The `metadata.generation` that this status describes.
    pub(crate) observed_generation: Option<i64>,
    /// Identifies the versions of the Secret and of the cluster's users with which `spec.login` last worked.
    pub(crate) login_version: Option<String>,
    /// The cluster from which the user has last got a certificate. That cluster keeps renewing the certificate, even
    /// without `auth.enabled`.
    pub(crate) certified_by: Option<String>,
}

impl QuorateUser {
    /// Returns the name in the cluster. No object can become `root`, and a recreated object revokes old certificates.
    pub(crate) fn username(&self) -> String {
        format!("{MANAGED_PREFIX}{:.40}:{:.8}", self.name_any(), self.uid().unwrap_or_default())
    }

    /// Returns whether the permissions deny anything. A user without permissions may access no key.
    pub(crate) fn is_limited(&self) -> bool {
        let allows = |needed| {
            let mut unbounded = self.spec.permissions.iter().filter(|one| one.prefix.is_empty());
            unbounded.any(|one| [needed, Access::ReadWrite].contains(&one.access))
        };
        !allows(Access::Read) || !allows(Access::Write)
    }
}
