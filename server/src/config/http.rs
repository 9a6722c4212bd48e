//! The settings for HTTP requests other than gRPC: the JSON gateway, CORS and the host allow list.

use super::settings::Settings;

/// The default serves the gateway, and allows every origin and host.
#[derive(Clone, Debug)]
pub struct HttpConfig {
    /// Whether to serve the JSON gateway.
    pub has_gateway: bool,
    /// The origins of the web pages that may read responses.
    pub origins: AllowList,
    /// The host names that a request without TLS may carry.
    pub hosts: AllowList,
}

/// Names without regard to case. As in etcd, an empty list or `*` allows all names.
#[derive(Clone, Debug, Default)]
pub struct AllowList(Vec<String>);

impl Default for HttpConfig {
    fn default() -> Self {
        Self { has_gateway: true, origins: AllowList::default(), hosts: AllowList::default() }
    }
}

impl AllowList {
    pub fn allows_all(&self) -> bool {
        self.0.is_empty() || self.names("*")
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
    HttpConfig {
        has_gateway: settings.flag("enable-grpc-gateway"),
        origins: AllowList(origins.collect()),
        hosts: AllowList(hosts.collect()),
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
