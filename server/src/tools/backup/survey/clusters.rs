//! Orders the cluster IDs of one owner. Pure.
//!
//! Only an [`Intent`] orders two IDs, and only after the restored cluster has made a backup, because a restore can be
//! cancelled. The newest cluster is the one that no such intent *leaves*.
//!
//! ```text
//! cluster a    1 ---------- 90                  lost
//! cluster b           60 -> 1000000060 -- ..    intent: leaves a at 90      b is the newest
//! cluster a    1 ---------- 90 -- 95            a went on after that        a fork: a person chooses
//! cluster a    1 ---------- 90 -- 90            a was only idle             a fork too: b may be a drill
//! ```
//!
//! # Why this is safe
//!
//! An intent leaves only states that its restore has seen, and that were either older than its source or given up by a
//! person. A clock can only take an intent's effect away, which adds a doubt.
//! A [succession](super::succession) is an intent that is recorded after the fact, and has stricter limits.
//!
//! No record can tell a drill from a recovery until the original makes another backup. Neither can it tell a drill
//! from a move, whose original goes on saving for a while. That doubt lasts until a person deletes one cluster's backups.

use std::collections::BTreeMap;

use super::contents::{Backup, SKEW_MS_MAX, Stamp};
use super::records::Intent;
use crate::tools::backup::newest::Position;

/// A backup that is later than the replacement of its cluster by more than this comes from a copy that still runs.
const REPLACED_SKEW_MS_MAX: i64 = 60 * 1000;

/// The backups and the intents of one owner.
pub(super) struct Clusters<'a> {
    /// Each cluster ID has at least one backup.
    pub(super) backups: BTreeMap<u64, Vec<&'a Backup>>,
    pub(super) intents: Vec<&'a Intent>,
}

pub(super) enum ClusterVerdict {
    Nothing,
    Newest(u64),
    /// No intent orders these clusters.
    Unordered(Vec<u64>),
    /// One of these clusters went on after another began from it.
    Fork(Vec<u64>),
}

impl<'a> Clusters<'a> {
    pub(super) fn newest(&self) -> ClusterVerdict {
        let all: Vec<u64> = self.backups.keys().copied().collect();
        let is_left =
            |cluster: &u64| self.confirmed().any(|intent| self.is_left_by(intent, *cluster));
        let heads: Vec<u64> = all.iter().copied().filter(|cluster| !is_left(cluster)).collect();
        let has_parent =
            |intent: &Intent| heads.iter().any(|head| intent.leaves.contains_key(head));
        match heads[..] {
            [] if all.is_empty() => ClusterVerdict::Nothing,
            // The intents form a circle.
            [] => ClusterVerdict::Unordered(all),
            [head] if self.is_in_circle(head) => ClusterVerdict::Unordered(all),
            [head] => ClusterVerdict::Newest(head),
            _ if self.confirmed().any(has_parent) => ClusterVerdict::Fork(heads),
            _ => ClusterVerdict::Unordered(heads),
        }
    }

    /// Whether only the times keep a restore from leaving the last cluster. Times must not settle a circle.
    fn is_in_circle(&self, head: u64) -> bool {
        self.confirmed().any(|intent| {
            let is_other = intent.cluster != head && !intent.is_succession();
            is_other && intent.leaves.get(&head).is_some_and(|held| self.end(head) <= *held)
        })
    }

    pub(super) fn is_left_by(&self, intent: &Intent, cluster: u64) -> bool {
        let Some(&held) = intent.leaves.get(&cluster).filter(|_| intent.cluster != cluster) else {
            return false;
        };
        let first = self.backups(intent.cluster).min_by_key(|backup| backup.from_ms);
        let has_gone_on = |backup: &Backup| {
            let is_beyond = backup.end > Some(held);
            match intent.replaced_ms {
                // The target may already have held a fork when the succession was recorded. Only the times show that.
                Some(replaced_ms) => {
                    is_beyond || backup.to_ms > replaced_ms.saturating_add(REPLACED_SKEW_MS_MAX)
                }
                // A replaced cluster serves while its restore runs, and the operator stops it before the successor serves.
                // So its backups may go beyond the intent. If they are later than the successor's, a copy of its PVCs runs.
                None if intent.replaces == Some(cluster) => {
                    is_beyond
                        && first.is_some_and(|first| backup.to_ms > first.from_ms + SKEW_MS_MAX)
                }
                // A lost cluster makes no backup, not even of the same revision.
                None => {
                    let is_later =
                        first.is_some_and(|first| backup.is_later_than(first, first.from_ms));
                    is_beyond || is_later || is_saved_after(backup, intent)
                }
            }
        };
        !self.backups(cluster).any(has_gone_on)
    }

    fn confirmed(&self) -> impl Iterator<Item = &'a Intent> {
        self.intents.iter().copied().filter(|it| self.backups.contains_key(&it.cluster))
    }

    pub(super) fn end(&self, cluster: u64) -> Position {
        self.backups(cluster).filter_map(|backup| backup.end).max().unwrap_or_default()
    }

    pub(super) fn backups(&self, cluster: u64) -> impl Iterator<Item = &'a Backup> {
        self.backups.get(&cluster).into_iter().flatten().copied()
    }
}

/// Whether a backup was made after the store had an intent. In a copy of the target, the intent is later than all.
fn is_saved_after(backup: &Backup, intent: &Intent) -> bool {
    let Some(intent_ms) = intent.stored_ms else { return false };
    match backup.stamp {
        Stamp::Stored(stored_ms) => intent_ms < stored_ms.min(backup.to_ms),
        // An intent from before the archive's first state rather shows that the store's clock is wrong.
        Stamp::Confirmed(confirmed_ms) => {
            let times_ms = backup.from_ms - SKEW_MS_MAX..confirmed_ms - REPLACED_SKEW_MS_MAX;
            times_ms.contains(&intent_ms)
        }
        Stamp::Unknown => false,
    }
}
