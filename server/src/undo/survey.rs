//! Reads the losses in and around a selection, and compares them with the cluster: which keys are still missing?
//!
//! A plan knows only the keys that it was asked to bring back. The survey lets an undelete check that plan against
//! everything that was lost, so that the command does not succeed with half an accident undone. It also works out the
//! commands that the user should run next.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use bytes::Bytes;
use quorate_backup::archive::Event;
use quorate_base::text::counted;
use quorate_logic::mvcc::stored::KeyValue;

use super::advice::{self, Advice, Refusal, Step};
use super::cluster::if_permitted;
use super::deletion::Moment;
use super::history::History;
use super::kubernetes::rules::{self, Objects};
use super::kubernetes::{Details, NAMESPACES, Object, Path, Release, helm, routine};
use super::ledger::{Ledger, Loss, LossSet};
use super::outside::{Outside, Related, lost_namespaces, named_namespaces};
use super::plan::{Plan, still_terminating};
use super::{Cluster, Selection, UndoError, accident};

pub(super) struct Survey<'a> {
    cluster: Cluster<'a>,
    selection: &'a Selection,
    root: String,
    pub(super) ledger: Ledger,
    outside: Outside,
    /// The lost keys that exist now, each with its current object. The object is `None` for a plain key.
    live: BTreeMap<Bytes, Option<Box<Object>>>,
    /// The cluster's oldest revision.
    oldest: i64,
}

impl<'a> Survey<'a> {
    pub(super) async fn read(
        cluster: Cluster<'a>,
        history: History<'_, '_>,
        selection: &'a Selection,
        root: &str,
        since: i64,
    ) -> Result<Self, UndoError> {
        let Losses { root, ledger, outside } =
            read_widest(cluster, history, selection, root, since).await?;
        let oldest = cluster.oldest_revision().await?;
        let mut survey =
            Self { cluster, selection, root, ledger, outside, live: BTreeMap::new(), oldest };
        survey.mark_pruned_records().await?;
        let lost = survey.ledger.losses.iter().filter(|loss| !loss.is_routine);
        let keys = lost.map(|loss| loss.key.clone()).collect();
        let take = |it: KeyValue| {
            let object = Object::read(&survey.root, &it.key, &it.value);
            survey.live.insert(Bytes::copy_from_slice(&it.key), object.map(Box::new));
        };
        cluster.visit(&Selection::Keys(keys), cluster.revision, take).await?;
        Ok(survey)
    }

    /// Marks the loss of a Helm record as routine if Helm has merely pruned the release's history.
    ///
    /// Helm keeps a limited number of records, and deletes the oldest at each upgrade. An uninstall, in contrast,
    /// deletes them all. So a record was pruned if a later record existed at that time, and has survived until now.
    async fn mark_pruned_records(&mut self) -> Result<(), UndoError> {
        let record = |loss: &Loss| helm::record(&loss.object.as_ref()?.path);
        let lost: BTreeSet<(Release, u64)> = self.ledger.losses.iter().filter_map(record).collect();
        let mut survivors = BTreeMap::new();
        for release in BTreeSet::from_iter(lost.iter().map(|(release, _)| release)) {
            let mut live = self.records(release).await?;
            live.retain(|number, _| !lost.contains(&(release.clone(), *number)));
            survivors.insert(release, live);
        }
        for loss in self.ledger.losses.iter_mut().filter(|loss| loss.causes.is_empty()) {
            let Some((release, number)) = record(loss) else { continue };
            let mut later =
                survivors[&release].range(number..).map(|(_, it)| it.numbers.create_revision);
            if later.any(|created| created <= loss.began_by.revision) {
                loss.is_routine = true;
                loss.object = None;
            }
        }
        Ok(())
    }

    /// Returns the live records of a release by their numbers.
    async fn records(&self, release: &Release) -> Result<BTreeMap<u64, KeyValue>, UndoError> {
        let mut records = BTreeMap::new();
        let take = |it: KeyValue| {
            let record =
                Object::read(&self.root, &it.key, &it.value).and_then(|it| helm::record(&it.path));
            records.extend(record.filter(|(of, _)| of == release).map(|(_, number)| (number, it)));
        };
        let selection = Selection::Prefix(release.records_prefix(&self.root));
        if_permitted(self.cluster.visit(&selection, 0, take).await)?;
        Ok(records)
    }

    /// Whether the key is absent, terminates, or holds another object.
    pub(super) fn is_gone(&self, loss: &Loss) -> bool {
        match (self.live.get(&loss.key), &loss.object) {
            (Some(Some(live)), Some(lost)) if !live.is_encrypted() && !lost.is_encrypted() => {
                live.is_terminating || live.uid != lost.uid
            }
            (live, _) => live.is_none() || self.is_replaced_outside(loss),
        }
    }

    /// Whether an encrypted object outside the selection has another value now than before its loss.
    ///
    /// An operator may have replaced a lost Secret by a new one, for example with a new password. The UIDs are
    /// unreadable, so only the checksums show that. Selected keys need no such check, because the plan compares their
    /// values.
    pub(super) fn is_replaced_outside(&self, loss: &Loss) -> bool {
        let Some((Some(live), lost)) = self.live.get(&loss.key).zip(loss.object.as_ref()) else {
            return false;
        };
        live.checksum != lost.checksum && !accident::is_selected(self.selection, loss)
    }

    /// Whether the key is absent or terminates. Unlike [`Survey::is_gone`], this is false if a new object has the key.
    pub(super) fn is_absent(&self, loss: &Loss) -> bool {
        self.live.get(&loss.key).is_none_or(|it| it.as_ref().is_some_and(|it| it.is_terminating))
    }

    /// Returns the losses that are still missing after a plan, and that the plan neither writes nor reports as skipped.
    pub(super) fn still_missing(&self, plan: &Plan, losses: &LossSet) -> LossSet {
        // A skip because the wanted version is terminating does not fail the command. But it only means that the
        // deletion began earlier than the plan assumes, so such a key must still count as missing.
        let skipped = plan.skipped.iter().filter(|(_, why)| *why != super::Obstacle::Terminating);
        let changes = plan.changes().chain(skipped.map(|(change, _)| change));
        let mentioned: BTreeSet<&Bytes> = changes.map(|change| &change.key).collect();
        let object = |loss: &Loss| Some((loss.key.clone(), *loss.object.clone()?));
        let remade = rules::remade(&self.ledger.iter(losses).filter_map(object).collect());
        let is_missing = |position: &usize| {
            let loss = &self.ledger.losses[*position];
            let is_covered = mentioned.contains(&loss.key) || remade.contains(&loss.key);
            loss.matters() && !loss.is_leased && self.is_gone(loss) && !is_covered
        };
        self.ledger.first_of_each_key(losses.clone()).into_iter().filter(is_missing).collect()
    }

    pub(super) fn undelete(&self, losses: &LossSet) -> Step {
        advice::undelete(&self.ledger, self.selection, losses, self.oldest)
    }

    pub(super) fn reverts(&self, losses: &LossSet) -> impl Iterator<Item = Step> + use<> {
        advice::reverts(&self.ledger, losses, self.oldest).into_iter()
    }

    /// Returns optional advice for keys that are gone but are no part of the accident, and may have been deleted on
    /// purpose. These are of two kinds:
    ///
    /// - selected keys that were deleted at other times, unless the user has given a window (`has_bounds`);
    /// - keys outside the selection that were deleted at about the time of the accident.
    pub(super) fn advise_on_other_losses(
        &self,
        plan: &Plan,
        accident: &LossSet,
        has_bounds: bool,
    ) -> Vec<Advice> {
        let ledger = &self.ledger;
        let known: BTreeSet<&Bytes> = ledger.iter(accident).map(|loss| &loss.key).collect();
        let is_other =
            |it: &Loss| !known.contains(&it.key) && it.began.revision > 0 && self.is_absent(it);
        let first = ledger.iter(accident).next().map(|loss| loss.began);
        let last = ledger.iter(accident).last().map(|loss| loss.began_by);
        let is_near = |it: &Loss| {
            first.zip(last).is_some_and(|(first, last)| {
                first.closely_follows(it.began_by) && it.began.closely_follows(last)
            })
        };
        let is_selected = |loss: &Loss| accident::is_selected(self.selection, loss);
        let inside = ledger.select(|it| !has_bounds && is_other(it) && is_selected(it));
        let outside = ledger.select(|it| is_other(it) && !is_selected(it) && is_near(it));
        let groups =
            [(inside, "at other times"), (outside, "outside the selection at about that time")];
        let advise = |(losses, place): (LossSet, &str)| {
            let gone = Some(self.still_missing(plan, &losses)).filter(|it| !it.is_empty())?;
            let keys = counted(gone.len() as u64, "key", "keys");
            let text =
                format!("Deleted {place}, and still gone: {keys}. If that was a mistake too, run");
            Some(Advice::Optional(text, self.undelete(&gone)))
        };
        groups.into_iter().filter_map(advise).collect()
    }

    /// Returns the keys of an accident that are still missing under other prefixes, and the steps for them.
    pub(super) async fn other_prefixes(
        &self,
        accident: &LossSet,
        window: RangeInclusive<i64>,
    ) -> Result<(Vec<Bytes>, Vec<Advice>), UndoError> {
        let ledger = &self.outside.ledger;
        let accident = Vec::from_iter(self.ledger.iter(accident));
        let Related { during, near } = self.outside.related(self.selection, &accident, window);
        let keys = ledger.iter(&during).chain(ledger.iter(&near)).map(|loss| loss.key.clone());
        let mut gone: BTreeSet<Bytes> = keys.collect();
        let keys = Selection::Keys(gone.clone());
        let take = |live: KeyValue| {
            let object = Object::read(&self.root, &live.key, &live.value);
            if !object.is_some_and(|object| object.is_terminating) {
                gone.remove(&live.key);
            }
        };
        self.cluster.visit(&keys, 0, take).await?;

        // Keep the keys that are still gone. Taking each out of `gone` makes a key that was lost twice count once.
        let [during, near] = [during, near].map(|mut losses| {
            losses.retain(|position| gone.remove(&ledger.losses[*position].key));
            losses
        });
        let mut advice = Vec::new();
        for step in self.outside.undeletes(&during, self.oldest) {
            let text = "The accident has also deleted keys under another prefix. After this undelete, run:";
            advice.push(Advice::Needed(text.to_owned(), step));
        }
        for step in self.outside.undeletes(&near, self.oldest) {
            let text = "Keys under another prefix were deleted at about that time. If that was a mistake too, run";
            advice.push(Advice::Optional(text.to_owned(), step));
        }
        Ok((ledger.iter(&during).map(|loss| loss.key.clone()).collect(), advice))
    }

    /// Returns a refusal if objects of the accident still terminate, because their controllers would delete the
    /// restored objects again.
    ///
    /// Simply waiting can lose data: once a terminating PVC is gone, the driver erases its volume. So the refusal has
    /// the steps that save the volumes.
    pub(super) async fn refuse_if_terminating(
        &self,
        plan: &Plan,
        accident: &LossSet,
    ) -> Result<Option<Refusal>, UndoError> {
        if plan.unfinished.is_empty() {
            return Ok(None);
        }
        let ledger = &self.ledger;
        let is_doomed =
            |key: &Bytes| plan.unfinished.contains(key) || plan.objects.contains_key(key);
        let volumes = unretained_volumes(self.cluster, &self.root, is_doomed).await?;
        let mut advice = Vec::from_iter(advice::retain(&volumes).map(Advice::Text));

        // A PVC that a pod still uses keeps terminating, and a revert to its last good version stops that deletion. The
        // revert helps only if no namespace or owner would delete the PVC again. So advise it only if each cause of the
        // loss is a PVC or a volume itself, or is completely gone. The same revert then brings back these causes and
        // their other dependents.
        let has_data = |it: &Loss| {
            it.object.as_ref().is_some_and(|it| {
                matches!(it.details, Details::Claim { .. } | Details::Volume { .. })
            })
        };
        let is_settled =
            |it: &Loss| has_data(it) || it.ended.is_some() && !self.live.contains_key(&it.key);
        let held = accident
            .iter()
            .filter(|it| ledger.losses[**it].ended.is_none() && has_data(&ledger.losses[**it]));
        let families = held.map(|position| ledger.with_causes([*position].into()));
        let mut saved = ledger.with_consequences(
            families.filter(|it| ledger.iter(it).all(is_settled)).flatten().collect(),
        );
        saved.retain(|position| {
            ledger.losses[*position].matters() && is_settled(&ledger.losses[*position])
        });
        let text =
            "Stop the deletion before its volume is released. Run this, and then again with --yes:";
        advice.extend(self.reverts(&saved).map(|step| Advice::Needed(text.to_owned(), step)));

        // If the reverts stop every unfinished deletion, the user can go on at once. Otherwise the user has to wait.
        let saved: BTreeSet<&Bytes> =
            ledger.iter(&saved).filter(|it| it.began.revision > 0).map(|it| &it.key).collect();
        let is_saved = |key: &Bytes| saved.contains(key);
        let text = match plan.unfinished.iter().all(is_saved) {
            true => "Then check for further losses:",
            false => "Check the finalizers of each terminating object, and go on when it is gone:",
        };
        advice.push(match accident.is_empty() {
            true => Advice::Text("Repeat the command when it is gone.".to_owned()),
            false => Advice::Needed(text.to_owned(), self.undelete(accident)),
        });
        Ok(Refusal::of(plan.unfinished.iter().map(|key| still_terminating(key)).collect(), advice))
    }

    /// Returns a `helm rollback` for each release of an accident that Helm may still take as uninstalled.
    ///
    /// `helm uninstall` marks the newest record of a release before it deletes anything. If that marked version is the
    /// one that exists after the undo, `helm upgrade` fails until a rollback has written a new record.
    pub(super) async fn rollbacks(
        &self,
        planned: &Objects,
        accident: &LossSet,
    ) -> Result<Vec<Advice>, UndoError> {
        // Look only at objects that a client has deleted directly. If they went with their namespace, Helm was not
        // involved and has marked no record.
        let requested = self.ledger.iter(accident).filter(|loss| loss.causes.is_empty());
        let releases: BTreeSet<&Release> =
            requested.filter_map(|it| it.object.as_ref()?.release.as_ref()).collect();
        let mut advice = Vec::new();
        for release in releases {
            let live = self.records(release).await?;
            let written =
                live.values().map(|it| Moment { revision: it.numbers.mod_revision, time_ms: None });
            let is_recent = |written: Moment| {
                self.ledger.iter(accident).take(1).any(|it| it.began.closely_follows(written))
            };
            // An encrypted record does not show the mark. Assume it if all records are gone, or if a record was written
            // shortly before the accident or since.
            let may_be_marked = live.is_empty() || written.into_iter().any(is_recent);
            let live = live.into_values();
            let live = live.filter_map(|it| Object::read(&self.root, &it.key, &it.value));
            let own = planned.values().filter(|it| it.release.as_ref() == Some(release)).cloned();
            let records = live.chain(own).filter_map(|it| Some((helm::record(&it.path)?.1, it)));
            let Some((number, newest)) = records.max_by_key(|(number, _)| *number) else {
                continue;
            };
            let text = match newest.is_encrypted() {
                true if may_be_marked => {
                    "After `helm uninstall`, upgrades of the release fail until you run:"
                }
                false if helm::is_uninstalled(&newest) => {
                    "Helm takes the release as uninstalled, so upgrades fail until you run:"
                }
                _ => continue,
            };
            advice.push(Advice::Needed(
                text.to_owned(),
                Step::HelmRollback { release: release.clone(), number },
            ));
        }
        Ok(advice)
    }
}

/// Returns the names of the volumes that their driver would erase at the end of a deletion. `is_doomed` takes the key
/// of a PVC or a namespace, and tells whether that object is being deleted.
pub(super) async fn unretained_volumes(
    cluster: Cluster<'_>,
    root: &str,
    is_doomed: impl Fn(&Bytes) -> bool,
) -> Result<Vec<String>, UndoError> {
    let selection = Selection::Prefix(format!("{root}/persistentvolumes/").into());
    let volumes = if_permitted(cluster.objects(root, &selection, 0).await)?.unwrap_or_default();
    let is_erased = |Object { path, details, .. }: &Object| {
        let Details::Volume { claim, is_retained: false, .. } = details else { return false };
        is_doomed(&path.claim_key(claim))
            || is_doomed(&path.key_of(NAMESPACES, "", &claim.namespace))
    };
    Ok(volumes.into_values().filter(is_erased).map(|volume| volume.path.name).collect())
}

/// The losses in a history.
struct Losses {
    /// The root of the Kubernetes objects in the selection.
    root: String,
    ledger: Ledger,
    outside: Outside,
}

/// Reads the losses of the selection, and of as many other keys as the accident may have reached.
///
/// - For plain keys, the selection is enough.
/// - For Kubernetes objects, it reads the whole root, because owners, dependents and volumes lie outside the selection.
/// - For a selected or lost namespace, it reads the whole store, because other programs keep keys of that namespace
///   under their own prefixes.
///
/// If the user lacks the permission for a wider read, it falls back to a narrower one.
async fn read_widest(
    cluster: Cluster<'_>,
    history: History<'_, '_>,
    selection: &Selection,
    root: &str,
    since: i64,
) -> Result<Losses, UndoError> {
    let selected = Width { range: selection, namespaces: &BTreeSet::new() };
    let mut root = root.to_owned();
    // A selection that does not lie under the root has either plain keys, or objects of a control plane whose
    // `--etcd-prefix` the user has not given. A lost object then reveals the real root.
    if !selection.common_prefix().starts_with(format!("{root}/").as_bytes()) {
        let own = read_losses(history, selected, selection, &root, since).await?;
        match own.ledger.losses.iter().find_map(|loss| loss.object.as_ref()) {
            Some(object) => root.clone_from(&object.path.root),
            None => return Ok(own),
        }
    }

    // Replaying a history is expensive. If the user has named namespaces, read the whole store at once, so that one
    // pass is usually enough.
    let store = Selection::Prefix(Bytes::new());
    let mut names = named_namespaces(selection, &root);
    let reads_store = !names.is_empty() && may_read(cluster, &store).await?;
    let range = if reads_store { store.clone() } else { selection.widened(&root) };
    let width = Width { range: &range, namespaces: &names };
    let losses = read_losses(history, width, selection, &root, since).await;
    let Some(losses) = if_permitted(losses)? else {
        return read_losses(history, selected, selection, &root, since).await;
    };

    // The pass may have found further lost namespaces. Their keys outside the root need another pass.
    let lost = lost_namespaces(selection, &losses.ledger);
    if lost.is_subset(&names) || !may_read(cluster, &store).await? {
        return Ok(losses);
    }
    drop(losses);
    names.extend(lost);
    let width = Width { range: &store, namespaces: &names };
    read_losses(history, width, selection, &root, since).await
}

/// Whether the user may read a range. Asking the cluster for one key is cheap, whereas a pass over the history would
/// replay the whole archive before it reaches the cluster and is denied.
async fn may_read(cluster: Cluster<'_>, range: &Selection) -> Result<bool, UndoError> {
    Ok(if_permitted(cluster.pages(range, 0).await?.peek().await)?.is_some())
}

/// The keys that a pass over the history reads.
#[derive(Clone, Copy)]
struct Width<'a> {
    range: &'a Selection,
    /// Outside the root, only the keys of these namespaces are kept.
    namespaces: &'a BTreeSet<String>,
}

/// Reads the history once, and sorts its events into the ledgers for the keys inside and outside the root.
///
/// Leaves out Events, Leases and similar records unless the user has named their keys. A control plane writes and
/// deletes these all the time, so they would fill the ledger.
async fn read_losses(
    history: History<'_, '_>,
    Width { range, namespaces }: Width<'_>,
    selection: &Selection,
    root: &str,
    since: i64,
) -> Result<Losses, UndoError> {
    let inside = selection.widened(root);
    let mut ledger = Ledger::new(root, since);
    let mut outside = Outside::new(root, namespaces, since);
    let mut take = |event: Event| {
        outside.push(&event, selection);
        let is_bookkeeping =
            Path::parse(root, &event.key).is_some_and(|it| routine::is_bookkeeping(&it));
        let is_object = || {
            event
                .version
                .as_ref()
                .is_some_and(|it| Object::read(root, &it.key, &it.value).is_some())
        };
        let is_needed = !is_bookkeeping || !is_object() || selection.names(&event.key);
        if is_needed && inside.contains(&event.key) {
            ledger.push(event);
        }
    };
    let coverage = history.read(range, &mut take).await?;
    outside.finish(coverage.clone());
    ledger.finish(coverage);
    Ok(Losses { root: root.to_owned(), ledger, outside })
}
