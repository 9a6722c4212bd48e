//! The inputs and the errors that all steps share.

use std::time::Duration;

use kube::core::NamespaceResourceScope;
use kube::{Api, Resource};

use crate::api::v1alpha1::QuorateCluster;
use crate::cluster::children::Children;
use crate::cluster::desired::Cluster;
use crate::cluster::state::{Observation, Subject};
use crate::context::Context;
use crate::member_client::Members;
use crate::objects::reason;

pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// A step that was not taken, or whose outcome is unknown. The next reconcile finds out.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StepError {
    #[error("{}", reason(.0))]
    Kubernetes(#[from] kube::Error),
    #[error("{}", .0.message())]
    Member(#[from] tonic::Status),
    #[error("no member with a leader answers")]
    NoMember,
    #[error("no answer within {} s", STEP_TIMEOUT.as_secs())]
    Timeout,
    #[error("the StatefulSet is gone")]
    NoSet,
    /// The first part of a removal is under way, and the next attempts complete the step.
    #[error("the member's clients are moving to other members")]
    MovingClients,
    /// The cluster is not ready for the step, for example because another pod is not.
    #[error("{0}")]
    TooEarly(String),
}

impl StepError {
    /// Returns whether an object has changed since it was observed. The next reconcile sees the object as it is now.
    pub(super) fn is_conflict(&self) -> bool {
        matches!(self, Self::Kubernetes(kube::Error::Api(status)) if status.code == 409)
    }
}

/// Takes the steps of one reconcile. Their preconditions come from the observation on which they were chosen.
pub(crate) struct Executor<'a> {
    pub(super) context: &'a Context,
    pub(super) object: &'a QuorateCluster,
    pub(super) children: &'a Children,
    pub(super) cluster: &'a Cluster,
    pub(super) seen: &'a Observation,
    pub(super) members: &'a Members,
}

impl<'a> Executor<'a> {
    pub(crate) fn new(
        context: &'a Context,
        subject: &'a Subject,
        seen: &'a Observation,
        members: &'a Members,
    ) -> Self {
        let Subject { object, children, cluster } = subject;
        Self { context, object, children, cluster, seen, members }
    }

    pub(super) fn api<K: Resource<DynamicType = (), Scope = NamespaceResourceScope>>(
        &self,
    ) -> Api<K> {
        Api::namespaced(self.context.client.clone(), &self.cluster.namespace)
    }
}
