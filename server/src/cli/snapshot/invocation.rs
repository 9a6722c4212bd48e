//! The arguments that several subcommands of `quorate snapshot` share.

use std::io;

use clap::Args;
use quorate_backup::archive::Archive;
use quorate_backup::commands::error::{SnapshotError, failed};
use quorate_backup::commands::snapshots::archive_at;
use quorate_backup::encryption::Keyring;
use quorate_backup::location::Location;

use super::job::JobSettings;
use super::keys;
use super::plaintext::Guard;
use crate::cli::common::login::{self, LoginFlags};
use crate::client::Credentials;

pub(super) const SNAPSHOT_HELP: &str = "A file, or a URL like s3://bucket/name";
pub(super) const BACKUP_HELP: &str = "A file, or a URL like s3://bucket/name; or an archive";
pub(super) const DIRECTORY_HELP: &str = "A directory, or a URL like s3://bucket/prefix";

/// The backup that a subcommand names, with the settings that all subcommands take.
pub(super) struct Invocation<'a> {
    pub(super) place: Location,
    /// Without any key, the keyring is empty and backups are plain.
    pub(super) keyring: Keyring,
    /// Present if the subcommand would write plaintext that its caller has not asked for.
    pub(super) guard: Option<Guard>,
    pub(super) job: &'a JobSettings,
}

impl Invocation<'_> {
    pub(super) fn archive(&self) -> Result<Archive, SnapshotError> {
        archive_at(&self.place, &self.keyring)
    }
}

#[derive(Args)]
#[group(skip)]
pub(super) struct ConnectionFlags {
    /// Members to ask, separated by commas
    #[arg(long, value_name = "URLS", default_value = default_endpoints())]
    pub(super) endpoints: String,
    #[command(flatten)]
    pub(super) login: LoginFlags,
}

fn default_endpoints() -> String {
    std::env::var("ETCDCTL_ENDPOINTS").unwrap_or_else(|_| "http://127.0.0.1:2379".to_owned())
}

impl ConnectionFlags {
    pub(super) fn credentials(&self) -> Result<Credentials, SnapshotError> {
        let unusable = |reason| failed("connect")(io::Error::other(reason));
        let credentials = self.login.credentials().map_err(unusable)?;
        keys::refuse_in_tls_flags(&credentials, &self.endpoints)?;
        login::ask_password(&credentials).map_err(unusable)?;
        Ok(credentials)
    }
}
