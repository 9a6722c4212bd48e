//! Finds, before any change, why a migration would fail, lose data, or leave a member that cannot start.

use std::io::ErrorKind;
use std::path::Path;

use quorate_logic::mvcc::{KeySpace, Row};
use quorate_logic::state_machine::{Restored, Table, TableRow};
use quorate_storage::backup::ImageError;
use quorate_storage::data_dir::{ETCD_MIGRATION, exit};
use quorate_storage::etcd::{EtcdError, EtcdMember, V2Data};
use quorate_storage::os_fs::check_writable;
use quorate_storage::recovery::Setup;
use quorate_storage::state::{Compression, Encoder};

use super::{Goal, MigrateError, Migration, space, swap};
use crate::restore::{Contents, RestoreOptions, revision_of};

const V2_REMEDY: &str = "copy the data that you need to the v3 API, and add --quorate-drop-v2";

/// Why the migration of a member is refused.
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    #[error("it has {0} of etcd's v2 API, which a migration drops; {V2_REMEDY}")]
    V2Data(String),
    #[error("it may have data of etcd's v2 API, which cannot be read ({0}); {V2_REMEDY}")]
    V2Unreadable(String),
    #[error(
        "etcd 3.4 has not recorded whether it has applied entry {0}, so the result could differ from etcd's. \
         Start etcd on the members that are not migrated, and put one key. Replace each member whose hash differs in \
         `etcdctl endpoint hashkv --cluster`, and stop the members with SIGTERM"
    )]
    Doubtful(u64),
    #[error("this member was removed from its cluster; add it again, with an empty data directory")]
    Removed,
    #[error("{0}")]
    OtherSystem(String),
}

impl Refusal {
    pub(super) fn exit_code(&self) -> u8 {
        match self {
            Self::Removed => exit::REMOVED,
            Self::OtherSystem(_) => exit::SETTING,
            Self::V2Data(_) | Self::V2Unreadable(_) | Self::Doubtful(_) => exit::ETCD,
        }
    }

    pub(super) fn of(self, setup: &Setup) -> MigrateError {
        MigrateError::Refused { path: setup.data_dir.clone(), refusal: self }
    }
}

impl Migration {
    /// Verifies that [`Migration::run`] will succeed, and that a member can recover from the result. Changes nothing.
    ///
    /// Returns warnings, one for each kind of data that the migration drops. `drops_v2` is the user's consent.
    pub fn check(
        &self,
        setup: &Setup,
        compression: Compression,
        drops_v2: bool,
        goal: Goal,
    ) -> Result<Vec<String>, MigrateError> {
        let Self::Whole(etcd) = self else {
            swap::check_not_recreated(&setup.data_dir)?;
            check_permissions(setup)?;
            return Ok(Vec::new());
        };
        if etcd.inventory.removed.contains(&etcd.metadata.member_id) {
            return Err(Refusal::Removed.of(setup));
        }
        if let Some(index) = etcd.doubtful_index {
            return Err(Refusal::Doubtful(index).of(setup));
        }
        let mut notices = check_v2(etcd, drops_v2).map_err(|refusal| refusal.of(setup))?;
        check_permissions(setup)?;
        // Compressing each row only to measure it prolongs the member's downtime, so first try the plain sizes.
        let plain = check_space(setup, etcd, Compression::of_setting(false), goal);
        let fits_plain = plain.as_ref().is_ok_and(Vec::is_empty);
        notices.extend(match compression.is_on() && !fits_plain {
            true => check_space(setup, etcd, compression, goal)?,
            false => plain?,
        });
        etcd.check_not_awaited()?;
        Ok(notices)
    }
}

/// The result that [`Migration::check`] would have, if the running member stopped now.
#[derive(Default)]
pub struct Forecast {
    pub refusals: Vec<String>,
    pub warnings: Vec<String>,
    /// The estimated size of the state store.
    pub state_bytes: u64,
    /// The free space that the member needs beside etcd's files, on all its disks together.
    pub needed_bytes: u64,
}

impl Forecast {
    /// Checks a snapshot of the member of `setup`, and the member's directories. The snapshot is in `scratch`.
    pub fn new(
        setup: &Setup,
        etcd: &EtcdMember,
        compression: Compression,
        drops_v2: bool,
        scratch: &Path,
    ) -> Result<Self, MigrateError> {
        let state_bytes = read_state(setup, etcd, compression).map_err(EtcdError::from)?;
        let mut forecast = Self { state_bytes, ..Self::default() };
        let member = setup.data_dir.join("member");
        let wal_dir = setup.wal_dir.clone().unwrap_or_else(|| member.join("wal"));
        forecast.add(swap::check_movable(&member, &wal_dir).map(|()| None));
        forecast.add(check_v2(etcd, drops_v2).map_err(|refusal| refusal.of(setup)));
        forecast.add(match check_permissions(setup) {
            Err(MigrateError::Io { path, error, .. })
                if error.kind() == ErrorKind::ReadOnlyFilesystem =>
            {
                Ok(Some(format!(
                    "{} is mounted read-only, so its permissions were not checked",
                    path.display()
                )))
            }
            checked => checked.map(|()| None),
        });
        for disk in space::disks(setup, etcd, state_bytes, compression, Some(scratch)) {
            forecast.needed_bytes += disk.needed_bytes(setup)?;
            forecast.add(disk.check(setup, Goal::Writes));
        }
        Ok(forecast)
    }

    /// Takes the warnings of a check, or its refusal.
    pub fn add(&mut self, checked: Result<impl IntoIterator<Item = String>, impl ToString>) {
        match checked {
            Ok(warnings) => self.warnings.extend(warnings),
            Err(refusal) => self.refusals.push(refusal.to_string()),
        }
    }
}

fn check_v2(etcd: &EtcdMember, drops_v2: bool) -> Result<Vec<String>, Refusal> {
    let V2Data { keys, users_and_roles, directories } = match &etcd.v2 {
        Ok(data) => data,
        Err(_) if drops_v2 => return Ok(vec!["dropping any data of etcd's v2 API".to_owned()]),
        Err(error) => return Err(Refusal::V2Unreadable(error.to_string())),
    };
    // An expired key needs no consent, but a wrong clock can make a live key look expired. So warn of these keys too.
    let now_ns = chrono::Utc::now().timestamp_nanos_opt().unwrap_or(0);
    let live: Vec<_> = keys.iter().filter(|(_, expiry_ns)| *expiry_ns > now_ns).collect();
    let counted = |count: usize, one: &str, many: &str| {
        (count > 0).then(|| format!("{count} {}", if count == 1 { one } else { many }))
    };
    let named = live.first().zip(counted(live.len(), "key", "keys"));
    let named = named.map(|((key, _), count)| format!("{count} (such as {key:?})"));
    let users = counted(*users_and_roles, "user or role", "users or roles");
    let mut dropped: Vec<_> = named.into_iter().chain(users).collect();
    if !dropped.is_empty() && !drops_v2 {
        return Err(Refusal::V2Data(dropped.join(" and ")));
    }
    dropped.extend(counted(keys.len() - live.len(), "expired key", "expired keys"));
    dropped.extend(counted(*directories, "directory", "directories"));
    Ok(dropped.iter().map(|what| format!("dropping {what} of etcd's v2 API")).collect())
}

fn check_permissions(setup: &Setup) -> Result<(), MigrateError> {
    // `member` itself must be writable, because moving a directory to another parent rewrites its entry `..`.
    let inside = ["member", "lock", ETCD_MIGRATION].map(|name| setup.data_dir.join(name));
    let wal_dir = setup.wal_dir.iter().flat_map(|dir| [dir.clone(), dir.join(ETCD_MIGRATION)]);
    for path in std::iter::once(setup.data_dir.clone()).chain(inside).chain(wal_dir) {
        match check_writable(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(MigrateError::Io { action: "write to", path, error });
            }
            _ => {}
        }
    }
    Ok(())
}

/// Reads the database, and checks the free space for its conversion. Returns warnings.
fn check_space(
    setup: &Setup,
    etcd: &EtcdMember,
    compression: Compression,
    goal: Goal,
) -> Result<Vec<String>, MigrateError> {
    let state_bytes = read_state(setup, etcd, compression).map_err(EtcdError::from)?;
    let disks = space::disks(setup, etcd, state_bytes, compression, None);
    disks.iter().filter_map(|disk| disk.check(setup, goal).transpose()).collect()
}

/// Reads the database as the conversion and then the start will. Returns the estimated size of the state store.
fn read_state(
    setup: &Setup,
    etcd: &EtcdMember,
    compression: Compression,
) -> Result<u64, ImageError> {
    let image = &etcd.image;
    let extent = Contents::read(image, RestoreOptions::default())?.extent;
    let mut tables = etcd.inventory.to_rows(extent.compact_scheduled, extent.compact_finished);
    let (mut leases, mut state_bytes) = (image.records("lease"), 0);
    while let Some((key, value)) = leases.next_record()? {
        state_bytes += space::record_bytes(key.len() + value.len());
        tables.push(TableRow { table: Table::Leases, key, value: Some(value) });
    }
    Restored::from_rows(tables).map_err(|error| image.damaged(error.to_string()))?;

    let (mut rows, mut restorer) = (image.records("key"), KeySpace::restore(setup.limits));
    let mut encoder = Encoder::new(compression);
    while let Some((key, stored)) = rows.next_record()? {
        let row = Row { key: revision_of(image, &key)?, stored };
        state_bytes += space::record_bytes(key.len() + encoder.stored_bytes(&row));
        // An empty row marks only a revision.
        if !row.stored.is_empty() {
            restorer.row(&row).map_err(|error| image.damaged(error.to_string()))?;
        }
    }
    Ok(state_bytes)
}
