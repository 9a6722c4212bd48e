//! The bodies of calls: they count messages and bytes, refuse large messages, and end streams at their
//! deadline.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{HeaderMap, Response};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use tonic::{Code, Status};
use tracing::Span;

use super::gzip;
use crate::api::CallDetails;
use crate::api::errors::Refusal;
use crate::api::methods::METHODS;
use crate::net::{Account, CallMemory};
use crate::telemetry::{MethodKind, MethodMetrics, Metrics, code_name};
use crate::watch::PREFIX_LEN;

/// Finds the messages in a body, whose bytes may arrive in pieces of any size.
#[derive(Default)]
struct Framing {
    prefix: [u8; PREFIX_LEN],
    prefix_len: usize,
    /// Bytes of the current message that have not arrived.
    missing_bytes: usize,
}

/// The messages that began in a piece, and the bytes of messages in it.
#[derive(Debug, Default, PartialEq, Eq)]
struct Counted {
    messages: u64,
    bytes: u64,
}

impl Framing {
    /// Takes the next piece of the body.
    ///
    /// # Errors
    /// A message is longer than `len_max`. Clients show the text of this error.
    fn take(&mut self, mut data: &[u8], len_max: usize) -> Result<Counted, Status> {
        let mut counted = Counted::default();
        while !data.is_empty() {
            let len = self.missing_bytes.min(data.len());
            self.missing_bytes -= len;
            counted.bytes += len as u64;
            data = &data[len..];

            let len = (PREFIX_LEN - self.prefix_len).min(data.len());
            self.prefix[self.prefix_len..self.prefix_len + len].copy_from_slice(&data[..len]);
            self.prefix_len += len;
            data = &data[len..];
            if self.prefix_len == PREFIX_LEN {
                let [_, len @ ..] = self.prefix;
                let len = u32::from_be_bytes(len) as usize;
                if len > len_max {
                    return Err(too_long(len, len_max));
                }
                self.missing_bytes = len;
                self.prefix_len = 0;
                counted.messages += 1;
            }
        }
        Ok(counted)
    }

    fn is_between_messages(&self) -> bool {
        self.missing_bytes == 0 && self.prefix_len == 0
    }
}

pub(super) fn too_long(len: usize, len_max: usize) -> Status {
    let text = format!("grpc: received message larger than max ({len} vs. {len_max})");
    Status::resource_exhausted(text)
}

pub(super) fn cut_short() -> Status {
    Status::unknown("the request ended within a message")
}

/// Records one call in the metrics: at its start, and when it ends or is dropped.
///
/// As in etcd, a unary call counts as one message received and one sent, even if it fails. The messages of a
/// stream are counted when they pass.
pub(super) struct CallRecord {
    metrics: Arc<Metrics>,
    method: usize,
    started: Instant,
    slow: Duration,
    has_ended: bool,
    sent: Framing,
    /// The span of the call in its trace, which ends with this record.
    pub(super) span: Span,
    account: Account,
    pub(super) memory: CallMemory,
    pub(super) details: CallDetails,
    /// Shared by all open calls whose reply needs nothing more from the client.
    _open: Option<Arc<()>>,
}

impl CallRecord {
    pub(super) fn start(
        metrics: &Arc<Metrics>,
        method: usize,
        slow: Duration,
        open_calls: &Arc<()>,
        account: Account,
    ) -> Self {
        let counters = metrics.grpc.method(method);
        counters.started.inc();
        if is_unary(method) {
            counters.received.inc();
        }
        let has_end = is_unary(method) || METHODS[method].1 == "RangeStream";
        Self {
            metrics: Arc::clone(metrics),
            method,
            started: Instant::now(),
            slow,
            has_ended: false,
            sent: Framing::default(),
            span: Span::none(),
            details: CallDetails::default(),
            memory: account.hold_call(is_unary(method)),
            account,
            _open: has_end.then(|| Arc::clone(open_calls)),
        }
    }

    fn counters(&self) -> &MethodMetrics {
        self.metrics.grpc.method(self.method)
    }

    fn sent(&mut self, data: &[u8]) {
        let Ok(counted) = self.sent.take(data, usize::MAX) else { return };
        self.metrics.grpc.sent_bytes.inc_by(counted.bytes);
        if !is_unary(self.method) {
            self.counters().sent.inc_by(counted.messages);
        }
    }

    fn end(&mut self, code: Code) {
        if std::mem::replace(&mut self.has_ended, true) {
            return;
        }
        self.span.record("rpc.grpc.status_code", code as u64);
        let elapsed = self.started.elapsed();
        let counters = self.counters();
        counters.ended(code as usize, elapsed.as_secs_f64());
        if !is_unary(self.method) {
            return;
        }
        counters.sent.inc();
        if elapsed > self.slow {
            let (service, method, _) = METHODS[self.method];
            let code = code_name(code as usize);
            let elapsed_us = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);
            let ((user, subject), address) =
                (self.details.user_and_subject(), self.account.to_string());
            tracing::warn!(
                service,
                method,
                elapsed_us,
                code,
                subject,
                address,
                user,
                "slow request"
            );
        }
    }
}

impl Drop for CallRecord {
    fn drop(&mut self) {
        self.end(Code::Cancelled);
    }
}

fn is_unary(method: usize) -> bool {
    METHODS[method].2 == MethodKind::Unary
}

/// The origin of the messages in a request.
pub(super) enum Source {
    Network(Incoming),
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
}

/// The body of a request.
pub(super) struct RequestBody {
    inner: Source,
    framing: Framing,
    len_max: usize,
    /// The memory of the call, which includes the request.
    memory: CallMemory,
    received_bytes: usize,
    /// The bytes of the request in `memory`.
    held_bytes: usize,
    metrics: Arc<Metrics>,
    method: usize,
}

impl RequestBody {
    /// Wraps the body of a call whose messages may have `len_max` bytes.
    pub(super) fn new(mut inner: Source, is_gzip: bool, len_max: usize, call: &CallRecord) -> Self {
        if is_gzip {
            inner = gzip::decompressed(inner, len_max, call.account.hold_call(false));
        }
        let metrics = Arc::clone(&call.metrics);
        Self {
            inner,
            framing: Framing::default(),
            len_max,
            memory: call.memory.clone(),
            received_bytes: 0,
            held_bytes: 0,
            metrics,
            method: call.method,
        }
    }

    fn received(&mut self, data: &[u8]) -> Result<(), Status> {
        let counted = self.framing.take(data, self.len_max)?;
        // A stream does not keep its complete messages.
        let is_free = self.framing.is_between_messages() && !is_unary(self.method);
        self.received_bytes = if is_free { 0 } else { self.received_bytes + data.len() };
        // tonic allocates a whole message as soon as its length is known.
        let held_bytes = self.received_bytes + self.framing.missing_bytes;
        self.memory.replace(self.held_bytes, held_bytes);
        self.held_bytes = held_bytes;
        let grpc = &self.metrics.grpc;
        grpc.received_bytes.inc_by(counted.bytes);
        if !is_unary(self.method) {
            grpc.method(self.method).received.inc_by(counted.messages);
        }
        Ok(())
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Poll::Ready(match ready!(self.inner.poll_frame(cx)) {
            Some(Ok(frame)) => {
                let received = frame.data_ref().map_or(Ok(()), |data| self.received(data));
                Some(received.map(|()| frame))
            }
            Some(Err(status)) => Some(Err(status)),
            None if self.framing.is_between_messages() => None,
            None => {
                // Reports the error once. A further poll returns the end.
                self.framing = Framing::default();
                Some(Err(cut_short()))
            }
        })
    }

    fn is_end_stream(&self) -> bool {
        matches!(&self.inner, Source::Network(body) if body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        match &self.inner {
            Source::Network(body) => body.size_hint(),
            Source::Translated(_) => SizeHint::default(),
        }
    }
}

/// The body of a reply: a status page, JSON, or the messages and trailers of a recorded call.
pub struct ReplyBody {
    inner: tonic::body::Body,
    call: Option<CallRecord>,
}

impl ReplyBody {
    pub fn page(text: String) -> Self {
        Self::unrecorded(tonic::body::Body::new(text))
    }

    pub(super) fn unrecorded(inner: tonic::body::Body) -> Self {
        Self { inner, call: None }
    }

    /// Wraps the reply to a call. Without messages the status is in the headers already.
    pub(super) fn of_call(
        reply: Response<tonic::body::Body>,
        mut call: CallRecord,
    ) -> Response<Self> {
        if let Some(code) = code_in(reply.headers()) {
            call.end(code);
        }
        reply.map(|inner| Self { inner, call: Some(call) })
    }

    /// Wraps the refusal of a request that is not recorded, because it is not a call.
    pub(super) fn refusal(status: Status) -> Response<Self> {
        status.into_http().map(Self::unrecorded)
    }
}

fn code_in(headers: &HeaderMap) -> Option<Code> {
    headers.get(Status::GRPC_STATUS).map(|value| Code::from_bytes(value.as_bytes()))
}

impl Body for ReplyBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Self { inner, call } = &mut *self;
        let mut poll = || Pin::new(&mut *inner).poll_frame(cx);
        let Some(call) = call else { return poll() };
        let frame = ready!(call.memory.sync_scope(poll));
        match &frame {
            Some(Ok(frame)) => {
                if let Some(data) = frame.data_ref() {
                    call.sent(data);
                }
                if let Some(code) = frame.trailers_ref().and_then(code_in) {
                    call.end(code);
                }
            }
            Some(Err(status)) => call.end(status.code()),
            None => call.end(Code::Ok),
        }
        // The pieces of a watch stream are on the account already.
        let is_held = METHODS[call.method].1 == "Watch";
        let hold = |data: Bytes| {
            if is_held {
                return data;
            }
            call.memory.replace(data.len(), 0);
            call.account.hold_piece(data, is_unary(call.method), false)
        };
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(hold))))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// Returns the trailers that end a call.
pub(super) fn trailers(status: &Status) -> Frame<Bytes> {
    let mut trailers = HeaderMap::new();
    // Fails only for metadata that no header can hold. The code is set in any case.
    let _ = status.add_header(&mut trailers);
    Frame::trailers(trailers)
}

/// The messages of a stream until `end` is ready.
struct Until<E> {
    /// `None` after the end.
    inner: Option<tonic::body::Body>,
    end: Pin<Box<E>>,
    refusal: Refusal,
}

/// Ends a stream of messages with `refusal` as soon as `end` is ready: at a deadline, or when the leader is lost.
pub(super) fn until(
    inner: tonic::body::Body,
    end: impl Future<Output = ()> + Send + 'static,
    refusal: Refusal,
) -> tonic::body::Body {
    tonic::body::Body::new(Until { inner: Some(inner), end: Box::pin(end), refusal })
}

impl<E: Future<Output = ()>> Body for Until<E> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        let Some(inner) = &mut this.inner else { return Poll::Ready(None) };
        if this.end.as_mut().poll(cx).is_ready() {
            this.inner = None;
            return Poll::Ready(Some(Ok(trailers(&this.refusal.into()))));
        }
        Pin::new(inner).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.as_ref().is_none_or(Body::is_end_stream)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_counted_in_pieces_of_any_size() {
        let mut body = Vec::new();
        for len in [3_u32, 0, 300, 1] {
            body.push(0);
            body.extend_from_slice(&len.to_be_bytes());
            body.resize(body.len() + len as usize, b'x');
        }
        for piece_len in [1, 2, 4, 5, 7, 300, 1000] {
            let (mut framing, mut total) = (Framing::default(), Counted::default());
            for piece in body.chunks(piece_len) {
                let counted = framing.take(piece, 300).unwrap();
                total.messages += counted.messages;
                total.bytes += counted.bytes;
            }
            assert_eq!(total, Counted { messages: 4, bytes: 304 }, "pieces of {piece_len}");
            assert!(framing.is_between_messages());
        }
        let error = Framing::default().take(&body, 299).unwrap_err();
        assert_eq!(error.code(), Code::ResourceExhausted);
        assert_eq!(error.message(), "grpc: received message larger than max (300 vs. 299)");
    }

    fn method(name: &str) -> usize {
        METHODS.iter().position(|method| method.1 == name).unwrap()
    }

    fn start(metrics: &Arc<Metrics>, name: &str, open_calls: &Arc<()>) -> CallRecord {
        CallRecord::start(metrics, method(name), Duration::MAX, open_calls, Account::default())
    }

    #[test]
    fn unary_calls_count_one_message_each_way() {
        let metrics = Arc::new(Metrics::new(&METHODS, false));
        let start = |name| start(&metrics, name, &Arc::default());
        start("Range").end(Code::Ok);
        start("Range").end(Code::InvalidArgument);
        drop(start("Range"));
        let range = metrics.grpc.method(method("Range"));
        let counts = [&range.started, &range.received, &range.sent].map(|counter| counter.get());
        assert_eq!(counts, [3, 3, 3]);
        let codes = [Code::Ok, Code::InvalidArgument, Code::Cancelled];
        assert_eq!(codes.map(|code| range.handled(code as usize)), [1, 1, 1]);
        start("RangeStream").end(Code::InvalidArgument);
        let stream = metrics.grpc.method(method("RangeStream"));
        assert_eq!((stream.started.get(), stream.sent.get()), (1, 0));
    }

    #[test]
    fn only_calls_with_an_end_are_open() {
        let metrics = Arc::new(Metrics::new(&METHODS, false));
        let open_calls = Arc::new(());
        for (name, expected) in [("Put", true), ("RangeStream", true), ("Watch", false)] {
            let call = start(&metrics, name, &open_calls);
            assert_eq!(Arc::strong_count(&open_calls) > 1, expected, "{name}");
            drop(call);
            assert_eq!(Arc::strong_count(&open_calls), 1, "{name}");
        }
    }
}
