//! Compares the objects that the operator builds with the files in `tests/objects`.
//!
//! A changed template hash restarts all members after an operator upgrade. Other changes reach existing clusters too.

use serde_json::{Value, json};

use crate::api::v1alpha1::{QuorateCluster, Store};
use crate::cluster::manifests::{self, jobs};
use crate::cluster::observed::Id;
use crate::cluster::prepare::validate::{Limits, validate};

/// Compares objects with their file. `UPDATE_OBJECTS=1 cargo test` rewrites the files.
pub(crate) fn check(name: &str, mut objects: Value) {
    remove_nulls(&mut objects);
    let path = format!("{}/tests/objects/{name}.yaml", env!("CARGO_MANIFEST_DIR"));
    if std::env::var_os("UPDATE_OBJECTS").is_some() {
        std::fs::write(&path, serde_saphyr::to_string(&objects).unwrap()).unwrap();
    }
    let expected: Value = serde_saphyr::from_str(&std::fs::read_to_string(&path).unwrap()).unwrap();
    assert_eq!(objects, expected, "{path} differs; if that is intended, set UPDATE_OBJECTS=1");
}

/// The API server treats a null field as absent.
fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        _ => {}
    }
}

fn objects(spec: Value, target: Value) -> Value {
    let mut object = QuorateCluster::new("demo", serde_json::from_value(spec).unwrap());
    object.metadata.namespace = Some("shop".to_owned());
    object.metadata.uid = Some("uid".to_owned());
    let target = serde_json::from_value(target).unwrap();
    let cluster = validate(&object, Limits::default());
    let mut objects = manifests::services_and_budget(&cluster, true, 3, &[]);
    objects.extend([
        manifests::seed(&cluster),
        manifests::recovery(&cluster, Id(0xab), 1),
        manifests::first_claim(&cluster),
        manifests::stateful_set(&cluster, 3, 0),
        json!(jobs::restoring(&cluster, &object, Store::plain(&target), "saved")),
    ]);
    objects.into()
}

#[test]
fn minimal_spec_keeps_its_objects() {
    // The CRDs before 0.9 have stored this quota in each cluster.
    let spec = json!({
        "storage": {"size": "1Gi"},
        "image": {"repository": "quorate", "tag": "0.1.0"},
        "config": {"quotaBytes": "2Gi"},
    });
    check("minimal", objects(spec, json!({"volumeClaim": {"name": "backups"}})));
}

#[test]
fn full_spec_keeps_its_objects() {
    let spec = json!({
        "image": {"repository": "quorate", "tag": "0.1.0", "pullPolicy": "Always", "pullSecrets": [{"name": "pull"}]},
        "storage": {"size": "8Gi", "storageClassName": "fast"},
        "config": {"quotaBytes": "4Gi", "logLevel": "debug"},
        "resources": {"requests": {"cpu": "250m"}, "limits": {"memory": "1Gi"}},
        "scheduling": {
            "nodeSelector": {"disk": "local"},
            "tolerations": [{"key": "storage", "operator": "Exists"}],
            "priorityClassName": "high",
        },
        "podTemplate": {
            "labels": {"app.kubernetes.io/name": "store", "quorate.io/cluster": "ignored"},
            "annotations": {"note": "pod"},
            "env": [{"name": "TZ", "value": "UTC"}],
        },
        "service": {"type": "NodePort", "annotations": {"note": "service"}},
    });
    let secret = json!({"name": "keys"});
    let s3 = json!({"bucket": "b", "region": "r", "endpoint": "http://s3", "credentialsSecretRef": secret});
    check("full", objects(spec, json!({"s3": s3})));
}
