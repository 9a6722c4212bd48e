//! The kind `QuorateBackup`, and the targets of backups. The comments here become the field descriptions that
//! `kubectl explain` shows.
#![allow(unreachable_pub, reason = "the derived schemas copy each struct into a function")]

use k8s_openapi::api::core::v1::LocalObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::encryption::Encryption;
use super::kind::kind;

kind!(QuorateBackup, GeneratedBackup, BackupSpec, BackupStatus);

/// One backup of a cluster. The record stays after its Job is gone.
#[derive(CustomResource, KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[kube(
    group = "quorate.io",
    version = "v1alpha1",
    kind = "QuorateBackup",
    namespaced,
    shortname = "qb",
    status = "BackupStatus",
    derive = "PartialEq",
    root = "GeneratedBackup",
    annotation("helm.sh/resource-policy", "keep"),
    doc = "One backup of a cluster. The record stays after its Job is gone.",
    validation = Rule::new("size(self.metadata.name) <= 63")
        .message("the name is also the name of a Job: at most 63 characters"),
    printcolumn(name = "Cluster", type_ = "string", json_path = ".spec.clusterRef.name"),
    printcolumn(name = "Status", type_ = "string", json_path = ".status.phase"),
    printcolumn(name = "Revision", type_ = "integer", json_path = ".status.revision"),
    printcolumn(name = "Size", type_ = "string", json_path = ".status.size"),
    printcolumn(name = "Verified", type_ = "date", json_path = ".status.verified"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    printcolumn(name = "Message", type_ = "string", json_path = ".status.message")
)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("self == oldSelf").message("a backup cannot change; make another one"))]
pub struct BackupSpec {
    /// The cluster, in the same namespace.
    pub(crate) cluster_ref: LocalObjectReference,
    pub(crate) target: Target,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) encryption: Option<Encryption>,
    /// Saves from the member in this pod, which works without a quorum. That member may lack the last writes.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 63), regex(pattern = "^[a-z][-a-z0-9]*-[0-9]$"))]
    pub(crate) member: Option<String>,
}

impl QuorateBackup {
    pub(crate) fn store(&self) -> Store<'_> {
        Store { target: &self.spec.target, encryption: self.spec.encryption.as_ref() }
    }
}

/// Where backups are kept. Exactly one field is set.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("[has(self.s3), has(self.gcs), has(self.azure), has(self.volumeClaim)].filter(x, x).size() == 1")
    .message("name exactly one of s3, gcs, azure and volumeClaim"))]
pub(crate) struct Target {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) s3: Option<S3>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) gcs: Option<Gcs>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) azure: Option<Azure>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) volume_claim: Option<VolumeClaim>,
}

/// A target, with the key of the backups in it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Store<'a> {
    pub(crate) target: &'a Target,
    pub(crate) encryption: Option<&'a Encryption>,
}

impl<'a> Store<'a> {
    pub(crate) fn plain(target: &'a Target) -> Self {
        Self { target, encryption: None }
    }

    /// Returns the temporary files of a snapshot on its way to or from this store. A bucket and a key each need one.
    pub(crate) fn staged_copies(self) -> u64 {
        u64::from(self.target.volume_claim.is_none()) + u64::from(self.encryption.is_some())
    }
}

/// A bucket in S3, or in a server that speaks its API.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub(crate) struct S3 {
    /// Name of the bucket.
    pub(crate) bucket: String,
    /// Prefix of the object names.
    #[serde(default)]
    pub(crate) prefix: String,
    /// URL of the server. Default: AWS.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) endpoint: Option<String>,
    /// Region of the bucket, such as `eu-central-1`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) region: Option<String>,
    /// Secret with `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY`. Default: the identity of the pod.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) credentials_secret_ref: Option<LocalObjectReference>,
}

/// A bucket in Google Cloud Storage.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Gcs {
    /// Name of the bucket.
    pub(crate) bucket: String,
    /// Prefix of the object names.
    #[serde(default)]
    pub(crate) prefix: String,
    /// Secret with `GOOGLE_SERVICE_ACCOUNT_KEY`. Default: the identity of the pod.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) credentials_secret_ref: Option<LocalObjectReference>,
}

/// A container in Azure Blob Storage.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Azure {
    /// Name of the storage account.
    pub(crate) account: String,
    /// Name of the container.
    pub(crate) container: String,
    /// Prefix of the blob names.
    #[serde(default)]
    pub(crate) prefix: String,
    /// Secret with `AZURE_STORAGE_ACCOUNT_KEY`. Default: the identity of the pod.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) credentials_secret_ref: Option<LocalObjectReference>,
}

/// An existing PersistentVolumeClaim.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub(crate) struct VolumeClaim {
    /// Name of the PVC, in the same namespace.
    pub(crate) name: String,
    /// Directory on the volume.
    #[serde(default)]
    pub(crate) path: String,
}

// The operator writes this by a merge patch, which removes a field by null. So it skips no field.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub struct BackupStatus {
    /// `Running`, `Complete` or `Failed`. Automation should use the conditions.
    pub(crate) phase: Option<String>,
    /// The time at which the Job was created.
    pub(crate) started: Option<Time>,
    /// True if this record was restored or copied. Retention never deletes its snapshot.
    pub(crate) inherited: Option<bool>,
    /// URL or path of the snapshot.
    pub(crate) location: Option<String>,
    /// Revision of the keys in the snapshot.
    pub(crate) revision: Option<i64>,
    /// Size of the snapshot, with its unit.
    pub(crate) size: Option<String>,
    /// The time at which a schedule has verified the snapshot.
    pub(crate) verified: Option<Time>,
    /// The reason of a failure.
    pub(crate) message: Option<String>,
    /// `Complete` or `Failed`, as a Job has them. `Ready` and `Stalled` repeat them for Helm and Flux.
    pub(crate) conditions: Vec<Condition>,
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
