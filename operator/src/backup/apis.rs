//! The clients that the parts of a schedule's reconcile share.

use k8s_openapi::api::batch::v1::{CronJob, Job};
use kube::Api;

use crate::api::added::ExtendedBackup;
use crate::context::Context;

/// The Kubernetes API for the objects of one schedule.
pub(super) struct Apis<'a> {
    pub(super) context: &'a Context,
    pub(super) cron_jobs: Api<CronJob>,
    pub(super) jobs: Api<Job>,
    pub(super) backups: Api<ExtendedBackup>,
}
