//! `quorate snapshot`: saves the keys of a cluster to a file or an object store, and makes a new cluster from them.
//!
//! A snapshot is the file that `etcdctl snapshot save` writes: a bbolt database with its SHA-256 at the end. So
//! etcd and its tools read the snapshots of this program, and this program reads theirs. An *archive* is a
//! continuous backup, which `follow` writes. With a key, the stored file is that snapshot in the format of age.
//!
//! This folder turns flags and variables into typed requests, and prints. `quorate_backup::commands` does the work of
//! `save`, `restore`, `resume` and `delete`.

mod archive;
mod bursts;
mod convert;
mod download;
mod follow;
mod history;
mod invocation;
mod job;
pub(super) mod keys;
mod last_entry;
mod list;
mod parent;
mod plaintext;
mod report;
mod restore;
mod save;
mod status;
mod terminal;
mod usage;

use std::io::{self, Write as _};
use std::path::Path;
use std::process::ExitCode;

use clap::{Args, Subcommand};
use quorate_proto::jobs::Report;
use tokio::runtime::Builder;

pub(super) use self::download::Endpoints;
use self::invocation::Invocation;
use self::job::JobSettings;
use self::keys::KeyFile;
pub(super) use self::parent::backups_below;
use self::plaintext::Guard;
pub use self::restore::announce_refused;
pub(super) use self::restore::{RestoreFlags, announce, restore_with};
pub(super) use self::save::{SaveFileFlags, save_file};
pub(super) use self::status::{fetch, inspect};
use quorate_backup::commands::error::{SnapshotError, failed};
use quorate_backup::location::Location;

use super::common::flags::ArgForms as _;

/// Saves the keys of a cluster, and makes a new cluster from them
#[derive(Args)]
#[group(skip)]
pub struct SnapshotArgs {
    #[arg(long, value_name = "FILE", help = keys::HELP, global = true)]
    backup_key_file: Option<KeyFile>,
    #[arg(long, optional_switch(), help = plaintext::ENCRYPT_HELP, global = true)]
    encrypt: Option<bool>,
    #[command(subcommand)]
    command: SnapshotCommand,
}

#[derive(Subcommand)]
enum SnapshotCommand {
    Save(save::SaveArgs),
    Convert(convert::ConvertArgs),
    Follow(follow::FollowArgs),
    Delete(save::DeleteArgs),
    History(history::HistoryArgs),
    Merge(archive::MergeArgs),
    Status(status::StatusArgs),
    Usage(usage::UsageArgs),
    Verify(status::VerifyArgs),
    Restore(restore::RestoreArgs),
    List(list::ListArgs),
    Resume(restore::ResumeArgs),
    LastEntry(last_entry::LastEntryArgs),
}

impl SnapshotCommand {
    /// Returns the value of `--result`, if the command has that flag.
    fn result_file(&self) -> Option<&Path> {
        match self {
            Self::Save(args) => args.result.as_deref().map(Path::new),
            Self::Delete(args) => args.result.as_deref().map(Path::new),
            Self::LastEntry(args) => args.result.as_deref(),
            _ => None,
        }
    }

    fn writes_backup(&self) -> bool {
        matches!(self, Self::Save(_) | Self::Follow(_) | Self::Convert(_))
    }
}

/// Runs `quorate snapshot ...`. If `SNAPSHOT_REPORT` names a file, also writes a [`Report`] to that file.
pub fn run(args: &SnapshotArgs) -> ExitCode {
    let job = JobSettings::read(args.command.result_file());
    let mut report = Report::default();
    let result = dispatch(args, &job, &mut report);
    report::finish(&job, report, result.as_ref().err());
    let Err(error) = result else { return ExitCode::SUCCESS };
    // `eprintln!` would panic if stderr is closed.
    let _ = writeln!(io::stderr(), "error: {error}");
    ExitCode::from(error.exit_code())
}

fn dispatch(
    all: &SnapshotArgs,
    job: &JobSettings,
    report: &mut Report,
) -> Result<(), SnapshotError> {
    let start = |place: &str| {
        let place = Location::parse(place)?;
        // Every command refuses an invalid key before it does anything.
        let keyring = keys::given(all.backup_key_file.as_ref())?;
        let guard = Guard::of(all.encrypt, &keyring, job).filter(|_| all.command.writes_backup());
        plaintext::check_key(all.encrypt, &keyring, guard)?;
        Ok::<_, SnapshotError>(Invocation { place, keyring, guard, job })
    };
    let runtime = || Builder::new_current_thread().enable_all().build().map_err(failed("start"));
    match &all.command {
        SnapshotCommand::Save(args) => {
            runtime()?.block_on(save::run(&start(&args.place)?, args, report))
        }
        SnapshotCommand::Convert(args) => {
            runtime()?.block_on(convert::run(&start(&args.place)?, args))
        }
        SnapshotCommand::Follow(args) => {
            let runtime = runtime()?;
            let result = runtime.block_on(follow::run(&start(&args.place)?, args));
            // A write to a stalled disk must not delay the exit.
            runtime.shutdown_background();
            result
        }
        SnapshotCommand::Delete(args) => {
            runtime()?.block_on(save::delete(&start(&args.place)?, args, report))
        }
        SnapshotCommand::History(args) => {
            let invocation = start(&args.place)?;
            let command = async { history::run(&invocation.archive()?, args).await };
            runtime()?.block_on(parent::explained(&invocation.place, command))
        }
        SnapshotCommand::Merge(args) => {
            let invocation = start(&args.place)?;
            let command = async { archive::merge(&invocation.archive()?, args).await };
            runtime()?.block_on(parent::explained(&invocation.place, command))
        }
        SnapshotCommand::Status(args) => {
            let invocation = start(&args.place)?;
            let command = status::run(&invocation, args);
            runtime()?.block_on(parent::explained(&invocation.place, command))
        }
        SnapshotCommand::Usage(args) => runtime()?.block_on(usage::run(&start(&args.place)?, args)),
        SnapshotCommand::Verify(args) => {
            let invocation = start(&args.place)?;
            let command = status::verify(&invocation);
            runtime()?.block_on(parent::explained(&invocation.place, command))
        }
        SnapshotCommand::Restore(args) => {
            let config = restore::begin(args)?;
            let invocation = start(&args.place)?;
            let command = restore::run(&invocation, args, config, report);
            runtime()?.block_on(parent::explained(&invocation.place, command))
        }
        SnapshotCommand::List(args) => {
            runtime()?.block_on(list::run(&start(&args.place)?.place, args))
        }
        SnapshotCommand::Resume(args) => {
            runtime()?.block_on(restore::resume(&start(&args.place)?, args, report))
        }
        SnapshotCommand::LastEntry(args) => runtime()?.block_on(last_entry::run(args, job)),
    }
}
