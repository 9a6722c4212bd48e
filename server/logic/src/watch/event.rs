//! Events: one change of one key, in wire form.
//!
//! A row already holds a `mvccpb.KeyValue` in wire form, so encoding an event copies it behind a few bytes. Only a
//! tombstone lacks a field of the event: its revision.

use bytes::{BufMut, Bytes};
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};

use super::responses::Encoded;
use crate::mvcc::{Revision, Row, stored};

/// The fields of `mvccpb.Event`, and the field `WatchResponse.events`. The tag of each takes one byte.
const TYPE: u32 = 1;
const KV: u32 = 2;
const PREV_KV: u32 = 3;
const EVENTS: u32 = 11;
const TAG_BYTES: usize = 1;

/// The field `mvccpb.KeyValue.mod_revision`.
const MOD_REVISION: u32 = 3;
/// The value `mvccpb.Event.EventType.DELETE`.
const DELETE: u64 = 1;

#[derive(Clone, Debug)]
pub(super) struct Event {
    pub(super) revision: Revision,
    pub(super) is_delete: bool,
    /// The `mvccpb.KeyValue` of the event.
    kv: Bytes,
    pub(super) previous: Previous,
}

/// The previous version of the key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Previous {
    /// No watcher wanted previous versions when the hub read the row.
    NotRead,
    /// The put created the key, or the previous version is compacted.
    None,
    /// The `mvccpb.KeyValue` of the previous version.
    Kv(Bytes),
}

/// The events that a watcher gets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Filter {
    /// Leaves out puts.
    pub no_put: bool,
    /// Leaves out deletions.
    pub no_delete: bool,
    /// Adds the previous version to each event.
    pub prev_kv: bool,
}

impl Filter {
    pub(super) fn admits(self, event: &Event) -> bool {
        if event.is_delete { !self.no_delete } else { !self.no_put }
    }
}

impl Event {
    /// Returns the event of a row.
    pub(super) fn new(row: &Row, previous: Previous) -> Self {
        let revision = row.key.revision();
        let is_delete = row.key.is_tombstone();
        let kv = match is_delete {
            true => with_revision(&row.stored, revision.main),
            false => row.stored.clone(),
        };
        Self { revision, is_delete, kv, previous }
    }

    /// Returns the memory that the event needs, in bytes.
    pub(super) fn bytes(&self) -> usize {
        let previous = if let Previous::Kv(kv) = &self.previous { kv.len() } else { 0 };
        self.kv.len() + previous + std::mem::size_of::<Self>()
    }

    /// Returns the length of [`Event::encode`], in bytes.
    pub(super) fn encoded_len(&self, with_previous: bool) -> usize {
        let len = self.message_len(with_previous);
        TAG_BYTES + encoded_len_varint(len as u64) + len
    }

    /// Appends the event as an element of `WatchResponse.events`.
    pub(super) fn encode(&self, with_previous: bool, out: &mut Encoded) {
        let len = self.message_len(with_previous);
        encode_key(EVENTS, WireType::LengthDelimited, &mut out.copied);
        encode_varint(len as u64, &mut out.copied);
        if self.is_delete {
            encode_key(TYPE, WireType::Varint, &mut out.copied);
            encode_varint(DELETE, &mut out.copied);
        }
        put_field(KV, &self.kv, out);
        if let Some(previous) = self.sent_previous(with_previous) {
            put_field(PREV_KV, previous, out);
        }
    }

    fn message_len(&self, with_previous: bool) -> usize {
        let type_bytes = if self.is_delete { TAG_BYTES + 1 } else { 0 };
        let previous_bytes = self.sent_previous(with_previous).map_or(0, field_len);
        type_bytes + field_len(&self.kv) + previous_bytes
    }

    fn sent_previous(&self, with_previous: bool) -> Option<&Bytes> {
        match &self.previous {
            Previous::Kv(kv) if with_previous => Some(kv),
            _ => None,
        }
    }
}

/// Returns whether a row may have a previous version. As in etcd, a put that creates its key has none, even if the same
/// transaction deleted the key before.
pub(super) fn has_previous(row: &Row) -> bool {
    !stored::is_create(&row.stored)
}

/// Returns the key of a row, or `None` if the row is damaged. The key shares the memory of the row.
pub(super) fn key_of(row: &Row) -> Option<Bytes> {
    stored::key(&row.stored)
}

/// Returns a tombstone with its revision.
fn with_revision(tombstone: &[u8], main: i64) -> Bytes {
    let number = main.cast_unsigned();
    let mut kv = Vec::with_capacity(tombstone.len() + TAG_BYTES + encoded_len_varint(number));
    kv.put_slice(tombstone);
    encode_key(MOD_REVISION, WireType::Varint, &mut kv);
    encode_varint(number, &mut kv);
    kv.into()
}

fn field_len(kv: &Bytes) -> usize {
    TAG_BYTES + encoded_len_varint(kv.len() as u64) + kv.len()
}

fn put_field(tag: u32, kv: &Bytes, out: &mut Encoded) {
    encode_key(tag, WireType::LengthDelimited, &mut out.copied);
    encode_varint(kv.len() as u64, &mut out.copied);
    out.push(kv);
}
