//! Finds the targets in objects, which come from Kubernetes or from the user's manifests. Pure.

use serde::Deserialize;
use serde_json::{Value, json};

use super::flags::url;
use crate::api::keys::{self, IMPORT};
use crate::api::v1alpha1::{Encryption, QuorateBackup, QuorateBackupSchedule, Store, Target};
use crate::api::yaml;
use crate::plugin::error::{Result, fail};
use crate::plugin::import::SIZE_DEFAULT;
use crate::plugin::kinds::{API_VERSION, Kind as _, OfCluster as _};
use crate::plugin::text::ValueExt as _;

pub(crate) const FROM_NEWEST: &str = "/spec/bootstrap/fromNewest";
const FROM_BACKUP: [&str; 2] =
    ["/spec/bootstrap/fromBackup/snapshot", "/spec/bootstrap/fromBackup/archive"];

#[derive(Default)]
pub(crate) struct Objects {
    /// Untyped, because a new cluster must keep every field of its manifest.
    pub(crate) clusters: Vec<Value>,
    pub(crate) schedules: Vec<QuorateBackupSchedule>,
    pub(crate) backups: Vec<QuorateBackup>,
}

/// A target, and the facts about it that a listing lacks.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct KnownTarget {
    pub(crate) target: Target,
    /// The cluster whose Jobs can reach the target. Empty if it is unknown.
    pub(crate) cluster: String,
    /// Each key with the name of the object that has it.
    pub(crate) keys: Vec<(String, Encryption)>,
    /// Whether a schedule or `fromNewest` names the target. Other targets may be gone long since.
    pub(crate) is_current: bool,
}

/// The fields that all sources of `bootstrap` share.
#[derive(Deserialize)]
struct BootstrapSource {
    target: Target,
    encryption: Option<Encryption>,
}

impl KnownTarget {
    /// Returns the key of a snapshot or an archive, whose name begins with that of its backup or schedule.
    pub(crate) fn key_of(&self, file: &str) -> Option<&Encryption> {
        let makers = self.keys.iter().filter(|(maker, _)| file.starts_with(&format!("{maker}-")));
        makers.max_by_key(|(maker, _)| maker.len()).or(self.keys.first()).map(|(_, key)| key)
    }

    /// Returns whether both targets have the same files. Their credentials may differ.
    pub(crate) fn is(&self, other: &Target) -> bool {
        let place = |target: &Target| {
            let endpoint = target.s3.as_ref().and_then(|s3| s3.endpoint.clone());
            (url(target), endpoint, target.azure.as_ref().map(|azure| azure.account.clone()))
        };
        place(&self.target) == place(other)
    }
}

impl Objects {
    /// Reads YAML documents or a `List`, and skips all other kinds. A cluster without a name gets `name`.
    pub(crate) fn parse(bytes: impl AsRef<[u8]>, name: Option<&str>) -> Result<Self> {
        let documents = yaml::documents(bytes)
            .or_else(|error| fail(format!("--filename is no YAML: {error}")))?;
        let manifests = documents.iter().flat_map(|it| it.items("/items").iter().chain([it]));
        let mut objects = Self::default();
        for manifest in manifests {
            match manifest.text("/kind") {
                "QuorateCluster" => objects.clusters.push(new_cluster(manifest, name)?),
                "QuorateBackupSchedule" => objects.schedules.push(typed(manifest)?),
                "QuorateBackup" => objects.backups.push(typed(manifest)?),
                _ => {}
            }
        }
        Ok(objects)
    }

    pub(crate) fn cluster(&self, name: &str) -> Option<&Value> {
        self.clusters.iter().find(|cluster| cluster.name() == name)
    }

    /// Returns each target of one cluster, or of all clusters, once. The targets of schedules come first.
    pub(crate) fn targets(&self, name: Option<&str>) -> Vec<KnownTarget> {
        let mut found: Vec<KnownTarget> = Vec::new();
        let mut add = |cluster: &str, maker: &str, store: Store, is_current: bool| {
            if name.is_some_and(|name| name != cluster) {
                return;
            }
            let at = found.iter().position(|it| it.is(store.target)).unwrap_or_else(|| {
                let (target, cluster) = (store.target.clone(), cluster.to_owned());
                found.push(KnownTarget { target, cluster, ..KnownTarget::default() });
                found.len() - 1
            });
            found[at].keys.extend(store.encryption.map(|key| (maker.to_owned(), key.clone())));
            found[at].is_current |= is_current;
        };
        for schedule in &self.schedules {
            add(schedule.cluster_name(), schedule.name(), schedule.store(), true);
        }
        for cluster in &self.clusters {
            // An import deletes the PVC that its `bootstrap` names.
            let is_import = !cluster["metadata"]["annotations"][IMPORT].is_null();
            for field in
                [FROM_NEWEST].into_iter().chain(FROM_BACKUP.into_iter().filter(|_| !is_import))
            {
                if let Ok(source) = BootstrapSource::deserialize(cluster.at(field)) {
                    let store =
                        Store { target: &source.target, encryption: source.encryption.as_ref() };
                    add(cluster.name(), "", store, field == FROM_NEWEST);
                }
            }
        }
        for backup in &self.backups {
            add(backup.cluster_name(), backup.name(), backup.store(), false);
        }
        found
    }
}

pub(crate) fn typed<K: serde::de::DeserializeOwned>(manifest: &Value) -> Result<K> {
    let (kind, name) = (manifest.text("/kind"), manifest.name());
    crate::api::times::from_value(manifest.clone())
        .or_else(|error| fail(format!("cannot read the {kind} {name}: {error}")))
}

/// Returns a cluster with three members of 8Gi each.
pub(crate) fn default_cluster(name: &str) -> Value {
    let spec = json!({"storage": {"size": SIZE_DEFAULT}});
    json!({"apiVersion": API_VERSION, "kind": "QuorateCluster", "metadata": {"name": name}, "spec": spec})
}

/// Returns the user's part of a manifest. A saved object also has the records and the requests of its former life.
fn new_cluster(manifest: &Value, name: Option<&str>) -> Result<Value> {
    let is_map = |at: &&str| manifest.at(at).is_object() || manifest.at(at).is_null();
    if !["/metadata", "/metadata/annotations", "/spec", "/spec/storage"].iter().all(is_map) {
        return fail("--filename has an invalid QuorateCluster; see docs/kubernetes/api.md");
    }
    let name = Some(manifest.name()).filter(|it| !it.is_empty()).or(name).unwrap_or_default();
    let mut cluster = default_cluster(name);
    for field in ["namespace", "labels", "annotations"] {
        if let Some(value) = manifest["metadata"].get(field).filter(|it| !it.is_null()) {
            cluster["metadata"][field] = value.clone();
        }
    }
    if let Some(Value::Object(annotations)) = cluster.pointer_mut("/metadata/annotations") {
        annotations.retain(|key, _| !keys::is_own(key));
    }
    cluster["spec"] = manifest["spec"].clone();
    if cluster.at("/spec/storage/size").is_null() {
        cluster["spec"]["storage"]["size"] = json!(SIZE_DEFAULT);
    }
    Ok(cluster)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MANIFESTS: &str = "\u{feff}---
# Source: quorate/templates/empty.yaml
---
kind: Secret
stringData: {key: hidden}
---
kind: QuorateCluster
metadata: {name: demo, uid: u, annotations: {quorate.io/restore: old, team: a}}
spec:
  bootstrap:
    fromNewest: {target: {s3: {bucket: b, prefix: /p/}}}
    fromBackup: {snapshot: {name: s, target: {volumeClaim: {name: old}}}}
status: {clusterID: a, forecast: {settings: 35e1280281}}
---
kind: List
items:
- apiVersion: quorate.io/v1alpha1
  kind: QuorateBackupSchedule
  metadata: {name: nightly}
  spec: {clusterRef: {name: demo}, schedule: '@daily', target: {s3: {bucket: b, prefix: p}}, encryption: {secretRef: {name: new}}}
- apiVersion: quorate.io/v1alpha1
  kind: QuorateBackup
  metadata: {name: nightly-1}
  spec: {clusterRef: {name: demo}, target: {s3: {bucket: b, prefix: p}}, encryption: {secretRef: {name: old}}}
- apiVersion: quorate.io/v1alpha1
  kind: QuorateBackup
  metadata: {name: foreign}
  spec: {clusterRef: {name: other}, target: {s3: {bucket: b, prefix: p, endpoint: 'http://minio'}}}
";

    #[test]
    fn manifests_name_each_target_once() {
        let objects = Objects::parse(MANIFESTS, None).unwrap();
        let targets = objects.targets(Some("demo"));
        let found: Vec<_> = targets.iter().map(|it| (url(&it.target), it.is_current)).collect();
        assert_eq!(found, [("s3://b/p".to_owned(), true), ("pvc://old".to_owned(), false)]);
        assert_eq!(objects.targets(None).len(), 3);
        for (file, secret) in
            [("nightly-1-f0.db", "old"), ("nightly-10-f0.db", "new"), ("x.db", "new")]
        {
            assert_eq!(targets[0].key_of(file).unwrap().secret_ref.name, secret);
        }
    }

    #[test]
    fn saved_cluster_loses_its_former_life() {
        let objects = Objects::parse(MANIFESTS, None).unwrap();
        let cluster = objects.cluster("demo").unwrap();
        assert_eq!(cluster["metadata"], json!({"name": "demo", "annotations": {"team": "a"}}));
        assert_eq!((cluster.get("status"), cluster.text("/spec/storage/size")), (None, "8Gi"));
    }

    #[test]
    fn bad_manifests_fail_without_quoting_secrets() {
        for text in [
            "stringData: {key: hidden\n- [",
            "{kind: QuorateCluster, spec: 1}",
            "{kind: QuorateCluster, metadata: []}",
            "{kind: QuorateBackupSchedule, spec: {}}",
        ] {
            let error = Objects::parse(text, Some("demo")).err().unwrap().to_string();
            assert!(!error.contains("hidden"), "{error}");
        }
        assert!(Objects::parse("text\n---\n[1]", None).unwrap().targets(None).is_empty());
    }
}
