//! `quorate snapshot last-entry`: tells which stopped member of a cluster has the newest log.

use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use quorate_backup::commands::error::SnapshotError;
use quorate_backup::commands::retry;
use quorate_backup::last_entry;
use quorate_storage::fs::SharedFs;
use quorate_storage::os_fs::OsFs;

use super::job::JobSettings;
use super::report;
use super::terminal::{Terminal, say};

/// Prints the cluster ID of a stopped member, and term and index of its last Raft entry
#[derive(Args)]
#[group(skip)]
#[command(after_help = "Example:\n  quorate snapshot last-entry --data-dir /var/lib/quorate")]
pub(super) struct LastEntryArgs {
    /// The directory of the member
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// The directory of its WAL
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    /// Also write the line to this file
    #[arg(long, value_name = "FILE")]
    pub(super) result: Option<PathBuf>,
}

pub(super) async fn run(args: &LastEntryArgs, job: &JobSettings) -> Result<(), SnapshotError> {
    let fs: SharedFs = Arc::new(OsFs);
    // The Job of this command asks for no report, which would replace the result.
    let is_job = job.signs.has_result_for_kubernetes;
    let (cluster, position) = retry::when_unlocked(&Terminal, is_job, || {
        last_entry(&fs, &args.data_dir, args.wal_dir.as_deref())
    })
    .await?;
    let line = format!("{cluster:x} {} {}", position.term, position.index);
    report::write_unless_reported(job, &line)?;
    say(&line)
}
