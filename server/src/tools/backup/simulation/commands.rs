//! Takes the steps of `quorate snapshot save`, `delete`, `restore` and `resume`.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;

use super::SAVER;
use super::cluster::{State, Users};
use super::model::Reading;
use super::process::Shared;
use super::store::{Memory, file_of};
use crate::logic::mvcc::stored;
use crate::storage::etcd::read_users;
use crate::tools::backup::archive::{
    Archive, ArchiveError, BaseName, Link, Point, Snapshot, Target, TimelineId,
};

/// The result of a restore.
#[derive(Debug)]
pub(super) struct Restored {
    pub(super) revision: i64,
    /// The ID that the command prints for the other members.
    pub(super) timeline: TimelineId,
    pub(super) keys: BTreeMap<Bytes, Bytes>,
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
    let catalog = archive.catalog_for(target, timeline).await?;
    replay(archive, &archive.locate(&catalog, target, timeline).await?).await
}

/// Restores the newest state of one cluster ID.
pub(super) async fn resume(
    archive: &Archive,
    cluster: u64,
    is_chosen: bool,
) -> Result<Restored, ArchiveError> {
    let mut catalog = archive.catalog().await?;
    catalog.retain_cluster(cluster);
    let (point, _) = archive.point_to_resume(&catalog, is_chosen).await?;
    replay(archive, &point).await
}

pub(super) async fn replay(archive: &Archive, point: &Point<'_>) -> Result<Restored, ArchiveError> {
    let mut keys = BTreeMap::new();
    let plan = archive.replay(point, |row| {
        if !row.key.is_tombstone() {
            keys.insert(stored::key(&row.stored).expect("a row has a key"), row.stored);
        }
    });
    let plan = plan.await?;
    let users = read_users(&plan.base.image)?;
    let role = users.role_names()[0].as_bytes()[0] - b'a';
    Ok(Restored {
        revision: point.revision,
        timeline: point.timeline(),
        keys,
        users: Users { revision: users.revision(), role },
        has_notes: !point.notes.is_empty(),
        is_users_noted: plan.users_note.is_some(),
    })
}

pub(super) async fn save(
    shared: &Shared,
    location: &str,
    has_quorum: bool,
    random: u32,
) -> Result<(), ArchiveError> {
    let listed_tick = shared.store.tick();
    let seen = shared.archive.seen().await?;
    let reading = Reading::of(shared, has_quorum, listed_tick, SAVER);
    let bytes = shared.cluster.borrow().snapshot(has_quorum);
    let snapshot = Snapshot::open(file_of(&bytes), location).await?;
    let link = Link::new(location.to_owned(), &snapshot.image, file_of(&bytes).path())?;
    let name = BaseName {
        time_ms: reading.time_ms,
        identity: snapshot.identity,
        cluster: shared.cluster.borrow().periods[reading.period].id,
        timeline: TimelineId::above(seen.highest, reading.time_ms, random),
        is_saved: true,
        may_be_stale: !has_quorum,
    };
    shared.ledger.borrow_mut().add_base(
        &shared.cluster.borrow(),
        &name,
        reading,
        Some(location.to_owned()),
    );
    memory(shared).put(location, bytes.into()).await?;
    shared.archive.add_link(&name, &link, &seen).await
}

pub(super) async fn delete(
    shared: &Shared,
    location: &str,
    random: u32,
) -> Result<(), ArchiveError> {
    let expiry = shared.archive.expire(location, random).await?;
    memory(shared).delete(vec![location.to_owned()]).await?;
    shared.archive.delete(&expiry).await.map(drop)
}

fn memory(shared: &Shared) -> Memory {
    Memory { store: Rc::clone(&shared.store), is_reliable: false }
}
