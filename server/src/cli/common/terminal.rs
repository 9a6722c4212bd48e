//! The terminal of a command: its size, and the key that ends a live view.

use std::io::{Read as _, stdin, stdout};

use rustix::process::getpgrp;
use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcgetpgrp, tcgetwinsize,
    tcsetattr,
};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

use super::failure::Failure;

/// A shell reports a process that a signal has ended by this number plus that of the signal.
const SIGNALLED: u8 = 128;

/// Returns the columns and the lines of standard output, if that is a terminal.
pub(crate) fn size() -> Option<(usize, usize)> {
    let size = tcgetwinsize(stdout()).ok()?;
    let is_known = size.ws_col > 0 && size.ws_row > 0;
    Some(if is_known { (size.ws_col.into(), size.ws_row.into()) } else { (80, 24) })
}

/// Returns the width of standard output. A pipe has no limit.
pub(crate) fn columns() -> usize {
    size().map_or(usize::MAX, |(columns, _)| columns)
}

/// Returns a row of a table. A name that does not fit behind its numbers gets the next line, and ends at the margin.
pub(crate) fn row(numbers: &str, name: &str, columns: usize) -> Vec<String> {
    if numbers.chars().count() + name.chars().count() <= columns {
        return vec![format!("{numbers}{name}")];
    }
    vec![numbers.trim_end().to_owned(), format!("{name:>columns$}")]
}

/// Makes the terminal pass on single keys, without an echo. Dropping it restores the terminal's modes.
struct SingleKeys(Termios);

impl SingleKeys {
    /// Returns `None` unless the process is in the foreground of a terminal. In the background, it would be stopped.
    fn start() -> Option<Self> {
        let original = tcgetattr(stdin()).ok().filter(|_| is_in_foreground())?;
        let keys = Self(original);
        keys.apply();
        Some(keys)
    }

    fn apply(&self) {
        let mut modes = self.0.clone();
        modes.local_modes.remove(LocalModes::ICANON | LocalModes::ECHO);
        modes.special_codes[SpecialCodeIndex::VMIN] = 1;
        set_modes(&modes);
    }
}

impl Drop for SingleKeys {
    fn drop(&mut self) {
        set_modes(&self.0);
    }
}

fn is_in_foreground() -> bool {
    tcgetpgrp(stdin()).is_ok_and(|group| group == getpgrp())
}

fn set_modes(modes: &Termios) {
    if is_in_foreground() {
        // A terminal that has hung up needs no modes.
        let _ = tcsetattr(stdin(), OptionalActions::Now, modes);
    }
}

/// Returns once the user presses `q`. A signal gives the exit code that the shell would have reported for it.
pub(crate) async fn quit() -> Result<(), Failure> {
    let listen = |kind: SignalKind| {
        signal(kind).map_err(|error| {
            Failure::new(Failure::ERROR, format!("cannot wait for signals: {error}"))
        })
    };
    // The handlers come first, so that no signal ends the process while the modes are changed.
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut terminate = listen(SignalKind::terminate())?;
    let mut quit = listen(SignalKind::quit())?;
    let mut resume = listen(SignalKind::from_raw(libc::SIGCONT))?;
    let keys = SingleKeys::start();

    let (sender, mut pressed) = oneshot::channel();
    if keys.is_some() {
        std::thread::spawn(move || {
            let mut bytes = stdin().lock().bytes().map_while(Result::ok);
            bytes.any(|byte| byte.eq_ignore_ascii_case(&b'q')).then(|| sender.send(()))
        });
    }
    let number = loop {
        tokio::select! {
            // The input also ends if the terminal hangs up.
            _ = &mut pressed, if keys.is_some() => return Ok(()),
            _ = interrupt.recv() => break libc::SIGINT,
            _ = terminate.recv() => break libc::SIGTERM,
            _ = quit.recv() => break libc::SIGQUIT,
            // After Ctrl-Z, the shell has set its own modes.
            _ = resume.recv() => keys.iter().for_each(SingleKeys::apply),
        }
    };
    Err(Failure::new(SIGNALLED + number as u8, ""))
}
