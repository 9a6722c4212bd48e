//! Chooses the newest backup of one owner in a target. Pure.
//!
//! [`clusters`](super::clusters) chooses the cluster ID, and [`newest`] chooses among the backups of that ID. An
//! archive counts as one backup, with the state that its own notes show to be the newest.
//!
//! # Why this is safe
//!
//! A wrong choice would serve old data as if it were new, whereas a needless doubt only makes the start wait for a
//! person. So each rule here can only add a [`Doubt`]. The front page of this crate explains each doubt.
//!
//! One limit remains. If a cluster without an archive is rolled back under the same ID, only the times of its snapshots
//! show that. A wrong clock can hide the rollback, and the choice is then the abandoned, higher revision.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::marker::PhantomData;

use super::clusters::{ClusterVerdict, Clusters};
use super::contents::{Backup, SKEW_MS_MAX, Stamp, Standing, Survey};
use crate::newest::{Evidence, Position, Verdict, newest};

#[derive(Debug, PartialEq)]
pub enum Choice<'a> {
    /// The target has no backup that is, or may be, of this owner.
    Nothing,
    Newest(&'a Backup),
    /// A person has to choose among these candidates.
    Doubt(Doubt, Vec<&'a Backup>),
}

/// The reason why a person has to choose the backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Doubt {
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
    #[error(
        "this cluster has no backup, but a cluster of its name in another namespace has, and is missing or cannot be \
         looked up"
    )]
    Namesake,
    #[error(
        "this cluster may have moved: a cluster of its name in another namespace continues its newest backup, and is \
         missing or cannot be looked up"
    )]
    Moved,
}

/// The evidence that manifests and the names in archives give for the backups of one cluster.
struct Listed<'a>(PhantomData<&'a Backup>);

impl<'a> Evidence for Listed<'a> {
    type End = &'a Backup;
    type Reach = Reach;
    type Halt = Infallible;

    fn reach(&self, backup: &Backup) -> Reach {
        reach(backup)
    }

    fn may_be_stale(&self, backup: &Backup) -> bool {
        backup.may_be_stale
    }

    fn contains(&self, newest: &[&Backup], other: &Backup) -> Result<Option<bool>, Infallible> {
        let newest = newest[0];
        if other.may_be_stale {
            return Ok(Some(other.newest() <= newest.newest()));
        }
        // `other` may show that the cluster was rolled back from a revision at least as high as `newest`. If `newest`
        // is a snapshot that no archive links, no note places it before or after that rollback. It may then belong to
        // the abandoned history, so the answer is unknown.
        let has_abandoned = match other.standing {
            Standing::Superseded => other.end > newest.end,
            _ => other.newest() < other.end && other.end >= newest.end,
        };
        Ok((!has_abandoned || newest.standing != Standing::Unrecorded).then_some(true))
    }

    fn has_outlived(&self, other: &Backup, newest: &[&Backup]) -> bool {
        let newest = newest[0];
        let is_open =
            other.standing != Standing::Superseded || newest.standing == Standing::Superseded;
        let is_far_later =
            !matches!(other.stamp, Stamp::Confirmed(_)) && other.to_ms > newest.to_ms + SKEW_MS_MAX;
        let is_later = is_far_later || other.is_later_than(newest, newest.to_ms);
        is_open && other.newest() < newest.newest() && is_later
    }
}

/// Orders the backups of one cluster. The fields after `newest` only choose among backups of one state.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Reach {
    is_open: bool,
    newest: Option<Position>,
    has_quorum: bool,
    has_one_history: bool,
    to_ms: i64,
}

fn reach(backup: &Backup) -> Reach {
    Reach {
        is_open: backup.standing != Standing::Superseded,
        newest: backup.newest(),
        has_quorum: !backup.may_be_stale,
        has_one_history: backup.end == backup.newest(),
        to_ms: backup.to_ms,
    }
}

/// The backups and the records of one owner.
pub struct Lineage<'a> {
    survey: &'a Survey,
    /// The backups of each cluster ascend by their [`Reach`].
    pub(super) clusters: Clusters<'a>,
    /// See [`Survey::obstacles`].
    pub(crate) obstacles: Vec<String>,
    missing: Vec<&'a Backup>,
}

impl<'a> Lineage<'a> {
    pub fn of(survey: &'a Survey, owner: &str) -> Self {
        let mut clusters: BTreeMap<u64, Vec<&Backup>> = BTreeMap::new();
        for backup in survey.backups.iter().filter(|it| it.owner.as_deref() == Some(owner)) {
            clusters.entry(backup.cluster.unwrap_or(0)).or_default().push(backup);
        }
        clusters.values_mut().for_each(|backups| backups.sort_by_key(|backup| reach(backup)));
        let restore_records =
            survey.restore_records.iter().filter(|it| it.owner == owner).collect();
        let clusters = Clusters { backups: clusters, restore_records };
        Self {
            survey,
            clusters,
            obstacles: survey.obstacles(owner),
            missing: survey.missing(owner),
        }
    }

    pub fn choose(&self) -> Choice<'a> {
        let furthest_of = |clusters: &[u64]| -> Vec<&'a Backup> {
            clusters.iter().filter_map(|cluster| self.clusters.backups(*cluster).last()).collect()
        };
        let (doubt, candidates) = match self.clusters.newest() {
            ClusterVerdict::Newest(cluster) if self.obstacles.is_empty() => {
                return self.choose_within(&self.clusters.backups[&cluster]);
            }
            ClusterVerdict::Newest(cluster) => (Doubt::Defects, furthest_of(&[cluster])),
            ClusterVerdict::Nothing => (Doubt::UnknownOwner, self.unowned().collect()),
            ClusterVerdict::Unordered(clusters) => (Doubt::Unordered, furthest_of(&clusters)),
            ClusterVerdict::Fork(clusters) => {
                let candidates = furthest_of(&clusters);
                let has_stale = candidates.iter().any(|backup| backup.may_be_stale);
                (if has_stale { Doubt::Stale } else { Doubt::Fork }, candidates)
            }
        };
        match self.obstacles.is_empty() {
            true if candidates.is_empty() => Choice::Nothing,
            true => Choice::Doubt(doubt, candidates),
            false => Choice::Doubt(Doubt::Defects, candidates),
        }
    }

    /// Chooses among the backups of one cluster.
    fn choose_within(&self, backups: &[&'a Backup]) -> Choice<'a> {
        let Ok(verdict) = newest(&Listed(PhantomData), backups);
        let is_disputed = |backup: &&Backup| backup.standing == Standing::Disputed;
        let newest = match verdict {
            Verdict::Nothing => return Choice::Nothing,
            Verdict::Newest(ends) | Verdict::Rivals(ends) if is_disputed(&ends[0]) => {
                let disputed = backups.iter().copied().filter(is_disputed);
                return Choice::Doubt(Doubt::Diverged, disputed.collect());
            }
            Verdict::Rivals(ends) => {
                let latest = ends[1..].iter().copied().max_by_key(|backup| backup.to_ms);
                return Choice::Doubt(
                    Doubt::Diverged,
                    [ends[0]].into_iter().chain(latest).collect(),
                );
            }
            Verdict::Stale { stale, newest } => {
                return Choice::Doubt(Doubt::Stale, [stale].into_iter().chain(newest).collect());
            }
            Verdict::Newest(ends) => ends[0],
        };

        // Releases before 0.4 name no owner, and such a backup may still be this cluster's newest. The image may have
        // been rolled back to such a release, or the backup is from a lost cluster that an empty one has followed. So
        // it is a doubt if it has a higher revision. If its revision is unknown, it is a doubt unless it is older and
        // this cluster descends from a restore. Each `resume` begins above all known revisions and records a restore,
        // so the doubt does not return after a person has chosen once.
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
        // Successions can form a cycle. A chain without one has at most one step for each record.
        for _ in 0..self.clusters.restore_records.len() {
            let mut own =
                self.clusters.restore_records.iter().filter(|it| Some(it.cluster) == cluster);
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
    pub fn own(&self) -> Vec<&'a Backup> {
        self.clusters.backups.values().flatten().copied().collect()
    }

    /// Returns the backups of the owner that are new or longer since an `earlier` survey. A heartbeat counts too.
    pub(crate) fn grown_since(&self, earlier: &Lineage) -> Vec<&'a Backup> {
        let extent = |backup: &Backup| (backup.id(), backup.to_ms, backup.end);
        let known: BTreeSet<_> = earlier.own().into_iter().map(extent).collect();
        self.own().into_iter().filter(|backup| !known.contains(&extent(backup))).collect()
    }

    /// Returns the highest revision that any cluster of the owner may have shown to a client, as far as the target
    /// knows. That includes the start revisions of restores whose cluster never made a backup.
    pub(crate) fn highest_revision(&self) -> Option<i64> {
        let saved = self.eligible().chain(self.missing.iter().copied());
        let saved = saved.filter_map(|backup| Some(backup.end?.revision));
        let started = self.clusters.restore_records.iter().map(|record| record.start_revision);
        self.survey.above_unknown_starts(saved.chain(started).max())
    }

    /// Returns the end of each cluster. A start from the newest state leaves them all, and so does a person's choice.
    pub(crate) fn ends(&self) -> BTreeMap<u64, Position> {
        let mut ends = BTreeMap::from_iter(
            self.clusters.backups.keys().map(|id| (*id, self.clusters.end(*id))),
        );
        let missing = self.missing.iter().filter(|it| it.owner.is_some());
        for (cluster, end) in missing.filter_map(|it| it.cluster.zip(it.end)) {
            ends.entry(cluster).and_modify(|held| *held = end.max(*held)).or_insert(end);
        }
        ends
    }

    /// Returns the ends that a restore in place leaves: those of the `given_up` clusters, and of their ancestors.
    pub(crate) fn ends_behind(&self, given_up: &BTreeSet<u64>) -> BTreeMap<u64, Position> {
        let restore_records =
            || self.clusters.restore_records.iter().filter(|it| given_up.contains(&it.cluster));
        let mut ends = self.ends();
        ends.retain(|cluster, _| {
            given_up.contains(cluster)
                || restore_records().any(|record| self.clusters.is_left_by(record, *cluster))
        });
        // The replaced cluster may have no backup yet, and make its first while the restore runs. Name it anyway, or no
        // record would order it and its successor.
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
        // If an archive has recorded a rollback, a source revision above its newest state is an abandoned one. The
        // newest state is then newer than the source, although its revision is lower.
        let is_higher = |it: &Backup| {
            it.newest().is_none_or(|newest| {
                newest.revision > revision || Some(newest) < it.end && newest.revision < revision
            })
        };
        candidates
            .retain(|it| it.owner.is_some() && (it.cluster != source.cluster || is_higher(it)));

        // Releases before 0.4 name no owner, so a later backup without an owner may be a newer state of the source. If
        // the source belongs to another owner, the user is copying that cluster, and such backups do not count.
        if self.eligible().any(|backup| backup == source) {
            let is_later = |it: &&Backup| *it != source && it.to_ms > source.to_ms && is_higher(it);
            candidates.extend(self.unowned().filter(is_later).max_by_key(|it| it.to_ms));
        }
        candidates
    }

    fn unowned(&self) -> impl Iterator<Item = &'a Backup> + use<'a> {
        self.survey.backups.iter().filter(|backup| backup.owner.is_none())
    }
}

#[cfg(test)]
mod tests;
