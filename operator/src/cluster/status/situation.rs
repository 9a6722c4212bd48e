//! The inputs from which the files of this folder describe the cluster and its members.

use k8s_openapi::jiff::Timestamp;

use super::remarks::Remarks;
use crate::api::v1alpha1::{ClusterStatus, SecurityStatus};
use crate::cluster::decide::Choice;
use crate::cluster::decide::step::Plan;
use crate::cluster::desired::Cluster;
use crate::cluster::observed::Observed;
use crate::cluster::state::{Applied, Observation, Subject};
use crate::conditions::Finding;

/// The results of the earlier phases.
pub(crate) struct Inputs<'a> {
    pub(crate) subject: &'a Subject,
    pub(crate) seen: &'a Observation,
    pub(crate) security: SecurityStatus,
    /// The condition `Secure`.
    pub(crate) secure: Finding,
    pub(crate) applied: &'a Applied,
    pub(crate) choice: &'a Choice,
    /// The identity of this operator process.
    pub(crate) operator: &'a str,
    pub(crate) now: Timestamp,
}

#[derive(Clone, Copy)]
pub(crate) struct Situation<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) observed: &'a Observed,
    pub(crate) plan: &'a Plan,
    /// The objects that could not be applied, in words.
    pub(crate) failures: &'a [String],
    pub(crate) remarks: &'a Remarks,
    /// The status before this reconcile.
    pub(crate) old: &'a ClusterStatus,
    pub(crate) generation: Option<i64>,
    /// The identity of this operator process.
    pub(crate) operator: &'a str,
    pub(crate) now: Timestamp,
}
