//! Runs `etcdctl` or `quorate ctl`, and keeps standard output and standard error apart.

use std::io::{Read as _, Seek as _, Write as _};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::Context as _;
use rustix::process::{Pid, Signal, kill_process};

use crate::process::wait_until;

pub const COMMAND_DEADLINE: Duration = Duration::from_secs(60);

/// One of the two clients.
#[derive(Debug)]
pub struct Tool {
    pub path: PathBuf,
    pub endpoints: String,
}

#[derive(Debug)]
pub struct Ended {
    /// `None` if a signal ended the command.
    pub code: Option<i32>,
    pub out: String,
    pub errors: String,
}

impl Tool {
    pub fn run(&self, words: &[&str], input: &str) -> anyhow::Result<Ended> {
        self.run_until(words, input, "")
    }

    /// Runs a command to its end. Once it has printed `last`, it gets a SIGTERM. Until then its input stays open.
    pub fn run_until(&self, words: &[&str], input: &str, last: &str) -> anyhow::Result<Ended> {
        let mut errors = tempfile::tempfile()?;
        let mut child = Command::new(&self.path)
            .args(words)
            .env("ETCDCTL_ENDPOINTS", &self.endpoints)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(errors.try_clone()?)
            .spawn()?;
        let mut stdin = child.stdin.take();
        // Fails if the command ends without reading.
        let _ = stdin.as_mut().context("standard input is a pipe")?.write_all(input.as_bytes());
        let _open_stdin = stdin.filter(|_| !last.is_empty());
        let mut stdout = child.stdout.take().context("standard output is a pipe")?;
        let (mut out, mut buffer) = (Vec::new(), [0; 4096]);
        loop {
            let count = stdout.read(&mut buffer)?;
            out.extend_from_slice(&buffer[..count]);
            if count == 0 {
                break;
            }
            if !last.is_empty() && String::from_utf8_lossy(&out).contains(last) {
                kill_process(Pid::from_child(&child), Signal::TERM)?;
            }
        }
        let status = wait_until(&mut child, COMMAND_DEADLINE)?.context("the command hangs")?;
        let mut text = String::new();
        errors.rewind()?;
        errors.read_to_string(&mut text)?;
        let out = String::from_utf8_lossy(&out).into_owned();
        Ok(Ended { code: status.code(), out, errors: text })
    }
}
