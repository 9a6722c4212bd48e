//! `quorate ctl lock` and `elect` stop before another client can get their lock, and leave the terminal to the program.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::{Server, wait_until};
use quorate_harness::tool::COMMAND_DEADLINE;
use quorate_harness::wait::eventually;
use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use tempfile::TempDir;

use crate::undo::revert::ctl;
use crate::{Outcome, on_both, quorate};

/// Ignores SIGTERM, and has a child and an orphan in another session that do so too. The file `started` has their IDs.
const STUBBORN: &str = r#"
    trap '' TERM
    (setsid sleep 100 & echo $! > pids)
    sleep 100 &
    echo $! $$ >> pids
    echo "$ETCD_LOCK_KEY" > key
    trap 'echo > terminated' TERM
    mv pids started
    wait; wait"#;
/// Runs until the file `done` exists, or its directory is gone.
const PATIENT: &str =
    "echo $$ > pids; mv pids started; while [ -e started ] && [ ! -e done ]; do sleep 0.05; done";

/// A running command, in a directory of its own.
struct Holder {
    child: Child,
    folder: TempDir,
}

impl Holder {
    fn spawn(command: &mut Command, endpoints: &str) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let output = File::create(folder.path().join("output"))?;
        command.current_dir(folder.path()).env("ETCDCTL_ENDPOINTS", endpoints);
        command.stdin(Stdio::piped()).stdout(output.try_clone()?).stderr(output);
        Ok(Self { child: command.spawn()?, folder })
    }

    fn of_ctl(endpoints: &str, words: &[&str]) -> Result<Self> {
        Self::spawn(Command::new(quorate().path).arg("ctl").args(words), endpoints)
    }

    /// Returns once the script runs under the lock `l`.
    fn of_script(endpoints: &str, ttl: &str, script: &str) -> Result<Self> {
        let holder =
            Self::of_ctl(endpoints, &["lock", "l", "--ttl", ttl, "--", "sh", "-c", script])?;
        holder.wait_for("started", "\n")?;
        Ok(holder)
    }

    fn read(&self, file: &str) -> Result<String> {
        Ok(fs::read_to_string(self.folder.path().join(file))?)
    }

    fn wait_for(&self, file: &str, text: &str) -> Result<String> {
        eventually(|| {
            let found = self.read(file)?;
            ensure!(found.contains(text), "{file} lacks {text:?}: {found}");
            Ok(found)
        })
    }

    fn expect_exit(&mut self, code: i32, text: &str) -> Outcome {
        let status = wait_until(&mut self.child, COMMAND_DEADLINE)?.context("still runs")?;
        let output = self.read("output")?;
        ensure!(status.code() == Some(code) && output.contains(text), "{status}: {output}");
        Ok(())
    }

    fn has_processes(&self) -> Result<bool> {
        let pids = self.read("started")?;
        let mut pids = pids.split_whitespace().filter_map(|pid| Pid::from_raw(pid.parse().ok()?));
        Ok(pids.any(|pid| test_kill_process(pid).is_ok()))
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        // Fails only if the command has exited already.
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}

/// Returns the commands that take a lock away from the holder of `key`.
fn seizures(key: &str) -> [String; 2] {
    let lease = key.rsplit('/').next().unwrap_or_default();
    [format!("lease revoke {lease}"), format!("del {key}")]
}

#[test]
fn program_of_a_cut_off_holder_has_ended_before_the_next_one_starts() -> Outcome {
    let cluster = Cluster::start(&quorate(), 3)?;
    let leader = cluster.leader()?;
    let follower = cluster.others(leader)[0];
    let mut first = Holder::of_script(&cluster[follower].url(), "10", STUBBORN)?;
    let pids = first.read("started")?.replace('\n', " ");
    let check = format!("for pid in {pids}; do kill -0 $pid && exit 9; done; echo alone");
    let mut second =
        Holder::of_ctl(&cluster[leader].url(), &["lock", "l", "--", "sh", "-c", &check])?;
    cluster.links().isolate(follower);
    second.expect_exit(0, "alone")?;
    first.expect_exit(1, "raise --ttl")?;
    first.read("terminated").context("no SIGTERM came first").map(drop)
}

#[test]
fn revocation_kills_the_program_long_before_the_next_renewal() -> Outcome {
    on_both(&[], |server| {
        for seizure in 0..2 {
            let mut holder = Holder::of_script(&server.url(), "3600", STUBBORN)?;
            ctl(server.address(), &seizures(holder.read("key")?.trim())[seizure], 0)?;
            holder.expect_exit(1, "the lock is lost")?;
            ensure!(!holder.has_processes()?);
        }
        Ok(())
    })
}

#[test]
fn program_that_exits_after_a_revocation_fails() -> Outcome {
    on_both(&[], |server| {
        let script = format!("{} ctl del $ETCD_LOCK_KEY", quorate().path.display());
        Holder::of_ctl(&server.url(), &["lock", "l", "--", "sh", "-c", &script])?
            .expect_exit(1, "the lock is lost")
    })
}

#[test]
fn holder_without_a_program_exits_after_a_revocation() -> Outcome {
    on_both(&[], |server| {
        for words in [["lock", "l", "--ttl=3600"], ["elect", "l", "me"]] {
            for seizure in 0..2 {
                let mut holder = Holder::of_ctl(&server.url(), &words)?;
                let output = holder.wait_for("output", "\n")?;
                let key = output.lines().next().context("no key")?;
                ctl(server.address(), &seizures(key)[seizure], 0)?;
                holder.expect_exit(1, "session expired")?;
            }
        }
        Ok(())
    })
}

#[test]
fn cut_off_holder_without_a_program_has_exited_before_the_next_one_holds() -> Outcome {
    let cluster = Cluster::start(&quorate(), 3)?;
    let leader = cluster.leader()?;
    let follower = cluster.others(leader)[0];
    let mut first = Holder::of_ctl(&cluster[follower].url(), &["lock", "l"])?;
    first.wait_for("output", "l/")?;
    let second = Holder::of_ctl(&cluster[leader].url(), &["lock", "l"])?;
    cluster.links().isolate(follower);
    second.wait_for("output", "l/")?;
    ensure!(first.child.try_wait()?.is_some(), "two clients hold the lock");
    first.expect_exit(1, "session expired")
}

#[test]
fn holder_keeps_its_lock_through_another_member() -> Outcome {
    let cluster = Cluster::start(&quorate(), 3)?;
    let leader = cluster.leader()?;
    let follower = cluster.others(leader)[0];
    let endpoints = format!("{},{}", cluster[follower].url(), cluster[leader].url());
    let mut holder = Holder::of_script(&endpoints, "10", PATIENT)?;
    cluster[follower].pause()?;
    // This lease is younger than the holder's, so without a renewal the holder's lease would expire first.
    let ask = |line: &str| ctl(cluster[leader].address(), line, 0);
    let granted = ask("lease grant 11")?;
    let lease = granted.split(' ').nth(1).context("no lease")?;
    eventually(|| {
        ensure!(!ask("lease list")?.contains(lease), "the younger lease still exists");
        Ok(())
    })?;
    File::create(holder.folder.path().join("done"))?;
    holder.expect_exit(0, "")
}

#[test]
fn program_does_not_outlive_a_killed_holder() -> Outcome {
    let server = Server::start(&quorate())?;
    let holder = Holder::of_script(&server.url(), "3600", PATIENT)?;
    let status = Path::new("/proc").join(holder.read("started")?.trim()).join("status");
    kill_process(Pid::from_child(&holder.child), Signal::KILL)?;
    eventually(|| {
        // The init process of a container may never reap the program.
        let status = fs::read_to_string(&status).ok();
        ensure!(status.is_none_or(|status| status.contains("zombie")), "the program still runs");
        Ok(())
    })
}

/// `script` of util-linux gives the command a terminal, and types its own input there.
#[test]
fn program_reads_the_terminal_and_gets_ctrl_c() -> Outcome {
    let server = Server::start(&quorate())?;
    let program = r#"trap "exit 7" INT; echo Name?; read name < /dev/tty; echo "Hello, $name"; read more < /dev/tty"#;
    let line =
        format!("exec {} ctl lock l --ttl=3600 -- sh -c '{program}'", quorate().path.display());
    let mut script = Command::new("script");
    script.args(["--quiet", "--return", "--command", &line, "/dev/null"]).env("SHELL", "/bin/sh");
    let mut holder = Holder::spawn(&mut script, &server.url())?;
    let mut keyboard = holder.child.stdin.take().context("standard input is a pipe")?;
    holder.wait_for("output", "Name?")?;
    keyboard.write_all(b"Amy\n")?;
    holder.wait_for("output", "Hello, Amy")?;
    keyboard.write_all(b"\x03")?;
    holder.expect_exit(7, "")?;
    ensure!(ctl(server.address(), "lease list", 0)?.contains("found 0 leases"));
    Ok(())
}
