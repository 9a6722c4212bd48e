//! Verifies the free space for a migration.
//!
//! etcd's files stay until the cluster works, and a member refuses writes while free space is low. So the state store,
//! the WAL and the next segment must fit above that threshold, each on its own file system.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::MigrateError;
use crate::runtime::Setup;
use crate::storage::data_dir::ETCD_MIGRATION;
use crate::storage::etcd::EtcdMember;

const MIB: u64 = 1 << 20;
const PAGE_BYTES: u64 = 4096;
/// The checksum of a record, and its offsets in a page.
const RECORD_OVERHEAD_BYTES: u64 = 16;
/// The small tables of the state store, its own bookkeeping, and the small files.
const FIXED_BYTES: u64 = 4 * MIB;
/// The inner pages of the state store and the index files take less than this share of the records.
const INNER_SHARE: u64 = 8;
/// The frame and the numbers of an entry in the WAL.
const ENTRY_OVERHEAD_BYTES: u64 = 64;

/// Returns the share of a record in the state store. A page has whole records, and its size is a power of two.
pub(super) fn record_bytes(length: usize) -> u64 {
    match length as u64 + RECORD_OVERHEAD_BYTES {
        bytes if bytes > PAGE_BYTES => bytes.next_power_of_two(),
        bytes => PAGE_BYTES.div_ceil(PAGE_BYTES / bytes),
    }
}

/// Checks the space for the conversion and the start. `records_bytes` is the sum of [`record_bytes`].
pub(super) fn check_before(
    setup: &Setup,
    etcd: &EtcdMember,
    records_bytes: u64,
) -> Result<(), MigrateError> {
    // The conversion demands the size of the database, even if most of its pages are free.
    let state_bytes = etcd.image.bytes().max(records_bytes + records_bytes / INNER_SHARE);
    let entries = etcd.entries.iter().map(|entry| entry.data.len() as u64 + ENTRY_OVERHEAD_BYTES);
    let segments = entries.sum::<u64>().div_ceil(setup.wal.segment_bytes).max(1) + 1;
    // The migration first removes the files of an interrupted attempt.
    let reclaimed = |dir: &Path| used_bytes(&dir.join(ETCD_MIGRATION));
    check(setup, state_bytes + FIXED_BYTES, segments * setup.wal.segment_bytes, reclaimed)
}

/// Checks the space for the start, because the estimate may be too low, and other processes write too.
pub(super) fn check_after(setup: &Setup) -> Result<(), MigrateError> {
    check(setup, 0, setup.wal.segment_bytes, |_| 0)
}

fn check(
    setup: &Setup,
    state_bytes: u64,
    wal_bytes: u64,
    reclaimed: impl Fn(&Path) -> u64,
) -> Result<(), MigrateError> {
    let device = |dir: &Path| dir.metadata().ok().map(|found| found.dev());
    let data_dir = &*setup.data_dir;
    match setup.wal_dir.as_deref() {
        Some(wal_dir) if device(wal_dir) != device(data_dir) => {
            check_disk(setup, data_dir, state_bytes, reclaimed(data_dir))?;
            check_disk(setup, wal_dir, wal_bytes, reclaimed(wal_dir))
        }
        wal_dir => {
            let reclaimed_bytes = reclaimed(data_dir) + wal_dir.map_or(0, &reclaimed);
            check_disk(setup, data_dir, state_bytes + wal_bytes, reclaimed_bytes)
        }
    }
}

fn check_disk(
    setup: &Setup,
    dir: &Path,
    written_bytes: u64,
    reclaimed_bytes: u64,
) -> Result<(), MigrateError> {
    let failed = |action, error| MigrateError::Io { action, path: dir.to_owned(), error };
    let space = setup.fs.free_space(dir).map_err(|error| failed("measure free space in", error))?;
    let needed_bytes = written_bytes + space.low_bytes();
    let free_bytes = space.free_bytes.saturating_add(reclaimed_bytes);
    if free_bytes >= needed_bytes {
        return Ok(());
    }
    let text = format!(
        "too little free space: the member needs {} MiB beside etcd's files, but {} MiB are free",
        needed_bytes.div_ceil(MIB),
        free_bytes / MIB
    );
    Err(failed("migrate", io::Error::new(io::ErrorKind::StorageFull, text)))
}

/// Returns the disk space of a file or a directory tree. An unreadable part counts as nothing.
fn used_bytes(path: &Path) -> u64 {
    const BLOCK_BYTES: u64 = 512;
    match path.symlink_metadata() {
        Ok(found) if found.is_dir() => {
            let files = std::fs::read_dir(path).into_iter().flatten().flatten();
            files.map(|file| used_bytes(&file.path())).sum()
        }
        found => found.map_or(0, |found| found.blocks() * BLOCK_BYTES),
    }
}
