//! Serves a client of HTTP/1 that closes its sending side after the request, as `nc -N` does.
//!
//! Such a client looks like a client that has left, until a write fails. So the connection stays while the response
//! makes progress, and ends after a silence. The allowed silence depends on the cost of serving a client that has left.
//!
//! A write needs more care. Suppose that `curl --max-time 1` gives up a put while the member has no leader, and repeats it
//! elsewhere. The member must drop that put, although it has nothing to write yet that could fail. So once a response of the
//! gateway is late, the member *probes*: it sends the first bytes of that response, `HTTP/1.`, one at a time. A closed
//! socket answers with a reset, which fails the next probe. A client that still reads just gets its response in pieces.
//!
//! The close may also be there before the write has left for the owner thread, for example because the member was frozen.
//! The member then *holds* the write, and probes at once. A client that still reads acknowledges the probe, and a closed
//! socket resets it. Either empties the socket's send queue. So the client is there if the queue is empty and one more probe
//! succeeds, however long a round trip takes. Only then does the write go on.
//!
//! The probes miss a client that has left in these cases, so its write may still be applied:
//!
//! - The client half-closes, and gives up after it has acknowledged the probes.
//! - A TCP proxy passes a close on as a half-close, and acknowledges the probes itself.
//! - The client pipelines more requests than the socket holds, so its close waits behind them.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use http::{Request, Version};
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep, sleep_until};

use super::path;
use super::router::Router;
use crate::grpc::gateway;
use crate::net::{HangUpWatch, Presence, SocketSender};

/// The silence for a request that ends by itself. It exceeds the default timeout of a request.
const BOUNDED_SILENCE: Duration = Duration::from_secs(15);
/// The silence for a watch or an observer, which never ends. Its client gets the events that exist already.
const ENDLESS_SILENCE: Duration = Duration::from_secs(1);

/// A response that is ready within this time is sent in one piece.
const PROBE_DELAY: Duration = Duration::from_millis(100);
/// The pause after each probe, in milliseconds. A reset takes one round trip, which may be of any length.
const PROBE_PAUSES_MS: [u64; 7] = [2, 10, 40, 150, 500, 2000, 0];

/// The state of one connection, which its latest request decides.
#[derive(Default)]
pub(super) struct HalfClose(Mutex<LatestRequest>);

#[derive(Default)]
struct LatestRequest {
    allowed_silence: Duration,
    /// The request is for the gateway, and has no response yet. Only then may the member probe.
    is_open: bool,
    next_probe: Option<Probe>,
    write: Write,
}

/// The state of a write that has found its connection half-closed.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Write {
    #[default]
    Absent,
    Held,
    Released,
}

#[derive(Clone, Copy)]
struct Probe {
    number: usize,
    due: Instant,
}

impl Probe {
    fn next(self) -> Option<Self> {
        let pause = Duration::from_millis(PROBE_PAUSES_MS[self.number]);
        let number = self.number + 1;
        (number < PROBE_PAUSES_MS.len()).then(|| Self { number, due: Instant::now() + pause })
    }
}

impl LatestRequest {
    /// Begins the probes anew, because an earlier probe does not show that the client is still there.
    fn hold_write(&mut self) {
        if self.is_open && self.write == Write::Absent {
            self.write = Write::Held;
            self.next_probe = Some(Probe { number: 0, due: Instant::now() });
        }
    }

    /// Notes that the socket has taken `probe`. `was_queue_empty` describes the send queue before that.
    fn note_probe(&mut self, probe: Probe, was_queue_empty: bool) {
        self.next_probe = probe.next();
        let is_acknowledged = probe.number > 0 && was_queue_empty;
        // After the last probe, nothing could show that the client has left.
        if self.write == Write::Held && (is_acknowledged || self.next_probe.is_none()) {
            self.write = Write::Released;
        }
    }
}

impl HalfClose {
    pub(super) fn observe<B>(&self, request: &Request<B>, router: &Router) {
        if request.version() == Version::HTTP_2 {
            return;
        }
        let decoded = path::decoded(request.uri());
        let method = gateway::method_of(decoded.as_ref().unwrap_or(request.uri()).path());
        let allowed_silence = match method {
            // A client that has left must neither win a lock, nor have its write applied long after.
            Some("Lock" | "Campaign") => Duration::ZERO,
            Some(_) if !router.serves_now() => Duration::ZERO,
            Some("Watch" | "Observe") => ENDLESS_SILENCE,
            _ => BOUNDED_SILENCE,
        };
        let next_probe = method.map(|_| Probe { number: 0, due: Instant::now() + PROBE_DELAY });
        *self.0.lock() = LatestRequest {
            allowed_silence,
            is_open: method.is_some(),
            next_probe,
            write: Write::Absent,
        };
    }

    /// Ends the probes, because hyper is about to write the response.
    pub(super) fn note_response(&self) {
        let mut latest = self.0.lock();
        *latest = LatestRequest { allowed_silence: latest.allowed_silence, ..Default::default() };
    }

    /// Runs `connection`, which reads and writes the stream of `sender`. Returns `None` if the client counts as gone.
    pub(super) async fn serve<T>(
        &self,
        sender: SocketSender,
        presence: &Presence,
        connection: impl Future<Output = T>,
    ) -> Option<T> {
        let mut connection = pin!(connection);
        let mut hang_up = HangUpWatch::default();
        let mut silence: Option<Box<Silence>> = None;
        poll_fn(|cx| {
            presence.set_doubtful(false);
            if let Poll::Ready(end) = connection.as_mut().poll(cx) {
                return Poll::Ready(Some(end));
            }
            let mut latest = self.0.lock();
            let half_close = if latest.is_open && sender.has_read_ahead() {
                // hyper reads a pipelined request only after this response, so the close would stay unread.
                hang_up.poll(&sender, PROBE_DELAY, cx).map(|()| Ok(sender.writes()))
            } else {
                hang_up.stop();
                sender.poll_half_close(cx)
            };
            let Ok(writes) = ready!(half_close) else { return Poll::Ready(None) };

            silence.take_if(|silence| silence.writes != writes);
            let silence = silence.get_or_insert_with(|| {
                let since = Instant::now();
                Box::new(Silence { writes, since, timer: Box::pin(sleep_until(since)) })
            });
            if presence.is_awaited() {
                latest.hold_write();
            }
            let has_left = silence.poll_end(&mut latest, &sender, cx);
            presence.set_doubtful(latest.write == Write::Held);
            has_left.map(|()| None)
        })
        .await
    }
}

/// The time since the half close, or since the last write after it.
struct Silence {
    /// The number of writes before the silence.
    writes: u64,
    since: Instant,
    timer: Pin<Box<Sleep>>,
}

impl Silence {
    /// Sends the probes that are due. Is ready once the client counts as gone.
    fn poll_end(
        &mut self,
        latest: &mut LatestRequest,
        sender: &SocketSender,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        let end = self.since + latest.allowed_silence;
        loop {
            let probe = latest.next_probe.filter(|probe| probe.due < end);
            self.timer.as_mut().reset(probe.map_or(end, |probe| probe.due));
            ready!(self.timer.as_mut().poll(cx));
            let Some(probe) = probe else { return Poll::Ready(()) };
            let was_queue_empty = sender.has_empty_send_queue();
            if ready!(sender.poll_probe(cx)).is_err() {
                return Poll::Ready(());
            }
            latest.note_probe(probe, was_queue_empty);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::UnixStream;
    use tokio_util::either::Either;

    use super::*;
    use crate::net::{Account, ClientStream, Intake};

    /// Without any patience, only the client's slow reading keeps the connection.
    #[tokio::test]
    async fn slow_reader_gets_the_whole_response() {
        let (mut client, server) = UnixStream::pair().unwrap();
        client.shutdown().await.unwrap();
        server.writable().await.unwrap();
        let account = Account::default();
        let server = Intake::new(&account, false).meter(Either::Left(Either::Right(server)));
        let mut stream = ClientStream::new(server, &account);
        let response = vec![7; 8 << 20];
        let (half_close, presence) = (HalfClose::default(), Presence::default());
        let mut served =
            pin!(half_close.serve(stream.sender(), &presence, stream.write_all(&response)));
        let mut received = vec![0; response.len()];
        let mut received_bytes = 0;
        for _ in 0..2 {
            assert!(tokio::time::timeout(Duration::from_millis(10), &mut served).await.is_err());
            received_bytes += client.read(&mut received[received_bytes..]).await.unwrap();
        }
        let (served, read) =
            tokio::join!(served, client.read_exact(&mut received[received_bytes..]));
        assert!(served.is_some() && read.is_ok());
    }

    /// On a far link, several probes leave before the first one is acknowledged or reset.
    #[test]
    fn write_is_held_until_a_probe_is_acknowledged() {
        for acknowledged_at in 0..10 {
            let mut latest = LatestRequest { is_open: true, ..LatestRequest::default() };
            latest.hold_write();
            let mut probes = 0;
            while latest.write == Write::Held {
                let was_queue_empty = probes == 0 || probes >= acknowledged_at;
                latest.note_probe(latest.next_probe.unwrap(), was_queue_empty);
                probes += 1;
            }
            assert_eq!(probes, (acknowledged_at + 1).clamp(2, PROBE_PAUSES_MS.len()));
        }
    }
}
