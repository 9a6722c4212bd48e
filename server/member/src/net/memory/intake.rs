//! Puts the memory of hyper and h2 on the account of a connection, from the socket to the service.
//!
//! ```text
//! socket -> Metered -> hyper -> Intake::admit -> service -> CountedBody
//!           adds bytes          the request counts itself   frees frames as it reads them
//! ```
//!
//! The `meter` sees which frames arrive, but not which ones h2 discards, as after a reset. So each body reports whether
//! it may have frames to read. Once no body has any, the estimate of unread frames starts again from zero.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker, ready};

use bytes::Bytes;
use http::{HeaderValue, Request, Uri};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::account::{Account, Held};
use super::call::CallMemory;
use super::meter::{FIELD_BYTES, Meter};

/// The memory of a connection that has sent nothing.
const SILENT_BYTES: usize = 4 << 10;
/// The memory of a connection with hyper's state and smallest buffers.
const CONNECTION_BYTES: usize = 24 << 10;
/// The memory that TLS adds to a connection.
const TLS_BYTES: usize = 12 << 10;
/// The write buffers of hyper, `outbox` and TLS while the socket is full.
const BLOCKED_BYTES: usize = 144 << 10;
/// The account changes in steps of this size, so that a small request does not take the budget's lock.
const STEP_BYTES: usize = 8 << 10;
/// After so many bytes, the requests of a connection run before it reads more. So a burst is not all in memory at once.
const ROUND_BYTES_MAX: usize = 512 << 10;
/// The same while the connection sends the events that it owes. A poll sends at least 64 KiB of them.
const OWING_ROUND_BYTES_MAX: usize = 16 << 10;
/// The memory of a call includes a head of this size.
const USUAL_HEAD_BYTES: usize = 4 << 10;

/// The count of one connection. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Intake(Arc<Mutex<State>>);

struct State {
    account: Account,
    held: Held,
    meter: Meter,
    /// The memory that does not depend on the requests.
    base_bytes: usize,
    is_write_blocked: bool,
    /// The bytes that hyper has read in this poll of the connection.
    round_bytes: usize,
    round_bytes_max: usize,
    /// The last read in this poll of the connection has found the socket empty.
    has_round_drained: bool,
    /// `has_round_drained` at the end of the last poll.
    is_drained: bool,
    received_bytes: u64,
    /// `received_bytes` at the last [`Account::note_received`].
    reported_bytes: u64,
    /// The bodies that may have frames to read.
    lagging_bodies: usize,
    is_exempt: bool,
}

/// A connection whose bytes count before hyper reads them.
pub(crate) struct Metered<S> {
    stream: S,
    intake: Intake,
}

/// The body of a request, without its trailers.
pub struct CountedBody {
    body: Incoming,
    reader: Arc<Reader>,
    /// Counts the request from its arrival.
    pub memory: CallMemory,
}

/// The waker of a body. It notices new frames even if the woken task does not read them.
struct Reader {
    intake: Intake,
    state: Mutex<ReaderState>,
}

#[derive(Default)]
struct ReaderState {
    task: Option<Waker>,
    is_lagging: bool,
}

impl Intake {
    /// Returns the bytes that the connection has sent and received.
    pub(crate) fn traffic_bytes(&self) -> u64 {
        let state = self.0.lock();
        state.received_bytes + state.account.sent_bytes()
    }

    pub(crate) fn new(account: &Account, is_tls: bool) -> Self {
        let tls_bytes = if is_tls { TLS_BYTES } else { 0 };
        Self(Arc::new(Mutex::new(State {
            account: account.clone(),
            held: account.hold_bytes(SILENT_BYTES + tls_bytes),
            meter: Meter::default(),
            base_bytes: CONNECTION_BYTES + tls_bytes,
            is_write_blocked: false,
            round_bytes: 0,
            round_bytes_max: ROUND_BYTES_MAX,
            has_round_drained: false,
            is_drained: false,
            received_bytes: 0,
            reported_bytes: 0,
            lagging_bodies: 0,
            is_exempt: false,
        })))
    }

    pub(crate) fn meter<S>(&self, stream: S) -> Metered<S> {
        Metered { stream, intake: self.clone() }
    }

    pub(crate) fn received_bytes(&self) -> u64 {
        self.0.lock().received_bytes
    }

    /// Returns whether the connection has read all bytes, and waits for more. If not, bytes can pile up in the socket
    /// without waking the connection's task.
    pub(in crate::net) fn is_drained(&self) -> bool {
        self.0.lock().is_drained
    }

    /// Ends the count, and takes the connection out of its budget.
    pub(crate) fn exempt(&self) {
        let mut state = self.0.lock();
        state.is_exempt = true;
        state.account.exempt();
    }

    /// Runs the future that reads the [`Metered`] stream.
    pub(crate) async fn serve<T>(&self, connection: impl Future<Output = T>) -> T {
        let mut connection = pin!(connection);
        let account = self.0.lock().account.clone();
        let polls = account.debtor().count_polls();
        poll_fn(|cx| {
            let end = connection.as_mut().poll(cx);
            let mut state = self.0.lock();
            let has_more_to_read = state.round_bytes > 0 && !state.has_round_drained;
            let owes_events = polls.note(has_more_to_read, cx);
            state.round_bytes_max =
                if owes_events { OWING_ROUND_BYTES_MAX } else { ROUND_BYTES_MAX };
            state.round_bytes = 0;
            state.is_drained = std::mem::take(&mut state.has_round_drained);
            // hyper waits only once it has passed on all requests.
            state.meter.heads_passed();
            state.release();
            end
        })
        .await
    }

    /// Counts a request that hyper passes on. Keep the [`Held`] for as long as the request's head.
    pub(crate) fn admit(&self, mut request: Request<Incoming>) -> (Request<CountedBody>, Held) {
        let head_bytes = head_bytes(&request);
        let mut state = self.0.lock();
        state.meter.head_passed(head_bytes);
        state.update();
        let account = state.account.clone();
        let has_long_buffers = state.meter.has_long_buffers();
        drop(state);
        let head = account.hold_bytes(head_bytes.saturating_sub(USUAL_HEAD_BYTES));
        if has_long_buffers && !account.is_evicted() {
            copy_head(&mut request);
        }
        let request = request.map(|body| CountedBody::new(body, self.clone(), account.hold_call()));
        (request, head)
    }
}

fn head_bytes<B>(request: &Request<B>) -> usize {
    let headers = request.headers().iter();
    let header_bytes: usize =
        headers.map(|(name, value)| FIELD_BYTES + name.as_str().len() + value.len()).sum();
    let uri = request.uri();
    let path_bytes = uri.path_and_query().map_or(0, |path| path.as_str().len());
    let host_bytes = uri.authority().map_or(0, |host| host.as_str().len());
    header_bytes + path_bytes + host_bytes + request.method().as_str().len()
}

/// Frees the read buffer, to which the values of a head refer.
fn copy_head<B>(request: &mut Request<B>) {
    for value in request.headers_mut().values_mut() {
        if let Ok(copy) = HeaderValue::from_bytes(value.as_bytes()) {
            *value = copy;
        }
    }
    if let Ok(copy) = Uri::try_from(request.uri().to_string()) {
        *request.uri_mut() = copy;
    }
}

impl State {
    /// Frees the memory of all frames, if no body lags.
    fn release(&mut self) {
        if self.lagging_bodies == 0 {
            self.meter.all_read();
        }
        self.update();
    }

    fn update(&mut self) {
        let blocked_bytes = if self.is_write_blocked { BLOCKED_BYTES } else { 0 };
        let metered_bytes = self.meter.bytes() / STEP_BYTES * STEP_BYTES;
        self.held.set_buffers(self.base_bytes + metered_bytes, blocked_bytes);
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Metered<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { stream, intake } = &mut *self;
        let mut state = intake.0.lock();
        if state.round_bytes >= state.round_bytes_max {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let before = buf.filled().len();
        let read = Pin::new(stream).poll_read(cx, buf);
        state.has_round_drained = read.is_pending();
        ready!(read)?;
        let bytes = &buf.filled()[before..];
        state.received_bytes += bytes.len() as u64;
        if state.is_exempt {
            return Poll::Ready(Ok(()));
        }
        state.round_bytes += bytes.len();
        let unreported_bytes = (state.received_bytes - state.reported_bytes) as usize;
        if unreported_bytes >= STEP_BYTES {
            state.reported_bytes = state.received_bytes;
            state.account.note_received(unreported_bytes);
        }
        state.meter.received(bytes);
        state.update();
        if state.account.is_evicted() {
            // hyper must not decode the bytes. The eviction has woken the task, which now drops the connection.
            buf.set_filled(before);
            return Poll::Pending;
        }
        Poll::Ready(Ok(()))
    }
}

impl<S> Metered<S> {
    pub(in crate::net) fn get_ref(&self) -> &S {
        &self.stream
    }

    fn note_write(&self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        let mut state = self.intake.0.lock();
        if let Poll::Ready(Ok(bytes)) = written {
            state.account.note_sent(bytes);
        }
        state.meter.responded();
        state.is_write_blocked = written.is_pending();
        written
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Metered<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, data);
        self.note_write(written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

impl Reader {
    fn set_lagging(&self, reader: &mut ReaderState, is_lagging: bool) {
        if std::mem::replace(&mut reader.is_lagging, is_lagging) == is_lagging {
            return;
        }
        let mut state = self.intake.0.lock();
        if is_lagging {
            state.lagging_bodies += 1;
        } else {
            state.lagging_bodies -= 1;
            state.release();
        }
    }

    fn end(&self) {
        let mut reader = self.state.lock();
        reader.task = None;
        self.set_lagging(&mut reader, false);
    }
}

impl Wake for Reader {
    fn wake(self: Arc<Self>) {
        let mut reader = self.state.lock();
        if let Some(task) = reader.task.take() {
            self.set_lagging(&mut reader, true);
            task.wake();
        }
    }
}

impl CountedBody {
    fn new(body: Incoming, intake: Intake, memory: CallMemory) -> Self {
        let reader = Arc::new(Reader { intake, state: Mutex::default() });
        reader.set_lagging(&mut reader.state.lock(), !body.is_end_stream());
        Self { body, reader, memory }
    }
}

impl Body for CountedBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let Self { body, reader, .. } = &mut *self;
        reader.state.lock().task = Some(cx.waker().clone());
        let waker = Waker::from(Arc::clone(reader));
        match Pin::new(body).poll_frame(&mut Context::from_waker(&waker)) {
            Poll::Pending => {
                let mut state = reader.state.lock();
                let was_woken = state.task.is_none();
                reader.set_lagging(&mut state, was_woken);
                Poll::Pending
            }
            Poll::Ready(Some(Ok(frame))) if frame.is_data() => {
                reader.set_lagging(&mut reader.state.lock(), true);
                if frame.data_ref().is_some_and(|data| !data.is_empty()) {
                    let mut state = reader.intake.0.lock();
                    state.meter.frame_read();
                    state.update();
                }
                Poll::Ready(Some(Ok(frame)))
            }
            // No service reads trailers, but tonic would keep them.
            Poll::Ready(end) => {
                reader.end();
                Poll::Ready(end.filter(Result::is_err))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for CountedBody {
    fn drop(&mut self) {
        self.reader.end();
    }
}
