//! The log: JSON lines for machines, text for people on a terminal.
//!
//! If an output cannot be written, for example because its disk is full, its lines are lost and the member
//! goes on.
//!
//! If systemd has connected an output to its journal, each line carries its priority.

use std::fs::OpenOptions;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::path::PathBuf;

use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt;
use tracing_subscriber::layer::{Layer as _, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;

use super::etcd_lines::EtcdLines;
use super::log_output::{Outputs, Sink};
use super::log_rotation::{RotatedFile, Rotation};
use super::traces::{TRACES, Traces};

/// Libraries that log each frame or poll. Only their warnings and errors are logged.
const VERBOSE_LIBRARIES: [&str; 4] = ["h2", "hyper", "hyper_util", "opentelemetry"];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogConfig {
    /// The least severe messages that are logged.
    pub level: LevelFilter,
    pub format: LogFormat,
    pub dialect: LogDialect,
    /// Each line goes to all outputs.
    pub outputs: Vec<LogOutput>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// `Console` if the only output is a terminal, else `Json`.
    Auto,
    /// One JSON object per line.
    Json,
    /// Text for people.
    Console,
}

/// The field names, levels and phrases of JSON lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogDialect {
    Quorate,
    /// For filters and scripts that were written for etcd. [`LogFormat::Auto`] then means JSON on a terminal too.
    Etcd,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogOutput {
    Stderr,
    Stdout,
    File(PathBuf),
    RotatedFile(PathBuf, Rotation),
}

#[derive(Debug, thiserror::Error)]
pub enum LogError {
    #[error("cannot open {path}, an output of the log: {error}")]
    Open { path: PathBuf, error: io::Error },
    #[error("cannot start a thread for the log: {0}")]
    Thread(io::Error),
    #[error("this process has a log already")]
    Twice,
}

/// Starts the log of this process, and lets `traces` have its spans.
///
/// # Errors
/// Returns an error if an output cannot be opened, or the process has a log already.
pub fn init(config: &LogConfig, traces: Option<&Traces>) -> Result<(), LogError> {
    let terminal = match config.outputs[..] {
        [LogOutput::Stderr] => io::stderr().is_terminal(),
        [LogOutput::Stdout] => io::stdout().is_terminal(),
        _ => false,
    };
    let outputs = config.outputs.iter().map(open).collect::<Result<_, _>>()?;
    let outputs = Outputs::start(outputs).map_err(LogError::Thread)?;
    outputs.publish();
    let lines = fmt::layer()
        .with_writer(outputs)
        .with_ansi(terminal)
        .with_target(false)
        // tracing-subscriber reports lost lines to stderr, and panics if stderr is the broken output.
        .log_internal_errors(false);
    let warnings = config.level.min(LevelFilter::WARN);
    let targets = Targets::new()
        .with_default(config.level)
        .with_targets(VERBOSE_LIBRARIES.map(|library| (library, warnings)))
        .with_target(TRACES, LevelFilter::OFF);
    let is_json = match config.format {
        LogFormat::Auto => !terminal || config.dialect == LogDialect::Etcd,
        LogFormat::Json => true,
        LogFormat::Console => false,
    };
    let lines = match (is_json, config.dialect) {
        (true, LogDialect::Quorate) => {
            let lines = lines.json().flatten_event(true);
            lines.with_current_span(false).with_span_list(false).boxed()
        }
        (true, LogDialect::Etcd) => lines.event_format(EtcdLines).boxed(),
        (false, _) => lines.boxed(),
    };
    let mut layers = vec![lines.with_filter(targets).boxed()];
    layers.extend(traces.map(|traces| traces.layer().boxed()));
    tracing_subscriber::registry().with(layers).try_init().map_err(|_| LogError::Twice)
}

fn open(output: &LogOutput) -> Result<Sink, LogError> {
    Ok(match output {
        LogOutput::Stderr => standard_stream(io::stderr()),
        LogOutput::Stdout => standard_stream(io::stdout()),
        LogOutput::File(path) => {
            let file = OpenOptions::new().create(true).append(true).open(path);
            Sink::plain(file.map_err(|error| LogError::Open { path: path.clone(), error })?)
        }
        LogOutput::RotatedFile(path, rotation) => {
            let file = RotatedFile::open(path, *rotation);
            Sink::plain(file.map_err(|error| LogError::Open { path: path.clone(), error })?)
        }
    })
}

/// Recognizes the journal by its device and inode, as in `systemd.exec(5)`. A process with a redirected stream
/// inherits the variable too.
fn standard_stream(stream: impl AsFd + Write + Send + 'static) -> Sink {
    let is_journal = match (std::env::var("JOURNAL_STREAM"), rustix::fs::fstat(&stream)) {
        (Ok(journal), Ok(stat)) => journal == format!("{}:{}", stat.st_dev, stat.st_ino),
        _ => false,
    };
    Sink { writer: Box::new(stream), is_journal }
}
