//! Keeps timers and other rare events off the path of each message.
//!
//! `select!` polls all its branches whenever one of them wakes the task. A member that has just slept has cold CPU caches,
//! so each idle timer or RPC adds cache misses to the message.

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

/// Runs `future`, but polls it only after it has asked for that.
pub(crate) async fn seldom<F: Future>(future: F) -> F::Output {
    FuturesUnordered::from_iter([future]).next().await.expect("the set has a future")
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::poll_fn;
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn future_is_polled_only_after_its_wakeup() {
        let (sender, mut receiver) = tokio::sync::oneshot::channel();
        let polls = Cell::new(0);
        let mut received = pin!(seldom(poll_fn(|cx| {
            polls.set(polls.get() + 1);
            receiver.poll_unpin(cx)
        })));
        for _ in 0..10 {
            assert_eq!(received.as_mut().now_or_never(), None);
        }
        sender.send(7).unwrap();
        assert_eq!(received.now_or_never(), Some(Ok(7)));
        assert_eq!(polls.get(), 2);
    }
}
