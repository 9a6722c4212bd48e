//! Reads passwords from standard input. A terminal does not show them.

use std::io::{self, Read as _, Write as _};

use rustix::process::{Signal, getpid, kill_process};
use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcsetattr,
};

use super::output::unless_closed;

const LINE_BYTES_MAX: u64 = 4096;

/// An unset shell variable must not create a user that any client can log in as.
pub(crate) const EMPTY: &str = "the password is empty, so nothing was changed; give a password, or for a user who logs in \
    only by certificate, use `user add --no-password`";
/// etcdctl keeps only the first word, which leaves a weak password. Keeping all words would lock out the clients of a
/// script that relies on that.
const SPACES: &str = "the password has a space, at which etcdctl would cut it off, so nothing was changed; to set the \
    whole password, omit --interactive=false, and give the line twice";

/// Prints a prompt and reads one line.
pub(crate) fn ask(prompt: &str) -> Result<String, String> {
    text(match tcgetattr(io::stdin()) {
        Ok(terminal) => ask_terminal(prompt, &terminal),
        // Scripts that were written for `etcdctl` expect the prompt in their output.
        Err(_) => unless_closed(writeln!(io::stdout(), "{prompt}")).and_then(|()| read_line(b'\n')),
    })
}

/// Is [`ask`] for a command that keeps its standard output free of prompts.
pub(crate) fn ask_on_stderr(prompt: &str) -> Result<String, String> {
    text(match tcgetattr(io::stdin()) {
        Ok(terminal) => ask_terminal(prompt, &terminal),
        Err(_) => unless_closed(writeln!(io::stderr(), "{prompt}")).and_then(|()| read_line(b'\n')),
    })
}

/// Reads the new password of a user: twice after prompts, or once without a prompt.
pub(crate) fn ask_new(user: &str, is_interactive: bool) -> Result<String, String> {
    if !is_interactive {
        let line = text(read_line(b'\n'))?;
        let mut words = line.split_whitespace();
        return match (words.next(), words.next()) {
            (Some(password), None) => Ok(password.to_owned()),
            (None, _) => Err(EMPTY.to_owned()),
            (Some(_), Some(_)) => Err(SPACES.to_owned()),
        };
    }
    let password = ask(&format!("Password of {user}: "))?;
    if password.is_empty() {
        return Err(EMPTY.to_owned());
    }
    if password != ask(&format!("Type password of {user} again for confirmation: "))? {
        return Err(
            "the passwords differ; try again, or in a script use --interactive=false".to_owned()
        );
    }
    Ok(password)
}

fn ask_terminal(prompt: &str, terminal: &Termios) -> io::Result<Vec<u8>> {
    // Ctrl-C ends the line instead of the process, so that the echo is restored before the signal.
    let interrupt = terminal.special_codes[SpecialCodeIndex::VINTR];
    let mut silent = terminal.clone();
    silent.local_modes.remove(LocalModes::ECHO | LocalModes::ISIG);
    silent.special_codes[SpecialCodeIndex::VEOL] = interrupt;
    tcsetattr(io::stdin(), OptionalActions::Now, &silent)?;
    let line = unless_closed(write!(io::stderr(), "{prompt}")).and_then(|()| read_line(interrupt));
    tcsetattr(io::stdin(), OptionalActions::Now, terminal)?;
    unless_closed(writeln!(io::stderr()))?;
    if line.as_ref().is_ok_and(|line| line.last() == Some(&interrupt)) {
        kill_process(getpid(), Signal::INT)?;
        return Err(io::ErrorKind::Interrupted.into());
    }
    line
}

/// Reads up to and including a line break or the byte `end`.
fn read_line(end: u8) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    for byte in io::stdin().lock().take(LINE_BYTES_MAX).bytes() {
        let byte = byte?;
        line.push(byte);
        if byte == b'\n' || byte == end {
            break;
        }
    }
    Ok(line)
}

fn text(line: io::Result<Vec<u8>>) -> Result<String, String> {
    let line = line.map_err(|error| format!("cannot read the password: {error}"))?;
    let line = String::from_utf8(line).map_err(|_| "the password is not UTF-8")?;
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}
