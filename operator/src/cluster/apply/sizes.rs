//! Brings the requests of the PVCs to the size that [`sizing`](crate::cluster::sizing) has chosen.
//!
//! A volume never shrinks, but Kubernetes lets a request come down again while no volume has met it. That corrects a
//! size that was mistyped. An autoresizer raises requests too, and needs its space. So the operator notes each request
//! that it makes on the PVC, and lowers only that request.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;

use crate::api::keys::{CLUSTER_UID_LABEL, MEMBER_ANNOTATION, REQUESTED_BYTES};
use crate::cluster::children::{Children, capacity_bytes, is_unbound, requested_bytes};
use crate::cluster::decide::replacement::new_claim_remedy;
use crate::cluster::desired::Cluster;
use crate::objects::reason;
use crate::values::{bytes, quantity};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    Raise,
    Lower { from_bytes: u64 },
}

impl Change {
    pub(crate) fn of(cluster: &Cluster, claim: &PersistentVolumeClaim) -> Option<Self> {
        if claim.labels().get(CLUSTER_UID_LABEL) != Some(&cluster.uid) {
            return None;
        }
        let requested = requested_bytes(claim)?;
        if requested < cluster.sizes.storage_bytes {
            return Some(Self::Raise);
        }
        let is_own = claim.annotations().get(REQUESTED_BYTES) == Some(&requested.to_string());
        let is_unmet = capacity_bytes(claim)? < requested;
        let is_corrected = cluster.sizes.storage_bytes < requested && !cluster.desired.is_refused;
        (is_own && is_unmet && is_corrected).then_some(Self::Lower { from_bytes: requested })
    }

    fn refusal(
        self,
        cluster: &Cluster,
        children: &Children,
        claim: &PersistentVolumeClaim,
        reason: &str,
    ) -> String {
        let problem = match self {
            Self::Raise
                if bytes(&cluster.spec.storage.size) < Some(cluster.sizes.storage_bytes) =>
            {
                format!("was not expanded to {}", cluster.size_text(cluster.sizes.storage_bytes).0)
            }
            Self::Raise => "is below storage.size and was not expanded".to_owned(),
            Self::Lower { from_bytes } => {
                format!("still requests {}, which Kubernetes did not lower", quantity(from_bytes))
            }
        };
        let capacity = capacity_bytes(claim).filter(|bytes| *bytes >= cluster.sizes.storage_bytes);
        let rule = match self {
            Self::Raise => Some(
                "an expansion needs `allowVolumeExpansion: true` in the StorageClass; ".to_owned(),
            ),
            // A user who only reverts the mistake meets this rule, and needs no new PVC.
            Self::Lower { .. } => capacity.map(quantity).map(|capacity| {
                format!("since Kubernetes 1.32, a storage.size above {capacity} is accepted; ")
            }),
        };
        let member = claim.annotations().get(MEMBER_ANNOTATION).map_or("ID", String::as_str);
        let class = cluster.spec.storage.storage_class_name.as_ref();
        let remedy = new_claim_remedy(cluster, member, children.is_class_untried(class));
        format!(
            "{} {problem} ({reason}); {}to give its member a new PVC, {remedy}",
            claim.name_any(),
            rule.unwrap_or_default()
        )
    }
}

/// The changes that the API server has refused, in words. The cluster is as healthy as before.
#[derive(Default)]
pub(super) struct Refusals {
    pub(super) first: Option<String>,
    /// The first refusal to expand a volume. A PVC that still waits for its volume accepts no change, but needs none yet.
    pub(super) expansion: Option<String>,
}

/// Changes the requests that differ from the chosen size. Errors other than refusals go into `failures`.
pub(super) async fn resize(
    client: &Client,
    cluster: &Cluster,
    children: &Children,
    failures: &mut Vec<String>,
) -> Refusals {
    let claims: Api<PersistentVolumeClaim> = Api::namespaced(client.clone(), &cluster.namespace);
    let mut refusals = Refusals::default();
    for claim in &children.claims {
        let Some(change) = Change::of(cluster, claim) else { continue };
        // An autoresizer may have raised the request since it was read, so the patch applies only to that version.
        let annotations = json!({REQUESTED_BYTES: cluster.sizes.storage_bytes.to_string()});
        let metadata =
            json!({"resourceVersion": claim.resource_version(), "annotations": annotations});
        let size = cluster.size_text(cluster.sizes.storage_bytes);
        let spec = json!({"resources": {"requests": {"storage": size}}});
        let patch = Patch::Merge(json!({"metadata": metadata, "spec": spec}));
        match claims.patch(&claim.name_any(), &PatchParams::default(), &patch).await {
            Ok(_) => {}
            // The change of the PVC starts another reconcile.
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            Err(kube::Error::Api(status)) if [403, 422].contains(&status.code) => {
                let refusal = change.refusal(cluster, children, claim, &status.message);
                if change == Change::Raise && !is_unbound(claim) {
                    refusals.expansion.get_or_insert_with(|| refusal.clone());
                }
                refusals.first.get_or_insert(refusal);
            }
            Err(error) => failures.push(format!("PVC {}: {}", claim.name_any(), reason(&error))),
        }
    }
    refusals
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::manifests::tests::object;
    use crate::cluster::prepare::validate::{Limits, validate};

    #[test]
    fn only_an_own_unmet_request_is_lowered() {
        const MISTYPED: u64 = 20 << 40;
        let lower = Some(Change::Lower { from_bytes: MISTYPED });
        for (size, requested, capacity, noted, expected) in [
            ("20Gi", "10Gi", "10Gi", None, Some(Change::Raise)),
            ("20Gi", "20Ti", "10Gi", Some(MISTYPED), lower),
            ("20Gi", "20Ti", "20Ti", Some(MISTYPED), None),
            ("20Gi", "30Gi", "20Gi", Some(20 << 30), None),
            ("20Gi", "30Gi", "20Gi", None, None),
            ("20GB", "20Ti", "10Gi", Some(MISTYPED), None),
        ] {
            let mut object = object();
            object.spec.storage.size.0 = size.to_owned();
            let claim = json!({
                "metadata": {"labels": {CLUSTER_UID_LABEL: ""}},
                "spec": {"resources": {"requests": {"storage": requested}}},
                "status": {"capacity": {"storage": capacity}},
            });
            let mut claim: PersistentVolumeClaim = serde_json::from_value(claim).unwrap();
            claim
                .annotations_mut()
                .extend(noted.map(|bytes| (REQUESTED_BYTES.to_owned(), bytes.to_string())));
            let found = Change::of(&validate(&object, Limits::default()), &claim);
            assert_eq!(found, expected, "{size} {requested} {capacity} {noted:?}");
        }
    }
}
