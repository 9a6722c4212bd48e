//! The fields that the kinds have gained since release 0.2. The comments on fields become their descriptions.
//!
//! Callers build the released types by literal, so these types never gain a field or a variant. A new field is one line
//! in a struct here. The CRD then has the field, and the reconcile finds it in `object.added`, see [`Extended`].
//!
//! - A field in a nested struct or list needs the same path here. So `spec.config.limit` is `config: AddedConfig` in
//!   [`AddedClusterSpec`], with a new struct that has `limit`. If the released parent is an `Option`, so is its twin.
//! - Stored objects lack the field, so every struct here has `#[serde(default)]`. For validation rules, derive
//!   `KubeSchema`, which takes that attribute only on each field.
//! - A new choice is a new field. A released type could not read a new value of its enum.
//! - A new kind needs no twin: its types are `#[non_exhaustive]` from the start.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::backup::{QuorateBackup, QuorateBackupSchedule};
use super::cluster::{ClusterStatus, QuorateCluster};
use super::extended::{Added, Extended};
use super::user::QuorateUser;

pub(crate) type ExtendedCluster =
    Extended<QuorateCluster, Added<AddedClusterSpec, AddedClusterStatus>>;
pub(crate) type ExtendedClusterStatus = Extended<ClusterStatus, AddedClusterStatus>;
pub(crate) type ExtendedBackup = Extended<QuorateBackup, Added<AddedBackupSpec, AddedBackupStatus>>;
pub(crate) type ExtendedSchedule =
    Extended<QuorateBackupSchedule, Added<AddedScheduleSpec, AddedScheduleStatus>>;
pub(crate) type ExtendedUser = Extended<QuorateUser, Added<AddedUserSpec, AddedUserStatus>>;

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct AddedClusterSpec {}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct AddedClusterStatus {}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct AddedBackupSpec {}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct AddedBackupStatus {}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct AddedScheduleSpec {}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct AddedScheduleStatus {}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct AddedUserSpec {}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct AddedUserStatus {}
