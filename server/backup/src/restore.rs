//! Creates the data directory of a member from a backup.
//!
//! The members of the new cluster are those of the flags, not those of the backup. The log begins after the entries
//! that would have added them. So a member that joins later gets the restored keys as a state snapshot.
//!
//! If a user restores the members from different backups, their logs are still equal, so Raft cannot notice that their
//! keys differ. Therefore the identity of the data directory describes the restored contents, and the members compare
//! these descriptions.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::sync_channel;

use quorate_base::process_memory;
use quorate_logic::auth::AuthStore;
use quorate_logic::consensus::{ConfState, HardState};
use quorate_logic::mvcc::{Row, RowKey};
use quorate_logic::state_machine::{Inventory, PastCompactions, Table, TableRow};
use quorate_storage::backup::{Image, ImageError, Records};
use quorate_storage::data_dir::{DataDir, Identity, RESTORED_FROM, USERS_LEVEL};
use quorate_storage::etcd::{has_lost_users, read_users, read_value, without_checkpoint};
use quorate_storage::fs::SharedFs;
use quorate_storage::index_file;
use quorate_storage::recovery::bump::bumped;
use quorate_storage::recovery::{RecoverError, Setup, identity};
use quorate_storage::state::{
    self, Compression, Fault, ReceiveError, StateHead, StatePart, StateReceiver,
};
use quorate_storage::wal::{Metadata, Position, Wal};

/// Rows that are written at once, and the bytes at which fewer rows are enough.
pub(super) const ROWS_PER_PART: usize = 10_000;
pub(super) const BYTES_PER_PART: usize = 1 << 20;
/// The parts that one thread reads while another thread still writes earlier parts.
pub(super) const PARTS_AHEAD: usize = 4;

/// A CRC-32C over the restored contents. The files of two members differ even if their contents are equal.
#[derive(Default)]
pub(super) struct Checksum(u32);

impl Checksum {
    pub(super) fn add(&mut self, field: &[u8]) {
        self.0 = crc32c::crc32c_append(self.0, &(field.len() as u64).to_be_bytes());
        self.0 = crc32c::crc32c_append(self.0, field);
    }
}

/// Settings of a restore, beside those of the member.
#[derive(Clone, Copy, Debug, Default)]
pub struct RestoreOptions {
    /// Raises the revision by this much, so that clients which know later revisions of the old cluster do not see
    /// the revision go back. History before the new revision is then compacted.
    pub bump_revision: i64,
    /// Raises the revision at least to this one, as a bump does.
    pub min_revision: i64,
    pub refuses_auth: bool,
    /// Whether the user accepts a cluster without a login, from a salvage that has lost the users.
    pub accepts_lost_users: bool,
    /// The bytes of data that the member's quota allows, if the operator has named them.
    pub data_bytes_max: Option<u64>,
    pub compression: Compression,
}

impl RestoreOptions {
    pub(super) fn admit(self, users: AuthStore) -> Result<AuthStore, BackupRestoreError> {
        if self.refuses_auth && users.is_enabled() {
            Err(BackupRestoreError::HasUsers)
        } else {
            Ok(users)
        }
    }
}

/// The result of a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Restored {
    /// The revision of the new cluster.
    pub revision: i64,
    pub rows: u64,
}

/// Why a backup was not restored. The next attempt begins again.
#[derive(Debug, thiserror::Error)]
pub enum BackupRestoreError {
    #[error(
        "{} already has the data of a member; give another --data-dir, or move that folder away",
        path.display()
    )]
    NotEmpty { path: PathBuf },
    /// Only a restore Job of the operator gets this error, if its cluster has no TLS.
    #[error(
        "the backup has auth on, which needs TLS; first set tls.mode and auth.enabled in the cluster"
    )]
    HasUsers,
    #[error(
        "the salvage of this snapshot may have lost the users, so a restored cluster would let anyone read and \
         write all keys; use another backup, or run `quorate snapshot restore --accept-lost-users` on the snapshot, \
         and enable authentication before clients can connect"
    )]
    LostUsers,
    /// Only a restore Job of the operator gets this error.
    #[error("the backup has {data_bytes} bytes of data, but this volume allows only {bytes_max}")]
    TooLarge { data_bytes: u64, bytes_max: u64 },
    #[error(transparent)]
    Image(#[from] ImageError),
    #[error(transparent)]
    Member(#[from] RecoverError),
    #[error(transparent)]
    State(#[from] ReceiveError),
    #[error("cannot write {}: {fault}", path.display())]
    Install { path: PathBuf, fault: Fault },
}

/// Creates the member of `setup` with the keys, leases and users of `image`. Calls `progress` with the bytes written so
/// far. With `checks_digest`, a backup with a wrong digest is refused.
///
/// # Errors
/// [`BackupRestoreError`].
pub(crate) fn restore_image(
    setup: &Setup,
    image: &Image,
    options: RestoreOptions,
    checks_digest: bool,
    progress: impl FnMut(u64),
) -> Result<Restored, BackupRestoreError> {
    if !checks_digest {
        return restore_if(setup, image, options, || Ok(()), progress);
    }
    if DataDir::may_have_former_identity(&setup.fs, &setup.data_dir) {
        // The restore removes that file for good. So check the digest first, instead of while writing.
        image.check_digest()?;
        return restore_if(setup, image, options, || Ok(()), progress);
    }
    restore_while_hashing(setup, image, options, progress)
}

/// Restores while another thread compares the file with its digest.
///
/// Rows are written before the result is known, but a corrupt backup never becomes a member. The state store gets its
/// name only after the digest has matched. The identity is written last, and a start refuses a data directory without
/// it.
fn restore_while_hashing(
    setup: &Setup,
    image: &Image,
    options: RestoreOptions,
    progress: impl FnMut(u64),
) -> Result<Restored, BackupRestoreError> {
    image.require_digest()?;
    std::thread::scope(|scope| {
        let mut hashing = Some(scope.spawn(|| image.check_digest()));
        let mut await_digest = || match hashing.take() {
            Some(thread) => thread.join().expect("hashing does not panic"),
            None => Ok(()),
        };
        let restored = restore_if(setup, image, options, &mut await_digest, progress);
        // A corrupt file may have made the restore fail before the hashing ended. Report the wrong digest then, because
        // it is the cause.
        await_digest()?;
        restored
    })
}

/// Completes the member only if `confirm` succeeds, after the last row.
fn restore_if(
    setup: &Setup,
    image: &Image,
    options: RestoreOptions,
    confirm: impl FnOnce() -> Result<(), ImageError>,
    mut progress: impl FnMut(u64),
) -> Result<Restored, BackupRestoreError> {
    check_empty(setup)?;
    image.check_buckets()?;
    if !options.accepts_lost_users && has_lost_users(image)? {
        return Err(BackupRestoreError::LostUsers);
    }
    let contents = Contents::read(image, options)?;
    options.admit_image(image, contents.extent.compact_scheduled < contents.extent.revision)?;
    create_member(
        setup,
        options.admit(read_users(image)?)?,
        contents.extent,
        options,
        |receiver, checksum| {
            let rows = contents.fill(receiver, checksum, &mut progress)?;
            confirm()?;
            Ok(rows)
        },
    )
}

/// Returns the revision that a backup was saved at. After a compaction, that may be above its last row.
pub fn saved_revision(image: &Image) -> Result<i64, ImageError> {
    Ok(Contents::read(image, RestoreOptions::default())?.extent.revision)
}

/// Creates the member of `setup` without keys, leases and users.
pub(crate) fn restore_nothing(
    setup: &Setup,
    options: RestoreOptions,
) -> Result<Restored, BackupRestoreError> {
    check_empty(setup)?;
    let extent = Extent {
        revision: 1,
        compact_scheduled: -1,
        compact_finished: -1,
        size_bytes: 0,
        compression: options.compression,
    };
    create_member(setup, AuthStore::default(), extent.bumped(options), options, |_, _| Ok(0))
}

/// Refuses a data directory that has a member.
pub(crate) fn check_empty(setup: &Setup) -> Result<(), BackupRestoreError> {
    let existing = DataDir::identity_at(&setup.fs, &setup.data_dir, setup.wal_dir.as_deref());
    match existing.map_err(RecoverError::from)? {
        Some(_) => Err(BackupRestoreError::NotEmpty { path: setup.data_dir.clone() }),
        None => Ok(()),
    }
}

/// Creates the member of `setup`, right after [`check_empty`]. `fill` is that of [`Extent::write`].
pub(super) fn create_member(
    setup: &Setup,
    users: AuthStore,
    extent: Extent,
    options: RestoreOptions,
    fill: impl FnOnce(&mut StateReceiver, &mut Checksum) -> Result<u64, BackupRestoreError>,
) -> Result<Restored, BackupRestoreError> {
    let (fs, wal_dir) = (setup.fs.clone(), setup.wal_dir.as_deref());
    let voters: Vec<u64> = setup.initial_members.iter().map(|member| member.id).collect();
    let inventory = Inventory {
        auth: Arc::new(users),
        applied_index: voters.len() as u64,
        applied_term: 1,
        conf_state: ConfState { voters, learners: Vec::new() },
        members: setup.initial_members.clone(),
        // A backup does not say who has compacted it, so the new cluster keeps its history until a client compacts.
        past_compactions: Some(PastCompactions::default()),
        ..Inventory::default()
    };
    let data_dir = DataDir::open_for_restore(fs.clone(), &setup.data_dir, wal_dir);
    let mut data_dir = data_dir.map_err(RecoverError::from)?;
    // `check_empty` takes no lock, so another restore may have completed a member since.
    if data_dir.identity().is_some() {
        return Err(BackupRestoreError::NotEmpty { path: setup.data_dir.clone() });
    }
    let mut identity = identity(setup);
    if !inventory.auth.is_pristine() {
        identity.level = USERS_LEVEL;
    }
    let write = || {
        write_log(setup, &data_dir, &inventory)?;
        options.sparing_reserve(&fs, data_dir.path(), || {
            extent.write(&fs, (&data_dir, &identity), &inventory, fill)
        })
    };
    let (restored, description) = match write() {
        Ok(written) => written,
        Err(error) => {
            // If this cleanup fails, no harm follows: a start refuses the remains, and the next restore replaces them.
            let _ = data_dir.abandon_restore();
            return Err(error);
        }
    };
    identity.created_by += &format!("{RESTORED_FROM}{description}");
    data_dir.finish_creation(identity).map_err(RecoverError::from)?;
    Ok(restored)
}

/// Creates a log that begins after the entries which add the initial members.
fn write_log(setup: &Setup, data_dir: &DataDir, inventory: &Inventory) -> Result<(), RecoverError> {
    let metadata = Metadata { cluster_id: setup.cluster_id, member_id: setup.member.id };
    let (fs, stamp) = (Arc::clone(&setup.fs), setup.incarnation);
    let mut wal = Wal::create_for_later(fs, data_dir.wal_dir(), setup.wal, metadata, stamp)?;
    let (index, term) = (inventory.applied_index, inventory.applied_term);
    wal.append_snapshot(Position { index, term }, &inventory.conf_state)?;
    wal.append(&[], Some(&HardState { term, vote: 0, commit: index }))?;
    Ok(wal.sync()?)
}

/// The keys and leases of a backup, or of etcd's database.
pub(super) struct Contents<'a> {
    image: &'a Image,
    pub(super) extent: Extent,
    /// Whether leases keep their remaining TTL.
    pub(super) keeps_checkpoints: bool,
}

impl<'a> Contents<'a> {
    pub(super) fn read(image: &'a Image, options: RestoreOptions) -> Result<Self, ImageError> {
        let compacted = |name: &[u8]| -> Result<i64, ImageError> {
            let revision =
                read_value(image, "meta", name)?.and_then(|value| RowKey::decode(&value));
            Ok(revision.map_or(-1, |key| key.revision().main))
        };
        let (compact_scheduled, compact_finished) =
            (compacted(b"scheduledCompactRev")?, compacted(b"finishedCompactRev")?);
        let last = image.last_key("key")?;
        let last = last.map(|key| revision_of(image, &key)).transpose()?;
        let revision = last.map_or(1, |key| key.revision().main).max(compact_scheduled);
        let extent = Extent {
            revision,
            compact_scheduled,
            compact_finished,
            size_bytes: image.bytes(),
            compression: options.compression,
        };
        Ok(Self { image, extent: extent.bumped(options), keeps_checkpoints: true })
    }

    /// Creates the state store, with the records of `inventory`. Also returns the description for
    /// [`Identity::restored_from`].
    pub(super) fn write(
        &self,
        fs: &SharedFs,
        member: (&DataDir, &Identity),
        inventory: &Inventory,
        progress: &mut impl FnMut(u64),
    ) -> Result<(Restored, String), BackupRestoreError> {
        self.extent.write(fs, member, inventory, |receiver, checksum| {
            self.fill(receiver, checksum, progress)
        })
    }

    fn fill(
        &self,
        receiver: &mut StateReceiver,
        checksum: &mut Checksum,
        progress: &mut impl FnMut(u64),
    ) -> Result<u64, BackupRestoreError> {
        write_leases(self, receiver, checksum)?;
        write_rows(self.image, receiver, checksum, progress)
    }
}

/// The revisions, the size and the compression of a restored state.
#[derive(Clone, Copy)]
pub(super) struct Extent {
    pub(super) revision: i64,
    pub(super) compact_scheduled: i64,
    pub(super) compact_finished: i64,
    pub(super) size_bytes: u64,
    pub(super) compression: Compression,
}

impl Extent {
    pub(super) fn bumped(mut self, options: RestoreOptions) -> Self {
        let RestoreOptions { bump_revision, min_revision, .. } = options;
        let raised = bumped(self.revision, bump_revision).max(min_revision);
        if raised > self.revision {
            self.revision = raised;
            self.compact_scheduled = raised;
        }
        self
    }

    /// Creates the state store. `fill` appends the leases and then the rows, and returns the number of rows.
    fn write(
        self,
        fs: &SharedFs,
        (data_dir, identity): (&DataDir, &Identity),
        inventory: &Inventory,
        fill: impl FnOnce(&mut StateReceiver, &mut Checksum) -> Result<u64, BackupRestoreError>,
    ) -> Result<(Restored, String), BackupRestoreError> {
        let Self { revision, compact_scheduled, compact_finished, size_bytes, compression } = self;
        let head = StateHead {
            index: inventory.applied_index,
            term: inventory.applied_term,
            conf_state: inventory.conf_state.clone(),
            revision,
            size_bytes,
        };
        let Identity { cluster_id, incarnation, .. } = *identity;
        let (snap_dir, of_store) =
            (data_dir.snap_dir(), state::Identity { cluster_id, incarnation });
        let mut receiver =
            StateReceiver::create(fs.clone(), &snap_dir, of_store, &head, compression)?;
        receiver.allow_use_of_reserve();
        receiver.set_free_memory(process_memory::free_bytes(process_memory::limit_bytes()));
        let records = inventory.to_rows(compact_scheduled, compact_finished);
        receiver.append(&StatePart { records, rows: Vec::new() })?;
        let mut checksum = Checksum::default();
        for (key, value) in inventory.auth.records_since(&AuthStore::default()) {
            checksum.add(&key);
            checksum.add(&value.unwrap_or_default());
        }
        // A restore by `etcdutl` keeps the alarms. An active alarm makes a member refuse writes when it applies them,
        // so members with different alarms would diverge, and must get different descriptions.
        inventory.alarms.iter().for_each(|alarm| checksum.add(&alarm.encode()));
        checksum.add(&compact_scheduled.to_be_bytes());
        let rows = fill(&mut receiver, &mut checksum)?;
        receiver.finish()?;
        let path = data_dir.state_path();
        state::install(fs, &snap_dir, head.index, &path)
            .map_err(|fault| BackupRestoreError::Install { path, fault })?;
        index_file::adopt(fs, (&snap_dir, &data_dir.index_dir()), revision, head.generation())
            .map_err(RecoverError::from)?;
        let description = format!("revision {revision} with checksum {:08x}", checksum.0);
        Ok((Restored { revision, rows }, description))
    }
}

fn write_leases(
    &Contents { image, keeps_checkpoints, .. }: &Contents<'_>,
    receiver: &mut StateReceiver,
    checksum: &mut Checksum,
) -> Result<(), BackupRestoreError> {
    let mut leases = image.records("lease");
    loop {
        let mut records = Vec::new();
        while records.len() < ROWS_PER_PART
            && let Some((key, value)) = leases.next_record()?
        {
            checksum.add(&key);
            checksum.add(&value);
            let value = if keeps_checkpoints { Some(value) } else { without_checkpoint(&value) };
            let value =
                value.ok_or_else(|| image.damaged(format!("lease {key:?} cannot be read")))?;
            records.push(TableRow { table: Table::Leases, key, value: Some(value) });
        }
        if records.is_empty() {
            return Ok(());
        }
        receiver.append(&StatePart { records, rows: Vec::new() })?;
    }
}

/// Returns the number of rows.
fn write_rows(
    image: &Image,
    receiver: &mut StateReceiver,
    checksum: &mut Checksum,
    progress: &mut impl FnMut(u64),
) -> Result<u64, BackupRestoreError> {
    let (sender, parts) = sync_channel(PARTS_AHEAD);
    std::thread::scope(|scope| {
        let mut records = image.records("key").reading_ahead();
        // Ends with an error, after the last rows, or when the writer has failed.
        scope.spawn(move || {
            while let Some(part) = read_rows(image, &mut records, checksum).transpose() {
                let has_failed = part.is_err();
                if sender.send(part).is_err() || has_failed {
                    return;
                }
            }
        });
        let (mut count, mut written_bytes) = (0, 0);
        for part in parts {
            let (rows, bytes) = part?;
            (count, written_bytes) = (count + rows.len() as u64, written_bytes + bytes as u64);
            receiver.append(&StatePart { records: Vec::new(), rows })?;
            progress(written_bytes);
        }
        Ok(count)
    })
}

/// Returns the next rows and their bytes, or `None` after the last row.
fn read_rows(
    image: &Image,
    records: &mut Records<'_>,
    checksum: &mut Checksum,
) -> Result<Option<(Vec<Row>, usize)>, ImageError> {
    let (mut rows, mut bytes) = (Vec::new(), 0);
    while rows.len() < ROWS_PER_PART
        && bytes < BYTES_PER_PART
        && let Some((key, stored)) = records.next_record()?
    {
        let key = revision_of(image, &key)?;
        // `etcdutl snapshot restore --bump-revision` adds an empty row, which marks only the revision.
        if !stored.is_empty() {
            bytes += key.as_bytes().len() + stored.len();
            checksum.add(key.as_bytes());
            checksum.add(&stored);
            rows.push(Row { key, stored });
        }
    }
    Ok((!rows.is_empty()).then_some((rows, bytes)))
}

pub(super) fn revision_of(image: &Image, key: &[u8]) -> Result<RowKey, ImageError> {
    RowKey::decode(key).ok_or_else(|| image.damaged(format!("{key:?} is not a revision")))
}
