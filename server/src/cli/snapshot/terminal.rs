//! The [`Host`] of a real process: prints its lines, its warnings and its progress, and uses the machine's clock and disk.

use std::io::{self, IsTerminal as _, Write as _};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::LocalBoxFuture;
use quorate_backup::commands::Host;
use quorate_backup::commands::error::{SnapshotError, failed};
use quorate_backup::{archive, location};
use quorate_base::text::size;
use quorate_storage::fs::SharedFs;
use quorate_storage::os_fs::OsFs;

use crate::cli::common::output::unless_closed;

/// Time between two reports of progress on a terminal.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

pub(super) struct Terminal;

impl Host for Terminal {
    fn say(&self, line: &str) -> Result<(), SnapshotError> {
        say(line)
    }

    fn warn(&self, text: &str) {
        warn(text);
    }

    fn progress(&self, verb: &'static str) -> Box<location::Progress> {
        Box::new(Progress::callback(verb))
    }

    fn replay_report(&self) -> archive::Report {
        archive::Report {
            downloaded: Box::new(Progress::callback("Downloaded")),
            replayed: Box::new(Progress::counter("Read revision")),
            written: Box::new(Progress::callback("Restored")),
            skipped: |reason| warn(&format!("skipping an object: {reason}")),
            // An unwritable stdout fails the last lines anyway.
            noted: |note| drop(say(note)),
        }
    }

    fn disk(&self) -> SharedFs {
        Arc::new(OsFs)
    }

    fn now(&self) -> Instant {
        Instant::now()
    }

    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'_, ()> {
        Box::pin(tokio::time::sleep(duration))
    }

    fn random(&self) -> u32 {
        archive::random()
    }
}

/// Prints a line. A reader that has gone must not stop a restore or a save halfway, nor fail one that has finished.
pub(super) fn say(text: &str) -> Result<(), SnapshotError> {
    unless_closed(writeln!(io::stdout(), "{text}")).map_err(failed("write to standard output"))
}

pub(super) fn warn(text: &str) {
    // A closed stderr must not fail a backup or a restore.
    let _ = writeln!(io::stderr(), "warning: {text}");
}

/// Reports progress to a person. Without a terminal it prints nothing.
pub(super) struct Progress {
    verb: &'static str,
    /// Formats an amount.
    unit: fn(u64) -> String,
    reported: Instant,
    is_shown: bool,
}

impl Progress {
    pub(super) fn new(verb: &'static str) -> Self {
        Self { verb, unit: size, reported: Instant::now(), is_shown: false }
    }

    pub(super) fn callback(verb: &'static str) -> impl FnMut(u64, u64) {
        let mut progress = Self::new(verb);
        move |bytes, total_bytes| progress.report(bytes, total_bytes)
    }

    /// As [`Progress::callback`], for a number of things.
    pub(super) fn counter(verb: &'static str) -> impl FnMut(u64, u64) {
        let mut progress = Self::new(verb);
        progress.unit = |count| count.to_string();
        move |count, total| progress.report(count, total)
    }

    pub(super) fn report(&mut self, done: u64, total: u64) {
        if self.reported.elapsed() < PROGRESS_INTERVAL || !io::stderr().is_terminal() {
            return;
        }
        (self.reported, self.is_shown) = (Instant::now(), true);
        let (done, total) = ((self.unit)(done), (self.unit)(total));
        // Progress is worth no error.
        let _ = write!(io::stderr(), "\r{:48}", format!("{} {done} of {total}", self.verb));
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.is_shown {
            let _ = write!(io::stderr(), "\r{:48}\r", "");
        }
    }
}
