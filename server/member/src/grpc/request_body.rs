//! The body of a request: it refuses large messages, and counts the memory of each message before it is decoded.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use http_body::{Body, Frame, SizeHint};
use quorate_logic::watch::PREFIX_LEN;
use tonic::Status;

use super::body::{CallRecord, Framing, cut_short};
use super::gzip;
use super::lists::{self, Shape};
use crate::api::errors::Refusal;
use crate::api::methods::METHODS;
use crate::api::validate;
use crate::api::watch::{split_message, take_front};
use crate::config::LimitConfig;
use crate::net::{Account, CallMemory, CountedBody, PrefixFirst};
use crate::telemetry::{MethodKind, Metrics};

/// The copies of its longest request that a stream of tonic may keep: in the buffer, and in two replies of reflection.
const STREAM_COPIES: usize = 3;

/// The origin of the messages in a request.
pub(super) enum Source {
    Network(CountedBody),
    /// The messages were JSON, or compressed.
    Translated(tonic::body::Body),
}

impl Source {
    pub(super) fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match self {
            Self::Network(body) => {
                Pin::new(body).poll_frame(cx).map_err(|error| Status::from_error(error.into()))
            }
            Self::Translated(body) => Pin::new(body).poll_frame(cx),
        }
    }

    /// Returns the memory of the call that reads this source.
    pub(super) fn call_memory(&self, account: &Account) -> CallMemory {
        match self {
            Self::Network(body) => body.memory.clone(),
            Self::Translated(_) => account.hold_call().translated(),
        }
    }
}

/// The time for which a service keeps the memory of a request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Retention {
    /// A method with one request keeps it until the call ends.
    Call,
    /// A watch stream is done with a request when it reads the next one.
    Message,
    /// The buffer of any other stream never shrinks.
    Longest,
}

pub(super) struct RequestBody {
    inner: Source,
    framing: Framing,
    limits: LimitConfig,
    /// Set if the messages have lists. Such a message is passed on only once it is whole and measured.
    shape: Option<&'static Shape>,
    /// The beginning of the next such message.
    unmeasured: BytesMut,
    pieces: PrefixFirst,
    pub(super) account: Account,
    /// The memory of the call, which includes the request.
    memory: CallMemory,
    /// The bytes of the request in `memory`.
    held_bytes: usize,
    metrics: Arc<Metrics>,
    method: usize,
}

impl RequestBody {
    pub(super) fn new(
        mut inner: Source,
        is_gzip: bool,
        limits: LimitConfig,
        call: &CallRecord,
    ) -> Self {
        if is_gzip {
            call.account.note_compression();
            let memory = call.account.hold_bytes(0);
            inner = gzip::decompressed(inner, limits.message_bytes_max(), memory);
        }
        let (service, method, _) = METHODS[call.method];
        Self {
            inner,
            framing: Framing::default(),
            limits,
            shape: lists::shape(service, method),
            unmeasured: BytesMut::new(),
            pieces: PrefixFirst::default(),
            account: call.account.clone(),
            memory: call.memory.clone(),
            held_bytes: 0,
            metrics: Arc::clone(&call.metrics),
            method: call.method,
        }
    }

    fn retention(&self) -> Retention {
        match METHODS[self.method] {
            (_, _, MethodKind::Unary | MethodKind::ServerStream) => Retention::Call,
            ("etcdserverpb.Watch", ..) => Retention::Message,
            _ => Retention::Longest,
        }
    }

    /// Counts `bytes` for the request.
    ///
    /// # Errors
    /// The budget has closed the connection, so nothing more may be decoded.
    fn hold(&mut self, bytes: usize) -> Result<(), Status> {
        if bytes != self.held_bytes {
            self.memory.keep(std::mem::replace(&mut self.held_bytes, bytes), bytes);
        }
        if self.account.is_evicted() {
            return Err(Status::resource_exhausted(
                "the connection holds too much memory; send less, or raise --quorate-client-bytes",
            ));
        }
        Ok(())
    }

    /// Counts the next piece of the body.
    fn received(&mut self, data: &[u8]) -> Result<(), Status> {
        let before = self.framing;
        let counted = self.framing.take(data, self.limits.message_bytes_max())?;
        let grpc = &self.metrics.grpc;
        grpc.received_bytes.inc_by(counted.bytes);
        if METHODS[self.method].2 != MethodKind::Unary {
            grpc.method(self.method).received.inc_by(counted.messages);
        }

        // A message counts in full as soon as its length is known, because its buffer is allocated then.
        let added_bytes = data.len() + self.framing.missing_bytes;
        let buffered_bytes = before.arrived_bytes() + added_bytes;
        self.hold(match self.retention() {
            Retention::Call => self.held_bytes + added_bytes - before.missing_bytes,
            Retention::Message => buffered_bytes,
            Retention::Longest => self.held_bytes.max(STREAM_COPIES * buffered_bytes),
        })
    }

    /// Returns the whole messages that end in `data`, once their lists are counted.
    fn measured(&mut self, shape: &Shape, mut data: Bytes) -> Result<Bytes, Status> {
        if !self.unmeasured.is_empty() || !self.framing.is_between_messages() {
            self.unmeasured.reserve(data.len() + self.framing.missing_bytes);
            self.unmeasured.extend_from_slice(&data);
            let whole_bytes = self.unmeasured.len() - self.framing.arrived_bytes();
            if whole_bytes == 0 {
                return Ok(Bytes::new());
            }
            data = take_front(&mut self.unmeasured, whole_bytes);
        }
        let mut rest = &data[..];
        let mut decoded_bytes = 0;
        while let Some((&[flag, len @ ..], behind)) = rest.split_first_chunk::<PREFIX_LEN>() {
            let message;
            (message, rest) = behind.split_at(u32::from_be_bytes(len) as usize);
            // A message with any other flag is refused before it is decoded.
            if flag == 0 {
                let lists = shape.measure(message)?;
                if lists.operations > validate::total_max(self.limits.txn_ops_max) {
                    return Err(Refusal::TOO_MANY_OPS.into());
                }
                decoded_bytes += lists.decoded_bytes;
            }
        }
        self.hold(self.held_bytes + decoded_bytes)?;
        Ok(data)
    }

    /// Reads a request that consists of one message.
    ///
    /// The message is copied, because even a tiny one would otherwise keep a whole read buffer of its connection, which no
    /// account counts any more.
    ///
    /// # Errors
    /// The body is refused, or does not have exactly one valid message.
    pub(super) async fn only_message<T: prost::Message + Default>(&mut self) -> Result<T, Status> {
        let mut buffer = BytesMut::new();
        let mut message = None;
        while let Some(data) = poll_fn(|cx| self.poll_counted(cx)).await? {
            // A buffer that grows is copied. A message with lists arrives whole.
            let missing_bytes = if self.shape.is_some() { 0 } else { self.framing.missing_bytes };
            buffer.reserve(data.len() + missing_bytes);
            buffer.extend_from_slice(&data);
            while let Some(encoded) = split_plain_message(&mut buffer)? {
                if message.is_some() {
                    return Err(Status::internal("More than one request message."));
                }
                message =
                    Some(T::decode(encoded).map_err(|error| Status::internal(error.to_string()))?);
            }
            if self.framing.is_between_messages() && self.is_end_stream() {
                break;
            }
        }
        message.ok_or_else(|| Status::internal("Missing request message."))
    }

    /// Returns the next piece for tonic.
    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        if let Some(rest) = self.pieces.take_rest() {
            return Poll::Ready(Ok(Some(rest)));
        }
        let mut data = ready!(self.poll_counted(cx))?;
        if self.retention() == Retention::Call {
            data = data.map(|data| self.pieces.cut(data));
        }
        Poll::Ready(Ok(data))
    }

    /// Returns the next bytes of the body, once they are counted.
    fn poll_counted(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        loop {
            if self.retention() == Retention::Message {
                self.hold(self.framing.arrived_bytes() + self.framing.missing_bytes)?;
            }
            let Some(frame) = ready!(self.inner.poll_frame(cx)) else {
                // Reports the error once. A further poll returns the end.
                let is_whole = std::mem::take(&mut self.framing).is_between_messages();
                return Poll::Ready(if is_whole { Ok(None) } else { Err(cut_short()) });
            };
            let mut data = frame?.into_data().unwrap_or_default();
            self.received(&data)?;
            if let Some(shape) = self.shape {
                data = self.measured(shape, data)?;
            }
            if !data.is_empty() {
                return Poll::Ready(Ok(Some(data)));
            }
        }
    }
}

/// As [`split_message`], but refuses a message that is still marked as compressed.
fn split_plain_message(buffer: &mut BytesMut) -> Result<Option<Bytes>, Status> {
    match buffer.first() {
        Some(flag @ 1..) => Err(Status::internal(format!(
            "the request has the compression flag {flag}; send 0, or 1 with `grpc-encoding: gzip`"
        ))),
        _ => Ok(split_message(buffer)),
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let data = ready!(self.poll_data(cx));
        if data.is_err() {
            // After a refused piece, the rest of the body would be taken for other messages.
            self.inner = Source::Translated(tonic::body::Body::empty());
            self.framing = Framing::default();
        }
        Poll::Ready(data.map(|data| data.map(Frame::data)).transpose())
    }

    fn is_end_stream(&self) -> bool {
        !self.pieces.has_rest()
            && matches!(&self.inner, Source::Network(body) if body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        match &self.inner {
            Source::Network(body) if !self.pieces.has_rest() => body.size_hint(),
            Source::Network(_) | Source::Translated(_) => SizeHint::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::stream;
    use http_body_util::StreamBody;
    use quorate_proto::etcdserverpb::{Compare, PutRequest, TxnRequest};
    use tonic::Code;

    use super::*;
    use crate::api::methods;
    use crate::grpc::body::encode;

    /// Returns the body of a call of the KV service, whose client sends `bytes` in pieces.
    fn body(method: &str, bytes: &[u8], piece_len: usize) -> RequestBody {
        let frame = |piece| Ok::<_, Status>(Frame::data(Bytes::copy_from_slice(piece)));
        let frames = stream::iter(Vec::from_iter(bytes.chunks(piece_len).map(frame)));
        let source = Source::Translated(tonic::body::Body::new(StreamBody::new(frames)));
        let method = methods::find(&format!("/etcdserverpb.KV/{method}")).unwrap();
        let metrics = Arc::new(Metrics::new(METHODS, false));
        let memory = CallMemory::default();
        let call = CallRecord::start(&metrics, method, Duration::MAX, memory.account(), memory);
        RequestBody::new(
            source,
            false,
            LimitConfig { txn_ops_max: 9, request_bytes_max: 99 },
            &call,
        )
    }

    #[tokio::test]
    async fn only_message_is_read_in_pieces_of_any_size() {
        let put = PutRequest { key: "key".into(), value: "value".into(), ..Default::default() };
        let txn = TxnRequest { compare: vec![Compare::default(); 5], ..Default::default() };
        for piece_len in 1..20 {
            let read = body("Put", &encode(&put), piece_len).only_message::<PutRequest>().await;
            assert_eq!(read.unwrap(), put);
            let read = body("Txn", &encode(&txn), piece_len).only_message::<TxnRequest>().await;
            assert_eq!(read.unwrap(), txn);
        }
    }

    #[tokio::test]
    async fn anything_but_one_valid_message_is_refused() {
        for (bytes, code, text) in [
            (&b""[..], Code::Internal, "Missing request message"),
            (&[0; 10], Code::Internal, "More than one request message"),
            (&[0; 7], Code::Unknown, "ended within a message"),
            (b"\0\0\0\0\x02\x08", Code::Unknown, "ended within a message"),
            (b"\x01\0\0\0\0", Code::Internal, "compression flag 1"),
            (b"\0\0\0\0\x01\xff", Code::Internal, "failed to decode"),
            (b"\0\x7f\0\0\0", Code::ResourceExhausted, "larger than max"),
        ] {
            for piece_len in 1..=10 {
                let put = body("Put", bytes, piece_len).only_message::<PutRequest>().await;
                let txn = body("Txn", bytes, piece_len).only_message::<TxnRequest>().await;
                for status in [put.unwrap_err(), txn.unwrap_err()] {
                    assert!(status.code() == code && status.message().contains(text), "{status}");
                }
            }
        }
    }
}
