//! Plans a revert: finds the keys that differ between the cluster and an earlier state.
//!
//! Two readers page through the selection, each at its fixed revision. Both get the keys in order, so memory holds only
//! two pages. The state of a backup is in memory, as are the Kubernetes objects that need [`plan`].

use std::cmp::Ordering;
use std::collections::BTreeSet;

use bytes::Bytes;

use super::cluster::{COMPACTED, Leases, Pages, get};
use super::kubernetes::Object;
use super::kubernetes::rules::Objects;
use super::plan::{Change, Facts, Obstacle, Plan, plan, still_terminating};
use super::source::{Source, TIME_NEEDS_ARCHIVE};
use super::{Backup, Cluster, DENIED, Selection, State, UndoError, facts, remember};
use crate::backup::archive::{Catalog, Stretch, Target};
use crate::client::{CallError, FailoverClient};
use crate::mvcc::stored::KeyValue;

const UNCHECKED: &str =
    "the user cannot read its namespace or its owners, so the revert does not check them";

pub(crate) struct RevertRequest<'a> {
    pub(crate) selection: Selection,
    /// The state to go back to. Only a snapshot has a default, which is [`Target::Newest`].
    pub(crate) target: Target<'a>,
    /// Keys that changed after this revision stay. 0 stands for the current revision.
    pub(crate) from_revision: i64,
    /// The `--etcd-prefix` of Kubernetes.
    pub(crate) root: String,
    /// `None` stands for the cluster's history.
    pub(crate) backup: Option<Backup>,
}

/// The revisions that a revert compares, and the rest of its plan.
pub(crate) struct Revert {
    pub(crate) from_revision: i64,
    pub(crate) to_revision: i64,
    /// Sentences about the source.
    pub(crate) notes: Vec<String>,
    /// The Kubernetes objects that come back, or get an owner back. They are written after all other changes.
    pub(crate) plan: Plan,
}

/// The changes of Kubernetes objects that need a second look.
#[derive(Default)]
struct Held {
    /// Objects to create, objects whose wanted version is terminating, and objects that change their family.
    wanted: State,
    /// The versions that the cluster has of these keys.
    read: State,
    /// The objects that the revert updates.
    updated: Objects,
}

impl Revert {
    /// Passes each change to `take` as soon as it is known, except for the changes in [`Revert::plan`].
    pub(crate) async fn read<E: From<UndoError>>(
        client: &FailoverClient,
        request: &RevertRequest<'_>,
        take: &mut impl FnMut(&Change, Option<Obstacle>) -> Result<(), E>,
    ) -> Result<Self, E> {
        let (probe_key, _) = request.selection.span();
        let cluster = Cluster::open(client, &probe_key).await.map_err(UndoError::from)?;
        let mut catalog = None;
        let (source, to_revision) = locate(cluster, request, &mut catalog).await?;
        let from_revision =
            if request.from_revision == 0 { cluster.revision } else { request.from_revision };
        let revisions = [from_revision, to_revision];
        let own_revisions = if request.backup.is_some() { &revisions[..1] } else { &revisions[..] };
        check_revisions(cluster, own_revisions).await?;

        // Pass on the ordinary changes.
        let mut differences = Differences::new(cluster, &source, request, revisions).await?;
        let mut held = Held::default();
        loop {
            match differences.next(&mut held).await {
                Ok(Some((change, obstacle))) => take(&change, obstacle)?,
                Ok(None) => break,
                Err(error) => {
                    // A compaction may have overtaken the readers.
                    if matches!(&error, UndoError::Call(error) if error.is_caused_by(COMPACTED)) {
                        check_revisions(cluster, own_revisions).await?;
                    }
                    return Err(error.into());
                }
            }
        }

        let (updates, plan) =
            plan_objects(cluster, &source, &request.root, held, to_revision).await?;
        for (change, obstacle) in updates {
            take(&change, obstacle)?;
        }
        Ok(Self { from_revision, to_revision, notes: source.notes(cluster), plan })
    }
}

/// Returns the source, and its revision for the request's target. `catalog` holds the listing of an archive.
async fn locate<'a>(
    cluster: Cluster<'a>,
    request: &'a RevertRequest<'_>,
    catalog: &'a mut Option<Catalog>,
) -> Result<(Source<'a>, i64), UndoError> {
    match (&request.backup, request.target) {
        (
            Some(Backup::Archive(archive, timeline)),
            target @ (Target::Revision(_) | Target::Time(_)),
        ) => {
            let catalog = catalog.insert(archive.catalog_for(target, *timeline).await?);
            let point = archive.locate(catalog, target, *timeline).await?;
            let revision = point.revision;
            Ok((Source::Archive(Stretch::new(archive, point)), revision))
        }
        (_, Target::Time(_)) => Err(UndoError::Refused(TIME_NEEDS_ARCHIVE.to_owned())),
        (Some(Backup::Snapshot(snapshot)), target) => {
            let oldest = snapshot.oldest_revision();
            let newest = snapshot.identity.revision;
            match if let Target::Revision(revision) = target { revision } else { newest } {
                revision if (oldest..=newest).contains(&revision) => {
                    Ok((Source::Snapshot(snapshot), revision))
                }
                revision => Err(UndoError::Refused(format!(
                    "the snapshot lacks revision {revision}; choose a revision from {oldest} to {newest}"
                ))),
            }
        }
        (None, Target::Revision(revision)) => Ok((Source::Cluster(cluster), revision)),
        _ => Err(UndoError::Refused(
            "an archive has many states; give --to-revision or --to-time".to_owned(),
        )),
    }
}

/// Refuses revisions that the cluster cannot read, and names the readable ones.
async fn check_revisions(cluster: Cluster<'_>, revisions: &[i64]) -> Result<(), UndoError> {
    let newest = revisions.iter().copied().max().unwrap_or(0);
    let oldest = revisions.iter().copied().min().unwrap_or(0);
    let reason = if newest > cluster.revision {
        format!("revision {newest} is in the future")
    } else {
        match cluster.probe(oldest).await {
            Err(error) if error.is_caused_by(COMPACTED) => {
                format!("revision {oldest} has been compacted")
            }
            other => return Ok(other.map(drop)?),
        }
    };
    let first = cluster.oldest_revision().await?;
    let last = cluster.probe(0).await?.revision;
    Err(UndoError::Refused(format!(
        "{reason}; choose a revision from {first} to {last}, or name an archive or a snapshot with --source"
    )))
}

/// The changes of a selection, in the order of keys.
struct Differences<'a> {
    client: &'a FailoverClient,
    root: &'a str,
    read: Pages<'a>,
    wanted: Pages<'a>,
    leases: Leases,
}

impl<'a> Differences<'a> {
    async fn new(
        cluster: Cluster<'a>,
        source: &Source<'_>,
        request: &'a RevertRequest<'_>,
        [from_revision, to_revision]: [i64; 2],
    ) -> Result<Self, UndoError> {
        let RevertRequest { selection, root, .. } = request;
        let wanted = match source {
            Source::Cluster(_) => cluster.pages(selection, to_revision).await?,
            _ => {
                let state = source.state(selection, to_revision, |_| true).await?;
                Pages::of(cluster.client, state.into_values().collect())
            }
        };
        let read = cluster.pages(selection, from_revision).await?;
        Ok(Self { client: cluster.client, root, read, wanted, leases: Leases::default() })
    }

    async fn next(
        &mut self,
        held: &mut Held,
    ) -> Result<Option<(Change, Option<Obstacle>)>, UndoError> {
        loop {
            let (key, order) = match (self.wanted.peek().await?, self.read.peek().await?) {
                (None, None) => return Ok(None),
                (Some(wanted), None) => (wanted.clone(), Ordering::Less),
                (None, Some(read)) => (read.clone(), Ordering::Greater),
                (Some(wanted), Some(read)) => (wanted.min(read).clone(), wanted.cmp(read)),
            };
            let wanted = self.wanted.page.pop_front_if(|_| order.is_le());
            let read = self.read.page.pop_front_if(|_| order.is_ge());
            let change = Change::between(key, read.as_ref(), wanted.as_ref());
            if change.is_met_by(self.root, read.as_ref()) {
                continue;
            }
            if change.lease != 0 && !self.leases.exists(self.client, change.lease).await? {
                return Ok(Some((change, Some(Obstacle::LeaseGone))));
            }
            if !wanted.is_some_and(|wanted| held.takes(self.root, read.as_ref(), &wanted)) {
                return Ok(Some((change, None)));
            }
        }
    }
}

impl Held {
    /// Returns whether the change has to wait for [`plan_objects`].
    fn takes(&mut self, root: &str, read: Option<&KeyValue>, wanted: &KeyValue) -> bool {
        let Some(object) = Object::read(root, &wanted.key, &wanted.value) else { return false };
        let is_held =
            object.is_terminating || read.is_none_or(|read| changes_family(root, read, wanted));
        if is_held {
            remember(&mut self.wanted, wanted);
            read.into_iter().for_each(|read| remember(&mut self.read, read));
        }
        if read.is_some() {
            self.updated.insert(Bytes::copy_from_slice(&wanted.key), object);
        }
        is_held
    }
}

/// Returns whether an update gives a live object another UID or a further owner.
///
/// The garbage collector deletes an object whose owner is missing. So such an update needs the order of a creation.
fn changes_family(root: &str, read: &KeyValue, wanted: &KeyValue) -> bool {
    let object = |kv: &KeyValue| Object::read(root, &kv.key, &kv.value);
    let Some((old, new)) = object(read).zip(object(wanted)) else { return false };
    let gains_owner =
        new.owners.iter().any(|owner| old.owners.iter().all(|it| it.uid != owner.uid));
    !old.is_terminating && (gains_owner || old.uid != new.uid)
}

/// Returns the ordinary updates among the held changes, and the plan for the others.
async fn plan_objects(
    cluster: Cluster<'_>,
    source: &Source<'_>,
    root: &str,
    Held { mut wanted, read, updated }: Held,
    to_revision: i64,
) -> Result<(Vec<(Change, Option<Obstacle>)>, Plan), UndoError> {
    let is_terminating = |kv: &KeyValue| is_terminating_under(root, kv);

    // A terminating namespace or owner would delete an updated object, or finish the deletion of a revived one.
    if let Some(key) = if_permitted(terminating_parent(cluster, root, &updated).await)?.flatten() {
        return Err(UndoError::Refused(still_terminating(&key)));
    }

    // A graceful deletion begins with a put, so the revision before the delete is too late.
    let late: BTreeSet<Bytes> =
        wanted.values().filter(|kv| is_terminating(kv)).map(|kv| kv.key.clone()).collect();
    wanted.extend(source.before_deletion(root, late, to_revision).await?);
    let (replaced, read): (State, State) =
        read.into_iter().partition(|(key, read)| changes_family(root, read, &wanted[key]));
    let mut updates = Vec::new();
    for (key, read) in read {
        let wanted = wanted.remove(&key);
        let obstacle =
            wanted.as_ref().filter(|kv| is_terminating(kv)).map(|_| Obstacle::Terminating);
        let change = Change::between(key, Some(&read), wanted.as_ref());
        if !change.is_met_by(root, Some(&read)) {
            updates.push((change, obstacle));
        }
    }

    Ok((updates, plan_families(cluster, root, wanted, &replaced).await?))
}

fn is_terminating_under(root: &str, version: &KeyValue) -> bool {
    Object::read(root, &version.key, &version.value).is_some_and(|it| it.is_terminating)
}

async fn terminating_parent(
    cluster: Cluster<'_>,
    root: &str,
    objects: &Objects,
) -> Result<Option<Bytes>, CallError> {
    for key in facts::referred_keys(cluster, objects).await? {
        if get(cluster.client, &key)
            .await?
            .is_some_and(|parent| is_terminating_under(root, &parent))
        {
            return Ok(Some(key));
        }
    }
    Ok(None)
}

/// Returns `None` for a denied read outside the selection. A revert needs permissions only on its own keys.
fn if_permitted<T>(result: Result<T, CallError>) -> Result<Option<T>, CallError> {
    match result {
        Err(error) if error.is_caused_by(DENIED) => Ok(None),
        other => other.map(Some),
    }
}

/// Plans all objects as creations. Then lets the keys in `replaced` compare with those versions instead.
async fn plan_families(
    cluster: Cluster<'_>,
    root: &str,
    wanted: State,
    replaced: &State,
) -> Result<Plan, UndoError> {
    let demanded = wanted.keys().cloned().collect();
    let mut facts = Facts { root: root.to_owned(), wanted, demanded, ..Facts::default() };
    if if_permitted(facts::complete(cluster, &mut facts).await)?.is_none() {
        let change =
            |kv: &KeyValue| Change::between(kv.key.clone(), replaced.get(&kv.key), Some(kv));
        let plain = facts.wanted.values().map(change).collect();
        let warnings = facts.wanted.keys().map(|key| (key.clone(), UNCHECKED.to_owned())).collect();
        return Ok(Plan { plain, warnings, ..Plan::default() });
    }
    facts.current.retain(|key, _| !replaced.contains_key(key));
    let mut plan = plan(&facts)?;
    let skipped = plan.skipped.iter_mut().map(|(change, _)| change);
    for change in plan.transactions.iter_mut().flatten().chain(skipped) {
        if let Some(read) = replaced.get(&change.key) {
            change.read_mod_revision = read.numbers.mod_revision;
            change.read_lease = read.numbers.lease;
        }
    }
    Ok(plan)
}
