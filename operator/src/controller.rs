//! Watches clusters and their objects, and reconciles each cluster that changed.
//!
//! The watches of `quorate.io` read metadata only. A spec that the operator cannot read then stops the reconcile of its
//! own object, not the watch of all objects. Users and quotas are the exception: their schemas admit no unreadable spec.
//! Every watch goes through `watch`, which accepts any time in an object.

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
use kube::{Resource, ResourceExt as _};
use tokio_stream::{Stream, StreamExt as _};

use crate::api::backup::{QuorateBackup, QuorateBackupSchedule};
use crate::api::cluster::QuorateCluster;
use crate::api::keys::{CLUSTER_LABEL, RESULT};
use crate::api::quota::QuorateQuota;
use crate::api::times::AnyTime;
use crate::api::user::QuorateUser;
use crate::backup;
use crate::backup::job::SCHEDULE_LABEL;
use crate::cluster::idle::Monitors;
use crate::cluster::security::reconcile_user;
use crate::cluster::{quotas, reconcile_until_idle};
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
        quotas(context.clone()),
        schedules(context)
    );
}

async fn users(context: Arc<Context>) {
    let controller = controller_of::<QuorateUser>(&context);
    let known = controller.store();
    let events = watch::<PartialObjectMeta<QuorateCluster>>(&context, None);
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

/// Reconciles the quotas of each cluster together, because they share one file.
async fn quotas(context: Arc<Context>) {
    let (reader, writer) = reflector::store();
    let clusters = watch::<PartialObjectMeta<QuorateCluster>>(&context, None)
        .reflect(writer)
        .applied_objects()
        .predicate_filter(predicates::generation, Default::default());
    // Errors are dropped, because the CRD may be missing. A new usage in the status needs no reconcile.
    let changed = watch::<QuorateQuota>(&context, None).filter(|event| match event {
        Ok(watcher::Event::Apply(quota)) => {
            quota.status.as_ref().and_then(|it| it.observed_generation) != quota.metadata.generation
        }
        event => event.is_ok(),
    });
    let results = Controller::for_stream(clusters, reader)
        .watches_stream(changed.touched_objects(), |quota| {
            Some(ObjectRef::new(&quota.spec.cluster_ref.name).within(&quota.namespace()?))
        })
        .shutdown_on_signal()
        .run(
            |one, context| within(RECONCILE_TIMEOUT, quotas::reconcile(one, context)),
            |_, _, _| Action::requeue(AFTER_ERROR),
            context.clone(),
        );
    let results = results.then(async |result| match result {
        Err(controller::Error::ObjectNotFound(cluster)) => {
            let namespace = cluster.namespace.as_deref().unwrap_or_default();
            let report = async {
                quotas::report_missing(&context.client, namespace, &cluster.name).await?;
                Ok(Action::await_change())
            };
            within(RECONCILE_TIMEOUT, report).await.map(drop).map_err(|error| error.to_string())
        }
        result => result.map(drop).map_err(|error| error.to_string()),
    });
    log_failures(results).await;
}

async fn backups(context: Arc<Context>) {
    let results = controller_of::<PartialObjectMeta<QuorateBackup>>(&context)
        .owns_stream(watch::<PartialObjectMeta<Job>>(&context, None).touched_objects())
        .shutdown_on_signal()
        .run(
            |one, context| within(RECONCILE_TIMEOUT, backup::reconcile(one, context)),
            |_, _, _| Action::requeue(AFTER_ERROR),
            context,
        );
    log_failures(results).await;
}

async fn schedules(context: Arc<Context>) {
    let controller = controller_of::<PartialObjectMeta<QuorateBackupSchedule>>(&context);
    let known = controller.store();
    let clusters = watch::<PartialObjectMeta<QuorateCluster>>(&context, None).applied_objects();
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
    watch::<PartialObjectMeta<K>>(context, Some(label)).touched_objects().filter(Result::is_ok)
}

/// Watches all objects of a kind, or those that have a label.
fn watch<K>(
    context: &Context,
    label: Option<&str>,
) -> impl Stream<Item = watcher::Result<watcher::Event<K>>> + use<K>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
    K: Clone + std::fmt::Debug + serde::de::DeserializeOwned + Send + 'static,
{
    use watcher::Event::{Apply, Delete, Init, InitApply, InitDone};

    let config = watcher::Config { label_selector: label.map(str::to_owned), ..Default::default() };
    let events = watcher(context.watched::<AnyTime<K>>(), config).default_backoff();
    events.map(|event| {
        event.map(|event| match event {
            Apply(AnyTime(object)) => Apply(object),
            Delete(AnyTime(object)) => Delete(object),
            InitApply(AnyTime(object)) => InitApply(object),
            Init => Init,
            InitDone => InitDone,
        })
    })
}

/// Returns a controller that reconciles each changed object of a kind.
fn controller_of<K>(context: &Context) -> Controller<K>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
    K: Clone + std::fmt::Debug + serde::de::DeserializeOwned + Send + Sync + 'static,
{
    let (reader, writer) = reflector::store();
    Controller::for_stream(watch::<K>(context, None).reflect(writer).applied_objects(), reader)
}

/// Returns the known objects in the namespace of a cluster.
fn beside<K: Resource<DynamicType = ()> + Clone>(
    known: &reflector::Store<K>,
    cluster: &impl Resource,
) -> Vec<ObjectRef<K>> {
    let objects = known.state().into_iter().filter(|it| it.namespace() == cluster.namespace());
    objects.map(|object| ObjectRef::from_obj(&*object)).collect()
}

/// Maps an object to the known objects in its namespace.
fn neighbours<O: Resource, K: Resource<DynamicType = ()> + Clone>(
    known: reflector::Store<K>,
) -> impl Fn(O) -> Vec<ObjectRef<K>> {
    move |object| beside(&known, &object)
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
    let (reader, writer) = reflector::store();
    // A change of the status alone, which the operator itself writes, needs no reconcile.
    let changes = predicates::generation.combine(predicates::annotations);
    let clusters = watch::<PartialObjectMeta<QuorateCluster>>(&context, None)
        .reflect(writer)
        .applied_objects()
        .predicate_filter(changes, Default::default());
    let sets = watch::<PartialObjectMeta<StatefulSet>>(&context, Some(CLUSTER_LABEL));
    let pods = watch::<PartialObjectMeta<Pod>>(&context, Some(CLUSTER_LABEL));
    // An error of this watch, as with the CRDs of version 0.1, must not delay the other watches.
    let users = watch::<QuorateUser>(&context, None).touched_objects().filter(Result::is_ok);
    // The end of a backup, and a change of a schedule, call for a new forecast.
    let backups = watch::<PartialObjectMeta<QuorateBackup>>(&context, None)
        .applied_objects()
        .filter(|backup| backup.as_ref().is_ok_and(|it| it.annotations().contains_key(RESULT)));
    let schedules = watch::<PartialObjectMeta<QuorateBackupSchedule>>(&context, None)
        .applied_objects()
        .predicate_filter(predicates::generation, Default::default())
        .filter(Result::is_ok);
    let (monitors, changed) = Monitors::new();
    let known = reader.clone();
    let results = Controller::for_stream(clusters, reader)
        .watches_stream(backups, neighbours(known.clone()))
        .watches_stream(schedules, neighbours(known.clone()))
        // A user that has moved must also lose its access to the cluster that it no longer names.
        .watches_stream(users, move |user| match user.metadata.generation {
            Some(1) => Vec::from_iter(
                user.namespace().map(|it| ObjectRef::new(&user.spec.cluster_ref.name).within(&it)),
            ),
            _ => beside(&known, &user),
        })
        .watches_stream(sets.touched_objects(), named_by(CLUSTER_LABEL))
        .watches_stream(pods.touched_objects(), named_by(CLUSTER_LABEL))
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
    use kube::client::Body;
    use kube::runtime::events::Recorder;
    use serde_json::json;

    use super::*;
    use crate::objects::Find as _;

    #[tokio::test]
    async fn unparsable_time_hides_no_object() {
        let user = |name, time| {
            let metadata =
                json!({"name": name, "resourceVersion": "1", "managedFields": [{"time": time}]});
            let spec = json!({"clusterRef": {"name": "demo"}, "secretName": name});
            let status = json!({"conditions": [{"lastTransitionTime": time}]});
            json!({"metadata": metadata, "spec": spec, "status": status})
        };
        let (late, usual) = ("9999-12-31T23:59:59Z", "2026-01-01T00:00:00Z");
        let items = [user("a", late), user("b", usual)];
        let list = json!({"metadata": {"resourceVersion": "1"}, "items": items}).to_string();
        let changes = [user("c", late), user("d", usual)]
            .map(|user| json!({"type": "ADDED", "object": user}).to_string() + "\n");
        let server = tower::service_fn(move |request: http::Request<Body>| {
            let is_watch = request.uri().to_string().contains("watch=true");
            let body = if is_watch { changes.concat() } else { list.clone() };
            async { Ok::<_, std::io::Error>(http::Response::new(Body::from(body.into_bytes()))) }
        });
        let client = kube::Client::new(server, "default");
        let context = Context {
            events: Recorder::new(client.clone(), "test".into()),
            client,
            member_image: Default::default(),
            identity: String::new(),
            watch_namespace: None,
        };
        let whole = watch::<QuorateUser>(&context, None).applied_objects();
        let names: Vec<_> = whole.take(4).map(|it| it.unwrap().name_any()).collect().await;
        assert_eq!(names, ["a", "b", "c", "d"]);
        let metadata = watch::<PartialObjectMeta<QuorateUser>>(&context, None).applied_objects();
        let names: Vec<_> = metadata.take(4).map(|it| it.unwrap().name_any()).collect().await;
        assert_eq!(names, ["a", "b", "c", "d"]);
        let listed = context.watched::<QuorateUser>().find_all(&Default::default()).await.unwrap();
        assert_eq!(listed.items.len(), 2);
    }

    #[tokio::test]
    async fn reconcile_without_answer_ends() {
        assert!(within(Duration::ZERO, std::future::pending()).await.is_err());
    }
}
