//! An undo refuses harm, and names the keys that are still missing. `tests/kubernetes/accidents` asks a real API server instead.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use quorate_harness::blocking::{COMMAND_DEADLINE, Client};
use quorate_harness::login::{Login, password};
use quorate_harness::process::{Server, run_to_end};
use serde_json::{Value, json};

use super::revert::{contents, ctl, expect, on_both};
use crate::backup::archive::fixture::Fixture;
use crate::{Outcome, quorate};

const LEASE: &str = "leases/kube-system/kube-controller-manager";
const DEFINITION: &str = "apiextensions.k8s.io/customresourcedefinitions/dbs.a.io";

/// The store of a control plane, whose writes the test makes itself. All keys lie below `/registry/`.
struct Store {
    server: Server,
    client: Client,
    folder: tempfile::TempDir,
}

impl Store {
    fn with(script: &str) -> Result<Self> {
        let server = Server::start(&quorate().with(&["--bcrypt-cost=4"]))?;
        let store =
            Self { client: Client::open(&server.url())?, server, folder: tempfile::tempdir()? };
        store.play(&format!("namespaces/default namespaces/n {script}"))?;
        Ok(store)
    }

    /// Puts an object, whose UID is its name by default.
    fn put(&self, key: &str, mut object: Value) -> Result<i64> {
        let segments: Vec<&str> = key.split('/').collect();
        let resource = if segments[0].contains('.') || segments[0] == "services" { 2 } else { 1 };
        let (name, namespace) = segments[resource..].split_last().context("no name")?;
        object["apiVersion"] = json!("a.io/v1");
        object["metadata"]["name"] = json!(name);
        object["metadata"]["namespace"] = json!(namespace.concat());
        if object["metadata"]["uid"].is_null() {
            object["metadata"]["uid"] = json!(name);
        }
        self.client.put(&format!("/registry/{key}"), object.to_string())
    }

    /// Each word is `KEY`, `KEY<KIND/OWNER`, `KEY!` for a terminating object, or `-KEY`. Returns the next revision.
    fn play(&self, script: &str) -> Result<i64> {
        for word in script.split_whitespace() {
            if let Some(key) = word.strip_prefix('-') {
                self.client.delete(&format!("/registry/{key}"))?;
                continue;
            }
            let time = word.ends_with('!').then_some("2026-01-01T00:00:00Z");
            let mut parts = word.trim_end_matches('!').split('<');
            let key = parts.next().context("no key")?;
            let owner = |(kind, name)| json!({"apiVersion": "a.io/v1", "kind": kind, "name": name, "uid": name});
            let owners: Value = parts.filter_map(|it| it.split_once('/')).map(owner).collect();
            self.put(
                key,
                json!({"metadata": {"deletionTimestamp": time, "ownerReferences": owners}}),
            )?;
        }
        Ok(self.client.put("/other", "")? + 1)
    }

    fn names(&self) -> Result<String> {
        let keys = contents(&self.server, 0)?.into_keys().map(|key| key.escape_ascii().to_string());
        let mut names: Vec<String> =
            keys.filter_map(|it| Some(it.rsplit_once('/')?.1.to_owned())).collect();
        names.retain(|name| name != "default" && name != "other");
        names.sort();
        Ok(names.join(" "))
    }

    /// Runs a command with `--yes`. Its output must have the texts in their order.
    fn run(&self, line: &str, code: i32, texts: &[&str]) -> Result<String> {
        let output = ctl(self.server.address(), format!("{line} --yes"), code)?;
        let rest = texts.iter().try_fold(&output[..], |rest, text| Some(rest.split_once(text)?.1));
        ensure!(rest.is_some(), "{line}: {output}");
        Ok(output)
    }

    /// Lets a shell run the printed command that begins with these words.
    fn follow(&self, output: &str, words: &str) -> Outcome {
        let mut lines = output.lines().filter_map(|line| line.strip_prefix("  quorate ctl "));
        let line = lines.find(|line| line.starts_with(words)).context(output.to_owned())?;
        let yes = if words == "snapshot" { "" } else { "--yes" };
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("\"$0\" ctl {line} {yes}")]).arg(quorate().path);
        let ended = run_to_end(shell.current_dir(&self.folder), COMMAND_DEADLINE)?;
        ensure!(ended.code == Some(0), "{line}: {ended:?}");
        Ok(())
    }

    fn bind(&self, uid: &str, volume: &str, deleted_at: Option<&str>) -> Result<i64> {
        let claim = json!({"namespace": "n", "name": "data", "uid": uid});
        self.put(&format!("persistentvolumes/{volume}"), json!({"spec": {"claimRef": claim}}))?;
        let metadata = json!({"uid": uid, "deletionTimestamp": deleted_at});
        self.put(
            "persistentvolumeclaims/n/data",
            json!({"metadata": metadata, "spec": {"volumeName": volume}}),
        )
    }
}

#[test]
fn since_takes_values_from_before_first_deletions() -> Outcome {
    on_both(&[], |server| {
        let client = Client::open(&server.url())?;
        ["p/old", "p/a", "p/b", "p/late"]
            .iter()
            .try_for_each(|key| client.put(key, "1").map(drop))?;
        client.delete("p/old")?;
        let since = client.put("p/b", "2")?;
        client.put("p/new", "1")?;
        client.delete("p/a")?;
        client.put("p/a", "second life")?;
        ["p/a", "p/b", "p/new"].iter().try_for_each(|key| client.delete(key))?;
        let until = client.put("q", "")?;
        client.delete("p/late")?;
        let line = format!("undelete --yes --prefix p/ --since={since}");
        expect(server, &format!("{line} --until=1"), 128, &["must not be before"])?;
        expect(server, &format!("{line} --until={until}"), 0, &["3 restored", ": 0 keys."])?;
        let values = contents(server, 0)?.into_iter().map(|(key, it)| [key, it.0].concat());
        ensure!(values.eq([&b"p/a1"[..], b"p/b2", b"p/new1", b"q"]));
        client.compact(until, true)?;
        expect(server, &line, 1, &["1 restored", "the history begins too late"])
    })
}

#[test]
fn since_omits_routine_and_lists_grants_apart() -> Outcome {
    let it = Store::with(
        "cronjobs/n/c jobs/n/j<CronJob/c secrets/n/s<Job/j events/n/e roles/n/r statefulsets/n/w",
    )?;
    let since = it.play("")?;
    it.play("-roles/n/r -jobs/n/j -secrets/n/s -events/n/e -statefulsets/n/w")?;
    it.run(
        &format!("undelete --namespace=n --since={since}"),
        0,
        &["sets/n/w", "grant access", "roles/n/r"],
    )?;
    ensure!(it.names()? == "c n r w");
    Ok(())
}

#[test]
fn emptied_namespace_names_its_missing_objects() -> Outcome {
    let it = Store::with("secrets/n/old -secrets/n/old secrets/n/a secrets/n/b")?;
    it.play("-secrets/n/a -secrets/n/b namespaces/n! -namespaces/n")?;
    let output = it.run(
        "undelete --namespace=n",
        1,
        &["the plan: 2 keys", "at other times, and still gone: 1 key"],
    )?;
    it.follow(&output, "undelete")?;
    ensure!(it.names()? == "a b n");
    Ok(())
}

#[test]
fn namespaces_and_definitions_bring_their_contents() -> Outcome {
    let it = Store::with(&format!(
        "{DEFINITION} a.io/dbs/default/db namespaces/m secrets/m/a secrets/n/b"
    ))?;
    let burst = it.play("namespaces/m! namespaces/n!")?;
    it.play("-secrets/m/a -secrets/n/b -namespaces/m -namespaces/n")?;
    it.play(&format!("{DEFINITION}! -a.io/dbs/default/db -{DEFINITION}"))?;
    let plans = [
        ("--namespace=m --namespace=n".to_owned(), "4 to restore"),
        ("/registry/namespaces/n".to_owned(), "create /registry/secrets/n/b"),
        (format!("/registry/{DEFINITION}"), "create /registry/a.io/dbs/default/db"),
        (format!("--prefix /registry/ --since={burst}"), "6 to restore"),
    ];
    plans
        .iter()
        .try_for_each(|(flags, text)| expect(&it.server, &format!("undelete {flags}"), 0, &[text]))
}

#[test]
fn uninstalled_release_comes_back_whole() -> Outcome {
    let it = Store::with("")?;
    let annotations =
        json!({"meta.helm.sh/release-name": "app", "meta.helm.sh/release-namespace": "n"});
    let record = "secrets/n/sh.helm.release.v1.app.v3";
    it.put("clusterroles/reader", json!({"metadata": {"annotations": annotations}}))?;
    let since = it.put(record, json!({"metadata": {"labels": {"status": "uninstalling"}}}))?;
    it.play(&format!("-clusterroles/reader -{record}"))?;
    expect(
        &it.server,
        "undelete --namespace=n",
        1,
        &["the plan lacks /registry/clusterroles/reader"],
    )?;
    let line = format!("undelete --namespace=n --since={since}");
    expect(&it.server, &line, 0, &["2 to restore", "  helm rollback --namespace=n app 3"])
}

#[test]
fn lagging_archive_joins_the_compacted_history() -> Outcome {
    let it = Fixture::start(&quorate())?;
    let archiver = it.followed()?;
    ["p/0", "p/a", "p/b", "p/c"].iter().try_for_each(|key| it.put(key, "1").map(drop))?;
    let good = it.put_archived("q")?;
    let time = it.wait(|range| range.to_revision == good)?.to_time;
    ["p/0", "p/a"].iter().try_for_each(|key| it.client.delete(key))?;
    it.wait(|range| range.to_revision == good + 2)?;
    archiver.stop()?;
    ["p/b", "p/c"].iter().try_for_each(|key| it.client.delete(key))?;
    it.client.compact(good + 2, true)?;
    expect(&it.server, "undelete --prefix p/", 1, &["2 to restore", "begins too late"])?;
    let line = format!("undelete --prefix p/ --source={}", it.archive);
    expect(&it.server, &line, 0, &["4 to restore"])?;
    it.client.compact(good + 3, true)?;
    expect(&it.server, &line, 1, &["the plan lacks p/0, p/a"])?;
    expect(
        &it.server,
        &format!("{line} --since={time} --until=now"),
        0,
        &["4 to restore", "No source has"],
    )
}

#[test]
fn chain_of_owners_needs_a_new_collector() -> Outcome {
    let it = Store::with(
        "a.io/dbs/n/db statefulsets/n/set<Db/db persistentvolumeclaims/n/data<StatefulSet/set",
    )?;
    let lead = |holder: &str| it.put(LEASE, json!({"spec": {"holderIdentity": holder}}));
    lead("first")?;
    it.play("-a.io/dbs/n/db -statefulsets/n/set")?;
    lead("too early")?;
    it.play("-persistentvolumeclaims/n/data")?;
    let texts = ["restart kube-controller-manager", "snapshot save", "--force"];
    let output = it.run("undelete /registry/a.io/dbs/n/db", 1, &texts)?;
    ensure!(it.names()? == "kube-controller-manager n");
    it.follow(&output, "snapshot")?;
    it.client.compact(lead("too early")?, true)?;
    lead("new")?;
    it.follow(&output, "undelete")?;
    ensure!(it.names()? == "data db kube-controller-manager n set");
    Ok(())
}

#[test]
fn revert_spares_volumes_and_dependents() -> Outcome {
    let it = Store::with("a.io/dbs/n/db statefulsets/n/set")?;
    let line = format!("revert --to-revision={} /registry/", it.bind("old", "pv-old", None)?);
    it.play("-persistentvolumeclaims/n/data namespaces/m secrets/m/a secrets/n/b<Db/new-db")?;
    it.put("a.io/dbs/n/db", json!({"metadata": {"uid": "new-db"}}))?;
    it.bind("new", "pv-new", None)?;
    it.put("statefulsets/n/set", json!({"metadata": {"uid": "new-set"}}))?;
    it.put(
        "pods/n/set-0",
        json!({"metadata": {"ownerReferences": [{"uid": "new-set", "controller": true}]}}),
    )?;
    let before = contents(&it.server, 0)?;
    for (key, harm) in [
        ("persistentvolumeclaims/n/data", "the volume pv-new"),
        ("persistentvolumes/pv-new", "the volume pv-new"),
        ("statefulsets/n/set", "would delete /registry/pods/n/set-0"),
        ("namespaces/m", "secrets/m/a needs"),
        ("a.io/dbs/n/db", "would delete /registry/secrets/n/b"),
    ] {
        it.run(&format!("{line}{key}"), 1, &[harm, "snapshot save", "--force"])?;
    }
    ensure!(contents(&it.server, 0)? == before);
    it.run(&format!("{line}namespaces/m --force"), 0, &["1 reverted"]).map(drop)
}

#[test]
fn undecodable_values_stay_out() -> Outcome {
    let it = Store::with("secrets/n/plain a.io/dbs/n/db")?;
    it.client.put("/registry/secrets/n/live", "k8s:enc:aescbc:v1:old:x")?;
    let since = it.client.put("/registry/secrets/n/gone", "k8s:enc:aescbc:v1:old:x")?;
    it.play("-secrets/n/gone -secrets/n/plain -a.io/dbs/n/db")?;
    it.client.put("/registry/secrets/n/live", "k8s:enc:aescbc:v1:new:x")?;
    it.put(DEFINITION, json!({"spec": {"versions": [{"name": "v2"}]}}))?;
    let line = format!("undelete --namespace=n --since={since}");
    it.run(
        &line,
        1,
        &["version \"v1\"", "aescbc:v1:old", "`identity`", "snapshot save", "--force"],
    )?;
    it.run(
        &format!("revert --to-revision={since} /registry/secrets/n/live"),
        1,
        &["aescbc:v1:old"],
    )?;
    ensure!(it.names()? == "dbs.a.io live n");
    expect(&it.server, &format!("{line} --force"), 0, &["3 to restore"])
}

#[test]
fn advice_saves_a_terminating_claim() -> Outcome {
    let it = Store::with("")?;
    let good = it.bind("data", "pv", None)?;
    it.bind("data", "pv", Some("2026-01-01T00:00:00Z"))?;
    let output =
        it.run("undelete --namespace=n", 1, &["snapshot save", "kubectl patch pv/pv", "revert"])?;
    ["snapshot", "revert", "undelete"].iter().try_for_each(|words| it.follow(&output, words))?;
    ensure!(contents(&it.server, 0)? == contents(&it.server, good)?);
    Ok(())
}

#[test]
fn second_deletion_fails_the_command() -> Outcome {
    let it = Store::with("secrets/n/a -secrets/n/a")?;
    let address = it.server.address();
    let command = std::thread::spawn(move || ctl(address, "undelete --yes --namespace=n", 1));
    while it.names()? != "a n" && !command.is_finished() {}
    it.play("-secrets/n/a")?;
    let output = command.join().expect("the command does not panic")?;
    ensure!(output.contains("deleted 1 object again: /registry/secrets/n/a"), "{output}");
    Ok(())
}

#[test]
fn address_without_its_object_gets_a_warning() -> Outcome {
    let it = Store::with("")?;
    it.put("services/specs/n/web", json!({"spec": {"clusterIP": "10.0.0.9"}}))?;
    it.play("-services/specs/n/web")?;
    expect(&it.server, "undelete --namespace=n", 0, &["create no other Service"])?;
    it.play("ipaddresses/10.0.0.1")?;
    ensure!(!ctl(it.server.address(), "undelete --namespace=n", 0)?.contains("warning"));
    Ok(())
}

#[test]
fn long_plan_gives_counts() -> Outcome {
    let it = Store::with("")?;
    for key in (0..1001).map(|number| format!("n/{number}")).chain(["default/live".to_owned()]) {
        it.client.put(&format!("/registry/secrets/{key}"), "k8s:enc:aescbc:v1:key:x")?;
    }
    ctl(it.server.address(), "del --prefix /registry/secrets/n/", 0)?;
    let text = ctl(it.server.address(), "undelete --namespace=n", 0)?;
    ensure!(
        text.contains("1001 secrets in the namespace n to create") && text.lines().count() < 10,
        "{text}"
    );
    let json = ctl(it.server.address(), "undelete --namespace=n -w json", 0)?;
    ensure!(json.matches("\"create\"").count() == 1001);
    Ok(())
}

#[test]
fn conflict_gets_a_command_without_the_password() -> Outcome {
    let it = Store::with("secrets/n/a -secrets/n/a")?;
    it.put("secrets/n/a", json!({"metadata": {"uid": "new"}}))?;
    Login::secure(&it.server.url())?;
    let line = format!("undelete --namespace=n --user=root:{}", password("root"));
    let output = it.run(
        &line,
        1,
        &["anew", "quorate ctl revert /registry/secrets/n/a --to-revision=4", "--user=root`"],
    )?;
    ensure!(!output.contains(&password("root")), "{output}");
    Ok(())
}

#[test]
fn revert_does_not_report_its_own_delete() -> Outcome {
    let it = Store::with("a.io/dbs/n/db")?;
    let good = it.put("a.io/dbs/n/db", json!({"spec": 1}))?;
    it.play("a.io/dbs/n/db configmaps/n/child<Db/db")?;
    it.run(&format!("revert --prefix=/registry/ --to-revision={good}"), 0, &["2 reverted"])
        .map(drop)
}

#[test]
fn first_of_two_lives_completes_the_undelete() -> Outcome {
    let it = Store::with("secrets/n/a -secrets/n/a")?;
    it.put("secrets/n/a", json!({"metadata": {"uid": "new"}}))?;
    it.play("-secrets/n/a")?;
    it.run("undelete --namespace=n --namespace=typo --since=1", 1, &["check the name typo"])?;
    it.run("undelete --namespace=n --since=1", 0, &["1 restored"])?;
    it.run("undelete --namespace=n --since=1", 0, &["1 back already"]).map(drop)
}

#[test]
fn compacted_deletion_still_reports_its_volume() -> Outcome {
    let it = Store::with("")?;
    it.bind("data", "pv", None)?;
    let file = it.folder.path().join("old.db").display().to_string();
    ctl(it.server.address(), format!("snapshot save {file}"), 0)?;
    it.client.compact(it.bind("data", "pv", Some("2026-01-01T00:00:00Z"))?, true)?;
    it.run("undelete --namespace=n", 1, &["kubectl patch pv/pv"])?;
    it.client
        .compact(it.play("-persistentvolumeclaims/n/data -persistentvolumes/pv")? - 1, true)?;
    let line = format!("undelete --namespace=n --source={file}");
    expect(&it.server, &line, 1, &["skip /registry/persistentvolumes/pv"])
}

/// Returns a store in which `a` and `b` have owned `data`, until the garbage collector has handled the deletion of `a`.
fn without_first_owner() -> Result<(Store, i64)> {
    let it = Store::with("a.io/dbs/n/a a.io/dbs/n/b configmaps/n/data<Db/a<Db/b")?;
    it.put(LEASE, json!({"spec": {"holderIdentity": "first"}}))?;
    let since = it.play("")?;
    it.play("-a.io/dbs/n/a configmaps/n/data<Db/b")?;
    Ok((it, since))
}

#[test]
fn removed_owner_reference_is_named_after_restart() -> Outcome {
    for (rest, selection) in
        [("", "/registry/a.io/dbs/n/a"), ("-a.io/dbs/n/b -configmaps/n/data", "--namespace=n")]
    {
        let (it, since) = without_first_owner()?;
        it.play(rest)?;
        let line = format!("undelete {selection} --since={since}");
        it.run(&line, 1, &["restart kube-controller-manager", "nothing was written"])?;
        it.put(LEASE, json!({"spec": {"holderIdentity": "second"}}))?;
        let patch = "  kubectl patch configmaps/data --namespace=n --type=json";
        it.run(&line, 1, &[patch, r#""uid":"a""#, "other owners: /registry/configmaps/n/data"])?;
        ensure!(it.names()? == "a b data kube-controller-manager n");
        it.play("configmaps/n/data<Db/b<Db/a")?;
        it.run(&line, 0, &["0 restored"])?;
    }
    Ok(())
}

#[test]
fn owner_that_stays_deleted_needs_no_reference() -> Outcome {
    let (it, _) = without_first_owner()?;
    let since = it.play("")?;
    it.play("-a.io/dbs/n/b -configmaps/n/data")?;
    it.run(&format!("undelete --namespace=n --since={since}"), 0, &["2 restored"]).map(drop)
}

#[test]
fn rescue_leaves_a_former_owner_deleted() -> Outcome {
    let claim = "persistentvolumeclaims/n/data";
    let it = Store::with(&format!("a.io/dbs/n/a a.io/dbs/n/b {claim}<Db/a<Db/b"))?;
    let since = it.play(&format!("-a.io/dbs/n/a {claim}<Db/b"))?;
    it.play(&format!("-a.io/dbs/n/b {claim}<Db/b!"))?;
    let line = format!("undelete --namespace=n --since={since}");
    let output = it.run(&line, 1, &["Stop the deletion", "revert", "/registry/a.io/dbs/n/b"])?;
    ensure!(!output.contains("/registry/a.io/dbs/n/a"), "{output}");
    Ok(())
}

#[test]
fn revert_of_an_owner_needs_shared_dependents() -> Outcome {
    let (it, since) = without_first_owner()?;
    let line = format!("revert --to-revision={} /registry/a.io/dbs/n/a", since - 1);
    it.run(&line, 1, &["/registry/configmaps/n/data has lost its reference"])?;
    let line = format!("{line} /registry/configmaps/n/data");
    it.run(&line, 1, &["restart kube-controller-manager"])?;
    it.put(LEASE, json!({"spec": {"holderIdentity": "second"}}))?;
    it.run(&line, 0, &["2 reverted"]).map(drop)
}

#[test]
fn keys_under_other_prefixes_are_named() -> Outcome {
    let it = Store::with("secrets/n/a")?;
    let metadata = json!({"namespace": "n", "name": "web", "uid": "web"});
    let route = json!({"apiVersion": "route.openshift.io/v1", "metadata": metadata}).to_string();
    let lost = [
        ("/openshift.io/routes/n/web", route.as_str()),
        ("/calico/resources/v3/projectcalico.org/networkpolicies/n/deny", "{}"),
        ("/registry/sample/wardle.example.com/flunders/n/one", "k8s:enc:aescbc:v1:key:x"),
    ];
    let endpoint = "/calico/resources/v3/projectcalico.org/workloadendpoints/n/pod";
    let unrelated = ["/openshift.io/routes/m/web", "/tenant/secrets/n/a", endpoint];
    it.client.put("/tenant/namespaces/default", "")?;
    lost.iter().try_for_each(|(key, value)| it.client.put(key, (*value).to_owned()).map(drop))?;
    unrelated.iter().try_for_each(|key| it.client.put(key, "").map(drop))?;
    let since = it.play("namespaces/n! -secrets/n/a")? - 3;
    lost.iter().map(|(key, _)| key).chain(&unrelated).try_for_each(|key| it.client.delete(key))?;
    it.play("-namespaces/n")?;

    let texts = ["after the plan: 3 keys", lost[0].0, lost[1].0, lost[2].0];
    let window = format!("--namespace=n --since={since}");
    for flags in
        ["--namespace=n", "/registry/namespaces/n", "--prefix /registry/namespaces/", &window]
    {
        expect(&it.server, &format!("undelete {flags}"), 1, &texts)?;
    }
    it.follow(&it.run("undelete --namespace=n", 1, &["2 restored"])?, "undelete")?;
    it.run("undelete --namespace=n", 0, &["after the plan: 0 keys"])?;
    let stored = contents(&it.server, 0)?;
    ensure!(lost.iter().all(|(key, _)| stored.contains_key(key.as_bytes())));
    ensure!(!unrelated.iter().any(|key| stored.contains_key(key.as_bytes())));
    Ok(())
}

#[test]
fn living_namespace_misses_only_owned_outside_keys() -> Outcome {
    let it = Store::with("configmaps/n/a")?;
    let owner = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "a", "uid": "a"});
    let metadata =
        json!({"namespace": "n", "name": "web", "uid": "web", "ownerReferences": [owner]});
    let route = "/openshift.io/route.openshift.io/routes/n/web";
    let value = json!({"apiVersion": "route.openshift.io/v1", "metadata": metadata});
    it.client.put(route, value.to_string())?;
    let since = it.client.put("/queue/n/123", "")?;
    it.play("-configmaps/n/a")?;
    it.client.delete("/queue/n/123")?;
    let line = format!("undelete --namespace=n --since={since}");
    expect(&it.server, &line, 0, &["after the plan: 0 keys", "If that was a mistake too"])?;
    it.client.delete(route)?;
    expect(&it.server, &line, 1, &["after the plan: 1 key.", route])
}
