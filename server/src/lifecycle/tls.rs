//! Loads the TLS files at the start, and makes those of `--auto-tls` and `--peer-auto-tls`.

use std::fs::{DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::sync::Arc;

use quorate_member::config::{Config, MemberConfig, PortConfig, SelfSigned};
use quorate_member::net::{Tls, TlsPorts};
use quorate_member::telemetry::Metrics;
use quorate_storage::data_dir::DataDir;
use quorate_storage::fs::SharedFs;
use quorate_storage::os_fs::OsFs;
use quorate_storage::recovery::RecoverError;
use quorate_transport::issue::{self, Leaf, Usage, Validity};
use quorate_transport::{KeyFiles, PortSettings, Reloader};

use super::ServerError;

pub(super) fn start(config: &Config, metrics: &Arc<Metrics>) -> Result<TlsPorts, ServerError> {
    let start = |name, port: &Option<PortConfig>| -> Result<_, ServerError> {
        let Some(port) = port else { return Ok(None) };
        if let Some((wanted, files)) = port.self_signed_files() {
            self_sign(&config.member, wanted, files)?;
        }
        let reloader = Reloader::new(port.settings.clone())?;
        Ok(Some(Tls::start(name, port.clone(), reloader, Arc::clone(metrics))?))
    };
    let tls = &config.listen.tls;
    match (start("client", &tls.client), start("peer", &tls.peer)) {
        (Err(ServerError::Tls(client)), Err(ServerError::Tls(peer))) if client != peer => {
            Err(io::Error::other(format!("{client}\n{peer}")).into())
        }
        (client, peer) => Ok(TlsPorts { client: client?, peer: peer? }),
    }
}

/// Returns whether [`start`] has to write a certificate into the data directory.
pub(super) fn must_self_sign(config: &Config) -> bool {
    let ports = [&config.listen.tls.client, &config.listen.tls.peer].into_iter().flatten();
    ports.filter_map(PortConfig::self_signed_files).any(|(_, files)| !has_usable_pair(files))
}

pub(super) fn has_usable_pair(files: &KeyFiles) -> bool {
    let found =
        Reloader::new(PortSettings { files: Some(files.clone()), ..PortSettings::default() });
    found.is_ok_and(|found| found.current().fault().is_none())
}

/// Makes a certificate, unless a usable one exists. Clients may have pinned that one.
fn self_sign(
    member: &MemberConfig,
    wanted: &SelfSigned,
    files: &KeyFiles,
) -> Result<(), ServerError> {
    if has_usable_pair(files) {
        return Ok(());
    }
    // The directory of another program must stay as it is.
    let fs: SharedFs = Arc::new(OsFs);
    DataDir::identity_at(&fs, &member.data_dir, member.wal_dir.as_deref())
        .map_err(RecoverError::from)?;
    let pair = issue::self_signed(&Leaf {
        common_name: member.name.clone(),
        names: wanted.hosts.clone(),
        usage: Usage::Both,
        validity: Validity::days(wanted.days),
    })?;
    for (path, text) in [(&files.key, &pair.key_pem), (&files.cert, &pair.cert_pem)] {
        write_private(path, text)
            .map_err(|error| ServerError::SelfSigned { path: path.clone(), error })?;
    }
    tracing::info!(file = %files.cert.display(), "made a self-signed certificate");
    Ok(())
}

/// Replaces a file atomically and durably, and creates its directories. Only the owner may read them.
pub(crate) fn write_private(path: &Path, text: &str) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let directory = path.parent().unwrap_or(&path);
    let missing = directory.ancestors().take_while(|it| !it.exists()).count();
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let mut file = tempfile::NamedTempFile::new_in(directory)?;
    file.write_all(text.as_bytes())?;
    file.as_file().sync_all()?;
    file.persist(&path)?;
    // One of the new directories may be the data directory, which must survive a crash.
    directory.ancestors().take(missing + 1).try_for_each(|it| File::open(it)?.sync_all())
}
