//! A salvage that may have lost the login never becomes an open cluster without its user's consent.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use quorate_harness::blocking::{COMMAND_DEADLINE, Client, succeed};
use quorate_harness::process::{Server, run_to_end};

use crate::{Outcome, quorate};

const FLAG: &str = "--accept-lost-users";
const VALUE: &str = "a value for root only";

/// Runs a command that must end with `code`. Returns its output.
fn run(server: &Server, line: &str, code: i32) -> Result<String> {
    let mut command = Command::new(quorate().path);
    command.args(line.split(' ')).current_dir(server.folder());
    let ended = run_to_end(command.env("ETCDCTL_ENDPOINTS", server.url()), COMMAND_DEADLINE)?;
    ensure!(ended.code == Some(code), "{line}: {}", ended.text);
    Ok(ended.text)
}

/// Returns a server with two keys and a login.
fn locked_server() -> Result<Server> {
    let server = Server::start(&quorate())?;
    Client::open(&server.url())?.put("key", VALUE)?;
    for line in ["ctl put other 1", "ctl user add root:secret", "ctl auth enable"] {
        run(&server, line, 0)?;
    }
    Ok(server)
}

/// Flips a bit in each copy of `text` in a file.
fn corrupt(path: &Path, text: &str) -> Outcome {
    let mut file = std::fs::read(path)?;
    let copies: Vec<usize> =
        (0..file.len()).filter(|at| file[*at..].starts_with(text.as_bytes())).collect();
    ensure!(!copies.is_empty(), "{} lacks {text}", path.display());
    copies.into_iter().for_each(|at| file[at] ^= 1);
    Ok(std::fs::write(path, file)?)
}

/// Salvages a copy of the server whose state store has a corrupt `text`. The copy's WAL cannot replace that store.
fn salvage_copy(server: &Server, text: &str) -> Result<String> {
    run(server, "snapshot save good.db --user=root:secret", 0)?;
    run(server, "snapshot restore good.db --data-dir=copy", 0)?;
    corrupt(&server.folder().join("copy/member/state.redb"), text)?;
    run(server, "snapshot save salvaged.db --data-dir=copy", 1)
}

#[test]
fn restore_refuses_until_the_loss_is_accepted() -> Outcome {
    let server = locked_server()?;
    let salvage = salvage_copy(&server, "authUsers/root")?;
    ensure!(salvage.contains(FLAG), "{salvage}");

    // The mark must travel without the manifest.
    std::fs::remove_file(server.folder().join("salvaged.db.json"))?;
    for line in [
        "snapshot restore salvaged.db --data-dir=a",
        "ctl snapshot restore salvaged.db --data-dir=b",
        "snapshot convert salvaged.db etcd.db --etcd-version=3.6",
    ] {
        let refusal = run(&server, line, 1)?;
        ensure!(refusal.contains(FLAG), "{line}: {refusal}");
    }
    ensure!(!server.folder().join("a/member/state.redb").exists());
    ensure!(run(&server, "snapshot verify salvaged.db", 0)?.contains("lost its users"));
    run(&server, &format!("ctl snapshot restore salvaged.db --data-dir=b {FLAG}"), 0)?;

    let restored = Server::start_on(&quorate(), |data_dir, ports| {
        let mut restore = Command::new(quorate().path);
        restore.args(["snapshot", "restore", FLAG]).arg(server.folder().join("salvaged.db"));
        restore.arg(format!("--initial-advertise-peer-urls={}", ports.peer_url()));
        succeed(restore.arg("--data-dir").arg(data_dir)).map(drop)
    })?;
    ensure!(run(&restored, "ctl get key", 0)?.contains(VALUE));

    // The consent is needed once, and not for each backup of the new cluster.
    run(&restored, "snapshot save later.db", 0)?;
    run(&restored, "snapshot restore later.db --data-dir=later", 0).map(drop)
}

#[test]
fn salvage_with_its_login_needs_no_consent() -> Outcome {
    let server = locked_server()?;
    ensure!(!salvage_copy(&server, VALUE)?.contains(FLAG));
    let restore = run(&server, "snapshot restore salvaged.db --data-dir=restored", 0)?;
    ensure!(restore.contains("lacks data that its salvage could not read"), "{restore}");
    Ok(())
}

#[test]
fn login_in_a_corrupt_wal_counts_as_lost() -> Outcome {
    let mut server = locked_server()?;
    server.kill()?;
    let member = server.data_dir().join("member");
    std::fs::remove_file(member.join("state.redb"))?;
    corrupt(&member.join("wal/0000000000000000-0000000000000000.wal"), "other")?;
    run(
        &server,
        &format!("snapshot save salvaged.db --data-dir={}", server.data_dir().display()),
        1,
    )?;
    ensure!(run(&server, "snapshot restore salvaged.db --data-dir=restored", 1)?.contains(FLAG));
    Ok(())
}
