//! Lets the events that the member owes go before new writes, across all connections.
//!
//! One poll of a connection takes hundreds of writes, but sends only a piece or two of a watch. Under a flood of writes, a
//! watcher would therefore fall further and further behind, however fast its client reads. So new writes wait while any
//! connection is in *debt*: it has a watch stream with more events, and only the member's own work delays them.
//!
//! No write may wait for a client to read, or for an event's memory. hyper does not tell why it leaves a stream alone, so
//! a debt lapses unless the stream keeps renewing it:
//!
//! ```text
//! stream        produces a piece, and has more      the debt begins
//! connection    writes the piece                    first poll
//! stream        produces the next piece             renews the debt, if the window and the socket have taken the piece
//! connection                                        second poll without a renewal: the debt lapses
//! ```
//!
//! Tasks run in the order in which they wake, so a stream that the first poll has woken runs before the second. A stream
//! that reads its next events from the disk holds a [`Debt`] of its own meanwhile.
//!
//! If the writes share the watcher's connection, two more rules apply:
//!
//! - While the stream keeps renewing its debt, the connection reads less in each poll than it sends.
//! - The client's next window update may wait in the socket, behind its writes. That delay is the member's, so the debt
//!   does not lapse before the connection has read what has arrived.
//!
//! A fast client that reads a long history is owed events for minutes. So the wait of a write has a limit, which grows
//! with the writes that its connection has in progress. A lone small write never waits.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::task::{Context, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

/// The polls of its connection after which a debt lapses.
const POLLS_MAX: u8 = 2;
/// The same if the connection has more to read after each of them. A flood of reads may never empty the socket.
const READING_POLLS_MAX: u8 = 32;
/// A write may wait a millisecond for each so many bytes of its connection's writes. So each connection can still write about
/// 4 MB a second, or 4,000 small writes.
const BYTES_PER_MS: usize = 4 << 10;
const WAIT_MAX: Duration = Duration::from_millis(500);

/// The debts of all connections of a member.
#[derive(Default)]
pub(crate) struct OwedEvents {
    debts: AtomicUsize,
    all_lapsed: Notify,
}

/// The part of one connection in [`OwedEvents`].
#[derive(Default)]
pub(super) struct Debtor(Mutex<State>);

#[derive(Default)]
struct State {
    /// The task of the connection. Without one, as in the simulator, no debt begins, because none would lapse.
    connection: Option<Waker>,
    debt: Option<Debt>,
    /// The polls since the last renewal of `debt`.
    polls: u8,
    /// The last so many of those polls have left nothing to read.
    quiet_polls: u8,
}

/// Holds back new writes until it is dropped.
pub(crate) struct Debt(Arc<OwedEvents>);

/// Counts the polls of a connection. The connection has no debt after this is dropped.
pub(super) struct Polls<'a>(&'a Debtor);

impl OwedEvents {
    /// Waits until no connection is in debt, or as long as a connection with `write_bytes` in progress may wait.
    pub(crate) async fn let_pass(&self, write_bytes: usize) {
        let wait = Duration::from_millis((write_bytes / BYTES_PER_MS) as u64).min(WAIT_MAX);
        if wait.is_zero() || self.debts.load(SeqCst) == 0 {
            return;
        }
        // Without the box, each write would carry the memory of a timer.
        Box::pin(async {
            let all_lapsed = self.all_lapsed.notified();
            if self.debts.load(SeqCst) > 0 {
                // The write goes on after the timeout too.
                let _ = tokio::time::timeout(wait, all_lapsed).await;
            }
        })
        .await;
    }
}

impl Debtor {
    /// Begins or renews the debt, because a watch stream has produced a piece and has more.
    pub(super) fn owe(&self, events: &Arc<OwedEvents>) {
        let state = &mut *self.0.lock();
        let Some(connection) = &state.connection else { return };
        state.debt.get_or_insert_with(|| Debt::new(events));
        state.polls = 0;
        state.quiet_polls = 0;
        // h2 does not wake the connection for a stream whose window is closed.
        connection.wake_by_ref();
    }

    pub(super) fn count_polls(&self) -> Polls<'_> {
        Polls(self)
    }
}

impl Polls<'_> {
    /// Notes the end of a poll, in which the connection has written all that it could. Returns whether a stream is
    /// still sending, so that the next poll should read only a little.
    pub(super) fn note(&self, has_more_to_read: bool, cx: &Context<'_>) -> bool {
        let mut state = self.0.0.lock();
        state.connection.get_or_insert_with(|| cx.waker().clone());
        if state.debt.is_none() {
            return false;
        }
        state.polls += 1;
        state.quiet_polls = if has_more_to_read { 0 } else { state.quiet_polls + 1 };
        if state.quiet_polls == POLLS_MAX || state.polls == READING_POLLS_MAX {
            state.debt = None;
        } else {
            cx.waker().wake_by_ref();
        }
        state.polls < POLLS_MAX
    }
}

impl Drop for Polls<'_> {
    fn drop(&mut self) {
        *self.0.0.lock() = State::default();
    }
}

impl Debt {
    pub(crate) fn new(events: &Arc<OwedEvents>) -> Self {
        events.debts.fetch_add(1, SeqCst);
        Self(Arc::clone(events))
    }
}

impl Drop for Debt {
    fn drop(&mut self) {
        if self.0.debts.fetch_sub(1, SeqCst) == 1 {
            self.0.all_lapsed.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    const FLOOD_BYTES: usize = 8 << 20;

    fn poll(polls: &Polls<'_>) {
        polls.note(false, &Context::from_waker(Waker::noop()));
    }

    fn would_wait(events: &OwedEvents, write_bytes: usize) -> bool {
        events.let_pass(write_bytes).now_or_never().is_none()
    }

    #[tokio::test]
    async fn writes_wait_only_while_a_stream_keeps_sending() {
        let events = Arc::default();
        let debtor = Debtor::default();
        let polls = debtor.count_polls();
        poll(&polls);
        for _ in 0..10 {
            debtor.owe(&events);
            poll(&polls);
            assert!(would_wait(&events, FLOOD_BYTES));
            assert!(!would_wait(&events, 1 << 10), "a lone small write passes");
        }
        let mut write = Box::pin(events.let_pass(FLOOD_BYTES));
        assert!((&mut write).now_or_never().is_none());
        poll(&polls);
        assert!(write.now_or_never().is_some(), "the client has not taken the last piece");
    }

    #[tokio::test]
    async fn debt_lasts_while_a_window_update_may_be_unread() {
        let events = Arc::default();
        let debtor = Debtor::default();
        let polls = debtor.count_polls();
        poll(&polls);
        debtor.owe(&events);
        for number in 1..=READING_POLLS_MAX {
            assert!(would_wait(&events, FLOOD_BYTES));
            let is_sending = polls.note(true, &Context::from_waker(Waker::noop()));
            assert_eq!(is_sending, number == 1);
        }
        assert!(!would_wait(&events, FLOOD_BYTES));
    }

    #[tokio::test]
    async fn debt_needs_a_running_connection() {
        let events = Arc::default();
        let debtor = Debtor::default();
        let polls = debtor.count_polls();
        poll(&polls);
        debtor.owe(&events);
        drop(polls);
        debtor.owe(&events);
        assert!(!would_wait(&events, FLOOD_BYTES));
    }

    #[tokio::test]
    async fn endless_debt_only_delays_a_write() {
        let events = Arc::default();
        let _debt = Debt::new(&events);
        let began = tokio::time::Instant::now();
        events.let_pass(FLOOD_BYTES).await;
        assert!(began.elapsed() >= WAIT_MAX);
    }
}
