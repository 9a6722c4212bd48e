//! Continues a backup with the cluster's own history, for an undelete whose backup is older than the mistake.
//!
//! ```text
//! revision   2           3           4       5
//!            put a=old   put a=new   put b   del a, b
//! snapshot   [ ends at 2 ]
//! ```
//!
//! The snapshot alone would bring back `a=old`, and knows nothing of `b`. So `guess` also searches the cluster's
//! history for the latest deletion of `a`, which adds `b`. If other revisions have deleted further keys of the snapshot,
//! [`lost_alongside`] adds the rest of these revisions. Then [`losses_to_undo`] finds the newest version of each key.
//!
//! All that is right only if the backup and the cluster share one history, which [`check_snapshot`] verifies as far as
//! it can.
//!
//! The cluster may have compacted revisions between the backup and the deletion, and an archive may have a hole. The command
//! then writes the best known values, and fails. If the backup has nothing to bring back, the mistake may lie in that period,
//! so the command writes nothing, even if the cluster's history has a later deletion.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};

use bytes::Bytes;
use quorate_backup::archive::{Event, Snapshot};
use quorate_base::text;
use quorate_logic::mvcc::stored::KeyValue;

use super::cluster::COMPACTED;
use super::deletion::{Choice, Deletion};
use super::ledger::{Ledger, Loss};
use super::source::Source;
use super::{Backup, Cluster, Selection, State, UndeleteRequest, UndoError};

/// Refuses a snapshot that is not of this cluster's history, by comparing the selected keys at its revision. Accepts
/// the snapshot if the cluster has compacted that revision.
///
/// The cluster ID alone does not prove a common history: a snapshot may lack the ID, and two clusters with equal peer
/// URLs and tokens have the same ID.
///
/// Without this check, a snapshot of a test cluster would pass for the past of this one. Each key that only the snapshot
/// has would look deleted, and the undelete would write it.
pub(super) async fn check_snapshot(
    cluster: Cluster<'_>,
    request: &UndeleteRequest,
) -> Result<(), UndoError> {
    let Some(Backup::Snapshot(snapshot)) = &request.backup else { return Ok(()) };
    let revision = snapshot.identity.revision.max(1);
    let difference = if revision > cluster.revision {
        format!("it ends with revision {revision}, but the cluster is only at {}", cluster.revision)
    } else {
        match differing_key(cluster, snapshot, &request.selection, revision).await {
            Ok(Some(key)) => format!("the key {} differs at revision {revision}", text::key(&key)),
            Ok(None) => return Ok(()),
            Err(UndoError::Call(error)) if error.is_caused_by(COMPACTED) => return Ok(()),
            Err(error) => return Err(error),
        }
    };
    Err(UndoError::Refused(format!(
        "the snapshot is of another cluster, or of a history that a restore has replaced: {difference}; check \
         --endpoints, and name a snapshot of this cluster or omit --source; to copy keys from this snapshot on \
         purpose, use `quorate ctl revert` with this --source"
    )))
}

/// Returns a selected key that the snapshot and the cluster do not have in the same version at `revision`.
async fn differing_key(
    cluster: Cluster<'_>,
    snapshot: &Snapshot,
    selection: &Selection,
    revision: i64,
) -> Result<Option<Bytes>, UndoError> {
    // The selection may be the whole store, so keep only a hash of each value.
    let hasher = RandomState::new();
    let digest = |version: &KeyValue| (version.numbers, hasher.hash_one(&version.value));
    let mut saved = BTreeMap::new();
    let mut take = |event: Event| {
        match &event.version {
            Some(version) => saved.insert(Bytes::copy_from_slice(&event.key), digest(version)),
            None => saved.remove(&event.key),
        };
    };
    Source::Snapshot(snapshot).history(selection, revision, &mut take).await?;

    let mut differing = None;
    let compare = |version: KeyValue| {
        if saved.remove(&version.key) != Some(digest(&version)) {
            differing.get_or_insert(version.key);
        }
    };
    cluster.visit(selection, revision, compare).await?;
    Ok(differing.or_else(|| saved.into_keys().next()))
}

/// Returns the losses of unwanted keys that one revision has deleted together with a key of an inferred deletion.
///
/// One revision is one request, so these keys were lost by the same mistake. A gap in the history also looks like one
/// revision, but may have any number of requests, so its losses do not count.
pub(super) fn lost_alongside<'a>(
    ledger: &'a Ledger,
    wanted: &State,
    request: &UndeleteRequest,
    deletions: &[&Deletion],
) -> Vec<&'a Loss> {
    let UndeleteRequest { selection, choice, .. } = request;
    let last = deletions.iter().map(|deletion| deletion.last.revision).max().unwrap_or(0);
    let undone = losses_to_undo(ledger, wanted, choice, last);
    let inferred = deletions.iter().filter(|deletion| deletion.is_inferred);
    let revisions: BTreeSet<i64> = inferred
        .flat_map(|deletion| &deletion.keys)
        .filter_map(|key| undone.get(key))
        .filter(|loss| loss.began.revision == loss.began_by.revision && choice.admits(loss.began))
        .map(|loss| loss.began.revision)
        .collect();
    let is_alongside = |loss: &&Loss| {
        let is_further = selection.contains(&loss.key) && !wanted.contains_key(&loss.key);
        let can_return = !loss.is_routine && has_usable_version(loss, choice);
        revisions.contains(&loss.began.revision) && is_further && can_return
    };
    ledger.losses.iter().filter(is_alongside).collect()
}

/// Returns the last revision that has deleted a wanted plain key within the user's bounds.
///
/// A client may have created such a key anew after the mistake, and deleted it again. That loss has the newest value.
/// Objects and leased keys do not count, because controllers and sessions replace them without being asked.
pub(super) fn last_plain_loss(ledger: &Ledger, wanted: &State, choice: &Choice) -> Option<i64> {
    // The cluster's history has no times, so a bound in time admits none of its losses.
    if choice.time_ms.is_some() {
        return None;
    }
    let is_plain = |loss: &&Loss| loss.object.is_none() && !loss.is_routine && !loss.is_leased;
    let mut plain = ledger.losses.iter().filter(is_plain);
    let last = plain.rfind(|loss| wanted.contains_key(&loss.key) && choice.admits(loss.began));
    last.map(|loss| loss.began.revision)
}

/// Whether an undelete may write the version that a loss names.
fn has_usable_version(loss: &Loss, choice: &Choice) -> bool {
    let is_terminating = loss.object.as_ref().is_some_and(|object| object.is_terminating);
    // With `--since-revision`, the user has asked for the values from before that revision.
    let is_too_new = choice.since_revision.is_some_and(|since| loss.mod_revision >= since);
    !is_terminating && !is_too_new
}

/// Returns the loss that an undelete undoes for each wanted key. That loss names the key's newest known version.
///
/// A key may have been lost several times since its version in `wanted`. Then the last loss up to `last_revision`
/// counts. A later loss counts only for a key without an earlier one, such as a dependent that the garbage collector
/// has deleted afterwards.
pub(super) fn losses_to_undo<'a>(
    ledger: &'a Ledger,
    wanted: &State,
    choice: &Choice,
    last_revision: i64,
) -> BTreeMap<Bytes, &'a Loss> {
    let mut chosen: BTreeMap<Bytes, &Loss> = BTreeMap::new();
    for loss in &ledger.losses {
        let Some(known) = wanted.get(&loss.key) else { continue };
        let is_earlier_generation =
            loss.ended.is_some_and(|ended| ended < known.numbers.mod_revision);
        if is_earlier_generation || !has_usable_version(loss, choice) {
            continue;
        }
        // A controller may create an object anew during a teardown. Its routine loss must not hide the original.
        let replaces = |earlier: &&Loss| {
            loss.began.revision <= last_revision && (!loss.is_routine || earlier.is_routine)
        };
        if chosen.get(&loss.key).is_none_or(replaces) {
            chosen.insert(loss.key.clone(), loss);
        }
    }
    chosen
}
