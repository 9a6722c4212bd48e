//! The bytes of a client connection, before hyper reads them.
//!
//! **Requests wait while the client does not read**, and while many of its proposals wait for the log. Otherwise a client
//! that only writes would fill the memory with replies or requests.
//!
//! **`:authority` need not be a host name.** etcd answers such requests, and clients send them. The Go client of etcd
//! 3.5 sends `#initially=[http://...]`. Clients of Unix sockets send the path of the socket. h2 refuses them, because it parses the value as a part of a
//! URI. The server never uses the value, so [`ClientStream`] replaces its bytes by letters before h2 reads them.
//!
//! **Empty DATA frames are left out.** Some proxies send them. h2 ends a connection after 100 of them, with all its watches.
//!
//! **The reply to a ping waits for the next bytes**, at most [`PONG_DELAY`]. gRPC for Go sends a ping with almost every
//! request, to measure the bandwidth. A write of its own for each costs as much as the reply to the request.
//!
//! HPACK (RFC 7541) lets a later request refer to the fields of an earlier one, by their position in a table. The
//! replaced field has the same position.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;
use tokio_util::sync::PollSemaphore;

/// The largest HTTP/2 frame that the server receives, in bytes.
pub(crate) const FRAME_BYTES_MAX: u32 = 256 << 10;
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEAD_BYTES: usize = 9;
const DATA: u8 = 0;
const HEADERS: u8 = 1;
/// The longest time that the reply to a ping waits for other bytes.
const PONG_DELAY: Duration = Duration::from_millis(5);
/// The first bytes of a reply to a ping. Eight bytes of the ping follow.
const PONG_HEAD: &[u8] = b"\0\0\x08\x06\x01\0\0\0\0";
const PONG_BYTES: usize = PONG_HEAD.len() + 8;
const END_STREAM: u8 = 0x01;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
/// The position of the name `:authority` in HPACK's static table.
const AUTHORITY: usize = 1;

/// A connection to a client.
pub(crate) struct ClientStream<S> {
    stream: S,
    /// Bytes from the client that the server has not read.
    received: BytesMut,
    /// The first bytes of `received` that the server may read.
    ready_bytes: usize,
    /// Bytes after the ready ones that need no change. `None` until the protocol is known.
    unchanged_bytes: Option<usize>,
    /// The client takes no more bytes.
    is_write_blocked: bool,
    /// The reply to a ping, which waits for other bytes.
    pong: BytesMut,
    /// Ends when `pong` is due.
    pong_due: Option<Pin<Box<Sleep>>>,
    /// Has permits unless the next requests must wait.
    reading: PollSemaphore,
}

impl<S> ClientStream<S> {
    pub(crate) fn new(stream: S, reading: PollSemaphore) -> Self {
        Self {
            stream,
            received: BytesMut::new(),
            ready_bytes: 0,
            unchanged_bytes: None,
            is_write_blocked: false,
            pong: BytesMut::new(),
            pong_due: None,
            reading,
        }
    }

    fn wrote<T>(&mut self, written: Poll<T>, cx: &mut Context<'_>) -> Poll<T> {
        let was_blocked = std::mem::replace(&mut self.is_write_blocked, written.is_pending());
        if was_blocked && written.is_ready() {
            // hyper reads before it writes, so a read may have been refused.
            cx.waker().wake_by_ref();
        }
        written
    }

    /// Keeps `data` for later if it is the reply to a ping.
    fn hold(&mut self, data: &[IoSlice<'_>]) -> bool {
        let is_pong = self.pong.is_empty()
            && matches!(data, [frame] if frame.len() == PONG_BYTES && frame.starts_with(PONG_HEAD));
        if is_pong {
            self.pong.extend_from_slice(&data[0]);
            self.pong_due = Some(Box::pin(tokio::time::sleep(PONG_DELAY)));
        }
        is_pong
    }

    /// Moves the end of the ready bytes behind the last complete frame with headers, and into any other frame.
    fn prepare(&mut self) {
        if self.unchanged_bytes.is_none() {
            let len = self.received.len().min(PREFACE.len());
            self.unchanged_bytes = match self.received[..len] == PREFACE[..len] {
                true if len < PREFACE.len() => return,
                true => Some(PREFACE.len()),
                // HTTP/1 has no frames.
                false => Some(usize::MAX),
            };
        }
        let unchanged_bytes = self.unchanged_bytes.get_or_insert_default();
        loop {
            let passed = (self.received.len() - self.ready_bytes).min(*unchanged_bytes);
            self.ready_bytes += passed;
            *unchanged_bytes -= passed;
            let Some(&[a, b, c, kind, flags, ..]) =
                self.received[self.ready_bytes..].first_chunk::<FRAME_HEAD_BYTES>()
            else {
                return;
            };
            let payload_bytes = u32::from_be_bytes([0, a, b, c]);
            let frame_bytes = FRAME_HEAD_BYTES + payload_bytes as usize;
            if kind == DATA && payload_bytes == 0 && flags & END_STREAM == 0 {
                if self.ready_bytes > 0 {
                    // The server reads the frames before it first.
                    return;
                }
                self.received.advance(FRAME_HEAD_BYTES);
                continue;
            }
            // h2 refuses a frame that is too long. So its bytes need not wait here, where no account counts them.
            if kind == HEADERS && payload_bytes <= FRAME_BYTES_MAX {
                let mut rest = self.received.split_off(self.ready_bytes);
                if rest.len() < frame_bytes {
                    self.received.unsplit(rest);
                    return;
                }
                let behind = rest.split_off(frame_bytes);
                replace_authority(&mut rest);
                *unchanged_bytes = rest.len();
                self.received.unsplit(rest);
                self.received.unsplit(behind);
            } else {
                *unchanged_bytes = frame_bytes;
            }
        }
    }
}

/// Replaces the value of `:authority` in a frame with headers.
fn replace_authority(frame: &mut BytesMut) {
    let flags = frame[4];
    let before_fields = usize::from(flags & PADDED != 0) + 5 * usize::from(flags & PRIORITY != 0);
    let Some((at, has_value)) = find_authority(frame, FRAME_HEAD_BYTES + before_fields) else {
        return;
    };
    let mut fields = Fields { frame, at };
    let Some(len) = (if has_value { fields.integer(7) } else { Some(0) }) else { return };
    let begin = fields.at;
    if len == 0 {
        // The longer field could push the oldest one out of a full table too early. Clients with an empty value have few
        // fields.
        let behind = frame.split_off(at + 1);
        frame.truncate(at);
        frame.extend_from_slice(if has_value { b"\x01a" } else { b"\x01\x01a" });
        frame.extend_from_slice(&behind);
        let len = u32::try_from(frame.len() - FRAME_HEAD_BYTES).unwrap_or(u32::MAX);
        frame[..3].copy_from_slice(&len.to_be_bytes()[1..]);
    } else if let Some(value) = frame.get_mut(begin..begin + len) {
        value.fill(b'a');
        // Says that the letters are not compressed.
        frame[at] &= 0x7f;
    }
}

/// Returns where the value of `:authority` begins with its length, if the fields from `at` on have one.
///
/// A single byte can stand for the name with an empty value. Then returns the position of this byte, and `false`.
fn find_authority(frame: &[u8], at: usize) -> Option<(usize, bool)> {
    let mut fields = Fields { frame, at };
    loop {
        let begin = fields.at;
        let (bits, has_value) = match *frame.get(fields.at)? {
            0x80.. => (7, false),
            0x40.. => (6, true),
            0x20.. => (5, false),
            _ => (4, true),
        };
        let name = fields.integer(bits)?;
        if !has_value {
            if bits == 7 && name == AUTHORITY {
                return Some((begin, false));
            }
            continue;
        }
        let is_authority = name == AUTHORITY || name == 0 && fields.string()? == b":authority";
        if is_authority {
            return Some((fields.at, true));
        }
        fields.string()?;
    }
}

/// Reads the fields of a frame in the format of HPACK.
struct Fields<'a> {
    frame: &'a [u8],
    at: usize,
}

impl<'a> Fields<'a> {
    /// Reads an integer that begins with the last `bits` of a byte.
    fn integer(&mut self, bits: u32) -> Option<usize> {
        let max = (1 << bits) - 1;
        let mut number = usize::from(self.byte()?) & max;
        if number < max {
            return Some(number);
        }
        for shift in (0..28).step_by(7) {
            let byte = usize::from(self.byte()?);
            number += (byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Some(number);
            }
        }
        None
    }

    fn string(&mut self) -> Option<&'a [u8]> {
        let len = self.integer(7)?;
        let string = self.frame.get(self.at..self.at + len);
        self.at += len;
        string
    }

    fn byte(&mut self) -> Option<u8> {
        self.at += 1;
        self.frame.get(self.at - 1).copied()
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
        self.prepare();
        while self.ready_bytes == 0 {
            let before = buf.filled().len();
            ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
            if buf.filled().len() == before {
                return Poll::Ready(Ok(()));
            }
            self.received.extend_from_slice(&buf.filled()[before..]);
            buf.set_filled(before);
            self.prepare();
        }
        let len = self.ready_bytes.min(buf.remaining());
        buf.put_slice(&self.received[..len]);
        self.received.advance(len);
        self.ready_bytes -= len;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> ClientStream<S> {
    /// Writes the waiting reply to a ping and `data`. Returns how many bytes of `data` were written.
    fn write(&mut self, cx: &mut Context<'_>, data: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        while !self.pong.is_empty() {
            let pong = std::iter::once(&*self.pong);
            let all: Vec<_> =
                pong.chain(data.iter().map(|part| &**part)).map(IoSlice::new).collect();
            let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, &all))?;
            let of_pong = written.min(self.pong.len());
            self.pong.advance(of_pong);
            if written == 0 || written > of_pong {
                return Poll::Ready(Ok(written - of_pong));
            }
        }
        match data {
            [] => Poll::Ready(Ok(0)),
            data => Pin::new(&mut self.stream).poll_write_vectored(cx, data),
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ClientStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(data)])
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.pong.is_empty()
            && self.pong_due.as_mut().is_none_or(|due| due.as_mut().poll(cx).is_ready())
        {
            let written = self.write(cx, &[]);
            ready!(self.wrote(written, cx))?;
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
        if self.hold(data) {
            return Poll::Ready(Ok(PONG_BYTES));
        }
        let written = self.write(cx, data);
        self.wrote(written, cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::net::ClientMemory;

    fn reading() -> PollSemaphore {
        ClientMemory::new(0).open("").0.account().reading()
    }

    /// Returns a frame with these fields.
    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let mut frame = vec![0, 0, u8::try_from(payload.len()).unwrap(), kind, flags, 0, 0, 0, 1];
        frame.extend_from_slice(payload);
        frame
    }

    /// Returns what the server reads if the client sends `sent` in pieces of `piece_len`.
    fn read(sent: &[u8], piece_len: usize) -> Vec<u8> {
        let mut stream = ClientStream::new((), reading());
        for piece in sent.chunks(piece_len) {
            stream.received.extend_from_slice(piece);
            stream.prepare();
        }
        stream.received[..stream.ready_bytes].to_vec()
    }

    #[test]
    fn authority_becomes_host_name_in_each_encoding() {
        let post = b"\x83\x86\x3f\x10";
        let path = b"\x44\x02/x";
        for (sent, expected) in [
            (&b"\x41\x03#[]"[..], &b"\x41\x03aaa"[..]),
            (b"\x01\x83\xff\xff\xff", b"\x01\x03aaa"),
            (b"\x40\x0a:authority\x01%", b"\x40\x0a:authority\x01a"),
            (b"\x41\x00", b"\x41\x01a"),
            (b"\x81", b"\x01\x01a"),
            (b"\x66\x03#[]", b"\x66\x03#[]"),
        ] {
            for (flags, begin) in [(4, &b""[..]), (0x2c, b"\0\0\0\0\0\0")] {
                let exchange = |field: &[u8]| {
                    let fields = [begin, post, field, path].concat();
                    let data = frame(0, 0, &frame(HEADERS, 4, b"\x41\x01#"));
                    [PREFACE, &data, &frame(HEADERS, flags, &fields), &data].concat()
                };
                for piece_len in [1, 7, 1000] {
                    assert_eq!(read(&exchange(sent), piece_len), exchange(expected));
                }
            }
        }
    }

    #[test]
    fn bytes_of_too_long_frame_do_not_wait() {
        let begin = [PREFACE, b"\xff\xff\xff\x01\x04\0\0\0\x01\x83"].concat();
        assert_eq!(read(&begin, 1000), begin);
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

    #[test]
    fn http1_is_unchanged() {
        let request = b"POST /x HTTP/1.1\r\n\r\n\0\0\x03\x01\x04\0\0\0\x01\x41\x01#";
        for piece_len in [1, 1000] {
            assert_eq!(read(request, piece_len), request);
        }
    }
}
