//! The settings for HTTP requests other than gRPC: the JSON gateway, CORS and the host allow list.

use http::Request;
use http::header::HOST;
use http::uri::Authority;

use super::settings::Settings;
use super::urls::host_of;

/// The default serves the gateway, and allows every host, but no foreign web page.
#[derive(Clone, Debug)]
pub struct HttpConfig {
    /// Whether to serve the JSON gateway.
    pub(crate) has_gateway: bool,
    /// The origins of the web pages that may use the member.
    pub(crate) origins: AllowList,
    /// The host names that a request without TLS may carry.
    pub hosts: AllowList,
    /// The hosts of `--advertise-client-urls`.
    pub(crate) advertised_hosts: AllowList,
}

/// Names without regard to case. The name `*` allows all names.
#[derive(Clone, Debug, Default)]
pub struct AllowList(Vec<String>);

impl Default for HttpConfig {
    fn default() -> Self {
        Self {
            has_gateway: true,
            origins: AllowList::default(),
            hosts: AllowList::all(),
            advertised_hosts: AllowList::default(),
        }
    }
}

impl HttpConfig {
    /// Returns whether `--host-whitelist` allows a request without TLS.
    pub(crate) fn allows_host<B>(&self, request: &Request<B>) -> bool {
        let is_listed = |dialed: Authority| self.hosts.names(bare_host(&dialed));
        self.hosts.allows_all() || authority(request).is_some_and(is_listed)
    }
}

/// Returns the host without the brackets of an IPv6 address.
pub(crate) fn bare_host(authority: &Authority) -> &str {
    authority.host().trim_matches(['[', ']'])
}

/// Returns the host and the port that the client of a request has dialed.
pub(crate) fn authority<B>(request: &Request<B>) -> Option<Authority> {
    let of_header = || Authority::try_from(request.headers().get(HOST)?.as_bytes()).ok();
    request.uri().authority().cloned().or_else(of_header)
}

impl AllowList {
    fn all() -> Self {
        Self(vec!["*".to_owned()])
    }

    pub(crate) fn allows_all(&self) -> bool {
        self.names("*")
    }

    /// Returns whether the list has this very name.
    pub fn names(&self, name: &str) -> bool {
        self.0.iter().any(|listed| listed.eq_ignore_ascii_case(name))
    }
}

pub(super) fn read(settings: &Settings) -> HttpConfig {
    let items = |name| settings.text(name).split(',').map(str::trim).filter(|it| !it.is_empty());
    let origins = items("cors").filter_map(|item| {
        let rule = format!("has {item:?}; give `*` or origins like https://example.com:8443");
        settings.keep(origin(item).ok_or_else(|| settings.error("cors", &rule)))
    });
    let hosts = items("host-whitelist").map(|host| host.trim_matches(['[', ']']).to_owned());
    let hosts: Vec<String> = hosts.collect();
    let advertised = settings.urls("advertise-client-urls").iter();
    let advertised_hosts = advertised.filter_map(|url| host_of(url.as_str())).map(str::to_owned);
    HttpConfig {
        has_gateway: settings.flag("enable-grpc-gateway"),
        origins: AllowList(origins.collect()),
        // As in etcd, an empty list allows all hosts.
        hosts: if hosts.is_empty() { AllowList::all() } else { AllowList(hosts) },
        advertised_hosts: AllowList(advertised_hosts.collect()),
    }
}

/// Returns an origin as browsers send it: without the default port, which etcd's flag demands.
fn origin(text: &str) -> Option<String> {
    let text = text.to_ascii_lowercase();
    let default_port = match text.split_once("://") {
        None => return (text == "*").then_some(text),
        Some(("http" | "https", host)) if host.is_empty() || host.contains('/') => return None,
        Some(("http", _)) => ":80",
        Some(("https", _)) => ":443",
        Some(_) => "",
    };
    Some(text.strip_suffix(default_port).unwrap_or(&text).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origins_take_the_form_that_browsers_send() {
        for (text, expected) in [
            ("*", Some("*")),
            ("HTTPS://App.test:443", Some("https://app.test")),
            ("http://app.test:443", Some("http://app.test:443")),
            ("http://app.test:8080", Some("http://app.test:8080")),
            ("app.test", None),
            ("https://app.test/", None),
        ] {
            assert_eq!(origin(text).as_deref(), expected, "{text}");
        }
    }
}
