//! The keys, objects and controllers of Kubernetes, as far as an undo depends on them.
//!
//! The API server stores each object under one key. Only Services and resources with a dot in their group have two
//! segments before the namespace:
//!
//! ```text
//! /registry/namespaces/shop                /registry/services/specs/shop/web
//! /registry/deployments/shop/web           /registry/example.com/databases/shop/orders
//! ^ root    ^ resource  ^ namespace
//! ```

mod cbor;
pub(super) mod hazards;
pub(super) mod helm;
mod object;
pub(super) mod order;
pub(super) mod routine;
pub(super) mod rules;

pub(crate) use self::helm::Release;
pub(super) use self::object::{Details, Object, Owner, Reference};

pub(super) const NAMESPACES: &str = "namespaces";
pub(super) const SERVICES: &str = "services/specs";
pub(super) const ADDRESSES: &str = "ipaddresses";
const ENDPOINTS: &str = "services/endpoints";
const CLAIMS: &str = "persistentvolumeclaims";
const DEFINITIONS: &str = "apiextensions.k8s.io/customresourcedefinitions";

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Namespace {
    pub(super) root: String,
    pub(super) name: String,
}

/// The parts of an object's key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Path {
    pub(super) root: String,
    pub(super) resource: String,
    /// Empty for a cluster-scoped object.
    pub(super) namespace: String,
    pub(super) name: String,
}

impl Path {
    pub(super) fn parse(root: &str, key: &[u8]) -> Option<Self> {
        let key = std::str::from_utf8(key).ok()?;
        let (first, rest) = key.strip_prefix(root)?.strip_prefix('/')?.split_once('/')?;
        let (resource, rest) = match first.contains('.') || first == "services" {
            true => {
                rest.split_once('/').map(|(second, rest)| (format!("{first}/{second}"), rest))?
            }
            false => (first.to_owned(), rest),
        };
        let (namespace, name) = rest.split_once('/').unwrap_or(("", rest));
        let [root, namespace, name] = [root, namespace, name].map(str::to_owned);
        (!name.contains('/')).then_some(Self { root, resource, namespace, name })
    }

    pub(super) fn is_namespace(&self) -> bool {
        self.resource == NAMESPACES && self.namespace.is_empty()
    }

    /// Returns the namespace that the object is, or lies in.
    pub(super) fn scope(&self) -> Option<Namespace> {
        let name = if self.is_namespace() { &self.name } else { &self.namespace };
        (!name.is_empty()).then(|| Namespace { root: self.root.clone(), name: name.clone() })
    }

    /// Returns the key of another object under the same root.
    pub(super) fn key_of(&self, resource: &str, namespace: &str, name: &str) -> bytes::Bytes {
        let slash = if namespace.is_empty() { "" } else { "/" };
        format!("{}/{resource}/{namespace}{slash}{name}", self.root).into()
    }

    pub(super) fn namespace_key(&self) -> Option<bytes::Bytes> {
        (!self.namespace.is_empty()).then(|| self.key_of(NAMESPACES, "", &self.namespace))
    }

    /// Returns the key of the namespace `default`, which every running control plane has.
    pub(super) fn default_namespace_key(&self) -> bytes::Bytes {
        self.key_of(NAMESPACES, "", "default")
    }

    /// Returns the key of the CRD of a custom resource.
    pub(super) fn definition_key(&self) -> Option<bytes::Bytes> {
        let (group, plural) = self.resource.split_once('/')?;
        let is_built_in =
            ["services", "apiextensions.k8s.io", "apiregistration.k8s.io"].contains(&group);
        (!is_built_in).then(|| self.key_of(DEFINITIONS, "", &format!("{plural}.{group}")))
    }

    pub(super) fn is_definition(&self) -> bool {
        self.resource == DEFINITIONS
    }

    /// Returns the prefix of all objects of the same resource.
    pub(super) fn resource_prefix(&self) -> bytes::Bytes {
        self.key_of(&self.resource, "", "")
    }

    /// Returns the object as `kubectl` names it, such as `nodes/a` or `databases.example.com/orders`.
    pub(super) fn kubectl_name(&self) -> String {
        let resource = match (self.resource.as_str(), self.resource.split_once('/')) {
            (SERVICES, _) => "services".to_owned(),
            (ENDPOINTS, _) => "endpoints".to_owned(),
            ("minions", _) => "nodes".to_owned(),
            ("controllers", _) => "replicationcontrollers".to_owned(),
            (_, Some((group, plural))) => format!("{plural}.{group}"),
            (resource, None) => resource.to_owned(),
        };
        format!("{resource}/{}", self.name)
    }

    /// Returns the key of the Service to which Endpoints belong.
    pub(super) fn service_key(&self) -> Option<bytes::Bytes> {
        (self.resource == ENDPOINTS).then(|| self.key_of(SERVICES, &self.namespace, &self.name))
    }

    pub(super) fn claim_key(&self, claim: &Reference) -> bytes::Bytes {
        self.key_of(CLAIMS, &claim.namespace, &claim.name)
    }

    /// Returns the key of a PersistentVolume.
    pub(super) fn volume_key(&self, name: &str) -> bytes::Bytes {
        self.key_of("persistentvolumes", "", name)
    }
}
