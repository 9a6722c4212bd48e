//! A small HTTP/1 server for the status pages of the operator and the archiver, which any pod can reach.
//!
//! Its memory is bounded: each of a few connections holds one short request and one page. A new connection evicts the
//! oldest, so idle callers cannot keep out a probe.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use http::{Request, Response, Uri};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep};

const CONNECTIONS_MAX: usize = 64;
/// However fast connections arrive, each lives this long. A full backlog still drains within a probe's second.
const AGE_MIN: Duration = Duration::from_millis(25);
/// The time for the head of a request.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
const HEAD_BYTES_MAX: usize = 32 << 10;
/// The pause after a failed accept, as when the process has no file descriptors left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Answers each request with the page of its URI. Never ends, and spawns no task.
pub async fn serve_pages(
    listener: TcpListener,
    page: impl Fn(&Uri) -> Response<String>,
) -> Infallible {
    serve(|cx| listener.poll_accept(cx).map_ok(|(socket, _)| socket), page).await
}

async fn serve<S: AsyncRead + AsyncWrite + Unpin>(
    mut accept: impl FnMut(&mut Context<'_>) -> Poll<io::Result<S>>,
    page: impl Fn(&Uri) -> Response<String>,
) -> Infallible {
    let service = service_fn(|request: Request<_>| {
        std::future::ready(Ok::<_, Infallible>(page(request.uri())))
    });
    let mut http = http1::Builder::new();
    // Without keep-alive, pipelined requests cannot take the thread, and a caller that reads nothing holds one page.
    http.keep_alive(false).max_buf_size(HEAD_BYTES_MAX);
    // A client such as `nc -N` closes its sending side after the request.
    http.half_close(true);
    http.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT);
    let mut connections: VecDeque<(Instant, http1::Connection<_, _>)> = VecDeque::new();
    let mut pause = Box::pin(sleep(Duration::ZERO));
    poll_fn(|cx| {
        // A failed connection concerns only its client.
        connections.retain_mut(|(_, connection)| Pin::new(connection).poll(cx).is_pending());
        ready!(pause.as_mut().poll(cx));

        // One connection may exceed the limit, until the oldest has reached its minimum age.
        if connections.len() > CONNECTIONS_MAX {
            let evictable_at = connections[0].0 + AGE_MIN;
            if Instant::now() < evictable_at {
                pause.as_mut().reset(evictable_at);
            } else {
                connections.pop_front();
            }
        } else if let Ok(socket) = ready!(accept(cx)) {
            let connection = http.serve_connection(TokioIo::new(socket), service);
            connections.push_back((Instant::now(), connection));
        } else {
            pause.as_mut().reset(Instant::now() + ACCEPT_PAUSE);
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};

    use super::*;

    /// Serves `accepted` in this order, and returns the response to a probe that connects last.
    async fn probe_after(mut accepted: VecDeque<io::Result<DuplexStream>>) -> String {
        let (mut probe, socket) = duplex(1000);
        accepted.push_back(Ok(socket));
        let accept = |_: &mut Context<'_>| accepted.pop_front().map_or(Poll::Pending, Poll::Ready);
        let mut response = String::new();
        probe.write_all(b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        probe.shutdown().await.unwrap();
        tokio::select! {
            never = serve(accept, |uri| Response::new(uri.to_string())) => match never {},
            read = tokio::time::timeout(HEAD_TIMEOUT / 2, probe.read_to_string(&mut response)) => {
                read.unwrap().unwrap();
            }
        }
        response
    }

    #[tokio::test]
    async fn failed_accept_only_pauses() {
        let failures = (0..3).map(|_| Err(io::Error::other("too many open files")));
        assert!(probe_after(failures.collect()).await.ends_with("\r\n\r\n/healthz"));
    }

    #[tokio::test]
    async fn idle_connections_do_not_keep_out_probes() {
        let (_idle, sockets): (Vec<_>, Vec<_>) =
            (0..3 * CONNECTIONS_MAX).map(|_| duplex(1000)).unzip();
        assert!(probe_after(sockets.into_iter().map(Ok).collect()).await.ends_with("/healthz"));
    }
}
