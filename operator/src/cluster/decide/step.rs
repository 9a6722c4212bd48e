//! The steps that can affect a quorum, and their descriptions for the status and for Events.

use std::fmt;

use super::wait::{Class, Wait};
use crate::api::v1alpha1::Snapshot;
use crate::cluster::inventory::{Generation, LastEntry, Volume};
use crate::cluster::observed::{Id, Ordinal};

/// The outcome of the rules: a step, a reason to wait, or nothing to do.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Plan {
    Do(Step),
    /// The next step has to wait for something that the operator does not do itself.
    Wait(Wait),
    /// The observed state matches the desired state.
    Settled,
}

impl Plan {
    /// Returns whether a user has told the operator to take no step.
    pub(crate) fn is_held(&self) -> bool {
        matches!(self, Self::Wait(wait) if wait.class() == Class::Held)
    }
}

/// One step. It carries its preconditions, such as a UID, so that it fails if the observation has become stale.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Step {
    /// Creates the seed ConfigMap, which lets the first member form a new cluster.
    CreateSeed,
    /// Deletes the seed ConfigMap, so that no member can form a second cluster.
    DeleteSeed,
    /// Restores a backup to the first member's PVC. For `bootstrap.fromNewest`, an empty name lets the Job choose.
    StartRestore {
        snapshot: Box<Snapshot>,
    },
    /// Deletes the first PVC of a new cluster, which has an outdated backup. [`gate`](super::gate) says why that is safe.
    DiscardRestore {
        uid: String,
    },
    CreateSet {
        replicas: u32,
    },
    SetReplicas {
        replicas: u32,
    },
    /// Recreates the StatefulSet around its running pods, because its template for PVCs is immutable.
    RecreateSet,
    /// Gives the next pod the new template, and remembers the one that worked.
    OfferTemplate,
    /// Gives the next pod the template that worked.
    RestoreTemplate,
    /// Records that all pods run the new template, or will do so after a full stop.
    SettleTemplate,
    /// Restarts a pod.
    /// - With `is_ready`, the operator evicts the pod, so that the PodDisruptionBudget arbitrates between this step and
    ///   a concurrent node drain.
    /// - Otherwise the operator deletes the pod, because the budget protects an unready pod as long as the cluster has
    ///   no quorum. `is_ready` is also false if the budget would never allow the eviction.
    RestartPod {
        ordinal: Ordinal,
        uid: String,
        is_ready: bool,
    },
    /// Force-deletes the pod of a removed member, which also works on a lost node.
    DeletePod {
        ordinal: Ordinal,
        uid: String,
    },
    DeleteClaim {
        ordinal: Ordinal,
        uid: String,
    },
    AddLearner {
        ordinal: Ordinal,
    },
    Promote {
        ordinal: Ordinal,
        id: Id,
    },
    RemoveMember {
        ordinal: Ordinal,
        id: Id,
    },
    /// Gives the survivor of a copied cluster the peer URL of its own pod.
    SetPeerUrl {
        ordinal: Ordinal,
        id: Id,
    },
    /// Changes a peer URL between `http` and `https`.
    SetPeerScheme {
        ordinal: Ordinal,
        id: Id,
    },
    /// Lets a survivor start the lost cluster again.
    StartRecovery {
        cluster: Id,
        survivor: Ordinal,
    },
    EndRecovery,
    /// Moves the cluster to the data that a restore under the same name has prepared.
    Switch(Box<RestoreStep>),
}

/// One step of a restore under the same name. A step that changes a PVC fails if that PVC has changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RestoreStep {
    /// Creates the first PVC of the next generation.
    Stage {
        generation: Generation,
        min_revision: i64,
    },
    /// Starts the Job that reads the last entry of a former PVC.
    StartReading {
        volume: Volume,
    },
    NoteEntry {
        volume: Volume,
        entry: LastEntry,
    },
    /// Starts the Job that fills the staged PVC from the requested backup, or from the former PVC `source`.
    StartJob {
        volume: Volume,
        source: Option<Box<Volume>>,
    },
    DeleteJob {
        uid: String,
    },
    /// Deletes a staged PVC.
    Discard {
        volume: Volume,
    },
    /// Makes the staged PVC live.
    Commit {
        volume: Volume,
    },
    /// Makes a committed PVC staged again.
    Revoke {
        volume: Volume,
    },
    EndPod {
        ordinal: Ordinal,
        uid: String,
        is_forced: bool,
    },
    DeleteSet,
    /// Marks a PVC as the data of a former cluster.
    SetAside {
        volume: Volume,
        cluster: Id,
    },
}

impl fmt::Display for RestoreStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stage { .. } => f.write_str("create a PVC for the restored data"),
            Self::StartReading { volume } => write!(f, "read the last entry of {}", volume.name),
            Self::NoteEntry { volume, .. } => write!(f, "note the last entry of {}", volume.name),
            Self::StartJob { volume, source: None } => {
                write!(f, "restore the backup to {}", volume.name)
            }
            Self::StartJob { volume, source: Some(source) } => {
                write!(f, "restore the data of {} to {}", source.name, volume.name)
            }
            Self::DeleteJob { .. } => f.write_str("delete the restore Job"),
            Self::Discard { volume } => write!(f, "delete the unused PVC {}", volume.name),
            Self::Commit { volume } => write!(f, "replace the cluster's data by {}", volume.name),
            Self::Revoke { volume } => {
                write!(f, "keep the members running, and take back the move to {}", volume.name)
            }
            Self::EndPod { ordinal, .. } => write!(f, "end the pod of the former member {ordinal}"),
            Self::DeleteSet => f.write_str("delete the StatefulSet of the former members"),
            Self::SetAside { volume, cluster } => {
                write!(f, "keep {} as data of the former cluster {cluster}", volume.name)
            }
        }
    }
}

impl Step {
    /// Returns the reason of the Event.
    pub(crate) fn reason(&self) -> &'static str {
        match self {
            Self::CreateSeed | Self::CreateSet { .. } => "Creating",
            Self::StartRestore { .. } | Self::DiscardRestore { .. } | Self::Switch(_) => {
                "Restoring"
            }
            Self::DeleteSeed => "ClusterFormed",
            Self::SetReplicas { .. } => "ScalingPods",
            Self::OfferTemplate
            | Self::RestoreTemplate
            | Self::SettleTemplate
            | Self::RecreateSet => "Updating",
            Self::RestartPod { .. } | Self::DeletePod { .. } => "RestartingMember",
            Self::DeleteClaim { .. } => "DeletingDisk",
            Self::AddLearner { .. } => "AddingMember",
            Self::Promote { .. } => "PromotingMember",
            Self::RemoveMember { .. } => "RemovingMember",
            Self::StartRecovery { .. } | Self::SetPeerUrl { .. } => "RecoveringQuorum",
            Self::SetPeerScheme { .. } => "SwitchingTls",
            Self::EndRecovery => "RecoveryEnded",
        }
    }

    /// Returns the ordinal of the pod that this step is about.
    pub(crate) fn ordinal(&self) -> Option<Ordinal> {
        match self {
            Self::RestartPod { ordinal, .. }
            | Self::DeletePod { ordinal, .. }
            | Self::DeleteClaim { ordinal, .. }
            | Self::AddLearner { ordinal }
            | Self::Promote { ordinal, .. }
            | Self::RemoveMember { ordinal, .. }
            | Self::SetPeerUrl { ordinal, .. }
            | Self::SetPeerScheme { ordinal, .. }
            | Self::StartRecovery { survivor: ordinal, .. } => Some(*ordinal),
            _ => None,
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CreateSeed => f.write_str("let the first member form a new cluster"),
            Self::DeleteSeed => {
                f.write_str("the cluster has formed; empty disks can only join it from now on")
            }
            Self::StartRestore { .. } => {
                f.write_str("restore the backup to the disk of the first member")
            }
            Self::DiscardRestore { .. } => f.write_str("delete the PVC with the outdated backup"),
            Self::CreateSet { replicas } => write!(f, "start {replicas} pods"),
            Self::SetReplicas { replicas: 0 } => f.write_str("stop all pods and keep their disks"),
            Self::SetReplicas { replicas } => write!(f, "change the number of pods to {replicas}"),
            Self::RecreateSet => {
                f.write_str("recreate the StatefulSet for future PVCs; no pod restarts")
            }
            Self::OfferTemplate => f.write_str("use the new settings for the next pod"),
            Self::RestoreTemplate => f.write_str("use the previous settings for pods that restart"),
            Self::SettleTemplate => f.write_str("all members run the new settings"),
            Self::RestartPod { ordinal, .. } => write!(f, "restart member {ordinal}"),
            Self::DeletePod { ordinal, .. } => {
                write!(f, "remove the pod of the removed member {ordinal}")
            }
            Self::DeleteClaim { ordinal, .. } => {
                write!(f, "delete the disk of the removed member {ordinal}")
            }
            Self::AddLearner { ordinal } => {
                write!(f, "add member {ordinal}, which copies the data before it votes")
            }
            Self::Promote { ordinal, .. } => {
                write!(f, "let member {ordinal} vote: it has copied the data")
            }
            Self::RemoveMember { ordinal, id } => {
                write!(f, "remove member {ordinal} with the ID {id}")
            }
            Self::StartRecovery { cluster, survivor } => {
                write!(
                    f,
                    "start the lost cluster {cluster} again from the disk of member {survivor}"
                )
            }
            Self::SetPeerUrl { ordinal, .. } => {
                write!(f, "give member {ordinal} the peer URL of its pod")
            }
            Self::SetPeerScheme { ordinal, .. } => {
                write!(f, "change the scheme in the peer URL of member {ordinal}")
            }
            Self::EndRecovery => f.write_str("end the recovery"),
            Self::Switch(step) => step.fmt(f),
        }
    }
}
