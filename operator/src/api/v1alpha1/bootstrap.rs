//! The sources from which a new cluster gets its keys. The comments on fields become their descriptions.
#![allow(unreachable_pub, reason = "the derived schemas copy each struct into a function")]

use k8s_openapi::api::core::v1::LocalObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::backup::{Store, Target};
use super::encryption::Encryption;

/// The type of the condition which says whether `fromNewest` would bring this cluster back.
pub(crate) const RECOVERABLE: &str = "Recoverable";

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Bootstrap {
    /// Restores a backup into the new cluster. If the target has a newer backup of this cluster, it waits for a choice.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) from_backup: Option<FromBackup>,
    /// Starts a new cluster from the newest backup of its namespace and name, and empty only if there is none. A cluster
    /// that has started only checks it, see `status.forecast`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) from_newest: Option<FromNewest>,
}

/// A backup. Exactly one field is set.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("[has(self.backupRef), has(self.snapshot), has(self.archive)].filter(x, x).size() == 1")
    .message("name exactly one of backupRef, snapshot and archive"))]
pub(crate) struct FromBackup {
    /// A `QuorateBackup` in the same namespace.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) backup_ref: Option<LocalObjectReference>,
    /// A backup whose `QuorateBackup` does not exist here, for example after the loss of the Kubernetes cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) snapshot: Option<SnapshotSource>,
    /// A moment in the archive of a continuous backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) archive: Option<Archive>,
    /// Keeps the revision of the backup. By default it rises by 1,000,000,000, so that clients never see it go back.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) keep_revision: Option<bool>,
}

impl FromBackup {
    /// Returns the key that the user has named beside a target. A `QuorateBackup` or a schedule brings its own key.
    pub(crate) fn encryption(&self) -> Option<&Encryption> {
        let of_snapshot = self.snapshot.as_ref().and_then(|snapshot| snapshot.encryption.as_ref());
        of_snapshot.or(self.archive.as_ref().and_then(|archive| archive.encryption.as_ref()))
    }
}

#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[x_kube(validation = Rule::new("!has(self.encryption) || has(self.target)")
        .message("a schedule brings its own key; name encryption only together with name and target"))]
pub(crate) struct SnapshotSource {
    /// The backup's file name, without `.db`.
    pub(crate) name: String,
    /// The target of the backup.
    pub(crate) target: Target,
    /// The key, if the backup in `target` is encrypted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) encryption: Option<Encryption>,
}

#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("has(self.scheduleRef) != has(self.name) && has(self.name) == has(self.target)")
        .message("name either scheduleRef, or both name and target"),
    validation = Rule::new("!has(self.toTime) || !has(self.toRevision)")
        .message("name at most one of toTime and toRevision"),
    validation = Rule::new("!has(self.encryption) || has(self.target)")
        .message("a schedule brings its own key; name encryption only together with name and target")
)]
pub(crate) struct Archive {
    /// A `QuorateBackupSchedule` in the same namespace. The archive in its current target is restored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) schedule_ref: Option<LocalObjectReference>,
    /// The archive's directory in `target`, for example after the loss of the Kubernetes cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    #[x_kube(validation = Rule::new("self.matches('^[A-Za-z0-9][-_.A-Za-z0-9]*$')")
        .message("expected a name like nightly-1f0c9a3e-archive, without a slash"))]
    pub(crate) name: Option<String>,
    /// The target of the schedule that wrote the archive.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) target: Option<Target>,
    /// Restores the state at this time. Without `toTime` and `toRevision`, the newest state is restored.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    #[x_kube(validation = Rule::new("self.matches('^[0-9]{4}(-[0-9]{2}){2}[T ][0-9]{2}(:[0-9]{2}){2}([.][0-9]{1,9})?(Z|[-+][0-9]{2}:[0-9]{2})$')")
        .message("expected a time with its zone, like 2026-03-01T14:29:59Z or 2026-03-01T15:29:59+01:00"))]
    pub(crate) to_time: Option<String>,
    /// Restores the state at this revision.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub(crate) to_revision: Option<i64>,
    /// The timeline, as `quorate snapshot status` lists it. Default: the newest that has the time or the revision.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(regex(pattern = "^[-_.A-Za-z0-9]+$"))]
    pub(crate) timeline: Option<String>,
    /// The key, if the backup in `target` is encrypted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) encryption: Option<Encryption>,
}

// Names the snapshot or the archive that a restore Job reads, however the user has chosen it.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
pub(crate) struct Snapshot {
    /// The backup's file name, without `.db`.
    pub(crate) name: String,
    /// The target of the backup.
    pub(crate) target: Target,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
pub(crate) struct FromNewest {
    /// The target of the cluster's backups. The credentials must also allow writing.
    pub(crate) target: Target,
    /// The key, if the backups are encrypted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) encryption: Option<Encryption>,
}

impl FromNewest {
    pub(crate) fn store(&self) -> Store<'_> {
        Store { target: &self.target, encryption: self.encryption.as_ref() }
    }
}

/// The progress of `bootstrap.fromNewest`. Its result stays as long as the cluster.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct BootstrapStatus {
    /// `Running`, `InDoubt`, `Failed`, and finally `Complete`. The operator repeats an attempt that has not succeeded.
    pub(crate) phase: BootstrapPhase,
    /// The place that was searched.
    pub(crate) target: String,
    /// The ID of the restored backup. Absent after an empty start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) source: Option<String>,
    /// The first revision of the cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) revision: Option<i64>,
    /// The time of the restored state. Later writes of the lost cluster are missing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) data_time: Option<Time>,
    /// True once a Job has seen the backups grow. From then on, only `quorate.io/start-from` starts this cluster.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) original_seen: bool,
    /// The IDs of backups that the annotation `quorate.io/start-from` can choose.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) candidates: Vec<String>,
    /// The result in words, or the reason to wait.
    pub(crate) message: String,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum BootstrapPhase {
    #[default]
    Running,
    InDoubt,
    Failed,
    Complete,
}

/// The state that `bootstrap.fromNewest` would restore if everything were lost. The condition `Recoverable` rates it.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ForecastStatus {
    /// `NewestState`, or the kind of the obstacle.
    #[schemars(with = "String")]
    pub(crate) reason: ForecastReason,
    /// The state or the obstacle in words.
    pub(crate) message: String,
    /// The ID of the backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) source: Option<String>,
    /// The revision of the state.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) revision: Option<i64>,
    /// The time of the state. It follows an archive with each new revision.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) data_time: Option<Time>,
    /// The start of the Job that has read the state.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) checked: Option<Time>,
    /// The other cluster IDs of this name with backups in the target.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) other_clusters: Vec<ListedCluster>,
    /// A hash of the settings that were checked.
    pub(crate) settings: String,
    /// A hash of the latest backups before the check.
    pub(crate) backups: String,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(default)]
pub(crate) struct ListedCluster {
    /// The cluster ID.
    pub(crate) id: String,
    /// Number of snapshots.
    pub(crate) snapshots: i32,
    /// The file of the newest snapshot.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) newest: Option<String>,
    /// The directories of its archives.
    pub(crate) archives: Vec<String>,
}

/// The reasons of the condition `Recoverable`.
#[derive(Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq)]
pub(crate) enum ForecastReason {
    NewestState,
    OtherTarget,
    NoSchedule,
    ArchiveLags,
    NoBackup,
    OtherCluster,
    MissingBackup,
    InDoubt,
    CheckFailed,
    /// Also stands for any reason of another release.
    #[default]
    #[serde(other)]
    NotChecked,
}
