//! The evidence on which the operator replaces a member, refuses a version, or allows an eviction.
//!
//! The operator deletes a member's PVC only if a quorum has confirmed a member list without that member, and `rollback`
//! does not refute the list. So the decision that needs evidence is the removal of the member:
//!
//! | observation | the member is removed |
//! |---|---|
//! | a user lowered `replicas`, named the member in `replace-member`, or deleted its PVC | yes |
//! | the member responds with its own ID from another cluster | yes: a recovery came too late |
//! | exit code 24: the volume is empty or rolled back | yes, unless the member says that it has acknowledged writes on its own |
//! | exit code 24: a majority has outvoted the member | no: that member always says that it may have such writes |
//! | exit code 15, 18, 21 or 22: corrupt data | only if all members last ran the image tag that reports it |
//! | exit code 14: data of a newer version | no |
//! | exit code 23: a peer replied "removed" | no: the member list decides |
//! | its node is not ready, or the Node of its local volume is deleted | `repair.after` after the loss |
//! | its Node is deleted, and its volume can attach elsewhere | no |
//! | Kubernetes finds no node for the pod, or cannot mount its volume | no: the volume may be intact |
//! | the member does not respond | no |
//! | the member refuses a TLS handshake or denies an RPC | no, and it outweighs an exit code or a lost node |
//!
//! The planner's model test calls these functions, and checks each decision against the true state of the volumes.

use k8s_openapi::jiff::Timestamp;
pub(crate) use quorate_proto::member_exit::{DATA_LOST, REMOVED};
use quorate_proto::member_exit::{
    IDENTITY_DAMAGED, LOG_ABSENT, LOG_DAMAGED, NEWER_FORMAT, STATE_DAMAGED,
};

use crate::cluster::observed::{Claim, Disk, Observed, Ordinal};
use crate::values::{Version, refuse_version, skips, version};

/// Interprets the last exit code of a server that does not run.
pub(crate) fn disk(exit_code: Option<i32>) -> Disk {
    match exit_code.and_then(|code| u8::try_from(code).ok()) {
        Some(NEWER_FORMAT) => Disk::Newer,
        Some(REMOVED) => Disk::Removed,
        Some(DATA_LOST) => Disk::Lost,
        Some(IDENTITY_DAMAGED | LOG_ABSENT | LOG_DAMAGED | STATE_DAMAGED) => Disk::Damaged,
        _ => Disk::Fine,
    }
}

/// Returns whether the exit code of a pod proves that its PVC lacks the data of its member.
pub(crate) fn is_data_gone(observed: &Observed, ordinal: Ordinal) -> bool {
    let Some(pod) = observed.pods.get(&ordinal) else { return false };
    let member = observed.member(ordinal);
    // The pod's status lags behind its process, so a response from the member outweighs an exit code.
    if member.is_some_and(|member| observed.report(member).is_some()) {
        return false;
    }
    let noted = observed.claims.get(&ordinal).and_then(|claim| claim.member);
    let is_joining = member.is_some_and(|member| member.is_learner && noted != Some(member.id));
    let is_removed = |ordinal| !observed.members.is_empty() && observed.member(ordinal).is_none();
    let claims = observed.claims.iter().filter(|(ordinal, _)| !is_removed(**ordinal));
    let mut tags = claims.filter_map(|(_, claim)| claim.tag.as_ref());
    match pod.disk {
        Disk::Fine | Disk::Newer => false,
        Disk::Lost => true,
        // A learner that has never responded may have started on the PVC of its removed predecessor.
        Disk::Removed => is_joining,
        // An image may mistake the intact data of another version for corrupt data, and the leader can send such data
        // too. So an established member's report counts only if all members last ran the same tag.
        Disk::Damaged => is_joining || tags.all(|tag| pod.tag.as_ref() == Some(tag)),
    }
}

/// The node that a pod runs on, or that has its local volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeState {
    Ready,
    NotReady { since: Timestamp },
    Deleted { has_volume: bool },
}

/// Returns the time from which `repair.after` counts. `noted` is the previous result for the same node.
pub(crate) fn node_lost_since(
    node: NodeState,
    noted: Option<Timestamp>,
    now: Timestamp,
) -> Option<Timestamp> {
    match node {
        NodeState::NotReady { since } => Some(since),
        // Kubernetes does not record when a Node was deleted. Counting from the first observation can only delay the
        // repair.
        NodeState::Deleted { has_volume: true } => Some(noted.unwrap_or(now)),
        // Kubernetes deletes the pods of a deleted Node, and a network volume follows the new pod.
        NodeState::Deleted { has_volume: false } | NodeState::Ready => None,
    }
}

/// Returns the lowest version that last ran on a PVC. The tag of a pod that never ran is no evidence.
///
/// If one version is unknown, the result is unknown and no tag is refused. A wrong tag then stops the roll at the first
/// pod, which keeps its PVC.
///
/// A member may stay down after a full stop has skipped releases. Its PVC then no longer counts.
pub(crate) fn cluster_version<'a>(claims: impl Iterator<Item = &'a Claim>) -> Option<Version> {
    let used = claims.filter(|claim| claim.foreign.is_none() && claim.member.is_some());
    let versions: Vec<Version> =
        used.map(|claim| version(claim.tag.as_ref()?)).collect::<Option<_>>()?;
    let highest = *versions.iter().max()?;
    versions.into_iter().filter(|ran| !skips(*ran, highest)).min()
}

/// The versions of the members' pods, and of the pods that the StatefulSet can create.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Running {
    /// One of the tags names no version.
    #[default]
    Unknown,
    /// No pod exists, and Kubernetes creates none.
    Nothing,
    AtLeast(Version),
}

impl Running {
    pub(crate) fn of(tags: impl IntoIterator<Item = Option<String>>) -> Self {
        match tags.into_iter().map(|tag| version(&tag?)).min() {
            None => Self::Nothing,
            Some(None) => Self::Unknown,
            Some(Some(lowest)) => Self::AtLeast(lowest),
        }
    }

    /// Returns why a cluster whose data has the version `data` cannot change to a tag.
    ///
    /// Each release opens all older data, so only running members limit how far a cluster may go up. That includes the
    /// time after a full stop, in which the pods have the new image and the PVCs still note the former one.
    pub(crate) fn refuse(self, tag: &str, data: Version) -> Option<String> {
        let desired = version(tag)?;
        let reached = match self {
            Self::Unknown => data,
            Self::Nothing => desired,
            Self::AtLeast(lowest) => lowest.min(desired),
        };
        refuse_version(tag, reached.max(data))
    }
}

/// Returns `maxUnavailable` of the PodDisruptionBudget.
///
/// A cluster of two needs both members for its quorum, so the budget allows no eviction, starting as soon as the spec
/// asks for two members. A single member promises no availability, so it blocks no drain.
pub(crate) fn evictions_max(pods: u32, desired: u32) -> i32 {
    i32::from(pods < 2 || pods.min(desired) > 2)
}
