//! The bytes of a client connection, before hyper reads them.
//!
//! **Requests wait while the client does not read**, and while many of its proposals wait for the log. Otherwise a client
//! that only writes would fill the memory with replies or requests.
//!
//! Incoming bytes pass `frames`, and outgoing bytes pass `pong`.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio_util::sync::PollSemaphore;

use super::frames::Frames;
use super::pong::{PONG_BYTES, Pong};

/// A connection to a client.
pub(crate) struct ClientStream<S> {
    stream: S,
    frames: Frames,
    /// The client takes no more bytes.
    is_write_blocked: bool,
    pong: Pong,
    /// Has permits unless the next requests must wait.
    reading: PollSemaphore,
}

impl<S: AsyncRead + AsyncWrite + Unpin> ClientStream<S> {
    pub(crate) fn new(stream: S, reading: PollSemaphore) -> Self {
        Self {
            stream,
            frames: Frames::default(),
            is_write_blocked: false,
            pong: Pong::default(),
            reading,
        }
    }

    /// Waits until the first bytes show the protocol, and keeps them for the reader. Returns `None` if the client left.
    pub(crate) async fn is_http2(&mut self) -> Option<bool> {
        let mut first = [0; 64];
        while !self.frames.is_ready() {
            let len = self.stream.read(&mut first).await.ok().filter(|len| *len > 0)?;
            self.frames.push(&first[..len]);
        }
        Some(self.frames.is_http2())
    }

    fn write(&mut self, cx: &mut Context<'_>, data: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let written = self.pong.write(&mut self.stream, cx, data);
        let was_blocked = std::mem::replace(&mut self.is_write_blocked, written.is_pending());
        if was_blocked && written.is_ready() {
            // hyper reads before it writes, so a read may have been refused.
            cx.waker().wake_by_ref();
        }
        written
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ClientStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_write_blocked {
            // The next successful write wakes the task.
            return Poll::Pending;
        }
        // Proposals need nothing more from the client, so they end.
        drop(ready!(self.reading.poll_acquire(cx)));
        while !self.frames.is_ready() {
            let before = buf.filled().len();
            ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
            if buf.filled().len() == before {
                return Poll::Ready(Ok(()));
            }
            self.frames.push(&buf.filled()[before..]);
            buf.set_filled(before);
        }
        self.frames.take(buf);
        Poll::Ready(Ok(()))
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

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.pong.is_due(cx) {
            ready!(self.write(cx, &[]))?;
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.pong.hold(data) {
            return Poll::Ready(Ok(PONG_BYTES));
        }
        self.write(cx, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use tokio::io::AsyncWriteExt as _;

    use super::*;
    use crate::net::ClientMemory;
    use crate::net::pong::PONG_HEAD;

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
    async fn reply_to_ping_waits_for_other_bytes() {
        let pong = [PONG_HEAD, b"12345678"].concat();
        let (mut client, server) = tokio::io::duplex(100);
        let mut server = ClientStream::new(server, reading());
        server.write_all(&pong).await.unwrap();
        server.flush().await.unwrap();
        let mut cx = Context::from_waker(Waker::noop());
        assert!(std::pin::pin!(client.read_u8()).poll(&mut cx).is_pending());
        server.write_all(b"reply").await.unwrap();
        let mut received = [0; PONG_BYTES + 5];
        client.read_exact(&mut received).await.unwrap();
        assert_eq!(received[..], [&pong, &b"reply"[..]].concat());

        server.write_all(&pong).await.unwrap();
        let mut alone = std::pin::pin!(client.read_exact(&mut received[..PONG_BYTES]));
        let flush_and_read = |cx: &mut Context<'_>| {
            let _ = Pin::new(&mut server).poll_flush(cx);
            alone.as_mut().poll(cx)
        };
        std::future::poll_fn(flush_and_read).await.unwrap();
        assert_eq!(received[..PONG_BYTES], pong);
    }
}
