//! A dialed connection, which notices a refusal that arrives after the dial.
//!
//! In TLS 1.3 a client finishes its handshake before the server has judged the client's certificate. A plaintext client
//! of a TLS port also learns nothing before its first read. HTTP/2 would report both as a broken connection.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::error::{explain, tls_cause};
use crate::trust::Chain;

/// The first byte of a TLS alert. The first frame of an HTTP/2 server is short, so it begins with zero.
const TLS_ALERT: u8 = 0x15;

pub(crate) trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> Socket for S {}

/// The result of a connector's last handshake.
#[derive(Default)]
pub(crate) struct Handshake {
    pub(crate) failure: Option<String>,
    pub(crate) server: Option<Chain>,
}

pub(crate) struct Dialed {
    pub(crate) socket: Box<dyn Socket>,
    /// Set until the first read.
    pub(crate) handshake: Option<Arc<Mutex<Handshake>>>,
}

impl AsyncRead for Dialed {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let read = ready!(Pin::new(&mut self.socket).poll_read(cx, buf));
        let Some(handshake) = self.handshake.take() else { return Poll::Ready(read) };
        let failure = match &read {
            Err(error) => tls_cause(error).map(|error| explain(error, "server")),
            Ok(()) => (buf.filled().get(before) == Some(&TLS_ALERT))
                .then(|| "the server accepts only TLS; use https://".to_owned()),
        };
        let Some(failure) = failure else { return Poll::Ready(read) };
        buf.set_filled(before);
        handshake.lock().failure = Some(failure.clone());
        Poll::Ready(Err(io::Error::other(failure)))
    }
}

impl AsyncWrite for Dialed {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(cx, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
