//! Takes the steps of `quorate snapshot save`, `delete`, `restore` and `resume`.

use std::collections::BTreeMap;

use bytes::Bytes;
use sha2::{Digest as _, Sha256};

use super::cluster::{State, Users};
use super::model::{Reading, manifest_of};
use super::process::Shared;
use super::store::{Memory, file_of};
use super::{OWNER, SAVER};
use crate::logic::mvcc::stored;
use crate::storage::backup::Image;
use crate::storage::etcd::read_users;
use crate::tools::backup::archive::{
    Archive, ArchiveError, BaseName, Event, Excerpt, Expiry, Identity, Link, Point, Snapshot,
    Target, TimelineId, list_for_save, time_text,
};
use crate::tools::backup::location::{Folder, Manifest, Provenance, Summary};
use crate::tools::backup::newest::Position;
use crate::tools::backup::survey::Backup;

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

/// The ways to save a snapshot.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Save {
    Linked,
    LinkedWithoutQuorum,
    /// The command has no `--archive`.
    Plain,
    PlainWithoutQuorum,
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
    replay(&Point::to_resume(archive, cluster, is_chosen).await?.0).await
}

/// Restores the backup that `resume` or a person has chosen.
pub(super) async fn restore_backup(
    target: &Folder,
    archive: &Archive,
    backup: &Backup,
    is_chosen: bool,
) -> Result<Restored, ArchiveError> {
    if let Some(cluster) = backup.archived_cluster() {
        return restore_cluster(archive, cluster, is_chosen).await;
    }
    let file = target.fetch(&backup.name, &mut |_, _| {}).await?;
    let snapshot = Snapshot::open(file, &backup.name).await?;
    let revision = snapshot.identity.revision;
    let mut keys = BTreeMap::new();
    let take = &mut |event| apply(&mut keys, event);
    snapshot.read_excerpt(&mut Excerpt {
        is_selected: &|_| true,
        last_revision: revision,
        needs_history: false,
        take,
    })?;
    Ok(Restored {
        revision,
        timeline: None,
        keys,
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

pub(super) async fn save(
    shared: &Shared,
    location: &str,
    way: Save,
    random: u32,
) -> Result<(), ArchiveError> {
    let has_quorum = matches!(way, Save::Linked | Save::Plain);
    let listed_tick = shared.store.tick();
    let seen = match way {
        Save::Linked | Save::LinkedWithoutQuorum => Some(list_for_save(&shared.archive).await?),
        Save::Plain | Save::PlainWithoutQuorum => None,
    };
    let reading = Reading::of(shared, has_quorum, listed_tick, SAVER);
    let bytes = shared.cluster.borrow().snapshot(has_quorum);
    let snapshot = Snapshot::open(file_of(&bytes), location).await?;
    let link = Link::new(location.to_owned(), &snapshot.image, file_of(&bytes).path())?;
    let name = BaseName {
        time_ms: reading.time_ms,
        identity: snapshot.identity,
        cluster: shared.cluster.borrow().periods[reading.period].id,
        timeline: TimelineId::above(
            seen.as_ref().and_then(|seen| seen.highest),
            reading.time_ms,
            random,
        ),
        is_saved: true,
        may_be_stale: !has_quorum,
    };
    shared.ledger.borrow_mut().add_base(
        &shared.cluster.borrow(),
        &name,
        reading,
        Some(location.to_owned()),
    );
    store_snapshot(&Memory::new(&shared.store, false), location, bytes, &name).await?;
    let Some(seen) = seen else { return Ok(()) };
    shared.archive.add_link(&name, &link, &seen).await
}

/// Stores a snapshot, and then its manifest. `name` has their facts.
pub(super) async fn store_snapshot(
    memory: &Memory,
    location: &str,
    bytes: Vec<u8>,
    name: &BaseName,
) -> Result<(), ArchiveError> {
    let Identity { revision, users, .. } = name.identity;
    let manifest = Manifest {
        summary: Summary { revision, ..Summary::default() },
        may_be_stale: name.may_be_stale,
        is_lossy: false,
        provenance: Provenance {
            owner: Some(OWNER.to_owned()),
            cluster: Some(format!("{:x}", name.cluster)),
            time: Some(time_text(name.time_ms)),
            position: Some(Position { revision, users }),
        },
    };
    let manifest =
        manifest.encode(file_of(&bytes).path(), &Sha256::digest(&bytes)).expect("the file exists");
    memory.put(location, bytes.into()).await?;
    Ok(memory.put(&manifest_of(location), manifest.into()).await?)
}

pub(super) async fn delete(
    shared: &Shared,
    location: &str,
    random: u32,
) -> Result<(), ArchiveError> {
    let expiry = Expiry::prepare(&shared.archive, location, random).await?;
    let memory = Memory::new(&shared.store, false);
    memory.delete(vec![location.to_owned()]).await?;
    memory.delete(vec![manifest_of(location)]).await?;
    expiry.delete().await.map(drop)
}
