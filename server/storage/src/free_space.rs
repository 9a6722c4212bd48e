//! Answers one question: is free space low?
//!
//! Free space is low when less than a tenth of a file system is free. The threshold is at least 128 MiB, enough for
//! the next log segment and for a flush, and at most 1 GiB. A disk below 512 MiB keeps a quarter free: the first release
//! ran on such disks, with shorter segments.
//!
//! While free space is low, the member does not lead, and the log keeps only the segments that it needs. If no other
//! member can lead, writes are refused (NOSPACE). Reads, deletes and compaction go on, so that clients can free space.

use std::io;
use std::path::{Path, PathBuf};

use super::data_dir::DataDir;
use super::fs::SharedFs;

const LOW_BYTES_MIN: u64 = 128 << 20;
const LOW_BYTES_MAX: u64 = 1 << 30;

/// The free space of one file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FreeSpace {
    /// Free for this process.
    pub free_bytes: u64,
    /// The size of the file system.
    pub total_bytes: u64,
}

impl FreeSpace {
    /// Returns the threshold below which free space is low.
    pub fn low_bytes(self) -> u64 {
        (self.total_bytes / 10).clamp(LOW_BYTES_MIN, LOW_BYTES_MAX).min(self.total_bytes / 4)
    }

    pub fn is_low(self) -> bool {
        self.free_bytes < self.low_bytes()
    }

    /// Returns whether free space is below twice the threshold. A leader then keeps no WAL for a lagging member, because
    /// low space would cost its leadership or raise the alarm.
    pub fn is_tight(self) -> bool {
        self.free_bytes < 2 * self.low_bytes()
    }
}

/// The file systems that a member writes to.
pub struct DiskMonitor {
    fs: SharedFs,
    data_dir: PathBuf,
    wal_dir: PathBuf,
    was_low: bool,
}

/// The result of [`DiskMonitor::check`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    pub data: FreeSpace,
    /// Equals `data`, unless `--wal-dir` puts the log on another file system.
    pub log: FreeSpace,
}

impl DiskSpace {
    pub fn is_low(&self) -> bool {
        self.data.is_low() || self.log.is_low()
    }
}

impl DiskMonitor {
    pub fn new(fs: SharedFs, data_dir: &DataDir) -> Self {
        let (data_dir, wal_dir) = (data_dir.path().to_owned(), data_dir.wal_dir().to_owned());
        Self { fs, data_dir, wal_dir, was_low: false }
    }

    /// Measures free space. Logs when it becomes low and when it is back.
    ///
    /// # Errors
    /// If a file system cannot be measured.
    pub fn check(&mut self) -> io::Result<DiskSpace> {
        let space = DiskSpace {
            data: self.fs.free_space(&self.data_dir)?,
            log: self.fs.free_space(&self.wal_dir)?,
        };
        let was_low = std::mem::replace(&mut self.was_low, space.is_low());
        if space.is_low() && !was_low {
            tracing::warn!(
                data_free_bytes = space.data.free_bytes,
                data_low_bytes = space.data.low_bytes(),
                log_free_bytes = space.log.free_bytes,
                log_low_bytes = space.log.low_bytes(),
                "free space is low; delete keys and compact, or enlarge the disk"
            );
        } else if was_low && !space.is_low() {
            tracing::info!(
                data_free_bytes = space.data.free_bytes,
                log_free_bytes = space.log.free_bytes,
                "free space is back; if a NOSPACE alarm does not end by itself, run `etcdctl alarm disarm`"
            );
        }
        Ok(space)
    }
}

/// Logs which file system is full, for a member that ended because of it.
pub fn log_full_disks<'a>(fs: &SharedFs, folders: impl IntoIterator<Item = &'a Path>) {
    for folder in folders {
        // A folder that cannot be measured has an error of its own.
        let Ok(space) = fs.free_space(folder) else { continue };
        if space.is_low() {
            tracing::error!(
                folder = %folder.display(),
                free_bytes = space.free_bytes,
                missing_bytes = space.low_bytes() - space.free_bytes,
                "the disk is full: free the missing bytes, or enlarge the disk, and start the member again"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestFs;

    #[test]
    fn threshold_follows_the_size_of_the_disk() {
        for (total_mib, low_mib) in
            [(200, 50), (512, 128), (1 << 10, 128), (4 << 10, 409), (1 << 20, 1 << 10)]
        {
            let space = |free_bytes| FreeSpace { free_bytes, total_bytes: total_mib << 20 };
            assert!(space((low_mib << 20) - 1).is_low() && !space((low_mib + 1) << 20).is_low());
        }
    }

    #[test]
    fn data_and_log_may_each_be_low() {
        let fs = TestFs::default();
        let [root, log] = ["/d", "/log"].map(Path::new);
        let data_dir = DataDir::open(fs.shared(), root, Some(log)).unwrap();
        let mut monitor = DiskMonitor::new(fs.shared(), &data_dir);
        for (data_mib, log_mib, is_low) in
            [(2000, 2000, false), (1000, 2000, true), (2000, 1000, true)]
        {
            fs.set_free_bytes_below(root, data_mib << 20);
            fs.set_free_bytes_below(log, log_mib << 20);
            assert_eq!(monitor.check().unwrap().is_low(), is_low, "{data_mib}, {log_mib}");
        }
    }
}
