//! Serves a client of HTTP/1 that closes its sending side after the request, as `nc -N` does.
//!
//! Such a client looks like a client that has left, until a write fails. So the connection stays while the response
//! makes progress, and ends after a silence. The allowed silence depends on the cost of serving a client that has left.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Poll, ready};
use std::time::Duration;

use http::{Request, Version};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, Sleep, sleep_until};

use super::path;
use super::router::Router;
use crate::member::grpc::gateway;
use crate::member::net::Sender;

/// The silence for a request that ends by itself. It exceeds the default timeout of a request.
const BOUNDED_SILENCE: Duration = Duration::from_secs(15);
/// The silence for a watch or an observer, which never ends. Its client gets the events that exist already.
const ENDLESS_SILENCE: Duration = Duration::from_secs(1);

/// The allowed silence of one connection, which its latest request decides.
#[derive(Default)]
pub(super) struct HalfClose(Mutex<Duration>);

impl HalfClose {
    pub(super) fn observe<B>(&self, request: &Request<B>, router: &Router) {
        if request.version() == Version::HTTP_2 {
            return;
        }
        let decoded = path::decoded(request.uri());
        *self.0.lock() = match gateway::method_of(decoded.as_ref().unwrap_or(request.uri()).path())
        {
            // A client that has left must neither win a lock, nor have its write applied long after.
            Some("Lock" | "Campaign") => Duration::ZERO,
            Some(_) if !router.serves_now() => Duration::ZERO,
            Some("Watch" | "Observe") => ENDLESS_SILENCE,
            _ => BOUNDED_SILENCE,
        };
    }

    /// Runs `connection`, which reads and writes the stream of `sender`. Returns `None` if the client counts as gone.
    pub(super) async fn serve<S: AsyncRead + AsyncWrite + Unpin, T>(
        &self,
        sender: Sender<S>,
        connection: impl Future<Output = T>,
    ) -> Option<T> {
        let mut connection = pin!(connection);
        let mut silence: Option<Box<Silence>> = None;
        poll_fn(|cx| {
            if let Poll::Ready(end) = connection.as_mut().poll(cx) {
                return Poll::Ready(Some(end));
            }
            let Ok(writes) = ready!(sender.poll_half_close(cx)) else { return Poll::Ready(None) };
            silence.take_if(|silence| silence.writes != writes);
            let silence = silence.get_or_insert_with(|| {
                let since = Instant::now();
                Box::new(Silence { writes, since, timer: Box::pin(sleep_until(since)) })
            });
            silence.timer.as_mut().reset(silence.since + *self.0.lock());
            silence.timer.as_mut().poll(cx).map(|()| None)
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

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::member::net::{ClientMemory, ClientStream};

    /// Without any patience, only the client's slow reading keeps the connection.
    #[tokio::test]
    async fn slow_reader_gets_the_whole_response() {
        let (mut client, server) = tokio::io::duplex(100);
        client.shutdown().await.unwrap();
        let mut stream =
            ClientStream::new(server, ClientMemory::new(0).open("").0.account().reading());
        let (sender, half_close) = (stream.sender(), HalfClose::default());
        let mut served = pin!(half_close.serve(sender, stream.write_all(&[7; 300])));
        for _ in 0..2 {
            assert!(tokio::time::timeout(Duration::from_millis(10), &mut served).await.is_err());
            client.read_exact(&mut [0; 100]).await.unwrap();
        }
        assert!(served.await.is_some());
    }
}
