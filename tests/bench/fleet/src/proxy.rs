//! Forwards the operator's requests to the API server, counts them, and can delay or swallow them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use http::{Method, Request, Response, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use kube::Client;
use kube::client::Body;
use parking_lot::Mutex;
use quorate_transport::{KeyFiles, PortSettings, Reloader};
use tokio::net::TcpListener;
use tokio::sync::Notify;

use crate::fleet::Scenario;

pub(crate) const ADDRESS: &str = "127.0.0.1:6444";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Verb {
    Get,
    List,
    Watch,
    Write,
}

/// The properties by which requests are counted.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RequestClass {
    /// `None` stands for a request outside the namespaces of clusters, such as the renewal of the Lease.
    pub(crate) scenario: Option<Scenario>,
    pub(crate) verb: Verb,
    pub(crate) resource: String,
}

impl RequestClass {
    fn of(request: &Request<Incoming>) -> Self {
        // A path is /api/VERSION or /apis/GROUP/VERSION, then [/namespaces/NAMESPACE]/RESOURCE[/NAME].
        let path = request.uri().path();
        let prefix_length = if path.starts_with("/apis/") { 4 } else { 3 };
        let segments: Vec<&str> = path.split('/').skip(prefix_length).collect();
        let (scenario, segments) = match &segments[..] {
            ["namespaces", namespace, rest @ ..] => (Scenario::of(namespace), rest),
            all => (None, all),
        };
        let query = request.uri().query().unwrap_or_default();
        let verb = match segments {
            _ if request.method() != Method::GET => Verb::Write,
            _ if query.split('&').any(|pair| pair == "watch=true") => Verb::Watch,
            [_] => Verb::List,
            _ => Verb::Get,
        };
        Self { scenario, verb, resource: segments.first().copied().unwrap_or(path).to_owned() }
    }
}

pub(crate) type Counts = BTreeMap<RequestClass, u32>;

pub(crate) struct Proxy {
    upstream: Client,
    /// The time for which each request waits before it is forwarded.
    pub(crate) delay: Mutex<Duration>,
    /// Makes the open connections silent, as a power cut of one API server does.
    pub(crate) power_cut: Notify,
    pub(crate) counts: Mutex<Counts>,
    /// The requests that the RBAC rules have denied.
    pub(crate) denied: Mutex<Counts>,
}

impl Proxy {
    pub(crate) fn new(upstream: Client) -> Self {
        Self {
            upstream,
            delay: Mutex::default(),
            power_cut: Notify::new(),
            counts: Mutex::default(),
            denied: Mutex::default(),
        }
    }

    /// Serves TLS, so that each connection costs the operator as much as a connection to the API server.
    pub(crate) async fn serve(self: Arc<Self>, files: KeyFiles) -> anyhow::Result<()> {
        let tls = Reloader::new(PortSettings { files: Some(files), ..PortSettings::default() })?;
        let listener = TcpListener::bind(ADDRESS).await?;
        loop {
            let (socket, _) = listener.accept().await?;
            socket.set_nodelay(true)?;
            let tls = tls.current().clone();
            let proxy = self.clone();
            tokio::spawn(async move {
                let Ok(accepted) = tls.accept(socket).await else { return };
                let service = service_fn(|request| proxy.clone().forward(request));
                let server = auto::Builder::new(TokioExecutor::new());
                // The operator closes the connection of each request that it cancels.
                let mut served =
                    Box::pin(server.serve_connection(TokioIo::new(accepted.stream), service));
                tokio::select! {
                    _ = &mut served => {}
                    () = proxy.power_cut.notified() => std::future::pending().await,
                }
            });
        }
    }

    /// Returns the response with a streamed body, which a watch needs.
    async fn forward(
        self: Arc<Self>,
        request: Request<Incoming>,
    ) -> anyhow::Result<Response<Body>> {
        let class = RequestClass::of(&request);
        *self.counts.lock().entry(class.clone()).or_default() += 1;
        let (mut head, body) = request.into_parts();
        head.headers.remove(http::header::HOST);
        head.version = http::Version::HTTP_11;
        let body = body.collect().await?.to_bytes();

        let delay = *self.delay.lock();
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        let response = self.upstream.send(Request::from_parts(head, body.into())).await?;
        if response.status() == StatusCode::FORBIDDEN {
            *self.denied.lock().entry(class).or_default() += 1;
        }
        Ok(response)
    }
}
