//! Runs `quorate snapshot` into each fault and warning, and reads its report with the operator's types.

use std::process::Command;
use std::sync::atomic::Ordering;

use anyhow::{Context as _, Result, ensure};
use quorate_harness::blocking::COMMAND_DEADLINE;
use quorate_harness::bucket::Bucket;
use quorate_harness::process::disk::Disk;
use quorate_harness::process::{Ports, run_to_end};
use quorate_harness::wait::eventually;
use quorate_proto::jobs::{
    ArchiverStatus, DATA_BYTES_MAX_VARIABLE, Fault, REPORT_BYTES_MAX, REPORT_VARIABLE, Report,
    WarningKind, exit,
};
use serde_json::Value;

use super::archive::fixture::Fixture;
use super::archive::{corrupt, get};
use super::encryption::{KEY, NEW_KEY, VARIABLE};
use crate::{Outcome, quorate};

fn command(it: &Fixture, line: &str) -> Command {
    let mut command = it.command(&line.split(' ').collect::<Vec<_>>());
    command.env("ETCDCTL_ENDPOINTS", it.server.url());
    command
}

/// Runs a command, and checks that its report agrees with its exit code and its output.
fn report_of(command: &mut Command) -> Result<Report> {
    let file = tempfile::NamedTempFile::new()?;
    let ended = run_to_end(command.env(REPORT_VARIABLE, file.path()), COMMAND_DEADLINE)?;
    let stored = std::fs::read_to_string(file.path())?;
    let report = Report::decode(&stored).with_context(|| format!("{command:?}: {stored}"))?;
    let code = if report.fault.is_some() { exit::FAILURE } else { exit::SUCCESS };
    ensure!(ended.code == Some(code.into()), "{command:?}: {stored}: {}", ended.text);
    ensure!(stored.len() <= REPORT_BYTES_MAX && report.fault.is_some() == report.message.is_some());
    let mut parts = report.message.iter().flat_map(|message| message.split(['\n', '…']));
    ensure!(parts.all(|part| ended.text.contains(part)), "{stored}: {}", ended.text);
    Ok(report)
}

fn assert_faults(it: &Fixture, cases: &[(&str, Option<Fault>)]) -> Outcome {
    for (line, fault) in cases {
        let report = report_of(&mut command(it, line))?;
        ensure!(report.fault == *fault, "{line}: {report:?}");
    }
    Ok(())
}

#[test]
fn report_has_the_keys_of_a_result() -> Outcome {
    let it = Fixture::start(&quorate())?;
    let revision = it.put("key", "value")?;
    let report = report_of(&mut command(&it, "save 1.db --result=result"))?;
    let result: Value = serde_json::from_slice(&std::fs::read(it.path("result"))?)?;
    assert_eq!(result, serde_json::json!({"revision": revision, "keys": 1, "size": report.size}));
    assert_eq!((report.revision, report.keys), (Some(revision), Some(1)));
    let status: Value = serde_json::from_str(&it.ctl("endpoint status -w json")?)?;
    let cluster = status[0]["Status"]["header"]["cluster_id"].as_u64().context("no cluster")?;
    assert_eq!(report.cluster, Some(format!("{cluster:x}")));

    // A Job has one file for both.
    run_to_end(
        command(&it, "save 2.db --result=both").env(REPORT_VARIABLE, "both"),
        COMMAND_DEADLINE,
    )?;
    assert_eq!(Report::decode(&std::fs::read_to_string(it.path("both"))?), Some(report));
    Ok(())
}

#[test]
fn faults_in_a_directory_are_typed() -> Outcome {
    let it = Fixture::start(&quorate())?;
    it.put("key", "value")?;
    it.save("good.db")?;
    it.save("bad.db")?;
    corrupt(&it.path("bad.db"))?;
    let closed = format!("save new.db --endpoints={}", Ports::free()?.client_url());
    let long = format!("status {}", "long/".repeat(2000));
    assert_faults(
        &it,
        &[
            ("status good.db", None),
            ("usage good.db", None),
            ("history archive", None),
            ("merge archive", None),
            ("restore good.db --data-dir=restored", None),
            ("status absent/1.db", Some(Fault::MissingSnapshot)),
            ("status absent.db -w json", Some(Fault::MissingSnapshot)),
            ("restore absent.db --data-dir=other", Some(Fault::MissingSnapshot)),
            ("delete absent.db", Some(Fault::MissingSnapshot)),
            ("verify bad.db", Some(Fault::Defects)),
            ("verify archive", Some(Fault::Defects)),
            (&closed, Some(Fault::UnreachableMember)),
            ("status good.db --backup-key-file=absent", Some(Fault::WrongKey)),
            ("save good.db", Some(Fault::Other)),
            ("delete good.db --archive=none --result=absent/result", Some(Fault::Other)),
            ("delete archive", Some(Fault::Other)),
            ("last-entry --data-dir=absent", Some(Fault::Other)),
            (&long, Some(Fault::Other)),
        ],
    )?;
    let message = report_of(&mut command(&it, "verify archive"))?.message.unwrap_or_default();
    ensure!(message.lines().next().is_some_and(|line| line.contains("bad.db")), "{message}");
    Ok(())
}

#[test]
fn faults_in_a_bucket_are_typed() -> Outcome {
    let (mut it, bucket) = (Fixture::start(&quorate())?, Bucket::start()?);
    it.variables = bucket.variables();
    assert_faults(
        &it,
        &[
            ("save s3://bucket/1.db --archive=s3://bucket/a", None),
            ("status s3://bucket/absent.db", Some(Fault::MissingSnapshot)),
            ("delete s3://bucket/absent.db", None),
            ("status s3://absent/1.db", Some(Fault::MissingTarget)),
            ("save s3://absent/1.db", Some(Fault::MissingTarget)),
            ("delete s3://absent/1.db", Some(Fault::MissingTarget)),
            ("delete s3://absent/1.db --archive=s3://absent/a", Some(Fault::MissingTarget)),
        ],
    )?;
    let without_scratch =
        report_of(command(&it, "status s3://bucket/1.db").env("TMPDIR", "absent"))?;
    assert_eq!(without_scratch.fault, Some(Fault::Other));
    bucket.is_write_once.store(true, Ordering::SeqCst);
    assert_faults(&it, &[("delete s3://bucket/1.db", Some(Fault::Denied))])?;
    bucket.is_down.store(true, Ordering::SeqCst);
    let lines = ["save s3://bucket/2.db", "verify s3://bucket/a", "merge s3://bucket/a"];
    assert_faults(&it, &lines.map(|line| (line, Some(Fault::Denied))))
}

#[test]
fn target_check_accepts_only_a_missing_snapshot() -> Outcome {
    let (mut it, bucket) = (Fixture::start(&quorate())?, Bucket::start()?);
    it.variables = bucket.variables();
    it.variables.push(("SNAPSHOT_CHECKS_TARGET", "true".to_owned()));
    assert_faults(
        &it,
        &[
            ("status absent/1.db", None),
            ("status s3://bucket/absent.db", None),
            ("status s3://absent/1.db", Some(Fault::MissingTarget)),
            ("status s3://bucket/absent.db --encrypt", Some(Fault::WrongKey)),
            ("verify s3://bucket/absent.db", Some(Fault::MissingSnapshot)),
        ],
    )?;
    bucket.is_down.store(true, Ordering::SeqCst);
    assert_faults(&it, &[("status s3://bucket/absent.db", Some(Fault::Denied))])
}

#[test]
fn wrong_key_is_no_defect() -> Outcome {
    let mut it = Fixture::start(&quorate())?;
    it.variables = vec![(VARIABLE, KEY.to_owned())];
    it.save("1.db")?;
    let lines = ["verify 1.db", "verify archive", "restore archive --data-dir=restored"];
    for variables in [vec![(VARIABLE, NEW_KEY.to_owned())], Vec::new()] {
        it.variables = variables;
        assert_faults(&it, &lines.map(|line| (line, Some(Fault::WrongKey))))?;
    }
    let lines = ["save 2.db --archive=archive", "save 2.db --encrypt", "follow archive"];
    assert_faults(&it, &lines.map(|line| (line, Some(Fault::WrongKey))))
}

#[test]
fn restore_refuses_only_the_data_that_its_quota_would_count() -> Outcome {
    const VALUE_BYTES: usize = 100_000;
    let it = Fixture::start(&quorate())?;
    for key in ["rewritten", "rewritten", "rewritten", "deleted", "kept"] {
        it.put(key, vec![7; VALUE_BYTES])?;
    }
    it.client.delete("deleted")?;
    it.save("1.db")?;
    // Two values are live, and three are history.
    let cases = [
        ("1.db", 150_000, Some(2)),
        ("archive", 150_000, Some(2)),
        ("1.db --bump-revision=0", 250_000, Some(5)),
        ("1.db", 250_000, None),
        ("archive", 250_000, None),
    ];
    for (number, (source, bytes_max, refused_values)) in cases.into_iter().enumerate() {
        let mut restore = command(&it, &format!("restore {source} --data-dir=restored{number}"));
        let report = report_of(restore.env(DATA_BYTES_MAX_VARIABLE, bytes_max.to_string()))?;
        let values = report.findings.data_bytes.map(|bytes| bytes / VALUE_BYTES as u64);
        let expected = (refused_values.map(|_| Fault::TooLarge), refused_values);
        ensure!((report.fault, values) == expected, "{source} within {bytes_max}: {report:?}");
    }
    Ok(())
}

#[test]
fn full_disk_of_a_restore_is_typed() -> Outcome {
    let Some(disk) = Disk::mount(1)? else { return Ok(()) };
    let (mut it, bucket) = (Fixture::start(&quorate())?, Bucket::start()?);
    it.variables = bucket.variables();
    for key in ["a", "b"] {
        it.put(key, Vec::from_iter(std::iter::repeat_with(|| fastrand::u8(..)).take(1 << 20)))?;
    }
    assert_faults(&it, &[("save s3://bucket/1.db", None)])?;
    let mut download = command(&it, "restore s3://bucket/1.db --data-dir=restored");
    assert_eq!(report_of(download.env("TMPDIR", &disk.root))?.fault, Some(Fault::FullScratch));
    let line = format!("restore s3://bucket/1.db --data-dir={}/data", disk.root.display());
    assert_faults(&it, &[(&line, Some(Fault::TooLarge))])
}

#[test]
fn read_only_scratch_is_typed() -> Outcome {
    if Disk::mount(1)?.is_none() {
        return Ok(());
    }
    let it = Fixture::start(&quorate())?;
    std::fs::create_dir(it.path("scratch"))?;
    for (place, fault) in [("1.db", Fault::ReadOnlyScratch), ("scratch/1.db", Fault::Other)] {
        let script = r#"mount -t tmpfs -o ro none scratch && exec "$0" snapshot save "$1" "$2""#;
        let mut save = Command::new("unshare");
        save.args(["--map-root-user", "--mount", "sh", "-c", script]).arg(&it.binary);
        save.args([place, &format!("--endpoints={}", it.server.url())]).current_dir(it.path(""));
        let report = report_of(save.env(VARIABLE, KEY).env("TMPDIR", it.path("scratch")))?;
        ensure!(report.fault == Some(fault), "{report:?}");
    }
    Ok(())
}

/// The tests of saves have the warning of a member without a quorum.
#[test]
fn warnings_have_kinds_and_fields() -> Outcome {
    let mut it = Fixture::start(&quorate())?;
    for name in ["1.db", "2.db", "3.db"] {
        it.put("key", name)?;
        it.save(name)?;
    }
    let warnings_of = |it: &Fixture, line: &str| -> Result<Vec<_>> {
        let warnings = report_of(&mut command(it, line))?.warnings;
        Ok(warnings.into_iter().map(|warning| (warning.kind, warning.snapshot)).collect())
    };
    assert_eq!(
        warnings_of(&it, "delete 2.db --archive=archive")?,
        [(WarningKind::HistoryStays, Some("../1.db".to_owned()))]
    );
    assert_eq!(warnings_of(&it, "delete 1.db --archive=archive")?, []);
    assert_eq!(warnings_of(&it, "delete 3.db --archive=absent")?, [(WarningKind::Other, None)]);
    it.server.terminate()?;
    let stopped = format!("save 4.db --data-dir={}", it.server.data_dir().display());
    assert_eq!(warnings_of(&it, &stopped)?, [(WarningKind::PossiblyStale, None)]);
    Ok(())
}

#[test]
fn archiver_names_its_fault_only_on_request() -> Outcome {
    let (mut it, bucket) = (Fixture::start(&quorate())?, Bucket::start()?);
    it.archive = "s3://bucket/a".to_owned();
    it.variables = bucket.variables();
    bucket.is_down.store(true, Ordering::SeqCst);
    let wait_for = |port, fault| {
        eventually(|| {
            let status: ArchiverStatus = serde_json::from_str(&get(port, "/status")?)?;
            ensure!(status.problem.is_some() && status.fault == fault, "{status:?}");
            Ok(())
        })
    };
    let Ports { client: silent_port, peer: port } = Ports::free()?;
    let silent = it.follow(&[&format!("--listen=127.0.0.1:{silent_port}")])?;
    wait_for(silent_port, None)?;
    drop(silent);

    it.variables.push((REPORT_VARIABLE, "report".to_owned()));
    let archiver = it.follow(&[&format!("--listen=127.0.0.1:{port}")])?;
    wait_for(port, Some(Fault::Denied))?;
    bucket.is_down.store(false, Ordering::SeqCst);
    it.put_archived("key")?;
    it.server.kill()?;
    wait_for(port, Some(Fault::UnreachableMember))?;
    archiver.stop()?;
    assert_eq!(
        Report::decode(&std::fs::read_to_string(it.path("report"))?),
        Some(Report::default())
    );
    Ok(())
}
