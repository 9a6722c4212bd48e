//! Chooses the losses that belong to one accident. Does no I/O.
//!
//! With `--since`, the user has given the bounds of the accident, and [`within`] returns the losses between them.
//! Otherwise the command has guessed one deletion, and [`around`] looks for signs that the accident was larger than the
//! guess. The command fails if its plan lacks a loss of the accident. A loss without such a sign may be deliberate, so
//! the command mentions it but still succeeds.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use bytes::Bytes;

use super::Selection;
use super::deletion::{Deletion, Moment};
use super::kubernetes::{Details, NAMESPACES, Object, helm, routine};
use super::ledger::{Ledger, Loss, LossSet};

/// When a script deletes keys in a loop, other clients write in between. Two deletes still count as steps of one loop
/// if they are at most this many revisions apart.
const SERIES_STEP_MAX: i64 = 10;

/// Whether the user has asked for a lost key, directly or through its namespace or CRD.
///
/// A user who names a namespace or a CRD wants its contents too. A namespace also stands for all objects of the Helm
/// releases that were installed in it, such as a ClusterRole. A prefix stands only for the keys that begin with it.
pub(super) fn is_selected(selection: &Selection, loss: &Loss) -> bool {
    let is_within = |Object { path, release, .. }: &Object| {
        let of_release = release.as_ref().map(|it| path.key_of(NAMESPACES, "", &it.namespace));
        let scopes = [path.namespace_key(), path.definition_key(), of_release];
        scopes.iter().flatten().any(|key| selection.contains(key))
    };
    let has_scopes = !matches!(selection, Selection::Prefix(_));
    selection.contains(&loss.key) || has_scopes && loss.object.as_deref().is_some_and(is_within)
}

/// Whether a loss was under way at any revision of the window. A loss that has not ended counts only by its start.
fn overlaps(loss: &Loss, window: &RangeInclusive<i64>) -> bool {
    let last = loss.ended.unwrap_or(loss.began_by.revision);
    loss.began.revision <= *window.end() && last >= *window.start()
}

/// Returns the selected losses in a window of revisions, with all losses that followed from them. Includes a routine
/// loss only if the user has typed its key.
pub(super) fn within(
    ledger: &Ledger,
    selection: &Selection,
    window: &RangeInclusive<i64>,
) -> LossSet {
    let timely = ledger
        .select(|loss| overlaps(loss, window) && (!loss.is_routine || selection.names(&loss.key)));
    // Follow the consequences twice. Before the selection applies, they add a selected dependent that the garbage
    // collector deleted after the window, even if its owner is not selected. Afterwards, they add the dependents that
    // selected owners had outside the selection.
    let mut losses = ledger.with_consequences(timely);
    losses.retain(|position| is_selected(selection, &ledger.losses[*position]));
    ledger.with_consequences(losses)
}

/// Returns the losses of a guessed deletion, with all that followed from them.
pub(super) fn of_guess(ledger: &Ledger, selection: &Selection, deletion: &Deletion) -> LossSet {
    let is_guessed = |loss: &Loss| {
        let is_timely = loss.began_by.revision >= deletion.first.revision;
        is_timely && deletion.keys.contains(&loss.key) && selection.contains(&loss.key)
    };
    let mut losses = ledger.first_of_each_key(ledger.select(is_guessed));
    losses.retain(|position| !ledger.losses[*position].is_routine);
    ledger.with_consequences(losses)
}

/// Returns the accident around a guessed deletion: the guess itself, and the selected losses that no pause separates
/// from the guess.
pub(super) fn around(ledger: &Ledger, selection: &Selection, deletion: &Deletion) -> LossSet {
    let guessed = of_guess(ledger, selection, deletion);
    let all = series(ledger, selection);
    let mut losses = interrupted(ledger, selection, deletion);
    losses.extend(all.iter().filter(|series| !series.is_disjoint(&guessed)).flatten());
    if guessed.is_empty() && !matches!(selection, Selection::Keys(_)) {
        // The latest deletion was routine. For example, a CronJob removed an old Job some time after the user's
        // mistake. The user hardly means that Job, so take the last series of losses before it as the accident.
        let is_earlier = |loss: &Loss| loss.began.revision <= deletion.last.revision;
        losses.extend(all.iter().rfind(|it| ledger.iter(it).any(is_earlier)).into_iter().flatten());
    }

    // Objects that were deleted just before their namespace usually belong to the accident, because `kubectl delete -f`
    // may delete each object of a manifest first and the namespace last. There is one exception. If only a single
    // object was deleted beforehand, and the namespace still had contents of its own, that delete was more likely a
    // deliberate cleanup. Do not fail the command for it.
    let further: LossSet = &losses - &guessed;
    let requests =
        ledger.iter(&further).filter(|loss| loss.causes.is_empty() && !loss.namespace().is_empty());
    let is_content = |loss: &Loss| {
        let is_default = loss.object.as_deref().is_some_and(routine::is_default_account);
        loss.matters() && !loss.causes.is_empty() && !is_default
    };
    let is_whole_namespace =
        !deletion.namespaces.is_empty() && ledger.iter(&guessed).any(is_content);
    if is_whole_namespace && further.len() == 1 && requests.count() == 1 {
        return guessed;
    }
    ledger.with_consequences(&losses | &guessed)
}

/// Returns the first part of a loop of deletes that was still running when the backup ended. Concerns only plain keys.
///
/// Suppose that a script deletes one key after the other, the archiver stops halfway, and the cluster then compacts the
/// next revisions. The history shows the deletes in that gap as one revision, which the guess takes for a deletion of
/// its own. Without the archived deletes before the gap, the command would bring back half of the keys and succeed.
fn interrupted(ledger: &Ledger, selection: &Selection, deletion: &Deletion) -> LossSet {
    let mut next = deletion.first.revision;
    let is_in_gap = ledger.coverage.gaps.iter().any(|gap| *gap.start() == next);
    let is_earlier = |it: &Loss| it.began.revision < next && it.object.is_none() && !it.is_routine;
    let earlier = ledger.select(|it| is_in_gap && is_earlier(it) && selection.contains(&it.key));
    let precedes = |position: &usize| {
        let revision = ledger.losses[*position].began.revision;
        (1..=SERIES_STEP_MAX).contains(&(std::mem::replace(&mut next, revision) - revision))
    };
    // Walk backwards from the gap for as long as the deletes are close together. One delete alone is no loop.
    let series: LossSet = earlier.into_iter().rev().take_while(precedes).collect();
    if series.len() > 1 { series } else { LossSet::new() }
}

/// Splits the selected losses of Kubernetes objects into series that may each be one accident.
///
/// A pause ends a series. So does a client that creates an object in the namespace of the last loss, because that shows
/// that the namespace was in ordinary use between the two losses.
fn series(ledger: &Ledger, selection: &Selection) -> Vec<LossSet> {
    let is_candidate =
        |it: &Loss| it.object.is_some() && it.began.revision > 0 && is_selected(selection, it);
    let mut series: Vec<LossSet> = Vec::new();
    for position in ledger.select(is_candidate) {
        let began = ledger.losses[position].began;
        let continues = |last: &usize| {
            let last = &ledger.losses[*last];
            began.closely_follows(last.began_by) && !ledger.has_creation(last, began.revision)
        };
        match series.last_mut().filter(|open| open.last().is_some_and(continues)) {
            Some(open) => open.extend([position]),
            None => series.push([position].into()),
        }
    }
    series
}

/// Adds the losses of the objects that the lost objects need, also outside the selection: namespaces, CRDs, owners,
/// volumes, and the rest of a Helm release. Otherwise the command could report success for objects that cannot work.
///
/// Adds a loss only if `is_gone` accepts it. Repeats until nothing is added, because an added object has needs too.
pub(super) fn with_related(
    ledger: &Ledger,
    mut losses: LossSet,
    is_gone: impl Fn(&Loss) -> bool,
) -> LossSet {
    let mut count = 0;
    while std::mem::replace(&mut count, losses.len()) != losses.len() {
        let needs = Needs::of(ledger, &losses);
        let is_needed = |it: &Loss| it.object.as_ref().is_some_and(|object| needs.has(it, object));
        losses.extend(ledger.select(|loss| is_gone(loss) && is_needed(loss)));
        losses = ledger.with_consequences(losses);
    }
    losses
}

/// The objects to which some lost objects refer.
#[derive(Default)]
struct Needs<'a> {
    /// The start of the first loss. A namespace, CRD or volume that was gone by then is no part of this accident.
    since: Moment,
    /// The keys of their namespaces, CRDs and volumes.
    keys: BTreeSet<Bytes>,
    /// The UIDs of their owners.
    uids: BTreeSet<&'a str>,
    /// The Helm releases that have lost a record, each with the revision of that record's last good version.
    releases: BTreeMap<helm::Release, i64>,
    /// The lost custom resources, by namespace. They often own Secrets, but an encrypted Secret does not show its
    /// owner.
    owners: BTreeMap<&'a str, Vec<&'a Loss>>,
}

impl<'a> Needs<'a> {
    fn of(ledger: &'a Ledger, losses: &'a LossSet) -> Self {
        let since = ledger.iter(losses).map(|it| it.began).find(|it| it.revision > 0);
        let mut needs = Self { since: since.unwrap_or_default(), ..Self::default() };
        for loss in ledger.iter(losses) {
            let Some(object) = loss.object.as_deref() else { continue };
            let path = &object.path;
            needs.keys.extend(path.namespace_key().into_iter().chain(path.definition_key()));
            needs.uids.extend(object.owners.iter().map(|owner| owner.uid.as_str()));
            if let Details::Claim { volume } = &object.details {
                needs.keys.insert(path.volume_key(volume));
            }
            needs
                .releases
                .extend(helm::record(path).map(|(release, _)| (release, loss.mod_revision)));
            if path.definition_key().is_some() {
                needs.owners.entry(&path.namespace).or_default().push(loss);
            }
        }
        needs
    }

    /// Whether the lost objects need `object`, which was lost by `loss`.
    fn has(&self, loss: &Loss, object: &Object) -> bool {
        let is_timely = loss.ended.is_none_or(|ended| ended >= self.since.revision);
        // `helm uninstall` deletes the objects of a release before its records. If the accident so far has only a
        // record, the objects were therefore lost before `since`. They count if they outlived the record's last good
        // version.
        let written = object.release.as_ref().and_then(|release| self.releases.get(release));
        let is_of_release = written.is_some_and(|it| is_timely || loss.began.revision > *it);
        // The owner references of an encrypted object are unreadable, so judge by the order of events: the object was
        // last written, then a custom resource was deleted, and shortly afterwards the object vanished for no other
        // known reason. The garbage collector has then probably deleted it as a dependent of that resource.
        let follows = |owner: &&Loss| {
            (loss.mod_revision..=loss.began.revision).contains(&owner.began.revision)
                && loss.began.closely_follows(owner.began_by)
        };
        let scopes = [loss.namespace(), ""];
        let mut owners = scopes.iter().filter_map(|scope| self.owners.get(scope)).flatten();
        let may_be_owned = object.is_encrypted() && loss.causes.is_empty() && owners.any(follows);
        let is_referred =
            is_timely && self.keys.contains(&loss.key) || self.uids.contains(object.uid.as_str());
        is_referred || is_of_release || may_be_owned
    }
}
