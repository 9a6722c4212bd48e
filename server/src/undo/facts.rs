//! Completes the facts of a plan from the cluster: leases, and the objects to which the wanted objects refer.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_logic::mvcc::stored::KeyValue;

use super::cluster::{Leases, get, if_permitted};
use super::kubernetes::hazards::Encodings;
use super::kubernetes::rules::{Objects, by_uid};
use super::kubernetes::{ADDRESSES, Details, Object, Path, SERVICES};
use super::plan::{Facts, objects_in};
use super::{Cluster, DENIED, Selection, UndoError, remember};
use crate::client::CallError;

/// Reads the remaining facts for a plan from the cluster. The caller has already put the current versions of the wanted
/// keys into `facts.current`.
pub(super) async fn complete(cluster: Cluster<'_>, facts: &mut Facts) -> Result<(), UndoError> {
    let mut leases = Leases::default();
    for lease in facts.wanted.values().map(|kv| kv.numbers.lease).filter(|lease| *lease != 0) {
        if leases.exists(cluster.client, lease).await? {
            facts.live_leases.insert(lease);
        }
    }

    let objects = objects_in(&facts.root, &facts.wanted);
    for key in referred_keys(cluster, &facts.root, &objects).await? {
        if !facts.wanted.contains_key(&key)
            && let Some(version) = get(cluster.client, &key).await?
        {
            remember(&mut facts.current, &version);
        }
    }

    // A new Service may have got the address or the node port of a deleted one. Look for it in the live Services, and
    // not in the records of the API server's allocators, which can lag: after an earlier undo, for example, they lack
    // the restored Services until the API server repairs them.
    let mut wanted_addresses = BTreeMap::<&str, BTreeSet<String>>::new();
    for object in objects.values() {
        if let Details::Service { addresses, .. } = &object.details {
            wanted_addresses
                .entry(&object.path.root)
                .or_default()
                .extend(addresses.iter().cloned());
        }
    }
    for (root, wanted) in wanted_addresses {
        let take = |version: KeyValue| {
            if let Some(Object { details: Details::Service { addresses, .. }, .. }) =
                Object::read(root, &version.key, &version.value)
                && !addresses.is_disjoint(&wanted)
            {
                remember(&mut facts.current, &version);
            }
        };
        cluster.visit(&Selection::Prefix(format!("{root}/{SERVICES}/").into()), 0, take).await?;
        // One IPAddress object is enough to show that this version of Kubernetes has them, which spares a warning.
        let mut addresses =
            cluster.pages(&Selection::Prefix(format!("{root}/{ADDRESSES}/").into()), 0).await?;
        if_permitted(addresses.peek().await)?;
        addresses.page.iter().for_each(|first| remember(&mut facts.current, first));
    }
    facts.encodings = encodings(cluster, &objects).await?;
    Ok(())
}

/// Returns the encodings of live values in the resources of some objects, by the prefix of each resource.
pub(super) async fn encodings(
    cluster: Cluster<'_>,
    objects: &Objects,
) -> Result<BTreeMap<Bytes, Encodings>, UndoError> {
    let mut needed = BTreeMap::new();
    for object in objects.values() {
        let entry = needed.entry(object.path.resource_prefix());
        entry.or_insert((&object.path, Encodings::default())).1.add(object);
    }
    let mut found = BTreeMap::new();
    for (prefix, (path, needed)) in needed {
        let Some(mut live) =
            if_permitted(sample(cluster, &path.root, prefix.clone(), &needed).await)?
        else {
            continue;
        };
        // If the accident has deleted every object of an encrypted resource, no live value shows which keys the API
        // server has. Use the Secrets as the sample then, because they most likely have the same encryption keys.
        if live.ciphers.is_empty() && !needed.ciphers.contains("") {
            let secrets =
                sample(cluster, &path.root, path.key_of("secrets", "", ""), &needed).await;
            live = if_permitted(secrets)?.unwrap_or_default();
        }
        found.insert(prefix, live);
    }
    Ok(found)
}

/// Reads the values under a prefix until each needed encoding has occurred.
async fn sample(
    cluster: Cluster<'_>,
    root: &str,
    prefix: Bytes,
    needed: &Encodings,
) -> Result<Encodings, CallError> {
    let mut live = Encodings::default();
    let mut pages = cluster.pages(&Selection::Prefix(prefix), 0).await?;
    while !live.includes(needed) && pages.peek().await?.is_some() {
        let objects = pages.page.drain(..).filter_map(|it| Object::read(root, &it.key, &it.value));
        objects.for_each(|object| live.add(&object));
    }
    Ok(live)
}

/// Returns the keys that a plan must look up for some objects: their namespaces, CRDs, volumes, PVCs and owners.
///
/// An owner reference has a kind and a name but no key, so this returns each key at which the owner may lie. An object
/// of an aggregated API server has a root of its own, but its owner may lie under `root`, so both roots are searched.
pub(super) async fn referred_keys(
    cluster: Cluster<'_>,
    root: &str,
    objects: &Objects,
) -> Result<BTreeSet<Bytes>, CallError> {
    let uids = by_uid(objects);
    let mut resources = BTreeMap::new();
    let mut keys = BTreeSet::new();
    for Object { path, owners, details, .. } in objects.values() {
        // The namespace `default` shows whether a control plane uses this root at all.
        keys.insert(path.default_namespace_key());
        keys.extend(path.namespace_key().into_iter().chain(path.definition_key()));
        keys.extend(match details {
            Details::Claim { volume } => Some(path.volume_key(volume)),
            Details::Volume { claim, is_retained: false, .. } => Some(path.claim_key(claim)),
            _ => None,
        });
        for owner in owners.iter().filter(|owner| !uids.contains_key(owner.uid.as_str())) {
            for root in BTreeSet::from([path.root.as_str(), root]) {
                if !resources.contains_key(root) {
                    let found = match cluster.resources(root, 0).await {
                        Err(error) if root != path.root && error.is_caused_by(DENIED) => Vec::new(),
                        found => found?,
                    };
                    resources.insert(root, found);
                }
                let base = Path { root: root.to_owned(), ..path.clone() };
                for resource in resources[root].iter().filter(|it| owner.may_be_in(it)) {
                    let key = |namespace| base.key_of(resource, namespace, &owner.name);
                    keys.extend(["", path.namespace.as_str()].map(key));
                }
            }
        }
    }
    Ok(keys)
}
