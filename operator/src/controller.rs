//! Watches clusters and their objects, and reconciles each cluster that changed.
//!
//! The watches of `quorate.io` read metadata only. A spec that the operator cannot read then stops the reconcile of its
//! own object, not the watch of all objects. Users are the exception: their schema admits no unreadable spec.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;
use kube::core::PartialObjectMeta;
use kube::runtime::controller::{self, Action};
use kube::runtime::reflector::{self, ObjectRef};
use kube::runtime::{Controller, Predicate as _, WatchStreamExt as _, predicates, watcher};
use kube::{Api, ResourceExt as _};
use tokio_stream::{Stream, StreamExt as _};

use crate::api::backup::{QuorateBackup, QuorateBackupSchedule};
use crate::api::cluster::QuorateCluster;
use crate::api::user::QuorateUser;
use crate::backup;
use crate::cluster::build::CLUSTER_LABEL;
use crate::cluster::reconcile;
use crate::cluster::security::reconcile_user;
use crate::context::Context;
use crate::metrics;

const AFTER_ERROR: Duration = Duration::from_secs(3);
/// Longest reconcile of one object. Requests to Kubernetes have no time limit, and a lost machine never answers.
const RECONCILE_TIMEOUT: Duration = Duration::from_secs(60);

/// Reconciles everything until the process is asked to end.
pub async fn run(context: Arc<Context>) {
    tokio::join!(
        clusters(context.clone()),
        backups(context.clone()),
        users(context.clone()),
        schedules(context)
    );
}

async fn users(context: Arc<Context>) {
    let users: Api<QuorateUser> = context.watched();
    let results = Controller::new(users, watcher::Config::default()).shutdown_on_signal().run(
        |one, context| within(RECONCILE_TIMEOUT, reconcile_user(one, context)),
        |_, _, _| Action::requeue(AFTER_ERROR),
        context,
    );
    log_failures(results).await;
}

async fn backups(context: Arc<Context>) {
    let backups: Api<PartialObjectMeta<QuorateBackup>> = context.watched();
    let jobs: Api<Job> = context.watched();
    let results = Controller::new(backups, watcher::Config::default())
        .owns(jobs, watcher::Config::default())
        .shutdown_on_signal()
        .run(
            |one, context| within(RECONCILE_TIMEOUT, backup::reconcile(one, context)),
            |_, _, _| Action::requeue(AFTER_ERROR),
            context,
        );
    log_failures(results).await;
}

async fn schedules(context: Arc<Context>) {
    let schedules: Api<PartialObjectMeta<QuorateBackupSchedule>> = context.watched();
    let results = Controller::new(schedules, watcher::Config::default()).shutdown_on_signal().run(
        |one, context| within(RECONCILE_TIMEOUT, backup::reconcile_schedule(one, context)),
        |_, _, _| Action::requeue(AFTER_ERROR),
        context,
    );
    log_failures(results).await;
}

/// Ends a reconcile after this time.
async fn within(
    limit: Duration,
    work: impl Future<Output = kube::Result<Action>>,
) -> kube::Result<Action> {
    let result = tokio::time::timeout(limit, work).await;
    result.unwrap_or_else(|elapsed| Err(kube::Error::Service(elapsed.into())))
}

async fn log_failures<T, E: std::fmt::Display>(results: impl Stream<Item = Result<T, E>>) {
    let mut results = pin!(results);
    while let Some(result) = results.next().await {
        if let Err(error) = result {
            tracing::warn!(%error, "a reconcile failed");
        }
    }
}

async fn clusters(context: Arc<Context>) {
    let clusters: Api<PartialObjectMeta<QuorateCluster>> = context.watched();
    let (reader, writer) = reflector::store();
    // A change of the status alone, which the operator itself writes, needs no reconcile.
    let changes = predicates::generation.combine(predicates::annotations);
    let clusters = watcher(clusters, watcher::Config::default())
        .default_backoff()
        .reflect(writer)
        .applied_objects()
        .predicate_filter(changes, Default::default());
    let sets: Api<StatefulSet> = context.watched();
    let pods: Api<Pod> = context.watched();
    let of_clusters = watcher::Config::default().labels(CLUSTER_LABEL);
    // An error of this watch, as with the CRDs of version 0.1, must not delay the other watches.
    let users = watcher(context.watched::<QuorateUser>(), watcher::Config::default());
    let users = users.default_backoff().touched_objects().filter(Result::is_ok);
    let results = Controller::for_stream(clusters, reader)
        .watches_stream(users, |user| {
            Some(ObjectRef::new(&user.spec.cluster_ref.name).within(&user.namespace()?))
        })
        .owns(sets, of_clusters.clone())
        .watches(pods, of_clusters, |pod| {
            let name = pod.labels().get(CLUSTER_LABEL)?;
            Some(ObjectRef::new(name).within(&pod.namespace()?))
        })
        .shutdown_on_signal()
        .run(
            |one, context| within(RECONCILE_TIMEOUT, reconcile(one, context)),
            |_, _, _| Action::requeue(AFTER_ERROR),
            context,
        );
    // The objects of a deleted cluster still change.
    let existing = results.filter(|result| match result {
        Err(controller::Error::ObjectNotFound(deleted)) => {
            metrics::forget_cluster(
                deleted.namespace.as_deref().unwrap_or_default(),
                &deleted.name,
            );
            false
        }
        _ => true,
    });
    log_failures(existing).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reconcile_without_answer_ends() {
        assert!(within(Duration::ZERO, std::future::pending()).await.is_err());
    }
}
