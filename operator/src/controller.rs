//! Watches clusters and their objects, and reconciles each cluster that changed.
//!
//! The watches of `quorate.io` read metadata only. A spec that the operator cannot read then stops the reconcile of its
//! own object, not the watch of all objects. Users are the exception: their schema admits no unreadable spec.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, Service};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::core::{NamespaceResourceScope, PartialObjectMeta};
use kube::runtime::controller::{self, Action};
use kube::runtime::reflector::{self, ObjectRef};
use kube::runtime::{Controller, Predicate as _, WatchStreamExt as _, predicates, watcher};
use kube::{Api, Resource, ResourceExt as _};
use tokio_stream::{Stream, StreamExt as _};

use crate::api::backup::{QuorateBackup, QuorateBackupSchedule};
use crate::api::cluster::QuorateCluster;
use crate::api::keys::CLUSTER_LABEL;
use crate::api::user::QuorateUser;
use crate::backup;
use crate::backup::job::SCHEDULE_LABEL;
use crate::cluster::idle::Monitors;
use crate::cluster::reconcile_until_idle;
use crate::cluster::security::reconcile_user;
use crate::context::Context;
use crate::metrics;

const AFTER_ERROR: Duration = Duration::from_secs(3);
/// Longest reconcile of one object. Requests to Kubernetes have no time limit, and a lost machine never answers.
const RECONCILE_TIMEOUT: Duration = Duration::from_secs(60);

/// Reconciles everything until the process is asked to end.
pub async fn run(context: Arc<Context>) {
    run_with(context, true).await;
}

/// As [`run`], with the default of `podTemplate.fixedUser` for new clusters.
pub async fn run_with(context: Arc<Context>, has_fixed_user: bool) {
    tokio::join!(
        clusters(context.clone(), has_fixed_user),
        backups(context.clone()),
        users(context.clone()),
        schedules(context)
    );
}

async fn users(context: Arc<Context>) {
    let users: Api<QuorateUser> = context.watched();
    let controller = Controller::new(users, watcher::Config::default());
    let known = controller.store();
    let clusters: Api<PartialObjectMeta<QuorateCluster>> = context.watched();
    let events = watcher(clusters, watcher::Config::default()).default_backoff();
    let deleted =
        events.filter(|event| matches!(event, Ok(watcher::Event::Delete(_)))).touched_objects();
    let results = controller
        .watches_stream(deleted, move |cluster| beside(&known, &cluster))
        .shutdown_on_signal()
        .run(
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
    let controller = Controller::new(schedules, watcher::Config::default());
    let known = controller.store();
    let clusters: Api<PartialObjectMeta<QuorateCluster>> = context.watched();
    let clusters =
        watcher(clusters, watcher::Config::default()).default_backoff().applied_objects();
    let results = controller
        .watches_stream(labelled::<Job>(&context, SCHEDULE_LABEL), named_by(SCHEDULE_LABEL))
        .watches_stream(
            labelled::<QuorateBackup>(&context, SCHEDULE_LABEL),
            named_by(SCHEDULE_LABEL),
        )
        .watches_stream(
            clusters.predicate_filter(predicates::generation, Default::default()),
            move |cluster| beside(&known, &cluster),
        )
        .shutdown_on_signal()
        .run(
            |one, context| within(RECONCILE_TIMEOUT, backup::reconcile_schedule(one, context)),
            |_, _, _| Action::requeue(AFTER_ERROR),
            context,
        );
    let forget =
        |namespace: &str, name: &str| metrics::ScheduleGauges::default().export(namespace, name);
    log_failures(without_deleted(results, forget)).await;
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

/// Watches the metadata of the objects that have a label. An error, as with older RBAC rules, delays no other watch.
fn labelled<K>(
    context: &Context,
    label: &str,
) -> impl Stream<Item = watcher::Result<PartialObjectMeta<K>>> + use<K>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
    K: Clone + std::fmt::Debug + serde::de::DeserializeOwned + Send + 'static,
{
    let api: Api<PartialObjectMeta<K>> = context.watched();
    let events = watcher(api, watcher::Config::default().labels(label));
    events.default_backoff().touched_objects().filter(Result::is_ok)
}

/// Returns the known objects in the namespace of a cluster.
fn beside<K: Resource<DynamicType = ()> + Clone>(
    known: &reflector::Store<K>,
    cluster: &impl Resource,
) -> Vec<ObjectRef<K>> {
    let objects = known.state().into_iter().filter(|it| it.namespace() == cluster.namespace());
    objects.map(|object| ObjectRef::from_obj(&*object)).collect()
}

/// Maps an object to the object that its label names.
fn named_by<O: Resource, K: Resource<DynamicType = ()>>(
    label: &'static str,
) -> impl Fn(O) -> Option<ObjectRef<K>> {
    move |object| Some(ObjectRef::new(object.labels().get(label)?).within(&object.namespace()?))
}

/// Calls `forget` with the namespace and name of each deleted object, whose dependents still cause reconciles.
fn without_deleted<T, E: 'static, Q: 'static>(
    results: impl Stream<Item = Result<T, controller::Error<E, Q>>>,
    forget: impl Fn(&str, &str),
) -> impl Stream<Item = Result<T, controller::Error<E, Q>>> {
    results.filter(move |result| {
        let Err(controller::Error::ObjectNotFound(deleted)) = result else { return true };
        forget(deleted.namespace.as_deref().unwrap_or_default(), &deleted.name);
        false
    })
}

async fn clusters(context: Arc<Context>, has_fixed_user: bool) {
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
    let (monitors, changed) = Monitors::new();
    let known = reader.clone();
    let results = Controller::for_stream(clusters, reader)
        // A user that has moved must also lose its access to the cluster that it no longer names.
        .watches_stream(users, move |user| match user.metadata.generation {
            Some(1) => Vec::from_iter(
                user.namespace().map(|it| ObjectRef::new(&user.spec.cluster_ref.name).within(&it)),
            ),
            _ => beside(&known, &user),
        })
        .watches(sets, of_clusters.clone(), named_by(CLUSTER_LABEL))
        .watches(pods, of_clusters, named_by(CLUSTER_LABEL))
        .watches_stream(
            labelled::<PersistentVolumeClaim>(&context, CLUSTER_LABEL),
            named_by(CLUSTER_LABEL),
        )
        .watches_stream(labelled::<Service>(&context, CLUSTER_LABEL), named_by(CLUSTER_LABEL))
        .watches_stream(
            labelled::<PodDisruptionBudget>(&context, CLUSTER_LABEL),
            named_by(CLUSTER_LABEL),
        )
        .watches_stream(labelled::<NetworkPolicy>(&context, CLUSTER_LABEL), named_by(CLUSTER_LABEL))
        .reconcile_on(changed)
        .shutdown_on_signal()
        .run(
            move |one, context| {
                let (monitors, cluster) = (monitors.clone(), ObjectRef::from_obj(&*one));
                within(RECONCILE_TIMEOUT, async move {
                    monitors.stop(&cluster);
                    let (action, idle) = reconcile_until_idle(one, context, has_fixed_user).await?;
                    Ok(idle.map_or(action, |idle| monitors.start(cluster, idle)))
                })
            },
            |_, _, _| Action::requeue(AFTER_ERROR),
            context,
        );
    log_failures(without_deleted(results, metrics::forget_cluster)).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reconcile_without_answer_ends() {
        assert!(within(Duration::ZERO, std::future::pending()).await.is_err());
    }
}
