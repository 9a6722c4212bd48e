//! The exact size of the rows of a reply. gRPC sends the length of a message before its first byte.

use prost::length_delimiter_len;

use super::View;
use crate::mvcc::KeyRange;

/// The sums over some rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RowsSize {
    pub bytes: usize,
    /// The length of the rows as a repeated protobuf field with a number below 16.
    pub field_bytes: usize,
    /// No row is longer.
    pub row_bytes_max: usize,
}

impl RowsSize {
    pub fn add(&mut self, row_bytes: usize) {
        self.bytes += row_bytes;
        self.field_bytes += field_bytes(row_bytes);
        self.row_bytes_max = self.row_bytes_max.max(row_bytes);
    }

    /// Takes `part` away. Returns false if `part` is larger.
    pub fn subtract(&mut self, part: Self) -> bool {
        let fits = part.bytes <= self.bytes && part.field_bytes <= self.field_bytes;
        if fits {
            self.bytes -= part.bytes;
            self.field_bytes -= part.field_bytes;
        }
        fits
    }

    pub(super) fn remove(&mut self, row_bytes: usize) {
        self.bytes -= row_bytes;
        self.field_bytes -= field_bytes(row_bytes);
    }
}

fn field_bytes(row_bytes: usize) -> usize {
    1 + length_delimiter_len(row_bytes) + row_bytes
}

impl View {
    /// Returns the stored bytes of a live key with its value, or 0.
    pub fn stored_bytes(&self, key: &[u8]) -> u64 {
        self.read().index().latest(key).map_or(0, |version| version.stored_bytes.into())
    }

    /// Returns the lease of a live key, which is 0 if it has none.
    pub fn lease_of(&self, key: &[u8]) -> Option<i64> {
        self.read().index().latest(key).map(|version| version.lease)
    }

    /// Returns the number of keys that a range has now.
    pub fn count(&self, keys: &KeyRange) -> u64 {
        self.read().index().count(keys)
    }
}
