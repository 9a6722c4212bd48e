//! Finds the owner references that are still missing after an undo.
//!
//! When one of several owners is deleted, the garbage collector keeps the dependent and removes its reference to that
//! owner. Here `a` and `b` own a PVC, and the collector writes revision 7:
//!
//! ```text
//! revision    5                      6       7                  8       9
//!             put pvc, of a and b    del a   put pvc, of b      del b   del pvc
//! ```
//!
//! After an undo has brought back `a`, the PVC still belongs only to `b`. If `b` is deleted later, the collector
//! deletes the PVC although `a` needs it. That holds for a PVC that has survived, and for one that comes back in its
//! version of revision 7.
//!
//! An undo never edits a value, so it cannot add the reference itself. Instead, `undelete` prints a `kubectl patch` and
//! fails. `revert` refuses unless the user also reverts the dependent, whose old version has the reference.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_base::text;
use quorate_logic::mvcc::stored::KeyValue;
use quorate_proto::shell::shell_word;
use serde_json::json;

use super::advice::{Advice, KEYS_MAX};
use super::cluster::if_permitted;
use super::kubernetes::hazards::lacks_reference;
use super::kubernetes::rules::{Objects, by_uid};
use super::kubernetes::{Object, Owner};
use super::ledger::{Ledger, RemovedReference};
use super::plan::{Facts, Plan, objects_in};
use super::source::Source;
use super::{Cluster, Selection, UndoError};

/// A reference that a dependent lacks, although both objects exist after the plan.
pub(super) struct MissingReference {
    pub(super) key: Bytes,
    pub(super) dependent: Object,
    pub(super) owner_key: Bytes,
    owner: Owner,
}

/// Returns the missing references from and to the objects of an undelete.
pub(super) async fn missing_after(
    cluster: Cluster<'_>,
    ledger: &Ledger,
    facts: &Facts,
    plan: &Plan,
) -> Result<Vec<MissingReference>, UndoError> {
    let mut candidates: Vec<(&String, &RemovedReference)> = Vec::new();
    for (uid, references) in &ledger.removed_references {
        let is_wanted = |removed: &&RemovedReference| {
            [&removed.dependent, &removed.owner_key]
                .iter()
                .any(|key| facts.wanted.contains_key(*key))
        };
        candidates.extend(references.iter().filter(is_wanted).map(|removed| (uid, removed)));
    }
    let keys = candidates.iter().flat_map(|(_, removed)| [&removed.dependent, &removed.owner_key]);
    let keys = Selection::Keys(keys.cloned().collect());
    let live = if_permitted(cluster.objects(&facts.root, &keys, 0).await)?.unwrap_or_default();

    let after_plan = |key: &Bytes, uid: &str| {
        plan.objects.get(key).or_else(|| live.get(key)).filter(|object| object.uid == uid)
    };
    let missing = |(uid, removed): (&String, &RemovedReference)| {
        let owner = after_plan(&removed.owner_key, &removed.owner.uid)?;
        let dependent = after_plan(&removed.dependent, uid)?;
        (!owner.is_terminating && lacks_reference(dependent, &owner.uid)).then(|| {
            MissingReference {
                key: removed.dependent.clone(),
                dependent: dependent.clone(),
                owner_key: removed.owner_key.clone(),
                owner: removed.owner.clone(),
            }
        })
    };
    Ok(candidates.into_iter().filter_map(missing).collect())
}

/// Returns the commands that add the references again.
pub(super) fn advice(missing: &[MissingReference]) -> Option<Advice> {
    let commands = missing.iter().take(KEYS_MAX).filter_map(MissingReference::command);
    let commands: String = commands.map(|command| format!("\n  {command}")).collect();
    (!commands.is_empty()).then(|| {
        Advice::Text(format!(
            "The garbage collector has removed owner references. Once the owners are back, add the references again:{commands}"
        ))
    })
}

impl MissingReference {
    fn command(&self) -> Option<String> {
        let Owner { api_version, kind, name, uid, .. } = &self.owner;
        let mut reference =
            json!({"apiVersion": api_version, "kind": kind, "name": name, "uid": uid});
        // The API server rejects a second reference with `controller: true`, and another owner may have that role now.
        if self.owner.controller && !self.dependent.owners.iter().any(|other| other.controller) {
            reference["controller"] = true.into();
        }
        if self.owner.block_owner_deletion {
            reference["blockOwnerDeletion"] = true.into();
        }
        let patch =
            json!([{"op": "add", "path": "/metadata/ownerReferences/-", "value": reference}]);
        let patch = shell_word(patch.to_string().as_bytes())?;
        let path = &self.dependent.path;
        let object = shell_word(path.kubectl_name().as_bytes())?;
        let namespace = match path.namespace.as_bytes() {
            [] => String::new(),
            name => format!(" --namespace={}", shell_word(name)?),
        };
        Some(format!("kubectl patch {object}{namespace} --type=json --patch {patch}"))
    }
}

/// Returns a reason to refuse for each live dependent that has lost its reference to an owner that the revert brings
/// back, unless the revert writes that dependent too.
///
/// `created` has the objects that come back from `revision`, and `changed` all objects that the revert writes.
pub(super) async fn abandoned_by_revert(
    cluster: Cluster<'_>,
    source: &Source<'_>,
    revision: i64,
    created: &Objects,
    changed: &Objects,
) -> Result<Vec<String>, UndoError> {
    let Some(root) = created.values().next().map(|object| object.path.root.clone()) else {
        return Ok(Vec::new());
    };
    // Search only the namespaces of the owners, unless an owner is cluster-scoped and may have dependents anywhere.
    let names: BTreeSet<String> =
        created.values().map(|object| object.path.namespace.clone()).collect();
    let selection = match names.contains("") {
        true => Selection::Prefix(format!("{root}/").into()),
        false => Selection::Namespaces { root: root.clone(), names },
    };
    let owners = by_uid(created);
    let has_owner =
        |object: Object| object.owners.iter().any(|owner| owners.contains_key(owner.uid.as_str()));
    // Only a dependent with several owners loses a reference. The collector deletes a dependent with a single owner.
    let is_dependent = |version: &KeyValue| {
        let object = Object::read(&root, &version.key, &version.value);
        !changed.contains_key(&version.key)
            && object.filter(|object| object.owners.len() > 1).is_some_and(has_owner)
    };
    let former = if_permitted(source.state(&selection, revision, is_dependent).await)?;
    let former = objects_in(&root, &former.unwrap_or_default());

    let keys = Selection::Keys(former.keys().cloned().collect());
    let mut reasons = Vec::new();
    for (key, live) in if_permitted(cluster.objects(&root, &keys, 0).await)?.unwrap_or_default() {
        let mut references = former[&key].owners.iter().filter(|_| former[&key].uid == live.uid);
        let lost = references.find_map(|reference| {
            owners.get(reference.uid.as_str()).filter(|_| lacks_reference(&live, &reference.uid))
        });
        reasons.extend(lost.map(|owner| {
            format!(
                "{} has lost its reference to {}, and would be deleted with its other owners; revert both keys",
                text::key(&key),
                text::key(owner)
            )
        }));
    }
    Ok(reasons)
}
