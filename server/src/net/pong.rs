//! The reply to an HTTP/2 ping waits for the next bytes, at most [`PONG_DELAY`].
//!
//! gRPC for Go sends a ping with almost every request, to measure the bandwidth. A write of its own for each costs as
//! much as the reply to the request.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use tokio::io::AsyncWrite;
use tokio::time::Sleep;

/// The longest time that the reply to a ping waits for other bytes.
const PONG_DELAY: Duration = Duration::from_millis(5);
/// The first bytes of a reply to a ping. Eight bytes of the ping follow.
pub(super) const PONG_HEAD: &[u8] = b"\0\0\x08\x06\x01\0\0\0\0";
pub(super) const PONG_BYTES: usize = PONG_HEAD.len() + 8;

#[derive(Default)]
pub(super) struct Pong {
    unsent: BytesMut,
    due: Option<Pin<Box<Sleep>>>,
}

impl Pong {
    /// Keeps `data` for later if it is the reply to a ping.
    pub(super) fn hold(&mut self, data: &[IoSlice<'_>]) -> bool {
        let is_pong = self.unsent.is_empty()
            && matches!(data, [frame] if frame.len() == PONG_BYTES && frame.starts_with(PONG_HEAD));
        if is_pong {
            self.unsent.extend_from_slice(&data[0]);
            self.due = Some(Box::pin(tokio::time::sleep(PONG_DELAY)));
        }
        is_pong
    }

    /// Returns whether a reply has waited long enough. Otherwise wakes the task once it has.
    pub(super) fn is_due(&mut self, cx: &mut Context<'_>) -> bool {
        !self.unsent.is_empty()
            && self.due.as_mut().is_none_or(|due| due.as_mut().poll(cx).is_ready())
    }

    /// Writes the waiting reply to a ping and `data`. Returns how many bytes of `data` were written.
    pub(super) fn write(
        &mut self,
        stream: &mut (impl AsyncWrite + Unpin),
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        while !self.unsent.is_empty() {
            let pong = std::iter::once(&*self.unsent);
            let all: Vec<_> =
                pong.chain(data.iter().map(|part| &**part)).map(IoSlice::new).collect();
            let written = ready!(Pin::new(&mut *stream).poll_write_vectored(cx, &all))?;
            let of_pong = written.min(self.unsent.len());
            self.unsent.advance(of_pong);
            if written == 0 || written > of_pong {
                return Poll::Ready(Ok(written - of_pong));
            }
        }
        match data {
            [] => Poll::Ready(Ok(0)),
            data => Pin::new(&mut *stream).poll_write_vectored(cx, data),
        }
    }
}
