//! Detects a member list that comes from a rolled-back disk.
//!
//! Suppose that a member's volume is rolled back to the time when it was the only member. That member is then a quorum
//! by itself, and its list lacks the later members. The operator would take those members for removed, and delete their
//! intact PVCs. Two records prevent this: a cluster keeps the ID of each removed member forever, and each PVC has an
//! annotation with the member that has responded from it.
//!
//! The operator reads the PVCs before it requests the list, so a linearizable list is newer than the addition of each
//! recorded member. A true quorum therefore either lists that member or knows of its removal. If the response does
//! neither, the operator treats the list as unconfirmed. This check needs no response from the intact pods.
//!
//! The intact members may have a quorum too, if they cannot reach the rolled-back member or have replaced it. Both sides
//! then have their own leader. So whenever members name different leaders, the operator checks a list from each side.
//! Different leaders alone prove nothing, because every election causes them for a moment.
//!
//! A recovery removes each member that the survivor knows. If the survivor has missed the addition of a member, the
//! check fails too, and a user must decide what happens to that member's PVC.
//!
//! While the copy runs, the operator reports `DiskRolledBack`. It takes that pod out of the client
//! Service, and changes no membership.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::desired::Cluster;
use crate::cluster::inventory::Generation;
use crate::cluster::manifests::claims;
use crate::cluster::observed::{Disk, Id, Observed, Ordinal, Report};

/// The record of a rollback on a PVC. The pod's own evidence vanishes with the pod, or whenever one RPC times out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mark {
    /// The member has confirmed a refuted list. Its pod stays out of the Service, and it may have accepted writes.
    Suspect,
    /// The member has exited, and has said that it has acknowledged writes on its own.
    OwnWrites,
}

impl Mark {
    pub(crate) fn text(self) -> &'static str {
        match self {
            Self::Suspect => "suspect",
            Self::OwnWrites => "own-writes",
        }
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        [Self::Suspect, Self::OwnWrites].into_iter().find(|mark| mark.text() == text)
    }
}

/// Returns the marks that the PVCs should have. `recorded` has their present marks, and the verdicts of exited members.
pub(crate) fn marks(
    mut recorded: BTreeMap<Ordinal, Mark>,
    rollback: Option<&Rollback>,
    observed: &Observed,
) -> BTreeMap<Ordinal, Mark> {
    // A member that follows the only leader of a confirmed list has the cluster's data, for example because a user has put
    // the current volume back, or has given up the newer volumes.
    let leaders: BTreeSet<Id> = observed.own_reports().filter_map(|report| report.leader).collect();
    let is_united = observed.has_quorum && leaders.len() == 1;
    recorded.retain(|ordinal, mark| {
        let has_rejoined = is_united
            && observed.member(*ordinal).is_some_and(|member| observed.is_healthy(member));
        // A suspect that exits without claiming any writes has compared its keys with those of a peer.
        let is_cleared = *mark == Mark::Suspect
            && observed.pods.get(ordinal).is_some_and(|pod| pod.disk == Disk::Lost);
        !has_rejoined && !is_cleared
    });
    // The survivor of a recovery gets no mark, because a user has chosen its data.
    for suspect in rollback
        .filter(|rollback| !rollback.is_final)
        .iter()
        .flat_map(|rollback| &rollback.suspects)
    {
        recorded.entry(*suspect).or_insert(Mark::Suspect);
    }
    recorded
}

/// Returns the members that the PVCs record. A user gives up a member by deleting its PVC.
pub(crate) fn seen_members(observed: &Observed) -> impl Iterator<Item = (Ordinal, Id)> {
    let kept = observed.claims.iter().filter(|(_, claim)| claim.is_kept());
    kept.filter_map(|(ordinal, claim)| Some((*ordinal, claim.member?)))
}

/// A quorum that does not know all members on the PVCs.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Rollback {
    /// The pod that has sent the member list.
    pub(crate) sender: Ordinal,
    /// The pods that follow the same leader as the sender, and are in its list. The sender is one of them.
    pub(crate) suspects: Vec<Ordinal>,
    pub(crate) forgotten: Vec<Ordinal>,
    /// Whether the forgotten members have a former cluster ID, so that the sender has the only data of this cluster.
    pub(crate) is_final: bool,
}

impl Rollback {
    pub(crate) fn find(
        sender: Ordinal,
        listed: &[Id],
        unknown: &[Id],
        observed: &Observed,
    ) -> Option<Self> {
        let leader = observed.reports.get(&sender).and_then(|report| report.leader);
        let is_suspect = |(ordinal, report): &(&Ordinal, &Report)| {
            **ordinal == sender || report.leader == leader && listed.contains(&report.member)
        };
        let suspects =
            observed.reports.iter().filter(is_suspect).map(|(ordinal, _)| *ordinal).collect();
        let members = || seen_members(observed).filter(|(_, id)| unknown.contains(id));
        let forgotten: Vec<Ordinal> = members().map(|(ordinal, _)| ordinal).collect();
        let reported = members().filter_map(|(at, id)| Some(observed.report_from(at, id)?.cluster));
        let lost = observed.recovery.as_ref().map(|recovery| recovery.cluster);
        let is_final = reported.chain(lost).any(|cluster| Some(cluster) != observed.cluster_id);
        (!forgotten.is_empty()).then_some(Self { sender, suspects, forgotten, is_final })
    }

    pub(crate) fn advice(&self, cluster: &Cluster, generation: Generation) -> String {
        let sender = cluster.pod_name(self.sender);
        let claims =
            self.forgotten.iter().map(|at| claims::name(generation, &cluster.pod_name(*at)));
        let claims = Vec::from_iter(claims).join(", ");
        if self.is_final {
            return format!(
                "{sender} has started a new cluster without knowing the members on {claims}, which cannot join it; \
                 salvage any newer writes from those PVCs, then delete them and their pods"
            );
        }
        format!(
            "the data of {sender} is older than the members on {claims}, as on a reverted disk; it still accepts \
             writes from connected clients, so stop them and save its snapshot; to keep the newer data, bring those members back, and \
             only then delete the PVC and pod of {sender}; to lose the newer data, delete their PVCs and pods"
        )
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::jiff::Timestamp;

    use super::*;
    use crate::cluster::manifests::tests::object;
    use crate::cluster::observed::{Claim, Recovery};
    use crate::cluster::prepare::validate::{Limits, validate};
    use crate::cluster::status::tests::outdated;

    #[test]
    fn mark_ends_only_with_proof() {
        let after = |mark, change: &dyn Fn(&mut Observed)| {
            let mut observed = outdated();
            change(&mut observed);
            marks([(1, mark)].into(), None, &observed).get(&1).copied()
        };
        let silent = |observed: &mut Observed| {
            observed.reports.remove(&1);
        };
        let without_pod =
            |observed: &mut Observed| drop((observed.reports.remove(&1), observed.pods.remove(&1)));
        let leading_itself =
            |observed: &mut Observed| observed.reports.get_mut(&1).unwrap().leader = Some(Id(1));
        let exited = |observed: &mut Observed| {
            silent(observed);
            observed.pods.get_mut(&1).unwrap().disk = Disk::Lost;
        };
        for mark in [Mark::Suspect, Mark::OwnWrites] {
            for change in [&silent as &dyn Fn(&mut Observed), &without_pod, &leading_itself] {
                assert_eq!(after(mark, change), Some(mark));
            }
            assert_eq!(after(mark, &|_| ()), None);
        }
        assert_eq!(
            [after(Mark::Suspect, &exited), after(Mark::OwnWrites, &exited)],
            [None, Some(Mark::OwnWrites)]
        );
    }

    #[test]
    fn advice_spares_the_survivor_of_a_recovery() {
        let cluster = validate(&object(), Limits::default());
        let member = Some(Id(7));
        let claim =
            Claim { uid: String::new(), foreign: None, member, tag: None, is_terminating: false };
        let lost = Recovery { cluster: Id(8), survivor: 0, created_at: Timestamp::UNIX_EPOCH };
        let intact = Report { member: Id(7), ..outdated().reports[&1].clone() };
        let left_behind = Report { cluster: Id(8), ..intact.clone() };
        let foreign = Report { member: Id(6), ..left_behind.clone() };
        for (recovery, report, may_delete_sender) in [
            (None, None, true),
            (None, Some(intact), true),
            (None, Some(foreign), true),
            (None, Some(left_behind), false),
            (Some(lost), None, false),
        ] {
            let observed = Observed {
                cluster_id: Some(Id(9)),
                claims: [(1, claim.clone())].into(),
                reports: report.into_iter().map(|report| (1, report)).collect(),
                recovery,
                ..Observed::default()
            };
            let message = Rollback::find(0, &[], &[Id(7)], &observed).unwrap().advice(&cluster, 0);
            assert!(message.contains("data-demo-1"), "{message}");
            assert_eq!(message.contains("PVC and pod of demo-0"), may_delete_sender, "{message}");
        }
    }
}
