//! Reads the records of one segment, and distinguishes a torn write from damage.
//!
//! A segment is filled with zeros before its first record. If a crash interrupts a write, each sector keeps
//! either its old or its new content. So the log ends
//! - at a length word of zero, if the rest of its sector is also zero;
//! - at an invalid record that contains a sector of zeros (etcd's rule);
//! - at an invalid record whose last byte is zero, if only zeros follow it;
//! - at a record that is longer than the rest of the file.
//!
//! In the last three cases, the remaining bytes of the record must agree with its length. Otherwise a damaged
//! length word would look like a torn write, and all records after it would be lost. Any other invalid record
//! is damage.
//!
//! The module `resync` then checks whether a torn record had been synced. Only the last segment may end with a
//! torn record, because all earlier segments were synced completely.

use std::path::{Path, PathBuf};

use super::WalError;
use super::record::{self, Chain, Fault, Record, WORD_BYTES};
use super::segment::is_zero;
use crate::fs::{File, OpenMode, SharedFs};

/// The number of bytes that a disk writes atomically.
const SECTOR_BYTES: u64 = 512;
/// The number of bytes that are read ahead.
pub(super) const READ_BYTES: u64 = 256 << 10;

/// Reads a segment from its beginning.
pub(super) struct SegmentReader {
    path: PathBuf,
    file: Box<dyn File>,
    len: u64,
    /// The offset of the next record.
    offset: u64,
    first_entry_end: Option<u64>,
    buffer: Vec<u8>,
    buffer_offset: u64,
}

/// The result of [`SegmentReader::next`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next {
    Record(Record),
    /// The zeros after the last record, or the end of the file.
    End,
    /// A record that a crash left incomplete. In any segment but the last, this is damage.
    Torn,
}

impl SegmentReader {
    pub(super) fn open(fs: &SharedFs, path: &Path) -> Result<Self, WalError> {
        let file = fs.open(path, OpenMode::Existing).map_err(WalError::io("open", path))?;
        let len = file.len().map_err(WalError::io("measure", path))?;
        let path = path.to_owned();
        Ok(Self {
            path,
            file,
            len,
            offset: 0,
            first_entry_end: None,
            buffer: Vec::new(),
            buffer_offset: 0,
        })
    }

    pub(super) fn offset(&self) -> u64 {
        self.offset
    }

    /// Continues at `offset`, where an earlier reader has found the beginning of a record.
    pub(super) fn seek(&mut self, offset: u64) -> Result<(), WalError> {
        if offset > self.len {
            return Err(self.corrupt_at(self.len, "the file has become shorter"));
        }
        self.offset = offset;
        Ok(())
    }

    pub(super) fn len(&self) -> u64 {
        self.len
    }

    /// Returns the offset after the first entry, once that entry was read.
    pub(super) fn first_entry_end(&self) -> Option<u64> {
        self.first_entry_end
    }

    /// Returns whether the file ends at the reader's offset, or within the record there.
    pub(super) fn records_fill_file(&mut self) -> Result<bool, WalError> {
        let Some(rest) = (self.len - self.offset).checked_sub(WORD_BYTES) else { return Ok(true) };
        let word = self.bytes(self.offset, WORD_BYTES)?;
        let word = u64::from_le_bytes(word.try_into().expect("eight bytes were asked for"));
        Ok(record::record_length(word)
            .is_some_and(|length| length + record::padding(length) > rest))
    }

    /// Reads the record at the offset, and advances the offset. [`record::decode`] explains `chain`.
    ///
    /// # Errors
    /// `Corrupt` if the segment is damaged at the offset.
    pub(super) fn next(&mut self, chain: &mut Chain) -> Result<Next, WalError> {
        if self.len - self.offset < WORD_BYTES {
            let rest = self.bytes(self.offset, self.len - self.offset)?;
            let is_end = rest.iter().all(|byte| *byte == 0);
            return Ok(if is_end { Next::End } else { Next::Torn });
        }
        let word = self.bytes(self.offset, WORD_BYTES)?;
        let word = u64::from_le_bytes(word.try_into().expect("eight bytes were asked for"));
        if word == 0 {
            return self.end();
        }
        let Some(length) = record::record_length(word) else {
            return self.torn_word(word);
        };
        let frame_end = self.offset + WORD_BYTES + length + record::padding(length);
        if frame_end > self.len {
            return self.torn(length, "the record is longer than the rest of the file");
        }
        let begin = self.offset + WORD_BYTES;
        let body = self.bytes(begin, frame_end - begin)?;
        let (body, padding) =
            body.split_at(usize::try_from(length).expect("bounded by RECORD_BYTES_MAX"));
        if padding.iter().any(|byte| *byte != 0) {
            return Err(self.corrupt("the padding is not zero"));
        }
        match record::decode(body, chain) {
            Ok(record) => {
                self.offset = frame_end;
                if matches!(record, Record::Entry(_)) {
                    self.first_entry_end.get_or_insert(frame_end);
                }
                Ok(Next::Record(record))
            }
            Err(Fault::Invalid(what)) => self.torn(length, &what),
            Err(Fault::Meaningless(what)) => Err(self.corrupt(what)),
            Err(Fault::Newer(what)) => Err(WalError::Newer { path: self.path.clone(), what }),
        }
    }

    /// A length word of zero ends the log only if the rest of its sector is also zero.
    fn end(&mut self) -> Result<Next, WalError> {
        let sector_end = (self.offset + 1).next_multiple_of(SECTOR_BYTES).min(self.len);
        let rest = self.bytes(self.offset, sector_end - self.offset)?;
        if rest.iter().all(|byte| *byte == 0) {
            Ok(Next::End)
        } else {
            Err(self.corrupt("the record has no length"))
        }
    }

    fn torn_word(&mut self, word: u64) -> Result<Next, WalError> {
        if self.last_non_zero()?.is_none_or(|last| last < self.offset + WORD_BYTES) {
            Ok(Next::Torn)
        } else {
            Err(self.corrupt(format!("{word:#018x} is not the length of a record")))
        }
    }

    /// Decides whether an invalid record of `length` bytes is torn or damaged.
    fn torn(&mut self, length: u64, what: &str) -> Result<Next, WalError> {
        let begin = self.offset + WORD_BYTES;
        let end = (begin + length).min(self.len);
        let last = self.last_non_zero()?.unwrap_or(0);
        let is_cut = begin + length + record::padding(length) > self.len;
        let is_zeroed = last + 1 < begin + length;
        if !is_cut && !is_zeroed && !self.has_zero_sector(begin, end)? {
            return Err(self.corrupt(what));
        }
        // Later sectors of the record may be lost, so only its bytes in the first sector are checked.
        let first_sector_end = (begin + 1).next_multiple_of(SECTOR_BYTES);
        let known_end = first_sector_end.min(end).min(last + 1).max(begin);
        let prefix = self.bytes(begin, known_end - begin)?;
        let is_sector_lost = prefix.iter().all(|byte| *byte == 0);
        if is_sector_lost || record::may_begin(prefix, length) {
            Ok(Next::Torn)
        } else {
            Err(self.corrupt(what))
        }
    }

    /// Returns whether the record contains a sector, or a part of a sector, that is all zero (etcd's rule).
    fn has_zero_sector(&mut self, begin: u64, end: u64) -> Result<bool, WalError> {
        let mut offset = begin;
        while offset < end {
            let piece_end = (offset + 1).next_multiple_of(SECTOR_BYTES).min(end);
            if self.bytes(offset, piece_end - offset)?.iter().all(|byte| *byte == 0) {
                return Ok(true);
            }
            offset = piece_end;
        }
        Ok(false)
    }

    /// Returns the offset of the last byte that is not zero, or `None` if only zeros follow the reader's
    /// offset.
    fn last_non_zero(&mut self) -> Result<Option<u64>, WalError> {
        let mut end = self.len;
        while end > self.offset {
            let begin = end.saturating_sub(READ_BYTES).max(self.offset);
            let bytes = self.bytes(begin, end - begin)?;
            if !is_zero(bytes)
                && let Some(position) = bytes.iter().rposition(|byte| *byte != 0)
            {
                return Ok(Some(begin + position as u64));
            }
            end = begin;
        }
        Ok(None)
    }

    /// Returns `length` bytes at `offset`. They must be within the file.
    pub(super) fn bytes(&mut self, offset: u64, length: u64) -> Result<&[u8], WalError> {
        let buffered = self.buffer_offset..self.buffer_offset + self.buffer.len() as u64;
        if offset < buffered.start || offset + length > buffered.end {
            let ahead = length.max(READ_BYTES).min(self.len - offset);
            let ahead = usize::try_from(ahead).expect("bounded by RECORD_BYTES_MAX");
            // The read replaces every byte, or else fails. So no byte of the former block is returned.
            self.buffer.resize(ahead, 0);
            self.buffer_offset = offset;
            if let Err(error) = self.file.read_at(offset, &mut self.buffer) {
                self.buffer.clear();
                return Err(WalError::io("read", &self.path)(error));
            }
        }
        let begin = usize::try_from(offset - self.buffer_offset).expect("within the buffer");
        let length = usize::try_from(length).expect("within the buffer");
        Ok(&self.buffer[begin..begin + length])
    }

    /// Returns the error for damage at the reader's offset.
    pub(super) fn corrupt(&self, what: impl Into<String>) -> WalError {
        self.corrupt_at(self.offset, what)
    }

    /// Returns the error for damage at `offset`.
    pub(super) fn corrupt_at(&self, offset: u64, what: impl Into<String>) -> WalError {
        WalError::corrupt(&self.path, offset, what)
    }
}
