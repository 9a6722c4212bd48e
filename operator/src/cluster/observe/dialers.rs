//! Finds the members, backup Jobs and archivers that would be cut off if the next roll dropped a scheme.

use k8s_openapi::api::batch::v1::{CronJob, Job, JobSpec};
use k8s_openapi::api::core::v1::{Pod, PodSpec};
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt as _};

use crate::api::keys::ARCHIVER_LABEL;
use crate::api::v1alpha1::QuorateBackupSchedule;
use crate::backup::job;
use crate::cluster::desired::Cluster;
use crate::cluster::observed::Observed;
use crate::cluster::secure::names::Names;
use crate::cluster::secure::settings::Switches;
use crate::job_state::end_of;
use crate::member_client::Members;
use crate::objects::Find as _;

/// Names the first member, Job or archiver that may still dial the scheme that the next roll drops.
pub(crate) async fn unmoved(
    client: &Client,
    cluster: &Cluster,
    switches: Switches,
    members: &Members,
    observed: &Observed,
) -> kube::Result<Option<String>> {
    if switches.peer.waits_for_dialers() {
        // A member learns the new peer URLs from its peers. If they dropped the old scheme before the member has
        // applied those URLs, it could never reach them again.
        for member in &observed.members {
            let Some(ordinal) = member.ordinal else {
                return Ok(Some(format!("the member {} without a pod", member.id)));
            };
            let list = match observed.report(member).and(members.get(&ordinal)) {
                Some(Ok(client)) => client.members(false).await.ok(),
                _ => None,
            };
            let desired = |listed| if switches.peer.dials_tls() { listed } else { 0 };
            if list.is_none_or(|list| list.https().len() != desired(list.members.len())) {
                return Ok(Some(format!("the member list of {}", cluster.pod_name(ordinal))));
            }
        }
    }
    if !switches.client.waits_for_dialers() {
        return Ok(None);
    }
    let dropped = match switches.client.dials_tls() {
        true => job::plain_endpoint(&cluster.name),
        false => Names::new(cluster).endpoint(),
    };
    backup_dialing(client, &cluster.namespace, &dropped).await
}

/// Names an unfinished Job, a CronJob or an archiver that saves from `endpoint`.
async fn backup_dialing(
    client: &Client,
    namespace: &str,
    endpoint: &str,
) -> kube::Result<Option<String>> {
    let pod_dials =
        |pod: &Option<PodSpec>| pod.as_ref().and_then(job::endpoint).as_deref() == Some(endpoint);
    let dials =
        |job: &Option<JobSpec>| job.as_ref().is_some_and(|job| pod_dials(&job.template.spec));
    let schedules: Api<QuorateBackupSchedule> = Api::namespaced(client.clone(), namespace);
    let cron_jobs: Api<CronJob> = Api::namespaced(client.clone(), namespace);
    for schedule in schedules.find_all_metadata(&ListParams::default()).await? {
        let found = cron_jobs.find(&schedule.name_any()).await?;
        if found.is_some_and(|found| dials(&found.spec.job_template.spec)) {
            return Ok(Some(format!("the CronJob {}", schedule.name_any())));
        }
    }
    let pods: Api<Pod> = Api::namespaced(client.clone(), namespace);
    let archivers = ListParams::default().labels(ARCHIVER_LABEL).fields("status.phase=Running");
    for pod in pods.find_all(&archivers).await? {
        if pod.metadata.deletion_timestamp.is_none() && pod_dials(&pod.spec) {
            return Ok(Some(format!("the archiver {}", pod.name_any())));
        }
    }
    let jobs: Api<Job> = Api::namespaced(client.clone(), namespace);
    let mut jobs = jobs.find_all(&ListParams::default()).await?.into_iter();
    let running = jobs.find(|job| end_of(job).is_none() && dials(&job.spec));
    Ok(running.map(|job| format!("the Job {}", job.name_any())))
}
