//! `quorate snapshot last-entry`: tells which stopped member of a cluster has the newest log.

use std::path::PathBuf;
use std::sync::Arc;

use clap::{Arg, ArgMatches, Command};

use super::job::JobSettings;
use super::report;
use super::terminal::{Terminal, say};
use crate::storage::fs::SharedFs;
use crate::storage::os_fs::OsFs;
use crate::tools::backup::commands::error::SnapshotError;
use crate::tools::backup::commands::retry;
use crate::tools::backup::last_entry;

pub(super) const NAME: &str = "last-entry";

pub(super) fn command() -> Command {
    let path = |name: &'static str, kind| {
        Arg::new(name).long(name).value_name(kind).value_parser(clap::value_parser!(PathBuf))
    };
    Command::new(NAME)
        .about(
            "Prints the cluster ID of a stopped member, and term and index of its last Raft entry",
        )
        .after_help("Example:\n  quorate snapshot last-entry --data-dir /var/lib/quorate")
        .arg(path("data-dir", "DIR").required(true).help("The directory of the member"))
        .arg(path("wal-dir", "DIR").help("The directory of its WAL"))
        .arg(path("result", "FILE").help("Also write the line to this file"))
}

pub(super) async fn run(args: &ArgMatches, job: &JobSettings) -> Result<(), SnapshotError> {
    let path = |name| args.get_one::<PathBuf>(name).map(PathBuf::as_path);
    let data_dir = path("data-dir").expect("clap requires it");
    let fs: SharedFs = Arc::new(OsFs);
    // The Job of this command asks for no report, which would replace the result.
    let is_job = job.signs.has_result_for_kubernetes;
    let (cluster, position) =
        retry::when_unlocked(&Terminal, is_job, || last_entry(&fs, data_dir, path("wal-dir")))
            .await?;
    let line = format!("{cluster:x} {} {}", position.term, position.index);
    report::write_unless_reported(job, &line)?;
    say(&line)
}
