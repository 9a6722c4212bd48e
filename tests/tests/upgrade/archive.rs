//! Archives that this version shares with the last release.

#[allow(dead_code, reason = "the process tests use the rest")]
#[path = "../process/backup/archive/fixture.rs"]
mod fixture;

use anyhow::Context as _;
use quorate_harness::blocking::{Client, succeed};
use quorate_harness::process::{Program, Server};
use quorate_harness::release::{Release, targets, times};
use serde_json::Value;

use self::fixture::Fixture;
use crate::{Outcome, current, quorate, released};

/// This key protects nothing else.
const KEY: &str = "AGE-SECRET-KEY-170J9FZKQ3D5PLLHASMFJGUW0EVFX8L900AGNM3M9JPAVVKNU33CSC2Y7YW";

#[test]
fn archivers_continue_and_restore_each_other() -> Outcome {
    continue_and_restore_each_other(&[])
}

#[test]
fn archivers_share_an_encrypted_archive() -> Outcome {
    continue_and_restore_each_other(&[("QUORATE_BACKUP_KEY", KEY.to_owned())])
}

fn continue_and_restore_each_other(variables: &[(&'static str, String)]) -> Outcome {
    for binaries in [[released()?, current()], [current(), released()?]] {
        let mut it = Fixture::start(&quorate())?;
        it.variables = variables.to_vec();
        let mut revisions = Vec::new();
        for binary in binaries.iter().cycle().take(3) {
            it.binary.clone_from(binary);
            let archiver = it.follow(&[])?;
            it.wait(|_| true)?;
            revisions.push(it.put_archived("followed")?);
            archiver.stop()?;
            revisions.push(it.put("missed", "value")?);
        }
        revisions.pop();
        assert_eq!(std::fs::read_dir(it.path("archive/timelines"))?.count(), 1);
        assert_eq!(std::fs::read_dir(it.path("archive/bases"))?.count(), 1);
        for binary in binaries {
            it.binary = binary;
            succeed(&mut it.command(&["verify", &it.archive]))?;
            it.assert_restores(&[&format!("--to-revision={}", revisions[1])], revisions[1])?;
            it.assert_restores(&[], revisions[4])?;
        }
    }
    Ok(())
}

#[test]
fn release_restores_a_merged_archive() -> Outcome {
    for writer in [released()?, current()] {
        let mut it = Fixture::start(&quorate())?;
        it.binary = writer;
        let archiver = it.follow(&[])?;
        it.wait(|_| true)?;
        let mut last = 0;
        for key in ["a", "b", "a", "c", "d"] {
            last = it.put_archived(key)?;
        }
        archiver.stop()?;
        it.binary = current();
        let merged = succeed(&mut it.command(&["merge", &it.archive, "--older-than=0s"]))?;
        assert!(!merged.contains("Replaced 0"), "{merged}");
        let history = succeed(&mut it.command(&["history", &it.archive, "-w", "json"]))?;
        let second = serde_json::from_str::<Value>(&history)?["revisions"][1].take();
        let revision = second["revision"].as_i64().context("no revision")?;

        it.binary = released()?;
        succeed(&mut it.command(&["verify", &it.archive]))?;
        it.assert_restores(&["--to-time", second["time"].as_str().context("no time")?], revision)?;
        it.assert_restores(&[&format!("--to-revision={}", revision + 1)], revision + 1)?;
        it.assert_restores(&[], last)?;
    }
    Ok(())
}

/// The release stores no record of who has compacted, and its restore compacts at the restored revision.
#[test]
fn restore_by_the_release_is_no_sign_that_history_may_go() -> Outcome {
    let mut it = Fixture::start(&quorate())?;
    let _archiver = it.followed()?;
    it.put_archived("restored")?;
    it.binary = released()?;
    let old = Program::quorate(released()?);

    for is_compacted_by_client in [false, true] {
        let mut server = Server::start_on(&old, |data_dir, ports| {
            succeed(&mut it.restore_command(data_dir, &ports.peer_url(), &[])).map(drop)
        })?;
        let client = Client::open(&server.url())?;
        let revision = client.put("later", "v")?;
        if is_compacted_by_client {
            client.compact(revision, true)?;
        }
        drop(client);
        server.terminate()?;
        server.set_binary(&current());
        server.restart()?;
        // The reply follows a turn of the member, which publishes the metric.
        Client::open(&server.url())?.put("upgraded", "v")?;
        assert_eq!(server.metric("quorate_compact_when_full")? > 0.0, is_compacted_by_client);
    }
    Ok(())
}

#[test]
fn release_resumes_by_the_records_of_this_version() -> Outcome {
    let root = tempfile::tempdir()?;
    targets::record(&current(), root.path())?;
    targets::check(&released()?, root.path())
}

#[test]
fn recorded_times_restore_as_in_the_release() -> Outcome {
    times::check(&Release::all()?.pop().context("no release")?, &current())
}

#[test]
fn recorded_times_restore_as_in_each_release_from_0_4_on() -> Outcome {
    let releases = Release::all()?;
    let mut recorded = releases.iter().filter(|release| release.has_targets());
    recorded.try_for_each(|release| times::check(release, &current()))
}

#[test]
fn deletion_finds_the_archive_of_a_released_snapshot() -> Outcome {
    let mut it = Fixture::start(&quorate())?;
    it.binary = released()?;
    let archiver = it.followed()?;
    let url = it.server.url();
    for snapshot in ["saved/1.db", "saved/2.db"] {
        it.put_archived(snapshot)?;
        succeed(&mut it.command(&["save", snapshot, "--archive=archive", "--endpoints", &url]))?;
    }
    let last = it.put_archived("last")?;
    archiver.stop()?;
    succeed(&mut it.command(&["delete", "saved/1.db", "--archive=archive"]))?;

    it.binary = current();
    succeed(&mut it.command(&["delete", "saved/2.db"]))?;
    it.binary = released()?;
    it.assert_restores(&[], last).map(drop)
}
