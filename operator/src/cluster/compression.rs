//! Refuses an image that cannot open a compressed state store.
//!
//! A member reports with its status whether its store is compressed. The operator notes that on the PVC, so that it also
//! knows of a member that is down, or of a hibernated cluster.
//!
//! A member with the setting can write its first compressed row after the roll to 0.7 has begun. The operator then refuses
//! to go on. If that member has already got the old image, it exits with code 14, and keeps its PVC and its data.

use kube::ResourceExt as _;

use super::children::{Children, ordinal_of};
use super::desired::Cluster;
use super::observed::Ordinal;
use super::state::Observation;
use crate::api::keys::{COMPRESSED_ANNOTATION, TAG_ANNOTATION};
use crate::values::{Version, version};

/// The first version that reads a compressed store.
const COMPRESSION_VERSION: Version = (0, 8);

/// Returns whether the tag names a release that cannot open a compressed store.
pub(crate) fn is_too_old(tag: &str) -> bool {
    version(tag).is_some_and(|version| version < COMPRESSION_VERSION)
}

/// Returns why the cluster cannot change to the tag of its spec, with the steps that allow it.
pub(crate) fn refuse_old_image(
    cluster: &Cluster,
    children: &Children,
    seen: &Observation,
) -> Option<String> {
    let tag = cluster.spec.pods.image.tag.as_deref().filter(|tag| is_too_old(tag))?;
    let noted = children
        .claims
        .iter()
        .filter(|claim| claim.annotations().contains_key(COMPRESSED_ANNOTATION));

    // Users may build the image under numbers of their own, such as 0.1.0. If a member with such a tag has reported a
    // compressed store, those numbers say nothing about the release, and no change of the tag could end a refusal.
    let noted_tags = noted.clone().filter_map(|claim| claim.annotations().get(TAG_ANNOTATION));
    let running =
        seen.stores.compressed.iter().filter_map(|ordinal| seen.observed.pods.get(ordinal));
    if noted_tags.chain(running.filter_map(|pod| pod.tag.as_ref())).any(|ran| is_too_old(ran)) {
        return None;
    }

    let is_silent = |ordinal: &Ordinal| !seen.replies.statuses.contains_key(ordinal);
    let mut compressed = seen.stores.compressed.clone();
    compressed.extend(noted.filter_map(|claim| ordinal_of(&claim.name_any())).filter(is_silent));
    if compressed.is_empty() {
        return None;
    }

    let pods: Vec<String> =
        compressed.into_iter().map(|ordinal| cluster.pod_name(ordinal)).collect();
    Some(format!(
        "image.tag {tag} cannot open the compressed stores of {pods}; set the former tag and `config.compress: false`, \
         wait until the cluster is Ready, run `kubectl quorate ctl -n {namespace} {name} -- defrag --cluster \
         --command-timeout=1h`, and then set the tag {tag} again",
        pods = pods.join(", "),
        namespace = cluster.namespace,
        name = cluster.name,
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cluster::manifests::tests::object;
    use crate::cluster::prepare::validate::{Limits, validate};

    /// `noted` has the PVCs with the annotation, and `responses` whether each responding member is compressed.
    fn refusal(tag: &str, noted: &[Ordinal], responses: &[(Ordinal, bool)]) -> Option<String> {
        refusal_after("0.8.0", tag, noted, responses)
    }

    fn refusal_after(
        former_tag: &str,
        tag: &str,
        noted: &[Ordinal],
        responses: &[(Ordinal, bool)],
    ) -> Option<String> {
        let mut cluster = validate(&object(), Limits::default());
        cluster.spec.pods.image.tag = Some(tag.to_owned());
        let claim = |ordinal: &Ordinal| {
            let annotations = json!({COMPRESSED_ANNOTATION: "true", TAG_ANNOTATION: former_tag});
            let metadata =
                json!({"name": cluster.claim_name(*ordinal), "annotations": annotations});
            serde_json::from_value(json!({"metadata": metadata})).unwrap()
        };
        let children =
            Children { claims: noted.iter().map(claim).collect(), ..Children::default() };
        let mut seen = Observation::default();
        for &(ordinal, is_compressed) in responses {
            seen.replies.statuses.insert(ordinal, Default::default());
            seen.stores.compressed.extend(is_compressed.then_some(ordinal));
        }
        refuse_old_image(&cluster, &children, &seen)
    }

    #[test]
    fn old_image_is_refused_while_any_store_is_compressed() {
        let message = refusal("0.7.0", &[2], &[(0, false), (1, true)]).unwrap();
        assert!(
            message.contains("stores of demo-1, demo-2;") && message.contains("defrag --cluster"),
            "{message}"
        );
        assert!(refusal("0.7.0", &[0], &[]).is_some(), "the cluster is hibernated");
        for tag in ["0.8.0", "1.0", "latest"] {
            assert_eq!(refusal(tag, &[0], &[(1, true)]), None, "{tag}");
        }
    }

    #[test]
    fn own_numbers_of_an_image_that_compresses_are_not_refused() {
        for tag in ["0.1.0", "0.1.1"] {
            assert_eq!(refusal_after("0.1.0", tag, &[0, 1], &[(0, true)]), None, "{tag}");
        }
    }

    #[test]
    fn refusal_ends_as_soon_as_the_members_report_plain_stores() {
        assert_eq!(refusal("0.7.0", &[0, 1], &[(0, false), (1, false)]), None);
    }
}
