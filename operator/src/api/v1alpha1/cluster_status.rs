//! The status of a `QuorateCluster`. The comments here become the field descriptions that `kubectl explain` shows.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::bootstrap::{BootstrapStatus, ForecastStatus};
use super::restore::RestoreStatus;
use super::security::SecurityStatus;

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub struct ClusterStatus {
    /// The `metadata.generation` that this status describes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) observed_generation: Option<i64>,
    /// A summary in one word. Automation should use the conditions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) phase: Option<String>,
    /// ID of the cluster, as `etcdctl` prints it.
    #[serde(rename = "clusterID", skip_serializing_if = "Option::is_none")]
    pub(crate) cluster_id: Option<String>,
    /// The member list.
    pub(crate) members: Vec<MemberStatus>,
    /// Name of the leader.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) leader: Option<String>,
    /// Lowest version of the members.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) version: Option<String>,
    /// The quota that the members last reported. Until the first member runs, the quota with which it will start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) quota_bytes: Option<Quantity>,
    /// Members that vote and serve clients.
    pub(crate) ready_members: i32,
    /// Members in the member list.
    pub(crate) replicas: i32,
    /// Selects the members' pods.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) selector: Option<String>,
    /// The latest step that could affect the quorum.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) operation: Option<Operation>,
    /// The time since which each attempt at `operation` has been refused.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) refused_since: Option<Time>,
    /// The backup that was completed last.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) last_backup: Option<LastBackup>,
    /// The state of the cluster's backups in one word: `None`, `Unscheduled`, `Suspended`, `Failing`, `NoneYet` or `Scheduled`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) backups: Option<String>,
    /// The size of the members' PVCs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) storage: Option<StorageStatus>,
    /// The state of TLS and auth.
    pub(crate) security: SecurityStatus,
    /// `Ready`, `Available`, `Progressing`, `Degraded`, `Secure` and `RotatingCA`. `Colocated`, `Copied`, `NewerBackup`, `OldStorageClass`,
    /// `OutOfMemory`, `SlowDisk`, `SmallStorage`, `Stalled`, `StorageLimited` and `TemplateEdited` appear while they are true. `Hibernated` replaces `Ready` once all pods are gone.
    /// `bootstrap.fromNewest` adds `Recoverable`. A new cluster is `Withheld` while its backups may have newer data.
    /// `OldRelease` is true while the members or the backup Jobs have an image that the operator no longer supports.
    pub(crate) conditions: Vec<Condition>,
    /// The requests in the cluster's annotations. A script can wait for its request to appear in `completed`.
    #[serde(skip_serializing_if = "RequestsStatus::is_empty")]
    pub(crate) requests: RequestsStatus,
    /// The record by which the operator finds edits of the StatefulSet's pod template.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) template: Option<TemplateStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) restore: Option<RestoreStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) bootstrap: Option<BootstrapStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) forecast: Option<ForecastStatus>,
    /// The IDs of the clusters that restores have replaced, and whose PVCs still exist. The oldest comes first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) former_clusters: Vec<String>,
    /// A bound above all revisions that members have reported. A restore under the same name exceeds it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) revision_bound: Option<i64>,
}

impl ClusterStatus {
    /// Returns whether the condition of this type is true.
    pub(crate) fn is(&self, type_: &str) -> bool {
        self.true_condition(type_).is_some()
    }

    /// Returns the condition of this type, if it is true.
    pub(crate) fn true_condition(&self, type_: &str) -> Option<&Condition> {
        self.conditions
            .iter()
            .find(|condition| condition.type_ == type_ && condition.status == "True")
    }

    /// Returns whether a quorum served when the operator last saw the members. Only a true `Available` becomes unknown.
    pub(crate) fn was_available(&self) -> bool {
        self.conditions.iter().any(|found| found.type_ == "Available" && found.status != "False")
    }
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub(crate) struct MemberStatus {
    /// Name of the member and its pod.
    pub(crate) name: String,
    /// ID as `etcdctl member list` prints it.
    pub(crate) id: String,
    /// `Leader`, `Follower`, `Learner` or `Unreachable`.
    pub(crate) role: String,
    /// Image tag of the pod.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) version: Option<String>,
    /// Whether the member has a leader, is caught up and, unless it is a learner, is ready.
    pub(crate) healthy: bool,
    /// Raft log entries that the leader has and this member has not applied.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) lag: Option<i64>,
    /// Bytes of data on disk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) db_size: Option<i64>,
    /// The node that runs the pod.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) node: Option<String>,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct StorageStatus {
    /// The size that the operator requests for each PVC. It exceeds `storage.size` after a growth.
    pub(crate) size: Quantity,
    /// The size that the live data has last called for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) grown_to: Option<Quantity>,
    /// The size of the PVC that a running restore fills, if its backup did not fit `size`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) restore_size: Option<Quantity>,
    /// The time since which a volume has been smaller than `size`, or a member has lacked the quota of that size.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) expanding_since: Option<Time>,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
pub(crate) struct LastBackup {
    /// Name of the QuorateBackup.
    pub(crate) name: String,
    /// The time at which the operator saw that it is complete.
    pub(crate) time: Time,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
pub(crate) struct Operation {
    /// The step in words.
    pub(crate) what: String,
    /// The member that the step affects.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) member: Option<String>,
    /// The start of the step.
    pub(crate) since: Time,
    /// The operator process that took the step.
    pub(crate) by: String,
    /// The reason why the last attempt failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<String>,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(default)]
pub(crate) struct RequestsStatus {
    /// The values of the requests that wait or run, by the annotation's name without `quorate.io/`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) pending: BTreeMap<String, String>,
    /// The values of the latest requests after which the cluster has become ready, by the same names.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) completed: BTreeMap<String, String>,
}

impl RequestsStatus {
    fn is_empty(&self) -> bool {
        self.pending.is_empty() && self.completed.is_empty()
    }
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct TemplateStatus {
    /// Hash of the template that the operator has last written.
    pub(crate) sent: String,
    /// Hash of the template that the API server has returned for it, with defaults and the changes of webhooks.
    pub(crate) returned: String,
    /// The StatefulSet's revisions that were in use when the template last had no edit.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) revisions: Vec<String>,
    /// The revisions with an edit, while a pod may have them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) edited_revisions: Vec<String>,
    /// The edits that the operator has undone. They are forgotten five minutes after the last one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) edits: Option<TemplateEdits>,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub(crate) struct TemplateEdits {
    /// The edited fields.
    pub(crate) fields: Vec<String>,
    /// How often an edit of these fields has returned.
    pub(crate) returns: i32,
    /// The time of the last undo.
    pub(crate) undone_at: Time,
}
