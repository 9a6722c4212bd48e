//! Reconciles one cluster. [`reconcile`] reads as the list of files in this folder:
//!
//! | file | does |
//! |---|---|
//! | `observe`, `nodes` | read objects, members and nodes |
//! | `evidence` | decides what an observation proves |
//! | `validate` | turns the spec into settings, and finds its mistakes |
//! | `security` | renews certificates, chooses the TLS settings of the next pod, and keeps users |
//! | `build` | describes the Kubernetes objects |
//! | `apply` | keeps the objects that cannot affect the quorum |
//! | `plan` | chooses at most one step that can affect the quorum |
//! | `execute` | takes that step |
//! | `status` | describes the result |
//!
//! `evidence`, `validate`, `build`, `plan` and `status` do no I/O.
//! `observed` and `step` hold the types between the files.

mod apply;
pub mod build;
pub mod evidence;
mod execute;
mod nodes;
mod observe;
pub mod observed;
pub mod plan;
pub mod security;
pub mod status;
pub mod step;
pub mod validate;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::api::{Patch, PatchParams};
use kube::core::PartialObjectMeta;
use kube::runtime::controller::Action;
use kube::runtime::events::EventType;
use kube::{Api, ResourceExt as _};
use serde_json::json;
use tracing::instrument;

use self::apply::reason;
use self::execute::{Executor, StepError};
use self::observed::Observed;
use self::security::Security;
use self::status::Facts;
use self::step::{Plan, Step, Wait};
use self::validate::Cluster;
use crate::api::IMAGE;
use crate::api::cluster::{ClusterStatus, Image, QuorateCluster};
use crate::context::{Context, MANAGER};
use crate::metrics;

/// Pause after a step. Most steps also end a pause early, because they change a watched object.
const AFTER_STEP: Duration = Duration::from_millis(500);
const WHILE_WAITING: Duration = Duration::from_secs(2);
const WHILE_SETTLED: Duration = Duration::from_secs(15);
const STATUS_TIMEOUT: Duration = Duration::from_secs(4);
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// Time after which a recorded step has ended: both limits above, and a second for the work between them.
const STEP_SECONDS_MAX: i64 = 15;

/// Brings one cluster one step closer to its spec.
///
/// # Errors
/// The API server did not answer. The controller tries again.
#[instrument(skip_all, fields(name = object.name_any(), namespace = object.namespace()))]
pub async fn reconcile(
    object: Arc<PartialObjectMeta<QuorateCluster>>,
    context: Arc<Context>,
) -> kube::Result<Action> {
    let api: Api<QuorateCluster> =
        Api::namespaced(context.client.clone(), &object.namespace().unwrap_or_default());
    let _timer = metrics::RECONCILE_SECONDS.start_timer();
    let Some(object) = api.get_opt(&object.name_any()).await? else {
        return Ok(Action::await_change());
    };
    if object.metadata.deletion_timestamp.is_some() {
        return Ok(Action::await_change());
    }
    let result = advance(&context, &api, &object).await;
    if let Err(error) = &result {
        let old = object.status.clone().unwrap_or_default();
        let new =
            status::failed(&old, object.metadata.generation, &reason(error), Timestamp::now());
        // The API server may be what failed. The controller logs the first error.
        let _ = write_status(&api, &object, &old, &new).await;
    }
    result
}

/// Observes the cluster, and does what is next.
async fn advance(
    context: &Context,
    api: &Api<QuorateCluster>,
    object: &QuorateCluster,
) -> kube::Result<Action> {
    let object = choose_image(api, object.clone(), &context.member_image).await?;
    let client = &context.client;
    let objects = observe::objects(client, &object).await?;
    let cluster = validate::validate(&object, objects.limits(&object.uid().unwrap_or_default()));
    let mut security = Security::read(context, &object, &objects, &cluster).await?;
    let (mut observed, replies) =
        observe::observe(&cluster, &object, &objects, &security.members).await;
    security.renew(&cluster, &observed, replies).await;
    let cluster = security.settle(&cluster, &observed).await?;
    let is_rolling = observed.pods.values().any(|pod| pod.template != cluster.wanted.template);
    if observed.has_quorum && (is_rolling || security.switches.peer.waits_for_dialers()) {
        observed.disconnected = observe::disconnected(&security.members, &observed).await;
    }
    observed.restore = observe::restore(context, &cluster, &observed).await?;
    let failures =
        apply::apply(client, &cluster, &objects, &observed, security.admits_clients()).await;
    let progress = security.progress(&cluster, &observed);
    let plan = progress.amend(next(context, &object, &cluster, &observed));
    let facts = Facts {
        cluster: &cluster,
        observed: &observed,
        plan: &plan,
        failures: &failures,
        generation: object.metadata.generation,
        operator: &context.identity,
        now: Timestamp::now(),
    };
    let old = object.status.clone().unwrap_or_default();
    let mut new =
        ClusterStatus { security: security.status.clone(), ..status::status(&facts, &old) };
    let secure = progress.condition();
    new.conditions.push(status::condition(
        &old.conditions,
        facts.generation,
        "Secure",
        secure,
        facts.now,
    ));
    set_metrics(&cluster, &new);
    let written = write_status(api, &object, &old, &new);
    if !tokio::time::timeout(STATUS_TIMEOUT, written).await.unwrap_or(Ok(false))? {
        return Ok(Action::requeue(AFTER_STEP));
    }
    let mut is_taken = false;
    if let Plan::Do(step) = &plan {
        let (cluster, object, objects, observed) = (&cluster, &object, &objects, &observed);
        let executor =
            Executor { client, cluster, object, objects, observed, members: &security.members };
        is_taken = take(context, &executor, step).await;
    }
    tell(context, &object, &old, &new).await;
    if plan != Plan::Wait(Wait::OtherOperator) {
        security.sync_users(&cluster, &observed).await?;
    }
    Ok(Action::requeue(match plan {
        Plan::Do(_) if is_taken => AFTER_STEP,
        Plan::Do(_) | Plan::Wait(_) => WHILE_WAITING,
        Plan::Settled if security.is_busy => WHILE_WAITING,
        Plan::Settled => WHILE_SETTLED,
    }))
}

fn set_metrics(cluster: &Cluster, status: &ClusterStatus) {
    let labels = [cluster.namespace.as_str(), cluster.name.as_str()];
    metrics::READY_MEMBERS.with_label_values(&labels).set(status.ready_members.into());
    let wanted = if cluster.wanted.hibernated { 0 } else { cluster.wanted.replicas };
    metrics::WANTED_MEMBERS.with_label_values(&labels).set(wanted.into());
    let available = status.conditions.iter().find(|condition| condition.type_ == "Available");
    let is_available = available.is_some_and(|condition| condition.status == "True");
    metrics::AVAILABLE.with_label_values(&labels).set(is_available.into());
    match &status.security.not_after {
        Some(time) => {
            metrics::CERTIFICATE_EXPIRY.with_label_values(&labels).set(time.0.as_second())
        }
        None => drop(metrics::CERTIFICATE_EXPIRY.remove_label_values(&labels)),
    }
}

/// Notes the operator's own image on a new cluster. A later upgrade of the operator then restarts no member.
///
/// The spec stays as it is: `helm upgrade` and `kubectl apply --server-side` refuse to change what others wrote there.
async fn choose_image(
    api: &Api<QuorateCluster>,
    mut object: QuorateCluster,
    own: &Image,
) -> kube::Result<QuorateCluster> {
    if !object.annotations().contains_key(IMAGE) {
        let own = serde_json::to_string(own).expect("an image has string keys");
        let patch = json!({"metadata": {
            "uid": object.uid(),
            "resourceVersion": object.resource_version(),
            "annotations": {IMAGE: own},
        }});
        let params =
            PatchParams { field_manager: Some(MANAGER.to_owned()), ..PatchParams::default() };
        object = api.patch(&object.name_any(), &params, &Patch::Merge(&patch)).await?;
    }
    object.spec.pods.image = object.image();
    Ok(object)
}

/// Plans, unless the cluster is paused or another operator process is in the middle of a step.
fn next(
    context: &Context,
    object: &QuorateCluster,
    cluster: &Cluster,
    observed: &Observed,
) -> Plan {
    let now = Timestamp::now();
    let operation = object.status.as_ref().and_then(|status| status.operation.as_ref());
    let is_foreign = operation.is_some_and(|operation| {
        // The clocks of two machines differ a little.
        let age = now.duration_since(operation.since.0).abs();
        operation.by != context.identity && age < SignedDuration::from_secs(STEP_SECONDS_MAX)
    });
    if cluster.spec.paused {
        Plan::Wait(Wait::Paused)
    } else if is_foreign {
        Plan::Wait(Wait::OtherOperator)
    } else {
        plan::plan(&cluster.wanted, observed, now)
    }
}

/// Writes the status if it changed. Returns false if the object changed since it was read.
///
/// A step is in the status before it is taken. So of two operator processes with the same observation only one goes
/// on, and the other sees the step.
#[instrument(name = "write status", skip_all)]
async fn write_status(
    api: &Api<QuorateCluster>,
    object: &QuorateCluster,
    old: &ClusterStatus,
    new: &ClusterStatus,
) -> kube::Result<bool> {
    if old == new {
        return Ok(true);
    }
    let mut object = object.clone();
    object.status = Some(new.clone());
    match api.replace_status(&object.name_any(), &Default::default(), &object).await {
        Ok(_) => Ok(true),
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(false),
        Err(error) => Err(error),
    }
}

/// Publishes an Event when the cluster becomes ready or has a problem.
async fn tell(
    context: &Context,
    object: &QuorateCluster,
    old: &ClusterStatus,
    new: &ClusterStatus,
) {
    let find = |status: &ClusterStatus, type_: &str| {
        let found = status.conditions.iter().find(|condition| condition.type_ == type_);
        found.map(|found| (found.status == "True", found.reason.clone(), found.message.clone()))
    };
    for (type_, severity) in [("Ready", EventType::Normal), ("Degraded", EventType::Warning)] {
        let Some((true, reason, message)) = find(new, type_) else { continue };
        if find(old, type_).is_none_or(|(was, before, _)| !was || before != reason) {
            context.publish(object, severity, &reason, message).await;
        }
    }
}

/// Takes one step and publishes an Event about it. Returns false if it failed.
#[instrument(name = "take step", skip_all, fields(%step))]
async fn take(context: &Context, executor: &Executor<'_>, step: &Step) -> bool {
    let Executor { cluster, object, .. } = *executor;
    let (name, namespace) = (&cluster.name, &cluster.namespace);
    let result = tokio::time::timeout(STEP_TIMEOUT, executor.execute(step)).await;
    let result = result.unwrap_or(Err(StepError::Timeout));
    let is_taken = result.is_ok();
    let label = match &result {
        Ok(()) => "ok",
        Err(StepError::TooEarly(_)) => "early",
        Err(_) => "error",
    };
    metrics::STEPS.with_label_values(&[step.reason(), label]).inc();
    match result {
        Ok(()) => {
            tracing::info!(name, namespace, %step, "step taken");
            // These two alternate during an update and would hide the other Events.
            if !matches!(step, Step::OfferTemplate | Step::RestoreTemplate) {
                context.publish(object, EventType::Normal, step.reason(), step.to_string()).await;
            }
        }
        Err(StepError::TooEarly(reason)) => {
            tracing::info!(name, namespace, %step, reason, "the cluster is not ready for a step");
        }
        // The next turn sees the object as it is now.
        Err(StepError::Kubernetes(kube::Error::Api(status))) if status.code == 409 => {
            tracing::info!(name, namespace, %step, "an object has changed meanwhile");
        }
        Err(error) => {
            tracing::warn!(name, namespace, %step, %error, "step failed");
            let note = format!("cannot {step}: {error}");
            context.publish(object, EventType::Warning, "StepFailed", note).await;
        }
    }
    is_taken
}
