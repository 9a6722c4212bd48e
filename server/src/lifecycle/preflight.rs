//! Tries the settings that only a start uses, before a migration changes the data directory.
//!
//! etcd takes some files that Quorate refuses. After the migration, such a refusal would leave neither program running.

use std::io::{self, ErrorKind};
use std::os::unix::fs::FileTypeExt as _;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::path::Path;

use quorate_backup::Migration;
use quorate_member::config::{Config, ListenAddr, PortConfig, Url, host_of, is_tls};
use quorate_member::net::{self, Listener};
use quorate_member::telemetry::LogOutput;
use quorate_storage::etcd::EtcdMember;
use quorate_storage::os_fs::check_writable;
use quorate_transport::{Callers, Certificate, KeyFiles, PortSettings, Reloader};

use super::ServerError;

/// The addresses of a member without flags.
const DEFAULT_URLS: [&str; 2] = ["http://localhost:2379", "http://localhost:2380"];
/// The bytes that one end of a trial handshake may send ahead.
const PIPE_BYTES: usize = 64 << 10;
const UNSUPPORTED_CHAIN: &str = "its chain has an unsupported key or signature; reissue it with SHA-256, by a CA whose \
                                 RSA key has at least 2048 bits";

/// Checks the files that the settings name. Returns warnings. Changes nothing, and must run outside of a runtime.
pub(crate) fn check_files(
    config: &Config,
    migration: &Migration,
) -> Result<Vec<String>, ServerError> {
    let (tls, mut warnings) = (&config.listen.tls, Vec::new());
    for port in [&tls.client, &tls.peer].into_iter().flatten() {
        let settings = &port.settings;
        let Some((_, files)) = port.self_signed_files() else {
            // Clients may skip the verification, so the start goes on too.
            let fault = Reloader::new(settings.clone())?.current().fault();
            warnings.extend(fault.map(|fault| format!("others may refuse {fault}")));
            continue;
        };
        if super::tls::has_usable_pair(files) {
            Reloader::new(settings.clone())?;
        } else {
            let path = files.cert.with_file_name("");
            check_creatable(&path, true)
                .map_err(|error| ServerError::SelfSigned { path, error })?;
            for path in settings.ca.iter().chain(&settings.crl) {
                std::fs::read(path).map_err(cannot("read", path))?;
            }
        }
    }
    // After a restore there is no etcd to go back to, and a member may wait for its certificate.
    let etcd = match migration {
        Migration::Whole(etcd) if !etcd.is_restored => Some(&**etcd),
        _ => None,
    };
    if let Some(PortConfig { settings, .. }) = &tls.client {
        let is_needed = etcd.is_some() && !settings.callers.is_certificate_optional;
        warnings.extend(check_ca_keys(settings, is_needed)?);
    }
    if let Some(PortConfig { settings, self_signed, .. }) = &tls.peer {
        let hosts = etcd.map(dialed_hosts).unwrap_or_default();
        warnings.extend(check_ca_keys(settings, !hosts.is_empty())?);
        if self_signed.is_none() {
            warnings.extend(check_peer_certificates(settings, &hosts)?);
        }
    }
    for output in &config.log.outputs {
        let (path, makes_directories) = match output {
            LogOutput::File(path) => (path, false),
            LogOutput::RotatedFile(path, _) => (path, true),
            LogOutput::Stderr | LogOutput::Stdout => continue,
        };
        let checked = match path.is_dir() {
            true => Err(ErrorKind::IsADirectory.into()),
            false => check_creatable(path, makes_directories),
        };
        checked.map_err(cannot("write the logs to", path))?;
    }
    Ok(warnings)
}

fn read_certificates(path: &Path) -> Result<Vec<Certificate>, ServerError> {
    Ok(Certificate::parse_pem(&std::fs::read(path).map_err(cannot("read", path))?)?)
}

/// Returns a warning if the CA file has an unsupported key. Refuses a needed file that has no other key.
fn check_ca_keys(settings: &PortSettings, is_needed: bool) -> Result<Option<String>, ServerError> {
    let Some(path) = &settings.ca else { return Ok(None) };
    let cas = read_certificates(path)?;
    let unsupported = cas.iter().filter(|ca| !ca.has_supported_key());
    let names: Vec<_> = unsupported.map(|ca| format!("{:?}", ca.common_name)).collect();
    let text = format!(
        "{} has an unsupported key for {}, so the member refuses the certificates of that issuer; reissue them by a CA \
         with RSA of 2048 to 8192 bits, P-256, P-384, P-521 or Ed25519",
        path.display(),
        names.join(" and ")
    );
    if is_needed && names.len() == cas.len() {
        return Err(io::Error::other(text).into());
    }
    Ok((!names.is_empty()).then_some(text))
}

/// Returns the hosts at which peers dial this member with TLS.
fn dialed_hosts(etcd: &EtcdMember) -> Vec<&str> {
    let own = etcd.peer_urls.get(&etcd.metadata.member_id).filter(|_| etcd.peer_urls.len() > 1);
    own.into_iter().flatten().filter(|url| is_tls(url)).filter_map(|url| host_of(url)).collect()
}

/// Refuses certificates that would leave the members without a quorum.
///
/// The peers may trust other CAs than this member does. So a certificate of another CA causes only a warning, unless no
/// member could verify it.
fn check_peer_certificates(
    settings: &PortSettings,
    hosts: &[&str],
) -> Result<Option<String>, ServerError> {
    // Behind a proxy, the peers get the certificate of that proxy.
    let Some(serving) = &settings.files else { return Ok(None) };
    let Some(reason) = try_handshake(settings, hosts)? else { return Ok(None) };
    let cas = settings.ca.as_deref().map(read_certificates).transpose()?.unwrap_or_default();
    let is_trusted = |it: &Certificate| cas.iter().any(|ca| ca == it || it.is_signed_by(ca));
    let is_supported = |it: &Certificate| {
        let has_unsupported_ca =
            cas.iter().any(|ca| it.names_as_issuer(ca) && !ca.has_supported_key());
        it.has_supported_key() && it.has_supported_signature() && !has_unsupported_ca
    };
    let refusal = |path: &Path, reason: &str| -> ServerError {
        io::Error::other(format!("the peers would refuse {}: {reason}", path.display())).into()
    };

    // Members without a CA file ask for no client certificate.
    let dialing = settings.dialing.as_ref().filter(|_| settings.ca.is_some());
    let dialing = dialing.and_then(|dialing| dialing.files.as_ref());
    let mut foreign = None;
    for KeyFiles { cert: path, .. } in std::iter::once(serving).chain(dialing) {
        let chain = read_certificates(path)?;
        if chain.iter().any(is_trusted) {
            continue;
        }
        if !chain.iter().all(is_supported) {
            return Err(refusal(path, UNSUPPORTED_CHAIN));
        }
        foreign.get_or_insert(path);
    }
    let path = foreign.ok_or_else(|| refusal(&serving.cert, &reason))?;
    Ok(Some(format!(
        "this member does not trust the issuer of {}; check that --peer-trusted-ca-file of each peer has that CA",
        path.display()
    )))
}

/// Connects the peer port to itself in memory, as a peer with the same CA file would. Returns the reason of a failure.
fn try_handshake(settings: &PortSettings, hosts: &[&str]) -> Result<Option<String>, ServerError> {
    // The allowed names are those of the other members.
    let files = Reloader::new(PortSettings { callers: Callers::default(), ..settings.clone() })?;
    let port = files.current();
    let Some(dialer) = port.dialer() else { return Ok(None) };
    let runtime = net::runtime()?;
    let handshake = |host: &&str| {
        let (near, far) = tokio::io::duplex(PIPE_BYTES);
        let accepting = async { port.accept(far).await.map_err(|refused| refused.reason) };
        let (dialed, accepted) =
            runtime.block_on(async { tokio::join!(dialer.handshake(host, near), accepting) });
        dialed.map_err(|error| error.to_string()).and(accepted).err()
    };
    // One usable URL is enough.
    let reasons: Option<Vec<_>> = hosts.iter().map(handshake).collect();
    Ok(reasons.into_iter().flatten().next())
}

/// Binds the addresses of the settings for a moment. Must run outside of a runtime.
///
/// A default address says nothing about the member, because the caller may have omitted its flags.
pub(crate) fn check_listeners(config: &Config) -> Result<(), ServerError> {
    let listen = &config.listen;
    let groups = [
        ("--listen-client-urls", &listen.client, listen.reuse_port),
        ("--listen-client-http-urls", &listen.client_http, listen.reuse_port),
        ("--listen-metrics-urls", &listen.metrics, listen.reuse_port),
        ("--listen-peer-urls", &listen.peer, false),
    ];
    let defaults = DEFAULT_URLS.map(|url| Url::parse(url).and_then(|url| url.listen_addr()).ok());
    let runtime = net::runtime()?;
    let _entered = runtime.enter();
    // The sockets stay open together, because two flags may have the same address.
    let mut listeners = Vec::new();
    for (flag, addrs, reuse_port) in groups {
        for addr in addrs.iter().filter(|addr| !defaults.iter().flatten().any(|it| it == *addr)) {
            if let ListenAddr::Unix(path) = addr {
                check_socket(path).map_err(cannot("listen on", path))?;
                continue;
            }
            let others = groups.iter().flat_map(|(_, addrs, _)| *addrs);
            listeners.push(Listener::bind_among(addr, others, flag, reuse_port)?);
        }
    }
    Ok(())
}

/// Verifies that a start could bind a Unix socket. Unlike the start, leaves a stale socket in place.
fn check_socket(path: &Path) -> io::Result<()> {
    SocketAddr::from_pathname(path)?;
    match path.symlink_metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => check_creatable(path, false),
        Err(error) => Err(error),
        Ok(found) if !found.file_type().is_socket() => {
            Err(io::Error::new(ErrorKind::AddrInUse, "the path exists and is not a socket"))
        }
        Ok(_) => match UnixStream::connect(path) {
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                check_writable(&std::path::absolute(path)?.with_file_name(""))
            }
            Err(error) => Err(error),
            Ok(_) => Err(ErrorKind::AddrInUse.into()),
        },
    }
}

/// Verifies that this process may write `path`, or create it if it is missing.
fn check_creatable(path: &Path, makes_directories: bool) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let levels = if makes_directories { usize::MAX } else { 2 };
    let mut results = path.ancestors().take(levels).map(check_writable);
    let found = results.find(|it| !matches!(it, Err(error) if error.kind() == ErrorKind::NotFound));
    found.unwrap_or_else(|| Err(io::Error::new(ErrorKind::NotFound, "its directory is missing")))
}

fn cannot(action: &str, path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| {
        io::Error::new(error.kind(), format!("cannot {action} {}: {error}", path.display()))
    }
}
