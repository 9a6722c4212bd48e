//! Collects the small writes of an HTTP/2 connection, so that they share one system call and one TLS record.
//!
//! h2 writes each DATA frame of 256 bytes or more on its own. Such a write costs more than the rest of a get.
//!
//! The reply to a ping waits for the next bytes, at most [`PONG_DELAY`]. Clients that measure the bandwidth often
//! send a ping together with a request. If no bytes followed the last reply in time, the next reply leaves at once, because
//! its timer would only wake the thread again.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, BytesMut};
use tokio::io::AsyncWrite;
use tokio::time::{Instant, Sleep};

/// The most bytes that wait. With the skew, they fill a buffer of 64 KiB.
const UNSENT_BYTES_MAX: usize = (64 << 10) - COPY_SKEW_BYTES;
/// The most bytes that [`Outbox::hold_excess`] keeps beyond that limit.
const EXCESS_BYTES_MAX: usize = 256 << 10;
/// Only a larger buffer has the skew.
const SKEWED_BYTES_MIN: usize = 8 << 10;
/// The bytes begin so far into their buffer.
///
/// On AMD's Zen 3 and 4, glibc before 2.40 copies twenty times slower if the target is 1 to 31 bytes further into its page than the
/// source. Large buffers begin at a page, so the 9 bytes of a frame's head would put each large reply at such a distance.
pub(crate) const COPY_SKEW_BYTES: usize = 1024;
/// The longest time that the reply to a ping waits for other bytes.
const PONG_DELAY: Duration = Duration::from_millis(5);
/// The first bytes of a reply to a ping. Eight bytes of the ping follow.
pub(super) const PONG_HEAD: &[u8] = b"\0\0\x08\x06\x01\0\0\0\0";
const PONG_BYTES: usize = PONG_HEAD.len() + 8;

#[derive(Default)]
pub(super) struct Outbox {
    unsent: BytesMut,
    /// Set while only the reply to a ping waits.
    pong_due: Option<Pin<Box<Sleep>>>,
    /// The time of the last reply to a ping, until other bytes follow.
    last_pong: Option<Instant>,
    /// The last measured gap after such a reply was longer than [`PONG_DELAY`].
    is_quiet: bool,
}

impl Outbox {
    /// Keeps `data` for later, and returns its length. Returns `None` if it does not fit.
    pub(super) fn hold(&mut self, data: &[IoSlice<'_>]) -> Option<usize> {
        let len = data.iter().map(|part| part.len()).sum::<usize>();
        let is_lone_pong = self.unsent.is_empty()
            && matches!(data, [frame] if len == PONG_BYTES && frame.starts_with(PONG_HEAD));
        if let Some(last) = std::mem::replace(&mut self.last_pong, is_lone_pong.then(Instant::now))
        {
            self.is_quiet = last.elapsed() > PONG_DELAY;
        }
        let waits = is_lone_pong && !self.is_quiet;
        self.pong_due = waits.then(|| Box::pin(tokio::time::sleep(PONG_DELAY)));
        let total = self.unsent.len() + len;
        if total > UNSENT_BYTES_MAX {
            return None;
        }
        if total > self.unsent.capacity() {
            // Few steps of growth, because each step copies.
            self.grow_to((4 * total).min(UNSENT_BYTES_MAX));
        }
        data.iter().for_each(|part| self.unsent.extend_from_slice(part));
        Some(len)
    }

    /// As [`Outbox::hold`], with a higher limit, for bytes that the socket has refused.
    pub(super) fn hold_excess(&mut self, data: &[IoSlice<'_>]) -> Option<usize> {
        let len = data.iter().map(|part| part.len()).sum::<usize>();
        if self.excess_bytes() + len > EXCESS_BYTES_MAX {
            return None;
        }
        data.iter().for_each(|part| self.append(part));
        Some(len)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.unsent.is_empty()
    }

    /// Returns whether even the higher limit is reached.
    pub(super) fn is_full(&self) -> bool {
        self.excess_bytes() >= EXCESS_BYTES_MAX
    }

    /// Returns the waiting bytes beyond the usual limit.
    pub(super) fn excess_bytes(&self) -> usize {
        self.unsent.len().saturating_sub(UNSENT_BYTES_MAX)
    }

    /// Adds a few bytes behind the waiting ones, even beyond the limit.
    pub(super) fn append(&mut self, bytes: &[u8]) {
        self.unsent.extend_from_slice(bytes);
        self.pong_due = None;
    }

    fn grow_to(&mut self, capacity: usize) {
        // Short copies are never slow.
        let skew = if capacity > SKEWED_BYTES_MIN { COPY_SKEW_BYTES } else { 0 };
        let mut grown = BytesMut::with_capacity(skew + capacity);
        grown.put_bytes(0, skew);
        grown.advance(skew);
        grown.extend_from_slice(&self.unsent);
        self.unsent = grown;
    }

    /// Returns whether bytes must be sent now. Wakes the task once a waiting reply to a ping is due.
    pub(super) fn is_due(&mut self, cx: &mut Context<'_>) -> bool {
        !self.unsent.is_empty()
            && self.pong_due.as_mut().is_none_or(|due| due.as_mut().poll(cx).is_ready())
    }

    /// Writes the waiting bytes and `data`. Returns how many bytes of `data` were written.
    pub(super) fn write(
        &mut self,
        stream: &mut (impl AsyncWrite + Unpin),
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        while !self.unsent.is_empty() {
            let waiting = [IoSlice::new(&self.unsent)];
            let all = if data.is_empty() { &waiting[..] } else { &[&waiting[..], data].concat() };
            let written = ready!(Pin::new(&mut *stream).poll_write_vectored(cx, all))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            let Some(of_data) = written.checked_sub(self.unsent.len()) else {
                self.unsent.advance(written);
                continue;
            };
            // An idle connection keeps no buffer.
            self.unsent = BytesMut::new();
            self.pong_due = None;
            if of_data > 0 {
                return Poll::Ready(Ok(of_data));
            }
        }
        match data {
            [] => Poll::Ready(Ok(0)),
            data => Pin::new(&mut *stream).poll_write_vectored(cx, data),
        }
    }
}
