//! Decides whether a missing snapshot or an unreadable record could change the choice. Pure.
//!
//! | gap | the survey knows | it is a doubt |
//! |---|---|---|
//! | a manifest without its snapshot | the lost state | if the choice would differ with that snapshot |
//! | an unreadable manifest | the snapshot's time | as for any snapshot without an owner |
//! | an unreadable restore record | its cluster ID | if nothing else shows the revisions of that cluster |
//!
//! An unreadable restore record also orders no clusters. If the choice needs that order, `choice` reports a doubt.

use super::choice::{Choice, Lineage};
use super::contents::{Backup, Survey};

/// Each automatic start begins this far above the recorded revisions.
const START_REVISIONS: i64 = 1_000_000_000;

impl Survey {
    /// Describes each defect and each gap that forbids an automatic start of `owner`.
    pub fn obstacles(&self, owner: &str) -> Vec<String> {
        let defects = self.defects.iter().filter(|it| may_own(owner, it.owner.as_deref()));
        let missing = self.decisive_loss(owner).map(|Backup { name, .. }| {
            format!(
                "{name} is gone, and may have been the newest backup; put it back, or delete {name}.json"
            )
        });
        let restore_records = self
            .unknown_starts()
            .map(|path| format!("only the unreadable {path} has the revision of an earlier start"));
        defects.map(|defect| defect.text.clone()).chain(missing).chain(restore_records).collect()
    }

    /// Returns the missing snapshots that were, or may have been, of `owner`.
    pub(super) fn missing(&self, owner: &str) -> Vec<&Backup> {
        self.gaps.missing.iter().filter(|it| may_own(owner, it.owner.as_deref())).collect()
    }

    /// Raises the highest known revision by one bump for each start whose record is unreadable.
    ///
    /// Such a cluster may have served clients from a billion above the known revisions, and the next must begin higher.
    pub(super) fn above_unknown_starts(&self, known: Option<i64>) -> Option<i64> {
        self.unknown_starts()
            .fold(known, |revision, _| Some(revision.unwrap_or(1) + START_REVISIONS))
    }

    /// Returns the paths of the unreadable restore records whose cluster has no backup, and no successor. Nothing else
    /// in the target shows which revisions that cluster has served.
    fn unknown_starts(&self) -> impl Iterator<Item = &str> {
        let is_known = |cluster: u64| {
            self.backups.iter().any(|backup| backup.cluster == Some(cluster))
                || self.restore_records.iter().any(|record| record.leaves.contains_key(&cluster))
        };
        let unknown =
            self.gaps.restore_records.iter().filter(move |(_, id)| !id.is_some_and(is_known));
        unknown.map(|(path, _)| path.as_str())
    }

    /// Returns a missing snapshot whose loss changes the choice, by choosing both with and without the missing ones.
    ///
    /// Another program, such as a lifecycle rule, may delete a snapshot and leave its manifest. That is harmless for an
    /// old snapshot. But if it was the newest, a start would silently take older data.
    fn decisive_loss(&self, owner: &str) -> Option<&Backup> {
        let mut lost = self.missing(owner);
        lost.retain(|missing| !self.backups.iter().any(|backup| has_state_of(backup, missing)));
        if lost.is_empty() {
            return None;
        }
        let remaining = Survey {
            backups: self.backups.clone(),
            restore_records: self.restore_records.clone(),
            ..Survey::default()
        };
        let mut whole = remaining.clone();
        whole.backups.extend(lost.iter().copied().cloned());
        let candidates = match Lineage::of(&whole, owner).choose() {
            same if same == Lineage::of(&remaining, owner).choose() => return None,
            Choice::Nothing => return None,
            Choice::Newest(backup) => return lost.into_iter().find(|missing| *missing == backup),
            Choice::Doubt(_, candidates) => candidates,
        };
        lost.into_iter().max_by_key(|missing| (candidates.contains(missing), missing.to_ms))
    }
}

fn may_own(owner: &str, recorded: Option<&str>) -> bool {
    recorded.is_none_or(|recorded| recorded == owner)
}

/// Whether two backups have the same state. An idle cluster saves one state under several names, so one of them may go
/// missing without any loss.
fn has_state_of(backup: &Backup, other: &Backup) -> bool {
    let is_same_cluster = backup.cluster.is_some() && backup.cluster == other.cluster;
    is_same_cluster && backup.owner == other.owner && backup.end == other.end
}
