//! The end of the log: the segment that is being written.

use std::ops::Range;
use std::path::{Path, PathBuf};

use super::WalError;
use super::record::Encoder;
use super::segment::{self, Segment, Spare};
use crate::data_dir::parent;
use crate::fs::{File, OpenMode, SharedFs};

/// The number of bytes that are written again at once.
const REWRITE_BYTES: u64 = 1 << 20;
/// The length of a block of common file systems, in bytes.
const BLOCK_BYTES: u64 = 4096;
/// Writing so many zeros takes a disk about as long as a further sync.
const LARGE_BATCH_BYTES: u64 = 128 << 10;

/// The open segment, and the offset after its last record.
pub(super) struct Tail {
    file: Box<dyn File>,
    path: PathBuf,
    /// The length of the records that begin the segment.
    head_bytes: u64,
    offset: u64,
    capacity_bytes: u64,
    is_synced: bool,
    /// `offset` when this process opened the segment, and the syncs since then.
    opened_at: u64,
    syncs: u64,
}

impl Tail {
    /// Turns a prepared file into a segment: writes and syncs its first records, then renames it and syncs the
    /// folder.
    pub(super) fn begin(
        fs: &SharedFs,
        spare: Spare,
        segment: &mut Segment,
        head: &[u8],
    ) -> Result<Self, WalError> {
        let Spare { file, path: prepared, bytes } = spare;
        file.write_at(0, head).map_err(WalError::io("write", &prepared))?;
        file.sync_data().map_err(WalError::io("sync", &prepared))?;
        rename_durably(fs, &prepared, &segment.path)?;
        segment.bytes = bytes;
        let head_bytes = head.len() as u64;
        Ok(Self {
            file,
            path: segment.path.clone(),
            head_bytes,
            offset: head_bytes,
            capacity_bytes: bytes,
            is_synced: true,
            opened_at: head_bytes,
            syncs: 0,
        })
    }

    /// Reopens the last segment of a log. `last_batch` begins at the last sync marker and ends after the last
    /// valid record.
    ///
    /// If an earlier sync failed, the page cache may contain data that is not on disk. The last sync marker
    /// proves that everything before it was synced. So only the last batch is written and synced again, and
    /// zeros replace a torn record. The file keeps its length, so a start needs no free space for the log.
    pub(super) fn reopen(
        fs: &SharedFs,
        segment: &Segment,
        last_batch: Range<u64>,
        is_torn: bool,
    ) -> Result<Self, WalError> {
        let path = &segment.path;
        let file = fs.open(path, OpenMode::Existing).map_err(WalError::io("open", path))?;
        let mut buffer = Vec::new();
        let mut offset = last_batch.start;
        while offset < last_batch.end {
            let step = (last_batch.end - offset).min(REWRITE_BYTES);
            buffer.resize(usize::try_from(step).expect("at most REWRITE_BYTES"), 0);
            file.read_at(offset, &mut buffer).map_err(WalError::io("read", path))?;
            file.write_at(offset, &buffer).map_err(WalError::io("write", path))?;
            offset += step;
        }
        let needs_zeros = is_torn || !segment::always_allocates();
        let zeros_from = if needs_zeros { last_batch.end } else { segment.bytes };
        segment::write_zeros(&*file, zeros_from, segment.bytes)
            .map_err(WalError::io("write", path))?;
        // An earlier process may not have synced the name of the file.
        let dir = parent(path);
        fs.sync_dir(dir).map_err(WalError::io("sync", dir))?;
        Ok(Self {
            file,
            path: path.clone(),
            head_bytes: 0,
            offset: last_batch.end,
            capacity_bytes: segment.bytes,
            is_synced: true,
            opened_at: last_batch.end,
            syncs: 0,
        })
    }

    /// Returns whether the segment has no space for `bytes` more. A segment without entries accepts any number
    /// of bytes.
    pub(super) fn is_full_for(&self, bytes: u64) -> bool {
        self.offset + bytes > self.capacity_bytes && self.offset > self.head_bytes
    }

    /// Appends the records of `encoder`.
    ///
    /// Before it changes a part of a block, the kernel reads that block from the disk, unless it is cached. So a write that
    /// reaches a new block fills it up with zeros. Only zeros follow the last record, so the file gets the same content.
    pub(super) fn append(&mut self, encoder: &mut Encoder) -> Result<(), WalError> {
        let end = self.offset + encoder.len() as u64;
        let is_new_block = end > self.offset.next_multiple_of(BLOCK_BYTES);
        let block_end = end.next_multiple_of(BLOCK_BYTES).min(self.capacity_bytes);
        let zeros = if is_new_block { block_end.saturating_sub(end) } else { 0 };
        self.is_synced = false;
        let written = encoder
            .with_zeros(zeros as usize, |parts| self.file.write_parts_at(self.offset, parts));
        written.map_err(WalError::io("write", &self.path))?;
        self.offset = end;
        Ok(())
    }

    /// Writes a zero over the first of the zeros that follow the last record. So a crash leaves the same bytes, whether
    /// the write has reached the disk or not. A full segment has no such zero, and is only synced.
    pub(super) fn touch(&mut self) -> Result<(), WalError> {
        self.is_synced = false;
        if self.offset < self.capacity_bytes {
            self.file.write_at(self.offset, &[0]).map_err(WalError::io("write", &self.path))?;
        }
        Ok(())
    }

    pub(super) fn sync(&mut self) -> Result<(), WalError> {
        if !self.is_synced {
            // In a file that is only allocated, ext4 may keep failed pages in its cache, and never store them even if they are
            // written again. So the next start must read the disk.
            let whole_file = 0..self.capacity_bytes.max(self.offset);
            let synced = self.file.sync_data().inspect_err(|_| self.file.release_cache(whole_file));
            synced.map_err(WalError::io("sync", &self.path))?;
            self.is_synced = true;
            self.syncs += 1;
        }
        Ok(())
    }

    pub(super) fn has_large_batches(&self) -> bool {
        self.offset - self.opened_at > self.syncs * LARGE_BATCH_BYTES
    }

    /// Returns whether all appended records are durable.
    pub(super) fn is_synced(&self) -> bool {
        self.is_synced
    }

    pub(super) fn offset(&self) -> u64 {
        self.offset
    }

    pub(super) fn room_bytes(&self) -> u64 {
        self.capacity_bytes.saturating_sub(self.offset)
    }
}

fn rename_durably(fs: &SharedFs, from: &Path, to: &Path) -> Result<(), WalError> {
    fs.rename(from, to).map_err(WalError::io("rename", from))?;
    let dir = parent(to);
    fs.sync_dir(dir).map_err(WalError::io("sync", dir))
}

#[cfg(test)]
mod tests {
    use quorate_logic::consensus::{Entry, EntryKind};

    use super::*;
    use crate::testing::TestFs;

    /// The file begins empty, so its length shows where the writes have ended.
    #[test]
    fn write_fills_its_block_within_the_segment() {
        let fs = TestFs::recording("wal");
        let path = PathBuf::from("wal/segment");
        let file = fs.shared().open(&path, OpenMode::CreateNew).unwrap();
        let mut tail = Tail {
            file,
            path,
            head_bytes: 0,
            offset: 0,
            capacity_bytes: 10_000,
            is_synced: true,
            opened_at: 0,
            syncs: 0,
        };
        let mut encoder = Encoder::new(0, None);
        let mut records = Vec::new();
        for (data_bytes, file_bytes) in [(100, 4096), (100, 4096), (5000, 8192), (3000, 10_000)] {
            let data = vec![1; data_bytes].into();
            encoder.clear();
            encoder.entry(&Entry { index: 1, term: 1, kind: EntryKind::Normal, data });
            tail.append(&mut encoder).unwrap();
            records.extend_from_slice(&encoder.to_vec());
            assert_eq!(tail.offset(), records.len() as u64);
            let mut expected = records.clone();
            expected.resize(file_bytes, 0);
            assert_eq!(fs.bytes(&tail.path), expected);
        }
    }
}
