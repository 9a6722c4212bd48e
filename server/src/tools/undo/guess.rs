//! Guesses the deletion that a user means, and reads the keys as they were just before it.
//!
//! A snapshot is usually older than the deletion, and an archive may lag. Then the deletion is the difference between
//! the source's last state and the cluster. A key that was created again counts as deleted, so a repeated command
//! chooses the same deletion.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::cluster::{Leases, get};
use super::deletion::{Choice, Deletion, Finder, Moment, Track};
use super::history::History;
use super::kubernetes::{Object, rules};
use super::plan::{Facts, objects_in};
use super::source::{Source, TIME_NEEDS_ARCHIVE};
use super::{Cluster, Selection, State, UndeleteRequest, UndoError};
use crate::logic::mvcc::stored::KeyValue;
use crate::text::{self, counted};
use crate::tools::backup::archive::{Event, time_text};

pub(super) struct Guess {
    pub(super) deletion: Deletion,
    /// Sentences about the source and the deletion.
    pub(super) notes: Vec<String>,
    /// Whether a compaction has removed the first deletes.
    pub(super) is_cut_off: bool,
}

/// The result of searching one source.
enum Search {
    Found {
        deletion: Box<Deletion>,
        notes: Vec<String>,
    },
    /// `is_cut_off` is set if a deletion was under way at `oldest`.
    Nothing {
        oldest: i64,
        is_cut_off: bool,
    },
}

/// Adds the old versions to `facts`. The newest source comes first.
///
/// # Errors
/// [`UndoError::Refused`] if no source has such a deletion.
pub(super) async fn guess(
    cluster: Cluster<'_>,
    sources: &[Source<'_>],
    selection: &Selection,
    request: &UndeleteRequest,
    facts: &mut Facts,
) -> Result<Guess, UndoError> {
    let own = Source::Cluster(cluster);
    // An older stretch of an archive counts only if the newer ones have no deletion.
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
            Search::Found { deletion, mut notes } => {
                notes.extend(history.last().notes(cluster));
                let source = history.source_of(deletion.first.revision - 1);
                gather(cluster, source, selection, &deletion, facts).await?;
                let is_guessed_alone =
                    request.backup.is_none() && request.choice.since_revision.is_none();
                let is_cut_off = is_guessed_alone
                    && follows_compacted_delete(cluster, selection, &request.root, &deletion)
                        .await?;
                return Ok(Guess { deletion: *deletion, notes, is_cut_off });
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
        _ => format!("check the key {} and --prefix", text::key(&selection.span().0)),
    };
    format!("{check}, or name an older archive or snapshot with --source")
}

/// Whether a series of deletes was under way at the cluster's oldest revision. A compaction keeps the events of that revision.
async fn follows_compacted_delete(
    cluster: Cluster<'_>,
    selection: &Selection,
    root: &str,
    deletion: &Deletion,
) -> Result<bool, UndoError> {
    let oldest = cluster.oldest_revision().await?;
    let first = deletion.first;
    if !deletion.namespaces.is_empty()
        || !first.closely_follows(Moment { revision: oldest, time_ms: None })
    {
        return Ok(false);
    }
    let mut events = Vec::new();
    let mut take = |event: Event| {
        let is_use = event.version.as_ref().is_some_and(|it| {
            it.numbers.version == 1 || Object::read(root, &it.key, &it.value).is_none()
        });
        events.extend((is_use || event.version.is_none()).then_some((event.revision, is_use)));
    };
    cluster.watch(selection, oldest..=first.revision, &mut take).await?;
    Ok(events == [(oldest, false), (first.revision, false)])
}

/// Returns a deletion that an archive lacks in part or whole, if its own cluster still has the revisions since.
async fn search_beyond(
    cluster: Cluster<'_>,
    joined: History<'_, '_>,
    selection: &Selection,
    request: &UndeleteRequest,
    archived: &Search,
) -> Result<Option<Search>, UndoError> {
    let source = joined.0[0];
    let end = source.last_revision();
    let lags = source.cluster_id() == Some(cluster.id) && end < cluster.revision;
    if !lags || request.choice.time_ms.is_some() || cluster.oldest_revision().await? > end {
        return Ok(None);
    }
    let own = search(cluster, joined, selection, request).await?;
    let Search::Found { deletion, .. } = &own else { return Ok(None) };
    let is_relevant = !deletion.is_routine || matches!(archived, Search::Nothing { .. });
    let is_later = deletion.last.revision > end;
    Ok((is_relevant && is_later).then_some(own))
}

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
    let Track { latest, mut earlier } = take_track(cluster, &mut finder, choice).await?;

    // A deletion after the end of a backup is later than any deletion in it. Another cluster lacks keys for other reasons.
    let is_foreign = source.cluster_id().is_some_and(|id| id != cluster.id);
    let is_admitted = choice.time_ms.is_none()
        && choice.admits(Moment { revision: end + 1, time_ms: None })
        && choice.since_revision.is_none_or(|since| since > end);
    let is_comparable = !matches!(source, Source::Cluster(_)) && (latest.is_none() || !is_foreign);
    if is_admitted && is_comparable {
        let keys = vanished(cluster, selection, root, &finder).await?;
        let is_deliberate = keys.iter().any(|key| !finder.live[key].is_routine);
        if is_deliberate || (latest.is_none() && !keys.is_empty()) {
            let mut notes = vec![format!(
                "The source ends with revision {end}, before the deletion. The plan has all keys that were deleted \
                 since, with their values of that revision."
            )];
            if let Some(latest) = latest.filter(|it| !it.is_cut_off) {
                earlier.push_front((latest.first, latest.keys.len()));
            }
            notes.extend(earlier.into_iter().map(describe_earlier));
            return Ok(Search::Found { deletion: Box::new(Deletion::after(end, keys)), notes });
        }
    }

    match latest {
        Some(_) if finder.has_encrypted_namespace && choice.since_revision.is_none() => Err(UndoError::Refused(
            "the API server encrypts namespaces, so the start of the deletion is invisible; find it with `quorate \
             snapshot history`, and give it with --since-revision"
                .to_owned(),
        )),
        Some(deletion) if !deletion.is_cut_off && deletion.first.revision > oldest => {
            let mut notes = describe(&deletion, oldest);
            notes.extend(earlier.into_iter().map(describe_earlier));
            Ok(Search::Found { deletion: Box::new(deletion), notes })
        }
        other => Ok(Search::Nothing { oldest, is_cut_off: other.is_some() }),
    }
}

/// A routine deletion counts if there is no other. A later one also counts if the user names it, or if its lease lives.
async fn take_track(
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

/// Returns the keys that were alive at the end of a backup, and that the cluster has deleted since.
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

async fn gather(
    cluster: Cluster<'_>,
    source: &Source<'_>,
    selection: &Selection,
    deletion: &Deletion,
    facts: &mut Facts,
) -> Result<(), UndoError> {
    let root = &facts.root;
    let revision = deletion.first.revision - 1;
    facts.wanted.extend(source.state(selection, revision, |kv| deletion.contains(&kv.key)).await?);

    // The garbage collector has deleted the dependents of an owner, also outside the selection.
    if deletion.namespaces.is_empty() && !matches!(selection, Selection::Namespaces { .. }) {
        for (key, version) in dependents(source, root, &facts.wanted, revision).await? {
            if !Object::read(root, &key, &version.value).is_some_and(|it| it.is_encrypted()) {
                facts.wanted.insert(key, version);
            } else if get(cluster.client, &key).await?.is_none() {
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

    // Each round adds one generation.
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
