//! `quorate migrate rehearse`: the flags, signals and output of a [rehearsal].

use std::cell::Cell;
use std::io::{self, ErrorKind, IsTerminal as _, Write as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use clap::Args;
use quorate_backup::{Forecast, Migration};
use quorate_base::platform;
use quorate_member::config::{self, Config, ConfigError};
use quorate_storage::os_fs::OsFs;
use tokio::signal::unix::{SignalKind, signal};

use super::common::flags::{Sourced, WithSource};
use super::common::login::{self, LoginFlags};
use super::common::member_flags::{MemberFlags, hide_for_migration};
use super::common::start_checks::check_other_settings;
use crate::client::split_endpoints;
use crate::lifecycle::{ServerError, preflight, setup};
use crate::rehearsal::{self, HashInterval, Plan, Report};

/// The time between two lines of progress on a terminal, and in a log.
const PROGRESS_INTERVALS: (Duration, Duration) =
    (Duration::from_millis(250), Duration::from_secs(60));

/// Replays the writes of a running etcd in a scratch store, and compares the hashes
#[derive(Args)]
#[group(skip)]
#[command(mut_args = hide_for_migration)]
#[command(
    after_help = "Run this beside one member of etcd 3.5 to 3.7, with all flags and variables of that member. It only reads. \
    It costs etcd a snapshot. Each hash pauses that member's writes for a scan of all rows, so choose a \
    follower. Exit code 0 means that something was compared, all of it was equal, and `migrate --check` would \
    refuse nothing. A rehearsal proves nothing about Raft, watches or latency."
)]
pub(super) struct RehearseArgs {
    #[arg(long, value_parser = duration, help = "End after this time [default: at Ctrl-C]")]
    duration: Option<Duration>,
    /// Time between two hashes; without this flag, it doubles while they are equal, up to 4h
    #[arg(long, value_name = "DURATION", default_value = "4m", value_parser = WithSource(duration))]
    hash_interval: Sourced<Duration>,
    #[arg(long, value_name = "DIR")]
    #[arg(
        help = "Directory for a private copy of all data, best on another disk than etcd's [default: $TMPDIR or /var/tmp]"
    )]
    scratch_dir: Option<PathBuf>,
    /// Format of the report
    #[arg(long, short, value_name = "FORMAT", default_value = "simple")]
    #[arg(value_parser = ["simple", "json"])]
    write_out: String,
    #[arg(long, value_name = "URLS")]
    #[arg(help = "Client URL of the member [default: its --advertise-client-urls]")]
    endpoints: Option<String>,
    #[command(flatten)]
    login: LoginFlags,
    #[command(flatten)]
    member: MemberFlags,
}

fn duration(text: &str) -> Result<Duration, &'static str> {
    config::duration(text).ok_or("expected a duration like 90s, 30m or 48h")
}

/// Rehearses, and prints the report. Fails unless the rehearsal has passed.
pub(super) fn run(args: &RehearseArgs) -> Result<(), ConfigError> {
    let cannot_start = |error: io::Error| ConfigError(format!("cannot start: {error}"));
    let (config, mut faults) = args.member.config_despite_faults()?;
    let has_valid_settings = faults.is_empty();
    faults.extend(config.notices.iter().filter(|text| text.contains(config::BESIDE_FILE)).cloned());
    let credentials = args.login.credentials().map_err(ConfigError)?;
    login::ask_password(&credentials).map_err(ConfigError)?;

    let screen =
        Screen { is_terminal: io::stderr().is_terminal(), shown_at: Cell::new(Instant::now()) };
    let say = |line: &str| screen.say(line);
    let mut report = Report::default();
    faults.into_iter().for_each(|fault| report.refuse(fault, &say));
    let check_settings = |migration: &Migration, forecast: &mut Forecast| match has_valid_settings {
        true => check_settings(&config, migration, forecast),
        false => forecast
            .warnings
            .push("the certificates are checked only with valid settings".to_owned()),
    };
    let temporary = std::env::var_os("TMPDIR").filter(|dir| !dir.is_empty()).map(PathBuf::from);
    let scratch_parent = args.scratch_dir.clone().or(temporary);
    let signals = count_signals().map_err(cannot_start)?;
    let plan = Plan {
        setup: setup(&config, Arc::new(OsFs)).map_err(cannot_start)?,
        compression: crate::lifecycle::compression(&config),
        drops_v2: config.member.drops_v2,
        endpoints: endpoints(args, &config),
        credentials,
        // `/tmp` is often in memory.
        scratch_parent: scratch_parent.unwrap_or_else(|| "/var/tmp".into()),
        duration: args.duration,
        hash_interval: hash_interval(args),
        signals: &signals,
        check_settings: &check_settings,
        say: &say,
        show_progress: &|line| screen.show_progress(line),
    };
    rehearsal::run(&plan, &mut report);

    screen.write("");
    let text = match args.write_out == "json" {
        true => serde_json::to_string(&report).expect("a report has only texts and numbers") + "\n",
        false => report.to_string(),
    };
    let printed = io::stdout().write_all(text.as_bytes());
    match report.objection() {
        Some(objection) => Err(ConfigError(objection.to_owned())),
        None => printed.map_err(|error| ConfigError(format!("cannot print the report: {error}"))),
    }
}

fn hash_interval(args: &RehearseArgs) -> HashInterval {
    match args.hash_interval {
        Sourced { value, typed: None } => HashInterval::Doubling(value),
        Sourced { value, typed: Some(_) } => HashInterval::Fixed(value),
    }
}

fn endpoints(args: &RehearseArgs, config: &Config) -> Vec<String> {
    let variable = std::env::var("ETCDCTL_ENDPOINTS").ok().filter(|urls| !urls.is_empty());
    match args.endpoints.as_ref().or(variable.as_ref()) {
        Some(urls) => split_endpoints(urls).map(str::to_owned).collect(),
        None => {
            config.member.advertise_client_urls.iter().map(|url| url.as_str().to_owned()).collect()
        }
    }
}

/// Runs the checks of `migrate --check`, except for that of the listen addresses, which etcd holds.
fn check_settings(config: &Config, migration: &Migration, forecast: &mut Forecast) {
    forecast.add(match preflight::check_files(config, migration) {
        Err(ServerError::Io(error) | ServerError::SelfSigned { error, .. })
            if error.kind() == ErrorKind::ReadOnlyFilesystem =>
        {
            Ok(vec![format!(
                "some files were not checked, because their mount is read-only: {error}"
            )])
        }
        checked => checked,
    });
    forecast.add(check_other_settings(config));
}

/// Counts the signals that would end the process, and so leave the scratch store behind.
fn count_signals() -> io::Result<Arc<AtomicU32>> {
    let count = Arc::new(AtomicU32::new(0));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let hangup = (!ignores_hangup()).then(SignalKind::hangup);
    for kind in [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::quit()]
        .into_iter()
        .chain(hangup)
    {
        let mut signals = runtime.block_on(async { signal(kind) })?;
        let count = count.clone();
        runtime.spawn(async move {
            while signals.recv().await.is_some() {
                count.fetch_add(1, Ordering::Relaxed);
            }
        });
    }
    std::thread::Builder::new()
        .name("signals".into())
        .spawn(move || runtime.block_on(std::future::pending::<()>()))?;
    Ok(count)
}

/// Returns whether the process runs under `nohup`. SIGHUP is the lowest bit of the mask.
fn ignores_hangup() -> bool {
    let status = platform::read_kernel_file("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .is_some_and(|mask| mask & 1 == 1)
}

/// Standard error. On a terminal, each line replaces the line of progress.
struct Screen {
    is_terminal: bool,
    shown_at: Cell<Instant>,
}

impl Screen {
    fn say(&self, line: &str) {
        self.write(&format!("{line}\n"));
    }

    fn show_progress(&self, line: &str) {
        let (on_terminal, in_log) = PROGRESS_INTERVALS;
        match self.shown_at.get().elapsed() {
            elapsed if self.is_terminal && elapsed >= on_terminal => self.write(line),
            elapsed if elapsed >= in_log => self.say(line),
            _ => return,
        }
        self.shown_at.set(Instant::now());
    }

    fn write(&self, text: &str) {
        let erase = if self.is_terminal { "\r\x1b[K" } else { "" };
        // A closed output is no reason to end a rehearsal.
        let _ = io::stderr().write_all(format!("{erase}{text}").as_bytes());
    }
}
