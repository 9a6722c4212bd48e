//! Verifies the free space for a migration.
//!
//! etcd's files stay until the cluster works, and a member refuses writes while free space is low. Such a member still
//! serves reads, and deleting etcd's files frees space. So only a conversion that cannot succeed stops a migration.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use quorate_storage::data_dir::ETCD_MIGRATION;
use quorate_storage::etcd::EtcdMember;
use quorate_storage::free_space::FreeSpace;
use quorate_storage::recovery::Setup;
use quorate_storage::state::Compression;

use super::MigrateError;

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

/// The result for which the free space must suffice.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Goal {
    /// The member starts.
    Start,
    /// The member also accepts writes.
    Writes,
}

/// The bytes that a migration and the start write to one file system.
#[derive(Clone, Copy, Default)]
struct Demand {
    /// The room that the conversion demands for etcd's database, if the state store is on this file system.
    database_bytes: Option<u64>,
    /// The least size of the state store.
    records_bytes: u64,
    wal_bytes: u64,
    /// The next segment, which a member prepares when it starts.
    spare_bytes: u64,
}

/// The free space that a [`Demand`] needs on its file system.
struct Needs {
    start_bytes: u64,
    writes_bytes: u64,
    /// With a margin for the errors of the estimate.
    safe_bytes: u64,
}

impl Demand {
    fn needs(self, low_bytes: u64) -> Needs {
        let Demand { database_bytes, records_bytes, wal_bytes, spare_bytes } = self;
        let conversion_bytes = database_bytes.map_or(0, |bytes| bytes + low_bytes);
        let start_bytes = wal_bytes + conversion_bytes.max(records_bytes);
        let writes_bytes = start_bytes.max(wal_bytes + spare_bytes + records_bytes + low_bytes);
        // The size of the state store is only an estimate. So add a margin, but only warn if that margin is missing.
        let margin_bytes = database_bytes.map_or(0, |_| records_bytes / INNER_SHARE + FIXED_BYTES);
        Needs { start_bytes, writes_bytes, safe_bytes: writes_bytes + margin_bytes }
    }
}

/// The demand on one file system.
pub(super) struct Disk<'a> {
    dir: &'a Path,
    demand: Demand,
    /// The space of the files that are gone before the conversion begins.
    reclaimed_bytes: u64,
}

/// Returns the disks that a migration writes to. `records_bytes` is the sum of [`record_bytes`].
///
/// `scratch` is the directory of a rehearsal, whose space counts as free.
pub(super) fn disks<'a>(
    setup: &'a Setup,
    etcd: &EtcdMember,
    records_bytes: u64,
    compression: Compression,
    scratch: Option<&Path>,
) -> Vec<Disk<'a>> {
    let spare_bytes = setup.wal.segment_bytes;
    let entries = etcd.entries.iter().map(|entry| entry.data.len() as u64 + ENTRY_OVERHEAD_BYTES);
    let wal_bytes = entries.sum::<u64>().div_ceil(spare_bytes).max(1) * spare_bytes;
    // Without compression, the conversion demands room for the whole database above the threshold for low space, even if
    // most of the database's pages are free. With compression, such room for the state store is enough too.
    let database_bytes = Some(match compression.is_on() {
        true => etcd.image.bytes().min(records_bytes),
        false => etcd.image.bytes(),
    });
    let state = Demand { database_bytes, records_bytes, ..Demand::default() };
    let wal = Demand { wal_bytes, spare_bytes, ..Demand::default() };

    // The migration first removes the files of an interrupted attempt.
    let reclaimed = |dir: &Path| used_bytes(&dir.join(ETCD_MIGRATION));
    let device = |dir: &Path| dir.metadata().ok().map(|found| found.dev());
    let disk = |dir: &'a Path, demand, reclaimed_bytes: u64| {
        let scratch = scratch.filter(|scratch| device(scratch) == device(dir));
        Disk { dir, demand, reclaimed_bytes: reclaimed_bytes + scratch.map_or(0, used_bytes) }
    };
    let data_dir = &*setup.data_dir;
    match setup.wal_dir.as_deref() {
        Some(wal_dir) if device(wal_dir) != device(data_dir) => {
            vec![disk(data_dir, state, reclaimed(data_dir)), disk(wal_dir, wal, reclaimed(wal_dir))]
        }
        wal_dir => {
            let both = Demand { wal_bytes, spare_bytes, ..state };
            vec![disk(data_dir, both, reclaimed(data_dir) + wal_dir.map_or(0, reclaimed))]
        }
    }
}

impl Disk<'_> {
    fn measure(&self, setup: &Setup) -> Result<FreeSpace, MigrateError> {
        setup.fs.free_space(self.dir).map_err(|error| self.failed("measure free space in", error))
    }

    fn failed(&self, action: &'static str, error: io::Error) -> MigrateError {
        MigrateError::Io { action, path: self.dir.to_owned(), error }
    }

    /// Returns the free space with which [`Disk::check`] has no warning.
    pub(super) fn needed_bytes(&self, setup: &Setup) -> Result<u64, MigrateError> {
        Ok(self.demand.needs(self.measure(setup)?.low_bytes()).safe_bytes)
    }

    /// Checks the space, and returns any warning.
    pub(super) fn check(&self, setup: &Setup, goal: Goal) -> Result<Option<String>, MigrateError> {
        let space = self.measure(setup)?;
        let free_bytes = space.free_bytes.saturating_add(self.reclaimed_bytes);
        let Needs { start_bytes, writes_bytes, safe_bytes } = self.demand.needs(space.low_bytes());
        let text = format!(
            "the member needs {} MiB beside etcd's files, but {} MiB are free",
            safe_bytes.div_ceil(MIB),
            free_bytes / MIB
        );
        if free_bytes < if goal == Goal::Writes { writes_bytes } else { start_bytes } {
            let text =
                format!("too little free space: {text}, so delete other files or enlarge the disk");
            return Err(self.failed("migrate", io::Error::new(io::ErrorKind::StorageFull, text)));
        }
        Ok((free_bytes < safe_bytes).then(|| {
        format!(
            "the member may refuse writes until you free space in {} and run `etcdctl alarm disarm`: {text}",
            self.dir.display()
        )
    }))
    }
}

/// Returns the disk space of a file or a directory tree. An unreadable part counts as nothing.
pub fn used_bytes(path: &Path) -> u64 {
    const BLOCK_BYTES: u64 = 512;
    match path.symlink_metadata() {
        Ok(found) if found.is_dir() => {
            let files = std::fs::read_dir(path).into_iter().flatten().flatten();
            files.map(|file| used_bytes(&file.path())).sum()
        }
        found => found.map_or(0, |found| found.blocks() * BLOCK_BYTES),
    }
}
