//! Chooses the newest state of one owner among the backups of a target. Pure.
//!
//! Revisions order the backups of one cluster ID, unless an archive has recorded a rollback.
//! Only an [`Intent`] orders two cluster IDs, and only after the restored
//! cluster has made a backup, because a restore can be cancelled.
//!
//! ```text
//! cluster a    1 ---------- 90                  lost
//! cluster b           60 -> 1000000060 -- ..    intent: leaves a at 90      b is the newest
//! cluster a    1 ---------- 90 -- 95            a went on after that        a fork: a person chooses
//! ```
//!
//! # Why this is safe
//!
//! A wrong choice would serve old data as if it were new. So each rule here can only add a [`Doubt`], except two: the
//! order of revisions within a cluster, and a confirmed intent. An intent leaves only states that its restore has seen,
//! and that were either older than its source or given up by a person. Clocks never choose; they only add doubts.
//! A [succession](super::succession) is an intent that is recorded after the fact, and has stricter limits.

use std::collections::{BTreeMap, BTreeSet};

use super::{Backup, Intent, Position, Standing, Survey};

/// Two clocks that differ by more than this are no longer taken for the reason of a contradiction.
const SKEW_MS_MAX: i64 = 10 * 60 * 1000;
/// A backup that is later than the replacement of its cluster by more than this comes from a copy that still runs.
const REPLACED_SKEW_MS_MAX: i64 = 60 * 1000;

#[derive(Debug, PartialEq)]
pub(crate) enum Choice<'a> {
    /// The target has no backup that is, or may be, of this owner.
    Nothing,
    Newest(&'a Backup),
    /// A person has to choose among these candidates.
    Doubt(Doubt, Vec<&'a Backup>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Doubt {
    #[error("some records of the target are corrupt, missing or unreadable")]
    Defects,
    #[error("a backup names no owner, and may be the newest one")]
    UnknownOwner,
    #[error("no recorded restore orders the backups of several cluster IDs")]
    Unordered,
    #[error("a cluster went on making backups beyond the state from which another cluster began")]
    Fork,
    #[error("a later backup of the same cluster has a lower revision")]
    Diverged,
    #[error("the highest revision was saved without a quorum")]
    Stale,
    #[error("an archive still grows, so its cluster runs somewhere")]
    Growing,
    #[error("the cluster of these backups was seen alive, and silence does not prove its end")]
    SeenAlive,
}

/// The backups and the intents of one owner.
pub(crate) struct Lineage<'a> {
    survey: &'a Survey,
    /// The backups of each cluster ID, the newest last.
    clusters: BTreeMap<u64, Vec<&'a Backup>>,
    intents: Vec<&'a Intent>,
    /// See [`Survey::obstacles`].
    pub(crate) obstacles: Vec<String>,
    missing: Vec<&'a Backup>,
}

impl<'a> Lineage<'a> {
    pub(crate) fn of(survey: &'a Survey, owner: &str) -> Self {
        let mut clusters: BTreeMap<u64, Vec<&Backup>> = BTreeMap::new();
        for backup in survey.backups.iter().filter(|it| it.owner.as_deref() == Some(owner)) {
            clusters.entry(backup.cluster.unwrap_or(0)).or_default().push(backup);
        }
        for backups in clusters.values_mut() {
            backups.sort_by_key(|it| {
                let is_open = it.standing != Standing::Superseded;
                (is_open, it.newest(), !it.may_be_stale, it.end == it.newest(), it.to_ms)
            });
        }
        let intents = survey.intents.iter().filter(|it| it.owner == owner).collect();
        let obstacles = survey.obstacles(owner);
        Self { survey, clusters, intents, obstacles, missing: survey.missing(owner) }
    }

    pub(crate) fn choose(&self) -> Choice<'a> {
        let heads: Vec<u64> =
            self.clusters.keys().copied().filter(|cluster| !self.is_left(*cluster)).collect();
        let newest_of = |cluster: &u64| self.clusters[cluster].last().copied();
        let mut candidates: Vec<&Backup> = heads.iter().filter_map(newest_of).collect();

        // Find the one cluster that no restore has left.
        if self.clusters.is_empty() {
            candidates.extend(self.unowned());
        }
        if !self.obstacles.is_empty() {
            return Choice::Doubt(Doubt::Defects, candidates);
        }
        let head = match heads[..] {
            [] if self.clusters.is_empty() && candidates.is_empty() => return Choice::Nothing,
            [] if self.clusters.is_empty() => {
                return Choice::Doubt(Doubt::UnknownOwner, candidates);
            }
            [] => {
                let all = self.clusters.keys().filter_map(newest_of).collect();
                return Choice::Doubt(Doubt::Unordered, all);
            }
            [head] => head,
            _ => {
                let is_parent =
                    |it: &&Intent| heads.iter().any(|head| it.leaves.contains_key(head));
                let doubt = if !self.confirmed().any(|it| is_parent(&it)) {
                    Doubt::Unordered
                } else if candidates.iter().any(|it| it.may_be_stale) {
                    Doubt::Stale
                } else {
                    Doubt::Fork
                };
                return Choice::Doubt(doubt, candidates);
            }
        };
        self.choose_within(&self.clusters[&head], candidates[0])
    }

    /// Looks for reasons to doubt `newest`, which has the highest revision among the `backups` of its cluster.
    fn choose_within(&self, backups: &[&'a Backup], newest: &'a Backup) -> Choice<'a> {
        let mut current = backups.iter().copied().filter(|it| !it.may_be_stale);
        if newest.may_be_stale {
            let candidates = [newest].into_iter().chain(current.next_back());
            return Choice::Doubt(Doubt::Stale, candidates.collect());
        }
        if newest.standing == Standing::Disputed {
            let disputed = current.filter(|it| it.standing == Standing::Disputed);
            return Choice::Doubt(Doubt::Diverged, disputed.collect());
        }
        let contradicts = |it: &&Backup| {
            let is_later = it.newest() < newest.newest() && it.to_ms > newest.to_ms + SKEW_MS_MAX;
            // A snapshot outside the archive may be from before or after a rollback.
            let may_be_abandoned = newest.standing == Standing::Unrecorded
                && it.newest() < it.end
                && it.end >= newest.end;
            let has_lost_successor = it.standing == Standing::Superseded
                && it.end > newest.end
                && newest.standing == Standing::Unrecorded;
            is_later && it.standing != Standing::Superseded
                || may_be_abandoned
                || has_lost_successor
        };
        if let Some(later) = current.filter(contradicts).max_by_key(|it| it.to_ms) {
            return Choice::Doubt(Doubt::Diverged, vec![newest, later]);
        }
        // A release names no owner: after a rollback of the image, or in a lost cluster that an empty one has followed.
        // Each `resume` begins above all these revisions, so one choice ends this doubt.
        let was_restored = self.descends_from_restore(newest.cluster);
        let may_be_newer = |it: &&Backup| match it.end {
            Some(end) => Some(end) > newest.end,
            None => it.to_ms > newest.to_ms || !was_restored,
        };
        match self.unowned().filter(may_be_newer).max_by_key(|it| it.to_ms) {
            Some(unowned) => Choice::Doubt(Doubt::UnknownOwner, vec![newest, unowned]),
            None => Choice::Newest(newest),
        }
    }

    /// Returns whether a restore from this target has created the cluster, or a cluster that it succeeds.
    fn descends_from_restore(&self, mut cluster: Option<u64>) -> bool {
        // The bound ends a circle of successions.
        for _ in 0..self.intents.len() {
            let mut own = self.intents.iter().filter(|it| Some(it.cluster) == cluster);
            if own.clone().any(|it| !it.is_succession()) {
                return true;
            }
            cluster = own.next().and_then(|succession| succession.replaces);
        }
        false
    }

    /// Returns the backups that a person may choose: those of the owner, and those of no known owner.
    pub(crate) fn eligible(&self) -> impl Iterator<Item = &'a Backup> {
        self.own().into_iter().chain(self.unowned())
    }

    /// Returns the backups of the owner, each cluster's newest last.
    pub(crate) fn own(&self) -> Vec<&'a Backup> {
        self.clusters.values().flatten().copied().collect()
    }

    /// Returns the backups of the owner that are new or longer since an `earlier` survey. A heartbeat counts too.
    pub(crate) fn grown_since(&self, earlier: &Lineage) -> Vec<&'a Backup> {
        let extent = |backup: &Backup| (backup.id(), backup.to_ms, backup.end);
        let known: BTreeSet<_> = earlier.own().into_iter().map(extent).collect();
        self.own().into_iter().filter(|backup| !known.contains(&extent(backup))).collect()
    }

    /// Returns the highest revision that a cluster of the owner is known to have had, or to have been about to have.
    pub(crate) fn highest_revision(&self) -> Option<i64> {
        let saved = self.eligible().chain(self.missing.iter().copied());
        let saved = saved.filter_map(|backup| Some(backup.end?.revision));
        let started = self.intents.iter().map(|intent| intent.start_revision);
        self.survey.above_unknown_starts(saved.chain(started).max())
    }

    /// Returns the end of each cluster. A start from the newest state leaves them all, and so does a person's choice.
    pub(crate) fn ends(&self) -> BTreeMap<u64, Position> {
        let mut ends = BTreeMap::from_iter(self.clusters.keys().map(|id| (*id, self.end(*id))));
        let missing = self.missing.iter().filter(|it| it.owner.is_some());
        for (cluster, end) in missing.filter_map(|it| it.cluster.zip(it.end)) {
            ends.entry(cluster).and_modify(|held| *held = end.max(*held)).or_insert(end);
        }
        ends
    }

    /// Returns the ends that a restore in place leaves: those of the `given_up` clusters, and of their ancestors.
    pub(crate) fn ends_behind(&self, given_up: &BTreeSet<u64>) -> BTreeMap<u64, Position> {
        let intents = || self.intents.iter().filter(|it| given_up.contains(&it.cluster));
        let mut ends = self.ends();
        ends.retain(|cluster, _| {
            given_up.contains(cluster) || intents().any(|intent| self.is_left_by(intent, *cluster))
        });
        // The replaced cluster may make its first backup while the restore runs.
        for cluster in given_up {
            ends.entry(*cluster).or_default();
        }
        ends
    }

    /// Returns the backups that are, or may be, of the owner, and that may be newer than `revision` of `source`.
    pub(crate) fn passed_over(&self, source: &Backup, revision: i64) -> Vec<&'a Backup> {
        let mut candidates = match self.choose() {
            Choice::Nothing => Vec::new(),
            Choice::Newest(newest) => vec![newest],
            Choice::Doubt(_, candidates) => candidates,
        };
        // After a rollback, the revisions above the newest state are the older ones.
        let is_higher = |it: &Backup| {
            it.newest().is_none_or(|newest| {
                newest.revision > revision || Some(newest) < it.end && newest.revision < revision
            })
        };
        candidates
            .retain(|it| it.owner.is_some() && (it.cluster != source.cluster || is_higher(it)));

        // The backups of a release name no owner. They matter unless the source belongs to another name.
        if self.eligible().any(|backup| backup == source) {
            let is_later = |it: &&Backup| *it != source && it.to_ms > source.to_ms && is_higher(it);
            candidates.extend(self.unowned().filter(is_later).max_by_key(|it| it.to_ms));
        }
        candidates
    }

    fn unowned(&self) -> impl Iterator<Item = &'a Backup> + use<'a> {
        self.survey.backups.iter().filter(|backup| backup.owner.is_none())
    }

    fn confirmed(&self) -> impl Iterator<Item = &'a Intent> {
        self.intents.iter().copied().filter(|it| self.clusters.contains_key(&it.cluster))
    }

    fn end(&self, cluster: u64) -> Position {
        self.backups(cluster).filter_map(|backup| backup.end).max().unwrap_or_default()
    }

    pub(super) fn backups(&self, cluster: u64) -> impl Iterator<Item = &'a Backup> {
        self.clusters.get(&cluster).into_iter().flatten().copied()
    }

    fn is_left(&self, cluster: u64) -> bool {
        self.confirmed().any(|intent| self.is_left_by(intent, cluster))
    }

    fn is_left_by(&self, intent: &Intent, cluster: u64) -> bool {
        let Some(held) = intent.leaves.get(&cluster).filter(|_| intent.cluster != cluster) else {
            return false;
        };
        // The target may already have held a fork when the succession was recorded. Only the times show that.
        if let Some(replaced_ms) = intent.replaced_ms {
            let limit_ms = replaced_ms.saturating_add(REPLACED_SKEW_MS_MAX);
            let has_gone_on = self.backups(cluster).any(|backup| backup.to_ms > limit_ms);
            return self.end(cluster) <= *held && !has_gone_on;
        }
        if self.end(cluster) <= *held {
            return true;
        }
        // A replaced cluster serves while its restore runs, and the operator stops it before the successor serves.
        // So its backups may go beyond the intent. If they are later than the successor's, a copy of its PVCs runs.
        let began_ms = self.backups(intent.cluster).map(|backup| backup.from_ms).min();
        let has_outlived = |backup: &Backup| {
            backup.end > Some(*held) && began_ms.is_some_and(|it| backup.to_ms > it + SKEW_MS_MAX)
        };
        intent.replaces == Some(cluster) && !self.backups(cluster).any(has_outlived)
    }
}

#[cfg(test)]
mod tests;
