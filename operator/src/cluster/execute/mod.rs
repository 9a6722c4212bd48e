//! Takes the one step that `decide` has chosen, after `record` has written it into the status.
//!
//! `steps` sends the requests for members and their objects. `restore` sends the requests for a restore under the same
//! name. `events` publishes Kubernetes Events about changes.

mod events;
mod executor;
pub(super) mod record;
mod restore;
mod steps;

use kube::api::{Patch, PatchParams};
use kube::runtime::events::EventType;
use serde_json::json;
use tracing::instrument;

pub(super) use self::executor::Executor;
use self::executor::{STEP_TIMEOUT, StepError};
use super::decide::step::Step;
use super::requeue::{AFTER_STEP, WHILE_JOINING, WHILE_WAITING};
use crate::api::v1alpha1::QuorateCluster;
use crate::metrics;
use crate::queue::Next;

impl Executor<'_> {
    /// Takes a recorded step, reports its outcome, and returns when the next reconcile is due.
    #[instrument(name = "take step", skip_all, fields(%step))]
    pub(super) async fn take(&self, step: &Step) -> Next {
        let result = tokio::time::timeout(STEP_TIMEOUT, self.execute(step)).await;
        let result = result.unwrap_or(Err(StepError::Timeout));
        self.record_error(step, result.as_ref().err()).await;
        let label = match &result {
            Ok(()) => "ok",
            Err(StepError::TooEarly(_) | StepError::MovingClients) => "early",
            Err(_) => "error",
        };
        metrics::STEPS.with_label_values(&[step.reason(), label]).inc();
        self.publish_outcome(step, &result).await;
        match (result, step) {
            (Ok(()), _) => Next::Step(AFTER_STEP),
            (Err(StepError::TooEarly(_)), Step::AddLearner { .. } | Step::Promote { .. }) => {
                Next::Poll(WHILE_JOINING)
            }
            (Err(_), _) => Next::Poll(WHILE_WAITING),
        }
    }

    /// Stores why a step has failed, so that the next status can quote the error, or removes an earlier error.
    async fn record_error(&self, step: &Step, error: Option<&StepError>) {
        let is_refusal =
            |error: &&StepError| !error.is_conflict() && !matches!(error, StepError::MovingClients);
        let error = error.filter(is_refusal).map(ToString::to_string);
        let operation = self.object.status.as_ref().and_then(|status| status.operation.as_ref());
        let earlier = operation.filter(|operation| operation.what == step.to_string());
        if error.as_ref() != earlier.and_then(|operation| operation.error.as_ref()) {
            let patch = Patch::Merge(json!({"status": {"operation": {"error": error}}}));
            // Ignore a failed write, because the next attempt at the step repeats it.
            let _ = self
                .api::<QuorateCluster>()
                .patch_status(&self.cluster.name, &PatchParams::default(), &patch)
                .await;
        }
    }

    /// Logs the outcome of a step, and publishes an Event if a user would want to see one.
    async fn publish_outcome(&self, step: &Step, result: &Result<(), StepError>) {
        let Self { context, object, cluster, .. } = *self;
        let name = &cluster.name;
        let namespace = &cluster.namespace;
        match result {
            Ok(()) => {
                tracing::info!(name, namespace, %step, "step taken");
                // These two steps alternate during an update, and would hide the other Events.
                let alternates = matches!(step, Step::OfferTemplate | Step::RestoreTemplate);
                // `bootstrap.fromNewest` retries every minute, and would also hide the other Events.
                let is_retry = matches!(step, Step::StartRestore { .. })
                    && object.status_or_default().bootstrap.is_some();
                if !alternates && !is_retry {
                    context
                        .publish(object, EventType::Normal, step.reason(), step.to_string())
                        .await;
                }
            }
            Err(StepError::MovingClients) => {
                tracing::info!(name, namespace, %step, "the member's clients are moving");
            }
            Err(StepError::TooEarly(reason)) => {
                tracing::info!(name, namespace, %step, reason, "the cluster is not ready for a step");
            }
            Err(error) if error.is_conflict() => {
                tracing::info!(name, namespace, %step, "an object has changed meanwhile");
            }
            Err(error) => {
                tracing::warn!(name, namespace, %step, %error, "step failed");
                // A restore publishes an Event for each of its phases instead.
                if !matches!(step, Step::Switch(_)) {
                    let note = format!("cannot {step}: {error}");
                    context.publish(object, EventType::Warning, "StepFailed", note).await;
                }
            }
        }
    }
}
