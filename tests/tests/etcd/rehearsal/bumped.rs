//! An etcd that was once restored with `--bump-revision` rehearses as equal, and migrates.

use std::process::Command;

use quorate_harness::blocking::{Client, succeed};
use quorate_harness::login::Login;
use quorate_harness::process::Server;
use quorate_proto::jobs::BUMP_VARIABLE;
use serde_json::{Value, json};

use super::{OFTEN, Outcome, QUICK_ELECTION, Rehearsal, etcd, single};
use crate::migration::{migrate, replace};
use crate::quorate;

/// Starts a new etcd from a snapshot of `source`, 1,000 revisions later.
pub(super) fn restore(source: &Server) -> anyhow::Result<Server> {
    let file = source.folder().join("saved.db");
    let save = ["snapshot", "save", "--endpoints", &source.url()];
    succeed(Command::new("etcdctl").args(save).arg(&file))?;
    let program = etcd()?.with(QUICK_ELECTION);
    let name = program.path.file_name().unwrap_or_default().to_string_lossy();
    Server::start_on(&program, |data_dir, ports| {
        let mut command = Command::new(name.replacen("etcd", "etcdutl", 1));
        command.args(["snapshot", "restore", "--bump-revision=1000", "--mark-compacted"]);
        command.arg(format!("--initial-cluster=default={}", ports.peer_url()));
        command.arg(format!("--initial-advertise-peer-urls={}", ports.peer_url()));
        succeed(command.arg("--data-dir").arg(data_dir).arg(&file)).map(drop)
    })
}

/// Returns an etcd with the keys `a` and `b`. A bump has followed the puts of each key.
fn bumped_twice() -> anyhow::Result<Server> {
    ["a", "b"].into_iter().try_fold(single(&[])?, |server, key| {
        let client = Client::open(&server.url())?;
        client.put(key, "old")?;
        client.put(key, "new")?;
        restore(&server)
    })
}

#[test]
fn bumped_etcd_is_equal() -> Outcome {
    let server = bumped_twice()?;
    let client = Client::open(&server.url())?;
    let ticker = Login::anonymous(&server.url())?;
    // At the first hash, the empty row is the last row.
    let mut rehearsal = Rehearsal::start(&server, &[OFTEN])?;
    client.put("a", "after the bump")?;
    rehearsal.wait_equal(&ticker)?;

    // The row outlasts a compaction, here at a tombstone.
    let put_at = client.put("c", "")?;
    client.delete("c")?;
    client.compact(put_at + 1, true)?;
    rehearsal.wait_equal(&ticker)?;
    Rehearsal::start(&server, &[])?.stop("equal")?;

    // The row also outlasts all keys.
    let put_at = client.put("tick", "")?;
    ["a", "b", "tick", "absent"].into_iter().try_for_each(|key| client.delete(key))?;
    rehearsal.wait_for(&format!("Equal at revision {}.", put_at + 3), 1)?;
    let report = rehearsal.stop("equal")?;
    assert!(report["warnings"].to_string().contains("--bump-revision"), "{report:#}");
    Ok(())
}

#[test]
fn snapshot_predicts_the_hashes_of_both_servers() -> Outcome {
    for deleted in [&[][..], &["a"], &["a", "b"]] {
        let mut server = bumped_twice()?;
        let client = Client::open(&server.url())?;
        deleted.iter().copied().try_for_each(|key| client.delete(key))?;
        let of_etcd = client.hash(0)?.hash;
        drop(client);
        let result = server.folder().join("result.json");
        let mut save = Command::new(quorate().path);
        save.args(["snapshot", "save", "--endpoints", &server.url(), "--result"]).arg(&result);
        succeed(save.arg(server.folder().join("import.db")).env(BUMP_VARIABLE, "true"))?;

        server.terminate()?;
        assert_eq!(migrate(&server, &[])?.code, Some(0));
        replace(std::slice::from_mut(&mut server), &[])?;
        let of_quorate = Client::open(&server.url())?.hash(0)?.hash;
        let result: Value = serde_json::from_slice(&std::fs::read(result)?)?;
        assert_eq!(result["bump"], json!({"etcd": of_etcd, "quorate": of_quorate}), "{deleted:?}");
    }
    Ok(())
}

#[test]
fn bumped_etcd_migrates_with_its_history() -> Outcome {
    for later_puts in [0, 2] {
        let mut server = bumped_twice()?;
        let client = Client::open(&server.url())?;
        let bumped = client.hash(0)?.compact_revision;
        (0..later_puts).try_for_each(|_| client.put("a", "later").map(drop))?;
        let last = bumped + later_puts;
        // The first revision is compacted, and the last is in the future.
        let history = |client: &Client| -> Vec<_> {
            (bumped - 1..=last + 1).map(|revision| client.all(revision).ok()).collect()
        };
        let expected = history(&client);
        assert_eq!(expected[1].as_ref().map(Vec::len), Some(2));
        drop(client);

        server.terminate()?;
        for flags in [&["--check"][..], &[]] {
            let ended = migrate(&server, flags)?;
            assert_eq!(ended.code, Some(0), "{}", ended.text);
        }
        replace(std::slice::from_mut(&mut server), &[])?;
        let client = Client::open(&server.url())?;
        assert_eq!(history(&client), expected);
        assert_eq!(client.put("next", "")?, last + 1);
    }
    Ok(())
}
