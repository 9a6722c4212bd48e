//! Finds and dials an OpenTelemetry collector. Members and the operator read the same standard variables here.
//!
//! As OpenTelemetry specifies, an empty variable counts as unset.

use std::net::Ipv6Addr;
use std::path::PathBuf;
use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue};
use opentelemetry::KeyValue;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::resource::{ResourceBuilder, TelemetryResourceDetector};
use percent_encoding::percent_decode_str;

use crate::connector::root_cause;
use crate::{ClientFiles, ClientTls, Connector};

/// Ends an RPC to a collector that has accepted the connection and then hangs.
pub const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// The port of a gRPC target that names none.
const GRPC_PORT: u16 = 443;

/// Returns the way to the collector at a URL or a gRPC target. The scheme alone decides on TLS, so `https` never falls back
/// to plaintext.
///
/// # Errors
/// The reason, for people, if the address is no address or a file for TLS is unusable.
pub(crate) fn connector(address: &str) -> Result<Connector, String> {
    let address = url_of_target(address, "http");
    let connector = Connector::of_endpoint(&address).map_err(|error| match address.split_once("://") {
        Some((_, host)) if host.is_empty() || host.starts_with(':') => {
            "the address has no host; write it like dns:///collector:4317 or http://collector:4317".to_owned()
        }
        _ => root_cause(&error),
    })?;
    let connector = connector.with(|endpoint| endpoint.connect_timeout(SEND_TIMEOUT));
    let scheme = address.split_once("://").map(|(scheme, _)| scheme.to_ascii_lowercase());
    match scheme.as_deref() {
        None | Some("http" | "unix") => Ok(connector),
        Some("https") => {
            let files = ClientFiles {
                ca: file_in("CERTIFICATE"),
                cert: file_in("CLIENT_CERTIFICATE"),
                key: file_in("CLIENT_KEY"),
                skip_verify: false,
            };
            if files.cert.is_some() != files.key.is_some() {
                let both =
                    "OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE and OTEL_EXPORTER_OTLP_CLIENT_KEY";
                return Err(format!("a certificate needs its key; set both {both}"));
            }
            // An expired certificate must fail the export, and not the start of the process.
            let tls = ClientTls::from_files_on_demand(&files).map_err(|error| error.to_string())?;
            Ok(connector.tls(tls))
        }
        Some(other) => Err(format!("the scheme {other} is unknown; use http, https, dns or unix")),
    }
}

/// Turns one of [gRPC's names](https://github.com/grpc/grpc/blob/master/doc/naming.md) for a target into a URL. Such a name
/// says nothing about TLS, so a host gets `scheme`. Any other URL stays as it is.
fn url_of_target(target: &str, scheme: &str) -> String {
    let (resolver, rest) = target.split_once(':').unwrap_or_default();
    // The authority of `dns://AUTHORITY/HOST` names a DNS server. The system's resolver takes its place.
    let path =
        rest.strip_prefix("//").map_or(rest, |rest| rest.find('/').map_or(rest, |at| &rest[at..]));
    let name = path.strip_prefix('/').unwrap_or(path);
    // `dns:4317` is a host of that name.
    let is_host = rest.parse::<u16>().is_ok();
    let host = match &*resolver.to_ascii_lowercase() {
        "dns" | "passthrough" if !is_host => name,
        "unix" if !is_host => return format!("unix://{}", rest.strip_prefix("//").unwrap_or(rest)),
        "unix-abstract" => return format!("unix://\0{path}"),
        _ if target.contains("://") => return target.to_owned(),
        _ => target,
    };
    if host.parse::<Ipv6Addr>().is_ok() {
        return format!("{scheme}://[{host}]:{GRPC_PORT}");
    }
    let has_port = host.contains(':') && !host.ends_with(']');
    match has_port || host.is_empty() {
        true => format!("{scheme}://{host}"),
        false => format!("{scheme}://{host}:{GRPC_PORT}"),
    }
}

/// Returns an address for the logs. A URL may have a password before its host.
pub fn without_credentials(address: &str) -> String {
    let Some((before, host)) = address.rsplit_once('@') else { return address.to_owned() };
    before
        .split_once("://")
        .map_or_else(|| host.to_owned(), |(scheme, _)| format!("{scheme}://{host}"))
}

/// Returns the URL of the collector that OpenTelemetry's variables name, if they name one.
pub fn url_in(variable: impl Fn(&str) -> Option<String>) -> Option<String> {
    Some(url_of(&exporter_variable("ENDPOINT", &variable)?, variable))
}

/// Returns the URL of an endpoint.
///
/// As OpenTelemetry specifies, a host without `http` or `https` means TLS unless the variable `INSECURE` is true.
pub fn url_of(endpoint: &str, variable: impl Fn(&str) -> Option<String>) -> String {
    let insecure = exporter_variable("INSECURE", variable);
    let is_plain = insecure.is_some_and(|text| text.eq_ignore_ascii_case("true"));
    url_of_target(endpoint, if is_plain { "http" } else { "https" })
}

/// Returns the headers for the collector. A header that HTTP does not allow is left out.
pub(crate) fn headers_in(variable: impl Fn(&str) -> Option<String>) -> HeaderMap {
    let header = |(name, value): (String, String)| {
        let mut value = HeaderValue::try_from(value).ok().filter(|value| !value.is_empty())?;
        value.set_sensitive(true);
        Some((HeaderName::try_from(name).ok()?, value))
    };
    pairs(&exporter_variable("HEADERS", variable).unwrap_or_default()).filter_map(header).collect()
}

/// Returns the resource of this process, with the attributes of `OTEL_RESOURCE_ATTRIBUTES`, which the SDK would not decode.
/// Attributes that the caller adds take precedence.
pub fn resource() -> ResourceBuilder {
    let listed = process_variable("OTEL_RESOURCE_ATTRIBUTES").unwrap_or_default();
    Resource::builder_empty()
        .with_detector(Box::new(TelemetryResourceDetector))
        .with_attributes(pairs(&listed).map(|(key, value)| KeyValue::new(key, value)))
}

/// Reads a list like `a=1,b=x%20y`. As in Go's SDK, a text that does not decode stays as it is.
fn pairs(list: &str) -> impl Iterator<Item = (String, String)> {
    let decode = |text: &str| {
        let text = text.trim();
        percent_decode_str(text).decode_utf8().map_or_else(|_| text.to_owned(), Into::into)
    };
    let pairs = list.split(',').filter_map(|pair| pair.split_once('='));
    pairs.map(move |(key, value)| (decode(key), decode(value))).filter(|(key, _)| !key.is_empty())
}

/// Returns a variable of this process.
pub fn process_variable(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

fn file_in(option: &str) -> Option<PathBuf> {
    exporter_variable(option, process_variable).map(PathBuf::from)
}

/// Returns the value of a standard variable. The form for traces takes precedence over the one for all signals.
fn exporter_variable(option: &str, variable: impl Fn(&str) -> Option<String>) -> Option<String> {
    let value = |infix| variable(&format!("OTEL_EXPORTER_OTLP_{infix}{option}"));
    ["TRACES_", ""].into_iter().filter_map(value).find(|value| !value.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_without_scheme_means_tls_unless_insecure() {
        let url = |variables: &[(&str, &str)]| {
            url_in(|name| {
                let option = name.strip_prefix("OTEL_EXPORTER_OTLP_")?;
                Some(variables.iter().find(|(known, _)| *known == option)?.1.to_owned())
            })
        };
        assert_eq!(url(&[]), None);
        assert_eq!(url(&[("ENDPOINT", "a:1")]).unwrap(), "https://a:1");
        assert_eq!(url(&[("ENDPOINT", "a:1"), ("INSECURE", "True")]).unwrap(), "http://a:1");
        let secure = [("ENDPOINT", "a:1"), ("TRACES_ENDPOINT", "https://b"), ("INSECURE", "true")];
        assert_eq!(url(&secure).unwrap(), "https://b");
        assert_eq!(
            url(&[("ENDPOINT", "dns:///a:1"), ("TRACES_ENDPOINT", "")]).unwrap(),
            "https://a:1"
        );
    }

    #[test]
    fn names_of_grpc_become_urls() {
        for (target, expected) in [
            ("a:4317", "http://a:4317"),
            ("a", "http://a:443"),
            ("::1", "http://[::1]:443"),
            ("dns:a:4317", "http://a:4317"),
            ("dns:///a:4317", "http://a:4317"),
            ("DNS:///[::1]", "http://[::1]:443"),
            ("dns://192.0.2.1:53/a:4317", "http://a:4317"),
            ("dns:4317", "http://dns:4317"),
            ("passthrough:///127.0.0.1:4317", "http://127.0.0.1:4317"),
            ("unix:run/otlp", "unix://run/otlp"),
            ("unix:/run/otlp", "unix:///run/otlp"),
            ("unix:///run/otlp", "unix:///run/otlp"),
            ("unix-abstract:otlp", "unix://\0otlp"),
            ("https://a", "https://a"),
        ] {
            assert_eq!(url_of_target(target, "http"), expected);
            assert_eq!(url_of_target(expected, "https"), expected, "a URL stays as it is");
        }
        for target in ["xds:///a", "dns:///a b"] {
            assert!(connector(target).is_err(), "{target}");
        }
        for target in ["dns:///", "dns:", "dns://192.0.2.1:53/", "passthrough:///", "https://"] {
            assert!(
                connector(target).is_err_and(|error| error.contains("has no host")),
                "{target}"
            );
        }
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn abstract_socket_is_dialed() {
        let name = format!("quorate-collector-{}", std::process::id());
        let connector = connector(&format!("unix-abstract:{name}")).unwrap();
        assert!(connector.connect().await.is_err());
        let _listener = tokio::net::UnixListener::bind(format!("\0{name}")).unwrap();
        connector.connect().await.unwrap();
    }

    #[test]
    fn lists_are_percent_decoded() {
        let found = Vec::from_iter(pairs(" a = x%2Cy%20z ,b=%C3%A4+,c=100%,d=%ff,e=1=2,,f,=g"));
        let expected = [("a", "x,y z"), ("b", "ä+"), ("c", "100%"), ("d", "%ff"), ("e", "1=2")];
        assert_eq!(found, expected.map(|(key, value)| (key.to_owned(), value.to_owned())));
    }
}
