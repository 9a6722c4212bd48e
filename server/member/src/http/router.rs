//! Passes each HTTP request to the gRPC API, to the JSON gateway or to a status page.

use std::convert::Infallible;
use std::sync::Arc;

use http::header::{CONTENT_TYPE, LOCATION, ORIGIN};
use http::{Method, Request, Response, StatusCode, Version};
use quorate_storage::recovery::Progress;
use tokio::sync::watch;
use tonic::Status;

use super::link::{Link, PageTrust};
use super::path;
use crate::grpc::{Api, ReplyBody, gateway};
use crate::http::status_pages::{PageSet, StatusPages, page_while_starting};
use crate::net::{Account, CountedBody};

/// Answers the requests of one listener.
#[derive(Clone)]
pub struct Router {
    /// Whether the listener serves gRPC.
    pub grpc: bool,
    /// The pages that the listener serves, if any.
    pub pages: Option<PageSet>,
    /// `None` until the member has recovered and knows a leader. The channel closes if the member stops before, for
    /// example to start again with a state snapshot.
    pub services: watch::Receiver<Option<Services>>,
    /// The progress of recovery, shown until the member has recovered.
    pub recovery: Arc<Progress>,
}

/// The services of a recovered member.
#[derive(Clone)]
pub struct Services {
    pub api: Arc<Api>,
    /// Whether new connections may use `api`.
    pub admits_calls: bool,
    pub pages: Arc<StatusPages>,
}

fn admits_calls(services: Option<&Services>) -> bool {
    services.is_some_and(|services| services.admits_calls)
}

impl Router {
    /// Answers a request. Unless the connection has waited until the member serves, each RPC waits for that.
    pub(super) async fn answer(
        mut self,
        mut request: Request<CountedBody>,
        account: Account,
        link: Arc<Link>,
    ) -> Result<Response<ReplyBody>, Infallible> {
        let response = if account.is_evicted() {
            evicted()
        } else if self.grpc && is_call(&request) {
            // A browser speaks HTTP/2 over TLS, so a page can reach this branch too. Its preflight should stop it
            // earlier, but the keys must not depend on which content types a browser sends without one.
            if link.page_trust(&request) == PageTrust::Refused {
                refused_page()
            } else {
                let serves = link.has_waited || self.serves().await;
                match self.api().filter(|_| serves) {
                    Some(api) => api.call(request, account.clone()).await,
                    None => plain(StatusCode::SERVICE_UNAVAILABLE, "the member is stopping\n"),
                }
            }
        } else if let Some(set) =
            self.pages.filter(|_| has_grpc_type(&request) && is_call(&request))
        {
            wrong_port(set)
        } else {
            request.extensions_mut().insert(account.clone());
            // Without the box, each RPC would carry the memory of this future.
            Box::pin(self.answer_http(request, &link)).await
        };
        let response = response.map(|body| body.counted(&account));
        // The connection may outlive its eviction by many requests, whose pages must not wait in memory.
        Ok(if account.is_evicted() { evicted() } else { response })
    }

    /// Answers a request that is no gRPC call.
    async fn answer_http(
        self,
        mut request: Request<CountedBody>,
        link: &Link,
    ) -> Response<ReplyBody> {
        let Some(set) = self.pages else {
            return plain(StatusCode::NOT_FOUND, "404 page not found\n");
        };
        // Probes reach a metrics listener by any address, as in etcd.
        let is_for_clients = set == PageSet::All;
        if is_for_clients && !link.allows_host(&request) {
            let text =
                "the Host header is not allowed; add the name to --host-whitelist, or use TLS\n";
            return plain(StatusCode::MISDIRECTED_REQUEST, text);
        }
        let origin = request.headers().get(ORIGIN).cloned();
        let redirect = path::redirect(request.uri(), is_for_clients && link.has_gateway());
        if let Some(decoded) = path::decoded(request.uri()) {
            *request.uri_mut() = decoded;
        }
        let is_json = link.has_gateway() && gateway::is_gateway_path(request.uri().path());
        let mut response = if is_for_clients && request.method() == Method::OPTIONS {
            plain(StatusCode::OK, "")
        } else if let Some(location) = redirect {
            let mut response = plain(StatusCode::TEMPORARY_REDIRECT, "");
            response.headers_mut().insert(LOCATION, location);
            response
        } else if is_for_clients && is_json {
            self.answer_json(request, link).await
        } else {
            let services = self.services.borrow().clone();
            let page = match services {
                Some(services) => services.pages.answer(request.method(), request.uri(), set).await,
                None => page_while_starting(request.uri().path(), &self.recovery),
            };
            page.map(ReplyBody::page)
        };
        link.set_cors(origin, response.headers_mut());
        response
    }

    /// Answers a request to the JSON gateway, once the member serves.
    async fn answer_json(
        mut self,
        request: Request<CountedBody>,
        link: &Link,
    ) -> Response<ReplyBody> {
        let trust = link.page_trust(&request);
        if trust == PageTrust::Refused {
            return refused_page();
        }
        let serves = self.serves().await;
        let Some(api) = self.api().filter(|_| serves) else { return gateway::stopping() };
        if !gateway::is_websocket(request.headers()) {
            return gateway::answer(api, request).await;
        }
        let (response, session) =
            gateway::accept_websocket(api, request, trust == PageTrust::Trusted);
        link.set_websocket(session);
        response
    }

    fn api(&self) -> Option<Arc<Api>> {
        self.services.borrow().as_ref().map(|services| Arc::clone(&services.api))
    }

    /// Waits until the member takes gRPC calls. Returns false if it stops before.
    pub(super) async fn serves(&mut self) -> bool {
        self.services.wait_for(|services| admits_calls(services.as_ref())).await.is_ok()
    }

    pub(super) fn serves_now(&self) -> bool {
        admits_calls(self.services.borrow().as_ref())
    }
}

/// Returns whether a request is meant as a gRPC call, well-formed or not.
///
/// Pages and the gateway are served over HTTP/2 too. So a request that could be for either must have the content type of
/// gRPC.
fn is_call<B>(request: &Request<B>) -> bool {
    // A gRPC path is `/package.Service/Method`, which needs neither cleaning nor decoding.
    let is_post_to_method = || {
        let path = request.uri().path();
        let is_plain = !path.contains('%') && path::redirect(request.uri(), true).is_none();
        request.method() == Method::POST && is_plain && !gateway::is_gateway_path(path)
    };
    request.version() == Version::HTTP_2 && (has_grpc_type(request) || is_post_to_method())
}

fn has_grpc_type<B>(request: &Request<B>) -> bool {
    let content_type = request.headers().get(CONTENT_TYPE).map(|value| value.as_bytes());
    content_type.is_some_and(|value| value.starts_with(b"application/grpc"))
}

/// Refuses an RPC to a listener that serves only these pages. gRPC turns etcd's 404 into the same code, but loses its text.
fn wrong_port(set: PageSet) -> Response<ReplyBody> {
    let text = match set {
        PageSet::HealthAndMetrics => {
            "this port is for metrics (--listen-metrics-urls); clients use --listen-client-urls"
        }
        PageSet::All => {
            "this port is for HTTP (--listen-client-http-urls); gRPC clients use --listen-client-urls"
        }
    };
    Status::unimplemented(text).into_http::<()>().map(|()| ReplyBody::page(String::new()))
}

/// Returns the response on a connection that its budget has closed.
pub(super) fn evicted() -> Response<ReplyBody> {
    plain(StatusCode::SERVICE_UNAVAILABLE, "callers hold too much memory; try again\n")
}

fn refused_page() -> Response<ReplyBody> {
    plain(StatusCode::FORBIDDEN, "the origin is not allowed; add it to --cors\n")
}

fn plain(status: StatusCode, text: &'static str) -> Response<ReplyBody> {
    let mut response = Response::new(ReplyBody::page(text.to_owned()));
    *response.status_mut() = status;
    response
}

#[cfg(test)]
pub(super) mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::UnixStream;

    use super::*;
    use crate::config::{Http2Config, ListenAddr};
    use crate::http::{ConnectionOptions, Serving};
    use crate::net::{ClientMemory, ConnectionLimit, Listener};
    use crate::telemetry::Metrics;

    /// Serves nothing.
    pub(in crate::http) fn router() -> Router {
        let services = watch::channel(None).1;
        Router { grpc: false, pages: None, services, recovery: Arc::default() }
    }

    #[tokio::test]
    async fn grpc_clients_see_no_server_until_it_serves() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let listener = Listener::bind(&ListenAddr::Unix(path.clone()), "--flag", false).unwrap();
        let options = ConnectionOptions {
            http2: Http2Config {
                concurrent_streams_max: 10,
                keepalive_interval: None,
                keepalive_timeout: Duration::ZERO,
            },
            limit: ConnectionLimit::for_probes(),
            metrics: Arc::new(Metrics::new(&[], false)),
            memory: ClientMemory::new(usize::MAX),
        };
        let (serving, services) = watch::channel(None);
        let router = Router { grpc: true, pages: Some(PageSet::All), services, ..router() };
        let (stop, stopping) = watch::channel(false);
        let server = tokio::spawn(listener.serve(Serving::default(), router, options, stopping));

        let mut client = UnixStream::connect(&path).await.unwrap();
        client.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
        let mut probe = UnixStream::connect(&path).await.unwrap();
        probe.write_all(b"GET /readyz HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        let mut reply = [0; 12];
        probe.read_exact(&mut reply).await.unwrap();
        assert_eq!(&reply, b"HTTP/1.1 503", "pages are served");
        assert!(client.try_read(&mut reply).is_err(), "a client would choose this member");

        drop(serving);
        assert_eq!(client.read(&mut reply).await.unwrap_or(0), 0, "the member stopped");
        stop.send(true).unwrap();
        server.await.unwrap();
    }
}
