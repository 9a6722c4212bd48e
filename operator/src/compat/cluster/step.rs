//! The steps that can affect a quorum, and the reasons to wait, with their words for people.
//!
//! The types here are frozen copies for programs that use this crate. The operator has its own in `cluster/`.

use std::fmt;

use super::validate::Cluster;
use crate::api::reasons;
use crate::api::v1alpha1::{Hold, Snapshot};
pub use crate::cluster::decide::step::RestoreStep;
use crate::cluster::observed::{Disk, Id, Ordinal};

mod complete {
    pub(super) use crate::cluster::decide::step::{Plan, Step};
    pub(super) use crate::cluster::decide::wait::Wait;
}

/// The result of planning.
#[derive(Clone, Debug, PartialEq)]
pub enum Plan {
    Do(Step),
    /// The next step has to wait for something that the operator does not do itself.
    Wait(Wait),
    /// The cluster is as its spec says.
    Settled,
}

/// One step. Each carries what must still be true when it is taken.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Lets the first member form a new cluster.
    CreateSeed,
    /// Makes sure that no member can form a second cluster.
    DeleteSeed,
    /// Writes a backup to the disk of the first member. For `bootstrap.fromNewest`, an empty name leaves the choice to the Job.
    StartRestore {
        snapshot: Box<Snapshot>,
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
    /// Records that all pods run the new template.
    SettleTemplate,
    /// Evicts a ready pod, so that the PodDisruptionBudget chooses between this step and others who drain a node.
    /// Deletes a pod that is not ready, because the budget protects it as long as the cluster has no quorum.
    /// `is_ready` is also false if the budget would never allow the eviction.
    RestartPod {
        ordinal: Ordinal,
        uid: String,
        is_ready: bool,
    },
    /// Ends the pod of a removed member, also on a lost node.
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
}

/// A reason to wait.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wait {
    /// There is no complete backup of this name to restore.
    Backup {
        name: String,
    },
    /// A Job writes a backup to the first disk.
    Restoring,
    RestoreFailed {
        reason: String,
    },
    Forming,
    SpecRefused,
    /// The StatefulSet of another owner has the cluster's name.
    NameTaken,
    /// The PVCs of the cluster with this UID were copied from the namespace `from`.
    CopiedClaims {
        uid: String,
        from: String,
    },
    /// The member list on the volumes names the pods of the namespace `from`.
    CopiedVolumes {
        cluster: Id,
        from: String,
    },
    /// A member exits because of its data, but the data may be intact.
    Exited {
        ordinal: Ordinal,
        id: Id,
        disk: Disk,
    },
    /// A member has no connection to a peer that it needs during the next restart.
    Connection {
        from: Ordinal,
        to: Ordinal,
    },
    /// The spec says `paused: true`.
    Paused,
    /// Another operator process has just taken a step.
    OtherOperator,
    /// Disks of an earlier cluster with the same name exist.
    ForeignClaims {
        uid: String,
    },
    /// The controller of StatefulSets has work to do.
    Controller,
    Pod {
        ordinal: Ordinal,
    },
    Disk {
        ordinal: Ordinal,
    },
    /// A learner has the peer URL of no pod.
    UnknownLearner {
        id: Id,
    },
    /// A member serves, but the operator cannot reach it.
    Unreachable {
        ordinal: Ordinal,
    },
    /// The claim of a member was deleted, and no other member can take over its data.
    DeletedDisk {
        ordinal: Ordinal,
    },
    Learner {
        ordinal: Ordinal,
    },
    /// A pod with the new template is not healthy.
    Updated {
        ordinal: Ordinal,
    },
    /// The other members could not go on without this one.
    Quorum {
        ordinal: Ordinal,
    },
    /// A member of the list has another peer URL than its pod.
    PeerUrl {
        ordinal: Ordinal,
    },
    AllDisksLost,
    /// `lost_cluster` is the cluster's ID if a majority of its disks is lost.
    NoQuorum {
        lost_cluster: Option<Id>,
    },
    Survivor {
        ordinal: Ordinal,
    },
    /// TLS or auth is not as the spec says. This variant also stands for each reason that has no variant here.
    Security {
        reason: &'static str,
        message: String,
        needs_help: bool,
    },
}

/// Converts between a released enum and the complete enum, which has these variants and maybe more. After `;` follows a
/// released variant that has another name in the complete enum.
macro_rules! same_variants {
    ($name:ident: $($variant:ident $({ $($field:ident),* })?),* $(; $old:ident = $($new:tt)+)?) => {
        impl $name {
            fn complete(&self) -> complete::$name {
                match self.clone() {
                    $(Self::$variant $({ $($field),* })? => complete::$name::$variant $({ $($field),* })?,)*
                    $(Self::$old => complete::$name::$($new)+,)?
                }
            }

            /// Returns a later variant as the error.
            fn released(complete: complete::$name) -> Result<Self, complete::$name> {
                match complete {
                    $(complete::$name::$variant $({ $($field),* })? => Ok(Self::$variant $({ $($field),* })?),)*
                    $(complete::$name::$($new)+ => Ok(Self::$old),)?
                    later => Err(later),
                }
            }
        }
    };
}

same_variants!(Step:
    CreateSeed, DeleteSeed, StartRestore { snapshot }, CreateSet { replicas }, SetReplicas { replicas },
    RecreateSet, OfferTemplate, RestoreTemplate, SettleTemplate, RestartPod { ordinal, uid, is_ready },
    DeletePod { ordinal, uid }, DeleteClaim { ordinal, uid }, AddLearner { ordinal }, Promote { ordinal, id },
    RemoveMember { ordinal, id }, SetPeerUrl { ordinal, id }, SetPeerScheme { ordinal, id },
    StartRecovery { cluster, survivor }, EndRecovery);

same_variants!(Wait:
    Backup { name }, Restoring, RestoreFailed { reason }, Forming, SpecRefused, NameTaken, CopiedClaims { uid,
    from }, CopiedVolumes { cluster, from }, Exited { ordinal, id, disk }, Connection { from, to },
    OtherOperator, ForeignClaims { uid }, Controller, Pod { ordinal }, Disk { ordinal },
    UnknownLearner { id }, Unreachable { ordinal }, DeletedDisk { ordinal }, Learner { ordinal },
    Updated { ordinal }, Quorum { ordinal }, PeerUrl { ordinal }, AllDisksLost, NoQuorum { lost_cluster },
    Survivor { ordinal }, Security { reason, message, needs_help }; Paused = Held(Hold::Paused));

impl Plan {
    /// Turns a later step or wait into [`Wait::Security`], the only released variant with a free text.
    pub(in crate::compat) fn released(
        plan: complete::Plan,
        message: impl FnOnce(&complete::Wait) -> String,
    ) -> Self {
        match plan {
            complete::Plan::Settled => Self::Settled,
            complete::Plan::Do(step) => match Step::released(step) {
                Ok(step) => Self::Do(step),
                Err(later) => Self::Wait(Wait::Security {
                    reason: later.reason(),
                    message: later.to_string(),
                    needs_help: false,
                }),
            },
            complete::Plan::Wait(complete::Wait::OnlyMember { ordinal }) => {
                Self::Wait(Wait::Quorum { ordinal })
            }
            complete::Plan::Wait(wait) => {
                Self::Wait(Wait::released(wait).unwrap_or_else(|later| Wait::Security {
                    reason: later.reason(),
                    message: message(&later),
                    needs_help: later.needs_help(),
                }))
            }
        }
    }

    /// Reverses [`Self::released`] for the two later waits that the status treats differently from `Security`.
    pub(in crate::compat) fn complete(&self) -> complete::Plan {
        match self.clone() {
            Self::Settled => complete::Plan::Settled,
            Self::Do(step) => complete::Plan::Do(step.complete()),
            Self::Wait(Wait::Security { reason: "Restoring", message, needs_help: false }) => {
                complete::Plan::Wait(complete::Wait::Switching { message })
            }
            Self::Wait(Wait::Security {
                reason: reasons::DISK_ROLLED_BACK,
                message,
                needs_help: true,
            }) => complete::Plan::Wait(complete::Wait::RolledBack { message }),
            Self::Wait(wait) => complete::Plan::Wait(wait.complete()),
        }
    }
}

impl Step {
    /// Returns the reason of the Event.
    pub fn reason(&self) -> &'static str {
        self.complete().reason()
    }

    /// Returns the ordinal of the pod that this step is about.
    pub fn ordinal(&self) -> Option<Ordinal> {
        self.complete().ordinal()
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.complete().fmt(f)
    }
}

impl Wait {
    /// Returns the reason of the condition `Progressing`.
    pub fn reason(&self) -> &'static str {
        self.complete().reason()
    }

    /// Returns what the operator waits for and, where a person can help, how.
    pub fn message(&self, cluster: &Cluster) -> String {
        self.complete().message(&cluster.complete())
    }
}
