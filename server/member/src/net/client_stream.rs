//! The bytes of a client connection, before hyper reads them.
//!
//! Incoming bytes pass `frames`, and outgoing bytes of HTTP/2 pass `outbox`. Both pass `window`.
//!
//! **A client that writes is slowed by its window, and a connection is left unread only as a last resort.** `backpressure`
//! has the rule. Without it, a client that only writes would fill the memory with replies or requests.
//!
//! # Reading while the socket is full
//!
//! A client may stop reading until it can write: gRPC for Go does so once 100 finished calls wait behind its blocked
//! writer. So the member must read on. But h2 stops reading while it cannot write the answer to a ping or to new settings:
//!
//! - The client's pings bypass h2, because gRPC for Go sends them all the time.
//! - Settings are rare, and h2 must see them. The outbox then takes the frame that is in the way of the answer.
//!
//! # Probes of HTTP/2
//!
//! `presence` probes a paused connection with pings. The client owes a reply to each, but cannot send it, because the
//! member does not read. A client stops reading when it owes too many replies: h2 after one, and gRPC for Go after 50
//! or more. If responses then fill the socket, each side waits for the other to read. Two rules prevent that deadlock:
//!
//! - Each probe is only one byte of a ping, and at most [`UNANSWERED_PINGS_MAX`] pings have no reply.
//! - While a ping has no reply, a full socket does not stop the reading, for at most [`PING_REPLY_BYTES_MAX`].

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use super::bandwidth_pings::{BANDWIDTH_PONG, BandwidthPings};
use super::frames::{CONTROL_BYTES_MAX, Control, Frames, PROBE_PING};
use super::outbox::Outbox;
use super::window::{Outgoing, Window};
use super::{Account, Held};

/// The most bytes that [`Sender::poll_half_close`] reads. During an upload, hyper gets the whole body in such pieces.
const READ_AHEAD_BYTES: usize = 16 << 10;

/// Each response of HTTP/1 begins with these bytes, whatever its status and version.
const RESPONSE_PREFIX: &[u8] = b"HTTP/1.";

/// The member probes a connection for half a minute with this number of pings.
const UNANSWERED_PINGS_MAX: usize = 32;
/// Once the member has read so many bytes after a ping, the client's socket has had room for the reply.
const PING_REPLY_BYTES_MAX: usize = 8 << 20;
/// The memory of a stream in h2 whose call has ended, with a short refusal.
const ENDED_STREAM_BYTES: usize = 2 << 10;

/// A connection to a client.
pub(crate) struct ClientStream<S>(Arc<Mutex<State<S>>>);

/// Sends the bytes that a [`ClientStream`] has collected. Both belong to one task.
pub(crate) struct Sender<S>(Arc<Mutex<State<S>>>);

struct State<S> {
    stream: S,
    frames: Frames,
    window: Window,
    /// Counts the memory that reading on has added to a full socket.
    held: Held,
    /// The client takes no more bytes.
    is_write_blocked: bool,
    /// The number of writes that the client has taken.
    writes: u64,
    outbox: Outbox,
    bandwidth_pings: BandwidthPings,
    /// Whether writes wait in the outbox for the [`Sender`].
    collects: bool,
    /// h2 has not read all that it can. So it writes only to make room for an answer, without which it does not read on.
    is_reading: bool,
    /// The last read has stopped at a request, because proposals wait.
    is_paused: bool,
    /// h2 has written since its last flush, so a frame may be incomplete.
    is_within_frame: bool,
    probe: Probe,
}

/// The state of the bytes with which `presence` probes a client.
struct Probe {
    written_at: Instant,
    /// The bytes of the next response of HTTP/1 that [`Sender::poll_probe`] has sent already.
    sent_ahead: usize,
    /// The bytes of an incomplete [`PROBE_PING`] that have been written.
    ping_bytes: usize,
    /// The rest of [`PING_REPLY_BYTES_MAX`].
    reply_bytes: usize,
}

impl<S: AsyncRead + AsyncWrite + Unpin> ClientStream<S> {
    pub(crate) fn new(stream: S, account: &Account) -> Self {
        Self(Arc::new(Mutex::new(State {
            stream,
            frames: Frames::default(),
            window: Window::new(account.backpressure().limits.window_bytes),
            held: account.hold_bytes(0),
            is_write_blocked: false,
            writes: 0,
            outbox: Outbox::default(),
            bandwidth_pings: BandwidthPings::default(),
            collects: false,
            is_reading: true,
            is_paused: false,
            is_within_frame: false,
            probe: Probe {
                written_at: Instant::now(),
                sent_ahead: 0,
                ping_bytes: 0,
                reply_bytes: 0,
            },
        })))
    }

    /// Waits until the first bytes show the protocol, and keeps them for the reader. Returns `None` if the client left.
    pub(crate) async fn is_http2(&mut self) -> Option<bool> {
        poll_fn(|cx| {
            let (State { stream, frames, .. }, mut first) = (&mut *self.0.lock(), [0; 64]);
            while !frames.is_ready() {
                let mut first = ReadBuf::new(&mut first);
                let read = ready!(Pin::new(&mut *stream).poll_read(cx, &mut first));
                if read.is_err() || first.filled().is_empty() {
                    return Poll::Ready(None);
                }
                frames.push(first.filled());
            }
            Poll::Ready(Some(frames.is_http2()))
        })
        .await
    }

    /// Returns a second handle of the connection, which keeps the socket open after hyper has dropped the first.
    pub(super) fn share(&self) -> Self {
        Self(Arc::clone(&self.0))
    }

    pub(super) fn inspect<T>(&self, look: impl FnOnce(&S) -> T) -> T {
        look(&self.0.lock().stream)
    }

    pub(super) fn is_write_blocked(&self) -> bool {
        self.0.lock().is_write_blocked
    }

    /// Begins to collect the writes of HTTP/2. The connection must then run within [`Sender::serve`].
    pub(crate) fn sender(&self) -> Sender<S> {
        let mut state = self.0.lock();
        state.collects = state.frames.is_http2();
        Sender(Arc::clone(&self.0))
    }
}

impl<S: AsyncWrite + Unpin> Sender<S> {
    pub(super) fn inspect<T>(&self, look: impl FnOnce(&S) -> T) -> T {
        look(&self.0.lock().stream)
    }

    pub(super) fn is_http2(&self) -> bool {
        self.0.lock().collects
    }

    /// Returns whether the member leaves a request of HTTP/2 unread, because proposals wait.
    pub(super) fn is_paused(&self) -> bool {
        self.0.lock().is_paused
    }

    /// Returns whether a client of HTTP/1 has sent bytes that hyper has not asked for, such as its next request.
    pub(crate) fn has_read_ahead(&self) -> bool {
        let mut state = self.0.lock();
        !state.collects && !state.is_write_blocked && state.frames.is_ready()
    }

    /// Returns the number of writes that the client has taken.
    pub(crate) fn writes(&self) -> u64 {
        self.0.lock().writes
    }

    /// Sends the next byte of a ping, if nothing has been written for `silence`. h2's next write completes the ping.
    ///
    /// # Errors
    /// If the connection is broken.
    pub(super) fn probe_http2(&self, silence: Duration, cx: &mut Context<'_>) -> io::Result<()> {
        let mut state = self.0.lock();
        let is_writing = state.is_write_blocked || state.is_within_frame;
        let may_ping = state.frames.unanswered_pings < UNANSWERED_PINGS_MAX;
        if is_writing || !may_ping || state.probe.written_at.elapsed() < silence {
            return Ok(());
        }
        let end = state.probe.ping_bytes + 1;
        state.write_ping_up_to(end);
        match state.flush(cx) {
            Poll::Ready(flushed) => flushed,
            // `Sender::serve` sends the byte once the socket has room.
            Poll::Pending => Ok(()),
        }
    }

    /// Runs `connection`, and sends its bytes whenever it has nothing more to write. So no reply waits for a later one.
    ///
    /// # Errors
    /// If a write fails. The connection has ended.
    pub(crate) async fn serve<T>(self, connection: impl Future<Output = T>) -> io::Result<T> {
        let mut connection = pin!(connection);
        poll_fn(|cx| {
            let end = connection.as_mut().poll(cx);
            let mut state = self.0.lock();
            if !state.collects {
                return end.map(Ok);
            }
            // If the socket is full, it wakes this task later.
            let flushed = state.flush(cx);
            state.end_poll(cx);
            match flushed {
                Poll::Ready(Err(error)) if end.is_pending() => Poll::Ready(Err(error)),
                _ => end.map(Ok),
            }
        })
        .await
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Sender<S> {
    /// Discards the bytes of an HTTP/2 client until it closes its side. Call this after the end of the connection.
    ///
    /// The client acknowledges data while it reads. A closed socket would answer with a reset, and lose its unsent bytes.
    pub(crate) async fn linger(self) {
        poll_fn(|cx| {
            let state = &mut *self.0.lock();
            if !state.collects {
                return Poll::Ready(());
            }
            let mut discarded = [0; 1024];
            loop {
                let mut discarded = ReadBuf::new(&mut discarded);
                let read = ready!(Pin::new(&mut state.stream).poll_read(cx, &mut discarded));
                if read.is_err() || discarded.filled().is_empty() {
                    return Poll::Ready(());
                }
            }
        })
        .await;
    }

    /// Returns the number of writes so far, once a client of HTTP/1 sends no more and has taken all written bytes.
    ///
    /// Poll it after the connection, in the same task. It reads ahead once, and keeps the bytes for hyper.
    ///
    /// # Errors
    /// If the connection is broken.
    pub(crate) fn poll_half_close(&self, cx: &mut Context<'_>) -> Poll<io::Result<u64>> {
        let state = &mut *self.0.lock();
        if state.collects || state.is_write_blocked || state.frames.is_ready() {
            return Poll::Pending;
        }
        let mut ahead = [0; READ_AHEAD_BYTES];
        let mut ahead = ReadBuf::new(&mut ahead);
        match ready!(Pin::new(&mut state.stream).poll_read(cx, &mut ahead)) {
            Ok(()) if !ahead.filled().is_empty() => {
                state.frames.push(ahead.filled());
                cx.waker().wake_by_ref();
                Poll::Pending
            }
            // TLS reports that kind if the client closes its side without an alert.
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Poll::Ready(Err(error)),
            // TLS may still hold written bytes.
            _ => Pin::new(&mut state.stream).poll_flush(cx).map_ok(|()| state.writes),
        }
    }

    /// Sends the next byte of an HTTP/1 response ahead of time, to find out whether the client has left. Call this only
    /// while hyper waits for that response, and has written all earlier ones.
    ///
    /// # Errors
    /// If the client has closed its socket, and has answered an earlier byte with a reset.
    pub(crate) fn poll_probe(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let State { stream, probe: Probe { sent_ahead, .. }, .. } = &mut *self.0.lock();
        if let Some(byte) = RESPONSE_PREFIX.get(*sent_ahead..=*sent_ahead) {
            *sent_ahead += ready!(Pin::new(&mut *stream).poll_write(cx, byte))?;
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> State<S> {
    fn write(&mut self, cx: &mut Context<'_>, data: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let written = self.outbox.write(&mut self.stream, cx, data);
        if written.is_ready() {
            self.writes += 1;
            self.probe.written_at = Instant::now();
        }
        let was_blocked = std::mem::replace(&mut self.is_write_blocked, written.is_pending());
        if was_blocked && written.is_ready() {
            // hyper reads before it writes, so a read may have been refused.
            cx.waker().wake_by_ref();
        }
        written
    }

    fn flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.outbox.is_due(cx) {
            ready!(self.write(cx, &[]))?;
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    /// Writes bytes of h2, except for its updates of the connection's window, and for the pongs that may wait.
    fn write_frames(
        &mut self,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let first = data.first().map_or(&[][..], |first| &**first);
        let is_pong = self.window.is_between_frames() && first.starts_with(BANDWIDTH_PONG);
        // h2 repeats a write that the socket has refused, and its pong must not count twice.
        if is_pong && !self.is_write_blocked && self.bandwidth_pings.withhold(Instant::now()) {
            return Poll::Ready(Ok(BANDWIDTH_PONG.len()));
        }
        let prefix;
        let data = match self.window.screen(first) {
            Outgoing::Withheld(len) => return Poll::Ready(Ok(len)),
            Outgoing::Prefix(len) => {
                prefix = [IoSlice::new(&first[..len])];
                &prefix[..]
            }
            Outgoing::All => data,
        };
        self.finish_ping();
        // A blocked write must reach the socket again, or the connection would count as blocked for ever.
        let held = (!self.is_write_blocked).then(|| self.outbox.hold(data)).flatten();
        let mut written = held.map_or_else(|| self.write(cx, data), |len| Poll::Ready(Ok(len)));
        if written.is_pending()
            && self.is_reading
            && let Some(len) = self.outbox.hold_excess(data)
        {
            written = Poll::Ready(Ok(len));
        }
        if let Poll::Ready(Ok(len)) = written {
            self.window.sent(data, len);
            self.bandwidth_pings.note_sent(len);
        }
        written
    }

    /// Writes the member's own frames. Call this only between two frames of h2.
    fn write_own_frames(&mut self, cx: &mut Context<'_>) {
        if self.outbox.is_full() {
            return;
        }
        let mut frames = std::mem::take(&mut self.frames.owed_replies);
        if self.bandwidth_pings.release(!self.outbox.is_empty(), cx) {
            frames.extend_from_slice(BANDWIDTH_PONG);
        }
        // Updates would pile up before a full socket. The next successful write wakes the task.
        if self.window.is_low() && !self.is_write_blocked {
            let request_bytes = self.held.account().backpressure().poll_request_bytes(cx);
            frames.extend(self.window.update(request_bytes).unwrap_or_default());
        }
        if !frames.is_empty() {
            self.finish_ping();
            self.outbox.append(&frames);
        }
    }

    /// Notes the end of a poll of HTTP/2, in which h2 has written all that it could.
    fn end_poll(&mut self, cx: &Context<'_>) {
        self.is_reading = true;
        if self.window.note_backlog(self.is_within_frame) {
            // The backlog has ended, and may have been the reason to refuse a read.
            cx.waker().wake_by_ref();
        }
        let stream_bytes = self.window.unanswered_streams() * ENDED_STREAM_BYTES;
        self.held.set_bytes(stream_bytes + self.outbox.excess_bytes());
        self.held.account().note_paused(self.is_paused);
    }

    /// Writes the rest of a probe, so that another frame may follow.
    fn finish_ping(&mut self) {
        if self.probe.ping_bytes > 0 {
            self.write_ping_up_to(PROBE_PING.len());
        }
    }

    fn write_ping_up_to(&mut self, end: usize) {
        self.outbox.append(&PROBE_PING[self.probe.ping_bytes..end]);
        self.probe.ping_bytes = end % PROBE_PING.len();
        if self.probe.ping_bytes == 0 {
            self.frames.unanswered_pings += 1;
            self.probe.reply_bytes = PING_REPLY_BYTES_MAX;
        }
    }
}

impl<S: AsyncRead + Unpin> State<S> {
    /// Reads as much as `backpressure` allows.
    fn read_allowed(
        &mut self,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let account = self.held.account();
        let backpressure = account.backpressure();
        let is_budget_short = || account.is_budget_short();
        let is_unbounded = !self.collects
            || self.window.is_exceeded()
            || backpressure.is_inflated()
            || backpressure.has_too_many_calls(self.window.unanswered_streams(), is_budget_short);
        let is_full = self.is_write_blocked || self.window.has_backlog();
        let awaits_ping_reply = self.frames.unanswered_pings > 0 && self.probe.reply_bytes > 0;
        if is_unbounded && is_full && !awaits_ping_reply {
            // The next successful write wakes the task.
            return Poll::Pending;
        }
        // Only HTTP/2 can have more than one write at a time.
        if self.collects && backpressure.writes_wait() && (is_unbounded || is_budget_short()) {
            // Writes need nothing more from the client, so they end, and that wakes the task.
            backpressure.poll_request_bytes(cx);
            return self.read_control(cx, buf);
        }
        self.read(cx, buf)
    }

    fn read(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { stream, frames, .. } = self;
        while !frames.is_ready() {
            let before = buf.filled().len();
            ready!(Pin::new(&mut *stream).poll_read(cx, buf))?;
            if buf.filled().len() == before {
                return Poll::Ready(Ok(()));
            }
            let passed = frames.pass(&buf.filled()[before..]);
            buf.set_filled(before + passed);
            if passed > 0 {
                return Poll::Ready(Ok(()));
            }
        }
        frames.take(buf);
        Poll::Ready(Ok(()))
    }

    /// Reads only the frames before the next request. They take no memory, and may cancel the proposals that wait.
    fn read_control(
        &mut self,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            match self.frames.take_control(buf) {
                Control::Taken => return Poll::Ready(Ok(())),
                Control::Absent => {
                    self.is_paused = true;
                    return Poll::Pending;
                }
                Control::Incomplete => {
                    let mut ahead = [0; CONTROL_BYTES_MAX];
                    let mut ahead = ReadBuf::new(&mut ahead);
                    ready!(Pin::new(&mut self.stream).poll_read(cx, &mut ahead))?;
                    if ahead.filled().is_empty() {
                        return Poll::Ready(Ok(()));
                    }
                    self.frames.push(ahead.filled());
                }
            }
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ClientStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut state = self.0.lock();
        state.is_paused = false;
        state.frames.answers_pings = state.collects && state.is_write_blocked;
        let before = buf.filled().len();
        let read = state.read_allowed(cx, buf);
        let bytes = &buf.filled()[before..];
        state.probe.reply_bytes = state.probe.reply_bytes.saturating_sub(bytes.len());
        state.is_reading = read.is_ready();
        if state.collects {
            state.window.received(bytes);
        }
        read
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for ClientStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(data)])
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.lock();
        // h2 flushes after each frame.
        state.is_within_frame = false;
        if !state.collects {
            return state.flush(cx);
        }
        state.write_own_frames(cx);
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.lock();
        ready!(state.write(cx, &[]))?;
        Pin::new(&mut state.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.0.lock();
        if state.probe.sent_ahead > 0 {
            let skipped = state.probe.sent_ahead.min(data.iter().map(|part| part.len()).sum());
            state.probe.sent_ahead -= skipped;
            return Poll::Ready(Ok(skipped));
        }
        state.is_within_frame = true;
        if state.collects { state.write_frames(cx, data) } else { state.write(cx, data) }
    }

    fn is_write_vectored(&self) -> bool {
        self.0.lock().stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};

    use super::*;
    use crate::net::bandwidth_pings::tests::after_pong;
    use crate::net::outbox::PONG_HEAD;

    /// h2 sends each value in Huffman code.
    #[tokio::test]
    async fn valid_authority_stays_intact() {
        let all = "!$&'()*+,;=~_-.@abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789";
        for authority in ["demo-0.demo.svc:2379", "[::1]:2379", all] {
            let (client, server) = tokio::io::duplex(1000);
            let (mut requests, connection) = h2::client::handshake(client).await.unwrap();
            tokio::spawn(connection);
            let request = http::Request::get(format!("http://{authority}/")).body(()).unwrap();
            let _reply = requests.send_request(request, true).unwrap();
            let mut server = ClientStream::new(server, &Account::default());
            assert_eq!(server.is_http2().await, Some(true));
            let mut server = h2::server::handshake(server).await.unwrap();
            let (request, _) = server.accept().await.unwrap().unwrap();
            assert_eq!(request.uri().authority().unwrap().as_str(), authority);
        }
    }

    #[tokio::test]
    async fn requests_of_http1_wait_while_client_does_not_read() {
        let (mut client, server) = tokio::io::duplex(10);
        let mut server = ClientStream::new(server, &Account::default());
        client.write_all(b"GET /").await.unwrap();
        assert_eq!(server.read_u8().await.unwrap(), b'G');
        let mut cx = Context::from_waker(Waker::noop());
        let mut write =
            |server: &mut ClientStream<_>| Pin::new(server).poll_write(&mut cx, &[0; 10]);
        assert!(write(&mut server).is_ready() && write(&mut server).is_pending(), "ten bytes fit");
        let mut cx = Context::from_waker(Waker::noop());
        assert!(std::pin::pin!(server.read_u8()).poll(&mut cx).is_pending());
        client.read_exact(&mut [0; 10]).await.unwrap();
        server.write_all(&[0]).await.unwrap();
        assert_eq!(server.read_u8().await.unwrap(), b'E');
    }

    #[tokio::test]
    async fn read_ahead_does_not_fragment_an_upload() {
        let (mut client, server) = tokio::io::duplex(10_000);
        client.write_all(&[b'x'; 10_000]).await.unwrap();
        let mut server = ClientStream::new(server, &Account::default());
        let mut cx = Context::from_waker(Waker::noop());
        assert!(server.sender().poll_half_close(&mut cx).is_pending());
        assert_eq!(server.read(&mut [0; 10_000]).await.unwrap(), 10_000);
    }

    /// Returns a stream that collects its writes.
    async fn http2(
        socket_bytes: usize,
    ) -> (DuplexStream, ClientStream<DuplexStream>, Sender<DuplexStream>) {
        let (mut client, server) = tokio::io::duplex(socket_bytes);
        client.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
        let mut server = ClientStream::new(server, &Account::default());
        assert_eq!(server.is_http2().await, Some(true));
        let sender = server.sender();
        (client, server, sender)
    }

    fn has_bytes(client: &mut DuplexStream) -> bool {
        pin!(client.read_u8()).poll(&mut Context::from_waker(Waker::noop())).is_ready()
    }

    #[tokio::test]
    async fn writes_are_sent_once_the_connection_waits() {
        let pong = [PONG_HEAD, b"12345678"].concat();
        let (mut client, mut server, sender) = http2(100).await;
        let connection = async {
            for frames in [&[&pong[..], b"one", b"two"][..], &[&pong]] {
                for frame in frames {
                    server.write_all(frame).await.unwrap();
                    server.flush().await.unwrap();
                }
                assert!(!has_bytes(&mut client));
                let mut received = vec![0; frames.concat().len()];
                client.read_exact(&mut received).await.unwrap();
                assert_eq!(received, frames.concat());
            }
        };
        sender.serve(connection).await.unwrap();
    }

    #[tokio::test]
    async fn reply_to_ping_waits_for_other_bytes() {
        let (mut client, mut server, sender) = http2(100).await;
        server.write_all(&[PONG_HEAD, b"12345678"].concat()).await.unwrap();
        sender.serve(async {}).await.unwrap();
        assert!(!has_bytes(&mut client));
    }

    #[tokio::test]
    async fn quiet_connection_answers_ping_at_once() {
        let mut pong = [PONG_HEAD, b"12345678"].concat();
        let (mut client, mut server, sender) = http2(100).await;
        server.write_all(&pong).await.unwrap();
        sender.serve(client.read_exact(&mut pong)).await.unwrap().unwrap();
        server.write_all(&pong).await.unwrap();
        server.sender().serve(async {}).await.unwrap();
        assert!(has_bytes(&mut client));
    }

    #[tokio::test]
    async fn withheld_pong_follows_the_next_large_frame() {
        let (mut client, mut server, _sender) = http2(100_000).await;
        // No pause ends during this test.
        server.0.lock().bandwidth_pings = after_pong(Instant::now() + Duration::from_secs(3600), 0);
        // The payload of this DATA frame looks like a pong.
        let small_head = &b"\0\0\x11\0\0\0\0\0\x01"[..];
        let large_head = &b"\0\x40\0\0\0\0\0\0\x01"[..];
        let large = &[7; 0x4000][..];
        for frame in [[small_head, BANDWIDTH_PONG], [BANDWIDTH_PONG, b""], [large_head, large]] {
            for part in frame {
                server.write_all(part).await.unwrap();
            }
            server.flush().await.unwrap();
        }
        server.shutdown().await.unwrap();
        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        assert!(
            received == [small_head, BANDWIDTH_PONG, large_head, large, BANDWIDTH_PONG].concat()
        );
    }

    #[tokio::test]
    async fn probes_never_split_a_frame() {
        let (mut client, mut server, sender) = http2(100).await;
        let probe = || {
            sender.probe_http2(Duration::ZERO, &mut Context::from_waker(Waker::noop())).unwrap();
        };
        server.write_all(b"head").await.unwrap();
        probe();
        server.write_all(b"payload").await.unwrap();
        server.flush().await.unwrap();
        (0..PROBE_PING.len() + 3).for_each(|_| probe());
        server.write_all(b"next").await.unwrap();
        server.shutdown().await.unwrap();
        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, [b"headpayload", PROBE_PING, PROBE_PING, b"next"].concat());
    }

    #[tokio::test]
    async fn client_that_never_answers_gets_few_pings() {
        let (mut client, mut server, sender) = http2(10_000).await;
        let mut cx = Context::from_waker(Waker::noop());
        for _ in 0..5000 {
            sender.probe_http2(Duration::ZERO, &mut cx).unwrap();
            tokio::task::yield_now().await;
        }
        server.shutdown().await.unwrap();
        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, PROBE_PING.repeat(UNANSWERED_PINGS_MAX));
    }

    #[tokio::test]
    async fn slow_client_gets_all_bytes_in_order() {
        let (mut client, mut server, sender) = http2(1000).await;
        let frames: Vec<_> = (0..40).map(|number| vec![number; 1 << (number % 18)]).collect();
        let connection = async {
            for frame in &frames {
                server.write_all(frame).await.unwrap();
            }
            server.shutdown().await.unwrap();
        };
        let mut received = Vec::new();
        let (sent, read) =
            tokio::join!(sender.serve(connection), client.read_to_end(&mut received));
        assert!(sent.is_ok() && read.is_ok() && received == frames.concat());
    }
}
