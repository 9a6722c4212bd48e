//! Keeps a call of HTTP/2 from running once its client has reset the stream, or its connection has ended.
//!
//! hyper polls a call first, and looks for a reset only if the call is pending. So a cancelled put would run one step
//! further. That step may pass its command to the owner thread, which can send the command before hyper drops the call.
//! This happens if the reset has arrived together with the put, and if the put has waited for the turn of another put
//! that was cancelled with it.
//!
//! hyper gives a service no access to the reset. So each poll of a stream begins with a *dry poll*, in which the call
//! claims to be pending without running. hyper then looks for a reset, and drops the call if it finds one. Otherwise the
//! real poll follows at once. The connection runs on the same thread, so it cannot read a reset between the two.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use hyper::rt::Executor;

use crate::net::{Presence, Share};

thread_local! {
    /// Set during a dry poll, until that poll reaches a call.
    static IS_DRY: Cell<bool> = const { Cell::new(false) };
}

/// Runs each stream of one connection in a task of its own, on the connection's share of the thread.
#[derive(Clone)]
pub(super) struct Streams {
    pub(super) share: Share,
    pub(super) presence: Arc<Presence>,
}

/// The future of a call, up to the head of its response. HTTP/1 has no dry polls.
pub(super) struct UnlessReset<T>(pub(super) BoxFuture<'static, T>);

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for Streams {
    fn execute(&self, stream: F) {
        let mut stream = Box::pin(stream);
        let polls = poll_fn(move |cx| {
            IS_DRY.set(true);
            let polled = stream.poll_unpin(cx);
            // A stream that sends its response has no call any more, so its first poll was a real one.
            let has_skipped_call = !IS_DRY.replace(false);
            if polled.is_pending() && has_skipped_call { stream.poll_unpin(cx) } else { polled }
        });
        tokio::spawn(self.presence.scope(self.share.clone().run(polls)));
    }
}

impl<T> Future for UnlessReset<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        if IS_DRY.replace(false) { Poll::Pending } else { self.0.poll_unpin(cx) }
    }
}
