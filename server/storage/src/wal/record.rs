//! The encoding of one record of the log.
//!
//! ```text
//! | length word, 8 B little-endian      | walpb.Record { type, crc, data } | 0 to 7 zeros |
//! | low 56 bits: length of the Record;  |
//! | high byte: 0, or 0x80 | padding     |
//! ```
//!
//! The format is etcd's, so that etcd's tools can read the log.
//!
//! The checksum covers the `data` of all records since the log began. So a record is valid only after the same
//! records as when it was written.
//!
//! The checksum does not cover the type of a record. To detect a changed type, the decoder accepts only the
//! exact bytes that the encoder writes. For the same reason, an entry always has a `data` field, even if it is
//! empty. So two types that differ in one bit never have the same encoding.

use std::io::IoSlice;
use std::ops::RangeInclusive;

use bytes::Bytes;
use prost::Message;
use quorate_logic::consensus::{ConfState, Entry, EntryKind, HardState};
use quorate_proto::{etcdserverpb, raftpb, walpb};

use super::{Metadata, Position};

/// The length of the length word, in bytes.
pub(super) const WORD_BYTES: u64 = 8;
/// The maximum length of a record, in bytes. No request is nearly as long, so a longer record is damage.
pub(super) const RECORD_BYTES_MAX: u64 = 256 << 20;
/// The maximum number of bytes that a record adds to the data of its entry: the length word, the padding, and
/// the fields of two messages.
pub(super) const ENTRY_OVERHEAD_MAX: u64 = 8 + 7 + (2 + 6 + 6) + (2 + 11 + 11 + 6);
/// The maximum length of the data of an entry, in bytes.
pub const ENTRY_DATA_BYTES_MAX: u64 = RECORD_BYTES_MAX - ENTRY_OVERHEAD_MAX;
/// The maximum length of a record with a hard state, in bytes.
pub(super) const HARD_STATE_BYTES_MAX: u64 = 8 + 7 + (2 + 6 + 6) + 33;
/// The possible lengths of a sync marker: two tags, the type, a 32-bit varint, and the stamp with its tag and
/// length.
pub(super) const MARKER_LENGTHS: RangeInclusive<u64> = 14..=18;
/// The maximum length of a sync marker with its length word and padding, in bytes.
pub(super) const MARKER_FRAME_BYTES: u64 = WORD_BYTES + 24;
/// The maximum capacity of the buffers that is kept between batches, in bytes.
const KEPT_BYTES_MAX: usize = 4 << 20;
/// An entry of this length is written from its own memory.
const SHARED_BYTES_MIN: usize = 4 << 10;

pub(crate) const METADATA: i64 = 1;
pub(crate) const ENTRY: i64 = 2;
pub(crate) const STATE: i64 = 3;
pub(crate) const CRC: i64 = 4;
pub(crate) const SNAPSHOT: i64 = 5;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Record {
    Metadata(Metadata),
    Entry(Entry),
    State(HardState),
    /// Contains the checksum of all earlier records.
    Crc {
        stamp: Option<Stamp>,
    },
    Snapshot(Position, Option<ConfState>),
}

/// A random number that identifies a log. Each checksum record contains it. The stamp never leaves the member,
/// so no value of a client looks like a sync marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stamp([u8; 8]);

impl From<Stamp> for u64 {
    fn from(Stamp(bytes): Stamp) -> Self {
        Self::from_le_bytes(bytes)
    }
}

impl From<u64> for Stamp {
    fn from(random: u64) -> Self {
        Self(random.to_le_bytes())
    }
}

/// The state that connects a record with the records before it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Chain {
    /// The checksum of all earlier records, or `None` before the first record that is read.
    pub(super) crc: Option<u32>,
    /// The stamp of the log. `None` before the first record that is read, and in a log without a stamp, like
    /// etcd's.
    pub(super) stamp: Option<Stamp>,
}

/// Encodes records into a buffer, and updates the checksum.
#[derive(Debug, Default)]
pub(super) struct Encoder {
    crc: u32,
    stamp: Option<Stamp>,
    bytes: Vec<u8>,
    /// The data of each long entry, and the length of `bytes` before it.
    shared: Vec<(usize, Bytes)>,
    shared_bytes: usize,
    data: Vec<u8>,
}

impl Encoder {
    /// Returns an encoder that continues after records with the checksum `crc`.
    pub(super) fn new(crc: u32, stamp: Option<Stamp>) -> Self {
        Self { crc, stamp, ..Self::default() }
    }

    /// Returns the length of the records that were encoded since the last call of `clear`.
    pub(super) fn len(&self) -> usize {
        self.bytes.len() + self.shared_bytes
    }

    /// Returns a copy of these records.
    pub(super) fn to_vec(&self) -> Vec<u8> {
        self.parts().iter().flat_map(|part| part.iter().copied()).collect()
    }

    /// Calls `write` with the parts of the records and `zeros` further bytes.
    pub(super) fn with_zeros<T>(
        &mut self,
        zeros: usize,
        write: impl FnOnce(&mut [IoSlice<'_>]) -> T,
    ) -> T {
        let len = self.bytes.len();
        self.bytes.resize(len + zeros, 0);
        let result = write(&mut self.parts());
        self.bytes.truncate(len);
        result
    }

    fn parts(&self) -> Vec<IoSlice<'_>> {
        let mut parts = Vec::with_capacity(2 * self.shared.len() + 1);
        let mut from = 0;
        for (at, data) in &self.shared {
            parts.extend([IoSlice::new(&self.bytes[from..*at]), IoSlice::new(data)]);
            from = *at;
        }
        if from < self.bytes.len() {
            parts.push(IoSlice::new(&self.bytes[from..]));
        }
        parts
    }

    pub(super) fn clear(&mut self) {
        self.bytes.clear();
        self.shared.clear();
        self.shared_bytes = 0;
        self.bytes.shrink_to(KEPT_BYTES_MAX);
        self.data.shrink_to(KEPT_BYTES_MAX);
    }

    /// Adds a checksum record. Each segment begins with one, and so does the first batch after a sync.
    pub(super) fn crc(&mut self) {
        let data = self.stamp.map(|Stamp(bytes)| Bytes::copy_from_slice(&bytes));
        self.frame(&walpb::Record { r#type: Some(CRC), crc: Some(self.crc), data });
    }

    pub(super) fn metadata(&mut self, metadata: Metadata) {
        let message = etcdserverpb::Metadata {
            node_id: Some(metadata.member_id),
            cluster_id: Some(metadata.cluster_id),
        };
        self.record(METADATA, &message);
    }

    pub(super) fn entry(&mut self, entry: &Entry) {
        let kind = match entry.kind {
            EntryKind::Normal => raftpb::EntryType::EntryNormal,
            EntryKind::ConfChange => raftpb::EntryType::EntryConfChange,
        };
        let message = raftpb::Entry {
            r#type: Some(kind.into()),
            term: Some(entry.term),
            index: Some(entry.index),
            data: None,
        };
        self.data.clear();
        message.encode(&mut self.data).expect("a Vec grows as needed");
        self.data.push(ENTRY_DATA_TAG);
        prost::encoding::encode_varint(entry.data.len() as u64, &mut self.data);
        self.finish_record(ENTRY, &entry.data);
    }

    pub(super) fn hard_state(&mut self, state: &HardState) {
        let message = raftpb::HardState {
            term: Some(state.term),
            vote: Some(state.vote),
            commit: Some(state.commit),
        };
        self.record(STATE, &message);
    }

    pub(super) fn snapshot(&mut self, position: Position, conf_state: Option<&ConfState>) {
        let conf_state = conf_state.map(|conf_state| raftpb::ConfState {
            voters: conf_state.voters.clone(),
            learners: conf_state.learners.clone(),
            auto_leave: Some(false),
            ..raftpb::ConfState::default()
        });
        let message =
            walpb::Snapshot { index: Some(position.index), term: Some(position.term), conf_state };
        self.record(SNAPSHOT, &message);
    }

    fn record(&mut self, kind: i64, message: &impl Message) {
        self.data.clear();
        message.encode(&mut self.data).expect("a Vec grows as needed");
        self.finish_record(kind, &Bytes::new());
    }

    /// Adds a record whose data is `self.data` and then `rest`.
    fn finish_record(&mut self, kind: i64, rest: &Bytes) {
        self.crc = crc32c::crc32c_append(crc32c::crc32c_append(self.crc, &self.data), rest);
        // Encodes the fields of `walpb.Record` by hand, because its own encoder needs the data in one piece.
        let head = walpb::Record { r#type: Some(kind), crc: Some(self.crc), data: None };
        let data_bytes = self.data.len() + rest.len();
        let length_bytes = prost::encoding::encoded_len_varint(data_bytes as u64);
        self.frame_start(head.encoded_len() + 1 + length_bytes + data_bytes);
        head.encode(&mut self.bytes).expect("a Vec grows as needed");
        self.bytes.push(DATA_TAG);
        prost::encoding::encode_varint(data_bytes as u64, &mut self.bytes);
        self.bytes.extend_from_slice(&self.data);
        if rest.len() < SHARED_BYTES_MIN {
            self.bytes.extend_from_slice(rest);
        } else {
            self.shared.push((self.bytes.len(), rest.clone()));
            self.shared_bytes += rest.len();
        }
        self.frame_end();
    }

    fn frame(&mut self, record: &walpb::Record) {
        self.frame_start(record.encoded_len());
        record.encode(&mut self.bytes).expect("a Vec grows as needed");
        self.frame_end();
    }

    fn frame_start(&mut self, length: usize) {
        assert!(length as u64 <= RECORD_BYTES_MAX, "a record of {length} bytes is too long");
        self.bytes.extend_from_slice(&length_word(length as u64).to_le_bytes());
    }

    fn frame_end(&mut self) {
        // The buffer always has a multiple of 8 bytes before a record, so its length determines the padding.
        self.bytes.resize(self.len().next_multiple_of(8) - self.shared_bytes, 0);
    }
}

/// The tag of the field `data`: number 3, length-delimited.
const DATA_TAG: u8 = 0x1a;
/// The tag of the last field of an entry: number 4, length-delimited.
const ENTRY_DATA_TAG: u8 = 0x22;

/// Returns the length word of a record of `length` bytes.
pub(super) fn length_word(length: u64) -> u64 {
    match padding(length) {
        0 => length,
        padding => length | (0x80 | padding) << 56,
    }
}

/// Returns the length in a length word, or `None` if the encoder cannot have written this word.
pub(super) fn record_length(word: u64) -> Option<u64> {
    let length = word & ((1 << 56) - 1);
    (length > 0 && length <= RECORD_BYTES_MAX && length_word(length) == word).then_some(length)
}

/// Returns the number of zeros after a record of `length` bytes.
pub(super) fn padding(length: u64) -> u64 {
    (8 - length % 8) % 8
}

/// Why a record cannot be decoded.
#[derive(Debug)]
pub(super) enum Fault {
    /// The record does not have the bytes that were written. A crash may have interrupted the write.
    Invalid(String),
    /// The data has the right checksum, but belongs to another type of record.
    Meaningless(String),
    /// The data has the right checksum, and no type that this version knows.
    Newer(String),
}

/// Decodes a record. `chain` describes the records before it, and then includes this record.
///
/// # Errors
/// Why the record cannot be decoded. If it is `Invalid`, `chain` is unchanged.
pub(super) fn decode(body: &[u8], chain: &mut Chain) -> Result<Record, Fault> {
    let (kind, data) = check(body, chain).map_err(Fault::Invalid)?;
    decode_data(kind, data.clone()).map_err(|what| {
        // The checksum does not cover the type. If the type is corrupt, the data still fits its original type.
        let fits = |other| decode_data(other, data.clone()).is_ok();
        if [METADATA, ENTRY, STATE, SNAPSHOT].into_iter().any(fits) {
            Fault::Meaningless(what)
        } else {
            Fault::Newer(what)
        }
    })
}

/// Returns the type and the data of a record after verifying its checksum. A torn record always fails here.
fn check(body: &[u8], chain: &mut Chain) -> Result<(i64, Bytes), String> {
    let record = walpb::Record::decode(body)
        .map_err(|error| format!("the record cannot be decoded: {error}"))?;
    let (Some(kind), Some(found)) = (record.r#type, record.crc) else {
        return Err("the record has no type or no checksum".to_owned());
    };
    if record.encoded_len() != body.len() || !has_head(body, kind, found) {
        return Err("the record has an invalid encoding".to_owned());
    }
    let data = record.data.unwrap_or_default();
    if kind == CRC {
        *chain = continued(*chain, found, &data)?;
        return Ok((kind, data));
    }
    let Some(before) = chain.crc else {
        return Err("the segment does not begin with a checksum".to_owned());
    };
    let expected = crc32c::crc32c_append(before, &data);
    if expected != found {
        return Err(format!("the checksum is {found:#010x} instead of {expected:#010x}"));
    }
    chain.crc = Some(expected);
    Ok((kind, data))
}

/// Returns the chain after a checksum record. etcd ignores the data of this record.
fn continued(chain: Chain, crc: u32, data: &[u8]) -> Result<Chain, String> {
    if chain.crc.is_some_and(|expected| expected != crc) {
        return Err("the checksum does not match the records before it".to_owned());
    }
    let stamp = stamp(data).ok_or("the checksum record has an invalid stamp")?;
    let is_first = chain.crc.is_none() && chain.stamp.is_none();
    if !is_first && stamp != chain.stamp {
        return Err("the checksum record belongs to another log".to_owned());
    }
    Ok(Chain { crc: Some(crc), stamp })
}

/// Returns the stamp of a checksum record, which is `None` in a log of etcd. Returns the outer `None` if `data`
/// is invalid.
fn stamp(data: &[u8]) -> Option<Option<Stamp>> {
    match data.try_into() {
        Ok(bytes) => Some(Some(Stamp(bytes))),
        Err(_) => data.is_empty().then_some(None),
    }
}

/// Returns whether `body` begins with the type and the checksum in their shortest form. The decoder of protobuf
/// accepts longer forms too.
fn has_head(body: &[u8], kind: i64, crc: u32) -> bool {
    let mut head = [0; 32];
    let mut rest = &mut head[..];
    let record = walpb::Record { r#type: Some(kind), crc: Some(crc), data: None };
    record.encode(&mut rest).expect("two varints with their tags fit");
    let unused = rest.len();
    body.starts_with(&head[..head.len() - unused])
}

fn decode_data(kind: i64, data: Bytes) -> Result<Record, String> {
    match kind {
        CRC => Ok(Record::Crc { stamp: stamp(&data).flatten() }),
        METADATA => {
            let message: etcdserverpb::Metadata = exactly(&data, "metadata")?;
            let (Some(member_id), Some(cluster_id)) = (message.node_id, message.cluster_id) else {
                return Err("the metadata has no IDs".to_owned());
            };
            Ok(Record::Metadata(Metadata { cluster_id, member_id }))
        }
        ENTRY => decode_entry(&data),
        STATE => {
            let message: raftpb::HardState = exactly(&data, "hard state")?;
            let (Some(term), Some(vote), Some(commit)) =
                (message.term, message.vote, message.commit)
            else {
                return Err("the hard state is incomplete".to_owned());
            };
            Ok(Record::State(HardState { term, vote, commit }))
        }
        SNAPSHOT => decode_snapshot(&data),
        unknown => Err(format!("this version does not know record type {unknown}")),
    }
}

fn decode_entry(data: &Bytes) -> Result<Record, String> {
    let message: raftpb::Entry = exactly(data, "entry")?;
    let (Some(kind), Some(term), Some(index), Some(data)) =
        (message.r#type, message.term, message.index, message.data)
    else {
        return Err("the entry is incomplete".to_owned());
    };
    let kind = match raftpb::EntryType::try_from(kind) {
        Ok(raftpb::EntryType::EntryNormal) => EntryKind::Normal,
        Ok(raftpb::EntryType::EntryConfChange) => EntryKind::ConfChange,
        _ => return Err(format!("this version does not know kind {kind} of entry {index}")),
    };
    Ok(Record::Entry(Entry { index, term, kind, data }))
}

fn decode_snapshot(data: &Bytes) -> Result<Record, String> {
    let message: walpb::Snapshot = exactly(data, "snapshot record")?;
    let (Some(index), Some(term)) = (message.index, message.term) else {
        return Err("the snapshot record is incomplete".to_owned());
    };
    let conf_state = message.conf_state.map(|conf_state| {
        if !conf_state.voters_outgoing.is_empty()
            || !conf_state.learners_next.is_empty()
            || conf_state.auto_leave()
        {
            return Err("this version does not support joint configurations".to_owned());
        }
        Ok(ConfState { voters: conf_state.voters, learners: conf_state.learners })
    });
    Ok(Record::Snapshot(Position { index, term }, conf_state.transpose()?))
}

/// Decodes a message. Refuses bytes that the encoder would not write.
fn exactly<M: Message + Default>(data: &Bytes, what: &str) -> Result<M, String> {
    let message = M::decode(data.clone())
        .map_err(|error| format!("the {what} cannot be decoded: {error}"))?;
    if message.encoded_len() == data.len() {
        Ok(message)
    } else {
        Err(format!("the {what} has unknown fields"))
    }
}

/// Returns whether a record of `length` bytes can begin with `prefix`. The rest of the record may be lost.
///
/// A record contains the length of its data, which determines the length of the record. So a damaged length
/// word can be distinguished from a torn record. Returns true if `prefix` is too short to decide.
pub(super) fn may_begin(prefix: &[u8], length: u64) -> bool {
    let mut rest = prefix;
    for tag in [0x08, 0x10, DATA_TAG] {
        let Some((&found, behind)) = rest.split_first() else { return true };
        if found != tag {
            return false;
        }
        rest = behind;
        let Some(end) = rest.iter().position(|byte| byte & 0x80 == 0) else {
            return rest.len() < 10;
        };
        let Ok(value) = prost::encoding::decode_varint(&mut rest) else { return false };
        let used = (prefix.len() - rest.len()) as u64;
        debug_assert!(end < 10, "decode_varint refuses longer ones");
        if tag == DATA_TAG {
            return used.checked_add(value) == Some(length);
        }
        if used == length {
            return true;
        }
    }
    unreachable!("the loop ends with the data tag")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_of_any_length_equal_their_protobuf_encoding() {
        let mut encoder = Encoder::default();
        let mut expected = Encoder::default();
        let mut crc = 0;
        for len in (0..10).chain(SHARED_BYTES_MIN - 10..SHARED_BYTES_MIN + 10).chain([70_000, 1]) {
            let data = Bytes::from(vec![len as u8; len]);
            encoder.entry(&Entry {
                index: 300,
                term: 2,
                kind: EntryKind::Normal,
                data: data.clone(),
            });
            let entry = raftpb::Entry {
                r#type: Some(0),
                term: Some(2),
                index: Some(300),
                data: Some(data),
            };
            let data = Bytes::from(entry.encode_to_vec());
            crc = crc32c::crc32c_append(crc, &data);
            expected.frame(&walpb::Record {
                r#type: Some(ENTRY),
                crc: Some(crc),
                data: Some(data),
            });
            assert_eq!(encoder.len(), expected.bytes.len());
        }
        assert!(encoder.to_vec() == expected.bytes);
    }
}
