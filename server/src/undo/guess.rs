//! Guesses the deletion that a user means, and reads the keys as they were just before it.
//!
//! Usually the guess is the latest deletion in the source's history, as `deletion` defines it. But a snapshot is often
//! older than the mistake, and an archive may lag. Then the guess is the set of keys that the source has at its end and
//! that the cluster no longer has. A key that was created again meanwhile also counts as deleted. Otherwise a command
//! that is repeated after an undo would find nothing there, and bring back an older deletion instead.
//!
//! A backup knows nothing of the keys that were created after its end. So the latest deletion in the cluster's history
//! that has taken one of the guessed keys is a second guess, and the command undoes both. A deletion of other keys may
//! have been deliberate. It is the guess only if the backup offers none, and no compaction can hide the real mistake.
//!
//! If the cluster has deleted none of a snapshot's selected keys since, and the snapshot contains a
//! deletion, the plan undoes that one. If a key of that deletion was created anew and deleted
//! again, the plan also has that later deletion. A user leaves it out by choosing the first one
//! with `--revision`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use quorate_backup::archive::{Event, time_text};
use quorate_base::text::{self, counted};
use quorate_logic::mvcc::stored::KeyValue;

use super::cluster::{Leases, get};
use super::deletion::{Choice, Deletion, Finder, Moment, Track};
use super::history::{History, describe_gap};
use super::kubernetes::{Object, rules};
use super::plan::{Facts, objects_in};
use super::source::{Source, TIME_NEEDS_ARCHIVE};
use super::{Cluster, Selection, State, UndeleteRequest, UndoError};

const ENCRYPTED_NAMESPACE: &str = "the API server encrypts namespaces, so the start of the deletion is invisible; find it \
    with `quorate snapshot history`, and give it with --since-revision";

pub(super) struct Guess {
    pub(super) deletion: Deletion,
    /// Whether a compaction has removed the first deletes.
    pub(super) is_cut_off: bool,
    /// Sentences about the deletion.
    notes: Vec<String>,
    /// As [`Track::earlier`].
    earlier: VecDeque<(Moment, usize)>,
    /// Sentences about the source.
    source_notes: Vec<String>,
}

impl Guess {
    fn new(deletion: Deletion, notes: Vec<String>, earlier: VecDeque<(Moment, usize)>) -> Self {
        Self { deletion, is_cut_off: false, notes, earlier, source_notes: Vec::new() }
    }

    /// Returns the guess for a deletion in the cluster's history that has also taken keys of a backup's guess.
    pub(super) fn related(deletion: Deletion) -> Self {
        let note = format!(
            "The plan also has all keys of the cluster's deletion that began at {}.",
            when(deletion.first)
        );
        Self::new(deletion, vec![note], VecDeque::new())
    }

    /// Returns the sentences about the deletion, the earlier deletions and the source.
    pub(super) fn notes(&self) -> impl Iterator<Item = String> {
        let earlier = self.earlier.iter().copied().map(describe_earlier);
        self.notes.iter().cloned().chain(earlier).chain(self.source_notes.iter().cloned())
    }
}

/// The result of searching one source, whose history begins with the revision `oldest`.
enum Search {
    Found {
        guess: Box<Guess>,
        oldest: i64,
    },
    /// `is_cut_off` is set if a deletion was under way at `oldest`.
    Nothing {
        oldest: i64,
        is_cut_off: bool,
    },
    /// The source has a deletion, but its start is invisible.
    EncryptedNamespace,
}

/// Guesses one or two deletions, and adds the old versions of their keys to `facts`. `sources` has the newest source
/// first.
///
/// # Errors
/// [`UndoError::Refused`] if no source has such a deletion, and the cluster has none either or has compacted revisions
/// after the backup.
pub(super) async fn guess(
    cluster: Cluster<'_>,
    sources: &[Source<'_>],
    selection: &Selection,
    request: &UndeleteRequest,
    facts: &mut Facts,
) -> Result<Vec<Guess>, UndoError> {
    let saved = guess_in_sources(cluster, sources, selection, request, facts).await;
    // Only an archive has times, so a time cannot choose a deletion in the cluster's history.
    let is_continued =
        |backup: &&Source<'_>| backup.is_continued_by(cluster) && request.choice.time_ms.is_none();
    let Some(backup) = sources.first().filter(is_continued) else { return Ok(vec![saved?]) };
    let end = backup.last_revision();
    let oldest = cluster.oldest_revision().await?;
    let has_gap = oldest > end;
    if !has_gap && matches!(backup, Source::Archive(_)) {
        // `search_beyond` has already joined the archive to the cluster.
        return Ok(vec![saved?]);
    }

    // Search the backup and the cluster as one history. If a compaction has left a gap between them, search only the
    // cluster, because a gap does not show which of its deletes belong together.
    let own = Source::Cluster(cluster);
    let parts = [backup, &own];
    let history = History(if has_gap { &parts[1..] } else { &parts[..] });
    let (saved, later) = match saved {
        Ok(mut saved) => {
            let related = search_related(history, selection, request, &saved.deletion).await?;
            let Some(related) = related.filter(|related| related.last.revision > end) else {
                return Ok(vec![saved]);
            };
            // A loop of deletes may have begun within the backup. Do not offer its first part as an earlier deletion.
            saved.earlier.retain(|(first, _)| first.revision < related.first.revision);
            (Some(saved), Guess::related(related))
        }
        // The mistake may lie in the gap, so the cluster's latest deletion may be an unrelated one.
        Err(UndoError::Refused(reason)) if has_gap => {
            let mut reason = format!("{reason}; {}", describe_gap(&(end + 1..=oldest)));
            if let Search::Found { guess: later, .. } =
                search(cluster, history, selection, request).await?
            {
                let began = when(later.deletion.first);
                reason +=
                    &format!("; to undo the later deletion that began at {began}, omit --source");
            }
            return Err(UndoError::Refused(reason));
        }
        Err(UndoError::Refused(reason)) => {
            match search(cluster, history, selection, request).await? {
                Search::Found { guess: later, .. } if later.deletion.last.revision > end => {
                    (None, Guess { source_notes: backup.notes(cluster), ..*later })
                }
                _ => return Err(UndoError::Refused(reason)),
            }
        }
        Err(error) => return Err(error),
    };
    let source = history.source_of(later.deletion.first.revision - 1);
    read_old_versions(cluster, source, selection, &later.deletion, facts).await?;
    Ok(saved.into_iter().chain([later]).collect())
}

/// Returns the latest deletion in a history that has taken a key of `saved`, the backup's guess. Prefers a deliberate
/// deletion to a routine one.
async fn search_related(
    history: History<'_, '_>,
    selection: &Selection,
    request: &UndeleteRequest,
    saved: &Deletion,
) -> Result<Option<Deletion>, UndoError> {
    let UndeleteRequest { choice, root, .. } = request;
    let rank = |deletion: &Deletion| (!deletion.is_routine, deletion.first.revision);
    let mut related: Option<Deletion> = None;
    let mut consider = |deletion: Deletion| {
        // With `--since-revision`, the user has declared that all later deletes belong together.
        let is_declared = choice.since_revision.is_some() && !deletion.is_routine;
        let is_related = is_declared || deletion.shares_key_with(saved);
        if is_related && related.as_ref().is_none_or(|best| rank(best) < rank(&deletion)) {
            related = Some(deletion);
        }
    };
    let mut finder = Finder::new(root, *choice);
    let mut take = |event: Event| {
        finder.push(&event);
        finder.take_replaced().for_each(&mut consider);
    };
    let oldest = history.read(selection, &mut take).await?.oldest;
    finder.finish_revision();
    let replaced = finder.take_replaced();
    replaced.chain(finder.deliberate.latest).chain(finder.routine.latest).for_each(consider);

    // The old versions come from just before the deletion, so the history must show its start.
    let hides_start = finder.has_encrypted_namespace && choice.since_revision.is_none();
    Ok(related.filter(|found| !hides_start && !found.is_cut_off && found.first.revision > oldest))
}

/// Guesses the deletion in the first source that has one.
async fn guess_in_sources(
    cluster: Cluster<'_>,
    sources: &[Source<'_>],
    selection: &Selection,
    request: &UndeleteRequest,
    facts: &mut Facts,
) -> Result<Guess, UndoError> {
    let own = Source::Cluster(cluster);
    // An archive may consist of several stretches without holes. Search an older stretch only if the newer ones have no
    // deletion.
    let mut reason = "the archive begins after that time".to_owned();
    for source in sources {
        match (source, request.choice.time_ms) {
            (Source::Archive(stretch), Some(time_ms)) if stretch.first_ms() > time_ms => continue,
            (Source::Archive(_), _) | (_, None) => {}
            _ => return Err(UndoError::Refused(TIME_NEEDS_ARCHIVE.to_owned())),
        }
        let parts = [source, &own];
        let mut history = History(&parts[..1]);
        let mut found = search(cluster, history, selection, request).await?;
        if let Some(later) =
            search_beyond(cluster, History(&parts), selection, request, &found).await?
        {
            found = later;
            history = History(&parts);
        }
        match found {
            Search::Found { guess: found, oldest } => {
                // An older stretch of an archive may be of another cluster than the newest one.
                source.check_cluster(cluster, &request.source_clusters)?;
                let deletion = &found.deletion;
                let before = history.source_of(deletion.first.revision - 1);
                read_old_versions(cluster, before, selection, deletion, facts).await?;
                let is_cut_off = request.choice.since_revision.is_none()
                    && follows_compacted_delete(
                        history,
                        oldest,
                        selection,
                        &request.root,
                        deletion,
                    )
                    .await?;
                return Ok(Guess {
                    is_cut_off,
                    source_notes: history.last().notes(cluster),
                    ..*found
                });
            }
            Search::EncryptedNamespace => {
                return Err(UndoError::Refused(ENCRYPTED_NAMESPACE.to_owned()));
            }
            Search::Nothing { oldest, is_cut_off: true } => {
                reason = format!(
                    "the deletion began before revision {oldest}, with which the history begins"
                );
            }
            Search::Nothing { oldest, .. } => {
                reason = format!(
                    "found no such deletion in the history, which begins with revision {oldest}"
                );
            }
        }
    }
    Err(UndoError::Refused(format!("{reason}; {}", remedy(selection))))
}

/// Returns the advice for a selection without a deletion.
pub(super) fn remedy(selection: &Selection) -> String {
    let check = match selection {
        Selection::Namespaces { names, .. } => {
            let names = Vec::from_iter(names.iter().map(|name| text::key(name.as_bytes())));
            format!("check the name {} and --etcd-prefix", names.join(", "))
        }
        Selection::Prefix(prefix) if prefix.is_empty() => "check --endpoints".to_owned(),
        _ => format!("check the key {} and --prefix", text::key(&selection.span().0)),
    };
    format!("{check}, or name an older archive or snapshot with --source")
}

/// Whether a compaction has cut off the first deletes of the guessed deletion.
///
/// Suppose that a script deletes keys in a loop, and the cluster compacts in the middle of it. The guess then has only
/// the later keys, and the command would bring these back and succeed. One trace remains, because a watch can still
/// read the events of the compacted revision itself. If that revision is a delete in the selection, and the guess
/// follows it with no pause and no ordinary write in between, the loop began before the history.
///
/// The compacted revision may also be another client's write in the middle of the loop, which leaves no trace at all. So
/// a series of deletes that follows the compaction in the same way counts as cut off too.
///
/// A snapshot or an archive's first base from after such a compaction lacks the same deletes as the cluster.
async fn follows_compacted_delete(
    history: History<'_, '_>,
    oldest: i64,
    selection: &Selection,
    root: &str,
    deletion: &Deletion,
) -> Result<bool, UndoError> {
    let first = deletion.first;
    let is_close = first.closely_follows(Moment { revision: oldest, time_ms: None });
    // The compaction precedes the archive's first time, so a pause after that time is a pause after the compaction.
    let follows_pause = matches!(history.0[0], Source::Archive(stretch)
        if !first.closely_follows(Moment { revision: oldest, time_ms: Some(stretch.first_ms()) }));
    if deletion.is_inferred || !deletion.namespaces.is_empty() || !is_close || follows_pause {
        return Ok(false);
    }
    let mut events = Vec::new();
    let mut take = |event: Event| {
        let is_use = event.version.as_ref().is_some_and(|it| {
            it.numbers.version == 1 || Object::read(root, &it.key, &it.value).is_none()
        });
        events.extend((is_use || event.version.is_none()).then_some((event.revision, is_use)));
    };
    match history.0 {
        [Source::Cluster(cluster)] => {
            cluster.watch(selection, oldest..=first.revision, &mut take).await?;
        }
        _ => history.read(selection, &mut take).await.map(drop)?,
    }
    events.retain(|(revision, _)| (oldest..=first.revision).contains(revision));
    let is_series = oldest > 1 && deletion.last.revision > first.revision;
    let follows_delete = events == [(oldest, false), (first.revision, false)];
    Ok(follows_delete || is_series && events == [(first.revision, false)])
}

/// Searches the archive and the cluster as one history, for a deletion that goes on or begins after the archive's end.
///
/// If the archiver has stopped or lags, the latest deletion in the archive may be an older one of the same key, with an
/// older value. The cluster's own history has the right one, provided that it is the same cluster and has not compacted
/// past the archive's end. Returns `None` if `archived`, the result from the archive alone, should stand.
async fn search_beyond(
    cluster: Cluster<'_>,
    joined: History<'_, '_>,
    selection: &Selection,
    request: &UndeleteRequest,
    archived: &Search,
) -> Result<Option<Search>, UndoError> {
    let source = joined.0[0];
    let end = source.last_revision();
    let is_own_archive = matches!(source, Source::Archive(_)) && source.is_continued_by(cluster);
    let lags = is_own_archive && end < cluster.revision;
    if !lags || request.choice.time_ms.is_some() || cluster.oldest_revision().await? > end {
        return Ok(None);
    }
    let own = search(cluster, joined, selection, request).await?;
    let deletion = match &own {
        Search::Found { guess, .. } => &guess.deletion,
        Search::Nothing { .. } => return Ok(None),
        Search::EncryptedNamespace => return Ok(Some(own)),
    };
    let is_relevant = !deletion.is_routine || matches!(archived, Search::Nothing { .. });
    let is_later = deletion.last.revision > end;
    Ok((is_relevant && is_later).then_some(own))
}

/// Searches one history for the deletion that the user has asked for.
async fn search(
    cluster: Cluster<'_>,
    history: History<'_, '_>,
    selection: &Selection,
    request: &UndeleteRequest,
) -> Result<Search, UndoError> {
    let UndeleteRequest { choice, root, .. } = request;
    let source = history.last();
    let end = source.last_revision();
    let mut finder = Finder::new(root, *choice);
    let oldest = history.read(selection, &mut |event| finder.push(&event)).await?.oldest;
    finder.finish_revision();
    let Track { latest, mut earlier, .. } = choose_track(cluster, &mut finder, choice).await?;

    // The mistake may have happened after the backup ended. So look for keys that the backup has and the cluster lacks,
    // and prefer them, because their deletion is later than any deletion in the backup. If the backup is of another
    // cluster, missing keys prove little: compare then only if the backup has no deletion of its own.
    let is_foreign = !source.is_continued_by(cluster);
    let is_admitted = choice.time_ms.is_none()
        && choice.admits(Moment { revision: end + 1, time_ms: None })
        && choice.since_revision.is_none_or(|since| since > end);
    let is_comparable = !matches!(source, Source::Cluster(_)) && (latest.is_none() || !is_foreign);
    if is_admitted && is_comparable {
        let keys = vanished(cluster, selection, root, &finder).await?;
        let is_deliberate = keys.iter().any(|key| !finder.live[key].is_routine);
        if is_deliberate || (latest.is_none() && !keys.is_empty()) {
            let notes = vec![format!(
                "The source ends with revision {end}, before the deletion. The plan has all its keys that were deleted \
                 since, with their newest known values."
            )];
            if let Some(latest) = latest.filter(|it| !it.is_cut_off) {
                earlier.push_front((latest.first, latest.keys.len()));
            }
            let mut deletion = Deletion::after(end, keys);
            deletion.is_routine = !is_deliberate;
            return Ok(Search::Found {
                guess: Box::new(Guess::new(deletion, notes, earlier)),
                oldest,
            });
        }
    }

    match latest {
        Some(_) if finder.has_encrypted_namespace && choice.since_revision.is_none() => {
            Ok(Search::EncryptedNamespace)
        }
        Some(deletion) if !deletion.is_cut_off && deletion.first.revision > oldest => {
            let notes = describe(&deletion, oldest);
            Ok(Search::Found { guess: Box::new(Guess::new(deletion, notes, earlier)), oldest })
        }
        other => Ok(Search::Nothing { oldest, is_cut_off: other.is_some() }),
    }
}

/// Chooses between the latest deliberate deletion and the latest routine one.
///
/// The deliberate deletion usually wins, so that an expired key does not hide the mistake. The routine deletion wins:
///
/// - if there is no deliberate one;
/// - if it is later, and the user has named its revision;
/// - if it is later, and one of its leases still exists. Its keys then did not expire, so a client has deleted them.
async fn choose_track(
    cluster: Cluster<'_>,
    finder: &mut Finder,
    choice: &Choice,
) -> Result<Track, UndoError> {
    let mut is_routine = finder.deliberate.latest.is_none();
    if let Some((routine, deliberate)) =
        finder.routine.latest.as_ref().zip(finder.deliberate.latest.as_ref())
        && routine.first.revision > deliberate.last.revision
    {
        is_routine = choice.revision == Some(routine.first.revision);
        for lease in &routine.leases {
            is_routine = is_routine || Leases::default().exists(cluster.client, *lease).await?;
        }
        // If the routine deletion wins, the output must still offer the deliberate one as an earlier deletion.
        if !deliberate.is_cut_off {
            let at = finder
                .routine
                .earlier
                .partition_point(|(it, _)| it.revision > deliberate.first.revision);
            finder.routine.earlier.insert(at, (deliberate.first, deliberate.keys.len()));
        }
    }
    Ok(std::mem::take(if is_routine { &mut finder.routine } else { &mut finder.deliberate }))
}

/// Returns the keys that were alive at the end of a backup, and that the cluster has deleted since. That includes keys
/// that terminate now, and keys that were deleted and created again.
async fn vanished(
    cluster: Cluster<'_>,
    selection: &Selection,
    root: &str,
    finder: &Finder,
) -> Result<BTreeSet<Bytes>, UndoError> {
    let alive = finder.live.iter().filter(|(key, mark)| !finder.is_doomed(key, mark));
    let mut keys: BTreeSet<Bytes> = alive.map(|(key, _)| key.clone()).collect();
    let take = |current: KeyValue| {
        let created = finder.live.get(&current.key).map(|mark| mark.create_revision);
        let is_terminating =
            Object::read(root, &current.key, &current.value).is_some_and(|it| it.is_terminating);
        if created == Some(current.numbers.create_revision) && !is_terminating {
            keys.remove(&current.key);
        }
    };
    cluster.visit(selection, 0, take).await?;
    Ok(keys)
}

fn when(moment: Moment) -> String {
    let time = moment.time_ms.map(|time_ms| format!(" ({})", time_text(time_ms)));
    format!("revision {}{}", moment.revision, time.unwrap_or_default())
}

fn describe(deletion: &Deletion, oldest: i64) -> Vec<String> {
    let mut notes = vec![format!("The deletion began at {}.", when(deletion.first))];
    let is_series = deletion.last.revision > deletion.first.revision;
    let is_near_start = deletion.first.closely_follows(Moment { revision: oldest, time_ms: None });
    if is_series && is_near_start && oldest > 1 {
        notes.push(format!(
            "The history begins only with revision {oldest}, so it may lack the first deletes. --source names an archive."
        ));
    }
    notes
}

fn describe_earlier((first, keys): (Moment, usize)) -> String {
    let revision = first.revision;
    format!(
        "An earlier deletion of {} began at {}. --revision {revision} chooses it, and --since-revision {revision} \
         adds it, but takes all keys from before that revision.",
        counted(keys as u64, "key", "keys"),
        when(first),
    )
}

/// Adds the versions from just before a deletion to `facts`.
async fn read_old_versions(
    cluster: Cluster<'_>,
    source: &Source<'_>,
    selection: &Selection,
    deletion: &Deletion,
    facts: &mut Facts,
) -> Result<(), UndoError> {
    let root = &facts.root;
    let revision = deletion.first.revision - 1;
    facts.wanted.extend(source.state(selection, revision, |kv| deletion.contains(&kv.key)).await?);

    // If the user has selected an owner, the garbage collector has also deleted its dependents, whose keys lie outside
    // the selection. Bring them back too, or the owner's controller would create new, empty ones. An encrypted object
    // does not show its owner, so a missing one only gets a warning. A whole namespace has its dependents already.
    if deletion.namespaces.is_empty() && !matches!(selection, Selection::Namespaces { .. }) {
        for (key, version) in dependents(source, root, &facts.wanted, revision).await? {
            if !Object::read(root, &key, &version.value).is_some_and(|it| it.is_encrypted()) {
                facts.wanted.insert(key, version);
            } else if !facts.suspects.contains(&key) && get(cluster.client, &key).await?.is_none() {
                facts.suspects.push(key);
            }
        }
    }
    Ok(())
}

/// Returns the further objects that the wanted objects owned in their namespaces, directly or through others.
///
/// Also returns all encrypted objects there, because their owners are unknown.
async fn dependents(
    source: &Source<'_>,
    root: &str,
    wanted: &State,
    revision: i64,
) -> Result<State, UndoError> {
    let owners = objects_in(root, wanted);
    let mut namespaces = BTreeMap::<String, BTreeSet<String>>::new();
    for namespace in owners.values().filter_map(|object| object.path.scope()) {
        namespaces.entry(namespace.root).or_default().insert(namespace.name);
    }
    let mut candidates = State::new();
    for (root, names) in namespaces {
        let is_owned = |kv: &KeyValue| {
            let object = Object::read(&root, &kv.key, &kv.value);
            !wanted.contains_key(&kv.key)
                && object.is_some_and(|it| it.is_encrypted() || !it.owners.is_empty())
        };
        let selection = Selection::Namespaces { root: root.clone(), names };
        candidates.extend(source.state(&selection, revision, is_owned).await?);
    }

    // Each round takes one generation of dependents out of `rest`. The objects that remain belong to other owners.
    let mut rest = objects_in(root, &candidates);
    let mut generation = owners;
    while !generation.is_empty() {
        let uids = rules::by_uid(&generation);
        let is_child = |_: &Bytes, it: &mut Object| {
            it.owners.iter().any(|it| uids.contains_key(it.uid.as_str()))
        };
        let children = rest.extract_if(.., is_child).collect();
        generation = children;
    }
    candidates.retain(|key, _| rest.get(key).is_none_or(|object| object.is_encrypted()));
    Ok(candidates)
}
