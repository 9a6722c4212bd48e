//! A member with an archive, and the commands that use them.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use quorate_harness::blocking::{COMMAND_DEADLINE, Client, succeed};
use quorate_harness::process::{Program, Server, run_to_end, wait_until};
use quorate_harness::wait::eventually;
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;
use tempfile::{NamedTempFile, TempDir};

use crate::quorate;

const DEADLINE: Duration = Duration::from_secs(120);

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Range {
    pub(crate) timeline: String,
    pub(crate) from_revision: i64,
    pub(crate) to_revision: i64,
    pub(crate) from_time: String,
    pub(crate) to_time: String,
}

/// A running `quorate snapshot follow`.
pub(crate) struct Archiver {
    child: Child,
    log: NamedTempFile,
}

impl Archiver {
    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(self.log.path()).unwrap_or_default()
    }

    pub(crate) fn wait_for_log(&self, text: &str) -> Result<()> {
        eventually(|| {
            self.log().contains(text).then_some(()).with_context(|| format!("no log has {text:?}"))
        })
    }

    pub(crate) fn stop(mut self) -> Result<()> {
        self.stop_with(0)
    }

    /// Sends SIGTERM, and expects this exit code.
    pub(crate) fn stop_with(&mut self, code: i32) -> Result<()> {
        kill_process(Pid::from_child(&self.child), Signal::TERM)?;
        let status = wait_until(&mut self.child, DEADLINE)?;
        ensure!(
            status.is_some_and(|status| status.code() == Some(code)),
            "{status:?}: {}",
            self.log()
        );
        Ok(())
    }
}

impl Drop for Archiver {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        // The test runner shows the log if the test fails.
        println!("{}", self.log());
    }
}

pub(crate) struct Fixture {
    pub(crate) server: Server,
    pub(crate) client: Client,
    pub(crate) archive: String,
    /// The binary of each `snapshot` command.
    pub(crate) binary: PathBuf,
    /// The whole environment of each command.
    pub(crate) variables: Vec<(&'static str, String)>,
    folder: TempDir,
}

impl Fixture {
    pub(crate) fn start(program: &Program) -> Result<Self> {
        let (server, folder) = (Server::start(program)?, tempfile::tempdir()?);
        let archive = folder.path().join("archive").display().to_string();
        Ok(Self {
            client: Client::open(&server.url())?,
            server,
            archive,
            binary: quorate().path,
            variables: Vec::new(),
            folder,
        })
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Returns `quorate snapshot` with these words.
    pub(crate) fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new(&self.binary);
        command.arg("snapshot").args(words).current_dir(self.folder.path());
        command.env_clear().envs(self.variables.clone());
        command
    }

    pub(crate) fn follow(&self, flags: &[&str]) -> Result<Archiver> {
        let log = NamedTempFile::new()?;
        let mut command = self.command(&["follow", &self.archive, "--interval=100ms"]);
        command.args(["--endpoints", &self.server.url()]).args(flags);
        Ok(Archiver { child: command.stderr(File::create(log.path())?).spawn()?, log })
    }

    /// Starts an archiver, and waits until it has a base.
    pub(crate) fn followed(&self) -> Result<Archiver> {
        let archiver = self.follow(&[])?;
        archiver.wait_for_log("stored a base")?;
        Ok(archiver)
    }

    pub(crate) fn put(&self, key: &str, value: impl Into<Bytes>) -> Result<i64> {
        let value = value.into();
        eventually(|| self.client.put(key, value.clone()))
    }

    /// Puts a key, and waits until its revision is restorable.
    pub(crate) fn put_archived(&self, key: &str) -> Result<i64> {
        let revision = self.put(key, key.to_owned())?;
        self.wait(|range| range.to_revision == revision).map(|_| revision)
    }

    /// Runs `quorate ctl`, and returns its output. A repeated command may find its own effect.
    pub(crate) fn ctl(&self, words: &str) -> Result<String> {
        ctl(&self.server, words, &self.variables)
    }

    pub(crate) fn ranges(&self) -> Result<Vec<Range>> {
        let status = succeed(&mut self.command(&["status", &self.archive, "--write-out", "json"]))?;
        let mut status: serde_json::Value = serde_json::from_str(&status)?;
        Ok(serde_json::from_value(status["ranges"].take())?)
    }

    /// Waits until the newest range meets a condition.
    pub(crate) fn wait(&self, condition: impl Fn(&Range) -> bool) -> Result<Range> {
        eventually(|| match self.ranges()?.pop() {
            Some(range) if condition(&range) => Ok(range),
            other => bail!("the newest range is {other:?}"),
        })
    }

    /// Starts a member that was restored with these flags. Also returns the output of the restore.
    pub(crate) fn restore(&self, flags: &[&str]) -> Result<(Server, String)> {
        let mut output = String::new();
        let server = Server::start_on(&quorate(), |data_dir, ports| {
            output = succeed(&mut self.restore_command(data_dir, &ports.peer_url(), flags))?;
            Ok(())
        })?;
        Ok((server, output))
    }

    /// The restore keeps the revision, unless the flags bump it.
    pub(crate) fn restore_command(&self, data_dir: &Path, peer: &str, flags: &[&str]) -> Command {
        let mut command = self.command(&["restore", &self.archive, "--name=default"]);
        command.arg("--data-dir").arg(data_dir).args(["--initial-advertise-peer-urls", peer]);
        command.arg(format!("--initial-cluster=default={peer}")).args(flags);
        if !flags.iter().any(|flag| flag.starts_with("--bump-revision")) {
            command.arg("--bump-revision=0");
        }
        command
    }

    /// Restores, and compares revision and keys with the original's at `revision`.
    pub(crate) fn assert_restores(
        &self,
        flags: &[&str],
        revision: i64,
    ) -> Result<(Server, String)> {
        let (restored, output) = self.restore(flags)?;
        let client = Client::open(&restored.url())?;
        let keys = eventually(|| client.all(revision))?;
        ensure!(keys == eventually(|| self.client.all(revision))?, "other keys at {revision}");
        ensure!(client.all(revision + 1).is_err(), "the revision is above {revision}");
        Ok((restored, output))
    }

    /// Checks that a restore fails with all these texts, and creates only its marker.
    pub(crate) fn assert_refuses(&self, flags: &[&str], texts: &[&str]) -> Result<()> {
        let data_dir = self.path("refused");
        assert_fails(&mut self.restore_command(&data_dir, "http://127.0.0.1:1", flags), texts)?;
        ensure!(std::fs::read_dir(&data_dir)?.count() == 1, "a refused restore has created data");
        // The one file is the marker of the failed restore.
        Ok(std::fs::remove_dir_all(data_dir)?)
    }
}

pub(crate) fn assert_fails(command: &mut Command, texts: &[&str]) -> Result<()> {
    let ended = run_to_end(command, COMMAND_DEADLINE)?;
    let has_texts = texts.iter().all(|text| ended.text.contains(text));
    ensure!(ended.code == Some(1) && has_texts, "expected {texts:?}: {}", ended.text);
    Ok(())
}

pub(crate) fn ctl(server: &Server, words: &str, variables: &[(&str, String)]) -> Result<String> {
    eventually(|| {
        let mut command = Command::new(quorate().path);
        command.args(["ctl", "--endpoints", &server.url()]).args(words.split(' '));
        let ended = run_to_end(command.env_clear().envs(variables.to_vec()), COMMAND_DEADLINE)?;
        let is_done =
            ["already exists", "lease not found"].iter().any(|it| ended.text.contains(it));
        ensure!(ended.code == Some(0) || is_done, "{words}: {}", ended.text);
        Ok(ended.text)
    })
}
