//! Reconciles one cluster, in six phases:
//!
//! | phase | does | files |
//! |---|---|---|
//! | observe | reads objects, nodes and members | `observe`, `nodes`, `members`, `rollback`, `defaults`, `adopt`, `validate`, `bootstrap` |
//! | secure | renews certificates, and chooses the TLS settings of the next pod | `security` |
//! | apply | keeps the objects that cannot affect the quorum | `apply`, `build`, `relabel`, `slow_disks`, `departures`, `forecast` |
//! | decide | chooses at most one step that can affect the quorum | `decide`, `plan`, `growth`, `replace`, `evidence` |
//! | report | writes the status, which records that step | `status`, `remarks` |
//! | execute | takes the step, and then updates the users | `execute`, `recreate`, `restore` |
//!
//! `desired`, `observed`, `inventory`, `replies` and `step` hold the types between the phases. `idle` polls a settled cluster until
//! it needs the next reconcile, and a cluster that waits runs the passes of `cache`. `quotas` is a reconcile of its own.

mod adopt;
mod apply;
pub mod bootstrap;
pub mod build;
pub mod decide;
mod defaults;
mod departures;
mod desired;
pub mod evidence;
mod execute;
mod forecast;
mod growth;
mod idle;
pub mod inventory;
mod members;
mod nodes;
mod observe;
pub mod observed;
pub mod plan;
pub(crate) mod quotas;
mod recreate;
mod relabel;
mod remarks;
mod replace;
pub(crate) mod replies;
mod restore;
mod rollback;
pub mod security;
mod slow_disks;
pub mod status;
pub mod step;
pub mod validate;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams};
use kube::core::PartialObjectMeta;
use kube::runtime::controller::Action;
use kube::runtime::events::EventType;
use kube::{Api, ResourceExt as _};
use serde_json::json;
use tracing::instrument;

use self::decide::{Circumstances, STEP_TIME_MAX, decide};
use self::desired::Cluster;
use self::execute::{Executor, STEP_TIMEOUT, StepError};
use self::observe::Objects;
use self::observed::Observed;
use self::relabel::relabel;
use self::restore::Restorer;
use self::restore::new_cluster::{NEWER_BACKUP, Start};
use self::security::Security;
use self::slow_disks::SlowDisks;
use self::status::{Facts, Remarks};
use self::step::{Plan, RestoreStep, Step, Wait};

use crate::api::added::{ExtendedCluster, ExtendedClusterStatus};
use crate::api::bootstrap::RECOVERABLE;
use crate::api::cluster::{ClusterStatus, QuorateCluster};
use crate::api::extended::Extended;
use crate::cache::Pass;
use crate::context::Context;
use crate::objects::reason;
use crate::queue::{Key, Next};
use crate::user_secrets::UserSecrets;
use crate::{metrics, pods};

/// Pause after a step. Most steps also end a pause early, because they change a watched object.
const AFTER_STEP: Duration = Duration::from_millis(200);
/// Pause after a member list change that came a moment too early.
const WHILE_JOINING: Duration = Duration::from_millis(500);
const WHILE_WAITING: Duration = Duration::from_secs(2);
const WHILE_SETTLED: Duration = Duration::from_secs(15);
/// A cluster whose forecast is due this soon gets cached passes instead of a monitor, whose end is a fresh pass.
const IDLE_TIME_MIN: Duration = Duration::from_secs(31);
/// This also limits the age of the observation on which a step relies.
const PASS_TIMEOUT: Duration = Duration::from_secs(60);
const STATUS_TIMEOUT: Duration = Duration::from_secs(4);
// Another operator process relies on the end of a recorded step.
const _: () = assert!(
    STATUS_TIMEOUT.as_secs() + STEP_TIMEOUT.as_secs() < STEP_TIME_MAX.as_secs().unsigned_abs()
);

/// Brings one cluster one step closer to its spec.
///
/// # Errors
/// The API server did not answer. The controller tries again.
pub async fn reconcile(
    object: Arc<PartialObjectMeta<QuorateCluster>>,
    context: Arc<Context>,
) -> kube::Result<Action> {
    let key = (object.namespace().unwrap_or_default(), object.name_any());
    let secrets = Arc::new(UserSecrets::unpolled(context.client.clone(), &key.0));
    Ok(run_pass(&Pass::uncached(context), &key, &secrets, true).await?.next.into())
}

/// The result of one pass.
pub(crate) struct Outcome {
    pub(crate) next: Next,
    /// Whether the cluster was ready once, so that it may have clients.
    pub(crate) has_served: bool,
}

impl From<Next> for Outcome {
    fn from(next: Next) -> Self {
        Self { next, has_served: false }
    }
}

/// As [`reconcile`], in a fresh or a cached pass.
#[instrument(name = "reconcile", skip_all, fields(name = key.1, namespace = key.0))]
pub(crate) async fn run_pass(
    pass: &Pass,
    key: &Key,
    secrets: &Arc<UserSecrets>,
    has_fixed_user: bool,
) -> kube::Result<Outcome> {
    let deadline = tokio::time::Instant::now() + PASS_TIMEOUT;
    let (namespace, name) = key;
    let context = &*pass.context;
    let client = &context.client;
    let api: Api<ExtendedCluster> = Api::namespaced(client.clone(), namespace);
    let _timer = (!pass.is_cached()).then(|| metrics::RECONCILE_SECONDS.start_timer());
    let Some(object) =
        api.get_opt(name).await?.filter(|it| it.metadata.deletion_timestamp.is_none())
    else {
        metrics::forget_cluster(namespace, name);
        return Ok(Next::Event.into());
    };
    let phases = async {
        let mut objects = observe::objects(client, &object).await?;
        let Extended { released, added } = object.clone();
        let mut released = defaults::keep(context, released, &mut objects, has_fixed_user).await?;
        defaults::add_domain(&mut released, added.spec.tls.cluster_domain.as_ref());
        let object = Extended { released: adopt::with_request_of_copy(released, &objects), added };
        let cluster =
            validate::validate(&object, objects.limits(&object.uid().unwrap_or_default()));
        if adopt::adopt(client, &cluster, &objects).await? {
            return Ok(Next::Step(AFTER_STEP).into());
        }
        let security = Security::read(pass, &object, &objects, &cluster, secrets).await?;
        advance(pass, &api, &cluster, security).await
    };
    let result = tokio::time::timeout_at(deadline, Box::pin(phases)).await;
    let result =
        result.unwrap_or_else(|_| Err(kube::Error::Service("the API server is too slow".into())));
    if let Err(error) = &result {
        // The API server may be what failed. The controller logs the first error.
        let _ = Box::pin(report_failure(&api, &object, &reason(error))).await;
    }
    result
}

/// Ends the good conditions, unless the pass has written a new status before its failure.
async fn report_failure(
    api: &Api<ExtendedCluster>,
    before: &ExtendedCluster,
    reason: &str,
) -> kube::Result<()> {
    // During a long pass, the schedule updates the forecast.
    let object = api.get(&before.name_any()).await?;
    let old = object.extended_status();
    let progress = |status: &ClusterStatus| (status.phase.clone(), status.operation.clone());
    if object.uid() != before.uid() || progress(&old) != progress(&before.extended_status()) {
        return Ok(());
    }
    let released = status::failed(&old, before.metadata.generation, reason, Timestamp::now());
    if released.was_available() && !released.is("Available") {
        // This raises the alert for missing members, but not that for a lost quorum.
        let labels = [object.namespace().unwrap_or_default(), object.name_any()];
        metrics::READY_MEMBERS.with_label_values(&labels).set(0);
    }
    write_status(api, &object, &old, &Extended { released, added: old.added.clone() })
        .await
        .map(drop)
}

/// Runs the phases.
async fn advance(
    pass: &Pass,
    api: &Api<ExtendedCluster>,
    cluster: &Cluster,
    mut security: Security<'_>,
) -> kube::Result<Outcome> {
    let Security { object, objects, .. } = security;
    let context = &*pass.context;
    let client = &context.client;

    // Observe: ask the members, with the certificates that the Secrets have now.
    let (mut observed, replies, rollback) =
        observe::observe(cluster, objects, &security.members).await;

    // Secure: renew certificates, choose the ports of the next pod, and read the facts that depend on those ports.
    security.renew(cluster, &observed, replies).await;
    let (cluster, start) = &settle(context, object, cluster, &mut security, &mut observed).await?;
    observe_connections(cluster, &security, &mut observed).await;
    let observed = &observed;

    // Apply: keep the objects that cannot affect the quorum.
    let slow_disks = observe_disks(cluster, objects, &security, observed).await;
    let applied = Box::pin(apply_all(client, cluster, &security, observed, &slow_disks));
    let (Applied { failures, hint }, forecast) =
        tokio::join!(applied, forecast::keep(client, object, cluster));

    // Decide: choose at most one step that can affect the quorum.
    let common = &object.added.spec.common_metadata;
    let recreates = recreate::is_due(client, cluster, common, objects, observed).await;
    let mut circumstances = circumstances(context, object, cluster, objects);
    circumstances.is_set_outdated = recreates == Ok(true);
    circumstances.rollback = rollback.map(|rollback| rollback.wait(cluster, objects.generation()));
    let progress = security.progress(cluster, observed);
    let restorer = Restorer::read(context, object, cluster, objects, progress.replies).await?;
    circumstances.replacement = restorer.state.clone();
    let mut decision = decide(&progress, &circumstances, Timestamp::now());
    if !decision.is_idle() {
        pass.prepare_step().await;
    }
    restorer.prepare(&mut decision).await;
    let plan = &decision.plan;

    // Report: record the step before it is taken, so that only one operator process goes on.
    let hint = recreates.err().or(hint);
    let generation = object.metadata.generation;
    let (operator, now) = (&context.identity, Timestamp::now());
    let facts = Facts { cluster, observed, plan, failures: &failures, generation, operator, now };
    let old = object.extended_status();
    let remarks = Remarks { hint, ..remarks(cluster, objects, start, &slow_disks) };
    let mut new = start.status(&facts, &old, &remarks);
    new.released.security = security.status.clone();
    status::add_security_conditions(&mut new.released, &old, progress.condition(), &facts);
    restorer.report(&decision, &mut new);
    forecast.report(&old, &mut new, now);
    set_metrics(cluster, &new);
    if !record(pass, api, object, &old, &new).await? {
        return Ok(Next::Poll(AFTER_STEP).into());
    }

    // Execute: take the step while the observation is fresh. Events and users follow.
    let next = match plan {
        Plan::Do(step) => {
            let members = &security.members;
            let executor = Executor { client, cluster, object, objects, observed, members };
            take(context, &executor, step).await
        }
        _ if let Some(step) = &decision.switch => switch(context, object, &restorer, step).await,
        Plan::Wait(_) if new.cluster_id != old.cluster_id => Next::Step(AFTER_STEP),
        Plan::Wait(_) => Next::Poll(WHILE_WAITING),
        Plan::Settled => Next::Poll(WHILE_SETTLED),
    };
    start.tell(context, object, &new).await;
    tell(context, object, &old, &new).await;
    security.is_busy |= restorer.note_failure(&decision).await | restorer.tell(&decision).await;
    if *plan != Plan::Wait(Wait::OtherOperator) && !pass.is_cached() {
        security.sync_users(cluster, observed).await?;
    }
    security.read_root_password(cluster).await?;
    let settled = may_idle(cluster, plan, &new).then_some(slow_disks);
    let next = rest(pass, next, security, settled, forecast.pause).await;
    Ok(Outcome { next, has_served: status::has_served(&new) })
}

/// The changes that have not succeeded, in words.
struct Applied {
    failures: Vec<String>,
    /// A refusal that leaves the cluster as healthy as before.
    hint: Option<String>,
}

async fn apply_all(
    client: &kube::Client,
    cluster: &Cluster,
    security: &Security<'_>,
    observed: &Observed,
    slow_disks: &SlowDisks,
) -> Applied {
    let Security { object, objects, .. } = *security;
    let common = &object.added.spec.common_metadata;
    let unlabelled = relabel(client, cluster, common, objects, security.own_secrets()).await;
    let choices = choices(object, security, slow_disks);
    let mut failures = apply::apply(client, cluster, objects, observed, choices).await;
    failures.extend(unlabelled.failures);
    let unexpanded = apply::expand(client, cluster, objects, &mut failures).await;
    let hint = unexpanded.or_else(|| job_error(cluster));
    Applied { failures, hint: hint.or(unlabelled.refusal).or_else(|| common.hint()) }
}

/// Writes the status. Returns false if that has failed, and the pass must not go on.
async fn record(
    pass: &Pass,
    api: &Api<ExtendedCluster>,
    object: &ExtendedCluster,
    old: &ExtendedClusterStatus,
    new: &ExtendedClusterStatus,
) -> kube::Result<bool> {
    // Clients change the figures all the time. Any other change ends a cached pass, as each write does.
    if pass.is_cached() && idle::is_similar_status(old, new) {
        return Ok(true);
    }
    let written = write_status(api, object, old, new);
    let is_written = tokio::time::timeout(STATUS_TIMEOUT, written).await.unwrap_or(Ok(false))?;
    if !is_written {
        pass.discard_cache();
    }
    Ok(is_written)
}

/// Chooses how the cluster waits for its next pass. `settled` is set if the members need nothing.
async fn rest(
    pass: &Pass,
    next: Next,
    security: Security<'_>,
    settled: Option<SlowDisks>,
    forecast_due: Option<Duration>,
) -> Next {
    if security.must_sync_again {
        pass.discard_cache();
    }
    let Next::Poll(mut pause) = next else { return next };
    if security.is_busy || security.must_sync_again {
        pause = pause.min(WHILE_WAITING);
    }
    let idle = settled.and_then(|slow_disks| security.into_idle(slow_disks));
    match (idle, forecast_due) {
        (None, _) => Next::Poll(pause),
        (Some(_), Some(due)) if due < IDLE_TIME_MIN => Next::Poll(due.min(idle::POLL)),
        (Some(idle), due) => {
            // Only a fresh pass compares the users, whose revision the monitor needs.
            pass.require_fresh().await;
            idle.start(pass.server(), due)
        }
    }
}

/// Returns the cluster with the ports of its next pod. For a new cluster, this also observes the restore Job.
async fn settle(
    context: &Context,
    object: &ExtendedCluster,
    cluster: &Cluster,
    security: &mut Security<'_>,
    observed: &mut Observed,
) -> kube::Result<(Cluster, Start)> {
    let mut settled = security.settle(cluster, observed).await?;
    let start = Start::read(context, object, &settled, security.objects, observed).await?;
    if start.details.has_auth {
        security.switches.admit_passwords(&cluster.spec);
        settled = security.settle(cluster, observed).await?;
    }
    Ok((settled, start))
}

fn remarks(cluster: &Cluster, objects: &Objects, start: &Start, slow_disks: &SlowDisks) -> Remarks {
    Remarks {
        obstacle: start.details.obstacle.clone().or_else(|| objects.obstacle.clone()),
        hint: None,
        out_of_memory: objects.out_of_memory(),
        smallest_volume: objects.smallest_volume(),
        slow_disk: slow_disks.condition(cluster),
    }
}

fn may_idle(cluster: &Cluster, plan: &Plan, status: &ClusterStatus) -> bool {
    let is_asleep = cluster.wanted.hibernated && *plan == Plan::Settled && !status.is("Degraded");
    status.is("Ready") || is_asleep
}

fn job_error(cluster: &Cluster) -> Option<String> {
    pods::pod_error("jobs.", cluster.spec.jobs.as_ref()?)
}

/// Collects the facts of a decision that the objects have.
fn circumstances(
    context: &Context,
    object: &ExtendedCluster,
    cluster: &Cluster,
    objects: &Objects,
) -> Circumstances {
    let operation = object.status.as_ref().and_then(|status| status.operation.as_ref());
    let foreign = operation.filter(|operation| operation.by != context.identity);
    Circumstances {
        must_roll_first: must_roll_first(object, cluster, objects),
        foreign_step_since: foreign.map(|operation| operation.since.0),
        is_separation_asked: adopt::is_separation_asked(object, objects),
        origin: adopt::origin(cluster, objects),
        ..Circumstances::default()
    }
}

/// [`growth`] explains each reason.
fn must_roll_first(object: &ExtendedCluster, cluster: &Cluster, objects: &Objects) -> bool {
    let common = &object.added.spec.common_metadata;
    let desired = common.added_to(&build::template(cluster, objects.generation()));
    let is_obstructed =
        objects.working_template().is_some_and(|old| growth::is_obstructed(&old, &desired));
    is_obstructed
        || recreate::is_outdated(cluster, common, objects)
        || objects.out_of_memory().is_some()
}

/// Only a roll and a switch of peer TLS depend on the connections between members.
async fn observe_connections(cluster: &Cluster, security: &Security<'_>, observed: &mut Observed) {
    let is_rolling = observed.pods.values().any(|pod| pod.template != cluster.wanted.template);
    if observed.has_quorum && (is_rolling || security.switches.peer.waits_for_dialers()) {
        observed.disconnected = members::disconnected(&security.members, observed).await;
    }
}

async fn observe_disks(
    cluster: &Cluster,
    objects: &Objects,
    security: &Security<'_>,
    observed: &Observed,
) -> SlowDisks {
    let ratings = members::slow_disks(&security.members, observed).await;
    SlowDisks::new(cluster, observed, ratings, &objects.pods, objects.set.as_ref())
}

fn choices<'a>(
    object: &'a ExtendedCluster,
    security: &Security<'_>,
    slow_disks: &'a SlowDisks,
) -> apply::Choices<'a> {
    apply::Choices {
        admits_clients: security.admits_clients(),
        key: object.added.spec.tls.private_key(),
        slow_disks: Some(slow_disks),
        common: Some(&object.added.spec.common_metadata),
    }
}

fn set_metrics(cluster: &Cluster, status: &ClusterStatus) {
    let labels = [cluster.namespace.as_str(), cluster.name.as_str()];
    metrics::READY_MEMBERS.with_label_values(&labels).set(status.ready_members.into());
    let wanted = if cluster.wanted.hibernated { 0 } else { cluster.wanted.replicas };
    metrics::WANTED_MEMBERS.with_label_values(&labels).set(wanted.into());
    metrics::AVAILABLE.with_label_values(&labels).set(status.is("Available").into());
    metrics::NEWER_BACKUP.with_label_values(&labels).set(status.is(NEWER_BACKUP).into());
    match status.conditions.iter().find(|it| it.type_ == RECOVERABLE && it.status != "Unknown") {
        Some(_) => {
            metrics::RECOVERABLE.with_label_values(&labels).set(status.is(RECOVERABLE).into())
        }
        None => drop(metrics::RECOVERABLE.remove_label_values(&labels)),
    }
    match &status.security.not_after {
        Some(time) => {
            metrics::CERTIFICATE_EXPIRY.with_label_values(&labels).set(time.0.as_second())
        }
        None => drop(metrics::CERTIFICATE_EXPIRY.remove_label_values(&labels)),
    }
}

/// Writes the status if it changed. Returns false if the object changed since it was read.
///
/// A step is in the status before it is taken. So of two operator processes with the same observation only one goes
/// on, and the other sees the step.
#[instrument(name = "write status", skip_all)]
async fn write_status(
    api: &Api<ExtendedCluster>,
    object: &ExtendedCluster,
    old: &ExtendedClusterStatus,
    new: &ExtendedClusterStatus,
) -> kube::Result<bool> {
    if old == new {
        return Ok(true);
    }
    let mut object = object.clone();
    object.set_status(new.clone());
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
    for (type_, severity) in [
        ("Ready", EventType::Normal),
        ("Degraded", EventType::Warning),
        ("SlowDisk", EventType::Warning),
        (NEWER_BACKUP, EventType::Warning),
    ] {
        let Some((true, reason, message)) = find(new, type_) else { continue };
        if find(old, type_).is_none_or(|(was, before, _)| !was || before != reason) {
            context.publish(object, severity, &reason, message).await;
        }
    }
    // The message has the time of the kill, so each kill gets one Event.
    let kill =
        find(new, "OutOfMemory").filter(|kill| Some(kill) != find(old, "OutOfMemory").as_ref());
    if let Some((_, reason, message)) = kill {
        context.publish(object, EventType::Warning, &reason, message).await;
    }
}

/// Takes one step and publishes an Event about it.
#[instrument(name = "take step", skip_all, fields(%step))]
async fn take(context: &Context, executor: &Executor<'_>, step: &Step) -> Next {
    let Executor { cluster, object, .. } = *executor;
    let (name, namespace) = (&cluster.name, &cluster.namespace);
    let result = tokio::time::timeout(STEP_TIMEOUT, executor.execute(step)).await;
    let result = result.unwrap_or(Err(StepError::Timeout));
    let next = match (&result, step) {
        (Ok(()), _) => Next::Step(AFTER_STEP),
        (Err(StepError::TooEarly(_)), Step::AddLearner { .. } | Step::Promote { .. }) => {
            Next::Poll(WHILE_JOINING)
        }
        (Err(_), _) => Next::Poll(WHILE_WAITING),
    };
    record_error(context, object, &step.to_string(), result.as_ref().err()).await;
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
            let alternates = matches!(step, Step::OfferTemplate | Step::RestoreTemplate);
            // So would `bootstrap.fromNewest`, which tries again every minute.
            let is_retry = matches!(step, Step::StartRestore { .. })
                && object.extended_status().added.bootstrap.is_some();
            if !alternates && !is_retry {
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
    next
}

/// Takes one step that moves the cluster to restored data.
async fn switch(
    context: &Context,
    object: &QuorateCluster,
    restorer: &Restorer<'_>,
    step: &RestoreStep,
) -> Next {
    let result = restorer.switch(step).await;
    record_error(context, object, &step.to_string(), result.as_ref().err()).await;
    let label = if result.is_ok() { "ok" } else { "error" };
    metrics::STEPS.with_label_values(&["Restoring", label]).inc();
    match result {
        Ok(()) => {
            context.publish(object, EventType::Normal, "Restoring", step.to_string()).await;
            Next::Step(AFTER_STEP)
        }
        Err(error) => {
            tracing::warn!(name = object.name_any(), %step, %error, "step failed");
            Next::Poll(WHILE_WAITING)
        }
    }
}

/// Lets the next status say why a step fails.
async fn record_error(
    context: &Context,
    object: &QuorateCluster,
    step: &str,
    error: Option<&StepError>,
) {
    let is_conflict = |error: &&StepError| matches!(error, StepError::Kubernetes(kube::Error::Api(it)) if it.code == 409);
    let error = error.filter(|error| !is_conflict(error)).map(ToString::to_string);
    if error.as_ref() != last_error(object, step) {
        let api: Api<QuorateCluster> =
            Api::namespaced(context.client.clone(), &object.namespace().unwrap_or_default());
        let patch = Patch::Merge(json!({"status": {"operation": {"error": error}}}));
        // The next attempt repeats a failed write.
        let _ = api.patch_status(&object.name_any(), &PatchParams::default(), &patch).await;
    }
}

fn last_error<'a>(object: &'a QuorateCluster, step: &str) -> Option<&'a String> {
    let operation = object.status.as_ref()?.operation.as_ref()?;
    operation.error.as_ref().filter(|_| operation.what == step)
}
