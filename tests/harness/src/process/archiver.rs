//! A running `quorate snapshot follow`, and the commands that read its archive.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;
use tempfile::TempDir;

use super::{Ports, STOP_DEADLINE, free_port, get_plain, wait_until};
use crate::wait::poll;

const POLL: Duration = Duration::from_millis(50);

/// Revisions that an archive can restore.
#[derive(Clone, Debug, Deserialize)]
pub struct Range {
    pub timeline: String,
    pub from_revision: i64,
    pub to_revision: i64,
}

/// The reply of `/status`, or the output of `snapshot status`.
#[derive(Debug, Deserialize)]
pub struct Status {
    pub ranges: Vec<Range>,
    pub lag_seconds: Option<f64>,
}

impl Status {
    /// Returns the newest restorable revision, or 0.
    pub fn revision(&self) -> i64 {
        self.ranges.last().map_or(0, |range| range.to_revision)
    }
}

/// An archiver with its directory. Dropping it kills the process and deletes the archive.
#[derive(Debug)]
pub struct Archiver {
    binary: PathBuf,
    follow: Command,
    child: Child,
    address: SocketAddr,
    folder: TempDir,
}

impl Archiver {
    /// Starts to archive a cluster into an empty directory, without waiting.
    pub fn spawn(binary: &Path, urls: &[String], flags: &[&str]) -> anyhow::Result<Self> {
        let folder = tempfile::Builder::new().prefix("quorate-test-").tempdir()?;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, free_port()?));
        let log = File::options().create(true).append(true).open(folder.path().join("log"))?;
        let mut follow = Command::new(binary);
        follow.args(["snapshot", "follow"]).arg(folder.path().join("archive")).args(flags);
        follow.args(["--endpoints", &urls.join(","), "--listen", &address.to_string()]);
        follow.env("TMPDIR", folder.path()).stdin(Stdio::null());
        let child = follow.stdout(log.try_clone()?).stderr(log).spawn()?;
        Ok(Self { binary: binary.to_owned(), follow, child, address, folder })
    }

    /// Ends the process with SIGKILL.
    pub fn kill(&mut self) -> anyhow::Result<()> {
        self.check_running()?;
        self.child.kill()?;
        Ok(self.child.wait().map(drop)?)
    }

    /// Starts the process again on the same archive, without waiting.
    pub fn respawn(&mut self) -> anyhow::Result<()> {
        self.child = self.follow.spawn()?;
        Ok(())
    }

    /// Sends SIGTERM, and expects the exit code 0.
    pub fn terminate(&mut self) -> anyhow::Result<()> {
        self.check_running()?;
        kill_process(Pid::from_child(&self.child), Signal::TERM)?;
        let status = wait_until(&mut self.child, STOP_DEADLINE)?;
        ensure!(status.is_some_and(|it| it.success()), "{status:?} after SIGTERM:\n{}", self.log());
        Ok(())
    }

    fn check_running(&mut self) -> anyhow::Result<()> {
        match self.child.try_wait()? {
            Some(status) => bail!("the archiver ended with {status}:\n{}", self.log()),
            None => Ok(()),
        }
    }

    /// Asks the running process for its status.
    pub fn status(&self) -> anyhow::Result<Status> {
        let (_, body) = get_plain(self.address, "/status", super::HTTP_TIMEOUT)?;
        serde_json::from_str(&body).with_context(|| format!("an unexpected status: {body}"))
    }

    /// Returns the page `/metrics` of the running process.
    pub fn metrics(&self) -> anyhow::Result<String> {
        Ok(get_plain(self.address, "/metrics", super::HTTP_TIMEOUT)?.1)
    }

    /// Waits until the archive reaches this revision. Returns its newest revision.
    pub fn wait_archived(&mut self, revision: i64, within: Duration) -> anyhow::Result<i64> {
        let mut archived = None;
        poll(within, POLL, || {
            archived = self
                .status()
                .ok()
                .map(|status| status.revision())
                .filter(|found| *found >= revision);
            if archived.is_none() {
                self.check_running()?;
            }
            Ok(archived.is_some())
        })?;
        archived.with_context(|| {
            format!("revision {revision} is not archived: {:?}\n{}", self.status(), self.log())
        })
    }

    /// Returns `quorate snapshot VERB ARCHIVE`.
    pub fn command(&self, verb: &str) -> Command {
        let mut command = Command::new(&self.binary);
        command.args(["snapshot", verb]).arg(self.folder.path().join("archive"));
        command
    }

    /// Returns the command that restores the archive, with its revisions, for a single [`Server`](super::Server).
    pub fn restore(&self, data_dir: &Path, ports: Ports) -> Command {
        let (mut command, url) = (self.command("restore"), ports.peer_url());
        command.arg("--data-dir").arg(data_dir).arg(format!("--initial-cluster=default={url}"));
        command.arg(format!("--initial-advertise-peer-urls={url}")).arg("--bump-revision=0");
        command
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the output of all starts.
    pub fn log(&self) -> String {
        let bytes = std::fs::read(self.folder.path().join("log")).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

impl Drop for Archiver {
    fn drop(&mut self) {
        // Both fail only if the process has ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
