//! The kind `QuorateQuota`. The comments here become the field descriptions that `kubectl explain` shows.
#![allow(unreachable_pub, reason = "the derived schemas copy each struct into a function")]
#![allow(clippy::duplicated_attributes, reason = "columns may have the same type")]

use k8s_openapi::api::core::v1::LocalObjectReference;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The API server refuses a mistyped size, so the former limit stays in force. The units are those of the quota file.
/// A fraction needs a unit, because `1.000` is a thousand in many countries.
const SIZE_PATTERN: &str = r"^[0-9]+((\.[0-9]+)? ?[kKmMgGtT][iI]?[bB]?| ?[bB])?$";
const RATE_PATTERN: &str = r"^[0-9]+((\.[0-9]+)? ?[kKmMgGtT][iI]?[bB]?| ?[bB])?(/s)?$";

/// Limits the keys, the bytes and the write rate of one prefix of a cluster.
#[derive(CustomResource, KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[kube(
    group = "quorate.io",
    version = "v1alpha1",
    kind = "QuorateQuota",
    plural = "quoratequotas",
    namespaced,
    shortname = "qq",
    status = "QuotaStatus",
    annotation("helm.sh/resource-policy", "keep"),
    doc = "Limits the keys, the bytes and the write rate of one prefix of a cluster.",
    printcolumn(name = "Cluster", type_ = "string", json_path = ".spec.clusterRef.name"),
    printcolumn(name = "Prefix", type_ = "string", json_path = ".spec.prefix"),
    printcolumn(name = "Keys", type_ = "integer", json_path = ".status.keys"),
    printcolumn(name = "Bytes", type_ = "integer", json_path = ".status.bytes"),
    printcolumn(name = "Used", type_ = "string", json_path = ".status.used"),
    printcolumn(name = "Members", type_ = "string", json_path = ".status.members"),
    printcolumn(
        name = "Enforced",
        type_ = "string",
        json_path = ".status.conditions[?(@.type==\"Enforced\")].status"
    ),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    printcolumn(
        name = "Message",
        type_ = "string",
        json_path = ".status.conditions[?(@.type==\"Enforced\")].message"
    )
)]
#[serde(rename_all = "camelCase")]
pub struct QuotaSpec {
    /// The cluster, in the same namespace.
    #[x_kube(validation = Rule::new("self == oldSelf").message("the cluster of a quota cannot change"))]
    pub(crate) cluster_ref: LocalObjectReference,
    /// Covers all keys that start with this text. An empty string covers every key.
    #[schemars(length(max = 1024))]
    pub(crate) prefix: String,
    /// At least one limit.
    #[schemars(extend("minProperties" = 1))]
    pub(crate) limits: QuotaLimits,
    /// Refuses and delays nothing. Metrics and alerts still report the usage.
    #[serde(default)]
    pub(crate) warn_only: bool,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub(crate) struct QuotaLimits {
    /// The number of keys at which new keys are refused.
    #[schemars(range(min = 0))]
    pub(crate) keys: Option<i64>,
    /// The live bytes at which new keys are refused, like `500Mi` or `1GB`. Existing keys have a margin.
    #[schemars(extend("pattern" = SIZE_PATTERN, "minimum" = 0))]
    pub(crate) bytes: Option<Quantity>,
    /// The rate above which puts are delayed, like `1Mi`. It covers all members together.
    #[schemars(extend("pattern" = RATE_PATTERN, "minimum" = 1))]
    pub(crate) written_bytes_per_second: Option<Quantity>,
}

#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct QuotaStatus {
    /// The generation of the spec that this status describes.
    pub(crate) observed_generation: Option<i64>,
    /// The keys of the prefix. Absent while no member has loaded the quota.
    pub(crate) keys: Option<i64>,
    /// The live bytes of the prefix.
    pub(crate) bytes: Option<i64>,
    /// The larger share of `limits.keys` and `limits.bytes`, like `85%`.
    pub(crate) used: Option<String>,
    /// The members that have loaded the current spec, and all members, like `2/3`.
    pub(crate) members: Option<String>,
    /// `Enforced`: all members have loaded the current spec.
    #[serde(default)]
    pub(crate) conditions: Vec<Condition>,
}
