//! Checks that the controllers of Kubernetes leave restored objects alone: [`stale_collector`] before the writes, and
//! [`Written::watch`] afterwards. Both read only the store, so they need no access to the API server.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use quorate_backup::archive::Event;
use quorate_base::text;

use super::cluster::{COMPACTED, get, if_permitted};
use super::kubernetes::rules::{Objects, by_uid};
use super::kubernetes::{Details, Object, routine};
use super::plan::Plan;
use super::references::MissingReference;
use super::source::Source;
use super::{Cluster, Selection, UndoError};
use crate::client::FailoverClient;

/// How long a command waits after its writes before it looks for objects that were deleted again. The controllers of a
/// healthy control plane react within a second.
pub(crate) const WATCH_TIME: Duration = Duration::from_secs(5);

/// Returns the reason to refuse a plan if the garbage collector may still remember one of its owners as deleted.
///
/// When an owner is deleted, the collector caches its UID as absent. An undo brings the owner back with the same UID,
/// but does not clear that cache. The next time that the collector examines a dependent, it trusts the cache and
/// deletes the dependent, even a PVC. Only a restart of the leading `kube-controller-manager` clears the cache.
///
/// The store shows such a restart without any clock. A collector starts when its process wins the leader election
/// Lease, and each process holds the Lease under a name of its own. So if the holder has changed after the last delete
/// of these objects, and after the last removal of an owner reference, the running collector has seen none of this.
pub(super) async fn stale_collector(
    cluster: Cluster<'_>,
    plan: &Plan,
    references: &[MissingReference],
) -> Result<Option<String>, UndoError> {
    // Only two kinds of objects are at risk: those that the collector may examine again, and those to which the user is
    // about to add an owner reference.
    let planned = plan.exposed.first().map(|key| (key, &plan.objects[key].path));
    let patched = references.first().map(|missing| (&missing.key, &missing.dependent.path));
    let Some((key, path)) = planned.or(patched) else { return Ok(None) };
    // A store without the Lease and without the namespace `default` has no running control plane, and so no collector.
    let lease = path.key_of("leases", "kube-system", "kube-controller-manager");
    let has_lease = get(cluster.client, &lease).await?.is_some();
    if !has_lease && get(cluster.client, &path.default_namespace_key()).await?.is_none() {
        return Ok(None);
    }

    // Replay the history of the Lease, the dependents and their owners. A new holder sets `has_restarted`. A later
    // delete or a removed owner reference clears it again, because the new collector has then seen an owner missing.
    let owned = plan.objects.iter().filter(|(_, object)| !object.owners.is_empty());
    let uids = by_uid(&plan.objects);
    let owners = owned
        .clone()
        .flat_map(|(_, it)| &it.owners)
        .filter_map(|it| uids.get(it.uid.as_str()).copied());
    let mut keys: BTreeSet<Bytes> = owned.map(|(key, _)| key).chain(owners).cloned().collect();
    keys.extend(plan.returned_owners.iter().chain([&lease]).cloned());
    keys.extend(references.iter().flat_map(|missing| [&missing.key, &missing.owner_key]).cloned());
    let mut owner_counts = BTreeMap::new();
    let mut last_holder = None;
    let mut has_restarted = false;
    let mut take = |event: Event| {
        let object = event.version.and_then(|it| Object::read(&path.root, &it.key, &it.value));
        let owners = object.as_ref().map_or(0, |object| object.owners.len());
        let former = owner_counts.insert(Bytes::copy_from_slice(&event.key), owners);
        has_restarted &= former.is_none_or(|former| former <= owners);
        match object.map(|object| object.details) {
            Some(Details::Lease { holder }) if event.key == lease => {
                has_restarted |= last_holder.replace(holder.clone()).is_some_and(|it| it != holder);
            }
            None if event.key != lease => has_restarted = false,
            _ => {}
        }
    };
    Source::Cluster(cluster).history(&Selection::Keys(keys), cluster.revision, &mut take).await?;
    let proof = match last_holder {
        Some(_) => "its Lease then shows a new holder",
        None => "it has no readable Lease, so only --force can confirm that",
    };
    Ok((!has_restarted).then(|| {
        format!(
            "the garbage collector remembers the owner of {} as absent, and may delete that object again with its \
             dependents; restart kube-controller-manager where it leads; {proof}",
            text::key(key)
        )
    }))
}

/// The Kubernetes objects that a command is about to write.
pub(crate) struct Written {
    pub(super) objects: Objects,
    /// The live objects that a revert changes or deletes. Their controllers may rightly delete dependents afterwards,
    /// for example the pods of a StatefulSet that was reverted to fewer replicas.
    pub(super) changed: BTreeSet<Bytes>,
    /// The cluster's revision before the plan was made. The watch looks at all later revisions.
    pub(super) revision: i64,
}

/// The result of [`Written::watch`].
#[derive(Default)]
pub(crate) struct Watched {
    /// The written objects, and their dependents, that were deleted or began to terminate.
    pub(crate) taken: BTreeSet<Bytes>,
    /// The reason why `taken` can have only written objects, and no dependents.
    pub(crate) limitation: Option<&'static str>,
}

impl Written {
    pub(crate) fn is_empty(&self) -> bool {
        self.objects.is_empty()
    }

    /// Gives the controllers [`WATCH_TIME`] to react, and returns what they have deleted meanwhile.
    pub(crate) async fn watch(&self, client: &FailoverClient) -> Result<Watched, UndoError> {
        let Some((probe_key, first)) = self.objects.first_key_value() else {
            return Ok(Watched::default());
        };
        tokio::time::sleep(WATCH_TIME).await;
        let root = &first.path.root;
        let cluster = Cluster::open(client, probe_key).await?;
        let own = Selection::Keys(self.objects.keys().cloned().collect());
        let from_history = self.taken_in_history(cluster, root, &own).await;
        let is_compacted = from_history.is_err()
            && cluster.probe(self.revision).await.is_err_and(|error| error.is_caused_by(COMPACTED));
        if !is_compacted && let Some(taken) = if_permitted(from_history)? {
            return Ok(Watched { taken, limitation: None });
        }

        // The user may not watch the whole root, or a compaction has removed the history since the plan, perhaps because
        // these very writes have filled the store. So check only whether the written objects still exist.
        let live = cluster.objects(root, &own, 0).await?;
        let is_gone = |key: &Bytes, written: &Object| {
            // A controller may have deleted the object and created a new one. An encrypted object shows no UID.
            let is_replaced = |live: &Object| {
                live.uid != written.uid && !live.uid.is_empty() && !written.uid.is_empty()
            };
            live.get(key).is_none_or(|live| live.is_terminating || is_replaced(live))
        };
        let gone = self
            .objects
            .iter()
            .filter(|(key, object)| is_gone(key, object) && self.must_stay(object));
        let limitation = match is_compacted {
            true => "the cluster has compacted its history since the plan",
            false => "the user may not read all Kubernetes objects",
        };
        Ok(Watched {
            taken: gone.map(|(key, _)| key.clone()).collect(),
            limitation: Some(limitation),
        })
    }

    /// Reads the result of [`Written::watch`] from the history since the plan. `own` are the written objects.
    async fn taken_in_history(
        &self,
        cluster: Cluster<'_>,
        root: &str,
        own: &Selection,
    ) -> Result<BTreeSet<Bytes>, UndoError> {
        let revisions = self.revision + 1..=cluster.revision;
        let ended = cluster.ended_keys(root, &own.widened(root), revisions).await?;

        // The garbage collector may not have finished when the plan was made. A dependent that was still alive then is
        // not in the plan, and the collector may delete it although its owner is back. Report such dependents too, or
        // the command would succeed while they are lost.
        let mut uids = by_uid(&self.objects);
        uids.retain(|_, key| !self.changed.contains(*key));
        let mut taken =
            cluster.objects(root, &Selection::Keys(&ended - &self.changed), self.revision).await?;
        taken.retain(|_, it| {
            !it.is_terminating && it.owners.iter().any(|it| uids.contains_key(it.uid.as_str()))
        });
        taken.extend(
            ended.iter().filter_map(|key| Some((key.clone(), self.objects.get(key)?.clone()))),
        );
        taken.retain(|_, object| self.must_stay(object));
        Ok(taken.into_keys().collect())
    }

    /// Forgets a key that could not be written.
    pub(crate) fn forget(&mut self, key: &Bytes) {
        self.objects.remove(key);
    }

    /// Whether a deletion of the object right after the undo is a failure. It is none if the object is deleted
    /// routinely. For example, a restored Job may finish and expire within the watch, and take its dependents along.
    fn must_stay(&self, object: &Object) -> bool {
        let expires = |it: &Object| {
            matches!(it.details, Details::Job { has_ttl: true, .. })
                || routine::is_deleted_routinely(it)
        };
        let mut jobs = object.owners.iter().filter(|owner| owner.kind == "Job");
        let job = |name: &str| {
            self.objects.get(&object.path.key_of("jobs", &object.path.namespace, name))
        };
        !expires(object) && !jobs.any(|owner| job(&owner.name).is_some_and(expires))
    }
}
