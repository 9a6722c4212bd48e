//! The sources of old versions: the cluster's history, a snapshot, or a stretch of an archive.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use quorate_backup::archive::{Archive, Event, Excerpt, Snapshot, Stretch, TimelineId};
use quorate_logic::mvcc::stored::KeyValue;

use super::kubernetes::Object;
use super::{Cluster, Selection, State, UndoError, remember};

/// A source outside the cluster.
pub(crate) enum Backup {
    Snapshot(Arc<Snapshot>),
    /// The user may have chosen a timeline.
    Archive(Box<Archive>, Option<TimelineId>),
}

pub(super) const TIME_NEEDS_ARCHIVE: &str =
    "only an archive records times; name one with --source, or give a revision";

pub(super) enum Source<'a> {
    Cluster(Cluster<'a>),
    Snapshot(&'a Snapshot),
    Archive(Stretch<'a>),
}

impl Source<'_> {
    pub(super) fn last_revision(&self) -> i64 {
        match self {
            Self::Cluster(cluster) => cluster.revision,
            Self::Snapshot(snapshot) => snapshot.identity.revision,
            Self::Archive(stretch) => stretch.end.revision,
        }
    }

    /// Returns the ID of the source's cluster. A snapshot of etcd, or of a member before 0.9, does not record it.
    fn cluster_id(&self) -> Option<u64> {
        match self {
            Self::Cluster(cluster) => Some(cluster.id),
            Self::Snapshot(snapshot) => snapshot.cluster_id,
            Self::Archive(stretch) => Some(stretch.end.cluster()),
        }
    }

    /// Refuses a backup of another cluster than `target`, unless its ID is among the `confirmed` ones.
    ///
    /// A wrong `--source` or `--endpoints` would otherwise write the keys of a test cluster into production. Only the
    /// user can tell that mistake from a cluster whose ID a restore or a recovery has changed.
    pub(super) fn check_cluster(
        &self,
        target: Cluster<'_>,
        confirmed: &[u64],
    ) -> Result<(), UndoError> {
        match self.cluster_id() {
            Some(saved) if saved != target.id && !confirmed.contains(&saved) => {
                Err(UndoError::OtherCluster { saved, own: target.id })
            }
            _ => Ok(()),
        }
    }

    /// Whether this is a backup whose history the cluster continues. A snapshot counts as such a backup once it has
    /// passed [`check_snapshot`](super::continuation::check_snapshot), even if it has an ID that the user has confirmed.
    pub(super) fn is_continued_by(&self, cluster: Cluster<'_>) -> bool {
        match self {
            Self::Cluster(_) => false,
            Self::Snapshot(_) => true,
            Self::Archive(stretch) => stretch.end.cluster() == cluster.id,
        }
    }

    /// Returns the facts about the source that the user should know before writing to `target`.
    pub(super) fn notes(&self, target: Cluster<'_>) -> Vec<String> {
        let mut notes = match self {
            Self::Archive(stretch) => stretch.end.notes.clone(),
            _ => Vec::new(),
        };
        let own = target.id;
        match self.cluster_id() {
            None => notes.push(format!(
                "The source is of an unknown cluster, because this snapshot has no cluster ID. This cluster is {own:x}."
            )),
            Some(id) if id != own => {
                notes.push(format!("The source is of another cluster, {id:x}. This cluster is {own:x}."));
            }
            Some(_) => {}
        }
        notes
    }

    /// Passes the oldest state and all later events to `take`. Returns the revision of that state.
    pub(super) async fn history(
        &self,
        selection: &Selection,
        last_revision: i64,
        take: &mut dyn FnMut(Event),
    ) -> Result<i64, UndoError> {
        self.read(selection, last_revision, true, take).await
    }

    /// Returns the selected keys at a revision, as far as `is_needed` accepts them.
    pub(super) async fn state(
        &self,
        selection: &Selection,
        revision: i64,
        is_needed: impl Fn(&KeyValue) -> bool,
    ) -> Result<State, UndoError> {
        let mut state = State::new();
        let mut take = |event: Event| match event.version.filter(&is_needed) {
            Some(version) => remember(&mut state, &version),
            None => drop(state.remove(&event.key)),
        };
        self.read(selection, revision, false, &mut take).await?;
        Ok(state)
    }

    /// Returns the last version of each key up to `revision` that was not terminating. Omits a key if the source has no
    /// such version.
    pub(super) async fn before_deletion(
        &self,
        root: &str,
        keys: BTreeSet<Bytes>,
        revision: i64,
    ) -> Result<State, UndoError> {
        let mut state = State::new();
        let is_terminating = |it: &KeyValue| {
            Object::read(root, &it.key, &it.value).is_some_and(|it| it.is_terminating)
        };
        let mut take = |event: Event| match event.version {
            Some(version) if is_terminating(&version) => {}
            Some(version) => remember(&mut state, &version),
            None => drop(state.remove(&event.key)),
        };
        if !keys.is_empty() {
            self.history(&Selection::Keys(keys), revision, &mut take).await?;
        }
        Ok(state)
    }

    /// Returns the keys of the whole store that some revisions have deleted. The source must have these revisions.
    pub(super) async fn deleted_by(
        &self,
        revisions: &BTreeSet<i64>,
    ) -> Result<BTreeSet<Bytes>, UndoError> {
        let mut keys = BTreeSet::new();
        let Some((&first, &last)) = revisions.first().zip(revisions.last()) else {
            return Ok(keys);
        };
        let mut take = |event: Event| {
            if event.version.is_none() && revisions.contains(&event.revision) {
                keys.insert(Bytes::copy_from_slice(&event.key));
            }
        };
        let store = Selection::Prefix(Bytes::new());
        match self {
            Self::Cluster(cluster) => cluster.watch(&store, first..=last, &mut take).await?,
            // The way to a state passes the events of that state's own revision, and is shorter than the whole history.
            _ => self.read(&store, last, first < last, &mut take).await.map(drop)?,
        }
        Ok(keys)
    }

    async fn read(
        &self,
        selection: &Selection,
        last_revision: i64,
        needs_history: bool,
        take: &mut dyn FnMut(Event),
    ) -> Result<i64, UndoError> {
        let is_selected = &|key: &[u8]| selection.contains(key);
        let mut excerpt = Excerpt { is_selected, last_revision, needs_history, take };
        match self {
            Self::Snapshot(snapshot) => {
                snapshot.read_excerpt(&mut excerpt)?;
                Ok(snapshot.oldest_revision())
            }
            Self::Archive(stretch) => Ok(stretch.read_excerpt(&mut excerpt).await?),
            Self::Cluster(cluster) => {
                let revision =
                    if needs_history { cluster.oldest_revision().await? } else { last_revision };
                let base = |version: KeyValue| {
                    let key = version.key.clone();
                    (excerpt.take)(Event {
                        key,
                        revision,
                        time_ms: None,
                        is_base: true,
                        version: Some(version),
                    });
                };
                cluster.visit(selection, revision, base).await?;
                if revision < last_revision {
                    cluster.watch(selection, revision + 1..=last_revision, excerpt.take).await?;
                }
                Ok(revision)
            }
        }
    }
}
