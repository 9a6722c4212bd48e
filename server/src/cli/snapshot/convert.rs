//! `quorate snapshot convert` and `save --etcd-version`: snapshots for the way back to etcd.

use clap::Args;
use quorate_backup::commands::error::SnapshotError;
use quorate_backup::commands::snapshots::{
    Draft, PRIVATE_MODE, check, convert, fetch_marked, mark, open, say_next_step, warn_of_marks,
};
use quorate_backup::location::{Location, Manifest, Marks, Provenance, Retries};
use quorate_proto::jobs::Report;
use quorate_storage::backup::EtcdVersion;

use super::invocation::{Invocation, SNAPSHOT_HELP};
use super::terminal::{Progress, Terminal, say};
use crate::cli::common::flags::ArgForms as _;

pub(super) const VERSION_HELP: &str =
    "Write the snapshot for this version of etcd: 3.5, 3.6 or 3.7";

/// Copies a snapshot into the format of a version of etcd
#[derive(Args)]
#[group(skip)]
#[command(
    after_help = "Example:\n  quorate snapshot convert saved.db for-etcd.db --etcd-version 3.5"
)]
pub(super) struct ConvertArgs {
    #[arg(value_name = "SNAPSHOT", help = SNAPSHOT_HELP)]
    pub(super) place: String,
    /// A new file, or a URL
    #[arg(value_name = "COPY")]
    target: String,
    #[arg(long, value_name = "VERSION", value_parser = str::parse::<EtcdVersion>)]
    #[arg(help = VERSION_HELP)]
    etcd_version: EtcdVersion,
    /// Accept a copy of a database file, which has no digest at its end
    #[arg(long, switch())]
    skip_hash_check: bool,
}

pub(super) async fn run(
    Invocation { place: source, keyring, guard, .. }: &Invocation<'_>,
    args: &ConvertArgs,
) -> Result<(), SnapshotError> {
    let target = Location::parse(&args.target)?;
    let version = args.etcd_version;
    if let Some(guard) = guard {
        guard.check(&target).await?;
    }
    let draft = Draft::new(target.part(PRIVATE_MODE)?, keyring)?;

    let (file, marks) = fetch_marked(&Terminal, source, keyring).await?;
    let image = open(file.path(), source)?;
    // The new digest must not vouch for corrupt bytes.
    if !args.skip_hash_check {
        image.check_digest()?;
    }
    convert(&image, source, version, draft.plaintext())?;

    let summary = check(&open(draft.plaintext().path(), &target)?, &target)?;
    warn_of_marks(&Terminal, source, marks);
    let Marks { may_be_stale, is_lossy } = marks;
    let manifest = Manifest { summary, may_be_stale, is_lossy, provenance: Provenance::default() };
    target
        .store(draft.finish()?, &manifest, Retries::Unrecorded, &mut Progress::callback("Uploaded"))
        .await?;
    if let Location::File(path) = &target {
        mark(&Terminal, path, &manifest, &mut Report::default());
    }
    say(&format!("Converted revision {} (keys: {}) to {target}", summary.revision, summary.keys))?;
    say_next_step(&Terminal, version, keyring)
}
