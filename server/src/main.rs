//! `quorate`: runs a member, the client or the demo. `docs/troubleshooting.md` lists the exit codes.

use std::ffi::OsString;
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};
use std::time::Duration;

use quorate_base::platform::{leave_batch_policy, own_program, set_process_name};
use quorate_member::config::{self, Config};
use quorate_member::telemetry;
use quorate_member::telemetry::Traces;
use quorate_server::cli::{self, Tool, certs, ctl, demo, discovery, migrate, snapshot};
use quorate_server::lifecycle;
use quorate_storage::data_dir::exit;
use quorate_storage::state::panics;

/// Other systems keep their own allocator, because jemalloc has no background threads on macOS.
#[cfg(target_os = "linux")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The options of jemalloc, as a C string. An arena keeps freed memory for ten seconds. With one arena per thread, the
/// process would need the budget for clients once for each thread. Each thread still has its own cache.
/// `cache_oblivious` would add a page to each buffer of 16 KiB or more.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "jemalloc reads this symbol, and nothing else defines it")]
#[unsafe(export_name = "_rjem_malloc_conf")]
#[used]
static ALLOCATOR_OPTIONS: &[u8; 32] = b"narenas:1,cache_oblivious:false\0";

/// The longest time in which a panic is reported before the process ends.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Set in a process that has replaced itself.
const OWN_RESTART: &str = "QUORATE_OWN_RESTART";

pub(crate) fn main() -> ExitCode {
    end_process_on_panic();
    restore_process_name();
    demo::end_member_with_demo();
    if let Some((program, args)) = ctl::args_of(arguments()) {
        let code = ctl::run(program, args, cli::command);
        if code != ExitCode::SUCCESS {
            snapshot::announce_refused(arguments(), None);
        }
        return code;
    }
    let args = cli::parse_args(arguments()).unwrap_or_else(|error| {
        if error.use_stderr() {
            snapshot::announce_refused(arguments(), std::env::var_os("ETCD_DATA_DIR"));
        }
        cli::with_other_faults(error, arguments(), variables()).exit()
    });
    match Tool::of(&args) {
        Some(Tool::Certs(options)) => {
            certs::run(&options).map_or_else(|error| refuse_start(&error), |()| ExitCode::SUCCESS)
        }
        Some(Tool::Demo(options)) => {
            demo::run(options).map_or_else(|error| refuse_start(&error), |()| ExitCode::SUCCESS)
        }
        Some(Tool::Snapshot(args)) => snapshot::run(&args),
        Some(Tool::Migrate(args)) => {
            let Err(error) = migrate::run(&args) else { return ExitCode::SUCCESS };
            print_error(&error);
            ExitCode::from(error.exit_code())
        }
        // Without a subcommand, the binary runs a member, as etcd does.
        None => match config::load(&args, variables()) {
            Ok(config) => run_member(config),
            Err(error) => refuse_start(&error),
        },
    }
}

/// Returns the command line, from the name of the program on.
///
/// etcd's image has no entry point, so a container's arguments begin with a program, such as `/usr/local/bin/etcd`.
/// This binary is the entry point of its image, and acts as that program.
fn arguments() -> impl Iterator<Item = OsString> {
    let first = std::env::args_os().nth(1).unwrap_or_default();
    let name = first.to_str().map(|path| path.strip_prefix("/usr/local/bin/").unwrap_or(path));
    let is_program = matches!(name, Some("etcd" | "etcdctl" | "etcdutl"));
    std::env::args_os().skip(usize::from(is_program))
}

/// Returns the environment variables that are valid UTF-8.
fn variables() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
}

/// Ends the process if any thread or task panics: the member must not go on with a broken invariant.
fn end_process_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if panics::is_caught(panic) {
            return;
        }
        // redb panics if its file is damaged. The process then restarts or ends as it does for any other damage.
        if let Some(damaged) = panics::of_file(panic) {
            if lifecycle::mark_after_panic(&damaged) {
                // This call returns only if the restart has failed. The exit code of the damage then says more.
                let _ = restart();
            }
            log_failure(&damaged, damaged.exit_code());
            telemetry::flush_logs();
            std::process::exit(damaged.exit_code().into());
        }
        telemetry::flush_logs();
        // The report hangs as long as its reader does.
        std::thread::spawn(|| {
            std::thread::sleep(REPORT_TIMEOUT);
            std::process::abort();
        });
        report(panic);
        std::process::abort();
    }));
}

fn has_collector_variables() -> bool {
    std::env::vars_os().any(|(name, _)| name.as_encoded_bytes().starts_with(b"OTEL_EXPORTER_OTLP_"))
}

fn run_member(mut config: Config) -> ExitCode {
    let traces = match config.traces.as_ref().map(Traces::start).transpose() {
        Ok(traces) => traces,
        // Pods often get OpenTelemetry's variables from a webhook. Release 0.7 starts whatever they say.
        Err(error) if has_collector_variables() => {
            config.notices.push(format!("{error}; this member sends no traces"));
            None
        }
        Err(error) => return refuse_start(&error),
    };
    if let Err(error) = telemetry::init_logs(&config.log, traces.as_ref()) {
        return refuse_start(&error);
    }
    for notice in &config.notices {
        tracing::warn!("{notice}");
    }
    let result = match discovery::complete(&mut config) {
        Ok(true) => lifecycle::run(&config),
        Ok(false) => Ok(()),
        Err(error) => {
            telemetry::flush_logs();
            return refuse_start(&error);
        }
    };
    if let Some(traces) = traces {
        traces.stop();
    }
    let code = match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if error.is_restart() => restart(),
        Err(error) if error.is_failed_restore() => {
            tracing::error!(%error, "the member failed");
            ExitCode::from(error.exit_code())
        }
        Err(error) => {
            let code = error.exit_code();
            if [exit::LOG_ABSENT, exit::LOG_DAMAGED, exit::STATE_DAMAGED].contains(&code) {
                let data_dir = config.member.data_dir.display();
                let wal_dir = config.member.wal_dir.as_ref();
                let wal_flag =
                    wal_dir.map_or_else(String::new, |dir| format!(" --wal-dir {}", dir.display()));
                tracing::info!(
                    "to save the keys that can still be read, run `quorate snapshot save --data-dir {data_dir}{wal_flag} FILE`"
                );
            }
            log_failure(&error, code);
            ExitCode::from(code)
        }
    };
    telemetry::flush_logs();
    code
}

/// Logs the last line: the error, and then its remedy.
fn log_failure(error: &dyn std::error::Error, code: u8) {
    let error = match exit::remedy(code) {
        Some(remedy) => format!("{error}; {remedy}"),
        None => error.to_string(),
    };
    telemetry::silence_other_threads();
    tracing::error!(%error, "the member failed");
    if code == exit::DATA_LOST {
        leave_termination_message(&error);
    }
}

/// Tells the operator why the member's data is unusable. It replaces a member with this exit code, unless the message says
/// that the disk has the only copy of some writes.
///
/// Kubernetes creates this file in each container, and copies it into the pod's status. Elsewhere the file does not exist.
fn leave_termination_message(message: &str) {
    if let Ok(mut file) = std::fs::OpenOptions::new().write(true).open("/dev/termination-log") {
        let _ = std::io::Write::write_all(&mut file, message.as_bytes());
    }
}

/// Replaces this process by a new one of the same program with the same arguments. The process ID stays, so neither a
/// container nor a service manager notices.
fn restart() -> ExitCode {
    let mut args = std::env::args_os();
    let name = args.next().unwrap_or_default();
    telemetry::flush_logs();
    leave_batch_policy();
    // The variable keeps an invalid quota file from stopping this start.
    let error = match own_program() {
        Ok(program) => Command::new(program).arg0(name).args(args).env(OWN_RESTART, "1").exec(),
        Err(error) => error,
    };
    tracing::error!(%error, "cannot restart; start this member by hand");
    ExitCode::FAILURE
}

/// Gives a restarted process its name back. The kernel has named it `exe`, so `pkill quorate` would miss it.
fn restore_process_name() {
    let program = std::path::PathBuf::from(std::env::args_os().next().unwrap_or_default());
    if let (Some(name), Some(_)) = (program.file_name(), std::env::var_os(OWN_RESTART)) {
        // The member works under any name.
        let _ = set_process_name(name);
    }
}

fn refuse_start(error: &dyn std::error::Error) -> ExitCode {
    print_error(error);
    ExitCode::from(1)
}

fn print_error(error: &dyn std::error::Error) {
    // `eprintln!` would panic if stderr is closed.
    let _ = writeln!(std::io::stderr(), "error: {error}");
}
