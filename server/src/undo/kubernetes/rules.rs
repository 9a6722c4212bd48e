//! Decides which objects come back, and warns of the problems that an undo cannot solve.
//!
//! An undo writes the stored bytes, so an object keeps its UID. The controllers then repair the rest: a retained
//! PersistentVolume binds again to the UID in its `claimRef`, and the API server allocates a Service's address again.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_base::text::quote;

use super::hazards::{Encodings, undecodable};
use super::{CLAIMS, Details, ENDPOINTS, Object};
use crate::undo::plan::Obstacle;

/// Objects by their keys.
pub(in crate::undo) type Objects = BTreeMap<Bytes, Object>;

/// Whether the loss of the object may lose data. No controller can make such an object again.
pub(in crate::undo) fn is_irreplaceable(object: &Object) -> bool {
    [CLAIMS, "secrets"].contains(&object.path.resource.as_str())
}

/// Whether Kubernetes creates and deletes such objects in its daily work.
pub(in crate::undo) fn is_routine(object: &Object) -> bool {
    let is_managed = object.owners.iter().any(|owner| owner.controller && owner.is_built_in());
    match object.path.resource.as_str() {
        "events" | "leases" => true,
        "configmaps" => object.path.name == "kube-root-ca.crt",
        "pods" | "replicasets" | "controllerrevisions" | "endpointslices" => is_managed,
        _ => false,
    }
}

/// Returns the keys of the objects that an undo leaves out, because controllers safely create them again.
pub(in crate::undo) fn remade(objects: &Objects) -> BTreeSet<Bytes> {
    let by_uid = by_uid(objects);
    let owner_keys = |object: &Object| -> Vec<&Bytes> {
        object.owners.iter().filter_map(|owner| by_uid.get(owner.uid.as_str()).copied()).collect()
    };
    let mut siblings = BTreeMap::<(&str, &str), usize>::new();
    for object in objects.values() {
        for owner in &object.owners {
            *siblings.entry((owner.uid.as_str(), object.path.resource.as_str())).or_default() += 1;
        }
    }
    let is_remade = |object: &Object| match object.path.resource.as_str() {
        // These objects are the rollout history of a workload. Its controller creates only the newest one again, and
        // that of a paused Deployment creates none. So leave one out only if it has no siblings and its owner is not
        // paused.
        resource @ ("replicasets" | "controllerrevisions") => {
            let is_only =
                object.owners.iter().all(|it| siblings[&(it.uid.as_str(), resource)] == 1);
            let is_paused = owner_keys(object).iter().any(|key| {
                matches!(objects[*key].details, Details::Deployment { is_paused: true })
            });
            is_routine(object) && is_only && !is_paused
        }
        // Kubernetes fills in the Endpoints of a Service with a selector. Any other Endpoints were written by a client.
        ENDPOINTS => object
            .path
            .service_key()
            .and_then(|key| objects.get(&key))
            .is_some_and(|it| matches!(it.details, Details::Service { has_selector: true, .. })),
        _ => is_routine(object),
    };
    let mut remade: BTreeSet<Bytes> = objects
        .iter()
        .filter(|(_, object)| is_remade(object))
        .map(|(key, _)| key.clone())
        .collect();

    // An object that a controller creates again has a new UID, so the garbage collector would delete the restored
    // dependents of the old one. Leave out each object whose owners are all left out, unless it is a PVC or a Secret.
    let mut count = 0;
    while std::mem::replace(&mut count, remade.len()) != remade.len() {
        for (key, object) in objects.iter().filter(|(_, object)| !is_irreplaceable(object)) {
            let left_out = owner_keys(object).into_iter().filter(|key| remade.contains(*key));
            if !object.owners.is_empty() && left_out.count() == object.owners.len() {
                remade.insert(key.clone());
            }
        }
    }

    // A PVC or a Secret must come back, and survives only with the UID of its owner. So bring back its whole chain of
    // owners, even a pod that would otherwise be left out.
    let mut needed: Vec<&Object> =
        objects.values().filter(|object| is_irreplaceable(object)).collect();
    let mut seen = BTreeSet::new();
    while let Some(object) = needed.pop() {
        for key in owner_keys(object).into_iter().filter(|key| seen.insert(*key)) {
            remade.remove(key);
            needed.push(&objects[key]);
        }
    }
    remade
}

/// Returns the key for each UID. Encrypted objects are absent, because their UIDs are unreadable.
pub(in crate::undo) fn by_uid(objects: &Objects) -> BTreeMap<&str, &Bytes> {
    let readable = objects.iter().filter(|(_, object)| !object.is_encrypted());
    readable.map(|(key, object)| (object.uid.as_str(), key)).collect()
}

/// The objects that the cluster has now, as far as they concern the plan.
pub(in crate::undo) struct Surroundings<'a> {
    objects: &'a Objects,
    by_uid: BTreeMap<&'a str, &'a Bytes>,
    /// The Service that has each address and node port.
    addresses: BTreeMap<(&'a str, &'a str), &'a Bytes>,
    /// From Kubernetes 1.33 on, IPAddress objects reserve the address of a restored Service at once.
    has_address_objects: bool,
}

impl<'a> Surroundings<'a> {
    pub(in crate::undo) fn new(objects: &'a Objects) -> Self {
        let mut used = BTreeMap::new();
        for (key, object) in objects {
            if let Details::Service { addresses, .. } = &object.details {
                used.extend(addresses.iter().map(|it| ((&object.path.root[..], &it[..]), key)));
            }
        }
        let has_address_objects = objects.values().any(|it| it.path.resource == super::ADDRESSES);
        Self { objects, by_uid: by_uid(objects), addresses: used, has_address_objects }
    }

    /// Returns the key of a terminating object whose deletion would take `object` away again: its namespace, its CRD,
    /// an owner, or the live version of the object itself.
    pub(in crate::undo) fn terminating(&self, key: &Bytes, object: &Object) -> Option<Bytes> {
        let owners = object.owners.iter().filter_map(|it| self.by_uid.get(it.uid.as_str()));
        let own = self.objects.get(key).filter(|it| it.uid == object.uid).map(|_| key.clone());
        let keys = [object.path.namespace_key(), object.path.definition_key(), own];
        let mut keys = keys.into_iter().flatten().chain(owners.map(|key| (*key).clone()));
        keys.find(|key| self.objects.get(key).is_some_and(|found| found.is_terminating))
    }

    /// Returns why an object cannot come back. `planned` has the objects that come back with it.
    pub(in crate::undo) fn obstacle(
        &self,
        object: &Object,
        planned: &Objects,
        planned_uids: &BTreeMap<&str, &Bytes>,
    ) -> Option<Obstacle> {
        let exists = |key: &Bytes| self.objects.contains_key(key) || planned.contains_key(key);
        // An aggregated API server keeps no namespaces under its own root, so a missing namespace means something only
        // under a root that has the namespace `default`.
        let has_control_plane = exists(&object.path.default_namespace_key());
        if has_control_plane && object.path.namespace_key().is_some_and(|key| !exists(&key)) {
            return Some(Obstacle::NamespaceGone);
        }

        // The garbage collector deletes an object whose owners are all gone. The UID of an encrypted owner is
        // unreadable, so accept any encrypted object with the owner's name and kind.
        let may_exist = |owner: &super::Owner| {
            let uid = owner.uid.as_str();
            let mut all = self.objects.values().chain(planned.values());
            self.by_uid.contains_key(uid)
                || planned_uids.contains_key(uid)
                || all.any(|it| {
                    it.is_encrypted()
                        && it.path.name == owner.name
                        && owner.may_be_in(&it.path.resource)
                })
        };
        if let Some(owner) = object.owners.first()
            && !object.owners.iter().any(may_exist)
        {
            return Some(Obstacle::OwnerGone(quote(
                format!("{}/{}", owner.kind, owner.name).as_bytes(),
            )));
        }

        // Two Services with one address would take each other's traffic.
        let Details::Service { addresses, .. } = &object.details else { return None };
        addresses.iter().find_map(|address| {
            let user = self.addresses.get(&(&object.path.root[..], &address[..]))?;
            Some(Obstacle::AddressInUse(format!(
                "{} now has {address}",
                quorate_base::text::key(user)
            )))
        })
    }

    /// Returns the harm that the return of an object may do. `live` describes the other objects of its resource.
    pub(in crate::undo) fn hazard(
        &self,
        object: &Object,
        planned: &Objects,
        live: Option<&Encodings>,
    ) -> Option<Obstacle> {
        let find = |key: &Bytes| self.objects.get(key).or_else(|| planned.get(key));
        // A volume that is not retained is erased once it is released. Either that has happened already, or it would
        // happen now, because the volume would come back without the PVC in its `claimRef`.
        if let Details::Volume { claim, is_retained: false, is_released } = &object.details {
            let is_bound = |it: &Object| it.is_encrypted() || it.uid == claim.uid;
            let has_claim = find(&object.path.claim_key(claim)).is_some_and(is_bound);
            if *is_released || !claim.uid.is_empty() && !has_claim {
                return Some(Obstacle::Reclaimed);
            }
        }
        let definition = object.path.definition_key().and_then(|key| find(&key));
        undecodable(object, live?, definition).map(Obstacle::Undecodable)
    }

    /// Whether an object is a PVC whose volume is gone, is being erased, or belongs to another PVC.
    pub(in crate::undo) fn lacks_volume(&self, object: &Object, planned: &Objects) -> bool {
        let Details::Claim { volume } = &object.details else { return false };
        let key = object.path.volume_key(volume);
        match self.objects.get(&key).or_else(|| planned.get(&key)).map(|it| &it.details) {
            Some(Details::Volume { is_released: true, is_retained: false, .. }) => true,
            Some(Details::Volume { claim, .. }) => !claim.uid.is_empty() && claim.uid != object.uid,
            found => found.is_none() && !volume.is_empty(),
        }
    }

    /// Returns a problem with a restored object that the undo cannot solve, and that the user should know of.
    pub(in crate::undo) fn warning(&self, object: &Object, planned: &Objects) -> Option<String> {
        let find = |key: &Bytes| self.objects.get(key).or_else(|| planned.get(key));
        let has_control_plane = find(&object.path.default_namespace_key()).is_some();
        let definition = object.path.definition_key().filter(|key| find(key).is_none());
        match &object.details {
            _ if object.is_encrypted() => Some(
                "the API server has encrypted it, so its owners and its deletionTimestamp are unknown; \
                 the API server still needs that encryption key"
                    .to_owned(),
            ),
            Details::Claim { volume } if !volume.is_empty() => {
                let key = object.path.volume_key(volume);
                Some(volume_warning(object, &key, find(&key)))
            }
            Details::Volume { .. } => {
                Some("only the object comes back; check that its storage still exists".to_owned())
            }
            Details::Job { is_finished: false, .. } => {
                Some("the Job had not finished, so it will run again".to_owned())
            }
            Details::Service { addresses, .. } if !self.has_address_objects && !addresses.is_empty() => {
                Some("the API server reserves its address and node ports again within 3 minutes; create no other Service until then".to_owned())
            }
            Details::Service { addresses, .. } if addresses.iter().any(|it| it.contains("port")) => {
                Some("the API server reserves its node ports again within 3 minutes; create no other node port until then".to_owned())
            }
            _ if object.path.resource == "minions" => {
                Some("check that its machine still exists, and that no other Node has its podCIDR".to_owned())
            }
            _ => definition
                .filter(|_| has_control_plane)
                .map(|key| format!("its CRD is gone; undelete {} too", quorate_base::text::key(&key))),
        }
    }
}

fn volume_warning(claim: &Object, key: &Bytes, volume: Option<&Object>) -> String {
    let state = match volume.map(|volume| (&volume.details, volume.is_terminating)) {
        None => {
            "is gone, so the PVC will be Lost; undelete the volume if its storage was retained, or else delete the PVC"
        }
        Some((Details::Volume { claim: bound, .. }, _))
            if !["", &claim.uid].contains(&bound.uid.as_str()) =>
        {
            "now belongs to another PVC, so this PVC will be Lost"
        }
        Some((Details::Volume { is_retained: false, .. }, _) | (_, true)) => {
            "is not retained, so its contents may be deleted already"
        }
        Some(_) => "still exists and binds again; its contents stay as they are now",
    };
    format!("its volume {} {state}", quorate_base::text::key(key))
}
