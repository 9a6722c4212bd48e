//! Encodes and decodes the stored bytes of a row: a `mvccpb.KeyValue` in wire form.
//!
//! A range sends the stored bytes to the client without a copy, and `HashKV` covers them. So they are the
//! same bytes as etcd's: fields in ascending order, without zeros. A tombstone has only its key.

use bytes::{BufMut, Bytes};
use prost::encoding::{
    WireType, decode_key, decode_varint, encode_key, encode_varint, encoded_len_varint,
};

const KEY: u32 = 1;
const CREATE_REVISION: u32 = 2;
const MOD_REVISION: u32 = 3;
const VERSION: u32 = 4;
const VALUE: u32 = 5;
const LEASE: u32 = 6;

/// The tag of a field with a number below 16 has one byte.
const TAG_BYTES: usize = 1;

/// The numeric fields of a `KeyValue`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Numbers {
    pub create_revision: i64,
    pub mod_revision: i64,
    pub version: i64,
    pub lease: i64,
}

/// A decoded row.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyValue {
    pub key: Bytes,
    pub value: Bytes,
    pub numbers: Numbers,
}

/// Encodes a put.
pub fn encode(key: &[u8], value: &[u8], numbers: Numbers) -> Bytes {
    // The buffer gets its exact size, because the row stays in memory for long.
    let len = encoded_len(key, value, numbers);
    let mut out = Vec::with_capacity(len);
    put_bytes(KEY, key, &mut out);
    put_number(CREATE_REVISION, numbers.create_revision, &mut out);
    put_number(MOD_REVISION, numbers.mod_revision, &mut out);
    put_number(VERSION, numbers.version, &mut out);
    put_bytes(VALUE, value, &mut out);
    put_number(LEASE, numbers.lease, &mut out);
    debug_assert_eq!(out.len(), len, "the length was computed field by field");
    Bytes::from(out)
}

/// Returns the length of the result of [`encode`].
pub(super) fn encoded_len(key: &[u8], value: &[u8], numbers: Numbers) -> usize {
    let before_value = number_len(numbers.create_revision)
        + number_len(numbers.mod_revision)
        + number_len(numbers.version);
    bytes_len(key) + before_value + bytes_len(value) + number_len(numbers.lease)
}

/// Encodes a tombstone.
pub fn encode_tombstone(key: &[u8]) -> Bytes {
    encode(key, b"", Numbers::default())
}

/// Returns the length of the result of [`encode_tombstone`].
pub(super) fn tombstone_len(key: &[u8]) -> usize {
    bytes_len(key)
}

/// Returns the key of a row that [`encode`] or [`encode_tombstone`] returned. `key_len` is the length of that
/// key; the result shares the row's bytes.
pub(crate) fn shared_key(stored: &Bytes, key_len: usize) -> Bytes {
    if key_len == 0 {
        return Bytes::new();
    }
    let offset = TAG_BYTES + prost::length_delimiter_len(key_len);
    stored.slice(offset..offset + key_len)
}

/// Returns the key of a stored row, sharing the row's bytes. Returns `None` if the row does not begin with a
/// key: it is damaged, or its key is empty.
pub fn key(stored: &Bytes) -> Option<Bytes> {
    split_key(stored).map(|(key, _)| stored.slice_ref(key))
}

/// Returns the offset at which the result of [`key`] ends.
pub fn key_end(stored: &[u8]) -> Option<usize> {
    split_key(stored).map(|(_, after)| stored.len() - after.len())
}

/// Returns the key, and the bytes after it.
fn split_key(mut rest: &[u8]) -> Option<(&[u8], &[u8])> {
    let (field, wire_type) = decode_key(&mut rest).ok()?;
    if field != KEY || wire_type != WireType::LengthDelimited {
        return None;
    }
    let len = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
    rest.split_at_checked(len)
}

/// Returns the key in a stored row, or `None` if the bytes are not a `mvccpb.KeyValue`.
pub fn key_of_row(stored: &Bytes) -> Option<Bytes> {
    decode(stored).map(|row| row.key)
}

/// Decodes a stored row. Key and value share its bytes. Returns `None` if the bytes are not a `KeyValue`.
pub fn decode(stored: &Bytes) -> Option<KeyValue> {
    let mut kv = KeyValue::default();
    let mut rest: &[u8] = stored;
    while !rest.is_empty() {
        let (field, wire_type) = decode_key(&mut rest).ok()?;
        let number = decode_varint(&mut rest).ok()?;
        match (field, wire_type) {
            (KEY | VALUE, WireType::LengthDelimited) => {
                let len = usize::try_from(number).ok()?;
                let (bytes, after) = rest.split_at_checked(len)?;
                *if field == KEY { &mut kv.key } else { &mut kv.value } = stored.slice_ref(bytes);
                rest = after;
            }
            (CREATE_REVISION..=VERSION | LEASE, WireType::Varint) => {
                let number = number.cast_signed();
                match field {
                    CREATE_REVISION => kv.numbers.create_revision = number,
                    MOD_REVISION => kv.numbers.mod_revision = number,
                    VERSION => kv.numbers.version = number,
                    _ => kv.numbers.lease = number,
                }
            }
            _ => return None,
        }
    }
    Some(kv)
}

/// Returns whether a stored row is the put that created its key.
pub(crate) fn is_create(stored: &Bytes) -> bool {
    decode(stored).is_some_and(|KeyValue { numbers, .. }| {
        numbers.create_revision != 0 && numbers.create_revision == numbers.mod_revision
    })
}

fn bytes_len(bytes: &[u8]) -> usize {
    if bytes.is_empty() {
        return 0;
    }
    TAG_BYTES + prost::length_delimiter_len(bytes.len()) + bytes.len()
}

fn number_len(number: i64) -> usize {
    if number == 0 { 0 } else { TAG_BYTES + encoded_len_varint(number.cast_unsigned()) }
}

fn put_bytes(field: u32, bytes: &[u8], out: &mut Vec<u8>) {
    if !bytes.is_empty() {
        encode_key(field, WireType::LengthDelimited, out);
        encode_varint(bytes.len() as u64, out);
        out.put_slice(bytes);
    }
}

fn put_number(field: u32, number: i64, out: &mut Vec<u8>) {
    if number != 0 {
        encode_key(field, WireType::Varint, out);
        encode_varint(number.cast_unsigned(), out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message as _;
    use quorate_proto::mvccpb;

    #[test]
    fn stored_form_is_wire_form() {
        for (key, value, lease) in [("k", "v", 0), ("", "", -1), ("a\0b", "", 7), ("key", "x", 0)] {
            let numbers = Numbers { create_revision: 3, mod_revision: 300, version: 2, lease };
            let stored = encode(key.as_bytes(), value.as_bytes(), numbers);
            let wire = mvccpb::KeyValue {
                key: key.into(),
                create_revision: 3,
                mod_revision: 300,
                version: 2,
                value: value.into(),
                lease,
            };
            assert_eq!(stored, wire.encode_to_vec());
            let read = decode(&stored).unwrap();
            assert_eq!((read.key, read.value), (Bytes::from(key), Bytes::from(value)));
            assert_eq!(read.numbers, numbers);
            assert_eq!(shared_key(&stored, key.len()), key);
            assert_eq!(
                super::key(&stored).filter(|_| !key.is_empty()),
                Some(key.into()).filter(|k: &Bytes| !k.is_empty())
            );
            assert_eq!(shared_key(&encode_tombstone(key.as_bytes()), key.len()), key);
        }
    }

    #[test]
    fn other_bytes_are_refused() {
        for bytes in [&b"\x0a\x05abc"[..], b"\x0a", b"\x3a\x01x", b"\x10", b"\xff\xff"] {
            assert_eq!(decode(&Bytes::copy_from_slice(bytes)), None, "{bytes:?}");
        }
    }
}
