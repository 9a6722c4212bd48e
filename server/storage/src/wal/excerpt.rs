//! Reads committed entries for a lagging member, on another thread than the writer of the log.
//!
//! A record alone does not show whether its entry counts, because any later record may replace it. So the first read
//! replays all later records, and keeps only the term of each index. Index and term identify an entry (the Log Matching
//! property of raft). A snapshot that replaced the log leaves no terms before its index.
//!
//! ```text
//! records, @ term                          entries that can be read
//! entries 1..5 @1, entries 4..6 @2         1..3 @1, 4..6 @2
//! entries 1..5 @1, snapshot 9 @3, 10 @3    10 @3
//! ```
//!
//! Committed entries never change. So a [`Cursor`] keeps their terms and an offset for the next batch.
//!
//! The writer may release a segment and fill it with zeros during a read. The chain of checksums then ends the read.

use quorate_logic::consensus::{Entry, GapEntries};

use super::reader::{Next, SegmentReader};
use super::record::{Chain, Record};
use super::replay::Replay;
use super::segment::{NUMBER_MAX, Segment};
use super::{Position, Wal, WalError};
use crate::fs::SharedFs;

/// A batch ends with the entry that reaches this many bytes, or a quarter of a segment.
const BATCH_BYTES: u64 = 2 << 20;
/// A member that lags by more, beside twice the size of the state, gets a state snapshot. Batches might never reach a
/// leader that goes on writing.
const EXCERPT_BYTES_MAX: u64 = 1 << 30;

/// The segments that may have the entries after an index, as far as they were written at one moment.
pub struct Excerpt {
    fs: SharedFs,
    /// Not empty. The sequence numbers are consecutive.
    segments: Vec<Segment>,
    /// The end of the records in the last segment.
    end: u64,
    after: u64,
    committed: Position,
    batch_bytes: u64,
}

/// The progress of consecutive reads from one log. It holds no entries and no open file.
pub struct Cursor {
    /// The terms of the entries up to `committed_index`.
    terms: Replay,
    committed_index: u64,
    /// Where the last batch began and ended. A lost batch is read again.
    marks: [Option<Mark>; 2],
}

/// A position between two records. The entries after the index `after` follow it.
#[derive(Clone, Copy)]
struct Mark {
    after: u64,
    sequence: u64,
    offset: u64,
    chain: Chain,
}

impl Wal {
    /// Prepares a read of the entries after index `after`, up to `committed`. Does not access the disk.
    ///
    /// Returns `None` if the segment of the entry at `after` was removed, or lies too far back for a store of
    /// `state_bytes`. The transfer of a large state leaves its receiver gigabytes behind, and a compaction may have halved
    /// the state since.
    pub fn excerpt(&self, after: u64, committed: Position, state_bytes: u64) -> Option<Excerpt> {
        let first = self.segments.iter().rposition(|segment| segment.index <= after)?;
        if is_too_far((self.segments.len() - first) as u64 * self.segment_bytes(), state_bytes) {
            return None;
        }
        let segments: Vec<_> = self.segments.range(first..).cloned().collect();
        // A crash can undo the removal of an old segment.
        let is_complete = segments.windows(2).all(|pair| pair[0].sequence + 1 == pair[1].sequence);
        let (fs, end) = (self.fs.clone(), self.tail.offset());
        let batch_bytes = BATCH_BYTES.min(self.segment_bytes() / 4);
        is_complete.then_some(Excerpt { fs, segments, end, after, committed, batch_bytes })
    }
}

fn is_too_far(lag_bytes: u64, state_bytes: u64) -> bool {
    lag_bytes > EXCERPT_BYTES_MAX + 2 * state_bytes
}

impl Excerpt {
    /// Reads the first batch of the entries. Returns `None` if the log does not have them any more.
    ///
    /// Pass the cursor of the previous batch. Without a cursor that fits, this first reads all later segments.
    ///
    /// # Errors
    /// A segment cannot be read. The log itself still works.
    pub fn read(&self, cursor: &mut Option<Cursor>) -> Result<Option<GapEntries>, WalError> {
        let read = self.read_with(cursor);
        // The oldest segment is released first.
        let is_released = || self.fs.exists(&self.segments[0].path).is_ok_and(|exists| !exists);
        if read.is_err() && is_released() { Ok(None) } else { read }
    }

    /// Returns whether [`Excerpt::read`] can continue at `cursor`.
    pub fn continues(&self, cursor: &Cursor) -> bool {
        self.after < cursor.committed_index && cursor.terms.term_at(self.after).is_some()
    }

    fn read_with(&self, kept: &mut Option<Cursor>) -> Result<Option<GapEntries>, WalError> {
        let cursor = match kept.take().filter(|cursor| self.continues(cursor)) {
            Some(cursor) => kept.insert(cursor),
            None => match self.replay()? {
                Some(cursor) => kept.insert(cursor),
                None => return Ok(None),
            },
        };
        let Some(previous_term) = cursor.terms.term_at(self.after) else { return Ok(None) };
        let fits =
            |mark: &Mark| mark.after <= self.after && mark.sequence >= self.segments[0].sequence;
        let begin = cursor.marks.into_iter().flatten().rfind(fits).unwrap_or(self.first_mark());
        let (mut entries, mut bytes, mut last) = (Vec::new(), 0, self.after);
        let end = self.visit(begin, |record| {
            if let Record::Entry(entry) = record
                && entry.index == last + 1
                && cursor.terms.term_at(entry.index) == Some(entry.term)
            {
                bytes += (size_of::<Entry>() + entry.data.len()) as u64;
                last = entry.index;
                entries.push(entry);
            }
            Ok(bytes < self.batch_bytes && last < cursor.committed_index)
        })?;
        cursor.marks = [Some(begin), Some(Mark { after: last, ..end })];
        Ok((!entries.is_empty()).then_some(GapEntries { previous_term, entries }))
    }

    /// Finds the term of each entry. Returns `None` unless the records lead to the committed entry.
    fn replay(&self) -> Result<Option<Cursor>, WalError> {
        // No index reaches this number, so the replay keeps no entries.
        let mut terms = Replay::new(NUMBER_MAX, self.segments[0].index);
        self.visit(self.first_mark(), |record| terms.record(record).map(|()| true))?;
        let Position { index, term } = self.committed;
        let is_complete = terms.last_index() >= index && terms.term_at(index) == Some(term);
        Ok(is_complete.then_some(Cursor { terms, committed_index: index, marks: [None; 2] }))
    }

    fn first_mark(&self) -> Mark {
        let sequence = self.segments[0].sequence;
        Mark { after: self.after, sequence, offset: 0, chain: Chain::default() }
    }

    /// Passes the records after `mark` to `take`, until it returns `false`. Returns the position after the last one.
    fn visit(
        &self,
        mut mark: Mark,
        mut take: impl FnMut(Record) -> Result<bool, String>,
    ) -> Result<Mark, WalError> {
        for (position, segment) in self.segments.iter().enumerate() {
            if segment.sequence < mark.sequence {
                continue;
            }
            if segment.sequence > mark.sequence {
                (mark.sequence, mark.offset) = (segment.sequence, 0);
            }
            let mut reader = SegmentReader::open(&self.fs, &segment.path)?;
            reader.seek(mark.offset)?;
            // The writer may be in the middle of a record after `end`.
            let is_last = position + 1 == self.segments.len();
            while !is_last || mark.offset < self.end {
                let record = match reader.next(&mut mark.chain)? {
                    Next::Record(record) => record,
                    Next::End if !is_last => break,
                    Next::End | Next::Torn => return Err(reader.corrupt("a record is incomplete")),
                };
                let offset = std::mem::replace(&mut mark.offset, reader.offset());
                if !take(record).map_err(|what| reader.corrupt_at(offset, what))? {
                    return Ok(mark);
                }
            }
        }
        Ok(mark)
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn receiver_of_a_large_state_gets_the_entries_of_its_transfer() {
        const GIB: u64 = 1 << 30;
        assert!(!super::is_too_far(30 * GIB, 30 * GIB) && !super::is_too_far(30 * GIB, 15 * GIB));
        assert!(super::is_too_far(2 * GIB, GIB / 10));
    }
}
