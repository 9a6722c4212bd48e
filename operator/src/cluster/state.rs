//! The values that pass from one phase of a reconcile to the next. They are plain data, without any client.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::jiff::Timestamp;
use quorate_proto::jobs::{Report, Warning};

use super::apply::forecast::rules::Forecast;
use super::apply::slow_disks::SlowDisks;
use super::children::Children;
use super::decide::bootstrap::Bootstrap;
use super::decide::rollback::{Mark, Rollback};
use super::desired::Cluster;
use super::inventory::Shortage;
use super::observed::{Observed, Ordinal};
use super::replies::Replies;
use super::topology::Nodes;
use super::volume_failure::VolumeFailure;
use crate::api::v1alpha1::{
    FromNewest, QuorateBackupSchedule, QuorateCluster, RestoreRequest, Snapshot,
};
use crate::values::Version;

/// The cluster that a reconcile works on. This is the result of `prepare`.
pub(crate) struct Subject {
    /// The stored object, with the operator's defaults in its spec. Its status is that of the previous reconcile.
    pub(crate) object: QuorateCluster,
    pub(crate) children: Children,
    /// The desired state. It has the TLS ports of the next pod once `secure` has chosen them.
    pub(crate) cluster: Cluster,
}

/// The results of `observe`, in the order in which they are read. A field has its default until then.
#[derive(Default)]
pub(crate) struct Observation {
    pub(crate) outages: Outages,
    /// The nodes of the Kubernetes cluster, if a recent list of them exists.
    pub(crate) nodes: Option<Arc<Nodes>>,
    pub(crate) observed: Observed,
    pub(crate) replies: Replies,
    pub(crate) stores: Stores,
    /// Set if the member list comes from a disk that was rolled back.
    pub(crate) rollback: Option<Rollback>,
    /// The PVCs that are known to be rolled back, from this observation or an earlier one.
    pub(crate) rolled_back: BTreeMap<Ordinal, Mark>,
    /// Whether the annotation `replace-member` names an ID that the cluster has never had.
    pub(crate) is_named_member_unknown: bool,
    /// A member or a backup Job that may still dial the scheme that the next roll drops.
    pub(crate) unmoved_dialer: Option<String>,
    pub(crate) start: Start,
    pub(crate) job_release: JobRelease,
    pub(crate) slow_disks: SlowDisks,
    /// The request for a restore under the same name, with its snapshot or archive, if that was found.
    pub(crate) restore_source: Option<(RestoreRequest, Box<Snapshot>)>,
}

/// The verdict on the image of the backup Jobs.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) enum JobRelease {
    #[default]
    Supported,
    /// The image is supported too, but the user numbers the images, so its tag may look old.
    OwnNumbers,
    /// The image with this tag has an unsupported release.
    Old(String),
}

/// The facts that the members report about their stores.
#[derive(Default)]
pub(crate) struct Stores {
    /// The release of each responding member, if it has told that.
    pub(crate) releases: BTreeMap<Ordinal, Option<Version>>,
    /// The responding members whose release does not read the file with the quota.
    pub(crate) without_quota_file: BTreeSet<Ordinal>,
    /// The bytes that no compaction can free, for the responding members that report them.
    pub(crate) live_bytes: BTreeMap<Ordinal, u64>,
}

/// The facts about the pods that do not serve.
#[derive(Default)]
pub(crate) struct Outages {
    pub(crate) overdue: BTreeMap<Ordinal, Overdue>,
    /// The records that the PVCs get, also for failures that have only just begun.
    pub(crate) volume_failures: BTreeMap<Ordinal, VolumeFailure>,
}

/// A pod that has not been ready for longer than `repair.after`. Its member may still respond, as it does without a quorum.
#[derive(Clone, Debug)]
pub(crate) struct Overdue {
    pub(crate) since: Timestamp,
    /// The reason why the server does not run, mostly in the words of Kubernetes.
    pub(crate) obstacle: Option<String>,
    /// Whether Kubernetes has found no node for the pod, or could not mount its data volume, for longer than `repair.after`.
    pub(crate) is_blocked: bool,
    /// The finalizers that hold the pod, if it was deleted.
    pub(crate) finalizers: Vec<String>,
}

/// The state of the Job that fills the first PVC of a new cluster.
#[derive(Default)]
pub(crate) struct Start {
    /// The reason why the Job does not start.
    pub(crate) obstacle: Option<String>,
    /// Whether the Job has reported that auth is on in the restored data.
    pub(crate) has_auth: bool,
    /// The Job's warning that the target has a newer backup.
    pub(crate) newer_backup: Option<Warning>,
    /// The report of a successful Job of `bootstrap.fromBackup`, unless its pod is gone.
    pub(crate) restore_report: Option<Report>,
    /// Whether that Job has restored a time or a revision.
    pub(crate) restores_moment: bool,
    pub(crate) bootstrap: Bootstrap,
    /// The target of `bootstrap.fromNewest`, or the target in which a user has chosen a backup.
    pub(crate) newest: Option<FromNewest>,
    pub(crate) searches: SearchJobs,
    /// Whether a user has replaced or accepted the data with which the cluster began.
    pub(crate) is_data_settled: bool,
    pub(crate) lost: Option<LostRestore>,
    /// Set if the Job has found its backup too large for the PVC.
    pub(crate) shortage: Option<Shortage>,
    /// The Job, if its command has failed too often. A restore under the same name has a Job of the same name, and also
    /// sets this field.
    pub(crate) exhausted_job: Option<Job>,
}

/// The Jobs that search the targets of a new cluster's schedules.
#[derive(Default)]
pub(crate) struct SearchJobs {
    /// Whether the cluster has or needs such a Job.
    pub(crate) exist: bool,
    /// The targets whose Job is yet to be created.
    pub(crate) missing: Vec<FromNewest>,
    /// The Jobs to delete.
    pub(crate) spent: Vec<Job>,
}

/// A lost node that holds up a restore Job.
pub(crate) struct LostRestore {
    pub(crate) message: String,
    /// Whether the node has been lost for longer than `repair.after`. Only then the message has a command.
    pub(crate) is_overdue: bool,
}

/// The result of `apply`.
#[derive(Default)]
pub(crate) struct Applied {
    /// The changes that have failed, in words. Each one ends `Ready`.
    pub(crate) failures: Vec<String>,
    /// A refusal that leaves the cluster as healthy as before, so it only extends the message of `Ready`.
    pub(crate) hint: Option<String>,
    /// The reason why the API server has refused to expand a PVC.
    pub(crate) refused_expansion: Option<String>,
    /// Whether the StatefulSet has an outdated template for PVCs, and the API server would accept its successor.
    pub(crate) is_set_outdated: bool,
    pub(crate) forecast: Forecast,
    /// The backup schedules of the cluster, unless they could not be read.
    pub(crate) schedules: Option<Vec<QuorateBackupSchedule>>,
}
