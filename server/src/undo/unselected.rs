//! Finds the keys that the requests of an accident have deleted outside the selection.
//!
//! Suppose that `del --prefix "$UNSET"` has deleted all keys, and the user notices only that `/app/` is gone. The undelete
//! of `/app/` is then complete, but the rest of the store is still missing. One revision is one request, so this module
//! reads the deletes of the accident's revisions in the whole store.
//!
//! A user may also want only one key of a deliberate deletion back. So the command counts these keys, and prints the
//! command for them, but does not fail.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::advice::{self, Step};
use super::history::History;
use super::ledger::Loss;
use super::plan::Plan;
use super::source::Source;
use super::survey::Survey;
use super::{Cluster, Selection, UndeleteRequest, UndoError};

pub(crate) enum Unselected {
    None,
    /// `keys` counts the keys that are still gone, and `step` brings them back.
    Gone {
        keys: u64,
        step: Step,
    },
    /// The rest of the store was unreadable, for example because the user lacks the permission.
    Unknown(UndoError),
}

pub(super) struct Search<'a> {
    pub(super) cluster: Cluster<'a>,
    pub(super) request: &'a UndeleteRequest,
    pub(super) plan: &'a Plan,
    pub(super) accident: &'a [&'a Loss],
    /// The keys that the command reports in another way.
    pub(super) counted: BTreeSet<&'a Bytes>,
}

impl Search<'_> {
    /// Never fails, because the plan is complete without the result, and a second attempt may find its history compacted.
    pub(super) async fn run(&self, history: History<'_, '_>) -> Unselected {
        self.find(history).await.unwrap_or_else(Unselected::Unknown)
    }

    async fn find(&self, history: History<'_, '_>) -> Result<Unselected, UndoError> {
        let UndeleteRequest { selection, root, .. } = self.request;
        // A gap in the history also looks like one revision, but may have any number of requests.
        let is_exact = |loss: &&&Loss| loss.ended == Some(loss.began.revision);
        let exact = self.accident.iter().filter(is_exact);
        let revisions: BTreeSet<i64> = exact.map(|loss| loss.began.revision).collect();
        let selects_all = matches!(selection, Selection::Prefix(prefix) if prefix.is_empty());
        let Some(&first) = revisions.first().filter(|_| !selects_all) else {
            return Ok(Unselected::None);
        };
        let mut keys = self.deleted_by(history, &revisions).await?;
        keys.retain(|key| !selection.contains(key) && !self.counted.contains(key));
        if keys.is_empty() {
            return Ok(Unselected::None);
        }

        // A delete event has no value. The history of these keys shows which of them count as missing: a leased key, a
        // pod, or a key that is back does not.
        let keys = Selection::Keys(keys);
        let survey = Survey::read(self.cluster, history, &keys, root, first).await?;
        let ledger = &survey.ledger;
        let is_found = |loss: &Loss| {
            keys.contains(&loss.key) && loss.ended.is_some_and(|ended| revisions.contains(&ended))
        };
        let gone = survey.still_missing(self.plan, &ledger.select(is_found));
        if gone.is_empty() {
            return Ok(Unselected::None);
        }

        // For one revision, a prefix chooses the same keys as their list, and is shorter.
        let common = Selection::Prefix(keys.common_prefix());
        let wider = if revisions.len() == 1 && gone.len() > 1 { &common } else { selection };
        let step = advice::undelete(ledger, wider, &gone, self.cluster.oldest_revision().await?);
        Ok(Unselected::Gone { keys: gone.len() as u64, step })
    }

    /// Returns all keys that some revisions have deleted. Prefers the cluster, which need not replay a backup for that.
    async fn deleted_by(
        &self,
        history: History<'_, '_>,
        revisions: &BTreeSet<i64>,
    ) -> Result<BTreeSet<Bytes>, UndoError> {
        let mut keys = BTreeSet::new();
        let mut rest = revisions.clone();
        if let own @ Source::Cluster(cluster) = history.last() {
            let uncompacted = rest.split_off(&(cluster.oldest_revision().await? + 1));
            keys.extend(own.deleted_by(&uncompacted).await?);
        }
        for source in history.0 {
            let later = rest.split_off(&(source.last_revision() + 1));
            keys.extend(source.deleted_by(&rest).await?);
            rest = later;
        }
        Ok(keys)
    }
}
