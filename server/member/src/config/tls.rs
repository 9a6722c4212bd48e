//! The TLS settings.
//!
//! A flag without effect is a fault if the port would be less protected than the flag asks. Otherwise it is a warning.

use std::path::{Path, PathBuf};

use quorate_transport::{Callers, Dialing, KeyFiles, PortSettings, Protocols, Version};

use super::settings::Settings;
use super::urls::{host_of, port_of};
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

/// The kinds of connections that a listener accepts, or that a member can dial.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Schemes {
    #[default]
    Plaintext,
    Tls,
    Both,
}

impl PortConfig {
    /// Returns the certificate that the member makes itself, and its files.
    pub fn self_signed_files(&self) -> Option<(&SelfSigned, &KeyFiles)> {
        self.self_signed.as_ref().zip(self.settings.files.as_ref())
    }

    /// Returns the schemes with which `flag` lists `addr`.
    pub(crate) fn schemes(&self, flag: &str, addr: &ListenAddr) -> Schemes {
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
pub(super) struct Flags {
    port: &'static str,
    /// The first flag is that for gRPC.
    listen: &'static [&'static str],
    advertise: &'static str,
    pub(super) cert: &'static str,
    pub(super) key: &'static str,
    pub(super) auto: &'static str,
    pub(super) ca: &'static str,
    pub(super) crl: &'static str,
    pub(super) cert_auth: &'static str,
    allowed_names: &'static str,
    allowed_hosts: &'static str,
}

impl Flags {
    pub(super) fn serves_tls(&self, settings: &Settings) -> bool {
        self.listen.iter().flat_map(|name| settings.urls(name)).any(Url::is_tls)
    }

    /// Returns whether a proxy on this machine ends the TLS of the peer port: peers dial only TLS URLs, at which the member
    /// does not listen itself, and its plaintext cannot leave the machine. The member then needs TLS only for dialing.
    ///
    /// The default listener is on loopback too. It does not count, because its user has more likely forgotten the flag, and
    /// would believe in a mutual TLS that the port lacks.
    pub(super) fn is_behind_proxy(&self, settings: &Settings) -> bool {
        let listened = || api_urls(settings, self).filter_map(|url| url.listen_addr().ok());
        let is_of_proxy = |url: &Url| {
            url.is_tls() && !url.listen_addr().is_ok_and(|addr| listened().any(|own| own == addr))
        };
        let advertised = settings.urls(self.advertise);
        let is_local = !self.serves_tls(settings) && !listened().any(|addr| is_remote(&addr));
        let has_proxy = !advertised.is_empty() && advertised.iter().all(is_of_proxy);
        self.port == PEER.port && !settings.is_default(self.listen[0]) && is_local && has_proxy
    }

    /// Returns whether the member serves or dials this port with TLS.
    fn uses_tls(&self, settings: &Settings) -> bool {
        self.serves_tls(settings) || self.is_behind_proxy(settings)
    }

    /// Returns whether the member makes the certificate. As in etcd, given files take precedence.
    fn is_self_signed(&self, settings: &Settings) -> bool {
        let has_files = settings.is_set(self.cert) || settings.is_set(self.key);
        settings.flag(self.auto) && !has_files && self.serves_tls(settings)
    }

    /// Returns the flags that limit the callers, apart from the CA file.
    fn caller_checks(&self) -> [&'static str; 4] {
        [self.cert_auth, self.crl, self.allowed_names, self.allowed_hosts]
    }
}

pub(super) const CLIENT: Flags = Flags {
    port: "client",
    listen: &["listen-client-urls", "listen-client-http-urls", "listen-metrics-urls"],
    advertise: "advertise-client-urls",
    cert: "cert-file",
    key: "key-file",
    auto: "auto-tls",
    ca: "trusted-ca-file",
    crl: "client-crl-file",
    cert_auth: "client-cert-auth",
    allowed_names: CLIENT_NAMES,
    allowed_hosts: CLIENT_HOSTS,
};
pub(super) const PEER: Flags = Flags {
    port: "peer",
    listen: &["listen-peer-urls"],
    advertise: "initial-advertise-peer-urls",
    cert: "peer-cert-file",
    key: "peer-key-file",
    auto: "peer-auto-tls",
    ca: "peer-trusted-ca-file",
    crl: "peer-crl-file",
    cert_auth: "peer-client-cert-auth",
    allowed_names: PEER_NAMES,
    allowed_hosts: PEER_HOSTS,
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

const CONFLICTS: [(&str, &str); 4] = [
    (PEER_NAMES, PEER_HOSTS),
    (CLIENT_NAMES, CLIENT_HOSTS),
    (OPTIONAL, CLIENT_HOSTS),
    (OPTIONAL, CLIENT_NAMES),
];

/// Returns the TLS of both ports, and records the faults in `settings`.
pub(super) fn read(
    settings: &Settings,
    data_dir: &Path,
    cluster: &InitialCluster,
    notices: &mut Vec<String>,
) -> TlsConfig {
    check_combinations(settings, notices);
    let protocols = protocols(settings, notices);
    let mut client = port(settings, &CLIENT, data_dir, &protocols);
    if let Some(PortConfig { settings: port, .. }) = &mut client {
        port.callers.is_certificate_optional = settings.flag(OPTIONAL);
    }
    let mut peer = port(settings, &PEER, data_dir, &protocols);
    if let Some(PortConfig { settings: port, self_signed, .. }) = &mut peer {
        let skip_verify = self_signed.is_some();
        let files = key_files(settings, DIAL_CERT, DIAL_KEY).filter(|_| !skip_verify);
        // Behind a proxy no caller gets the port's certificate, so it needs only the usage of a client.
        let unserved = port.files.take_if(|_| PEER.is_behind_proxy(settings));
        port.dialing = Some(Dialing { files: files.or(unserved), skip_verify });
    }
    warn_of_open_ports(settings, notices);
    warn_of_advertised_schemes(settings, notices);
    let is_waived = [PEER_NAMES, PEER_HOSTS, SKIP_SAN].iter().any(|name| settings.is_set(name));
    let peer_hosts = (settings.is_set(PEER.ca) && !is_waived).then(|| {
        // Many certificates name localhost, which is the host of the default URL.
        let members = cluster.members.iter().filter(|_| !settings.is_default(PEER.advertise));
        let urls = members.flat_map(|member| &member.peer_urls).map(String::as_str);
        let urls = urls.chain(settings.urls("join").iter().map(Url::as_str));
        urls.filter_map(host_of).map(str::to_owned).collect()
    });
    TlsConfig { client, peer, peer_hosts }
}

fn check_combinations(settings: &Settings, notices: &mut Vec<String>) {
    for (name, other) in CONFLICTS {
        if settings.is_set(name) && settings.is_set(other) {
            let rule =
                format!("cannot be used together with {}; remove one", settings.label(other));
            settings.refuse(name, &rule);
        }
    }
    for flags in [CLIENT, PEER] {
        if flags.serves_tls(settings) {
            check_tls_port(settings, &flags, notices);
        } else if flags.is_behind_proxy(settings) {
            check_proxied_port(settings, &flags);
        } else {
            check_plaintext_port(settings, &flags, notices);
        }
    }
    let has_peer_files = PEER.uses_tls(settings) && !PEER.is_self_signed(settings);
    if has_peer_files {
        check_pair(settings, DIAL_CERT, DIAL_KEY);
    }
    // Such a member would verify no peer that it dials, and no peer could verify this member.
    if PEER.is_self_signed(settings) {
        require(settings, PEER.ca, PEER.cert);
    }

    // Each of these flags only relaxes or tunes a protection that is off.
    let has_tls = CLIENT.uses_tls(settings) || PEER.uses_tls(settings);
    let checks_peers = settings.is_set(PEER.ca) && !PEER.is_behind_proxy(settings);
    let is_self_signed = CLIENT.is_self_signed(settings) || PEER.is_self_signed(settings);
    let unused: [(&[&str], bool, &str); 5] = [
        (&["cipher-suites", "tls-min-version", "tls-max-version"], has_tls, "no port uses TLS"),
        (&[VALIDITY], is_self_signed, "no certificate is self-signed"),
        (&[DIAL_CERT, DIAL_KEY], has_peer_files, "the peer port uses no certificate files"),
        (&[SKIP_SAN], checks_peers, "the peer port asks no caller for a certificate"),
        (&[OPTIONAL], settings.is_set(CLIENT.ca), "the client port has no CA file"),
    ];
    for (names, _, reason) in unused.into_iter().filter(|(_, is_used, _)| !is_used) {
        warn_of_no_effect(settings, names, reason, notices);
    }
}

fn check_tls_port(settings: &Settings, flags: &Flags, notices: &mut Vec<String>) {
    if settings.is_set(flags.cert) || settings.is_set(flags.key) {
        check_pair(settings, flags.cert, flags.key);
        let reason = format!("{} is set", settings.label(flags.cert));
        warn_of_no_effect(settings, &[flags.auto], &reason, notices);
    } else if !settings.flag(flags.auto)
        && let Some((name, url)) = listen_urls(settings, flags).iter().find(|(_, url)| url.is_tls())
    {
        let pair = format!("{} and {}", settings.label(flags.cert), settings.label(flags.key));
        settings
            .refuse(name, &format!("has {url}, which needs {pair}; `quorate certs` makes them"));
    }
    // Without a CA file, etcd would accept the callers of every public CA, or all callers.
    for name in flags.caller_checks() {
        require(settings, name, flags.ca);
    }
}

/// Refuses the flags that would keep callers out, because only the proxy sees their certificates.
fn check_proxied_port(settings: &Settings, flags: &Flags) {
    check_pair(settings, flags.cert, flags.key);
    let rule = format!(
        "needs an https:// URL in {}; add one, or remove this setting, and leave the callers to the proxy that ends TLS",
        settings.label(flags.listen[0])
    );
    // A self-signed certificate would also make the member dial without verifying its peers.
    let refused = flags.caller_checks().into_iter().chain([flags.auto]);
    refused.filter(|name| settings.is_set(name)).for_each(|name| settings.refuse(name, &rule));
}

/// Refuses the flags that would keep callers out, and certificates if the plaintext could leave this machine.
fn check_plaintext_port(settings: &Settings, flags: &Flags, notices: &mut Vec<String>) {
    let listen = settings.label(flags.listen[0]);
    let is_exposed =
        api_urls(settings, flags).filter_map(|url| url.listen_addr().ok()).any(|it| is_remote(&it));
    let encryption = [flags.cert, flags.key, flags.auto];
    let is_needed = is_exposed || (flags.cert == PEER.cert && dials_tls(settings));
    let mut refused = if is_needed { encryption.to_vec() } else { Vec::new() };
    refused.push(flags.ca);
    refused.extend(flags.caller_checks());
    for name in refused.into_iter().filter(|name| settings.is_set(name)) {
        settings.refuse(
            name,
            &format!("needs an https:// URL in {listen}; add one, or remove this setting"),
        );
    }
    warn_of_no_effect(settings, &encryption, &format!("{listen} has no https:// URL"), notices);
}

/// Returns whether the flags name a peer URL with TLS.
fn dials_tls(settings: &Settings) -> bool {
    let mut urls = ["join", PEER.advertise].into_iter().flat_map(|name| settings.urls(name));
    urls.any(Url::is_tls) || settings.text("initial-cluster").contains("https://")
}

fn check_pair(settings: &Settings, cert: &str, key: &str) {
    require(settings, cert, key);
    require(settings, key, cert);
}

fn require(settings: &Settings, name: &str, needed: &str) {
    if settings.is_set(name) && !settings.is_set(needed) {
        settings.refuse(name, &format!("needs {}", settings.label(needed)));
    }
}

fn warn_of_no_effect(settings: &Settings, names: &[&str], reason: &str, notices: &mut Vec<String>) {
    let set = names.iter().filter(|name| settings.is_set(name));
    notices.extend(set.map(|name| format!("{} has no effect: {reason}", settings.label(name))));
}

/// Adds the files that the next start could not open to the faults of a configuration.
pub(super) fn check_files_exist(settings: &Settings) {
    for flags in [CLIENT, PEER].iter().filter(|flags| flags.uses_tls(settings)) {
        for name in [flags.cert, flags.key, flags.ca, flags.crl] {
            if let Some(path) = path(settings, name)
                && let Err(error) = path.metadata()
            {
                settings
                    .refuse(name, &format!("names {}: {error}; check the path", path.display()));
            }
        }
    }
}

fn protocols(settings: &Settings, notices: &mut Vec<String>) -> Protocols {
    let version = |name| match settings.text(name) {
        "TLS1.2" => Version::Tls12,
        "TLS1.3" | "" => Version::Tls13,
        _ => {
            settings.refuse(name, "must be TLS1.2 or TLS1.3");
            Version::Tls13
        }
    };
    let (min, max) = (version("tls-min-version"), version("tls-max-version"));
    let names = list(settings, "cipher-suites");
    let selected = Protocols::new(min, max, &names);
    let selected = settings.keep(selected.map_err(|error| ConfigError(error.to_string())));
    let (protocols, weak) = selected.unwrap_or_default();
    if !weak.is_empty() {
        let effect =
            if weak.len() == names.len() { "; all strong suites replace the list" } else { "" };
        let weak = weak.join(", ");
        notices.push(format!("ignoring cipher suites without ECDHE and AEAD: {weak}{effect}"));
    }
    protocols
}

/// Returns the listen URLs of a port, each with its flag.
fn listen_urls(settings: &Settings, flags: &Flags) -> Vec<(&'static str, Url)> {
    let listed = |name: &&'static str| std::iter::repeat(*name).zip(settings.urls(name).to_vec());
    flags.listen.iter().flat_map(listed).collect()
}

fn self_signed_days(settings: &Settings) -> u32 {
    match u32::try_from(settings.number(VALIDITY)) {
        // etcd reads 0 in a file as the default.
        Ok(0) if settings.has_file => 365,
        Ok(years @ 1..=SELF_SIGNED_YEARS_MAX) => years * 365,
        _ => {
            settings
                .refuse(VALIDITY, &format!("must be from 1 to {SELF_SIGNED_YEARS_MAX} (years)"));
            0
        }
    }
}

fn port(
    settings: &Settings,
    flags: &Flags,
    data_dir: &Path,
    protocols: &Protocols,
) -> Option<PortConfig> {
    if !flags.uses_tls(settings) {
        return None;
    }
    let urls = listen_urls(settings, flags);
    let self_signed = flags.is_self_signed(settings).then(|| {
        let all = urls.iter().map(|(_, url)| url).chain(settings.urls(flags.advertise));
        let hosts = all.filter_map(|url| host_of(url.as_str())).chain(["localhost"]);
        let hosts: std::collections::BTreeSet<_> = hosts.map(str::to_owned).collect();
        SelfSigned { hosts: hosts.into_iter().collect(), days: self_signed_days(settings) }
    });
    // etcd keeps its self-signed certificates at the same paths.
    let generated = |name| data_dir.join("fixtures").join(flags.port).join(name);
    let generated = KeyFiles { cert: generated("cert.pem"), key: generated("key.pem") };
    let port = PortSettings {
        files: key_files(settings, flags.cert, flags.key)
            .or(self_signed.is_some().then_some(generated)),
        ca: path(settings, flags.ca),
        crl: path(settings, flags.crl),
        callers: Callers {
            is_certificate_optional: false,
            common_names: list(settings, flags.allowed_names),
            hosts: list(settings, flags.allowed_hosts),
        },
        protocols: protocols.clone(),
        dialing: None,
    };
    let accepts_plaintext = !api_urls(settings, flags).all(Url::is_tls);
    Some(PortConfig { settings: port, self_signed, accepts_plaintext, urls })
}

/// Returns the URLs of a port that serve more than status pages.
fn api_urls<'a>(settings: &'a Settings, flags: &Flags) -> impl Iterator<Item = &'a Url> + use<'a> {
    const HTTP: &str = "listen-client-http-urls";
    let has_gateway = flags.listen.contains(&HTTP) && settings.flag("enable-grpc-gateway");
    let of_gateway = if has_gateway { settings.urls(HTTP) } else { &[] };
    settings.urls(flags.listen[0]).iter().chain(of_gateway)
}

fn is_remote(addr: &ListenAddr) -> bool {
    matches!(addr, ListenAddr::Tcp(ip) if !ip.ip().is_loopback())
}

fn warn_of_open_ports(settings: &Settings, notices: &mut Vec<String>) {
    for (flags, danger) in [
        (CLIENT, "read and change all keys, unless authentication is on"),
        (PEER, "take over the cluster"),
    ] {
        if flags.is_behind_proxy(settings) {
            notices.push(format!(
                "the {} port checks no caller, so every local process, and every caller of the proxy at {}, can {danger}; let \
                 the proxy require client certificates",
                flags.port,
                settings.label(flags.advertise)
            ));
            continue;
        }
        let has_ca = settings.is_set(flags.ca);
        let unchecked = api_urls(settings, &flags).filter(|url| !(has_ca && url.is_tls()));
        if let Some(addr) =
            unchecked.filter_map(|url| url.listen_addr().ok()).find(|it| has_ca || is_remote(it))
        {
            let remedy = format!("use only https:// URLs, with --{}", flags.ca);
            notices.push(format!("every machine that reaches {addr} can {danger}; {remedy}"));
        }
    }
    if settings.flag(OPTIONAL) && settings.is_set(CLIENT.ca) {
        notices.push(format!(
            "with {}, any client has full access unless authentication is on",
            settings.label(OPTIONAL)
        ));
    }
    if PEER.is_self_signed(settings) {
        notices.push(format!("{} encrypts, but authenticates no peer", settings.label(PEER.auto)));
    }
}

/// Warns of each advertised URL whose scheme the member does not serve. A proxy may make that right, so it is no fault.
fn warn_of_advertised_schemes(settings: &Settings, notices: &mut Vec<String>) {
    for flags in [CLIENT, PEER].iter().filter(|flags| !flags.is_behind_proxy(settings)) {
        for url in settings.urls(flags.advertise) {
            let has_port = |listened: &&Url| port_of(listened.as_str()) == port_of(url.as_str());
            let mut listeners = Vec::from_iter(api_urls(settings, flags).filter(has_port));
            // On another port, a proxy often adds TLS, but hardly ever removes it.
            if listeners.is_empty() && !url.is_tls() {
                listeners.extend(api_urls(settings, flags));
            }
            if let Some(listener) = listeners.first()
                && listeners.iter().all(|listener| listener.is_tls() != url.is_tls())
            {
                notices.push(format!(
                    "{} has {url}, but the member listens on {listener}, so a {} that dials the advertised URL cannot \
                     connect; give both the same scheme, unless a proxy converts between them",
                    settings.label(flags.advertise),
                    flags.port
                ));
            }
        }
    }
}

fn path(settings: &Settings, name: &str) -> Option<PathBuf> {
    settings.is_set(name).then(|| settings.text(name).into())
}

fn key_files(settings: &Settings, cert: &str, key: &str) -> Option<KeyFiles> {
    Some(KeyFiles { cert: path(settings, cert)?, key: path(settings, key)? })
}

/// Reads names separated by commas. A list of blanks is refused, because an empty list allows everything.
fn list(settings: &Settings, name: &str) -> Vec<String> {
    let items = settings.text(name).split(',').map(str::trim).filter(|item| !item.is_empty());
    let items: Vec<String> = items.map(str::to_owned).collect();
    if items.is_empty() && settings.is_set(name) {
        settings.refuse(name, "must have at least one name");
    }
    items
}
