//! `quorate console`: reads the flags of `ctl`, starts the [`Console`], and prints its address.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt as _;
use std::process::{Command as Program, Stdio};
use std::time::Duration;

use clap::parser::ValueSource;
use clap::{ArgMatches, Command};
use quorate_proto::shell::shell_word;
use tempfile::NamedTempFile;

use super::args::{self, flag, is_set, string, text, time, warn};
use super::client::Client;
use super::{Failure, login, output, password, say};
use crate::platform;
use crate::server::StopSignals;
use crate::tools::console::Console;

pub(in crate::cli) const NAME: &str = "console";
pub(super) const PROGRAM: &str = "quorate console";
/// The console accepts these flags without effect, because their variables may be set for `ctl`.
const OUTPUT_FLAGS: [&str; 2] = ["write-out", "hex"];
/// The commands that the pages offer repeat these flags. They lead to the cluster, and have no secret.
const REPEATED_FLAGS: [&str; 6] =
    ["endpoints", "cacert", "cert", "key", "insecure-transport", "insecure-skip-tls-verify"];

pub(in crate::cli) fn command(name: &'static str) -> Command {
    let shared = args::globals().into_iter().map(|arg| {
        let is_hidden = arg.is_hide_set() || OUTPUT_FLAGS.contains(&arg.get_id().as_str());
        arg.global(false).hide(is_hidden).help_heading("Options of the connection, as for ctl")
    });
    Command::new(name)
        .about("Shows a cluster in the browser: members, space, load and keys")
        .after_help("The ETCDCTL_* variables and QUORATE_CLIENT_DIR work as for `quorate ctl`.")
        .args_override_self(true)
        .max_term_width(100)
        .args([
            string(
                "listen",
                "127.0.0.1:0",
                "Loopback address of the page; port 0 is any free port",
            )
            .value_name("HOST:PORT"),
            flag("open", "Open the page in the browser"),
            time(
                "exit-without-input",
                "0",
                "Exit once standard input ends or is silent for this time; for a remote start",
            ),
        ])
        .args(shared)
}

pub(super) async fn run(
    args: Vec<OsString>,
    variables: &BTreeMap<String, String>,
) -> Result<(), Failure> {
    let failure = |reason: String| Failure::new(Failure::ERROR, reason);
    let (args, options) = args::parse(PROGRAM, command, args, variables)?;
    let address = loopback_address(text(&args, "listen"))?;

    // A mistake in the flags ends the command. A cluster that is down does not.
    let dial = Client::new(options)?.options.dial;
    for endpoint in &dial.endpoints {
        dial.credentials.connector(endpoint).map_err(Failure::arguments)?;
    }
    dial.credentials
        .complete_password(|| password::ask_on_stderr("Password: "))
        .map_err(failure)?;

    let mut stop =
        StopSignals::new().map_err(|error| failure(format!("cannot wait for signals: {error}")))?;
    let assignments = typed_connection(&args, variables);
    let console = Console::bind(address, dial, assignments).await.map_err(|error| {
        failure(format!("cannot listen on {address}: {error}; choose another port with --listen"))
    })?;
    output::write(format!("{}\n", console.url()).as_bytes())?;
    say("The console runs until Ctrl-C. Its address works like a password, so keep it private.");

    let opened = is_set(&args, "open").then(|| open_browser(&console.url()));
    if let Some(Err(error)) = &opened {
        warn(&format!("cannot start {}: {error}; open the address yourself", platform::OPENER));
    }
    tokio::select! {
        () = stop.received() => Ok(()),
        () = input_ends(*args::get(&args, "exit-without-input")) => Ok(()),
        never = console.serve() => match never {},
    }
}

/// Returns the connection flags that the user has typed, as shell assignments of their variables.
///
/// Without them, a command from a page would go to the default endpoint, which may be another cluster. They are no
/// flags, because `ctl` refuses a flag if the user's shell also exports its variable.
fn typed_connection(args: &ArgMatches, exported: &BTreeMap<String, String>) -> String {
    let assignment = |flag: &str| {
        let variable = login::variable(flag);
        // `args` also has the exported variables as flags.
        let is_given = args.value_source(flag) == Some(ValueSource::CommandLine);
        if !is_given || exported.contains_key(&variable) {
            return None;
        }
        let values = Vec::from_iter(args.get_raw(flag)?.map(|value| value.as_encoded_bytes()));
        Some(format!("{variable}={} ", shell_word(&values.join(&b','))?))
    };
    REPEATED_FLAGS.into_iter().filter_map(assignment).collect()
}

/// Returns once standard input has ended, or has been silent for `limit`. A limit of zero waits forever.
async fn input_ends(limit: Duration) {
    if limit.is_zero() {
        return std::future::pending().await;
    }
    let (sender, mut received) = tokio::sync::mpsc::channel(1);
    // The runtime would wait for a blocked read of its own threads before it exits.
    std::thread::spawn(move || {
        let mut bytes = io::stdin().lock().bytes().map_while(Result::ok);
        bytes.try_for_each(|byte| sender.blocking_send(byte))
    });
    while let Ok(Some(_)) = tokio::time::timeout(limit, received.recv()).await {}
}

/// Reads `--listen`. Without a host, the address is on 127.0.0.1.
fn loopback_address(text: &str) -> Result<SocketAddr, Failure> {
    let port = text.strip_prefix("localhost:").or(text.strip_prefix(':')).unwrap_or(text);
    let address = port.parse().map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    match address.or_else(|_| text.parse::<SocketAddr>()) {
        Ok(address) if address.ip().is_loopback() => Ok(address),
        Ok(_) => Err(Failure::arguments(format!(
            "--listen={text} is no loopback address; the console has no TLS, \
             so use 127.0.0.1 and reach it from elsewhere by `ssh -L`"
        ))),
        Err(_) => Err(Failure::arguments(format!(
            "--listen={text} is no address like 127.0.0.1:8080 or [::1]:8080"
        ))),
    }
}

/// Opens a file that leads to `url`. All users can read the arguments of a process, but only the owner this file.
fn open_browser(url: &str) -> io::Result<NamedTempFile> {
    let mut file =
        tempfile::Builder::new().prefix("quorate-console-").suffix(".html").tempfile()?;
    writeln!(
        file,
        "<!doctype html><meta http-equiv=\"refresh\" content=\"0;url={url}\">\
         <title>Quorate</title><a href=\"{url}\">Open the console</a>"
    )?;
    let mut opener = Program::new(platform::OPENER);
    // Ctrl-C must not close a browser that has just started.
    opener.process_group(0);
    let mut child = opener.arg(file.path()).stdin(Stdio::null()).stdout(io::stderr()).spawn()?;
    std::thread::spawn(move || {
        if !child.wait().is_ok_and(|status| status.success()) {
            warn(&format!("{} has found no browser; open the address yourself", platform::OPENER));
        }
    });
    Ok(file)
}
