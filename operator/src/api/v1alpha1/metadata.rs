//! The user's labels and annotations for all objects of a cluster. The comments on fields become their descriptions.
//!
//! A new object gets the entries with its manifest, so that an admission policy can demand them. An existing object
//! gets a patch or another apply. Each object records the keys that it has received in [`COMMON_KEYS`]. Only recorded
//! keys are ever removed, so the entries of users and other controllers stay.
//!
//! The Secret of a `QuorateUser` also gets that user's `secretMetadata`, with a record of its own in [`USER_KEYS`]. So an
//! operator that does not know the field leaves those entries alone, and a tool that copies the Secret keeps working.
//!
//! The template hash does not cover the entries, so a change restarts no member. Without entries, no object changes.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::pods::PodAdditions;
use crate::api::keys::{self, COMMON_KEYS, USER_KEYS};

type Entries = BTreeMap<String, String>;

/// Kubernetes and cert-manager keep the state of objects under these prefixes.
const RESERVED_PREFIXES: [&str; 9] = [
    "apps.kubernetes.io",
    "batch.kubernetes.io",
    "cert-manager.io",
    "controller.cert-manager.io",
    "deployment.kubernetes.io",
    "pv.kubernetes.io",
    "statefulset.kubernetes.io",
    "volume.beta.kubernetes.io",
    "volume.kubernetes.io",
];
/// The operator and Kubernetes find their objects by these keys. Argo CD would prune a PVC that has the second one.
const RESERVED_KEYS: [&str; 9] = [
    "app.kubernetes.io/name",
    "app.kubernetes.io/instance",
    "app.kubernetes.io/managed-by",
    "controller-revision-hash",
    "controller-uid",
    "job-name",
    "kubectl.kubernetes.io/last-applied-configuration",
    "pod-template-hash",
    "service.kubernetes.io/headless",
];
/// An object, and its templates for pods, PVCs and Jobs, as JSON pointers.
const PLACES: [&str; 5] = [
    "",
    "/spec/template",
    "/spec/volumeClaimTemplates/0",
    "/spec/jobTemplate",
    "/spec/jobTemplate/spec/template",
];
/// Kubernetes' qualified name, except for the length of its prefix.
const KEY_PATTERN: &str = "^([a-z0-9]([-a-z0-9]*[a-z0-9])?([.][a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?\
    [A-Za-z0-9]([-_.A-Za-z0-9]{0,61}[A-Za-z0-9])?$";

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(default)]
pub(crate) struct CommonMetadata {
    /// Additional labels. The keys of the operator and of Kubernetes' controllers are ignored, such as `quorate.io/*`
    /// and `app.kubernetes.io/instance`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "labels_schema")]
    labels: Entries,
    /// Additional annotations. The same keys are ignored.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "annotations_schema")]
    pub(crate) annotations: Entries,
}

fn labels_schema(_: &mut SchemaGenerator) -> Schema {
    let pattern = "^([A-Za-z0-9]([-_.A-Za-z0-9]*[A-Za-z0-9])?)?$";
    entries_schema(&json!({"type": "string", "maxLength": 63, "pattern": pattern}))
}

fn annotations_schema(_: &mut SchemaGenerator) -> Schema {
    entries_schema(&json!({"type": "string", "maxLength": 4096}))
}

/// The API server refuses an invalid entry with its cluster. So a typo never removes the former entry from a PVC.
fn entries_schema(value: &Value) -> Schema {
    let is_valid = format!("key.matches('{KEY_PATTERN}') && !key.matches('^[^/]{{254}}')");
    let rule = json!({
        "rule": format!("self.all(key, {is_valid})"),
        "message": "a key is a name like team or example.com/team, with at most 63 letters, digits, '-', '_' and '.' after the slash",
    });
    json_schema!({
        "type": "object",
        "maxProperties": 64,
        "additionalProperties": value,
        "x-kubernetes-validations": [rule],
    })
}

fn is_reserved(key: &str) -> bool {
    let has_prefix = key.split_once('/').is_some_and(|(it, _)| RESERVED_PREFIXES.contains(&it));
    keys::is_own(key) || has_prefix || RESERVED_KEYS.contains(&key)
}

/// The value of [`COMMON_KEYS`] or [`USER_KEYS`]: the keys by their field, which is `labels` or `annotations`.
#[derive(Serialize, Deserialize, Default)]
struct Received(BTreeMap<String, BTreeSet<String>>);

impl Received {
    fn of(metadata: &Value, record: &str) -> Self {
        let text = metadata["annotations"][record].as_str();
        text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }

    fn add(&mut self, field: &str, key: &str) {
        self.0.entry(field.to_owned()).or_default().insert(key.to_owned());
    }

    /// Returns the text of the annotation, or null without keys.
    fn annotation(&self) -> Value {
        json!((!self.0.is_empty()).then(|| json!(self).to_string()))
    }
}

impl CommonMetadata {
    pub(crate) fn is_empty(&self) -> bool {
        self.labels.is_empty() && self.annotations.is_empty()
    }

    /// Returns the field, the key and the value of each entry that is not ignored.
    fn entries(&self) -> impl Iterator<Item = (&'static str, &String, &String)> {
        let labels = self.labels.iter().map(|(key, value)| ("labels", key, value));
        let annotations = self.annotations.iter().map(|(key, value)| ("annotations", key, value));
        labels.chain(annotations).filter(|(_, key, _)| !is_reserved(key))
    }

    /// Names the first ignored key. `field` has these entries in the spec.
    pub(crate) fn hint(&self, field: &str) -> Option<String> {
        let key = self.labels.keys().chain(self.annotations.keys()).find(|key| is_reserved(key))?;
        Some(format!("{field} cannot set the reserved key {key}; remove that key"))
    }

    /// Adds the entries to a new manifest and its templates. An entry that the manifest has already stays.
    pub(crate) fn add_to(&self, manifest: &mut Value) {
        if self.entries().next().is_none() {
            return;
        }
        for place in PLACES {
            if let Some(object) = manifest.pointer_mut(place) {
                self.add_to_metadata(&mut object["metadata"], COMMON_KEYS);
            }
        }
        if manifest["kind"] == "Certificate" && manifest["spec"].is_object() {
            self.add_to_metadata(&mut manifest["spec"]["secretTemplate"], COMMON_KEYS);
        }
    }

    fn add_to_metadata(&self, metadata: &mut Value, record: &str) {
        let mut received = Received::default();
        for (field, key, value) in self.entries() {
            if metadata[field][key].is_null() {
                metadata[field][key] = json!(value);
                received.add(field, key);
            }
        }
        if !received.0.is_empty() {
            metadata["annotations"][record] = received.annotation();
        }
    }

    /// As [`Self::add_to`], for a typed object or template.
    pub(crate) fn added_to<K: Serialize + DeserializeOwned>(&self, object: &K) -> K {
        let mut manifest = json!(object);
        self.add_to(&mut manifest);
        serde_json::from_value(manifest).expect("labels and annotations fit every object")
    }

    /// As [`Self::added_to`], for a Secret that also gets the entries of its user.
    pub(crate) fn added_to_secret(&self, secret: &Secret, of_user: &Self) -> Secret {
        let mut manifest = json!(secret);
        of_user.add_to_metadata(&mut manifest["metadata"], USER_KEYS);
        self.add_to(&mut manifest);
        serde_json::from_value(manifest).expect("labels and annotations fit every object")
    }

    /// Returns the merge patch that brings existing metadata up to date, or `None` if the metadata is current.
    pub(crate) fn patch(&self, found: &ObjectMeta) -> Option<Value> {
        self.pod_patch(found, &PodAdditions::default())
    }

    /// As [`Self::patch`], but leaves the keys of `podTemplate` to the rolling update.
    pub(crate) fn pod_patch(&self, found: &ObjectMeta, own: &PodAdditions) -> Option<Value> {
        let own = json!({"labels": own.labels, "annotations": own.annotations});
        patch_of(found, &[(COMMON_KEYS, self)], &own)
    }

    /// As [`Self::patch`], for a Secret that also gets the entries of its user.
    pub(crate) fn secret_patch(&self, found: &ObjectMeta, of_user: &Self) -> Option<Value> {
        patch_of(found, &[(USER_KEYS, of_user), (COMMON_KEYS, self)], &Value::Null)
    }
}

/// Returns the merge patch that gives an object the entries of all `sources`, and leaves the keys of `spared` alone.
///
/// Each source comes with the annotation that records its keys. An earlier source takes precedence.
fn patch_of(
    found: &ObjectMeta,
    sources: &[(&'static str, &CommonMetadata)],
    spared: &Value,
) -> Option<Value> {
    let found = json!(found);
    let is_free = |field: &str, key: &str| spared[field][key].is_null() && !is_reserved(key);

    let mut desired = BTreeMap::new();
    for (record, source) in sources {
        let mut received = Received::default();
        for (field, key, value) in source.entries() {
            if is_free(field, key) && !desired.contains_key(&(field, key.clone())) {
                desired.insert((field, key.clone()), json!(value));
                received.add(field, key);
            }
        }
        desired.insert(("annotations", (*record).to_owned()), received.annotation());
    }

    // Each former entry is removed, unless a current entry has taken its place.
    for (record, _) in sources {
        let former = Received::of(&found, record);
        for field in ["labels", "annotations"] {
            for key in former.0.get(field).into_iter().flatten().filter(|key| is_free(field, key)) {
                desired.entry((field, key.clone())).or_insert(Value::Null);
            }
        }
    }

    // Only differences are sent.
    let mut patch = None;
    for ((field, key), value) in desired {
        if found[field][&key] != value {
            patch.get_or_insert(Value::Null)[field][key] = value;
        }
    }
    patch
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::keys::{CLUSTER_LABEL, CLUSTER_UID_LABEL};

    fn common(value: Value) -> CommonMetadata {
        serde_json::from_value(value).unwrap()
    }

    fn metadata(value: &Value) -> ObjectMeta {
        serde_json::from_value(value.clone()).unwrap()
    }

    #[test]
    fn only_received_entries_are_removed() {
        let first =
            common(json!({"labels": {"team": "a", "tier": "1"}, "annotations": {"a": "b"}}));
        let mut claim = json!({"metadata": {"labels": {"foreign": "x"}}});
        first.add_to(&mut claim);
        let found = metadata(&claim["metadata"]);
        assert_eq!(first.patch(&found), None);

        let expected = json!({
            "labels": {"team": "b", "tier": null},
            "annotations": {"a": null, COMMON_KEYS: r#"{"labels":["team"]}"#},
        });
        assert_eq!(common(json!({"labels": {"team": "b"}})).patch(&found), Some(expected));
        let expected = json!({
            "labels": {"team": null, "tier": null},
            "annotations": {"a": null, COMMON_KEYS: null},
        });
        assert_eq!(CommonMetadata::default().patch(&found), Some(expected));
    }

    #[test]
    fn reserved_keys_are_neither_set_nor_removed() {
        let entries = json!({
            CLUSTER_LABEL: "other",
            "app.kubernetes.io/instance": "other",
            "volume.kubernetes.io/selected-node": "other",
        });
        let hostile = common(json!({"labels": entries, "annotations": entries}));
        let mut manifest = json!({"metadata": {}});
        hostile.add_to(&mut manifest);
        assert_eq!(manifest, json!({"metadata": {}}));
        assert_eq!(hostile.patch(&ObjectMeta::default()), None);
        assert!(hostile.hint("commonMetadata").unwrap().contains("app.kubernetes.io/instance"));

        let forged = json!({"labels": [CLUSTER_UID_LABEL]}).to_string();
        let claim =
            json!({"labels": {CLUSTER_UID_LABEL: "1"}, "annotations": {COMMON_KEYS: forged}});
        let expected = json!({"annotations": {COMMON_KEYS: null}});
        assert_eq!(hostile.patch(&metadata(&claim)), Some(expected));
    }

    #[test]
    fn entries_of_a_user_cover_the_common_ones() {
        let all = common(json!({"labels": {"team": "all", "tier": "1"}}));
        let of_user = common(json!({"labels": {"team": "shop"}, "annotations": {"copy": "yes"}}));
        let found = all.added_to_secret(&Secret::default(), &of_user).metadata;
        assert_eq!(json!(found.labels), json!({"team": "shop", "tier": "1"}));
        assert_eq!(all.secret_patch(&found, &of_user), None);

        let expected = json!({
            "labels": {"team": "all"},
            "annotations": {"copy": null, USER_KEYS: null, COMMON_KEYS: r#"{"labels":["team","tier"]}"#},
        });
        assert_eq!(all.secret_patch(&found, &CommonMetadata::default()), Some(expected));
        // An operator without `secretMetadata` removes only the common entries.
        let expected = json!({"labels": {"tier": null}, "annotations": {COMMON_KEYS: null}});
        assert_eq!(CommonMetadata::default().patch(&found), Some(expected));
    }

    #[test]
    fn templates_get_entries_below_their_own() {
        let common = common(json!({"labels": {"team": "all", "tier": "1"}}));
        let own =
            PodAdditions { labels: [("team".into(), "pods".into())].into(), ..Default::default() };
        let spec =
            json!({"template": {"metadata": {"labels": own.labels}}, "volumeClaimTemplates": [{}]});
        let mut set = json!({"spec": spec});
        common.add_to(&mut set);
        let pod = &set["spec"]["template"]["metadata"];
        assert_eq!(pod["labels"], json!({"team": "pods", "tier": "1"}));
        assert_eq!(common.pod_patch(&metadata(pod), &own), None);
        for object in [&set, &set["spec"]["volumeClaimTemplates"][0]] {
            assert_eq!(object["metadata"]["labels"], json!({"team": "all", "tier": "1"}));
        }
    }

    #[test]
    fn only_a_desired_certificate_labels_its_secret() {
        let common = common(json!({"labels": {"team": "a"}}));
        let mut desired = json!({"kind": "Certificate", "spec": {}});
        let mut undesired = json!({"kind": "Certificate", "spec": null});
        common.add_to(&mut desired);
        common.add_to(&mut undesired);
        assert_eq!(desired["spec"]["secretTemplate"]["labels"]["team"], "a");
        assert!(undesired["spec"].is_null());
    }
}
