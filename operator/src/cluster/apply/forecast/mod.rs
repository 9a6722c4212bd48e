//! Manages the Job that tests `bootstrap.fromNewest` with a dry run while the cluster runs. [`rules`] decides.

pub(crate) mod rules;
#[cfg(test)]
mod tests;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::jiff::Timestamp;
use kube::api::PostParams;
use kube::{Api, Client, ResourceExt as _};

use self::rules::{Action, Check, Facts, Forecast};
use crate::api::keys::{AFTER_BACKUPS, SECRET_VERSIONS, TEMPLATE_LABEL};
use crate::api::v1alpha1::{FromNewest, QuorateBackupSchedule, QuorateCluster, RECOVERABLE};
use crate::backup::volume::join_archiver;
use crate::backup::{Outcome, backoff, secret_versions};
use crate::cluster::desired::Cluster;
use crate::cluster::observe::attempt::state_of;
use crate::job_state::JobFailure;
use crate::objects::{Find as _, belongs_to, delete_exactly, find_for_cluster, reason};

/// Starts or deletes the Job, and returns the forecast. An error shows in the forecast, and delays no repair.
///
/// A cluster without the setting needs no request to Kubernetes.
pub(crate) async fn keep(
    client: &Client,
    object: &QuorateCluster,
    cluster: &Cluster,
    schedules: &kube::Result<Vec<QuorateBackupSchedule>>,
) -> Forecast {
    let from = object.spec.bootstrap.from_newest.as_ref();
    let status = &object.status_or_default();
    let has_condition = status.conditions.iter().any(|it| it.type_ == RECOVERABLE);
    if from.is_none() && !has_condition {
        return Forecast::default();
    }
    if status.cluster_id.is_none() {
        return Forecast::before_start();
    }
    let kept = async {
        // Observe. If the user has removed the setting, delete its Job.
        let jobs: Api<Job> = Api::namespaced(client.clone(), &cluster.namespace);
        let job = jobs.find(&rules::job_name(cluster)).await?;
        let job = job.filter(|job| belongs_to(job, &cluster.uid));
        let Some(from) = from else {
            if let Some(job) = &job {
                delete_exactly(&jobs, job).await?;
            }
            return Ok(Forecast::default());
        };
        let check = match &job {
            Some(job) => Some(read_check(client, job).await?),
            None => None,
        };
        let schedules = match schedules {
            Ok(schedules) => schedules,
            Err(error) => return Ok(Forecast::interrupted(status, &reason(error))),
        };
        let secrets = match status.forecast.as_ref().is_some_and(rules::has_failed) {
            true => read_secrets(client, object, from).await,
            false => None,
        };
        let key_name = from.encryption.iter().map(|key| key.secret_ref.name.clone()).collect();
        let key_version = secret_versions(client, &cluster.namespace, &key_name).await;
        let key = key_version.hash(&key_name).filter(|_| from.encryption.is_some());

        // Decide, and act.
        let now = Timestamp::now();
        let mut facts = Facts { cluster, object, from, status, schedules, secrets, key, now };
        let (mut forecast, action) = facts.decide(check.as_ref());
        forecast.key_version = key_version;
        match (action, job) {
            (Some(Action::Start), _) => {
                if facts.secrets.is_none() {
                    facts.secrets = read_secrets(client, object, from).await;
                }
                let mut job = facts.job();
                let spec = job.spec.get_or_insert_default();
                join_archiver(client, &cluster.namespace, &from.target, spec).await?;
                let job = object.spec.common_metadata.added_to(&job);
                jobs.create(&PostParams::default(), &job).await?;
            }
            (Some(Action::Delete), Some(job)) => delete_exactly(&jobs, &job).await?,
            _ => {}
        }
        Ok(forecast)
    };
    Box::pin(kept).await.unwrap_or_else(|error| Forecast::interrupted(status, &reason(&error)))
}

async fn read_check(client: &Client, job: &Job) -> kube::Result<Check> {
    let annotation = |key| job.annotations().get(key).cloned().unwrap_or_default();
    let mut outcome = Outcome::of(client, job).await?;
    // An obstacle would end `Recoverable`, but an autoscaler may still add a node.
    outcome.is_stuck &= !outcome.state.awaits_new_node();
    // A lost pod says nothing about the backups, and Kubernetes does not replace that pod. Without its settings the check
    // counts as outdated, so the rules replace its Job and record no result. That is safe, because a check only reads.
    let is_lost = outcome.end.and(outcome.state.failure) == Some(JobFailure::Disruption);
    Ok(Check {
        settings: if is_lost { String::new() } else { annotation(TEMPLATE_LABEL) },
        backups: annotation(AFTER_BACKUPS),
        secrets: job.annotations().get(SECRET_VERSIONS).cloned(),
        started: job.creation_timestamp(),
        state: state_of(job, outcome),
    })
}

pub(super) async fn read_schedules(
    client: &Client,
    cluster: &Cluster,
) -> kube::Result<Vec<QuorateBackupSchedule>> {
    let api: Api<QuorateBackupSchedule> = Api::namespaced(client.clone(), &cluster.namespace);
    let mut schedules = find_for_cluster(&api, &cluster.name).await?.items;
    schedules.retain(|schedule| schedule.spec.cluster_ref.name == cluster.name);
    Ok(schedules)
}

/// Returns a hash of the versions of a check's Secrets, if all are known.
async fn read_secrets(
    client: &Client,
    object: &QuorateCluster,
    from: &FromNewest,
) -> Option<String> {
    let names = backoff::secrets_of(object, from.store());
    secret_versions(client, &object.namespace().unwrap_or_default(), &names).await.hash(&names)
}
