//! Keeps other local users and other web pages out.
//!
//! | caller | guard |
//! |---|---|
//! | another local user | The path begins with a random token. A cookie would also go to all other ports of the host. |
//! | a page whose DNS name resolves to loopback | `Host` must name the listener. |
//! | a page that has learned the address | It can link to the first page, but not fetch, embed or frame anything. |
//! | markup in a key, if a template failed to escape it | The content security policy allows no inline script or style. |

use std::io;
use std::net::SocketAddr;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use http::header::{ALLOW, CONNECTION, CONTENT_TYPE, HOST, LOCATION, ORIGIN};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode};
use http_body_util::Full;

use super::Request;

const TOKEN_BYTES: usize = 24;

/// The headers of every response.
const PROTECTION: [(&str, &str); 7] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
         connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    ),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "no-referrer"),
    ("cache-control", "no-store"),
    ("x-content-type-options", "nosniff"),
    ("x-frame-options", "DENY"),
];

pub(super) struct Guard {
    address: SocketAddr,
    token: String,
}

/// The reason why a request is not admitted. Its text repeats nothing of the request.
#[derive(Debug, thiserror::Error)]
pub(super) enum Rejection {
    #[error("The console answers only under its loopback address and port.")]
    Host,
    #[error(
        "The token is missing or wrong. Open the address that the running console has printed."
    )]
    Token,
    #[error("Other sites cannot use the console. Paste its address into the address bar.")]
    CrossSite,
    #[error("The console is read-only, and takes only GET.")]
    Method,
    /// The request has the token. Relative links would miss it without the slash behind it.
    #[error("The address of the console ends with a slash.")]
    NoSlash { location: String },
}

impl Guard {
    pub(super) fn new(address: SocketAddr) -> io::Result<Self> {
        let mut random = [0; TOKEN_BYTES];
        getrandom::fill(&mut random).map_err(io::Error::other)?;
        Ok(Self { address, token: URL_SAFE_NO_PAD.encode(random) })
    }

    pub(super) fn url(&self) -> String {
        format!("http://{}/{}/", self.address, self.token)
    }

    pub(super) fn admit(&self, head: &Parts) -> Result<Request, Rejection> {
        let host = self.own_host(head).ok_or(Rejection::Host)?;
        let path = head.uri.path().strip_prefix('/').unwrap_or_default();
        let (token, route) = path.split_once('/').unwrap_or((path, ""));
        verify_slices_are_equal(token.as_bytes(), self.token.as_bytes())
            .map_err(|_| Rejection::Token)?;
        if head.method != Method::GET {
            return Err(Rejection::Method);
        }
        if is_cross_site(&head.headers, host, route) {
            return Err(Rejection::CrossSite);
        }
        if path == token {
            return Err(Rejection::NoSlash { location: format!("/{}/", self.token) });
        }
        Ok(Request::new(route, head.uri.query().unwrap_or_default()))
    }

    /// Returns the host of a request if it names this listener, and only once.
    fn own_host<'a>(&self, head: &'a Parts) -> Option<&'a str> {
        let is_single = head.headers.get_all(HOST).iter().count() == 1 && head.uri.host().is_none();
        let host = head.headers.get(HOST)?.to_str().ok().filter(|_| is_single)?;
        let names = [self.address.to_string(), format!("localhost:{}", self.address.port())];
        // A browser leaves out port 80.
        let matches = |name: &String| {
            host.eq_ignore_ascii_case(name) || name.strip_suffix(":80") == Some(host)
        };
        names.iter().any(matches).then_some(host)
    }
}

fn is_cross_site(headers: &HeaderMap, host: &str, route: &str) -> bool {
    let has = |name: &str, value: &str| headers.get(name).is_some_and(|found| found == value);
    let has_foreign_origin =
        headers.get(ORIGIN).is_some_and(|origin| *origin != format!("http://{host}"));
    // Another port of this host is `same-site`, and counts as foreign.
    let is_own = headers.get("sec-fetch-site").is_none_or(|it| it == "same-origin" || it == "none");
    // The file of `--open` and a terminal in a browser are other sites. They cannot read the page that they open.
    let opens_first_page =
        route.is_empty() && has("sec-fetch-mode", "navigate") && has("sec-fetch-dest", "document");
    has_foreign_origin || !(is_own || opens_first_page)
}

pub(super) fn protect(headers: &mut HeaderMap) {
    for (name, value) in PROTECTION {
        headers.insert(name, HeaderValue::from_static(value));
    }
}

impl Rejection {
    /// The response closes the connection, so that a stranger cannot keep it.
    pub(super) fn into_response(self) -> Response<Full<Bytes>> {
        let response = match &self {
            Self::NoSlash { location } => {
                Response::builder().status(StatusCode::FOUND).header(LOCATION, location)
            }
            Self::Method => {
                Response::builder().status(StatusCode::METHOD_NOT_ALLOWED).header(ALLOW, "GET")
            }
            _ => Response::builder().status(StatusCode::FORBIDDEN),
        };
        let response = response.header(CONTENT_TYPE, "text/plain").header(CONNECTION, "close");
        response.body(format!("{self}\n").into()).expect("the headers are constants or base64")
    }
}
