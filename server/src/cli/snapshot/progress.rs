//! Shows the progress of long commands.

use std::io::{self, IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

use crate::text::size;

/// Time between two reports of progress on a terminal.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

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
