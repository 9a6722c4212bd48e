//! Finds the harm that an undo could do by writing to the store directly, without the API server's checks. Does no I/O.
//!
//! - The API server must be able to decode each value. A single value with a removed encryption key or API version
//!   makes every list of its resource fail.
//! - A revert must not take a volume, an owner, a namespace or a CRD from a live object, or Kubernetes erases the
//!   volume or loses the object.
//! - The garbage collector must not remember a restored owner as absent, or it deletes the dependents again.
//! - A dependent of several owners must refer to a restored owner again, or it is deleted with the other owners.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_base::text;

use super::rules::{Objects, by_uid, is_irreplaceable};
use super::{Details, Object, routine};

/// The encodings of the live values of one resource.
#[derive(Clone, Debug, Default)]
pub(in crate::undo) struct Encodings {
    /// The encryption keys in use, as in [`Object::cipher`]. The empty string stands for unencrypted values.
    pub(in crate::undo) ciphers: BTreeSet<String>,
    /// The alpha versions in use, for a built-in resource.
    pub(in crate::undo) api_versions: BTreeSet<String>,
}

impl Encodings {
    pub(in crate::undo) fn add(&mut self, object: &Object) {
        self.ciphers.insert(object.cipher.clone());
        self.api_versions.extend(is_built_in_alpha(object).then(|| object.api_version.clone()));
    }

    pub(in crate::undo) fn includes(&self, other: &Self) -> bool {
        self.ciphers.is_superset(&other.ciphers)
            && self.api_versions.is_superset(&other.api_versions)
    }
}

/// Whether an object is stored in a version that an upgrade of Kubernetes may have made unreadable. Kubernetes goes on
/// decoding beta versions that it no longer serves, but removes alpha versions completely.
fn is_built_in_alpha(object: &Object) -> bool {
    object.path.definition_key().is_none() && object.version().contains("alpha")
}

/// Returns why the API server may be unable to decode an object. `definition` is the object's CRD, if it has one.
///
/// Since the old version was written, an administrator may have removed its encryption key or upgraded Kubernetes. The
/// API server's configuration is not in the store, so the live values of the resource serve as evidence: if one of them
/// has the same encryption key or alpha version, the API server presumably still reads that.
pub(in crate::undo) fn undecodable(
    object: &Object,
    live: &Encodings,
    definition: Option<&Object>,
) -> Option<String> {
    let version = text::quote(object.version().as_bytes());
    if !live.ciphers.contains(&object.cipher) {
        if object.is_encrypted() {
            return Some(format!(
                "no live value has its encryption key {}; make sure that the EncryptionConfiguration has that key, then add --force",
                text::quote(object.cipher.as_bytes())
            ));
        } else if !live.ciphers.is_empty() {
            let text = "it is not encrypted, unlike all live values of its kind; make sure that the \
                EncryptionConfiguration has the provider `identity`, then add --force";
            return Some(text.to_owned());
        }
    }
    if is_built_in_alpha(object) && !live.api_versions.contains(&object.api_version) {
        return Some(format!(
            "no live value has its version {version}; make sure that Kubernetes still has that version"
        ));
    }
    let Details::Definition { versions, is_namespaced, .. } = &definition?.details else {
        return None;
    };
    if *is_namespaced == object.path.namespace.is_empty() {
        return Some("its CRD now has another scope".to_owned());
    }
    let is_dropped = !object.is_encrypted() && !versions.contains(object.version());
    is_dropped
        .then(|| format!("its CRD no longer has the version {version}; add that version again"))
}

/// Returns the planned objects that the garbage collector may delete again, unless it has restarted.
///
/// The collector caches the UID of a deleted owner as absent, and the owner's return does not clear that entry. But it
/// consults the cache only for an object that it has queued for a check, and a plain creation queues nothing. So most
/// restored dependents are safe, and need no restart. `graph_builder.go` in Kubernetes queues a dependent in four
/// cases:
///
/// - The dependent has several owners, and another one is deleted. That may happen months after the undo.
/// - The dependent is an owner itself, and the collector sees one of its own dependents first.
/// - The reference has another `apiVersion` than the collector uses for the owner.
/// - The owner is cluster-scoped, and has dependents in several namespaces.
///
/// `has_returned` takes the keys of a live owner and of a planned dependent. It tells whether that owner was deleted
/// and brought back since the dependent's version was written.
pub(in crate::undo) fn exposed_to_collector<'a>(
    planned: &'a Objects,
    live: &Objects,
    has_returned: impl Fn(&Bytes, &Bytes) -> bool,
) -> Vec<&'a Bytes> {
    let planned_uids = by_uid(planned);
    let live_uids = by_uid(live);
    let mut children = BTreeMap::<&str, Vec<&Object>>::new();
    for object in planned.values() {
        object.owners.iter().for_each(|it| children.entry(&it.uid).or_default().push(object));
    }
    let is_spread: BTreeMap<&str, bool> = (children.iter())
        .map(|(uid, all)| (*uid, all.iter().any(|it| it.path.namespace != all[0].path.namespace)))
        .collect();
    let has_many_versions = |owner: &Object| {
        let definition =
            owner.path.definition_key().and_then(|key| planned.get(&key).or(live.get(&key)));
        definition.is_some_and(
            |it| matches!(&it.details, Details::Definition { versions, .. } if versions.len() > 1),
        )
    };
    let is_exposed = |(key, object): &(&Bytes, &Object)| {
        // A second deletion does no harm if controllers replace both the object and its direct dependents anyway.
        let own = children.get(object.uid.as_str()).map_or(&[][..], Vec::as_slice);
        let matters = own.iter().chain([object]).any(|it| !routine::is_transient(it));
        let is_queued = |reference: &super::Owner| {
            let uid = reference.uid.as_str();
            let returned =
                live_uids.get(uid).filter(|owner| has_returned(owner, key)).map(|it| &live[*it]);
            let Some(owner) = planned_uids.get(uid).map(|it| &planned[*it]).or(returned) else {
                return false;
            };
            // If the CRD has several versions, the store does not show which one the collector uses, so assume another.
            let is_custom = owner.path.definition_key().is_some();
            let differs = is_custom
                && (owner.api_version != reference.api_version || has_many_versions(owner));
            object.owners.len() > 1 || !own.is_empty() || differs || is_spread[uid]
        };
        matters && object.owners.iter().any(is_queued)
    };
    planned.iter().filter(is_exposed).map(|(key, _)| key).collect()
}

/// Returns whether an object would be deleted with its other owners, although the owner with this UID lives.
///
/// The garbage collector removes the reference to a deleted owner from each object that has another owner.
pub(in crate::undo) fn lacks_reference(dependent: &Object, owner_uid: &str) -> bool {
    let is_collectable = !dependent.owners.is_empty() && !dependent.is_terminating;
    is_collectable && !dependent.is_owned_by(owner_uid) && !routine::is_transient(dependent)
}

/// Returns the harm of replacing a live object by `wanted`, or of deleting it.
pub(in crate::undo) fn replacement(
    key: &Bytes,
    live: &Object,
    wanted: Option<&Object>,
) -> Option<String> {
    let key = text::key(key);
    let same = wanted.filter(|wanted| wanted.uid == live.uid).map(|wanted| &wanted.details);
    let release = |volume: &str| {
        format!(
            "{key} would lose the binding of the volume {}, so its driver may erase that volume",
            text::key(volume.as_bytes())
        )
    };
    match (&live.details, same) {
        // The same PVC keeps its volume. Even a version from before the binding is safe, because the volume's
        // `claimRef` still has this UID, and Kubernetes binds the two again.
        (Details::Claim { volume }, Some(Details::Claim { volume: old }))
            if old.is_empty() || old == volume =>
        {
            None
        }
        // The revert deletes a bound PVC, gives it another UID, or points it to another volume.
        (Details::Claim { volume }, _) if !volume.is_empty() => Some(release(volume)),
        (
            Details::Volume { claim, is_retained, is_released },
            Some(Details::Volume {
                claim: old,
                is_retained: was_retained,
                is_released: was_released,
            }),
        ) if old.uid == claim.uid => {
            // The user may have set a released volume to `Retain` to save it. The old policy would erase it after all.
            let is_reclaimed = *is_retained && !was_retained && (*is_released || *was_released);
            is_reclaimed
                .then(|| format!("{key} would no longer be retained, so its driver may erase it"))
        }
        // The revert deletes a bound volume, or gives it another UID or `claimRef`.
        (Details::Volume { claim, is_released: false, .. }, _) if !claim.uid.is_empty() => {
            Some(release(&live.path.name))
        }
        _ => None,
    }
}

/// Whether a change would falsify the control plane's record of the present.
///
/// An old holder in a Lease would depose the running leader. An old VolumeAttachment, or the deletion of a live one,
/// would misstate to which node a volume is attached.
pub(in crate::undo) fn falsifies(live: Option<&Object>, wanted: Option<&Object>) -> bool {
    let holder = |object: &Object| match &object.details {
        Details::Lease { holder } if !holder.is_empty() => Some(holder.clone()),
        _ => None,
    };
    let deposes = live.and_then(holder).is_some_and(|it| wanted.and_then(holder) != Some(it));
    deposes || live.or(wanted).is_some_and(|it| it.path.resource == "volumeattachments")
}

/// Returns the harm that a revert does to the live objects that it leaves alone, which are in `staying`.
///
/// `read` has the live objects that the revert changes, and `wanted` their versions afterwards.
pub(in crate::undo) fn abandoned(
    read: &Objects,
    wanted: &Objects,
    staying: &Objects,
) -> Vec<String> {
    let mut reasons = Vec::new();
    // An object is stranded if the revert deletes its namespace or CRD, or restores a CRD that lacks its version.
    for (key, object) in staying
        .iter()
        .filter(|(_, it)| !routine::is_transient(it) && !routine::is_default_account(it))
    {
        let scopes = [object.path.namespace_key(), object.path.definition_key()];
        for scope in scopes.iter().flatten().filter(|scope| read.contains_key(*scope)) {
            let mut own = Encodings::default();
            own.add(object);
            if wanted.get(scope).is_none_or(|it| undecodable(object, &own, Some(it)).is_some()) {
                reasons.push(format!("{} needs the present {}", text::key(key), text::key(scope)));
            }
        }
    }

    // If the revert deletes an owner, or replaces it by an older object with another UID, the garbage collector deletes
    // the dependents, and then theirs. For a deleted owner that is expected, so only a PVC or a Secret is a reason to
    // refuse.
    //
    // For a replaced owner, every dependent is a reason. The collector notices the new UID only at its next start, so
    // the watch after the revert would not show the loss. Until then, the pods of the replaced owner run beside those
    // of the restored one. EndpointSlices are the exception, because their controller replaces them at once.
    let removed =
        read.iter().filter(|(key, it)| wanted.get(*key).is_none_or(|new| new.uid != it.uid));
    let mut doomed: BTreeMap<&str, &Bytes> =
        removed.map(|(key, it)| (it.uid.as_str(), key)).collect();
    let mut rest: Vec<_> = staying.iter().filter(|(_, it)| !it.owners.is_empty()).collect();
    let mut count = usize::MAX;
    while std::mem::replace(&mut count, rest.len()) != rest.len() {
        rest.retain(|(key, object)| {
            if !object.owners.iter().all(|owner| doomed.contains_key(owner.uid.as_str())) {
                return true;
            }
            let cause = doomed[object.owners[0].uid.as_str()];
            doomed.insert(&object.uid, cause);
            if is_irreplaceable(object)
                || wanted.contains_key(cause) && object.path.resource != "endpointslices"
            {
                reasons.push(format!(
                    "the garbage collector would delete {}, which belongs to the present {}",
                    text::key(key),
                    text::key(cause)
                ));
            }
            false
        });
    }
    reasons
}
