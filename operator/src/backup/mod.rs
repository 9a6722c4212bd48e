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
//! observe  (I/O)   the objects, and the report in each pod's termination message (`outcome`)
//! rules    (pure)  (Observed, now) -> ordered actions (`plan`), and the status
//! execute  (I/O)   these actions; after a refusal, the rules decide again
//! ```

pub(crate) mod archiver;
pub(crate) mod backoff;
mod cron;
mod execute;
pub(crate) mod forecast;
mod health;
pub(crate) mod job;
mod names;
mod observe;
mod observed;
mod outcome;
mod plan;
mod readiness;
mod restarts;
mod rules;
mod schedule;
pub(crate) mod settings;
mod state;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod volume;
mod window;

use std::time::Duration;

use k8s_openapi::jiff::Timestamp;

use self::execute::Executor;
use self::observe::Observer;
use self::rules::single::{self, Stage};
use crate::api::v1alpha1::QuorateBackup;
use crate::cache::Pass;
use crate::queue::{Key, Next};

pub(crate) use observe::secret_versions;
pub(crate) use outcome::Outcome;
pub(crate) use restarts::Restarts;
pub(crate) use schedule::reconcile_pass as reconcile_schedule_pass;
pub(crate) use state::snapshot;

const WHILE_RUNNING: Duration = Duration::from_secs(3);

/// Starts the Job of a backup, or records how it ended, in a fresh or a cached pass.
pub(crate) async fn reconcile_pass(pass: &Pass, (namespace, name): &Key) -> kube::Result<Next> {
    let observer = Observer { client: &pass.context.client, namespace };
    let backup = observer.api::<QuorateBackup>().get_opt(name).await?;
    let Some(backup) = backup.filter(|it| it.metadata.deletion_timestamp.is_none()) else {
        return Ok(Next::Event);
    };
    let observed = observer.backup(backup).await?;
    let now = Timestamp::now();
    let mut executor = Executor::new(pass, &observed.backup);
    executor.cluster = observed.cluster.as_ref();
    let stage = executor.execute(|answers| single::decide(&observed, answers, now)).await;
    match (stage, executor.error) {
        (Stage::Finished, _) => Ok(Next::Event),
        (Stage::Interrupted, Some(error)) => Err(error),
        _ => Ok(Next::Poll(WHILE_RUNNING)),
    }
}
