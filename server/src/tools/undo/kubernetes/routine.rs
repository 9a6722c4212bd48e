//! Tells the daily work of controllers from the deletions of people.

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

pub(in crate::tools::undo) fn is_bookkeeping(path: &Path) -> bool {
    BOOKKEEPING.contains(&path.resource.as_str())
}

/// Whether a controller may replace or delete the object at any time, also right after an undo.
pub(in crate::tools::undo) fn is_transient(object: &Object) -> bool {
    let is_controlled = object.owners.iter().any(|owner| owner.controller);
    let is_short_lived = match object.details {
        Details::Job { is_finished, has_ttl } => is_finished && (has_ttl || is_controlled),
        Details::Automatic => true,
        _ => object.path.resource == "pods" && is_controlled,
    };
    is_short_lived || rules::is_routine(object) || is_bookkeeping(&object.path)
}

/// Whether a controller deletes such an object while its namespace and its owners live.
pub(in crate::tools::undo) fn is_deleted_routinely(object: &Object) -> bool {
    let is_scheduled = object.owners.iter().any(|owner| owner.kind == "CronJob");
    let is_bootstrap_token =
        object.path.namespace == "kube-system" && is_bootstrap_token(&object.path);
    is_transient(object)
        || object.path.resource == "jobs" && is_scheduled
        || object.is_hook && object.path.resource != super::CLAIMS
        || is_bootstrap_token
}

/// Whether the creation of the object shows ordinary use of its namespace.
pub(in crate::tools::undo) fn is_created_by_client(object: &Object) -> bool {
    let is_generated =
        ["jobs", ENDPOINTS].contains(&object.path.resource.as_str()) || is_default_account(object);
    object.owners.is_empty() && !is_generated && !is_deleted_routinely(object)
}

pub(in crate::tools::undo) fn is_default_account(object: &Object) -> bool {
    object.path.resource == "serviceaccounts" && object.path.name == "default"
}

/// Whether an update of the object may be the start of its deletion, unseen. Secrets and ConfigMaps rarely have finalizers.
pub(in crate::tools::undo) fn may_hide_finalizers(object: &Object) -> bool {
    object.is_encrypted() && !["secrets", "configmaps"].contains(&object.path.resource.as_str())
}

/// Whether the object lets a person or a program in. An account with its old UID also revives its tokens.
pub(in crate::tools::undo) fn grants_access(object: &Object) -> bool {
    match object.path.resource.as_str() {
        "roles" | "rolebindings" | "clusterroles" | "clusterrolebindings" => true,
        "serviceaccounts" | "networkpolicies" => true,
        _ => matches!(object.details, Details::Token) || is_bootstrap_token(&object.path),
    }
}

fn is_bootstrap_token(path: &Path) -> bool {
    path.resource == "secrets" && path.name.starts_with("bootstrap-token-")
}
