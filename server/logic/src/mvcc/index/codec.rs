//! The format of an index file's chunks: keys with the metadata of their rows.
//!
//! A chunk is a sequence of keys, ascending. Its first key may be the last key of the chunk before, with
//! later rows. Each chunk can be decoded without the others.
//!
//! ```text
//! key   shared: u8, rest: varint, rest bytes      the key begins with `shared` bytes of the key before
//!       rows: varint, at least 1
//! row   main: varint                              less the main of the row before, if there is one
//!       sub: varint
//!       stored_bytes * 2 + tombstone: varint
//!       main - create_revision, version, lease: varints, only of a put
//! ```
//!
//! The index file has checksums. Nevertheless the decoder trusts no byte: a key shares at most 255 bytes, so
//! that the memory stays in proportion to the input.

use bytes::{Buf, BufMut};

use super::Version;
use super::entry::{Entry, RowMeta};
use super::search::{KEY_BYTES_MAX, shared_len};
use crate::mvcc::Revision;

/// The most bytes that a key shares with the key before.
const SHARED_MAX: usize = u8::MAX as usize;

/// The reason why a chunk or a row does not fit into the index. The caller discards the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IndexChunkError {
    #[error("the chunk ends within a record")]
    Truncated,
    /// A number has more than 64 bits, or is outside the range of its field.
    #[error("the chunk has a number that is out of range")]
    OutOfRange,
    /// A key or a row is not above the one before.
    #[error("keys or revisions are not in ascending order")]
    Order,
}

/// Appends one key with its rows, at least one. `previous` is the key before.
pub(super) fn encode_key(
    previous: &[u8],
    key: &[u8],
    rows: impl Iterator<Item = RowMeta> + Clone,
    out: &mut Vec<u8>,
) {
    let shared = shared_len(previous, key).min(SHARED_MAX);
    out.put_u8(u8::try_from(shared).expect("capped above"));
    put_varint(out, (key.len() - shared) as u64);
    out.extend_from_slice(&key[shared..]);
    put_varint(out, rows.clone().count() as u64);
    let mut main_before = 0;
    for row in rows {
        let revision = row.revision();
        put_signed(out, revision.main - main_before);
        put_signed(out, revision.sub);
        put_varint(out, u64::from(row.stored_bytes()) * 2 + u64::from(row.is_tombstone()));
        if let Some(version) = row.version() {
            put_signed(out, revision.main - version.create_revision);
            put_signed(out, version.version);
            put_signed(out, version.lease);
        }
        main_before = revision.main;
    }
}

/// Decodes the keys of one chunk.
pub(super) struct Decoder<'a> {
    input: &'a [u8],
    key: Vec<u8>,
}

impl<'a> Decoder<'a> {
    pub(super) fn new(input: &'a [u8]) -> Self {
        Self { input, key: Vec::new() }
    }

    /// Returns the next key, or `None` at the end.
    pub(super) fn next(&mut self) -> Result<Option<Entry>, IndexChunkError> {
        if self.input.is_empty() {
            return Ok(None);
        }
        self.read_key()?;
        let more_rows = self.varint()?.checked_sub(1).ok_or(IndexChunkError::OutOfRange)?;
        let first = self.read_row(0)?;
        let mut entry = Entry::new(&self.key, first);
        // A wrong count ends at the end of the input at the latest.
        for _ in 0..more_rows {
            let row = self.read_row(entry.latest().revision().main)?;
            entry.push(row).map_err(|_| IndexChunkError::Order)?;
        }
        Ok(Some(entry))
    }

    fn read_key(&mut self) -> Result<(), IndexChunkError> {
        let shared = usize::from(self.input.try_get_u8().map_err(|_| IndexChunkError::Truncated)?);
        let rest = usize::try_from(self.varint()?).map_err(|_| IndexChunkError::Truncated)?;
        if shared > self.key.len() {
            return Err(IndexChunkError::OutOfRange);
        }
        let (rest, input) = self.input.split_at_checked(rest).ok_or(IndexChunkError::Truncated)?;
        if shared + rest.len() > KEY_BYTES_MAX {
            return Err(IndexChunkError::OutOfRange);
        }
        self.input = input;
        self.key.truncate(shared);
        self.key.extend_from_slice(rest);
        Ok(())
    }

    fn read_row(&mut self, main_before: i64) -> Result<RowMeta, IndexChunkError> {
        let main = self.signed()?.checked_add(main_before).ok_or(IndexChunkError::OutOfRange)?;
        let revision = Revision::new(main, self.signed()?);
        let head = self.varint()?;
        let stored_bytes = u32::try_from(head / 2).map_err(|_| IndexChunkError::OutOfRange)?;
        let row = if head % 2 == 1 {
            RowMeta::tombstone(revision, stored_bytes)
        } else {
            let create_revision = main.checked_sub(self.signed()?);
            RowMeta::put(&Version {
                revision,
                create_revision: create_revision.ok_or(IndexChunkError::OutOfRange)?,
                version: self.signed()?,
                lease: self.signed()?,
                stored_bytes,
            })
        };
        row.ok_or(IndexChunkError::OutOfRange)
    }

    fn varint(&mut self) -> Result<u64, IndexChunkError> {
        let mut value = 0;
        for shift in (0..u64::BITS).step_by(7) {
            let byte = self.input.try_get_u8().map_err(|_| IndexChunkError::Truncated)?;
            let bits = u64::from(byte & 0x7f);
            if (bits << shift) >> shift != bits {
                return Err(IndexChunkError::OutOfRange);
            }
            value |= bits << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(IndexChunkError::OutOfRange)
    }

    fn signed(&mut self) -> Result<i64, IndexChunkError> {
        self.varint().map(u64::cast_signed)
    }
}

/// Appends seven bits per byte, lowest first. The high bit of a byte means that more bytes follow.
fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.put_u8(value as u8 | 0x80);
        value >>= 7;
    }
    out.put_u8(value as u8);
}

/// Appends a number that is rarely negative. A negative one takes ten bytes.
fn put_signed(out: &mut Vec<u8>, value: i64) {
    put_varint(out, value.cast_unsigned());
}
