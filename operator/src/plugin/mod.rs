//! `kubectl quorate`: the everyday tasks on a cluster, one command each.
//!
//! The plugin has no Kubernetes client. It runs `kubectl` with the caller's flags, so it has exactly the caller's
//! configuration and rights. A command writes only ordinary objects and annotations, and then watches their status.
//! Progress goes to standard error, and results go to standard output.

mod backup;
mod cluster;
mod console;
mod error;
mod flags;
mod import;
mod kinds;
mod kubectl;
mod members;
mod report;
mod restore;
mod status;
mod targets;
mod temporary;
mod text;
mod undo;
mod wait;

use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, Subcommand};
use k8s_openapi::jiff::SignedDuration;

use self::error::Result;
use self::flags::Named;
use self::kubectl::Kubectl;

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
    Status(Named),
    /// Restarts the members one at a time, and waits until all pods are new.
    Restart(Named),
    /// Saves a backup to the target of the cluster's schedule.
    Backup(backup::Options),
    /// Lists the snapshots and archives in the targets of a cluster, also after the loss of its objects.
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
    Restore(restore::Options),
    /// Lists the revisions in the cluster's archive, or its bursts of deletes.
    History(undo::HistoryOptions),
    /// Brings back a deleted key, prefix or Kubernetes namespace. Writes only with --yes.
    Undelete(undo::UndeleteOptions),
    /// Puts keys back to an earlier revision or time. Writes only with --yes.
    Revert(undo::RevertOptions),
    /// Creates a cluster from a running etcd, with its revisions, leases and users.
    Import(import::Options),
    /// Saves objects, Events, logs and metrics in one archive, without Secrets, keys or values.
    Report(report::Options),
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

fn run() -> Result<()> {
    let (flags, own) = flags::split(std::env::args_os())?;
    let Args { timeout, command } = Args::parse_from(own);
    let kubectl = Kubectl::new(flags, timeout);
    match command {
        Command::Status(cluster) => status::run(&kubectl, &cluster.name),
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
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn commands_are_consistent() {
        Args::command().debug_assert();
    }

    #[test]
    fn timeout_needs_a_unit_and_is_bounded() {
        assert_eq!(parse_timeout("1h30m"), Ok(Duration::from_secs(5400)));
        for text in ["10", "0s", "-1s", "9999999999h"] {
            assert!(parse_timeout(text).is_err(), "{text}");
        }
    }
}
