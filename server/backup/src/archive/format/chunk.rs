//! The bytes of a chunk: consecutive whole revisions.
//!
//! ```text
//! "QAR1" | compressed length of the index | length of the index | length of the rows | index | rows | CRC-32C
//! ```
//!
//! Index and rows are compressed apart. So a restore finds the live rows without decompressing any value. The
//! checksum also covers the chunk's name, on which readers rely for revisions and times.

use std::io::{Read as _, Write as _};

use bytes::{Buf as _, BufMut as _, Bytes};
use flate2::Compression;
use flate2::bufread::DeflateDecoder;
use flate2::write::DeflateEncoder;
use prost::Message;
use quorate_logic::mvcc::stored::{self, Numbers};
use quorate_logic::mvcc::{Revision, Row, RowKey};

use super::names::{ChunkName, Span, TimelineId};
use super::signature::{LiveKeys, Signature, extend_fingerprint};

pub(crate) const MAGIC: &[u8; 4] = b"QAR1";
const HEADER_BYTES: usize = 16;
/// A chunk is complete at this size before compression.
const FULL_BYTES: usize = 4 << 20;
const REVISION_BYTES_MAX: usize = 1 << 30;
/// The limit for index and rows together, before compression.
const CONTENT_BYTES_MAX: usize = REVISION_BYTES_MAX + 2 * FULL_BYTES;
/// Compression enlarges random data a little.
pub(crate) const OBJECT_BYTES_MAX: u64 = CONTENT_BYTES_MAX as u64 / 8 * 9;
/// More than the index needs for one change besides its key.
const CHANGE_BYTES_MAX: usize = 64;

#[derive(Message)]
struct Index {
    /// The fingerprint of the revision before the chunk.
    #[prost(fixed32, tag = "1")]
    previous: u32,
    #[prost(message, repeated, tag = "2")]
    revisions: Vec<Entry>,
    /// The digest of the keys at the revision before the chunk.
    #[prost(fixed64, tag = "3")]
    previous_keys: u64,
    /// The digest of the timeline's users.
    #[prost(fixed64, tag = "4")]
    users: u64,
    /// The time of the revision before the chunk. Release 0.2 leaves it 0.
    #[prost(int64, tag = "5")]
    previous_ms: i64,
}

/// One revision in the index.
#[derive(Clone, Message)]
pub struct Entry {
    #[prost(int64, tag = "1")]
    pub time_ms: i64,
    #[prost(fixed32, tag = "2")]
    pub fingerprint: u32,
    #[prost(message, repeated, tag = "3")]
    pub changes: Vec<Change>,
    /// The digest of the keys after this revision.
    #[prost(fixed64, tag = "4")]
    pub keys: u64,
    /// Whether the users may have changed before this revision, while no archiver was looking.
    #[prost(bool, tag = "5")]
    pub has_unsure_users: bool,
}

#[derive(Clone, Message)]
pub struct Change {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// The length of the row of a put. 0 marks a delete, which has no row in the chunk.
    #[prost(uint32, tag = "2")]
    pub row_bytes: u32,
    #[prost(int64, tag = "3")]
    pub lease: i64,
    /// The granted TTL of the lease, or 0 if it had expired.
    #[prost(int64, tag = "4")]
    pub ttl_s: i64,
}

/// The changes of one revision, in their order.
#[derive(Default)]
pub struct Changes {
    entry: Entry,
    rows: Vec<Bytes>,
    bytes: usize,
}

impl Changes {
    pub fn put(&mut self, key: Bytes, value: &[u8], numbers: Numbers, ttl_s: i64) {
        let row = stored::encode(&key, value, numbers);
        // A larger row makes the revision oversized.
        let row_bytes = u32::try_from(row.len()).unwrap_or(u32::MAX);
        self.add(Change { key, row_bytes, lease: numbers.lease, ttl_s }, &row);
        self.rows.push(row);
    }

    pub fn delete(&mut self, key: Bytes) {
        let row = stored::encode_tombstone(&key);
        self.add(Change { key, ..Change::default() }, &row);
    }

    fn add(&mut self, change: Change, row: &[u8]) {
        self.entry.fingerprint = extend_fingerprint(self.entry.fingerprint, row);
        self.bytes += change.key.len() + change.row_bytes as usize + CHANGE_BYTES_MAX;
        self.entry.changes.push(change);
    }

    /// Applies the changes to the keys before this revision, and records the resulting digest.
    pub(crate) fn apply_to(&mut self, keys: &mut LiveKeys) {
        let mut rows = self.rows.iter();
        for change in &self.entry.changes {
            let row = if change.row_bytes == 0 { None } else { rows.next() };
            keys.set(&change.key, row.map(|row| &row[..]));
        }
        self.entry.keys = keys.digest();
    }

    pub(crate) fn mark_users_unsure(&mut self) {
        self.entry.has_unsure_users = true;
    }

    /// Whether readers would refuse a chunk with this revision.
    pub fn is_oversized(&self) -> bool {
        self.bytes > REVISION_BYTES_MAX
    }
}

/// A chunk that is being filled.
pub struct Draft {
    after: i64,
    previous: Signature,
    previous_ms: i64,
    /// The last revision, its signature and its time. An empty draft has those of its predecessor.
    pub last: i64,
    signature: Signature,
    seen_ms: i64,
    index: Vec<u8>,
    rows: Vec<u8>,
}

impl Draft {
    pub(crate) fn after(after: i64, signature: Signature, seen_ms: i64) -> Self {
        let (index, rows) = Default::default();
        Self {
            after,
            previous: signature,
            previous_ms: seen_ms,
            last: after,
            signature,
            seen_ms,
            index,
            rows,
        }
    }

    /// Adds the next revision.
    pub fn push(&mut self, Changes { mut entry, rows, .. }: Changes, time_ms: i64) {
        entry.time_ms = time_ms;
        self.push_entry(&entry);
        rows.iter().for_each(|row| self.rows.extend_from_slice(row));
    }

    fn push_entry(&mut self, entry: &Entry) {
        self.last += 1;
        self.seen_ms = entry.time_ms;
        self.signature.fingerprint = entry.fingerprint;
        self.signature.keys = entry.keys;
        prost::encoding::message::encode(2, entry, &mut self.index);
    }

    /// Adds the next chunk, which was read with its rows. Returns false for a chunk that does not continue the draft.
    pub fn append(&mut self, chunk: &Chunk) -> bool {
        let is_next = chunk.name.after == self.last
            && chunk.signature(self.last).matches(self.signature) != Some(false);
        if is_next {
            chunk.index.revisions.iter().for_each(|entry| self.push_entry(entry));
            self.rows.extend_from_slice(&chunk.rows);
        }
        is_next
    }

    /// Returns the size before compression.
    pub fn bytes(&self) -> usize {
        self.index.len() + self.rows.len()
    }

    pub fn is_empty(&self) -> bool {
        self.after == self.last
    }

    pub(crate) fn is_full(&self) -> bool {
        self.bytes() >= FULL_BYTES
    }

    /// Returns the content and its name, and begins the next chunk.
    pub fn take(&mut self, span: Span, writer: u32) -> (ChunkName, Self) {
        let Self { after, last, signature, seen_ms, .. } = *self;
        let name = ChunkName { after, last, seen_ms, span, writer };
        (name, std::mem::replace(self, Self::after(last, signature, seen_ms)))
    }

    pub fn encode(&self, timeline: TimelineId, name: &ChunkName) -> Bytes {
        let Signature { fingerprint, keys, users } = self.previous;
        let head = Index {
            previous: fingerprint,
            revisions: Vec::new(),
            previous_keys: keys,
            users,
            previous_ms: self.previous_ms,
        };
        let index = [&self.index[..], &head.encode_to_vec()].concat();
        let mut out = Vec::with_capacity(self.bytes());
        out.resize(HEADER_BYTES, 0);
        compress(&index, &mut out);
        let lengths = [out.len() - HEADER_BYTES, index.len(), self.rows.len()];
        compress(&self.rows, &mut out);
        let mut header = &mut out[..HEADER_BYTES];
        header.put_slice(MAGIC);
        for length in lengths {
            header.put_u32(length.try_into().expect("the archiver refuses oversized revisions"));
        }
        out.put_u32(checksum(timeline, name, &out));
        out.into()
    }
}

/// A chunk that was read.
pub struct Chunk {
    pub name: ChunkName,
    index: Index,
    /// Empty unless the reader asked for the rows.
    rows: Bytes,
}

impl Chunk {
    /// Returns the chunk, or the reason why the bytes are corrupt.
    pub(crate) fn decode(
        timeline: TimelineId,
        name: ChunkName,
        bytes: &[u8],
        with_rows: bool,
    ) -> Result<Self, &'static str> {
        const LENGTHS: &str = "its lengths are wrong";
        let (content, sum) = bytes.split_last_chunk().ok_or(LENGTHS)?;
        if checksum(timeline, &name, content) != u32::from_be_bytes(*sum) {
            return Err("its checksum is wrong");
        }
        let (header, body) = content.split_at_checked(HEADER_BYTES).ok_or(LENGTHS)?;
        let mut header = header.strip_prefix(MAGIC).ok_or("its format is unknown")?;
        let [compressed_bytes, index_bytes, rows_bytes] =
            [(); 3].map(|()| header.get_u32() as usize);
        if index_bytes.saturating_add(rows_bytes) > CONTENT_BYTES_MAX {
            return Err(LENGTHS);
        }
        let (index, rows) = body.split_at_checked(compressed_bytes).ok_or(LENGTHS)?;
        let index = Index::decode(decompress(index, index_bytes)?);
        let index = index.map_err(|_| "its index cannot be decoded")?;
        let changes = index.revisions.iter().flat_map(|entry| &entry.changes);
        if index.revisions.len() as i64 != name.last - name.after
            || changes.map(|change| u64::from(change.row_bytes)).sum::<u64>() != rows_bytes as u64
        {
            return Err(LENGTHS);
        }
        let rows = if with_rows { decompress(rows, rows_bytes)? } else { Bytes::new() };
        Ok(Self { name, index, rows })
    }

    /// Returns the signature of a revision of the chunk, or of the revision before it. Others have an unknown one.
    pub(crate) fn signature(&self, revision: i64) -> Signature {
        let Index { previous, previous_keys, users, .. } = self.index;
        match self.entry(revision) {
            Some(entry) => Signature { fingerprint: entry.fingerprint, keys: entry.keys, users },
            None if revision == self.name.after => {
                Signature { fingerprint: previous, keys: previous_keys, users }
            }
            None => Signature::default(),
        }
    }

    /// Returns the time of a revision of the chunk, or of the revision before it, if the chunk has that time.
    pub(crate) fn time_ms(&self, revision: i64) -> Option<i64> {
        match self.entry(revision) {
            Some(entry) => Some(entry.time_ms),
            None if revision != self.name.after => None,
            None if self.name.last == revision => Some(self.name.seen_ms),
            None => Some(self.index.previous_ms).filter(|time_ms| *time_ms != 0),
        }
    }

    fn entry(&self, revision: i64) -> Option<&Entry> {
        self.index.revisions.get(usize::try_from(revision - self.name.after - 1).ok()?)
    }

    /// Returns the part of this chunk that a chunk with this name had, before a merge replaced it.
    ///
    /// # Panics
    /// If this chunk does not cover the name, or was read without its rows.
    pub fn part(&self, name: ChunkName) -> Self {
        let position = |revision: i64| (revision - self.name.after) as usize;
        let offset = |revision: i64| -> usize {
            let entries = self.index.revisions[..position(revision)].iter();
            entries.flat_map(|entry| &entry.changes).map(|change| change.row_bytes as usize).sum()
        };
        let Signature { fingerprint, keys, users } = self.signature(name.after);
        let revisions = self.index.revisions[position(name.after)..position(name.last)].to_vec();
        let previous_ms = self.time_ms(name.after).unwrap_or(0);
        let index =
            Index { previous: fingerprint, revisions, previous_keys: keys, users, previous_ms };
        Self { name, index, rows: self.rows.slice(offset(name.after)..offset(name.last)) }
    }

    /// Returns the size before compression, if the chunk was read with its rows.
    pub fn bytes(&self) -> usize {
        self.index.encoded_len() + self.rows.len()
    }

    pub fn revisions(&self) -> impl Iterator<Item = (i64, &Entry)> {
        (self.name.after + 1..).zip(&self.index.revisions)
    }

    /// Returns the rows that `is_wanted` accepts, in their order.
    ///
    /// # Panics
    /// If the chunk was read without its rows.
    pub fn rows(&self, mut is_wanted: impl FnMut(Revision) -> bool) -> Vec<Row> {
        let (mut rows, mut end) = (Vec::new(), 0);
        for (main, entry) in self.revisions() {
            for (sub, change) in (0..).zip(&entry.changes) {
                let (revision, start) = (Revision::new(main, sub), end);
                end += change.row_bytes as usize;
                if is_wanted(revision) {
                    let stored = match start == end {
                        true => stored::encode_tombstone(&change.key),
                        false => self.rows.slice(start..end),
                    };
                    rows.push(Row { key: RowKey::new(revision, start == end), stored });
                }
            }
        }
        rows
    }
}

fn checksum(timeline: TimelineId, name: &ChunkName, content: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(name.path(timeline).as_bytes()), content)
}

fn compress(bytes: &[u8], out: &mut Vec<u8>) {
    let mut encoder = DeflateEncoder::new(out, Compression::fast());
    encoder.write_all(bytes).and_then(|()| encoder.try_finish()).expect("memory takes any write");
}

/// Decompresses exactly `length` bytes, and never much more.
fn decompress(bytes: &[u8], length: usize) -> Result<Bytes, &'static str> {
    let mut out = Vec::with_capacity(length.min(2 * FULL_BYTES) + 1);
    match DeflateDecoder::new(bytes).take(length as u64 + 1).read_to_end(&mut out) {
        Ok(read) if read == length => Ok(out.into()),
        _ => Err("it cannot be decompressed"),
    }
}

#[cfg(test)]
mod tests {
    use super::super::signature::NO_ROWS;
    use super::*;

    fn encoded() -> (TimelineId, ChunkName, Bytes) {
        let previous = Signature { fingerprint: 77, keys: 5, users: 6 };
        let (mut draft, mut changes) = (Draft::after(4, previous, 10), Changes::default());
        changes.delete("a".into());
        changes.put("b".into(), b"value", Numbers { mod_revision: 5, ..Numbers::default() }, 0);
        draft.push(changes, 20);
        let (timeline, (name, draft)) =
            (TimelineId::above(None, 1, 1), draft.take(Span::default(), 1));
        (timeline, name, draft.encode(timeline, &name))
    }

    #[test]
    fn rows_keep_their_revisions() {
        let (timeline, name, bytes) = encoded();
        let chunk = Chunk::decode(timeline, name, &bytes, true).unwrap();
        let rows = chunk.rows(|_| true);
        assert_eq!(format!("{:?} {:?}", rows[0].key, rows[1].key), "5.0t 5.1");
        assert_eq!(stored::decode(&rows[1].stored).unwrap().value, "value");
        let of_rows = rows.iter().fold(NO_ROWS, |sum, row| extend_fingerprint(sum, &row.stored));
        assert_eq!(
            [3, 4, 5, 6].map(|at| chunk.signature(at).fingerprint),
            [NO_ROWS, 77, of_rows, NO_ROWS]
        );
    }

    #[test]
    fn any_corruption_is_refused_without_panic() {
        let (timeline, name, bytes) = encoded();
        assert!(Chunk::decode(timeline, ChunkName { seen_ms: 19, ..name }, &bytes, true).is_err());
        for at in 0..bytes.len() {
            assert!(Chunk::decode(timeline, name, &bytes[..at], true).is_err());
            let mut changed = bytes.to_vec();
            changed[at] ^= 0x41;
            assert!(Chunk::decode(timeline, name, &changed, true).is_err());
            // A faulty writer would compute the checksum over its wrong bytes.
            changed.truncate(bytes.len() - 4);
            changed.put_u32(checksum(timeline, &name, &changed));
            let rows = Chunk::decode(timeline, name, &changed, true).map(|it| it.rows(|_| true));
            assert!(rows.is_err() || at >= HEADER_BYTES, "byte {at}");
        }
    }
}
