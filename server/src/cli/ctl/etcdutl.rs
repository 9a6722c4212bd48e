//! The binary under the name `etcdutl`: `snapshot status`, `snapshot restore` and `version`.
//!
//! Flags, standard output and exit codes are those of etcd's tool. A restore creates a data directory for Quorate.
//! `etcdctl` has both snapshot commands too, as in etcd 3.5.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use clap::{Args, CommandFactory as _, Parser, Subcommand};
use quorate_backup::commands::error::SnapshotError;
use quorate_backup::location::Location;
use quorate_base::etcd_version::ETCD_VERSION;
use quorate_member::config::Config;

use super::options::commands_first;
use crate::cli::common::failure::Failure;
use crate::cli::common::flags::{ArgForms as _, CommandForms as _, Unsupported, Words, duration};
use crate::cli::common::member_flags::MemberFlags;
use crate::cli::common::output::{self, Output};
use crate::cli::common::status::Status;
use crate::cli::snapshot::keys::{self, KeyFile};
use crate::cli::snapshot::{self, RestoreFlags};

pub(super) const NAME: &str = "etcdutl";

#[derive(Parser)]
#[group(skip)]
#[command(name = NAME, args_override_self = true, infer_subcommands = true)]
#[command(about = "Checks and restores snapshots, with the commands of etcdutl")]
struct EtcdutlArgs {
    /// Output format: simple, json, fields or table
    #[arg(long, short, text("simple"), value_name = "FORMAT", global = true)]
    write_out: String,
    // No command waits for a lock.
    #[arg(long, time("10s"), value_parser = duration, help = "", global = true, hide = true)]
    timeout: Duration,
    #[command(subcommand)]
    command: EtcdutlCommand,
}

#[derive(Subcommand)]
enum EtcdutlCommand {
    /// Reads snapshots
    #[command(subcommand)]
    Snapshot(FileCommand),
    /// Prints the version
    #[command(operands(""))]
    Version(Words),
    // These commands work on etcd's database file.
    Defrag(Unsupported),
    Hashkv(Unsupported),
    Migrate(Unsupported),
}

/// The snapshot commands that read only a file.
#[derive(Subcommand)]
pub(super) enum FileCommand {
    Restore(Box<RestoreArgs>),
    Status(StatusArgs),
}

/// Creates the data directory of a member
#[derive(Args)]
#[group(skip)]
#[command(operands("FILE"))]
#[command(after_help = "Example:\n  quorate ctl snapshot restore saved.db --data-dir restored")]
pub(super) struct RestoreArgs {
    #[arg(words())]
    words: Vec<Bytes>,
    /// Name of this member
    #[arg(long, text(""))]
    name: String,
    /// Directory to create
    #[arg(long, text(""))]
    data_dir: String,
    /// Separate directory for the WAL
    #[arg(long, text(""))]
    wal_dir: String,
    /// Members of the new cluster, as name=URL,name=URL
    #[arg(long, text(""))]
    initial_cluster: String,
    /// Distinguishes clusters whose members have the same URLs
    #[arg(long, text(""))]
    initial_cluster_token: String,
    /// URLs at which other members reach this member
    #[arg(long, text(""))]
    initial_advertise_peer_urls: String,
    #[command(flatten)]
    restore: RestoreFlags,
    #[arg(long, value_name = "FILE", help = keys::HELP)]
    backup_key_file: Option<KeyFile>,
}

/// Prints hash, revision, keys and size
#[derive(Args)]
#[group(skip)]
#[command(operands("FILE"))]
#[command(after_help = "Example:\n  quorate ctl snapshot status saved.db -w table")]
pub(super) struct StatusArgs {
    #[arg(words())]
    words: Vec<Bytes>,
    #[arg(long, value_name = "FILE", help = keys::HELP)]
    backup_key_file: Option<KeyFile>,
}

/// The columns of `snapshot status`. Scripts read them by their position.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Columns {
    OfEtcdutl,
    /// Without the storage version.
    OfEtcdctl,
}

pub(super) async fn run(args: Vec<OsString>) -> Result<(), Failure> {
    let args = EtcdutlArgs::try_parse_from(commands_first(&EtcdutlArgs::command(), args))?;
    let (name, remedy) = match &args.command {
        EtcdutlCommand::Snapshot(command) => {
            return run_snapshot(command, &args.write_out, Columns::OfEtcdutl).await;
        }
        EtcdutlCommand::Version(_) => return print_version(NAME),
        EtcdutlCommand::Defrag(_) => ("defrag", "start the member, and run `etcdctl defrag`"),
        EtcdutlCommand::Hashkv(_) => {
            ("hashkv", "start the member, and run `etcdctl endpoint hashkv`")
        }
        EtcdutlCommand::Migrate(_) => (
            "migrate",
            "a Quorate data directory has no storage version of etcd; for an older etcd, use `quorate snapshot save --etcd-version`",
        ),
    };
    Err(Failure::new(Failure::FEATURE, format!("{name} is not supported: {remedy}")))
}

pub(super) fn print_version(tool: &str) -> Result<(), Failure> {
    let (api, _) = ETCD_VERSION.rsplit_once('.').expect("a version has three numbers");
    output::write(format!("{tool} version: {ETCD_VERSION}\nAPI version: {api}\n").as_bytes())
}

/// `format` is the value of `--write-out`.
pub(super) async fn run_snapshot(
    command: &FileCommand,
    format: &str,
    columns: Columns,
) -> Result<(), Failure> {
    match command {
        FileCommand::Status(args) => {
            let place = local_file(only_path(&args.words, "status")?)?;
            let keyring = keys::given(args.backup_key_file.as_ref()).map_err(failure)?;
            let output = Output::named(format)?.check::<Status>()?;
            let (summary, version) = snapshot::inspect(&place, &keyring).await.map_err(failure)?;
            output.print(&Status {
                summary,
                version: (columns == Columns::OfEtcdutl).then_some(version),
            })
        }
        FileCommand::Restore(args) => restore(only_path(&args.words, "restore")?, args).await,
    }
}

fn only_path<'a>(words: &'a [Bytes], name: &str) -> Result<&'a Path, Failure> {
    match words {
        [file] => Ok(Path::new(OsStr::from_bytes(file))),
        _ => Err(Failure::arguments(format!("snapshot {name} needs exactly one file"))),
    }
}

fn local_file(path: &Path) -> Result<Location, Failure> {
    Location::check_local(path).map_err(failure)?;
    Ok(Location::File(path.to_owned()))
}

async fn restore(path: &Path, args: &RestoreArgs) -> Result<(), Failure> {
    let config = member_config(args);
    let typed = OsStr::new(&args.data_dir);
    snapshot::announce(config.as_ref().ok(), Some(typed)).map_err(failure)?;
    // A refusal must come after the announcement, which keeps the member from starting empty.
    let place = local_file(path)?;
    let key_file = args.backup_key_file.as_ref();
    snapshot::restore_with(&place, &mut config?, &args.restore, key_file).await.map_err(failure)
}

fn member_config(args: &RestoreArgs) -> Result<Config, Failure> {
    // A member would form a cluster alone. After a restore on three hosts, that would give three clusters.
    let is_default = |value: &str, default: &str| value.is_empty() || value == default;
    if is_default(&args.initial_cluster, "default=http://localhost:2380")
        && !(is_default(&args.name, "default")
            && is_default(&args.initial_advertise_peer_urls, "http://localhost:2380"))
    {
        let reason =
            "--initial-cluster does not list this member; give all members as name=URL,name=URL";
        return Err(Failure::new(Failure::ERROR, reason));
    }
    let mut given: Vec<(&str, &str)> = vec![
        ("name", &args.name),
        ("data-dir", &args.data_dir),
        ("wal-dir", &args.wal_dir),
        ("initial-cluster", &args.initial_cluster),
        ("initial-cluster-token", &args.initial_cluster_token),
        ("initial-advertise-peer-urls", &args.initial_advertise_peer_urls),
    ];
    given.retain(|(_, value)| !value.is_empty());
    // Runbooks load the member's `ETCD_*` variables and pass them as flags, so the variables must not count.
    MemberFlags::parse(&given)?
        .config_without_variables()
        .map_err(|error| Failure::new(Failure::ERROR, error.to_string()))
}

fn failure(error: impl Into<SnapshotError>) -> Failure {
    Failure::new(Failure::ERROR, error.into().to_string())
}
