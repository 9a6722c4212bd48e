//! The fields of a `QuorateCluster` for TLS and auth. The comments here become the field descriptions.

use k8s_openapi::api::core::v1::LocalObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Tls {
    /// Source of the server certificate. `Disabled` means plaintext, so that every pod has full access. Once a cluster has
    /// served, it enters or leaves `Disabled` through `allowPlaintext`.
    pub(crate) mode: TlsMode,
    /// Whether TLS clients need a certificate. `Optional` admits clients that only have a password.
    pub(crate) client_auth: ClientAuth,
    /// Mutual TLS between members, which only the mode `Disabled` can do without. If unset, a new cluster gets it, and an
    /// existing cluster stays as it is.
    // A default in the schema would also reach stored objects, and restart their members.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) peers: Option<PeerTls>,
    /// Keeps accepting plaintext on the client port, while applications move to or from TLS.
    pub(crate) allow_plaintext: bool,
    /// Further DNS names and IP addresses for the server certificate, such as a load balancer's.
    pub(crate) extra_names: Vec<String>,
    /// Time that applications get to load their Secret again, in each of two stages of a CA rotation. Default: `720h`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(regex(pattern = "^([0-9]+(ms|s|m|h))+$"))]
    pub(crate) ca_overlap: Option<String>,
    /// Settings of the mode `CertManager`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cert_manager: Option<CertManager>,
    /// Your own certificates, as names of Secrets in the cluster's namespace.
    pub(crate) secrets: TlsSecrets,
    /// A DNS domain of the Kubernetes cluster that the server certificate covers besides `cluster.local`. Default for
    /// a new cluster: the operator's domain.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(max = 120),
        regex(
            pattern = r"^([a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?\.)*[a-z]([-a-z0-9]{0,61}[a-z0-9])?$"
        )
    )]
    pub(crate) cluster_domain: Option<String>,
}

impl Tls {
    pub(crate) fn private_key(&self) -> PrivateKey {
        self.cert_manager.as_ref().and_then(|settings| settings.private_key).unwrap_or_default()
    }
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum TlsMode {
    // The API server stores the default with each object, so an object keeps the default of the CRD that first wrote it.
    #[default]
    Operator,
    CertManager,
    Secrets,
    Disabled,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ClientAuth {
    #[default]
    Required,
    Optional,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PeerTls {
    Required,
    Disabled,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub(crate) struct CertManager {
    /// The issuer of the server certificate. It must publish its CA as `ca.crt`.
    pub(crate) issuer_ref: IssuerRef,
    /// The key of the server certificate. Default: ECDSA with 256 bits. A default Vault role needs RSA.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) private_key: Option<PrivateKey>,
}

#[derive(Serialize, Deserialize, KubeSchema, Clone, Copy, Debug, Default, PartialEq)]
#[x_kube(validation = Rule::new("!has(self.size) || self.size in (self.algorithm == 'RSA' ? [2048, 3072, 4096] : [256, 384])")
    .message("size is 2048, 3072 or 4096 for RSA, and 256 or 384 for ECDSA"))]
pub(crate) struct PrivateKey {
    /// Type of the key.
    #[serde(default)]
    pub(crate) algorithm: KeyAlgorithm,
    /// Bits of the key. Default: 256 for ECDSA, 2048 for RSA.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) size: Option<i64>,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "UPPERCASE")]
pub(crate) enum KeyAlgorithm {
    #[default]
    Ecdsa,
    Rsa,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
pub(crate) struct IssuerRef {
    /// Name of the issuer.
    pub(crate) name: String,
    /// Kind of the issuer, such as `ClusterIssuer`. Default: `Issuer`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) kind: Option<String>,
    /// API group of the issuer. Default: `cert-manager.io`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) group: Option<String>,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
pub(crate) struct TlsSecrets {
    /// The server certificate of the mode `Secrets`, with `tls.crt`, `tls.key` and `ca.crt`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) server: Option<String>,
    /// The peer certificate, with `tls.crt`, `tls.key` and `ca.crt`. Default: the operator issues it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) peer: Option<String>,
    /// Further CAs for client certificates, in `ca.crt`. Such a CA can issue a certificate for `root`.
    #[serde(rename = "clientCA", skip_serializing_if = "Option::is_none")]
    pub(crate) client_ca: Option<String>,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Auth {
    /// Limits each client to the permissions of its user. Needs TLS without `tls.allowPlaintext`. Default: false. Once it
    /// is true, the field cannot be omitted.
    // Skipping `false` keeps the default out of the schema, whose rule must tell an omitted field from a written `false`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) enabled: bool,
    /// Secret whose key `password` is the password of `root`. Default: `root` logs in by certificate only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) root_secret_ref: Option<LocalObjectReference>,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(default)]
pub(crate) struct NetworkPolicy {
    /// Limits the peer port to members. The policy opens the client and metrics ports to all sources.
    pub(crate) enabled: bool,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct SecurityStatus {
    /// The credentials that the most open member demands. `Plaintext` and `AnonymousTLS` admit everybody, `MutualTLS` needs
    /// a certificate, and `TLS+Auth` a user.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) access: Option<String>,
    /// Whether members accept plaintext only because the cluster has adopted the PVCs of a plaintext cluster.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) keeps_plaintext: bool,
    /// The highest level that a member has reported. The first user or role raises it to 2, which limits downgrades.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) level: Option<i64>,
    /// The URL for clients with TLS. Absent until all members accept TLS.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) endpoint: Option<String>,
    /// SHA-256 fingerprint of the operator's newest peer CA.
    #[serde(rename = "peerCA", skip_serializing_if = "Option::is_none")]
    pub(crate) peer_ca: Option<String>,
    /// SHA-256 fingerprint of the operator's newest client CA.
    #[serde(rename = "clientCA", skip_serializing_if = "Option::is_none")]
    pub(crate) client_ca: Option<String>,
    /// The stage of a running CA rotation, and what it waits for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) rotation: Option<String>,
    /// The earliest expiry of a certificate in the cluster's Secrets or in use by a member.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) not_after: Option<Time>,
    /// The state of auth. Absent without client TLS.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) auth: Option<AuthStatus>,
}

impl SecurityStatus {
    /// Returns whether a client without any credentials can connect.
    pub(crate) fn is_open(&self) -> bool {
        let open = [ClientAccess::Plaintext, ClientAccess::Anonymous].map(ClientAccess::word);
        self.access.as_deref().is_some_and(|access| open.contains(&access))
    }
}

/// The values of `status.security.access`. The status has them as text, so that a later release may add one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClientAccess {
    Plaintext,
    Anonymous,
    Certificate,
    User,
}

impl ClientAccess {
    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::Plaintext => "Plaintext",
            Self::Anonymous => "AnonymousTLS",
            Self::Certificate => "MutualTLS",
            Self::User => "TLS+Auth",
        }
    }
}

// The operator writes this by a merge patch, which removes a field by null. So it skips no field.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct AuthStatus {
    /// Whether the members check permissions.
    pub(crate) enabled: bool,
    /// Whether the spec asked for auth. The operator never disables auth that it was not asked for.
    pub(crate) requested: bool,
    /// UID and resource version of the Secret that last set the password of `root`.
    pub(crate) root_secret_version: Option<String>,
    /// The reason why users or roles differ from the spec.
    pub(crate) message: Option<String>,
}
