//! Counts the work that a connection has in progress, by which `client_stream` slows the connection's client.
//!
//! A client's window updates, cancellations and pings travel in the same socket as its writes. A member that stopped
//! reading that socket would starve the client's watches, and could deadlock with it (RFC 9113, section 5.2.2). So a
//! connection of HTTP/2 is slowed in two steps:
//!
//! 1. Its complete writes take up a part of its flow-control `window`, until their replies leave. The member keeps reading.
//! 2. No window holds back headers, or a client that ignores it, and a window that was given cannot be taken back. So as a
//!    last resort the member *pauses* the connection, and leaves its socket unread:
//!
//! | the connection | is paused while |
//! |---|---|
//! | has exceeded its window, or compresses its requests and holds more than its window | its writes wait, or its socket is full |
//! | has too many open calls and unsent replies | its writes wait, or its socket is full |
//! | shares a budget that is short | its writes wait |
//!
//! HTTP/1 and WebSocket have no window, and only one write at a time. They are not read while their socket is full.

use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::task::Context;

use futures_util::task::AtomicWaker;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::account::{CALL_BYTES, CALLS_MAX};
use crate::net::window::CONNECTION_WINDOW_BYTES;

/// The most bytes of proposals that one connection may have in the log's queue, and the least in a small budget.
const PROPOSAL_BYTES_MAX: usize = 8 << 20;
const PROPOSAL_BYTES_MIN: usize = 1 << 20;
/// The most memory of a connection's open calls and unsent replies. A pause begins before the member would refuse calls.
const CALL_BYTES_MAX: usize = CALLS_MAX * CALL_BYTES / 5 * 4;
/// A connection may keep this much of that memory even while the budget is short.
const CALL_BYTES_MIN: usize = 2 << 20;

/// The work of one connection.
pub(in crate::net) struct Backpressure {
    pub(in crate::net) limits: Limits,
    /// Has one permit for each byte of [`Limits::proposal_bytes`], and serves the writes in the order of their arrival.
    proposals: Semaphore,
    /// The complete writes, with or without their permit.
    write_bytes: AtomicUsize,
    /// The requests that stay in memory while their replies wait for the client.
    answered_bytes: AtomicUsize,
    /// The client has sent a compressed request, which takes more memory than window.
    compresses: AtomicBool,
    /// The open calls without their requests, and the small replies that are not sent.
    call_bytes: AtomicUsize,
    /// The task of the connection, if it waits for the end of a write.
    connection: AtomicWaker,
}

/// The limits of one connection, which let several connections fit into a budget.
#[derive(Clone, Copy)]
pub(in crate::net) struct Limits {
    /// The writes that have their permit.
    pub(super) proposal_bytes: usize,
    /// The complete writes, and the bytes that the client may still send.
    pub(in crate::net) window_bytes: usize,
    /// The open calls and unsent replies, while the budget is short.
    call_bytes: usize,
}

/// Counts a complete write for its connection, until this is dropped.
pub(crate) struct WritePermit<'a> {
    backpressure: &'a Backpressure,
    bytes: usize,
    /// `None` while the write waits for its permit.
    permit: Option<SemaphorePermit<'a>>,
}

impl Default for Backpressure {
    fn default() -> Self {
        Self::within(usize::MAX)
    }
}

impl Backpressure {
    pub(super) fn within(budget_bytes: usize) -> Self {
        let proposal_bytes = (budget_bytes / 8).clamp(PROPOSAL_BYTES_MIN, PROPOSAL_BYTES_MAX);
        // A far writer needs bytes on their way while its earlier writes are in the log's queue.
        let travelling_bytes = (budget_bytes / 16).max(PROPOSAL_BYTES_MIN);
        let limits = Limits {
            proposal_bytes,
            window_bytes: (proposal_bytes + travelling_bytes).min(CONNECTION_WINDOW_BYTES as usize),
            call_bytes: (budget_bytes / 8).clamp(CALL_BYTES_MIN, CALL_BYTES_MAX),
        };
        Self {
            limits,
            proposals: Semaphore::new(proposal_bytes),
            write_bytes: AtomicUsize::new(0),
            answered_bytes: AtomicUsize::new(0),
            compresses: AtomicBool::new(false),
            call_bytes: AtomicUsize::new(0),
            connection: AtomicWaker::new(),
        }
    }

    /// Waits until a complete write may become a proposal.
    pub(super) async fn write_permit(&self, bytes: usize) -> WritePermit<'_> {
        self.write_bytes.fetch_add(bytes, SeqCst);
        let mut write = WritePermit { backpressure: self, bytes, permit: None };
        let permits = bytes.min(self.limits.proposal_bytes) as u32;
        let permit = match self.proposals.try_acquire_many(permits) {
            Ok(permit) => permit,
            Err(_) => {
                self.proposals.acquire_many(permits).await.expect("the semaphore is never closed")
            }
        };
        write.permit = Some(permit);
        write
    }

    /// Returns the bytes of the writes that have their permit, or the limit if others wait for it.
    pub(super) fn proposal_bytes(&self) -> usize {
        self.write_bytes.load(Relaxed).min(self.limits.proposal_bytes)
    }

    /// Returns whether a new write would wait for its permit.
    pub(in crate::net) fn writes_wait(&self) -> bool {
        self.write_bytes.load(SeqCst) >= self.limits.proposal_bytes
    }

    /// Returns the bytes of the requests that take up the window.
    fn request_bytes(&self) -> usize {
        self.write_bytes.load(SeqCst) + self.answered_bytes.load(SeqCst)
    }

    /// As [`Backpressure::request_bytes`], and wakes the task once one of those requests has ended.
    pub(in crate::net) fn poll_request_bytes(&self, cx: &Context<'_>) -> usize {
        self.connection.register(cx.waker());
        self.request_bytes()
    }

    /// Counts a request whose reply has begun, until [`Backpressure::end_reply`].
    pub(super) fn begin_reply(&self, request_bytes: usize) {
        self.answered_bytes.fetch_add(request_bytes, SeqCst);
    }

    pub(super) fn end_reply(&self, request_bytes: usize) {
        let counted_bytes = self.answered_bytes.fetch_sub(request_bytes, SeqCst);
        debug_assert!(counted_bytes >= request_bytes, "a reply ends only after it has begun");
        self.connection.wake();
    }

    pub(super) fn note_compression(&self) {
        self.compresses.store(true, Relaxed);
    }

    /// Returns whether decompression has made the requests larger than the window was meant to allow.
    pub(in crate::net) fn is_inflated(&self) -> bool {
        self.compresses.load(Relaxed) && self.request_bytes() > self.limits.window_bytes
    }

    /// Counts `new` bytes of open calls and unsent replies instead of `old` ones.
    pub(super) fn replace_call_bytes(&self, old: usize, new: usize) {
        if new > old {
            self.call_bytes.fetch_add(new - old, Relaxed);
        } else if new < old {
            let counted_bytes = self.call_bytes.fetch_sub(old - new, Relaxed);
            debug_assert!(counted_bytes >= old, "a holder returns only what it took");
        }
    }

    /// Returns whether the open calls and unsent replies exceed their limit. The connection has at least
    /// `unanswered_streams`, even if their calls have ended.
    pub(in crate::net) fn has_too_many_calls(
        &self,
        unanswered_streams: usize,
        is_budget_short: impl Fn() -> bool,
    ) -> bool {
        let bytes = self.call_bytes.load(Relaxed).max(unanswered_streams * CALL_BYTES);
        bytes > CALL_BYTES_MAX || (bytes > self.limits.call_bytes && is_budget_short())
    }
}

impl Drop for WritePermit<'_> {
    fn drop(&mut self) {
        self.backpressure.write_bytes.fetch_sub(self.bytes, SeqCst);
        drop(self.permit.take());
        self.backpressure.connection.wake();
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    #[tokio::test]
    async fn write_counts_until_it_ends_or_is_given_up() {
        let backpressure = Backpressure::default();
        let mut cx = Context::from_waker(Waker::noop());
        let first = backpressure.write_permit(PROPOSAL_BYTES_MAX).await;
        let mut second = Box::pin(backpressure.write_permit(2 * PROPOSAL_BYTES_MAX));
        let mut given_up = Box::pin(backpressure.write_permit(1));
        assert!(second.as_mut().poll(&mut cx).is_pending());
        assert!(given_up.as_mut().poll(&mut cx).is_pending());
        assert_eq!(backpressure.poll_request_bytes(&cx), 3 * PROPOSAL_BYTES_MAX + 1);
        drop((given_up, first));
        assert!(backpressure.writes_wait());
        drop(second.await);
        assert_eq!(backpressure.poll_request_bytes(&cx), 0);
    }

    #[test]
    fn many_calls_pause_a_connection_only_if_memory_is_short() {
        let backpressure = Backpressure::within(32 << 20);
        for (calls, is_short, expected) in
            [(300, true, false), (1000, false, false), (1000, true, true), (CALLS_MAX, false, true)]
        {
            assert_eq!(backpressure.has_too_many_calls(calls, || is_short), expected, "{calls}");
        }
    }

    #[test]
    fn writes_of_one_connection_take_at_most_a_quarter_of_the_budget() {
        for budget_bytes in [8 << 20, 32 << 20, 256 << 20, 4 << 30] {
            let limits = Backpressure::within(budget_bytes).limits;
            assert!((limits.proposal_bytes + 1..=budget_bytes / 4).contains(&limits.window_bytes));
        }
    }
}
