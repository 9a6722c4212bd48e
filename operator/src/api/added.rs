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

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::backup::{QuorateBackup, QuorateBackupSchedule};
use super::bootstrap::{AddedBootstrap, BootstrapStatus, ForecastStatus};
use super::cluster::{ClusterStatus, QuorateCluster};
use super::encryption::{Encryption, Store};
use super::extended::{Added, Extended};
use super::metadata::CommonMetadata;
use super::restore::RestoreStatus;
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
pub(crate) struct AddedClusterSpec {
    pub(crate) bootstrap: AddedBootstrap,
    pub(crate) tls: AddedTls,
    /// Labels and annotations for all objects of the cluster, PVCs and backup Jobs included. A change restarts no
    /// member. `podTemplate`, `jobs` and `service` override single entries.
    #[serde(skip_serializing_if = "CommonMetadata::is_empty")]
    pub(crate) common_metadata: CommonMetadata,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct AddedTls {
    /// A DNS domain of the Kubernetes cluster that the server certificate covers besides `cluster.local`. Default for
    /// a new cluster: the operator's domain.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(max = 120),
        regex(
            pattern = r"^([a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?\.)*[a-z]([-a-z0-9]{0,61}[a-z0-9])?$"
        )
    )]
    pub(crate) cluster_domain: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cert_manager: Option<AddedCertManager>,
}

impl AddedTls {
    pub(crate) fn private_key(&self) -> PrivateKey {
        self.cert_manager.as_ref().and_then(|settings| settings.private_key).unwrap_or_default()
    }
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct AddedCertManager {
    /// The key of the server certificate. Default: ECDSA with 256 bits. A default Vault role needs RSA.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) private_key: Option<PrivateKey>,
}

#[derive(Serialize, Deserialize, KubeSchema, Clone, Copy, Debug, Default, PartialEq)]
#[x_kube(validation = Rule::new("!has(self.size) || self.size in (self.algorithm == 'RSA' ? [2048, 3072, 4096] : [256, 384])")
    .message("size is 2048, 3072 or 4096 for RSA, and 256 or 384 for ECDSA"))]
pub(crate) struct PrivateKey {
    /// Type of the key.
    #[serde(default)]
    pub(crate) algorithm: KeyAlgorithm,
    /// Bits of the key. Default: 256 for ECDSA, 2048 for RSA.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) size: Option<i64>,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "UPPERCASE")]
pub(crate) enum KeyAlgorithm {
    #[default]
    Ecdsa,
    Rsa,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct AddedClusterStatus {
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

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct AddedBackupSpec {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) encryption: Option<Encryption>,
    /// Saves from the member in this pod, which works without a quorum. That member may lack the last writes.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 63), regex(pattern = "^[a-z][-a-z0-9]*-[0-9]$"))]
    pub(crate) member: Option<String>,
}

impl ExtendedBackup {
    pub(crate) fn store(&self) -> Store<'_> {
        Store { target: &self.spec.target, encryption: self.added.spec.encryption.as_ref() }
    }
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct AddedBackupStatus {
    /// The `metadata.generation` that this status describes.
    pub(crate) observed_generation: Option<i64>,
    /// A problem that did not stop the backup, such as old changes that were not merged.
    pub(crate) warning: Option<String>,
    /// The reason why retention has not deleted this backup. The operator tries again.
    pub(crate) deletion_problem: Option<String>,
    // A schedule writes some of the following fields, so a merge patch of the whole status must not remove them.
    /// True if the snapshot may lack acknowledged writes: no quorum has confirmed it, or the Job's report was lost.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) possibly_stale: Option<bool>,
    /// The ID of the cluster that was saved.
    #[serde(rename = "clusterID", skip_serializing_if = "Option::is_none")]
    pub(crate) cluster_id: Option<String>,
    /// The UID of the QuorateCluster that a schedule has saved.
    #[serde(rename = "clusterUID", skip_serializing_if = "Option::is_none")]
    pub(crate) cluster_uid: Option<String>,
    /// True once a schedule has begun to delete the snapshot, which may be gone since.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) deleting: Option<bool>,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct AddedScheduleSpec {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) encryption: Option<Encryption>,
    pub(crate) retention: AddedRetention,
    /// Saves the first backup of each cluster at once, without waiting for `schedule`. A failure is repeated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) immediate: Option<bool>,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct AddedRetention {
    /// Also deletes backups that are older than this, such as `30d` or `12h`. The newest backup and the newest
    /// verified backup stay.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 7), regex(pattern = "^[1-9][0-9]*[smhd]$"))]
    pub(crate) max_age: Option<String>,
}

impl ExtendedSchedule {
    pub(crate) fn store(&self) -> Store<'_> {
        Store { target: &self.spec.target, encryption: self.added.spec.encryption.as_ref() }
    }
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct AddedScheduleStatus {
    /// The generation of the spec that this status describes.
    pub(crate) observed_generation: Option<i64>,
    /// `Ready` if the schedule can work with its settings. `Degraded` names all its problems. `SaveFailed` appears after a failed backup.
    pub(crate) conditions: Vec<Condition>,
    /// The latest check of the target.
    pub(crate) target_check: Option<TargetCheck>,
    /// The warning of the latest deletion of an old backup, such as the reason why history stays.
    pub(crate) retention_warning: Option<String>,
    pub(crate) continuous: Option<AddedArchiveStatus>,
    /// The cluster that the schedule saves, or has saved last.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cluster: Option<SavedCluster>,
    /// The backups that are not from that cluster, the newest first. Retention deletes none of them.
    pub(crate) former_clusters: Vec<FormerCluster>,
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

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct AddedArchiveStatus {
    /// Number of corrupt or missing objects that verifications have recorded. Absent with an archiver of version 0.2.
    pub(crate) defects: Option<i64>,
    /// Total length of the gaps, each rounded up.
    pub(crate) gap_seconds: Option<i64>,
    /// Length, start and cause of the newest gap.
    pub(crate) last_gap: Option<String>,
    /// The latest verification of the archive that has ended.
    pub(crate) verification: Option<ArchiveVerification>,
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
pub(crate) struct AddedUserSpec {
    /// A name and a password with the same permissions as the certificate. The cluster needs `auth.enabled`, and for
    /// clients without a certificate `tls.clientAuth: Optional`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) login: Option<Login>,
}

#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Login {
    /// The name with which clients log in. It must be free in the cluster. A change deletes the former login.
    #[schemars(length(max = 64), regex(pattern = "^[A-Za-z0-9][-_.@A-Za-z0-9]*$"))]
    #[x_kube(validation = Rule::new("self != 'root'")
        .message("a QuorateUser cannot be root; for the password of root, set auth.rootSecretRef in the cluster"))]
    pub(crate) username: String,
    /// The Secret with the password. Its annotation `quorate.io/password-for` must name this QuorateUser.
    pub(crate) password_secret_ref: PasswordSource,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
pub(crate) struct PasswordSource {
    /// Name of the Secret, in the same namespace.
    #[schemars(length(max = 253), regex(pattern = "^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$"))]
    pub(crate) name: String,
    /// The entry of the Secret that has the password.
    #[serde(default = "password_key")]
    #[schemars(length(max = 253), regex(pattern = "^[-._a-zA-Z0-9]+$"))]
    pub(crate) key: String,
}

fn password_key() -> String {
    "password".to_owned()
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct AddedUserStatus {
    /// The `metadata.generation` that this status describes.
    pub(crate) observed_generation: Option<i64>,
    /// Identifies the versions of the Secret and of the cluster's users with which `spec.login` last worked.
    pub(crate) login_version: Option<String>,
}
