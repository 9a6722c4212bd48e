//! Checks the samples in `manifests` against the CRDs and the operator's validation.
//!
//! Patterns and CEL rules need an API server. The scenario `refuse` applies the same samples to one.

use std::path::Path;

use serde_json::Value;

use crate::api::crds;
use crate::api::v1alpha1::QuorateCluster;
use crate::cluster::prepare::validate::{Limits, validate};

/// Returns each object with the name of its file.
fn samples() -> Vec<(String, Value)> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("manifests");
    let mut samples = Vec::new();
    for entry in std::fs::read_dir(directory).expect("the samples exist") {
        let entry = entry.expect("the directory is readable");
        let text = std::fs::read_to_string(entry.path()).expect("a sample is text");
        for document in text.split("\n---\n") {
            let object = serde_saphyr::from_str(document).expect("a sample is YAML");
            samples.push((entry.file_name().to_string_lossy().into_owned(), object));
        }
    }
    samples
}

fn sample(file: &str, kind: &str) -> Value {
    let found = samples().into_iter().find(|(name, object)| name == file && object["kind"] == kind);
    found.expect("the sample exists").1
}

/// Adds the path of each value that is unknown, missing, of another type or out of range.
fn check(path: &str, value: &Value, schema: &Value, found: &mut Vec<String>) {
    let has_type = match schema["type"].as_str() {
        Some("object") => value.is_object(),
        Some("array") => value.is_array(),
        Some("string") => value.is_string(),
        Some("integer") => value.is_i64(),
        Some("boolean") => value.is_boolean(),
        _ => schema["x-kubernetes-int-or-string"] == true && (value.is_i64() || value.is_string()),
    };
    let is_choice = schema["enum"].as_array().is_none_or(|choices| choices.contains(value));
    let bound = |name: &str| schema[name].as_f64();
    let range = bound("minimum").unwrap_or(f64::MIN)..=bound("maximum").unwrap_or(f64::MAX);
    let is_in_range = value.as_f64().is_none_or(|number| range.contains(&number));
    if !has_type || !is_choice || !is_in_range {
        found.push(path.to_owned());
        return;
    }
    let required = schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str);
    found.extend(required.filter(|it| value[it].is_null()).map(|it| format!("{path}.{it}")));
    for (name, field) in value.as_object().into_iter().flatten() {
        let schema = schema["properties"].get(name).unwrap_or(&schema["additionalProperties"]);
        check(&format!("{path}.{name}"), field, schema, found);
    }
    for item in value.as_array().into_iter().flatten() {
        check(&format!("{path}[]"), item, &schema["items"], found);
    }
}

fn schema_errors(crds: &[Value], object: &Value) -> Vec<String> {
    let crd = crds.iter().find(|it| it["spec"]["names"]["kind"] == object["kind"]);
    let version = &crd.expect("the kind has a CRD")["spec"]["versions"][0];
    assert_eq!(object["apiVersion"], "quorate.io/v1alpha1");
    let mut found = Vec::new();
    let schema = &version["schema"]["openAPIV3Schema"]["properties"]["spec"];
    check("spec", &object["spec"], schema, &mut found);
    found
}

#[test]
fn samples_fit_their_crds() {
    let crds: Vec<Value> =
        crds().iter().map(|(_, yaml)| serde_saphyr::from_str(yaml).unwrap()).collect();
    for (file, object) in samples() {
        assert_eq!(schema_errors(&crds, &object), [""; 0], "{file}");
    }
    let mut wrong = sample("cluster-minimal.yaml", "QuorateCluster");
    wrong["spec"] = serde_json::json!({"replicas": 10, "storage": {"sise": "1Gi"}});
    assert_eq!(
        schema_errors(&crds, &wrong),
        ["spec.replicas", "spec.storage.size", "spec.storage.sise"]
    );
}

#[test]
fn samples_pass_the_validation() {
    for (file, object) in samples() {
        if object["kind"] == "QuorateCluster" {
            let cluster: QuorateCluster = serde_json::from_value(object.clone()).unwrap();
            assert_eq!(validate(&cluster, Limits::default()).validation_errors, [""; 0], "{file}");
        }
        let spec = &object["spec"];
        for schedule in [&spec["schedule"], &spec["verify"]["schedule"]] {
            let parsed = schedule.as_str().map(str::parse::<croner::Cron>);
            assert!(parsed.is_none_or(|parsed| parsed.is_ok()), "{file}");
        }
    }
}

#[test]
fn samples_leave_the_quota_to_the_volumes() {
    for (file, object) in samples() {
        assert!(object["spec"]["config"]["quotaBytes"].is_null(), "{file}");
    }
}

#[test]
fn production_restores_from_its_own_backups() {
    let cluster = sample("production.yaml", "QuorateCluster");
    let schedule = &sample("production.yaml", "QuorateBackupSchedule")["spec"];
    assert_eq!(schedule["clusterRef"]["name"], cluster["metadata"]["name"]);
    for field in ["target", "encryption"] {
        assert!(schedule[field].is_object(), "{field}");
        assert_eq!(cluster["spec"]["bootstrap"]["fromNewest"][field], schedule[field]);
    }
}
