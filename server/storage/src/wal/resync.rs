//! Finds out whether an unreadable record had been synced.
//!
//! A power failure during an append may lose some sectors and keep later ones. So an unreadable record alone
//! does not prove damage. But the first batch after a sync begins with a sync marker. If a marker follows the
//! unreadable record, the record had been synced, and the log is damaged. If no marker follows, the log ends
//! before the record.
//!
//! ```text
//! marker, entry 7, state | marker, ent........te | marker, entry 9, state | 0 0 0     damage: entry 8 was synced
//! marker, entry 7, state | marker, entry 8, state | marker, ent........te | 0 0 0     the log ends with entry 8
//! ```
//!
//! No marker follows the last batch. So if a sector of this batch is lost after its sync, the loss looks like a
//! torn write.
//!
//! A marker contains the stamp of its log, which clients do not know. So a value that contains a copy of a log
//! does not look like a marker.

use super::WalError;
use super::reader::{READ_BYTES, SegmentReader};
use super::record::{self, Chain, Record, Stamp, WORD_BYTES};
use super::segment::is_zero;

impl SegmentReader {
    /// Returns the offset of the first sync marker with this stamp after the unreadable record at the reader's
    /// offset.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub(super) fn next_marker(&mut self, stamp: Stamp) -> Result<Option<u64>, WalError> {
        let mut offset = self.offset() + WORD_BYTES;
        while offset + WORD_BYTES <= self.len() {
            let step = READ_BYTES.min(self.len() - offset);
            for marker in candidates(self.bytes(offset, step)?) {
                if self.is_marker(offset + marker, stamp)? {
                    return Ok(Some(offset + marker));
                }
            }
            offset += step;
        }
        Ok(None)
    }

    /// Returns whether a sync marker with this stamp is at `offset`.
    fn is_marker(&mut self, offset: u64, stamp: Stamp) -> Result<bool, WalError> {
        let begin = offset + WORD_BYTES;
        let word = self.bytes(offset, WORD_BYTES)?;
        let word = u64::from_le_bytes(word.try_into().expect("eight bytes were asked for"));
        let Some(length) =
            record::record_length(word).filter(|length| *length <= self.len() - begin)
        else {
            return Ok(false);
        };
        let mut chain = Chain { crc: None, stamp: Some(stamp) };
        let record = record::decode(self.bytes(begin, length)?, &mut chain);
        Ok(matches!(record, Ok(Record::Crc { stamp: Some(found) }) if found == stamp))
    }
}

/// Returns the offsets in `block` at which a sync marker can begin.
fn candidates(block: &[u8]) -> Vec<u64> {
    // The length word of a marker is never zero, so a block of zeros has no candidate.
    if is_zero(block) {
        return Vec::new();
    }
    let may_begin = |word: &[u8; 8]| {
        let word = u64::from_le_bytes(*word);
        record::record_length(word).is_some_and(|length| record::MARKER_LENGTHS.contains(&length))
    };
    let (words, _) = block.as_chunks();
    let found = words.iter().zip((0..).step_by(8)).filter(|(word, _)| may_begin(word));
    found.map(|(_, offset)| offset).collect()
}
