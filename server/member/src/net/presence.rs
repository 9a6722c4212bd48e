//! Finds out whether a client still waits for its write, before the member sends that write.
//!
//! A client that gives up a write repeats it elsewhere, and carries on. If the first member sent its copy afterwards, the
//! old write would overwrite newer ones. Once a call has ended, `CallState` of `quorate_logic::consensus` stops its command. But
//! a call ends only when the member has *read* its cancellation or the end of its connection. That comes too late in two
//! cases.
//!
//! # The cancellation has arrived together with the call
//!
//! The member was frozen, so its socket holds a put, and behind the put a cancellation or a FIN. The put would be with the
//! owner thread before the member has read on. So each write waits in [`confirm_caller`] until its connection has *caught
//! up*: the connection has read all that has arrived, or all that it may read for now.
//!
//! A connection usually empties its socket before any of its calls runs, so the usual write does not wait. Otherwise the
//! wait is short and cannot deadlock, because it never depends on the client: it ends once the connection finds its
//! socket empty or stops reading, and at the latest after [`CATCH_UP_BYTES_MAX`]. A waiting write holds its permit on the
//! connection, so the bound on a connection's proposals covers it. It does not count yet in the window of
//! queued writes that all connections share (`runtime::handle::window`).
//!
//! If the connection has read a cancellation or its own end, the call is dropped before it runs again:
//!
//! | protocol | the call is dropped by |
//! |---|---|
//! | HTTP/2 | `http::resets` |
//! | WebSocket | its session, which reads before it runs the call |
//! | HTTP/1 | `http::half_close`. A FIN may be only a half-close, so the write also waits while that is [in doubt](Presence::set_doubtful) |
//!
//! # The member does not read the connection
//!
//! As a last resort, `backpressure` *pauses* an HTTP/2 connection while its writes wait, for example if its client ignores
//! its window. Without a leader it stays so for seconds. The member then has three ways to learn that the client has
//! given up. None of them reads a further request.
//!
//! 1. `client_stream` still passes on the frames before the next request, which include cancellations.
//! 2. The kernel reports a FIN or a reset although unread bytes precede it. [`HangUpWatch`] looks for that report.
//! 3. If the socket is full, the FIN waits in the client's kernel, behind the bytes that do not fit. So the member *probes*
//!    a silent connection with a ping. A closed socket answers any byte with a reset, which the second way notices.
//!
//! None of the three can end the call of a client that still waits. A ping is valid at any time, and the member never
//! demands its reply. HTTP/2 has no half-close: h2 would also end the connection once it had read up to the FIN.
//!
//! A connection that is not read because its client does not read needs no probe. Its responses wait in the socket, so
//! a close fails the pending write.
//!
//! # What stays hidden
//!
//! - A cancellation behind a request that the member may not read yet, on a connection that stays open.
//! - A cancellation or a close that did not fit into the socket of a frozen member, and is still on its way when the
//!   member has emptied that socket. To wait for it would cost each bulk writer a round trip.
//! - A close during the last [`PROBE_SILENCE`], [`HANG_UP_INTERVAL`] and round trip before the command leaves.
//! - A close that a proxy has not passed on, or that the network has lost.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt as _;
use quorate_base::platform;
use rustix::io::ioctl_fionread;
use socket2::SockRef;
use tokio::io::Interest;
use tokio::sync::Notify;
use tokio::task::coop::has_budget_remaining;
use tokio::time::{Instant, Sleep, sleep};
use tokio_util::either::Either;

use super::{Decrypted, Intake, Metered, Sender, Stream};

/// The most bytes that a connection reads while a write waits for it. A flood of reads may never empty the socket.
const CATCH_UP_BYTES_MAX: u64 = 8 << 20;
/// A poll that reads fewer bytes has not found a full socket, and saves the system call that looks for more.
const BACKLOG_BYTES_MIN: u64 = 32 << 10;
/// The time between two looks at a paused connection.
const HANG_UP_INTERVAL: Duration = Duration::from_millis(10);
/// A connection is probed once nothing has been written to it for this long, because any other write is a probe too.
const PROBE_SILENCE: Duration = Duration::from_millis(50);

tokio::task_local! {
    /// The connection of the call that the task answers.
    static PRESENCE: Arc<Presence>;
}

/// The [`Sender`] of a TCP or Unix socket.
pub(crate) type SocketSender = Sender<Metered<Decrypted>>;

/// Tells the writes of one connection whether their client still waits.
#[derive(Default)]
pub(crate) struct Presence {
    /// The last poll of the connection has caught up, without a doubt. False during a poll, and after the last one.
    is_confirmed: AtomicBool,
    is_doubtful: AtomicBool,
    /// A write waits for `confirmation`.
    is_awaited: AtomicBool,
    confirmation: Notify,
}

/// Notices that a client has closed its side of a connection that the member does not read.
///
/// tokio wakes no task for a socket that is readable already, so this needs a timer.
#[derive(Default)]
pub(crate) struct HangUpWatch(Option<Pin<Box<Sleep>>>);

/// Waits until the connection of the current call has caught up. If the client has given up, the call is dropped here.
///
/// Work that outlives its call, such as the cleanup of a lock, runs in another task and never waits.
pub(crate) async fn confirm_caller() {
    let unconfirmed = |presence: &Arc<Presence>| {
        (!presence.is_confirmed.load(Relaxed)).then(|| Arc::clone(presence))
    };
    let Ok(Some(presence)) = PRESENCE.try_with(unconfirmed) else { return };
    // A runtime with several threads may run the connection on another one. In this order, that thread either
    // sees the waiting write, or has confirmed before the second check.
    let confirmation = presence.confirmation.notified();
    presence.is_awaited.store(true, SeqCst);
    if !presence.is_confirmed.load(SeqCst) {
        confirmation.await;
    }
}

impl Presence {
    /// Runs `work` as a part of this connection.
    pub(crate) fn scope<F: Future>(
        self: &Arc<Self>,
        work: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        PRESENCE.scope(Arc::clone(self), work)
    }

    /// Returns whether a write waits in [`confirm_caller`].
    pub(crate) fn is_awaited(&self) -> bool {
        self.is_awaited.load(Relaxed)
    }

    /// Holds back the writes, because the client may have left. Call this within [`Presence::serve`].
    pub(crate) fn set_doubtful(&self, is_doubtful: bool) {
        self.is_doubtful.store(is_doubtful, Relaxed);
    }

    /// Runs `connection`, which must include [`Intake::serve`]. Returns `None` if the client has left behind unread bytes.
    pub(crate) async fn serve<T>(
        self: &Arc<Self>,
        sender: SocketSender,
        intake: &Intake,
        connection: impl Future<Output = T>,
    ) -> Option<T> {
        let mut connection = pin!(self.scope(connection));
        let mut hang_up = HangUpWatch::default();
        let mut received_bytes = 0;
        let mut confirmed_bytes = 0;
        let mut is_behind = false;
        poll_fn(|cx| {
            self.is_confirmed.store(false, Relaxed);
            if let Poll::Ready(end) = connection.as_mut().poll(cx) {
                return Poll::Ready(Some(end));
            }

            let before = std::mem::replace(&mut received_bytes, intake.received_bytes());
            let read_bytes = received_bytes - before;
            // tokio also refuses a read once the task has used up its budget, so the socket only seems to be empty then.
            if (read_bytes > 0 || is_behind) && intake.is_drained() && has_budget_remaining() {
                // After a short read, tokio waits for the next event of the socket. But if the socket was full, the
                // client's kernel has been sending the rest of a backlog meanwhile. The event of those bytes wakes the task.
                let may_have_backlog = is_behind || read_bytes >= BACKLOG_BYTES_MIN;
                is_behind = may_have_backlog && sender.has_unread_bytes();
            } else {
                is_behind = read_bytes > 0;
                if is_behind {
                    // Only another poll can confirm, and a connection that has just been paused would get none.
                    cx.waker().wake_by_ref();
                }
            }

            // The end of the connection may hide behind unread bytes. Look for it before any write goes on.
            let delays_write = is_behind && self.is_awaited();
            if sender.is_paused() || (delays_write && sender.is_http2()) {
                let has_hung_up = hang_up.poll(&sender, HANG_UP_INTERVAL, cx).is_ready();
                if has_hung_up || sender.probe_http2(PROBE_SILENCE, cx).is_err() {
                    return Poll::Ready(None);
                }
            } else {
                hang_up.stop();
            }

            let has_read_enough = received_bytes - confirmed_bytes >= CATCH_UP_BYTES_MAX;
            if (!is_behind || has_read_enough) && !self.is_doubtful.load(Relaxed) {
                confirmed_bytes = received_bytes;
                self.is_confirmed.store(!is_behind, SeqCst);
                if self.is_awaited.swap(false, SeqCst) {
                    self.confirmation.notify_waiters();
                }
            }
            Poll::Pending
        })
        .await
    }
}

impl HangUpWatch {
    /// Is ready once a FIN or a reset has arrived. Until then, wakes the task after each `interval`.
    pub(crate) fn poll(
        &mut self,
        sender: &SocketSender,
        interval: Duration,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        if sender.has_hung_up() {
            return Poll::Ready(());
        }
        let timer = self.0.get_or_insert_with(|| Box::pin(sleep(interval)));
        while timer.as_mut().poll(cx).is_ready() {
            timer.as_mut().reset(Instant::now() + interval);
        }
        Poll::Pending
    }

    pub(crate) fn stop(&mut self) {
        self.0 = None;
    }
}

impl SocketSender {
    /// Returns whether no written byte waits for the client's kernel any more. That kernel has then either acknowledged
    /// all bytes, or reset the connection. Also true where the system does not tell.
    pub(crate) fn has_empty_send_queue(&self) -> bool {
        self.with_socket(|socket| match socket {
            Either::Left(tcp) => platform::socket_queue_bytes(&SockRef::from(tcp))
                .is_none_or(|(_, send_bytes)| send_bytes == 0),
            // A write to a closed Unix socket fails at once.
            Either::Right(_) => true,
        })
    }

    fn has_unread_bytes(&self) -> bool {
        let unread_bytes = self.with_socket(|socket| match socket {
            Either::Left(tcp) => ioctl_fionread(tcp),
            Either::Right(unix) => ioctl_fionread(unix),
        });
        unread_bytes.is_ok_and(|bytes| bytes > 0)
    }

    /// Asks only for the events that tokio has collected, so it needs no system call.
    fn has_hung_up(&self) -> bool {
        let events = self.with_socket(|socket| match socket {
            Either::Left(tcp) => tcp.ready(Interest::READABLE).now_or_never(),
            Either::Right(unix) => unix.ready(Interest::READABLE).now_or_never(),
        });
        matches!(events, Some(Ok(events)) if events.is_read_closed())
    }

    fn with_socket<T>(&self, look: impl FnOnce(&Stream) -> T) -> T {
        self.inspect(|metered| match metered.get_ref() {
            Either::Left(plaintext) => look(plaintext),
            Either::Right(tls) => look(tls.get_ref().0.get_ref()),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::UnixStream;

    use super::*;
    use crate::net::{Account, ClientStream};

    /// The connection reads in such small pieces that it needs many polls.
    #[tokio::test]
    async fn write_waits_until_the_socket_is_empty() {
        const SENT_BYTES: usize = 10_000;
        let (mut client, server) = UnixStream::pair().unwrap();
        client.write_all(&[b'x'; SENT_BYTES]).await.unwrap();
        server.readable().await.unwrap();
        let account = Account::default();
        let intake = Intake::new(&account, false);
        let server = intake.meter(Either::Left(Either::Right(server)));
        let mut stream = ClientStream::new(server, &account);
        let sender = stream.sender();
        let read_bytes = Cell::new(0);
        let connection = async {
            tokio::select! {
                biased;
                () = async {
                    while stream.read_u8().await.is_ok() {
                        read_bytes.set(read_bytes.get() + 1);
                    }
                } => panic!("the client has not left"),
                () = confirm_caller() => read_bytes.get(),
            }
        };
        let presence = Arc::new(Presence::default());
        let served = presence.serve(sender, &intake, intake.serve(connection)).await;
        assert_eq!(served, Some(SENT_BYTES));
    }

    #[test]
    fn work_without_connection_never_waits() {
        assert_eq!(confirm_caller().now_or_never(), Some(()));
    }
}
