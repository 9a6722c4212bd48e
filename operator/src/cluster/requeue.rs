//! Chooses when to requeue a cluster. A watch event may trigger the next reconcile earlier.

use std::time::Duration;

use k8s_openapi::jiff::Timestamp;

use super::apply::forecast::rules::Forecast;
use super::decide::Choice;
use super::decide::step::Plan;
use super::idle::{self, Idle};
use super::secure::Security;
use super::sizing::report::Volumes;
use super::state::{Observation, Subject};
use crate::api::reasons;
use crate::api::v1alpha1::ClusterStatus;
use crate::cache::Pass;
use crate::member_client::Members;
use crate::queue::Next;

/// The pause after a step. Most steps also end the pause early, because they change a watched object.
pub(super) const AFTER_STEP: Duration = Duration::from_millis(200);
/// The pause after a change of the member list that came a moment too early.
pub(super) const WHILE_JOINING: Duration = Duration::from_millis(500);
pub(super) const WHILE_WAITING: Duration = Duration::from_secs(2);
const WHILE_SETTLED: Duration = Duration::from_secs(15);
/// The shortest time for which a monitor starts. A monitor ends with a reconcile that reads everything again, so a
/// cluster whose forecast is due sooner is requeued for cached reconciles instead.
const IDLE_TIME_MIN: Duration = Duration::from_secs(31);

/// The results of a completed reconcile.
pub(super) struct Requeue<'a> {
    pub(super) subject: &'a Subject,
    pub(super) choice: &'a Choice,
    /// The status that the reconcile has written.
    pub(super) status: &'a ClusterStatus,
    /// The pause that the outcome of a step asks for, if the reconcile has taken one.
    pub(super) after_step: Option<Next>,
    /// Whether the record of a failed restore is still missing on a PVC.
    pub(super) has_unrecorded_failure: bool,
    pub(super) forecast: &'a Forecast,
}

impl Requeue<'_> {
    /// Returns when to requeue. For a settled cluster, it returns a [monitor](idle) of the members and Secrets.
    pub(super) async fn next(
        mut self,
        pass: &Pass,
        security: Security,
        clients: Members,
        seen: Observation,
    ) -> Next {
        if security.must_sync_again {
            pass.discard_cache();
        }
        let next = self.after_step.take().unwrap_or_else(|| self.without_step());
        let Next::Poll(pause) = next else { return next };
        // The clients of a cut-off member are moved a few seconds after its pod has left the Service.
        let is_due_soon = self.is_restoring() || !seen.slow_disks.cut_off.is_empty();
        if security.is_busy || security.must_sync_again || is_due_soon {
            return Next::Poll(pause.min(WHILE_WAITING));
        }
        let Subject { cluster, .. } = self.subject;
        let volumes = Volumes::of(self.subject, &seen, self.status, Timestamp::now());
        let calm_live_bytes = volumes.calm_live_bytes();
        let due = self.forecast.pause.into_iter().chain(volumes.pause()).min();
        let idle = self.is_settled().then(|| security.into_idle(cluster, clients, seen));
        match (idle.flatten(), due) {
            (None, _) => Next::Poll(pause),
            (Some(_), Some(due)) if due < IDLE_TIME_MIN => Next::Poll(due.min(idle::POLL)),
            (Some(idle), due) => {
                // The monitor needs the auth revision, which only a reconcile with fresh reads has, because only it
                // compares users.
                pass.end_if_cached().await;
                Idle { forecast_key: self.forecast.key_version.clone(), calm_live_bytes, ..idle }
                    .start(pass.server(), due)
            }
        }
    }

    fn without_step(&self) -> Next {
        let old = self.subject.object.status_or_default();
        let has_new_id = self.status.cluster_id != old.cluster_id;
        let grown_to = |status: &ClusterStatus| status.storage.as_ref()?.grown_to.clone();
        match self.choice.plan {
            // The next reconcile requests the recorded size.
            _ if grown_to(self.status) != grown_to(&old) => Next::Step(AFTER_STEP),
            Plan::Settled => Next::Poll(WHILE_SETTLED),
            // The next reconcile can act on the recorded cluster ID.
            _ if has_new_id => Next::Step(AFTER_STEP),
            _ => Next::Poll(WHILE_WAITING),
        }
    }

    fn is_restoring(&self) -> bool {
        let is_unfinished =
            self.choice.restore.as_ref().is_some_and(|restore| !restore.phase.is_final());
        is_unfinished || self.choice.preparation.is_some() || self.has_unrecorded_failure
    }

    fn is_settled(&self) -> bool {
        let is_asleep =
            self.subject.cluster.desired.hibernated && self.choice.plan == Plan::Settled;
        // This condition ends with time, which no monitor notices.
        let is_expiring = self.status.is(reasons::TEMPLATE_EDITED);
        (self.status.is("Ready") || is_asleep && !self.status.is("Degraded")) && !is_expiring
    }
}
