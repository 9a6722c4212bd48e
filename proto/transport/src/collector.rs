//! Finds and dials an OpenTelemetry collector. Members and the operator read the same standard variables here.

use std::env;
use std::path::PathBuf;
use std::time::Duration;

use crate::connector::root_cause;
use crate::{ClientFiles, ClientTls, Connector};

/// Ends an RPC to a collector that has accepted the connection and then hangs.
pub const SEND_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the way to the collector. The scheme alone decides on TLS, so `https` never falls back to plaintext.
///
/// # Errors
/// The reason, for people, if the address is no address or a file for TLS is unusable.
pub fn connector(address: &str) -> Result<Connector, String> {
    let connector = Connector::of_endpoint(address).map_err(|error| root_cause(&error))?;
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
        Some(other) => Err(format!("the scheme {other} is unknown; use http or https")),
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
/// As OpenTelemetry specifies, an endpoint without a scheme means TLS unless the variable `INSECURE` is true.
pub fn url_of(endpoint: &str, variable: impl Fn(&str) -> Option<String>) -> String {
    if endpoint.contains("://") {
        return endpoint.to_owned();
    }
    let insecure = exporter_variable("INSECURE", variable);
    let is_plain = insecure.is_some_and(|text| text.eq_ignore_ascii_case("true"));
    format!("{}://{endpoint}", if is_plain { "http" } else { "https" })
}

fn file_in(option: &str) -> Option<PathBuf> {
    exporter_variable(option, |name| env::var(name).ok()).map(PathBuf::from)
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
    }
}
