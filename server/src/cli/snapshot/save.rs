//! `quorate snapshot save`: saves a running cluster, or the files of a stopped member.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::ArgMatches;

use super::progress::Progress;
use super::{
    SnapshotError, archive, credentials, failed, keyring, keys, open, say, summarize, write_result,
};
use crate::backup::archive::{Archive, ArchiveError, BaseName, Identity, Link, TimelineId, random};
use crate::backup::encryption::Keyring;
use crate::backup::location::{LocalFile, Location, Summary};
use crate::backup::salvage;
use crate::client::{Credentials, Member, split_endpoints};
use crate::storage::fs::SharedFs;
use crate::storage::os_fs::OsFs;
use crate::text::size;

/// A snapshot has all values and password hashes, so only its owner may read it, as in etcd.
const PRIVATE_MODE: u32 = 0o600;
/// The mode in a backup Job, because a restore Job may have another UID. Access to the PVC protects the file.
const SHARED_MODE: u32 = 0o644;
/// The operator sets this variable to `true` in backup Jobs with a PVC.
const SHARED_VARIABLE: &str = "SNAPSHOT_READABLE_BY_ALL";
/// The operator sets this variable to `true` in backup Jobs with an archive, whose attempts share one file name.
const RETRY_VARIABLE: &str = "SNAPSHOT_ACCEPT_LINKED";
/// The operator of release 0.2 sets no such variable, but only its Jobs have this `--result`.
const JOB_RESULT: &str = "/dev/termination-log";

/// Facts about a downloaded snapshot that its file lacks.
struct Origin {
    version: String,
    time_ms: i64,
    /// The ID of the cluster, or 0 if the caller did not need it.
    cluster: u64,
}

/// The member of which a snapshot is saved.
enum Source<'a> {
    Endpoints(&'a str, Credentials),
    Stopped { data_dir: &'a Path, wal_dir: Option<&'a Path> },
}

pub(super) async fn run(place: &Location, args: &ArgMatches) -> Result<(), SnapshotError> {
    let endpoints: &String = args.get_one("endpoints").expect("it has a default");
    let folder = |name| args.get_one::<PathBuf>(name).map(PathBuf::as_path);
    let source = match folder("data-dir") {
        Some(data_dir) => Source::Stopped { data_dir, wal_dir: folder("wal-dir") },
        None => Source::Endpoints(endpoints, credentials(args)?),
    };
    let archive = archive::of_flag(args, place)?;
    let result = args.get_one::<String>("result");
    let is_shared = match std::env::var_os(SHARED_VARIABLE) {
        Some(value) => value == "true",
        None => result.is_some_and(|file| file == JOB_RESULT),
    };
    let mode = if is_shared { SHARED_MODE } else { PRIVATE_MODE };
    let keyring = keyring(args)?;
    let mut warnings = Vec::new();
    let summary = if is_saved_already(place, archive.as_ref()).await {
        // The merge may be what killed the last attempt.
        warnings
            .push("an earlier attempt has saved the snapshot, and ended while merging".to_owned());
        super::verify(place, &keyring).await?
    } else {
        let summary = save(place, source, archive.as_ref(), &keyring, mode).await?;
        // The snapshot is safe now, so a failed merge must not fail the backup.
        if let Some(archive) = &archive {
            warnings = archive::merge_after_save(archive).await;
        }
        summary
    };
    let Summary { revision, keys, size_bytes, .. } = summary;
    let result = serde_json::json!({"revision": revision, "keys": keys, "size": size(size_bytes)});
    write_result(args, result, &warnings)
}

/// Whether this is the retry of a Job whose snapshot is stored and linked. A failed reading leaves that to the save.
async fn is_saved_already(place: &Location, archive: Option<&Archive>) -> bool {
    let is_job = std::env::var_os(RETRY_VARIABLE).is_some_and(|value| value == "true");
    let Some(archive) = archive.filter(|_| is_job) else { return false };
    archive.has_snapshot(place).await.unwrap_or(false)
}

async fn save(
    place: &Location,
    source: Source<'_>,
    archive: Option<&Archive>,
    keyring: &Keyring,
    mode: u32,
) -> Result<Summary, SnapshotError> {
    // The snapshot ranks above all that the archive has before the snapshot begins.
    let highest = match archive {
        Some(archive) => match archive.highest().await {
            Err(error @ ArchiveError::Encryption(_)) => {
                return Err(archive::failed("use", archive)(error));
            }
            // After any other failure, the snapshot is still worth saving.
            highest => highest,
        },
        None => Ok(None),
    };
    // A snapshot becomes visible only when it is complete and was checked.
    let draft = Draft::create(place.part()?, keyring, mode)?;
    let (origin, damaged) = match source {
        Source::Endpoints(endpoints, credentials) => {
            let origin = download_any(endpoints, &credentials, draft.path(), archive.is_some());
            (Some(origin.await?), None)
        }
        Source::Stopped { data_dir, wal_dir } => {
            let is_complete = save_stopped(data_dir, wal_dir, draft.path())?;
            (None, Some(data_dir).filter(|_| !is_complete))
        }
    };
    let image = open(draft.path(), place)?;
    // Both read the whole file. Side by side, they share the pages of a file that exceeds the page cache.
    let summary = std::thread::scope(|scope| {
        let summary = scope.spawn(|| summarize(&image, place));
        image.check_digest()?;
        summary.join().expect("a summary does not panic")
    })?;
    if let Some(data_dir) = damaged.filter(|_| summary.keys == 0) {
        return Err(SnapshotError::NoKeys { path: data_dir.display().to_string() });
    }
    let part = draft.finish()?;
    let mut base = None;
    if let Some((archive, Origin { time_ms, cluster, .. })) = archive.zip(origin) {
        let identity = Identity::of(&image)?;
        let name = highest.map(|highest| {
            let timeline = TimelineId::above(highest, time_ms, random());
            BaseName { time_ms, identity, cluster, timeline, is_saved: true, may_be_stale: false }
        });
        let relative = archive.relative(place).map_err(archive::failed("use", archive))?;
        base = Some((archive, name, Link::new(relative, &image, part.path())?));
    }
    place.store(part, &summary, &mut Progress::callback("Uploaded")).await?;
    say(&format!(
        "Saved revision {} (keys: {}, size: {}) to {place}",
        summary.revision,
        summary.keys,
        size(summary.size_bytes)
    ))?;
    if let Some((archive, name, link)) = base {
        let recorded = async { archive.add_link(&name?, &link).await };
        recorded.await.map_err(archive::failed("record the saved snapshot in", archive))?;
    }
    match damaged {
        Some(data_dir) => {
            let (place, path) = (place.to_string(), data_dir.display().to_string());
            Err(SnapshotError::Incomplete { place, path })
        }
        None => Ok(summary),
    }
}

/// A snapshot that is being written and checked. With a key, the target never gets any plaintext.
struct Draft<'a> {
    /// The file that will be stored.
    part: LocalFile,
    /// With a key, the plaintext. This file has no name, so not even a crash leaves it behind.
    plain: Option<LocalFile>,
    keyring: &'a Keyring,
}

impl<'a> Draft<'a> {
    /// Creates `part` with its mode, which later writers keep.
    fn create(part: LocalFile, keyring: &'a Keyring, mode: u32) -> Result<Self, SnapshotError> {
        part.create(mode).map_err(failed(&format!("create {}", part.path().display())))?;
        let plain = if keyring.is_empty() { None } else { Some(LocalFile::unnamed()?) };
        Ok(Self { part, plain, keyring })
    }

    /// Returns the file for the plaintext.
    fn path(&self) -> &Path {
        self.plain.as_ref().unwrap_or(&self.part).path()
    }

    /// Returns the file to store.
    fn finish(self) -> Result<LocalFile, SnapshotError> {
        if let Some(plain) = &self.plain {
            let encrypted = File::create(self.part.path()).and_then(|file| {
                self.keyring.encrypt_file(plain.path(), &file)?;
                file.sync_all()
            });
            encrypted.map_err(failed(&format!("write {}", self.part.path().display())))?;
        }
        Ok(self.part)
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

/// Saves a snapshot to a file, and replaces the file if there is one. Returns the version of the server.
///
/// A key in the environment encrypts the file.
///
/// # Errors
/// [`SnapshotError`], with a text for people. Then the old file is unchanged.
pub(crate) async fn save_file(
    path: &Path,
    endpoints: &str,
    credentials: &Credentials,
) -> Result<String, SnapshotError> {
    let keyring = keys::of_variable()?;
    let draft = Draft::create(LocalFile::part_of(path), &keyring, PRIVATE_MODE)?;
    let Origin { version, .. } = download_any(endpoints, credentials, draft.path(), false).await?;
    open(draft.path(), &Location::File(path.to_owned()))?.check_digest()?;
    draft.finish()?.replace(path)?;
    Ok(version)
}

/// Writes the snapshot of the first member that sends one to `path`.
async fn download_any(
    endpoints: &str,
    credentials: &Credentials,
    path: &Path,
    needs_cluster: bool,
) -> Result<Origin, SnapshotError> {
    let mut failure = (String::new(), "no endpoint is given".to_owned());
    for endpoint in split_endpoints(endpoints) {
        let file = File::create(path).map_err(failed(&format!("create {}", path.display())))?;
        match download(endpoint, credentials, &file, needs_cluster).await {
            Ok(origin) => return Ok(origin),
            Err(reason) => failure = (endpoint.to_owned(), reason),
        }
    }
    let (endpoint, reason) = failure;
    Err(SnapshotError::Endpoint { endpoint, reason })
}

async fn download(
    endpoint: &str,
    credentials: &Credentials,
    file: &File,
    needs_cluster: bool,
) -> Result<Origin, String> {
    let member = Member::connect(endpoint, credentials, |connector| connector).await?;
    let cluster = if needs_cluster { member.cluster_id().await? } else { 0 };
    let (version, time_ms) = member.snapshot(file, &mut Progress::callback("Received")).await?;
    file.sync_all().map_err(|error| error.to_string())?;
    Ok(Origin { version, time_ms, cluster })
}
