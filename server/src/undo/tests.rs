//! Tests of the pure parts: objects, the choice of a deletion, the plan, and bursts.

use bytes::Bytes;
use prost::encoding::bytes::encode as put_field;
use quorate_backup::archive::Event;
use quorate_logic::mvcc::stored::Numbers;
use serde_json::{Value, json};

use super::deletion::Finder;
use super::kubernetes::{Details, Object};
use super::plan::{Facts, Plan, plan};
use super::*;

/// Returns an object for a key below `/registry/`. Its UID is its name, and `owner` is `KIND/NAME`.
fn object(key: &str, owner: &str, mut fields: Value) -> KeyValue {
    let key = format!("/registry/{key}");
    let path = kubernetes::Path::parse(DEFAULT_ROOT, key.as_bytes()).unwrap();
    fields["apiVersion"] = json!("v1");
    fields["metadata"]["name"] = json!(path.name);
    fields["metadata"]["namespace"] = json!(path.namespace);
    if fields["metadata"]["uid"].is_null() {
        fields["metadata"]["uid"] = json!(path.name);
    }
    if let Some((kind, name)) = owner.split_once('/') {
        let version = if kind == "Database" { "example.com/v1" } else { "apps/v1" };
        let owner = json!({"apiVersion": version, "kind": kind, "name": name, "uid": name, "controller": true});
        fields["metadata"]["ownerReferences"] = json!([owner]);
    }
    KeyValue { key: key.into(), value: fields.to_string().into(), numbers: Numbers::default() }
}

/// Reads `KEY` or `KEY<KIND/NAME`. A `!` at the end marks a terminating object.
fn parse(word: &str) -> KeyValue {
    let time = if word.ends_with('!') { json!("2026-01-01T00:00:00Z") } else { Value::Null };
    let word = word.trim_end_matches('!');
    let (key, owner) = word.split_once('<').unwrap_or((word, ""));
    object(key, owner, json!({"metadata": {"deletionTimestamp": time}}))
}

fn state(words: &str, more: impl IntoIterator<Item = KeyValue>) -> State {
    words.split_whitespace().map(parse).chain(more).map(|kv| (kv.key.clone(), kv)).collect()
}

fn planned(wanted: State, current: State) -> Plan {
    plan(&Facts { wanted, current, ..Facts::default() })
}

fn name(key: &[u8]) -> &str {
    std::str::from_utf8(key).unwrap().rsplit('/').next().unwrap()
}

/// Returns the names in the order of writing. A `+` joins the objects of a transaction.
fn order(plan: &Plan) -> String {
    let names = |changes: &Vec<Change>| {
        changes.iter().map(|it| name(&it.key)).collect::<Vec<_>>().join("+")
    };
    plan.transactions.iter().map(names).collect::<Vec<_>>().join(" ")
}

fn skipped(plan: &Plan) -> Vec<(&str, Obstacle)> {
    plan.skipped.iter().map(|(change, why)| (name(&change.key), why.clone())).collect()
}

fn message(fields: &[(u32, &[u8])]) -> Vec<u8> {
    let mut bytes = Vec::new();
    fields.iter().for_each(|(tag, field)| put_field(*tag, &field.to_vec(), &mut bytes));
    bytes
}

fn protobuf_service() -> Vec<u8> {
    let owner = message(&[(1, b"Database"), (4, b"owner")]);
    let metadata =
        message(&[(1, b"web"), (3, b"shop"), (5, b"uid"), (9, b"\x08\x01"), (13, &owner)]);
    let spec = message(&[(1, b"\x28\xb0\xea\x01"), (3, b"10.0.0.1")]);
    let envelope =
        message(&[(1, &message(&[(1, b"v1")])), (2, &message(&[(1, &metadata), (2, &spec)]))]);
    [b"k8s\0", &envelope[..]].concat()
}

const CBOR: &[u8] = b"\xd9\xd9\xf7\xa3\x44spec\x82\x20\xf9\x3c\x00\x4aapiVersion\x46a.b/v1\x48metadata\xa4\x44name\x41x\
    \x49namespace\x44shop\x43uid\x41u\x51deletionTimestamp\x61t";

#[test]
fn objects_are_read_under_any_root() {
    let service =
        Object::read(DEFAULT_ROOT, b"/a/b/services/specs/shop/web", &protobuf_service()).unwrap();
    assert_eq!(
        (&service.path.root[..], &service.uid[..], &service.owners[0].uid[..]),
        ("/a/b", "uid", "owner")
    );
    let Details::Service { addresses, .. } = service.details else { panic!("no Service") };
    assert_eq!(Vec::from_iter(addresses), ["the address 10.0.0.1", "the node port 30000"]);
    let custom = Object::read(DEFAULT_ROOT, b"/k.io/a.b/things/shop/x", CBOR).unwrap();
    assert_eq!((&custom.path.root[..], &custom.path.resource[..]), ("/k.io", "a.b/things"));
    assert!(service.is_terminating && custom.is_terminating);
    let manifest = parse("pods/shop/web").value;
    assert!(Object::read(DEFAULT_ROOT, b"/app/pods/shop/web", &manifest).is_none());
}

#[test]
fn corrupt_values_never_panic() {
    let mut random = fastrand::Rng::with_seed(1);
    for _ in 0..2000 {
        let mut value = if random.bool() { CBOR.to_vec() } else { protobuf_service() };
        let at = random.usize(3..value.len());
        value[at] = random.u8(..);
        Object::read(DEFAULT_ROOT, b"/registry/services/specs/shop/web", &value);
    }
    let deep = [&CBOR[..3], &[0x81; 100_000][..]].concat();
    assert!(Object::read(DEFAULT_ROOT, b"/registry/a/b", &deep).is_none());
}

#[test]
fn namespace_selects_only_its_objects() {
    let selection =
        Selection::Namespaces { root: "/r".to_owned(), names: ["specs".to_owned()].into() };
    let contains = |key: &str| selection.contains(format!("/r/{key}").as_bytes());
    assert!(
        ["namespaces/specs", "pods/specs/a", "services/specs/specs/a", "a.b/c/specs/d"]
            .into_iter()
            .all(contains)
    );
    let others =
        ["namespaces/specs2", "pods/a/specs", "services/specs/a/b", "a.b/specs/c", "minions/specs"];
    assert!(!others.into_iter().any(contains));
}

/// Each word is a revision, from 2 on: a put, or `-KEY,KEY`. A key without a slash is plain, and `~` gives it a lease.
fn chosen(history: &str, choice: Choice) -> (i64, String) {
    let mut finder = Finder::new(DEFAULT_ROOT, choice);
    let version = |word: &str| match word.contains('/') {
        true => parse(word),
        false => {
            let numbers = Numbers { lease: word.starts_with('~').into(), ..Numbers::default() };
            KeyValue { key: word.to_owned().into(), value: Bytes::new(), numbers }
        }
    };
    for (revision, word) in (2..).zip(history.split_whitespace()).filter(|(_, word)| *word != ".") {
        for part in word.trim_start_matches('-').split(',') {
            let mut put = version(part);
            put.numbers.mod_revision = revision;
            put.numbers.create_revision =
                finder.live.get(&put.key).map_or(revision, |it| it.create_revision);
            let key = put.key.clone();
            let version = (!word.starts_with('-')).then_some(put);
            finder.push(&Event { key, revision, time_ms: None, is_base: false, version });
        }
    }
    finder.finish_revision();
    let deletion = finder.deliberate.latest.unwrap();
    (
        deletion.first.revision,
        deletion.keys.iter().map(|key| name(key)).collect::<Vec<_>>().join(" "),
    )
}

#[test]
fn latest_deletion_excludes_earlier_deletes() {
    let pause = ". ".repeat(60);
    let cases = [
        ("x,a,b -x -a,b", (4, "a b")),
        ("x,y,a -x,y -a", (4, "a")),
        ("x,a,b -x c -a . -b", (5, "a b")),
        (&format!("x,a,b -x {pause} -a -b"), (64, "a b")),
        ("a,b,~l,~m -a -~l ~n -b c -~m", (3, "a b ~l")),
        ("a,~l -~l -a", (3, "a ~l")),
        (&format!("c/n/db,c/n/a<Database/db -c/n/db {pause} -c/n/a"), (3, "a db")),
        ("c/n/db,c/n/a<Database/db -c/n/db c/n/db -c/n/a", (5, "a")),
        ("c/n/a,c/n/b c/n/a! c/n/b c/n/b! -c/n/b -c/n/a", (3, "a b")),
        ("namespaces/n,c/n/x,c/n/a -c/n/x namespaces/n! -c/n/a -namespaces/n", (4, "n")),
    ];
    for (history, (revision, keys)) in cases {
        assert_eq!(chosen(history, Choice::default()), (revision, keys.to_owned()), "{history}");
    }
}

#[test]
fn flags_choose_and_join_deletions() {
    let history = "a,b,c,d -a -b x -c x -d";
    assert_eq!(
        chosen(history, Choice { revision: Some(3), ..Choice::default() }),
        (3, "a b".to_owned())
    );
    let range = Choice { since_revision: Some(4), revision: Some(7), time_ms: None };
    assert_eq!(chosen(history, range), (4, "b c".to_owned()));
}

#[test]
fn data_precedes_controllers_and_joins_its_owner() {
    let wanted = "statefulsets/n/set persistentvolumeclaims/n/claim configmaps/n/config serviceaccounts/n/robot \
        serviceaccounts/n/default namespaces/n example.com/databases/n/db configmaps/n/tuning<Database/db \
        secrets/n/password<Database/db deployments/n/operator";
    let plan = planned(state(wanted, []), State::new());
    assert_eq!(order(&plan), "n+default robot claim config db+password+tuning operator set");
}

#[test]
fn controllers_remake_pods_but_never_data() {
    let wanted = "deployments/n/web replicasets/n/rs<Deployment/web pods/n/pod<ReplicaSet/rs c.io/ports/n/port<Pod/pod \
        events/n/event configmaps/n/kube-root-ca.crt pods/n/bare statefulsets/n/set pods/n/set-0<StatefulSet/set \
        persistentvolumeclaims/n/scratch<Pod/set-0";
    let plan = planned(state(wanted, []), State::new());
    assert_eq!(order(&plan), "set+set-0+scratch web bare");
    assert_eq!(
        skipped(&plan),
        ["port", "kube-root-ca.crt", "event", "pod", "rs"].map(|it| (it, Obstacle::Remade))
    );
    let rolled =
        "deployments/n/web replicasets/n/new<Deployment/web replicasets/n/old<Deployment/web";
    assert_eq!(order(&planned(state(rolled, []), State::new())), "web+new+old");
}

#[test]
fn unfinished_deletion_is_refused() {
    for current in ["namespaces/n!", "deployments/n/web!", "secrets/n/a!"] {
        let facts = Facts {
            wanted: state("secrets/n/a<Deployment/web", []),
            current: state(current, []),
            ..Facts::default()
        };
        assert_eq!(Vec::from_iter(plan(&facts).unfinished), [parse(current).key]);
    }
}

#[test]
fn conflicts_spare_existing_objects() {
    let wanted = "example.com/databases/n/db secrets/n/password<Database/db configmaps/n/back configmaps/gone/lost \
        configmaps/n/late!";
    let current = [
        object("example.com/databases/n/db", "", json!({"metadata": {"uid": "new"}})),
        object("configmaps/n/back", "", json!({"data": "changed by a controller"})),
    ];
    let plan = planned(state(wanted, []), state("namespaces/default namespaces/n", current));
    let expected = [
        ("late", Obstacle::Terminating),
        ("db", Obstacle::Exists),
        ("lost", Obstacle::NamespaceGone),
        ("password", Obstacle::OwnerGone("\"Database/db\"".to_owned())),
    ];
    assert_eq!((skipped(&plan), plan.present, order(&plan)), (expected.into(), 1, String::new()));
}

#[test]
fn plan_names_what_it_cannot_mend() {
    let service = |key: &str, ip, port| {
        object(
            &format!("services/specs/{key}"),
            "",
            json!({"spec": {"clusterIP": ip, "ports": [{"nodePort": port}]}}),
        )
    };
    let claim = |name: &str| {
        object(
            &format!("persistentvolumeclaims/n/{name}"),
            "",
            json!({"spec": {"volumeName": name}}),
        )
    };
    let volume = |name: &str, uid, policy| {
        let spec = json!({"claimRef": {"uid": uid}, "persistentVolumeReclaimPolicy": policy});
        object(&format!("persistentvolumes/{name}"), "", json!({"spec": spec}))
    };
    let wanted = [
        service("n/ip", "10.0.0.1", 0),
        service("n/port", "10.0.0.2", 30000),
        service("n/headless", "None", 0),
        claim("kept"),
        claim("lost"),
        claim("taken"),
        claim("wiped"),
        object(
            "jobs/n/done",
            "",
            json!({"status": {"conditions": [{"type": "Complete", "status": "True"}]}}),
        ),
    ];
    let current = [
        service("m/a", "10.0.0.1", 30000),
        service("m/b", "None", 0),
        volume("kept", "kept", "Retain"),
        volume("taken", "other", "Retain"),
        volume("wiped", "wiped", "Delete"),
    ];
    let plan = planned(state("jobs/n/running", wanted), state("", current));
    let in_use =
        |what| Obstacle::AddressInUse(format!("/registry/services/specs/m/a now has the {what}"));
    assert_eq!(
        skipped(&plan),
        [("ip", in_use("address 10.0.0.1")), ("port", in_use("node port 30000"))]
    );
    let expected = ["contents stay", "is gone", "another PVC", "not retained", "run again"];
    assert_eq!(plan.warnings.len(), expected.len());
    assert!(plan.lost_claims.iter().map(|key| name(key)).eq(["lost", "taken"]));
    for ((_, warning), words) in plan.warnings.iter().zip(expected) {
        assert!(warning.contains(words), "{warning}");
    }
}

#[test]
fn encrypted_secret_joins_all_likely_owners() {
    let secret =
        KeyValue { value: "k8s:enc:aescbc:v1:key:...".into(), ..parse("secrets/n/password") };
    let plan =
        planned(state("configmaps/n/config example.com/databases/n/db", [secret]), State::new());
    assert_eq!(order(&plan), "config db+password");
    assert!(plan.warnings[0].1.contains("encrypted"));
}

#[test]
fn oversized_family_puts_its_secret_first() {
    let many = (0..200).map(|number| parse(&format!("configmaps/n/{number}<Database/db")));
    let plan = planned(
        state("example.com/databases/n/db secrets/n/password<Database/db", many),
        State::new(),
    );
    assert!(order(&plan).starts_with("db+password+0+"));
    assert!(plan.warnings[0].1.contains("exceeds the default limits"));
}

#[test]
fn burst_survives_pauses_but_not_steady_deletes() {
    let steady = (0..5).map(|second| (second * 1000, "/events/e".to_owned()));
    let large = (0..3000)
        .map(|number| (9000 + number + number / 2000 * 3000, format!("/big/{number}/key")));
    let mut bursts = Bursts::default();
    let mut found = Vec::new();
    for (revision, (time_ms, key)) in (1..).zip(steady.chain(large)) {
        found.extend(bursts.push(revision, time_ms, &[key.into()]));
    }
    assert!(found.len() == 5 && found.iter().all(|burst| burst.deletes == 1));
    let last = bursts.finish().unwrap();
    assert_eq!((last.first_revision, last.first_ms, last.deletes), (6, 9000, 3000));
    assert_eq!(last.prefixes()[0].0, b"/big/");
}
