//! The observed state of a cluster as `decide` and `status` see it: plain data, without Kubernetes types.
//!
//! An *ordinal* is the number at the end of a pod's name. It ties a pod, its PVC and its member together: the member of
//! ordinal 2 has the peer URL of pod `NAME-2`. The operator never identifies a member by its name or by its position in
//! a list.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::jiff::Timestamp;

use super::inventory::Replacement;
use crate::api::v1alpha1::Snapshot;
pub(crate) use crate::values::{Id, Ordinal};

/// One observation. Everything in it was read after the cluster object.
///
/// The planner's model test builds this value itself, so give a new field a value there too.
#[derive(Clone, Debug, Default)]
pub(crate) struct Observed {
    /// The ID that the status of the cluster object records. None until the cluster has formed.
    pub(crate) cluster_id: Option<Id>,
    pub(crate) recovery: Option<Recovery>,
    pub(crate) set: Option<Set>,
    pub(crate) pods: BTreeMap<Ordinal, Pod>,
    pub(crate) claims: BTreeMap<Ordinal, Claim>,
    pub(crate) members: Vec<Member>,
    /// Whether a quorum has confirmed `members`. If not, the list comes from any member that responded, and may be
    /// stale.
    pub(crate) has_quorum: bool,
    /// The responses to `Maintenance.Status`.
    pub(crate) reports: BTreeMap<Ordinal, Report>,
    /// The other namespace whose pods the member list names. `members` then have the ordinals of those pods.
    pub(crate) copied_from: Option<String>,
    /// The state of a restore under the same name.
    pub(crate) replacement: Replacement,
    pub(crate) founding: Founding,
    pub(crate) changes: Changes,
    pub(crate) risks: Risks,
}

/// The facts that decide whether a new or adopted cluster may start, and on which data.
#[derive(Clone, Debug, Default)]
pub(crate) struct Founding {
    /// Whether a StatefulSet that this cluster does not own has its name.
    pub(crate) is_name_taken: bool,
    /// Whether the ConfigMap exists that lets one member form a new cluster.
    pub(crate) seed_exists: bool,
    /// Set while a new cluster gets its keys from a backup.
    pub(crate) restore: Option<Restore>,
    /// The other namespace in which the members last ran, according to the objects.
    pub(crate) origin: Option<String>,
    pub(crate) gate: Gate,
}

/// The facts that decide when a change of the spec may reach the StatefulSet.
#[derive(Clone, Debug, Default)]
pub(crate) struct Changes {
    /// The start of the latest step, if another operator process recorded that step.
    pub(crate) foreign_step_since: Option<Timestamp>,
    /// Whether the StatefulSet has an outdated PVC template, and a dry run shows that the operator can recreate it.
    pub(crate) is_set_outdated: bool,
    /// Whether the next PVC would get another StorageClass than the spec names.
    pub(crate) is_class_outdated: bool,
    /// Whether the existing members must restart before new members can join with the desired settings.
    pub(crate) must_roll_first: bool,
    /// Whether a hibernated cluster must wake with the desired template, because no roll may lead to that image.
    pub(crate) needs_full_stop: bool,
    pub(crate) unbound: UnboundClaims,
}

/// The troubles that the pods and the member list do not show, and that make a usual step unsafe.
#[derive(Clone, Debug, Default)]
pub(crate) struct Risks {
    /// Pairs of a member and a peer to which it has no connection. Read only during a roll.
    pub(crate) disconnected: BTreeSet<(Id, Id)>,
    /// The pods for which Kubernetes has found no node, or could not mount the volume, for longer than `repair.after`.
    pub(crate) blocked: BTreeSet<Ordinal>,
    /// The PVCs that were rolled back, and may have the only copy of some writes.
    pub(crate) own_writes: BTreeSet<Ordinal>,
    /// The advice for a user, if the member list comes from a [rolled-back](super::decide::rollback) disk.
    pub(crate) rollback_advice: Option<String>,
    /// The tag of an [unsupported release](super::decide::release) that a pod has, or is about to get.
    pub(crate) old_tag: Option<String>,
}

/// The StatefulSet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Set {
    pub(crate) replicas: u32,
    /// Hash of the template that the next pod gets.
    pub(crate) template: String,
    /// Hash of the template that worked, while the StatefulSet carries a new template for one pod.
    pub(crate) settled_template: Option<String>,
    /// Whether the StatefulSet controller has observed the newest spec.
    pub(crate) is_current: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Pod {
    pub(crate) uid: String,
    pub(crate) template: String,
    pub(crate) created_at: Timestamp,
    /// Whether the server's container runs, according to the node.
    pub(crate) is_running: bool,
    pub(crate) is_ready: bool,
    pub(crate) is_terminating: bool,
    /// The state of the data, according to the server's last exit code.
    pub(crate) disk: Disk,
    /// The time since which no node can run this pod: its node is not ready, or the Node of its local volume is
    /// deleted.
    pub(crate) node_lost_since: Option<Timestamp>,
    pub(crate) node: Option<String>,
    /// The tag of the server's image, which is its version.
    pub(crate) tag: Option<String>,
    /// Why the pod does not run, in the words of Kubernetes.
    pub(crate) obstacle: Option<String>,
}

/// The state of a member's data, according to the server's last exit code.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Disk {
    #[default]
    Fine,
    /// At least one peer replied that the member was removed.
    Removed,
    /// The volume is empty or rolled back, but its member once had data.
    Lost,
    Damaged,
    /// A newer version wrote the data.
    Newer,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Claim {
    pub(crate) uid: String,
    /// The UID of the cluster object that created this PVC, if that is another object.
    pub(crate) foreign: Option<String>,
    /// The member that has stored its data on this PVC.
    pub(crate) member: Option<Id>,
    /// The image tag with which that member last responded.
    pub(crate) tag: Option<String>,
    pub(crate) is_terminating: bool,
}

impl Claim {
    /// Returns whether the PVC belongs to this cluster, and is not being deleted.
    pub(crate) fn is_kept(&self) -> bool {
        self.foreign.is_none() && !self.is_terminating
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Member {
    pub(crate) id: Id,
    /// None if no pod of this cluster has the member's peer URL.
    pub(crate) ordinal: Option<Ordinal>,
    pub(crate) is_learner: bool,
}

/// A member's own view.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Report {
    pub(crate) cluster: Id,
    pub(crate) member: Id,
    pub(crate) leader: Option<Id>,
    pub(crate) is_learner: bool,
    pub(crate) term: u64,
    /// Term and index of the last log entry, while the member has no leader.
    pub(crate) last_log: (u64, u64),
    pub(crate) applied: u64,
    pub(crate) db_size: i64,
    /// Whether the alarm NOSPACE is raised, so that members refuse puts.
    pub(crate) is_full: bool,
}

/// The ConfigMap that lets one survivor start a cluster again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Recovery {
    /// The lost cluster.
    pub(crate) cluster: Id,
    pub(crate) survivor: Ordinal,
    pub(crate) created_at: Timestamp,
}

/// The state of the Job that restores a backup to the first member's PVC, before any pod exists.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Restore {
    /// There is no complete `QuorateBackup`, or no schedule, of this name.
    NoBackup(String),
    /// With the name and the target of a snapshot or an archive.
    NotStarted(Box<Snapshot>),
    Running,
    Done,
    /// The Job has failed with this message.
    Failed(String),
}

/// Tells which PVCs of a cluster have never had a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum UnboundClaims {
    #[default]
    None,
    Some,
    /// No member has ever run.
    All,
}

/// The reason, if any, to hold a new cluster back: see [`gate`](super::decide::gate). The default lets a cluster start and serve.
#[derive(Clone, Debug, Default)]
pub(crate) struct Gate {
    pub(crate) withheld: Option<Withheld>,
    /// Whether a user has replaced an outdated `fromBackup`, by `fromNewest` or by the annotation `start-from`.
    pub(crate) has_other_source: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Withheld {
    pub(crate) cause: Cause,
    pub(crate) message: String,
}

/// The reasons of the condition `Withheld`. If several searches give a reason, the last in this list counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Cause {
    Searching,
    SearchFailed,
    BackupsFound,
    OutdatedBackup,
}

impl Observed {
    /// Returns the number of replicas at which each of the cluster's PVCs has a pod.
    pub(crate) fn disks(&self) -> u32 {
        let own = self.claims.iter().filter(|(_, claim)| claim.is_kept());
        own.map(|(ordinal, _)| ordinal + 1).max().unwrap_or(0)
    }

    /// Returns whether a member has stored data on a PVC.
    pub(crate) fn has_data(&self) -> bool {
        self.claims.values().any(|claim| claim.member.is_some())
    }

    pub(crate) fn member(&self, ordinal: Ordinal) -> Option<&Member> {
        self.members.iter().find(|member| member.ordinal == Some(ordinal))
    }

    pub(crate) fn learner(&self) -> Option<&Member> {
        self.members.iter().find(|member| member.is_learner)
    }

    pub(crate) fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.is_learner)
    }

    pub(crate) fn report(&self, member: &Member) -> Option<&Report> {
        self.report_from(member.ordinal?, member.id).filter(|_| !self.has_left(member))
    }

    /// Returns a pod's report if it has this member ID. The ID matters because another process may have inherited the
    /// IP address of a dead pod.
    pub(crate) fn report_from(&self, ordinal: Ordinal, id: Id) -> Option<&Report> {
        self.reports.get(&ordinal).filter(|report| report.member == id)
    }

    /// Returns a pod's report if it may give the cluster a new ID.
    ///
    /// A member of another cluster may respond at a dead pod's IP address. If the operator accepted that cluster's ID,
    /// it would trust that cluster's member list, and delete intact PVCs. A member keeps its ID through an adoption and
    /// a recovery, so the member ID on the PVC exposes such a process.
    /// - In an adoption, a live pod overrules the ID on the PVC, because a user may have restored other data to the
    ///   volume.
    /// - In a recovery, the ID on the PVC is current, because the operator renews it before it starts the recovery.
    pub(crate) fn credible_report(&self, ordinal: Ordinal) -> Option<&Report> {
        let is_gone = |pod: &Pod| pod.is_terminating || pod.node_lost_since.is_some();
        let must_match = self.recovery.is_some() || self.pods.get(&ordinal).is_none_or(is_gone);
        match self.claims.get(&ordinal).and_then(|claim| claim.member) {
            Some(id) if must_match => self.report_from(ordinal, id),
            _ => self.reports.get(&ordinal),
        }
    }

    /// Returns whether a member formed another cluster, as the survivor of a recovery that came too late.
    pub(crate) fn has_left(&self, member: &Member) -> bool {
        // A survivor keeps its ID.
        let report = member.ordinal.and_then(|ordinal| self.report_from(ordinal, member.id));
        report.is_some_and(|report| Some(report.cluster) != self.cluster_id)
    }

    /// Returns whether the survivor has started since the request to recover, and has stayed in the lost cluster.
    ///
    /// A server does not respond while it decides. It stays if the cluster has had a leader since the request, or if
    /// enough voters run for a quorum. Both refute the loss of a majority, and ending the request deletes no data.
    ///
    /// A stalled voter does not prove that a majority works, so the request stays while that voter responds. That is
    /// safe: the survivor does not leave the cluster while such a voter responds, and it discards the request itself
    /// once a quorum works.
    pub(crate) fn is_recovery_declined(&self) -> bool {
        self.recovery.as_ref().is_some_and(|Recovery { cluster, survivor, created_at }| {
            self.pods.get(survivor).is_some_and(|pod| pod.created_at > *created_at)
                && self.stalled_voters().all(|ordinal| ordinal == *survivor)
                && self.reports.get(survivor).is_some_and(|report| report.cluster == *cluster)
        })
    }

    /// Returns the voters that name a leader although no quorum responds. A member whose disk hangs does so forever.
    pub(crate) fn stalled_voters(&self) -> impl Iterator<Item = Ordinal> {
        let names_leader =
            |voter: &&Member| self.report(voter).is_some_and(|it| it.leader.is_some());
        self.voters().filter(|_| !self.has_quorum).filter(names_leader).filter_map(|it| it.ordinal)
    }

    /// Returns the reports from members of this cluster. A survivor may have formed another cluster.
    pub(crate) fn own_reports(&self) -> impl Iterator<Item = &Report> {
        self.reports.values().filter(|report| Some(report.cluster) == self.cluster_id)
    }

    /// Returns the leader of the highest term that a member names.
    pub(crate) fn leader(&self) -> Option<Id> {
        self.own_reports().max_by_key(|report| (report.leader.is_some(), report.term))?.leader
    }

    /// Returns how many log entries a member has yet to apply, compared with the leader.
    pub(crate) fn lag(&self, member: &Member) -> Option<u64> {
        let newest = self.own_reports().map(|report| report.applied).max()?;
        Some(newest.saturating_sub(self.report(member)?.applied))
    }

    /// Returns whether a member takes part in the cluster and is caught up.
    pub(crate) fn is_healthy(&self, member: &Member) -> bool {
        let follows = self.report(member).is_some_and(|report| report.leader.is_some());
        let stays = member
            .ordinal
            .and_then(|ordinal| self.pods.get(&ordinal))
            .is_some_and(|pod| !pod.is_terminating);
        follows && stays && self.lag(member).is_some_and(|lag| lag <= LAG_ENTRIES_MAX)
    }
}

/// A member with a larger lag does not count as healthy. A busy cluster writes some hundred entries between the
/// replies of two members.
pub(crate) const LAG_ENTRIES_MAX: u64 = 5_000;

/// Returns the number of members that must agree.
pub(crate) fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}
