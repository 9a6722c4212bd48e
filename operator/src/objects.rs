//! Owners of Kubernetes objects, and writes that happen only if they change something.

use kube::api::{DeleteParams, ObjectMeta, Preconditions};
use kube::{Api, Resource, ResourceExt as _};
use serde_json::{Value, json};

use crate::api::keys::{APPLIED, CLUSTER_LABEL};
use crate::values::hash;

/// Returns whether an object belongs to the owner with this UID. Names do not tell: a deleted cluster of the same
/// name leaves objects for a while.
pub(crate) fn belongs_to(object: &impl Resource, uid: &str) -> bool {
    object.owner_references().iter().any(|owner| owner.uid == uid)
}

/// Returns whether an object stays without an owner, as after a restore or `kubectl delete --cascade=orphan`.
pub(crate) fn is_orphan(object: &impl Resource) -> bool {
    object.owner_references().is_empty() && object.meta().deletion_timestamp.is_none()
}

/// Returns the manifest for a server-side apply, or `None` if the object already matches it.
pub(crate) fn to_apply(
    mut manifest: Value,
    found: Option<&impl serde::Serialize>,
) -> Option<Value> {
    manifest["metadata"]["annotations"][APPLIED] = json!(hash(&manifest));
    let Some(found) = found.map(|found| json!(found)) else { return Some(manifest) };
    // With its UID, the patch fails if the object was replaced meanwhile.
    manifest["metadata"]["uid"] = found["metadata"]["uid"].clone();
    (!contains(&found, &manifest)).then_some(manifest)
}

/// The API server adds defaults, drops empty values, and rewrites quantities.
fn contains(found: &Value, desired: &Value) -> bool {
    match desired {
        Value::Object(fields) => {
            fields.iter().all(|(name, field)| match name.as_str() {
                "resources" => true,
                // An added key changes the meaning of these.
                "selector" | "podSelector" | "ingress" => found[name] == *field,
                _ => contains(&found[name], field),
            })
        }
        Value::Array(items) => {
            found.as_array().map_or(0, Vec::len) == items.len()
                && items.iter().enumerate().all(|(at, item)| contains(&found[at], item))
        }
        _ => found == desired || found.is_null() && (desired == "" || desired == false),
    }
}

/// Deletes this object with its dependents, but never another one that has its name by now.
pub(crate) async fn delete_exactly<K>(api: &Api<K>, object: &K) -> kube::Result<()>
where
    K: Resource + Clone + std::fmt::Debug + serde::de::DeserializeOwned,
{
    let same = Preconditions { uid: object.uid(), resource_version: None };
    let params = DeleteParams::background().preconditions(same);
    match api.delete(&object.name_any(), &params).await {
        Err(kube::Error::Api(status)) if status.code == 404 || status.code == 409 => Ok(()),
        result => result.map(drop),
    }
}

/// Returns whether the operator made an object for a cluster of this name, which no longer owns it.
pub(crate) fn is_left_by(cluster: &str, object: &impl Resource) -> bool {
    let has = |key, value: &str| object.labels().get(key).is_some_and(|found| found == value);
    is_orphan(object)
        && has(CLUSTER_LABEL, cluster)
        && has("app.kubernetes.io/managed-by", "quorate-operator")
}

pub(crate) fn owned_by(owner: &impl Resource<DynamicType = ()>, name: &str) -> ObjectMeta {
    let owner_references = owner.controller_owner_ref(&()).map(|owner| vec![owner]);
    ObjectMeta { name: Some(name.to_owned()), owner_references, ..Default::default() }
}

/// Creates an object, unless an earlier attempt did.
pub(crate) async fn create<K>(api: &Api<K>, object: &K) -> kube::Result<()>
where
    K: Clone + std::fmt::Debug + serde::Serialize + serde::de::DeserializeOwned,
{
    match api.create(&Default::default(), object).await {
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
        result => result.map(drop),
    }
}

/// Deletes only the object with this UID.
pub(crate) fn delete_params(uid: &str, grace_seconds: Option<u32>) -> DeleteParams {
    DeleteParams {
        grace_period_seconds: grace_seconds,
        preconditions: Some(Preconditions {
            uid: Some(uid.to_owned()),
            ..Preconditions::default()
        }),
        ..DeleteParams::default()
    }
}

/// Returns the message with which the API server refused a request, as by a quota or a policy.
pub(crate) fn refusal<T>(result: kube::Result<T>) -> kube::Result<Option<String>> {
    match result {
        Err(kube::Error::Api(status)) if status.code != 409 => Ok(Some(status.message)),
        result => result.map(|_| None),
    }
}

/// Returns the message of the API server, without the noise around it.
pub(crate) fn reason(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => status.message.clone(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changes_and_drift_are_applied() {
        let manifest =
            json!({"metadata": {}, "spec": {"ports": [{"port": 1}], "type": "A", "class": ""}});
        let mut found = to_apply(manifest.clone(), None::<&Value>).unwrap();
        found["spec"] = json!({"ports": [{"port": 1, "nodePort": 2}], "type": "A"});
        assert_eq!(to_apply(manifest.clone(), Some(&found)), None);
        let shorter = json!({"metadata": {}, "spec": {"type": "A"}});
        assert!(to_apply(shorter, Some(&found)).is_some());
        found["spec"]["ports"][0]["port"] = json!(3);
        assert!(to_apply(manifest, Some(&found)).is_some());
    }
}
