//! Finds the keys that an accident in Kubernetes has deleted outside its `--etcd-prefix`. Does no I/O.
//!
//! Other programs keep namespaced data in the same store, each in a layout of its own. Deleting a namespace deletes
//! their keys too, so an undelete that looked only under the root would report success while these are still missing.
//!
//! ```text
//! /kubernetes.io/secrets/shop/token                                   the prefix that an undelete searches
//! /openshift.io/routes/shop/web                                       an aggregated API server
//! /calico/resources/v3/projectcalico.org/networkpolicies/shop/deny    a network plugin
//! ```
//!
//! The layouts are unknown, so this module considers each key that has the name of a selected or lost namespace as a
//! segment. Such a key belongs to the accident if its owner does, or if it was deleted while the namespace itself was
//! being deleted. That is a guess, so the command does not write these keys. It prints the commands that would.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use bytes::Bytes;
use quorate_backup::archive::Event;

use super::Selection;
use super::advice::{KEYS_MAX, Step};
use super::deletion::Moment;
use super::history::Coverage;
use super::kubernetes::Path;
use super::ledger::{Ledger, Loss, LossSet};

/// Each control plane has this key under its prefix, so the key reveals other control planes that share the store.
const DEFAULT_NAMESPACE: &[u8] = b"namespaces/default";
/// Calico keeps such a key for each pod, and deletes it with the pod. New pods get new keys, so the old ones must not
/// count as missing.
const POD_ENDPOINTS: &[u8] = b"workloadendpoints";

/// The losses of the keys that are neither selected nor objects under the root.
pub(super) struct Outside {
    root: String,
    namespaces: BTreeSet<String>,
    pub(super) ledger: Ledger,
    /// The prefixes of other control planes in the same store. Their keys are ignored, because a namespace there has
    /// nothing to do with ours, even if it has the same name.
    other_planes: BTreeSet<Bytes>,
}

/// The losses outside that have to do with an accident.
#[derive(Default)]
pub(super) struct Related {
    /// These losses belong to the accident, so the command fails while they are missing.
    pub(super) during: LossSet,
    /// These losses only share a namespace and about the time with the accident. They may be deliberate, so the command
    /// mentions them but does not fail.
    pub(super) near: LossSet,
}

impl Outside {
    pub(super) fn new(root: &str, namespaces: &BTreeSet<String>, since: i64) -> Self {
        Self {
            root: root.to_owned(),
            namespaces: namespaces.clone(),
            ledger: Ledger::new(root, since),
            other_planes: BTreeSet::new(),
        }
    }

    /// Takes any event of the store, in order.
    pub(super) fn push(&mut self, event: &Event, selection: &Selection) {
        let key = &event.key[..];
        let is_searched = || selection.contains(key) || Path::parse(&self.root, key).is_some();
        if let Some(prefix) = key.strip_suffix(DEFAULT_NAMESPACE).filter(|_| !is_searched()) {
            self.other_planes.insert(Bytes::copy_from_slice(prefix));
        }
        let has_namespace = self.namespaces.iter().any(|name| has_segment(key, name.as_bytes()));
        if !has_namespace || is_searched() || self.is_foreign(key) {
            return;
        }
        // Leased keys, such as Events, expire by themselves.
        let is_leased = event.version.as_ref().is_some_and(|version| version.numbers.lease != 0);
        if is_leased || has_segment(key, POD_ENDPOINTS) {
            return;
        }
        self.ledger.push(Event {
            key: event.key.clone(),
            version: event.version.clone(),
            ..*event
        });
    }

    fn is_foreign(&self, key: &[u8]) -> bool {
        self.other_planes.iter().any(|prefix| key.starts_with(prefix))
    }

    pub(super) fn finish(&mut self, coverage: Coverage) {
        self.ledger.finish(coverage);
    }

    /// Returns the losses outside the root that have to do with an accident. `accident` has the losses under the root,
    /// and `window` the revisions that the command has chosen.
    pub(super) fn related(
        &self,
        selection: &Selection,
        accident: &[&Loss],
        window: RangeInclusive<i64>,
    ) -> Related {
        let objects = || accident.iter().filter_map(|loss| loss.object.as_deref());
        let uids: BTreeSet<&str> = objects().map(|object| object.uid.as_str()).collect();
        let deleted = objects().filter(|object| object.path.is_namespace());
        let deleted: BTreeSet<&str> = deleted.map(|object| object.path.name.as_str()).collect();
        let mut names = deleted.clone();
        if let Selection::Namespaces { names: selected, .. } = selection {
            names.extend(selected.iter().map(String::as_str));
        }
        // The accident lasts from its first loss until the last one has ended, which may be long after the window.
        let starts = accident.iter().map(|loss| loss.began.revision).filter(|start| *start > 0);
        let first = starts.fold(*window.start(), i64::min);
        let last = accident.iter().map(|loss| loss.ended.unwrap_or(i64::MAX));
        let last = last.fold(*window.end(), i64::max);

        let mut related = Related::default();
        for (position, loss) in self.ledger.losses.iter().enumerate() {
            if self.is_foreign(&loss.key) || !loss.matters() || loss.began.revision == 0 {
                continue;
            }
            let mut owners = loss.object.iter().flat_map(|object| &object.owners);
            let has_lost_owner = owners.any(|owner| uids.contains(owner.uid.as_str()));
            let is_in = |names: &BTreeSet<&str>| match loss.namespace() {
                "" => names.iter().any(|name| has_segment(&loss.key, name.as_bytes())),
                namespace => names.contains(namespace),
            };
            let is_earlier = loss.began_by.revision < first;
            let is_later = loss.began.revision > last;
            let at = |revision| Moment { revision, time_ms: None };
            let is_near =
                at(first).closely_follows(loss.began_by) && loss.began.closely_follows(at(last));
            // A matching segment proves little while the namespace lives: `/queue/shop/1` may be an application's key
            // that is deleted all the time. So the name suffices only if the namespace itself was deleted.
            if !is_earlier && (has_lost_owner || is_in(&deleted) && !is_later) {
                related.during.insert(position);
            } else if is_in(&names) && is_near {
                related.near.insert(position);
            }
        }
        related
    }

    /// Returns the commands that bring back some losses. One command names all keys, unless they are too many for a
    /// command line. Then each parent prefix gets a command.
    pub(super) fn undeletes(&self, losses: &LossSet, oldest: i64) -> Vec<Step> {
        let mut groups = BTreeMap::<&[u8], Vec<&Loss>>::new();
        for loss in self.ledger.iter(losses) {
            let end = loss.key.iter().rposition(|byte| *byte == b'/');
            let end = end.filter(|_| losses.len() > KEYS_MAX).map_or(0, |end| end + 1);
            groups.entry(&loss.key[..end]).or_default().push(loss);
        }
        let step = |(directory, losses): (&[u8], Vec<&Loss>)| {
            let since = losses.iter().map(|loss| loss.began.revision).min().unwrap_or(1);
            let until = losses.iter().map(|loss| loss.began_by.revision).fold(since, i64::max);
            let selection = match directory.is_empty() {
                true => Selection::Keys(losses.iter().map(|loss| loss.key.clone()).collect()),
                false => Selection::Prefix(Bytes::copy_from_slice(directory)),
            };
            Step::Undelete { selection, window: since..=until, is_compacted: since <= oldest }
        };
        groups.into_iter().take(KEYS_MAX).map(step).collect()
    }
}

/// Returns the namespaces that the user has named, by `--namespace` or by a key such as `/registry/namespaces/shop`.
pub(super) fn named_namespaces(selection: &Selection, root: &str) -> BTreeSet<String> {
    match selection {
        Selection::Namespaces { names, .. } => names.clone(),
        Selection::Keys(keys) => {
            let paths = keys.iter().filter_map(|key| Path::parse(root, key));
            paths.filter(Path::is_namespace).map(|path| path.name).collect()
        }
        Selection::Prefix(_) => BTreeSet::new(),
    }
}

/// Returns the lost namespaces that are selected, or that have lost a selected object.
pub(super) fn lost_namespaces(selection: &Selection, ledger: &Ledger) -> BTreeSet<String> {
    let selected = ledger.losses.iter().filter(|loss| selection.contains(&loss.key));
    let scopes = selected.filter_map(|loss| loss.object.as_ref()?.path.scope());
    let scopes: BTreeSet<String> = scopes.map(|scope| scope.name).collect();
    let paths = ledger.losses.iter().filter_map(|loss| Some(&loss.object.as_ref()?.path));
    let lost = paths.filter(|path| path.is_namespace() && scopes.contains(&path.name));
    lost.map(|path| path.name.clone()).collect()
}

fn has_segment(key: &[u8], name: &[u8]) -> bool {
    key.split(|byte| *byte == b'/').any(|segment| segment == name)
}
