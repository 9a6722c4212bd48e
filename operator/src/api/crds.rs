//! The CustomResourceDefinitions, as `crds/` and the operator's chart have them.

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::CustomResourceExt as _;
use serde_json::Value;

use super::backup::{QuorateBackup, QuorateBackupSchedule};
use super::cluster::QuorateCluster;
use super::user::QuorateUser;

/// Returns the definition of each kind as YAML, with the name of its file.
pub fn crds() -> Vec<(&'static str, String)> {
    vec![
        ("quorateclusters.yaml", definition(QuorateCluster::crd())),
        ("quoratebackups.yaml", definition(QuorateBackup::crd())),
        ("quoratebackupschedules.yaml", definition(QuorateBackupSchedule::crd())),
        ("quorateusers.yaml", definition(QuorateUser::crd())),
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
            fields.values_mut().for_each(simplify);
        }
        Value::Array(items) => items.iter_mut().for_each(simplify),
        _ => {}
    }
}
