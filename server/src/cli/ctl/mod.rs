//! `quorate ctl`: a client for Quorate and etcd that speaks the command line of `etcdctl`.
//!
//! This file lists the commands, and dispatches. Each command has a struct of its flags, in the file of its subject: for
//! example, `put` is in `kv`, and `lock` in `session`. The commands share three more files, and the folder `cli/common`:
//!
//! ```text
//! options      the flags that every command takes, and their variables
//! client       calls the cluster, and gives each error its exit code
//! replies      the replies with keys, in each output format
//! ```
//!
//! Standard output and exit code are those of `etcdctl`, so that scripts work on.
//! The text of an error is our own: it names the endpoint. If the program is called `etcdctl`, it is this client.
//! If it is called `etcdutl`, it runs the commands in `etcdutl`.

mod auth;
mod client;
pub(super) mod console;
mod etcdutl;
mod kv;
mod lease;
mod locked_program;
mod maintenance;
mod member;
mod mirror;
mod options;
mod perf;
mod quotas;
mod replies;
mod revert;
mod session;
mod top;
mod txn;
mod undelete;
mod usage;
mod watch;
mod yaml;

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use clap::{Command, FromArgMatches as _, Subcommand};
use clap_complete::Shell;

use self::client::Client;
use self::etcdutl::{Columns, FileCommand};
use self::options::{CommandLine, ETCDCTL, Options};
use self::perf::CheckCommand;
use super::common::failure::Failure;
use super::common::flags::{CommandForms as _, Unsupported, Words};
use super::common::output;

/// The name of the subcommand.
pub(super) const NAME: &str = "ctl";

#[derive(Subcommand)]
enum CtlCommand {
    Get(kv::GetArgs),
    Put(kv::PutArgs),
    Del(kv::DelArgs),
    // etcdctl takes this abbreviation, which `top` would make ambiguous.
    #[command(alias = "t")]
    Txn(txn::TxnArgs),
    Watch(watch::WatchArgs),
    #[command(subcommand)]
    Lease(lease::LeaseCommand),
    Compaction(kv::CompactionArgs),
    #[command(subcommand)]
    Member(member::MemberCommand),
    Endpoint(maintenance::EndpointArgs),
    Top(top::TopArgs),
    /// Makes another member the leader
    #[command(operands("MEMBER"))]
    MoveLeader(Words),
    #[command(subcommand)]
    Alarm(maintenance::AlarmCommand),
    /// Lists the quotas per prefix that each endpoint enforces, with their usage
    Quotas(maintenance::EachEndpointArgs),
    /// Gives unused space back to the disk
    Defrag(maintenance::EachEndpointArgs),
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    Lock(session::LockArgs),
    Elect(session::ElectArgs),
    #[command(subcommand)]
    Auth(auth::AuthCommand),
    // `etcdctl` has no `usage`, so scripts may shorten `user` to one or two letters.
    #[command(subcommand, aliases = ["u", "us"])]
    User(auth::UserCommand),
    // `etcdctl` has no `revert`, so scripts may shorten `role` to one letter.
    #[command(subcommand, alias = "r")]
    Role(auth::RoleCommand),
    #[command(subcommand)]
    Check(CheckCommand),
    MakeMirror(mirror::MirrorArgs),
    Revert(Box<revert::RevertArgs>),
    Undelete(Box<undelete::UndeleteArgs>),
    Usage(usage::UsageArgs),
    /// Prints a completion script for bash, elvish, fish, powershell or zsh
    #[command(operands("SHELL"))]
    Completion(Words),
    /// Prints the version
    #[command(operands(""))]
    Version(Words),
    Downgrade(Unsupported),
}

/// Makes, checks and restores backups
#[derive(Subcommand)]
enum SnapshotCommand {
    // etcdctl 3.7 takes this abbreviation, which `status` would make ambiguous.
    #[command(alias = "s")]
    Save(maintenance::SaveArgs),
    #[command(flatten)]
    OfFile(FileCommand),
}

/// Returns all commands below a command with this name.
pub(super) fn command(name: &'static str) -> Command {
    CtlCommand::augment_subcommands(options::add_for_subcommands(Command::new(name)))
        .about("Reads and changes a cluster, with the commands of etcdctl")
        .after_help(
            "An ETCDCTL_* variable can stand for each option of all commands: ETCDCTL_ENDPOINTS for --endpoints. \
             QUORATE_CLIENT_DIR names a directory whose ca.crt, tls.crt and tls.key are the defaults of --cacert, --cert and --key.",
        )
        .args_override_self(true)
        .infer_subcommands(true)
        .subcommand_required(true)
        .arg_required_else_help(true)
        .max_term_width(100)
}

/// Returns the program and its arguments if `args` call this client: `quorate ctl`, `quorate console`, `etcdctl` or `etcdutl`.
pub fn args_of(args: impl Iterator<Item = OsString>) -> Option<(&'static str, Vec<OsString>)> {
    let mut args: Vec<OsString> = args.collect();
    let called = Path::new(args.first()?).file_name()?;
    if let Some(program) = [ETCDCTL, etcdutl::NAME].into_iter().find(|name| called == *name) {
        return Some((program, args));
    }
    if args.get(1)? == NAME {
        args.remove(0);
        return Some(("quorate ctl", args));
    }
    if args.get(1)? == console::NAME {
        args.remove(0);
        return Some((console::PROGRAM, args));
    }
    None
}

/// Runs one command and returns its exit code. `whole` returns the command line of `quorate`, for its completion script.
pub fn run(program: &'static str, args: Vec<OsString>, whole: fn() -> Command) -> ExitCode {
    let command = async {
        if program == etcdutl::NAME {
            return etcdutl::run(args).await;
        }
        if program == console::PROGRAM {
            return console::run(args).await;
        }
        let line = CommandLine::parse(program, command, args)?;
        let command = CtlCommand::from_arg_matches(&line.matches)?;
        let is_offline = matches!(
            command,
            CtlCommand::Version(_)
                | CtlCommand::Completion(_)
                | CtlCommand::Snapshot(SnapshotCommand::OfFile(_))
        );
        dispatch(program, &command, line.options(is_offline)?, whole).await
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| Failure::new(Failure::ERROR, error.to_string()));
    let result = runtime.and_then(|runtime| {
        let result = tokio::task::LocalSet::new().block_on(&runtime, command);
        // A thread may still wait for standard input.
        runtime.shutdown_background();
        result
    });
    ExitCode::from(result.map_or_else(|failure| failure.report(), |()| 0))
}

async fn dispatch(
    program: &str,
    command: &CtlCommand,
    options: Options,
    whole: fn() -> Command,
) -> Result<(), Failure> {
    let without_password = || Client::new(options.clone());
    let client = || without_password().and_then(|client| client.ask_password().map(|()| client));
    match command {
        CtlCommand::Get(args) => kv::get(&client()?, args).await,
        CtlCommand::Put(args) => kv::put(&client()?, args).await,
        CtlCommand::Del(args) => kv::del(&client()?, args).await,
        CtlCommand::Txn(args) => txn::run(&client()?, args).await,
        CtlCommand::Watch(args) => watch::run(&client()?, args).await,
        CtlCommand::Lease(command) => lease::run(&client()?, command).await,
        CtlCommand::Compaction(args) => kv::compact(&client()?, args).await,
        CtlCommand::Member(command) => member::run(&client()?, command).await,
        CtlCommand::Endpoint(args) => maintenance::endpoint(&client()?, args).await,
        CtlCommand::Top(args) => top::run(&client()?, args).await,
        CtlCommand::MoveLeader(args) => member::move_leader(&client()?, args).await,
        CtlCommand::Alarm(command) => maintenance::alarm(&client()?, command).await,
        CtlCommand::Quotas(args) => quotas::run(&client()?, args).await,
        CtlCommand::Defrag(args) => maintenance::defrag(&client()?, args).await,
        CtlCommand::Snapshot(SnapshotCommand::Save(args)) => {
            maintenance::save(&client()?, args).await
        }
        // These commands of etcdctl 3.5 read only a file, so they need neither an endpoint nor a password.
        CtlCommand::Snapshot(SnapshotCommand::OfFile(command)) => {
            etcdutl::run_snapshot(command, options.output.format.name(), Columns::OfEtcdctl).await
        }
        CtlCommand::Lock(args) => session::lock(&client()?, args).await,
        CtlCommand::Elect(args) => session::elect(&client()?, args).await,
        CtlCommand::Auth(command) => auth::auth(&client()?, command).await,
        CtlCommand::User(command) => auth::user(&without_password()?, command).await,
        CtlCommand::Role(command) => auth::role(&client()?, command).await,
        CtlCommand::Check(CheckCommand::Perf(args)) => perf::run(&client()?, args).await,
        CtlCommand::Check(CheckCommand::Datascale(_)) => {
            let reason = "Quorate has no `check datascale`; run it with etcd's own `etcdctl` binary, which works with Quorate";
            Err(Failure::new(Failure::ERROR, reason))
        }
        CtlCommand::MakeMirror(args) => mirror::run(&client()?, args).await,
        CtlCommand::Revert(args) => revert::run(&client()?, args).await,
        CtlCommand::Undelete(args) => undelete::run(&client()?, args).await,
        CtlCommand::Usage(args) => usage::run(&client()?, args).await,
        CtlCommand::Completion(args) => {
            without_password().and_then(|_| complete(program, args, whole))
        }
        CtlCommand::Version(_) => without_password().and_then(|_| etcdutl::print_version(ETCDCTL)),
        CtlCommand::Downgrade(_) => {
            let reason = "downgrade: a Quorate cluster has no older version to go back to; for an older etcd, use \
                          `quorate snapshot save --etcd-version`";
            Err(Failure::new(Failure::FEATURE, reason))
        }
    }
}

/// Prints a script that completes commands and flags in a shell.
fn complete(program: &str, args: &Words, whole: fn() -> Command) -> Result<(), Failure> {
    let shell = match &args.words[..] {
        [shell] => std::str::from_utf8(shell).ok().and_then(|shell| shell.parse::<Shell>().ok()),
        _ => None,
    };
    let shell = shell.ok_or_else(|| {
        Failure::new(
            Failure::ERROR,
            "completion needs a shell: bash, elvish, fish, powershell or zsh",
        )
    })?;
    let (mut command, name) = match program {
        ETCDCTL => (command(ETCDCTL), ETCDCTL),
        _ => (whole(), "quorate"),
    };
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, name, &mut script);
    output::write(&script)
}
