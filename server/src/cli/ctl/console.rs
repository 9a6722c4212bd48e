//! `quorate console`: reads the flags of `ctl`, starts the [`Console`], and prints its address.

use std::ffi::OsString;
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt as _;
use std::process::{Command as Program, Stdio};
use std::time::Duration;

use clap::{Args, Command, FromArgMatches as _};
use quorate_base::platform;
use tempfile::NamedTempFile;

use super::client::Client;
use super::options::{self, CommandLine, Options};
use crate::cli::common::failure::{Failure, say, warn};
use crate::cli::common::flags::{ArgForms as _, duration};
use crate::cli::common::{output, password};
use crate::console::Console;
use crate::lifecycle::StopSignals;

pub(in crate::cli) const NAME: &str = "console";
pub(super) const PROGRAM: &str = "quorate console";

#[derive(Args)]
#[group(skip)]
struct ConsoleArgs {
    /// Loopback address of the page; port 0 is any free port
    #[arg(long, text("127.0.0.1:0"), value_name = "HOST:PORT")]
    listen: String,
    /// Open the page in the browser
    #[arg(long, switch())]
    open: bool,
    /// Exit once standard input ends or is silent for this time; for a remote start
    #[arg(long, time("0"), value_parser = duration)]
    exit_without_input: Duration,
}

pub(in crate::cli) fn command(name: &'static str) -> Command {
    options::add_for_console(ConsoleArgs::augment_args(Command::new(name)))
        .about("Shows a cluster in the browser: members, space, load and keys")
        .after_help("The ETCDCTL_* variables and QUORATE_CLIENT_DIR work as for `quorate ctl`.")
        .args_override_self(true)
        .max_term_width(100)
}

pub(super) async fn run(words: Vec<OsString>) -> Result<(), Failure> {
    let failure = |reason: String| Failure::new(Failure::ERROR, reason);
    let line = CommandLine::parse(PROGRAM, command, words)?;
    let args = ConsoleArgs::from_arg_matches(&line.matches)?;
    let options = line.options(false)?;
    let address = loopback_address(&args.listen)?;

    // A mistake in the flags ends the command. A cluster that is down does not.
    let Options { dial, assignments, .. } = Client::new(options)?.options;
    for endpoint in &dial.endpoints {
        dial.credentials.connector(endpoint).map_err(Failure::arguments)?;
    }
    dial.credentials
        .complete_password(|| password::ask_on_stderr("Password: "))
        .map_err(failure)?;

    let mut stop =
        StopSignals::new().map_err(|error| failure(format!("cannot wait for signals: {error}")))?;
    let console = Console::bind(address, dial, assignments).await.map_err(|error| {
        failure(format!("cannot listen on {address}: {error}; choose another port with --listen"))
    })?;
    output::write(format!("{}\n", console.url()).as_bytes())?;
    say("The console runs until Ctrl-C. Its address works like a password, so keep it private.");

    let opened = args.open.then(|| open_browser(&console.url()));
    if let Some(Err(error)) = &opened {
        warn(&format!("cannot start {}: {error}; open the address yourself", platform::OPENER));
    }
    tokio::select! {
        () = stop.received() => Ok(()),
        () = input_ends(args.exit_without_input) => Ok(()),
        never = console.serve() => match never {},
    }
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
