//! Chooses the losses that belong to one accident. Pure.
//!
//! With `--since`, the user has given the bounds. Otherwise a command has guessed one deletion, and this module looks for
//! signs that the accident was larger. Losses without such a sign may be deliberate: a command counts them, but succeeds.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use bytes::Bytes;

use super::Selection;
use super::deletion::{Deletion, Moment};
use super::kubernetes::{Details, NAMESPACES, Object, helm, routine};
use super::ledger::{Ledger, Loss, LossSet};

/// Other clients write between the deletes of a loop, so these lie up to this many revisions apart.
const SERIES_STEP_MAX: i64 = 10;

/// The key of a namespace or a CRD stands for its contents. A namespace also has all objects of its Helm releases.
pub(super) fn is_selected(selection: &Selection, loss: &Loss) -> bool {
    let is_within = |Object { path, release, .. }: &Object| {
        let of_release = release.as_ref().map(|it| path.key_of(NAMESPACES, "", &it.namespace));
        let scopes = [path.namespace_key(), path.definition_key(), of_release];
        scopes.iter().flatten().any(|key| selection.contains(key))
    };
    let has_scopes = !matches!(selection, Selection::Prefix(_));
    selection.contains(&loss.key) || has_scopes && loss.object.as_deref().is_some_and(is_within)
}

fn overlaps(loss: &Loss, window: &RangeInclusive<i64>) -> bool {
    let last = loss.ended.unwrap_or(loss.began_by.revision);
    loss.began.revision <= *window.end() && last >= *window.start()
}

/// Returns the selected losses of some revisions, with all that followed from them.
pub(super) fn within(
    ledger: &Ledger,
    selection: &Selection,
    window: &RangeInclusive<i64>,
) -> LossSet {
    let timely = ledger
        .select(|loss| overlaps(loss, window) && (!loss.is_routine || selection.names(&loss.key)));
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

/// Returns the losses in the selection that no pause separates from a guessed deletion.
pub(super) fn around(ledger: &Ledger, selection: &Selection, deletion: &Deletion) -> LossSet {
    let guessed = of_guess(ledger, selection, deletion);
    let all = series(ledger, selection);
    let mut losses = interrupted(ledger, selection, deletion);
    losses.extend(all.iter().filter(|series| !series.is_disjoint(&guessed)).flatten());
    if guessed.is_empty() && !matches!(selection, Selection::Keys(_)) {
        // The guess has found only the work of controllers. The user means the accident before that work.
        let is_earlier = |loss: &Loss| loss.began.revision <= deletion.last.revision;
        losses.extend(all.iter().rfind(|it| ledger.iter(it).any(is_earlier)).into_iter().flatten());
    }

    // `kubectl delete -f` empties a namespace before it deletes the namespace. One earlier delete is no such sign.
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

/// Returns the series of single deletes that was under way when a backup ended. The guess has only its later part.
fn interrupted(ledger: &Ledger, selection: &Selection, deletion: &Deletion) -> LossSet {
    let mut next = deletion.first.revision;
    let is_in_gap = ledger.coverage.gaps.iter().any(|gap| *gap.start() == next);
    let is_earlier = |it: &Loss| it.began.revision < next && it.object.is_none() && !it.is_routine;
    let earlier = ledger.select(|it| is_in_gap && is_earlier(it) && selection.contains(&it.key));
    let precedes = |position: &usize| {
        let revision = ledger.losses[*position].began.revision;
        (1..=SERIES_STEP_MAX).contains(&(std::mem::replace(&mut next, revision) - revision))
    };
    let series: LossSet = earlier.into_iter().rev().take_while(precedes).collect();
    if series.len() > 1 { series } else { LossSet::new() }
}

/// Splits the selected losses of objects at each pause, and at each creation in their namespace.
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

/// Adds the losses without which these objects are not whole, also outside the selection.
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
    /// The first revision of the losses. An object that was gone by then was not needed.
    since: Moment,
    /// Namespaces, CRDs and volumes.
    keys: BTreeSet<Bytes>,
    uids: BTreeSet<&'a str>,
    /// The releases that have lost a record, with the last good write of that record.
    releases: BTreeMap<helm::Release, i64>,
    /// The custom resources, which often own encrypted Secrets, by their namespaces.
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

    fn has(&self, loss: &Loss, object: &Object) -> bool {
        let is_timely = loss.ended.is_none_or(|ended| ended >= self.since.revision);
        let written = object.release.as_ref().and_then(|release| self.releases.get(release));
        let is_of_release = written.is_some_and(|it| is_timely || loss.began.revision > *it);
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
