//! Plans an undelete, and counts the keys that are still missing afterwards.
//!
//! ```text
//! choose   the losses in a window, or one guessed deletion
//! plan     their old versions, against the cluster's present state
//! check    refuse a plan that would do harm
//! count    the losses of the same accident that the plan lacks
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use bytes::Bytes;
use quorate_backup::archive::Reader;
use quorate_base::text::{self, counted};

use super::advice::{self, Advice, KEYS_MAX, Refusal};
use super::cluster::if_permitted;
use super::controllers::{Written, stale_collector};
use super::deletion::{Choice, Deletion};
use super::guess::Guess;
use super::history::{Coverage, History, describe_gap};
use super::kubernetes::{Details, Object, order, routine};
use super::ledger::{Ledger, Loss, LossSet};
use super::plan::{Facts, Obstacle, Plan, plan};
use super::references::{self, MissingReference};
use super::source::Source;
use super::survey::{Survey, unretained_volumes};
use super::unselected::{self, Unselected};
use super::window::{self, Window};
use super::{
    Backup, Cluster, Selection, UndoError, accident, continuation, facts, guess, remember,
};
use crate::client::FailoverClient;

pub(crate) struct UndeleteRequest {
    pub(crate) selection: Selection,
    /// Without a window, `choice` picks one deletion.
    pub(crate) window: Option<Window>,
    pub(crate) choice: Choice,
    /// The `--etcd-prefix` of Kubernetes.
    pub(crate) root: String,
    /// `None` stands for the cluster's history.
    pub(crate) backup: Option<Backup>,
    /// The IDs of other clusters whose backups the user accepts.
    pub(crate) source_clusters: Vec<u64>,
    pub(crate) is_forced: bool,
}

pub(crate) struct Undelete {
    /// The revision at which the deletion began. The keys come from the revision before it.
    pub(crate) first_revision: i64,
    /// The upper bound that pins this plan, as `--until` or `--revision`. With it, a repeated command chooses the same
    /// keys even if a client deletes more meanwhile.
    pub(crate) last_revision: i64,
    /// The cluster's revision at the start of the command.
    pub(crate) revision: i64,
    /// Sentences about the source and the deletion.
    pub(crate) notes: Vec<String>,
    pub(crate) plan: Plan,
    pub(crate) refusal: Option<Refusal>,
    /// The keys of the accident that the plan does not mention.
    pub(crate) missing: Vec<Bytes>,
    /// The keys of the accident that are missing outside the `--etcd-prefix`.
    pub(crate) missing_outside: Vec<Bytes>,
    pub(crate) unselected: Unselected,
    /// The objects that lack their reference to an owner that is back.
    pub(crate) unreferenced: BTreeSet<Bytes>,
    pub(crate) blind_spots: Vec<BlindSpot>,
    pub(crate) advice: Vec<Advice>,
}

/// A part of the accident that no source shows. The plan is still the best one known, so the command writes it. But the
/// command then fails, because unknown keys may be missing, or values may be outdated.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(crate) enum BlindSpot {
    #[error(
        "the history begins too late, so more keys may be missing; name a backup that has the start of the accident \
         with --source"
    )]
    Start,
    #[error(
        "{}, so the plan has only the best known values: keys may have had newer ones, and other keys may be missing; \
         check the keys, or name a backup that has these revisions with --source",
        describe_gap(.0)
    )]
    Gap(RangeInclusive<i64>),
    /// The keys were deleted after the end of a backup whose history the cluster does not continue.
    #[error(
        "the source ends before the deletion, so the plan has only the best known values: keys may have had newer \
         ones, and other keys may be missing; check the keys, or name a later backup with --source"
    )]
    End,
    #[error(
        "encrypted objects were updated before their deletion, and the plan has their values from before these \
         updates; check the objects, or name the revision at which their deletion began with --since-revision"
    )]
    EncryptedUpdates,
}

impl Undelete {
    /// Whether the accident may have taken keys that no source shows.
    pub(crate) fn may_lack_keys(&self) -> bool {
        self.blind_spots.iter().any(|spot| *spot != BlindSpot::EncryptedUpdates)
    }

    /// Returns the objects to watch after the writes.
    pub(crate) fn written(&self) -> Written {
        Written {
            objects: self.plan.objects.clone(),
            changed: BTreeSet::new(),
            revision: self.revision,
        }
    }
}

/// The keys to bring back, before the cluster's present state is known.
struct Chosen<'a> {
    /// The parts of the history, the oldest first.
    sources: Vec<Source<'a>>,
    facts: Facts,
    survey: Survey<'a>,
    /// All losses that seem to belong to the mistake.
    accident: LossSet,
    first_revision: i64,
    last_revision: i64,
    blind_spots: Vec<BlindSpot>,
    notes: Vec<String>,
}

/// Plans an undelete, and writes nothing. The caller must not write the plan if the result has a refusal.
///
/// # Errors
/// [`UndoError::Refused`] if the source has no such deletion, or is a snapshot of another history.
/// [`UndoError::OtherCluster`] if the source has another cluster ID, which the user has not confirmed.
pub(crate) async fn plan_undelete(
    client: &FailoverClient,
    request: &UndeleteRequest,
) -> Result<Undelete, UndoError> {
    let (probe_key, _) = request.selection.span();
    let cluster = Cluster::open(client, &probe_key).await?;
    let reader = match &request.backup {
        Some(Backup::Archive(archive, _)) => Some(Reader::list(archive).await?),
        _ => None,
    };
    let sources = window::sources(cluster, request.backup.as_ref(), reader.as_ref()).await?;
    if let Some(newest) = sources.first() {
        newest.check_cluster(cluster, &request.source_clusters)?;
    }
    continuation::check_snapshot(cluster, request).await?;
    let chosen = match request.window {
        Some(window) => choose_window(cluster, sources, reader.as_ref(), request, window).await,
        None => choose_deletion(cluster, sources, request).await,
    };
    match chosen {
        Err(UndoError::Refused(reason)) => Err(with_volume_advice(cluster, request, reason).await?),
        chosen => plan_chosen(cluster, request, chosen?).await,
    }
}

/// Plans the writes of the chosen keys, and checks that plan.
async fn plan_chosen(
    cluster: Cluster<'_>,
    request: &UndeleteRequest,
    chosen: Chosen<'_>,
) -> Result<Undelete, UndoError> {
    let Chosen { mut facts, survey, accident, first_revision, last_revision, .. } = chosen;

    // Plan against the present.
    let reclaimed = survey.ledger.iter(&accident).filter(|loss| loss.is_reclaimed());
    facts.reclaimed = reclaimed.map(|loss| loss.key.clone()).collect();
    let plan = plan_with_present(cluster, request, &mut facts).await?;
    let references = references::missing_after(cluster, &survey.ledger, &facts, &plan).await?;

    // Compare the plan with the accident.
    let accident = accident::with_related(&survey.ledger, accident, |loss| {
        survey.is_absent(loss) || survey.is_replaced_outside(loss)
    });
    let missing = survey.still_missing(&plan, &accident);
    let refusal = match request.is_forced {
        true => None,
        false => refusal(cluster, &survey, &plan, &accident, &references).await?,
    };
    let mut advice = Vec::from_iter(retain_released(cluster, &request.root, &plan).await?);
    advice.extend(survey.advise_on_other_losses(&plan, &accident, request.window.is_some()));
    advice.extend(conflicts(&survey, &plan, &accident));
    // If even the oldest version of a missing object is terminating, its deletion began before the history. No further
    // undelete from this source could bring it back, so it gets no command and makes the result count as cut off.
    let has_good_version = |loss: &Loss| loss.object.as_ref().is_none_or(|it| !it.is_terminating);
    if survey.ledger.iter(&missing).any(has_good_version) {
        advice.push(Advice::Needed(
            "To bring back the whole accident, run:".to_owned(),
            survey.undelete(&accident),
        ));
    } else {
        advice.extend(survey.rollbacks(&plan.objects, &accident).await?);
    }
    let mut blind_spots = chosen.blind_spots;
    if !survey.ledger.iter(&missing).all(has_good_version)
        && !blind_spots.contains(&BlindSpot::Start)
    {
        blind_spots.push(BlindSpot::Start);
    }
    let (missing_outside, steps) =
        survey.other_prefixes(&accident, first_revision..=last_revision).await?;
    advice.extend(steps.into_iter().chain(references::advice(&references)));

    let losses = Vec::from_iter(survey.ledger.iter(&accident));
    let counted = losses.iter().map(|loss| &loss.key).chain(&missing_outside).collect();
    let search = unselected::Search { cluster, request, plan: &plan, accident: &losses, counted };
    let unselected = search.run(History(&Vec::from_iter(&chosen.sources))).await;
    Ok(Undelete {
        first_revision,
        last_revision,
        revision: cluster.revision,
        notes: chosen.notes,
        refusal,
        missing: survey.ledger.iter(&missing).map(|loss| loss.key.clone()).collect(),
        missing_outside,
        unselected,
        unreferenced: references.into_iter().map(|missing| missing.key).collect(),
        blind_spots,
        plan,
        advice,
    })
}

/// Adds the cluster's present state to the facts, and plans.
async fn plan_with_present(
    cluster: Cluster<'_>,
    request: &UndeleteRequest,
    facts: &mut Facts,
) -> Result<Plan, UndoError> {
    facts.is_forced = request.is_forced;
    if let Selection::Keys(keys) = &request.selection {
        facts.demanded.clone_from(keys);
    }
    let keys = Selection::Keys(facts.wanted.keys().cloned().collect());
    cluster.visit(&keys, 0, |current| remember(&mut facts.current, &current)).await?;
    facts::complete(cluster, facts).await?;
    Ok(plan(facts))
}

/// Returns the command that retains the volumes of PVCs that come back too late. Such a volume is released already, but
/// its driver may not have erased it yet.
async fn retain_released(
    cluster: Cluster<'_>,
    root: &str,
    plan: &Plan,
) -> Result<Option<Advice>, UndoError> {
    if plan.lost_claims.is_empty() {
        return Ok(None);
    }
    let lost = BTreeSet::from_iter(&plan.lost_claims);
    let volumes = unretained_volumes(cluster, root, |key| lost.contains(key)).await?;
    Ok(advice::retain(&volumes).map(Advice::Text))
}

/// Adds the command that retains volumes to the error of a failed search.
///
/// A PVC or a namespace may have begun to terminate before the last compaction. The search then finds no version to
/// bring back, but the volumes can still be saved, and the user must hear that before looking for a backup.
async fn with_volume_advice(
    cluster: Cluster<'_>,
    request: &UndeleteRequest,
    reason: String,
) -> Result<UndoError, UndoError> {
    let mut terminating =
        if_permitted(cluster.objects(&request.root, &request.selection, 0).await)?
            .unwrap_or_default();
    terminating.retain(|_, object| object.is_terminating);
    let volumes =
        unretained_volumes(cluster, &request.root, |key| terminating.contains_key(key)).await?;
    Ok(UndoError::Refused(match advice::retain(&volumes) {
        Some(advice) => format!(
            "a PVC or a namespace is still terminating.\n{advice}\nThe undelete has failed: {reason}"
        ),
        None => reason,
    }))
}

/// Chooses the keys for `--since`: each selected key that was lost in the window, as it was before its first loss.
async fn choose_window<'a>(
    cluster: Cluster<'a>,
    sources: Vec<Source<'a>>,
    reader: Option<&Reader<'_>>,
    request: &'a UndeleteRequest,
    window: Window,
) -> Result<Chosen<'a>, UndoError> {
    let UndeleteRequest { selection, root, backup, .. } = request;
    let mut notes = sources[0].notes(cluster);
    let revisions = window.resolve(backup.as_ref(), reader, &mut notes).await?;
    let since = *revisions.start();
    let sources = window::chain(cluster, sources, since);
    let parts = Vec::from_iter(&sources);
    let history = History(&parts);
    let survey = Survey::read(cluster, history, selection, root, since).await?;
    let coverage = &survey.ledger.coverage;
    let accident = accident::within(&survey.ledger, selection, &revisions);
    let end = history.last().last_revision();
    for part in selection.parts() {
        // Check each named key or namespace, so that a typo in one of several names does not pass for a success. A name
        // without a loss is accepted only if it still has live keys and another name has losses.
        let has_loss = survey.ledger.iter(&accident).any(|loss| accident::is_selected(&part, loss));
        if has_loss
            || !accident.is_empty() && cluster.pages(&part, 0).await?.peek().await?.is_some()
        {
            continue;
        }
        let mut reasons = vec![format!(
            "found no such deletion since revision {since} in the history, which has the revisions {} to {end}; {}",
            coverage.oldest,
            guess::remedy(&part)
        )];
        reasons.extend(coverage.gaps.iter().filter(|gap| *gap.end() >= since).map(describe_gap));
        return Err(UndoError::Refused(reasons.join("; ")));
    }

    notes.extend(gap_notes(coverage, since));
    notes.extend(encryption_note(survey.ledger.iter(&accident), since));
    let wanted = history.versions(&versions(&survey, accident.clone())).await?;
    let last_revision = end.min(*revisions.end());
    let mut blind_spots = Vec::from_iter(coverage.gaps_in(revisions).map(BlindSpot::Gap));
    if !coverage.has_state_before(since) {
        blind_spots.push(BlindSpot::Start);
    }
    blind_spots.extend(ignored_updates(survey.ledger.iter(&accident)));
    Ok(Chosen {
        sources,
        facts: Facts { root: root.clone(), wanted, ..Facts::default() },
        accident,
        first_revision: since,
        last_revision,
        blind_spots,
        survey,
        notes,
    })
}

/// Chooses the keys without `--since`: guesses the deletion for each part of the selection.
async fn choose_deletion<'a>(
    cluster: Cluster<'a>,
    sources: Vec<Source<'a>>,
    request: &'a UndeleteRequest,
) -> Result<Chosen<'a>, UndoError> {
    let UndeleteRequest { selection, root, choice, .. } = request;
    let mut facts = Facts { root: root.clone(), ..Facts::default() };
    let mut guesses = Vec::new();
    for part in selection.parts() {
        guesses.extend(guess::guess(cluster, &sources, &part, request, &mut facts).await?);
    }
    let first_revision = guesses.iter().map(|it| it.deletion.first.revision).min().unwrap_or(0);

    // The guess has looked only at the selection, and mostly at the timing of deletes. The ledger also knows why each
    // object was deleted. Use it to add the consequences of the guess, such as the contents of a namespace or a CRD, to
    // leave out expired Jobs, and to estimate the whole accident.
    let sources = window::chain(cluster, sources, first_revision);
    let parts = Vec::from_iter(&sources);
    let history = History(&parts);
    let survey = Survey::read(cluster, history, selection, root, first_revision).await?;
    let ledger = &survey.ledger;
    guesses.extend(guess_alongside(history, ledger, request, &guesses, &mut facts).await?);
    let bounds = guesses.iter().map(|it| {
        if choice.since_revision.is_some() { it.deletion.last } else { it.deletion.first }
    });
    let last_revision = bounds.map(|moment| moment.revision).max().unwrap_or(0);
    let mut consequences = LossSet::new();
    let mut accident = LossSet::new();
    for Guess { deletion, .. } in &guesses {
        consequences.extend(accident::of_guess(ledger, selection, deletion));
        accident.extend(match choice.since_revision {
            Some(since) => accident::within(
                ledger,
                selection,
                &(since..=choice.revision.unwrap_or(last_revision)),
            ),
            None => accident::around(ledger, selection, deletion),
        });
    }
    accident.extend(&consequences);
    if !accident.is_empty() {
        let routine = ledger.losses.iter().filter(|it| {
            it.is_routine && it.is_finished_job && it.began_by.revision >= first_revision
        });
        facts.expired = routine.map(|loss| loss.key.clone()).collect();
    }
    // Fetching the consequences that the guess lacks takes another pass over the history. Skip that pass if they are
    // all back, or are only objects that controllers create again, such as pods and Endpoints.
    consequences.retain(|position| !facts.wanted.contains_key(&ledger.losses[*position].key));
    if ledger
        .iter(&consequences)
        .any(|loss| loss.matters() && !loss.is_endpoints() && survey.is_gone(loss))
    {
        facts.wanted.extend(history.versions(&versions(&survey, consequences)).await?);
    }
    let mut chosen = Chosen {
        sources: Vec::new(),
        blind_spots: blind_spots(&guesses, choice, history, &ledger.coverage),
        facts,
        survey,
        accident,
        first_revision,
        last_revision,
        notes: guesses.iter().flat_map(Guess::notes).collect(),
    };
    if let [.., backup, Source::Cluster(_)] = parts[..] {
        chosen.take_newest_versions(history, backup.last_revision(), &guesses, choice).await?;
    }
    Ok(Chosen { sources, ..chosen })
}

/// Returns the parts of the guessed deletions that the history does not show.
///
/// A backup from before the mistake stands for all that was deleted after its end, so any gap between that backup and
/// the deletion counts. A gap after a deletion that the backup itself contains does not count.
fn blind_spots(
    guesses: &[Guess],
    choice: &Choice,
    history: History<'_, '_>,
    coverage: &Coverage,
) -> Vec<BlindSpot> {
    let deletions = || guesses.iter().map(|guess| &guess.deletion);
    let first = deletions().map(|deletion| deletion.first.revision).min().unwrap_or(0);
    let last = match (choice.since_revision, choice.time_ms) {
        // The user has asked for all deletes up to that bound, and not only for the visible ones.
        (Some(_), None) => choice.revision.unwrap_or(i64::MAX),
        _ => deletions().map(|deletion| deletion.last.revision).max().unwrap_or(0),
    };
    let mut spots = Vec::from_iter(coverage.gaps_in(first..=last).map(BlindSpot::Gap));
    if guesses.iter().any(|guess| guess.is_cut_off) {
        spots.push(BlindSpot::Start);
    }
    let reaches_cluster = matches!(history.last(), Source::Cluster(_));
    if !reaches_cluster && deletions().any(|deletion| deletion.is_inferred) {
        spots.push(BlindSpot::End);
    }
    spots
}

/// Returns a further guess for each revision that has deleted newer keys together with keys of a backup, and adds the
/// old versions of the newer keys to `facts`.
async fn guess_alongside(
    history: History<'_, '_>,
    ledger: &Ledger,
    request: &UndeleteRequest,
    guesses: &[Guess],
    facts: &mut Facts,
) -> Result<Vec<Guess>, UndoError> {
    let deletions = Vec::from_iter(guesses.iter().map(|guess| &guess.deletion));
    let mut versions = BTreeMap::new();
    let mut revisions = BTreeMap::<i64, BTreeSet<Bytes>>::new();
    for loss in continuation::lost_alongside(ledger, &facts.wanted, request, &deletions) {
        versions.insert(loss.key.clone(), loss.mod_revision);
        revisions.entry(loss.began.revision).or_default().insert(loss.key.clone());
    }
    facts.wanted.extend(history.versions(&versions).await?);
    let deletions = revisions.into_iter().map(|(revision, keys)| Deletion::at(revision, keys));
    Ok(deletions.map(Guess::related).collect())
}

impl Chosen<'_> {
    /// Gives each key that was lost after the revision `backup_end` its newest version in the history. The backup may
    /// have only an older one.
    async fn take_newest_versions(
        &mut self,
        history: History<'_, '_>,
        backup_end: i64,
        guesses: &[Guess],
        choice: &Choice,
    ) -> Result<(), UndoError> {
        let ledger = &self.survey.ledger;
        let wanted = &mut self.facts.wanted;
        let mut last = guesses.iter().map(|guess| guess.deletion.last.revision).max().unwrap_or(0);
        if let Some(again) = continuation::last_plain_loss(ledger, wanted, choice)
            && again > last.max(backup_end)
        {
            last = again;
            self.last_revision = again;
        }
        let mut losses = continuation::losses_to_undo(ledger, wanted, choice, last);
        losses.retain(|_, loss| loss.began.revision > backup_end);
        let differing = losses
            .values()
            .filter(|loss| loss.mod_revision != wanted[&loss.key].numbers.mod_revision);
        let differing = differing.map(|loss| (loss.key.clone(), loss.mod_revision)).collect();
        wanted.extend(history.versions(&differing).await?);

        self.notes.extend(gap_notes(&ledger.coverage, self.first_revision.min(backup_end + 1)));
        self.notes.extend(encryption_note(losses.values().copied(), self.first_revision));
        // If the start of the deletion is known, the values from before that start are the right ones.
        if choice.since_revision.is_none() && guesses.iter().any(|it| it.deletion.is_inferred) {
            self.blind_spots.extend(ignored_updates(losses.values().copied()));
        }

        // An inferred deletion is dated just after the backup. The history shows when it has really begun.
        let began = |Guess { deletion, .. }: &Guess| {
            let known = deletion.keys.iter().filter_map(|key| losses.get(key));
            let earliest = known.map(|loss| loss.began.revision).min();
            earliest.filter(|_| deletion.is_inferred).unwrap_or(deletion.first.revision)
        };
        self.first_revision = guesses.iter().map(began).min().unwrap_or(self.first_revision);
        self.last_revision = self.last_revision.max(self.first_revision);
        Ok(())
    }
}

/// Names the periods from the revision `since` on that no source shows.
fn gap_notes(coverage: &Coverage, since: i64) -> impl Iterator<Item = String> {
    coverage.gaps.iter().filter(move |gap| *gap.end() >= since).map(|gap| {
        format!(
            "No source has the revisions {} to {}. The plan lacks their writes, and so each key that existed only then.",
            gap.start(),
            gap.end()
        )
    })
}

/// Returns a warning if the ledger may have ignored updates of these lost objects from the revision `since` on.
fn encryption_note<'a>(losses: impl Iterator<Item = &'a Loss>, since: i64) -> Option<String> {
    losses.filter_map(|loss| loss.object.as_deref()).any(routine::may_hide_finalizers).then(|| {
        format!(
            "An encrypted update may be the start of a deletion. So encrypted objects, except for Secrets and \
             ConfigMaps, lack their updates since revision {since}."
        )
    })
}

/// Returns a blind spot if one of these lost objects may come back with an outdated value because of its encryption.
fn ignored_updates<'a>(mut losses: impl Iterator<Item = &'a Loss>) -> Option<BlindSpot> {
    let is_outdated = losses.any(|loss| loss.has_ignored_updates && loss.matters());
    is_outdated.then_some(BlindSpot::EncryptedUpdates)
}

/// Returns the `mod_revision` that each key had before its first loss.
fn versions(survey: &Survey<'_>, losses: LossSet) -> BTreeMap<Bytes, i64> {
    let first = survey.ledger.first_of_each_key(losses);
    survey.ledger.iter(&first).map(|loss| (loss.key.clone(), loss.mod_revision)).collect()
}

/// Returns the reasons why the plan must not be written, with the steps that remove them.
async fn refusal(
    cluster: Cluster<'_>,
    survey: &Survey<'_>,
    plan: &Plan,
    accident: &LossSet,
    references: &[MissingReference],
) -> Result<Option<Refusal>, UndoError> {
    if let Some(refusal) = survey.refuse_if_terminating(plan, accident).await? {
        return Ok(Some(refusal));
    }

    // Undoing a part of an accident can do harm that undoing all of it does not. If a StatefulSet comes back without
    // its PVC, its controller creates an empty PVC of the same name, and an undelete can no longer restore the old one.
    let makers = plan.objects.values().filter(|it| it.path.resource == "statefulsets");
    let makers: BTreeSet<&str> = makers.map(|object| object.path.namespace.as_str()).collect();
    let missing = survey.still_missing(plan, accident);
    let displaced =
        survey.ledger.iter(&missing).filter(|loss| is_claim(loss) && survey.is_absent(loss));
    let displaced = displaced.filter(|loss| makers.contains(loss.namespace()));
    let mut reasons: Vec<String> = displaced
        .map(|loss| {
            format!(
                "the plan lacks {}, so a StatefulSet may create an empty PVC in its place",
                text::key(&loss.key)
            )
        })
        .collect();
    let collector = stale_collector(cluster, plan, references).await?;
    let text = if collector.is_some() {
        "Restart kube-controller-manager, and go on with:"
    } else {
        "Then go on with:"
    };
    reasons.extend(collector);
    let again =
        (!accident.is_empty()).then(|| Advice::Needed(text.to_owned(), survey.undelete(accident)));
    Ok(Refusal::of(reasons, Vec::from_iter(again)))
}

fn is_claim(loss: &Loss) -> bool {
    loss.object.as_ref().is_some_and(|it| matches!(it.details, Details::Claim { .. }))
}

/// Returns the user's options for lost keys that a client has created anew. An undelete never replaces a key, because
/// only the user knows whether the old or the new version is right.
fn conflicts(survey: &Survey<'_>, plan: &Plan, accident: &LossSet) -> Vec<Advice> {
    let taken = plan.skipped.iter().filter(|(_, why)| *why == Obstacle::Exists);
    let taken: BTreeSet<&Bytes> = taken.map(|(change, _)| &change.key).collect();
    let ledger = &survey.ledger;
    let mut losses = ledger.first_of_each_key(accident.clone());
    losses.retain(|position| taken.contains(&ledger.losses[*position].key));
    if losses.is_empty() {
        return Vec::new();
    }
    let keys = counted(losses.len() as u64, "key", "keys");
    let mut advice = vec![Advice::Text(format!(
        "A client, such as a GitOps tool, has created {keys} anew. Keep the new versions, or pause that client."
    ))];

    // A revert can swap plain data in place. It must not do so for an owner, a PVC, a volume or a Service, because
    // controllers would see only an update, and never clean up after the new object: its pods would keep running, for
    // example. The user must delete such an object through the API server, and then undelete the old one.
    let needs_deletion = |object: &Object| {
        order::is_likely_owner(object)
            || matches!(
                object.details,
                Details::Claim { .. } | Details::Volume { .. } | Details::Service { .. }
            )
    };
    let replaceable = losses
        .iter()
        .filter(|it| !ledger.losses[**it].object.as_deref().is_some_and(needs_deletion));
    let text =
        "To replace new data by the old, run this, and then restart the programs that use it:";
    let steps = survey.reverts(&replaceable.copied().take(KEYS_MAX).collect());
    advice.extend(steps.map(|step| Advice::Optional(text.to_owned(), step)));
    if ledger.iter(&losses).any(is_claim) {
        advice.push(Advice::Text(
            "A new PVC has another volume. Save its data before you delete it.".to_owned(),
        ));
    }
    let text = "To get any other old version back, delete the new one, and run";
    advice.push(Advice::Optional(text.to_owned(), survey.undelete(accident)));
    advice
}
