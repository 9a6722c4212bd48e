//! Reconciles backups and their schedules.
//!
//! ```text
//! QuorateBackup           -> Job, which saves the snapshot; its report becomes the status of the backup
//! QuorateBackupSchedule   -> CronJob, whose Jobs do the same; each Job gets a QuorateBackup as its record
//!                         -> Job that checks the target
//!                         -> CronJobs that verify the newest backup and the archive
//!                         -> Jobs that delete backups beyond the retention
//!                         -> Deployment of the archiver, which uploads every change between the backups
//! ```
//!
//! Kubernetes watches the clock and starts the Jobs, so backups go on while the operator is away.
//!
//! ```text
//! observe  (I/O)   the objects, and the report in each pod's termination message (`outcome`, `legacy`)
//! rules    (pure)  (Observed, now) -> ordered actions (`plan`), and the status
//! execute  (I/O)   these actions; after a refusal, the rules decide again
//! ```

pub(crate) mod archiver;
mod cron;
pub(crate) mod encryption;
mod execute;
mod health;
pub mod job;
mod legacy;
mod names;
mod observe;
mod observed;
mod outcome;
mod plan;
mod readiness;
mod rules;
mod schedule;
pub(crate) mod settings;
mod state;
#[cfg(test)]
mod tests;
pub(crate) mod volume;
mod window;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;
use kube::core::PartialObjectMeta;
use kube::runtime::controller::Action;

use self::execute::Executor;
use self::observe::Observer;
use self::rules::single::{self, Stage};
use crate::api::added::ExtendedBackup;
use crate::api::backup::QuorateBackup;
use crate::context::Context;

pub(crate) use outcome::{Outcome, end_of};
pub use schedule::reconcile as reconcile_schedule;
pub(crate) use state::snapshot;

const WHILE_RUNNING: Duration = Duration::from_secs(3);

/// Starts the Job of a backup, or records how it ended.
///
/// # Errors
/// The API server did not answer. The controller tries again.
pub async fn reconcile(
    object: Arc<PartialObjectMeta<QuorateBackup>>,
    context: Arc<Context>,
) -> kube::Result<Action> {
    let namespace = object.namespace().unwrap_or_default();
    let observer = Observer { client: &context.client, namespace: &namespace };
    let backup = observer.api::<ExtendedBackup>().get_opt(&object.name_any()).await?;
    let Some(backup) = backup.filter(|it| it.metadata.deletion_timestamp.is_none()) else {
        return Ok(Action::await_change());
    };
    let (observed, common) = observer.backup(backup).await?;
    let now = Timestamp::now();
    let mut executor = Executor::new(&context, &observed.backup);
    executor.common = common;
    let stage = executor.execute(|answers| single::decide(&observed, answers, now)).await;
    match (stage, executor.error) {
        (Stage::Finished, _) => Ok(Action::await_change()),
        (Stage::Interrupted, Some(error)) => Err(error),
        _ => Ok(Action::requeue(WHILE_RUNNING)),
    }
}
