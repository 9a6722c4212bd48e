//! Kills the command of each Kubernetes Job at several moments, and runs it again as the Job's next pod would.
//!
//! `strace` sends the signal at a chosen system call, so each moment is exact. SIGKILL ends the command before that call,
//! and SIGTERM after it. The expected report is always that of an undisturbed first attempt.

use std::fs::{self, File};
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Child, Command};

use anyhow::{Context as _, Result, ensure};
use quorate_harness::blocking::{COMMAND_DEADLINE, Client, succeed};
use quorate_harness::bucket::{Bucket, Habits};
use quorate_harness::process::{Server, locate, wait_until};
use quorate_harness::wait::eventually;
use quorate_proto::jobs::{OWNER_VARIABLE, REPORT_VARIABLE, Report, WarningKind};
use rustix::process::{Pid, Signal, kill_process};
use sha2::{Digest as _, Sha256};
use tempfile::TempDir;

use super::archive::fixture::{Fixture, assert_fails};
use super::encryption::{KEY, VARIABLE};
use crate::{Outcome, quorate};

const MEMBER: &str = "--name=default --initial-cluster=default=http://127.0.0.1:1 \
                      --initial-advertise-peer-urls=http://127.0.0.1:1 --initial-cluster-token=uid";
/// The operator ends the name of each snapshot with a part of a UID.
const SNAPSHOT: &str = "nightly-0a1b2c3d.db";

/// The first system call of a kind on a path in the fixture's directory.
#[derive(Clone, Copy, Debug)]
enum Moment<'a> {
    Names(&'a str),
    Opens(&'a str),
    Syncs(&'a str),
    Removes(&'a str),
    /// The work is done, but Kubernetes does not know that yet.
    Reports,
}

/// One attempt of a Job. Its files are those of a pod, which no other attempt sees.
struct Pod {
    child: Child,
    files: TempDir,
}

impl Pod {
    /// Starts `quorate snapshot`. A `@` in the line stands for the fixture's directory.
    fn start(it: &Fixture, line: &str, signal: Option<(&str, Moment<'_>)>) -> Result<Self> {
        let files = tempfile::tempdir()?;
        let report = files.path().join("termination-log");
        let mut command = Command::new(&it.binary);
        if let Some((signal, moment)) = signal {
            let (calls, path) = match moment {
                Moment::Names(path) => ("/^(rename|link)", it.path(path)),
                Moment::Opens(path) => ("/^open", it.path(path)),
                Moment::Syncs(path) => ("fsync", it.path(path)),
                Moment::Removes(path) => ("/^unlink", it.path(path)),
                Moment::Reports => ("/^open", report.clone()),
            };
            command = Command::new(locate::on_path("strace").context("there is no strace")?);
            // With `-D`, the command stays the child of this process.
            command.args(["-D", "-f", "-o"]).arg(files.path().join("trace")).arg("-P").arg(path);
            command.arg(format!("--trace={calls}"));
            command.arg(format!("--inject={calls}:signal={signal}:when=1")).arg(&it.binary);
        }
        let log = File::create(files.path().join("log"))?;
        command.arg("snapshot").args(words(it, line)).stdout(log.try_clone()?).stderr(log);
        if line.starts_with("save ") {
            // The operator's backup Jobs name this file twice.
            command.arg("--result").arg(&report);
        }
        command.env_clear().envs(it.variables.clone()).env(REPORT_VARIABLE, report);
        Ok(Self { child: command.spawn()?, files })
    }

    /// Starts an attempt that stands still after this moment, as an evicted pod on a slow node may.
    fn paused(it: &Fixture, line: &str, moment: Moment<'_>) -> Result<Self> {
        let pod = Self::start(it, line, Some(("STOP", moment)))?;
        pod.wait_for("trace", "stopped by SIGSTOP").map(|()| pod)
    }

    fn signal(&self, signal: Signal) -> Outcome {
        Ok(kill_process(Pid::from_child(&self.child), signal)?)
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.files.path().join(file)).unwrap_or_default()
    }

    fn wait_for(&self, file: &str, text: &str) -> Outcome {
        eventually(|| {
            ensure!(self.read(file).contains(text), "no {text:?}: {}", self.read("log"));
            Ok(())
        })
    }

    fn report(mut self) -> Result<Report> {
        let status = wait_until(&mut self.child, COMMAND_DEADLINE)?.context("it still runs")?;
        let report = Report::decode(&self.read("termination-log"));
        let report = report.with_context(|| format!("{status}: {}", self.read("log")))?;
        ensure!(status.success() == report.fault.is_none(), "{status}: {report:?}");
        Ok(report)
    }

    fn success(self) -> Result<Report> {
        let report = self.report()?;
        ensure!(report.fault.is_none(), "{report:?}");
        Ok(report)
    }
}

impl Drop for Pod {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn words(it: &Fixture, line: &str) -> Vec<String> {
    let directory = it.path("").display().to_string();
    line.split(' ').map(|word| word.replace('@', &directory)).collect()
}

fn run(it: &Fixture, line: &str) -> Result<Report> {
    Pod::start(it, line, None)?.success().context(line.to_owned())
}

fn kill(it: &Fixture, line: &str, signal: &str, moment: Moment<'_>) -> Outcome {
    let mut pod = Pod::start(it, line, Some((signal, moment)))?;
    let status = wait_until(&mut pod.child, COMMAND_DEADLINE)?;
    let is_killed = status.is_some_and(|status| status.signal().is_some());
    ensure!(is_killed, "{line} has missed {moment:?}: {status:?}: {}", pod.read("log"));
    Ok(())
}

fn assert_refuses(it: &Fixture, line: &str, reason: &str) -> Outcome {
    let report = Pod::start(it, line, None)?.report()?;
    ensure!(report.message.as_ref().is_some_and(|text| text.contains(reason)), "{report:?}");
    Ok(())
}

/// Returns a cluster with one key, whose commands name an owner.
fn cluster() -> Result<Fixture> {
    let mut it = Fixture::start(&quorate())?;
    it.variables.push((OWNER_VARIABLE, "shop/demo".to_owned()));
    it.put("key", "value")?;
    Ok(it)
}

fn save_line(it: &Fixture, snapshot: &str) -> String {
    format!("save {snapshot} --endpoints={}", it.server.url())
}

fn restore_line(start: &str) -> String {
    format!("{start} --data-dir=@volume/data {MEMBER}")
}

fn remove(it: &Fixture, directory: &str) -> Outcome {
    if it.path(directory).exists() {
        fs::remove_dir_all(it.path(directory))?;
    }
    Ok(())
}

fn names(it: &Fixture, directory: &str) -> Result<Vec<String>> {
    let entries = fs::read_dir(it.path(directory))?;
    let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    let mut names = names.collect::<Result<Vec<_>>>()?;
    names.sort();
    Ok(names)
}

/// Starts a member on `volume/data`, and checks that it has the cluster's key.
fn start_member(it: &Fixture) -> Result<Server> {
    let member = Server::start_on(&quorate(), |data_dir, _| {
        Ok(std::os::unix::fs::symlink(it.path("volume/data"), data_dir)?)
    })?;
    let client = Client::open(&member.url())?;
    assert_eq!(eventually(|| client.all(0))?, it.client.all(0)?);
    Ok(member)
}

#[test]
fn restore_reads_its_configuration_once() -> Outcome {
    let it = cluster()?;
    run(&it, &save_line(&it, "@target/1.db"))?;
    // The signal comes after the open, so the command still reads the replaced file.
    let configure = |data_dir: &str| {
        fs::write(it.path("next.yaml"), format!("data-dir: {}", it.path(data_dir).display()))?;
        fs::rename(it.path("next.yaml"), it.path("member.yaml"))
    };
    for command in ["restore @target/1.db", "resume @target"] {
        remove(&it, "volume")?;
        configure("volume/data")?;
        let line = format!("{command} --config-file=@member.yaml");
        let pod = Pod::paused(&it, &line, Moment::Opens("member.yaml"))?;
        configure("volume/other")?;
        pod.signal(Signal::CONT)?;
        pod.success()?;
        assert!(it.path("volume/data/member").exists() && !it.path("volume/other").exists());
    }
    Ok(())
}

/// The moments at which a restore has not yet completed its member.
const UNFINISHED: [(&str, Moment<'_>); 2] = [
    ("TERM", Moment::Names("volume/data/creating.part")),
    ("KILL", Moment::Names("volume/data/identity.part")),
];
const FINISHED: [(&str, Moment<'_>); 3] = [
    ("KILL", Moment::Reports),
    ("KILL", Moment::Removes("volume/data/creating.json")),
    ("TERM", Moment::Names("volume/data/identity.part")),
];

fn assert_restore_survives(it: &Fixture, line: &str, moments: &[(&str, Moment<'_>)]) -> Outcome {
    let reset = || remove(it, "volume").and_then(|()| remove(it, "target/quorate-restores"));
    let expected = run(it, line)?;
    assert_eq!(expected.auth, Some(false));
    for &(signal, moment) in moments {
        reset()?;
        kill(it, line, signal, moment)?;
        assert_eq!(run(it, line)?, expected, "after {signal} at {moment:?}");
        assert_eq!(names(it, "volume/data")?, ["identity.json", "lock", "member"]);
        assert_eq!(names(it, "target/quorate-restores")?.len(), 1);
    }
    start_member(it).map(drop)
}

#[test]
fn restore_of_a_snapshot_survives_kills() -> Outcome {
    let it = cluster()?;
    run(&it, &save_line(&it, "@target/1.db"))?;
    let line = restore_line("restore @target/1.db --bump-revision=1000000000");
    assert_restore_survives(&it, &line, &[&UNFINISHED[..], &FINISHED[..]].concat())
}

#[test]
fn restore_of_an_archive_survives_kills() -> Outcome {
    let it = cluster()?;
    run(&it, &save_line(&it, "@target/1.db --archive=@target/archive"))?;
    let line = restore_line("restore @target/archive --bump-revision=1000000000");
    assert_restore_survives(&it, &line, &[UNFINISHED[1], FINISHED[0], FINISHED[2]])
}

#[test]
fn retry_keeps_its_point_in_a_growing_archive() -> Outcome {
    let it = cluster()?;
    run(&it, &save_line(&it, "@target/1.db --archive=@target/archive"))?;
    let line = restore_line("restore @target/archive");
    kill(&it, &line, "KILL", Moment::Reports)?;
    let later = it.put("key", "later")?;
    run(&it, &save_line(&it, "@target/2.db --archive=@target/archive"))?;
    ensure!(run(&it, &line)?.warns_of(WarningKind::NewerBackup));
    assert_refuses(&it, &format!("{line} --to-revision={later}"), "other flags")
}

#[test]
fn chosen_resume_keeps_its_point_in_a_growing_archive() -> Outcome {
    let mut it = cluster()?;
    it.archive = it.path("target/archive").display().to_string();
    let id = run(&it, &save_line(&it, "@target/1.db"))?.cluster.context("no cluster ID")?;
    let _archiver = it.followed()?;
    let archived = it.put_archived("first")?;
    let mut arguments = words(&it, &restore_line("resume @target"));
    arguments.push(format!("--choose=archive@{id}"));
    // The ID of an archive has a `@`, which a line cannot express.
    let resume = || -> Result<Report> {
        let report = it.path("termination-log");
        succeed(it.command(&[]).args(&arguments).env(REPORT_VARIABLE, &report))?;
        Report::decode(&fs::read_to_string(report)?).context("no report")
    };
    let first = resume()?;
    it.put_archived("later")?;
    let retry = resume()?;
    assert_eq!((retry.revision, retry.states[0].revision), (first.revision, Some(archived)));
    Ok(())
}

#[test]
fn resume_survives_kills() -> Outcome {
    let it = cluster()?;
    run(&it, &save_line(&it, "@target/1.db"))?;
    let line = restore_line("resume @target");
    assert_restore_survives(&it, &line, &FINISHED)?;

    // The target cannot tell whether a recorded start has served clients, so the next start begins higher.
    remove(&it, "volume")?;
    kill(&it, &line, UNFINISHED[1].0, UNFINISHED[1].1)?;
    let report = run(&it, &line)?;
    assert_eq!((report.source.as_deref(), report.revision), (Some("1.db"), Some(3_000_000_002)));
    assert_eq!(run(&it, &line)?, report);
    Ok(())
}

#[test]
fn resume_accepts_only_the_backup_that_it_would_choose() -> Outcome {
    let it = cluster()?;
    let line = restore_line("resume @target");
    let empty = run(&it, &line)?;
    assert_eq!(run(&it, &line)?, empty);
    run(&it, &save_line(&it, "@target/1.db"))?;
    assert_refuses(&it, &line, "delete its PVC")?;

    remove(&it, "volume")?;
    let first = run(&it, &line)?;
    it.put("key", "later")?;
    run(&it, &save_line(&it, "@target/2.db"))?;
    let records = names(&it, "target/quorate-restores")?;
    for flag in ["", " --choose=2.db", " --choose=empty"] {
        assert_refuses(&it, &format!("{line}{flag}"), "another backup")?;
    }
    assert_eq!(names(&it, "target/quorate-restores")?, records);
    let chosen = format!("{line} --choose=1.db");
    assert_eq!(run(&it, &chosen)?, first);

    run(&it, "resume @target --data-dir=@other/data")?;
    assert_refuses(&it, &chosen, "a higher revision")
}

#[test]
fn restore_refuses_a_member_that_it_cannot_prove_its_own() -> Outcome {
    let it = cluster()?;
    run(&it, &save_line(&it, "@target/1.db"))?;
    let line = restore_line("restore @target/1.db");
    let by_hand = || {
        let mut command = it.command(&[]);
        command.args(words(&it, &line)).env(REPORT_VARIABLE, "report");
        command
    };
    run(&it, &line)?;
    let identity = fs::read(it.path("volume/data/identity.json"))?;
    assert_fails(&mut by_hand(), &["give another --data-dir"])?;
    for other in [format!("{line} --bump-revision=1"), line.replace("token=uid", "token=other")] {
        assert_refuses(&it, &other, "other flags")?;
    }

    // Another snapshot takes the name.
    fs::rename(it.path("target"), it.path("former"))?;
    it.put("key", "later")?;
    run(&it, &save_line(&it, "@target/1.db"))?;
    assert_refuses(&it, &line, "another backup")?;
    assert_eq!(fs::read(it.path("volume/data/identity.json"))?, identity);

    // A person restores the same snapshot, beside the record of the Job.
    remove(&it, "volume")?;
    run(&it, &line)?;
    remove(&it, "volume/data")?;
    succeed(&mut by_hand())?;
    assert_refuses(&it, &line, "no attempt of this Job")?;

    // A member starts, and gets no write.
    remove(&it, "volume")?;
    run(&it, &line)?;
    start_member(&it)?.kill()?;
    assert_refuses(&it, &line, "has run since")
}

#[test]
fn retry_waits_for_a_running_restore() -> Outcome {
    let it = cluster()?;
    run(&it, &save_line(&it, "@target/1.db"))?;
    let line = restore_line("resume @target");
    let before_writing = Moment::Syncs("target/quorate-restores");
    for (moment, end) in [(before_writing, Signal::CONT), (FINISHED[1].1, Signal::KILL)] {
        remove(&it, "volume")?;
        remove(&it, "target/quorate-restores")?;
        let evicted = Pod::paused(&it, &line, moment)?;
        let retry = Pod::start(&it, &line, None)?;
        retry.wait_for("log", "Waiting up to")?;
        evicted.signal(end)?;
        let report = retry.success()?;
        assert_eq!((report.revision, report.auth), (Some(1_000_000_002), Some(false)));
        if end == Signal::CONT {
            assert_eq!(evicted.success()?, report);
        }
    }
    Ok(())
}

#[test]
fn way_back_survives_kills() -> Outcome {
    let mut it = Fixture::start(&quorate())?;
    it.put("key", "value")?;
    it.server.terminate()?;
    let former = format!("--data-dir={}", it.server.data_dir().display());
    let save = format!("save @scratch/uid.db {former}");
    let restore = restore_line("restore @scratch/uid.db");

    kill(&it, &save, "KILL", Moment::Names("scratch/uid.db"))?;

    // The evicted pod of either command may still hold the lock of the former member's directory.
    let lock = File::open(it.server.data_dir().join("lock"))?;
    rustix::fs::flock(&lock, rustix::fs::FlockOperation::LockExclusive)?;
    let result = format!("last-entry {former} --result=@termination-log");
    let reading = Pod::start(&it, &result, None)?;
    let saving = Pod::start(&it, &save, None)?;
    reading.wait_for("log", "Waiting up to")?;
    saving.wait_for("log", "Waiting up to")?;
    drop(lock);
    reading.success()?;
    let saved = saving.success()?;

    // The next pod has either a new scratch directory, or the same one.
    kill(&it, &restore, "KILL", Moment::Reports)?;
    assert_eq!(run(&it, &save)?, saved);
    remove(&it, "scratch")?;
    assert_eq!(run(&it, &save)?, saved);
    assert_eq!(run(&it, &restore)?.auth, Some(false));

    it.server.restart()?;
    it.put("key", "later")?;
    it.server.terminate()?;
    assert_refuses(&it, &save, "exists already")
}

/// Checks that a snapshot has the owner and the revision of its report, and that no attempt has left its record.
fn assert_complete(it: &Fixture, report: &Report) -> Outcome {
    let manifest = fs::read(it.path(&format!("target/{SNAPSHOT}.json")))?;
    let manifest: serde_json::Value = serde_json::from_slice(&manifest)?;
    ensure!(manifest["owner"] == "shop/demo", "{manifest}");
    assert_eq!(manifest["revision"].as_i64(), report.revision);
    let names = names(it, "target")?;
    ensure!(!names.iter().any(|name| name.ends_with(".attempt.json")), "{names:?}");
    Ok(())
}

#[test]
fn save_survives_kills() -> Outcome {
    let mut it = cluster()?;
    let (snapshot, manifest) = (format!("target/{SNAPSHOT}"), format!("target/{SNAPSHOT}.json"));
    let line = save_line(&it, &format!("@{snapshot}"));
    let expected = run(&it, &line)?;
    for is_encrypted in [false, true] {
        it.variables.extend(is_encrypted.then(|| (VARIABLE, KEY.to_owned())));
        for (signal, moment) in [
            ("KILL", Moment::Names(&snapshot)),
            ("TERM", Moment::Names(&snapshot)),
            ("TERM", Moment::Names(&manifest)),
            ("KILL", Moment::Reports),
        ] {
            remove(&it, "target")?;
            kill(&it, &line, signal, moment)?;
            assert_eq!(run(&it, &line)?, expected, "after {signal} at {moment:?}");
            assert_complete(&it, &expected)?;
        }
    }
    Ok(())
}

#[test]
fn retried_save_links_the_earlier_snapshot() -> Outcome {
    let it = cluster()?;
    let snapshot = format!("target/{SNAPSHOT}");
    let line = save_line(&it, &format!("@{snapshot} --archive=@target/archive"));
    for (signal, moment, is_merging) in [
        ("TERM", Moment::Names(&snapshot), false),
        ("KILL", Moment::Syncs("target/archive/notes"), false),
        ("KILL", Moment::Syncs("target/archive/bases"), true),
        ("KILL", Moment::Reports, false),
    ] {
        remove(&it, "target")?;
        let saved = it.put("key", "saved")?;
        kill(&it, &line, signal, moment)?;
        it.put("key", "later")?;
        let report = run(&it, &line)?;
        assert_eq!(report.revision, Some(saved), "after {signal} at {moment:?}");
        assert_eq!(report.warnings.len(), usize::from(is_merging), "{report:?}");
        assert_complete(&it, &report)?;
        assert_eq!(names(&it, "target/archive/bases")?.len(), 1);
        assert_eq!(names(&it, "target/archive/notes")?.len(), 1);
        run(&it, "verify @target/archive")?;
    }
    Ok(())
}

#[test]
fn overlapping_saves_report_one_snapshot() -> Outcome {
    let it = cluster()?;
    let (snapshot, part) = (format!("target/{SNAPSHOT}"), format!("target/{SNAPSHOT}.part"));
    let line = save_line(&it, &format!("@{snapshot}"));
    // First the retry takes the name, and then the evicted pod does.
    for moment in [Moment::Syncs(&part), Moment::Names(&snapshot)] {
        remove(&it, "target")?;
        let evicted = Pod::paused(&it, &line, moment)?;
        it.put("key", "later")?;
        let report = run(&it, &line)?;
        evicted.signal(Signal::CONT)?;
        assert_eq!(evicted.success()?, report, "at {moment:?}");
        assert_complete(&it, &report)?;
    }
    Ok(())
}

#[test]
fn retried_save_completes_an_object() -> Outcome {
    let (mut it, bucket) = (cluster()?, Bucket::start()?);
    it.variables.extend(bucket.variables());
    let line = save_line(&it, &format!("s3://bucket/{SNAPSHOT} --archive=s3://bucket/archive"));
    let manifest = format!("{SNAPSHOT}.json");

    // The first attempt must not delete its snapshot, because the retry could already be accepting it.
    *bucket.habits.lock() = Habits { unwritable: [manifest.clone()].into(), ..Habits::default() };
    let saved = it.put("key", "saved")?;
    assert_refuses(&it, &line, "cannot upload")?;
    *bucket.habits.lock() = Habits::default();
    it.put("key", "later")?;

    let report = run(&it, &line)?;
    assert_eq!((report.revision, report.warnings.len()), (Some(saved), 0), "{report:?}");
    assert_eq!(run(&it, &line)?, report);
    run(&it, "verify s3://bucket/archive")?;
    let mut names: Vec<String> = bucket.objects.lock().keys().cloned().collect();
    names.retain(|name| !name.starts_with("archive/"));
    assert_eq!(names, [SNAPSHOT, &manifest]);
    Ok(())
}

/// An evicted attempt may fail at its record and its manifest, after its replacement has reported the same bytes as saved.
#[test]
fn failed_attempt_keeps_the_snapshot_that_a_retry_has_described() -> Outcome {
    let (mut it, bucket) = (cluster()?, Bucket::start()?);
    it.variables.extend(bucket.variables());
    let line = save_line(&it, &format!("s3://bucket/{SNAPSHOT}"));
    let manifest = format!("{SNAPSHOT}.json");
    let names = || Vec::from_iter(bucket.objects.lock().keys().cloned());
    run(&it, &line)?;
    let stored = bucket.objects.lock().remove(SNAPSHOT).context("no snapshot")?;
    let digest: String =
        Sha256::digest(&stored)[..8].iter().map(|byte| format!("{byte:02x}")).collect();
    let unwritable = [manifest.clone(), format!("{SNAPSHOT}.{digest}.attempt.json")].into();
    *bucket.habits.lock() = Habits { unwritable, ..Habits::default() };

    // The cluster is idle, so this attempt stores the bytes that the manifest describes.
    assert_refuses(&it, &line, "cannot upload")?;
    assert_eq!(names(), [SNAPSHOT, &manifest]);

    // A save outside a Job may meet the manifest of an equal save too.
    bucket.objects.lock().remove(SNAPSHOT);
    assert_fails(&mut it.command(&Vec::from_iter(line.split(' '))), &["cannot upload"])?;
    assert_eq!(names(), [SNAPSHOT, &manifest]);

    // If the credentials may store no manifest at all, no attempt can succeed, and the snapshot would have no owner.
    bucket.objects.lock().clear();
    assert_refuses(&it, &line, "cannot upload")?;
    assert_eq!(names(), [""; 0]);
    Ok(())
}

#[test]
fn save_refuses_a_snapshot_that_it_cannot_prove_its_own() -> Outcome {
    let mut it = cluster()?;
    let line = save_line(&it, &format!("@target/{SNAPSHOT}"));
    run(&it, &line)?;
    assert_fails(it.command(&[]).args(words(&it, &line)), &["exists already"])?;

    // The variables of a user's Job, or of an archiver's pod, do not make a date unique.
    let dated = words(&it, &save_line(&it, "@target/etcd-20260103.db"));
    let with_report = || {
        let mut command = it.command(&[]);
        command.args(&dated).env(REPORT_VARIABLE, it.path("termination-log"));
        command
    };
    succeed(&mut with_report())?;
    assert_fails(&mut with_report(), &["exists already"])?;

    // Any night's Job could use this name.
    let fixed_name = save_line(&it, "@target/latest.db");
    it.put("key", "later")?;
    run(&it, &fixed_name)?;
    assert_refuses(&it, &fixed_name, "exists already")?;

    for variable in [(OWNER_VARIABLE, "shop/other"), (VARIABLE, KEY)] {
        it.variables.push((variable.0, variable.1.to_owned()));
        assert_refuses(&it, &line, "exists already")?;
        it.variables.pop();
    }
    fs::copy(it.path("target/latest.db"), it.path(&format!("target/{SNAPSHOT}")))?;
    assert_refuses(&it, &line, "exists already")
}

#[test]
fn deletion_survives_kills() -> Outcome {
    let it = cluster()?;
    let (snapshot, manifest) = (format!("target/{SNAPSHOT}"), format!("target/{SNAPSHOT}.json"));
    for flag in ["", " --archive=@target/archive"] {
        let line = format!("delete @{snapshot}{flag}");
        for (signal, moment) in [
            ("KILL", Moment::Removes(&snapshot)),
            ("KILL", Moment::Removes(&manifest)),
            ("KILL", Moment::Reports),
        ] {
            remove(&it, "target")?;
            run(&it, &save_line(&it, &format!("@{snapshot}{flag}")))?;
            it.put("key", "later")?;
            run(&it, &save_line(&it, &format!("@target/kept.db{flag}")))?;
            kill(&it, &line, signal, moment)?;
            assert_eq!(run(&it, &line)?, Report::default(), "after {signal} at {moment:?}");
            let mut left = names(&it, "target")?;
            left.retain(|name| name != "archive");
            assert_eq!(left, ["kept.db", "kept.db.json"]);
        }
    }
    assert_eq!(names(&it, "target/archive/bases")?.len(), 1);
    run(&it, "verify @target/archive")?;
    assert_refuses(&it, &format!("delete @unmounted/{SNAPSHOT}"), "No such file")
}

#[test]
fn verifications_and_checks_survive_kills() -> Outcome {
    let it = cluster()?;
    let saved = run(&it, &save_line(&it, "@target/1.db --archive=@target/archive"))?;
    let check = format!("resume @target --dry-run={}", saved.cluster.context("no cluster ID")?);
    for (line, moment) in [
        ("verify @target/1.db", Moment::Opens("target/1.db")),
        ("verify @target/archive", Moment::Opens("target/archive/bases")),
        (&check, Moment::Opens("target/1.db.json")),
    ] {
        let expected = run(&it, line)?;
        for (signal, moment) in [("TERM", moment), ("KILL", Moment::Reports)] {
            kill(&it, line, signal, moment)?;
            assert_eq!(run(&it, line)?, expected, "{line} after {signal} at {moment:?}");
        }
        let _evicted = Pod::paused(&it, line, moment)?;
        assert_eq!(run(&it, line)?, expected, "{line} beside another attempt");
    }
    Ok(())
}
