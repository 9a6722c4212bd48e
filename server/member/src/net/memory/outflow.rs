//! Passes the pieces of one response to hyper, no faster than the budget has room for them in the socket.
//!
//! ```text
//! piece --+-- tiny ---------------------------------------------------------------+--> hyper --> socket
//!         `-- other --> wait for the own socket --> reservation --> one slice ----'
//! ```
//!
//! While the send pool is not tight, nothing waits here. Otherwise hyper and the kernel would buffer about 450 KiB for each slow
//! client. So a stream then produces its next piece only once its socket has sent the earlier ones.
//!
//! The wait is here and not at the socket, because a full socket also holds up the replies to the renewals of leases.

use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;

use super::account::keep_with;
use super::budget::{BACKLOG_BYTES, Pool};
use super::reservation::MemoryReservation;
use super::{Account, CallMemory};

/// The way in which a response produces its pieces.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Flow {
    /// One message, which the client has asked for.
    Unary,
    /// A tiny message for each request, as for the renewals of leases. These never wait.
    Replies,
    /// Any number of messages.
    Stream,
    /// One large response in many small messages, as for a backup.
    Download,
}

/// A shorter request counts only as a part of its call.
const LONG_REQUEST_BYTES_MIN: usize = 4 << 10;

pub(crate) struct Outflow {
    /// The request of a unary call, which takes up the connection's window until the response has left.
    request_bytes: usize,
    memory: CallMemory,
    account: Account,
    flow: Flow,
    /// False if the client needs each piece in one HTTP chunk or WebSocket message.
    may_split: bool,
    /// The part of the current piece that hyper has not got.
    rest: Bytes,
    /// The pool in which the slices of that piece take their reservations. `None` for a tiny piece.
    pool: Option<Pool>,
    /// The next piece must wait for the socket, if the send pool is tight.
    has_sent: bool,
    /// A wait for the socket, and then for the reservation of the next slice, if there is one.
    wait: Option<BoxFuture<'static, Option<MemoryReservation>>>,
}

impl Outflow {
    /// Returns the outflow of the call that has this `memory`.
    pub(crate) fn new(memory: CallMemory, flow: Flow, may_split: bool) -> Self {
        let account = memory.account();
        let request_bytes = match memory.kept_bytes() {
            bytes @ LONG_REQUEST_BYTES_MIN.. if flow == Flow::Unary => {
                account.backpressure().begin_reply(bytes);
                bytes
            }
            _ => 0,
        };
        let rest = Bytes::new();
        Self {
            request_bytes,
            memory,
            account,
            flow,
            may_split,
            rest,
            pool: None,
            has_sent: false,
            wait: None,
        }
    }

    /// Returns the bytes of the current piece that [`Outflow::poll_slice`] has not returned.
    pub(crate) fn unsent_bytes(&self) -> usize {
        self.rest.len()
    }

    /// Takes the next piece. Call this only after [`Outflow::poll_slice`] has returned `None`.
    pub(crate) fn push(&mut self, mut piece: Bytes) {
        assert!(self.rest.is_empty(), "a piece follows the last slice of the one before");
        let reservation = self.memory.reservation();
        let is_oversized = self.flow != Flow::Replies && piece.len() > self.account.tiny_bytes();
        let read_pool = reservation.as_ref().map(|reservation| reservation.pool);
        let response_bytes = if self.flow == Flow::Download { usize::MAX } else { piece.len() };
        let pool_by_size = is_oversized.then(|| Pool::to_read(response_bytes));
        self.pool = read_pool.or(pool_by_size).map(Pool::sending);
        // A piece that must not be split may have been collected under many reservations, so its last reservation does not
        // cover it.
        let is_covered = reservation.is_some() && self.may_split;
        if self.pool.is_some() && !is_covered {
            let held = self.account.hold_bytes(piece.len());
            piece = keep_with(piece, held);
        }
        self.rest = match reservation {
            Some(reservation) => keep_with(piece, reservation),
            None => piece,
        };
    }

    /// Returns the next bytes for hyper, or `None` once the response may produce its next piece.
    pub(crate) fn poll_slice(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        loop {
            if let Some(wait) = &mut self.wait {
                let reservation = ready!(wait.as_mut().poll(cx));
                self.wait = None;
                return Poll::Ready(
                    reservation.map(|reservation| self.slice(BACKLOG_BYTES, reservation)),
                );
            }
            let is_tight = self.account.pressure().is_tight(Pool::Send);
            if self.rest.is_empty() {
                if !(std::mem::take(&mut self.has_sent) && is_tight) {
                    return Poll::Ready(None);
                }
                self.wait = Some(wait_for_socket(self.account.clone()).map(|()| None).boxed());
            } else if let Some(pool) = self.pool {
                if !is_tight && let Some(slice) = self.try_slice(pool) {
                    return Poll::Ready(Some(slice));
                }
                self.wait = Some(self.wait_for_slice(pool));
            } else {
                self.has_sent = matches!(self.flow, Flow::Stream | Flow::Download);
                let piece = std::mem::take(&mut self.rest);
                return Poll::Ready(Some(self.account.hold_piece(piece, self.is_unary())));
            }
        }
    }

    fn is_unary(&self) -> bool {
        self.flow == Flow::Unary
    }

    fn try_slice(&mut self, pool: Pool) -> Option<Bytes> {
        let bytes = self.rest.len().min(self.account.pressure().slice_bytes());
        let reservation = MemoryReservation::try_take(&self.account, pool, bytes)?;
        Some(self.slice(bytes, reservation))
    }

    fn wait_for_slice(&self, pool: Pool) -> BoxFuture<'static, Option<MemoryReservation>> {
        /// The most that the socket and the write buffers take of one piece.
        const BUFFERED_BYTES_MAX: usize = 512 << 10;
        let bytes_max = if self.may_split { BACKLOG_BYTES } else { BUFFERED_BYTES_MAX };
        let bytes = self.rest.len().min(bytes_max);
        let memory = self.memory.clone();
        Box::pin(async move {
            wait_for_socket(memory.account()).await;
            Some(MemoryReservation::wait(&memory, pool, bytes).await)
        })
    }

    fn slice(&mut self, bytes_max: usize, reservation: MemoryReservation) -> Bytes {
        let slice = match self.may_split && self.rest.len() > bytes_max {
            true => self.rest.split_to(bytes_max),
            false => std::mem::take(&mut self.rest),
        };
        self.has_sent = true;
        self.account.hold_slice(slice, self.is_unary(), reservation)
    }
}

impl Drop for Outflow {
    fn drop(&mut self) {
        if self.request_bytes > 0 {
            self.account.backpressure().end_reply(self.request_bytes);
        }
    }
}

/// Waits until the socket has sent nearly all that it has got.
async fn wait_for_socket(account: Account) {
    // The task of the connection first has to write the last slice, and to measure the socket.
    tokio::task::yield_now().await;
    account.socket_drained().await;
}
