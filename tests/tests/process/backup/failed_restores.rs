//! After a failed restore, a supervisor's next start must not give an empty member.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use quorate_harness::blocking::{COMMAND_DEADLINE, Client};
use quorate_harness::process::different::save;
use quorate_harness::process::{START_DEADLINE, Server, run_to_end};

use crate::{Outcome, quorate};

/// Returns a stopped member with one key. Its folder has the snapshots `good`, `flipped` and `cut`.
fn stopped_member() -> Result<Server> {
    let mut server = Server::start(&quorate())?;
    Client::open(&server.url())?.put("key", vec![b'v'; 20_000])?;
    let mut bytes = fs::read(save(&server)?)?;
    let middle = bytes.len() / 2;
    fs::write(server.folder().join("good"), &bytes)?;
    fs::write(server.folder().join("cut"), &bytes[..middle])?;
    bytes[middle] ^= 1;
    fs::write(server.folder().join("flipped"), &bytes)?;
    server.kill()?;
    Ok(server)
}

/// Returns whether the command has succeeded.
fn restore(server: &Server, line: &str) -> Result<bool> {
    let mut command = Command::new(quorate().path);
    command.args(line.split(' ')).arg("--data-dir").arg(server.data_dir());
    command.arg(format!("--initial-cluster=default={}", server.peer_url()));
    command.arg(format!("--initial-advertise-peer-urls={}", server.peer_url()));
    Ok(run_to_end(command.current_dir(server.folder()), COMMAND_DEADLINE)?.code == Some(0))
}

fn assert_refuses_start(server: &mut Server) -> Outcome {
    server.respawn()?;
    assert_eq!(server.wait_ended(START_DEADLINE)?, Some(18), "{}", server.log());
    let advice =
        format!("on purpose, delete {}", server.data_dir().join("creating.json").display());
    let log = server.log();
    ensure!(log.lines().last().is_some_and(|line| line.contains(&advice)), "{log}");
    ensure!(!log.contains("snapshot save --data-dir"), "there is nothing to salvage: {log}");
    Ok(())
}

fn keys_after_start(server: &mut Server) -> Result<usize> {
    server.restart()?;
    let keys = Client::open(&server.url())?.all(0)?.len();
    server.kill()?;
    Ok(keys)
}

/// Moves as a runbook does. If `to` is a directory, `from` lands inside it.
fn mv(from: &Path, to: &Path) -> Outcome {
    ensure!(Command::new("mv").arg(from).arg(to).status()?.success());
    Ok(())
}

#[test]
fn member_refuses_to_start_until_a_restore_succeeds() -> Outcome {
    let mut server = stopped_member()?;
    for line in [
        "snapshot restore cut",
        "snapshot restore flipped",
        "snapshot restore missing",
        "snapshot restore good --to-revision=2",
        "snapshot restore good --backup-key-file=missing",
        "snapshot restore good --name=unlisted",
        "snapshot restore unknown://bucket/good",
        "snapshot restore",
        "snapshot restore good --bump-revison=0",
        "ctl snapshot restore",
        "ctl snapshot restore good --bump-revision=many",
        "ctl snapshot restore flipped",
        "ctl snapshot restore missing",
        "ctl snapshot restore good --name=unlisted",
    ] {
        fs::remove_dir_all(server.data_dir())?;
        ensure!(!restore(&server, line)?, "{line}");
        assert_refuses_start(&mut server).map_err(|error| error.context(line))?;
    }
    assert_refuses_start(&mut server)?;
    ensure!(restore(&server, "snapshot restore good")?);
    assert_eq!(keys_after_start(&mut server)?, 1);
    Ok(())
}

#[test]
fn former_data_starts_after_a_failed_restore() -> Outcome {
    let mut server = stopped_member()?;
    let data_dir = server.data_dir().to_owned();
    let (member, aside) = (data_dir.join("member"), server.folder().join("aside"));
    for snapshot in ["flipped", "missing"] {
        let line = format!("snapshot restore {snapshot}");
        // The data was not moved at all.
        ensure!(!restore(&server, &line)? && !data_dir.join("creating.json").exists());

        // With the outer identity, a restore checks the digest before it writes, and otherwise meanwhile.
        for keeps_identity in [true, false] {
            mv(&member, &aside)?;
            if !keeps_identity {
                fs::remove_dir_all(&data_dir)?;
            }
            ensure!(!restore(&server, &line)?);
            assert_refuses_start(&mut server)?;
            mv(&aside, &member)?;
            assert_eq!(keys_after_start(&mut server)?, 1);
            ensure!(!data_dir.join("creating.json").exists(), "the marker has outlived its cause");
        }
    }
    Ok(())
}

#[test]
fn member_starts_empty_once_the_marker_is_deleted() -> Outcome {
    let mut server = stopped_member()?;
    fs::remove_dir_all(server.data_dir())?;
    ensure!(!restore(&server, "snapshot restore flipped")?);
    assert_refuses_start(&mut server)?;
    fs::remove_file(server.data_dir().join("creating.json"))?;
    assert_eq!(keys_after_start(&mut server)?, 0);
    Ok(())
}
