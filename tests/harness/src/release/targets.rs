//! Records the target of a cluster that is lost, restored in place and recovered. Checks that a binary resumes from it.
//!
//! ```text
//! targets/STAGE/target     a copy of the target
//! targets/STAGE/newest     the keys and leases that must come back from that copy
//! targets/STAGE/highest    the highest revision that a client has seen by then
//! targets/N.db.state       the keys and leases of a snapshot
//! rollback/target          the target of another cluster, whose disk went back to an earlier state
//! rollback/newest          the keys and leases of that state
//! ```

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use quorate_proto::jobs::{LINEAGE_VARIABLE, OWNER_VARIABLE, REPLACES_VARIABLE};
use quorate_proto::targets::{ListedBackup, Listing};

use super::{Client, KilledOnDrop, copy};
use crate::blocking::succeed;
use crate::process::{Ports, Program, START_DEADLINE, Server};
use crate::wait::poll;

const STAGES: [&str; 5] = ["archived", "resumed", "unconfirmed", "rolled-back", "recovered"];
const SNAPSHOTS: [&str; 4] = ["1.db", "2.db", "3.db", "4.db"];

/// Runs the commands of the operator's Jobs in a target.
struct Jobs<'a> {
    binary: &'a Path,
    target: PathBuf,
    variables: Vec<(&'static str, String)>,
}

impl<'a> Jobs<'a> {
    fn new(binary: &'a Path, parent: &Path) -> Self {
        let variables = vec![(OWNER_VARIABLE, "shop/demo".to_owned())];
        Self { binary, target: parent.join("target"), variables }
    }

    fn with(&self, name: &'static str, value: &str) -> Self {
        let variables = [&self.variables[..], &[(name, value.to_owned())]].concat();
        Self { binary: self.binary, target: self.target.clone(), variables }
    }

    fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new(self.binary);
        command.arg("snapshot").args(words).current_dir(&self.target);
        command.env_clear().envs(self.variables.clone());
        command
    }

    /// Runs each attempt under one cluster ID, and starts the member of the last attempt.
    fn start(&self, attempts: &[&[&str]]) -> Result<Server> {
        let create = |words: &[&str], data_dir: &Path, ports: Ports| {
            if data_dir.exists() {
                fs::remove_dir_all(data_dir)?;
            }
            let mut command = self.command(words);
            // The expectations have the revisions of the backups.
            command.args((words[0] == "restore").then_some("--bump-revision=0"));
            command.arg(format!("--initial-cluster=default={}", ports.peer_url()));
            command.arg(format!("--initial-advertise-peer-urls={}", ports.peer_url()));
            succeed(command.arg("--data-dir").arg(data_dir)).map(drop)
        };
        Server::start_on(&Program::quorate(self.binary.to_owned()), |data_dir, ports| {
            attempts.iter().try_for_each(|words| create(words, data_dir, ports))
        })
    }

    /// Waits until the target has a backup with an owner, up to the member's revision.
    fn wait_listed(&self, name: &str, member: &Server) -> Result<ListedBackup> {
        let (revision, _) = Client::open(member)?.state()?;
        let mut listing = String::new();
        let mut listed = None;
        poll(START_DEADLINE, Duration::from_millis(50), || {
            listing = succeed(&mut self.command(&["list", ".", "--write-out=json"]))?;
            let mut backups = serde_json::from_str::<Listing>(&listing)?.backups.into_iter();
            let found = backups.find(|backup| backup.name == name && backup.owner.is_some());
            listed = found.filter(|backup| backup.to_revision == Some(revision));
            Ok(listed.is_some())
        })?;
        listed.with_context(|| format!("{name} lags: {listing}"))
    }

    fn follow(&self, archive: &str, member: &Server) -> Result<KilledOnDrop> {
        let mut follow = self.command(&["follow", archive, "--interval=100ms"]);
        let archiver = KilledOnDrop(follow.args(["--endpoints", &member.url()]).spawn()?);
        self.wait_listed(archive, member).map(|_| archiver)
    }
}

/// The expectations, which come from the members and never from a restore.
struct Recording {
    dir: PathBuf,
    rounds: i64,
    newest: String,
    highest_revision: i64,
}

impl Recording {
    fn write(&mut self, member: &Server) -> Result<()> {
        let client = Client::open(member)?;
        self.rounds += 1;
        // Round 1 would compact.
        client.write_history(self.rounds + 1)?;
        let (revision, state) = client.state()?;
        self.newest = state;
        self.highest_revision = self.highest_revision.max(revision);
        Ok(())
    }

    /// Writes, and saves a snapshot. Returns the cluster ID.
    fn save(&mut self, jobs: &Jobs, member: &Server, name: &str, flags: &[&str]) -> Result<String> {
        self.write(member)?;
        succeed(jobs.command(&["save", name, "--endpoints", &member.url()]).args(flags))?;
        fs::write(self.dir.join(format!("{name}.state")), &self.newest)?;
        jobs.wait_listed(name, member)?.cluster.context("no cluster ID")
    }

    fn keep(&self, jobs: &Jobs, stage: &str) -> Result<()> {
        let dir = self.dir.join(stage);
        fs::create_dir(&dir)?;
        fs::write(dir.join("newest"), &self.newest)?;
        fs::write(dir.join("highest"), self.highest_revision.to_string())?;
        copy(&jobs.target, &dir)
    }
}

/// Lets a binary write `targets` in `root`.
pub fn record(binary: &Path, root: &Path) -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let jobs = Jobs::new(binary, scratch.path());
    let dir = root.join("targets");
    [&dir, &jobs.target].into_iter().try_for_each(fs::create_dir)?;
    let mut recording = Recording { dir, rounds: 0, newest: String::new(), highest_revision: 0 };

    // The first cluster starts empty, and its archive goes beyond its snapshot.
    let first = jobs.start(&[&["resume", "."]])?;
    let archiver = jobs.follow("first", &first)?;
    recording.save(&jobs, &first, "1.db", &["--archive=first"])?;
    recording.write(&first)?;
    let archived = jobs.wait_listed("first", &first)?.id;
    drop(archiver);
    recording.keep(&jobs, "archived")?;

    // The second cluster needs two attempts.
    let resume = ["resume", ".", "--choose", &archived];
    let second = jobs.start(&[&resume, &resume])?;
    let replaced = recording.save(&jobs, &second, "2.db", &[])?;
    recording.keep(&jobs, "resumed")?;

    // A restore in place goes back to lower revisions. It counts from its first backup on.
    let third = jobs.with(REPLACES_VARIABLE, &replaced).start(&[&["restore", "1.db"]])?;
    recording.keep(&jobs, "unconfirmed")?;
    let replaced = recording.save(&jobs, &third, "3.db", &[])?;
    recording.keep(&jobs, "rolled-back")?;

    // A recovery changes the ID without a restore record, so the next save stores a succession.
    let fourth = jobs.with(OWNER_VARIABLE, "").start(&[&["restore", "3.db"]])?;
    let archiver = jobs.follow("fourth", &fourth)?;
    let successor = jobs.wait_listed("fourth", &fourth)?.cluster.context("no cluster ID")?;
    let lineage = format!("{replaced}@{},{successor}", UNIX_EPOCH.elapsed()?.as_secs());
    recording.save(
        &jobs.with(LINEAGE_VARIABLE, &lineage),
        &fourth,
        "4.db",
        &["--archive=fourth"],
    )?;
    recording.write(&fourth)?;
    jobs.wait_listed("fourth", &fourth)?;
    drop(archiver);
    recording.keep(&jobs, "recovered")
}

/// Checks that a binary resumes from each stage in `root`, and restores each backup.
pub fn check(binary: &Path, root: &Path) -> Result<()> {
    let dir = &root.join("targets");
    // Each `resume` watches the archives for 15 s.
    std::thread::scope(|scope| {
        let checks = STAGES.map(|stage| {
            scope.spawn(move || check_resume(binary, &dir.join(stage)).context(stage))
        });
        checks.into_iter().try_for_each(|check| check.join().expect("a check returns its error"))
    })?;
    let jobs = Jobs::new(binary, &dir.join("recovered"));
    let snapshots = SNAPSHOTS.map(|name| (name, format!("{name}.state")));
    let archives = [("first", "archived/newest".into()), ("fourth", "recovered/newest".into())];
    for (name, state) in snapshots.into_iter().chain(archives) {
        succeed(&mut jobs.command(&["verify", name]))?;
        check_state(&jobs.start(&[&["restore", name]])?, &dir.join(state)).context(name)?;
    }
    Ok(())
}

fn check_resume(binary: &Path, stage: &Path) -> Result<()> {
    let member = Jobs::new(binary, stage).start(&[&["resume", "."]])?;
    let revision = check_state(&member, &stage.join("newest"))?;
    let highest: i64 = fs::read_to_string(stage.join("highest"))?.parse()?;
    ensure!(revision > highest, "the revision has gone from {highest} to {revision}");
    Ok(())
}

/// Lets a binary write `rollback` in `root`.
///
/// The archive goes on from the state to which the member returns. So only an order note shows that its end is abandoned.
pub fn record_rollback(binary: &Path, root: &Path) -> Result<()> {
    let dir = root.join("rollback");
    let jobs = Jobs::new(binary, &dir);
    fs::create_dir_all(&jobs.target)?;
    let mut member = Server::start(&Program::quorate(binary.to_owned()))?;
    let files = member.data_dir().join("member");

    // Copy the member's files, and archive some later writes.
    Client::open(&member)?.write_history(2)?;
    member.kill()?;
    copy(&files, member.folder())?;
    member.restart()?;
    let archiver = jobs.follow("archive", &member)?;
    Client::open(&member)?.write_history(3)?;
    jobs.wait_listed("archive", &member)?;
    drop(archiver);

    // Go back to the copy. A save records the order.
    member.kill()?;
    fs::remove_dir_all(&files)?;
    fs::rename(member.folder().join("member"), &files)?;
    member.restart()?;
    let save = ["save", "saved.db", "--archive=archive", "--endpoints", &member.url()];
    succeed(&mut jobs.command(&save))?;
    let (_, state) = Client::open(&member)?.state()?;
    Ok(fs::write(dir.join("newest"), state)?)
}

/// Checks that a binary restores the state after the rollback in `root`, and that it needs the notes for that.
pub fn check_rollback(binary: &Path, root: &Path) -> Result<()> {
    let dir = root.join("rollback");
    let jobs = Jobs::new(binary, &dir);
    let restore = || check_state(&jobs.start(&[&["restore", "archive"]])?, &dir.join("newest"));
    succeed(&mut jobs.command(&["verify", "archive"]))?;
    restore()?;
    fs::remove_dir_all(jobs.target.join("archive/notes"))?;
    ensure!(restore().is_err(), "the archive shows its newest state without the notes");
    Ok(())
}

/// Compares the member's state with a file, and returns its revision.
fn check_state(member: &Server, file: &Path) -> Result<i64> {
    let (revision, found) = Client::open(member)?.state()?;
    let expected = fs::read_to_string(file)?;
    ensure!(found == expected, "expected:\n{expected}\nfound:\n{found}");
    Ok(revision)
}
