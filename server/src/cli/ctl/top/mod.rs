//! `top`: the prefixes and clients with the most load, on all members together. `client::load` reads the load.
//!
//! ```text
//! report    chooses and sorts the rows; prints them as JSON
//! screen    prints them as tables, for a pipe or a terminal
//! ```

mod report;
mod screen;

use std::io::{IsTerminal as _, stdout};
use std::time::Duration;

use clap::Args;
use quorate_member::config::{self, duration};
use quorate_member::load::{Measure, WINDOW_SECONDS_MAX};
use tokio::time::{Instant, sleep_until};

use self::report::Report;
use self::screen::Terminal;
use super::client::Client;
use crate::cli::common::encode::Json;
use crate::cli::common::failure::Failure;
use crate::cli::common::flags::{self, ArgForms as _};
use crate::cli::common::output::{self, Format, Reply, Text};
use crate::cli::common::terminal;
use crate::client::load::{ClusterLoad, LoadReader, ORDERS};

/// A shorter interval would make `top` itself a source of load.
const INTERVAL_MIN: Duration = Duration::from_millis(100);
/// The windows without `--window`.
const WINDOW_SECONDS: [u32; 2] = [10, 300];

/// Shows the prefixes and clients with the most load, on all members
#[derive(Args)]
#[group(skip)]
pub(super) struct TopArgs {
    /// Show only this time, from 1s to 5m, instead of both 10s and 5m
    #[arg(long, text(""), value_name = "DURATION")]
    window: String,
    /// Sort by requests, read, written, watchers, events, errors or slow
    #[arg(long, text("requests"), value_name = "COLUMN")]
    sort: String,
    /// Rows of each table. Sources with 5 % of any column are always listed
    #[arg(long, text("10"), value_name = "NUMBER")]
    limit: String,
    /// Time between two refreshes on a terminal, where q quits
    #[arg(long, time("2s"), value_parser = flags::duration)]
    interval: Duration,
    /// Print once, also on a terminal
    #[arg(long, switch())]
    once: bool,
}

/// The checked values of the flags.
struct View {
    window_seconds: Vec<u32>,
    order: Measure,
    limit: usize,
    interval: Duration,
}

impl View {
    fn read(args: &TopArgs) -> Result<Self, Failure> {
        let invalid = |reason: &str| Failure::new(Failure::FEATURE, reason);
        let window_seconds = match args.window.as_str() {
            "" => Some(WINDOW_SECONDS.to_vec()),
            window => whole_seconds(window).map(|seconds| vec![seconds]),
        };
        let order = ORDERS.iter().find(|(name, _)| args.sort.eq_ignore_ascii_case(name));
        let interval = Some(args.interval).filter(|interval| *interval >= INTERVAL_MIN);
        Ok(Self {
            window_seconds: window_seconds
                .ok_or_else(|| invalid("--window takes a duration from 1s to 5m, like 30s"))?,
            order: order.map(|(_, measure)| *measure).ok_or_else(|| {
                invalid("--sort takes requests, read, written, watchers, events, errors or slow")
            })?,
            limit: config::integer(&args.limit)
                .ok_or_else(|| invalid("--limit takes a number of rows, like 20"))?,
            interval: interval.ok_or_else(|| invalid("--interval must be at least 100ms"))?,
        })
    }
}

fn whole_seconds(window: &str) -> Option<u32> {
    let allowed = Duration::from_secs(1)..=Duration::from_secs(WINDOW_SECONDS_MAX);
    let window = duration(window).filter(|window| allowed.contains(window))?;
    u32::try_from(window.as_secs()).ok()
}

pub(super) async fn run(client: &Client, args: &TopArgs) -> Result<(), Failure> {
    let output = client.options.output.check::<Report<'_>>()?;
    let view = View::read(args)?;
    let mut reader = LoadReader::new(&client.failover);
    let load = reader.read(&view.window_seconds).await?;
    let has_cursor =
        stdout().is_terminal() && std::env::var_os("TERM").is_none_or(|it| it != "dumb");
    if output.format == Format::Json || args.once || !has_cursor {
        return output.print(&Report::new(&load, view.order, view.limit));
    }

    tokio::select! {
        // A `q` that follows the first frame must find the terminal prepared.
        biased;
        ended = terminal::quit() => ended,
        failed = refresh(&mut reader, load, &view) => failed,
    }
}

impl Reply for Report<'_> {
    const FORMATS: &'static [Format] = &[Format::Simple, Format::Json];

    fn simple(&self, text: &mut Text) {
        screen::page(self, terminal::columns()).iter().for_each(|line| text.line(line));
    }

    fn json(&self, _hex: bool) -> Json {
        self.to_json()
    }
}

/// Draws frames until the output fails.
async fn refresh(
    reader: &mut LoadReader<'_>,
    mut load: ClusterLoad,
    view: &View,
) -> Result<(), Failure> {
    let mut failure = None;
    loop {
        let next_frame = Instant::now() + view.interval;
        let report = Report::new(&load, view.order, view.limit);
        output::write(screen::frame(&report, failure.as_ref(), Terminal::current()).as_bytes())?;
        sleep_until(next_frame).await;
        // An outage leaves the last numbers on the screen, below its reason.
        failure = reader.read(&view.window_seconds).await.map(|newer| load = newer).err();
    }
}
