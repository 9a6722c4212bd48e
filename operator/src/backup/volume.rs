//! Lets Jobs share a target PVC with an archiver.
//!
//! An archiver keeps a ReadWriteOnce volume attached to its node, so a Job on another node would never start. All pods
//! on that volume therefore get one label, and an affinity to that label. Kubernetes places the first of them freely.

use k8s_openapi::api::batch::v1::JobSpec;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, PodAffinityTerm};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::api::ListParams;
use kube::{Api, Client};
use serde_json::json;

use super::job;
use crate::api::backup::Target;
use crate::api::keys::{ARCHIVER_LABEL, VOLUME_LABEL};
use crate::values::{hash, is_object_name};

/// The pods that can use a target at the same time.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    Any,
    OneNode,
    OnePod,
}

pub(super) async fn access(
    client: &Client,
    namespace: &str,
    target: &Target,
) -> kube::Result<Access> {
    let Some(claim) = target.volume_claim.as_ref().filter(|it| is_object_name(&it.name)) else {
        return Ok(Access::Any);
    };
    let claims: Api<PersistentVolumeClaim> = Api::namespaced(client.clone(), namespace);
    let modes = claims.get_opt(&claim.name).await?.and_then(|claim| claim.spec?.access_modes);
    let has = |mode: &str| modes.iter().flatten().any(|found| found == mode);
    Ok(match (has("ReadWriteMany"), has("ReadWriteOncePod")) {
        (true, _) => Access::Any,
        (_, true) => Access::OnePod,
        _ => Access::OneNode,
    })
}

fn label(target: &Target) -> Option<String> {
    Some(hash(&json!(target.volume_claim.as_ref()?.name)))
}

/// Sends a Job to the node of the archiver that holds its target. Without such an archiver, the Job stays as it is.
pub(crate) async fn join_archiver(
    client: &Client,
    namespace: &str,
    target: &Target,
    job: &mut JobSpec,
) -> kube::Result<()> {
    let Some(label) = label(target) else { return Ok(()) };
    let archivers =
        ListParams::default().labels(&format!("{ARCHIVER_LABEL},{VOLUME_LABEL}={label}"));
    let pods: Api<Pod> = Api::namespaced(client.clone(), namespace);
    if !pods.list_metadata(&archivers).await?.items.is_empty() {
        share(job, target);
    }
    Ok(())
}

/// Keeps a pod on the node of the other pods that share the target's PVC. A second call changes nothing.
pub(super) fn share(job: &mut JobSpec, target: &Target) {
    let Some(label) = label(target) else { return };
    let labels = job.template.metadata.get_or_insert_default().labels.get_or_insert_default();
    if labels.insert(VOLUME_LABEL.to_owned(), label.clone()).is_some() {
        return;
    }
    let match_labels = Some([(VOLUME_LABEL.to_owned(), label)].into());
    let term = PodAffinityTerm {
        label_selector: Some(LabelSelector { match_labels, match_expressions: None }),
        topology_key: "kubernetes.io/hostname".to_owned(),
        ..Default::default()
    };
    let affinity =
        job::pod_of(job).affinity.get_or_insert_default().pod_affinity.get_or_insert_default();
    affinity.required_during_scheduling_ignored_during_execution.get_or_insert_default().push(term);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sharing_pod_satisfies_its_own_affinity() {
        let shared = |target| {
            let (mut job, target) = (JobSpec::default(), serde_json::from_value(target).unwrap());
            share(&mut job, &target);
            share(&mut job, &target);
            job
        };
        assert_eq!(shared(json!({"s3": {"bucket": "b"}})), JobSpec::default());
        let pod = json!(shared(json!({"volumeClaim": {"name": "backups"}})).template);
        let term = json!({"labelSelector": {"matchLabels": pod["metadata"]["labels"]}, "topologyKey": "kubernetes.io/hostname"});
        assert_eq!(
            pod["spec"]["affinity"]["podAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"],
            json!([term])
        );
    }
}
