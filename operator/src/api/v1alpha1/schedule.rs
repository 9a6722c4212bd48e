//! The kind `QuorateBackupSchedule`. The comments here become the field descriptions that `kubectl explain` shows.
#![allow(unreachable_pub, reason = "the derived schemas copy each struct into a function")]

use k8s_openapi::api::core::v1::LocalObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};

use super::backup::{Store, Target};
use super::encryption::Encryption;
use super::kind::kind;

kind!(QuorateBackupSchedule, GeneratedSchedule, ScheduleSpec, ScheduleStatus);

/// Regular backups of a cluster.
#[derive(CustomResource, KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[kube(
    group = "quorate.io",
    version = "v1alpha1",
    kind = "QuorateBackupSchedule",
    namespaced,
    shortname = "qbs",
    status = "ScheduleStatus",
    derive = "PartialEq",
    root = "GeneratedSchedule",
    annotation("helm.sh/resource-policy", "keep"),
    doc = "Regular backups of a cluster.",
    validation = Rule::new("size(self.metadata.name) <= 40")
        .message("the names of the backups begin with this name: at most 40 characters"),
    printcolumn(name = "Cluster", type_ = "string", json_path = ".spec.clusterRef.name"),
    printcolumn(name = "Schedule", type_ = "string", json_path = ".spec.schedule"),
    printcolumn(name = "Suspended", type_ = "boolean", json_path = ".spec.suspend"),
    printcolumn(name = "Last Success", type_ = "date", json_path = ".status.lastSuccess"),
    printcolumn(name = "Last Verified", type_ = "date", json_path = ".status.lastVerified"),
    printcolumn(name = "Message", type_ = "string", json_path = ".status.message"),
    printcolumn(name = "Restorable From", type_ = "string", json_path = ".status.continuous.from"),
    printcolumn(name = "Restorable To", type_ = "string", json_path = ".status.continuous.to"),
    printcolumn(name = "Gaps", type_ = "integer", json_path = ".status.continuous.gaps"),
    printcolumn(name = "Lag Seconds", type_ = "integer", json_path = ".status.continuous.lagSeconds"),
    printcolumn(name = "Gap Seconds", type_ = "integer", json_path = ".status.continuous.gapSeconds"),
    printcolumn(name = "Last Gap", type_ = "string", json_path = ".status.continuous.lastGap")
)]
#[serde(rename_all = "camelCase")]
pub struct ScheduleSpec {
    /// The cluster, in the same namespace.
    pub cluster_ref: LocalObjectReference,
    /// Cron expression for the backups: `0 3 * * *` is every night at three.
    pub(crate) schedule: String,
    /// Time zone of the schedules, such as `Europe/Berlin`. Default: that of the Kubernetes cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) time_zone: Option<String>,
    /// Deletion of old backups.
    #[serde(default)]
    pub(crate) retention: Retention,
    /// Regular checks of the newest backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) verify: Option<Verify>,
    /// Archives every change between the backups, for a restore to any second. `{}` turns it on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) continuous: Option<Continuous>,
    /// Pauses the schedule and its archiver.
    #[serde(default)]
    pub(crate) suspend: bool,
    pub(crate) target: Target,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) encryption: Option<Encryption>,
    /// Saves the first backup of each cluster at once, without waiting for `schedule`. A failure is repeated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) immediate: Option<bool>,
}

impl QuorateBackupSchedule {
    pub(crate) fn store(&self) -> Store<'_> {
        Store { target: &self.spec.target, encryption: self.spec.encryption.as_ref() }
    }
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub struct Retention {
    /// Number of successful backups to keep. Older ones are deleted, except the newest verified backup.
    // The API server warns about the format `uint32`.
    #[schemars(range(min = 1), extend("format" = "int64"))]
    #[serde(deserialize_with = "saturating_count")]
    pub keep_last: u32,
    /// Also deletes backups that are older than this, such as `30d` or `12h`. The newest backup and the newest
    /// verified backup stay.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 7), regex(pattern = "^[1-9][0-9]*[smhd]$"))]
    pub(crate) max_age: Option<String>,
}

/// The released schema has no maximum, and one unreadable schedule would fail each list in its namespace.
pub(crate) fn saturating_count<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<u32, D::Error> {
    Ok(u32::try_from(u64::deserialize(deserializer)?).unwrap_or(u32::MAX))
}

impl Default for Retention {
    fn default() -> Self {
        Self { keep_last: 7, max_age: None }
    }
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
pub(crate) struct Verify {
    /// Cron expression for the checks.
    pub(crate) schedule: String,
}

#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub(crate) struct Continuous {
    /// Time between two uploads. Default: `5s`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 16))]
    #[x_kube(validation = Rule::new("self.matches('^([1-9][0-9]{2,3}ms|10000ms|[1-9]s|10s)$')")
        .message("expected whole seconds or milliseconds from 100ms to 10s"))]
    pub(crate) interval: Option<String>,
}

// The operator writes this by a merge patch, which removes a field by null. So it skips no field.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub struct ScheduleStatus {
    /// The start of the newest successful backup.
    pub(crate) last_success: Option<Time>,
    /// The end of the newest successful verification.
    pub(crate) last_verified: Option<Time>,
    /// Number of successful backups that are kept.
    pub(crate) kept: i32,
    /// The archive of `spec.continuous`. Its figures are refreshed once a minute.
    pub(crate) continuous: Option<ArchiveStatus>,
    /// The most urgent problem, in at most 80 characters. The condition `Degraded` has the whole text.
    pub(crate) message: Option<String>,
    /// The generation of the spec that this status describes.
    pub(crate) observed_generation: Option<i64>,
    /// `Ready` if the schedule can work with its settings. `Degraded` names all its problems. `SaveFailed` appears if the latest backup has failed, or is held up.
    pub(crate) conditions: Vec<Condition>,
    /// The latest check of the target.
    pub(crate) target_check: Option<TargetCheck>,
    /// The warning of the latest deletion of an old backup, such as the reason why history stays.
    pub(crate) retention_warning: Option<String>,
    /// The cluster that the schedule saves, or has saved last.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cluster: Option<SavedCluster>,
    /// The backups that are not from that cluster, the newest first. Retention deletes none of them.
    pub(crate) former_clusters: Vec<FormerCluster>,
}

// The operator writes this by a merge patch, which removes a field by null. So it skips no field.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ArchiveStatus {
    /// Name of the archive's directory in the target, as `bootstrap.fromBackup.archive.name` takes it.
    pub(crate) archive: String,
    /// URL or path of the archive.
    pub(crate) location: String,
    /// The oldest restorable second. An archive with more than 20 ranges may reach further back.
    pub(crate) from: Option<Time>,
    /// The newest restorable second.
    pub(crate) to: Option<Time>,
    /// The newest restorable revision.
    pub(crate) to_revision: Option<i64>,
    /// Number of periods between `from` and `to` that are not restorable.
    pub(crate) gaps: Option<i32>,
    /// Age of the newest restorable moment at the time `observed`. Absent while the archiver is stopped.
    pub(crate) lag_seconds: Option<i64>,
    /// The time at which the operator asked the archiver.
    pub(crate) observed: Option<Time>,
    /// The problem of the archiver, and what to do.
    pub(crate) problem: Option<String>,
    /// Number of corrupt or missing objects that verifications have recorded.
    pub(crate) defects: Option<i64>,
    /// Total length of the gaps, each rounded up.
    pub(crate) gap_seconds: Option<i64>,
    /// Length, start and cause of the newest gap.
    pub(crate) last_gap: Option<String>,
    /// The latest verification of the archive that has ended.
    pub(crate) verification: Option<ArchiveVerification>,
}

impl ArchiveStatus {
    /// A restart of the archiver or of a member causes less lag.
    const LAG_S_MAX: i64 = 120;

    /// Returns whether the archive should follow its cluster, but does not.
    pub(crate) fn is_lagging(&self) -> bool {
        self.lag_seconds.map_or(self.problem.is_some(), |lag_s| lag_s > Self::LAG_S_MAX)
    }
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ArchiveVerification {
    /// The time at which the Job was created.
    pub(crate) started: Option<Time>,
    /// The reason of a failure.
    pub(crate) problem: Option<String>,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct SavedCluster {
    /// The UID of the QuorateCluster.
    pub(crate) uid: String,
    /// The cluster ID.
    pub(crate) id: String,
    /// A part of the archive's name. Absent for the first cluster of a schedule.
    pub(crate) archive_suffix: Option<String>,
    /// The latest IDs that a restore or a recovery has replaced, the oldest first. Backups record this order in the target.
    pub(crate) replaced: Vec<ReplacedId>,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
pub(crate) struct ReplacedId {
    /// The former cluster ID.
    pub(crate) id: String,
    /// The time at which the operator first saw the next ID.
    pub(crate) time: Time,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct FormerCluster {
    /// The cluster ID in the newest backup, if it is known.
    #[serde(rename = "clusterID", skip_serializing_if = "Option::is_none")]
    pub(crate) cluster_id: Option<String>,
    /// Number of known successful backups.
    pub(crate) backups: i32,
    /// Name of the newest successful backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) newest: Option<String>,
    /// The archives of these backups. Delete their directories yourself.
    pub(crate) archives: Vec<String>,
    /// The command that deletes these backups with their files. Empty if their records were lost.
    pub(crate) delete_command: String,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct TargetCheck {
    /// A hash of the settings that were checked.
    pub(crate) settings: String,
    /// Whether the target was reached with these settings.
    pub(crate) passed: bool,
    /// The reason why the target was not reached.
    pub(crate) problem: Option<String>,
}
