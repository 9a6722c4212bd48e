//! Recognises the member list of a rolled-back disk.
//!
//! A disk copy from before the cluster grew is its own quorum. Its list lacks the later members, which would justify
//! deleting their intact PVCs. But a cluster keeps the ID of each removed member for ever, and a PVC records the
//! member that has responded from it.
//!
//! The operator reads the PVCs before it requests the list, so a linearizable list follows the addition of each recorded
//! member. A true quorum therefore lists that member, or knows its removal. A list that does neither counts as unconfirmed.
//! This needs no response from the intact pods.
//!
//! A recovery removes each member that the survivor knows. If the survivor has missed an addition, a user decides on that PVC.

use super::desired::Cluster;
use super::inventory::Generation;
use super::observed::{Id, Observed, Ordinal};
use super::restore::claims;
use super::security::progress::blocked;
use super::step::Wait;
use crate::api::reasons;

/// Returns the members that the PVCs record. A user gives up a member by deleting its PVC.
pub(super) fn seen_members(observed: &Observed) -> impl Iterator<Item = (Ordinal, Id)> {
    let kept = observed
        .claims
        .iter()
        .filter(|(_, claim)| claim.foreign.is_none() && !claim.is_terminating);
    kept.filter_map(|(ordinal, claim)| Some((*ordinal, claim.member?)))
}

/// A quorum that does not know all members on the PVCs.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Rollback {
    /// The pod that has sent the member list.
    pub(super) sender: Ordinal,
    pub(super) forgotten: Vec<Ordinal>,
}

impl Rollback {
    pub(super) fn find(sender: Ordinal, unknown: &[Id], observed: &Observed) -> Option<Self> {
        let forgotten = seen_members(observed).filter(|(_, id)| unknown.contains(id));
        let forgotten: Vec<Ordinal> = forgotten.map(|(ordinal, _)| ordinal).collect();
        (!forgotten.is_empty()).then_some(Self { sender, forgotten })
    }

    pub(super) fn wait(&self, cluster: &Cluster, generation: Generation) -> Wait {
        let sender = cluster.pod_name(self.sender);
        let claims =
            self.forgotten.iter().map(|at| claims::name(generation, &cluster.pod_name(*at)));
        let claims = Vec::from_iter(claims).join(", ");
        let message = format!(
            "the data of {sender} is older than the members on {claims}, as after a disk rollback; it still accepts \
             writes, so stop the clients and save its snapshot; to keep the newer data, bring those members back, and \
             only then delete the PVC and pod of {sender}; to lose the newer data, delete their PVCs and pods"
        );
        blocked(reasons::DISK_ROLLED_BACK, message)
    }
}
