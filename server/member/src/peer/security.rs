//! Decides how this member dials its peers, and which certificates are those of peers.
//!
//! The peer CA may sign other certificates too: kubeadm has one CA for members and clients. So a certificate must name
//! a known peer host or the caller's address. This check only opens the port. The rules of `identity` still decide
//! which process is a member.
//!
//! The first rule that applies decides:
//!
//! 1. With `--peer-cert-allowed-cn` or `--peer-cert-allowed-hostname`, it has a listed name.
//! 2. With `--peer-skip-client-san-verification`, its names do not matter.
//! 3. Otherwise a SAN resolves to the caller's address. A certificate with `serverAuth` may name the host of a peer URL instead.
//!    A wildcard must cover the name from a reverse lookup of the address. Unlike in etcd, that name must resolve to the
//!    address too, and a certificate without SANs fails.
//!    A starting member knows only the hosts in its flags, so it may log a refusal until it has recovered.
//!
//! A member that dials checks the CA and the host of the URL, but no allow list. Behind a proxy that ends TLS, a member only
//! dials with TLS, and the proxy has to check the callers.

use std::ffi::CStr;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use quorate_logic::state_machine::Member;
use quorate_transport::Certificate;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tonic::Status;

use super::{Peers, SILENCE_MAX};
use crate::config::{HttpConfig, Schemes, host_of, is_tls};
use crate::net::{Connector, DialedWith, Tls};
use crate::runtime::handle::Handle;

/// The longest wait for a connection. The kernel of a peer accepts connections even if the process is slow.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The most DNS names of one certificate that are resolved.
const RESOLVED_NAMES_MAX: usize = 16;
/// The space for a DNS name and its final zero.
const NAME_BYTES_MAX: usize = 256;
/// The most characters that a refusal quotes from one field of a certificate.
const QUOTED_CHARS_MAX: usize = 128;

/// Bounds the reverse lookups. Each holds a thread until the resolver answers, even after its caller has timed out.
static REVERSE_LOOKUPS: Semaphore = Semaphore::const_new(8);

/// The TLS of the peer port. The default has none.
#[derive(Default)]
pub struct PeerSecurity {
    pub(super) tls: Option<Arc<Tls>>,
    /// The peer hosts that are known without a member list. `None` accepts every verified certificate.
    hosts: Option<RwLock<Vec<String>>>,
    /// Held during a search in the lists of peers. Members that refuse each other would multiply such searches.
    search: tokio::sync::Mutex<()>,
    /// Has the host names under which a caller without TLS gets pages.
    pub(super) http: HttpConfig,
}

/// The way to one peer URL.
pub(super) struct Dial {
    pub(super) connector: Connector,
    files: Option<Arc<DialedWith>>,
}

impl PeerSecurity {
    pub fn new(tls: Option<Arc<Tls>>, hosts: Option<Vec<String>>, http: HttpConfig) -> Self {
        Self { tls, hosts: hosts.map(RwLock::new), search: Default::default(), http }
    }

    /// Returns how to connect to a member at `url`.
    ///
    /// An `https` URL is never dialed in plaintext. A member that accepts only TLS dials every URL by TLS, because the
    /// Raft log that it replays may still list `http`.
    pub(super) fn dial(&self, url: &str) -> Result<Dial, String> {
        let dial = self.dial_without_pings(url)?;
        let connector = dial.connector.with(|options| {
            options
                .http2_keep_alive_interval(SILENCE_MAX / 2)
                .keep_alive_timeout(SILENCE_MAX / 2)
                .keep_alive_while_idle(true)
        });
        Ok(Dial { connector, ..dial })
    }

    /// As [`PeerSecurity::dial`], for a caller that notices a dead connection itself.
    pub(super) fn dial_without_pings(&self, url: &str) -> Result<Dial, String> {
        let connector = Connector::new(url.to_owned()).map_err(|error| error.to_string())?;
        let connector = connector.with(|options| options.connect_timeout(CONNECT_TIMEOUT));
        match &self.tls {
            Some(tls) if is_tls(url) || !tls.config.accepts_plaintext => {
                let files = tls.for_dialing();
                let dialer = files.0.dialer().expect("the peer port dials").clone();
                Ok(Dial { connector: connector.tls(dialer), files: Some(files) })
            }
            None if is_tls(url) => {
                Err("this member has no peer TLS; give it --peer-cert-file, --peer-key-file and \
                                        --peer-trusted-ca-file"
                    .to_owned())
            }
            _ => Ok(Dial { connector, files: None }),
        }
    }

    /// Returns the schemes with which [`PeerSecurity::dial`] can connect.
    pub(super) fn dialed_schemes(&self) -> Schemes {
        match &self.tls {
            None => Schemes::Plaintext,
            Some(tls) if tls.config.accepts_plaintext => Schemes::Both,
            Some(_) => Schemes::Tls,
        }
    }

    /// Returns whether the TLS files have changed since `dial` was made.
    pub(super) fn is_stale(&self, dial: &Dial) -> bool {
        let (Some(tls), Some(files)) = (&self.tls, &dial.files) else { return false };
        !Arc::ptr_eq(&files.0, &tls.current())
    }

    /// Checks the peer that `dial` has reached against the current CA bundle and CRL.
    pub(super) fn recheck(&self, dial: &Dial) -> Result<(), String> {
        let (Some(tls), Some(peer)) = (&self.tls, dial.connector.server_chain()) else {
            return Ok(());
        };
        tls.current().dialer().expect("the peer port dials").recheck(&peer)
    }

    /// Remembers the hosts of the cluster that this member joins. Its leader calls before this member has a list.
    pub(super) fn add_hosts(&self, members: &[Member]) {
        if let Some(hosts) = &self.hosts {
            hosts.write().extend(hosts_of(members).map(str::to_owned));
        }
    }

    /// Checks that the verified `certificate` of a caller is that of a peer. `own` is this member, once it runs.
    pub(super) async fn check(
        &self,
        certificate: &Certificate,
        caller: Option<IpAddr>,
        own: Option<(&Peers, &Handle)>,
    ) -> Result<(), Status> {
        let (Some(tls), Some(hosts)) = (&self.tls, &self.hosts) else { return Ok(()) };
        // A caller on a Unix socket runs on this machine.
        let address = caller.unwrap_or(Ipv4Addr::LOCALHOST.into());
        let claims = |host: &str| may_claim(certificate, address, host);
        let is_listed = |members: &[Member]| hosts_of(members).any(claims);
        let is_known = hosts.read().iter().any(|host| claims(host))
            || own.is_some_and(|(_, handle)| is_listed(&handle.members()));
        if is_known || names_address(certificate, address).await {
            return Ok(());
        }
        // This member may have missed the addition of its leader. Only listed peers are asked, one search at a time.
        if let Some((peers, handle)) = own
            && let Ok(_searching) = self.search.try_lock()
            && tokio::time::timeout(SILENCE_MAX / 4, peers.has_newer_list(handle, is_listed)).await
                == Ok(true)
        {
            return Ok(());
        }
        let common_name = format!("{:.QUOTED_CHARS_MAX$}", certificate.common_name);
        let names = format!("{:?}", certificate.names);
        let names = format!("{names:.QUOTED_CHARS_MAX$}");
        let reason = format!(
            "the certificate {common_name:?} is not that of a peer: its names {names} need the caller's address \
             {address}, or a peer host and the usage serverAuth; reissue it, or use \
             --peer-cert-allowed-cn or --peer-cert-allowed-hostname"
        );
        tls.report_refusal(caller, &reason);
        Err(Status::permission_denied(reason))
    }
}

/// Returns whether a caller at `address` may stand for the member at `host`.
///
/// A client on a member's host often has that host in its certificate, and many certificates name `localhost`.
fn may_claim(certificate: &Certificate, address: IpAddr, host: &str) -> bool {
    let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
    let is_local = host.eq_ignore_ascii_case("localhost") || ip.is_ok_and(|ip| ip.is_loopback());
    certificate.may_serve()
        && certificate.is_valid_for(host)
        && (!is_local || address.is_loopback())
}

fn hosts_of(members: &[Member]) -> impl Iterator<Item = &str> {
    members.iter().flat_map(|member| &member.peer_urls).filter_map(|url| host_of(url))
}

/// Returns whether a name of the certificate is `address`, or resolves to it.
async fn names_address(certificate: &Certificate, address: IpAddr) -> bool {
    if certificate.is_valid_for(&address.to_string()) {
        return true;
    }
    let (wildcards, names): (Vec<_>, Vec<_>) =
        certificate.names.iter().cloned().partition(|name| name.starts_with('*'));
    let mut lookups = JoinSet::new();
    for name in names.into_iter().take(RESOLVED_NAMES_MAX) {
        lookups.spawn(resolves_to(name, address));
    }
    if !wildcards.is_empty()
        && let Ok(permit) = REVERSE_LOOKUPS.try_acquire()
    {
        lookups.spawn(async move {
            let name = tokio::task::spawn_blocking(move || {
                let _permit = permit;
                name_of(address)
            })
            .await;
            // The owner of an address chooses its reverse record. So, unlike in etcd, the name must resolve back.
            match name {
                Ok(Some(name)) if is_under_wildcard(&name, &wildcards) => {
                    resolves_to(name, address).await
                }
                _ => false,
            }
        });
    }
    let any_matches = async {
        while let Some(ended) = lookups.join_next().await {
            if matches!(ended, Ok(true)) {
                return true;
            }
        }
        false
    };
    // The refusal must arrive before the caller gives up, or the caller would take this member for absent.
    tokio::time::timeout(SILENCE_MAX / 2, any_matches).await == Ok(true)
}

async fn resolves_to(name: String, address: IpAddr) -> bool {
    let found = tokio::net::lookup_host((name, 0)).await;
    found.is_ok_and(|mut found| found.any(|found| found.ip().to_canonical() == address))
}

/// Returns whether `name` lies in the domain of a wildcard. As in etcd, any depth counts.
fn is_under_wildcard(name: &str, wildcards: &[String]) -> bool {
    let name = name.trim_end_matches('.').to_ascii_lowercase();
    let mut domains = wildcards.iter().filter_map(|wildcard| wildcard.strip_prefix("*."));
    // A name that spells an address would resolve to that address without any DNS record.
    name.parse::<IpAddr>().is_err()
        && domains.any(|domain| name.ends_with(&format!(".{}", domain.to_ascii_lowercase())))
}

/// Looks up the name of an address, in `/etc/hosts` too. Blocks.
fn name_of(address: IpAddr) -> Option<String> {
    let socket = socket2::SockAddr::from(SocketAddr::new(address, 0));
    let mut name = [0_u8; NAME_BYTES_MAX];
    let capacity = libc::socklen_t::try_from(name.len()).ok()?;
    // SAFETY: `socket` and `name` outlive the call, and each is passed with its own length. No service is requested.
    #[expect(unsafe_code, reason = "the standard library has no reverse lookup")]
    let code = unsafe {
        libc::getnameinfo(
            socket.as_ptr().cast(),
            socket.len(),
            name.as_mut_ptr().cast(),
            capacity,
            std::ptr::null_mut(),
            0,
            libc::NI_NAMEREQD,
        )
    };
    let name = CStr::from_bytes_until_nul(&name).ok().filter(|_| code == 0)?;
    name.to_str().ok().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use quorate_transport::issue::{self, Leaf, Usage, Validity};

    use super::*;

    #[test]
    fn wildcard_covers_only_names_in_its_domain() {
        let wildcards = ["*.Peers.test", "*", "*x.test", "*.0.2.1"].map(str::to_owned);
        for name in ["a.peers.test", "A.b.PEERS.test."] {
            assert!(is_under_wildcard(name, &wildcards), "{name}");
        }
        for name in ["peers.test", "apeers.test", "a.peers.test.org", "ax.test", "192.0.2.1", ""] {
            assert!(!is_under_wildcard(name, &wildcards), "{name}");
        }
    }

    #[tokio::test]
    async fn name_of_loopback_resolves_only_to_it() {
        let address = IpAddr::from(Ipv4Addr::LOCALHOST);
        let name = name_of(address).expect("/etc/hosts names the loopback address");
        assert!(resolves_to(name.clone(), address).await);
        assert!(!resolves_to(name, [192, 0, 2, 1].into()).await);
    }

    #[test]
    fn client_cannot_claim_a_peer_host() {
        let validity = Validity::days(1);
        let ca = issue::ca("ca", validity).unwrap();
        for (usage, host, caller, expected) in [
            (Usage::Both, "a.test", "192.0.2.1", true),
            (Usage::Client, "a.test", "192.0.2.1", false),
            (Usage::Both, "localhost", "192.0.2.1", false),
            (Usage::Both, "127.0.0.2", "127.0.0.1", true),
        ] {
            let leaf = Leaf { common_name: "c".into(), names: vec![host.into()], usage, validity };
            let chain =
                Certificate::parse_pem(issue::leaf(&ca, &leaf).unwrap().cert_pem.as_bytes())
                    .unwrap();
            assert_eq!(may_claim(&chain[0], caller.parse().unwrap(), host), expected, "{leaf:?}");
        }
    }
}
