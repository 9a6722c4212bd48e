//! Tells short segments that are intact from segments that were truncated.
//!
//! The first release wrote segments of any length from 1 MiB up. At each start it resized the last segment to its
//! records and 1 MiB of zeros. On a disk below 1 GiB, a segment had a sixteenth of the disk. No file says which release
//! wrote a segment, so its content has to show that no record is missing:
//!
//! - The next segment begins with a checksum over all earlier records. This covers every segment but the last.
//! - Records have no gaps, and a batch is appended only if zeros remain after it. A truncation that loses a record also
//!   loses these zeros. So the last segment is intact if its records end before the file does.
//!
//! ```text
//! head, entry 7, entry 8, 0 0 0 |     intact
//! head, entry 7, entry 8 |            truncated: entry 9 may be lost
//! head, entry 7, ent |                truncated
//! ```
//!
//! There is one exception, for segments of every length. An entry that is longer than a segment extends its own file.

use std::collections::VecDeque;
use std::path::Path;

use super::WalError;
use super::reader::SegmentReader;
use super::record::HARD_STATE_BYTES_MAX;
use super::segment::Segment;
use crate::free_space::FreeSpace;
use crate::fs::{OpenMode, SharedFs};

/// No release wrote a shorter segment.
pub(super) const SEGMENT_BYTES_MIN: u64 = 1 << 20;
/// The number of short segments that fill a small disk.
const SEGMENTS_PER_DISK: u64 = 16;

/// Returns whether a short last segment may have lost records. `reader` has read all valid records.
pub(super) fn is_truncated(
    fs: &SharedFs,
    dir: &Path,
    reader: &mut SegmentReader,
    follows_short_segment: bool,
) -> Result<bool, WalError> {
    if !reader.records_fill_file()? {
        return Ok(false);
    }
    let has_one_entry =
        reader.first_entry_end().is_none_or(|end| reader.len() - end <= HARD_STATE_BYTES_MAX);
    let is_oversized = reader.len() >= scaled_bytes(measure(fs, dir)?);
    // The disk may have grown since. A truncation would have to hit the exact end of the first batch.
    let was_oversized = follows_short_segment && reader.offset() == reader.len();
    Ok(!(has_one_entry && (is_oversized || was_oversized)))
}

/// Adapts a verified WAL to its disk, and returns the length for new segments.
///
/// On a small disk, a WAL with short segments keeps them, because full segments may not fit. On other disks, zeros extend
/// each short segment, so that a rollback finds the length that it demands. A crash leaves either length, and both are valid.
///
/// A WAL without short segments never gets one.
pub(super) fn adapt(
    fs: &SharedFs,
    dir: &Path,
    segments: &mut VecDeque<Segment>,
    full_bytes: u64,
) -> Result<u64, WalError> {
    for segment in segments.iter_mut().filter(|segment| segment.bytes < full_bytes) {
        let space = measure(fs, dir)?;
        // A start needs no free space. A later start extends the remaining segments.
        if scaled_bytes(space) < full_bytes || space.is_low() {
            return Ok(scaled_bytes(space).min(full_bytes));
        }
        let path = &segment.path;
        let file = fs.open(path, OpenMode::Existing).map_err(WalError::io("open", path))?;
        file.set_len(full_bytes).map_err(WalError::io("resize", path))?;
        file.sync_data().map_err(WalError::io("sync", path))?;
        segment.bytes = full_bytes;
    }
    Ok(full_bytes)
}

fn scaled_bytes(space: FreeSpace) -> u64 {
    (space.total_bytes / SEGMENTS_PER_DISK).max(SEGMENT_BYTES_MIN)
}

fn measure(fs: &SharedFs, dir: &Path) -> Result<FreeSpace, WalError> {
    fs.free_space(dir).map_err(WalError::io("measure free space in", dir))
}
