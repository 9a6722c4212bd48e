//! Tells the daily work of controllers from the deletions of people.
//!
//! The store does not record which client has deleted a key, so these rules judge by the kind of object. Each of the
//! following tests includes the one before it:
//!
//! - [`rules::is_routine`]: Kubernetes creates and deletes such objects all the time, such as the pods of a ReplicaSet.
//! - [`is_transient`]: the object may vanish at any time, such as a finished Job with a TTL. It never counts as
//!   missing.
//! - [`is_deleted_routinely`]: a controller or Helm may have deleted the object, such as a running Job of a CronJob. It
//!   counts as missing only if it went with its namespace or its owner.

use super::{Details, ENDPOINTS, Object, Path, rules};

/// The resources in which the control plane records its own present state. An old record would be false.
const BOOKKEEPING: [&str; 13] = [
    "certificatesigningrequests",
    "csinodes",
    "csistoragecapacities",
    "events",
    super::ADDRESSES,
    "leasecandidates",
    "leases",
    "masterleases",
    "peerserverleases",
    "podcertificaterequests",
    "resourceslices",
    "storageversions",
    "volumeattachments",
];

pub(in crate::undo) fn is_bookkeeping(path: &Path) -> bool {
    BOOKKEEPING.contains(&path.resource.as_str())
}

/// Whether a controller may replace or delete the object at any time, also right after an undo.
pub(in crate::undo) fn is_transient(object: &Object) -> bool {
    let is_controlled = object.owners.iter().any(|owner| owner.controller);
    let is_short_lived = match object.details {
        Details::Job { is_finished, has_ttl } => is_finished && (has_ttl || is_controlled),
        Details::Automatic => true,
        _ => object.path.resource == "pods" && is_controlled,
    };
    is_short_lived || rules::is_routine(object) || is_bookkeeping(&object.path)
}

/// Whether a controller deletes such an object while its namespace and its owners live.
pub(in crate::undo) fn is_deleted_routinely(object: &Object) -> bool {
    let is_scheduled = object.owners.iter().any(|owner| owner.kind == "CronJob");
    let is_bootstrap_token =
        object.path.namespace == "kube-system" && is_bootstrap_token(&object.path);
    is_transient(object)
        || object.path.resource == "jobs" && is_scheduled
        || object.is_hook && object.path.resource != super::CLAIMS
        || is_bootstrap_token
}

/// Whether a person or a tool has probably created the object, and not a controller. Such a creation shows that the
/// namespace is in ordinary use, and so separates the deletions before it from the ones after it.
pub(in crate::undo) fn is_created_by_client(object: &Object) -> bool {
    let is_generated =
        ["jobs", ENDPOINTS].contains(&object.path.resource.as_str()) || is_default_account(object);
    object.owners.is_empty() && !is_generated && !is_deleted_routinely(object)
}

pub(in crate::undo) fn is_default_account(object: &Object) -> bool {
    object.path.resource == "serviceaccounts" && object.path.name == "default"
}

/// Whether an update of the object may have started its deletion without showing it.
///
/// An object with finalizers is first updated with a `deletionTimestamp`, which encryption hides. If an undo brought
/// back that version, Kubernetes would delete it again. Secrets and ConfigMaps rarely have finalizers, so their updates
/// are trusted.
pub(in crate::undo) fn may_hide_finalizers(object: &Object) -> bool {
    object.is_encrypted() && !["secrets", "configmaps"].contains(&object.path.resource.as_str())
}

/// Whether the object gives a person or a program access, so that its deletion may have been a deliberate revocation. A
/// ServiceAccount counts too, because with its old UID its old tokens are valid again.
pub(in crate::undo) fn grants_access(object: &Object) -> bool {
    match object.path.resource.as_str() {
        "roles" | "rolebindings" | "clusterroles" | "clusterrolebindings" => true,
        "serviceaccounts" | "networkpolicies" => true,
        _ => matches!(object.details, Details::Token) || is_bootstrap_token(&object.path),
    }
}

fn is_bootstrap_token(path: &Path) -> bool {
    path.resource == "secrets" && path.name.starts_with("bootstrap-token-")
}
