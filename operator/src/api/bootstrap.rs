//! The start of a new cluster from the newest state in a target. The comments on fields become their descriptions.
#![allow(unreachable_pub, reason = "the derived schemas copy each struct into a function")]

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::backup::Target;
use super::encryption::{AddedSource, Encryption, Store};

/// The type of the condition which says whether `fromNewest` would bring this cluster back.
pub(crate) const RECOVERABLE: &str = "Recoverable";

#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("!has(self.fromBackup) || !has(self.fromNewest)")
    .message("name at most one of fromBackup and fromNewest"))]
pub(crate) struct AddedBootstrap {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) from_backup: Option<AddedSource>,
    /// Starts a new cluster from the newest backup of its namespace and name, and empty only if there is none. A cluster
    /// that has started only checks it, see `status.forecast`. Needs version 0.4 in `image`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) from_newest: Option<FromNewest>,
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
#[non_exhaustive]
pub struct BootstrapStatus {
    /// `Running`, `InDoubt`, `Failed`, and finally `Complete`. The operator repeats an attempt that has not succeeded.
    pub phase: BootstrapPhase,
    /// The place that was searched.
    pub target: String,
    /// The ID of the restored backup. Absent after an empty start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    /// The first revision of the cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<i64>,
    /// The time of the restored state. Later writes of the lost cluster are missing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_time: Option<Time>,
    /// True once a Job has seen the backups grow. From then on, only `quorate.io/start-from` starts this cluster.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub original_seen: bool,
    /// The IDs of backups that the annotation `quorate.io/start-from` can choose.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub candidates: Vec<String>,
    /// The result in words, or the reason to wait.
    pub message: String,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum BootstrapPhase {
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
    OldImage,
    /// Also stands for any reason of a later version.
    #[default]
    #[serde(other)]
    NotChecked,
}
