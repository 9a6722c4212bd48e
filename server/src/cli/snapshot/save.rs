//! The flags of `quorate snapshot save` and `delete`, and the save of `ctl`, which may replace its file.

use std::io;
use std::path::{Path, PathBuf};

use clap::Args;
use quorate_backup::archive::{Linking, find_linking, is_inner_base};
use quorate_backup::commands::delete::{self, ArchiveChoice, DeleteRequest};
use quorate_backup::commands::error::{SnapshotError, failed};
use quorate_backup::commands::save::{self, BumpHasher, SaveRequest, SaveSource};
use quorate_backup::commands::snapshots::{Draft, PRIVATE_MODE, check, mark, open};
use quorate_backup::commands::{Origin, RunningCluster as _};
use quorate_backup::encryption::Keyring;
use quorate_backup::location::{LocalFile, Location, Manifest, Provenance, Summary};
use quorate_proto::jobs::{BumpHashes, Report, WarningKind};
use quorate_storage::backup::{EtcdVersion, Image};

use super::download::Endpoints;
use super::invocation::{ConnectionFlags, Invocation, SNAPSHOT_HELP};
use super::plaintext::{self, Guard};
use super::report::write_result;
use super::terminal::{Terminal, warn};
use super::{archive, convert, keys};
use crate::cli::common::flags::ArgForms as _;
use crate::rehearsal::bump_hashes;

/// The mode in a backup Job, because a restore Job may have another UID. Access to the PVC protects the file.
const SHARED_MODE: u32 = 0o644;
/// Ends the name of a snapshot that `ctl` keeps, instead of replacing it by a snapshot without a quorum.
const KEPT_SUFFIX: &str = ".previous";
const KEPT_MAX: usize = 1000;
const OTHER_NAME: &str = "give another name, or first remove it with `quorate snapshot delete`";
const STALE_HELP: &str =
    "Exit with 0 instead of 3 if no quorum confirms that the snapshot is current";

/// Saves the keys and leases of a running cluster
#[derive(Args)]
#[group(skip)]
#[command(
    after_help = "Example:\n  quorate snapshot save saved.db --endpoints http://10.0.0.1:2379"
)]
pub(super) struct SaveArgs {
    /// A new file, or a URL like s3://bucket/name (also gs:// and az://)
    #[arg(value_name = "SNAPSHOT")]
    pub(super) place: String,
    /// Also write revision, keys and size to this file, as JSON
    #[arg(long, value_name = "FILE")]
    pub(super) result: Option<String>,
    /// Also record the snapshot as a base of this archive, and merge old chunks
    #[arg(long, conflicts_with = "data_dir")]
    archive: Option<String>,
    #[arg(long, value_name = "VERSION", value_parser = str::parse::<EtcdVersion>)]
    #[arg(help = convert::VERSION_HELP, conflicts_with = "archive")]
    etcd_version: Option<EtcdVersion>,
    #[arg(long, switch(), help = STALE_HELP)]
    accept_stale: bool,
    #[command(flatten)]
    connection: ConnectionFlags,
    /// Save the readable keys of a stopped member, whose files may be corrupt
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// The directory of its WAL
    #[arg(long, value_name = "DIR", requires = "data_dir")]
    wal_dir: Option<PathBuf>,
}

/// Deletes a snapshot in an object store, or a file
#[derive(Args)]
#[group(skip)]
#[command(
    after_help = "Example:\n  quorate snapshot delete s3://bucket/saved/monday.db --archive s3://bucket/archive"
)]
pub(super) struct DeleteArgs {
    #[arg(value_name = "SNAPSHOT", help = SNAPSHOT_HELP)]
    pub(super) place: String,
    /// The snapshot's archive, if the command cannot find it; `none` skips all checks
    #[arg(long)]
    archive: Option<String>,
    /// Also write any warning to this file, as JSON
    #[arg(long, value_name = "FILE")]
    pub(super) result: Option<String>,
}

/// The flags of `ctl snapshot save`.
#[derive(Args)]
#[group(skip)]
pub(in crate::cli) struct SaveFileFlags {
    #[arg(long, switch(), help = STALE_HELP)]
    accept_stale: bool,
    #[arg(long, optional_switch(), help = plaintext::ENCRYPT_HELP)]
    encrypt: Option<bool>,
}

pub(super) async fn run(
    Invocation { place, keyring, guard, job }: &Invocation<'_>,
    args: &SaveArgs,
    report: &mut Report,
) -> Result<(), SnapshotError> {
    let login;
    let endpoints;
    let source = if let Some(data_dir) = &args.data_dir {
        // The flags for a connection have no effect, but one of them may be meant to encrypt.
        let unused = args.connection.login.credentials();
        unused.map_or(Ok(()), |unused| keys::refuse_in_tls_flags(&unused, ""))?;
        SaveSource::Stopped { data_dir, wal_dir: args.wal_dir.as_deref() }
    } else {
        login = args.connection.credentials()?;
        let urls = &args.connection.endpoints;
        endpoints = Endpoints { urls, credentials: &login, time_limit: None };
        SaveSource::Running(&endpoints)
    };
    let archive = archive::of_flag(args.archive.as_deref(), place, keyring)?;
    if let Some(guard) = guard {
        guard.check(place).await?;
    }
    let request = SaveRequest {
        source,
        place,
        archive: archive.as_ref(),
        keyring,
        mode: if job.is_readable_by_all { SHARED_MODE } else { PRIVATE_MODE },
        etcd_version: args.etcd_version,
        owner: job.owner()?,
        lineage: &job.lineage,
        signs: job.signs,
        bump_hasher: job.hashes_bump.then_some(hash_bump as BumpHasher),
    };
    save::save(&Terminal, &request, report).await?;
    write_result(job, report)?;

    // A stale snapshot stays, because it may be the last copy. But a scheduler sees only the exit code, and must not
    // count it as a backup. No quorum can confirm the files of a stopped member, so their user has asked for such a copy.
    let accepts_stale = args.accept_stale || args.data_dir.is_some();
    if report.warns_of(WarningKind::PossiblyStale) && !accepts_stale && job.refuses_stale() {
        let has_flags = !job.signs.is_job();
        return Err(SnapshotError::Stale { place: place.to_string(), has_flags });
    }
    Ok(())
}

pub(super) async fn delete(
    Invocation { place, keyring, job, .. }: &Invocation<'_>,
    args: &DeleteArgs,
    report: &mut Report,
) -> Result<(), SnapshotError> {
    let is_ignored = args.archive.as_deref() == Some("none");
    let named =
        if is_ignored { None } else { archive::of_flag(args.archive.as_deref(), place, keyring)? };
    let archive = match &named {
        Some(archive) => ArchiveChoice::Named(archive),
        None if is_ignored => ArchiveChoice::Ignored,
        None => ArchiveChoice::Unnamed,
    };
    let request =
        DeleteRequest { place, archive, keyring, signs: job.signs, has_owner: job.has_owner() };
    delete::delete(&Terminal, &request, report).await?;
    write_result(job, report)
}

fn hash_bump(image: &Image) -> Result<Option<BumpHashes>, SnapshotError> {
    let pair = bump_hashes(image).map_err(io::Error::other).map_err(failed("hash the snapshot"))?;
    Ok(pair.map(|pair| BumpHashes { etcd: pair.etcd, quorate: pair.quorate }))
}

/// Saves a snapshot to a file, and replaces the file if there is one. Returns the version of the server.
///
/// A key in the environment encrypts the file. After any error but [`SnapshotError::Stale`], the old file is unchanged.
pub(in crate::cli) async fn save_file(
    path: &Path,
    endpoints: &Endpoints<'_>,
    args: &SaveFileFlags,
) -> Result<String, SnapshotError> {
    Location::check_local(path)?;
    let keyring = keys::of_variable()?;
    keys::refuse_in_tls_flags(endpoints.credentials, endpoints.urls)?;
    let place = Location::File(path.to_owned());
    let guard = Guard::Ctl.unless_needless(args.encrypt, &keyring);
    plaintext::check_key(args.encrypt, &keyring, guard)?;
    if let Some(guard) = guard {
        guard.check(&place).await?;
    }
    if path.is_file() {
        refuse_base(&place, &keyring).await?;
    }
    let draft = Draft::new(LocalFile::part_of(path, PRIVATE_MODE)?, &keyring)?;
    let Origin { version, staleness, matched_digest, .. } =
        endpoints.download(draft.plaintext()).await?;
    let image = open(draft.plaintext().path(), &place)?.downloaded_with(matched_digest);
    let mut manifest = Manifest {
        summary: Summary::default(),
        may_be_stale: staleness.is_some(),
        is_lossy: false,
        provenance: Provenance::default(),
    };
    // Only a mark needs the summary.
    match staleness {
        Some(_) => manifest.summary = check(&image, &place)?,
        None => image.check_digest()?,
    }
    let part = draft.finish()?;
    if let Some(text) = &staleness {
        warn(text);
        keep_former(path, &manifest)?;
    }
    part.replace(path)?;
    mark(&Terminal, path, &manifest, &mut Report::default());
    if manifest.may_be_stale && !args.accept_stale {
        return Err(SnapshotError::Stale { place: place.to_string(), has_flags: true });
    }
    Ok(version)
}

/// Fails if an archive links the file that a save would replace, because the archive may have no other base.
///
/// A backup must not fail for an unreadable neighbour, so only a link that was read counts.
async fn refuse_base(place: &Location, keyring: &Keyring) -> Result<(), SnapshotError> {
    let refused =
        |reason: String| Err(failed(&format!("replace {place}"))(io::Error::other(reason)));
    if is_inner_base(place) {
        return refused("it is a base inside an archive; give another name".to_owned());
    }
    let archives = match find_linking(place, keyring).await {
        Ok(Linking::Found(archives)) => archives,
        Ok(Linking::Unmounted(archive)) => {
            return refused(format!(
                "it was saved as a base of the archive {archive}; {OTHER_NAME}"
            ));
        }
        Err(_) => return Ok(()),
    };
    for archive in archives {
        if let Ok(Some(_)) = archive.link_to(place).await {
            return refused(format!("it is a base of the archive {archive}; {OTHER_NAME}"));
        }
    }
    Ok(())
}

/// Moves the snapshot at `path` to a free name, because it may have later writes than the one with `manifest`.
fn keep_former(path: &Path, manifest: &Manifest) -> Result<(), SnapshotError> {
    let has_content = path.metadata().is_ok_and(|file| file.is_file() && file.len() > 0);
    if !has_content || manifest.supersedes(path) {
        return Ok(());
    }
    let names = (1..=KEPT_MAX).map(|number| {
        let mut name = path.to_owned().into_os_string();
        name.push(format!("{KEPT_SUFFIX}-{number}"));
        PathBuf::from(name)
    });
    let free = names.into_iter().find(|name| name.symlink_metadata().is_err());
    let kept = free.ok_or_else(|| io::Error::other("delete its older copies")).and_then(|name| {
        // With a link, `path` exists at all times.
        std::fs::hard_link(path, &name).or_else(|_| std::fs::rename(path, &name)).map(|()| name)
    });
    let kept = kept.map_err(failed(&format!("keep {}", path.display())))?;
    warn(&format!("the former {} may be newer, and stays as {}", path.display(), kept.display()));
    Ok(())
}
