//! `kubectl quorate`: the everyday tasks on a cluster, one command each.
//!
//! The plugin has no Kubernetes client. It runs `kubectl` with the caller's flags, so it has exactly the caller's
//! configuration and rights. A command writes only ordinary objects and annotations, and then watches their status.
//! Progress goes to standard error, and results go to standard output.

mod backup;
mod cluster;
mod completion;
mod console;
mod error;
mod flags;
mod import;
mod kinds;
mod kubectl;
mod login;
mod logs;
mod members;
mod names;
mod ownership;
mod report;
mod restore;
mod screen;
mod status;
mod targets;
mod temporary;
mod text;
mod undo;
mod wait;

use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

use clap::{CommandFactory as _, Parser, Subcommand};
use k8s_openapi::jiff::SignedDuration;

use self::error::Result;
use self::flags::Named;
use self::kubectl::Kubectl;
use crate::api::keys::CLIENT_PORT;

/// Operates Quorate clusters on Kubernetes.
#[derive(Parser)]
#[command(name = "kubectl-quorate", bin_name = "kubectl quorate", version)]
#[command(
    after_help = "Every command takes the flags of `kubectl options`, such as -n and --context."
)]
struct Args {
    /// Time after which the command stops waiting. The operator continues its work.
    #[arg(long, global = true, default_value = "30m", value_parser = parse_timeout)]
    timeout: Duration,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Shows members, space, certificates, users, backups and quotas.
    Status(status::Options),
    /// Prints the logs of the members.
    Logs(logs::Options),
    /// Restarts the members one at a time, and waits until all pods are new.
    Restart(Named),
    /// Saves a backup to the target of the cluster's schedule.
    #[command(after_help = "Example:\n  kubectl quorate backup demo --backup-name before-upgrade")]
    Backup(backup::Options),
    /// Lists the snapshots and archives in the targets of a cluster, also after the loss of its objects.
    #[command(after_help = "Example:\n  kubectl quorate backups demo")]
    Backups(targets::Options),
    /// Runs `quorate ctl` in a member's pod, as root.
    Ctl {
        #[command(flatten)]
        cluster: Named,
        /// The command and its flags, as for etcdctl.
        #[arg(last = true, required = true)]
        args: Vec<OsString>,
    },
    /// Opens the read-only console in a browser. The console runs in a member's pod, as root.
    Console(console::Options),
    /// Restores a backup or a point in time under the same name. Creates the cluster if it does not exist.
    #[command(
        after_help = "Example:\n  kubectl quorate restore demo --to-time 2026-03-01T14:29:59Z"
    )]
    Restore(restore::Options),
    /// Lists the revisions in the cluster's archive, or its bursts of deletes.
    #[command(after_help = "Example:\n  kubectl quorate history demo --bursts --from 2h")]
    History(undo::HistoryOptions),
    /// Brings back a deleted key, prefix or Kubernetes namespace. Writes only with --yes.
    #[command(after_help = "Example:\n  kubectl quorate undelete demo /app/ --prefix --since 20m")]
    Undelete(undo::UndeleteOptions),
    /// Puts keys back to an earlier revision or time. Writes only with --yes.
    #[command(after_help = "Example:\n  kubectl quorate revert demo /app/config --to-time 10m")]
    Revert(undo::RevertOptions),
    /// Creates a cluster from a running etcd, with its revisions, leases and users.
    #[command(after_help = format!("Example:\n  kubectl quorate import demo --from http://etcd:{CLIENT_PORT}"))]
    Import(import::Options),
    /// Saves objects, Events, logs and metrics in one archive, without Secrets, keys or values.
    Report(report::Options),
    /// Prints the version of the plugin.
    Version,
    /// Prints a script that completes `kubectl-quorate` in a shell.
    #[command(after_help = completion::HELP)]
    Completion {
        /// The shell.
        shell: clap_complete::Shell,
    },
    #[command(name = console::session::SUPERVISE, hide = true)]
    Supervise {
        #[arg(last = true, required = true)]
        args: Vec<OsString>,
    },
    #[command(name = temporary::DELETE_AT_EXIT, hide = true)]
    DeleteAtExit { kind: String, name: String },
}

/// Runs `kubectl quorate` with the arguments of this process, and returns its exit code.
pub fn run_plugin() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            text::progress(&format!("error: {error}"));
            ExitCode::FAILURE
        }
    }
}

/// Reads the plugin's own arguments. Every command also takes its cluster as the two words `qc NAME`.
fn parse(args: &[OsString]) -> std::result::Result<Args, clap::Error> {
    Args::try_parse_from(args).or_else(|error| match names::with_joined_kind(args) {
        Some(joined) => Args::try_parse_from(joined),
        None => Err(error),
    })
}

fn run() -> Result<()> {
    let args = Vec::from_iter(std::env::args_os());
    if completion::is_requested(&args) {
        completion::run(Args::command(), &args);
        return Ok(());
    }
    let (flags, own) = flags::split(args.into_iter())?;
    let Args { timeout, command } = parse(&own).unwrap_or_else(|error| error.exit());
    let kubectl = Kubectl::new(flags, timeout);
    match command {
        Command::Status(options) => status::run(&kubectl, &options),
        Command::Logs(options) => logs::run(&kubectl, &options),
        Command::Version => {
            text::say(Args::command().render_version().trim_end());
            Ok(())
        }
        Command::Completion { shell } => {
            completion::print_script(shell, Args::command());
            Ok(())
        }
        Command::Restart(cluster) => members::restart(&kubectl, &cluster.name),
        Command::Backup(options) => backup::run(&kubectl, &options),
        Command::Backups(options) => targets::run(&kubectl, &options),
        Command::DeleteAtExit { kind, name } => temporary::delete_at_exit(&kubectl, &kind, &name),
        Command::Ctl { cluster, args } => members::ctl(&kubectl, &cluster.name, &args),
        Command::Console(options) => console::run(&kubectl, &options),
        Command::Supervise { args } => console::session::supervise(&kubectl, &args),
        Command::Restore(options) => restore::run(&kubectl, &options),
        Command::History(options) => undo::history(&kubectl, &options),
        Command::Undelete(options) => options.run(&kubectl),
        Command::Revert(options) => options.run(&kubectl),
        Command::Import(options) => import::run(&kubectl, &options),
        Command::Report(options) => report::run(&kubectl, &options),
    }
}

fn parse_timeout(text: &str) -> std::result::Result<Duration, &'static str> {
    let allowed = SignedDuration::from_millis(1)..=SignedDuration::from_hours(24 * 365);
    let timeout = text.parse().ok().filter(|timeout| allowed.contains(timeout));
    timeout.map(SignedDuration::unsigned_abs).ok_or("expected a time like 90s, 10m or 2h")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_consistent() {
        Args::command().debug_assert();
    }

    #[test]
    fn every_command_takes_the_kind_before_a_name() {
        for command in Args::command().get_subcommands().filter(|it| !it.is_hide_set()) {
            for name in command.get_positionals().filter(|arg| arg.get_id() == "name") {
                let alone = clap::Command::new("alone").arg(name.clone());
                let matches = alone.try_get_matches_from(["alone", "qc/demo"]);
                assert_eq!(
                    matches.unwrap().get_one::<String>("name").unwrap(),
                    "demo",
                    "{command}"
                );
            }
        }
        for (line, name) in [("p restart qc demo", "demo"), ("p restart qc", "qc")] {
            let parsed = parse(&Vec::from_iter(line.split(' ').map(OsString::from))).unwrap();
            assert!(matches!(parsed.command, Command::Restart(named) if named.name == name));
        }
    }

    #[test]
    fn backup_and_undo_commands_show_a_valid_example() {
        let plugin = Args::command();
        for name in ["backup", "backups", "restore", "history", "undelete", "revert", "import"] {
            let help = plugin.find_subcommand(name).unwrap().get_after_help().unwrap().to_string();
            let example = help.strip_prefix("Example:\n  kubectl ").unwrap();
            let words: Vec<&str> = example.split(' ').collect();
            assert_eq!(words[1], name);
            assert!(Args::try_parse_from(words).is_ok(), "{help}");
        }
    }

    #[test]
    fn timeout_needs_a_unit_and_is_bounded() {
        assert_eq!(parse_timeout("1h30m"), Ok(Duration::from_secs(5400)));
        for text in ["10", "0s", "-1s", "9999999999h"] {
            assert!(parse_timeout(text).is_err(), "{text}");
        }
    }
}
