//! Compares the definitions in `crds/` and in the operator's chart with the types.

use std::path::Path;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::Resource;
use quorate_operator::api::crds;
use quorate_operator::api::v1alpha1::{
    QuorateBackup, QuorateBackupSchedule, QuorateCluster, QuorateQuota, QuorateUser, Retention,
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

#[test]
fn written_definitions_are_current() {
    let top = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    for folder in ["crds", "charts/quorate-operator/definitions"] {
        for (file, expected) in crds() {
            let path = top.join(folder).join(file);
            let found = std::fs::read_to_string(&path).unwrap_or_default();
            assert!(
                found == expected,
                "{} is outdated; run `cargo run -p quorate-operator -- crds {folder}`",
                path.display()
            );
        }
    }
}

#[test]
fn gitops_tools_never_prune_a_definition() {
    for (file, definition) in crds() {
        let crd: Value = serde_saphyr::from_str(&definition).unwrap();
        let expected = json!({
            "helm.sh/resource-policy": "keep",
            "argocd.argoproj.io/sync-options": "Prune=false,Delete=false",
            "kustomize.toolkit.fluxcd.io/prune": "disabled",
        });
        assert_eq!(crd["metadata"]["annotations"], expected, "{file}");
    }
}

#[test]
fn new_objects_have_an_unobserved_generation() {
    for (file, definition) in crds() {
        let crd: Value = serde_saphyr::from_str(&definition).unwrap();
        let fields = &crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"];
        let mut status = fields["status"]["default"].clone();
        // Scripts wait for `conditions[0]` of these kinds.
        if ["quorateclusters.yaml", "quorateusers.yaml"].contains(&file) {
            let conditions = status.as_object_mut().unwrap().remove("conditions").unwrap();
            let [first]: [Condition; 1] = serde_json::from_value(conditions).unwrap();
            assert_eq!([first.type_, first.status], ["Ready", "Unknown"], "{file}");
        }
        assert_eq!(status, json!({"observedGeneration": -1}), "{file}");
    }
}

#[test]
fn null_is_no_value_of_a_field() {
    for (file, definition) in crds() {
        assert!(!definition.contains("nullable"), "{file}");
    }
}

#[test]
fn every_accepted_keep_last_is_readable() {
    for (written, expected) in [(14, 14), (9_999_999_999, u32::MAX), (i64::MAX, u32::MAX)] {
        let retention: Retention = serde_json::from_value(json!({"keepLast": written})).unwrap();
        assert_eq!(retention.keep_last, expected);
    }
}

#[test]
fn every_field_has_a_description() {
    let reference = include_str!("../../docs/kubernetes/api.md");
    let blank: Vec<&str> = reference.lines().filter(|row| row.ends_with("|  |")).collect();
    assert!(blank.is_empty(), "add doc comments in src/api: {blank:#?}");
}

/// Returns a value that has every field of a schema, and a field of a later version in each struct.
fn later_value(schema: &Value) -> Value {
    if let Some(first) = schema["enum"].get(0) {
        return first.clone();
    }
    match schema["type"].as_str() {
        Some("object") => {
            let Some(fields) = schema["properties"].as_object() else { return json!({}) };
            let known = fields.iter().map(|(name, field)| (name.clone(), later_value(field)));
            known.chain([("laterField".to_owned(), json!({"a": [1]}))]).collect()
        }
        Some("array") => json!([later_value(&schema["items"])]),
        Some("integer" | "number") => json!(1),
        Some("boolean") => json!(true),
        // A time is valid for every other text too.
        _ => json!("2026-01-01T00:00:00Z"),
    }
}

fn read_later_object<K: Resource<DynamicType = ()> + DeserializeOwned>() {
    let file = format!("{}.yaml", K::plural(&()));
    let (_, yaml) = crds().into_iter().find(|(name, _)| *name == file).expect("the kind has a CRD");
    let crd: Value = serde_saphyr::from_str(&yaml).expect("a CRD is YAML");
    let mut object = later_value(&crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]);
    assert!(object["spec"]["laterField"].is_object() && object["status"]["laterField"].is_object());
    object["metadata"] = json!({"name": "demo"});
    if let Err(error) = serde_json::from_value::<K>(object) {
        panic!("{file}: {error}");
    }
}

#[test]
fn kinds_read_objects_with_later_fields() {
    read_later_object::<QuorateCluster>();
    read_later_object::<QuorateBackup>();
    read_later_object::<QuorateBackupSchedule>();
    read_later_object::<QuorateUser>();
    read_later_object::<QuorateQuota>();
}
