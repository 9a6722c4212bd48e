//! The bytes of a client connection, before hyper reads them.
//!
//! **Requests wait while the client does not read**, and while many of its proposals wait for the log. Otherwise a client
//! that only writes would fill the memory with replies or requests.
//!
//! Incoming bytes pass `frames`, and outgoing bytes of HTTP/2 pass `outbox`.
//!
//! # Probes of HTTP/2
//!
//! `presence` probes a paused connection with pings. The client owes a reply to each, but cannot send it, because the
//! member does not read. A client stops reading when it owes too many replies: h2 after one, and gRPC for Go after 50
//! or more. If responses then fill the socket, each side waits for the other to read. Three rules prevent that deadlock:
//!
//! - Each probe is only one byte of a ping, and at most [`UNANSWERED_PINGS_MAX`] pings have no reply.
//! - While a ping has no reply, a full socket does not stop the reading, for at most [`PING_REPLY_BYTES_MAX`].
//! - Meanwhile, the client's own pings bypass h2, which would stop reading too until it had written their replies.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;
use tokio_util::sync::PollSemaphore;

use super::frames::{CONTROL_BYTES_MAX, Control, Frames, PROBE_PING};
use super::outbox::Outbox;

/// The most bytes that [`Sender::poll_half_close`] reads. During an upload, hyper gets the whole body in such pieces.
const READ_AHEAD_BYTES: usize = 16 << 10;

/// Each response of HTTP/1 begins with these bytes, whatever its status and version.
const RESPONSE_PREFIX: &[u8] = b"HTTP/1.";

/// The member probes a connection for half a minute with this number of pings.
const UNANSWERED_PINGS_MAX: usize = 32;
/// Once the member has read so many bytes after a ping, the client's socket has had room for the reply.
const PING_REPLY_BYTES_MAX: usize = 8 << 20;

/// A connection to a client.
pub(crate) struct ClientStream<S>(Arc<Mutex<State<S>>>);

/// Sends the bytes that a [`ClientStream`] has collected. Both belong to one task.
pub(crate) struct Sender<S>(Arc<Mutex<State<S>>>);

struct State<S> {
    stream: S,
    frames: Frames,
    /// The client takes no more bytes.
    is_write_blocked: bool,
    /// The number of writes that the client has taken.
    writes: u64,
    /// The bytes of the next response that [`Sender::poll_probe`] has sent already.
    sent_ahead: usize,
    outbox: Outbox,
    /// Whether writes wait in the outbox for the [`Sender`].
    collects: bool,
    /// Has permits unless the next requests must wait.
    reading: PollSemaphore,
    /// The last read has stopped at a request, because proposals wait.
    is_paused: bool,
    /// h2 has written since its last flush, so a frame may be incomplete.
    is_within_frame: bool,
    written_at: Instant,
    /// The bytes of an incomplete [`PROBE_PING`] that have been written.
    ping_bytes: usize,
    /// The rest of [`PING_REPLY_BYTES_MAX`].
    ping_reply_bytes: usize,
}

impl<S: AsyncRead + AsyncWrite + Unpin> ClientStream<S> {
    pub(crate) fn new(stream: S, reading: PollSemaphore) -> Self {
        Self(Arc::new(Mutex::new(State {
            stream,
            frames: Frames::default(),
            is_write_blocked: false,
            writes: 0,
            sent_ahead: 0,
            outbox: Outbox::default(),
            collects: false,
            reading,
            is_paused: false,
            is_within_frame: false,
            written_at: Instant::now(),
            ping_bytes: 0,
            ping_reply_bytes: 0,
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
        if is_writing || !may_ping || state.written_at.elapsed() < silence {
            return Ok(());
        }
        let end = state.ping_bytes + 1;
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
            // If the socket is full, it wakes this task later.
            if state.collects
                && let Poll::Ready(Err(error)) = state.flush(cx)
                && end.is_pending()
            {
                return Poll::Ready(Err(error));
            }
            end.map(Ok)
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
        let State { stream, sent_ahead, .. } = &mut *self.0.lock();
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
            self.written_at = Instant::now();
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

    /// Writes the rest of a probe, so that another frame may follow.
    fn finish_ping(&mut self) {
        if self.ping_bytes > 0 {
            self.write_ping_up_to(PROBE_PING.len());
        }
    }

    fn write_ping_up_to(&mut self, end: usize) {
        self.outbox.append(&PROBE_PING[self.ping_bytes..end]);
        self.ping_bytes = end % PROBE_PING.len();
        if self.ping_bytes == 0 {
            self.frames.unanswered_pings += 1;
            self.ping_reply_bytes = PING_REPLY_BYTES_MAX;
        }
    }
}

impl<S: AsyncRead + Unpin> State<S> {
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
        let awaits_ping_reply = state.frames.unanswered_pings > 0 && state.ping_reply_bytes > 0;
        if state.is_write_blocked && !awaits_ping_reply {
            // The next successful write wakes the task.
            return Poll::Pending;
        }
        state.frames.answers_pings = state.is_write_blocked;
        // Proposals need nothing more from the client, so they end. Only HTTP/2 can have more than one at a time.
        let proposals_wait = state.collects && state.reading.poll_acquire(cx).is_pending();
        let before = buf.filled().len();
        let read = if proposals_wait { state.read_control(cx, buf) } else { state.read(cx, buf) };
        state.ping_reply_bytes = state.ping_reply_bytes.saturating_sub(buf.filled().len() - before);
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
        if !state.frames.owed_replies.is_empty() {
            state.finish_ping();
            let replies = std::mem::take(&mut state.frames.owed_replies);
            state.outbox.append(&replies);
        }
        if state.collects { Poll::Ready(Ok(())) } else { state.flush(cx) }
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
        if state.sent_ahead > 0 {
            let skipped = state.sent_ahead.min(data.iter().map(|part| part.len()).sum());
            state.sent_ahead -= skipped;
            return Poll::Ready(Ok(skipped));
        }
        state.is_within_frame = true;
        state.finish_ping();
        // A blocked write must reach the socket again, or reading would never resume.
        let may_hold = state.collects && !state.is_write_blocked;
        match may_hold.then(|| state.outbox.hold(data)).flatten() {
            Some(len) => Poll::Ready(Ok(len)),
            None => state.write(cx, data),
        }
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
    use crate::member::net::ClientMemory;
    use crate::member::net::outbox::PONG_HEAD;

    fn reading() -> PollSemaphore {
        ClientMemory::new(0).open("").0.account().reading()
    }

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
            let mut server = ClientStream::new(server, reading());
            assert_eq!(server.is_http2().await, Some(true));
            let mut server = h2::server::handshake(server).await.unwrap();
            let (request, _) = server.accept().await.unwrap().unwrap();
            assert_eq!(request.uri().authority().unwrap().as_str(), authority);
        }
    }

    #[tokio::test]
    async fn requests_wait_while_client_does_not_read() {
        let (mut client, server) = tokio::io::duplex(10);
        let mut server = ClientStream::new(server, reading());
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
        let mut server = ClientStream::new(server, reading());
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
        let mut server = ClientStream::new(server, reading());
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
