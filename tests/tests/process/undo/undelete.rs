//! `quorate ctl undelete` brings back one deletion from each source, and `revert` takes the same sources.

mod scope;

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use quorate_harness::blocking::{COMMAND_DEADLINE, Client, succeed};
use quorate_harness::login::{Login, password};
use quorate_harness::process::{Kind, Server, run_to_end};
use serde_json::{Value, json};

use super::revert::{contents, ctl, delete_prefix, expect, grant, on_both, put};
use crate::backup::archive::fixture::Fixture;
use crate::{Outcome, etcd, quorate};

/// Returns all keys with their values, as `KEY=VALUE`.
fn stored(server: &Server) -> Result<String> {
    let all = contents(server, 0)?.into_iter();
    let all =
        all.map(|(key, (value, _))| format!("{}={}", key.escape_ascii(), value.escape_ascii()));
    Ok(all.collect::<Vec<_>>().join(" "))
}

/// Returns the cluster ID of the response headers, in hexadecimal.
fn cluster_id(server: &Server) -> Result<String> {
    let got: Value = serde_json::from_str(&ctl(server.address(), "get a -w json", 0)?)?;
    Ok(format!("{:x}", got["header"]["cluster_id"].as_u64().context("no cluster ID")?))
}

/// Checks that a plan calls the cluster of a snapshot unknown exactly if etcd has written that snapshot.
fn check_origin(server: &Server, output: &str) -> Outcome {
    let is_unknown = output.contains("of an unknown cluster");
    ensure!(is_unknown == (server.kind() == Kind::Etcd), "{output}");
    Ok(())
}

/// Puts a Kubernetes object as JSON. Its UID is its name.
fn put_object(client: &Client, key: &str, mut metadata: Value) -> Result<i64> {
    let segments: Vec<&str> = key.rsplit('/').collect();
    metadata["name"] = json!(segments[0]);
    metadata["uid"] = json!(segments[0]);
    metadata["namespace"] = json!(if segments[1] == "namespaces" { "" } else { segments[1] });
    client.put(key, json!({"apiVersion": "example.com/v1", "metadata": metadata}).to_string())
}

fn terminating() -> Value {
    json!({"deletionTimestamp": "2026-01-01T00:00:00Z"})
}

fn owned() -> Value {
    json!({"ownerReferences": [{"apiVersion": "example.com/v1", "kind": "Database", "name": "db", "uid": "db"}]})
}

#[test]
fn undelete_needs_yes_and_replaces_nothing() -> Outcome {
    on_both(&[], |server| {
        let client = Login::anonymous(&server.url())?;
        (1..=2).try_for_each(|id| grant(&client, id))?;
        for (key, lease) in [("p/old", 0), ("p/a", 0), ("p/held", 1), ("p/lock", 2), ("p/taken", 0)]
        {
            put(&client, key.as_bytes(), "1", lease)?;
        }
        delete_prefix(&client, b"p/old")?;
        delete_prefix(&client, b"p/")?;
        ctl(server.address(), "lease revoke 2", 0)?;
        put(&client, b"p/taken", "new", 0)?;

        let plan = [
            "skip p/lock: its lease 0000000000000002 is gone\ncreate p/a\ncreate p/held (lease none",
            "skip p/taken: it exists",
            "The deletion began at revision 8.",
            "--revision 7 chooses it",
            "2 to restore, 0 back already, 1 left out, 1 in conflict; nothing was written",
        ];
        expect(server, "undelete --prefix p/", 1, &plan)?;
        ensure!(stored(server)? == "p/taken=new");
        // The first command stands for an interrupted run.
        expect(server, "undelete --yes p/a", 0, &["1 restored"])?;
        expect(server, "undelete --yes --prefix=p/", 1, &["1 restored, 1 back already"])?;
        ensure!(stored(server)? == "p/a=1 p/held=1 p/taken=new");
        ensure!(contents(server, 0)?[&b"p/held"[..]].1 == 1);
        expect(server, "undelete --yes p/lock", 1, &["no key of this deletion can come back"])?;
        expect(server, "undelete --yes --prefix p/ --revision 7 -w json", 0, &["\"restored\":1"])?;
        ensure!(stored(server)?.contains("p/old=1"));

        for line in ["", " --prefix", " --prefix=", " a b", " a --namespace=n", " --namespace="] {
            expect(server, &format!("undelete --yes{line}"), 128, &["needs either"])?;
        }
        expect(
            server,
            "undelete p/a --time=2026-01-01T00:00:00Z",
            1,
            &["only an archive records times"],
        )?;
        expect(server, "undelete p/never", 1, &["found no such deletion", "--source"])
    })
}

#[test]
fn whole_history_names_no_revision_0() -> Outcome {
    on_both(&[], |server| {
        let client = Client::open(&server.url())?;
        client.put("a", "1")?;
        client.delete("a")?;
        expect(server, "undelete a --since=1", 0, &["Keys deleted since revision 1: 1 to restore"])
    })
}

#[test]
fn unlock_does_not_hide_the_mistake() -> Outcome {
    on_both(&[], |server| {
        let client = Login::anonymous(&server.url())?;
        grant(&client, 0x1f)?;
        let mistake = put(&client, b"p/a", "1", 0)? + 1;
        delete_prefix(&client, b"p/")?;
        let hold = |key: &[u8]| -> Outcome {
            put(&client, b"p/other", "1", 0)?;
            put(&client, key, "", 0x1f)?;
            delete_prefix(&client, key)
        };
        hold(b"p/lock/1f")?;
        let keep = "even if more keys are deleted in the meantime, use --revision ";
        expect(server, "undelete --prefix p/", 0, &["create p/a", "1 to restore", keep])?;
        hold(b"p/leased")?;
        let earlier = format!("--revision {mistake} chooses it");
        expect(server, "undelete --prefix p/", 0, &["create p/leased", &earlier])
    })
}

#[test]
fn undelete_writes_as_the_caller() -> Outcome {
    on_both(&["--bcrypt-cost=4"], |server| {
        let root = Login::secure(&server.url())?;
        for key in [&b"shop/a"[..], b"other/a"] {
            put(&root, key, "1", 0)?;
            delete_prefix(&root, key)?;
        }
        let line = format!("undelete --yes --user=shop:{} --prefix", password("shop"));
        expect(
            server,
            &format!("{line} other/"),
            1,
            &["needs read permission", "nothing was written"],
        )?;
        expect(server, &format!("{line} shop/"), 0, &["1 restored", "Only the selected keys"])
    })
}

#[test]
fn namespace_comes_back_from_before_its_teardown() -> Outcome {
    on_both(&["--max-txn-ops=2"], |server| {
        let client = Client::open(&server.url())?;
        let [namespace, owner, secret] =
            ["/k/namespaces/n", "/k/example.com/databases/n/db", "/k/secrets/n/password"];
        let config = "/k/configmaps/n/config";
        put_object(&client, "/k/namespaces/default", json!({}))?;
        put_object(&client, "/k/secrets/n/obsolete", json!({}))?;
        [namespace, owner]
            .iter()
            .try_for_each(|key| put_object(&client, key, json!({})).map(drop))?;
        [secret, config].iter().try_for_each(|key| put_object(&client, key, owned()).map(drop))?;
        client.delete("/k/secrets/n/obsolete")?;
        let before = stored(server)?;

        let began = put_object(&client, namespace, terminating())?;
        put_object(&client, owner, json!({"labels": {"changed": "by the teardown"}}))?;
        [secret, config, owner].iter().try_for_each(|key| client.delete(key))?;
        let line = "undelete --yes --namespace n --etcd-prefix k/";
        expect(server, line, 1, &["/k/namespaces/n is still terminating"])?;
        client.delete(namespace)?;
        expect(server, line, 0, &["4 restored"])?;
        ensure!(stored(server)? == before);
        // The cluster allows two keys in a transaction. The owner shares its revision with the Secret.
        let revision = |key| -> Result<Value> {
            let got: Value =
                serde_json::from_str(&ctl(server.address(), format!("get {key} -w json"), 0)?)?;
            Ok(got["kvs"][0]["mod_revision"].clone())
        };
        ensure!(revision(owner)? == revision(secret)? && revision(owner)? != revision(config)?);

        client.compact(began, false)?;
        expect(server, line, 1, &["began before revision", "--source"])
    })
}

#[test]
fn owner_brings_its_dependents() -> Outcome {
    on_both(&[], |server| {
        let client = Client::open(&server.url())?;
        let [owner, secret] =
            ["/registry/example.com/databases/n/db", "/registry/secrets/n/password"];
        put_object(&client, owner, json!({}))?;
        put_object(&client, secret, owned())?;
        let before = stored(server)?;
        [owner, secret].iter().try_for_each(|key| client.delete(key))?;
        expect(
            server,
            &format!("undelete --yes {secret}"),
            1,
            &["its owner \"Database/db\" is gone"],
        )?;
        expect(server, &format!("undelete --yes {owner}"), 0, &["2 restored"])?;
        client.delete(secret)?;
        expect(server, &format!("undelete --yes {secret}"), 0, &["1 restored"])?;
        ensure!(stored(server)? == before);
        client.put(secret, "k8s:enc:aescbc:v1:key:")?;
        [owner, secret].iter().try_for_each(|key| client.delete(key))?;
        expect(
            server,
            &format!("undelete --yes {owner}"),
            1,
            &["is encrypted", "1 restored", &format!("the plan lacks {secret}")],
        )
    })
}

#[test]
fn reverted_pod_is_not_terminating() -> Outcome {
    on_both(&[], |server| {
        let client = Client::open(&server.url())?;
        let pod = "/registry/pods/n/web";
        put_object(&client, pod, json!({}))?;
        let before = stored(server)?;
        client.put("/registry/pods/n/web-canary", "1")?;
        let late = put_object(&client, pod, terminating())?;
        delete_prefix(&Login::anonymous(&server.url())?, pod.as_bytes())?;
        expect(server, &format!("revert --yes --to-revision={late} {pod}"), 0, &["1 reverted"])?;
        ensure!(stored(server)? == before);
        Ok(())
    })
}

#[test]
fn reverted_dependent_never_lacks_its_owner() -> Outcome {
    on_both(&[], |server| {
        let client = Client::open(&server.url())?;
        let [owner, secret] =
            ["/registry/example.com/databases/n/db", "/registry/secrets/n/password"];
        put_object(&client, owner, json!({}))?;
        let good = put_object(&client, secret, owned())?;
        client.delete(owner)?;
        let orphaned = put_object(&client, secret, json!({}))?;
        let line = format!("revert --yes --to-revision={good}");
        expect(server, &format!("{line} {secret}"), 1, &["its owner \"Database/db\" is gone"])?;
        expect(
            server,
            &format!("{line} --all-keys"),
            0,
            &["update \"/registry/secrets", "2 reverted"],
        )?;
        ensure!(contents(server, orphaned + 1)? == contents(server, good)?);
        Ok(())
    })
}

#[test]
fn revert_of_objects_needs_only_their_prefix() -> Outcome {
    on_both(&["--bcrypt-cost=4"], |server| {
        let client = Client::open(&server.url())?;
        let user = "/registry/configmaps";
        let [changed, deleted] =
            ["/registry/configmaps/n/changed", "/registry/configmaps/n/deleted"];
        put_object(&client, changed, json!({}))?;
        let good = put_object(&client, deleted, json!({}))?;
        put_object(&client, changed, json!({"labels": {"a": "b"}}))?;
        client.delete(deleted)?;
        Login::secure(&server.url())?.add_user(user)?;
        let login = format!("--user={user}:{}", password(user));
        let line = format!("revert --yes {login} --prefix={user}/ --to-revision={good}");
        expect(server, &line, 0, &["does not check them", "2 reverted"])
    })
}

#[test]
fn archive_outlives_a_compaction() -> Outcome {
    for program in [Some(quorate()), etcd()].into_iter().flatten() {
        let it = Fixture::start(&program)?;
        it.put("p/early", "1")?;
        let archiver = it.followed()?;
        let keys: Vec<String> = (0..30).map(|number| format!("p/{number:02}")).collect();
        keys.iter().try_for_each(|key| it.put(key, "1").map(drop))?;
        let good = it.put_archived("q")?;
        let time = it.wait(|range| range.to_revision == good)?.to_time;
        let before = stored(&it.server)?;
        it.wait(|range| range.to_time > time)?;
        keys.iter()
            .map(String::as_str)
            .chain(["p/early"])
            .try_for_each(|key| it.client.delete(key))?;
        it.client.compact(it.put_archived("q")?, false)?;
        archiver.stop()?;

        let history = |flags: &[&str]| {
            run_to_end(it.command(&["history", &it.archive]).args(flags), COMMAND_DEADLINE)
        };
        let missed = history(&["--min-deletes=20"])?.text;
        ensure!(
            missed.contains("No archived revision matches.")
                && missed.contains("burst of 31 deletes")
                && missed.contains(": p/ (31)"),
            "{missed}"
        );
        let listed: Value = serde_json::from_str(&history(&["--bursts", "-w", "json"])?.text)?;
        let burst = listed["bursts"].get(0).context("no burst")?;
        ensure!(
            burst["from_revision"] == good + 1
                && burst["prefixes"] == json!([{"prefix": "cC8=", "deletes": 31}])
        );

        let source = format!("--yes --source={}", it.archive);
        expect(&it.server, "undelete --prefix p/", 1, &["found no such deletion"])?;
        expect(
            &it.server,
            &format!("undelete {source} --prefix p/ --time={time}"),
            1,
            &["found no such deletion"],
        )?;
        expect(&it.server, &format!("revert {source} --to-time={time} p/00"), 0, &["1 reverted"])?;
        let text = ctl(it.server.address(), format!("undelete {source} --prefix p/"), 0)?;
        ensure!(
            text.contains("30 restored, 1 back already") && !text.contains("cluster"),
            "{text}"
        );
        ensure!(stored(&it.server)? == before);

        // The stopped archiver has missed this deletion, but the cluster has it.
        it.put("p/00", "2")?;
        it.client.delete("p/00")?;
        expect(&it.server, &format!("undelete {source} p/00"), 0, &["1 restored"])?;
        ensure!(stored(&it.server)?.starts_with("p/00=2"));

        let other = Server::start(&quorate())?;
        let [saved, own] = [cluster_id(&it.server)?, cluster_id(&other)?];
        let line = format!("undelete {source} --prefix p/");
        expect(&other, &line, 1, &[&saved, &own, "nothing was written"])?;
        expect(&other, &format!("revert {source} --to-time={time} p/00"), 1, &[&saved, &own])?;
        ensure!(stored(&other)?.is_empty());
        let line = format!("{line} --source-cluster={saved}");
        expect(&other, &line, 0, &["of another cluster", "31 restored"])?;
        // The archive has no deletion of this key, so it cannot show the key's last value.
        let line = format!("undelete {source} q --source-cluster={saved}");
        expect(&other, &line, 1, &["1 restored", "and perhaps others"])?;
    }
    Ok(())
}

#[test]
fn snapshot_from_before_the_deletion_serves() -> Outcome {
    on_both(&[], |server| {
        let client = Client::open(&server.url())?;
        ["p/a", "p/kept", "p/old"].iter().try_for_each(|key| client.put(key, "1").map(drop))?;
        client.delete("p/old")?;
        let folder = tempfile::tempdir()?;
        let file = folder.path().join("backup.db");
        let mut save = Command::new(quorate().path);
        succeed(save.args(["snapshot", "save", "--endpoints", &server.url()]).arg(&file))?;
        client.delete("p/a")?;
        client.compact(client.put("p/kept", "2")?, false)?;

        let source = format!("--yes --source={}", file.display());
        let line = format!("undelete {source} --prefix p/");
        expect(server, &line, 1, &["before the deletion", "1 restored", "and perhaps others"])?;
        expect(server, &line, 1, &["0 restored, 1 back already"])?;
        ensure!(stored(server)? == "p/a=1 p/kept=2");
        expect(server, &format!("undelete {source} p/old"), 0, &["1 restored"])?;
        expect(
            server,
            &format!("revert {source} --prefix=p/ --to-revision=9"),
            1,
            &["from 1 to 5"],
        )?;
        let text =
            ctl(server.address(), format!("revert {source} --prefix=p/ --from-revision=6"), 1)?;
        let names_flag =
            text.contains("compacted; choose a revision from 7 to 9 as --from-revision");
        ensure!(names_flag && !text.contains("with --source"), "{text}");
        let text = ctl(server.address(), format!("revert {source} --prefix=p/"), 0)?;
        ensure!(text.contains("2 reverted"), "{text}");
        check_origin(server, &text)?;
        ensure!(stored(server)? == "p/a=1 p/kept=1");
        Ok(())
    })
}

/// Plays a script, and returns the flag that names its last snapshot.
///
/// Each word is `KEY=VALUE`, `-PREFIX` for one delete of a prefix, `save` or `compact`.
fn play(server: &Server, script: &str) -> Result<String> {
    let client = Login::anonymous(&server.url())?;
    let file = server.folder().join("played.db").display().to_string();
    for word in script.split_whitespace() {
        if let Some((key, value)) = word.split_once('=') {
            put(&client, key.as_bytes(), value, 0)?;
        } else if let Some(prefix) = word.strip_prefix('-') {
            delete_prefix(&client, prefix.as_bytes())?;
        } else if word == "save" {
            ctl(server.address(), format!("snapshot save {file}"), 0)?;
        } else {
            ensure!(word == "compact", "unknown word {word}");
            let revision = put(&client, b"z", "", 0)?;
            Client::open(&server.url())?.compact(revision, true)?;
            delete_prefix(&client, b"z")?;
        }
    }
    Ok(format!("--source={file}"))
}

/// Checks the keys after an undelete of `p/` from the script's snapshot, and that a repeated command writes nothing.
fn undeletes(script: &str, flags: &str, texts: &[&str], keys: &str) -> Outcome {
    undeletes_with(0, script, flags, texts, keys)
}

/// Is [`undeletes`] for a plan that may be incomplete, and has to say so.
fn undeletes_best_known(script: &str, flags: &str, texts: &[&str], keys: &str) -> Outcome {
    let texts = [texts, &["and perhaps others", "only the best known values"]].concat();
    undeletes_with(1, script, flags, &texts, keys)
}

fn undeletes_with(code: i32, script: &str, flags: &str, texts: &[&str], keys: &str) -> Outcome {
    let check = |server: &mut Server| {
        let line = format!("undelete --yes --prefix p/ {}{flags}", play(server, script)?);
        expect(server, &line, code, texts)?;
        expect(server, &line, code, &[": 0 restored"])?;
        let found = stored(server)?;
        ensure!(found == keys, "{found}");
        Ok(())
    };
    on_both(&[], check).with_context(|| format!("{script}{flags}"))
}

#[test]
fn old_snapshot_gives_newest_values_and_later_keys() -> Outcome {
    let script = "p/a=old save p/a=new p/b=1 -p/";
    undeletes(script, "", &["Keys of revision 4: 2 restored"], "p/a=new p/b=1")?;
    undeletes(script, " --since=3", &[], "p/a=new p/b=1")?;
    undeletes(script, " --since-revision=3", &[], "p/a=old p/b=1")?;
    undeletes("p/a=1 save -p/a p/a=2 -p/a p/a=3 -p/a", "", &[], "p/a=3")?;
    undeletes("q=1 save p/a=1 -p/", "", &[], "p/a=1 q=1")?;
    on_both(&[], |server| {
        let line = format!("undelete --prefix p/ {}", play(server, "q=1 save p/a=1 -p/")?);
        check_origin(server, &ctl(server.address(), line, 0)?)
    })
}

#[test]
fn old_snapshot_brings_back_all_its_keys_but_only_the_latest_deletion_of_others() -> Outcome {
    let script = "p/a=1 p/b=1 save p/a=2 p/temporary=1 -p/temporary -p/a p/b=2 p/c=1 -p/";
    undeletes(script, "", &["Deleted at other times, and still gone: 1 key"], "p/a=2 p/b=2 p/c=1")
}

#[test]
fn snapshot_amid_a_loop_of_deletes_gives_the_whole_loop() -> Outcome {
    undeletes("p/a=1 p/b=1 p/c=1 -p/a save -p/b -p/c", "", &[], "p/a=1 p/b=1 p/c=1")
}

#[test]
fn old_snapshot_gives_the_deletion_of_its_keys_and_no_later_one() -> Outcome {
    let other = ["Deleted at other times, and still gone: 1 key"];
    for mistake in ["-p/", "-p/a -p/b", "-p/b -p/a"] {
        let script = format!("p/a=old save p/a=new p/b=1 {mistake} p/tmp=1 -p/tmp");
        undeletes(&script, "", &other, "p/a=new p/b=1")?;
    }
    let script = "p/a=old save p/a=new compact p/b=1 -p/ p/tmp=1 -p/tmp";
    undeletes_best_known(script, "", &other, "p/a=new p/b=1")
}

#[test]
fn each_revision_that_deleted_a_key_of_the_snapshot_comes_back_whole() -> Outcome {
    let script = "p/x1=1 p/y1=1 save p/x2=1 p/y2=1 -p/x -p/y p/tmp=1 -p/tmp";
    undeletes(script, "", &[], "p/x1=1 p/x2=1 p/y1=1 p/y2=1")?;
    undeletes(script, " --revision=6", &[], "p/x1=1 p/x2=1 p/y1=1")
}

#[test]
fn later_key_that_was_deleted_again_gets_its_newest_value() -> Outcome {
    let script = "p/a=1 save p/b=1 -p/ p/b=2 -p/b";
    undeletes(script, "", &[], "p/a=1 p/b=2")?;
    undeletes(script, " --revision=4", &[], "p/a=1 p/b=1")?;
    undeletes(script, " --revision=6", &[], "p/a=1 p/b=2")?;
    on_both(&[], |server| {
        let line = format!("undelete --prefix p/ {}", play(server, script)?);
        expect(server, &line, 0, &["use --revision 6."])
    })
}

#[test]
fn expiry_of_a_saved_key_does_not_join_an_unrelated_deletion() -> Outcome {
    on_both(&[], |server| {
        let client = Login::anonymous(&server.url())?;
        grant(&client, 1)?;
        put(&client, b"p/session", "1", 1)?;
        let source = play(server, "p/a=1 save p/b=1 -p/a -p/b p/tmp=1 -p/tmp")?;
        ctl(server.address(), "lease revoke 1", 0)?;
        expect(server, &format!("undelete --yes --prefix p/ {source}"), 0, &[])?;
        ensure!(stored(server)? == "p/a=1 p/b=1");
        Ok(())
    })
}

#[test]
fn snapshot_from_after_the_mistake_ignores_a_later_deletion_of_other_keys() -> Outcome {
    for compact in ["", "compact"] {
        let script = format!("p/a=1 p/b=1 -p/ save {compact} p/tmp=1 -p/tmp");
        undeletes(&script, "", &["2 restored"], "p/a=1 p/b=1")?;
        undeletes(&format!("{script} p/tmp=2"), "", &["0 in conflict"], "p/a=1 p/b=1 p/tmp=2")?;
    }
    Ok(())
}

#[test]
fn later_deletion_does_not_stand_in_for_a_compacted_one() -> Outcome {
    on_both(&[], |server| {
        let source = play(server, "q=1 save p/a=1 -p/ compact p/c=1 -p/c")?;
        let line = format!("undelete --yes --prefix p/ {source}");
        let gap = "no source has the revisions 3 to 5";
        expect(server, &line, 1, &[gap, "began at revision 8, omit --source"])?;
        expect(server, &format!("undelete --yes p/a --since=3 {source}"), 1, &[gap])?;
        ensure!(stored(server)? == "q=1");
        Ok(())
    })
}

#[test]
fn deletion_within_snapshot_comes_back_beside_a_later_one_of_the_same_key() -> Outcome {
    let script = "p/a=1 p/b=1 -p/ save p/a=2 p/c=1 -p/";
    undeletes(script, "", &[], "p/a=2 p/b=1 p/c=1")?;
    undeletes(script, " --revision=4", &[], "p/a=1 p/b=1")
}

#[test]
fn compacted_period_after_snapshot_gives_best_known_values_and_fails() -> Outcome {
    let gap = ["No source has the revisions 3 to 6."];
    for flags in ["", " --since=3", " --since-revision=3", " --force"] {
        undeletes_best_known("p/a=old save p/a=new p/b=1 -p/ compact", flags, &gap, "p/a=old")?;
    }
    for flags in ["", " --since=3"] {
        undeletes_best_known(
            "p/a=old save p/a=new p/b=1 p/b=2 compact p/c=1 -p/",
            flags,
            &gap,
            "p/a=new p/b=2 p/c=1",
        )?;
    }
    on_both(&[], |server| {
        let source = play(server, "q=1 save p/a=1 -p/ compact")?;
        expect(
            server,
            &format!("undelete p/a {source}"),
            1,
            &["no source has the revisions 3 to 5"],
        )
    })
}

#[test]
fn compacted_period_outside_the_window_does_not_fail() -> Outcome {
    let before = "p/a=old save p/a=new p/b=1 compact -p/";
    undeletes(before, " --since=7", &[], "p/a=new p/b=1")?;
    let after = "p/a=1 -p/ save p/b=1 -p/ compact";
    undeletes(after, " --since=3 --until=3", &[], "p/a=1")?;
    undeletes_best_known(after, " --since=3", &[], "p/a=1")?;
    undeletes_best_known(after, " --since-revision=3", &[], "p/a=1")
}

#[test]
fn loop_of_deletes_that_a_compaction_has_cut_fails() -> Outcome {
    on_both(&[], |server| {
        let source = play(server, "p/a=1 p/b=1 p/c=1 -p/a compact -p/b -p/c save")?;
        let lines = ["undelete --prefix p/", &format!("undelete --prefix p/ {source}")];
        for line in lines {
            expect(server, line, 1, &["2 to restore", "and perhaps others"])?;
            expect(server, &format!("{line} --since=8"), 0, &["2 to restore"])?;
        }
        // A put shows that the next loop has begun after the compaction.
        play(server, "compact p/d=1 p/e=1 -p/d -p/e save")?;
        lines.iter().try_for_each(|line| expect(server, line, 0, &["2 to restore"]))
    })
}

#[test]
fn loop_of_deletes_that_began_before_an_archive_fails() -> Outcome {
    let it = Fixture::start(&quorate())?;
    let line = format!("undelete --prefix p/ --source={}", it.archive);
    play(&it.server, "p/a=1 p/b=1 p/c=1 -p/a compact -p/b -p/c")?;
    let archiver = it.followed()?;
    it.put_archived("other")?;
    expect(&it.server, &line, 1, &["2 to restore", "and perhaps others"])?;
    expect(&it.server, &format!("{line} --since=8"), 0, &["2 to restore"])?;

    // A put shows that the next loop has begun within the archive.
    play(&it.server, "p/d=1 p/e=1 -p/d -p/e")?;
    it.put_archived("other")?;
    archiver.stop()?;
    expect(&it.server, &line, 0, &["2 to restore"])
}

#[test]
fn advised_revision_keeps_the_plan_from_a_snapshot() -> Outcome {
    on_both(&[], |server| {
        let line =
            format!("undelete --prefix p/ {}", play(server, "p/a=old save p/a=new p/b=1 -p/")?);
        expect(server, &line, 0, &["use --revision 5."])?;
        play(server, "p/a=later p/c=1 -p/")?;
        expect(server, &format!("{line} --revision=5 --yes"), 0, &[])?;
        ensure!(stored(server)? == "p/a=new p/b=1");
        Ok(())
    })
}

#[test]
fn revert_writes_the_revision_of_its_snapshot() -> Outcome {
    on_both(&[], |server| {
        let source = play(server, "p/a=old save p/a=new p/b=1 -p/")?;
        expect(server, &format!("revert --yes --prefix=p/ {source}"), 0, &["1 reverted"])?;
        ensure!(stored(server)? == "p/a=old");
        Ok(())
    })
}

#[test]
fn old_snapshot_gives_a_namespace_as_it_was_before_its_teardown() -> Outcome {
    on_both(&[], |server| {
        let client = Client::open(&server.url())?;
        let [namespace, updated, created] = [
            "/registry/namespaces/n",
            "/registry/configmaps/n/updated",
            "/registry/secrets/n/created",
        ];
        put_object(&client, "/registry/namespaces/default", json!({}))?;
        put_object(&client, namespace, json!({}))?;
        put_object(&client, updated, json!({}))?;
        let source = play(server, "save")?;
        put_object(&client, updated, json!({"labels": {"changed": "by its user"}}))?;
        put_object(&client, created, json!({}))?;
        let before = stored(server)?;

        put_object(&client, namespace, terminating())?;
        put_object(&client, updated, json!({"labels": {"changed": "by the teardown"}}))?;
        client.delete(updated)?;
        put_object(&client, updated, json!({"labels": {"created": "during the teardown"}}))?;
        [updated, created, namespace].iter().try_for_each(|key| client.delete(key))?;
        expect(server, &format!("undelete --yes --namespace=n {source}"), 0, &["3 restored"])?;
        ensure!(stored(server)? == before);
        Ok(())
    })
}

#[test]
fn stopped_archive_gives_newest_values_after_a_compaction() -> Outcome {
    let it = Fixture::start(&quorate())?;
    let archiver = it.followed()?;
    it.put("p/a", "old")?;
    it.put_archived("p/b")?;
    archiver.stop()?;
    play(&it.server, "p/a=new p/b=2 compact p/c=1 -p/")?;
    let line = format!("undelete --yes --prefix p/ --source={}", it.archive);
    expect(&it.server, &line, 1, &["No source has the revisions", "3 restored", "perhaps others"])?;
    ensure!(stored(&it.server)?.contains("p/a=new p/b=2 p/c=1"));
    Ok(())
}
