//! The program that `lock` runs, and the way to end it with all its descendants.
//!
//! The program is often a shell script, so a signal to its own process would leave the real work running. A process
//! group of its own would be easy to signal, but only one group can use the terminal: either the program's prompts
//! would stop it, or Ctrl-C would miss the script that has called `lock`. So the program stays in the caller's group,
//! and this module finds its descendants by their parents. That also reaches a descendant that has left the group.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, ExitStatus};
use std::time::Duration;

use quorate_base::platform;
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, wait};
use tokio::signal::unix::{self, SignalKind, signal};
use tokio::time::{Instant, sleep, sleep_until};

/// The time between two searches for processes that should have ended.
const POLL: Duration = Duration::from_millis(20);
/// A process that outlives SIGKILL for this long belongs to another user, or hangs in the kernel.
const KILL_WAIT_MAX: Duration = Duration::from_secs(5);

pub(super) struct LockedProgram {
    pid: Pid,
    /// `None` until the program's own process is reaped. Until then, no other process can get its ID.
    status: Option<ExitStatus>,
    /// The children that this process had before the program, such as the `tee` of `quorate ctl lock ... > >(tee log)`.
    inherited: Vec<Pid>,
    child_exits: unix::Signal,
}

impl LockedProgram {
    /// Starts the program `words[0]`. The caller must have no other child to wait for, because this type reaps them all.
    pub(super) fn start(words: &[OsString], variables: [(&str, String); 2]) -> io::Result<Self> {
        let child_exits = signal(SignalKind::child())?;
        let inherited = platform::children_by_parent().remove(&getpid()).unwrap_or_default();
        platform::adopt_orphans();
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]).envs(variables);
        // After a SIGKILL of this process, the lease would expire while the program runs.
        platform::kill_child_on_exit(&mut command);
        let pid = Pid::from_child(&command.spawn()?);

        // A terminal sends its signals to the whole group. The program decides whether they end it, and this process
        // must hold the lock until then. tokio never removes a handler, and those for SIGINT and SIGTERM exist already.
        // These two come after the start, so that the program inherits an ignored SIGHUP from `nohup`.
        for kind in [SignalKind::hangup(), SignalKind::quit()] {
            drop(signal(kind)?);
        }
        Ok(Self { pid, status: None, inherited, child_exits })
    }

    /// Waits for the exit of the program's own process.
    pub(super) async fn exited(&mut self) -> ExitStatus {
        loop {
            self.reap();
            if let Some(status) = self.status {
                return status;
            }
            self.child_exits.recv().await;
        }
    }

    /// Ends the program and its descendants: by SIGTERM until `kill_at`, and then by SIGKILL. Returns the processes
    /// that still run.
    pub(super) async fn end(mut self, kill_at: Instant) -> Vec<Pid> {
        if Instant::now() < kill_at {
            send(&self.processes(), Signal::TERM);
        }
        while Instant::now() < kill_at && !self.processes().is_empty() {
            sleep_until(kill_at.min(Instant::now() + POLL)).await;
        }

        // A process may fork between the search and the signal, so repeat both until the search finds nothing.
        let deadline = Instant::now() + KILL_WAIT_MAX;
        loop {
            let processes = self.processes();
            if processes.is_empty() || Instant::now() > deadline {
                return processes;
            }
            send(&processes, Signal::KILL);
            sleep(POLL).await;
        }
    }

    /// Returns the program and its descendants. A parent precedes its children, so that a shell gets a signal before it
    /// can see the end of one command and start the next.
    fn processes(&mut self) -> Vec<Pid> {
        self.reap();
        let mut children = platform::children_by_parent();
        let mut adopted = children.remove(&getpid()).unwrap_or_default();
        adopted.retain(|pid| *pid != self.pid && !self.inherited.contains(pid));
        let mut found = Vec::from_iter(self.status.is_none().then_some(self.pid));
        found.extend(adopted);
        let mut searched = 0;
        while let Some(parent) = found.get(searched) {
            let own = children.remove(parent).unwrap_or_default();
            found.extend(own);
            searched += 1;
        }
        found
    }

    fn reap(&mut self) {
        while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
            self.inherited.retain(|inherited| *inherited != pid);
            if pid == self.pid && self.status.is_none() {
                self.status = Some(ExitStatus::from_raw(status.as_raw()));
            }
        }
    }
}

fn send(processes: &[Pid], signal: Signal) {
    for pid in processes {
        // The process may have exited meanwhile. If it refuses the signal, the next search finds it again.
        let _ = kill_process(*pid, signal);
    }
}
