//! The state that the requests of one connection share, and the checks that protect a member from web pages.
//!
//! A browser lets any page send a `POST` or open a WebSocket to any address, including loopback. CORS headers only decide
//! whether the page may read the response, which does not undo a deletion. So the member refuses the request itself,
//! unless it trusts the page. It can tell the page, because each request that reaches keys is a `POST` or a WebSocket, and
//! a browser adds the header `Origin` to both. A page cannot remove or forge that header. It can only turn the value into
//! `null`, which matches no origin.
//!
//! A page can also point its own host name at the member (DNS rebinding). `Origin` and `Host` then agree, as if the
//! member had served the page. So that agreement counts only for a name whose DNS record no stranger controls.

use std::net::IpAddr;
use std::sync::Arc;

use http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ORIGIN, VARY,
};
use http::uri::Authority;
use http::{HeaderMap, HeaderValue, Request};
use parking_lot::Mutex;

pub(super) use crate::config::authority;
use crate::config::{HttpConfig, bare_host};
use crate::grpc::gateway::WebSocketSession;

/// One connection of a client.
pub(super) struct Link {
    config: Arc<HttpConfig>,
    is_tls: bool,
    /// Whether an HTTP/2 connection has waited until the member serves.
    pub(super) has_waited: bool,
    websocket: Mutex<Option<WebSocketSession>>,
}

/// The standing of the web page that has sent a request.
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
        self.is_tls || self.config.allows_host(request)
    }

    pub(super) fn page_trust<B>(&self, request: &Request<B>) -> PageTrust {
        let Some(origin) = request.headers().get(ORIGIN) else { return PageTrust::Trusted };
        let origin = origin.to_str().unwrap_or_default();
        let is_own = || authority(request).is_some_and(|dialed| self.is_own(origin, &dialed));
        if self.config.origins.names(origin) || is_own() {
            PageTrust::Trusted
        } else if self.config.origins.allows_all() {
            PageTrust::Foreign
        } else {
            PageTrust::Refused
        }
    }

    /// Returns whether `origin` is that of the member itself, which the client has reached as `dialed`.
    fn is_own(&self, origin: &str, dialed: &Authority) -> bool {
        let Some((scheme, page)) = origin.split_once("://") else { return false };
        if !page.eq_ignore_ascii_case(dialed.as_str()) {
            return false;
        }
        if self.is_tls {
            // The browser has checked the name against the member's certificate. But anyone on the network could have
            // served a page of that name without TLS.
            return scheme == "https";
        }
        // The scheme may be `https` here too, behind a proxy that terminates TLS.
        let host = bare_host(dialed);
        let needs_no_dns = host.parse::<IpAddr>().is_ok() || host.eq_ignore_ascii_case("localhost");
        needs_no_dns || self.config.advertised_hosts.names(host) || self.config.hosts.names(host)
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
        let Some(allowed) = allowed else { return };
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
