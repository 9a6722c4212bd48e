//! The start of a new cluster from the newest state in a target. The comments on fields become their descriptions.
#![allow(unreachable_pub, reason = "the derived schemas copy each struct into a function")]

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::backup::Target;
use super::encryption::{AddedSource, Encryption, Store};

#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("!has(self.fromBackup) || !has(self.fromNewest)")
    .message("name at most one of fromBackup and fromNewest"))]
pub(crate) struct AddedBootstrap {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) from_backup: Option<AddedSource>,
    /// Starts a new cluster from the newest backup of its namespace and name, and empty only if there is none. It has
    /// no effect on a cluster that has started. Needs version 0.4 in `image`.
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
#[serde(default)]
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
