//! A writer that has lost its key stores no plaintext.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use quorate_harness::blocking::{COMMAND_DEADLINE, succeed};
use quorate_harness::bucket::{Bucket, Listings};
use quorate_harness::process::run_to_end;
use quorate_proto::jobs::{Fault, REFUSES_PLAINTEXT_VARIABLE, REPORT_VARIABLE, Report};

use super::archive::fixture::{Fixture, assert_fails};
use super::encryption::{KEY, VARIABLE};
use crate::{Outcome, quorate};

const REMEDIES: [&str; 2] = [VARIABLE, "--encrypt=false"];

/// Returns `quorate` with the words of `line`, and without a key.
fn command(it: &Fixture, line: &str) -> Command {
    let mut command = Command::new(&it.binary);
    command.args(line.split(' ')).current_dir(it.path("")).env_clear();
    command.envs(it.variables.clone()).env("ETCDCTL_ENDPOINTS", it.server.url());
    command
}

fn save_encrypted(it: &Fixture, place: &str) -> Result<String> {
    succeed(command(it, &format!("snapshot save {place}")).env(VARIABLE, KEY))
}

fn names_in(it: &Fixture, directory: &str) -> Result<Vec<String>> {
    let entries = std::fs::read_dir(it.path(directory))?;
    entries.map(|entry| Ok(entry?.file_name().display().to_string())).collect()
}

#[test]
fn no_writer_puts_plaintext_beside_an_encrypted_file() -> Outcome {
    let mut it = Fixture::start(&quorate())?;
    succeed(&mut command(&it, "snapshot save plain.db"))?;
    save_encrypted(&it, "saved/monday")?;
    std::fs::write(it.path("saved/notes.txt"), "a newer file that is no snapshot")?;
    let encrypted = std::fs::read(it.path("saved/monday"))?;
    for line in [
        "snapshot save saved/new.db",
        "snapshot save saved/new.db --archive=saved/archive",
        "snapshot convert plain.db saved/new.db --etcd-version=3.6",
        "snapshot follow saved/archive",
        "ctl snapshot save saved/new.db",
        "ctl snapshot save saved/monday",
    ] {
        let ended = run_to_end(&mut command(&it, line), COMMAND_DEADLINE)?;
        let explains =
            REMEDIES.iter().chain(&["monday, is encrypted"]).all(|text| ended.text.contains(text));
        ensure!(ended.code != Some(0) && explains, "{line}: {}", ended.text);
    }
    it.server.terminate()?;
    let stopped =
        format!("snapshot save saved/new.db --data-dir={}", it.server.data_dir().display());
    assert_fails(&mut command(&it, &stopped), &REMEDIES)?;
    assert_eq!(names_in(&it, "saved")?.len(), 2);
    ensure!(std::fs::read(it.path("saved/monday"))? == encrypted);
    Ok(())
}

#[test]
fn newest_object_decides_and_a_flag_ends_the_refusal() -> Outcome {
    let mut it = Fixture::start(&quorate())?;
    let bucket = Bucket::start()?;
    it.variables = bucket.variables();
    // This bucket gives all objects the same time, and the names sort against the order of the saves.
    for prefix in ["s3://bucket", "s3://bucket/saved"] {
        let save = |name: &str| command(&it, &format!("snapshot save {prefix}/{name}"));
        succeed(&mut save("9.db"))?;
        save_encrypted(&it, &format!("{prefix}/8.db"))?;
        let objects = bucket.objects.lock().clone();
        assert_fails(&mut save("7.db"), &REMEDIES)?;
        assert_fails(&mut command(&it, &format!("snapshot follow {prefix}/archive")), &REMEDIES)?;
        let after = bucket.objects.lock().clone();
        ensure!(after == objects, "a refused command has uploaded: {:?}", after.keys());
        succeed(&mut save("7.db --encrypt=false"))?;
        succeed(&mut save("6.db"))?;
    }
    Ok(())
}

#[test]
fn manifest_stands_in_for_an_offline_object() -> Outcome {
    let mut it = Fixture::start(&quorate())?;
    let bucket = Bucket::start()?;
    it.variables = bucket.variables();
    save_encrypted(&it, "s3://bucket/1.db")?;
    bucket.habits.lock().offline.insert("1.db".to_owned());
    assert_fails(&mut command(&it, "snapshot save s3://bucket/2.db"), &REMEDIES)?;

    // Credentials that cannot list must still get their backup.
    bucket.habits.lock().listings = Listings::Failing;
    succeed(&mut command(&it, "snapshot save s3://bucket/2.db")).map(drop)
}

#[test]
fn plain_archive_and_foreign_secrets_stop_no_writer() -> Outcome {
    let it = Fixture::start(&quorate())?;
    std::fs::write(it.path("passwords.age"), "age-encryption.org/v1\n-> X25519 abc\n")?;
    succeed(&mut command(&it, "snapshot save 1.db"))?;
    save_encrypted(&it, "2.db")?;
    let archiver = it.follow(&["--encrypt=false"])?;
    archiver.wait_for_log("stored a base")?;
    archiver.stop()?;
    let archiver = it.follow(&[])?;
    it.put_archived("key")?;
    archiver.stop()?;
    for line in ["ctl snapshot save a/1.db --encrypt=false", "snapshot --encrypt=false save a/2.db"]
    {
        std::fs::remove_dir_all(it.path("a")).ok();
        save_encrypted(&it, "a/0.db")?;
        succeed(&mut command(&it, line))?;
    }
    Ok(())
}

#[test]
fn near_miss_of_the_variable_stops_each_writer() -> Outcome {
    let it = Fixture::start(&quorate())?;
    for (name, value) in [
        ("QUORATE_BACKUP_KEY_FILE", "/etc/backup.key"),
        ("QUORATE_BACKUP_KEYS", KEY),
        ("QUORATE_BAKUP_KEY", ""),
        ("quorate_backup_key", KEY),
        ("QUORATE_ENCRYPTION_KEY_FILE", "/etc/backup.key"),
        ("ETCDCTL_BACKUP_KEY", KEY),
        ("BACKUP_KEY", KEY),
    ] {
        for line in ["snapshot save 1.db", "snapshot follow archive", "ctl snapshot save 1.db"] {
            let ended = run_to_end(command(&it, line).env(name, value), COMMAND_DEADLINE)?;
            let explains = ended.text.contains(name) && !ended.text.contains(KEY);
            ensure!(ended.code != Some(0) && explains, "{name} {line}: {}", ended.text);
        }
    }
    assert_eq!(names_in(&it, "")?, [""; 0]);

    // These variables belong to other programs.
    let others = [
        ("SOPS_AGE_KEY", KEY),
        ("BACKUP_KEY", "a/b.db"),
        ("ETCDCTL_KEY", "tls.key"),
        ("QUORATE_BACKUP_KEEP", "14"),
    ];
    succeed(command(&it, "snapshot save 1.db").envs(others))?;
    let mut asked = command(&it, "snapshot save 2.db --encrypt=false");
    succeed(asked.env("QUORATE_BACKUP_KEY_FILE", "/etc/backup.key")).map(drop)
}

#[test]
fn job_refuses_plaintext_only_if_the_operator_asks() -> Outcome {
    let it = Fixture::start(&quorate())?;
    let message = it.path("termination-log");
    save_encrypted(&it, "saved/1.db")?;
    let mut job = command(&it, "snapshot save saved/2.db");
    job.env(REPORT_VARIABLE, &message).env(REFUSES_PLAINTEXT_VARIABLE, "true");
    assert_fails(&mut job, &["1.db, is encrypted", "of their own"])?;
    let report = Report::decode(&std::fs::read_to_string(&message)?).context("no report")?;
    assert_eq!(report.fault, Some(Fault::WrongKey));
    job.env_remove(REFUSES_PLAINTEXT_VARIABLE).env("QUORATE_BACKUP_KEY_FILE", "/etc/backup.key");
    succeed(&mut job).map(drop)
}
