//! `quorate migrate rehearse` beside a running etcd. `.ci/full rehearse` repeats these tests with etcd 3.5 and 3.6.

mod bumped;
mod following;
mod verdicts;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use quorate_harness::blocking::COMMAND_DEADLINE;
use quorate_harness::login::Login;
use quorate_harness::process::{Program, Server, locate, wait_until};
use quorate_harness::wait::{eventually, poll};
use quorate_proto::etcdserverpb as pb;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

use super::{Outcome, quorate};

/// Makes a rehearsal compare as often as possible.
const OFTEN: &str = "--hash-interval=50ms";
const QUICK_ELECTION: &[&str] = &["--heartbeat-interval=20", "--election-timeout=200"];

/// A running rehearsal. Dropping the value kills the process.
struct Rehearsal {
    child: Child,
    dir: TempDir,
}

/// Returns the `etcd` on the PATH, or the binary that `QUORATE_REHEARSED` names there.
fn etcd() -> anyhow::Result<Program> {
    let name = std::env::var("QUORATE_REHEARSED").unwrap_or_else(|_| "etcd".to_owned());
    locate::required(&name).map(Program::etcd)
}

/// Returns the command for a rehearsal beside `server`.
fn command(server: &Server, flags: &[&str]) -> Command {
    let mut command = Command::new(quorate().path);
    command.args(["migrate", "rehearse", "--endpoints", &server.url(), "--data-dir"]);
    command.arg(server.data_dir()).args(flags);
    command
}

impl Rehearsal {
    /// Starts a rehearsal, and waits for its first equal hash.
    fn start(server: &Server, flags: &[&str]) -> anyhow::Result<Self> {
        let mut rehearsal = Self::spawn(command(server, flags))?;
        rehearsal.wait_for("Equal at", 1)?;
        Ok(rehearsal)
    }

    fn spawn(mut command: Command) -> anyhow::Result<Self> {
        let dir = tempfile::tempdir()?;
        let file = |name| File::create(dir.path().join(name));
        std::fs::create_dir(dir.path().join("scratch"))?;
        command.args(["-w", "json"]).env("TMPDIR", dir.path().join("scratch"));
        let child =
            command.stdin(Stdio::null()).stdout(file("report")?).stderr(file("log")?).spawn()?;
        Ok(Self { child, dir })
    }

    fn scratch(&self) -> PathBuf {
        self.dir.path().join("scratch")
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    fn signal(&self, signal: Signal) -> Outcome {
        Ok(kill_process(Pid::from_child(&self.child), signal)?)
    }

    /// Repeats `step` until it returns true. Fails if the rehearsal ends before.
    fn until(&mut self, mut step: impl FnMut(&str) -> anyhow::Result<bool>) -> Outcome {
        let mut is_done = false;
        poll(COMMAND_DEADLINE, Duration::from_millis(20), || {
            let has_ended = self.child.try_wait()?.is_some();
            is_done = step(&self.log())?;
            Ok(is_done || has_ended)
        })?;
        let report = || std::fs::read_to_string(self.dir.path().join("report"));
        ensure!(is_done, "{}{}", self.log(), report()?);
        Ok(())
    }

    fn wait_for(&mut self, text: &str, count: usize) -> Outcome {
        self.until(|log| Ok(log.matches(text).count() >= count))
    }

    /// Waits for an equal hash after all writes so far. Keeps writing, because a commit index reaches the WAL with a later entry.
    fn wait_equal(&mut self, client: &Login) -> Outcome {
        let goal = eventually(|| put(client, "tick", ""))?;
        self.until(|log| {
            eventually(|| put(client, "tick", ""))?;
            let mut equal = log
                .lines()
                .filter_map(|line| line.strip_prefix("Equal at revision ")?.strip_suffix('.'));
            Ok(equal.any(|revision| revision.parse().is_ok_and(|revision: i64| revision >= goal)))
        })
    }

    /// Waits for the end, and returns the report. Checks the exit code, and that no file stays.
    fn report(&mut self, verdict: &str) -> anyhow::Result<Value> {
        let status = wait_until(&mut self.child, COMMAND_DEADLINE)?.with_context(|| self.log())?;
        let text = std::fs::read(self.dir.path().join("report"))?;
        let report: Value = serde_json::from_slice(&text).with_context(|| self.log())?;
        assert_eq!(report["verdict"], verdict, "{report:#}");
        assert_eq!(status.code(), Some(i32::from(verdict != "equal")), "{}", self.log());
        assert_eq!(names(&self.scratch())?, [""; 0]);
        Ok(report)
    }

    /// Presses Ctrl-C.
    fn stop(&mut self, verdict: &str) -> anyhow::Result<Value> {
        self.signal(Signal::INT)?;
        self.report(verdict)
    }
}

impl Drop for Rehearsal {
    fn drop(&mut self) {
        // Both fail only if the process has ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns the sorted names in a directory.
fn names(dir: &Path) -> anyhow::Result<Vec<String>> {
    let entries = std::fs::read_dir(dir)?.flatten();
    let mut names: Vec<_> = entries.map(|entry| entry.file_name().display().to_string()).collect();
    names.sort();
    Ok(names)
}

/// Returns the revision of the put.
fn put(client: &Login, key: &str, value: &str) -> anyhow::Result<i64> {
    let request = pb::PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..Default::default()
    };
    let reply: pb::PutResponse = client.call("KV/Put", request)?;
    Ok(reply.header.context("a header")?.revision)
}

/// Returns the names of the member's WAL segments.
fn segments(server: &Server) -> anyhow::Result<Vec<String>> {
    let names = names(&server.data_dir().join("member/wal"))?;
    Ok(names.into_iter().filter(|name| name.ends_with(".wal")).collect())
}

/// Returns the start of the member's first segment, which has all records of a short test.
fn wal_head(server: &Server) -> anyhow::Result<Vec<u8>> {
    let file = File::open(server.data_dir().join("member/wal").join(&segments(server)?[0]))?;
    let mut bytes = vec![0; 256 << 10];
    std::os::unix::fs::FileExt::read_exact_at(&file, &mut bytes, 0)?;
    Ok(bytes)
}

fn position(bytes: &[u8], text: &str) -> Option<usize> {
    bytes.windows(text.len()).position(|window| window == text.as_bytes())
}

/// Returns a single member that elects itself quickly.
fn single(flags: &[&str]) -> anyhow::Result<Server> {
    Server::start(&etcd()?.with(QUICK_ELECTION).with(flags))
}
