//! The record of a call, and the body of its reply, which counts messages and bytes and ends streams at their deadline.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::{BufMut as _, Bytes};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, Response};
use http_body::{Body, Frame, SizeHint};
use http_body_util::Full;
use quorate_logic::watch::PREFIX_LEN;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::{Code, Status};

use super::wire::respell_status;
use crate::api::context::Context as ApiContext;
use crate::api::errors::{Refusal, reply_beyond_budget};
use crate::api::methods::METHODS;
use crate::api::{CallDetails, Finished};
use crate::load::{Counts, Measure};
use crate::net::{Account, CallMemory, Flow, Outflow};
use crate::telemetry::stages::{Stage, Stopwatch};
use crate::telemetry::{MethodKind, MethodMetrics, Metrics, RequestSpan};

/// Finds the messages in a body, whose bytes may arrive in pieces of any size.
#[derive(Clone, Copy, Default)]
pub(super) struct Framing {
    prefix: [u8; PREFIX_LEN],
    prefix_len: usize,
    /// Bytes of the current message that have not arrived.
    pub(super) missing_bytes: usize,
}

/// The messages that began in a piece, and the bytes of messages in it.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Counted {
    pub(super) messages: u64,
    pub(super) bytes: u64,
}

impl Framing {
    /// Takes the next piece of the body.
    ///
    /// # Errors
    /// A message is longer than `len_max`. Clients show the text of this error.
    pub(super) fn take(&mut self, mut data: &[u8], len_max: usize) -> Result<Counted, Status> {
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

    /// Takes the bytes of `data` up to the end of the current or next message, and returns their number.
    pub(super) fn take_within_message(&mut self, data: &[u8]) -> usize {
        let mut prefix_bytes = 0;
        if self.missing_bytes == 0 {
            prefix_bytes = (PREFIX_LEN - self.prefix_len).min(data.len());
            self.take(&data[..prefix_bytes], usize::MAX).expect("no length exceeds this limit");
        }
        let message_bytes = self.missing_bytes.min(data.len() - prefix_bytes);
        self.missing_bytes -= message_bytes;
        prefix_bytes + message_bytes
    }

    pub(super) fn is_between_messages(&self) -> bool {
        self.missing_bytes == 0 && self.prefix_len == 0
    }

    /// Returns the bytes of an incomplete message that have arrived, with its prefix.
    pub(super) fn arrived_bytes(&self) -> usize {
        let [_, len @ ..] = self.prefix;
        match self.missing_bytes {
            0 => self.prefix_len,
            missing_bytes => PREFIX_LEN + u32::from_be_bytes(len) as usize - missing_bytes,
        }
    }
}

pub(super) fn too_long(len: usize, len_max: usize) -> Status {
    let text = format!("grpc: received message larger than max ({len} vs. {len_max})");
    Status::resource_exhausted(text)
}

pub(super) fn cut_short() -> Status {
    Status::unknown("the request ended within a message")
}

/// Records one call in the metrics and in the load: at its start, and when it ends or is dropped.
///
/// As in etcd, a unary call counts as one message received and one sent, even if it fails. The messages of a
/// stream are counted when they pass.
pub(super) struct CallRecord {
    pub(super) metrics: Arc<Metrics>,
    pub(super) method: usize,
    pub(super) timing: Timing,
    has_ended: bool,
    sent: Framing,
    sent_bytes: u64,
    pub(super) account: Account,
    pub(super) memory: CallMemory,
    pub(super) details: CallDetails,
    /// The member whose load includes the call.
    pub(super) context: Option<ApiContext>,
}

/// The time of a call, for its log line and its trace.
pub(super) struct Timing {
    started: Instant,
    slow: Duration,
    pub(super) stopwatch: Stopwatch,
    span: Option<RequestSpan>,
}

impl CallRecord {
    pub(super) fn start(
        metrics: &Arc<Metrics>,
        method: usize,
        slow: Duration,
        account: Account,
        memory: CallMemory,
    ) -> Self {
        let counters = metrics.grpc.method(method);
        counters.started.inc();
        if is_unary(method) {
            counters.received.inc();
            memory.mark_unary();
        }
        let started = Instant::now();
        let stopwatch = Stopwatch::start(Stage::Request, started);
        Self {
            metrics: Arc::clone(metrics),
            method,
            timing: Timing { started, slow, stopwatch, span: None },
            has_ended: false,
            sent: Framing::default(),
            sent_bytes: 0,
            details: CallDetails::default(),
            context: None,
            memory,
            account,
        }
    }

    /// Starts the span of the call, if it is sampled.
    pub(super) fn trace(&mut self, path: &str, headers: &HeaderMap) {
        self.timing.span = RequestSpan::of_call(path, headers, &self.timing.stopwatch);
    }

    fn counters(&self) -> &MethodMetrics {
        self.metrics.grpc.method(self.method)
    }

    /// Clients lose a status within a message, and would take the refusal of a write's reply for that of the write.
    fn may_refuse_reply(&self) -> bool {
        let may_have_written = matches!(METHODS[self.method].1, "Put" | "Txn" | "DeleteRange");
        is_unary(self.method) && self.sent.is_between_messages() && !may_have_written
    }

    fn sent(&mut self, data: &[u8]) {
        let Ok(counted) = self.sent.take(data, usize::MAX) else { return };
        self.metrics.grpc.sent_bytes.inc_by(counted.bytes);
        self.sent_bytes += counted.bytes;
        if !is_unary(self.method) {
            self.counters().sent.inc_by(counted.messages);
        }
        // The other methods count their rows and events themselves.
        if matches!(METHODS[self.method].1, "RangeStream" | "Snapshot") {
            self.count_load(Instant::now(), Counts::of(Measure::ReadBytes, counted.bytes));
        }
    }

    fn count_load(&self, at: Instant, counts: Counts) {
        if let Some(context) = self.context.as_ref().filter(|_| !counts.is_zero()) {
            self.details.count_load(context, &self.account, at, counts);
        }
    }

    /// Returns the load of a call that has ended, without its bytes.
    fn outcome(&self, code: Code, elapsed: Duration) -> Counts {
        let kind = METHODS[self.method].2;
        let is_unary = kind == MethodKind::Unary;
        // A client ends a stream by cancelling it. It cancels a unary call because it has waited too long.
        let is_error = code != Code::Ok && (is_unary || code != Code::Cancelled);
        // A stream of requests counts each of them itself.
        Counts::of(Measure::Requests, (kind != MethodKind::BidiStream).into())
            .with(Measure::Errors, is_error.into())
            .with(Measure::SlowRequests, (is_unary && elapsed > self.timing.slow).into())
    }

    fn end(&mut self, code: Code) {
        if std::mem::replace(&mut self.has_ended, true) {
            return;
        }
        let ended = Instant::now();
        let elapsed = ended - self.timing.started;
        self.count_load(ended, self.outcome(code, elapsed));
        let counters = self.counters();
        counters.ended(code as usize, elapsed.as_secs_f64());
        if is_unary(self.method) {
            counters.sent.inc();
        }
        let is_slow = is_request(self.method) && elapsed > self.timing.slow;
        if !is_slow && self.timing.span.is_none() {
            return;
        }
        let (service, method, _) = METHODS[self.method];
        let (user, subject) = self.details.user_and_subject();
        let finished = Finished {
            service,
            method,
            code,
            elapsed,
            times: self.timing.stopwatch.stop(ended),
            subject,
            user,
            account: &self.account,
            response_bytes: Some(self.sent_bytes),
        };
        finished.report(is_slow, self.timing.span.take());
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

/// Returns whether a call is one request with one result, which a client waits for.
fn is_request(method: usize) -> bool {
    is_unary(method) || METHODS[method].1 == "RangeStream"
}

fn flow_of(method: usize) -> Flow {
    match METHODS[method] {
        (_, _, MethodKind::Unary) => Flow::Unary,
        (_, "LeaseKeepAlive", _) => Flow::Replies,
        (_, "Snapshot", _) => Flow::Download,
        _ => Flow::Stream,
    }
}

/// The body of a reply: a status page, JSON, or the messages and trailers of a recorded call.
pub struct ReplyBody {
    inner: tonic::body::Body,
    call: Option<CallRecord>,
    /// `None` if the gateway passes the pieces on, and for a page until it is [counted](ReplyBody::counted).
    outflow: Option<Outflow>,
    /// The whole body, if no account counts it yet.
    uncounted: Option<Bytes>,
}

impl ReplyBody {
    pub(crate) fn page(text: String) -> Self {
        Self::whole(text.into())
    }

    pub(super) fn whole(text: Bytes) -> Self {
        let inner = tonic::body::Body::new(Full::new(text.clone()));
        Self { uncounted: Some(text), ..Self::unrecorded(inner) }
    }

    /// Puts a page on `account` until it is sent. Other bodies count their pieces themselves.
    pub(crate) fn counted(self, account: &Account) -> Self {
        let Some(text) = self.uncounted.clone().filter(|text| !text.is_empty()) else {
            return self;
        };
        let mut outflow = Outflow::new(account.hold_call(), Flow::Unary, true);
        outflow.push(text);
        Self { outflow: Some(outflow), ..Self::unrecorded(tonic::body::Body::empty()) }
    }

    pub(super) fn unrecorded(inner: tonic::body::Body) -> Self {
        Self { inner, call: None, outflow: None, uncounted: None }
    }

    /// Returns the memory of the call, unless the request was refused before it became one.
    pub(super) fn memory(&self) -> Option<CallMemory> {
        self.call.as_ref().map(|call| call.memory.clone())
    }

    /// Wraps the reply to a call. Without messages the status is in the headers already.
    pub(super) fn of_call(
        mut reply: Response<tonic::body::Body>,
        mut call: CallRecord,
    ) -> Response<Self> {
        if let Some(code) = code_in(reply.headers()) {
            call.end(code);
            respell_status(reply.headers_mut());
        }
        let is_endless = !is_request(call.method) && METHODS[call.method].1 != "Snapshot";
        if let Some(span) = call.timing.span.take_if(|_| is_endless) {
            span.end_at_opening(&call.timing.stopwatch);
        }
        let outflow = (!call.memory.is_translated())
            .then(|| Outflow::new(call.memory.clone(), flow_of(call.method), true));
        reply.map(|inner| Self { inner, call: Some(call), outflow, uncounted: None })
    }

    /// Returns how the reply to the call produces its pieces.
    pub(super) fn flow(&self) -> Flow {
        self.call.as_ref().map_or(Flow::Unary, |call| flow_of(call.method))
    }

    /// Wraps the refusal of a request that is not recorded, because it is not a call.
    pub(super) fn refusal(status: Status) -> Response<Self> {
        let mut reply = status.into_http();
        respell_status(reply.headers_mut());
        reply.map(Self::unrecorded)
    }
}

fn code_in(headers: &HeaderMap) -> Option<Code> {
    headers.get(Status::GRPC_STATUS).map(|value| Code::from_bytes(value.as_bytes()))
}

impl ReplyBody {
    /// Returns the next frame of the service, and records it.
    fn poll_inner(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Self { inner, call, .. } = self;
        let mut poll = || Pin::new(&mut *inner).poll_frame(cx);
        let Some(call) = call else { return poll() };
        let mut frame = ready!(call.memory.sync_scope(poll));
        if call.may_refuse_reply()
            && let Some(Ok(piece)) = &frame
            && let Some(bytes) = piece.data_ref().map(Bytes::len)
            && call.memory.reservation().is_none()
            && !call.account.has_room(bytes)
        {
            // The budget would close the connection, and the client would try again.
            *inner = tonic::body::Body::empty();
            frame = Some(Ok(trailers(&reply_beyond_budget(bytes))));
        }
        match &mut frame {
            Some(Ok(frame)) => {
                if let Some(data) = frame.data_ref() {
                    call.sent(data);
                    // From here on, the piece counts instead of its rows.
                    call.memory.replace(data.len(), 0);
                }
                if let Some(trailers) = frame.trailers_mut()
                    && let Some(code) = code_in(trailers)
                {
                    call.end(code);
                    respell_status(trailers);
                }
            }
            Some(Err(status)) => call.end(status.code()),
            None => call.end(Code::Ok),
        }
        Poll::Ready(frame)
    }

    fn unsent_bytes(&self) -> usize {
        self.outflow.as_ref().map_or(0, Outflow::unsent_bytes)
    }
}

impl Body for ReplyBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        loop {
            if let Some(outflow) = &mut self.outflow
                && let Some(slice) = ready!(outflow.poll_slice(cx))
            {
                return Poll::Ready(Some(Ok(Frame::data(slice))));
            }
            let frame = ready!(self.poll_inner(cx));
            let Some(outflow) = &mut self.outflow else { return Poll::Ready(frame) };
            match frame.map(|frame| frame.map(Frame::into_data)) {
                Some(Ok(Ok(piece))) => outflow.push(piece),
                Some(Ok(Err(trailers))) => return Poll::Ready(Some(Ok(trailers))),
                Some(Err(status)) => return Poll::Ready(Some(Err(status))),
                None => return Poll::Ready(None),
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.unsent_bytes() == 0 && self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint() + SizeHint::with_exact(self.unsent_bytes() as u64)
    }
}

/// Returns a message with its prefix.
pub(super) fn encode(message: &impl prost::Message) -> Bytes {
    let len = message.encoded_len();
    let mut encoded = Vec::with_capacity(PREFIX_LEN + len);
    encoded.put_u8(0);
    encoded.put_u32(u32::try_from(len).expect("a message has at most one large row"));
    message.encode_raw(&mut encoded);
    encoded.into()
}

/// Returns a response with the messages and the trailers of `body`.
pub(super) fn response(body: tonic::body::Body) -> Response<tonic::body::Body> {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response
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
    /// Set if the stream finishes its current message first.
    sent: Option<Framing>,
}

/// Ends a stream of messages with `refusal` as soon as `end` is ready: at a deadline, or when the leader is lost.
pub(super) fn until(
    inner: tonic::body::Body,
    end: impl Future<Output = ()> + Send + 'static,
    refusal: Refusal,
) -> tonic::body::Body {
    tonic::body::Body::new(Until { inner: Some(inner), end: Box::pin(end), refusal, sent: None })
}

/// As [`until`], but ends only between two messages, because clients lose a status within a message.
pub(super) fn until_boundary(
    inner: tonic::body::Body,
    end: impl Future<Output = ()> + Send + 'static,
    refusal: Refusal,
) -> tonic::body::Body {
    let sent = Some(Framing::default());
    tonic::body::Body::new(Until { inner: Some(inner), end: Box::pin(end), refusal, sent })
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
        let may_end = this.sent.is_none_or(|sent| sent.is_between_messages());
        if may_end && this.end.as_mut().poll(cx).is_ready() {
            this.inner = None;
            return Poll::Ready(Some(Ok(trailers(&this.refusal.into()))));
        }
        let frame = ready!(Pin::new(inner).poll_frame(cx));
        if let Some(sent) = &mut this.sent
            && let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
        {
            sent.take(data, usize::MAX)?;
        }
        Poll::Ready(frame)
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

    fn start(metrics: &Arc<Metrics>, name: &str) -> CallRecord {
        let memory = CallMemory::default();
        CallRecord::start(metrics, method(name), Duration::MAX, memory.account(), memory)
    }

    #[test]
    fn unary_calls_count_one_message_each_way() {
        let metrics = Arc::new(Metrics::new(METHODS, false));
        let start = |name| start(&metrics, name);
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
}
