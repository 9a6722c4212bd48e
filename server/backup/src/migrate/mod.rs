//! Converts the data directory of a stopped etcd in place.
//!
//! [`quorate_storage::etcd`] reads etcd's files, and says why the members converge. This module writes a data directory
//! beside them, and `swap` exchanges the two. Before that, `check` refuses whatever would go wrong.

mod check;
mod space;
mod swap;

use std::io;
use std::path::{Path, PathBuf};

pub use self::check::Forecast;
use self::check::Refusal;
pub use self::space::{Goal, used_bytes};
use quorate_base::platform;
use quorate_logic::state_machine::Inventory;
use quorate_storage::data_dir::{
    DataDir, DataDirError, FIRST_LEVEL, Identity, RESTORED_FROM, USERS_LEVEL, exit,
};
use quorate_storage::etcd::{EtcdError, EtcdMember};
use quorate_storage::recovery::{RecoverError, Setup, identity};
use quorate_storage::state::Compression;
use quorate_storage::wal::{Position, Wal};

use self::swap::Swap;
use super::BackupRestoreError;
use super::restore::{Contents, RestoreOptions};

/// Progress is reported in steps of this many percent.
const PERCENT_STEP: u64 = 10;

/// Why a migration has stopped. No data is lost, and the next attempt continues.
#[derive(Debug, thiserror::Error)]
pub enum MigrateError {
    #[error(
        "{} is not a data directory of etcd; set --data-dir to the directory that contains `member/snap/db`",
        path.display()
    )]
    NotEtcd { path: PathBuf },
    #[error(transparent)]
    Etcd(#[from] EtcdError),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Write(#[from] BackupRestoreError),
    #[error("cannot {action} {}: {error}; repair the cause, and repeat the migration", path.display())]
    Io { action: &'static str, path: PathBuf, error: io::Error },
    #[error(
        "{} was created during an interrupted migration, perhaps by etcd; move it out of the data directory, and \
         repeat the migration",
        path.display()
    )]
    Recreated { path: PathBuf },
    #[error(
        "{} is a link or a mount point, so the converted files would land on another disk; give that disk a real \
         `member` directory and make it the --data-dir, or use it as a --wal-dir outside of `member`",
        path.display()
    )]
    OtherDisk { path: PathBuf },
    #[error("cannot migrate {}: {refusal}; repair the cause, and repeat the migration", path.display())]
    Refused { path: PathBuf, refusal: Refusal },
}

impl MigrateError {
    /// Returns the exit code with which the process ends.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::NotEtcd { .. } | Self::OtherDisk { .. } => exit::SETTING,
            Self::Etcd(error) => error.exit_code(),
            Self::DataDir(error) => error.exit_code(),
            Self::Write(BackupRestoreError::Member(error)) => error.exit_code(),
            Self::Write(BackupRestoreError::Image(_)) | Self::Recreated { .. } => exit::ETCD,
            Self::Refused { refusal, .. } => refusal.exit_code(),
            Self::Io { error, .. } if error.kind() == io::ErrorKind::PermissionDenied => {
                exit::NO_PERMISSION
            }
            Self::Write(_) | Self::Io { .. } => exit::DISK,
        }
    }
}

/// The work that a data directory needs before a member can start on it.
pub enum Migration {
    /// etcd's files are in place, and etcd cannot start until this value is dropped.
    Whole(Box<EtcdMember>),
    /// An earlier process has converted the data, but has not moved all files.
    Interrupted,
}

impl Migration {
    /// Reads the data directory of `setup` without changing it. Returns `None` if it is not etcd's.
    ///
    /// Only the directory `member` decides that. A user may have put etcd's `member` in the place of Quorate's, so
    /// Quorate's other files beside it prove nothing.
    ///
    /// # Errors
    /// [`MigrateError::Etcd`] if etcd runs, or if its files cannot be converted.
    pub fn find(setup: &Setup) -> Result<Option<Self>, MigrateError> {
        let member = setup.data_dir.join("member");
        if swap::is_begun(&setup.data_dir) {
            return Ok(Some(Self::Interrupted));
        }
        if !EtcdMember::exists(&member) {
            return Ok(None);
        }
        // Only Linux shows whether `member` is a mount point, and whether an etcd waits for its database.
        platform::require_linux("a migration from etcd")
            .map_err(|error| Refusal::OtherSystem(error.to_string()).of(setup))?;
        let wal_dir = setup.wal_dir.clone().unwrap_or_else(|| member.join("wal"));
        swap::check_movable(&member, &wal_dir)?;
        Ok(Some(Self::Whole(Box::new(EtcdMember::read(&member, &wal_dir)?))))
    }

    /// Returns the migration that a start performs. Without `is_allowed`, a start converts no member that has run.
    ///
    /// # Errors
    /// As [`Migration::find`]. [`DataDirError::Etcd`] if the migration needs the user's consent.
    pub fn at_start(setup: &Setup, is_allowed: bool) -> Result<Option<Self>, MigrateError> {
        let refusal = DataDirError::Etcd { path: setup.data_dir.clone() };
        match Self::find(setup) {
            found if is_allowed => found,
            Ok(Some(Self::Whole(etcd))) if !etcd.is_restored => Err(refusal.into()),
            Err(MigrateError::Etcd(_)) => Err(refusal.into()),
            found => found,
        }
    }

    /// Converts the data directory, and reports the percentage done. Returns the directories with etcd's files.
    ///
    /// # Errors
    /// [`MigrateError`].
    pub fn run(
        self,
        setup: &Setup,
        compression: Compression,
        progress: impl FnMut(u64),
    ) -> Result<Vec<PathBuf>, MigrateError> {
        let swap = Swap::lock(&setup.fs, &setup.data_dir)?;
        if let Self::Whole(etcd) = &self {
            let (data_dir, wal_dir) = swap.prepare(setup.wal_dir.as_deref())?;
            let converted = convert(setup, etcd, (&data_dir, &wal_dir), compression, progress)
                .map_err(MigrateError::from);
            if let Err(error) = converted.and_then(|()| Ok(etcd.check_not_awaited()?)) {
                // Remove the partial result, because the user may now start etcd again, which needs the disk space.
                swap.discard()?;
                return Err(error);
            }
            swap.begin()?;
        }
        swap.finish()
    }
}

/// Creates a complete data directory for the member.
pub fn convert(
    setup: &Setup,
    etcd: &EtcdMember,
    (data_dir, wal_dir): (&Path, &Path),
    compression: Compression,
    mut progress: impl FnMut(u64),
) -> Result<(), BackupRestoreError> {
    let mut identity = Identity {
        cluster_id: etcd.metadata.cluster_id,
        member_id: etcd.metadata.member_id,
        // The IDs come from etcd's files, so a later start must not compare its flags with those of this process.
        made_with: None,
        level: if etcd.has_users { USERS_LEVEL } else { FIRST_LEVEL },
        ..identity(setup)
    };
    let own = etcd.inventory.members.iter().find(|member| member.id == identity.member_id);
    if let Some(own) = own.filter(|own| !own.name.is_empty()) {
        identity.name = own.name.clone();
    }
    let mut contents =
        Contents::read(&etcd.image, RestoreOptions { compression, ..RestoreOptions::default() })?;
    // Keep the remaining TTLs of the leases only after a restore, where all members have the same checkpoints.
    contents.keeps_checkpoints = etcd.is_restored;
    let data_dir = DataDir::open_for_restore(setup.fs.clone(), data_dir, Some(wal_dir));
    let mut data_dir = data_dir.map_err(RecoverError::from)?;
    write_log(setup, etcd, wal_dir)?;
    let mut reported = 0;
    let mut report = |bytes: u64| {
        let percent = bytes * 100 / etcd.image.bytes() / PERCENT_STEP * PERCENT_STEP;
        if percent > std::mem::replace(&mut reported, percent) {
            progress(percent);
        }
    };
    let (_, description) =
        contents.write(&setup.fs, (&data_dir, &identity), &etcd.inventory, &mut report)?;
    report(etcd.image.bytes());
    // Members that were restored by `etcdutl` must have equal contents, so they get a description to compare. Members
    // that have run may have stopped at different entries. Their contents differ legitimately, and Raft compares their
    // logs instead.
    identity.created_by += &match etcd.is_restored {
        true => format!("{RESTORED_FROM}{description}"),
        false => format!(", migrated from etcd at entry {}", etcd.inventory.applied_index),
    };
    Ok(data_dir.finish_creation(identity).map_err(RecoverError::from)?)
}

fn write_log(setup: &Setup, etcd: &EtcdMember, wal_dir: &Path) -> Result<(), RecoverError> {
    let Inventory { applied_index: index, applied_term: term, ref conf_state, .. } = etcd.inventory;
    let mut wal =
        Wal::create(setup.fs.clone(), wal_dir, setup.wal, etcd.metadata, setup.incarnation)?;
    if index > 0 {
        wal.append_snapshot(Position { index, term }, conf_state)?;
    }
    wal.append(&etcd.entries, Some(&etcd.hard_state))?;
    Ok(wal.sync()?)
}
