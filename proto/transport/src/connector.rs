//! Opens gRPC connections to members, for peers, the command line and the operator.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::Uri;
use http::uri::Scheme;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tonic::transport::{Channel, Endpoint, Error};
use tower::util::BoxService;
use tower::{BoxError, ServiceExt as _};

use crate::dialed::{Dialed, Handshake, Socket};
use crate::{Chain, ClientFiles, ClientTls};

/// The longest TLS handshake. The connect timeout covers only TCP, which the kernel of a busy server answers too.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const UNFINISHED: &str = "the server does not finish the TLS handshake";
const LOST: &str = "the connection was lost";

/// A URL with the options for dialing it. Nothing is pooled: each channel resolves the name and connects anew.
#[derive(Clone)]
pub struct Connector {
    endpoint: Endpoint,
    unix_path: Option<String>,
    address: Option<SocketAddr>,
    is_secure: bool,
    dials_once: bool,
    tls: Option<ClientTls>,
    handshake: Arc<Mutex<Handshake>>,
}

impl Connector {
    /// Reads a URL. `https` and `unixs` dial TLS, by default with the system's root certificates.
    ///
    /// # Errors
    /// If `url` is no URL.
    pub fn new(url: String) -> Result<Self, Error> {
        let (scheme, rest) = url.split_once(':').unwrap_or_default();
        let scheme = scheme.to_ascii_lowercase();
        let is_secure = matches!(&*scheme, "https" | "unixs");
        let unix_path = matches!(&*scheme, "unix" | "unixs")
            .then(|| rest.strip_prefix("//").unwrap_or(rest).to_owned());
        let url = if unix_path.is_some() { "http://localhost".to_owned() } else { url };
        let endpoint = Endpoint::from_shared(url)?;
        Ok(Self {
            endpoint,
            unix_path,
            address: None,
            is_secure,
            dials_once: false,
            tls: None,
            handshake: Arc::default(),
        })
    }

    /// Reads an entry of `--endpoints`, which may lack its scheme. A missing host means this machine, as in Go.
    ///
    /// # Errors
    /// As [`Connector::new`].
    pub fn of_endpoint(endpoint: &str) -> Result<Self, Error> {
        let has_scheme = endpoint.contains("://")
            || endpoint.starts_with("unix:")
            || endpoint.starts_with("unixs:");
        let url = if has_scheme { endpoint.to_owned() } else { format!("http://{endpoint}") };
        match url.split_once("://:") {
            Some((scheme, port)) if !scheme.starts_with("unix") => {
                Self::new(format!("{scheme}://localhost:{port}"))
            }
            _ => Self::new(url),
        }
    }

    /// Dials TLS, whatever the scheme of the URL.
    pub fn tls(self, tls: ClientTls) -> Self {
        Self { tls: Some(tls), is_secure: true, ..self }
    }

    /// Dials `address` instead of resolving the host. TLS still verifies the host.
    pub fn at(self, address: SocketAddr) -> Self {
        Self { address: Some(address), ..self }
    }

    /// Makes each channel dial only once. After the loss of its connection, all RPCs of the channel fail.
    pub fn dial_once(self) -> Self {
        Self { dials_once: true, ..self }
    }

    /// Sets timeouts, keepalive and windows.
    pub fn with(self, options: impl FnOnce(Endpoint) -> Endpoint) -> Self {
        Self { endpoint: options(self.endpoint), ..self }
    }

    /// Connects now.
    ///
    /// # Errors
    /// The root cause, for people.
    pub async fn connect(&self) -> Result<Channel, String> {
        let connected = Channel::connect(self.dialer(), self.origin()).await;
        connected.map_err(|error| self.handshake_failure().unwrap_or_else(|| root_cause(&error)))
    }

    /// Returns a channel that connects at its first RPC.
    pub fn connect_lazy(&self) -> Channel {
        Channel::new(self.dialer(), self.origin())
    }

    /// Gets a page by HTTP/1.0 on a new connection, and returns the status and the body, if the server responds.
    ///
    /// HTTP/2 does not always lead to the pages. Without TLS, etcd takes all of it for gRPC, and a member that is starting
    /// lets it wait. The caller sets the time limit.
    pub async fn get_page(&self, path: &str, bytes_max: u64) -> Option<(u16, Vec<u8>)> {
        let mut socket = self.open_socket().await.ok()?;
        if self.is_secure {
            socket = self.secure(socket, self.client_tls().ok()?.for_http1()).await.ok()?;
        }
        let host = self.endpoint.uri().authority()?;
        let request = format!("GET {path} HTTP/1.0\r\nHost: {host}\r\n\r\n");
        socket.write_all(request.as_bytes()).await.ok()?;
        socket.flush().await.ok()?;
        // A response to HTTP/1.0 has no chunks, and ends with the connection. Not every server announces that end in TLS.
        let mut response = Vec::new();
        let read = socket.take(bytes_max).read_to_end(&mut response).await;
        if read.is_err_and(|error| error.kind() != std::io::ErrorKind::UnexpectedEof) {
            return None;
        }
        let head_len = response.windows(4).position(|bytes| bytes == b"\r\n\r\n")?;
        let body = response.split_off(head_len + 4);
        Some((String::from_utf8_lossy(&response).split(' ').nth(1)?.parse().ok()?, body))
    }

    /// Returns the cause and the remedy if the last dial of this connector or a clone reached a server, but TLS failed.
    ///
    /// Ask after the first RPC has failed: in TLS 1.3 the server's refusal arrives after [`Connector::connect`].
    pub fn handshake_failure(&self) -> Option<String> {
        self.handshake.lock().failure.clone()
    }

    /// Returns [`Connector::handshake_failure`] only if the server has sent something.
    ///
    /// Silence or a closed connection may come from the kernel of a frozen node, or from a proxy.
    pub fn handshake_refusal(&self) -> Option<String> {
        self.handshake_failure()
            .filter(|failure| failure != UNFINISHED && !failure.contains(crate::error::LEFT))
    }

    /// Returns whether the last dial failed because the server asked for a certificate, and the own one is invalid.
    pub fn failed_by_own_certificate(&self) -> bool {
        let fault = self.tls.as_ref().and_then(|tls| tls.fault.as_ref());
        fault.is_some_and(|fault| self.handshake_failure().as_ref() == Some(&fault.0))
    }

    /// Returns the certificates of the server that the last dial reached.
    pub fn server_chain(&self) -> Option<Chain> {
        self.handshake.lock().server.clone()
    }

    /// Returns the endpoint with the scheme in use. Go servers ignore client certificates in requests with `http`.
    fn origin(&self) -> Endpoint {
        let mut parts = self.endpoint.uri().clone().into_parts();
        parts.scheme = Some(Scheme::HTTPS);
        match Uri::from_parts(parts) {
            Ok(origin) if self.is_secure => self.endpoint.clone().origin(origin),
            _ => self.endpoint.clone(),
        }
    }

    fn dialer(&self) -> BoxService<Uri, TokioIo<Dialed>, BoxError> {
        let connector = Arc::new(self.clone());
        let mut has_dialed = false;
        BoxService::new(tower::service_fn(move |_| {
            let is_refused = std::mem::replace(&mut has_dialed, true) && connector.dials_once;
            let connector = Arc::clone(&connector);
            async move { if is_refused { Err(LOST.into()) } else { connector.dial().await } }
        }))
    }

    async fn dial(self: Arc<Self>) -> Result<TokioIo<Dialed>, BoxError> {
        *self.handshake.lock() = Handshake::default();
        let mut socket = self.open_socket().await?;
        if self.is_secure {
            // This reason stays if the caller gives up first.
            self.handshake.lock().failure = Some(UNFINISHED.to_owned());
            let secured = async { self.secure(socket, self.client_tls()?).await }.await;
            self.handshake.lock().failure = secured.as_ref().err().map(ToString::to_string);
            socket = secured?;
        }
        Ok(TokioIo::new(Dialed { socket, handshake: Some(Arc::clone(&self.handshake)) }))
    }

    async fn open_socket(&self) -> Result<Box<dyn Socket>, BoxError> {
        if let Some(path) = &self.unix_path {
            return Ok(Box::new(UnixStream::connect(path).await?));
        }
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_keepalive(self.endpoint.get_tcp_keepalive());
        tcp.set_connect_timeout(self.endpoint.get_connect_timeout());
        let uri: Uri = match self.address {
            Some(address) => format!("http://{address}").parse()?,
            None => self.endpoint.uri().clone(),
        };
        Ok(Box::new(tcp.oneshot(uri).await?.into_inner()))
    }

    fn client_tls(&self) -> Result<ClientTls, BoxError> {
        Ok(self.tls.clone().map_or_else(|| ClientTls::from_files(&ClientFiles::default()), Ok)?)
    }

    async fn secure(
        &self,
        socket: Box<dyn Socket>,
        tls: ClientTls,
    ) -> Result<Box<dyn Socket>, BoxError> {
        // As in etcd, a Unix socket with a name like `HOST:PORT` stands for that host.
        let named =
            self.unix_path.as_ref().and_then(|path| path.rsplit('/').next()?.rsplit_once(':'));
        let host = named.map(|(host, _)| host).or(self.endpoint.uri().host()).unwrap_or("");
        let stream = tokio::time::timeout(HANDSHAKE_TIMEOUT, tls.handshake(host, socket)).await;
        let stream = stream.map_err(|_| UNFINISHED)??;
        self.handshake.lock().server = Chain::of(stream.get_ref().1);
        Ok(Box::new(stream))
    }
}

pub(crate) fn root_cause(mut error: &dyn std::error::Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}
