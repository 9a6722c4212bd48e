//! Turns an accepted socket into a plaintext or a TLS connection. Every listener uses this one path.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_transport::{Accepted, Certificate, Chain, PortTls, Refused, ServerStream};
use rustix::net::{RecvFlags, recv};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::either::Either;
use tokio_util::io::InspectReader;

use super::{Account, ClientMemory, Stream, Tls};
use crate::config::{ListenAddr, Schemes};
use crate::telemetry::IntGauge;

/// The time for the first byte, and then for the handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The first byte of a TLS handshake. No HTTP request begins with it.
const TLS_HANDSHAKE: u8 = 0x16;
/// The answer to a plaintext GET. gRPC clients get a TLS alert instead, which the connector recognises.
const USE_HTTPS: &[u8] =
    b"HTTP/1.0 400 Bad Request\r\n\r\nThis port accepts only TLS; use https://\n";
/// How long, and for how many bytes, a refused caller may go on sending.
const LINGER: Duration = Duration::from_secs(1);
const LINGER_BYTES_MAX: u64 = 128 << 10;

/// The memory of a caller that has sent nothing.
const SILENT_BYTES: usize = 4 << 10;
/// The memory of a handshake, beside the caller's bytes.
const HANDSHAKE_BYTES: usize = 16 << 10;
/// The least budget for handshakes. It holds those of over 2,000 clients that reconnect at once.
const HANDSHAKES_BYTES_MIN: usize = 64 << 20;

/// The decrypted bytes of a connection.
pub type Decrypted = Either<Stream, Box<ServerStream<Encrypted>>>;
/// A socket whose bytes count until the end of the handshake.
type Encrypted = InspectReader<Stream, Box<dyn FnMut(&[u8]) + Send>>;

/// The TLS of one listener. The default accepts only plaintext.
#[derive(Clone, Default)]
pub struct Acceptor {
    tls: Option<Arc<Tls>>,
    schemes: Schemes,
    plaintext_connections: Option<IntGauge>,
    /// Counts the callers until the end of their handshake, so that strangers take no memory from clients.
    handshakes: ClientMemory,
}

/// The facts about an open connection.
pub struct Session {
    /// The caller offered HTTP/1 in its handshake, so it may use HTTP/2 for pages.
    pub(crate) offers_http1: bool,
    verified: Option<Verified>,
    counted_in: Option<IntGauge>,
}

struct Verified {
    chain: Chain,
    tls: Arc<Tls>,
    files: watch::Receiver<Arc<PortTls>>,
}

impl Acceptor {
    /// Returns the acceptor for `addr`, which `flag` lists.
    pub fn new(tls: Option<&Arc<Tls>>, flag: &str, addr: &ListenAddr) -> Self {
        let Some(tls) = tls else { return Self::default() };
        // The gauge shows who must still move to TLS. Probes may stay.
        let is_counted = flag != "--listen-metrics-urls";
        let plaintext_connections = is_counted.then(|| tls.plaintext_connections.clone());
        Self {
            tls: Some(Arc::clone(tls)),
            schemes: tls.config.schemes(flag, addr),
            plaintext_connections,
            handshakes: ClientMemory::new(HANDSHAKES_BYTES_MIN),
        }
    }

    /// Lets handshakes take a quarter as much memory as the listener's clients, if that is more than the default.
    pub(crate) fn beside(self, clients: &ClientMemory) -> Self {
        let bytes_max = HANDSHAKES_BYTES_MIN.max(clients.assured_bytes() / 4);
        Self { handshakes: ClientMemory::new(bytes_max), ..self }
    }

    /// Returns `None` if the caller has left or is refused.
    pub async fn accept(&self, socket: Stream) -> Option<(Decrypted, Session)> {
        let Some(tls) = self.tls.as_ref().filter(|_| self.schemes != Schemes::Plaintext) else {
            return Some(self.plaintext(socket));
        };
        let caller = caller_ip(&socket);
        let (open, over_budget) = self.handshakes.open("");
        let account = open.account();
        tokio::select! {
            accepted = self.negotiate(tls, socket, &account) => accepted,
            Ok(_) = over_budget => {
                tls.report_refusal(caller, "too many TLS handshakes are unfinished");
                None
            }
        }
    }

    /// Lets the first byte choose between TLS and plaintext.
    async fn negotiate(
        &self,
        tls: &Arc<Tls>,
        socket: Stream,
        account: &Account,
    ) -> Option<(Decrypted, Session)> {
        let _silent = account.hold_bytes(SILENT_BYTES);
        // A TCP probe sends nothing, and is no failed handshake.
        let first = timeout(HANDSHAKE_TIMEOUT, first_byte(&socket)).await.ok()??;
        if first == b'G' && self.schemes == Schemes::Tls {
            tls.report_refusal(caller_ip(&socket), "the client sent plaintext HTTP; use https://");
            let _lingering = account.hold_bytes(HANDSHAKE_BYTES);
            let _ = timeout(LINGER, close(socket, USE_HTTPS)).await;
            return None;
        }
        if first == TLS_HANDSHAKE || self.schemes == Schemes::Tls {
            // Without the box, each connection would keep the memory of a handshake.
            return Box::pin(handshake(tls, socket, account)).await;
        }
        Some(self.plaintext(socket))
    }

    fn plaintext(&self, socket: Stream) -> (Decrypted, Session) {
        let counted_in = self.plaintext_connections.clone().inspect(IntGauge::inc);
        (Either::Left(socket), Session { offers_http1: false, verified: None, counted_in })
    }
}

/// Returns the caller's address, unless the socket is a Unix socket.
pub(crate) fn caller_ip(socket: &Stream) -> Option<IpAddr> {
    let Either::Left(tcp) = socket else { return None };
    Some(tcp.peer_addr().ok()?.ip().to_canonical())
}

/// Returns the first byte, and leaves it in the socket.
async fn first_byte(socket: &Stream) -> Option<u8> {
    let mut first = [0];
    let len = match socket {
        Either::Left(tcp) => tcp.peek(&mut first).await,
        Either::Right(unix) => {
            let peek = || Ok(recv(unix, &mut first[..], RecvFlags::PEEK)?.0);
            unix.async_io(Interest::READABLE, peek).await
        }
    };
    (len.ok()? == 1).then_some(first[0])
}

async fn handshake(
    tls: &Arc<Tls>,
    socket: Stream,
    account: &Account,
) -> Option<(Decrypted, Session)> {
    let caller = caller_ip(&socket);
    let held = Arc::new(Mutex::new(account.hold_bytes(HANDSHAKE_BYTES)));
    let counted = Arc::downgrade(&held);
    let mut received_bytes = 0;
    let count = move |bytes: &[u8]| {
        let Some(held) = counted.upgrade() else { return };
        received_bytes += bytes.len();
        // rustls keeps the bytes, and their parsed form.
        held.lock().set_bytes(HANDSHAKE_BYTES + 3 * received_bytes);
    };
    let socket: Encrypted = InspectReader::new(socket, Box::new(count));
    // The subscription precedes the handshake, so that a reload during the handshake is noticed.
    let files = tls.files.subscribe();
    let accepting = async {
        let current = tls.current();
        tls.offload(async move { current.accept(socket).await }).await
    };
    let late = |_| Err(Refused { reason: "the TLS handshake timed out".into(), socket: None });
    match timeout(HANDSHAKE_TIMEOUT, accepting).await.unwrap_or_else(late) {
        Ok(Accepted { stream, chain, offers_http1 }) => {
            let mut verified = chain.map(|chain| Verified { chain, tls: Arc::clone(tls), files });
            if let Some(verified) = &mut verified
                && verified.files.has_changed().unwrap_or(true)
                && !verified.is_still_trusted().await
            {
                return None;
            }
            tls.handshake_successes.inc();
            Some((Either::Right(stream), Session { offers_http1, verified, counted_in: None }))
        }
        Err(Refused { reason, socket }) => {
            tls.report_refusal(caller, &reason);
            let _ = timeout(LINGER, close(socket?.into_inner(), &[])).await;
            None
        }
    }
}

/// Sends `last`, and reads until the caller closes. Closing with unread bytes would reset the connection, and the caller
/// could miss the reason.
async fn close(mut socket: Stream, last: &[u8]) -> std::io::Result<u64> {
    socket.write_all(last).await?;
    socket.shutdown().await?;
    tokio::io::copy(&mut socket.take(LINGER_BYTES_MAX), &mut tokio::io::sink()).await
}

impl Verified {
    async fn is_still_trusted(&mut self) -> bool {
        let (files, chain) = (self.files.borrow_and_update().clone(), self.chain.clone());
        let Err(reason) = self.tls.offload(async move { files.recheck(&chain) }).await else {
            return true;
        };
        let Certificate { common_name, serial, .. } = &*self.chain.leaf;
        let port = self.tls.port;
        tracing::warn!(
            port,
            common_name,
            serial,
            reason,
            "closed a connection that the new TLS files reject"
        );
        false
    }
}

impl Session {
    /// Returns the verified certificate of the caller.
    pub(crate) fn certificate(&self) -> Option<Arc<Certificate>> {
        self.verified.as_ref().map(|verified| Arc::clone(&verified.chain.leaf))
    }

    /// Waits until a new CA bundle or CRL rejects the caller. The connection must then be dropped.
    pub(crate) async fn rejected(&mut self) {
        let Some(verified) = &mut self.verified else { return std::future::pending().await };
        while verified.files.changed().await.is_ok() && verified.is_still_trusted().await {}
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        if let Some(open) = &self.counted_in {
            open.dec();
        }
    }
}
