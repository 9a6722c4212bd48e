//! The reasons why the operator takes no step, and their messages for the status.

use super::replacement::Turn;
use crate::api::keys::{
    ADOPT_CLAIMS, CLIENT_PORT, CLUSTER_UID_LABEL, RECOVER_QUORUM, REPLACE_MEMBER, SEPARATE_COPY,
};
use crate::api::reasons;
use crate::api::v1alpha1::BootstrapPhase::{self, Failed, InDoubt};
use crate::api::v1alpha1::Hold;
use crate::cluster::desired::Cluster;
use crate::cluster::inventory::FORMER_UID;
use crate::cluster::manifests::DATA;
use crate::cluster::observed::{Disk, Id, Ordinal};
use crate::values::too_old;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Wait {
    /// There is no complete backup of this name to restore.
    Backup {
        name: String,
    },
    /// A Job restores a backup to the first PVC.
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
        /// Whether the cluster has no other member, from which a replacement could copy the data.
        is_alone: bool,
    },
    /// A member is down because it has diverged or its disk was reverted. That disk may have writes which the cluster lacks.
    OwnWrites {
        ordinal: Ordinal,
        id: Id,
    },
    /// A member has no connection to a peer that it needs during the next restart.
    Connection {
        from: Ordinal,
        to: Ordinal,
    },
    /// The spec says `paused: true`, or sets another [`Hold`].
    Held(Hold),
    /// Another operator process has just taken a step.
    OtherOperator,
    /// PVCs of an earlier cluster with the same name exist.
    ForeignClaims {
        uid: String,
    },
    /// The StatefulSet controller has not caught up yet.
    Controller,
    /// A pod does not run, or its member does not respond yet.
    Pod {
        ordinal: Ordinal,
    },
    /// The PVC of a removed member is still terminating.
    Disk {
        ordinal: Ordinal,
    },
    /// A learner's peer URL matches no pod.
    UnknownLearner {
        id: Id,
    },
    /// A member serves, but the operator cannot reach it.
    Unreachable {
        ordinal: Ordinal,
    },
    /// The PVC of a member was deleted, and no other member can take over its data.
    DeletedDisk {
        ordinal: Ordinal,
    },
    /// A new member still copies the data.
    Learner {
        ordinal: Ordinal,
    },
    /// A pod with the new template is not healthy.
    Updated {
        ordinal: Ordinal,
    },
    /// The other members would have no quorum without this one.
    Quorum {
        ordinal: Ordinal,
    },
    /// A user has asked to replace the only member, whose PVC has the only copy of the data.
    OnlyMember {
        ordinal: Ordinal,
    },
    /// A requested replacement waits until another member has joined.
    Turn(Turn),
    /// A requested replacement waits until new PVCs get the StorageClass of the spec.
    StorageClass,
    /// A listed member has a peer URL that differs from its pod's.
    PeerUrl {
        ordinal: Ordinal,
    },
    /// The described step could lose data, because the image with this tag has an [old release](super::release).
    OldRelease {
        step: String,
        tag: String,
    },
    /// A former pod must be gone before the members start with a distant release.
    FullStop {
        ordinal: Ordinal,
    },
    AllDisksLost,
    /// No quorum responds. `lost_cluster` is the cluster's ID if a majority of its PVCs is lost.
    NoQuorum {
        lost_cluster: Option<Id>,
    },
    /// A recovery waits for a silent member that may have the newest data.
    Survivor {
        ordinal: Ordinal,
    },
    /// TLS or auth is not as the spec says.
    Security {
        reason: &'static str,
        message: String,
        needs_help: bool,
    },
    /// A restore under the same name moves the cluster to the restored data.
    Switching {
        message: String,
    },
    /// The member list comes from a disk that was [rolled back](super::rollback).
    RolledBack {
        message: String,
    },
    /// The Job of `bootstrap.fromNewest` runs, or is retried because it has failed or could not choose a backup.
    Bootstrapping {
        phase: BootstrapPhase,
        message: String,
    },
    /// The settings of `bootstrap.fromNewest` cannot work.
    BootstrapRefused {
        message: String,
    },
}

/// The effect of a wait on the status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Class {
    /// The wait may end by itself. The cluster is `Progressing`, and not `Ready`.
    Passing,
    /// Only a user can end the wait. The cluster is `Degraded`.
    NeedsHelp,
    /// As `Passing`, but the wait concerns the access to the members or the origin of their data. Members that are silent
    /// meanwhile may be healthy, so the phase does not claim a lost quorum.
    Setup,
    /// As `Setup`, but only a user can end the wait.
    SetupNeedsHelp,
    /// A user has told the operator to take no step. The reason becomes the phase, and a healthy cluster stays `Ready`.
    ///
    /// A ready cluster gets no reconcile until something changes. So a hold that ends with time also needs a `requeue`.
    Held,
}

impl Wait {
    /// Returns the reason of the condition `Progressing`.
    ///
    /// If only a person can end a wait, also add its reason to `NEED_A_PERSON` in `plugin/cluster.rs`. Otherwise the
    /// plugin's commands keep waiting until their timeout.
    pub(crate) fn reason(&self) -> &'static str {
        match self {
            Self::Backup { .. } => reasons::WAITING_FOR_BACKUP,
            Self::Bootstrapping { phase: InDoubt, .. } => reasons::BOOTSTRAP_IN_DOUBT,
            Self::Bootstrapping { phase: Failed, .. } => reasons::BOOTSTRAP_FAILED,
            Self::Restoring | Self::Switching { .. } | Self::Bootstrapping { .. } => "Restoring",
            Self::RestoreFailed { .. } => reasons::RESTORE_FAILED,
            Self::Forming => "Forming",
            Self::SpecRefused | Self::BootstrapRefused { .. } => reasons::SPEC_REFUSED,
            Self::NameTaken => reasons::NAME_TAKEN,
            Self::CopiedVolumes { .. } | Self::CopiedClaims { .. } => reasons::COPIED_VOLUMES,
            Self::Exited { .. } => reasons::MEMBER_EXITED,
            Self::Connection { .. } => reasons::WAITING_FOR_PEERS,
            Self::Held(hold) => hold.reason(),
            Self::OtherOperator => "OtherOperator",
            Self::ForeignClaims { .. } => reasons::DISKS_OF_ANOTHER_CLUSTER,
            Self::Controller | Self::Pod { .. } | Self::FullStop { .. } => "WaitingForPod",
            Self::OldRelease { .. } => reasons::OLD_RELEASE,
            Self::Disk { .. } => "WaitingForDisk",
            Self::UnknownLearner { .. } => reasons::UNKNOWN_LEARNER,
            Self::Unreachable { .. } => reasons::MEMBER_UNREACHABLE,
            Self::DeletedDisk { .. } => reasons::DISK_DELETED,
            Self::Turn(_) => "WaitingForMember",
            Self::StorageClass => "WaitingForStorageClass",
            Self::Learner { .. } => "CopyingData",
            Self::Updated { .. } => "UpdateStopped",
            Self::Quorum { .. } | Self::OnlyMember { .. } => reasons::PROTECTING_QUORUM,
            Self::PeerUrl { .. } => reasons::PEER_URL_CHANGED,
            Self::NoQuorum { .. } | Self::AllDisksLost => reasons::QUORUM_LOST,
            Self::Survivor { .. } => "WaitingForSurvivor",
            Self::Security { reason, .. } => reason,
            Self::RolledBack { .. } | Self::OwnWrites { .. } => reasons::DISK_ROLLED_BACK,
        }
    }

    /// The status and the Events treat a wait by its class, unless they have a rule for that one variant. So a new wait
    /// needs no change there.
    pub(crate) fn class(&self) -> Class {
        match self {
            Self::Held(_) => Class::Held,
            Self::ForeignClaims { .. }
            | Self::NameTaken
            | Self::CopiedClaims { .. }
            | Self::CopiedVolumes { .. }
            | Self::Exited { .. }
            | Self::OwnWrites { .. }
            | Self::RestoreFailed { .. }
            | Self::PeerUrl { .. }
            | Self::DeletedDisk { .. }
            | Self::UnknownLearner { .. }
            | Self::OldRelease { .. }
            | Self::AllDisksLost
            | Self::NoQuorum { lost_cluster: Some(_) }
            | Self::Survivor { .. } => Class::NeedsHelp,
            Self::Security { needs_help: true, .. }
            | Self::RolledBack { .. }
            | Self::BootstrapRefused { .. }
            | Self::Bootstrapping { phase: InDoubt | Failed, .. } => Class::SetupNeedsHelp,
            Self::Security { .. } | Self::Switching { .. } | Self::Bootstrapping { .. } => {
                Class::Setup
            }
            Self::Backup { .. }
            | Self::Restoring
            | Self::Forming
            | Self::SpecRefused
            | Self::Connection { .. }
            | Self::OtherOperator
            | Self::Controller
            | Self::Pod { .. }
            | Self::FullStop { .. }
            | Self::Disk { .. }
            | Self::Unreachable { .. }
            | Self::Learner { .. }
            | Self::Updated { .. }
            | Self::Quorum { .. }
            | Self::OnlyMember { .. }
            | Self::Turn(_)
            | Self::StorageClass
            | Self::NoQuorum { lost_cluster: None } => Class::Passing,
        }
    }

    pub(crate) fn needs_help(&self) -> bool {
        matches!(self.class(), Class::NeedsHelp | Class::SetupNeedsHelp)
    }

    pub(crate) fn is_about_setup(&self) -> bool {
        matches!(self.class(), Class::Setup | Class::SetupNeedsHelp)
    }

    /// Returns what the operator waits for and, where a user can help, how.
    pub(crate) fn message(&self, cluster: &Cluster) -> String {
        let whole @ Cluster { name: cluster, namespace, .. } = cluster;
        match self {
            Self::Backup { name } => missing_backup(whole, name),
            Self::Restoring => "the backup is being restored to the first disk".to_owned(),
            Self::RestoreFailed { reason } => restore_failed(whole, reason),
            Self::Forming => "the first member is starting".to_owned(),
            Self::SpecRefused => "the spec has a mistake".to_owned(),
            Self::NameTaken => format!(
                "the StatefulSet {cluster} belongs to something else; delete it, or choose another name"
            ),
            Self::Held(hold) => {
                format!("the spec says {}; members are watched but not changed", hold.field())
            }
            Self::OtherOperator => "another operator process is taking a step".to_owned(),
            Self::ForeignClaims { uid } => foreign_claims(cluster, namespace, uid),
            Self::CopiedClaims { uid, from } => {
                copied(cluster, namespace, from, &format!("{SEPARATE_COPY}={uid}"))
            }
            Self::CopiedVolumes { cluster: id, from } => {
                copied(cluster, namespace, from, &format!("{RECOVER_QUORUM}={id}"))
            }
            Self::Exited { ordinal, id, disk, is_alone } => {
                exited(whole, *ordinal, *id, *disk, *is_alone)
            }
            Self::OwnWrites { ordinal, id } => own_writes(cluster, namespace, *ordinal, *id),
            Self::Connection { from, to } => format!(
                "{cluster}-{from} has no connection to {cluster}-{to} yet; if it stays so, check DNS and NetworkPolicies"
            ),
            Self::Controller => "Kubernetes is starting pods".to_owned(),
            Self::Pod { ordinal } => format!("pod {cluster}-{ordinal} does not run yet"),
            Self::Disk { ordinal } => terminating_claim(cluster, *ordinal),
            Self::UnknownLearner { id } => unknown_learner(cluster, namespace, *id),
            Self::Unreachable { ordinal } => silent_pod(cluster, *ordinal),
            Self::DeletedDisk { ordinal } => deleted_claim(cluster, *ordinal),
            Self::Learner { ordinal } => {
                format!("member {cluster}-{ordinal} copies the data before it votes")
            }
            Self::Updated { ordinal } => update_stopped(cluster, namespace, *ordinal),
            Self::Quorum { ordinal } => needed_for_quorum(cluster, *ordinal),
            Self::Turn(turn) => awaited_turn(cluster, *turn),
            Self::StorageClass => old_class(),
            Self::OnlyMember { ordinal } => only_member(cluster, *ordinal),
            Self::PeerUrl { ordinal } => format!(
                "the member on the disk of {cluster}-{ordinal} has another peer URL; set it back with `etcdctl member update`"
            ),
            Self::OldRelease { step, tag } => old_release(&format!("does not {step}"), tag),
            Self::FullStop { ordinal } => full_stop(cluster, namespace, *ordinal),
            Self::AllDisksLost => all_disks_lost(cluster, namespace),
            Self::Security { message, .. }
            | Self::Switching { message }
            | Self::RolledBack { message }
            | Self::Bootstrapping { message, .. }
            | Self::BootstrapRefused { message } => message.clone(),
            Self::NoQuorum { lost_cluster: None } => {
                "fewer than a majority of the members answer; waiting for them".to_owned()
            }
            Self::NoQuorum { lost_cluster: Some(id) } => quorum_lost(cluster, namespace, *id),
            Self::Survivor { ordinal } => silent_survivor(cluster, namespace, *ordinal),
        }
    }
}

/// Says what the operator leaves undone for an old release, and names the ways up.
pub(crate) fn old_release(omission: &str, tag: &str) -> String {
    format!(
        "{}, so the operator {omission}; to upgrade, set `hibernated: true`, wait until the pods are gone, and then set \
         image.tag to {} and `hibernated: false`; healthy members can also roll up by one minor version at a time",
        too_old(tag),
        env!("CARGO_PKG_VERSION"),
    )
}

fn full_stop(cluster: &str, namespace: &str, ordinal: Ordinal) -> String {
    format!(
        "the members start with the new image once the pod {cluster}-{ordinal} is gone; if its node is lost, power that \
         node off, and run `kubectl -n {namespace} delete pod {cluster}-{ordinal} --force`"
    )
}

fn silent_pod(cluster: &str, ordinal: Ordinal) -> String {
    format!(
        "pod {cluster}-{ordinal} is ready, but does not answer the operator on port {CLIENT_PORT}; if it stays so, look \
         for a NetworkPolicy"
    )
}

fn needed_for_quorum(cluster: &str, ordinal: Ordinal) -> String {
    format!(
        "the other members are not healthy enough to go without {cluster}-{ordinal}, so its restart or removal would cost \
         the quorum; the operator goes on once they are healthy"
    )
}

fn terminating_claim(cluster: &str, ordinal: Ordinal) -> String {
    format!(
        "the old PVC of {cluster}-{ordinal} is being deleted; if it stays, check its finalizers, and look for another pod \
         that mounts it"
    )
}

fn deleted_claim(cluster: &str, ordinal: Ordinal) -> String {
    format!(
        "the PVC of {cluster}-{ordinal} was deleted, so its data is lost when the pod ends, and the cluster has no healthy \
         quorum without it; keep the pod running, save a backup, and raise `replicas`, so that other members copy the data \
         first"
    )
}

fn silent_survivor(cluster: &str, namespace: &str, ordinal: Ordinal) -> String {
    format!(
        "the recovery cannot choose a survivor, because member {cluster}-{ordinal} does not answer, and it may have the \
         newest data; to bring it back, see `kubectl -n {namespace} describe pod {cluster}-{ordinal}`"
    )
}

fn only_member(cluster: &str, ordinal: Ordinal) -> String {
    format!(
        "{REPLACE_MEMBER} waits, because {cluster}-{ordinal} is the only member; raise `replicas` first, so that another \
         member copies the data"
    )
}

fn awaited_turn(cluster: &str, Turn { replaced, awaited }: Turn) -> String {
    format!(
        "{REPLACE_MEMBER} waits for {cluster}-{awaited}, and {cluster}-{replaced} keeps serving until then"
    )
}

fn old_class() -> String {
    format!(
        "{REPLACE_MEMBER} waits, because the new PVC would still get the former StorageClass; the operator first recreates \
         the StatefulSet, which needs a valid spec and the end of any rolling update; to replace the member now, set \
         storage.storageClassName back"
    )
}

fn unknown_learner(cluster: &str, namespace: &str, id: Id) -> String {
    format!(
        "the learner {id} belongs to no pod, and a cluster has one learner at a time; remove it with \
         `kubectl -n {namespace} exec {cluster}-0 -- etcdctl member remove {id}`"
    )
}

fn update_stopped(cluster: &str, namespace: &str, ordinal: Ordinal) -> String {
    format!(
        "member {cluster}-{ordinal} runs the new settings and is not healthy yet; if it never becomes so, see \
         `kubectl -n {namespace} describe pod {cluster}-{ordinal}` and correct the spec"
    )
}

fn all_disks_lost(cluster: &str, namespace: &str) -> String {
    format!(
        "all disks are lost; restore every archived write with `kubectl quorate restore {cluster} --newest -n {namespace}`; \
         without a continuous backup, name a backup with `--backup`, which lacks the later writes; deleting this cluster \
         can delete its PVCs, so first salvage any data that they still have"
    )
}

fn missing_backup(cluster: &Cluster, name: &str) -> String {
    let namespace = &cluster.namespace;
    match cluster.restored_archive() {
        Some(_) => format!(
            "the QuorateBackupSchedule {name} does not exist; check its name in `kubectl -n {namespace} get qbs`, or name \
             the archive by `name` and `target`"
        ),
        None => format!(
            "the QuorateBackup {name} does not exist, or it is not complete yet; check its name and its phase in \
             `kubectl -n {namespace} get qb`"
        ),
    }
}

fn restore_failed(cluster: &Cluster, reason: &str) -> String {
    let correction =
        cluster.restored_archive().map_or("", |_| "correct spec.bootstrap.fromBackup.archive, or ");
    let mistake = doubled_suffix(cluster, reason).unwrap_or_default();
    let Cluster { name: cluster, namespace, .. } = cluster;
    format!(
        "the backup was not restored: {mistake}{reason}; to try again, {correction}run `kubectl -n {namespace} \
         delete qc/{cluster} pvc/data-{cluster}-0`, and apply the corrected cluster again, with Helm by `helm upgrade`"
    )
}

/// Names the likely mistake if a Job has failed on `NAME.db.db`. Such a file may exist, so the name is not refused.
fn doubled_suffix(cluster: &Cluster, reason: &str) -> Option<String> {
    let name = &cluster.spec.bootstrap.from_backup.as_ref()?.snapshot.as_ref()?.name;
    let stem = name.strip_suffix(".db").filter(|_| reason.contains(&format!("{name}.db")))?;
    Some(format!("snapshot.name is the file's name without .db, so you probably mean {stem}; "))
}

fn quorum_lost(cluster: &str, namespace: &str, id: Id) -> String {
    format!(
        "a majority of the members is missing; if their nodes or disks can come back, wait for them; if not, start \
         again from the survivor with the newest data by `kubectl -n {namespace} annotate qc {cluster} \
         --overwrite {RECOVER_QUORUM}={id}`; writes that only the missing disks have are lost then"
    )
}

fn foreign_claims(cluster: &str, namespace: &str, uid: &str) -> String {
    if let Some(id) = uid.strip_prefix(FORMER_UID) {
        return format!(
            "these disks hold replaced data: a restore has replaced the cluster {id}, so they lack all later writes; \
             look for newer data with `kubectl quorate backups {cluster} -n {namespace}`; to start as the spec's \
             bootstrap says, delete the disks and their data with `kubectl -n {namespace} delete pvc -l \
             {CLUSTER_UID_LABEL}={uid}`; to serve the replaced data again, run `kubectl -n {namespace} annotate qc \
             {cluster} --overwrite {ADOPT_CLAIMS}={uid}`"
        );
    }
    format!(
        "a deleted or copied cluster of this name left disks; take them over with `kubectl -n {namespace} \
         annotate qc {cluster} --overwrite {ADOPT_CLAIMS}={uid}`, or delete them and their data with `kubectl -n {namespace} \
         delete pvc -l {CLUSTER_UID_LABEL}={uid}`"
    )
}

fn copied(cluster: &str, namespace: &str, from: &str, annotation: &str) -> String {
    format!(
        "the PVCs are copies: their member list names the pods in the namespace {from}; to start an independent cluster \
         from the newest PVC and replace the other PVCs, run `kubectl -n {namespace} annotate qc {cluster} --overwrite \
         {annotation}`; or restore a backup into a new cluster, which then lacks the writes since that backup"
    )
}

/// The mark on the PVC does not say why the member has exited, so this message must be true for each cause.
fn own_writes(cluster: &str, namespace: &str, ordinal: Ordinal, id: Id) -> String {
    format!(
        "{cluster}-{ordinal} is down and keeps its PVC: it has diverged from the majority, or has run on an old copy of its \
         disk, and may have acknowledged writes that the other members lack; its last log line says which; to save its data, \
         run `quorate snapshot save --data-dir {DATA}/data FILE` in a pod that mounts the PVC at {DATA}; to discard its \
         data and replace the member, run `kubectl -n {namespace} annotate qc {cluster} --overwrite {REPLACE_MEMBER}={id}`; \
         to start it unchanged instead, delete {DATA}/data/member/rolled-back-* in such a pod; \
         docs/kubernetes/failure-modes.md#a-member-has-its-own-writes has that pod and the steps"
    )
}

fn exited(cluster: &Cluster, ordinal: Ordinal, id: Id, disk: Disk, is_alone: bool) -> String {
    let Cluster { name: cluster, namespace, .. } = cluster;
    let cause = match disk {
        Disk::Newer => "a newer version wrote its data; set image.tag to that version",
        Disk::Removed => {
            "a peer replied that it was removed, but no quorum confirms that; see its logs"
        }
        _ => {
            "its image cannot read data that another image may have written; set image.tag to the tag that worked"
        }
    };
    let way_out = match is_alone {
        true => format!(
            "no other member has the data, so to give it up instead, restore a backup, which lacks the later writes; \
             `kubectl quorate backups {cluster} -n {namespace}` lists the backups"
        ),
        false => format!(
            "to discard its data instead, run `kubectl -n {namespace} annotate qc {cluster} --overwrite \
             {REPLACE_MEMBER}={id}`"
        ),
    };
    format!("{cluster}-{ordinal} exits and keeps its PVC: {cause}; {way_out}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::manifests::tests::object;
    use crate::cluster::prepare::validate::{Limits, validate};

    #[test]
    fn total_loss_advises_the_newest_state() {
        let message = Wait::AllDisksLost.message(&validate(&object(), Limits::default()));
        assert!(message.contains("`kubectl quorate restore demo --newest -n "), "{message}");
    }

    #[test]
    fn failed_restore_names_a_doubled_suffix() {
        for (name, reason, is_named) in [
            ("a.db", "cannot download gs://b/a.db.db: 404", true),
            ("a.db", "the Secret is missing", false),
            ("a", "cannot download gs://b/a.db: 404", false),
        ] {
            let snapshot = serde_json::json!({"name": name, "target": {"gcs": {"bucket": "b"}}});
            let source = serde_json::json!({"snapshot": snapshot});
            let mut object = object();
            object.spec.bootstrap.from_backup = serde_json::from_value(source).unwrap();
            let message = restore_failed(&validate(&object, Limits::default()), reason);
            assert_eq!(message.contains("you probably mean a;"), is_named, "{message}");
            assert!(message.ends_with("`helm upgrade`"), "{message}");
        }
    }

    #[test]
    fn own_writes_name_the_save_before_the_replacement() {
        let wait = Wait::OwnWrites { ordinal: 0, id: Id(1) };
        let message = wait.message(&validate(&object(), Limits::default()));
        let (advice, _) = message.split_once(REPLACE_MEMBER).expect("it names the replacement");
        let save = "`quorate snapshot save --data-dir /var/lib/quorate/data FILE`";
        assert!(advice.contains(save) && advice.contains("diverged"), "{message}");
    }

    #[test]
    fn only_member_that_exits_is_offered_a_restore_and_no_replacement() {
        for is_alone in [false, true] {
            let wait = Wait::Exited { ordinal: 0, id: Id(1), disk: Disk::Newer, is_alone };
            let message = wait.message(&validate(&object(), Limits::default()));
            assert_eq!(message.contains(REPLACE_MEMBER), !is_alone, "{message}");
            assert_eq!(message.contains("restore a backup"), is_alone, "{message}");
        }
    }

    #[test]
    fn lost_quorum_asks_for_patience_first() {
        let wait = Wait::NoQuorum { lost_cluster: Some(Id(1)) };
        let message = wait.message(&validate(&object(), Limits::default()));
        assert!(message.split("kubectl").next().is_some_and(|text| text.contains("wait for them")));
    }
}
