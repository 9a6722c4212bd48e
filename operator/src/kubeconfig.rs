//! Connects the operator to the API server, through the proxy that `kubectl` would use.
//!
//! | source of the settings | proxy |
//! |---|---|
//! | a kubeconfig with `proxy-url` | that proxy, whatever the variables say |
//! | another kubeconfig | `HTTPS_PROXY` or `https_proxy`, except for plaintext, loopback, and `NO_PROXY` or `no_proxy` |
//! | the pod's ServiceAccount | none, because a pod's `NO_PROXY` often lacks the API server's address |
//!
//! Connections to members never use a proxy.

use std::net::IpAddr;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use http::Uri;
use ipnet::IpNet;
use kube::Config;
use kube::config::{KubeConfigOptions, Kubeconfig, KubeconfigError};

/// Keeps the list of `NO_PROXY` across [`restart_with_plain_list`].
const SAVED_NO_PROXY: &str = "QUORATE_SAVED_NO_PROXY";

/// # Errors
/// Neither a kubeconfig nor a ServiceAccount is usable, or the proxy's URL is invalid.
pub(crate) async fn read() -> Result<Config, Box<dyn std::error::Error>> {
    let mut config = match Config::from_kubeconfig(&KubeConfigOptions::default()).await {
        Ok(config) => config,
        Err(KubeconfigError::ParseNoProxy(_)) => return Err(restart_with_plain_list().into()),
        Err(_) => return Ok(Config::infer().await?),
    };
    config.apply_debug_overrides();
    let is_exempt = is_exempt(&config.cluster_url, &no_proxy());
    let from_variables = variable(&["HTTPS_PROXY", "https_proxy"]).filter(|_| !is_exempt);
    let proxy = proxy_of_context(Kubeconfig::read()?).or(from_variables);
    config.proxy_url = proxy.as_deref().map(parse_proxy).transpose()?;
    Ok(config)
}

fn variable(names: &[&str]) -> Option<String> {
    names.iter().filter_map(|name| std::env::var(name).ok()).find(|value| !value.is_empty())
}

fn no_proxy() -> String {
    variable(&[SAVED_NO_PROXY, "NO_PROXY", "no_proxy"]).unwrap_or_default()
}

/// `kube` refuses a whole kubeconfig for a list that other programs accept, such as one with a trailing comma.
///
/// A running process cannot change its variables safely. So this replaces the process, and returns only a failure.
fn restart_with_plain_list() -> std::io::Error {
    let binary = match std::env::current_exe() {
        Ok(binary) => binary,
        Err(error) => return error,
    };
    // A login helper of the kubeconfig inherits the variables, and keeps the entries that every program reads.
    let list = no_proxy();
    let is_plain = |entry: &&str| {
        entry.parse::<IpAddr>().is_ok()
            || entry.parse::<IpNet>().is_ok()
            || entry.parse::<Uri>().is_ok_and(|uri| uri.host().is_some())
    };
    let plain = list.split(',').map(str::trim).filter(is_plain).collect::<Vec<_>>().join(",");
    // A second restart drops the whole list, so there is no third.
    let plain = if variable(&[SAVED_NO_PROXY]).is_some() { String::new() } else { plain };
    let mut command = Command::new(binary);
    command.args(std::env::args_os().skip(1)).env(SAVED_NO_PROXY, list);
    command.env("NO_PROXY", &plain).env("no_proxy", &plain).exec()
}

fn proxy_of_context(kubeconfig: Kubeconfig) -> Option<String> {
    let current = kubeconfig.current_context?;
    let context = kubeconfig.contexts.into_iter().find(|it| it.name == current)?.context?;
    let cluster = kubeconfig.clusters.into_iter().find(|it| it.name == context.cluster)?.cluster?;
    cluster.proxy_url.filter(|url| !url.is_empty())
}

/// The error lacks the URL, which may have a password.
fn parse_proxy(text: &str) -> Result<Uri, &'static str> {
    let url = if text.contains("://") { text.to_owned() } else { format!("http://{text}") };
    let is_known =
        |url: &Uri| matches!(url.scheme_str(), Some("http" | "https" | "socks5" | "socks5h"));
    url.parse().ok().filter(is_known).ok_or(
        "the proxy in proxy-url or HTTPS_PROXY is invalid; set a URL that begins with http://, https:// or socks5://",
    )
}

/// Returns whether a server is dialed directly, by the rules of Go's `httpproxy`.
fn is_exempt(server: &Uri, no_proxy: &str) -> bool {
    let host = server.host().unwrap_or_default().trim_matches(['[', ']']).to_ascii_lowercase();
    let is_loopback = host == "localhost" || host.parse().is_ok_and(|it: IpAddr| it.is_loopback());
    let port = server.port_u16().unwrap_or(443);
    let is_listed =
        no_proxy.to_ascii_lowercase().split(',').any(|it| covers(it.trim(), &host, port));
    server.scheme_str() != Some("https") || is_loopback || is_listed
}

/// Returns whether an entry of `NO_PROXY` covers a host. An entry without a leading dot also covers its subdomains.
fn covers(entry: &str, host: &str, port: u16) -> bool {
    let address = host.parse::<IpAddr>().ok();
    if let Ok(network) = entry.parse::<IpNet>() {
        return address.is_some_and(|address| network.contains(&address));
    }
    // Another port stays in the name, which then matches nothing. The last group of an IPv6 address is no port.
    let has_port = entry.parse::<IpAddr>().is_err();
    let name = entry.strip_suffix(&format!(":{port}")).filter(|_| has_port).unwrap_or(entry);
    let name = name.trim_matches(['[', ']']);
    match (address, name.strip_prefix('*').unwrap_or(name)) {
        _ if entry == "*" => true,
        (Some(address), _) => name.parse() == Ok(address),
        (None, "") => false,
        (None, domain) if domain.starts_with('.') => host.ends_with(domain),
        (None, domain) => host == domain || host.ends_with(&format!(".{domain}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_proxy_follows_kubectl() {
        for (server, no_proxy, expected) in [
            ("https://api.example.com", "", false),
            ("https://api.example.com", "a, ,", false),
            ("https://api.example.com", "a,*", true),
            ("https://api.example.com", "a, Example.com,", true),
            ("https://api.example.com", ".example.com", true),
            ("https://api.example.com", "*.example.com:443", true),
            ("https://api.example.com", "example.com:6443", false),
            ("https://api.example.com", "ample.com", false),
            ("https://example.com", ".example.com", false),
            ("https://10.96.0.1:6443", "10.96.0.1:6443", true),
            ("https://10.96.0.1:6443", "10.96.0.1:443", false),
            ("https://10.96.0.1", "10.96.0.0/12", true),
            ("https://10.96.0.1", "10.96.0.1/32", true),
            ("https://10.96.0.1", "10.99.3.4/12", true),
            ("https://10.96.0.1", "10.0.0.0/12,10.96.0.0/33,0.1,::/0", false),
            ("https://[fd00::1]:6443", "fd00::/8", true),
            ("https://[fd00::443]", "fd00::443", true),
            ("https://[fd00::1]:6443", "[fd00::1]:6443", true),
            ("https://127.0.0.1:6443", "", true),
            ("https://localhost:6443", "", true),
            ("http://api.example.com", "", true),
        ] {
            assert_eq!(
                is_exempt(&server.parse().unwrap(), no_proxy),
                expected,
                "{server} {no_proxy}"
            );
        }
    }

    #[test]
    fn proxy_needs_a_known_scheme_or_none() {
        assert_eq!(parse_proxy("proxy:3128").unwrap(), "http://proxy:3128");
        assert!(parse_proxy("socks5://proxy:1080").is_ok());
        assert!(parse_proxy("ftp://proxy").is_err());
    }
}
