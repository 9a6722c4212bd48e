//! Reads the data directory of a stopped etcd, from 3.4 to 3.7, as the Raft state of a member. Changes no file.
//!
//! ```text
//! member/snap/db    the state after entry A                  ->  the state store
//! member/wal        term, vote, entries .. A | A+1 .. last   ->  a WAL that begins after A
//! ```
//!
//! etcd acknowledges a write before it persists the commit index. So no single member knows which entries after A
//! count. They keep their index and term, and the member keeps its term and vote. To Raft, a migration is then a
//! restart: the next leader has every committed entry, and replaces the entries that it lacks.
//!
//! Members stop at different indexes. One member's database has the effects that etcd gave an entry, while another
//! member applies the translated entry. So a translation must have exactly etcd's effects: see `commands`. If the files
//! leave any doubt, they are refused. The database of etcd 3.4 may be ahead of its own index: see `replay`.
//!
//! For a rehearsal, `live` reads the WAL of a running member instead.

mod commands;
mod database;
mod live;
mod members;
mod replay;
mod v2;
mod wal;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::FlockOperation;

pub use self::commands::translate_next;
pub use self::database::{
    has_lost_users, lease_record, read_lease_ttls, read_users, read_value, without_checkpoint,
};
pub use self::live::{FollowError, LiveWal};
use self::replay::Replay;
pub use self::v2::V2Data;
use quorate_logic::consensus::{Entry, EntryKind, HardState};
use quorate_logic::state_machine::Inventory;

use self::wal::Log;
use super::backup::{Image, ImageError};
use super::data_dir::exit;
use super::os_fs::open_read_only;
use super::wal::Metadata;

/// Why the files of etcd cannot be converted.
#[derive(Debug, thiserror::Error)]
pub enum EtcdError {
    #[error("{} is in use by a running process; stop etcd on all members first", path.display())]
    Running { path: PathBuf },
    #[error("cannot read {}: {error}", path.display())]
    Io { path: PathBuf, error: io::Error },
    #[error(transparent)]
    Image(#[from] ImageError),
    #[error(
        "{} has no WAL of etcd; set --wal-dir as it was set for etcd, or for `etcdutl snapshot restore`. \
         Without that flag, the WAL is in `member/wal`",
        path.display()
    )]
    NoWal { path: PathBuf },
    #[error(
        "cannot use {}: {what}; if etcd still starts on this directory, let it catch up, and run `etcdctl endpoint hashkv \
         --cluster --rev REVISION` with the current revision. If a member's hash differs from that of the majority, replace \
         that member. Then put one key, and stop etcd with SIGTERM. If etcd does not start, migrate the other members, and then replace this member",
        path.display()
    )]
    Corrupt { path: PathBuf, what: String },
    #[error(
        "the data belongs to etcd {version}, but only 3.4 to 3.7 can be converted; migrate by snapshot"
    )]
    Version { version: String },
    #[error(
        "entry {index} of the WAL {what}, and this member's database does not have its result yet. Start etcd again \
         on the members that are not migrated, put one key, stop them with SIGTERM, and repeat the migration. If a \
         majority is migrated already, remove this member from the cluster and add it again instead"
    )]
    Unapplied { index: u64, what: &'static str },
}

impl EtcdError {
    /// Returns the exit code with which the process ends.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Running { .. } => exit::LOCKED,
            Self::Io { error, .. } if error.kind() == io::ErrorKind::PermissionDenied => {
                exit::NO_PERMISSION
            }
            Self::Io { .. } => exit::DISK,
            _ => exit::ETCD,
        }
    }

    fn io(path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |error| Self::Io { path: path.to_owned(), error }
    }

    fn corrupt(path: &Path, what: impl Into<String>) -> Self {
        Self::Corrupt { path: path.to_owned(), what: what.into() }
    }
}

/// A stopped member of etcd, which cannot start while this value exists.
pub struct EtcdMember {
    pub metadata: Metadata,
    /// The database, for its keys and leases.
    pub image: Image,
    /// The other records of the database. Has no leases.
    pub inventory: Inventory,
    pub hard_state: HardState,
    /// The translated entries after the applied index.
    pub entries: Vec<Entry>,
    /// The database or an entry has users or roles.
    pub has_users: bool,
    /// `etcdutl snapshot restore` has created the directory, and the member has seen no leader since.
    pub is_restored: bool,
    /// An entry that the database may have already. A replay may then differ from etcd, so a migration must refuse.
    pub doubtful_index: Option<u64>,
    /// The peer URLs of each member after the last entry.
    pub peer_urls: BTreeMap<u64, Vec<String>>,
    /// An error matters only to a user who needs that data.
    pub v2: Result<V2Data, EtcdError>,
    lock: File,
}

impl EtcdMember {
    /// Returns whether `member` is the directory of that name of an etcd.
    pub fn exists(member: &Path) -> bool {
        // etcd may have put its database into a directory of Quorate, whose data must stay.
        database::is_bbolt(&member.join("snap/db")) && !member.join("state.redb").exists()
    }

    /// Reads the directory `member` and the WAL.
    ///
    /// # Errors
    /// [`EtcdError`], with the remedy.
    pub fn read(member: &Path, wal_dir: &Path) -> Result<Self, EtcdError> {
        let (snap_dir, path) = (member.join("snap"), member.join("snap/db"));
        let lock = File::open(&path).map_err(EtcdError::io(&path))?;
        locked(rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive), &path)?;
        let (mut image, mut log) = open(&path, wal_dir)?;
        // etcd may have acknowledged a state snapshot that has not replaced its database yet.
        if let Some(index) = log.unapplied_snapshot() {
            let received = snap_dir.join(format!("{index:016x}.snap.db"));
            if received.exists() {
                (image, log) = open(&received, wal_dir)?;
            }
        }
        let version = database::check_version(&image)?;
        let stored_term = database::number(&image, b"term")?;
        let mut applied_term = log.applied_term(stored_term)?;
        let mut doubtful_index = None;
        // Later releases store a term, which stays after a downgrade.
        let may_be_ahead = stored_term == 0 || version.starts_with("3.4.");
        if may_be_ahead {
            match replay::find_start(&image, &log, log.tail(applied_term)?)? {
                Replay::After(index) if index > log.applied_index => {
                    log.applied_index = index;
                    applied_term = log.applied_term(0)?;
                }
                Replay::After(_) => {}
                Replay::InDoubt(index) => doubtful_index = Some(index),
            }
        }
        let v2 = match v2::read(&log, &snap_dir) {
            // From 3.6 on, etcd has no v2 data, and its `.snap` files are optional.
            Err(_) if version.as_str() >= "3.6." => Ok(V2Data::default()),
            found => found,
        };
        let tail = log.tail(applied_term)?;
        let mut inventory = Inventory {
            applied_index: log.applied_index,
            applied_term,
            alarms: database::read_alarms(&image)?,
            auth: Arc::new(read_users(&image)?),
            ..members::read(&image, &log, &snap_dir)?
        };
        let has_peers = members::has_peers(&inventory, tail, log.metadata.member_id);
        let (mut entries, has_users) = commands::translate(&image, &inventory, has_peers, tail)?;
        let peer_urls = members::peer_urls_after(&inventory, tail);
        if may_be_ahead {
            match replay::skip_changes_of_users(&image, &log, tail, &entries, has_peers)? {
                Replay::After(index) => {
                    let skipped = entries.partition_point(|entry| entry.index <= index);
                    if let Some(last) = entries.drain(..skipped).next_back() {
                        (inventory.applied_index, inventory.applied_term) = (last.index, last.term);
                    }
                }
                Replay::InDoubt(index) => doubtful_index = doubtful_index.or(Some(index)),
            }
        }
        let commit = log.hard_state.commit.max(log.applied_index);
        Ok(Self {
            metadata: log.metadata,
            hard_state: HardState { commit, ..log.hard_state },
            is_restored: entries.is_empty() && is_restored(&log),
            image,
            inventory,
            entries,
            has_users,
            doubtful_index,
            peer_urls,
            v2,
            lock,
        })
    }

    /// Refuses if another process has opened the database. An etcd that started meanwhile waits for the lock, and
    /// would then continue with its old database and the new WAL. Sees only the processes that `/proc` shows.
    ///
    /// # Errors
    /// [`EtcdError::Running`].
    pub fn check_not_awaited(&self) -> Result<(), EtcdError> {
        let list = |dir: PathBuf| std::fs::read_dir(dir).into_iter().flatten().flatten();
        let id = |found: io::Result<std::fs::Metadata>| found.ok().map(|it| (it.dev(), it.ino()));
        let (own, database) = (std::fs::read_link("/proc/self").ok(), id(self.lock.metadata()));
        let is_other = |name: &Path| {
            own.as_deref() != Some(name) && name.to_string_lossy().parse::<u32>().is_ok()
        };
        let processes = list("/proc".into()).filter(|it| is_other(it.file_name().as_ref()));
        for file in processes.flat_map(|process| list(process.path().join("fd"))) {
            // The name comes first, because other files may be on a file system that hangs.
            if let Ok(path) = std::fs::read_link(file.path())
                && path.ends_with("snap/db")
                && id(std::fs::metadata(file.path())).is_some_and(|id| Some(id) == database)
            {
                return Err(EtcdError::Running { path });
            }
        }
        Ok(())
    }
}

fn open(database: &Path, wal_dir: &Path) -> Result<(Image, Log), EtcdError> {
    let image = Image::open(open_read_only(database).map_err(EtcdError::io(database))?, database)?;
    let log = Log::read(wal_dir, database::number(&image, b"consistent_index")?, v2::keep)?;
    Ok((image, log))
}

/// A restore writes one entry for each member, and a snapshot after them. The first leader has term 2.
fn is_restored(log: &Log) -> bool {
    log.hard_state.term == 1
        && log.entries.len() as u64 == log.applied_index
        && log.entries.iter().all(|entry| entry.kind == EntryKind::ConfChange)
        && log.snapshots.last().is_some_and(|(position, _)| position.index == log.applied_index)
        && log.applied_index > 0
}

fn locked(result: rustix::io::Result<()>, path: &Path) -> Result<(), EtcdError> {
    result.map_err(|errno| match errno {
        rustix::io::Errno::AGAIN | rustix::io::Errno::ACCESS => {
            EtcdError::Running { path: path.to_owned() }
        }
        _ => EtcdError::io(path)(errno.into()),
    })
}
