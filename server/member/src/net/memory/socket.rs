//! Puts the kernel's buffers for a connection on the account of that connection.
//!
//! Cgroup v2 charges those buffers to the member's container, so they can get the member killed. They fill in two ways:
//!
//! - The client does not read. The send queue then keeps the unsent bytes, which `listener` limits to 256 KiB.
//! - The member does not read, because `backpressure` has paused the connection. The receive queue then grows to the size
//!   that the kernel has tuned it to, which can be many MiB.
//!
//! Small fixed buffers would bound both queues, but also the throughput of a client on a far link. So the kernel keeps
//! tuning the buffers, and the member measures what they really hold. Responses then wait for room in the budget.
//!
//! The queues also change while the connection's task sleeps, and no event reports that. So the member measures after
//! each [`STEP_BYTES`] of traffic, and on a timer while the socket holds bytes or is not being read. An idle
//! connection has no timer.
//!
//! Closing a socket does not free its send queue: the kernel tries for minutes to deliver the rest. So a connection stays on
//! its account until the client has the last response, and is reset if it must end earlier.
//!
//! The member resets such a connection if the client reads nothing for a minute, or if the budget
//! needs the memory.
//!
//! A client that is slow or has stopped reading holds up to about 300 KiB of responses while the
//! member has enough memory, and otherwise about 32 KiB. A burst of new connections needs no extra
//! memory, because the member accepts connections only as fast as it can count their buffers.

use std::convert::Infallible;
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use quorate_base::platform;
use socket2::SockRef;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::either::Either;

use super::{Account, Intake, Metered};
use crate::net::{ClientStream, Decrypted};

/// Queues count in steps of this size, so that small requests cost neither a system call nor a timer.
const STEP_BYTES: usize = 16 << 10;
/// The time between two measurements of a connection without traffic. It doubles from the first value to the second.
///
/// Only a measurement shows a waiting response that its socket has drained. So that response loses at most as much time as the socket
/// has taken to drain, while a thousand stopped clients cost little CPU time.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// After a connection has ended, its client loses the rest of the last response if it takes none of it for this long.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// The kernel's memory for one connection. Keeps the socket open until it is dropped.
pub(crate) struct SocketMemory {
    stream: ClientStream<Metered<Decrypted>>,
    /// True once the member stops. The kernel may then deliver the rest after the process has exited.
    stop: watch::Receiver<bool>,
}

/// The memory of a socket's queues, with the kernel's overhead, rounded down to [`STEP_BYTES`].
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Queues {
    receive_bytes: usize,
    /// Includes the bytes that are on their way, until the client acknowledges them.
    send_bytes: usize,
}

/// The responses that have reached the socket, and not yet the client. Counts bytes, and not their memory.
#[derive(Clone, Copy)]
pub(super) struct Backlog {
    pub(super) unsent_bytes: usize,
    /// Includes the bytes that are on their way.
    pub(super) queued_bytes: usize,
    pub(super) is_write_blocked: bool,
}

impl SocketMemory {
    pub(crate) fn new(
        stream: &ClientStream<Metered<Decrypted>>,
        stop: watch::Receiver<bool>,
    ) -> Self {
        Self { stream: stream.share(), stop }
    }

    /// Keeps the memory of the socket on `account`. Poll this after the connection, in the same task.
    pub(crate) async fn follow(&self, account: &Account, intake: &Intake) -> Infallible {
        let mut held = account.hold_bytes(0);
        let mut pause = PAUSE_MIN;
        let mut queues = Queues::default();
        let mut measured_at = Instant::now();
        loop {
            // Even the first measurement can find bytes, which have arrived before the connection was accepted.
            let before = std::mem::replace(&mut queues, self.measure());
            if queues.send_bytes != before.send_bytes {
                pause = PAUSE_MIN;
            }
            held.set_socket(queues.receive_bytes, queues.send_bytes);
            let backlog = self.backlog(queues);
            let previous_at = std::mem::replace(&mut measured_at, Instant::now());
            account.note_backlog(backlog, measured_at - previous_at);

            let traffic_bytes = intake.traffic_bytes();
            let has_traffic = || intake.traffic_bytes() - traffic_bytes >= STEP_BYTES as u64;
            if queues == Queues::default() && !backlog.is_write_blocked {
                until(|| has_traffic() || !intake.is_drained()).await;
            }
            // Without the box, each idle connection would keep the memory of a timer.
            pause = match Box::pin(timeout(pause, until(has_traffic))).await {
                Ok(()) => PAUSE_MIN,
                Err(_) => PAUSE_MAX.min(2 * pause),
            };
        }
    }

    fn backlog(&self, queues: Queues) -> Backlog {
        let is_write_blocked = self.stream.is_write_blocked();
        let read = |socket: SockRef<'_>| platform::socket_backlog_bytes(&socket);
        let counted = (queues.send_bytes > 0).then(|| self.with_socket(read)).flatten();
        // A Unix socket has no bytes on their way, so its whole queue waits for the client.
        let (unsent_bytes, queued_bytes) =
            counted.unwrap_or((queues.send_bytes, queues.send_bytes));
        Backlog { unsent_bytes, queued_bytes, is_write_blocked }
    }

    /// Waits until the client has the last response of a connection that has ended, or has stopped reading it.
    pub(crate) async fn wait_for_delivery(&self) {
        // The socket has refused a part of the response, so the client can never get all of it.
        if self.stream.is_write_blocked() {
            return;
        }
        let mut pause = PAUSE_MIN;
        let mut send_bytes = usize::MAX;
        let mut moved_at = Instant::now();
        while self.holds_memory_after_close() && moved_at.elapsed() < DELIVERY_TIMEOUT {
            let before = std::mem::replace(&mut send_bytes, self.measure().send_bytes);
            if send_bytes < before {
                moved_at = Instant::now();
            }
            // Without the box, each open connection would keep the memory of a timer.
            Box::pin(sleep(pause)).await;
            pause = PAUSE_MAX.min(2 * pause);
        }
    }

    /// Returns whether closing the socket now would leave a send queue that a running member must pay for.
    fn holds_memory_after_close(&self) -> bool {
        !*self.stop.borrow() && self.measure().send_bytes > 0
    }

    /// Returns empty queues in a sandbox that does not report them.
    fn measure(&self) -> Queues {
        self.with_socket(read_queues).unwrap_or_default()
    }

    fn with_socket<T>(&self, action: impl FnOnce(SockRef<'_>) -> T) -> T {
        self.stream.inspect(|metered| {
            let socket = match metered.get_ref() {
                Either::Left(plaintext) => plaintext,
                Either::Right(tls) => tls.get_ref().0.get_ref(),
            };
            match socket {
                Either::Left(tcp) => action(SockRef::from(tcp)),
                Either::Right(unix) => action(SockRef::from(unix)),
            }
        })
    }
}

impl Drop for SocketMemory {
    fn drop(&mut self) {
        if self.holds_memory_after_close() {
            // With this option, the close resets the connection and frees the queue. After a failure, it is freed later.
            let _ = self.with_socket(|socket| socket.set_linger(Some(Duration::ZERO)));
        }
    }
}

/// Waits for a condition that only the current task changes, and that therefore needs no waker.
async fn until(condition: impl Fn() -> bool) {
    poll_fn(|_| if condition() { Poll::Ready(()) } else { Poll::Pending }).await;
}

fn read_queues(socket: SockRef<'_>) -> Option<Queues> {
    let (receive_bytes, send_bytes) = platform::socket_queue_bytes(&socket)?;
    Some(Queues {
        receive_bytes: receive_bytes / STEP_BYTES * STEP_BYTES,
        send_bytes: send_bytes / STEP_BYTES * STEP_BYTES,
    })
}
