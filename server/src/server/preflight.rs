//! Tries the settings that only a start uses, before a migration changes the data directory.
//!
//! etcd takes some files that Quorate refuses. After the migration, such a refusal would leave neither program running.

use std::io::{self, ErrorKind};
use std::path::Path;

use quorate_transport::{Callers, PortSettings, Reloader};

use super::ServerError;
use crate::backup::Migration;
use crate::config::{Config, ListenAddr, PortConfig, Url, host_of, is_tls};
use crate::net::{self, Listener};
use crate::storage::etcd::EtcdMember;
use crate::storage::os_fs::check_writable;
use crate::telemetry::LogOutput;

/// The addresses of a member without flags.
const DEFAULT_URLS: [&str; 2] = ["http://localhost:2379", "http://localhost:2380"];
/// The bytes that one end of a trial handshake may send ahead.
const PIPE_BYTES: usize = 64 << 10;

/// Checks the files that the settings name. Returns warnings. Changes nothing, and must run outside of a runtime.
pub(crate) fn check_files(
    config: &Config,
    migration: &Migration,
) -> Result<Vec<String>, ServerError> {
    let (tls, mut warnings) = (&config.listen.tls, Vec::new());
    for port in [&tls.client, &tls.peer].into_iter().flatten() {
        let PortConfig { settings, self_signed, .. } = port;
        if self_signed.is_none() {
            // Clients may skip the verification, so the start goes on too.
            let fault = Reloader::new(settings.clone())?.current().fault();
            warnings.extend(fault.map(|fault| format!("others may refuse {fault}")));
        } else if super::tls::has_usable_pair(&settings.files) {
            Reloader::new(settings.clone())?;
        } else {
            let path = settings.files.cert.with_file_name("");
            check_creatable(&path, true)
                .map_err(|error| ServerError::SelfSigned { path, error })?;
            for path in settings.ca.iter().chain(&settings.crl) {
                std::fs::read(path).map_err(cannot("read", path))?;
            }
        }
    }
    // After a restore there is no etcd to go back to, and a member may wait for its certificate.
    if let (Some(port), Migration::Whole(etcd)) = (&tls.peer, migration)
        && port.self_signed.is_none()
        && !etcd.is_restored
    {
        check_peer_handshake(&port.settings, etcd)?;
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

/// Connects the peer port to itself in memory, as a peer with the same CA would. A CA that only etcd takes would
/// otherwise leave the members without a quorum.
fn check_peer_handshake(settings: &PortSettings, etcd: &EtcdMember) -> Result<(), ServerError> {
    let members = &etcd.inventory.members;
    let own = members.iter().find(|member| member.id == etcd.metadata.member_id);
    let urls = own.into_iter().flat_map(|member| &member.peer_urls);
    let hosts: Vec<_> = urls.filter(|url| is_tls(url)).filter_map(|url| host_of(url)).collect();
    // The allowed names are those of the other members.
    let files = Reloader::new(PortSettings { callers: Callers::default(), ..settings.clone() })?;
    let port = files.current();
    let Some(dialer) = port.dialer().filter(|_| members.len() > 1) else { return Ok(()) };
    let runtime = net::runtime()?;
    let handshake = |host: &&str| {
        let (near, far) = tokio::io::duplex(PIPE_BYTES);
        let accepting = async { port.accept(far).await.map_err(|refused| refused.reason) };
        let (dialed, accepted) =
            runtime.block_on(async { tokio::join!(dialer.handshake(host, near), accepting) });
        dialed.map_err(|error| error.to_string()).and(accepted).err()
    };
    // One usable URL is enough.
    match hosts.iter().map(handshake).collect::<Option<Vec<_>>>().as_deref() {
        Some([reason, ..]) => {
            let file = settings.files.cert.display();
            Err(io::Error::other(format!("the peers would refuse {file}: {reason}")).into())
        }
        _ => Ok(()),
    }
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
                check_creatable(path, false).map_err(cannot("listen on", path))?;
                continue;
            }
            let others = groups.iter().flat_map(|(_, addrs, _)| *addrs);
            listeners.push(Listener::bind_among(addr, others, flag, reuse_port)?);
        }
    }
    Ok(())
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
