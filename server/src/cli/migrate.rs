//! `quorate migrate`: converts the data directory of a stopped etcd in place.

use std::io::{self, Write as _};
use std::sync::Arc;

use clap::{Args, Subcommand};
use quorate_backup::{Goal, MigrateError, Migration};
use quorate_base::platform;
use quorate_member::config::ConfigError;
use quorate_storage::data_dir::{DataDir, exit};
use quorate_storage::etcd::EtcdMember;
use quorate_storage::os_fs::OsFs;

use super::common::flags::ArgForms as _;
use super::common::member_flags::{MemberFlags, hide_for_migration};
use super::common::start_checks::check_other_settings;
use super::rehearse;
use crate::lifecycle::{ServerError, preflight, setup};

/// Why the command failed.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Migrate(#[from] MigrateError),
}

impl CommandError {
    /// Returns the exit code, which is that of a member with the same problem.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Config(_) => exit::SETTING,
            Self::Migrate(error) => error.exit_code(),
        }
    }
}

/// Converts the data directory of a stopped etcd in place
#[derive(Args)]
#[group(skip)]
#[command(
    after_help = "Stop all members of etcd, and run this for each of them. Give it all flags and variables of the \
    member, so that it checks them too. etcd's files stay in DATA_DIR/etcd-backup."
)]
#[command(override_usage = "quorate migrate [OPTIONS] [COMMAND]")]
#[command(args_conflicts_with_subcommands = true, mut_args = hide_for_migration)]
pub struct MigrateArgs {
    /// Only check that the directory can be converted
    #[arg(long, switch())]
    check: bool,
    #[command(flatten)]
    member: MemberFlags,
    #[command(subcommand)]
    command: Option<MigrateCommand>,
}

#[derive(Subcommand)]
enum MigrateCommand {
    Rehearse(rehearse::RehearseArgs),
}

/// Runs `quorate migrate`. Succeeds without a change if the directory is converted already.
///
/// # Errors
/// [`CommandError`], with a text for people.
pub fn run(args: &MigrateArgs) -> Result<(), CommandError> {
    platform::require_linux("`quorate migrate`").map_err(|error| ConfigError(error.to_string()))?;
    if let Some(MigrateCommand::Rehearse(args)) = &args.command {
        return Ok(rehearse::run(args)?);
    }
    let config = args.member.config_of_stopped_member()?;
    let setup = setup(&config, Arc::new(OsFs));
    let setup = setup.map_err(|error| ConfigError(format!("cannot start: {error}")))?;
    let dir = setup.data_dir.display();
    let Some(migration) = Migration::find(&setup)? else {
        return match DataDir::identity_at(&setup.fs, &setup.data_dir, setup.wal_dir.as_deref()) {
            Ok(Some(_)) => {
                say(&format!("{dir} is a data directory of Quorate already."));
                Ok(())
            }
            Err(error) if error.exit_code() != exit::ETCD => Err(MigrateError::from(error).into()),
            _ => Err(MigrateError::NotEtcd { path: setup.data_dir.clone() }.into()),
        };
    };
    match &migration {
        Migration::Whole(etcd) => say(&describe(etcd)),
        Migration::Interrupted => say("Found an interrupted migration."),
    }
    let goal = if args.check { Goal::Writes } else { Goal::Start };
    let refused = |error: ServerError| ConfigError(error.to_string());
    let mut warnings = preflight::check_files(&config, &migration).map_err(refused)?;
    preflight::check_listeners(&config).map_err(refused)?;
    warnings.extend(check_other_settings(&config)?);
    let compression = crate::lifecycle::compression(&config);
    warnings.extend(migration.check(&setup, compression, config.member.drops_v2, goal)?);
    for warning in &warnings {
        say(&format!("Warning: {warning}."));
    }
    if args.check {
        say(&format!("{dir} can be migrated."));
        return Ok(());
    }
    let kept =
        migration.run(&setup, compression, |percent| say(&format!("Converted {percent} %")))?;
    let kept: Vec<_> = kept.iter().map(|dir| dir.display().to_string()).collect();
    say(&format!(
        "Migrated {dir}. Start the member with the flags of etcd.\n\
         etcd's files are in {}. Delete them once the cluster works; they lack all later writes.",
        kept.join(" and ")
    ));
    Ok(())
}

fn describe(etcd: &EtcdMember) -> String {
    let applied = etcd.inventory.applied_index;
    format!(
        "Found {} in term {}: the database ends with entry {applied}, and the WAL with entry {}.",
        etcd.metadata,
        etcd.hard_state.term,
        applied + etcd.entries.len() as u64
    )
}

fn say(text: &str) {
    // A closed output is no reason to interrupt a migration.
    let _ = writeln!(io::stdout(), "{text}");
}
