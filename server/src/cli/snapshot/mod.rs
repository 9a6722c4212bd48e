//! `quorate snapshot`: saves the keys of a cluster to a file or an object store, and makes a new cluster from them.
//!
//! A snapshot is the file that `etcdctl snapshot save` writes: a bbolt database with its SHA-256 at the end. So
//! etcd and its tools read the snapshots of this program, and this program reads theirs. An *archive* is a
//! continuous backup, which `follow` writes. With a key, the stored file is that snapshot in the format of age.
//!
//! This folder turns flags and variables into typed requests, and prints. `tools::backup::commands` does the work of
//! `save`, `restore`, `resume` and `delete`.

mod archive;
mod bursts;
mod convert;
mod download;
mod follow;
mod history;
mod job;
pub(super) mod keys;
mod last_entry;
mod list;
mod plaintext;
mod report;
mod restore;
mod save;
mod terminal;
mod usage;

use std::io::{self, IsTerminal as _, Write as _};
use std::process::ExitCode;

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};
use quorate_proto::jobs::{Fault, Report};

pub(super) use self::download::Endpoints;
use self::job::JobSettings;
use self::plaintext::Guard;
pub(super) use self::plaintext::encrypt_arg;
pub use self::restore::announce_refused;
pub(super) use self::restore::{announce, restore_args, restore_with};
pub(super) use self::save::{accept_stale_arg, save_file};
use self::terminal::{Terminal, say};
use super::ctl::{Failure, etcdutl, flag, login};
pub(crate) use crate::text::size;
use crate::tools::backup::archive::Archive;
pub(super) use crate::tools::backup::commands::error::SnapshotError;
use crate::tools::backup::commands::error::failed;
use crate::tools::backup::commands::snapshots::{self, archive_at, open, summarize, verify};
use crate::tools::backup::encryption::Keyring;
use crate::tools::backup::location::{LocalFile, Location, Summary};
use crate::tools::client::Credentials;

/// The name of the subcommand.
pub const NAME: &str = "snapshot";

/// The argument that names the snapshot. No flag of a member has this name.
const LOCATION: &str = "place";

/// A subcommand that names a backup, with all that its caller has given.
struct Invocation<'a> {
    place: &'a Location,
    args: &'a ArgMatches,
    /// Without any key, the keyring is empty and backups are plain.
    keyring: &'a Keyring,
    job: &'a JobSettings,
}

/// Returns the subcommand. `member_args` are the flags of a member, which a restore takes as well.
pub(crate) fn command(member_args: impl Iterator<Item = Arg>) -> Command {
    let member_args: Vec<Arg> = member_args.collect();
    Command::new(NAME)
        .about("Saves the keys of a cluster, and makes a new cluster from them")
        .subcommand_required(true)
        .arg_required_else_help(true)
        .arg(keys::file_arg().global(true))
        .arg(encrypt_arg().global(true))
        .subcommand(save::command())
        .subcommand(convert::command())
        .subcommand(
            Command::new("follow")
                .about("Archives every revision of a running cluster, until it is stopped")
                .after_help("Example:\n  quorate snapshot follow s3://bucket/archive --endpoints http://10.0.0.1:2379")
                .arg(archive_place())
                .args(follow::args())
                .args(connection_args()),
        )
        .subcommand(save::delete_command())
        .subcommand(
            Command::new("history")
                .about("Lists the revisions of an archive, with their times, puts and deletes")
                .after_help("Example:\n  quorate snapshot history s3://bucket/archive --bursts --from 2h")
                .arg(archive_place())
                .args(history::args()),
        )
        .subcommand(
            Command::new("merge")
                .about("Replaces the small chunks of an archive by large ones; `save --archive` does that too")
                .after_help("Example:\n  quorate snapshot merge s3://bucket/archive")
                .args([archive_place(), archive::age_flag()]),
        )
        .subcommand(
            Command::new("status")
                .about("Shows revision, keys and size of a snapshot, or the ranges of an archive")
                .after_help("Example:\n  quorate snapshot status s3://bucket/archive")
                .args([snapshot_or_archive(), etcdutl::write_out()]),
        )
        .subcommand(usage::command())
        .subcommand(
            Command::new("verify")
                .about("Reads a whole snapshot or archive, and checks every row")
                .after_help("Example:\n  quorate snapshot verify saved.db")
                .arg(snapshot_or_archive()),
        )
        .subcommand(restore::command().args(&member_args))
        .subcommand(list::command())
        .subcommand(restore::resume_command().args(member_args))
        .subcommand(last_entry::command())
}

fn snapshot_or_archive() -> Arg {
    place("A file, or a URL like s3://bucket/name; or an archive")
}

fn place(help: &'static str) -> Arg {
    Arg::new(LOCATION).required(true).value_name("SNAPSHOT").help(help)
}

fn archive_place() -> Arg {
    place("A directory, or a URL like s3://bucket/prefix").value_name("ARCHIVE")
}

fn connection_args() -> impl Iterator<Item = Arg> {
    let endpoints = std::env::var("ETCDCTL_ENDPOINTS");
    let endpoints = Arg::new("endpoints")
        .long("endpoints")
        .default_value(endpoints.unwrap_or_else(|_| "http://127.0.0.1:2379".to_owned()))
        .value_name("URLS")
        .help("Members to ask, separated by commas");
    std::iter::once(endpoints).chain(login::args())
}

/// Runs `quorate snapshot ...`. If `SNAPSHOT_REPORT` names a file, also writes a [`Report`] to that file.
pub fn run(args: &ArgMatches) -> ExitCode {
    let (name, args) = args.subcommand().expect("clap requires a subcommand");
    let job = JobSettings::read(args);
    let mut report = Report::default();
    let result = dispatch(name, args, &job, &mut report);
    report::finish(&job, report, result.as_ref().err());
    let Err(error) = result else { return ExitCode::SUCCESS };
    // `eprintln!` would panic if stderr is closed.
    let _ = writeln!(io::stderr(), "error: {error}");
    ExitCode::from(error.exit_code())
}

fn dispatch(
    name: &str,
    args: &ArgMatches,
    job: &JobSettings,
    report: &mut Report,
) -> Result<(), SnapshotError> {
    let restored_member = (name == "restore").then(|| restore::begin(args)).transpose()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(failed("start"))?;
    if name == last_entry::NAME {
        return runtime.block_on(last_entry::run(args, job));
    }
    let place: &String = args.get_one(LOCATION).expect("clap requires the place");
    let place = &Location::parse(place)?;
    // Every command refuses an invalid key before it does anything.
    let keyring = &keys::given(args)?;
    let is_writer = matches!(name, "save" | "follow" | convert::NAME);
    plaintext::check_key(args, keyring, Guard::of(args, keyring, job).filter(|_| is_writer))?;
    let invocation = &Invocation { place, args, keyring, job };
    if let Some(config) = restored_member {
        return runtime.block_on(restore::run(invocation, config, report));
    }
    match name {
        "save" => runtime.block_on(save::run(invocation, report)),
        convert::NAME => runtime.block_on(convert::run(invocation)),
        "follow" => {
            let result = runtime.block_on(follow::run(invocation));
            // A write to a stalled disk must not delay the exit.
            runtime.shutdown_background();
            result
        }
        "delete" => runtime.block_on(save::delete(invocation, report)),
        "history" => runtime.block_on(history::run(&archive_at(place, keyring)?, args)),
        "usage" => runtime.block_on(usage::run(place, args, keyring)),
        "merge" => runtime.block_on(archive::merge(&archive_at(place, keyring)?, args)),
        "list" => runtime.block_on(list::run(place, args)),
        "resume" => runtime.block_on(restore::resume(invocation, report)),
        "status" if job.checks_target => match runtime.block_on(read(name, invocation)) {
            Err(error) if error.fault() == Fault::MissingSnapshot => {
                say("The target is reachable.")
            }
            result => result,
        },
        _ => runtime.block_on(read(name, invocation)),
    }
}

/// Runs `status` or `verify`, which take either a snapshot or an archive.
async fn read(
    name: &str,
    &Invocation { place, args, keyring, .. }: &Invocation<'_>,
) -> Result<(), SnapshotError> {
    let archive = Archive::find(place, keyring.clone()).await;
    let format = || -> &String { args.get_one("write-out").expect("it has a default") };
    match (name, archive) {
        ("status", Some(archive)) => archive::status(&archive, format()).await,
        ("status", None) if args.value_source("write-out") == Some(ValueSource::CommandLine) => {
            status_as(format(), place, keyring).await
        }
        ("status", None) => status(place, keyring).await,
        (_, Some(archive)) => archive::verify(&archive).await,
        (_, None) => {
            verify(&Terminal, place, keyring).await.map(drop).map_err(SnapshotError::or_defects)
        }
    }
}

fn credentials(args: &ArgMatches) -> Result<Credentials, SnapshotError> {
    let unusable = |reason| failed("connect")(io::Error::other(reason));
    let credentials = login::read(args).map_err(unusable)?;
    let endpoints: &String = args.get_one("endpoints").expect("it has a default");
    keys::refuse_in_tls_flags(&credentials, endpoints)?;
    login::ask_password(&credentials).map_err(unusable)?;
    Ok(credentials)
}

/// Returns the summary of a snapshot, and the storage version that it names.
pub(super) async fn inspect(
    place: &Location,
    keyring: &Keyring,
) -> Result<(Summary, String), SnapshotError> {
    let file = fetch(place, keyring).await?;
    let image = open(file.path(), place)?;
    let (mut records, mut version) = (image.records("meta"), String::new());
    while let Some((key, value)) = records.next_record()? {
        if key == "storageVersion" {
            version = String::from_utf8_lossy(&value).into_owned();
        }
    }
    Ok((summarize(&image, &place.to_string())?, version))
}

async fn status(place: &Location, keyring: &Keyring) -> Result<(), SnapshotError> {
    let (Summary { hash, revision, keys, size_bytes }, _) = inspect(place, keyring).await?;
    let size = size(size_bytes);
    if io::stdout().is_terminal() {
        return say(&format!(
            "{:10} {:>12} {:>12} {:>12}\n{hash:<10x} {revision:>12} {keys:>12} {size:>12}",
            "HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE"
        ));
    }
    // The form of `etcdutl snapshot status`.
    say(&format!("{hash:x}, {revision}, {keys}, {size}"))
}

/// Prints the status in a format of `etcdutl`.
async fn status_as(format: &str, place: &Location, keyring: &Keyring) -> Result<(), SnapshotError> {
    const ACTION: &str = "show the status";
    let unprinted = |failure: Failure| failed(ACTION)(io::Error::other(failure.to_string()));
    let print = etcdutl::status_printer(format).map_err(unprinted)?;
    let status = inspect(place, keyring).await;
    let status =
        status.map_err(|error| SnapshotError::During { action: ACTION, error: error.into() });
    print(status?).map_err(unprinted)
}

/// Returns the plaintext of a snapshot as a file on this machine.
pub(super) async fn fetch(place: &Location, keyring: &Keyring) -> Result<LocalFile, SnapshotError> {
    snapshots::fetch(&Terminal, place, keyring).await
}
