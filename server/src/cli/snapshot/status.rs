//! `quorate snapshot status` and `verify`, which take either a snapshot or an archive.

use std::io::{self, IsTerminal as _};

use clap::Args;
use clap::builder::StringValueParser;
use quorate_backup::archive::Archive;
use quorate_backup::commands::error::{SnapshotError, failed};
use quorate_backup::commands::snapshots::{self, open, summarize};
use quorate_backup::encryption::Keyring;
use quorate_backup::location::{LocalFile, Location, Summary};
use quorate_base::text::size;
use quorate_proto::jobs::Fault;

use super::archive;
use super::invocation::{BACKUP_HELP, Invocation};
use super::terminal::{Terminal, say};
use crate::cli::common::failure::Failure;
use crate::cli::common::flags::{ArgForms as _, Sourced, WithSource};
use crate::cli::common::output::Output;
use crate::cli::common::status::Status;

/// Shows revision, keys and size of a snapshot, or the ranges of an archive
#[derive(Args)]
#[group(skip)]
#[command(after_help = "Example:\n  quorate snapshot status s3://bucket/archive")]
pub(super) struct StatusArgs {
    #[arg(value_name = "SNAPSHOT", help = BACKUP_HELP)]
    pub(super) place: String,
    /// Output format: simple, json, fields or table
    #[arg(long, short, text("simple"), value_name = "FORMAT")]
    #[arg(value_parser = WithSource(StringValueParser::new()))]
    write_out: Sourced<String>,
}

/// Reads a whole snapshot or archive, and checks every row
#[derive(Args)]
#[group(skip)]
#[command(after_help = "Example:\n  quorate snapshot verify saved.db")]
pub(super) struct VerifyArgs {
    #[arg(value_name = "SNAPSHOT", help = BACKUP_HELP)]
    pub(super) place: String,
}

pub(super) async fn run(
    Invocation { place, keyring, job, .. }: &Invocation<'_>,
    StatusArgs { write_out, .. }: &StatusArgs,
) -> Result<(), SnapshotError> {
    let shown = match Archive::find(place, keyring.clone()).await {
        Some(archive) => archive::status(&archive, &write_out.value).await,
        None if write_out.typed.is_some() => status_as(&write_out.value, place, keyring).await,
        None => status(place, keyring).await,
    };
    match shown {
        Err(error) if job.checks_target && error.fault() == Fault::MissingSnapshot => {
            say("The target is reachable.")
        }
        shown => shown,
    }
}

pub(super) async fn verify(
    Invocation { place, keyring, .. }: &Invocation<'_>,
) -> Result<(), SnapshotError> {
    match Archive::find(place, keyring.clone()).await {
        Some(archive) => archive::verify(&archive).await,
        None => snapshots::verify(&Terminal, place, keyring)
            .await
            .map(drop)
            .map_err(SnapshotError::or_defects),
    }
}

/// Returns the summary of a snapshot, and the storage version that it names.
pub(in crate::cli) async fn inspect(
    place: &Location,
    keyring: &Keyring,
) -> Result<(Summary, String), SnapshotError> {
    let file = fetch(place, keyring).await?;
    let image = open(file.path(), place)?;
    let mut records = image.records("meta");
    let mut version = String::new();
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
    let output = Output::named(format).and_then(Output::check::<Status>).map_err(unprinted)?;
    let status = inspect(place, keyring).await;
    let status =
        status.map_err(|error| SnapshotError::During { action: ACTION, error: error.into() });
    let (summary, version) = status?;
    output.print(&Status { summary, version: Some(version) }).map_err(unprinted)
}

/// Returns the plaintext of a snapshot as a file on this machine.
pub(in crate::cli) async fn fetch(
    place: &Location,
    keyring: &Keyring,
) -> Result<LocalFile, SnapshotError> {
    snapshots::fetch(&Terminal, place, keyring).await
}
