//! Tells whether a StatefulSet has an outdated template for PVCs, and builds the StatefulSet that replaces it.

use k8s_openapi::api::apps::v1::StatefulSet;
use kube::ResourceExt as _;
use kube::api::ObjectMeta;
use serde_json::json;

use super::claims::generation_of_set;
use crate::api::keys::{CLUSTER_UID_LABEL, PURPOSE, PURPOSE_CLASS};
use crate::cluster::children::{Children, class_of, requested_bytes};
use crate::cluster::desired::Cluster;
use crate::cluster::inventory::template_name;
use crate::cluster::manifests;
use crate::values::hash;

fn purpose(cluster: &Cluster) -> String {
    let common = &cluster.spec.common_metadata;
    let purpose = format!("{} {}", cluster.sizes.storage_bytes, cluster.uid);
    if common.is_empty() { purpose } else { format!("{purpose} {}", hash(&json!(common))) }
}

/// Returns whether the next PVC would get an outdated size, class, owner or `commonMetadata`.
pub(crate) fn is_outdated(cluster: &Cluster, children: &Children) -> bool {
    let Some((set, claim)) = children.set.as_ref().zip(children.claim_template()) else {
        return false;
    };
    let is_matching = requested_bytes(claim) == Some(cluster.sizes.storage_bytes)
        && claim.labels().get(CLUSTER_UID_LABEL) == Some(&cluster.uid)
        && cluster.spec.common_metadata.patch(&claim.metadata).is_none();
    let is_stale = !is_matching && set.annotations().get(PURPOSE) != Some(&purpose(cluster));
    is_stale || has_other_class(cluster, set)
}

/// Returns whether the next PVC would get another StorageClass than the spec names.
///
/// The class has a record of its own, because the operator of 0.7 would recreate a StatefulSet whose [`purpose`] has
/// another form.
pub(crate) fn has_other_class(cluster: &Cluster, set: &StatefulSet) -> bool {
    let desired = cluster.spec.storage.storage_class_name.as_ref();
    let mut templates = set.spec.volume_claim_templates.iter().flatten();
    templates.any(|template| class_of(template) != desired)
        && set.annotations().get(PURPOSE_CLASS) != Some(&json!(desired).to_string())
}

/// Returns the StatefulSet that replaces `old`. It differs only in its owner and its template for PVCs.
pub(crate) fn successor(cluster: &Cluster, old: &StatefulSet) -> StatefulSet {
    let ObjectMeta { labels, annotations, .. } = old.metadata.clone();
    let metadata = ObjectMeta { labels, annotations, ..cluster.metadata(&cluster.name) };
    let mut new = StatefulSet { metadata, spec: old.spec.clone(), status: None };
    let template = template_name(generation_of_set(old));
    let claim = manifests::claim(cluster, &template, cluster.sizes.storage_bytes);
    new.spec.volume_claim_templates = Some(vec![cluster.spec.common_metadata.added_to(&claim)]);
    new.annotations_mut().insert(PURPOSE.to_owned(), purpose(cluster));
    if has_other_class(cluster, old) {
        let class = json!(cluster.spec.storage.storage_class_name).to_string();
        new.annotations_mut().insert(PURPOSE_CLASS.to_owned(), class);
    }
    new
}
