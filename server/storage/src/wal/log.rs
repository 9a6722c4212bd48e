//! Reads a log from its files without changing them.

use std::collections::VecDeque;
use std::ops::Range;
use std::path::Path;

use super::reader::{Next, SegmentReader};
use super::record::{Chain, Record};
use super::replay::{Missing, Replay, Replayed};
use super::segment::Segment;
use super::short::{self, SEGMENT_BYTES_MIN};
use super::{Metadata, Owner, SalvagedLog, WalError};
use crate::fs::SharedFs;

/// The result of [`read`].
pub(super) struct Log {
    pub(super) replayed: Replayed,
    /// All segments, including those that were not read.
    pub(super) segments: VecDeque<Segment>,
    /// The bytes of the last batch in the last segment, from its sync marker to the end of the valid records.
    pub(super) last_batch: Range<u64>,
    /// The state that the next record must continue.
    pub(super) chain: Chain,
}

/// Reads a log, starting with the last segment that begins at or before `from`. A segment of less than
/// `segment_bytes` is checked for truncation: a file that was cut between two records would otherwise look complete.
pub(super) fn read(
    fs: &SharedFs,
    dir: &Path,
    segment_bytes: u64,
    from: u64,
) -> Result<Log, WalError> {
    let mut scan = Scan::begin(fs, dir, from)?;
    scan.read_segments(fs, dir, segment_bytes)?;
    let mut replayed = scan.replay.finish().map_err(|missing| lost(dir, &missing))?;
    replayed.contents.torn_at = scan.torn_at;
    let Scan { segments, chain, last_batch, .. } = scan;
    Ok(Log { replayed, segments, last_batch, chain })
}

/// Reads a log as [`read`] does, but only up to the first damage.
pub(super) fn salvage(
    fs: &SharedFs,
    dir: &Path,
    segment_bytes: u64,
    from: u64,
) -> Result<SalvagedLog, WalError> {
    let mut scan = Scan::begin(fs, dir, from)?;
    let damage = scan.read_segments(fs, dir, segment_bytes).err();
    let damage = damage.or_else(|| scan.replay.missing().map(|missing| lost(dir, &missing)));
    let (entries, commit) = scan.replay.into_entries();
    Ok(SalvagedLog { entries, commit, damage })
}

/// The part of a log that was read.
struct Scan {
    segments: VecDeque<Segment>,
    /// The position of the first segment whose records are needed.
    first: usize,
    replay: Replay,
    chain: Chain,
    last_batch: Range<u64>,
    torn_at: Option<u64>,
}

impl Scan {
    fn begin(fs: &SharedFs, dir: &Path, from: u64) -> Result<Self, WalError> {
        let segments = Segment::list(fs, dir)?;
        let Some(oldest) = segments.front() else {
            return Err(WalError::Absent { dir: dir.to_owned() });
        };
        let Some(first) = segments.iter().rposition(|segment| segment.index <= from) else {
            return Err(WalError::TooShort { dir: dir.to_owned(), from, first: oldest.index });
        };
        let replay = Replay::new(from, segments[first].index);
        let chain = Chain::default();
        Ok(Self { segments, first, replay, chain, last_batch: 0..0, torn_at: None })
    }

    fn read_segments(
        &mut self,
        fs: &SharedFs,
        dir: &Path,
        segment_bytes: u64,
    ) -> Result<(), WalError> {
        for position in 0..self.segments.len() {
            let mut reader = SegmentReader::open(fs, &self.segments[position].path)?;
            let bytes = reader.len();
            self.segments[position].bytes = bytes;
            let read = self.read_segment(position, &mut reader);
            let follows_short = position > 0 && self.segments[position - 1].bytes < segment_bytes;
            let is_last = position + 1 == self.segments.len();
            if bytes < segment_bytes
                && (bytes < SEGMENT_BYTES_MIN
                    || is_last
                        && read.is_ok()
                        && short::is_truncated(fs, dir, &mut reader, follows_short)?)
            {
                let what = format!("the file ends there, but a segment has {segment_bytes} bytes");
                return Err(reader.corrupt_at(bytes, what));
            }
            read?;
        }
        Ok(())
    }

    fn read_segment(
        &mut self,
        position: usize,
        reader: &mut SegmentReader,
    ) -> Result<(), WalError> {
        if position < self.first {
            return Ok(());
        }
        let is_next = |previous: usize| {
            self.segments[previous].sequence + 1 == self.segments[position].sequence
        };
        if position > self.first && !is_next(position - 1) {
            return Err(reader.corrupt("the previous segment is missing"));
        }
        let (is_torn, last_marker) = read_records(reader, &mut self.chain, &mut self.replay)?;
        if is_torn && position + 1 < self.segments.len() {
            return Err(reader.corrupt("a record is incomplete, although later segments exist"));
        }
        if let Some(stamp) = self.chain.stamp
            && let Some(marker) = reader.next_marker(stamp)?
        {
            let what = format!("records are lost that were synced before byte {marker}");
            return Err(reader.corrupt(what));
        }
        self.last_batch = last_marker..reader.offset();
        self.torn_at = is_torn.then_some(self.last_batch.end);
        Ok(())
    }
}

/// Returns the owner that the newest segment names at its beginning.
pub(super) fn owner(fs: &SharedFs, dir: &Path) -> Result<Owner, WalError> {
    let segments = Segment::list(fs, dir)?;
    let Some(newest) = segments.back() else {
        return Err(WalError::Absent { dir: dir.to_owned() });
    };
    let mut reader = SegmentReader::open(fs, &newest.path)?;
    let mut chain = Chain::default();
    let metadata = read_head(&mut reader, &mut chain, &mut Replay::new(0, newest.index))?;
    Ok(Owner { metadata, stamp: chain.stamp.map(u64::from) })
}

fn lost(dir: &Path, missing: &Missing) -> WalError {
    let Missing { last_index: last, known, how } = *missing;
    WalError::Lost { dir: dir.to_owned(), last, known, how }
}

/// Passes the records of a segment to `replay`. Returns whether the segment ends with an incomplete record, and
/// the offset of the last sync marker.
fn read_records(
    reader: &mut SegmentReader,
    chain: &mut Chain,
    replay: &mut Replay,
) -> Result<(bool, u64), WalError> {
    read_head(reader, chain, replay)?;
    let mut last_marker = 0;
    loop {
        let offset = reader.offset();
        let record = match reader.next(chain)? {
            Next::Record(record) => record,
            Next::End => return Ok((false, last_marker)),
            Next::Torn => return Ok((true, last_marker)),
        };
        if matches!(record, Record::Crc { .. }) {
            last_marker = offset;
        }
        replay.record(record).map_err(|what| reader.corrupt_at(offset, what))?;
    }
}

/// Reads the checksum and the metadata at the beginning of a segment. They cannot be incomplete: they were
/// synced before the file became a segment.
fn read_head(
    reader: &mut SegmentReader,
    chain: &mut Chain,
    replay: &mut Replay,
) -> Result<Metadata, WalError> {
    let Next::Record(Record::Crc { .. }) = reader.next(chain)? else {
        return Err(reader.corrupt_at(0, "the segment does not begin with a checksum"));
    };
    let offset = reader.offset();
    let Next::Record(Record::Metadata(metadata)) = reader.next(chain)? else {
        return Err(reader.corrupt_at(offset, "the segment has no metadata"));
    };
    replay.metadata(metadata).map_err(|what| reader.corrupt_at(offset, what))?;
    Ok(metadata)
}
