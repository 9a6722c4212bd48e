//! URLs of members, and the addresses that listeners bind.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

/// A URL in a form that etcd accepts: `http://HOST:PORT`, `https://HOST:PORT`, `unix://PATH` or `unixs://PATH`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Url(String);

/// The address that a listener binds.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ListenAddr {
    Tcp(SocketAddr),
    Unix(PathBuf),
}

impl Url {
    /// Reads one URL.
    ///
    /// # Errors
    /// Returns a clause that names the URL and what is wrong with it.
    pub fn parse(text: &str) -> Result<Self, String> {
        let error = |why: &str| Err(format!("{text:?} {why}"));
        let Some((scheme, rest)) = text.split_once("://") else {
            return error("has no scheme, like http://127.0.0.1:2379");
        };
        match (scheme, rest.rsplit_once(':')) {
            ("unix" | "unixs", _) if rest.is_empty() => error("has no path"),
            ("unix" | "unixs", _) => Ok(Self(text.to_owned())),
            ("http" | "https", _) if rest.contains(['/', '?', '#']) => {
                error("must end after the port")
            }
            ("http" | "https", None) => error("has no port, like http://127.0.0.1:2379"),
            ("http" | "https", Some(("", _))) => error("has no host"),
            ("http" | "https", Some((_, port))) if port.parse::<u16>().is_err() => {
                error("has no valid port")
            }
            ("http" | "https", _) => Ok(Self(text.to_owned())),
            _ => error("must begin with http://, https:// or unix://"),
        }
    }

    /// As [`Url::parse`], and also takes a scheme in upper case and `unix:/PATH`, as etcd's flags do.
    pub(super) fn parse_flag(text: &str) -> Result<Self, String> {
        match text.trim().split_once(":/") {
            Some((scheme @ ("unix" | "unixs"), path)) if !path.starts_with('/') => {
                Self::parse(&format!("{scheme}:///{path}"))
            }
            Some((scheme, rest)) => Self::parse(&format!("{}:/{rest}", scheme.to_lowercase())),
            None => Self::parse(text),
        }
    }

    /// Reads URLs separated by commas, then sorts them and removes repeated URLs, as etcd does.
    ///
    /// # Errors
    /// As [`Url::parse`].
    pub fn parse_list(text: &str) -> Result<Vec<Self>, String> {
        let items = text.split(',').map(str::trim).filter(|url| !url.is_empty());
        let mut urls = items.map(Self::parse_flag).collect::<Result<Vec<_>, _>>()?;
        urls.sort();
        urls.dedup();
        Ok(urls)
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub fn is_tls(&self) -> bool {
        is_tls(&self.0)
    }

    /// Returns the address to bind. The host must be an IP address or `localhost`.
    ///
    /// # Errors
    /// Returns a clause that names the URL and what is wrong with it.
    pub fn listen_addr(&self) -> Result<ListenAddr, String> {
        match self.0.split_once("://").unwrap_or_default() {
            ("unix" | "unixs", path) => Ok(ListenAddr::Unix(PathBuf::from(path))),
            (_, host) => {
                let host = host.replace("localhost", &Ipv4Addr::LOCALHOST.to_string());
                host.parse().map(ListenAddr::Tcp).map_err(|_| {
                    format!("{:?} must have an IP address or localhost, not a DNS name", self.0)
                })
            }
        }
    }
}

pub fn is_tls(url: &str) -> bool {
    url.starts_with("https://") || url.starts_with("unixs://")
}

/// Returns the DNS name or the IP address of a URL. A Unix socket has none.
pub fn host_of(url: &str) -> Option<&str> {
    let (_, address) = url.strip_prefix("http")?.split_once("://")?;
    Some(address.rsplit_once(':')?.0.trim_matches(['[', ']']))
}

/// Returns the TCP port of a URL. A Unix socket has none.
pub fn port_of(url: &str) -> Option<u16> {
    url.strip_prefix("http")?.rsplit_once(':')?.1.parse().ok()
}

/// Returns whether two URLs differ at most in their use of TLS. Such URLs lead to the same process.
pub fn is_same_address(one: &str, other: &str) -> bool {
    one.replacen("s://", "://", 1) == other.replacen("s://", "://", 1)
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Display for ListenAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(addr) => addr.fmt(f),
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listeners_bind_addresses_and_refuse_names() {
        let cases = [
            ("http://localhost:2379", Ok("127.0.0.1:2379")),
            ("http://0.0.0.0:1", Ok("0.0.0.0:1")),
            ("http://[::1]:2379", Ok("[::1]:2379")),
            ("unix://run/q.sock", Ok("unix:run/q.sock")),
            ("http://example.org:2379", Err("DNS name")),
            ("http://127.0.0.1", Err("no port")),
            ("http://127.0.0.1:70000", Err("no valid port")),
            ("http://127.0.0.1:2379/", Err("end after the port")),
            ("127.0.0.1:2379", Err("no scheme")),
            ("ftp://127.0.0.1:2379", Err("must begin with http://")),
            ("http://:2379", Err("no host")),
            ("https://127.0.0.1:2379", Ok("127.0.0.1:2379")),
        ];
        for (text, expected) in cases {
            let found = Url::parse(text).and_then(|url| url.listen_addr());
            match (found, expected) {
                (Ok(addr), Ok(expected)) => assert_eq!(addr.to_string(), expected, "{text}"),
                (Err(found), Err(expected)) => assert!(found.contains(expected), "{found}"),
                (found, expected) => panic!("{text}: {found:?}, expected {expected:?}"),
            }
        }
    }
}
