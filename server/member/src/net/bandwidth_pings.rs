//! Lets gRPC for Go measure the bandwidth less often while it gets only small replies.
//!
//! That library sends a ping whenever data arrives and its last ping has had a reply, the *pong*. It counts the bytes from
//! one pong to the next, and widens its window if they fill two thirds of it. So with small requests, nearly each reply
//! causes a ping, which wakes the member, and a pong, which often needs a write of its own. Together they can cost more
//! system calls than the requests do.
//!
//! The window has at least 64 KiB, so a measurement of a few bytes never widens it. The member therefore withholds such a
//! pong from a near client, which sends no further ping meanwhile. The pong leaves at the first of these moments:
//!
//! - [`SAMPLE_BYTES_MIN`] have been sent since the last pong. So no pong waits during a large reply or a busy watch.
//! - [`PAUSE_MIN`] has passed since the last pong, and other bytes leave. The pong shares their write.
//! - [`PAUSE_MAX`] has passed since the last pong.
//!
//! No call waits for this pong, and the client has no timeout for it. Keepalive pings have other bytes, and are never
//! withheld. But a large reply that follows small ones may need a few more round trips, so a far client gets each pong at once:
//!
//! - A late pong raises the client's estimate of the round trip, which keeps the window from growing. Each further
//!   measurement corrects nine tenths of that error, except for the first ten, whose pongs are therefore never withheld.
//! - Without a ping, the client returns its window only in quarters.

use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

/// The frame that answers these pings, which all have the same eight bytes.
pub(super) const BANDWIDTH_PONG: &[u8] =
    b"\0\0\x08\x06\x01\0\0\0\0\x02\x04\x10\x10\x09\x0e\x07\x07";
/// A quarter of the client's smallest window.
const SAMPLE_BYTES_MIN: usize = 16 << 10;
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_millis(200);
/// The client takes the plain mean of so many round trips, so it would remember a late pong for long.
const PROMPT_PONGS: u8 = 10;
/// A client is near if one of its pings has followed a pong within this time, which includes a round trip.
const NEAR_GAP_MAX: Duration = Duration::from_millis(2);

/// The pongs of one connection.
#[derive(Default)]
pub(super) struct BandwidthPings {
    pongs: u8,
    is_near: bool,
    answered_at: Option<Instant>,
    /// The bytes since `answered_at`.
    sample_bytes: usize,
    /// Set while a pong is withheld. Ends after [`PAUSE_MAX`].
    withheld: Option<Pin<Box<Sleep>>>,
}

impl BandwidthPings {
    /// Returns whether the [`BANDWIDTH_PONG`] that h2 is about to write is withheld. If not, it must leave now.
    pub(super) fn withhold(&mut self, now: Instant) -> bool {
        // Only a client that imitates these pings sends a second one, and it gets a pong for each.
        if self.withheld.is_some() {
            return false;
        }
        self.is_near |= self.answered_at.is_some_and(|at| now < at + NEAR_GAP_MAX);
        let is_harmless = self.is_near && self.pongs >= PROMPT_PONGS;
        let is_small = self.sample_bytes < SAMPLE_BYTES_MIN;
        match self.answered_at {
            Some(at) if is_harmless && is_small && now < at + PAUSE_MIN => {
                self.withheld = Some(Box::pin(sleep_until(at + PAUSE_MAX)));
            }
            _ => self.note_pong(now),
        }
        self.withheld.is_some()
    }

    pub(super) fn note_sent(&mut self, bytes: usize) {
        self.sample_bytes = self.sample_bytes.saturating_add(bytes);
    }

    /// Returns whether a withheld pong must leave now. Otherwise wakes the task after [`PAUSE_MAX`].
    pub(super) fn release(&mut self, has_other_bytes: bool, cx: &mut Context<'_>) -> bool {
        let Some(timer) = &mut self.withheld else { return false };
        let has_paused = || self.answered_at.is_none_or(|at| at.elapsed() >= PAUSE_MIN);
        let may_share_write = has_other_bytes && has_paused();
        let has_sample = self.sample_bytes >= SAMPLE_BYTES_MIN;
        let is_due = has_sample || may_share_write || timer.as_mut().poll(cx).is_ready();
        if is_due {
            self.note_pong(Instant::now());
        }
        is_due
    }

    fn note_pong(&mut self, now: Instant) {
        self.pongs = self.pongs.saturating_add(1);
        self.answered_at = Some(now);
        self.sample_bytes = 0;
        self.withheld = None;
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::future::poll_fn;
    use std::task::{Poll, Waker};

    use super::*;

    /// Returns a near connection that has sent its prompt pongs at `at`, and `bytes` after them.
    pub(in crate::net) fn after_pong(at: Instant, bytes: usize) -> BandwidthPings {
        let mut pings = BandwidthPings::default();
        assert!((0..PROMPT_PONGS).all(|_| !pings.withhold(at)), "the first pongs leave at once");
        pings.note_sent(bytes);
        pings
    }

    #[tokio::test]
    async fn only_frequent_pongs_for_few_bytes_are_withheld() {
        let now = Instant::now();
        assert!(after_pong(now, SAMPLE_BYTES_MIN - 1).withhold(now + PAUSE_MIN / 2));
        assert!(!after_pong(now, SAMPLE_BYTES_MIN).withhold(now));
        assert!(!after_pong(now, 0).withhold(now + PAUSE_MIN));
    }

    #[test]
    fn far_client_gets_each_pong_at_once() {
        let mut pings = BandwidthPings::default();
        let start = Instant::now();
        assert!((0..1000).all(|number| !pings.withhold(start + number * NEAR_GAP_MAX)));
    }

    #[tokio::test]
    async fn idle_connection_sends_the_pong_after_the_longer_pause() {
        let at = Instant::now() - PAUSE_MAX + Duration::from_millis(5);
        let mut pings = after_pong(at, 0);
        assert!(pings.withhold(at));
        poll_fn(|cx| if pings.release(false, cx) { Poll::Ready(()) } else { Poll::Pending }).await;
        assert!(at.elapsed() >= PAUSE_MAX);
    }

    #[tokio::test]
    async fn large_reply_releases_the_pong_once() {
        let mut cx = Context::from_waker(Waker::noop());
        // No pause ends during this test.
        let now = Instant::now() + Duration::from_secs(3600);
        let mut pings = after_pong(now, SAMPLE_BYTES_MIN - 1);
        assert!(pings.withhold(now) && !pings.withhold(now));
        assert!(!pings.release(true, &mut cx));
        pings.note_sent(1);
        assert!(pings.release(false, &mut cx) && !pings.release(true, &mut cx));
    }

    #[tokio::test]
    async fn pong_shares_a_write_after_the_shorter_pause() {
        let at = Instant::now() - PAUSE_MIN;
        let mut pings = after_pong(at, 0);
        assert!(pings.withhold(at));
        assert!(pings.release(true, &mut Context::from_waker(Waker::noop())));
    }
}
