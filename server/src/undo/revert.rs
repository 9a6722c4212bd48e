//! Plans a revert: finds the keys that differ between the cluster and an earlier state.
//!
//! Two readers page through the selection, one at `from_revision` and one at `to_revision`. Both get the keys in order,
//! so the comparison is a merge that holds only two pages in memory, however large the prefix is. Two things are kept
//! in memory as a whole: the selected keys of a backup, and the Kubernetes objects that change.
//!
//! The writer skips each key that a client has changed after `from_revision`. A dry run has no writer, so it finds those
//! keys with a third reader, at the current revision.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use quorate_backup::archive::{Point, Stretch, Target};
use quorate_logic::mvcc::stored::KeyValue;

use super::advice::Refusal;
use super::cluster::{COMPACTED, Leases, Pages, get};
use super::controllers::Written;
use super::plan::{Change, Obstacle, Plan};
use super::replacement::{Held, Outcome};
use super::source::{Source, TIME_NEEDS_ARCHIVE};
use super::{Backup, Cluster, Selection, UndoError};
use crate::client::FailoverClient;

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
    /// The IDs of other clusters whose backups the user accepts.
    pub(crate) source_clusters: Vec<u64>,
    pub(crate) is_forced: bool,
    pub(crate) is_dry_run: bool,
}

/// The revisions that a revert compares, and the rest of its plan.
pub(crate) struct Revert {
    pub(crate) from_revision: i64,
    pub(crate) to_revision: i64,
    /// Sentences about the source.
    pub(crate) notes: Vec<String>,
    /// The Kubernetes objects that come back, or get an owner back. They are written after all other changes.
    pub(crate) plan: Plan,
    /// The cluster's revision at the start of the command.
    pub(crate) revision: i64,
    pub(crate) refusal: Option<Refusal>,
    pub(crate) written: Written,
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
        let (source, to_revision) = locate(cluster, request).await?;
        source.check_cluster(cluster, &request.source_clusters)?;
        let from_revision =
            if request.from_revision == 0 { cluster.revision } else { request.from_revision };
        let revisions = [from_revision, to_revision];
        let own = Source::Cluster(cluster);
        // The state at `from_revision` normally comes from the cluster. But after a refusal the user saves a snapshot,
        // removes the cause, and repeats the command with that snapshot and the same `--from-revision`. If the cluster
        // has compacted that revision meanwhile, read both states from the snapshot. `own_revisions` are the revisions
        // that the cluster itself must still have.
        let is_saved = matches!(source, Source::Snapshot(it) if (it.oldest_revision()..=it.identity.revision).contains(&from_revision));
        let (reader, own_revisions) = match &request.backup {
            Some(_)
                if is_saved
                    && from_revision
                        < cluster.oldest_revision().await.map_err(UndoError::from)? =>
            {
                (&source, &revisions[..0])
            }
            Some(_) => (&own, &revisions[..1]),
            None => (&own, &revisions[..]),
        };
        check_revisions(cluster, request, own_revisions).await?;

        // Pass on the ordinary changes.
        let predicts_skips = request.is_dry_run && from_revision < cluster.revision;
        let mut differences = Differences {
            client,
            root: &request.root,
            read: pages(cluster, reader, &request.selection, from_revision).await?,
            wanted: pages(cluster, &source, &request.selection, to_revision).await?,
            present: match predicts_skips {
                true => Some(pages(cluster, &own, &request.selection, cluster.revision).await?),
                false => None,
            },
            leases: Leases::default(),
        };
        let mut held = Held::new(&request.root, request.is_forced);
        loop {
            match differences.next(&mut held).await {
                Ok(Some((change, obstacle))) => take(&change, obstacle)?,
                Ok(None) => break,
                Err(error) => {
                    // If the cluster has compacted a revision while it was being read, replace the bare error by one
                    // that names the revisions that are left.
                    if matches!(&error, UndoError::Call(error) if error.is_caused_by(COMPACTED)) {
                        check_revisions(cluster, request, own_revisions).await?;
                    }
                    return Err(error.into());
                }
            }
        }

        let (updates, mut plan) = held.plan(cluster, &source, to_revision).await?;
        for (change, mut obstacle) in updates {
            if predicts_skips && obstacle.is_none() {
                obstacle = read_conflict(client, &request.root, &change).await?;
            }
            take(&change, obstacle)?;
        }
        let window = to_revision + 1..=from_revision;
        let refusal = held.refusal(cluster, &source, &plan, &request.selection, window).await?;
        if predicts_skips {
            skip_conflicts(client, &request.root, &mut plan).await?;
        }
        let revision = cluster.revision;
        let written = held.into_written(revision);
        let notes = source.notes(cluster);
        Ok(Self { from_revision, to_revision, notes, plan, revision, refusal, written })
    }
}

/// Returns the obstacle that the writer would report if it found the version `present` of the key.
fn conflict(root: &str, change: &Change, present: Option<&KeyValue>) -> Option<Obstacle> {
    let has_changed = present.map_or(0, |kv| kv.numbers.mod_revision) != change.read_mod_revision;
    (has_changed && !change.is_met_by(root, present)).then_some(Obstacle::Changed)
}

async fn read_conflict(
    client: &FailoverClient,
    root: &str,
    change: &Change,
) -> Result<Option<Obstacle>, UndoError> {
    Ok(conflict(root, change, get(client, &change.key).await?.as_ref()))
}

/// Moves the changes that the writer would skip to [`Plan::skipped`], with the objects that depend on them.
async fn skip_conflicts(
    client: &FailoverClient,
    root: &str,
    plan: &mut Plan,
) -> Result<(), UndoError> {
    let mut failed = BTreeSet::new();
    for changes in std::iter::once(&mut plan.plain).chain(&mut plan.transactions) {
        for change in std::mem::take(changes) {
            let obstacle = match change.prerequisites.iter().any(|key| failed.contains(key)) {
                true => Some(Obstacle::Prerequisite),
                false => read_conflict(client, root, &change).await?,
            };
            match obstacle {
                Some(obstacle) => {
                    failed.insert(change.key.clone());
                    plan.skipped.push((change, obstacle));
                }
                None => changes.push(change),
            }
        }
    }
    Ok(())
}

/// Returns the source, and its revision for the request's target.
async fn locate<'a>(
    cluster: Cluster<'a>,
    request: &'a RevertRequest<'_>,
) -> Result<(Source<'a>, i64), UndoError> {
    match (&request.backup, request.target) {
        (
            Some(Backup::Archive(archive, timeline)),
            target @ (Target::Revision(_) | Target::Time(_)),
        ) => {
            let point = Point::find(archive, target, *timeline).await?;
            let revision = point.revision;
            Ok((Source::Archive(Stretch::new(point)), revision))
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
async fn check_revisions(
    cluster: Cluster<'_>,
    request: &RevertRequest<'_>,
    revisions: &[i64],
) -> Result<(), UndoError> {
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
    // With a backup, the cluster needs only the revision of `--from-revision`.
    let remedy = match request.backup {
        Some(_) => " as --from-revision, which the cluster itself must have",
        None => ", or name an archive or a snapshot with --source",
    };
    Err(UndoError::Refused(format!("{reason}; choose a revision from {first} to {last}{remedy}")))
}

async fn pages<'a>(
    cluster: Cluster<'a>,
    source: &Source<'_>,
    selection: &Selection,
    revision: i64,
) -> Result<Pages<'a>, UndoError> {
    if let Source::Cluster(_) = source {
        return Ok(cluster.pages(selection, revision).await?);
    }
    let state = source.state(selection, revision, |_| true).await?;
    Ok(Pages::of(cluster.client, state.into_values().collect()))
}

/// The changes of a selection, in the order of keys.
struct Differences<'a> {
    client: &'a FailoverClient,
    root: &'a str,
    read: Pages<'a>,
    wanted: Pages<'a>,
    /// The current versions, if a dry run has to predict the writer's skips.
    present: Option<Pages<'a>>,
    leases: Leases,
}

impl Differences<'_> {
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
            match held.take(read.as_ref(), wanted.as_ref()) {
                Outcome::Held => {}
                Outcome::Passed(None) => {
                    let obstacle = self.predict(&change).await?;
                    return Ok(Some((change, obstacle)));
                }
                Outcome::Passed(obstacle) => return Ok(Some((change, obstacle))),
            }
        }
    }

    /// Returns the writer's obstacle for a change. The keys of successive calls must ascend.
    async fn predict(&mut self, change: &Change) -> Result<Option<Obstacle>, UndoError> {
        let Some(present) = &mut self.present else { return Ok(None) };
        while present.peek().await?.is_some_and(|key| *key < change.key) {
            present.page.pop_front();
        }
        let found = present.page.front().filter(|kv| kv.key == change.key);
        Ok(conflict(self.root, change, found))
    }
}
