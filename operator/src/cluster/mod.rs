//! Reconciles one cluster: brings it at most one step closer to its spec, and reports its state.
//!
//! `run_phases` calls the phases in this order. Each has a folder:
//!
//! | phase | does | writes |
//! |---|---|---|
//! | `prepare` | turns the stored object into the desired state | defaults, adoptions, and the pod template after an edit |
//! | `observe` | reads the cluster's objects, and asks its members | nothing |
//! | `secure` | renews certificates, and chooses the TLS ports of the next pod | Secrets; users after the step |
//! | `apply` | keeps the objects that cannot affect the quorum | Services, labels and the like |
//! | `decide` | chooses at most one step that can affect the quorum, without I/O | nothing |
//! | `status` | describes the cluster and that step, without I/O | nothing |
//! | `execute` | records the status, and then takes the step | the PVC and Job of a restore, the status, the step, Events |
//!
//! `state` has the values that pass between the phases, and `manifests` builds the objects that they write. The
//! operator stops reconciling a settled cluster, and only monitors it in `idle`. `quotas` is a separate reconcile.
//! `sizing` chooses the size of the PVCs.
//!
//! The header of `api/v1alpha1/mod.rs` says how to add a field to the spec. A new reason to wait is a variant of
//! `decide::wait::Wait`.

mod apply;
pub(crate) mod backend_quota;
mod children;
pub(crate) mod decide;
pub(crate) mod desired;
mod execute;
mod idle;
pub(crate) mod inventory;
pub(crate) mod manifests;
pub(crate) mod observe;
pub(crate) mod observed;
pub(crate) mod prepare;
pub(crate) mod quotas;
pub(crate) mod replies;
mod requeue;
pub(crate) mod secure;
pub(crate) mod sizing;
mod state;
pub(crate) mod status;
mod switches;
#[cfg(test)]
mod tests;
mod topology;
mod volume_failure;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use kube::Api;
use tracing::instrument;

use self::decide::step::Plan;
use self::decide::wait::Wait;
use self::execute::Executor;
use self::execute::record::{record, record_failure};
use self::requeue::{AFTER_STEP, Requeue};
use self::secure::Security;
use crate::api::v1alpha1::QuorateCluster;
use crate::cache::Pass;
use crate::metrics;
use crate::objects::reason;
use crate::queue::{Key, Next};
use crate::user_secrets::UserSecrets;

/// The timeout of a reconcile. It also limits the age of the observation on which a step relies.
const PASS_TIMEOUT: Duration = Duration::from_secs(60);

/// The result of one reconcile.
pub(crate) struct Outcome {
    pub(crate) next: Next,
    /// Whether the cluster was ready once, so that it may have clients.
    pub(crate) has_served: bool,
}

/// Reconciles a cluster once, with fresh or cached reads. The status reports a failure or a timeout.
///
/// `has_fixed_user` is the default of `podTemplate.fixedUser` for a new cluster.
#[instrument(name = "reconcile", skip_all, fields(name = key.1, namespace = key.0))]
pub(crate) async fn reconcile_pass(
    pass: &Pass,
    key: &Key,
    secrets: &Arc<UserSecrets>,
    has_fixed_user: bool,
) -> kube::Result<Outcome> {
    let deadline = tokio::time::Instant::now() + PASS_TIMEOUT;
    let (namespace, name) = key;
    let api: Api<QuorateCluster> = Api::namespaced(pass.context.client.clone(), namespace);
    let _timer = (!pass.is_cached()).then(|| metrics::RECONCILE_SECONDS.start_timer());
    let found = api.get_opt(name).await?;
    let Some(object) = found.filter(|object| object.metadata.deletion_timestamp.is_none()) else {
        metrics::forget_cluster(namespace, name);
        return Ok(Outcome { next: Next::Event, has_served: false });
    };
    let phases = Box::pin(run_phases(pass, object.clone(), secrets, has_fixed_user));
    let result = tokio::time::timeout_at(deadline, phases).await;
    let result =
        result.unwrap_or_else(|_| Err(kube::Error::Service("the API server is too slow".into())));
    if let Err(error) = &result {
        // The API server may be what has failed, so this may fail too. The controller logs the first error.
        let _ = Box::pin(record_failure(&api, &object, &reason(error))).await;
    }
    result
}

async fn run_phases(
    pass: &Pass,
    object: QuorateCluster,
    secrets: &Arc<UserSecrets>,
    has_fixed_user: bool,
) -> kube::Result<Outcome> {
    let context = &*pass.context;
    let client = &context.client;

    // Prepare: choose the defaults, validate, and take over restored objects, which include the Secrets of users.
    let children = observe::children(client, &object).await?;
    let Some(mut subject) = prepare::prepare(context, object, children, has_fixed_user).await?
    else {
        return Ok(Outcome { next: Next::Step(AFTER_STEP), has_served: false });
    };
    Box::pin(apply::edits::put_back(context, &mut subject, Timestamp::now())).await;
    let mut security = Security::load(pass, &subject, secrets).await?;

    // Observe: ask the members, with the certificates that the Secrets have now.
    let members = security.connect(&subject.children);
    let mut seen = observe::members(pass, &subject, &members).await;
    observe::releases::add(&subject, &context.member_image, &mut seen);

    // Secure: the ports complete the template of the next pod, which tells whether a roll is due.
    security.renew(context, &subject, &seen).await;
    observe::port_gates(client, &subject, security.switches, &members, &mut seen).await?;
    subject.cluster = security.choose_ports(&subject, &seen);
    let subject = &subject;
    observe::connections_and_disks(subject, security.switches, &members, &mut seen).await;

    // Apply.
    let applied = apply::apply(client, subject, &seen, &security).await;
    seen.observed.changes.is_set_outdated = applied.is_set_outdated;

    // Decide. A step needs fresh reads, so a cached reconcile that finds a step ends here.
    observe::restore::request(client, subject, &mut seen).await?;
    let operator = &context.identity;
    let progress = security.progress(&subject.cluster, &seen);
    let mut choice = decide::next_step(&progress, Timestamp::now());
    if !choice.is_idle() {
        pass.end_if_cached_before_step().await;
    }

    // Execute the part of a restore that cannot affect the members, so that the status can quote a refusal.
    let executor = Executor::new(context, subject, &seen, &members);
    executor.prepare_restore(&mut choice).await;

    // Status: record the step before it is taken, so that only one operator process goes on.
    let status = status::build(&status::Inputs {
        subject,
        seen: &seen,
        security: security.status.clone(),
        secure: progress.condition(),
        applied: &applied,
        choice: &choice,
        operator,
        now: Timestamp::now(),
    });
    if !record(pass, subject, &status).await? {
        return Ok(Outcome { next: Next::Poll(AFTER_STEP), has_served: false });
    }

    // Execute: take the step while the observation is fresh. Events and users can wait.
    let after_step = match &choice.plan {
        Plan::Do(step) => Some(executor.take(step).await),
        Plan::Wait(_) | Plan::Settled => None,
    };
    let has_unrecorded_failure = executor.publish_changes(&status).await;
    if choice.plan != Plan::Wait(Wait::OtherOperator) && !pass.is_cached() {
        security.sync_users(client, &subject.cluster, &members, &seen.observed).await?;
    }
    security.read_root_password(&subject.cluster).await?;

    let requeue = Requeue {
        subject,
        choice: &choice,
        status: &status,
        after_step,
        has_unrecorded_failure,
        forecast: &applied.forecast,
    };
    let next = requeue.next(pass, security, members, seen).await;
    Ok(Outcome { next, has_served: status::has_served(&status) })
}
