//! Replies to ranges, deletes and transactions, whose large rows are read and encoded while they are sent.
//!
//! The service replies without such rows, and says how long they are (`api::rows`). That gives the length of each
//! enclosing message. The rows come last in their own message, which protobuf allows.
//!
//! ```text
//! prefix | header, more, count | kv kv kv ... | kv kv ... | trailers
//! `------------- first piece --------------' `- second -'
//! ```

use std::collections::VecDeque;
use std::convert::Infallible;
use std::iter::Peekable;

use bytes::{BufMut as _, Bytes, BytesMut};
use futures_util::stream;
use http_body::Frame;
use http_body_util::StreamBody;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len};
use quorate_proto::etcdserverpb::response_op::Response as Operation;
use quorate_proto::etcdserverpb::{DeleteRangeResponse, PutResponse, RangeResponse, TxnResponse};
use tonic::Status;

use super::body::trailers;
use crate::api::context::Context;
use crate::api::errors::reply_too_large;
use crate::api::rows::LateRead;
use crate::telemetry::stages::{self, Stopwatch};

/// The longest message that etcd sends, in bytes.
const MESSAGE_BYTES_MAX: usize = i32::MAX as usize;
/// The field number of `TxnResponse.responses`.
const RESPONSES: u32 = 3;

/// A message whose late rows are not read yet.
#[derive(Default)]
pub(super) struct Layout {
    parts: VecDeque<Part>,
    bytes: usize,
    /// The time on the clock of the pins at which the pins of all parts were last renewed.
    renewed_ms: Option<u64>,
}

enum Part {
    Encoded(Vec<u8>),
    /// The rows of the repeated field with this number.
    Rows(u32, LateRead),
}

/// The late reads of the operations that are not laid out yet.
pub(super) struct Unplaced {
    reads: Peekable<std::vec::IntoIter<LateRead>>,
    position: usize,
}

/// A reply that may lack late rows.
pub(super) trait Reply: Message {
    fn lay_out(self, unplaced: &mut Unplaced) -> Layout;
}

impl Reply for RangeResponse {
    fn lay_out(self, unplaced: &mut Unplaced) -> Layout {
        unplaced.operation(&self, 2)
    }
}

impl Reply for PutResponse {
    fn lay_out(self, unplaced: &mut Unplaced) -> Layout {
        unplaced.operation(&self, 2)
    }
}

impl Reply for DeleteRangeResponse {
    fn lay_out(self, unplaced: &mut Unplaced) -> Layout {
        unplaced.operation(&self, 3)
    }
}

impl Reply for TxnResponse {
    fn lay_out(mut self, unplaced: &mut Unplaced) -> Layout {
        let responses = std::mem::take(&mut self.responses);
        let mut layout = Layout::encoded(&self);
        for operation in responses.into_iter().filter_map(|response| response.response) {
            let response = match operation {
                Operation::ResponseRange(range) => range.lay_out(unplaced).into_field(1),
                Operation::ResponsePut(put) => put.lay_out(unplaced).into_field(2),
                Operation::ResponseDeleteRange(delete) => delete.lay_out(unplaced).into_field(3),
                Operation::ResponseTxn(txn) => txn.lay_out(unplaced).into_field(4),
            };
            let Layout { parts, bytes, .. } = response.into_field(RESPONSES);
            layout.parts.extend(parts);
            layout.bytes += bytes;
        }
        layout
    }
}

impl Unplaced {
    /// Lays out the response of the next operation, whose rows have the field number `rows_field`.
    fn operation(&mut self, response: &impl Message, rows_field: u32) -> Layout {
        let mut layout = Layout::encoded(response);
        if let Some(read) = self.reads.next_if(|read| read.position == self.position) {
            layout.bytes += read.size.field_bytes;
            layout.parts.push_back(Part::Rows(rows_field, read));
        }
        self.position += 1;
        layout
    }
}

impl Layout {
    /// Returns a whole gRPC message, with its prefix.
    ///
    /// # Errors
    /// If the message is longer than any that etcd sends.
    pub(super) fn of(reply: impl Reply, reads: Vec<LateRead>) -> Result<Self, Status> {
        let mut unplaced = Unplaced { reads: reads.into_iter().peekable(), position: 0 };
        let layout = reply.lay_out(&mut unplaced);
        assert!(unplaced.reads.peek().is_none(), "each late read belongs to an operation");
        if layout.bytes > MESSAGE_BYTES_MAX {
            return Err(reply_too_large(layout.bytes, MESSAGE_BYTES_MAX));
        }
        let prefix = [&[0][..], &(layout.bytes as u32).to_be_bytes()].concat();
        Ok(layout.behind(prefix))
    }

    fn encoded(message: &impl Message) -> Self {
        Self::default().behind(message.encode_to_vec())
    }

    /// Returns this message as a field of another one.
    fn into_field(self, number: u32) -> Self {
        let mut head = Vec::new();
        encode_key(number, WireType::LengthDelimited, &mut head);
        encode_varint(self.bytes as u64, &mut head);
        self.behind(head)
    }

    fn behind(mut self, head: Vec<u8>) -> Self {
        self.bytes += head.len();
        self.parts.push_front(Part::Encoded(head));
        self
    }

    pub(super) fn into_body(self, context: Context) -> tonic::body::Body {
        let frames = stream::unfold(Some((self, context, Stopwatch::current())), async |state| {
            let (mut layout, context, stopwatch) = state?;
            let piece = {
                let next = std::pin::pin!(layout.next_piece(&context));
                stages::within(stopwatch.as_ref(), next).await
            };
            let (frame, state) = match piece {
                Ok(piece) if piece.is_empty() => (trailers(&Status::ok("")), None),
                Ok(piece) => (Frame::data(piece), Some((layout, context, stopwatch))),
                Err(status) => (trailers(&status), None),
            };
            Some((Ok::<_, Infallible>(frame), state))
        });
        tonic::body::Body::new(StreamBody::new(frames))
    }

    /// Returns the unsent reads whose pins the caller must renew, because the client takes a piece at `now_ms`.
    ///
    /// The ranges of a transaction may read different revisions, each under its own pin. A transaction can have
    /// thousands of ranges with a piece each, so renewing all pins for each piece would take quadratic time. The clock
    /// of the pins advances only with the owner's ticks, and a second renewal within one tick would change nothing.
    fn due_renewals(&mut self, now_ms: u64) -> impl Iterator<Item = &LateRead> {
        let is_due = self.renewed_ms.replace(now_ms) != Some(now_ms);
        is_due.then_some(&self.parts).into_iter().flatten().filter_map(|part| match part {
            Part::Rows(_, read) => Some(read),
            Part::Encoded(_) => None,
        })
    }

    /// Returns the bytes up to the end of the next rows. An empty piece is the end of the message.
    async fn next_piece(&mut self, context: &Context) -> Result<Bytes, Status> {
        self.due_renewals(context.handle().view().clock_ms()).for_each(LateRead::renew);
        let mut piece = BytesMut::new();
        while let Some(part) = self.parts.front_mut() {
            match part {
                Part::Encoded(bytes) => piece.put_slice(bytes),
                Part::Rows(_, read) if read.size.field_bytes == 0 => {}
                Part::Rows(field, read) => {
                    append_rows(*field, read.next(context).await?, &mut piece);
                    break;
                }
            }
            self.parts.pop_front();
        }
        Ok(piece.freeze())
    }
}

fn append_rows(field: u32, kvs: Vec<Bytes>, piece: &mut BytesMut) {
    // The exact length, because a buffer that grows is copied.
    let field_len = |kv: &Bytes| key_len(field) + encoded_len_varint(kv.len() as u64) + kv.len();
    piece.reserve(kvs.iter().map(field_len).sum());
    for kv in kvs {
        encode_key(field, WireType::LengthDelimited, piece);
        encode_varint(kv.len() as u64, piece);
        piece.put(kv);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering::Relaxed;

    use quorate_logic::mvcc::read::PIN_MS_MAX;
    use quorate_logic::watch::PREFIX_LEN;
    use quorate_proto::etcdserverpb::request_op::Request as Op;
    use quorate_proto::etcdserverpb::{RangeRequest, RequestOp, TxnRequest};

    use super::*;
    use crate::api::caller::Caller;
    use crate::api::context::tests::{context, put};
    use crate::api::kv::KvService;
    use crate::api::methods;
    use crate::api::rows::LateReads;

    fn filled() -> Context {
        let context = context();
        context.handle().status().ready.store(true, Relaxed);
        for key in 0..90 {
            let name = format!("{}{}", key * 7 % 60, "k".repeat(2000));
            put(&context, &name, &format!("{}", key % 9).repeat(key * 40));
        }
        context
    }

    async fn range(
        context: &Context,
        range: &RangeRequest,
        late: Option<&LateReads>,
    ) -> RangeResponse {
        let range = RangeRequest {
            key: "0".into(),
            range_end: "z".into(),
            serializable: true,
            ..range.clone()
        };
        let caller = late.into_iter().fold(Caller::default(), Caller::with_late_reads);
        methods::range(&KvService::new(context.clone()), &caller, range).await.unwrap()
    }

    async fn txn(context: &Context, success: Vec<RequestOp>) -> Layout {
        let late = LateReads::default();
        let caller = Caller::default().with_late_reads(&late);
        let txn = TxnRequest { success, ..Default::default() };
        let reply = methods::txn(&KvService::new(context.clone()), &caller, txn).await.unwrap();
        Layout::of(reply, late.take()).unwrap()
    }

    #[tokio::test]
    async fn pieces_of_large_reply_are_the_encoded_reply() {
        let context = filled();
        for variant in 0..3 * 5 * 16 {
            let has = |bit: i32| (variant / 15) & (1 << bit) != 0;
            let request = RangeRequest {
                sort_order: variant % 3,
                sort_target: variant / 3 % 5,
                keys_only: has(0),
                limit: if has(1) { 45 } else { 0 },
                revision: if has(2) { 70 } else { 0 },
                min_mod_revision: if has(3) { 20 } else { 0 },
                ..RangeRequest::default()
            };
            let late = LateReads::default();
            let reply = range(&context, &request, Some(&late)).await;
            assert!(reply.kvs.is_empty(), "{request:?}");
            let mut layout = Layout::of(reply, late.take()).unwrap();
            let mut bytes = Vec::new();
            while let piece = layout.next_piece(&context).await.unwrap()
                && !piece.is_empty()
            {
                assert!(piece.len() < 7000, "a step of these tests has one row");
                bytes.extend(piece);
            }
            let (prefix, message) = bytes.split_at(PREFIX_LEN);
            assert_eq!(prefix, &(message.len() as u64).to_be_bytes()[3..]);
            assert_eq!(
                RangeResponse::decode(message).unwrap(),
                range(&context, &request, None).await
            );
        }
    }

    #[tokio::test]
    async fn later_range_of_slow_reply_stays_pinned() {
        let context = filled();
        let range = |revision| {
            let (key, range_end) = ("0".into(), "z".into());
            let range =
                RangeRequest { key, range_end, revision, serializable: true, ..Default::default() };
            RequestOp { request: Some(Op::RequestRange(range)) }
        };
        let mut layout = txn(&context, vec![range(0), range(70)]).await;
        let view = context.handle().view();
        let current = view.current_revision();
        view.write().compact(current).unwrap();
        let mut unsent_bytes = layout.bytes;
        while unsent_bytes > 0 {
            unsent_bytes -= layout.next_piece(&context).await.unwrap().len();
            view.advance_clock(PIN_MS_MAX / 4);
        }
        assert!(view.clock_ms() > 4 * PIN_MS_MAX, "each range must take longer than a pin");
    }

    #[tokio::test]
    async fn pins_of_many_gets_are_renewed_once_per_tick() {
        let context = filled();
        put(&context, "large", &"v".repeat(70_000));
        let get = RangeRequest { key: "large".into(), serializable: true, ..Default::default() };
        let success = vec![RequestOp { request: Some(Op::RequestRange(get)) }; 100];
        let mut layout = txn(&context, success).await;

        layout.next_piece(&context).await.unwrap();
        let now_ms = context.handle().view().clock_ms();
        assert_eq!(layout.due_renewals(now_ms).count(), 0);
        assert_eq!(layout.due_renewals(now_ms + 1).count(), 100);
    }

    /// A length beyond 32 bits would wrap around, and the client would see a range without keys.
    #[tokio::test]
    async fn reply_beyond_2_gib_is_refused() {
        let context = filled();
        for (bytes, is_sent) in [(MESSAGE_BYTES_MAX, true), (1 << 31, false), (5 << 30, false)] {
            let late = LateReads::default();
            let reply = range(&context, &RangeRequest::default(), Some(&late)).await;
            let mut reads = late.take();
            reads[0].size.field_bytes = bytes - reply.encoded_len();
            let refusal = Layout::of(reply, reads).err();
            let text =
                format!("grpc: trying to send message larger than max ({bytes} vs. 2147483647)");
            let expected = (!is_sent).then_some((tonic::Code::ResourceExhausted, &text[..]));
            assert_eq!(refusal.as_ref().map(|status| (status.code(), status.message())), expected);
        }
    }
}
