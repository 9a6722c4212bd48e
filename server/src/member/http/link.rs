//! The state that the requests of one connection share, and the checks that protect a member from web pages.
//!
//! A browser lets any page send requests to any address. CORS headers decide whether the page may read the response.
//! A page can evade CORS by pointing its own host name at the member (DNS rebinding). The host allow list refuses
//! such a name; with TLS, the certificate does that.

use std::sync::Arc;

use http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN, HOST,
    ORIGIN, VARY,
};
use http::uri::Authority;
use http::{HeaderMap, HeaderValue, Request};
use parking_lot::Mutex;

use crate::config::HttpConfig;
use crate::member::grpc::gateway::WebSocketSession;

/// One connection of a client.
pub(super) struct Link {
    config: Arc<HttpConfig>,
    is_tls: bool,
    /// Whether an HTTP/2 connection has waited until the member serves.
    pub(super) has_waited: bool,
    websocket: Mutex<Option<WebSocketSession>>,
}

/// The standing of the web page that opens a WebSocket.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PageTrust {
    /// The page has the member's origin or a listed origin, or the client is no browser.
    Trusted,
    /// Only `*` allows the page, so the page may not use the browser's cookies.
    Foreign,
    Refused,
}

impl Link {
    pub(super) fn new(config: Arc<HttpConfig>, is_tls: bool, has_waited: bool) -> Arc<Self> {
        Arc::new(Self { config, is_tls, has_waited, websocket: Mutex::default() })
    }

    pub(super) fn has_gateway(&self) -> bool {
        self.config.has_gateway
    }

    pub(super) fn allows_host<B>(&self, request: &Request<B>) -> bool {
        let hosts = &self.config.hosts;
        let is_listed = |it: Authority| hosts.names(it.host().trim_matches(['[', ']']));
        self.is_tls || hosts.allows_all() || authority(request).is_some_and(is_listed)
    }

    /// Judges the origin of a WebSocket, to which browsers do not apply CORS.
    pub(super) fn page_trust<B>(&self, request: &Request<B>) -> PageTrust {
        let Some(origin) = request.headers().get(ORIGIN) else { return PageTrust::Trusted };
        let origin = origin.to_str().unwrap_or_default();
        let page = origin.split_once("://").and_then(|(_, authority)| authority.parse().ok());
        if self.config.origins.names(origin) || (page.is_some() && page == authority(request)) {
            PageTrust::Trusted
        } else if self.config.origins.allows_all() {
            PageTrust::Foreign
        } else {
            PageTrust::Refused
        }
    }

    /// Sets the CORS headers of the response to a request from `origin`.
    pub(super) fn set_cors(&self, origin: Option<HeaderValue>, response: &mut HeaderMap) {
        let origins = &self.config.origins;
        let allowed = if origins.allows_all() {
            Some(HeaderValue::from_static("*"))
        } else {
            response.insert(VARY, HeaderValue::from_static("Origin"));
            origin.filter(|origin| origin.to_str().is_ok_and(|origin| origins.names(origin)))
        };
        let Some(allowed) = allowed else {
            // A status page allows all origins by default.
            response.remove(ACCESS_CONTROL_ALLOW_ORIGIN);
            return;
        };
        response.insert(ACCESS_CONTROL_ALLOW_ORIGIN, allowed);
        for (name, value) in [
            (ACCESS_CONTROL_ALLOW_METHODS, "POST, GET, OPTIONS, PUT, DELETE"),
            (ACCESS_CONTROL_ALLOW_HEADERS, "accept, content-type, authorization"),
        ] {
            response.insert(name, HeaderValue::from_static(value));
        }
    }

    pub(super) fn set_websocket(&self, session: Option<WebSocketSession>) {
        *self.websocket.lock() = session;
    }

    /// Runs `http` to its end, and then the WebSocket that has taken over the connection, if any.
    ///
    /// So a WebSocket keeps the connection's slot and account, and ends when its certificate is revoked.
    pub(super) async fn serve<T>(&self, http: impl Future<Output = T>) -> T {
        let end = http.await;
        let websocket = self.websocket.lock().take();
        if let Some(session) = websocket {
            session.await;
        }
        end
    }
}

pub(super) fn authority<B>(request: &Request<B>) -> Option<Authority> {
    let of_header = || Authority::try_from(request.headers().get(HOST)?.as_bytes()).ok();
    request.uri().authority().cloned().or_else(of_header)
}
