//! Orders the cluster IDs of one owner. Pure.
//!
//! Revisions of different clusters cannot be compared, and clocks can be wrong. So only a [`RestoreRecord`] orders two
//! IDs. It counts only after the restored cluster has made a backup, because a restore can be cancelled. The newest
//! cluster is the one that no such confirmed record *leaves*.
//!
//! In this example, cluster b is restored from the backup of a at revision 90. The outcome depends on what a does next:
//!
//! ```text
//! cluster b                 90 -> 1000000090 -- ..    its record leaves a at 90
//!
//! cluster a    1 ---------- 90                        lost                        b is the newest
//! cluster a    1 ---------- 90 -- 95                  goes on writing             a fork: a person chooses
//! cluster a    1 ---------- 90 -- 90                  is idle, but saves again    a fork too: b may be a drill
//! ```
//!
//! # Why this is safe
//!
//! A record leaves only states that its restore has seen in the target, and that were either older than its source or
//! given up by a person. A clock can only take a record's effect away, which adds a doubt. A
//! [succession](super::succession) is a record that is stored after the fact, and has stricter limits.
//!
//! # Limits
//!
//! No record can tell a drill from a recovery until the original makes another backup. If the original is lost before
//! that, the drill counts as its successor. Neither can a record tell a drill from a move to another place, whose
//! original goes on saving for a while. That doubt lasts until a person deletes one cluster's backups.

use std::collections::BTreeMap;

use super::contents::{Backup, SKEW_MS_MAX, Stamp};
use super::records::RestoreRecord;
use crate::newest::Position;

/// The allowance for different clocks. A backup that is later than the replacement of its cluster by more than this
/// comes from a copy that still runs.
const REPLACED_SKEW_MS_MAX: i64 = 60 * 1000;

/// The backups and the restore records of one owner.
pub(super) struct Clusters<'a> {
    /// Each cluster ID has at least one backup.
    pub(super) backups: BTreeMap<u64, Vec<&'a Backup>>,
    pub(super) restore_records: Vec<&'a RestoreRecord>,
}

pub(super) enum ClusterVerdict {
    Nothing,
    Newest(u64),
    /// No record orders these clusters.
    Unordered(Vec<u64>),
    /// One of these clusters went on after another began from it.
    Fork(Vec<u64>),
}

impl<'a> Clusters<'a> {
    pub(super) fn newest(&self) -> ClusterVerdict {
        let all: Vec<u64> = self.backups.keys().copied().collect();
        let is_left =
            |cluster: &u64| self.confirmed().any(|record| self.is_left_by(record, *cluster));
        let heads: Vec<u64> = all.iter().copied().filter(|cluster| !is_left(cluster)).collect();
        let has_parent =
            |record: &RestoreRecord| heads.iter().any(|head| record.leaves.contains_key(head));
        match heads[..] {
            [] if all.is_empty() => ClusterVerdict::Nothing,
            // Each cluster is left by another, so the records form a cycle.
            [] => ClusterVerdict::Unordered(all),
            [head] if self.is_in_circle(head) => ClusterVerdict::Unordered(all),
            [head] => ClusterVerdict::Newest(head),
            _ if self.confirmed().any(has_parent) => ClusterVerdict::Fork(heads),
            _ => ClusterVerdict::Unordered(heads),
        }
    }

    /// Whether the records form a cycle that only a clock has broken in favour of `head`.
    ///
    /// A cluster ID can return. Suppose that b is restored from a, and a is later restored from b, so that each has a
    /// record which leaves the other. If a backup of a has a later time but no further revision, `is_left_by` takes a
    /// for alive, and a remains as the only cluster that is not left. A wrong clock would then decide which cluster's
    /// writes are lost. Clocks may only add doubts, so the cycle stays unordered.
    fn is_in_circle(&self, head: u64) -> bool {
        self.confirmed().any(|record| {
            let is_other = record.cluster != head && !record.is_succession();
            is_other && record.leaves.get(&head).is_some_and(|held| self.end(head) <= *held)
        })
    }

    /// Whether a record names `cluster` as left, and no backup shows that this cluster has gone on since.
    pub(super) fn is_left_by(&self, record: &RestoreRecord, cluster: u64) -> bool {
        let Some(&held) = record.leaves.get(&cluster).filter(|_| record.cluster != cluster) else {
            return false;
        };
        let first = self.backups(record.cluster).min_by_key(|backup| backup.from_ms);
        let has_gone_on = |backup: &Backup| {
            let is_beyond = backup.end > Some(held);
            match record.replaced_ms {
                // A succession is stored after the fact. A copy of the old cluster may have saved in between, so that
                // `held` already includes its backups. Only their times then show the fork.
                Some(replaced_ms) => {
                    is_beyond || backup.to_ms > replaced_ms.saturating_add(REPLACED_SKEW_MS_MAX)
                }
                // In a restore in place, the old cluster serves while the restore runs, and the operator stops it
                // before the successor serves. So its backups may go beyond the record without being a fork. But if
                // they are also clearly later than the successor's first backup, a copy of its PVCs runs.
                None if record.replaces == Some(cluster) => {
                    is_beyond
                        && first.is_some_and(|first| backup.to_ms > first.from_ms + SKEW_MS_MAX)
                }
                // This restore assumed that the old cluster was lost, and a lost cluster makes no more backups. So any
                // later backup shows that it is alive, even at the same revision. Otherwise a drill would supersede an
                // original that is merely idle.
                None => {
                    let is_later =
                        first.is_some_and(|first| backup.is_later_than(first, first.from_ms));
                    is_beyond || is_later || is_saved_after(backup, record)
                }
            }
        };
        !self.backups(cluster).any(has_gone_on)
    }

    fn confirmed(&self) -> impl Iterator<Item = &'a RestoreRecord> {
        self.restore_records.iter().copied().filter(|it| self.backups.contains_key(&it.cluster))
    }

    pub(super) fn end(&self, cluster: u64) -> Position {
        self.backups(cluster).filter_map(|backup| backup.end).max().unwrap_or_default()
    }

    pub(super) fn backups(&self, cluster: u64) -> impl Iterator<Item = &'a Backup> {
        self.backups.get(&cluster).into_iter().flatten().copied()
    }
}

/// Whether a backup was made after the store had received a restore record.
///
/// This notices a living original even if its last backup is older than the first backup of the drill. Copying a target
/// gives all objects new upload times in any order, so the writer's own time must be later than the record too.
fn is_saved_after(backup: &Backup, record: &RestoreRecord) -> bool {
    let Some(record_ms) = record.stored_ms else { return false };
    match backup.stamp {
        Stamp::Stored(stored_ms) => record_ms < stored_ms.min(backup.to_ms),
        // A restore cannot be older than the archive from which it began. If the record seems to be, the store's clock
        // is far behind, and trusting it would make every lost cluster look alive.
        Stamp::Confirmed(confirmed_ms) => {
            let times_ms = backup.from_ms - SKEW_MS_MAX..confirmed_ms - REPLACED_SKEW_MS_MAX;
            times_ms.contains(&record_ms)
        }
        Stamp::Unknown => false,
    }
}
