//! Reads a state of a backup into memory, so that a check can compare it with the model.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_logic::mvcc::stored;
use quorate_storage::backup::Image;
use quorate_storage::etcd::read_users;

use super::cluster::{State, Users};
use super::pods::Pod;
use crate::archive::{Archive, ArchiveError, Event, Excerpt, Point, Snapshot, Target, TimelineId};
use crate::commands::error::{SnapshotError, archive_failed};
use crate::commands::snapshots::{archive_at, fetch};
use crate::encryption::Keyring;
use crate::survey::Backup;

/// The result of a restore.
#[derive(Debug)]
pub(super) struct Restored {
    pub(super) revision: i64,
    /// The ID that the command prints for the other members. A snapshot has none.
    pub(super) timeline: Option<TimelineId>,
    pub(super) keys: BTreeMap<Bytes, Bytes>,
    /// The TTL of each lease, if an archive has given them.
    pub(super) leases: Option<BTreeMap<i64, i64>>,
    pub(super) users: Users,
    pub(super) is_users_noted: bool,
    /// Whether the command says anything about its choice.
    pub(super) has_notes: bool,
}

impl Restored {
    pub(super) fn is(&self, state: &State) -> bool {
        state.revision == self.revision && state.keys == self.keys
    }
}

pub(super) async fn restore(
    archive: &Archive,
    target: Target<'_>,
    timeline: Option<TimelineId>,
) -> Result<Restored, ArchiveError> {
    replay(&Point::find(archive, target, timeline).await?).await
}

/// Restores the newest state of one cluster ID in the archive.
pub(super) async fn restore_cluster(
    archive: &Archive,
    cluster: u64,
    is_chosen: bool,
) -> Result<Restored, ArchiveError> {
    replay(&Point::newest_of(archive, cluster, is_chosen).await?.0).await
}

/// As [`restore_cluster`], but only a person's choice accepts a state that comes from no earlier backup.
async fn resume_cluster(
    archive: &Archive,
    cluster: u64,
    is_chosen: bool,
) -> Result<Restored, ArchiveError> {
    // A choice must pass that doubt, so its expected state must not come from the code that decides this.
    if is_chosen {
        return restore_cluster(archive, cluster, true).await;
    }
    replay(&Point::to_resume(archive, cluster, false).await?.0).await
}

/// Reads the backup that `resume` or a person has chosen.
pub(super) async fn restore_backup(
    pod: &Pod,
    keyring: &Keyring,
    backup: &Backup,
    is_chosen: bool,
) -> Result<Restored, SnapshotError> {
    let place = pod.target.join(&backup.name);
    let restored = match backup.archived_cluster() {
        Some(cluster) => resume_cluster(&archive_at(&place, keyring)?, cluster, is_chosen).await,
        None => {
            let file = fetch(pod, &place, keyring).await?;
            restore_snapshot(&*Snapshot::open(file, &backup.name).await?)
        }
    };
    restored.map_err(archive_failed("read", &place))
}

pub(super) fn keys_of(snapshot: &Snapshot) -> Result<BTreeMap<Bytes, Bytes>, ArchiveError> {
    let mut keys = BTreeMap::new();
    let take = &mut |event| apply(&mut keys, event);
    snapshot.read_excerpt(&mut Excerpt {
        is_selected: &|_| true,
        last_revision: snapshot.identity.revision,
        needs_history: false,
        take,
    })?;
    Ok(keys)
}

fn restore_snapshot(snapshot: &Snapshot) -> Result<Restored, ArchiveError> {
    Ok(Restored {
        revision: snapshot.identity.revision,
        timeline: None,
        keys: keys_of(snapshot)?,
        leases: None,
        users: users_of(&snapshot.image)?,
        is_users_noted: false,
        has_notes: false,
    })
}

pub(super) fn apply(keys: &mut BTreeMap<Bytes, Bytes>, event: Event) {
    match event.version {
        Some(row) => keys.insert(event.key, stored::encode(&row.key, &row.value, row.numbers)),
        None => keys.remove(&event.key),
    };
}

pub(super) async fn replay(point: &Point<'_>) -> Result<Restored, ArchiveError> {
    let mut keys = BTreeMap::new();
    let plan = point.replay(|row| {
        if !row.key.is_tombstone() {
            keys.insert(stored::key(&row.stored).expect("a row has a key"), row.stored);
        }
    });
    let plan = plan.await?;
    Ok(Restored {
        revision: point.revision,
        timeline: Some(point.timeline),
        keys,
        leases: Some(plan.leases),
        users: users_of(&plan.base.image)?,
        has_notes: !point.notes.is_empty(),
        is_users_noted: plan.users_note.is_some(),
    })
}

fn users_of(image: &Image) -> Result<Users, ArchiveError> {
    let users = read_users(image)?;
    let role = users.role_names()[0].as_bytes()[0] - b'a';
    Ok(Users { revision: users.revision(), role })
}
