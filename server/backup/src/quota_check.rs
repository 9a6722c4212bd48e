//! Refuses a backup whose data would exceed the quota of the restored member, or leave its disk without room for writes.
//!
//! The Kubernetes operator cannot read a backup, so it does not know how large a volume a restore needs. It therefore
//! tells the Job how much data the quota of its volume allows. If the Job refuses the backup and reports its size, the
//! operator tries again on a larger volume.
//!
//! The size of the file would be the wrong measure. A store that history has filled gives a file above its quota, but
//! a restore that raises the revision compacts that history, and the member then takes writes.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::path::Path;

use bytes::Bytes;
use quorate_logic::mvcc::{Revision, Row, RowKey, key_of_row};
use quorate_storage::backup::{Image, ImageError};
use quorate_storage::fs::SharedFs;
use quorate_storage::state::ReceiveError;

use super::location::LocalFile;
use super::restore::{BackupRestoreError, RestoreOptions, revision_of};

impl RestoreOptions {
    /// `data_bytes` are the bytes that the member's quota will count.
    fn admit_data(self, data_bytes: u64) -> Result<(), BackupRestoreError> {
        match self.data_bytes_max {
            Some(bytes_max) if data_bytes > bytes_max => {
                Err(BackupRestoreError::TooLarge { data_bytes, bytes_max })
            }
            _ => Ok(()),
        }
    }

    /// Checks a number of rows, whose keys and values have `stored_bytes` together.
    pub(super) fn admit_rows(self, rows: u64, stored_bytes: u64) -> Result<(), BackupRestoreError> {
        let empty = Row { key: RowKey::new(Revision::new(1, 0), false), stored: Bytes::new() };
        self.admit_data(stored_bytes + rows * empty.cost_bytes())
    }

    /// Runs `write`, and fails if free space is low afterwards, because the member would raise NOSPACE as soon as it leads.
    ///
    /// A person may want such a member in order to read it, so only the operator's Job is refused.
    pub(super) fn sparing_reserve<T>(
        self,
        fs: &SharedFs,
        data_dir: &Path,
        write: impl FnOnce() -> Result<T, BackupRestoreError>,
    ) -> Result<T, BackupRestoreError> {
        // The Job downloads to the member's volume only if that is ample, and the download keeps its space until the end.
        let has_download = data_dir.starts_with(LocalFile::scratch_directory());
        if self.data_bytes_max.is_none() || has_download {
            return write();
        }
        let measure = || {
            let failed = |fault| ReceiveError::Failed { path: data_dir.to_owned(), fault };
            fs.free_space(data_dir).map_err(|error| failed(error.into()))
        };
        let free_bytes = measure()?.free_bytes;
        let written = write()?;
        let left = measure()?;
        if left.is_low() {
            let needed_bytes = free_bytes.saturating_sub(left.free_bytes) + left.low_bytes();
            let path = data_dir.to_owned();
            return Err(ReceiveError::NoSpace { path, needed_bytes, free_bytes }.into());
        }
        Ok(written)
    }

    /// `keeps_history` is false if the member compacts all history as it starts.
    pub(super) fn admit_image(
        self,
        image: &Image,
        keeps_history: bool,
    ) -> Result<(), BackupRestoreError> {
        // A row takes no less space in the file than in the quota, so a small file needs no further pass.
        if self.data_bytes_max.is_none_or(|bytes_max| image.bytes() <= bytes_max) {
            return Ok(());
        }
        self.admit_data(counted_bytes(image, keeps_history)?)
    }
}

/// Returns the bytes that the quota counts for all rows, or only for the newest row of each live key.
fn counted_bytes(image: &Image, keeps_history: bool) -> Result<u64, ImageError> {
    // Hashes take a fraction of the memory of the keys. A collision only leaves one key uncounted.
    let hasher = RandomState::new();
    let mut live = HashMap::new();
    let mut all_bytes = 0;
    let mut records = image.records("key").reading_ahead();
    while let Some((key, stored)) = records.next_record()? {
        let row = Row { key: revision_of(image, &key)?, stored };
        all_bytes += row.cost_bytes();
        let Some(name) = key_of_row(&row.stored).filter(|_| !keeps_history) else { continue };
        if row.key.is_tombstone() {
            live.remove(&hasher.hash_one(name));
        } else {
            live.insert(hasher.hash_one(name), row.cost_bytes());
        }
    }
    Ok(if keeps_history { all_bytes } else { live.values().sum() })
}
