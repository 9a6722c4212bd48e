//! The TLS settings. A flag that would have no effect is refused, so that no port seems safer than it is.

use std::path::{Path, PathBuf};

use quorate_transport::{Callers, Dialing, KeyFiles, PortSettings, Protocols, Version};

use super::settings::Settings;
use super::urls::host_of;
use super::{ConfigError, InitialCluster, ListenAddr, Url};

const SELF_SIGNED_YEARS_MAX: u32 = 1000;

/// The TLS of the client port, which HTTP and metrics listeners share, and of the peer port.
#[derive(Clone, Debug, Default)]
pub struct TlsConfig {
    pub client: Option<PortConfig>,
    pub peer: Option<PortConfig>,
    /// The hosts of the peer URLs in the flags. `None` if the names in peers' certificates are not compared with hosts.
    pub peer_hosts: Option<Vec<String>>,
}

#[derive(Clone, Debug)]
pub struct PortConfig {
    pub settings: PortSettings,
    /// Set if the member makes the certificate itself.
    pub self_signed: Option<SelfSigned>,
    /// Whether gRPC is also served without TLS.
    pub accepts_plaintext: bool,
    /// The listen URLs, each with its flag.
    urls: Vec<(&'static str, Url)>,
}

#[derive(Clone, Debug)]
pub struct SelfSigned {
    pub hosts: Vec<String>,
    pub days: u32,
}

/// The kinds of connections that a listener accepts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Schemes {
    #[default]
    Plaintext,
    Tls,
    Both,
}

impl PortConfig {
    /// Returns the schemes with which `flag` lists `addr`.
    pub fn schemes(&self, flag: &str, addr: &ListenAddr) -> Schemes {
        let lists = |is_tls| {
            let mut urls =
                self.urls.iter().filter(|(name, _)| *name == flag.trim_start_matches('-'));
            urls.any(|(_, url)| url.is_tls() == is_tls && url.listen_addr().as_ref() == Ok(addr))
        };
        match (lists(false), lists(true)) {
            (true, true) => Schemes::Both,
            (true, false) => Schemes::Plaintext,
            (false, _) => Schemes::Tls,
        }
    }
}

/// The flags of one port.
struct Flags {
    port: &'static str,
    /// The first flag is that for gRPC.
    listen: &'static [&'static str],
    advertise: &'static str,
    cert: &'static str,
    key: &'static str,
    auto: &'static str,
    ca: &'static str,
    crl: &'static str,
}

const CLIENT: Flags = Flags {
    port: "client",
    listen: &["listen-client-urls", "listen-client-http-urls", "listen-metrics-urls"],
    advertise: "advertise-client-urls",
    cert: "cert-file",
    key: "key-file",
    auto: "auto-tls",
    ca: "trusted-ca-file",
    crl: "client-crl-file",
};
const PEER: Flags = Flags {
    port: "peer",
    listen: &["listen-peer-urls"],
    advertise: "initial-advertise-peer-urls",
    cert: "peer-cert-file",
    key: "peer-key-file",
    auto: "peer-auto-tls",
    ca: "peer-trusted-ca-file",
    crl: "peer-crl-file",
};
const OPTIONAL: &str = "quorate-client-cert-optional";
const CLIENT_HOSTS: &str = "client-cert-allowed-hostname";
const CLIENT_NAMES: &str = "quorate-client-cert-allowed-cn";
const PEER_HOSTS: &str = "peer-cert-allowed-hostname";
const PEER_NAMES: &str = "peer-cert-allowed-cn";
const SKIP_SAN: &str = "peer-skip-client-san-verification";
const DIAL_CERT: &str = "peer-client-cert-file";
const DIAL_KEY: &str = "peer-client-key-file";
const VALIDITY: &str = "self-signed-cert-validity";
const PROTOCOL_FLAGS: &[&str] = &["cipher-suites", "tls-min-version", "tls-max-version"];

/// Each flag on the left needs one of the flags on the right.
const NEEDS: &[(&[&str], &[&str])] = &[
    (&[CLIENT.cert], &[CLIENT.key]),
    (&[CLIENT.key], &[CLIENT.cert]),
    (&[CLIENT.ca], &[CLIENT.cert, CLIENT.auto]),
    // etcd would trust the clients of every public CA.
    (&["client-cert-auth", CLIENT.crl, CLIENT_HOSTS, CLIENT_NAMES, OPTIONAL], &[CLIENT.ca]),
    (&[PEER.cert], &[PEER.key]),
    (&[PEER.key, PEER.ca, DIAL_CERT], &[PEER.cert]),
    (&[DIAL_CERT], &[DIAL_KEY]),
    (&[DIAL_KEY], &[DIAL_CERT]),
    (&["peer-client-cert-auth", PEER.crl, PEER_HOSTS, PEER_NAMES, SKIP_SAN], &[PEER.ca]),
    (&[VALIDITY], &[CLIENT.auto, PEER.auto]),
    (PROTOCOL_FLAGS, &[CLIENT.cert, CLIENT.auto, PEER.cert, PEER.auto]),
];
const CONFLICTS: [(&str, &str); 6] = [
    (CLIENT.auto, CLIENT.cert),
    (PEER.auto, PEER.cert),
    (PEER_NAMES, PEER_HOSTS),
    (CLIENT_NAMES, CLIENT_HOSTS),
    (OPTIONAL, CLIENT_HOSTS),
    (OPTIONAL, CLIENT_NAMES),
];

pub(super) fn read(
    settings: &Settings,
    data_dir: &Path,
    cluster: &InitialCluster,
    notices: &mut Vec<String>,
) -> Result<TlsConfig, ConfigError> {
    check_combinations(settings, notices)?;
    let protocols = protocols(settings, notices)?;
    let mut client = port(settings, &CLIENT, data_dir, &protocols)?;
    if let Some(PortConfig { settings: port, .. }) = &mut client {
        port.callers.is_certificate_optional = settings.flag(OPTIONAL);
        port.callers.hosts = list(settings, CLIENT_HOSTS)?;
        port.callers.common_names = list(settings, CLIENT_NAMES)?;
    }
    let mut peer = port(settings, &PEER, data_dir, &protocols)?;
    if let Some(PortConfig { settings: port, .. }) = &mut peer {
        port.callers.common_names = list(settings, PEER_NAMES)?;
        port.callers.hosts = list(settings, PEER_HOSTS)?;
        let files = key_files(settings, DIAL_CERT, DIAL_KEY);
        port.dialing = Some(Dialing { files, skip_verify: settings.flag(PEER.auto) });
    }
    warn_of_open_ports(settings, notices);
    let is_waived = [PEER_NAMES, PEER_HOSTS, SKIP_SAN].iter().any(|name| settings.is_set(name));
    let peer_hosts = (settings.is_set(PEER.ca) && !is_waived).then(|| {
        // Many certificates name localhost, which is the host of the default URL.
        let members = cluster.members.iter().filter(|_| !settings.is_default(PEER.advertise));
        let urls = members.flat_map(|member| &member.peer_urls).map(String::as_str);
        let urls = urls.chain(settings.urls("join").iter().map(Url::as_str));
        urls.filter_map(host_of).map(str::to_owned).collect()
    });
    Ok(TlsConfig { client, peer, peer_hosts })
}

fn check_combinations(settings: &Settings, notices: &mut Vec<String>) -> Result<(), ConfigError> {
    let first_set =
        |names: &[&'static str]| names.iter().copied().find(|name| settings.is_set(name));
    for (name, other) in CONFLICTS {
        if settings.is_set(name) && settings.is_set(other) {
            let rule =
                format!("cannot be used together with {}; remove one", settings.label(other));
            return Err(settings.error(name, &rule));
        }
    }
    for (names, needed) in NEEDS {
        if let (Some(name), None) = (first_set(names), first_set(needed)) {
            // etcd's sample file lists cipher suites without any certificate.
            if settings.has_file && *names == PROTOCOL_FLAGS {
                notices.push(format!("{} has no effect: no port uses TLS", settings.label(name)));
                continue;
            }
            let needed: Vec<&str> = needed.iter().map(|name| settings.label(name)).collect();
            return Err(settings.error(name, &format!("needs {}", needed.join(" or "))));
        }
    }
    Ok(())
}

fn protocols(settings: &Settings, notices: &mut Vec<String>) -> Result<Protocols, ConfigError> {
    let version = |name| match settings.text(name) {
        "TLS1.2" => Ok(Version::Tls12),
        "TLS1.3" | "" => Ok(Version::Tls13),
        _ => Err(settings.error(name, "must be TLS1.2 or TLS1.3")),
    };
    let (min, max) = (version("tls-min-version")?, version("tls-max-version")?);
    let (protocols, weak) = Protocols::new(min, max, &list(settings, "cipher-suites")?)
        .map_err(|error| ConfigError(error.to_string()))?;
    if !weak.is_empty() {
        notices.push(format!("ignoring cipher suites without ECDHE and AEAD: {}", weak.join(", ")));
    }
    Ok(protocols)
}

fn port(
    settings: &Settings,
    flags: &Flags,
    data_dir: &Path,
    protocols: &Protocols,
) -> Result<Option<PortConfig>, ConfigError> {
    let Flags { cert, key, auto, listen, .. } = *flags;
    let listed = |name: &&'static str| std::iter::repeat(*name).zip(settings.urls(name).to_vec());
    let urls: Vec<_> = listen.iter().flat_map(listed).collect();
    let source = [cert, auto].into_iter().find(|name| settings.is_set(name));
    match (urls.iter().find(|(_, url)| url.is_tls()), source) {
        (None, None) => return Ok(None),
        (Some(_), Some(_)) => {}
        (None, Some(name)) => {
            let rule = format!("needs an https:// URL in {}", settings.label(listen[0]));
            return Err(settings.error(name, &rule));
        }
        (Some((name, url)), None) => {
            let (cert, key) = (settings.label(cert), settings.label(key));
            let rule =
                format!("has {url}, which needs {cert} and {key}; `quorate certs` makes them");
            return Err(settings.error(name, &rule));
        }
    }
    let years = u32::try_from(settings.number(VALIDITY)).unwrap_or(u32::MAX);
    if !(1..=SELF_SIGNED_YEARS_MAX).contains(&years) {
        return Err(
            settings.error(VALIDITY, &format!("must be from 1 to {SELF_SIGNED_YEARS_MAX} (years)"))
        );
    }
    let self_signed = settings.flag(auto).then(|| {
        let all = urls.iter().map(|(_, url)| url).chain(settings.urls(flags.advertise));
        let hosts = all.filter_map(|url| host_of(url.as_str())).chain(["localhost"]);
        let hosts: std::collections::BTreeSet<_> = hosts.map(str::to_owned).collect();
        SelfSigned { hosts: hosts.into_iter().collect(), days: years * 365 }
    });
    // etcd keeps its self-signed certificates at the same paths.
    let generated = |name| data_dir.join("fixtures").join(flags.port).join(name);
    let generated = KeyFiles { cert: generated("cert.pem"), key: generated("key.pem") };
    let port = PortSettings {
        files: key_files(settings, cert, key).unwrap_or(generated),
        ca: path(settings, flags.ca),
        crl: path(settings, flags.crl),
        callers: Callers::default(),
        protocols: protocols.clone(),
        dialing: None,
    };
    let accepts_plaintext = !api_urls(settings, flags).all(Url::is_tls);
    Ok(Some(PortConfig { settings: port, self_signed, accepts_plaintext, urls }))
}

/// Returns the URLs of a port that serve more than status pages.
fn api_urls<'a>(settings: &'a Settings, flags: &Flags) -> impl Iterator<Item = &'a Url> + use<'a> {
    const HTTP: &str = "listen-client-http-urls";
    let has_gateway = flags.listen.contains(&HTTP) && settings.flag("enable-grpc-gateway");
    let of_gateway = if has_gateway { settings.urls(HTTP) } else { &[] };
    settings.urls(flags.listen[0]).iter().chain(of_gateway)
}

fn warn_of_open_ports(settings: &Settings, notices: &mut Vec<String>) {
    for (flags, danger) in [
        (CLIENT, "read and change all keys, unless authentication is on"),
        (PEER, "take over the cluster"),
    ] {
        let has_ca = settings.is_set(flags.ca);
        let unchecked = api_urls(settings, &flags).filter(|url| !(has_ca && url.is_tls()));
        let is_remote =
            |addr: &ListenAddr| matches!(addr, ListenAddr::Tcp(ip) if !ip.ip().is_loopback());
        if let Some(addr) =
            unchecked.filter_map(|url| url.listen_addr().ok()).find(|it| has_ca || is_remote(it))
        {
            let remedy = format!("use only https:// URLs, with --{}", flags.ca);
            notices.push(format!("every machine that reaches {addr} can {danger}; {remedy}"));
        }
    }
    if settings.flag(OPTIONAL) {
        notices.push(format!(
            "with {}, any client has full access unless authentication is on",
            settings.label(OPTIONAL)
        ));
    }
    if settings.flag(PEER.auto) {
        notices.push(format!("{} encrypts, but authenticates no peer", settings.label(PEER.auto)));
    }
}

fn path(settings: &Settings, name: &str) -> Option<PathBuf> {
    settings.is_set(name).then(|| settings.text(name).into())
}

fn key_files(settings: &Settings, cert: &str, key: &str) -> Option<KeyFiles> {
    Some(KeyFiles { cert: path(settings, cert)?, key: path(settings, key)? })
}

/// Reads names separated by commas. A list of blanks is refused, because an empty list allows everything.
fn list(settings: &Settings, name: &str) -> Result<Vec<String>, ConfigError> {
    let items = settings.text(name).split(',').map(str::trim).filter(|item| !item.is_empty());
    let items: Vec<String> = items.map(str::to_owned).collect();
    if items.is_empty() && settings.is_set(name) {
        return Err(settings.error(name, "must have at least one name"));
    }
    Ok(items)
}
