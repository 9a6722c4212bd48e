//! Completes the facts of a plan from the cluster: leases, and the objects to which the wanted objects refer.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::cluster::{Leases, get};
use super::kubernetes::rules::{Objects, by_uid};
use super::kubernetes::{Details, Object, SERVICES};
use super::plan::{Facts, objects_in};
use super::{Cluster, Selection, remember};
use crate::client::CallError;
use crate::mvcc::stored::KeyValue;

/// Adds to `facts`, whose `current` already has the wanted keys that exist.
pub(super) async fn complete(cluster: Cluster<'_>, facts: &mut Facts) -> Result<(), CallError> {
    let mut leases = Leases::default();
    for lease in facts.wanted.values().map(|kv| kv.numbers.lease).filter(|lease| *lease != 0) {
        if leases.exists(cluster.client, lease).await? {
            facts.live_leases.insert(lease);
        }
    }

    let objects = objects_in(&facts.root, &facts.wanted);
    for key in referred_keys(cluster, &objects).await? {
        if !facts.wanted.contains_key(&key)
            && let Some(version) = get(cluster.client, &key).await?
        {
            remember(&mut facts.current, &version);
        }
    }

    // Only the Services themselves are sure to list their addresses. The allocators lag.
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
    }
    Ok(())
}

/// Returns the keys of namespaces, CRDs and volumes, and the keys at which owners may lie.
pub(super) async fn referred_keys(
    cluster: Cluster<'_>,
    objects: &Objects,
) -> Result<BTreeSet<Bytes>, CallError> {
    let uids = by_uid(objects);
    let mut resources = BTreeMap::new();
    let mut keys = BTreeSet::new();
    for Object { path, owners, details, .. } in objects.values() {
        keys.insert(path.default_namespace_key());
        keys.extend(path.namespace_key().into_iter().chain(path.definition_key()));
        if let Details::Claim { volume } = details {
            keys.insert(path.volume_key(volume));
        }
        for owner in owners.iter().filter(|owner| !uids.contains_key(owner.uid.as_str())) {
            if !resources.contains_key(&path.root) {
                resources.insert(&path.root, cluster.resources(&path.root, 0).await?);
            }
            for resource in resources[&path.root].iter().filter(|it| owner.may_be_in(it)) {
                keys.extend(["", &path.namespace].map(|it| path.key_of(resource, it, &owner.name)));
            }
        }
    }
    Ok(keys)
}
