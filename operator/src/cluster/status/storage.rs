//! Describes the PVCs that differ from `spec.storage` in a way that only a new PVC can mend.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt as _;

use crate::api::keys::{MEMBER_ANNOTATION, PURPOSE_CLASS};
use crate::api::v1alpha1::Bootstrap;
use crate::cluster::children::{Children, class_of, is_unbound, ordinal_of, requested_bytes};
use crate::cluster::decide::replacement::new_claim_remedy;
use crate::cluster::desired::Cluster;
use crate::cluster::manifests::successor::is_outdated;

/// The condition `OldStorageClass`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum OldClass {
    /// Another PVC has a volume of the new class, so the members can move.
    Changed(String),
    /// No PVC has a volume of the new class, whose name may be mistyped.
    Untried(String),
}

impl OldClass {
    pub(super) fn reason_and_message(&self) -> (&'static str, String) {
        match self {
            Self::Changed(message) => ("ClassChanged", message.clone()),
            Self::Untried(message) => ("ClassUntried", message.clone()),
        }
    }
}

/// Lists the members whose PVCs lack the class that the spec names.
///
/// Kubernetes gives each PVC the default class of its time. So if the spec names no class, every class is right.
pub(super) fn old_class(cluster: &Cluster, children: &Children) -> Option<OldClass> {
    let desired = cluster.spec.storage.storage_class_name.as_ref()?;
    let old = present_claims(children).filter(|claim| class_of(claim) != Some(desired));
    let members = Vec::from_iter(old.filter_map(|claim| {
        let id = claim.annotations().get(MEMBER_ANNOTATION)?;
        Some((cluster.pod_name(ordinal_of(&claim.name_any())?), id))
    }));
    let (first, id) = members.first()?;
    let pods = Vec::from_iter(members.iter().map(|(pod, _)| pod.as_str())).join(", ");
    if children.is_class_untried(Some(desired)) {
        return Some(OldClass::Untried(format!(
            "the StorageClass {desired:?} may be mistyped, because no PVC of this cluster has a volume of that class; \
             before you replace any of {pods}, add a member by raising `replicas`, which may need a spare node, \
             and wait for Ready"
        )));
    }
    Some(OldClass::Changed(format!(
        "the PVCs of {pods} do not have the StorageClass {desired}; to move {first}, which deletes its PVC, {}, and wait \
         until that request is complete before the next member",
        new_claim_remedy(cluster, id, false)
    )))
}

/// Names the command that replaces the PVCs which a wrong class or size has kept from ever getting a volume.
///
/// Such a PVC has no data, but its spec is immutable. The operator leaves its deletion to a user, because a volume may
/// bind to it at any moment.
pub(super) fn unbound_claims(cluster: &Cluster, children: &Children) -> Option<String> {
    // The next PVC would have the same fault.
    if cluster.desired.is_refused || is_outdated(cluster, children) {
        return None;
    }
    let is_wrong = |claim: &&PersistentVolumeClaim| {
        is_unbound(claim) && has_former_settings(claim, cluster, children)
    };
    let claims = Vec::from_iter(present_claims(children).filter(is_wrong));
    let names = Vec::from_iter(claims.iter().map(|claim| claim.name_any()));
    if names.is_empty() {
        return None;
    }
    // Kubernetes creates a PVC with its pod. Before the StatefulSet exists, the operator creates one with the restore Job.
    let users: Vec<String> = match children.set {
        Some(_) => {
            let ordinals = names.iter().filter_map(|name| ordinal_of(name));
            ordinals.map(|ordinal| format!("pod/{}", cluster.pod_name(ordinal))).collect()
        }
        None if cluster.spec.bootstrap == Bootstrap::default() => return None,
        None => vec![format!("job/{}", cluster.restore_name())],
    };
    // The objects return at once under the same names, and kubectl may then wait for their deletion for ever.
    Some(format!(
        "some PVCs have a former class or size, and have never had a volume; replace them by `kubectl -n {} delete pvc/{} {} \
         --wait=false`",
        cluster.namespace,
        names.join(" pvc/"),
        users.join(" ")
    ))
}

fn has_former_settings(
    claim: &PersistentVolumeClaim,
    cluster: &Cluster,
    children: &Children,
) -> bool {
    let set = children.set.as_ref();
    // A webhook may round the size of a PVC from the present template. Its successor would be no different.
    let is_from_earlier_set =
        set.is_none_or(|set| claim.creation_timestamp() < set.creation_timestamp());
    let has_former_size =
        is_from_earlier_set && requested_bytes(claim) != Some(cluster.sizes.storage_bytes);
    let has_former_class = match &cluster.spec.storage.storage_class_name {
        Some(desired) => class_of(claim) != Some(desired),
        // The default class is unknown. But a user has removed the field, and this PVC is from before that.
        None => {
            is_from_earlier_set
                && set.is_some_and(|set| set.annotations().contains_key(PURPOSE_CLASS))
        }
    };
    has_former_size || has_former_class
}

/// Returns the cluster's own PVCs that are not being deleted.
fn present_claims(children: &Children) -> impl Iterator<Item = &PersistentVolumeClaim> {
    let is_own = |claim: &&PersistentVolumeClaim| {
        let mut volumes = children.inventory.volumes.iter();
        volumes.any(|volume| {
            volume.name == claim.name_any() && volume.is_own && !volume.is_terminating
        })
    };
    children.claims.iter().filter(is_own)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;
    use crate::api::v1alpha1::QuorateCluster;
    use crate::cluster::manifests::successor::successor;
    use crate::cluster::manifests::tests::object;
    use crate::cluster::manifests::{claim, stateful_set};
    use crate::cluster::observed::UnboundClaims;
    use crate::cluster::prepare::validate::{Limits, validate};

    fn with_class(class: Option<&str>) -> (QuorateCluster, Cluster) {
        let mut object = object();
        object.metadata.namespace = Some("shop".to_owned());
        object.spec.storage.storage_class_name = class.map(str::to_owned);
        let cluster = validate(&object, Limits::default());
        (object, cluster)
    }

    /// Returns the objects of a cluster that began with the class `slow`. Only the first `bound` PVCs have a member.
    fn children(bound: u32) -> Children {
        let (object, cluster) = with_class(Some("slow"));
        let claim = |ordinal| {
            let mut claim =
                json!(claim(&cluster, &cluster.claim_name(ordinal), cluster.sizes.storage_bytes));
            claim["metadata"]["uid"] = json!("claim");
            if ordinal < bound {
                claim["metadata"]["annotations"] =
                    json!({MEMBER_ANNOTATION: format!("a{ordinal}")});
                claim["spec"]["volumeName"] = json!("volume");
            }
            from_value(claim).unwrap()
        };
        let set = from_value(stateful_set(&cluster, 3, 0)).unwrap();
        let mut children =
            Children { set, claims: (0..3).map(claim).collect(), ..Children::default() };
        children.keep_own(&object);
        children
    }

    #[test]
    fn only_a_named_class_lists_members() {
        let listed = |class| old_class(&with_class(class).1, &children(2));
        assert_eq!([listed(Some("slow")), listed(None)], [None, None]);
    }

    #[test]
    fn replacement_is_advised_only_once_the_class_has_a_volume() {
        let (_, cluster) = with_class(Some("fast"));
        let mut children = children(2);
        for class in ["slow", "fast"] {
            children.claims[2].spec.as_mut().unwrap().storage_class_name = Some(class.to_owned());
            let found = old_class(&cluster, &children);
            let Some(OldClass::Untried(message)) = found else { panic!("{found:?}") };
            assert!(
                message.contains("mistyped") && !message.contains("replace-member"),
                "{message}"
            );
        }
        children.claims[2].spec.as_mut().unwrap().volume_name = Some("static".to_owned());
        let found = old_class(&cluster, &children);
        let Some(OldClass::Changed(message)) = found else { panic!("{found:?}") };
        assert!(
            message.contains("of demo-0, demo-1 do") && message.contains("member=a0`"),
            "{message}"
        );
    }

    #[test]
    fn only_claims_without_a_volume_may_be_deleted() {
        let (_, cluster) = with_class(Some("fast"));
        let mut children = children(1);
        let unbound = [0, 1, 3].map(|bound| self::children(bound).unbound());
        assert_eq!(unbound, [UnboundClaims::All, UnboundClaims::Some, UnboundClaims::None]);
        assert_eq!(unbound_claims(&with_class(Some("slow")).1, &children), None);
        assert_eq!(unbound_claims(&cluster, &children), None, "the template has the former class");
        children.set = children.set.map(|set| successor(&cluster, &set));
        let message = unbound_claims(&cluster, &children).unwrap();
        assert!(
            message.contains("delete pvc/data-demo-1 pvc/data-demo-2 pod/demo-1 pod/demo-2 --"),
            "{message}"
        );
    }
}
