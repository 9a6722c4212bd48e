//! The body of a request: it refuses large messages, and counts the memory of each message before it is decoded.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use http_body::{Body, Frame, SizeHint};
use tonic::Status;

use super::body::{CallRecord, Framing, cut_short};
use super::gzip;
use super::lists::{self, Shape};
use crate::config::LimitConfig;
use crate::logic::watch::PREFIX_LEN;
use crate::member::api::errors::Refusal;
use crate::member::api::methods::METHODS;
use crate::member::api::validate;
use crate::member::api::watch::take_front;
use crate::member::net::{Account, CallMemory, CountedBody, PrefixFirst};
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
    account: Account,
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

        // A message counts in full as soon as its length is known, because tonic allocates it then.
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
            // tonic refuses any other flag before it decodes.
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

    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        if let Some(rest) = self.pieces.take_rest() {
            return Poll::Ready(Ok(Some(rest)));
        }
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
            if self.retention() == Retention::Call {
                data = self.pieces.cut(data);
            }
            if !data.is_empty() {
                return Poll::Ready(Ok(Some(data)));
            }
        }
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
