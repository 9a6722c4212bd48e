//! `quorate snapshot`: saves the keys of a cluster to a file or an object store, and makes a new cluster from them.
//!
//! A snapshot is the file that `etcdctl snapshot save` writes: a bbolt database with its SHA-256 at the end. So
//! etcd and its tools read the snapshots of this program, and this program reads theirs.

use std::collections::HashSet;
use std::fs::File;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::{self, IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};
use quorate_proto::etcdserverpb::SnapshotRequest;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;

use super::ctl::{Credentials, etcdutl, flag};
use super::discovery::find_members;
use crate::backup::location::{LocalFile, Location, LocationError, Summary};
use crate::backup::{BackupRestoreError, RestoreOptions, Restored, restore, salvage};
use crate::config::{self, Config, ConfigError};
use crate::mvcc::{self, RowKey};
use crate::runtime::RecoverError;
use crate::server::setup;
use crate::storage::backup::{Image, ImageError};
use crate::storage::bulk_fs::BulkFs;
use crate::storage::fs::SharedFs;
use crate::storage::os_fs::{OsFs, open_read_only};
use crate::telemetry::root_cause;

/// The name of the subcommand.
pub const NAME: &str = "snapshot";

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The argument that names the snapshot. No flag of a member has this name.
const LOCATION: &str = "place";
/// Time between two reports of progress on a terminal.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Image(#[from] ImageError),
    #[error(transparent)]
    Restore(#[from] BackupRestoreError),
    #[error(transparent)]
    Location(#[from] LocationError),
    #[error("cannot {action}: {error}")]
    Io { action: String, error: io::Error },
    #[error("{endpoint} did not send a snapshot: {reason}")]
    Endpoint { endpoint: String, reason: String },
    #[error(transparent)]
    Stopped(#[from] RecoverError),
    #[error("cannot read the keys in {path}: {reason}")]
    DataDir { path: String, reason: String },
    #[error("none of the keys in {path} can be read, so nothing was saved")]
    NoKeys { path: String },
    #[error("{place} lacks what cannot be read in {path}; the lines above name it")]
    Incomplete { place: String, path: String },
    #[error("{path}: row {key} cannot be read, so the snapshot is damaged; use another one")]
    Row { path: String, key: String },
}

/// Returns the subcommand. `member_args` are the flags of a member, which a restore takes as well.
pub fn command(member_args: impl Iterator<Item = Arg>) -> Command {
    let place =
        |help: &'static str| Arg::new(LOCATION).required(true).value_name("SNAPSHOT").help(help);
    let folder = |name: &'static str| {
        Arg::new(name).long(name).value_name("DIR").value_parser(clap::value_parser!(PathBuf))
    };
    let source = || place("A file, or an URL like s3://bucket/name");
    let endpoints = std::env::var("ETCDCTL_ENDPOINTS");
    let endpoints = endpoints.unwrap_or_else(|_| "http://127.0.0.1:2379".to_owned());
    Command::new(NAME)
        .about("Saves the keys of a cluster, and makes a new cluster from them")
        .subcommand_required(true)
        .arg_required_else_help(true)
        .subcommand(
            Command::new("save")
                .about("Saves the keys and leases of a running cluster")
                .arg(place("A new file, or an URL like s3://bucket/name (also gs:// and az://)"))
                .arg(
                    Arg::new("result")
                        .long("result")
                        .value_name("FILE")
                        .help("Also write revision, keys and size to this file, as JSON"),
                )
                .arg(
                    Arg::new("endpoints")
                        .long("endpoints")
                        .default_value(endpoints)
                        .value_name("URLS")
                        .help("Members to ask, separated by commas"),
                )
                .args(Credentials::args())
                .arg(
                    folder("data-dir").help(
                        "Save the readable keys of a stopped member, whose files may be damaged",
                    ),
                )
                .arg(folder("wal-dir").requires("data-dir").help("The directory of its log")),
        )
        .subcommand(
            Command::new("delete").about("Deletes a snapshot in an object store, or a file").arg(source()),
        )
        .subcommand(
            Command::new("status")
                .about("Shows revision, keys and size of a snapshot")
                .args([source(), etcdutl::write_out()]),
        )
        .subcommand(
            Command::new("verify").about("Reads a whole snapshot and checks every row").arg(source()),
        )
        .subcommand(
            Command::new("restore")
                .about("Creates the data directory of a member from a snapshot")
                .after_help(
                    "Run it once for each member of the new cluster, with the flags with which the member will \
                     start.",
                )
                .arg(source())
                .args(restore_args())
                .args(member_args),
        )
}

/// Returns the flags of a restore that are no flags of a member.
pub(super) fn restore_args() -> [Arg; 4] {
    let revisions = |text: &str| config::integer::<u32>(text).ok_or("expected a number below 2^32");
    let bytes = |text: &str| config::integer::<u64>(text).ok_or("expected a number of bytes");
    let number = |name: &'static str| Arg::new(name).long(name).value_name("NUMBER");
    [
        flag("skip-hash-check", "Accept a copy of a database file, which has no digest at its end"),
        number("bump-revision")
            .default_value("0")
            .value_parser(revisions)
            .help("Raise the revision, so that clients do not see it go back"),
        // etcdutl demands it together with --bump-revision, which implies it here.
        flag("mark-compacted", "").hide(true),
        // It tunes etcd's database.
        number("initial-memory-map-size").value_parser(bytes).hide(true),
    ]
}

/// Runs `quorate snapshot ...`.
///
/// # Errors
/// [`SnapshotError`], with a text for people.
pub fn run(args: &ArgMatches) -> Result<(), SnapshotError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(failed("start"))?;
    let (name, args) = args.subcommand().expect("clap requires a subcommand");
    let place: &String = args.get_one(LOCATION).expect("clap requires the place");
    let place = Location::parse(place)?;
    match name {
        "save" => {
            let endpoints: &String = args.get_one("endpoints").expect("it has a default");
            let folder = |name| args.get_one::<PathBuf>(name).map(PathBuf::as_path);
            let source = match folder("data-dir") {
                Some(data_dir) => Source::Stopped { data_dir, wal_dir: folder("wal-dir") },
                None => Source::Endpoints(endpoints, credentials(args)?),
            };
            let summary = runtime.block_on(save(&place, source))?;
            match args.get_one::<String>("result") {
                Some(file) => write_result(file, &summary),
                None => Ok(()),
            }
        }
        "status" if args.value_source("write-out") == Some(ValueSource::CommandLine) => {
            let format: &String = args.get_one("write-out").expect("it is given");
            let printed = runtime.block_on(etcdutl::status(&place, format));
            printed
                .map_err(|failure| failed("show the status")(io::Error::other(failure.to_string())))
        }
        "status" => runtime.block_on(status(&place)),
        "delete" => {
            runtime.block_on(place.delete())?;
            say(&format!("Deleted {place}"))
        }
        "verify" => runtime.block_on(verify(&place)),
        _ => runtime.block_on(restore_member(&place, args)),
    }
}

fn credentials(args: &ArgMatches) -> Result<Credentials, SnapshotError> {
    Credentials::read(args)
        .and_then(|credentials| credentials.ask_password().map(|()| credentials))
        .map_err(io::Error::other)
        .map_err(failed("connect"))
}

/// The member of which a snapshot is saved.
enum Source<'a> {
    Endpoints(&'a str, Credentials),
    Stopped { data_dir: &'a Path, wal_dir: Option<&'a Path> },
}

async fn save(place: &Location, source: Source<'_>) -> Result<Summary, SnapshotError> {
    // A snapshot becomes visible only when it is complete and was checked.
    let part = place.part()?;
    let damaged = match source {
        Source::Endpoints(endpoints, credentials) => {
            download_any(endpoints, &credentials, part.path()).await?;
            None
        }
        Source::Stopped { data_dir, wal_dir } => {
            let is_complete = save_stopped(data_dir, wal_dir, part.path())?;
            Some(data_dir).filter(|_| !is_complete)
        }
    };
    let image = open(part.path(), place)?;
    image.check_digest()?;
    let summary = summarize(&image, place)?;
    if let Some(data_dir) = damaged.filter(|_| summary.keys == 0) {
        return Err(SnapshotError::NoKeys { path: data_dir.display().to_string() });
    }
    place.store(part, &summary, &mut Progress::callback("Uploaded")).await?;
    say(&format!(
        "Saved revision {} (keys: {}, size: {}) to {place}",
        summary.revision,
        summary.keys,
        size(summary.size_bytes)
    ))?;
    match damaged {
        Some(data_dir) => {
            let (place, path) = (place.to_string(), data_dir.display().to_string());
            Err(SnapshotError::Incomplete { place, path })
        }
        None => Ok(summary),
    }
}

/// Writes the keys of a stopped member to `path`, and prints what is missing. Returns whether nothing is.
fn save_stopped(
    data_dir: &Path,
    wal_dir: Option<&Path>,
    path: &Path,
) -> Result<bool, SnapshotError> {
    let mut salvaged = salvage(&(Arc::new(OsFs) as SharedFs), data_dir, wal_dir)?;
    let failed_read = |error: &dyn std::error::Error| SnapshotError::DataDir {
        path: data_dir.display().to_string(),
        reason: error.to_string(),
    };
    while salvaged.backup.measure().map_err(|error| failed_read(&error))?.is_none() {}
    let file = File::create(path).map_err(failed(&format!("create {}", path.display())))?;
    let (mut file, mut part) = (io::BufWriter::new(file), Vec::new());
    let written = || failed(&format!("write {}", path.display()));
    loop {
        let has_more = salvaged.backup.write(&mut part).map_err(|error| failed_read(&error))?;
        file.write_all(&part).map_err(written())?;
        part.clear();
        if !has_more {
            break;
        }
    }
    file.write_all(&salvaged.backup.digest()).map_err(written())?;
    file.into_inner()
        .map_err(io::Error::from)
        .and_then(|file| file.sync_all())
        .map_err(written())?;
    let lost_rows = salvaged.lost_rows();
    for (revision, key) in &lost_rows {
        let key =
            key.as_ref().map_or("an unknown key".into(), |key| key.escape_ascii().to_string());
        say(&format!("Revision {revision} of {key} cannot be read and is missing"))?;
    }
    if let Some(reason) = &salvaged.log_failure {
        say(&format!("Changes of the last seconds before a crash may be missing: {reason}"))?;
    }
    if salvaged.uncertain_entries > 0 {
        say(&format!(
            "The last {} changes are included, although they may not have been acknowledged",
            salvaged.uncertain_entries
        ))?;
    }
    Ok(lost_rows.is_empty() && salvaged.log_failure.is_none())
}

fn write_result(file: &str, summary: &Summary) -> Result<(), SnapshotError> {
    let Summary { revision, keys, size_bytes, .. } = *summary;
    let result = serde_json::json!({"revision": revision, "keys": keys, "size": size(size_bytes)});
    std::fs::write(file, result.to_string()).map_err(failed(&format!("write {file}")))
}

/// Saves a snapshot to a file, and replaces the file if there is one. Returns the version of the server.
///
/// # Errors
/// [`SnapshotError`], with a text for people. Then the old file is unchanged.
pub(crate) async fn save_file(
    path: &Path,
    endpoints: &str,
    credentials: &Credentials,
) -> Result<String, SnapshotError> {
    let part = LocalFile::part_of(path);
    let version = download_any(endpoints, credentials, part.path()).await?;
    open(part.path(), &Location::File(path.to_owned()))?.check_digest()?;
    part.replace(path)?;
    Ok(version)
}

/// Writes the snapshot of the first member that sends one to `path`. Returns the version of the server.
async fn download_any(
    endpoints: &str,
    credentials: &Credentials,
    path: &Path,
) -> Result<String, SnapshotError> {
    let mut failure = (String::new(), "no endpoint is given".to_owned());
    for endpoint in endpoints.split(',').map(str::trim).filter(|endpoint| !endpoint.is_empty()) {
        let file = File::create(path).map_err(failed(&format!("create {}", path.display())))?;
        match download(endpoint, credentials, file).await {
            Ok(version) => return Ok(version),
            Err(reason) => failure = (endpoint.to_owned(), reason),
        }
    }
    let (endpoint, reason) = failure;
    Err(SnapshotError::Endpoint { endpoint, reason })
}

/// Writes the snapshot of one member to `file`. Returns the version of the server.
async fn download(endpoint: &str, credentials: &Credentials, file: File) -> Result<String, String> {
    let text = |error: &dyn std::error::Error| root_cause(error);
    let connector =
        credentials.connector(endpoint)?.with(|options| options.connect_timeout(CONNECT_TIMEOUT));
    let refused = |status| credentials.explain(endpoint, &connector, &status);
    let channel = connector.connect().await?;
    // The token may have expired during the download from another member.
    credentials.expire();
    credentials.log_in(&channel).await.map_err(refused)?;
    let mut client = MaintenanceClient::with_interceptor(channel, credentials.clone());
    let mut messages = client.snapshot(SnapshotRequest {}).await.map_err(refused)?.into_inner();
    let mut file = io::BufWriter::new(file);
    let mut progress = Progress::new("Received");
    let (mut bytes, mut version) = (0, String::new());
    while let Some(message) =
        messages.message().await.map_err(|status| status.message().to_owned())?
    {
        file.write_all(&message.blob).map_err(|error| text(&error))?;
        bytes += message.blob.len() as u64;
        version = message.version;
        progress.report(bytes, bytes + message.remaining_bytes);
    }
    let file = file.into_inner().map_err(|error| text(&error))?;
    file.sync_all().map_err(|error| text(&error))?;
    Ok(version)
}

/// Returns the summary of a snapshot, and the storage version that it names.
pub(super) async fn inspect(place: &Location) -> Result<(Summary, String), SnapshotError> {
    let file = place.fetch(&mut Progress::callback("Downloaded")).await?;
    let image = open(file.path(), place)?;
    let (mut records, mut version) = (image.records("meta"), String::new());
    while let Some((key, value)) = records.next_record()? {
        if key == "storageVersion" {
            version = String::from_utf8_lossy(&value).into_owned();
        }
    }
    Ok((summarize(&image, place)?, version))
}

async fn status(place: &Location) -> Result<(), SnapshotError> {
    let (Summary { hash, revision, keys, size_bytes }, _) = inspect(place).await?;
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

async fn verify(place: &Location) -> Result<(), SnapshotError> {
    let file = place.fetch(&mut Progress::callback("Downloaded")).await?;
    let image = open(file.path(), place)?;
    image.check_digest()?;
    let summary = summarize(&image, place)?;
    say(&format!("{place} is complete: revision {}, {} keys", summary.revision, summary.keys))
}

async fn restore_member(place: &Location, args: &ArgMatches) -> Result<(), SnapshotError> {
    let config = super::config_of_stopped_member(args)?;
    let data_dir = config.member.data_dir.clone();
    let restored = restore_with(place, config, args).await?;
    say(&format!(
        "Restored revision {} ({} rows) to {}.\nStart the member with the same flags.",
        restored.revision,
        restored.rows,
        data_dir.display()
    ))
}

/// Creates the data directory of the member in `config`. `args` has the flags of [`restore_args`].
pub(super) async fn restore_with(
    place: &Location,
    mut config: Config,
    args: &ArgMatches,
) -> Result<Restored, SnapshotError> {
    find_members(&mut config).await?;
    let file = place.fetch(&mut Progress::callback("Downloaded")).await?;
    let image = open(file.path(), place)?;
    if !args.get_flag("skip-hash-check") {
        image.check_digest()?;
    }
    let setup = setup(&config, Arc::new(BulkFs)).map_err(failed("start"))?;
    let bump_revision = *args.get_one("bump-revision").expect("it has a default");
    let (mut progress, total) = (Progress::new("Restored"), image.bytes());
    let restored = restore(&setup, &image, RestoreOptions { bump_revision }, |bytes| {
        progress.report(bytes, total);
    })?;
    Ok(restored)
}

fn open(path: &Path, place: &Location) -> Result<Image, SnapshotError> {
    let file = open_read_only(path).map_err(failed(&format!("open {place}")))?;
    Ok(Image::open(file, &PathBuf::from(place.to_string()))?)
}

/// Reads all records, and decodes each row.
fn summarize(image: &Image, place: &Location) -> Result<Summary, SnapshotError> {
    let mut summary = Summary { size_bytes: image.bytes(), ..Summary::default() };
    let damaged =
        |key: &Bytes| SnapshotError::Row { path: place.to_string(), key: format!("{key:?}") };
    // Hashes take less memory than keys. A collision only makes the number of keys wrong by one.
    let mut live_keys = HashSet::new();
    for bucket in image.buckets() {
        summary.hash = crc32c::crc32c_append(summary.hash, bucket);
        let name = String::from_utf8_lossy(bucket);
        let mut records = image.records(&name);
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

/// Reports progress to a person. Without a terminal it prints nothing.
struct Progress {
    verb: &'static str,
    reported: Instant,
    is_shown: bool,
}

impl Progress {
    fn new(verb: &'static str) -> Self {
        Self { verb, reported: Instant::now(), is_shown: false }
    }

    fn callback(verb: &'static str) -> impl FnMut(u64, u64) {
        let mut progress = Self::new(verb);
        move |bytes, total_bytes| progress.report(bytes, total_bytes)
    }

    fn report(&mut self, bytes: u64, total_bytes: u64) {
        if self.reported.elapsed() < PROGRESS_INTERVAL || !io::stderr().is_terminal() {
            return;
        }
        (self.reported, self.is_shown) = (Instant::now(), true);
        let (done, total) = (size(bytes), size(total_bytes));
        // Progress is worth no error.
        let _ = write!(io::stderr(), "\r{} {done} of {total}   ", self.verb);
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.is_shown {
            let _ = write!(io::stderr(), "\r{:40}\r", "");
        }
    }
}

/// Returns a size like `1.2 GB`, as etcd's tools print it.
pub(crate) fn size(bytes: u64) -> String {
    let units = ["kB", "MB", "GB", "TB"];
    let mut size = bytes as f64;
    let mut unit = "B";
    for larger in units {
        if size < 1000.0 {
            break;
        }
        (size, unit) = (size / 1000.0, larger);
    }
    // First to a tenth, and then to a whole number.
    let size = (size * 10.0 + 0.5).floor() / 10.0;
    if size < 10.0 && unit != "B" {
        format!("{size:.1} {unit}")
    } else {
        format!("{size:.0} {unit}")
    }
}

fn say(text: &str) -> Result<(), SnapshotError> {
    writeln!(io::stdout(), "{text}").map_err(failed("write to standard output"))
}

fn failed(action: &str) -> impl FnOnce(io::Error) -> SnapshotError + use<> {
    let action = action.to_owned();
    move |error| SnapshotError::Io { action, error }
}
