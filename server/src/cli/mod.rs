//! The command tree of `quorate`. Without a subcommand, the binary runs a member.
//!
//! - [`ctl`]: a client with the commands of `etcdctl`.
//! - [`snapshot`]: saves, checks and restores backups.
//! - [`migrate`]: converts the data directory of a stopped etcd. `rehearse` tries that beside a running etcd.
//! - [`certs`]: makes CAs and certificates.
//! - [`demo`]: a cluster of three processes on one machine.
//! - [`discovery`]: finds the initial members before a member's first start.
//!
//! Imports point one way: from this file to `ctl`, from there to `snapshot`, and from each command to `common`.

pub mod certs;
mod common;
pub mod ctl;
pub mod demo;
pub mod discovery;
mod faults;
pub mod migrate;
mod rehearse;
pub mod snapshot;
#[cfg(test)]
mod tests;

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{ArgMatches, Command, FromArgMatches as _, Subcommand};
pub use faults::with_other_faults;
use quorate_base::etcd_version::ETCD_VERSION;
use quorate_base::platform;
use quorate_member::config;

// The subcommands that `main` runs instead of a member. A doc comment here would replace the help text of the program.
#[derive(Subcommand)]
pub enum Tool {
    Demo(demo::DemoOptions),
    Certs(certs::Options),
    Snapshot(Box<snapshot::SnapshotArgs>),
    Migrate(Box<migrate::MigrateArgs>),
}

impl Tool {
    /// Returns the subcommand in the result of [`parse_args`], if it has one.
    pub fn of(args: &ArgMatches) -> Option<Self> {
        let is_named = args.subcommand_name().is_some_and(Self::has_subcommand);
        is_named.then(|| Self::from_arg_matches(args).unwrap_or_else(|error| error.exit()))
    }
}

/// Reads the command line, whose first argument is the name of the program.
///
/// # Errors
/// Returns an error that prints itself: a mistake, or the text of `--help` or `--version`.
pub fn parse_args(args: impl IntoIterator<Item = OsString>) -> Result<ArgMatches, clap::Error> {
    let mut args: Vec<OsString> = config::in_clap_syntax(args);
    match args.get(1).and_then(|arg| arg.to_str()) {
        // `help snapshot save` stands for `snapshot save --help`.
        Some("help") => {
            args.remove(1);
            args.push("--help".into());
        }
        // Next to other flags, -v has no effect, as in etcd.
        Some("version" | "-v") if args.len() == 2 => args[1] = "--version".into(),
        _ => {}
    }
    // A member needs no subcommands. Building them would leave it a megabyte of fragmented memory.
    member_command()
        .try_get_matches_from(&args)
        .or_else(|_| command().try_get_matches_from(&args))
        .map_err(|error| with_better_hint(error, takes_member_flags(&args)))
}

/// Returns whether the command that `args` name has the flags of a member.
fn takes_member_flags(args: &[OsString]) -> bool {
    let root = command();
    let words = args.iter().skip(1);
    let named = words.fold(&root, |command, word| command.find_subcommand(word).unwrap_or(command));
    config::member_args().all(|flag| named.get_arguments().any(|own| own.get_id() == flag.get_id()))
}

/// The names of flags in other programs, and the flags of this one.
const FOREIGN_FLAGS: [(&str, &str); 7] = [
    ("--port", "--listen-client-urls"),
    ("--host", "--listen-client-urls"),
    ("--bind", "--listen-client-urls"),
    ("--listen", "--listen-client-urls"),
    ("--dir", "--data-dir"),
    ("--datadir", "--data-dir"),
    ("--compression", "--quorate-compress"),
];

/// Names what the user probably meant, where clap would name a flag with similar letters.
fn with_better_hint(mut error: clap::Error, takes_member_flags: bool) -> clap::Error {
    let text = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => text.clone(),
        _ => String::new(),
    };
    let (flag, subcommand) = (text(ContextKind::InvalidArg), text(ContextKind::InvalidSubcommand));
    if matches!(subcommand.as_str(), "gateway" | "grpc-proxy") {
        let text = format!(
            "Quorate has no `{subcommand}`; run `etcd {subcommand}` with etcd's own binary, which works with Quorate\n"
        );
        return clap::Error::raw(error.kind(), text);
    }
    let foreign = FOREIGN_FLAGS.iter().find(|(theirs, _)| *theirs == flag);
    let meant = foreign.map(|(_, ours)| (*ours).to_owned());
    let meant = meant.or_else(|| Some(format!("--{}", config::meant_flag_name(&flag)?)));
    if let Some(meant) =
        meant.filter(|_| takes_member_flags && error.kind() == ErrorKind::UnknownArgument)
    {
        // The usage line of a subcommand repeats the flag that clap has suggested.
        let former = text(ContextKind::SuggestedArg);
        let usage = error.get(ContextKind::Usage).map(ToString::to_string).unwrap_or_default();
        if !former.is_empty() && former != meant && usage.contains(&former) {
            error.remove(ContextKind::Usage);
        }
        error.insert(ContextKind::SuggestedArg, ContextValue::String(meant));
    }
    let hint = match subcommand.as_str() {
        "start" | "run" | "serve" | "server" => {
            "`quorate` without a subcommand starts a member".to_owned()
        }
        "get" | "put" | "del" | "txn" | "watch" | "lease" | "member" | "endpoint" | "lock" => {
            format!("clients use `quorate ctl {subcommand}`")
        }
        _ => return error,
    };
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![hint.into()]));
    error
}

/// Returns the command line of the whole program.
pub fn command() -> Command {
    Tool::augment_subcommands(member_command())
        // For help and completion only: `ctl::args_of` takes these command lines before this one is read.
        .subcommand(ctl::command(ctl::NAME))
        .subcommand(ctl::console::command(ctl::console::NAME))
}

/// Returns the command line of a member.
fn member_command() -> Command {
    let arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    // Tools read the first lines of `etcd --version`, which begin with "etcd Version: ".
    let version = format!(
        "Version: {ETCD_VERSION}\nGit SHA: Not provided\nGo Version: none\nGo OS/Arch: {}/{arch}\n\
         quorate Version: {}",
        platform::GO_OS,
        env!("CARGO_PKG_VERSION"),
    );
    Command::new("quorate")
        .display_name("etcd")
        .override_usage("quorate [OPTIONS]\n       quorate <COMMAND>")
        .version(version)
        .about(
            "Runs a member of a key-value store that speaks the etcd v3 API.\n\n\
             Without options it stores its data in ./default.etcd and serves clients on localhost:2379.\n\n\
             Each option can be set by an environment variable: --max-wals by ETCD_MAX_WALS. Variables of \
             options that etcd does not have begin with QUORATE_: --quorate-cache-bytes is QUORATE_CACHE_BYTES.",
        )
        .args_override_self(true)
        .args_conflicts_with_subcommands(true)
        .disable_help_subcommand(true)
        .max_term_width(100)
        .args(config::member_args())
        .after_help(config::unsupported_flags_help())
}
