//! `undelete` refuses the backup of another cluster, and reports what its plan may lack.

use std::process::Command;

use anyhow::{Context as _, ensure};
use quorate_harness::blocking::{Client, succeed};
use quorate_harness::login::Login;
use quorate_harness::process::Server;
use serde_json::json;

use super::{cluster_id, play, put_object, stored};
use crate::undo::revert::{ctl, expect, grant, on_both, put};
use crate::{Outcome, quorate};

#[test]
fn snapshot_with_another_cluster_id_needs_a_confirmation() -> Outcome {
    let mut staging = Server::start(&quorate())?;
    let saved = cluster_id(&staging)?;
    let downloaded = play(&staging, "p/a=staging save")?;
    staging.terminate()?;
    let salvaged = staging.folder().join("salvaged.db");
    let mut save = Command::new(quorate().path);
    succeed(save.args(["snapshot", "save", "--data-dir"]).arg(staging.data_dir()).arg(&salvaged))?;
    for source in [downloaded, format!("--source={}", salvaged.display())] {
        on_both(&[], |server| {
            // After the compaction, no comparison of keys can tell the two clusters apart.
            play(server, "p/a=production -p/ compact")?;
            let own = cluster_id(server)?;
            let confirmation = format!("--source-cluster {saved}");
            for command in ["undelete", "undelete --since=2", "revert"] {
                for flag in ["", " --force", &format!(" --source-cluster={own}")] {
                    let line = format!("{command} --yes --prefix=p/ {source}{flag}");
                    expect(server, &line, 1, &[&own, &confirmation, "nothing was written"])?;
                }
            }
            ensure!(stored(server)?.is_empty());
            let line = format!("--yes --prefix=p/ {source} {confirmation}");
            expect(server, &format!("undelete {line}"), 1, &["1 restored", "perhaps others"])?;
            play(server, "p/a=2")?;
            expect(server, &format!("revert {line}"), 0, &["of another cluster", "1 reverted"])?;
            ensure!(stored(server)? == "p/a=staging");
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn snapshot_of_another_history_is_refused_despite_its_confirmed_id() -> Outcome {
    let other = Server::start(&quorate())?;
    let file = play(&other, "p/a=1 p/b=1 q=1 save")?;
    let source = format!("{file} --source-cluster={}", cluster_id(&other)?);
    for (script, difference) in [
        ("p/a=1 p/b=2 q=1 -p/", "the key p/b differs at revision 4"),
        ("p/a=1 q=1 q=1 -p/", "the key p/b differs at revision 4"),
        ("p/a=1 p/b=1 p/c=1 -p/", "the key p/c differs at revision 4"),
        ("p/a=1 -p/", "the cluster is only at 3"),
    ] {
        on_both(&[], |server| {
            play(server, script)?;
            for flags in ["", " --since=1"] {
                let line = format!("undelete --yes --prefix p/ {source}{flags}");
                expect(server, &line, 1, &[difference, "ctl revert", "nothing was written"])?;
            }
            ensure!(!stored(server)?.contains("p/"));
            expect(server, &format!("revert --yes --prefix=p/ {source}"), 0, &["2 reverted"])
        })?;
    }
    Ok(())
}

#[test]
fn all_keys_undoes_the_deletion_of_an_empty_prefix() -> Outcome {
    on_both(&[], |server| {
        let client = Client::open(&server.url())?;
        put_object(&client, "/registry/namespaces/n", json!({}))?;
        put_object(&client, "/registry/configmaps/n/config", json!({}))?;
        play(server, "\0=1 old=1 -old p/a=1 q=1")?;
        let before = stored(server)?;
        // The space at the end gives an empty argument, as an unset variable does.
        ctl(server.address(), "del --prefix ", 0)?;
        expect(server, "undelete --yes --prefix ", 128, &["--all-keys"])?;
        for other in ["q", "--prefix", "--prefix=p/", "--namespace=n"] {
            expect(server, &format!("undelete --yes --all-keys {other}"), 128, &["takes no"])?;
        }
        expect(server, "undelete --all-keys", 0, &["5 to restore"])?;
        ensure!(stored(server)?.is_empty());
        expect(server, "undelete --all-keys --yes", 0, &["5 restored", "plan: 0 keys."])?;
        ensure!(stored(server)? == before);
        Ok(())
    })
}

#[test]
fn last_line_counts_keys_of_the_same_request_outside_the_selection() -> Outcome {
    for script in ["", "save compact"] {
        on_both(&[], |server| {
            // An earlier deletion, a key that is back, and the key of a lease do not count.
            let client = Login::anonymous(&server.url())?;
            grant(&client, 1)?;
            put(&client, b"session", "1", 1)?;
            play(server, "old=1 -old a=1 back=1 p/a=1 q/a=1 q/b=1")?;
            ctl(server.address(), "del --prefix ", 0)?;
            let source = play(server, &format!("back=1 {script}"))?;
            let source = if script.is_empty() { "--yes" } else { &format!("--yes {source}") };
            let text = ctl(server.address(), format!("undelete --prefix p/ {source}"), 0)?;
            let last = text.lines().last().unwrap_or_default();
            ensure!(text.contains("plan: 3 keys.") && last.contains("missing: 3 keys"), "{text}");

            let advised = last.split('`').nth(1).context("no command")?;
            let words = advised.strip_prefix("quorate ctl ").context("another program")?;
            let (words, _) = words.split_once(" --endpoints").context("no endpoints")?;
            expect(server, &format!("{words} --yes"), 0, &["plan: 0 keys."])?;
            ensure!(stored(server)? == "a=1 back=1 p/a=1 q/a=1 q/b=1 session=1");
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn encrypted_object_that_lacks_its_update_fails() -> Outcome {
    on_both(&[], |server| {
        let key = "/registry/example.com/databases/n/db";
        let put = format!("{key}=k8s:enc:aescbc:v1:key:");
        // The other object shows that the encryption key is still in use.
        let live = "/registry/example.com/databases/n/live=k8s:enc:aescbc:v1:key:x";
        let source = play(server, &format!("{live} {put}old save {put}new -{key}"))?;
        for flags in [&source[..], "--since=4"] {
            let texts = ["1 to restore", "plan: 0 keys.", "encrypted objects were updated"];
            expect(server, &format!("undelete {key} {flags}"), 1, &texts)?;
        }
        expect(server, &format!("undelete {key} --since=5"), 0, &["1 to restore"])?;
        expect(server, &format!("undelete {key} --since-revision=5 --yes"), 0, &["1 restored"])?;
        ensure!(stored(server)?.contains("key:new"));
        Ok(())
    })
}
