//! Serves the connections of clients with hyper, and lets them end when the member stops.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use http::{Request, Version};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::server::graceful::{GracefulShutdown, Watcher};
use tokio::sync::watch;
use tokio_util::either::Either;

use super::drain::Drain;
use super::half_close::HalfClose;
use super::keep_alive::KeepAlive;
use super::link::Link;
use super::resets::{Streams, UnlessReset};
use super::router::{self, Router};
use super::shedding::{Client, Shedding};
use crate::config::{Http2Config, HttpConfig};
use crate::grpc::RefusedStream;
use crate::net::{
    Acceptor, Account, CONNECTION_WINDOW_BYTES, ClientMemory, ClientStream, ClientThreads,
    ConnectionLimit, Decrypted, FRAME_BYTES_MAX, Intake, Listener, Metered, Presence, Share, Slot,
    SocketMemory, SocketSender, Stream,
};
use crate::telemetry::{IntGauge, Metrics};

/// Bytes that a client may send on one stream before the server reads them.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
/// Longest metadata of a call, as in gRPC for Go.
const HEADER_BYTES_MAX: u32 = 16 << 20;
/// A stream produces its next piece once fewer bytes wait to be sent. Bytes on their way to the client do not count.
const SEND_BUFFER_BYTES_MAX: usize = 64 << 10;
/// Streams that a client may open and cancel before the server accepts them. Kubernetes cancels many.
const PENDING_RESETS_MAX: usize = 4096;
/// The highest limit of streams that a client is told. gRPC over OkHttp reads the limit as a signed number, and with a
/// negative one it never begins a call. A client has only 2^30 stream IDs, so it cannot reach this limit.
const STREAMS_MAX: u32 = i32::MAX.cast_unsigned();
/// The time for the first bytes of a connection, and for the head of an HTTP/1 request from its first byte on.
const HEAD_TIMEOUT: Duration = Duration::from_secs(60);

/// How a listener treats its connections.
#[derive(Clone)]
pub struct ConnectionOptions {
    pub http2: Http2Config,
    pub limit: ConnectionLimit,
    /// Counts open connections.
    pub metrics: Arc<Metrics>,
    pub memory: ClientMemory,
}

/// The default serves plaintext on the calling thread.
#[derive(Default)]
pub struct Serving {
    pub acceptor: Acceptor,
    pub config: Arc<HttpConfig>,
    pub threads: ClientThreads,
    pub shedding: Arc<Shedding>,
}

/// The parts that all connections of a listener share.
struct Port {
    acceptor: Acceptor,
    http2: Http2Config,
    memory: ClientMemory,
    config: Arc<HttpConfig>,
    shedding: Arc<Shedding>,
    stop: watch::Receiver<bool>,
    drain: Drain,
    head_timeout: Duration,
}

impl Port {
    /// Lets a connection take part in the [`Drain`] of a stop.
    async fn drain_at_stop(&self, account: &Account, intake: &Intake) -> Infallible {
        // A dropped sender stops the listener too.
        let _ = self.stop.clone().wait_for(|stop| *stop).await;
        self.drain.follow(account, intake).await
    }

    /// Keeps a connection that has ended with the member open, until its client has read the last responses.
    async fn linger_at_stop(&self, closed: SocketSender, account: &Account, intake: &Intake) {
        if *self.stop.borrow() {
            let _unread_responses = account.hold_call();
            intake.serve(closed.linger()).await;
        }
    }

    /// Runs a connection, and keeps its socket on the account until the client has the last response.
    async fn run(
        &self,
        connection: impl Future<Output = ()>,
        socket: &SocketMemory,
        account: &Account,
        intake: &Intake,
    ) {
        tokio::select! {
            biased;
            never = self.drain_at_stop(account, intake) => match never {},
            () = connection.then(|()| socket.wait_for_delivery()) => {}
            never = socket.follow(account, intake) => match never {},
        }
    }
}

/// Counts an open connection until it ends or is evicted.
struct Counted(IntGauge);

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.dec();
    }
}

impl Listener {
    /// Serves `router` until `stop` is true, then lets open calls finish.
    pub async fn serve(
        self,
        Serving { acceptor, config, threads, shedding }: Serving,
        router: Router,
        options: ConnectionOptions,
        mut stop: watch::Receiver<bool>,
    ) {
        let acceptor = acceptor.beside(&options.memory);
        let port = Arc::new(Port {
            acceptor,
            http2: options.http2,
            memory: options.memory,
            config,
            shedding,
            stop: stop.clone(),
            drain: Drain::default(),
            head_timeout: HEAD_TIMEOUT,
        });
        let graceful = GracefulShutdown::new();
        let accepting = self.accept_each("connection", &options.limit, &threads, |stream, slot| {
            let connection =
                serve(stream, slot, Arc::clone(&port), router.clone(), graceful.watcher());
            let open = options.metrics.own.connections.clone();
            open.inc();
            let counted = Counted(open);
            async move {
                connection.await;
                drop(counted);
            }
        });
        tokio::select! {
            never = accepting => match never {},
            never = port.memory.supervise() => match never {},
            _ = stop.wait_for(|stop| *stop) => {}
        }
        drop(self);
        tokio::select! {
            () = graceful.shutdown() => {}
            () = port.drain.expired() => tracing::info!("connections are still open and end with the process"),
        }
    }
}

/// Returns a server for a client of HTTP/1 or HTTP/2, whose calls of HTTP/2 run in `streams`.
fn http(port: &Port, streams: Streams, keep_alive: KeepAlive) -> auto::Builder<Streams> {
    let config = port.http2;
    let mut builder = auto::Builder::new(streams);
    builder.http1().timer(keep_alive).header_read_timeout(port.head_timeout);
    // `HalfClose` ends the connection of a client that has left.
    builder.http1().half_close(true);
    // Some clients know only etcd's spelling. LavinMQ, for example, looks for `Content-Length`.
    builder.http1().title_case_headers(true);
    // A timeout of zero disables pings, as in etcd.
    let keepalive = config.keepalive_interval.filter(|_| !config.keepalive_timeout.is_zero());
    builder
        .http2()
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES_MAX)
        .max_header_list_size(HEADER_BYTES_MAX)
        .max_send_buf_size(SEND_BUFFER_BYTES_MAX)
        .max_concurrent_streams(config.concurrent_streams_max.min(STREAMS_MAX))
        .max_pending_accept_reset_streams(PENDING_RESETS_MAX)
        // Each refused request causes an error if the client goes on sending it. A limit would end the connection with all
        // its watches.
        .max_local_error_reset_streams(None)
        .keep_alive_interval(keepalive)
        .keep_alive_timeout(config.keepalive_timeout);
    builder
}

/// Serves one connection to its end. Closes the connection of a client that never sends anything.
///
/// A stop waits until each connection has dropped its [`Watcher`].
async fn serve(
    stream: Stream,
    slot: Arc<Slot>,
    port: Arc<Port>,
    mut router: Router,
    _open: Watcher,
) {
    let address = client_address(&stream);
    let client = Client::new(Arc::clone(&port.shedding), &stream);
    let Some((stream, mut session)) = port.acceptor.accept(stream).await else { return };
    let (open, over_budget) = port.memory.open(&address);
    let account = open.account().with_certificate(session.certificate());
    slot.spare_while_busy(&account);
    if router.grpc {
        slot.keep_unless_idle();
    }
    let is_tls = matches!(stream, Either::Right(_));
    let intake = Intake::new(&account, is_tls);
    let mut stream = ClientStream::new(intake.meter(stream), &account);
    let socket = SocketMemory::new(&stream, port.stop.clone());
    // Over TLS, probes use HTTP/2 as well. They need `/livez` while the member starts.
    let waits = router.grpc && !session.offers_http1;
    let share = Share::new(&account);
    let served = std::pin::pin!(async {
        if !may_begin(&mut stream, waits.then_some(&mut router), port.head_timeout).await {
            return;
        }
        if router.grpc && stream.is_http2().await == Some(true) {
            slot.keep();
        }
        let keep_alive = KeepAlive::new(slot, intake.clone());
        let link = Link::new(Arc::clone(&port.config), is_tls, waits);
        let half_close = Arc::new(HalfClose::default());
        let service = service_fn(|request: Request<Incoming>| {
            if account.is_evicted() {
                // hyper still passes on the requests that it has decoded, and makes a task for each.
                return UnlessReset(async { Ok(router::evicted()) }.boxed());
            }
            let (mut request, head) = intake.admit(request);
            client.observe(&mut request);
            half_close.observe(&request, &router);
            let is_http1 = request.version() != Version::HTTP_2;
            let rpc = keep_alive.observe(&request);
            let answer = router.clone().answer(request, account.clone(), Arc::clone(&link));
            // hyper answers the requests of HTTP/2 on other tasks, which need no probes.
            let probing = is_http1.then(|| Arc::clone(&half_close));
            let answer = answer.inspect(move |answered| {
                probing.inspect(|half_close| half_close.note_response());
                // hyper keeps the memory of the future until the client has read the reply.
                drop(head);
                rpc.end(answered.as_ref().is_ok_and(|response| response.status().is_success()));
            });
            UnlessReset(answer.map(|Ok(reply)| RefusedStream::check(reply)).boxed())
        });
        let [sender, watched, probed, closed] = std::array::from_fn(|_| stream.sender());
        let presence = Arc::new(Presence::default());
        let streams = Streams { share: share.clone(), presence: Arc::clone(&presence) };
        let http = http(&port, streams, keep_alive.clone());
        let connection = http.serve_connection_with_upgrades(TokioIo::new(stream), service);
        // Without the box, a silent client would take the memory of hyper's state.
        let connection = client.serve(Box::pin(connection), port.stop.clone(), &account);
        let connection = Box::pin(sender.serve(half_close.serve(watched, &presence, connection)));
        let connection = Box::pin(intake.serve(link.serve(connection)));
        let end = presence.serve(probed, &intake, connection).await;
        tracing::debug!(?end, "connection ended");
        port.linger_at_stop(closed, &account, &intake).await;
    });
    tokio::select! {
        // An evicted connection must not run again: its calls have ended early, which a debug build of h2 can take for a bug.
        biased;
        Ok(bytes) = over_budget => log_eviction(&address, bytes, &port.memory),
        () = session.rejected() => {}
        () = port.run(share.clone().run_connection(served), &socket, &account, &intake) => {}
    }
}

fn log_eviction(address: &str, bytes: usize, memory: &ClientMemory) {
    tracing::warn!(
        address,
        bytes,
        bytes_max = memory.bytes_max(),
        "closed a connection, because the callers of its listener hold too much memory; raise \
         --quorate-client-bytes if clients need more"
    );
}

fn client_address(stream: &Stream) -> String {
    match stream {
        Either::Left(tcp) => tcp.peer_addr().map_or_else(
            |_| String::new(),
            |it| std::net::SocketAddr::new(it.ip().to_canonical(), it.port()).to_string(),
        ),
        Either::Right(_) => "a Unix socket".to_owned(),
    }
}

/// Waits for the first bytes of a client, and for an HTTP/2 client also until `gate` serves. Each may take `timeout`.
async fn may_begin(
    stream: &mut ClientStream<Metered<Decrypted>>,
    gate: Option<&mut Router>,
    timeout: Duration,
) -> bool {
    match (tokio::time::timeout(timeout, stream.is_http2()).await, gate) {
        // Without the first frame of the server, a client with several endpoints uses another one.
        (Ok(Some(true)), Some(router)) => {
            tokio::time::timeout(timeout, router.serves()).await == Ok(true)
        }
        (Ok(Some(_)), _) => true,
        (Ok(None) | Err(_), _) => false,
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::UnixStream;
    use tokio::task::JoinHandle;

    use super::*;
    use crate::config::ListenAddr;
    use crate::http::router::tests::router;

    const HTTP2: Http2Config = Http2Config {
        concurrent_streams_max: u32::MAX,
        keepalive_interval: None,
        keepalive_timeout: Duration::from_secs(20),
    };

    const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n";
    const UNFINISHED: &[u8] = b"GET / HTTP/1.1\r\nHo";

    fn listen(path: &Path) -> Listener {
        Listener::bind(&ListenAddr::Unix(path.to_owned()), "--flag", false).unwrap()
    }

    async fn get(path: std::path::PathBuf) -> String {
        let mut stream = UnixStream::connect(path).await.unwrap();
        let request = b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
        stream.write_all(request).await.unwrap();
        let mut reply = String::new();
        stream.read_to_string(&mut reply).await.unwrap();
        reply
    }

    #[tokio::test]
    async fn connections_beyond_the_limit_wait_for_others() {
        let dir = tempfile::tempdir().unwrap();
        let paths = ["one", "other"].map(|name| dir.path().join(name));
        let metrics = Arc::new(Metrics::new(&[], false));
        let options = ConnectionOptions {
            http2: HTTP2,
            limit: ConnectionLimit::new(1),
            metrics: metrics.clone(),
            memory: ClientMemory::new(usize::MAX),
        };
        let (stop, stopping) = watch::channel(false);
        let serve = |path| {
            let plain = Serving::default();
            tokio::spawn(listen(path).serve(plain, router(), options.clone(), stopping.clone()))
        };
        let servers: Vec<JoinHandle<()>> = paths.iter().map(|path| serve(path)).collect();

        let mut first = UnixStream::connect(&paths[0]).await.unwrap();
        first.write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        assert_eq!(first.read_u8().await.unwrap(), b'H');
        let waiting = [0, 1, 1].map(|listener| tokio::spawn(get(paths[listener].clone())));
        // Lets each listener accept the one connection that it holds back.
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        assert_eq!(metrics.own.connections.get(), 1);
        assert!(waiting.iter().all(|reply| !reply.is_finished()));
        drop(first);
        for reply in waiting {
            assert!(reply.await.unwrap().starts_with("HTTP/1.1 404"));
        }
        stop.send(true).unwrap();
        for server in servers {
            server.await.unwrap();
        }
        assert!(UnixStream::connect(&paths[0]).await.is_err());
    }

    #[tokio::test]
    async fn silent_clients_are_disconnected() {
        let (mut client, server) = UnixStream::pair().unwrap();
        let account = Account::default();
        let server = Intake::new(&account, false).meter(Either::Left(Either::Right(server)));
        let mut stream = ClientStream::new(server, &account);
        let mut router = Router { grpc: true, ..router() };
        assert!(!may_begin(&mut stream, Some(&mut router), Duration::from_millis(5)).await);
        client.write_all(b"POST").await.unwrap();
        assert!(
            may_begin(&mut stream, Some(&mut router), Duration::MAX).await,
            "HTTP/1 does not wait"
        );
    }

    /// Serves a connection whose client has sent `first`, with a short timeout for heads.
    async fn impatient(first: &[u8]) -> UnixStream {
        let (mut client, server) = UnixStream::pair().unwrap();
        client.write_all(first).await.unwrap();
        server.readable().await.unwrap();
        let (running, stop) = watch::channel(false);
        let port = Port {
            acceptor: Acceptor::default(),
            http2: HTTP2,
            memory: ClientMemory::new(usize::MAX),
            config: Arc::default(),
            shedding: Arc::default(),
            stop,
            drain: Drain::default(),
            head_timeout: Duration::from_millis(50),
        };
        let open = GracefulShutdown::new().watcher();
        let served = serve(Either::Right(server), Arc::default(), Arc::new(port), router(), open);
        tokio::spawn(served.inspect(move |()| drop(running)));
        client
    }

    /// Reads one response. Returns false if the connection ends instead.
    async fn is_answered(client: &mut UnixStream) -> bool {
        let mut response = Vec::new();
        while !response.ends_with(b"not found\n") {
            let Ok(byte) = client.read_u8().await else { return false };
            response.push(byte);
        }
        true
    }

    #[tokio::test]
    async fn unfinished_head_ends_its_connection() {
        assert!(!is_answered(&mut impatient(UNFINISHED).await).await);
        let mut client = impatient(REQUEST).await;
        assert!(is_answered(&mut client).await);
        client.write_all(UNFINISHED).await.unwrap();
        assert!(!is_answered(&mut client).await);
    }

    #[tokio::test]
    async fn pause_between_requests_has_no_limit() {
        let mut client = impatient(REQUEST).await;
        for _ in 0..3 {
            assert!(is_answered(&mut client).await);
            // The pause lasts until the timeout has ended a younger connection.
            assert!(!is_answered(&mut impatient(UNFINISHED).await).await);
            client.write_all(REQUEST).await.unwrap();
        }
    }
}
