//! Decides when the owner thread borrows the [runtime of the peer connections](PeerRuntime), and waits for work there.
//!
//! One thread is cheaper, but two are faster. The peer thread keeps the runtime if the owner thread is short of CPU time,
//! or if its syncs take so long that full sockets would limit replication.

use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_logic::consensus::Message;
use tokio::task::yield_now;
use tokio::time::{Sleep, sleep};

use super::handle::{Batch, Handle, PeerRuntime};

/// The share of a core, in percent, up to which the owner thread keeps the runtime.
const KEEP_CPU_PERCENT_MAX: u32 = 70;
/// The share up to which it borrows the runtime. The tasks will add about as much again.
const BORROW_CPU_PERCENT_MAX: u32 = 30;
/// The longest mean time between two waits for work.
const TURN_MAX: Duration = Duration::from_millis(5);
/// Ticks in a row that must allow borrowing, so that the runtime does not change hands all the time.
const CALM_TICKS_MIN: u32 = 3;
/// The same after a loan that took too much CPU time. Without the loan, this thread cannot see the load of the tasks.
const OVERLOAD_TICKS_MIN: u32 = 50;
/// The most rounds of tasks before a tick, each for some dozens of requests.
const DRAIN_ROUNDS_MAX: usize = 100;

#[derive(Default)]
pub(super) struct Borrower {
    /// `None` in the simulator, and until the peer port has started.
    runtime: Option<Arc<PeerRuntime>>,
    /// Outlives the visits, because each new timer costs tokio two system calls.
    timer: Option<Pin<Box<Sleep>>>,
    /// The calm ticks that must still pass before the next loan.
    pause_ticks: u32,
    /// The CPU time of this thread at the last tick.
    cpu_time: Duration,
    /// The number of waits since the last tick, and their time.
    waits: u32,
    waited: Duration,
}

/// The time at which a borrowed runtime writes messages to their sockets.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Departure {
    /// Slow work may follow. For example, followers should sync beside their leader.
    Now,
    /// [`Borrower::next_batch`] follows, which runs the tasks anyway. This saves a poll of the sockets.
    /// If work arrives just as that wait begins, the messages leave one round later.
    AtNextWait,
}

/// The work of the owner thread between two ticks.
#[derive(Clone, Copy)]
struct Usage {
    elapsed: Duration,
    cpu_time: Duration,
    mean_turn: Duration,
}

impl Usage {
    /// Returns the calm ticks that must follow this one before the next loan.
    fn pause_ticks(self, is_lent: bool) -> u32 {
        let exceeds = |percent: u32| self.cpu_time * 100 > self.elapsed * percent;
        if is_lent && exceeds(KEEP_CPU_PERCENT_MAX) {
            OVERLOAD_TICKS_MIN
        } else if self.mean_turn > TURN_MAX || (!is_lent && exceeds(BORROW_CPU_PERCENT_MAX)) {
            CALM_TICKS_MIN
        } else {
            0
        }
    }
}

impl Borrower {
    fn borrowed(&self) -> Option<&PeerRuntime> {
        self.runtime.as_deref().filter(|runtime| runtime.is_lent())
    }

    /// As [`OwnerQueue::next_batch`](super::handle::OwnerQueue::next_batch). The batch has the messages that were in
    /// the sockets.
    pub(super) fn next_batch(&mut self, handle: &Handle, deadline: Instant) -> Batch {
        let began = Instant::now();
        let queue = handle.queue();
        let batch = match self.runtime.as_deref().filter(|runtime| runtime.is_lent()) {
            None => queue.next_batch(deadline),
            Some(runtime) => runtime.visit(async {
                if deadline <= began || queue.needs_owner() {
                    receive().await;
                } else {
                    let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(Duration::ZERO)));
                    if timer.deadline() != deadline.into() {
                        timer.as_mut().reset(deadline.into());
                    }
                    tokio::select! { biased; () = queue.arrival() => {}, () = timer => {} }
                }
                queue.take_batch()
            }),
        };
        self.waits += 1;
        self.waited += began.elapsed();
        batch
    }

    /// Moves the requests in the sockets to the queue, so that a lease renewal from the last sync precedes the tick.
    pub(super) fn drain_sockets(&self, handle: &Handle) {
        let Some(runtime) = self.borrowed() else { return };
        runtime.visit(async {
            for _ in 0..DRAIN_ROUNDS_MAX {
                let before = handle.queue().waiting_count();
                receive().await;
                if handle.queue().waiting_count() == before {
                    return;
                }
            }
        });
    }

    /// Returns the members that became unreachable.
    pub(super) fn send(
        &self,
        handle: &Handle,
        messages: Vec<Message>,
        departure: Departure,
    ) -> Vec<u64> {
        let Some(runtime) = self.borrowed() else { return handle.peers().send(messages) };
        runtime.visit(async {
            let unreachable = handle.peers().send(messages);
            if departure == Departure::Now {
                yield_now().await;
            }
            unreachable
        })
    }

    /// Borrows or returns the runtime at a tick, `elapsed` after the last one. Without peers, borrowing gains nothing.
    pub(super) fn adapt(&mut self, handle: &Handle, elapsed: Duration, has_peers: bool) {
        let usage = self.take_usage(elapsed);
        if self.runtime.is_none() {
            self.runtime = handle.queue().peer_runtime().cloned();
        }
        let Some(runtime) = &self.runtime else { return };
        let pause_ticks = usage.pause_ticks(runtime.is_lent());
        self.pause_ticks = self.pause_ticks.saturating_sub(1).max(pause_ticks);
        if has_peers && self.pause_ticks == 0 {
            runtime.borrow();
        } else {
            runtime.give_back();
        }
    }

    fn take_usage(&mut self, elapsed: Duration) -> Usage {
        let now = quorate_base::platform::thread_cpu_time();
        let cpu_time = now.saturating_sub(std::mem::replace(&mut self.cpu_time, now));
        let working = elapsed.saturating_sub(std::mem::take(&mut self.waited));
        Usage { elapsed, cpu_time, mean_turn: working / std::mem::take(&mut self.waits).max(1) }
    }

    /// Returns the runtime for good.
    pub(super) fn resign(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.give_back();
        }
    }
}

/// After the first yield tokio polls the sockets, and during the second it runs some dozens of their tasks.
async fn receive() {
    yield_now().await;
    yield_now().await;
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::os::unix::net::UnixStream;

    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[test]
    fn busy_or_slow_owner_leaves_peers_to_their_thread() {
        let cases = [
            (20, 1, false, 0),
            (50, 1, false, CALM_TICKS_MIN),
            (50, 1, true, 0),
            (80, 1, true, OVERLOAD_TICKS_MIN),
            (1, 10, true, CALM_TICKS_MIN),
        ];
        for (cpu_ms, turn_ms, is_lent, expected) in cases {
            let usage = Usage {
                elapsed: Duration::from_millis(100),
                cpu_time: Duration::from_millis(cpu_ms),
                mean_turn: Duration::from_millis(turn_ms),
            };
            assert_eq!(usage.pause_ticks(is_lent), expected, "{cpu_ms} {turn_ms} {is_lent}");
        }
    }

    /// tokio does not promise this order. Without it, a busy owner thread would get messages one round later.
    #[test]
    fn one_visit_reads_what_is_in_a_socket() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().unwrap();
        let (mut sender, receiver) = UnixStream::pair().unwrap();
        receiver.set_nonblocking(true).unwrap();
        let read = runtime.spawn(async {
            tokio::net::UnixStream::from_std(receiver).unwrap().read_u8().await.unwrap()
        });
        runtime.block_on(receive());
        sender.write_all(b"m").unwrap();
        runtime.block_on(receive());
        assert!(read.is_finished());
    }
}
