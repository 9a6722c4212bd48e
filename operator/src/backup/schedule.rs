//! Reconciles a schedule: observes it, lets the rules decide, executes their actions, and reports.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::batch::v1::CronJob;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;
use kube::api::{Patch, PatchParams};
use kube::core::PartialObjectMeta;
use kube::runtime::controller::Action;
use kube::runtime::events::EventType;
use serde_json::json;

use super::cron::longest_gap_s;
use super::execute::Executor;
use super::observe::Observer;
use super::rules::{self, Verdict};
use crate::api::added::ExtendedSchedule;
use crate::api::backup::QuorateBackupSchedule;
use crate::context::Context;
use crate::metrics::ScheduleGauges;

const INTERVAL: Duration = Duration::from_secs(45);
/// Every second reconcile refreshes the recovery window.
const WHILE_ARCHIVING: Duration = Duration::from_secs(30);
const WHILE_FAILING: Duration = Duration::from_secs(10);

/// Keeps the CronJobs of a schedule, records finished backups, and deletes old ones.
///
/// # Errors
/// The API server did not answer. The controller tries again.
pub async fn reconcile(
    object: Arc<PartialObjectMeta<QuorateBackupSchedule>>,
    context: Arc<Context>,
) -> kube::Result<Action> {
    let (name, namespace) = (object.name_any(), object.namespace().unwrap_or_default());
    let observer = Observer { client: &context.client, namespace: &namespace };
    let schedules = observer.api::<ExtendedSchedule>();
    let Some(schedule) =
        schedules.get_opt(&name).await?.filter(|it| it.metadata.deletion_timestamp.is_none())
    else {
        ScheduleGauges::default().export(&namespace, &name);
        return Ok(Action::await_change());
    };
    let (verdict, verifies_since) = Box::pin(keep(&schedule, &observer, &context)).await;

    // Report.
    gauges(&schedule, &verdict, verifies_since).export(&namespace, &name);
    let Verdict { status, health, is_changing } = verdict;
    let (old, problem) = (schedule.extended_status(), health.problem());
    if status != old {
        let patch = json!({"status": status});
        schedules.patch_status(&name, &PatchParams::default(), &Patch::Merge(&patch)).await?;
        if let Some(message) = problem.filter(|_| problem != old.message.as_ref()) {
            context.publish(&schedule, EventType::Warning, "ScheduleFails", message.clone()).await;
        }
    }
    Ok(Action::requeue(
        match status.released.continuous.filter(|archive| archive.lag_seconds.is_some()) {
            _ if problem.is_some() || is_changing || !health.is_ready() => WHILE_FAILING,
            Some(_) => WHILE_ARCHIVING,
            None => INTERVAL,
        },
    ))
}

/// Returns the verdict, and the creation of the CronJob that verifies the newest backup.
async fn keep(
    schedule: &ExtendedSchedule,
    observer: &Observer<'_>,
    context: &Context,
) -> (Verdict, Option<Time>) {
    let unobserved = |problem, error: kube::Error| {
        (rules::unobserved(schedule, problem, &error.to_string(), Timestamp::now()), None)
    };
    let saves = match observer.api::<CronJob>().get_opt(&schedule.name_any()).await {
        Ok(saves) => saves,
        Err(error) => return unobserved(None, error),
    };
    let mut executor = Executor::new(context, schedule);
    let problem =
        executor.execute(|answers| rules::precaution(schedule, saves.as_ref(), answers)).await;
    let (observed, common) = match observer.schedule(schedule, saves).await {
        Ok(observed) => observed,
        Err(error) => return unobserved(problem, error),
    };
    executor.common = common;
    let now = Timestamp::now();
    let verdict = executor.execute(|answers| rules::decide(&observed, answers, now)).await;
    (verdict, observed.cron_jobs.verifies.and_then(|found| found.object.creation_timestamp()))
}

fn gauges(
    schedule: &QuorateBackupSchedule,
    Verdict { status, health, .. }: &Verdict,
    verifies_since: Option<Time>,
) -> ScheduleGauges {
    let seconds = |time: &Option<Time>| Some(time.as_ref().map_or(0, |time| time.0.as_second()));
    let verify = schedule.spec.verify.as_ref();
    let verify_interval = verify.and_then(|verify| longest_gap_s(&verify.schedule));
    // `verify` may be much younger than its schedule.
    let age_s = verifies_since.map(|it| Timestamp::now().duration_since(it.0).as_secs());
    let was_due = status.last_verified.is_some() || age_s > verify_interval;
    ScheduleGauges {
        created: seconds(&schedule.metadata.creation_timestamp),
        last_success: seconds(&status.last_success),
        last_verified: verify.filter(|_| was_due).and(seconds(&status.last_verified)),
        interval: longest_gap_s(&schedule.spec.schedule),
        verify_interval,
        suspended: Some(health.is_suspended.into()),
        failing: Some(health.problem().is_some().into()),
        archive_lag: status.continuous.as_ref().and_then(|archive| archive.lag_seconds),
        archive_defects: status.added.continuous.as_ref().map(rules::defects),
    }
}
