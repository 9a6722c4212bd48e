//! Reads the generation and the role of each PVC from its name and labels, and builds the patches that change them.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::ResourceExt as _;
use serde_json::{Value, json};

use crate::api::keys::{
    CLUSTER_UID_LABEL, FAILED_RESTORES, FORMER_CLUSTER, LAST_ENTRY, MEMBER_ANNOTATION,
    MIN_REVISION, REPLACED_BY, RESTORE, STAGED,
};
use crate::api::v1alpha1::{ClientAuth, RestoreRequest};
use crate::cluster::desired::{Cluster, Ports, Schemes};
use crate::cluster::inventory::{
    FORMER_UID, Generation, Job, LastEntry, Origin, Role, Volume, generation_of, template_name,
};
use crate::cluster::manifests;
use crate::cluster::observed::{Id, Ordinal};
use crate::values::hash;

/// The maximum number of failed requests that a PVC records.
const FAILURES_MAX: usize = 100;

pub(crate) fn name(generation: Generation, pod: &str) -> String {
    format!("{}-{pod}", template_name(generation))
}

/// Reverses [`name`]. A user's clone of a PVC may have the same labels, but has another name.
pub(crate) fn place(cluster: &str, claim: &str) -> Option<(Generation, Ordinal)> {
    let generation = generation_of(claim.split_once('-')?.0)?;
    let ordinal = claim.rsplit_once('-')?.1.parse().ok()?;
    (name(generation, &format!("{cluster}-{ordinal}")) == claim).then_some((generation, ordinal))
}

pub(crate) fn generation_of_set(set: &StatefulSet) -> Generation {
    let mut templates = set.spec.volume_claim_templates.iter().flatten();
    templates.find_map(|template| generation_of(&template.name_any())).unwrap_or(0)
}

/// Returns the generation of a member's pod. The pod of a Job has none.
pub(crate) fn generation_of_pod(pod: &Pod) -> Option<Generation> {
    pod.spec.as_ref()?.volumes.iter().flatten().find_map(|volume| {
        let generation = generation_of(&volume.name)?;
        let claim = &volume.persistent_volume_claim.as_ref()?.claim_name;
        (*claim == name(generation, &pod.name_any())).then_some(generation)
    })
}

/// Reads a PVC of the cluster with this name and UID.
pub(crate) fn volume(claim: &PersistentVolumeClaim, cluster: &str, uid: &str) -> Option<Volume> {
    let (generation, ordinal) = place(cluster, &claim.name_any())?;
    let annotation = |key| claim.annotations().get(key);
    let made_by = claim.labels().get(CLUSTER_UID_LABEL);
    let has_served = annotation(MEMBER_ANNOTATION).is_some();
    let role = match made_by.and_then(|it| it.strip_prefix(FORMER_UID)?.parse().ok()) {
        Some(id) => Role::Former(id),
        // The operator deletes staged PVCs. So ignore the label on a PVC that has served, where it must be a mistake.
        None if claim.labels().contains_key(STAGED) && !has_served => Role::Staged,
        None => Role::Live,
    };
    let origin = annotation(RESTORE).map(|text| Origin {
        request: text.clone(),
        replaces: RestoreRequest::parse(text).ok().and_then(|it| it.replaces.parse().ok()),
        min_revision: annotation(MIN_REVISION).and_then(|it| it.parse().ok()).unwrap_or(0),
    });
    let failed = annotation(FAILED_RESTORES).into_iter().flat_map(|it| it.split_whitespace());
    Some(Volume {
        name: claim.name_any(),
        uid: claim.uid()?,
        version: claim.resource_version().unwrap_or_default(),
        generation,
        ordinal,
        role,
        is_own: made_by.is_none_or(|made_by| made_by == uid),
        is_terminating: claim.metadata.deletion_timestamp.is_some(),
        has_served,
        origin,
        replaced_by: annotation(REPLACED_BY).cloned(),
        last_entry: annotation(LAST_ENTRY).and_then(|text| LastEntry::parse(text)),
        failed_requests: failed.map(str::to_owned).collect(),
    })
}

/// Returns the PVC that a restore fills. It is deleted with the cluster, as long as it is staged.
pub(crate) fn staged(
    cluster: &Cluster,
    generation: Generation,
    request: &str,
    min_revision: i64,
) -> PersistentVolumeClaim {
    let mut claim = manifests::claim(
        cluster,
        &name(generation, &cluster.pod_name(0)),
        cluster.sizes.restore_bytes,
    );
    claim.metadata.owner_references = cluster.metadata("").owner_references;
    claim.labels_mut().insert(STAGED.to_owned(), "true".to_owned());
    claim.annotations_mut().insert(RESTORE.to_owned(), request.to_owned());
    claim.annotations_mut().insert(MIN_REVISION.to_owned(), min_revision.to_string());
    claim
}

/// Returns the metadata of a committed PVC. Without a StatefulSet, only the PVC records the TLS settings.
///
/// Without auth, a client without a certificate would have full access. So such clients wait until the operator has
/// turned auth on, unless the Job that filled this very PVC has found auth on. No member has run on the PVC since.
pub(crate) fn committed(cluster: &Cluster, volume: &Volume, job: Option<&Job>) -> Value {
    let has_auth = job.is_some_and(|job| job.volume == volume.uid && job.has_auth);
    let is_cert_optional = match cluster.spec.auth.enabled {
        true => {
            has_auth
                && cluster.spec.tls.client_auth == ClientAuth::Optional
                && cluster.ports.client == Schemes::Tls
        }
        false => cluster.ports.is_cert_optional,
    };
    let ports = Ports { is_cert_optional, ..cluster.ports }.labels();
    let annotations: Value = ports.into_iter().collect();
    json!({"labels": {STAGED: null}, "annotations": annotations, "ownerReferences": null})
}

pub(crate) fn revoked(cluster: &Cluster) -> Value {
    json!({"labels": {STAGED: "true"}, "ownerReferences": [cluster.owner()]})
}

/// Returns the metadata of a live PVC after a request has failed.
pub(crate) fn with_failure(volume: &Volume, request: &str) -> Value {
    let mut failed = volume.failed_requests.clone();
    failed.push(hash(&request.into()));
    let latest = &failed[failed.len().saturating_sub(FAILURES_MAX)..];
    json!({"annotations": {FAILED_RESTORES: latest.join(" ")}})
}

/// Returns the metadata of a former PVC. Without an owner, it also outlives a cluster with `onDelete: Delete`.
pub(crate) fn set_aside(cluster: Id, request: Option<&String>) -> Value {
    json!({
        "labels": {CLUSTER_UID_LABEL: format!("{FORMER_UID}{cluster}"), FORMER_CLUSTER: cluster.to_string()},
        "annotations": {REPLACED_BY: request, LAST_ENTRY: null},
        "ownerReferences": null,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::keys::CLIENT_CERT_LABEL;
    use crate::cluster::manifests::tests::object;
    use crate::cluster::prepare::validate::{Limits, validate};

    #[test]
    fn passwords_need_proof_of_auth() {
        let is_optional = |client_auth, filled: &str, has_auth| {
            let mut object = object();
            (object.spec.auth.enabled, object.spec.tls.client_auth) = (true, client_auth);
            let ports = Ports { client: Schemes::Tls, peer: Schemes::Tls, is_cert_optional: true };
            let cluster = validate(&object, Limits::default()).with_ports(ports, true);
            let volume = Volume { uid: "staged".to_owned(), ..Volume::default() };
            let job = Job { has_auth, ..Job::running(String::new(), filled.to_owned()) };
            committed(&cluster, &volume, Some(&job))["annotations"][CLIENT_CERT_LABEL] == "Optional"
        };
        assert!(is_optional(ClientAuth::Optional, "staged", true));
        assert!(!is_optional(ClientAuth::Optional, "staged", false));
        assert!(!is_optional(ClientAuth::Optional, "another PVC", true));
        assert!(!is_optional(ClientAuth::Required, "staged", true));
    }

    #[test]
    fn cloned_claims_belong_to_no_member() {
        let places = ["data-demo-1", "restored12-demo-0"].map(|claim| place("demo", claim));
        assert_eq!(places, [Some((0, 1)), Some((12, 0))]);
        for claim in [
            "saved-data-demo-1",
            "data-demo-1-2",
            "data-demo-01",
            "restored0-demo-0",
            "restored01-demo-0",
            "restored-demo-0",
        ] {
            assert_eq!(place("demo", claim), None, "{claim}");
        }
    }

    #[test]
    fn claim_records_each_failed_request() {
        let mut read = Volume::default();
        for request in ["first", "second"] {
            let mut metadata = with_failure(&read, request);
            (metadata["name"], metadata["uid"]) = (json!("data-demo-0"), json!("u"));
            let claim = serde_json::from_value(json!({"metadata": metadata})).unwrap();
            read = volume(&claim, "demo", "").unwrap();
        }
        let known = ["first", "second", "third"].map(|request| read.knows_failure_of(request));
        assert_eq!(known, [true, true, false]);
    }
}
