//! The facts that a listing of a target has found. Pure.

use super::records::RestoreRecord;
use crate::archive::{BaseName, ClusterOrder, DELAY_MS_MAX, TimelineId};
use crate::location::FileEntry;
use crate::newest::Position;

/// The largest difference between two clocks that is still accepted as the explanation of contradictory times.
pub(super) const SKEW_MS_MAX: i64 = 10 * 60 * 1000;

/// A snapshot, or the part of an archive that belongs to one cluster ID.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Backup {
    /// The file or the directory in the target.
    pub name: String,
    /// A backup with an owner also has a cluster ID and an end.
    pub owner: Option<String>,
    pub cluster: Option<u64>,
    pub from_revision: Option<i64>,
    pub end: Option<Position>,
    /// The number of keys, if a manifest names it.
    pub keys: Option<u64>,
    pub from_ms: i64,
    pub to_ms: i64,
    /// The timeline that has the end. Only an archive has one.
    pub timeline: Option<TimelineId>,
    pub is_encrypted: bool,
    pub may_be_stale: bool,
    pub standing: Standing,
    pub stamp: Stamp,
}

/// A further time of a backup, which only a comparison with another backup needs.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Stamp {
    #[default]
    Unknown,
    /// The time of a snapshot's upload, by the store's clock. If the target was copied, it is the time of the copying.
    Stored(i64),
    /// The last time at which an archiver has confirmed that its cluster was at the newest state. The time of the last
    /// chunk is no substitute, because an archiver that catches up sees a revision long after its commit.
    Confirmed(i64),
}

/// The place of a backup in the order that an archive's notes record. Revisions alone cannot give that order, because a
/// rollback can keep the cluster ID.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Standing {
    /// No archive links this snapshot.
    #[default]
    Unrecorded,
    /// The snapshot's archive has a later state, or must compare the snapshot with another end.
    Superseded,
    /// The newest state of the backup.
    Open(Position),
    /// The archive has several ends, and the furthest may be abandoned.
    Disputed,
}

/// A record that exists, but cannot be understood.
#[derive(Clone, Debug, PartialEq)]
pub struct Defect {
    pub owner: Option<String>,
    pub text: String,
}

/// The contents of a target.
#[derive(Clone, Debug, Default)]
pub struct Survey {
    /// Ordered by owner, and then by time.
    pub backups: Vec<Backup>,
    pub(crate) restore_records: Vec<RestoreRecord>,
    pub defects: Vec<Defect>,
    pub gaps: Gaps,
    /// The folders that are no archives. They may be other targets.
    pub other_folders: Vec<String>,
}

/// The parts of a target that are gone, offline or denied.
#[derive(Clone, Debug, Default)]
pub struct Gaps {
    /// The snapshots of which only the manifest is left.
    pub(super) missing: Vec<Backup>,
    /// The path of each unreadable restore record, and the cluster ID in that path.
    pub(super) restore_records: Vec<(String, Option<u64>)>,
    /// The error of each unreadable record.
    pub refusals: Vec<String>,
}

impl Backup {
    /// Describes a snapshot by the listing alone.
    pub(super) fn unknown(name: &str, file: &FileEntry) -> Self {
        let time_ms = file.modified_ms;
        let stamp = Stamp::Stored(file.stored_by_ms);
        Self { name: name.to_owned(), from_ms: time_ms, to_ms: time_ms, stamp, ..Self::default() }
    }

    /// Returns the state that a restore gives. After a rollback, an archive's `end` lies above that state.
    pub fn newest(&self) -> Option<Position> {
        if let Standing::Open(position) = self.standing { Some(position) } else { self.end }
    }

    /// Takes its standing from the order in the archive `name`.
    pub(super) fn place_in(&mut self, name: &str, order: &ClusterOrder) {
        let Some(end) = self.end.filter(|_| self.cluster == Some(order.cluster)) else { return };
        let is_own =
            |link: &BaseName| (link.time_ms, link.identity.revision) == (self.to_ms, end.revision);
        if self.timeline.is_none() {
            self.standing = match order.links.iter().find(|(link, _)| is_own(link)) {
                Some((_, true)) if order.is_disputed => Standing::Disputed,
                Some((_, true)) => Standing::Open(end),
                Some((_, false)) => Standing::Superseded,
                None => self.standing,
            };
        } else if self.name == name {
            let position = order.position;
            self.stamp = Stamp::Confirmed(order.confirmed_ms);
            self.standing =
                if order.is_disputed { Standing::Disputed } else { Standing::Open(position) };
            self.timeline = self.timeline.filter(|_| position == end).or(Some(order.timeline));
        }
    }

    /// Whether the clocks show that this backup's cluster was alive after the time `other_ms` of another backup.
    ///
    /// The two writers may have run on machines whose clocks differ. For two snapshots, the upload times help, because
    /// both come from the one clock of the store. Any other pair must differ by more than the allowed delay.
    ///
    /// Two snapshots get no such allowance. If two saves run at once, the save with the older state may get its
    /// response last, and then looks like a save after a rollback. No stored time tells the two cases apart. The first
    /// upload seems to last beyond the second save also if the saver's clock is behind the store's clock, or if the
    /// target was copied. So both cases count as later. That is safe, because a later backup can only add a doubt, and
    /// the cluster's next snapshot ends a needless one. Excusing both would restore an abandoned history instead.
    pub(super) fn is_later_than(&self, other: &Self, other_ms: i64) -> bool {
        match (self.stamp, other.stamp) {
            (Stamp::Stored(stored_ms), Stamp::Stored(other_stored_ms)) => {
                // The saver's clock was ahead if the store had this snapshot before its claimed time, and also before
                // the other snapshot. The second fact alone proves nothing, because copying a target uploads the
                // objects in any order. But copying never gives an upload time before the save.
                let is_skew = stored_ms < self.to_ms && stored_ms < other_stored_ms;
                self.to_ms > other_ms && !is_skew
            }
            (Stamp::Confirmed(confirmed_ms), _) => confirmed_ms > other_ms + DELAY_MS_MAX,
            _ => self.to_ms > other_ms + DELAY_MS_MAX,
        }
    }

    /// Returns the cluster ID of an archive. A snapshot is restored without one.
    pub(crate) fn archived_cluster(&self) -> Option<u64> {
        self.timeline.and(self.cluster)
    }

    /// Returns the text by which a person chooses this backup.
    pub fn id(&self) -> String {
        match self.archived_cluster() {
            Some(cluster) => format!("{}@{cluster:x}", self.name),
            None => self.name.clone(),
        }
    }
}

impl Survey {
    /// Returns each owner once.
    pub fn owners(&self) -> Vec<&str> {
        let backups = self.backups.iter().chain(&self.gaps.missing);
        let mut owners: Vec<&str> = backups.flat_map(|it| it.owner.as_deref()).collect();
        owners.sort_unstable();
        owners.dedup();
        owners
    }
}
