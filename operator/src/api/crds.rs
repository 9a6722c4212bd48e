//! The CustomResourceDefinitions, as `crds/` and the operator's chart have them.

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use serde_json::Value;

use super::added::{ExtendedBackup, ExtendedCluster, ExtendedSchedule, ExtendedUser};

/// Fields whose parts are described elsewhere: by Kubernetes, or as the settings of the members.
const LARGE_FIELDS: [&str; 7] = [
    "jobs",
    "affinity",
    "topologySpreadConstraints",
    "securityContext",
    "containerSecurityContext",
    "volumes",
    "volumeMounts",
];

/// Returns the definition of each kind as YAML, with the name of its file.
pub fn crds() -> Vec<(&'static str, String)> {
    vec![
        ("quorateclusters.yaml", definition(ExtendedCluster::crd())),
        ("quoratebackups.yaml", definition(ExtendedBackup::crd())),
        ("quoratebackupschedules.yaml", definition(ExtendedSchedule::crd())),
        ("quorateusers.yaml", definition(ExtendedUser::crd())),
    ]
}

fn definition(crd: CustomResourceDefinition) -> String {
    let mut value = serde_json::to_value(crd).expect("a definition has string keys");
    simplify(&mut value);
    serde_saphyr::to_string(&value).expect("a definition has string keys")
}

/// Keeps the first paragraph of each description, and makes no field nullable.
///
/// The types of Kubernetes carry pages of text, which would make each definition too large for
/// `kubectl apply`. The API server removes a null from a field that is not nullable, or puts the default there.
fn simplify(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            if let Some(Value::String(text)) = fields.get_mut("description") {
                let end = text.find("\n\n").unwrap_or(text.len());
                text.truncate(end);
                *text = text.replace('\n', " ");
            }
            fields.remove("nullable");
            for name in LARGE_FIELDS {
                let Some(Value::Object(schema)) = fields.get_mut(name) else { continue };
                schema.values_mut().for_each(remove_descriptions);
            }
            fields.values_mut().for_each(simplify);
        }
        Value::Array(items) => items.iter_mut().for_each(simplify),
        _ => {}
    }
}

fn remove_descriptions(schema: &mut Value) {
    if let Value::Object(fields) = schema {
        fields.retain(|name, field| name != "description" || !field.is_string());
        fields.values_mut().for_each(remove_descriptions);
    }
}
