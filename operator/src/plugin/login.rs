//! Lets the login helper of a kubeconfig reach the user, although the plugin reads the output of `kubectl`.
//!
//! Any call of `kubectl` may start the helper, also in the middle of a command, when a token has expired. The helper
//! prints to the standard error of that call. It gets the standard input only if that is a terminal.
//!
//! The errors of `kubectl` share that pipe, and the plugin expects some of them. But `kubectl` exits after an error,
//! and waits after a prompt. So the plugin shows the text of a call that still runs, and keeps all text for its error.

use std::fs::File;
use std::io::{self, IsTerminal as _, Read, Write as _};
use std::process::Stdio;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::plugin::text::printable;

/// A text appears once its call has outlived it by this time, or by at most twice this time.
const PROMPT_DELAY: Duration = Duration::from_millis(400);
/// A login helper may keep the pipe open after `kubectl` has exited.
const END_WAIT_MAX: Duration = Duration::from_secs(5);
const TEXT_BYTES_MAX: usize = 16 << 10;
/// `kubectl` says this of a helper with `interactiveMode: Always` if its standard input is no terminal.
const NEEDS_TERMINAL: &str = "cannot support interactive mode";

/// Returns the user's terminal as the standard input of a call, also if the plugin's own input is a pipe.
pub(super) fn terminal() -> Option<Stdio> {
    if io::stdin().is_terminal() {
        return Some(Stdio::inherit());
    }
    let is_watched = io::stderr().is_terminal();
    is_watched.then(|| File::open("/dev/tty").ok()).flatten().map(Stdio::from)
}

/// The standard error of a call. A thread reads it, so that a full pipe never blocks `kubectl`.
pub(super) struct ErrorOutput {
    received: Arc<Mutex<Received>>,
    /// Disconnects at the end of the pipe.
    end: Receiver<()>,
}

/// The last bytes of the pipe, and how many of them have arrived since the last look.
#[derive(Default)]
struct Received {
    bytes: Vec<u8>,
    unseen_bytes: usize,
}

impl ErrorOutput {
    pub(super) fn read(mut pipe: impl Read + Send + 'static) -> Self {
        let (sender, end) = channel();
        let output = Self { received: Arc::default(), end };
        let received = Arc::clone(&output.received);
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(count @ 1..) = pipe.read(&mut buffer) {
                let mut received = received.lock().unwrap_or_else(PoisonError::into_inner);
                received.bytes.extend(&buffer[..count]);
                let excess = received.bytes.len().saturating_sub(TEXT_BYTES_MAX);
                received.bytes.drain(..excess);
                received.unseen_bytes = (received.unseen_bytes + count).min(TEXT_BYTES_MAX);
            }
            drop(sender);
        });
        output
    }

    /// Waits for the result of the call, and shows its prompts meanwhile.
    pub(super) fn relay_until<T>(
        &self,
        result: &Receiver<T>,
        limit: Duration,
    ) -> Result<T, RecvTimeoutError> {
        let started = Instant::now();
        let mut held = String::new();
        loop {
            match result.recv_timeout(PROMPT_DELAY) {
                Err(RecvTimeoutError::Timeout) if started.elapsed() < limit => {}
                outcome => return outcome,
            }
            // A prompt need not end its line.
            let _ = write!(io::stderr(), "{}", plain(&held));
            held = self.take_unseen();
        }
    }

    fn take_unseen(&self) -> String {
        let mut received = self.received.lock().unwrap_or_else(PoisonError::into_inner);
        let start = received.bytes.len() - std::mem::take(&mut received.unseen_bytes);
        String::from_utf8_lossy(&received.bytes[start..]).into_owned()
    }

    /// Returns the error of a call that has ended, or `None` if the call has printed nothing.
    pub(super) fn error(&self) -> Option<String> {
        let _ = self.end.recv_timeout(END_WAIT_MAX);
        let received = self.received.lock().unwrap_or_else(PoisonError::into_inner);
        let text = String::from_utf8_lossy(&received.bytes);
        let mut text = text.trim().trim_start_matches("error: ").to_owned();
        if text.contains(NEEDS_TERMINAL) {
            text += "; set `interactiveMode: IfAvailable` for this user in the kubeconfig";
        }
        Some(text).filter(|text| !text.is_empty())
    }
}

/// Removes colors and all other control of the terminal, because a pod may write to the same pipe.
fn plain(text: &str) -> String {
    let mut parts = text.split("\x1b[");
    let first = parts.next();
    let rest =
        parts.map(|part| part.split_once(|it| ('@'..='~').contains(&it)).unwrap_or_default().1);
    printable(&first.into_iter().chain(rest).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prompt_loses_only_its_colors() {
        assert_eq!(
            plain("Enter \x1b[1;32mAB-12\x1b[0m at\nhttps://a/\x07: "),
            "Enter AB-12 at\nhttps://a/ : "
        );
    }

    #[test]
    fn long_output_keeps_its_end() {
        let output =
            ErrorOutput::read(io::Cursor::new("x".repeat(3 * TEXT_BYTES_MAX) + "(NotFound)"));
        let error = output.error().unwrap();
        assert!(error.len() == TEXT_BYTES_MAX && error.ends_with("(NotFound)"));
        assert_eq!((output.take_unseen(), output.take_unseen()), (error, String::new()));
    }
}
