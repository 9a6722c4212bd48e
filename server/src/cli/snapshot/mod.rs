//! `quorate snapshot`: saves the keys of a cluster to a file or an object store, and makes a new cluster from them.
//!
//! A snapshot is the file that `etcdctl snapshot save` writes: a bbolt database with its SHA-256 at the end. So
//! etcd and its tools read the snapshots of this program, and this program reads theirs. An *archive* is a
//! continuous backup, which `follow` writes. With a key, the stored file is that snapshot in the format of age.

mod archive;
mod bursts;
mod convert;
mod download;
mod error;
mod follow;
mod history;
pub(super) mod keys;
mod last_entry;
mod list;
mod progress;
mod report;
mod resume;
mod retry;
mod save;
mod start;
mod usage;
mod wrapping;

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::{self, IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};
use quorate_proto::input::{self, InputError};
use quorate_proto::jobs::{Fault, OWNER_VARIABLE, Report};

pub(super) use self::download::Endpoints;
pub(super) use self::error::CommandError;
pub use self::error::SnapshotError;
use self::error::failed;
use self::progress::Progress;
use self::report::warn;
use self::retry::{Content, Created, RestoreAttempt, SaveAttempt};
pub(super) use self::save::save_file;
use self::start::say_restored;
use self::wrapping::Wrapping;
use super::ctl::{Failure, etcdutl, flag, login};
use super::discovery::find_members;
use crate::config::{self, Config};
use crate::logic::mvcc::{self, RowKey};
use crate::server::setup;
use crate::storage::backup::Image;
use crate::storage::bulk_fs::BulkFs;
use crate::storage::os_fs::open_read_only;
pub(crate) use crate::text::size;
use crate::tools::backup::archive::Archive;
use crate::tools::backup::encryption::{DecryptError, Keyring, is_encrypted_file};
use crate::tools::backup::location::{LocalFile, Location, LocationError, Marks, Summary};
use crate::tools::backup::survey::is_owner;
use crate::tools::backup::{RestoreTerms, restore_on};
use crate::tools::client::Credentials;

/// The name of the subcommand.
pub const NAME: &str = "snapshot";

/// The argument that names the snapshot. No flag of a member has this name.
const LOCATION: &str = "place";

/// The first number that `--bump-revision` and `--min-revision` refuse.
const RAISE_END: i64 = 1 << 62;

/// Returns the subcommand. `member_args` are the flags of a member, which a restore takes as well.
pub fn command(member_args: impl Iterator<Item = Arg>) -> Command {
    let member_args: Vec<Arg> = member_args.collect();
    Command::new(NAME)
        .about("Saves the keys of a cluster, and makes a new cluster from them")
        .subcommand_required(true)
        .arg_required_else_help(true)
        .arg(keys::file_arg().global(true))
        .arg(flag("encrypt", "Fail unless there is a key, instead of writing plaintext").global(true))
        .subcommand(save_command())
        .subcommand(convert::command())
        .subcommand(
            Command::new("follow")
                .about("Archives every revision of a running cluster, until it is stopped")
                .after_help("Example:\n  quorate snapshot follow s3://bucket/archive --endpoints http://10.0.0.1:2379")
                .arg(archive_place())
                .args(follow::args())
                .args(connection_args()),
        )
        .subcommand(
            Command::new("delete")
                .about("Deletes a snapshot in an object store, or a file")
                .after_help("Example:\n  quorate snapshot delete s3://bucket/saved/monday.db --archive s3://bucket/archive")
                .arg(place("A file, or a URL like s3://bucket/name"))
                .arg(archive::flag("Also delete the history that expires with the snapshot"))
                .arg(result_flag("Also write any warning to this file, as JSON")),
        )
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
        .subcommand(restore_command().args(&member_args))
        .subcommand(list::command())
        .subcommand(resume::command().args(member_args))
        .subcommand(last_entry::command())
}

fn save_command() -> Command {
    let folder = |name: &'static str| {
        Arg::new(name).long(name).value_name("DIR").value_parser(clap::value_parser!(PathBuf))
    };
    Command::new("save")
        .about("Saves the keys and leases of a running cluster")
        .after_help("Example:\n  quorate snapshot save saved.db --endpoints http://10.0.0.1:2379")
        .arg(place("A new file, or a URL like s3://bucket/name (also gs:// and az://)"))
        .arg(result_flag("Also write revision, keys and size to this file, as JSON"))
        .arg(
            archive::flag(
                "Also record the snapshot as a base of this archive, and merge old chunks",
            )
            .conflicts_with("data-dir"),
        )
        .arg(convert::version_flag().conflicts_with("archive"))
        .args(connection_args())
        .arg(
            folder("data-dir")
                .help("Save the readable keys of a stopped member, whose files may be corrupt"),
        )
        .arg(folder("wal-dir").requires("data-dir").help("The directory of its WAL"))
}

/// Returns the subcommand without the flags of a member.
fn restore_command() -> Command {
    Command::new("restore")
        .about("Creates the data directory of a member from a snapshot or an archive")
        .after_help(
            "Run it once for each member of the new cluster, with the flags with which the member will \
             start.\n\n\
             Example:\n  \
             quorate snapshot restore saved.db --data-dir restored --bump-revision 1000000000\n  \
             quorate snapshot restore s3://bucket/archive --data-dir restored --to-time '10m ago'",
        )
        .arg(snapshot_or_archive())
        .args(archive::target_args())
        .args(restore_args())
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

fn result_flag(help: &'static str) -> Arg {
    Arg::new("result").long("result").value_name("FILE").help(help)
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

/// Returns the flags of a restore that are no flags of a member.
pub(super) fn restore_args() -> [Arg; 5] {
    let bump = |text: &str| raised(config::revision_flag(text));
    let floor = |text: &str| raised(input::revision(text));
    let number = |name: &'static str| Arg::new(name).long(name).value_name("NUMBER");
    [
        flag("skip-hash-check", "Accept a copy of a database file, which has no digest at its end"),
        number("bump-revision")
            .default_value("0")
            .value_parser(bump)
            .help("Raise the revision, so that clients do not see it go back"),
        number("min-revision")
            .default_value("0")
            .value_parser(floor)
            .help("Raise the revision at least to this one"),
        // etcdutl demands it together with --bump-revision, which implies it here.
        flag("mark-compacted", "").hide(true),
        // It tunes etcd's database.
        number("initial-memory-map-size").value_parser(config::size_flag::<u64>).hide(true),
    ]
}

/// Checks the number of a flag that raises the revision. The new cluster needs revisions above it.
fn raised(number: Result<i64, InputError>) -> Result<i64, String> {
    match number.map_err(|error| error.to_string())? {
        number @ 0..RAISE_END => Ok(number),
        _ => Err("expected a number from 0 to 2^62 - 1".to_owned()),
    }
}

/// Reads the flags of [`restore_args`].
fn terms(args: &ArgMatches) -> RestoreTerms {
    RestoreTerms {
        bump_revision: *args.get_one("bump-revision").expect("it has a default"),
        min_revision: *args.get_one("min-revision").expect("it has a default"),
        refuses_auth: refuses_auth(),
    }
}

/// The operator sets this variable, because an older image would refuse a flag.
fn refuses_auth() -> bool {
    std::env::var_os("SNAPSHOT_REFUSE_AUTH").is_some_and(|value| value == "true")
}

/// The operator sets this variable when it asks for an absent snapshot, only to learn whether the target responds.
fn checks_target() -> bool {
    std::env::var_os("SNAPSHOT_CHECKS_TARGET").is_some_and(|value| value == "true")
}

/// Runs `quorate snapshot ...`. If `SNAPSHOT_REPORT` names a file, also writes a [`Report`] to that file.
///
/// # Errors
/// [`SnapshotError`], with a text for people.
pub fn run(args: &ArgMatches) -> Result<(), SnapshotError> {
    let mut report = Report::default();
    let result = dispatch(args, &mut report);
    report::finish(report, result)
}

fn dispatch(args: &ArgMatches, report: &mut Report) -> Result<(), CommandError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(failed("start"))?;
    let (name, args) = args.subcommand().expect("clap requires a subcommand");
    if name == last_entry::NAME {
        return last_entry::run(args);
    }
    let place: &String = args.get_one(LOCATION).expect("clap requires the place");
    let place = Location::parse(place)?;
    // Every command refuses an invalid key before it does anything.
    if keyring(args)?.is_empty() {
        keys::warn_of_unread_variables();
    }
    match name {
        "save" => runtime.block_on(save::run(&place, args, report)),
        convert::NAME => runtime.block_on(convert::run(&place, args)),
        "follow" => {
            let result = runtime.block_on(follow::run(&place, args));
            // A write to a stalled disk must not delay the exit.
            runtime.shutdown_background();
            result
        }
        "delete" => runtime.block_on(delete(&place, args, report)),
        "history" => runtime.block_on(history::run(&archive::at(&place, args)?, args)),
        "usage" => runtime.block_on(usage::run(&place, args)),
        "merge" => runtime.block_on(archive::merge(&archive::at(&place, args)?, args)),
        "list" => runtime.block_on(list::run(&place, args)),
        "resume" if args.contains_id(resume::DRY_RUN) => {
            runtime.block_on(resume::dry_run(&place, args, report))
        }
        "restore" | "resume" => {
            // The attempt lasts until the member has been read, or a retry could lock the data directory first.
            let attempt = RestoreAttempt::begin(name, args)?;
            match name {
                "restore" => runtime.block_on(restore(&place, args, &attempt, report))?,
                _ => runtime.block_on(resume::run(&place, args, &attempt, report))?,
            }
            report.auth = report::restored_auth(args);
            Ok(())
        }
        "status" if checks_target() => match runtime.block_on(read(name, &place, args)) {
            Err(error) if error.fault() == Fault::MissingSnapshot => {
                say("The target is reachable.")
            }
            result => result,
        },
        _ => runtime.block_on(read(name, &place, args)),
    }
}

async fn delete(
    place: &Location,
    args: &ArgMatches,
    report: &mut Report,
) -> Result<(), CommandError> {
    if let Some(archive) = archive::of_flag(args, place)? {
        archive::delete(&archive, place, report).await?;
    } else {
        match place.delete().await {
            // An earlier attempt of this Job may have deleted the file. A missing directory suggests a wrong volume.
            Err(LocationError::File { error, path, .. })
                if error.kind() == io::ErrorKind::NotFound
                    && retry::is_job()
                    && path.parent().is_some_and(Path::is_dir) => {}
            deleted => deleted.map_err(CommandError::Snapshot)?,
        }
        say(&format!("Deleted {place}"))?;
    }
    if let Some(attempt) = SaveAttempt::of_deletion(place) {
        attempt.remove_leftovers().await;
    }
    report::write_result(args, report)
}

/// Runs `status` or `verify`, which take either a snapshot or an archive.
async fn read(name: &str, place: &Location, args: &ArgMatches) -> Result<(), CommandError> {
    let keyring = keyring(args)?;
    let archive = Archive::find(place, keyring.clone()).await;
    let format = || -> &String { args.get_one("write-out").expect("it has a default") };
    match (name, archive) {
        ("status", Some(archive)) => archive::status(&archive, format()).await,
        ("status", None) if args.value_source("write-out") == Some(ValueSource::CommandLine) => {
            status_as(format(), place, &keyring).await
        }
        ("status", None) => status(place, &keyring).await,
        (_, Some(archive)) => archive::verify(&archive).await,
        (_, None) => verify(place, &keyring).await.map(drop).map_err(CommandError::or_defects),
    }
}

/// Returns the keys of the command. Without any key, the keyring is empty and backups are plain.
fn keyring(args: &ArgMatches) -> Result<Keyring, CommandError> {
    let keyring = keys::given(args)?;
    if keyring.is_empty() && args.get_flag("encrypt") { Err(keys::missing()) } else { Ok(keyring) }
}

/// Returns `NAMESPACE/NAME` of the cluster, if the operator has named it.
fn owner() -> Result<Option<String>, CommandError> {
    let Some(value) = std::env::var_os(OWNER_VARIABLE).filter(|it| !it.is_empty()) else {
        return Ok(None);
    };
    let owner = value.to_str().filter(|text| is_owner(text)).ok_or_else(|| {
        let reason =
            format!("{value:?} is not NAMESPACE/NAME in lower-case letters, digits, `-` and `.`");
        failed(&format!("use {OWNER_VARIABLE}"))(io::Error::other(reason))
    })?;
    Ok(Some(owner.to_owned()))
}

fn credentials(args: &ArgMatches) -> Result<Credentials, CommandError> {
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
) -> Result<(Summary, String), CommandError> {
    let file = fetch(place, keyring).await?;
    let image = open(file.path(), place)?;
    let (mut records, mut version) = (image.records("meta"), String::new());
    while let Some((key, value)) = records.next_record()? {
        if key == "storageVersion" {
            version = String::from_utf8_lossy(&value).into_owned();
        }
    }
    Ok((summarize(&image, place)?, version))
}

async fn status(place: &Location, keyring: &Keyring) -> Result<(), CommandError> {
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
async fn status_as(format: &str, place: &Location, keyring: &Keyring) -> Result<(), CommandError> {
    const ACTION: &str = "show the status";
    let unprinted = |failure: Failure| failed(ACTION)(io::Error::other(failure.to_string()));
    let print = etcdutl::status_printer(format).map_err(unprinted)?;
    let status = inspect(place, keyring).await;
    let status =
        status.map_err(|error| CommandError::During { action: ACTION, error: error.into() });
    print(status?).map_err(unprinted)
}

async fn verify(place: &Location, keyring: &Keyring) -> Result<Summary, CommandError> {
    let (file, marks) = fetch_marked(place, keyring).await?;
    let image = open(file.path(), place)?;
    image.check_digest()?;
    let summary = summarize(&image, place)?;
    let verdict = match marks.is_lossy {
        true => "can be restored, but lacks data that its salvage could not read",
        false => "is complete",
    };
    say(&format!("{place} {verdict}: revision {}, {} keys", summary.revision, summary.keys))?;
    Ok(summary)
}

async fn restore(
    place: &Location,
    args: &ArgMatches,
    attempt: &RestoreAttempt,
    report: &mut Report,
) -> Result<(), CommandError> {
    let archive = match archive::has_target(args) {
        true => Some(archive::of_target(place, args)?),
        false => Archive::find(place, keyring(args)?).await,
    };
    let mut config = super::config_of_stopped_member(args)?;
    let successor = resume::Successor::given()?;
    let (restored, point) = match archive {
        Some(archive) => {
            let (restored, point) = archive::restore(&archive, &mut config, args, attempt).await?;
            (restored, Some(point))
        }
        None => {
            let restored = restore_named(place, &mut config, args, attempt).await?;
            say_restored(restored, &config.member.data_dir, args)?;
            (restored, None)
        }
    };
    if let Some(successor) = successor {
        let cluster = config.cluster.cluster_id;
        let done = resume::Restore { place, point, cluster, start_revision: restored.revision };
        successor.record(&done, report).await;
    }
    Ok(())
}

/// Creates the data directory of the member in `config`. `args` has the flags of [`restore_args`] and [`keys::file_arg`].
pub(super) async fn restore_with(
    place: &Location,
    config: &mut Config,
    args: &ArgMatches,
) -> Result<(), CommandError> {
    restore_named(place, config, args, &RestoreAttempt::default()).await.map(drop)
}

async fn restore_named(
    place: &Location,
    config: &mut Config,
    args: &ArgMatches,
    attempt: &RestoreAttempt,
) -> Result<Created, CommandError> {
    let keyring = keys::given(args)?;
    find_members(config).await?;
    let (file, marks) = fetch_marked(place, &keyring).await?;
    warn_if_stale(place, marks);
    let member = NewMember { config, terms: terms(args), attempt };
    restore_file(&file, place, member, !args.get_flag("skip-hash-check"))
}

fn warn_if_stale(place: &Location, marks: Marks) {
    if marks.may_be_stale {
        warn(&format!("{place} was saved without a quorum, so it may lack acknowledged writes"));
    }
}

/// The member that a restore creates.
#[derive(Clone, Copy)]
struct NewMember<'a> {
    config: &'a Config,
    terms: RestoreTerms,
    attempt: &'a RestoreAttempt,
}

async fn restore_snapshot(
    place: &Location,
    keyring: &Keyring,
    member: NewMember<'_>,
) -> Result<Created, CommandError> {
    restore_file(&fetch(place, keyring).await?, place, member, true)
}

/// `file` has the plaintext of the snapshot at `place`.
fn restore_file(
    file: &LocalFile,
    place: &Location,
    NewMember { config, terms, attempt }: NewMember<'_>,
    checks_digest: bool,
) -> Result<Created, CommandError> {
    let image = open(file.path(), place)?;
    let setup = setup(config, Arc::new(BulkFs)).map_err(failed("start"))?;
    let content = Content::Snapshot(retry::final_digest(file.path()).map_err(cannot_open(place))?);
    if let Some(created) = attempt.accept_or_record(&setup, place.to_string(), content, terms)? {
        return Ok(created);
    }
    let (mut progress, total) = (Progress::new("Restored"), image.bytes());
    let restored = restore_on(&setup, &image, terms, checks_digest, |bytes| {
        progress.report(bytes, total);
    })?;
    Ok(restored.into())
}

/// Returns the plaintext of a snapshot as a file on this machine.
pub(super) async fn fetch(place: &Location, keyring: &Keyring) -> Result<LocalFile, CommandError> {
    plaintext(fetch_stored(place).await?, place, keyring)
}

/// As [`fetch`], and also returns the marks that the snapshot's own manifest has.
async fn fetch_marked(
    place: &Location,
    keyring: &Keyring,
) -> Result<(LocalFile, Marks), CommandError> {
    let stored = fetch_stored(place).await?;
    let marks = place.marks(stored.path()).await;
    Ok((plaintext(stored, place, keyring)?, marks))
}

async fn fetch_stored(place: &Location) -> Result<LocalFile, CommandError> {
    place.fetch(&mut Progress::callback("Downloaded")).await.map_err(CommandError::Snapshot)
}

/// Decrypts the stored bytes of the snapshot at `place`, if they are encrypted.
fn plaintext(
    mut file: LocalFile,
    place: &Location,
    keyring: &Keyring,
) -> Result<LocalFile, CommandError> {
    let is_encrypted = is_encrypted_file(file.path()).map_err(cannot_open(place))?;
    if is_encrypted {
        let plain = LocalFile::unnamed()?;
        let target = std::fs::File::create(plain.path()).map_err(DecryptError::Io);
        let decrypted = target.and_then(|target| keyring.decrypt_file(file.path(), &target));
        decrypted.map_err(|error| CommandError::Decrypt { place: place.to_string(), error })?;
        file = plain;
    }
    let Some(wrapping) = Wrapping::of_file(file.path()).map_err(cannot_open(place))? else {
        return Ok(file);
    };
    let (steps, name) = match (place, is_encrypted) {
        (Location::File(_), false) => ("", place.to_string()),
        (Location::File(_), true) => ("decrypt it to FILE with `age -d`, ", "FILE".to_owned()),
        (Location::Object(_), false) => ("download it to FILE, ", "FILE".to_owned()),
        (Location::Object(_), true) => {
            ("download it, decrypt it to FILE with `age -d`, ", "FILE".to_owned())
        }
    };
    let reason = format!(
        "it is wrapped in {}; {steps}run `{}` and use the result",
        wrapping.name,
        wrapping.command(&name)
    );
    Err(failed(&format!("read {place}"))(io::Error::other(reason)))
}

fn open(path: &Path, place: &Location) -> Result<Image, CommandError> {
    let file = open_read_only(path).map_err(cannot_open(place))?;
    let image = Image::open(file, &PathBuf::from(place.to_string()))?;
    image.check_buckets()?;
    Ok(image)
}

fn cannot_open(place: &Location) -> impl FnOnce(io::Error) -> CommandError + use<> {
    let place = place.to_string();
    move |error| CommandError::Open { place, error }
}

/// Reads all records, and decodes each row.
fn summarize(image: &Image, place: &Location) -> Result<Summary, CommandError> {
    let mut summary = Summary { size_bytes: image.used_bytes(), ..Summary::default() };
    let damaged =
        |key: &Bytes| SnapshotError::Row { path: place.to_string(), key: format!("{key:?}") };
    // Hashes take less memory than keys. A collision only makes the number of keys wrong by one.
    let mut live_keys = HashSet::new();
    for bucket in image.buckets() {
        summary.hash = crc32c::crc32c_append(summary.hash, bucket);
        let name = String::from_utf8_lossy(bucket);
        let mut records = image.records(&name).reading_ahead();
        while let Some((key, value)) = records.next_record()? {
            summary.hash = crc32c::crc32c_append(crc32c::crc32c_append(summary.hash, &key), &value);
            if name != "key" {
                continue;
            }
            let row = RowKey::decode(&key).ok_or_else(|| damaged(&key))?;
            summary.revision = row.revision().main;
            // An empty row marks only a revision.
            if !value.is_empty() {
                let key = hash(&mvcc::key_of_row(&value).ok_or_else(|| damaged(&key))?);
                if row.is_tombstone() {
                    live_keys.remove(&key)
                } else {
                    live_keys.insert(key)
                };
            }
        }
    }
    summary.keys = live_keys.len() as u64;
    Ok(summary)
}

fn hash(key: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    hasher.finish()
}

/// Prints a line. A reader that has gone must not stop a restore or a save halfway, nor fail one that has finished.
fn say(text: &str) -> Result<(), CommandError> {
    super::unless_closed(writeln!(io::stdout(), "{text}"))
        .map_err(failed("write to standard output"))
}
