//! `quorate ctl`: a client for Quorate and etcd that speaks the command line of `etcdctl`.
//!
//! ```text
//! args         the commands and their flags, by clap
//! login        the flags for certificates, user and token; `password` has the prompts
//! client       calls the cluster, and gives each error its exit code
//! output       prints a reply as text, JSON, fields, table or protobuf
//! ```
//!
//! The other files are the commands. Standard output and exit code are those of `etcdctl`, so that scripts work on.
//! The text of an error is our own: it names the endpoint. If the program is called `etcdctl`, it is this client.
//! If it is called `etcdutl`, it runs the commands in `etcdutl`.

mod args;
mod auth;
mod client;
pub(super) mod console;
mod encode;
pub(super) mod etcdutl;
mod kv;
mod lease;
mod locked_program;
pub(super) mod login;
mod maintenance;
mod member;
mod mirror;
mod output;
mod password;
mod perf;
mod quotas;
mod replies;
mod revert;
mod session;
mod terminal;
mod top;
mod txn;
mod undelete;
pub(super) mod usage;
mod watch;
mod yaml;

use std::ffi::OsString;
use std::io::Write as _;
use std::path::Path;
use std::process::{Command, ExitCode, ExitStatus};

use clap::ArgMatches;
use clap::error::ErrorKind;
use clap_complete::Shell;

use crate::etcd_version::ETCD_VERSION;

use args::{MISSING, Options};
use client::Client;

pub(crate) use args::command;
pub(super) use args::flag;

/// The name of the subcommand.
pub(crate) const NAME: &str = "ctl";
/// The name of the client of etcd.
const ETCDCTL: &str = "etcdctl";

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    /// A mistake on the command line, or the text of `--help`.
    #[error(transparent)]
    Usage(#[from] clap::Error),
    #[error("{reason}")]
    Command { code: u8, reason: String },
}

/// The exit codes of `etcdctl`.
impl Failure {
    const ERROR: u8 = 1;
    const CONNECTION: u8 = 2;
    const INPUT: u8 = 3;
    /// A flag has a value that it cannot have.
    const FEATURE: u8 = 4;
    const INTERRUPTED: u8 = 5;
    const ARGUMENTS: u8 = 128;

    fn new(code: u8, reason: impl Into<String>) -> Self {
        Self::Command { code, reason: reason.into() }
    }

    fn arguments(reason: impl Into<String>) -> Self {
        Self::new(Self::ARGUMENTS, reason)
    }

    fn with_code(self, code: u8) -> Self {
        match self {
            Self::Command { reason, .. } => Self::Command { code, reason },
            Self::Usage(_) => self,
        }
    }

    /// Whether a member refused the request with this text.
    fn is_caused_by(&self, text: &str) -> bool {
        matches!(self, Self::Command { reason, .. } if reason.contains(text))
    }

    /// Prints the reason, and returns the exit code.
    fn report(&self) -> u8 {
        // An error that cannot be written is still an exit code.
        match self {
            Self::Usage(error) => match error.kind() {
                ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
                    let _ = write!(std::io::stdout(), "{}", error.render());
                    0
                }
                _ => {
                    let _ = write!(std::io::stderr(), "{}", error.render());
                    Self::ERROR
                }
            },
            Self::Command { code, reason } => {
                if !reason.is_empty() {
                    say(&format!("Error: {reason}"));
                }
                *code
            }
        }
    }
}

impl From<prost::DecodeError> for Failure {
    fn from(error: prost::DecodeError) -> Self {
        Self::new(Self::ERROR, format!("the reply is damaged: {error}"))
    }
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

/// Runs one command and returns its exit code.
pub fn run(program: &'static str, args: Vec<OsString>) -> ExitCode {
    let variables = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .filter(|(name, value)| name.starts_with("ETCDCTL_") && !value.is_empty())
        .collect();
    let command = async {
        if program == etcdutl::NAME {
            return etcdutl::run(args).await;
        }
        if program == console::PROGRAM {
            return console::run(args, &variables).await;
        }
        let (matches, options) = args::parse(program, args::command, args, &variables)?;
        dispatch(program, &matches, options).await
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

async fn dispatch(program: &str, matches: &ArgMatches, options: Options) -> Result<(), Failure> {
    let (name, args) = matches.subcommand().expect("clap requires a subcommand");
    if let Some((_, reason)) = MISSING.iter().find(|(missing, _)| *missing == name) {
        return Err(Failure::new(Failure::FEATURE, format!("{name}: {reason}")));
    }
    if let ("check", Some("datascale")) = (name, args.subcommand_name()) {
        let reason = "Quorate has no `check datascale`; run it with etcd's own `etcdctl` binary, which works with Quorate";
        return Err(Failure::new(Failure::ERROR, reason));
    }
    // These commands of etcdctl 3.5 read only a file, so they need neither an endpoint nor a password.
    if let ("snapshot", Some((name @ ("restore" | "status"), args))) = (name, args.subcommand()) {
        return etcdutl::run_snapshot(name, args, etcdutl::Columns::OfEtcdctl).await;
    }
    let client = Client::new(options)?;
    if !matches!(name, "user" | "completion" | "version") {
        client.ask_password()?;
    }
    match name {
        "get" => kv::get(&client, args).await,
        "put" => kv::put(&client, args).await,
        "del" => kv::del(&client, args).await,
        "compaction" => kv::compact(&client, args).await,
        "txn" => txn::run(&client, args).await,
        "watch" => watch::run(&client, args).await,
        "lease" => lease::run(&client, args).await,
        "member" => member::run(&client, args).await,
        "top" => top::run(&client, args).await,
        "move-leader" => member::move_leader(&client, args).await,
        "endpoint" => maintenance::endpoint(&client, args).await,
        "alarm" => maintenance::alarm(&client, args).await,
        "quotas" => quotas::run(&client, args).await,
        "defrag" => maintenance::defrag(&client, args).await,
        "snapshot" => maintenance::snapshot(&client, args).await,
        "lock" => session::lock(&client, args).await,
        "elect" => session::elect(&client, args).await,
        "auth" => auth::auth(&client, args).await,
        "user" => auth::user(&client, args).await,
        "role" => auth::role(&client, args).await,
        "check" => perf::run(&client, args).await,
        "make-mirror" => mirror::run(&client, args).await,
        "revert" => revert::run(&client, args).await,
        "undelete" => undelete::run(&client, args).await,
        "usage" => usage::run(&client, args).await,
        "completion" => complete(program, args),
        _ => print_version(ETCDCTL),
    }
}

fn print_version(tool: &str) -> Result<(), Failure> {
    let (api, _) = ETCD_VERSION.rsplit_once('.').expect("a version has three numbers");
    output::write(format!("{tool} version: {ETCD_VERSION}\nAPI version: {api}\n").as_bytes())
}

/// Prints a script that completes commands and flags in a shell.
fn complete(program: &str, args: &ArgMatches) -> Result<(), Failure> {
    let words = args::words(args);
    let shell = match &words[..] {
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
        _ => (super::command(), "quorate"),
    };
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, name, &mut script);
    output::write(&script)
}

/// Prints a line to standard error.
fn say(line: &str) {
    // A line that cannot be written is no reason to fail.
    let _ = writeln!(std::io::stderr(), "{line}");
}

/// Reads an ID as people and scripts write it.
fn hex_id(word: &[u8]) -> Option<u64> {
    u64::from_str_radix(std::str::from_utf8(word).ok()?, 16).ok()
}

/// Runs a program with more variables in its environment, and waits for its end.
async fn run_program(
    program: Vec<OsString>,
    variables: Vec<(&'static str, String)>,
) -> Result<ExitStatus, Failure> {
    let name = program[0].display().to_string();
    let run = move || Command::new(&program[0]).args(&program[1..]).envs(variables).status();
    // On a thread of its own, so that the connection stays alive meanwhile.
    let status = tokio::task::spawn_blocking(run).await.expect("starting a program does not panic");
    status.map_err(|error| Failure::new(Failure::ERROR, format!("cannot run {name}: {error}")))
}
