//! The state from which the rules decide: everything that one reconcile has read.

use std::collections::BTreeSet;

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::PodSpec;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;
use quorate_proto::jobs::{ArchiverStatus, Fault};

use super::backoff::SecretVersions;
use super::job;
use super::outcome::Outcome;
use super::plan::{Action, Kind};
use super::state::ClientService;
use crate::api::v1alpha1::{QuorateBackup, QuorateBackupSchedule, QuorateCluster, Target};
use crate::job_state::{self, End};

/// A schedule with its objects.
pub(super) struct Observed {
    pub(super) schedule: QuorateBackupSchedule,
    /// The records with the label of the schedule.
    pub(super) backups: Vec<QuorateBackup>,
    /// Read after `backups`. So the cluster existed after the end of each backup that is finished there.
    pub(super) cluster: Option<QuorateCluster>,
    pub(super) service: ClientService,
    pub(super) jobs: Jobs,
    pub(super) cron_jobs: CronJobs,
    pub(super) archiver: ObservedArchiver,
    pub(super) held_volumes: HeldVolumes,
    /// The Secrets of the Jobs. A cached pass has them only while a failed Job awaits a correction.
    pub(super) secrets: SecretVersions,
}

/// A single backup, or one record of a schedule.
pub(super) struct ObservedBackup {
    pub(super) backup: QuorateBackup,
    /// Once the backup has a Job or has ended, the Service is not read, and counts as missing.
    pub(super) service: ClientService,
    /// The Job with the name of the backup.
    pub(super) run: Option<Run>,
    /// Only read for an unfinished backup. If it is single and has no key, these are all schedules of the namespace. If
    /// its Job has reported another cluster ID than the present one, they include the schedules of its cluster.
    pub(super) schedules: Vec<QuorateBackupSchedule>,
    /// Only read while the backup is unfinished.
    pub(super) cluster: Option<QuorateCluster>,
    pub(super) held_volumes: HeldVolumes,
}

/// A Job with the state of its pods. If no rule needs those, the outcome has only the end of the Job.
#[derive(Clone)]
pub(super) struct Run {
    pub(super) job: Job,
    pub(super) outcome: Outcome,
}

impl Run {
    /// Returns the action that ends the retries of a Job whose command has failed too often.
    pub(super) fn giving_up(&self) -> Option<Action> {
        let (name, patch) = (self.job.name_any(), job_state::giving_up(&self.job));
        self.outcome.state.is_exhausted.then_some(Action::Patch { kind: Kind::Job, name, patch })
    }

    pub(super) fn has_failed(&self) -> bool {
        self.outcome.end == Some(End::Failed)
    }
}

/// The Jobs of a schedule. Each list begins with the oldest Job.
#[derive(Default)]
pub(super) struct Jobs {
    pub(super) saves: Vec<Run>,
    pub(super) checks: Vec<Run>,
    pub(super) verifications: Vec<Run>,
    pub(super) archive_verifications: Vec<Run>,
    /// The Jobs that have the name for the deletion of a record, whatever their owner is.
    pub(super) deletions: Vec<Run>,
}

impl Jobs {
    pub(super) fn are_any_running(&self) -> bool {
        let Self { saves, checks, verifications, archive_verifications, deletions } = self;
        let all = [saves, checks, verifications, archive_verifications, deletions];
        all.into_iter().flatten().any(|run| run.outcome.end.is_none())
    }

    /// Returns whether a deletion has failed, or the latest verification of either kind.
    pub(super) fn may_pause(&self) -> bool {
        let verifications = self.verifications.last().into_iter();
        let mut runs =
            verifications.chain(self.archive_verifications.last()).chain(&self.deletions);
        runs.any(Run::has_failed)
    }
}

/// The CronJobs that have the names of those of a schedule, whatever their owner is.
pub(super) struct CronJobs {
    pub(super) saves: Option<ObservedCronJob>,
    pub(super) verifies: Option<ObservedCronJob>,
    pub(super) verifies_archive: Option<ObservedCronJob>,
}

pub(super) struct ObservedCronJob {
    pub(super) object: CronJob,
    /// The latest Event about a Job that was not created.
    pub(super) warning: Option<(Timestamp, String)>,
    /// The longest time between two runs, or `None` if there is no next run.
    pub(super) gap_s: Option<i64>,
}

/// An error here only becomes a problem in the status, so that the schedule's snapshots go on.
pub(super) struct ObservedArchiver {
    pub(super) deployment: Result<Option<Deployment>, String>,
    /// Only read while the spec asks for an archiver.
    pub(super) surroundings: Result<Surroundings, String>,
}

#[derive(Default)]
pub(super) struct Surroundings {
    pub(super) access: Access,
    /// The resource version of the Secret with the key, if that Secret exists.
    pub(super) key_version: Option<String>,
    /// The resource versions of the archiver's other Secrets.
    pub(super) credentials: SecretVersions,
    /// The newest pod that is not terminating.
    pub(super) pod: Option<ArchiverPod>,
    /// Whether a working archiver has to wait before it restarts, because other archivers may be restarting.
    pub(super) must_await_turn: bool,
}

pub(super) struct ArchiverPod {
    pub(super) spec: PodSpec,
    /// The response to `GET /status`.
    pub(super) status: Option<ArchiverStatus>,
    /// The reason why there is no response.
    pub(super) cause: Option<String>,
    /// Whether the pod has no node yet, and an autoscaler may still add one.
    pub(super) awaits_new_node: bool,
    /// The fault in the response, or that of the last exit.
    pub(super) fault: Option<Fault>,
}

/// The state of an archiver's restart.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) enum Restart {
    /// No archiver is desired.
    #[default]
    Needless,
    AwaitsTurn,
    Begins,
    /// The Deployment is as desired, but its pod does not archive.
    Unfinished,
    /// The desired pod archives. The newest restorable moment is this many seconds old.
    Archives {
        lag_s: f64,
    },
}

/// The pods that can use a target at the same time.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Access {
    #[default]
    Any,
    OneNode,
    OnePod,
}

/// The [labels](job::volume_label) of the PVCs that an archiver keeps attached to its node.
#[derive(Default)]
pub(super) struct HeldVolumes(pub(super) BTreeSet<String>);

impl HeldVolumes {
    pub(super) fn has(&self, target: &Target) -> bool {
        job::volume_label(target).is_some_and(|label| self.0.contains(&label))
    }
}
