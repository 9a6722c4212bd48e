//! The next steps that a command prints: after a refusal, and for the keys that are still missing. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use bytes::Bytes;
use quorate_proto::shell::shell_word;

use super::Selection;
use super::kubernetes::Release;
use super::ledger::{Ledger, LossSet};

/// A printed command names at most this many keys.
pub(super) const KEYS_MAX: usize = 100;
const RETAIN: &str = r#"'{"spec":{"persistentVolumeReclaimPolicy":"Retain"}}'"#;

/// A command for the user to run.
///
/// `is_compacted` says that the cluster has compacted the revisions that the command reads. The printed command must
/// then repeat the user's `--source`.
#[derive(Clone, Debug)]
pub(crate) enum Step {
    Undelete { selection: Selection, window: RangeInclusive<i64>, is_compacted: bool },

    Revert { keys: BTreeSet<Bytes>, to_revision: i64, is_compacted: bool },

    HelmRollback { release: Release, number: u64 },
}

#[derive(Clone, Debug)]
pub(crate) enum Advice {
    Text(String),
    /// A step that completes the undo, after its introduction.
    Needed(String, Step),
    /// A step that is right only if the user wants its effect.
    Optional(String, Step),
}

/// The reasons why a plan would do harm. `--force` overrides them.
#[derive(Debug, Default)]
pub(crate) struct Refusal {
    pub(crate) reasons: Vec<String>,
    pub(crate) advice: Vec<Advice>,
}

impl Refusal {
    pub(super) fn of(reasons: Vec<String>, advice: Vec<Advice>) -> Option<Self> {
        (!reasons.is_empty()).then_some(Self { reasons, advice })
    }
}

/// Returns the `undelete` command that brings back some losses. `oldest` is the cluster's oldest readable revision.
pub(super) fn undelete(
    ledger: &Ledger,
    selection: &Selection,
    losses: &LossSet,
    oldest: i64,
) -> Step {
    // An undelete follows consequences by itself, so the command needs to cover only the losses that no other loss of
    // the set has caused. That keeps its window short, and later deliberate deletions out of it.
    let is_root = |causes: &[usize]| !causes.iter().any(|cause| losses.contains(cause));
    let mut roots: Vec<_> = ledger.iter(losses).filter(|loss| is_root(&loss.causes)).collect();
    if roots.is_empty() {
        // Objects can own each other in a cycle. Each loss then has a cause, so the command must cover them all.
        roots.extend(ledger.iter(losses));
    }
    let since = roots.iter().map(|loss| loss.began.revision).min().unwrap_or(1).max(1);
    let until = roots.iter().map(|loss| loss.began_by.revision).max().unwrap_or(1).max(since);
    let keys: BTreeSet<Bytes> = roots.iter().map(|loss| loss.key.clone()).collect();
    // Keep the user's own selection if it suffices. Otherwise name the keys, or, if they are too many for a command
    // line, their namespaces or their common prefix.
    let selection = if roots.iter().all(|loss| super::accident::is_selected(selection, loss)) {
        selection.clone()
    } else if keys.len() <= KEYS_MAX {
        Selection::Keys(keys)
    } else if let Some(scopes) =
        roots.iter().map(|it| it.object.as_ref()?.path.scope()).collect::<Option<Vec<_>>>()
    {
        Selection::Namespaces {
            root: scopes[0].root.clone(),
            names: scopes.into_iter().map(|it| it.name).collect(),
        }
    } else {
        Selection::Prefix(Selection::Keys(keys).common_prefix())
    };
    Step::Undelete { selection, window: since..=until, is_compacted: since <= oldest }
}

/// Returns the `revert` commands that give lost keys their last good versions.
///
/// A revert takes all its keys from one revision, but there may be no revision at which all these keys were good. For
/// example, one key may have been created after another was deleted. So the keys are grouped by revision.
pub(super) fn reverts(ledger: &Ledger, losses: &LossSet, oldest: i64) -> Vec<Step> {
    let mut groups = BTreeMap::<i64, BTreeSet<Bytes>>::new();
    for position in losses {
        let loss = &ledger.losses[*position];
        // The good version lasts from its `mod_revision` until the key's own loss, or that of its namespace or owner,
        // begins. Join a group whose revision lies in that span, or start a group at the end of the span.
        let causes = ledger.with_causes([*position].into());
        let first =
            ledger.iter(&causes).map(|it| it.began.revision).find(|it| *it > loss.mod_revision);
        let Some(first) = first else { continue };
        let shared = groups.range(loss.mod_revision..first).next().map(|(revision, _)| *revision);
        groups.entry(shared.unwrap_or(first - 1)).or_default().insert(loss.key.clone());
    }
    let step = |(to_revision, keys)| Step::Revert {
        keys,
        to_revision,
        is_compacted: to_revision < oldest,
    };
    groups.into_iter().map(step).collect()
}

/// Returns the `kubectl` command that sets the reclaim policy of volumes to `Retain`, so that their driver does not
/// erase them once their PVCs are gone. Returns `None` for no volumes.
pub(super) fn retain(volumes: &[String]) -> Option<String> {
    let words = volumes.iter().filter_map(|name| shell_word(format!("pv/{name}").as_bytes()));
    let words = words.collect::<Vec<_>>().join(" ");
    (!words.is_empty()).then(|| {
        format!(
            "Keep the driver from erasing these volumes:\n  kubectl patch {words} --patch {RETAIN}"
        )
    })
}
