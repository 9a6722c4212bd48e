//! Writes the status of a cluster, and the metrics that repeat it.

use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use kube::{Api, ResourceExt as _};
use tracing::instrument;

use super::executor::STEP_TIMEOUT;
use crate::api::v1alpha1::{ClusterStatus, QuorateCluster, RECOVERABLE};
use crate::cache::Pass;
use crate::cluster::decide::STEP_TIME_MAX;
use crate::cluster::desired::Cluster;
use crate::cluster::idle::is_similar_status;
use crate::cluster::sizing::report::STORAGE_LIMITED;
use crate::cluster::state::Subject;
use crate::cluster::status::{self, NEWER_BACKUP};
use crate::metrics;

const STATUS_TIMEOUT: Duration = Duration::from_secs(4);
// Another operator process takes no step for `STEP_TIME_MAX` after a recorded step, so the step must have ended by
// then.
const _: () = assert!(
    STATUS_TIMEOUT.as_secs() + STEP_TIMEOUT.as_secs() < STEP_TIME_MAX.as_secs().unsigned_abs()
);

/// Writes the status with the next step. Returns false if that has failed, so that the step must not be taken.
///
/// Two operator processes may have made the same observation. The write names the resource version of the cluster, so
/// only one of them succeeds and takes the step. The other one sees that step in its next reconcile, and waits.
pub(crate) async fn record(
    pass: &Pass,
    subject: &Subject,
    new: &ClusterStatus,
) -> kube::Result<bool> {
    let Subject { object, cluster, .. } = subject;
    set_metrics(cluster, new);
    // Sizes and lags change with each client write, so a cached reconcile skips such an update. For any other change it
    // attempts the write below, which ends the cached reconcile.
    if pass.is_cached() && is_similar_status(&object.status_or_default(), new) {
        return Ok(true);
    }
    let api = Api::namespaced(pass.context.client.clone(), &cluster.namespace);
    let written = write_status(&api, object, new);
    let is_written = tokio::time::timeout(STATUS_TIMEOUT, written).await.unwrap_or(Ok(false))?;
    if !is_written {
        pass.discard_cache();
    }
    Ok(is_written)
}

/// Reports a failed reconcile in the conditions, unless that reconcile has already written a new phase or step.
///
/// `before` is the cluster as the reconcile has read it.
pub(crate) async fn record_failure(
    api: &Api<QuorateCluster>,
    before: &QuorateCluster,
    reason: &str,
) -> kube::Result<()> {
    // A schedule may have updated the forecast meanwhile, so the write needs the present resource version.
    let object = api.get(&before.name_any()).await?;
    let old = object.status_or_default();
    let progress = |status: &ClusterStatus| (status.phase.clone(), status.operation.clone());
    if object.uid() != before.uid() || progress(&old) != progress(&before.status_or_default()) {
        return Ok(());
    }
    let new = status::after_failure(&old, before.metadata.generation, reason, Timestamp::now());
    if new.was_available() && !new.is("Available") {
        // Zero ready members raise the alert for missing members. The state of the quorum is unknown, so leave its
        // metric alone.
        let labels = [object.namespace().unwrap_or_default(), object.name_any()];
        metrics::READY_MEMBERS.with_label_values(&labels).set(0);
    }
    write_status(api, &object, &new).await.map(drop)
}

/// Writes the status if it has changed. Returns false if the object has changed since it was read.
#[instrument(name = "write status", skip_all)]
async fn write_status(
    api: &Api<QuorateCluster>,
    object: &QuorateCluster,
    new: &ClusterStatus,
) -> kube::Result<bool> {
    if object.status_or_default() == *new {
        return Ok(true);
    }
    let object = QuorateCluster { status: Some(new.clone()), ..object.clone() };
    match api.replace_status(&object.name_any(), &Default::default(), &object).await {
        Ok(_) => Ok(true),
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(false),
        Err(error) => Err(error),
    }
}

fn set_metrics(cluster: &Cluster, status: &ClusterStatus) {
    let labels = [cluster.namespace.as_str(), cluster.name.as_str()];
    metrics::READY_MEMBERS.with_label_values(&labels).set(status.ready_members.into());
    let desired = if cluster.desired.hibernated { 0 } else { cluster.desired.replicas };
    metrics::WANTED_MEMBERS.with_label_values(&labels).set(desired.into());
    metrics::AVAILABLE.with_label_values(&labels).set(status.is("Available").into());
    metrics::NEWER_BACKUP.with_label_values(&labels).set(status.is(NEWER_BACKUP).into());
    metrics::STORAGE_LIMITED.with_label_values(&labels).set(status.is(STORAGE_LIMITED).into());
    match status.conditions.iter().find(|it| it.type_ == RECOVERABLE && it.status != "Unknown") {
        Some(_) => {
            metrics::RECOVERABLE.with_label_values(&labels).set(status.is(RECOVERABLE).into())
        }
        None => drop(metrics::RECOVERABLE.remove_label_values(&labels)),
    }
    // A cluster that has never served was never closed, although its first spec may have asked for TLS.
    match status.cluster_id {
        Some(_) => metrics::OPEN.with_label_values(&labels).set(status.security.is_open().into()),
        None => drop(metrics::OPEN.remove_label_values(&labels)),
    }
    match &status.security.not_after {
        Some(time) => {
            metrics::CERTIFICATE_EXPIRY.with_label_values(&labels).set(time.0.as_second())
        }
        None => drop(metrics::CERTIFICATE_EXPIRY.remove_label_values(&labels)),
    }
}
