//! Stored objects, hostile values and limits. `tests/kubernetes/kube/objects.py` compares all kinds with kubectl.

use prost::encoding::{WireType, encode_key, encode_varint};
use quorate_proto::shell::is_printable;
use serde_json::{Value, json};

use super::*;

const DEPLOYMENT: &[u8] = include_bytes!("samples/deployment");
const SECRET: &[u8] = include_bytes!("samples/secret");
const SERVICE: &[u8] = include_bytes!("samples/service");
/// The password of the sample, plain and in base64.
const PASSWORDS: [&str; 2] = ["sample-password", "c2FtcGxlLXBhc3N3b3Jk"];

fn field(number: u32, bytes: &[u8]) -> Vec<u8> {
    let mut field = Vec::new();
    encode_key(number, WireType::LengthDelimited, &mut field);
    encode_varint(bytes.len() as u64, &mut field);
    [&field, bytes].concat()
}

fn stored(api_version: &str, kind: &str, object: &[u8]) -> Vec<u8> {
    let type_meta = [field(1, api_version.as_bytes()), field(2, kind.as_bytes())].concat();
    [MAGIC, &field(1, &type_meta), &field(2, object)].concat()
}

fn hidden(value: &[u8]) -> String {
    read(value, Secrets::Hidden).unwrap().yaml
}

#[test]
fn deployment_has_the_names_of_kubectl() {
    let yaml = hidden(DEPLOYMENT);
    let parts = [
        "apiVersion: apps/v1\nkind: Deployment\nmetadata:\n",
        "      maxSurge: 1\n      maxUnavailable: 25%\n",
        "      - envFrom:\n        - secretRef:\n            name: database\n",
        "          httpGet:\n            path: /\n            port: http\n",
        "            cpu: 100m\n            memory: 128Mi\n",
        "    fieldsV1: {\"f:metadata\": {",
        "\nstatus: {}\n",
    ];
    for part in parts {
        assert!(yaml.contains(part), "{part} in {yaml}");
    }
    assert!(!yaml.contains("generateName"), "{yaml}");
}

#[test]
fn unknown_kinds_and_fields_show_by_number() {
    let object =
        [field(1, &field(1, b"web")), field(99, b"a"), field(99, b"\xff"), vec![2 << 3, 7]];
    let numbered = "\"2\": 7\n\"99\":\n- a\n- /w==\n";
    assert_eq!(
        hidden(&stored("v1", "ConfigMap", &object.concat())),
        format!("apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: web\n{numbered}")
    );
    assert_eq!(
        hidden(&stored("example.com/v1", "Route", &object.concat())),
        format!("apiVersion: example.com/v1\nkind: Route\n\"1\":\n  \"1\": web\n{numbered}")
    );
}

#[test]
fn other_values_are_no_objects() {
    let values = ["", "k8s\0", "k8s:enc:aescbc:v1:a:", r#"{"kind":"a"}"#, r#"["v1","Pod",{}]"#];
    for value in values {
        assert!(read(value.as_bytes(), Secrets::Shown).is_none(), "{value}");
    }
}

#[test]
fn secret_hides_every_copy_of_its_data() {
    let shown = read(SECRET, Secrets::Shown).unwrap();
    assert!(shown.is_secret && PASSWORDS.iter().all(|text| shown.yaml.contains(text)));
    let as_json = serde_saphyr::from_str::<Value>(&shown.yaml).unwrap().to_string();
    let with_unknown_field = stored("v1", "Secret", &field(77, PASSWORDS[0].as_bytes()));
    let token = [field(1, b"openshift.io/token-secret.value"), field(2, PASSWORDS[0].as_bytes())];
    let with_token = stored("v1", "Secret", &field(1, &field(12, &token.concat())));
    let truncated = &SECRET[..SECRET.len() - 20];
    for value in [SECRET, as_json.as_bytes(), &with_unknown_field, &with_token, truncated] {
        let Manifest { yaml, is_secret } = read(value, Secrets::Hidden).unwrap();
        assert!(is_secret && !PASSWORDS.iter().any(|text| yaml.contains(text)), "{yaml}");
    }
    assert!(hidden(SECRET).contains("data:\n  password: (hidden)\n  user: (hidden)\n"));
}

#[test]
fn limits_stop_only_excessive_objects() {
    let nested = |depth| (0..depth).fold(vec![8, 1], |inner, _| field(1, &inner));
    let json =
        |spec: String| format!(r#"{{"apiVersion":"a","kind":"B","metadata":{spec}}}"#).into();
    let lists = |depth| json("[".repeat(depth) + &"]".repeat(depth));
    let cases: [(Vec<u8>, Vec<u8>, &str); 4] = [
        (stored("a", "B", &nested(30)), stored("a", "B", &nested(3000)), "nested too deeply"),
        (lists(60), lists(100_000), "nested too deeply"),
        (
            stored("a", "B", &[8, 1].repeat(60_000)),
            stored("a", "B", &[8, 1].repeat(110_000)),
            "large",
        ),
        (
            json(format!("\"{}\"", "[,".repeat(200_000))),
            json(format!("[{}0]", "0,".repeat(200_000))),
            "large",
        ),
    ];
    for (ordinary, excessive, reason) in cases {
        assert!(!hidden(&ordinary).contains("# The rest"), "{reason}");
        let yaml = hidden(&excessive);
        assert!(yaml.len() < 200 && yaml.contains(reason), "{reason}");
    }

    // The indentation of many short lines would take 40 MB.
    let lines = format!("{}\"{}\"{}", "[".repeat(99), "a\\n".repeat(200_000), "]".repeat(99));
    assert!(hidden(&json(lines)).contains("is too large"));
}

#[test]
fn yaml_parser_reads_back_every_string() {
    let parts = [
        "a", "1", "0x", "e", ".", "-", ":", " ", "#", "\n", "\t", "\"", "\\", "no", "ü", "\u{202e}",
    ];
    for seed in quorate_seeds::seeds(500) {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut text = || {
            let len = random.usize(..6);
            String::from_iter((0..len).map(|_| parts[random.usize(..parts.len())]))
        };
        let tree =
            json!({text(): [text(), {text(): text()}, [text()]], "fieldsV1": {text(): text()}});
        let yaml = print::write(&tree).unwrap();
        assert_eq!(serde_saphyr::from_str::<Value>(&yaml).ok(), Some(tree), "{yaml}");
    }
}

#[test]
fn mutated_objects_give_printable_yaml() {
    let mut decoded = 0;
    for seed in quorate_seeds::seeds(1500) {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut value = [DEPLOYMENT, SECRET, SERVICE][random.usize(..3)].to_vec();
        for _ in 0..random.usize(1..4) {
            let at = random.usize(..value.len());
            match random.u8(..8) {
                0 => value.truncate(at + 1),
                1 => value.insert(at, random.u8(..)),
                2..5 => value[at] ^= 1 << random.u8(..8),
                _ => value[at] = random.u8(..),
            }
        }
        let Some(Manifest { yaml, .. }) = read(&value, Secrets::Hidden) else { continue };
        assert!(yaml.chars().all(|c| matches!(c, '\n' | '\t') || is_printable(c)), "seed {seed}");
        decoded += usize::from(!yaml.contains("# The rest"));
    }
    assert!(decoded > 300, "only {decoded} mutations reach the writer");
}
