//! Reads the few fields of a stored object that an undo needs, from protobuf, JSON or CBOR.
//!
//! The field numbers are those of `generated.proto` in `k8s.io/api` and `k8s.io/apimachinery`.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use super::{CLAIMS, DEFINITIONS, Path, Release, SERVICES, cbor, helm};

const PROTOBUF: &[u8] = b"k8s\0";
const ENCRYPTED: &[u8] = b"k8s:enc:";

/// A stored object. For an encrypted value, only the path is known.
#[derive(Clone, Debug)]
pub(in crate::undo) struct Object {
    pub(in crate::undo) path: Path,
    /// The provider and the name of the encryption key, such as `aescbc:v1:key1`. Empty for a readable object.
    pub(in crate::undo) cipher: String,
    /// The CRC-32C of an encrypted value, or 0 for a readable object. The UID of an encrypted object is unreadable, so
    /// only the checksum shows whether a key still has the same value.
    pub(in crate::undo) checksum: u32,
    pub(in crate::undo) api_version: String,
    /// The Helm release that has made the object.
    pub(in crate::undo) release: Option<Release>,
    /// Whether the object is a hook of Helm, which Helm deletes after its use.
    pub(in crate::undo) is_hook: bool,
    pub(in crate::undo) uid: String,
    pub(in crate::undo) is_terminating: bool,
    pub(in crate::undo) owners: Vec<Owner>,
    pub(in crate::undo) details: Details,
}

#[derive(Clone, Debug)]
pub(in crate::undo) enum Details {
    None,
    /// `addresses` has texts such as `the address 10.0.0.1` and `the node port 30000`.
    Service {
        addresses: BTreeSet<String>,
        has_selector: bool,
    },
    Claim {
        volume: String,
    },
    Volume {
        claim: Reference,
        is_retained: bool,
        is_released: bool,
    },
    Deployment {
        is_paused: bool,
    },
    Job {
        is_finished: bool,
        has_ttl: bool,
    },
    Definition {
        versions: BTreeSet<String>,
        is_namespaced: bool,
    },
    Lease {
        holder: String,
    },
    /// A record of a Helm release.
    Record {
        is_uninstalled: bool,
    },
    /// The token of a ServiceAccount.
    Token,
    /// The APIService that the API server keeps for each version of a CRD.
    Automatic,
}

/// Declares messages that have the same fields in protobuf and in JSON.
macro_rules! messages {
    ($($visibility:vis struct $name:ident { $($fields:tt)* })*) => {$(
        #[derive(Clone, Message, Deserialize)]
        #[serde(default, rename_all = "camelCase")]
        $visibility struct $name { $($fields)* }
    )*};
}

messages! {
    pub(in crate::undo) struct Owner {
        #[prost(string, tag = "1")] pub(in crate::undo) kind: String,
        #[prost(string, tag = "3")] pub(in crate::undo) name: String,
        #[prost(string, tag = "4")] pub(in crate::undo) uid: String,
        #[prost(string, tag = "5")] pub(in crate::undo) api_version: String,
        #[prost(bool, tag = "6")] pub(in crate::undo) controller: bool,
        #[prost(bool, tag = "7")] pub(in crate::undo) block_owner_deletion: bool,
    }
    struct Metadata {
        #[prost(string, tag = "1")] name: String,
        #[prost(string, tag = "3")] namespace: String,
        #[prost(string, tag = "5")] uid: String,
        #[serde(deserialize_with = "presence")]
        #[prost(bytes = "vec", optional, tag = "9")] deletion_timestamp: Option<Vec<u8>>,
        #[prost(message, repeated, tag = "13")] owner_references: Vec<Owner>,
    }
    struct TypeMeta {
        #[prost(string, tag = "1")] api_version: String,
    }
    struct ServiceSpec {
        #[prost(message, repeated, tag = "1")] ports: Vec<ServicePort>,
        #[prost(btree_map = "string, string", tag = "2")] selector: BTreeMap<String, String>,
        #[serde(rename = "clusterIP")]
        #[prost(string, tag = "3")] cluster_ip: String,
        #[prost(int32, tag = "12")] health_check_node_port: i32,
        #[serde(rename = "clusterIPs")]
        #[prost(string, repeated, tag = "18")] cluster_ips: Vec<String>,
    }
    struct ServicePort {
        #[prost(int32, tag = "5")] node_port: i32,
    }
    struct ClaimSpec {
        #[prost(string, tag = "3")] volume_name: String,
    }
    struct VolumeSpec {
        #[prost(message, optional, tag = "4")] claim_ref: Option<Reference>,
        #[prost(string, tag = "5")] persistent_volume_reclaim_policy: String,
    }
    pub(in crate::undo) struct Reference {
        #[prost(string, tag = "2")] pub(in crate::undo) namespace: String,
        #[prost(string, tag = "3")] pub(in crate::undo) name: String,
        #[prost(string, tag = "4")] pub(in crate::undo) uid: String,
    }
    struct VolumeStatus {
        #[prost(string, tag = "1")] phase: String,
    }
    struct Tags {
        #[prost(btree_map = "string, string", tag = "11")] labels: BTreeMap<String, String>,
        #[prost(btree_map = "string, string", tag = "12")] annotations: BTreeMap<String, String>,
    }
    struct Tagged {
        #[prost(message, optional, tag = "1")] metadata: Option<Tags>,
    }
    struct LeaseSpec {
        #[prost(string, tag = "1")] holder_identity: String,
    }
    struct JobSpec {
        #[prost(int32, optional, tag = "8")] ttl_seconds_after_finished: Option<i32>,
    }
    struct DeploymentSpec {
        #[prost(bool, tag = "7")] paused: bool,
    }
    struct JobStatus {
        #[prost(message, repeated, tag = "1")] conditions: Vec<Condition>,
    }
    struct Condition {
        #[serde(rename = "type")]
        #[prost(string, tag = "1")] name: String,
        #[prost(string, tag = "2")] status: String,
    }
}

fn presence<'de, D: Deserializer<'de>>(field: D) -> Result<Option<Vec<u8>>, D::Error> {
    Ok(Option::<IgnoredAny>::deserialize(field)?.map(|_| Vec::new()))
}

/// The first three fields of a message, undecoded. In the envelope of a stored value, the first two are the type and
/// the object. In most objects, the three are `metadata`, `spec` and `status`.
#[derive(Message)]
struct Fields {
    #[prost(bytes = "vec", tag = "1")]
    first: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    second: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    third: Vec<u8>,
}

/// Only the `metadata` of an object. [`Fields`] cannot serve for that, because it fails to decode the kinds whose
/// second or third field is a number.
#[derive(Message)]
struct Head {
    #[prost(message, optional, tag = "1")]
    metadata: Option<Metadata>,
}

enum Body {
    Protobuf(Vec<u8>),
    Json(Value),
}

impl Body {
    /// Also returns the `apiVersion`.
    fn decode(value: &[u8]) -> Option<(Self, String)> {
        if let Some(envelope) = value.strip_prefix(PROTOBUF) {
            let Fields { first, second, .. } = Fields::decode(envelope).ok()?;
            return Some((Self::Protobuf(second), TypeMeta::decode(&first[..]).ok()?.api_version));
        }
        let json: Value = match value {
            [b'{', ..] => serde_json::from_slice(value).ok()?,
            _ => cbor::decode(value.strip_prefix(cbor::MAGIC)?)?,
        };
        let version = json.get("apiVersion")?.as_str()?.to_owned();
        Some((Self::Json(json), version))
    }

    fn metadata(&self) -> Option<Metadata> {
        match self {
            Self::Protobuf(bytes) => Head::decode(&bytes[..]).ok()?.metadata,
            Self::Json(json) => Metadata::deserialize(json.get("metadata")?).ok(),
        }
    }

    fn tags(&self) -> Tags {
        let tagged = match self {
            Self::Protobuf(bytes) => Tagged::decode(&bytes[..]).ok(),
            Self::Json(json) => Tagged::deserialize(json).ok(),
        };
        tagged.and_then(|tagged| tagged.metadata).unwrap_or_default()
    }

    /// The API server stores a CRD as JSON or CBOR.
    fn definition(&self) -> Option<Details> {
        let Self::Json(json) = self else { return None };
        let versions = json["spec"]["versions"].as_array()?.iter();
        let versions = versions.filter_map(|it| Some(it["name"].as_str()?.to_owned())).collect();
        Some(Details::Definition { versions, is_namespaced: json["spec"]["scope"] != "Cluster" })
    }

    /// Returns `spec` or `status`.
    fn part<T: Message + Default + DeserializeOwned>(&self, name: &str) -> T {
        let part = match self {
            Self::Protobuf(bytes) => Fields::decode(&bytes[..]).ok().and_then(|fields| {
                T::decode(if name == "spec" { &fields.second[..] } else { &fields.third[..] }).ok()
            }),
            Self::Json(json) => json.get(name).and_then(|part| T::deserialize(part).ok()),
        };
        part.unwrap_or_default()
    }

    fn details(&self, path: &Path, tags: &Tags) -> Details {
        match path.resource.as_str() {
            DEFINITIONS => self.definition().unwrap_or(Details::None),
            _ if tags.labels.contains_key("kube-aggregator.kubernetes.io/automanaged") => {
                Details::Automatic
            }
            "leases" => Details::Lease { holder: self.part::<LeaseSpec>("spec").holder_identity },
            "secrets" if helm::record(path).is_some() => Details::Record {
                is_uninstalled: tags
                    .labels
                    .get("status")
                    .is_some_and(|it| it.starts_with("uninstall")),
            },
            "secrets" if tags.annotations.contains_key("kubernetes.io/service-account.name") => {
                Details::Token
            }
            SERVICES => service(self.part("spec")),
            CLAIMS => Details::Claim { volume: self.part::<ClaimSpec>("spec").volume_name },
            "persistentvolumes" => {
                let spec: VolumeSpec = self.part("spec");
                let is_retained = spec.persistent_volume_reclaim_policy == "Retain";
                let VolumeStatus { phase } = self.part("status");
                let is_released = phase == "Released" || phase == "Failed";
                Details::Volume {
                    claim: spec.claim_ref.unwrap_or_default(),
                    is_retained,
                    is_released,
                }
            }
            "deployments" => {
                Details::Deployment { is_paused: self.part::<DeploymentSpec>("spec").paused }
            }
            "jobs" => {
                let JobStatus { conditions } = self.part("status");
                let mut met = conditions.iter().filter(|it| it.status == "True");
                Details::Job {
                    is_finished: met.any(|it| it.name == "Complete" || it.name == "Failed"),
                    has_ttl: self.part::<JobSpec>("spec").ttl_seconds_after_finished.is_some(),
                }
            }
            _ => Details::None,
        }
    }
}

fn service(spec: ServiceSpec) -> Details {
    let ips = spec.cluster_ips.iter().chain([&spec.cluster_ip]);
    let ips = ips.filter_map(|ip| ip.parse::<std::net::IpAddr>().ok());
    let ports = spec.ports.iter().map(|port| port.node_port).chain([spec.health_check_node_port]);
    let ports = ports.filter(|port| *port != 0).map(|port| format!("the node port {port}"));
    let addresses = ips.map(|ip| format!("the address {ip}")).chain(ports).collect();
    Details::Service { addresses, has_selector: !spec.selector.is_empty() }
}

impl Object {
    /// Reads a stored value as a Kubernetes object, or returns `None` if it is none.
    ///
    /// The key need not lie under `root`. A readable object has its namespace and name, from which its real root
    /// follows. So objects are recognized even under another `--etcd-prefix` than the user has given.
    pub(in crate::undo) fn read(root: &str, key: &[u8], value: &[u8]) -> Option<Self> {
        if let Some(rest) = value.strip_prefix(ENCRYPTED) {
            let path = Path::parse(root, key).or_else(|| secret_path(key))?;
            let mut parts = rest.split(|byte| *byte == b':').map(String::from_utf8_lossy);
            return Some(Self {
                release: helm::record(&path).map(|(release, _)| release),
                path,
                cipher: [(); 3].map(|()| parts.next().unwrap_or_default()).join(":"),
                api_version: String::new(),
                is_hook: false,
                checksum: crc32c::crc32c(value),
                uid: String::new(),
                is_terminating: false,
                owners: Vec::new(),
                details: Details::None,
            });
        }
        let (body, version) = Body::decode(value)?;
        let metadata = body.metadata().filter(|metadata| !metadata.uid.is_empty())?;
        let fits = |path: &Path| path.name == metadata.name && path.namespace == metadata.namespace;
        let path = Path::parse(root, key).filter(fits).or_else(|| {
            // Outside the root, be stricter: an application may keep copies of manifests as JSON under keys like
            // `/app/pods/shop/web`, and these must stay plain keys. So accept only Kubernetes' own protobuf format, or
            // a key that has the API group of the value, as the key of a custom resource does.
            let group = format!("{}/", group_of(&version));
            let is_meant = |path: &Path| match path.resource.contains('.') {
                true => path.resource.starts_with(&group),
                false => matches!(body, Body::Protobuf(_)),
            };
            paths(key).find(|path| fits(path) && is_meant(path))
        })?;
        let tags = body.tags();
        Some(Self {
            details: body.details(&path, &tags),
            release: helm::record(&path).map(|(release, _)| release).or_else(|| tags.release()),
            is_hook: tags.is_passing_hook(&path),
            path,
            cipher: String::new(),
            checksum: 0,
            api_version: version,
            uid: metadata.uid,
            is_terminating: metadata.deletion_timestamp.is_some(),
            owners: metadata.owner_references,
        })
    }

    pub(in crate::undo) fn is_encrypted(&self) -> bool {
        !self.cipher.is_empty()
    }

    pub(in crate::undo) fn is_owned_by(&self, uid: &str) -> bool {
        self.owners.iter().any(|owner| owner.uid == uid)
    }

    /// Returns the `apiVersion` without its group.
    pub(super) fn version(&self) -> &str {
        self.api_version.rsplit('/').next().unwrap_or_default()
    }
}

impl Tags {
    /// Whether the object is a Helm hook that serves one run only: a Job, a pod, or an object that Helm deletes after
    /// the hook has succeeded. Any other hook stays until its next run. Charts create lasting Secrets that way, so the
    /// loss of such a hook is not routine.
    fn is_passing_hook(&self, path: &Path) -> bool {
        let policy = self.annotations.get("helm.sh/hook-delete-policy");
        let is_run = ["jobs", "pods"].contains(&path.resource.as_str());
        self.annotations.contains_key("helm.sh/hook")
            && (is_run || policy.is_some_and(|it| it.contains("hook-succeeded")))
    }

    fn release(&self) -> Option<Release> {
        let namespace = self.annotations.get("meta.helm.sh/release-namespace")?.clone();
        Some(Release {
            namespace,
            name: self.annotations.get("meta.helm.sh/release-name")?.clone(),
        })
    }
}

/// Returns the readings of a key under each possible root, the shortest root first.
fn paths(key: &[u8]) -> impl Iterator<Item = Path> {
    let text = std::str::from_utf8(key).unwrap_or_default();
    // An object has at most four segments after its root.
    let ends: Vec<usize> = text.rmatch_indices('/').map(|(end, _)| end).take(4).collect();
    ends.into_iter().rev().filter_map(move |end| Path::parse(&text[..end], key))
}

/// Returns the path of an encrypted value outside the root, if its key looks like that of a Secret. The value gives no
/// name to check the key against, so this guesses only for Secrets, which are the usual encrypted resource.
fn secret_path(key: &[u8]) -> Option<Path> {
    paths(key).find(|path| path.resource == "secrets" && !path.namespace.is_empty())
}

fn group_of(api_version: &str) -> &str {
    api_version.split_once('/').map_or("", |(group, _)| group)
}

impl Owner {
    /// Whether a controller of Kubernetes itself manages objects of this kind.
    pub(super) fn is_built_in(&self) -> bool {
        matches!(group_of(&self.api_version), "" | "apps" | "batch")
    }

    /// Whether the owner may be stored in this resource.
    ///
    /// A reference has only the kind, such as `NetworkPolicy`, while a key has the plural, such as `networkpolicies`.
    /// So a built-in resource matches by the kind without its last letter, and a custom resource by its API group.
    pub(in crate::undo) fn may_be_in(&self, resource: &str) -> bool {
        let mut stem = self.kind.to_ascii_lowercase();
        stem.pop();
        match resource {
            "minions" => self.kind == "Node",
            "controllers" => self.kind == "ReplicationController",
            super::ENDPOINTS => self.kind == "Endpoints",
            _ if resource.contains('.') => {
                resource.split('/').next() == Some(group_of(&self.api_version))
            }
            _ => resource.starts_with(&stem),
        }
    }
}
