//! Sorts objects into transactions, so that no controller acts on a half-restored state.
//!
//! Controllers see each transaction at once, so objects come back in this order:
//!
//! ```text
//! 1. CRDs and namespaces. A namespace comes with its ServiceAccount `default`, or a controller creates a new one.
//! 2. ServiceAccounts, because a controller deletes a token Secret whose account is missing.
//! 3. Data without owners: PVCs, Secrets, ConfigMaps, roles, policies, Services.
//! 4. Each owner together with its dependents. Custom resources precede the workloads, which may be their operators.
//! ```
//!
//! No order is safe for an owner and its dependent. If the dependent comes first, the garbage collector deletes it. If
//! the owner comes first, its controller creates a new dependent, such as an empty PVC. So both share a transaction. If
//! the cluster refuses that transaction as too large, the writer splits it in order. Within a transaction, each owner
//! therefore stands before its dependents, and PVCs and Secrets stand as early as possible.
//!
//! All other objects get a revision each, as the API server would give them. The reason is that a Kubernetes client
//! resumes a broken watch after the revision of its last event. If the watch broke between two events of one revision,
//! the client would miss the second event.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::rules::{Objects, by_uid, is_irreplaceable};
use super::{DEFINITIONS, Details, ENDPOINTS, Object};

/// The built-in resources whose controllers create, start or need other objects.
const ACTIVE: [&str; 11] = [
    "controllers",
    "cronjobs",
    "daemonsets",
    "deployments",
    "horizontalpodautoscalers",
    "ingress",
    "jobs",
    "pods",
    "replicasets",
    "statefulsets",
    ENDPOINTS,
];

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Scope,
    Account,
    Data,
    Owner,
    Workload,
}

fn stage(object: &Object) -> Stage {
    match object.path.resource.as_str() {
        resource if object.path.is_namespace() || resource == DEFINITIONS => Stage::Scope,
        "serviceaccounts" => Stage::Account,
        resource if ACTIVE.contains(&resource) => Stage::Workload,
        _ if object.path.definition_key().is_some() => Stage::Owner,
        // Such a volume must come after its PVC. Otherwise Kubernetes finds its `claimRef` dangling and releases it,
        // and the driver erases it.
        _ if matches!(object.details, Details::Volume { is_retained: false, .. }) => {
            Stage::Workload
        }
        _ => Stage::Data,
    }
}

/// Whether such objects usually have dependents.
pub(in crate::undo) fn is_likely_owner(object: &Object) -> bool {
    stage(object) >= Stage::Owner && !matches!(object.details, Details::Volume { .. })
}

/// Returns the keys in `objects` that must exist before an object: its namespace and its owners.
pub(in crate::undo) fn prerequisites(objects: &Objects) -> BTreeMap<&Bytes, Vec<&Bytes>> {
    let by_uid = by_uid(objects);
    let of = |object: &Object| {
        let namespace = object.path.namespace_key().and_then(|key| objects.get_key_value(&key));
        let owners = object.owners.iter().filter_map(|it| by_uid.get(it.uid.as_str()).copied());
        namespace.map(|(key, _)| key).into_iter().chain(owners).collect()
    };
    objects.iter().map(|(key, object)| (key, of(object))).collect()
}

/// Returns the keys of each transaction, in the order of writing.
pub(in crate::undo) fn transactions(objects: &Objects) -> Vec<Vec<&Bytes>> {
    let before = prerequisites(objects);
    let mut groups = groups(objects);

    // A group with a namespace or a CRD comes first. Any other group waits for the latest stage among its objects. A
    // group with a PVC or a Secret leads its stage, and never waits for the workloads, which may need that data.
    groups.sort_by_cached_key(|group| {
        let stages = || group.iter().map(|key| stage(&objects[*key]));
        let has_data = group.iter().any(|key| is_irreplaceable(&objects[*key]));
        match (stages().min(), stages().max()) {
            (Some(Stage::Scope), _) => (Some(Stage::Scope), false),
            (_, last) if has_data => (last.min(Some(Stage::Owner)), false),
            (_, last) => (last, true),
        }
    });

    // Place each key after its namespace and its owners, by a depth-first search. These normally lie in the same group
    // or an earlier one. Only if a namespace has an owner does the search pull a key out of a later group.
    let mut placed = BTreeSet::new();
    let mut transactions = Vec::new();
    for mut group in groups {
        // The owner of an encrypted object is unknown and may be any other object of the group, so it comes last.
        group.sort_by_key(|key| (objects[*key].is_encrypted(), !is_irreplaceable(&objects[*key])));
        let mut keys = Vec::new();
        let mut stack: Vec<(&Bytes, bool)> =
            group.into_iter().rev().map(|key| (key, false)).collect();
        while let Some((key, is_ready)) = stack.pop() {
            if is_ready {
                keys.push(key);
            } else if placed.insert(key) {
                stack.push((key, true));
                stack.extend(before[key].iter().map(|first| (*first, false)));
            }
        }
        transactions.extend((!keys.is_empty()).then_some(keys));
    }
    transactions
}

/// Returns the sets of objects that must appear in one transaction. These are the connected components of a graph that
/// links each dependent to its owners, and each namespace to its ServiceAccount `default`.
fn groups(objects: &Objects) -> Vec<Vec<&Bytes>> {
    let by_uid = by_uid(objects);
    let mut first_encrypted = BTreeMap::new();
    for (key, object) in
        objects.iter().filter(|(_, it)| it.is_encrypted() && !it.path.is_namespace())
    {
        first_encrypted.entry(object.path.scope()).or_insert(key);
    }

    let mut links = BTreeMap::<&Bytes, Vec<&Bytes>>::new();
    for (key, object) in objects {
        let path = &object.path;
        let mut partners: Vec<&Bytes> =
            object.owners.iter().filter_map(|it| by_uid.get(it.uid.as_str()).copied()).collect();
        if super::routine::is_default_account(object) {
            let namespace = path.namespace_key().and_then(|key| objects.get_key_value(&key));
            partners.extend(namespace.map(|(key, _)| key));
        } else if !path.is_namespace() && (object.is_encrypted() || is_likely_owner(object)) {
            // The owner of an encrypted object is unknown, so it must share a transaction with all likely owners in its
            // namespace. Linking all of them to the namespace's first encrypted object achieves that.
            partners.extend(first_encrypted.get(&path.scope()).copied());
        }
        for partner in partners {
            links.entry(key).or_default().push(partner);
            links.entry(partner).or_default().push(key);
        }
    }

    let mut seen = BTreeSet::new();
    let mut groups = Vec::new();
    for key in objects.keys() {
        let mut group = Vec::new();
        let mut stack = vec![key];
        while let Some(key) = stack.pop() {
            if seen.insert(key) {
                group.push(key);
                stack.extend(links.get(key).into_iter().flatten().copied());
            }
        }
        group.sort_unstable();
        groups.extend((!group.is_empty()).then_some(group));
    }
    groups
}
