//! Patches `spec.commonMetadata` onto the existing objects that the operator does not update by server-side apply. No
//! patch restarts a pod.
//!
//! The StatefulSet has the strategy `OnDelete`, so a change of its pod template only affects later pods. Its PVC
//! template is immutable, so `recreate` updates that.

use std::collections::BTreeMap;
use std::fmt::Debug;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim, Pod, Secret};
use kube::api::{ObjectMeta, Patch, PatchParams};
use kube::core::NamespaceResourceScope;
use kube::{Api, Client, Resource};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::api::times::AnyTime;
use crate::api::v1alpha1::CommonMetadata;
use crate::cluster::children::Children;
use crate::cluster::desired::Cluster;
use crate::cluster::secure::OwnSecret;
use crate::objects::{briefly, reason};

/// Messages about the patches that have not succeeded.
#[derive(Default)]
pub(crate) struct Unlabelled {
    /// The first refusal, as by an admission policy. The cluster is as healthy as before.
    pub(crate) refusal: Option<String>,
    pub(crate) failures: Vec<String>,
}

/// Patches the objects whose entries differ. `secrets` are those that the operator owns.
pub(crate) async fn relabel(
    client: &Client,
    cluster: &Cluster,
    children: &Children,
    secrets: &[OwnSecret],
) -> Unlabelled {
    let common = &cluster.spec.common_metadata;
    let mut patcher = Patcher {
        client,
        cluster,
        common,
        fields: "commonMetadata",
        unlabelled: Unlabelled::default(),
    };
    let of_pods = &cluster.spec.pods.pod_template;
    if let Some(set) = &children.set {
        let mut patch = common.patch(&set.metadata).map(|it| json!({"metadata": it}));
        let template = set.spec.template.metadata.as_ref();
        if let Some(metadata) = template.and_then(|found| common.pod_patch(found, of_pods)) {
            patch.get_or_insert_default()["spec"] = json!({"template": {"metadata": metadata}});
        }
        patcher.send::<StatefulSet>(&set.metadata, patch).await;
    }
    for Pod { metadata, .. } in &children.pods {
        let patch = common.pod_patch(metadata, of_pods).map(|it| json!({"metadata": it}));
        patcher.send::<Pod>(metadata, patch).await;
    }
    patcher.update::<PersistentVolumeClaim>(&children.own_claims).await;
    patcher.update_secrets(secrets).await;
    for map in children.seed.iter().chain(&children.recovery) {
        patcher.update::<ConfigMap>(std::slice::from_ref(&map.metadata)).await;
    }
    patcher.unlabelled
}

struct Patcher<'a> {
    client: &'a Client,
    cluster: &'a Cluster,
    common: &'a CommonMetadata,
    /// Names the source of the entries in a message.
    fields: &'static str,
    unlabelled: Unlabelled,
}

impl Patcher<'_> {
    /// Each user has a Secret, so one reconcile may not have time to patch them all. The poller notices the patched
    /// Secrets, and triggers another reconcile, which continues with the rest.
    async fn update_secrets(&mut self, secrets: &[OwnSecret]) {
        let mut updates = Vec::new();
        for OwnSecret { metadata, of_user } in secrets {
            let Some(patch) = self.common.secret_patch(metadata, of_user) else { continue };
            let fields =
                if of_user.is_empty() { self.fields } else { "commonMetadata or secretMetadata" };
            let mut patcher = Self { fields, unlabelled: Unlabelled::default(), ..*self };
            updates.push(async move {
                patcher.send::<Secret>(metadata, Some(json!({"metadata": patch}))).await;
                (&metadata.name, patcher.unlabelled)
            });
        }
        for Unlabelled { refusal, failures } in
            BTreeMap::from_iter(briefly(updates).await).into_values()
        {
            self.unlabelled.refusal = self.unlabelled.refusal.take().or(refusal);
            self.unlabelled.failures.extend(failures);
        }
    }

    async fn update<K>(&mut self, children: &[ObjectMeta])
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
        K: Clone + Debug + DeserializeOwned,
    {
        for found in children {
            let patch = self.common.patch(found).map(|it| json!({"metadata": it}));
            self.send::<K>(found, patch).await;
        }
    }

    async fn send<K>(&mut self, found: &ObjectMeta, patch: Option<Value>)
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
        K: Clone + Debug + DeserializeOwned,
    {
        let Some(mut patch) = patch.filter(|_| found.deletion_timestamp.is_none()) else { return };
        // The patch relies on the recorded keys, so it applies only to the version that was read.
        patch["metadata"]["resourceVersion"] = json!(found.resource_version);
        let api: Api<AnyTime<K>> = Api::namespaced(self.client.clone(), &self.cluster.namespace);
        let name = found.name.as_deref().unwrap_or_default();
        let Err(error) = api.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await
        else {
            return;
        };
        let words = format!("{} {name} lacks {}: {}", K::kind(&()), self.fields, reason(&error));
        match error {
            // The change of the object starts another reconcile.
            kube::Error::Api(status) if [404, 409].contains(&status.code) => {}
            kube::Error::Api(status) if [400, 403, 422].contains(&status.code) => {
                self.unlabelled.refusal.get_or_insert(words);
            }
            _ => self.unlabelled.failures.push(words),
        }
    }
}
