//! Encoded responses of a watch stream: many `WatchResponse` messages in one buffer.
//!
//! ```text
//! 0 <length>   header, watch ID   events        the events are encoded once for all watchers of a group
//! 5 bytes      about 30 bytes
//! ```
//!
//! A large value is not copied into the buffer. So a thousand streams that wait for their clients hold it once.

use std::collections::VecDeque;

use bytes::{BufMut, Bytes};
use prost::encoding::{WireType, encode_key, encode_varint};

use super::event::{Event, Filter};
use super::large::LargeRevision;
use crate::mvcc::KeyRange;

/// The bytes before each gRPC message: one for the compression, four for the length.
pub const PREFIX_LEN: usize = 5;
/// The longest message that the gRPC library of Go sends and receives.
///
/// Only a response without fragments can be longer: the events of a transaction that deletes gigabytes.
pub const MESSAGE_BYTES_MAX: usize = i32::MAX as usize;

/// The most bytes of events in a response that could have fewer. By default, gRPC clients refuse a message above 4 MiB.
pub(super) const EVENT_BYTES_MAX: usize = (4 << 20) - HEAD_BYTES_MAX;
/// The most bytes of a response before its events: the header, the watch ID and the mark of a fragment.
const HEAD_BYTES_MAX: usize = 64;

/// Values of at least this length are shared by all streams.
const SHARED_BYTES_MIN: usize = if cfg!(test) { 1 << 10 } else { 16 << 10 };
/// Values of at least this length are not copied into their event, but only into the responses.
const DEFERRED_BYTES_MIN: usize = SHARED_BYTES_MIN / 8;

/// The field `WatchResponse.header` and the fields of the header.
const HEADER: u32 = 1;
const CLUSTER_ID: u32 = 1;
const MEMBER_ID: u32 = 2;
const REVISION: u32 = 3;
const RAFT_TERM: u32 = 4;
/// The other fields of `WatchResponse`.
const WATCH_ID: u32 = 2;
const CREATED: u32 = 3;
const CANCELED: u32 = 4;
const COMPACT_REVISION: u32 = 5;
const CANCEL_REASON: u32 = 6;
const FRAGMENT: u32 = 7;

/// The fields that the headers of all responses have in common.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Head {
    pub cluster_id: u64,
    /// The member that answers.
    pub member_id: u64,
    pub raft_term: u64,
}

/// A response without events: a watcher was created or canceled, or has reached a revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Notice {
    pub watch_id: i64,
    pub created: bool,
    pub canceled: bool,
    pub compact_revision: i64,
    pub cancel_reason: String,
}

/// Encoded bytes with large values between them. In events, *large* begins at [`DEFERRED_BYTES_MIN`].
#[derive(Debug, Default)]
pub(super) struct Encoded {
    pub(super) copied: Vec<u8>,
    /// Each large value, and the length of `copied` before it.
    shared: Vec<(usize, Bytes)>,
    shared_bytes: usize,
}

impl Encoded {
    pub(super) fn len(&self) -> usize {
        self.copied.len() + self.shared_bytes
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(super) fn push(&mut self, value: &Bytes) {
        self.push_or_share(value, DEFERRED_BYTES_MIN);
    }

    fn push_or_share(&mut self, value: &Bytes, shared_bytes_min: usize) {
        if value.len() < shared_bytes_min {
            self.copied.put_slice(value);
        } else {
            self.shared.push((self.copied.len(), value.clone()));
            self.shared_bytes += value.len();
        }
    }

    /// Returns the length without the values that streams share.
    fn unshared_len(&self) -> usize {
        let lengths = self.shared.iter().map(|(_, value)| value.len());
        self.copied.len() + lengths.filter(|len| *len < SHARED_BYTES_MIN).sum::<usize>()
    }

    /// Appends `events`, and copies each value that is too short for a piece of its own.
    fn append_for_stream(&mut self, events: &Self) {
        let mut from = 0;
        for (at, value) in &events.shared {
            self.copied.extend_from_slice(&events.copied[from..*at]);
            self.push_or_share(value, SHARED_BYTES_MIN);
            from = *at;
        }
        self.copied.extend_from_slice(&events.copied[from..]);
    }

    pub(super) fn append(&mut self, other: &Self) {
        let before = self.copied.len();
        self.shared.extend(other.shared.iter().map(|(at, value)| (before + at, value.clone())));
        self.shared_bytes += other.shared_bytes;
        self.copied.extend_from_slice(&other.copied);
    }

    /// Returns all bytes in order. Each large value is a piece of its own.
    fn into_pieces(self) -> VecDeque<Bytes> {
        let (copied, mut from) = (Bytes::from(self.copied), 0);
        let mut pieces = VecDeque::new();
        for (at, value) in self.shared {
            pieces.extend([copied.slice(from..at), value]);
            from = at;
        }
        pieces.push_back(copied.slice(from..));
        pieces.retain(|piece| !piece.is_empty());
        pieces
    }

    pub(super) fn into_bytes(self) -> Bytes {
        let mut pieces = self.into_pieces();
        match pieces.len() {
            0 | 1 => pieces.pop_front().unwrap_or_default(),
            _ => pieces.make_contiguous().concat().into(),
        }
    }
}

/// The events that one pull has sent to the watchers of a range.
#[derive(Debug)]
pub struct Delivery {
    pub range: KeyRange,
    pub events: u64,
    pub bytes: u64,
}

/// Encoded responses, each with its gRPC prefix.
#[derive(Debug)]
pub struct Responses {
    encoded: Encoded,
    pub(super) head: Head,
    /// The longest response that the client can receive, at most [`MESSAGE_BYTES_MAX`].
    pub(super) message_bytes_max: usize,
    /// The number of events in all responses.
    pub events: u64,
    /// Whether some of the events were read from the past, for this stream alone.
    pub(crate) has_history: bool,
    /// The length of a response that is missing here because it is longer than `message_bytes_max`. The stream must
    /// end, because the client would miss events.
    pub too_large_bytes: Option<usize>,
    /// A revision that follows these responses. Only for a stream that [takes large revisions](super::Hub::open_for_large).
    pub large: Option<Box<LargeRevision>>,
    /// The most bytes that the caller of the pull has memory for. `None` stands for any number.
    pub bytes_max: Option<usize>,
    /// The bytes of the next events, if the pull has ended before them because of `bytes_max`.
    pub withheld_bytes: Option<usize>,
    pub deliveries: Vec<Delivery>,
    /// The events in `deliveries`.
    delivered_events: u64,
    /// The length of the events that are not in `deliveries` yet.
    new_event_bytes: u64,
}

impl Responses {
    pub fn new(head: Head) -> Self {
        Self::with_limit(head, MESSAGE_BYTES_MAX)
    }

    pub fn with_limit(head: Head, message_bytes_max: usize) -> Self {
        Self {
            encoded: Encoded::default(),
            head,
            message_bytes_max: message_bytes_max.min(MESSAGE_BYTES_MAX),
            events: 0,
            has_history: false,
            too_large_bytes: None,
            large: None,
            bytes_max: None,
            withheld_bytes: None,
            deliveries: Vec::new(),
            delivered_events: 0,
            new_event_bytes: 0,
        }
    }

    /// Returns the length in bytes.
    pub fn len(&self) -> usize {
        self.encoded.len()
    }

    pub fn is_empty(&self) -> bool {
        self.encoded.is_empty()
    }

    /// Returns the length without the values that other streams share.
    pub fn copied_len(&self) -> usize {
        self.encoded.copied.len()
    }

    /// Returns the large values, to which the responses of other streams may refer too.
    pub fn shared_values(&self) -> Vec<Bytes> {
        self.encoded.shared.iter().map(|(_, value)| value.clone()).collect()
    }

    /// Returns the bytes that the caller of the pull still has memory for.
    pub(super) fn free_bytes(&self) -> usize {
        self.bytes_max.map_or(usize::MAX, |bytes_max| bytes_max.saturating_sub(self.len()))
    }

    /// Returns whether the caller of the pull lacks the memory for `events`. If so, the pull must end before them.
    pub(super) fn withholds<'a>(
        &mut self,
        events: impl Iterator<Item = &'a Event>,
        filter: Filter,
    ) -> bool {
        if self.bytes_max.is_none() {
            return false;
        }
        let admitted = events.filter(|event| filter.admits(event));
        let bytes: usize = admitted.map(|event| event.encoded_len(filter.prev_kv)).sum();
        self.withheld_bytes = Some(bytes).filter(|bytes| *bytes > self.free_bytes());
        self.withheld_bytes.is_some()
    }

    /// Takes the large revision that follows these responses.
    pub fn take_large(&mut self) -> Option<Box<LargeRevision>> {
        self.large.take()
    }

    /// Returns the responses in pieces, of which the large ones are shared with other streams.
    pub fn into_pieces(self) -> VecDeque<Bytes> {
        self.encoded.into_pieces()
    }

    /// Returns the responses in one piece.
    pub fn into_bytes(self) -> Bytes {
        self.encoded.into_bytes()
    }

    /// Returns the start of a response, which `event_bytes` of events complete. Returns `None` if that is too long.
    pub(super) fn start_of_events(
        mut self,
        revision: i64,
        watch_id: i64,
        event_bytes: usize,
        has_more: bool,
    ) -> Option<Bytes> {
        assert!(self.is_empty(), "the prefix of the response is at the first byte");
        self.push_events(revision, watch_id, &Encoded::default(), has_more);
        let mut start = self.encoded.copied;
        let len = Some(start.len() - PREFIX_LEN + event_bytes)
            .filter(|len| *len <= self.message_bytes_max)?;
        start[1..PREFIX_LEN].copy_from_slice(&(len as u32).to_be_bytes());
        Some(start.into())
    }

    /// Appends a response with encoded events. `has_more` marks a fragment that is not the last.
    pub(super) fn push_events(
        &mut self,
        revision: i64,
        watch_id: i64,
        events: &Encoded,
        has_more: bool,
    ) {
        if events.len() > self.message_bytes_max {
            // Checked before the copy, which would need as much memory again.
            self.too_large_bytes = Some(events.len());
            return;
        }
        let start = self.begin_message(events.unshared_len());
        self.put_header(revision);
        let out = &mut self.encoded.copied;
        put_number(WATCH_ID, watch_id.cast_unsigned(), out);
        put_number(FRAGMENT, u64::from(has_more), out);
        self.encoded.append_for_stream(events);
        self.finish_message(start);
        self.new_event_bytes += events.len() as u64;
    }

    /// Notes that the events since the last call went to watchers of `range`.
    pub(super) fn note_delivery(&mut self, range: &KeyRange) {
        let events = self.events - std::mem::replace(&mut self.delivered_events, self.events);
        let bytes = std::mem::take(&mut self.new_event_bytes);
        match self.deliveries.last_mut() {
            _ if events == 0 => {}
            Some(last) if last.range == *range => {
                last.events += events;
                last.bytes += bytes;
            }
            _ => self.deliveries.push(Delivery { range: range.clone(), events, bytes }),
        }
    }

    /// Appends a response without events.
    pub(super) fn push_notice(&mut self, revision: i64, notice: &Notice) {
        let start = self.begin_message(0);
        self.put_header(revision);
        let out = &mut self.encoded.copied;
        put_number(WATCH_ID, notice.watch_id.cast_unsigned(), out);
        put_number(CREATED, u64::from(notice.created), out);
        put_number(CANCELED, u64::from(notice.canceled), out);
        put_number(COMPACT_REVISION, notice.compact_revision.cast_unsigned(), out);
        if !notice.cancel_reason.is_empty() {
            encode_key(CANCEL_REASON, WireType::LengthDelimited, out);
            encode_varint(notice.cancel_reason.len() as u64, out);
            out.put_slice(notice.cancel_reason.as_bytes());
        }
        self.finish_message(start);
    }

    /// Begins a message and returns its start. About `more_bytes` will follow the header.
    fn begin_message(&mut self, more_bytes: usize) -> Start {
        let out = &mut self.encoded;
        let start = Start { copied: out.copied.len(), shared: out.shared_bytes };
        out.copied.reserve(PREFIX_LEN + HEAD_BYTES_MAX + more_bytes);
        out.copied.put_slice(&[0; PREFIX_LEN]);
        start
    }

    fn put_header(&mut self, revision: i64) {
        const LEN_BYTES: usize = 1;
        let out = &mut self.encoded.copied;
        encode_key(HEADER, WireType::LengthDelimited, out);
        let start = out.len();
        out.put_slice(&[0; LEN_BYTES]);
        put_number(CLUSTER_ID, self.head.cluster_id, out);
        put_number(MEMBER_ID, self.head.member_id, out);
        put_number(REVISION, revision.cast_unsigned(), out);
        put_number(RAFT_TERM, self.head.raft_term, out);
        let len = out.len() - start - LEN_BYTES;
        out[start] = u8::try_from(len).expect("four numbers of at most eleven bytes");
    }

    /// Writes the length of the message that begins at `start`. Removes the message if it is too long.
    fn finish_message(&mut self, start: Start) {
        let out = &mut self.encoded;
        let len_bytes = out.len() - start.copied - start.shared - PREFIX_LEN;
        match u32::try_from(len_bytes) {
            Ok(len) if len_bytes <= self.message_bytes_max => {
                out.copied[start.copied + 1..][..4].copy_from_slice(&len.to_be_bytes());
            }
            _ => {
                out.copied.truncate(start.copied);
                out.shared.retain(|(at, _)| *at <= start.copied);
                out.shared_bytes = start.shared;
                self.too_large_bytes = Some(len_bytes);
            }
        }
    }
}

/// The lengths of copied and of shared bytes before a message.
struct Start {
    copied: usize,
    shared: usize,
}

/// Appends an integer field. As in every proto3 message, 0 is left out.
fn put_number(field: u32, number: u64, out: &mut Vec<u8>) {
    if number != 0 {
        encode_key(field, WireType::Varint, out);
        encode_varint(number, out);
    }
}
