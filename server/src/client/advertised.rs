//! Decides which of the URLs that members advertise may get the user's password or token.
//!
//! The user has named only the endpoints. An advertised URL may lack their TLS. It may also name loopback, where
//! any local user can listen if the cluster runs on another machine.

use std::net::IpAddr;

use quorate_proto::etcdserverpb::Member;

use super::DialOptions;

/// Returns the URLs of `members` that must not be dialed.
pub(super) fn untrusted_urls(options: &DialOptions, members: &[Member]) -> Vec<String> {
    let credentials = &options.credentials;
    if !credentials.has_secret() {
        return Vec::new();
    }
    let advertised = || members.iter().flat_map(|member| &member.client_ur_ls);
    let given_ports = Vec::from_iter(options.endpoints.iter().filter_map(|url| local_port(url)));
    let is_cluster_local =
        advertised().filter_map(|url| local_port(url)).any(|port| given_ports.contains(&port));
    let expects_tls = options.endpoints.iter().any(|url| credentials.uses_tls(url));

    let is_trusted = |url: &String| {
        let is_reached_as_meant = is_cluster_local || local_port(url).is_none();
        options.endpoints.contains(url)
            || credentials.uses_tls(url)
            || (!expects_tls && is_reached_as_meant)
    };
    advertised().filter(|url| !is_trusted(url)).cloned().collect()
}

/// Returns the port or the socket's path, if the URL names this machine.
fn local_port(url: &str) -> Option<&str> {
    let address = url.split_once("://").map_or(url, |(_, address)| address);
    if url.starts_with("unix:") || url.starts_with("unixs:") {
        return Some(address);
    }
    let authority = address.trim_end_matches('/');
    let (host, port) = match authority.rsplit_once(':') {
        Some(parts) if !authority.ends_with(']') => parts,
        _ => (authority, ""),
    };
    let is_local = match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(ip) => ip.to_canonical().is_loopback() || ip.is_unspecified(),
        Err(_) => host.is_empty() || host.eq_ignore_ascii_case("localhost"),
    };
    is_local.then_some(port)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::client::{Credentials, Login};

    fn is_withheld(user: Option<&str>, endpoint: &str, advertised: [&str; 2]) -> bool {
        let credentials = Credentials::new(Login {
            files: quorate_transport::ClientFiles::default(),
            demands_tls: false,
            user: user.map(str::to_owned),
            password: None,
            token: None,
        });
        let options = DialOptions {
            endpoints: vec![endpoint.to_owned()],
            credentials,
            dial_timeout: Duration::ZERO,
            command_timeout: Duration::ZERO,
            keepalive_time: Duration::ZERO,
            keepalive_timeout: Duration::ZERO,
            request_bytes_max: 0,
            reply_bytes_max: 0,
            is_verbose: false,
            is_patient: false,
        };
        let members =
            advertised.map(|url| Member { client_ur_ls: vec![url.into()], ..Member::default() });
        untrusted_urls(&options, &members).iter().any(|url| url == advertised[1])
    }

    #[test]
    fn secrets_neither_lose_tls_nor_go_to_strangers_on_loopback() {
        let cases = [
            ("https://a:1", ["https://a:1", "https://b:1"], false),
            ("https://a:1", ["https://a:1", "https://localhost:1"], false),
            ("https://a:1", ["https://a:1", "http://b:1"], true),
            ("a:1", ["http://a:1", "http://b:1"], false),
            ("a:1", ["http://a:1", "http://localhost:1"], true),
            ("a:1", ["http://a:1", "http://[::1]"], true),
            ("a:1", ["http://a:1", "http://0.0.0.0:1/"], true),
            ("a:1", ["http://a:1", "unix:///run/member"], true),
            ("localhost:1", ["http://127.0.0.1:1", "http://127.0.0.1:2"], false),
            ("localhost:9", ["http://127.0.0.1:1", "http://127.0.0.1:2"], true),
        ];
        for (endpoint, advertised, expected) in cases {
            let withheld = is_withheld(Some("root:secret"), endpoint, advertised);
            assert_eq!(withheld, expected, "{endpoint} {advertised:?}");
            assert!(!is_withheld(None, endpoint, advertised));
        }
    }
}
