//! The next steps that a command prints: after a refusal, and for the keys that are still missing. Pure.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use bytes::Bytes;

use super::Selection;
use super::kubernetes::Release;
use super::ledger::{Ledger, LossSet};

/// A printed command names at most this many keys.
pub(super) const KEYS_MAX: usize = 100;

/// A command for the user to run.
#[derive(Clone, Debug)]
pub(crate) enum Step {
    Undelete {
        selection: Selection,
        window: RangeInclusive<i64>,
    },
    /// The command needs the user's backup if the cluster has compacted the revision.
    Revert {
        keys: BTreeSet<Bytes>,
        to_revision: i64,
        is_compacted: bool,
    },
    RetainVolume {
        name: String,
    },
    HelmRollback {
        release: Release,
        number: u64,
    },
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

/// Returns the command that brings back some losses. It keeps the user's selection where that suffices.
pub(super) fn undelete(ledger: &Ledger, selection: &Selection, losses: &LossSet) -> Step {
    let is_root = |causes: &[usize]| !causes.iter().any(|cause| losses.contains(cause));
    let mut roots: Vec<_> = ledger.iter(losses).filter(|loss| is_root(&loss.causes)).collect();
    if roots.is_empty() {
        // Owners may form a circle.
        roots.extend(ledger.iter(losses));
    }
    let since = roots.iter().map(|loss| loss.began.revision).min().unwrap_or(1).max(1);
    let until = roots.iter().map(|loss| loss.began_by.revision).max().unwrap_or(1).max(since);
    let keys: BTreeSet<Bytes> = roots.iter().map(|loss| loss.key.clone()).collect();
    let selection = if roots.iter().all(|loss| super::accident::is_selected(selection, loss)) {
        selection.clone()
    } else if keys.len() <= KEYS_MAX {
        Selection::Keys(keys)
    } else {
        Selection::Prefix(Selection::Keys(keys).common_prefix())
    };
    Step::Undelete { selection, window: since..=until }
}
