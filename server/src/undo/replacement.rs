//! Plans and checks the changes of Kubernetes objects in a revert.
//!
//! A revert compares keys in their alphabetical order, and can write most changes in that order. But a Secret that is
//! written before its owner is deleted by the garbage collector. So the changes that create an object, or that change
//! its *family* (its UID, its owners or its Service addresses), are held back and planned like an undelete.
//!
//! Unlike an undelete, a revert also replaces and deletes live objects. That can take a volume or an owner from an
//! object that stays, so this module also checks the revert as a whole, and may refuse it.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use bytes::Bytes;
use quorate_base::text;
use quorate_logic::mvcc::stored::KeyValue;

use super::advice::{Advice, Refusal, Step};
use super::cluster::if_permitted;
use super::controllers::{Written, stale_collector};
use super::kubernetes::rules::{Objects, Surroundings};
use super::kubernetes::{Details, Object, hazards};
use super::plan::{Change, Facts, Obstacle, Plan, objects_in, plan, still_terminating};
use super::source::Source;
use super::{Cluster, Selection, State, UndoError, facts, references, remember};

const UNCHECKED: &str =
    "the user cannot read its namespace or its owners, so the revert does not check them";

/// Collects the Kubernetes objects that a revert changes, and holds back the changes that need a plan.
#[derive(Default)]
pub(super) struct Held {
    root: String,
    is_forced: bool,
    /// The wanted versions of the held changes. A change is held if it creates an object, if it changes the object's
    /// family, or if the wanted version is terminating.
    wanted: State,
    /// The versions that the cluster has of these keys.
    read: State,
    /// The live versions of all objects that the revert changes, whether held or not.
    before: Objects,
    /// The versions that these objects have after the revert. An object that the revert deletes is absent.
    after: Objects,
}

pub(super) enum Outcome {
    /// The change has to wait for [`Held::plan`].
    Held,
    /// The change needs no plan. The caller writes it, or skips it if it has an obstacle.
    Passed(Option<Obstacle>),
}

impl Held {
    pub(super) fn new(root: &str, is_forced: bool) -> Self {
        Self { root: root.to_owned(), is_forced, ..Self::default() }
    }

    /// Records the change of one key from the version `read` to the version `wanted`. `None` stands for an absent key.
    pub(super) fn take(&mut self, read: Option<&KeyValue>, wanted: Option<&KeyValue>) -> Outcome {
        let [live, old] =
            [read, wanted].map(|it| it.and_then(|it| Object::read(&self.root, &it.key, &it.value)));
        if !self.is_forced && hazards::falsifies(live.as_ref(), old.as_ref()) {
            return Outcome::Passed(Some(Obstacle::Current));
        }
        let is_held = old.as_ref().is_some_and(|old| {
            old.is_terminating
                || read.is_none()
                || live.as_ref().is_some_and(|it| changes_family(it, old))
        });
        let key = |version: &KeyValue| Bytes::copy_from_slice(&version.key);
        self.before.extend(read.map(key).zip(live));
        self.after.extend(wanted.map(key).zip(old));
        if !is_held {
            return Outcome::Passed(None);
        }
        wanted.into_iter().for_each(|wanted| remember(&mut self.wanted, wanted));
        read.into_iter().for_each(|read| remember(&mut self.read, read));
        Outcome::Held
    }

    /// Returns the ordinary updates among the held changes, and the plan for the others.
    pub(super) async fn plan(
        &mut self,
        cluster: Cluster<'_>,
        source: &Source<'_>,
        to_revision: i64,
    ) -> Result<(Vec<(Change, Option<Obstacle>)>, Plan), UndoError> {
        // A user naturally reverts to the revision before the delete. But a graceful deletion begins earlier, with a
        // put that sets `deletionTimestamp`, and Kubernetes would delete that version again. So go further back for
        // these objects, to their last version that was not terminating.
        let late =
            self.after.iter().filter(|(_, it)| it.is_terminating).map(|(key, _)| key.clone());
        let earlier = source.before_deletion(&self.root, late.collect(), to_revision).await?;
        self.after.extend(objects_in(&self.root, &earlier));
        let mut wanted = std::mem::take(&mut self.wanted);
        wanted.extend(earlier);

        // Some changes were held only for a terminating version. If the earlier version keeps the object's family, they
        // are ordinary updates.
        let is_replaced = |key: &Bytes| {
            self.before.get(key).is_some_and(|it| changes_family(it, &self.after[key]))
        };
        let (replaced, read): (State, State) =
            std::mem::take(&mut self.read).into_iter().partition(|(key, _)| is_replaced(key));
        let mut updates = Vec::new();
        for (key, read) in read {
            let obstacle = self.after[&key].is_terminating.then_some(Obstacle::Terminating);
            let change = Change::between(key.clone(), Some(&read), wanted.remove(&key).as_ref());
            if !change.is_met_by(&self.root, Some(&read)) {
                updates.push((change, obstacle));
            }
        }
        let plan = self.plan_families(cluster, wanted, &replaced).await?;

        // A skipped object stays as it is, so the later checks must not count it as changed.
        let skipped = updates.iter().filter(|(_, obstacle)| obstacle.is_some()).map(|it| &it.0);
        for change in skipped.chain(plan.skipped.iter().map(|it| &it.0)) {
            self.before.remove(&change.key);
            self.after.remove(&change.key);
        }
        Ok((updates, plan))
    }

    /// Plans the held objects as if none of them existed, to get the checks and the order of an undelete. The keys in
    /// `replaced` do exist, so their writes then compare with these live versions, and not with an absent key.
    async fn plan_families(
        &self,
        cluster: Cluster<'_>,
        wanted: State,
        replaced: &State,
    ) -> Result<Plan, UndoError> {
        let demanded = wanted.keys().cloned().collect();
        let root = self.root.clone();
        let mut facts =
            Facts { root, wanted, demanded, is_forced: self.is_forced, ..Facts::default() };
        // A user may have permissions only on the reverted prefix, and so be unable to read namespaces and owners.
        // Earlier releases allowed such a revert, so it must keep working: write the objects unchecked, with a warning.
        if if_permitted(facts::complete(cluster, &mut facts).await)?.is_none() {
            let change =
                |kv: &KeyValue| Change::between(kv.key.clone(), replaced.get(&kv.key), Some(kv));
            let plain = facts.wanted.values().map(change).collect();
            let warnings =
                facts.wanted.keys().map(|key| (key.clone(), UNCHECKED.to_owned())).collect();
            return Ok(Plan { plain, warnings, ..Plan::default() });
        }
        facts.current.retain(|key, _| !replaced.contains_key(key));
        let mut plan = plan(&facts);
        let skipped = plan.skipped.iter_mut().map(|(change, _)| change);
        for change in plan.transactions.iter_mut().flatten().chain(skipped) {
            if let Some(read) = replaced.get(&change.key) {
                change.read_mod_revision = read.numbers.mod_revision;
                change.read_lease = read.numbers.lease;
            }
        }
        Ok(plan)
    }

    /// Returns the harm that undoing the revisions in `window` would do, or `None` if the revert is safe or forced.
    ///
    /// The whole revert is refused, and not only the harmful keys, because the remaining part could do harm of its own.
    pub(super) async fn refusal(
        &self,
        cluster: Cluster<'_>,
        source: &Source<'_>,
        plan: &Plan,
        selection: &Selection,
        window: RangeInclusive<i64>,
    ) -> Result<Option<Refusal>, UndoError> {
        if self.is_forced {
            return Ok(None);
        }
        let mut reasons = self.check_surroundings(cluster, plan).await?;
        reasons.extend(
            self.before
                .iter()
                .filter_map(|(key, it)| hazards::replacement(key, it, self.after.get(key))),
        );
        reasons.extend(hazards::abandoned(
            &self.before,
            &self.after,
            &self.staying(cluster).await?,
        ));
        let mut created = plan.objects.clone();
        created.retain(|key, old| self.before.get(key).is_none_or(|live| has_ended(live, old)));
        let revision = window.start() - 1;
        reasons.extend(
            references::abandoned_by_revert(cluster, source, revision, &created, &self.after)
                .await?,
        );
        // Ask for a restart of the garbage collector only if nothing else stands in the way of the revert.
        if reasons.is_empty() {
            let reasons = Vec::from_iter(stale_collector(cluster, plan, &[]).await?);
            let text =
                "Then repeat the command. After a compaction, give it the snapshot as --source.";
            return Ok(Refusal::of(reasons, vec![Advice::Text(text.to_owned())]));
        }
        let is_lost = |(key, old): (&Bytes, &Object)| {
            self.before.get(key).is_none_or(|live| has_ended(live, old))
        };
        let mut advice = vec![Advice::Text("A revert of fewer keys may be safe.".to_owned())];
        if self.after.iter().any(is_lost) {
            let is_compacted = *window.start() <= cluster.oldest_revision().await?;
            let step = Step::Undelete { selection: selection.clone(), window, is_compacted };
            advice.push(Advice::Needed(
                "An undelete replaces nothing, and names the next step:".to_owned(),
                step,
            ));
        }
        Ok(Refusal::of(reasons, advice))
    }

    /// Returns a reason for each object that a controller would delete again, or that the API server could not decode.
    async fn check_surroundings(
        &self,
        cluster: Cluster<'_>,
        plan: &Plan,
    ) -> Result<Vec<String>, UndoError> {
        let read = async {
            let keys = facts::referred_keys(cluster, &self.root, &self.after).await?;
            cluster.objects(&self.root, &Selection::Keys(keys), 0).await
        };
        let mut referred = if_permitted(read.await)?.unwrap_or_default();

        // If the revert also rewrites a terminating owner, that owner stops terminating and is no longer a danger. A
        // namespace or a CRD is different: its controller may be in the middle of deleting the contents, and finishes
        // that pass even if the revert removes the `deletionTimestamp`. So these still count as terminating.
        let is_scope = |it: &Object| it.path.is_namespace() || it.path.is_definition();
        referred.retain(|key, it| is_scope(it) || !self.after.contains_key(key));
        let surroundings = Surroundings::new(&referred);
        let mut unfinished = plan.unfinished.clone();
        unfinished.extend(
            self.after
                .iter()
                .filter(|it| !is_scope(it.1))
                .filter_map(|(key, it)| surroundings.terminating(key, it)),
        );
        let mut reasons: Vec<String> =
            unfinished.iter().map(|key| still_terminating(key)).collect();

        let encodings = facts::encodings(cluster, &self.after).await?;
        for (key, object) in &self.after {
            let definition = object
                .path
                .definition_key()
                .and_then(|it| self.after.get(&it).or(referred.get(&it)));
            let live = encodings.get(&object.path.resource_prefix());
            if let Some(reason) =
                live.and_then(|live| hazards::undecodable(object, live, definition))
            {
                reasons.push(format!(
                    "the API server may be unable to read {}: {reason}",
                    text::key(key)
                ));
            }
        }
        Ok(reasons)
    }

    /// Returns the live objects that the revert leaves alone, and that may depend on an object that it deletes or
    /// replaces. Any change of a CRD counts, because the old CRD may lack the version in which they are stored.
    async fn staying(&self, cluster: Cluster<'_>) -> Result<Objects, UndoError> {
        let is_removed = |(key, live): &(&Bytes, &Object)| {
            live.path.is_definition() || self.after.get(*key).is_none_or(|it| it.uid != live.uid)
        };
        let removed: Vec<&Object> =
            self.before.iter().filter(is_removed).map(|(_, it)| it).collect();
        let Some(root) = removed.first().map(|object| object.path.root.clone()) else {
            return Ok(Objects::new());
        };
        let names: Option<BTreeSet<String>> =
            removed.iter().map(|it| Some(it.path.scope()?.name)).collect();
        let selection = match names.filter(|names| names.len() == 1) {
            Some(names) => Selection::Namespaces { root: root.clone(), names },
            None => Selection::Prefix(format!("{root}/").into()),
        };
        let mut staying =
            if_permitted(cluster.objects(&root, &selection, 0).await)?.unwrap_or_default();
        staying.retain(|key, object| !self.before.contains_key(key) && !object.is_terminating);
        Ok(staying)
    }

    pub(super) fn into_written(self, revision: i64) -> Written {
        Written { objects: self.after, changed: self.before.into_keys().collect(), revision }
    }
}

/// Returns whether the object `old` terminates, or has given way to another object under its key.
fn has_ended(live: &Object, old: &Object) -> bool {
    live.is_terminating || live.uid != old.uid
}

/// Returns whether an update gives a live object another UID, a further owner or a further address.
///
/// Such an update needs the checks and the order of a creation: the owner may be gone or not yet back, and another
/// Service may have the address. If the live object is terminating, all its owners count as new, because the deletion
/// of an owner may be the reason why it terminates.
fn changes_family(live: &Object, wanted: &Object) -> bool {
    let is_new = |uid: &str| live.is_terminating || live.owners.iter().all(|it| it.uid != uid);
    let gains_owner = wanted.owners.iter().any(|owner| is_new(&owner.uid));
    let gains_address = match (&live.details, &wanted.details) {
        (Details::Service { addresses: own, .. }, Details::Service { addresses, .. }) => {
            !addresses.is_subset(own)
        }
        _ => false,
    };
    gains_owner || gains_address || live.uid != wanted.uid
}
