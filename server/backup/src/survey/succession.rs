//! Records in a target which cluster ID has replaced which, as the operator has seen it.
//!
//! Three operations change the cluster ID without writing to the target of the backup schedule: a recovery of the
//! quorum, the way back to a former cluster, and a restore from another target. The target would then hold two IDs that
//! nothing orders, and the next `resume` would wait for a person. So the operator tells the next save Job or archiver
//! about the change, and that writer stores a *succession*.
//!
//! # Why this is safe
//!
//! The operator names only IDs that one cluster object has had in turn, and only a person's request changes that ID.
//! But the successor may still lack writes of the former cluster. A recovery may have started from a lagging member or
//! from an old copy of the PVCs. And the record may come hours later, while a copy of the former cluster goes on
//! elsewhere. These rules keep such cases a doubt:
//!
//! - A succession leaves the former cluster only as far as the target held it at that time. No later writer renews the
//!   record, so any further backup of the former cluster shows as a fork.
//! - A succession leaves no revision above the successor's first backup, because that revision has writes that the
//!   successor lacks. The bump of a recovery does not count here, because it adds no write.
//! - A succession leaves no save without a quorum that goes beyond the other backups. The member from which the cluster
//!   was recovered may lack the writes in that save.
//! - A succession leaves no cluster that has a backup from after the replacement, because a copy of it still runs.
//! - Like any restore record, a succession orders nothing until its own cluster has a backup.
//!
//! The comparison of revisions has a limit. A restore raises the revision, and a recovered cluster may overtake its
//! parent before its first backup. If a copy of the parent ran on but stopped before the record was stored, only the
//! times of its backups show that fork.

use quorate_proto::targets::RESTORED_REVISIONS;
use quorate_storage::recovery::bump::is_survivor_cluster_id;

use super::choice::Lineage;
use super::contents::{Backup, Survey};
use super::records::{RestoreRecord, record};
use crate::archive::ArchiveError;
use crate::location::{Folder, Location};

/// The successions of one owner, the oldest first. Their `leaves` are empty until `completed` fills them in.
#[derive(Debug)]
pub(crate) struct Successions(Vec<RestoreRecord>);

impl Successions {
    /// Reads a text like `a@1700000000,b`, which says that `b` had replaced `a` by that Unix time. Returns `None` for
    /// any other form.
    pub(crate) fn parse(owner: &str, text: &str) -> Option<Self> {
        let id = |text: &str| u64::from_str_radix(text, 16).ok();
        let mut entries = text.rsplit(',');
        let mut successor = id(entries.next()?)?;
        let mut successions = Vec::new();
        for entry in entries {
            let (replaced, seconds) = entry.split_once('@')?;
            let replaced = id(replaced)?;
            successions.push(RestoreRecord {
                owner: owner.to_owned(),
                cluster: successor,
                replaces: Some(replaced),
                replaced_ms: Some(seconds.parse::<i64>().ok()?.checked_mul(1000)?),
                ..RestoreRecord::default()
            });
            successor = replaced;
        }
        successions.reverse();
        Some(Self(successions))
    }

    /// Stores the successions that the target lacks. Surveys the target only then.
    ///
    /// Returns false if a succession still waits for the first backup of a successor.
    pub(crate) async fn record(&self, target: &Location) -> Result<bool, ArchiveError> {
        let folder = Folder::open_target(target)?;
        for (at, succession) in self.0.iter().enumerate() {
            if folder.size(&succession.path()).await?.is_none() {
                // Survey again for each succession. The survey then includes the succession that was just stored, so
                // the new record also leaves the clusters that its predecessor has left.
                let survey = Survey::of(&folder).await?;
                let Some(completed) = completed(&self.0[at..], &survey) else { return Ok(false) };
                record(&folder, &completed).await?;
            }
        }
        Ok(true)
    }
}

/// Returns the first succession of a chain, with the clusters that it leaves.
///
/// Returns `None` while no successor has a backup, because the first such backup limits the revisions that are left.
pub(super) fn completed(chain: &[RestoreRecord], survey: &Survey) -> Option<RestoreRecord> {
    let succession = chain.first()?;
    let replaced = succession.replaces?;
    let lineage = Lineage::of(survey, &succession.owner);
    let first_revision = |link: &RestoreRecord| {
        lineage.clusters.backups(link.cluster).filter_map(|backup| backup.from_revision).min()
    };
    let first_revisions: Vec<i64> = chain.iter().filter_map(first_revision).collect();
    if first_revisions.is_empty() {
        return None;
    }
    let has_bump = chain.iter().any(|link| is_survivor_cluster_id(link.cluster));
    let is_reached =
        |revision: i64| first_revisions.iter().all(|first| has_reached(*first, revision, has_bump));

    let is_current = |backup: &&Backup| !backup.may_be_stale;
    let ends =
        lineage.clusters.backups(replaced).filter(is_current).filter_map(|backup| backup.end);
    let held = ends.filter(|end| is_reached(end.revision)).max().unwrap_or_default();
    let mut leaves = lineage.ends_behind(&[replaced].into());
    leaves.insert(replaced, held);
    Some(RestoreRecord { leaves, ..succession.clone() })
}

/// Returns whether a successor has reached a revision of the former cluster by its own `first_revision`. `has_bump` says
/// that a survivor may have raised the revision on the way.
///
/// Suppose that the former cluster has saved revision 90, and its survivor has only 61. The survivor begins at
/// 1,000,000,061, which is higher, but 29 short of a whole bump above 90. Each further recovery adds a whole bump.
fn has_reached(first_revision: i64, former_revision: i64, has_bump: bool) -> bool {
    let bump = i64::from(RESTORED_REVISIONS);
    let lead = first_revision.saturating_sub(former_revision);
    let is_short_of_bump = has_bump && lead % bump >= bump / 2;
    lead >= 0 && !is_short_of_bump
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_id_replaces_the_previous_one() {
        let Successions(successions) = Successions::parse("a/b", "a@1,b@2,c").unwrap();
        let found =
            Vec::from_iter(successions.iter().map(|it| (it.replaces, it.replaced_ms, it.cluster)));
        assert_eq!(found, [(Some(0xa), Some(1000), 0xb), (Some(0xb), Some(2000), 0xc)]);
        for text in ["", "a,b", "a@1", "x@1,b", "a@,b", "a@9223372036854775807,b"] {
            assert!(Successions::parse("a/b", text).is_none(), "{text}");
        }
    }
}
