//! Plans an undelete: finds the deletion, reads the keys as they were just before it, and gathers the facts.
//!
//! A snapshot is usually older than the deletion, and an archive may lag. Then the deletion is the difference between
//! the source's last state and the cluster. A key that was created again counts as deleted, so a repeated command
//! chooses the same deletion.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::cluster::{Leases, get};
use super::deletion::{Choice, Deletion, Finder, Moment, Track};
use super::kubernetes::{Object, rules};
use super::plan::{Facts, Plan, objects_in, plan};
use super::source::{Source, TIME_NEEDS_ARCHIVE};
use super::{Backup, Cluster, Selection, State, UndoError, facts, remember};
use crate::backup::archive::time_text;
use crate::client::FailoverClient;
use crate::mvcc::stored::KeyValue;
use crate::text::counted;

pub(crate) struct UndeleteRequest {
    pub(crate) selection: Selection,
    pub(crate) choice: Choice,
    /// The `--etcd-prefix` of Kubernetes.
    pub(crate) root: String,
    /// `None` stands for the cluster's history.
    pub(crate) backup: Option<Backup>,
}

pub(crate) struct Undelete {
    /// The revision at which the deletion began. The keys come from the revision before it.
    pub(crate) first_revision: i64,
    pub(crate) last_revision: i64,
    /// Sentences about the source and the deletion.
    pub(crate) notes: Vec<String>,
    pub(crate) plan: Plan,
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

/// # Errors
/// [`UndoError::Refused`] if the source has no such deletion, or if the deletion has not ended.
pub(crate) async fn plan_undelete(
    client: &FailoverClient,
    request: &UndeleteRequest,
) -> Result<Undelete, UndoError> {
    let (probe_key, _) = request.selection.span();
    let cluster = Cluster::open(client, &probe_key).await?;
    let catalog;
    let mut sources = match &request.backup {
        Some(Backup::Archive(archive, timeline)) => {
            catalog = archive.catalog().await?;
            let mut stretches = archive.stretches(&catalog, *timeline).await?;
            stretches.retain(|it| request.choice.time_ms.is_none_or(|time| it.first_ms() <= time));
            stretches.into_iter().map(Source::Archive).collect()
        }
        _ if request.choice.time_ms.is_some() => {
            return Err(UndoError::Refused(TIME_NEEDS_ARCHIVE.to_owned()));
        }
        Some(Backup::Snapshot(snapshot)) => vec![Source::Snapshot(snapshot)],
        None => vec![Source::Cluster(cluster)],
    };

    // An older stretch of an archive counts only if the newer ones have no deletion.
    let mut reason = "the archive begins after that time".to_owned();
    for source in &mut sources {
        let mut found = search(cluster, source, request).await?;
        if let Some(later) = search_beyond(cluster, source, request, &found).await? {
            found = later;
            *source = Source::Cluster(cluster);
        }
        match found {
            Search::Found { deletion, mut notes } => {
                notes.extend(source.notes(cluster));
                let plan = plan(&gather(cluster, source, request, &deletion).await?)?;
                let first_revision = deletion.first.revision;
                return Ok(Undelete {
                    first_revision,
                    last_revision: deletion.last.revision,
                    notes,
                    plan,
                });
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
    let remedy = match request.selection {
        Selection::Namespaces { .. } => "check the name and --etcd-prefix",
        _ => "check the key and --prefix",
    };
    Err(UndoError::Refused(format!(
        "{reason}; {remedy}, or name an older archive or snapshot with --source"
    )))
}

/// Returns a deletion that an archive lacks in part or whole, if its own cluster still has the revisions since.
async fn search_beyond(
    cluster: Cluster<'_>,
    source: &Source<'_>,
    request: &UndeleteRequest,
    archived: &Search,
) -> Result<Option<Search>, UndoError> {
    let end = source.last_revision();
    let lags = source.cluster_id() == Some(cluster.id) && end < cluster.revision;
    if !lags || request.choice.time_ms.is_some() || cluster.oldest_revision().await? > end {
        return Ok(None);
    }
    let own = search(cluster, &Source::Cluster(cluster), request).await?;
    let Search::Found { deletion, .. } = &own else { return Ok(None) };
    let is_relevant = !deletion.is_routine || matches!(archived, Search::Nothing { .. });
    let is_later = deletion.last.revision > end;
    Ok((is_relevant && is_later).then_some(own))
}

async fn search(
    cluster: Cluster<'_>,
    source: &Source<'_>,
    request: &UndeleteRequest,
) -> Result<Search, UndoError> {
    let UndeleteRequest { selection, choice, root, .. } = request;
    let end = source.last_revision();
    let mut finder = Finder::new(root, *choice);
    let oldest = source.history(selection, end, &mut |event| finder.push(&event)).await?;
    finder.finish_revision();
    let Track { latest, mut earlier } = take_track(cluster, &mut finder, choice).await?;

    // A deletion after the end of a backup is later than any deletion in it. Another cluster lacks keys for other reasons.
    let is_foreign = source.cluster_id().is_some_and(|id| id != cluster.id);
    let is_admitted = choice.time_ms.is_none()
        && choice.admits(Moment { revision: end + 1, time_ms: None })
        && choice.since_revision.is_none_or(|since| since > end);
    let is_comparable = !matches!(source, Source::Cluster(_)) && (latest.is_none() || !is_foreign);
    if is_admitted && is_comparable {
        let keys = vanished(cluster, selection, &finder).await?;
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
    finder: &Finder,
) -> Result<BTreeSet<Bytes>, UndoError> {
    let alive = finder.live.iter().filter(|(key, mark)| !finder.is_doomed(key, mark));
    let mut keys: BTreeSet<Bytes> = alive.map(|(key, _)| key.clone()).collect();
    let take = |current: KeyValue| {
        let created = finder.live.get(&current.key).map(|mark| mark.create_revision);
        if created == Some(current.numbers.create_revision) {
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
    request: &UndeleteRequest,
    deletion: &Deletion,
) -> Result<Facts, UndoError> {
    let UndeleteRequest { selection, root, .. } = request;
    let revision = deletion.first.revision - 1;
    let wanted = source.state(selection, revision, |kv| deletion.contains(&kv.key)).await?;
    let mut facts = Facts { root: root.clone(), wanted, ..Facts::default() };
    let take = |current: KeyValue| {
        if facts.wanted.contains_key(&current.key) {
            remember(&mut facts.current, &current);
        }
    };
    cluster.visit(selection, 0, take).await?;

    // The garbage collector has deleted the dependents of an owner, also outside the selection.
    if deletion.namespaces.is_empty() && !matches!(selection, Selection::Namespaces { .. }) {
        for (key, version) in dependents(source, root, &facts.wanted, revision).await? {
            let current = get(cluster.client, &key).await?;
            if Object::read(root, &key, &version.value).is_some_and(|it| it.is_encrypted) {
                facts.suspects.extend(current.is_none().then_some(key));
            } else {
                current.iter().for_each(|current| remember(&mut facts.current, current));
                facts.wanted.insert(key, version);
            }
        }
    }
    if let Selection::Keys(keys) = selection {
        facts.demanded.clone_from(keys);
    }
    facts::complete(cluster, &mut facts).await?;
    Ok(facts)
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
                && object.is_some_and(|it| it.is_encrypted || !it.owners.is_empty())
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
    candidates.retain(|key, _| rest.get(key).is_none_or(|object| object.is_encrypted));
    Ok(candidates)
}
