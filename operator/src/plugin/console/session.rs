//! Runs a long call of `kubectl` that cannot outlive the plugin, even after SIGKILL.
//!
//! `kubectl port-forward` never notices that its parent has gone. So a second process of the plugin stands between both.
//! The kernel closes the standard input of that supervisor when the plugin ends, and the supervisor then kills `kubectl`.

use std::ffi::OsString;
use std::io::{self, BufRead as _, BufReader, Read, Write as _};
use std::process::{Child, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::thread;
use std::time::Duration;

use crate::plugin::error::{Error, Result, fail};
use crate::plugin::kubectl::{Kubectl, not_started};
use crate::plugin::login::ErrorOutput;

/// The hidden command that runs [`supervise`].
pub(crate) const SUPERVISE: &str = "supervise";
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A running call. Dropping it ends the call.
pub(super) struct Session {
    supervisor: Child,
    first_line: Receiver<String>,
    errors: ErrorOutput,
}

impl Session {
    pub(super) fn start(kubectl: &Kubectl, args: &[&str]) -> Result<Self> {
        let failed = |error| Error::Failed(format!("the plugin cannot run itself: {error}"));
        let mut command = kubectl.command_of(std::env::current_exe().map_err(failed)?);
        command.args([SUPERVISE, "--"]).args(args);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut supervisor = command.spawn().map_err(failed)?;
        let first_line = first_line(supervisor.stdout.take().expect("stdout is piped"));
        let errors = ErrorOutput::read(supervisor.stderr.take().expect("stderr is piped"));
        Ok(Self { supervisor, first_line, errors })
    }

    /// Returns the first line of the output, or the error of a call that ends without output.
    pub(super) fn first_line(&self, limit: Duration) -> Result<String> {
        match self.errors.relay_until(&self.first_line, limit) {
            Ok(line) => Ok(line),
            Err(RecvTimeoutError::Disconnected) => {
                Err(Error::Kubectl(self.errors.error().unwrap_or("kubectl has exited".to_owned())))
            }
            Err(RecvTimeoutError::Timeout) => fail("kubectl got no response within --timeout"),
        }
    }

    /// Writes an empty line to the input of `kubectl`.
    pub(super) fn send_heartbeat(&mut self) {
        // After a failure, `has_ended` is true.
        let _ = self.supervisor.stdin.as_mut().map(|input| input.write_all(b"\n"));
    }

    pub(super) fn has_ended(&mut self) -> bool {
        !matches!(self.supervisor.try_wait(), Ok(None))
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        // `wait` first closes the supervisor's input.
        let _ = self.supervisor.wait();
    }
}

/// Runs `kubectl` with this process's input and output, until `kubectl` exits or the input ends.
pub(crate) fn supervise(kubectl: &Kubectl, args: &[OsString]) -> Result<()> {
    let mut command = kubectl.command();
    let spawned = command.args(args).stdin(Stdio::piped()).spawn();
    let mut child = spawned.map_err(|error| not_started(&error))?;
    let mut input = child.stdin.take().expect("stdin is piped");
    let copying = thread::spawn(move || io::copy(&mut io::stdin(), &mut input));
    while !copying.is_finished() && matches!(child.try_wait(), Ok(None)) {
        thread::sleep(POLL_INTERVAL);
    }
    // The child may have exited already.
    let _ = child.kill().and_then(|()| child.wait());
    Ok(())
}

/// Discards the further lines, so that a full pipe never blocks `kubectl`.
fn first_line(pipe: impl Read + Send + 'static) -> Receiver<String> {
    let (sender, receiver) = sync_channel(1);
    thread::spawn(move || {
        let mut reader = BufReader::new(pipe);
        let line = reader.by_ref().lines().next()?.ok()?;
        sender.send(line).ok()?;
        io::copy(&mut reader, &mut io::sink()).ok()
    });
    receiver
}
